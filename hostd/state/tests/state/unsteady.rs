//! Hosts that are lost again and again.

use api::ids::{HostId, VmId};
use api::names::Ref;
use api::vms::VmCreate;
use expect_test::expect;
use hostd_state::transitions::unsteady::PROVEN;
use hostd_state::{Command, Report, VmReport};
use uuid::Uuid;

use crate::common::*;

const BETA: HostId = HostId(Uuid::from_u128(21));
const GAMMA: HostId = HostId(Uuid::from_u128(22));
const MINUTE: u64 = 60_000;

/// Three hosts. The last one has most room.
fn three_hosts() -> World {
    let mut world = World::furnished();
    world.ok(raise());
    for (host, text, memory) in [(BETA, "beta", 2048), (GAMMA, "gamma", 8192)] {
        world.joined(host, text);
        world.ok(register(host, text, memory));
    }
    world
}

/// Away for a minute.
fn lose(world: &mut World, host: HostId) {
    for command in away(host) {
        world.ok(command);
        world.at.0 += MINUTE / 2;
    }
}

/// Where a new VM goes, and is deleted again.
fn place(world: &mut World) -> HostId {
    let vm = VmId(Uuid::from_u128(50));
    world.ok(vm_create(vm, "new", 64));
    let host = world.vm(vm).host;
    let delete = world.vm_delete(vm);
    world.ok(delete);
    world.ok(Command::VmRemoved { vm });
    host
}

fn condition(world: &World, host: HostId) -> String {
    let host = world.state.host(host).unwrap();
    let condition = world.state.host_view(host).condition;
    condition.map_or("none".to_owned(), |it| format!("{}: {}", it.code, it.cause))
}

#[test]
fn a_host_that_is_lost_three_times_gets_nothing_until_it_has_proven_itself() {
    let mut world = three_hosts();
    lose(&mut world, GAMMA);
    lose(&mut world, GAMMA);
    assert_eq!(place(&mut world), GAMMA);
    lose(&mut world, GAMMA);
    assert_ne!(place(&mut world), GAMMA);
    expect!["host_unsteady: host `gamma` became unreachable 3 times within an hour"]
        .assert_eq(&condition(&world, GAMMA));
    let there = VmCreate {
        host: Some(Ref::Id(GAMMA.0)),
        ..vm_spec("web", 64)
    };
    world.ok(create(WEB, there));
    assert_eq!(world.vm(WEB).host, GAMMA);

    // Up for a while, but not long enough in a row.
    world.at.0 += PROVEN.0 - MINUTE;
    assert!(!world.state.is_due(world.at));
    lose(&mut world, GAMMA);
    world.at.0 += PROVEN.0 - MINUTE;
    assert_ne!(place(&mut world), GAMMA);
    world.at.0 += MINUTE;
    assert!(world.state.is_due(world.at));
    world.ok(Command::HostHeard { host: HOST });
    assert!(!world.state.is_due(world.at));
    assert_eq!(condition(&world, GAMMA), "none");
    assert_eq!(place(&mut world), GAMMA);
}

#[test]
fn vms_of_a_lost_host_do_not_go_to_an_unsteady_one() {
    let mut world = three_hosts();
    let here = VmCreate {
        host: Some(Ref::Id(HOST.0)),
        ..vm_spec("web", 64)
    };
    world.ok(create(WEB, here));
    let start = world.start(WEB);
    world.ok(start);
    world.ok(observed(WEB, 1, VmReport::Running));
    // It had the most room, and so the images.
    for image in [KERNEL, INITRD] {
        world.ok(Command::ImageCopied {
            image,
            host: GAMMA,
            report: Report::Ready,
        });
    }
    (0..3).for_each(|_| lose(&mut world, GAMMA));
    world.ok(Command::HostSilent { host: HOST });
    world.ok(Command::HostLost {
        host: HOST,
        term: 0,
    });
    assert_eq!(world.vm(WEB).host, BETA);
}

#[test]
fn an_administrator_has_it_forgotten_and_losses_in_maintenance_do_not_count() {
    let mut world = three_hosts();
    let maintenance = |on| Command::HostMaintenance { host: GAMMA, on };
    (0..3).for_each(|_| lose(&mut world, GAMMA));
    world.ok(maintenance(false));
    assert_eq!(place(&mut world), GAMMA);
    world.ok(maintenance(true));
    (0..3).for_each(|_| lose(&mut world, GAMMA));
    assert_eq!(condition(&world, GAMMA), "none");
    world.ok(maintenance(false));
    assert_eq!(place(&mut world), GAMMA);
}

#[test]
fn losses_count_that_are_close_together_and_only_where_there_is_a_choice() {
    let mut world = three_hosts();
    for _ in 0..5 {
        lose(&mut world, GAMMA);
        world.at.0 += 30 * MINUTE;
    }
    assert_eq!(place(&mut world), GAMMA);
    for host in [HOST, BETA, GAMMA] {
        (0..3).for_each(|_| lose(&mut world, host));
    }
    assert_eq!(place(&mut world), GAMMA, "there is no better one");
}
