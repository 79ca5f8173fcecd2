//! The columns of the table of settings agree with what the state machine does.

use api::ids::{ImageId, TemplateId, VolumeId};
use api::vms::{DISK_SETTINGS, NIC_SETTINGS, Setting, SettingChange, Transfer, VM_SETTINGS};
use hostd_state::apply::level::needs;
use hostd_state::transitions::templates::TemplateChange;
use hostd_state::{Command, Meta, VmReport};
use serde_json::{Value, from_value, json};
use uuid::Uuid;

use crate::common::*;

/// The settings that the test's host cannot provide, or that only a creation has.
const NOT_TRIED: &str =
    "host passthrough folders cpu nested_virtualization resource_pool cloud_init";

/// Each setting with a value that a plain VM does not have.
fn values() -> Value {
    let text = r#"{
        "name": "other", "memory": 512, "vcpus": 2, "disks": [{"volume": "root"}],
        "boot": {"firmware": {"secure_boot": true}}, "nics": [{"network": "lan"}],
        "on_crash": "restart", "autostart": true, "cdroms": [{}],
        "uuid": "01900000-0000-7000-8000-000000004711",
        "display": true, "graphics": "virtio", "cpu": "x86-64-v2", "os": "linux",
        "on_panic": "restart", "memory_max": 1024, "vcpus_max": 4, "numa_nodes": 1,
        "watchdog": "restart", "tpm": true, "machine": "q35-lqx-4", "firmware": "bios",
        "enroll_2023_certificates": true, "vsock": true, "dump_on_crash": true,
        "migration_downtime_ms": 250, "notes": "a note", "tags": ["red"], "usb_tablet": true,
        "rtc_offset_seconds": 3600, "slot_numbers": {"nic0": 192}, "hotplug_slots": 5,
        "io_threads": 2, "nested_virtualization": true, "memory_guarantee_percent": 80,
        "on_hang": "restart", "on_host_loss": "stay", "restart_priority": "high",
        "start_after": ["first"], "affinity": {"together": "a"}, "backing": {"cpus": "0"},
        "resource_pool": "gold", "passthrough": ["0000:03:00.0"], "pci_slots": {"nic0": 20},
        "folders": [{"volume": "docs"}], "cloud_init": {}, "ovf_environment": "<Environment/>",
        "host": "alpha", "deletion_protection": true, "ignore_unknown_msrs": true,
        "vmware_tools": true,
        "cores_per_socket": 2, "serial": "S-1", "vmware_uuid_order": true,
        "smbios": {"sys_vendor": "Example"}
    }"#;
    text.parse().unwrap()
}

fn is_tried(setting: &&Setting) -> bool {
    !NOT_TRIED.split(' ').any(|it| it == setting.name)
}

fn creation(spec: Value) -> Command {
    let (spec, macs) = (from_value(spec).unwrap(), vec!["52:4c:51:00:00:07".into()]);
    Command::VmCreate {
        vm: WEB,
        host: HOST,
        spec,
        macs,
    }
}

fn plain() -> Value {
    json!({"name": "web", "memory": 256, "vcpus": 1, "boot": {"firmware": {}}})
}

#[test]
fn each_row_has_the_level_that_its_command_needs() {
    let level = |spec: Value| needs(&Meta::default(), &creation(spec)).unwrap();
    let mut values = values();
    // The first values of these settings are older than those above.
    (values["machine"], values["boot"]) = (json!("q35-lqx-1"), plain()["boot"].clone());
    for setting in VM_SETTINGS {
        let mut spec = plain();
        spec[setting.name] = values[setting.name].take();
        assert_eq!(level(spec), setting.level, "{}", setting.name);
    }
    let disk = json!({
        "volume": "root", "read_only": true, "limits": {"bytes_per_second": 1000}, "bus": "nvme",
        "scsi_address": {"controller": 0, "target": 0}, "queues": 2, "on_error": "pause",
        "physical_sector_size": 512, "vendor": "V", "product": "P", "serial": "S",
        "wwn": "5000c29000000001",
    });
    let nic = json!({
        "network": "lan", "mac": "02:00:00:00:00:01", "model": "e1000e", "queues": 2,
        "limits": {"receive": {"bytes_per_second": 1000}}, "security": {}, "disconnected": true,
        "acpi_index": 1, "acpi_label": "Ethernet0",
    });
    for (list, table, values) in [("disks", DISK_SETTINGS, disk), ("nics", NIC_SETTINGS, nic)] {
        for setting in table {
            let mut spec = plain();
            let key = table[0].name;
            spec[list] = json!([{key: values[key], setting.name: values[setting.name]}]);
            assert_eq!(level(spec), setting.level, "{list}.{}", setting.name);
        }
    }
}

