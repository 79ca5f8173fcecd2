//! Detects that an export has lost writes: an `async` export after a power failure, a restore to an
//! earlier time, or a new address that leads to an outdated copy.
//!
//! ```text
//! EXPORT/limiquantix-counter.<host>   a number that only this host writes
//! DATA/counters/<pool>                the epoch, and the last number that the server has flushed
//! ```
//! The local record is written second, so it is never ahead of an export that keeps its writes.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use api::ids::PoolId;
use rustix::fs::{AtFlags, Mode, OFlags};
use rustix::io::Errno;

use crate::file::on_server;
use crate::file::shared::{MARK, Place};

/// What a host does with its counter in one pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CounterPlan {
    /// See [`hostd_state::records::pools::PoolRecord::survey_epoch`]. A record of another epoch is
    /// ignored.
    pub epoch: u64,
    /// Whether VMs on this host use the pool. Otherwise the counter rests, so that a copy of an
    /// idle export stays current.
    pub advances: bool,
}

/// Whether the counter in the export at `folder` has gone back. If so, it stays as it is, so that
/// every later check finds the same. Otherwise it advances as planned.
pub(super) fn check(
    folder: &Path,
    pool: PoolId,
    place: &Place,
    plan: CounterPlan,
) -> io::Result<bool> {
    let records = place.data.join("counters");
    let record = records.join(pool.to_string());
    let flushed = match fs::read(&record) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => 0,
        text => match numbers(&text?)[..] {
            [epoch, count] if epoch == plan.epoch => count,
            _ => 0,
        },
    };
    if flushed == 0 && !plan.advances {
        return Ok(false);
    }
    // Through this handle, an export that is unmounted meanwhile is not mistaken for an empty one.
    let export = File::open(folder)?;
    rustix::fs::statat(&export, MARK, AtFlags::empty())?;
    let name = format!("limiquantix-counter.{}", place.host);
    let create = match flushed {
        0 => OFlags::CREATE,
        _ => OFlags::empty(),
    };
    // Direct I/O bypasses the cache and declines a delegation. It also leaves no unwritten data, for
    // which every new process would wait while the server is down. On NFS it needs no alignment.
    let direct = match on_server(&export) {
        true => OFlags::DIRECT,
        false => OFlags::empty(),
    };
    let flags = OFlags::RDWR | OFlags::CLOEXEC | OFlags::NOFOLLOW | create | direct;
    let counter = match rustix::fs::openat(&export, name, flags, Mode::from_raw_mode(0o600)) {
        Err(Errno::NOENT) if flushed > 0 => return Ok(true),
        opened => File::from(opened?),
    };
    let mut text = [0; 32];
    let length = counter.read_at(&mut text, 0)?;
    let found = numbers(&text[..length]).first().copied().unwrap_or(0);
    if found >= flushed && plan.advances {
        let next = found.saturating_add(1);
        overwrite(&counter, &format!("{next:020}\n"))?;
        let is_new = !record.exists();
        fs::create_dir_all(&records)?;
        let mut options = File::options();
        let file = options.write(true).create(true).truncate(false);
        let text = format!("{:020} {next:020}\n", plan.epoch);
        overwrite(&file.open(record)?, &text)?;
        if is_new {
            hostd_sys::durable::sync_folder(&records)?;
            hostd_sys::durable::sync_folder(&place.data)?;
        }
    }
    Ok(found < flushed)
}

fn numbers(text: &[u8]) -> Vec<u64> {
    let text = String::from_utf8_lossy(text);
    Vec::from_iter(text.split_whitespace().map_while(|it| it.parse().ok()))
}

/// The text has a fixed length and fits one sector, so a power failure cannot tear it.
fn overwrite(file: &File, text: &str) -> io::Result<()> {
    file.write_all_at(text.as_bytes(), 0)?;
    file.sync_data()
}

#[cfg(test)]
mod tests {
    use api::ids::HostId;

    use super::*;

    #[test]
    fn only_a_counter_that_goes_back_is_reported_and_only_in_its_epoch() {
        let [export, first, second] = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let [a, b] = [&first, &second].map(|data| Place {
            data: data.path().to_owned(),
            host: HostId::mint(),
        });
        let (export, pool) = (export.path(), PoolId::mint());
        let lost =
            |place, epoch, advances| check(export, pool, place, CounterPlan { epoch, advances });
        fs::write(export.join(MARK), "").unwrap();
        for place in [&a, &b, &a, &a, &b] {
            assert!(!lost(place, 0, true).unwrap());
        }
        let counter = export.join(format!("limiquantix-counter.{}", a.host));
        let copy = fs::read(&counter).unwrap();
        assert!(!lost(&a, 0, false).unwrap());
        assert_eq!(fs::read(&counter).unwrap(), copy);

        // The host lost power between the two writes.
        let record = a.data.join("counters").join(pool.to_string());
        let before = fs::read(&record).unwrap();
        assert!(!lost(&a, 0, true).unwrap());
        fs::write(&record, before).unwrap();
        assert!(!lost(&a, 0, true).unwrap());

        fs::write(&counter, copy).unwrap();
        for advances in [false, true, true, true] {
            assert!(lost(&a, 0, advances).unwrap());
        }
        assert!(!lost(&b, 0, true).unwrap());
        assert!(!lost(&a, 1, true).unwrap());
        fs::remove_file(&counter).unwrap();
        assert!(lost(&a, 1, true).unwrap());

        // A folder without the pool says nothing about its writes.
        fs::remove_file(export.join(MARK)).unwrap();
        assert!(lost(&a, 1, true).is_err());
    }
}
