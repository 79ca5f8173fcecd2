//! An empty overlay that is put on a disk at work: what the disk has until then stays as it is.
//!
//! The disk goes on in the overlay, and reads through it what it was. So nothing of it is opened anew, and its volume stays locked.

#![allow(unsafe_code)] // UNSAFETY: a disk is given addresses; see `DiskBackend::submit`.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use vmm_sys_util::eventfd::EventFd;

use super::OpenQcow2Error;
use super::backend::Qcow2Disk;
use super::image::{Image, ImageError, Place, Source};
use super::pieces::Pieces;
use super::storage::FileStorage;
use crate::config::OnDiskError;
use crate::disk::raw::RawFile;
use crate::disk::transfer::{Ended, Transfer};
use crate::disk::{self, Access, DiskBackend, DiskOp};
use crate::standstill::Standstill;

/// The disk that is to lie below, once it does.
type Below = Arc<Mutex<Option<Box<dyn DiskBackend>>>>;

/// An overlay that lies on nothing yet.
pub struct Cover {
    disk: Box<dyn DiskBackend>,
    below: Below,
}

impl std::fmt::Debug for Cover {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cover").finish_non_exhaustive()
    }
}

impl Cover {
    /// Takes an overlay that was just made.
    ///
    /// # Errors
    /// It is none.
    pub fn open(file: OwnedFd) -> Result<Self, OpenQcow2Error> {
        let file = RawFile::new(file, Access::ReadWrite)?;
        let below = Below::default();
        let under = Box::new(Under(below.clone()));
        let storage = Box::new(FileStorage::top(file, Access::ReadWrite)?);
        let image = Image::open(storage, Access::ReadWrite, Some(under), 0)?;
        let disk = Box::new(Qcow2Disk::new(image)?);
        Ok(Self { disk, below })
    }

    /// Binds it to the machine, as the disk is that it is for.
    ///
    /// # Errors
    /// No descriptor.
    pub fn bound(self, standstill: &Standstill, on_error: OnDiskError) -> io::Result<Self> {
        Ok(Self {
            disk: disk::bind(self.disk, standstill, on_error)?,
            below: self.below,
        })
    }

    /// See [`DiskBackend::set_completion_event`].
    pub(in crate::disk) fn set_completion_event(&mut self, event: EventFd) -> io::Result<()> {
        self.disk.set_completion_event(event)
    }

    /// In bytes; that of the disk it is for.
    pub fn size(&self) -> u64 {
        self.disk.size()
    }

    /// Puts it on a disk that has nothing in flight and all of whose writes are durable.
    pub fn put_on(self, disk: &mut Box<dyn DiskBackend>) {
        let old = std::mem::replace(disk, self.disk);
        *locked(&self.below) = Some(old);
    }
}

fn locked(below: &Below) -> MutexGuard<'_, Option<Box<dyn DiskBackend>>> {
    below.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A whole disk as what lies below an image. Only ever read, by one thread.
struct Under(Below);

impl Source for Under {
    fn size(&self) -> u64 {
        locked(&self.0)
            .as_ref()
            .map_or(u64::MAX, |disk| disk.size())
    }

    fn fetch(&mut self, offset: u64, pieces: &mut Pieces) -> Result<(), ImageError> {
        let mut below = locked(&self.0);
        let disk = below.as_mut().ok_or(ImageError::Unsupported)?;
        let mut transfer = Transfer {
            op: DiskOp::Read { offset },
            buffers: pieces.list().to_vec(),
            left: pieces.len(),
            moved: 0,
        };
        loop {
            // SAFETY: what `pieces` holds is mapped, see there; the list stays where it is until the loop below ends.
            unsafe { disk.submit(0, transfer.op, &transfer.buffers) }?;
            let mut result = None;
            while result.is_none() {
                if disk.commit().and_then(|()| disk.wait()).is_err() {
                    // The kernel may still have our addresses, so there is nothing to do but to ask again.
                    std::thread::sleep(Duration::from_millis(1));
                }
                disk.complete(&mut |_, ended| result = Some(ended));
            }
            let ended = result.and_then(|result| transfer.after(result));
            match ended {
                None => {}
                Some(Ended::Done) => return Ok(()),
                Some(Ended::Failed | Ended::Unsupported) => {
                    return Err(io::Error::from_raw_os_error(libc::EIO).into());
                }
            }
        }
    }

    fn place(&mut self, offset: u64, len: u64) -> Option<Place> {
        let (file, at) = locked(&self.0).as_mut()?.place(offset, len)?;
        Some(Place { file, at })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::qcow2::{Below as Name, Format, create};
    use crate::disk::{IoVec, flush, open};
    use std::fs::File;

    const SIZE: u64 = 1 << 20;

    fn carry_out(disk: &mut dyn DiskBackend, op: DiskOp, bytes: &mut [u8]) {
        let buffers = [IoVec::new(bytes.as_mut_ptr(), bytes.len())];
        // SAFETY: the buffer is borrowed until the request has ended.
        unsafe { disk.submit(7, op, &buffers) }.unwrap();
        disk.commit().unwrap();
        let mut done = None;
        while done.is_none() {
            disk.wait().unwrap();
            disk.complete(&mut |_, result| done = Some(result));
        }
        assert_eq!(done.unwrap().unwrap() as usize, bytes.len());
    }

    fn overlay(folder: &tempfile::TempDir, name: &str) -> File {
        let mut options = File::options();
        options.read(true).write(true).create(true);
        let file = options.open(folder.path().join(name)).unwrap();
        let (name, format) = ("below", Format::Raw);
        create(&file, SIZE, Some(Name { name, format })).unwrap();
        file
    }

    #[test]
    fn a_disk_goes_on_in_each_overlay_and_what_it_was_stays() {
        let folder = tempfile::tempdir().unwrap();
        let base = folder.path().join("base");
        std::fs::write(&base, vec![1; SIZE as usize]).unwrap();
        let file = File::options().read(true).write(true).open(&base).unwrap();
        let mut disk = open(file.into(), Access::ReadWrite).unwrap();
        let mut expected = vec![1; SIZE as usize];
        let mut files = Vec::new();
        for round in 2..5_u8 {
            let before = files
                .last()
                .map_or(base.clone(), |path: &std::path::PathBuf| path.clone());
            let frozen = std::fs::read(&before).unwrap();
            let name = round.to_string();
            let cover = Cover::open(overlay(&folder, &name).into()).unwrap();
            assert_eq!(cover.size(), SIZE);
            flush(&mut *disk).unwrap();
            cover.put_on(&mut disk);
            // Within a cluster, the rest of which comes from below.
            let offset = u64::from(round) * 1536;
            carry_out(&mut *disk, DiskOp::Write { offset }, &mut [round; 1024]);
            expected[offset as usize..][..1024].fill(round);
            let mut all = vec![0; SIZE as usize];
            carry_out(&mut *disk, DiskOp::Read { offset: 0 }, &mut all);
            assert!(all == expected, "round {round}");
            flush(&mut *disk).unwrap();
            assert!(std::fs::read(&before).unwrap() == frozen, "round {round}");
            files.push(folder.path().join(name));
        }
    }
}
