//! Prepares received frames and copies them into the driver's buffers (datasheet §7.1).

use std::io;
use std::sync::atomic::Ordering;

use flate2::Crc;
use vm_memory::Bytes;
use zerocopy::{FromZeros, transmute};

use super::card::{Card, Layout, Ring};
use super::layout::{ExtendedStatus, LegacyStatus};
use super::segments::Segmenter;
use super::transmit::RingFault;
use crate::memory::GuestMemory;
use crate::net::frame::{self, ETHER_TYPE, FRAME_MIN, Header, Packet, TCP, UDP};
use crate::net::{FRAME_MAX, HEADER_LEN, NetBackend};

const SUM_BYTES: usize = 4;

/// Status bits: descriptor done, end of packet, checksums not verified, VLAN tag stripped.
const USED: u32 = 1;
const LAST: u32 = 1 << 1;
const NO_SUMS: u32 = 1 << 2;
const TAGGED: u32 = 1 << 3;
/// The checksums that were verified. A UDP packet has the bit for TCP too.
const UDP_SUM: u32 = 1 << 4;
const TCP_SUM: u32 = 1 << 5;
const IP_SUM: u32 = 1 << 6;
/// The packet types of the extended format: TCP or UDP, over either version of IP.
const OVER_IPV4: u32 = 2 << 16;
const OVER_IPV6: u32 = 6 << 16;

/// The result of delivering a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Delivery {
    Done,
    /// The frame waits for buffers.
    NoRoom,
    /// The frame is longer than all buffers of the ring together.
    TooLong,
}

/// A frame from the host that waits for delivery.
pub(super) struct Arrived {
    bytes: Box<[u8]>,
    /// The range of the frame in `bytes`; empty if there is none.
    place: std::ops::Range<usize>,
    tag: Option<u16>,
    /// The status bits that describe its checksums.
    checksums: u32,
    /// The tap may leave segmentation and checksums undone, and checksums are reported.
    pub(super) has_offloads: bool,
    pub(super) segmenter: Segmenter,
}

impl Arrived {
    pub(super) fn new(has_offloads: bool) -> Self {
        Self {
            bytes: vec![0; FRAME_MAX + SUM_BYTES].into_boxed_slice(),
            place: 0..0,
            tag: None,
            checksums: NO_SUMS,
            has_offloads,
            segmenter: Segmenter::new(FRAME_MAX + SUM_BYTES),
        }
    }

    /// The buffer into which the tap reads a header and a frame.
    pub(super) fn room(&mut self) -> &mut [u8] {
        &mut self.bytes[..FRAME_MAX]
    }

    /// Reads the next frame or segment for [`Self::accept`].
    pub(super) fn read(&mut self, backend: &dyn NetBackend) -> io::Result<usize> {
        self.segmenter.receive(backend, &mut self.bytes)
    }

    /// The length of the waiting frame, or 0.
    pub(super) fn len(&self) -> usize {
        self.place.len()
    }

    /// Drops the waiting frame.
    pub(super) fn clear(&mut self) {
        self.place = 0..0;
    }

    /// Prepares the `length` bytes in the buffer. Returns false if they are not for this NIC.
    pub(super) fn accept(&mut self, length: usize, card: &Card) -> bool {
        let bytes = self.bytes.get_mut(..length).unwrap_or_default();
        let Some((header, frame)) = bytes.split_first_chunk_mut() else {
            return false;
        };
        let header = Header::parse(header);
        // The guest may forward the frame, so it needs its checksum even if that is reported.
        if !card.wants(frame) || header.complete_checksum(frame).is_none() {
            return false;
        }
        let verified = self.has_offloads.then(|| verified(header, frame, card));
        self.checksums = verified.flatten().unwrap_or(NO_SUMS);
        let layout = card.layout();
        let (mut start, mut end) = (HEADER_LEN, length);
        self.tag = None;
        if !layout.has_tags
            && let Some([a, b, c, d]) = frame[ETHER_TYPE.min(frame.len())..].first_chunk()
            && [*a, *b] == card.tag_type()
        {
            self.tag = Some(u16::from_be_bytes([*c, *d]));
            self.bytes.copy_within(start..start + ETHER_TYPE, start + 4);
            start += 4;
        }
        if end - start < FRAME_MIN {
            self.bytes[end..start + FRAME_MIN].fill(0);
            end = start + FRAME_MIN;
        }
        if layout.has_sum {
            let mut crc = Crc::new();
            crc.update(&self.bytes[start..end]);
            self.bytes[end..end + SUM_BYTES].copy_from_slice(&crc.sum().to_le_bytes());
            end += SUM_BYTES;
        }
        self.place = start..end;
        true
    }

