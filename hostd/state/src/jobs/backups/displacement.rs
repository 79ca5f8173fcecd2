//! Keeps a caller without the action `destroy` from making a schedule delete its backups early.

use std::collections::BTreeMap;

use api::backup_schedules::BackupRetention;
use api::units::Millis;

use crate::records::backups::{BackupRecord, ScheduleRecord, calendar};
use crate::records::{Refused, State};
use crate::transitions::{Step, backups};

/// How many more configuration backups than `keep` can be spared at a time.
const EXTRA_CONFIGURATIONS_MAX: usize = 100;

/// Refuses a retention that keeps fewer backups by any rule.
pub(super) fn check_retention(
    step: &Step<'_>,
    schedule: &ScheduleRecord,
    new: BackupRetention,
) -> Result<(), Refused> {
    let rules = |it: BackupRetention| match it == BackupRetention::default() {
        true => [u16::MAX; 4],
        false => [it.keep_last, it.keep_daily, it.keep_weekly, it.keep_monthly],
    };
    let mut pairs = rules(new).into_iter().zip(rules(schedule.spec.retention));
    check(step, schedule, pairs.any(|(new, old)| new < old))
}

/// Refuses a new or shorter age limit.
pub(super) fn check_age_limit(
    step: &Step<'_>,
    schedule: &ScheduleRecord,
    days: u16,
) -> Result<(), Refused> {
    let is_shorter = days > 0 && schedule.max_age_days.is_none_or(|old| days < old);
    check(step, schedule, is_shorter)
}

fn check(step: &Step<'_>, schedule: &ScheduleRecord, is_shorter: bool) -> Result<(), Refused> {
    let name = &schedule.spec.name;
    match is_shorter && stored(step.state, schedule).next().is_some() {
        true => step.may_destroy(format!("shortening the retention of schedule `{name}`")),
        false => Ok(()),
    }
}

/// Lets the present backups outlast extra runs, for as long as `keep_last` would have kept them.
/// Each is spared once, so that the backups of a script which runs the schedule still expire.
pub(super) fn spare_all(step: &mut Step<'_>, schedule: &ScheduleRecord) {
    if !step.restrictions.no_destroy {
        return;
    }
    let period_ms = calendar::period_minutes(&schedule.spec.timing).unsigned_abs() * 60_000;
    let span_ms = period_ms.saturating_mul(schedule.spec.retention.keep_last.into());
    let new = stored(step.state, schedule).filter(|it| it.spared_until.is_none());
    for id in Vec::from_iter(new.map(|it| it.id)) {
        backups::spare(step, id, span_ms);
    }
}

/// Like [`spare_all`], for a request that backs up the configuration. Returns the new deadlines.
pub(super) fn spare_configurations(step: &Step<'_>) -> Result<BTreeMap<String, Millis>, Refused> {
    let Some(schedule) = step.state.configuration_schedule() else {
        return Ok(BTreeMap::new());
    };
    let (status, mut spared) = (&schedule.status, schedule.spared_until.clone());
    spared.retain(|snapshot, _| status.snapshots.contains(snapshot));
    if step.restrictions.no_destroy {
        let span_ms = u64::from(status.interval_minutes) * 60_000 * u64::from(status.keep);
        let until = backups::spare_deadline(step, span_ms);
        for snapshot in &status.snapshots {
            spared.entry(snapshot.clone()).or_insert(until);
        }
        let active = spared.values().filter(|it| step.state.steady_time() < **it);
        if active.count() > usize::from(status.keep) + EXTRA_CONFIGURATIONS_MAX {
            step.may_destroy(format!(
                "adding to {EXTRA_CONFIGURATIONS_MAX} extra configuration backups"
            ))?;
        }
    }
    Ok(spared)
}

fn stored<'a>(
    state: &'a State,
    schedule: &'a ScheduleRecord,
) -> impl Iterator<Item = &'a BackupRecord> {
    (state.backups()).filter(|it| it.schedule == Some(schedule.id) && it.stored.is_some())
}
