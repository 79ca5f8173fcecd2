//! What a disk's bytes rest on.
//!
//! [`DiskBackend`] is what a block device needs: requests go in with a token, completions come out in any order. [`raw`]
//! is files and block devices, carried by [`io_uring`] where the kernel has it, and [`direct`]ly where the storage can; [`qcow2`] is images over the same.
//! [`content`] is what an image of any format holds, without a guest: these and [`vmdk`], [`vhdx`], [`vhd`], [`vdi`]. A backend knows offsets and bytes; sectors,
//! queues and guests are the block device's.
//!
//! [`handle`] shares a disk with other threads. [`mirror`] copies a disk in use through a dirty-block
//! [`bitmap`], and [`moving`] switches a disk to its copy. For backups, [`checkpoints`] tracks changed
//! blocks and [`point_in_time`] preserves old ones. [`on_demand`] lets a guest use a disk that is
//! still being copied from elsewhere.

#![allow(unsafe_code)] // UNSAFETY: the kernel reads and writes guest memory by address while a request is in flight.

use std::io;
use std::ops::Range;
use std::os::fd::{OwnedFd, RawFd};

use vmm_sys_util::eventfd::EventFd;

pub mod raw;

pub mod io_uring;

mod direct;

pub mod qcow2;

pub mod batch_writer;
pub mod bitmap;
pub mod budget;
pub mod chain;
pub mod checkpoints;
#[cfg(test)]
mod device_tests;
pub mod encrypted;
#[cfg(test)]
mod encrypted_tests;
pub mod extents;
pub mod handle;
mod handover;
mod holes;
pub mod lanes;
pub mod locks;
#[cfg(test)]
mod merge_tests;
pub mod merging;
pub mod mirror;
#[cfg(test)]
mod mirror_tests;
pub mod moving;
pub mod on_demand;
pub mod point_in_time;
pub(crate) mod scratch;
pub mod usage;
pub mod watermarks;

pub mod content;
pub mod leased;
mod parts;
pub mod patient;
#[cfg(test)]
pub(crate) mod physical_sector_tests;
mod sectors;
#[cfg(test)]
mod sectors_tests;
pub mod transfer;
mod vdi;
mod vhd;
mod vhdx;
mod vmdk;

#[cfg(test)]
pub(crate) mod fake;

#[cfg(test)]
pub(crate) mod hostile {
    pub(crate) use super::vhd::tests::hostile_image as vhd;
    pub(crate) use super::vhdx::tests::hostile_image as vhdx;
    pub(crate) use super::vmdk::chain_tests::hostile_chain as vmdk_chain;
    pub(crate) use super::vmdk::parser_tests::hostile_input as vmdk_parser;
    pub(crate) use super::vmdk::tests::hostile_image as vmdk;
}

use direct::DirectDisk;
use io_uring::UringDisk;
use qcow2::{Format, OpenQcow2Error};
use raw::{BlockingDisk, OpenRawError, RawFile};

use crate::config::OnDiskError;
use crate::pause::PauseConditions;
use crate::report;

/// What to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskOp {
    /// Read into the buffers from this offset on.
    Read {
        /// In bytes from the beginning of the disk.
        offset: u64,
    },
    /// Write the buffers from this offset on.
    Write {
        /// In bytes from the beginning of the disk.
        offset: u64,
    },
    /// Make every write that has completed so far durable.
    Flush,
    /// The contents of this range are not needed any more.
    Discard {
        /// In bytes from the beginning of the disk.
        offset: u64,
        /// In bytes.
        len: u64,
    },
    /// This range is to read as zeroes.
    WriteZeroes {
        /// In bytes from the beginning of the disk.
        offset: u64,
        /// In bytes.
        len: u64,
        /// Whether the space may be given back.
        unmap: bool,
    },
}

impl DiskOp {
    /// The bytes of the disk that this request may change.
    fn modified_range(self, buffers: &[IoVec]) -> Option<Range<u64>> {
        let (offset, len) = match self {
            Self::Read { .. } | Self::Flush => return None,
            Self::Write { offset } => (offset, buffers.iter().map(|it| it.len() as u64).sum()),
            Self::Discard { offset, len } | Self::WriteZeroes { offset, len, .. } => (offset, len),
        };
        Some(offset..offset.saturating_add(len))
    }
}

