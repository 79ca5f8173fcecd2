//! The load balancing planner: when a VM moves, which rules hold it back, and the explanations.

mod replay;
pub(crate) mod simulation;

use api::balancing::{Balancing, BalancingMode};
use api::units::Mib;
use api::vms::VmCreate;
use expect_test::expect;
use hostd_state::Command;
use hostd_state::rules::balancing::{Counters, automatic_move};

use self::simulation::{ROUNDS_PER_HOUR, Simulation};
use crate::common::three::{BETA, GAMMA};
use crate::common::*;

/// Rounds until hosts and VMs have been measured for five minutes.
const WARM_UP: u32 = 11;

/// Two VMs on the first host want 9 of its 16 CPUs each.
fn overloaded(change: impl Fn(&mut VmCreate)) -> Simulation {
    let mut cluster = Simulation::new();
    cluster.start(HOST, 9.0, &change);
    cluster.start(HOST, 9.0, &change);
    cluster
}

#[track_caller]
fn assert_held_back(plan: &Balancing, why: &str) {
    assert_eq!(plan.recommendations, []);
    assert!(
        plan.notes.iter().any(|note| note.contains(why)),
        "{:?}",
        plan.notes
    );
}

#[test]
fn an_overload_is_relieved_by_one_explained_move() {
    let mut cluster = overloaded(|_| ());
    cluster.start(BETA, 0.5, |_| ());
    assert_held_back(&cluster.measure(WARM_UP - 1), "less than 5 minutes");
    let next = cluster.round().unwrap();
    expect!["moves 9.0 CPUs and 2048 MiB from overloaded host `alpha` (CPU 112% to 56%, memory 7% to 4%) to `gamma` (CPU 0% to 56%, memory 1% to 4%)"].assert_eq(&next.reason);
    let after = cluster.measure(1);
    let load: Vec<_> = after.hosts.iter().map(|host| host.cpu_percent).collect();
    assert_eq!((load, after.recommendations), (vec![56, 3, 56], vec![]));
}

#[test]
fn only_automatic_mode_migrates_and_only_one_vm_at_a_time() {
    assert_eq!(World::default().state.balancing(), BalancingMode::Recommend);
    let mut cluster = overloaded(|_| ());
    let other = cluster.start(BETA, 0.0, |_| ());
    for (mode, recommended, started) in [
        (BalancingMode::Off, 0, false),
        (BalancingMode::Recommend, 1, false),
        (BalancingMode::Automatic, 1, true),
    ] {
        cluster.world.ok(Command::BalancingSet { mode });
        let plan = cluster.measure(WARM_UP);
        assert_eq!(plan.recommendations.len(), recommended);
        assert_eq!(
            automatic_move(&cluster.world.state, &plan).is_some(),
            started
        );
    }
    let plan = cluster.measure(1);
    cluster.begin_migration(other, GAMMA);
    assert_eq!(automatic_move(&cluster.world.state, &plan), None);
}

#[test]
fn a_small_gain_moves_a_small_vm_but_not_a_large_one() {
    let plan = |memory| {
        let mut cluster = Simulation::new();
        for _ in 0..2 {
            cluster.start(HOST, 6.6, |vm| vm.memory = Mib(memory));
        }
        cluster.measure(WARM_UP)
    };
    assert_eq!(plan(2 << 10).recommendations.len(), 1);
    assert_held_back(&plan(24 << 10), "more than it costs");
}

#[test]
fn a_ten_minute_burst_moves_nothing() {
    let mut cluster = overloaded(|_| ());
    for (demand, rounds) in [(2.0, ROUNDS_PER_HOUR), (9.0, 20), (2.0, 20)] {
        cluster.demand.values_mut().for_each(|cpus| *cpus = demand);
        for _ in 0..rounds {
            assert_eq!(cluster.round(), None);
        }
    }
}

#[test]
fn memory_pressure_moves_an_idle_vm() {
    let mut cluster = Simulation::new();
    for _ in 0..7 {
        cluster.start(HOST, 0.1, |vm| vm.memory = Mib(8 << 10));
    }
    assert_eq!(cluster.measure(WARM_UP).recommendations, []);
    let moved = (0..20).find_map(|_| {
        cluster.counters.get_mut(&HOST).unwrap().memory_stall_us += 3_000_000;
        cluster.round()
    });
    assert_eq!(moved.unwrap().from, HOST);
}

#[test]
fn tiered_memory_moves_a_vm_only_while_vms_wait_for_it() {
    let mut cluster = Simulation::new();
    for _ in 0..6 {
        cluster.start(HOST, 0.1, |vm| vm.memory = Mib(8 << 10));
    }
    let mut round = |stall_us: u64| {
        for vm in cluster.counters.get_mut(&HOST).unwrap().vms.values_mut() {
            vm.tiered = Mib(4 << 10);
            vm.memory_stall_us += stall_us;
        }
        cluster.round()
    };
    assert_eq!((0..20).find_map(|_| round(0)), None);
    assert_eq!(round(6_000_000), None);
    assert_eq!((0..60).find_map(|_| round(6_000_000)).unwrap().from, HOST);
}

#[test]
fn soft_affinity_rules_are_kept() {
    let mut together = overloaded(|vm| vm.affinity.together = Some(name("pair")));
    assert_held_back(&together.measure(WARM_UP), "affinity rule");

    let mut apart = Simulation::new();
    apart.start(HOST, 12.0, |vm| vm.disks = vec![disk("data")]);
    for (host, demand) in [(HOST, 5.0), (BETA, 0.0)] {
        apart.start(host, demand, |vm| vm.affinity.apart = Some(name("pair")));
    }
    apart.start(GAMMA, 3.0, |_| ());
    let moves = apart.measure(WARM_UP).recommendations;
    let moves: Vec<_> = moves
        .iter()
        .map(|next| (next.name.as_str(), next.to))
        .collect();
    assert_eq!(moves, [("vm1", GAMMA)]);
}

#[test]
fn the_failover_reserve_is_kept() {
    // Only gamma could take beta's large VM, and no longer once a VM from alpha is there.
    let mut cluster = Simulation::new();
    cluster.start(BETA, 12.0, |vm| vm.memory = Mib(52 << 10));
    for _ in 0..2 {
        cluster.start(HOST, 9.0, |vm| vm.memory = Mib(16 << 10));
    }
    assert_held_back(&cluster.measure(WARM_UP), "`vm0`");
    cluster.world.ok(Command::ReserveSet { hosts: 0 });
    assert_eq!(cluster.measure(1).recommendations[0].to, GAMMA);
}

#[test]
fn a_manual_migration_is_not_undone_for_an_hour() {
    let mut cluster = Simulation::new();
    for host in [BETA, GAMMA] {
        let vm = cluster.start(host, 9.0, |_| ());
        cluster.begin_migration(vm, HOST);
        cluster.finish_migration(vm);
    }
    assert_held_back(&cluster.measure(ROUNDS_PER_HOUR - 1), "less than an hour");
    assert_eq!(cluster.measure(2).recommendations.len(), 1);
}

#[test]
fn unmeasured_and_rebooted_hosts_are_not_taken_for_idle() {
    let mut cluster = overloaded(|_| ());
    cluster.measure(WARM_UP);
    cluster.counters.remove(&BETA);
    cluster.counters.insert(GAMMA, Counters::default());
    assert_held_back(&cluster.measure(1), "no current measurements");
}
