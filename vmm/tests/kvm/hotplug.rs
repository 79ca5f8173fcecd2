//! Disks and NICs that come and go under a running Linux, by its own drivers for slots: ACPI's, and PCI Express's where that
//! is told to take over.
//!
//! Environment as in `devices.rs`, and for the kernel of a later release `LQX_TEST_NEWER_KERNEL` and `LQX_TEST_NEWER_MODULES`.

use std::fs::File;
use std::os::fd::{AsFd, IntoRawFd};
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use vmm::config::{DiskConfig, MachineType, NicConfig};
use vmm::control::{Answer, Device, DeviceKind, ExitReason, Operation, RefusalCode};

use crate::guest;
use crate::guest::shell::{Shell, modules, modules_of};
use crate::guest::tap::tap;
use crate::guest::{Guest, Spec, kernels, kvm, opened};

const MIB: u64 = 1 << 20;
const PORTS: u8 = 4;
/// A guest that was asked by the button waits five seconds before it lets go, in case somebody changes his mind.
const GUEST_WITHIN: Duration = Duration::from_secs(60);

const DRIVERS: [&str; 9] = [
    "virtio_ring",
    "virtio",
    "virtio_pci_legacy_dev",
    "virtio_pci_modern_dev",
    "virtio_pci",
    "virtio_blk",
    "failover",
    "net_failover",
    "virtio_net",
];

fn linux() -> Option<Shell> {
    linux_with("")
}

/// The same with more words for the kernel.
fn linux_with(words: &str) -> Option<Shell> {
    let kernel = kernels().into_iter().next()?;
    start(&kernel, modules(&DRIVERS)?, words)
}

fn start(kernel: &str, initrd: File, words: &str) -> Option<Shell> {
    let kvm = kvm()?;
    let mut spec = Spec::linux(kernel, initrd);
    spec.cmdline += " ";
    spec.cmdline += words;
    spec.hotplug_ports = PORTS;
    Some(Shell::of(Guest::start(kvm, spec)))
}

fn volume(text: &str) -> File {
    let file = tempfile::tempfile().unwrap();
    file.set_len(8 * MIB).unwrap();
    file.write_all_at(text.as_bytes(), 0).unwrap();
    file
}

fn add(id: &str) -> Operation {
    Operation::AddDisk(DiskConfig {
        serial: id.to_owned(),
        ..DiskConfig::raw(id, 0)
    })
}

fn remove(kind: DeviceKind, id: &str, force: bool, within: Duration) -> Operation {
    Operation::Remove {
        kind,
        id: id.to_owned(),
        force,
        within_ms: within.as_millis() as u32,
    }
}

/// Waits in the guest until the condition of its shell is true; says if it never is.
fn until(shell: &mut Shell, condition: &str) {
    let command =
        format!("for i in $(seq 600); do {condition} && echo true && break; sleep 0.1; done");
    let said = shell.run(&command);
    assert_eq!(said, "true", "{condition}");
}

/// The scenarios share one boot. Each leaves the slots empty.
#[test]
fn linux_hot_adds_and_removes_a_disk_and_a_nic() {
    let Some(mut shell) = linux() else { return };
    check_disk_hot_plug(&mut shell);
    check_nic_hot_plug(&mut shell);
    assert_eq!(shell.power_off(), ExitReason::GuestPowerOff);
}

#[test]
#[ignore = "boots Linux"]
fn linux_finds_a_disk_in_its_port_at_boot_and_releases_it() {
    let (Some(kvm), Some(kernel)) = (kvm(), kernels().into_iter().next()) else {
        return;
    };
    let Some(initrd) = modules(&DRIVERS) else {
        return;
    };
    let disk = opened(&volume("from the host\n")).into_raw_fd();
    let spec = Spec {
        disks: vec![DiskConfig::raw("late", disk)],
        hotplug_ports: PORTS,
        pci_slots: vec![("disk.late", 29)],
        ..Spec::linux(&kernel, initrd)
    };
    let mut shell = Shell::of(Guest::start(kvm, spec));
    assert_eq!(shell.run("head -n 1 /dev/vda"), "from the host");
    let path = shell.run("readlink /sys/block/vda");
    assert!(path.contains("/0000:00:1d.0/0000:02:00.0/"), "{path}");
    let removal = remove(DeviceKind::Disk, "late", false, GUEST_WITHIN);
    assert_eq!(shell.guest.ask(removal).unwrap(), Answer::Done);
    until(&mut shell, "[ ! -b /dev/vda ]");
    assert_eq!(shell.power_off(), ExitReason::GuestPowerOff);
}

