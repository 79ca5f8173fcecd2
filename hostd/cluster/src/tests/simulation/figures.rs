//! How soon a cluster can be written to again that has lost its leader, how soon the VMs of a host that loses its power run elsewhere, and what
//! leases cost the leader: by the timings that hosts have unless
//! they are told others. On request, `make bench-cluster`; `docs/benchmarks/cluster.md` says what came of it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::ErrorCode;
use api::hosts::Inventory;
use api::ids::{HostId, TaskId, VmId};
use api::names::Ref;
use api::units::Mib;
use api::vms::{BootSpec, VmCreate};
use hostd_state::{Command, Meta, Report};
use openraft::ServerState;
use uuid::Uuid;

use super::host::{Host, Manner};
use super::past::Time;
use super::vms::{KERNEL, kernel};
use super::world::World;
use crate::{ProposeError, outside};

/// As `daemon::serve` has them.
pub(super) const ORDINARY: Manner = Manner {
    heartbeat: Duration::from_millis(250),
    election: Duration::from_secs(1),
    lease: Duration::from_secs(10),
    keep: true,
};
/// For all VMs of a lost host to run elsewhere.
const WITHIN: Time = 120_000;

fn vm(number: u128) -> VmId {
    VmId(Uuid::from_u128(10_000 + number))
}

/// Each host has room for many VMs.
fn grow(hosts: &[Host]) -> Vec<Command> {
    let grown = hosts.iter().map(|host| Command::HostRegister {
        host: host.id,
        name: format!("host-{}", host.id.0.as_u128()).parse().unwrap(),
        version: "0".into(),
        inventory: Inventory {
            memory: Mib(1 << 20),
            kvm: true,
            ..Inventory::default()
        },
        fingerprint: String::new(),
    });
    grown.collect()
}

/// Makes a VM there, and starts it.
pub(super) fn comes(number: u128, host: HostId) -> [Command; 2] {
    let boot = BootSpec::Kernel {
        kernel: Ref::Id(KERNEL.0),
        initrd: None,
        cmdline: String::new(),
    };
    let name = format!("vm-{number}").parse().unwrap();
    let create = Command::VmCreate {
        vm: vm(number),
        host,
        spec: VmCreate {
            host: Some(Ref::Id(host.0)),
            ..VmCreate::new(name, Mib(64), boot)
        },
        macs: vec![],
    };
    let start = Command::VmStart {
        vm: vm(number),
        task: TaskId(Uuid::from_u128(1_000_000 + number)),
        from_reserve: false,
    };
    [create, start]
}

/// Four hosts with so many VMs each; one of them loses its power. After how many milliseconds each of its VMs ran elsewhere.
fn power_cut(seed: u64, vms: u128) -> Result<Vec<Time>, String> {
    let mut world = World::with(seed, ORDINARY);
    world.form(4)?;
    let founder = world.hosts[0].id;
    let mut commands = grow(&world.hosts);
    commands.extend(kernel(founder));
    for (at, host) in world.hosts.iter().enumerate() {
        let numbers = (0..vms).map(|number| at as u128 * vms + number);
        commands.extend(numbers.flat_map(|number| comes(number, host.id)));
    }
    world.tell(commands, "the VMs are started")?;
    let all = 4 * vms as usize;
    let run = |world: &mut World| {
        let places = world.places();
        places.values().filter(|places| places.len() == 1).count() == all
    };
    world.until(WITHIN, "all VMs run", run)?;
    // The founder is asked for everything else. In some worlds the lost one leads.
    let lost = 1 + seed as usize % 3;
    let (host, cut) = (world.hosts[lost].id, world.past.now());
    let its: Vec<VmId> = places_on(&world, host);
    world.hosts[lost].cut();
    let mut back = BTreeMap::new();
    while back.len() < its.len() {
        world.step()?;
        let now = world.past.now();
        if now - cut > WITHIN {
            return Err(format!("only {} of its VMs run again", back.len()));
        }
        let places = world.places();
        for vm in its
            .iter()
            .filter(|vm| places.get(*vm).is_some_and(|its| !its.is_empty()))
        {
            back.entry(*vm).or_insert(now - cut);
        }
    }
    Ok(back.into_values().collect())
}

