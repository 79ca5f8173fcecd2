//! Import plans: which VMs of a source to import, where to put them, and how far each has come.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::appliances::PortGroupPolicy;
use crate::condition::Condition;
use crate::ids::{HostId, ImportPlanId, ImportSourceId, ProjectId, VmId};
use crate::import_sources::ImportSourcePower;
use crate::names::{Name, Ref};
use crate::schema::ToSchema;
use crate::units::{Mib, Millis};
use crate::vms::is_default;

/// Maximum number of import plans.
pub const IMPORT_PLANS_MAX: usize = 64;
/// Maximum number of VMs in a plan, and of entries in each of its lists and mappings.
pub const PLAN_VMS_MAX: usize = 500;
/// Maximum size of the descriptions of a plan's VMs, in bytes of JSON.
pub const PLAN_BYTES_MAX: usize = 1 << 20;
/// Maximum `concurrency`.
pub const CONCURRENCY_MAX: u32 = 32;
/// Maximum `shutdown_timeout_seconds`.
pub const SHUTDOWN_TIMEOUT_MAX: u32 = 24 * 3600;
/// Maximum `bandwidth_mib_per_second`.
pub const BANDWIDTH_MAX: u32 = 1 << 20;
/// Default `concurrency`.
pub const CONCURRENCY_DEFAULT: u32 = 2;
/// Default `shutdown_timeout_seconds`.
pub const SHUTDOWN_TIMEOUT_DEFAULT: u32 = 600;
/// Default `sync_interval_seconds`.
pub const SYNC_INTERVAL_DEFAULT: u32 = 3600;
/// Maximum `sync_interval_seconds`.
pub const SYNC_INTERVAL_MAX: u32 = 24 * 3600;
/// Default `window_seconds`.
pub const CUTOVER_WINDOW_DEFAULT: u32 = 3600;
/// Maximum `window_seconds`.
pub const CUTOVER_WINDOW_MAX: u32 = 7 * 24 * 3600;
/// Latest time for which a cutover can be scheduled: the start of the year 2200.
pub const CUTOVER_AT_MAX: Millis = Millis(7_258_118_400_000);

/// The VMs of a plan: those that match any of `vms`, `folders` and `patterns`, and none of
/// `exclude`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ImportSelection {
    /// Exact names or IDs. Each must match exactly one VM.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub vms: Vec<String>,
    /// Folders, with their subfolders: a full path such as `/DC1/vm/Production`, or its last
    /// components, such as `Production`. Templates are not selected.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub folders: Vec<String>,
    /// Name patterns with `*` and `?`, ignoring case. Templates are not selected.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub patterns: Vec<String>,
    /// Name patterns or IDs of VMs to leave out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exclude: Vec<String>,
}

/// Where the VMs of a plan go.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ImportMappings {
    /// Networks by the name or ID of the source's network. An ID takes precedence.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub networks: BTreeMap<String, Ref>,
    /// Network for NICs that `networks` does not map. Without it, such a NIC blocks its VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<Ref>,
    /// Pools by the name of the source's datastore.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub datastores: BTreeMap<String, Ref>,
    /// Pool for disks that `datastores` does not map. Default: the only shared pool, or local
    /// storage if there is none. With several shared pools, `pool` or `local` is required.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<Ref>,
    /// Use local storage for those disks, even if the cluster has a shared pool.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub local: bool,
    /// Projects by the source's folder, written as in the selection. The innermost folder applies.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub folders: BTreeMap<String, Ref>,
    /// Project for VMs that `folders` does not map. Default: the default project.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<Ref>,
    /// New names by the source VM's name or ID. Default: the source's name, with unsupported
    /// characters replaced.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub names: BTreeMap<String, Name>,
    /// Host for all VMs. Default: automatic placement.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<Ref>,
}

/// When the disks are copied, and when the imported VM starts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ImportMode {
    /// The VM starts at once and fetches blocks on demand while its disks are copied.
    Instant,
    /// The VM stays stopped while its disks are copied.
    #[default]
    Copy,
    /// The disks are copied while the source runs. The VM starts after a separate cutover request.
    Warm,
}

