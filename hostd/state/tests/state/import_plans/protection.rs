//! The snapshot of an instant cutover, and the removal of snapshots.

use api::FaultCode;

use super::*;

/// The guest runs on a source that a snapshot protects.
fn protected() -> World {
    let mut world = started(spec(ImportMode::Instant), 1);
    prepare(&mut world);
    assert_eq!(work(&world), Some(Work::TakeSnapshot { is_final: true }));
    assert_eq!(copy_work(&world), CopyWork::Wait);
    assert!(why_not_start(&world).ends_with("a snapshot of its source"));
    report(&mut world, ImportReport::SnapshotTaken);
    let vm = entry(&world).vm.unwrap();
    world.ok(observed(vm, 1, hostd_state::VmReport::Running));
    world
}

#[test]
fn a_protected_guest_survives_a_power_on_a_failure_and_a_new_source_id() {
    let mut world = protected();
    let vm = entry(&world).vm.unwrap();
    assert!(world.state.vm_view(world.vm(vm)).needs_source);
    for code in [FaultCode::SourceRunning, FaultCode::SourceUnreachable] {
        let problem = Some(fault(code.clone()));
        report(&mut world, ImportReport::Watched { problem });
        assert_eq!(alerts(&world), [format!("import_{code}")]);
    }
    copy(&mut world, CopyReport::Halted(fault(FaultCode::SourceDisk)));
    assert_eq!((entry(&world).phase, clean_up(&mut world)), (Failed, 0));
    let names = entry(&world).snapshots.clone();
    let refusal = world.refused(import(ImportChange::SnapshotAbandon { names }));
    assert!(refusal.starts_with("in_use"));

    world.ok(retry(false));
    assert_eq!((entry(&world).phase, entry(&world).vm), (Copying, Some(vm)));
    let moved = ImportReport::Moved {
        id: "vm-77".into(),
        datacenter: "DC2".into(),
        instance_uuid: None,
    };
    report(&mut world, moved);
    assert_eq!(view(&world).source_id, "vm-77");
    assert_eq!(view(&world).snapshots.len(), 1);
    copy(&mut world, CopyReport::Completed);
    assert!(!world.state.vm_view(world.vm(vm)).needs_source);
    assert_eq!((clean_up(&mut world), alerts(&world).len()), (1, 0));
}

#[test]
fn a_downtime_is_expected_only_until_the_vm_starts() {
    let mut world = started(spec(ImportMode::Instant), 1);
    prepare(&mut world);
    assert!(view(&world).expected_downtime.is_some());
    assert!(view(&protected()).expected_downtime.is_none());
}

#[test]
fn a_missing_snapshot_is_an_alert_or_if_required_restarts_the_source() {
    let world = copying(1);
    assert_eq!(alerts(&world), ["import_source_unprotected"]);
    assert_eq!(view(&world).warnings.len(), 1);

    let mut spec = spec(ImportMode::Instant);
    spec.require_snapshot = Some(true);
    let mut world = started(spec, 1);
    shut_down(&mut world);
    cut_over(&mut world);
    assert_eq!(work(&world), Some(Work::StartSource));
    report(&mut world, ImportReport::SourceStarted);
    assert_eq!(
        view(&world).condition.unwrap().code,
        FaultCode::SourcePrivilege
    );
    assert_eq!(world.vm(entry(&world).vm.unwrap()).generation, 0);
}

#[test]
fn a_source_whose_disks_do_not_open_is_restarted_if_the_plan_shut_it_down() {
    for is_shut_down in [false, true] {
        let mut world = started(spec(ImportMode::Copy), 1);
        if is_shut_down {
            shut_down(&mut world);
        }
        report(
            &mut world,
            ImportReport::Aborted(fault(FaultCode::SourceLocked)),
        );
        assert_eq!(work(&world), is_shut_down.then_some(Work::StartSource));
        report(&mut world, ImportReport::SourceStarted);
        assert_eq!(entry(&world).phase, Failed);
    }
}

#[test]
fn a_rollback_keeps_the_snapshot_until_the_copy_ends() {
    let mut world = protected();
    copy(&mut world, CopyReport::Halted(fault(FaultCode::SourceDisk)));
    for _ in 0..2 {
        let spec = ImportPlanRollback {
            vms: vec![entry(&world).name.to_string()],
            ..Default::default()
        };
        world.ok(import(ImportChange::Rollback { plan: PLAN, spec }));
        world.ok(observed(entry(&world).vm.unwrap(), 1, died()));
        report(&mut world, ImportReport::SourceStarted);
        assert_eq!((entry(&world).phase, clean_up(&mut world)), (RolledBack, 0));
    }
    assert_eq!(alerts(&world), ["import_snapshot_left"]);
    assert!(why_not_start(&world).ends_with("its copy has not ended"));
    assert!(world.refused(retry(false)).contains("discard_changes"));
    let command = accept(&mut world);
    assert!(world.refused(command).contains("still being copied"));
    copy(&mut world, CopyReport::Completed);
    assert_eq!((entry(&world).phase, clean_up(&mut world)), (RolledBack, 1));
    assert!(why_not_start(&world).ends_with("the same MAC address"));
}

