//! The worker's side of a controller: it moves requests between the rings and the targets.
//!
//! A request is read from the ring only when the completion ring has an entry for it, so a
//! completion always has a place and the number of requests is bounded.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde::{Deserialize, Serialize};
use vmm_sys_util::eventfd::EventFd;

use super::interrupt::{self, Interrupt};
use super::layout::{SetupMessages, SetupRings};
use super::request::Request;
use super::rings::{Message, RingError, Rings};
use crate::config::ScsiAddress;
use crate::devices::common::fault::FaultLog;
use crate::devices::scsi::bus::{Bus, SavedTargets, take_lowest};
use crate::devices::scsi::disk::Workspace;
use crate::devices::scsi::worker;
use crate::memory::GuestMemory;
use crate::save::part::{RestorePartError, SavePartError};

/// The most requests that have been read and not completed: the size of the largest request ring.
const OUTSTANDING_MAX: u32 = 1024;
/// How often a full completion or message ring is checked. No doorbell announces free entries.
const POLL_MS: u16 = 10;

/// What the PCI function and the worker share.
pub(super) struct Shared {
    /// Wakes the worker, for the guest's doorbells and for calls.
    pub(super) bell: Arc<EventFd>,
    pub(super) interrupt: Interrupt,
    pub(super) is_bus_master: AtomicBool,
    pub(super) faults: FaultLog,
}

/// The saved state of an [`Adapter`]. No request is in flight.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct AdapterState {
    rings: Option<Rings>,
    is_broken: bool,
    targets: SavedTargets<Request>,
    added: u64,
    removed: u64,
    unconfirmed: u64,
}

pub(super) struct Adapter {
    shared: Arc<Shared>,
    rings: Option<Rings>,
    /// The driver has overrun the request ring. No request is read until the next reset.
    is_broken: bool,
    pub(super) bus: Bus<Request>,
    pub(super) outstanding: u32,
    /// The driver has to consume entries of a ring, which must be polled.
    is_stalled: bool,
    /// The state was saved or restored, and guest memory must not change.
    is_paused: bool,
}

impl worker::Adapter for Adapter {
    type Request = Request;

    fn bus(&mut self) -> &mut Bus<Request> {
        &mut self.bus
    }

    fn timeout_ms(&self) -> Option<u16> {
        (self.is_stalled && !self.is_paused).then_some(POLL_MS)
    }

    fn turn(&mut self) {
        if !self.is_paused {
            self.is_stalled = false;
            self.fetch();
            self.bus.advance();
            self.publish();
        }
        self.bus.release_leaving();
        if !self.is_paused {
            self.announce();
        }
    }

    fn fail(&self, error: &io::Error) {
        self.shared.faults.report_exit(error);
    }
}

impl Adapter {
    pub(super) fn new(shared: Arc<Shared>, mem: Arc<GuestMemory>) -> io::Result<Self> {
        Ok(Self {
            bus: Bus::new(ScsiAddress::TARGETS, mem)?,
            shared,
            rings: None,
            is_broken: false,
            outstanding: 0,
            is_stalled: false,
            is_paused: false,
        })
    }

    /// Moves requests from the ring to the queues of their targets.
    fn fetch(&mut self) {
        let may_read = !self.is_broken && self.shared.is_bus_master.load(Ordering::SeqCst);
        let Some(rings) = self.rings.as_mut().filter(|_| may_read) else {
            return;
        };
        let mem = &*self.bus.work.mem;
        let available = match rings.available(mem) {
            Ok(available) => available,
            Err(error) => {
                self.is_broken = true;
                return self.shared.faults.report_stop(&error);
            }
        };
        let room = rings.completion_room(mem).min(OUTSTANDING_MAX);
        let count = available.min(room.saturating_sub(self.outstanding));
        self.is_stalled |= count < available;
        self.outstanding += count;
        for _ in 0..count {
            let request = rings.pop_request(&self.bus.work.mem);
            self.bus.submit(request);
        }
    }

    /// Puts the finished requests into the completion ring and interrupts the guest once.
    fn publish(&mut self) {
        let Workspace { mem, finished, .. } = &mut self.bus.work;
        let Some(rings) = self.rings.as_mut().filter(|_| !finished.is_empty()) else {
            return;
        };
        self.outstanding -= finished.len() as u32;
        for (request, outcome) in finished.drain(..) {
            rings.push_completion(&request.finish(outcome, mem), mem);
        }
        self.shared.interrupt.raise(interrupt::COMPLETION);
    }