#[test]
#[ignore = "boots Linux"]
fn linux_releases_disks_and_a_nic_of_the_root_bus() {
    let (Some(kvm), Some(kernel)) = (kvm(), kernels().into_iter().next()) else {
        return;
    };
    let (Some(initrd), Some(tap)) = (modules(&DRIVERS), tap("lqx-eject", [10, 9, 77, 1])) else {
        return;
    };
    let disk = |id| DiskConfig::raw(id, opened(&volume(&format!("{id}\n"))).into_raw_fd());
    let spec = Spec {
        machine: MachineType::Q35Lqx3,
        disks: vec![disk("asked"), disk("forced"), disk("kept")],
        nics: vec![NicConfig::over(
            "lan",
            vec![tap.into_raw_fd()],
            [2, 0, 0, 0, 0, 1],
        )],
        hotplug_ports: PORTS,
        ..Spec::linux(&kernel, initrd)
    };
    let mut shell = Shell::of(Guest::start(kvm, spec));
    // udev would name the NIC after a slot whose name is a positive number.
    let numbered = shell.run("ls /sys/bus/pci/slots | grep -c '^[1-9]'");
    assert_eq!(numbered, PORTS.to_string());
    for (kind, id, slot) in [
        (DeviceKind::Disk, "asked", 1),
        (DeviceKind::Disk, "forced", 2),
        (DeviceKind::Nic, "lan", 4),
    ] {
        let path = format!("/sys/bus/pci/devices/0000:00:0{slot}.0");
        until(&mut shell, &format!("[ -e {path}/driver ]"));
        let removal = remove(kind, id, id == "forced", GUEST_WITHIN);
        assert_eq!(shell.guest.ask(removal).unwrap(), Answer::Done);
        until(&mut shell, &format!("[ ! -e {path} ]"));
    }
    assert_eq!(shell.run("head -n 1 /dev/vdc"), "kept");
    assert_eq!(shell.power_off(), ExitReason::GuestPowerOff);
}

fn check_disk_hot_plug(shell: &mut Shell) {
    let file = volume("from the host\n");
    let given = opened(&file);
    assert_eq!(
        shell.run("ls /sys/bus/pci/slots | wc -l"),
        PORTS.to_string()
    );
    assert_eq!(shell.run("ls /sys/block | grep vd | wc -l"), "0");

    let start = Instant::now();
    let added = shell.guest.ask_with(add("late"), &[given.as_fd()]);
    assert_eq!(added.unwrap(), Answer::Done);
    until(shell, "[ -b /dev/vda ]");
    println!("hotplug: a disk came in {} ms", start.elapsed().as_millis());
    assert_eq!(shell.run("cat /sys/block/vda/serial"), "late");
    assert_eq!(shell.run("head -n 1 /dev/vda"), "from the host");
    shell.run("echo 'from the guest' | dd of=/dev/vda bs=512 seek=8 conv=sync,fsync 2>/dev/null");
    let mut written = [0; 15];
    file.read_exact_at(&mut written, 8 * 512).unwrap();
    assert_eq!(&written, b"from the guest\n");
    // Doorbells do not leave the kernel here either.
    assert_eq!(shell.guest.metric("disk.late.slow_doorbells_total"), 0);
    assert!(shell.guest.metric("disk.late.flushes_total") > 0);

    let twice = shell.guest.ask_with(add("late"), &[given.as_fd()]);
    assert_eq!(twice.unwrap_err().code, RefusalCode::Exists);
    let devices = vec![Device {
        kind: DeviceKind::Disk,
        id: "late".into(),
        removable: true,
        port: Some(30),
        overlay: 0,
    }];
    let listed = shell.guest.ask(Operation::Devices).unwrap();
    assert_eq!(listed, Answer::Devices { devices });

    // Written, and not yet flushed: a guest that is asked does not lose it.
    shell.run("echo 'last words' | dd of=/dev/vda bs=512 seek=9 conv=sync 2>/dev/null");
    let start = Instant::now();
    let gone = shell
        .guest
        .ask(remove(DeviceKind::Disk, "late", false, GUEST_WITHIN));
    assert_eq!(gone.unwrap(), Answer::Done);
    println!("hotplug: a disk went in {} ms", start.elapsed().as_millis());
    until(shell, "[ ! -b /dev/vda ]");
    let mut written = [0; 11];
    file.read_exact_at(&mut written, 9 * 512).unwrap();
    assert_eq!(&written, b"last words\n");
    let listed = shell.guest.ask(Operation::Devices).unwrap();
    assert_eq!(listed, Answer::Devices { devices: vec![] });
    let Ok(Answer::Metrics { counters }) = shell.guest.ask(Operation::Metrics) else {
        panic!("no counters");
    };
    assert!(
        !counters.keys().any(|name| name.starts_with("disk.")),
        "{counters:?}"
    );
    let unknown = shell
        .guest
        .ask(remove(DeviceKind::Disk, "late", false, GUEST_WITHIN));
    assert_eq!(unknown.unwrap_err().code, RefusalCode::NotFound);
}

