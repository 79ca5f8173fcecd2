//! Imports from vCenter: sources, and the phases of a plan's VMs.

mod defaults;
mod preview;
mod protection;
mod warm;

use api::FaultCode;
use api::appliances::{ApplianceController, ApplianceNic};
use api::ids::*;
use api::import_plans::ImportPhase::*;
use api::import_plans::*;
use api::import_sources::*;
use api::shutdown::ShutdownRequest;
use api::tasks::TaskKind;
use api::units::Mib;
use api::users::Secret;
use api::vms::{NicModel, VmExit, VmPhase};
use hostd_state::apply::command::storage::StorageChange;
use hostd_state::apply::snapshot;
use hostd_state::jobs::imports::*;
use hostd_state::jobs::shutdown::ShutdownChange;
use hostd_state::records::imports::*;
use hostd_state::records::volumes::on_demand::CopyProgress;
use hostd_state::rules::can;
use hostd_state::transitions::volumes::on_demand::CopyReport;
use hostd_state::{Command, Meta, Report};
use uuid::Uuid;

use crate::common::*;

const SOURCE: ImportSourceId = ImportSourceId(Uuid::from_u128(90));
const PLAN: ImportPlanId = ImportPlanId(Uuid::from_u128(91));

fn import(change: ImportChange) -> Command {
    Command::Import {
        change: Box::new(change),
    }
}

fn add_source() -> Command {
    import(ImportChange::SourceCreate {
        source: SOURCE,
        spec: ImportSourceCreate {
            name: name("vc"),
            url: "https://vc.example.org".into(),
            user: "admin".into(),
            password: Secret("hush-hush".into()),
            fingerprint: ["AB"; 32].join(":"),
        },
        product: "vCenter 8".into(),
    })
}

fn world() -> World {
    let mut world = World::furnished();
    world.ok(raise());
    world.ok(add_source());
    world
}

fn source_vm(number: u8) -> ImportSourceVm {
    ImportSourceVm {
        id: format!("vm-{number}"),
        name: format!("app{number}"),
        folder: "/DC/vm/Prod".into(),
        power: ImportSourcePower::Off,
        vcpus: 1,
        memory: Mib(256),
        uuid: Some(Uuid::from_u128(500 + u128::from(number))),
        disks: vec![ImportSourceDisk {
            label: "Hard disk 1".into(),
            datastore: "ds1".into(),
            size_bytes: 64 << 20,
            controller: Some(ApplianceController::Scsi),
            ..Default::default()
        }],
        nics: vec![ApplianceNic {
            network: "VM Network".into(),
            mac: Some(format!("00:50:56:00:00:{number:02x}")),
            model: Some("VmxNet3".into()),
            ..Default::default()
        }],
        ..Default::default()
    }
}

fn spec(mode: ImportMode) -> ImportPlanCreate {
    let selection = ImportSelection {
        patterns: vec!["*".into()],
        ..Default::default()
    };
    let spec = ImportPlanCreate::new(name("move"), by_name("vc"), selection);
    let mut spec = spec;
    spec.mappings.network = Some(by_name("lan"));
    (spec.mode, spec.concurrency) = (mode, Some(1));
    spec
}

/// A plan of `count` running VMs that has been started.
fn started(spec: ImportPlanCreate, count: u8) -> World {
    started_with(spec, count, ImportSourcePower::On)
}

fn started_with(spec: ImportPlanCreate, count: u8, power: ImportSourcePower) -> World {
    let mut world = world();
    let (plan, spec) = (PLAN, Box::new(spec));
    let listed = |number| ImportSourceVm {
        power,
        ..source_vm(number)
    };
    let vms = (0..count).map(listed).collect();
    world.ok(import(ImportChange::PlanCreate {
        plan,
        spec,
        vms,
        zone: None,
    }));
    let spec = ImportPlanStart::default();
    world.ok(import(ImportChange::Start { plan, spec }));
    world
}

/// The first VM of an instant plan runs, and its disk is incomplete.
fn copying(count: u8) -> World {
    let mut world = started(spec(ImportMode::Instant), count);
    cut_over(&mut world);
    let vm = entry(&world).vm.unwrap();
    world.ok(observed(vm, 1, hostd_state::VmReport::Running));
    world
}

fn plan(world: &World) -> &PlanRecord {
    world.state.import_plan(PLAN).unwrap()
}

fn entry(world: &World) -> &Entry {
    &plan(world).entries[0]
}

fn phases(world: &World) -> Vec<ImportPhase> {
    plan(world).entries.iter().map(|it| it.phase).collect()
}

