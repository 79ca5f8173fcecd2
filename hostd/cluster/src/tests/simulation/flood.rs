//! Large requests, slow links and slow disks beside leased VMs, with a daemon's default timings.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use api::ids::HostId;
use hostd_state::{Command, Meta, State};
use tokio::time::{Instant, sleep};

use super::clients;
use super::figures::{ORDINARY, comes};
use super::past::{Past, Time, What};
use super::vms::{Places, kernel};
use super::world::World;
use crate::types::{Batch, Metrics, Proposal};
use crate::{Cluster, outside};

const SECOND: Time = 1000;
/// Two leases.
const FLOOD: Duration = Duration::from_secs(20);
const CLIENTS_PER_HOST: usize = 3;
const LARGE_LEN: usize = 200_000;
/// Less than a request spends in the queue of a flooded host.
const HOST_COMMAND_WITHIN: Duration = Duration::from_secs(5);

/// Three hosts with one leased VM each. The first host leads.
struct Scene {
    world: World,
    places: Places,
}

impl Scene {
    fn new(seed: u64) -> Self {
        let mut world = World::with(seed, ORDINARY);
        world.form(3).unwrap();
        let mut commands = kernel(world.hosts[0].id).to_vec();
        for (number, host) in (0..).zip(&world.hosts) {
            commands.extend(comes(number, host.id));
        }
        world.tell(commands, "the VMs start").unwrap();
        let run = |world: &mut World| world.places().values().flatten().count() == 3;
        world.until(60 * SECOND, "all VMs run", run).unwrap();
        let places = world.places();
        let scene = Self { world, places };
        assert_eq!(scene.cluster(0).read(State::hosts_with_leases).len(), 3);
        assert_eq!(scene.leader(), Some(scene.world.hosts[0].id));
        scene
    }

    fn cluster(&self, host: usize) -> Cluster {
        self.world.hosts[host].cluster().unwrap().clone()
    }

    fn metrics(&self, host: usize) -> Metrics {
        let metrics = self.cluster(host).node.raft().metrics();
        metrics.borrow().clone()
    }

    /// The leader according to the second host.
    fn leader(&self) -> Option<HostId> {
        self.metrics(1).current_leader.map(HostId::from)
    }

    fn pass(&mut self, time: Time, check: impl Fn(&Self)) {
        let until = self.world.past.now() + time;
        while self.world.past.now() < until {
            self.world.step().unwrap();
            check(self);
        }
    }

    /// Appends an entry on the first host, even if that has no quorum.
    fn append(&self) {
        let cluster = self.cluster(0);
        self.world.hosts[0].spawn(async move {
            let _ = cluster.node.raft().client_write(Batch::new(vec![])).await;
        });
    }

    /// Clients on all hosts send requests of `len` bytes. All of them commit, and the cluster
    /// notices no failure.
    fn assert_survives_flood(&mut self, len: usize) {
        let term = self.metrics(0).current_term;
        let (leader, past) = (self.world.hosts[0].id, self.world.past.clone());
        let (sent, busy) = (Arc::new(AtomicUsize::new(0)), Arc::new(()));
        for host in 0..3 {
            for _ in 0..CLIENTS_PER_HOST {
                let client = flood(self.cluster(host), leader, len, sent.clone(), past.clone());
                let busy = busy.clone();
                self.world.hosts[host].spawn(async move {
                    client.await;
                    drop(busy);
                });
            }
        }
        self.world.hosts[0].spawn(report(self.cluster(0), leader, past));
        // A request that does not commit times out, which fails the step.
        while Arc::strong_count(&busy) > 1 {
            self.pass(SECOND, |scene| scene.assert_undisturbed(term));
        }
        assert!(sent.load(Ordering::Relaxed) > 3 * CLIENTS_PER_HOST);
        let last = self.cluster(0).revision();
        self.pass(10 * SECOND, |scene| scene.assert_undisturbed(term));
        assert!((0..3).all(|host| self.cluster(host).revision() >= last));
    }

    fn assert_undisturbed(&self, term: u64) {
        let now = self.world.past.now();
        assert_eq!(self.world.places(), self.places, "a VM stopped at {now}");
        assert_eq!(self.metrics(0).current_term, term, "an election at {now}");
        let all_answer = |state: &State| state.hosts().all(|host| host.silent_since.is_none());
        assert!(self.cluster(0).read(all_answer), "a silent host at {now}");
    }

