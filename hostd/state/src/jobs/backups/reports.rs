//! How jobs end, and which job follows: backup, verification, retention, prune.

use api::FaultCode;
use api::ids::{BackupId, HostId, TaskId};
use api::units::Percent;
use api::volumes::VolumePhase;
use serde::{Deserialize, Serialize};

use super::{
    FoundBackup, Seeds, backlog, catalog, configuration, evacuation, history, inventory, jobs,
    restore, schedules, targets,
};
use crate::jobs::sites::sending;
use crate::records::backups::{Job, Mark, Notes, PackedFirmware, Stored, Work};
use crate::records::{Fault, Feature, HostRecord, Outcome, Refused, State};
use crate::transitions::{self, Step, intents, volumes};

/// A deletion is followed by a prune unless the last prune is more recent than this. Slightly less
/// than a day, so that a daily schedule prunes every day.
const PRUNE_INTERVAL_MS: u64 = 20 * 3_600_000;

/// What a host reports about a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum JobReport {
    /// This host begins the job. Refused if the job may not start.
    Started(HostId),
    /// The job has advanced.
    Progress(Percent),
    /// A scan found backups that the catalog lacks.
    Found(Vec<FoundBackup>),
    /// The job has noticed a change in the target's [`Notes`].
    Noted(Notes),
    /// A restore has written and synced all volumes.
    Restored {
        /// The settings that the catalog omits.
        seeds: Seeds,
        /// The UEFI variables and TPM state.
        firmware: PackedFirmware,
    },
    /// The job has succeeded.
    Succeeded {
        /// The result.
        result: JobResult,
        /// A fresh ID for the job that follows, if any does.
        next: TaskId,
    },
    /// The job has failed.
    Failed(Fault),
}

/// The result of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum JobResult {
    /// The result of a scan.
    Scanned {
        /// The repository's ID.
        repository: String,
        /// Backups whose snapshots are no longer in the repository.
        missing: Vec<BackupId>,
        /// The number of snapshots that are not readable VM backups.
        ignored: u32,
    },
    /// The result of a backup.
    BackedUp(Box<Stored>),
    /// A deletion has removed all backups but these, which have protection marks or are being
    /// restored by another cluster.
    Spared(Vec<BackupId>),
    /// The snapshots that a backup of the configuration has left, oldest first.
    ConfigurationSaved(Vec<String>),
    /// The result of any other job.
    Done,
}

/// A report on a job that has ended changes nothing.
pub(super) fn apply(
    step: &mut Step<'_>,
    task: TaskId,
    report: &JobReport,
) -> Result<Outcome, Refused> {
    let job = step.state.backup_job(task).cloned();
    let mut job = job.ok_or_else(|| Refused::not_found("backup task", task))?;
    let applied = match report {
        JobReport::Started(host) if job.host == *host && step.state.may_start(&job) => {
            job.started = true;
            evacuation::announce(step, &job);
            step.state.backups.jobs.insert(task, job);
            // Announces the start to event streams.
            step.task_progress(task, Percent(1));
            return Ok(Outcome::default());
        }
        JobReport::Started(_) => return Err(out_of_order(task)),
        _ if !job.started => return Err(out_of_order(task)),
        JobReport::Progress(percent) => {
            step.task_progress(task, *percent);
            Ok(())
        }
        JobReport::Noted(notes) => {
            targets::change(step, job.target, |target| target.notes = *notes);
            Ok(())
        }
        JobReport::Found(found) => {
            let imported = found.iter().try_for_each(|found| {
                let project = history::project(step.state, found);
                step.within(project, |step| catalog::import(step, job.target, found))
            });
            history::link_moved(step);
            imported
        }
        JobReport::Restored { seeds, firmware } => step
            .atomically(|step| restore::commit(step, &job, seeds, firmware))
            .map(|()| schedules::rejoin(step, &job)),
        JobReport::Succeeded { result, next } => succeed(step, &job, result, *next),
        JobReport::Failed(fault) => {
            fail(step, &job, fault);
            Ok(())
        }
    };
    if let Err(refused) = applied {
        fail(step, &job, &refused.into());
    }
    Ok(Outcome::default())
}

