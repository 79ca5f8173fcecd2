//! The kernel's devices for the LUNs of an iSCSI session.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use hostd_sys::text;
use rustix::fs::{OFlags, major, minor};

use crate::driver::{MIB, disks, entries, file_name};

/// A directory below `/sys/class/iscsi_session`.
pub(super) struct Session(PathBuf);

/// A LUN as the kernel sees it.
pub(super) struct Unit {
    pub(super) number: u32,
    pub(super) wwid: String,
    pub(super) sysfs: PathBuf,
    pub(super) device: PathBuf,
}

impl Session {
    pub(super) fn of(target: &str) -> Option<Self> {
        entries("/sys/class/iscsi_session")
            .find(|it| text(it.join("targetname")) == target)
            .map(Self)
    }

    pub(super) fn is_logged_in(&self) -> bool {
        text(self.0.join("state")) == "LOGGED_IN"
    }

    fn disks(&self) -> impl Iterator<Item = PathBuf> {
        entries(self.0.join("device"))
            .flat_map(entries)
            .filter(|it| text(it.join("type")) == "0")
    }

    /// The usable LUNs as of the last scan. Does not contact the target.
    pub(super) fn units(&self) -> impl Iterator<Item = Unit> {
        self.disks().filter_map(Unit::at)
    }

    /// Reads all LUNs from the target again.
    ///
    /// A scan alone skips a LUN number that has a device, even if the number now belongs to
    /// another LUN. It also comes last because a scan that waits for a lost target prevents
    /// [`Unit::delete`], and a rescan does not.
    pub(super) fn refresh(&self) -> io::Result<()> {
        for disk in self.disks() {
            // A LUN that the target has removed has no size.
            if fs::write(disk.join("rescan"), "1").is_ok()
                && let Some(block) = entries(disk.join("block")).next()
                && text(block.join("size")) == "0"
                && !Locks::read()?.is_locked(&device_of(&block))
            {
                fs::write(disk.join("delete"), "1")?;
            }
        }
        let session = fs::canonicalize(self.0.join("device"))?;
        for host in entries(session.with_file_name("scsi_host")) {
            fs::write(host.join("scan"), "- - -")?;
        }
        // The kernel creates the block devices in the background.
        let is_ready =
            |disk: PathBuf| entries(disk.join("block")).any(|it| it.join("queue").exists());
        for _ in 0..40 {
            if self.disks().all(is_ready) {
                break;
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        Ok(())
    }
}

fn device_of(block: &Path) -> PathBuf {
    Path::new("/dev").join(file_name(block))
}

impl Unit {
    /// `None` for a LUN that cannot be a volume.
    fn at(sysfs: PathBuf) -> Option<Self> {
        let block = entries(sysfs.join("block")).next()?;
        let usable = text(block.join("queue/logical_block_size")) == "512"
            && text(block.join("size")).parse::<u64>().ok()? >= MIB / 512;
        usable.then_some(Self {
            number: file_name(&sysfs).rsplit(':').next()?.parse().ok()?,
            wwid: disks::normalize(&text(sysfs.join("wwid")))?,
            device: device_of(&block),
            sysfs,
        })
    }

    /// Reads size and identity from the target again.
    pub(super) fn rescan(self) -> Option<Self> {
        fs::write(self.sysfs.join("rescan"), "1").ok()?;
        Self::at(self.sysfs)
    }

    /// Lets requests outlast any outage. By default, Linux no longer retries a request after 180
    /// seconds, so the unit attention that follows a reconnect would fail it.
    pub(super) fn retry_without_limit(&self) -> io::Result<()> {
        entries(self.sysfs.join("scsi_disk"))
            .try_for_each(|disk| fs::write(disk.join("max_retries"), "-1"))
    }

    /// The kernel's error counter, which a reconnect or a reservation conflict changes.
    pub(super) fn error_count(&self) -> io::Result<String> {
        #[repr(align(4096))]
        struct Sector([u8; 512]);

        // An idle LUN reports a restart only in reply to a request.
        let direct = OFlags::DIRECT.bits().cast_signed();
        let device = File::options()
            .read(true)
            .custom_flags(direct)
            .open(&self.device)?;
        // A failed read is counted too.
        let _ = device.read_at(&mut Sector([0; 512]).0, 0);
        Ok(text(self.sysfs.join("ioerr_cnt")))
    }

    /// Removes the device, which fails its queued requests. A later scan creates a new one.
    pub(super) fn delete(&self) -> io::Result<()> {
        fs::write(self.sysfs.join("delete"), "1")
    }
}

/// Whether each locked file is locked exclusively, by device and inode as `/proc/locks` has them.
///
/// A request in a ring keeps its file open, so a VM's lock outlives its process for as long as
/// any of its writes is queued. Opening the device to test the lock could block.
pub(super) struct Locks(BTreeMap<String, bool>);

impl Locks {
    pub(super) fn read() -> io::Result<Self> {
        let table = fs::read_to_string("/proc/locks")?;
        let locks =
            table.lines().filter_map(
                |line| match line.split_whitespace().collect::<Vec<_>>()[..] {
                    [_, "FLOCK", _, mode, _, file, ..] => Some((file.to_owned(), mode == "WRITE")),
                    _ => None,
                },
            );
        Ok(Self(locks.collect()))
    }

    fn get(&self, path: &Path) -> Option<bool> {
        let file = fs::metadata(path).ok()?;
        let (major, minor) = (major(file.dev()), minor(file.dev()));
        let key = format!("{major:02x}:{minor:02x}:{}", file.ino());
        self.0.get(&key).copied()
    }

    pub(super) fn is_locked(&self, path: &Path) -> bool {
        self.get(path).is_some()
    }

    pub(super) fn has_writer(&self, path: &Path) -> bool {
        self.get(path) == Some(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::open_locked;

    #[test]
    fn writers_are_told_from_readers_by_their_locks() {
        let files = [(); 3].map(|()| tempfile::NamedTempFile::new_in("/dev/shm").unwrap());
        let _writer = open_locked(files[0].path(), false).unwrap();
        let _reader = open_locked(files[1].path(), true).unwrap();
        let locks = Locks::read().unwrap();
        let found = files.map(|it| (locks.is_locked(it.path()), locks.has_writer(it.path())));
        assert_eq!(found, [(true, true), (true, false), (false, false)]);
    }
}
