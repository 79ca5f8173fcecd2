//! Deletes snapshots without a request: those of a VM that is being deleted, those that a move has
//! dropped, and the temporary snapshot from which a running VM was cloned.
//!
//! Each deletion is an ordinary snapshot task that follows from the state, so the sequence
//! continues after any restart.

use std::iter::successors;

use api::ApiError;
use api::ids::VmId;
use api::tasks::TaskKind;
use api::vms::VmPhase;

use super::deletes;
use crate::records::vms::snapshots::{SnapshotAct, SnapshotRecord, SnapshotWork, is_due};
use crate::records::{Feature, State, VmRecord};
use crate::rules::conflicts::Operation;
use crate::rules::vms::snapshots::reaches_retained;
use crate::transitions::Step;
use crate::transitions::vms::life;

/// Starts the deletions that have become possible. Runs after every command.
pub(crate) fn proceed(step: &mut Step<'_>) {
    let waiting: Vec<VmId> = step.state.usage.snapshot_cleanup.iter().copied().collect();
    let has_merged =
        |it: &&VmRecord| it.snapshots.merging_for.is_some() && it.snapshots.work.is_none();
    let is_merging = |it: &&VmRecord| it.merges_before_removal() && it.snapshots.work.is_none();
    for id in waiting {
        let next = step.state.vm(id).and_then(|vm| next(step.state, vm));
        if let Some(snapshot) = next.cloned() {
            begin(step, id, &snapshot);
        } else if let Some(mut vm) = step.state.vm(id).filter(has_merged).cloned() {
            end_merges(step, &mut vm, None);
            step.put_vm(vm);
        } else if let Some(vm) = step.state.vm(id).filter(is_merging)
            && let Err(refused) = step.state.can_merge_all(vm)
        {
            let mut vm = vm.clone();
            abort_removal(step, &mut vm, &refused.into());
            step.put_vm(vm);
        }
    }
}

/// Ends the deletion that has waited for hidden snapshots, and with it their merges.
pub(crate) fn end_merges(step: &mut Step<'_>, vm: &mut VmRecord, error: Option<ApiError>) {
    if let Some(task) = vm.snapshots.merging_for.take() {
        vm.tasks.retain(|it| *it != task);
        match error {
            Some(error) => step.task_failed(task, error),
            None => step.task_succeeded(task),
        }
    }
}

fn next<'a>(state: &State, vm: &'a VmRecord) -> Option<&'a SnapshotRecord> {
    let snapshots = &vm.snapshots;
    if !vm.merges_before_removal() {
        state.permits(Operation::DeleteSnapshot, vm).ok()?;
        // The VM's process may use the old files until a move is cleaned up.
        let mut volumes = vm.disks.iter().filter_map(|disk| state.volume(disk.volume));
        let is_settled = volumes.all(|it| it.moving.is_none());
        let is_awaited = |it: &SnapshotRecord| it.hidden && snapshots.merging_for.is_some();
        let mut due = (snapshots.taken.iter())
            .filter(|it| (is_due(it) || is_awaited(it)) && (is_settled || !it.dropped));
        return due
            .find(|it| deletes(state, it).is_ok() && reaches_retained(state, vm, it).is_ok());
    }
    state.ready_for(Operation::MergeSnapshots, vm).ok()?;
    // Side branches go first, from their tips, which needs no merge. The rest is merged from the
    // oldest snapshot on, which copies each block once.
    let current = (snapshots.current.as_ref()).and_then(|name| snapshots.named(name));
    let path = successors(current, |it| snapshots.named(it.parent.as_ref()?));
    let path: Vec<u32> = path.map(|it| it.number).collect();
    let side = snapshots
        .taken
        .iter()
        .rfind(|it| !path.contains(&it.number));
    // Hidden snapshots and reattached volumes make the layers differ from the snapshot tree.
    let others = (snapshots.taken.iter().rev()).filter(|_| state.has(Feature::WholeSnapshots));
    let mut all = side.or(snapshots.taken.first()).into_iter().chain(others);
    all.find(|it| deletes(state, it).is_ok())
}

fn begin(step: &mut Step<'_>, id: VmId, snapshot: &SnapshotRecord) {
    let task = step.derived_task(id);
    let Ok(mut vm) = life::get(step, id) else {
        return;
    };
    if (step.task_begin(task, TaskKind::VmSnapshotDelete, id.0)).is_err() {
        return;
    }
    vm.tasks.push(task);
    for other in &mut vm.snapshots.taken {
        other.deleting |= other.number == snapshot.number;
        other.dropped &= other.number != snapshot.number;
        other.hidden &= other.number != snapshot.number;
    }
    let name = snapshot.name.clone();
    vm.snapshots.work = Some(SnapshotWork {
        ran: vm.is_up(),
        ..SnapshotWork::new(task, SnapshotAct::Delete, name, snapshot.number)
    });
    step.put_vm(vm);
}

/// Keeps a VM whose snapshot could not be deleted, and fails the VM's deletion.
pub(crate) fn abort_removal(step: &mut Step<'_>, vm: &mut VmRecord, error: &ApiError) {
    (vm.phase, vm.snapshots.discard) = (VmPhase::Stopped, false);
    for task in std::mem::take(&mut vm.tasks) {
        step.task_failed(task, error.clone());
    }
}
