//! Pins the JSON that version 0.6.0 sends and accepts. See `compat/README.md`.

use super::*;
use crate::control::Request;

const CONFIG: &str = include_str!("../../../../compat/b61f664f/vmm-config.json");
const ADD_DISK: &str = include_str!("../../../../compat/b61f664f/vmm-add-disk.json");
const ADD_NIC: &str = include_str!("../../../../compat/b61f664f/vmm-add-nic.json");

fn parse(text: &str) -> Value {
    serde_json::from_str(text).unwrap()
}

fn read(value: &Value) -> serde_json::Result<VmmConfig> {
    read_config(value.to_string().as_bytes())
}

fn written(config: &VmmConfig) -> Value {
    serde_json::from_slice(&write_config(config).unwrap()).unwrap()
}

#[test]
fn an_inventory_with_every_option_is_read_and_written_unchanged() {
    let config = read(&parse(CONFIG)).unwrap();
    assert_eq!((config.cores_per_socket, config.scratch_mib), (2, 64));
    assert_eq!(config.disks[0].identity.vendor, "VMware");
    assert!(config.nics[0].disconnected && !config.nics[1].disconnected);
    assert_eq!(written(&config), parse(CONFIG));
    assert_eq!(read(&json!(config)).unwrap(), config);
}

#[test]
fn an_inventory_without_options_has_no_member_for_them() {
    let mut plain = parse(CONFIG);
    plain.as_object_mut().unwrap().remove("options");
    assert_eq!(written(&read(&plain).unwrap()), plain);
}

#[test]
fn unknown_options_and_devices_are_refused() {
    for (place, name, value) in [
        ("/options", "unknown", json!(1)),
        ("/options/devices", "nic.root", json!({"acpi_index": 1})),
        ("/options/devices", "nic.lan", json!([])),
        ("/options/devices/nic.lan", "unknown", json!(1)),
        ("/options/devices/disk.root", "disconnected", json!(true)),
    ] {
        let mut inventory = parse(CONFIG);
        inventory.pointer_mut(place).unwrap()[name] = value;
        assert!(read(&inventory).is_err(), "{place}/{name}");
    }
}

#[test]
fn only_a_hot_add_with_options_is_wrapped() {
    let recorded = parse(CONFIG);
    let config = read(&recorded).unwrap();
    let disk = |index: usize| Operation::AddDisk(config.disks[index].clone());
    let nic = |index: usize| Operation::AddNic(config.nics[index].clone());
    let plain = |name: &str, list: &str| json!({"id": 7, "op": {name: recorded[list][1]}});
    for (op, line) in [
        (disk(0), parse(ADD_DISK)),
        (nic(0), parse(ADD_NIC)),
        (disk(1), plain("add_disk", "disks")),
        (nic(1), plain("add_nic", "nics")),
    ] {
        let request = Request { id: 7, op };
        assert_eq!(json!(request), line);
        assert_eq!(from_value::<Request>(line).unwrap(), request);
    }
}
