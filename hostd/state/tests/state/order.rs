//! VMs that come up by themselves: which of them first, and which wait for others.

use api::FaultCode;
use api::affinity::Affinity;
use api::failover::RestartPriority::{self, High, Low, Normal};
use api::ids::{HostId, VmId};
use api::names::Ref;
use api::units::Mib;
use api::vms::{VmCreate, VmExit, VmPhase, VmUpdate};
use expect_test::expect;
use hostd_state::transitions::hosts::suspensions::SuspensionChange;
use hostd_state::transitions::vms::order::PATIENCE;
use hostd_state::{Command, Report, VmReport, Want};
use uuid::Uuid;

use crate::common::*;

const BETA: HostId = HostId(Uuid::from_u128(21));
const GAMMA: HostId = HostId(Uuid::from_u128(22));

fn vm(number: u128) -> VmId {
    VmId(Uuid::from_u128(70 + number))
}

fn spec(number: u128, host: HostId, memory: u64) -> VmCreate {
    VmCreate {
        host: Some(Ref::Id(host.0)),
        ..vm_spec(&format!("vm-{number}"), memory)
    }
}

/// Three hosts that have all that VMs need.
fn three_hosts() -> World {
    let mut world = World::furnished();
    world.ok(raise());
    for (host, text) in [(BETA, "beta"), (GAMMA, "gamma")] {
        world.joined(host, text);
        world.ok(Command::NetworkObserved {
            network: LAN,
            host: Some(host),
            report: Report::Ready,
        });
    }
    world
}

fn runs(world: &mut World, vm: VmId, spec: VmCreate) {
    world.ok(create(vm, spec));
    let host = world.vm(vm).host;
    for image in [KERNEL, INITRD] {
        world.ok(Command::ImageCopied {
            image,
            host,
            report: Report::Ready,
        });
    }
    let start = world.start(vm);
    world.ok(start);
    world.ok(observed(vm, 1, VmReport::Running));
}

fn lost(host: HostId) -> Command {
    Command::HostLost { host, term: 0 }
}

fn priority(vm: VmId, priority: RestartPriority) -> Command {
    let change = VmUpdate {
        restart_priority: Some(priority),
        ..VmUpdate::default()
    };
    update(vm, change)
}

/// The VMs of the first host that are shown as protected. Exactly these must fail over.
fn protected_on_alpha(world: &World) -> Vec<VmId> {
    let state = &world.state;
    let shown = (state.vms()).filter(|it| it.host == HOST && state.unprotected(it).is_none());
    let shown = Vec::from_iter(shown.map(|it| it.id));
    let loss = state.host_loss(HOST, true, world.at).unwrap().vms;
    let moved = loss.iter().filter(|it| it.on.is_some()).map(|it| it.vm);
    assert_eq!(shown, Vec::from_iter(moved));
    shown
}

#[test]
fn protection_needs_another_host_with_the_images_and_a_quorum() {
    let mut world = three_hosts();
    runs(&mut world, vm(0), spec(0, HOST, 128));
    let cause = |world: &World| world.state.unprotected(world.vm(vm(0))).unwrap();
    assert_eq!(protected_on_alpha(&world), []);
    assert!(cause(&world).contains("only its own host has image"));

    runs(&mut world, vm(1), spec(1, BETA, 128));
    assert_eq!(protected_on_alpha(&world), [vm(0)]);

    world.ok(Command::HostSilent { host: GAMMA });
    assert!(cause(&world).contains("no quorum"));
    world.ok(Command::HostHeard { host: GAMMA });

    let change = SuspensionChange::Begin {
        id: Uuid::from_u128(1),
        host: HOST,
        seconds: 60,
    };
    world.ok(Command::FailoverSuspension { change });
    assert!(cause(&world).contains("suspended"));
}

