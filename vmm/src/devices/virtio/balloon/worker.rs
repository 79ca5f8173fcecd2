//! Handles the balloon's queues (virtio 1.3 §5.5.6).

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use vm_memory::GuestAddress;

use super::{BalloonCounters, BalloonHandle, F_REPORTING, F_STATISTICS, PAGE_BYTES, QUEUE_SIZES};
use crate::devices::common::fault::FaultLog;
use crate::devices::common::segments::{Segment, Segments};
use crate::devices::common::wait::{Trigger, Waiter};
use crate::devices::virtio::chain::{self, BrokenQueue};
use crate::devices::virtio::event_loop::{Next, QueueHandler, WAKE};
use crate::devices::virtio::queues::{Outcome, Queues, Request};
use crate::devices::virtio::worker::ServeError;
use crate::memory::holds::Holds;
use crate::memory::{self, GuestMemory};

const BATCH: usize = 64;
/// The longest list of page numbers in one request. Linux sends 1 KiB.
const NUMBERS_BYTES_MAX: u64 = 64 << 10;
/// Bytes of page numbers that are read at once.
const CHUNK: usize = 1024;
/// A statistic: tag and value, packed (§5.5.6.3).
const STATISTIC_BYTES: usize = 10;
const STATISTICS_MAX: usize = 32;
const STATISTICS_QUEUE: u16 = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Inflate,
    Deflate,
    Statistics,
    Reporting,
    Unused,
}

/// Linux and QEMU number the queues without those of features that were not negotiated.
pub(super) fn role(index: u16, features: u64) -> Role {
    let statistics = features & F_STATISTICS != 0;
    let reporting = features & F_REPORTING != 0;
    match (index, statistics, reporting) {
        (0, _, _) => Role::Inflate,
        (1, _, _) => Role::Deflate,
        (STATISTICS_QUEUE, true, _) => Role::Statistics,
        (3, true, true) | (2, false, true) => Role::Reporting,
        _ => Role::Unused,
    }
}

pub(super) struct BalloonWorker {
    wanted: BalloonHandle,
    counters: Arc<BalloonCounters>,
    holds: Holds,
    /// The statistics buffer, which the device returns to request an update (§5.5.6.3).
    held: Option<u16>,
}

impl QueueHandler for BalloonWorker {
    fn faults(&self) -> &FaultLog {
        &self.counters.faults
    }

    fn subscribe(&mut self, queues: &mut Queues, waiter: &Waiter) -> io::Result<()> {
        waiter.add(&self.wanted.0.bell, WAKE, Trigger::Edge)?;
        queues.watch(waiter, 0)
    }

    fn process(&mut self, queues: &mut Queues, _: &Waiter) -> Result<Next, ServeError> {
        if self.wanted.0.is_new.swap(false, Ordering::SeqCst) {
            queues.interrupt.signal_config();
        }
        self.request_statistics(queues)?;
        for index in 0..QUEUE_SIZES.len() as u16 {
            let role = role(index, queues.features);
            queues.drain(index, BATCH, |request| self.handle(role, request))?;
        }
        Ok(Next::Wait)
    }

    /// Puts the statistics buffer back into its queue.
    fn quiesce(&mut self, queues: &mut Queues) -> Result<(), ServeError> {
        if self.held.take().is_some()
            && let Some(active) = queues
                .active
                .iter_mut()
                .find(|it| it.index == STATISTICS_QUEUE)
        {
            chain::put_back(&mut active.queue);
        }
        Ok(())
    }
}

impl BalloonWorker {
    pub(super) fn new(
        wanted: BalloonHandle,
        counters: Arc<BalloonCounters>,
        holds: &Holds,
    ) -> Self {
        Self {
            holds: holds.clone(),
            wanted,
            counters,
            held: None,
        }
    }

    fn request_statistics(&mut self, queues: &mut Queues) -> Result<(), BrokenQueue> {
        if self.held.is_some()
            && self.wanted.0.statistics.swap(false, Ordering::SeqCst)
            && let Some(head) = self.held.take()
            && let Some(active) = queues
                .active
                .iter_mut()
                .find(|it| it.index == STATISTICS_QUEUE)
        {
            chain::push_used(&mut active.queue, &queues.mem, head, 0)?;
            if chain::wants_interrupt(&mut active.queue, &queues.mem)? {
                queues.interrupt.signal_queue(active.index);
            }
        }
        Ok(())
    }

