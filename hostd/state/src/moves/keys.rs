//! Moves that encrypt, decrypt or rekey a volume.
//!
//! Nothing is rewritten in place. Within one pool, the new copy takes the volume's other stored ID,
//! and the commit switches the stored ID and the key together.

use api::condition::Condition;
use api::ids::{PoolId, VmId, VolumeId};
use api::pools::Allocation;
use api::volumes::VolumeMove;

use super::{Move, MoveStage};
use crate::apply::Step;
use crate::encryption::{KeyOwner, alternate_id};
use crate::refused::Refused;
use crate::state::State;
use crate::volumes::VolumeRecord;

/// What a move does to a volume's key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyChange {
    Keep,
    Generate,
    Remove,
}

impl State {
    /// Whether the volume has a move, in any stage, that encrypts, decrypts or rekeys it.
    pub fn move_changes_key(&self, volume: VolumeId) -> bool {
        self.encryption.rekeys.contains_key(&volume)
    }

    /// The stored ID of the copy that the volume's move creates, if it creates one.
    pub fn move_target_id(&self, volume: &VolumeRecord) -> Option<VolumeId> {
        let moving = volume.moving.as_ref()?;
        match moving.stage {
            MoveStage::Committed => self
                .second_copy_id(volume)
                .map(|_| self.stored_id(volume.id)),
            MoveStage::Copying | MoveStage::Aborted => self.second_copy_id(volume),
        }
    }

    /// The stored ID of the copy that is not the volume: a move's new copy until the commit, and
    /// the old copy after it. `None` if nothing moves, or only a VM's files.
    pub fn second_copy_id(&self, volume: &VolumeRecord) -> Option<VolumeId> {
        let (moving, stored) = (volume.moving.as_ref()?, self.stored_id(volume.id));
        match moving.from == moving.to {
            true => self
                .move_changes_key(volume.id)
                .then(|| alternate_id(stored)),
            false => Some(stored),
        }
    }

    /// The volumes that are being copied within their pool.
    pub(crate) fn moving_within_pool(&self) -> impl Iterator<Item = &VolumeRecord> {
        let stays = |it: &Move| it.stage == MoveStage::Copying && it.from == it.to;
        let volumes = self
            .encryption
            .rekeys
            .keys()
            .filter_map(|id| self.volume(*id));
        volumes.filter(move |it| it.moving.as_ref().is_some_and(stays))
    }

    /// The volume's condition while the host of its move lacks a cluster key that the move needs.
    pub(crate) fn move_awaits_key(&self, volume: &VolumeRecord) -> Option<Condition> {
        let moving = volume.moving.as_ref()?;
        if moving.stage != MoveStage::Copying || !self.move_changes_key(volume.id) {
            return None;
        }
        let held = self.encryption.hosts.get(&moving.host);
        let missing = [KeyOwner::Volume(volume.id), KeyOwner::MoveTarget(volume.id)]
            .into_iter()
            .filter_map(|owner| match self.key_label(self.data_key(owner)?) {
                Some(label) => Some(label.cluster_key()),
                None => self.encryption.current.as_deref(),
            })
            .find(|id| held.is_none_or(|it| it.keys.iter().all(|key| key.as_str() != *id)))?;
        Some(Condition {
            code: "key_unavailable".to_owned(),
            cause: format!("the move waits until its host has cluster key {missing}"),
            since: self.task(moving.task)?.created_at,
            next: "check the key server, import the exported cluster keys, or cancel the move"
                .to_owned(),
        })
    }
}

fn is_required(state: &State, volume: VolumeId, to: Option<PoolId>) -> bool {
    state.requires_encryption(to, state.volumes.project(volume.0))
}

