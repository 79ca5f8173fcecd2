//! Keeps what a restore in place replaces: the undo point, and the volumes that go to the trash.
//!
//! The point is taken while the new volumes are allocated. Damaged disks are a reason to restore,
//! so a point that fails stops the restore only if the VM would lose its TPM.

use api::FaultCode;
use api::backups::VmRestore;
use api::ids::{TaskId, VolumeId};
use api::tasks::TaskKind;

use crate::records::backups::Restore;
use crate::records::vms::snapshots::Undo;
use crate::records::{Fault, Feature, Refused, Report, State, VmRecord};
use crate::rules::conflicts::{Activity, Operation};
use crate::rules::projects::check_trash_allowance;
use crate::transitions::vms::snapshots::{self, undo};
use crate::transitions::{Step, trash};

/// Gives `vm` the work of taking the point. The caller stores it.
pub(super) fn begin(
    step: &mut Step<'_>,
    vm: &mut VmRecord,
    request: &VmRestore,
    restore: TaskId,
) -> Result<Option<Undo>, Refused> {
    if !request.in_place {
        return Ok(None);
    }
    let plan = undo::plan(step, vm, undo::Before::Restore, request.undo)?;
    if let Some(take) = plan.take {
        step.task_begin(take.task, TaskKind::VmSnapshotTake, vm.id.0)?;
        step.task_adopt(take.task, restore);
        vm.tasks.push(take.task);
        vm.snapshots.last = take.number;
        vm.snapshots.work = Some(take);
    }
    Ok(plan.undo)
}

/// Whether the replaced volumes go to the trash, which must have room for them.
pub(super) fn uses_trash(
    step: &mut Step<'_>,
    vm: &VmRecord,
    request: &VmRestore,
    replaces: &[Option<VolumeId>],
) -> Result<bool, Refused> {
    let is_reversible = request.undo == Some(true) || step.restrictions.no_destroy;
    if !(request.delete_replaced && is_reversible && step.state.has(Feature::Trash)) {
        return Ok(false);
    }
    let after = step.trial(|step| {
        let deleted = (replaces.iter().flatten()).filter(|it| !vm.has_ordinary_snapshot_of(**it));
        deleted.for_each(|it| trash::enter_volume(step, *it, None));
        Ok(())
    })?;
    check_trash_allowance(step.state, &after, step.project).map(|()| true)
}

pub(super) fn trash_replaced(step: &mut Step<'_>, id: VolumeId) {
    let state = &*step.state;
    let is_free = super::unused(state, id).is_some() || state.only_undo_points_keep(id);
    if is_free && !state.is_trashed(id.0) {
        trash::enter_volume(step, id, None);
    }
}

/// The VM, and the number of its point.
fn point<'a>(state: &'a State, plan: &Restore) -> Option<(&'a VmRecord, u32)> {
    match plan.undo {
        Some(Undo::Kept { point, .. }) => Some((state.vm(plan.vm)?, point)),
        Some(Undo::Impossible(_)) | None => None,
    }
}

/// Why the restore has to wait for its point.
pub(crate) fn delay(state: &State, plan: &Restore) -> Option<Refused> {
    let (vm, _) = point(state, plan)?;
    let task = &[Activity::SnapshotTask];
    (state.permits_during(Operation::RestoreInPlace, vm, task)).err()
}

/// Why the restore cannot continue without its point.
pub(crate) fn failure(state: &State, plan: &Restore) -> Option<Fault> {
    let (vm, number) = point(state, plan).filter(|_| plan.firmware.is_none())?;
    let is_kept = vm.snapshots.undo_points().any(|it| it.number == number);
    (!is_kept && vm.snapshots.work.is_none() && undo::overwrites_tpm(state, vm)).then(|| {
        Fault::new(
            FaultCode::WrongPhase,
            "the undo point could not be taken, so the VM's TPM state would be lost",
            "check the VM's failed snapshot task, or give up that state with `--no-undo`",
        )
    })
}

/// Removes the point of a restore that has changed nothing. One that still waits for a lost pool is
/// given up, because it would block the next attempt. No guest can have written to its overlays.
pub(super) fn roll_back(step: &mut Step<'_>, plan: &Restore, fault: &Fault) {
    let Some((vm, number)) = point(step.state, plan) else {
        return;
    };
    let mut vm = vm.clone();
    match (vm.snapshots.work.as_ref()).filter(|it| it.number == number) {
        Some(work) => {
            let report = Report::Failed(fault.clone());
            // It fails only for a VM that does not exist.
            let _ = snapshots::observed(step, vm.id, work.task, &report, false);
        }
        None => {
            undo::discard(step.state, &mut vm, number);
            step.put_vm(vm);
        }
    }
}
