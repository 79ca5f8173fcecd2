//! The backup tables and the catalog, which has one entry per backup.

pub(crate) mod calendar;
pub(crate) mod contents;
pub(crate) mod jobs;
mod schedules;
mod targets;
mod zone;

use std::collections::BTreeMap;

use api::FaultCode;
use api::backups::{BackupBootTest, VmBackupStats};
use api::condition::Condition;
use api::ids::{
    BackupId, BackupScheduleId, BackupTargetId, HostId, NetworkId, ProjectId, TaskId, VmId,
    VolumeId,
};
use api::names::{Name, Ref};
use api::units::{Mib, Millis};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub use self::contents::{Contents, DiskOrigin, Reference, References, StoredFolder};
use self::jobs::{Attachment, BootTest};
pub use self::jobs::{DiskRestore, Job, PackedFirmware, Restore, Work};
pub use self::schedules::{ConfigurationSchedule, ScheduleRecord};
pub use self::targets::{Access, Notes, TargetRecord};
pub(crate) use self::zone::LocalTime;
pub use self::zone::ZoneRules;
use crate::records::table::Record;
use crate::records::{Feature, State, Table};

/// Everything that a cluster stores about backups.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct Tables {
    pub(crate) targets: Table<TargetRecord>,
    pub(crate) catalog: Table<BackupRecord>,
    pub(crate) schedules: Table<ScheduleRecord>,
    /// Task IDs are ordered by time, so this is the queue order.
    pub(crate) jobs: BTreeMap<TaskId, Job>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) attachments: BTreeMap<VolumeId, Attachment>,
    /// Backup IDs are ordered by time, so this is the queue order.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) boot_tests: BTreeMap<BackupId, BootTest>,
    /// By the ID of a VM or backup.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) history: BTreeMap<uuid::Uuid, Remembered>,
    /// The VMs that no longer exist, but have backups.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) former_vms: BTreeMap<VmId, FormerVm>,
    /// The VMs that have moved here from another site, each with its ID there and the time by which
    /// it ran here.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) moved_vms: BTreeMap<VmId, (VmId, Millis)>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) configuration: Option<ConfigurationSchedule>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) readers: BTreeMap<TaskId, FileReader>,
}

/// What the VM that browses a backup can use: its guest, scratch layer, process and chunk cache.
pub const READER_MEMORY: Mib = Mib(768);

/// A disposable VM in which one user browses one backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileReader {
    pub(crate) host: HostId,
    pub(crate) backup: BackupId,
    /// Kept here, like the project, because a download can outlast its backup's deletion.
    pub(crate) target: BackupTargetId,
    pub(crate) project: Option<ProjectId>,
}

/// A catalog entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupRecord {
    /// Unique ID.
    pub id: BackupId,
    /// Generated from the VM's name and the time.
    pub name: Name,
    /// The target.
    pub target: BackupTargetId,
    /// The VM, which may no longer exist. The contents can have the VM's ID at a former site.
    pub vm: VmId,
    /// The VM's name at the time of the backup.
    pub vm_name: Name,
    /// The schedule whose retention policy applies.
    pub schedule: Option<BackupScheduleId>,
    /// Set once the backup is complete.
    pub stored: Option<Stored>,
    /// Why the backup failed or, if it is stored, why it may not be restorable.
    pub condition: Option<Condition>,
    /// Time of the last successful verification.
    pub verified_at: Option<Millis>,
    /// The result of the boot test.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boot_test: Option<BackupBootTest>,
    /// Whether this cluster has protected the backup from deletion.
    pub protected: bool,
    /// The protection mark in the repository.
    #[serde(default, skip_serializing_if = "Mark::is_absent")]
    pub mark: Mark,
    /// Plain text.
    pub notes: String,
    /// The point in time; until the backup is complete, the time of the request.
    pub created_at: Millis,
    /// The revision at which the backup was completed, which orders backups whatever the hosts'
    /// clocks show. Absent for imported backups and for those from before cluster level 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub completed_revision: Option<u64>,
    /// The [`State::steady_time`] from which an age limit counts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ages_from: Option<Millis>,
    /// The steady time before which no retention rule deletes the backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) spared_until: Option<Millis>,
    /// The networks that were renamed after the backup, each with the name that the backup has.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub renamed_networks: Vec<(Name, NetworkId)>,
    /// The revision of the last change.
    pub revision: u64,
}

impl BackupRecord {
    /// Complete, and not known to be damaged.
    pub fn is_intact(&self) -> bool {
        self.stored.is_some() && self.condition.is_none()
    }

    /// Whether the backup holds the shared folder with this mount tag.
    pub fn contains_folder(&self, tag: &str) -> bool {
        let mut folders = self.stored.iter().flat_map(|it| &it.contents.folders);
        folders.any(|it| it.tag == tag)
    }

    /// Sorts a cluster's own backups from the oldest to the newest.
    pub(crate) fn order(&self) -> (Option<u64>, Millis) {
        (self.completed_revision, self.created_at)
    }

