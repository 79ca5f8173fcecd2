//! Each virtio device, driven by Linux's own drivers from inside a guest.
//!
//! Needs `/dev/kvm`, and by environment (without it the tests skip and say so):
//! - `LQX_TEST_KERNEL`: paths of x86-64 Linux kernels, separated by colons; the first one is used
//! - `LQX_TEST_MODULES`: folders with those kernels' modules, such as `/lib/modules/6.1.0-56-amd64`, in the same order
//! - `LQX_TEST_BUSYBOX`: a static busybox (`/usr/bin/busybox` if not given)
//!
//! The network tests also make a network namespace and a tap, which takes root.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, UdpSocket};
use std::os::fd::{AsFd, IntoRawFd};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use vmm::config::{BackingConfig, DiskConfig, DiskFormat, NicConfig, RateLimits};
use vmm::control::{Answer, ExitReason, Message, Operation, Outcome, RefusalCode, Reply, Request};
use vmm::disk::qcow2::{self, Below, Format};

use crate::guest::loop_device::loop_device;
use crate::guest::shell::{Shell, modules};
use crate::guest::tap::{tap, vhost};
use crate::guest::{Guest, Spec, kernels, kvm, opened};

const SECTOR: u64 = 512;
const MIB: u64 = 1 << 20;

/// Drivers, each behind those it needs.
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
const RNG_DRIVER: &str = "virtio-rng";

/// A Linux with drivers and a shell, or the reason to skip on standard error.
fn linux(change: impl FnOnce(&mut Spec)) -> Option<Shell> {
    let kvm = kvm()?;
    let kernel = kernels().into_iter().next()?;
    let drivers: Vec<&str> = DRIVERS.into_iter().chain([RNG_DRIVER]).collect();
    let mut spec = Spec::linux(&kernel, modules(&drivers)?);
    change(&mut spec);
    Some(Shell::of(Guest::start(kvm, spec)))
}

fn volume(size: u64) -> File {
    let file = tempfile::tempfile().unwrap();
    file.set_len(size).unwrap();
    file
}

fn disk(id: &str, file: &File, read_only: bool, serial: &str) -> DiskConfig {
    DiskConfig {
        read_only,
        serial: serial.into(),
        ..DiskConfig::raw(id, opened(file).into_raw_fd())
    }
}

#[test]
fn linux_knows_which_machine_it_is() {
    let Some(mut shell) = linux(|spec| {
        spec.uuid = std::array::from_fn(|at| at as u8 * 0x11);
        spec.generation_id = Some(*b"sixteen letters!");
        (spec.memory_mib, spec.vcpus) = (320, 2);
    }) else {
        return;
    };
    let uuid = "00112233-4455-6677-8899-aabbccddeeff";
    let identity = "cd /sys/class/dmi/id; cat product_uuid product_serial sys_vendor product_name";
    assert_eq!(
        shell.run(identity),
        format!("{uuid}\n{uuid}\nlimiquantix\nVirtual Machine")
    );
    // What each structure says, where SMBIOS has it: enabled cores, MiB of the module.
    let entry = |kind, at, count| {
        format!(
            "dd if=/sys/firmware/dmi/entries/{kind}-0/raw bs=1 skip={at} count={count} 2>/dev/null | hexdump -e '1/1 \"%d \"'"
        )
    };
    shell.run("insmod /modules/dmi-sysfs.ko");
    assert_eq!(shell.run(&entry(4, 0x24, 1)), "2");
    assert_eq!(shell.run(&entry(17, 0xc, 2)), "64 1");
    let names = shell.run("cat /sys/bus/acpi/devices/LQXVGEN:00/modalias");
    assert_eq!(names, "acpi:LQXVGEN:VM_GEN_COUNTER:VMGENCTR:");
    // Not every kernel has the driver; one that has finds the page.
    let bound = shell.run("for it in /sys/bus/*/drivers/vmgenid; do ls -d $it/LQX*; done 2>&1");
    assert!(
        bound.ends_with("drivers/vmgenid/LQXVGEN:00")
            || bound.contains("/sys/bus/*/drivers/vmgenid"),
        "{bound}"
    );
    assert_eq!(shell.power_off(), ExitReason::GuestPowerOff);
}

