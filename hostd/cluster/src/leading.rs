//! What the leader does beside deciding: keeps Raft's membership as the state wants it, says who is silent, takes the VMs away from who
//! is lost, and has the state see that time passes.

use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use api::ids::HostId;
use hostd_state::transitions::hosts::suspensions::SuspensionChange;
use hostd_state::{Command, Meta, State};
use hostd_sys::background;
use openraft::ServerState;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::forward::PROPOSE_TIMEOUT;
use super::granting::Leases;
use super::levels::Level;
use super::node::Node;
use super::pulse::Pulse;
use super::suspending::Expiry;
use super::types::{Batch, Metrics, Proposal, Raft};
use super::{levels, liveness, membership};

/// The leader's rounds on this host; whoever does not lead lets them pass.
pub(super) struct Rounds {
    pub(super) me: HostId,
    pub(super) node: Node,
    pub(super) raft: Raft,
    pub(super) state: Arc<RwLock<State>>,
    pub(super) pulse: Pulse,
    pub(super) leases: Leases,
    pub(super) level: Level,
    pub(super) every: Duration,
    /// A host that has not answered for so long is silent.
    pub(super) silent_after: Duration,
}

impl Rounds {
    /// Goes round until told to end.
    pub(super) async fn run(self, ended: CancellationToken) {
        let mut since = None;
        let mut expiry = Expiry::default();
        loop {
            tokio::select! {
                () = ended.cancelled() => return,
                () = background::next_pass(self.every) => {}
            }
            let expired =
                expiry.expired(&self.state.read().unwrap_or_else(PoisonError::into_inner));
            let metrics = self.raft.metrics().borrow().clone();
            if !leads(&metrics) {
                since = None;
                continue;
            }
            let since = *since.get_or_insert_with(Instant::now);
            tokio::select! {
                () = ended.cancelled() => return,
                () = self.round(&metrics, since, expired) => {}
            }
        }
    }

    async fn round(&self, metrics: &Metrics, since: Instant, expired: Vec<Uuid>) {
        let term = metrics.current_term;
        // Without quorum no host can renew its lease, the leader included. That time counts as a
        // stall of the leader, not as the hosts' silence.
        let has_quorum = self.node.leader() == Some(self.me);
        if has_quorum {
            self.leases.lead(term);
        }
        let (news, change, mut leased, is_due, level) = {
            let state = self.state.read().unwrap_or_else(PoisonError::into_inner);
            let news = liveness::news(self.me, &state, &self.pulse, since, self.silent_after);
            let change = membership::due(self.me, metrics, &state);
            let now = self.node.clocks.now();
            let own = self.level.told();
            let level = levels::due(self.me, own, &self.pulse, &state, since);
            let mut leased = state.hosts_with_leases();
            leased.retain(|host| !state.is_failover_suspended(*host));
            (news, change, leased, state.is_due(now), level)
        };
        leased.append(&mut self.leases.taken());
        for host in leased {
            if has_quorum && self.leases.take(term, host) {
                self.lose(term, host).await;
            }
        }
        for id in expired {
            tracing::info!(%id, "a failover suspension has expired");
            let change = SuspensionChange::End { id };
            self.tell(Command::FailoverSuspension { change }).await;
        }
        if let Some(change) = change {
            membership::perform(&self.raft, change).await;
        }
        for command in news {
            tracing::info!(news = ?command, "host reachability changed");
            self.tell(command).await;
        }
        if is_due {
            // That is no news, but it has a time.
            self.tell(Command::HostHeard { host: self.me }).await;
        }
        if let Some(level) = level {
            tracing::info!(level, "raising the cluster level: all hosts support it");
            self.tell(Command::LevelRaise { level }).await;
        }
    }

    async fn tell(&self, command: Command) {
        let told = Proposal {
            meta: Meta::host(self.node.clocks.now()),
            command,
        };
        if let Err(error) = self.node.propose(told).await {
            background::failed(&error);
            tracing::warn!(%error, "could not commit a host status update");
        }
    }
}

impl Rounds {
    /// Has it agreed on that the host's VMs go elsewhere. Written to this host's own log and by nobody else: what it knows of leases is worth
    /// nothing to another leader, nor to itself in another term.
    async fn lose(&self, term: u64, host: HostId) {
        tracing::warn!(%host, "host lost: all its VM leases have expired");
        let lost = Proposal {
            meta: Meta::host(self.node.clocks.now()),
            command: Command::HostLost { host, term },
        };
        let writing = self.raft.client_write(Batch::new(vec![lost]));
        match tokio::time::timeout(PROPOSE_TIMEOUT, writing).await {
            Ok(Ok(_)) => self.leases.settled(term, host),
            Ok(Err(error)) => {
                background::failed(&error);
                tracing::warn!(%error, "could not commit the host failure");
            }
            Err(_) => {
                background::failed(&"the host failure is not committed yet");
                tracing::warn!("the host failure is not committed yet");
            }
        }
    }
}

/// Whether this host leads and its state has everything that was agreed on before it did.
fn leads(metrics: &Metrics) -> bool {
    let applied = metrics.last_applied.map(|id| id.leader_id);
    // openraft may have had another leader in the same term.
    let own = applied.is_some_and(|by| by.term == metrics.current_term && by.node_id == metrics.id);
    metrics.state == ServerState::Leader && own
}
