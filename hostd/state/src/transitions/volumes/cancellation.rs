//! Cancels the copy that fills a new volume. The volume stays in `Creating`, which protects its
//! source, until its host has stopped the copy and reported a failure.

use api::ids::{VmId, VolumeId};
use api::tasks::Task;
use api::volumes::VolumePhase;

use crate::records::{State, VolumeRecord};
use crate::transitions::Step;

impl State {
    /// Whether a host that is writing this new volume should stop.
    pub fn is_creation_cancelled(&self, id: VolumeId) -> bool {
        self.volume(id).is_some_and(|volume| match volume.phase {
            VolumePhase::Creating => volume
                .task
                .and_then(|id| self.task(id))
                .is_some_and(|it| it.cancelling),
            VolumePhase::Ready => false,
            // A rollback gives up all copies of a VM when the first one fails.
            VolumePhase::Failed | VolumePhase::Deleting => true,
        })
    }
}

/// Only a copy of an image is cancelled alone. Other copies belong to the job of a VM.
pub(crate) fn is_standalone(state: &State, task: &Task) -> bool {
    let volume = state.volume(VolumeId(task.object));
    task.parent.is_none() && volume.is_some_and(|it| it.from_image.is_some() && it.part.is_none())
}

/// Deletes a volume whose cancelled copy has stopped. `before` is its record from before that.
pub(super) fn discard(step: &mut Step<'_>, before: &VolumeRecord) {
    let deletion = step.derived_task(VmId(before.id.0));
    // A volume that is attached to a VM refuses, and stays with its failure as its condition.
    if let Some(task) = before.task
        && super::delete(step, before.id, deletion).is_ok()
    {
        step.task_adopt(deletion, task);
    }
}
