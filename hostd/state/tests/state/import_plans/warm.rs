//! Warm copies, their cutovers, and exports.

use api::FaultCode;
use api::units::Millis;

use super::*;

const HOUR: u64 = 3_600_000;

fn volume_ready(world: &mut World) {
    let (volume, report) = (entry(world).volumes[0], Report::Ready);
    world.ok(Command::VolumeObserved { volume, report });
}

fn order(world: &World) -> PassOrder {
    match copy_work(world) {
        CopyWork::Pass(order) => order,
        other => panic!("{other:?}"),
    }
}

fn report_pass(world: &mut World, pass: u64, report: PassReport) {
    let (volume, host) = (entry(world).volumes[0], HOST);
    world.ok(import(ImportChange::Pass {
        volume,
        pass,
        host,
        report,
    }));
}

fn read(read_bytes: u64) -> PassCheckpoint {
    PassCheckpoint {
        read_bytes,
        ..Default::default()
    }
}

/// Takes the requested snapshot, and ends its pass after one second.
fn run_pass(world: &mut World, end: PassReport) -> PassOrder {
    report(world, ImportReport::SnapshotTaken);
    let order = order(world);
    world.at.0 += 990;
    report_pass(world, order.id, end);
    order
}

fn pass(world: &mut World) -> PassOrder {
    run_pass(world, PassReport::Finished(read(1 << 20)))
}

/// The first VM awaits its first snapshot.
fn inspected(count: u8) -> World {
    let mut spec = spec(ImportMode::Warm);
    spec.shut_down_sources = true;
    let mut world = started(spec, count);
    assert_eq!(work(&world), Some(Work::InspectSource));
    if let ImportReport::SourceOff { vm, ids, .. } = source_off(&mut world, source_vm(0), "1") {
        report(&mut world, ImportReport::Inspected { vm, ids });
    }
    volume_ready(&mut world);
    world
}

fn ready() -> World {
    let mut world = inspected(1);
    pass(&mut world);
    pass(&mut world);
    assert_eq!(clean_up(&mut world), 1);
    world
}

fn request_cutover(world: &mut World, at: Option<Millis>) {
    let spec = ImportPlanCutover {
        vms: vec!["app0".into()],
        at,
        window_seconds: None,
    };
    world.ok(import(ImportChange::Cutover { plan: PLAN, spec }));
}

fn cancel_cutover() -> Command {
    let spec = ImportPlanCutoverCancel::default();
    import(ImportChange::CutoverCancel { plan: PLAN, spec })
}

fn stop_source(world: &mut World) {
    assert!(matches!(
        work(world),
        Some(Work::StopSource {
            may_shut_down: true,
            ..
        })
    ));
    shut_down(world);
    report(world, ImportReport::SourceStopped);
}

fn tick(world: &mut World) {
    world.at = world.state.import_tick_at().unwrap();
    world.ok(import(ImportChange::Tick));
}

fn seal(world: &mut World) {
    assert_eq!(copy_work(world), CopyWork::Wait);
    report(world, ImportReport::Confirmed);
    assert_eq!(copy_work(world), CopyWork::Seal);
    world.refused(cancel_cutover());
    copy(world, CopyReport::FoundComplete);
    let vm = world.vm(entry(world).vm.unwrap());
    assert_eq!((entry(world).phase, vm.phase), (Done, VmPhase::Starting));
}

