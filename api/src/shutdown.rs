//! Shutting down the whole cluster: the VMs first, then shared storage, then the hosts.

use serde::{Deserialize, Serialize};

use crate::ids::{HostId, VmId};
use crate::names::Name;
use crate::schema::ToSchema;
use crate::units::Millis;

/// How long each guest may take to shut down unless the request sets a timeout.
pub const GUEST_TIMEOUT_SECONDS_DEFAULT: u32 = 300;
/// The longest timeout that a request can set.
pub const GUEST_TIMEOUT_SECONDS_MAX: u32 = 3600;

/// A request to shut down the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ShutdownRequest {
    /// Seconds after which a guest that has not shut down is powered off, from 1 to 3600. By
    /// default, no guest is powered off: one that still runs after 300 seconds is suspended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub guest_timeout_seconds: Option<u32>,
    /// Continue without hosts that are unreachable now or become so. They may stay powered on.
    #[serde(default)]
    pub skip_unreachable: bool,
    /// Do not restart the stopped VMs after power-on. VMs with autostart still start.
    #[serde(default)]
    pub leave_stopped: bool,
}

/// The progress of a cluster shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ShutdownPhase {
    /// No shutdown is in progress.
    #[default]
    Idle,
    /// The guests are shutting down. The shutdown can still be cancelled.
    StoppingVms,
    /// The hosts are disconnecting from shared storage. The shutdown can still be cancelled.
    ReleasingStorage,
    /// The hosts are powering off. The API stops responding in this phase.
    PoweringOff,
    /// The cluster has been powered on again and waits up to 5 minutes for its remaining hosts.
    Starting,
}

/// The status of a cluster shutdown. In phase `idle`, a preview of one.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
pub struct ClusterShutdown {
    /// The current phase.
    pub phase: ShutdownPhase,
    /// When the shutdown was requested. Absent in phase `idle`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<Millis>,
    /// The request. Absent in phase `idle`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<ShutdownRequest>,
    /// The VMs that the shutdown stops, in that order.
    pub vms: Vec<ShutdownVm>,
    /// All hosts.
    pub hosts: Vec<ShutdownHost>,
    /// In phase `idle`, the running operations that prevent a shutdown. Afterwards, the guests
    /// that have not shut down and cannot be suspended, for which the shutdown waits.
    pub blockers: Vec<String>,
}

/// A VM in a cluster shutdown.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ShutdownVm {
    /// The VM's ID.
    pub vm: VmId,
    /// The VM's name.
    pub name: Name,
    /// The VM's host.
    pub host: HostId,
    /// Whether the VM is down.
    pub stopped: bool,
}

/// A host in a cluster shutdown.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ShutdownHost {
    /// The host's ID.
    pub host: HostId,
    /// The host's name.
    pub name: Name,
    /// Whether the leader hears from the host.
    pub reachable: bool,
    /// Whether the host is ready to power off.
    pub released: bool,
    /// Why the host could not disconnect from some of its storage. It powers off regardless.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}