/// A guest that has taken hot-plug for itself and does not heed ACPI gets along.
#[test]
fn a_disk_comes_and_goes_by_native_hot_plug() {
    let Some(mut shell) = linux_with("pcie_ports=native acpiphp.disable=1") else {
        return;
    };
    come_and_go(&mut shell, "natively");
    assert_eq!(shell.power_off(), ExitReason::GuestPowerOff);
}

/// It boots directly, knows its slots, and lets go of what it is asked for.
#[test]
fn a_later_linux_boots_and_disks_come_and_go() {
    let named = |name| std::env::var(name).map_err(|_| eprintln!("SKIP: {name} names nothing"));
    let (Ok(kernel), Ok(modules)) = (
        named("LQX_TEST_NEWER_KERNEL"),
        named("LQX_TEST_NEWER_MODULES"),
    ) else {
        return;
    };
    let Some(initrd) = modules_of(&modules, &DRIVERS) else {
        return;
    };
    let begun = Instant::now();
    let Some(mut shell) = start(&kernel, initrd, "") else {
        return;
    };
    let release = shell.run("uname -r");
    println!("{release} was up after {} ms", begun.elapsed().as_millis());
    assert!(modules.ends_with(&release), "{release}, not {modules}");
    come_and_go(&mut shell, &release);
    assert_eq!(shell.power_off(), ExitReason::GuestPowerOff);
}

fn come_and_go(shell: &mut Shell, how: &str) {
    let file = volume("from the host\n");
    for round in 0..2 {
        let begun = Instant::now();
        let added = shell.guest.ask_with(add("d"), &[file.as_fd()]);
        assert_eq!(added.unwrap(), Answer::Done);
        until(shell, "[ -b /dev/vda ]");
        let came = begun.elapsed().as_millis();
        assert_eq!(shell.run("head -n 1 /dev/vda"), "from the host");
        let begun = Instant::now();
        let gone = shell
            .guest
            .ask(remove(DeviceKind::Disk, "d", false, GUEST_WITHIN));
        assert_eq!(gone.unwrap(), Answer::Done);
        let went = begun.elapsed().as_millis();
        until(shell, "[ ! -b /dev/vda ]");
        println!("hotplug: round {round}, {how}: it came in {came} ms and went in {went} ms");
    }
}

