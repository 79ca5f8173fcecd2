//! A lost VM that is restored gets its former ID.

use api::FaultCode;
use api::projects::ObjectKind;
use hostd_state::VmReport;
use hostd_state::jobs::schedules::ScheduleChange;
use hostd_state::jobs::trash::TrashChange;
use hostd_state::records::access::ObjectId;
use hostd_state::transitions::projects::ProjectChange;
use serde_json::{from_value, json};

use super::*;
use crate::destroy::trash_vm;

/// The command that the daemon would log.
fn request(world: &mut World, backup: BackupId, mut spec: VmRestore) -> Command {
    let former = world.state.restore_defaults(backup, &mut spec);
    let mut command = restore(world, backup, spec);
    if let Command::Backup { change } = &mut command
        && let BackupChange::Restore { ids, .. } = &mut **change
    {
        ids.vm = former.unwrap_or(COPY);
    }
    command
}

fn begin(world: &mut World, backup: BackupId, spec: VmRestore) -> VmId {
    let command = request(world, backup, spec);
    let vm = world.ok(command).outcome.object.unwrap();
    let (volume, report) = (NEW_VOLUME, Report::Ready);
    world.ok(Command::VolumeObserved { volume, report });
    VmId(vm)
}

fn restored(world: &mut World, backup: BackupId, spec: VmRestore) -> VmId {
    let vm = begin(world, backup, spec);
    let job = start(world);
    let (seeds, firmware) = Default::default();
    world.ok(report(job.task, JobReport::Restored { seeds, firmware }));
    succeed(world, &job);
    vm
}

fn explicit_copy() -> VmRestore {
    VmRestore {
        copy: true,
        ..as_copy()
    }
}

fn lose_web(world: &mut World) {
    let command = world.vm_delete(WEB);
    world.ok(command);
    world.ok(Command::VmRemoved { vm: WEB });
}

fn add_dependent(world: &mut World) {
    world.ok(vm_create(DB, "db", 256));
    world.ok(patch(DB, json!({"start_after": ["web"]})));
}

#[test]
fn a_lost_vm_returns_with_its_identity_schedules_dependents_and_backups() {
    let (mut world, older) = backed_up();
    let backup = queue(&mut world, "web");
    finish_all(&mut world);
    add_dependent(&mut world);
    let id = ScheduleId(Uuid::from_u128(84));
    let save = |is_new, vms| {
        let spec = json!({
            "name": "evening", "action": "stop", "selection": {"vms": vms},
            "timing": {"daily": {"hour": 20, "minute": 0}},
        });
        Command::from(ScheduleChange::Save {
            id,
            is_new,
            spec: Box::new(from_value(spec).unwrap()),
            zone: None,
            project: None,
        })
    };
    world.ok(save(true, json!(["web"])));
    let former = world.vm(WEB).clone();
    lose_web(&mut world);
    world.ok(save(false, json!(["db"])));

    assert_eq!(restored(&mut world, backup, as_copy()), WEB);
    let vm = world.vm(WEB);
    assert_eq!((vm.uuid(), &vm.nics[0].mac), (WEB.0, &former.nics[0].mac));
    let instance = |world: &World| {
        let (contents, _) = world.state.backup_contents(world.vm(WEB), world.at)?;
        contents.instance_id
    };
    let stored = world.state.backup(backup).unwrap().stored.as_ref().unwrap();
    assert!(instance(&world).is_some() && instance(&world) == stored.contents.instance_id);
    assert_eq!(world.vm(DB).start_after, [WEB]);
    let schedule = world.state.schedule(id).unwrap();
    let selected = world.state.schedule_view(schedule, world.at).selected_vms;
    assert_eq!(selected, [WEB, DB]);

    let mut command = request(&mut world, older, in_place());
    if let Command::Backup { change } = &mut command
        && let BackupChange::Restore { ids, .. } = &mut **change
    {
        ids.volumes[0].0 = VolumeId(Uuid::from_u128(85));
    }
    world.ok(command);
}

