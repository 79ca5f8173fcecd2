//! Slows API requests down to the pace of the slowest host that has leased VMs.
//!
//! A quorum can commit faster than one follower receives. That follower must apply the committed
//! entries before it extends its lease, so a sustained flood would pause its VMs. The same limit
//! bounds how many bytes precede a host's own command in the log.

use std::collections::BTreeSet;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use api::ids::HostId;
use hostd_state::State;
use tokio::sync::Mutex;

use super::log::LogStatus;
use super::pulse::Pulse;
use super::types::{Metrics, Raft};

/// Bytes of requests that the leader writes before it waits for its followers.
const WINDOW_LEN: usize = 256 << 10;

/// The leader's admission of requests to its log. Clones share the window.
#[derive(Clone)]
pub(super) struct Pacing {
    pub(super) raft: Raft,
    pub(super) log: LogStatus,
    pub(super) pulse: Pulse,
    pub(super) state: Arc<RwLock<State>>,
    /// A host that has not answered for this long is not waited for.
    pub(super) silence_max: Duration,
    /// The longest wait per window, so that one stuck host cannot stop all requests.
    pub(super) wait_max: Duration,
    /// Bytes in the current window. The lock is also the queue of the waiting batches.
    pub(super) admitted_len: Arc<Mutex<usize>>,
}

impl Pacing {
    /// Waits until a batch of `len` bytes may be written.
    pub(super) async fn admit(&self, len: usize) {
        let mut admitted_len = self.admitted_len.lock().await;
        if *admitted_len >= WINDOW_LEN {
            let replicated = tokio::time::timeout(self.wait_max, self.replicated()).await;
            if replicated.is_err() {
                tracing::warn!("a host with leased VMs is falling behind the Raft log");
            }
            *admitted_len = 0;
        }
        *admitted_len += len;
    }

    /// Waits until the responsive hosts with leased VMs have the log as it is now.
    async fn replicated(&self) {
        // Raft handles messages in order, so the batches admitted before are in the log after this.
        if self.raft.with_raft_state(|_| ()).await.is_err() {
            return;
        }
        let last = self.log.last_index();
        let hosts = self.hosts_with_leases();
        let mut metrics = self.raft.metrics();
        // Raft reports its metrics at every tick, so a host's silence is noticed too.
        let _ = metrics.wait_for(|now| !self.lags(now, &hosts, last)).await;
    }

    fn hosts_with_leases(&self) -> BTreeSet<HostId> {
        let state = self.state.read().unwrap_or_else(PoisonError::into_inner);
        state.hosts_with_leases()
    }

    /// Whether one of the hosts answers, but lacks the entry at index `last`.
    fn lags(&self, metrics: &Metrics, hosts: &BTreeSet<HostId>, last: Option<u64>) -> bool {
        let mut members = metrics.replication.iter().flatten();
        members.any(|(member, matched)| {
            let host = HostId::from(*member);
            let answered = self.pulse.last_answer(host);
            hosts.contains(&host)
                && matched.map(|id| id.index) < last
                && answered.is_some_and(|at| at.elapsed() < self.silence_max)
        })
    }
}
