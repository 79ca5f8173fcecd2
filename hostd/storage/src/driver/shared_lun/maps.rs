//! This host's devices for logical volumes. The kernel holds all their state.
//!
//! A device's UUID contains the ID of its logical volume, which only ever grows. So a device is
//! current if it has that UUID and that length. Its table is always writable.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use hostd_sys::text;
use rustix::fs::{Advice, fadvise, major, minor};

use super::group::View;
use super::mapper::{self, Device, Linear};
use super::metadata::SECTOR;
use super::{Driver, names};
use crate::driver::{Result, entries};
use crate::error::{StorageError, at};
use crate::file::{open_locked, open_unlocked};
use crate::locked;

impl Driver {
    fn map_name(&self, name: &str) -> String {
        format!("lqx-san-{}-{name}", self.pool.0.simple())
    }

    /// The logical volume of a block device's directory in sysfs, if it is one of this pool.
    fn name_in(&self, folder: &Path) -> Option<String> {
        let name = text(folder.join("dm/name"));
        name.strip_prefix(&self.map_name("")).map(str::to_owned)
    }

    /// The logical volumes that have a device.
    pub(super) fn mapped(&self) -> Vec<String> {
        self.mapped_devices().map(|(name, _)| name).collect()
    }

    pub(super) fn mapped_devices(&self) -> impl Iterator<Item = (String, PathBuf)> {
        let blocks = entries("/sys/block");
        blocks.filter_map(|it| Some((self.name_in(&it)?, Path::new("/dev").join(it.file_name()?))))
    }

    /// The logical volume and the length of the device with this number.
    pub(super) fn mapped_at(&self, device: u64) -> Option<(String, u64)> {
        let (major, minor) = (major(device), minor(device));
        let folder = PathBuf::from(format!("/sys/dev/block/{major}:{minor}"));
        let sectors: u64 = text(folder.join("size")).parse().ok()?;
        Some((self.name_in(&folder)?, sectors * SECTOR))
    }

    pub(super) fn device(&self, name: &str) -> Result<Option<Device>> {
        Ok(mapper::find(&self.map_name(name))?)
    }

    pub(super) fn is_open(&self, name: &str) -> Result<bool> {
        Ok(self.device(name)?.is_some_and(|it| it.is_open))
    }

    /// Makes a device current. The caller holds `self.mapping`.
    fn map(&self, view: &View, name: &str) -> Result<Device> {
        let (lv, map) = (view.group.lv(name)?, self.map_name(name));
        let uuid = self.map_name(&lv.id);
        let failed = |error: io::Error| at("map", Path::new(name))(error);
        let device = match self.device(name)? {
            Some(device) if device.uuid == uuid => device,
            _ => {
                self.remove_map(name)?;
                mapper::create(&map, &uuid).map_err(failed)?
            }
        };
        if device.bytes() < lv.bytes {
            self.prepare_luns(view)?;
            let ranges = lv.segments.iter().map(|it| Linear {
                device: &view.luns[it.pv].number,
                offset: it.offset,
                bytes: it.bytes,
            });
            mapper::load(&map, &ranges.collect::<Vec<_>>()).map_err(failed)?;
        }
        Ok(device)
    }

    /// Extends the device of a logical volume, if it has one.
    pub(super) fn follow(&self, view: &View, name: &str) -> Result<()> {
        let _mapping = locked(&self.mapping);
        if self.device(name)?.is_some() {
            self.map(view, name)?;
        }
        Ok(())
    }

    fn open_with_path(&self, view: &View, name: &str, read_only: bool) -> Result<(File, PathBuf)> {
        let mapping = locked(&self.mapping);
        let path = self.map(view, name)?.path();
        let file = open_unlocked(&path, read_only)?;
        drop(mapping);
        // The cache outlives a descriptor only if another one is open. A base never changes.
        if !name.starts_with(names::BASE_PREFIX) {
            fadvise(&file, 0, None, Advice::DontNeed).map_err(at("drop the cache of", &path))?;
        }
        Ok((file, path))
    }

    /// Opens a logical volume without a lock, and drops what this host has cached of it.
    pub(super) fn open(&self, view: &View, name: &str, read_only: bool) -> Result<File> {
        Ok(self.open_with_path(view, name, read_only)?.0)
    }

    /// Like [`Self::open`], with a lock against the other processes of this host.
    pub(super) fn lock(&self, view: &View, name: &str, read_only: bool) -> Result<File> {
        let (_keeps_the_device, path) = self.open_with_path(view, name, true)?;
        Ok(open_locked(&path, read_only)?)
    }

    /// The device of a state volume, which only the calls for that object remove.
    pub(super) fn path(&self, view: &View, name: &str) -> Result<PathBuf> {
        Ok(self.open_with_path(view, name, true)?.1)
    }

    fn remove_map(&self, name: &str) -> Result<()> {
        let Some(device) = self.device(name)? else {
            return Ok(());
        };
        let path = PathBuf::from(name);
        // The kernel would log every refused removal.
        if device.is_open {
            return Err(StorageError::Busy { path }.into());
        }
        Ok(mapper::remove(&self.map_name(name)).map_err(at("unmap", &path))?)
    }

    /// Removes a device if it exists. Fails while it is open.
    pub(super) fn unmap(&self, name: &str) -> Result<()> {
        let _mapping = locked(&self.mapping);
        self.remove_map(name)
    }

    /// Removes as many of the selected devices as possible, and returns the first error.
    pub(super) fn unmap_all(&self, select: &dyn Fn(&str) -> bool) -> Result<()> {
        let mut result = Ok(());
        for name in self.mapped().iter().filter(|it| select(it.as_str())) {
            result = result.and(self.unmap(name));
        }
        result
    }
}
