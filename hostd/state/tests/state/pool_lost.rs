//! A host that lives loses a pool that others reach: its VMs that need it start there, and never twice.

use api::FaultCode;
use api::ids::HostId;
use api::vms::{VmExit, VmPhase};
use expect_test::expect;
use hostd_state::{Command, Report, VmReport, Want};

use crate::common::three::*;
use crate::common::*;

fn pool(host: HostId, report: Report) -> Command {
    Command::PoolObserved {
        pool: NAS,
        host,
        report,
    }
}

fn away() -> Report {
    Report::Failed(fault(FaultCode::PoolAway))
}

fn lost(host: HostId) -> Command {
    Command::PoolLost { pool: NAS, host }
}

fn let_go(host: HostId) -> Command {
    Command::VmLetGo { vm: WEB, host }
}

/// `web` has its disk in the pool, `db` on its host, which does not reach the pool. Of the others `gamma` does.
fn cut_off() -> World {
    let mut world = world();
    runs(&mut world, WEB, on_disks("web", &["root"]));
    runs(&mut world, DB, on_disks("db", &["data"]));
    world.ok(raise());
    for host in [HOST, BETA] {
        world.ok(pool(host, away()));
    }
    world
}

#[test]
fn a_vm_starts_where_its_pool_is_reached_once_its_host_has_let_go_of_it() {
    let mut world = cut_off();
    assert_eq!(world.state.stuck_on(HOST, NAS), [WEB]);
    world.ok(lost(HOST));
    let vm = world.vm(WEB).clone();
    assert_eq!((vm.host, vm.generation), (GAMMA, 2));
    assert_eq!(vm.want(), Want::Nothing, "it may still run on alpha");
    expect!["host `alpha` lost access to pool `nas`"].assert_eq(&vm.condition.unwrap().cause);
    let failover = vm.failover.unwrap();
    assert_eq!((failover.from, failover.pool), (HOST, Some(name("nas"))));
    assert_eq!(world.vm(DB).phase, VmPhase::Running, "it does not need it");

    let to_let_go = |world: &World, host| world.state.to_let_go(host).count();
    assert_eq!((to_let_go(&world, HOST), to_let_go(&world, GAMMA)), (1, 0));
    world.ok(let_go(GAMMA));
    assert_eq!(world.vm(WEB).want(), Want::Nothing, "it has no say");
    world.ok(let_go(HOST));
    assert_eq!(world.vm(WEB).want(), Want::Up { generation: 2 });
    assert_eq!(
        (to_let_go(&world, HOST), &world.vm(WEB).condition),
        (0, &None)
    );

    // Nothing is left to do: that is not told again.
    world.ok(lost(HOST));
    let audit = world.state.audit();
    let told = audit.map(|it| (it.action.as_str(), it.object.as_str()));
    assert_eq!(told.collect::<Vec<_>>(), [("pool_lost", "alpha")]);
}

#[test]
fn nobody_leaves_if_all_have_lost_the_pool_or_an_older_host_is_there() {
    let mut world = world();
    runs(&mut world, WEB, on_disks("web", &["root"]));
    world.ok(pool(HOST, away()));
    world.ok(lost(HOST));
    assert_eq!(world.vm(WEB).host, HOST, "older hosts do not know this");
    world.ok(raise());
    for host in [BETA, GAMMA] {
        world.ok(pool(host, away()));
    }
    world.ok(lost(HOST));
    assert_eq!(world.vm(WEB).host, HOST);
}

#[test]
fn one_that_was_to_go_down_is_down_and_waits_as_well_before_it_starts() {
    let mut world = cut_off();
    let kill = world.kill(WEB);
    world.ok(kill);
    world.ok(lost(HOST));
    let vm = world.vm(WEB);
    assert_eq!((vm.host, vm.phase), (GAMMA, VmPhase::Stopped));
    assert!(vm.tasks.is_empty());
    let start = world.start(WEB);
    world.ok(start);
    assert_eq!(world.vm(WEB).want(), Want::Nothing);
    world.ok(let_go(HOST));
    let generation = world.vm(WEB).generation;
    assert_eq!(world.vm(WEB).want(), Want::Up { generation });
}

#[test]
fn who_is_lost_before_it_has_let_go_need_not_say_so() {
    let mut world = cut_off();
    world.ok(lost(HOST));
    assert!(world.state.hosts_with_leases().contains(&HOST));
    world.ok(Command::HostSilent { host: HOST });
    world.ok(Command::HostLost {
        host: HOST,
        term: 0,
    });
    assert_eq!(world.vm(WEB).want(), Want::Up { generation: 2 });
    // What it says of the run before is of no interest when it is back.
    world.ok(let_go(HOST));
    world.ok(observed(WEB, 1, VmReport::Ended(VmExit::Stopped)));
    assert_eq!(world.vm(WEB).want(), Want::Up { generation: 2 });
}

#[test]
fn a_partial_loss_moves_only_the_named_vms_that_need_the_pool() {
    let mut world = cut_off();
    for (vm, hosts) in [(DB, [HOST, HOST]), (WEB, [GAMMA, HOST])] {
        world.ok(Command::PoolLostFor {
            pool: NAS,
            host: HOST,
            vms: vec![vm],
        });
        assert_eq!([WEB, DB].map(|it| world.vm(it).host), hosts);
    }
    assert_eq!(world.vm(WEB).want(), Want::Nothing);
    assert!(world.state.audit().any(|it| it.action == "pool_lost"));
}
