//! What the survey concludes from listings.

use api::ids::{PoolId, VolumeId};
use api::survey::{FindingKind, FindingSelect};
use api::units::Mib;
use hostd_state::jobs::survey::SurveyChange;
use hostd_state::records::space::Storage;
use hostd_state::records::survey::{FoundVolume, Listing};
use hostd_state::records::vms::snapshots::SnapshotAct::{self, Delete, Revert, Take};
use hostd_state::records::volumes::moves::MoveMark;
use hostd_state::transitions::joining;
use hostd_state::transitions::moves::mark::UNFINISHED;
use hostd_state::{Command, Meta, Report};
use serde_json::{from_value, json};
use uuid::Uuid;

use crate::common::three::*;
use crate::common::*;

/// Reports all storage that is due. Only the pool `nas` has volumes.
pub fn list_all(world: &mut World, volumes: &[FoundVolume]) {
    world.ok(raise());
    let hosts = world.state.hosts();
    let due: Vec<_> = hosts
        .flat_map(|it| world.state.storage_to_list(it.id))
        .collect();
    for storage in due {
        let volumes = volumes.iter().filter(|_| storage == Storage::Pool(NAS));
        let listing = Listing {
            since: world.state.revision(),
            volumes: volumes.cloned().collect(),
            ..Listing::default()
        };
        world.ok(SurveyChange::Listed { storage, listing }.command());
    }
}

/// Reports each volume in one of the pools or in none, with layers that depend on `seed`.
pub fn list_changed(world: &mut World, seed: usize) {
    let trees = [&[][..], &[(1, 0)], &[(2, 1)], &[(1, 0), (2, 0)], &[(1, 1)]];
    world.ok(raise());
    let host = world.state.hosts().next().unwrap().id;
    for (place, storage) in world.state.storage_to_list(host).into_iter().enumerate() {
        let volumes = (seed..)
            .zip(world.state.volumes())
            .filter(|it| it.0 % 3 == place);
        let listing = Listing {
            since: world.state.revision(),
            volumes: volumes.map(|(n, it)| copy(it.id, trees[n % 5])).collect(),
            ..Listing::default()
        };
        world.ok(SurveyChange::Listed { storage, listing }.command());
    }
}

fn copy(id: VolumeId, layers: &[(u32, u32)]) -> FoundVolume {
    FoundVolume {
        size: Mib(64),
        layers: layers.to_vec(),
        ..FoundVolume::new(id)
    }
}

fn snapshot(world: &mut World, act: SnapshotAct, text: &str) {
    let (vm, task, name) = (WEB, world.task(), name(text));
    world.ok(Command::VmSnapshot {
        vm,
        task,
        act,
        name,
        memory: false,
        skip_freeze: false,
    });
    world.ok(Command::VmSnapshotObserved {
        vm,
        task,
        report: Report::Ready,
        held: false,
    });
}

/// The state records `history`, and the pool has `layers`.
fn surveyed(history: &[(SnapshotAct, &str)], layers: &[(u32, u32)]) -> World {
    let mut world = world();
    world.ok(create(WEB, on_disks("web", &["root"])));
    for (act, name) in history {
        snapshot(&mut world, *act, name);
    }
    world.state.found(HOST, &Meta::host(world.at)).unwrap();
    list_all(&mut world, &[copy(ROOT, layers)]);
    let overlays = layers.iter().map(|it| it.0).collect();
    world.ok(Command::VolumeSeen {
        volume: ROOT,
        overlays,
        size: Mib(64),
        hold: None,
    });
    world
}

/// The chain of `root`, the layer of each snapshot, and the condition.
fn outcome(world: &World) -> String {
    let root = world.state.volume(ROOT).unwrap();
    let mut words = vec![format!("{:?}", root.files.chain(root.files.head()))];
    let taken = world.vm(WEB).snapshots.taken.iter();
    words.extend(taken.map(|it| format!("{}@{}", it.name, it.disks[0].file)));
    words.extend(root.condition.iter().map(|it| it.code.to_string()));
    words.join(" ")
}

