//! Backups in the trash, and the backups of a VM in the trash.

use api::FaultCode;
use api::projects::ObjectKind;

use super::*;
use crate::trash_space::{self, trash, without_destroy};

fn scheduled_backup(world: &mut World) -> BackupId {
    let backup = run_schedule(world);
    finish_all(world);
    backup
}

#[test]
fn retention_neither_counts_nor_deletes_a_backup_in_the_trash() {
    let world = &mut world();
    schedule(world, 2, false);
    let [first, second] = [(); 2].map(|()| scheduled_backup(world));
    trash(world, ObjectKind::Backup, second.0);
    assert!(world.state.next_backup_job(HOST).is_none());
    let parent = world.state.backup_parent(WEB, TARGET).unwrap();
    assert_eq!(parent.snapshot, second.to_string());

    scheduled_backup(world);
    assert!(world.state.backup(first).is_some());
    scheduled_backup(world);
    assert!(world.state.backup(first).is_none());
    trash_space::restore(world, second.0);
    assert_eq!(phase(world, second), Some(VmBackupPhase::Ready));
}

#[test]
fn a_backup_in_the_trash_is_no_source_and_a_scan_does_not_revive_it() {
    let (mut world, backup) = backed_up();
    let world = &mut world;
    let stored = world.state.backup(backup).unwrap().stored.clone().unwrap();
    trash(world, ObjectKind::Backup, backup.0);
    let command = restore(world, backup, as_copy());
    assert_refused(world, command, "not_found");

    let task = world.task();
    world.ok(change(BackupChange::TargetUpdate {
        target: TARGET,
        task,
        host: HOST,
        update: Box::default(),
    }));
    let job = start(world);
    let found = FoundBackup {
        backup,
        snapshot: "rewritten".to_owned(),
        contents: stored.contents,
        notes: String::new(),
    };
    world.ok(report(task, JobReport::Found(vec![found])));
    succeed(world, &job);
    assert_eq!(world.state.live_backups().count(), 0);
    assert!(world.state.trash_entry(backup.0).is_some());
}

#[test]
fn a_restore_in_place_of_a_purged_vm_names_the_plain_restore() {
    let (mut world, backup) = backed_up();
    let world = &mut world;
    let delete = world.vm_delete(WEB);
    world.ok(delete);
    world.ok(Command::VmRemoved { vm: WEB });
    let command = restore(world, backup, in_place());
    assert_refused(world, command, "`--name NAME` instead of `--in-place`");
}

#[test]
fn removing_a_target_with_trash_needs_the_right_to_destroy() {
    let (mut world, backup) = backed_up();
    let world = &mut world;
    trash(world, ObjectKind::Backup, backup.0);
    let remove = change(BackupChange::TargetDelete { target: TARGET });
    let refused = without_destroy(world, remove.clone());
    assert!(refused.message.contains("lose backup `web-"), "{refused}");
    world.ok(remove);
    assert_eq!(world.state.trash_entries().count(), 0);
}

#[test]
fn a_vm_in_the_trash_keeps_its_last_backup_beyond_the_age_limit() {
    let world = &mut world();
    schedule(world, 2, false);
    let (schedule, days) = (NIGHTLY, 1);
    world.ok(change(BackupChange::ScheduleAgeLimit { schedule, days }));
    let [_, newest] = [(); 2].map(|()| scheduled_backup(world));
    trash(world, ObjectKind::Backup, newest.0);
    trash(world, ObjectKind::Vm, WEB.0);
    world.pass(25 * 60);
    assert!(world.state.targets_with_aged_backups().is_empty());
}

#[test]
fn the_backups_of_a_target_are_purged_in_one_job_and_return_if_it_fails() {
    let (mut world, first) = backed_up();
    let world = &mut world;
    let second = queue(world, "web");
    finish_all(world);
    let ids = vec![first.0, second.0];
    for id in &ids {
        trash(world, ObjectKind::Backup, *id);
    }
    let purge = |world: &mut World| {
        let (ids, task) = (ids.clone(), world.task());
        world.ok(hostd_state::jobs::trash::TrashChange::Purge { ids, task }.into());
        task
    };
    let task = purge(world);
    assert_eq!(world.state.backup_jobs().count(), 1);
    fail(world, FaultCode::Unavailable);
    assert!(error(world, task).contains("not every entry could be purged"));
    assert_eq!(world.state.trash_entries().count(), 2);

    let task = purge(world);
    finish_all(world);
    assert_eq!(world.state.backups().count(), 0);
    assert_eq!(world.state.task(task).unwrap().phase, TaskPhase::Succeeded);
}
