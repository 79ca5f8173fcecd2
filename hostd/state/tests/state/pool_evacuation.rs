//! The evacuation of a pool.

use api::FaultCode;
use api::ids::{PoolId, TaskId, VolumeId};
use api::pools::evacuation::{PoolContent, PoolEvacuate};
use api::tasks::TaskPhase;
use api::vms::VmExit;
use hostd_state::apply::command::storage::StorageChange;
use hostd_state::apply::snapshot;
use hostd_state::jobs::pool_evacuation::EvacuationChange;
use hostd_state::records::space::{Measurement, Storage};
use hostd_state::records::vms::snapshots::SnapshotAct;
use hostd_state::transitions::moves::MoveReport::{
    self, CleanedUp, Failed, Starting, Synchronized,
};
use hostd_state::{Command, Meta, Report, VmReport};
use serde_json::{from_value, json};
use uuid::Uuid;

use crate::common::*;

const OLD: PoolId = PoolId(Uuid::from_u128(78));
const NEW: PoolId = PoolId(Uuid::from_u128(79));
const SPARE: VolumeId = VolumeId(Uuid::from_u128(80));

/// Pool `old` holds the unattached volume `spare`, and `root` of the stopped TPM VM `web`.
fn world() -> World {
    world_at(hostd_state::apply::level::LEVEL)
}

fn world_at(level: u32) -> World {
    let mut world = World::furnished();
    world.ok(Command::LevelRaise { level });
    for (pool, text) in [(OLD, "old"), (NEW, "new")] {
        let kind = json!({"nfs": {"server": text, "export": "/vms"}});
        let spec = from_value(json!({"name": text, "kind": kind})).unwrap();
        let (task, host, report) = (world.task(), HOST, Report::Ready);
        world.ok(Command::PoolCreate { pool, task, spec });
        world.ok(Command::PoolObserved { pool, host, report });
    }
    for (volume, text) in [(ROOT, "root"), (SPARE, "spare")] {
        let spec = from_value(json!({"name": text, "size": 64, "pool": "old"})).unwrap();
        let (task, host, report) = (world.task(), HOST, Report::Ready);
        world.ok(Command::VolumeCreate {
            volume,
            task,
            host,
            spec,
        });
        world.ok(Command::VolumeObserved { volume, report });
    }
    let mut spec = vm_spec("web", 256);
    (spec.disks, spec.tpm) = (vec![disk("root")], Some(true));
    world.ok(create(WEB, spec));
    world
}

fn spec(to: &str) -> PoolEvacuate {
    from_value(json!({"to": to})).unwrap()
}

fn request(world: &mut World, pool: PoolId, spec: PoolEvacuate) -> Command {
    let task = world.task();
    EvacuationChange::Start { task, spec }.command(pool)
}

fn evacuate(world: &mut World) -> TaskId {
    let command = request(world, OLD, spec("new"));
    world.ok(command).outcome.task.unwrap()
}

fn plan(world: &World, spec: &PoolEvacuate) -> Vec<PoolContent> {
    let plan = world.state.clone().into_pool_evacuation_plan(OLD, spec);
    plan.unwrap().contents
}

fn report<const N: usize>(world: &mut World, volume: VolumeId, reports: [MoveReport; N]) {
    let moving = world.state.volume(volume).unwrap().moving.as_ref();
    let task = moving.unwrap().task;
    for report in reports {
        world.ok(Command::VolumeMoveObserved {
            volume,
            task,
            report,
        });
    }
}

fn complete(world: &mut World, volume: VolumeId) {
    report(world, volume, [Starting(1), Synchronized(1), CleanedUp]);
}

fn error(world: &World, task: TaskId) -> String {
    match &world.state.task(task).unwrap().phase {
        TaskPhase::Failed { error } => error.message.clone(),
        other => panic!("{other:?}"),
    }
}

fn assert_emptied(world: &mut World, task: TaskId) {
    assert_eq!(world.state.task(task).unwrap().phase, TaskPhase::Succeeded);
    assert_eq!(world.state.home_pool(world.vm(WEB)), Some(NEW));
    let task = world.task();
    world.ok(Command::PoolDelete { pool: OLD, task });
}

