//! Machine types, the clock, VMware's devices, and changes of bus and model.

use hostd_state::records::vms::machine::ObservedDevice;
use hostd_state::records::vms::snapshots::SnapshotAct;
use serde_json::{Value, json};

use super::*;

const EXTRA: VolumeId = VolumeId(Uuid::from_u128(61));

fn set(fields: Value) -> Command {
    update(WEB, serde_json::from_value(fields).unwrap())
}

fn change(world: &mut World, change: Value) -> Command {
    Command::VmPlug {
        vm: WEB,
        task: world.task(),
        change: serde_json::from_value(change).unwrap(),
    }
}

fn set_bus(world: &mut World, volume: &str, to: Value) -> Command {
    change(world, json!({"set_bus": {"volume": volume, "to": to}}))
}

fn move_to(world: &mut World, volume: &str, bus: &str) {
    let command = set_bus(world, volume, json!({"bus": bus}));
    world.ok(command);
}

fn power_off(world: &mut World) {
    report(world, VmReport::Ended(VmExit::GuestPowerOff));
}

fn view(world: &World) -> Vm {
    world.state.vm_view(world.vm(WEB))
}

/// The slot of a device that the guest has.
fn slot(world: &World, name: &str) -> Option<u8> {
    let mut devices = view(world).pci_devices.into_iter();
    Some(devices.find(|it| it.device == name)?.slot)
}

fn scsi_addresses(world: &World) -> Vec<String> {
    let addresses = world.vm(WEB).disks.iter().filter_map(Disk::address);
    addresses.map(|it| it.to_string()).collect()
}

/// Gives `web` all of the settings that a copy of it must have too.
pub(super) fn make_like_vmware(world: &mut World) {
    world.ok(set(json!({
        "machine": "q35-lqx-2", "rtc_offset_seconds": 7200, "display": true,
        "disks": [{"volume": "data", "scsi_address": {"controller": 1, "target": 3}}],
        "slot_numbers": {"nic1": 192, "pvscsi1": 160},
    })));
    let model = json!({"set_model": {"mac": MACS[1], "to": {"model": "vmxnet3", "queues": 2}}});
    let model = change(world, model);
    world.ok(model);
}

#[track_caller]
pub(super) fn assert_like_vmware(world: &World, vm: VmId) {
    let vm = world.vm(vm);
    assert_eq!((&*vm.machine, vm.rtc_offset_seconds), ("q35-lqx-2", 7200));
    assert_eq!(vm.disks[0].bus, api::vms::DiskBus::Pvscsi);
    assert_eq!(vm.disks[0].address(), "1:3".parse().ok());
    let nic = &vm.nics[1];
    assert_eq!((nic.model, nic.queues), (NicModel::Vmxnet3, Some(2)));
    let key = format!("nic.{}", nic.mac.replace(':', "-"));
    let numbers = [(key, 192), ("pvscsi.1".to_owned(), 160)];
    assert_eq!(vm.keyed_slot_numbers(), numbers.into());
    assert!(vm.pci_slots.contains_key("usb") && vm.pci_slots.contains_key("pvscsi.1"));
}

#[test]
fn older_hosts_receive_none_of_it() {
    let mut world = world(3);
    assert_eq!(world.state.default_machine(), None);
    let bus = set_bus(&mut world, "data", json!({"bus": "sata"}));
    let meta = hostd_state::Meta::host(world.at);
    for command in [
        bus,
        set(json!({"machine": "q35-lqx-2"})),
        set(json!({"usb_tablet": true})),
        set(json!({"rtc_offset_seconds": 1})),
        set(json!({"slot_numbers": {"nic0": 192}})),
        set(json!({"os": "linux_legacy"})),
        set(json!({"disks": [{"volume": "data", "bus": "pvscsi"}]})),
        set(json!({"nics": [{"network": "lan", "model": "vmxnet3"}]})),
        observed(WEB, 1, VmReport::RtcOffset(5)),
    ] {
        let needs = hostd_state::apply::level::needs(&meta, &command);
        assert_eq!(needs, Some(4), "{command:?}");
    }
}

