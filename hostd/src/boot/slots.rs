//! Classifies and repairs the images on the EFI system partition (ESP).
//!
//! systemd-boot starts the newest image that has boot attempts left. A rollback renames the
//! running image to `NAME+0.efi`, a name that the loader's own counting never produces.

use std::cmp::Ordering;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::mount::{MountFlags, UnmountFlags};

use crate::host::discover::Install;
use crate::host::filesystems::{FilesystemError, Mounted};
use crate::host::read_at::{Device, ReadAt};
use crate::host::uki::Uki;
use crate::host::update::{SLOTS, UpdateError};
use crate::host::version;

const MOUNT_POINT: &str = "/run/lqx/esp";
const REJECTED: &str = "+0.efi";

/// The mounted ESP. Only one may exist at a time.
pub(crate) struct Esp(Mounted);

impl Esp {
    pub(crate) fn read_only(install: &Install) -> Result<Self, FilesystemError> {
        Self::mount(install, MountFlags::RDONLY)
    }

    pub(crate) fn writable(install: &Install) -> Result<Self, FilesystemError> {
        Self::mount(install, MountFlags::empty())
    }

    /// Mounts the ESP after a file system check. FAT has no journal: a power cut can leak an
    /// image's clusters or leave one file under two names, so check before deleting anything.
    pub(crate) fn repaired(install: &Install) -> Result<Self, UpdateError> {
        unmount_stale();
        let check = Command::new("fsck.vfat")
            .arg("-a")
            .arg(&install.esp)
            .output()?;
        // Status 1 means that errors were corrected.
        if !matches!(check.status.code(), Some(0 | 1)) {
            let cause = String::from_utf8_lossy(&check.stderr);
            return Err(io::Error::other(format!("fsck.vfat failed: {}", cause.trim())).into());
        }
        let esp = Self::writable(install)?;
        for entry in esp.path().read_dir()? {
            let path = entry?.path();
            if path
                .extension()
                .is_some_and(|extension| extension.eq_ignore_ascii_case("rec"))
            {
                fs::remove_file(path)?;
            }
        }
        Ok(esp)
    }

    fn mount(install: &Install, flags: MountFlags) -> Result<Self, FilesystemError> {
        unmount_stale();
        Mounted::new(&install.esp, MOUNT_POINT.as_ref(), "vfat", flags).map(Self)
    }

    pub(crate) fn path(&self) -> &Path {
        self.0.path()
    }

    pub(crate) fn slots(&self, running: &str) -> io::Result<Slots> {
        Slots::scan(&self.path().join(SLOTS), running)
    }
}

/// Removes a mount that a killed daemon left behind. Usually there is none.
fn unmount_stale() {
    let _ = rustix::mount::unmount(MOUNT_POINT, UnmountFlags::empty());
}

/// The installed versions, relative to the running version.
#[derive(Debug, Clone, Default)]
pub(crate) struct Slots {
    version: String,
    running: Option<PathBuf>,
    /// The newest older version that can boot. After a live update, it may never have booted.
    pub(super) previous: Option<String>,
    /// A newer version with boot attempts left.
    pub(super) staged: Option<String>,
    /// A newer version without.
    pub(super) failed: Option<String>,
}

impl Slots {
    fn scan(dir: &Path, running: &str) -> io::Result<Self> {
        let mut images = Vec::new();
        for entry in dir.read_dir()? {
            let entry = entry?;
            let complete = |file| Uki::of(&file).filter(|uki| uki.len <= Device::len(&file));
            if let Some(uki) = Device::open(&entry.path()).ok().and_then(complete) {
                images.push((
                    uki.version,
                    entry.file_name().to_string_lossy().into_owned(),
                ));
            }
        }
        images.sort_by(|a, b| version::compare(&a.0, &b.0));
        let mut slots = Self {
            version: running.to_owned(),
            ..Self::default()
        };
        for (version, name) in images {
            match version::compare(&version, running) {
                Ordering::Equal => slots.running = Some(dir.join(name)),
                _ if !name.ends_with(".efi") => {}
                Ordering::Less if name.contains("+0") => {}
                Ordering::Less => slots.previous = Some(version),
                Ordering::Greater if name.contains("+0") => slots.failed = Some(version),
                Ordering::Greater => slots.staged = Some(version),
            }
        }
        Ok(slots)
    }

    /// The kernel in the running version's image. The ESP must be mounted.
    pub(super) fn running_kernel(&self) -> io::Result<Vec<u8>> {
        Uki::kernel(&self.running_image()?)
    }