/// The change of the volume's current move, or else of a move to `to` that requests none. A policy
/// does not apply to a move of the VM's files alone, which must not cost the volume its snapshots.
pub(super) fn implied(state: &State, volume: &VolumeRecord, to: Option<PoolId>) -> KeyChange {
    let enters_plain =
        volume.moving.is_none() && volume.pool != to && !state.is_encrypted(volume.id);
    match state.encryption.rekeys.get(&volume.id) {
        Some(Some(_)) => KeyChange::Generate,
        Some(None) => KeyChange::Remove,
        None if enters_plain && is_required(state, volume.id, to) => KeyChange::Generate,
        None => KeyChange::Keep,
    }
}

/// Checks the change that a request and the policies call for.
pub(super) fn requested(
    state: &State,
    volume: &VolumeRecord,
    to: Option<PoolId>,
    spec: &VolumeMove,
) -> Result<KeyChange, Refused> {
    let (name, is_encrypted) = (&volume.name, state.is_encrypted(volume.id));
    let change = match spec.encrypted {
        Some(false) if spec.rekey => {
            return Err(Refused::invalid(
                "a move cannot both decrypt and rekey a volume",
                "choose one of them",
            ));
        }
        _ if spec.rekey && !is_encrypted => {
            return Err(Refused::invalid(
                format!("volume `{name}` is not encrypted, so it has no key to replace"),
                "use `--encrypt` (`encrypted` in the API) instead",
            ));
        }
        Some(false) if is_required(state, volume.id, to) => {
            return Err(Refused::invalid(
                format!("the destination or the project of volume `{name}` requires encryption"),
                "keep the volume encrypted, or make encryption optional there",
            ));
        }
        _ if spec.rekey => KeyChange::Generate,
        Some(true) if !is_encrypted => KeyChange::Generate,
        Some(false) if is_encrypted => KeyChange::Remove,
        _ => implied(state, volume, to),
    };
    if change == KeyChange::Generate {
        state.can_encrypt()?;
    }
    if change != KeyChange::Keep && volume.pool == to {
        check_second_copy(state, volume)?;
    }
    Ok(change)
}

/// Refuses unless the volume's pool can hold it under both stored IDs.
fn check_second_copy(state: &State, volume: &VolumeRecord) -> Result<(), Refused> {
    let cause = if state.pool_properties(volume.pool).allocation == Allocation::WholeLuns {
        "it takes a whole LUN"
    } else if state.volume(alternate_id(volume.id)).is_some() {
        "a second copy of it was recovered as another volume"
    } else {
        return Ok(());
    };
    let name = &volume.name;
    Err(Refused::invalid(
        format!("the key of volume `{name}` cannot change within its pool, because {cause}"),
        "change the key in a move to another pool, then move the volume back",
    ))
}

/// Whether a policy that took effect after the request forbids the volume's decryption.
pub(super) fn is_forbidden(state: &State, volume: VolumeId, to: Option<PoolId>) -> bool {
    state.encryption.rekeys.get(&volume) == Some(&None) && is_required(state, volume, to)
}

pub(super) fn begin(step: &mut Step<'_>, volume: VolumeId, vm: Option<VmId>, change: KeyChange) {
    let key = match change {
        KeyChange::Keep => return,
        KeyChange::Generate => Some(step.allocate_data_key()),
        KeyChange::Remove => None,
    };
    step.state.encryption.rekeys.insert(volume, key);
    if let Some(vm) = vm.filter(|_| key.is_some()) {
        step.encrypt_vm(vm);
    }
}

pub(super) fn commit(step: &mut Step<'_>, volume: VolumeId, moving: &Move) {
    let tables = &mut step.state.encryption;
    let old = match tables.rekeys.get(&volume).copied() {
        None => return,
        Some(Some(key)) => tables.volumes.insert(volume, key),
        Some(None) => tables.volumes.remove(&volume),
    };
    if moving.from == moving.to && !tables.alternates.remove(&volume) {
        tables.alternates.insert(volume);
    }
    if let Some(key) = old {
        step.release_data_key(key);
    }
}
