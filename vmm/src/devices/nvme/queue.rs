//! The rings in guest memory (NVMe 1.4 §4.1, §4.6.1).
//!
//! Their numbers come from doorbell registers, or from memory if the driver has given us a doorbell buffer. Either way a
//! driver may say anything: what is not an index of the ring is reported and has no effect.

use std::sync::atomic::{AtomicU32, Ordering, fence};

use serde::{Deserialize, Serialize};
use vm_memory::{Bytes, GuestAddress, GuestMemoryBackend};
use zerocopy::{FromZeros, IntoBytes};

use super::command::{Command, Status};
use super::registers::Registers;
use crate::memory::GuestMemory;

/// Bytes of a completion queue entry.
const COMPLETION_BYTES: u64 = 16;
/// An index that no doorbell passes but at the end of the ring: "do not ring".
const NEVER: u32 = 0xffff;

/// Why the controller stands still, or what was ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum QueueFault {
    /// A doorbell said what is no index of its ring.
    #[error("invalid doorbell value {value} for queue {queue}")]
    Doorbell {
        /// Which.
        queue: u16,
        /// As written.
        value: u32,
    },
    /// A ring is not in memory.
    #[error("a queue is outside guest memory")]
    Memory,
    /// What the controller was enabled with.
    #[error("the controller was enabled with an unsupported configuration")]
    Enable,
}

/// Where the driver keeps a doorbell's number, and where we say from which one on it has to ring.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Shadow {
    /// The number.
    #[serde(with = "address")]
    pub value: GuestAddress,
    /// The number from which on to ring.
    #[serde(with = "address")]
    pub event: GuestAddress,
}

impl Shadow {
    fn read(&self, mem: &GuestMemory) -> Result<u32, QueueFault> {
        mem.load::<u32>(self.value, Ordering::Acquire)
            .map(u32::from_le)
            .map_err(|_| QueueFault::Memory)
    }

    fn write(&self, value: u32, event: u32, mem: &GuestMemory) -> Result<(), QueueFault> {
        mem.store(value.to_le(), self.value, Ordering::Relaxed)
            .map_err(|_| QueueFault::Memory)?;
        self.ask(event, mem)
    }

    fn ask(&self, event: u32, mem: &GuestMemory) -> Result<(), QueueFault> {
        mem.store(event.to_le(), self.event, Ordering::Relaxed)
            .map_err(|_| QueueFault::Memory)
    }
}

/// Addresses in a saved machine.
mod address {
    use serde::{Deserialize, Deserializer, Serializer};
    use vm_memory::GuestAddress;

    pub fn serialize<S: Serializer>(
        address: &GuestAddress,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.serialize_u64(address.0)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<GuestAddress, D::Error> {
        u64::deserialize(deserializer).map(GuestAddress)
    }
}

/// The number the driver has said last: from memory, or from the register.
fn said(
    shadow: Option<Shadow>,
    register: &AtomicU32,
    mem: &GuestMemory,
) -> Result<u32, QueueFault> {
    match shadow {
        Some(shadow) => shadow.read(mem),
        None => Ok(register.load(Ordering::SeqCst)),
    }
}

/// A submission queue.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Submissions {
    id: u16,
    #[serde(with = "address")]
    base: GuestAddress,
    size: u16,
    head: u16,
    tail: u16,
    /// The completion queue.
    pub completions: u16,
    /// Commands that are taken and not answered.
    pub in_flight: u16,
    /// The admin command that waits for that to be none, to delete the queue.
    pub deleted_by: Option<u16>,
    shadow: Option<Shadow>,
}

impl Submissions {
    /// An empty queue at `base`, which must be memory.
    pub fn new(
        id: u16,
        base: u64,
        size: u16,
        completions: u16,
        mem: &GuestMemory,
    ) -> Result<Self, QueueFault> {
        let base = GuestAddress(base);
        check(base, usize::from(size) * size_of::<Command>(), mem)?;
        Ok(Self {
            id,
            base,
            size,
            head: 0,
            tail: 0,
            completions,
            in_flight: 0,
            deleted_by: None,
            shadow: None,
        })
    }

