//! Alerts and metrics of VM backups.

use std::collections::BTreeMap;

use api::FaultCode;
use api::backups::BACKUPS_MAX;
use api::condition::Condition;
use api::events::Noun;
use api::monitoring::Alert;
use api::monitoring::Severity::{Critical, Warning};
use api::units::Millis;
use hostd_state::State;
use hostd_state::records::backups::{
    BackupRecord, ConfigurationSchedule, ScheduleRecord, TargetRecord,
};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::alerts::{about, alert};
use super::thresholds::Thresholds;

/// The metrics count a schedule as missed this long after its time.
const OVERDUE_MS: u64 = 15 * 60_000;
/// A backup of the configuration can have to wait for a prune.
const CONFIGURATION_GRACE_MS: u64 = 3_600_000;
/// How long before its deletion the last backup of a deleted VM raises an alert.
const EXPIRY_NOTICE_MS: u64 = 7 * 86_400_000;

pub(super) fn alerts(state: &State, limits: &Thresholds, now: Millis) -> Vec<Alert> {
    let overdue_ms = limits.warning("backup_missed") * 60_000;
    let backups = state
        .listed_backups()
        // The target's alert reports a failed deletion, or missing backups.
        .filter(|it| !it.is_partly_deleted() && !it.is_missing())
        .filter_map(|it| failed_or_damaged(state, it));
    let schedules = state
        .backup_schedules()
        .filter_map(|it| missed(it, state.scheduled_vms(it).is_empty(), overdue_ms, now));
    let targets = state.listed_backup_targets().filter_map(|target| {
        let Condition { cause, next, .. } = target.condition.as_ref()?;
        let message = format!("a task on backup target `{}` failed: {cause}", target.name);
        let alert = alert("backup_target_failed", Warning, message, next);
        Some(about(alert, Noun::BackupTarget, target.id.0, &target.name))
    });
    let missing = state
        .listed_backup_targets()
        .filter_map(|it| missing(state, it));
    let all = backups.chain(schedules).chain(targets).chain(missing);
    let percent = limits.warning("backup_catalog_nearly_full") as usize;
    let all = all.chain(
        nearly_full(state.backups().count(), percent).map(|mut alert| {
            alert.message += &state.trashed_backups_note(None);
            alert
        }),
    );
    let all = all.chain(
        state
            .configuration_schedule()
            .and_then(|it| outdated(it, now)),
    );
    let all = all.chain(hindered_schedules(state, now));
    let all = all.chain(failed_freezes(state)).chain(expiring(state));
    all.chain(failed_boot_tests(state)).collect()
}

/// One alert for each VM whose guest agent failed to freeze it for its last backup.
fn failed_freezes(state: &State) -> impl Iterator<Item = Alert> {
    let mut newest = BTreeMap::<_, &BackupRecord>::new();
    let own = state.listed_backups();
    for backup in own.filter(|it| it.completed_revision.is_some()) {
        let known = newest.entry(backup.vm).or_insert(backup);
        if known.completed_revision < backup.completed_revision {
            *known = backup;
        }
    }
    newest.into_values().filter_map(|backup| {
        let contents = &backup.stored.as_ref()?.contents;
        let vm = state
            .live_vm(backup.vm)
            .filter(|_| contents.freeze_failed)?;
        let message = format!(
            "backup `{}` is only crash-consistent: the guest agent could not freeze VM `{}`",
            backup.name, vm.name
        );
        let hint = "run `lqx vm freeze` to see the cause, or back up with `--no-quiesce`";
        let alert = alert("backup_not_quiesced", Warning, message, hint);
        Some(about(alert, Noun::Vm, vm.id.0, &vm.name))
    })
}

fn expiring(state: &State) -> impl Iterator<Item = Alert> {
    let due = (state.expiring_last_backups()).filter(|it| it.1 <= EXPIRY_NOTICE_MS);
    due.map(|(backup, _)| {
        let message = format!(
            "an age limit will delete `{}`, the last backup of the deleted VM `{}`, within 7 days",
            backup.name, backup.vm_name
        );
        let hint = "keep the backup with `lqx backup set --protected yes`, or delete it";
        let alert = alert("backup_expiring", Warning, message, hint);
        about(alert, Noun::Backup, backup.id.0, &backup.name)
    })
}

/// The snapshot and power schedules that have stopped, or whose last run skipped something.
fn hindered_schedules(state: &State, now: Millis) -> impl Iterator<Item = Alert> {
    let active = state.schedules().filter(|it| !it.spec.paused);
    active.filter_map(move |it| {
        let Condition { cause, next, .. } = state.schedule_view(it, now).condition?;
        let message = format!("schedule `{}`: {cause}", it.spec.name);
        let alert = alert("schedule_missed", Warning, message, &next);
        Some(about(alert, Noun::Schedule, it.id.0, &it.spec.name))
    })
}