#[test]
fn an_upgrade_adds_the_tablet_moves_nothing_and_can_be_undone() {
    let mut world = world(4);
    world.ok(set(json!({"display": true})));
    let before = view(&world);
    assert_eq!((&*before.machine, before.usb_tablet), (MACHINE_TYPE, None));
    world.ok(set(json!({"machine": "q35-lqx-2"})));
    let mut after = view(&world);
    assert_eq!(
        (&*after.machine, after.usb_tablet),
        ("q35-lqx-2", Some(true))
    );
    assert_eq!(after.pci_devices.pop().unwrap().device, "usb");
    assert_eq!(after.pci_devices, before.pci_devices);
    world.ok(set(json!({"machine": "q35-lqx-1"})));
    assert_eq!(view(&world).pci_devices, before.pci_devices);
    world.ok(set(json!({"machine": "q35-lqx-2", "usb_tablet": false})));
    assert_eq!(view(&world).pci_devices, before.pci_devices);
}

#[test]
fn a_running_or_suspended_guest_keeps_its_machine_until_it_boots() {
    let mut world = world(4);
    world.ok(set(json!({"display": true})));
    run(&mut world);
    let machines = |world: &World| (view(world).machine, view(world).next_machine);
    let scheduled = ("q35-lqx-1".to_owned(), Some("q35-lqx-2".to_owned()));
    world.ok(set(json!({"machine": "q35-lqx-2"})));
    assert_eq!(machines(&world), scheduled);
    world.ok(set(json!({"machine": "q35-lqx-1"})));
    assert_eq!(machines(&world).1, None);

    let suspend = world.suspend(WEB);
    world.ok(suspend);
    report(&mut world, VmReport::Ended(VmExit::Suspended));
    world.ok(set(json!({"machine": "q35-lqx-2"})));
    run(&mut world);
    assert_eq!((machines(&world), slot(&world, "usb")), (scheduled, None));

    report(&mut world, VmReport::Ended(VmExit::GuestReset));
    assert_eq!(machines(&world), ("q35-lqx-2".to_owned(), None));
    assert!(world.vm(WEB).pci_slots.contains_key("usb"));
}

#[test]
fn the_clock_follows_the_guest_and_returns_with_a_snapshot() {
    let mut world = world(4);
    world.ok(set(json!({"rtc_offset_seconds": 3600})));
    world.done(SnapshotAct::Take, "winter");
    world.ok(set(json!({"machine": "q35-lqx-2"})));
    run(&mut world);
    let refusal = world.refused(set(json!({"rtc_offset_seconds": 0})));
    assert!(refusal.starts_with("wrong_phase"), "{refusal}");
    report(&mut world, VmReport::RtcOffset(i64::MIN));
    assert_eq!(world.vm(WEB).rtc_offset_seconds, -RTC_OFFSET_MAX_SECONDS);
    report(&mut world, VmReport::RtcOffset(7200));
    power_off(&mut world);
    report(&mut world, VmReport::RtcOffset(1));
    assert_eq!(world.vm(WEB).rtc_offset_seconds, 7200);

    world.done(SnapshotAct::Revert, "winter");
    let vm = world.vm(WEB);
    assert_eq!((&*vm.machine, vm.rtc_offset_seconds), ("q35-lqx-1", 3600));
    let refusal = world.refused(set(json!({"rtc_offset_seconds": i64::MAX})));
    assert!(refusal.contains("seconds from UTC"), "{refusal}");
}