    /// Whether one that was saved can be the queue of that number.
    pub fn fits(&self, id: u16, completions_max: u16, mem: &GuestMemory) -> bool {
        let bytes = usize::from(self.size) * size_of::<Command>();
        self.id == id
            && self.size > 1
            && self.head.max(self.tail) < self.size
            && self.completions <= completions_max
            && self.in_flight <= self.size
            && check(self.base, bytes, mem).is_ok()
    }

    /// From now on its doorbell is in memory.
    pub fn shadow(&mut self, shadow: Shadow, mem: &GuestMemory) -> Result<(), QueueFault> {
        self.shadow = Some(shadow);
        shadow.write(u32::from(self.tail), u32::from(self.tail), mem)
    }

    /// Looks how far the driver has filled it.
    pub fn look(&mut self, register: &AtomicU32, mem: &GuestMemory) -> Result<(), QueueFault> {
        let value = said(self.shadow, register, mem)?;
        match u16::try_from(value) {
            Ok(tail) if tail < self.size => self.tail = tail,
            _ => {
                // Told once.
                if self.shadow.is_none() {
                    let old = u32::from(self.tail);
                    let _ =
                        register.compare_exchange(value, old, Ordering::SeqCst, Ordering::SeqCst);
                }
                let queue = self.id;
                return Err(QueueFault::Doorbell { queue, value });
            }
        }
        Ok(())
    }

    /// Asks the driver to ring for whatever comes next, if it does not always.
    pub fn listen(&mut self, mem: &GuestMemory) -> Result<(), QueueFault> {
        if let Some(shadow) = self.shadow {
            shadow.ask(u32::from(self.tail), mem)?;
        }
        Ok(())
    }

    /// Whether something is in it, as far as we have looked.
    pub fn is_empty(&self) -> bool {
        self.head == self.tail || self.deleted_by.is_some()
    }

    /// The next command, which stays in the queue.
    pub(super) fn peek(&self, mem: &GuestMemory) -> Result<Option<Command>, QueueFault> {
        if self.is_empty() {
            return Ok(None);
        }
        let mut command = Command::new_zeroed();
        // The whole ring was found in memory when it was made, so no sum overflows.
        let at = self.base.0 + u64::from(self.head) * size_of::<Command>() as u64;
        mem.read_slice(command.as_mut_bytes(), GuestAddress(at))
            .map_err(|_| QueueFault::Memory)?;
        Ok(Some(command))
    }

    /// The command that was looked at is taken.
    pub fn advance(&mut self) {
        self.head = (self.head + 1) % self.size;
        self.in_flight += 1;
    }

    /// How far it has been taken from: what the driver may use again.
    pub fn head(&self) -> u16 {
        self.head
    }
}

/// A completion queue.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Completions {
    id: u16,
    #[serde(with = "address")]
    base: GuestAddress,
    size: u16,
    head: u16,
    tail: u16,
    /// Toggles with each round, so that the driver sees what is new.
    phase: bool,
    /// Places for commands that are under way.
    reserved: u16,
    /// Its interrupt, if it has one.
    vector: Option<u16>,
    /// Something was posted and not yet interrupted for.
    posted: bool,
    shadow: Option<Shadow>,
}

impl Completions {
    /// An empty queue at `base`, which must be memory.
    pub fn new(
        id: u16,
        base: u64,
        size: u16,
        vector: Option<u16>,
        mem: &GuestMemory,
    ) -> Result<Self, QueueFault> {
        let base = GuestAddress(base);
        check(base, usize::from(size) * COMPLETION_BYTES as usize, mem)?;
        Ok(Self {
            id,
            base,
            size,
            head: 0,
            tail: 0,
            phase: true,
            reserved: 0,
            vector,
            posted: false,
            shadow: None,
        })
    }

    /// Whether one that was saved can be the queue of that number.
    pub fn fits(&self, id: u16, mem: &GuestMemory) -> bool {
        let bytes = usize::from(self.size) * COMPLETION_BYTES as usize;
        self.id == id
            && self.size > 1
            && self.head.max(self.tail) < self.size
            && self.reserved < self.size
            && check(self.base, bytes, mem).is_ok()
    }