#[test]
fn protection_follows_strict_placement_rules() {
    let (apart, together) = (Some(name("db")), Some(name("app")));
    let mut world = three_hosts();
    world.ok(Command::ReserveSet { hosts: 0 });
    for (number, host, memory, apart, together) in [
        (0, HOST, 128, apart.clone(), None),
        (1, BETA, 700, apart.clone(), None),
        (2, GAMMA, 700, apart, None),
        // The other hosts have room for one each, but the second must follow the first.
        (3, HOST, 450, None, together.clone()),
        (4, HOST, 450, None, together),
    ] {
        let affinity = Affinity {
            apart,
            together,
            zone: None,
            strict: true,
        };
        let spec = VmCreate {
            affinity,
            ..spec(number, host, memory)
        };
        runs(&mut world, vm(number), spec);
    }
    assert_eq!(protected_on_alpha(&world), [vm(3)]);
}

#[test]
fn where_there_is_not_room_for_all_the_higher_priority_has_it() {
    let mut world = three_hosts();
    world.ok(Command::ReserveSet { hosts: 0 });
    runs(&mut world, vm(8), spec(8, BETA, 1200));
    runs(&mut world, vm(9), spec(9, GAMMA, 1000));
    for (number, priority) in [(0, Low), (1, Normal), (2, High)] {
        let spec = VmCreate {
            restart_priority: priority,
            ..spec(number, HOST, 450)
        };
        runs(&mut world, vm(number), spec);
    }
    assert_eq!(protected_on_alpha(&world), [vm(2)]);
    world.ok(lost(HOST));
    assert_eq!(world.vm(vm(2)).host, GAMMA);
    assert!(world.vm(vm(0)).is_stranded() && world.vm(vm(1)).is_stranded());

    // It may change while there is no room for them; the next place is for the one that matters more by then.
    world.ok(priority(vm(0), High));
    let kill = world.kill(vm(2));
    world.ok(kill);
    world.ok(observed(vm(2), 2, VmReport::Ended(VmExit::Stopped)));
    world.ok(lost(HOST));
    assert_eq!(world.vm(vm(0)).host, GAMMA);
    assert!(world.vm(vm(1)).is_stranded());
}

#[test]
fn with_a_host_that_restarts_the_higher_priority_comes_up_first() {
    let mut world = three_hosts();
    for (number, priority) in [(0, Low), (1, Normal), (2, High)] {
        let spec = VmCreate {
            autostart: true,
            restart_priority: priority,
            ..spec(number, HOST, 700)
        };
        world.ok(create(vm(number), spec));
    }
    world.ok(Command::HostBooted {
        host: HOST,
        boot_id: "boot-2".into(),
    });
    let phases = [0, 1, 2].map(|number| world.vm(vm(number)).phase);
    let (starting, failed) = (VmPhase::Starting, VmPhase::Failed);
    assert_eq!(phases, [failed, starting, starting]);
}

#[test]
fn only_how_it_comes_up_again_changes_while_it_runs() {
    let mut world = World::with_web_running();
    world.ok(priority(WEB, Low));
    assert_eq!(world.vm(WEB).restart_priority, Low);
    let more = VmUpdate {
        restart_priority: Some(High),
        memory: Some(Mib(64)),
        ..VmUpdate::default()
    };
    expect!["wrong_phase: VM `web` is running | stop the VM first"]
        .assert_eq(&world.refused(update(WEB, more)));
    assert_eq!(world.vm(WEB).restart_priority, Low);
}

fn after(vm: VmId, others: &[&str]) -> Command {
    let change = VmUpdate {
        start_after: Some(others.iter().map(|other| by_name(other)).collect()),
        ..VmUpdate::default()
    };
    update(vm, change)
}

fn condition(world: &World, vm: VmId) -> String {
    let condition = world.state.vm_view(world.vm(vm)).condition;
    condition.map_or("none".to_owned(), |it| format!("{}: {}", it.code, it.cause))
}

/// Time passes, and the leader says so if the state has something to do.
fn pass(world: &mut World, seconds: u64) -> bool {
    world.at.0 += seconds * 1000;
    let due = world.state.is_due(world.at);
    if due {
        world.ok(Command::HostHeard { host: GAMMA });
        assert!(!world.state.is_due(world.at), "it is done");
    }
    due
}

