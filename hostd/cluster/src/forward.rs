//! From a proposal on any host to its answer: gathered into batches, decided by the leader, answered once applied here.
//!
//! ```text
//! propose ─► gather ─┬─ this host leads ──────► written here ──────────────────┬─► answered
//!                    └─ another one leads ────► sent to it, once ─► applied here ─┘
//! ```
//! What surely was not carried out is tried again within its time. What may have been is not: its outcome is unknown.

use std::time::Duration;

use api::ids::HostId;
use hostd_sys::tasks::spawn;
use openraft::ServerState;
use openraft::error::{ClientWriteError, Fatal, RaftError};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::ProposeError;
use super::encoding::log_id_decode;
use super::granting::Leases;
use super::heartbeats::Heartbeats;
use super::levels::Level;
use super::pacing::Pacing;
use super::pulse::Pulse;
use super::types::{Batch, Judged, LogId, Member, Proposal, Raft};
use super::wire::{self, Decided};
use crate::peers::{PeerError, Peers};
use crate::watch::Changes;

/// Most proposals in one entry of the log.
pub(super) const BATCH_MAX: usize = 256;
/// A batch of this many bytes takes no further proposal.
const BATCH_LEN_FULL: usize = 128 << 10;
/// Longest wait for a decision.
pub(super) const PROPOSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Between two looks at who leads.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// A proposal, and who waits for its answer.
pub(super) struct Waiting {
    pub(super) proposal: Proposal,
    /// The proposal's size in bytes.
    pub(super) len: usize,
    pub(super) answer: oneshot::Sender<Result<Judged, ProposeError>>,
    pub(super) since: Instant,
}

/// What a host asks of the leader, which answers with what the host must have seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ask {
    /// All that was acknowledged so far.
    Read,
    /// The same, and a lease for its VMs.
    Lease,
}

/// Finds the leader, be it this host or another, and has it decide.
#[derive(Clone)]
pub(super) struct Proposer {
    pub(super) me: HostId,
    pub(super) raft: Raft,
    pub(super) peers: Peers,
    pub(super) pulse: Pulse,
    pub(super) heartbeats: Heartbeats,
    pub(super) pacing: Pacing,
    pub(super) leases: Leases,
    pub(super) level: Level,
    pub(super) changes: Changes,
    pub(super) fatal: watch::Receiver<Option<String>>,
    /// A leader that is not heard, or hears nobody, for so long does not lead.
    pub(super) silence_max: Duration,
    /// Longest wait for a leader.
    pub(super) patience: Duration,
}

impl Proposer {
    /// Proposes what has gathered while the batch before was decided, until nobody can propose any more.
    pub(super) async fn gather(self, mut proposals: mpsc::Receiver<Waiting>) {
        while let Some(first) = proposals.recv().await {
            let mut len = first.len;
            let mut gathered = vec![first];
            while gathered.len() < BATCH_MAX
                && len < BATCH_LEN_FULL
                && let Ok(next) = proposals.try_recv()
            {
                len += next.len;
                gathered.push(next);
            }
            let deciding = spawn(self.clone().settle(gathered));
            // A call to a host that has lost its power ends after seconds. What comes later goes to the next leader meanwhile.
            tokio::select! {
                biased;
                _ = deciding => {}
                () = self.another_leads() => {}
            }
        }
    }

