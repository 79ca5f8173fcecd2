//! Agreement: the only way to change the state that all hosts share.
//!
//! [`Cluster::propose`] has a command decided by the leader, whichever host that is, and answers once it is applied on
//! this one; [`Cluster::read`] looks at the state in memory. openraft's types do not leave this folder.
//!
//! `node` is Raft's life on this host, `forward` the way of a proposal. Below them `log` and `writer` keep entries and
//! vote on the disk, `machine` feeds the state, `snapshots` keeps its copy; `encoding` is what the bytes mean.
//! To other hosts goes `transport`, from them comes `service`, and `wire` is what they say. `leading` is what only the
//! leader does: `membership` follows the state, `liveness` tells who is silent, by the `pulse`, `levels` what all understand, and `granting` knows of the leases that hosts
//! ask for by `renewing`. `introductions` helps a host that was away to know the others again. `founding` lets one go on without them. `outside` is what a simulation does in its
//! own way.
//!
//! Four modules keep load from causing a failover: `exchange` lets slow requests finish,
//! `heartbeats` bypass them, `pacing` holds API requests back for slow hosts, and `compaction`
//! bounds the log's size.

pub mod ciphers;
pub mod clocks;
pub mod listener;
pub mod metrics;
pub mod origin;
pub mod peers;
pub mod tls;
pub mod watch;

mod canvassing;
mod compaction;
mod encoding;
mod exchange;
mod forward;
mod founding;
mod granting;
mod heartbeats;
mod introductions;
mod journal;
mod leading;
mod levels;
mod liveness;
mod log;
mod log_loss;
mod machine;
mod membership;
mod node;
mod outside;
mod pacing;
mod pulse;
mod renewing;
mod request_body;
mod service;
mod snapshots;
mod suspending;
mod transport;
mod types;
mod wire;
mod writer;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use api::hosts::Voting;
use api::ids::HostId;
use api::{ApiError, ErrorCode};
use axum::Router;
use hostd_state::records::hosts::Peer;
use hostd_state::{Command, Meta, Outcome, Refused, State};
use tokio::sync::Semaphore;
use tokio::sync::watch::Receiver;

use self::node::{Node, Parts};
use self::suspending::SelfRenewal;
use self::types::Proposal;
use crate::peers::Peers;
use crate::watch::Changes;

pub use self::founding::{found, last_state};
pub use self::levels::LevelHold;
pub use self::log::OpenLogError;
pub use self::node::StartError;
pub use self::snapshots::SnapshotFileError;
pub use self::suspending::FailoverSuspension;

/// How this host takes part.
#[derive(Debug, Clone)]
pub struct ClusterConfig {
    /// Where log and snapshots lie; made when it is not there.
    pub dir: PathBuf,
    /// This host.
    pub host: HostId,
    /// How it begins if its log is empty.
    pub founding: Founding,
    /// How it speaks with the others.
    pub peers: Peers,
    /// How often a leader is heard.
    pub heartbeat: Duration,
    /// An election begins after at least this long without a leader.
    pub election_min: Duration,
    /// And at most this long.
    pub election_max: Duration,
    /// What this host understands: `hostd_state::apply::level::LEVEL`, or less in tests.
    pub level: u32,
    /// How long a host's lease is: for so long its VMs that could be started elsewhere run on without word from a leader. The same on all
    /// hosts of a cluster, and several times an election.
    pub lease: Duration,
}

/// How a host whose log is empty begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Founding {
    /// As a cluster of one.
    Alone,
    /// As a member of the cluster of these hosts: waits until its leader speaks.
    Joining(Vec<(HostId, Peer)>),
}

/// Why a command has no outcome.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// It was judged, and refused.
    #[error(transparent)]
    Refused(#[from] Refused),
    /// No leader, shutting down or overloaded: nothing was decided.
    #[error("the cluster is unavailable: {0}")]
    Unavailable(String),
    /// The outcome is unknown.
    #[error("timed out waiting for the cluster to commit the change")]
    Timeout,
    /// The log could not be written; this daemon ends.
    #[error("could not write the Raft log: {0}")]
    Storage(String),
}

