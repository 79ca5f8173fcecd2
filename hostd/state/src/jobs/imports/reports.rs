//! What the runner reports about the source VM of an entry.

use api::FaultCode;
use api::ids::{HostId, ImportPlanId};
use api::import_plans::{ImportMethod, ImportPhase};
use api::import_sources::{ImportSourcePower, ImportSourceVm};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::limits::{self, IDENTITY_BYTES_MAX, RECORD_BYTES_MAX, json_bytes, quoted};
use super::phases::{self};
use super::{ImportIds, blueprint, cutover, job, passes, plans, protection, snapshots};
use crate::records::imports::passes::{Activity, Passes};
use crate::records::imports::{Entry, Order, PlanRecord, SourceIdentity, SourceUsage, Work};
use crate::records::{Fault, Feature, Outcome, Refused};
use crate::transitions::Step;

/// The result of an entry's [`Work`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum ImportReport {
    /// The source VM is off, and its disks can be read. This creates our VM and its volumes, or
    /// resumes their copy if the identity is the recorded one.
    SourceOff {
        /// The source VM as it is now.
        vm: Box<ImportSourceVm>,
        /// What must not change from now on.
        identity: SourceIdentity,
        /// Fresh IDs.
        ids: ImportIds,
    },
    /// The source VM of a rollback or an aborted cutover runs.
    SourceStarted,
    /// A temporary problem that the runner retries, or its end.
    Waiting {
        /// The problem.
        problem: Option<Fault>,
    },
    /// The work has failed. This aborts a warm cutover or an export, and halts any other copy.
    Failed(Fault),
    /// The source VM is off, but the cutover cannot continue. The source is started again if the
    /// cutover has shut it down and our VM has never run.
    Aborted(Fault),
    /// The source VM can be copied while it runs. This creates our VM and its volumes.
    Inspected {
        /// The source VM as it is now.
        vm: Box<ImportSourceVm>,
        /// Fresh IDs.
        ids: ImportIds,
    },
    /// The source VM of a warm copy is off.
    SourceStopped,
    /// The requested snapshot exists, and descends from the entry's other snapshots.
    SnapshotTaken,
    /// The entry's newest snapshot does not exist, and no task on the source is creating it.
    NoSnapshot(Fault),
    /// The source of a warm copy was measured.
    Measured(SourceUsage),
    /// The source VM is off, and has not been written since the last pass was read.
    Confirmed,
    /// The watched source has a problem that does not end the copy, or no longer has one.
    Watched {
        /// The problem.
        problem: Option<Fault>,
    },
    /// The source VM was found in another place of the inventory.
    Moved {
        /// Its managed object ID.
        id: String,
        /// Its datacenter.
        datacenter: String,
        /// Its instance UUID.
        instance_uuid: Option<Uuid>,
    },
}

impl ImportReport {
    /// The report with its texts shortened, or a failure if it is too large for the log.
    #[must_use]
    pub fn bounded(mut self) -> Self {
        match &mut self {
            Self::SourceOff { vm, identity, ids } => {
                vm.notes = limits::notes(&vm.notes);
                if let Err(refused) = limits::check_vm(vm) {
                    return Self::Failed(Fault::from(refused));
                }
                if json_bytes(identity).saturating_add(json_bytes(ids)) > IDENTITY_BYTES_MAX {
                    let what = "the list of the source VM's files";
                    let hint = "delete some of its snapshots, then retry";
                    let refused = limits::too_large(what, IDENTITY_BYTES_MAX, hint);
                    return Self::Failed(Fault::from(refused));
                }
            }
            Self::Inspected { vm, .. } => {
                vm.notes = limits::notes(&vm.notes);
                if let Err(refused) = limits::check_vm(vm) {
                    return Self::Failed(Fault::from(refused));
                }
            }
            Self::Moved { id, datacenter, .. } => {
                *id = limits::text(id);
                *datacenter = limits::text(datacenter);
            }
            Self::Waiting { problem } | Self::Watched { problem } => {
                *problem = problem.as_ref().map(limits::fault)
            }
            Self::Failed(fault) | Self::Aborted(fault) | Self::NoSnapshot(fault) => {
                *fault = limits::fault(fault)
            }
            Self::SourceStarted
            | Self::SourceStopped
            | Self::SnapshotTaken
            | Self::Measured(_)
            | Self::Confirmed => {}
        }
        self
    }
}

