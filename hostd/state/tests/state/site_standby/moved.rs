//! A VM that has moved here permanently owns the backups from its former site.

use api::backups::VmRestore;
use serde_json::{from_value, json};

use super::*;

const VAULT: BackupTargetId = BackupTargetId(Uuid::from_u128(91));

/// A stopped VM that was failed over to this site.
fn failed_over() -> (World, VmId) {
    let mut world = with_standby(&[64]);
    complete_copies(&mut world);
    world.pass(5);
    fail_over(&mut world);
    let vm = replica(&world).vm;
    let generation = world.vm(vm).generation;
    world.ok(observed(vm, generation, hostd_state::VmReport::Running));
    let kill = world.kill(vm);
    world.ok(kill);
    world.ok(observed(vm, generation, died()));
    settle(&mut world);
    (world, vm)
}

fn release(world: &mut World) {
    let selection = ReplicaSelection {
        vms: Vec::new(),
        force: true,
    };
    let site = SITE;
    change(world, SiteChange::Release { site, selection });
}

/// Opens a repository with a backup of the original VM, and three that only resemble it.
fn import(world: &mut World) -> [BackupId; 4] {
    let mut all = [(); 4].map(|()| contents(&[64]));
    all[1].vm = DB;
    all[2].config.uuid = Some(DB.0);
    all[3].taken_at = Millis(world.at.0 + MINUTE_MS);
    let found = all.map(|contents| FoundBackup {
        backup: BackupId(world.task().0),
        snapshot: "ab".repeat(32),
        contents,
        notes: String::new(),
    });
    let spec = json!({
        "name": "vault",
        "location": {"nfs": {"server": "filer", "export": "/backups"}},
        "passphrase": "correct horse",
    });
    let (task, next) = (world.task(), world.task());
    let change = Box::new(BackupChange::TargetCreate {
        target: VAULT,
        task,
        host: HOST,
        spec: from_value(spec).unwrap(),
    });
    world.ok(Command::Backup { change });
    assert_eq!(start(world).task, task);
    report(world, task, JobReport::Found(found.to_vec()));
    let result = JobResult::Scanned {
        repository: "cd".repeat(32),
        missing: Vec::new(),
        ignored: 0,
    };
    report(world, task, JobReport::Succeeded { result, next });
    found.map(|it| it.backup)
}

#[test]
fn a_moved_vm_is_restored_in_place_from_a_backup_of_its_former_site() {
    for is_imported_first in [true, false] {
        let (mut world, vm) = failed_over();
        let early = is_imported_first.then(|| import(&mut world));
        release(&mut world);
        let backups = early.unwrap_or_else(|| import(&mut world));
        let owners = backups.map(|it| world.state.backup(it).unwrap().vm);
        assert_eq!(owners, [vm, DB, WEB, WEB]);

        let task = world.task();
        let change = Box::new(BackupChange::Restore {
            backup: backups[0],
            ids: RestoreIds {
                task,
                vm: DB,
                volumes: vec![(VolumeId(Uuid::from_u128(92)), world.task())],
                macs: vec!["52:4c:51:80:00:00".into()],
            },
            host: HOST,
            spec: Box::new(VmRestore {
                in_place: true,
                ..VmRestore::default()
            }),
            security_groups: Default::default(),
        });
        world.ok(Command::Backup { change });
        let job = world.state.backup_job(task).unwrap();
        assert_eq!(job.restore().unwrap().vm, vm);
    }
}

#[test]
fn a_standby_gets_no_backups_of_its_source() {
    let mut world = with_standby(&[64]);
    complete_copies(&mut world);
    release(&mut world);
    let backup = import(&mut world)[0];
    assert_eq!(world.state.backup(backup).unwrap().vm, WEB);
}
