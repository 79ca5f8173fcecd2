//! Space is checked before it is promised, and operations on running VMs and VMs with snapshots
//! end cleanly whichever step fails.

use api::FaultCode;
use api::ids::{HostId, TaskId, VolumeId};
use api::migration::EvacuationMethod;
use api::tasks::TaskPhase;
use api::units::Mib;
use api::vms::{VmExit, VmPhase};
use api::volumes::VolumePhase;
use expect_test::expect;
use hostd_state::apply::command::storage::StorageChange;
use hostd_state::apply::snapshot;
use hostd_state::records::space::{Measurement, Storage};
use hostd_state::records::vms::snapshots::SnapshotAct::{Revert, Take};
use hostd_state::rules::vms::migration::Duty;
use hostd_state::transitions::vms::migration::MigrationReport;
use hostd_state::{Command, Report, VmReport};
use serde_json::{Value, from_value, json};
use uuid::Uuid;

use crate::common::three::{self, BETA, DATA, GAMMA, NAS, on_disks, runs};
use crate::common::*;

const NEW: VolumeId = VolumeId(Uuid::from_u128(70));

fn world() -> World {
    let mut world = three::world();
    world.ok(raise());
    world
}

/// `web` with the local volume `data` of 64 MiB.
fn with_web() -> World {
    let mut world = world();
    world.ok(create(WEB, on_disks("web", &["data"])));
    world
}

fn run(world: &mut World) {
    let start = world.start(WEB);
    world.ok(start);
    let generation = world.vm(WEB).generation;
    world.ok(observed(WEB, generation, VmReport::Running));
}

fn measure(world: &mut World, storage: Storage, total_mib: u64) {
    let measurement = Some(Measurement {
        total_bytes: total_mib << 20,
        free_bytes: total_mib << 20,
        ..Measurement::default()
    });
    let used = Vec::new();
    let change = StorageChange::Measured {
        overlays: Vec::new(),
        storage,
        measurement,
        used,
    };
    world.ok(Command::Storage { change });
}

fn overcommit(storage: Storage, percent: u32) -> Command {
    let percent = Some(percent);
    let change = StorageChange::Overcommit { storage, percent };
    Command::Storage { change }
}

fn command(world: &mut World, mut fields: Value) -> Command {
    fields["task"] = json!(world.task());
    from_value(fields).unwrap()
}

fn volume(world: &mut World, spec: Value) -> Command {
    let fields = json!({"command": "volume_create", "volume": NEW, "host": HOST, "spec": spec});
    command(world, fields)
}

fn grow(world: &mut World, size: u64) -> Command {
    let fields = json!({"command": "volume_grow", "volume": DATA, "update": {"size": size}});
    command(world, fields)
}

fn clone(world: &mut World, spec: Value) -> Command {
    Command::VmClone {
        vm: DB,
        of: WEB,
        spec: from_value(spec).unwrap(),
        volumes: vec![(NEW, world.task())],
        macs: Vec::new(),
    }
}

fn move_to(host: HostId) -> Command {
    let spec = from_value(json!({"host": host})).unwrap();
    let (vm, host) = (WEB, HOST);
    Command::VmMove { vm, host, spec }
}

/// Reports the pending snapshot work of `web` after a reload of the state, and returns its name.
#[track_caller]
fn finish_work(world: &mut World, report: Report) -> String {
    world.state = snapshot::decode(&snapshot::encode(&world.state).unwrap()).unwrap();
    let work = world.vm(WEB).snapshots.work.clone().unwrap();
    world.ok(Command::VmSnapshotObserved {
        vm: WEB,
        task: work.task,
        report,
        held: false,
    });
    work.name.to_string()
}

fn failure() -> Report {
    Report::Failed(fault(FaultCode::parse("io_error")))
}

fn has_failed(world: &World, task: TaskId) -> bool {
    let phase = &world.state.task(task).unwrap().phase;
    matches!(phase, TaskPhase::Failed { .. })
}

