//! Heartbeats that do not wait for log entries, and the leader's quorum check.
//!
//! openraft sends a member nothing else while entries are in flight, and a follower's Raft task
//! handles no message while it flushes its log. So the leader sends an AppendEntries request that
//! has only its vote, and the follower answers from the vote in its log.
//!
//! A stalled disk stops heartbeats on either side, so that such a host is still replaced.

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use api::ids::HostId;
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use hostd_sys::tasks::spawn;
use openraft::ServerState;
use openraft::error::Unreachable;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use super::canvassing::{is_majority, voter_sets};
use super::log::LogStatus;
use super::pulse::Pulse;
use super::types::{LogId, Member, Membership, Raft, TypeConfig, Vote};
use super::wire;
use crate::peers::Peers;

/// A member's reply to an AppendEntries request.
pub(super) type Appended = Result<AppendEntriesResponse<Member>, Unreachable>;

/// Sends and answers heartbeats for this host.
#[derive(Clone)]
pub(super) struct Heartbeats {
    pub(super) me: HostId,
    pub(super) peers: Peers,
    pub(super) pulse: Pulse,
    pub(super) log: LogStatus,
    pub(super) interval: Duration,
    /// How long a reply counts after its request was sent. A leader whose disk stalls for as long
    /// sends no heartbeats.
    pub(super) silence_max: Duration,
    /// A follower whose disk stalls for this long leaves heartbeats to its blocked Raft task.
    pub(super) follower_stall_max: Duration,
}

impl Heartbeats {
    /// Whether a quorum has recently accepted this host as the leader. Grants nothing: leases and
    /// linearizable reads use [`Self::confirm`].
    pub(super) fn has_quorum(&self, membership: &Membership) -> bool {
        let voters = voter_sets(membership);
        let mut hosts: BTreeSet<HostId> = voters.iter().flatten().copied().collect();
        hosts.retain(|host| *host == self.me || self.pulse.follows(*host, self.silence_max));
        is_majority(&voters, &hosts)
    }

    /// Returns the last committed entry, if a quorum accepts this host as the leader after the call
    /// began. This is Raft's ReadIndex (Ongaro's thesis, §6.4). openraft's own gives up after one
    /// heartbeat interval, and waits for the disks on both sides.
    pub(super) async fn confirm(&self, raft: &Raft) -> Option<LogId> {
        let me = Member::from(self.me);
        let leading = raft.with_raft_state(move |state| {
            let vote = *state.vote_ref();
            let is_own = vote.committed && vote.leader_id.node_id == me;
            let leads = is_own && state.server_state == ServerState::Leader;
            // Until an entry of its own commits, a leader does not know all that is committed.
            let entry = state
                .committed
                .filter(|id| id.leader_id == vote.leader_id)?;
            let voters = voter_sets(state.membership_state.effective().membership());
            leads.then_some((vote, entry, voters))
        });
        let (vote, entry, voters) = leading.await.ok()??;
        let mut others: BTreeSet<HostId> = voters.iter().flatten().copied().collect();
        others.remove(&self.me);
        let send = |host: HostId| self.send(host, vote);
        let mut replies: FuturesUnordered<_> = others.into_iter().map(send).collect();
        let mut confirmed = BTreeSet::from([self.me]);
        while !is_majority(&voters, &confirmed) {
            let Some(reply) = replies.next().await else {
                tracing::debug!("the leader could not confirm its quorum");
                return None;
            };
            confirmed.extend(reply.ok().flatten());
        }
        Some(entry)
    }

    /// Runs `call` to its end, and sends the host a heartbeat at each interval meanwhile.
    pub(super) async fn during<T>(
        &self,
        host: HostId,
        vote: Vote,
        call: impl Future<Output = T>,
    ) -> T {
        let mut call = pin!(call);
        loop {
            if let Ok(result) = timeout(self.interval, call.as_mut()).await {
                return result;
            }
            drop(self.send(host, vote));
        }
    }

    /// Sends an encoded AppendEntries request, and records the reply in the pulse.
    pub(super) async fn append(&self, host: HostId, body: Bytes) -> Appended {
        let sent = Instant::now();
        let reply = self.peers.call(host, wire::APPEND, body).await;
        let reply = reply.map_err(|error| Unreachable::new(&error))?;
        self.pulse.answered(host);
        let reply = wire::appended_decode(&reply).map_err(|error| Unreachable::new(&error))?;
        if !matches!(reply, AppendEntriesResponse::HigherVote(_)) {
            self.pulse.followed(host, sent);
        }
        Ok(reply)
    }

    /// Whether the request is a heartbeat that this follower can accept without its Raft task.
    pub(super) fn accepts(&self, request: &AppendEntriesRequest<TypeConfig>) -> bool {
        request.entries.is_empty()
            && request.prev_log_id.is_none()
            && request.leader_commit.is_none()
            && self.log.upholds(request.vote, self.follower_stall_max)
    }

    /// Sends one heartbeat. The task returns the host if that accepts the vote in time.
    fn send(&self, host: HostId, vote: Vote) -> JoinHandle<Option<HostId>> {
        let this = self.clone();
        spawn(async move {
            if !this.log.upholds(vote, this.silence_max) {
                return None;
            }
            let body = wire::heartbeat_encode(&vote).ok()?;
            let reply = timeout(this.silence_max, this.append(host, body.into())).await;
            matches!(reply, Ok(Ok(AppendEntriesResponse::Success))).then_some(host)
        })
    }
}
