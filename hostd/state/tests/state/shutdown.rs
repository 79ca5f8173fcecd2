//! A cluster shutdown, and what hosts that fail or return do to it.

pub mod ups;

use api::FaultCode;
use api::failover::RestartPriority;
use api::ids::{HostId, VmId};
use api::shutdown::ShutdownPhase::{self, *};
use api::shutdown::ShutdownRequest;
use api::units::Mib;
use api::vms::{VmCreate, VmExit, VmPhase};
use expect_test::expect;
use hostd_state::apply::snapshot;
use hostd_state::jobs::shutdown::{Duty, ShutdownChange};
use hostd_state::records::cluster::PATIENCE;
use hostd_state::{Command, Meta, StopMode, VmReport};
use proptest::prelude::*;
use uuid::Uuid;

use crate::common::any as generated;
use crate::common::three::*;
use crate::common::*;

const BATCH: VmId = VmId(Uuid::from_u128(70));
const HOSTS: [HostId; 3] = [HOST, BETA, GAMMA];
const VMS: [VmId; 3] = [BATCH, WEB, DB];
pub(crate) const PLAIN: ShutdownRequest = ShutdownRequest {
    guest_timeout_seconds: None,
    skip_unreachable: false,
    leave_stopped: false,
};
const SKIP: ShutdownRequest = ShutdownRequest {
    skip_unreachable: true,
    ..PLAIN
};
const CANCEL: Command = Command::Shutdown {
    change: ShutdownChange::Cancel,
};

/// `batch` has low priority. `web` is protected, and starts after `db`. All run on `alpha`.
fn cluster() -> World {
    let mut world = world();
    world.ok(raise());
    world.ok(Command::ReserveSet { hosts: 0 });
    boot(&mut world, &HOSTS, "boot-1");
    let small = |text: &str, disks: &[&str]| VmCreate {
        memory: Mib(64),
        ..on_disks(text, disks)
    };
    runs(&mut world, DB, small("db", &["data"]));
    let web = VmCreate {
        start_after: vec![by_name("db")],
        ..small("web", &["root"])
    };
    runs(&mut world, WEB, web);
    let batch = VmCreate {
        restart_priority: RestartPriority::Low,
        autostart: true,
        ..small("batch", &[])
    };
    runs(&mut world, BATCH, batch);
    world
}

pub(crate) fn begin(request: ShutdownRequest) -> Command {
    let change = ShutdownChange::Begin { request };
    Command::Shutdown { change }
}

fn released(host: HostId, boot_id: &str) -> Command {
    let change = ShutdownChange::Released {
        host,
        boot_id: boot_id.to_owned(),
        warning: None,
    };
    Command::Shutdown { change }
}

fn release(world: &mut World, hosts: &[HostId], boot_id: &str) {
    for host in hosts {
        world.ok(released(*host, boot_id));
    }
}

fn boot(world: &mut World, hosts: &[HostId], boot_id: &str) {
    for &host in hosts {
        let boot_id = boot_id.to_owned();
        world.ok(Command::HostBooted { host, boot_id });
    }
}

fn exits(world: &mut World, vm: VmId) {
    let report = VmReport::Ended(VmExit::GuestPowerOff);
    let generation = world.vm(vm).generation;
    world.ok(observed(vm, generation, report));
}

fn phase(world: &World) -> ShutdownPhase {
    world.state.shutdown_view().phase
}

fn vm_phases(world: &World) -> [VmPhase; 3] {
    VMS.map(|vm| world.vm(vm).phase)
}

fn releasing(request: ShutdownRequest) -> World {
    let mut world = cluster();
    world.ok(begin(request));
    for vm in VMS {
        exits(&mut world, vm);
    }
    assert_eq!(phase(&world), ReleasingStorage);
    world
}

fn powering_off(request: ShutdownRequest) -> World {
    let mut world = releasing(request);
    release(&mut world, &HOSTS, "boot-1");
    assert_eq!(phase(&world), PoweringOff);
    world
}

/// Lets the current wait expire, with `beta` as the leader.
fn wait(world: &mut World) {
    world.ok(Command::HostHeard { host: BETA });
    world.at.0 += PATIENCE.0;
    assert!(world.state.is_due(world.at));
    world.ok(Command::HostHeard { host: BETA });
}

