//! The jobs of a plan: one for the VMs that are being imported, and one for their rollback.

use std::collections::BTreeSet;

use api::ids::{ImportPlanId, TaskId, VmId};
use api::import_plans::ImportPhase;
use api::tasks::{Task, TaskKind};
use api::units::Percent;

use super::{phases, plans};
use crate::records::imports::Entry;
use crate::records::tasks::Work;
use crate::records::{Fault, Feature, Refused, State};
use crate::transitions::Step;
use crate::transitions::images::superseded;
use crate::transitions::tasks::jobs::Status;
use crate::transitions::tasks::{cancelled, error_of, too_late};

/// The kind of job that is working on the entry.
pub(crate) fn kind(entry: &Entry) -> Option<TaskKind> {
    match entry.phase {
        ImportPhase::RollingBack => Some(TaskKind::ImportPlanRollback),
        phase => phase.is_active().then_some(TaskKind::ImportPlanRun),
    }
}

/// Adds the entries of a request to the plan's jobs, which begin if necessary.
pub(super) fn begin(step: &mut Step<'_>, plan: ImportPlanId, entries: &[(usize, Entry)]) {
    for (index, entry) in entries {
        if let Some(kind) = kind(entry)
            && let Some(id) = step.job_begin(kind, plan.0, Work::Import(BTreeSet::new()))
        {
            step.task_cancelling(id, false);
            if let Some(Work::Import(all)) = step.state.jobs.get_mut(&id).map(|it| &mut it.work) {
                all.insert(*index);
            }
        }
    }
}

/// Makes a task a child of the job that is working on an imported VM.
pub(super) fn adopt(step: &mut Step<'_>, vm: VmId, task: TaskId) {
    let state = &*step.state;
    let import = state.import_of(vm);
    let job = import.and_then(|(plan, _, entry)| state.job_of(kind(entry)?, plan.id.0));
    if let Some(job) = job {
        step.task_adopt(task, job);
    }
}

pub(crate) fn status(state: &State, task: &Task, indexes: &BTreeSet<usize>) -> Status {
    let Some(plan) = state.import_plan(ImportPlanId(task.object)) else {
        return Status::Ended(Err(superseded("import plan")));
    };
    let entries: Vec<&Entry> = indexes
        .iter()
        .filter_map(|it| plan.entries.get(*it))
        .collect();
    let is_import = task.kind == TaskKind::ImportPlanRun;
    if entries.iter().any(|it| kind(it) == Some(task.kind)) {
        let sum: u64 = entries.iter().map(|it| percent(state, task.kind, it)).sum();
        return Status::Running(Percent((sum / entries.len() as u64) as u8));
    }
    // A finished import has a condition only if its VM could not be started.
    let has_failed = |entry: &Entry| match entry.phase {
        ImportPhase::Done => {
            let is_down = entry.our_vm(state).is_some_and(|vm| !vm.is_up());
            is_down && entry.condition.is_some() && state.has(Feature::GuardedImports)
        }
        phase => phase == ImportPhase::Failed,
    };
    if let Some(entry) = entries.iter().find(|it| has_failed(it))
        && let Some(condition) = &entry.condition
    {
        let mut error = error_of(condition);
        error.message = format!("VM `{}`: {}", entry.name, error.message);
        return Status::Ended(Err(error));
    }
    if is_import && (task.cancelling || entries.iter().any(|it| it.phase != ImportPhase::Done)) {
        return Status::Ended(Err(cancelled(
            state,
            "the plan shows which VMs were imported",
        )));
    }
    Status::Ended(Ok(()))
}

fn percent(state: &State, job: TaskKind, entry: &Entry) -> u64 {
    if kind(entry) != Some(job) {
        return 100;
    }
    if !entry.is_under_way() {
        return 0;
    }
    let progress = entry.progress(state);
    // The rest stands for the cutover.
    let share = if entry.warm().is_some() { 95 } else { 100 };
    progress.copied_bytes.saturating_mul(share) / progress.total_bytes.max(1)
}

/// Takes the waiting VMs out of the queue, and ends warm copies. A VM whose cutover has begun
/// continues: its source may be off, and only a complete copy makes the guest's writes readable.
pub(crate) fn cancel(step: &mut Step<'_>, task: &Task) -> Result<(), Refused> {
    let plan = plans::get(step.state, ImportPlanId(task.object))?;
    let entries = plan.entries.iter().cloned().enumerate();
    let waiting = entries.filter(|(_, it)| match it.phase {
        ImportPhase::Queued => it.vm.is_none(),
        _ => it.awaits_cutover(&plan),
    });
    let mut waiting: Vec<(usize, Entry)> = waiting.collect();
    if waiting.is_empty() {
        return Err(too_late(
            "the cutover of every VM has begun",
            "wait for the import to finish, or roll it back",
        ));
    }
    let fault = Fault::from(Refused::from(cancelled(
        step.state,
        "retry the import, or roll it back",
    )));
    for (_, entry) in &mut waiting {
        if entry.vm.is_some() {
            phases::halt(step, entry, &fault);
        }
        match entry.attempt {
            0 => *entry = Entry::new(entry.source.clone(), entry.name.clone()),
            // An earlier attempt may have stopped the source, so a rollback must remain possible.
            _ => phases::fail(step, entry, &fault),
        }
    }
    plans::put_entries(step, &plan, waiting);
    step.task_cancelling(task.id, true);
    Ok(())
}