    /// Opens the running version's image. The ESP must be mounted.
    pub(super) fn running_image(&self) -> io::Result<Device> {
        let missing = "the running version is not on this host's disk";
        let path = self.running.as_ref();
        let path = path.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, missing))?;
        Device::open(path)
    }

    /// Whether the running version is installed. After a network boot, it may not be.
    pub(super) fn has_running(&self) -> bool {
        self.running.is_some()
    }

    /// Whether a rollback is waiting for the reboot.
    pub(super) fn is_rejected(&self) -> bool {
        let rejected = |path: &PathBuf| path.to_string_lossy().ends_with(REJECTED);
        self.previous.is_some() && self.running.as_ref().is_some_and(rejected)
    }

    /// The version that a rollback returns to, or the reason that there is none.
    pub(super) fn rollback_target(
        &self,
        level: u32,
        previous_level: u32,
    ) -> Result<String, String> {
        match (&self.running, &self.staged, &self.previous) {
            (None, ..) => Err("the running version is not on this host's disk".to_owned()),
            (_, Some(staged), _) => Err(format!(
                "the staged update {staged} replaced the previous version"
            )),
            (_, _, None) => Err("no previous version is installed".to_owned()),
            (_, _, Some(previous)) if level > previous_level => Err(format!(
                "the cluster is at level {level}, but version {previous} supports only level {previous_level}"
            )),
            (_, _, Some(previous)) => Ok(previous.clone()),
        }
    }

    /// Makes the boot loader prefer any other image. The ESP must be mounted.
    pub(super) fn reject_running(self) -> io::Result<Self> {
        self.rename_running(REJECTED)
    }

    /// Restores the name of a running image that passed its trial. A repair keeps only one name of
    /// a file whose rename was interrupted, and may keep the old name.
    pub(crate) fn restore_running_name(self) -> io::Result<()> {
        match self.is_rejected() {
            true => Ok(()),
            false => self.rename_running(".efi").map(drop),
        }
    }

    fn rename_running(mut self, suffix: &str) -> io::Result<Self> {
        if let Some(path) = &mut self.running {
            let renamed = path.with_file_name(format!("limiquantix_{}{suffix}", self.version));
            fs::rename(&path, &renamed)?;
            rustix::fs::syncfs(File::open(&renamed)?)?;
            *path = renamed;
        }
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::uki;

    fn esp(images: &[(&str, &str)]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for (name, version) in images {
            fs::write(dir.path().join(name), uki::fake(version, 10)).unwrap();
        }
        dir
    }

    #[test]
    fn a_rollback_needs_a_good_older_version_that_can_read_the_log() {
        let target = |other, level| {
            let dir = esp(&[("l_2.efi", "2"), other]);
            Slots::scan(dir.path(), "2")
                .unwrap()
                .rollback_target(level, 2)
        };
        assert_eq!(target(("l_1.efi", "1"), 2).unwrap(), "1");
        assert_eq!(target(("l_1+3.efi", "1"), 2).unwrap(), "1");
        for (other, level, blocker) in [
            (("l_1.efi", "1"), 3, "supports only level 2"),
            (("l_1+0-3.efi", "1"), 2, "no previous"),
            (("next.part", "1"), 2, "no previous"),
            (("l_3+0.efi", "3"), 2, "no previous"),
            (("l_3+3.efi", "3"), 2, "staged update 3"),
        ] {
            assert!(
                target(other, level).unwrap_err().contains(blocker),
                "{other:?}"
            );
        }
    }

    #[test]
    fn the_kernel_comes_from_the_running_version() {
        let dir = esp(&[("l_1.efi", "1")]);
        let image = uki::fake("2", 300);
        fs::write(dir.path().join("l_2.efi"), &image).unwrap();
        let kernel = |running| Slots::scan(dir.path(), running).unwrap().running_kernel();
        assert_eq!(kernel("2").unwrap(), image[1024..]);
        assert_eq!(kernel("3").unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn a_rejected_version_differs_from_a_last_attempt_and_stays_rejected() {
        let dir = esp(&[("l_1.efi", "1"), ("l_2+0-3.efi", "2")]);
        let scan = |running| Slots::scan(dir.path(), running).unwrap();
        assert!(!scan("2").is_rejected());
        scan("2").reject_running().unwrap();
        scan("2").restore_running_name().unwrap();
        assert!(scan("2").is_rejected());
        assert_eq!(scan("1").failed.as_deref(), Some("2"));
    }

    #[test]
    fn the_running_image_regains_its_name_after_a_repair() {
        let dir = esp(&[("next.part", "2")]);
        let good = dir.path().join("limiquantix_2.efi");
        fs::write(&good, "").unwrap();
        Slots::scan(dir.path(), "2")
            .unwrap()
            .restore_running_name()
            .unwrap();
        assert_eq!(fs::read(good).unwrap(), uki::fake("2", 10));
    }
}
