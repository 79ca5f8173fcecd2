//! Runs that exceed the job queue, and restores during a run.

use api::FaultCode;
use hostd_state::apply::invariants;

use super::*;

/// Skips the checks of [`World::ok`], which are slow with hundreds of VMs.
fn apply_unchecked(world: &mut World, command: Command) {
    let (revision, meta) = (world.state.revision() + 1, Meta::host(world.at));
    world.state.apply(revision, &meta, &command).unwrap();
}

/// A schedule that selects `count` VMs, and a backup of the first.
fn scheduled(count: u128) -> (World, BackupId) {
    let (mut world, backup) = backed_up();
    schedule(&mut world, 7, true);
    for number in 1..count {
        let spec = VmCreate {
            tags: vec![name("prod")],
            ..three::on_disks(&format!("vm-{number}"), &[])
        };
        let vm = VmId(Uuid::from_u128(1000 + number));
        apply_unchecked(&mut world, create(vm, spec));
    }
    (world, backup)
}

fn run(world: &mut World) {
    let tasks = (0..world.state.vms().count()).map(|_| world.task());
    let command = change(BackupChange::ScheduleRun {
        schedule: NIGHTLY,
        due: None,
        ids: tasks.map(|task| (BackupId(task.0), task)).collect(),
        zone: None,
    });
    apply_unchecked(world, command);
}

fn view(world: &World) -> api::backup_schedules::BackupSchedule {
    let record = world.state.backup_schedule(NIGHTLY).unwrap();
    world.state.backup_schedule_view(record)
}

#[test]
fn the_vms_beyond_a_full_queue_get_their_turn_and_a_restore_goes_first() {
    let (mut world, backup) = scheduled(510);
    run(&mut world);
    let last = view(&world).waiting_vms;
    assert_eq!((last.len(), view(&world).condition), (10, None));
    let stored = snapshot::encode(&world.state).unwrap();
    assert!(snapshot::decode(&stored).unwrap() == world.state);

    run(&mut world);
    assert_eq!(view(&world).waiting_vms.len(), 510);
    assert_eq!(
        view(&world).condition.unwrap().code,
        FaultCode::BackupMissed
    );
    for vm in last {
        let task = world.state.backup_jobs().next().unwrap().task;
        apply_unchecked(&mut world, change(BackupChange::Cancel { task }));
        assert!((world.state.backup_jobs()).any(|it| it.backs_up() == Some(vm)));
    }

    assert_eq!(world.state.backup_jobs().count(), 500);
    let (volume, report) = (NEW_VOLUME, Report::Ready);
    let command = restore(&mut world, backup, as_copy());
    apply_unchecked(&mut world, command);
    apply_unchecked(&mut world, Command::VolumeObserved { volume, report });
    assert!(
        world
            .state
            .next_backup_job(HOST)
            .unwrap()
            .restore()
            .is_some()
    );
    assert_eq!(invariants::violations(&world.state), [""; 0]);

    edit_schedule(&mut world, |it| {
        (it.tags, it.vms) = (Vec::new(), vec![by_name("web")])
    });
    assert_eq!(view(&world).waiting_vms, [WEB]);
    world.state.found(HOST, &Meta::host(world.at)).unwrap();
    assert!(view(&world).waiting_vms.is_empty());
}

#[test]
fn scheduled_verifications_leave_a_slot_for_a_restore() {
    let (mut world, backup) = scheduled(3);
    run(&mut world);
    let first = start(&mut world);
    succeed(&mut world, &first);
    start(&mut world);
    start(&mut world);
    begin_restore(&mut world, backup, as_copy());
    assert!(start(&mut world).restore().is_some());
}

#[test]
fn a_run_and_the_prune_of_another_target_leave_a_slot_for_a_restore() {
    let (mut world, backup) = scheduled(2);
    let spec = serde_json::json!({
        "name": "other", "passphrase": "correct horse",
        "location": {"nfs": {"server": "nas", "export": "/other"}},
    });
    let (target, task, host) = (BackupTargetId(Uuid::from_u128(89)), world.task(), HOST);
    world.ok(change(BackupChange::TargetCreate {
        target,
        task,
        host,
        spec: serde_json::from_value(spec).unwrap(),
    }));
    start(&mut world);
    let result = JobResult::Scanned {
        repository: "other".into(),
        missing: Vec::new(),
        ignored: 0,
    };
    let next = world.task();
    world.ok(report(task, JobReport::Succeeded { result, next }));
    let task = world.task();
    world.ok(change(BackupChange::TargetPrune { target, task, host }));
    start(&mut world);
    run(&mut world);
    start(&mut world);
    begin_restore(&mut world, backup, as_copy());
    assert!(start(&mut world).restore().is_some());
}

