//! Gathers transmitted frames from their descriptors, and performs the offloads that the host's
//! kernel does not (datasheet §7.2, §7.3).

#![allow(unsafe_code)] // UNSAFETY: a backend is given addresses in guest memory; see `NetBackend::send`.

use std::mem::offset_of;

use serde::{Deserialize, Serialize};
use vm_memory::{Bytes, GuestAddress};
use zerocopy::transmute;

use super::card::Ring;
use super::layout::{ContextDescriptor, DataDescriptor};
use crate::devices::common::segments::{Segment, Segments};
use crate::disk::IoVec;
use crate::memory::GuestMemory;
use crate::net::frame::{self, Header, Packet, put, put_sum, sum};
use crate::net::{FRAME_MAX, HEADER_LEN, NetBackend};

/// The bytes that are copied of a frame that the host segments. Its headers end before that.
const HEAD_MAX: usize = 512;
/// A frame with more buffers is copied whole, because the tap takes at most 1,024.
const BUFFERS_MAX: usize = 256;

/// Bits of a descriptor's `command`.
const LAST: u32 = 1 << 24;
const LEGACY_SUM: u32 = 1 << 26;
const SEGMENTS: u32 = 1 << 26;
const REPORT: u32 = 1 << 27;
const EXTENDED: u32 = 1 << 29;
const TAG: u32 = 1 << 30;
const MAY_DELAY: u32 = 1 << 31;
/// The kind of an extended descriptor. Zero means a context descriptor.
const KIND: u32 = 0xf << 20;
/// Bits of a context descriptor's `command`.
const TCP: u32 = 1 << 24;
const IPV4: u32 = 1 << 25;
/// Bits of a data descriptor's `options`: the checksums to insert.
const IP_SUM: u32 = 1 << 8;
const DATA_SUM: u32 = 1 << 9;
/// The status byte of a descriptor, and its done bit.
const STATUS: u64 = offset_of!(DataDescriptor, options) as u64;
const USED: u8 = 1;

/// A driver's mistake with a ring.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum RingFault {
    #[error("a descriptor or a buffer is outside of memory")]
    Outside,
    #[error("a frame's descriptors are out of order")]
    Order,
}

/// The offload parameters of the frames that follow a context descriptor.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Context {
    /// The offsets of the IP header, of its checksum and of its last byte.
    ip: (u8, u8, u16),
    /// The same for the transport segment. An end of 0 means the end of the frame.
    data: (u8, u8, u16),
    /// [`TCP`], [`IPV4`].
    kind: u32,
    /// The header length and the payload size of each segment.
    segment: (u8, u16),
}

impl Context {
    fn of(it: ContextDescriptor) -> Self {
        Self {
            ip: (it.ip_start, it.ip_checksum, it.ip_end),
            data: (it.data_start, it.data_checksum, it.data_end),
            kind: it.command & 0xff00_0000,
            segment: (it.header_len, it.segment_size),
        }
    }

    /// The context for the checksums of a frame that is not segmented. FreeBSD expects its last
    /// checksum context to outlast a segmentation context. Only one is kept, so the frame's own
    /// headers supply the offsets in that case.
    fn for_checksums(&self, frame: &[u8]) -> Self {
        let from_headers = || {
            let packet = Packet::parse(frame)?;
            let checksum = match packet.protocol? {
                frame::TCP => 16,
                frame::UDP => 6,
                _ => return None,
            };
            let checksum = u8::try_from(packet.transport + checksum).ok()?;
            let (ip, transport) = (packet.ip as u8, packet.transport as u8);
            Some(Self {
                ip: (ip, ip + 10, u16::from(transport) - 1),
                data: (transport, checksum, 0),
                ..*self
            })
        };
        match self.kind & SEGMENTS {
            0 => *self,
            _ => from_headers().unwrap_or(*self),
        }
    }
}

/// A frame's offloads: `command` of its last descriptor, and `options` of its first.
#[derive(Debug, Clone, Copy, Default)]
struct Wanted {
    command: u32,
    options: u32,
}

/// The next item of a ring.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Taken {
    /// The ring has no complete frame.
    Nothing,
    /// A context descriptor, with the index of the descriptor after it.
    Context(u32),
    /// A frame, which is ready for [`Gatherer::send`] if it is good.
    Frame { next: u32, is_good: bool },
}