/// The method that copies one VM's disks, given the plan's mode and the VM's storage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ImportMethod {
    /// From snapshots, while the source runs.
    Warm,
    /// From the files of the stopped source, while the imported VM runs.
    Instant,
    /// From the files of the stopped source.
    Cold,
    /// Through an export lease on the stopped source. The VM cannot start during the copy.
    Export,
}

/// Request to create an import plan, or to preview one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ImportPlanCreate {
    /// Name, unique among import plans.
    pub name: Name,
    /// The import source.
    pub source: Ref,
    /// The VMs to import.
    pub selection: ImportSelection,
    /// Where the VMs go.
    #[serde(default, skip_serializing_if = "is_default")]
    pub mappings: ImportMappings,
    /// When the VMs start. Default: `copy`.
    #[serde(default)]
    pub mode: ImportMode,
    /// Shut down the guests of running source VMs at cutover. Otherwise such a VM fails.
    #[serde(default, skip_serializing_if = "is_default")]
    pub shut_down_sources: bool,
    /// Time that a guest has to shut down, 1 to 86400 seconds. Default: 600.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shutdown_timeout_seconds: Option<u32>,
    /// Power off a source VM whose guest does not shut down. Requires `shut_down_sources`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub force_power_off: bool,
    /// In `copy` mode, start each VM when its copy is complete.
    #[serde(default, skip_serializing_if = "is_default")]
    pub start_after_copy: bool,
    /// Number of VMs that are imported at once, 1 to 32. Default: 2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub concurrency: Option<u32>,
    /// Limit for the plan's background copies, in MiB per second. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bandwidth_mib_per_second: Option<u32>,
    /// Leave out blocked VMs. Otherwise a plan with a blocked VM is refused.
    #[serde(default, skip_serializing_if = "is_default")]
    pub skip_blocked: bool,
    /// In `warm` mode, the pause between passes while a VM waits for its cutover, 1 to 86400
    /// seconds. Default: 3600.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sync_interval_seconds: Option<u32>,
    /// Run a guest on an incomplete copy only once a snapshot protects its source. Without one, an
    /// instant import fails, and so does a start during a plain copy. If false, the VM starts with
    /// a warning and an alert. Default: true. Not for `warm` mode.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub require_snapshot: Option<bool>,
    /// Whether the NICs get anti-spoofing. It stops DHCP servers, router advertisements and other
    /// source MAC addresses, which VRRP, CARP and bonds use. Default: false. Required if a
    /// network is shared with other projects.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub anti_spoofing: Option<bool>,
    /// Generate new MAC addresses, UUIDs and serial numbers, so that a VM can run beside its
    /// source, as in a rehearsal.
    #[serde(default, skip_serializing_if = "is_default")]
    pub new_identity: bool,
    /// Leave `vmware_tools` off and import no guestinfo. By default, the setting is turned on if
    /// the source has VMware Tools or guestinfo, and all hosts support it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub no_vmware_tools: bool,
    /// Time zone of the Windows guests' clocks, such as `Europe/Berlin` or `+01:00`. Required if
    /// the plan selects a Windows guest. Other guests get UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
}

impl ImportPlanCreate {
    /// A request with all defaults.
    pub fn new(name: Name, source: Ref, selection: ImportSelection) -> Self {
        Self {
            name,
            source,
            selection,
            mappings: ImportMappings::default(),
            mode: ImportMode::default(),
            shut_down_sources: false,
            shutdown_timeout_seconds: None,
            force_power_off: false,
            start_after_copy: false,
            concurrency: None,
            bandwidth_mib_per_second: None,
            skip_blocked: false,
            sync_interval_seconds: None,
            require_snapshot: None,
            anti_spoofing: None,
            new_identity: false,
            no_vmware_tools: false,
            time_zone: None,
        }
    }
}

