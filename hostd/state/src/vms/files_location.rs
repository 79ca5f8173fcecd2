//! Keeps a VM's UEFI variables, TPM state and saved memory in place when its disks change.
//!
//! These files are created beside the first disk. Their location is stored in the VM's record
//! before the record stops implying it.

use api::pools::PoolPhase;
use api::snapshots::SnapshotState;
use api::units::Millis;

use crate::moves::VmFilesLocation;
use crate::refused::Refused;
use crate::state::{Feature, State};
use crate::vms::VmRecord;

impl State {
    /// Before [`Feature::FilesLocation`], only files beside the first disk can be cloned or
    /// refreshed.
    pub(crate) fn files_usable(&self, vm: &VmRecord) -> Result<(), Refused> {
        match self.has(Feature::FilesLocation) {
            true => Ok(()),
            false => self.files_in_place(vm),
        }
    }

    /// Whether the VM's host has reported that it cannot reach the pool with the VM's files.
    pub(crate) fn home_has_failed(&self, vm: &VmRecord) -> bool {
        let pool = self.home_pool(vm).and_then(|id| self.pool(id));
        pool.is_some_and(|pool| pool.phase_on(vm.host) == PoolPhase::Failed)
    }
}

/// Gives the new record of a VM the location that its files have in `state`.
pub(crate) fn keep(state: &State, vm: &mut VmRecord, since: Millis) {
    let Some(old) = state
        .vm(vm.id)
        .filter(|_| state.has(Feature::FilesLocation))
    else {
        return;
    };
    let first = |vm: &VmRecord| vm.disks.first().map(|disk| disk.volume);
    let is_replaced = first(old) != first(vm);
    // A restore brings its own state, and is the way to recover from a failed pool.
    if is_replaced && vm.snapshots.reverts != old.snapshots.reverts && state.home_has_failed(old) {
        vm.files_location = None;
        return;
    }
    let must_store = match is_replaced {
        true => may_have_firmware_state(state, old) || has_other_files(state, old),
        // The state of a disabled TPM or firmware returns when that is enabled again.
        false => !vm.tpm && !vm.uses_uefi() && may_have_firmware_state(state, old),
    };
    let present = || VmFilesLocation {
        pool: state.home_pool(old),
        since,
    };
    vm.files_location = old.files_location.or_else(|| must_store.then(present));
}

/// The state comes from a start, from a restore, or with the disks of a clone or template.
fn may_have_firmware_state(state: &State, vm: &VmRecord) -> bool {
    let mut volumes = vm.disks.iter().filter_map(|disk| state.volume(disk.volume));
    (vm.tpm || vm.uses_uefi())
        && (vm.generation > 0
            || vm.snapshots.reverts > 0
            || volumes.any(|volume| volume.created_at == vm.created_at))
}

/// Saved memory, or the presence maps of incomplete volumes.
fn has_other_files(state: &State, vm: &VmRecord) -> bool {
    let mut snapshots = vm.snapshots.taken.iter();
    vm.state_on_disk().is_some()
        || snapshots.any(|it| it.state == SnapshotState::Memory)
        || state.has_complete_disks(vm).is_err()
}