#[test]
fn vms_stop_in_reverse_restart_order_and_each_gets_the_whole_timeout() {
    let mut world = cluster();
    let preview = world.state.shutdown_view().vms;
    assert_eq!(preview.iter().map(|it| it.vm).collect::<Vec<_>>(), VMS);
    world.ok(begin(ShutdownRequest {
        guest_timeout_seconds: Some(7),
        ..PLAIN
    }));
    for (index, vm) in VMS.into_iter().enumerate() {
        assert_eq!(phase(&world), StoppingVms);
        assert_eq!(
            world.vm(vm).stop,
            Some(StopMode::Within {
                timeout_ms: 7000,
                revision: world.state.revision()
            })
        );
        let later = &vm_phases(&world)[index + 1..];
        assert!(later.iter().all(|it| *it == VmPhase::Running));
        world.at.0 += 5000;
        exits(&mut world, vm);
    }
    assert_eq!(phase(&world), ReleasingStorage);
}

#[test]
fn hosts_power_off_after_all_have_released_and_only_in_that_boot() {
    let mut world = releasing(PLAIN);
    release(&mut world, &[HOST, BETA], "boot-1");
    release(&mut world, &[GAMMA], "an earlier boot");
    let duties = |world: &World, boot: &str| HOSTS.map(|it| world.state.shutdown_duty(it, boot));
    let expected = [None, None, Some(Duty::ReleaseStorage)];
    assert_eq!(duties(&world, "boot-1"), expected);
    release(&mut world, &[GAMMA], "boot-1");
    world.state = snapshot::decode(&snapshot::encode(&world.state).unwrap()).unwrap();
    assert_eq!(duties(&world, "boot-1"), [Some(Duty::PowerOff); 3]);
    assert_eq!(duties(&world, "boot-2"), [None; 3]);
    assert!(world.refused(CANCEL).contains("already powering off"));
}

#[test]
fn after_power_on_the_vms_start_in_order_and_no_host_has_flapped() {
    let mut world = powering_off(PLAIN);
    for command in away(GAMMA) {
        world.ok(command);
    }
    boot(&mut world, &[HOST, BETA], "boot-2");
    assert_eq!(phase(&world), Starting);
    assert_eq!(vm_phases(&world), [VmPhase::Stopped; 3]);
    boot(&mut world, &[GAMMA], "boot-2");
    assert_eq!(phase(&world), Idle);
    assert_eq!(vm_phases(&world), [VmPhase::Starting; 3]);
    assert!(world.vm(WEB).awaits_its_turn());
    assert!(world.state.hosts().all(|host| host.lost_at.is_empty()));
}

#[test]
fn leave_stopped_starts_only_vms_with_autostart() {
    let mut world = powering_off(ShutdownRequest {
        leave_stopped: true,
        ..PLAIN
    });
    boot(&mut world, &HOSTS, "boot-2");
    let expected = [VmPhase::Starting, VmPhase::Stopped, VmPhase::Stopped];
    assert_eq!(vm_phases(&world), expected);
}

#[test]
fn protected_vms_of_a_host_that_never_returns_fail_over_and_the_others_wait() {
    let mut world = powering_off(PLAIN);
    boot(&mut world, &[BETA, GAMMA], "boot-2");
    world.ok(Command::HostSilent { host: HOST });
    wait(&mut world);
    assert_eq!(phase(&world), Idle);
    world.ok(Command::HostLost {
        host: HOST,
        term: 0,
    });
    assert_ne!(world.vm(WEB).host, HOST);
    assert_eq!(world.vm(DB).host, HOST);
    assert_eq!(vm_phases(&world), [VmPhase::Starting; 3]);
}

#[test]
fn a_shutdown_ends_even_if_no_host_powers_off() {
    let mut world = powering_off(PLAIN);
    wait(&mut world);
    assert_eq!(world.state.shutdown_duty(HOST, "boot-1"), None);
    wait(&mut world);
    assert_eq!(phase(&world), Idle);
    assert_eq!(vm_phases(&world), [VmPhase::Starting; 3]);
}

#[test]
fn a_request_is_refused_with_its_cause() {
    let mut world = cluster();
    let hasty = ShutdownRequest {
        guest_timeout_seconds: Some(0),
        ..PLAIN
    };
    assert!(world.refused(begin(hasty)).contains("cannot be 0 s"));
    assert!(world.refused(CANCEL).contains("no cluster shutdown"));
    world.ok(Command::HostSilent { host: GAMMA });
    assert!(
        world
            .refused(begin(PLAIN))
            .contains("`gamma` is unreachable")
    );
    let suspend = world.suspend(WEB);
    world.ok(suspend);
    expect!["in_use: a shutdown would interrupt a running operation: suspending VM `web` | wait for the operations to finish, or cancel them"]
        .assert_eq(&world.refused(begin(SKIP)));
}