fn work(world: &World) -> Option<Work> {
    entry(world).work(&world.state, plan(world))
}

fn report_of(attempt: u32, report: ImportReport) -> Command {
    import(ImportChange::Report {
        plan: PLAN,
        entry: 0,
        attempt,
        host: HOST,
        report,
    })
}

fn report(world: &mut World, report: ImportReport) {
    world.ok(report_of(entry(world).attempt, report));
}

fn source_off(world: &mut World, vm: ImportSourceVm, version: &str) -> ImportReport {
    ImportReport::SourceOff {
        vm: Box::new(vm),
        identity: SourceIdentity {
            change_version: version.into(),
            disks: vec![DiskIdentity::default()],
        },
        ids: ImportIds {
            vm: VmId(world.task().0),
            volumes: vec![(VolumeId(world.task().0), world.task())],
            macs: vec!["52:4c:51:00:00:01".into()],
        },
    }
}

fn report_off(world: &mut World, version: &str) {
    let off = source_off(world, source_vm(0), version);
    report(world, off);
}

/// A cutover from a source that refuses snapshots.
fn cut_over(world: &mut World) {
    prepare(world);
    report(
        world,
        ImportReport::NoSnapshot(fault(FaultCode::SourcePrivilege)),
    );
}

fn prepare(world: &mut World) {
    report_off(world, "1");
    assert_eq!(
        entry(world).phase,
        Preparing,
        "{:?}",
        entry(world).condition
    );
    let (volume, report) = (entry(world).volumes[0], Report::Ready);
    world.ok(Command::VolumeObserved { volume, report });
    copy(world, CopyReport::MapCreated);
}

fn copy(world: &mut World, report: CopyReport) {
    let change = StorageChange::Copy {
        volume: entry(world).volumes[0],
        host: HOST,
        report,
    };
    world.ok(Command::Storage { change });
}

fn retry(discard_changes: bool) -> Command {
    let spec = ImportPlanRetry {
        vms: vec!["app0".into()],
        discard_changes,
    };
    import(ImportChange::Retry { plan: PLAN, spec })
}

fn rollback(delete_vms: bool) -> Command {
    let spec = ImportPlanRollback {
        delete_vms,
        ..Default::default()
    };
    import(ImportChange::Rollback { plan: PLAN, spec })
}

fn view(world: &World) -> ImportPlanVm {
    world.state.import_plan_view(plan(world)).vms.remove(0)
}

fn copy_work(world: &World) -> CopyWork {
    world.state.copy_work(entry(world).volumes[0])
}

fn alerts(world: &World) -> Vec<String> {
    let alerts = world.state.import_alerts(world.at);
    alerts.into_iter().map(|it| it.kind).collect()
}

fn released(world: &World) -> Vec<String> {
    let released = world
        .state
        .import_snapshots()
        .filter(|it| it.released_at.is_some());
    released.map(|it| it.name.clone()).collect()
}

/// Plays the runner that removes the released snapshots, and counts them.
fn clean_up(world: &mut World) -> usize {
    let names = released(world);
    for name in &names {
        world.ok(import(ImportChange::snapshot_removal(name.clone(), None)));
    }
    names.len()
}

fn shut_down(world: &mut World) {
    let problem = Some(fault(FaultCode::ShuttingDown));
    report(world, ImportReport::Waiting { problem });
}

fn why_not_start(world: &World) -> String {
    let vm = world.vm(entry(world).vm.unwrap());
    can::start(&world.state, vm).unwrap_err().message
}

/// Plays the host of a VM that is being deleted with its volume.
fn remove(world: &mut World) {
    let (vm, volume) = (entry(world).vm.unwrap(), entry(world).volumes[0]);
    world.ok(Command::VmRemoved { vm });
    assert_ne!(entry(world).phase, StoppingSource);
    world.ok(Command::VolumeRemoved { volume });
}

#[test]
fn a_source_hides_its_password_and_needs_the_cluster_level() {
    let older = World::furnished().state;
    assert!(older.understood(&Meta::default(), &add_source()).is_err());
    assert!(!serde_json::to_string(&older).unwrap().contains("imports"));

    let world = world();
    let source = world.state.import_source(SOURCE).unwrap();
    assert_eq!(source.fingerprint, "ab".repeat(32));
    let shown = format!(
        "{} {source:?}",
        serde_json::to_string(&source.view()).unwrap()
    );
    assert!(!shown.contains("hush"));
    let update = ImportSourceUpdate {
        url: Some("https://other.example.org".into()),
        ..Default::default()
    };
    let refused = source.updated(&update).unwrap_err();
    assert_eq!(
        refused.message,
        "the stored password is not sent to a new URL"
    );
}