    /// Has a batch decided by whoever leads, and answers who waits. A leader is looked for as long as the first is patient.
    pub(super) async fn settle(self, mut waiting: Vec<Waiting>) {
        let Some(until) = waiting.first().map(|first| first.since + self.patience) else {
            return;
        };
        let decided = loop {
            let leader = match self.leader_by(until).await {
                Ok(leader) => leader,
                Err(error) => break Err(error),
            };
            // Who waits no longer was told that the outcome is unknown. Better that nothing comes of it than something
            // that nobody expects any more.
            waiting.retain(|waiting| !waiting.answer.is_closed());
            if waiting.is_empty() {
                return;
            }
            let batch = Batch::new(waiting.iter().map(|its| its.proposal.clone()).collect());
            let len: usize = waiting.iter().map(|its| its.len).sum();
            let decided = match leader == self.me {
                true => self.write(batch, len).await,
                false => Ok(self.forward(leader, &batch).await),
            };
            match decided {
                Ok(Decided::Judged(judged)) => break Ok(judged),
                Ok(Decided::Unknown) => break Err(ProposeError::Timeout),
                Ok(Decided::NotLeading) if Instant::now() >= until => break Err(no_leader()),
                Ok(Decided::NotLeading) => tokio::time::sleep(LOOK_EVERY).await,
                Err(error) => break Err(error),
            }
        };
        // Whoever does not wait any more does not want to know.
        match decided {
            Ok(judged) => {
                for (waiting, judged) in waiting.into_iter().zip(judged) {
                    let _ = waiting.answer.send(Ok(judged));
                }
            }
            Err(error) => {
                for waiting in waiting {
                    let _ = waiting.answer.send(Err(error.clone()));
                }
            }
        }
    }

    /// Waits until another host leads than the one that did, or the next that does.
    async fn another_leads(&self) {
        let mut metrics = self.raft.metrics();
        let mut led = None;
        loop {
            let leads = metrics.borrow_and_update().current_leader;
            if led.is_some() && leads.is_some() && leads != led {
                return;
            }
            led = leads.or(led);
            if metrics.changed().await.is_err() {
                // Raft has ended, and with it every decision.
                return std::future::pending().await;
            }
        }
    }

