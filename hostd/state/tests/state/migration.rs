//! Live migration has one owner at a time, refuses early, and drives evacuation.

use api::FaultCode;
use api::ids::{HostId, TaskId, VmId};
use api::migration::{EvacuationMethod, MigrationProgress, VmMigrate};
use api::names::Ref;
use api::tasks::{TaskKind, TaskPhase};
use api::units::{Mib, Millis};
use api::vms::{VmCreate, VmExit};
use expect_test::expect;
use hostd_state::records::vms::changes::VmChange;
use hostd_state::rules::vms::migration::Duty;
use hostd_state::transitions::vms::migration::MigrationReport;
use hostd_state::{Command, Meta, VmReport};
use serde_json::{from_value, json};

use crate::common::three::{self, BETA, DATA, GAMMA, on_disks, runs};
use crate::common::*;

fn running(spec: VmCreate) -> World {
    let mut world = three::world();
    world.ok(raise());
    runs(&mut world, WEB, spec);
    world
}

fn migrate(world: &mut World, to: HostId) -> Command {
    let spec = VmMigrate {
        to: Some(Ref::Id(to.0)),
        ..VmMigrate::default()
    };
    Command::VmMigrate {
        vm: WEB,
        task: world.task(),
        spec,
    }
}

fn start(world: &mut World, to: HostId) -> TaskId {
    let command = migrate(world, to);
    world.ok(command).outcome.task.unwrap()
}

fn report(vm: VmId, task: TaskId, report: MigrationReport) -> Command {
    Command::VmMigrationObserved { vm, task, report }
}

fn resumed() -> MigrationReport {
    MigrationReport::Resumed {
        progress: MigrationProgress::default(),
        total_ms: 900,
        downtime_ms: 12,
    }
}

fn failed() -> MigrationReport {
    MigrationReport::Failed(fault(FaultCode::MigrationFailed))
}

fn reserved(world: &World, host: HostId) -> u64 {
    world
        .state
        .memory_promised(world.state.host(host).unwrap())
        .0
}

#[test]
fn the_switch_over_moves_the_vm_and_its_volumes_and_cannot_be_undone() {
    let mut world = running(on_disks("web", &["data", "root"]));
    let task = start(&mut world, BETA);
    assert_eq!((reserved(&world, HOST), reserved(&world, BETA)), (256, 256));
    let progress = MigrationProgress {
        bytes_left: 3000,
        bytes_per_second: 1000,
        ..MigrationProgress::default()
    };
    world.ok(report(WEB, task, MigrationReport::Progress(progress)));
    let status = |world: &World| world.state.task(task).unwrap().migration.clone().unwrap();
    assert_eq!(status(&world).eta_ms, Some(3000));
    assert!(!world.state.source_may_resume(WEB, 1, Some(task)));

    world.ok(report(WEB, task, MigrationReport::Received));
    world.ok(report(WEB, task, failed()));
    world.refused(Command::VmMigrateCancel { vm: WEB });
    world.ok(observed(WEB, 1, died()));
    assert_eq!((world.vm(WEB).host, world.vm(WEB).generation), (BETA, 2));
    assert_eq!(world.state.volume(DATA).unwrap().host, BETA);
    assert_eq!(world.state.migration_duty(WEB, HOST), None);

    world.ok(report(WEB, task, resumed()));
    assert_eq!(world.state.task(task).unwrap().phase, TaskPhase::Succeeded);
    assert_eq!(status(&world).downtime_ms, Some(12));
    assert_eq!((reserved(&world, HOST), reserved(&world, BETA)), (0, 256));
    assert!(!world.state.source_may_resume(WEB, 1, Some(task)));

    // The way back waits until the old copy is gone.
    start(&mut world, HOST);
    assert_eq!(
        world.state.migration_duty(WEB, HOST),
        Some(Duty::CleanUp(task))
    );
    assert!(!world.state.migration_is_prepared(WEB, HOST));
    world.ok(report(WEB, task, MigrationReport::CleanedUp));
    assert!(world.state.migration_is_prepared(WEB, HOST));
}