fn out_of_order(task: TaskId) -> Refused {
    Refused::wrong_phase(
        format!("the report does not match the state of task {task}"),
        "no action is needed",
    )
}

/// Changes nothing if it refuses.
fn succeed(
    step: &mut Step<'_>,
    job: &Job,
    result: &JobResult,
    next: TaskId,
) -> Result<(), Refused> {
    let now = step.at;
    match (&job.work, result) {
        (Work::Scan { .. }, JobResult::Scanned { .. }) => scanned(step, job, result)?,
        (Work::Backup { backup, vm, .. }, JobResult::BackedUp(stored)) => {
            let ages_from =
                (step.state.has(Feature::BackupInventory)).then(|| step.state.steady_time());
            let completed_revision =
                (step.state.has(Feature::BackupUpkeep)).then_some(step.revision);
            transitions::backups::change(step, *backup, |entry| {
                entry.completed_revision = completed_revision;
                entry.ages_from = ages_from;
                entry.created_at = stored.contents.taken_at;
                entry.stored = Some(Stored::clone(stored));
            });
            let pair = (*vm, job.target);
            catalog::remove_where(step, |it| it.has_failed() && (it.vm, it.target) == pair);
            restore::boot_tests::queue(step, *backup);
        }
        (Work::Verify { backup, .. }, JobResult::Done) => {
            transitions::backups::change(step, *backup, |entry| {
                entry.verified_at = Some(now);
                entry.condition = None;
            })
        }
        (Work::Restore(plan), JobResult::Done) if plan.firmware.is_some() => {
            restore::finish(step, plan);
        }
        (Work::RestoreDisk(plan), JobResult::Done) => restore::disks::finish(step, plan)?,
        (Work::Delete { backups }, JobResult::Done) => {
            catalog::remove_where(step, |it| backups.contains(&it.id));
        }
        (Work::Delete { backups }, JobResult::Spared(spared)) => {
            for id in spared {
                transitions::backups::change(step, *id, |entry| entry.mark = Mark::Present);
            }
            catalog::remove_where(step, |it| {
                backups.contains(&it.id) && !spared.contains(&it.id)
            });
            if spared == backups {
                let (cause, next) = match step.state.has(Feature::CompleteBackups) {
                    true => (
                        "the backup is protected in its repository, or another cluster restores it",
                        "remove the protection first, or wait for that restore",
                    ),
                    false => (
                        "the backup is protected in its repository",
                        "remove the protection first",
                    ),
                };
                let refusal = fault(FaultCode::InUse, cause, next);
                step.state.backups.jobs.remove(&job.task);
                step.task_failed(job.task, refusal.error());
                return Ok(());
            }
        }
        (Work::Configuration, JobResult::ConfigurationSaved(kept)) => {
            configuration::ended(step, Ok(kept.as_slice()));
        }
        (Work::Prune, JobResult::Done) => {
            targets::change(step, job.target, |target| target.pruned_at = Some(now));
        }
        _ => return Err(out_of_order(job.task)),
    }
    if job.backs_up().is_none() && job.restore().is_none() && job.work != Work::Configuration {
        targets::change(step, job.target, |target| target.condition = None);
    }
    step.state.backups.jobs.remove(&job.task);
    evacuation::announce(step, job);
    let restore = job.restore().filter(|it| !it.is_standby);
    let replaced = restore.iter().flat_map(|it| it.replaces.iter().flatten());
    step.task_settles(job.task, replaced.map(|it| it.0).collect());
    sending::job_ended(step, job, None);
    if let Some(work) = follow_up(step, job) {
        // The job that has just ended leaves room for this one.
        let _ = jobs::submit(step, Job::new(next, job.host, job.target, work));
    }
    Ok(())
}

