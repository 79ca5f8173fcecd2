//! Prepares a frame from the tap for the guest, and copies it into a receive queue.

use std::ops::Range;

use vm_memory::{Bytes, GuestAddress, GuestMemoryBackend};

use super::filter::Flow;
use super::layout::{Completion, Descriptor};
use super::ring::{Fault, Queue};
use super::setup::{self, Setup};
use crate::memory::GuestMemory;
use crate::net::frame::{self, ETHER_TYPE, FRAME_MIN, Header, Packet, TAG_LEN, TAG_TYPE, TCP, UDP};
use crate::net::{FRAME_MAX, HEADER_LEN};

/// Buffers of one frame, unless the driver names a lower limit.
const BUFFERS_MAX: usize = 64;
/// What a frame may have in addition to the MTU: the Ethernet header and two tags.
const OVERHEAD: usize = ETHER_TYPE + 2 + 2 * TAG_LEN;

/// In the first word of a descriptor. A body buffer cannot start a frame.
const LENGTH: u32 = 0x3fff;
const BODY: u32 = 1 << 14;
const GENERATION: u32 = 1 << 31;

/// In the first word of a completion.
const LAST: u32 = 1 << 14;
const FIRST: u32 = 1 << 15;
const NOT_VERIFIED: u32 = 1 << 30;
/// In the third word.
const TAG_STRIPPED: u32 = 1 << 15;
/// In the fourth word: a receive completion, with a correct frame check sequence.
const RECEIVED: u32 = 3 << 24 | 1 << 23;
const TRANSPORT_SUM_OK: u32 = 1 << 16;
const IS_UDP: u32 = 1 << 17;
const IS_TCP: u32 = 1 << 18;
const IP_SUM_OK: u32 = 1 << 19;
const IS_IPV6: u32 = 1 << 20;
const IS_IPV4: u32 = 1 << 21;

/// Why a frame is not delivered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Undelivered {
    /// The driver has not supplied enough buffers yet.
    NoBuffer,
    /// The frame needs more buffers than the driver allows for one frame.
    TooLong,
    /// The queue is broken.
    Fault(Fault),
}

impl From<Fault> for Undelivered {
    fn from(fault: Fault) -> Self {
        Self::Fault(fault)
    }
}

/// A frame in the receiver's buffer that has passed the filters.
#[derive(Debug, Clone)]
pub(super) struct Frame {
    place: Range<usize>,
    tag: Option<u16>,
    /// The completion's flags for verified checksums, if they are verified.
    verified: Option<u32>,
    pub(super) flow: Flow,
    /// The frame is longer than the MTU allows.
    pub(super) is_oversized: bool,
    /// It consists of several TCP segments, which the driver can take in one piece.
    pub(super) is_coalesced: bool,
}

impl Frame {
    pub(super) fn length(&self) -> usize {
        self.place.len()
    }
}

/// A guest buffer that is chosen for a part of a frame.
struct Buffer {
    address: u64,
    length: usize,
    ring: usize,
    index: u16,
}

/// The buffers of one worker.
pub(super) struct Receiver {
    bytes: Box<[u8]>,
    buffers: Vec<Buffer>,
}

impl Receiver {
    pub(super) fn new() -> Self {
        Self {
            bytes: vec![0; FRAME_MAX].into_boxed_slice(),
            buffers: Vec::with_capacity(BUFFERS_MAX),
        }
    }

    /// Where the tap puts a header and a frame.
    pub(super) fn buffer(&mut self) -> &mut [u8] {
        &mut self.bytes
    }

    pub(super) fn bytes(&self, frame: &Frame) -> &[u8] {
        &self.bytes[frame.place.clone()]
    }

    /// Prepares the `length` bytes in the buffer, unless they are not for this NIC.
    pub(super) fn accept(&mut self, length: usize, setup: &Setup, mac: [u8; 6]) -> Option<Frame> {
        let (header, bytes) = self.bytes.get_mut(..length)?.split_first_chunk_mut()?;
        let header = Header::parse(header);
        let tag = match *bytes.get(ETHER_TYPE..ETHER_TYPE + 2)? == TAG_TYPE {
            true => Some(u16::from_be_bytes(*bytes[ETHER_TYPE + 2..].first_chunk()?)),
            false => None,
        };
        if !setup.filter.accepts(mac, *bytes.first_chunk()?, tag) {
            return None;
        }
        let tag = tag.filter(|_| setup.features & setup::STRIP_TAGS != 0);
        let mut start = HEADER_LEN;
        if tag.is_some() {
            let addresses = start..start + ETHER_TYPE;
            start += TAG_LEN;
            self.bytes.copy_within(addresses, start);
        }
        let bytes = &self.bytes[start..length];
        let packet = Packet::parse(bytes);
        let is_vouched = |it: &Packet| header.vouches_for(start - HEADER_LEN + it.transport);
        let verified = packet.filter(|it| setup.features & setup::CHECKSUM != 0 && is_vouched(it));
        let verified = verified.and_then(|packet| verified_flags(&packet, bytes));
        let rss = setup.rss.as_ref().zip(packet);
        let flow = rss.and_then(|(rss, packet)| rss.flow(&packet, bytes));
        let is_oversized = bytes.len() > usize::from(setup.mtu) + OVERHEAD;
        let is_tcp = verified.is_some_and(|flags| flags & IS_TCP != 0);
        let is_coalesced = header.segmentation != 0 && is_tcp && setup.has_lro();
        // Drivers cannot be told that a checksum is incomplete. That matters only if they can
        // forward the frame, because they do not check a verified checksum again.
        if !(is_coalesced && is_oversized) {
            header.complete_checksum(&mut self.bytes[HEADER_LEN..length])?;
        }
        let end = length.max(start + FRAME_MIN);
        self.bytes[length..end].fill(0);
        Some(Frame {
            place: start..end,
            tag,
            verified,
            flow: flow.unwrap_or_default(),
            is_oversized,
            is_coalesced,
        })
    }

