//! Disks as NVMe drives, driven by Linux's own driver.
//!
//! Environment as in `devices.rs`.

use std::fs::File;
use std::os::fd::{AsFd, IntoRawFd};
use std::os::unix::fs::FileExt;
use std::time::Duration;

use vmm::config::{DiskBus, DiskConfig};
use vmm::control::{Answer, DeviceKind, ExitReason, Operation};

use crate::guest::loop_device::loop_device;
use crate::guest::shell::{Shell, modules};
use crate::guest::{Guest, Spec, kernels, kvm, opened};

const MIB: u64 = 1 << 20;
const GUEST_WITHIN: Duration = Duration::from_secs(60);

/// Drivers, each behind those it needs.
const DRIVERS: [&str; 7] = [
    "crct10dif_common",
    "crc-t10dif",
    "crc64",
    "crc64-rocksoft",
    "t10-pi",
    "nvme-core",
    "nvme",
];

fn linux(change: impl FnOnce(&mut Spec)) -> Option<Shell> {
    let kvm = kvm()?;
    let kernel = kernels().into_iter().next()?;
    let mut spec = Spec::linux(&kernel, modules(&DRIVERS)?);
    change(&mut spec);
    Some(Shell::of(Guest::start(kvm, spec)))
}

fn volume(size: u64) -> File {
    let file = tempfile::tempfile().unwrap();
    file.set_len(size).unwrap();
    file
}

fn disk(id: &str, file: &File, read_only: bool) -> DiskConfig {
    DiskConfig {
        read_only,
        serial: format!("{id}-0001"),
        bus: DiskBus::Nvme,
        ..DiskConfig::raw(id, opened(file).into_raw_fd())
    }
}

/// Waits in the guest until the condition of its shell is true; says if it never is.
fn until(shell: &mut Shell, condition: &str) {
    let command =
        format!("for i in $(seq 600); do {condition} && echo true && break; sleep 0.1; done");
    if shell.run(&command) != "true" {
        let tail = shell.run("dmesg | tail -n 30; ls /dev/nvme*");
        panic!("not in time: {condition}\n{tail}");
    }
}

fn assert_no_errors(shell: &mut Shell, disk: &str, counters: &[&str]) {
    for counter in counters {
        assert_eq!(
            shell.guest.metric(&format!("disk.{disk}.{counter}")),
            0,
            "{disk} {counter}"
        );
    }
}

