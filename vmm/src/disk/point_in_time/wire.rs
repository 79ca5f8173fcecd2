//! The protocol between the server of a point in time and its reader. Numbers are little-endian.
//!
//! ```text
//!   request   operation u32   disk u32   16 bytes: offset and length (u64 each), or a checkpoint
//!   frame     kind u32   length u32   payload
//! ```
//! The server begins with a [`SIZES`] frame, and then answers one request at a time.

use std::io::{self, Read, Write};

use crate::disk::checkpoints::CheckpointId;

/// The payload is the size of each disk, as u64.
pub(super) const SIZES: u32 = 1;
/// The payload is the data that was requested.
pub(super) const DATA: u32 = 2;
/// The requested data is all zeroes.
pub(super) const ZEROES: u32 = 3;
/// The payload is pairs of start and end, as u64. An empty frame ends the list.
pub(super) const RANGES: u32 = 4;
/// The checkpoint is unknown.
pub(super) const UNKNOWN: u32 = 5;
/// The point in time has failed, and the payload is the cause. No frame follows.
pub(super) const FAILED: u32 = 6;
/// The request has been carried out.
pub(super) const DONE: u32 = 7;

/// The most ranges in one frame.
pub(super) const RANGES_MAX: usize = 4096;

/// In place of a checkpoint, asks for the ranges whose old data has been preserved. No checkpoint
/// has this ID, so a server of an earlier version answers [`UNKNOWN`] instead of failing.
pub(super) const PRESERVED: CheckpointId = [0xff; 16];

/// In place of a checkpoint, asks whether the server knows [`Request::Release`]. One that does
/// answers with an empty list, and one of an earlier version with [`UNKNOWN`].
pub(super) const CAN_RELEASE: CheckpointId = [0xfe; 16];

/// What a reader asks about a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Request {
    /// Bytes within one aligned [`crate::disk::extents::BATCH_BYTES`] of the disk.
    Read { offset: u64, len: u64 },
    /// The ranges that may hold data.
    Allocated,
    /// The ranges that have changed since a checkpoint.
    Changed(CheckpointId),
    /// Bytes that the reader will not read. The answer is [`DONE`].
    Release { offset: u64, len: u64 },
}

impl Request {
    pub(super) fn send(self, disk: usize, mut to: impl Write) -> io::Result<()> {
        let both =
            |offset: u64, len: u64| (u128::from(len) << 64 | u128::from(offset)).to_le_bytes();
        let (operation, argument): (u32, _) = match self {
            Self::Read { offset, len } => (1, both(offset, len)),
            Self::Allocated => (2, [0; 16]),
            Self::Changed(checkpoint) => (3, checkpoint),
            Self::Release { offset, len } => (4, both(offset, len)),
        };
        to.write_all(&[&header(operation, disk)[..], &argument].concat())
    }

    /// The next request and the position of its disk.
    pub(super) fn receive(mut from: impl Read) -> io::Result<(usize, Self)> {
        let (operation, disk) = receive_header(&mut from)?;
        let mut argument = [0; 16];
        from.read_exact(&mut argument)?;
        let both = u128::from_le_bytes(argument);
        let (offset, len) = (both as u64, (both >> 64) as u64);
        match operation {
            1 => Ok((disk, Self::Read { offset, len })),
            2 => Ok((disk, Self::Allocated)),
            3 => Ok((disk, Self::Changed(argument))),
            4 => Ok((disk, Self::Release { offset, len })),
            _ => Err(io::Error::other("the request is invalid")),
        }
    }
}

fn header(kind: u32, number: usize) -> [u8; 8] {
    ((number as u64) << 32 | u64::from(kind)).to_le_bytes()
}

/// The kind and length of a frame.
pub(super) fn receive_header(mut from: impl Read) -> io::Result<(u32, usize)> {
    let mut header = [0; 8];
    from.read_exact(&mut header)?;
    let both = u64::from_le_bytes(header);
    Ok((both as u32, (both >> 32) as usize))
}

pub(super) fn send_frame(mut to: impl Write, kind: u32, payload: &[u8]) -> io::Result<()> {
    to.write_all(&header(kind, payload.len()))?;
    to.write_all(payload)
}

pub(super) fn encode(numbers: impl Iterator<Item = u64>) -> Vec<u8> {
    numbers.flat_map(u64::to_le_bytes).collect()
}

pub(super) fn decode(payload: &[u8]) -> Vec<u64> {
    let numbers = payload.as_chunks::<8>().0.iter();
    numbers.map(|bytes| u64::from_le_bytes(*bytes)).collect()
}