/// What the top file of a disk holds for a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Allocation {
    /// Data, or unknown.
    Data,
    /// Zeroes that hide the backing file's content.
    Zero,
    /// Nothing, and there is no backing file: the range reads as zeroes.
    Hole,
    /// Nothing: the range is read from the backing file. No request returns a range to this state.
    Backing,
}

/// How much of its block device an image has used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Watermark {
    /// The end of the last cluster in use.
    pub used_bytes: u64,
    /// The device's present length. A write that needs more fails with `ENOSPC` until it grows.
    pub device_bytes: u64,
}

/// Carries out requests. A short read or write is completed as such: the caller asks for the rest.
///
/// A request can take several rounds of I/O, so `commit` or `wait` must follow each `complete`.
pub trait DiskBackend: Send {
    /// The disk's size in bytes.
    fn size(&self) -> u64;

    /// Takes a request. It may begin at once, or with [`Self::commit`]. Tokens are small numbers: places in a list of the caller's.
    ///
    /// # Safety
    /// Until the completion with this token has been handed out, the array `buffers` stays where it is, and what its
    /// elements point to stays mapped, readable and (for a read) writable.
    unsafe fn submit(&mut self, token: u64, op: DiskOp, buffers: &[IoVec]) -> io::Result<()>;

    /// Lets everything submitted so far begin.
    fn commit(&mut self) -> io::Result<()>;

    /// Hands out completions: the token, and how many bytes were moved.
    fn complete(&mut self, done: &mut dyn FnMut(u64, io::Result<u32>));

    /// Blocks until there is a completion. Called only while a request is in flight.
    fn wait(&mut self) -> io::Result<()>;

    /// The size is to be `size` from now on; never less than it was. What it is then is what comes back. Called between
    /// submissions; requests may be in flight.
    fn resize(&mut self, size: u64) -> io::Result<u64>;

    /// The descriptor and the offset in it where so many bytes can be read, into any memory, if they are in one piece.
    fn place(&mut self, _offset: u64, _len: u64) -> Option<(RawFd, u64)> {
        None
    }

    /// Where another io_uring can perform this read or write, if it needs no change of metadata.
    /// Never waits. See [`lanes`] for how long the answer holds.
    fn locate(&mut self, _op: DiskOp, _buffers: &[IoVec]) -> Option<lanes::Location> {
        None
    }

    /// Which blocks it is made of.
    fn blocks(&self) -> Blocks {
        Blocks::default()
    }

    /// Readable while there may be completions; the caller empties it before it asks for them.
    fn completion_event(&self) -> &EventFd;

    /// Replaces the completion event, so that this backend can take the place of another.
    fn set_completion_event(&mut self, _event: EventFd) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// The allocation at `offset`, and for how many bytes it holds: at least 1, at most `len`.
    /// Called only while no request is in flight.
    fn allocation(&mut self, _offset: u64, len: u64) -> io::Result<(Allocation, u64)> {
        Ok((Allocation::Data, len))
    }

    /// Like [`Self::allocation`], but also asks the backing files.
    fn chain_allocation(&mut self, offset: u64, len: u64) -> io::Result<(Allocation, u64)> {
        self.allocation(offset, len)
    }

    /// The allocation watermark, if the top file is an image on a block device. Never waits.
    fn watermark(&self) -> Option<Watermark> {
        None
    }

    /// The backend below this one, if this one is the encryption layer.
    fn ciphertext(&mut self) -> Option<&mut Box<dyn DiskBackend>> {
        None
    }

    /// The files of an idle and flushed disk, for the overlay that replaces it.
    fn frozen(&self) -> Option<qcow2::cover::Frozen> {
        None
    }
}

/// Whether an error means that there is no room, so that the same may succeed once there is some.
pub fn is_full(error: &io::Error) -> bool {
    use io::ErrorKind::{QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded)
}

/// Whether storage has rejected a request that it may accept later: for lack of space, or with a
/// reservation conflict, which ends when the host registers again.
fn is_rejected(error: &io::Error) -> bool {
    is_full(error) || error.raw_os_error() == Some(libc::EBADE)
}