#[test]
fn an_evacuation_continues_after_its_host_and_its_leader_were_lost() {
    let world = &mut world();
    let task = evacuate(world);
    assert_eq!(evacuate(world), task);
    world.ok(Command::HostSilent { host: HOST });
    let pool = world.state.pool_view(world.state.pool(OLD).unwrap());
    assert!(pool.evacuation.unwrap().activity.starts_with("waiting"));

    world.state = snapshot::decode(&snapshot::encode(&world.state).unwrap()).unwrap();
    world.ok(Command::HostHeard { host: HOST });
    report(world, ROOT, [CleanedUp]);
    complete(world, SPARE);
    report(world, ROOT, [Starting(1), Synchronized(1)]);
    assert_eq!(world.state.task(task).unwrap().phase, TaskPhase::Running);
    report(world, ROOT, [CleanedUp]);
    assert_emptied(world, task);
}

#[test]
fn open_tpm_state_follows_a_disk_that_has_moved_without_it() {
    let world = &mut world();
    let start = world.start(WEB);
    world.ok(start);
    world.ok(observed(WEB, 1, VmReport::Running));
    let planned = plan(world, &spec("new"));
    assert!(planned.len() == 2 && planned.iter().all(|it| it.blocker.is_none()));
    let task = evacuate(world);
    complete(world, ROOT);
    complete(world, SPARE);
    report(
        world,
        ROOT,
        [
            Starting(1),
            MoveReport::SynchronizedWithFirmware(1),
            CleanedUp,
        ],
    );
    assert_emptied(world, task);
}

#[test]
fn at_level_5_open_tpm_state_is_named_and_moves_once_the_vm_is_suspended() {
    let world = &mut world_at(5);
    let start = world.start(WEB);
    world.ok(start);
    world.ok(observed(WEB, 1, VmReport::Running));
    let planned = plan(world, &spec("new"));
    let blocked = Vec::from_iter(planned.iter().map(|it| (it.object, it.blocker.is_some())));
    assert_eq!(blocked, [(ROOT.0, false), (SPARE.0, false), (WEB.0, true)]);

    let task = evacuate(world);
    complete(world, ROOT);
    complete(world, SPARE);
    assert!(error(world, task).contains("the state of VM `web`"));

    let suspend = world.suspend(WEB);
    world.ok(suspend);
    let task = evacuate(world);
    world.ok(observed(WEB, 1, VmReport::Ended(VmExit::Suspended)));
    complete(world, ROOT);
    assert_emptied(world, task);
}

#[test]
fn a_volume_stays_after_three_failures_or_a_cancelled_move() {
    let world = &mut world();
    let task = evacuate(world);
    world.ok(Command::VolumeMoveCancel { volume: ROOT });
    report(world, ROOT, [CleanedUp]);
    for _ in 0..3 {
        report(world, SPARE, [Failed(fault(FaultCode::NoRoom)), CleanedUp]);
    }
    let error = error(world, task);
    assert!(error.contains("`root`: the move was cancelled"), "{error}");
    assert!(error.contains(&fault(FaultCode::NoRoom).cause), "{error}");
}

#[test]
fn nothing_moves_after_a_cancellation_or_a_cluster_recovery() {
    for cause in ["cancelled", "recovered"] {
        let world = &mut world();
        let task = evacuate(world);
        if cause == "cancelled" {
            world.ok(EvacuationChange::Cancel.command(OLD));
            complete(world, ROOT);
        } else {
            world.state.found(HOST, &Meta::host(world.at)).unwrap();
        }
        assert!(error(world, task).contains(cause));
        let mut volumes = world.state.volumes();
        assert!(volumes.all(|it| it.pool == Some(OLD) && it.moving.is_none()));
    }
}

#[test]
fn a_pool_that_is_being_evacuated_is_no_destination() {
    let world = &mut world();
    let same = request(world, OLD, spec("old"));
    assert!(world.refused(same).contains("is the pool to evacuate"));
    evacuate(world);
    let back = request(world, NEW, spec("old"));
    assert!(world.refused(back).contains("is being evacuated"));

    // A measured pool would otherwise be preferred.
    let change = StorageChange::Measured {
        overlays: Vec::new(),
        storage: Storage::Pool(OLD),
        measurement: Some(Measurement::default()),
        used: Vec::new(),
    };
    world.ok(Command::Storage { change });
    assert_eq!(world.state.proposed_pool(), Some(NEW));
}

