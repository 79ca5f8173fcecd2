//! Instant restores, single disks, attachments and boot tests.

use api::FaultCode;
use api::backups::{BackupDiskAttach, BackupDiskRestore};
use hostd_state::VmReport;
use hostd_state::apply::command::storage::StorageChange;
use hostd_state::records::vms::changes::VmChange;
use hostd_state::records::volumes::on_demand::{CopyProgress, Origin};
use hostd_state::transitions::volumes::on_demand::CopyReport;

use super::*;

const IN_USE: &str = "is still being copied from backup";

fn instant() -> VmRestore {
    VmRestore {
        instant: true,
        ..as_copy()
    }
}

fn restore_instantly(world: &mut World, backup: BackupId) {
    begin_restore(world, backup, instant());
    let job = commit(world);
    succeed(world, &job);
}

fn copy_report(world: &mut World, report: CopyReport) {
    let (volume, host) = (NEW_VOLUME, HOST);
    let change = StorageChange::Copy {
        volume,
        host,
        report,
    };
    world.ok(Command::Storage { change });
}

fn delete(world: &mut World, backup: BackupId) -> Command {
    let (task, host) = (world.task(), HOST);
    change(BackupChange::Delete { backup, task, host })
}

fn allocate(world: &mut World) {
    let (volume, report) = (NEW_VOLUME, Report::Ready);
    world.ok(Command::VolumeObserved { volume, report });
}

fn disk_ids(world: &mut World) -> BackupDiskIds {
    BackupDiskIds {
        task: world.task(),
        volume: NEW_VOLUME,
        volume_task: world.task(),
    }
}

fn task_phase(world: &World, task: TaskId) -> &TaskPhase {
    &world.state.task(task).unwrap().phase
}

fn has_contents(world: &World) -> bool {
    let pool = world.state.volume(NEW_VOLUME).unwrap().pool;
    world.state.has_contents(NEW_VOLUME, pool)
}

#[test]
fn a_restored_volume_lacks_its_contents_from_before_its_allocation() {
    for spec in [as_copy(), instant()] {
        let ((mut world, backup), is_instant) = (backed_up(), spec.instant);
        let command = restore(&mut world, backup, spec);
        world.ok(command);
        assert!(!has_contents(&world));
        allocate(&mut world);
        assert!(!has_contents(&world));
        commit(&mut world);
        if is_instant {
            copy_report(&mut world, CopyReport::MapCreated);
            assert!(!has_contents(&world));
            copy_report(&mut world, CopyReport::Completed);
        }
        assert!(has_contents(&world));
    }
    assert!(!has_contents(&attached().0));
}

#[test]
fn a_backup_survives_deletion_and_prune_until_its_copy_is_complete() {
    let (mut world, backup) = backed_up();
    restore_instantly(&mut world, backup);
    let copy = world.state.volume(NEW_VOLUME).unwrap().on_demand.clone();
    assert_eq!(copy.unwrap().origin, Origin::Backup { backup, disk: 0 });
    let start = world.start(COPY);
    world.ok(start);

    let command = delete(&mut world, backup);
    assert_refused(&mut world, command, IN_USE);
    let target = TARGET;
    let command = change(BackupChange::TargetDelete { target });
    assert_refused(&mut world, command, IN_USE);
    let (task, host) = (world.task(), HOST);
    world.ok(change(BackupChange::TargetPrune { target, task, host }));
    assert!(world.state.next_backup_job(HOST).is_none());

    copy_report(&mut world, CopyReport::MapCreated);
    copy_report(&mut world, CopyReport::Completed);
    assert_eq!(world.state.next_backup_job(HOST).unwrap().work, Work::Prune);
    let command = delete(&mut world, backup);
    world.ok(command);
}

#[test]
fn retention_skips_a_backup_that_a_copy_reads() {
    let mut world = world();
    schedule(&mut world, 1, false);
    let first = run_schedule(&mut world);
    finish_all(&mut world);
    restore_instantly(&mut world, first);
    // The restored VM has the schedule's tag.
    edit_schedule(&mut world, |spec| {
        (spec.vms, spec.tags) = (vec![by_name("web")], Vec::new());
    });
    run_schedule(&mut world);
    finish_all(&mut world);
    assert_eq!(phase(&world, first), Some(VmBackupPhase::Ready));

    copy_report(&mut world, CopyReport::MapCreated);
    copy_report(&mut world, CopyReport::Completed);
    run_schedule(&mut world);
    finish_all(&mut world);
    assert_eq!(phase(&world, first), None);
}

#[test]
fn damage_that_a_copy_finds_marks_the_backup() {
    let (mut world, backup) = backed_up();
    restore_instantly(&mut world, backup);
    let (progress, problem) = (
        CopyProgress::default(),
        Some(fault(FaultCode::ChecksumMismatch)),
    );
    copy_report(&mut world, CopyReport::Progress { progress, problem });
    assert_eq!(phase(&world, backup), Some(VmBackupPhase::Damaged));
}