fn scanned(step: &mut Step<'_>, job: &Job, result: &JobResult) -> Result<(), Refused> {
    let (
        Work::Scan { access, .. },
        JobResult::Scanned {
            repository,
            missing,
            ignored,
        },
    ) = (&job.work, result)
    else {
        return Err(out_of_order(job.task));
    };
    step.state.check_repository(job, repository)?;
    let now = step.at;
    targets::change(step, job.target, |target| {
        if let Some(access) = access {
            target.access = (**access).clone();
        }
        target.repository = Some(repository.clone());
        target.ignored_snapshots = *ignored;
        target.scanned_at = Some(now);
    });
    let drops_all = !step.state.has(Feature::BackupInventory);
    for id in missing {
        let may_drop = (step.state.backup(*id))
            .is_some_and(|it| it.target == job.target && (drops_all || it.may_be_dropped()));
        let is_read = step.state.copy_of_backup(*id).is_some();
        if may_drop && !is_read && step.state.job_of_backup(*id).is_none() {
            step.state.backups.catalog.remove(id.0);
        }
    }
    Ok(())
}

impl State {
    /// Checks that the repository which a job has opened belongs to the job's target.
    ///
    /// # Errors
    /// The target has another repository, or another target has this repository.
    pub fn check_repository(&self, job: &Job, repository: &str) -> Result<(), Refused> {
        // Another site replaces a repository that it has lost. Its certificate identifies it.
        let is_outbound = self.sites().any(|it| it.outbound == job.target);
        for target in self.backup_targets() {
            let Some(known) = &target.repository else {
                continue;
            };
            if target.id == job.target && known != repository && !is_outbound {
                return Err(Refused::invalid(
                    format!(
                        "the location holds another repository than that of target `{}`",
                        target.name
                    ),
                    "check the server, or add the location as a new target",
                ));
            }
            if target.id != job.target && known == repository {
                return Err(Refused::in_use(
                    format!("this repository is already attached as `{}`", target.name),
                    "use that target, or change its location",
                ));
            }
        }
        Ok(())
    }
}

fn follow_up(step: &Step<'_>, job: &Job) -> Option<Work> {
    let state = &*step.state;
    let expire = |id| {
        let backups = schedules::expired(state, state.backup(id)?);
        (!backups.is_empty()).then_some(Work::Delete { backups })
    };
    match job.work {
        Work::Backup { backup, .. } => {
            match state
                .backup_schedule(state.backup(backup)?.schedule?)?
                .spec
                .verify
            {
                true => Some(Work::Verify {
                    backup,
                    then_expire: true,
                }),
                false => expire(backup),
            }
        }
        Work::Verify {
            backup,
            then_expire: true,
        } => expire(backup),
        Work::Configuration if !state.configuration_schedule()?.is_rotating() => None,
        Work::Delete { .. } | Work::Configuration => {
            let last = state.backup_target(job.target)?.pruned_at;
            let is_due = last.is_none_or(|at| match state.has(Feature::BackupUpkeep) {
                // A wrong clock can have dated the last prune in the future.
                true => step.at.0.abs_diff(at.0) >= PRUNE_INTERVAL_MS,
                false => step.at.0.saturating_sub(at.0) >= PRUNE_INTERVAL_MS,
            });
            (is_due && !state.awaits_confirmation() && !jobs::has_prune(state, job.target))
                .then_some(Work::Prune)
        }
        Work::Restore(_) | Work::RestoreDisk(_) => None,
        Work::Scan { .. } | Work::Verify { .. } | Work::Prune => None,
    }
}

