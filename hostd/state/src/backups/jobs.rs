//! Jobs: the work of backup tasks, and the rules for when a job may start.
//!
//! ```text
//!   submit ─► queued ──its host reports the start──► started ──result, failure──► removed
//!               └───────────────cancelled, or the host is lost──────────────────────┘
//! ```
//! A job runs at most once, except that a backup returns to the queue when its VM changes hosts.
//! A daemon that finds a started job which it is not running reports the job as failed, and a
//! daemon stops working on a job that the state no longer lists as started.

use api::ids::{BackupId, BackupTargetId, HostId, TaskId, VmId};
use api::tasks::TaskKind;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::restore::Restore;
use super::restore::disks::DiskRestore;
use super::targets::Access;
use crate::apply::{Outcome, Step};
use crate::conflicts::Operation;
use crate::refused::Refused;
use crate::state::{Feature, State};
use crate::vms::VmRecord;

/// Half of the cluster's limit of running tasks, so that backups cannot block other operations.
const JOBS_MAX: usize = crate::tasks::RUNNING_MAX / 2;
/// Started jobs per host. Each needs memory from the host's reserve.
const STARTED_MAX: usize = 3;
/// Started backups per host. Less than [`STARTED_MAX`], so that backups cannot delay a restore.
const BACKUPS_STARTED_MAX: usize = 2;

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

impl State {
    /// The job of a task.
    pub fn backup_job(&self, task: TaskId) -> Option<&Job> {
        self.backups.jobs.get(&task)
    }

    /// All jobs, oldest first.
    pub fn backup_jobs(&self) -> impl Iterator<Item = &Job> + Clone {
        self.backups.jobs.values()
    }

    /// The job that `host` should start now. Restores go first.
    pub fn next_backup_job(&self, host: HostId) -> Option<&Job> {
        let own = self.backup_jobs().filter(|job| job.host == host);
        let is_restore = |job: &&Job| matches!(job.work, Work::Restore(_) | Work::RestoreDisk(_));
        let restores = own.clone().filter(is_restore);
        restores.chain(own).find(|job| self.may_start(job))
    }

    pub(super) fn may_start(&self, job: &Job) -> bool {
        let started = self.backup_jobs().filter(|other| other.started);
        let on_host = started.clone().filter(|other| other.host == job.host);
        if job.started || on_host.clone().count() >= STARTED_MAX {
            return false;
        }
        // A prune needs the repository for itself, and yields to all other queued jobs.
        let mut on_target = (self.backup_jobs())
            .filter(|other| other.target == job.target && other.task != job.task);
        if on_target.any(|it| job.work == Work::Prune || (it.started && it.work == Work::Prune)) {
            return false;
        }
        if self.conflicts_with_move(job) {
            return false;
        }
        match &job.work {
            Work::Backup { vm, .. } => {
                on_host.filter_map(Job::backs_up).count() < BACKUPS_STARTED_MAX
                    && !started.filter_map(Job::backs_up).any(|other| other == *vm)
                    && self.vm(*vm).is_some_and(|vm| self.is_settled(vm))
            }
            Work::Restore(restore) => restore.is_allocated(),
            Work::RestoreDisk(plan) => plan.is_allocated,
            // A copy holds a lock on the repository, and a prune would move its chunks.
            Work::Prune => {
                self.copy_from_target(job.target).is_none()
                    && !self.replication_delays_prune(job.target)
            }
            Work::Scan { .. } | Work::Verify { .. } | Work::Delete { .. } | Work::Configuration => {
                true
            }
        }
    }

    /// A backup must not write to a location that its target leaves meanwhile.
    fn conflicts_with_move(&self, job: &Job) -> bool {
        let is_move = |it: &Job| match (&it.work, self.backup_target(it.target)) {
            (
                Work::Scan {
                    access: Some(new), ..
                },
                Some(old),
            ) => new.location.address() != old.access.location.address(),
            _ => false,
        };
        let writes = |it: &Job| matches!(it.work, Work::Backup { .. } | Work::Configuration);
        let mut on_target = self.backup_jobs().filter(|it| it.target == job.target);
        self.has(Feature::BackupInventory)
            && match is_move(job) {
                true => on_target.any(|it| it.started && writes(it)),
                false => writes(job) && on_target.any(|it| !writes(it) && is_move(it)),
            }
    }

    /// Whether no operation is in progress that would keep a backup from reading the VM's disks.
    fn is_settled(&self, vm: &VmRecord) -> bool {
        let mut volumes = vm.disks.iter().filter_map(|disk| self.volume(disk.volume));
        self.ready_for(Operation::BackUp, vm).is_ok()
            && volumes.all(|it| self.ready_for(Operation::BackUp, it).is_ok())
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
}

pub(super) fn has_prune(state: &State, target: BackupTargetId) -> bool {
    (state.backup_jobs()).any(|job| job.target == target && job.work == Work::Prune)
}

/// Queues a job and begins its task. The last step of a command that may refuse.
pub(crate) fn submit(step: &mut Step<'_>, mut job: Job) -> Result<Outcome, Refused> {
    if matches!(
        job.work,
        Work::Scan { .. } | Work::Delete { .. } | Work::Prune
    ) {
        job.host = step.state.repository_host(job.target).unwrap_or(job.host);
    }
    job.host = step.state.delegate_of(job.host);
    crate::hosts::known(step, job.host)?.check_not_witness()?;
    if step.state.backups.jobs.len() >= JOBS_MAX {
        return Err(Refused::exhausted(
            format!("{JOBS_MAX} backup tasks are already queued or running"),
            "wait for some tasks to finish, and spread schedules over the day",
        ));
    }
    let (kind, object) = job.subject();
    step.task_begin(job.task, kind, object)?;
    if let (Work::Configuration, Some(mut task)) = (&job.work, step.state.task(job.task).cloned()) {
        task.title = Some("Back up configuration".to_owned());
        step.task_put(task);
    }
    let outcome = Outcome::task(object, job.task);
    step.state.backups.jobs.insert(job.task, job);
    Ok(outcome)
}
