//! What a caller without `destroy` can do to the backups of a schedule.

use serde_json::{Value, from_value, json};

use super::*;
use crate::destroy::{assert_needs_destroy, without_destroy};

const WEEK_MINUTES: u64 = 7 * 24 * 60;

/// An hourly schedule that keeps two backups, and has them.
fn scheduled() -> (World, [BackupId; 2]) {
    let mut world = world();
    schedule(&mut world, 2, false);
    let backups = [(); 2].map(|()| on_time(&mut world));
    (world, backups)
}

fn on_time(world: &mut World) -> BackupId {
    let backup = run_schedule(world);
    finish_all(world);
    backup
}

fn exists(world: &World, backups: [BackupId; 2]) -> [bool; 2] {
    backups.map(|it| world.state.backup(it).is_some())
}

fn edited(world: &World, field: &str, value: Value) -> Command {
    let record = world.state.backup_schedule(NIGHTLY).unwrap();
    let mut spec = json!(world.state.backup_schedule_view(record).spec);
    spec[field] = value;
    change(BackupChange::ScheduleUpdate {
        schedule: NIGHTLY,
        spec: from_value(spec).unwrap(),
        scope: None,
        zone: None,
    })
}

#[test]
fn retention_and_age_limits_can_only_be_raised() {
    let (mut world, _) = scheduled();
    let keep = |world: &World, last: u16| edited(world, "retention", json!({"keep_last": last}));
    let fewer = keep(&world, 1);
    assert_needs_destroy(&mut world, fewer);
    for count in [3, 0] {
        let more = keep(&world, count);
        without_destroy(&mut world, more).unwrap();
    }
    let fewer_than_all = keep(&world, 100);
    assert_needs_destroy(&mut world, fewer_than_all);

    let schedule = NIGHTLY;
    let limit = |days| change(BackupChange::ScheduleAgeLimit { schedule, days });
    assert_needs_destroy(&mut world, limit(30));
    world.ok(limit(30));
    assert_needs_destroy(&mut world, limit(29));
    for days in [31, 0] {
        without_destroy(&mut world, limit(days)).unwrap();
    }
}

#[test]
fn extra_runs_push_out_no_backup_for_a_week() {
    let (mut world, backups) = scheduled();
    for _ in 0..3 {
        let task = world.task();
        let run = change(BackupChange::ScheduleRun {
            schedule: NIGHTLY,
            due: None,
            ids: vec![(BackupId(task.0), task)],
            zone: None,
        });
        without_destroy(&mut world, run).unwrap();
        finish_all(&mut world);
    }
    assert_eq!(exists(&world, backups), [true; 2]);
    world.pass(WEEK_MINUTES + 5);
    on_time(&mut world);
    assert_eq!(exists(&world, backups), [false; 2]);
}

#[test]
fn a_shorter_interval_pushes_out_no_present_backup() {
    let (mut world, backups) = scheduled();
    let faster = edited(
        &world,
        "timing",
        json!(BackupTiming::Interval { minutes: 30 }),
    );
    without_destroy(&mut world, faster).unwrap();
    let later = [(); 2].map(|()| on_time(&mut world));
    on_time(&mut world);
    assert_eq!(exists(&world, backups), [true; 2]);
    assert_eq!(exists(&world, later), [false, true]);
}

#[test]
fn an_unpinned_backup_stays_for_a_week() {
    let (mut world, [backup, second]) = scheduled();
    let pin = |protected: bool| {
        let update = from_value(json!({"protected": protected})).unwrap();
        change(BackupChange::Update { backup, update })
    };
    world.ok(pin(true));
    on_time(&mut world);
    without_destroy(&mut world, pin(false)).unwrap();
    on_time(&mut world);
    assert_eq!(exists(&world, [backup, second]), [true, false]);
    world.pass(WEEK_MINUTES + 5);
    on_time(&mut world);
    assert_eq!(exists(&world, [backup, second]), [false; 2]);
}

/// Backs up the configuration, keeping two, and applies the retention as the daemon does.
fn save_configuration(world: &mut World, number: u32, may_destroy: bool) -> Vec<String> {
    let command = configuration_run(world);
    match may_destroy {
        true => drop(world.ok(command)),
        false => without_destroy(world, command).unwrap(),
    }
    let (task, next) = (start(world).task, world.task());
    let schedule = world.state.configuration_schedule().unwrap();
    let mut kept = schedule.status.snapshots.clone();
    kept.push(number.to_string());
    let surplus = schedule.surplus(&kept, world.state.steady_time());
    kept.retain(|it| !surplus.contains(it));
    let result = JobResult::ConfigurationSaved(kept.clone());
    world.ok(report(task, JobReport::Succeeded { result, next }));
    finish_all(world);
    kept
}

fn configuration_run(world: &mut World) -> Command {
    let set = json!({"target": "vault", "passphrase": "battery staple", "keep": 2});
    change(BackupChange::ConfigurationRun {
        task: world.task(),
        host: HOST,
        set: from_value(set).unwrap(),
    })
}

#[test]
fn extra_configuration_backups_push_out_none_for_a_week_and_are_limited() {
    let mut world = world();
    for number in 1..=3 {
        save_configuration(&mut world, number, true);
    }
    assert_eq!(save_configuration(&mut world, 4, false), ["2", "3", "4"]);
    for number in 5..=104 {
        assert_eq!(save_configuration(&mut world, number, false)[0], "2");
    }
    let excessive = configuration_run(&mut world);
    assert_needs_destroy(&mut world, excessive);
    world.pass(WEEK_MINUTES + 5);
    assert_eq!(save_configuration(&mut world, 105, true), ["104", "105"]);
}
