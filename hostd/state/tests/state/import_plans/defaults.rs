//! What a plan does without options.

use api::FaultCode;
use api::projects::ObjectKind;
use api::tasks::TaskPhase;
use api::units::Millis;
use api::vms::Os;
use hostd_state::VmReport;
use hostd_state::records::access::ObjectId;
use hostd_state::records::backups::ZoneRules;
use hostd_state::transitions::projects::ProjectChange;

use super::*;

/// A started plan with the daemon's defaults.
fn planned(level: u32, mut spec: ImportPlanCreate, vm: ImportSourceVm) -> World {
    let mut world = World::furnished();
    world.ok(Command::LevelRaise { level });
    world.ok(add_source());
    world.state.import_plan_defaults(&mut spec).unwrap();
    // Summer time begins an hour from now.
    let zone = spec.time_zone.clone().map(|name| ZoneRules {
        name,
        initial: 60,
        changes: vec![(Millis(world.at.0 + 3_600_000), 120)],
    });
    let (plan, spec, vms) = (PLAN, Box::new(spec), vec![vm]);
    world.ok(import(ImportChange::PlanCreate {
        plan,
        spec,
        vms,
        zone,
    }));
    let spec = ImportPlanStart::default();
    world.ok(import(ImportChange::Start { plan, spec }));
    world
}

fn started_during_copy(level: u32, spec: ImportPlanCreate) -> (World, VmId) {
    let mut world = planned(level, spec, source_vm(0));
    prepare(&mut world);
    assert_eq!(work(&world), Some(Work::WatchSource));
    let vm = entry(&world).vm.unwrap();
    start(&mut world, vm);
    (world, vm)
}

fn start(world: &mut World, vm: VmId) {
    let command = world.start(vm);
    world.ok(command);
}

#[test]
fn a_start_during_a_plain_copy_waits_for_the_snapshot() {
    for (level, require_snapshot, waits) in
        [(7, None, false), (8, Some(false), false), (8, None, true)]
    {
        let mut spec = spec(ImportMode::Copy);
        spec.require_snapshot = require_snapshot;
        let (mut world, vm) = started_during_copy(level, spec);
        assert_eq!(work(&world), Some(Work::TakeSnapshot { is_final: true }));
        assert_eq!(world.state.awaits_source_snapshot(vm), waits);
        report(&mut world, ImportReport::SnapshotTaken);
        assert!(!world.state.awaits_source_snapshot(vm));
        assert_eq!(world.vm(vm).phase, VmPhase::Starting);
    }
}

#[test]
fn a_start_without_a_snapshot_fails_and_the_plain_copy_continues() {
    let mut spec = spec(ImportMode::Copy);
    spec.start_after_copy = true;
    let (mut world, vm) = started_during_copy(8, spec);
    for _ in 0..2 {
        report(
            &mut world,
            ImportReport::NoSnapshot(fault(FaultCode::SourcePrivilege)),
        );
        assert_eq!(
            world.vm(vm).condition.as_ref().unwrap().code,
            FaultCode::SourceUnprotected
        );
        assert_eq!(
            (entry(&world).phase, copy_work(&world)),
            (Copying, CopyWork::OnDemand)
        );
        assert!(alerts(&world).is_empty());
        start(&mut world, vm);
    }
    let problem = Some(fault(FaultCode::SourceRunning));
    report(&mut world, ImportReport::Watched { problem });
    assert_eq!(
        (entry(&world).phase, world.vm(vm).phase),
        (Failed, VmPhase::Failed)
    );
}

#[test]
fn a_failed_start_does_not_cancel_the_start_after_the_copy() {
    let mut spec = spec(ImportMode::Copy);
    spec.start_after_copy = true;
    let (mut world, vm) = started_during_copy(8, spec);
    report(
        &mut world,
        ImportReport::NoSnapshot(fault(FaultCode::SourcePrivilege)),
    );
    copy(&mut world, CopyReport::Completed);
    assert_eq!(
        (entry(&world).phase, world.vm(vm).phase),
        (Done, VmPhase::Starting)
    );
    assert!(!world.state.awaits_source_snapshot(vm));
}