#[test]
fn volumes_are_refused_beyond_the_overcommit_limit() {
    let (mut world, nas) = (world(), Storage::Pool(NAS));
    measure(&mut world, nas, 1024);
    let spec = json!({"name": "big", "size": 1536, "pool": "nas"});
    let create = volume(&mut world, spec);
    expect!["exhausted: pool `nas` has 960 MiB available, but 1.5 GiB is required (64 MiB of its 1 GiB is provisioned) | use other storage, move or delete volumes, or raise the overcommit limit"]
        .assert_eq(&world.refused(create.clone()));
    assert!(world.refused(overcommit(nas, 99)).starts_with("invalid"));
    world.ok(overcommit(nas, 200));
    world.ok(create);
    assert_eq!(world.state.provisioned_bytes(nas), 1600 << 20);
    let available = world.state.space(nas).unwrap().available_bytes;
    assert_eq!(available, Some(448 << 20));
    assert_eq!(world.state.proposed_pool(), Some(NAS));
}

#[test]
fn placement_skips_full_hosts() {
    let mut world = with_web();
    for (host, total) in [(HOST, 100), (BETA, 50), (GAMMA, 1000)] {
        measure(&mut world, Storage::Local(host), total);
    }
    let refused = [
        grow(&mut world, 101),
        clone(&mut world, json!({"name": "db"})),
        move_to(BETA),
    ];
    for command in refused {
        assert!(world.refused(command).contains("MiB available"));
    }
    let create = volume(&mut world, json!({"name": "new", "size": 60}));
    world.ok(create);
    assert_eq!(world.state.volume(NEW).unwrap().host, GAMMA);
}

#[test]
fn an_evacuation_plan_counts_the_disks_that_it_has_already_placed() {
    let mut world = with_web();
    run(&mut world);
    let spec = json!({"name": "new", "size": 64, "host": "alpha"});
    let create = volume(&mut world, spec);
    world.ok(create);
    let (volume, report) = (NEW, Report::Ready);
    world.ok(Command::VolumeObserved { volume, report });
    runs(&mut world, DB, on_disks("db", &["new"]));
    measure(&mut world, Storage::Local(BETA), 100);
    measure(&mut world, Storage::Local(GAMMA), 10);
    let plan = world.state.clone().into_evacuation_plan(HOST).unwrap().vms;
    let methods: Vec<_> = plan.iter().map(|vm| vm.method).collect();
    assert_eq!(methods, [EvacuationMethod::Live, EvacuationMethod::Blocked]);
    let blocker = &plan[1].blocker.as_ref().unwrap().message;
    assert!(blocker.contains("64 MiB is required"), "{blocker}");
}

#[test]
fn a_vm_says_why_it_is_not_protected() {
    let mut world = with_web();
    world.ok(create(DB, on_disks("db", &["root"])));
    let reason = |vm| world.state.vm_view(world.vm(vm)).unprotected;
    assert!(reason(WEB).unwrap().contains("volume `data`"));
    assert_eq!(reason(DB), None);
}

#[test]
fn a_running_vm_restarts_after_a_revert_unless_that_fails() {
    for (report, phase) in [
        (Report::Ready, VmPhase::Starting),
        (failure(), VmPhase::Stopped),
    ] {
        let mut world = with_web();
        world.done(Take, "a");
        run(&mut world);
        let revert = world.snapshot(Revert, "a");
        world.ok(revert);
        assert_eq!(world.vm(WEB).phase, VmPhase::Stopping);
        world.ok(observed(WEB, 1, VmReport::Ended(VmExit::Stopped)));
        finish_work(&mut world, report);
        assert_eq!(world.vm(WEB).phase, phase);
    }
}

#[test]
fn a_running_vm_is_not_powered_off_for_a_revert_that_cannot_fit() {
    let mut world = with_web();
    world.done(Take, "a");
    run(&mut world);
    measure(&mut world, Storage::Local(HOST), 70);
    let revert = world.snapshot(Revert, "a");
    assert!(world.refused(revert).contains("16 MiB is required"));
    assert_eq!(world.vm(WEB).phase, VmPhase::Running);
}

#[test]
fn a_revert_needs_room_for_the_saved_memory_from_level_5_on() {
    for (level, total_mib, fits) in [(4, 399, true), (5, 399, false), (5, 400, true)] {
        let mut world = three::world();
        world.ok(Command::LevelRaise { level });
        runs(&mut world, WEB, on_disks("web", &["data"]));
        world.take_with_memory("warm");
        measure(&mut world, Storage::Local(HOST), total_mib);
        let revert = world.snapshot(Revert, "warm");
        if fits {
            world.ok(revert);
        } else {
            let refusal = world.refused(revert);
            assert!(refusal.contains("336 MiB is required"), "{refusal}");
        }
        assert_eq!(world.vm(WEB).phase == VmPhase::Running, !fits);
    }
}