#[test]
fn a_process_of_the_lost_vm_is_older_than_any_of_the_restored_one() {
    let (mut world, backup) = backed_up();
    let command = world.start(WEB);
    world.ok(command);
    world.ok(observed(WEB, 1, VmReport::Running));
    world.ok(observed(WEB, 1, VmReport::Ended(VmExit::GuestPowerOff)));
    lose_web(&mut world);
    restored(&mut world, backup, as_copy());
    let command = world.start(WEB);
    world.ok(command);
    assert!(world.vm(WEB).generation > 1);
    let _void = world.apply(observed(WEB, 1, VmReport::Running));
    assert_eq!(world.vm(WEB).phase, VmPhase::Starting);
}

#[test]
fn a_failed_restore_can_be_repeated_with_the_same_result() {
    let (mut world, backup) = backed_up();
    add_dependent(&mut world);
    lose_web(&mut world);
    assert_eq!(begin(&mut world, backup, as_copy()), WEB);
    fail(&mut world, FaultCode::Unavailable);
    world.ok(Command::VolumeRemoved { volume: NEW_VOLUME });
    assert!(world.state.vm(WEB).is_none() && world.vm(DB).start_after.is_empty());
    assert_eq!(restored(&mut world, backup, as_copy()), WEB);
    assert_eq!(world.vm(DB).start_after, [WEB]);
}

#[test]
fn a_copy_is_made_on_request_beside_the_original_and_below_level_8() {
    let is_copy = |mut world: World, backup, spec| {
        restored(&mut world, backup, spec) == COPY && world.vm(COPY).uuid() != WEB.0
    };
    let (world, backup) = backed_up();
    assert!(is_copy(world, backup, as_copy()));
    for (level, spec) in [(8, explicit_copy()), (7, as_copy()), (7, explicit_copy())] {
        let mut world = world_at_level(level);
        let backup = queue(&mut world, "web");
        finish_all(&mut world);
        lose_web(&mut world);
        assert!(is_copy(world, backup, spec), "level {level}");
    }
}

#[test]
fn a_backup_in_another_project_does_not_claim_the_vm() {
    let (mut world, _) = backed_up();
    let backup = queue(&mut world, "web");
    finish_all(&mut world);
    lose_web(&mut world);
    let project = ProjectId(Uuid::from_u128(90));
    let (kind, id) = (ObjectKind::Backup, backup.0);
    for change in [
        ProjectChange::Create {
            id: project,
            spec: from_value(json!({"name": "hr"})).unwrap(),
        },
        ProjectChange::Move {
            id: project,
            objects: vec![ObjectId { kind, id }],
        },
    ] {
        world.ok(Command::Project { change });
    }
    let mut spec = as_copy();
    assert_eq!(world.state.restore_defaults(backup, &mut spec), None);
    assert!(!spec.keep_identity);
}

#[test]
fn the_state_checks_the_former_id_again() {
    let (mut world, backup) = backed_up();
    let command = world.vm_delete(WEB);
    world.ok(command);
    let early = request(&mut world, backup, as_copy());
    assert_refused(&mut world, early, "is still being deleted");
    world.ok(Command::VmRemoved { vm: WEB });

    let late = request(&mut world, backup, as_copy());
    begin(&mut world, backup, as_copy());
    assert_refused(&mut world, late, "is not free");
}

#[test]
fn a_vm_in_the_trash_has_its_identity_until_it_is_purged() {
    let (mut world, backup) = backed_up();
    add_dependent(&mut world);
    trash_vm(&mut world, WEB);
    let with_identity = VmRestore {
        keep_identity: true,
        ..as_copy()
    };
    for spec in [as_copy(), with_identity, in_place()] {
        let command = request(&mut world, backup, spec);
        assert_refused(&mut world, command, &format!("lqx trash restore {WEB}"));
    }
    assert_eq!(begin(&mut world, backup, explicit_copy()), COPY);
    fail(&mut world, FaultCode::Unavailable);
    world.ok(Command::VolumeRemoved { volume: NEW_VOLUME });

    let (ids, task) = (vec![WEB.0], world.task());
    let change = Box::new(TrashChange::Purge { ids, task });
    world.ok(Command::Trash { change });
    world.ok(Command::VmRemoved { vm: WEB });
    assert_eq!(restored(&mut world, backup, as_copy()), WEB);
    assert_eq!(world.vm(DB).start_after, [WEB]);
}