#[test]
fn a_warm_copy_catches_up_frees_its_slot_and_cuts_over() {
    let mut world = inspected(2);
    let shown = world.state.import_plan_view(plan(&world));
    assert_eq!((shown.mode, shown.warm), (ImportMode::Warm, true));
    request_cutover(&mut world, None);
    let first = pass(&mut world);
    assert_eq!(phases(&world), [Copying, Queued]);
    let second = pass(&mut world);
    assert_eq!((&first.base, &second.base), (&None, &first.target));
    assert_eq!(phases(&world), [Copying, Preparing]);
    assert_eq!(
        view(&world).condition.unwrap().code,
        FaultCode::RemovingSnapshot
    );
    assert_eq!(view(&world).expected_downtime.unwrap().seconds, 61);
    copy(&mut world, CopyReport::MapCreated);
    copy(&mut world, CopyReport::Completed);
    assert!(why_not_start(&world).ends_with("has incomplete disks"));

    clean_up(&mut world);
    stop_source(&mut world);
    let last = pass(&mut world);
    assert_eq!((last.base, last.is_final), (second.target, true));
    assert_eq!(clean_up(&mut world), 0);
    seal(&mut world);
    assert_eq!(clean_up(&mut world), 2);
}

#[test]
fn a_refusal_suggests_the_cutover_until_it_is_requested() {
    let mut world = ready();
    let check = |world: &mut World, hint: &str| {
        for command in [
            retry(false),
            import(ImportChange::PlanDelete { plan: PLAN }),
        ] {
            let refusal = world.refused(command);
            assert!(refusal.contains(hint), "{refusal}");
        }
    };
    check(&mut world, "request its cutover");
    request_cutover(&mut world, None);
    check(&mut world, "wait for it to finish");
}

#[test]
fn a_cutover_before_the_start_suggests_the_start() {
    let mut world = world();
    let (plan, spec, vms) = (PLAN, Box::new(spec(ImportMode::Warm)), vec![source_vm(0)]);
    world.ok(import(ImportChange::PlanCreate {
        plan,
        spec,
        vms,
        zone: None,
    }));
    let spec = ImportPlanCutover {
        vms: Vec::new(),
        at: None,
        window_seconds: None,
    };
    let refusal = world.refused(import(ImportChange::Cutover { plan, spec }));
    assert!(refusal.ends_with("start the plan first"), "{refusal}");
}

#[test]
fn a_checkpoint_survives_a_restart_and_a_report_of_an_earlier_pass() {
    let mut world = inspected(1);
    let first = pass(&mut world);
    let second = run_pass(&mut world, PassReport::Checkpoint(read(512)));
    report_pass(&mut world, first.id, PassReport::Finished(read(1)));
    world.state = snapshot::decode(&snapshot::encode(&world.state).unwrap()).unwrap();
    assert_eq!(entry(&world).checkpoint(&second), Some(read(512)));
}

#[test]
fn a_waiting_copy_stays_current_and_catches_up_before_its_scheduled_cutover() {
    let mut world = ready();
    let at = Millis(world.at.0 + 40 * HOUR + HOUR / 2);
    request_cutover(&mut world, Some(at));
    for _ in 0..41 {
        tick(&mut world);
        assert_eq!(view(&world).stage, Some(ImportStage::Ready));
        assert_eq!(world.state.import_snapshots().count(), 2);
        pass(&mut world);
        clean_up(&mut world);
    }
    assert_eq!(entry(&world).phase, StoppingSource);
}

#[test]
fn a_cutover_that_misses_its_window_never_shuts_the_source_down() {
    let mut world = ready();
    let at = world.at;
    request_cutover(&mut world, Some(at));
    world.ok(cancel_cutover());
    assert_eq!(view(&world).cutover_at, None);

    request_cutover(&mut world, Some(at));
    world.ok(Command::HostSilent { host: HOST });
    while world.state.import_tick_at().is_some() {
        tick(&mut world);
        assert_eq!(work(&world), Some(Work::MonitorSource { is_final: false }));
    }
    assert_eq!(
        view(&world).condition.unwrap().code,
        FaultCode::HostUnreachable
    );
    assert_eq!(
        view(&world).cutover_error.unwrap().code,
        FaultCode::CutoverMissed
    );
    assert_eq!(alerts(&world), ["import_cutover_failed"]);
}