#[test]
fn an_instant_import_starts_the_vm_before_its_copy_ends_and_then_frees_its_slot() {
    let mut world = copying(2);
    assert_eq!(phases(&world), [Copying, Queued]);
    let vm = world.vm(entry(&world).vm.unwrap());
    assert_eq!((vm.phase, vm.uuid), (VmPhase::Running, source_vm(0).uuid));
    assert_eq!(
        (&*vm.nics[0].mac, vm.nics[0].model),
        ("00:50:56:00:00:00", NicModel::Vmxnet3)
    );

    let progress = CopyProgress {
        present_bytes: 16 << 20,
        bytes_per_second: 4 << 20,
    };
    copy(
        &mut world,
        CopyReport::Progress {
            progress,
            problem: None,
        },
    );
    let view = world.state.import_plan_view(plan(&world));
    assert_eq!(view.vms[0].progress.eta_seconds, Some(12));
    let stored = snapshot::encode(&world.state).unwrap();
    assert_eq!(snapshot::decode(&stored).unwrap(), world.state);

    copy(&mut world, CopyReport::Completed);
    assert_eq!(phases(&world), [Done, StoppingSource]);
}

#[test]
fn a_plain_copy_starts_the_vm_only_at_its_end_and_only_if_asked() {
    for (start_after_copy, phase) in [(false, VmPhase::Stopped), (true, VmPhase::Starting)] {
        let mut spec = spec(ImportMode::Copy);
        spec.start_after_copy = start_after_copy;
        let mut world = started(spec, 1);
        cut_over(&mut world);
        let vm = entry(&world).vm.unwrap();
        assert_eq!(world.vm(vm).phase, VmPhase::Stopped);
        copy(&mut world, CopyReport::Completed);
        assert_eq!((entry(&world).phase, world.vm(vm).phase), (Done, phase));
    }
}

#[test]
fn a_source_is_not_touched_for_an_import_that_cannot_succeed() {
    let mut spec = spec(ImportMode::Instant);
    spec.mappings.network = Some(by_name("gone"));
    let world = started(spec, 1);
    assert_eq!((entry(&world).phase, entry(&world).attempt), (Failed, 0));
    let condition = entry(&world).condition.as_ref().unwrap();
    assert_eq!(condition.cause, "there is no network `gone`");
}

#[test]
fn no_copy_begins_while_its_source_runs_or_from_an_earlier_attempt() {
    let mut world = started(spec(ImportMode::Instant), 1);
    let running = ImportSourceVm {
        power: ImportSourcePower::On,
        ..source_vm(0)
    };
    let off = source_off(&mut world, running, "1");
    report(&mut world, off);
    assert_eq!(
        entry(&world).condition.as_ref().unwrap().code,
        FaultCode::SourceRunning
    );

    world.ok(retry(false));
    let late = source_off(&mut world, source_vm(0), "1");
    world.ok(report_of(1, late));
    assert_eq!(
        (entry(&world).phase, world.state.vms().count()),
        (StoppingSource, 0)
    );
    cut_over(&mut world);
}

#[test]
fn a_retry_resumes_the_copy_only_from_an_unchanged_source() {
    let mut world = copying(1);
    let vm = entry(&world).vm;
    for (version, phase, is_halted) in [("1", Copying, false), ("2", Failed, true)] {
        copy(
            &mut world,
            CopyReport::Halted(fault(FaultCode::parse("no_permission"))),
        );
        assert_eq!(entry(&world).phase, Failed);
        world.ok(retry(false));
        report_off(&mut world, version);
        assert_eq!((entry(&world).phase, entry(&world).vm), (phase, vm));
        let volume = world.state.volume(entry(&world).volumes[0]).unwrap();
        assert_eq!(volume.on_demand.as_ref().unwrap().is_halted, is_halted);
    }
    assert!(entry(&world).source_changed);
}

#[test]
fn a_copy_that_is_found_complete_ends_although_its_source_has_changed_since() {
    let mut world = copying(1);
    report(
        &mut world,
        ImportReport::Failed(fault(FaultCode::SourceChanged)),
    );
    copy(&mut world, CopyReport::Completed);
    assert_eq!(entry(&world).phase, Failed);
    copy(&mut world, CopyReport::FoundComplete);
    assert_eq!(entry(&world).phase, Done);
    assert_eq!(entry(&world).condition, None);
}