    /// Copies the whole frame into the ring and advances its head, or copies nothing.
    pub(super) fn deliver(
        &self,
        ring: &mut Ring,
        layout: &Layout,
        mem: &GuestMemory,
    ) -> Result<Delivery, RingFault> {
        let steps = if layout.is_split { 2 } else { 1 };
        let capacity: usize = layout.buffers.iter().sum();
        let descriptors = match capacity {
            0 => return Ok(Delivery::TooLong),
            _ => self.place.len().div_ceil(capacity) as u32 * steps,
        };
        if descriptors + steps > ring.count {
            return Ok(Delivery::TooLong);
        }
        if descriptors > ring.filled() {
            return Ok(Delivery::NoRoom);
        }
        let mut rest = &self.bytes[self.place.clone()];
        while !rest.is_empty() {
            let lengths = put(&mut rest, ring, layout, mem)?;
            self.write_back(ring, layout, lengths, rest.is_empty(), mem)?;
            ring.head = ring.behind(ring.head, steps);
        }
        Ok(Delivery::Done)
    }

    /// Writes the descriptor back. The done bit becomes visible last.
    fn write_back(
        &self,
        ring: &Ring,
        layout: &Layout,
        lengths: [u16; 4],
        is_last: bool,
        mem: &GuestMemory,
    ) -> Result<(), RingFault> {
        let mut status = USED | self.checksums;
        status |= if is_last { LAST } else { 0 };
        status |= if self.tag.is_some() { TAGGED } else { 0 };
        let tag = self.tag.unwrap_or(0);
        let [length, second, third, fourth] = lengths;
        let outside = |_| RingFault::Outside;
        let place = ring.place(ring.head);
        if layout.is_split {
            let others: u64 = transmute!([0, second, third, fourth]);
            mem.write_obj(others, ring.place(ring.head + 1))
                .map_err(outside)?;
        }
        let word: u64 = match layout.is_extended {
            true => {
                mem.write_obj(0_u64, place).map_err(outside)?;
                let used = ExtendedStatus {
                    status,
                    length,
                    tag,
                };
                transmute!(used)
            }
            false => {
                let mut used = LegacyStatus::new_zeroed();
                (used.length, used.status, used.tag) = (length, status as u8, tag);
                transmute!(used)
            }
        };
        let at = vm_memory::GuestAddress(place.0 + 8);
        mem.store(word, at, Ordering::Release).map_err(outside)
    }
}

/// The status bits of a TCP or UDP packet whose checksum is known to be correct. The guest checks
/// all other packets itself.
fn verified(header: Header, bytes: &[u8], card: &Card) -> Option<u32> {
    let [wants_ip, wants_transport] = card.verifies_checksums();
    let packet = Packet::parse(bytes)?;
    let transport = match packet.protocol? {
        TCP => TCP_SUM,
        UDP => TCP_SUM | UDP_SUM,
        _ => return None,
    };
    let ip = &bytes[packet.ip..packet.transport];
    let network = match packet.is_ipv4 {
        true if wants_ip && frame::sum(ip, 0) == 0xffff => OVER_IPV4 | IP_SUM,
        true => OVER_IPV4,
        false => OVER_IPV6,
    };
    (wants_transport && header.vouches_for(packet.transport)).then_some(transport | network)
}

/// Copies from `rest` into the next descriptor's buffers, and returns the length of each.
fn put(
    rest: &mut &[u8],
    ring: &Ring,
    layout: &Layout,
    mem: &GuestMemory,
) -> Result<[u16; 4], RingFault> {
    let mut lengths = [0; 4];
    let place = ring.place(ring.head);
    for ((size, length), at) in layout
        .buffers
        .iter()
        .zip(&mut lengths)
        .zip((0..).step_by(8))
    {
        let (here, behind) = rest.split_at(rest.len().min(*size));
        if here.is_empty() {
            continue;
        }
        let buffer = vm_memory::GuestAddress(place.0.wrapping_add(at));
        let buffer: u64 = mem.read_obj(buffer).map_err(|_| RingFault::Outside)?;
        mem.write_slice(here, vm_memory::GuestAddress(buffer))
            .map_err(|_| RingFault::Outside)?;
        (*rest, *length) = (behind, here.len() as u16);
    }
    Ok(lengths)
}