    /// Copies all of `frame` into `queue`, or nothing. `ring_ids` identify the queue's two rings in
    /// completions.
    pub(super) fn deliver(
        &mut self,
        frame: &Frame,
        (queue, ring_ids): (&mut Queue, [usize; 2]),
        setup: &Setup,
        mem: &GuestMemory,
    ) -> Result<(), Undelivered> {
        if frame.is_oversized && !frame.is_coalesced {
            return Err(Undelivered::TooLong);
        }
        self.reserve(frame, queue, setup, mem)?;
        let mut rest = &self.bytes[frame.place.clone()];
        for buffer in &self.buffers {
            let part;
            (part, rest) = rest.split_at(buffer.length);
            let address = GuestAddress(buffer.address);
            match mem.get_slice(address, part.len()) {
                Ok(place) => place.copy_from(part),
                // The buffer may span two regions.
                Err(_) => mem.write_slice(part, address).map_err(Fault::from)?,
            }
        }
        // Some drivers read a frame's properties from its first completion, others from its last.
        let properties = frame.flow.kind << 26 | frame.verified.map_or(NOT_VERIFIED, |_| 0);
        let tag = frame.tag.map_or(0, |it| u32::from(it) << 16 | TAG_STRIPPED);
        for (position, buffer) in self.buffers.iter().enumerate() {
            let first = FIRST * u32::from(position == 0);
            let last = LAST * u32::from(position + 1 == self.buffers.len());
            let source = (ring_ids[buffer.ring] as u32) << 16 | u32::from(buffer.index);
            let completion = Completion {
                source: source | first | last | properties,
                hash: frame.flow.hash,
                length_and_tag: buffer.length as u32 | tag,
                flags: RECEIVED | frame.verified.unwrap_or(0),
            };
            queue.completions.complete(completion, mem)?;
        }
        Ok(())
    }

    /// Chooses the buffers for a frame, and consumes their descriptors if there are enough.
    ///
    /// A frame starts in the next head buffer of the first ring. It continues in the body buffers
    /// that follow there, then in the second ring. For Windows it continues in head buffers, which
    /// is how QEMU serves that driver.
    fn reserve(
        &mut self,
        frame: &Frame,
        queue: &mut Queue,
        setup: &Setup,
        mem: &GuestMemory,
    ) -> Result<(), Undelivered> {
        let limit = match usize::from(setup.buffers_max) {
            named @ 1..BUFFERS_MAX if frame.is_oversized || setup.is_windows => named,
            _ => BUFFERS_MAX,
        };
        let is_body = |descriptor: &Descriptor| descriptor.words[0] & BODY != 0;
        let (mut rings, mut rest, mut skipped) = (queue.rings, frame.length(), 0);
        self.buffers.clear();
        while rest > 0 {
            if self.buffers.len() == limit {
                return Err(Undelivered::TooLong);
            }
            let needs_head = self.buffers.is_empty() || setup.is_windows;
            let (ring, descriptor) = match rings[0].peek(GENERATION, mem)? {
                Some(descriptor) if is_body(&descriptor) != needs_head => (0, descriptor),
                // The previous frame did not need this body buffer.
                Some(_) if needs_head && skipped < rings[0].size => {
                    rings[0].advance();
                    skipped += 1;
                    continue;
                }
                _ if needs_head => return Err(Undelivered::NoBuffer),
                _ if rings[1].size == 0 => return Err(Undelivered::TooLong),
                _ => match rings[1].peek(GENERATION, mem)? {
                    Some(descriptor) if is_body(&descriptor) => (1, descriptor),
                    Some(_) => return Err(Fault::Buffer.into()),
                    None => return Err(Undelivered::NoBuffer),
                },
            };
            let length = rest.min((descriptor.words[0] & LENGTH) as usize);
            if length == 0 {
                return Err(Fault::Buffer.into());
            }
            self.buffers.push(Buffer {
                address: descriptor.address,
                length,
                ring,
                index: rings[ring].next,
            });
            rings[ring].advance();
            rest -= length;
        }
        queue.rings = rings;
        Ok(())
    }
}

/// The flags of a TCP or UDP packet whose transport checksum is known to be correct.
fn verified_flags(packet: &Packet, bytes: &[u8]) -> Option<u32> {
    let transport = match packet.protocol? {
        TCP => IS_TCP,
        UDP => IS_UDP,
        _ => return None,
    };
    let network = match packet.is_ipv4 {
        true if frame::sum(&bytes[packet.ip..packet.transport], 0) != 0xffff => return None,
        true => IS_IPV4,
        false => IS_IPV6,
    };
    Some(transport | network | TRANSPORT_SUM_OK | IP_SUM_OK)
}