fn accept(world: &mut World) -> Command {
    Command::VolumeGrow {
        volume: entry(world).volumes[0],
        task: world.task(),
        update: serde_json::from_str(r#"{"accept_incomplete": true}"#).unwrap(),
    }
}

#[test]
fn what_is_left_of_a_failed_copy_can_be_exported_once_it_is_accepted() {
    let mut world = copying(1);
    let volume = hostd_state::jobs::exports::Subject::Volume(entry(&world).volumes[0]);
    copy(
        &mut world,
        CopyReport::Halted(fault(FaultCode::SourceChanged)),
    );
    let command = accept(&mut world);
    assert!(
        world
            .refused(command.clone())
            .contains("roll it back first")
    );
    world.ok(rollback(false));
    world.ok(observed(entry(&world).vm.unwrap(), 1, died()));
    report(&mut world, ImportReport::SourceStarted);
    assert!(world.state.export_source(volume).is_err());
    world.ok(command);
    world.state.export_source(volume).unwrap();
    assert_eq!(entry(&world).phase, RolledBack);
}

#[test]
fn a_rollback_that_deletes_the_vm_removes_the_snapshot_after_the_source_has_started() {
    let mut world = protected();
    world.ok(rollback(true));
    world.ok(observed(entry(&world).vm.unwrap(), 1, died()));
    assert_eq!(clean_up(&mut world), 0);
    report(&mut world, ImportReport::SourceStarted);
    assert_eq!(clean_up(&mut world), 1);
}

#[test]
fn a_removal_outlives_its_plan_and_its_source() {
    let mut world = protected();
    copy(&mut world, CopyReport::Completed);
    world.ok(import(ImportChange::PlanDelete { plan: PLAN }));
    world.ok(import(ImportChange::SourceDelete { source: SOURCE }));
    assert_eq!(world.state.import_sources().count(), 0);
    assert!(world.state.import_source(SOURCE).is_some());

    let (names, problem) = (released(&world), fault(FaultCode::SourceUnreachable));
    world.ok(import(ImportChange::snapshot_removal(
        names[0].clone(),
        Some(&problem),
    )));
    world.at.0 += 60_000;
    assert_eq!(alerts(&world), ["import_snapshot_left"]);
    world.ok(import(ImportChange::SnapshotAbandon { names }));
    assert!(world.state.import_source(SOURCE).is_none());
}

#[test]
fn a_new_plan_waits_for_a_removal_although_its_vm_has_another_id() {
    let (mut world, mut vm) = (protected(), source_vm(1));
    vm.instance_uuid = Some(Uuid::from_u128(7));
    let moved = ImportReport::Moved {
        id: "vm-77".into(),
        datacenter: "DC".into(),
        instance_uuid: vm.instance_uuid,
    };
    report(&mut world, moved);
    copy(&mut world, CopyReport::Completed);
    world.ok(import(ImportChange::PlanDelete { plan: PLAN }));

    let (plan, spec, vms) = (PLAN, Box::new(spec(ImportMode::Copy)), vec![vm]);
    world.ok(import(ImportChange::PlanCreate {
        plan,
        spec,
        vms,
        zone: None,
    }));
    let spec = ImportPlanStart::default();
    world.ok(import(ImportChange::Start { plan, spec }));
    assert_eq!((entry(&world).phase, clean_up(&mut world)), (Queued, 1));
    assert_eq!(entry(&world).phase, StoppingSource);
}

#[test]
fn a_running_import_gets_its_snapshot_once_all_hosts_are_updated() {
    let mut world = World::furnished();
    world.ok(Command::LevelRaise { level: 4 });
    world.ok(add_source());
    let (plan, spec, vms) = (
        PLAN,
        Box::new(spec(ImportMode::Instant)),
        vec![source_vm(0)],
    );
    world.ok(import(ImportChange::PlanCreate {
        plan,
        spec,
        vms,
        zone: None,
    }));
    let spec = ImportPlanStart::default();
    world.ok(import(ImportChange::Start { plan, spec }));
    shut_down(&mut world);
    prepare(&mut world);
    assert_eq!(work(&world), Some(Work::WatchSource));
    assert!(
        !serde_json::to_string(entry(&world))
            .unwrap()
            .contains("cutover")
    );
    world.ok(raise());
    assert_eq!(work(&world), Some(Work::TakeSnapshot { is_final: true }));
    assert_eq!(copy_work(&world), CopyWork::OnDemand);
}

#[test]
fn a_vm_does_not_start_after_its_source_has_resumed_service() {
    let mut world = started(spec(ImportMode::Instant), 1);
    prepare(&mut world);
    let problem = Some(fault(FaultCode::SourceRunning));
    report(&mut world, ImportReport::Watched { problem });
    report(&mut world, ImportReport::SnapshotTaken);
    assert_eq!((entry(&world).phase, clean_up(&mut world)), (Failed, 1));
    assert!(why_not_start(&world).ends_with("its source has changed"));
}

#[test]
fn a_source_is_restarted_if_its_vm_cannot_be_created() {
    let mut world = started(spec(ImportMode::Copy), 1);
    shut_down(&mut world);
    let mut vm = source_vm(0);
    vm.vcpus = 1000;
    let off = source_off(&mut world, vm, "1");
    report(&mut world, off);
    assert_eq!(work(&world), Some(Work::StartSource));
    report(
        &mut world,
        ImportReport::Failed(fault(FaultCode::SourcePrivilege)),
    );
    assert_eq!(alerts(&world), ["import_cutover_failed"]);
}
