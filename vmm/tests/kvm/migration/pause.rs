//! What the pause depends on: vCPUs, memory, and disks with snapshots.

use std::collections::BTreeMap;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;

use vmm::config::{BackingConfig, DiskFormat};
use vmm::disk::qcow2::{Below, Format, create};

use super::harness::{has_older_vmm, with_older_vmm};
use super::*;

const DISK_BYTES: u64 = 1 << 30;

/// A raw volume and its two overlays, the top one first.
struct Chain([File; 3]);

impl Chain {
    fn new() -> Self {
        let overlay = |format| {
            let (file, name) = (volume(0), "below");
            create(&file, DISK_BYTES, Some(Below { name, format })).unwrap();
            file
        };
        Self([
            overlay(Format::Qcow2),
            overlay(Format::Raw),
            volume(DISK_BYTES),
        ])
    }

    fn disk(&self, index: usize) -> DiskConfig {
        let [top, middle, base] = &self.0;
        let backing = |file, format| BackingConfig {
            fd: read_only(file).into_raw_fd(),
            format,
        };
        DiskConfig {
            format: DiskFormat::Qcow2,
            backing: vec![
                backing(middle, DiskFormat::Qcow2),
                backing(base, DiskFormat::Raw),
            ],
            ..disk(&format!("disk{index}"), top)
        }
    }
}

fn read_only(file: &File) -> File {
    File::open(format!("/proc/self/fd/{}", file.as_raw_fd())).unwrap()
}

/// Starts all vCPUs. Each writes to a port once, and halts.
fn halted(vcpus: u8) -> Spec {
    // The start-up vector 8 is real-mode code at 0x8000: out 0x80, al; hlt; jmp to the hlt.
    let start = (0x8000..).zip([0xe6, 0x80, 0xf4, 0xeb, 0xfd]);
    let code = start.fold(Code::new(), |code, (at, byte)| code.store(at, byte));
    // x2APIC mode; then INIT and the start-up interrupt to all other vCPUs.
    let code = code
        .write_msr(0x1b, 0xfee0_0d00)
        .write_msr(0x830, 0xc_4500)
        .write_msr(0x830, 0xc_4608);
    Spec {
        vcpus,
        ..Spec::program(&code.out8(0x80, 0).halt().bzimage())
    }
}

fn boot_halted(spec: Spec) -> Process {
    let vcpus = spec.vcpus;
    let mut vm = Process::boot(spec);
    for index in 0..vcpus {
        let exits = format!("vcpu{index}_io_exits_total");
        eventually("a vCPU to start", || (vm.metric(&exits) > 0).then_some(()));
    }
    vm
}

#[test]
fn each_vcpu_is_signalled_once_and_its_cpuid_is_sent_before_the_pause() {
    if !ready() {
        return;
    }
    let mut vm = boot_halted(halted(8));
    let mut destination = vm.send_to(halted(8), direct(), options());
    vm.await_transfer(&mut destination);
    // A vCPU's registers take about 3 KiB, and its CPUID and whole XSAVE area 5 KiB more.
    assert!(vm.metric("migration.state_bytes") < 8 * 5500);
    for index in 0..8 {
        assert!(vm.metric(&format!("vcpu{index}_kicks_total")) <= 2);
    }
    vm.switch_to(destination);
    let destination = vm.send_to(halted(8), direct(), options());
    vm.switch_to(destination);
    assert_eq!(vm.status().state, State::Running);
    // A vCPU that had lost its state would have started again.
    assert_eq!(vm.metric("vcpu7_io_exits_total"), 0);
}

#[test]
fn received_memory_is_mapped_before_the_pause_and_holes_stay_holes() {
    if !ready() {
        return;
    }
    let spec = || Spec {
        memory_mib: 128,
        ..counter(512)
    };
    let mut vm = Process::boot(spec());
    vm.assert_intact();
    migrate_busy(&mut vm, spec());
    let mapped = ["prefaulted", "populated"];
    let mapped = mapped.map(|how| vm.metric(&format!("migration.{how}_bytes_total")));
    println!("prefaulted and populated: {mapped:?}");
    assert!((2 * MIB..32 * MIB).contains(&mapped.iter().sum()));
    assert!(vm.ram().metadata().unwrap().blocks() * 512 < 32 * MIB);
    vm.assert_intact();
}

#[test]
fn only_the_top_file_changes_owner_in_the_pause() {
    if !ready() {
        return;
    }
    let chain = Chain::new();
    let [top, middle, base] = &chain.0;
    let spec = || Spec {
        disks: vec![chain.disk(0)],
        ..counter(16)
    };
    // As after a live snapshot, the source has locked a backing file exclusively.
    let (mut first, written) = (spec(), opened(middle));
    written.lock().unwrap();
    first.disks[0].backing[0].fd = written.into_raw_fd();
    let mut vm = Process::boot(first);

    let (ends, gate) = failures::held_at(|frame| frame[0] == 3);
    let mut destination = vm.send_to(spec(), ends, options());
    gate.wait();
    let is_shared = |file| is_locked(file) && read_only(file).try_lock_shared().is_ok();
    assert!(is_shared(middle) && is_shared(base));
    assert!(read_only(top).try_lock_shared().is_err());
    assert_eq!(destination.locks(), 2);
    gate.wait();
    vm.await_transfer(&mut destination);
    eventually("the source's locks", || (vm.locks() == 0).then_some(()));
    assert_eq!(destination.locks(), 3);
    drop(destination);
    vm.abort();
    assert_eq!(vm.locks(), 3);
    vm.assert_intact();
}