    fn handle(&mut self, role: Role, request: Request<'_>) -> Result<Outcome, BrokenQueue> {
        let Request { head, buffers, mem } = request;
        match role {
            Role::Inflate | Role::Deflate => self.move_pages(&mut buffers.readable, mem, role)?,
            Role::Reporting => self.report(&buffers.writable, mem),
            Role::Statistics => {
                self.statistics(&buffers.readable, mem);
                return Ok(Outcome::Replaced(self.held.replace(head)));
            }
            Role::Unused => {}
        }
        Ok(Outcome::Used(0))
    }

    /// Moves the listed pages into or out of the balloon.
    fn move_pages(
        &self,
        rest: &mut Segments,
        mem: &GuestMemory,
        role: Role,
    ) -> Result<(), BrokenQueue> {
        if rest.len() > NUMBERS_BYTES_MAX {
            self.counters
                .faults
                .report(&"a page list is too long, and is ignored");
            return Ok(());
        }
        let mut run = Run::default();
        let mut chunk = [0; CHUNK];
        loop {
            // An incomplete number at the end is ignored.
            let count = rest.len().min(CHUNK as u64) as usize / 4 * 4;
            let Some(bytes) = chunk.get_mut(..count).filter(|bytes| !bytes.is_empty()) else {
                break;
            };
            if !rest.read(mem, bytes) {
                return Err(BrokenQueue::Outside);
            }
            rest.advance(count as u64);
            for number in bytes.as_chunks().0 {
                let number = u64::from(u32::from_le_bytes(*number));
                if number == 0 {
                    // The Windows driver sends 64-bit numbers, whose upper halves name no page.
                    continue;
                }
                if role == Role::Deflate {
                    // The host allocates the page again when the guest writes to it.
                    self.counters.deflated.add(PAGE_BYTES);
                } else if let Some(whole) = run.take(number) {
                    self.inflate(mem, whole);
                }
            }
        }
        self.inflate(mem, run);
        Ok(())
    }

    fn inflate(&self, mem: &GuestMemory, run: Run) {
        let given = self.give_back(mem, run.first * PAGE_BYTES, run.count * PAGE_BYTES);
        self.counters.inflated.add(given);
    }

    /// Frees the reported ranges. The guest does not use them until the request completes.
    fn report(&self, ranges: &Segments, mem: &GuestMemory) {
        for Segment { addr, len } in ranges.iter() {
            // Partial pages are kept.
            let start = addr.0.next_multiple_of(PAGE_BYTES);
            let end = (addr.0 + u64::from(len)) / PAGE_BYTES * PAGE_BYTES;
            let given = self.give_back(mem, start, end.saturating_sub(start));
            self.counters.reported.add(given);
        }
    }

    /// Frees guest memory, and returns the number of bytes freed.
    fn give_back(&self, mem: &GuestMemory, start: u64, length: u64) -> u64 {
        let give_back = || memory::give_back(mem, GuestAddress(start), length);
        match self.holds.unless_held(give_back) {
            // The memory must stay allocated for now.
            None => 0,
            Some(Ok(given)) => {
                self.counters.outside.add((length - given) / PAGE_BYTES);
                given
            }
            Some(Err(_)) => {
                self.counters.host_errors.count();
                0
            }
        }
    }

    fn statistics(&self, buffer: &Segments, mem: &GuestMemory) {
        let mut bytes = [0; STATISTICS_MAX * STATISTIC_BYTES];
        let length = buffer.len().min(bytes.len() as u64) as usize;
        let bytes = &mut bytes[..length];
        if !buffer.read(mem, bytes) {
            return;
        }
        for statistic in bytes.as_chunks::<STATISTIC_BYTES>().0 {
            let [tag_low, tag_high, value @ ..] = *statistic;
            let tag = usize::from(u16::from_le_bytes([tag_low, tag_high]));
            if let Some(counter) = self.counters.statistics.get(tag) {
                counter.set(u64::from_le_bytes(value));
            }
        }
    }
}

/// Adjacent pages, which are freed together.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Run {
    pub(super) first: u64,
    pub(super) count: u64,
}

impl Run {
    /// Adds a page. If it is not adjacent, starts a new run and returns the previous one.
    pub(super) fn take(&mut self, page: u64) -> Option<Self> {
        if self.count > 0 && page == self.first + self.count {
            self.count += 1;
            return None;
        }
        if self.count > 0 && page + 1 == self.first {
            (self.first, self.count) = (page, self.count + 1);
            return None;
        }
        let before = *self;
        *self = Self {
            first: page,
            count: 1,
        };
        (before.count > 0).then_some(before)
    }
}
