//! Disks that go on in other files while a Linux writes to them.
//!
//! Environment as in `devices.rs`.

use std::fs::File;
use std::os::fd::{AsFd, IntoRawFd};
use std::os::unix::fs::FileExt;
use std::time::Instant;

use vmm::config::{BackingConfig, DiskConfig, DiskFormat};
use vmm::control::{Answer, Operation, RefusalCode};
use vmm::disk::qcow2::{Below, Format, create};

use crate::guest::shell::{Shell, modules};
use crate::guest::{Guest, Spec, again, kernels, kvm, opened};

const SIZE: u64 = 8 << 20;
const DRIVERS: [&str; 6] = [
    "virtio_ring",
    "virtio",
    "virtio_pci_legacy_dev",
    "virtio_pci_modern_dev",
    "virtio_pci",
    "virtio_blk",
];

pub(crate) fn overlay(size: u64) -> File {
    let file = tempfile::tempfile().unwrap();
    let (name, format) = ("below", Format::Raw);
    create(&file, size, Some(Below { name, format })).unwrap();
    file
}

fn content(file: &File) -> Vec<u8> {
    let mut bytes = vec![0; SIZE as usize];
    file.read_exact_at(&mut bytes, 0).unwrap();
    bytes
}

#[test]
fn a_guest_writes_on_and_what_its_disk_was_stays() {
    let (Some(kvm), Some(kernel)) = (kvm(), kernels().into_iter().next()) else {
        return;
    };
    let Some(initrd) = modules(&DRIVERS) else {
        return;
    };
    let base = tempfile::tempfile().unwrap();
    base.set_len(SIZE).unwrap();
    let mut spec = Spec::linux(&kernel, initrd);
    let fd = opened(&base).into_raw_fd();
    spec.disks.push(DiskConfig::raw("data", fd));
    let mut shell = Shell::of(Guest::start(kvm, spec));
    shell.run("echo before | dd of=/dev/vda bs=512 seek=8 conv=sync,fsync 2>/dev/null");
    // Each number is written to one of 64 sectors, and durable before the next one.
    shell.run(
        "(i=0; while [ ! -e /tmp/stop ]; do i=$((i+1)); echo $i | dd of=/dev/vda bs=512 seek=$((i%64+100)) conv=sync,fsync 2>/dev/null; done; echo $i >/tmp/count) & true",
    );

    let snapshot = |number| Operation::Snapshot {
        disks: vec![("data".to_owned(), number)],
    };
    let other_size = shell
        .guest
        .ask_with(snapshot(9), &[overlay(SIZE / 2).as_fd()]);
    assert_eq!(other_size.unwrap_err().code, RefusalCode::Failed);
    let mut frozen = Vec::new();
    for number in 1..=3 {
        let start = Instant::now();
        let file = overlay(SIZE);
        let asked = shell.guest.ask_with(snapshot(number), &[file.as_fd()]);
        assert_eq!(asked.unwrap(), Answer::Done);
        println!("snapshot: taken in {} ms", start.elapsed().as_millis());
        if number == 1 {
            frozen = content(&base);
        }
        // It writes on.
        shell.run("sleep 0.5");
    }
    let Answer::Devices { devices } = shell.guest.ask(Operation::Devices).unwrap() else {
        panic!("no devices");
    };
    assert_eq!(devices.first().unwrap().overlay, 3);

    shell.run("touch /tmp/stop; until [ -e /tmp/count ]; do sleep 0.1; done");
    shell.run("echo after | dd of=/dev/vda bs=512 seek=8 conv=sync,fsync 2>/dev/null");
    let said = shell.run("echo 3 >/proc/sys/vm/drop_caches; dd if=/dev/vda bs=512 skip=8 count=1 2>/dev/null | head -n 1");
    assert_eq!(said, "after");
    let lost = shell.run(
        "n=$(cat /tmp/count); [ $n -gt 9 ] || echo only $n; first=$((n-40)); [ $first -gt 0 ] || first=1; for j in $(seq $first $n); do [ \"$(dd if=/dev/vda bs=512 skip=$((j%64+100)) count=1 2>/dev/null | head -n 1)\" = $j ] || echo $j; done",
    );
    assert_eq!(lost, "", "numbers that were written and are not there");
    assert!(content(&base) == frozen, "what was frozen has changed");
    assert_eq!(&frozen[8 * 512..][..7], b"before\n");
}

#[test]
#[ignore = "boots Linux"]
fn a_disk_with_a_snapshot_grows_while_its_guest_runs_and_while_it_is_saved() {
    let (Some(kvm_file), Some(kernel)) = (kvm(), kernels().into_iter().next()) else {
        return;
    };
    let Some(initrd) = modules(&DRIVERS) else {
        return;
    };
    let (base, top) = (tempfile::tempfile().unwrap(), overlay(SIZE));
    base.write_all_at(&vec![b'b'; SIZE as usize], 0).unwrap();
    let mut spec = Spec::linux(&kernel, initrd.try_clone().unwrap());
    spec.disks = vec![DiskConfig::raw("data", opened(&base).into_raw_fd())];
    let mut shell = Shell::of(Guest::start(kvm_file, spec));
    let disks = vec![("data".to_owned(), 1)];
    let snapshot = Operation::Snapshot { disks };
    shell
        .guest
        .ask_with(snapshot, &[opened(&top).as_fd()])
        .unwrap();

    // As a pool does: the base first.
    base.set_len(2 * SIZE).unwrap();
    let (disk, bytes) = ("data".to_owned(), 2 * SIZE);
    shell
        .guest
        .ask(Operation::ResizeDisk { disk, bytes })
        .unwrap();
    shell.run("until [ $(cat /sys/block/vda/size) = 32768 ]; do sleep 0.1; done");
    let write = |shell: &mut Shell, sector: u32| {
        shell.run(&format!(
            "echo at{sector} | dd of=/dev/vda bs=512 seek={sector} conv=sync oflag=direct 2>/dev/null"
        ));
    };
    write(&mut shell, 100);
    write(&mut shell, 20_000);
    let mut shell = Shell::awake(shell.guest.hand_over());
    write(&mut shell, 30_000);
    let state = shell.guest.save();

    base.set_len(3 * SIZE).unwrap();
    let mut spec = Spec::linux(&kernel, initrd);
    spec.saved = again(&state);
    spec.disks = vec![DiskConfig {
        format: DiskFormat::Qcow2,
        backing: vec![BackingConfig {
            fd: opened(&base).into_raw_fd(),
            format: DiskFormat::Raw,
        }],
        size_bytes: Some(3 * SIZE),
        ..DiskConfig::raw("data", opened(&top).into_raw_fd())
    }];
    let mut shell = Shell::awake(Guest::start(kvm().unwrap(), spec));
    // The guest sees the new size when its driver next looks.
    shell.run("cd /sys/bus/virtio/drivers/virtio_blk; d=$(echo virtio*)");
    shell.run("echo $d >unbind; echo $d >bind; until [ -b /dev/vda ]; do sleep 0.1; done");
    assert_eq!(shell.run("cat /sys/block/vda/size"), "49152");
    write(&mut shell, 49_000);
    for (sector, start) in [
        (100, "at100"),
        (101, "bbbbbbb"),
        (20_000, "at20000"),
        (20_001, ""),
        (30_000, "at30000"),
        (49_000, "at49000"),
    ] {
        let read = format!("dd if=/dev/vda bs=512 skip={sector} count=1 iflag=direct 2>/dev/null");
        let found = shell.run(&format!("echo $({read} | head -c 7 | tr -d '\\000')"));
        assert_eq!(found, start, "sector {sector}");
    }
}
