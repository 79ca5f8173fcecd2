//! A simulated machine: a disk, a clock of its own, and, while it has power, a runtime in which the cluster's code lives.

use std::future::Future;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use api::ids::HostId;
use api::units::Millis;
use axum::Router;
use hostd_state::apply::level::LEVEL;
use hostd_state::records::hosts::Peer;
use hostd_state::{Meta, State};
use hostd_testing::Random;
use rustix::time::{ClockId, clock_gettime};
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};
use tokio::time::Instant;
use uuid::Uuid;

use super::net::{Call, Net, Reply};
use super::past::{Past, Time, short};
use super::vms::{self, LEASE, Processes};
use crate::founding::found;
use crate::log::Log;
use crate::machine::Machine;
use crate::node::Node;
use crate::outside::simulated;
use crate::peers::Peers;
use crate::snapshots::Snapshots;
use crate::tests::disk::{self, Backend, Files};
use crate::writer::Writer;
use crate::{Cluster, ClusterConfig, Founding};

/// Microseconds of a host's clock in a millisecond: two of them differ by just under a tenth, which is as much as leases allow for.
const SPEED_MIN: u64 = 955;
const SPEED_MAX: u64 = 1045;

/// How long it takes hosts to notice anything, and what they do.
#[derive(Debug, Clone, Copy)]
pub(super) struct Manner {
    pub(super) heartbeat: Duration,
    /// The shortest; what comes on top is left to chance, and at most as long again.
    pub(super) election: Duration,
    pub(super) lease: Duration,
    /// They look after their VMs.
    pub(super) keep: bool,
}

impl Default for Manner {
    /// Quick: more happens while one looks.
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            election: Duration::from_millis(500),
            lease: LEASE,
            keep: true,
        }
    }
}

pub(super) struct Host {
    pub(super) id: HostId,
    manner: Manner,
    /// The processor's time that it has had.
    pub(super) busy: Duration,
    founding: Founding,
    past: Past,
    net: Net,
    random: Random,
    /// Snapshots are files: each is there as a whole or not at all, which `restarts` looks at.
    dir: TempDir,
    log: Files,
    /// Added to each transaction of its log.
    disk_latency_ms: Arc<AtomicU64>,
    /// How far its clock is off.
    ahead: i64,
    /// What its version understands.
    pub(super) level: u32,
    life: Option<Life>,
}

struct Life {
    // The first to go: everything that runs.
    runtime: Runtime,
    served: Arc<OnceLock<Served>>,
    peers: Peers,
    processes: Processes,
    disk: Backend,
    began: Time,
    /// The same on its own clock.
    base: Instant,
    /// Its microseconds in a millisecond.
    speed: u64,
    frozen: bool,
}

struct Served {
    cluster: Cluster,
    router: Router,
}

/// An empty log: `Log::open` makes the file under another name, so what has its name is whole.
fn fresh() -> Files {
    static FRESH: OnceLock<Files> = OnceLock::new();
    let make = || {
        let disk = Backend::new(Files::default(), usize::MAX);
        drop(disk::open(disk.clone()).unwrap());
        disk.now()
    };
    FRESH.get_or_init(make).clone()
}

/// In memory where there is such a place: nobody needs these files after a power cut.
fn dir() -> TempDir {
    let memory = Path::new("/dev/shm");
    let made = match memory.is_dir() {
        true => TempDir::new_in(memory),
        false => TempDir::new(),
    };
    made.unwrap()
}

impl Host {
    pub(super) fn new(
        number: u128,
        founding: Founding,
        level: u32,
        manner: Manner,
        past: Past,
        net: Net,
        mut random: Random,
    ) -> Self {
        Self {
            id: HostId(Uuid::from_u128(number)),
            manner,
            busy: Duration::ZERO,
            founding,
            past,
            net,
            dir: dir(),
            log: fresh(),
            disk_latency_ms: Arc::default(),
            ahead: random.below_u64(7_200_000) as i64 - 3_600_000,
            random,
            level,
            life: None,
        }
    }

    /// As the state has it.
    pub(super) fn peer(&self) -> Peer {
        Peer {
            address: ([10, 0, 0, self.id.0.as_u128() as u8], crate::peers::PORT).into(),
            key: key(self.id),
        }
    }

    pub(super) fn is_on(&self) -> bool {
        self.life.is_some()
    }

    pub(super) fn is_frozen(&self) -> bool {
        self.life.as_ref().is_some_and(|life| life.frozen)
    }

    /// Once its daemon has begun.
    pub(super) fn cluster(&self) -> Option<&Cluster> {
        Some(&self.life.as_ref()?.served.get()?.cluster)
    }

