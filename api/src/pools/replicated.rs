//! Replicated pools, which keep three copies of all data on the hosts' own disks.

use serde::{Deserialize, Serialize};

use crate::condition::Condition;
use crate::ids::{HostId, PoolDiskId};
use crate::monitoring::Severity;
use crate::names::{Name, Ref};
use crate::schema::ToSchema;
use crate::units::{Mib, Percent};

/// The number of copies of all data.
pub const COPIES: usize = 3;
/// The number of copies that must be available for reads and writes.
pub const COPIES_MIN: usize = 2;
/// The smallest disk that a replicated pool accepts.
pub const DISK_BYTES_MIN: u64 = 4 << 30;
/// The default of [`Replicated::rebuild_delay_seconds`].
pub const REBUILD_DELAY_SECONDS: u32 = 600;
/// The default of [`Replicated::reserve_percent`].
pub const RESERVE_PERCENT: u8 = 10;

/// Settings of a replicated pool. A cluster can have one such pool.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Replicated {
    /// The initial disks, on at least three hosts. Responses list the current disks in the pool's
    /// `replication` instead.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disks: Vec<DiskChoice>,
    /// Cache and working memory for each disk, 1024 to 16384 MiB. Default: 4096, or 1024 if all
    /// initial disks are smaller than 64 GiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_memory_mib: Option<Mib>,
    /// How long a disk or host may be absent before its data is rebuilt on the others, 10 to 86400
    /// seconds. Default: 600.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebuild_delay_seconds: Option<u32>,
    /// The part of each disk that stays free, 5 to 99 percent and at least 1 GiB. Beyond that, the
    /// pool is full. Default: 10.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reserve_percent: Option<u8>,
}

/// A disk that is to become part of a replicated pool or an LVM pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DiskChoice {
    /// The host that has the disk.
    pub host: Ref,
    /// The disk's stable ID, from `GET /hosts/{host}/disks`.
    pub disk: String,
    /// Consent to destroy the data on this disk. Required unless the disk is blank.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub erase: bool,
}

/// Request to preview a new replicated pool or, if the cluster has one, additional disks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReplicationPlanRequest {
    /// Use every blank, fixed disk of at least 4 GiB, besides `disks`.
    #[serde(default)]
    pub all_blank_disks: bool,
    /// Disks to use.
    #[serde(default)]
    pub disks: Vec<DiskChoice>,
    /// The pool's `disk_memory_mib`, for a new pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_memory_mib: Option<Mib>,
    /// The pool's `reserve_percent`, for a new pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reserve_percent: Option<u8>,
}

/// The pool that would result from a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReplicationPlan {
    /// The disks that would be added.
    pub disks: Vec<PlannedDisk>,
    /// The hosts that would have disks in the pool.
    pub hosts: Vec<PlannedHost>,
    /// An estimate of the space for volumes, after replication and reserves.
    pub usable_bytes: u64,
    /// What the three copies are spread over.
    pub failure_domain: FailureDomain,
    /// The number of hosts or zones that can fail while the pool stays available.
    pub failures_tolerated: u8,
    /// The network that carries the pool's traffic.
    pub network: ReplicationNetwork,
    /// Disadvantages of the plan, such as hosts of very different capacity.
    pub warnings: Vec<String>,
}

/// A disk in a plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PlannedDisk {
    /// The host that has the disk.
    pub host: HostId,
    /// That host's name.
    pub host_name: Name,
    /// The disk's stable ID.
    pub disk: String,
    /// Model.
    pub model: String,
    /// Capacity.
    pub size_bytes: u64,
    /// The data that would be destroyed. Absent for a blank disk.
    pub erases: Option<String>,
}

impl PlannedDisk {
    /// The choice that selects this disk as planned.
    pub fn choice(&self) -> DiskChoice {
        DiskChoice {
            host: Ref::Id(self.host.0),
            disk: self.disk.clone(),
            erase: self.erases.is_some(),
        }
    }
}

/// A host in a plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PlannedHost {
    /// ID.
    pub host: HostId,
    /// Name.
    pub name: Name,
    /// The number of its disks in the pool.
    pub disks: u32,
    /// The capacity of those disks.
    pub raw_bytes: u64,
    /// The memory that the pool takes from the host's VMs, in MiB.
    pub memory_mib: Mib,
}

