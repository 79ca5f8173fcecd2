//! Chooses the pools of a restored VM's volumes.

use api::backups::{VmBackupDisk, VmRestore};
use api::ids::{PoolId, VolumeId};
use api::pools::PoolPhase;

use super::Needs;
use crate::backups::contents::Contents;
use crate::placement;
use crate::space::{self, Need};
use crate::state::State;
use crate::vms::VmRecord;

/// A disk goes to the pool of the volume that it replaces, or else to that of the first disk.
pub(super) fn in_place(
    state: &State,
    vm: &VmRecord,
    replaces: &[Option<VolumeId>],
    request: &VmRestore,
) -> Vec<Option<PoolId>> {
    let first = vm.disks.first().map(|disk| disk.volume);
    let pool = |replaced: &Option<VolumeId>| {
        let volume = state.volume(replaced.or(first)?)?;
        volume.pool.filter(|_| !request.local)
    };
    replaces.iter().map(pool).collect()
}

/// A disk goes to the `chosen` pool, or else follows the volume that was backed up.
pub(super) fn for_new_vm(
    state: &State,
    contents: &Contents,
    request: &VmRestore,
    chosen: Option<PoolId>,
) -> Needs {
    let follows = !request.local && state.level() >= space::LEVEL;
    let disks = contents.disks.iter().map(|disk| {
        let pool = chosen.or_else(|| original_pool(state, disk, request).filter(|_| follows));
        (pool, Need::volume(disk.size))
    });
    disks.collect()
}

/// The pool that a disk's volume is in, or was in, unless the restore cannot use that pool.
fn original_pool(state: &State, disk: &VmBackupDisk, request: &VmRestore) -> Option<PoolId> {
    let pool = state.volume(disk.volume).map_or(disk.pool, |it| it.pool);
    let pool = state
        .pool(pool?)
        .filter(|it| it.phase == PoolPhase::Ready)?;
    let Some(owner) = pool.kind.host() else {
        return Some(pool.id);
    };
    placement::serves(state.host(owner)?).ok()?;
    let requested = request.host.as_ref().and_then(|host| state.host_ref(host));
    (requested.is_none_or(|host| host.id == owner)).then_some(pool.id)
}
