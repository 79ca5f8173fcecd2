//! Shared-LUN pools: settings, creation, new LUNs, attaching and detaching.

mod fencing;
mod seeded;

use api::FaultCode;
use api::ids::{HostId, PoolId, TaskId, VolumeId};
use api::pools::{LunScan, PoolPhase, PoolStatus, SharedLun};
use api::tasks::TaskPhase;
use api::volumes::{VolumeMove, VolumePhase};
use hostd_state::records::encryption::alternate_id;
use hostd_state::records::pools::datastore::{DatastoreRecord, Stage};
use hostd_state::records::vms::snapshots::SnapshotAct;
use hostd_state::transitions::edits::Edit;
use hostd_state::transitions::moves::MoveReport;
use hostd_state::transitions::pools::datastore::{DatastoreChange, RecoveredVolume, scan_settings};
use hostd_state::{Command, Report};
use serde_json::{Value, from_value, json};
use uuid::Uuid;

use crate::common::three::*;
use crate::common::*;
use crate::encryption;

const SAN: PoolId = PoolId(Uuid::from_u128(71));
const DISK: VolumeId = VolumeId(Uuid::from_u128(72));
const HOSTS: [HostId; 3] = [HOST, BETA, GAMMA];

fn cluster() -> World {
    let mut world = world();
    world.ok(raise());
    world
}

fn store(world: &World) -> &DatastoreRecord {
    world.state.datastore(SAN).unwrap()
}

fn settings(world: &World) -> &SharedLun {
    world.state.pool(SAN).unwrap().shared_lun().unwrap()
}

fn change(world: &mut World, change: DatastoreChange) {
    world.ok(change.command(SAN));
}

fn creation(world: &mut World, pool: PoolId, settings: Value) -> (Command, TaskId) {
    let text = if pool == SAN { "san" } else { "other" };
    let spec = from_value(json!({"name": text, "kind": {"shared_lun": settings}})).unwrap();
    let task = world.task();
    (Command::PoolCreate { pool, task, spec }, task)
}

fn begin(world: &mut World, settings: Value) -> TaskId {
    let (command, task) = creation(world, SAN, settings);
    world.ok(command);
    task
}

fn check(world: &mut World, hosts: &[HostId], reservations: bool) {
    let check = store(world).check().unwrap();
    for &host in hosts {
        let checked = DatastoreChange::Checked {
            host,
            check,
            reservations,
        };
        change(world, checked);
    }
}

fn observe(world: &mut World, host: HostId, report: Report) {
    world.ok(Command::PoolObserved {
        pool: SAN,
        host,
        report,
    });
}

fn finish(world: &mut World, volumes: Vec<RecoveredVolume>) {
    let key = store(world).members[&HOST];
    change(world, DatastoreChange::SetUp { key, volumes });
    for host in HOSTS {
        observe(world, host, Report::Ready);
    }
}

/// Three hosts with the pool `san`.
pub(crate) fn serving(reservations: bool) -> World {
    let mut world = cluster();
    begin(&mut world, json!({"luns": ["naa.1"]}));
    check(&mut world, &HOSTS, reservations);
    finish(&mut world, Vec::new());
    world
}

/// Begins to create a volume on `alpha`.
fn begin_volume(world: &mut World, volume: VolumeId, text: &str) {
    let mut create = world.volume_create(volume, text, 64);
    if let Command::VolumeCreate { spec, .. } = &mut create {
        (spec.pool, spec.host) = (Some(by_name("san")), Some(by_name("alpha")));
    }
    world.ok(create);
}

fn add_volume(world: &mut World, volume: VolumeId, text: &str) {
    begin_volume(world, volume, text);
    let report = Report::Ready;
    world.ok(Command::VolumeObserved { volume, report });
}

fn set(settings: Value) -> Command {
    let update = from_value(json!({"kind": {"shared_lun": settings}})).unwrap();
    let change = Box::new(Edit::Pool { id: SAN, update });
    Command::Edit { change }
}