#[test]
fn linux_reads_writes_flushes_and_discards_its_nvme_disk() {
    let (data, fixed) = (volume(64 * MIB), volume(MIB + 512));
    data.write_all_at(b"written by the host\n", 8 * 512)
        .unwrap();
    let Some(mut shell) = linux(|spec| {
        spec.disks = vec![disk("data", &data, false), disk("fixed", &fixed, true)];
        spec.vcpus = 2;
    }) else {
        return;
    };
    until(&mut shell, "[ -b /dev/nvme0n1 ] && [ -b /dev/nvme1n1 ]");
    assert_eq!(shell.run("cat /sys/class/nvme/nvme0/serial"), "data-0001");
    assert_eq!(
        shell.run("cat /sys/class/nvme/nvme0/model"),
        "limiquantix NVMe disk"
    );
    assert_eq!(
        shell.run("cat /sys/block/nvme0n1/size /sys/block/nvme1n1/size"),
        "131072\n2049"
    );
    assert_eq!(
        shell.run("cat /sys/block/nvme0n1/ro /sys/block/nvme1n1/ro"),
        "0\n1"
    );
    assert_eq!(
        shell.run("cat /sys/block/nvme0n1/queue/write_cache"),
        "write back"
    );
    assert_eq!(
        shell.run("cat /sys/block/nvme0n1/queue/max_hw_sectors_kb"),
        "1024"
    );
    // Two disks are two: neither takes the other for itself seen from elsewhere.
    let names = shell.run("cat /sys/block/nvme0n1/wwid /sys/block/nvme1n1/wwid | sort -u | wc -l");
    assert_eq!(names, "2");
    let read = shell.run("dd if=/dev/nvme0n1 bs=512 skip=8 count=1 2>/dev/null | head -n 1");
    assert_eq!(read, "written by the host");

    // Small and durable: flushed, so the host has it, whatever happens to the guest.
    shell.run("echo 'written by the guest' | dd of=/dev/nvme0n1 bs=512 seek=16 conv=sync,fsync 2>/dev/null");
    let mut written = [0; 21];
    data.read_exact_at(&mut written, 16 * 512).unwrap();
    assert_eq!(&written, b"written by the guest\n");
    assert!(shell.guest.metric("disk.data.flushes_total") > 0);

    // Large, with many commands in flight from both processors, and read back from the disk.
    let doorbells = shell.guest.metric("disk.data.slow_doorbells_total");
    shell.run("dd if=/dev/urandom of=/tmp/random bs=64k count=256 2>/dev/null");
    shell.run("taskset 1 dd if=/tmp/random of=/dev/nvme0n1 bs=64k seek=16 count=128 conv=fsync 2>/dev/null & \
               taskset 2 dd if=/tmp/random of=/dev/nvme0n1 bs=64k skip=128 seek=144 count=128 conv=fsync 2>/dev/null; wait");
    shell.run("echo 3 > /proc/sys/vm/drop_caches");
    let sums = shell.run(
        "md5sum < /tmp/random; dd if=/dev/nvme0n1 bs=64k skip=16 count=256 2>/dev/null | md5sum",
    );
    let (left, right) = sums.split_once('\n').unwrap();
    assert_eq!(left, right);
    assert!(shell.guest.metric("disk.data.read_bytes_total") >= 16 * MIB);
    // Once Linux has given us its doorbell buffer, doorbells do not leave the kernel: but for one of each queue's first.
    let slow = shell.guest.metric("disk.data.slow_doorbells_total");
    println!(
        "nvme: {doorbells} doorbells exited before, {} then",
        slow - doorbells
    );
    assert_eq!(slow, doorbells);

    // Discarded space reads as zeroes and is given back to the host.
    shell
        .run("blkdiscard -o 1048576 -l 16777216 /dev/nvme0n1 && echo 3 > /proc/sys/vm/drop_caches");
    let zeroes =
        shell.run("dd if=/dev/nvme0n1 bs=64k skip=16 count=256 2>/dev/null | tr -d '\\0' | wc -c");
    assert_eq!(zeroes, "0");
    assert!(shell.guest.metric("disk.data.discards_total") > 0);
    let refused = shell.run("echo x > /dev/nvme1n1 || echo refused");
    assert!(refused.ends_with("refused"), "{refused}");

    // The driver lets go of it and takes it again.
    let address = shell.run("basename $(readlink /sys/class/nvme/nvme0/device)");
    shell.run(&format!(
        "cd /sys/bus/pci/drivers/nvme; echo {address} > unbind; echo {address} > bind"
    ));
    until(&mut shell, "[ -b /dev/nvme0n1 ]");
    let read = shell.run("dd if=/dev/nvme0n1 bs=512 skip=16 count=1 2>/dev/null | head -n 1");
    assert_eq!(read, "written by the guest");
    assert!(shell.guest.metric("disk.data.resets_total") > 0);
    for disk in ["data", "fixed"] {
        let counters = [
            "guest_errors_total",
            "host_errors_total",
            "unroutable_interrupts_total",
        ];
        assert_no_errors(&mut shell, disk, &counters);
    }
    assert_eq!(shell.power_off(), ExitReason::GuestPowerOff);
}

