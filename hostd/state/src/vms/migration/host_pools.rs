//! Volumes in a pool that only one host can access (LVM) migrate to such a pool of the destination.
//!
//! The destination pool is chosen when the migration begins, and the switch-over changes each
//! volume's pool. The volume's record therefore always names the one current copy. The other copy
//! is listed in [`super::Migrations::stale_copies`] until its host has removed it.

use std::cmp::Reverse;

use api::ids::{HostId, PoolId, VmId, VolumeId};
use api::names::Ref;
use api::pools::{PoolKind, PoolPhase};
use api::volumes::VolumePhase;

use crate::apply::Step;
use crate::encryption::alternate_id;
use crate::hosts::HostRecord;
use crate::ordering::Order;
use crate::pools::{self, PoolRecord};
use crate::refused::Refused;
use crate::space::{Need, Storage};
use crate::state::{Feature, State};
use crate::vms::VmRecord;
use crate::volumes::VolumeRecord;

impl State {
    /// Where the migration of `vm` is copying one of its volumes to, until the switch-over.
    pub(crate) fn migration_target(&self, vm: &VmRecord, volume: &VolumeRecord) -> Option<Storage> {
        let active = vm.migrations.active.filter(|active| !active.switched)?;
        match volume.pool {
            None => Some(Storage::Local(active.to)),
            Some(_) if self.is_shared(volume) => None,
            Some(_) => active.pool.map(Storage::Pool),
        }
    }

    /// The pool that a migration is copying a volume to, until the switch-over.
    pub fn incoming_pool(&self, volume: VolumeId) -> Option<PoolId> {
        let record = self.volume(volume)?;
        self.migrating_vms()
            .filter(|vm| vm.disks.iter().any(|disk| disk.volume == volume))
            .find_map(|vm| self.migration_target(vm, record)?.pool())
    }

    /// The pools and stored IDs in which a migration's destination has yet to look for a copy.
    pub fn unchecked_copies(&self, vm: VmId) -> Option<Vec<(Option<PoolId>, VolumeId)>> {
        let vm = self.vm(vm).filter(|it| it.migrations.is_unchecked)?;
        let volumes = vm.disks.iter().filter_map(|disk| self.volume(disk.volume));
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

/// The VM's volumes in pools of its host.
pub(super) fn volumes<'a>(
    state: &'a State,
    vm: &'a VmRecord,
) -> impl Iterator<Item = &'a VolumeRecord> {
    let volumes = vm.disks.iter().filter_map(|disk| state.volume(disk.volume));
    volumes.filter(|volume| volume.pool.is_some() && !state.is_shared(volume))
}

/// The VM's record after these volumes have migrated without their snapshots.
pub(crate) fn without_snapshots(state: &State, vm: &VmRecord) -> VmRecord {
    let mut after = vm.clone();
    for volume in volumes(state, vm).filter(|_| state.has(Feature::Flattening)) {
        after.snapshots.drop_with(volume.id);
    }
    after
}

/// Why these volumes cannot be copied to any host, and the remedy.
pub(super) fn obstacle(state: &State, vm: &VmRecord) -> Option<(String, &'static str)> {
    let can_drop = state.has(Feature::Flattening);
    volumes(state, vm).find_map(|volume| {
        let (name, users) = (&volume.name, state.usage.volumes.get(&volume.id));
        // A migration that was accepted despite snapshots drops them at the switch-over.
        let has_snapshots = match can_drop {
            true => {
                vm.migrations.active.is_none()
                    && vm.snapshots.taken.iter().any(|it| it.includes(volume.id))
            }
            false => state.has_snapshots(volume),
        };
        if has_snapshots {
            let cause = format!("volume `{name}` has LVM snapshots, which cannot be copied");
            let remedy = match can_drop {
                true => "delete the VM's snapshots first, or move the VM with `--drop-snapshots`",
                false => "delete the VM's snapshots first",
            };
            return Some((cause, remedy));
        }
        users.filter(|users| users.len() > 1).map(|_| {
            let cause = format!("another VM also uses LVM volume `{name}`");
            (cause, "detach the volume, or keep it in a shared pool")
        })
    })
}

/// Checks that a host has the pools that the VM keeps using there.
pub(super) fn reaches_shared_pools(
    state: &State,
    vm: &VmRecord,
    host: &HostRecord,
) -> Result<(), Refused> {
    let volumes = vm.disks.iter().filter_map(|disk| state.volume(disk.volume));
    let shared = volumes.filter(|volume| state.is_shared(volume));
    let pools = shared.map(|it| it.pool).chain([state.home_pool(vm)]);
    let mut pools = pools.filter_map(|pool| state.pool(pool?));
    pools.try_for_each(|pool| pool.ready_on(state, host.id))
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

fn is_mirrored(pool: &PoolRecord) -> bool {
    matches!(&pool.kind, PoolKind::LvmThin(lvm) if lvm.mirrored)
}

/// The pool of `host` for the VM's volumes, or `None` if it needs none. Unless a pool is `named`,
/// this is the suitable one with the most free space, and mirrored volumes stay mirrored.
pub(super) fn choose(
    state: &State,
    vm: &VmRecord,
    host: HostId,
    named: Option<PoolId>,
) -> Result<Option<PoolId>, Refused> {
    let Some(first) = volumes(state, vm).next() else {
        return Ok(None);
    };
    let fits = |pool: &PoolRecord| -> Result<Option<PoolId>, Refused> {
        pool.ready_on(state, host)?;
        if state.encryption.required_pools.contains(&pool.id) {
            let place = format!("pool `{}`", pool.name);
            volumes(state, vm).try_for_each(|it| state.check_encrypted(it, &place))?;
        }
        let needs = volumes(state, vm).map(|it| (Some(pool.id), Need::moved(state, it)));
        state.check_space(host, needs)?;
        Ok(Some(pool.id))
    };
    if let Some(id) = named {
        let pool = state.pool(id);
        return fits(pool.ok_or_else(|| Refused::not_found("pool", id))?);
    }
    let mirrored = volumes(state, vm).find(|volume| {
        let pool = volume.pool.and_then(|id| state.pool(id));
        pool.is_some_and(is_mirrored)
    });
    let mut candidates: Vec<&PoolRecord> = state
        .pools()
        .filter(|pool| pool.kind.host() == Some(host))
        .filter(|pool| mirrored.is_none() || is_mirrored(pool))
        .collect();
    candidates.order_by_key(|pool| {
        let status = pool.status.as_ref();
        Reverse(status.map(|it| it.total_bytes.saturating_sub(it.used_bytes)))
    });
    // The first pool that fits, or else the first refusal.
    if let Some(best) = candidates.into_iter().map(fits).min_by_key(Result::is_err) {
        return best;
    }
    let name = state.host(host).map_or("?", |host| host.name.as_str());
    Err(match mirrored {
        Some(volume) => Refused::invalid(
            format!(
                "host `{name}` has no mirrored LVM pool for volume `{}`",
                volume.name
            ),
            "create one, name an unmirrored pool with `--pool`, or move the volume to other storage",
        ),
        None => Refused::invalid(
            format!("host `{name}` has no LVM pool for volume `{}`", first.name),
            "create one, or move the volume to local storage or a shared pool first",
        ),
    })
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
