//! LVM volumes migrate to an LVM pool of the destination, and have one current copy at any time.

use api::ids::{HostId, PoolId, TaskId, VolumeId};
use api::migration::{EvacuationMethod, MigrationProgress};
use api::pools::PoolStatus;
use api::units::Millis;
use hostd_state::apply::command::storage::StorageChange;
use hostd_state::apply::snapshot;
use hostd_state::records::space::Storage;
use hostd_state::records::vms::snapshots::SnapshotAct;
use hostd_state::rules::vms::migration::Duty;
use hostd_state::transitions::vms::migration::MigrationReport;
use hostd_state::{Command, Meta, Report};
use serde_json::{Value, from_value, json};
use uuid::Uuid;

use crate::common::three::{self, BETA, GAMMA, on_disks, runs};
use crate::common::*;

const FAST: PoolId = PoolId(Uuid::from_u128(80));
const SMALL: PoolId = PoolId(Uuid::from_u128(81));
const LARGE: PoolId = PoolId(Uuid::from_u128(82));
const THIN: VolumeId = VolumeId(Uuid::from_u128(83));

/// Alpha has pool `fast` with volume `thin`, beta has `small` and `large`, and gamma has no pool.
fn world(is_source_mirrored: bool) -> World {
    let mut world = three::world();
    world.ok(raise());
    for (pool, text, host, mirrored, mib) in [
        (FAST, "fast", HOST, is_source_mirrored, 1024_u64),
        (SMALL, "small", BETA, false, 256),
        (LARGE, "large", BETA, false, 512),
    ] {
        let disks = [format!("{text}-1"), format!("{text}-2")];
        let lvm = json!({"host": host, "disks": disks, "mirrored": mirrored});
        let spec = from_value(json!({"name": text, "kind": {"lvm_thin": lvm}})).unwrap();
        let task = world.task();
        world.ok(Command::PoolCreate { pool, task, spec });
        for host in [HOST, BETA, GAMMA] {
            let report = Report::Ready;
            world.ok(Command::PoolObserved { pool, host, report });
        }
        let status = PoolStatus {
            total_bytes: mib << 20,
            ..PoolStatus::default()
        };
        world.ok(Command::PoolMeasured { pool, status });
    }
    let mut create = world.volume_create(THIN, "thin", 400);
    if let Command::VolumeCreate { spec, .. } = &mut create {
        spec.pool = Some(by_name("fast"));
    }
    world.ok(create);
    world.ok(Command::VolumeObserved {
        volume: THIN,
        report: Report::Ready,
    });
    world
}

fn running(is_source_mirrored: bool) -> World {
    let mut world = world(is_source_mirrored);
    runs(&mut world, WEB, on_disks("web", &["thin", "data", "root"]));
    world
}

fn migrate(world: &mut World, spec: Value) -> Command {
    let (vm, task, spec) = (WEB, world.task(), from_value(spec).unwrap());
    Command::VmMigrate { vm, task, spec }
}

fn start(world: &mut World, spec: Value) -> TaskId {
    let command = migrate(world, spec);
    let task = world.ok(command).outcome.task.unwrap();
    report(world, task, MigrationReport::Vacant);
    task
}

#[track_caller]
fn assert_refused(world: &mut World, spec: Value, cause: &str) {
    let command = migrate(world, spec);
    let refusal = world.refused(command);
    assert!(refusal.contains(cause), "{refusal}");
}

/// Applies a report after a reload of the state.
fn report(world: &mut World, task: TaskId, report: MigrationReport) {
    world.state = snapshot::decode(&snapshot::encode(&world.state).unwrap()).unwrap();
    let vm = WEB;
    world.ok(Command::VmMigrationObserved { vm, task, report });
}

fn resumed() -> MigrationReport {
    MigrationReport::Resumed {
        progress: MigrationProgress::default(),
        total_ms: 900,
        downtime_ms: 12,
    }
}

fn place(world: &World) -> (HostId, Option<PoolId>) {
    let volume = world.state.volume(THIN).unwrap();
    (volume.host, volume.pool)
}

fn stale(world: &World, host: HostId) -> Vec<(VolumeId, PoolId)> {
    let copies = world.vm(WEB).migrations.stale_copies.get(&host);
    copies.into_iter().flatten().copied().collect()
}

