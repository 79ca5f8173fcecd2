//! Recovery plans: how the VMs of another site are tested and started in this cluster.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::error::Remedy;
use crate::ids::{BackupId, RecoveryPlanId, TaskId, VmId};
use crate::names::{Name, Ref};
use crate::schema::ToSchema;
use crate::units::Millis;

/// Maximum number of recovery plans.
pub const RECOVERY_PLANS_MAX: usize = 64;
/// How long a run waits for a guest to boot or shut down by default, in seconds.
pub const GUEST_SECONDS_DEFAULT: u32 = 300;
/// The longest that a run can wait for a guest, in seconds.
pub const GUEST_SECONDS_MAX: u32 = 7200;

/// Settings of a recovery plan. The keys of the maps are names at the other site, and anything
/// unmapped keeps its name. Responses contain IDs for all references.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RecoveryPlanSpec {
    /// Name, unique among recovery plans.
    pub name: Name,
    /// The site whose VMs the plan recovers.
    pub site: Ref,
    /// The VMs. Default: all that the site replicates to this cluster.
    #[serde(default)]
    pub vms: Vec<Ref>,
    /// Groups that start one after another. All other VMs start last.
    #[serde(default)]
    pub start_order: Vec<RecoveryGroup>,
    /// Networks for a failover.
    #[serde(default)]
    pub networks: BTreeMap<String, Ref>,
    /// Isolated networks for a test. Default: a temporary network.
    #[serde(default)]
    pub test_networks: BTreeMap<String, Ref>,
    /// Pools for the standby volumes. The key `*` matches local storage and all other pools.
    #[serde(default)]
    pub pools: BTreeMap<String, Ref>,
    /// Projects for the standby VMs.
    #[serde(default)]
    pub projects: BTreeMap<String, Ref>,
    /// Replaces static addresses, gateways and DNS servers. Maps an address to an address, or a
    /// subnet to one of the same size. The most specific entry applies.
    #[serde(default)]
    pub addresses: BTreeMap<String, String>,
    /// Expected revision. An update fails with `revision_conflict` if the plan has changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

/// VMs that start together.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RecoveryGroup {
    /// The VMs.
    #[serde(default)]
    pub vms: Vec<Ref>,
}

/// A recovery plan. Pairing creates one with the name of the site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RecoveryPlan {
    /// Unique ID.
    pub id: RecoveryPlanId,
    /// Name.
    pub name: Name,
    /// Settings, in the form that an update takes.
    pub spec: RecoveryPlanSpec,
    /// The VMs that the plan selects now.
    pub selected_vms: Vec<VmId>,
    /// What would keep VMs from being recovered now.
    pub problems: Vec<String>,
    /// What a failover would omit or put elsewhere, and the mappings that no VM uses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The current or last test.
    pub test: Option<RecoveryRun>,
    /// The current or last failover or failback.
    pub failover: Option<RecoveryRun>,
    /// Creation time.
    pub created_at: Millis,
    /// Cluster revision of the last change to the settings.
    pub revision: u64,
    /// `problems`, with one entry for each cause.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub causes: Vec<RecoveryProblem>,
    /// When a test last succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub test_passed_at: Option<Millis>,
}

/// What would keep VMs from being recovered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RecoveryProblem {
    /// The affected VMs. Empty for a problem of the plan itself.
    pub vms: Vec<Name>,
    /// The cause, and what to do.
    pub message: String,
    /// The message as data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remedy: Option<Box<Remedy>>,
}

/// Request to test, fail over or fail back a plan.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RecoveryStart {
    /// Only these VMs of the plan. Default: all.
    #[serde(default)]
    pub vms: Vec<Ref>,
    /// Test or unplanned failover: use each VM's newest point that is not later than this. Default:
    /// the newest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<Millis>,
    /// Failover: first shut the VMs down at the other site, and receive their last changes.
    #[serde(default)]
    pub planned: bool,
    /// Failover: accept the loss of the latest writes although the other site answers. Without
    /// `planned`, `at` or this option, such a failover is refused.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unplanned: bool,
    /// Test: keep the test VMs until a cleanup is requested.
    #[serde(default)]
    pub keep: bool,
    /// How long to wait for each guest agent. With 0, a running VM counts as up. A test fails
    /// for a silent agent only if this is set. Default: 300, or 60 in a test.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boot_timeout_seconds: Option<u32>,
    /// How long a guest may take to shut down before the run fails. Default: 300.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shutdown_timeout_seconds: Option<u32>,
}

/// What a run of a plan does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RecoveryKind {
    /// Starts copies of the VMs on an isolated network.
    Test,
    /// Starts the VMs without contacting the other site.
    Failover,
    /// Shuts the VMs down at the other site, and starts them here with all their data.
    PlannedFailover,
    /// Backs up this cluster's outdated copies, then performs a planned failover.
    Failback,
}

/// Progress of a VM in a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RecoveryPhase {
    /// Waiting for a recovery point.
    Syncing,
    /// Waiting for the shutdown at the other site, and for the last changes.
    ShuttingDown,
    /// The disks and firmware state are being set to the recovery point.
    Preparing,
    /// Waiting for earlier groups.
    Waiting,
    /// The VM is starting, or its guest agent has not answered yet.
    Starting,
    /// The VM has started.
    Up,
    /// The VM was not recovered; see `message`.
    Failed,
}

/// The report of a test, failover or failback.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RecoveryRun {
    /// What the run does.
    pub kind: RecoveryKind,
    /// The run's task.
    pub task: TaskId,
    /// Start time.
    pub started_at: Millis,
    /// Completion time.
    pub ended_at: Option<Millis>,
    /// Why the run failed.
    pub error: Option<String>,
    /// Whether VMs, volumes or networks of a test still exist.
    pub needs_cleanup: bool,
    /// The VMs, in start order.
    pub vms: Vec<RecoveryVm>,
    /// Whether the run failed because it was cancelled.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cancelled: bool,
}

/// A VM in a run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RecoveryVm {
    /// The replicated VM.
    pub vm: VmId,
    /// The VM's name.
    pub name: Name,
    /// The temporary VM of a test.
    pub test_vm: Option<VmId>,
    /// Position in the start order, from 0.
    pub group: u32,
    /// Progress.
    pub phase: RecoveryPhase,
    /// When the phase began.
    pub phase_since: Millis,
    /// The recovery point.
    pub point: Option<BackupId>,
    /// The moment that the point holds.
    pub point_at: Option<Millis>,
    /// Bytes that the other site sent for this run.
    pub sent_bytes: u64,
    /// When the VM began to run.
    pub running_at: Option<Millis>,
    /// When the guest agent answered.
    pub agent_at: Option<Millis>,
    /// What the VM is waiting for, or why it failed.
    pub message: Option<String>,
    /// The message as data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remedy: Option<Box<Remedy>>,
}
