//! Moves the entries of all plans on after each command, as far as our own objects decide.

use api::FaultCode;
use api::events::{ChangeOp, Noun};
use api::ids::{ImportPlanId, VolumeId};
use api::import_plans::{ImportMethod, ImportMode, ImportPhase};
use api::vms::VmPhase;
use api::volumes::VolumePhase;

use super::{
    ImportIds, blueprint, cutover, job, limits, passes, plans, protection, requests, snapshots,
};
use crate::jobs::shutdown;
use crate::records::imports::{Entry, Order, PlanRecord};
use crate::records::vms::StopMode;
use crate::records::{Fault, Feature, Outcome, Refused, State, VolumeRecord};
use crate::transitions::Step;
use crate::transitions::vms::{life, removal};
use crate::transitions::volumes::on_demand;

/// Records what an entry waits for. The time stays while the kind of problem does.
pub(super) fn wait(step: &Step<'_>, entry: &mut Entry, problem: Option<Fault>) {
    let old = entry.condition.take();
    entry.condition = problem.map(|fault| {
        let since = old
            .filter(|old| old.code == fault.code)
            .map(|old| old.since);
        limits::fault(&fault).condition(since.unwrap_or(step.at))
    });
}

pub(super) fn fail(step: &Step<'_>, entry: &mut Entry, fault: &Fault) {
    entry.phase = ImportPhase::Failed;
    entry.discards = false;
    (entry.cutover.request, entry.cutover.abort) = (None, None);
    entry.source_problem = None;
    entry.condition = Some(limits::fault(fault).condition(step.at));
    entry.finished_at = Some(step.at);
}

/// Stops the copy of all volumes. A guest keeps running until it needs a missing block.
pub(super) fn halt(step: &mut Step<'_>, entry: &Entry, fault: &Fault) {
    for volume in &entry.volumes {
        on_demand::halt(step, *volume, fault);
    }
}

fn plan_ids(state: &State) -> Vec<ImportPlanId> {
    state.import_plans().map(|plan| plan.id).collect()
}

/// Runs after every command.
pub(crate) fn proceed(step: &mut Step<'_>) {
    for id in plan_ids(step.state) {
        // Entries that finish free their slots for the second pass.
        update(step, id, advance);
        while plans::get(step.state, id).is_ok_and(|plan| passes::grant_turns(step, &plan)) {
            update(step, id, advance);
        }
        update(step, id, protection::guard_start);
        update(step, id, snapshots::release_unneeded);
        admit(step, id);
    }
}

