//! What hosts say of themselves, and the leader of them.

use api::FaultCode;
use api::hosts::HostPhase;
use api::ids::HostId;
use hostd_state::Command;
use hostd_state::records::hosts::Peer;
use uuid::Uuid;

use crate::common::{HOST, World};

const OTHER: HostId = HostId(Uuid::from_u128(77));

fn reachable(host: HostId, port: u16, key: &str) -> Command {
    Command::HostReachable {
        host,
        peer: Peer {
            address: ([192, 0, 2, 1], port).into(),
            key: key.to_owned(),
        },
    }
}

#[test]
fn a_silent_host_says_so_until_it_is_heard_again() {
    let mut world = World::furnished();
    let view = |world: &World| world.state.host_view(world.state.host(HOST).unwrap());
    assert_eq!(view(&world).phase, HostPhase::Up);

    let told = world.ok(Command::HostSilent { host: HOST });
    assert_eq!(told.changes.len(), 1);
    let silent = view(&world);
    assert_eq!(silent.phase, HostPhase::Silent);
    let since = silent.condition.unwrap();
    assert_eq!(since.code, FaultCode::HostSilent);
    let again = world.ok(Command::HostSilent { host: HOST });
    assert!(again.changes.is_empty());
    assert_eq!(view(&world).condition.unwrap(), since);

    world.ok(Command::HostHeard { host: HOST });
    assert_eq!(view(&world).phase, HostPhase::Up);
    assert_eq!(view(&world).condition, None);
}

#[test]
fn two_hosts_cannot_have_one_key_and_a_new_address_keeps_the_key() {
    let mut world = World::furnished();
    world.joined(OTHER, "beta");
    world.ok(reachable(HOST, 1, "a"));
    world.ok(reachable(HOST, 2, "a"));
    let refusal = world.refused(reachable(OTHER, 3, "a"));
    assert!(
        refusal.contains("`alpha` already uses this key"),
        "{refusal}"
    );
    world.ok(reachable(OTHER, 3, "b"));
    let peer = |id| world.state.host(id).unwrap().peer.clone().unwrap();
    assert_eq!(
        (peer(HOST).address.port(), peer(OTHER).address.port()),
        (2, 3)
    );
}
