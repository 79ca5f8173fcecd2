//! Disks that grow: a new size for the guest, and devices that are extended ahead of it.

use api::ids::{VmId, VolumeId};
use hostd_state::{Fault, VmReport};
use vmm::control::{Answer, Operation};
use vmm::disk::watermarks::Watermarks;

use super::{Entry, Resize, Supervisors, VmFolder};
use crate::control::ask;
use crate::plan::disk_id;
use crate::{Phase, fault};

impl Entry {
    fn is_out_of_space(&self) -> bool {
        matches!(self.disk_wait, Some(VmReport::NoRoom))
    }

    /// A guest that only waits for the next extension has no condition.
    pub(super) fn reported_disk_wait(&self) -> Option<VmReport> {
        let is_brief = self.expects_extension && self.is_out_of_space();
        self.disk_wait.clone().filter(|_| !is_brief)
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
        self.shared.limit(vm, Some(Resize::Disk(volume, bytes)));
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
