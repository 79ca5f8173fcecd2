//! Cluster keys, the data keys of volumes and VMs, and encryption policies.

use api::FaultCode;
use api::encryption::{HostKeys, KeyServer};
use api::ids::*;
use api::units::Millis;
use api::volumes::VolumePhase;
use hostd_state::apply::snapshot;
use hostd_state::records::encryption::{ClusterKeyRecord, KeyLabel, KeyOwner, alternate_id};
use hostd_state::transitions::encryption::{EncryptionChange as Change, LabelChange};
use hostd_state::{Command, Meta, Report};
use serde_json::{Value, from_value, json};
use uuid::Uuid;

use crate::common::three::{self, BETA, DATA, GAMMA, NAS, on_disks, runs};
use crate::common::*;

const SAFE: VolumeId = VolumeId(Uuid::from_u128(60));
const COPY: VolumeId = VolumeId(Uuid::from_u128(61));

pub fn command(change: Change) -> Command {
    Command::Encryption { change }
}

fn key(number: u8) -> ClusterKeyRecord {
    ClusterKeyRecord {
        id: format!("{number:016x}"),
        created_at: Millis(1),
        server_id: None,
    }
}

pub fn label(cluster_key: u8, data_key: u8) -> KeyLabel {
    KeyLabel::new(&key(cluster_key).id, &format!("{data_key:0144x}")).unwrap()
}

/// Imports a file with these keys. In a cluster without keys, that enables encryption.
pub fn import(keys: &[u8]) -> Command {
    command(Change::KeysImported(
        keys.iter().copied().map(key).collect(),
    ))
}

pub fn require_in(project: ProjectId) -> Command {
    let required = true;
    command(Change::ProjectPolicy { project, required })
}

fn report(world: &mut World, hosts: &[HostId], keys: &[u8]) {
    for host in hosts {
        world.ok(command(Change::HostObserved(HostKeys {
            host: *host,
            keys: keys.iter().map(|it| key(*it).id).collect(),
            sealed: true,
            problem: None,
        })));
    }
}

fn new_volume(world: &mut World, volume: VolumeId, mut spec: Value) -> Command {
    spec["size"] = json!(64);
    let (task, host, spec) = (world.task(), HOST, from_value(spec).unwrap());
    Command::VolumeCreate {
        volume,
        task,
        host,
        spec,
    }
}

pub fn add_volume(world: &mut World, volume: VolumeId, spec: Value) {
    let (create, report) = (new_volume(world, volume, spec), Report::Ready);
    world.ok(create);
    world.ok(Command::VolumeObserved { volume, report });
}

fn set_label(world: &mut World, volume: VolumeId, old: Option<KeyLabel>, new: KeyLabel) {
    let key = world.state.data_key(KeyOwner::Volume(volume)).unwrap();
    world.ok(command(Change::Labelled(vec![LabelChange {
        key,
        old,
        new,
    }])));
}

pub fn label_of(world: &World, volume: VolumeId) -> Option<KeyLabel> {
    let key = world.state.data_key(KeyOwner::Volume(volume))?;
    world.state.key_label(key).cloned()
}

#[track_caller]
fn assert_refused(world: &mut World, command: Command, reason: &str) {
    let refusal = world.refused(command);
    assert!(refusal.contains(reason), "{refusal}");
}

/// Three hosts with key 1, and the encrypted volume `safe` in their pool.
fn world() -> World {
    let mut world = three::world();
    world.ok(raise());
    world.ok(import(&[1]));
    report(&mut world, &[HOST, BETA, GAMMA], &[1]);
    add_volume(
        &mut world,
        SAFE,
        json!({"name": "safe", "pool": "nas", "encrypted": true}),
    );
    set_label(&mut world, SAFE, None, label(1, 7));
    world
}

/// `world`, with VM `web` on `safe`, and its clone `db` on [`COPY`].
fn cloned() -> World {
    let mut world = world();
    world.ok(create(WEB, on_disks("web", &["safe"])));
    let volumes = vec![(COPY, world.task())];
    world.ok(Command::VmClone {
        vm: DB,
        of: WEB,
        spec: from_value(json!({"name": "db"})).unwrap(),
        volumes,
        macs: Vec::new(),
    });
    let (volume, report) = (COPY, Report::Ready);
    world.ok(Command::VolumeObserved { volume, report });
    world
}

