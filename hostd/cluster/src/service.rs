//! What other hosts ask of Raft on this one: the other end of `transport` and `forward`.
//!
//! They have proved who they are, and speak for themselves only. What does not parse is refused; lengths are bounded.

use std::io::Cursor;
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use api::ids::HostId;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::StatusCode;
use axum::routing::post;
use axum::{Extension, Json, Router};
use bytes::Bytes;
use openraft::error::{Fatal, RaftError};
use openraft::raft::{AppendEntriesResponse, InstallSnapshotRequest};

use super::ProposeError;
use super::encoding::{DecodeError, log_id_encode};
use super::forward::{Ask, Proposer};
use super::levels::TooOld;
use super::outside;
use super::types::{Member, Raft, Snapshot, SnapshotMeta, TypeConfig, Vote};
use super::wire::{self, Decided, PartTaken};
use crate::origin::Origin;
use crate::peers::Introduction;

/// Longest message: a batch of the longest commands there are.
const MESSAGE_LEN_MAX: usize = 80 << 20;
/// Longest snapshot that is taken: some 100,000 VMs.
const SNAPSHOT_LEN_MAX: usize = 1 << 30;

/// Raft on this host, for the others.
pub(super) struct Service {
    pub(super) proposer: Proposer,
    pub(super) state: Arc<RwLock<hostd_state::State>>,
    pub(super) arriving: Mutex<Option<Arriving>>,
}

/// A snapshot of which the first part is here.
pub(super) struct Arriving {
    from: Vote,
    meta: SnapshotMeta,
    bytes: Vec<u8>,
}

type Reply = Result<Vec<u8>, StatusCode>;

pub(super) fn router(service: Service) -> Router {
    Router::new()
        .route(wire::APPEND, post(append))
        .route(wire::VOTE, post(vote))
        .route(wire::SNAPSHOT, post(snapshot))
        .route(wire::PROPOSE, post(propose))
        .route(wire::READ, post(read))
        .route(wire::LEASE, post(lease))
        .route(wire::MEMBERS, post(members))
        .route(wire::LED, post(led))
        .layer(DefaultBodyLimit::max(MESSAGE_LEN_MAX))
        .with_state(Arc::new(service))
}

fn malformed(error: DecodeError) -> StatusCode {
    tracing::warn!(%error, "could not parse a message from another host");
    StatusCode::BAD_REQUEST
}

fn too_old(error: TooOld) -> StatusCode {
    tracing::error!(%error, "this host's version is too old to replicate the cluster state");
    StatusCode::CONFLICT
}

fn unwritten(error: serde_json::Error) -> StatusCode {
    tracing::error!(%error, "could not encode a response");
    StatusCode::INTERNAL_SERVER_ERROR
}

fn ended<E>(_: E) -> StatusCode {
    StatusCode::SERVICE_UNAVAILABLE
}

/// A host votes and leads in its own name.
fn own(from: Origin, vote: &Vote) -> Result<(), StatusCode> {
    match from {
        Origin::Peer(host) if vote.leader_id.node_id == Member::from(host) => Ok(()),
        _ => Err(StatusCode::FORBIDDEN),
    }
}

async fn append(
    State(service): State<Arc<Service>>,
    Extension(from): Extension<Origin>,
    body: Bytes,
) -> Reply {
    let request = wire::append_decode(&body).map_err(malformed)?;
    own(from, &request.vote)?;
    let level = &service.proposer.level;
    level.takes(&request.entries).map_err(too_old)?;
    let raft = &service.proposer.raft;
    let is_running = raft.metrics().borrow().running_state.is_ok();
    let answer = match is_running && service.proposer.heartbeats.accepts(&request) {
        true => AppendEntriesResponse::Success,
        false => raft.append_entries(request).await.map_err(ended)?,
    };
    if !matches!(answer, AppendEntriesResponse::HigherVote(_)) {
        service.proposer.pulse.led();
    }
    wire::appended_encode(&answer).map_err(unwritten)
}

async fn vote(
    State(service): State<Arc<Service>>,
    Extension(from): Extension<Origin>,
    body: Bytes,
) -> Reply {
    let request = wire::ballot_decode(&body).map_err(malformed)?;
    own(from, &request.vote)?;
    let raft = &service.proposer.raft;
    let answer = raft.vote(request).await.map_err(ended)?;
    wire::counted_encode(&answer).map_err(unwritten)
}

async fn snapshot(
    State(service): State<Arc<Service>>,
    Extension(from): Extension<Origin>,
    body: Bytes,
) -> Reply {
    let part = wire::part_decode(&body).map_err(malformed)?;
    own(from, &part.vote)?;
    let taken = service.take(part).await?;
    wire::part_taken_encode(&taken).map_err(unwritten)
}

