//! The trash, which keeps deleted VMs, volumes, templates, images and backups for a while.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::ids::{ProjectId, TaskId};
use crate::names::{Name, Ref};
use crate::projects::ObjectKind;
use crate::schema::ToSchema;
use crate::units::Millis;

/// How long a deleted object is kept by default.
pub const RETENTION_HOURS_DEFAULT: u32 = 7 * 24;
/// How long a revert or a restore in place can be undone by default.
pub const UNDO_HOURS_DEFAULT: u32 = 24;
/// The limit of both periods.
pub const HOURS_MAX: u32 = 365 * 24;
/// The most entries that one request purges.
pub const PURGE_MAX: usize = 1000;

/// A deleted object that can be restored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TrashEntry {
    /// The object's ID.
    pub id: Uuid,
    /// The object's type.
    pub kind: ObjectKind,
    /// The name that the object had. Other objects and entries can have the same.
    pub name: Name,
    /// The object's project.
    pub project: ProjectId,
    /// When the object was deleted.
    pub deleted_at: Millis,
    /// The user who deleted it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deleted_by: Option<Name>,
    /// When the entry is purged at the earliest. Time in which the cluster is off does not count.
    pub expires_at: Millis,
    /// Why the entry stays after `expires_at`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held: Option<String>,
    /// The volumes that were deleted with a VM. They are restored and purged with it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<Name>,
    /// The storage that purging would free. 0 for a backup, whose data other backups can share.
    pub size_bytes: u64,
}

/// Request to restore an object from the trash.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct TrashRestore {
    /// A new name. By default the former one, with the suffix `-restored` if that is taken.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<Name>,
    /// The network for the NICs whose own network was deleted and has no successor of its name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network: Option<Ref>,
    /// Remove those NICs instead.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub drop_nics: bool,
}

/// The result of a restore from the trash.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TrashRestored {
    /// The object's ID, which has not changed.
    pub id: Uuid,
    /// The object's type.
    pub kind: ObjectKind,
    /// The object's name.
    pub name: Name,
    /// The deleted objects that returned with it, such as its volumes and images.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub also_restored: Vec<String>,
    /// What differs from the time of the deletion, such as an address that another VM has taken.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

/// Request to delete entries of the trash permanently.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TrashEmpty {
    /// At most 1000 entries. They are named so that a deletion made meanwhile stays restorable.
    pub entries: Vec<Uuid>,
}

/// The result of emptying the trash.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TrashEmptied {
    /// Tracks the removal of the data.
    pub task: TaskId,
}

/// How long deletions can be undone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TrashSettings {
    /// False until all hosts run 0.7.0 or later. Deletions and reverts are final until then.
    pub available: bool,
    /// How long a deleted object stays in the trash. With 0, deletions are final.
    pub retention_hours: u32,
    /// How long a revert or a restore in place can be undone. With 0, they are final.
    pub undo_hours: u32,
}

/// Changes the periods of later deletions, each to at most 8760 hours. Present entries keep theirs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct TrashSettingsUpdate {
    /// The new retention. Shortening it requires `destroy`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retention_hours: Option<u32>,
    /// The new period for undoing. Shortening it requires `destroy`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub undo_hours: Option<u32>,
}
