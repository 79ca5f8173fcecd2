//! Import plans and the progress of each VM in them.

pub(crate) mod passes;
mod sources;

use std::collections::BTreeMap;

use api::FaultCode;
use api::condition::Condition;
use api::ids::{ImportPlanId, ImportSourceId, VmId, VolumeId};
use api::import_plans::{
    CONCURRENCY_DEFAULT, ImportMethod, ImportMode, ImportPhase, ImportPlanCreate, ImportProgress,
    SHUTDOWN_TIMEOUT_DEFAULT, SYNC_INTERVAL_DEFAULT,
};
use api::import_sources::{ImportSourceBacking, ImportSourcePower, ImportSourceVm};
use api::names::{Name, Ref};
use api::units::Millis;
use api::vms::{VmPhase, is_default};
use api::volumes::VolumePhase;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub use self::passes::PassCheckpoint;
use self::passes::{Activity, Cutover, Passes};
pub use self::sources::{SourceRecord, SourceSnapshot, SourceUsage};
use crate::records::backups::ZoneRules;
use crate::records::table::Record;
use crate::records::{Feature, Refused, State, Table, VmRecord, VolumeRecord};

/// An import plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanRecord {
    /// Its ID.
    pub id: ImportPlanId,
    /// Its source.
    pub source: ImportSourceId,
    /// Its name and settings.
    pub spec: ImportPlanCreate,
    /// The rules of its time zone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) zone: Option<ZoneRules>,
    /// Its VMs. The list never changes, so an index identifies an entry.
    pub entries: Vec<Entry>,
    /// When it was created.
    pub created_at: Millis,
    /// The revision of the last change to `spec`.
    pub revision: u64,
}

impl PlanRecord {
    /// How many VMs are imported at once.
    pub fn concurrency(&self) -> u32 {
        self.spec.concurrency.unwrap_or(CONCURRENCY_DEFAULT)
    }

    /// The offset of a Windows guest's clock, if the plan has a time zone.
    pub(crate) fn rtc_offset(&self, vm: &ImportSourceVm, at: Millis) -> Option<i64> {
        let zone = self.zone.as_ref().filter(|_| vm.os.knows_hyperv())?;
        Some(zone.offset_seconds(at))
    }

    pub(crate) fn sync_interval_seconds(&self) -> u32 {
        let seconds = self.spec.sync_interval_seconds;
        seconds.unwrap_or(SYNC_INTERVAL_DEFAULT)
    }

    pub(crate) fn shutdown_timeout_seconds(&self) -> u32 {
        let seconds = self.spec.shutdown_timeout_seconds;
        seconds.unwrap_or(SHUTDOWN_TIMEOUT_DEFAULT)
    }
}

impl Record for PlanRecord {
    fn id(&self) -> Uuid {
        self.id.0
    }
    fn name(&self) -> &Name {
        &self.spec.name
    }
}

/// One VM of a plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The source VM as it was listed, or as it was when our VM was created. It has no notes.
    pub source: ImportSourceVm,
    /// The name for our VM.
    pub name: Name,
    /// Its phase.
    pub phase: ImportPhase,
    /// Increases with every cutover, snapshot and rollback, which makes earlier reports void.
    pub attempt: u32,
    /// Why it has failed, or what it waits for.
    pub condition: Option<Condition>,
    /// Our VM, while it exists.
    pub vm: Option<VmId>,
    /// The revision at which our VM was created.
    pub vm_revision: u64,
    /// The volumes that were created with our VM, one per disk.
    pub volumes: Vec<VolumeId>,
    /// What the volumes are copied from, until the copy is complete.
    pub identity: Option<SourceIdentity>,
    /// The source may differ from `identity`, so the copy can never continue.
    pub source_changed: bool,
    /// The source VM has been seen running since the plan was created, so a rollback starts it.
    #[serde(default)]
    pub source_was_on: bool,
    /// A rollback has started the source VM.
    #[serde(default)]
    pub source_restarted: bool,
    /// The copy continues from the snapshot despite a rollback, to keep the guest's writes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub finishes_copy: bool,
    /// Our VM is still to be started.
    pub starts: bool,
    /// The guest of a plain copy has not run, even if a user has started its VM.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) is_held: bool,
    /// Our VM is to be deleted before the next cutover.
    pub discards: bool,
    /// Set until a rollback has succeeded.
    pub rollback: Option<RollbackSteps>,
    /// When the latest cutover began.
    pub started_at: Option<Millis>,
    /// When our VM was created.
    pub created_at: Option<Millis>,
    /// When the import or rollback ended.
    pub finished_at: Option<Millis>,
    /// The names of the snapshots that the import needs, oldest first.
    #[serde(default, skip_serializing_if = "is_default")]
    pub snapshots: Vec<String>,
    /// What the runner's watch of the source has last reported.
    #[serde(default, skip_serializing_if = "is_default")]
    pub source_problem: Option<Condition>,
    /// Why an on-demand copy has no snapshot.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) unprotected: Option<Condition>,
    /// Set if our VM's volumes are written in passes instead of on demand.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) passes: Option<Passes>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) cutover: Cutover,
}