#[test]
fn nothing_is_encrypted_until_the_key_is_saved_and_on_every_host_that_is_up() {
    let mut world = three::world();
    world.ok(raise());
    for number in [1, 2] {
        world.ok(command(Change::KeyCreated(key(number))));
    }
    assert_eq!(world.state.encryption().cluster_keys, [key(2)]);
    let create = new_volume(&mut world, SAFE, json!({"name": "safe", "encrypted": true}));
    for command in [create.clone(), require_in(ProjectId::DEFAULT)] {
        assert_refused(&mut world, command, "lqx encryption init");
    }
    report(&mut world, &[HOST, BETA], &[2]);
    assert_refused(&mut world, import(&[2]), "`gamma` has not received");
    world.ok(Command::HostSilent { host: GAMMA });
    world.ok(import(&[2]));
    world.ok(create);
    assert!(world.state.is_encrypted(SAFE));

    world.ok(import(&[3]));
    let view = world.state.encryption_view();
    assert_eq!((view.current_key, view.keys.len()), (Some(key(2).id), 2));
}

#[test]
fn a_label_changes_only_by_a_rewrap_under_the_current_key() {
    let mut world = world();
    let before = world.state.volume(SAFE).cloned();
    world.ok(command(Change::KeyCreated(key(2))));
    set_label(&mut world, SAFE, None, label(1, 8));
    set_label(&mut world, SAFE, Some(label(1, 7)), label(2, 7));
    assert_eq!(label_of(&world, SAFE), Some(label(1, 7)));

    report(&mut world, &[HOST, BETA, GAMMA], &[1, 2]);
    world.ok(import(&[1, 2]));
    set_label(&mut world, SAFE, Some(label(1, 7)), label(2, 7));
    assert_eq!(label_of(&world, SAFE), Some(label(2, 7)));
    assert_eq!(world.state.volume(SAFE).cloned(), before);
    let stored = snapshot::encode(&world.state).unwrap();
    assert_eq!(snapshot::decode(&stored).unwrap(), world.state);
}

#[test]
fn a_rotation_includes_the_keys_of_the_trash() {
    let world = &mut world();
    world.ok(create(WEB, on_disks("web", &["safe"])));
    let owners = [(KeyOwner::Volume(SAFE), 7), (KeyOwner::Vm(WEB), 8)];
    let relabel = |world: &mut World, owner, old, new| {
        let key = world.state.data_key(owner).unwrap();
        let change = LabelChange { key, old, new };
        world.ok(command(Change::Labelled(vec![change])));
    };
    relabel(world, KeyOwner::Vm(WEB), None, label(1, 8));
    crate::destroy::trash_vm(world, WEB);
    world.ok(command(Change::KeyCreated(key(2))));
    report(world, &[HOST, BETA, GAMMA], &[1, 2]);
    world.ok(import(&[1, 2]));
    for (owner, number) in owners {
        assert_eq!(world.state.cluster_keys_in_use(), [key(1).id, key(2).id]);
        relabel(world, owner, Some(label(1, number)), label(2, number));
    }
    assert_eq!(world.state.cluster_keys_in_use(), [key(2).id]);

    crate::destroy::untrash_vm(world, WEB);
    for (owner, number) in owners {
        let id = world.state.data_key(owner).unwrap();
        assert_eq!(world.state.key_label(id), Some(&label(2, number)));
    }
}

#[test]
fn a_key_server_must_hold_every_key() {
    let mut world = world();
    let set = |number| {
        let server = KeyServer {
            addresses: vec!["kms.invalid".into()],
            ca_certificate: String::new(),
            client_certificate: String::new(),
        };
        let keys = vec![ClusterKeyRecord {
            server_id: Some("17".into()),
            ..key(number)
        }];
        command(Change::ServerSet { server, keys })
    };
    assert_refused(&mut world, set(2), "is not on the key server");
    world.ok(set(1));
    let create = command(Change::KeyCreated(key(2)));
    assert_refused(&mut world, create.clone(), "key server changed");
    world.ok(command(Change::ServerRemoved));
    world.ok(create);
}

#[test]
fn a_clone_keeps_the_key_of_its_deleted_source() {
    let mut world = cloned();
    assert_eq!(world.state.encryption().data_keys.len(), 3);
    let (delete, task) = (world.vm_delete(WEB), world.task());
    world.ok(delete);
    world.ok(Command::VmRemoved { vm: WEB });
    world.ok(Command::VolumeDelete { volume: SAFE, task });
    world.ok(Command::VolumeRemoved { volume: SAFE });
    assert_eq!(label_of(&world, COPY), Some(label(1, 7)));
    assert_eq!(world.state.encryption().data_keys.len(), 2);
}