#[test]
fn a_source_is_not_shut_down_for_a_vm_that_could_not_start() {
    let mut world = ready();
    world.joined(HostId(Uuid::from_u128(0xb0)), "beta");
    world.ok(Command::HostMaintenance {
        host: HOST,
        on: true,
    });
    request_cutover(&mut world, None);
    assert_eq!(entry(&world).phase, Copying);
    assert_eq!(
        view(&world).cutover_error.unwrap().code,
        FaultCode::NotReady
    );
}

#[test]
fn locked_deltas_and_failed_cutovers_keep_the_base_and_at_most_three_snapshots() {
    let mut world = inspected(1);
    let base = pass(&mut world).target;
    run_pass(&mut world, PassReport::Locked);
    let usage = SourceUsage {
        pending_bytes: 500 << 20,
        ..Default::default()
    };
    report(&mut world, ImportReport::Measured(usage));
    assert_eq!(view(&world).expected_downtime.unwrap().seconds, 560);
    for is_cancelled in [false, true, false] {
        request_cutover(&mut world, None);
        stop_source(&mut world);
        assert_eq!(pass(&mut world).base, base);
        if is_cancelled {
            world.ok(cancel_cutover());
        } else {
            report(
                &mut world,
                ImportReport::Failed(fault(FaultCode::SourceError)),
            );
        }
        report(&mut world, ImportReport::Confirmed);
        assert_eq!(work(&world), Some(Work::StartSource));
        assert_eq!((view(&world).snapshots.len(), clean_up(&mut world)), (3, 0));
        report(&mut world, ImportReport::SourceStarted);
        assert_eq!(view(&world).stage, Some(ImportStage::Ready));
        assert_eq!(clean_up(&mut world), 1);
    }
}

#[test]
fn a_vm_does_not_start_beside_a_source_that_was_started_after_the_last_pass() {
    let mut world = ready();
    request_cutover(&mut world, None);
    stop_source(&mut world);
    pass(&mut world);
    report(&mut world, ImportReport::Confirmed);
    assert_eq!(work(&world), Some(Work::WatchSource));
    report(
        &mut world,
        ImportReport::Failed(fault(FaultCode::SourceRunning)),
    );
    assert_eq!(entry(&world).phase, Failed);
    copy(&mut world, CopyReport::FoundComplete);
    assert_eq!(world.vm(entry(&world).vm.unwrap()).generation, 0);
}

#[test]
fn a_refused_snapshot_does_not_cost_the_copy() {
    let mut world = ready();
    let base = entry(&world).snapshots.first().cloned();
    tick(&mut world);
    report(
        &mut world,
        ImportReport::NoSnapshot(fault(FaultCode::SourceBusy)),
    );
    tick(&mut world);
    assert_eq!(pass(&mut world).base, base);
}

#[test]
fn a_broken_lineage_restarts_the_source_and_a_retry_copies_everything_again() {
    let mut world = ready();
    request_cutover(&mut world, None);
    stop_source(&mut world);
    report(
        &mut world,
        ImportReport::Failed(fault(FaultCode::SourceChanged)),
    );
    assert_eq!(work(&world), Some(Work::StartSource));
    report(&mut world, ImportReport::SourceStarted);
    world.ok(retry(false));
    remove(&mut world);
    assert_eq!((entry(&world).phase, clean_up(&mut world)), (Queued, 2));
    assert_eq!(work(&world), Some(Work::InspectSource));
}

#[test]
fn every_end_of_a_warm_copy_releases_its_snapshots() {
    let ends: [fn(&mut World); 4] = [
        |world| report(world, ImportReport::Failed(fault(FaultCode::SourceSpace))),
        |world| {
            world.ok(rollback(false));
            remove(world);
        },
        |world| {
            let task = world.newest_task(TaskKind::ImportPlanRun);
            world.ok(Command::TaskCancel { task });
        },
        |world| {
            world.state.found(HOST, &Meta::host(world.at)).unwrap();
            world.ok(import(ImportChange::Tick));
            let name = world.state.import_snapshots().next().unwrap().name.clone();
            assert!(world.state.keeps_import_snapshot(&name));
            world.ok(Command::RestoreConfirm);
            assert!(!world.state.keeps_import_snapshot(&name));
        },
    ];
    for end in ends {
        let mut world = inspected(1);
        pass(&mut world);
        end(&mut world);
        assert!(!entry(&world).phase.is_active());
        assert_eq!(
            (clean_up(&mut world), copy_work(&world)),
            (2, CopyWork::Wait)
        );
    }
}

