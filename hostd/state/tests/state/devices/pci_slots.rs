//! Devices keep their PCI addresses.

use api::templates::{TemplateCreate, TemplateDeploy};
use hostd_state::records::vms::machine::ObservedDevice;
use hostd_state::records::vms::snapshots::SnapshotAct;
use hostd_state::transitions::templates::{DeployedIds, TemplateChange};

use super::*;

/// `web` as every version has numbered it. Slot 2 has the cloud-init seed.
const FIRST: &str = "disk0=00:01.0 nic0=00:03.0 nic1=00:04.0";

fn remove_disk(volume: &str) -> VmChange {
    let (volume, force) = (by_name(volume), false);
    VmChange::RemoveDisk { volume, force }
}

fn set_disks(world: &mut World, disks: &[&str]) {
    let disks = VmUpdate {
        disks: Some(disks.iter().map(|it| disk(it)).collect()),
        ..VmUpdate::default()
    };
    world.ok(update(WEB, disks));
}

/// The host reports `web`'s first devices, and the disk `root` in a port.
fn report_devices(world: &mut World, port: Option<u8>) {
    let device = |key: String, removable: bool| ObservedDevice {
        key,
        removable,
        port: port.filter(|_| removable),
    };
    let nics = MACS[..2].iter().map(|mac| mac.replace(':', "-"));
    let mut devices: Vec<_> = nics.map(|id| device(format!("nic.{id}"), false)).collect();
    devices.push(device(format!("disk.{}", three::DATA.0), false));
    devices.push(device(format!("disk.{}", ROOT.0), true));
    report(world, VmReport::Devices(devices));
}

fn with_second_disk(address: &str) -> String {
    FIRST.replace(" nic0", &format!(" disk1={address} nic0"))
}

fn power_off(world: &mut World) {
    report(world, VmReport::Ended(VmExit::GuestPowerOff));
}

/// Takes snapshot `a` of the running VM with its memory, and powers the VM off.
fn take_memory_snapshot(world: &mut World) {
    let suspend = world.suspend(WEB);
    world.ok(suspend);
    report(world, VmReport::Ended(VmExit::Suspended));
    world.done(SnapshotAct::Take, "a");
    let kill = world.kill(WEB);
    world.ok(kill);
}

#[test]
fn adding_and_removing_devices_moves_no_other_device() {
    // A VM from below level 4 keeps its layout, and a new VM gets the same one.
    for level in [3, 4] {
        let mut world = world(level);
        assert_eq!(world.vm(WEB).pci_slots.is_empty(), level == 3);
        world.ok(raise());
        assert_eq!(layout(&world, WEB), FIRST);
        plug(&mut world, VmChange::AddDisk(disk("root")));
        let before = world.vm(WEB).pci_slots.clone();
        let display = VmUpdate {
            display: Some(true),
            ..VmUpdate::default()
        };
        world.ok(update(WEB, display));
        let after = &world.vm(WEB).pci_slots;
        assert!(before.iter().all(|(key, slot)| after[key] == *slot));
        assert_eq!(layout(&world, WEB), with_second_disk("00:02.0"));

        for change in [remove_disk("data"), remove_nic(MACS[0]), add_nic(MACS[2])] {
            plug(&mut world, change);
        }
        run(&mut world);
        // The new NIC follows the remaining one.
        let expected = "disk0=00:02.0 nic0=00:04.0 nic1=00:0d.0";
        assert_eq!(layout(&world, WEB), expected);
    }
}

#[test]
fn a_vm_that_gets_its_boot_disk_in_a_second_request_has_the_usual_layout() {
    let mut world = world(4);
    let spec = VmCreate {
        nics: vec![nic("lan")],
        ..three::on_disks("db", &[])
    };
    world.ok(create(DB, spec));
    let disks = VmUpdate {
        disks: Some(vec![disk("root")]),
        ..VmUpdate::default()
    };
    world.ok(update(DB, disks));
    assert_eq!(layout(&world, DB), "disk0=00:01.0 nic0=00:02.0");
}

#[test]
fn replaced_lists_keep_the_slots_and_the_order_of_disks() {
    let mut world = world(4);
    set_disks(&mut world, &["root"]);
    assert_eq!(layout(&world, WEB), FIRST);
    for disks in [["data", "root"], ["root", "data"]] {
        set_disks(&mut world, &disks);
        assert_eq!(layout(&world, WEB), with_second_disk("00:02.0"));
    }
    let nics = VmUpdate {
        nics: Some(vec![nic_with("lan", MACS[2]), nic_with("back", MACS[1])]),
        ..VmUpdate::default()
    };
    world.ok(update(WEB, nics));
    assert_eq!(layout(&world, WEB), with_second_disk("00:02.0"));
}

#[test]
fn a_hot_added_disk_stays_in_its_port_until_it_is_removed() {
    let mut world = world(4);
    run(&mut world);
    let task = plug(&mut world, VmChange::AddDisk(disk("root")));
    assert_eq!(layout(&world, WEB), FIRST);
    report_devices(&mut world, Some(29));
    plugged(&mut world, task);
    for exit in [VmExit::GuestReset, VmExit::HostDown] {
        report(&mut world, VmReport::Ended(exit));
        report(&mut world, VmReport::Running);
    }
    power_off(&mut world);
    run(&mut world);
    assert_eq!(layout(&world, WEB), with_second_disk("03:00.0"));
    let task = plug(&mut world, remove_disk("root"));
    plugged(&mut world, task);
    assert_eq!(layout(&world, WEB), FIRST);
    assert!(world.vm(WEB).pci_slots.values().all(|slot| *slot != 29));
}

