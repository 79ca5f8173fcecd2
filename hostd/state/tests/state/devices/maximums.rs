//! The largest VMs, and the PCI addresses of their devices.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::*;

fn set(fields: Value) -> Command {
    update(WEB, serde_json::from_value(fields).unwrap())
}

fn devices(world: &World) -> Vec<VmPciDevice> {
    world.state.vm_view(world.vm(WEB)).pci_devices
}

#[test]
fn a_vm_grows_to_the_maximums_once_all_hosts_have_them_and_no_device_moves() {
    for (bus, new_devices) in [("scsi", 59), ("pvscsi", 1)] {
        let mut world = world(4);
        let mut disks = vec![json!({"volume": "data"})];
        for number in 1..60 {
            let name = format!("v{number}");
            let volume = VolumeId(Uuid::from_u128(7000 + number));
            let mut create = world.volume_create(volume, &name, 64);
            if let Command::VolumeCreate { spec, .. } = &mut create {
                spec.host = Some(by_name("alpha"));
            }
            world.ok(create);
            let report = Report::Ready;
            world.ok(Command::VolumeObserved { volume, report });
            disks.push(json!({"volume": name, "bus": bus}));
        }
        let shared = set(json!({"pci_slots": {"disk0": 33}}));
        assert!(world.refused(shared).contains("cannot be in PCI slot 33"));
        let changes = [
            json!({"disks": disks}),
            json!({"vcpus_max": 128}),
            json!({"vcpus": 128}),
        ];
        for change in changes.clone() {
            assert!(world.refused(set(change)).starts_with("invalid"));
        }
        let before = devices(&world);
        world.ok(raise());
        for change in changes {
            world.ok(set(change));
        }
        plug(&mut world, add_nic(MACS[2]));

        let after = devices(&world);
        assert!(
            before
                .iter()
                .all(|it| after.contains(it) || it.device == "cloud-init")
        );
        let distinct: BTreeSet<_> = after.iter().map(|it| &it.address).collect();
        assert_eq!(distinct.len(), before.len() + new_devices + 1);
        let disks = after.iter().filter(|it| it.device.starts_with("disk"));
        assert!(disks.map(|it| &it.address).is_sorted());
        for nic in after.iter().filter(|it| it.device.starts_with("nic")) {
            let functions = after.iter().filter(|it| it.slot % 32 == nic.slot);
            assert_eq!(functions.count(), 1, "{}", nic.device);
        }
        let refusal = world.refused(set(json!({"disks": vec![json!({"volume": "data"}); 61]})));
        assert!(refusal.contains("at most 60 disks"), "{refusal}");
    }
}

#[test]
fn further_hot_plug_slots_get_the_last_buses() {
    let mut world = world(5);
    world.ok(set(
        json!({"boot": {"firmware": {}}, "pci_slots": {"nic0": 30}}),
    ));
    let last = json!({"pci_slots": {"nic1": 158}});
    assert!(
        world
            .refused(set(last.clone()))
            .contains("cannot be in PCI slot")
    );
    let before = devices(&world);
    world.ok(set(json!({"hotplug_slots": 8})));
    assert_eq!(devices(&world), before);
    assert_eq!(
        world.vm(WEB).hotplug_ports(),
        [30, 29, 28, 27, 62, 94, 126, 158]
    );
    world.ok(set(last));
    assert_eq!(
        layout(&world, WEB),
        "disk0=00:01.0 nic0=04:00.0 nic1=08:00.0"
    );
}
