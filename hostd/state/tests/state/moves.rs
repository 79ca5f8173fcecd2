//! Volume moves between pools.

use api::FaultCode;
use api::ids::{HostId, PoolId, TaskId, VolumeId};
use api::pools::{PoolCreate, PoolKind};
use api::tasks::TaskPhase;
use api::vms::{VmExit, VmUpdate};
use api::volumes::{Cloning, VolumeMove};
use hostd_state::apply::command::storage::StorageChange;
use hostd_state::records::space::{Measurement, Storage};
use hostd_state::records::vms::snapshots::SnapshotAct::{Revert, Take};
use hostd_state::transitions::moves::MoveReport::{
    self, CleanedUp, Starting, Synchronized, SynchronizedWithFirmware,
};
use hostd_state::{Command, Meta, Report, VmReport};
use serde_json::{from_value, json};
use uuid::Uuid;

use crate::common::*;

mod keys;

const NAS: PoolId = PoolId(Uuid::from_u128(78));
const THIN: PoolId = PoolId(Uuid::from_u128(790));
const OTHER: VolumeId = VolumeId(Uuid::from_u128(791));

/// Three hosts, a pool, and the stopped VM `web` with the local volume `root`.
fn world(tpm: bool) -> World {
    world_at(hostd_state::apply::level::LEVEL, tpm)
}

fn world_at(level: u32, tpm: bool) -> World {
    let mut world = World::furnished();
    world.ok(Command::LevelRaise { level });
    world.volume(ROOT, "root");
    let mut spec = vm_spec("web", 256);
    (spec.disks, spec.tpm) = (vec![disk("root")], Some(tpm));
    world.ok(create(WEB, spec));
    world.joined(HostId(Uuid::from_u128(76)), "beta");
    world.joined(HostId(Uuid::from_u128(77)), "gamma");
    let kind = PoolKind::Nfs {
        server: "nas.example".into(),
        export: "/vms".into(),
    };
    let (pool, task, name) = (NAS, world.task(), name("nas"));
    let spec = PoolCreate { name, kind };
    world.ok(Command::PoolCreate { pool, task, spec });
    let (host, report) = (HOST, Report::Ready);
    world.ok(Command::PoolObserved { pool, host, report });
    world
}

fn tell(world: &mut World, report: VmReport) {
    world.ok(observed(WEB, world.vm(WEB).generation, report));
}

fn run(world: &mut World) {
    let start = world.start(WEB);
    world.ok(start);
    tell(world, VmReport::Running);
}

fn request(world: &mut World, pool: Option<&str>) -> (Command, TaskId) {
    let (volume, task, pool) = (ROOT, world.task(), pool.map(by_name));
    let spec = VolumeMove {
        pool,
        drop_snapshots: false,
        ..Default::default()
    };
    (Command::VolumeMove { volume, task, spec }, task)
}

fn begin(world: &mut World, pool: Option<&str>) -> TaskId {
    let (command, task) = request(world, pool);
    world.ok(command);
    report(world, task, Starting(1));
    task
}

/// Applies a report and returns the volume's pool.
fn report(world: &mut World, task: TaskId, report: MoveReport) -> Option<PoolId> {
    let volume = ROOT;
    world.ok(Command::VolumeMoveObserved {
        volume,
        task,
        report,
    });
    world.state.volume(ROOT).unwrap().pool
}

fn complete(world: &mut World, pool: Option<&str>) {
    let task = begin(world, pool);
    report(world, task, Synchronized(1));
    report(world, task, CleanedUp);
    assert_eq!(world.state.task(task).unwrap().phase, TaskPhase::Succeeded);
}