/// The scenarios share one boot. Each uses devices of its own.
#[test]
fn linux_uses_virtio_disks_and_entropy() {
    let (data, fixed) = (volume(64 * MIB), volume(MIB + 512));
    let (growing, rebound) = (volume(8 * MIB), volume(MIB));
    data.write_all_at(b"written by the host\n", 8 * SECTOR)
        .unwrap();
    let Some(mut shell) = linux(|spec| {
        spec.rng = true;
        spec.disks = vec![
            disk("data", &data, false, "data-0001"),
            disk("fixed", &fixed, true, ""),
            disk("growing", &growing, false, ""),
            disk("rebound", &rebound, false, "again"),
        ];
    }) else {
        return;
    };
    check_read_write_flush_and_discard(&mut shell, &data);
    check_online_resize(&mut shell, &growing);
    check_driver_rebind(&mut shell, &rebound);
    check_entropy(&mut shell);
    assert_eq!(shell.power_off(), ExitReason::GuestPowerOff);
}

fn check_read_write_flush_and_discard(shell: &mut Shell, data: &File) {
    assert_eq!(shell.run("cat /sys/block/vda/serial"), "data-0001");
    assert_eq!(
        shell.run("cat /sys/block/vda/size /sys/block/vdb/size"),
        "131072\n2049"
    );
    assert_eq!(shell.run("cat /sys/block/vda/ro /sys/block/vdb/ro"), "0\n1");
    assert_eq!(
        shell.run("cat /sys/block/vda/queue/write_cache"),
        "write back"
    );
    let read = shell.run("dd if=/dev/vda bs=512 skip=8 count=1 2>/dev/null | head -n 1");
    assert_eq!(read, "written by the host");

    // Small and durable: flushed, so the host has it, whatever happens to the guest.
    shell.run(
        "echo 'written by the guest' | dd of=/dev/vda bs=512 seek=16 conv=sync,fsync 2>/dev/null",
    );
    let mut written = [0; 21];
    data.read_exact_at(&mut written, 16 * SECTOR).unwrap();
    assert_eq!(&written, b"written by the guest\n");
    assert!(shell.guest.metric("disk.data.flushes_total") > 0);

    // Large, with many requests in flight, and read back from the disk rather than from the guest's memory.
    shell.run("dd if=/dev/urandom of=/tmp/random bs=64k count=256 2>/dev/null");
    shell.run("dd if=/tmp/random of=/dev/vda bs=64k seek=16 conv=fsync 2>/dev/null");
    shell.run("echo 3 > /proc/sys/vm/drop_caches");
    let sums = shell
        .run("md5sum < /tmp/random; dd if=/dev/vda bs=64k skip=16 count=256 2>/dev/null | md5sum");
    let (left, right) = sums.split_once('\n').unwrap();
    assert_eq!(left, right);
    assert!(shell.guest.metric("disk.data.read_bytes_total") >= 16 * MIB);

    // Discarded space reads as zeroes and is given back to the host.
    shell.run("blkdiscard -o 1048576 -l 16777216 /dev/vda && echo 3 > /proc/sys/vm/drop_caches");
    let zeroes =
        shell.run("dd if=/dev/vda bs=64k skip=16 count=256 2>/dev/null | tr -d '\\0' | wc -c");
    assert_eq!(zeroes, "0");
    assert!(shell.guest.metric("disk.data.discards_total") > 0);

    // Not the read-only one, by whatever way.
    let refused = shell.run("echo x > /dev/vdb || echo refused");
    assert!(refused.ends_with("refused"), "{refused}");

    for name in ["data", "fixed"] {
        for counter in [
            "guest_errors_total",
            "host_errors_total",
            "refused_activations_total",
        ] {
            assert_eq!(
                shell.guest.metric(&format!("disk.{name}.{counter}")),
                0,
                "{name} {counter}"
            );
        }
    }
    // Doorbells do not leave the kernel.
    assert_eq!(shell.guest.metric("disk.data.slow_doorbells_total"), 0);
}