#[test]
fn the_dry_run_adds_up_provisioned_space_and_data() {
    for (total_mib, free_mib) in [(100_u64, 100_u64), (1000, 60)] {
        let world = &mut world();
        let measurement = Some(Measurement {
            total_bytes: total_mib << 20,
            free_bytes: free_mib << 20,
            ..Measurement::default()
        });
        for storage in [OLD, NEW].map(Storage::Pool) {
            let used = vec![(ROOT, 40 << 20), (SPARE, 40 << 20)];
            let change = StorageChange::Measured {
                overlays: Vec::new(),
                storage,
                measurement,
                used,
            };
            world.ok(Command::Storage { change });
        }
        let planned = plan(world, &spec("new"));
        assert_eq!(planned[0].blocker, None);
        let blocker = planned[1].blocker.as_ref().unwrap();
        assert!(blocker.message.contains("pool `new` has"), "{blocker}");
    }
}

/// Adds the pool `thin`, and the snapshot `first`, which cannot move there.
fn with_snapshot(mut world: World) -> World {
    let (pool, host) = (PoolId(Uuid::from_u128(81)), HOST);
    let thin = json!({"name": "thin", "kind": {"lvm_thin": {"host": host, "disks": ["a"]}}});
    let task = world.task();
    world.ok(Command::PoolCreate {
        pool,
        task,
        spec: from_value(thin).unwrap(),
    });
    world.ok(Command::PoolObserved {
        pool,
        host,
        report: Report::Ready,
    });
    world.done(SnapshotAct::Take, "first");
    world
}

#[test]
fn the_dry_run_names_open_tpm_state_behind_a_blocked_disk() {
    let world = &mut with_snapshot(world_at(5));
    let blocked = |world: &World| {
        let planned = plan(world, &spec("thin")).into_iter();
        Vec::from_iter(
            planned
                .filter(|it| it.blocker.is_some())
                .map(|it| it.object),
        )
    };
    assert_eq!(blocked(world), [ROOT.0]);
    let start = world.start(WEB);
    world.ok(start);
    world.ok(observed(WEB, world.vm(WEB).generation, VmReport::Running));
    assert_eq!(blocked(world), [ROOT.0, WEB.0]);
    world.ok(raise());
    assert_eq!(blocked(world), [ROOT.0]);
}

#[test]
fn snapshots_keep_a_volume_in_the_pool_unless_they_may_be_dropped() {
    let world = &mut with_snapshot(world());
    let mut spec = spec("thin");
    assert!(plan(world, &spec)[0].blocker.is_some());
    let command = request(world, OLD, spec.clone());
    let task = world.ok(command).outcome.task.unwrap();
    complete(world, SPARE);
    assert!(error(world, task).contains("snapshots: `first`"));

    spec.drop_snapshots = true;
    assert_eq!(plan(world, &spec)[0].dropped_snapshots, [name("first")]);
    let command = request(world, OLD, spec);
    let task = world.ok(command).outcome.task.unwrap();
    complete(world, ROOT);
    assert_eq!(world.state.task(task).unwrap().phase, TaskPhase::Running);
    world.ok(Command::VmSnapshotObserved {
        vm: WEB,
        task: world.vm(WEB).snapshots.work.as_ref().unwrap().task,
        report: hostd_state::Report::Ready,
        held: false,
    });
    assert_eq!(world.state.task(task).unwrap().phase, TaskPhase::Succeeded);
}

#[test]
fn a_volume_moves_while_the_evacuation_waits_for_another() {
    let world = &mut world();
    let start = world.start(WEB);
    world.ok(start);
    evacuate(world);
    report(world, SPARE, [Failed(fault(FaultCode::NoRoom)), CleanedUp]);
    complete(world, SPARE);
    assert!(world.state.volume(ROOT).unwrap().moving.is_none());
    world.ok(observed(WEB, 1, VmReport::Running));
    assert!(world.state.volume(ROOT).unwrap().moving.is_some());
}