type Change = fn(&mut Step<'_>, &PlanRecord, &Entry) -> Option<Entry>;

pub(super) fn tick(step: &mut Step<'_>, change: Change) -> Outcome {
    for id in plan_ids(step.state) {
        update(step, id, change);
    }
    Outcome::default()
}

/// Stores the entries for which `change` returns a different record.
fn update(step: &mut Step<'_>, id: ImportPlanId, change: Change) {
    let Ok(plan) = plans::get(step.state, id) else {
        return;
    };
    let changed = plan.entries.iter().enumerate().filter_map(|(index, old)| {
        let new = change(step, &plan, old).filter(|new| new != old)?;
        Some((index, new))
    });
    let changed = changed.collect();
    plans::put_entries(step, &plan, changed);
}

fn advance(step: &mut Step<'_>, plan: &PlanRecord, old: &Entry) -> Option<Entry> {
    let removed = old.vm.filter(|vm| step.state.live_vm(*vm).is_none());
    let needs_attention = match old.phase {
        ImportPhase::Preparing if old.vm.is_none() => false,
        ImportPhase::Copying if old.warm().is_some_and(|it| it.is_resting()) => {
            volume_faults(step.state, old).next().is_some()
        }
        ImportPhase::Preparing | ImportPhase::Copying | ImportPhase::RollingBack => true,
        ImportPhase::Queued => old.discards,
        ImportPhase::Failed if is_found_complete(step.state, old) => true,
        // The other volumes of a failed entry are still being copied.
        ImportPhase::Failed => !old.source_changed && found_change(step.state, old).is_some(),
        _ => false,
    };
    if removed.is_none() && !needs_attention {
        return None;
    }
    let mut entry = old.clone();
    if let Some(vm) = removed {
        step.state.imports.created.remove(&vm);
        (entry.vm, entry.identity, entry.discards) = (None, None, false);
        (entry.passes, entry.unprotected) = (None, None);
        let wanted_it = old.discards || old.phase == ImportPhase::RollingBack;
        if wanted_it {
            entry.condition = None;
        } else if old.phase.is_active() {
            let fault = Fault::new(
                FaultCode::VmDeleted,
                "the VM was deleted before its import had finished",
                "retry the import, or roll it back to start the source VM",
            );
            fail(step, &mut entry, &fault);
        }
    }
    match entry.phase {
        ImportPhase::Preparing | ImportPhase::Copying => copy(step, plan, &mut entry),
        ImportPhase::RollingBack => roll_back(step, &mut entry),
        ImportPhase::Queued if entry.discards => discard(step, &mut entry),
        ImportPhase::Failed if is_found_complete(step.state, &entry) => {
            // The source may be running.
            entry.starts = false;
            copy(step, plan, &mut entry);
        }
        _ => {}
    }
    if entry.phase == ImportPhase::Failed
        && let Some(fault) = found_change(step.state, &entry).filter(|_| !entry.source_changed)
    {
        entry.source_changed = true;
        halt(step, &entry, &fault);
        fail(step, &mut entry, &fault);
    }
    Some(entry)
}

/// Whether all volumes of an unfinished copy have turned out to be complete.
fn is_found_complete(state: &State, entry: &Entry) -> bool {
    let is_complete = |id: &VolumeId| {
        let volume = state.volume(*id);
        volume.is_some_and(|it| it.phase == VolumePhase::Ready && it.on_demand.is_none())
    };
    entry.identity.is_some()
        && entry.rollback.is_none()
        && !entry.volumes.is_empty()
        && entry.volumes.iter().all(is_complete)
}

/// Why volumes of the entry have failed or are halted.
pub(super) fn volume_faults<'s>(state: &'s State, entry: &'s Entry) -> impl Iterator<Item = Fault> {
    entry.our_volumes(state).filter_map(|volume| {
        let condition = match volume.phase {
            VolumePhase::Failed => &volume.condition,
            _ => &volume.on_demand.as_ref().filter(|it| it.is_halted)?.problem,
        };
        condition
            .clone()
            .map(|condition| Fault::new(condition.code, condition.cause, condition.next))
    })
}

pub(super) fn found_change(state: &State, entry: &Entry) -> Option<Fault> {
    volume_faults(state, entry).find(|fault| fault.code == FaultCode::SourceChanged)
}

fn copy(step: &mut Step<'_>, plan: &PlanRecord, entry: &mut Entry) {
    let fault = volume_faults(step.state, entry).next();
    let is_lost =
        entry.passes.is_some() && entry.our_volumes(step.state).count() < entry.volumes.len();
    let lost = is_lost.then(|| {
        Fault::new(
            FaultCode::CopyIncomplete,
            "a volume of the VM no longer exists",
            "retry the import with `discard_changes`, or roll it back",
        )
    });
    if let Some(fault) = fault.or(lost) {
        if entry.passes.is_some() {
            halt(step, entry, &fault);
        }
        return match entry.aborts_on_failure() {
            true => cutover::abort(step, entry, &fault),
            false => fail(step, entry, &fault),
        };
    }
    protection::proceed(step, plan, entry);
    let is_aborted = !matches!(entry.phase, ImportPhase::Preparing | ImportPhase::Copying);
    let awaits_protection =
        entry.passes.is_none() && entry.awaits_snapshot(step.state) && !entry.has_run(step.state);
    if (is_aborted || awaits_protection) && entry.needs_source(step.state) {
        return;
    }
    let is_creating = |volume: &VolumeRecord| volume.phase == VolumePhase::Creating;
    if entry.our_volumes(step.state).any(is_creating) {
        return;
    }
    entry.phase = ImportPhase::Copying;
    let is_complete = !entry.needs_source(step.state);
    if is_complete {
        entry.phase = ImportPhase::Done;
        (entry.condition, entry.identity) = (None, None);
        entry.finished_at = Some(step.at);
    }
    if entry.starts && (is_complete || plan.spec.mode == ImportMode::Instant) {
        start_vm(step, entry);
    }
    entry.starts &= !is_complete;
    if !is_complete {
        return passes::proceed(step, plan, entry);
    }
    entry.source_problem = None;
    if let Some(vm) = entry.vm.filter(|_| step.state.has(Feature::WarmImports)) {
        // The VM's view shows whether it needs its source.
        step.changed(Noun::Vm, vm.0, ChangeOp::Put);
    }
}

