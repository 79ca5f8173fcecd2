//! Decides which cgroups may use the memory tier, and ends VMs whose pages it has lost.
//!
//! `memory.swap.max` is 0 for all host services. For a VM it is the memory above the guarantee.
//! For the VMs' parent it is `max` while the tier accepts pages, and 0 after a failure.

use std::fs;
use std::path::{Path, PathBuf};

use api::ids::VmId;
use hostd_sys::text;
use rustix::fs::{XattrFlags, getxattr, setxattr};
use tracing::{error, warn};

use super::tuning::update;
use super::{CgroupError, Cgroups, failed};

pub(super) const SWAP_MAX: &str = "memory.swap.max";
/// Marks the cgroup of a VM that was ended because of the tier.
const LOST: &str = "user.lqx.tier-lost";

impl Cgroups {
    /// Lets VMs use the tier, and nothing else. Call it before enabling the swap device.
    ///
    /// # Errors
    /// A cgroup could still swap although it must not.
    pub fn open_tier(&self) -> Result<(), CgroupError> {
        // A replicated pool may be created later.
        let mut storage = self.vms.clone();
        storage.pop();
        storage.set_file_name("storage");
        fs::create_dir_all(&storage).map_err(failed("create the cgroup", &storage))?;
        let all = self.vms.ancestors().skip(1).take(2).flat_map(children);
        let services = all.filter(|it| !self.vms.starts_with(it));
        // Releases before 0.4.0 set no limit.
        let older_vms = children(&self.vms).filter(|it| text(it.join(SWAP_MAX)) == "max");
        for cgroup in services.chain(older_vms) {
            update(&cgroup, SWAP_MAX, "0")?;
        }
        update(&self.vms, SWAP_MAX, "max")
    }

    /// Stops further pages from moving to the tier.
    ///
    /// # Errors
    /// The kernel rejected the limit.
    pub fn close_tier(&self) -> Result<(), CgroupError> {
        update(&self.vms, SWAP_MAX, "0")
    }

    /// Whether pages may move to the tier.
    pub fn is_tier_open(&self) -> bool {
        text(self.vms.join(SWAP_MAX)) != "0"
    }

    /// The VMs that have pages on the tier.
    pub fn tiered_vms(&self) -> Vec<VmId> {
        let all = children(&self.vms);
        all.filter(|it| number(it, "memory.swap.current") > 0)
            .filter_map(|it| it.file_name()?.to_str()?.parse().ok())
            .collect()
    }

    /// Makes the OOM killer prefer VMs without a full guarantee. They can exhaust a host whose
    /// tier has failed.
    pub fn protect_guaranteed_vms(&self) {
        for cgroup in children(&self.vms).filter(|it| number(it, SWAP_MAX) > 0) {
            for pid in text(cgroup.join("cgroup.procs")).lines() {
                // The process may have exited.
                let _ = fs::write(format!("/proc/{pid}/oom_score_adj"), "1000");
            }
        }
    }

    /// Kills a VM whose pages cannot be read from the tier. Idempotent.
    pub fn end_tiered_vm(&self, vm: VmId) {
        let cgroup = self.path(vm);
        if setxattr(&cgroup, LOST, b"1", XattrFlags::CREATE).is_ok() {
            error!(%vm, "ending a VM that had memory on the failed tier");
        }
        if let Err(error) = fs::write(cgroup.join("cgroup.kill"), "1") {
            warn!(%vm, %error, "could not end a VM");
        }
    }

    /// Whether [`Self::end_tiered_vm`] has killed the VM.
    pub(crate) fn lost_tiered_memory(&self, vm: VmId) -> bool {
        getxattr(self.path(vm), LOST, &mut [0_u8; 1][..]).is_ok()
    }
}

fn children(cgroup: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(cgroup).into_iter().flatten().flatten();
    entries.map(|it| it.path()).filter(|it| it.is_dir())
}

/// Zero if the cgroup is gone.
pub(super) fn number(cgroup: &Path, file: &str) -> u64 {
    text(cgroup.join(file)).parse().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_vms_with_a_limit_may_swap_and_only_those_with_pages_count_as_tiered() {
        let root = tempfile::tempdir().unwrap();
        let cgroups = Cgroups::below(root.path());
        let [older, resident, tiered] = [(); 3].map(|()| VmId::mint());
        let cases = [
            (root.path().join("hostd"), "max", "0", "0"),
            (root.path().join("lqx"), "max", "4096", "max"),
            (cgroups.path(older), "max", "0", "0"),
            (cgroups.path(resident), "8192", "0", "8192"),
            (cgroups.path(tiered), "8192", "4096", "8192"),
        ];
        for (cgroup, limit, current, _) in &cases {
            fs::create_dir_all(cgroup).unwrap();
            fs::write(cgroup.join(SWAP_MAX), limit).unwrap();
            fs::write(cgroup.join("memory.swap.current"), current).unwrap();
        }
        cgroups.close_tier().unwrap();
        assert!(!cgroups.is_tier_open());
        cgroups.open_tier().unwrap();
        assert!(cgroups.is_tier_open());
        for (cgroup, _, _, expected) in cases {
            assert_eq!(text(cgroup.join(SWAP_MAX)), expected, "{cgroup:?}");
        }
        assert_eq!(text(root.path().join("storage").join(SWAP_MAX)), "0");
        assert_eq!(cgroups.tiered_vms(), [tiered]);
    }
}
