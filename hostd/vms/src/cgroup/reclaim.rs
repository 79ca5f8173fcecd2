//! Moves cold memory to the tier before the host runs out of RAM.
//!
//! The kernel chooses the pages. This module chooses how much each VM gives up: less as its stalls
//! grow, and nothing once they reach the limit.

use std::fs;
use std::io::ErrorKind;

use api::ids::VmId;
use api::units::Mib;

use super::tier::{SWAP_MAX, number};
use super::{CgroupError, Cgroups, failed};

/// The fraction of its time that a VM may wait for memory and still be reclaimed from.
const STALL_MAX: f64 = 0.005;
/// A step is one part in this many of the VM's resident memory.
const STEP_SHARE: u64 = 100;
/// One huge page.
const STEP_MIN_MIB: u64 = 2;
/// Bounds the time for which one VM's writes occupy the disk.
const STEP_MAX_MIB: u64 = 256;

impl Cgroups {
    /// Reclaims one step from a VM that has `resident` memory, and has recently waited for memory
    /// for the fraction `stalled` of the time. Blocks while the pages are written.
    ///
    /// # Errors
    /// The kernel rejected the request.
    pub fn reclaim(&self, vm: VmId, resident: Mib, stalled: f64) -> Result<(), CgroupError> {
        let cgroup = self.path(vm);
        let mib = |file: &str| number(&cgroup, file) >> 20;
        let room = mib(SWAP_MAX).saturating_sub(mib("memory.swap.current"));
        let step = step_mib(resident.0, mib("memory.min"), stalled).min(room);
        if step == 0 {
            return Ok(());
        }
        let file = cgroup.join("memory.reclaim");
        match fs::write(&file, format!("{step}M")) {
            // The VM has fewer cold pages, or has exited.
            Err(error) if error.kind() == ErrorKind::WouldBlock || !cgroup.exists() => Ok(()),
            written => written.map_err(failed("write", &file)),
        }
    }
}

fn step_mib(resident_mib: u64, guaranteed_mib: u64, stalled: f64) -> u64 {
    let full = (resident_mib / STEP_SHARE).clamp(STEP_MIN_MIB, STEP_MAX_MIB);
    let step = (full as f64 * (1.0 - stalled / STALL_MAX).max(0.0)).round() as u64;
    // `memory.reclaim` ignores the cgroup's own `memory.min`, and may overshoot by a huge page.
    step.min(resident_mib.saturating_sub(guaranteed_mib + STEP_MIN_MIB))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_shrink_with_stalls_and_stop_at_the_guarantee() {
        let stalls = [0.0, 0.0025, 0.005, 0.5];
        assert_eq!(stalls.map(|it| step_mib(8000, 0, it)), [80, 40, 0, 0]);
        let guarantees = [7988, 8000, 9000];
        assert_eq!(guarantees.map(|it| step_mib(8000, it, 0.0)), [10, 0, 0]);
        assert_eq!([64, 1 << 20].map(|it| step_mib(it, 0, 0.0)), [2, 256]);
    }
}
