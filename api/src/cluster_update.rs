//! A rolling update that the cluster runs by itself.

use serde::{Deserialize, Serialize};

use crate::ApiError;
use crate::ids::{HostId, TaskId};
use crate::migration::EvacuatedVm;
use crate::names::Name;
use crate::schema::ToSchema;

/// The default of both time limits in a [`ClusterUpdateStart`].
pub const TIMEOUT_SECONDS_DEFAULT: u32 = 1800;

/// Request to start a cluster update.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ClusterUpdateStart {
    /// SHA-256 of the uploaded image. The request fails if another image has replaced it.
    pub sha256: String,
    /// Reboot every host, even if it could be updated live.
    #[serde(default)]
    pub reboot: bool,
    /// Let VMs that cannot be moved restart with their host.
    #[serde(default)]
    pub restart_vms: bool,
    /// The remaining VMs count as unmovable when none has been moving for this long. Default: 1800.
    #[serde(default)]
    pub evacuation_timeout_seconds: Option<u32>,
    /// Limit of each wait for a host's backups. Before a live update, it also covers migrations and
    /// volume moves. Default: 1800.
    #[serde(default)]
    pub backup_timeout_seconds: Option<u32>,
}

/// A system image that was uploaded to the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterUpdateImage {
    /// Version in the image.
    pub version: String,
    /// SHA-256 of the file, in hexadecimal.
    pub sha256: String,
}

/// Phase of a cluster update.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ClusterUpdatePhase {
    /// No image is stored.
    #[default]
    Idle,
    /// An image is stored, and the update can be started.
    Ready,
    /// The hosts are being updated.
    Running,
    /// The current host finishes, and no other host begins.
    Paused,
    /// All hosts that took part run the new version. The stored image is deleted.
    Succeeded,
    /// The update failed or was cancelled, and can be started again.
    Failed,
}

/// Phase of one host in a cluster update.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum HostUpdatePhase {
    /// The host's turn has not come.
    Pending,
    /// The host waits until it can be updated safely.
    Preparing,
    /// The host's VMs are moving to other hosts.
    Evacuating,
    /// The host is installing the image for its next boot.
    Staging,
    /// The image is installed, and the host repeats its checks.
    Staged,
    /// The host or its daemon is restarting, or the new version is on trial.
    Restarting,
    /// The new version has passed its trial.
    Updated,
    /// The update stopped at this host.
    Failed,
}

/// Progress of one host in a cluster update.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterUpdateHost {
    /// Host ID.
    pub id: HostId,
    /// Host name.
    pub name: Name,
    /// Version that the host ran when the update started.
    pub from_version: String,
    /// Phase.
    pub phase: HostUpdatePhase,
    /// Whether the host is updated without a reboot. Decided when its turn begins.
    pub live: bool,
    /// What the host is waiting for, or a warning about its finished update.
    pub note: Option<String>,
}

/// The current or last cluster update.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterUpdate {
    /// Whether all hosts support updates that the cluster runs.
    pub available: bool,
    /// Phase.
    pub phase: ClusterUpdatePhase,
    /// The uploaded image.
    pub image: Option<ClusterUpdateImage>,
    /// The task of a started update. Cancelling it cancels the update.
    pub task: Option<TaskId>,
    /// The hosts of a started update, in order.
    pub hosts: Vec<ClusterUpdateHost>,
    /// Cause of the failure.
    pub error: Option<ApiError>,
    /// Whether the update failed because it was cancelled.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cancelled: bool,
}

/// One host in the plan of a cluster update.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostUpdatePlan {
    /// Host ID.
    pub id: HostId,
    /// Host name.
    pub name: Name,
    /// Whether the host already runs the image's version.
    pub up_to_date: bool,
    /// Whether the host is still fetching or verifying the image.
    pub verifying: bool,
    /// Reason that the host could not store or accept the image.
    pub image_error: Option<ApiError>,
    /// Reason for a reboot. Without one, a host that has accepted the image is updated live.
    pub reboot_reason: Option<String>,
    /// The host's running VMs.
    pub vms: Vec<Name>,
    /// How the VMs would leave before a reboot. Absent if the host would not be evacuated.
    pub evacuation: Option<Vec<EvacuatedVm>>,
    /// Reason that the host could not enter maintenance mode before a reboot.
    pub evacuation_error: Option<ApiError>,
}

/// What an update with the uploaded image would do now. Empty without an image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterUpdatePlan {
    /// The reachable hosts, in order.
    pub hosts: Vec<HostUpdatePlan>,
    /// Skipped hosts, and conditions that would delay a reboot.
    pub warnings: Vec<String>,
}