#[test]
fn an_nvme_disk_of_large_blocks_has_512_byte_sectors_in_the_guest() {
    let file = volume(32 * MIB);
    let Some(device) = loop_device(&file, 4096) else {
        return;
    };
    let Some(mut shell) = linux(|spec| spec.disks = vec![disk("large", &device, false)]) else {
        return;
    };
    until(&mut shell, "[ -b /dev/nvme0n1 ]");
    // Linux limits the physical block size to the atomic write unit, which is one sector.
    assert_eq!(
        shell.run("cd /sys/block/nvme0n1; cat size queue/logical_block_size queue/minimum_io_size"),
        "65536\n512\n4096"
    );
    shell.run("echo 'in the second block' | dd of=/dev/nvme0n1 bs=4096 seek=1 conv=sync,fsync 2>/dev/null");
    assert_eq!(
        shell.run("echo 3 > /proc/sys/vm/drop_caches; dd if=/dev/nvme0n1 bs=4096 skip=1 count=1 2>/dev/null | head -n 1"),
        "in the second block"
    );
    let mut written = [0; 20];
    device.read_exact_at(&mut written, 4096).unwrap();
    assert_eq!(&written, b"in the second block\n");
    shell.run("blkdiscard -o 4096 -l 8192 /dev/nvme0n1");
    device.read_exact_at(&mut written, 4096).unwrap();
    assert_eq!(written, [0; 20]);
    assert_no_errors(
        &mut shell,
        "large",
        &["guest_errors_total", "host_errors_total"],
    );
    assert_eq!(shell.power_off(), ExitReason::GuestPowerOff);
}

#[test]
fn an_nvme_disk_comes_grows_and_goes() {
    let Some(mut shell) = linux(|spec| spec.hotplug_ports = 2) else {
        return;
    };
    let disks =
        [("late", "nvme0", false), ("later", "nvme1", true)].map(|it| (it, volume(8 * MIB)));
    for ((id, nvme, _), file) in &disks {
        let add = Operation::AddDisk(DiskConfig {
            serial: (*id).to_owned(),
            bus: DiskBus::Nvme,
            ..DiskConfig::raw(id, 0)
        });
        let added = shell.guest.ask_with(add, &[opened(file).as_fd()]);
        assert_eq!(added.unwrap(), Answer::Done);
        until(&mut shell, &format!("[ -b /dev/{nvme}n1 ]"));
        let serial = shell.run(&format!("cat /sys/class/nvme/{nvme}/serial"));
        assert_eq!(serial, *id);
    }
    for ((id, nvme, force), file) in disks {
        let write = |shell: &mut Shell, text: &str, sector: u64, how: &str| {
            shell.run(&format!(
                "echo '{text}' | dd of=/dev/{nvme}n1 bs=512 seek={sector} conv={how} 2>/dev/null"
            ));
        };
        let is_written = |text: &str, sector: u64| {
            let mut written = vec![0; text.len()];
            file.read_exact_at(&mut written, sector * 512).unwrap();
            assert_eq!(String::from_utf8_lossy(&written), text);
        };
        write(&mut shell, "hello", 8, "sync,fsync");
        is_written("hello", 8);

        // The driver hears that it has grown.
        file.set_len(16 * MIB).unwrap();
        let resize = Operation::ResizeDisk {
            disk: id.to_owned(),
            bytes: 16 * MIB,
        };
        assert_eq!(shell.guest.ask(resize).unwrap(), Answer::Done);
        until(
            &mut shell,
            &format!("[ $(cat /sys/block/{nvme}n1/size) = 32768 ]"),
        );
        write(&mut shell, "beyond", 32767, "sync,fsync");
        is_written("beyond", 32767);
        assert_no_errors(&mut shell, id, &["guest_errors_total", "host_errors_total"]);

        // Written, and not yet flushed: a guest that is asked does not lose it.
        if !force {
            write(&mut shell, "last words", 9, "sync");
        }
        let gone = shell.guest.ask(Operation::Remove {
            kind: DeviceKind::Disk,
            id: id.to_owned(),
            force,
            within_ms: GUEST_WITHIN.as_millis() as u32,
        });
        assert_eq!(gone.unwrap(), Answer::Done);
        until(&mut shell, &format!("[ ! -b /dev/{nvme}n1 ]"));
        if !force {
            is_written("last words", 9);
        }
    }
    assert_eq!(shell.power_off(), ExitReason::GuestPowerOff);
}
