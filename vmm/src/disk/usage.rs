//! Lets a mirror skip the unallocated space of a block device, which only the device's pool knows.
//!
//! The disk records the guest's writes, then the supervisor scans the pool, and the disk adds the
//! result. A block in neither set reads as zeroes, whatever the guest does during the scan.

use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, Write};
use std::ops::Range;

use rustix::fs::{MemfdFlags, memfd_create};

use super::bitmap::DirtyBitmap;
use super::handle::{DiskHandle, locked};
use super::qcow2::Format;

/// The blocks of a raw disk that may hold data.
pub(super) struct Usage {
    pub(super) blocks: DirtyBitmap,
    /// The scan whose result is still missing.
    pub(super) awaited: Option<u64>,
}

/// The file for [`super::moving::MoveStep::EndScan`]: each start and end as a little-endian u64.
pub fn encode(ranges: &[Range<u64>]) -> io::Result<File> {
    let mut file = BufWriter::new(File::from(memfd_create("ranges", MemfdFlags::CLOEXEC)?));
    for number in ranges.iter().flat_map(|it| [it.start, it.end]) {
        file.write_all(&number.to_le_bytes())?;
    }
    file.rewind()?;
    Ok(file.into_inner()?)
}

impl DiskHandle {
    pub(crate) fn begin_scan(&self, scan: u64) -> io::Result<()> {
        let mut disk = self.quiesce();
        disk.check_not_mirrored()?;
        let is_raw = disk.chain.as_ref().map(|it| it.top.1) == Some(Format::Raw);
        let (blocks, awaited) = (DirtyBitmap::new(self.size()), Some(scan));
        disk.usage = is_raw.then_some(Usage { blocks, awaited });
        Ok(())
    }

    pub(crate) fn end_scan(&self, scan: u64, ranges: File) -> io::Result<()> {
        let (mut ranges, mut found) = (BufReader::new(ranges), DirtyBitmap::new(self.size()));
        let mut pair = [[0; 8]; 2];
        while !ranges.fill_buf()?.is_empty() {
            ranges.read_exact(pair.as_flattened_mut())?;
            found.mark(u64::from_le_bytes(pair[0])..u64::from_le_bytes(pair[1]));
        }
        let mut disk = locked(&self.0.disk);
        let usage = disk.usage.as_mut().filter(|it| it.awaited == Some(scan));
        let usage = usage.ok_or_else(|| io::Error::other("the scan is out of date"))?;
        usage.blocks.join(&found);
        usage.awaited = None;
        Ok(())
    }
}

#[cfg(test)]
mod tests;
