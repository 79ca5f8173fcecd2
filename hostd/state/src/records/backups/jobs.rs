//! Queued and running backup jobs, restores, disk attachments and boot tests.

use std::collections::BTreeSet;

use api::folders::Folder;
use api::ids::{BackupId, BackupTargetId, HostId, TaskId, VmId, VolumeId};
use api::tasks::TaskKind;
use api::units::Millis;
use api::users::Secret;
use api::vms::{DiskBus, VmCreate};
use api::volumes::VolumePhase;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Access, BackupRecord};
use crate::records::vms::seeds::NicNames;
use crate::records::vms::snapshots::Undo;
use crate::records::{State, VolumeRecord};

/// Each test takes the memory and the storage of the VM that was backed up.
const RUNNING_MAX: usize = 2;

/// A queued or started operation on a repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// The task, which also identifies the job.
    pub task: TaskId,
    /// The host that runs the job. A queued backup follows its VM.
    pub host: HostId,
    /// The target.
    pub target: BackupTargetId,
    /// Whether the host has begun.
    pub started: bool,
    /// What to do.
    pub work: Work,
}

impl Job {
    pub(crate) fn new(task: TaskId, host: HostId, target: BackupTargetId, work: Work) -> Self {
        Self {
            task,
            host,
            target,
            started: false,
            work,
        }
    }

    /// The kind and the object of the job's task.
    pub(crate) fn subject(&self) -> (TaskKind, Uuid) {
        match &self.work {
            Work::Scan { .. } => (TaskKind::BackupTargetScan, self.target.0),
            Work::Backup { backup, .. } => (TaskKind::BackupCreate, backup.0),
            Work::Verify { backup, .. } => (TaskKind::BackupVerify, backup.0),
            Work::Restore(restore) => (TaskKind::BackupRestore, restore.vm.0),
            Work::RestoreDisk(plan) => (TaskKind::BackupRestore, plan.volume.0),
            Work::Delete { backups } => {
                let first = backups.first();
                (
                    TaskKind::BackupDelete,
                    first.map_or(self.target.0, |it| it.0),
                )
            }
            Work::Configuration => (TaskKind::BackupCreate, self.target.0),
            Work::Prune => (TaskKind::BackupTargetPrune, self.target.0),
        }
    }

    /// The VM, if the job is a backup.
    pub fn backs_up(&self) -> Option<VmId> {
        match self.work {
            Work::Backup { vm, .. } => Some(vm),
            _ => None,
        }
    }

    /// The plan, if the job is a restore.
    pub fn restore(&self) -> Option<&Restore> {
        match &self.work {
            Work::Restore(restore) => Some(restore),
            _ => None,
        }
    }

    fn uses(&self, id: BackupId) -> bool {
        match &self.work {
            Work::Backup { backup, .. } | Work::Verify { backup, .. } => *backup == id,
            Work::Restore(restore) => restore.backup == id,
            Work::RestoreDisk(plan) => plan.backup == id,
            Work::Delete { backups } => backups.contains(&id),
            Work::Scan { .. } | Work::Prune | Work::Configuration => false,
        }
    }
}

/// What a job does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Work {
    /// Compares the catalog with the repository. Creates the repository of a new target.
    Scan {
        /// Settings that replace the target's if the scan succeeds.
        access: Option<Box<Access>>,
        /// First undo the deletions of this many past days in a versioned bucket.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        undelete_days: Option<u32>,
    },
    /// Backs up a VM.
    Backup {
        /// The catalog entry.
        backup: BackupId,
        /// The VM.
        vm: VmId,
        /// Whether to ignore changed-block tracking.
        full: bool,
        /// Whether to freeze the guest's file systems.
        quiesce: bool,
    },
    /// Reads and checks all data of a backup.
    Verify {
        /// The backup.
        backup: BackupId,
        /// Whether to apply the retention policy of the backup's schedule after success.
        then_expire: bool,
    },
    /// Restores a backup.
    Restore(Box<Restore>),
    /// Restores one disk of a backup.
    RestoreDisk(DiskRestore),
    /// Removes snapshots from the repository.
    Delete {
        /// The backups.
        backups: Vec<BackupId>,
    },
    /// Removes data that no snapshot uses.
    Prune,
    /// Backs up the cluster's configuration, and deletes its oldest backups.
    Configuration,
}

