//! qcow2 images, versions 2 and 3, read and write, over a chain of backing images.
//!
//! ```text
//!   guest offset ──► L1 table ──► L2 table ──► cluster of data      (or: reads as zeroes, compressed, not here)
//!                                                     not here ──► the backing image, or zeroes
//!   every cluster of the file ──► refcount table ──► refcount block ──► how often it is referred to
//! ```
//! [`backend`] runs each request as a future on the disk's thread; the futures await calls in a
//! [`queue`] and [`range_lock`]s. [`image`] has the mappings, [`transfer`] reads and writes,
//! [`discard`] unmaps, [`refcounts`] allocates and [`commit`] stores the tables. [`storage`] is one
//! file or block device, and [`layer`] a chain of them. Outside the path of a request, [`create`],
//! [`grow`], [`cover`], [`merge`], [`map`], [`reader`] and [`writer`] each do one job.
//!
//! A chain may end in an empty raw file below an image that has no backing file. Every chain can
//! therefore be described as images over one raw file.
//!
//! # The order of writes
//!
//! Power may fail at any write. A sync makes durable the writes that completed before it began. Of
//! any other write, any sectors may be lost.
//!
//! **Requests change tables only in memory.** A write to a cluster that the image does not own:
//! 1. locks the cluster against other requests;
//! 2. takes a free cluster of the file, whose count becomes 1 in memory;
//! 3. writes the whole cluster: the guest's data, and around it the old content, with any
//!    other writes that wait for the cluster ([`followers`]);
//! 4. once that write has completed, changes the mapping in memory, and completes.
//!
//! A new L2 table or refcount block is likewise filled in the file before memory refers to it.
//!
//! **Only a commit writes tables**, one commit at a time, while requests continue. A guest's flush
//! is a commit, and too many changes in memory cause one. A commit:
//! 1. copies the changed mappings, and then the changed counts;
//! 2. writes the counts; if a refcount block is new, syncs and then writes its table entry;
//! 3. syncs, so that the data, counts and tables that the copied mappings lead to are durable;
//! 4. writes the mappings, which are L2 slices and L1 entries;
//! 5. syncs;
//! 6. only now frees the clusters that those mappings no longer lead to, and stores their counts.
//!
//! So a durable mapping leads to complete, counted data, and no cluster is reused while a durable
//! mapping leads to it. A power cut can leak space, but cannot lose flushed data. A flushed image
//! has nothing left to write. A larger L1 or refcount table is durable before the header names it.
//!
//! A failed write, for lack of space too, leaves the changes in memory, so the request or commit
//! can be repeated. After a failed sync the file's content is unknown, and writes are refused.
//!
//! **An image may be hostile.** It names no file that we would open: the chain is a list of open descriptors, and what a
//! header says of a backing file is only compared with that list. Every offset is checked when it is read, tables have
//! limits, and nothing is written over the image's own tables. An image found to be inconsistent is written to no more.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

mod header;

mod backend;
mod commit;
mod discard;
mod image;
mod refcounts;
mod transfer;

mod buffers;
mod cache;
mod followers;
mod inflate;
mod layer;
mod locate;
mod pieces;
mod queue;
mod range_lock;
mod storage;

pub mod cover;
mod create;
mod grow;
pub mod map;
pub mod merge;
mod reader;
mod writer;

#[cfg(test)]
pub(crate) mod crash;

#[cfg(test)]
mod backend_tests;
#[cfg(test)]
mod grow_tests;
#[cfg(test)]
mod power_tests;
#[cfg(test)]
mod storage_tests;
#[cfg(test)]
mod tests;

use super::raw::{OpenRawError, RawFile};
use super::{Access, Blocks, DiskBackend};
use backend::Qcow2Disk;
pub use create::{Below, create};
use image::Image;
use layer::{Context, Layer};
pub(super) use reader::Reader;
use storage::Storage;
pub use writer::Writer;

/// Longest chain of images, the top one included.
pub const CHAIN_MAX: usize = 16;

/// How the bytes of a file are to be understood. Never guessed: a guest could make a raw volume look like an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// Offset on the disk is offset in the file.
    Raw,
    /// A qcow2 image.
    Qcow2,
}

