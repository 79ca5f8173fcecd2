//! The space that the trash takes, and the removal of what holds trash.

use api::ids::{PoolId, ProjectId, TaskId, VolumeId};
use api::projects::ObjectKind;
use api::tasks::TaskPhase;
use api::units::Millis;
use api::vms::{VmCreate, VmPhase};
use api::volumes::VolumePhase;
use api::{ErrorCode, FaultCode};
use expect_test::expect;
use hostd_state::apply::command::storage::StorageChange;
use hostd_state::jobs::pool_evacuation::EvacuationChange;
use hostd_state::jobs::survey::SurveyChange;
use hostd_state::jobs::trash::TrashChange;
use hostd_state::records::Problem;
use hostd_state::records::access::{ObjectId, Restrictions};
use hostd_state::records::space::{Measurement, Storage};
use hostd_state::rules::trash_space::Container;
use hostd_state::transitions::joining;
use hostd_state::transitions::moves::MoveReport;
use hostd_state::transitions::projects::ProjectChange;
use hostd_state::{Applied, Command, Meta, Refused, Report, VmReport};
use serde_json::{from_value, json};
use uuid::Uuid;

use crate::common::three::{self, BETA, DATA, GAMMA, NAS, on_disks};
use crate::common::*;
use crate::trash::effects;

const SHOP: ProjectId = ProjectId(Uuid::from_u128(100));
const SAN: PoolId = PoolId(Uuid::from_u128(101));
const ONE: VolumeId = VolumeId(Uuid::from_u128(102));
const TWO: VolumeId = VolumeId(Uuid::from_u128(103));

/// Three hosts. VM `web` has a NIC, a TPM and the volume `root` in pool `nas`.
fn world() -> World {
    let mut world = three::world();
    world.ok(raise());
    let spec = VmCreate {
        nics: vec![nic("lan")],
        tpm: Some(true),
        autostart: true,
        ..on_disks("web", &["root"])
    };
    world.ok(create(WEB, spec));
    world
}

/// Deletes an object to the trash, and a VM with its volumes.
pub(crate) fn deletion(world: &mut World, kind: ObjectKind, id: Uuid) -> Command {
    let (object, volumes, task) = (ObjectId { kind, id }, true, world.task());
    Command::from(TrashChange::Delete {
        object,
        volumes,
        task,
    })
}

pub(crate) fn trash(world: &mut World, kind: ObjectKind, id: Uuid) {
    let command = deletion(world, kind, id);
    world.ok(command);
}

pub(crate) fn restore(world: &mut World, id: Uuid) {
    let (spec, macs) = (Default::default(), vec!["52:54:00:09:00:01".to_owned()]);
    world.ok(TrashChange::Restore { id, spec, macs }.into());
}

fn purge(world: &mut World, ids: Vec<Uuid>) -> Command {
    let task = world.task();
    TrashChange::Purge { ids, task }.into()
}

pub(crate) fn without_destroy(world: &mut World, command: Command) -> Refused {
    let meta = Meta {
        restrictions: Restrictions {
            no_destroy: true,
            ..Restrictions::default()
        },
        ..Meta::host(world.at)
    };
    let refused = world.apply_with(meta, command).unwrap_err();
    assert_eq!(refused.code, ErrorCode::Forbidden, "{refused}");
    refused
}

/// The hosts report that they have removed whatever is being deleted.
fn remove_data(world: &mut World) {
    let vms = world.state.vms().filter(|it| it.phase == VmPhase::Deleting);
    for vm in Vec::from_iter(vms.map(|it| it.id)) {
        world.ok(Command::VmRemoved { vm });
    }
    let volumes = (world.state.volumes()).filter(|it| it.phase == VolumePhase::Deleting);
    for volume in Vec::from_iter(volumes.map(|it| it.id)) {
        world.ok(Command::VolumeRemoved { volume });
    }
}

fn in_shop(world: &mut World, command: Command) -> Result<Applied, Refused> {
    let meta = Meta {
        project: Some(SHOP),
        ..Meta::host(world.at)
    };
    world.apply_with(meta, command)
}

