//! Puts an empty overlay on a running disk, whose files become the overlay's backing files.
//!
//! Nothing is opened again, so the volume stays locked and the last step cannot fail.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, OnceLock};

use vmm_sys_util::eventfd::EventFd;

use super::OpenQcow2Error;
use super::backend::Qcow2Disk;
use super::image::Image;
use super::layer::{Context, Layer};
use super::storage::Storage;
use crate::config::OnDiskError;
use crate::disk::raw::RawFile;
use crate::disk::{self, Access, DiskBackend};
use crate::pause::PauseConditions;

/// An overlay that has no backing file yet.
pub struct Cover {
    disk: Box<dyn DiskBackend>,
    context: Arc<Context>,
    below: Arc<OnceLock<Layer>>,
}

impl std::fmt::Debug for Cover {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cover").finish_non_exhaustive()
    }
}

impl Cover {
    /// Opens an overlay that was just created.
    ///
    /// # Errors
    /// The file is not an overlay.
    pub fn open(file: OwnedFd) -> Result<Self, OpenQcow2Error> {
        let file = RawFile::new(file, Access::ReadWrite)?;
        let (context, below) = (Context::for_disk(), Arc::new(OnceLock::new()));
        let storage = Storage::for_disk(file, Access::ReadWrite, &context);
        let later = Some(Layer::Later(Arc::clone(&below)));
        let image = Image::open(storage, Access::ReadWrite, later, 0)?;
        Ok(Self {
            disk: Box::new(Qcow2Disk::new(image)?),
            context,
            below,
        })
    }

    /// Binds it to the machine, like the disk that it is for.
    ///
    /// # Errors
    /// No descriptor is left.
    pub fn bound(self, standstill: &PauseConditions, on_error: OnDiskError) -> io::Result<Self> {
        let disk = disk::bind(self.disk, standstill, on_error)?;
        Ok(Self { disk, ..self })
    }

    /// See [`DiskBackend::set_completion_event`].
    pub(in crate::disk) fn set_completion_event(&mut self, event: EventFd) -> io::Result<()> {
        self.disk.set_completion_event(event)
    }

    /// The disk's size in bytes.
    pub fn size(&self) -> u64 {
        self.disk.size()
    }

    /// Puts it on a disk that has nothing in flight and all of whose writes are durable.
    pub fn put_on(self, disk: &mut Box<dyn DiskBackend>) {
        if let Some(ciphertext) = disk.ciphertext() {
            // The overlay belongs below the encryption.
            return self.put_on(ciphertext);
        }
        let old = std::mem::replace(disk, self.disk);
        let layer = match old.frozen() {
            Some(Frozen(Files::Raw(file))) => {
                Layer::Raw(Storage::for_disk(file, Access::ReadOnly, &self.context))
            }
            Some(Frozen(Files::Image(image))) => {
                drop(old);
                let mut layer = Layer::Image(image);
                layer.adopt(&self.context);
                layer
            }
            None => Layer::Disk(Mutex::new(old)),
        };
        self.below.get_or_init(|| layer);
    }
}

/// See [`DiskBackend::frozen`].
pub struct Frozen(Files);

enum Files {
    Raw(RawFile),
    Image(Arc<Image>),
}

impl Frozen {
    pub(in crate::disk) fn raw(file: &RawFile) -> Option<Self> {
        Some(Self(Files::Raw(file.try_clone().ok()?)))
    }

    pub(super) fn image(image: &Arc<Image>) -> Self {
        Self(Files::Image(Arc::clone(image)))
    }
}

#[cfg(test)]
#[allow(unsafe_code)] // UNSAFETY: a disk is given addresses; see `DiskBackend::submit`.
mod tests {
    use super::*;
    use crate::disk::qcow2::{Below as Name, Format, create};
    use crate::disk::{DiskOp, IoVec, flush, open};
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
