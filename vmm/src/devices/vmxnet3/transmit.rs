//! Turns transmit descriptors into frames for the tap.
//!
//! The start of a frame is copied, so that the guest cannot change it while it is parsed and
//! edited. The rest is sent from guest memory. The host's kernel computes checksums and segments.

#![allow(unsafe_code)] // UNSAFETY: a backend is given addresses in guest memory; see `NetBackend::send`.

use std::io;

use vm_memory::{GuestAddress, GuestMemoryBackend};

use super::layout::Descriptor;
use super::ring::{Fault, Ring};
use crate::disk::IoVec;
use crate::memory::GuestMemory;
use crate::net::frame::{self, ETHER_TYPE, Header, Packet, TAG_LEN, TAG_TYPE, TCP};
use crate::net::{FRAME_MAX, HEADER_LEN, NetBackend};

/// A frame may fill the largest ring. The tap refuses one with more than 1,024 buffers.
const PARTS_MAX: u16 = super::setup::RING_MAX;
/// The bytes that are copied. The headers of a frame that is to be segmented must fit.
const HEAD_MAX: usize = 512;
/// Where the frame starts in the buffer: after room for the header and for a VLAN tag.
const START: usize = HEADER_LEN + TAG_LEN;

/// In the first word of a descriptor. A length of zero means 16 KiB.
const LENGTH: u32 = 0x3fff;
const GENERATION: u32 = 1 << 14;
/// In the second word.
const LAST: u32 = 1 << 12;
const INSERT_TAG: u32 = 1 << 15;
/// Offload modes.
const PLAIN: u32 = 0;
const CHECKSUM: u32 = 2;
const SEGMENT: u32 = 3;

const TCP_LEN: usize = 20;
const TCP_CHECKSUM: usize = 16;

/// A whole frame in a ring. Its descriptors are not consumed yet.
pub(super) struct Gathered<'a> {
    buffers: &'a mut Transmitter,
    /// Keeps the buffers mapped.
    _mem: &'a GuestMemory,
    /// The words of the first descriptor, which name the offloads.
    words: [u32; 2],
    head_len: usize,
    /// The frame's length, without a tag that is still to be inserted.
    pub(super) length: usize,
    /// The index of the last descriptor.
    pub(super) last: u16,
    /// The ring after that descriptor.
    pub(super) ring: Ring,
}

/// The buffers of one worker.
pub(super) struct Transmitter {
    head: Box<[u8; START + HEAD_MAX]>,
    /// A place for the head, then the rest of the frame.
    parts: Vec<IoVec>,
}

impl Transmitter {
    pub(super) fn new() -> Self {
        Self {
            head: Box::new([0; START + HEAD_MAX]),
            parts: Vec::new(),
        }
    }

    /// Finds the next frame, if the driver has released all of it.
    pub(super) fn gather<'a>(
        &'a mut self,
        mut ring: Ring,
        mem: &'a GuestMemory,
    ) -> Result<Option<Gathered<'a>>, Fault> {
        self.parts.clear();
        self.parts.push(IoVec::new(std::ptr::null_mut(), 0));
        let (mut first, mut length) = (None, 0);
        for _ in 0..PARTS_MAX {
            let Some(Descriptor { address, words }) = ring.peek(GENERATION, mem)? else {
                return Ok(None);
            };
            let size = (words[0].wrapping_sub(1) & LENGTH) as usize + 1;
            address.checked_add(size as u64).ok_or(Fault::Memory)?;
            for slice in GuestMemoryBackend::get_slices(mem, GuestAddress(address), size) {
                let slice = slice?;
                let copied = slice.copy_to(&mut self.head[START + length.min(HEAD_MAX)..]);
                if copied < slice.len() {
                    let rest = slice.ptr_guard_mut().as_ptr().wrapping_add(copied);
                    self.parts.push(IoVec::new(rest, slice.len() - copied));
                }
                length += slice.len();
            }
            let (first, last) = (*first.get_or_insert(words), ring.next);
            ring.advance();
            if words[1] & LAST != 0 {
                return Ok(Some(Gathered {
                    buffers: self,
                    _mem: mem,
                    words: first,
                    head_len: length.min(HEAD_MAX),
                    length,
                    last,
                    ring,
                }));
            }
        }
        Err(Fault::Unterminated)
    }
}

