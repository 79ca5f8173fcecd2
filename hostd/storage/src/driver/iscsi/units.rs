//! The kernel's devices for the LUNs of an iSCSI session.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use hostd_sys::text;
use rustix::fs::{OFlags, major, minor};

use crate::driver::{DriverError, MIB, disks, entries, file_name};

/// The most skipped LUNs that a pool's warning names.
const SKIPPED_SHOWN: usize = 4;

/// A directory below `/sys/class/iscsi_session`.
pub(super) struct Session(PathBuf);

/// A LUN as the kernel sees it.
pub(super) struct Unit {
    pub(super) number: u32,
    pub(super) wwid: String,
    pub(super) sysfs: PathBuf,
    pub(super) device: PathBuf,
    /// The logical sector size in bytes.
    sector: u64,
}

impl Session {
    pub(super) fn of_all_targets() -> impl Iterator<Item = Self> {
        entries("/sys/class/iscsi_session").map(Self)
    }

    pub(super) fn all(target: &str) -> Vec<Self> {
        let sessions = entries("/sys/class/iscsi_session");
        let sessions = sessions.filter(|it| text(it.join("targetname")) == target);
        let mut sessions: Vec<_> = sessions.collect();
        sessions.sort();
        sessions.into_iter().map(Self).collect()
    }

    /// The kernel's ID of the session.
    pub(super) fn number(&self) -> io::Result<u32> {
        let number = file_name(&self.0).replace("session", "");
        number.parse::<u32>().map_err(io::Error::other)
    }

    pub(super) fn target(&self) -> String {
        text(self.0.join("targetname"))
    }

    /// The portal of the login, even if the target has redirected it.
    pub(super) fn address(&self) -> Option<SocketAddr> {
        let children = entries(self.0.join("device"));
        let mut connections = children.flat_map(|it| entries(it.join("iscsi_connection")));
        let connection = connections.next()?;
        let ip = text(connection.join("persistent_address")).parse().ok()?;
        let port = text(connection.join("persistent_port")).parse().ok()?;
        Some(SocketAddr::new(ip, port))
    }

    /// Whether this is the sysfs directory of one of [`Self::disks`].
    pub(super) fn contains(&self, disk: &Path) -> bool {
        disk.starts_with(&self.0)
    }

    /// Whether a lost session fails its requests after a second, or lets them wait. The setting
    /// outlasts reconnects. The kernel refuses it while the session is lost.
    pub(super) fn set_fail_fast(&self, fail_fast: bool) -> io::Result<()> {
        let (file, wanted) = (
            self.0.join("recovery_tmo"),
            if fail_fast { "1" } else { "off" },
        );
        if text(&file) == wanted {
            return Ok(());
        }
        match fs::write(file, wanted) {
            Err(_) if !self.is_logged_in() => Ok(()),
            result => result,
        }
    }

    /// Whether a process or a map uses one of the session's LUNs.
    pub(super) fn is_in_use(&self, locks: &Locks) -> bool {
        let mut blocks = self.disks().flat_map(|it| entries(it.join("block")));
        blocks.any(|it| is_used(&it, locks))
    }

    pub(super) fn is_logged_in(&self) -> bool {
        text(self.0.join("state")) == "LOGGED_IN"
    }

    pub(super) fn disks(&self) -> impl Iterator<Item = PathBuf> {
        entries(self.0.join("device"))
            .flat_map(entries)
            .filter(|it| text(it.join("type")) == "0")
    }

    /// The usable LUNs as of the last scan. Does not contact the target.
    pub(super) fn units(&self) -> impl Iterator<Item = Unit> {
        self.disks().filter_map(Unit::at)
    }

    /// A warning for each LUN that [`Self::units`] leaves out, with the reason.
    pub(super) fn skipped(&self) -> Vec<String> {
        let reasons = self
            .disks()
            .filter_map(|it| Some((number_of(&it)?, Unit::examine(it).err()?)));
        let reasons: BTreeMap<_, _> = reasons.collect();
        let shown = reasons.iter().take(SKIPPED_SHOWN);
        let mut warnings: Vec<_> = shown
            .map(|(number, reason)| format!("LUN {number} cannot be used: {reason}"))
            .collect();
        if reasons.len() > SKIPPED_SHOWN {
            warnings.push(format!("{} LUNs in all cannot be used", reasons.len()));
        }
        warnings
    }

    /// Reads all LUNs from the target again.
    ///
    /// A scan alone skips a LUN number that has a device, even if the number now belongs to
    /// another LUN. It also comes last because a scan that waits for a lost target blocks the
    /// deletion of devices, and a rescan does not.
    pub(super) fn refresh(&self) -> io::Result<()> {
        for disk in self.disks() {
            // A LUN that the target has removed has no size.
            if fs::write(disk.join("rescan"), "1").is_ok()
                && let Some(block) = entries(disk.join("block")).next()
                && text(block.join("size")) == "0"
                && !is_used(&block, &Locks::read()?)
            {
                fs::write(disk.join("delete"), "1")?;
            }
        }
        self.scan()
    }

