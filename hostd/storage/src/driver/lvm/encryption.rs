//! Puts dm-crypt between a pool and its disks, on a host that encrypts its data.
//!
//! LVM sees only the decrypted devices, so it treats a disk that does not unlock as missing.
//! Mappings change under the admission lock, or while the pool is created or deleted.

use std::fs::File;
use std::io::{self, Read};
use std::path::PathBuf;

use boot_trust::luks::LuksError;

use super::Lvm;
use crate::driver::disks::Disk;
use crate::driver::{DriverError, Result, dm_crypt};
use crate::locked;

fn failed(action: &str, disk: &Disk, error: &LuksError) -> DriverError {
    let id = disk.id.as_ref().unwrap_or(&disk.block.name);
    io::Error::other(format!("could not {action} disk `{id}`: {error}")).into()
}

impl Lvm {
    /// The device that LVM uses for a disk.
    pub(super) fn path(&self, disk: &Disk) -> String {
        let path = match self.keys.is_some() {
            true => dm_crypt::node(&self.group, &disk.block.path),
            false => disk.block.path.clone(),
        };
        path.display().to_string()
    }

    /// Whether [`Self::path`] exists.
    pub(super) fn is_open(&self, disk: &Disk) -> bool {
        self.keys.is_none() || dm_crypt::is_open(&self.group, &disk.block.path)
    }

    /// Encrypts and opens a blank disk, if the host encrypts its data.
    pub(super) fn encrypt(&self, disk: &Disk) -> Result<()> {
        if let Some(keys) = &self.keys {
            let volume = dm_crypt::volume(&disk.block.path);
            keys.create(&volume, &self.group, disk.block.sector)
                .map_err(|error| failed("encrypt", disk, &error))?;
        }
        Ok(())
    }

    /// Opens every disk that was encrypted for this pool. One failure does not stop the others,
    /// and becomes the pool's warning.
    pub(super) fn unlock(&self) -> Result<()> {
        let mut result: Result<()> = Ok(());
        for disk in self.disks().iter().filter(|it| !self.is_open(it)) {
            let opened = self.has_own_header(disk).and_then(|is_own| match is_own {
                true => self.open(disk).map(drop),
                false => Ok(()),
            });
            result = result.and(opened);
        }
        *locked(&self.unlock_failure) = result.as_ref().err().map(ToString::to_string);
        result
    }

    /// Whether this pool has begun to encrypt a disk, but has not made it a physical volume. Closes
    /// the disk. Fails if it does not unlock, so that such a disk is never erased.
    pub(super) fn is_left_over(&self, disk: &Disk) -> Result<bool> {
        if self.keys.is_none() || !self.has_own_header(disk)? {
            return Ok(false);
        }
        // LVM's label is in one of the first four sectors.
        let mut start = [0_u8; 2048];
        if let Some(node) = self.open(disk)? {
            File::open(node)?.read_exact(&mut start)?;
            self.close(disk)?;
        }
        Ok(!start.chunks(512).any(|it| it.starts_with(b"LABELONE")))
    }

    pub(super) fn close(&self, disk: &Disk) -> io::Result<()> {
        dm_crypt::close(&self.group, |it| it.device == disk.block.path)
    }

    /// Closes the disks that no logical volume uses, except for `kept`.
    pub(super) fn close_unused(&self, kept: &[Disk]) {
        let closed = dm_crypt::close(&self.group, |it| {
            !it.is_held && !kept.iter().any(|disk| disk.block.path == it.device)
        });
        if let Err(error) = closed {
            tracing::warn!(%error, "could not close a disk that has left its pool");
        }
    }

    fn has_own_header(&self, disk: &Disk) -> Result<bool> {
        let label = dm_crypt::volume(&disk.block.path).label();
        let label = label.map_err(|error| failed("read", disk, &LuksError::Io(error)))?;
        Ok(label.as_ref() == Some(&self.group))
    }

    /// Returns the decrypted device, unless the disk has no key yet.
    fn open(&self, disk: &Disk) -> Result<Option<PathBuf>> {
        let volume = dm_crypt::volume(&disk.block.path);
        let opened = self.keys.as_ref().map(|it| it.open(&volume, &self.group));
        match opened.transpose() {
            Err(_) if dm_crypt::is_unfinished(&volume) => Ok(None),
            other => other.map_err(|error| failed("unlock", disk, &error)),
        }
    }
}