/// Project `shop`, with a quota of 100 MiB.
fn add_shop(world: &mut World) {
    let spec = from_value(json!({"name": "shop", "quota": {"storage_mib": 100}})).unwrap();
    let change = ProjectChange::Create { id: SHOP, spec };
    world.ok(Command::Project { change });
}

/// A volume of 64 MiB on a host's local storage.
fn add_volume(world: &mut World, project: ProjectId, volume: VolumeId, host: &str) {
    let mut create = world.volume_create(volume, "scratch", 64);
    if let Command::VolumeCreate { spec, .. } = &mut create {
        spec.host = Some(by_name(host));
    }
    match project == SHOP {
        true => in_shop(world, create).unwrap(),
        false => world.ok(create),
    };
    let report = Report::Ready;
    world.ok(Command::VolumeObserved { volume, report });
}

fn delete_pool(world: &mut World) -> (TaskId, Command) {
    let task = world.task();
    (task, Command::PoolDelete { pool: NAS, task })
}

fn phase(world: &World, task: TaskId) -> &TaskPhase {
    &world.state.task(task).unwrap().phase
}

#[test]
fn the_trash_has_an_allowance_of_its_own_and_is_never_purged_early() {
    let world = &mut world();
    add_shop(world);
    let usage = |world: &World| {
        let usage = world.state.project_views(|it| it == SHOP)[0].usage;
        (usage.storage_mib, usage.trash_mib)
    };
    add_volume(world, SHOP, ONE, "alpha");
    let delete = deletion(world, ObjectKind::Volume, ONE.0);
    in_shop(world, delete).unwrap();
    assert_eq!(usage(world), (0, 64));
    add_volume(world, SHOP, TWO, "alpha");

    let delete = deletion(world, ObjectKind::Volume, TWO.0);
    expect!["the trash of project `shop` has an allowance of 100 MiB; it holds 64, and the deletion needs 64 more"]
        .assert_eq(&in_shop(world, delete.clone()).unwrap_err().message);
    let (id, spec, macs) = (ONE.0, Default::default(), Vec::new());
    let refused = in_shop(world, TrashChange::Restore { id, spec, macs }.into()).unwrap_err();
    assert!(refused.message.contains("has a quota of 100"), "{refused}");
    assert_eq!(usage(world), (64, 64));

    let empty = purge(world, vec![ONE.0]);
    world.ok(empty);
    in_shop(world, delete).unwrap();
    assert_eq!(usage(world), (0, 64));
}

#[test]
fn a_refusal_for_space_names_what_emptying_the_trash_would_free() {
    let world = &mut world();
    let change = StorageChange::Measured {
        storage: Storage::Pool(NAS),
        measurement: Some(Measurement {
            total_bytes: 100 << 20,
            free_bytes: 90 << 20,
            ..Measurement::default()
        }),
        used: vec![(ROOT, 10 << 20)],
        overlays: Vec::new(),
    };
    world.ok(Command::Storage { change });
    let mut create = world.volume_create(ONE, "one", 64);
    if let Command::VolumeCreate { spec, .. } = &mut create {
        spec.pool = Some(by_name("nas"));
    }
    assert!(!world.refused(create.clone()).contains("trash"));

    trash(world, ObjectKind::Vm, WEB.0);
    let refusal = world.refused(create);
    let note = "emptying the trash would free 10 MiB of data and 64 MiB of provisioned space";
    assert!(refusal.contains(note), "{refusal}");
    assert!(!refusal.contains("web") && !refusal.contains("root"));
    let pool = world.state.pool_view(world.state.pool(NAS).unwrap());
    assert_eq!((pool.volumes, pool.trash_bytes), (0, 10 << 20));
    assert_eq!(world.state.trash_view(WEB.0).unwrap().size_bytes, 10 << 20);
    assert_eq!(world.state.trash_note(Storage::Local(HOST)), "");
}

