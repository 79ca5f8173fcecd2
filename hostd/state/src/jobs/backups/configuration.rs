//! The schedule on which the cluster's configuration is backed up to a target.

use api::configuration_backups::{ConfigurationBackup, ConfigurationBackupSet};
use api::ids::{HostId, TaskId};
use api::pools::PoolKind;
use api::units::Millis;

use super::{displacement, jobs, targets};
use crate::records::backups::calendar::INTERVAL_MINUTES_MAX;
use crate::records::backups::{ConfigurationSchedule, Job, Work};
use crate::records::volumes::moves::MoveStage;
use crate::records::{Fault, Outcome, Refused, State};
use crate::transitions::Step;

const KEEP_MAX: u16 = 1000;
/// A backup that has failed, or that a move has outdated, is repeated after this time at the latest.
const RETRY_MINUTES: u32 = 15;
/// A pool that takes longer to remove the old copy of a moved volume may be refusing writes.
const CLEAN_UP_MS: u64 = 60_000;

impl State {
    /// That schedule as the API shows it, or the defaults.
    pub fn configuration_backup(&self) -> ConfigurationBackup {
        let mut view = ConfigurationBackup::default();
        (view.interval_minutes, view.keep) = (24 * 60, 14);
        if let Some(schedule) = self.configuration_schedule() {
            view.clone_from(&schedule.status);
        }
        view.task = running(self);
        view
    }

    /// Whether the leader should start a configuration backup. A clock that jumps in either
    /// direction causes one early backup.
    pub fn is_configuration_backup_due(&self, now: Millis) -> bool {
        let is_due = self.configuration_schedule().is_some_and(|it| {
            let is_urgent = it.status.condition.is_some() || has_old_copy(self, it.started_at, now);
            let minutes = match is_urgent {
                true => it.status.interval_minutes.min(RETRY_MINUTES),
                false => it.status.interval_minutes,
            };
            now.0.abs_diff(it.started_at.0) >= u64::from(minutes) * 60_000
        });
        is_due && running(self).is_none() && self.shutdown.is_none() && !self.awaits_confirmation()
    }
}

pub(super) fn run(
    step: &mut Step<'_>,
    task: TaskId,
    host: HostId,
    set: &ConfigurationBackupSet,
) -> Result<Outcome, Refused> {
    check_idle(step.state)?;
    let mut status = step.state.configuration_backup();
    let old = step.state.configuration_schedule();
    let target = match &set.target {
        Some(target) => Some(targets::ready(step.state, target)?.id),
        None => status.target,
    };
    let passphrase = set.passphrase.as_ref().or(old.map(|it| &it.passphrase));
    let (Some(target), Some(passphrase)) = (target, passphrase.cloned()) else {
        let hint = "schedule them with a target and a passphrase";
        return Err(Refused::invalid(
            "no configuration backups are scheduled",
            hint,
        ));
    };
    status.interval_minutes = set.interval_minutes.unwrap_or(status.interval_minutes);
    if (set.keep).is_some_and(|it| it < status.keep && !status.snapshots.is_empty()) {
        step.may_destroy("keeping fewer configuration backups")?;
    }
    status.keep = set.keep.unwrap_or(status.keep);
    if !(1..=INTERVAL_MINUTES_MAX).contains(&status.interval_minutes)
        || !(1..=KEEP_MAX).contains(&status.keep)
    {
        return Err(Refused::invalid(
            format!("the interval must be 1 minute to 7 days, and `keep` 1 to {KEEP_MAX}"),
            "change the settings",
        ));
    }
    let mut created_at = old.map_or(step.at, |it| it.created_at);
    if status.target.replace(target) != Some(target) {
        (status.snapshots, status.saved_at, created_at) = (Vec::new(), None, step.at);
    }
    let spared_until = displacement::spare_configurations(step)?;
    let outcome = jobs::submit(step, Job::new(task, host, target, Work::Configuration))?;
    step.state.backups.configuration = Some(ConfigurationSchedule {
        status,
        passphrase,
        started_at: step.at,
        created_at,
        spared_until,
    });
    Ok(outcome)
}

pub(super) fn disable(step: &mut Step<'_>) -> Result<Outcome, Refused> {
    check_idle(step.state)?;
    step.state.backups.configuration = None;
    Ok(Outcome::default())
}

/// Records the snapshots that a backup has left, or its failure.
pub(super) fn ended(step: &mut Step<'_>, result: Result<&[String], &Fault>) {
    if let Some(ConfigurationSchedule { status, .. }) = &mut step.state.backups.configuration {
        status.condition = result.err().map(|fault| fault.condition(step.at));
        if let Ok(snapshots) = result {
            (status.snapshots, status.saved_at) = (snapshots.to_vec(), Some(step.at));
        }
    }
}

/// Whether a move after `since` may have left an old copy without a mark, which a configuration of
/// that time would use. Other moves cause no backup, because each one displaces an older backup.
fn has_old_copy(state: &State, since: Millis, now: Millis) -> bool {
    state.pools().any(|pool| {
        let Some(at) = pool.vacated_at.filter(|it| (since..=now).contains(it)) else {
            return false;
        };
        let mut moves = state.volumes().filter_map(|it| it.moving.as_ref());
        matches!(pool.kind, PoolKind::Iscsi(_))
            || (now.0 - at.0 >= CLEAN_UP_MS
                && moves.any(|it| it.from == Some(pool.id) && it.stage == MoveStage::Committed))
    })
}

fn running(state: &State) -> Option<TaskId> {
    let mut jobs = state.backup_jobs();
    Some(jobs.find(|it| it.work == Work::Configuration)?.task)
}

fn check_idle(state: &State) -> Result<(), Refused> {
    running(state).map_or(Ok(()), |task| {
        let message = format!("task {task} is backing up the configuration");
        Err(Refused::in_use(message, "wait for the task, or cancel it"))
    })
}