pub(super) fn apply(
    step: &mut Step<'_>,
    (id, index): (ImportPlanId, usize),
    attempt: u32,
    host: HostId,
    report: &ImportReport,
) -> Result<Outcome, Refused> {
    let plan = plans::get(step.state, id)?;
    let entry = plan.entries.get(index).filter(|it| it.attempt == attempt);
    let work = entry.and_then(|entry| entry.work(step.state, &plan));
    let (Some(mut entry), Some(work)) = (entry.cloned(), work) else {
        return Ok(Outcome::object(id.0));
    };
    let (is_warm, is_aborting) = (entry.warm().is_some(), entry.cutover.abort.is_some());
    match (work, report.clone().bounded()) {
        (_, ImportReport::Failed(fault)) if is_aborting => {
            cutover::end_abort(step, &mut entry, Some(&fault))
        }
        (_, ImportReport::SourceStarted) if is_aborting => {
            entry.source_changed |= !is_warm && entry.vm.is_some();
            entry.cutover.has_stopped_source = false;
            cutover::end_abort(step, &mut entry, None);
        }
        (Work::StartSource, ImportReport::Failed(mut fault)) if entry.can_resume(step.state) => {
            fault.next = "correct the cause or start the source VM yourself, then roll back \
                          again; to resume the copy instead, retry"
                .to_owned();
            failed(step, &mut entry, &fault);
        }
        (_, ImportReport::Failed(fault)) => failed(step, &mut entry, &fault),
        (_, ImportReport::Waiting { problem }) => {
            let shuts_down = problem
                .as_ref()
                .is_some_and(|it| it.code == FaultCode::ShuttingDown);
            entry.source_was_on |= shuts_down;
            if shuts_down && work != Work::StartSource && step.state.has(Feature::WarmImports) {
                entry.cutover.shutdown_at.get_or_insert(step.at);
            }
            phases::wait(step, &mut entry, problem);
        }
        (Work::StopSource { .. }, ImportReport::SourceOff { vm, identity, ids }) if !is_warm => {
            let result = if vm.power != ImportSourcePower::Off {
                Err(Fault::new(
                    FaultCode::SourceRunning,
                    format!("source VM {} is not powered off", quoted(&vm.name)),
                    "shut it down, then retry",
                ))
            } else if entry.vm.is_some() {
                entry.starts = Order::new(&plan, &vm, &entry.name).starts();
                resume(step, &mut entry, &identity)
            } else {
                let found = (*vm, identity);
                create(step, (&plan, index), &mut entry, found, (host, &ids)).map_err(Fault::from)
            };
            match result {
                Ok(()) => {}
                Err(fault) if entry.cutover.shutdown_at.is_some() => {
                    cutover::abort(step, &mut entry, &fault)
                }
                Err(fault) => failed(step, &mut entry, &fault),
            }
        }
        (Work::StartSource, ImportReport::SourceStarted) => {
            entry.condition = None;
            // If this report is lost, a retry finds the source running or its disks modified.
            (entry.source_changed, entry.source_restarted) = (true, true);
            if let Some(rollback) = &mut entry.rollback {
                rollback.start_source = false;
            }
        }
        (Work::InspectSource, ImportReport::Inspected { vm, ids }) => {
            entry.source_was_on |= vm.power == ImportSourcePower::On;
            entry.cutover.has_stopped_source &= vm.power != ImportSourcePower::On;
            let found = (*vm, SourceIdentity::default());
            if let Err(refused) = create(step, (&plan, index), &mut entry, found, (host, &ids)) {
                failed(step, &mut entry, &Fault::from(refused));
            }
        }
        (work, report) => during_copy(step, &plan, &mut entry, work, report),
    }
    plans::put_entries(step, &plan, vec![(index, entry)]);
    Ok(Outcome::object(id.0))
}