/// Assembles frames from descriptors.
pub(super) struct Gatherer {
    /// The header for the host's kernel, and a frame. What is still in `buffers` is not filled in.
    bytes: Box<[u8]>,
    length: usize,
    /// The end of the frame, which is sent from guest memory.
    buffers: Segments,
    parts: Vec<IoVec>,
    /// The descriptors that ask for a status report.
    reports: Vec<GuestAddress>,
    /// One of them does not allow the interrupt to be delayed.
    pub(super) is_urgent: bool,
}

impl Gatherer {
    pub(super) fn new() -> Self {
        Self {
            bytes: vec![0; FRAME_MAX].into_boxed_slice(),
            length: 0,
            buffers: Segments::default(),
            parts: Vec::new(),
            reports: Vec::new(),
            is_urgent: false,
        }
    }

    /// The length of the frame that was taken last.
    pub(super) fn frame_len(&self) -> usize {
        self.length - HEADER_LEN
    }

    /// Sends the frame that was taken last. Returns whether the host took it.
    pub(super) fn send(
        &mut self,
        backend: &dyn NetBackend,
        mem: &GuestMemory,
    ) -> Result<bool, RingFault> {
        let head = &mut self.bytes[..self.length - self.buffers.len() as usize];
        self.parts.clear();
        self.parts.push(IoVec::new(head.as_mut_ptr(), head.len()));
        if !self.buffers.host_buffers(mem, &mut self.parts) {
            return Err(RingFault::Outside);
        }
        // SAFETY: the first part is in `self.bytes`, which is borrowed during the call. The others
        // are in guest memory, which `mem` keeps mapped.
        Ok(unsafe { backend.send(&self.parts) }.is_ok())
    }

    /// Reads the next item of the ring without changing the ring.
    pub(super) fn take(
        &mut self,
        ring: &Ring,
        context: &mut Context,
        mem: &GuestMemory,
    ) -> Result<Taken, RingFault> {
        self.length = HEADER_LEN;
        self.buffers.clear();
        self.reports.clear();
        self.is_urgent = false;
        let (mut at, mut fits, mut options) = (ring.head, true, None);
        // The tail lies within the ring, so at most all of its descriptors are read.
        while at != ring.tail {
            let place = ring.place(at);
            let descriptor: [u8; 16] = mem.read_obj(place).map_err(|_| RingFault::Outside)?;
            let data: DataDescriptor = transmute!(descriptor);
            let (address, command, last) = (data.address, data.command, data.options);
            at = ring.behind(at, 1);
            if command & REPORT != 0 {
                self.reports.push(place);
                self.is_urgent |= command & MAY_DELAY == 0;
            }
            let is_extended = command & EXTENDED != 0;
            if is_extended && command & KIND == 0 {
                if options.is_some() {
                    return Err(RingFault::Order);
                }
                *context = Context::of(transmute!(descriptor));
                return Ok(Taken::Context(at));
            }
            let length = command & if is_extended { 0xf_ffff } else { 0xffff };
            fits &= self.gather(address, length);
            let options = *options.get_or_insert(last);
            if command & LAST != 0 {
                // The first descriptor requests checksums, and the last one a VLAN tag.
                let options = if is_extended {
                    options & 0xffff | last & !0xffff
                } else {
                    last
                };
                self.copy(is_extended && command & SEGMENTS != 0, mem)?;
                let is_good = fits && self.finish(context, Wanted { command, options });
                return Ok(Taken::Frame { next: at, is_good });
            }
        }
        Ok(Taken::Nothing)
    }

    /// Adds a part of the frame; false if it would become too long.
    fn gather(&mut self, from: u64, len: u32) -> bool {
        let fits = self.length + len as usize <= self.bytes.len();
        if fits && len > 0 {
            let addr = GuestAddress(from);
            self.buffers.push(Segment { addr, len });
            self.length += len as usize;
        }
        fits
    }

    /// Copies the part of the frame that [`Self::finish`] needs.
    fn copy(&mut self, is_segmented: bool, mem: &GuestMemory) -> Result<(), RingFault> {
        let length = match is_segmented && self.buffers.iter().count() <= BUFFERS_MAX {
            true => self.frame_len().min(HEAD_MAX),
            false => self.frame_len(),
        };
        let is_read = self
            .buffers
            .read(mem, &mut self.bytes[HEADER_LEN..][..length]);
        self.buffers.advance(length as u64);
        is_read.then_some(()).ok_or(RingFault::Outside)
    }

    /// Sets the done bits that the driver asked for. Returns whether there were any.
    pub(super) fn report(&self, mem: &GuestMemory) -> Result<bool, RingFault> {
        for descriptor in &self.reports {
            let status = GuestAddress(descriptor.0 + STATUS);
            let told = mem.write_obj(USED, status);
            told.map_err(|_| RingFault::Outside)?;
        }
        Ok(!self.reports.is_empty())
    }