/// Continues a halted copy.
pub(super) fn resume(step: &mut Step<'_>, entry: &mut Entry) {
    for volume in &entry.volumes {
        on_demand::resume(step, *volume);
    }
    entry.phase = ImportPhase::Preparing;
    entry.finishes_copy = false;
    (entry.condition, entry.unprotected) = (None, None);
}

/// Starts our VM, unless a user already has. A refusal becomes the entry's condition.
fn start_vm(step: &mut Step<'_>, entry: &mut Entry) {
    let vm = entry.our_vm(step.state);
    let vm = vm.filter(|vm| vm.generation == 0 || (entry.is_held && !vm.is_up()));
    let result = vm.map(|vm| vm.id).map(|id| {
        let task = step.derived_task(id);
        life::start(step, id, task, false).map(|_| job::adopt(step, id, task))
    });
    let problem = result.and_then(Result::err).map(|refused| {
        Fault::new(
            FaultCode::NotStarted,
            format!("the VM could not be started: {}", refused.message),
            refused.hint,
        )
    });
    entry.starts = problem.is_some();
    wait(step, entry, problem);
}

/// Powers our VM off, and returns whether it is down.
fn is_stopped(step: &mut Step<'_>, entry: &mut Entry) -> bool {
    // The end of a cluster shutdown must not start the VM beside its source.
    if let Some(vm) = entry.vm {
        shutdown::leave_stopped(step.state, vm);
    }
    let mut is_up = false;
    if let Some(vm) = entry.our_vm(step.state) {
        is_up = vm.is_up();
        let needs_kill =
            (is_up && vm.stop != Some(StopMode::Kill)) || vm.phase == VmPhase::Suspended;
        // A host that reboots must not start the VM beside its source.
        if needs_kill || vm.autostart {
            let mut vm = vm.clone();
            vm.autostart = false;
            life::power_off(&mut vm);
            step.put_vm(vm);
        }
    }
    if is_up {
        let fault = Fault::new(
            FaultCode::StoppingVm,
            "the imported VM is being powered off",
            "if this persists, check the VM's host",
        );
        wait(step, entry, Some(fault));
    } else {
        entry
            .condition
            .take_if(|it| it.code == FaultCode::StoppingVm);
    }
    !is_up
}

/// Requests the deletion of our stopped VM and its volumes, once nothing else works on them.
fn delete_vm(step: &mut Step<'_>, entry: &mut Entry) {
    let vm = entry.our_vm(step.state);
    let Some(vm) = vm.filter(|vm| vm.phase != VmPhase::Deleting) else {
        return;
    };
    let (id, task) = (vm.id, step.derived_task(vm.id));
    if let Err(refused) = requests::has_only_imported_disks(step.state, entry, vm) {
        return fail(step, entry, &Fault::from(refused));
    }
    let refused = removal::delete_with_volumes(step, id, task).err();
    job::adopt(step, id, task);
    wait(step, entry, refused.map(Fault::from));
}

fn discard(step: &mut Step<'_>, entry: &mut Entry) {
    if is_stopped(step, entry) {
        delete_vm(step, entry);
    }
}