/// Request to update an import plan. Omitted fields are unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ImportPlanUpdate {
    /// New mappings, for the VMs that have not been created yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mappings: Option<ImportMappings>,
    /// Whether to shut down running source VMs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shut_down_sources: Option<bool>,
    /// Whether to power off a source VM whose guest does not shut down.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub force_power_off: Option<bool>,
    /// Number of VMs that are imported at once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub concurrency: Option<u32>,
    /// Bandwidth limit in MiB per second. 0 removes the limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bandwidth_mib_per_second: Option<u32>,
    /// Expected revision. An update fails with `revision_conflict` if the plan has changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// Pause between the passes of a warm copy, in seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sync_interval_seconds: Option<u32>,
    /// Whether a guest runs on an incomplete copy only once a snapshot protects its source.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub require_snapshot: Option<bool>,
    /// Anti-spoofing of the VMs that have not been created yet. Required if it is off, and
    /// `mappings` adds the plan's first network that is shared with other projects.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub anti_spoofing: Option<bool>,
    /// Time zone of the Windows guests that have not been created yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
}

/// Request to begin the cutover of VMs, or their copy in `warm` mode.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ImportPlanStart {
    /// Source names, source IDs or new names. Default: all pending VMs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub vms: Vec<String>,
}

/// Request to start or schedule the cutover of VMs in a `warm` plan. Replaces an earlier request.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ImportPlanCutover {
    /// Source names, source IDs or new names. Default: all started VMs that await their cutover.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub vms: Vec<String>,
    /// Earliest time of the cutover. Default: as soon as each VM is ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<Millis>,
    /// Cancel a cutover whose shutdown has not begun within this time after `at` or the request,
    /// 1 to 604800 seconds. Default: 3600 with `at`, otherwise unlimited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub window_seconds: Option<u32>,
}

/// Request to cancel the cutover of VMs in a `warm` plan.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ImportPlanCutoverCancel {
    /// Source names, source IDs or new names. Default: all VMs whose cutover can be cancelled.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub vms: Vec<String>,
}

/// Request to try failed or rolled-back VMs again.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ImportPlanRetry {
    /// Source names, source IDs or new names. Default: all failed VMs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub vms: Vec<String>,
    /// Delete the imported VM and its volumes, with all that its guest has written, and copy again.
    /// Without it, a copy resumes if it can, and a VM that has ever started is never deleted.
    #[serde(default, skip_serializing_if = "is_default")]
    pub discard_changes: bool,
}

/// Request to stop imported VMs and start those of their sources that the plan has seen running.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ImportPlanRollback {
    /// Source names, source IDs or new names. Default: all VMs whose import has been started.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub vms: Vec<String>,
    /// Delete the imported VMs and their volumes, with all that their guests have written.
    #[serde(default, skip_serializing_if = "is_default")]
    pub delete_vms: bool,
    /// Do not start the source VMs. The source does not have to be reachable.
    #[serde(default, skip_serializing_if = "is_default")]
    pub leave_sources_off: bool,
}

/// Phase of a VM in an import plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ImportPhase {
    /// The import has not been started.
    Pending,
    /// Waiting for the plan's concurrency limit or for a cutover. The source VM is untouched.
    Queued,
    /// The source VM is being checked, and shut down if the plan allows it.
    StoppingSource,
    /// The VM and its volumes are being created.
    Preparing,
    /// The disks are being copied. In `instant` mode, the VM runs meanwhile.
    Copying,
    /// The VM no longer needs its source.
    Done,
    /// The import stopped with an error. Retry it or roll it back.
    Failed,
    /// The imported VM is being stopped, and then the source VM is started.
    RollingBack,
    /// The rollback is complete.
    RolledBack,
}

impl ImportPhase {
    /// Whether an import or a rollback is in progress. In a `warm` plan, that includes the wait for
    /// a cutover request.
    pub fn is_active(self) -> bool {
        !matches!(
            self,
            Self::Pending | Self::Done | Self::Failed | Self::RolledBack
        )
    }
}