fn finding(world: &World, kind: FindingKind) -> FindingSelect {
    let mut all = world.state.storage_survey().findings.into_iter();
    let mut select = FindingSelect::default();
    select.id = all.find(|it| it.kind == kind).unwrap().id;
    select
}

#[test]
fn a_snapshot_stays_only_where_the_layers_confirm_its_contents() {
    let two = [(Take, "a"), (Take, "b")];
    let merged = [
        (Take, "a"),
        (Take, "b"),
        (Take, "c"),
        (Delete, "b"),
        (Delete, "a"),
    ];
    let branched = [(Take, "a"), (Take, "b"), (Revert, "a")];
    for (history, layers, expected) in [
        (
            &two[..],
            &[(1, 0), (2, 1), (3, 2)][..],
            "[3, 2, 1, 0] a@0 b@1",
        ),
        (&two, &[(2, 1)], "[2, 0] b@0"),
        (&two, &[(1, 0)], "[1, 0] a@0"),
        (&two, &[(5, 4)], "[5, 0]"),
        (&two, &[], "[0]"),
        (&two, &[(1, 1)], "[2, 1, 0] a@0 b@1 volume_changed"),
        (&merged, &[(1, 0), (3, 2)], "[3, 1, 0] c@1"),
        (&branched, &[(1, 0), (3, 0), (4, 3)], "[4, 3, 0] a@0 b@1"),
        (&branched, &[(1, 0)], "[1, 0] a@0"),
        (&[], &[(1, 0), (3, 0)], "[3, 0] volume_unconfirmed"),
    ] {
        assert_eq!(outcome(&surveyed(history, layers)), expected, "{layers:?}");
    }
}

#[test]
fn an_administrator_selects_one_branch_and_deletes_the_other() {
    let mut world = surveyed(&[(Take, "a")], &[(1, 0), (2, 1), (4, 0)]);
    assert_eq!(outcome(&world), "[4, 0] a@0 volume_unconfirmed");
    world.ok(SurveyChange::Adopt(finding(&world, FindingKind::UnknownLayer)).command());
    assert_eq!(outcome(&world), "[2, 1, 0] a@0");
    assert_eq!(world.state.obsolete().count(), 0);
    world.ok(SurveyChange::Delete(finding(&world, FindingKind::UnknownLayer)).command());
    assert_eq!(world.state.obsolete().count(), 1);
    snapshot(&mut world, Delete, "a");
    assert_eq!(outcome(&world), "[2, 0]");
}

#[test]
fn a_vm_of_a_lost_host_returns_but_not_from_an_unfinished_copy() {
    for mark in [None, Some(MoveMark::read(UNFINISHED))] {
        let (mut world, is_held) = (world(), mark.is_some());
        world.ok(create(DB, on_disks("db", &["data"])));
        world.state.found(BETA, &Meta::host(world.at)).unwrap();
        list_all(
            &mut world,
            &[FoundVolume {
                mark,
                ..copy(DATA, &[])
            }],
        );
        let data = world.state.volume(world.vm(DB).disks[0].volume).unwrap();
        assert_eq!((data.pool, data.is_held()), (Some(NAS), is_held));
    }
}

#[test]
fn a_request_to_delete_survives_neither_a_restore_nor_its_first_attempt() {
    let unknown = [copy(VolumeId(Uuid::from_u128(77)), &[])];
    for event in 0..3 {
        let mut world = world();
        list_all(&mut world, &unknown);
        let select = finding(&world, FindingKind::UnknownVolume);
        world.ok(SurveyChange::Delete(select.clone()).command());
        let request = world.state.data_to_delete(HOST)[0].request;
        assert!(
            world
                .refused(SurveyChange::Adopt(select).command())
                .starts_with("wrong_phase")
        );
        let problem = Some("locked".to_owned());
        match event {
            0 => drop(world.state.found(HOST, &Meta::host(world.at)).unwrap()),
            1 => drop(world.ok(SurveyChange::Start { pool: Some(NAS) }.command())),
            _ => drop(world.ok(SurveyChange::Deleted { request, problem }.command())),
        }
        list_all(&mut world, &unknown);
        assert_eq!(world.state.data_to_delete(HOST), []);
    }
}

