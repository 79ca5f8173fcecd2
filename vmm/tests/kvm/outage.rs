//! Linux on SATA and PVSCSI disks whose storage hangs for longer than its drivers wait.
//!
//! The environment is that of `cdrom.rs`. The test mounts a file system, which requires root.

use std::fs::{self, File};
use std::io::BufRead;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use tempfile::TempDir;
use vmm::config::{DiskBus, MachineType};
use vmm::control::{DeviceKind, Event, ExitReason, Operation, RefusalCode};
use vmm::lease::{FOR_GOOD, now_ms};
use vmm::migration::SendConfig;

use crate::guest::loop_device::loop_device;
use crate::guest::shell::{Shell, modules_of};
use crate::guest::{Guest, Spec, file, kvm};
use crate::{bios, pvscsi};

const DRIVERS: &str = "scsi_common scsi_mod libata libahci ahci sd_mod vmw_pvscsi";
/// The grace period of an NFS server, and three times Linux's timeout.
const OUTAGE: Duration = Duration::from_secs(90);
const CAUSE: &str = "a disk's storage is not responding";
const BYTES: usize = 256 << 10;

/// A file system. While it is frozen, writes to its volumes hang in the host's kernel.
struct Storage(TempDir);

impl Storage {
    fn new() -> Option<Self> {
        let image = file(&[]);
        image.set_len(16 << 20).unwrap();
        let device = loop_device(&image, 512)?;
        let path = fs::read_link(format!("/proc/self/fd/{}", device.as_raw_fd())).unwrap();
        assert!(succeeds("/usr/sbin/mkfs.ext4", "-q", &path));
        let folder = tempfile::tempdir().unwrap();
        mount(&path, folder.path(), "ext4", MountFlags::empty(), None).unwrap();
        Some(Self(folder))
    }

    fn volume(&self) -> File {
        let file = tempfile::tempfile_in(self.0.path()).unwrap();
        file.set_len(2 << 20).unwrap();
        loop_device(&file, 512).unwrap()
    }

    fn fsfreeze(&self, option: &str) -> bool {
        succeeds("/usr/sbin/fsfreeze", option, self.0.path())
    }
}

impl Drop for Storage {
    fn drop(&mut self) {
        self.fsfreeze("--unfreeze");
        let _ = unmount(self.0.path(), UnmountFlags::DETACH);
    }
}

fn succeeds(program: &str, option: &str, path: &Path) -> bool {
    let output = Command::new(program).arg(option).arg(path).output();
    output.unwrap().status.success()
}

/// Freezes the storage under a write, and waits until the driver's recovery has paused the VM.
fn hang(shell: &mut Shell, storage: &Storage, disk: &str) {
    // Collects the events so far.
    shell.guest.ask(Operation::Status).unwrap();
    let hung = Event::DiskFails {
        cause: CAUSE.into(),
    };
    assert!(
        !shell.guest.events.contains(&hung),
        "healthy storage was reported"
    );
    assert!(storage.fsfreeze("--freeze"));
    shell.guest.type_in(&format!(
        "dd if=/tmp/bytes of=/dev/${disk} bs={BYTES} oflag=direct conv=fsync; result=$?\n"
    ));
    shell.guest.wait_event(&hung);
}

fn assert_controllable(guest: &mut Guest, disk: &str) {
    let greeting = guest.another_control().lines().nth(1).unwrap().unwrap();
    assert!(greeting.contains(CAUSE), "{greeting}");
    let (state, (socket, _peer)) = (file(&[]), UnixStream::pair().unwrap());
    let migrate = Operation::Migrate(SendConfig {
        streams: 1,
        downtime_ms: 300,
        bytes_per_second: None,
        mirror: Vec::new(),
    });
    let detach = Operation::Remove {
        kind: DeviceKind::Disk,
        id: disk.to_owned(),
        force: false,
        within_ms: 1000,
    };
    for (operation, fd) in [
        (Operation::Save, Some(state.as_fd())),
        (migrate, Some(socket.as_fd())),
        (detach, None),
    ] {
        let refusal = guest.ask_with(operation, fd.as_slice()).unwrap_err();
        assert_eq!(refusal.code, RefusalCode::WrongState);
        assert!(refusal.message.contains(CAUSE), "{refusal:?}");
    }
    let extend = Operation::ExtendLease { until_ms: FOR_GOOD };
    for operation in [
        Operation::Pause,
        Operation::Devices,
        Operation::Resume,
        extend,
    ] {
        guest.ask(operation).unwrap();
    }
}

