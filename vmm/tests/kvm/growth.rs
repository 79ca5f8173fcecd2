//! Memory and vCPUs that come while a real guest runs, and the nodes that they belong to.
//!
//! Needs what the tests in `devices.rs` need.

use std::fs;
use std::os::fd::{AsFd, IntoRawFd};
use std::os::unix::fs::MetadataExt;
use std::time::Instant;

use vmm::control::{Answer, ExitReason, Operation, RefusalCode};
use vmm::migration::{IncomingConfig, MigrationState};

use crate::guest::shell::{Shell, modules};
use crate::guest::{Guest, PATIENCE, Spec, again, kernels, kvm};
use crate::migration::harness::{direct, eventually, options};

const MIB: u64 = 1 << 20;
const DRIVERS: [&str; 6] = [
    "virtio_ring",
    "virtio",
    "virtio_pci_legacy_dev",
    "virtio_pci_modern_dev",
    "virtio_pci",
    "virtio_mem",
];

fn linux() -> Option<Spec> {
    let kernel = kernels().into_iter().next()?;
    let mut spec = Spec::linux(&kernel, modules(&DRIVERS)?);
    // What comes is used at once, and only for what can be moved, so that it can go again.
    spec.cmdline += " memhp_default_state=online_movable";
    Some(spec)
}

fn total_mib(shell: &mut Shell) -> u64 {
    let total = shell.run("sed -n 's/MemTotal: *\\([0-9]*\\) kB/\\1/p' /proc/meminfo");
    total.parse::<u64>().unwrap() / 1024
}

/// Waits until Linux uses so much: what it has plugged it takes into use a moment later.
fn until_at_least(shell: &mut Shell, mib: u64) {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let now = total_mib(shell);
        if now >= mib {
            return;
        }
        assert!(Instant::now() < deadline, "{now} MiB of {mib}");
    }
}

/// What the host has given to the guest's RAM: the one file in memory of that name.
fn resident() -> u64 {
    let open = fs::read_dir("/proc/self/fd").unwrap().flatten();
    let is_ram = |path: &fs::DirEntry| {
        let target = fs::read_link(path.path()).unwrap_or_default();
        target.to_string_lossy().contains("memfd:guest-ram")
    };
    let ram = open
        .filter(is_ram)
        .map(|entry| fs::metadata(entry.path()).unwrap().blocks() * 512);
    ram.max().unwrap()
}

fn set(shell: &mut Shell, mib: u64) -> Result<Answer, (RefusalCode, String)> {
    let within_ms = 100_000;
    let asked = shell.guest.ask(Operation::SetMemory { mib, within_ms });
    asked.map_err(|refusal| (refusal.code, refusal.message))
}

#[test]
fn memory_comes_to_linux_stays_with_it_and_goes_again() {
    let machine = |memory_mib, vcpus, saved| {
        Some(Spec {
            memory_mib,
            memory_max_mib: 512,
            vcpus,
            vcpus_max: 2,
            saved,
            ..linux()?
        })
    };
    let (Some(kvm_file), Some(spec)) = (kvm(), machine(256, 1, None)) else {
        return;
    };
    let mut shell = Shell::of(Guest::start(kvm_file, spec));
    let before = total_mib(&mut shell);
    assert_eq!(set(&mut shell, 512), Ok(Answer::Done));
    until_at_least(&mut shell, before + 250);
    assert_eq!(shell.guest.metric("memory.plugged_bytes"), 256 * MIB);
    // It is memory: more than there was before fits into it.
    let _ = shell.run("mkdir -p /mnt; mount -t tmpfs -o size=700m tmpfs /mnt");
    shell.run(
        "dd if=/dev/zero bs=192k count=1 2>/dev/null | tr '\\0' x > /piece; cp /piece /mnt/much",
    );
    shell.run(
        "for i in $(seq 10); do cat /mnt/much /mnt/much > /mnt/more; mv /mnt/more /mnt/much; done",
    );
    let check = "stat -c %s /mnt/much; for at in $(seq 0 93 1023); do dd if=/mnt/much bs=192k skip=$at count=1 2>/dev/null | cmp - /piece; done";
    assert_eq!(shell.run(check), "201326592");
    let full = resident();
    assert!(full >= 200 * MIB, "{} MiB", full / MIB);

    // It stays with the machine in another process, and so does a vCPU that came; both also in a file.
    let count = Operation::SetVcpus { count: 2 };
    assert_eq!(shell.guest.ask(count), Ok(Answer::Done));
    let whole = |shell: &mut Shell| {
        assert_eq!(shell.run(check), "201326592");
        assert_eq!(shell.guest.metric("memory.plugged_bytes"), 256 * MIB);
    };
    let Shell { guest, .. } = shell;
    let mut shell = Shell::awake(guest.hand_over());
    whole(&mut shell);
    let Shell { guest, .. } = shell;
    let state = guest.save();
    let other = machine(384, 2, again(&state)).unwrap();
    let (reason, _) = Guest::start(kvm().unwrap(), other).wait_end();
    assert!(
        format!("{reason:?}").contains("different memory"),
        "{reason:?}"
    );
    let same = machine(512, 2, again(&state)).unwrap();
    let mut shell = Shell::awake(Guest::start(kvm().unwrap(), same));
    whole(&mut shell);
    shell.run("rm /mnt/much");
    for mib in [255, 513] {
        let (code, message) = set(&mut shell, mib).unwrap_err();
        assert_eq!(code, RefusalCode::Failed, "{message}");
    }
    assert_eq!(set(&mut shell, 256), Ok(Answer::Done));
    let less = total_mib(&mut shell);
    assert!(less.abs_diff(before) <= 2, "{before} MiB, then {less}");
    let left = resident();
    assert!(
        left + 120 * MIB <= full,
        "{} MiB of {}",
        left / MIB,
        full / MIB
    );
    for counter in ["guest_errors_total", "host_errors_total"] {
        assert_eq!(shell.guest.metric(&format!("memory.{counter}")), 0);
    }
    assert_eq!(shell.power_off(), ExitReason::GuestPowerOff);
}