/// Our VM is deleted last, so that a source that cannot start does not cost both copies.
fn roll_back(step: &mut Step<'_>, entry: &mut Entry) {
    let Some(steps) = entry.rollback else {
        return;
    };
    if !is_stopped(step, entry) || steps.start_source {
        return;
    }
    if steps.delete_vm && entry.vm.is_some() {
        delete_vm(step, entry);
    } else {
        entry.phase = ImportPhase::RolledBack;
        (entry.rollback, entry.condition) = (None, None);
        entry.finished_at = Some(step.at);
    }
}

/// Begins the cutover of queued entries, in order, while the plan has free slots.
fn admit(step: &mut Step<'_>, id: ImportPlanId) {
    let plan = plans::get(step.state, id).ok();
    let Some(plan) = plan.filter(|_| !step.state.is_shutting_down()) else {
        return;
    };
    let mut busy = plan.entries.iter().filter(|it| it.takes_slot()).count();
    let mut changed = Vec::new();
    for (index, entry) in plan.entries.iter().enumerate() {
        if entry.phase != ImportPhase::Queued || entry.discards {
            continue;
        }
        // A running guest that waits for blocks does not wait for a slot as well.
        let is_urgent = entry.our_vm(step.state).is_some_and(|vm| vm.is_up());
        if busy >= plan.concurrency() as usize && !is_urgent {
            continue;
        }
        // The volumes of the previous attempt still have the names.
        if (entry.our_volumes(step.state)).any(|it| it.phase == VolumePhase::Deleting) {
            continue;
        }
        let is_warm = entry.method(&plan) == ImportMethod::Warm;
        let is_early = !is_warm && entry.awaits_cutover(&plan) && !entry.cutover.is_due(step.at);
        if is_early || snapshots::in_removal(step.state, &plan, entry).is_some() {
            continue;
        }
        let mut entry = entry.clone();
        match check_before_shutdown(step, &plan, &entry) {
            Err(refused) => fail(step, &mut entry, &Fault::from(refused)),
            Ok(()) => {
                busy += 1;
                entry.phase = ImportPhase::StoppingSource;
                entry.attempt += 1;
                (entry.condition, entry.started_at) = (None, Some(step.at));
                (entry.cutover.shutdown_at, entry.cutover.error) = (None, None);
                entry.cutover.request.take_if(|_| !is_warm);
                if is_warm {
                    entry.phase = ImportPhase::Preparing;
                } else if entry.is_protected(step.state) {
                    // The frozen files are valid even if the source has run.
                    resume(step, &mut entry);
                    copy(step, &plan, &mut entry);
                }
            }
        }
        changed.push((index, entry));
    }
    plans::put_entries(step, &plan, changed);
}

/// A source VM is not shut down for an import that is already known to fail.
fn check_before_shutdown(
    step: &mut Step<'_>,
    plan: &PlanRecord,
    entry: &Entry,
) -> Result<(), Refused> {
    if entry.vm.is_some() {
        return Ok(());
    }
    let ids = ImportIds::placeholders(step.state, &entry.source, 0);
    let order = Order::new(plan, &entry.source, &entry.name);
    blueprint::design(step, &order, None, &ids).map(drop)
}

/// After a recovery, the former cluster may have finished or undone any import. Nothing is started,
/// stopped or deleted until a user asks again. Copies continue, because they check their sources.
/// Warm copies fail, because their volumes and snapshots may be ahead of this state.
pub(crate) fn abandon(step: &mut Step<'_>) {
    for id in plan_ids(step.state) {
        update(step, id, |step, plan, old| {
            let mut entry = old.clone();
            entry.starts = false;
            // The guest may have run in the former cluster.
            entry.vm_revision = 0;
            let is_copying = matches!(old.phase, ImportPhase::Preparing | ImportPhase::Copying);
            let is_warm = old.method(plan) == ImportMethod::Warm;
            // A rollback has to start a source that the former cluster has shut down.
            entry.cutover.has_stopped_source |= is_warm && is_copying;
            if old.phase.is_active() && (!is_copying || is_warm) {
                let fault = Fault::new(
                    FaultCode::ClusterRecovered,
                    "the cluster was recovered while the import was in progress",
                    "check the source VM, then retry the import or roll it back",
                );
                fail(step, &mut entry, &fault);
            }
            Some(entry)
        });
    }
}