#[test]
fn a_late_report_never_commits_an_outdated_copy() {
    let world = &mut world(false);
    run(world);
    let task = begin(world, Some("nas"));
    report(world, task, Starting(2));
    assert_eq!(report(world, task, Synchronized(1)), None);
    tell(world, VmReport::Ended(VmExit::GuestReset));
    assert_eq!(report(world, task, Synchronized(2)), None);
    tell(world, VmReport::Running);
    report(world, task, Starting(3));
    world.ok(Command::VolumeMoveCancel { volume: ROOT });
    assert_eq!(report(world, task, Synchronized(3)), None);
    let (again, _) = request(world, Some("nas"));
    assert!(world.refused(again).contains("second copy"));
    report(world, task, CleanedUp);

    let next = begin(world, Some("nas"));
    assert_eq!(report(world, task, Synchronized(1)), None);
    assert_eq!(report(world, next, Synchronized(1)), Some(NAS));
    assert_eq!(
        report(
            world,
            next,
            MoveReport::Failed(fault(FaultCode::parse("late")))
        ),
        Some(NAS)
    );
    world.refused(Command::VolumeMoveCancel { volume: ROOT });
}

#[test]
fn conflicting_changes_are_refused_during_a_move() {
    let world = &mut world(false);
    let (same, _) = request(world, None);
    assert!(world.refused(same).contains("already"));
    begin(world, Some("nas"));
    let (task, disks) = (world.task(), Some(vec![]));
    for command in [
        world.start(WEB),
        world.vm_delete(WEB),
        update(
            WEB,
            VmUpdate {
                disks,
                ..VmUpdate::default()
            },
        ),
        request(world, Some("nas")).0,
        Command::VolumeDelete { volume: ROOT, task },
        Command::PoolDelete { pool: NAS, task },
    ] {
        assert!(world.refused(command).contains("is being moved"));
    }
}

#[test]
fn a_running_vm_can_lose_its_lease_but_never_gains_one() {
    let world = &mut world(false);
    run(world);
    complete(world, Some("nas"));
    assert!(!world.vm(WEB).leased);
    tell(world, VmReport::Ended(VmExit::GuestReset));
    tell(world, VmReport::Running);
    assert!(world.vm(WEB).leased);
    complete(world, None);
    assert!(!world.vm(WEB).leased);
}

#[test]
fn open_tpm_state_moves_only_with_the_report_of_its_own_attempt() {
    let world = &mut world(true);
    run(world);
    complete(world, Some("nas"));
    let task = begin(world, Some("nas"));
    report(world, task, Starting(2));
    report(world, task, SynchronizedWithFirmware(1));
    tell(world, VmReport::Ended(VmExit::GuestReset));
    report(world, task, SynchronizedWithFirmware(2));
    assert_eq!(world.state.home_pool(world.vm(WEB)), None);
    tell(world, VmReport::Running);
    report(world, task, Starting(3));
    report(world, task, SynchronizedWithFirmware(3));
    assert_eq!(world.state.home_pool(world.vm(WEB)), Some(NAS));
}

#[test]
fn a_second_move_starts_after_the_cleanup_of_the_first() {
    for is_cancelled in [false, true] {
        let world = &mut with_layers();
        let (volume, task) = (OTHER, world.task());
        let spec = from_value(json!({"pool": "nas"})).unwrap();
        let observed = |report| Command::VolumeMoveObserved {
            volume,
            task,
            report,
        };
        world.ok(Command::VolumeMove { volume, task, spec });
        let second = begin(world, Some("nas"));
        world.ok(observed(Starting(1)));
        world.ok(match is_cancelled {
            true => Command::VolumeMoveCancel { volume },
            false => observed(Synchronized(1)),
        });
        report(world, second, Starting(1));
        assert_eq!(report(world, second, Synchronized(1)), None);
        world.ok(observed(CleanedUp));
        assert_eq!(world.vm(WEB).moving_volume, Some(ROOT));
        report(world, second, Starting(1));
        assert_eq!(report(world, second, Synchronized(1)), Some(NAS));
        report(world, second, CleanedUp);
        assert_eq!(world.vm(WEB).moving_volume, None);
    }
}

