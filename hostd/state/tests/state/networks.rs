//! Validation of VLANs, MTUs, subnets and network services.

use api::ids::NetworkId;
use hostd_state::Command;
use hostd_state::records::vms::changes::VmChange;
use serde_json::{Value, from_value, json};

use crate::common::*;

fn world() -> World {
    let mut world = World::with_web_running();
    world.ok(raise());
    let report = json!({"uplinks": [{"name": "lan", "mtu": 1500}], "addresses": ["192.0.2.7/24"]});
    world.ok(Command::HostNetworkObserved {
        host: HOST,
        report: from_value(report).unwrap(),
    });
    world
}

fn network(world: &mut World, network: NetworkId, kind: Value, options: Value) -> Command {
    let spec = json!({"name": format!("n{network}"), "kind": kind, "options": options});
    Command::NetworkCreate {
        network,
        task: world.task(),
        spec: from_value(spec).unwrap(),
    }
}

fn uplink(name: &str) -> Value {
    json!({"uplink": {"uplink": name}})
}

fn subnet(subnet: &str) -> Value {
    json!({"isolated": {"subnet": subnet}})
}

/// Expects a refusal with this cause, or success if `cause` is empty.
fn check(world: &mut World, command: Command, cause: &str) {
    if cause.is_empty() {
        world.ok(command);
    } else {
        let refusal = world.refused(command);
        assert!(refusal.contains(cause), "{refusal}");
    }
}

#[test]
fn networks_must_fit_the_hosts() {
    let mut world = world();
    for (kind, options, cause) in [
        (uplink("lan"), json!({"vlan": 20}), ""),
        (uplink("lan"), json!({"trunk": ["20", "30-39"]}), ""),
        (uplink("lan"), json!({}), ""),
        (uplink("lan"), json!({}), "already the uplink"),
        (uplink("lan"), json!({"trunk": ["all"]}), ""),
        (uplink("lan"), json!({"trunk": ["untagged", "20"]}), ""),
        (uplink("lan"), json!({"trunk": ["all", "1"]}), "VLAN `1`"),
        (uplink("lan"), json!({"vlan": 9, "trunk": ["all"]}), "both"),
        (uplink("lan"), json!({"vlan": 4095}), "trunk `all`"),
        (uplink("lan"), json!({"vlan": 4096}), "invalid VLAN"),
        (uplink("lan"), json!({"trunk": ["9-3"]}), "invalid VLAN"),
        (uplink("lan"), json!({"vlan": 9, "mtu": 9000}), "exceeds"),
        (uplink("lan"), json!({"nat": true}), "have no uplink"),
        (uplink("wan"), json!({}), "no host has"),
        (subnet("192.0.2.128/25"), json!({}), "192.0.2.7/24"),
        (subnet("10.9.0.0/24"), json!({"vlan": 9}), "only an uplink"),
    ] {
        let command = network(&mut world, NetworkId::mint(), kind, options);
        check(&mut world, command, cause);
    }
    let old = world.state.host_network(HOST).unwrap();
    let mut new = old.clone();
    assert!(world.state.check_host_network(old, &new).is_ok());
    new.uplinks.clear();
    assert!(world.state.check_host_network(old, &new).is_err());
}

#[test]
fn a_trunk_with_untagged_frames_needs_all_hosts() {
    let mut world = World::furnished();
    world.ok(Command::LevelRaise { level: 6 });
    for entry in ["all", "untagged"] {
        let options = json!({"trunk": [entry]});
        let command = network(&mut world, NetworkId::mint(), uplink("lan"), options);
        check(&mut world, command, "update all hosts");
    }
}

#[test]
fn services_cannot_collide() {
    let (mut world, id) = (world(), NetworkId::mint());
    let command = network(&mut world, id, subnet("10.9.0.0/24"), json!({"nat": true}));
    world.ok(command);
    let reserve = |mac, address| json!({"add_reservation": {"mac": mac, "address": address}});
    let forward = |name, port| {
        json!({"add_forward": {
            "name": name, "protocol": "udp", "host_port": port, "address": "10.9.0.9", "port": 1,
        }})
    };
    let vpn = |subnet, endpoint| {
        json!({"set_vpn": {
            "spec": {"subnet": subnet, "endpoint": endpoint},
            "default_host": HOST,
            "keys": {"private": endpoint, "public": endpoint},
        }})
    };
    let client = |name, key| json!({"add_vpn_client": {"name": name, "public_key": key}});
    for (change, cause) in [
        (reserve("02:00:00:00:00:0A", "10.9.0.9"), ""),
        (reserve("02:00:00:00:00:0a", "10.9.0.8"), "already reserved"),
        (reserve("02:00:00:00:00:0b", "10.9.0.9"), "already reserved"),
        (reserve("02:00:00:00:00:0b", "10.9.0.1"), "not a guest"),
        (vpn("10.9.0.0/16", "a:1"), "overlaps"),
        (vpn("10.8.0.0/24", "a\nb:1"), "invalid endpoint"),
        (vpn("10.8.0.0/24", "a:1"), ""),
        (client("a", "1"), ""),
        (client("b", "1"), "already in use"),
        (client("b", "2"), ""),
        (vpn("10.8.0.0/24", "b:1"), ""),
        (forward("a", 68), "used by the host"),
        (forward("a", 51820), "used by network"),
        (forward("a", 2222), ""),
        (forward("b", 2222), "used by network"),
        (json!({"remove_forward": "a"}), ""),
        (forward("b", 2222), ""),
    ] {
        let change = from_value(change).unwrap();
        check(
            &mut world,
            Command::NetworkServiceChange {
                network: id,
                change,
            },
            cause,
        );
    }
    let record = world
        .state
        .network(id)
        .unwrap()
        .services
        .vpn
        .clone()
        .unwrap();
    assert_eq!(record.private_key.0, "a:1", "reconfiguring keeps the key");
    assert_eq!(record.vpn.clients[1].address.to_string(), "10.8.0.3");
    let command = network(
        &mut world,
        NetworkId::mint(),
        subnet("10.8.0.0/25"),
        json!({}),
    );
    check(&mut world, command, "overlaps");
}

#[test]
fn a_running_nic_moves_only_to_a_ready_network_with_its_mtu() {
    let (mut world, id) = (world(), NetworkId::mint());
    let command = network(&mut world, id, subnet("10.9.0.0/24"), json!({"mtu": 9000}));
    world.ok(command);
    let mac = "02:00:00:00:00:77".to_owned();
    let mut plug = |change| Command::VmPlug {
        vm: WEB,
        task: world.task(),
        change,
    };
    let add = plug(VmChange::AddNic {
        spec: nic("lan"),
        mac: mac.clone(),
    });
    let change = plug(VmChange::MoveNic {
        mac,
        network: api::names::Ref::Id(id.0),
    });
    world.ok(add);
    check(&mut world, change.clone(), "not ready");
    world.ok(Command::NetworkObserved {
        network: id,
        host: Some(HOST),
        report: hostd_state::Report::Ready,
    });
    check(&mut world, change, "has MTU 9000");
}