impl Entry {
    pub(crate) fn new(source: ImportSourceVm, name: Name) -> Self {
        Self {
            source_was_on: source.power == ImportSourcePower::On,
            source_restarted: false,
            finishes_copy: false,
            source,
            name,
            phase: ImportPhase::Pending,
            attempt: 0,
            condition: None,
            vm: None,
            vm_revision: 0,
            volumes: Vec::new(),
            identity: None,
            source_changed: false,
            starts: false,
            is_held: false,
            discards: false,
            rollback: None,
            started_at: None,
            created_at: None,
            finished_at: None,
            snapshots: Vec::new(),
            source_problem: None,
            unprotected: None,
            passes: None,
            cutover: Cutover::default(),
        }
    }

    /// What the runner has to do now.
    pub fn work(&self, state: &State, plan: &PlanRecord) -> Option<Work> {
        match self.phase {
            ImportPhase::StoppingSource if self.cutover.abort.is_some() => Some(Work::StartSource),
            ImportPhase::StoppingSource => {
                // A source that runs again during a copy has changed, and may be in use.
                let may_shut_down =
                    plan.spec.shut_down_sources && (self.vm.is_none() || self.warm().is_some());
                let timeout = u64::from(plan.shutdown_timeout_seconds()) * 1000;
                Some(Work::StopSource {
                    may_shut_down,
                    may_power_off: may_shut_down && plan.spec.force_power_off,
                    deadline: Millis(self.started_at?.0.saturating_add(timeout)),
                })
            }
            ImportPhase::Preparing if self.vm.is_none() => Some(Work::InspectSource),
            ImportPhase::Preparing | ImportPhase::Copying => {
                let is_final = self.warm().is_none_or(|it| it.is_final);
                match self.passes.as_ref().map(|it| &it.activity) {
                    // If the host is down, somebody may start the source before the copy ends.
                    Some(Activity::Seal) => Some(Work::WatchSource),
                    Some(Activity::Confirm) => Some(Work::ConfirmSource),
                    _ if self.awaits_snapshot(state) => Some(Work::TakeSnapshot { is_final }),
                    _ if self.warm().is_some() => Some(Work::MonitorSource { is_final }),
                    _ => Some(Work::WatchSource),
                }
            }
            ImportPhase::RollingBack => {
                let is_up = self.our_vm(state).is_some_and(VmRecord::is_up);
                (self.rollback?.start_source && !is_up).then_some(Work::StartSource)
            }
            _ => None,
        }
    }

    /// How the VM's disks are copied.
    pub fn method(&self, plan: &PlanRecord) -> ImportMethod {
        Order::new(plan, &self.source, &self.name).method()
    }

    /// Whether the source that is to be started may still be shutting down.
    pub fn interrupts_shutdown(&self) -> bool {
        let abort = self.cutover.abort.as_ref();
        abort.is_some_and(|it| it.interrupts_shutdown)
            || self.rollback.is_some_and(|it| it.interrupts_shutdown)
    }

