//! Deletes backups at their schedule's age limit.
//!
//! Ages are differences of [`State::steady_time`], because a wrong clock can falsify a date.

use std::collections::BTreeMap;

use api::ids::{BackupId, BackupTargetId, HostId, TaskId, VmId};

use super::jobs;
use crate::records::backups::{BackupRecord, Job, Work};
use crate::records::{Outcome, Refused, State};
use crate::transitions::Step;

/// Bounds the size of a job, which every view of a backup searches.
const DELETIONS_MAX: usize = 1000;
const DAY_MS: u64 = 86_400_000;

impl State {
    /// The targets that have backups beyond an age limit.
    pub fn targets_with_aged_backups(&self) -> Vec<BackupTargetId> {
        expired(self).into_keys().collect()
    }

    /// For each deleted VM whose backups will all reach an age limit, the last one to do so and the
    /// milliseconds until then.
    pub fn expiring_last_backups(&self) -> impl Iterator<Item = (&BackupRecord, u64)> {
        let mut last = BTreeMap::<VmId, (&BackupRecord, u64)>::new();
        for backup in (self.live_backups()).filter(|it| it.is_intact() && self.vm(it.vm).is_none())
        {
            let limit = limit_and_age_ms(self, backup).filter(|_| !backup.is_protected());
            let left_ms = limit.map_or(u64::MAX, |(limit, age)| limit.saturating_sub(age));
            let known = last.entry(backup.vm).or_insert((backup, left_ms));
            if (known.1, known.0.order()) < (left_ms, backup.order()) {
                *known = (backup, left_ms);
            }
        }
        last.into_values().filter(|it| it.1 < u64::MAX)
    }
}

pub(super) fn expire(
    step: &mut Step<'_>,
    target: BackupTargetId,
    task: TaskId,
    host: HostId,
) -> Result<Outcome, Refused> {
    let Some(mut backups) = expired(step.state).remove(&target) else {
        return Ok(Outcome::default());
    };
    backups.truncate(DELETIONS_MAX);
    let job = Job::new(task, host, target, Work::Delete { backups });
    let project = step.state.backups.catalog.project(job.subject().1);
    step.within(project, |step| jobs::submit(step, job))
}

fn expired(state: &State) -> BTreeMap<BackupTargetId, Vec<BackupId>> {
    let mut expired = BTreeMap::<_, Vec<_>>::new();
    let has_limits = state.backup_schedules().any(|it| it.max_age_days.is_some());
    if !has_limits || state.awaits_confirmation() || state.shutdown.is_some() {
        return expired;
    }
    let series = |it: &BackupRecord| (it.vm, it.schedule);
    let mut newest = BTreeMap::new();
    for backup in state.live_backups().filter(|it| it.is_intact()) {
        let order = newest.entry(series(backup)).or_insert(backup.order());
        *order = backup.order().max(*order);
    }
    for backup in state.live_backups() {
        let is_superseded = newest.get(&series(backup)) > Some(&backup.order());
        if limit_and_age_ms(state, backup).is_some_and(|(limit, age)| age > limit)
            // A VM in the trash keeps its last backup, which ages from the purge.
            && (is_superseded || state.vm(backup.vm).is_none())
            && (backup.is_intact() || backup.is_partly_deleted())
            && !backup.is_protected()
            && !state.is_spared(backup)
            && state.job_of_backup(backup.id).is_none()
            && state.copy_of_backup(backup.id).is_none()
        {
            expired.entry(backup.target).or_default().push(backup.id);
        }
    }
    expired
}

fn limit_and_age_ms(state: &State, backup: &BackupRecord) -> Option<(u64, u64)> {
    let schedule = state.backup_schedule(backup.schedule?)?;
    let days = schedule.max_age_days.filter(|_| !schedule.spec.paused)?;
    let age_ms = state.steady_time().0.saturating_sub(backup.ages_from?.0);
    Some((u64::from(days) * DAY_MS, age_ms))
}