    /// Who leads, as far as this host can tell.
    pub(super) fn leader(&self) -> Option<HostId> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let leader = HostId::from(metrics.current_leader?);
        let heard = match leader == self.me {
            true => {
                let membership = metrics.membership_config.membership();
                metrics.state == ServerState::Leader && self.heartbeats.has_quorum(membership)
            }
            false => self.pulse.led_within(self.silence_max),
        };
        heard.then_some(leader)
    }

    /// Waits until somebody leads.
    async fn leader_by(&self, until: Instant) -> Result<HostId, ProposeError> {
        let mut metrics = self.raft.metrics();
        loop {
            if let Some(leader) = self.leader() {
                return Ok(leader);
            }
            if let Err(fatal) = &metrics.borrow_and_update().running_state {
                return Err(self.ended(fatal.clone()));
            }
            if Instant::now() >= until {
                return Err(no_leader());
            }
            // That a leader is heard changes nothing in the metrics.
            if let Ok(Err(_)) = tokio::time::timeout(LOOK_EVERY, metrics.changed()).await {
                return Err(self.ended(Fatal::Stopped));
            }
        }
    }

    /// Has a batch of `len` bytes decided by this host as the leader. An error means that Raft has
    /// ended here.
    pub(super) async fn write(&self, batch: Batch, len: usize) -> Result<Decided, ProposeError> {
        let logged = batch.logged.clone();
        let has_requests = batch.proposals.iter().any(Proposal::is_request);
        let writing = async move {
            if has_requests {
                self.pacing.admit(len).await;
            }
            self.raft.client_write(batch).await
        };
        match tokio::time::timeout(PROPOSE_TIMEOUT, writing).await {
            Err(_) => Ok(Decided::Unknown),
            Ok(Ok(response)) => Ok(Decided::Judged(response.data.0)),
            Ok(Err(RaftError::Fatal(fatal))) => match self.ended(fatal) {
                ProposeError::Unavailable(_) if logged.is_marked() => Ok(Decided::Unknown),
                error => Err(error),
            },
            Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))))
                if !logged.is_marked() =>
            {
                Ok(Decided::NotLeading)
            }
            Ok(Err(RaftError::APIError(_))) => Ok(Decided::Unknown),
        }
    }

    /// Has a batch decided by the leader, and waits until this host has applied it, too.
    async fn forward(&self, leader: HostId, batch: &Batch) -> Decided {
        let Ok(body) = wire::batch_encode(batch) else {
            return Decided::Unknown;
        };
        let until = Instant::now() + PROPOSE_TIMEOUT;
        let asking = self.peers.call(leader, wire::PROPOSE, body.into());
        // A leader whose disk hangs never answers, and later proposals queue behind this batch.
        let replaced = async {
            self.another_leads().await;
            tokio::time::sleep(self.silence_max).await;
        };
        let reply = tokio::select! {
            biased;
            reply = timeout_at(until, asking) => reply,
            () = replaced => return Decided::Unknown,
        };
        let reply = match reply {
            Ok(Ok(reply)) => reply,
            Ok(Err(PeerError::Broken { .. })) | Err(_) => return Decided::Unknown,
            // It was not sent, or refused before anything was written.
            Ok(Err(error)) => {
                tracing::debug!(%leader, %error, "could not forward proposals to the leader");
                return Decided::NotLeading;
            }
        };
        let decided = api::json::from_slice(&reply).unwrap_or(Decided::Unknown);
        if let Decided::Judged(judged) = &decided {
            let last = judged.iter().map(|(revision, _)| *revision).max();
            let mut applied = self.changes.watch();
            let applied = applied.wait_for(|now| Some(*now) >= last);
            if !matches!(timeout_at(until, applied).await, Ok(Ok(_))) {
                return Decided::Unknown;
            }
        }
        decided
    }

    /// Waits until this host has applied everything that was acknowledged anywhere before the call.
    pub(super) async fn catch_up(&self, within: Duration) -> Result<(), ProposeError> {
        let entry = self.ask(Ask::Read, within).await?;
        match has_seen(&self.raft, entry, Some(within)).await {
            true => Ok(()),
            false => Err(ProposeError::Unavailable(
                "this host is still catching up with the cluster".to_owned(),
            )),
        }
    }

    /// Asks the leader, and returns the entry that this host must apply before it relies on the
    /// answer.
    pub(super) async fn ask(&self, ask: Ask, within: Duration) -> Result<LogId, ProposeError> {
        let until = Instant::now() + within;
        loop {
            let leader = self.leader_by(until).await?;
            let from = match leader == self.me {
                true => self.answer(self.me, ask).await,
                false => {
                    let (path, body) = match ask {
                        Ask::Read => (wire::READ, Ok(Vec::new())),
                        Ask::Lease => (wire::LEASE, wire::lease_ask_encode(self.level.told())),
                    };
                    let asking = self
                        .peers
                        .call(leader, path, body.unwrap_or_default().into());
                    // Asking twice does no harm: nobody waits for a leader that has a successor.
                    let reply = tokio::select! {
                        biased;
                        reply = asking => reply.ok(),
                        () = self.another_leads() => None,
                        () = sleep_until(until) => None,
                    };
                    reply.and_then(|reply| log_id_decode(&reply).ok())
                }
            };
            match from {
                Some(entry) => return Ok(entry),
                None if Instant::now() >= until => return Err(no_leader()),
                None => tokio::time::sleep(LOOK_EVERY).await,
            }
        }
    }

    /// The entry that a host must have seen, if this one leads: a quorum confirms it, after a lease was noted and not before.
    pub(super) async fn answer(&self, host: HostId, ask: Ask) -> Option<LogId> {
        if ask == Ask::Lease && !self.leases.asked(host) {
            return None;
        }
        self.heartbeats.confirm(&self.raft).await
    }

    /// Raft has stopped: by itself, or because it was told to.
    fn ended(&self, fatal: Fatal<Member>) -> ProposeError {
        match (fatal, self.fatal.borrow().as_ref()) {
            (Fatal::StorageError(error), _) => ProposeError::Storage(error.to_string()),
            (_, Some(reason)) => ProposeError::Storage(reason.clone()),
            (error, None) => ProposeError::Unavailable(error.to_string()),
        }
    }
}

/// Waits until this host has applied that entry, or one of a later leader: what is before the entry in any log is applied then, or never will
/// be. Its index alone says nothing: the entry may be lost with its leader, and an older one from another log take its place.
pub(super) async fn has_seen(raft: &Raft, entry: LogId, within: Option<Duration>) -> bool {
    let seen = raft.wait(within);
    let seen = seen.metrics(|now| now.last_applied >= Some(entry), "has seen the entry");
    seen.await.is_ok()
}

fn no_leader() -> ProposeError {
    ProposeError::Unavailable("no leader has quorum".to_owned())
}