fn leader(world: &World) -> Result<usize, String> {
    let leads = |host: &Host| {
        let metrics = host
            .cluster()
            .map(|it| it.node.raft().metrics().borrow().clone());
        metrics.is_some_and(|metrics| metrics.state == ServerState::Leader)
    };
    let leads = world.hosts.iter().position(leads);
    leads.ok_or_else(|| "nobody leads".to_owned())
}

/// The leader of three loses its power, and another one is asked to write something every 50 ms. After how many milliseconds one of them
/// has an answer, and after how many the first, who asked before anybody missed the leader.
fn lost_leader(seed: u64) -> Result<(Time, Time), String> {
    let mut world = World::with(seed, ORDINARY);
    world.form(3)?;
    // At any moment between two heartbeats.
    for _ in 0..seed % 50 {
        world.step()?;
    }
    let leads = leader(&world)?;
    let command = grow(&world.hosts).swap_remove(leads);
    let asked = (leads + 1) % 3;
    let cluster = world.hosts[asked].cluster().cloned();
    let cluster = cluster.ok_or("it is away")?;
    let answered = Arc::new(Mutex::new(BTreeSet::new()));
    let ask = |world: &World, number: Time| {
        let (cluster, command, answered) = (cluster.clone(), command.clone(), answered.clone());
        world.hosts[asked].spawn(async move {
            let tell = || cluster.propose(Meta::host(outside::now()), command.clone());
            while tell().await.is_err() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            answered.lock().unwrap().insert(number);
        });
    };
    let cut = world.past.now();
    world.hosts[leads].cut();
    let mut any = None;
    world.until(WITHIN, "the first has an answer", |world| {
        let passed = world.past.now() - cut;
        if passed.is_multiple_of(50) {
            ask(world, passed);
        }
        let answered = answered.lock().unwrap();
        if !answered.is_empty() {
            any.get_or_insert(passed);
        }
        answered.contains(&0)
    })?;
    Ok((any.ok_or("nobody had one")?, world.past.now() - cut))
}

/// Of made-up time, so that it says nothing of the machine.
#[test]
fn commands_do_not_wait_behind_a_call_to_a_lost_leader() {
    for seed in 0..20 {
        let (any, first) = lost_leader(seed).unwrap();
        assert!(any < 5000, "seed {seed}: nothing was written for {any} ms");
        assert!(any <= first);
    }
}

#[test]
#[ignore = "on request: `make bench-cluster`"]
fn figures_of_lost_leaders() {
    let told: Vec<(Time, Time)> = (0..100).map(|seed| lost_leader(seed).unwrap()).collect();
    println!("{told:?}");
    let (mut any, mut first): (Vec<Time>, Vec<Time>) = told.into_iter().unzip();
    any.sort_unstable();
    first.sort_unstable();
    println!(
        "100 clusters of three lose their leader: one can be written to again after {} ms in the median, {} ms at most; who asked at that moment has an answer after {} and {} ms",
        any[50], any[99], first[50], first[99]
    );
}

fn places_on(world: &World, host: HostId) -> Vec<VmId> {
    let places = world.places();
    let its = places
        .iter()
        .filter(|(_, its)| its.first().is_some_and(|(at, _)| *at == host));
    its.map(|(vm, _)| *vm).collect()
}

