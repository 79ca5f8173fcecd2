//! A deleted VM blocks nothing, and its restore resolves whatever has changed.

use super::*;

const MAC: &str = "52:54:00:00:06:00";
const GROUP: Uuid = Uuid::from_u128(75);

fn command(value: Value) -> Command {
    from_value(value).unwrap()
}

fn sdn(change: Value) -> Command {
    command(json!({"command": "sdn", "change": change}))
}

pub(super) fn create_network(world: &mut World, text: &str) -> NetworkId {
    let id = NetworkId(world.task().0);
    let create = world.network_create(id, text, "10.77.0.0/24");
    world.ok(create);
    id
}

pub(super) fn delete_lan(world: &mut World) {
    let (network, task) = (LAN, world.task());
    world.ok(Command::NetworkDelete { network, task });
    for host in [HOST, three::BETA, three::GAMMA].map(Some) {
        world.ok(Command::NetworkRemoved { network, host });
    }
}

fn spec(text: &str, fields: Value) -> VmCreate {
    let mut spec = serde_json::to_value(three::on_disks(text, &[])).unwrap();
    (spec.as_object_mut().unwrap()).extend(fields.as_object().unwrap().clone());
    from_value(spec).unwrap()
}

fn with_static_address() -> Value {
    json!({"nics": [{"network": "lan"}], "cloud_init": {"interfaces": [{"address": "10.77.0.50/24"}]}})
}

#[test]
fn a_restored_vm_equals_the_deleted_one() {
    let mut spec = spec(
        "web",
        json!({
            "nics": [{"network": "lan"}, {"network": "lan"}],
            "disks": [{"volume": "root"}],
            "cloud_init": {"interfaces": [{}, {"address": "10.77.0.50/24"}]},
            "pci_slots": {"nic0": 20, "nic1": 19},
            "affinity": {"apart": "tier"},
            "autostart": true,
        }),
    );
    spec.boot = BootSpec::Firmware {
        order: vec![BootDevice::Nic(1), BootDevice::Disk(0)],
        secure_boot: false,
    };
    let world = &mut world_with(spec);
    let (before, address) = (timeless(world.vm(WEB)), world.state.assigned_address(MAC));
    assert!(address.is_some());
    delete(world, Vm, WEB.0);
    assert_eq!(
        world
            .state
            .network_view(world.state.network(LAN).unwrap())
            .nics,
        0
    );
    assert_eq!(restore(world, WEB.0), "");
    assert_eq!(timeless(world.vm(WEB)), before);
    assert_eq!(world.state.assigned_address(MAC), address);
}

#[test]
fn a_missing_network_needs_a_choice() {
    let world = &mut world_with(spec("web", with_static_address()));
    delete(world, Vm, WEB.0);
    delete_lan(world);
    expect![
        "not_ready: network `lan` of NIC 0 is gone | choose another with `--network`, or remove the NIC with `--drop-nics`"
    ]
    .assert_eq(&world.refused(restoration(WEB.0, json!({}))));
    let other = create_network(world, "other");
    let state = world.state.clone();
    assert_eq!(
        restore_with(world, WEB.0, json!({"network": "other"})),
        "network `lan` of NIC 0 is gone, so the NIC is on network `other`"
    );
    assert_eq!(world.vm(WEB).nics[0].network, other);

    world.state = state;
    restore_with(world, WEB.0, json!({"drop_nics": true}));
    assert!(world.vm(WEB).nics.is_empty());
    assert!(
        world
            .vm(WEB)
            .cloud_init_status()
            .unwrap()
            .interfaces
            .is_empty()
    );
}

#[test]
fn a_nic_that_has_lost_its_firewall_returns_disconnected() {
    let world = &mut world();
    let group =
        |id| sdn(json!({"group_create": {"id": id, "spec": {"name": "http", "rules": []}}}));
    world.ok(group(GROUP));
    let nics = json!([{"network": "lan", "mac": MAC, "security": {"groups": ["http"]}}]);
    world.ok(patch(WEB, json!({"nics": nics})));
    delete(world, Vm, WEB.0);
    world.ok(sdn(json!({"group_delete": {"id": GROUP}})));
    let state = world.state.clone();
    assert_eq!(
        restore(world, WEB.0),
        "security group `http` is gone, so NIC 0 is disconnected"
    );
    assert!(world.vm(WEB).nics[0].disconnected);

    world.state = state;
    world.ok(group(OTHER.0));
    restore(world, WEB.0);
    let nic = &world.vm(WEB).nics[0];
    assert!(!nic.disconnected && nic.security.groups == [SecurityGroupId(OTHER.0)]);
}