#[test]
fn an_instant_restore_keeps_the_replaced_volumes() {
    let (mut world, backup) = backed_up();
    let spec = VmRestore {
        instant: true,
        delete_replaced: true,
        ..in_place()
    };
    let command = restore(&mut world, backup, spec);
    assert_refused(&mut world, command, "cannot delete the replaced volumes");
}

#[test]
fn a_single_disk_becomes_a_volume_only_if_its_job_succeeds() {
    for (succeeds, expected) in [(true, VolumePhase::Ready), (false, VolumePhase::Deleting)] {
        let (mut world, backup) = backed_up();
        let ids = disk_ids(&mut world);
        let request = |disk| {
            change(BackupChange::RestoreDisk {
                backup,
                ids,
                host: HOST,
                spec: Box::new(BackupDiskRestore {
                    disk,
                    ..BackupDiskRestore::default()
                }),
            })
        };
        assert_refused(&mut world, request(1), "has no disk 1");
        world.ok(request(0));
        assert!(!has_contents(&world));
        assert!(world.state.next_backup_job(HOST).is_none());
        allocate(&mut world);
        let volume = world.state.volume(NEW_VOLUME).unwrap();
        assert!(world.state.awaits_restore(volume));
        assert_eq!(volume.name, name("data-restored"));
        let adopt = create(DB, three::on_disks("db", &["data-restored"]));
        assert_refused(&mut world, adopt, "is being restored");
        match succeeds {
            true => finish_all(&mut world),
            false => assert_eq!(fail(&mut world, FaultCode::Unavailable), ids.task),
        }
        assert_eq!(volume_phase(&world, NEW_VOLUME), expected);
        assert_eq!(has_contents(&world), succeeds);
    }
}

/// Attaches the backup's disk to the stopped VM `web`.
fn attached() -> (World, BackupId) {
    let (mut world, backup) = backed_up();
    let ids = disk_ids(&mut world);
    let spec = Box::new(BackupDiskAttach {
        vm: by_name("web"),
        disk: 0,
        name: None,
        pool: None,
        local: false,
        bus: None,
    });
    let attach = change(BackupChange::AttachDisk { backup, ids, spec });
    assert_refused(&mut world, attach.clone(), "two copies of its own disk");
    let start = world.start(WEB);
    world.ok(start);
    let generation = world.vm(WEB).generation;
    world.ok(observed(WEB, generation, VmReport::Running));
    world.ok(attach);
    assert_eq!(*task_phase(&world, ids.task), TaskPhase::Running);
    let exit = VmReport::Ended(api::vms::VmExit::GuestPowerOff);
    world.ok(observed(WEB, generation, exit));
    allocate(&mut world);
    assert_eq!(*task_phase(&world, ids.task), TaskPhase::Succeeded);
    let disk = &world.vm(WEB).disks[1];
    assert_eq!((disk.volume, disk.read_only), (NEW_VOLUME, true));
    world.state = snapshot::decode(&snapshot::encode(&world.state).unwrap()).unwrap();
    (world, backup)
}

#[test]
fn an_attached_disk_can_be_detached_during_its_copy_and_is_then_deleted() {
    let (mut world, backup) = attached();
    let command = delete(&mut world, backup);
    assert_refused(&mut world, command, IN_USE);
    let mut shared = three::on_disks("db", &["data-backup"]);
    shared.disks[0].read_only = true;
    assert_refused(&mut world, create(DB, shared), "is still being copied");

    let detach = |world: &mut World, volume: &str| Command::VmPlug {
        vm: WEB,
        task: world.task(),
        change: VmChange::RemoveDisk {
            volume: by_name(volume),
            force: false,
        },
    };
    let command = detach(&mut world, "data");
    assert_refused(&mut world, command, "is still being copied");
    let command = detach(&mut world, "data-backup");
    world.ok(command);
    assert_eq!(volume_phase(&world, NEW_VOLUME), VolumePhase::Deleting);
    let command = delete(&mut world, backup);
    world.ok(command);
}

#[test]
fn a_vm_is_backed_up_without_its_attached_backup_disk() {
    let (mut world, _) = attached();
    queue(&mut world, "web");
    assert_eq!(start(&mut world).backs_up(), Some(WEB));
    let mut vm = world.vm(WEB).clone();
    vm.disks.reverse();
    let boot = |order: &[u8]| Boot::Firmware {
        order: order.iter().map(|it| BootDevice::Disk(*it)).collect(),
        secure_boot: false,
    };
    vm.boot = boot(&[0, 1]);
    let own = world.state.without_attached_backups(&vm);
    assert_eq!(Vec::from_iter(own.disks.iter().map(|it| it.volume)), [DATA]);
    assert_eq!(own.boot, boot(&[0]));
}