/// The result of a flush that must not be repeated. The page cache and file systems report a failed
/// write-back once and then drop the data, so a second flush would hide the loss. Only a block
/// device with direct I/O has nothing to drop.
fn flushed<T>(result: io::Result<T>) -> io::Result<T> {
    result.map_err(|error| match is_rejected(&error) {
        true => io::Error::from_raw_os_error(libc::EIO),
        false => error,
    })
}

/// Binds a disk to what makes its machine stand.
///
/// # Errors
/// No descriptor.
pub fn bind(
    disk: Box<dyn DiskBackend>,
    standstill: &PauseConditions,
    on_error: OnDiskError,
) -> io::Result<Box<dyn DiskBackend>> {
    patient::bind(
        leased::bind(disk, &standstill.lease)?,
        &standstill.room,
        on_error,
    )
}

/// Makes durable what was written. Called only while nothing is in flight.
///
/// # Errors
/// Some of it may not be.
pub fn flush(backend: &mut dyn DiskBackend) -> io::Result<()> {
    loop {
        // SAFETY: a flush has no buffers.
        unsafe { backend.submit(0, DiskOp::Flush, &[]) }?;
        backend.commit()?;
        let mut done = None;
        while done.is_none() {
            backend.wait()?;
            backend.complete(&mut |_, result| done = Some(result));
        }
        match done {
            Some(Err(error)) if error.kind() == io::ErrorKind::Interrupted => {}
            Some(Err(error)) => return Err(error),
            Some(Ok(_)) | None => return Ok(()),
        }
    }
}

/// The blocks a disk is made of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Blocks {
    /// Requests have to be multiples of this many bytes: 512 or 4096.
    pub logical: u32,
    /// Writes of multiples of this many bytes are done without reading first.
    pub physical: u32,
    /// Requests of this many bytes are best; 0 if nobody knows.
    pub optimal: u32,
    /// Space is given back in multiples of this many bytes.
    pub discard: u32,
}

impl Blocks {
    /// Applies a disk's configured physical sector size. Without one, the storage's size is capped,
    /// because SQL Server does not start on sectors above 4096 bytes.
    fn for_guest(self, physical: Option<u16>) -> Result<Self, OpenDiskError> {
        let physical = match physical {
            None => self.physical.min(4096),
            Some(bytes @ (512 | 4096)) => bytes.into(),
            Some(bytes) => return Err(OpenDiskError::PhysicalSectorSize { bytes }),
        };
        Ok(Self { physical, ..self })
    }
}

impl Default for Blocks {
    /// A file's.
    fn default() -> Self {
        Self {
            logical: 512,
            physical: 4096,
            optimal: 0,
            discard: 4096,
        }
    }
}

/// A stretch of guest memory, as the kernel wants it (`struct iovec`).
#[derive(Debug, Clone, Copy)]
#[repr(transparent)]
pub struct IoVec(libc::iovec);

// SAFETY: it is an address and a length; what may be done with them is said where they are used.
unsafe impl Send for IoVec {}
// SAFETY: as above.
unsafe impl Sync for IoVec {}

impl IoVec {
    const NONE: Self = Self(libc::iovec {
        iov_base: std::ptr::null_mut(),
        iov_len: 0,
    });

    /// `len` bytes from `base` on.
    pub fn new(base: *mut u8, len: usize) -> Self {
        Self(libc::iovec {
            iov_base: base.cast(),
            iov_len: len,
        })
    }

    /// Where it is in this process.
    pub fn address(&self) -> usize {
        self.0.iov_base as usize
    }

    fn start(&self) -> *mut u8 {
        self.0.iov_base.cast()
    }

    /// Bytes.
    pub fn len(&self) -> usize {
        self.0.iov_len
    }

    /// Whether there is nothing.
    pub fn is_empty(&self) -> bool {
        self.0.iov_len == 0
    }

    /// The form system calls take.
    pub fn as_raw(buffers: &[Self]) -> *const libc::iovec {
        buffers.as_ptr().cast()
    }

    /// Takes the first `count` bytes away from a list of buffers.
    pub fn advance(buffers: &mut Vec<Self>, mut count: usize) {
        let mut gone = 0;
        for buffer in buffers.iter_mut() {
            if count < buffer.len() {
                buffer.0.iov_base = buffer.0.iov_base.wrapping_byte_add(count);
                buffer.0.iov_len -= count;
                break;
            }
            count -= buffer.len();
            gone += 1;
        }
        buffers.drain(..gone);
    }
}