/// A linked clone as the daemon makes it, with power cut in the middle of its use.
#[test]
fn linux_uses_an_image_over_another_and_finds_there_what_it_has_flushed() {
    let base = volume(24 * MIB);
    for mib in 0..24 {
        let line = format!("of the base {mib}\n");
        base.write_all_at(line.as_bytes(), mib * MIB).unwrap();
    }
    let clone = tempfile::tempfile().unwrap();
    let below = Below {
        name: "../bases/base.raw",
        format: Format::Raw,
    };
    qcow2::create(&clone, 32 * MIB, Some(below)).unwrap();
    let start = |size: u64| {
        let base_fd = opened(&base).into_raw_fd();
        linux(|spec| {
            spec.disks = vec![DiskConfig {
                format: DiskFormat::Qcow2,
                backing: vec![BackingConfig {
                    fd: base_fd,
                    format: DiskFormat::Raw,
                }],
                size_bytes: Some(size),
                ..disk("clone", &clone, false, "clone-0001")
            }];
        })
    };
    let Some(mut shell) = start(32 * MIB) else {
        return;
    };
    let line = |shell: &mut Shell, mib: u64| {
        let read = format!("dd if=/dev/vda bs=1M skip={mib} count=1 2>/dev/null | head -n 1");
        shell.run(&format!("echo 3 > /proc/sys/vm/drop_caches; {read}"))
    };
    assert_eq!(shell.run("cat /sys/block/vda/size"), "65536");
    assert_eq!(line(&mut shell, 7), "of the base 7");
    // Scattered over many clusters, none of which is written whole, while others are in flight.
    shell.run("dd if=/dev/urandom of=/tmp/random bs=64k count=64 2>/dev/null");
    shell.run("for at in $(seq 0 23); do dd if=/tmp/random of=/dev/vda bs=4k skip=$at seek=$((at * 97 + 3000)) count=1 2>/dev/null & done; wait");
    shell.run("dd if=/tmp/random of=/dev/vda bs=64k seek=256 count=60 conv=fsync 2>/dev/null");
    shell.run("echo 3 > /proc/sys/vm/drop_caches");
    let sums = "dd if=/tmp/random bs=64k count=60 2>/dev/null | md5sum; dd if=/dev/vda bs=64k skip=256 count=60 2>/dev/null | md5sum";
    let sums = shell.run(sums);
    let (left, right) = sums.split_once('\n').unwrap();
    assert_eq!(left, right);
    let sum = "dd if=/dev/vda bs=1M count=32 2>/dev/null | md5sum";
    // What was written over the base and is discarded does not come back from below.
    shell.run("blkdiscard -o 17825792 -l 2097152 /dev/vda && echo 3 > /proc/sys/vm/drop_caches");
    let left = "dd if=/dev/vda bs=1M skip=17 count=2 2>/dev/null | tr -d '\\0' | wc -c";
    assert_eq!(shell.run(left), "0");
    assert_eq!(line(&mut shell, 9), "of the base 9");
    let grown = shell.guest.ask(Operation::ResizeDisk {
        disk: "clone".into(),
        bytes: 48 * MIB,
    });
    assert_eq!(grown, Ok(Answer::Done));
    let wait = "until grep -q 98304 /sys/block/vda/size; do sleep 0.1; done; echo yes";
    assert_eq!(shell.run(wait), "yes");
    shell.run("echo beyond | dd of=/dev/vda bs=1M seek=40 conv=sync,fsync 2>/dev/null");
    let before = shell.run(&format!("echo 3 > /proc/sys/vm/drop_caches; {sum}"));
    for counter in ["guest_errors_total", "host_errors_total"] {
        let counter = format!("disk.clone.{counter}");
        assert_eq!(shell.guest.metric(&counter), 0, "{counter}");
    }
    assert!(shell.guest.metric("disk.clone.discards_total") > 0);
    shell.run("sync");
    // The plug is pulled.
    assert_eq!(shell.guest.ask(Operation::Stop), Ok(Answer::Done));
    assert_eq!(shell.guest.wait_end().0, ExitReason::Stopped);

    let Some(mut shell) = start(64 * MIB) else {
        panic!("it started before");
    };
    assert_eq!(shell.run("cat /sys/block/vda/size"), "131072");
    assert_eq!(shell.run(sum), before);
    assert_eq!(line(&mut shell, 40), "beyond");
    assert_eq!(shell.power_off(), ExitReason::GuestPowerOff);
    // Nobody wrote below.
    let mut of_the_base = [0; 14];
    base.read_exact_at(&mut of_the_base, 18 * MIB).unwrap();
    assert_eq!(&of_the_base, b"of the base 18");
}

