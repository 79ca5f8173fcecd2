//! The request, completion and message rings in guest memory.
//!
//! Each ring is a list of pages, and one more page holds all indices. The indices run freely and
//! wrap at 2^32. The device keeps its own copies of those that it advances. Every page is checked
//! when the driver sets up a ring, so later accesses cannot fail.

use std::mem::offset_of;
use std::sync::atomic::Ordering;

use serde::{Deserialize, Serialize};
use vm_memory::{Bytes, GuestAddress, GuestMemoryBackend};
use zerocopy::little_endian::U64;
use zerocopy::{FromZeros, IntoBytes};

use super::layout::{
    Completion, Descriptor, Indices, PAGES_MAX, RingsState, SetupMessages, SetupRings, StatusChange,
};
use super::request::Request;
use crate::memory::GuestMemory;

const PAGE: usize = 4096;

/// The indices are shared with a running driver, so each is accessed atomically by itself.
const REQUESTS: usize = offset_of!(RingsState, requests);
const COMPLETIONS: usize = offset_of!(RingsState, completions);
const MESSAGES: usize = offset_of!(RingsState, messages);
const PRODUCER: usize = offset_of!(Indices, producer);
const CONSUMER: usize = offset_of!(Indices, consumer);
const SIZE_LOG2: usize = offset_of!(Indices, size_log2);

/// A driver's mistake with the rings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum RingError {
    #[error("a ring has no pages, too many pages, or a page outside of guest memory")]
    Setup,
    #[error("the request ring holds more requests than it has entries")]
    Overrun,
}

/// What the message ring tells the driver about a target.
#[derive(Debug, Clone, Copy)]
pub(super) enum Message {
    Added = 0,
    Removed = 1,
}

/// A ring with entries of `ENTRY` bytes.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Ring<const ENTRY: usize> {
    /// Page numbers. Their count is a power of two.
    pages: Vec<u64>,
    /// The index of the next entry that the device reads or writes.
    next: u32,
}

fn is_page(number: u64, mem: &GuestMemory) -> bool {
    let address = number.checked_mul(PAGE as u64);
    address.is_some_and(|at| GuestMemoryBackend::check_range(mem, GuestAddress(at), PAGE))
}

impl<const ENTRY: usize> Ring<ENTRY> {
    /// Uses the largest power of two of `count` pages. The driver reads back the resulting size.
    fn new(count: u32, pages: &[U64], mem: &GuestMemory) -> Result<Self, RingError> {
        if !(1..=pages.len()).contains(&(count as usize)) {
            return Err(RingError::Setup);
        }
        let pages = pages[..1_usize << count.ilog2()]
            .iter()
            .map(|page| page.get());
        let ring = Self {
            pages: pages.collect(),
            next: 0,
        };
        ring.is_valid(mem).then_some(ring).ok_or(RingError::Setup)
    }

    fn is_valid(&self, mem: &GuestMemory) -> bool {
        self.pages.len().is_power_of_two()
            && self.pages.len() <= PAGES_MAX
            && self.pages.iter().all(|page| is_page(*page, mem))
    }

    fn size(&self) -> u32 {
        (self.pages.len() * (PAGE / ENTRY)) as u32
    }

    /// The address of the next entry, which is then passed.
    fn advance(&mut self) -> GuestAddress {
        let offset = (self.next % self.size()) as usize * ENTRY;
        self.next = self.next.wrapping_add(1);
        GuestAddress(self.pages[offset / PAGE] * PAGE as u64 + (offset % PAGE) as u64)
    }

    /// The free entries of a ring that the device fills. An impossible index leaves none.
    fn room(&self, consumer: u32) -> u32 {
        self.size().saturating_sub(self.next.wrapping_sub(consumer))
    }
}

/// The rings of one controller.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Rings {
    /// The number of the page of indices.
    indices: u64,
    requests: Ring<{ size_of::<Descriptor>() }>,
    completions: Ring<{ size_of::<Completion>() }>,
    messages: Option<Ring<{ size_of::<StatusChange>() }>>,
}

