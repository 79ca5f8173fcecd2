//! The copy passes and the cutover of a warm import.

use api::condition::Condition;
use api::units::Millis;
use serde::{Deserialize, Serialize};

use super::{Entry, SourceUsage};
use crate::records::Fault;

/// The point up to which a disk's pass is durable.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct PassCheckpoint {
    /// A digest of the files and the transport for which `copied_bytes` is valid.
    pub layout: u64,
    /// The part of `total_bytes` that is durable: the reader's cursor.
    pub copied_bytes: u64,
    /// The size of the disk's pass.
    pub total_bytes: u64,
    /// The bytes that were read from the source, with grain tables but without skipped zeroes.
    pub read_bytes: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Passes {
    pub(crate) activity: Activity,
    pub(crate) is_warm: bool,
    /// The cutover has begun.
    pub(crate) is_final: bool,
    /// The copy has caught up once, and has given its slot to the next VM.
    pub(crate) is_ready: bool,
    /// A ready copy may take snapshots and cut over; see
    /// [`grant_turns`](crate::jobs::imports::passes::grant_turns).
    pub(crate) has_turn: bool,
    /// Since when no further pass is wanted.
    pub(crate) current_since: Option<Millis>,
    /// The passes since the copy was last current.
    pub(crate) rounds: u32,
    pub(crate) is_locked: bool,
    pub(crate) completed: u32,
    pub(crate) last_bytes: u64,
    pub(crate) bytes_per_second: Option<u64>,
    pub(crate) synced_at: Option<Millis>,
    pub(crate) usage: Option<SourceUsage>,
}

impl Passes {
    pub(crate) fn new(is_warm: bool) -> Self {
        Self {
            is_warm,
            is_final: !is_warm,
            ..Self::default()
        }
    }

    /// Whether nothing happens until the copy gets a turn.
    pub(crate) fn is_resting(&self) -> bool {
        self.is_ready && !self.has_turn
    }

    /// Wants no further pass until the sync interval has passed.
    pub(crate) fn pause(&mut self, now: Millis) {
        (self.activity, self.current_since) = (Activity::Idle, Some(now));
        (self.is_ready, self.is_final, self.rounds) = (true, false, 0);
    }

    /// Wants another pass.
    pub(crate) fn expire(&mut self) {
        self.current_since = None;
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Activity {
    #[default]
    Idle,
    Stopping,
    Snapshot,
    Copy(Pass),
    Confirm,
    Seal,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Pass {
    pub(crate) id: u64,
    pub(crate) started_at: Millis,
    pub(crate) reported_at: Millis,
    pub(crate) disks: Vec<DiskPass>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DiskPass {
    pub(crate) checkpoint: PassCheckpoint,
    pub(crate) is_finished: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Cutover {
    /// Set until the cutover begins.
    pub(crate) request: Option<Request>,
    /// A warm cutover has begun, and the source has not been seen running since.
    pub(crate) has_stopped_source: bool,
    /// When this cutover first asked the guest to shut down.
    pub(crate) shutdown_at: Option<Millis>,
    /// Set while the source is being started again.
    pub(crate) abort: Option<Abort>,
    pub(crate) error: Option<Condition>,
}

impl Cutover {
    pub(crate) fn is_due(&self, now: Millis) -> bool {
        (self.request).is_some_and(|it| it.is_due && it.expires_at.is_none_or(|end| now < end))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Request {
    pub(crate) at: Millis,
    pub(crate) expires_at: Option<Millis>,
    /// The leader's clock has reached `at`.
    pub(crate) is_due: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Abort {
    pub(crate) fault: Fault,
    /// The warm copy continues afterwards. Otherwise the import fails.
    pub(crate) keeps_copy: bool,
    pub(crate) interrupts_shutdown: bool,
}

impl Entry {
    pub(crate) fn warm(&self) -> Option<&Passes> {
        self.passes.as_ref().filter(|it| it.is_warm)
    }
}