#[test]
fn a_guest_that_booted_below_level_4_keeps_the_layout_that_its_host_reports() {
    let mut world = world(3);
    run(&mut world);
    let task = plug(&mut world, VmChange::AddDisk(disk("root")));
    plugged(&mut world, task);
    let mut snapshotted = World {
        state: world.state.clone(),
        log: Default::default(),
        ..world
    };
    take_memory_snapshot(&mut snapshotted);
    snapshotted.ok(raise());
    snapshotted.done(SnapshotAct::Revert, "a");
    assert_eq!(snapshotted.vm(WEB).phase, VmPhase::Suspended);
    run(&mut snapshotted);
    world.ok(raise());
    for mut world in [world, snapshotted] {
        assert!(world.state.lacks_pci_slots(world.vm(WEB)));
        report_devices(&mut world, None);
        assert!(!world.state.lacks_pci_slots(world.vm(WEB)));
        power_off(&mut world);
        assert_eq!(layout(&world, WEB), with_second_disk("04:00.0"));
    }
}

#[test]
fn a_memory_snapshot_restores_its_slots() {
    let mut world = world(4);
    run(&mut world);
    take_memory_snapshot(&mut world);
    world.ok(move_devices(&[("nic0", 4), ("nic1", 3)]));
    assert_ne!(layout(&world, WEB), FIRST);
    world.done(SnapshotAct::Revert, "a");
    assert_eq!(layout(&world, WEB), FIRST);
}

#[test]
fn a_slot_that_a_device_cannot_have_is_refused() {
    let mut world = world(4);
    for (device, slot, reason) in [
        ("nic2", 12, "has no device `nic2`"),
        ("nic0", 0, "from 1 to 30"),
        ("nic0", 31, "from 1 to 30"),
        ("rng", 27, "from 1 to 26"),
        ("nic0", 1, "`disk0` and `nic0` cannot both be in PCI slot 1"),
    ] {
        let refusal = world.refused(move_devices(&[(device, slot)]));
        assert!(refusal.contains(reason), "{refusal}");
    }
    run(&mut world);
    let refusal = world.refused(move_devices(&[("nic0", 12)]));
    assert!(refusal.starts_with("wrong_phase"), "{refusal}");
}

#[test]
fn deployed_vms_and_clones_have_the_addresses_of_their_source() {
    let mut world = world(4);
    world.ok(move_devices(&[("disk0", 20), ("nic1", 30)]));
    let deployed = deploy_and_clone(&mut world);
    let expected = "disk0=00:14.0 nic0=00:03.0 nic1=04:00.0";
    assert_eq!(layout(&world, deployed), expected);
    assert_eq!(
        world.vm(DB).named_pci_slots(),
        world.vm(WEB).named_pci_slots()
    );
}

#[test]
fn deployed_vms_and_clones_have_the_machine_and_devices_of_their_source() {
    let mut world = world(4);
    hardware::make_like_vmware(&mut world);
    for vm in [deploy_and_clone(&mut world), DB] {
        hardware::assert_like_vmware(&world, vm);
    }
}

/// Clones `web` as `db`, and returns a VM that is deployed from a template of `web`.
fn deploy_and_clone(world: &mut World) -> VmId {
    let macs = |vm: u8| Vec::from([0, 1].map(|nic| format!("02:00:00:00:0{vm}:0{nic}")));
    let deployed = VmId(Uuid::from_u128(72));
    let create = TemplateChange::Create {
        task: world.task(),
        host: HOST,
        spec: Box::new(TemplateCreate {
            name: name("golden"),
            vm: Some(by_name("web")),
            image: None,
            disk_size: None,
            settings: VmUpdate::default(),
        }),
        images: vec![ImageId(Uuid::from_u128(71))],
        macs: macs(1),
    };
    let captured = TemplateChange::Captured {
        sha256: vec!["ab".repeat(32)],
        variables: None,
    };
    let deploy = TemplateChange::Deploy {
        host: HOST,
        spec: Box::new(TemplateDeploy::new(name("app"))),
        vms: vec![DeployedIds {
            vm: deployed,
            volumes: vec![(VolumeId(deployed.0), world.task())],
            macs: macs(2),
        }],
    };
    for change in [create, captured, deploy] {
        let template = TemplateId(Uuid::from_u128(70));
        world.ok(Command::Template { template, change });
    }
    let clone = Command::VmClone {
        vm: DB,
        of: WEB,
        spec: VmClone {
            new_disk_identities: false,
            name: name("db"),
            snapshot: None,
            host: None,
            pool: None,
            local: false,
        },
        volumes: vec![(VolumeId(Uuid::from_u128(73)), world.task())],
        macs: macs(3),
    };
    world.ok(clone);
    deployed
}

#[test]
fn deployed_vms_and_clones_keep_nesting_and_the_sector_size() {
    let mut world = world(5);
    hardware::set_nesting_and_sectors(&mut world, true, 512);
    for vm in [deploy_and_clone(&mut world), DB] {
        assert_eq!(hardware::nesting_and_sectors(&world, vm), (true, Some(512)));
    }
}

#[test]
fn a_memory_snapshot_restores_nesting_and_the_sector_size() {
    let mut world = world(5);
    hardware::set_nesting_and_sectors(&mut world, true, 512);
    run(&mut world);
    take_memory_snapshot(&mut world);
    hardware::set_nesting_and_sectors(&mut world, false, 4096);
    world.done(SnapshotAct::Revert, "a");
    assert_eq!(
        hardware::nesting_and_sectors(&world, WEB),
        (true, Some(512))
    );
}