impl Gathered<'_> {
    /// Whether the frame holds several TCP segments.
    pub(super) fn is_segmented(&self) -> bool {
        self.mode() == SEGMENT
    }

    /// The destination address.
    pub(super) fn destination(&self) -> [u8; 6] {
        std::array::from_fn(|index| self.buffers.head[START + index])
    }

    /// Sends the frame. Returns none if the frame or its offloads are invalid.
    pub(super) fn send(&mut self, backend: &dyn NetBackend) -> Option<io::Result<usize>> {
        if !(ETHER_TYPE + 2..=FRAME_MAX - HEADER_LEN).contains(&self.length) {
            return None;
        }
        let mut header = self.offloads()?;
        let Transmitter { head, parts } = &mut *self.buffers;
        let mut start = TAG_LEN;
        if self.words[1] & INSERT_TAG != 0 {
            let ([a, b], [c, d]) = (TAG_TYPE, ((self.words[1] >> 16) as u16).to_be_bytes());
            head.copy_within(START..START + ETHER_TYPE, HEADER_LEN);
            head[HEADER_LEN + ETHER_TYPE..][..TAG_LEN].copy_from_slice(&[a, b, c, d]);
            header.add_tag();
            start = 0;
        }
        let head = &mut head[start..START + self.head_len];
        head[..HEADER_LEN].copy_from_slice(&header.to_bytes());
        parts[0] = IoVec::new(head.as_mut_ptr(), head.len());
        // SAFETY: the first part is `head`, which is borrowed during the call. The others are in
        // guest memory, which `_mem` keeps mapped.
        Some(unsafe { backend.send(parts) })
    }

    fn mode(&self) -> u32 {
        self.words[1] >> 10 & 3
    }

    fn offloads(&mut self) -> Option<Header> {
        // The position of the checksum, or the segment size.
        let argument = (self.words[0] >> 18) as u16;
        let checksum_start = (self.words[1] & 0x3ff) as u16;
        match self.mode() {
            PLAIN => Some(Header::default()),
            CHECKSUM if usize::from(argument) + 2 <= self.length => Some(Header {
                flags: Header::NEEDS_CHECKSUM,
                checksum_start,
                checksum_offset: argument.checked_sub(checksum_start)?,
                ..Header::default()
            }),
            SEGMENT if argument != 0 => {
                let head = &mut self.buffers.head[START..][..self.head_len];
                prepare_segments(head, self.length, argument)
            }
            _ => None,
        }
    }
}

/// Makes the headers describe one long packet, as the host's kernel expects. The descriptor's
/// header length is not used, because some FreeBSD releases leave the TCP header out of it.
fn prepare_segments(head: &mut [u8], length: usize, segment_size: u16) -> Option<Header> {
    let packet = Packet::parse(head).filter(|packet| packet.protocol == Some(TCP))?;
    let Packet { ip, transport, .. } = packet;
    let tcp = head.get(transport..transport + TCP_LEN)?;
    let header_len = transport + 4 * usize::from(tcp[12] >> 4);
    // An option may route the packet, and then only the driver's seed has the final destination.
    let seed = match packet.has_options() {
        true => frame::sum(&tcp[TCP_CHECKSUM..][..2], 0),
        false => frame::sum(packet.addresses(head), TCP.into()),
    };
    let seed = frame::sum(&seed.to_be_bytes(), (length - transport) as u32);
    frame::put(head, transport + TCP_CHECKSUM, seed)?;
    if packet.is_ipv4 {
        frame::put(head, ip + 2, u16::try_from(length - ip).ok()?)?;
        frame::put(head, ip + 10, 0)?;
        frame::put_sum(head, ip, transport, ip + 10)?;
    } else {
        frame::put(head, ip + 4, u16::try_from(length - ip - 40).ok()?)?;
    }
    let is_valid = (transport + TCP_LEN..=length).contains(&header_len);
    is_valid.then_some(Header {
        flags: Header::NEEDS_CHECKSUM,
        segmentation: match packet.is_ipv4 {
            true => Header::TCP4,
            false => Header::TCP6,
        },
        header_len: header_len as u16,
        segment_size,
        checksum_start: transport as u16,
        checksum_offset: TCP_CHECKSUM as u16,
    })
}
