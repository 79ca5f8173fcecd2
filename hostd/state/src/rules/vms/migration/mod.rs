//! Whether a VM's volumes can follow it to another host, and which pools receive them.

mod duty;
pub(crate) mod verdict;

use std::cmp::Reverse;

use api::ids::{HostId, PoolId};
use api::pools::PoolKind;
use api::vms::VmPhase;

pub use self::duty::Duty;
use crate::records::space::Storage;
use crate::records::{
    Feature, HostRecord, Order, PoolRecord, Refused, State, VmRecord, VolumeRecord,
};
use crate::rules::conflicts::Operation;
use crate::rules::space::Need;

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
}

/// Checks that all that binds a VM to its host can be copied.
pub(crate) fn can_copy(state: &State, vm: &VmRecord) -> Result<(), Refused> {
    let blocked = |cause: String, remedy: &str| {
        let message = format!("VM `{}` cannot move to another host: {cause}", vm.name);
        Err(Refused::in_use(message, remedy))
    };
    if vm.phase == VmPhase::Suspended {
        let cause = "it is suspended and has files on local storage".to_owned();
        return blocked(cause, "resume the VM and live-migrate it, or power it off");
    }
    if let Some(device) = vm.passthrough.first() {
        let cause = format!("PCI device {device} is passed through from its host");
        return blocked(cause, "detach the PCI device first");
    }
    if let Some(folder) = vm.folders.first() {
        let cause = format!("shared folder `{}` is local to its host", folder.tag);
        return blocked(cause, "detach the shared folder first");
    }
    if let Some((cause, remedy)) = obstacle(state, vm) {
        return blocked(cause, remedy);
    }
    for volume in vm.disks.iter().filter_map(|disk| state.volume(disk.volume)) {
        let users = state.usage.volumes.get(&volume.id).map_or(0, |it| it.len());
        if volume.pool.is_none() && users > 1 {
            let cause = format!("another VM also uses local volume `{}`", volume.name);
            return blocked(cause, "detach the volume, or keep it in a shared pool");
        }
    }
    state.permits_disks(Operation::MigrateDisks, vm)?;
    verdict::source_is_up(state, vm)
}

/// The VM's volumes in pools of its host.
pub(crate) fn volumes<'a>(
    state: &'a State,
    vm: &'a VmRecord,
) -> impl Iterator<Item = &'a VolumeRecord> {
    let volumes = vm.volumes().filter_map(|id| state.volume(id));
    volumes.filter(|volume| volume.pool.is_some() && !state.is_shared(volume))
}

/// The VM's record after these volumes have migrated without their snapshots.
pub(crate) fn without_snapshots(state: &State, vm: &VmRecord) -> VmRecord {
    let mut after = vm.clone();
    for volume in volumes(state, vm).filter(|_| state.has(Feature::Flattening)) {
        // A detached volume would stop being part of the migration.
        if state.retainer(volume.id).is_none() {
            after.snapshots.drop_with(volume.id);
        }
    }
    after
}

/// Why these volumes cannot be copied to any host, and the remedy.
fn obstacle(state: &State, vm: &VmRecord) -> Option<(String, &'static str)> {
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
            let mut cause = format!("volume `{name}` has LVM snapshots, which cannot be copied");
            if let Some(point) = vm.undo_point_of(volume.id) {
                cause += &format!(", including undo point `{}`", point.name);
            }
            let remedy = match can_drop && state.retainer(volume.id).is_none() {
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
pub(crate) fn reaches_shared_pools(
    state: &State,
    vm: &VmRecord,
    host: &HostRecord,
) -> Result<(), Refused> {
    let volumes = vm.volumes().filter_map(|id| state.volume(id));
    let shared = volumes.filter(|volume| state.is_shared(volume));
    let pools = shared.map(|it| it.pool).chain([state.home_pool(vm)]);
    let mut pools = pools.filter_map(|pool| state.pool(pool?));
    pools.try_for_each(|pool| pool.ready_on(state, host.id))
}

fn is_mirrored(pool: &PoolRecord) -> bool {
    matches!(&pool.kind, PoolKind::LvmThin(lvm) if lvm.mirrored)
}

/// The pool of `host` for the VM's volumes, or `None` if it needs none. Unless a pool is `named`,
/// this is the suitable one with the most free space, and mirrored volumes stay mirrored.
pub(crate) fn choose(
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
