//! Volumes that are copied on demand: reports, refusals, evacuation and deletion.

use api::FaultCode;
use api::ids::{BackupId, HostId, ImportPlanId};
use api::units::Mib;
use api::vms::{VmExit, VmPhase, VmUpdate};
use api::volumes::{VolumeMove, VolumePhase, VolumeUpdate};
use hostd_state::apply::command::storage::StorageChange;
use hostd_state::apply::snapshot;
use hostd_state::records::vms::snapshots::SnapshotAct;
use hostd_state::records::volumes::on_demand::{BackupDisk, Refresh, RefreshId};
use hostd_state::records::volumes::on_demand::{CopyProgress, OnDemand, Origin};
use hostd_state::rules::can;
use hostd_state::transitions::volumes::on_demand::CopyReport;
use hostd_state::transitions::volumes::refresh::RefreshReport;
use hostd_state::{Command, State, VmReport};
use serde_json::json;
use uuid::Uuid;

use crate::common::three::{self, BETA};
use crate::common::*;

const INCOMPLETE: &str = "volume `root` is still being copied from its source";

/// The stopped VM `web`, whose volume `root` in a shared pool is incomplete and has its map.
fn world() -> World {
    let mut world = three::world();
    world.ok(raise());
    world.ok(create(WEB, three::on_disks("web", &["root"])));
    let plan = ImportPlanId(Uuid::from_u128(90));
    let copy = OnDemand::new(WEB, Origin::Import { plan, disk: 0 });
    let record = format!(r#""id":"{ROOT}","name":"root","host":"#);
    let incomplete = format!(r#""on_demand":{},{record}"#, json!(copy));
    let stored = serde_json::to_string(&world.state).unwrap();
    let state: State = serde_json::from_str(&stored.replace(&record, &incomplete)).unwrap();
    world.state = snapshot::decode(&snapshot::encode(&state).unwrap()).unwrap();

    report(&mut world, HOST, CopyReport::Completed).expect("no copy ends before its map exists");
    report(&mut world, HOST, CopyReport::MapCreated);
    world
}

fn report(world: &mut World, host: HostId, report: CopyReport) -> Option<OnDemand> {
    let change = StorageChange::Copy {
        volume: ROOT,
        host,
        report,
    };
    world.ok(Command::Storage { change });
    world.state.volume(ROOT).unwrap().on_demand.clone()
}

fn run(world: &mut World) {
    let start = world.start(WEB);
    world.ok(start);
    world.ok(observed(WEB, world.vm(WEB).generation, VmReport::Running));
}

/// The actions that only the copy prevents.
fn blocked(world: &World) -> Vec<String> {
    let all = can::all(&world.state, world.vm(WEB)).into_iter();
    let blocked = all.filter(|it| it.why_not.as_deref() == Some(INCOMPLETE));
    blocked.map(|it| it.action).collect()
}

#[test]
fn progress_and_problems_show_on_the_volume_until_the_copy_completes() {
    let mut world = world();
    let view = |world: &World| world.state.volume_view(world.state.volume(ROOT).unwrap());
    let progress = CopyProgress {
        present_bytes: 5 << 20,
        bytes_per_second: 1 << 20,
    };
    let problem = Some(fault(FaultCode::SourceUnreachable));
    report(&mut world, HOST, CopyReport::Progress { progress, problem });
    assert_eq!(view(&world).copy.unwrap().copied_bytes, 5 << 20);
    assert_eq!(
        view(&world).condition.unwrap().code,
        FaultCode::SourceUnreachable
    );

    let problem = None;
    report(&mut world, HOST, CopyReport::Progress { progress, problem });
    assert_eq!(view(&world).condition, None);

    assert!(report(&mut world, BETA, CopyReport::Completed).is_some());
    assert_eq!(report(&mut world, HOST, CopyReport::Completed), None);
    assert_eq!(view(&world).copy, None);
    assert!(blocked(&world).is_empty());
}

#[test]
fn a_halted_copy_does_not_complete() {
    let mut world = world();
    report(
        &mut world,
        HOST,
        CopyReport::Halted(fault(FaultCode::SourceChanged)),
    );
    let copy = report(&mut world, HOST, CopyReport::Completed).unwrap();
    assert!(copy.is_halted);
    assert_eq!(copy.problem.unwrap().code, FaultCode::SourceChanged);
}

#[test]
fn nothing_reads_an_incomplete_volume_around_its_vm() {
    let mut world = world();
    assert_eq!(blocked(&world), ["move", "snapshot", "clone"]);
    let (vm, volume, task) = (WEB, ROOT, world.task());
    let snapshot = |memory| Command::VmSnapshot {
        vm,
        task,
        act: SnapshotAct::Take,
        name: name("before"),
        memory,
        skip_freeze: false,
    };
    let larger = VolumeUpdate {
        size: Mib(128),
        ..VolumeUpdate::default()
    };
    let disks = |names: &[&str]| {
        let disks = Some(names.iter().map(|it| disk(it)).collect());
        let change = VmUpdate {
            disks,
            ..VmUpdate::default()
        };
        update(WEB, change)
    };
    let spec = VolumeMove {
        pool: None,
        drop_snapshots: false,
        ..Default::default()
    };
    for command in [
        snapshot(false),
        Command::VolumeGrow {
            volume,
            task,
            update: larger,
        },
        Command::VolumeMove { volume, task, spec },
        disks(&[]),
        disks(&["data", "root"]),
        Command::VmDelete { vm, task },
    ] {
        let refusal = world.refused(command);
        assert!(refusal.contains(INCOMPLETE), "{refusal}");
    }
    world.ok(disks(&["root", "data"]));

    run(&mut world);
    assert_eq!(blocked(&world), ["suspend", "snapshot", "clone", "migrate"]);
    for command in [snapshot(true), Command::VmSuspend { vm, task }] {
        let refusal = world.refused(command);
        assert!(refusal.contains(INCOMPLETE), "{refusal}");
    }
}

#[test]
fn an_evacuation_waits_for_the_end_of_the_copy() {
    let mut world = world();
    run(&mut world);
    world.ok(Command::HostMaintenance {
        host: HOST,
        on: true,
    });
    assert_eq!(world.vm(WEB).phase, VmPhase::Running);
    assert_eq!(world.vm(WEB).migrations.active, None);
    report(&mut world, HOST, CopyReport::Completed);
    assert!(world.vm(WEB).migrations.active.is_some());
}

#[test]
fn a_vm_is_deleted_with_its_incomplete_volumes() {
    let mut world = world();
    run(&mut world);
    let kill = world.kill(WEB);
    world.ok(kill);
    world.ok(observed(WEB, 1, VmReport::Ended(VmExit::Stopped)));
    let task = world.task();
    let change = StorageChange::DeleteVm { vm: WEB, task };
    world.ok(Command::Storage { change });
    world.ok(Command::VmRemoved { vm: WEB });
    let volume = world.state.volume(ROOT).unwrap();
    assert_eq!(volume.phase, VolumePhase::Deleting);
    assert_eq!((&volume.on_demand, &volume.condition), (&None, &None));
    world.ok(Command::VolumeRemoved { volume: ROOT });
}

#[test]
fn an_imported_volume_lacks_its_contents_until_the_copy_completes() {
    let mut world = world();
    assert!(!world.state.has_contents(ROOT, Some(three::NAS)));
    report(&mut world, HOST, CopyReport::Completed);
    assert!(world.state.has_contents(ROOT, Some(three::NAS)));
}

fn point(number: u128) -> BackupDisk {
    let backup = BackupId(Uuid::from_u128(number));
    BackupDisk { backup, disk: 0 }
}

fn retarget(world: &mut World, number: u128) -> Refresh {
    let (revision, at) = (world.state.revision() + 1, world.at);
    world.state.skip(revision);
    let old = world.state.volume(ROOT).unwrap().clone();
    let new = old
        .retargeted(WEB, point(number), old.size, RefreshId { revision, at })
        .unwrap();
    let [from, to] = [&old, &new].map(|it| serde_json::to_string(it).unwrap());
    let stored = serde_json::to_string(&world.state).unwrap();
    let state: State = serde_json::from_str(&stored.replace(&from, &to)).unwrap();
    world.state = snapshot::decode(&snapshot::encode(&state).unwrap()).unwrap();
    new.on_demand.unwrap().refresh.unwrap()
}

/// Returns what the volume holds after the report.
fn report_on(world: &mut World, refresh: Refresh, report: CopyReport) -> Option<BackupDisk> {
    let change = StorageChange::Refresh(Box::new(RefreshReport {
        volume: ROOT,
        id: refresh.id,
        host: HOST,
        report,
        full_copy_cause: None,
    }));
    world.ok(Command::Storage { change });
    world.state.volume(ROOT).unwrap().held_backup()
}

#[test]
fn a_refresh_builds_on_the_last_committed_map_and_ignores_stale_reports() {
    let mut world = world();
    let pinned = |world: &World| Vec::from_iter(world.state.volume(ROOT).unwrap().pinned_backups());
    let first = retarget(&mut world, 1);
    assert_eq!(first.base, None);
    report_on(&mut world, first, CopyReport::MapCreated);
    let (second, third) = (retarget(&mut world, 2), retarget(&mut world, 3));
    assert_eq!(third.base.unwrap().unfinished, Some(first.id));
    report_on(&mut world, second, CopyReport::MapCreated);
    assert_eq!(pinned(&world), [point(3).backup, point(1).backup]);

    report_on(&mut world, third, CopyReport::MapCreated);
    assert!(report(&mut world, HOST, CopyReport::Completed).is_some());
    assert_eq!(report_on(&mut world, first, CopyReport::Completed), None);
    let held = report_on(&mut world, third, CopyReport::Completed);
    assert_eq!(held, Some(point(3)));
    assert_eq!(pinned(&world), [point(3).backup]);
}

#[test]
fn a_volume_whose_guest_has_run_holds_no_backup() {
    let mut world = world();
    let refresh = retarget(&mut world, 1);
    report_on(&mut world, refresh, CopyReport::MapCreated);
    run(&mut world);
    assert_eq!(report_on(&mut world, refresh, CopyReport::Completed), None);
    assert!(world.state.volume(ROOT).unwrap().is_complete().is_ok());
    assert_eq!(retarget(&mut world, 1).base, None);
}
