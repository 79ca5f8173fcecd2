//! Lends the metadata ownership of a shared-LUN pool to this host's threads.
//!
//! The state grants ownership for a numbered tenure. Before the host proposes to end a tenure, it
//! marks that tenure as spent, so that a proposal that commits late finds no change running. For
//! the same reason, a daemon never uses a tenure that began before it did.

use std::collections::BTreeSet;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::driver::Result;
use crate::driver::shared_lun::cluster::MetadataGuard;
use crate::locked;

/// See [`View::is_risky`].
const IDLE_LIMIT: Duration = Duration::from_secs(30);
/// A waiting thread looks this often even if nobody wakes it, because a lease changes no state.
const POLL: Duration = Duration::from_millis(250);

/// The ownership according to the replicated state.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct View {
    pub(super) tenure: u64,
    pub(super) is_owner: bool,
    /// This host has asked for ownership.
    pub(super) is_queued: bool,
    /// Some host has.
    pub(super) is_wanted: bool,
    /// Losing this host as the owner would block the pool or stop VMs, so it does not stay the
    /// owner when idle.
    pub(super) is_risky: bool,
}

/// What the host should propose.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Proposal {
    Request,
    Release,
}

#[derive(Debug, Default)]
struct Gate {
    guards: usize,
    /// The tickets of the waiting threads.
    waiting: BTreeSet<u64>,
    next_ticket: u64,
    /// No tenure up to this one may be used. `None` until the state is known to be current.
    spent: Option<u64>,
    /// The last tenure seen, and the first ticket that was issued during it. Earlier tickets are
    /// served even if other hosts wait, so that every tenure makes progress.
    batch: (u64, u64),
    last_used: Option<Instant>,
}

impl Gate {
    fn is_usable(&mut self, view: View) -> bool {
        let is_usable = view.is_owner && self.spent.is_some_and(|spent| view.tenure > spent);
        if is_usable && view.tenure > self.batch.0 {
            self.batch = (view.tenure, self.next_ticket);
        }
        is_usable
    }

    fn enqueue(&mut self) -> u64 {
        self.waiting.insert(self.next_ticket);
        self.next_ticket += 1;
        self.next_ticket - 1
    }

    fn enter(&mut self, ticket: u64, view: View) -> bool {
        let enters = self.is_usable(view) && (!view.is_wanted || ticket < self.batch.1);
        if enters {
            self.waiting.remove(&ticket);
            self.guards += 1;
        }
        enters
    }

    fn decide(&mut self, view: View, now: Instant) -> Option<Proposal> {
        self.spent.get_or_insert(view.tenure);
        if !view.is_owner {
            return (!self.waiting.is_empty() && !view.is_queued).then_some(Proposal::Request);
        }
        if self.guards > 0 {
            return None;
        }
        if self.is_usable(view) {
            let is_served = self.waiting.first().is_none_or(|it| *it >= self.batch.1);
            let is_idle = self.waiting.is_empty()
                && (self.last_used).is_none_or(|it| now.duration_since(it) >= IDLE_LIMIT);
            let hands_over = (view.is_wanted && is_served) || (view.is_risky && is_idle);
            if !hands_over {
                return None;
            }
            self.spent = Some(view.tenure);
        }
        Some(Proposal::Release)
    }
}

pub(super) struct MetadataLock {
    gate: Mutex<Gate>,
    changed: Condvar,
    /// Wakes the reconciler.
    wake: watch::Sender<u64>,
}

/// The inside of a [`MetadataGuard`].
struct Held(Arc<MetadataLock>);

impl Drop for Held {
    fn drop(&mut self) {
        let mut gate = locked(&self.0.gate);
        gate.guards -= 1;
        gate.last_used = Some(Instant::now());
        drop(gate);
        self.0.wake_reconciler();
    }
}

impl MetadataLock {
    pub(super) fn new(wake: watch::Sender<u64>) -> Arc<Self> {
        Arc::new(Self {
            gate: Mutex::default(),
            changed: Condvar::new(),
            wake,
        })
    }

    pub(super) fn wake_reconciler(&self) {
        self.wake.send_modify(|count| *count += 1);
    }

    /// Waits for ownership, and returns `None` after `limit`. `look` gives `None` while the state
    /// may be outdated.
    pub(super) fn acquire(
        self: &Arc<Self>,
        limit: Duration,
        look: &dyn Fn() -> Result<Option<View>>,
    ) -> Result<Option<MetadataGuard>> {
        let (ticket, started) = (locked(&self.gate).enqueue(), Instant::now());
        let mut is_first = true;
        loop {
            let view = look();
            let mut gate = locked(&self.gate);
            if let Ok(Some(view)) = view
                && gate.enter(ticket, view)
            {
                let held = Box::new(Held(self.clone()));
                return Ok(Some(MetadataGuard::new(view.tenure, held)));
            }
            if view.is_err() || started.elapsed() >= limit {
                gate.waiting.remove(&ticket);
                self.wake_reconciler();
                return view.map(|_| None);
            }
            if std::mem::take(&mut is_first) {
                self.wake_reconciler();
            }
            let waited = self.changed.wait_timeout(gate, POLL);
            drop(waited.unwrap_or_else(PoisonError::into_inner));
        }
    }

    /// For the reconciler, after every change of the state.
    pub(super) fn decide(&self, view: View) -> Option<Proposal> {
        let proposal = locked(&self.gate).decide(view, Instant::now());
        self.changed.notify_all();
        proposal
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owner(tenure: u64, is_wanted: bool) -> View {
        View {
            tenure,
            is_owner: true,
            is_wanted,
            ..View::default()
        }
    }

    #[test]
    fn a_tenure_from_before_the_daemon_is_released_unused() {
        let (mut gate, now) = (Gate::default(), Instant::now());
        let ticket = gate.enqueue();
        assert!(!gate.enter(ticket, owner(7, false)));
        assert_eq!(gate.decide(owner(7, false), now), Some(Proposal::Release));
        assert!(!gate.enter(ticket, owner(7, false)));
        let released = View {
            tenure: 7,
            ..View::default()
        };
        assert_eq!(gate.decide(released, now), Some(Proposal::Request));
        assert!(gate.enter(ticket, owner(8, false)));
    }

    #[test]
    fn a_wanted_tenure_serves_who_waited_for_it_and_is_never_used_after_its_release() {
        let (mut gate, now) = (Gate::default(), Instant::now());
        let early = gate.enqueue();
        assert_eq!(gate.decide(View::default(), now), Some(Proposal::Request));
        assert_eq!(gate.decide(owner(1, true), now), None);
        let late = gate.enqueue();
        assert!(gate.enter(early, owner(1, true)) && !gate.enter(late, owner(1, true)));
        assert_eq!(gate.decide(owner(1, true), now), None);
        gate.guards -= 1;
        assert_eq!(gate.decide(owner(1, true), now), Some(Proposal::Release));
        // The other host has withdrawn, but the release may still commit.
        assert!(!gate.enter(late, owner(1, false)));
        assert!(gate.enter(late, owner(3, true)));
    }

    #[test]
    fn an_idle_owner_stays_unless_that_is_risky() {
        let (mut gate, now) = (Gate::default(), Instant::now());
        gate.decide(View::default(), now);
        gate.last_used = Some(now);
        let risky = View {
            is_risky: true,
            ..owner(1, false)
        };
        assert_eq!(gate.decide(owner(1, false), now + IDLE_LIMIT), None);
        assert_eq!(gate.decide(risky, now), None);
        assert_eq!(
            gate.decide(risky, now + IDLE_LIMIT),
            Some(Proposal::Release)
        );
    }
}