    /// Whether it can have commands decided. By its own clock: outside of its runtime tokio's is the machine's.
    pub(super) fn is_ready(&self) -> bool {
        let Some(life) = &self.life else { return false };
        let _there = life.runtime.enter();
        self.cluster().is_some_and(Cluster::is_ready)
    }

    /// Its power comes, and its daemon begins.
    pub(super) fn on(&mut self) {
        self.start_daemon(Processes::default(), self.past.now(), None);
    }

    /// Replaces the daemon. The VM processes and the clock continue.
    pub(super) fn restart_daemon(&mut self) {
        let life = self.life.as_ref().expect("the host is on");
        let (processes, began, speed) = (life.processes.clone(), life.began, life.speed);
        self.cut();
        processes.adopt();
        self.start_daemon(processes, began, Some(speed));
    }

    fn start_daemon(&mut self, processes: Processes, began: Time, speed: Option<u64>) {
        let shortest = self.manner.election.as_millis() as u64;
        let election = Duration::from_millis(shortest + self.random.below_u64(shortest));
        self.past
            .note(format!("{} starts, {election:?}", short(self.id)));
        simulated::set(self.clock());
        let peers = Peers::simulated(self.id, key(self.id), self.net.wire(self.id));
        let config = ClusterConfig {
            dir: self.dir.path().to_owned(),
            host: self.id,
            founding: self.founding.clone(),
            peers: peers.clone(),
            heartbeat: self.manner.heartbeat,
            // Raft draws its patience once, from between these.
            election_min: election,
            election_max: election + Duration::from_millis(1),
            level: self.level,
            lease: self.manner.lease,
        };
        let disk = Backend::new(self.log.clone(), usize::MAX);
        let runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build();
        let runtime = runtime.unwrap();
        let base = runtime.block_on(async { Instant::now() });
        let served = Arc::new(OnceLock::new());
        simulated::set_up(0);
        if let Some(speed) = speed {
            let uptime = Duration::from_micros((self.past.now() - began) * speed);
            runtime.block_on(tokio::time::advance(uptime));
        }
        runtime.spawn(live(
            config,
            disk.clone(),
            self.disk_latency_ms.clone(),
            self.random.fork(),
            served.clone(),
            self.past.clone(),
            self.manner.keep.then(|| (processes.clone(), began)),
        ));
        self.life = Some(Life {
            runtime,
            served,
            peers,
            processes,
            disk,
            began,
            base,
            speed: speed
                .unwrap_or_else(|| SPEED_MIN + self.random.below_u64(SPEED_MAX - SPEED_MIN + 1)),
            frozen: false,
        });
    }

    /// Its power goes, and with it everything that was not on the disk.
    pub(super) fn cut(&mut self) {
        let Some(life) = self.life.take() else { return };
        self.past.note(format!("{} loses power", short(self.id)));
        if self.level < LEVEL && self.random.below_u64(2) == 0 {
            self.past.note(format!("{} is updated", short(self.id)));
            self.level = LEVEL;
        }
        simulated::set(self.clock());
        life.disk.left.store(0, Ordering::SeqCst);
        let Life {
            runtime,
            served,
            peers,
            disk,
            ..
        } = life;
        drop(runtime);
        drop((served, peers));
        self.log = match self.random.below_u64(3) {
            0 => disk.now(),
            _ => disk.after_cut(&mut self.random),
        };
        self.past.cut(self.id);
        self.net.forget(self.id);
    }

    /// While it is off, its part in the cluster ends. It is the first of a new one, which begins with that state.
    pub(super) fn found_anew(&mut self, mut state: State) -> Result<(), String> {
        let lost = state.found(self.id, &Meta::host(self.clock()));
        lost.map_err(|refused| refused.message)?;
        self.dir = dir();
        self.log = fresh();
        self.founding = Founding::Alone;
        found(self.dir.path(), self.id, &state).map_err(|error| error.to_string())
    }

    /// From now on each transaction of its log takes so much longer.
    pub(super) fn slow_disk(&self, latency: Time) {
        self.disk_latency_ms.store(latency, Ordering::Relaxed);
    }

    /// Its processor stands still. What is sent to it waits.
    pub(super) fn freeze(&mut self) {
        if let Some(life) = &mut self.life {
            self.past.note(format!("{} freezes", short(self.id)));
            life.frozen = true;
        }
    }

