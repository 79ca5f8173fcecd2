//! Validation of VLANs, MTUs, subnets and network services.

use api::appliances::VmImport;
use api::ids::{NetworkId, PoolId, ProjectId, VmId};
use api::projects::ObjectKind;
use hostd_state::records::access::{ObjectId, Restrictions};
use hostd_state::records::vms::changes::VmChange;
use hostd_state::transitions::projects::ProjectChange;
use hostd_state::transitions::sdn::SdnChange;
use hostd_state::{Command, Meta};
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

/// The host is untagged on `lan` and in VLAN 30, and has resolved the server of the pool `nas`.
fn report_lan(world: &mut World) {
    let lan = json!({
        "untagged": ["lan"], "vlans": [30], "gateways": ["192.0.2.1"],
        "resolved": {"nas": ["192.0.2.50"], "former": ["192.0.2.51"]},
    });
    let uplinks = ["lan", "dmz"].map(|name| json!({"name": name, "mtu": 1500}));
    let report = json!({"uplinks": uplinks, "addresses": ["192.0.2.7/24"], "lan": lan});
    world.ok(Command::HostNetworkObserved {
        host: HOST,
        report: from_value(report).unwrap(),
    });
}

fn add_network(world: &mut World, kind: Value, options: Value) -> NetworkId {
    let id = NetworkId::mint();
    let command = network(world, id, kind, options);
    world.ok(command);
    id
}

fn vm_on(vm: VmId, text: &str, networks: &[NetworkId]) -> Command {
    let mut spec = vm_spec(text, 64);
    spec.host = Some(by_name("alpha"));
    spec.nics = Vec::from_iter(
        networks
            .iter()
            .map(|it| from_value(json!({"network": it})).unwrap()),
    );
    create(vm, spec)
}

fn share(world: &mut World, network: NetworkId) {
    let (kind, id) = (ObjectKind::Network, network.0);
    let (object, shared) = (ObjectId { kind, id }, true);
    let change = ProjectChange::Share { object, shared };
    world.ok(Command::Project { change });
}

#[test]
fn a_network_that_shares_a_segment_with_a_host_is_a_management_network() {
    let mut world = world();
    report_lan(&mut world);
    for (kind, options, expected) in [
        (uplink("lan"), json!({}), true),
        (uplink("lan"), json!({"trunk": ["untagged", "20"]}), true),
        (uplink("lan"), json!({"vlan": 20}), false),
        (uplink("lan"), json!({"trunk": ["20-29"]}), false),
        (uplink("dmz"), json!({}), false),
        (uplink("dmz"), json!({"vlan": 30}), true),
        (uplink("dmz"), json!({"trunk": ["all"]}), true),
        (subnet("10.9.0.0/24"), json!({"nat": true}), false),
    ] {
        let id = add_network(&mut world, kind, options);
        let network = world.state.network(id).unwrap();
        let is_management = world.state.is_management_network(network);
        assert_eq!(is_management, expected, "{network:?}");
    }
}

#[test]
fn the_servers_are_the_gateways_and_the_storage_in_use() {
    let mut world = three::world();
    world.ok(raise());
    report_lan(&mut world);
    let iscsi = json!({
        "portal": "192.0.2.60", "portals": ["[2001:db8::6]:3261"],
        "target": "iqn.2026-01.org.example:vms",
    });
    let spec = from_value(json!({"name": "san", "kind": {"iscsi": iscsi}})).unwrap();
    let (pool, task) = (PoolId::mint(), world.task());
    world.ok(Command::PoolCreate { pool, task, spec });
    let servers = world.state.servers();
    assert_eq!(
        format!("{:?}", servers.addresses),
        "{192.0.2.1, 192.0.2.50, 192.0.2.60, 2001:db8::6}"
    );
    assert_eq!(
        format!("{:?}", servers.storage),
        "{(192.0.2.50, 2049), (192.0.2.60, 3260), (2001:db8::6, 3261)}"
    );
}

