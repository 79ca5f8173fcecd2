//! Backup targets and their credentials.

use api::backup_targets::{BackupLocation, BackupTarget, BackupTargetPhase};
use api::condition::Condition;
use api::ids::BackupTargetId;
use api::names::{Name, Ref};
use api::units::Millis;
use api::users::Secret;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::records::State;
use crate::records::table::Record;

/// A backup target.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetRecord {
    /// Unique ID.
    pub id: BackupTargetId,
    /// Name.
    pub name: Name,
    /// How to open the repository.
    pub access: Access,
    /// The repository's ID. Jobs refuse any other repository that they find at the location.
    pub repository: Option<String>,
    /// Why the last job that was not a backup or restore failed.
    pub condition: Option<Condition>,
    /// What jobs have noticed about the target.
    #[serde(default, skip_serializing_if = "Notes::is_empty")]
    pub notes: Notes,
    /// Each host's limit for writing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upload_mib_per_second: Option<u32>,
    /// Each host's limit for reading.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub download_mib_per_second: Option<u32>,
    /// Snapshots that the last scan could not import.
    pub ignored_snapshots: u32,
    /// Time of the last successful scan.
    pub scanned_at: Option<Millis>,
    /// Time of the last successful prune.
    pub pruned_at: Option<Millis>,
    /// Creation time.
    pub created_at: Millis,
    /// The revision of the last change.
    pub revision: u64,
}

/// Properties of a target that an administrator should know.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[cfg_attr(test, schema(as = BackupTargetNotes))]
pub struct Notes {
    /// The bucket keeps deleted objects as versions.
    pub versioned: bool,
    /// The repository is close to the size at which backups fail.
    pub nearly_full: bool,
}

impl Notes {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    fn warnings(self) -> Vec<String> {
        let nearly_full = "the repository is close to its limit of 16 TiB of distinct data; \
             delete backups, or move VMs to another target";
        let versioned = "the bucket keeps deleted files, so a prune frees space only if a \
             lifecycle rule expires noncurrent versions";
        let all = [(self.nearly_full, nearly_full), (self.versioned, versioned)];
        let given = all.into_iter().filter(|(applies, _)| *applies);
        given.map(|(_, text)| text.to_owned()).collect()
    }
}

/// The location and credentials of a repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Access {
    /// The location, including its secret key.
    pub location: BackupLocation,
    /// The repository's passphrase.
    pub passphrase: Secret,
}

impl Record for TargetRecord {
    fn id(&self) -> Uuid {
        self.id.0
    }
    fn name(&self) -> &Name {
        &self.name
    }
}

impl State {
    /// A backup target.
    pub fn backup_target(&self, id: BackupTargetId) -> Option<&TargetRecord> {
        self.backups.targets.get(id.0)
    }

    /// A backup target by ID or name.
    pub fn backup_target_ref(&self, reference: &Ref) -> Option<&TargetRecord> {
        self.backups.targets.find(reference)
    }

    /// All backup targets.
    pub fn backup_targets(&self) -> impl Iterator<Item = &TargetRecord> {
        self.backups.targets.iter()
    }

    /// A backup target as the API shows it.
    pub fn backup_target_view(&self, target: &TargetRecord) -> BackupTarget {
        let jobs = self.backup_jobs().filter(|job| job.target == target.id);
        let complete =
            (self.live_backups()).filter(|it| it.target == target.id && it.stored.is_some());
        BackupTarget {
            id: target.id,
            name: target.name.clone(),
            location: target.access.location.redacted(),
            phase: match target.repository {
                None => BackupTargetPhase::Connecting,
                Some(_) => BackupTargetPhase::Ready,
            },
            condition: target.condition.clone(),
            warnings: target.notes.warnings(),
            upload_mib_per_second: target.upload_mib_per_second,
            download_mib_per_second: target.download_mib_per_second,
            tasks: jobs.map(|job| job.task).collect(),
            repository: target.repository.clone(),
            backups: u32::try_from(complete.count()).unwrap_or(u32::MAX),
            ignored_snapshots: target.ignored_snapshots,
            scanned_at: target.scanned_at,
            pruned_at: target.pruned_at,
            created_at: target.created_at,
            revision: target.revision,
        }
    }
}
