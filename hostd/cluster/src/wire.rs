//! What hosts tell each other about Raft, as bytes: the pieces of `encoding`, put together.
//!
//! Hosts of different versions understand each other as long as nothing new is in use: a field that is not known is
//! skipped, a command or a format that is not known is refused, and comes again until its reader was updated.

use openraft::SnapshotMeta;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, VoteRequest, VoteResponse,
};
use serde::{Deserialize, Serialize};

use super::encoding::{
    DecodeError, StoredCommand, StoredEntry, StoredLogId, StoredSnapshotMeta, StoredVote, decode,
    encode,
};
use super::types::{Batch, Judged, LogId, Member, TypeConfig, Vote};

/// Paths on the port for hosts.
pub(super) const APPEND: &str = "/raft/append";
pub(super) const VOTE: &str = "/raft/vote";
pub(super) const SNAPSHOT: &str = "/raft/snapshot";
pub(super) const PROPOSE: &str = "/raft/propose";
pub(super) const READ: &str = "/raft/read";
pub(super) const LEASE: &str = "/raft/lease";
pub(super) const MEMBERS: &str = "/raft/members";
pub(super) const LED: &str = "/raft/led";

type Encoded = Result<Vec<u8>, serde_json::Error>;

#[derive(Serialize, Deserialize)]
struct Append<E = StoredEntry> {
    vote: StoredVote,
    previous: Option<StoredLogId>,
    committed: Option<StoredLogId>,
    entries: Vec<E>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Appended {
    All,
    UpTo(Option<StoredLogId>),
    Conflict,
    Outvoted(StoredVote),
}

#[derive(Serialize, Deserialize)]
struct Ballot {
    vote: StoredVote,
    last: Option<StoredLogId>,
}

#[derive(Serialize, Deserialize)]
struct Counted {
    vote: StoredVote,
    granted: bool,
    last: Option<StoredLogId>,
}

#[derive(Serialize, Deserialize)]
struct PartHead {
    vote: StoredVote,
    meta: StoredSnapshotMeta,
    offset: u64,
    last: bool,
}

/// What became of a part of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum PartTaken {
    /// It was taken, or refused for this higher vote.
    Vote(Vote),
    /// Parts before it are missing: from the start again.
    FromStart,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum StoredPartTaken {
    Vote(StoredVote),
    FromStart,
}

/// What a host says when it asks for a lease. Hosts of the first level say nothing.
#[derive(Serialize, Deserialize)]
struct LeaseAsk {
    level: u32,
}

/// What the leader says to a batch of proposals.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Decided {
    /// What became of each.
    Judged(Vec<Judged>),
    /// Nothing: this host does not lead.
    NotLeading,
    /// Nobody knows yet, and this host will not learn it.
    Unknown,
}

fn id(id: Option<&LogId>) -> Option<StoredLogId> {
    id.map(StoredLogId::from)
}

/// Encodes the entries that fit into `len_max` bytes, but at least one, and returns their count.
pub(super) fn append_encode(
    request: &AppendEntriesRequest<TypeConfig>,
    len_max: usize,
) -> Result<(Vec<u8>, usize), serde_json::Error> {
    let (mut entries, mut len) = (Vec::new(), 0);
    for entry in &request.entries {
        let entry = serde_json::value::to_raw_value(&StoredEntry::from(entry))?;
        len += entry.get().len();
        if len > len_max && !entries.is_empty() {
            break;
        }
        entries.push(entry);
    }
    let count = entries.len();
    let bytes = encode(&Append {
        vote: (&request.vote).into(),
        previous: id(request.prev_log_id.as_ref()),
        committed: id(request.leader_commit.as_ref()),
        entries,
    })?;
    Ok((bytes, count))
}

/// An AppendEntries request that says nothing about the log. It only asks whether the vote holds.
pub(super) fn heartbeat_encode(vote: &Vote) -> Encoded {
    encode(&Append::<StoredEntry> {
        vote: vote.into(),
        previous: None,
        committed: None,
        entries: Vec::new(),
    })
}

pub(super) fn append_decode(bytes: &[u8]) -> Result<AppendEntriesRequest<TypeConfig>, DecodeError> {
    let append: Append = decode(bytes)?;
    Ok(AppendEntriesRequest {
        vote: append.vote.into(),
        prev_log_id: append.previous.map(LogId::from),
        leader_commit: append.committed.map(LogId::from),
        entries: append.entries.into_iter().map(Into::into).collect(),
    })
}