#[test]
fn at_level_5_open_tpm_state_stays_behind_until_the_vm_is_stopped() {
    let world = &mut world_at(5, true);
    run(world);
    complete(world, Some("nas"));
    assert_eq!(world.state.home_pool(world.vm(WEB)), None);
    assert!(world.state.roams(world.vm(WEB)).is_err());
    let (again, _) = request(world, Some("nas"));
    assert!(world.refused(again).contains("while the VM is stopped"));
    tell(world, VmReport::Ended(VmExit::GuestPowerOff));
    complete(world, Some("nas"));
    assert!(world.state.roams(world.vm(WEB)).is_ok());

    run(world);
    complete(world, None);
    assert_eq!(world.state.home_pool(world.vm(WEB)), Some(NAS));
    let task = world.task();
    assert!(
        world
            .refused(Command::PoolDelete { pool: NAS, task })
            .contains("TPM state")
    );
}

#[test]
fn a_suspended_vm_moves_with_its_files_and_cannot_resume_meanwhile() {
    let world = &mut world(true);
    run(world);
    let suspend = world.suspend(WEB);
    world.ok(suspend);
    tell(world, VmReport::Ended(VmExit::Suspended));
    let task = begin(world, Some("nas"));
    let resume = world.start(WEB);
    assert!(world.refused(resume).contains("is being moved"));
    assert_eq!(report(world, task, Synchronized(1)), Some(NAS));
    assert_eq!(world.state.home_pool(world.vm(WEB)), Some(NAS));
    assert_eq!(world.vm(WEB).state_on_disk(), Some(1));
}

#[test]
fn losing_the_host_or_recovering_the_cluster_ends_a_move() {
    for recovered in [false, true] {
        let world = &mut world(false);
        let task = begin(world, Some("nas"));
        if recovered {
            world.state.found(HOST, &Meta::host(world.at)).unwrap();
        } else {
            world.ok(Command::HostSilent { host: HOST });
        }
        assert_eq!(report(world, task, Synchronized(1)), None);
        assert!(matches!(
            world.state.task(task).unwrap().phase,
            TaskPhase::Failed { .. }
        ));
        assert_eq!(world.vm(WEB).moving_volume, None);
        // A recovered state must not remove either copy.
        assert_eq!(
            world.state.volume(ROOT).unwrap().moving.is_none(),
            recovered
        );
    }
}

/// A running VM with the linked clone `root`, a second disk and two branches of snapshots.
fn with_layers() -> World {
    let mut world = World::furnished();
    world.ok(raise());
    let mut linked = world.volume_create(ROOT, "root", 64);
    if let Command::VolumeCreate { spec, .. } = &mut linked {
        (spec.from_image, spec.cloning) = (Some(by_name("debian")), Cloning::Linked);
    }
    world.ok(linked);
    let (volume, report) = (ROOT, Report::Ready);
    world.ok(Command::VolumeObserved { volume, report });
    world.volume(OTHER, "other");
    let nfs = json!({"nfs": {"server": "nas.example", "export": "/vms"}});
    let lvm = json!({"lvm_thin": {"host": HOST, "disks": ["a"]}});
    for (pool, text, kind) in [(NAS, "nas", nfs), (THIN, "thin", lvm)] {
        let spec = from_value(json!({"name": text, "kind": kind})).unwrap();
        let (task, host, report) = (world.task(), HOST, Report::Ready);
        world.ok(Command::PoolCreate { pool, task, spec });
        world.ok(Command::PoolObserved { pool, host, report });
    }
    let mut spec = vm_spec("web", 256);
    spec.disks = vec![disk("root"), disk("other")];
    world.ok(create(WEB, spec));
    for (act, text) in [(Take, "a"), (Take, "b"), (Revert, "a")] {
        world.done(act, text);
    }
    run(&mut world);
    world
}

fn begin_dropping(world: &mut World, pool: &str) -> TaskId {
    let (volume, task) = (ROOT, world.task());
    let spec = from_value(json!({"pool": pool, "drop_snapshots": true})).unwrap();
    world.ok(Command::VolumeMove { volume, task, spec });
    report(world, task, Starting(1));
    task
}

