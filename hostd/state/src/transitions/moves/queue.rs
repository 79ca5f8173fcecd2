//! The order of a VM's volume moves. A move that waits has not had its first attempt.

use api::ids::{VmId, VolumeId};

use crate::records::volumes::moves::{Move, MoveStage};
use crate::records::{Feature, State};

impl State {
    /// Whether a move of the VM is between its first attempt and the end of its cleanup.
    pub fn has_started_move(&self, vm: VmId) -> bool {
        moves(self, vm).any(|(_, it)| it.attempt.number > 0)
    }

    /// Whether the volume's move waits for another move of its VM.
    pub fn is_move_queued(&self, id: VolumeId) -> bool {
        let moving = self.volume(id).and_then(|it| it.moving.as_ref());
        let new = moving.filter(|it| it.stage == MoveStage::Copying && it.attempt.number == 0);
        new.and_then(|it| self.vm(it.vm?)).is_some_and(|vm| {
            self.has(Feature::MoveQueue)
                && (vm.moving_volume.is_some_and(|it| it != id) || self.has_started_move(vm.id))
        })
    }
}

/// The volume whose move has waited longest.
pub(super) fn next(state: &State, vm: VmId) -> Option<VolumeId> {
    let waiting = moves(state, vm).filter(|(_, it)| it.stage == MoveStage::Copying);
    let first = waiting.min_by_key(|(_, it)| state.task(it.task).map(|task| task.created_at));
    first.map(|(id, _)| id)
}

fn moves(state: &State, vm: VmId) -> impl Iterator<Item = (VolumeId, &Move)> {
    let volumes = state.usage.moving.get(&vm).into_iter().flatten();
    volumes.filter_map(|id| Some((*id, state.volume(*id)?.moving.as_ref()?)))
}