/// `web` starts after `db`, whose guest has an agent; both ran on a host that is lost.
fn web_after_db() -> World {
    let mut world = three_hosts();
    runs(&mut world, vm(8), spec(8, BETA, 64));
    runs(
        &mut world,
        WEB,
        VmCreate {
            name: name("web"),
            ..spec(0, HOST, 400)
        },
    );
    runs(
        &mut world,
        DB,
        VmCreate {
            name: name("db"),
            ..spec(0, HOST, 400)
        },
    );
    world.ok(after(WEB, &["db"]));
    assert_eq!(world.state.agents_unheard(HOST), [(DB, 1)]);
    world.ok(observed(DB, 1, VmReport::AgentAnswered));
    assert_eq!(world.state.agents_unheard(HOST), []);
    world.ok(lost(HOST));
    world
}

#[test]
fn a_vm_waits_until_those_before_it_are_well() {
    let mut world = web_after_db();
    assert_eq!(world.vm(DB).want(), Want::Up { generation: 2 });
    assert_eq!(world.vm(WEB).want(), Want::Nothing);
    expect!["waits_for_vms: the VM is waiting for `db` to start"]
        .assert_eq(&condition(&world, WEB));
    world.ok(observed(DB, 2, VmReport::Running));
    assert_eq!(world.vm(WEB).want(), Want::Nothing, "its guest still boots");
    world.ok(observed(DB, 2, VmReport::AgentAnswered));
    assert_eq!(world.vm(WEB).want(), Want::Up { generation: 2 });
    assert_eq!(condition(&world, WEB), "none");
}

#[test]
fn it_waits_for_some_minutes_and_then_says_without_whom_it_runs() {
    let mut world = web_after_db();
    world.ok(observed(DB, 2, VmReport::Running));
    assert!(!pass(&mut world, PATIENCE.0 / 1000 - 1));
    assert!(pass(&mut world, 1));
    assert_eq!(world.vm(WEB).want(), Want::Up { generation: 2 });
    world.ok(observed(WEB, 2, VmReport::Running));
    expect!["started_without: the VM was started without its dependency `db`"]
        .assert_eq(&condition(&world, WEB));
    // An agent that was silent for a whole run is not waited for in the next one.
    world.ok(lost(world.vm(DB).host));
    world.ok(observed(DB, 3, VmReport::Running));
    assert_eq!(condition(&world, WEB), "none");
}

#[test]
fn nobody_waits_for_what_cannot_come_nor_when_a_user_says_start() {
    let mut world = web_after_db();
    let kill = world.kill(DB);
    world.ok(kill);
    assert_eq!(world.vm(WEB).want(), Want::Up { generation: 2 });

    let mut world = web_after_db();
    world.ok(observed(
        DB,
        2,
        VmReport::LaunchFailed(fault(FaultCode::parse("broken"))),
    ));
    assert_eq!(world.vm(WEB).want(), Want::Up { generation: 2 });

    let mut world = web_after_db();
    let start = world.start(WEB);
    let task = world.ok(start).outcome.task.unwrap();
    assert_eq!(world.vm(WEB).want(), Want::Up { generation: 2 });
    assert_eq!(condition(&world, WEB), "none");
    assert_eq!(world.vm(WEB).tasks, [task]);

    let mut world = web_after_db();
    let stop = world.stop(WEB);
    world.ok(stop);
    world.ok(observed(WEB, 2, VmReport::Ended(VmExit::Stopped)));
    assert_eq!(world.vm(WEB).phase, VmPhase::Stopped);
}

