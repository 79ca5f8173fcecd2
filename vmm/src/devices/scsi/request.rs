//! What a disk needs to know of a controller's request, and how a request ends.

use vm_memory::{GuestAddress, GuestMemoryBackend};

use super::commands::Sense;
use crate::devices::common::segments::{Segment, Segments};
use crate::memory::GuestMemory;

/// The most list elements of one request, including empty ones and links. QEMU has the same limit.
pub(crate) const ELEMENTS_MAX: usize = 2048;

/// A copy of a driver's request, which the guest can no longer change.
pub(crate) trait Request: Copy + Send + 'static {
    /// The driver's name for the request.
    fn context(&self) -> u64;

    /// The target, unless the request names a bus that does not exist.
    fn target(&self) -> Option<u8>;

    /// Whether the request is for logical unit 0, the disk.
    fn is_for_disk(&self) -> bool;

    fn cdb(&self) -> [u8; 16];

    /// Whether the driver can receive sense data. SeaBIOS cannot.
    fn accepts_sense(&self) -> bool;

    /// Whether the request permits data to move in this direction.
    fn allows(&self, to_guest: bool) -> bool;

    /// Adds the request's data buffer to `segments`, which is empty.
    fn gather(&self, mem: &GuestMemory, segments: &mut Segments) -> Result<(), BufferError>;
}

/// How a request ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The command succeeded and transferred this many bytes.
    Good(u64),
    /// The disk rejected the command or failed.
    Check(Sense),
    /// The request did not reach a disk.
    Host(Undelivered),
}

/// Why a request did not reach a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Undelivered {
    NoTarget,
    /// The buffer is shorter than the command's data.
    Overrun,
    BadBuffer,
    /// The request's direction contradicts its command.
    WrongDirection,
    Reset,
    Aborted,
}

/// Why the buffers of a request cannot be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BufferError {
    #[error("a request points outside of guest memory")]
    Outside,
    #[error("a request's buffer is 4 GiB or longer, or has more than {ELEMENTS_MAX} elements")]
    TooLong,
    #[error("a request's scatter-gather list is malformed, or shorter than its data")]
    Malformed,
}

/// Adds a range to `segments` if it is guest memory. Ignores an empty range.
pub(crate) fn push_range(
    mem: &GuestMemory,
    segments: &mut Segments,
    address: u64,
    len: u32,
) -> Result<(), BufferError> {
    let addr = GuestAddress(address);
    if len > 0 {
        if !GuestMemoryBackend::check_range(mem, addr, len as usize) {
            return Err(BufferError::Outside);
        }
        segments.push(Segment { addr, len });
    }
    Ok(())
}