#[test]
fn vcpus_come_belong_to_nodes_go_and_come_again() {
    let (Some(kvm), Some(spec)) = (kvm(), linux()) else {
        return;
    };
    let spec = Spec {
        vcpus: 2,
        vcpus_max: 4,
        numa_nodes: 2,
        memory_mib: 512,
        ..spec
    };
    let mut shell = Shell::of(Guest::start(kvm, spec));
    assert_eq!(shell.run("nproc"), "2");
    assert_eq!(
        shell.run("cat /sys/devices/system/cpu/possible /sys/devices/system/cpu/present"),
        "0-3\n0-1"
    );
    let nodes =
        "cd /sys/devices/system/node; cat online node0/cpulist node1/cpulist node0/distance";
    assert_eq!(shell.run(nodes), "0-1\n0\n1\n10 20");
    let sizes = "sed -n 's/.*MemTotal: *\\([0-9]*\\) kB/\\1/p' node0/meminfo node1/meminfo";
    for size in shell.run(sizes).lines() {
        let mib = size.parse::<u64>().unwrap() / 1024;
        assert!((150..=256).contains(&mib), "{mib} MiB");
    }
    for count in [0, 5] {
        let refused = shell.guest.ask(Operation::SetVcpus { count }).unwrap_err();
        assert_eq!(refused.code, RefusalCode::Failed, "{}", refused.message);
    }
    // Paused, all of them stand, those included that have yet to come.
    assert_eq!(shell.guest.ask(Operation::Pause), Ok(Answer::Done));
    assert_eq!(
        shell.guest.ask(Operation::SetVcpus { count: 4 }),
        Ok(Answer::Done)
    );
    assert_eq!(shell.guest.ask(Operation::Resume), Ok(Answer::Done));
    // ACPI tells Linux, which leaves it to user space to use them.
    shell.run(
        "cd /sys/devices/system/cpu; until [ -e cpu2/online ] && [ -e cpu3/online ]; do :; done",
    );
    shell.run("for cpu in 2 3; do echo 1 > cpu$cpu/online; done");
    assert_eq!(shell.run("nproc; cat online"), "4\n0-3");
    assert_eq!(
        shell.run("cat ../node/node0/cpulist ../node/node1/cpulist"),
        "0,2\n1,3"
    );
    assert_eq!(
        shell.run("cat cpu[0-3]/topology/physical_package_id"),
        "0\n1\n0\n1"
    );
    // They run.
    assert_eq!(
        shell.run("for cpu in 2 3; do taskset -c $cpu echo on $cpu; done"),
        "on 2\non 3"
    );
    assert!(shell.guest.metric("vcpu3_io_exits_total") < 1_000_000);
    // One from the beginning goes, too.
    assert_eq!(
        shell.guest.ask(Operation::SetVcpus { count: 1 }),
        Ok(Answer::Done)
    );
    assert_eq!(shell.run("cat online present"), "0\n0");
    let mut shell = Shell::awake(shell.guest.hand_over());
    assert_eq!(
        shell.guest.ask(Operation::SetVcpus { count: 2 }),
        Ok(Answer::Done)
    );
    shell.run("until [ -e cpu1/online ]; do :; done; echo 1 > cpu1/online");
    assert_eq!(shell.run("taskset -c 1 cat online"), "0-1");
    // Restarting stops all of them.
    shell.guest.type_in("reboot -f\n");
    assert_eq!(shell.guest.wait_end().0, ExitReason::GuestReset);
}

