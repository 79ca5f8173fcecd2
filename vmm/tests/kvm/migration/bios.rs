//! Migration of the devices that BIOS guests use: VGA, SATA disks and interrupt pins.

use std::io::{Read, Write};
use std::net::TcpListener;

use vmm::config::{DiskBus, NicModel};

use super::*;
use crate::bios::{self, boot_disk, machine, store_key};
use crate::guest::PATIENCE;
use crate::guest::shell::{Shell, modules_of};

fn mirroring(id: &str) -> SendConfig {
    SendConfig {
        mirror: vec![id.to_owned()],
        ..options()
    }
}

#[test]
fn a_bios_guest_keeps_its_screen_and_its_mirrored_sata_disk() {
    if !ready() {
        return;
    }
    let (source, copy) = (boot_disk("sata"), volume(4 * MIB));
    let spec = |volume| Spec {
        display: true,
        ..machine(vec![bios::disk("root", DiskBus::Sata, volume)])
    };
    let mut vm = Process::boot(spec(&source));
    vm.wait_output("booted sata");
    let mut destination = vm.send_to(spec(&copy), direct(), mirroring("root"));
    vm.await_transfer(&mut destination);
    drop(vm);
    destination.run();
    store_key(&mut destination, 'm', &copy);
    let mut signature = [0; 2];
    copy.read_exact_at(&mut signature, 510).unwrap();
    assert_eq!(signature, [0x55, 0xaa]);
}

#[test]
fn slow_a_guest_keeps_its_disk_in_the_port_that_it_booted_from() {
    if !ready() {
        return;
    }
    let volume = boot_disk("sata");
    let spec = |slot| Spec {
        display: true,
        hotplug_ports: 2,
        pci_slots: vec![("disk.root", slot), ("display", slot - 20)],
        ..machine(vec![bios::disk("root", DiskBus::Sata, &volume)])
    };
    let mut vm = Process::boot(spec(30));
    vm.wait_output("booted sata");
    // The source's layout takes precedence over the destination's configuration.
    let mut destination = vm.send_to(spec(29), direct(), options());
    vm.await_transfer(&mut destination);
    drop(vm);
    destination.run();
    store_key(&mut destination, 'm', &volume);
}

#[test]
fn slow_linux_without_msi_keeps_its_disks_and_connection() {
    const DRIVERS: &str = "scsi_common scsi_mod libata libahci ahci sd_mod virtio_blk e1000e";
    let full = |name| std::env::var(format!("LQX_TEST_FULL_{name}")).ok();
    if !ready() {
        return;
    }
    let (Some(kernel), Some(modules)) = (full("KERNEL"), full("MODULES")) else {
        return eprintln!("SKIP: LQX_TEST_FULL_KERNEL or LQX_TEST_FULL_MODULES is not set");
    };
    let drivers: Vec<_> = DRIVERS.split(' ').collect();
    let (Some(initrd), Some(tap)) = (
        modules_of(&modules, &drivers),
        tap::tap("lqx-intx", [10, 9, 8, 1]),
    ) else {
        return;
    };
    let (shared, late) = (volume(64 * MIB), volume(MIB));
    late.write_all_at(b"hot-plugged\n", 0).unwrap();
    let spec = || {
        let taps = vec![tap.try_clone().unwrap().into_raw_fd()];
        let mut spec = Spec::linux(&kernel, initrd.try_clone().unwrap());
        spec.cmdline.push_str(" pci=nomsi");
        let local = bios::disk("local", DiskBus::Sata, &volume(64 * MIB));
        spec.disks = vec![local, disk("shared", &shared)];
        spec.nics = vec![NicConfig {
            model: NicModel::E1000e,
            ..NicConfig::over("lan", taps, [2, 0, 0, 0, 0, 7])
        }];
        spec.hotplug_ports = 1;
        spec
    };
    let Process { guest, child } = Process::boot(spec());
    let mut shell = Shell::of(guest);
    shell.run("until [ -b /dev/sda ] && [ -b /dev/vda ]; do sleep 0.1; done");
    let add = Operation::AddDisk(DiskConfig {
        bus: DiskBus::Sata,
        ..DiskConfig::raw("late", 0)
    });
    shell.guest.ask_with(add, &[opened(&late).as_fd()]).unwrap();
    shell.run("until [ -b /dev/sdb ]; do sleep 0.1; done");
    let listener = TcpListener::bind("10.9.8.1:7").unwrap();
    shell.run("ifconfig eth0 10.9.8.2 up; (until nc 10.9.8.1 7 -e cat; do sleep 1; done) &");
    let (mut connection, _) = listener.accept().unwrap();
    connection.set_read_timeout(Some(PATIENCE)).unwrap();
    let pins = shell.run("grep -E 'ahci|virtio|eth0' /proc/interrupts | grep -c fasteoi");
    assert_eq!(pins, "4");
    shell.run(
        "head -c 16384 /dev/urandom > /tmp/block; (i=0; until [ -e /tmp/stop ]; do \
         for d in sda vda; do dd if=/tmp/block of=/dev/$d bs=16k seek=$i conv=fsync 2>/dev/null; done; \
         i=$((i+1)); done; echo $i > /tmp/count) &",
    );

    let mut vm = Process {
        guest: shell.guest,
        child,
    };
    vm.wait_metric("disk.local.flushes_total", 3);
    let mut spec = spec();
    spec.disks.push(bios::disk("late", DiskBus::Sata, &late));
    let mut destination = vm.send_to(spec, direct(), mirroring("local"));
    vm.await_transfer(&mut destination);
    drop(vm);
    destination.run();
    let Process {
        guest,
        child: _child,
    } = destination;
    let mut shell = Shell::awake(guest);
    let mut echo = [0; 4];
    connection.write_all(b"open").unwrap();
    connection.read_exact(&mut echo).unwrap();
    assert_eq!(&echo, b"open");

    // The writes continue in a snapshot's overlay.
    shell.guest.wait_metric("disk.local.flushes_total", 3);
    let overlay = crate::overlays::overlay(64 * MIB);
    let disks = vec![("local".to_owned(), 1)];
    let taken = shell
        .guest
        .ask_with(Operation::Snapshot { disks }, &[overlay.as_fd()]);
    taken.unwrap();
    let (empty, writes) = (
        overlay.metadata().unwrap().len(),
        shell.guest.metric("disk.local.writes_total"),
    );
    shell
        .guest
        .wait_metric("disk.local.writes_total", writes + 3);
    assert!(overlay.metadata().unwrap().len() > empty);

    let count =
        shell.run("touch /tmp/stop; until [ -s /tmp/count ]; do sleep 0.1; done; cat /tmp/count");
    let expected = shell.run(&format!(
        "yes /tmp/block | head -n {count} | xargs cat | md5sum"
    ));
    for disk in ["sda", "vda"] {
        let read =
            format!("dd if=/dev/{disk} bs=16k count={count} iflag=direct 2>/dev/null | md5sum");
        assert_eq!(shell.run(&read), expected, "{disk}");
    }
    assert_eq!(shell.run("head -n 1 /dev/sdb"), "hot-plugged");
    let trouble = shell.run("dmesg | grep 'nobody cared\\|I/O error\\|exception Emask'");
    assert_eq!(trouble, "");
}