fn failure(world: &World, task: TaskId) -> String {
    match &world.state.task(task).unwrap().phase {
        TaskPhase::Failed { error } => error.message.clone(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn invalid_settings_are_refused_with_their_cause() {
    let mut world = serving(true);
    let iscsi = json!({"portal": "a", "target": "iqn.2026-01.test:vms"});
    let nvme = |portals: Value| json!({"portals": portals, "subsystem": "nqn.2026-01.test:vms"});
    let luns = ["naa.2"];
    #[rustfmt::skip]
    let cases = [
        (json!({"luns": []}), "needs 1 to 32 LUNs"),
        (json!({"luns": ["../a"]}), "invalid WWID"),
        (json!({"luns": ["naa.a", "naa.A"]}), "named twice"),
        (json!({"luns": ["NAA.1"]}), "pool `san` already uses LUN"),
        (json!({"luns": luns, "erase": ["naa.3"]}), "not one of the new LUNs"),
        (json!({"luns": luns, "take_over": true}), "only together with `attach`"),
        (json!({"luns": luns, "attach": true, "erase": luns}), "combined with `erase`"),
        (json!({"luns": luns, "iscsi": iscsi, "nvme_tcp": nvme(json!(["a"]))}), "cannot be combined"),
        (json!({"luns": luns, "nvme_tcp": nvme(json!([]))}), "needs 1 to 16 portals"),
        (json!({"luns": luns, "nvme_tcp": nvme(json!(["a,hostnqn=b"]))}), "invalid portal"),
    ];
    for (settings, cause) in cases {
        let (command, _) = creation(&mut world, PoolId(Uuid::from_u128(79)), settings);
        let refusal = world.refused(command);
        assert!(refusal.contains(cause), "{refusal}");
    }
}

#[test]
fn one_host_sets_the_datastore_up_after_all_have_checked_the_luns() {
    let mut world = cluster();
    let task = begin(&mut world, json!({"luns": ["naa.1"], "erase": ["naa.1"]}));
    check(&mut world, &[GAMMA, BETA], true);
    observe(&mut world, BETA, Report::Ready);
    assert!(store(&world).members.is_empty() && !world.state.pool(SAN).unwrap().founded);
    check(&mut world, &[HOST], true);
    assert_eq!(Vec::from_iter(store(&world).members.keys()), [&HOST]);
    change(&mut world, DatastoreChange::Request { host: BETA });
    assert_eq!(store(&world).owner, None);
    let volumes = Vec::new();
    change(&mut world, DatastoreChange::SetUp { key: 1, volumes });
    assert_eq!(store(&world).stage, Stage::SettingUp);

    finish(&mut world, Vec::new());
    assert_eq!(store(&world).members.len(), 3);
    assert_eq!(world.state.task(task).unwrap().phase, TaskPhase::Succeeded);
    assert!(settings(&world).erase.is_empty(), "consent is given once");
}

#[test]
fn a_failed_creation_gives_its_cause_and_leaves_no_pool() {
    let mut world = cluster();
    let task = begin(&mut world, json!({"luns": ["naa.1"]}));
    check(&mut world, &[HOST, GAMMA], true);
    observe(&mut world, BETA, Report::Failed(fault(FaultCode::InUse)));
    assert_eq!(failure(&world, task), "host `beta`: it did not work");
    assert!(store(&world).members.is_empty());
    for host in HOSTS {
        world.ok(Command::PoolRemoved { pool: SAN, host });
    }
    assert!(world.state.pool(SAN).is_none());

    let task = begin(&mut world, json!({"luns": ["naa.1"]}));
    check(&mut world, &HOSTS, true);
    assert!(world.state.hosts_with_leases().contains(&HOST));
    let (host, term) = (HOST, 0);
    world.ok(Command::HostLost { host, term });
    assert!(failure(&world, task).contains("was setting the datastore up"));
    assert_eq!(world.state.pool(SAN).unwrap().phase, PoolPhase::Deleting);
}

#[test]
fn a_lun_joins_the_settings_only_when_every_host_has_checked_it() {
    let mut world = serving(true);
    let both = json!({"luns": ["naa.1", "naa.2"]});
    let refusal = world.refused(set(json!({"luns": ["naa.2"]})));
    assert!(refusal.contains("only be appended"), "{refusal}");
    world.ok(set(both.clone()));
    check(&mut world, &[BETA], false);
    let view = world.state.pool_view(world.state.pool(SAN).unwrap());
    let cause = view.datastore.unwrap().add_failure.unwrap().cause;
    assert!(cause.contains("persistent reservations"), "{cause}");

    for (fault, luns) in [(Some(fault(FaultCode::Invalid)), 1), (None, 2)] {
        world.ok(set(both.clone()));
        let addition = store(&world).check().unwrap();
        check(&mut world, &[HOST, BETA], true);
        assert_eq!(settings(&world).luns, ["naa.1"]);
        check(&mut world, &[GAMMA], true);
        assert_eq!(settings(&world).luns, ["naa.1", "naa.2"]);
        assert!(world.refused(set(both.clone())).contains("is adding LUNs"));
        change(&mut world, DatastoreChange::Added { addition, fault });
        assert_eq!(settings(&world).luns.len(), luns);
        assert_eq!(store(&world).add_failure.is_some(), luns == 1);
        assert_eq!(store(&world).addition, None);
    }
}

#[test]
fn the_secret_is_kept_by_an_update_used_by_a_scan_and_never_shown() {
    let mut world = cluster();
    let mut iscsi = json!({"portal": "a", "target": "iqn.t", "user": "u", "secret": "hunter2"});
    begin(&mut world, json!({"luns": ["naa.1"], "iscsi": iscsi}));
    check(&mut world, &HOSTS, true);
    finish(&mut world, Vec::new());
    iscsi["portals"] = json!(["b", "c"]);
    world.ok(set(json!({"luns": ["naa.1"], "iscsi": iscsi})));
    (iscsi["secret"], iscsi["portals"]) = (Value::Null, json!(["b", "d"]));
    let refusal = world.refused(set(json!({"luns": ["naa.1"], "iscsi": iscsi})));
    assert!(refusal.contains("stored CHAP secret"), "{refusal}");
    iscsi["portals"] = json!(["b"]);
    world.ok(set(json!({"luns": ["naa.1"], "iscsi": iscsi})));
    let scan = LunScan {
        pool: Some(by_name("san")),
        ..LunScan::default()
    };
    let used = scan_settings(&world.state, &scan).unwrap().iscsi.unwrap();
    assert_eq!(used.secret.unwrap().0, "hunter2");
    assert_eq!(used.portals.unwrap(), ["b"]);
    let view = world.state.pool_view(world.state.pool(SAN).unwrap());
    assert!(!json!(view).to_string().contains("hunter2"));
    let refusal = world.refused(set(json!({"luns": ["naa.1"]})));
    assert!(refusal.contains("cannot be moved"), "{refusal}");
}

#[test]
fn attaching_recovers_the_volumes_and_detaching_forgets_them() {
    let mut world = cluster();
    begin(&mut world, json!({"luns": ["naa.1"], "attach": true}));
    check(&mut world, &HOSTS, true);
    let found = |volume, text: &str, chain: &[u32]| RecoveredVolume {
        volume,
        name: text.to_owned(),
        size_bytes: 64 << 20,
        chain: chain.to_vec(),
        last_layer: 4,
        base: None,
        key: None,
        moved_to: None,
        is_incomplete: false,
    };
    let damaged = VolumeId(Uuid::from_u128(73));
    let volumes = vec![
        found(DISK, "root", &[3, 1, 0]),
        found(damaged, "damaged", &[2]),
        found(ROOT, "left-by-a-move", &[0]),
    ];
    finish(&mut world, volumes);
    let disk = world.state.volume(DISK).unwrap();
    assert_eq!(disk.name, name("root-recovered"));
    assert_eq!(disk.files.chain(disk.files.head()), [3, 1, 0]);
    assert_eq!((disk.files.next(), disk.phase), (5, VolumePhase::Ready));
    let damaged = world.state.volume(damaged).unwrap();
    assert_eq!(damaged.phase, VolumePhase::Failed);
    assert_eq!(world.state.volume(ROOT).unwrap().pool, Some(NAS));
    assert!(!settings(&world).attach);

    world.ok(create(WEB, on_disks("web", &["root-recovered"])));
    let task = world.task();
    let refusal = world.refused(DatastoreChange::Detach { task }.command(SAN));
    assert!(refusal.contains("VM `web` uses pool `san`"), "{refusal}");
    let delete = world.vm_delete(WEB);
    world.ok(delete);
    world.ok(Command::VmRemoved { vm: WEB });
    change(&mut world, DatastoreChange::Request { host: BETA });
    change(&mut world, DatastoreChange::Detach { task });
    assert!(world.state.volume(DISK).is_none());
    // The last host needs the ownership to release the datastore.
    change(&mut world, DatastoreChange::Request { host: HOST });
    let (pool, host) = (SAN, BETA);
    world.ok(Command::PoolRemoved { pool, host });
    assert_eq!(store(&world).owner, Some(HOST));
}

#[test]
fn detaching_purges_the_trash_first_and_erases_nothing_else() {
    let world = &mut serving(true);
    let kept = VolumeId(Uuid::from_u128(73));
    add_volume(world, DISK, "disk");
    add_volume(world, kept, "kept");
    crate::trash_space::trash(world, api::projects::ObjectKind::Volume, DISK.0);
    let detach = DatastoreChange::Detach { task: world.task() }.command(SAN);
    crate::destroy::assert_needs_destroy(world, detach.clone());
    let listed = crate::trash::effects(world, detach.clone());
    assert_eq!(listed, "volume `disk` would be deleted permanently\n");

    world.ok(detach);
    let phases = |world: &World| {
        let volumes = [DISK, kept].map(|id| world.state.volume(id).map(|it| it.phase));
        (volumes, world.state.pool(SAN).unwrap().phase)
    };
    let purging = [Some(VolumePhase::Deleting), Some(VolumePhase::Ready)];
    assert_eq!(phases(world), (purging, PoolPhase::Ready));
    world.ok(Command::VolumeRemoved { volume: DISK });
    assert_eq!(phases(world), ([None, None], PoolPhase::Deleting));
}

#[test]
fn a_revert_needs_free_extents_for_its_overlay_and_the_saved_memory() {
    let mut world = serving(true);
    add_volume(&mut world, DISK, "disk");
    runs(&mut world, WEB, on_disks("web", &["disk"]));
    world.take_with_memory("warm");
    let revert_with = |world: &mut World, free_mib: u64| {
        let status = PoolStatus {
            total_bytes: 4096 << 20,
            used_bytes: (4096 - free_mib) << 20,
            ..PoolStatus::default()
        };
        world.ok(Command::PoolMeasured { pool: SAN, status });
        world.snapshot(SnapshotAct::Revert, "warm")
    };
    let revert = revert_with(&mut world, 356);
    let refusal = world.refused(revert);
    assert!(refusal.contains("360 MiB of data"), "{refusal}");
    let revert = revert_with(&mut world, 360);
    world.ok(revert);
}

fn marked(volume: VolumeId, chain: &[u32]) -> RecoveredVolume {
    RecoveredVolume {
        volume,
        name: "half".to_owned(),
        size_bytes: 64 << 20,
        chain: chain.to_vec(),
        last_layer: 2,
        base: None,
        key: None,
        moved_to: None,
        is_incomplete: true,
    }
}

#[test]
fn an_incomplete_volume_is_unusable_and_keeps_its_mark_until_it_is_accepted() {
    let mut world = cluster();
    begin(&mut world, json!({"luns": ["naa.1"], "attach": true}));
    check(&mut world, &HOSTS, true);
    let damaged = VolumeId(Uuid::from_u128(73));
    finish(
        &mut world,
        vec![marked(DISK, &[1, 0]), marked(damaged, &[2])],
    );
    let refusal = world.refused(create(WEB, on_disks("web", &["half"])));
    assert!(refusal.contains("has failed"), "{refusal}");
    assert!(!world.state.has_contents(DISK, Some(SAN)));

    let accept = |world: &mut World, volume| Command::VolumeGrow {
        volume,
        task: world.task(),
        update: from_value(json!({"accept_incomplete": true})).unwrap(),
    };
    let command = accept(&mut world, damaged);
    assert!(
        world
            .refused(command)
            .contains("not recovered as incomplete")
    );
    for _ in 0..2 {
        let command = accept(&mut world, DISK);
        world.ok(command);
    }
    assert!(world.state.has_contents(DISK, Some(SAN)));
    assert_eq!(world.state.volume(DISK).unwrap().files.head(), 1);
    runs(&mut world, WEB, on_disks("web", &["half"]));
}

#[test]
fn the_source_of_a_move_is_held_when_its_pool_is_attached() {
    let mut world = cluster();
    let mut source = RecoveredVolume {
        is_incomplete: false,
        ..marked(DISK, &[0])
    };
    source.moved_to = from_value(json!("pool.1.other")).unwrap();
    begin(&mut world, json!({"luns": ["naa.1"], "attach": true}));
    check(&mut world, &HOSTS, true);
    finish(&mut world, vec![source]);
    let held = world.state.volume(DISK).unwrap();
    assert!(
        held.is_held()
            && held
                .condition
                .as_ref()
                .unwrap()
                .cause
                .contains("pool `other`")
    );
}

#[test]
fn a_source_that_is_known_to_be_current_loses_its_mark() {
    let moving = || {
        let mut world = cluster();
        runs(&mut world, WEB, on_disks("web", &["root"]));
        let (volume, task, report) = (ROOT, world.task(), MoveReport::Starting(1));
        let spec = VolumeMove::default();
        world.ok(Command::VolumeMove { volume, task, spec });
        world.ok(Command::VolumeMoveObserved {
            volume,
            task,
            report,
        });
        world
    };
    let is_unmarked = |world: &World| world.state.volume(ROOT).unwrap().moving.is_some();
    let mut world = moving();
    world.ok(Command::HostSilent { host: HOST });
    world.ok(Command::HostRemove {
        host: HOST,
        force: true,
    });
    assert!(is_unmarked(&world));

    for founder in [HOST, BETA] {
        let mut world = moving();
        let meta = hostd_state::Meta::host(world.at);
        world.state.found(founder, &meta).unwrap();
        world.ok(Command::VolumeSeen {
            volume: ROOT,
            overlays: Vec::new(),
            size: api::units::Mib(64),
            hold: Some(fault(FaultCode::VolumeMoved)),
        });
        assert_eq!(is_unmarked(&world), founder == HOST);
        assert_eq!(world.state.volume(ROOT).unwrap().is_held(), founder == BETA);
    }
}

#[test]
fn a_surviving_host_holds_the_local_source_of_a_move_that_may_have_ended() {
    for (level, is_running, is_held) in [(5, false, false), (6, true, false), (6, false, true)] {
        let mut world = world();
        world.ok(Command::LevelRaise { level });
        if is_running {
            runs(&mut world, WEB, on_disks("web", &["data"]));
        }
        let (volume, task, report) = (DATA, world.task(), MoveReport::Starting(1));
        let spec = from_value(json!({"pool": "nas"})).unwrap();
        world.ok(Command::VolumeMove { volume, task, spec });
        world.ok(Command::VolumeMoveObserved {
            volume,
            task,
            report,
        });
        world
            .state
            .found(HOST, &hostd_state::Meta::host(world.at))
            .unwrap();
        assert_eq!(world.state.volume(DATA).unwrap().is_held(), is_held);
    }
}

#[test]
fn a_volume_that_level_4_has_named_as_incomplete_stays_refused() {
    let mut found = marked(DISK, &[0]);
    found.is_incomplete = false;
    found.name = format!("incomplete-{}", DISK.0.simple());

    let mut world = world();
    world.ok(Command::LevelRaise { level: 4 });
    assert!(world.state.can_adopt_pool().is_err());
    begin(&mut world, json!({"luns": ["naa.1"], "attach": true}));
    check(&mut world, &HOSTS, true);
    finish(&mut world, vec![found]);
    world.ok(raise());
    world.state.can_adopt_pool().unwrap();
    let is_refused = |id| world.state.volume(id).unwrap().named_incomplete().is_some();
    assert_eq!([DISK, DATA].map(is_refused), [true, false]);
}

#[test]
fn the_destination_of_a_move_lacks_its_contents_until_the_commit() {
    let mut world = serving(true);
    begin_volume(&mut world, DISK, "empty");
    assert!(world.state.has_contents(DISK, Some(SAN)));

    let (volume, task, pool) = (DATA, world.task(), Some(by_name("san")));
    let spec: VolumeMove = from_value(json!({"pool": pool})).unwrap();
    world.ok(Command::VolumeMove { volume, task, spec });
    for report in [MoveReport::Starting(1), MoveReport::Synchronized(1)] {
        assert!(!world.state.has_contents(volume, Some(SAN)));
        world.ok(Command::VolumeMoveObserved {
            volume,
            task,
            report,
        });
    }
    assert!(world.state.has_contents(volume, Some(SAN)));
}

#[test]
fn recovered_volumes_keep_their_labels_whatever_the_policy() {
    let mut world = cluster();
    world.ok(encryption::import(&[1]));
    world.ok(encryption::require_in(Default::default()));
    begin(&mut world, json!({"luns": ["naa.1"], "attach": true}));
    check(&mut world, &HOSTS, true);
    let ids = [DISK, alternate_id(DISK), alternate_id(ROOT)];
    let mut found = ids.map(|id| marked(id, &[0]));
    found[1].key = Some(encryption::label(2, 7));
    finish(&mut world, found.to_vec());
    assert_eq!(
        ids.map(|id| world.state.volume(id).is_some()),
        [true, true, false]
    );
    assert!(!world.state.is_encrypted(DISK));
    assert_eq!(encryption::label_of(&world, ids[1]), found[1].key);
}

#[test]
fn a_layer_that_is_newer_than_the_tags_becomes_the_head() {
    use hostd_state::jobs::survey::SurveyChange;
    use hostd_state::records::survey::{FoundVolume, Listing};
    let mut world = cluster();
    begin(&mut world, json!({"luns": ["naa.1"], "attach": true}));
    check(&mut world, &HOSTS, true);
    let mut tagged = marked(DISK, &[1, 0]);
    tagged.is_incomplete = false;
    finish(&mut world, vec![tagged]);
    assert!(world.state.volume(DISK).unwrap().is_unseen());

    let mut found = FoundVolume::new(DISK);
    (found.size, found.layers) = (api::units::Mib(64), vec![(1, 0), (2, 1)]);
    let listing = Listing {
        since: world.state.revision(),
        volumes: vec![found],
        ..Listing::default()
    };
    let storage = hostd_state::records::space::Storage::Pool(SAN);
    world.ok(SurveyChange::Listed { storage, listing }.command());
    assert_eq!(world.state.volume(DISK).unwrap().files.head(), 2);
}