#[test]
#[ignore = "needs the test binary of an older release in LQX_TEST_OLDER_VMM"]
fn a_guest_migrates_to_an_older_vmm_and_back() {
    if !ready() || !has_older_vmm() {
        return;
    }
    let chain = Chain::new();
    let spec = || Spec {
        vcpus: 2,
        disks: vec![chain.disk(0)],
        ..counter(128)
    };
    let mut vm = Process::boot(spec());
    for is_older in [true, false, true, false] {
        vm.assert_intact();
        let destination = with_older_vmm(is_older, || vm.send_to(spec(), direct(), options()));
        vm.switch_to(destination);
    }
    vm.assert_intact();
}

/// Completes a migration without polling, and returns the counters of both sides after `settle`.
pub fn switch_promptly(
    vm: &mut Process,
    mut destination: Process,
    settle: impl FnOnce(),
) -> BTreeMap<String, u64> {
    destination.wait_event(&Event::Migration {
        migration: MigrationState::Received,
    });
    let run = Operation::RunMigrated {
        lease_until_ms: None,
    };
    destination.ask(run).unwrap();
    settle();
    let (mut source, mut steps) = (vm.steps(), destination.steps());
    // The source still has the counters of its own arrival.
    let is_sources = |name: &str| {
        let names = [
            "pause",
            "flush_disks",
            "stop",
            "capture",
            "read",
            "send",
            "release",
        ];
        names.iter().any(|start| name.starts_with(start)) || name.ends_with("_bytes")
    };
    source.retain(|name, _| is_sources(name));
    steps.extend(source);
    steps.insert("downtime_us".to_owned(), destination.run().downtime_us);
    vm.ask(Operation::Stop).unwrap();
    assert_eq!(vm.exit(), ExitReason::Stopped);
    *vm = destination;
    steps
}

/// Prints the median of each counter, and the range of the first.
pub fn print_medians(title: &str, first: &str, runs: &[BTreeMap<String, u64>]) {
    let sorted = |name: &str| {
        let mut values: Vec<_> = runs.iter().map(|run| run.get(name).copied()).collect();
        values.sort_unstable();
        values.into_iter().map(Option::unwrap_or_default).collect()
    };
    let values: Vec<u64> = sorted(first);
    let (count, names) = (runs.len(), runs[0].keys());
    let (least, median, most) = (values[0], values[count / 2], values[count - 1]);
    println!("{title}: {first} {median} ({least} to {most}, {count} runs)");
    let steps = names.map(|name| format!("{name}={}", sorted(name)[count / 2]));
    println!("    {}", steps.collect::<Vec<_>>().join(" "));
}

#[test]
#[ignore = "a measurement"]
fn figures_of_the_pause() {
    const RUNS: usize = 9;
    const TIME_PER_SHAPE: Duration = Duration::from_secs(20);
    if !ready() {
        return;
    }
    let large_mib = std::env::var("LQX_TEST_PAUSE_GIB").map_or(256, |it| it.parse().unwrap()) << 10;
    for (vcpus, memory_mib, disks) in [
        (1, 16, 0),
        (64, 16, 0),
        (1, 16, 4),
        (1, large_mib, 0),
        (64, large_mib, 4),
    ] {
        for is_older in [false, true] {
            if is_older && std::env::var_os(harness::OLDER_VMM).is_none() {
                continue;
            }
            let chains: Vec<_> = (0..disks).map(|_| Chain::new()).collect();
            let spec = || Spec {
                memory_mib,
                disks: (chains.iter().zip(0..).map(|(it, index)| it.disk(index))).collect(),
                ..halted(vcpus)
            };
            let (started, mut runs) = (Instant::now(), Vec::new());
            with_older_vmm(is_older, || {
                let mut vm = boot_halted(spec());
                while runs.is_empty() || runs.len() < RUNS && started.elapsed() < TIME_PER_SHAPE {
                    let destination = vm.send_to(spec(), direct(), options());
                    runs.push(switch_promptly(&mut vm, destination, || {
                        std::thread::sleep(Duration::from_millis(20))
                    }));
                }
            });
            let version = if is_older { "older" } else { "this" };
            let title = format!("{version} VMM, {vcpus} vCPUs, {memory_mib} MiB, {disks} disks");
            print_medians(&title, "downtime_us", &runs);
        }
    }
}
