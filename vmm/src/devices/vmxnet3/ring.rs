//! Descriptor rings, and the state that transmit and receive queues have in common.
//!
//! A descriptor belongs to its reader when its generation bit equals the ring's generation, which
//! flips on every wrap. The device therefore needs no producer index.

use std::mem::offset_of;
use std::sync::atomic::Ordering;

use serde::{Deserialize, Serialize};
use vm_memory::{Bytes, GuestAddress, GuestMemoryBackend};
use zerocopy::transmute;

use super::layout::{Completion, Descriptor};
use crate::memory::GuestMemory;
use crate::net::frame::BROADCAST;

const DESCRIPTOR_LEN: usize = size_of::<Descriptor>();
/// The generation bit of a completion, in its last word.
const COMPLETION_GENERATION: u32 = 1 << 31;

/// A driver's mistake.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum Fault {
    #[error("a descriptor or a buffer is outside guest memory, or misaligned")]
    Memory,
    #[error("a transmitted frame has no last descriptor")]
    Unterminated,
    #[error("a receive buffer is empty or has the wrong type")]
    Buffer,
    #[error("invalid configuration: {0}")]
    Setup(&'static str),
}

impl Fault {
    /// The code in the status of a stopped queue.
    pub(super) fn code(self) -> u32 {
        match self {
            Self::Unterminated => 0x8000_0000,
            Self::Buffer => 0x8000_0004,
            Self::Memory | Self::Setup(_) => 0x8000_0007,
        }
    }
}

impl From<vm_memory::GuestMemoryError> for Fault {
    fn from(_: vm_memory::GuestMemoryError) -> Self {
        Self::Memory
    }
}

impl From<vm_memory::VolatileMemoryError> for Fault {
    fn from(_: vm_memory::VolatileMemoryError) -> Self {
        Self::Memory
    }
}

/// The guest address `offset` bytes after `base`.
pub(super) fn at(base: u64, offset: usize) -> GuestAddress {
    GuestAddress(base.wrapping_add(offset as u64))
}

/// A ring and the device's position in it. Any values are safe to use, so a restored ring needs no
/// validation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Ring {
    base: u64,
    pub(super) size: u16,
    pub(super) next: u16,
    generation: bool,
}

impl Ring {
    /// A ring of `size` descriptors, or an unused ring if that is zero.
    pub(super) fn new(base: u64, size: u32, size_max: u16) -> Result<Self, Fault> {
        let size = u16::try_from(size).ok().filter(|size| *size <= size_max);
        Ok(Self {
            base,
            size: size.ok_or(Fault::Setup("a ring is too large"))?,
            next: 0,
            generation: true,
        })
    }

    /// Zeroes a completion ring, so that a driver does not see the completions of an earlier run.
    pub(super) fn clear(&self, mem: &GuestMemory) -> Result<(), Fault> {
        for index in 0..usize::from(self.size) {
            mem.write_obj([0u64; 2], at(self.base, DESCRIPTOR_LEN * index))?;
        }
        Ok(())
    }

    /// The next descriptor, if the driver has released it. `generation` is the mask of that bit in
    /// the first word.
    pub(super) fn peek(
        &self,
        generation: u32,
        mem: &GuestMemory,
    ) -> Result<Option<Descriptor>, Fault> {
        if self.size == 0 {
            return Ok(None);
        }
        let place = mem.get_slice(self.position(), DESCRIPTOR_LEN)?;
        let first: u32 = place.load(offset_of!(Descriptor, words), Ordering::Acquire)?;
        if (first & generation != 0) != self.generation {
            return Ok(None);
        }
        let bytes: [u64; 2] = place.read_obj(0)?;
        let mut descriptor: Descriptor = transmute!(bytes);
        descriptor.words[0] = first;
        Ok(Some(descriptor))
    }

    pub(super) fn advance(&mut self) {
        self.next = self.next.saturating_add(1);
        if self.next >= self.size {
            (self.next, self.generation) = (0, !self.generation);
        }
    }

    /// Appends a completion. The word with the generation bit becomes visible last.
    pub(super) fn complete(&mut self, entry: Completion, mem: &GuestMemory) -> Result<(), Fault> {
        let [body @ .., last]: [u32; 4] = transmute!(entry);
        let last = last | (COMPLETION_GENERATION * u32::from(self.generation));
        let place = mem.get_slice(self.position(), DESCRIPTOR_LEN)?;
        place.write_obj(body, 0)?;
        place.store(last, offset_of!(Completion, flags), Ordering::Release)?;
        self.advance();
        Ok(())
    }

    fn position(&self) -> GuestAddress {
        at(self.base, DESCRIPTOR_LEN * usize::from(self.next))
    }
}

/// A transmit or receive queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Queue {
    /// The address of the queue's descriptor, which receives its status and statistics.
    pub(super) descriptor: u64,
    /// The command rings. A transmit queue has only the first.
    pub(super) rings: [Ring; 2],
    pub(super) completions: Ring,
    pub(super) interrupt: u8,
    /// Why the queue is stopped until the next activation.
    pub(super) error: Option<u32>,
    pub(super) statistics: Statistics,
    /// The driver did not supply receive buffers in time, so frames no longer wait for it.
    #[serde(skip)]
    pub(super) is_starved: bool,
}

/// A queue's counters, in the order in which the driver reads them: frames and bytes that were
/// offloaded, unicast, multicast and broadcast, then two kinds of failure.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Statistics(pub(super) [u64; 10]);

impl Statistics {
    pub(super) const TRANSMIT_ERRORS: usize = 8;
    pub(super) const TRANSMIT_DISCARDS: usize = 9;
    pub(super) const RECEIVE_NO_BUFFER: usize = 8;
    pub(super) const RECEIVE_ERRORS: usize = 9;

    /// Counts a frame of `length` bytes that starts with `head`.
    pub(super) fn count_frame(&mut self, head: &[u8], length: usize, is_offloaded: bool) {
        let kind = match head.first() {
            _ if head.starts_with(&BROADCAST) => 6,
            Some(first) if first & 1 != 0 => 4,
            _ => 2,
        };
        for index in [kind].into_iter().chain(is_offloaded.then_some(0)) {
            self.count(index);
            self.0[index + 1] = self.0[index + 1].wrapping_add(length as u64);
        }
    }

    pub(super) fn count(&mut self, index: usize) {
        self.0[index] = self.0[index].wrapping_add(1);
    }
}
