//! The form in which every pool returns a disk.

use std::fs::File;
use std::io;

use api::ids::{ImageId, VolumeId};
use hostd_state::Fault;
use hostd_state::records::encryption::KeyOwner;
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};
use vmm::crypt::Key;

use crate::driver::DriverError;
use crate::{Overlay, Volumes};

/// The layers that make up a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskLayers<'a> {
    /// The volume.
    pub volume: VolumeId,
    /// The numbers of its layers, each backed by the next. `[0]` in a pool without chains.
    pub chain: &'a [u32],
    /// The base image of a linked clone, which backs the last layer.
    pub linked: Option<ImageId>,
}

/// An open disk: files or block devices. The last layer is raw, and all others are qcow2.
///
/// Locks belong to the descriptors, and last until every copy of them is closed.
#[derive(Debug)]
pub struct Attachment {
    /// The top layer, which receives writes.
    pub head: File,
    /// The read-only layers below it, from the top down.
    pub backing: Vec<File>,
    /// The key of all layers, if the volume is encrypted.
    pub key: Option<Key>,
}

/// See [`Volumes::attach_disk`].
pub(crate) async fn open<V: Volumes + ?Sized>(
    volumes: &V,
    disk: DiskLayers<'_>,
    read_only: bool,
) -> Result<Attachment, Fault> {
    let volume = disk.volume;
    // The key comes first, because opening a volume may fence other hosts.
    let key = volumes.key(KeyOwner::Volume(volume))?;
    let layer = |number: u32, read_only: bool| async move {
        let overlay = Overlay { volume, number };
        match number {
            0 => volumes.open(volume, read_only).await,
            _ => volumes.open_overlay(overlay, read_only).await,
        }
    };
    let (head, below) = disk.chain.split_first().unwrap_or((&0, &[]));
    let (head, mut backing) = (layer(*head, read_only).await?, Vec::new());
    for number in below {
        backing.push(layer(*number, true).await?);
    }
    if let Some(image) = disk.linked {
        backing.push(volumes.open_base_of(volume, image).await?);
    } else if volumes.has_device_layers(volume) {
        backing.push(empty_base().map_err(DriverError::from)?);
    }
    Ok(Attachment { head, backing, key })
}

/// The raw last layer of a disk whose layer 0 is an image without a backing file. It stays empty.
pub(crate) fn empty_base() -> io::Result<File> {
    let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
    let base = memfd_create(c"empty-base", flags)?;
    fcntl_add_seals(&base, SealFlags::GROW | SealFlags::WRITE | SealFlags::SEAL)?;
    Ok(base.into())
}
