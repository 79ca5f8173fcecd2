//! Volumes in a pool that only one host can access (LVM) migrate to such a pool of the destination.
//!
//! The destination pool is chosen when the migration begins, and the switch-over changes each
//! volume's pool. The volume's record therefore always names the one current copy. The other copy
//! is listed in [`crate::records::vms::migration::Migrations::stale_copies`] until its host has
//! removed it.

use api::ids::{HostId, PoolId, VmId, VolumeId};
use api::names::Ref;
use api::pools::PoolPhase;
use api::volumes::VolumePhase;

use crate::records::encryption::alternate_id;
use crate::records::{Refused, State, VmRecord, VolumeRecord};
use crate::rules::vms::migration::{choose, volumes};
use crate::transitions::{Step, pools};

impl State {
    /// The pool that a migration is copying a volume to, until the switch-over.
    pub fn incoming_pool(&self, volume: VolumeId) -> Option<PoolId> {
        let record = self.volume(volume)?;
        self.migrating_vms()
            .filter(|vm| vm.volumes().any(|it| it == volume))
            .find_map(|vm| self.migration_target(vm, record)?.pool())
    }

    /// The pools and stored IDs in which a migration's destination has yet to look for a copy.
    pub fn unchecked_copies(&self, vm: VmId) -> Option<Vec<(Option<PoolId>, VolumeId)>> {
        let vm = self.vm(vm).filter(|it| it.migrations.is_unchecked)?;
        let volumes = vm.volumes().filter_map(|id| self.volume(id));
        let places = volumes.filter_map(|it| Some((self.migration_target(vm, it)?.pool(), it.id)));
        let names = places.flat_map(|(pool, id)| [(pool, id), (pool, alternate_id(id))]);
        Some(names.collect())
    }

    /// Whether a migration's clean-up may remove a volume from a pool. The volume may have returned
    /// there since, and the stale copy of a failed volume may be the last one.
    pub fn may_remove_copy(&self, volume: VolumeId, pool: PoolId) -> bool {
        let is_needed = |it: &VolumeRecord| {
            it.pool == Some(pool)
                || it.phase == VolumePhase::Failed
                || it.moving.as_ref().is_some_and(|it| it.to == Some(pool))
        };
        let exists = (self.pool(pool)).is_some_and(|it| it.phase != PoolPhase::Deleting);
        exists
            && self.incoming_pool(volume) != Some(pool)
            && !self.volume(volume).is_some_and(is_needed)
    }
}

/// The destination that a request names. A pool without a host selects the pool's host.
pub(super) fn requested(
    state: &State,
    vm: &VmRecord,
    host: Option<&Ref>,
    pool: Option<&Ref>,
) -> Result<(Option<Ref>, Option<PoolId>), Refused> {
    let Some(pool) = pool else {
        return Ok((host.cloned(), None));
    };
    let pool = pools::open(state, pool)?;
    let hint = "omit the pool; to change a volume's storage, use `lqx volume move`";
    if volumes(state, vm).next().is_none() {
        let message = format!("VM `{}` has no volume in an LVM pool", vm.name);
        return Err(Refused::invalid(message, hint));
    }
    let Some(owner) = pool.kind.host().filter(|owner| *owner != vm.host) else {
        let message = format!("pool `{}` is not an LVM pool of another host", pool.name);
        return Err(Refused::invalid(message, hint));
    };
    let host = host.cloned().unwrap_or(Ref::Id(owner.0));
    Ok((Some(host), Some(pool.id)))
}

/// Assigns the VM's volumes to a pool of another host. Returns where they were.
pub(super) fn reassign(
    step: &mut Step<'_>,
    vm: &VmRecord,
    host: HostId,
    pool: PoolId,
) -> Vec<(VolumeId, PoolId)> {
    let records: Vec<VolumeRecord> = volumes(step.state, vm).cloned().collect();
    let mut former = Vec::new();
    for mut volume in records {
        let (id, from) = (volume.id, volume.pool);
        former.extend(from.map(|from| (id, from)));
        (volume.host, volume.pool) = (host, Some(pool));
        step.put_volume(volume);
        step.touch_pool(from);
    }
    step.touch_pool(Some(pool));
    former
}

/// Moves the VM's volumes to a pool of another host, in a copy of the state that plans ahead.
pub(super) fn simulate(step: &mut Step<'_>, vm: &VmRecord, to: HostId) {
    let state = &*step.state;
    let active = vm.migrations.active.and_then(|active| active.pool);
    let chosen = active.or_else(|| choose(state, vm, to, None).ok().flatten());
    let Some(mut pool) = chosen.and_then(|id| state.pool(id)).cloned() else {
        return;
    };
    if let Some(status) = &mut pool.status {
        let used = volumes(state, vm).filter_map(|volume| state.used_bytes(volume.id));
        status.used_bytes = used.fold(status.used_bytes, u64::saturating_add);
    }
    let id = pool.id;
    step.put_pool(pool);
    reassign(step, vm, to, id);
}
