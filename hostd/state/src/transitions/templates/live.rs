//! Creates a template from a running VM through a temporary clone, which leaves the VM free to
//! restart or fail over while the images are written.

use api::ids::{ImageId, TaskId, VolumeId};
use api::names::Name;
use api::vms::VmClone;
use api::volumes::VolumePhase;
use uuid::Uuid;

use crate::records::templates::{Capture, derived_id};
use crate::records::{Fault, Refused, State};
use crate::transitions::Step;
use crate::transitions::vms::import::Minted;
use crate::transitions::vms::{clone, life, removal};

/// Clones the source if it runs, and makes the capture read the clone.
pub(super) fn begin(
    step: &mut Step<'_>,
    capture: &mut Capture,
    images: &[ImageId],
    macs: &[String],
) -> Result<(), Refused> {
    if !life::get(step, capture.vm)?.is_up() {
        return Ok(());
    }
    let vm = capture.clone_id();
    let name = format!("template-{:08x}", vm.0.as_u128() & 0xffff_ffff).parse::<Name>();
    let request = VmClone {
        name: name.expect("a word and eight digits are a valid name"),
        snapshot: None,
        host: None,
        pool: None,
        local: false,
        new_disk_identities: false,
    };
    let ids = |it: &ImageId| (VolumeId(derived_id(it.0, 2)), TaskId(derived_id(it.0, 3)));
    let volumes = &Vec::from_iter(images.iter().map(ids));
    clone::clone(step, capture.vm, &request, Minted { vm, volumes, macs })?;
    let mut copy = life::get(step, vm)?;
    // Tags would select the clone for backups.
    copy.tags.clear();
    copy.autostart = false;
    (capture.vm, capture.host) = (vm, copy.host);
    capture.volumes = copy.disks.iter().map(|it| it.volume).collect();
    step.put_vm(copy);
    Ok(())
}

/// Why the clone has failed, once all of its copies have ended.
pub(super) fn failure(state: &State, capture: &Capture) -> Option<Fault> {
    let volumes = || capture.volumes.iter().filter_map(|id| state.volume(*id));
    let failed = volumes().find(|it| it.phase == VolumePhase::Failed)?;
    let cause = failed.condition.as_ref()?.cause.clone();
    let has_ended = volumes().all(|it| it.phase != VolumePhase::Creating);
    (has_ended && capture.vm == capture.clone_id()).then(|| super::fault(cause))
}

/// Deletes the clone of a capture that has ended, and returns the objects that will disappear.
/// A clone that has run, has other disks or is busy stays as an ordinary VM.
pub(super) fn discard(step: &mut Step<'_>, capture: &Capture) -> Vec<Uuid> {
    let id = capture.clone_id();
    let volumes = capture.volumes.iter().map(|it| it.0);
    let is_unused = (step.state.vm(id)).is_some_and(|vm| {
        vm.generation == 0 && vm.disks.iter().map(|it| it.volume.0).eq(volumes.clone())
    });
    let task = step.derived_task(id);
    match is_unused && removal::delete_with_volumes(step, id, task).is_ok() {
        true => volumes.chain([id.0]).collect(),
        false => Vec::new(),
    }
}