#[test]
fn pvscsi_disks_share_a_controller_and_keep_their_addresses() {
    let mut world = world(4);
    let disks = |names: [&str; 2]| names.map(|it| json!({"volume": it, "bus": "pvscsi"}));
    world.ok(set(json!({"disks": disks(["data", "root"])})));
    assert_eq!(scsi_addresses(&world), ["0:0", "0:1"]);
    assert_eq!(layout(&world, WEB), "nic0=00:03.0 nic1=00:04.0");
    let controller = slot(&world, "pvscsi0");
    world.ok(set(json!({"disks": disks(["root", "data"])})));
    assert_eq!(scsi_addresses(&world), ["0:1", "0:0"]);
    assert!(controller.is_some() && slot(&world, "pvscsi0") == controller);

    for (controller, target, reason) in [
        (0, 1, "disks 0 and 1 cannot both have the SCSI address 0:1"),
        (0, 7, "cannot have the SCSI address 0:7"),
        (0, 64, "cannot have the SCSI address 0:64"),
        (4, 0, "cannot have the SCSI address 4:0"),
    ] {
        let address = json!({"controller": controller, "target": target});
        let to = json!({"bus": "pvscsi", "scsi_address": address});
        let command = set_bus(&mut world, "data", to);
        let refusal = world.refused(command);
        assert!(refusal.contains(reason), "{refusal}");
    }
}

#[test]
fn lsi_needs_level_7() {
    let mut world = world(6);
    let meta = hostd_state::Meta::host(world.at);
    for bus in ["lsi-sas", "lsi"] {
        let command = set_bus(&mut world, "data", json!({"bus": bus}));
        assert_eq!(hostd_state::apply::level::needs(&meta, &command), Some(7));
        let refusal = world.refused(set(json!({"slot_numbers": {format!("{bus}0"): 160}})));
        assert!(refusal.contains("no NIC or SCSI controller"), "{refusal}");
    }
}

#[test]
fn each_bus_has_its_own_controllers_and_a_change_of_bus_keeps_slot_and_address() {
    let mut world = world(7);
    let disks = json!([{"volume": "data", "bus": "lsi-sas"}, {"volume": "root", "bus": "lsi"}]);
    let numbers = json!({"lsi-sas0": 160, "lsi1": 16});
    world.ok(set(json!({"disks": disks, "slot_numbers": numbers})));
    assert_eq!(scsi_addresses(&world), ["0:0", "1:0"]);
    let numbers = [("lsi-sas.0".to_owned(), 160), ("lsi.1".to_owned(), 16)];
    assert_eq!(world.vm(WEB).keyed_slot_numbers(), numbers.into());
    let before = ["lsi-sas0", "lsi1"].map(|name| slot(&world, name).unwrap());

    move_to(&mut world, "data", "pvscsi");
    assert_eq!(scsi_addresses(&world), ["0:0", "1:0"]);
    let slots = ["pvscsi0", "lsi-sas0", "lsi1"].map(|name| slot(&world, name));
    assert_eq!(slots, [Some(before[0]), None, Some(before[1])]);

    let to = json!({"bus": "lsi", "scsi_address": {"controller": 1, "target": 16}});
    let command = set_bus(&mut world, "data", to);
    let refusal = world.refused(command);
    assert!(refusal.contains("SCSI address 1:16"), "{refusal}");
}

#[test]
fn a_parallel_lsi_target_is_not_reused_while_the_guest_runs() {
    let mut world = world(7);
    move_to(&mut world, "data", "lsi");
    run(&mut world);
    let (volume, force) = (by_name("data"), false);
    let task = plug(&mut world, VmChange::RemoveDisk { volume, force });
    plugged(&mut world, task);
    let address = json!({"controller": 0, "target": 0});
    let disk = json!({"volume": "data", "bus": "lsi", "scsi_address": address});
    let change = VmChange::AddDisk(serde_json::from_value(disk).unwrap());
    let (vm, task) = (WEB, world.task());
    let command = Command::VmPlug { vm, task, change };
    assert!(world.refused(command).contains("for a removed disk"));
}

#[test]
fn an_lsi_controller_outlives_its_last_disk_and_has_16_targets() {
    let mut world = world(7);
    move_to(&mut world, "data", "lsi-sas");
    run(&mut world);
    let before = slot(&world, "lsi-sas0");
    for target in (1..7).chain(8..16).chain(0..2) {
        let (volume, force) = (by_name("data"), false);
        let disk = serde_json::from_value(json!({"volume": "data", "bus": "lsi-sas"})).unwrap();
        for change in [
            VmChange::RemoveDisk { volume, force },
            VmChange::AddDisk(disk),
        ] {
            let task = plug(&mut world, change);
            plugged(&mut world, task);
            assert_eq!(world.vm(WEB).pci_slots.get("lsi-sas.0").copied(), before);
        }
        assert_eq!(scsi_addresses(&world), [format!("0:{target}")]);
    }
}