impl From<ProposeError> for ApiError {
    fn from(error: ProposeError) -> Self {
        let message = error.to_string();
        match error {
            ProposeError::Refused(refused) => refused.into(),
            ProposeError::Unavailable(_) => {
                ApiError::new(ErrorCode::Unavailable, message, "try again in a moment")
            }
            ProposeError::Timeout => ApiError::new(
                ErrorCode::Timeout,
                message,
                "the outcome is unknown; retry with the same idempotency key",
            ),
            ProposeError::Storage(_) => ApiError::new(
                ErrorCode::Internal,
                message,
                "check the host's disk and log",
            ),
        }
    }
}

/// Most API requests under way at once, and as many of the host's own commands. More are refused.
const PROPOSALS_MAX: usize = 1024;

/// The handle on agreement and on the local state. Cheap to clone.
#[derive(Clone)]
pub struct Cluster {
    node: Node,
    state: Arc<RwLock<State>>,
    changes: Changes,
    lease: Receiver<u64>,
    vm_lease: Receiver<u64>,
    self_renewal: SelfRenewal,
    requests: Arc<Semaphore>,
    host_commands: Arc<Semaphore>,
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let revision = self.revision();
        f.debug_struct("Cluster")
            .field("revision", &revision)
            .finish_non_exhaustive()
    }
}

impl Cluster {
    /// Opens log and snapshots, rebuilds the state and takes part. Waits for no other host: the state may be old until a
    /// leader speaks. In a cluster of one, it has everything that was ever acknowledged when this returns.
    ///
    /// The others reach this host once [`Self::service`] is served by its [`Peers`].
    pub async fn start(config: ClusterConfig) -> Result<Self, StartError> {
        let (node, parts) = Node::start(&config).await?;
        Ok(Self::of(node, parts))
    }

    fn of(node: Node, parts: Parts) -> Self {
        Self {
            node,
            state: parts.state,
            changes: parts.changes,
            lease: parts.lease,
            vm_lease: parts.vm_lease,
            self_renewal: parts.self_renewal,
            requests: Arc::new(Semaphore::new(PROPOSALS_MAX)),
            host_commands: Arc::new(Semaphore::new(PROPOSALS_MAX)),
        }
    }

    /// Has a command agreed on and applied here. Gives its revision and outcome; both are on the disk.
    pub async fn propose(
        &self,
        meta: Meta,
        command: Command,
    ) -> Result<(u64, Outcome), ProposeError> {
        self.submit(meta, command, false).await
    }

    /// Like [`Self::propose`], without waiting for this host's earlier proposals, which it may
    /// overtake. It takes a log entry of its own, so it is only for what a paused guest waits for.
    pub async fn propose_urgently(
        &self,
        meta: Meta,
        command: Command,
    ) -> Result<(u64, Outcome), ProposeError> {
        self.submit(meta, command, true).await
    }

    async fn submit(
        &self,
        mut meta: Meta,
        command: Command,
        is_urgent: bool,
    ) -> Result<(u64, Outcome), ProposeError> {
        if let Some(now) = self.clocks().correction(outside::now()) {
            meta.at = now;
            meta.audit.iter_mut().for_each(|record| record.at = now);
        }
        self.read(|state| state.understood(&meta, &command))?;
        let proposal = Proposal { meta, command };
        let permits = match proposal.is_request() {
            true => &self.requests,
            false => &self.host_commands,
        };
        let _permit = permits.try_acquire().map_err(|_| {
            ProposeError::Unavailable(format!("{PROPOSALS_MAX} commands are already in progress"))
        })?;
        let (revision, judged) = self.node.submit(proposal, is_urgent).await?;
        Ok((revision, judged?))
    }

    /// The cluster's time, which dates every command. Compare the state's dates only with this.
    pub fn now(&self) -> api::units::Millis {
        self.clocks().now()
    }

    /// The other hosts' clocks.
    pub fn clocks(&self) -> &clocks::Clocks {
        &self.node.clocks
    }

