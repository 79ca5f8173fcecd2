//! Undoes an import whose disk or ISO image could not be written, so that it can be repeated.

use api::ids::VmId;
use api::volumes::VolumePhase;

use crate::records::{Fault, Feature, ImageRecord, VolumeRecord};
use crate::transitions::Step;

/// Rolls back the import of a volume that has failed. Returns false if nothing was changed.
pub(crate) fn volume_failed(step: &mut Step<'_>, volume: &VolumeRecord, fault: &Fault) -> bool {
    let users = step.state.usage.volumes.get(&volume.id);
    let vm = users.and_then(|users| users.first().copied());
    volume.phase == VolumePhase::Creating
        && vm.is_some_and(|vm| roll_back(step, vm, volume.revision, fault))
}

/// Rolls back the import of a bundled ISO image that could not be extracted.
pub(crate) fn iso_failed(step: &mut Step<'_>, iso: &ImageRecord, fault: &Fault) {
    let users = step.state.usage.images.get(&iso.id);
    for vm in users.cloned().unwrap_or_default() {
        roll_back(step, vm, iso.revision, fault);
    }
}

/// Removes the VM and its volumes, unless the VM has changed since its import at `revision`.
/// No guest has written to those volumes, so they hold nothing that is not in the OVA.
fn roll_back(step: &mut Step<'_>, id: VmId, revision: u64, fault: &Fault) -> bool {
    let vm = step
        .state
        .vm(id)
        .filter(|_| step.state.has(Feature::ImportRetry));
    let vm = vm.filter(|vm| vm.revision == revision && vm.generation == 0 && vm.tasks.is_empty());
    let Some(vm) = vm else {
        return false;
    };
    let volumes = vm
        .disks
        .iter()
        .filter_map(|it| step.state.volume(it.volume));
    let volumes: Vec<VolumeRecord> = volumes.cloned().collect();
    let is_imported = |volume: &VolumeRecord| {
        let is_idle = volume.phase == VolumePhase::Creating || volume.task.is_none();
        let is_copied = volume.moving.is_some() || step.state.copies(volume.id).next().is_some();
        volume.part.is_some() && volume.created_at == vm.created_at && is_idle && !is_copied
    };
    if !volumes.iter().all(is_imported) {
        return false;
    }
    step.remove_vm(id);
    let fault = Fault {
        cause: format!("{}; the import was rolled back", fault.cause),
        ..fault.clone()
    };
    for mut volume in volumes {
        if let Some(task) = volume.task.take() {
            step.task_failed(task, fault.error());
        }
        // The host removes a file only after its conversion has ended. The name is free at once.
        let name = format!("failed-import-{}", volume.id.0.simple())
            .parse()
            .ok();
        let name = name.filter(|name| step.state.volumes.named(name).is_none());
        volume.name = name.unwrap_or(volume.name);
        volume.phase = VolumePhase::Deleting;
        step.put_volume(volume);
    }
    true
}
