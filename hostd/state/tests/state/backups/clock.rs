//! Schedules and retention while a clock is wrong, and afterwards.

use api::units::Millis;

use super::*;

const DAY: u64 = 86_400_000;
/// 15 January 2027.
const TODAY: u64 = 1_800_000_000_000;
const YEARS: u64 = 4 * 365 * DAY;

/// Sets the clock and runs the schedule by hand.
pub(super) fn back_up_at(world: &mut World, time: u64) -> BackupId {
    world.at = Millis(time);
    let task = world.task();
    let (schedule, due, ids) = (NIGHTLY, None, vec![(BackupId(task.0), task)]);
    world.ok(change(BackupChange::ScheduleRun {
        schedule,
        due,
        ids,
        zone: None,
    }));
    finish_all(world);
    BackupId(task.0)
}

fn with_retention(retention: BackupRetention) -> World {
    let mut world = world();
    schedule(&mut world, 0, false);
    edit_schedule(&mut world, |spec| spec.retention = retention);
    world
}

pub(super) fn catalog(world: &World) -> Vec<BackupId> {
    world.state.backups().map(|it| it.id).collect()
}

#[test]
fn a_run_that_was_planned_with_a_clock_in_the_future_happens_now() {
    let mut world = world_at_level(3);
    world.at = Millis(TODAY + YEARS);
    schedule(&mut world, 0, false);
    let (_, run) = due(&mut world);
    world.at = Millis(TODAY);
    let due_run = |world: &World| {
        let schedule = world.state.backup_schedule(NIGHTLY).unwrap();
        world.state.due_run(schedule, world.at)
    };
    // Older hosts would plan the following run from the wrong date again.
    assert_eq!(due_run(&world), None);

    world.ok(raise());
    assert!(due_run(&world).is_some());
    world.ok(run);
    assert_eq!((catalog(&world).len(), due_run(&world)), (1, None));
    world.at.0 += 3_600_000;
    assert!(due_run(&world).is_some());
}

#[test]
fn retention_keeps_the_backups_that_were_made_last_whatever_their_dates() {
    for wrong in [TODAY + YEARS, TODAY - YEARS] {
        let mut world = with_retention(BackupRetention {
            keep_last: 2,
            ..BackupRetention::default()
        });
        let mut made = Vec::new();
        let clocks = [TODAY, TODAY, wrong, wrong, TODAY, wrong, TODAY, TODAY];
        for (day, clock) in (0..).zip(clocks) {
            made.push(back_up_at(&mut world, clock + day * DAY));
            assert_eq!(catalog(&world), made[made.len().saturating_sub(2)..]);
            let parent = world.state.backup_parent(WEB, TARGET).unwrap();
            assert_eq!(parent.snapshot, made.last().unwrap().to_string());
        }
        let pruned_at = world.state.backup_target(TARGET).unwrap().pruned_at;
        assert!(pruned_at.unwrap().0.abs_diff(world.at.0) < DAY);
    }
}

#[test]
fn a_clock_jump_does_not_use_up_a_retention_period() {
    for wrong in [TODAY + YEARS, TODAY - YEARS] {
        let mut world = with_retention(BackupRetention {
            keep_monthly: 3,
            ..BackupRetention::default()
        });
        let [november, december, _] =
            [60, 30, 0].map(|age| back_up_at(&mut world, TODAY - age * DAY));
        back_up_at(&mut world, wrong);
        back_up_at(&mut world, TODAY + DAY);
        assert_eq!(catalog(&world)[..2], [november, december]);
        for month in 1..=4 {
            back_up_at(&mut world, TODAY + month * 30 * DAY);
        }
        assert_eq!(catalog(&world).len(), 3);
    }
}
