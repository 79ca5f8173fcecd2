//! An IP address has one owner on its network.

use std::net::Ipv4Addr;

use api::network_services::Reservation;
use hostd_state::apply::snapshot;
use hostd_state::transitions::networks::services::ServiceChange;
use serde_json::{Value, from_value, json};

use super::*;

/// The DHCP server of 0.4.0 hashes all of these to host number [`HASH`] of a /24.
const TWINS: [&str; 4] = [
    "02:00:00:09:00:b3",
    "02:00:00:09:01:e1",
    "02:00:00:09:02:01",
    "02:00:00:09:02:df",
];
const HASH: u8 = 100;
const OTHERS: [VmId; 2] = [VmId(Uuid::from_u128(70)), VmId(Uuid::from_u128(71))];

fn cluster(level: u32) -> World {
    let mut world = three::world();
    world.ok(Command::LevelRaise { level });
    world
}

/// Creates the VM that has NIC `index` of [`TWINS`].
fn add(world: &mut World, index: usize, host: &str) {
    let disks: [&[&str]; 4] = [&["data"], &[], &["root"], &[]];
    let spec = VmCreate {
        host: Some(by_name(host)),
        nics: vec![nic_with("lan", TWINS[index])],
        ..three::on_disks(["web", "db", "third", "fourth"][index], disks[index])
    };
    world.ok(create([WEB, DB, OTHERS[0], OTHERS[1]][index], spec));
}

fn delete(world: &mut World, vm: VmId) {
    let delete = world.vm_delete(vm);
    world.ok(delete);
    world.ok(Command::VmRemoved { vm });
}

/// The host numbers of those [`TWINS`] that have an address.
fn numbers(world: &World) -> Vec<u8> {
    let all = TWINS
        .iter()
        .filter_map(|it| world.state.assigned_address(it));
    all.map(|it| it.octets()[3]).collect()
}

fn service(change: ServiceChange) -> Command {
    let network = LAN;
    Command::NetworkServiceChange { network, change }
}

fn reserve(mac: &str, number: u8) -> Command {
    let (mac, address) = (mac.to_owned(), Ipv4Addr::new(10, 77, 0, number));
    service(ServiceChange::AddReservation(Reservation { mac, address }))
}

fn set_static(vm: VmId, subnet: u8, number: u8) -> Command {
    let config = statics(&[&format!("10.{subnet}.0.{number}/24")]).map(|it| *it);
    Command::VmCloudInitSet { vm, config }
}

fn command(value: Value) -> Command {
    from_value(value).unwrap()
}

#[test]
fn leases_survive_the_new_level_and_the_deletion_of_a_neighbor() {
    let mut world = cluster(5);
    world.ok(reserve(MACS[0], HASH + 1));
    for (index, host) in ["alpha", "alpha", "beta"].into_iter().enumerate() {
        add(&mut world, index, host);
    }
    assert!(numbers(&world).is_empty());
    world.ok(raise());
    assert_eq!(numbers(&world), [HASH, HASH + 2, HASH]);

    // Two hosts had leased the same address. The VM that joins the other gives way.
    let spec = from_value(json!({"host": "alpha"})).unwrap();
    let (vm, host) = (OTHERS[0], HOST);
    world.ok(Command::VmMove { vm, host, spec });
    assert_eq!(world.vm(vm).host, HOST);
    assert_eq!(numbers(&world), [HASH, HASH + 2, HASH + 3]);

    let address = Ipv4Addr::new(10, 77, 0, HASH);
    let forward = json!({"name": "ssh", "protocol": "tcp", "host_port": 2222, "address": address, "port": 22});
    let edit = |update: Value| {
        command(json!({"command": "edit", "change": {"network": {"id": LAN, "update": update}}}))
    };
    world.ok(edit(json!({"options": {"nat": true}})));
    world.ok(service(ServiceChange::AddForward(
        from_value(forward).unwrap(),
    )));
    delete(&mut world, WEB);
    add(&mut world, 3, "gamma");
    world.ok(raise());
    let kind = |dhcp: bool| json!({"kind": {"isolated": {"subnet": "10.77.0.0/23", "dhcp": dhcp}}});
    world.ok(edit(kind(true)));
    assert_eq!(numbers(&world), [HASH + 2, HASH + 3, HASH + 4]);
    world.ok(edit(kind(false)));
    assert!(numbers(&world).is_empty());
}

#[test]
fn leases_reservations_static_and_declared_addresses_exclude_each_other() {
    for level in [5, 6] {
        for (taken, owner) in [
            (set_static(DB, 77, HASH), "VM `web`"),
            (set_static(DB, 77, 8), "a DHCP reservation"),
            (set_static(DB, 77, 9), "VM `web`"),
            (reserve(TWINS[1], HASH), "VM `web`"),
            (reserve(TWINS[0], 7), "VM `db`"),
        ] {
            let mut world = cluster(level);
            add(&mut world, 0, "alpha");
            add(&mut world, 1, "alpha");
            world.ok(set_static(DB, 77, 7));
            world.ok(reserve(MACS[0], 8));
            let declare = json!({"vm": WEB, "mac": TWINS[0], "spec": {"addresses": ["10.77.0.9"]}});
            world.ok(command(
                json!({"command": "sdn", "change": {"nic_security": declare}}),
            ));
            run(&mut world);
            let refusal = world.apply(taken).err();
            let names_owner = refusal.map(|it| it.message.starts_with(owner));
            assert_eq!(names_owner, (level == 6).then_some(true), "{owner}");
        }
    }
}