/// The most that may have passed since `start`: as if the bucket was full then, and the last request `largest`.
fn allowed(limits: &RateLimits, largest: u64, start: Instant) -> u64 {
    let rate = limits.bytes_per_second.unwrap() as f64;
    let saved = limits.bytes_burst.unwrap().max(largest);
    saved + (start.elapsed().as_secs_f64() * rate).ceil() as u64
}

#[test]
fn a_guest_gets_no_more_of_its_disk_than_the_limit_and_all_of_its_data() {
    let (slow, free) = (volume(16 * MIB), volume(16 * MIB));
    let limits = RateLimits {
        bytes_per_second: Some(MIB),
        bytes_burst: Some(MIB / 4),
        operations_per_second: Some(2000),
        ..RateLimits::default()
    };
    let Some(mut shell) = linux(|spec| {
        spec.disks = vec![
            disk("slow", &slow, false, ""),
            disk("free", &free, false, ""),
        ];
        spec.disks[0].limits = limits;
    }) else {
        return;
    };
    shell.run("dd if=/dev/urandom of=/tmp/random bs=64k count=24 2>/dev/null");
    // What Linux makes of what it writes is one large request, and of what it reads many small ones.
    let write = "dd if=/tmp/random of=/dev/vda bs=64k conv=fsync 2>/dev/null";
    let read = "echo 3 > /proc/sys/vm/drop_caches; dd if=/dev/vda of=/tmp/back bs=64k count=24 2>/dev/null";
    for (what, command, largest) in [("write", write, 5 * MIB / 4), ("read", read, MIB / 4)] {
        let counter = format!("disk.slow.{what}_bytes_total");
        let before = shell.guest.metric(&counter);
        let start = Instant::now();
        shell.run(command);
        let moved = shell.guest.metric(&counter) - before;
        let allowed = allowed(&limits, largest, start);
        assert!(moved >= 3 * MIB / 2, "{what}: {moved}");
        assert!(moved <= allowed, "{what}: {moved} of {allowed}");
    }
    let sums = shell.run("md5sum < /tmp/random; md5sum < /tmp/back");
    let (left, right) = sums.split_once('\n').unwrap();
    assert_eq!(left, right);
    assert!(shell.guest.metric("disk.slow.throttled_total") > 0);
    shell.run("dd if=/tmp/random of=/dev/vdb bs=64k conv=fsync 2>/dev/null");
    assert_eq!(shell.guest.metric("disk.free.throttled_total"), 0);
    assert_eq!(shell.guest.metric("disk.slow.guest_errors_total"), 0);
    // Other limits while it works. What waits by the old one, for hours, goes on by the new one.
    let limit = |shell: &mut Shell, limits| {
        let disk = "slow".to_owned();
        let limited = shell.guest.ask(Operation::LimitDisk { disk, limits });
        assert_eq!(limited, Ok(Answer::Done));
    };
    let hours = RateLimits {
        bytes_per_second: Some(1),
        bytes_burst: Some(1),
        ..RateLimits::default()
    };
    limit(&mut shell, hours);
    let throttled = shell.guest.metric("disk.slow.throttled_total");
    shell.guest.type_in(&format!(
        "echo 3 > /proc/sys/vm/drop_caches; {read}; echo had''all\n"
    ));
    shell
        .guest
        .wait_metric("disk.slow.throttled_total", throttled + 1);
    limit(&mut shell, RateLimits::default());
    shell.guest.wait_output("hadall");
    let throttled = shell.guest.metric("disk.slow.throttled_total");
    shell.run(write);
    assert_eq!(shell.guest.metric("disk.slow.throttled_total"), throttled);
    let senseless = RateLimits {
        bytes_burst: Some(1),
        ..RateLimits::default()
    };
    let disk = "slow".to_owned();
    let refused = shell.guest.ask(Operation::LimitDisk {
        disk,
        limits: senseless,
    });
    assert_eq!(refused.unwrap_err().code, RefusalCode::Failed);
    limit(&mut shell, limits);
    // It ends while requests wait.
    shell
        .run("echo 3 > /proc/sys/vm/drop_caches; dd if=/dev/vda of=/dev/null bs=64k 2>/dev/null &");
    assert_eq!(shell.power_off(), ExitReason::GuestPowerOff);
}

