//! What a move does to a volume's snapshots and base image.
//!
//! Snapshots move only between file pools, and only under the same key. Any other move flattens the
//! volume to one layer. A linked clone always becomes a full copy. The records change only at the
//! commit, so a move that fails or is cancelled keeps every snapshot.

use api::ids::PoolId;
use api::volumes::Cloning;

use crate::records::vms::snapshots::SnapshotRecord;
use crate::records::{Feature, Refused, State, VmRecord, VolumeRecord};
use crate::rules::space::Need;
use crate::rules::volumes::{Target, keeps_layers};
use crate::transitions::Step;
use crate::transitions::vms::snapshots::undo;

impl State {
    /// The snapshots that cannot move with a volume to the pool `to`.
    pub fn snapshots_to_drop(
        &self,
        volume: &VolumeRecord,
        to: Option<PoolId>,
    ) -> Vec<&SnapshotRecord> {
        match keeps_layers(self, volume, Target::implied(self, volume, to)) {
            Ok(()) => Vec::new(),
            Err(_) => self.snapshots_including(volume),
        }
    }

    fn snapshots_including(&self, volume: &VolumeRecord) -> Vec<&SnapshotRecord> {
        let users = self.usage.volumes.get(&volume.id).into_iter().flatten();
        users
            .filter_map(|vm| self.vm(*vm))
            .flat_map(|vm| &vm.snapshots.taken)
            .filter(|it| it.includes(volume.id))
            .collect()
    }
}

/// Refuses a move that would drop undo points, unless the caller has `destroy`.
pub(super) fn may_drop_snapshots(
    step: &Step<'_>,
    volume: &VolumeRecord,
    to: Target,
) -> Result<(), Refused> {
    let mut snapshots = step.state.snapshots_including(volume).into_iter();
    keeps_layers(step.state, volume, to)
        .or_else(|_| snapshots.try_for_each(|it| undo::may_drop(step, it)))
}

/// Refuses a move that would drop snapshots, and names them.
pub(super) fn keeps_snapshots(
    state: &State,
    volume: &VolumeRecord,
    to: Target,
) -> Result<(), Refused> {
    let snapshots = state.snapshots_including(volume);
    let names: Vec<_> = snapshots
        .iter()
        .map(|it| match it.is_undo_point() {
            true => format!("undo point `{}`", it.name),
            false => format!("`{}`", it.name),
        })
        .collect();
    match keeps_layers(state, volume, to) {
        Err(refused) if !names.is_empty() => Err(Refused::invalid(
            format!("{}: {}", refused.message, names.join(", ")),
            "use `--drop-snapshots` (`drop_snapshots` in the API) to delete them after the move",
        )),
        _ => Ok(()),
    }
}

/// The space that the volume takes at its destination.
pub(super) fn need(state: &State, volume: &VolumeRecord, to: Target) -> Need {
    let loses_layers = state.has_snapshots(volume) && keeps_layers(state, volume, to).is_err();
    // How much of a base image holds data is unknown, so all of it counts.
    let base = volume.linked_to().and_then(|image| state.image(image));
    let base_bytes = base.map_or(0, |it| it.virtual_bytes.unwrap_or(it.size_bytes));
    let own_bytes = state.used_bytes(volume.id).unwrap_or(0);
    let data_bytes = own_bytes.saturating_add(base_bytes);
    match loses_layers || (base.is_some() && volume.files.is_one()) {
        true => Need::filled(volume.size, Some(data_bytes)),
        false => Need::layered(volume.size, data_bytes),
    }
}

/// Makes the records describe the copy in `to`. Call it before the volume's pool changes.
pub(super) fn commit(
    state: &State,
    volume: &mut VolumeRecord,
    vm: Option<&mut VmRecord>,
    to: Option<PoolId>,
) {
    let to = Target::implied(state, volume, to);
    if !state.has(Feature::Flattening) || !to.copies(volume) {
        return;
    }
    volume.flattened |= volume.linked_to().is_some();
    volume.cloning = Cloning::Full;
    if keeps_layers(state, volume, to).is_err() {
        volume.files.flatten();
        if let Some(vm) = vm {
            vm.snapshots.drop_with(volume.id);
        }
    }
}