#[test]
fn nothing_starts_during_a_shutdown_but_a_guest_can_be_powered_off() {
    let mut world = cluster();
    world.ok(begin(PLAIN));
    let kill = world.kill(BATCH);
    world.ok(kill);
    exits(&mut world, BATCH);
    let volume = api::ids::VolumeId(Uuid::from_u128(71));
    for command in [
        world.start(BATCH),
        world.reboot(DB),
        world.volume_create(volume, "new", 64),
    ] {
        assert!(world.refused(command).contains("is shutting down"));
    }
    // The guest reboots itself before its turn.
    world.ok(observed(DB, 1, VmReport::Ended(VmExit::GuestReset)));
    assert_eq!(world.vm(DB).phase, VmPhase::Stopping);
}

#[test]
fn cancelling_restarts_the_vms_that_have_stopped_or_are_stopping() {
    let mut world = cluster();
    world.ok(begin(ShutdownRequest {
        leave_stopped: true,
        ..PLAIN
    }));
    exits(&mut world, BATCH);
    world.ok(CANCEL);
    assert_eq!(phase(&world), Idle);
    exits(&mut world, WEB);
    let expected = [VmPhase::Starting, VmPhase::Starting, VmPhase::Running];
    assert_eq!(vm_phases(&world), expected);
}

#[test]
fn a_host_that_fails_is_awaited_until_it_is_skipped_and_nothing_fails_over() {
    let mut world = cluster();
    world.ok(begin(PLAIN));
    world.ok(Command::HostSilent { host: HOST });
    world.ok(Command::HostLost {
        host: HOST,
        term: 0,
    });
    let web = world.vm(WEB);
    assert_eq!((web.host, web.phase), (HOST, VmPhase::Stopped));
    assert_eq!(phase(&world), StoppingVms);
    assert!(world.refused(begin(PLAIN)).contains("already in progress"));
    world.ok(begin(SKIP));
    release(&mut world, &[BETA, GAMMA], "boot-1");
    assert_eq!(phase(&world), PoweringOff);

    world.ok(Command::HostHeard { host: HOST });
    boot(&mut world, &HOSTS, "boot-2");
    assert_eq!(vm_phases(&world), [VmPhase::Starting; 3]);
}

#[test]
fn a_host_that_reboots_takes_part_with_its_new_boot() {
    let mut world = releasing(PLAIN);
    release(&mut world, &[HOST], "boot-1");
    boot(&mut world, &[HOST], "boot-2");
    assert_eq!(vm_phases(&world), [VmPhase::Stopped; 3]);
    release(&mut world, &[BETA, GAMMA], "boot-1");
    assert_eq!(phase(&world), ReleasingStorage);
    release(&mut world, &[HOST], "boot-2");
    let duty = world.state.shutdown_duty(HOST, "boot-2");
    assert_eq!(duty, Some(Duty::PowerOff));
}

#[test]
fn a_power_failure_during_the_shutdown_does_not_cause_a_second_power_off() {
    let mut world = releasing(SKIP);
    release(&mut world, &[GAMMA], "boot-1");
    boot(&mut world, &[HOST, BETA], "boot-2");
    release(&mut world, &[HOST, BETA], "boot-2");
    assert_eq!(phase(&world), ReleasingStorage);
    world.ok(Command::HostSilent { host: GAMMA });
    assert_eq!(phase(&world), Starting);
    // The administrator does not wait for `gamma`.
    world.ok(CANCEL);
    assert_eq!(vm_phases(&world), [VmPhase::Starting; 3]);
}

#[test]
fn a_recovered_cluster_forgets_the_shutdown_and_starts_nothing() {
    let mut world = powering_off(PLAIN);
    world.state.found(HOST, &Meta::host(world.at)).unwrap();
    assert_eq!(phase(&world), Idle);
    assert_eq!(world.state.shutdown_duty(HOST, "boot-1"), None);
    assert_eq!(vm_phases(&world), [VmPhase::Stopped; 3]);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, ..ProptestConfig::default() })]

    /// The general generator has no shutdowns, because they would refuse most of its commands.
    #[test]
    fn a_shutdown_amid_any_commands_keeps_the_invariants_and_can_end(
        sequence in generated::sequence(),
        steps in prop::collection::vec(0..16_u8, 120),
    ) {
        let mut world = World::default();
        // The first commands of a sequence set up the cluster.
        let steps = std::iter::repeat_n(u8::MAX, 30).chain(steps);
        for ((meta, command), step) in sequence.into_iter().zip(steps) {
            let command = generated::at(&world.state, command);
            let _ = world.apply_with(meta, command);
            let report = |host: &hostd_state::records::hosts::HostRecord| {
                Some(released(host.id, host.boot_id.as_deref()?))
            };
            let commands: Vec<Command> = match step {
                0 => vec![begin(PLAIN)],
                1 => vec![begin(SKIP)],
                2 => vec![CANCEL],
                6 => vec![ups::add("a"), ups::FAILED],
                7 => vec![ups::RETURNED],
                3..6 => world.state.hosts().filter_map(report).collect(),
                _ => Vec::new(),
            };
            for command in commands {
                let _ = world.apply(command);
            }
        }
        let _ = world.apply(ups::RETURNED);
        let _ = world.apply(CANCEL);
        let host = world.state.hosts().next().unwrap().id;
        for _ in 0..3 {
            world.at.0 += PATIENCE.0;
            world.ok(Command::HostHeard { host });
        }
        prop_assert_eq!(phase(&world), Idle);
    }
}

