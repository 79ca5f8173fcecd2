//! The disks of one controller: their events, their arrival and removal, and their saved state.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::Sender;

use super::disk::{Target, TargetState, Workspace};
use super::request::{Outcome, Request, Undelivered};
use super::worker::AttachError;
use crate::devices::common::event_loop::Events;
use crate::disk::DiskBackend;
use crate::memory::GuestMemory;
use crate::save::part::{RestorePartError, SavePartError};

/// The kinds of events. The low byte of a token is the target.
const DONE: u64 = 1 << 8;
const LIMIT: u64 = 2 << 8;
const SIZE: u64 = 3 << 8;

/// The saved disks of a [`Bus`], by target.
pub(crate) type SavedTargets<R> = Vec<(u8, TargetState<R>)>;

/// Sets of targets have one bit for each.
pub(crate) struct Bus<R: Request> {
    pub(super) events: Events,
    /// The number of targets, at most 64.
    width: u8,
    targets: BTreeMap<u8, Target<R>>,
    /// Targets that are being detached, and who gets their backends.
    leaving: BTreeMap<u8, Sender<Box<dyn DiskBackend>>>,
    pub(crate) work: Workspace<R>,
    /// The targets that may have work.
    ready: u64,
    /// The targets whose arrival or removal the driver has not been told of.
    pub(crate) added: u64,
    pub(crate) removed: u64,
    /// Targets whose removal the driver has not handled yet. A disk that replaces one stays hidden
    /// until then, or it would get the writes that the guest meant for its predecessor.
    pub(crate) unconfirmed: u64,
}

/// Removes the lowest target from a set.
pub(crate) fn take_lowest(set: &mut u64) -> Option<u8> {
    let number = (*set != 0).then(|| set.trailing_zeros() as u8)?;
    *set &= *set - 1;
    Some(number)
}

impl<R: Request> Bus<R> {
    /// A bus without disks.
    pub(crate) fn new(width: u8, mem: Arc<GuestMemory>) -> io::Result<Self> {
        Ok(Self {
            events: Events::new()?,
            width,
            targets: BTreeMap::new(),
            leaving: BTreeMap::new(),
            work: Workspace::new(mem),
            ready: 0,
            added: 0,
            removed: 0,
            unconfirmed: 0,
        })
    }

    /// Handles an event of a target, unless the target has been detached.
    pub(super) fn event(&mut self, token: u64) {
        let (kind, number) = (token & !0xff, token as u8);
        let Some(target) = self.targets.get_mut(&number) else {
            return;
        };
        match kind {
            LIMIT => target.throttle.woken(),
            SIZE => target.grow(),
            _ => {}
        }
        self.ready |= 1 << number;
    }

    pub(crate) fn has(&self, number: u8) -> bool {
        self.targets.contains_key(&number)
    }

    /// Whether the driver may use the disk at this target.
    pub(crate) fn is_visible(&self, number: u8) -> bool {
        self.has(number)
            && !self.leaving.contains_key(&number)
            && self.unconfirmed & (1 << number) == 0
    }

    /// Queues a request at its target, or ends it if there is none.
    pub(crate) fn submit(&mut self, request: R) {
        let number = request.target().filter(|it| self.is_visible(*it));
        match number.and_then(|number| Some((number, self.targets.get_mut(&number)?))) {
            Some((number, target)) => {
                target.queue.push_back(request);
                self.ready |= 1 << number;
            }
            None => {
                let outcome = Outcome::Host(Undelivered::NoTarget);
                self.work.finished.push((request, outcome));
            }
        }
    }

    /// Collects completions and starts queued requests.
    pub(crate) fn advance(&mut self) {
        while let Some(number) = take_lowest(&mut self.ready) {
            if let Some(target) = self.targets.get_mut(&number) {
                target.advance(&mut self.work);
            }
        }
    }

    /// Makes the next [`Self::advance`] look at every target.
    pub(crate) fn wake_all(&mut self) {
        self.ready = u64::MAX;
    }