#[test]
fn the_clone_of_a_running_vm_leaves_no_snapshot_and_after_a_failure_no_vm() {
    for failing_step in [None, Some("snapshot"), Some("copy")] {
        let report = |step| match failing_step == Some(step) {
            true => failure(),
            false => Report::Ready,
        };
        let mut world = with_web();
        run(&mut world);
        let clone = clone(&mut world, json!({"name": "db", "pool": "nas"}));
        world.ok(clone);
        let copy = world.state.volume(NEW).unwrap();
        assert!(copy.pool == Some(NAS) && world.state.awaits_snapshot(copy));
        let name = finish_work(&mut world, report("snapshot"));
        if failing_step != Some("snapshot") {
            assert!(world.vm(WEB).snapshots.work.is_none(), "deleted too early");
            let (volume, report) = (NEW, report("copy"));
            world.ok(Command::VolumeObserved { volume, report });
            assert_eq!(finish_work(&mut world, Report::Ready), name);
        }
        assert!(world.vm(WEB).snapshots.taken.is_empty());
        assert_eq!(world.vm(WEB).phase, VmPhase::Running);
        if failing_step.is_some() {
            world.ok(Command::VmRemoved { vm: DB });
            world.ok(Command::VolumeRemoved { volume: NEW });
        }
        assert_eq!(world.state.vm(DB).is_some(), failing_step.is_none());
        assert_eq!(world.state.volume(NEW).is_some(), failing_step.is_none());
    }
}

#[test]
fn a_clone_gets_the_scheduled_machine_type() {
    let mut world = world();
    let mut spec = on_disks("web", &["data"]);
    spec.machine = from_value(json!("q35-lqx-1")).unwrap();
    runs(&mut world, WEB, spec);
    let machine = from_value(json!({"machine": "q35-lqx-2"})).unwrap();
    world.ok(update(WEB, machine));
    let clone = clone(&mut world, json!({"name": "db"}));
    world.ok(clone);
    let machine = |vm| world.state.vm_view(world.vm(vm)).machine;
    assert_eq!([machine(WEB), machine(DB)], ["q35-lqx-1", "q35-lqx-2"]);
}

#[test]
fn a_disk_with_snapshots_grows_and_keeps_its_size_through_a_revert() {
    let mut world = with_web();
    world.done(Take, "a");
    let grow = grow(&mut world, 128);
    world.ok(grow);
    let early = world.snapshot(Revert, "a");
    world.refused(early);
    let (volume, size, fault) = (DATA, Mib(128), None);
    world.ok(Command::VolumeGrown {
        volume,
        size,
        fault,
    });
    world.done(Revert, "a");
    assert_eq!(world.state.volume(DATA).unwrap().size, size);
}

/// `a` has the children `b` and `c`, and the VM continues from `c`.
fn with_tree() -> World {
    let mut world = with_web();
    for (act, name) in [(Take, "a"), (Take, "b"), (Revert, "a"), (Take, "c")] {
        world.done(act, name);
    }
    world
}

#[test]
fn a_deleted_vm_merges_its_snapshots_first_and_is_kept_if_a_merge_fails() {
    let mut world = with_tree();
    let delete = world.vm_delete(WEB);
    let task = world.ok(delete).outcome.task.unwrap();
    assert_eq!(finish_work(&mut world, Report::Ready), "b");
    assert_eq!(finish_work(&mut world, failure()), "a");
    assert!(has_failed(&world, task) && world.vm(WEB).phase == VmPhase::Stopped);

    let delete = world.vm_delete(WEB);
    world.ok(delete);
    for name in ["a", "c"] {
        assert_eq!(finish_work(&mut world, Report::Ready), name);
    }
    world.ok(Command::VmRemoved { vm: WEB });
    let files = &world.state.volume(DATA).unwrap().files;
    assert_eq!(files.chain(files.head()), [0]);
}

#[test]
fn a_vm_that_is_deleted_with_its_volumes_merges_nothing() {
    let mut world = with_tree();
    let (vm, task) = (WEB, world.task());
    let change = StorageChange::DeleteVm { vm, task };
    world.ok(Command::Storage { change });
    assert!(world.vm(WEB).snapshots.work.is_none());
    world.ok(Command::VmRemoved { vm });
    let phase = world.state.volume(DATA).unwrap().phase;
    assert_eq!(phase, VolumePhase::Deleting);
}