    /// Sends the pending messages. Removals go first, because a target may have been replaced.
    fn announce(&mut self) {
        let Some(rings) = self.rings.as_mut().filter(|rings| rings.has_messages()) else {
            // A driver scans the bus when it starts.
            return self.bus.forget_changes();
        };
        if self.bus.removed == 0 && rings.are_messages_handled(&self.bus.work.mem) {
            self.bus.unconfirmed = 0;
        }
        self.is_stalled |= self.bus.added & self.bus.unconfirmed != 0;
        let sets = [
            (Message::Removed, &mut self.bus.removed, 0),
            (Message::Added, &mut self.bus.added, self.bus.unconfirmed),
        ];
        for (message, set, hidden) in sets {
            let mut due: u64 = *set & !hidden;
            while let Some(number) = take_lowest(&mut due) {
                if !rings.push_message(message, number, &self.bus.work.mem) {
                    self.is_stalled = true;
                    return;
                }
                *set &= !(1 << number);
                self.shared.interrupt.raise(interrupt::MESSAGE);
            }
        }
    }

    /// Replaces the rings. A failed setup leaves none.
    pub(super) fn set_up_rings(&mut self, setup: &SetupRings) -> Result<(), RingError> {
        self.reset();
        self.rings = Some(Rings::new(setup, &self.bus.work.mem)?);
        Ok(())
    }

    /// Sets up the message ring. By definition, this does nothing before the other rings exist.
    pub(super) fn set_up_messages(&mut self, setup: &SetupMessages) -> Result<(), RingError> {
        match &mut self.rings {
            Some(rings) => rings.add_messages(setup, &self.bus.work.mem),
            None => Ok(()),
        }
    }

    /// Ends one request. The driver reuses its buffers as soon as this returns.
    pub(super) fn abort(&mut self, context: u64, number: u8) {
        self.fetch();
        self.bus.abort(context, number);
        self.publish();
    }

    /// Completes every request of one target, or of all. The driver reuses their buffers as soon
    /// as this returns. Returns false if there is no such target.
    pub(super) fn reset_targets(&mut self, only: Option<u8>) -> bool {
        // Drivers expect that their doorbell has taken effect, but it is asynchronous here.
        self.fetch();
        self.bus.end_requests(only);
        self.publish();
        only.is_none_or(|number| self.bus.has(number))
    }

    /// Completes the requests that were read, and forgets the rings.
    pub(super) fn reset(&mut self) {
        self.bus.end_requests(None);
        self.publish();
        (self.rings, self.is_broken) = (None, false);
        self.shared.faults.health.reset();
        self.shared.interrupt.acknowledge(u32::MAX);
    }

    /// Completes the requests in flight, flushes every disk and pauses.
    pub(super) fn save(&mut self) -> Result<AdapterState, SavePartError> {
        self.is_paused = true;
        self.bus.drain();
        self.publish();
        Ok(AdapterState {
            rings: self.rings.clone(),
            is_broken: self.is_broken,
            targets: self.bus.save()?,
            added: self.bus.added,
            removed: self.bus.removed,
            unconfirmed: self.bus.unconfirmed,
        })
    }

    /// Takes over a saved state and pauses.
    pub(super) fn restore(&mut self, state: AdapterState) -> Result<(), RestorePartError> {
        self.is_paused = true;
        let queued_max = match &state.rings {
            Some(rings) if rings.is_valid(&self.bus.work.mem) => OUTSTANDING_MAX,
            Some(_) => return Err(RestorePartError::Sense("invalid ring state")),
            None => 0,
        };
        self.outstanding = self.bus.restore(state.targets, queued_max)?;
        (self.rings, self.is_broken) = (state.rings, state.is_broken);
        self.shared.faults.health.restore(self.is_broken);
        (self.bus.added, self.bus.removed) = (state.added, state.removed);
        self.bus.unconfirmed = state.unconfirmed;
        Ok(())
    }

    pub(super) fn resume(&mut self) {
        self.is_paused = false;
        self.bus.wake_all();
        self.shared.interrupt.repeat();
    }
}
