//! The space that a revert takes: an overlay for each disk, and a copy of the saved memory.

use std::collections::BTreeSet;

use api::ids::PoolId;
use api::snapshots::SnapshotState;
use api::units::Mib;

use super::{SnapshotRecord, written};
use crate::ordering::Gather;
use crate::refused::Refused;
use crate::space::Need;
use crate::state::{Feature, State};
use crate::vms::VmRecord;

/// A host creates no overlay on storage that has less than this available.
const OVERLAY_SPACE_MIN: Mib = Mib(16);
/// The allowance for the state of a VM's devices.
const DEVICE_STATE: Mib = Mib(64);

impl VmRecord {
    /// What a fully allocated state volume provides for each saved state of the VM or of its
    /// snapshots, including the file system's share.
    pub fn saved_state_allocation(&self) -> Mib {
        let machines = (self.snapshots.taken.iter()).filter_map(|it| it.machine.as_ref());
        let memory = machines
            .map(|it| it.memory_max.unwrap_or(it.memory).0)
            .fold(self.memory_max.unwrap_or(self.memory).0, u64::max);
        Mib(memory + memory / 8 + DEVICE_STATE.0)
    }
}

/// A revert discards the VM's running state first, so it must not then fail for lack of space.
pub(super) fn check_revert(
    state: &State,
    vm: &VmRecord,
    snapshot: &SnapshotRecord,
) -> Result<(), Refused> {
    let volumes = || written(vm).filter_map(|id| state.volume(id));
    let pools: BTreeSet<_> = volumes()
        .map(|volume| volume.pool)
        .filter(|pool| state.pool_properties(*pool).has_chains())
        .gather();
    let overlay = Need::volume(OVERLAY_SPACE_MIN);
    let mut needs: Vec<_> = pools.into_iter().map(|pool| (pool, overlay)).collect();
    if state.has(Feature::ThinSpace) {
        for volume in volumes().filter(|it| is_shared_lun(state, it.pool)) {
            needs.push((volume.pool, Need::data(first_allocation(volume.size))));
        }
        if snapshot.state == SnapshotState::Memory {
            needs.push((state.home_pool(vm), saved_memory(state, vm, snapshot)));
        }
    }
    state.check_space(vm.host, needs)
}

fn is_shared_lun(state: &State, pool: Option<PoolId>) -> bool {
    pool.is_some_and(|pool| state.datastore(pool).is_some())
}

/// The most that a shared-LUN pool allocates for a new overlay of a volume of this size.
fn first_allocation(size: Mib) -> Mib {
    Mib(size.0.div_ceil(8).clamp(8, 1024).next_multiple_of(4))
}

/// An upper bound: only the host knows how much of the saved memory is zeroes.
fn saved_memory(state: &State, vm: &VmRecord, snapshot: &SnapshotRecord) -> Need {
    let memory = snapshot.machine.as_ref().map_or(vm.memory, |it| it.memory);
    let size = Mib(memory.0 + DEVICE_STATE.0);
    if is_shared_lun(state, state.home_pool(vm)) {
        Need::data(vm.saved_state_allocation())
    } else if state.has_state_volume(vm) {
        Need::data(size)
    } else {
        // A file must also leave the space that is reserved for volumes.
        Need::filled(size, size.bytes())
    }
}