#[test]
fn a_boot_disk_that_the_firmware_cannot_reach_on_lsi_has_a_warning() {
    for (firmware, machine, target, expected) in [
        ("uefi", "q35-lqx-4", 15, ""),
        ("uefi", "q35-lqx-3", 0, "UEFI cannot boot from disk 0"),
        ("bios", "q35-lqx-3", 6, ""),
        ("bios", "q35-lqx-4", 8, "the BIOS cannot boot from disk 0"),
    ] {
        let mut world = world(7);
        let address = json!({"controller": 0, "target": target});
        world.ok(set(json!({
            "boot": {"firmware": {}}, "firmware": firmware, "machine": machine,
            "disks": [{"volume": "data", "bus": "lsi", "scsi_address": address}],
        })));
        let warnings = view(&world).warnings.concat();
        assert_eq!(warnings.split(',').next(), Some(expected));
        world.ok(set(json!({"pci_slots": {"lsi0": 30}})));
        assert!(view(&world).warnings[0].contains("in a hot-plug slot"));
    }
}

#[test]
fn an_earlier_level_gets_sata_for_lsi() {
    let vm = json!({"name": "web", "memory": 64, "vcpus": 1, "boot": {"firmware": {}},
        "disks": [{"volume": "data", "bus": "lsi-sas"}], "slot_numbers": {"lsi-sas0": 160}});
    let vm: api::vms::VmCreate = serde_json::from_value(vm).unwrap();
    assert_eq!(vm.clone().for_level(7), vm);
    let earlier = vm.for_level(6);
    assert_eq!(earlier.disks[0].bus, Some(DiskBus::Sata));
    assert!(earlier.slot_numbers.is_empty());
}

/// A running VM whose disk `data` is at 0:0.
fn running_on_pvscsi(level: u32) -> World {
    let mut world = world(level);
    move_to(&mut world, "data", "pvscsi");
    run(&mut world);
    world
}

/// Detaches `data`, attaches it again, and returns its address.
fn reattach(world: &mut World, address: Value) -> String {
    let (volume, force) = (by_name("data"), false);
    let disk = json!({"volume": "data", "bus": "pvscsi", "scsi_address": address});
    let add = VmChange::AddDisk(serde_json::from_value(disk).unwrap());
    for change in [VmChange::RemoveDisk { volume, force }, add] {
        let task = plug(world, change);
        plugged(world, task);
    }
    scsi_addresses(world).concat()
}

#[test]
fn a_hot_added_disk_gets_a_vacated_target_last() {
    assert_eq!(reattach(&mut running_on_pvscsi(4), Value::Null), "0:0");
    let mut world = running_on_pvscsi(5);
    for target in (1..7).chain(8..64).chain(0..3) {
        assert_eq!(reattach(&mut world, Value::Null), format!("0:{target}"));
    }
    assert_eq!(
        reattach(&mut world, json!({"controller": 0, "target": 2})),
        "0:2"
    );
    power_off(&mut world);
    run(&mut world);
    assert_eq!(reattach(&mut world, Value::Null), "0:0");
}

#[test]
fn a_disk_that_replaces_another_in_one_request_gets_another_target() {
    let mut world = running_on_pvscsi(5);
    let spec = json!({"disks": [{"volume": "root", "bus": "pvscsi"}]});
    let request = hostd_state::transitions::vms::apply::Request {
        vm: WEB,
        task: world.task(),
        spec: serde_json::from_value(spec).unwrap(),
        macs: Vec::new(),
    };
    world.ok(request.command());
    while let Some(task) = world.vm(WEB).plugs.first().map(|it| it.task) {
        plugged(&mut world, task);
    }
    assert_eq!(scsi_addresses(&world), ["0:1"]);
}