#[test]
fn a_host_that_runs_out_of_space_names_what_emptying_the_trash_would_free() {
    let world = &mut world();
    trash(world, ObjectKind::Volume, DATA.0);
    let note = "; emptying the trash would free 64 MiB in the local storage of host `alpha`";
    let has_note = |text: &str| assert_eq!(text.matches(note).count(), 1, "{text}");
    let error = |world: &World, task| match phase(world, task) {
        TaskPhase::Failed { error } => error.message.clone(),
        other => panic!("{other:?}"),
    };

    let mut creation = world.volume_create(ONE, "one", 64);
    if let Command::VolumeCreate { spec, .. } = &mut creation {
        spec.host = Some(by_name("alpha"));
    }
    let task = world.ok(creation).outcome.task.unwrap();
    let (volume, report) = (ONE, Report::Failed(fault(FaultCode::NoSpace)));
    world.ok(Command::VolumeObserved { volume, report });
    has_note(&error(world, task));
    let view = world.state.volume_view(world.state.volume(ONE).unwrap());
    has_note(&view.condition.unwrap().cause);

    let (volume, task, spec) = (ROOT, world.task(), Default::default());
    world.ok(Command::VolumeMove { volume, task, spec });
    for report in [
        MoveReport::Starting(1),
        MoveReport::Failed(fault(FaultCode::NoSpace)),
    ] {
        world.ok(Command::VolumeMoveObserved {
            volume,
            task,
            report,
        });
    }
    has_note(&error(world, task));

    add_volume(world, ProjectId::DEFAULT, TWO, "alpha");
    three::runs(world, DB, on_disks("db", &["scratch"]));
    world.ok(observed(DB, 1, VmReport::NoRoom));
    has_note(&world.state.vm_view(world.vm(DB)).condition.unwrap().cause);
}

#[test]
fn a_project_with_only_trash_is_deleted_with_its_data_by_a_caller_who_may_destroy() {
    let world = &mut world();
    add_shop(world);
    add_volume(world, SHOP, ONE, "alpha");
    trash(world, ObjectKind::Volume, ONE.0);
    let change = ProjectChange::Delete { id: SHOP };
    let delete = Command::Project { change };
    expect!["removing project `shop` would lose volume `scratch` from the trash, which cannot be undone, and requires the `destroy` action"]
        .assert_eq(&without_destroy(world, delete.clone()).message);
    let listed = effects(world, delete.clone());
    assert_eq!(listed, "volume `scratch` would be deleted permanently\n");

    world.ok(delete);
    assert!(world.state.project(SHOP).is_none() && world.state.is_trashed(ONE.0));
    assert_eq!(
        world.state.volume(ONE).unwrap().phase,
        VolumePhase::Deleting
    );
    remove_data(world);
    assert!(world.state.volume(ONE).is_none());
}

