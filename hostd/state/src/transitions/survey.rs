//! Requests another survey, and remembers the overlays that a later survey must recognize.

use api::ids::VolumeId;
use api::volumes::VolumePhase;

use crate::records::vms::snapshots::FrozenDisk;
use crate::records::{Feature, State, VmRecord};
use crate::transitions::{Step, volumes};

const FORMER_OVERLAYS_PER_DISK: usize = 16;

/// Compares a volume with its pool again. The record's new revision discards its changed-block log.
pub(crate) fn recheck(step: &mut Step<'_>, id: VolumeId) {
    volumes::refresh::forget(step, id);
    if let Some(mut volume) = step.state.volume(id).cloned() {
        if volume.phase == VolumePhase::Ready {
            volume.condition = Some(volumes::unseen(step.at));
        }
        step.put_volume(volume);
        step.state.survey.volumes.insert(id);
        step.state.survey.since = step.revision;
    }
}

/// Runs before a revert.
pub(crate) fn remember_overlays(state: &State, vm: &mut VmRecord) {
    for snapshot in (vm.snapshots.taken.iter_mut()).filter(|_| state.has(Feature::Survey)) {
        let former = &mut snapshot.former_overlays;
        for &FrozenDisk { volume, file } in &snapshot.disks {
            for file in (state.volume(volume).iter()).flat_map(|it| it.files.over(file)) {
                former.retain(|it| (it.volume, it.file) != (volume, file));
                former.insert(0, FrozenDisk { volume, file });
            }
        }
        former.truncate(FORMER_OVERLAYS_PER_DISK * snapshot.disks.len());
    }
}