#[test]
fn a_stopped_vm_changes_hosts_only_when_its_files_have_arrived() {
    let report = |task, report| Command::VmMigrationObserved {
        vm: WEB,
        task,
        report,
    };
    let interruptions = [
        None,
        Some(Command::VmMigrateCancel { vm: WEB }),
        Some(Command::HostSilent { host: BETA }),
    ];
    for interruption in interruptions {
        let mut world = with_tree();
        let task = world.ok(move_to(BETA)).outcome.task.unwrap();
        world.ok(report(task, MigrationReport::Vacant));
        let conflicts = [
            world.start(WEB),
            world.snapshot(Take, "d"),
            grow(&mut world, 128),
        ];
        for command in conflicts {
            world.refused(command);
        }
        let (owner, other) = match interruption.map(|command| world.ok(command)) {
            None => (BETA, HOST),
            Some(_) => (HOST, BETA),
        };
        world.ok(report(task, MigrationReport::Received));
        assert_eq!(has_failed(&world, task), owner == HOST);
        assert_eq!(world.vm(WEB).host, owner);
        assert_eq!(world.state.volume(DATA).unwrap().host, owner);
        let duty = world.state.migration_duty(WEB, other);
        assert_eq!(duty, Some(Duty::CleanUp(task)));
    }
}

#[test]
fn a_memory_snapshot_ends_when_the_vm_runs_again() {
    for (level, waits) in [(5, false), (6, true)] {
        let mut world = three::world();
        world.ok(Command::LevelRaise { level });
        runs(&mut world, WEB, on_disks("web", &["data"]));
        let take = json!({
            "command": "vm_snapshot", "vm": WEB, "act": "take", "name": "one", "memory": true,
        });
        let take = command(&mut world, take);
        world.ok(take);
        world.ok(observed(WEB, 1, VmReport::Ended(VmExit::Suspended)));
        finish_work(&mut world, Report::Ready);
        assert_eq!(world.vm(WEB).phase, VmPhase::Starting);
        assert_eq!(has_running_task(&world), waits);
        world.ok(observed(WEB, world.vm(WEB).generation, VmReport::Running));
        assert!(!has_running_task(&world));
    }
}

#[test]
fn the_copy_of_a_running_vm_ends_when_its_snapshot_is_gone() {
    let mut world = with_web();
    run(&mut world);
    let clone = clone(&mut world, json!({"name": "db"}));
    world.ok(clone);
    let task = world.state.volume(NEW).unwrap().task.unwrap();
    finish_work(&mut world, Report::Ready);
    let (volume, report) = (NEW, Report::Ready);
    world.ok(Command::VolumeObserved { volume, report });
    assert!(
        world
            .refused(Command::TaskCancel { task })
            .contains("its work is done")
    );
    finish_work(&mut world, Report::Ready);
    assert!(!has_running_task(&world));
}

#[test]
fn a_deletion_waits_for_the_volumes_while_their_host_is_up() {
    for end in [
        vec![Command::VolumeRemoved { volume: DATA }],
        away(HOST).to_vec(),
    ] {
        let mut world = with_web();
        let (vm, task) = (WEB, world.task());
        let change = StorageChange::DeleteVm { vm, task };
        world.ok(Command::Storage { change });
        world.ok(Command::VmRemoved { vm });
        assert!(has_running_task(&world));
        for command in end {
            world.ok(command);
        }
        assert_eq!(world.state.task(task).unwrap().phase, TaskPhase::Succeeded);
    }
}

fn has_running_task(world: &World) -> bool {
    world.state.tasks().any(|it| it.phase == TaskPhase::Running)
}

#[test]
fn a_local_volume_stays_below_the_file_size_limit_of_ext4() {
    let (mut world, limit) = (world(), 16_u64 << 20);
    let grow = json!({"command": "volume_grow", "volume": DATA, "update": {"size": limit}});
    for request in [
        volume(&mut world, json!({"name": "large", "size": limit})),
        command(&mut world, grow),
    ] {
        let refusal = world.refused(request);
        assert!(refusal.contains("smaller than 16 TiB"), "{refusal}");
    }
    for spec in [
        json!({"name": "large", "size": limit - 1}),
        json!({"name": "large", "size": limit, "pool": "nas"}),
    ] {
        let mut world = self::world();
        let request = volume(&mut world, spec);
        world.ok(request);
    }
}