#[test]
fn a_listing_from_before_the_request_is_ignored() {
    let mut world = world();
    world.ok(raise());
    let (storage, since) = (Storage::Pool(NAS), world.state.revision());
    let listing = Listing {
        since,
        ..Listing::default()
    };
    world.ok(SurveyChange::Start { pool: Some(NAS) }.command());
    world.ok(SurveyChange::Listed { storage, listing }.command());
    assert!(world.state.storage_to_list(HOST).contains(&storage));
}

#[test]
fn the_losses_of_a_host_include_the_firmware_state_of_a_vm_that_stays() {
    let mut world = world();
    world.ok(create(WEB, on_disks("web", &["data", "root"])));
    let lost = joining::lost_with(&world.state, HOST);
    assert!(lost.contains(&"the UEFI variables and TPM state of vm `web`".to_owned()));
}

#[test]
fn a_revert_keeps_a_snapshot_but_a_namesake_in_the_same_layer_does_not() {
    for (later, expected) in [
        (&[Revert][..], ["[2, 0] a@0", "[1, 0] a@0"]),
        (&[Delete, Take], ["[2, 0]", "[1, 0]"]),
    ] {
        let mut world = world();
        world.ok(raise());
        world.ok(create(WEB, on_disks("web", &["root"])));
        snapshot(&mut world, Take, "a");
        let older = world.state.clone();
        later.iter().for_each(|it| snapshot(&mut world, *it, "a"));
        let newer = world.state.clone();
        for ((state, stored, head), expected) in [(&older, &newer, 2), (&newer, &older, 1)]
            .into_iter()
            .zip(expected)
        {
            world.state = state.clone();
            world.ok(SurveyChange::Start { pool: Some(NAS) }.command());
            let definition = stored.definition(stored.vm(WEB).unwrap()).unwrap();
            let mut listing = Listing {
                since: world.state.revision(),
                volumes: vec![copy(ROOT, &[(head, 0)])],
                ..Listing::default()
            };
            // A newer record needs no definition.
            if head == 2 {
                listing.snapshots = state.stored_snapshots(&definition);
            }
            let storage = Storage::Pool(NAS);
            world.ok(SurveyChange::Listed { storage, listing }.command());
            list_all(&mut world, &[]);
            world.ok(Command::VolumeSeen {
                volume: ROOT,
                overlays: vec![head],
                size: Mib(64),
                hold: None,
            });
            assert_eq!(outcome(&world), expected);
        }
    }
}

/// The snapshot `a` of `web` includes these volumes, which are detached.
fn retaining(volumes: &[&str]) -> World {
    let mut world = world();
    world.ok(raise());
    world.ok(create(WEB, on_disks("web", volumes)));
    snapshot(&mut world, Take, "a");
    world.ok(update(WEB, from_value(json!({"disks": []})).unwrap()));
    world
}

#[test]
fn a_retained_volume_inherits_the_layer_of_an_unconfirmed_snapshot() {
    let mut world = retaining(&["root", "data"]);
    world.state.found(HOST, &Meta::host(world.at)).unwrap();
    list_all(&mut world, &[copy(ROOT, &[])]);
    assert!(world.vm(WEB).snapshots.taken.is_empty());
    let files = json!(world.state.volume(DATA).unwrap().files);
    assert_eq!(files["inherited"], json!([0]));
}

#[test]
fn a_vm_of_a_lost_host_stays_if_its_retained_volume_is_found() {
    for found in [vec![copy(DATA, &[(1, 0)])], Vec::new()] {
        let mut world = retaining(&["data"]);
        world.state.found(BETA, &Meta::host(world.at)).unwrap();
        list_all(&mut world, &found);
        assert_eq!(world.state.vm(WEB).is_none(), found.is_empty());
        assert_eq!(world.state.volume(DATA).is_none(), found.is_empty());
    }
}

#[test]
fn a_migration_does_not_replace_a_found_copy_of_a_retained_volume() {
    let mut world = retaining(&["data"]);
    let storage = Storage::of(None, BETA);
    let listing = Listing {
        since: world.state.revision(),
        volumes: vec![copy(DATA, &[])],
        ..Listing::default()
    };
    world.ok(SurveyChange::Listed { storage, listing }.command());
    let refusal = world.refused(Command::VmMove {
        vm: WEB,
        host: HOST,
        spec: from_value(json!({"host": "beta"})).unwrap(),
    });
    assert!(refusal.contains("another copy"), "{refusal}");
}