#[test]
fn an_encrypted_linked_clone_needs_an_encrypted_image() {
    let mut world = world();
    world.ok(create(WEB, on_disks("web", &["safe"])));
    let (template, image) = (TemplateId(Uuid::from_u128(70)), Uuid::from_u128(71));
    let (task, spec) = (world.task(), json!({"name": "golden", "vm": "web"}));
    for change in [
        json!({"create": {"task": task, "host": HOST, "spec": spec, "images": [image], "macs": []}}),
        json!({"captured": {"sha256": ["ab".repeat(32)]}}),
    ] {
        let change = from_value(change).unwrap();
        world.ok(Command::Template { template, change });
    }
    world.ok(require_in(ProjectId::DEFAULT));
    for (image, shared) in [("golden-disk0", Some(label(1, 7))), ("debian", None)] {
        let id = VolumeId(world.task().0);
        add_volume(
            &mut world,
            id,
            json!({"name": image, "from_image": image, "clone": "linked"}),
        );
        let volume = world.state.volume(id).unwrap();
        assert!(world.state.is_encrypted(id));
        assert_eq!(volume.linked_to().is_some(), shared.is_some());
        assert_eq!(volume.flattened, shared.is_none());
        assert_eq!(label_of(&world, id), shared);
    }
}

#[test]
fn a_policy_encrypts_new_volumes_and_keeps_plain_ones_out() {
    let mut world = world();
    let (pool, required) = (NAS, true);
    world.ok(command(Change::PoolPolicy { pool, required }));
    add_volume(&mut world, COPY, json!({"name": "new", "pool": "nas"}));
    assert!(world.state.is_encrypted(COPY) && !world.state.is_encrypted(ROOT));

    let id = ProjectId(Uuid::from_u128(72));
    let project = |change: Value| Command::Project {
        change: from_value(change).unwrap(),
    };
    world.ok(project(
        json!({"create": {"id": id, "spec": {"name": "bank"}}}),
    ));
    world.ok(require_in(id));
    let transfer = |volume: VolumeId| {
        project(json!({"move": {"id": id, "objects": [{"kind": "volume", "id": volume}]}}))
    };
    assert_refused(&mut world, transfer(DATA), "`data` is not encrypted");
    world.ok(transfer(SAFE));

    let volume = VolumeId(world.task().0);
    let mut create_in_project = |spec: Value| {
        let create = new_volume(&mut world, volume, spec);
        let meta = Meta {
            project: Some(id),
            ..Meta::host(world.at)
        };
        world.apply_with(meta, create)
    };
    let refused = create_in_project(json!({"name": "a", "kind": "folder"})).unwrap_err();
    assert!(refused.message.contains("requires encryption"), "{refused}");
    create_in_project(json!({"name": "a"})).unwrap();
    assert!(world.state.is_encrypted(volume));
}

#[test]
fn an_imported_lun_has_its_own_label_or_none_whatever_the_policy() {
    let iscsi = json!({"portal": "a", "target": "iqn.2025-01.test:vms", "state_pool": "nas"});
    for given in [None, Some(label(1, 7))] {
        let mut world = crate::pool_operations::with_pools(&[json!({"iscsi": iscsi})]);
        world.ok(import(&[1]));
        world.ok(require_in(ProjectId::DEFAULT));
        let pool = world.state.pool_ref(&by_name("pool0")).unwrap().id;
        let task = world.task();
        let adopt = |label: Value| Command::PoolLunImport {
            pool,
            volume: SAFE,
            task,
            host: HOST,
            spec: from_value(json!({"lun": 1, "name": "old", "key_label": label})).unwrap(),
        };
        assert_refused(&mut world, adopt(json!("lqx1.0")), "damaged");
        assert_refused(&mut world, adopt(json!(label(2, 7))), "does not have key");
        world.ok(adopt(json!(given)));
        assert_eq!(world.state.is_encrypted(SAFE), given.is_some());
        assert_eq!(world.state.has_unexported_lun_keys(), given.is_some());
        let keys = world.state.lun_labels().iter().map(|it| it.1).collect();
        world.ok(command(Change::Exported(keys)));
        assert!(!world.state.has_unexported_lun_keys());
    }
}

