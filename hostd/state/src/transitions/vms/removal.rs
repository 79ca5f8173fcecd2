//! Deletes a VM that has snapshots, or a VM together with its volumes.
//!
//! Volumes that are kept must end up as single files with the VM's current data, so the snapshots
//! are deleted one by one first (`snapshots::automatic`). Volumes that are deleted need no merge.

use api::ids::{TaskId, VmId, VolumeId};
use api::volumes::VolumePhase;

use super::life;
use crate::records::files::Files;
use crate::records::vms::snapshots::written;
use crate::records::{Outcome, Refused, State, VmRecord};
use crate::rules::can;
use crate::rules::volumes::check_volumes_idle;
use crate::transitions::Step;
use crate::transitions::images::superseded;

/// Deletes a VM and keeps its volumes.
pub(crate) fn delete_alone(
    step: &mut Step<'_>,
    id: VmId,
    task: TaskId,
) -> Result<Outcome, Refused> {
    (step.state.vm(id)).map_or(Ok(()), |vm| check_volumes_survive(step.state, vm))?;
    life::delete(step, id, task)
}

/// An incomplete volume would be unreadable without the VM.
pub(crate) fn check_volumes_survive(state: &State, vm: &VmRecord) -> Result<(), Refused> {
    let hint = "delete the VM together with its volumes, or wait until the copy has finished";
    (state.has_complete_own_disks(vm)).map_err(|refused| Refused {
        hint: hint.to_owned(),
        ..refused
    })?;
    state.can_merge_all(vm)
}

pub(crate) fn delete_with_volumes(
    step: &mut Step<'_>,
    id: VmId,
    task: TaskId,
) -> Result<Outcome, Refused> {
    let vm = life::get(step, id)?;
    // The cleanup of a job must not take the volumes that a user has kept.
    if !step.state.is_purging(id.0) {
        step.state.check_not_trashed(id.0)?;
    }
    can::delete_data(step.state, &vm)?;
    check_volumes_idle(step.state, &vm)?;
    let outcome = life::delete(step, id, task)?;
    let mut vm = life::get(step, id)?;
    vm.snapshots.discard = true;
    step.put_vm(vm);
    Ok(outcome)
}

/// Deletes the volumes of a VM that has just been removed, if that was requested.
pub(super) fn discard_volumes(step: &mut Step<'_>, vm: &VmRecord) {
    let volumes: Vec<VolumeId> = written(vm).filter(|_| vm.snapshots.discard).collect();
    for id in volumes {
        let Some(mut volume) = step.state.volume(id).cloned() else {
            continue;
        };
        if let Some(task) = volume.task.take() {
            step.task_failed(task, superseded("volume"));
        }
        step.note_deletion(id.0, &format!("together with VM `{}`", vm.name));
        volume.phase = VolumePhase::Deleting;
        volume.growing_to = None;
        // The host removes all files and native snapshots that bear the volume's ID.
        volume.files = Files::default();
        step.put_volume(volume);
    }
}