fn outdated(schedule: &ConfigurationSchedule, now: Millis) -> Option<Alert> {
    let status = &schedule.status;
    let age_ms = now
        .0
        .abs_diff(status.saved_at.unwrap_or(schedule.created_at).0);
    let is_old = age_ms > u64::from(status.interval_minutes) * 60_000 + CONFIGURATION_GRACE_MS;
    let (cause, hint) = match &status.condition {
        Some(failure) => (failure.cause.clone(), failure.next.as_str()),
        None if is_old => (
            format!("no backup has succeeded for {} h", age_ms / 3_600_000),
            "run `lqx cluster scheduled-backup run`",
        ),
        None => return None,
    };
    let message = format!("the configuration backup is out of date: {cause}");
    Some(alert("configuration_backup_old", Warning, message, hint))
}

fn nearly_full(entries: usize, percent: usize) -> Option<Alert> {
    let message = format!("the backup catalog has {entries} of at most {BACKUPS_MAX} entries");
    let hint = "delete backups, or give the schedules a shorter retention or an age limit";
    (entries >= BACKUPS_MAX / 100 * percent)
        .then(|| alert("backup_catalog_nearly_full", Warning, message, hint))
}

fn missing(state: &State, target: &TargetRecord) -> Option<Alert> {
    let mut lost = state
        .live_backups()
        .filter(|it| it.target == target.id && it.is_missing() && it.is_expected());
    let (first, count) = (&lost.next()?.name, lost.count() + 1);
    let message = format!(
        "backup target `{}` has lost {count} of its backups, including `{first}`",
        target.name
    );
    let hint = "restore the repository from a newer copy; to accept the loss, remove any \
                protection from these backups and rescan the target";
    let alert = alert("backup_missing", Critical, message, hint);
    Some(about(alert, Noun::BackupTarget, target.id.0, &target.name))
}

/// One alert for each VM and schedule whose last boot test failed.
fn failed_boot_tests(state: &State) -> impl Iterator<Item = Alert> {
    let mut newest = BTreeMap::<_, &BackupRecord>::new();
    for backup in state.live_backups().filter(|it| it.boot_test.is_some()) {
        let known = newest.entry((backup.vm, backup.schedule)).or_insert(backup);
        if known.completed_revision < backup.completed_revision {
            *known = backup;
        }
    }
    newest.into_values().filter_map(|backup| {
        let test = backup.boot_test.as_ref().filter(|it| !it.passed)?;
        let schedule = state.backup_schedule(backup.schedule?);
        let (schedule, vm) = (
            schedule.filter(|it| it.spec.boot_test)?,
            state.live_vm(backup.vm)?,
        );
        let message = format!(
            "the boot test of backup `{}` failed: {}",
            backup.name, test.message
        );
        let hint = "restore the backup without a network and watch its console; the test needs \
                    the guest agent";
        let alert = alert("backup_boot_test_failed", Warning, message, hint);
        let mut alert = about(alert, Noun::Vm, vm.id.0, &vm.name);
        alert.id = format!("{}/{}", alert.id, schedule.id);
        Some(alert)
    })
}

fn failed_or_damaged(state: &State, backup: &BackupRecord) -> Option<Alert> {
    let Condition { cause, next, .. } = backup.condition.as_ref()?;
    if !backup.has_failed() {
        let message = format!("backup `{}` is damaged: {cause}", backup.name);
        let alert = alert("backup_damaged", Critical, message, next);
        return Some(about(alert, Noun::Backup, backup.id.0, &backup.name));
    }
    let (vm, target) = (
        state.live_vm(backup.vm)?,
        state.backup_target(backup.target)?,
    );
    let mut message = format!(
        "the last backup of VM `{}` to `{}` failed: {cause}",
        vm.name, target.name
    );
    if (backup.condition.as_ref()).is_some_and(|it| it.code == FaultCode::Exhausted) {
        message += &state.trashed_backups_note(Some(target.id));
    }
    let alert = alert("backup_failed", Warning, message, next);
    let mut alert = about(alert, Noun::Vm, vm.id.0, &vm.name);
    alert.id = format!("{}/{}", alert.id, target.id);
    Some(alert)
}