    /// Whether our guest may have run, if only in the cluster before a recovery.
    pub(crate) fn has_run(&self, state: &State) -> bool {
        self.our_vm(state)
            .is_some_and(|vm| (vm.generation > 0 && !self.is_held) || self.vm_revision == 0)
    }

    /// Whether our guest has written data that is readable only together with the source's files.
    /// That data is no longer in service once a rollback has started the source.
    pub(crate) fn has_dependent_guest(&self, state: &State) -> bool {
        self.passes.is_none()
            && !self.source_restarted
            && self.has_run(state)
            && self.needs_source(state)
    }

    /// Whether our VM's host is able to write a pass.
    pub(crate) fn has_writer(&self, state: &State) -> bool {
        let vm = self
            .our_vm(state)
            .filter(|vm| vm.phase != VmPhase::Deleting);
        let host = vm.and_then(|vm| state.host(vm.host));
        host.is_some_and(|it| it.is_up()) && !state.is_shutting_down()
    }

    pub(crate) fn our_vm<'s>(&self, state: &'s State) -> Option<&'s VmRecord> {
        state.vm(self.vm?)
    }

    pub(crate) fn our_volumes<'s>(
        &'s self,
        state: &'s State,
    ) -> impl Iterator<Item = &'s VolumeRecord> {
        self.volumes.iter().filter_map(|id| state.volume(*id))
    }

    /// Whether a volume still has blocks that only the source can supply.
    pub(crate) fn needs_source(&self, state: &State) -> bool {
        self.our_volumes(state).any(|it| it.on_demand.is_some())
    }

    /// Whether an incomplete copy can continue, provided that the source proves unchanged.
    pub(crate) fn can_resume(&self, state: &State) -> bool {
        let is_usable = |id: &VolumeId| {
            let volume = state.volume(*id);
            volume.is_some_and(|it| it.phase != VolumePhase::Failed)
        };
        // A warm copy that has ended has given its snapshots up.
        self.warm().is_none()
            && self.needs_source(state)
            && !self.source_changed
            && self.volumes.iter().all(is_usable)
    }

    fn shares_mac_with(&self, vm: &VmRecord) -> bool {
        let mut macs = self.source.nics.iter().filter_map(|nic| nic.mac.as_ref());
        macs.any(|mac| vm.nics.iter().any(|nic| nic.mac.eq_ignore_ascii_case(mac)))
    }

    /// Whether it counts against the plan's concurrency.
    pub(crate) fn takes_slot(&self) -> bool {
        self.is_under_way() && self.warm().is_none_or(|it| !it.is_ready)
    }

    /// Whether the import has left the queue, and has not ended.
    pub(crate) fn is_under_way(&self) -> bool {
        use ImportPhase::*;
        matches!(self.phase, StoppingSource | Preparing | Copying)
    }

    pub(crate) fn progress(&self, state: &State) -> ImportProgress {
        let total_bytes = disk_bytes(&self.source);
        let (mut copied_bytes, mut rate) = (0_u64, 0_u64);
        let volumes = self.volumes.iter().filter(|_| self.vm.is_some());
        for (id, disk) in volumes.zip(&self.source.disks) {
            let present = match state.volume(*id).map(|it| &it.on_demand) {
                Some(Some(copy)) => {
                    rate = rate.saturating_add(copy.progress.bytes_per_second);
                    copy.progress.present_bytes
                }
                Some(None) => disk.size_bytes,
                None => 0,
            };
            copied_bytes = copied_bytes.saturating_add(present.min(disk.size_bytes));
        }
        if self.phase == ImportPhase::Done
            || self.passes.as_ref().is_some_and(|it| it.completed > 0)
        {
            (copied_bytes, rate) = (total_bytes, 0);
        }
        let rate = Some(rate).filter(|rate| *rate > 0 && self.phase == ImportPhase::Copying);
        ImportProgress {
            copied_bytes,
            total_bytes,
            bytes_per_second: rate,
            eta_seconds: rate.map(|rate| total_bytes.saturating_sub(copied_bytes).div_ceil(rate)),
        }
    }
}

