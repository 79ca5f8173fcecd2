//! openraft's parameters. They go no further than this folder.

use std::fmt;
use std::io::Cursor;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use api::ids::HostId;
use hostd_state::{Command, Meta, Outcome, Refused};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// What is proposed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Proposal {
    pub(super) meta: Meta,
    pub(super) command: Command,
}

impl Proposal {
    /// Whether it comes from a user or is audited like a request. Other proposals are the hosts'
    /// own, and must not wait behind these.
    pub(super) fn is_request(&self) -> bool {
        self.meta.by.is_some() || self.meta.audit.is_some()
    }

    /// Its size in the log, in bytes. One that cannot be encoded never gets there.
    pub(super) fn encoded_len(&self) -> usize {
        serde_json::to_vec(self).map_or(0, |bytes| bytes.len())
    }
}

/// What one entry of the log carries: all proposals that had gathered while the entry before was written. openraft
/// 0.9 writes one entry after the other, so this is where one fsync serves many.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Batch {
    pub(super) proposals: Vec<Proposal>,
    /// Whether this host's log has ever had it; shared by all clones.
    #[serde(skip)]
    pub(super) logged: Logged,
}

impl Batch {
    pub(super) fn new(proposals: Vec<Proposal>) -> Self {
        Self {
            proposals,
            logged: Logged::default(),
        }
    }
}

/// openraft answers "I do not lead" both to who comes too late and to whose entry another leader has written over. The
/// second kind may still lie in another host's log and be carried out one day; this mark tells them apart.
#[derive(Debug, Clone, Default)]
pub(super) struct Logged(Arc<AtomicBool>);

impl Logged {
    pub(super) fn mark(&self) {
        self.0.store(true, Ordering::Release);
    }

    pub(super) fn is_marked(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}

/// It says nothing of what the batch is.
impl PartialEq for Logged {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Logged {}

/// What became of one proposal, and at which revision.
pub(super) type Judged = (u64, Result<Outcome, Refused>);

/// What became of each proposal of a batch; nothing for entries that carry none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Answer(pub(super) Vec<Judged>);

/// A voter or learner: a host. openraft wants a default, which is nobody.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub(super) struct Member(pub(super) Uuid);

impl From<HostId> for Member {
    fn from(host: HostId) -> Self {
        Self(host.0)
    }
}

impl From<Member> for HostId {
    fn from(member: Member) -> Self {
        Self(member.0)
    }
}

/// openraft's own test suite numbers its nodes.
impl From<u64> for Member {
    fn from(number: u64) -> Self {
        Self(Uuid::from_u128(u128::from(number)))
    }
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

openraft::declare_raft_types!(
    pub(super) TypeConfig:
        D = Batch,
        R = Answer,
        NodeId = Member,
        Node = openraft::BasicNode,
        SnapshotData = Cursor<Vec<u8>>,
);

pub(super) type Raft = openraft::Raft<TypeConfig>;
pub(super) type Metrics = openraft::RaftMetrics<Member, openraft::BasicNode>;
pub(super) type Entry = openraft::Entry<TypeConfig>;
pub(super) type LogId = openraft::LogId<Member>;
pub(super) type Vote = openraft::Vote<Member>;
pub(super) type Membership = openraft::Membership<Member, openraft::BasicNode>;
pub(super) type StoredMembership = openraft::StoredMembership<Member, openraft::BasicNode>;
pub(super) type SnapshotMeta = openraft::SnapshotMeta<Member, openraft::BasicNode>;
pub(super) type Snapshot = openraft::Snapshot<TypeConfig>;
pub(super) type StorageError = openraft::StorageError<Member>;
pub(super) type StorageIoError = openraft::StorageIOError<Member>;