/// A request that waits to be handed on.
struct Held {
    token: u64,
    op: DiskOp,
    buffers: *const IoVec,
    count: usize,
}

// SAFETY: its buffers are the submitter's, who keeps them where they are until completion; nobody looks at them before they are handed on.
unsafe impl Send for Held {}

impl Held {
    /// As it was submitted.
    fn new(token: u64, op: DiskOp, buffers: &[IoVec]) -> Self {
        Self {
            token,
            op,
            buffers: buffers.as_ptr(),
            count: buffers.len(),
        }
    }

    /// # Safety
    /// The completion with this token has not been handed out.
    unsafe fn buffers(&self) -> &[IoVec] {
        // SAFETY: the submitter keeps the array and what it names valid until then.
        unsafe { std::slice::from_raw_parts(self.buffers, self.count) }
    }
}

/// Opens the backend for a raw volume: past the host's page cache if the storage can do that at the disk's own block size, and
/// through io_uring, or, on a kernel that refuses it, by blocking calls.
///
/// Those go through the page cache: a blocking call past it leaves a write on its way to a server when its process is killed, and the file's
/// lock does not wait for that. Requests of a ring hold the file, and with it the lock, and so do dirty pages.
///
/// The disk has 512-byte sectors, even on a device with larger ones.
pub fn open(fd: OwnedFd, access: Access) -> Result<Box<dyn DiskBackend>, OpenRawError> {
    open_native(RawFile::new(fd, access)?).map(sectors::emulate)
}

/// Opens a backend with the volume's own sector size.
fn open_native(mut file: RawFile) -> Result<Box<dyn DiskBackend>, OpenRawError> {
    let direct = direct::begin(&mut file);
    if let Err(why) = &direct {
        let why = report::chain(why);
        eprintln!("vmm: a disk falls back to buffered I/O: {why}");
        file.set_direct(false)?;
    }
    if file.defers_errors() {
        // Concurrent buffered writes would receive each other's errors.
        return Ok(Box::new(BlockingDisk::new(file)?));
    }
    match (UringDisk::new(file), direct) {
        (Ok(disk), Ok(alignment)) => Ok(Box::new(DirectDisk::new(Box::new(disk), alignment))),
        (Ok(disk), Err(_)) => Ok(Box::new(disk)),
        (Err((mut file, refused)), _) => {
            eprintln!(
                "vmm: io_uring is unavailable ({refused}); the disk uses slower blocking I/O"
            );
            file.set_direct(false)?;
            Ok(Box::new(BlockingDisk::new(file)?))
        }
    }
}

/// A disk could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenDiskError {
    /// Its volume cannot be used.
    #[error(transparent)]
    Raw(#[from] OpenRawError),
    /// Its image cannot be used.
    #[error(transparent)]
    Qcow2(#[from] OpenQcow2Error),
    /// Something was given to lie below it.
    #[error("a raw volume cannot have a backing file")]
    RawWithBacking,
    /// It is smaller than the disk.
    #[error("could not resize the volume to the disk's size")]
    Size(#[from] io::Error),
    /// It has no bell of its own.
    #[error("could not attach the disk to the VM")]
    Bind(#[source] io::Error),
    /// The presence map of its on-demand copy cannot be used.
    #[error(transparent)]
    Map(#[from] on_demand::MapError),
    /// The configured physical sector size is invalid.
    #[error("the physical sector size must be 512 or 4096 bytes, not {bytes}")]
    PhysicalSectorSize {
        /// The configured size.
        bytes: u16,
    },
}

/// Opens a disk of either format, over what lies `below` it.
pub fn open_as(
    fd: OwnedFd,
    access: Access,
    format: Format,
    below: Vec<(OwnedFd, Format)>,
) -> Result<Box<dyn DiskBackend>, OpenDiskError> {
    match format {
        Format::Raw if below.is_empty() => Ok(open(fd, access)?),
        Format::Raw => Err(OpenDiskError::RawWithBacking),
        Format::Qcow2 => Ok(qcow2::open(fd, access, below)?),
    }
}

/// What a guest may do to a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Read it.
    ReadOnly,
    /// Read and write it.
    ReadWrite,
}
