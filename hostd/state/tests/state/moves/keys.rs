//! Moves that encrypt, decrypt or rekey a volume.

use api::encryption::HostKeys;
use hostd_state::records::encryption::{ClusterKeyRecord, KeyOwner, alternate_id};
use hostd_state::transitions::encryption::EncryptionChange;
use serde_json::Value;

use super::*;

const CLUSTER_KEY: &str = "0123456789abcdef";

fn import_key(world: &mut World) {
    let change = EncryptionChange::KeysImported(vec![ClusterKeyRecord {
        id: CLUSTER_KEY.to_owned(),
        created_at: world.at,
        server_id: None,
    }]);
    world.ok(Command::Encryption { change });
}

fn require_encryption(world: &mut World) {
    let (pool, required) = (NAS, true);
    let change = EncryptionChange::PoolPolicy { pool, required };
    world.ok(Command::Encryption { change });
}

fn begin_with(world: &mut World, spec: Value) -> TaskId {
    let (volume, task, spec) = (ROOT, world.task(), from_value(spec).unwrap());
    world.ok(Command::VolumeMove { volume, task, spec });
    report(world, task, Starting(1));
    task
}

fn assert_refused(world: &mut World, spec: Value, cause: &str) {
    let (volume, task, spec) = (ROOT, world.task(), from_value(spec).unwrap());
    let refused = world.refused(Command::VolumeMove { volume, task, spec });
    assert!(refused.contains(cause), "{refused}");
}

fn name_and_key(world: &World) -> (VolumeId, Option<u64>) {
    let state = &world.state;
    (
        state.stored_id(ROOT),
        state.data_key(KeyOwner::Volume(ROOT)),
    )
}

#[test]
fn only_the_commit_switches_the_stored_id_and_the_key() {
    let (world, other) = (&mut world(true), alternate_id(ROOT));
    import_key(world);
    run(world);
    // Key 2 is the VM's. Its open TPM state stays in local storage.
    for (spec, cancelled, expected, leftover) in [
        (json!({"encrypted": true}), false, (other, Some(1)), ROOT),
        (json!({"rekey": true}), true, (other, Some(1)), ROOT),
        (json!({"pool": "nas"}), false, (other, Some(1)), other),
        (
            json!({"pool": "nas", "rekey": true}),
            false,
            (ROOT, Some(4)),
            other,
        ),
        (json!({"encrypted": false}), false, (ROOT, None), ROOT),
    ] {
        let before = name_and_key(world);
        let task = begin_with(world, spec);
        assert_eq!(name_and_key(world), before);
        if cancelled {
            world.ok(Command::VolumeMoveCancel { volume: ROOT });
        }
        report(world, task, Synchronized(1));
        assert_eq!(name_and_key(world), expected);
        let volume = world.state.volume(ROOT).unwrap();
        assert_eq!(world.state.second_copy_id(volume), Some(leftover));
        report(world, task, CleanedUp);
    }
    assert_eq!(world.state.data_key(KeyOwner::Vm(WEB)), Some(2));
    assert_eq!(world.state.encryption().data_keys.len(), 1);
}

#[test]
fn impossible_changes_are_refused_and_a_policy_forbids_decryption() {
    let world = &mut world(false);
    assert_refused(world, json!({"encrypted": true}), "cluster key");
    import_key(world);
    assert_refused(world, json!({"rekey": true}), "no key to replace");
    assert_refused(world, json!({"encrypted": false}), "not encrypted");
    let task = begin_with(world, json!({"encrypted": true}));
    report(world, task, Synchronized(1));
    report(world, task, CleanedUp);
    assert_refused(world, json!({"encrypted": true}), "already encrypted");
    assert_refused(world, json!({"encrypted": false, "rekey": true}), "both");

    let decrypt = json!({"pool": "nas", "encrypted": false});
    let task = begin_with(world, decrypt.clone());
    require_encryption(world);
    assert_eq!(report(world, task, Synchronized(1)), None);
    report(world, task, CleanedUp);
    assert!(world.state.is_encrypted(ROOT));
    assert_refused(world, decrypt, "requires encryption");
}

#[test]
fn encryption_by_request_or_policy_reserves_a_copy_and_drops_snapshots() {
    for (mut spec, storage) in [
        (json!({"encrypted": true}), Storage::Local(HOST)),
        (json!({"pool": "nas"}), Storage::Pool(NAS)),
    ] {
        let world = &mut with_layers();
        import_key(world);
        require_encryption(world);
        assert_refused(world, spec.clone(), "snapshots: `a`, `b`");
        let (copy, meta) = (world.state.clone(), Meta::host(world.at));
        let body = from_value(spec.clone()).unwrap();
        let preview = copy.preview_move(&meta, ROOT, world.task(), body).unwrap();
        assert!(preview.becomes_full_copy && preview.snapshots_to_drop.len() == 2);

        let before = world.state.provisioned_bytes(storage);
        spec["drop_snapshots"] = json!(true);
        let task = begin_with(world, spec);
        assert_eq!(world.state.provisioned_bytes(storage) - before, 64 << 20);
        report(world, task, Synchronized(1));
        let volume = world.state.volume(ROOT).unwrap();
        assert!(volume.files.is_one() && volume.linked_to().is_none());
        assert!(world.state.is_encrypted(ROOT));
        assert!(world.vm(WEB).snapshots.taken.iter().all(|it| it.deleting));
    }
}

#[test]
fn a_move_names_the_cluster_key_that_its_host_lacks() {
    let world = &mut world(false);
    import_key(world);
    begin_with(world, json!({"encrypted": true}));
    let shown = |it: &World| {
        it.state
            .volume_view(it.state.volume(ROOT).unwrap())
            .condition
    };
    assert!(shown(world).unwrap().cause.contains(CLUSTER_KEY));
    let change = EncryptionChange::HostObserved(HostKeys {
        host: HOST,
        keys: vec![CLUSTER_KEY.to_owned()],
        sealed: true,
        problem: None,
    });
    world.ok(Command::Encryption { change });
    assert_eq!(shown(world), None);
}
