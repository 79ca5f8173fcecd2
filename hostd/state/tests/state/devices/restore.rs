//! Backups restore what belongs to each device, also those made below level 4.

use api::backup_targets::{BackupLocation, BackupTargetCreate};
use api::backups::{VmBackupCreate, VmRestore};
use api::users::Secret;
use hostd_state::jobs::backups::*;
use hostd_state::records::backups::*;

use super::*;

const BACKUP: BackupId = BackupId(Uuid::from_u128(81));
pub(super) const COPY: VmId = VmId(Uuid::from_u128(82));

fn change(world: &mut World, change: BackupChange) {
    let change = Box::new(change);
    world.ok(Command::Backup { change });
}

/// Runs the queued job.
fn finish(world: &mut World, progress: Option<JobReport>, result: JobResult) {
    let (task, next) = (
        world.state.next_backup_job(HOST).unwrap().task,
        world.task(),
    );
    let succeeded = JobReport::Succeeded { result, next };
    let reports = [Some(JobReport::Started(HOST)), progress, Some(succeeded)];
    for report in reports.into_iter().flatten() {
        change(world, BackupChange::Report { task, report });
    }
}

/// Backs up `web`, and then raises the cluster's level.
pub(super) fn back_up(world: &mut World) {
    let target = BackupChange::TargetCreate {
        target: BackupTargetId(Uuid::from_u128(80)),
        task: world.task(),
        host: HOST,
        spec: Box::new(BackupTargetCreate {
            name: name("vault"),
            location: BackupLocation::Nfs {
                server: "nas".into(),
                export: "/backups".into(),
            },
            passphrase: Secret("correct horse".into()),
            upload_mib_per_second: None,
            download_mib_per_second: None,
            undelete_days: None,
        }),
    };
    change(world, target);
    let scanned = JobResult::Scanned {
        repository: "repository".into(),
        missing: Vec::new(),
        ignored: 0,
    };
    finish(world, None, scanned);
    let backup = BackupChange::Create {
        backup: BACKUP,
        task: world.task(),
        spec: VmBackupCreate {
            vm: by_name("web"),
            target: by_name("vault"),
            full: false,
            quiesce: None,
            notes: String::new(),
        },
    };
    change(world, backup);
    let contents = world.state.backup_contents(world.vm(WEB), world.at);
    let stored = Stored {
        snapshot: BACKUP.to_string(),
        contents: contents.unwrap().0,
        checkpoint: None,
        stats: None,
    };
    finish(world, None, JobResult::BackedUp(Box::new(stored)));
    world.ok(raise());
}

pub(super) fn restore(world: &mut World, spec: VmRestore) {
    let volume = VolumeId(world.task().0);
    let restore = BackupChange::Restore {
        security_groups: Default::default(),
        backup: BACKUP,
        ids: RestoreIds {
            task: world.task(),
            vm: COPY,
            volumes: vec![(volume, world.task())],
            macs: vec!["02:00:00:00:01:00".into(), "02:00:00:00:01:01".into()],
        },
        host: HOST,
        spec: Box::new(spec),
    };
    change(world, restore);
    let report = Report::Ready;
    world.ok(Command::VolumeObserved { volume, report });
    let (seeds, firmware) = Default::default();
    let restored = JobReport::Restored { seeds, firmware };
    finish(world, Some(restored), JobResult::Done);
}

pub(super) fn in_place() -> VmRestore {
    VmRestore {
        in_place: true,
        ..VmRestore::default()
    }
}

pub(super) fn as_copy(keep_identity: bool) -> VmRestore {
    VmRestore {
        name: Some(name("copy")),
        host: Some(by_name("alpha")),
        keep_identity,
        ..VmRestore::default()
    }
}

#[test]
fn a_backup_made_after_a_nic_was_removed_restores_with_the_remaining_address() {
    for (level, removed) in [(3, 0), (3, 1), (4, 0), (4, 1)] {
        let mut world = world(level);
        plug(&mut world, remove_nic(MACS[removed]));
        back_up(&mut world);
        restore(&mut world, in_place());
        assert_eq!(world.vm(WEB).snapshots.reverts, 1);
        assert_eq!(addresses(&world, WEB), [ADDRESSES[1 - removed]]);

        let delete = world.vm_delete(WEB);
        world.ok(delete);
        world.ok(Command::VmRemoved { vm: WEB });
        restore(&mut world, as_copy(true));
        assert_eq!(world.vm(COPY).disks.len(), 1);
        assert_eq!(addresses(&world, COPY), [ADDRESSES[1 - removed]]);
    }
}

#[test]
fn a_vm_whose_address_another_vm_has_already_is_restored_in_place() {
    let mut world = world(3);
    let command = conflicting_move(&mut world);
    world.ok(command);
    back_up(&mut world);
    restore(&mut world, in_place());
    assert_eq!(world.vm(WEB).snapshots.reverts, 1);
    assert_eq!(addresses(&world, WEB), ADDRESSES);
}

#[test]
fn a_restore_with_other_nics_keeps_the_addresses_of_the_corresponding_nics() {
    let mut world = world(4);
    back_up(&mut world);
    for (nics, expected) in [(vec![nic("back")], &ADDRESSES[1..]), (vec![], &[][..])] {
        let mut request = in_place();
        request.settings.nics = Some(nics);
        restore(&mut world, request);
        assert_eq!(addresses(&world, WEB), expected);
    }
}

#[test]
fn a_restore_gives_the_devices_the_addresses_that_they_had() {
    for level in [3, 4] {
        let mut world = world(level);
        if level == 4 {
            world.ok(move_devices(&[("disk0", 20), ("nic1", 30)]));
        }
        back_up(&mut world);
        let expected = layout(&world, WEB);
        world.ok(move_devices(&[("nic0", 21)]));
        for (request, vm) in [(in_place(), WEB), (as_copy(false), COPY)] {
            restore(&mut world, request);
            assert_eq!(layout(&world, vm), expected);
        }
    }
}

#[test]
fn a_restore_brings_back_the_machine_type_the_clock_and_vmware_devices() {
    let mut world = world(4);
    hardware::make_like_vmware(&mut world);
    back_up(&mut world);
    restore(&mut world, as_copy(false));
    hardware::assert_like_vmware(&world, COPY);
}

#[test]
fn a_backup_from_before_an_upgrade_restores_the_first_machine_type() {
    let mut world = world(3);
    back_up(&mut world);
    hardware::make_like_vmware(&mut world);
    restore(&mut world, in_place());
    let vm = world.vm(WEB);
    assert_eq!((&*vm.machine, vm.rtc_offset_seconds), (MACHINE_TYPE, 0));
    assert!(vm.slot_numbers.is_empty());
}

#[test]
fn a_restore_brings_back_nesting_and_the_sector_size() {
    for (level, expected) in [(4, (false, None)), (5, (true, Some(512)))] {
        for (request, vm) in [(as_copy(false), COPY), (in_place(), WEB)] {
            let mut world = world(level);
            if level == 5 {
                hardware::set_nesting_and_sectors(&mut world, true, 512);
            }
            back_up(&mut world);
            world.ok(raise());
            hardware::set_nesting_and_sectors(&mut world, false, 4096);
            restore(&mut world, request);
            assert_eq!(hardware::nesting_and_sectors(&world, vm), expected);
        }
    }
}
