//! The protocol between a copier and its source, on a stream socket. Numbers are little-endian.
//!
//! ```text
//!   request   ID u64   offset u64   length u32   flags u32 (1: urgent)
//!   reply     ID u64   kind u32 (1: data, 2: zeroes, 3: failed)   length u32   payload
//! ```
//! The source answers each request once, in any order. This module does no I/O of its own.

use std::io::{self, Read};
use std::ops::Range;

/// The most bytes that one request asks for.
pub const REQUEST_BYTES_MAX: u32 = 4 << 20;
/// The most requests that are unanswered at one time.
pub const IN_FLIGHT_MAX: usize = 20;
/// Longer messages are cut.
const MESSAGE_BYTES_MAX: usize = 1024;
/// Memory alignment that suits `O_DIRECT`.
const ALIGNMENT: usize = 4096;

const DATA: u32 = 1;
const ZEROES: u32 = 2;
const FAILED: u32 = 3;

/// The peer has violated the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// A request's length, offset or flags are out of range.
    #[error("the block request is invalid")]
    Request,
    /// A reply's ID is not that of an unanswered request.
    #[error("the reply matches no request")]
    Unrequested,
    /// A reply's kind is unknown, or its length does not suit the kind.
    #[error("the reply has an invalid kind or length")]
    Reply,
}

/// Asks for a range of the source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Request {
    /// Repeated in the reply.
    pub id: u64,
    /// In bytes from the start of the disk.
    pub offset: u64,
    /// In bytes: 1 to [`REQUEST_BYTES_MAX`].
    pub len: u32,
    /// The guest is waiting, so bandwidth limits do not apply.
    pub is_urgent: bool,
}

impl Request {
    /// The length of an encoded request.
    pub const BYTES: usize = 24;

    /// The request's bytes on the socket.
    pub fn encode(&self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        bytes[..8].copy_from_slice(&self.id.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.offset.to_le_bytes());
        bytes[16..20].copy_from_slice(&self.len.to_le_bytes());
        bytes[20] = self.is_urgent.into();
        bytes
    }

    /// Parses a request. The caller checks the range against the source's size.
    pub fn decode(bytes: &[u8; Self::BYTES]) -> Result<Self, WireError> {
        let words = bytes.as_chunks::<8>().0;
        let [id, offset, last] = std::array::from_fn(|index| u64::from_le_bytes(words[index]));
        let (len, flags) = (last as u32, last >> 32);
        let overflows = offset.checked_add(len.into()).is_none();
        if overflows || flags > 1 || !(1..=REQUEST_BYTES_MAX).contains(&len) {
            return Err(WireError::Request);
        }
        Ok(Self {
            id,
            offset,
            len,
            is_urgent: flags == 1,
        })
    }

    /// The requested bytes of the disk.
    pub fn range(&self) -> Range<u64> {
        self.offset..self.offset + u64::from(self.len)
    }
}

/// The answer to a request. The source sends [`Self::header`], then [`Self::payload`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reply<'a> {
    /// Exactly the requested bytes.
    Data(&'a [u8]),
    /// The whole range reads as zeroes.
    Zeroes,
    /// The range could not be read, for this reason. The copier asks again later.
    Failed(&'a str),
}

impl<'a> Reply<'a> {
    /// The length of a reply's header.
    pub const HEADER_BYTES: usize = 16;

    /// The bytes that start the reply to `request`.
    pub fn header(&self, request: &Request) -> [u8; 16] {
        let kind = match self {
            Self::Data(_) => DATA,
            Self::Zeroes => ZEROES,
            Self::Failed(_) => FAILED,
        };
        let len = u32::try_from(self.payload().len()).unwrap_or(u32::MAX);
        (u128::from(len) << 96 | u128::from(kind) << 64 | u128::from(request.id)).to_le_bytes()
    }

    /// The bytes that follow the header.
    pub fn payload(&self) -> &'a [u8] {
        match *self {
            Self::Data(bytes) => bytes,
            Self::Zeroes => &[],
            Self::Failed(message) => {
                let mut ends = (0..=message.len().min(MESSAGE_BYTES_MAX)).rev();
                let end = ends.find(|end| message.is_char_boundary(*end));
                &message.as_bytes()[..end.unwrap_or(0)]
            }
        }
    }
}

/// The copier's end of one connection: its unanswered requests, and the reply that is arriving.
#[derive(Default)]
pub(crate) struct Exchange {
    in_flight: Vec<Request>,
    next_id: u64,
    header: [u8; Reply::HEADER_BYTES],
    /// The request, kind and length of a reply whose header has arrived.
    current: Option<(Request, u32, usize)>,
    /// How much of the header has arrived, or of the payload once the header has.
    filled: usize,
    memory: Vec<u8>,
}

impl Exchange {
    pub(crate) fn in_flight(&self) -> &[Request] {
        &self.in_flight
    }

    /// Registers a request, which the caller sends.
    pub(crate) fn request(&mut self, bytes: Range<u64>, is_urgent: bool) -> Request {
        self.next_id += 1;
        let request = Request {
            id: self.next_id,
            offset: bytes.start,
            len: (bytes.end - bytes.start) as u32,
            is_urgent,
        };
        self.in_flight.push(request);
        request
    }

    /// Reads until a reply is complete, and returns the same reply until [`Self::consume`].
    /// After [`io::ErrorKind::WouldBlock`], the next call continues.
    pub(crate) fn receive(&mut self, from: &mut dyn Read) -> io::Result<(Request, Reply<'_>)> {
        let (request, kind, len) = match self.current {
            Some(current) => current,
            None => {
                fill(from, &mut self.header, &mut self.filled)?;
                let current = self.parse_header().map_err(io::Error::other)?;
                (self.current, self.filled) = (Some(current), 0);
                current
            }
        };
        if self.memory.len() < len + ALIGNMENT {
            self.memory = vec![0; len + ALIGNMENT];
        }
        let start = self.memory.as_ptr().align_offset(ALIGNMENT);
        let payload = &mut self.memory[start..][..len];
        fill(from, payload, &mut self.filled)?;
        let reply = match kind {
            DATA => Reply::Data(payload),
            ZEROES => Reply::Zeroes,
            _ => Reply::Failed(std::str::from_utf8(payload).unwrap_or("the message is not UTF-8")),
        };
        Ok((request, reply))
    }

    /// Ends the request whose reply [`Self::receive`] has returned.
    pub(crate) fn consume(&mut self) {
        if let Some((request, ..)) = self.current.take() {
            self.in_flight.retain(|it| it.id != request.id);
            self.filled = 0;
        }
    }

    fn parse_header(&self) -> Result<(Request, u32, usize), WireError> {
        let header = u128::from_le_bytes(self.header);
        let (id, kind, len) = (header as u64, (header >> 64) as u32, (header >> 96) as u32);
        let request = self.in_flight.iter().find(|it| it.id == id);
        let request = *request.ok_or(WireError::Unrequested)?;
        let is_valid = match kind {
            DATA => len == request.len,
            ZEROES => len == 0,
            FAILED => len as usize <= MESSAGE_BYTES_MAX,
            _ => false,
        };
        let reply = is_valid.then_some((request, kind, len as usize));
        reply.ok_or(WireError::Reply)
    }
}

fn fill(from: &mut dyn Read, buffer: &mut [u8], filled: &mut usize) -> io::Result<()> {
    while *filled < buffer.len() {
        match from.read(&mut buffer[*filled..])? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            count => *filled += count,
        }
    }
    Ok(())
}
