//! A host whose failover is suspended. Every step also checks that no VM runs twice.

use std::sync::{Arc, Mutex};

use hostd_state::apply::level::LEVEL;
use hostd_state::{Command, Meta};
use uuid::Uuid;

use super::past::Time;
use super::vms::{self, Places, Processes};
use super::world::World;
use crate::{Cluster, FailoverSuspension};

const SECOND: Time = 1000;

/// Three hosts with running VMs. `host` has one whose disk is in the pool.
struct Scene {
    world: World,
    host: usize,
    places: Places,
}

impl Scene {
    fn new(seed: u64) -> Self {
        let mut world = World::new(seed);
        world.form(3).unwrap();
        let raised = |world: &mut World| {
            let mut clusters = world.hosts.iter().filter_map(|host| host.cluster());
            clusters.all(|cluster| cluster.read(|state| state.level()) == LEVEL)
        };
        world.until(60 * SECOND, "the level rises", raised).unwrap();
        let commands = vms::commands(world.hosts[0].id, LEVEL);
        world.tell(commands, "the VMs start").unwrap();
        let settled = |world: &mut World| {
            let cluster = world.hosts[0].cluster().unwrap();
            cluster.read(vms::settled) && world.places().values().all(|it| it.len() == 1)
        };
        world.until(60 * SECOND, "all VMs run", settled).unwrap();
        let places = world.places();
        let (_, place) = places.iter().find(|(vm, _)| vms::has_disk(**vm)).unwrap();
        let host = world.hosts.iter().position(|it| it.id == place[0].0);
        Self {
            host: host.unwrap(),
            world,
            places,
        }
    }

    /// Runs `work` on a host and returns its result.
    fn on<T, F>(&mut self, host: usize, work: impl FnOnce(Cluster) -> F) -> T
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let work = work(self.world.hosts[host].cluster().unwrap().clone());
        let result = Arc::new(Mutex::new(None));
        let slot = result.clone();
        self.world.hosts[host].spawn(async move {
            let result = work.await;
            *slot.lock().unwrap() = Some(result);
        });
        let done = |_: &mut World| result.lock().unwrap().is_some();
        self.world.until(60 * SECOND, "it is done", done).unwrap();
        result.lock().unwrap().take().unwrap()
    }

    fn suspend(&mut self, seconds: u32) -> FailoverSuspension {
        self.on(self.host, move |cluster| async move {
            let suspension = cluster.suspend_failover(Uuid::from_u128(1), seconds);
            suspension.await.unwrap()
        })
    }

    fn advance(&mut self, id: u128, seconds: u32) {
        self.on(self.host, move |cluster| async move {
            let advanced = cluster.advance_leases(Uuid::from_u128(id), seconds);
            advanced.await.unwrap();
        });
    }

    /// A live update up to the end of its trial. `must_wait` stands for `has_adopted_leases`.
    fn update(&mut self, seconds: u32, must_wait: fn(&Processes) -> bool) {
        self.advance(1, seconds);
        self.assert_running(SECOND / 2);
        self.world.hosts[self.host].restart_daemon();
        self.assert_running(5 * SECOND);
        let host = &self.world.hosts[self.host];
        let cluster = host.cluster().unwrap().clone();
        let processes = host.processes().unwrap().2.clone();
        host.spawn(async move {
            cluster
                .end_inherited_suspensions(|| must_wait(&processes))
                .await;
        });
    }

    fn upgrade_vms(&self, skipped: usize) {
        let host = &self.world.hosts[self.host];
        let until_ms = *host.cluster().unwrap().vm_lease().borrow();
        host.processes().unwrap().2.upgrade(skipped, until_ms);
    }

    fn suspensions(&self) -> Vec<u128> {
        let cluster = self.world.hosts[self.other()].cluster().unwrap();
        cluster.read(|state| {
            state
                .failover_suspensions()
                .keys()
                .map(Uuid::as_u128)
                .collect()
        })
    }

    fn other(&self) -> usize {
        (self.host + 1) % 3
    }

    fn wait(&mut self, time: Time) {
        let until = self.world.past.now() + time;
        let over = |world: &mut World| world.past.now() >= until;
        self.world.until(2 * time, "time passes", over).unwrap();
    }

    /// The host's VMs neither pause nor restart for this time.
    fn assert_running(&mut self, time: Time) {
        let id = self.world.hosts[self.host].id;
        let until = self.world.past.now() + time;
        while self.world.past.now() < until {
            self.world.step().unwrap();
            let now = self.world.places();
            for (vm, place) in self.places.iter().filter(|(_, it)| it[0].0 == id) {
                assert_eq!(&now[vm], place, "{}", self.world.journal());
            }
        }
    }

    fn assert_fails_over(&mut self, within: Time) {
        let id = self.world.hosts[self.host].id;
        let moved = |world: &mut World| {
            let places = world.places();
            places.values().all(|it| it.len() == 1 && it[0].0 != id)
        };
        self.world.until(within, "VMs fail over", moved).unwrap();
    }
}

