//! Live migration and host evacuation.

use serde::{Deserialize, Serialize};

use crate::error::ApiError;
use crate::ids::{HostId, VmId};
use crate::names::{Name, Ref};
use crate::schema::ToSchema;

/// The lowest bandwidth limit, in bytes per second.
pub const BANDWIDTH_MIN: u64 = 1 << 20;

/// A request to live-migrate a VM.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmMigrate {
    /// The destination host. By default, the placement policy chooses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<Ref>,
    /// The bandwidth limit in bytes per second, at least 1 MiB. Unlimited by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes_per_second: Option<u64>,
    /// The LVM pool of the destination for the VM's LVM volumes. It also selects the host. By
    /// default, the destination's LVM pool with the most free space.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<Ref>,
    /// Deletes the snapshots that include an LVM volume, after the switch-over. They cannot be
    /// copied. Requires the permission to delete the VM's snapshots.
    #[serde(default, skip_serializing_if = "crate::vms::is_default")]
    pub drop_snapshots: bool,
}

/// A step of a live migration.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize, ToSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum MigrationPhase {
    /// The destination fetches images and builds the machine.
    #[default]
    Preparing,
    /// Local disks and their snapshots are being copied.
    Disks,
    /// Memory is being copied while the guest runs.
    Memory,
    /// The guest is paused while ownership moves to the destination.
    SwitchOver,
    /// The guest runs on the destination.
    Completed,
}

/// The measurements of a live migration so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
pub struct MigrationProgress {
    /// The current step; for a failed migration, the last step reported.
    pub phase: MigrationPhase,
    /// The number of pre-copy rounds.
    pub rounds: u32,
    /// The bytes of memory and disk data sent.
    pub bytes_sent: u64,
    /// The bytes of memory and disk data left to send. An upper bound, as zeroes are skipped.
    pub bytes_left: u64,
    /// The measured transfer rate.
    pub bytes_per_second: u64,
    /// The share of vCPU time withheld from the guest so that the copy converges.
    pub throttle_percent: u8,
}

/// The status of a live migration, as its task shows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Migration {
    /// The source host.
    pub from: HostId,
    /// The destination host.
    pub to: HostId,
    /// The measurements so far.
    pub progress: MigrationProgress,
    /// The estimated time to send the remaining bytes, once the rate is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub eta_ms: Option<u64>,
    /// The time from the first byte until the guest resumed. Set on completion.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub total_ms: Option<u64>,
    /// How long the guest was paused, rounded up. Set on completion.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub downtime_ms: Option<u64>,
}

/// The hosts that a VM could be live-migrated to now.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MigrationPlan {
    /// The host that the placement policy would choose.
    pub to: Option<Name>,
    /// Why no host can take the VM, if `to` is null.
    pub blocker: Option<ApiError>,
    /// The volumes that would be copied: those on local storage and in LVM pools.
    pub local_volumes: Vec<Name>,
    /// The verdict for each of the other hosts.
    pub hosts: Vec<HostVerdict>,
    /// The plan for a request with `drop_snapshots`, if the VM has snapshots that cannot be copied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub without_snapshots: Option<MigrationWithoutSnapshots>,
}

/// The hosts that a VM could be live-migrated to with `drop_snapshots`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MigrationWithoutSnapshots {
    /// The snapshots that would be deleted.
    pub snapshots_to_drop: Vec<Name>,
    /// The host that the placement policy would choose.
    pub to: Option<Name>,
    /// Why no host can take the VM, if `to` is null.
    pub blocker: Option<ApiError>,
    /// The verdict for each of the other hosts.
    pub hosts: Vec<HostVerdict>,
}

/// Whether a host can take a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostVerdict {
    /// The host's ID.
    pub host: HostId,
    /// The host's name.
    pub name: Name,
    /// The reason and the remedy if the host cannot take the VM.
    pub blocker: Option<ApiError>,
    /// The pool of this host that would receive the VM's LVM volumes by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<Name>,
}

/// What maintenance mode would do with a host's running VMs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EvacuationPlan {
    /// The VMs, in the order in which they would move.
    pub vms: Vec<EvacuatedVm>,
}

/// A VM in an evacuation plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EvacuatedVm {
    /// The VM's ID.
    pub vm: VmId,
    /// The VM's name.
    pub name: Name,
    /// How the VM would move.
    pub method: EvacuationMethod,
    /// The destination host, unless the VM is blocked.
    pub to: Option<Name>,
    /// Why the VM cannot be live-migrated, and the remedy.
    pub blocker: Option<ApiError>,
}

/// How a VM leaves a host in maintenance mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum EvacuationMethod {
    /// The VM is live-migrated.
    Live,
    /// The VM is suspended to its shared pool and resumed on the destination.
    Suspend,
    /// The VM keeps running on the host.
    Blocked,
}
