//! The cgroup settings that follow from resource pools, and that change while a VM runs.
//!
//! None of them is a memory limit, so none can make the kernel kill a guest. The files are
//! described in the kernel's `Documentation/admin-guide/cgroup-v2.rst`.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

use api::ids::VmId;

use super::tier::SWAP_MAX;
use super::{CgroupError, Cgroups, copying, cpu_weight, failed};

/// The period of `cpu.max`. A short period shortens the pauses of a throttled guest.
const PERIOD_US: u64 = 50_000;
/// The kernel's smallest quota.
const QUOTA_MIN_US: u64 = 1000;
const UNLIMITED: &str = "max 100000";

/// The adjustable settings of one VM's cgroup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tuning {
    /// `cpu.weight`, which is clamped to the kernel's range of 1 to 10000.
    pub cpu_weight: u64,
    /// `cpu.max`, in millicores.
    pub cpu_limit: Option<u64>,
    /// Whether the VM is migrating away. Its copy does not count against `cpu_limit`.
    pub is_sending: bool,
    /// `memory.min`, in MiB. Must not exceed the guest's memory, which the host has admitted.
    pub memory_min_mib: u64,
    /// `memory.low`, in MiB.
    pub memory_low_mib: u64,
    /// `memory.swap.max`, in MiB.
    pub memory_swap_mib: u64,
}

impl Tuning {
    /// The settings with which a VM's cgroup is created.
    pub fn initial(vcpus: u8) -> Self {
        Self {
            cpu_weight: cpu_weight(vcpus),
            cpu_limit: None,
            is_sending: false,
            memory_min_mib: 0,
            memory_low_mib: 0,
            memory_swap_mib: 0,
        }
    }

    /// If the copy cannot be exempted, the limit covers the whole VM.
    fn limit_cpu(&self, cgroup: &Path) -> Result<(), CgroupError> {
        let limit = self.cpu_max();
        if !(self.is_sending && self.cpu_limit.is_some() && copying::can_split(cgroup)) {
            update(cgroup, "cpu.max", &limit)?;
            return copying::merge(cgroup);
        }
        match copying::split(cgroup, &limit) {
            Ok(()) => update(cgroup, "cpu.max", UNLIMITED),
            Err(error) => update(cgroup, "cpu.max", &limit).and(Err(error)),
        }
    }

    fn cpu_max(&self) -> String {
        match self.cpu_limit {
            Some(millicores) => {
                let quota_us = (millicores.saturating_mul(PERIOD_US) / 1000).max(QUOTA_MIN_US);
                format!("{quota_us} {PERIOD_US}")
            }
            None => UNLIMITED.to_owned(),
        }
    }
}

impl Cgroups {
    /// The cgroups that [`Cgroups::prepare`] has set up below `root`.
    pub fn below(root: &Path) -> Self {
        Self {
            vms: root.join("lqx/vms"),
        }
    }

    /// Applies the settings of all VMs on this host, skipping those without a cgroup. Blocks.
    ///
    /// # Errors
    /// The first write that failed. All other writes are still attempted.
    pub fn tune(&self, vms: &BTreeMap<VmId, Tuning>) -> Result<(), CgroupError> {
        let bytes = |mib: u64| (mib << 20).to_string();
        let mut results = Vec::new();
        // Memory protection is effective only up to that of every ancestor.
        let min: u64 = vms.values().map(|vm| vm.memory_min_mib).sum();
        let low: u64 = vms.values().map(|vm| vm.memory_low_mib).sum();
        for ancestor in self.vms.ancestors().take(2) {
            results.push(update(ancestor, "memory.min", &bytes(min)));
            results.push(update(ancestor, "memory.low", &bytes(low)));
        }
        for (vm, tuning) in vms {
            let cgroup = self.path(*vm);
            let limited = tuning.limit_cpu(&cgroup);
            // The VM may have exited meanwhile.
            results.extend(cgroup.exists().then_some(limited));
            let files = [
                ("cpu.weight", tuning.cpu_weight.clamp(1, 10_000).to_string()),
                ("memory.min", bytes(tuning.memory_min_mib)),
                ("memory.low", bytes(tuning.memory_low_mib)),
                (SWAP_MAX, bytes(tuning.memory_swap_mib)),
            ];
            results.extend(files.map(|(file, value)| update(&cgroup, file, &value)));
        }
        results.into_iter().collect()
    }
}

/// Writes only a changed value, because each write to `cpu.max` refills the quota.
pub(super) fn update(cgroup: &Path, file: &str, value: &str) -> Result<(), CgroupError> {
    let path = cgroup.join(file);
    if fs::read_to_string(&path).is_ok_and(|old| old.trim_end() == value) {
        return Ok(());
    }
    match fs::write(&path, value) {
        // The VM has not started yet, or has exited.
        Err(error) if error.kind() == io::ErrorKind::NotFound || !cgroup.exists() => Ok(()),
        written => written.map_err(failed("write", &path)),
    }
}
