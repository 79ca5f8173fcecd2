//! A host behind a slow line.

use std::time::Duration;

use api::hosts::Inventory;
use hostd_state::Command;

use super::host::Manner;
use super::world::World;

/// What it has missed would take a single message many times as long as Raft waits for an answer.
#[test]
fn a_host_behind_a_slow_line_gets_all_that_it_has_missed() {
    let manner = Manner {
        heartbeat: Duration::from_millis(250),
        election: Duration::from_secs(1),
        lease: Duration::from_secs(10),
        keep: false,
    };
    let mut world = World::with(1, manner);
    world.form(3).unwrap();
    world.cut_off(2);
    let founder = world.hosts[0].id;
    let long = |number: usize| Command::HostRegister {
        host: founder,
        name: "host-1".parse().unwrap(),
        version: format!("{number}{}", "x".repeat(20_000)),
        inventory: Inventory::default(),
        fingerprint: String::new(),
    };
    let missed = (0..40).map(long).collect();
    world.tell(missed, "much is agreed on without it").unwrap();
    world.mend();
    world.narrow(2, 500);
    let revision = |world: &World, host: usize| {
        let cluster = world.hosts[host].cluster();
        cluster.map(|it| it.read(|state| state.revision()))
    };
    let whole = revision(&world, 0);
    let has_all = |world: &mut World| revision(world, 2) >= whole;
    world.until(15_000, "it has all of it", has_all).unwrap();
}
