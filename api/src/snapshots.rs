//! Snapshots of VMs.

use serde::{Deserialize, Serialize};

use crate::ids::ScheduleId;
use crate::names::Name;
use crate::schema::ToSchema;
use crate::units::Millis;

/// Most snapshots of a VM, apart from its undo points.
pub const SNAPSHOTS_MAX: usize = 32;
/// Most undo points of a VM.
pub const UNDO_POINTS_MAX: usize = 32;
/// Maximum length of a snapshot's description, in bytes.
pub const DESCRIPTION_LEN_MAX: usize = 1024;
/// The longest lifetime of a snapshot that expires: 3650 days.
pub const EXPIRY_SECONDS_MAX: u32 = 3650 * 86_400;

/// Request to create a VM snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SnapshotCreate {
    /// Name, unique among the VM's snapshots.
    pub name: Name,
    /// Include the memory of a running VM, which is paused until the memory is saved. Snapshots of
    /// suspended VMs always include memory.
    #[serde(default)]
    pub memory: bool,
    /// Whether the guest agent, if present, freezes the file systems briefly. Default: `true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quiesce: Option<bool>,
    /// Free-form plain text, at most 1024 bytes.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// Delete the snapshot after this time, counted while the cluster runs. Default: 0, never.
    #[serde(default, skip_serializing_if = "crate::vms::is_default")]
    pub expire_seconds: u32,
}

impl SnapshotCreate {
    /// A snapshot of the disks that never expires.
    pub fn new(name: Name) -> Self {
        Self {
            name,
            memory: false,
            quiesce: None,
            description: String::new(),
            expire_seconds: 0,
        }
    }
}

/// A snapshot's remaining lifetime. It replaces the retention of the schedule that took it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct SnapshotExpiry {
    /// Delete the snapshot after this time, counted while the cluster runs. 0 means never.
    pub seconds: u32,
}

/// Request to update a snapshot. Omitted fields are unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SnapshotUpdate {
    /// Expected revision. An update fails with `revision_conflict` if the VM has changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// New name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<Name>,
    /// Free-form plain text, at most 1024 bytes. An empty string removes the description.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub description: Option<String>,
}

/// What a revert restores besides the disks. `hardware` and `security_groups` require the
/// `vm_configure` action.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct SnapshotRevert {
    /// Restore the virtual hardware. A memory snapshot implies this option. Default: true if the
    /// caller has `vm_configure`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hardware: Option<bool>,
    /// Ignore the memory of a memory snapshot. The guest boots as after a power failure.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub discard_memory: bool,
    /// Restore the NICs' security groups, anti-spoofing and declared addresses. Implies `hardware`.
    pub security_groups: bool,
    /// Keep the present state as an undo point. Default: true. False requires `destroy`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub undo: Option<bool>,
}

/// The effect of a revert on a VM's configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct SnapshotRevertPreview {
    /// The changes in words, such as "detach volume `data`".
    pub changes: Vec<String>,
    /// The further changes that would make the VM match the snapshot.
    pub not_restored: Vec<String>,
    /// The ways in which the revert can harm the guest.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Why the revert could not be undone. Absent if an undo point keeps the present state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub irreversible: Option<String>,
}

/// Consistency of a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum SnapshotState {
    /// Taken while the VM was stopped.
    Off,
    /// Taken while the VM was running; equivalent to a power failure.
    CrashConsistent,
    /// Taken with the guest's file systems flushed and frozen by the guest agent.
    FilesystemConsistent,
    /// Includes memory, so the VM can resume from the snapshot.
    Memory,
}

/// A point-in-time copy of a VM's disks and UEFI variables.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Snapshot {
    /// Name.
    pub name: Name,
    /// Parent in the snapshot tree, if any.
    pub parent: Option<Name>,
    /// Creation time.
    pub taken_at: Millis,
    /// Consistency.
    pub state: SnapshotState,
    /// Whether the VM's current state derives directly from this snapshot.
    pub current: bool,
    /// Whether deletion has started. Such a snapshot can only be deleted.
    pub deleting: bool,
    /// Whether a move has dropped the snapshot, and its automatic deletion has yet to start.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dropped: bool,
    /// Free-form plain text, at most 1024 bytes.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// When the snapshot is expected to expire. Time in which the cluster is down postpones it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<Millis>,
    /// The schedule whose retention applies to the snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<ScheduleId>,
    /// Whether this is an undo point: the state that a revert or a restore in place has replaced.
    /// Deleting it or shortening its lifetime requires `destroy`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub undo: bool,
}
