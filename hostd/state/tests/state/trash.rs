//! The trash: deletion, restore, expiry and purge.

mod kept;
mod links;
mod undo;

use api::events::{ChangeOp, Noun};
use api::ids::*;
use api::images::{ImageKind, ImagePhase};
use api::projects::ObjectKind::{self, Image, Template, Vm, Volume};
use api::tasks::TaskPhase;
use api::trash::{TrashRestore, TrashSettingsUpdate};
use api::vms::*;
use api::volumes::VolumePhase;
use api::{ErrorCode, FaultCode};
use expect_test::expect;
use hostd_state::apply::command::storage::StorageChange;
use hostd_state::apply::{invariants, snapshot};
use hostd_state::jobs::trash::TrashChange;
use hostd_state::records::access::ObjectId;
use hostd_state::records::vms::snapshots::SnapshotAct::Take;
use hostd_state::transitions::projects::ProjectChange;
use hostd_state::transitions::templates::TemplateChange;
use hostd_state::{Command, Meta, Report, VmRecord, Want};
use serde_json::{Value, from_value, json};
use uuid::Uuid;

use crate::common::three::{self, DATA};
use crate::common::*;
use crate::undo_points::as_operator;

const GOLDEN: TemplateId = TemplateId(Uuid::from_u128(70));
const GOLDEN_DISK: ImageId = ImageId(Uuid::from_u128(71));
const SHOP: ProjectId = ProjectId(Uuid::from_u128(72));
const OTHER: VmId = VmId(Uuid::from_u128(73));
/// The retention of these tests, and a little more.
const EXPIRED_MINUTES: u64 = 64;

/// Three hosts, a retention of one hour, and `web` with the shared volume `root`.
fn world() -> World {
    world_with(three::on_disks("web", &["root"]))
}

fn world_with(spec: VmCreate) -> World {
    let mut world = three::world();
    world.ok(raise());
    world.ok(retention(1));
    world.ok(create(WEB, spec));
    world
}

fn retention(hours: u32) -> Command {
    Command::from(TrashChange::Settings(TrashSettingsUpdate {
        retention_hours: Some(hours),
        undo_hours: None,
    }))
}

fn deletion(world: &mut World, kind: ObjectKind, id: Uuid, volumes: bool) -> Command {
    let (object, task) = (ObjectId { kind, id }, world.task());
    Command::from(TrashChange::Delete {
        object,
        volumes,
        task,
    })
}

#[track_caller]
fn delete(world: &mut World, kind: ObjectKind, id: Uuid) {
    let command = deletion(world, kind, id, false);
    as_operator(world, command).unwrap();
}

#[track_caller]
fn delete_with_volumes(world: &mut World, vm: VmId) {
    let command = deletion(world, Vm, vm.0, true);
    as_operator(world, command).unwrap();
}

fn restoration(id: Uuid, spec: Value) -> Command {
    let spec = from_value(spec).unwrap();
    let macs = vec!["52:54:00:aa:00:00".into(), "52:54:00:aa:00:01".into()];
    TrashChange::Restore { id, spec, macs }.into()
}

/// Returns the notes.
#[track_caller]
fn restore_with(world: &mut World, id: Uuid, spec: Value) -> String {
    let request: TrashRestore = from_value(spec.clone()).unwrap();
    let notes = world.state.trash_restore_notes(id, &request);
    world.ok(restoration(id, spec));
    notes.join("\n")
}

#[track_caller]
fn restore(world: &mut World, id: Uuid) -> String {
    restore_with(world, id, json!({}))
}

fn purging(world: &mut World, ids: &[Uuid]) -> Command {
    let (ids, task) = (ids.to_vec(), world.task());
    TrashChange::Purge { ids, task }.into()
}

#[track_caller]
fn purge(world: &mut World, ids: &[Uuid]) -> TaskId {
    let command = purging(world, ids);
    world.ok(command).outcome.task.unwrap()
}

/// Reports all merges and removals, as the hosts would. Returns the number of merges.
fn settle(world: &mut World) -> usize {
    let mut merges = 0;
    loop {
        let state = &world.state;
        let merge = state.vms().find_map(|vm| {
            Some(Command::VmSnapshotObserved {
                vm: vm.id,
                task: vm.snapshots.work.as_ref()?.task,
                report: Report::Ready,
                held: false,
            })
        });
        merges += usize::from(merge.is_some());
        let vm = state.vms().find(|it| it.want() == Want::Gone);
        let volume = state.volumes().find(|it| it.phase == VolumePhase::Deleting);
        let image = state.images().find(|it| it.phase == ImagePhase::Deleting);
        let next = merge
            .or(vm.map(|it| Command::VmRemoved { vm: it.id }))
            .or(volume.map(|it| Command::VolumeRemoved { volume: it.id }))
            .or(image.map(|it| Command::ImageRemoved {
                image: it.id,
                host: it.copies.keys().next().copied(),
            }));
        match next {
            Some(command) => drop(world.ok(command)),
            None => return merges,
        }
    }
}

