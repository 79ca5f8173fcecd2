//! Adding and replacing the disks of LVM pools.

use api::FaultCode;
use api::ids::{PoolDiskId, PoolId, TaskId};
use api::pools::PoolKind;
use api::tasks::TaskPhase;
use api::units::Percent;
use hostd_state::apply::level;
use hostd_state::records::pools::{AddedDisk, DiskChange};
use hostd_state::transitions::pools::lvm::{DiskProgress, LvmChange};
use hostd_state::{Command, Meta, Report};
use serde_json::{from_value, json};
use uuid::Uuid;

use crate::common::*;

const MIRROR: PoolId = PoolId(Uuid::from_u128(71));
const PLAIN: PoolId = PoolId(Uuid::from_u128(72));
const TASK: TaskId = TaskId(Uuid::from_u128(73));

fn create_pool(world: &mut World, pool: PoolId, text: &str, disks: &[&str]) -> Command {
    let mirrored = disks.len() == 2;
    let lvm = json!({"host": "alpha", "disks": disks, "mirrored": mirrored, "erase": disks});
    let spec = from_value(json!({"name": text, "kind": {"lvm_thin": lvm}})).unwrap();
    let task = world.task();
    Command::PoolCreate { pool, task, spec }
}

/// A mirror on the disks `a` and `b`, and a plain pool on `p`.
fn world() -> World {
    let mut world = World::furnished();
    world.ok(raise());
    for (pool, text, disks) in [
        (MIRROR, "mirror", &["a", "b"][..]),
        (PLAIN, "plain", &["p"][..]),
    ] {
        let command = create_pool(&mut world, pool, text, disks);
        world.ok(command);
        let (host, report) = (HOST, Report::Ready);
        world.ok(Command::PoolObserved { pool, host, report });
    }
    world
}

fn request(pool: PoolId, add: &[&str], replace: Option<&str>) -> Command {
    let added = |disk: &&str| AddedDisk {
        id: PoolDiskId(Uuid::from_u128(74)),
        host: by_name("alpha"),
        disk: (*disk).to_owned(),
        erase: false,
    };
    let change = LvmChange::Disks(DiskChange {
        task: TASK,
        add: add.iter().map(added).collect(),
        replace: replace.map(str::to_owned),
    });
    change.command(pool)
}

fn progressed(pool: PoolId, task: TaskId, progress: DiskProgress) -> Command {
    let change = LvmChange::Observed { task, progress };
    change.command(pool)
}

/// The disks in the pool's settings.
fn members(world: &World, pool: PoolId) -> String {
    match &world.state.pool(pool).unwrap().kind {
        PoolKind::LvmThin(lvm) => lvm.disks.join(","),
        other => panic!("{other:?}"),
    }
}

fn task_phase(world: &World) -> &TaskPhase {
    &world.state.task(TASK).unwrap().phase
}

#[test]
fn a_change_reserves_its_disks_and_takes_effect_when_the_host_has_finished() {
    let mut world = world();
    let command = request(PLAIN, &["d", "c"], None);
    assert_eq!(level::needs(&Meta::host(world.at), &command), Some(4));
    world.ok(command);
    let rival = create_pool(&mut world, PoolId(Uuid::from_u128(75)), "rival", &["c"]);
    assert!(world.refused(rival).contains("pool `plain` already uses"));
    let rival = world.refused(request(MIRROR, &["c"], Some("a")));
    assert!(rival.contains("belongs to pool `plain`"), "{rival}");
    let second = world.refused(request(PLAIN, &["e"], None));
    assert!(second.contains("are being changed"), "{second}");

    world.ok(progressed(PLAIN, TASK, DiskProgress::Running(Percent(40))));
    let earlier = world.task();
    world.ok(progressed(PLAIN, earlier, DiskProgress::Done));
    assert_eq!(world.state.task(TASK).unwrap().progress, Percent(40));
    assert_eq!(members(&world, PLAIN), "p");
    assert_eq!(
        world.state.pool(PLAIN).unwrap().lvm_disks(),
        ["p", "d", "c"]
    );

    for _ in 0..2 {
        world.ok(progressed(PLAIN, TASK, DiskProgress::Done));
        assert_eq!(members(&world, PLAIN), "c,d,p");
    }
    assert_eq!(*task_phase(&world), TaskPhase::Succeeded);
}

#[test]
fn a_failed_replacement_keeps_the_disks_that_hold_the_data() {
    for (progress, expected) in [
        (DiskProgress::Refused(fault(FaultCode::Invalid)), "a,b"),
        (DiskProgress::Incomplete(fault(FaultCode::NotReady)), "b,c"),
    ] {
        let mut world = world();
        world.ok(request(MIRROR, &["c"], Some("a")));
        world.ok(progressed(MIRROR, TASK, progress));
        assert!(matches!(task_phase(&world), TaskPhase::Failed { .. }));
        assert_eq!(members(&world, MIRROR), expected);
        let reserved = world.state.pool(MIRROR).unwrap().lvm_disks();
        assert_eq!(reserved.join(","), expected);
    }
}

#[test]
fn impossible_changes_are_refused_with_their_cause() {
    let mut world = world();
    for (command, cause) in [
        (request(PLAIN, &[], None), "names no disk"),
        (request(PLAIN, &["c", "c"], None), "named twice"),
        (request(PLAIN, &["c d"], None), "invalid disk ID"),
        (request(PLAIN, &["a"], None), "belongs to pool `mirror`"),
        (request(PLAIN, &["c"], Some("p")), "only a mirrored pool"),
        (request(MIRROR, &["c", "d"], None), "replace both disks"),
        (request(MIRROR, &["c"], Some("p")), "has no disk `p`"),
        (request(MIRROR, &["c", "d"], Some("a")), "exactly one disk"),
        (
            request(MIRROR, &["b"], Some("a")),
            "belongs to pool `mirror`",
        ),
    ] {
        let refusal = world.refused(command);
        assert!(refusal.contains(cause), "{refusal}");
    }
}

#[test]
fn deleting_the_pool_ends_the_change_and_releases_the_new_disk_too() {
    let mut world = world();
    world.ok(request(MIRROR, &["c"], Some("a")));
    let task = world.task();
    world.ok(Command::PoolDelete { pool: MIRROR, task });
    assert!(matches!(task_phase(&world), TaskPhase::Failed { .. }));
    assert_eq!(members(&world, MIRROR), "a,b,c");
}

#[test]
fn a_recovery_withdraws_consent_and_delays_deletions() {
    let (mut world, new) = (world(), PoolId(Uuid::from_u128(75)));
    let command = create_pool(&mut world, new, "new", &["n"]);
    world.ok(command);
    let (pool, task) = (PLAIN, world.task());
    world.ok(Command::PoolDelete { pool, task });
    let (task, image) = (world.task(), world.state.images().next().unwrap().id);
    world.ok(Command::ImageDelete { image, task });
    world.state.found(HOST, &Meta::host(world.at)).unwrap();
    let kind = &world.state.pool(new).unwrap().kind;
    assert!(matches!(kind, PoolKind::LvmThin(it) if it.erase.is_empty()));
    let ids = [PLAIN.0, image.0, MIRROR.0];
    assert_eq!(
        ids.map(|it| world.state.delays_deletion(it)),
        [true, true, false]
    );
    world.ok(Command::RestoreConfirm);
    assert_eq!(ids.map(|it| world.state.delays_deletion(it)), [false; 3]);
}