fn missed(
    schedule: &ScheduleRecord,
    is_empty: bool,
    overdue_ms: u64,
    now: Millis,
) -> Option<Alert> {
    let late_ms = now.0.saturating_sub(schedule.next_run_at?.0);
    let (cause, hint) = match &schedule.condition {
        _ if late_ms > overdue_ms => ("the run is overdue", "check that the cluster has quorum"),
        _ if schedule.is_too_far_ahead(now) => (
            "the next run is more than one period away, because a clock is or was wrong",
            "check the hosts' clocks, then pause and resume the schedule",
        ),
        Some(condition) => (&*condition.cause, &*condition.next),
        None if is_empty => (
            "it selects no VMs",
            "check the schedule's VMs and tags, or pause the schedule",
        ),
        None => return None,
    };
    let message = format!("backup schedule `{}`: {cause}", schedule.spec.name);
    let alert = alert("backup_missed", Warning, message, hint);
    Some(about(
        alert,
        Noun::BackupSchedule,
        schedule.id.0,
        &schedule.spec.name,
    ))
}

/// Registers one series per existing VM and target. Registers nothing if there are no backups.
pub(super) fn register_metrics(state: &State, registry: &mut Registry) {
    let mut series = BTreeMap::<_, (Option<&BackupRecord>, u64, bool)>::new();
    // A backup that is dated in the future must not hide that later ones are missing.
    let horizon = Millis(Millis::now().0 + OVERDUE_MS);
    let rank = |it: &BackupRecord| (it.created_at <= horizon).then_some(it.created_at);
    let is_ordinary = |it: &&BackupRecord| state.site_of_target(it.target).is_none();
    for backup in state.live_backups().filter(is_ordinary) {
        let (newest, intact, failed) = series.entry((backup.vm, backup.target)).or_default();
        *failed |= backup.has_failed();
        if backup.is_intact() {
            *intact += 1;
            newest.take_if(|newest| rank(newest) < rank(backup));
            newest.get_or_insert(backup);
        }
    }
    if series.is_empty() {
        return;
    }
    let families = [
        ("backups", "Intact backups"),
        ("backup_failed", "Whether the last backup failed"),
        (
            "backup_last_success_timestamp_seconds",
            "Point in time of the newest intact backup",
        ),
        ("backup_last_duration_seconds", "Duration of that backup"),
        (
            "backup_last_read_bytes",
            "Data that the backup read from the disks",
        ),
        (
            "backup_last_stored_bytes",
            "Data that the backup added to the target",
        ),
    ]
    .map(|(name, help)| {
        let family = Family::<[(&'static str, String); 3], Gauge>::default();
        registry.register(name, help, family.clone());
        family
    });
    for ((vm, target), (newest, intact, failed)) in series {
        let (Some(vm), Some(target)) = (state.live_vm(vm), state.backup_target(target)) else {
            continue;
        };
        let stats = newest.and_then(|it| it.stored.as_ref()?.stats);
        let values = [
            Some(intact),
            Some(failed.into()),
            newest.map(|it| rank(it).map_or(0, |at| at.0 / 1000)),
            stats.map(|it| it.duration_ms.div_ceil(1000)),
            stats.map(|it| it.read_bytes),
            stats.map(|it| it.stored_bytes),
        ];
        let labels = [
            ("vm", state.qualified_name(vm)),
            ("vm_id", vm.id.to_string()),
            ("target", target.name.to_string()),
        ];
        for (family, value) in families.iter().zip(values) {
            if let Some(value) = value {
                family.get_or_create(&labels).set(value.cast_signed());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_old_configuration_backup_and_a_nearly_full_catalog_raise_alerts() {
        let hours = |hours: u64| Millis(hours * 3_600_000);
        let mut schedule = ConfigurationSchedule {
            status: State::default().configuration_backup(),
            passphrase: api::users::Secret(String::new()),
            started_at: hours(0),
            created_at: hours(0),
            spared_until: std::collections::BTreeMap::new(),
        };
        schedule.status.saved_at = Some(hours(100));
        let raised = [50, 125, 126].map(|now| outdated(&schedule, hours(now)).is_some());
        assert_eq!(raised, [true, false, true]);
        assert_eq!(
            [15_999, 16_000].map(|it| nearly_full(it, 80).is_some()),
            [false, true]
        );
    }

    #[test]
    fn a_run_that_is_overdue_or_implausibly_far_ahead_raises_an_alert() {
        let hours = |hours: u64| Millis(hours * 3_600_000);
        let schedule = json!({
            "id": uuid::Uuid::max(), "next_run_at": hours(100), "created_at": 0, "revision": 1,
            "spec": {"name": "nightly", "target": "nas", "timing": api::backup_schedules::BackupTiming::Interval { minutes: 24 * 60 }},
        });
        let schedule = serde_json::from_value(schedule).unwrap();
        let raised = [75, 76, 100, 101]
            .map(|now| missed(&schedule, false, OVERDUE_MS, hours(now)).is_some());
        assert_eq!(raised, [true, false, false, true]);
        let empty = missed(&schedule, true, OVERDUE_MS, hours(100)).unwrap();
        assert!(empty.message.ends_with("selects no VMs"));
        assert_eq!(empty.object_kind, Some(Noun::BackupSchedule));
    }
}