#[derive(Debug, Clone, Copy)]
enum Step {
    Grow,
    Resume,
    Migrate,
    HandOver,
}

/// Migrates within this process, where the destination can hand over later.
fn migrate(mut source: Guest, spec: Spec) -> Guest {
    let (near, far) = direct();
    let mut destination = Guest::start_with(kvm().unwrap(), spec, |mut config| {
        config.incoming = Some(IncomingConfig {
            socket_fds: far.into_iter().map(IntoRawFd::into_raw_fd).collect(),
            shared_tpm: false,
        });
        Some(std::thread::spawn(move || vmm::run(config)))
    });
    let fds: Vec<_> = near.iter().map(AsFd::as_fd).collect();
    source
        .ask_with(Operation::Migrate(options()), &fds)
        .unwrap();
    drop(near);
    let migration = Some(MigrationState::Received);
    let received = Ok(Answer::Migration { migration });
    eventually("the end of the transfer", || {
        (destination.ask(Operation::MigrationStatus) == received).then_some(())
    });
    let lease_until_ms = None;
    destination
        .ask(Operation::RunMigrated { lease_until_ms })
        .unwrap();
    source.ask(Operation::Stop).unwrap();
    assert_eq!(source.wait_end().0, ExitReason::Stopped);
    destination
}

/// Boots a guest, and checks its size and a file in its memory after each step.
fn survives(steps: &[Step]) {
    // Like the daemon, configures each new process with the current size.
    let machine = |grown: u8, saved| {
        Some(Spec {
            memory_mib: 256 + 128 * u64::from(grown),
            memory_max_mib: 640,
            vcpus: 1 + grown,
            vcpus_max: 4,
            saved,
            ..linux()?
        })
    };
    let (Some(kvm_file), Some(spec)) = (kvm(), machine(0, None)) else {
        return;
    };
    let mut shell = Shell::of(Guest::start(kvm_file, spec));
    let (at_boot, mut grown) = (total_mib(&mut shell), 0_u8);
    let write = "seq 5000 >> /tmp/data; md5sum /tmp/data";
    let mut sum = shell.run(write);
    for step in steps {
        println!("{step:?} of {steps:?}");
        match step {
            Step::Grow => {
                grown += 1;
                set(&mut shell, 256 + 128 * u64::from(grown)).unwrap();
                shell
                    .guest
                    .ask(Operation::SetVcpus { count: 1 + grown })
                    .unwrap();
            }
            Step::Resume => {
                let state = shell.guest.save();
                shell.guest = Guest::start(kvm().unwrap(), machine(grown, again(&state)).unwrap());
            }
            Step::Migrate => shell.guest = migrate(shell.guest, machine(grown, None).unwrap()),
            Step::HandOver => shell.guest = shell.guest.hand_over(),
        }
        let added = 128 * u64::from(grown);
        until_at_least(&mut shell, at_boot + added - 6);
        assert_eq!(shell.guest.metric("memory.plugged_bytes"), added * MIB);
        shell.run(&format!(
            "until [ -e /sys/devices/system/cpu/cpu{grown} ]; do :; done"
        ));
        assert_eq!(shell.run("md5sum /tmp/data"), sum);
        sum = shell.run(write);
    }
    assert_eq!(shell.power_off(), ExitReason::GuestPowerOff);
}

#[test]
fn a_grown_vm_is_handed_over_after_a_resume_and_after_a_migration() {
    use Step::{Grow, HandOver, Migrate, Resume};
    survives(&[Grow, Resume, HandOver, Migrate, HandOver]);
}

/// All 64 triples, as one test for each pair of first steps.
macro_rules! triples {
    ($($module:ident: $first:ident),*) => {$(
        mod $module {
            triples!($first; grow: Grow, resume: Resume, migrate: Migrate, hand_over: HandOver);
        }
    )*};
    ($first:ident; $($test:ident: $second:ident),*) => {$(
        #[test]
        fn $test() {
            use super::Step::{Grow, HandOver, Migrate, Resume};
            for third in [Grow, Resume, Migrate, HandOver] {
                super::survives(&[$first, $second, third]);
            }
        }
    )*};
}

triples!(after_grow: Grow, after_resume: Resume, after_migrate: Migrate, after_hand_over: HandOver);
