//! Queues backup jobs, and decides when each may start.
//!
//! ```text
//!   submit ─► queued ──its host reports the start──► started ──result, failure──► removed
//!               └───────────────cancelled, or the host is lost──────────────────────┘
//! ```
//! A job runs at most once, except that a backup returns to the queue when its VM changes hosts,
//! and a prune when a restore needs its target.
//! A daemon that finds a started job which it is not running reports the job as failed, and a
//! daemon stops working on a job that the state no longer lists as started.

use api::ids::{BackupTargetId, HostId};

use crate::records::backups::{Job, Work};
use crate::records::{Feature, Outcome, Refused, State, VmRecord};
use crate::rules::conflicts::{Activity, Operation};
use crate::transitions::{Step, hosts, tasks};

/// Half of the cluster's limit of running tasks, so that backups cannot block other operations.
pub(super) const JOBS_MAX: usize = tasks::RUNNING_MAX / 2;
/// Further places in the queue, which schedules never fill.
const JOBS_RESERVED: usize = 100;
/// Started jobs per host. Each needs memory from the host's reserve.
const STARTED_MAX: usize = 3;
/// Started backups per host. Less than [`STARTED_MAX`], so that backups cannot delay a restore.
const BACKUPS_STARTED_MAX: usize = 2;

/// What a queued job waits for.
pub(crate) enum Delay<'a> {
    /// Its host runs as many jobs as it may.
    Queue,
    /// Another job on the same target or VM.
    Job(&'a Job),
    /// The target's move to another location, or the backups that the move waits for.
    TargetMove,
    /// An operation on the VM.
    Vm(Refused),
    /// The creation of the volumes to restore to.
    Volumes,
    /// An instant restore that reads from the target.
    Copy,
    /// A transfer between sites.
    Replication,
    /// A user who browses a backup on the target.
    Reader,
}

impl State {
    /// The job that `host` should start now. Restores go first.
    pub fn next_backup_job(&self, host: HostId) -> Option<&Job> {
        let own = self.backup_jobs().filter(|job| job.host == host);
        let started: Vec<_> = own.clone().filter(|job| job.started).collect();
        // A busy host must not compare each of its jobs with all others.
        let own = own.filter(|job| self.has_slot(job, &started));
        let is_restore = |job: &&Job| matches!(job.work, Work::Restore(_) | Work::RestoreDisk(_));
        let restores = own.clone().filter(is_restore);
        restores.chain(own).find(|job| self.may_start(job))
    }

    /// Whether a host that has `started` these jobs may start another of this kind.
    fn has_slot(&self, job: &Job, started: &[&Job]) -> bool {
        // The jobs that follow a scheduled backup take as long as the backup.
        let is_follow_up = |it: &Job| match it.work {
            Work::Verify { then_expire, .. } => then_expire,
            Work::Prune => self.site_of_target(it.target).is_none(),
            Work::Restore(_) => self.is_boot_test_job(it),
            _ => false,
        };
        let is_backup = |it: &Job| {
            it.backs_up().is_some() || (is_follow_up(it) && self.has(Feature::BackupBacklog))
        };
        let backups = started.iter().filter(|it| is_backup(it)).count();
        // Jobs that wait for a lock or a server must not keep a restore out.
        let waits = |it: &&Job| self.task(it.task).is_some_and(|it| it.waiting.is_some());
        let is_restore = matches!(job.work, Work::Restore(_) | Work::RestoreDisk(_));
        let extra = usize::from(is_restore && started.iter().all(waits));
        started.len() < STARTED_MAX + extra && (backups < BACKUPS_STARTED_MAX || !is_backup(job))
    }

    fn is_boot_test_job(&self, job: &Job) -> bool {
        let mut runs = (self.backups.boot_tests.values()).filter_map(|it| it.run.as_ref());
        runs.any(|it| it.task == job.task)
    }

    pub(super) fn may_start(&self, job: &Job) -> bool {
        !job.started && self.delay_of(job).is_none()
    }

