//! A guest finds its devices in the configured PCI slots, whatever else the machine has.

use std::os::fd::{AsFd, IntoRawFd};

use vmm::config::{DiskConfig, MachineType, NicConfig};
use vmm::control::{Answer, DeviceKind, Operation};

use crate::guest::code::Code;
use crate::guest::tap::tap;
use crate::guest::{Guest, Spec, again, file, kvm, opened};

/// Slots 1 to 4 of the root bus, and the buses behind the ports in slots 30 and 29.
const SCANNED: [(u32, u32); 6] = [(0, 1), (0, 2), (0, 3), (0, 4), (1, 0), (2, 0)];

/// For each key that is typed, prints the key, the low byte of each scanned device's ID, and the
/// key again.
fn scanner() -> Vec<u8> {
    let mut code = Code::new().print(">");
    for key in b'1'..=b'6' {
        code = code.wait_bit(0x3fd, 1).show_port(0x3f8);
        for (bus, slot) in SCANNED {
            let address = 1 << 31 | bus << 16 | slot << 11;
            code = code.out32(0xcf8, address).show_port(0xcfe);
        }
        code = code.out8(0x3f8, b'.').out8(0x3f8, key);
    }
    code.spin().bzimage()
}

/// What the guest finds in its scan number `key`, from 1 on.
fn scan(guest: &mut Guest, key: char) -> String {
    guest.type_in(&key.to_string());
    let output = guest.wait_output(&format!(".{key}"));
    let ids = output.split(key).nth(1).unwrap().chars();
    let names = ids.take(SCANNED.len()).map(|id| match id {
        'A' => "nic",
        'B' => "disk",
        'D' => "rng",
        char::REPLACEMENT_CHARACTER => "-",
        other => panic!("device ID {other:?}"),
    });
    names.collect::<Vec<_>>().join(" ")
}

fn port_of(guest: &mut Guest, id: &str) -> Option<u8> {
    let Answer::Devices { devices } = guest.ask(Operation::Devices).unwrap() else {
        panic!("no list of devices");
    };
    devices.iter().find(|device| device.id == id).unwrap().port
}

#[test]
fn devices_keep_their_addresses_through_restart_suspend_and_upgrade() {
    let (Some(_), Some(tap)) = (kvm(), tap("lqx-slots", [10, 9, 21, 1])) else {
        return;
    };
    let volume = || opened(&file(&[0; 4096]));
    let start = |disks: &[&str], slots: &[(&'static str, u8)], saved| {
        let disk = |id: &&str| DiskConfig::raw(id, volume().into_raw_fd());
        let taps = vec![tap.try_clone().unwrap().into_raw_fd()];
        let spec = Spec {
            disks: disks.iter().map(disk).collect(),
            nics: vec![NicConfig::over("lan", taps, [2, 0, 0, 0, 0, 1])],
            rng: true,
            hotplug_ports: 2,
            pci_slots: slots.to_vec(),
            saved,
            ..Spec::program(&scanner())
        };
        Guest::start(kvm().unwrap(), spec)
    };
    let stop = |mut guest: Guest| {
        guest.ask(Operation::Stop).unwrap();
        guest.wait_end();
    };
    let stored = [
        ("disk.root", 1),
        ("nic.lan", 2),
        ("rng", 3),
        ("disk.data", 4),
    ];

    // A guest from before slots were stored has the same layout, and gets a disk while it runs.
    let mut guest = start(&["root"], &[], None);
    guest.wait_output(">");
    assert_eq!(scan(&mut guest, '1'), "disk nic rng - - -");
    let add = Operation::AddDisk(DiskConfig::raw("late", 0));
    guest.ask_with(add, &[volume().as_fd()]).unwrap();
    assert_eq!(port_of(&mut guest, "late"), Some(30));
    assert_eq!(scan(&mut guest, '2'), "disk nic rng - disk -");

    // The saved state decides, even if the configuration has other slots.
    let state = guest.save();
    let other = [("disk.root", 1), ("disk.late", 2), ("nic.lan", 4)];
    let mut guest = start(&["root", "late"], &other, again(&state));
    port_of(&mut guest, "late");
    assert_eq!(scan(&mut guest, '3'), "disk nic rng - disk -");
    let mut guest = guest.hand_over();
    assert_eq!(scan(&mut guest, '4'), "disk nic rng - disk -");
    stop(guest);

    // The next boot, with a disk that was added meanwhile.
    let slots = [&stored[..], &[("disk.late", 30)]].concat();
    let mut guest = start(&["root", "late", "data"], &slots, None);
    guest.wait_output(">");
    assert_eq!(scan(&mut guest, '1'), "disk nic rng disk disk -");
    let remove = Operation::Remove {
        kind: DeviceKind::Disk,
        id: "late".to_owned(),
        force: true,
        within_ms: 60_000,
    };
    guest.ask(remove).unwrap();
    let mut guest = guest.hand_over();
    assert_eq!(scan(&mut guest, '2'), "disk nic rng disk - -");
    stop(guest);

    // Removing the first disk leaves a gap.
    let mut guest = start(&["data"], &stored, None);
    guest.wait_output(">");
    assert_eq!(scan(&mut guest, '1'), "- nic rng disk - -");
    stop(guest);
}

#[test]
fn a_removal_from_the_root_bus_survives_upgrade_and_suspend() {
    let Some(_) = kvm() else { return };
    let volume = || opened(&file(&[0; 4096]));
    let start = |disks: &[&str], saved| {
        let disk = |id: &&str| DiskConfig::raw(id, volume().into_raw_fd());
        let spec = Spec {
            machine: MachineType::Q35Lqx3,
            disks: disks.iter().map(disk).collect(),
            rng: true,
            hotplug_ports: 2,
            saved,
            ..Spec::program(&scanner())
        };
        Guest::start(kvm().unwrap(), spec)
    };
    let remove = |id: &str, force| Operation::Remove {
        kind: DeviceKind::Disk,
        id: id.to_owned(),
        force,
        within_ms: if force { 60_000 } else { 50 },
    };
    let mut guest = start(&["a", "b", "c"], None);
    guest.wait_output(">");
    // This guest ignores requests.
    guest.ask(remove("a", false)).unwrap_err();
    assert_eq!(scan(&mut guest, '1'), "disk disk disk rng - -");
    guest.ask(remove("a", true)).unwrap();
    let mut guest = guest.hand_over();
    assert_eq!(scan(&mut guest, '2'), "- disk disk rng - -");

    guest.ask(remove("b", true)).unwrap();
    let add = Operation::AddDisk(DiskConfig::raw("b", 0));
    guest.ask_with(add, &[volume().as_fd()]).unwrap();
    let state = guest.save();
    let mut guest = start(&["c", "b"], again(&state));
    assert_eq!(port_of(&mut guest, "b"), Some(30));
    assert_eq!(scan(&mut guest, '3'), "- - disk rng disk -");
    guest.ask(Operation::Stop).unwrap();
    guest.wait_end();
}