#[test]
fn a_reservation_takes_the_lease_of_a_stopped_vm_and_can_be_handed_over() {
    let mut world = cluster(6);
    add(&mut world, 0, "alpha");
    add(&mut world, 1, "alpha");
    world.ok(reserve(TWINS[1], HASH));
    assert_eq!(numbers(&world), [HASH + 2, HASH]);
    run(&mut world);
    world.ok(reserve(TWINS[0], 9));
    for mac in &TWINS[..2] {
        world.ok(service(ServiceChange::RemoveReservation((*mac).to_owned())));
    }
    world.ok(reserve(TWINS[1], 9));
    assert_eq!(numbers(&world), [HASH + 1, 9]);
}

#[test]
fn a_restore_returns_a_lease() {
    let mut world = cluster(6);
    add(&mut world, 1, "alpha");
    add(&mut world, 0, "alpha");
    restore::back_up(&mut world);
    delete(&mut world, DB);
    world.ok(set_static(WEB, 77, 9));
    assert_eq!(numbers(&world), [9]);
    restore::restore(&mut world, restore::in_place());
    assert_eq!(numbers(&world), [HASH + 1]);
    delete(&mut world, WEB);
    restore::restore(&mut world, restore::as_copy(true));
    assert_eq!(world.vm(restore::COPY).nics[0].mac, TWINS[0]);
    assert_eq!(numbers(&world), [HASH + 1]);
}

/// `web` runs with a security group on the network `app`, which `spec` describes.
fn filtered(level: u32, spec: Value, addresses: &[&str]) -> World {
    let mut world = cluster(level);
    let (network, task, spec) = (BACK, world.task(), from_value(spec).unwrap());
    world.ok(Command::NetworkCreate {
        network,
        task,
        spec,
    });
    let (host, report) = (Some(HOST), Report::Ready);
    world.ok(Command::NetworkObserved {
        network,
        host,
        report,
    });
    let group = json!({"id": Uuid::from_u128(72), "spec": {"name": "open", "rules": []}});
    world.ok(command(
        json!({"command": "sdn", "change": {"group_create": group}}),
    ));
    let nics = json!([{"network": "app", "mac": TWINS[0], "security": {"groups": ["open"]}}]);
    let spec = VmCreate {
        nics: from_value(nics).unwrap(),
        cloud_init: statics(addresses),
        ..three::on_disks("web", &["data"])
    };
    three::runs(&mut world, WEB, spec);
    world
}

fn permitted(world: &World) -> Vec<String> {
    let prefixes = world.state.declared_prefixes(&world.vm(WEB).nics[0]);
    prefixes.iter().map(|it| it.addr().to_string()).collect()
}

fn reboot(world: &mut World) {
    let reboot = world.reboot(WEB);
    world.ok(reboot);
    report(world, died());
    assert_eq!(world.vm(WEB).phase, VmPhase::Starting);
}

#[test]
fn a_new_static_address_replaces_the_old_one_at_the_next_boot() {
    let kind = json!({"isolated": {"subnet": "10.1.0.0/24", "dhcp": true}});
    let overlay = json!({"name": "app", "kind": kind, "options": {"overlay": true}});
    let [mut old, mut world] = [5, 6].map(|level| {
        let mut world = filtered(level, overlay.clone(), &["10.1.0.5/24"]);
        world.ok(set_static(WEB, 1, 6));
        world.ok(set_static(WEB, 1, 7));
        world
    });
    assert_eq!(permitted(&old), ["10.1.0.7"]);
    reboot(&mut old);
    assert_eq!(numbers(&old), [5]);

    let suspend = world.suspend(WEB);
    world.ok(suspend);
    report(&mut world, VmReport::Ended(VmExit::Suspended));
    world.state = snapshot::decode(&snapshot::encode(&world.state).unwrap()).unwrap();
    run(&mut world);
    assert_eq!(permitted(&world), ["10.1.0.7", "10.1.0.5"]);
    assert_eq!(numbers(&world), [5]);
    let successor = VmCreate {
        nics: vec![nic_with("app", TWINS[1])],
        cloud_init: statics(&["10.1.0.5/24"]),
        ..three::on_disks("db", &[])
    };
    assert!(
        world
            .refused(create(DB, successor.clone()))
            .contains("VM `web`")
    );
    reboot(&mut world);
    world.ok(create(DB, successor));
    assert_eq!(permitted(&world), ["10.1.0.7"]);
    assert_eq!(numbers(&world), [7, 5]);
}

#[test]
fn a_first_static_address_does_not_pin_a_guest_whose_address_is_unknown() {
    let kind = json!({"isolated": {"subnet": "10.1.0.0/24", "dhcp": false}});
    let mut world = filtered(6, json!({"name": "app", "kind": kind}), &[]);
    world.ok(set_static(WEB, 1, 7));
    assert!(permitted(&world).is_empty());
    reboot(&mut world);
    assert_eq!(permitted(&world), ["10.1.0.7"]);
}