#[test]
fn a_disk_of_large_blocks_has_512_byte_sectors_in_the_guest() {
    let file = volume(32 * MIB);
    let Some(device) = loop_device(&file, 4096) else {
        return;
    };
    let Some(mut shell) = linux(|spec| spec.disks = vec![disk("large", &device, false, "")]) else {
        return;
    };
    assert_eq!(
        shell.run("cd /sys/block/vda; cat size queue/logical_block_size queue/physical_block_size queue/minimum_io_size queue/discard_granularity"),
        "65536\n512\n4096\n4096\n4096"
    );
    shell.run(
        "echo 'in the second block' | dd of=/dev/vda bs=4096 seek=1 conv=sync,fsync 2>/dev/null",
    );
    assert_eq!(
        shell.run("echo 3 > /proc/sys/vm/drop_caches; dd if=/dev/vda bs=4096 skip=1 count=1 2>/dev/null | head -n 1"),
        "in the second block"
    );
    let mut written = [0; 20];
    device.read_exact_at(&mut written, 4096).unwrap();
    assert_eq!(&written, b"in the second block\n");
    shell.run("blkdiscard -o 4096 -l 8192 /dev/vda");
    device.read_exact_at(&mut written, 4096).unwrap();
    assert_eq!(written, [0; 20]);
    for counter in ["refused_requests_total", "host_errors_total"] {
        assert_eq!(
            shell.guest.metric(&format!("disk.large.{counter}")),
            0,
            "{counter}"
        );
    }
    assert_eq!(shell.power_off(), ExitReason::GuestPowerOff);
}

fn check_online_resize(shell: &mut Shell, file: &File) {
    let grow = |disk: &str, bytes| Operation::ResizeDisk {
        disk: disk.to_owned(),
        bytes,
    };
    assert!(
        shell.guest.ask(grow("growing", 16 * MIB)).is_err(),
        "too short yet"
    );
    assert!(
        shell.guest.ask(grow("other", 16 * MIB)).is_err(),
        "no such disk"
    );
    file.set_len(16 * MIB).unwrap();
    assert_eq!(
        shell.guest.ask(grow("growing", 16 * MIB)).unwrap(),
        Answer::Done
    );
    // The driver hears of it by an interrupt, and takes it up in a while.
    let size = "for i in $(seq 100); do [ $(cat /sys/block/vdc/size) = 32768 ] && break; sleep 0.1; done; cat /sys/block/vdc/size";
    assert_eq!(shell.run(size), "32768");
    shell.run("echo beyond | dd of=/dev/vdc bs=512 seek=32767 conv=sync,fsync 2>/dev/null");
    let mut written = [0; 7];
    file.read_exact_at(&mut written, 16 * MIB - SECTOR).unwrap();
    assert_eq!(&written, b"beyond\n");
    assert!(
        shell.guest.ask(grow("growing", 8 * MIB)).is_err(),
        "it only grows"
    );
    assert_eq!(shell.guest.metric("disk.growing.guest_errors_total"), 0);
}

