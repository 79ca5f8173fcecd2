//! The queues of one worker thread, and the loop that takes requests from them.

use std::io;
use std::sync::Arc;

use super::chain::{self, BrokenQueue, Buffers, CHAIN_MAX, Gathered};
use super::device::{Activation, ActiveQueue, VirtioInterrupt};
use super::event_loop::WAKE;
use crate::devices::common::wait::{Trigger, Waiter};
use crate::memory::GuestMemory;

/// What a worker owns between an activation and the next stop.
pub(super) struct Queues {
    pub(super) mem: Arc<GuestMemory>,
    /// The features that the driver accepted.
    pub(super) features: u64,
    /// The enabled queues, by ascending index.
    pub(super) active: Vec<ActiveQueue>,
    pub(super) interrupt: Arc<VirtioInterrupt>,
    /// Requests that were returned unused because of their length, and are not logged yet.
    pub(super) oversized: usize,
    buffers: Buffers,
}

/// A descriptor chain whose buffers all lie in guest memory.
pub(super) struct Request<'a> {
    pub(super) head: u16,
    pub(super) buffers: &'a mut Buffers,
    pub(super) mem: &'a GuestMemory,
}

/// What a device did with a [`Request`].
#[derive(Debug, Clone, Copy)]
pub(super) enum Outcome {
    /// It completed the request, and wrote this many bytes.
    Used(usize),
    /// It keeps the chain, and returns the one with this head unused, if any.
    Replaced(Option<u16>),
    /// The chain stays in the queue until an event other than a notification wakes the device.
    Deferred,
}

impl Request<'_> {
    /// Completes the request with as much of `data` as fits.
    pub(super) fn reply(&self, data: &[u8]) -> Outcome {
        Outcome::Used(self.buffers.writable.write(self.mem, data))
    }
}

impl Queues {
    pub(super) fn new(activation: Activation) -> Self {
        Self {
            mem: activation.mem,
            features: activation.features,
            active: activation.queues,
            interrupt: activation.interrupt,
            oversized: 0,
            buffers: Buffers::default(),
        }
    }

    /// Subscribes to the notifications of all queues but the first `skip`.
    pub(super) fn watch(&self, waiter: &Waiter, skip: usize) -> io::Result<()> {
        let mut watched = self.active.iter().skip(skip);
        watched.try_for_each(|active| waiter.add(&*active.kick, WAKE, Trigger::Edge))
    }

    /// Passes the requests of queue `index`, if it is enabled, to `handle`, and then interrupts
    /// the driver if necessary. After `batch` requests, other queues and a stop request get their
    /// turn. Returns whether the queue ran empty.
    pub(super) fn drain(
        &mut self,
        index: u16,
        batch: usize,
        mut handle: impl FnMut(Request<'_>) -> Result<Outcome, BrokenQueue>,
    ) -> Result<bool, BrokenQueue> {
        let Some(active) = self.active.iter_mut().find(|it| it.index == index) else {
            return Ok(false);
        };
        let (queue, mem) = (&mut active.queue, &*self.mem);
        let (mut count, mut has_used) = (0, false);
        chain::hush(queue, mem)?;
        let is_empty = loop {
            if count == batch {
                // Fails only if the counter is full, which takes 2^64 writes.
                let _ = active.kick.write(1);
                break false;
            }
            count += 1;
            let Some(chain) = chain::pop(queue, mem)? else {
                if !chain::listen(queue, mem)? {
                    break true;
                }
                chain::hush(queue, mem)?;
                continue;
            };
            let (head, buffers) = (chain.head_index(), &mut self.buffers);
            let outcome = match buffers.gather_prefix(chain, mem, CHAIN_MAX)? {
                Gathered::Whole => handle(Request { head, buffers, mem })?,
                Gathered::Truncated { .. } => {
                    self.oversized += 1;
                    Outcome::Used(0)
                }
            };
            let (head, written) = match outcome {
                Outcome::Used(written) => (head, written),
                Outcome::Replaced(Some(earlier)) => (earlier, 0),
                Outcome::Replaced(None) => continue,
                Outcome::Deferred => {
                    chain::put_back(queue);
                    break false;
                }
            };
            chain::push_used(queue, mem, head, written as u32)?;
            has_used = true;
        };
        if has_used && chain::wants_interrupt(queue, mem)? {
            self.interrupt.signal_queue(index);
        }
        Ok(is_empty)
    }
}