/// Progress of the copy of a VM's disks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ImportProgress {
    /// Bytes of the disks that have been copied. In a warm copy, by the first pass.
    pub copied_bytes: u64,
    /// Total size of the disks in bytes.
    pub total_bytes: u64,
    /// Recent rate of progress, if known.
    pub bytes_per_second: Option<u64>,
    /// Estimated time until the copy is complete, if known.
    pub eta_seconds: Option<u64>,
}

/// Stage of a started VM in a `warm` plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ImportStage {
    /// The whole disks are being copied while the source runs.
    InitialCopy,
    /// The changes since the initial copy are being copied.
    CatchingUp,
    /// The VM is ready for its cutover.
    Ready,
    /// The source is being shut down, or is off while the rest is copied.
    CuttingOver,
    /// The cutover has failed or was cancelled, and the source is being started again.
    RestartingSource,
}

/// The passes of a warm copy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ImportPasses {
    /// Number of completed passes.
    pub completed: u32,
    /// Progress of the running pass.
    pub current: Option<ImportProgress>,
    /// Bytes that the last completed pass has copied.
    pub last_bytes: u64,
    /// Size of the changes on the source that remain to be copied, if measured.
    pub pending_bytes: Option<u64>,
    /// Time of the newest snapshot that has been copied completely.
    pub synced_at: Option<Millis>,
    /// Time at which the next pass is due.
    pub next_at: Option<Millis>,
}

/// An estimate of the time from a source's shutdown until the imported guest has booted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ImportDowntime {
    /// Total in seconds, including 60 seconds for the guest's shutdown and boot.
    pub seconds: u64,
    /// Bytes to copy during the downtime.
    pub bytes: u64,
    /// Whether the rate of the copy was measured. Otherwise it is assumed.
    pub measured: bool,
}

/// A VM in an import plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ImportPlanVm {
    /// ID on the source.
    pub source_id: String,
    /// Name on the source.
    pub source_name: String,
    /// Folder on the source.
    pub folder: String,
    /// Name of the imported VM.
    pub name: Name,
    /// The imported VM, while it exists.
    pub vm: Option<VmId>,
    /// Phase.
    pub phase: ImportPhase,
    /// Why the import has failed, or what it is waiting for.
    pub condition: Option<Condition>,
    /// Progress of the copy.
    pub progress: ImportProgress,
    /// Time at which the cutover or the warm copy began.
    pub started_at: Option<Millis>,
    /// Time at which the VM was created.
    pub created_at: Option<Millis>,
    /// Time at which the import or rollback ended.
    pub finished_at: Option<Millis>,
    /// Copy method.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub method: Option<ImportMethod>,
    /// Stage, while the VM is being imported by a `warm` plan.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stage: Option<ImportStage>,
    /// Passes of a warm copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub passes: Option<ImportPasses>,
    /// Expected downtime. Absent after the import, and before a warm copy has been measured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expected_downtime: Option<ImportDowntime>,
    /// Earliest time of a requested cutover that has not begun.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cutover_at: Option<Millis>,
    /// Time at which the requested cutover expires, unless its shutdown has begun.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cutover_expires_at: Option<Millis>,
    /// Reason the last requested cutover did not complete. The VM awaits a new request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cutover_error: Option<Condition>,
    /// Time at which the plan asked the source's guest to shut down.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shutdown_at: Option<Millis>,
    /// Names of the import's snapshots on the source VM, including those being created or removed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub snapshots: Vec<String>,
    /// Risks that do not stop the import.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// An import plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ImportPlan {
    /// Unique ID.
    pub id: ImportPlanId,
    /// Name.
    pub name: Name,
    /// The import source.
    pub source: ImportSourceId,
    /// The selection from which `vms` was taken when the plan was created.
    pub selection: ImportSelection,
    /// Where the VMs go.
    pub mappings: ImportMappings,
    /// When the VMs start. Hosts of 0.6.0 report a warm plan as `copy`, and set `warm`.
    pub mode: ImportMode,
    /// Whether the plan was created with the mode `warm`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub warm: bool,
    /// Whether running source VMs are shut down.
    pub shut_down_sources: bool,
    /// Time that a guest has to shut down, in seconds.
    pub shutdown_timeout_seconds: u32,
    /// Whether a source VM is powered off if its guest does not shut down.
    pub force_power_off: bool,
    /// Whether each VM starts when its copy is complete.
    pub start_after_copy: bool,
    /// Number of VMs that are imported at once.
    pub concurrency: u32,
    /// Limit for background copies, in MiB per second.
    pub bandwidth_mib_per_second: Option<u32>,
    /// The VMs, in the order in which they are imported.
    pub vms: Vec<ImportPlanVm>,
    /// Creation time.
    pub created_at: Millis,
    /// Cluster revision of the last change to the plan's settings.
    pub revision: u64,
    /// Pause between the passes of a warm copy, in seconds. Absent in other modes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sync_interval_seconds: Option<u32>,
    /// Whether a guest runs on an incomplete copy only once a snapshot protects its source.
    #[serde(default, skip_serializing_if = "is_default")]
    pub require_snapshot: bool,
    /// Whether the NICs get anti-spoofing. Absent if the request did not choose, which means true.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub anti_spoofing: Option<bool>,
    /// Whether the VMs get new MAC addresses, UUIDs and serial numbers.
    #[serde(default, skip_serializing_if = "is_default")]
    pub new_identity: bool,
    /// Whether the VMs are imported without `vmware_tools` and guestinfo.
    #[serde(default, skip_serializing_if = "is_default")]
    pub no_vmware_tools: bool,
    /// Time zone of the Windows guests' clocks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
}