#[test]
fn a_taken_identity_is_not_duplicated() {
    let world = &mut world_with(spec("web", with_static_address()));
    let slots = world.vm(WEB).named_pci_slots();
    delete(world, Vm, WEB.0);
    let mut twin = spec("db", with_static_address());
    (twin.uuid, twin.nics[0].mac) = (Some(WEB.0), Some(MAC.to_owned()));
    world.ok(create(DB, twin));
    expect![[r#"
        MAC address 52:54:00:00:06:00 is taken, so NIC 0 has a new one
        VM `db` already has the address 10.77.0.50, so NIC 0 is disconnected
        SMBIOS UUID 00000000-0000-0000-0000-000000000006 is taken, so the VM has a new one
        the VM no longer has the address 10.77.0.50"#]]
    .assert_eq(&restore(world, WEB.0));
    let vm = world.vm(WEB);
    assert!(vm.nics[0].disconnected && vm.nics[0].mac != MAC && vm.uuid() != WEB.0);
    assert_eq!(vm.named_pci_slots(), slots);
}

#[test]
fn a_new_nic_is_not_assigned_the_address_of_a_deleted_vm() {
    let fields = json!({"nics": [{"network": "lan", "mac": MAC}]});
    let world = &mut world_with(spec("web", fields.clone()));
    let address = world.state.assigned_address(MAC).unwrap();
    delete(world, Vm, WEB.0);
    // The same MAC address would otherwise get the same lease.
    world.ok(create(DB, spec("db", fields)));
    assert_ne!(world.state.assigned_address(MAC).unwrap(), address);
}

#[test]
fn a_taken_pci_device_is_detached() {
    let world = &mut world();
    let device = json!({"address": "0000:00:03.0", "id": "8086:10d3", "kind": "NIC", "group": 3});
    world.ok(command(
        json!({"command": "host_pci", "host": HOST, "devices": [device]}),
    ));
    let passthrough = json!({"passthrough": ["0000:00:03.0"]});
    world.ok(patch(WEB, passthrough.clone()));
    delete(world, Vm, WEB.0);
    // The VM's owner gets back what an administrator has given it.
    let mut meta = Meta::host(world.at);
    (meta.by, meta.restrictions.no_host_resources) = (Some(ANNA), true);
    world
        .apply_with(meta, restoration(WEB.0, json!({})))
        .unwrap();
    assert_eq!(world.vm(WEB).passthrough.len(), 1);

    delete(world, Vm, WEB.0);
    world.ok(create(DB, spec("db", passthrough)));
    assert!(restore(world, WEB.0).contains("PCI devices"));
    assert!(world.vm(WEB).passthrough.is_empty());
}

#[test]
fn the_start_order_returns_in_any_order_of_deletions_and_restores() {
    for deleted in [[WEB, DB], [DB, WEB]] {
        for restored in [[WEB, DB], [DB, WEB]] {
            let world = &mut world();
            world.ok(create(DB, spec("db", json!({"start_after": ["web"]}))));
            deleted.iter().for_each(|it| delete(world, Vm, it.0));
            restored.iter().for_each(|it| drop(restore(world, it.0)));
            assert_eq!(world.vm(DB).start_after, [WEB]);
        }
    }
}

#[test]
fn a_floating_ip_returns_unless_it_is_taken() {
    let world = &mut world();
    let overlay = json!({"name": "vpc", "kind": {"isolated": {"subnet": "10.9.0.0/24"}}, "options": {"overlay": true}});
    let uplink = json!({"name": "wan", "kind": {"uplink": {"uplink": "eth0"}}});
    for spec in [overlay, uplink] {
        let task = world.task();
        world.ok(command(
            json!({"command": "network_create", "network": task, "task": task, "spec": spec}),
        ));
    }
    let gateway =
        json!({"network": "wan", "address": "198.51.100.2/24", "next_hop": "198.51.100.1"});
    let router = json!({"name": "edge", "networks": ["vpc"], "gateway": gateway});
    world.ok(sdn(json!({"router_create": {"id": GROUP, "spec": router}})));
    world.ok(patch(
        WEB,
        json!({"nics": [{"network": "vpc", "mac": MAC}]}),
    ));
    let floating = json!({"address": "198.51.100.9", "router": "edge", "mac": MAC});
    world.ok(sdn(json!({"floating_ip_create": {"spec": floating}})));
    let owner = |world: &World| world.state.floating_ips().values().next().unwrap().vm;
    delete(world, Vm, WEB.0);
    assert_eq!(owner(world), None);
    assert_eq!(restore(world, WEB.0), "");
    assert_eq!(owner(world), Some(WEB));

    delete(world, Vm, WEB.0);
    world.ok(create(
        DB,
        spec("db", json!({"nics": [{"network": "vpc"}]})),
    ));
    let assignment = json!({"address": "198.51.100.9", "mac": world.vm(DB).nics[0].mac});
    world.ok(sdn(json!({"floating_ip_assign": assignment})));
    assert_eq!(
        restore(world, WEB.0),
        "floating IP 198.51.100.9 is taken or gone"
    );
    assert_eq!(owner(world), Some(DB));
}