    /// Aborts a request that has not started, and waits for one that is in flight. Either way, the
    /// driver can reuse its buffers as soon as this returns.
    pub(crate) fn abort(&mut self, context: u64, number: u8) {
        let Some(target) = self.targets.get_mut(&number) else {
            return;
        };
        if let Some(at) = target.queue.iter().position(|it| it.context() == context)
            && let Some(request) = target.queue.remove(at)
        {
            let outcome = Outcome::Host(Undelivered::Aborted);
            self.work.finished.push((request, outcome));
        } else if self.work.is_in_flight(context) {
            target.drain(&mut self.work);
            self.ready |= 1 << number;
        }
    }

    /// Ends every request of one target, or of all, in the same way.
    pub(crate) fn end_requests(&mut self, only: Option<u8>) {
        for (number, target) in &mut self.targets {
            if only.is_none_or(|only| only == *number) {
                target.cancel(Undelivered::Reset, &mut self.work);
                target.drain(&mut self.work);
            }
        }
    }

    pub(super) fn attach(&mut self, number: u8, target: Target<R>) -> Result<(), AttachError> {
        if number >= self.width || self.has(number) {
            return Err(AttachError::Unavailable { target: number });
        }
        let tokens = [DONE, LIMIT, SIZE].map(|kind| kind | u64::from(number));
        target.watch(&self.events.waiter, tokens)?;
        self.targets.insert(number, target);
        self.added |= 1 << number;
        Ok(())
    }

    /// Starts to detach a target. `to` gets its backend once its requests in flight have ended;
    /// the other targets keep working meanwhile.
    pub(crate) fn detach(&mut self, number: u8, to: Sender<Box<dyn DiskBackend>>) {
        if let Some(target) = self.targets.get_mut(&number) {
            target.cancel(Undelivered::NoTarget, &mut self.work);
            self.leaving.insert(number, to);
        }
    }

    /// Completes the detachment of the targets that are idle.
    pub(crate) fn release_leaving(&mut self) {
        self.leaving.retain(|number, to| {
            if self.targets.get(number).is_some_and(|it| it.in_flight > 0) {
                return true;
            }
            if let Some(target) = self.targets.remove(number) {
                // If nobody waits for the backend, it is closed here.
                drop(to.send(target.into_backend()));
            }
            self.added &= !(1 << *number);
            self.removed |= 1 << *number;
            self.unconfirmed |= 1 << *number;
            false
        });
    }

    /// Forgets arrivals and removals, for a driver that will scan the bus when it starts.
    pub(crate) fn forget_changes(&mut self) {
        (self.added, self.removed, self.unconfirmed) = (0, 0, 0);
    }

    /// Waits until no request is in flight.
    pub(crate) fn drain(&mut self) {
        for target in self.targets.values_mut() {
            target.drain(&mut self.work);
        }
    }

    /// Flushes the disks of a drained bus, and returns their state.
    pub(crate) fn save(&mut self) -> Result<SavedTargets<R>, SavePartError> {
        let mut targets = Vec::new();
        for (number, target) in &mut self.targets {
            targets.push((*number, target.save().map_err(SavePartError::Flush)?));
        }
        Ok(targets)
    }

    /// Takes over the state of the same disks, and returns the number of their queued requests.
    pub(crate) fn restore(
        &mut self,
        saved: SavedTargets<R>,
        queued_max: u32,
    ) -> Result<u32, RestorePartError> {
        let ids = saved.iter().map(|(number, it)| (number, &it.id));
        if !ids.eq(self.targets.iter().map(|(number, it)| (number, &it.id))) {
            return Err(RestorePartError::Sense(
                "the saved VM had other disks or targets on this controller",
            ));
        }
        let queued: usize = saved.iter().map(|(_, it)| it.queue.len()).sum();
        if queued > queued_max as usize {
            return Err(RestorePartError::Sense("too many queued requests"));
        }
        for (target, (_, state)) in self.targets.values_mut().zip(saved) {
            target.restore(state);
        }
        Ok(queued as u32)
    }

    /// Completes the requests that a test's disk withholds, and wakes expired rate limits.
    #[cfg(test)]
    pub(crate) fn catch_up(&mut self) {
        self.drain();
        self.targets.values_mut().for_each(|it| it.throttle.ring());
        self.wake_all();
    }
}

impl<R: Request> Drop for Bus<R> {
    /// The backends still have the addresses of the requests in flight.
    fn drop(&mut self) {
        self.drain();
    }
}