#[test]
fn a_move_is_not_attributed_to_the_user_whose_command_unblocks_it() {
    let world = &mut world();
    let task = evacuate(world);
    let meta = Meta {
        by: Some(ANNA),
        ..Meta::host(world.at)
    };
    world.ok(Command::VolumeMoveCancel { volume: ROOT });
    let cleanup = Command::VolumeMoveObserved {
        volume: ROOT,
        task: world.child_tasks(task)[0],
        report: CleanedUp,
    };
    world.apply_with(meta, cleanup).unwrap();
    let next = world.state.volume(SPARE).unwrap().task.unwrap();
    let user = |task| world.state.task(task).unwrap().user.clone();
    assert_eq!(user(next), user(task));
}

#[test]
fn a_waiting_evacuation_does_not_scan_the_pool_after_each_command() {
    let world = &mut world();
    // These volumes never become ready.
    for number in 1000..1200 {
        let spec = json!({"name": format!("v{number}"), "size": 1, "pool": "old"});
        let task = world.task();
        world.ok(Command::VolumeCreate {
            volume: VolumeId(Uuid::from_u128(number)),
            task,
            host: HOST,
            spec: from_value(spec).unwrap(),
        });
    }
    let reads_per_command = |world: &mut World| {
        let (meta, state) = (Meta::host(world.at), &mut world.state);
        let command = Command::SyslogSet { settings: None };
        let before = state.records_read();
        for _ in 0..64 {
            let revision = state.revision() + 1;
            state.apply(revision, &meta, &command).unwrap();
        }
        (state.records_read() - before) / 64
    };
    let idle = reads_per_command(world);
    let task = evacuate(world);
    complete(world, ROOT);
    complete(world, SPARE);
    let waiting = reads_per_command(world);
    assert!(waiting < idle + 50, "{waiting} reads, {idle} when idle");
    assert_eq!(world.state.task(task).unwrap().phase, TaskPhase::Running);
}

#[test]
fn an_evacuation_and_its_moves_are_cancelled_as_tasks() {
    let world = &mut world();
    let parent = evacuate(world);
    let child = world.child_tasks(parent)[0];
    world.ok(Command::TaskCancel { task: child });
    report(world, ROOT, [CleanedUp]);
    world.assert_cancelled(child);
    world.ok(Command::TaskCancel { task: parent });
    world.assert_cancelled(parent);
    assert!(world.state.pool(OLD).unwrap().evacuation.is_none());
}

#[test]
fn a_snapshot_is_shown_as_dropped_until_its_deletion_starts() {
    let world = &mut with_snapshot(world());
    let mut spec = spec("thin");
    spec.drop_snapshots = true;
    let command = request(world, OLD, spec);
    world.ok(command);
    report(world, ROOT, [Starting(1), Synchronized(1)]);
    assert!(world.vm(WEB).snapshots.view()[0].dropped);
    report(world, ROOT, [CleanedUp]);
    assert!(!world.vm(WEB).snapshots.view()[0].dropped);
}

#[test]
fn a_pool_with_an_unknown_volume_is_not_called_empty() {
    let mut world = world();
    let unknown = crate::survey::list_unknown(&mut world, NEW);
    let plan = world
        .state
        .clone()
        .into_pool_evacuation_plan(NEW, &spec("old"));
    assert!(plan.unwrap().contents[0].blocker.is_some());
    let command = request(&mut world, NEW, spec("old"));
    let task = world.ok(command).outcome.task.unwrap();
    let TaskPhase::Failed { error } = &world.state.task(task).unwrap().phase else {
        panic!("the evacuation has not failed");
    };
    assert!(error.message.contains(&unknown), "{error}");
}

#[test]
fn new_disks_do_not_become_local_unasked_while_the_only_pool_is_evacuated() {
    let world = &mut world();
    let task = world.task();
    world.ok(Command::PoolDelete { pool: NEW, task });
    let kind = json!({"lvm_thin": {"host": "alpha", "disks": ["sdb"]}});
    let (pool, task) = (PoolId(Uuid::from_u128(81)), world.task());
    let create = from_value(json!({"name": "thin", "kind": kind})).unwrap();
    world.ok(Command::PoolCreate {
        pool,
        task,
        spec: create,
    });
    let (host, report) = (HOST, Report::Ready);
    world.ok(Command::PoolObserved { pool, host, report });
    let command = request(world, OLD, spec("thin"));
    world.ok(command);
    let refusal = world.state.default_pool(&mut None, &mut false).unwrap_err();
    assert!(refusal.to_string().contains("`old` is being evacuated"));
    world.state.default_pool(&mut None, &mut true).unwrap();
}
