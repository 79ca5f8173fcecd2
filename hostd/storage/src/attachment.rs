//! The form in which every pool returns a disk.

use std::fs::File;
use std::io;

use api::ids::{ImageId, VolumeId};
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};
use vmm::crypt::Key;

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

/// The raw last layer of a disk whose layer 0 is an image without a backing file. It stays empty.
pub(crate) fn empty_base() -> io::Result<File> {
    let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
    let base = memfd_create(c"empty-base", flags)?;
    fcntl_add_seals(&base, SealFlags::GROW | SealFlags::WRITE | SealFlags::SEAL)?;
    Ok(base.into())
}