    /// The driver is interrupted for it once more, whether or not something is new.
    pub fn interrupt_again(&mut self) {
        self.posted = true;
    }

    /// From now on its doorbell is in memory.
    pub fn shadow(&mut self, shadow: Shadow, mem: &GuestMemory) -> Result<(), QueueFault> {
        self.shadow = Some(shadow);
        shadow.write(u32::from(self.head), NEVER, mem)
    }

    /// How many places are neither filled nor promised.
    fn room(&self) -> u16 {
        let filled = (self.tail + self.size - self.head) % self.size;
        (self.size - 1).saturating_sub(filled + self.reserved)
    }

    /// Looks how far the driver has emptied it.
    pub fn look(&mut self, register: &AtomicU32, mem: &GuestMemory) -> Result<(), QueueFault> {
        let value = said(self.shadow, register, mem)?;
        let distance = |to: u16| (to + self.size - self.head) % self.size;
        match u16::try_from(value) {
            Ok(head) if head < self.size && distance(head) <= distance(self.tail) => {
                self.head = head;
                Ok(())
            }
            _ => {
                if self.shadow.is_none() {
                    let old = u32::from(self.head);
                    let _ =
                        register.compare_exchange(value, old, Ordering::SeqCst, Ordering::SeqCst);
                }
                let queue = self.id;
                Err(QueueFault::Doorbell { queue, value })
            }
        }
    }

    /// Whether there is room for one more command; asks the driver to ring if not.
    pub fn has_room(
        &mut self,
        register: &AtomicU32,
        mem: &GuestMemory,
    ) -> Result<bool, QueueFault> {
        if self.room() > 0 {
            return Ok(true);
        }
        self.look(register, mem)?;
        Ok(self.room() > 0)
    }

    /// Asks the driver to ring when it takes the next one out.
    pub fn listen(&mut self, mem: &GuestMemory) -> Result<(), QueueFault> {
        match self.shadow {
            Some(shadow) => shadow.ask(u32::from(self.head), mem),
            None => Ok(()),
        }
    }

    /// Promises a place.
    pub fn reserve(&mut self) {
        self.reserved += 1;
    }

    /// Takes a promise back.
    pub fn release(&mut self) {
        self.reserved = self.reserved.saturating_sub(1);
    }

    /// Fills a place that was promised. `head` is that of the submission queue.
    pub fn post(
        &mut self,
        (queue, head): (u16, u16),
        command: u16,
        status: Status,
        result: u32,
        mem: &GuestMemory,
    ) -> Result<(), QueueFault> {
        let at = GuestAddress(self.base.0 + u64::from(self.tail) * COMPLETION_BYTES);
        let words = [result, 0, u32::from(head) | u32::from(queue) << 16];
        for (offset, word) in (0..).step_by(4).zip(words) {
            mem.write_obj(word.to_le(), GuestAddress(at.0 + offset))
                .map_err(|_| QueueFault::Memory)?;
        }
        let last = u32::from(command) | u32::from(self.phase) << 16 | u32::from(status.0) << 17;
        // The phase, by which the driver sees that it is there, after the rest.
        fence(Ordering::Release);
        mem.store(last.to_le(), GuestAddress(at.0 + 12), Ordering::Release)
            .map_err(|_| QueueFault::Memory)?;
        self.tail = (self.tail + 1) % self.size;
        self.phase ^= self.tail == 0;
        self.release();
        self.posted = true;
        Ok(())
    }

    /// Whether it has interrupts enabled and entries beyond its head doorbell.
    pub fn is_pending(&self, registers: &Registers) -> bool {
        let head = registers.head(self.id).load(Ordering::SeqCst);
        self.vector.is_some() && head != u32::from(self.tail)
    }

    /// Which interrupt is due, if one is.
    pub fn take_interrupt(&mut self) -> Option<u16> {
        self.vector.filter(|_| std::mem::take(&mut self.posted))
    }
}

fn check(base: GuestAddress, bytes: usize, mem: &GuestMemory) -> Result<(), QueueFault> {
    match GuestMemoryBackend::check_range(mem, base, bytes) {
        true => Ok(()),
        false => Err(QueueFault::Memory),
    }
}