#[test]
fn an_interrupted_migration_ignores_a_late_switch_over() {
    for interruption in [
        Command::VmMigrateCancel { vm: WEB },
        Command::HostBooted {
            host: BETA,
            boot_id: "again".into(),
        },
        Command::HostSilent { host: BETA },
        Command::HostSilent { host: HOST },
        Command::HostMaintenance {
            host: BETA,
            on: true,
        },
        Command::HostRemove {
            host: BETA,
            force: false,
        },
    ] {
        let mut world = running(on_disks("web", &["data"]));
        let task = start(&mut world, BETA);
        world.ok(interruption);
        world.ok(report(WEB, task, MigrationReport::Received));
        assert!(matches!(
            world.state.task(task).unwrap().phase,
            TaskPhase::Failed { .. }
        ));
        assert!(world.state.source_may_resume(WEB, 1, None));
        assert_eq!(world.state.volume(DATA).unwrap().host, HOST);
        world.ok(observed(WEB, 1, VmReport::Ended(VmExit::GuestReset)));
        assert_eq!(world.vm(WEB).generation, 3, "2 was the destination's");
    }
}

#[test]
fn obstacles_are_refused_with_their_cause() {
    let mut world = running(VmCreate {
        nics: vec![nic("lan")],
        ..on_disks("web", &["root"])
    });
    let command = migrate(&mut world, BETA);
    expect!["in_use: VM `web` cannot be live-migrated: isolated network `lan` is local to each host | replace that NIC with one on an uplink network"].assert_eq(&world.refused(command));

    let mut world = running(on_disks("web", &["root"]));
    let mut large = on_disks("db", &[]);
    (large.host, large.memory) = (Some(by_name("gamma")), Mib(1400));
    runs(&mut world, DB, large);
    let command = migrate(&mut world, GAMMA);
    expect!["exhausted: host `gamma` has 120 MiB left for guests, but 272 MiB is required (256 MiB plus 16 MiB of overhead) | stop another VM, or reduce this VM's memory"].assert_eq(&world.refused(command));
    let plan = world.state.migration_plan(world.vm(WEB));
    assert_eq!(plan.to, Some(name("beta")));

    start(&mut world, BETA);
    let task = world.task();
    let change = VmChange::AddDisk(disk("data"));
    let update = from_value(json!({"size": 128})).unwrap();
    for command in [
        migrate(&mut world, BETA),
        world.suspend(WEB),
        Command::VmPlug {
            vm: WEB,
            task,
            change,
        },
        Command::VolumeGrow {
            volume: ROOT,
            task,
            update,
        },
    ] {
        assert!(world.refused(command).contains("is being live-migrated"));
    }
}

#[test]
fn an_evacuation_follows_its_plan() {
    let mut world = running(on_disks("web", &["root"]));
    runs(&mut world, DB, on_disks("db", &["data"]));
    let plan = world.state.clone().into_evacuation_plan(HOST).unwrap().vms;
    assert_ne!(plan[0].to, plan[1].to);
    world.ok(Command::HostMaintenance {
        host: HOST,
        on: true,
    });
    for planned in plan {
        assert_eq!(planned.method, EvacuationMethod::Live);
        let active = world.vm(planned.vm).migrations.active.unwrap();
        assert_eq!(
            Some(&world.state.host(active.to).unwrap().name),
            planned.to.as_ref()
        );
        world.ok(report(planned.vm, active.task, MigrationReport::Received));
        world.ok(report(planned.vm, active.task, resumed()));
    }
    assert_eq!(reserved(&world, HOST), 0);
}

#[test]
fn an_evacuation_tries_three_times_and_leaves_the_vm_running() {
    let mut world = running(on_disks("web", &["root"]));
    world.ok(Command::HostMaintenance {
        host: HOST,
        on: true,
    });
    let tried = [(); 3].map(|()| {
        let active = world.vm(WEB).migrations.active.unwrap();
        world.ok(report(WEB, active.task, failed()));
        active.to
    });
    assert_ne!(tried[0], tried[1]);
    assert!(world.state.source_may_resume(WEB, 1, None));
    let host = world.state.host_view(world.state.host(HOST).unwrap());
    assert_eq!(
        host.maintenance.unwrap().staying[0].condition.code,
        FaultCode::CouldNotLeave
    );
}

#[test]
fn a_recovered_cluster_deletes_no_copy_and_resumes_no_guest_over_shared_disks() {
    for (volume, resumes) in [("data", true), ("root", false)] {
        let mut world = running(on_disks("web", &[volume]));
        start(&mut world, GAMMA);
        world.ok(Command::VmMigrateCancel { vm: WEB });
        start(&mut world, BETA);
        world.state.found(HOST, &Meta::host(Millis(1))).unwrap();
        assert_eq!(world.state.source_may_resume(WEB, 1, None), resumes);
        assert_eq!(world.state.migrating_vms().count(), 0);
    }
}

