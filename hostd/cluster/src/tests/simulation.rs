//! Whole clusters in one thread, under a clock, a network and disks that are made up: the very code that ships, from
//! `Cluster::propose` to the log's transactions and the calls between hosts.
//!
//! `world` lets time pass and brings trouble, `host` is a machine with its disk and its clock, `net` what lies between
//! them. `clients` ask, `past` remembers what and when, and each oracle looks at that: `once`, `order`, `same`, `ends`. `vms` are kept on
//! all hosts, and none of them runs twice.
//! That all is well again in time is looked at by `world` itself.
//!
//! All chance comes from one seed; `chance` has what is left of it in libraries. Each seed has a process of its own, so that nothing
//! in it depends on what was there before. `LQX_SEEDS` says how many, `LQX_FIRST_SEED` from which on.

mod chance;
mod clients;
mod ends;
mod figures;
mod flood;
mod host;
mod net;
mod once;
mod order;
mod past;
mod same;
mod slow;
mod suspensions;
mod terms;
mod vms;
mod world;

use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use self::world::{Tale, World};

/// In each run of all tests: some seconds.
const SEEDS: u64 = 12;
/// The seed of the one world that this process is for.
const SEED: &str = "LQX_SEED";
/// Begins the line in which its process tells of it.
const TOLD: &str = "and so it ended: ";

fn number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}={text}")))
}

/// The whole life of a world, in this process.
fn live(seed: u64) {
    chance::fix();
    // Its dice are thrown when a thread needs the first of them.
    let living = std::thread::spawn(move || {
        let mut world = World::new(seed);
        let lived = world.live();
        println!("\n{}", world.journal());
        match lived {
            Ok(tale) => println!("{TOLD}{}", serde_json::to_string(&tale).unwrap()),
            Err(why) => println!("seed {seed}: {why}"),
        }
    });
    living.join().unwrap();
}

/// The same, in a process of its own. An error is all that was said.
fn simulate(seed: u64) -> Result<Tale, String> {
    let me = std::env::current_exe().unwrap();
    let name = "tests::simulation::a_cluster_in_trouble_forgets_nothing_and_recovers";
    let life = Command::new(me)
        .args([name, "--exact", "--nocapture"])
        .env(SEED, seed.to_string())
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&life.stdout).into_owned();
    let told = said.lines().find_map(|line| line.strip_prefix(TOLD));
    match told.map(serde_json::from_str) {
        Some(Ok(tale)) if life.status.success() => Ok(tale),
        _ => Err(said + &String::from_utf8_lossy(&life.stderr)),
    }
}

#[test]
fn a_cluster_in_trouble_forgets_nothing_and_recovers() {
    if let Some(seed) = number(SEED) {
        return live(seed);
    }
    let first = number("LQX_FIRST_SEED").unwrap_or(1);
    let count = number("LQX_SEEDS").unwrap_or(SEEDS);
    let next = AtomicU64::new(first);
    let told = Mutex::new((Tale::default(), Vec::new()));
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let some = || {
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= first + count {
                return;
            }
            let lived = simulate(seed);
            let (all, failed) = &mut *told.lock().unwrap();
            match lived {
                Ok(tale) => all.add(&tale),
                Err(said) => {
                    println!("{said}\nagain: make simulate SEEDS=1 FIRST_SEED={seed}");
                    failed.push(seed);
                }
            }
        }
    };
    std::thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(some))));
    let (all, mut failed) = told.into_inner().unwrap();
    failed.sort_unstable();
    println!(
        "simulated {count} seeds, {} failed {failed:?}: {all}",
        failed.len()
    );
    assert!(failed.is_empty(), "seeds {failed:?} failed");
}

#[test]
fn a_seed_gives_the_same_history_each_time() {
    for seed in [2, 3] {
        assert_eq!(
            simulate(seed).unwrap(),
            simulate(seed).unwrap(),
            "seed {seed}"
        );
    }
}