/// An image cannot be a disk.
#[derive(Debug, thiserror::Error)]
pub enum OpenQcow2Error {
    /// The descriptor is no volume.
    #[error(transparent)]
    Volume(#[from] OpenRawError),
    /// It could not be read, or prepared for writing.
    #[error("could not read the image")]
    Read(#[from] io::Error),
    /// The magic number is missing.
    #[error("the volume does not hold a qcow2 image")]
    NotQcow2,
    /// Neither 2 nor 3.
    #[error("qcow2 version {version} is not supported")]
    Version {
        /// As claimed.
        version: u32,
    },
    /// Something that was left out on purpose.
    #[error("the image uses {what}, which is not supported")]
    Unsupported {
        /// What it is.
        what: &'static str,
    },
    /// Feature bits nobody may ignore.
    #[error("the image uses unknown incompatible features: {bits:#x}")]
    UnknownFeatures {
        /// The unknown ones.
        bits: u64,
    },
    /// A number that makes no sense.
    #[error("the image is invalid: {what}")]
    Invalid {
        /// Which.
        what: &'static str,
    },
    /// Its last user did not close it, and refcounts were being kept in memory.
    #[error("the image was not closed properly and has to be repaired before it is written to")]
    Dirty,
    /// Somebody found it to be inconsistent.
    #[error("the image is marked as corrupt and has to be repaired before it is written to")]
    Corrupt,
    /// It is an overlay, and what is below was not given.
    #[error("image {depth} of the chain has a backing file and none was given")]
    BackingMissing {
        /// Place in the chain, 0 is the top.
        depth: usize,
    },
    /// It is complete, or raw, and something was given to lie below.
    #[error("image {depth} of the chain has no backing file and one was given")]
    BackingUnexpected {
        /// Place in the chain, 0 is the top.
        depth: usize,
    },
    /// The same file twice.
    #[error("a file appears twice in the chain")]
    Loop,
    /// Too many images.
    #[error("the backing chain has {length} images; the maximum is {CHAIN_MAX}")]
    ChainTooLong {
        /// As given.
        length: usize,
    },
}

impl OpenQcow2Error {
    /// Keeps the kind [`io::ErrorKind::UnexpectedEof`] of an image that is longer than its device.
    pub(super) fn into_io(self) -> io::Error {
        match self {
            Self::Read(error) if error.kind() == io::ErrorKind::UnexpectedEof => error,
            other => io::Error::other(other),
        }
    }
}

/// Opens a chain: the image that is written to, then what lies below, each below the one before it.
pub fn open(
    top: OwnedFd,
    access: Access,
    backing: Vec<(OwnedFd, Format)>,
) -> Result<Box<dyn DiskBackend>, OpenQcow2Error> {
    let top = RawFile::new(top, access)?;
    Backing::open_except(backing, vec![top.identity()?])?.put_under(top, access)
}

/// The backing files of a chain, opened ahead of its top file. Opening them writes nothing.
pub(super) struct Backing {
    context: Arc<Context>,
    nearest: Option<Layer>,
    identities: Vec<(u64, u64)>,
}

impl Backing {
    /// Opens files that are listed nearest first, none of which may be in `seen`.
    fn open_except(
        backing: Vec<(OwnedFd, Format)>,
        mut seen: Vec<(u64, u64)>,
    ) -> Result<Self, OpenQcow2Error> {
        let length = backing.len() + 1;
        if length > CHAIN_MAX {
            return Err(OpenQcow2Error::ChainTooLong { length });
        }
        let (others, mut files) = (seen.len(), Vec::new());
        for (fd, format) in backing {
            let file = RawFile::new(fd, Access::ReadOnly)?;
            let identity = file.identity()?;
            if seen.contains(&identity) {
                return Err(OpenQcow2Error::Loop);
            }
            seen.push(identity);
            files.push((file, format));
        }
        let (context, mut nearest) = (Context::for_disk(), None);
        for (depth, (file, format)) in (1..length).zip(files).rev() {
            let storage = match file.size() {
                // It is never read, and may be a memory file, which has no direct I/O.
                0 => Storage::for_reading(file),
                _ => Storage::for_disk(file, Access::ReadOnly, &context),
            };
            nearest = Some(match (format, nearest) {
                (Format::Raw, Some(_)) => return Err(OpenQcow2Error::BackingUnexpected { depth }),
                (Format::Raw, None) => Layer::Raw(storage),
                (Format::Qcow2, below) => {
                    let image = Image::open(storage, Access::ReadOnly, below, depth)?;
                    Layer::Image(Arc::new(image))
                }
            });
        }
        Ok(Self {
            context,
            nearest,
            identities: seen.split_off(others),
        })
    }

    fn put_under(
        self,
        top: RawFile,
        access: Access,
    ) -> Result<Box<dyn DiskBackend>, OpenQcow2Error> {
        if self.identities.contains(&top.identity()?) {
            return Err(OpenQcow2Error::Loop);
        }
        let storage = Storage::for_disk(top, access, &self.context);
        let image = Image::open(storage, access, self.nearest, 0)?;
        Ok(Box::new(Qcow2Disk::new(image)?))
    }

    /// Opens files that are listed nearest first.
    pub(super) fn open(backing: Vec<(OwnedFd, Format)>) -> Result<Self, OpenQcow2Error> {
        Self::open_except(backing, Vec::new())
    }
}

/// Like [`open`], with backing files that are open already.
pub(super) fn open_over(
    top: OwnedFd,
    access: Access,
    backing: Backing,
) -> Result<Box<dyn DiskBackend>, OpenQcow2Error> {
    backing.put_under(RawFile::new(top, access)?, access)
}

/// The memory to allow for the tables and buffers of a chain, for a disk of `size` bytes.
pub fn memory_bytes(size: u64) -> u64 {
    let tables = layer::cache_bytes(size).min(size / 4096);
    let (index, commit_copies) = (tables / 16, tables.min(16 << 20));
    let buffers = (size / 64).min(12 << 20);
    tables + index + commit_copies + buffers
}

/// Reads size and block sizes from the header, which changes only when the image is resized.
pub(super) fn geometry(mut file: RawFile, access: Access) -> Result<(u64, Blocks), OpenQcow2Error> {
    if !file.grows() {
        // Another host may have written to the device since this one cached it.
        file.set_direct(true)?;
    }
    let header = image::read_header(&Storage::for_reading(file), access)?;
    Ok((header.size, backend::blocks_of(&header)))
}

/// For a job that does not align its calls, and that shares the open file with no running disk.
pub(super) fn buffered(mut file: RawFile) -> io::Result<RawFile> {
    file.set_direct(false)?;
    Ok(file)
}