#[test]
fn an_older_nic_is_exposed_until_its_anti_spoofing_is_confirmed() {
    let mut world = World::furnished();
    world.ok(Command::LevelRaise { level: 7 });
    let office = add_network(&mut world, uplink("lan"), json!({}));
    world.ok(vm_on(WEB, "web", &[office]));
    world.ok(raise());
    report_lan(&mut world);
    world.ok(vm_on(DB, "db", &[office]));
    let is_exposed = |world: &World, vm| world.state.storage_exposure(world.vm(vm)).is_some();
    assert!(is_exposed(&world, WEB) && !is_exposed(&world, DB));
    let declared = json!({"addresses": ["192.0.2.20"]});
    for (vm, spec, expected) in [
        (WEB, declared.clone(), true),
        (WEB, declared, false),
        (DB, json!({"anti_spoofing": false}), true),
        (DB, json!({}), false),
    ] {
        let mac = world.vm(vm).nics[0].mac.clone();
        let spec = from_value(spec).unwrap();
        let change = SdnChange::NicSecurity { vm, mac, spec };
        world.ok(Command::Sdn { change });
        assert_eq!(is_exposed(&world, vm), expected);
    }
}

#[test]
fn a_member_of_a_project_cannot_declare_the_gateway_through_cloud_init() {
    let mut world = world();
    report_lan(&mut world);
    let office = add_network(&mut world, uplink("lan"), json!({}));
    share(&mut world, office);
    let id = ProjectId::mint();
    let spec = from_value(json!({"name": "shop"})).unwrap();
    let change = ProjectChange::Create { id, spec };
    world.ok(Command::Project { change });
    for (address, is_allowed) in [("192.0.2.1", false), ("192.0.2.20", true)] {
        let mut spec = vm_spec("db", 64);
        spec.boot = three::on_disks("db", &[]).boot;
        let security = json!({"addresses": [address]});
        let nics = json!([{"network": office, "mac": "52:4c:51:00:00:01", "security": security}]);
        spec.nics = from_value(nics).unwrap();
        let interface = json!({"address": format!("{address}/24")});
        spec.cloud_init = from_value(json!({"interfaces": [interface]})).unwrap();
        let meta = Meta {
            project: Some(id),
            restrictions: Restrictions {
                no_host_resources: true,
                ..Restrictions::default()
            },
            ..Meta::host(world.at)
        };
        let refusal = world.apply_with(meta, create(DB, spec)).err();
        let expected = (!is_allowed).then_some(api::ErrorCode::Forbidden);
        assert_eq!(refusal.map(|it| it.code), expected);
    }
}

#[test]
fn vms_that_a_host_local_network_cannot_connect_are_misplaced() {
    for (host, apart, is_split) in [
        ("alpha", None, false),
        ("beta", None, true),
        ("beta", Some("pair"), false),
    ] {
        let mut world = three::world();
        world.ok(raise());
        let spec = |text, host| {
            let mut spec = three::on_disks(text, &[]);
            (spec.host, spec.nics) = (Some(by_name(host)), vec![nic("lan")]);
            spec.affinity.apart = apart.map(name);
            spec
        };
        three::runs(&mut world, WEB, spec("web", "alpha"));
        world.ok(create(DB, spec("db", host)));
        let cause =
            "host `beta`: network `lan` does not span hosts, so VM `web` is unreachable on it";
        let misplaced = world.state.misplaced(world.vm(DB));
        assert_eq!(misplaced.as_deref(), is_split.then_some(cause));
        // A VM that does not run is not missed.
        assert_eq!(world.state.misplaced(world.vm(WEB)), None);
    }
}

#[test]
fn an_import_onto_a_shared_network_needs_a_choice_of_anti_spoofing() {
    let mut world = world();
    let resolve = |world: &World, choice: Option<bool>| {
        let (state, network) = (&world.state, json!({"VM Network": "lan"}));
        let request = json!({"name": "new", "networks": network, "anti_spoofing": choice});
        let mut import: VmImport = from_value(request).unwrap();
        let result = state.import_defaults(ProjectId::DEFAULT, &mut import);
        let result = result
            .map(|()| import.anti_spoofing)
            .map_err(|it| it.message);
        let mut plan = from_value(json!({
            "name": "wave", "source": "vcenter", "selection": {}, "mappings": {"network": "lan"},
            "anti_spoofing": choice,
        }))
        .unwrap();
        let planned = state.plan_defaults(&mut plan).map_err(|it| it.message);
        assert_eq!(planned.map(|()| plan.anti_spoofing), result);
        result
    };
    assert_eq!(resolve(&world, None), Ok(Some(false)));
    share(&mut world, LAN);
    let refusal = "network `lan` is shared with other projects";
    assert_eq!(resolve(&world, None), Err(refusal.to_owned()));
    for choice in [Some(true), Some(false)] {
        assert_eq!(resolve(&world, choice), Ok(choice));
    }
}