impl Rings {
    pub(super) fn new(setup: &SetupRings, mem: &GuestMemory) -> Result<Self, RingError> {
        let rings = Self {
            indices: setup.state_page.get(),
            requests: Ring::new(setup.request_count.get(), &setup.request_pages, mem)?,
            completions: Ring::new(setup.completion_count.get(), &setup.completion_pages, mem)?,
            messages: None,
        };
        if !is_page(rings.indices, mem) {
            return Err(RingError::Setup);
        }
        rings.initialize(REQUESTS, rings.requests.size(), mem);
        rings.initialize(COMPLETIONS, rings.completions.size(), mem);
        Ok(rings)
    }

    pub(super) fn add_messages(
        &mut self,
        setup: &SetupMessages,
        mem: &GuestMemory,
    ) -> Result<(), RingError> {
        let ring = Ring::new(setup.count.get(), &setup.pages, mem)?;
        self.initialize(MESSAGES, ring.size(), mem);
        self.messages = Some(ring);
        Ok(())
    }

    /// Whether restored rings could have been set up in this memory.
    pub(super) fn is_valid(&self, mem: &GuestMemory) -> bool {
        is_page(self.indices, mem)
            && self.requests.is_valid(mem)
            && self.completions.is_valid(mem)
            && self.messages.iter().all(|ring| ring.is_valid(mem))
    }

    fn initialize(&self, ring: usize, size: u32, mem: &GuestMemory) {
        self.store(ring + PRODUCER, 0, mem);
        self.store(ring + CONSUMER, 0, mem);
        self.store(ring + SIZE_LOG2, size.ilog2(), mem);
    }

    fn load(&self, field: usize, mem: &GuestMemory) -> u32 {
        let at = GuestAddress(self.indices * PAGE as u64 + field as u64);
        mem.load(at, Ordering::Acquire).map_or(0, u32::from_le)
    }

    /// Publishes an index, and with it the entries that were written before.
    fn store(&self, field: usize, value: u32, mem: &GuestMemory) {
        let at = GuestAddress(self.indices * PAGE as u64 + field as u64);
        let _ = mem.store(value.to_le(), at, Ordering::Release);
    }

    /// The number of requests that the device has not read.
    pub(super) fn available(&self, mem: &GuestMemory) -> Result<u32, RingError> {
        let producer = self.load(REQUESTS + PRODUCER, mem);
        let count = producer.wrapping_sub(self.requests.next);
        (count <= self.requests.size())
            .then_some(count)
            .ok_or(RingError::Overrun)
    }

    /// Reads the next of the [available](Self::available) requests.
    pub(super) fn pop_request(&mut self, mem: &GuestMemory) -> Request {
        let mut descriptor = Descriptor::new_zeroed();
        let _ = mem.read_slice(descriptor.as_mut_bytes(), self.requests.advance());
        self.store(REQUESTS + CONSUMER, self.requests.next, mem);
        Request::parse(&descriptor)
    }

    /// The number of free entries in the completion ring.
    pub(super) fn completion_room(&self, mem: &GuestMemory) -> u32 {
        self.completions
            .room(self.load(COMPLETIONS + CONSUMER, mem))
    }

    /// Adds a completion. Its entry was reserved when the request was read.
    pub(super) fn push_completion(&mut self, entry: &Completion, mem: &GuestMemory) {
        let _ = mem.write_slice(entry.as_bytes(), self.completions.advance());
        self.store(COMPLETIONS + PRODUCER, self.completions.next, mem);
    }

    pub(super) fn has_messages(&self) -> bool {
        self.messages.is_some()
    }

    /// Whether the driver has handled every message.
    pub(super) fn are_messages_handled(&self, mem: &GuestMemory) -> bool {
        let consumer = self.load(MESSAGES + CONSUMER, mem);
        self.messages.iter().all(|ring| ring.next == consumer)
    }

    /// Adds a message about a target. Returns false if there is no room for it.
    pub(super) fn push_message(&mut self, message: Message, target: u8, mem: &GuestMemory) -> bool {
        let consumer = self.load(MESSAGES + CONSUMER, mem);
        let Some(ring) = self.messages.as_mut().filter(|it| it.room(consumer) > 0) else {
            return false;
        };
        let mut entry = StatusChange::new_zeroed();
        (entry.kind, entry.target) = ((message as u32).into(), u32::from(target).into());
        let _ = mem.write_slice(entry.as_bytes(), ring.advance());
        let producer = ring.next;
        self.store(MESSAGES + PRODUCER, producer, mem);
        true
    }
}