#[test]
fn a_restore_in_place_overtakes_the_queued_backup_of_a_schedule() {
    let (mut world, backup) = scheduled(1);
    let queued = run_schedule(&mut world);
    begin_restore(&mut world, backup, in_place());
    let job = commit(&mut world);
    assert!(world.state.next_backup_job(HOST).is_none());
    succeed(&mut world, &job);
    finish_all(&mut world);
    assert_eq!(phase(&world, queued), Some(VmBackupPhase::Ready));
}

#[test]
fn a_restore_interrupts_a_prune_which_starts_again_afterwards() {
    let (mut world, backup) = backed_up();
    let (target, task, host) = (TARGET, world.task(), HOST);
    world.ok(change(BackupChange::TargetPrune { target, task, host }));
    start(&mut world);
    begin_restore(&mut world, backup, as_copy());
    let late = report(task, JobReport::Failed(fault(FaultCode::WrongPhase)));
    assert_refused(&mut world, late, "does not match");
    let job = commit(&mut world);
    assert!(world.state.next_backup_job(HOST).is_none());
    succeed(&mut world, &job);
    assert_eq!(start(&mut world).task, task);
}

#[test]
fn the_scheduled_backups_of_a_lost_host_are_repeated_after_a_failover_or_its_return() {
    let (mut world, _) = scheduled(1);
    let spec = VmCreate {
        tags: vec![name("prod")],
        ..three::on_disks("db", &["root"])
    };
    three::runs(&mut world, DB, spec);
    run(&mut world);
    start(&mut world);
    let failures = |it: &World| {
        it.state
            .backups()
            .filter(|it| it.condition.is_some())
            .count()
    };
    let (host, term) = (HOST, 0);
    world.ok(Command::HostSilent { host });
    assert_eq!(
        (failures(&world), world.state.backup_jobs().count()),
        (2, 0)
    );
    let stored = snapshot::encode(&world.state).unwrap();
    assert!(snapshot::decode(&stored).unwrap() == world.state);

    world.ok(Command::HostLost { host, term });
    let (refuge, generation) = (world.vm(DB).host, world.vm(DB).generation);
    world.ok(observed(DB, generation, hostd_state::VmReport::Running));
    let job = world.state.next_backup_job(refuge).unwrap().clone();
    world.ok(report(job.task, JobReport::Started(refuge)));
    succeed(&mut world, &job);
    assert_eq!((job.backs_up(), failures(&world)), (Some(DB), 1));

    world.ok(Command::HostHeard { host });
    finish_all(&mut world);
    assert_eq!((failures(&world), world.state.backups().count()), (0, 3));
}

#[test]
fn a_backup_that_loses_its_host_twice_waits_for_the_next_run() {
    let (mut world, _) = scheduled(1);
    for _ in 0..2 {
        run(&mut world);
        for queued in [1, 0] {
            start(&mut world);
            for command in away(HOST) {
                world.ok(command);
            }
            assert_eq!(world.state.backup_jobs().count(), queued);
        }
    }
}

#[test]
fn two_schedules_that_are_due_together_both_back_up_their_vm() {
    let (mut world, _) = scheduled(1);
    let (schedule, mut spec) = (BackupScheduleId(Uuid::from_u128(89)), view(&world).spec);
    (spec.name, spec.revision) = (name("monthly"), None);
    world.ok(change(BackupChange::ScheduleCreate {
        schedule,
        spec,
        scope: None,
        zone: None,
    }));
    let task = world.task();
    let ids = vec![(BackupId(task.0), task)];
    world.ok(change(BackupChange::ScheduleRun {
        schedule,
        due: None,
        ids,
        zone: None,
    }));
    run(&mut world);
    assert_eq!(view(&world).condition, None);
    let first = start(&mut world);
    assert!(world.state.next_backup_job(HOST).is_none());
    succeed(&mut world, &first);
    finish_all(&mut world);
    for id in [schedule, NIGHTLY] {
        let own = world.state.backups().filter(|it| it.schedule == Some(id));
        assert_eq!(own.filter(|it| it.stored.is_some()).count(), 1);
    }
}
