//! Disks that grow: a new size for the guest, and devices that are extended ahead of it.

use std::time::{Duration, Instant};

use api::ids::{VmId, VolumeId};
use hostd_state::{Fault, VmReport};
use vmm::control::{Answer, Operation};
use vmm::disk::watermarks::Watermarks;

use super::{Entry, Shared, Supervisors, VmFolder};
use crate::cgroup::Allowance;
use crate::control::ask;
use crate::plan::disk_id;
use crate::{Phase, fault};

/// How long an operation waits for an extension that has paused the guest.
const EXTENSION_WAIT: Duration = Duration::from_secs(10);
const EXTENSION_POLL: Duration = Duration::from_millis(20);

impl Entry {
    fn is_out_of_space(&self) -> bool {
        matches!(self.disk_wait, Some(VmReport::NoRoom))
    }

    fn awaits_extension(&self) -> bool {
        self.expects_extension && self.is_out_of_space()
    }

    /// A guest that only waits for the next extension has no condition.
    pub(super) fn reported_disk_wait(&self) -> Option<VmReport> {
        self.disk_wait.clone().filter(|_| !self.awaits_extension())
    }
}

impl Shared {
    /// Waits while the guest has outrun an extension. Until it resumes, its process refuses to take
    /// a snapshot, to save its state and to migrate.
    pub(super) async fn await_extension(&self, vm: VmId) {
        let started = Instant::now();
        let is_paused = || self.vms().get(&vm).is_some_and(Entry::awaits_extension);
        while is_paused() && started.elapsed() < EXTENSION_WAIT {
            tokio::time::sleep(EXTENSION_POLL).await;
        }
    }
}

impl Supervisors {
    pub(super) async fn resize_disk(
        &self,
        vm: VmId,
        volume: VolumeId,
        size_bytes: u64,
    ) -> Result<(), Fault> {
        let phase = self.shared.vms().get(&vm).map(|entry| entry.phase.clone());
        if matches!(phase, None | Some(Phase::Ended(_))) {
            return Ok(());
        }
        let path = VmFolder::of(&self.shared.config.run, vm).control();
        let (disk, bytes) = (disk_id(volume), size_bytes);
        self.shared
            .allow(vm, vec![Allowance::disk(volume, bytes)])?;
        let asked = ask(&path, Operation::ResizeDisk { disk, bytes });
        asked.await.map(drop).map_err(|error| {
            fault(
                "disk_not_grown",
                hostd_sys::report::chain(&error),
                "resize the volume again, or restart the VM to apply the new size",
            )
        })
    }

    pub(super) async fn read_watermarks(&self, vm: VmId) -> Result<Watermarks, Fault> {
        let silent = |cause: String| fault("vm_silent", cause, "check the host's log");
        let path = VmFolder::of(&self.shared.config.run, vm).control();
        match ask(&path, Operation::Watermarks).await {
            Ok(Answer::Watermarks(watermarks)) => Ok(watermarks),
            Ok(_) => Err(silent("the VMM sent an invalid answer".to_owned())),
            Err(error) => Err(silent(hostd_sys::report::chain(&error))),
        }
    }

    pub(super) fn set_extension_expected(&self, vm: VmId, is_expected: bool) -> bool {
        let (was_expected, is_paused) = {
            let mut vms = self.shared.vms();
            let Some(entry) = vms.get_mut(&vm) else {
                return false;
            };
            let old = std::mem::replace(&mut entry.expects_extension, is_expected);
            (old, entry.is_out_of_space())
        };
        if is_paused && was_expected != is_expected {
            self.shared.tell();
        }
        is_paused
    }
}