/// UEFI variables and TPM state, each compressed with deflate and encoded in base64.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct PackedFirmware {
    /// Whether the variables are those for Secure Boot.
    pub secure_boot: bool,
    /// The variable store.
    pub uefi_variables: Option<Secret>,
    /// The TPM's permanent state.
    pub tpm_state: Option<Secret>,
    /// For an encrypted VM, the cluster key that wraps both after compression (RFC 5649).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_key: Option<String>,
}

/// A restore in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restore {
    /// The backup.
    pub backup: BackupId,
    /// The VM that receives the disks.
    pub vm: VmId,
    /// The new volume of each disk, and then of each folder. Those that a standby keeps are not
    /// listed.
    pub volumes: Vec<VolumeId>,
    /// The backup's shared folders, with their new volumes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub folders: Vec<Folder>,
    /// Set by the commit: what the VM's host still has to write.
    pub firmware: Option<PackedFirmware>,
    /// The job does not fill the volumes, which are copied on demand after the commit.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_instant: bool,
    /// The VM is a standby, which keeps its volumes where it can.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_standby: bool,
    pub(crate) is_new: bool,
    /// The validated settings. References are IDs.
    pub(crate) config: VmCreate,
    pub(crate) instance_id: Option<String>,
    #[serde(default, skip_serializing_if = "NicNames::is_empty")]
    pub(crate) nic_names: NicNames,
    /// The new volumes that exist in their pools.
    pub(crate) allocated: BTreeSet<VolumeId>,
    /// The VM's current volume that corresponds to each disk, if there is one.
    pub(crate) replaces: Vec<Option<VolumeId>>,
    pub(crate) delete_replaced: bool,
    /// That deletion goes to the trash.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) uses_trash: bool,
    /// Absent unless the restore was to keep an undo point.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) undo: Option<Undo>,
}

impl Restore {
    pub(crate) fn is_allocated(&self) -> bool {
        self.allocated.len() == self.volumes.len()
    }
}

/// A temporary volume that holds a disk of a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Attachment {
    /// Whether the backup is one of the VM itself.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_own: bool,
    pub(crate) vm: VmId,
    pub(crate) bus: Option<DiskBus>,
    /// The request's task.
    pub(crate) task: TaskId,
    pub(crate) stage: Stage,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Stage {
    Allocating,
    /// With the task that adds the disk.
    Adding(TaskId),
    Attached,
}

/// A test that is queued, running, or being removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BootTest {
    /// How long the guest may take.
    pub(crate) seconds: u32,
    /// Absent while the test is queued.
    pub(crate) run: Option<Run>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Run {
    /// The restore's task.
    pub(crate) task: TaskId,
    pub(crate) vm: VmId,
    pub(crate) volumes: Vec<VolumeId>,
    pub(crate) started_at: Option<Millis>,
    pub(crate) has_result: bool,
}

/// The restore of one disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskRestore {
    /// The backup.
    pub backup: BackupId,
    /// The index of the disk in the backup.
    pub disk: u32,
    /// The new volume.
    pub volume: VolumeId,
    /// Whether the volume exists in its pool.
    pub is_allocated: bool,
}

impl State {
    /// The job of a task.
    pub fn backup_job(&self, task: TaskId) -> Option<&Job> {
        self.backups.jobs.get(&task)
    }

    /// All jobs, oldest first.
    pub fn backup_jobs(&self) -> impl Iterator<Item = &Job> + Clone {
        self.backups.jobs.values()
    }

    /// Whether a backup is reading the VM's disks.
    pub fn is_backing_up(&self, vm: VmId) -> bool {
        self.running_backup(vm).is_some()
    }

    /// The job that is backing up a VM.
    pub fn running_backup(&self, vm: VmId) -> Option<&Job> {
        (self.backup_jobs()).find(|job| job.started && job.backs_up() == Some(vm))
    }

    pub(crate) fn job_of_backup(&self, id: BackupId) -> Option<&Job> {
        self.backup_jobs().find(|job| job.uses(id))
    }

