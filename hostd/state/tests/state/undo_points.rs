//! A revert keeps the state that it replaces. Restores are in `backups/undo.rs`.

use api::ids::*;
use api::snapshots::{SnapshotState, UNDO_POINTS_MAX};
use api::tasks::TaskPhase;
use api::vms::*;
use api::{ErrorCode, FaultCode};
use hostd_state::jobs::schedules::ScheduleChange;
use hostd_state::records::Problem;
use hostd_state::records::vms::snapshots::SnapshotAct::{Delete, Revert, Take};
use hostd_state::transitions::edits::Edit;
use hostd_state::{Command, Meta, Refused, Report, VmReport};
use serde_json::{Value, from_value, json};
use uuid::Uuid;

use crate::common::*;

const LATER: VolumeId = VolumeId(Uuid::from_u128(80));
const DAY_MINUTES: u64 = 24 * 60;

/// `web` with these disks, and the snapshot `a`.
fn web(disks: &[&str]) -> World {
    let mut world = World::furnished();
    world.ok(raise());
    world.volume(ROOT, "root");
    world.volume(LATER, "later");
    let spec = VmCreate {
        disks: disks.iter().map(|it| disk(it)).collect(),
        ..vm_spec("web", 256)
    };
    world.ok(create(WEB, spec));
    world.done(Take, "a");
    world
}

/// Applies a command for a caller who lacks `destroy`.
pub(crate) fn as_operator(world: &mut World, command: Command) -> Result<(), Refused> {
    let mut meta = Meta::host(world.at);
    meta.restrictions.no_destroy = true;
    world.apply_with(meta, command).map(drop)
}

pub(crate) fn revert_with(world: &mut World, to: &str, spec: Value) -> Command {
    let (vm, task, name, spec) = (WEB, world.task(), name(to), from_value(spec).unwrap());
    let change = Box::new(Edit::SnapshotRevert {
        vm,
        task,
        name,
        spec,
    });
    Command::Edit { change }
}

/// The command that the daemon logs by default.
pub(crate) fn revert(world: &mut World, to: &str) -> Command {
    revert_with(world, to, json!({"hardware": true, "undo": true}))
}

/// The host's report on the present stage of the work.
pub(crate) fn report(world: &World, report: Report) -> Command {
    let work = world.vm(WEB).snapshots.work.as_ref().unwrap();
    Command::VmSnapshotObserved {
        vm: WEB,
        task: work.stage().task,
        report,
        held: false,
    }
}

pub(crate) fn finish(world: &mut World) {
    while world.vm(WEB).snapshots.work.is_some() {
        world.ok(report(world, Report::Ready));
    }
}

pub(crate) fn points(world: &World) -> Vec<String> {
    let all = world.vm(WEB).snapshots.view().into_iter();
    Vec::from_iter(all.filter(|it| it.undo).map(|it| it.name.to_string()))
}

/// Reverts, and returns the name of the undo point.
fn reverted(world: &mut World, to: &str) -> String {
    let command = revert(world, to);
    world.ok(command);
    finish(world);
    points(world).pop().unwrap()
}

fn chain(world: &World, volume: VolumeId) -> Vec<u32> {
    let files = &world.state.volume(volume).unwrap().files;
    files.chain(files.head())
}

fn disks(world: &World) -> Vec<VolumeId> {
    world.vm(WEB).disks.iter().map(|it| it.volume).collect()
}

pub(crate) fn expire_after(world: &mut World, minutes: u64) {
    world.pass(minutes);
    world.ok(ScheduleChange::Advance.into());
}

#[test]
fn a_revert_is_undone_and_redone_with_its_hardware() {
    let mut world = web(&["root"]);
    world.ok(patch(WEB, json!({"vcpus": 2})));
    let undo = reverted(&mut world, "a");
    assert_eq!((chain(&world, ROOT), world.vm(WEB).vcpus), (vec![3, 0], 1));
    let redo = reverted(&mut world, &undo);
    assert_eq!(
        (chain(&world, ROOT), world.vm(WEB).vcpus),
        (vec![5, 1, 0], 2)
    );
    reverted(&mut world, &redo);
    assert_eq!(
        (chain(&world, ROOT), world.vm(WEB).vcpus),
        (vec![7, 3, 0], 1)
    );
}

#[test]
fn a_running_vm_is_off_from_before_the_point_until_after_the_revert() {
    let mut world = web(&["root"]);
    let start = world.start(WEB);
    world.ok(start);
    let generation = world.vm(WEB).generation;
    world.ok(observed(WEB, generation, VmReport::Running));
    let command = revert(&mut world, "a");
    let task = world.ok(command).outcome.task.unwrap();
    assert_eq!(world.vm(WEB).phase, VmPhase::Stopping);
    world.ok(observed(WEB, generation, VmReport::Ended(VmExit::Stopped)));

    let taken = report(&world, Report::Ready);
    world.ok(taken.clone());
    // A repeated report must not count as the revert.
    world.ok(taken);
    assert_eq!(chain(&world, ROOT), [2, 1, 0]);
    assert_eq!(world.vm(WEB).phase, VmPhase::Stopped);
    assert_eq!(world.state.task(task).unwrap().phase, TaskPhase::Running);

    finish(&mut world);
    world.ok(observed(WEB, generation + 1, VmReport::Running));
    assert_eq!(world.state.task(task).unwrap().phase, TaskPhase::Succeeded);
    let point = world.vm(WEB).snapshots.view().pop().unwrap();
    assert_eq!(
        (point.undo, point.state),
        (true, SnapshotState::CrashConsistent)
    );
}