#[test]
fn work_goes_to_a_host_that_has_the_key() {
    let mut world = world();
    runs(&mut world, WEB, on_disks("web", &["safe"]));
    report(&mut world, &[BETA], &[]);
    let refused = world.state.migration_verdict(WEB, BETA).unwrap_err();
    assert!(refused.message.contains(&key(1).id), "{refused}");
    let (host, term) = (HOST, 0);
    world.ok(Command::HostSilent { host });
    world.ok(Command::HostLost { host, term });
    assert_eq!(world.vm(WEB).host, GAMMA);

    let spec = json!({"name": "new", "host": "beta", "encrypted": true});
    let create = new_volume(&mut world, COPY, spec);
    world.ok(create);
    let view = |world: &World| world.state.volume_view(world.state.volume(COPY).unwrap());
    assert_eq!(
        view(&world).condition.unwrap().code,
        FaultCode::KeyUnavailable
    );
    report(&mut world, &[BETA], &[1]);
    assert_eq!(view(&world).condition, None);
}

#[test]
fn a_recovered_cluster_adopts_the_labels_in_the_pool_but_never_drops_one() {
    let mut world = cloned();
    let found = |volume, label| {
        command(Change::VolumeFound {
            volume,
            label,
            alternate: true,
        })
    };
    world.ok(found(SAFE, Some(label(2, 9))));
    assert_eq!(label_of(&world, SAFE), Some(label(1, 7)));

    world.ok(command(Change::KeyCreated(key(2))));
    world.state.found(HOST, &Meta::host(world.at)).unwrap();
    assert_eq!(world.state.encryption().cluster_keys, [key(1)]);
    for volume in [SAFE, ROOT] {
        world.ok(found(volume, Some(label(2, 9))));
        assert_eq!(label_of(&world, volume), Some(label(2, 9)));
        assert_eq!(world.state.stored_id(volume), alternate_id(volume));
    }
    world.ok(found(COPY, None));
    assert_eq!(world.state.volume(COPY).unwrap().phase, VolumePhase::Failed);
    assert_eq!(label_of(&world, COPY), Some(label(1, 7)));

    report(&mut world, &[HOST], &[1]);
    let start = world.start(WEB);
    assert_refused(&mut world, start, &key(2).id);
}

#[test]
fn only_a_later_export_replaces_the_current_key_of_a_restored_cluster() {
    let mut world = world();
    let imports = |world: &mut World, file: &[u8], current: u8| {
        world.ok(import(file));
        assert_eq!(
            world.state.encryption().current,
            Some(key(current).id),
            "{file:?}"
        );
    };
    imports(&mut world, &[1, 8], 1);
    world.state.found(HOST, &Meta::host(world.at)).unwrap();
    imports(&mut world, &[1, 8], 1);
    imports(&mut world, &[9], 1);
    imports(&mut world, &[1, 2], 2);
    assert!(!world.state.may_rewrap_stored(&label(2, 7)));

    world.ok(Command::RestoreConfirm);
    imports(&mut world, &[1, 2, 3], 3);
    imports(&mut world, &[1, 2], 3);
    assert!(world.state.may_rewrap_stored(&label(3, 7)));
    assert!(!world.state.may_rewrap_stored(&label(2, 7)));

    world.ok(command(Change::KeyCreated(key(4))));
    report(&mut world, &[HOST], &[1, 2, 3, 4]);
    imports(&mut world, &[1, 2, 3, 4], 4);
    imports(&mut world, &[4, 5], 4);
}

#[test]
fn a_linked_clone_that_the_former_cluster_encrypted_loses_its_base() {
    let mut world = world();
    let spec = json!({"name": "thin", "pool": "nas", "from_image": "debian", "clone": "linked"});
    add_volume(&mut world, COPY, spec);
    world.state.found(HOST, &Meta::host(world.at)).unwrap();
    world.ok(command(Change::VolumeFound {
        volume: COPY,
        label: Some(label(1, 9)),
        alternate: true,
    }));
    let volume = world.state.volume(COPY).unwrap();
    assert!(volume.flattened && volume.linked_to().is_none());
}

#[test]
fn a_pool_excludes_old_releases_once_it_has_ciphertext_and_all_hosts_are_updated() {
    for (level, encrypted) in [(5, true), (6, false), (6, true)] {
        let mut world = three::world();
        world.ok(Command::LevelRaise { level });
        world.ok(import(&[1]));
        let spec = json!({"name": "new", "pool": "nas", "encrypted": encrypted});
        let create = new_volume(&mut world, SAFE, spec);
        world.ok(create);
        assert_eq!(
            world.state.excludes_old_releases(NAS),
            level == 6 && encrypted
        );
    }
}
