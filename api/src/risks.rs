//! Risks: gaps in the protection of VMs that raise no alert, and storage that is filling up.

use serde::{Deserialize, Serialize};

use crate::ids::{HostId, PoolId, ProjectId, VmId};
use crate::names::Name;
use crate::schema::ToSchema;

/// A type of risk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum RiskKind {
    /// The VM has no intact backup from the last 8 days.
    NoBackup,
    /// The VM is running, and would not restart on another host.
    NoHa,
    /// The VM has a snapshot that is older than 3 days and that nothing deletes automatically.
    OldSnapshots,
    /// The snapshots of a disk take a quarter of its size and at least 1 GiB, or 50 GiB.
    LargeSnapshots,
    /// The VM has run for 5 minutes, and no guest agent has responded.
    NoAgent,
    /// The VM has changes that wait for its next start.
    PendingChanges,
    /// The VM has both encrypted and unencrypted disks.
    PlainDisk,
    /// A NIC on the management network can impersonate its servers, and reach the hosts' storage.
    StorageAccess,
}

/// A type of risk of the whole cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ClusterRiskKind {
    /// No webhook and no mail server is set.
    NoAlertReceiver,
    /// A backup target is on the server of a pool.
    TargetBesidePool,
    /// A host has SMT, but no core scheduling.
    SharedCores,
    /// A management network is shared with other projects.
    SharedManagementNetwork,
    /// Users who were granted access to projects or VMs can view everything.
    WideAccess,
}

/// A risk of the whole cluster. It disappears when its cause does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterRisk {
    /// Type.
    pub kind: ClusterRiskKind,
    /// The finding in words.
    pub message: String,
    /// What removes the risk.
    pub remedy: String,
}

/// A risk of one VM. It disappears when its cause does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Risk {
    /// Type.
    pub kind: RiskKind,
    /// ID of the VM.
    pub vm: VmId,
    /// Name of the VM.
    pub name: Name,
    /// The VM's project.
    pub project: ProjectId,
    /// The finding in words.
    pub message: String,
    /// The snapshots that cause the risk.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub snapshots: Vec<Name>,
    /// Whether a user has accepted this type of risk for the VM.
    pub dismissed: bool,
}

impl Risk {
    /// A risk that is not dismissed and concerns no snapshot.
    pub fn new(kind: RiskKind, vm: VmId, name: Name, project: ProjectId, message: String) -> Self {
        Self {
            kind,
            vm,
            name,
            project,
            message,
            snapshots: Vec::new(),
            dismissed: false,
        }
    }
}

/// Request to dismiss types of risk for a VM, or to report them again.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct RiskUpdate {
    /// The types to dismiss. The VM need not have them now.
    pub dismiss: Vec<RiskKind>,
    /// The types to report again.
    pub restore: Vec<RiskKind>,
}

/// When a pool or a host's local storage will be full, at its growth of the last 14 days.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct CapacityForecast {
    /// Pool ID. Absent for local storage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<PoolId>,
    /// Host ID, for local storage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<HostId>,
    /// Name of the pool or host.
    pub name: String,
    /// How much more data can be written, in bytes.
    pub free_bytes: u64,
    /// Daily growth in bytes, or 0 if there is none. Absent until a whole day has been measured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub growth_bytes_per_day: Option<u64>,
    /// Estimated whole days until the storage is full. Absent unless it grows or is full.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub days_until_full: Option<u64>,
}