fn world_with(spec: Value) -> World {
    let mut world = World::furnished();
    world.ok(raise());
    world.volume(ROOT, "root");
    world.ok(vm_create(api::ids::VmId(Uuid::from_u128(99)), "first", 64));
    world.ok(creation(spec));
    world
}

#[test]
fn a_running_vm_accepts_exactly_the_live_and_deferred_rows() {
    let mut world = world_with(plain());
    let start = world.start(WEB);
    world.ok(start);
    world.ok(observed(WEB, 1, VmReport::Running));
    let changeable = VM_SETTINGS
        .iter()
        .filter(|it| it.change != SettingChange::Never);
    for setting in changeable.filter(is_tried) {
        let result = world.apply(patch(WEB, json!({setting.name: values()[setting.name]})));
        let is_live = matches!(
            setting.change,
            SettingChange::Live | SettingChange::Deferred
        );
        let expected = (!is_live).then_some(api::ErrorCode::WrongPhase);
        assert_eq!(result.err().map(|it| it.code), expected, "{}", setting.name);
    }
}

/// Compares a copy of a VM that has all of [`values`] with the column of its operation.
fn assert_copied(column: fn(&Setting) -> Transfer, copy: fn(&mut World) -> Value) {
    let mut spec = values();
    let fields = spec.as_object_mut().unwrap();
    fields.retain(|name, _| is_tried(&Setting::find(VM_SETTINGS, name).unwrap()));
    // BIOS excludes Secure Boot and virtio graphics.
    spec["firmware"] = json!("uefi");
    let mut world = world_with(spec);
    let (source, copy) = (json!(world.vm(WEB)), copy(&mut world));
    let has_own_identities = ["disks", "nics", "pci_slots"];
    for setting in VM_SETTINGS.iter().filter(is_tried) {
        let (name, transfer) = (setting.name, column(setting));
        if transfer != Transfer::Custom && !has_own_identities.contains(&name) {
            assert_eq!(
                copy[name] == source[name],
                transfer == Transfer::Copy,
                "{name}"
            );
        }
    }
}

#[test]
fn a_clone_has_the_rows_that_say_so() {
    assert_copied(
        |it| it.clone,
        |world| {
            let volumes = vec![(VolumeId(Uuid::from_u128(90)), world.task())];
            let spec = from_value(json!({"name": "copy"})).unwrap();
            let macs = vec!["52:4c:51:00:00:09".into()];
            world.ok(Command::VmClone {
                vm: DB,
                of: WEB,
                spec,
                volumes,
                macs,
            });
            json!(world.vm(DB))
        },
    );
}

#[test]
fn a_template_has_the_rows_that_say_so() {
    assert_copied(
        |it| it.template,
        |world| {
            let change = TemplateChange::Create {
                task: world.task(),
                host: HOST,
                spec: from_value(
                    json!({"name": "golden", "vm": "other", "settings": {"backing": {}}}),
                )
                .unwrap(),
                images: vec![ImageId(Uuid::from_u128(71))],
                macs: vec!["52:54:00:70:00:00".into()],
            };
            let template = TemplateId(Uuid::from_u128(70));
            world.ok(Command::Template { template, change });
            json!(world.state.templates().next().unwrap().config)
        },
    );
}

/// A row with such a column needs code that no setting has needed yet.
#[test]
fn the_state_machine_implements_the_columns_of_the_added_rows() {
    for disk in DISK_SETTINGS.iter().filter(|it| it.level >= 7) {
        let columns = [
            disk.clone,
            disk.template,
            disk.revert,
            disk.restore,
            disk.failover,
        ];
        assert!(
            columns.iter().all(|it| it.replaces()),
            "see `keep_nic_settings`: {disk:?}"
        );
        assert_eq!(
            disk.change,
            SettingChange::Restart,
            "see `added_nic_settings`"
        );
    }
    for device in DISK_SETTINGS.iter().chain(NIC_SETTINGS) {
        assert_eq!(
            device.requires,
            api::access::Action::VmConfigure,
            "see `new_privilege`"
        );
    }
}
