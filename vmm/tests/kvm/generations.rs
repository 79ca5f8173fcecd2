//! A Linux guest moves to a later Intel CPU with another TSC rate.
//!
//! `make test-intel` runs the test on Skylake and then on Ice Lake, and keeps the directory that
//! `LQX_TEST_KEPT` names in between.

use std::fs::{self, File};
use std::os::fd::AsFd;
use std::path::Path;
use std::time::Instant;

use vmm::config::{CpuModel, MachineType};
use vmm::control::{ExitReason, Operation};

use crate::guest::shell::{Shell, modules};
use crate::guest::{Guest, Spec, kernels, kvm};

const SKYLAKE: &str = "model\t\t: 85\n";
const CLOCK_SOURCE: &str = "/sys/devices/system/clocksource/clocksource0/current_clocksource";

#[test]
#[ignore = "needs two Intel hosts"]
fn linux_is_upgraded_and_saved_on_skylake_and_resumes_on_ice_lake() {
    let Some(kept) = std::env::var_os("LQX_TEST_KEPT") else {
        return eprintln!("SKIP: runs only in `make test-intel`");
    };
    let state = Path::new(&kept).join("saved-vm");
    let spec = Spec {
        machine: MachineType::Q35Lqx2,
        cpu: CpuModel::V3,
        vcpus: 2,
        ..Spec::linux(&kernels()[0], modules(&[]).unwrap())
    };
    if fs::read_to_string("/proc/cpuinfo")
        .unwrap()
        .contains(SKYLAKE)
    {
        upgrade_and_save(spec, &state);
    } else {
        resume(spec, &state);
    }
}

fn upgrade_and_save(spec: Spec, state: &Path) {
    let mut shell = Shell::of(Guest::start(kvm().unwrap(), spec));
    // With kvm-clock, the guest would keep time even if its TSC changed its rate.
    shell.run(&format!(
        "until grep -qx tsc {CLOCK_SOURCE}; do echo tsc >{CLOCK_SOURCE}; sleep 0.2; done"
    ));
    shell.run("head -c 262144 /dev/urandom >/data; md5sum /data >/sum");
    let mut shell = Shell::awake(shell.guest.hand_over());
    assert_healthy(&mut shell);
    let (mut guest, file) = (shell.guest, File::create_new(state).unwrap());
    guest.ask_with(Operation::Save, &[file.as_fd()]).unwrap();
    assert_eq!(guest.wait_end().0, ExitReason::Saved);
}

fn resume(mut spec: Spec, state: &Path) {
    spec.saved = Some(File::options().read(true).write(true).open(state).unwrap());
    spec.waits_for_memory = true;
    let mut shell = Shell::awake(Guest::start(kvm().unwrap(), spec));
    assert_healthy(&mut shell);
    assert_eq!(shell.power_off(), ExitReason::GuestPowerOff);
}

/// Checks the guest's memory, the timer of each vCPU, and the rate of its TSC.
fn assert_healthy(shell: &mut Shell) {
    assert_eq!(shell.run("md5sum -c /sum"), "/data: OK");
    let started = Instant::now();
    shell.run("taskset 1 sleep 3; taskset 2 sleep 3");
    let seconds = started.elapsed().as_secs_f64();
    assert!((6.0..7.0).contains(&seconds), "6 s took {seconds} s");
    assert_eq!(shell.run(&format!("cat {CLOCK_SOURCE}")), "tsc");
    assert_eq!(shell.run("dmesg | grep -E 'WARNING: CPU|BUG:|Oops'"), "");
}