impl ImportPlan {
    /// The mode that the plan was created with, even if a host of 0.6.0 has described it.
    pub fn requested_mode(&self) -> ImportMode {
        match self.warm {
            true => ImportMode::Warm,
            false => self.mode,
        }
    }
}

/// What an import would do with one VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ImportVmPreview {
    /// ID on the source.
    pub source_id: String,
    /// Name on the source.
    pub source_name: String,
    /// Folder on the source.
    pub folder: String,
    /// Power state on the source.
    pub power: ImportSourcePower,
    /// Name of the imported VM.
    pub name: Name,
    /// Project of the imported VM.
    pub project: ProjectId,
    /// The host that placement would choose now. Absent if the VM is blocked.
    pub host: Option<HostId>,
    /// Total size of the disks in bytes.
    pub disk_bytes: u64,
    /// Settings that are kept.
    pub kept: Vec<String>,
    /// Settings that are changed or dropped.
    pub changed: Vec<String>,
    /// Reasons why the VM cannot be imported, given the VMs before it in the plan.
    pub blocking: Vec<String>,
    /// Whether the VM is blocked only because the plan cannot shut its running source down. The
    /// plan can be created with this VM; shut the source down before its cutover.
    #[serde(default, skip_serializing_if = "is_default")]
    pub needs_manual_shutdown: bool,
    /// Risks that do not block the import.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Copy method.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub method: Option<ImportMethod>,
    /// Expected downtime. Absent for a warm copy, which measures it while it runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expected_downtime: Option<ImportDowntime>,
}

/// The result of a dry run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ImportPlanPreview {
    /// The selected VMs.
    pub vms: Vec<ImportVmPreview>,
    /// False if a VM is blocked for lack of storage, memory or quota.
    pub fits: bool,
    /// vCPUs of all selected VMs.
    pub vcpus: u64,
    /// Memory of all selected VMs, in MiB.
    pub memory: Mib,
    /// Size of all selected disks, in MiB.
    pub storage: Mib,
    /// Remarks on the plan as a whole, such as a mapping that no VM uses.
    pub warnings: Vec<String>,
    /// The policies of the selected VMs' port groups, where the source reports them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub port_groups: Vec<PortGroupPolicy>,
}
