//! Finds the mapped chunks of a thin volume in a snapshot of its pool's metadata.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::ops::Range;
use std::process::Stdio;

use hostd_sys::{engines, text};

use super::{Lvm, POOL, find, number};
use crate::driver::multipath::dmsetup;
use crate::driver::{DriverError, Result, entries, file_name, program};
use crate::locked;

/// A snapshot can double the metadata in use, and running out of metadata loses writes.
const METADATA_PERCENT_MAX: f64 = 40.0;

fn unusable(cause: &str) -> DriverError {
    DriverError::Unusable(format!("the thin pool's metadata {cause}"))
}

impl Lvm {
    pub(super) fn scan(&self, name: &str) -> Result<Vec<Range<u64>>> {
        let mut is_left = locked(&self.has_metadata_snapshot);
        let rows = self.rows()?;
        if number::<f64>(&find(&rows, POOL)?.metadata_percent) > METADATA_PERCENT_MAX {
            return Err(unusable("is too full for a snapshot"));
        }
        // The pool knows nothing of writes that are still in the page cache.
        if let Some(device) = self.device(name) {
            File::open(device)?.sync_all()?;
        }
        let (pool, metadata) = self.release_metadata_snapshot()?;
        let mut command = program::bound(engines::command("thin_dump")?);
        let id = find(&rows, name)?.thin_id.as_str();
        command.args(["--metadata-snap", "--dev-id", id, &metadata]);
        *is_left = true;
        dmsetup(&["message", &pool, "0", "reserve_metadata_snap"])?;
        let mut child = command.stdout(Stdio::piped()).spawn()?;
        let ranges = child.stdout.take().map(BufReader::new).and_then(parse);
        let status = child.wait()?;
        *is_left = self.release_metadata_snapshot().is_err();
        let ranges = ranges.filter(|_| status.success());
        ranges.ok_or_else(|| unusable(&format!("was not read completely (thin_dump: {status})")))
    }

    /// Idempotent. Returns the pool's name in the device mapper, and its metadata device.
    pub(super) fn release_metadata_snapshot(&self) -> Result<(String, String)> {
        let inactive = || unusable("is not active");
        let metadata = self.device("pool_tmeta").ok_or_else(inactive)?;
        let holders = format!("/sys/block/{}/holders", file_name(&metadata));
        let holder = entries(&holders).next().ok_or_else(inactive)?;
        let pool = text(holder.join("dm/name"));
        // START LENGTH thin-pool TRANSACTION METADATA DATA SNAPSHOT
        if dmsetup(&["status", "--noflush", &pool])?.split(' ').nth(6) != Some("-") {
            dmsetup(&["message", &pool, "0", "release_metadata_snap"])?;
        }
        Ok((pool, metadata.display().to_string()))
    }
}

/// Reads the XML of one device. `None` unless it lists as many chunks as the device has, in order.
fn parse(dump: impl BufRead) -> Option<Vec<Range<u64>>> {
    let (mut ranges, mut chunk, mut mapped) = (Vec::<Range<u64>>::new(), None, None);
    for element in dump.split(b'>') {
        let element = String::from_utf8(element.ok()?).ok()?;
        let value = |name: &str| -> Option<u64> {
            element.split_once(name)?.1.split('"').nth(1)?.parse().ok()
        };
        chunk = chunk.or_else(|| value("data_block_size")?.checked_mul(512));
        mapped = mapped.or_else(|| value("mapped_blocks"));
        let Some(first) = value("origin_begin").or_else(|| value("origin_block")) else {
            continue;
        };
        let next = first.checked_add(value("length").unwrap_or(1))?;
        let range = first.checked_mul(chunk?)?..next.checked_mul(chunk?)?;
        match ranges.last_mut() {
            Some(last) if last.end > range.start => return None,
            Some(last) if last.end == range.start => last.end = range.end,
            _ => ranges.push(range),
        }
    }
    let bytes: u64 = ranges.iter().map(|it| it.end - it.start).sum();
    (bytes.checked_div(chunk?)? == mapped?).then_some(ranges)
}

#[cfg(test)]
mod tests;