fn check_driver_rebind(shell: &mut Shell, data: &File) {
    shell.run("device=$(basename $(readlink /sys/block/vdd/device))");
    for round in 1..=3 {
        shell.run("echo $device > /sys/bus/virtio/drivers/virtio_blk/unbind; [ -e /dev/vdd ] && echo 'still there'");
        shell.run("echo $device > /sys/bus/virtio/drivers/virtio_blk/bind");
        assert_eq!(
            shell.run("cat /sys/block/vdd/serial"),
            "again",
            "round {round}"
        );
        shell.run(&format!(
            "echo round {round} | dd of=/dev/vdd bs=512 conv=sync,fsync 2>/dev/null"
        ));
    }
    assert!(shell.guest.metric("disk.rebound.resets_total") >= 3);

    let mut text = [0; 8];
    data.read_exact_at(&mut text, 0).unwrap();
    assert_eq!(&text, b"round 3\n");
}

fn check_entropy(shell: &mut Shell) {
    assert_eq!(
        shell.run("cat /sys/class/misc/hw_random/rng_current"),
        "virtio_rng.0"
    );
    assert_eq!(
        shell.run("dd if=/dev/hwrng bs=512 count=16 iflag=fullblock 2>/dev/null | wc -c"),
        "8192"
    );
    assert!(shell.guest.metric("rng.entropy_bytes_total") >= 8192);
    assert_eq!(shell.guest.metric("rng.guest_errors_total"), 0);
}

#[test]
fn linux_talks_to_its_network_in_both_directions() {
    // The host's side is a namespace of this thread's own, with the tap in it.
    let Some(tap) = tap("lqx0", [10, 66, 0, 1]) else {
        return;
    };
    let mac = [0x02, 0x6c, 0x71, 0x78, 0x00, 0x01];
    let Some(mut shell) = linux(|spec| {
        spec.nics = vec![NicConfig::over("lan", vec![tap.into_raw_fd()], mac)];
    }) else {
        return;
    };
    assert_eq!(
        shell.run("cat /sys/class/net/eth0/address"),
        "02:6c:71:78:00:01"
    );
    assert_eq!(shell.run("cat /sys/class/net/eth0/mtu"), "1500");
    shell.run("ip addr add 10.66.0.2/24 dev eth0; ip link set eth0 up");
    assert_eq!(shell.run("cat /sys/class/net/eth0/carrier"), "1");
    let ping = shell.run("ping -c 3 -W 20 10.66.0.1");
    assert!(ping.contains(" 0% packet loss"), "{ping}");
    let long = shell.run("ping -c 2 -W 20 -s 1400 10.66.0.1");
    assert!(long.contains(" 0% packet loss"), "{long}");

    // From the guest: long segments, whose checksums and segmentation are left to the host. `nc` alone would send what it
    // reads in kilobytes; `cat` hands the whole file to the socket.
    const AMOUNT: usize = 2 << 20;
    let listener = TcpListener::bind("10.66.0.1:7000").unwrap();
    let before = shell.guest.metric("nic.lan.sent_frames_total");
    let sink = thread::spawn(move || {
        let mut received = Vec::new();
        listener
            .accept()
            .unwrap()
            .0
            .read_to_end(&mut received)
            .unwrap();
        received
    });
    shell.run(&format!("yes 0123456789abcde | head -c {AMOUNT} > /lines"));
    shell.run("nc 10.66.0.1 7000 -e cat /lines");
    let received = sink.join().unwrap();
    assert_eq!(received.len(), AMOUNT);
    assert!(received.chunks(16).all(|line| line == b"0123456789abcde\n"));

    // On average longer than the MTU.
    let frames = shell.guest.metric("nic.lan.sent_frames_total") - before;
    assert!(frames < AMOUNT as u64 / 1500, "{frames} frames sent");

    // To the guest: long segments into mergeable buffers.
    let listener = TcpListener::bind("10.66.0.1:7001").unwrap();
    let before = shell.guest.metric("nic.lan.received_frames_total");
    let source = thread::spawn(move || {
        let lines = b"fedcba987654321\n".repeat(AMOUNT / 16);
        listener.accept().unwrap().0.write_all(&lines).unwrap();
    });
    let sums = shell.run(&format!(
        "nc 10.66.0.1 7001 < /dev/null | md5sum; yes fedcba987654321 | head -c {AMOUNT} | md5sum"
    ));
    source.join().unwrap();
    let (left, right) = sums.split_once('\n').unwrap();
    assert_eq!(left, right);

    let frames = shell.guest.metric("nic.lan.received_frames_total") - before;
    assert!(frames < AMOUNT as u64 / 1500, "{frames} frames received");

    // A driver that comes back finds the network as it was.
    shell.run("echo virtio0 > /sys/bus/virtio/drivers/virtio_net/unbind");
    shell.run("echo virtio0 > /sys/bus/virtio/drivers/virtio_net/bind");
    shell.run("ip addr add 10.66.0.2/24 dev eth0; ip link set eth0 up");
    let ping = shell.run("ping -c 2 -W 20 10.66.0.1");
    assert!(ping.contains(" 0% packet loss"), "{ping}");

    for counter in [
        "guest_errors_total",
        "refused_requests_total",
        "slow_doorbells_total",
    ] {
        assert_eq!(
            shell.guest.metric(&format!("nic.lan.{counter}")),
            0,
            "{counter}"
        );
    }
    assert_eq!(shell.power_off(), ExitReason::GuestPowerOff);
}

