//! A shutdown in a power failure, and power that returns in each of its phases.

use api::migration::VmMigrate;
use api::tasks::TaskPhase;
use api::ups::UpsSpec;
use hostd_state::jobs::shutdown::ups::UpsChange;
use serde_json::{from_value, json};

use super::*;

pub const RETURNED: Command = ups(UpsChange::PowerReturned);
/// Leaves 420 s for the order, with the default guest timeout.
pub const FAILED: Command = ups(UpsChange::PowerFailed {
    runtime_seconds: 600,
});

const fn ups(change: UpsChange) -> Command {
    Command::Ups { change }
}

pub fn add(text: &str) -> Command {
    let spec = UpsSpec::new(name(text), format!("{text}@nas"));
    ups(UpsChange::Add { spec })
}

fn watching() -> World {
    let mut world = cluster();
    world.ok(add("a"));
    world
}

fn failing_until(last: ShutdownPhase) -> World {
    let mut world = watching();
    world.ok(FAILED);
    if last != StoppingVms {
        VMS.into_iter().for_each(|vm| exits(&mut world, vm));
    }
    if last == PoweringOff {
        release(&mut world, &HOSTS, "boot-1");
    }
    assert_eq!(phase(&world), last);
    world
}

fn timeout_ms(world: &World, vm: VmId) -> Option<u64> {
    match world.vm(vm).stop {
        Some(StopMode::Within { timeout_ms, .. }) => Some(timeout_ms),
        _ => None,
    }
}

#[test]
fn vms_stop_in_order_until_the_battery_leaves_no_time_for_that() {
    let mut world = failing_until(StoppingVms);
    world.state = snapshot::decode(&snapshot::encode(&world.state).unwrap()).unwrap();
    let timeouts = |world: &World| VMS.map(|vm| timeout_ms(world, vm));
    world.at.0 += 400_000;
    // A new leader repeats the report.
    world.ok(FAILED);
    world.ok(Command::HostHeard { host: BETA });
    assert_eq!(timeouts(&world), [Some(120_000), None, None]);
    let noted = world
        .state
        .timeline()
        .filter(|it| it.kind == "power_failed");
    assert_eq!(noted.count(), 1);
    world.at.0 += 20_000;
    assert!(world.state.is_due(world.at));
    world.ok(Command::HostHeard { host: BETA });
    assert_eq!(timeouts(&world), [Some(120_000); 3]);
    assert!(!world.state.is_due(world.at));
}

#[test]
fn a_migration_and_a_move_are_cancelled_and_their_vms_return() {
    let mut world = watching();
    let (migration, copy) = (world.task(), world.task());
    let spec = VmMigrate {
        to: Some(by_name("beta")),
        ..VmMigrate::default()
    };
    world.ok(Command::VmMigrate {
        vm: WEB,
        task: migration,
        spec,
    });
    world.ok(Command::VolumeMove {
        volume: DATA,
        task: copy,
        spec: from_value(json!({"pool": "nas"})).unwrap(),
    });
    assert!(world.refused(begin(SKIP)).contains("would interrupt"));
    world.ok(FAILED);
    for task in [migration, copy] {
        let task = world.state.task(task).unwrap();
        assert!(task.cancelling || matches!(task.phase, TaskPhase::Failed { .. }));
    }
    VMS.into_iter().for_each(|vm| exits(&mut world, vm));
    assert_eq!(phase(&world), ReleasingStorage);
    world.ok(RETURNED);
    assert_eq!(vm_phases(&world), [VmPhase::Starting; 3]);
    assert_eq!(world.vm(WEB).host, HOST);
}

#[test]
fn an_unreachable_host_is_skipped_and_its_vms_do_not_fail_over() {
    let mut world = watching();
    world.ok(Command::HostSilent { host: HOST });
    world.ok(FAILED);
    world.ok(Command::HostLost {
        host: HOST,
        term: 0,
    });
    release(&mut world, &[BETA, GAMMA], "boot-1");
    assert_eq!((phase(&world), world.vm(WEB).host), (PoweringOff, HOST));
    world.ok(Command::HostHeard { host: HOST });
    boot(&mut world, &HOSTS, "boot-2");
    assert_eq!(vm_phases(&world), [VmPhase::Starting; 3]);
}