pub(super) fn appended_encode(response: &AppendEntriesResponse<Member>) -> Encoded {
    encode(&match response {
        AppendEntriesResponse::Success => Appended::All,
        AppendEntriesResponse::PartialSuccess(upto) => Appended::UpTo(id(upto.as_ref())),
        AppendEntriesResponse::Conflict => Appended::Conflict,
        AppendEntriesResponse::HigherVote(vote) => Appended::Outvoted(vote.into()),
    })
}

pub(super) fn appended_decode(bytes: &[u8]) -> Result<AppendEntriesResponse<Member>, DecodeError> {
    Ok(match decode(bytes)? {
        Appended::All => AppendEntriesResponse::Success,
        Appended::UpTo(upto) => AppendEntriesResponse::PartialSuccess(upto.map(LogId::from)),
        Appended::Conflict => AppendEntriesResponse::Conflict,
        Appended::Outvoted(vote) => AppendEntriesResponse::HigherVote(vote.into()),
    })
}

pub(super) fn ballot_encode(request: &VoteRequest<Member>) -> Encoded {
    encode(&Ballot {
        vote: (&request.vote).into(),
        last: id(request.last_log_id.as_ref()),
    })
}

pub(super) fn ballot_decode(bytes: &[u8]) -> Result<VoteRequest<Member>, DecodeError> {
    let ballot: Ballot = decode(bytes)?;
    let last = ballot.last.map(LogId::from);
    Ok(VoteRequest::new(ballot.vote.into(), last))
}

pub(super) fn counted_encode(response: &VoteResponse<Member>) -> Encoded {
    encode(&Counted {
        vote: (&response.vote).into(),
        granted: response.vote_granted,
        last: id(response.last_log_id.as_ref()),
    })
}

pub(super) fn counted_decode(bytes: &[u8]) -> Result<VoteResponse<Member>, DecodeError> {
    let counted: Counted = decode(bytes)?;
    Ok(VoteResponse {
        vote: counted.vote.into(),
        vote_granted: counted.granted,
        last_log_id: counted.last.map(LogId::from),
    })
}

/// One line that says which part of which snapshot, then its bytes as they are.
pub(super) fn part_encode(request: &InstallSnapshotRequest<TypeConfig>) -> Encoded {
    let mut bytes = encode(&PartHead {
        vote: (&request.vote).into(),
        meta: (&request.meta).into(),
        offset: request.offset,
        last: request.done,
    })?;
    bytes.push(b'\n');
    bytes.extend_from_slice(&request.data);
    Ok(bytes)
}

pub(super) fn part_decode(bytes: &[u8]) -> Result<InstallSnapshotRequest<TypeConfig>, DecodeError> {
    let mut pieces = bytes.splitn(2, |byte| *byte == b'\n');
    let head: PartHead = decode(pieces.next().unwrap_or_default())?;
    Ok(InstallSnapshotRequest {
        vote: head.vote.into(),
        meta: SnapshotMeta::from(head.meta),
        offset: head.offset,
        data: pieces.next().unwrap_or_default().to_vec(),
        done: head.last,
    })
}

pub(super) fn part_taken_encode(taken: &PartTaken) -> Encoded {
    encode(&match taken {
        PartTaken::Vote(vote) => StoredPartTaken::Vote(vote.into()),
        PartTaken::FromStart => StoredPartTaken::FromStart,
    })
}

pub(super) fn part_taken_decode(bytes: &[u8]) -> Result<PartTaken, DecodeError> {
    Ok(match decode(bytes)? {
        StoredPartTaken::Vote(vote) => PartTaken::Vote(vote.into()),
        StoredPartTaken::FromStart => PartTaken::FromStart,
    })
}

pub(super) fn lease_ask_encode(level: u32) -> Encoded {
    encode(&LeaseAsk { level })
}

/// The level of the host that asks.
pub(super) fn lease_ask_decode(bytes: &[u8]) -> Result<u32, DecodeError> {
    match bytes {
        [] => Ok(1),
        bytes => decode::<LeaseAsk>(bytes).map(|ask| ask.level),
    }
}

pub(super) fn batch_encode(batch: &Batch) -> Encoded {
    encode(&Vec::<StoredCommand>::from(batch))
}

pub(super) fn batch_decode(bytes: &[u8]) -> Result<Batch, DecodeError> {
    decode::<Vec<StoredCommand>>(bytes).map(Batch::from)
}
