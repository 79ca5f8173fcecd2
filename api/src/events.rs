//! What the event stream (`GET /events`, server-sent events) carries.
//!
//! Each event's `id:` is the revision; a client that reconnects with `Last-Event-ID` (or `?since=`) misses nothing.
//! When that revision is too old, the answer is `gone`: list again.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::schema::ToSchema;

/// Type of the object that an event or an alert is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Noun {
    /// A VM.
    Vm,
    /// A volume.
    Volume,
    /// A network.
    Network,
    /// An image.
    Image,
    /// A host.
    Host,
    /// A task.
    Task,
    /// A user.
    User,
    /// A token.
    Token,
    /// An audit record.
    Audit,
    /// A join token.
    JoinToken,
    /// A shared pool.
    Pool,
    /// A backup. This type and the following ones occur only in alerts.
    Backup,
    /// A backup schedule.
    BackupSchedule,
    /// A backup target.
    BackupTarget,
    /// A snapshot or power schedule.
    Schedule,
    /// A paired site.
    Site,
    /// A replica that has no VM in this cluster.
    Replica,
    /// A recovery plan.
    RecoveryPlan,
}

/// Type of change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ChangeOp {
    /// The object was created or updated.
    Put,
    /// The object was deleted.
    Deleted,
}

/// A change to an object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Event {
    /// Cluster revision of the change.
    pub revision: u64,
    /// Object type.
    pub noun: Noun,
    /// Object ID.
    pub id: Uuid,
    /// Type of change.
    pub op: ChangeOp,
    /// Project of the object. Absent for the default project and for objects of the cluster.
    #[serde(default, skip_serializing_if = "crate::ids::ProjectId::is_default")]
    pub project: crate::ids::ProjectId,
}