#[test]
fn power_that_returns_before_the_power_off_starts_the_vms_again() {
    let mut world = failing_until(StoppingVms);
    assert!(world.refused(CANCEL).contains("power failure"));
    world.ok(RETURNED);
    exits(&mut world, BATCH);
    let expected = [VmPhase::Starting, VmPhase::Running, VmPhase::Running];
    assert_eq!((phase(&world), vm_phases(&world)), (Idle, expected));

    let mut world = failing_until(ReleasingStorage);
    world.ok(RETURNED);
    assert_eq!(vm_phases(&world), [VmPhase::Starting; 3]);

    let mut world = failing_until(PoweringOff);
    world.ok(RETURNED);
    assert!(world.state.is_powering_off() && world.state.is_shutdown_unplanned());
    boot(&mut world, &HOSTS, "boot-2");
    assert!(!world.state.is_power_failing());
    assert_eq!(vm_phases(&world), [VmPhase::Starting; 3]);
}

#[test]
fn after_the_batteries_ran_out_the_vms_wait_for_hosts_that_boot_slowly() {
    let mut world = failing_until(StoppingVms);
    boot(&mut world, &[BETA, GAMMA], "boot-2");
    world.ok(RETURNED);
    assert_eq!(phase(&world), Starting);
    boot(&mut world, &[HOST], "boot-2");
    assert_eq!(vm_phases(&world), [VmPhase::Starting; 3]);
}

#[test]
fn the_vms_do_not_wait_for_a_host_that_has_stayed_on() {
    let stayed_on = |boot_id: &str| {
        let (host, boot_id) = (HOST, boot_id.to_owned());
        ups(UpsChange::StayedOn { host, boot_id })
    };
    let mut world = failing_until(PoweringOff);
    world.ok(stayed_on("boot-1"));
    boot(&mut world, &[BETA, GAMMA], "boot-2");
    world.ok(stayed_on("an earlier boot"));
    assert_eq!(phase(&world), Starting);
    world.ok(stayed_on("boot-1"));
    assert_eq!(vm_phases(&world), [VmPhase::Starting; 3]);
}

#[test]
fn an_address_is_watched_only_once() {
    let spec = UpsSpec::new(name("b"), "a@NAS:3493".to_owned());
    let refusal = watching().refused(ups(UpsChange::Add { spec }));
    assert!(
        refusal.contains("`a` already has this address"),
        "{refusal}"
    );
}

#[test]
fn a_second_failure_before_all_hosts_are_back_forgets_no_vm() {
    let mut world = failing_until(PoweringOff);
    boot(&mut world, &[BETA, GAMMA], "boot-2");
    world.ok(Command::HostSilent { host: HOST });
    assert_eq!(phase(&world), Starting);
    world.ok(FAILED);
    release(&mut world, &[BETA, GAMMA], "boot-2");
    let duty = world.state.shutdown_duty(BETA, "boot-2");
    assert_eq!(duty, Some(Duty::PowerOff));
    world.ok(Command::HostHeard { host: HOST });
    boot(&mut world, &HOSTS, "boot-3");
    assert_eq!(vm_phases(&world), [VmPhase::Starting; 3]);
}

#[test]
fn a_planned_shutdown_is_hurried_and_continues_when_power_returns() {
    let mut world = watching();
    world.ok(begin(PLAIN));
    assert_eq!(timeout_ms(&world, BATCH), None);
    world.ok(FAILED);
    assert_eq!(timeout_ms(&world, BATCH), Some(120_000));
    assert!(!world.state.is_shutdown_unplanned());
    world.ok(RETURNED);
    assert_eq!(phase(&world), StoppingVms);
    world.ok(CANCEL);
}

#[test]
fn removing_the_last_ups_ends_the_shutdown_for_good() {
    let mut world = failing_until(ReleasingStorage);
    assert!(world.refused(add("a")).contains("UPS"));
    let remove = || ups(UpsChange::Remove { name: name("a") });
    world.ok(remove());
    world.ok(FAILED);
    assert_eq!(vm_phases(&world), [VmPhase::Starting; 3]);
    assert!(world.refused(remove()).contains("no UPS"));
}