#[test]
fn the_stored_definition_names_the_active_branch() {
    let mut world = world();
    world.ok(raise());
    world.ok(create(WEB, on_disks("web", &["root"])));
    let older = world.state.clone();
    for (act, name) in [
        (Take, "a"),
        (Take, "b"),
        (Revert, "a"),
        (Take, "c"),
        (Revert, "b"),
        (Delete, "b"),
    ] {
        snapshot(&mut world, act, name);
    }
    let definition = world.state.definition(world.vm(WEB)).unwrap();
    // The second pool has a layer that the definition lacks, so the definition is out of date.
    for (layers, expected) in [
        (&[(1, 0), (3, 0)][..], "[1, 0]"),
        (&[(1, 0), (3, 0), (7, 0)], "[7, 0] volume_unconfirmed"),
    ] {
        world.state = older.clone();
        world.ok(SurveyChange::Start { pool: Some(NAS) }.command());
        let listing = Listing {
            since: world.state.revision(),
            volumes: vec![copy(ROOT, layers)],
            snapshots: world.state.stored_snapshots(&definition),
            ..Listing::default()
        };
        let storage = Storage::Pool(NAS);
        world.ok(SurveyChange::Listed { storage, listing }.command());
        list_all(&mut world, &[]);
        let overlays = layers.iter().map(|it| it.0).collect();
        world.ok(Command::VolumeSeen {
            volume: ROOT,
            overlays,
            size: Mib(64),
            hold: None,
        });
        assert_eq!(outcome(&world), expected);
    }
}

#[test]
fn no_hint_advises_deleting_a_held_volume() {
    let mut world = surveyed(&[], &[(1, 0), (3, 0)]);
    let start = world.start(WEB);
    for request in [
        start,
        patch(WEB, json!({"disks": [{"volume": "root", "bus": "nvme"}]})),
    ] {
        let refusal = world.refused(request);
        assert!(refusal.contains("`lqx volume accept`"), "{refusal}");
    }
}

#[test]
fn an_unknown_branch_refuses_the_deletion_of_a_vm_that_would_have_to_merge_it() {
    let mut world = surveyed(&[(Take, "a")], &[(1, 0), (2, 1)]);
    snapshot(&mut world, Revert, "a");
    let (layer, delete) = (
        finding(&world, FindingKind::UnknownLayer),
        world.vm_delete(WEB),
    );
    let refusal = world.refused(delete.clone());
    assert!(refusal.contains(&layer.id), "{refusal}");
    world.ok(SurveyChange::Delete(layer).command());
    world.ok(delete);
    assert!(world.vm(WEB).snapshots.work.is_some());
}

/// Lists all storage. `pool` holds a volume that the cluster does not know, whose ID is returned.
pub fn list_unknown(world: &mut World, pool: PoolId) -> String {
    let (unknown, hosts) = (VolumeId(Uuid::from_u128(77)), world.state.hosts());
    for storage in Vec::from_iter(hosts.flat_map(|it| world.state.storage_to_list(it.id))) {
        let listing = Listing {
            since: world.state.revision(),
            volumes: Vec::from_iter((storage == Storage::Pool(pool)).then(|| copy(unknown, &[]))),
            ..Listing::default()
        };
        world.ok(SurveyChange::Listed { storage, listing }.command());
    }
    unknown.to_string()
}

#[test]
fn a_deletion_that_erases_a_pool_is_refused_while_it_has_unknown_volumes() {
    let mut world = crate::replicated::serving_three();
    let pool = world.state.replicated_pool().unwrap().0.id;
    let (unknown, task) = (list_unknown(&mut world, pool), world.task());
    let refusal = world.refused(Command::PoolDelete { pool, task });
    assert!(refusal.contains(&unknown), "{refusal}");
    world.ok(SurveyChange::Delete(finding(&world, FindingKind::UnknownVolume)).command());
    world.ok(Command::PoolDelete { pool, task });
}