    /// Adds devices for the LUN numbers that have none.
    pub(super) fn scan(&self) -> io::Result<()> {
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

fn is_used(block: &Path, locks: &Locks) -> bool {
    locks.is_locked(&device_of(block)) || entries(block.join("holders")).next().is_some()
}

fn number_of(sysfs: &Path) -> Option<u32> {
    file_name(sysfs).rsplit(':').next()?.parse().ok()
}

impl Unit {
    /// `None` for a LUN that cannot be a volume.
    fn at(sysfs: PathBuf) -> Option<Self> {
        Self::examine(sysfs).ok()
    }

    /// Fails with the reason why the LUN cannot be a volume.
    fn examine(sysfs: PathBuf) -> Result<Self, &'static str> {
        let block = entries(sysfs.join("block")).next();
        let block = block.ok_or("the kernel has no device for it")?;
        let read = |file: &str| text(block.join(file)).parse::<u64>().unwrap_or(0);
        // Linux counts the size in units of 512 bytes, and gives a LUN none if it cannot use its
        // sectors, such as those of 520 bytes.
        let (size, sector) = (read("size"), read("queue/logical_block_size"));
        if size == 0 {
            return Err("no capacity, or a sector size that Linux does not support");
        }
        if !disks::is_supported_sector(sector) {
            return Err(disks::UNSUPPORTED_SECTOR);
        }
        if size < MIB / 512 {
            return Err("smaller than 1 MiB");
        }
        Ok(Self {
            number: number_of(&sysfs).ok_or("no LUN number")?,
            wwid: disks::normalize(&text(sysfs.join("wwid"))).ok_or("no WWID")?,
            device: device_of(&block),
            sysfs,
            sector,
        })
    }

    /// Refuses to import data that may be laid out for larger sectors than a guest sees. Only a GPT
    /// shows its sector size: its header is in the second sector.
    pub(super) fn check_import(&self) -> Result<(), DriverError> {
        if self.sector == 512 {
            return Ok(());
        }
        let mut signature = [0; 8];
        File::open(&self.device)?.read_exact_at(&mut signature, 512)?;
        if signature == *b"EFI PART" {
            return Ok(());
        }
        Err(DriverError::Unusable(format!(
            "LUN {} has {}-byte sectors and no GPT for 512-byte sectors; guests see 512-byte \
             sectors and would misread its partitions, so copy its files to a new volume instead",
            self.number, self.sector
        )))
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
        struct Sector([u8; 4096]);

        // An idle LUN reports a restart only in reply to a request.
        let direct = OFlags::DIRECT.bits().cast_signed();
        let device = File::options()
            .read(true)
            .custom_flags(direct)
            .open(&self.device)?;
        // A failed read is counted too.
        let _ = device.read_at(&mut Sector([0; 4096]).0, 0);
        Ok(text(self.sysfs.join("ioerr_cnt")))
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

    fn offer(session: &Session, number: u32, sector: u64, size: u64, wwid: &str) {
        let lun = session.0.join(format!("device/target2:0:0/2:0:0:{number}"));
        let block = lun.join("block/sdz");
        fs::create_dir_all(block.join("queue")).unwrap();
        fs::write(lun.join("type"), "0").unwrap();
        fs::write(lun.join("wwid"), wwid).unwrap();
        fs::write(block.join("size"), size.to_string()).unwrap();
        fs::write(block.join("queue/logical_block_size"), sector.to_string()).unwrap();
    }

    #[test]
    fn a_session_is_known_by_its_portal_and_is_in_use_while_a_map_holds_a_lun() {
        let folder = tempfile::tempdir().unwrap();
        let session = Session(folder.path().to_owned());
        offer(&session, 1, 512, 2048, "naa.1");
        assert_eq!(session.address(), None);
        let device = folder.path().join("device");
        let connection = device.join("connection2:0/iscsi_connection/connection2:0");
        fs::create_dir_all(&connection).unwrap();
        fs::write(connection.join("persistent_address"), "2001:db8::7\n").unwrap();
        fs::write(connection.join("persistent_port"), "3261\n").unwrap();
        assert_eq!(session.address(), "[2001:db8::7]:3261".parse().ok());

        let locks = Locks(BTreeMap::new());
        assert!(!session.is_in_use(&locks));
        fs::create_dir_all(device.join("target2:0:0/2:0:0:1/block/sdz/holders/dm-0")).unwrap();
        assert!(session.is_in_use(&locks));
    }

    #[test]
    fn skipped_luns_are_reported_with_the_reason() {
        let folder = tempfile::tempdir().unwrap();
        let session = Session(folder.path().to_owned());
        offer(&session, 1, 512, 2048, "naa.1");
        offer(&session, 2, 4096, 2048, "naa.2");
        offer(&session, 3, 2048, 2048, "naa.3");
        offer(&session, 4, 512, 2047, "naa.4");
        offer(&session, 5, 512, 2048, "");
        let mut usable: Vec<_> = session.units().map(|unit| unit.number).collect();
        usable.sort_unstable();
        assert_eq!(usable, [1, 2]);
        let expected = [
            "LUN 3 cannot be used: logical sectors are neither 512 nor 4096 bytes",
            "LUN 4 cannot be used: smaller than 1 MiB",
            "LUN 5 cannot be used: no WWID",
        ];
        assert_eq!(session.skipped(), expected);
    }

    #[test]
    fn a_lun_with_large_sectors_is_imported_only_with_a_gpt_for_small_ones() {
        for (sector, header, is_allowed) in [(512, 0, true), (4096, 512, true), (4096, 4096, false)]
        {
            let file = tempfile::NamedTempFile::new().unwrap();
            file.as_file().write_all_at(b"EFI PART", header).unwrap();
            let unit = Unit {
                number: 1,
                wwid: String::new(),
                sysfs: PathBuf::new(),
                device: file.path().to_owned(),
                sector,
            };
            assert_eq!(unit.check_import().is_ok(), is_allowed, "{sector} {header}");
        }
    }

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