/// Reports that the guest's time has run out.
fn ignores(world: &mut World, vm: VmId) {
    let Some(StopMode::Request { revision, .. }) = world.vm(vm).stop else {
        panic!("{:?} cuts the power", world.vm(vm).stop);
    };
    reports(world, vm, VmReport::ShutdownIgnored { revision });
}

fn reports(world: &mut World, vm: VmId, report: VmReport) {
    world.ok(observed(vm, world.vm(vm).generation, report));
}

#[test]
fn a_guest_that_ignores_the_shutdown_is_suspended_or_named_and_keeps_its_power() {
    let mut world = cluster();
    world.ok(begin(PLAIN));
    ignores(&mut world, BATCH);
    assert_eq!(world.vm(BATCH).phase, VmPhase::Suspending);
    assert!(world.refused(CANCEL).contains("is being suspended"));
    reports(
        &mut world,
        BATCH,
        VmReport::NotSuspended(fault(FaultCode::NoRoom)),
    );
    let blockers = world.state.shutdown_view().blockers;
    assert!(blockers.len() == 1 && blockers[0].starts_with("VM `batch`: the guest did not shut"));
    assert_eq!(world.vm(WEB).phase, VmPhase::Running);

    ignores(&mut world, BATCH);
    reports(&mut world, BATCH, VmReport::Ended(VmExit::Suspended));
    assert!(world.state.shutdown_view().blockers.is_empty());
    exits(&mut world, WEB);
    exits(&mut world, DB);
    release(&mut world, &HOSTS, "boot-1");
    assert_eq!(phase(&world), PoweringOff);
    boot(&mut world, &HOSTS, "boot-2");
    assert_eq!(world.vm(BATCH).phase, VmPhase::Starting);
    assert!(world.vm(BATCH).on_disk.is_some());
}

#[test]
fn a_shutdown_cuts_the_power_at_level_7() {
    let mut world = world();
    world.ok(Command::LevelRaise { level: 7 });
    runs(&mut world, WEB, on_disks("web", &["root"]));
    world.ok(begin(PLAIN));
    assert!(matches!(
        world.vm(WEB).stop,
        Some(StopMode::Within {
            timeout_ms: 300_000,
            ..
        })
    ));
}

#[test]
fn a_planned_shutdown_has_a_deadline_only_while_power_fails() {
    let mut world = cluster();
    world.ok(ups::add("a"));
    world.ok(begin(PLAIN));
    world.ok(ups::FAILED);
    exits(&mut world, BATCH);
    assert!(matches!(
        world.vm(WEB).stop,
        Some(StopMode::Within {
            timeout_ms: 120_000,
            ..
        })
    ));
    world.ok(ups::RETURNED);
    exits(&mut world, WEB);
    ignores(&mut world, DB);
}

#[test]
fn a_host_in_maintenance_resumes_the_guest_that_it_has_suspended() {
    let mut world = world();
    world.ok(raise());
    runs(&mut world, WEB, on_disks("web", &["data"]));
    let suspend = world.suspend(WEB);
    world.ok(suspend);
    reports(&mut world, WEB, VmReport::Ended(VmExit::Suspended));
    world.ok(Command::HostMaintenance {
        host: HOST,
        on: true,
    });
    let start = world.start(WEB);
    assert!(world.refused(start).contains("maintenance"));
    let change = ShutdownChange::Resume { vm: WEB };
    world.ok(Command::Shutdown { change });
    boot(&mut world, &[HOST], "boot-2");
    assert_eq!(world.vm(WEB).phase, VmPhase::Starting);
    assert!(world.vm(WEB).on_disk.is_some());
}

#[test]
fn writes_are_pending_on_a_host_whose_vms_wait_for_a_pool() {
    let mut world = cluster();
    assert_eq!(world.state.pending_writes(HOST), None);
    let pool = world.state.pools().next().unwrap().id;
    for host in [HOST, BETA] {
        let report = hostd_state::Report::Failed(fault(FaultCode::PoolAway));
        world.ok(Command::PoolObserved { pool, host, report });
    }
    let danger = world.state.pending_writes(HOST).unwrap();
    assert!(
        danger.contains("VM `web` would be lost (pool `nas`"),
        "{danger}"
    );
    assert_eq!(world.state.pending_writes(BETA), None);
}