#[test]
fn vms_keep_running_while_a_switch_port_blocks_and_are_protected_again_afterwards() {
    let mut scene = Scene::new(1);
    let suspension = scene.suspend(600);
    scene.world.cut_off(scene.host);
    scene.assert_running(50 * SECOND);
    scene.world.mend();
    scene.assert_running(5 * SECOND);

    // The host has renewed its own leases up to this moment, and is cut off again right after.
    scene.on(scene.host, |_| suspension.end()).unwrap();
    scene.world.cut_off(scene.host);
    scene.assert_fails_over(15 * SECOND);
}

#[test]
fn a_host_that_stays_cut_off_fails_over_when_the_suspension_expires() {
    // The seed sets the rates of the clocks.
    for seed in 1..=3 {
        let mut scene = Scene::new(seed);
        scene.suspend(30);
        scene.world.cut_off(scene.host);
        scene.assert_running(15 * SECOND);
        let other = scene.other();
        let command = Command::HostRemove {
            host: scene.world.hosts[scene.host].id,
            force: true,
        };
        match seed {
            1 => {}
            2 => {
                scene.world.hosts[other].cut();
                scene.world.hosts[other].on();
            }
            _ => {
                let meta = Meta::host(scene.world.hosts[other].clock());
                let remove = |cluster: Cluster| async move { cluster.propose(meta, command).await };
                scene.on(other, remove).unwrap();
            }
        }
        scene.assert_running(10 * SECOND);
        scene.assert_fails_over(35 * SECOND);
    }
}

#[test]
fn advanced_leases_need_no_renewal_and_end_before_the_failover() {
    let mut scene = Scene::new(2);
    scene.advance(1, 30);
    scene.world.cut_off(scene.host);
    scene.assert_running(20 * SECOND);
    scene.assert_fails_over(40 * SECOND);
}

#[test]
fn failover_resumes_once_a_live_update_has_upgraded_all_vms() {
    let mut scene = Scene::new(1);
    scene.update(150, Processes::has_adopted);
    scene.upgrade_vms(1);
    scene.assert_running(2 * SECOND);
    assert_eq!(scene.suspensions(), [1]);
    scene.upgrade_vms(0);
    scene.assert_running(2 * SECOND);
    assert!(scene.suspensions().is_empty());
    scene.world.cut_off(scene.host);
    scene.assert_fails_over(15 * SECOND);
}

#[test]
fn a_host_that_fails_while_it_resumes_failover_runs_no_vm_twice() {
    // Before, during and after the commit, and with a VM that keeps its old process.
    for (seed, after, skipped) in [(1, 1, 0), (2, 4, 0), (3, 12, 0), (4, 200, 0), (5, 200, 1)] {
        let mut scene = Scene::new(seed);
        scene.update(20, Processes::has_adopted);
        scene.upgrade_vms(skipped);
        scene.assert_running(after);
        match seed {
            2 | 4 => scene.world.hosts[scene.host].freeze(),
            _ => scene.world.cut_off(scene.host),
        }
        scene.assert_fails_over(35 * SECOND);
        scene.world.hosts[scene.host].thaw();
        scene.world.mend();
        scene.wait(2 * SECOND);
    }
}

/// The control for the tests above.
#[test]
#[should_panic(expected = "runs twice")]
fn resuming_failover_beside_an_old_process_would_run_its_vm_twice() {
    let mut scene = Scene::new(1);
    scene.update(150, |_| false);
    scene.assert_running(SECOND);
    scene.world.cut_off(scene.host);
    scene.wait(20 * SECOND);
}

#[test]
fn a_daemon_keeps_the_suspension_for_its_own_update() {
    let mut scene = Scene::new(2);
    scene.update(150, Processes::has_adopted);
    scene.upgrade_vms(1);
    scene.advance(2, 150);
    scene.upgrade_vms(0);
    scene.assert_running(4 * SECOND);
    assert_eq!(scene.suspensions(), [2]);
}

#[test]
fn a_host_that_loses_power_during_a_suspension_fails_over_afterwards() {
    let mut scene = Scene::new(4);
    scene.suspend(20);
    scene.world.hosts[scene.host].cut();
    scene.wait(15 * SECOND);
    assert!(scene.world.places().values().any(Vec::is_empty));
    scene.assert_fails_over(15 * SECOND);
}

#[test]
fn neither_a_failure_report_in_flight_nor_a_lost_pool_moves_vms_during_a_suspension() {
    let mut scene = Scene::new(5);
    scene.suspend(60);
    let host = scene.world.hosts[scene.host].id;
    let meta = Meta::host(scene.world.hosts[scene.host].clock());
    let refused = scene.on(scene.other(), move |cluster| async move {
        let term = cluster.node.raft().metrics().borrow().current_term;
        let lost = Command::HostLost { host, term };
        cluster.propose(meta, lost).await.unwrap_err().to_string()
    });
    assert!(refused.contains("suspended"), "{refused}");

    let (_, _, processes) = scene.world.hosts[scene.host].processes().unwrap();
    processes.cut_off(true);
    scene.assert_running(5 * SECOND);
}
