//! Restores, schedules and quotas.

use hostd_state::transitions::projects::ProjectChange;
use serde_json::{Value, from_value, json};

use super::*;

/// A backup of `web`, which the schedule lists by name and which was then deleted.
fn after_deletion(level: u32) -> (World, BackupId) {
    let mut world = world_at_level(level);
    schedule(&mut world, 0, false);
    edit_schedule(&mut world, |spec| {
        (spec.vms, spec.tags) = (vec![by_name("web")], Vec::new());
    });
    let backup = queue(&mut world, "web");
    finish_all(&mut world);
    let delete = world.vm_delete(WEB);
    world.ok(delete);
    world.ok(Command::VmRemoved { vm: WEB });
    (world, backup)
}

fn scheduled_after_restore(world: &mut World, backup: BackupId, keep_identity: bool) -> Vec<VmId> {
    let spec = VmRestore {
        keep_identity,
        ..as_copy()
    };
    begin_restore(world, backup, spec);
    let job = start(world);
    let (seeds, firmware) = Default::default();
    world.ok(report(job.task, JobReport::Restored { seeds, firmware }));
    succeed(world, &job);
    let schedule = world.state.backup_schedule(NIGHTLY).unwrap();
    world.state.backup_schedule_view(schedule).selected_vms
}

#[test]
fn only_a_vm_that_is_restored_with_its_identity_returns_to_its_schedules() {
    for (keep_identity, expected) in [(true, &[COPY][..]), (false, &[])] {
        let (mut world, backup) = after_deletion(4);
        edit_schedule(&mut world, |spec| spec.verify = true);
        let scheduled = scheduled_after_restore(&mut world, backup, keep_identity);
        assert_eq!(scheduled, expected);
    }
}

#[test]
fn a_cluster_with_older_hosts_warns_that_the_vm_is_not_scheduled() {
    for level in [3, 4] {
        let (mut world, backup) = after_deletion(level);
        let stored = world.state.backup(backup).unwrap().stored.clone().unwrap();
        let warning = world.state.schedule_warning(&stored.contents);
        assert_eq!(warning.is_some(), level == 3);
        let scheduled = scheduled_after_restore(&mut world, backup, true);
        assert_eq!(scheduled.is_empty(), level == 3);
    }
}

#[test]
fn volumes_that_a_restore_will_delete_do_not_count_towards_the_quota() {
    let (mut world, backup) = backed_up();
    let used = world.state.project_views(|_| true)[0].usage.storage_mib;
    let spec = from_value(json!({"name": "default", "quota": {"storage_mib": used}})).unwrap();
    let id = ProjectId::DEFAULT;
    let change = ProjectChange::Update { id, spec };
    world.ok(Command::Project { change });
    let request = |world: &mut World, command| {
        let meta = Meta {
            project: Some(id),
            ..Meta::host(world.at)
        };
        world.apply_with(meta, command).map(drop)
    };
    let is_over_quota = |world: &mut World, command| {
        request(world, command).is_err_and(|refused| refused.message.contains("quota"))
    };
    let keeping = restore(&mut world, backup, in_place());
    assert!(is_over_quota(&mut world, keeping));
    let spec = VmRestore {
        delete_replaced: true,
        ..in_place()
    };
    let deleting = restore(&mut world, backup, spec);
    request(&mut world, deleting).unwrap();
    let (volume, report) = (NEW_VOLUME, Report::Ready);
    world.ok(Command::VolumeObserved { volume, report });
    let job = commit(&mut world);

    // Another VM must not take over the replaced volume, which would then stay.
    let adopt = create(DB, three::on_disks("db", &["data-replaced"]));
    assert!(is_over_quota(&mut world, adopt));
    succeed(&mut world, &job);
    let usage = world.state.project_views(|_| true)[0].usage.storage_mib;
    assert_eq!(usage, used);
}

#[test]
fn a_new_vm_returns_to_the_original_pool_unless_local_storage_is_requested() {
    for (local, expected) in [(false, Some(three::NAS)), (true, None)] {
        let mut world = world();
        world.ok(create(DB, three::on_disks("db", &["root"])));
        let backup = queue(&mut world, "db");
        finish_all(&mut world);
        let spec = VmRestore { local, ..as_copy() };
        let command = restore(&mut world, backup, spec);
        world.ok(command);
        assert_eq!(world.state.volume(NEW_VOLUME).unwrap().pool, expected);
    }
}

#[test]
fn a_restore_avoids_a_full_host() {
    let (mut world, backup) = backed_up();
    let full =
        json!({"total_bytes": 1 << 20, "free_bytes": 0, "other_bytes": 0, "reserve_bytes": 0});
    for host in [HOST, three::GAMMA] {
        let measured = json!({"storage": {"local": host}, "measurement": full, "used": []});
        let change = from_value(json!({"measured": measured})).unwrap();
        world.ok(Command::Storage { change });
    }
    let command = restore(&mut world, backup, as_copy());
    assert_refused(&mut world, command, "0 B available, but 64 MiB is required");
    let spec = VmRestore {
        host: None,
        ..as_copy()
    };
    let command = restore(&mut world, backup, spec);
    world.ok(command);
    assert_eq!(world.state.volume(NEW_VOLUME).unwrap().host, BETA);
}

#[test]
fn a_restore_finds_a_network_that_was_renamed() {
    let (mut world, backup) = backed_up();
    for new_name in ["office", "legacy"] {
        let edit = json!({"network": {"id": LAN, "update": {"name": new_name}}});
        let change = from_value(edit).unwrap();
        world.ok(Command::Edit { change });
    }
    world.state = snapshot::decode(&snapshot::encode(&world.state).unwrap()).unwrap();
    let command = restore(&mut world, backup, as_copy());
    world.ok(command);
    assert_eq!(world.vm(COPY).nics[0].network, LAN);
}

#[test]
fn a_plain_backup_does_not_decrypt_the_disk_that_it_replaces() {
    let (mut world, backup) = backed_up();
    world.ok(crate::encryption::import(&[1]));
    let set_disks = |disks: Value| update(WEB, from_value(json!({"disks": disks})).unwrap());
    let (volume, task) = (DATA, world.task());
    world.ok(set_disks(json!([])));
    world.ok(Command::VolumeDelete { volume, task });
    world.ok(Command::VolumeRemoved { volume });
    let spec = json!({"name": "data", "host": "alpha", "encrypted": true});
    crate::encryption::add_volume(&mut world, VolumeId(task.0), spec);
    world.ok(set_disks(json!([{"volume": "data"}])));
    begin_restore(&mut world, backup, in_place());
    assert!(world.state.is_encrypted(NEW_VOLUME));
}