/// What the copies of a replicated pool are spread over.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum FailureDomain {
    /// Each copy is on another host.
    Host,
    /// Each copy is in another zone. Applies if every host with disks has a zone, and there are
    /// at least three such zones.
    Zone,
}

/// The network that carries a replicated pool's traffic. It is chosen when the pool is created.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ReplicationNetwork {
    /// The management network, because no host had a storage interface.
    Management,
    /// The hosts' storage interfaces.
    Storage,
}

/// Request to change the disks of a replicated pool or an LVM pool.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PoolDisksChange {
    /// Disks to add.
    #[serde(default)]
    pub add: Vec<DiskChoice>,
    /// Disks to remove from a replicated pool. Each is erased once its data has three copies on
    /// other disks.
    #[serde(default)]
    pub remove: Vec<PoolDiskId>,
    /// Disks whose removal is canceled.
    #[serde(default)]
    pub keep: Vec<PoolDiskId>,
    /// The ID of the disk of a mirrored LVM pool that the one disk in `add` replaces. The old disk
    /// may be missing; otherwise it is erased.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replace: Option<String>,
}

/// Request to recover a replicated pool from its disks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PoolRecover {
    /// The pool's name. If the cluster still knows the pool, this must be its present name.
    pub name: Name,
    /// Continue although some of the pool's disks were not found. The newest data may be on them.
    #[serde(default)]
    pub without_missing_disks: bool,
}

/// The redundancy and disks of a replicated pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Replication {
    /// Overall state.
    pub health: ReplicationHealth,
    /// The state in one sentence.
    pub summary: String,
    /// What the three copies are spread over.
    pub failure_domain: FailureDomain,
    /// The number of further hosts or zones that can fail now while the pool stays available.
    pub failures_tolerated: u8,
    /// The network that carries the pool's traffic.
    pub network: ReplicationNetwork,
    /// Present while data is being copied between disks.
    pub rebuild: Option<Rebuild>,
    /// Current problems. Each is also an alert.
    pub problems: Vec<ReplicationProblem>,
    /// The disks.
    pub disks: Vec<PoolDisk>,
}

/// The overall state of a replicated pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ReplicationHealth {
    /// Being created or recovered.
    Starting,
    /// All data has three copies.
    Healthy,
    /// All data has three copies, and some is moving to other disks.
    Rebalancing,
    /// Missing copies are being rebuilt.
    Rebuilding,
    /// Some data has only two copies, and no rebuild is under way.
    Degraded,
    /// The pool is full. Guests that write are paused.
    Full,
    /// Some data has fewer than two copies available, or the monitors have no quorum. I/O waits.
    Unavailable,
}

/// The progress of copying data between disks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Rebuild {
    /// The part that is done.
    pub progress: Percent,
    /// An estimate of the data left to copy.
    pub remaining_bytes: u64,
}

/// A problem of a replicated pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReplicationProblem {
    /// The type of the alert, such as `pool_degraded` or `pool_disk_failed`.
    pub kind: String,
    /// Severity.
    pub severity: Severity,
    /// What is wrong.
    pub message: String,
    /// What to do.
    pub hint: String,
}

/// A disk of a replicated pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PoolDisk {
    /// Identifies the disk within the pool.
    pub id: PoolDiskId,
    /// The host that has the disk. That host may have been removed from the cluster.
    pub host: HostId,
    /// That host's name.
    pub host_name: Name,
    /// The disk's stable ID on its host.
    pub disk: String,
    /// Capacity.
    pub size_bytes: u64,
    /// How full the disk is. Absent while it is offline.
    pub used_percent: Option<Percent>,
    /// State.
    pub phase: PoolDiskPhase,
    /// Whether the disk also holds one of the pool's monitors, which need a majority.
    pub monitor: bool,
    /// Why the disk does not work.
    pub condition: Option<Condition>,
}

/// The state of a disk in a replicated pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PoolDiskPhase {
    /// Being formatted.
    Adding,
    /// In service.
    Online,
    /// Not responding, for example because its host is down.
    Offline,
    /// Missing or broken; see `condition`.
    Failed,
    /// Being removed, as soon as its data has three copies on other disks.
    Removing,
}
