//! Fills an image on a block device without a guest, with blocking calls.

use std::io;
use std::os::fd::OwnedFd;

use super::image::Image;
use super::pieces::Pieces;
use super::storage::Storage;
use super::{OpenQcow2Error, buffered};
use crate::disk::raw::RawFile;
use crate::disk::{Access, DiskOp};

/// An image without a backing file. It never makes its device longer, even if that is a regular
/// file, and assumes nothing about the device's unused part.
pub struct Writer(Image);

impl Writer {
    /// Opens an image that no running disk uses.
    ///
    /// # Errors
    /// The device does not hold such an image, or is not writable.
    pub fn open(device: OwnedFd) -> Result<Self, OpenQcow2Error> {
        let file = buffered(RawFile::new(device, Access::ReadWrite)?)?;
        let storage = Storage::for_filling(file);
        Image::open(storage, Access::ReadWrite, None, 0).map(Self)
    }

    /// The disk's size in bytes.
    pub fn size(&self) -> u64 {
        self.0.size()
    }

    /// The device's present length.
    pub fn device_bytes(&self) -> u64 {
        self.0.storage.measure()
    }

    /// Reads a range within the disk, including writes that are not durable yet.
    pub fn read(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        self.check_range(offset, bytes)?;
        self.perform(DiskOp::Read { offset }, bytes)
    }

    /// Writes any range of the disk.
    ///
    /// # Errors
    /// [`io::ErrorKind::StorageFull`] if the device is too short. The call can be repeated once the
    /// device has been extended.
    pub fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.check_range(offset, bytes)?;
        if bytes.is_empty() {
            return Ok(());
        }
        self.perform(DiskOp::Write { offset }, &mut bytes.to_vec())
    }

    /// Makes the writes durable, which needs no space. Dropping the writer discards later ones.
    pub fn flush(&mut self) -> io::Result<()> {
        self.perform(DiskOp::Flush, &mut [])
    }

    fn check_range(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let end = offset.checked_add(bytes.len() as u64);
        if end.is_none_or(|end| end > self.size()) {
            let message = "the range extends past the end of the disk";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        }
        Ok(())
    }

    fn perform(&self, op: DiskOp, bytes: &mut [u8]) -> io::Result<()> {
        Ok(self.0.block_on(self.0.perform(op, Pieces::of(bytes)))?)
    }
}