#[test]
fn the_deletion_of_a_pool_waits_until_its_trash_is_removed() {
    let world = &mut world();
    trash(world, ObjectKind::Vm, WEB.0);
    trash(world, ObjectKind::Volume, DATA.0);
    let (task, delete) = delete_pool(world);
    let refused = without_destroy(world, delete.clone());
    assert!(refused.message.contains("lose VM `web` from"), "{refused}");
    expect![[r#"
        VM `web` would be deleted permanently
        the TPM state of VM `web` would be deleted permanently
        volume `root` would be deleted permanently
    "#]]
    .assert_eq(&effects(world, delete.clone()));

    world.ok(delete);
    assert_eq!(phase(world, task), &TaskPhase::Running);
    let again = delete_pool(world).1;
    assert!(world.refused(again).contains("is being deleted"));
    let early = Command::PoolRemoved {
        pool: NAS,
        host: HOST,
    };
    assert!(world.refused(early).contains("is not being deleted"));
    remove_data(world);
    for host in [HOST, BETA, GAMMA] {
        world.ok(Command::PoolRemoved { pool: NAS, host });
    }
    assert_eq!(phase(world, task), &TaskPhase::Succeeded);
    assert!(world.state.pool(NAS).is_none() && world.state.vm(WEB).is_none());
    assert!(world.state.trash_entry(DATA.0).is_some());
}

#[test]
fn a_pool_that_cannot_be_deleted_keeps_its_trash() {
    let world = &mut world();
    let (object, task) = (
        ObjectId {
            kind: ObjectKind::Vm,
            id: WEB.0,
        },
        world.task(),
    );
    world.ok(Command::from(TrashChange::Delete {
        object,
        volumes: false,
        task,
    }));
    let delete = delete_pool(world).1;
    assert!(world.refused(delete).contains("volume `root` is in pool"));
    assert!(world.state.trash_entry(WEB.0).is_some());
}

#[test]
fn the_trash_does_not_keep_a_pool_that_no_host_reaches() {
    let world = &mut world();
    trash(world, ObjectKind::Vm, WEB.0);
    for host in [HOST, BETA, GAMMA] {
        let (pool, report) = (NAS, Report::Failed(fault(FaultCode::Unavailable)));
        world.ok(Command::PoolObserved { pool, host, report });
    }
    let (task, delete) = delete_pool(world);
    world.ok(delete);
    for host in [HOST, BETA, GAMMA] {
        world.ok(Command::PoolRemoved { pool: NAS, host });
    }
    assert_eq!(phase(world, task), &TaskPhase::Succeeded);
}

#[test]
fn a_host_is_removed_after_its_trash_is_purged() {
    let world = &mut world();
    add_volume(world, ProjectId::DEFAULT, ONE, "beta");
    trash(world, ObjectKind::Volume, ONE.0);
    let (host, force) = (BETA, false);
    let remove = Command::HostRemove { host, force };
    let refused = without_destroy(world, remove.clone());
    assert!(refused.message.contains("volume `scratch`"), "{refused}");
    let lost = joining::lost_with(&world.state, BETA);
    assert_eq!(lost, ["volume `scratch` (in the trash)"]);

    let entries = world.state.trash_to_purge(Container::Host(BETA));
    let empty = purge(world, entries);
    world.ok(empty);
    assert!(world.apply(remove.clone()).unwrap_err().is_transient());
    remove_data(world);
    world.ok(remove);
}

#[test]
fn the_dry_run_of_a_host_removal_lists_the_trash_and_needs_no_consent() {
    let (mut running, world) = (world(), &mut world());
    let start = running.start(WEB);
    running.ok(start);
    let (host, force) = (BETA, false);
    let removal = (Meta::host(running.at), Command::HostRemove { host, force });
    let found = running.state.cost(&[removal]).0;
    assert!(found[0].message.contains("would no longer fail over"));
    assert!(!found[0].needs_consent);

    trash(world, ObjectKind::Vm, WEB.0);
    trash(world, ObjectKind::Volume, DATA.0);
    // The host's images are handed over, and so are not lost.
    assert_eq!(
        effects(world, Command::HostRemove { host: HOST, force }),
        "volume `data` (in the trash) would be deleted permanently\n"
    );
}

#[test]
fn a_lost_host_takes_only_the_trash_of_its_own_disks() {
    let world = &mut world();
    trash(world, ObjectKind::Vm, WEB.0);
    trash(world, ObjectKind::Volume, DATA.0);
    assert_eq!(world.state.trash_to_purge(Container::Host(HOST)), [DATA.0]);
    world.ok(Command::HostSilent { host: HOST });
    let (host, force) = (HOST, true);
    world.ok(Command::HostRemove { host, force });

    assert!(world.state.volume(DATA).is_none() && world.state.trash_entry(DATA.0).is_none());
    restore(world, WEB.0);
    assert_ne!(world.vm(WEB).host, HOST);
    assert_eq!(world.vm(WEB).disks[0].volume, ROOT);
}

#[test]
fn an_evacuation_moves_the_trash_which_can_then_be_restored() {
    let world = &mut world();
    let kind = json!({"nfs": {"server": "san", "export": "/vms"}});
    let spec = from_value(json!({"name": "san", "kind": kind})).unwrap();
    let (pool, task) = (SAN, world.task());
    world.ok(Command::PoolCreate { pool, task, spec });
    for host in [HOST, BETA, GAMMA] {
        let report = Report::Ready;
        world.ok(Command::PoolObserved { pool, host, report });
    }
    trash(world, ObjectKind::Vm, WEB.0);
    let spec = from_value(json!({"to": "san"})).unwrap();
    let plan = world.state.clone().into_pool_evacuation_plan(NAS, &spec);
    let planned = &plan.unwrap().contents[0];
    assert_eq!(planned.description, "volume `root` (in the trash)");
    assert!(
        planned.blocker.is_none() && planned.delay.is_none(),
        "{planned:?}"
    );

    let evacuation = world.task();
    let dropping = EvacuationChange::Start {
        task: evacuation,
        spec: from_value(json!({"to": "san", "drop_snapshots": true})).unwrap(),
    };
    without_destroy(world, dropping.command(NAS));
    world.ok(EvacuationChange::Start {
        task: evacuation,
        spec,
    }
    .command(NAS));
    let moving = world.state.volume(ROOT).unwrap().moving.as_ref();
    let (volume, task) = (ROOT, moving.unwrap().task);
    for report in [
        MoveReport::Starting(1),
        MoveReport::Synchronized(1),
        MoveReport::CleanedUp,
    ] {
        world.ok(Command::VolumeMoveObserved {
            volume,
            task,
            report,
        });
    }
    assert_eq!(phase(world, evacuation), &TaskPhase::Succeeded);
    let delete = delete_pool(world).1;
    world.ok(delete);
    restore(world, WEB.0);
    assert_eq!(world.state.home_pool(world.vm(WEB)), Some(SAN));
}

#[test]
fn a_survey_knows_the_trash_and_its_definitions_stay_whole() {
    let world = &mut world();
    let before = world.state.definition(world.vm(WEB)).unwrap();
    trash(world, ObjectKind::Vm, WEB.0);
    let stored = world.state.definition(world.vm(WEB)).unwrap();
    assert_eq!(stored.contents.config, before.contents.config);

    world.ok(SurveyChange::Start { pool: None }.command());
    assert!(!world.state.needs_reading(Storage::Pool(NAS), ROOT));
    assert!(world.state.stored_vm(&before).is_none() && world.state.stored_vm(&stored).is_none());
    let rebuilt = World::furnished().state;
    let listed = [&before, &stored].map(|it| rebuilt.stored_vm(it).unwrap());
    assert_eq!(listed.each_ref().map(|it| it.trashed), [false, true]);
    assert_eq!(listed[1].networks, ["lan"]);
}

#[test]
fn many_purges_by_one_user_raise_an_alert_for_a_day() {
    let world = &mut world();
    let mut number = 200;
    let mut purge_as = |world: &mut World, by, count| {
        for _ in 0..count {
            number += 1;
            let volume = VolumeId(Uuid::from_u128(number));
            world.volume(volume, &format!("v{number}"));
            let command = match number % 2 {
                0 => {
                    trash(world, ObjectKind::Volume, volume.0);
                    purge(world, vec![volume.0])
                }
                _ => Command::VolumeDelete {
                    volume,
                    task: world.task(),
                },
            };
            let meta = Meta {
                by,
                ..Meta::host(world.at)
            };
            world.apply_with(meta, command).unwrap();
        }
    };
    let alerts = |world: &World, hours: u64| {
        let all = world
            .state
            .many_purges(Millis(world.at.0 + hours * 3_600_000));
        Vec::from_iter(all.map(|it| format!("{} {}", it.name, it.count)))
    };
    purge_as(world, None, 10);
    purge_as(world, Some(ANNA), 9);
    world.at.0 += 3_600_000;
    purge_as(world, Some(ANNA), 9);
    assert!(alerts(world, 0).is_empty());
    purge_as(world, Some(ANNA), 2);
    assert_eq!(alerts(world, 23), ["anna 11"]);
    assert!(alerts(world, 24).is_empty());
}
