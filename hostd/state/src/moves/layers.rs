//! What a move does to a volume's snapshots and base image.
//!
//! Snapshots move only between file pools, and only under the same key. Any other move flattens the
//! volume to one layer. A linked clone always becomes a full copy. The records change only at the
//! commit, so a move that fails or is cancelled keeps every snapshot.

use api::ids::{PoolId, TaskId, VolumeId};
use api::pools::PoolFeature;
use api::volumes::{Cloning, VolumeMove, VolumeMovePreview};

use super::keys::{self, KeyChange};
use crate::command::{Command, Meta};
use crate::refused::Refused;
use crate::space::Need;
use crate::state::{Feature, State};
use crate::vms::VmRecord;
use crate::vms::snapshots::SnapshotRecord;
use crate::volumes::VolumeRecord;

/// The pool and the key that a move gives a volume.
#[derive(Debug, Clone, Copy)]
pub(super) struct Target {
    pub(super) pool: Option<PoolId>,
    pub(super) key: KeyChange,
}

impl Target {
    /// See [`keys::implied`].
    fn implied(state: &State, volume: &VolumeRecord, pool: Option<PoolId>) -> Self {
        let key = keys::implied(state, volume, pool);
        Self { pool, key }
    }

    /// Whether the volume is copied, and not only its VM's files.
    pub(super) fn copies(self, volume: &VolumeRecord) -> bool {
        self.pool != volume.pool || self.key != KeyChange::Keep
    }
}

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

    /// Whether a move to the pool `to` merges layers of the volume, or its base image.
    pub fn move_flattens(&self, volume: &VolumeRecord, to: Option<PoolId>) -> bool {
        let to = Target::implied(self, volume, to);
        let loses_layers = !volume.files.is_one() && keeps_layers(self, volume, to).is_err();
        loses_layers || volume.linked_to().is_some()
    }

    /// The dry run of a move, on a copy of the state. `task` is any unused ID.
    ///
    /// # Errors
    /// The move would be refused even with `drop_snapshots`.
    pub fn preview_move(
        mut self,
        meta: &Meta,
        volume: VolumeId,
        task: TaskId,
        mut spec: VolumeMove,
    ) -> Result<VolumeMovePreview, Refused> {
        spec.drop_snapshots |= self.has(Feature::Flattening);
        let command = Command::VolumeMove { volume, task, spec };
        self.understood(meta, &command)?;
        let revision = self.revision() + 1;
        self.apply(revision, meta, &command)?;
        let record = self.volume(volume);
        let record = record.ok_or_else(|| Refused::not_found("volume", volume))?;
        let to = record.moving.as_ref().map_or(record.pool, |it| it.to);
        let snapshots = self.snapshots_to_drop(record, to);
        Ok(VolumeMovePreview {
            snapshots_to_drop: snapshots.iter().map(|it| it.name.clone()).collect(),
            becomes_full_copy: record.linked_to().is_some()
                && self.second_copy_id(record).is_some(),
        })
    }
}

/// Refuses unless a move to `to` copies the volume layer by layer.
pub(super) fn keeps_layers(
    state: &State,
    volume: &VolumeRecord,
    to: Target,
) -> Result<(), Refused> {
    if to.key != KeyChange::Keep {
        return Err(Refused::invalid(
            "a move that encrypts, decrypts or rekeys a volume cannot keep its snapshots",
            "delete the snapshots first",
        ));
    }
    let mut pools = [volume.pool, to.pool]
        .into_iter()
        .filter(|_| to.copies(volume));
    pools.try_for_each(|pool| state.pool_supports(pool, PoolFeature::MoveSnapshots))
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
        .map(|it| format!("`{}`", it.name))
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
