//! Raft's messages to other hosts. What comes of them on the other side is in `service`.
//!
//! Whoever does not answer is unreachable: openraft backs off after exactly that error, and retries any other at once.

use std::error::Error;

use api::ids::HostId;
use bytes::Bytes;
use openraft::error::{
    InstallSnapshotError, RPCError, RaftError, RemoteError, SnapshotMismatch, Unreachable,
};
use openraft::network::{RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use openraft::{BasicNode, SnapshotSegmentId};

use super::exchange::Exchange;
use super::heartbeats::Heartbeats;
use super::log::Log;
use super::pulse::Pulse;
use super::types::{Member, TypeConfig};
use super::wire::{self, PartTaken};
use crate::peers::{Peers, SHORT_CALL_LEN_MAX};

/// Bytes of entries in a request to a member that may be unreachable or may reject them.
const PROBE_LEN_MAX: usize = SHORT_CALL_LEN_MAX / 2;

/// Reaches all members.
pub(super) struct Transport {
    pub(super) log: Log,
    pub(super) peers: Peers,
    pub(super) pulse: Pulse,
    pub(super) heartbeats: Heartbeats,
}

/// Reaches one of them.
pub(super) struct Link {
    host: HostId,
    log: Log,
    peers: Peers,
    pulse: Pulse,
    heartbeats: Heartbeats,
    /// Whether the last request succeeded.
    is_in_step: bool,
    /// The requests in flight. openraft sends empty ones between its retries of one with entries.
    with_entries: Option<Exchange>,
    without_entries: Option<Exchange>,
    /// The highest log index that the member has acknowledged over this link.
    acknowledged: Option<u64>,
}

impl RaftNetworkFactory<TypeConfig> for Transport {
    type Network = Link;

    /// Where a member is reached is in the agreed state, and may change: not in Raft's membership.
    async fn new_client(&mut self, member: Member, _: &BasicNode) -> Link {
        Link {
            host: member.into(),
            log: self.log.clone(),
            peers: self.peers.clone(),
            pulse: self.pulse.clone(),
            heartbeats: self.heartbeats.clone(),
            is_in_step: false,
            with_entries: None,
            without_entries: None,
            acknowledged: None,
        }
    }
}

fn unreachable(error: impl Error + 'static) -> Unreachable {
    Unreachable::new(&error)
}

impl Link {
    async fn call(&self, path: &str, body: Vec<u8>) -> Result<Bytes, Unreachable> {
        let reply = self.peers.call(self.host, path, body.into()).await;
        let reply = reply.map_err(unreachable)?;
        self.pulse.answered(self.host);
        Ok(reply)
    }
}

type Refusal<E> = RPCError<Member, BasicNode, E>;

impl RaftNetwork<TypeConfig> for Link {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<AppendEntriesResponse<Member>, Refusal<RaftError<Member>>> {
        let wanted = request.entries.last().map(|entry| entry.log_id);
        let len_max = match self.is_in_step {
            // The log limits what openraft reads for one request.
            true => usize::MAX,
            false => PROBE_LEN_MAX,
        };
        let slot = match wanted {
            Some(_) => &mut self.with_entries,
            None => &mut self.without_entries,
        };
        let exchange = match slot.take().filter(|earlier| earlier.serves(&request)) {
            Some(earlier) => earlier,
            None => Exchange::start(self.host, &self.log, &self.heartbeats, &request, len_max)
                .map_err(unreachable)?,
        };
        let last_sent = exchange.last;
        // If openraft drops this future here, its retry finds the exchange in the slot.
        let answer = slot.insert(exchange).reply().await;
        *slot = None;
        self.is_in_step = matches!(answer, Ok(AppendEntriesResponse::Success));
        let answer = answer?;
        let previous = request.prev_log_id.map(|id| id.index);
        match answer {
            AppendEntriesResponse::Success => {
                let last = last_sent.map(|id| id.index).or(previous);
                self.acknowledged = self.acknowledged.max(last);
            }
            AppendEntriesResponse::Conflict
                if previous.is_some() && previous <= self.acknowledged =>
            {
                self.acknowledged = None;
                self.peers.log_losses().record(self.host);
            }
            _ => {}
        }
        Ok(match answer {
            AppendEntriesResponse::Success if last_sent != wanted => {
                AppendEntriesResponse::PartialSuccess(last_sent)
            }
            answer => answer,
        })
    }

    async fn install_snapshot(
        &mut self,
        request: InstallSnapshotRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<InstallSnapshotResponse<Member>, Refusal<RaftError<Member, InstallSnapshotError>>>
    {
        let body = wire::part_encode(&request).map_err(unreachable)?;
        let sending = self.call(wire::SNAPSHOT, body);
        let sending = self.heartbeats.during(self.host, request.vote, sending);
        let reply = sending.await?;
        match wire::part_taken_decode(&reply).map_err(unreachable)? {
            PartTaken::Vote(vote) => Ok(InstallSnapshotResponse { vote }),
            PartTaken::FromStart => {
                let segment = |offset| SnapshotSegmentId {
                    id: request.meta.snapshot_id.clone(),
                    offset,
                };
                let mismatch = InstallSnapshotError::SnapshotMismatch(SnapshotMismatch {
                    expect: segment(0),
                    got: segment(request.offset),
                });
                let refused = RaftError::APIError(mismatch);
                Err(RemoteError::new(self.host.into(), refused).into())
            }
        }
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Member>,
        _: RPCOption,
    ) -> Result<VoteResponse<Member>, Refusal<RaftError<Member>>> {
        let body = wire::ballot_encode(&request).map_err(unreachable)?;
        let reply = self.call(wire::VOTE, body).await?;
        Ok(wire::counted_decode(&reply).map_err(unreachable)?)
    }
}
