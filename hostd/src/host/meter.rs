//! Reads this host's load counters from procfs and from the cgroups of its VMs.

use std::path::Path;
use std::str::FromStr;
use std::{fs, io};

use api::host_performance::PlatformOverhead;
use api::units::Mib;
use hostd_state::rules::balancing::{Counters, VmCounters};

use crate::host::Roots;

/// The VMs' cgroups, below sysfs.
pub(crate) const VM_CGROUPS: &str = "fs/cgroup/lqx/vms";
/// `/proc/stat` counts in units of `USER_HZ`, which is 100 on x86.
const TICK_US: u64 = 10_000;
/// The columns user, nice, system, irq, softirq and steal. Guest time is included in user.
const BUSY_COLUMNS: [usize; 6] = [1, 2, 3, 6, 7, 8];

/// Takes one reading. Blocks.
///
/// # Errors
/// A file of the host is missing or malformed.
pub fn read(roots: &Roots) -> io::Result<Counters> {
    let proc = &roots.proc;
    let uptime_s: f64 = parse(&proc.join("uptime"), |text| column(text, 0))?;
    let busy_ticks: u64 = parse(&proc.join("stat"), |text| {
        BUSY_COLUMNS
            .into_iter()
            .map(|at| column::<u64>(text, at))
            .sum()
    })?;
    let used_kib = parse(&proc.join("meminfo"), |text| {
        Some(field(text, "MemTotal:")?.saturating_sub(field(text, "MemAvailable:")?))
    })?;
    // A VM may exit at any moment, and its cgroup goes with it.
    let cgroups = fs::read_dir(roots.sys.join(VM_CGROUPS))?.flatten();
    let vms = cgroups.filter_map(|cgroup| {
        let id = cgroup.file_name().to_str()?.parse().ok()?;
        Some((id, read_vm(&cgroup.path()).ok()?))
    });
    Ok(Counters {
        uptime_us: (uptime_s * 1e6) as u64,
        cpu_us: busy_ticks.saturating_mul(TICK_US),
        cpu_stall_us: parse(&proc.join("pressure/cpu"), stall_us)?,
        memory_stall_us: parse(&proc.join("pressure/memory"), stall_us)?,
        memory: Mib(used_kib >> 10),
        vms: vms.collect(),
    })
}

/// What the host uses outside the cgroups of its VMs. Blocks.
pub(super) fn overhead(roots: &Roots) -> io::Result<PlatformOverhead> {
    let host = read(roots)?;
    // The parent cgroup also counts the VMs that have exited.
    let stat = roots.sys.join(VM_CGROUPS).join("cpu.stat");
    let vms_us = parse(&stat, |text| field(text, "usage_usec"))?;
    let huge_kib = parse(&roots.proc.join("meminfo"), |it| field(it, "Hugetlb:")).unwrap_or(0);
    let vms_mib: u64 = host.vms.values().map(|vm| vm.memory.0).sum();
    Ok(PlatformOverhead {
        uptime_us: host.uptime_us,
        cpu_us: host.cpu_us.saturating_sub(vms_us),
        memory: Mib(host.memory.0.saturating_sub(vms_mib + (huge_kib >> 10))),
    })
}

fn read_vm(cgroup: &Path) -> io::Result<VmCounters> {
    // Guest RAM is shared memory. The page cache of the VM's disks does not migrate.
    let (bytes, inactive) = parse(&cgroup.join("memory.stat"), |text| {
        let bytes = field(text, "anon")?.checked_add(field(text, "shmem")?)?;
        Some((bytes, field(text, "inactive_anon").unwrap_or(0)))
    })?;
    let tiered: u64 = parse(&cgroup.join("memory.swap.current"), |it| column(it, 0)).unwrap_or(0);
    // Only reclaim sorts pages into active and inactive ones. Until then, all may be active.
    let cold = if tiered > 0 { inactive } else { 0 };
    Ok(VmCounters {
        cpu_us: parse(&cgroup.join("cpu.stat"), |text| field(text, "usage_usec"))?,
        cpu_stall_us: parse(&cgroup.join("cpu.pressure"), stall_us)?,
        memory: Mib(bytes >> 20),
        memory_stall_us: parse(&cgroup.join("memory.pressure"), stall_us).unwrap_or(0),
        tiered: Mib(tiered >> 20),
        active: Mib(bytes.saturating_sub(cold) >> 20),
    })
}

fn parse<T>(path: &Path, parser: impl FnOnce(&str) -> Option<T>) -> io::Result<T> {
    fs::read_to_string(path)
        .and_then(|text| parser(&text).ok_or_else(|| io::ErrorKind::InvalidData.into()))
        .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
}

fn column<T: FromStr>(line: &str, at: usize) -> Option<T> {
    line.split_whitespace().nth(at)?.parse().ok()
}

/// The number on the line that starts with `key`.
pub(crate) fn field(text: &str, key: &str) -> Option<u64> {
    let mut values = text.lines().filter_map(|line| line.strip_prefix(key));
    column(values.find(|it| it.starts_with(char::is_whitespace))?, 0)
}

/// The `some` total of a pressure stall file.
fn stall_us(text: &str) -> Option<u64> {
    let line = text.lines().find(|line| line.starts_with("some "))?;
    column(line.split_once("total=")?.1, 0)
}