#[test]
fn what_ran_on_another_host_before_a_power_cut_is_not_taken_for_running() {
    let mut world = three_hosts();
    runs(
        &mut world,
        WEB,
        VmCreate {
            name: name("web"),
            ..spec(0, HOST, 64)
        },
    );
    runs(
        &mut world,
        DB,
        VmCreate {
            name: name("db"),
            ..spec(0, BETA, 64)
        },
    );
    world.ok(after(WEB, &["db"]));
    let booted = |host| Command::HostBooted {
        host,
        boot_id: "boot-2".into(),
    };
    // By its own clock it is an hour later.
    let now = world.at;
    world.at.0 += 3600 * 1000;
    world.ok(booted(HOST));
    world.at = now;
    assert_eq!(world.vm(DB).phase, VmPhase::Running, "nobody has said more");
    assert_eq!(world.vm(WEB).want(), Want::Nothing);
    world.ok(Command::HostSilent { host: BETA });
    assert!(!pass(&mut world, 60));
    world.ok(Command::HostHeard { host: BETA });
    assert_eq!(world.vm(WEB).want(), Want::Nothing);
    world.ok(booted(BETA));
    world.ok(observed(DB, 2, VmReport::Running));
    // Its host might have been cut off only, and then this would be all there is to hear.
    assert!(pass(&mut world, 15));
    assert_eq!(world.vm(WEB).want(), Want::Up { generation: 2 });
}

#[test]
fn a_vm_has_its_memory_before_those_that_start_after_it() {
    let mut world = three_hosts();
    for (number, text) in [(0, "web"), (1, "db"), (2, "other")] {
        let spec = VmCreate {
            name: name(text),
            autostart: true,
            ..spec(number, HOST, 700)
        };
        world.ok(create(vm(number), spec));
    }
    world.ok(priority(vm(0), High));
    world.ok(priority(vm(1), Low));
    world.ok(after(vm(0), &["db"]));
    world.ok(Command::HostBooted {
        host: HOST,
        boot_id: "boot-2".into(),
    });
    let phases = [0, 1, 2].map(|number| world.vm(vm(number)).phase);
    let (starting, failed) = (VmPhase::Starting, VmPhase::Failed);
    assert_eq!(phases, [starting, starting, failed]);
}

#[test]
fn a_vm_that_is_deleted_is_not_waited_for_any_more() {
    let mut world = three_hosts();
    world.ok(create(
        WEB,
        VmCreate {
            name: name("web"),
            ..spec(0, HOST, 64)
        },
    ));
    world.ok(create(
        DB,
        VmCreate {
            name: name("db"),
            ..spec(0, HOST, 64)
        },
    ));
    world.ok(after(WEB, &["db"]));
    let delete = world.vm_delete(DB);
    world.ok(delete);
    expect!["not_ready: VM `db` is being deleted | remove that VM from `start_after`"]
        .assert_eq(&world.refused(after(WEB, &["db"])));
    world.ok(Command::VmRemoved { vm: DB });
    assert_eq!(world.vm(WEB).start_after, []);
}

#[test]
fn vms_do_not_wait_for_each_other() {
    let mut world = three_hosts();
    for number in 0..20 {
        world.ok(create(vm(number), spec(number, HOST, 32)));
    }
    for number in 1..8 {
        let before = format!("vm-{}", number - 1);
        world.ok(after(vm(number), &[&before]));
    }
    let ring = "invalid: `start_after` would create a dependency cycle | remove the dependency that causes the cycle";
    assert_eq!(world.refused(after(vm(0), &["vm-0"])), ring);
    assert_eq!(world.refused(after(vm(0), &["vm-7"])), ring);
    let long = "invalid: the chain of start dependencies would exceed 8 VMs | let some of the VMs start in parallel";
    assert_eq!(world.refused(after(vm(8), &["vm-7"])), long);
    assert_eq!(world.refused(after(vm(0), &["vm-8"])), long);
    expect!["not_found: there is no VM `vm-99` | check the name or ID"]
        .assert_eq(&world.refused(after(vm(0), &["vm-99"])));
    let many: Vec<String> = (0..17).map(|number| format!("vm-{number}")).collect();
    let many: Vec<&str> = many.iter().map(String::as_str).collect();
    expect!["invalid: `start_after` can list at most 16 VMs, not 17 | omit indirect dependencies"]
        .assert_eq(&world.refused(after(vm(19), &many)));
    world.ok(after(vm(0), &[]));
}
