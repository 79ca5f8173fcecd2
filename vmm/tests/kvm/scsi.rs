//! Disks behind virtio SCSI hosts, driven by Linux's own drivers.
//!
//! Environment as in `devices.rs`; it makes a loop device, which takes root.

use std::fs::File;
use std::os::fd::IntoRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::process::Command;

use vmm::config::{DiskBus, DiskConfig, OnDiskError};
use vmm::control::{Event, ExitReason, Operation};

use crate::guest::loop_device::loop_device;
use crate::guest::shell::{Shell, modules};
use crate::guest::{Guest, Spec, file, kernels, kvm, opened};

const DRIVERS: &str = "virtio_ring virtio virtio_pci_legacy_dev virtio_pci_modern_dev virtio_pci crct10dif_common crc-t10dif crc64 crc64-rocksoft t10-pi \
    scsi_common scsi_mod sd_mod virtio_scsi";

fn disk(id: &str, volume: &File) -> DiskConfig {
    DiskConfig {
        bus: DiskBus::Scsi,
        serial: id.to_owned(),
        ..DiskConfig::raw(id, opened(volume).into_raw_fd())
    }
}

/// `--setro` has all writes to a block device fail, also those of who has it open.
pub(crate) fn blockdev(how: &str, device: &File) {
    let mut blockdev = Command::new("/sbin/blockdev");
    blockdev
        .args([how, "/proc/self/fd/0"])
        .stdin(opened(device));
    assert!(blockdev.status().unwrap().success());
}

#[test]
fn linux_uses_its_scsi_disks_sees_one_grow_and_stands_while_the_other_fails() {
    let Some(kernel) = kernels().into_iter().next() else {
        return;
    };
    let drivers: Vec<_> = DRIVERS.split_whitespace().collect();
    let (data, large) = (file(b"written by the host\n"), file(&[0; 1 << 20]));
    data.set_len(16 << 20).unwrap();
    let (Some(kvm), Some(initrd), Some(device)) =
        (kvm(), modules(&drivers), loop_device(&large, 4096))
    else {
        return;
    };
    let disks = vec![
        DiskConfig {
            queues: Some(2),
            physical_sector_size: Some(512),
            ..disk("data", &data)
        },
        DiskConfig {
            on_error: OnDiskError::Pause,
            ..disk("large", &device)
        },
    ];
    let mut shell = Shell::of(Guest::start(
        kvm,
        Spec {
            vcpus: 2,
            disks,
            ..Spec::linux(&kernel, initrd)
        },
    ));
    // Which is which is a race.
    shell.run("cd /sys/block; until [ -e sda/queue ] && [ -e sdb/queue ]; do sleep 0.1; done");
    shell.run("a=sda b=sdb; grep -q data sda/device/wwid || a=sdb b=sda");
    assert_eq!(
        shell.run("cat $a/size $a/queue/write_cache $b/queue/logical_block_size; ls $a/mq | wc -l"),
        "32768\nwrite back\n512\n2"
    );
    assert_eq!(shell.run("head -n 1 /dev/$a"), "written by the host");
    shell.run("head -c 1048576 /dev/urandom >/tmp/bytes");
    shell.run("for cpu in 1 2; do taskset $cpu dd if=/tmp/bytes of=/dev/$a bs=1M seek=$cpu oflag=direct conv=fsync; done");
    assert!(shell.guest.metric("disk.data.flushes_total") > 0);

    let mut shell = Shell::awake(shell.guest.hand_over());
    let rescan = "echo 1 >$a/device/rescan; cat $a/queue/phys*_size $b/queue/phys*_size";
    assert_eq!(shell.run(rescan), "512\n4096");
    let same = "for at in 1 2; do dd if=/dev/$a bs=1M skip=$at count=1 iflag=direct 2>/dev/null | cmp - /tmp/bytes && echo same; done";
    assert_eq!(shell.run(same), "same\nsame");
    assert_eq!(shell.run("blkdiscard /dev/$a"), "");
    assert_eq!(data.metadata().unwrap().blocks(), 0);
    data.set_len(32 << 20).unwrap();
    shell
        .guest
        .ask(Operation::ResizeDisk {
            disk: "data".to_owned(),
            bytes: 32 << 20,
        })
        .unwrap();
    shell.run("until grep -q 65536 $a/size; do sleep 0.1; done");

    blockdev("--setro", &device);
    shell
        .guest
        .type_in("echo kept | dd of=/dev/$b conv=fsync; echo ended with $?\n");
    let cause = "Operation not permitted (os error 1)".to_owned();
    shell.guest.wait_event(&Event::DiskFails { cause });
    blockdev("--setrw", &device);
    shell.guest.wait_output("ended with 0");
    let mut written = [0; 4];
    large.read_exact_at(&mut written, 0).unwrap();
    assert_eq!(&written, b"kept");
    assert_eq!(shell.run("dmesg | grep 'I/O error'"), "");
    assert_eq!(shell.power_off(), ExitReason::GuestPowerOff);
}