/// What a rollback does after our VM has stopped, in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RollbackSteps {
    /// The source VM is still to be started.
    pub start_source: bool,
    /// Our VM and its volumes are to be deleted.
    pub delete_vm: bool,
    /// The rollback has interrupted a cutover, so the source's guest may still be shutting down.
    pub interrupts_shutdown: bool,
}

/// What must stay the same on the source while a copy runs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct SourceIdentity {
    /// The VM's change version after it was powered off.
    pub change_version: String,
    /// One per disk.
    pub disks: Vec<DiskIdentity>,
}

/// The files of a disk on the source.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct DiskIdentity {
    /// The descriptors and extents of its snapshot chain, newest first.
    pub files: Vec<SourceFile>,
}

/// A file on the source.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct SourceFile {
    /// Its datastore path.
    pub path: String,
    /// Its length.
    pub size_bytes: u64,
    /// The content ID, if it is a descriptor.
    pub cid: Option<u32>,
}

/// What the runner has to do on the source for an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Work {
    /// Report `SourceOff` once the source VM is off, or `SourceStopped` for a warm copy.
    StopSource {
        /// Whether its guest may be asked to shut down. If not, a running VM is a failure.
        may_shut_down: bool,
        /// Whether it may be powered off if the guest does not shut down.
        may_power_off: bool,
        /// When the guest's time is over.
        deadline: Millis,
    },
    /// Report what happens to the source VM during a copy that is not warm, or after `Confirmed`.
    WatchSource,
    /// Our VM is down: start the source VM, and report `SourceStarted`.
    StartSource,
    /// Check the source VM for a warm copy, and report `Inspected`.
    InspectSource,
    /// Create the last of the entry's snapshots, and report `SnapshotTaken` or `NoSnapshot`.
    TakeSnapshot {
        /// Whether the source VM must be off.
        is_final: bool,
    },
    /// Watch the snapshots and the free space of a warm copy, and report `Measured`.
    MonitorSource {
        /// Whether the cutover's pass is running, so that the source VM must stay off.
        is_final: bool,
    },
    /// The last pass is durable: report `Confirmed` if the source has not been written since.
    ConfirmSource,
}

/// Everything that a cluster stores about imports.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct Tables {
    pub(crate) sources: Table<SourceRecord>,
    pub(crate) plans: Table<PlanRecord>,
    /// The plan and the index of the entry that created each VM.
    pub(crate) created: BTreeMap<VmId, (ImportPlanId, usize)>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) snapshots: BTreeMap<String, SourceSnapshot>,
    /// Deleted sources whose snapshots are still being removed.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) deleted_sources: BTreeMap<ImportSourceId, SourceRecord>,
}

/// One VM that a plan is to import.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Order<'a> {
    pub(crate) plan: (ImportPlanId, ImportSourceId),
    pub(crate) spec: &'a ImportPlanCreate,
    pub(crate) source: &'a ImportSourceVm,
    pub(crate) name: &'a Name,
}

impl<'a> Order<'a> {
    pub(crate) fn new(plan: &'a PlanRecord, source: &'a ImportSourceVm, name: &'a Name) -> Self {
        Self {
            plan: (plan.id, plan.source),
            spec: &plan.spec,
            source,
            name,
        }
    }

    /// Whether the import starts the VM.
    pub(crate) fn starts(&self) -> bool {
        (self.spec.mode != ImportMode::Copy || self.spec.start_after_copy) && !self.source.template
    }

    pub(crate) fn method(&self) -> ImportMethod {
        use ImportSourceBacking::{Vsan, Vvol};
        let source = self.source;
        let has_objects = source
            .disks
            .iter()
            .any(|it| matches!(it.backing, Vsan | Vvol));
        match self.spec.mode {
            // An export has no deltas, so a copy before the cutover would save no downtime.
            _ if has_objects || source.needs_export => ImportMethod::Export,
            _ if source.template || source.disks.is_empty() => ImportMethod::Cold,
            ImportMode::Copy => ImportMethod::Cold,
            ImportMode::Instant => ImportMethod::Instant,
            ImportMode::Warm => ImportMethod::Warm,
        }
    }

