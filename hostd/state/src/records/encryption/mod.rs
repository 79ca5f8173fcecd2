//! Which objects are encrypted, and their wrapped keys. The only plain keys in the state are the
//! recovery keys of hosts.
//!
//! A command only allocates a data key, because the state machine has no random numbers. A host
//! then generates it and commits its label. Until then, nothing can read or write the object.

mod label;

use std::collections::{BTreeMap, BTreeSet};

use api::encryption::{HostKeys, KeyServer};
use api::ids::{HostId, ImageId, PoolId, ProjectId, VmId, VolumeId};
use api::units::Millis;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub use self::label::{InvalidLabel, KeyLabel};
use crate::records::{Feature, State};

/// Identifies a data key. Numbers are not reused.
pub type DataKeyId = u64;

/// An object that can be encrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyOwner {
    /// A volume, with all its layers and snapshots.
    Volume(VolumeId),
    /// The copy that a move is creating of a volume.
    MoveTarget(VolumeId),
    /// A template's copy of an encrypted volume.
    Image(ImageId),
    /// A VM's saved memory, UEFI variables and TPM state.
    Vm(VmId),
}

/// A cluster key, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct ClusterKeyRecord {
    /// The first 16 hexadecimal digits of the key's SHA-256.
    pub id: String,
    /// When the key was created or first imported.
    pub created_at: Millis,
    /// The key's ID on the key server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server_id: Option<String>,
}

/// The encryption tables.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Tables {
    /// All cluster keys, oldest first. Older ones stay, because labels on storage may name them.
    pub cluster_keys: Vec<ClusterKeyRecord>,
    /// The cluster key that wraps new data keys. It has been exported.
    pub current: Option<String>,
    /// Whether no key has been rotated since a restore or recovery, so that the former cluster may
    /// have retired the current key.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub may_be_outdated: bool,
    /// The cluster key that becomes current once it has been exported.
    pub pending: Option<String>,
    /// The server that holds the cluster keys.
    pub server: Option<KeyServer>,
    /// The hosts' last reports.
    pub hosts: BTreeMap<HostId, HostKeys>,
    /// The data keys in use. The label is `None` until a host has generated the key.
    pub data_keys: BTreeMap<DataKeyId, Option<KeyLabel>>,
    /// The last data key that was allocated.
    pub last_data_key: DataKeyId,
    /// The encrypted volumes.
    pub volumes: BTreeMap<VolumeId, DataKeyId>,
    /// The moves that change a volume's key. `None` decrypts the volume.
    pub rekeys: BTreeMap<VolumeId, Option<DataKeyId>>,
    /// The encrypted images.
    pub images: BTreeMap<ImageId, DataKeyId>,
    /// The VMs whose own files are encrypted.
    pub vms: BTreeMap<VmId, DataKeyId>,
    /// The volumes that are stored under their [`alternate_id`].
    pub alternates: BTreeSet<VolumeId>,
    /// The data key of each LUN, by WWID, as the last export listed it.
    pub exported_luns: BTreeMap<String, DataKeyId>,
    /// The pools that require encryption.
    pub required_pools: BTreeSet<PoolId>,
    /// The projects that require encryption.
    pub required_projects: BTreeSet<ProjectId>,
    /// The recovery keys of present and former hosts, oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) recovery_keys: Vec<api::boot::StoredRecoveryKey>,
}

/// The second name of a volume in its pool, which a move within that pool needs. This function is
/// its own inverse. It flips a bit of the UUID's variant, so it never turns one generated ID into
/// another.
pub fn alternate_id(id: VolumeId) -> VolumeId {
    VolumeId(Uuid::from_u128(id.0.as_u128() ^ (1 << 62)))
}

impl State {
    /// The encryption tables.
    pub fn encryption(&self) -> &Tables {
        &self.encryption
    }

    /// The data key of an object, if it is encrypted.
    pub fn data_key(&self, owner: KeyOwner) -> Option<DataKeyId> {
        let tables = &self.encryption;
        match owner {
            KeyOwner::Volume(id) => tables.volumes.get(&id).copied(),
            KeyOwner::MoveTarget(id) => match tables.rekeys.get(&id) {
                Some(key) => *key,
                None => tables.volumes.get(&id).copied(),
            },
            KeyOwner::Image(id) => tables.images.get(&id).copied(),
            KeyOwner::Vm(id) => tables.vms.get(&id).copied(),
        }
    }

    /// The label of a data key, once the key has been generated.
    pub fn key_label(&self, key: DataKeyId) -> Option<&KeyLabel> {
        self.encryption.data_keys.get(&key)?.as_ref()
    }

    /// Whether a volume is encrypted.
    pub fn is_encrypted(&self, volume: VolumeId) -> bool {
        self.encryption.volumes.contains_key(&volume)
    }

    /// Whether a pool's marker must keep earlier releases out, because 0.3.0 would give ciphertext
    /// to guests. 0.4.0 refuses such a marker too, so this waits for level 6.
    pub fn excludes_old_releases(&self, pool: PoolId) -> bool {
        let tables = &self.encryption;
        let ids = tables.volumes.keys().chain(tables.rekeys.keys());
        self.has(Feature::HeldVolumes)
            && ids.filter_map(|id| self.volume(*id)).any(|it| {
                let arrives = it.moving.as_ref().is_some_and(|it| it.to == Some(pool));
                (it.pool == Some(pool) && self.is_encrypted(it.id))
                    || (arrives && self.data_key(KeyOwner::MoveTarget(it.id)).is_some())
            })
    }

    /// The ID under which a volume's pool stores it.
    pub fn stored_id(&self, volume: VolumeId) -> VolumeId {
        match self.encryption.alternates.contains(&volume) {
            true => alternate_id(volume),
            false => volume,
        }
    }

    /// The volume to which a stored object belongs, as its current copy or as that of a move.
    pub fn volume_of_stored(&self, stored: VolumeId) -> VolumeId {
        let volume = self
            .volume(stored)
            .or_else(|| self.volume(alternate_id(stored)));
        volume.map_or(stored, |it| it.id)
    }
}

/// Adds or removes an item, and returns whether the set has changed.
pub(crate) fn set_member<T: Ord>(set: &mut BTreeSet<T>, item: T, is_member: bool) -> bool {
    match is_member {
        true => set.insert(item),
        false => set.remove(&item),
    }
}
