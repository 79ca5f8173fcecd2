//! What the runner reports about the source VM of an entry.

use api::ids::{HostId, ImportPlanId};
use api::import_plans::ImportPhase;
use api::import_sources::{ImportSourcePower, ImportSourceVm};
use serde::{Deserialize, Serialize};

use super::blueprint::{self, ImportIds, Order};
use super::limits::{self, IDENTITY_BYTES_MAX, RECORD_BYTES_MAX, json_bytes, quoted};
use super::phases::{self, fault_of};
use super::plans;
use super::records::{Entry, PlanRecord, SourceIdentity, Work};
use crate::apply::{Outcome, Step};
use crate::command::Fault;
use crate::refused::Refused;
use crate::volumes::on_demand;

/// The code of a fault after which a copy never continues: the source's disks may have changed.
pub const SOURCE_CHANGED: &str = "source_changed";
/// The code of a fault that keeps a copy from beginning: the source VM is not powered off.
pub const SOURCE_RUNNING: &str = "source_running";
/// The code of the condition that precedes every request to shut a source VM down.
pub const SHUTTING_DOWN: &str = "shutting_down";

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
    /// The source VM of a rollback runs.
    SourceStarted,
    /// A temporary problem that the runner retries, or its end.
    Waiting {
        /// The problem.
        problem: Option<Fault>,
    },
    /// The work has failed. During a copy, this halts the copy.
    Failed(Fault),
}

impl ImportReport {
    /// The report with its texts shortened, or a failure if it is too large for the log.
    #[must_use]
    pub fn bounded(mut self) -> Self {
        match &mut self {
            Self::SourceOff { vm, identity, ids } => {
                vm.notes = limits::notes(&vm.notes);
                if let Err(refused) = limits::check_vm(vm) {
                    return Self::Failed(fault_of(refused));
                }
                if json_bytes(identity).saturating_add(json_bytes(ids)) > IDENTITY_BYTES_MAX {
                    let what = "the list of the source VM's files";
                    let hint = "delete some of its snapshots, then retry";
                    let refused = limits::too_large(what, IDENTITY_BYTES_MAX, hint);
                    return Self::Failed(fault_of(refused));
                }
            }
            Self::Waiting {
                problem: Some(fault),
            }
            | Self::Failed(fault) => *fault = limits::fault(fault),
            Self::Waiting { problem: None } | Self::SourceStarted => {}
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
    match (work, report.clone().bounded()) {
        (Work::StartSource, ImportReport::Failed(mut fault)) if entry.can_resume(step.state) => {
            fault.next = "correct the cause or start the source VM yourself, then roll back \
                          again; to resume the copy instead, retry"
                .to_owned();
            failed(step, &mut entry, &fault);
        }
        (_, ImportReport::Failed(fault)) => failed(step, &mut entry, &fault),
        (_, ImportReport::Waiting { problem }) => {
            entry.source_was_on |= problem.as_ref().is_some_and(|it| it.code == SHUTTING_DOWN);
            phases::wait(step, &mut entry, problem);
        }
        (Work::StopSource { .. }, ImportReport::SourceOff { vm, identity, ids }) => {
            let result = if vm.power != ImportSourcePower::Off {
                Err(Fault {
                    code: SOURCE_RUNNING.to_owned(),
                    cause: format!("source VM {} is not powered off", quoted(&vm.name)),
                    next: "shut it down, then retry".to_owned(),
                })
            } else if entry.vm.is_some() {
                entry.starts = Order::new(&plan, &vm, &entry.name).starts();
                resume(step, &mut entry, &identity)
            } else {
                let found = (*vm, identity);
                create(step, (&plan, index), &mut entry, found, (host, &ids)).map_err(fault_of)
            };
            if let Err(fault) = result {
                failed(step, &mut entry, &fault);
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
        (_, ImportReport::SourceOff { .. } | ImportReport::SourceStarted) => {}
    }
    plans::put_entries(step, &plan, vec![(index, entry)]);
    Ok(Outcome::object(id.0))
}

fn failed(step: &mut Step<'_>, entry: &mut Entry, fault: &Fault) {
    entry.source_was_on |= fault.code == SOURCE_RUNNING;
    let has_run = fault.code == SOURCE_RUNNING && entry.vm.is_some();
    entry.source_changed |= has_run || fault.code == SOURCE_CHANGED;
    phases::halt(step, entry, fault);
    phases::fail(step, entry, fault);
}

fn resume(step: &mut Step<'_>, entry: &mut Entry, identity: &SourceIdentity) -> Result<(), Fault> {
    if entry.source_changed || entry.identity.as_ref() != Some(identity) {
        return Err(Fault {
            code: SOURCE_CHANGED.to_owned(),
            cause: "the source VM has changed since its copy began".to_owned(),
            next: "retry the import with `discard_changes`, or roll it back".to_owned(),
        });
    }
    for volume in &entry.volumes {
        on_demand::resume(step, *volume);
    }
    entry.phase = ImportPhase::Preparing;
    entry.condition = None;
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
    let order = Order::new(plan, &source, &entry.name);
    let blueprint = blueprint::design(step, &order, Some(host), ids)?;
    blueprint.create(step)?;
    step.state.imports.created.insert(ids.vm, (plan.id, index));
    for (_, task) in &ids.volumes {
        super::job::adopt(step, ids.vm, *task);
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
        started_at: entry.started_at,
        created_at: Some(step.at),
        ..Entry::new(limits::stored(&source), entry.name.clone())
    };
    Ok(())
}