#[test]
fn only_a_new_controller_takes_a_hot_plug_port() {
    let mut world = world(4);
    let mut create = world.volume_create(EXTRA, "extra", 64);
    if let Command::VolumeCreate { spec, .. } = &mut create {
        spec.host = Some(by_name("alpha"));
    }
    world.ok(create);
    world.ok(Command::VolumeObserved {
        volume: EXTRA,
        report: Report::Ready,
    });
    move_to(&mut world, "data", "pvscsi");
    run(&mut world);
    let address = json!({"controller": 2, "target": 0});
    for (disk, volume, port) in [
        (json!({"volume": "root", "bus": "pvscsi"}), ROOT, None),
        (
            json!({"volume": "extra", "scsi_address": address}),
            EXTRA,
            Some(30),
        ),
    ] {
        let add = VmChange::AddDisk(serde_json::from_value(disk).unwrap());
        let task = plug(&mut world, add);
        let device = ObservedDevice {
            key: format!("disk.{}", volume.0),
            removable: true,
            port,
        };
        report(&mut world, VmReport::Devices(vec![device]));
        plugged(&mut world, task);
    }
    assert_eq!(scsi_addresses(&world), ["0:0", "0:1", "2:0"]);
    power_off(&mut world);
    run(&mut world);
    let slots = ["pvscsi0", "pvscsi2"].map(|name| slot(&world, name));
    assert_eq!(slots, [Some(1), Some(30)]);

    // The empty controller stays in its port while the guest runs.
    let (volume, force) = (by_name("extra"), false);
    let task = plug(&mut world, VmChange::RemoveDisk { volume, force });
    plugged(&mut world, task);
    assert_eq!(world.vm(WEB).pci_slots.get("pvscsi.2"), Some(&30));
    power_off(&mut world);
    run(&mut world);
    assert!(world.vm(WEB).pci_slots.values().all(|slot| *slot < 29));
}

#[test]
fn a_vm_with_a_tpm_gets_the_uefi_pvscsi_driver_only_for_its_boot_disk() {
    for (level, tpm, bus, first, expected) in [
        (4, false, "pvscsi", 1, false),
        (5, false, "sata", 1, false),
        (5, false, "pvscsi", 0, true),
        (5, true, "pvscsi", 0, false),
        (5, true, "pvscsi", 1, true),
    ] {
        let mut world = world(level);
        let boot = json!({"firmware": {"order": [{"nic": 0}, {"disk": first}]}});
        let disks = json!([{"volume": "root"}, {"volume": "data", "bus": bus}]);
        world.ok(set(json!({"boot": boot, "disks": disks, "tpm": tpm})));
        let has_driver = world.state.has_uefi_pvscsi_driver(world.vm(WEB));
        assert_eq!(has_driver, expected, "{level} {tpm} {bus} {first}");
    }
}

#[test]
fn a_change_of_bus_keeps_the_slot_and_is_undone_by_changing_back() {
    let mut world = world(4);
    let boot = json!({"firmware": {"order": [{"disk": 1}, {"nic": 0}]}});
    let address = |target| json!({"controller": 1, "target": target});
    let disks = json!([
        {"volume": "data", "scsi_address": address(2)},
        {"volume": "root", "scsi_address": address(9)},
    ]);
    let numbers = json!({"pvscsi1": 160});
    world.ok(set(
        json!({"boot": boot, "disks": disks, "slot_numbers": numbers}),
    ));
    let (before, controller) = (view(&world), slot(&world, "pvscsi1"));
    assert!(before.warnings[0].contains("UEFI cannot boot from disk 1"));

    move_to(&mut world, "root", "nvme");
    assert!(view(&world).warnings.is_empty());
    let own = slot(&world, "disk1");
    move_to(&mut world, "data", "nvme");
    assert_eq!(slot(&world, "disk0"), controller);
    assert!(world.vm(WEB).keyed_slot_numbers().is_empty());
    move_to(&mut world, "data", "pvscsi");
    move_to(&mut world, "root", "pvscsi");
    let after = view(&world);
    assert_eq!((after.disks, after.boot), (before.disks, before.boot));
    // The seed has moved to remain the last disk, as it does for every new disk.
    let [after, before] = [after.pci_devices, before.pci_devices].map(|mut devices| {
        devices.retain(|it| it.device != "cloud-init");
        devices
    });
    assert_eq!(after, before);
    assert_eq!(world.vm(WEB).keyed_slot_numbers()["pvscsi.1"], 160);
    move_to(&mut world, "root", "virtio");
    assert_eq!(slot(&world, "disk1"), own);

    run(&mut world);
    let command = set_bus(&mut world, "root", json!({"bus": "sata"}));
    assert!(world.refused(command).starts_with("wrong_phase"));
}

