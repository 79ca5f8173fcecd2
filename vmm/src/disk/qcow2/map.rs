//! The allocation map of an overlay: which ranges of the disk it holds, and where in its file.

use std::os::fd::OwnedFd;

use super::OpenQcow2Error;
use super::image::Image;
use super::layer::Layer;
use super::merge::MergeError;
use super::storage::Storage;
use super::transfer::Extent;
use crate::disk::Access;
use crate::disk::raw::RawFile;

/// What an overlay holds for a range of its disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Location {
    /// Nothing: the range is read from the backing file.
    Backing,
    /// Zeroes that hide the backing file.
    Zero,
    /// Data that begins at this offset of the overlay's file.
    File(u64),
}

/// An overlay whose content has not been read yet.
pub struct OverlayMap(RawFile);

impl OverlayMap {
    /// Examines the descriptor only, so that the caller can enter its sandbox afterwards.
    ///
    /// # Errors
    /// The descriptor is not a file or block device.
    pub fn new(overlay: OwnedFd) -> Result<Self, OpenQcow2Error> {
        Ok(Self(RawFile::new(overlay, Access::ReadOnly)?))
    }

    /// At most `count` consecutive ranges from `offset` on, each as its length and location. The
    /// list is empty at the end of the disk.
    ///
    /// # Errors
    /// The overlay is corrupt, or has compressed clusters, which this VMM never writes.
    pub fn ranges(self, mut offset: u64, count: usize) -> Result<Vec<(u64, Location)>, MergeError> {
        let storage = Storage::for_reading(self.0);
        let image = Image::open(storage, Access::ReadOnly, Some(Layer::Withheld), 0)?;
        let mut ranges = Vec::new();
        while offset < image.header.size && ranges.len() < count {
            let (extent, len) = image.block_on(image.extent(offset, image.size() - offset))?;
            let location = match extent {
                Extent::Below => Location::Backing,
                Extent::Zero => Location::Zero,
                Extent::At(at) => Location::File(at),
                Extent::Compressed { .. } => {
                    let what = "compressed clusters in an overlay";
                    return Err(OpenQcow2Error::Unsupported { what }.into());
                }
            };
            ranges.push((len, location));
            offset += len;
        }
        Ok(ranges)
    }
}
