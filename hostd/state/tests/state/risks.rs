//! The risks of VMs, their dismissal, and the forecast of capacity.

use api::risks::RiskKind::{self, LargeSnapshots, NoAgent, NoBackup, NoHa, OldSnapshots};
use api::risks::{Risk, RiskUpdate};
use api::units::Millis;
use hostd_state::Command;
use hostd_state::apply::command::storage::StorageChange;
use hostd_state::jobs::schedules::ScheduleChange;
use hostd_state::records::space::{Measurement, Storage};
use hostd_state::records::vms::snapshots::SnapshotAct::{Delete, Take};
use hostd_state::transitions::edits::Edit;

use crate::common::three::{self, DATA, NAS, on_disks, runs};
use crate::common::*;

const DAY_MS: u64 = 86_400_000;
const GIB: u64 = 1 << 30;

fn world() -> World {
    let mut world = three::world();
    world.ok(raise());
    world
}

/// The risks of this type after `ms`, if no VM has an agent.
pub fn risks(world: &World, kind: RiskKind, ms: u64) -> Vec<Risk> {
    let vms = Vec::from_iter(world.state.vms());
    let mut all = world.state.risks(&vms, &|_| true, Millis(world.at.0 + ms));
    all.retain(|it| it.kind == kind);
    all
}

fn measured(storage: Storage, free_gib: u64, overlay_bytes: u64) -> Command {
    let change = StorageChange::Measured {
        storage,
        measurement: Some(Measurement {
            total_bytes: 100 * GIB,
            free_bytes: free_gib * GIB,
            ..Measurement::default()
        }),
        used: Vec::new(),
        overlays: Vec::from_iter((overlay_bytes > 0).then_some((DATA, overlay_bytes))),
    };
    Command::Storage { change }
}

fn dismissal(dismiss: &[RiskKind], restore: &[RiskKind]) -> Command {
    let mut update = RiskUpdate::default();
    (update.dismiss, update.restore) = (dismiss.to_vec(), restore.to_vec());
    let change = Box::new(Edit::Risks { vm: WEB, update });
    Command::Edit { change }
}

#[test]
fn ha_and_the_agent_matter_only_while_a_vm_runs() {
    let mut world = world();
    runs(&mut world, DB, on_disks("db", &["root"]));
    world.ok(create(WEB, on_disks("web", &["data"])));
    assert_eq!(risks(&world, NoHa, 0), []);
    assert_eq!(risks(&world, NoAgent, 60_000), []);
    let silent = risks(&world, NoAgent, 300_000);
    assert_eq!(Vec::from_iter(silent.iter().map(|it| it.vm)), [DB]);

    let start = world.start(WEB);
    world.ok(start);
    let local = risks(&world, NoHa, 0);
    assert_eq!(Vec::from_iter(local.iter().map(|it| it.vm)), [WEB]);
    assert!(local[0].message.contains("volume `data`"), "{local:?}");
}

#[test]
fn only_the_snapshots_that_are_old_or_large_are_named() {
    let mut world = world();
    world.ok(create(WEB, on_disks("web", &["data"])));
    world.done(Take, "first");
    world.at.0 += 2 * DAY_MS;
    world.done(Take, "second");
    assert_eq!(risks(&world, OldSnapshots, 0), []);
    let old = risks(&world, OldSnapshots, DAY_MS).remove(0);
    assert_eq!(old.message, "snapshot `first` is 3 days old");
    assert_eq!(old.snapshots, [name("first")]);
    world.ok(Command::from(ScheduleChange::Expire {
        vm: WEB,
        name: name("first"),
        seconds: 30 * 86_400,
    }));
    assert_eq!(risks(&world, OldSnapshots, DAY_MS), []);

    world.ok(measured(Storage::Local(HOST), 50, GIB - 1));
    assert_eq!(risks(&world, LargeSnapshots, 0), []);
    world.ok(measured(Storage::Local(HOST), 50, GIB));
    let large = risks(&world, LargeSnapshots, 0).remove(0);
    assert_eq!(large.snapshots, [name("second")]);
    world.done(Delete, "first");
    world.done(Delete, "second");
    assert_eq!(risks(&world, LargeSnapshots, 0), []);
    assert_eq!(risks(&world, OldSnapshots, 9 * DAY_MS), []);
}

#[test]
fn a_dismissal_needs_all_hosts_updated_and_is_idempotent() {
    let mut world = three::world();
    world.ok(Command::LevelRaise { level: 6 });
    world.ok(create(WEB, on_disks("web", &["data"])));
    let meta = hostd_state::Meta::host(world.at);
    let understood = world.state.understood(&meta, &dismissal(&[NoBackup], &[]));
    assert!(understood.is_err());
    world.ok(raise());
    for _ in 0..2 {
        world.ok(dismissal(&[NoBackup, NoBackup], &[]));
        assert_eq!(world.vm(WEB).dismissed_risks, [NoBackup]);
    }
    assert!(risks(&world, NoBackup, 0)[0].dismissed);
    world.refused(dismissal(&[NoHa], &[NoHa]));
    world.ok(dismissal(&[], &[NoBackup]));
    assert!(!risks(&world, NoBackup, 0)[0].dismissed);
}

#[test]
fn the_forecast_follows_daily_growth_and_survives_a_wrong_clock() {
    let mut world = world();
    let days = |world: &World| world.state.capacity_forecasts(world.at)[0].days_until_full;
    for day in 0..20 {
        world.ok(measured(Storage::Pool(NAS), 90 - 2 * day, 0));
        let expected = (day >= 2).then_some(45 - day);
        assert_eq!(days(&world), expected, "day {day}");
        world.at.0 += DAY_MS;
    }
    let today = world.at;
    world.at.0 += 4000 * DAY_MS;
    world.ok(measured(Storage::Pool(NAS), 50, 0));
    world.at = today;
    world.ok(measured(Storage::Pool(NAS), 50, 0));
    assert_eq!(days(&world), Some(25));
}

#[test]
fn the_cluster_lists_its_own_risks_until_their_causes_are_gone() {
    use api::risks::ClusterRiskKind::{NoAlertReceiver, SharedCores};
    let kinds =
        |world: &World| Vec::from_iter(world.state.cluster_risks().iter().map(|it| it.kind));
    let mut world = world();
    assert_eq!(kinds(&world), [NoAlertReceiver]);

    let weak = |weaknesses| Command::HostWeaknesses {
        host: HOST,
        weaknesses,
    };
    world.ok(weak(vec![api::hosts::CpuWeakness {
        name: api::host_performance::SHARED_CORES.to_owned(),
        answer: String::new(),
        open: true,
    }]));
    assert_eq!(kinds(&world), [NoAlertReceiver, SharedCores]);
    world.ok(weak(Vec::new()));
    assert_eq!(kinds(&world), [NoAlertReceiver]);
}