#[test]
fn the_switch_over_changes_the_pool_and_the_source_removes_its_copy() {
    let mut world = running(false);
    let plan = world.state.migration_plan(world.vm(WEB));
    assert_eq!(plan.local_volumes, [name("data"), name("thin")]);
    let pools: Vec<_> = plan.hosts.into_iter().filter_map(|it| it.pool).collect();
    assert_eq!(pools, [name("large")]);

    let task = start(&mut world, json!({}));
    assert_eq!(place(&world), (HOST, Some(FAST)));
    assert_eq!(world.state.incoming_pool(THIN), Some(LARGE));
    let counted = world.state.volumes_counted_in(Storage::Pool(LARGE));
    assert_eq!(Vec::from_iter(counted), [THIN]);
    for pool in [FAST, LARGE] {
        assert!(!world.state.may_remove_copy(THIN, pool));
    }
    let delete = Command::PoolDelete {
        pool: LARGE,
        task: world.task(),
    };
    assert!(world.refused(delete).contains("is migrating to the pool"));

    report(&mut world, task, MigrationReport::Received);
    assert_eq!(place(&world), (BETA, Some(LARGE)));
    assert_eq!(world.state.migration_duty(WEB, HOST), None);
    report(&mut world, task, resumed());
    let duty = world.state.migration_duty(WEB, HOST);
    assert_eq!(duty, Some(Duty::CleanUp(task)));
    assert_eq!(stale(&world, HOST), [(THIN, FAST)]);
    assert!(world.state.may_remove_copy(THIN, FAST));
    assert!(!world.state.may_remove_copy(THIN, LARGE));
    report(&mut world, task, MigrationReport::CleanedUp);
    assert!(world.vm(WEB).migrations.stale_copies.is_empty());
}

#[test]
fn an_interrupted_migration_leaves_only_the_destinations_copy_to_remove() {
    let rebooted = |host| Command::HostBooted {
        host,
        boot_id: "again".into(),
    };
    for interruption in [
        Command::VmMigrateCancel { vm: WEB },
        Command::HostSilent { host: BETA },
        Command::HostSilent { host: HOST },
        rebooted(BETA),
        rebooted(HOST),
    ] {
        let mut world = running(false);
        let task = start(&mut world, json!({"pool": "small"}));
        world.ok(interruption);
        report(&mut world, task, MigrationReport::Received);
        assert_eq!(place(&world), (HOST, Some(FAST)));
        assert_eq!(stale(&world, BETA), [(THIN, SMALL)]);
        assert!(stale(&world, HOST).is_empty());
        assert!(world.state.may_remove_copy(THIN, SMALL));
    }
}

#[test]
fn a_late_clean_up_forgets_no_copy_and_a_recovered_cluster_removes_none() {
    let mut world = running(false);
    let tasks = ["small", "large"].map(|pool| {
        let task = start(&mut world, json!({"pool": pool}));
        world.ok(Command::VmMigrateCancel { vm: WEB });
        task
    });
    report(&mut world, tasks[0], MigrationReport::CleanedUp);
    assert_eq!(stale(&world, BETA), [(THIN, SMALL), (THIN, LARGE)]);
    world.state.found(HOST, &Meta::host(Millis(1))).unwrap();
    assert!(world.vm(WEB).migrations.stale_copies.is_empty());
}

#[test]
fn unsuitable_destinations_are_refused_with_their_cause() {
    let mut world = running(false);
    let change = StorageChange::Measured {
        overlays: Vec::new(),
        storage: Storage::Pool(FAST),
        measurement: None,
        used: vec![(THIN, 300 << 20)],
    };
    world.ok(Command::Storage { change });
    for (spec, cause) in [
        (json!({"to": "gamma"}), "host `gamma` has no LVM pool"),
        (json!({"pool": "small"}), "pool `small` has 256 MiB free"),
        (json!({"pool": "nas"}), "not an LVM pool of another host"),
        (json!({"pool": "fast"}), "not an LVM pool of another host"),
        (json!({"to": "gamma", "pool": "large"}), "does not have"),
    ] {
        assert_refused(&mut world, spec, cause);
    }

    let mut world = running(true);
    assert_refused(&mut world, json!({"to": "beta"}), "no mirrored LVM pool");
    start(&mut world, json!({"pool": "large"}));
}

#[test]
fn snapshots_and_a_needless_pool_are_refused() {
    let mut plain = world(false);
    runs(&mut plain, WEB, on_disks("web", &["data"]));
    let cause = "no volume in an LVM pool";
    assert_refused(&mut plain, json!({"pool": "large"}), cause);

    let mut world = world(false);
    runs(&mut world, WEB, on_disks("web", &["thin"]));
    world.done(SnapshotAct::Take, "first");
    assert_refused(&mut world, json!({}), "has LVM snapshots");
}

#[test]
fn a_stopped_vm_moves_to_the_named_pool() {
    let mut world = world(false);
    world.ok(create(WEB, on_disks("web", &["thin"])));
    let (vm, host, spec) = (WEB, HOST, from_value(json!({"pool": "small"})).unwrap());
    let moved = world.ok(Command::VmMove { vm, host, spec });
    assert_eq!(place(&world), (HOST, Some(FAST)));
    let task = moved.outcome.task.unwrap();
    report(&mut world, task, MigrationReport::Received);
    assert_eq!(place(&world), (BETA, Some(SMALL)));
    assert_eq!(world.vm(WEB).host, BETA);
    assert_eq!(stale(&world, HOST), [(THIN, FAST)]);
}