#[test]
fn a_failure_in_either_stage_keeps_the_present_data() {
    for stages_done in 0..2 {
        let mut world = web(&["root"]);
        let command = revert(&mut world, "a");
        let task = world.ok(command).outcome.task.unwrap();
        for _ in 0..stages_done {
            world.ok(report(&world, Report::Ready));
        }
        world.ok(report(&world, Report::Failed(fault(FaultCode::NoSpace))));
        let phase = &world.state.task(task).unwrap().phase;
        assert!(matches!(phase, TaskPhase::Failed { .. }));
        assert!(chain(&world, ROOT).ends_with(&[1, 0]));
        assert_eq!(points(&world).len(), stages_done);
        reverted(&mut world, "a");
    }
}

#[test]
fn the_point_keeps_a_detached_disk_that_the_revert_overwrites() {
    let mut world = web(&["root", "later"]);
    world.ok(patch(WEB, json!({"disks": [{"volume": "root"}]})));
    let undo = reverted(&mut world, "a");
    assert_eq!(
        (disks(&world), chain(&world, LATER)),
        (vec![ROOT, LATER], vec![3, 0])
    );
    reverted(&mut world, &undo);
    assert_eq!(
        (disks(&world), chain(&world, LATER)),
        (vec![ROOT], vec![5, 1, 0])
    );
}

#[test]
fn only_a_caller_with_destroy_gives_up_the_present_state_or_a_point() {
    let mut world = web(&["root"]);
    let plain = world.snapshot(Revert, "a");
    as_operator(&mut world, plain).unwrap();
    finish(&mut world);
    let point = points(&world).pop().unwrap();
    let expire = |seconds| {
        let (vm, name) = (WEB, name(&point));
        Command::from(ScheduleChange::Expire { vm, name, seconds })
    };
    as_operator(&mut world, expire(0)).unwrap();
    for command in [
        expire(60),
        revert_with(&mut world, "a", json!({"undo": false})),
        world.snapshot(Delete, &point),
    ] {
        let refused = as_operator(&mut world, command.clone()).unwrap_err();
        assert_eq!(refused.code, ErrorCode::Forbidden, "{refused}");
        world.ok(command);
        finish(&mut world);
    }
    assert_eq!(points(&world), [""; 0]);
}

#[test]
fn a_point_expires_and_frees_the_snapshot_that_was_deleted_beside_it() {
    let mut world = web(&["root"]);
    reverted(&mut world, "a");
    let delete = world.snapshot(Delete, "a");
    as_operator(&mut world, delete).unwrap();
    assert!(world.vm(WEB).snapshots.oldest().is_none());
    expire_after(&mut world, DAY_MINUTES - 5);
    assert_eq!(points(&world).len(), 1);

    expire_after(&mut world, 10);
    let take = world.snapshot(Take, "b");
    assert!(world.apply(take).unwrap_err().is_transient());
    finish(&mut world);
    assert!(world.vm(WEB).snapshots.taken.is_empty());
    assert_eq!(chain(&world, ROOT), [0]);
}

#[test]
fn at_the_limit_only_a_caller_with_destroy_displaces_the_oldest_point() {
    let mut world = web(&["root"]);
    for _ in 0..UNDO_POINTS_MAX {
        reverted(&mut world, "a");
    }
    world.done(Take, "b");
    let oldest = points(&world).remove(0);
    let command = revert(&mut world, "a");
    let refused = as_operator(&mut world, command).unwrap_err();
    assert!(
        refused.message.contains("limit of 32 undo points"),
        "{refused}"
    );
    assert!(
        refused.hint.contains(&format!("`{oldest}`")),
        "{}",
        refused.hint
    );
    for _ in 0..10 {
        reverted(&mut world, "a");
        assert_eq!(world.vm(WEB).snapshots.taken.len(), UNDO_POINTS_MAX + 2);
    }
    assert!(!points(&world).contains(&oldest));
}

#[test]
fn a_loop_that_takes_reverts_and_deletes_never_fills_the_chain() {
    let mut world = web(&["root"]);
    for _ in 0..40 {
        world.done(Take, "job");
        reverted(&mut world, "job");
        let delete = world.snapshot(Delete, "job");
        world.ok(delete);
        assert!(chain(&world, ROOT).len() < 14);
    }
}

#[test]
fn a_revert_that_can_keep_nothing_says_so_and_needs_consent_and_destroy() {
    let mut world = web(&["root"]);
    let (meta, command) = (Meta::host(world.at), revert(&mut world, "a"));
    let describe = |world: &World| {
        let preview = world.state.clone().preview_revert(&meta, WEB, &command);
        let mut effects = world.state.cost(&[(meta.clone(), command.clone())]).0;
        (preview.unwrap().irreversible, effects.remove(0))
    };
    let (irreversible, effect) = describe(&world);
    assert!(irreversible.is_none() && !effect.needs_consent);
    assert!(
        effect.message.ends_with("kept as an undo point"),
        "{effect:?}"
    );

    for number in 1..14 {
        world.done(Take, &format!("s{number}"));
    }
    let (irreversible, effect) = describe(&world);
    assert!(irreversible.unwrap().contains("in a chain"));
    assert!(effect.needs_consent && effect.message.contains("would be deleted"));
    let refused = as_operator(&mut world, command.clone()).unwrap_err();
    assert!(refused.message.contains("`destroy`") && refused.message.contains("in a chain"));
}

#[test]
fn below_level_8_the_preview_says_that_a_revert_is_final() {
    let mut world = World::with_web();
    world.ok(Command::LevelRaise { level: 7 });
    world.done(Take, "a");
    let (meta, command) = (Meta::host(world.at), world.snapshot(Revert, "a"));
    let preview = world.state.preview_revert(&meta, WEB, &command).unwrap();
    assert_eq!(
        preview.irreversible.unwrap(),
        "not all hosts support undo points"
    );
}
