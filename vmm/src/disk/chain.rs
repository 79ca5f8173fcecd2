//! The open files of a disk, kept so that the disk can be unlocked, locked and reopened.

use std::io::{self, IoSlice};
use std::os::fd::OwnedFd;

use rustix::fs::{NFS_SUPER_MAGIC, OFlags, SeekFrom, fcntl_getfl, fdatasync, fstatfs, seek};
use vmm_sys_util::eventfd::EventFd;

use super::qcow2::{self, Format};
use super::raw::RawFile;
use super::{Access, Blocks, DiskBackend, OpenDiskError, encrypted, open_as, sectors};
use crate::crypt::Key;

/// A disk's top file and its backing files.
#[derive(Debug)]
pub struct Chain {
    /// The file that receives writes.
    pub top: (OwnedFd, Format),
    /// The backing files, nearest first.
    pub backing: Vec<(OwnedFd, Format)>,
    /// What the guest may do.
    pub access: Access,
    /// The key of all its files, if they are encrypted.
    pub key: Option<Key>,
}

impl Chain {
    /// Opens a backend and grows it to `min_size` bytes if it is smaller.
    pub(super) fn open(&self, min_size: u64) -> Result<Box<dyn DiskBackend>, OpenDiskError> {
        let duplicate = |(fd, format): &(OwnedFd, Format)| {
            let fd = fd.try_clone().map_err(OpenDiskError::Bind)?;
            Ok::<_, OpenDiskError>((fd, *format))
        };
        let (top, format) = duplicate(&self.top)?;
        let backing: Result<_, _> = self.backing.iter().map(duplicate).collect();
        let mut backend = open_as(top, self.access, format, backing?)?;
        if min_size > backend.size() {
            backend.resize(min_size)?;
        }
        Ok(encrypted::wrap(backend, self.key.as_ref()))
    }

    /// Opens a backend for a device that already has a size and a completion event.
    pub(super) fn reopen(&self, size: u64, event: &EventFd) -> io::Result<Box<dyn DiskBackend>> {
        let mut backend = self.open(size).map_err(|error| match error {
            OpenDiskError::Qcow2(error) => error.into_io(),
            other => io::Error::other(other),
        })?;
        backend.set_completion_event(event.try_clone()?)?;
        Ok(backend)
    }

    /// Reads size and block sizes. Safe while another host writes to the disk.
    pub(super) fn geometry(&self) -> Result<(u64, Blocks), OpenDiskError> {
        let top = self.top.0.try_clone().map_err(OpenDiskError::Bind)?;
        let file = RawFile::new(top, self.access)?;
        match self.top.1 {
            Format::Raw => Ok((file.size(), sectors::presented(file.blocks()))),
            Format::Qcow2 => Ok(qcow2::geometry(file, self.access)?),
        }
    }

    fn base(&self) -> &(OwnedFd, Format) {
        self.backing.last().unwrap_or(&self.top)
    }

    /// Whether this process has to extend the raw base file for a disk of `size` bytes. NFS 4.1 can
    /// extend a file only by a write, which the daemon leaves to the holder of the write lock.
    pub(super) fn has_short_base(&self, size: u64) -> io::Result<bool> {
        let (file, format) = self.base();
        Ok(*format == Format::Raw
            && fcntl_getfl(file)? & OFlags::RWMODE == OFlags::RDWR
            && fstatfs(file)?.f_type == NFS_SUPER_MAGIC
            && seek(file, SeekFrom::End(0))? < size)
    }

    /// Durably extends the base file with zeroes if it is shorter than `size` bytes. The file must
    /// be locked, with no request in flight. The write fails if the lock has expired.
    pub(super) fn extend_base(&self, size: u64) -> io::Result<()> {
        let (file, _) = self.base();
        if seek(file, SeekFrom::End(0))? < size {
            // Workers may call `pwritev` but not `pwrite`. Direct I/O on NFS needs no alignment.
            if rustix::io::pwritev(file, &[IoSlice::new(&[0])], size - 1)? == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            fdatasync(file)?;
        }
        Ok(())
    }

    pub(super) fn try_clone(&self) -> io::Result<Self> {
        let files = [&self.top].into_iter().chain(&self.backing);
        self.with_files(files.map(|it| it.0.try_clone()).collect::<Result<_, _>>()?)
    }

    /// The chain without the file at position `overlay`, and with `target` as the new descriptor
    /// of that file's backing file.
    pub(super) fn merged(&self, overlay: usize, target: OwnedFd) -> io::Result<Self> {
        let identity = |fd| rustix::fs::fstat(fd).map(|stat| (stat.st_dev, stat.st_ino));
        let backing = self.backing.get(overlay).map(|it| identity(&it.0));
        if backing.transpose()? != Some(identity(&target)?) || self.access == Access::ReadOnly {
            let message = "the merge target is not the overlay's backing file on a writable disk";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        }
        let mut merged = self.try_clone()?;
        merged.backing[overlay].0 = target;
        match overlay.checked_sub(1) {
            None => merged.top = merged.backing.remove(0),
            Some(index) => drop(merged.backing.remove(index)),
        }
        Ok(merged)
    }

    /// The target of a move. A disk of one layer may change its format: a raw file alone, or an
    /// image over an empty raw file.
    pub(super) fn moved_to(&self, files: Vec<OwnedFd>) -> io::Result<Self> {
        let is_empty = |file: &OwnedFd| seek(file, SeekFrom::End(0)) == Ok(0);
        let changes_format = match (self.top.1, &self.backing[..], &files[..]) {
            (Format::Raw, [], [_, base]) => is_empty(base),
            (Format::Qcow2, [(base, Format::Raw)], [_]) => is_empty(base),
            _ => false,
        };
        match changes_format {
            true => self.flattened_to(files),
            false => self.with_files(files),
        }
    }

    /// A chain over any number of other files, top first: qcow2 images over one raw file.
    pub(super) fn flattened_to(&self, mut files: Vec<OwnedFd>) -> io::Result<Self> {
        let base = files.pop().map(|it| (it, Format::Raw));
        let mut layers = files.into_iter().map(|it| (it, Format::Qcow2)).chain(base);
        Ok(Self {
            top: layers.next().ok_or(io::ErrorKind::InvalidInput)?,
            backing: layers.collect(),
            access: self.access,
            key: self.key.clone(),
        })
    }

    /// A chain of the same formats over other files, top first.
    pub(super) fn with_files(&self, files: Vec<OwnedFd>) -> io::Result<Self> {
        let mut files = files.into_iter();
        let Some(top) = files.next().filter(|_| files.len() == self.backing.len()) else {
            let message = format!("the disk consists of {} files", self.backing.len() + 1);
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        };
        Ok(Self {
            top: (top, self.top.1),
            backing: files.zip(self.backing.iter().map(|file| file.1)).collect(),
            access: self.access,
            key: self.key.clone(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_base_file_is_extended_and_never_overwritten() {
        let [top, base] = [(); 2].map(|()| tempfile::NamedTempFile::new().unwrap());
        std::fs::write(&base, [1_u8; 1024]).unwrap();
        let chain = Chain {
            top: (top.reopen().unwrap().into(), Format::Qcow2),
            backing: vec![(base.reopen().unwrap().into(), Format::Raw)],
            access: Access::ReadWrite,
            key: None,
        };
        for size in [512, 1024, 2048, 1024] {
            chain.extend_base(size).unwrap();
        }
        assert!(std::fs::read(&base).unwrap() == [[1_u8; 1024], [0; 1024]].concat());
        assert!(std::fs::read(&top).unwrap().is_empty());
    }
}