    /// Performs the offloads, or passes them to the host's kernel. Returns false if invalid.
    fn finish(&mut self, context: &Context, wanted: Wanted) -> bool {
        let (header, frame) = self.bytes[..self.length].split_at_mut(HEADER_LEN);
        header.fill(0);
        let Wanted { command, options } = wanted;
        let is_done = match command & EXTENDED != 0 {
            false if command & LEGACY_SUM != 0 => {
                let (at, start) = (
                    (command >> 16 & 0xff) as usize,
                    (options >> 8 & 0xff) as usize,
                );
                put_sum(frame, start, frame.len(), at)
            }
            false => Some(()),
            true if command & SEGMENTS != 0 => prepare_segments(header, frame, context),
            true => {
                let Context { ip, data, .. } = context.for_checksums(frame);
                let ip_end = usize::from(ip.2) + 1;
                let summed = match options & IP_SUM != 0 {
                    true => put_sum(frame, ip.0.into(), ip_end.min(frame.len()), ip.1.into()),
                    false => Some(()),
                };
                match (options & DATA_SUM != 0, data.2) {
                    (false, _) => summed,
                    (true, 0) => summed.and_then(|()| leave_sum(header, frame, data)),
                    (true, end) => {
                        let end = (usize::from(end) + 1).min(frame.len());
                        summed.and_then(|()| put_sum(frame, data.0.into(), end, data.1.into()))
                    }
                }
            }
        };
        let is_tagged = command & TAG == 0 || self.tag((options >> 16) as u16);
        is_done.is_some() && is_tagged && self.length > HEADER_LEN
    }

    /// Inserts a VLAN tag after the addresses.
    fn tag(&mut self, tag: u16) -> bool {
        let at = HEADER_LEN + 12;
        if self.length < at || self.length + 4 > self.bytes.len() {
            return false;
        }
        let copied = self.length - self.buffers.len() as usize;
        self.bytes.copy_within(at..copied, at + 4);
        let [a, b] = tag.to_be_bytes();
        self.bytes[at..at + 4].copy_from_slice(&[0x81, 0, a, b]);
        self.length += 4;
        // The header's offsets move by the length of the tag.
        if let Some(bytes) = self.bytes.first_chunk_mut() {
            let mut header = Header::parse(bytes);
            header.add_tag();
            *bytes = header.to_bytes();
        }
        true
    }
}

/// Passes the transport checksum to the host's kernel.
fn leave_sum(header: &mut [u8], frame: &[u8], (start, at, _): (u8, u8, u16)) -> Option<()> {
    let (start, at) = (u16::from(start), u16::from(at));
    let offset = at.checked_sub(start)?;
    frame.get(usize::from(at)..usize::from(at) + 2)?;
    header[0] = Header::NEEDS_CHECKSUM;
    header[6..8].copy_from_slice(&start.to_le_bytes());
    header[8..10].copy_from_slice(&offset.to_le_bytes());
    Some(())
}

/// Passes TCP segmentation to the host's kernel, which expects one long packet. The driver has
/// left out every field that depends on the length.
fn prepare_segments(header: &mut [u8], frame: &mut [u8], context: &Context) -> Option<()> {
    let (headers, size) = context.segment;
    let (ip, tcp) = (usize::from(context.ip.0), usize::from(context.data.0));
    if context.kind & TCP == 0 || size == 0 || usize::from(headers) > frame.len() {
        return None;
    }
    let (packet, segment) = (frame.len().checked_sub(ip)?, frame.len().checked_sub(tcp)?);
    let is_ipv4 = context.kind & IPV4 != 0;
    if is_ipv4 {
        put(frame, ip + 2, u16::try_from(packet).ok()?)?;
        let (sum_at, end) = (usize::from(context.ip.1), usize::from(context.ip.2) + 1);
        put(frame, sum_at, 0)?;
        put_sum(frame, ip, end, sum_at)?;
    } else {
        put(frame, ip + 4, u16::try_from(packet.checked_sub(40)?).ok()?)?;
    }
    let at = usize::from(context.data.1);
    let begun = sum(frame.get(at..at + 2)?, u32::try_from(segment).ok()?);
    put(frame, at, begun)?;
    leave_sum(header, frame, context.data)?;
    header[1] = if is_ipv4 { Header::TCP4 } else { Header::TCP6 };
    header[2..4].copy_from_slice(&u16::from(headers).to_le_bytes());
    header[4..6].copy_from_slice(&size.to_le_bytes());
    Some(())
}