/// Applies the reports on snapshots and on the watched source. Ignores unexpected ones.
fn during_copy(
    step: &mut Step<'_>,
    plan: &PlanRecord,
    entry: &mut Entry,
    work: Work,
    report: ImportReport,
) {
    match (work, report) {
        (
            _,
            ImportReport::Moved {
                id,
                datacenter,
                instance_uuid,
            },
        ) => {
            let moved = ImportSourceVm {
                id,
                datacenter,
                instance_uuid,
                ..entry.source.clone()
            };
            for snapshot in step.state.imports.snapshots.values_mut() {
                if snapshot.plan == plan.id && snapshot.is_on(plan, entry) {
                    snapshot.vm.clone_from(&moved);
                }
            }
            entry.source = moved;
        }
        (Work::StartSource, _) => {}
        (_, ImportReport::Aborted(fault)) if entry.has_run(step.state) => {
            failed(step, entry, &fault)
        }
        (_, ImportReport::Aborted(fault)) => {
            cutover::abort(step, entry, &fault);
            if let Some(abort) = &mut entry.cutover.abort {
                abort.interrupts_shutdown = false;
            }
        }
        // Our guest has nothing to lose yet, and must not start later from outdated disks.
        (_, ImportReport::Watched { problem: Some(it) })
            if it.code == FaultCode::SourceRunning
                && entry.passes.is_none()
                && !entry.has_run(step.state) =>
        {
            let fault = Fault::new(
                FaultCode::SourceChanged,
                "the source VM was powered on before the imported VM had started",
                "retry the import, or roll it back",
            );
            failed(step, entry, &fault);
        }
        (_, ImportReport::Watched { problem }) => {
            let since = entry.source_problem.as_ref().map_or(step.at, |it| it.since);
            entry.source_problem = problem.map(|it| it.condition(since));
        }
        (Work::TakeSnapshot { .. }, ImportReport::SnapshotTaken) => {
            snapshots::confirm(step, entry);
            (entry.condition, entry.source_problem) = (None, None);
            if let Some(passes) = &mut entry.passes {
                passes.begin(step, entry.volumes.len());
            }
        }
        (Work::TakeSnapshot { .. } | Work::WatchSource, ImportReport::NoSnapshot(fault)) => {
            no_snapshot(step, plan, entry, &fault)
        }
        (work, report) => {
            let Some(passes) = &mut entry.passes else {
                return;
            };
            match (work, report) {
                (_, ImportReport::Measured(usage)) => passes.usage = Some(usage),
                (Work::StopSource { .. }, ImportReport::SourceStopped) if passes.is_warm => {
                    passes.activity = Activity::Snapshot;
                    (entry.phase, entry.condition) = (ImportPhase::Copying, None);
                    follow_time_zone(step, plan, entry);
                    snapshots::request(step, plan, entry);
                }
                (Work::ConfirmSource, ImportReport::Confirmed) => {
                    passes.activity = Activity::Seal;
                    (entry.condition, entry.source_problem) = (None, None);
                }
                _ => {}
            }
        }
    }
}

/// Daylight saving time may have begun or ended during a warm copy. A user's own offset stays.
fn follow_time_zone(step: &mut Step<'_>, plan: &PlanRecord, entry: &mut Entry) -> Option<()> {
    let offset = |at| plan.rtc_offset(&entry.source, at);
    let (old, new) = (offset(entry.created_at?)?, offset(step.at)?);
    let mut vm = entry.our_vm(step.state)?.clone();
    if old != new && vm.rtc_offset_seconds == old {
        if vm.revision == entry.vm_revision {
            entry.vm_revision = step.revision;
        }
        vm.rtc_offset_seconds = new;
        step.put_vm(vm);
    }
    Some(())
}

fn no_snapshot(step: &mut Step<'_>, plan: &PlanRecord, entry: &mut Entry, fault: &Fault) {
    let Some(name) = entry.snapshots.pop() else {
        return;
    };
    snapshots::forget(step.state, &name);
    entry.attempt += 1;
    entry.condition = None;
    match entry.warm().map(|it| it.is_final || it.completed == 0) {
        None => protection::missing(step, plan, entry, fault),
        Some(true) => failed(step, entry, fault),
        // The copy stays valid, and tries again after its sync interval.
        Some(false) => {
            passes::interrupt(step, entry);
            phases::wait(step, entry, Some(fault.clone()));
            if entry.cutover.is_due(step.at) {
                entry.cutover.give_up(fault, step.at);
            }
        }
    }
}