    /// It goes on, and finds that it is much later.
    pub(super) fn thaw(&mut self) {
        let now = self.past.now();
        simulated::set(self.clock());
        if let Some(life) = self.life.as_mut().filter(|life| life.frozen) {
            self.past.note(format!("{} goes on", short(self.id)));
            life.frozen = false;
            simulated::set_up(life.up_ms(now));
            let target = life.target(now);
            life.runtime.block_on(async {
                tokio::time::advance(target.saturating_duration_since(Instant::now())).await;
            });
        }
    }

    /// Somebody sets its clock.
    pub(super) fn set_clock(&mut self) {
        self.ahead = self.random.below_u64(7_200_000) as i64 - 3_600_000;
        self.past.note(format!(
            "{}'s clock is {} ms ahead",
            short(self.id),
            self.ahead
        ));
    }

    /// The time of day there.
    pub(super) fn clock(&self) -> Millis {
        let now = 1_800_000_000_000 + self.past.now() as i64 + self.ahead;
        Millis(now as u64)
    }

    /// Lets it live until now.
    pub(super) fn run(&mut self) {
        let clock = self.clock();
        let now = self.past.now();
        if let Some(life) = self.life.as_ref().filter(|life| !life.frozen) {
            simulated::set(clock);
            simulated::set_up(life.up_ms(now));
            let target = life.target(now);
            let before = processor_time();
            life.runtime
                .block_on(async { tokio::time::sleep_until(target).await });
            self.busy += processor_time() - before;
        }
    }

    /// Its VM processes, and for how long it is up.
    pub(super) fn processes(&self) -> Option<(HostId, u64, &Processes)> {
        let life = self.life.as_ref()?;
        Some((self.id, life.up_ms(self.past.now()), &life.processes))
    }

    /// Does something there, while it has power.
    pub(super) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        if let Some(life) = &self.life {
            life.runtime.spawn(work);
        }
    }

    /// Another host's call has arrived.
    pub(super) fn take(&self, call: Call, mut reply: Reply) {
        let Some(life) = &self.life else { return };
        let Some(served) = life.served.get() else {
            return;
        };
        let (peers, router) = (life.peers.clone(), served.router.clone());
        life.runtime.spawn(async move {
            let key = key(call.from);
            let answering = peers.answer(router, &key, &call.path, call.body);
            let answer = tokio::select! {
                biased;
                answer = answering => answer,
                () = reply.unwanted() => return,
            };
            reply.send(answer);
        });
    }
}

/// That of this thread.
fn processor_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

impl Life {
    fn target(&self, now: Time) -> Instant {
        self.base + Duration::from_micros((now - self.began) * self.speed)
    }

    fn up_ms(&self, now: Time) -> u64 {
        (now - self.began) * self.speed / 1000
    }
}

fn key(host: HostId) -> String {
    format!("{:064x}", host.0.as_u128())
}

/// The daemon's part in the cluster, until the power goes.
async fn live(
    config: ClusterConfig,
    disk: Backend,
    disk_latency_ms: Arc<AtomicU64>,
    mut random: Random,
    served: Arc<OnceLock<Served>>,
    past: Past,
    processes: Option<(Processes, Time)>,
) {
    let name = short(config.host);
    let Some((db, journal)) = disk::parts(disk) else {
        return past.wrong(format!("the log of {name} does not open"));
    };
    // Mostly a good disk.
    let pause = move || {
        let usual = match random.below_u64(50) {
            0 => random.below_u64(400),
            _ => random.below_u64(6),
        };
        // The writer pauses before and after a transaction.
        Duration::from_millis(usual + disk_latency_ms.load(Ordering::Relaxed) / 2)
    };
    let log = Log::with_writer(db, journal, |db, journal| {
        Ok(Writer::in_task(db, journal, pause))
    });
    let machine = Machine::open(Snapshots::open(&config.dir).unwrap());
    let (log, machine) = match (log, machine) {
        (Ok(log), Ok(machine)) => (log, machine),
        (log, machine) => {
            return past.wrong(format!("{name} finds {:?}, {:?}", log.err(), machine.err()));
        }
    };
    let cluster = match Node::run(&config, log, machine).await {
        Ok((node, parts)) => Cluster::of(node, parts),
        Err(error) => return past.wrong(format!("{name} does not start: {error}")),
    };
    cluster.stay();
    let router = config.peers.served(cluster.service());
    let fatal = cluster.clone();
    if let Some((processes, began)) = processes {
        let boot = format!("{name} at {began}");
        tokio::spawn(vms::keep(
            cluster.clone(),
            config.host,
            boot,
            processes,
            past.clone(),
        ));
    }
    assert!(served.set(Served { cluster, router }).is_ok());
    past.wrong(format!(
        "{name} has failed for good: {}",
        fatal.fatal().await
    ));
}