/// Sends half a megabyte to the guest, which sends it back.
fn echo(shell: &mut Shell, port: u16) {
    let listener = TcpListener::bind(("10.66.0.1", port)).unwrap();
    let peer = thread::spawn(move || {
        let (mut to, _) = listener.accept().unwrap();
        let mut from = to.try_clone().unwrap();
        let sent: Vec<u8> = (0..1_u32 << 17).flat_map(u32::to_le_bytes).collect();
        let back = thread::spawn(move || {
            let mut back = Vec::new();
            from.read_to_end(&mut back).unwrap();
            back
        });
        to.write_all(&sent).unwrap();
        to.shutdown(Shutdown::Write).unwrap();
        assert!(back.join().unwrap() == sent, "other bytes came back");
    });
    shell.run(&format!("nc 10.66.0.1 {port} -e cat"));
    peer.join().unwrap();
}

/// Frames that the VMM has carried itself, asked over a connection of its own; none once the machine has ended.
fn carried(control: &mut BufReader<UnixStream>) -> Option<u64> {
    let request = Request {
        id: 7,
        op: Operation::Metrics,
    };
    let line = serde_json::to_string(&request).unwrap() + "\n";
    control.get_mut().write_all(line.as_bytes()).ok()?;
    loop {
        let mut line = String::new();
        control.read_line(&mut line).ok().filter(|len| *len > 0)?;
        if let Message::Reply(Reply { outcome, .. }) = serde_json::from_str(&line).unwrap() {
            let Outcome::Result(Answer::Metrics { counters }) = outcome else {
                panic!("{outcome:?}");
            };
            let ours =
                ["sent", "received"].map(|way| counters[&format!("nic.lan.{way}_frames_total")]);
            return Some(ours.iter().sum());
        }
    }
}

#[test]
fn the_hosts_kernel_carries_frames_but_limited_ones_and_those_that_come_while_memory_is_saved() {
    let Some(tap) = tap("lqx0", [10, 66, 0, 1]) else {
        return;
    };
    let Some(vhost) = vhost() else { return };
    let Some(mut shell) = linux(|spec| {
        spec.nics = vec![NicConfig {
            vhost_fds: vec![vhost],
            ..NicConfig::over("lan", vec![tap.into_raw_fd()], [2, 0, 0, 0, 0, 1])
        }];
    }) else {
        return;
    };
    let mut control = shell.guest.another_control();
    shell.run("ip addr add 10.66.0.2/24 dev eth0; ip link set eth0 up");
    echo(&mut shell, 7000);
    assert_eq!(carried(&mut control), Some(0));

    let limit = |bytes_per_second| Operation::LimitNic {
        nic: "lan".to_owned(),
        receive: RateLimits {
            bytes_per_second,
            ..RateLimits::default()
        },
        transmit: RateLimits::default(),
    };
    assert_eq!(shell.guest.ask(limit(Some(1 << 30))).unwrap(), Answer::Done);
    // Its worker hears of the limit a moment later.
    let is_heard = (0..20).any(|_| {
        echo(&mut shell, 7001);
        carried(&mut control).unwrap() > 10
    });
    assert!(is_heard);
    assert_eq!(shell.guest.ask(limit(None)).unwrap(), Answer::Done);
    shell.guest.wait_metric("nic.lan.left_to_kernel_total", 2);
    let before = carried(&mut control).unwrap();
    echo(&mut shell, 7002);
    assert_eq!(carried(&mut control), Some(before));
    assert_eq!(shell.guest.metric("nic.lan.guest_errors_total"), 0);

    // What the kernel writes to memory is marked nowhere.
    let over = Arc::new(AtomicBool::new(false));
    let until = Arc::clone(&over);
    let talk = thread::spawn(move || {
        let socket = UdpSocket::bind("10.66.0.1:0").unwrap();
        while !until.load(Ordering::Relaxed) {
            let _ = socket.send_to(b"still there?", "10.66.0.2:9");
            thread::sleep(Duration::from_millis(20));
        }
    });
    let state = tempfile::tempfile().unwrap();
    shell.guest.send_with(Operation::Save, &[state.as_fd()]);
    while carried(&mut control).expect("the kernel has written to what was saved") == before {}
    shell.guest.try_ask(Operation::Stop).unwrap();
    assert_eq!(shell.guest.wait_end().0, ExitReason::Stopped);
    over.store(true, Ordering::Relaxed);
    talk.join().unwrap();
}

