//! The slots that the state machine stores are those that the VMM uses.

use std::collections::BTreeMap;
use std::os::fd::RawFd;

use api::backing::HugePages;
use api::ids::VolumeId;
use hostd_state::rules::vms::pci_slots::allocate;
use serde_json::{Value, json};
use vmm::machine::MachinePlan;

use super::*;

fn disk() -> Value {
    json!({"volume": VolumeId::mint(), "read_only": false})
}

pub(super) fn record(more: &Value) -> VmRecord {
    let id = VmId::mint();
    let mut vm = json!({
        "id": id, "name": "web", "memory": 64, "vcpus": 1, "machine": "m", "boot": {"firmware": {}},
        "disks": [disk()], "nics": [{"network": id, "mac": "02:00:00:00:00:0a"}],
        "on_crash": "stay", "autostart": false, "host": id, "intent": "stopped", "phase": "stopped",
        "generation": 0, "restart_after_stop": false, "crashes": 0, "crashes_since": 0, "tasks": [],
        "created_at": 0, "revision": 0,
    });
    for (key, value) in more.as_object().unwrap() {
        vm[key] = value.clone();
    }
    serde_json::from_value(vm).unwrap()
}

/// The slots on the root bus of the machine that is launched for a record.
fn machine(record: &VmRecord) -> BTreeMap<String, u8> {
    let plan = plan(record, &State::default()).unwrap();
    let numbers = |from: RawFd, count: usize| (from..).take(count);
    let passed: Vec<_> = numbers(50, plan.passthrough.len()).collect();
    let mut config = plan.config(&Descriptors {
        kvm: 3,
        control: 4,
        serial: 5,
        output: 6,
        status: 7,
        boot: BootNumbers::Bios { bios: 8, vga: 9 },
        disks: numbers(20, plan.disks.len())
            .map(|fd| (fd, vec![]))
            .collect(),
        taps: numbers(30, plan.nics.len())
            .map(|fd| (vec![fd], vec![]))
            .collect(),
        discs: vec![None; plan.cdroms.len()],
        display: plan.display.then_some(10),
        agent: 11,
        state: None,
        vsock: plan.room.vsock.then_some(12),
        tpm: None,
        folders: numbers(40, plan.folders.len()).collect(),
        passthrough: (!passed.is_empty()).then_some((13, passed)),
        dump: None,
    });
    for (fd, seed) in (60..).zip(&plan.seeds) {
        seed.attach(&mut config, fd);
    }
    let machine = MachinePlan::new(config).unwrap();
    let slots = machine.slots.iter();
    slots
        .map(|it| (it.device.key(&machine.config), it.slot))
        .collect()
}

#[test]
fn a_vm_keeps_the_layout_that_it_had_without_stored_slots_when_it_gets_a_disk() {
    let cloud_init = json!({"config": {"hostname": "web"}, "revision": 1});
    let folders = json!([{"volume": VolumeId::mint(), "tag": "a.b", "read_only": false}]);
    for more in [
        json!({}),
        json!({"disks": [disk(), disk()], "cloud_init": cloud_init, "display": true,
            "cdroms": [{"image": null}], "memory_max": 128, "watchdog": "restart", "vsock": true,
            "folders": folders}),
        json!({"os": "windows11", "cloud_init": cloud_init, "display": true, "graphics": "virtio"}),
        json!({"ovf_environment": "<x/>", "memory_max": 64, "vsock": true}),
        json!({"passthrough": ["0000:03:00.0", "0000:04:00.1"], "folders": folders}),
        json!({"backing": {"huge_pages": HugePages::Mib2}}),
    ] {
        let mut record = record(&more);
        let before = machine(&record);
        allocate(&mut record);
        assert_eq!(record.pci_slots, before, "{more}");

        record.disks.push(serde_json::from_value(disk()).unwrap());
        allocate(&mut record);
        let after = machine(&record);
        assert_eq!(after, record.pci_slots, "{more}");
        let mut fixed = before.iter().filter(|(key, _)| *key != "disk.cloud-init");
        assert!(fixed.all(|(key, slot)| after[key] == *slot), "{more}");
    }
}

#[test]
fn devices_without_a_queue_count_get_the_default_of_the_boot() {
    let sata = json!({"volume": VolumeId::mint(), "read_only": false, "bus": "sata"});
    let record = record(&json!({"default_queues": 3, "disks": [disk(), sata]}));
    let plan = plan(&record, &State::default()).unwrap();
    let disks = Vec::from_iter(plan.disks.iter().map(|disk| disk.queues));
    assert_eq!((disks, plan.nics[0].queues), (vec![Some(3), None], 3));
}

#[test]
fn the_vmm_finds_pvscsi_controllers_and_the_tablet_in_their_stored_slots() {
    let on = |controller: u8, target: u8| {
        json!({"volume": VolumeId::mint(), "read_only": false, "bus": "pvscsi",
            "scsi_address": {"controller": controller, "target": target}})
    };
    let mut record = record(&json!({
        "machine": "q35-lqx-2", "display": true, "disks": [on(2, 0), disk(), on(0, 1), on(2, 8)],
        "slot_numbers": {"nic0": 192, "pvscsi2": 160, "pvscsi3": 224},
    }));
    allocate(&mut record);
    assert_eq!(machine(&record), record.pci_slots);
    let slots = ["pvscsi.2", "pvscsi.0", "usb"].map(|key| record.pci_slots[key]);
    assert_eq!(slots, [1, 3, 12]);
    let taken = hostd_state::rules::vms::spec::slots_taken(&record);
    assert_eq!(taken, record.pci_slots.len());
    let platform = plan(&record, &State::default()).unwrap().platform;
    let numbers = [("nic.02-00-00-00-00-0a", 192), ("pvscsi.2", 160)];
    assert_eq!(
        platform.slot_numbers,
        numbers.map(|(key, it)| (key.to_owned(), it)).into()
    );
}

#[test]
fn nesting_and_the_sector_size_reach_the_vmm() {
    let mut disk = disk();
    disk["physical_sector_size"] = 512.into();
    let profile = json!({
        "vendor": "", "features": [], "arch_capabilities": 0, "physical_bits": 40, "tsc_khz": 1,
    });
    let vm = json!({"nested_virtualization": true, "cpu_profile": profile, "disks": [disk]});
    let plan = plan(&record(&vm), &State::default()).unwrap();
    assert_eq!(plan.disks[0].config(0, &[]).physical_sector_size, Some(512));
    let config::CpuModel::Nested(model) = plan.cpu else {
        panic!("the CPU model is not nested");
    };
    assert!(matches!(*model, config::CpuModel::Limited { .. }));
}
