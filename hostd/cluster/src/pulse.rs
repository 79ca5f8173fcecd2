//! When hosts were last heard: what Raft does not tell.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use api::ids::HostId;
use tokio::time::Instant;

/// Clones share what they know.
#[derive(Debug, Clone, Default)]
pub(super) struct Pulse(Arc<Mutex<Heard>>);

#[derive(Debug, Default)]
struct Heard {
    /// Answers to what this host asked as a leader.
    answers: BTreeMap<HostId, Instant>,
    /// When this host sent the newest request in which each host accepted it as the leader.
    followers: BTreeMap<HostId, Instant>,
    /// The last word of a leader to this host.
    leader: Option<Instant>,
    /// What each host says it understands.
    levels: BTreeMap<HostId, (Instant, u32)>,
}

impl Pulse {
    fn heard(&self) -> MutexGuard<'_, Heard> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A host has answered.
    pub(super) fn answered(&self, host: HostId) {
        self.heard().answers.insert(host, Instant::now());
    }

    /// When a host has last answered.
    pub(super) fn last_answer(&self, host: HostId) -> Option<Instant> {
        self.heard().answers.get(&host).copied()
    }

    /// A host has accepted this one as the leader, in reply to a request that left at `sent`.
    pub(super) fn followed(&self, host: HostId, sent: Instant) {
        let mut heard = self.heard();
        let newest = heard.followers.entry(host).or_insert(sent);
        *newest = sent.max(*newest);
    }

    /// Whether a host has accepted this one as the leader in a request that left within `time`.
    pub(super) fn follows(&self, host: HostId, time: Duration) -> bool {
        let sent = self.heard().followers.get(&host).copied();
        sent.is_some_and(|sent| sent.elapsed() < time)
    }

    /// A host says what it understands (`hostd_state::apply::level`).
    pub(super) fn understands(&self, host: HostId, level: u32) {
        let told = (Instant::now(), level);
        self.heard().levels.insert(host, told);
    }

    /// What a host has last said that it understands, and when.
    pub(super) fn level(&self, host: HostId) -> Option<(Instant, u32)> {
        self.heard().levels.get(&host).copied()
    }

    /// A leader has spoken to this host.
    pub(super) fn led(&self) {
        self.heard().leader = Some(Instant::now());
    }

    /// Whether a leader has spoken to this host within this time.
    pub(super) fn led_within(&self, time: Duration) -> bool {
        self.heard().leader.is_some_and(|at| at.elapsed() < time)
    }
}