#[test]
fn deleting_a_vm_deletes_its_attached_backup_disk_and_keeps_its_own() {
    let (mut world, _) = attached();
    let command = world.vm_delete(WEB);
    world.ok(command);
    world.ok(Command::VmRemoved { vm: WEB });
    assert_eq!(volume_phase(&world, NEW_VOLUME), VolumePhase::Deleting);
    assert_eq!(volume_phase(&world, DATA), VolumePhase::Ready);
}

fn boot_test(backup: BackupId, what: BootTestStep) -> Command {
    let host = HOST;
    change(BackupChange::BootTest { backup, host, what })
}

/// A schedule's backup whose test VM `COPY` runs.
fn testing() -> (World, BackupId) {
    let mut world = world();
    schedule(&mut world, 0, false);
    edit_schedule(&mut world, |spec| spec.boot_test = true);
    let backup = run_schedule(&mut world);
    finish_all(&mut world);
    assert_eq!(world.state.next_boot_test().unwrap().id, backup);
    let ids = RestoreIds {
        task: world.task(),
        vm: COPY,
        volumes: vec![(NEW_VOLUME, world.task())],
        macs: Vec::new(),
    };
    let task = ids.task;
    world.ok(boot_test(backup, BootTestStep::Begin(ids)));
    assert!(world.state.next_boot_test().is_none());
    allocate(&mut world);
    let (seeds, firmware) = Default::default();
    let job = world.state.backup_job(task).unwrap().clone();
    world.ok(report(task, JobReport::Started(job.host)));
    world.ok(report(task, JobReport::Restored { seeds, firmware }));
    succeed(&mut world, &job);
    let vm = world.vm(COPY);
    assert_eq!(
        (&vm.name, vm.phase),
        (&name("web-boot-test"), VmPhase::Starting)
    );
    assert!(vm.nics.is_empty() && vm.tags.is_empty());
    world.ok(observed(COPY, 1, VmReport::Running));
    assert_eq!(world.state.agents_unheard(job.host), [(COPY, 1)]);
    (world, backup)
}

#[test]
fn a_boot_test_records_its_result_and_removes_its_vm() {
    for answers in [true, false] {
        let (mut world, backup) = testing();
        assert_eq!(world.state.started_boot_tests()[0].0, backup);
        world.ok(match answers {
            true => observed(COPY, 1, VmReport::AgentAnswered),
            false => boot_test(backup, BootTestStep::TimeOut),
        });
        let view = world.state.backup_view(world.state.backup(backup).unwrap());
        assert_eq!(view.boot_test.unwrap().passed, answers);
        assert!(!view.boot_test_pending);

        assert_eq!(world.vm(COPY).phase, VmPhase::Stopping);
        world.ok(observed(COPY, 1, died()));
        assert_eq!(world.vm(COPY).phase, VmPhase::Deleting);
        world.ok(Command::VmRemoved { vm: COPY });
        assert_eq!(volume_phase(&world, NEW_VOLUME), VolumePhase::Deleting);
        assert_eq!(volume_phase(&world, DATA), VolumePhase::Ready);
    }
}

#[test]
fn a_boot_test_fails_when_its_vm_stops() {
    let (mut world, backup) = testing();
    world.ok(observed(COPY, 1, died()));
    let test = world.state.backup(backup).unwrap().boot_test.clone();
    assert!(test.unwrap().message.starts_with("the VM stopped"));
    assert_eq!(world.vm(COPY).phase, VmPhase::Deleting);
}

#[test]
fn a_backup_follows_its_incomplete_copy_into_the_trash_and_out_of_it() {
    use api::projects::ObjectKind;
    use hostd_state::jobs::trash::TrashChange;
    use hostd_state::records::access::ObjectId;

    let (mut world, backup) = backed_up();
    let world = &mut world;
    restore_instantly(world, backup);
    let deletion = |world: &mut World, kind, id| {
        Command::from(TrashChange::Delete {
            object: ObjectId { kind, id },
            volumes: true,
            task: world.task(),
        })
    };
    let delete_both = |world: &mut World| {
        for (kind, id) in [(ObjectKind::Vm, COPY.0), (ObjectKind::Backup, backup.0)] {
            let command = deletion(world, kind, id);
            world.ok(command);
        }
    };
    let early = deletion(world, ObjectKind::Backup, backup.0);
    assert_refused(world, early, IN_USE);
    delete_both(world);
    crate::trash_space::restore(world, COPY.0);
    assert!(!world.state.is_trashed(backup.0));

    delete_both(world);
    let (ids, task) = (vec![backup.0, COPY.0], world.task());
    world.ok(TrashChange::Purge { ids, task }.into());
    assert!(world.state.next_backup_job(HOST).is_none());
    world.ok(Command::VmRemoved { vm: COPY });
    world.ok(Command::VolumeRemoved { volume: NEW_VOLUME });
    finish_all(world);
    assert!(world.state.backup(backup).is_none());
    assert_eq!(*task_phase(world, task), TaskPhase::Succeeded);
}