    /// Whether the import fails without a snapshot of its source.
    pub(crate) fn requires_snapshot(&self) -> bool {
        match self.method() {
            ImportMethod::Warm => true,
            ImportMethod::Instant => self.spec.require_snapshot == Some(true),
            ImportMethod::Cold | ImportMethod::Export => false,
        }
    }
}

impl State {
    /// An import plan.
    pub fn import_plan(&self, id: ImportPlanId) -> Option<&PlanRecord> {
        self.imports.plans.get(id.0)
    }

    /// An import plan by ID or name.
    pub fn import_plan_ref(&self, reference: &Ref) -> Option<&PlanRecord> {
        self.imports.plans.find(reference)
    }

    /// All import plans.
    pub fn import_plans(&self) -> impl Iterator<Item = &PlanRecord> {
        self.imports.plans.iter()
    }

    /// The plan that created a VM, with the VM's entry and the entry's index.
    pub fn import_of(&self, vm: VmId) -> Option<(&PlanRecord, usize, &Entry)> {
        let (plan, index) = *self.imports.created.get(&vm)?;
        let plan = self.import_plan(plan)?;
        Some((plan, index, plan.entries.get(index)?))
    }

    /// Whether a VM's import is incomplete.
    pub fn needs_import_source(&self, vm: VmId) -> bool {
        self.import_of(vm)
            .is_some_and(|(_, _, entry)| entry.needs_source(self))
    }

    /// Whether a VM's host must delay its launch until the import's source has a snapshot.
    pub fn awaits_source_snapshot(&self, vm: VmId) -> bool {
        self.import_of(vm)
            .is_some_and(|(_, _, entry)| entry.is_held && entry.needs_source(self))
    }

    /// Whether a VM's imported volumes are written in passes, and so have no presence maps.
    pub fn is_copied_in_passes(&self, vm: VmId) -> bool {
        self.import_of(vm)
            .is_some_and(|(_, _, entry)| entry.passes.is_some())
    }

    /// Refuses to start a VM that would run beside its source, or whose disks cannot be completed.
    pub(crate) fn import_allows_start(&self, vm: &VmRecord) -> Result<(), Refused> {
        let Some((plan, _, entry)) = self.import_of(vm.id) else {
            return Ok(());
        };
        let problem = entry.source_problem.as_ref();
        let source_runs = problem.is_some_and(|it| it.code == FaultCode::SourceRunning);
        let is_exclusive = self.has(Feature::GuardedImports) && !plan.spec.new_identity;
        let (why, hint) = if entry.rollback.is_some() || entry.cutover.abort.is_some() {
            ("is being rolled back", "complete the rollback first")
        } else if entry.discards {
            ("is being repeated", "wait for the new VM")
        } else if source_runs && (vm.generation == 0 || is_exclusive) {
            ("has a source that is running", "shut the source VM down")
        } else if !entry.needs_source(self) {
            if !entry.source_restarted || !entry.shares_mac_with(vm) {
                return Ok(());
            }
            (
                "was rolled back, and its source runs with the same MAC address",
                "replace the VM's NICs, or power the source off and roll back again with \
                 `leave_sources_off`",
            )
        } else if entry.finishes_copy {
            (
                "was rolled back, and its copy has not ended",
                "wait for the copy, or check the conditions of the VM's volumes",
            )
        } else if entry.source_changed {
            (
                "cannot be completed, because its source has changed",
                "retry the import with `discard_changes`, or roll it back",
            )
        } else if entry.phase == ImportPhase::RolledBack {
            ("was rolled back before its copy ended", "retry the import")
        } else if entry.passes.is_some() {
            (
                "has incomplete disks",
                "complete the import's cutover first",
            )
        } else if entry.awaits_snapshot(self) && vm.generation == 0 {
            ("is taking a snapshot of its source", "wait a moment")
        } else {
            return Ok(());
        };
        Err(Refused::wrong_phase(
            format!(
                "the import of VM `{}` by plan `{}` {why}",
                vm.name, plan.spec.name
            ),
            hint,
        ))
    }
}

pub(crate) fn disk_bytes(vm: &ImportSourceVm) -> u64 {
    let sizes = vm.disks.iter().map(|disk| disk.size_bytes);
    sizes.fold(0, u64::saturating_add)
}
