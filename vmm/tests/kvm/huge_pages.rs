//! A guest keeps its transparent huge pages in each process that takes it over.

use std::fs;

use vmm::control::Operation;

use crate::guest::code::Code;
use crate::guest::{Guest, Spec, again, kvm};
use crate::migration::harness::{Process, direct, eventually, options, ready};

const USED_KIB: u64 = 8 << 10;
const PAUSE: &str = "/sys/kernel/mm/transparent_hugepage/khugepaged/scan_sleep_millisecs";

/// Restores khugepaged's setting, also after a failure.
struct UsualPause(String);

impl Drop for UsualPause {
    fn drop(&mut self) {
        // Fails only if the test could not change it either.
        let _ = fs::write(PAUSE, &self.0);
    }
}

fn spec() -> Spec {
    Spec {
        memory_mib: 64,
        ..Spec::program(&Code::new().churn(16 << 20, 8 << 20).bzimage())
    }
}

/// Waits until a process maps all of the guest's resident memory in huge pages.
fn await_huge_pages(pid: u32, after: &str) {
    let mut printed = None;
    eventually(&format!("huge pages after {after}"), || {
        let (mut is_ram, mut resident, mut huge) = (false, 0, 0);
        for line in fs::read_to_string(format!("/proc/{pid}/smaps"))
            .unwrap()
            .lines()
        {
            match Vec::from_iter(line.split_whitespace())[..] {
                ["Rss:", kib, _] if is_ram => resident += kib.parse::<u64>().unwrap(),
                ["ShmemPmdMapped:", kib, _] if is_ram => huge += kib.parse::<u64>().unwrap(),
                [first, ..] if !first.ends_with(':') => is_ram = line.contains("guest-ram"),
                _ => {}
            }
        }
        if printed.replace((huge, resident)) != Some((huge, resident)) {
            println!("after {after}: {huge} of {resident} KiB are huge");
        }
        // The first 2 MiB may be split around the legacy BIOS area.
        (huge >= USED_KIB && resident - huge <= 2048).then_some(())
    });
}

#[test]
fn huge_pages_survive_a_resume_a_live_upgrade_and_a_migration() {
    if !ready() {
        return;
    }
    // Keeps khugepaged from repairing the mappings.
    let _usual = UsualPause(fs::read_to_string(PAUSE).unwrap());
    if let Err(error) = fs::write(PAUSE, "3600000") {
        return eprintln!("SKIP: khugepaged cannot be paused: {error}");
    }
    let mut guest = Guest::start(kvm().unwrap(), spec());
    guest.wait_output("...");
    let saved = again(&guest.save());
    let mut guest = Guest::start(kvm().unwrap(), Spec { saved, ..spec() });
    guest.wait_output("...");
    await_huge_pages(std::process::id(), "a resume");
    let mut guest = guest.hand_over();
    await_huge_pages(std::process::id(), "a live upgrade");
    guest.ask(Operation::Stop).unwrap();
    guest.wait_end();

    let mut vm = Process::boot(spec());
    vm.wait_output("...");
    let destination = vm.send_to(spec(), direct(), options());
    vm.switch_to(destination);
    await_huge_pages(vm.pid(), "a migration");
}
