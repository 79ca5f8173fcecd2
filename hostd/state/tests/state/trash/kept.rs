//! The volumes that a deleted VM has kept behave like detached ones.

use api::volumes::{VolumeMove, VolumeUpdate};
use hostd_state::jobs::exports::Subject;
use hostd_state::records::{Problem, Reason};
use hostd_state::transitions::moves::MoveReport;

use super::*;
use crate::undo_points;

fn taker() -> Command {
    let mut spec = three::on_disks("db", &["root"]);
    spec.host = None;
    create(DB, spec)
}

fn merge(world: &mut World) -> Command {
    let task = world.task();
    TrashChange::Merge { vm: WEB, task }.into()
}

fn disks(world: &World, vm: VmId) -> Vec<VolumeId> {
    world.vm(vm).disks.iter().map(|it| it.volume).collect()
}

#[test]
fn a_kept_volume_looks_detached_and_can_grow_move_and_be_exported() {
    let world = &mut world();
    world.done(Take, "a");
    delete(world, Vm, WEB.0);
    let view = world.state.volume_view(world.state.volume(ROOT).unwrap());
    assert_eq!((view.attached_to, view.retained_by), (None, None));
    world.state.export_source(Subject::Volume(ROOT)).unwrap();

    let (volume, task, size) = (ROOT, world.task(), api::units::Mib(128));
    let update = VolumeUpdate {
        size,
        ..VolumeUpdate::default()
    };
    world.ok(Command::VolumeGrow {
        volume,
        task,
        update,
    });
    world.ok(Command::VolumeGrown {
        volume,
        size,
        fault: None,
    });
    let (task, spec) = (world.task(), VolumeMove::default());
    world.ok(Command::VolumeMove { volume, task, spec });
    for report in [
        MoveReport::Starting(1),
        MoveReport::Synchronized(1),
        MoveReport::CleanedUp,
    ] {
        let applied = world.ok(Command::VolumeMoveObserved {
            volume,
            task,
            report,
        });
        assert!(applied.changes.iter().all(|it| it.noun != Noun::Vm));
    }
    assert_eq!(restore(world, WEB.0), "");
    assert_eq!(disks(world, WEB), [ROOT]);
    assert_eq!(world.vm(WEB).snapshots.taken.len(), 1);
    assert_eq!(world.state.home_pool(world.vm(WEB)), None);
}

#[test]
fn a_taken_volume_returns_only_if_it_is_free_again() {
    let world = &mut world();
    let before = timeless(world.vm(WEB));
    delete(world, Vm, WEB.0);
    world.ok(taker());
    assert_eq!(disks(world, WEB), []);
    let state = world.state.clone();
    assert_eq!(
        restore(world, WEB.0),
        "volume `root` is attached to another VM, and was detached"
    );

    world.state = state;
    delete_with_volumes(world, DB);
    assert_eq!(restore(world, WEB.0), "");
    assert_eq!(timeless(world.vm(WEB)), before);
    assert_eq!(disks(world, DB), []);
}