    /// The host's disk hangs at its next write. Its VM fails over, and the others never pause.
    fn assert_hung_disk_fails_over(&mut self, host: usize) {
        let hung = self.world.hosts[host].id;
        self.world.hosts[host].slow_disk(3600 * SECOND);
        self.append();
        self.pass(30 * SECOND, |scene| {
            let now = scene.world.places();
            for (vm, place) in &scene.places {
                if place.iter().all(|(at, _)| *at != hung) {
                    assert_eq!(now.get(vm), Some(place), "{}", scene.world.journal());
                }
            }
        });
        let places = self.world.places();
        let elsewhere = places.values().flatten().filter(|(at, _)| *at != hung);
        assert_eq!(elsewhere.count(), 3, "{places:?}");
    }
}

/// One API client.
async fn flood(cluster: Cluster, host: HostId, len: usize, sent: Arc<AtomicUsize>, past: Past) {
    let until = Instant::now() + FLOOD;
    while Instant::now() < until {
        let number = sent.fetch_add(1, Ordering::Relaxed);
        let what = What::Write { register: host };
        let (meta, mut command) = clients::command(&what, number, number, outside::now());
        // The same text each time, so that the state does not grow.
        if let Command::HostRegister { version, .. } = &mut command {
            *version = "x".repeat(len);
        }
        if let Err(error) = cluster.node.propose(Proposal { meta, command }).await {
            return past.wrong(format!("request {number} did not commit: {error}"));
        }
        sleep(Duration::from_millis(250)).await;
    }
}

/// A host's own commands.
async fn report(cluster: Cluster, host: HostId, past: Past) {
    loop {
        sleep(Duration::from_secs(1)).await;
        let proposal = Proposal {
            meta: Meta::host(outside::now()),
            command: Command::HostHeard { host },
        };
        let result =
            tokio::time::timeout(HOST_COMMAND_WITHIN, cluster.node.propose(proposal)).await;
        if !matches!(result, Ok(Ok(_))) {
            return past.wrong(format!("a host's command did not commit: {result:?}"));
        }
    }
}

#[test]
fn entries_that_take_many_heartbeats_to_reach_a_quorum_cause_no_failover() {
    let mut scene = Scene::new(1);
    scene.world.narrow(1, 200);
    scene.world.narrow(2, 200);
    scene.assert_survives_flood(LARGE_LEN);
}

#[test]
fn a_host_behind_a_slow_link_keeps_its_lease_beside_a_fast_quorum() {
    let mut scene = Scene::new(2);
    scene.world.narrow(2, 125);
    scene.assert_survives_flood(LARGE_LEN);
}

#[test]
fn a_host_with_a_slow_disk_keeps_its_lease_beside_a_fast_quorum() {
    let mut scene = Scene::new(3);
    scene.world.hosts[2].slow_disk(1500);
    scene.assert_survives_flood(LARGE_LEN);
}

#[test]
fn replies_that_take_longer_than_a_heartbeat_interval_still_count() {
    let mut scene = Scene::new(4);
    scene.world.delay(150);
    scene.assert_survives_flood(LARGE_LEN / 10);
}

#[test]
fn a_late_reply_commits_entries_but_is_no_fresher_than_its_request() {
    let mut scene = Scene::new(5);
    // A round trip takes longer than any election timeout.
    scene.world.delay(1500);
    scene.pass(4 * SECOND, |_| {});
    let applied = scene.metrics(0).last_applied;
    scene.append();
    scene.pass(10 * SECOND, |scene| {
        assert!(!scene.world.hosts[0].is_ready())
    });
    assert!(scene.metrics(0).last_applied > applied);
    assert!(scene.world.places().values().all(Vec::is_empty));
}

#[test]
fn a_leader_without_quorum_declares_no_host_lost() {
    let mut scene = Scene::new(6);
    scene.world.cut_off(0);
    scene.world.cut_off(1);
    scene.pass(20 * SECOND, |scene| {
        assert!(!scene.cluster(0).node.takes_vms());
    });
    assert!(scene.world.places().values().all(Vec::is_empty));
    scene.world.mend();
    scene.pass(20 * SECOND, |_| {});
    assert_eq!(scene.world.places(), scene.places);
}

#[test]
fn heartbeats_do_not_hide_a_followers_hung_disk() {
    Scene::new(7).assert_hung_disk_fails_over(2);
}

#[test]
fn heartbeats_do_not_hide_a_leaders_hung_disk() {
    Scene::new(8).assert_hung_disk_fails_over(0);
}
