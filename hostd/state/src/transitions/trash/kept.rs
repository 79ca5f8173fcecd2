//! The volumes that stay disks of a deleted VM, although they look detached.
//!
//! The VM lets go of one when somebody else takes it. Its snapshots must have been merged by then,
//! so `State::check_release` refuses until the daemon has had them merged.

use api::ids::{TaskId, VmId, VolumeId};
use api::tasks::TaskKind;

use crate::records::vms::changes::PlugDevice;
use crate::records::vms::snapshots::Snapshots;
use crate::records::{Outcome, Refused, VmRecord};
use crate::rules::conflicts::{Activity, Operation};
use crate::transitions::Step;
use crate::transitions::vms::{life, plug};

/// Detaches a volume from its deleted VM. The snapshots that still include it are lost.
pub(crate) fn let_go(step: &mut Step<'_>, volume: VolumeId) {
    if let Some(mut vm) = step.state.deleted_user(volume).cloned() {
        vm.snapshots.drop_with(volume);
        plug::take_away(step.state, &mut vm, &PlugDevice::Disk(volume));
        step.put_vm(vm);
    }
}

/// Takes the volumes of a VM that is about to be stored from the deleted VMs that have kept them.
pub(crate) fn take_volumes(step: &mut Step<'_>, vm: &VmRecord) {
    if step.state.vms.trashed_len() == 0 || step.state.vms.is_trashed(vm.id.0) {
        return;
    }
    for id in vm.and_planned().flat_map(VmRecord::volumes) {
        if (step.state.deleted_user(id)).is_some_and(|it| !it.snapshots.include(id)) {
            let_go(step, id);
        }
    }
}

/// Deletes the snapshots of a VM in the trash, which changes no present data.
pub(crate) fn merge(step: &mut Step<'_>, id: VmId, task: TaskId) -> Result<Outcome, Refused> {
    let mut vm = mergeable(step, id)?;
    if let Some(running) = vm.snapshots.merging_for {
        return Ok(Outcome::task(id.0, running));
    }
    step.task_begin(task, TaskKind::VmSnapshotDelete, id.0)?;
    let current = vm.snapshots.work.as_ref().map(|it| it.number);
    for snapshot in &mut vm.snapshots.taken {
        snapshot.deleting = true;
        snapshot.dropped = current != Some(snapshot.number);
    }
    vm.tasks.push(task);
    vm.snapshots.merging_for = Some(task);
    step.put_vm(vm);
    Ok(Outcome::task(id.0, task))
}

fn mergeable(step: &Step<'_>, id: VmId) -> Result<VmRecord, Refused> {
    let (state, vm) = (&*step.state, life::get(step, id)?);
    if !state.vms.is_trashed(id.0) {
        return Err(Refused::not_found("trash entry", id));
    }
    state.permits_during(Operation::DeleteSnapshot, &vm, &[Activity::Deleting])?;
    state.can_merge_all(&vm)?;
    let point = vm.snapshots.taken.iter().find(|it| {
        let has_expired = (it.lifetime.expiry).is_some_and(|it| it.steady <= state.steady_time());
        it.is_undo_point() && !it.deleting && !has_expired
    });
    if let Some(point) = point {
        let allowed = step.may_destroy(format_args!(
            "the volume is held by VM `{}` in the trash; deleting its undo point `{}`",
            vm.name, point.name
        ));
        allowed.map_err(|refused| {
            let hint = format!("{}, or {}", point.expiry_hint(), refused.hint);
            Refused::new(refused.code, refused.message, hint)
        })?;
    }
    Ok(vm)
}

/// For a dry run: leaves the state as [`merge`] would in the end.
pub(crate) fn assume_merged(step: &mut Step<'_>, id: VmId) -> Result<(), Refused> {
    let mut vm = mergeable(step, id)?;
    for id in vm.own_volumes() {
        if let Some(mut volume) = step.state.volume(id).cloned() {
            volume.files.flatten();
            step.put_volume(volume);
        }
    }
    vm.snapshots = Snapshots::default();
    step.put_vm(vm);
    Ok(())
}

/// For a dry run: runs `work` as it would run after the merges that the daemon requests.
pub(crate) fn assuming_merges<T>(
    step: &mut Step<'_>,
    mut work: impl FnMut(&mut Step<'_>) -> Result<T, Refused>,
) -> Result<T, Refused> {
    loop {
        match work(step) {
            Err(Refused {
                trashed_vm: Some(vm),
                ..
            }) => assume_merged(step, vm)?,
            result => return result,
        }
    }
}