#[test]
fn a_retry_deletes_what_a_guest_wrote_only_with_consent() {
    let mut world = copying(1);
    let vm = entry(&world).vm.unwrap();
    copy(
        &mut world,
        CopyReport::Halted(fault(FaultCode::SourceChanged)),
    );
    assert!(world.refused(retry(false)).starts_with("consent_required"));
    for request in [retry(true), rollback(true)] {
        crate::destroy::assert_needs_destroy(&mut world, request);
    }
    assert_eq!(world.vm(vm).phase, VmPhase::Running);

    world.ok(retry(true));
    world.ok(observed(vm, 1, died()));
    remove(&mut world);
    cut_over(&mut world);
    assert_ne!(entry(&world).vm, Some(vm));
}

#[test]
fn a_vm_whose_source_has_changed_cannot_start_and_is_copied_again_if_it_never_ran() {
    let mut world = started(spec(ImportMode::Copy), 1);
    cut_over(&mut world);
    report(
        &mut world,
        ImportReport::Failed(fault(FaultCode::SourceChanged)),
    );
    assert!(why_not_start(&world).ends_with("its source has changed"));
    world.ok(retry(false));
    remove(&mut world);
    assert_eq!(entry(&world).phase, StoppingSource);
}

#[test]
fn a_rollback_starts_the_source_after_our_vm_is_down_and_keeps_the_volumes() {
    let mut world = copying(2);
    let vm = entry(&world).vm.unwrap();
    world.ok(rollback(false));
    assert_eq!(phases(&world), [RollingBack, Pending]);
    assert_eq!(
        (world.vm(vm).phase, work(&world)),
        (VmPhase::Stopping, None)
    );

    world.ok(observed(vm, 1, died()));
    assert_eq!(work(&world), Some(Work::StartSource));
    report(
        &mut world,
        ImportReport::Failed(fault(FaultCode::parse("no_permission"))),
    );
    assert!(why_not_start(&world).ends_with("is being rolled back"));
    world.ok(rollback(false));
    report(&mut world, ImportReport::SourceStarted);
    assert_eq!(
        (entry(&world).phase, world.state.volumes().count()),
        (RolledBack, 1)
    );
    assert!(why_not_start(&world).ends_with("its source has changed"));
}

#[test]
fn a_retry_resumes_the_copy_if_a_rollback_could_not_start_the_source() {
    // The second source has run although its start was reported as failed.
    for (version, phase) in [("1", Copying), ("2", Failed)] {
        let mut world = copying(1);
        let vm = entry(&world).vm.unwrap();
        world.ok(rollback(true));
        world.ok(observed(vm, 1, died()));
        report(
            &mut world,
            ImportReport::Failed(fault(FaultCode::SourcePower)),
        );
        let next = &entry(&world).condition.as_ref().unwrap().next;
        assert!(next.ends_with("to resume the copy instead, retry"));

        world.ok(retry(false));
        report_off(&mut world, version);
        assert_eq!((entry(&world).phase, entry(&world).vm), (phase, Some(vm)));
        let volume = world.state.volume(entry(&world).volumes[0]).unwrap();
        let is_halted = volume.on_demand.as_ref().unwrap().is_halted;
        assert_eq!(is_halted, phase == Failed);
    }
}

#[test]
fn a_retry_repeats_the_failed_rollback_of_a_complete_copy() {
    let mut world = copying(1);
    copy(&mut world, CopyReport::Completed);
    let vm = entry(&world).vm.unwrap();
    world.ok(rollback(false));
    world.ok(observed(vm, 1, died()));
    report(
        &mut world,
        ImportReport::Failed(fault(FaultCode::SourcePower)),
    );
    world.ok(retry(false));
    assert_eq!(work(&world), Some(Work::StartSource));
}

#[test]
fn a_rollback_starts_only_a_source_that_was_seen_running() {
    for (is_shut_down, phase) in [(false, RolledBack), (true, RollingBack)] {
        let mut world = started_with(spec(ImportMode::Copy), 1, ImportSourcePower::Off);
        let problem = is_shut_down.then(|| fault(FaultCode::ShuttingDown));
        report(&mut world, ImportReport::Waiting { problem });
        cut_over(&mut world);
        world.ok(rollback(false));
        assert_eq!(entry(&world).phase, phase);
        assert_eq!(work(&world), is_shut_down.then_some(Work::StartSource));
    }
}