    /// Why a queued job cannot start yet.
    pub(crate) fn delay_of<'a>(&'a self, job: &Job) -> Option<Delay<'a>> {
        let started = self.backup_jobs().filter(|other| other.started);
        let on_host = started.clone().filter(|other| other.host == job.host);
        if !self.has_slot(job, &on_host.collect::<Vec<_>>()) {
            return Some(Delay::Queue);
        }
        // A prune needs the repository for itself, and yields to all other queued jobs.
        let mut on_target = (self.backup_jobs())
            .filter(|other| other.target == job.target && other.task != job.task);
        let excludes =
            |it: &&Job| job.work == Work::Prune || (it.started && it.work == Work::Prune);
        if let Some(other) = on_target.find(excludes) {
            return Some(Delay::Job(other));
        }
        if self.conflicts_with_move(job) {
            return Some(Delay::TargetMove);
        }
        match &job.work {
            Work::Backup { vm, .. } => {
                match started.clone().find(|it| it.backs_up() == Some(*vm)) {
                    Some(other) => Some(Delay::Job(other)),
                    None => (self.vm(*vm).ok_or_else(|| Refused::not_found("VM", vm)))
                        .and_then(|vm| self.check_settled(vm))
                        .err()
                        .map(Delay::Vm),
                }
            }
            Work::Restore(restore) if !restore.is_allocated() => Some(Delay::Volumes),
            Work::Restore(restore) => super::restore::undo::delay(self, restore).map(Delay::Vm),
            Work::RestoreDisk(plan) => (!plan.is_allocated).then_some(Delay::Volumes),
            // A copy holds a lock on the repository, and a prune would move its chunks.
            Work::Prune if self.copy_from_target(job.target).is_some() => Some(Delay::Copy),
            Work::Prune if self.replication_delays_prune(job.target) => Some(Delay::Replication),
            // This comes last, because readers yield only to a prune that could then start.
            Work::Prune => self.has_file_reader(job.target).then_some(Delay::Reader),
            Work::Scan { .. } | Work::Verify { .. } | Work::Delete { .. } | Work::Configuration => {
                None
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

    /// Fails while an operation is in progress that keeps a backup from reading the VM's disks.
    fn check_settled(&self, vm: &VmRecord) -> Result<(), Refused> {
        let vm = &*self.without_attached_backups(vm);
        if self.has(Feature::BackupBacklog) {
            // A restore in place may have overtaken the backup.
            if self.is_restoring(vm.id) {
                return Err(Activity::Restore.refusal(None, &[vm.name.as_str()]));
            }
            self.has_complete_disks(vm)?;
        }
        self.ready_for(Operation::BackUp, vm)?;
        let mut volumes = vm.disks.iter().filter_map(|disk| self.volume(disk.volume));
        volumes.try_for_each(|it| self.ready_for(Operation::BackUp, it))
    }
}

pub(super) fn has_prune(state: &State, target: BackupTargetId) -> bool {
    (state.backup_jobs()).any(|job| job.target == target && job.work == Work::Prune)
}

/// Returns the prunes to the queue that a user's restore would wait for. A prune can stop at any
/// point. Standbys and boot tests are restored so often that no prune would ever finish.
pub(super) fn interrupt_prunes(state: &mut State) {
    let urgent = state.backup_jobs().filter(|job| match &job.work {
        Work::Restore(plan) => !plan.is_standby && !state.is_boot_test_job(job),
        other => matches!(other, Work::RestoreDisk(_)),
    });
    let mut targets: Vec<_> = urgent.map(|job| job.target).collect();
    let prunes = (state.backup_jobs()).filter(|it| it.started && it.work == Work::Prune);
    targets.extend((prunes.map(|it| it.target)).filter(|it| state.has_file_reader(*it)));
    if targets.is_empty() || !state.has(Feature::BackupBacklog) {
        return;
    }
    for job in state.backups.jobs.values_mut() {
        if job.work == Work::Prune && targets.contains(&job.target) {
            job.started = false;
        }
    }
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
    hosts::known(step, job.host)?.check_not_witness()?;
    let limit = match step.state.has(Feature::BackupBacklog) {
        true => JOBS_MAX + JOBS_RESERVED,
        false => JOBS_MAX,
    };
    if step.state.backups.jobs.len() >= limit {
        return Err(Refused::exhausted(
            format!("{limit} backup tasks are already queued or running"),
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
