//! Requests another survey, and remembers the overlays that a later survey must recognize.

use api::ids::VolumeId;
use api::volumes::VolumePhase;

use crate::records::files::Files;
use crate::records::vms::snapshots::{FrozenDisk, SnapshotRecord};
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
        for disk in snapshot.disks.clone() {
            if let Some(volume) = state.volume(disk.volume) {
                remember_overlays_in(snapshot, volume.id, &volume.files, |_| true);
            }
        }
    }
}

/// Records those overlays of the snapshot's layer in `files` that are about to be replaced.
pub(crate) fn remember_overlays_in(
    snapshot: &mut SnapshotRecord,
    volume: VolumeId,
    files: &Files,
    is_replaced: impl Fn(&u32) -> bool,
) {
    let former = &mut snapshot.former_overlays;
    let disks = snapshot.disks.iter().filter(|it| it.volume == volume);
    for file in disks.flat_map(|it| files.over(it.file)).filter(is_replaced) {
        former.retain(|it| (it.volume, it.file) != (volume, file));
        former.insert(0, FrozenDisk { volume, file });
    }
    former.truncate(FORMER_OVERLAYS_PER_DISK * snapshot.disks.len());
}