    /// A deletion began and did not finish, so the snapshot may be gone.
    pub fn is_partly_deleted(&self) -> bool {
        (self.condition.as_ref()).is_some_and(|it| it.code == FaultCode::DeletionInterrupted)
    }

    /// Ended without storing a snapshot.
    pub fn has_failed(&self) -> bool {
        self.stored.is_none() && self.condition.is_some()
    }

    /// Whether this or another cluster has protected the backup.
    pub fn is_protected(&self) -> bool {
        self.protected || self.mark == Mark::Present
    }

    /// Whether the snapshot has disappeared from the repository.
    pub fn is_missing(&self) -> bool {
        (self.condition.as_ref()).is_some_and(|it| it.code == FaultCode::BackupMissing)
    }

    /// Whether the backup must not disappear. Another cluster's retention deletes imported ones.
    pub fn is_expected(&self) -> bool {
        self.is_protected() || self.stored.as_ref().is_some_and(|it| it.stats.is_some())
    }

    /// Whether a scan may drop the entry if the snapshot is gone. A loss raises an alert first.
    pub fn may_be_dropped(&self) -> bool {
        !self.is_protected() && (self.condition.is_some() || !self.is_expected())
    }
}

impl Record for BackupRecord {
    fn id(&self) -> Uuid {
        self.id.0
    }
    fn name(&self) -> &Name {
        &self.name
    }
}

/// A complete backup in a repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Stored {
    /// The ID of the restic snapshot.
    pub snapshot: String,
    /// What the snapshot holds.
    pub contents: Contents,
    /// The changed-block checkpoint of the point in time. Imported backups have none, so nothing
    /// in a repository can make a later backup skip blocks.
    pub checkpoint: Option<String>,
    /// What the backup read and wrote.
    pub stats: Option<VmBackupStats>,
}

/// What is remembered of a VM or a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Remembered {
    pub(crate) revision: u64,
    pub(crate) project: ProjectId,
    /// The networks of a backup that records only their names.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) networks: Vec<(Name, NetworkId)>,
}

/// What a restore under a VM's former ID needs besides the backup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FormerVm {
    pub(crate) generation: u64,
    /// The VMs that started after it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) dependents: Vec<VmId>,
}

/// The state of a backup's protection mark.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mark {
    /// No mark was seen.
    #[default]
    Absent,
    /// A mark was seen.
    Present,
    /// A user has removed the protection, and the mark may still exist.
    Releasing,
}

impl Mark {
    pub(crate) fn is_absent(&self) -> bool {
        *self == Self::Absent
    }
}

impl State {
    /// The memory that is reserved on a host for browsing backups.
    pub(crate) fn reader_memory(&self, host: HostId) -> Mib {
        let own = self.backups.readers.values().filter(|it| it.host == host);
        Mib(own.count() as u64 * READER_MEMORY.0)
    }

    /// A backup.
    pub fn backup(&self, id: BackupId) -> Option<&BackupRecord> {
        self.backups.catalog.get(id.0)
    }

    /// A backup by ID or name.
    pub fn backup_ref(&self, reference: &Ref) -> Option<&BackupRecord> {
        self.backups.catalog.find(reference)
    }

    /// All backups.
    pub fn backups(&self) -> impl Iterator<Item = &BackupRecord> {
        self.backups.catalog.iter()
    }

    /// The backup from which the next backup of a VM to a target takes unchanged blocks. There is
    /// none if the newest backup is damaged, because older backups may share the damaged data.
    /// A backup in the trash still has its snapshot and the last checkpoint, so it counts.
    pub fn backup_parent(&self, vm: VmId, target: BackupTargetId) -> Option<&Stored> {
        let own = (self.backups()).filter(|it| (it.vm, it.target) == (vm, target));
        let tracked = own.filter(|it| it.stored.as_ref().is_some_and(|it| it.checkpoint.is_some()));
        let newest = tracked.max_by_key(|it| it.order())?;
        newest.stored.as_ref().filter(|_| newest.is_intact())
    }

    /// Whether retention has to leave a backup alone for now.
    pub(crate) fn is_spared(&self, backup: &BackupRecord) -> bool {
        (backup.spared_until).is_some_and(|it| self.steady_time() < it)
    }

    /// Whether a VM is in the trash, or can be restored from a backup under its ID.
    pub(crate) fn may_return(&self, vm: Uuid) -> bool {
        self.vms.is_trashed(vm)
            || (self.vms.get(vm).is_none() && self.backups.former_vms.contains_key(&VmId(vm)))
    }

    /// Whether a scan may point a backup's entry at another snapshot that has these contents.
    pub fn may_relink_backup(&self, id: BackupId, contents: &Contents) -> bool {
        let stored = self.backup(id).and_then(|it| it.stored.as_ref());
        // An entry has only what the level at which it was imported could store.
        let mut levels =
            Feature::Adoption.level() - 1..=self.level().max(Feature::Adoption.level());
        let matches = |it: &Stored| levels.any(|at| it.contents == contents.clone().for_level(at));
        self.has(Feature::BackupUpkeep) && stored.is_some_and(matches)
    }
}