#[test]
fn a_new_instant_plan_requires_its_snapshot_and_space_for_it() {
    for (require_snapshot, is_required) in [(None, true), (Some(false), false)] {
        let mut spec = spec(ImportMode::Instant);
        spec.require_snapshot = require_snapshot;
        let mut world = planned(8, spec.clone(), source_vm(0));
        cut_over(&mut world);
        assert_eq!(entry(&world).phase == Failed, is_required);
        assert_eq!(
            world.vm(entry(&world).vm.unwrap()).generation == 0,
            is_required
        );

        let full = Inspection {
            datastores: vec![SourceDatastore::default()],
            ..Inspection::default()
        };
        let found = [("vm-1".to_owned(), full)].into();
        let spec = &plan(&world).spec;
        let preview = world
            .state
            .import_preview(HOST, spec, &[source_vm(1)], &found);
        let blocking = preview.unwrap().vms[0].blocking.concat();
        assert_eq!(
            blocking.contains("snapshots need"),
            is_required,
            "{blocking}"
        );
    }
}

#[test]
fn a_vm_is_not_started_again_beside_its_running_source() {
    for (level, new_identity, starts) in [(7, false, true), (8, true, true), (8, false, false)] {
        let mut spec = spec(ImportMode::Instant);
        spec.new_identity = new_identity;
        let mut world = planned(level, spec, source_vm(0));
        prepare(&mut world);
        report(&mut world, ImportReport::SnapshotTaken);
        let vm = entry(&world).vm.unwrap();
        world.ok(observed(vm, 1, VmReport::Ended(VmExit::GuestPowerOff)));
        let problem = Some(fault(FaultCode::SourceRunning));
        report(&mut world, ImportReport::Watched { problem });
        assert_eq!(can::start(&world.state, world.vm(vm)).is_ok(), starts);
    }
}

#[test]
fn an_import_whose_vm_cannot_start_fails_its_task() {
    for (level, fails) in [(7, false), (8, true)] {
        let mut spec = spec(ImportMode::Copy);
        spec.start_after_copy = true;
        let mut world = planned(level, spec, source_vm(0));
        prepare(&mut world);
        let (network, host) = (LAN, Some(HOST));
        let report = Report::Failed(fault(FaultCode::parse("no_bridge")));
        world.ok(Command::NetworkObserved {
            network,
            host,
            report,
        });
        copy(&mut world, CopyReport::Completed);
        assert_eq!(view(&world).condition.unwrap().code, FaultCode::NotStarted);
        let mut tasks = world.state.tasks();
        let task = tasks.find(|it| it.kind == TaskKind::ImportPlanRun).unwrap();
        let has_failed = matches!(task.phase, TaskPhase::Failed { .. });
        assert_eq!(has_failed, fails, "{task:?}");
    }
}

#[test]
fn only_windows_needs_a_time_zone_and_gets_its_offset_at_the_cutover() {
    for (os, offset) in [(Os::WindowsServer, 7200), (Os::Linux, 0)] {
        let (mut spec, vm) = (
            spec(ImportMode::Copy),
            ImportSourceVm { os, ..source_vm(0) },
        );
        let (vms, found) = ([vm.clone()], Inspections::new());
        let refused = world()
            .state
            .import_plan_vms(HOST, &spec, &vms, &found)
            .err();
        assert_eq!(
            refused.is_some_and(|it| it.message.contains("time zone")),
            offset > 0
        );

        spec.time_zone = Some("Europe/Berlin".into());
        let mut world = planned(8, spec, vm.clone());
        world.at.0 += 2 * 3_600_000;
        let off = source_off(&mut world, vm, "1");
        report(&mut world, off);
        assert_eq!(
            world.vm(entry(&world).vm.unwrap()).rtc_offset_seconds,
            offset
        );
    }
}

#[test]
fn a_mapping_to_a_shared_network_needs_a_choice_of_anti_spoofing() {
    let mut spec = spec(ImportMode::Copy);
    let mut mappings = spec.mappings.clone();
    (spec.mappings.network, mappings.local) = (Some(by_name("own")), true);
    let mut world = planned(8, spec, source_vm(0));
    let (kind, id) = (ObjectKind::Network, LAN.0);
    let (object, shared) = (ObjectId { kind, id }, true);
    let change = ProjectChange::Share { object, shared };
    world.ok(Command::Project { change });

    let mut update = Box::new(ImportPlanUpdate {
        mappings: Some(mappings),
        ..Default::default()
    });
    let refused = world.state.import_update_defaults(PLAN, &mut update);
    assert!(refused.unwrap_err().message.contains("`lan` is shared"));
    update.anti_spoofing = Some(true);
    world
        .state
        .import_update_defaults(PLAN, &mut update)
        .unwrap();
    world.ok(import(ImportChange::PlanUpdate {
        plan: PLAN,
        update,
        zone: None,
    }));
    assert_eq!(plan(&world).spec.anti_spoofing, Some(true));
}