#[test]
fn devices_fill_the_ports_and_leave_by_force_and_the_slots_are_used_again() {
    let Some(mut shell) = linux() else { return };
    let file = volume("");
    let before = resources();
    for round in 0..2 {
        for id in ["a", "b", "c", "d"] {
            let added = shell.guest.ask_with(add(id), &[file.as_fd()]);
            assert_eq!(added.unwrap(), Answer::Done, "{id}");
        }
        let full = shell.guest.ask_with(add("e"), &[file.as_fd()]);
        assert_eq!(full.unwrap_err().code, RefusalCode::NoSlot);
        until(
            &mut shell,
            "[ $(ls 2>/dev/null /sys/block | grep -c vd) = 4 ]",
        );
        // Linux 6.1 may wait for ever for a request that was under way when its disk was torn off.
        let idle =
            shell.run("for d in a b c d; do dd if=/dev/vd$d bs=1M 2>/dev/null; done | wc -c");
        assert_eq!(idle, (4 * 8 * MIB).to_string());
        let start = Instant::now();
        for id in ["a", "b", "c", "d"] {
            let gone = shell
                .guest
                .ask(remove(DeviceKind::Disk, id, true, GUEST_WITHIN));
            assert_eq!(gone.unwrap(), Answer::Done, "{id}");
        }
        println!(
            "hotplug: round {round}: four disks torn off in {} ms",
            start.elapsed().as_millis()
        );
        until(
            &mut shell,
            "[ $(ls 2>/dev/null /sys/block | grep -c vd) = 0 ]",
        );
        // The guest's driver waits a second after it has switched a slot off.
        until(
            &mut shell,
            "[ \"$(cat /sys/bus/pci/slots/*/power | sort -u)\" = 0 ]",
        );
    }
    // A guest that stands still lets go of nothing; what was asked of it is refused, and the device stays.
    shell.guest.ask_with(add("a"), &[file.as_fd()]).unwrap();
    until(&mut shell, "[ -b /dev/vda ]");
    shell.guest.ask(Operation::Pause).unwrap();
    let within = Duration::from_millis(200);
    let silent = shell
        .guest
        .ask(remove(DeviceKind::Disk, "a", false, within));
    assert_eq!(silent.unwrap_err().code, RefusalCode::GuestSilent);
    shell.guest.ask(Operation::Resume).unwrap();
    assert_eq!(
        shell.run("dd if=/dev/vda bs=1M count=1 2>/dev/null | wc -c"),
        "1048576"
    );
    let gone = shell
        .guest
        .ask(remove(DeviceKind::Disk, "a", true, GUEST_WITHIN));
    assert_eq!(gone.unwrap(), Answer::Done);
    assert_back_to(before);
    assert_eq!(shell.power_off(), ExitReason::GuestPowerOff);
}

#[test]
fn nothing_is_left_of_devices_that_came_and_went() {
    const ROUNDS: usize = 200;
    let Some(kvm) = kvm() else { return };
    let code = guest::code::Code::new().print("running").echo().bzimage();
    let spec = Spec {
        hotplug_ports: 2,
        ..Spec::program(&code)
    };
    let mut guest = Guest::start(kvm, spec);
    guest.wait_output("running");
    let file = volume("");
    let before = resources();
    for round in 0..ROUNDS {
        let added = guest.ask_with(add("d"), &[file.as_fd()]);
        assert_eq!(added.unwrap(), Answer::Done, "round {round}");
        let gone = guest.ask(remove(DeviceKind::Disk, "d", true, GUEST_WITHIN));
        assert_eq!(gone.unwrap(), Answer::Done, "round {round}");
        assert_back_to(before);
    }
    // What a program without a driver does not answer is refused in time.
    guest.ask_with(add("d"), &[file.as_fd()]).unwrap();
    let within = Duration::from_millis(100);
    let silent = guest.ask(remove(DeviceKind::Disk, "d", false, within));
    assert_eq!(silent.unwrap_err().code, RefusalCode::GuestSilent);
    guest.ask(Operation::Stop).unwrap();
    assert_eq!(guest.wait_end().0, ExitReason::Stopped);
}

/// A thread that has been joined is still seen for a moment.
fn assert_back_to(before: (usize, usize)) {
    let deadline = Instant::now() + Duration::from_secs(5);
    while resources() != before && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(1));
    }
    assert_eq!(resources(), before, "descriptors and threads");
}

/// Descriptors and threads of this process.
fn resources() -> (usize, usize) {
    let count = |path| std::fs::read_dir(path).unwrap().count();
    (count("/proc/self/fd"), count("/proc/self/task"))
}

fn check_nic_hot_plug(shell: &mut Shell) {
    let Some(tap) = tap("lqxp0", [192, 0, 2, 1]) else {
        return;
    };
    let nic = Operation::AddNic(NicConfig::over("lan", vec![0], [2, 0, 0, 0, 0, 7]));
    let start = Instant::now();
    let added = shell.guest.ask_with(nic, &[tap.as_fd()]);
    assert_eq!(added.unwrap(), Answer::Done);
    until(shell, "[ -e /sys/class/net/eth0 ]");
    println!("hotplug: a NIC came in {} ms", start.elapsed().as_millis());
    shell.run("ifconfig eth0 192.0.2.2 up");
    let pinged = shell.run("ping -c 3 -W 20 192.0.2.1 | grep received");
    assert!(pinged.contains("3 packets received"), "{pinged}");
    let gone = shell
        .guest
        .ask(remove(DeviceKind::Nic, "lan", false, GUEST_WITHIN));
    assert_eq!(gone.unwrap(), Answer::Done);
    until(shell, "[ ! -e /sys/class/net/eth0 ]");
}
