//! BIOS firmware and SATA disks.

use api::vms::{Firmware, VmUpdate};
use hostd_state::apply::level::needs;
use hostd_state::{Command, Meta};
use serde_json::{Value, json};

use crate::common::*;

fn set(fields: Value) -> Command {
    update(WEB, serde_json::from_value::<VmUpdate>(fields).unwrap())
}

#[test]
fn bios_and_sata_wait_for_all_hosts_to_support_them() {
    let sata = json!({"disks": [{"volume": "root", "bus": "sata"}]});
    for fields in [json!({"firmware": "bios"}), sata] {
        assert_eq!(needs(&Meta::default(), &set(fields)), Some(3));
    }
}

#[test]
fn a_bios_vm_rejects_what_only_uefi_supports() {
    let mut world = World::with_web();
    world.ok(raise());
    let refused = world.refused(set(json!({"firmware": "bios"})));
    assert!(refused.contains("direct kernel boot"), "{refused}");
    world.ok(set(json!({"firmware": "bios", "boot": {"firmware": {}}})));
    assert_eq!(world.vm(WEB).firmware, Firmware::Bios);
    assert!(!world.vm(WEB).uses_uefi());
    let nic = json!({"network": "lan", "mac": "52:54:00:00:00:01"});
    world.ok(set(json!({"nics": [nic]})));
    let boot = |options| json!({"boot": {"firmware": options}});
    for (fields, feature) in [
        (boot(json!({"secure_boot": true})), "Secure Boot"),
        (boot(json!({"order": [{"nic": 0}]})), "network boot"),
        (json!({"graphics": "virtio"}), "virtio graphics"),
    ] {
        let refused = world.refused(set(fields));
        let expected = format!("invalid: VM `web` cannot use {feature} with BIOS firmware");
        assert!(refused.starts_with(&expected), "{refused}");
    }
}

#[test]
fn only_the_fourth_machine_type_gets_the_newest_uefi_code() {
    use hostd_state::rules::vms::uefi_code::UefiCode;

    let mut world = World::with_web();
    world.ok(raise());
    world.volume(ROOT, "root");
    for (machine, bus, expected) in [
        ("q35-lqx-3", "virtio", UefiCode::Stock),
        ("q35-lqx-3", "pvscsi", UefiCode::Pvscsi),
        ("q35-lqx-4", "virtio", UefiCode::Lqx4),
        ("q35-lqx-4", "pvscsi", UefiCode::Lqx4),
    ] {
        let disks = json!([{"volume": "root", "bus": bus}]);
        world.ok(patch(WEB, json!({"machine": machine, "disks": disks})));
        assert_eq!(UefiCode::of(world.vm(WEB), &world.state), expected);
    }
}