fn held(world: &World, id: Uuid) -> String {
    world.state.trash_view(id).unwrap().held.unwrap_or_default()
}

fn phase(world: &World, task: TaskId) -> TaskPhase {
    world.state.task(task).unwrap().phase.clone()
}

fn timeline(world: &World, id: Uuid) -> Vec<String> {
    let is_about = |it: &&api::history::TimelineEntry| {
        it.kind.starts_with("trash") && it.subject.as_ref().is_some_and(|it| it.id == id)
    };
    let mut all = Vec::from_iter(world.state.timeline().filter(is_about));
    all.sort_by_key(|it| it.revision);
    all.into_iter().map(|it| it.kind.clone()).collect()
}

fn timeless(vm: &VmRecord) -> VmRecord {
    VmRecord {
        revision: 0,
        ..vm.clone()
    }
}

pub(crate) fn effects(world: &World, command: Command) -> String {
    let (effects, results) = world.state.cost(&[(Meta::host(world.at), command)]);
    assert_eq!(results, [Ok(())]);
    effects.iter().map(|it| it.message.clone() + "\n").collect()
}

#[test]
fn a_deleted_vm_is_hidden_at_once_and_returns_as_it_was() {
    let world = &mut world();
    world.done(Take, "a");
    let before = timeless(world.vm(WEB));
    let command = deletion(world, Vm, WEB.0, true);
    let applied = world.ok(command);
    assert_eq!(
        phase(world, applied.outcome.task.unwrap()),
        TaskPhase::Succeeded
    );
    let op = |changes: &[api::events::Event], noun| {
        Vec::from_iter(changes.iter().filter(|it| it.noun == noun).map(|it| it.op))
    };
    for noun in [Noun::Vm, Noun::Volume] {
        assert_eq!(op(&applied.changes, noun), [ChangeOp::Deleted]);
    }
    assert!(world.state.vm_ref(&by_name("web")).is_none());
    assert!(world.state.volume_ref(&by_name("root")).is_none());
    assert_eq!(
        world.state.trash_view(WEB.0).unwrap().volumes,
        [name("root")]
    );
    assert_eq!(world.state.trash_view(ROOT.0), None);
    assert!(
        world
            .refused(restoration(ROOT.0, json!({})))
            .starts_with("not_found")
    );
    let stored = snapshot::decode(&snapshot::encode(&world.state).unwrap()).unwrap();
    assert_eq!(stored, world.state);

    let applied = world.ok(restoration(WEB.0, json!({})));
    for noun in [Noun::Vm, Noun::Volume] {
        assert_eq!(op(&applied.changes, noun), [ChangeOp::Put]);
    }
    assert_eq!(timeless(world.vm(WEB)), before);
    assert_eq!(timeline(world, WEB.0), ["trashed", "trash_restored"]);
    let start = world.start(WEB);
    world.ok(start);
}

#[test]
fn a_deletion_has_the_preconditions_of_a_final_one() {
    let world = &mut world();
    let volume = deletion(world, Volume, ROOT.0, false);
    assert!(world.refused(volume).contains("is attached to VM `web`"));
    world.ok(patch(WEB, json!({"deletion_protection": true})));
    let protected = deletion(world, Vm, WEB.0, false);
    assert!(
        world
            .refused(protected.clone())
            .contains("protected from deletion")
    );
    world.ok(patch(WEB, json!({"deletion_protection": false})));
    let start = world.start(WEB);
    world.ok(start);
    assert!(world.refused(protected).contains("VM `web` is starting"));
}

#[test]
fn nothing_changes_or_starts_a_vm_in_the_trash() {
    let world = &mut world_with(VmCreate {
        autostart: true,
        ..three::on_disks("web", &["root"])
    });
    delete_with_volumes(world, WEB);
    expect![
        "not_found: VM `web` is in the trash | restore it with `lqx trash restore 00000000-0000-0000-0000-000000000006`"
    ]
    .assert_eq(&world.refused(patch(WEB, json!({"vcpus": 2}))));
    let start = world.start(WEB);
    assert!(world.refused(start).contains("is in the trash"));
    let (volume, task) = (ROOT, world.task());
    let again = deletion(world, Volume, ROOT.0, false);
    for command in [Command::VolumeDelete { volume, task }, again] {
        let meta = Meta {
            by: Some(ANNA),
            ..Meta::host(world.at)
        };
        let refused = world.apply_with(meta, command).unwrap_err();
        assert_eq!(refused.message, "volume `root` is in the trash");
    }
    world.ok(Command::HostBooted {
        host: HOST,
        boot_id: "boot-2".into(),
    });
    assert_eq!(world.vm(WEB).phase, VmPhase::Stopped);
}