#[test]
fn a_rolled_back_vm_does_not_start_beside_its_source() {
    let mut world = started(spec(ImportMode::Copy), 1);
    cut_over(&mut world);
    copy(&mut world, CopyReport::Completed);
    world.ok(rollback(false));
    report(&mut world, ImportReport::SourceStarted);
    assert!(why_not_start(&world).ends_with("with the same MAC address"));

    let spec = ImportPlanRollback {
        vms: vec!["app0".into()],
        leave_sources_off: true,
        ..Default::default()
    };
    world.ok(import(ImportChange::Rollback { plan: PLAN, spec }));
    let vm = world.vm(entry(&world).vm.unwrap());
    can::start(&world.state, vm).unwrap();
}

#[test]
fn the_end_of_a_cluster_shutdown_does_not_start_a_vm_that_was_rolled_back() {
    for (rolls_back, phase) in [(false, VmPhase::Starting), (true, VmPhase::Stopped)] {
        let mut world = copying(1);
        copy(&mut world, CopyReport::Completed);
        let vm = entry(&world).vm.unwrap();
        let request = ShutdownRequest {
            guest_timeout_seconds: None,
            skip_unreachable: false,
            leave_stopped: false,
        };
        let change = ShutdownChange::Begin { request };
        world.ok(Command::Shutdown { change });
        let ended = hostd_state::VmReport::Ended(VmExit::GuestPowerOff);
        world.ok(observed(vm, 1, ended));
        if rolls_back {
            world.ok(rollback(false));
            report(&mut world, ImportReport::SourceStarted);
            assert_eq!(entry(&world).phase, RolledBack);
        }
        let change = ShutdownChange::Cancel;
        world.ok(Command::Shutdown { change });
        assert_eq!(world.vm(vm).phase, phase);
    }
}

#[test]
fn a_plan_and_its_source_stay_until_no_copy_needs_them() {
    let mut world = copying(1);
    let vm = entry(&world).vm.unwrap();
    let delete_plan = || import(ImportChange::PlanDelete { plan: PLAN });
    let delete_source = || import(ImportChange::SourceDelete { source: SOURCE });
    assert!(world.refused(delete_plan()).contains("is in progress"));
    copy(
        &mut world,
        CopyReport::Halted(fault(FaultCode::parse("no_permission"))),
    );
    assert!(
        world
            .refused(delete_plan())
            .contains("has incomplete disks")
    );
    assert!(
        world
            .refused(delete_source())
            .contains("is used by plan `move`")
    );

    world.ok(rollback(true));
    world.ok(observed(vm, 1, died()));
    assert_ne!(
        world.vm(vm).phase,
        VmPhase::Deleting,
        "the source starts first"
    );
    report(&mut world, ImportReport::SourceStarted);
    remove(&mut world);
    assert_eq!(entry(&world).phase, RolledBack);
    world.ok(delete_plan());
    world.ok(delete_source());
}

#[test]
fn a_recovered_cluster_shuts_no_source_down() {
    let mut world = started(spec(ImportMode::Instant), 2);
    world.state.found(HOST, &Meta::host(world.at)).unwrap();
    assert_eq!(phases(&world), [Failed, Failed]);
}

#[test]
fn oversized_reports_are_cut_down_before_they_reach_the_log() {
    let huge = ImportSourceVm {
        other_devices: vec!["x".repeat(1 << 20)],
        ..source_vm(0)
    };
    let mut long = fault(FaultCode::Internal);
    long.cause = "\u{1b}".repeat(1 << 20);
    for report in [
        source_off(&mut world(), huge, "1"),
        ImportReport::Failed(long),
    ] {
        let ImportReport::Failed(fault) = report.bounded() else {
            panic!("the report is not a failure");
        };
        assert!(fault.cause.len() <= SOURCE_TEXT_MAX && !fault.cause.contains('\u{1b}'));
    }
}

#[test]
fn a_cancelled_plan_task_spares_the_vm_that_has_been_cut_over() {
    let mut world = copying(2);
    let task = world.newest_task(TaskKind::ImportPlanRun);
    assert_eq!(world.child_tasks(task).len(), 2);
    world.ok(Command::TaskCancel { task });
    assert_eq!(phases(&world), [Copying, Pending]);
    assert!(world.state.task(task).unwrap().cancelling);
    world.ok(rollback(false));
    world.assert_cancelled(task);
    let task = world.newest_task(TaskKind::ImportPlanRollback);
    world.refused(Command::TaskCancel { task });
}

#[test]
fn a_plan_task_has_the_error_of_its_vm() {
    let mut world = copying(1);
    let task = world.newest_task(TaskKind::ImportPlanRun);
    world.assert_too_late(task);
    report(
        &mut world,
        ImportReport::Failed(fault(FaultCode::SourceChanged)),
    );
    assert_eq!(
        world.task_error(task).reason.as_deref(),
        Some("source_changed")
    );
}
