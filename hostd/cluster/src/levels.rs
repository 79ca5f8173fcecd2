//! What each host understands, and when the leader has the cluster's level raised (`hostd_state::apply::level`).
//!
//! Every host says it when it asks for its lease. One that was updated says so only once its version stays: until then the boot loader may go back
//! to the older one, which could not read a log in which something new is used.
//!
//! A host that is silent holds nobody up for long. If it comes back with its older version it takes no entry from the one on that raised the
//! level, and has all of them once it is updated.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use api::ids::HostId;
use hostd_state::{Command, State};
use openraft::EntryPayload;
use tokio::time::Instant;

use super::pulse::Pulse;
use super::types::Entry;

/// A silent host is waited for so long: an update takes it away for some minutes. By the clock of one leader: hosts may not agree on the time of day.
const WAITED_FOR: Duration = Duration::from_secs(3600);

/// What this host understands. Clones share whether it stays.
#[derive(Debug, Clone)]
pub(super) struct Level {
    known: u32,
    stays: Arc<AtomicBool>,
    /// Has one weak reference per [`LevelHold`].
    holds: Arc<()>,
}

/// Keeps the cluster at its current level until dropped.
#[derive(Debug)]
#[must_use]
pub struct LevelHold(std::sync::Weak<()>);

impl LevelHold {
    /// Extends the hold until the node stops.
    pub fn keep(self) {
        std::mem::forget(self.0);
    }
}

impl Level {
    /// Of a version that may be on trial.
    pub(super) fn new(known: u32) -> Self {
        Self {
            known,
            stays: Arc::default(),
            holds: Arc::new(()),
        }
    }

    /// The trial is over.
    pub(super) fn stay(&self) {
        self.stays.store(true, Ordering::Release);
    }

    pub(super) fn hold(&self) -> LevelHold {
        LevelHold(Arc::downgrade(&self.holds))
    }

    /// What others are told.
    pub(super) fn told(&self) -> u32 {
        match self.stays.load(Ordering::Acquire) && Arc::weak_count(&self.holds) == 0 {
            true => self.known,
            false => 1,
        }
    }

    /// This version can follow a cluster with these entries in its log.
    pub(super) fn takes(&self, entries: &[Entry]) -> Result<(), TooOld> {
        entries
            .iter()
            .try_for_each(|entry| knows(entry, self.known))
    }

    /// This version can follow a cluster of this level.
    pub(super) fn follows(&self, level: u32) -> Result<(), TooOld> {
        fits(level, self.known)
    }
}

/// This version cannot follow its cluster any more.
#[derive(Debug, thiserror::Error)]
#[error(
    "the cluster is at level {level}, but this version supports up to {known}: update this host"
)]
pub(super) struct TooOld {
    level: u32,
    known: u32,
}

fn fits(level: u32, known: u32) -> Result<(), TooOld> {
    match level <= known {
        true => Ok(()),
        false => Err(TooOld { level, known }),
    }
}

/// A version of this level knows what may come after an entry.
pub(super) fn knows(entry: &Entry, known: u32) -> Result<(), TooOld> {
    let EntryPayload::Normal(batch) = &entry.payload else {
        return Ok(());
    };
    batch.proposals.iter().try_for_each(|it| match it.command {
        Command::LevelRaise { level } => fits(level, known),
        _ => Ok(()),
    })
}

/// The level that all hosts understand, if the cluster's is lower. Asked on the leader, `me`, which leads `since` then: what it was told before
/// may be over.
pub(super) fn due(
    me: HostId,
    own: u32,
    pulse: &Pulse,
    state: &State,
    since: Instant,
) -> Option<u32> {
    let mut least = own;
    for host in state.hosts().filter(|host| host.id != me) {
        match host.silent_since {
            Some(_) => {
                let heard = pulse.last_answer(host.id).max(Some(since));
                if heard.is_none_or(|at| at.elapsed() <= WAITED_FOR) {
                    return None;
                }
            }
            None => {
                let (_, level) = pulse.level(host.id).filter(|(at, _)| *at > since)?;
                least = least.min(level);
            }
        }
    }
    (least > state.level()).then_some(least)
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::units::Millis;
    use hostd_state::Meta;
    use hostd_state::records::hosts::Peer;
    use uuid::Uuid;

    use super::super::tests::lab::admission;

    fn host(n: u128) -> HostId {
        HostId(Uuid::from_u128(n))
    }

    /// Three hosts.
    fn state() -> State {
        let mut state = State::default();
        let peer = |n: u128| Peer {
            address: "192.0.2.1:7443".parse().unwrap(),
            key: format!("key {n}"),
        };
        let hosts = (1..=3).flat_map(|n| admission(host(n), peer(n), n == 1));
        for (revision, command) in (1..).zip(hosts) {
            state
                .apply(revision, &Meta::host(Millis(1)), &command)
                .unwrap();
        }
        state
    }

    #[tokio::test(start_paused = true)]
    async fn the_level_is_what_all_hosts_say_that_are_not_long_gone() {
        let mut state = state();
        let pulse = Pulse::default();
        let asked = |state: &State, since| due(host(1), 3, &pulse, state, since);
        let since = Instant::now();
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(asked(&state, since), None, "nobody has told");
        pulse.understands(host(2), 2);
        assert_eq!(asked(&state, since), None, "one has not");
        pulse.understands(host(3), 1);
        assert_eq!(asked(&state, since), None, "one is old");
        pulse.understands(host(3), 3);
        assert_eq!(asked(&state, since), Some(2));
        let later = Instant::now();
        assert_eq!(asked(&state, later), None, "told to another leader");

        let silent = Command::HostSilent { host: host(2) };
        let next = state.revision() + 1;
        state
            .apply(next, &Meta::host(Millis(1000)), &silent)
            .unwrap();
        tokio::time::advance(WAITED_FOR - Duration::from_secs(1)).await;
        assert_eq!(asked(&state, since), None, "it may be restarting");
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(asked(&state, since), Some(3));
        assert_eq!(asked(&state, later), None, "another leader waits as long");
        let raise = Command::LevelRaise { level: 3 };
        state
            .apply(next + 1, &Meta::host(Millis(1)), &raise)
            .unwrap();
        assert_eq!(asked(&state, since), None, "it is so already");
    }

    #[test]
    fn a_hold_withdraws_the_reported_level() {
        let level = Level::new(3);
        level.stay();
        drop(level.hold());
        assert_eq!(level.told(), 3);
        level.clone().hold().keep();
        level.stay();
        assert_eq!(level.told(), 1);
    }

    #[test]
    fn a_version_on_trial_says_nothing_new() {
        let level = Level::new(2);
        assert_eq!(level.told(), 1);
        level.clone().stay();
        assert_eq!(level.told(), 2);
    }
}
