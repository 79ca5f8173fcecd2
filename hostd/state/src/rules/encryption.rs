//! Which volumes must be encrypted, and which keys a host needs for a VM or a move.

use std::collections::BTreeSet;

use api::FaultCode;
use api::condition::Condition;
use api::ids::{HostId, PoolId, ProjectId, VolumeId};
use api::volumes::VolumePhase;

use crate::records::encryption::{KeyLabel, KeyOwner, Tables};
use crate::records::volumes::moves::MoveStage;
use crate::records::{Gather, HostRecord, Refused, State, VmRecord, VolumeRecord};

pub(crate) const MISSING_KEY_HINT: &str =
    "check `lqx encryption status`, or import the key file with `lqx encryption import`";

/// What a move does to a volume's key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyChange {
    Keep,
    Generate,
    Remove,
}

impl Tables {
    /// Whether a host has a cluster key. `None` before its first report.
    pub(crate) fn holds(&self, host: HostId, id: &str) -> Option<bool> {
        Some(self.hosts.get(&host)?.keys.iter().any(|it| it == id))
    }
}

impl State {
    /// The cluster keys without which a VM cannot start.
    pub(crate) fn needed_keys(&self, vm: &VmRecord) -> BTreeSet<&str> {
        let volumes = vm.disks.iter().map(|disk| KeyOwner::Volume(disk.volume));
        let owners = volumes.chain([KeyOwner::Vm(vm.id)]);
        owners.filter_map(|it| self.needed_key(it)).gather()
    }

    /// The cluster key that wraps an object's key, or will wrap it.
    fn needed_key(&self, owner: KeyOwner) -> Option<&str> {
        let label = self.key_label(self.data_key(owner)?);
        (label.map(KeyLabel::cluster_key)).or(self.encryption.current.as_deref())
    }

    /// The condition of a new volume whose host lacks the cluster key.
    pub(crate) fn creation_key_condition(&self, volume: &VolumeRecord) -> Option<Condition> {
        let id = self.needed_key(KeyOwner::Volume(volume.id))?;
        let waits =
            volume.phase == VolumePhase::Creating && !self.encryption.holds(volume.host, id)?;
        waits.then(|| Condition {
            code: FaultCode::KeyUnavailable,
            cause: format!("the volume's host does not have cluster key {id}"),
            since: volume.created_at,
            next: MISSING_KEY_HINT.to_owned(),
            reason: None,
        })
    }

    /// Whether a host has reported all cluster keys that a VM needs.
    pub(crate) fn has_keys_for(&self, vm: &VmRecord, host: HostId) -> bool {
        (self.needed_keys(vm).into_iter()).all(|id| self.encryption.holds(host, id) == Some(true))
    }

    /// Refuses a host that has reported the lack of a key that a VM needs.
    pub(crate) fn check_keys_on(&self, vm: &VmRecord, host: &HostRecord) -> Result<(), Refused> {
        let retained = vm.retained().into_iter().map(KeyOwner::Volume);
        let retained = retained.filter_map(|it| self.needed_key(it));
        for id in self.needed_keys(vm).into_iter().chain(retained) {
            if self.encryption.holds(host.id, id) == Some(false) {
                let message = format!("host `{}` does not have cluster key {id}", host.name);
                return Err(Refused::not_ready(message, MISSING_KEY_HINT));
            }
        }
        Ok(())
    }

    /// Whether a new or moved volume must be encrypted in this pool and project.
    pub(crate) fn requires_encryption(&self, pool: Option<PoolId>, project: ProjectId) -> bool {
        let tables = &self.encryption;
        pool.is_some_and(|it| tables.required_pools.contains(&it))
            || tables.required_projects.contains(&project)
    }

    /// Refuses a volume that is plain or is being decrypted. `place` requires encryption.
    pub(crate) fn check_encrypted(
        &self,
        volume: &VolumeRecord,
        place: &str,
    ) -> Result<(), Refused> {
        let id = volume.id;
        if self.is_encrypted(id) && self.data_key(KeyOwner::MoveTarget(id)).is_some() {
            return Ok(());
        }
        let name = &volume.name;
        Err(Refused::invalid(
            format!("{place} requires encryption, but volume `{name}` is not encrypted"),
            match volume.kind.is_disk() {
                true => "encrypt the volume with `lqx volume move --encrypt` first",
                false => "shared folders cannot be encrypted; use a disk instead",
            },
        ))
    }

    /// Whether the volume has a move, in any stage, that encrypts, decrypts or rekeys it.
    pub fn move_changes_key(&self, volume: VolumeId) -> bool {
        self.encryption.rekeys.contains_key(&volume)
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
            code: FaultCode::KeyUnavailable,
            cause: format!("the move waits until its host has cluster key {missing}"),
            since: self.task(moving.task)?.created_at,
            next: "check the key server, import the exported cluster keys, or cancel the move"
                .to_owned(),
            reason: None,
        })
    }
}

pub(crate) fn is_required_for_move(state: &State, volume: VolumeId, to: Option<PoolId>) -> bool {
    state.requires_encryption(to, state.volumes.project(volume.0))
}

/// The change of the volume's current move, or else of a move to `to` that requests none. A policy
/// does not apply to a move of the VM's files alone, which must not cost the volume its snapshots.
pub(crate) fn implied_key_change(
    state: &State,
    volume: &VolumeRecord,
    to: Option<PoolId>,
) -> KeyChange {
    let enters_plain =
        volume.moving.is_none() && volume.pool != to && !state.is_encrypted(volume.id);
    match state.encryption.rekeys.get(&volume.id) {
        Some(Some(_)) => KeyChange::Generate,
        Some(None) => KeyChange::Remove,
        None if enters_plain && is_required_for_move(state, volume.id, to) => KeyChange::Generate,
        None => KeyChange::Keep,
    }
}