#[test]
#[ignore = "on request: `make bench-cluster`"]
fn figures_of_power_cuts() {
    let told = Arc::new(Mutex::new(Vec::new()));
    let (runs, vms) = (20, 50);
    std::thread::scope(|scope| {
        for part in 0..2 {
            let told = told.clone();
            scope.spawn(move || {
                for seed in (part..runs).step_by(2) {
                    let took = power_cut(seed, vms).unwrap();
                    assert_eq!(took.len(), vms as usize);
                    told.lock().unwrap().extend(took);
                }
            });
        }
    });
    let mut told = told.lock().unwrap().clone();
    told.sort_unstable();
    println!("{told:?}");
    let at = |percent: usize| told[(told.len() - 1) * percent / 100];
    println!(
        "{runs} power cuts of a host with {vms} VMs: each is launched elsewhere after {} ms in the median, {} ms at the 99th percentile, {} ms at most",
        at(50),
        at(99),
        at(100)
    );
}

/// The processor's time that the leader of so many hosts with so many VMs needs for a second, and how many entries its log got meanwhile.
fn leading(hosts: usize, vms: u128, lease: Duration) -> Result<(Duration, u64), String> {
    const SECONDS: u32 = 60;
    let manner = Manner {
        lease,
        keep: false,
        ..ORDINARY
    };
    let mut world = World::with(1, manner);
    world.form(hosts)?;
    let founder = world.hosts[0].id;
    let mut commands = grow(&world.hosts);
    commands.extend(kernel(founder));
    world.tell(commands, "there is a kernel")?;
    let ids: Vec<HostId> = world.hosts.iter().map(|host| host.id).collect();
    let cluster = world.hosts[0]
        .cluster()
        .cloned()
        .ok_or("the founder is away")?;
    for (at, host) in ids.iter().enumerate() {
        let its = (at as u128..vms).step_by(ids.len());
        let copied = Command::ImageCopied {
            image: KERNEL,
            host: *host,
            report: Report::Ready,
        };
        let commands = its.flat_map(|number| {
            let [create, start] = comes(number, *host);
            [create, copied.clone(), start]
        });
        let commands: Vec<Command> = commands.collect();
        let cluster = cluster.clone();
        world.hosts[0].spawn(async move {
            for command in commands {
                let tell = || cluster.propose(Meta::host(outside::now()), command.clone());
                // What was refused for another reason had no answer before, and was done.
                let waits = |error: &ProposeError| match error {
                    ProposeError::Refused(refused) => refused.code == ErrorCode::NotReady,
                    _ => true,
                };
                while tell().await.is_err_and(|error| waits(&error)) {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            }
        });
    }
    let up = |world: &mut World| {
        let cluster = world.hosts[0].cluster();
        cluster.is_some_and(|it| {
            it.read(|state| state.vms().filter(|vm| vm.leased).count()) as u128 == vms
        })
    };
    world.until(10 * WITHIN, "all VMs have a lease", up)?;
    let leads = leader(&world)?;
    let log = |world: &World| {
        let metrics = world.hosts[leads]
            .cluster()
            .map(|it| it.node.raft().metrics().borrow().last_log_index);
        metrics.flatten().unwrap_or(0)
    };
    let (busy, entries, until) = (
        world.hosts[leads].busy,
        log(&world),
        world.past.now() + u64::from(SECONDS) * 1000,
    );
    while world.past.now() < until {
        world.step()?;
    }
    Ok((
        (world.hosts[leads].busy - busy) / SECONDS,
        log(&world) - entries,
    ))
}

#[test]
#[ignore = "on request: `make bench-cluster`"]
fn figures_of_lease_traffic() {
    let never = Duration::from_secs(1_000_000);
    // Every host has the whole state: more VMs on so many hosts would not fit into this machine.
    for (hosts, vms) in [(16, 10_000), (64, 10_000), (256, 2_000)] {
        let (with, entries) = leading(hosts, vms, ORDINARY.lease).unwrap();
        let (without, _) = leading(hosts, vms, never).unwrap();
        println!(
            "{hosts} hosts with {vms} VMs: their leader is busy for {with:?} of each second, for {without:?} if no leases are renewed; {entries} entries came to its log in a minute"
        );
    }
}