async fn propose(
    State(service): State<Arc<Service>>,
    body: Bytes,
) -> Result<Json<Decided>, StatusCode> {
    let batch = wire::batch_decode(&body).map_err(malformed)?;
    match service.proposer.write(batch, body.len()).await {
        Ok(decided) => Ok(Json(decided)),
        // Nothing was written.
        Err(ProposeError::Unavailable(_)) => Err(StatusCode::SERVICE_UNAVAILABLE),
        Err(_) => Ok(Json(Decided::Unknown)),
    }
}

async fn read(State(service): State<Arc<Service>>, Extension(from): Extension<Origin>) -> Reply {
    answer(&service, from, Ask::Read).await
}

async fn lease(
    State(service): State<Arc<Service>>,
    Extension(from): Extension<Origin>,
    body: Bytes,
) -> Reply {
    let level = wire::lease_ask_decode(&body).map_err(malformed)?;
    if let Origin::Peer(host) = from {
        service.proposer.pulse.understands(host, level);
    }
    answer(&service, from, Ask::Lease).await
}

async fn answer(service: &Service, from: Origin, ask: Ask) -> Reply {
    let Origin::Peer(host) = from else {
        return Err(StatusCode::FORBIDDEN);
    };
    let answer = service.proposer.answer(host, ask).await;
    let entry = answer.ok_or(StatusCode::SERVICE_UNAVAILABLE)?;
    log_id_encode(&entry).map_err(unwritten)
}

async fn members(State(service): State<Arc<Service>>) -> Json<Introduction> {
    let state = service.state.read().unwrap_or_else(PoisonError::into_inner);
    let members = state
        .hosts()
        .filter_map(|host| Some((host.id, host.peer.clone()?)));
    Json(Introduction {
        members: members.collect::<Vec<(HostId, _)>>(),
        revision: Some(state.revision()),
    })
}

/// Whether this host hears a leader, or leads.
async fn led(State(service): State<Arc<Service>>) -> Json<bool> {
    Json(service.proposer.leader().is_some())
}

impl Service {
    /// Takes a part of a snapshot, and installs it when it is whole.
    async fn take(
        &self,
        part: InstallSnapshotRequest<TypeConfig>,
    ) -> Result<PartTaken, StatusCode> {
        let raft: &Raft = &self.proposer.raft;
        let mine = raft.with_raft_state(|state| *state.vote_ref()).await;
        let mine: Vote = mine.map_err(ended::<Fatal<Member>>)?;
        if part.vote < mine {
            return Ok(PartTaken::Vote(mine));
        }
        self.proposer.pulse.led();
        let vote = part.vote;
        let Arriving { meta, bytes, .. } = match self.put(part) {
            Ok(Some(whole)) => whole,
            Ok(None) => return Ok(PartTaken::Vote(mine)),
            Err(Unfit::Missing) => return Ok(PartTaken::FromStart),
            Err(Unfit::TooLong) => return Err(StatusCode::PAYLOAD_TOO_LARGE),
        };
        // Once it is Raft's, a damaged one would end this daemon.
        let check = move || {
            hostd_state::apply::snapshot::decode(&bytes).map(|state| (state.level(), bytes))
        };
        let checked = outside::blocking(check).await.map_err(ended)?;
        let (level, bytes) = checked.map_err(|error| {
            tracing::warn!(%error, "rejected a snapshot from another host");
            StatusCode::BAD_REQUEST
        })?;
        self.proposer.level.follows(level).map_err(too_old)?;
        let snapshot = Snapshot {
            meta,
            snapshot: Box::new(Cursor::new(bytes)),
        };
        let installed = raft.install_full_snapshot(vote, snapshot).await;
        let installed = installed.map_err(|fatal| ended(RaftError::<Member>::Fatal(fatal)))?;
        Ok(PartTaken::Vote(installed.vote))
    }

    /// Puts a part behind the ones that are here; gives the whole once it is. One that comes again, because its answer
    /// was lost, replaces itself.
    fn put(&self, part: InstallSnapshotRequest<TypeConfig>) -> Result<Option<Arriving>, Unfit> {
        let mut arriving = self.arriving.lock().unwrap_or_else(PoisonError::into_inner);
        let at = usize::try_from(part.offset).map_err(|_| Unfit::TooLong)?;
        if at.saturating_add(part.data.len()) > SNAPSHOT_LEN_MAX {
            return Err(Unfit::TooLong);
        }
        if at == 0 {
            *arriving = Some(Arriving {
                from: part.vote,
                meta: part.meta.clone(),
                bytes: Vec::new(),
            });
        }
        let Some(mut its) = arriving.take() else {
            return Err(Unfit::Missing);
        };
        if its.from != part.vote || its.meta != part.meta || at > its.bytes.len() {
            return Err(Unfit::Missing);
        }
        its.bytes.truncate(at);
        its.bytes.extend_from_slice(&part.data);
        if part.done {
            return Ok(Some(its));
        }
        *arriving = Some(its);
        Ok(None)
    }
}

/// Why a part of a snapshot is not taken.
enum Unfit {
    /// Others before it are not here.
    Missing,
    /// No snapshot is so long.
    TooLong,
}
