//! A restore in place keeps the state that it replaces.

use api::{ErrorCode, FaultCode};
use serde_json::{from_value, json};

use super::*;
use crate::undo_points::{self, as_operator, expire_after, finish, points, revert};

fn keeping(delete_replaced: bool) -> VmRestore {
    VmRestore {
        undo: Some(true),
        delete_replaced,
        ..in_place()
    }
}

fn restored(delete_replaced: bool) -> World {
    let (mut world, backup) = backed_up();
    begin_restore(&mut world, backup, keeping(delete_replaced));
    // The restore must not overwrite the firmware state before the point has it.
    assert!(world.state.next_backup_job(HOST).is_none());
    finish(&mut world);
    let job = commit(&mut world);
    succeed(&mut world, &job);
    assert_eq!(world.vm(WEB).disks[0].volume, NEW_VOLUME);
    world
}

/// A backed-up VM whose TPM has been used.
fn with_tpm() -> (World, BackupId) {
    let (mut world, backup) = backed_up();
    world.ok(patch(WEB, json!({"tpm": true})));
    let start = world.start(WEB);
    world.ok(start);
    let ended = hostd_state::VmReport::Ended(VmExit::GuestPowerOff);
    world.ok(observed(WEB, world.vm(WEB).generation, ended));
    (world, backup)
}

#[test]
fn undoing_a_restore_returns_the_replaced_volume_also_from_the_trash() {
    for deletes in [false, true] {
        let mut world = restored(deletes);
        assert_eq!(world.state.trash_entry(DATA.0).is_some(), deletes);
        let point = points(&world).remove(0);
        let command = revert(&mut world, &point);
        as_operator(&mut world, command).unwrap();
        finish(&mut world);
        assert_eq!(world.vm(WEB).disks[0].volume, DATA);
        assert!(!world.state.is_trashed(DATA.0));
        assert_eq!(world.state.volume(DATA).unwrap().name.as_str(), "data");
    }
}

#[test]
fn the_point_names_itself_while_it_keeps_the_replaced_volume() {
    let mut world = restored(false);
    let adopt = create(DB, three::on_disks("db", &["data-replaced"]));
    assert_refused(&mut world, adopt.clone(), "undo point `undo-1` of VM `web`");
    expire_after(&mut world, 24 * 60 + 5);
    finish(&mut world);
    world.ok(adopt);
}

#[test]
fn a_replaced_volume_can_be_deleted_but_not_purged_before_its_point() {
    let mut world = restored(false);
    let object = json!({"kind": "volume", "id": DATA});
    let delete = json!({"delete": {"object": object, "volumes": false, "task": world.task()}});
    let change = from_value(delete).unwrap();
    as_operator(&mut world, Command::Trash { change }).unwrap();
    let purge = json!({"purge": {"ids": [DATA], "task": world.task()}});
    let change = from_value(purge).unwrap();
    world.ok(Command::Trash { change });
    let held = world.state.trash_view(DATA.0).unwrap().held.unwrap();
    assert!(held.contains("undo point `undo-1`"), "{held}");
    assert_eq!(volume_phase(&world, DATA), VolumePhase::Ready);
}

#[test]
fn a_failed_restore_leaves_no_point() {
    let (mut world, backup) = backed_up();
    begin_restore(&mut world, backup, keeping(true));
    finish(&mut world);
    fail(&mut world, FaultCode::Unavailable);
    finish(&mut world);
    assert!(world.vm(WEB).snapshots.taken.is_empty());
    assert!(!world.state.is_trashed(DATA.0));
}

#[test]
fn damaged_disks_stop_a_restore_only_if_it_would_lose_a_tpm() {
    for ((mut world, backup), proceeds) in [(backed_up(), true), (with_tpm(), false)] {
        begin_restore(&mut world, backup, keeping(false));
        world.ok(undo_points::report(
            &world,
            Report::Failed(fault(FaultCode::parse("io"))),
        ));
        assert_eq!(world.state.next_backup_job(HOST).is_some(), proceeds);
    }
}

#[test]
fn overwriting_a_tpm_without_a_point_requires_destroy() {
    let (mut world, backup) = with_tpm();
    let spec = VmRestore {
        undo: Some(false),
        ..in_place()
    };
    let command = restore(&mut world, backup, spec);
    let refused = as_operator(&mut world, command.clone()).unwrap_err();
    assert_eq!(refused.code, ErrorCode::Forbidden);
    world.ok(command);
    assert!(world.vm(WEB).snapshots.work.is_none());
}

#[test]
fn the_point_keeps_a_replaced_tpm_for_as_long_as_the_trash_keeps_the_volume() {
    let (mut world, backup) = with_tpm();
    begin_restore(&mut world, backup, keeping(true));
    finish(&mut world);
    let job = commit(&mut world);
    world.pass(60);
    succeed(&mut world, &job);
    expire_after(&mut world, 7 * 24 * 60 - 5);
    finish(&mut world);
    assert_eq!(points(&world).len(), 1);
    expire_after(&mut world, 10);
    finish(&mut world);
    assert!(points(&world).is_empty());
}