#[test]
fn a_stopped_vm_drops_its_snapshots_only_on_request() {
    let mut world = world(false);
    world.ok(create(WEB, on_disks("web", &["thin"])));
    world.done(SnapshotAct::Take, "first");
    let request = |drops: bool| Command::VmMove {
        vm: WEB,
        host: HOST,
        spec: from_value(json!({"drop_snapshots": drops})).unwrap(),
    };
    assert!(world.refused(request(false)).contains("has LVM snapshots"));
    let task = world.ok(request(true)).outcome.task.unwrap();
    assert!(!world.vm(WEB).snapshots.taken[0].deleting);
    report(&mut world, task, MigrationReport::Received);
    assert_eq!(world.vm(WEB).host, BETA);
    let work = world.vm(WEB).snapshots.work.as_ref().unwrap();
    assert_eq!(work.act, SnapshotAct::Delete);
}

#[test]
fn only_a_caller_who_may_destroy_drops_an_undo_point() {
    let world = &mut world(false);
    world.ok(create(WEB, on_disks("web", &["thin"])));
    world.done(SnapshotAct::Take, "first");
    let revert = crate::undo_points::revert(world, "first");
    world.ok(revert);
    crate::undo_points::finish(world);
    let spec = json!({"drop_snapshots": true});
    let cold = Command::VmMove {
        vm: WEB,
        host: HOST,
        spec: from_value(spec.clone()).unwrap(),
    };
    for command in [migrate(world, spec), cold.clone()] {
        crate::destroy::assert_needs_destroy(world, command);
    }
    world.ok(cold);
}

#[test]
fn maintenance_mode_evacuates_to_a_host_with_an_lvm_pool() {
    let mut world = running(false);
    let plan = world.state.clone().into_evacuation_plan(HOST).unwrap().vms;
    assert_eq!(plan[0].method, EvacuationMethod::Live);
    assert_eq!(plan[0].to, Some(name("beta")));
    world.ok(Command::HostMaintenance {
        host: HOST,
        on: true,
    });
    let active = world.vm(WEB).migrations.active.unwrap();
    assert_eq!((active.to, active.pool), (BETA, Some(LARGE)));
}

#[test]
fn only_the_switch_over_drops_snapshots() {
    let mut world = running(false);
    world.done(SnapshotAct::Take, "first");
    let before = world.vm(WEB).snapshots.clone();
    let plan = world.state.migration_plan(world.vm(WEB));
    let other = plan.without_snapshots.unwrap();
    assert_eq!((plan.to, other.to), (None, Some(name("beta"))));
    assert_eq!(other.snapshots_to_drop, [name("first")]);

    let spec = json!({"to": "gamma", "drop_snapshots": true});
    assert_refused(&mut world, spec, "no LVM pool");
    let task = start(&mut world, json!({"drop_snapshots": true}));
    world.ok(Command::VmMigrateCancel { vm: WEB });
    report(&mut world, task, MigrationReport::CleanedUp);
    assert_eq!(world.vm(WEB).snapshots, before);

    let task = start(&mut world, json!({"drop_snapshots": true}));
    report(&mut world, task, MigrationReport::Received);
    assert_eq!(place(&world), (BETA, Some(LARGE)));
    let snapshot = &world.vm(WEB).snapshots.taken[0];
    assert!(snapshot.deleting && snapshot.disks.iter().all(|it| it.volume != THIN));
    report(&mut world, task, resumed());
    let work = world.vm(WEB).snapshots.work.as_ref().unwrap();
    assert_eq!(work.act, SnapshotAct::Delete);
}

#[test]
fn a_plain_volume_does_not_migrate_into_a_pool_that_requires_encryption() {
    let mut world = running(false);
    world.ok(crate::encryption::import(&[1]));
    let change = from_value(json!({"pool_policy": {"pool": LARGE, "required": true}})).unwrap();
    world.ok(Command::Encryption { change });
    assert_refused(&mut world, json!({"pool": "large"}), "requires encryption");
}

#[test]
fn an_unchecked_destination_removes_nothing() {
    let mut world = running(false);
    let command = migrate(&mut world, json!({}));
    world.ok(command);
    let copies = world.state.unchecked_copies(WEB).unwrap();
    assert!(copies.contains(&(Some(LARGE), THIN)) && copies.iter().any(|it| it.0.is_none()));
    world.ok(Command::VmMigrateCancel { vm: WEB });
    assert_eq!(world.state.migration_duty(WEB, BETA), None);
    assert!(stale(&world, BETA).is_empty());
}