#[test]
fn snapshots_are_merged_before_another_vm_takes_the_volume() {
    let world = &mut world();
    world.done(Take, "a");
    world.done(Take, "b");
    delete(world, Vm, WEB.0);
    let refused = world.apply(taker()).unwrap_err();
    assert_eq!(
        (refused.reason(), refused.trashed_vm),
        (Some(Reason::TrashedSnapshots), Some(WEB))
    );
    expect![[r#"
        snapshot `a` of VM `web` in the trash would be deleted permanently
        snapshot `b` of VM `web` in the trash would be deleted permanently
    "#]]
    .assert_eq(&effects(world, taker()));

    let command = merge(world);
    let task = world.ok(command).outcome.task;
    let again = merge(world);
    assert_eq!(world.ok(again).outcome.task, task);
    assert!(world.apply(taker()).is_err());
    assert_eq!(settle(world), 2);
    assert_eq!(phase(world, task.unwrap()), TaskPhase::Succeeded);
    world.ok(taker());
    assert!(world.state.volume(ROOT).unwrap().files.is_one());
    assert!(world.state.trash_view(WEB.0).is_some());
}

#[test]
fn a_request_that_lacks_consent_is_refused_before_the_merge() {
    let world = &mut world_with(three::on_disks("web", &["data"]));
    world.done(Take, "a");
    delete(world, Vm, WEB.0);
    world.ok(create(DB, three::on_disks("db", &["root"])));
    let attach = patch(
        DB,
        json!({"disks": [{"volume": "root"}, {"volume": "data"}]}),
    );
    assert!(effects(world, attach.clone()).contains("snapshot `a` of VM `web`"));
    let meta = Meta {
        guarded: true,
        ..Meta::host(world.at)
    };
    let refused = world.apply_with(meta, attach).unwrap_err();
    assert_eq!(
        (refused.reason(), refused.trashed_vm),
        (Some(Reason::RiskNotAccepted), None)
    );
}

#[test]
fn an_undo_point_holds_the_volume_until_it_expires() {
    let world = &mut world();
    world.ok(retention(48));
    world.done(Take, "a");
    let revert = undo_points::revert(world, "a");
    world.ok(revert);
    undo_points::finish(world);
    let point = undo_points::points(world).pop().unwrap();
    delete(world, Vm, WEB.0);
    let command = merge(world);
    let refused = as_operator(world, command.clone()).unwrap_err();
    assert!(refused.code == ErrorCode::Forbidden && refused.message.contains(&point));
    assert!(refused.hint.contains("expires at 1970-01-02"), "{refused}");
    world.pass(24 * 60 + 4);
    as_operator(world, command).unwrap();
    settle(world);
    world.ok(taker());
}

#[test]
fn only_a_vm_in_the_trash_can_be_merged() {
    let world = &mut world();
    world.done(Take, "a");
    let command = merge(world);
    assert!(world.refused(command).starts_with("not_found"));
}

#[test]
fn a_kept_volume_moves_to_another_project_without_its_vm() {
    let world = &mut world();
    delete(world, Vm, WEB.0);
    let (id, spec) = (SHOP, from_value(json!({"name": "shop"})).unwrap());
    let objects = vec![ObjectId {
        kind: Volume,
        id: ROOT.0,
    }];
    for change in [
        ProjectChange::Create { id, spec },
        ProjectChange::Move { id, objects },
    ] {
        world.ok(Command::Project { change });
    }
    assert_eq!(
        restore(world, WEB.0),
        "volume `root` is in another project, and was detached"
    );
}

#[test]
fn a_kept_volume_can_be_purged_alone() {
    let world = &mut world_with(three::on_disks("web", &["root", "data"]));
    world.done(Take, "a");
    delete(world, Vm, WEB.0);
    delete(world, Volume, DATA.0);
    let task = purge(world, &[DATA.0]);
    settle(world);
    assert_eq!(phase(world, task), TaskPhase::Succeeded);
    assert_eq!(
        restore(world, WEB.0),
        "volume `data` was purged, and was detached"
    );
    assert_eq!(disks(world, WEB), [ROOT]);
    assert!(world.vm(WEB).snapshots.taken.is_empty());
}

#[test]
fn a_vm_and_its_later_deleted_volume_go_together_without_a_merge() {
    let world = &mut world();
    world.done(Take, "a");
    delete(world, Vm, WEB.0);
    world.pass(30);
    delete(world, Volume, ROOT.0);
    world.pass(EXPIRED_MINUTES - 30);
    assert!(held(world, WEB.0).contains("volume `root`, which expires later"));
    world.pass(30);
    assert_eq!(settle(world), 0);
    assert!(world.state.vm(WEB).is_none() && world.state.volume(ROOT).is_none());
}

#[test]
fn a_tpm_stays_as_long_as_a_kept_volume() {
    let world = &mut world_with(VmCreate {
        tpm: Some(true),
        ..three::on_disks("web", &["root"])
    });
    delete(world, Vm, WEB.0);
    world.pass(2 * EXPIRED_MINUTES);
    assert_eq!(
        held(world, WEB.0),
        "its TPM may be needed to unlock volume `root`"
    );
    delete(world, Volume, ROOT.0);
    world.pass(EXPIRED_MINUTES);
    settle(world);
    assert!(world.state.vm(WEB).is_none() && world.state.volume(ROOT).is_none());
}

#[test]
fn a_read_only_disk_stays_with_its_other_users() {
    let mut spec = three::on_disks("web", &["data", "root"]);
    spec.disks[0].read_only = true;
    let world = &mut world_with(spec.clone());
    (spec.name, spec.disks) = (name("db"), vec![spec.disks[0].clone()]);
    world.ok(create(DB, spec));
    let before = timeless(world.vm(WEB));
    delete_with_volumes(world, WEB);
    assert!(!world.state.is_trashed(DATA.0));
    assert_eq!(restore(world, WEB.0), "");
    assert_eq!(timeless(world.vm(WEB)), before);
}