fn failed(step: &mut Step<'_>, entry: &mut Entry, fault: &Fault) {
    entry.source_was_on |= fault.code == FaultCode::SourceRunning;
    if entry.aborts_on_failure() {
        return cutover::abort(step, entry, fault);
    }
    let has_run = fault.code == FaultCode::SourceRunning
        && entry.vm.is_some()
        && !entry.is_protected(step.state);
    entry.source_changed |= has_run || fault.code == FaultCode::SourceChanged;
    phases::halt(step, entry, fault);
    phases::fail(step, entry, fault);
}

fn resume(step: &mut Step<'_>, entry: &mut Entry, identity: &SourceIdentity) -> Result<(), Fault> {
    if entry.source_changed || entry.identity.as_ref() != Some(identity) {
        return Err(Fault::new(
            FaultCode::SourceChanged,
            "the source VM has changed since its copy began",
            "retry the import with `discard_changes`, or roll it back",
        ));
    }
    phases::resume(step, entry);
    Ok(())
}

fn create(
    step: &mut Step<'_>,
    (plan, index): (&PlanRecord, usize),
    entry: &mut Entry,
    (mut source, identity): (ImportSourceVm, SourceIdentity),
    (host, ids): (HostId, &ImportIds),
) -> Result<(), Refused> {
    let planned = &entry.source;
    let is_other = |(one, other)| one != other;
    if source.id != planned.id
        || (source.instance_uuid.zip(planned.instance_uuid)).is_some_and(is_other)
    {
        return Err(Refused::invalid(
            format!(
                "the source has another VM in place of {}",
                quoted(&planned.name)
            ),
            "create a new plan",
        ));
    }
    if json_bytes(plan) > RECORD_BYTES_MAX {
        let hint = "finish or roll back the plan's failed VMs, then retry";
        return Err(limits::too_large("the plan", RECORD_BYTES_MAX, hint));
    }
    // The plan's mappings were previewed with this name and folder.
    source.name.clone_from(&planned.name);
    source.folder.clone_from(&planned.folder);
    // Only a dry run reads the inventory and the advanced settings.
    let current = std::mem::replace(&mut source.details, planned.details.clone());
    source.details.hardware_version = current.hardware_version;
    source.details.cores_per_socket = current.cores_per_socket;
    source.details.disk_uuids |= current.disk_uuids;
    let method = entry.method(plan);
    source.needs_export |= method == ImportMethod::Export;
    let order = Order::new(plan, &source, &entry.name);
    let mut blueprint = blueprint::design(step, &order, Some(host), ids)?;
    let passes = passes_of(order.method());
    if passes != passes_of(method) {
        return Err(Refused::invalid(
            "the source VM's storage or type has changed since the plan was created",
            "create a new plan",
        ));
    }
    if let Some(offset) = plan.rtc_offset(&source, step.at) {
        blueprint.vm.rtc_offset_seconds = offset;
    }
    blueprint.create(step)?;
    step.state.imports.created.insert(ids.vm, (plan.id, index));
    for (_, task) in &ids.volumes {
        job::adopt(step, ids.vm, *task);
    }
    *entry = Entry {
        phase: ImportPhase::Preparing,
        attempt: entry.attempt,
        source_was_on: entry.source_was_on,
        vm: Some(ids.vm),
        vm_revision: step.revision,
        volumes: ids.volumes.iter().map(|(volume, _)| *volume).collect(),
        identity: Some(identity),
        starts: order.starts(),
        // A template cannot be powered on, so it needs no snapshot.
        is_held: method == ImportMethod::Cold
            && !source.template
            && step.state.has(Feature::GuardedImports),
        started_at: entry.started_at,
        created_at: Some(step.at),
        passes,
        cutover: entry.cutover.clone(),
        ..Entry::new(limits::stored(&source), entry.name.clone())
    };
    Ok(())
}

fn passes_of(method: ImportMethod) -> Option<Passes> {
    match method {
        ImportMethod::Warm => Some(Passes::new(true)),
        ImportMethod::Export => Some(Passes::new(false)),
        ImportMethod::Instant | ImportMethod::Cold => None,
    }
}
