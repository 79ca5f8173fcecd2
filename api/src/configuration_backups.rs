//! Scheduled backups of the cluster configuration to a backup target.

use serde::{Deserialize, Serialize};

use crate::backup_targets::BackupLocation;
use crate::condition::Condition;
use crate::ids::{BackupTargetId, TaskId};
use crate::names::{Name, Ref};
use crate::schema::ToSchema;
use crate::units::Millis;
use crate::users::Secret;

/// Request to schedule configuration backups. Omitted fields are unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ConfigurationBackupSet {
    /// The backup target. Required at first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<Ref>,
    /// Encrypts the backups, so that other users of the target cannot read them. At least 10
    /// characters. Required at first, and never returned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub passphrase: Option<Secret>,
    /// Minutes between backups, 1 to 10080. Default: 1440.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interval_minutes: Option<u32>,
    /// Number of backups to keep, 1 to 1000. Default: 14.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep: Option<u16>,
}

/// The schedule of configuration backups.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ConfigurationBackup {
    /// The backup target. Absent if no backups are scheduled.
    pub target: Option<BackupTargetId>,
    /// Minutes between backups.
    pub interval_minutes: u32,
    /// Number of backups to keep.
    pub keep: u16,
    /// IDs of the restic snapshots that are kept, oldest first.
    pub snapshots: Vec<String>,
    /// Time of the last successful backup.
    pub saved_at: Option<Millis>,
    /// Why the last backup failed.
    pub condition: Option<Condition>,
    /// The backup that is queued or running, or that the request has started.
    pub task: Option<TaskId>,
}

/// A repository from which a host reads configuration backups.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ConfigurationSource {
    /// Where the repository is stored.
    pub location: BackupLocation,
    /// The repository's passphrase.
    pub passphrase: Secret,
    /// The token on the host's console, if the host has no administrator yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub setup_token: Option<Secret>,
    /// ID of the snapshot to download. A listing does not use it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<String>,
}

impl ConfigurationSource {
    /// A request without a token or a snapshot.
    pub fn new(location: BackupLocation, passphrase: Secret) -> Self {
        Self {
            location,
            passphrase,
            setup_token: None,
            snapshot: None,
        }
    }
}

/// A configuration backup in a repository.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct StoredConfiguration {
    /// ID of the restic snapshot.
    pub snapshot: String,
    /// Time of the backup.
    pub created_at: Millis,
    /// The cluster's revision, which orders its backups even if a clock was wrong.
    pub revision: u64,
    /// The cluster's hosts.
    pub hosts: Vec<Name>,
}