#[test]
fn a_linked_clone_needs_space_for_its_snapshots_and_its_base() {
    let world = &mut with_layers();
    let own_bytes = 100 << 20;
    for (storage, used) in [
        (Storage::Local(HOST), vec![(ROOT, own_bytes)]),
        (Storage::Pool(NAS), Vec::new()),
    ] {
        let measurement = Some(Measurement {
            total_bytes: 1 << 40,
            free_bytes: own_bytes,
            ..Measurement::default()
        });
        let change = StorageChange::Measured {
            overlays: Vec::new(),
            storage,
            measurement,
            used,
        };
        world.ok(Command::Storage { change });
    }
    let (command, _) = request(world, Some("nas"));
    assert!(world.refused(command).contains("pool `nas` has"));
}

#[test]
fn snapshots_that_can_move_are_never_dropped() {
    let world = &mut with_layers();
    let before = world.vm(WEB).snapshots.clone();
    let task = begin_dropping(world, "nas");
    report(world, task, Synchronized(1));
    assert_eq!(report(world, task, CleanedUp), Some(NAS));
    assert_eq!(world.vm(WEB).snapshots, before);
    assert_eq!(world.state.volume(ROOT).unwrap().linked_to(), None);
    let view = world.state.volume_view(world.state.volume(ROOT).unwrap());
    assert_eq!((view.cloning, view.flattened), (Cloning::Linked, true));
}

#[test]
fn snapshots_are_dropped_only_on_request_and_only_by_the_commit() {
    let world = &mut with_layers();
    let before = world.vm(WEB).snapshots.clone();
    let (command, task) = request(world, Some("thin"));
    let spec = from_value(json!({"pool": "thin"})).unwrap();
    let (copy, meta) = (world.state.clone(), Meta::host(api::units::Millis(0)));
    let preview = copy.preview_move(&meta, ROOT, task, spec).unwrap();
    assert_eq!(preview.snapshots_to_drop, [name("a"), name("b")]);
    assert!(preview.becomes_full_copy);
    assert!(world.refused(command).contains("snapshots: `a`, `b`"));

    let task = begin_dropping(world, "thin");
    world.ok(Command::VolumeMoveCancel { volume: ROOT });
    report(world, task, CleanedUp);
    assert_eq!(world.vm(WEB).snapshots, before);
    assert!(world.state.volume(ROOT).unwrap().linked_to().is_some());

    let task = begin_dropping(world, "thin");
    assert_eq!(report(world, task, Synchronized(1)), Some(THIN));
    let volume = world.state.volume(ROOT).unwrap();
    assert!(volume.files.is_one() && volume.linked_to().is_none());
    let snapshots = &world.vm(WEB).snapshots;
    assert!(snapshots.work.is_none() && snapshots.taken.iter().all(|it| it.deleting));
    report(world, task, CleanedUp);
    for text in ["b", "a"] {
        let work = world.vm(WEB).snapshots.work.clone().unwrap();
        assert_eq!(work.name, name(text));
        world.ok(Command::VmSnapshotObserved {
            vm: WEB,
            task: work.task,
            report: Report::Ready,
            held: false,
        });
    }
    assert!(world.vm(WEB).snapshots.taken.is_empty());
    assert!(world.state.volume(OTHER).unwrap().files.is_one());
}

#[test]
fn a_cancelled_move_ends_when_the_next_one_can_begin() {
    let mut world = world(false);
    let task = begin(&mut world, Some("nas"));
    world.ok(Command::VolumeMoveCancel { volume: ROOT });
    assert!(world.state.task(task).unwrap().cancelling);
    report(&mut world, task, CleanedUp);
    assert!(
        world
            .state
            .task_view(world.state.task(task).unwrap())
            .cancelled
    );

    // An unreachable host does not hold the cancellation up.
    let task = begin(&mut world, Some("nas"));
    world.ok(Command::TaskCancel { task });
    world.ok(Command::HostSilent { host: HOST });
    world.assert_cancelled(task);
}
