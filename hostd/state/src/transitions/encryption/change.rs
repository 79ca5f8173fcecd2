//! The command that changes cluster keys, labels and policies.

use api::encryption::{HostKeys, KeyServer};
use api::events::{ChangeOp, Noun};
use api::ids::{PoolId, ProjectId, VmId, VolumeId};
use serde::{Deserialize, Serialize};

use super::{cluster_keys, data_keys, escrow, policy};
use crate::records::encryption::{ClusterKeyRecord, KeyLabel};
use crate::records::{Outcome, Refused};
use crate::transitions::Step;

/// A change to the encryption tables.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum EncryptionChange {
    /// Adds a pending key, which replaces any other pending key.
    KeyCreated(ClusterKeyRecord),
    /// Adds the keys of a file. If the pending key is among them, it becomes current. Otherwise
    /// the last one does, but only in a cluster that has no current key, or if the file shows that
    /// the current key of a restored cluster was retired.
    KeysImported(Vec<ClusterKeyRecord>),
    /// An export has listed the LUNs that have these data keys.
    Exported(Vec<u64>),
    /// A key server holds all cluster keys.
    ServerSet {
        /// The server.
        server: KeyServer,
        /// The keys, with their IDs on that server.
        keys: Vec<ClusterKeyRecord>,
    },
    /// The hosts store the cluster keys again.
    ServerRemoved,
    /// A host reports its cluster keys.
    HostObserved(HostKeys),
    /// Data keys were generated or rewrapped. Outdated items are ignored.
    Labelled(Vec<LabelChange>),
    /// What the pool holds of a volume that has not been checked since a cluster recovery.
    VolumeFound {
        /// The volume.
        volume: VolumeId,
        /// The label beside it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        label: Option<KeyLabel>,
        /// Whether it is stored under its alternate ID.
        alternate: bool,
    },
    /// A VM's files have another key than the state records.
    VmKeyFound {
        /// The VM.
        vm: VmId,
        /// The label beside its files.
        label: KeyLabel,
    },
    /// A host reports the recovery key of its disks.
    RecoveryKeyStored {
        /// The host.
        host: api::ids::HostId,
        /// Its present key.
        key: api::users::Secret,
        /// Whether an administrator is reading the key.
        is_read: bool,
    },
    /// An administrator has read these recovery keys.
    RecoveryKeysRead(Vec<api::users::Secret>),
    /// Sets the policy of a pool.
    PoolPolicy {
        /// The pool.
        pool: PoolId,
        /// Whether new and moved volumes are encrypted.
        required: bool,
    },
    /// Sets the policy of a project.
    ProjectPolicy {
        /// The project.
        project: ProjectId,
        /// Whether new and moved volumes are encrypted.
        required: bool,
    },
}

/// A compare-and-set of the label of a data key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct LabelChange {
    /// The data key.
    pub key: u64,
    /// The label that the host saw.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub old: Option<KeyLabel>,
    /// The label under the current cluster key.
    pub new: KeyLabel,
}

pub(crate) fn apply(step: &mut Step<'_>, change: &EncryptionChange) -> Result<Outcome, Refused> {
    match change {
        EncryptionChange::KeyCreated(key) => cluster_keys::created(step.state, key)?,
        EncryptionChange::KeysImported(keys) => cluster_keys::imported(step.state, keys)?,
        EncryptionChange::Exported(keys) => data_keys::exported(step.state, keys),
        EncryptionChange::ServerSet { server, keys } => {
            cluster_keys::set_server(step.state, server, keys)?;
        }
        EncryptionChange::ServerRemoved => cluster_keys::remove_server(step.state),
        EncryptionChange::HostObserved(report) => cluster_keys::observed(step, report)?,
        EncryptionChange::Labelled(changes) => data_keys::labelled(step.state, changes),
        EncryptionChange::VolumeFound {
            volume,
            label,
            alternate,
        } => data_keys::volume_found(step, *volume, label.as_ref(), *alternate)?,
        EncryptionChange::VmKeyFound { vm, label } => data_keys::vm_key_found(step, *vm, label)?,
        EncryptionChange::RecoveryKeyStored { host, key, is_read } => {
            escrow::store(step, *host, key, *is_read)?;
        }
        EncryptionChange::RecoveryKeysRead(keys) => escrow::read(step.state, keys),
        EncryptionChange::PoolPolicy { pool, required } => {
            return policy::set_for_pool(step, *pool, *required);
        }
        EncryptionChange::ProjectPolicy { project, required } => {
            return policy::set_for_project(step.state, *project, *required);
        }
    }
    // The condition of these volumes names the cluster key that their move waits for.
    for id in Vec::from_iter(step.state.encryption.rekeys.keys().copied()) {
        step.changed(Noun::Volume, id.0, ChangeOp::Put);
    }
    Ok(Outcome::default())
}