#[test]
fn a_nic_keeps_its_identity_through_a_change_of_model_and_the_removal_of_another() {
    let mut world = world(4);
    make_like_vmware(&mut world);
    let before = view(&world);
    let to = |to| json!({"set_model": {"mac": MACS[1], "to": to}});
    let invalid = change(&mut world, to(json!({"model": "e1000e", "queues": 2})));
    assert!(world.refused(invalid).contains("cannot have 2 queues"));
    let command = change(&mut world, to(json!({"model": "e1000e"})));
    world.ok(command);
    let after = view(&world);
    let nic = &after.nics[1];
    assert_eq!(
        (&*nic.mac, nic.model, nic.queues),
        (MACS[1], NicModel::E1000e, None)
    );
    assert_eq!(after.pci_devices, before.pci_devices);

    let numbers = world.vm(WEB).keyed_slot_numbers();
    plug(&mut world, remove_nic(MACS[0]));
    assert_eq!(world.vm(WEB).keyed_slot_numbers(), numbers);
    let nics = [MACS[2], MACS[1]].map(|mac| json!({"network": "back", "mac": mac}));
    world.ok(set(json!({"nics": nics})));
    assert_eq!(world.vm(WEB).keyed_slot_numbers(), numbers);
    for (numbers, reason) in [
        (json!({"nic2": 1}), "no NIC or SCSI controller `nic2`"),
        (json!({"nic0": 8192}), "not a valid slot number"),
        (json!({"nic0": 5, "pvscsi0": 5}), "both have slot number 5"),
    ] {
        let refusal = world.refused(set(json!({"slot_numbers": numbers})));
        assert!(refusal.contains(reason), "{refusal}");
    }
}

pub(super) fn set_nesting_and_sectors(world: &mut World, nested: bool, bytes: u16) {
    let cpu = crate::cpu::nesting(1);
    world.ok(Command::HostCpu { host: HOST, cpu });
    let disks = json!([{"volume": "data", "physical_sector_size": bytes}]);
    world.ok(set(
        json!({"nested_virtualization": nested, "disks": disks}),
    ));
}

pub(super) fn nesting_and_sectors(world: &World, vm: VmId) -> (bool, Option<u16>) {
    let vm = world.vm(vm);
    (vm.nested_virtualization, vm.disks[0].physical_sector_size)
}

#[test]
fn a_disk_keeps_its_physical_sector_size_until_it_is_set() {
    let mut world = world(4);
    world.ok(raise());
    let both = || set(json!({"disks": [{"volume": "data"}, {"volume": "root"}]}));
    let sizes = |world: &World| [0, 1].map(|it| world.vm(WEB).disks[it].physical_sector_size);
    let resize = |world: &mut World, bytes: u16| {
        set_bus(
            world,
            "root",
            json!({"bus": "virtio", "physical_sector_size": bytes}),
        )
    };
    world.ok(both());
    assert_eq!(sizes(&world), [None, Some(4096)]);
    let [valid, invalid, late] = [512, 1024, 4096].map(|bytes| resize(&mut world, bytes));
    world.ok(valid);
    assert!(world.refused(invalid).contains("512 or 4096"));
    move_to(&mut world, "root", "sata");
    world.ok(both());
    assert_eq!(sizes(&world), [None, Some(512)]);
    run(&mut world);
    assert!(world.refused(late).starts_with("wrong_phase"));
}
