//! Proposes the runs of backup schedules, and the steps of their boot tests, while this host leads.
//! Also ends the wait of an evacuation for backups at its limit, and drives snapshot and power
//! schedules and the expiry of snapshots.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::ids::{BackupId, HostId, TaskId, VmId, VolumeId};
use api::units::Millis;
use hostd_state::Meta;
use hostd_state::jobs::backups::{BackupChange, BootTestStep, RestoreIds};
use hostd_state::jobs::schedules::ScheduleChange;
use hostd_state::records::backups::ZoneRules;
use hostd_sys::background;
use hostd_vms::rtc::rules_of_zone;
use tracing::{info, warn};

use super::Backups;
use crate::cluster::Cluster;
use crate::loops::Pacer;

/// Also delays the repetition of a deletion that has failed.
const EXPIRY_PAUSE: Duration = Duration::from_secs(3600);

pub(super) async fn run(backups: Arc<Backups>, mut pacer: Pacer) {
    let (cluster, host) = (&backups.cluster, backups.host);
    let mut expired_at = None::<Instant>;
    let mut boot_tests = BTreeMap::new();
    loop {
        pacer.next().await;
        if expired_at.is_none_or(|it| it.elapsed() >= EXPIRY_PAUSE) {
            expired_at = expire(cluster, host).await.then(Instant::now);
        }
        drive_schedules(cluster).await;
        let now = cluster.now();
        let started = cluster.read(|state| state.started_boot_tests());
        advance_boot_tests(cluster, host, overdue(&mut boot_tests, &started)).await;
        end_overdue_wait(cluster, now).await;
        if cluster.read(|state| state.is_configuration_backup_due(now)) {
            super::configuration::start(cluster, host).await;
        }
        let runs: Vec<_> = cluster.read(|state| {
            let due = state.backup_schedules().filter_map(|schedule| {
                let due = state.due_run(schedule, now)?;
                let vms = state.scheduled_vms(schedule).len();
                Some((schedule.id, due, vms, schedule.zone.clone()))
            });
            due.collect()
        });
        for (schedule, due, vms, zone) in runs {
            if due > now {
                warn!(%schedule, "a backup schedule was planned with a wrong clock; running it now");
            }
            let ids = (0..vms).map(|_| (BackupId::mint(), TaskId::mint()));
            let change = BackupChange::ScheduleRun {
                schedule,
                due: Some(due),
                ids: ids.collect(),
                zone: zone.and_then(|stored| changed_rules(&stored, now)),
            };
            match super::propose(cluster, change).await {
                Ok(()) => info!(%schedule, vms, "backup schedule started"),
                Err(error) => {
                    background::failed(&error);
                    warn!(%schedule, %error, "could not start a backup schedule");
                }
            }
        }
    }
}

async fn drive_schedules(cluster: &Cluster) {
    let now = cluster.now();
    let changes = cluster.read(|state| {
        let active = state.schedules().filter(|_| state.runs_schedules().is_ok());
        let due = active.filter_map(|it| {
            let (id, date) = (it.id, it.due(now)?);
            let zone = (it.zone.as_ref()).and_then(|stored| changed_rules(stored, now));
            Some(ScheduleChange::Due { id, date, zone })
        });
        let advance = (state.has_schedule_work(now)).then_some(ScheduleChange::Advance);
        Vec::from_iter(advance.into_iter().chain(due))
    });
    for change in changes {
        let meta = Meta::host(cluster.now());
        if let Err(error) = cluster.propose(meta, change.into()).await {
            background::failed(&error);
            warn!(%error, "could not advance a snapshot or power schedule");
        }
    }
}

/// Returns whether any backup was beyond its age limit.
async fn expire(cluster: &Cluster, host: HostId) -> bool {
    let targets = cluster.read(|state| state.targets_with_aged_backups());
    for &target in &targets {
        let task = TaskId::mint();
        if let Err(error) =
            super::propose(cluster, BackupChange::Expire { target, task, host }).await
        {
            background::failed(&error);
        }
    }
    !targets.is_empty()
}

/// A boot test that this host has seen running for its time limit, on the monotonic clock.
fn overdue(seen: &mut BTreeMap<BackupId, Instant>, tests: &[(BackupId, u32)]) -> Option<BackupId> {
    seen.retain(|id, _| tests.iter().any(|it| it.0 == *id));
    let mut age = |id| seen.entry(id).or_insert_with(Instant::now).elapsed();
    let late = tests
        .iter()
        .find(|it| age(it.0).as_secs() >= u64::from(it.1));
    late.map(|it| it.0)
}

async fn advance_boot_tests(cluster: &Cluster, host: HostId, overdue: Option<BackupId>) {
    let due = cluster.read(|state| {
        if let Some(backup) = overdue {
            return Some((backup, BootTestStep::TimeOut));
        }
        let backup = state.next_boot_test()?;
        let disks = backup.stored.iter().flat_map(|it| &it.contents.disks);
        let ids = RestoreIds {
            task: TaskId::mint(),
            vm: VmId::mint(),
            volumes: disks.map(|_| (VolumeId::mint(), TaskId::mint())).collect(),
            macs: Vec::new(),
        };
        Some((backup.id, BootTestStep::Begin(ids)))
    });
    let Some((backup, what)) = due else { return };
    let timed_out = what == BootTestStep::TimeOut;
    match super::propose(cluster, BackupChange::BootTest { backup, host, what }).await {
        Ok(()) if timed_out => warn!(%backup, "a boot test has timed out"),
        Ok(()) => info!(%backup, "boot test started"),
        Err(error) => {
            background::failed(&error);
            warn!(%backup, %error, "could not advance a boot test");
        }
    }
}

async fn end_overdue_wait(cluster: &Cluster, now: Millis) {
    let Some(host) = cluster.read(|state| state.overdue_backup_wait(now)) else {
        return;
    };
    match super::propose(cluster, BackupChange::EndWait { host }).await {
        Ok(()) => warn!(%host, "an evacuation has stopped waiting for backups"),
        Err(error) => {
            background::failed(&error);
            warn!(%host, %error, "could not end an evacuation's wait for backups");
        }
    }
}

/// This host's rules for a zone, if they differ. If its database lacks the zone, the stored rules
/// stay in use.
fn changed_rules(stored: &ZoneRules, now: Millis) -> Option<ZoneRules> {
    let rules = rules_of_zone(&stored.name, now).ok();
    rules.filter(|rules| rules != stored)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_boot_test_gets_its_time_from_when_it_is_first_seen() {
        let (id, mut seen) = (BackupId::mint(), BTreeMap::new());
        assert_eq!(overdue(&mut seen, &[(id, 30)]), None);
        *seen.get_mut(&id).unwrap() -= Duration::from_secs(30);
        assert_eq!(overdue(&mut seen, &[(id, 30)]), Some(id));
        assert_eq!(overdue(&mut seen, &[]), None);
        assert!(seen.is_empty());
    }
}