    pub(crate) fn is_deleting(&self, id: BackupId) -> bool {
        (self.job_of_backup(id)).is_some_and(|job| matches!(job.work, Work::Delete { .. }))
    }

    pub(crate) fn restores(&self) -> impl Iterator<Item = &Restore> {
        self.backup_jobs().filter_map(Job::restore)
    }

    /// The vCPUs and memory that VMs will have when their restores end.
    pub(crate) fn restored_sizes(&self) -> impl Iterator<Item = (VmId, (u8, api::units::Mib))> {
        (self.restores()).map(|it| (it.vm, (it.config.vcpus, it.config.memory)))
    }

    /// Whether a volume exists in its pool, but is not ready until a restore has filled it.
    pub fn awaits_restore(&self, volume: &VolumeRecord) -> bool {
        volume.phase == VolumePhase::Creating
            && (self.restores().any(|it| it.allocated.contains(&volume.id))
                || (self.disk_restore_to(volume.id)).is_some_and(|it| it.1.is_allocated))
    }

    pub(crate) fn is_restoring(&self, vm: VmId) -> bool {
        self.restores().any(|restore| restore.vm == vm)
    }

    /// Whether a restore is filling the volume, and would delete it on failure.
    pub(crate) fn is_restore_target(&self, volume: VolumeId) -> bool {
        self.restores().any(|it| it.volumes.contains(&volume))
            || self.disk_restore_to(volume).is_some()
            || self.awaits_attachment(volume)
    }

    /// Whether the volume is to be attached as soon as it exists.
    fn awaits_attachment(&self, volume: VolumeId) -> bool {
        (self.backups.attachments.get(&volume)).is_some_and(|it| it.stage == Stage::Allocating)
    }

    /// The VM to which a disk of a backup is attached, or is to be.
    pub(crate) fn attachment_vm(&self, volume: VolumeId) -> Option<VmId> {
        Some(self.backups.attachments.get(&volume)?.vm)
    }

    /// The running tasks of attachments, each with its volume.
    pub(crate) fn attachment_tasks(&self) -> impl Iterator<Item = (TaskId, VolumeId)> {
        let all = self.backups.attachments.iter();
        let pending = all.filter(|(_, it)| it.stage != Stage::Attached);
        pending.map(|(volume, it)| (it.task, *volume))
    }

    fn running_boot_tests(&self) -> impl Iterator<Item = (BackupId, u32, &Run)> {
        let tests = self.backups.boot_tests.iter();
        let runs = tests.filter_map(|(id, test)| Some((*id, test.seconds, test.run.as_ref()?)));
        runs.filter(|it| !it.2.has_result)
    }

    /// The VMs whose guest agents a test waits for.
    pub(crate) fn boot_test_vms(&self) -> impl Iterator<Item = &VmId> {
        self.running_boot_tests().map(|it| &it.2.vm)
    }

    /// The backup whose test the leader should begin now.
    pub fn next_boot_test(&self) -> Option<&BackupRecord> {
        if self.is_shutting_down() || self.running_boot_tests().count() >= RUNNING_MAX {
            return None;
        }
        let queued = (self.backups.boot_tests.iter()).filter(|(_, test)| test.run.is_none());
        // A verification or deletion of the backup goes first.
        let idle = queued.filter(|(id, _)| self.job_of_backup(**id).is_none());
        idle.filter_map(|(id, _)| self.backup(*id)).next()
    }

    /// The backups whose test VMs have started, with their time limits in seconds.
    pub fn started_boot_tests(&self) -> Vec<(BackupId, u32)> {
        let all = self.running_boot_tests();
        let started = all.filter(|it| it.2.started_at.is_some());
        started.map(|it| (it.0, it.1)).collect()
    }

    /// The job that restores a single disk to this volume.
    pub(crate) fn disk_restore_to(&self, volume: VolumeId) -> Option<(&Job, &DiskRestore)> {
        self.backup_jobs().find_map(|job| match &job.work {
            Work::RestoreDisk(plan) if plan.volume == volume => Some((job, plan)),
            _ => None,
        })
    }
}