/// Ends a job and records the failure where it raises an alert.
pub(super) fn fail(step: &mut Step<'_>, job: &Job, fault: &Fault) {
    let condition = Some(fault.condition(step.at));
    let is_damaged = fault.code == FaultCode::ChecksumMismatch;
    match &job.work {
        Work::Backup { backup, vm, .. } => {
            let pair = (*vm, job.target);
            catalog::remove_where(step, |it| it.has_failed() && (it.vm, it.target) == pair);
            transitions::backups::change(step, *backup, |entry| entry.condition = condition);
        }
        Work::Verify { backup, .. } if is_damaged => {
            transitions::backups::change(step, *backup, |entry| entry.condition = condition);
        }
        Work::Restore(plan) if is_damaged => {
            transitions::backups::change(step, plan.backup, |entry| entry.condition = condition);
        }
        Work::RestoreDisk(plan) if is_damaged => {
            transitions::backups::change(step, plan.backup, |entry| entry.condition = condition);
        }
        Work::Configuration => configuration::ended(step, Err(fault)),
        Work::RestoreDisk(_) => {}
        Work::Restore(_)
        | Work::Scan {
            access: Some(_), ..
        } => {}
        Work::Scan { access: None, .. }
        | Work::Verify { .. }
        | Work::Delete { .. }
        | Work::Prune => {
            targets::change(step, job.target, |target| target.condition = condition);
        }
    }
    discard(step, job, fault);
}

/// Ends a job and removes what it has created.
fn discard(step: &mut Step<'_>, job: &Job, fault: &Fault) {
    step.state.backups.jobs.remove(&job.task);
    evacuation::announce(step, job);
    let mut error = fault.error();
    match &job.work {
        Work::Restore(plan) if plan.firmware.is_some() => {
            error.message = format!(
                "the disks were restored, but not the UEFI variables and TPM state: {}",
                error.message
            );
        }
        Work::Restore(plan) => restore::roll_back(step, plan, fault),
        Work::RestoreDisk(plan) => restore::disks::roll_back(step, plan.volume, fault),
        Work::Backup { backup, .. } => {
            catalog::remove_where(step, |it| it.id == *backup && !it.has_failed());
        }
        Work::Scan { .. } => {
            let is_paired =
                (step.state.site_of_target(job.target)).is_some_and(|it| it.peer.is_some());
            let target = step.state.backup_target(job.target).filter(|_| !is_paired);
            if target.is_some_and(|it| it.repository.is_none()) {
                targets::remove(step, job.target);
            }
        }
        Work::Delete { backups } if job.started => mark_partly_deleted(step, backups, fault),
        Work::Verify { .. } | Work::Delete { .. } | Work::Prune | Work::Configuration => {}
    }
    step.task_failed(job.task, error);
    sending::job_ended(step, job, Some(fault));
}

/// It is not known which snapshots were removed, so none of the backups may count as ready.
fn mark_partly_deleted(step: &mut Step<'_>, backups: &[BackupId], failure: &Fault) {
    let cause = format!("the deletion was interrupted: {}", failure.cause);
    let next = "delete the backup again, or verify it to keep it";
    let condition = fault(FaultCode::DeletionInterrupted, &cause, next).condition(step.at);
    for id in backups {
        transitions::backups::change(step, *id, |entry| {
            entry.condition.get_or_insert_with(|| condition.clone());
        });
    }
}

pub(crate) fn cancel(step: &mut Step<'_>, task: TaskId) -> Result<Outcome, Refused> {
    if step.state.task(task).is_none() {
        return Err(Refused::not_found("task", task));
    }
    let job = step.state.backup_job(task).cloned().ok_or_else(|| {
        Refused::wrong_phase(
            format!("task {task} is not a running backup task"),
            "migrations and volume moves have their own cancel requests",
        )
    })?;
    // Some of the snapshots may be gone already.
    if job.started && matches!(job.work, Work::Delete { .. }) {
        return Err(Refused::wrong_phase(
            "a deletion that has started cannot be cancelled",
            "wait for the task to finish",
        ));
    }
    // The VM would be left with the restored disks and its former TPM state. That is better only
    // than a task that cannot finish.
    let is_committed = job.restore().is_some_and(|it| it.firmware.is_some());
    let proceeds = step.state.host(job.host).is_some_and(HostRecord::is_up)
        && step.state.task(task).is_some_and(|it| it.waiting.is_none());
    if is_committed && proceeds && step.state.has(Feature::ExclusiveTasks) {
        return Err(Refused::wrong_phase(
            "the restore cannot be cancelled, because the VM already has the restored disks",
            "wait for the task to finish",
        ));
    }
    let error = transitions::tasks::cancelled(step.state, "no action is needed");
    discard(step, &job, &Refused::from(error).into());
    Ok(Outcome::task(job.subject().1, task))
}