    /// The version that runs here stays: it is no longer on trial. Until then the cluster uses nothing that only newer versions know.
    pub fn stay(&self) {
        self.node.stay();
    }

    /// Stops the cluster from raising its level, because this host may return to an older version.
    pub fn hold_level(&self) -> LevelHold {
        self.node.hold_level()
    }

    /// What other hosts ask of this one's Raft.
    pub fn service(&self) -> Router {
        self.node.service(self.state.clone())
    }

    /// Whether commands can be decided now, as far as this host can tell.
    pub fn is_ready(&self) -> bool {
        self.node.leader().is_some()
    }

    /// The host that leads, as far as this one knows.
    pub fn leader(&self) -> Option<HostId> {
        self.node.leader()
    }

    /// The host that does the leader's work outside Raft, which may need the cluster's storage and
    /// networks: the leader itself, or its delegate while a witness leads.
    pub fn coordinator(&self) -> Option<HostId> {
        let leader = self.leader()?;
        Some(self.read(|state| state.delegate_of(leader)))
    }

    /// Whether this host leads, and `host` has not answered it for two election timeouts. This is
    /// known well before the host is reported as unreachable, and may be true of a slow host.
    pub fn is_overdue(&self, host: HostId) -> bool {
        self.node.is_overdue(host)
    }

    /// The other hosts that answer this one now.
    pub async fn answering(&self) -> Vec<HostId> {
        self.node.answering().await
    }

    /// How each host takes part in agreement, as far as this one knows. Who is not among them does not yet.
    pub fn voting(&self) -> BTreeMap<HostId, Voting> {
        self.node.voting()
    }

    /// Whether `host` leads, or a quorum may need its vote, as far as this host knows.
    pub fn counts_on(&self, host: HostId) -> bool {
        self.node.counts_on(host)
    }

    /// Waits until the local state has everything that was acknowledged on any host before the call.
    pub async fn linearizable(&self) -> Result<(), ProposeError> {
        self.node.catch_up().await
    }

    /// Until when this host's VMs may run that have a lease, by `vmm::lease::now_ms`: if a state that is looked at after this still wants them
    /// here.
    pub fn lease(&self) -> Receiver<u64> {
        self.lease.clone()
    }

    /// Like [`Self::lease`], but also extended without quorum while this host's failover is
    /// suspended. It therefore allows VMs to run, but does not show that the state is recent.
    pub fn vm_lease(&self) -> Receiver<u64> {
        self.vm_lease.clone()
    }

    /// Looks at the state. Keep it short: commands wait meanwhile.
    pub fn read<R>(&self, look: impl FnOnce(&State) -> R) -> R {
        look(&self.state.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// The revision the local state has reached.
    pub fn revision(&self) -> u64 {
        self.changes.revision()
    }

    /// Waits until the local state has reached `revision`; `false` when it did not in time.
    pub async fn at_least(&self, revision: u64, timeout: Duration) -> bool {
        let mut told = self.watch();
        let reached = told.wait_for(|now| *now >= revision);
        matches!(tokio::time::timeout(timeout, reached).await, Ok(Ok(_)))
    }

    /// Told the revision after every applied command.
    pub fn watch(&self) -> Receiver<u64> {
        self.changes.watch()
    }

    /// Told after every command that may concern a reconciler, whose rounds read every VM.
    pub fn watch_resources(&self) -> Receiver<u64> {
        self.changes.watch_resources()
    }

    /// The recent changes.
    pub fn changes(&self) -> &Changes {
        &self.changes
    }

    /// Waits until this host's log or Raft has failed for good, and says why. The daemon must end then: nothing can be
    /// decided any more, and only a fresh start finds out what the disk has.
    pub async fn fatal(&self) -> String {
        self.node.fatal().await
    }

    /// Ends this host's part: what was acknowledged is on the disk, and the log is closed. Other handles find the
    /// cluster unavailable.
    pub async fn shutdown(self) {
        self.node.shutdown().await;
    }
}