#[test]
#[ignore = "boots Linux, and waits for two outages of 90 seconds"]
fn linux_keeps_its_sata_and_pvscsi_disks_through_a_storage_outage() {
    let full = |name| std::env::var(format!("LQX_TEST_FULL_{name}")).ok();
    let (Some(kernel), Some(modules)) = (full("KERNEL"), full("MODULES")) else {
        return eprintln!("SKIP: LQX_TEST_FULL_KERNEL or LQX_TEST_FULL_MODULES is not set");
    };
    let initrd = modules_of(&modules, &Vec::from_iter(DRIVERS.split(' ')));
    let (Some(kvm), Some(initrd), Some(storage)) = (kvm(), initrd, Storage::new()) else {
        return;
    };
    let (sata, scsi) = (storage.volume(), storage.volume());
    let spec = Spec {
        vcpus: 2,
        machine: MachineType::Q35Lqx2,
        lease_until_ms: Some(now_ms() + 3_600_000),
        disks: vec![
            bios::disk("sata", DiskBus::Sata, &sata),
            pvscsi::disk("scsi", (0, 0), &scsi),
        ],
        ..Spec::linux(&kernel, initrd)
    };
    let mut shell = Shell::of(Guest::start(kvm, spec));
    shell.run("dmesg -n 1; until [ -b /dev/sda -a -b /dev/sdb ]; do sleep 0.1; done");
    pvscsi::find(&mut shell, &["scsi"]);
    shell.run("sata=$(ls /sys/block | grep sd | grep -v $scsi)");
    assert_eq!(shell.run("nproc"), "2");

    for (disk, volume, recovery) in [
        ("sata", &sata, "hard resetting link"),
        ("scsi", &scsi, "task abort"),
    ] {
        shell.run(&format!("yes {disk}123 | head -c {BYTES} >/tmp/bytes"));
        // Each vCPU counts seconds without an exit, so only a signal from the VMM stops it.
        shell.guest.type_in(
            "for cpu in 1 2; do taskset $cpu sh -c \
'until cut -d. -f1 /proc/uptime; [ -e /tmp/stop ]; do sleep 2; done' >/tmp/$cpu & done\n",
        );
        shell.run("until [ -s /tmp/1 -a -s /tmp/2 ]; do sleep 0.1; done");
        let end = Instant::now() + OUTAGE;
        hang(&mut shell, &storage, disk);
        // Nothing else may stop the vCPUs until the outage is nearly over.
        let paused = end - Instant::now();
        shell.guest.output_now();
        shell.guest.assert_silent(paused);
        assert_controllable(&mut shell.guest, disk);
        assert!(storage.fsfreeze("--unfreeze"));
        shell.guest.wait_event(&Event::RoomFound);
        shell.guest.events.clear();

        let result = shell.run("touch /tmp/stop; wait; rm /tmp/stop; echo $result");
        let log = shell.run("dmesg -c | tail -n 40");
        assert_eq!(result, "0", "{log}");
        let has_failed = ["I/O error", "offline", "lockup"]
            .iter()
            .any(|it| log.contains(it));
        assert!(log.contains(recovery) && !has_failed, "{log}");
        for cpu in [1, 2] {
            let times = shell.run(&format!("cat /tmp/{cpu}; rm /tmp/{cpu}"));
            let times: Vec<u64> = times.lines().map(|it| it.parse().unwrap()).collect();
            let has_gap = times.windows(2).any(|it| it[1] - it[0] >= paused.as_secs());
            assert!(
                has_gap,
                "a vCPU ran during a pause of {paused:?}: {times:?}"
            );
        }
        let read = format!("dd if=/dev/${disk} bs={BYTES} count=1 iflag=direct 2>/dev/null");
        assert_eq!(shell.run(&format!("{read} | cmp - /tmp/bytes")), "");
        let mut stored = vec![0; BYTES];
        volume.read_exact_at(&mut stored, 0).unwrap();
        assert!(stored == format!("{disk}123\n").repeat(BYTES / 8).as_bytes());
    }

    // A power-off takes effect at once. The process exits when the kernel returns its requests.
    shell.run("echo 1 >/sys/block/$scsi/device/timeout");
    hang(&mut shell, &storage, "scsi");
    shell.guest.ask(Operation::Stop).unwrap();
    shell.guest.wait_event(&Event::Exiting {
        reason: ExitReason::Stopped,
    });
    assert!(storage.fsfreeze("--unfreeze"));
    assert_eq!(shell.guest.wait_end().0, ExitReason::Stopped);
}