#[test]
fn a_taken_name_gets_a_suffix_unless_one_is_given() {
    let world = &mut world();
    delete_with_volumes(world, WEB);
    world.volume(VolumeId(OTHER.0), "root");
    world.ok(vm_create(DB, "web", 64));
    world.ok(vm_create(VmId(Uuid::from_u128(74)), "web-restored", 64));
    assert!(
        world
            .refused(restoration(WEB.0, json!({"name": "WEB"})))
            .starts_with("exists")
    );
    expect![[r#"
        the name of VM `web` is taken, so it is now `web-restored-2`
        the name of volume `root` is taken, so it is now `root-restored`"#]]
    .assert_eq(&restore(world, WEB.0));
    delete(world, Vm, WEB.0);
    assert_eq!(restore_with(world, WEB.0, json!({"name": "old"})), "");
    assert_eq!(world.state.vm_ref(&by_name("old")).unwrap().id, WEB);
}

#[test]
fn only_a_caller_who_may_destroy_deletes_permanently() {
    let world = &mut world();
    let task = world.task();
    let (vm, volume, image) = (WEB, DATA, DISK_IMAGE);
    let change = StorageChange::DeleteVm { vm, task };
    for command in [
        Command::VmDelete { vm, task },
        Command::Storage { change },
        Command::VolumeDelete { volume, task },
        Command::ImageDelete { image, task },
        purging(world, &[]),
        retention(0),
    ] {
        assert_eq!(
            as_operator(world, command).unwrap_err().code,
            ErrorCode::Forbidden
        );
    }
    as_operator(world, retention(2)).unwrap();
    assert!(world.refused(retention(8761)).starts_with("invalid"));
}

#[test]
fn without_a_retention_deletions_are_final_and_earlier_entries_keep_theirs() {
    let world = &mut world();
    delete(world, Vm, WEB.0);
    world.ok(retention(0));
    delete(world, Volume, DATA.0);
    assert_eq!(
        world.state.volume(DATA).unwrap().phase,
        VolumePhase::Deleting
    );
    // The VM in the trash needs this one.
    delete(world, Volume, ROOT.0);
    world.pass(30);
    assert_eq!(held(world, ROOT.0), "VM `web` in the trash needs it");
    assert_eq!(restore(world, WEB.0), "");
    assert!(world.state.volume_ref(&by_name("root")).is_some());
}

#[test]
fn an_entry_expires_by_steady_time_and_needs_no_merge() {
    let world = &mut world();
    world.done(Take, "a");
    delete_with_volumes(world, WEB);
    world.at.0 += 365 * 86_400_000;
    assert!(world.state.is_due(world.at));
    world.pass(50);
    assert!(world.state.trash_view(WEB.0).is_some());
    world.pass(14);
    assert_eq!(world.state.trash_view(WEB.0), None);
    assert!(
        world
            .refused(restoration(WEB.0, json!({})))
            .starts_with("not_found")
    );
    assert_eq!(timeline(world, WEB.0), ["trashed", "trash_expired"]);
    assert_eq!(settle(world), 0);
    assert!(world.state.vm(WEB).is_none() && world.state.volume(ROOT).is_none());
}

#[test]
fn a_failed_purge_returns_to_the_trash_and_is_repeated() {
    let world = &mut world();
    world.done(Take, "a");
    delete(world, Vm, WEB.0);
    let task = purge(world, &[WEB.0]);
    world.ok(Command::VmSnapshotObserved {
        vm: WEB,
        task: world.vm(WEB).snapshots.work.as_ref().unwrap().task,
        report: Report::Failed(fault(FaultCode::StorageError)),
        held: false,
    });
    assert_eq!(
        world.task_error(task).message,
        "not every entry could be purged: it did not work"
    );
    assert_eq!(held(world, WEB.0), "the last purge failed: it did not work");
    world.pass(EXPIRED_MINUTES);
    assert_eq!(settle(world), 1);
    assert!(world.state.vm(WEB).is_none());
    assert!(world.state.volume(ROOT).unwrap().files.is_one());
}

#[test]
fn a_purge_waits_while_the_cluster_shuts_down() {
    let world = &mut world();
    delete(world, Volume, DATA.0);
    world.ok(crate::shutdown::begin(crate::shutdown::PLAIN));
    world.pass(EXPIRED_MINUTES);
    assert!(world.state.is_shutting_down());
    assert!(world.state.trash_view(DATA.0).is_some());
}

#[test]
fn an_image_is_restored_with_its_vm_and_purged_after_it() {
    let world = &mut world_with(vm_spec("web", 64));
    let early = deletion(world, Image, KERNEL.0, false);
    assert!(world.refused(early).contains("is used by VM `web`"));
    for (kind, id) in [(Vm, WEB.0), (Image, KERNEL.0)] {
        delete(world, kind, id);
    }
    let restored = world.state.trash_restores(WEB.0);
    assert_eq!(
        Vec::from_iter(restored.iter().map(|it| it.id)),
        [WEB.0, KERNEL.0]
    );
    restore(world, WEB.0);
    assert!(world.state.image_ref(&by_name("kernel")).is_some());

    for (kind, id) in [(Vm, WEB.0), (Image, KERNEL.0)] {
        delete(world, kind, id);
    }
    let alone = purging(world, &[KERNEL.0]);
    expect![
        "in_use: image `kernel` is used by VM `web` in the trash | purge both entries together"
    ]
    .assert_eq(&world.refused(alone));
    let task = purge(world, &[KERNEL.0, WEB.0]);
    assert_eq!(world.state.image(KERNEL).unwrap().phase, ImagePhase::Ready);
    assert_eq!(phase(world, task), TaskPhase::Running);
    settle(world);
    assert!(world.state.image(KERNEL).is_none());
    assert_eq!(phase(world, task), TaskPhase::Succeeded);
}

#[test]
fn an_unfinished_image_bypasses_the_trash() {
    let world = &mut world();
    let create = world.image_create(GOLDEN_DISK, "half", ImageKind::Iso);
    world.ok(create);
    delete(world, Image, GOLDEN_DISK.0);
    assert_eq!(world.state.trash_entries().count(), 0);
    assert_eq!(
        world.state.image(GOLDEN_DISK).unwrap().phase,
        ImagePhase::Deleting
    );
}

fn template(world: &mut World, change: Value) {
    let change: TemplateChange = from_value(change).unwrap();
    let template = GOLDEN;
    world.ok(Command::Template { template, change });
}

/// The template `golden` on network `lan`, and its linked clone `db` with a local disk.
fn with_template() -> (World, VolumeId) {
    let mut world = world_with(VmCreate {
        nics: vec![nic("lan")],
        ..three::on_disks("web", &["data"])
    });
    let (task, spec) = (world.task(), json!({"name": "golden", "vm": "web"}));
    let create = json!({"task": task, "host": HOST, "spec": spec, "images": [GOLDEN_DISK], "macs": ["52:54:00:70:00:00"]});
    template(&mut world, json!({"create": create}));
    template(
        &mut world,
        json!({"captured": {"sha256": ["ab".repeat(32)], "variables": null}}),
    );
    let (volume, task) = (VolumeId(OTHER.0), world.task());
    let ids = json!({"vm": DB, "volumes": [[volume, task]], "macs": ["52:54:00:70:00:01"]});
    let spec = json!({"name": "db", "host": "alpha"});
    template(
        &mut world,
        json!({"deploy": {"host": HOST, "spec": spec, "vms": [ids]}}),
    );
    let report = Report::Ready;
    world.ok(Command::VolumeObserved { volume, report });
    (world, volume)
}

#[test]
fn the_disk_of_a_template_follows_it_and_outlasts_its_clones() {
    let (mut world, volume) = with_template();
    let world = &mut world;
    delete(world, Template, GOLDEN.0);
    assert!(!world.state.is_trashed(GOLDEN_DISK.0));
    world.pass(30);
    delete_with_volumes(world, DB);
    assert!(world.state.is_trashed(GOLDEN_DISK.0));
    world.pass(EXPIRED_MINUTES - 30);
    settle(world);
    assert_eq!(world.state.templates().count(), 0);
    assert_eq!(
        world.state.image(GOLDEN_DISK).unwrap().phase,
        ImagePhase::Ready
    );
    restore(world, DB.0);
    assert!(!world.state.is_trashed(GOLDEN_DISK.0) && !world.state.is_trashed(volume.0));

    delete_with_volumes(world, DB);
    world.pass(EXPIRED_MINUTES);
    settle(world);
    assert!(world.state.image(GOLDEN_DISK).is_none());
    assert_eq!(world.state.trash_entries().count(), 0);
}

#[test]
fn a_template_blocks_no_network_and_finds_its_successor() {
    let (mut world, _) = with_template();
    let world = &mut world;
    for (kind, id) in [(Vm, WEB.0), (Vm, DB.0), (Template, GOLDEN.0)] {
        delete(world, kind, id);
    }
    links::delete_lan(world);
    assert!(
        world
            .refused(restoration(GOLDEN.0, json!({})))
            .contains("--drop-nics")
    );
    let new = links::create_network(world, "lan");
    restore(world, GOLDEN.0);
    let template = world.state.template_ref(&by_name("golden")).unwrap();
    assert_eq!(template.config.nics[0].network, api::names::Ref::Id(new.0));
}

#[test]
fn a_restore_must_fit_the_quota_and_a_purge_spans_projects() {
    let world = &mut world();
    let project = |change| Command::Project { change };
    let spec =
        |mib: u64| from_value(json!({"name": "shop", "quota": {"storage_mib": mib}})).unwrap();
    world.ok(project(ProjectChange::Create {
        id: SHOP,
        spec: spec(64),
    }));
    let objects = vec![ObjectId {
        kind: Volume,
        id: DATA.0,
    }];
    world.ok(project(ProjectChange::Move { id: SHOP, objects }));
    delete(world, Volume, DATA.0);
    world.ok(project(ProjectChange::Update {
        id: SHOP,
        spec: spec(63),
    }));
    let meta = Meta {
        project: Some(SHOP),
        ..Meta::host(world.at)
    };
    let refused = world.apply_with(meta, restoration(DATA.0, json!({})));
    assert_eq!(refused.unwrap_err().code, ErrorCode::Exhausted);

    delete_with_volumes(world, WEB);
    let task = purge(world, &[DATA.0, WEB.0]);
    settle(world);
    assert_eq!(world.state.volumes().count(), 0);
    assert_eq!(phase(world, task), TaskPhase::Succeeded);
}

fn recover(world: &mut World) {
    world.state.found(HOST, &Meta::host(world.at)).unwrap();
    assert_eq!(invariants::violations(&world.state), [""; 0]);
}

fn seen(overlays: &[u32]) -> Command {
    Command::VolumeSeen {
        volume: ROOT,
        overlays: overlays.to_vec(),
        size: api::units::Mib(64),
        hold: None,
    }
}

#[test]
fn a_recovered_cluster_revokes_a_purge_and_counts_from_the_confirmation() {
    let world = &mut world();
    delete_with_volumes(world, WEB);
    purge(world, &[WEB.0]);
    recover(world);
    assert_eq!(world.vm(WEB).phase, VmPhase::Stopped);
    assert_eq!(
        world.state.trash_view(WEB.0).unwrap().volumes,
        [name("root")]
    );
    world.ok(seen(&[]));
    world.pass(2 * EXPIRED_MINUTES);
    assert!(held(world, WEB.0).contains("not confirmed"));
    world.ok(Command::RestoreConfirm);
    world.pass(50);
    assert!(world.state.trash_view(WEB.0).is_some());
    world.pass(14);
    assert_eq!(world.vm(WEB).phase, VmPhase::Deleting);
}

#[test]
fn a_volume_that_the_former_cluster_has_used_never_expires() {
    let world = &mut world();
    delete_with_volumes(world, WEB);
    recover(world);
    world.ok(seen(&[1]));
    world.ok(Command::RestoreConfirm);
    world.pass(2 * EXPIRED_MINUTES);
    assert_eq!(
        held(world, WEB.0),
        "volume `root` may have changed since its deletion"
    );
}

#[test]
fn a_dry_run_says_whether_a_deletion_is_final() {
    let world = &mut world_with(VmCreate {
        tpm: Some(true),
        ..three::on_disks("web", &["root"])
    });
    let command = deletion(world, Vm, WEB.0, true);
    expect![[r#"
        VM `web` would be moved to the trash
        volume `root` would be moved to the trash
    "#]]
    .assert_eq(&effects(world, command.clone()));
    let last = world.vm_delete(WEB);
    assert!(effects(world, last).starts_with("VM `web` would be deleted permanently"));
    world.ok(command);
    let command = purging(world, &[WEB.0]);
    expect![[r#"
        VM `web` would be deleted permanently
        the TPM state of VM `web` would be deleted permanently
        volume `root` would be deleted permanently
    "#]]
    .assert_eq(&effects(world, command));
}
