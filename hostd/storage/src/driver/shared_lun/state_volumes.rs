//! State volumes: thick logical volumes with ext4, which one host at a time mounts.
//!
//! A host tags a state volume before it mounts it. It removes the tag after unmounting, and the
//! device last, so that a tag that could not be removed is tried again with the idle devices.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, SystemTime};

use hostd_sys::{Roots, filesystems, loops};
use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags};

use super::allocation::{NewLv, zero};
use super::group::View;
use super::{Driver, names};
use crate::driver::{MIB, Object, Result, StateVolumes, program};
use crate::error::{StorageError, at};

/// Only this much is zeroed. A file system that grows never shows the blocks that it has not
/// written.
const FIRST_BYTES: u64 = 32 * MIB;
const FORMAT: &str = "-q -F -t ext4 -O ^orphan_file -b 4096 -m 0 -T largefile -N 512 -J size=4 \
    -E lazy_itable_init=1,lazy_journal_init=1,nodiscard";

impl Driver {
    fn mount_point(&self, state: Object) -> PathBuf {
        format!("/run/lqx/san/{}-{state}", self.pool).into()
    }

    /// Unmounts a state volume, unless a process uses it.
    pub(super) fn unmount(&self, state: Object) -> Result<()> {
        let path = self.mount_point(state);
        match rustix::mount::unmount(&path, UnmountFlags::empty()) {
            Ok(()) => Ok(fs::remove_dir(&path)?),
            Err(Errno::NOENT | Errno::INVAL) => Ok(()),
            Err(Errno::BUSY) => Err(StorageError::Busy { path }.into()),
            Err(errno) => Err(at("unmount", &path)(errno).into()),
        }
    }

    /// Unmounts a state volume, and lets other hosts mount it.
    pub(super) fn release_state(&self, state: Object) -> Result<()> {
        let name = state.to_string();
        self.unmount(state)?;
        // A descriptor can keep a file system alive that has no mount point.
        if self.is_open(&name)? {
            let path = self.mount_point(state);
            return Err(StorageError::Busy { path }.into());
        }
        let key = self.key()?;
        let changes = |view: &View| match view.group.lvs.get(&name) {
            Some(lv) if lv.number(names::MOUNTED) == Some(key) => {
                names::retag(&lv.tags, &[names::MOUNTED], &[])
            }
            _ => Vec::new(),
        };
        if !changes(&self.view()?).is_empty() {
            self.change(&mut |view| self.retag(view, &name, &changes(view)))?;
        }
        self.unmap(&name)
    }

    fn mount(&self, state: Object) -> Result<()> {
        self.check_owner(state)?;
        self.unmount(state)?;
        let (name, key) = (state.to_string(), self.key()?);
        let mounted = [names::tag(names::MOUNTED, key)];
        let mut new = NewLv::thick(name.clone(), FIRST_BYTES);
        new.tags = mounted.to_vec();
        self.build(&new, &|device| {
            zero(device)?;
            let path = self.path(&self.view()?, &name)?.display().to_string();
            let arguments: Vec<&str> = FORMAT.split(' ').chain([path.as_str()]).collect();
            let command = program::bound(Command::new("mke2fs"));
            program::execute(command, "mke2fs", &arguments, Duration::MAX).map(drop)
        })?;

        let view = self.view()?;
        let lv = view.group.lv(&name)?;
        self.check_released(&name, lv)?;
        self.path(&view, &name)?;
        if lv.number(names::MOUNTED) != Some(key) {
            self.change(&mut |view| {
                let lv = view.group.lv(&name)?;
                self.check_released(&name, lv)?;
                let changes = names::retag(&lv.tags, &[names::MOUNTED], &mounted);
                self.retag(view, &name, &changes)
            })?;
        }
        // The previous host may have extended it meanwhile.
        let (device, path) = (self.path(&self.view()?, &name)?, self.mount_point(state));
        fs::create_dir_all(&path)?;
        let flags =
            MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC | MountFlags::NOATIME;
        let options = c"noinit_itable,errors=remount-ro";
        rustix::mount::mount(&device, &path, "ext4", flags, options)
            .map_err(at("mount", &device))?;
        Ok(())
    }
}

impl StateVolumes for Driver {
    fn mount_state_volume(&self, state: Object, size_bytes: u64) -> Result<PathBuf> {
        let path = self.mount_point(state);
        // A file system that has become read-only after an error fails this write.
        let write = |root: File| {
            root.set_modified(SystemTime::now())
                .and_then(|()| root.sync_all())
        };
        if !filesystems::is_mounted(&Roots::default(), &path)
            || File::open(&path).and_then(write).is_err()
        {
            self.mount(state)?;
        }
        let length = self.extend(&state.to_string(), size_bytes, false)?;
        loops::resize_ext4(&path, length).map_err(at("grow", &path))?;
        Ok(path)
    }
}