#[test]
fn a_vsan_vm_waits_for_its_cutover_and_is_then_exported() {
    let (mut world, mut vm) = (world(), source_vm(0));
    vm.disks[0].backing = ImportSourceBacking::Vsan;
    let (plan, spec, vms) = (PLAN, Box::new(spec(ImportMode::Warm)), vec![vm.clone()]);
    world.ok(import(ImportChange::PlanCreate {
        plan,
        spec,
        vms,
        zone: None,
    }));
    let spec = ImportPlanStart::default();
    world.ok(import(ImportChange::Start { plan, spec }));
    assert_eq!(
        (work(&world), view(&world).stage),
        (None, Some(ImportStage::Ready))
    );
    request_cutover(&mut world, None);
    let off = source_off(&mut world, vm, "1");
    report(&mut world, off);
    volume_ready(&mut world);
    let order = order(&world);
    assert_eq!((&order.base, &order.target), (&None, &None));
    report_pass(&mut world, order.id, PassReport::Finished(read(512)));
    seal(&mut world);
    assert_eq!(world.state.import_snapshots().count(), 0);
}

#[test]
fn a_failed_export_restarts_its_source() {
    let (mut world, mut vm) = (world(), source_vm(0));
    vm.needs_export = true;
    let (plan, spec, vms) = (PLAN, Box::new(spec(ImportMode::Copy)), vec![vm.clone()]);
    world.ok(import(ImportChange::PlanCreate {
        plan,
        spec,
        vms,
        zone: None,
    }));
    let spec = ImportPlanStart::default();
    world.ok(import(ImportChange::Start { plan, spec }));
    shut_down(&mut world);
    let off = source_off(&mut world, vm, "1");
    report(&mut world, off);
    volume_ready(&mut world);
    copy(&mut world, CopyReport::Halted(fault(FaultCode::SourceDisk)));
    assert_eq!(work(&world), Some(Work::StartSource));
    report(&mut world, ImportReport::SourceStarted);
    assert_eq!(entry(&world).phase, Failed);
}

#[test]
fn a_rollback_starts_a_source_that_was_cut_over_before_a_recovery() {
    let mut world = ready();
    world.state.found(HOST, &Meta::host(world.at)).unwrap();
    world.ok(rollback(false));
    assert_eq!(work(&world), Some(Work::StartSource));
}

#[test]
fn the_deltas_of_a_warm_copy_count_for_other_vms_on_its_datastore() {
    let mut world = ready();
    let usage = SourceUsage {
        pending_bytes: 7,
        ..Default::default()
    };
    report(&mut world, ImportReport::Measured(usage));
    for (number, datastore, bytes) in [(1, "ds1", 7), (1, "ds2", 0), (0, "ds1", 0)] {
        let vm = source_vm(number);
        assert_eq!(world.state.other_delta_bytes(SOURCE, &vm, datastore), bytes);
    }
}

#[test]
fn a_jump_of_the_clock_drops_a_scheduled_cutover_and_delays_no_pass() {
    for is_forward in [true, false] {
        let mut world = ready();
        let at = Millis(world.at.0 + 40 * HOUR);
        request_cutover(&mut world, Some(at));
        world.at = if is_forward { at } else { Millis(0) };
        world.ok(import(ImportChange::ClockJumped));
        world.ok(import(ImportChange::Tick));
        pass(&mut world);
        assert_eq!(entry(&world).phase, Copying);
        assert_eq!(
            view(&world).cutover_error.unwrap().code,
            FaultCode::CutoverMissed
        );
    }
}
