//! Linux in a machine with the maximums that an emulated host allows.

use std::fs::File;
use std::os::fd::{AsFd, IntoRawFd};
use std::os::unix::fs::FileExt;

use rustix::process::{Resource, getrlimit, setrlimit};
use vmm::config::{DiskBus, DiskConfig, VCPUS_MAX};
use vmm::control::{DeviceKind, Operation};

use crate::guest::shell::{Shell, modules};
use crate::guest::{Guest, Spec, file, kernels, kvm, opened};
use crate::overlays::overlay;
use crate::pvscsi;

const SIZE: u64 = 1 << 20;
const DRIVERS: &str = "virtio_ring virtio virtio_pci_legacy_dev virtio_pci_modern_dev virtio_pci \
    virtio_blk crct10dif_common crc-t10dif crc64 crc64-rocksoft t10-pi scsi_common scsi_mod sd_mod \
    virtio_scsi vmw_pvscsi";
/// Reads every disk, and counts the different labels.
const COUNT: &str = "for d in /dev/[sv]d*; do read l <$d; echo $l; done | sort -u | grep -c ^disk";

fn volume(number: usize) -> File {
    let volume = file(format!("disk{number}\n").as_bytes());
    volume.set_len(SIZE).unwrap();
    volume
}

fn await_disks(shell: &mut Shell, count: usize) {
    shell.run(&format!(
        "until set -- /dev/[sv]d*; [ $# = {count} ]; do sleep 1; done"
    ));
}

#[test]
fn linux_uses_60_disks_8_hot_plug_slots_and_io_threads() {
    let drivers = Vec::from_iter(DRIVERS.split_whitespace());
    let (Some(kvm), Some(kernel), Some(initrd)) =
        (kvm(), kernels().into_iter().next(), modules(&drivers))
    else {
        return;
    };
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit).unwrap();

    let volumes: Vec<File> = (0..60).map(volume).collect();
    let id = |number: usize| format!("d{number}");
    let scsi = |number: usize| DiskConfig {
        bus: DiskBus::Scsi,
        queues: Some(2),
        ..DiskConfig::raw(&id(number), opened(&volumes[number]).into_raw_fd())
    };
    let target = |number: usize| pvscsi::disk(&id(number), (0, number as u8 + 8), &volumes[number]);
    let spec = Spec {
        vcpus: 2,
        vcpus_max: VCPUS_MAX,
        disks: (0..2).map(scsi).chain((2..52).map(target)).collect(),
        hotplug_ports: 2,
        // 00:09.7, without a function 0, and 00:01.1 beside the PVSCSI controller.
        pci_slots: vec![("disk.d0", 9 + 7 * 32), ("disk.d1", 1 + 32)],
        ..Spec::linux(&kernel, initrd)
    };
    let mut shell = Shell::of(Guest::start_with(kvm, spec, |mut config| {
        (config.extra_hotplug_ports, config.io_threads) = (6, 2);
        Some(std::thread::spawn(move || vmm::run(config)))
    }));
    assert_eq!(shell.run("cat /sys/devices/system/cpu/possible"), "0-127");
    await_disks(&mut shell, 52);
    for (number, volume) in volumes.iter().enumerate().skip(52) {
        let add = Operation::AddDisk(DiskConfig::raw(&id(number), 0));
        shell
            .guest
            .ask_with(add, &[opened(volume).as_fd()])
            .unwrap();
    }
    await_disks(&mut shell, 60);

    // Each vCPU has its own queue, and so its own I/O thread.
    shell.run("a=/dev/$(ls /sys/bus/pci/devices/0000:00:09.7/virtio*/host*/target*/*/block)");
    let write = |text: &str| {
        format!(
            "for c in 1 2; do echo {text}$c | taskset $c dd of=$a bs=4096 seek=$c conv=sync,fsync oflag=direct; done"
        )
    };
    shell.run(&write("old"));
    let overlays: Vec<File> = (0..60).map(|_| overlay(SIZE)).collect();
    let fds: Vec<_> = overlays.iter().map(|it| it.as_fd()).collect();
    let disks = (0..60).map(|number| (id(number), 1)).collect();
    shell
        .guest
        .ask_with(Operation::Snapshot { disks }, &fds)
        .unwrap();
    shell.run(&write("new"));

    let mut shell = Shell::awake(shell.guest.hand_over());
    assert_eq!(shell.run(COUNT), "60");
    assert_eq!(shell.run("strings $a"), "disk0\nnew1\nnew2");
    for (offset, expected) in [(4096, b"old1"), (8192, b"old2")] {
        let mut frozen = [0_u8; 4];
        volumes[0].read_exact_at(&mut frozen, offset).unwrap();
        assert_eq!(&frozen, expected);
    }
    let remove = Operation::Remove {
        kind: DeviceKind::Disk,
        id: id(59),
        force: false,
        within_ms: 60_000,
    };
    shell.guest.ask(remove).unwrap();
    await_disks(&mut shell, 59);
    assert_eq!(shell.run("dmesg | grep 'I/O error'"), "");
    shell.guest.ask(Operation::Stop).unwrap();
    shell.guest.wait_end();
}
