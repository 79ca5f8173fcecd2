//! Starts, retries and rolls back the VMs of a plan. A request applies to all its VMs or to none.

use std::collections::BTreeSet;

use api::ids::ImportPlanId;
use api::import_plans::{
    ImportMethod, ImportPhase, ImportPlanRetry, ImportPlanRollback, ImportPlanStart,
};
use api::{ErrorCode, FaultCode};

use super::limits::quoted;
use super::{blockers, job, phases, plans};
use crate::records::imports::{Entry, PlanRecord, RollbackSteps};
use crate::records::vms::snapshots::written;
use crate::records::{Fault, Feature, Outcome, Refused, State, VmRecord};
use crate::transitions::Step;
use crate::transitions::volumes::on_demand;

/// The named entries, or without names those for which `is_default` holds, with their indexes.
pub(super) fn chosen(
    state: &State,
    plan: &PlanRecord,
    names: &[String],
    (is_default, adjective): (impl Fn(&Entry) -> bool, &str),
) -> Result<Vec<(usize, Entry)>, Refused> {
    let indexes = |is_match: &dyn Fn(&Entry) -> bool| -> Vec<usize> {
        let found = plan.entries.iter().enumerate().filter(|it| is_match(it.1));
        found.map(|(index, _)| index).collect()
    };
    let mut chosen = BTreeSet::new();
    if names.is_empty() {
        chosen.extend(indexes(&is_default));
    }
    for name in names {
        let mut found = indexes(&|entry| entry.source.id == *name);
        if found.is_empty() {
            found = indexes(&|entry| {
                let ours = entry.our_vm(state).map_or(&entry.name, |vm| &vm.name);
                entry.source.name == *name || ours.as_str() == name
            });
        }
        let [index] = found[..] else {
            let count = if found.is_empty() {
                "no VM"
            } else {
                "several VMs named"
            };
            return Err(Refused::invalid(
                format!("plan `{}` has {count} {}", plan.spec.name, quoted(name)),
                "use the VM's ID on the source, which the plan shows",
            ));
        };
        chosen.insert(index);
    }
    if chosen.is_empty() {
        let is_pending = |entry: &Entry| entry.phase == ImportPhase::Pending;
        let hint = match plan.entries.iter().all(is_pending) {
            true => "start the plan first",
            false => "check the phases of the plan's VMs",
        };
        return Err(Refused::wrong_phase(
            format!("plan `{}` has no {adjective} VMs", plan.spec.name),
            hint,
        ));
    }
    let entry = |index: usize| Some((index, plan.entries.get(index)?.clone()));
    Ok(chosen.into_iter().filter_map(entry).collect())
}

pub(super) fn wrong_phase(plan: &PlanRecord, entry: &Entry) -> Refused {
    let (word, hint) = match entry.phase {
        ImportPhase::Pending => ("has not been started", "start it"),
        ImportPhase::Done => ("is complete", "to repeat it, roll it back first"),
        ImportPhase::Failed => ("has failed", "retry it"),
        ImportPhase::RolledBack => ("was rolled back", "retry it"),
        ImportPhase::RollingBack => ("is being rolled back", "wait for the rollback to finish"),
        _ => in_progress(plan, entry),
    };
    Refused::wrong_phase(format!("the import of VM `{}` {word}", entry.name), hint)
}

/// The state of an active import, and a hint on how to end it.
pub(super) fn in_progress(plan: &PlanRecord, entry: &Entry) -> (&'static str, &'static str) {
    match entry.awaits_cutover(plan) && entry.cutover.request.is_none() {
        true => (
            "has not been cut over",
            "request its cutover, or roll it back",
        ),
        false => ("is in progress", "wait for it to finish, or roll it back"),
    }
}

pub(super) fn start(
    step: &mut Step<'_>,
    id: ImportPlanId,
    request: &ImportPlanStart,
) -> Result<Outcome, Refused> {
    step.state.not_shutting_down()?;
    let plan = plans::get(step.state, id)?;
    let is_pending = |entry: &Entry| entry.phase == ImportPhase::Pending;
    let mut entries = chosen(step.state, &plan, &request.vms, (is_pending, "pending"))?;
    for (_, entry) in &mut entries {
        if !is_pending(entry) {
            return Err(wrong_phase(&plan, entry));
        }
        entry.phase = ImportPhase::Queued;
    }
    job::begin(step, id, &entries);
    plans::put_entries(step, &plan, entries);
    Ok(Outcome::object(id.0))
}