#[test]
fn a_guest_sends_and_receives_no_more_than_the_limits() {
    let Some(tap) = tap("lqx0", [10, 66, 0, 1]) else {
        return;
    };
    const AMOUNT: usize = 512 << 10;
    let limits = RateLimits {
        bytes_per_second: Some(MIB / 4),
        bytes_burst: Some(MIB / 16),
        ..RateLimits::default()
    };
    let Some(mut shell) = linux(|spec| {
        spec.nics = vec![NicConfig {
            receive_limits: limits,
            transmit_limits: limits,
            ..NicConfig::over("lan", vec![tap.into_raw_fd()], [2, 0, 0, 0, 0, 1])
        }];
    }) else {
        return;
    };
    let check = |shell: &mut Shell, direction, start| {
        let counter = format!("nic.lan.{direction}_bytes_total");
        let moved = shell.guest.wait_metric(&counter, AMOUNT as u64);
        // And what was there before: the kernel's greetings.
        let allowed = allowed(&limits, 1 << 16, start) + (1 << 16);
        assert!(moved <= allowed, "{direction}: {moved} of {allowed}");
    };
    shell.run("ip addr add 10.66.0.2/24 dev eth0; ip link set eth0 up");
    let listener = TcpListener::bind("10.66.0.1:7000").unwrap();
    let sink = thread::spawn(move || {
        let mut received = Vec::new();
        let (mut from, _) = listener.accept().unwrap();
        from.read_to_end(&mut received).unwrap();
        received
    });
    shell.run(&format!("yes 0123456789abcde | head -c {AMOUNT} > /lines"));
    let start = Instant::now();
    shell.run("nc 10.66.0.1 7000 -e cat /lines");
    let received = sink.join().unwrap();
    check(&mut shell, "sent", start);
    assert_eq!(received.len(), AMOUNT);
    assert!(received.chunks(16).all(|line| line == b"0123456789abcde\n"));

    let listener = TcpListener::bind("10.66.0.1:7001").unwrap();
    let start = Instant::now();
    let source = thread::spawn(move || {
        let lines = b"0123456789abcde\n".repeat(AMOUNT / 16);
        listener.accept().unwrap().0.write_all(&lines).unwrap();
    });
    let sums = shell.run("nc 10.66.0.1 7001 < /dev/null | md5sum; md5sum < /lines");
    check(&mut shell, "received", start);
    source.join().unwrap();
    let (left, right) = sums.split_once('\n').unwrap();
    assert_eq!(left, right);

    for direction in ["send", "receive"] {
        let throttled = shell
            .guest
            .metric(&format!("nic.lan.{direction}_throttled_total"));
        assert!(throttled > 0, "{direction}");
    }
    assert_eq!(shell.guest.metric("nic.lan.guest_errors_total"), 0);
    assert_eq!(shell.power_off(), ExitReason::GuestPowerOff);
}
