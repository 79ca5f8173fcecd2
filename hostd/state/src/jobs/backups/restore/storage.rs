//! Chooses the pools of a restored VM's volumes.

use api::backups::VmRestore;
use api::ids::{HostId, PoolId, VolumeId};
use api::pools::{Allocation, PoolPhase};
use api::volumes::VolumePhase;

use super::Needs;
use crate::records::backups::Contents;
use crate::records::{Feature, State, VmRecord};
use crate::rules::placement;
use crate::rules::space::Need;

/// A disk goes to the pool of the volume that it replaces, or else to its original pool. If that
/// is unknown or unusable, it goes to the pool of the first disk.
pub(super) fn in_place(
    state: &State,
    vm: &VmRecord,
    contents: &Contents,
    replaces: &[Option<VolumeId>],
    request: &VmRestore,
) -> Vec<Option<PoolId>> {
    let first = vm.disks.first().map(|disk| disk.volume);
    let pool = |(index, replaced): (usize, &Option<VolumeId>)| {
        if replaced.is_none() && state.has(Feature::Adoption) {
            let was_local = match state.volume(contents.disks[index].volume) {
                Some(volume) => volume.pool.is_none(),
                None => contents.references.is_some() && contents.pool_name(index).is_none(),
            };
            let original = original_pool(state, contents, index, Some(vm.host));
            if original.is_some() || was_local {
                return original;
            }
        }
        state.volume(replaced.or(first)?)?.pool
    };
    let pools = replaces.iter().enumerate().map(pool);
    pools.map(|it| it.filter(|_| !request.local)).collect()
}

/// A disk goes to the `chosen` pool, or else follows the volume that was backed up.
pub(super) fn for_new_vm(
    state: &State,
    contents: &Contents,
    request: &VmRestore,
    chosen: Option<PoolId>,
) -> Needs {
    let follows = !request.local && state.has(Feature::BackupUpkeep);
    let host = request
        .host
        .as_ref()
        .and_then(|it| Some(state.host_ref(it)?.id));
    let disks = contents.disks.iter().enumerate().map(|(index, disk)| {
        let pool =
            chosen.or_else(|| original_pool(state, contents, index, host).filter(|_| follows));
        (pool, Need::volume(disk.size))
    });
    disks.collect()
}

/// The pool that a disk's volume is in, or was in, unless the restore cannot use that pool.
fn original_pool(
    state: &State,
    contents: &Contents,
    index: usize,
    host: Option<HostId>,
) -> Option<PoolId> {
    let disk = &contents.disks[index];
    // An unassigned LUN can hold data, so a name alone never selects such a pool.
    let namesake = || {
        let found = state
            .pools()
            .find(|it| Some(&it.name) == contents.pool_name(index));
        found.filter(|it| it.kind.properties().allocation == Allocation::Thin)
    };
    // The result must not depend on how soon a host removes a deleted volume.
    let volume = (state.volume(disk.volume))
        .filter(|it| it.phase != VolumePhase::Deleting || !state.has(Feature::CopyPlacement));
    let pool = match volume {
        Some(volume) => state.pool(volume.pool?),
        None => disk.pool.and_then(|id| state.pool(id)).or_else(namesake),
    };
    let pool = pool.filter(|it| it.phase == PoolPhase::Ready)?;
    let Some(owner) = pool.kind.host() else {
        return Some(pool.id);
    };
    placement::serves(state.host(owner)?).ok()?;
    host.is_none_or(|host| host == owner).then_some(pool.id)
}