/// Runs after every command: moves jobs with their VMs, and fails jobs that cannot finish.
pub(crate) fn proceed(step: &mut Step<'_>) {
    super::readers::proceed(step);
    jobs::interrupt_prunes(step.state);
    let state = &*step.state;
    let (mut moved, mut failed, mut stranded) = (Vec::new(), Vec::new(), Vec::new());
    for job in state.backup_jobs() {
        let restore = job.restore();
        let vm = job.backs_up().or(restore.map(|it| it.vm));
        // A committed restore waits for the VM's host, because it needs no repository to finish.
        let is_committed = restore.is_some_and(|it| it.firmware.is_some());
        let follows = is_committed || (!job.started && restore.is_none());
        let host = match vm.map(|vm| state.live_vm(vm)) {
            Some(None) => {
                let deleted = fault(
                    FaultCode::NotFound,
                    "the VM was deleted",
                    "no action is needed",
                );
                failed.push((job.clone(), deleted));
                continue;
            }
            Some(Some(vm)) if follows => vm.host,
            Some(Some(_)) | None => job.host,
        };
        if !is_committed && !state.host(host).is_some_and(HostRecord::is_up) {
            let cause = "the host of the task is unreachable";
            let lost = fault(FaultCode::Unavailable, cause, "repeat the request");
            failed.push((job.clone(), lost));
            stranded.push(job.clone());
        } else if let Some(fault) = restore.and_then(|it| restore::undo::failure(state, it)) {
            failed.push((job.clone(), fault));
        } else if host != job.host {
            moved.push((
                job.task,
                Job {
                    host,
                    ..job.clone()
                },
            ));
        }
    }
    // `extend` would count as a write even without a job, and wake the loops that follow backups.
    for (task, job) in moved {
        step.state.backups.jobs.insert(task, job);
    }
    for job in &stranded {
        backlog::strand(step.state, job);
    }
    for (job, fault) in failed {
        fail(step, &job, &fault);
    }
}

/// Ends all jobs of a recovered cluster. The former cluster may have completed a restore and run
/// the VM since, so the restore's volumes are kept.
pub(crate) fn abandon(step: &mut Step<'_>) {
    let cause = "the cluster was recovered during the task";
    let fault = fault(FaultCode::Unavailable, cause, "repeat the request");
    let creating = (step.state.volumes()).filter(|it| it.phase == VolumePhase::Creating);
    let creating = Vec::from_iter(creating.map(|it| it.id));
    inventory::abandon(step);
    backlog::abandon(step);
    restore::attachments::abandon(step, &fault);
    for job in step.state.backup_jobs().cloned().collect::<Vec<_>>() {
        if let Work::RestoreDisk(plan) = &job.work {
            step.state.backups.jobs.remove(&job.task);
            if let Some(volume) = step.state.volume(plan.volume).cloned() {
                volumes::fail(step, volume, &fault);
            }
            step.task_failed(job.task, fault.error());
            continue;
        }
        match job.restore().filter(|plan| plan.firmware.is_none()) {
            Some(plan) => {
                step.state.backups.jobs.remove(&job.task);
                restore::abandon(step, plan, &fault);
                step.task_failed(job.task, fault.error());
                sending::job_ended(step, &job, Some(&fault));
            }
            None => discard(step, &job, &fault),
        }
    }
    // The former cluster may have completed and used these volumes, so they become unknown data.
    for id in creating {
        if let Some(volume) = step.state.volume(id).cloned()
            && volume.phase == VolumePhase::Failed
            && !step.state.usage.volumes.contains_key(&id)
            && intents::is_listed(step.state, &volume)
        {
            step.remove_volume(&volume);
        }
    }
}

pub(super) fn fault(code: FaultCode, cause: &str, next: &str) -> Fault {
    Fault::new(code, cause, next)
}

impl From<Fault> for api::ApiError {
    fn from(fault: Fault) -> Self {
        fault.error()
    }
}
