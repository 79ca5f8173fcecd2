//! Migration of a guest whose memory is in swap.

use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::{env, fs};

use vmm::control::Operation;

use super::harness::{Process, direct, eventually, options, ready, volume};
use super::{MIB, counter};
use crate::guest::Spec;
use crate::guest::loop_device::loop_device;

const CGROUP: &str = "/sys/fs/cgroup/swapped";

fn set(file: &str, value: &str) -> std::io::Result<()> {
    fs::write(format!("{CGROUP}/{file}"), value)
}

#[test]
fn swapped_pages_are_not_mistaken_for_holes() {
    if !ready() {
        return;
    }
    // Swap affects the whole machine, so this runs only in the disposable guest.
    if env::var_os("LQX_KVM_RUNNER").is_none() {
        return eprintln!("SKIP: swap is enabled only under kvm-runner");
    }
    // The file is in RAM. Filling it now keeps its pages out of the guest's cgroup.
    let file = volume(0);
    file.write_all_at(&vec![0; 64 << 20], 0).unwrap();
    let device = loop_device(&file, 4096).unwrap();
    let path = fs::read_link(format!("/proc/self/fd/{}", device.as_raw_fd())).unwrap();
    for program in ["/sbin/mkswap", "/sbin/swapon"] {
        assert!(Command::new(program).arg(&path).status().unwrap().success());
    }
    fs::write("/sys/fs/cgroup/cgroup.subtree_control", "+memory").unwrap();
    fs::create_dir(CGROUP).unwrap();

    let spec = || Spec {
        memory_mib: 64,
        ..counter(16 << 8)
    };
    // The VM process inherits the cgroup.
    set("cgroup.procs", "0").unwrap();
    let mut vm = Process::boot(spec());
    fs::write("/sys/fs/cgroup/cgroup.procs", "0").unwrap();
    vm.assert_intact();
    vm.ask(Operation::Pause).unwrap();
    let expected = contents(&vm);
    eventually("the guest's memory to be in swap", || {
        // The write fails if the kernel has reclaimed less.
        let _ = set("memory.reclaim", "8M swappiness=200");
        let stat = fs::read_to_string(format!("{CGROUP}/memory.stat")).unwrap();
        let resident = stat.lines().find_map(|it| it.strip_prefix("shmem "))?;
        (resident.parse::<u64>().unwrap() < 2 * MIB).then_some(())
    });

    let mut destination = vm.send_to(spec(), direct(), options());
    vm.await_transfer(&mut destination);
    assert!(
        contents(&destination) == expected,
        "swapped memory was lost"
    );
}

/// The pages that the guest counts in.
fn contents(vm: &Process) -> Vec<u8> {
    let mut bytes = vec![0; 16 << 20];
    vm.ram().read_exact_at(&mut bytes, 4 * MIB).unwrap();
    bytes
}
