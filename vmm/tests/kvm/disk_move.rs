//! Disks move to other files while Linux writes to them.

use std::fs::File;
use std::os::fd::{AsFd, IntoRawFd};
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use vmm::config::{DiskBus, DiskConfig};
use vmm::control::{Answer, Operation, RefusalCode};
use vmm::disk::moving::MoveStep;
use vmm::disk::qcow2::{Below, Format, create};

use crate::guest::shell::{Shell, modules};
use crate::guest::{Guest, Spec, kernels, kvm, opened};

const SIZE: usize = 4 << 20;
const DRIVERS: &str = "virtio_ring virtio virtio_pci_legacy_dev virtio_pci_modern_dev virtio_pci \
    virtio_blk crct10dif_common crc-t10dif crc64 crc64-rocksoft t10-pi nvme-core nvme";

fn raw(bytes: &[u8]) -> File {
    let file = tempfile::tempfile().unwrap();
    file.set_len(SIZE as u64).unwrap();
    file.write_all_at(bytes, 0).unwrap();
    file
}

fn overlay() -> File {
    let file = tempfile::tempfile().unwrap();
    let (name, format) = ("below", Format::Raw);
    create(&file, SIZE as u64, Some(Below { name, format })).unwrap();
    file
}

fn content(file: &File) -> Vec<u8> {
    let mut bytes = vec![0; SIZE];
    file.read_exact_at(&mut bytes, 0).unwrap();
    bytes
}

fn step(disk: &str, step: MoveStep) -> Operation {
    let disk = disk.to_owned();
    Operation::MoveDisk {
        disk,
        step,
        key: None,
    }
}

fn synchronize(shell: &mut Shell, disk: &str, chain: &[&File]) {
    let chain: Vec<_> = chain.iter().map(|file| opened(file)).collect();
    let fds: Vec<_> = chain.iter().map(AsFd::as_fd).collect();
    let files = fds.len() as u8;
    shell
        .guest
        .ask_with(step(disk, MoveStep::Start { files }), &fds)
        .unwrap();
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        match shell.guest.ask(step(disk, MoveStep::Status)).unwrap() {
            Answer::DiskMove(status) if status.synchronized => return,
            Answer::DiskMove(status) if status.error.is_none() && Instant::now() < deadline => {
                std::thread::sleep(Duration::from_millis(20));
            }
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn linux_loses_no_write_while_its_disks_move() {
    let (Some(kvm), Some(kernel)) = (kvm(), kernels().into_iter().next()) else {
        return;
    };
    let Some(initrd) = modules(&Vec::from_iter(DRIVERS.split_whitespace())) else {
        return;
    };
    let mut spec = Spec::linux(&kernel, initrd);
    let disks = [("vda", DiskBus::Virtio), ("nvme0n1", DiskBus::Nvme)].map(|(id, bus)| {
        let file = raw(&vec![b'x'; SIZE]);
        spec.disks.push(DiskConfig {
            bus,
            ..DiskConfig::raw(id, opened(&file).into_raw_fd())
        });
        (id, file)
    });
    let mut shell = Shell::of(Guest::start(kvm, spec));
    for (disk, old) in disks {
        shell.run(&format!(
            "d=/dev/{disk}; until [ -b $d ]; do sleep 0.1; done; cd /tmp; rm -f stop count"
        ));
        // Sector N gets the number N, durably, before the next one is written.
        shell.run("(i=0; while [ ! -e stop -a $i -lt 8000 ]; do i=$((i+1)); echo $i | dd of=$d bs=512 seek=$i conv=sync,fsync 2>/dev/null; : >tick; done; echo $i >count) & true");
        let await_write =
            "for n in 1 2; do rm -f tick; until [ -e tick -o -e count ]; do sleep 0.05; done; done";
        let snapshot = || Operation::Snapshot {
            disks: vec![(disk.to_owned(), 1)],
        };

        let (new, top) = (raw(&[]), overlay());
        synchronize(&mut shell, disk, &[&new]);
        shell.run(await_write);
        let refused = shell.guest.ask_with(snapshot(), &[top.as_fd()]);
        assert_eq!(refused.unwrap_err().code, RefusalCode::WrongState);
        shell.guest.ask(step(disk, MoveStep::Commit)).unwrap();
        old.set_len(0).unwrap();
        shell.run(await_write);

        shell.guest.ask_with(snapshot(), &[top.as_fd()]).unwrap();
        shell.run(await_write);
        let base = raw(&content(&new));
        for decision in [MoveStep::Abort, MoveStep::Commit] {
            synchronize(&mut shell, disk, &[&overlay(), &base]);
            shell.run(await_write);
            shell.guest.ask(step(disk, decision)).unwrap();
        }
        new.set_len(0).unwrap();
        top.set_len(0).unwrap();
        shell.run(await_write);

        shell.run("touch stop; until [ -s count ]; do sleep 0.1; done; n=$(cat count); echo 3 >/proc/sys/vm/drop_caches");
        let stored =
            shell.run("dd if=$d bs=512 skip=1 count=$n 2>/dev/null | tr -d '\\000' | md5sum");
        assert_eq!(stored, shell.run("seq $n | md5sum"), "{disk}");
        assert!(shell.run("echo $n").parse::<u32>().unwrap() >= 12);
        assert_eq!(content(&base)[SIZE - 1], b'x');
        assert_eq!(old.metadata().unwrap().len(), 0);
    }
}