pub(super) fn retry(
    step: &mut Step<'_>,
    id: ImportPlanId,
    request: &ImportPlanRetry,
) -> Result<Outcome, Refused> {
    step.state.not_shutting_down()?;
    let (state, plan) = (&*step.state, plans::get(step.state, id)?);
    let has_failed = |entry: &Entry| entry.phase == ImportPhase::Failed;
    let mut entries = chosen(state, &plan, &request.vms, (has_failed, "failed"))?;
    for (_, entry) in &mut entries {
        match entry.phase {
            ImportPhase::Failed | ImportPhase::RolledBack => {}
            ImportPhase::Done if entry.vm.is_none() => {}
            _ => return Err(wrong_phase(&plan, entry)),
        }
        (entry.condition, entry.finished_at) = (None, None);
        let resumes = entry.can_resume(state) && !request.discard_changes;
        // A rollback that could not start the source gives way to the copy, which alone makes the
        // guest's writes readable.
        entry.rollback.take_if(|it| it.start_source && resumes);
        // It is the rollback that has failed.
        if entry.rollback.is_some() {
            blockers::not_in_another_plan(state, (plan.id, plan.source), &entry.source)?;
            entry.phase = ImportPhase::RollingBack;
            entry.attempt += 1;
            continue;
        }
        entry.phase = ImportPhase::Queued;
        let Some(vm) = entry.our_vm(state) else {
            continue;
        };
        if resumes {
            continue;
        }
        // Any start, snapshot or change of the VM gives it a new revision.
        if vm.revision != entry.vm_revision && !request.discard_changes {
            return Err(Refused::new(
                ErrorCode::ConsentRequired,
                format!(
                    "the copy of VM `{}` cannot continue, and a new copy would delete the VM with \
                     all changes since its import",
                    vm.name
                ),
                "retry with `discard_changes` to accept that",
            ));
        }
        has_only_imported_disks(state, entry, vm)?;
        may_discard(step, entry, vm)?;
        entry.discards = true;
    }
    job::begin(step, id, &entries);
    plans::put_entries(step, &plan, entries);
    Ok(Outcome::object(id.0))
}

/// A VM that has run or changed since its import has data that its source lacks.
fn may_discard(step: &Step<'_>, entry: &Entry, vm: &VmRecord) -> Result<(), Refused> {
    match vm.generation > 0 || vm.revision != entry.vm_revision {
        true => step.may_destroy(format!("deleting the imported VM `{}`", vm.name)),
        false => Ok(()),
    }
}

/// Consent to delete an imported VM does not cover a volume that was attached later.
pub(super) fn has_only_imported_disks(
    state: &State,
    entry: &Entry,
    vm: &VmRecord,
) -> Result<(), Refused> {
    crate::rules::can::delete_data(state, vm)?;
    let foreign = written(vm).find(|id| !entry.volumes.contains(id));
    match foreign.and_then(|id| state.volume(id)) {
        None => Ok(()),
        Some(volume) => Err(Refused::in_use(
            format!(
                "deleting VM `{}` would delete volume `{}`, which the import did not create",
                vm.name, volume.name
            ),
            "detach the volume first, or delete the VM yourself",
        )),
    }
}

pub(super) fn rollback(
    step: &mut Step<'_>,
    id: ImportPlanId,
    request: &ImportPlanRollback,
) -> Result<Outcome, Refused> {
    let plan = plans::get(step.state, id)?;
    let is_begun =
        |entry: &Entry| !matches!(entry.phase, ImportPhase::Pending | ImportPhase::RolledBack);
    let mut entries = chosen(step.state, &plan, &request.vms, (is_begun, "started"))?;
    for (_, entry) in &mut entries {
        if entry.phase == ImportPhase::Pending {
            return Err(wrong_phase(&plan, entry));
        }
        // No cutover has begun, so the source is as it was.
        if entry.attempt == 0 {
            *entry = Entry::new(entry.source.clone(), entry.name.clone());
            continue;
        }
        let is_untouched =
            entry.method(&plan) == ImportMethod::Warm && !entry.cutover.has_stopped_source;
        let start_source = !is_untouched
            && !request.leave_sources_off
            && !entry.source.template
            && entry.source_was_on;
        entry.source_restarted &= !request.leave_sources_off;
        if start_source {
            blockers::not_in_another_plan(step.state, (plan.id, plan.source), &entry.source)?;
        }
        if let Some(vm) = entry.our_vm(step.state).filter(|_| request.delete_vms) {
            has_only_imported_disks(step.state, entry, vm)?;
            may_discard(step, entry, vm)?;
        }
        entry.finishes_copy = step.state.has(Feature::HeldVolumes)
            && (entry.finishes_copy || (start_source && !entry.source_changed))
            && !request.delete_vms
            && entry.is_protected(step.state)
            && entry.has_run(step.state)
            && phases::found_change(step.state, entry).is_none();
        let was_interrupted = entry.interrupts_shutdown();
        let is_stopping = entry.phase == ImportPhase::StoppingSource
            && entry.cutover.abort.is_none()
            && (entry.vm.is_none() || entry.warm().is_some());
        // An incomplete warm copy can neither start nor resume.
        let is_useless = entry.warm().is_some()
            && entry.needs_source(step.state)
            && entry
                .our_vm(step.state)
                .is_some_and(|vm| vm.revision == entry.vm_revision);
        (entry.cutover.request, entry.cutover.abort) = (None, None);
        entry.source_problem = None;
        entry.rollback = Some(RollbackSteps {
            start_source,
            delete_vm: request.delete_vms || is_useless,
            interrupts_shutdown: was_interrupted || is_stopping,
        });
        entry.phase = ImportPhase::RollingBack;
        entry.attempt += 1;
        (entry.starts, entry.discards) = (false, false);
        (entry.condition, entry.finished_at) = (None, None);
    }
    let fault = Fault::new(
        FaultCode::ImportRolledBack,
        "the import was rolled back before the volume's copy had finished",
        "retry the import, or delete the VM together with its volumes",
    );
    for (_, entry) in &entries {
        for volume in &entry.volumes {
            match entry.finishes_copy {
                true => on_demand::resume(step, *volume),
                false => on_demand::halt(step, *volume, &fault),
            }
        }
    }
    job::begin(step, id, &entries);
    plans::put_entries(step, &plan, entries);
    Ok(Outcome::object(id.0))
}