#[test]
fn an_evacuation_continues_when_a_destination_is_lost_after_the_switch_over() {
    let mut world = running(on_disks("web", &["data"]));
    runs(&mut world, DB, on_disks("db", &["root"]));
    world.ok(Command::HostMaintenance {
        host: HOST,
        on: true,
    });
    let active = world.vm(WEB).migrations.active.unwrap();
    world.ok(report(WEB, active.task, MigrationReport::Received));
    world.ok(Command::HostSilent { host: active.to });
    assert!(world.vm(DB).migrations.active.is_some());
    assert_eq!(
        world.state.migration_duty(WEB, HOST),
        None,
        "the source keeps its copy"
    );
}

#[test]
fn lost_locks_end_a_migration_and_restart_the_vm() {
    let mut world = running(on_disks("web", &["root"]));
    start(&mut world, BETA);
    world.ok(observed(WEB, 1, VmReport::LocksLost));
    world.ok(observed(WEB, 1, VmReport::Ended(VmExit::Stopped)));
    let vm = world.vm(WEB);
    assert_eq!(
        (vm.phase, vm.migrations.active),
        (api::vms::VmPhase::Starting, None)
    );
    assert!(matches!(vm.last_exit, Some(VmExit::VmmError { .. })));
}

fn evacuation_job() -> (World, TaskId) {
    let mut world = running(on_disks("web", &["root"]));
    world.ok(Command::HostMaintenance {
        host: HOST,
        on: true,
    });
    let task = world.newest_task(TaskKind::HostEvacuate);
    (world, task)
}

#[test]
fn an_evacuation_task_ends_with_its_migrations() {
    let (mut world, task) = evacuation_job();
    let child = world.child_tasks(task)[0];
    world.ok(report(WEB, child, MigrationReport::Received));
    world.assert_too_late(child);
    assert_eq!(world.state.task(task).unwrap().phase, TaskPhase::Running);
    world.ok(report(WEB, child, resumed()));
    assert_eq!(world.state.task(task).unwrap().phase, TaskPhase::Succeeded);

    let (mut world, task) = evacuation_job();
    for attempt in 0..3 {
        let child = world.child_tasks(task)[attempt];
        world.ok(report(WEB, child, failed()));
    }
    assert_eq!(
        world.task_error(task).reason.as_deref(),
        Some("migration_failed")
    );
}

#[test]
fn cancelling_an_evacuation_task_ends_maintenance_mode_but_cancelling_its_child_does_not() {
    for cancels_child in [false, true] {
        let (mut world, parent) = evacuation_job();
        let child = world.child_tasks(parent)[0];
        let task = if cancels_child { child } else { parent };
        world.ok(Command::TaskCancel { task });
        world.assert_cancelled(parent);
        world.assert_cancelled(child);
        assert_eq!(
            world.state.host(HOST).unwrap().maintenance.is_some(),
            cancels_child
        );
    }
}

#[test]
fn an_evacuation_migrates_three_vms_at_a_time_and_keeps_a_group_together() {
    let mut world = three::world();
    world.ok(raise());
    let vms = [200, 201, 202, 203, 204].map(|id| VmId(uuid::Uuid::from_u128(id)));
    for (number, vm) in vms.into_iter().enumerate() {
        let mut spec = on_disks(&format!("vm-{number}"), &[]);
        spec.affinity.together = (number < 2).then(|| name("pair"));
        runs(&mut world, vm, spec);
    }
    let (host, on) = (HOST, true);
    world.ok(Command::HostMaintenance { host, on });
    let migrating = |world: &World| vms.map(|vm| world.vm(vm).migrations.active.is_some());
    assert_eq!(migrating(&world), [true, false, true, true, false]);

    let first = world.vm(vms[0]).migrations.active.unwrap();
    world.ok(report(vms[0], first.task, MigrationReport::Received));
    world.ok(report(vms[0], first.task, resumed()));
    assert_eq!(migrating(&world), [false, true, true, true, false]);
    assert_eq!(world.vm(vms[1]).migrations.destination(), Some(first.to));
}
