//! Renames a pool, and changes how hosts connect to its storage.
//!
//! No setting that selects other data can change. An NFS export can, because hosts recognize a pool
//! by the ID in its folder and refuse an export without that ID.

use api::ids::PoolId;
use api::names::{Name, Ref};
use api::pools::{CephRbd, Iscsi, PoolKind, PoolPhase, PoolUpdate};

use super::{block, datastore};
use crate::records::pools::replicated;
use crate::records::{Feature, Order, PoolRecord, Refused, State, VolumeRecord, refused};
use crate::rules::vms::spec;
use crate::transitions::{Step, edits, everywhere};

impl PoolRecord {
    /// Checks that new settings would not use a stored secret with a new address.
    ///
    /// # Errors
    /// `new` adds a Ceph monitor or an iSCSI portal, and omits a secret that the pool has.
    fn check_secrets(&self, new: &PoolKind) -> Result<(), Refused> {
        let exposed = match (&self.kind, new) {
            (PoolKind::CephRbd(old), PoolKind::CephRbd(new)) => exposed_key(old, new),
            (PoolKind::Iscsi(old), PoolKind::Iscsi(new)) => exposed_chap_secret(old, new),
            (PoolKind::SharedLun(old), PoolKind::SharedLun(new)) => {
                let both = old.iscsi.as_ref().zip(new.iscsi.as_ref());
                both.and_then(|(old, new)| exposed_chap_secret(old, new))
            }
            _ => None,
        };
        exposed.map_or(Ok(()), |secret| {
            Err(Refused::invalid(
                format!("the stored {secret} is not used with a new address"),
                format!("enter the {secret} again with this change"),
            ))
        })
    }
}

fn exposed_key(old: &CephRbd, new: &CephRbd) -> Option<&'static str> {
    let adds_monitor = new.monitors.iter().any(|it| !old.monitors.contains(it));
    (adds_monitor && new.key.is_none() && new.user == old.user).then_some("Ceph key")
}

/// The first portal cannot change.
fn exposed_chap_secret(old: &Iscsi, new: &Iscsi) -> Option<&'static str> {
    let known = || old.portals.iter().flatten().chain([&old.portal]);
    let mut portals = new.portals.iter().flatten();
    if portals.all(|portal| known().any(|it| it == portal)) {
        return None;
    }
    let mut completed = new.clone();
    complete_iscsi(old, &mut completed);
    if completed.secret != new.secret {
        Some("CHAP secret")
    } else {
        (completed.mutual_secret != new.mutual_secret).then_some("mutual CHAP secret")
    }
}

pub(crate) fn apply(step: &mut Step<'_>, id: PoolId, update: &PoolUpdate) -> Result<(), Refused> {
    let mut pool: PoolRecord = everywhere::get(step, id.0)?;
    Refused::if_changed("pool", &pool.name, update.revision, pool.revision)?;
    if pool.phase == PoolPhase::Deleting {
        return Err(edits::being_deleted("pool", &pool.name));
    }
    if let Some(name) = &update.name {
        if (step.state.pools.named(name)).is_some_and(|other| other.id != id) {
            return Err(Refused::exists("pool", name));
        }
        pool.name = name.clone();
    }
    if let Some(limits) = update.new_limits() {
        spec::check_limits(&format!("pool `{}`", pool.name), &limits)?;
        pool.limits = limits;
    }
    if let Some(kind) = &update.kind
        && step.state.has(Feature::IscsiSettings)
    {
        pool.check_secrets(kind)?;
    }
    if let Some(PoolKind::SharedLun(settings)) = &update.kind {
        datastore::settings::update(step.state, &mut pool, settings)?;
    } else if let Some(kind) = &update.kind {
        if let Some(locks) = pool.nfs_locks.as_mut().filter(|_| pool.kind != *kind) {
            locks.status.enabled = false;
            locks.status.problem = Some("the address has changed since the check".to_owned());
        }
        let kind = reconnected(step.state, &pool, kind.clone())?;
        let moves = matches!(kind, PoolKind::Nfs { .. }) && kind != pool.kind;
        if moves && step.state.has(Feature::NfsAddresses) {
            crate::rules::target_servers::check_outside(step.state, &kind)?;
            check_idle(step.state, &pool)?;
        }
        pool.kind = kind;
    }
    step.put_pool(pool);
    Ok(())
}

/// Refuses while anything writes to an export. Its open files would stay on the old server, which
/// may hold another copy of the data than the new one.
fn check_idle(state: &State, pool: &PoolRecord) -> Result<(), Refused> {
    let is_here = |volume: &VolumeRecord| {
        volume.pool == Some(pool.id) || volume.moving.iter().any(|it| it.to == Some(pool.id))
    };
    let vms = state.vms().filter(|vm| {
        let mut volumes = vm.volumes().filter_map(|it| state.volume(it));
        (vm.is_up() || vm.snapshots.work.is_some())
            && (state.home_pool(vm) == Some(pool.id) || volumes.any(is_here))
    });
    let volumes = state.volumes().filter(|it| {
        is_here(it) && (it.task.is_some() || it.moving.is_some() || it.on_demand.is_some())
    });
    let users = (vms.map(|it| format!("VM `{}`", it.name)))
        .chain(volumes.map(|it| format!("the task of volume `{}`", it.name)));
    match &Vec::from_iter(users)[..] {
        [] => Ok(()),
        users => Err(Refused::in_use(
            format!(
                "pool `{}` is in use by {}",
                pool.name,
                refused::listed(users)
            ),
            "stop or suspend its VMs before you copy the export or change its address; to move \
             without downtime, add a second pool and evacuate this one",
        )),
    }
}

pub(super) fn other_storage(pool: &Name) -> Refused {
    Refused::invalid(
        format!("pool `{pool}` cannot be moved to other storage"),
        "only NFS servers and exports, Ceph monitors, further iSCSI portals and credentials \
         can change; otherwise create another pool and move the volumes",
    )
}

/// Keeps the stored secrets and portals that an update omits.
pub(super) fn complete_iscsi(old: &Iscsi, new: &mut Iscsi) {
    if new.secret.is_none() && new.user == old.user {
        new.secret.clone_from(&old.secret);
    }
    // A client that does not know mutual CHAP must not turn it off.
    let mutual_user = new.mutual_user.take().or(old.mutual_user.clone());
    new.mutual_user = mutual_user.filter(|it| !it.is_empty());
    if new.mutual_secret.is_none() && new.mutual_user == old.mutual_user {
        new.mutual_secret.clone_from(&old.mutual_secret);
    }
    new.portals = new.portals.take().or(old.portals.clone());
}

/// Validates new settings, and completes them with the stored secret.
fn reconnected(state: &State, pool: &PoolRecord, mut kind: PoolKind) -> Result<PoolKind, Refused> {
    let is_same_storage = match (&pool.kind, &mut kind) {
        (PoolKind::Nfs { .. }, PoolKind::Nfs { .. }) => true,
        (PoolKind::CephRbd(old), PoolKind::CephRbd(new)) => {
            if new.key.is_none() && new.user == old.user {
                new.key.clone_from(&old.key);
            }
            // A client that does not know these settings must not reset them.
            new.encrypt = new.encrypt.or(old.encrypt);
            new.data_pool = new.data_pool.take().or(old.data_pool.clone());
            new.namespace = new.namespace.take().or(old.namespace.clone());
            block::check_ceph(new)?;
            new.pool == old.pool && new.data_pool == old.data_pool && new.namespace == old.namespace
        }
        (PoolKind::Iscsi(old), PoolKind::Iscsi(new)) => {
            complete_iscsi(old, new);
            block::resolve_portals(state, new)?;
            block::check_chap(new)?;
            let state_pool = new.state_pool.as_ref().and_then(|it| state.pool_ref(it));
            if let Some(state_pool) = state_pool {
                new.state_pool = Some(Ref::Id(state_pool.id.0));
            }
            new.portal == old.portal && new.target == old.target && new.state_pool == old.state_pool
        }
        (PoolKind::LvmThin(old), PoolKind::LvmThin(new)) => {
            new.disks.order();
            let host = state.host_ref(&new.host).map(|host| host.id);
            let is_same =
                host == pool.kind.host() && new.disks == old.disks && new.mirrored == old.mirrored;
            new.clone_from(old);
            is_same
        }
        (PoolKind::Replicated(_), PoolKind::Replicated(new)) => {
            return replicated::updated(&pool.kind, new);
        }
        _ => false,
    };
    if !is_same_storage {
        return Err(other_storage(&pool.name));
    }
    super::check(&kind)?;
    if matches!(kind, PoolKind::Iscsi(_)) {
        block::check_unused(state, &kind, Some(pool.id))?;
    }
    let is_nfs = matches!(kind, PoolKind::Nfs { .. });
    match (state.pools()).find(|other| is_nfs && other.id != pool.id && other.kind == kind) {
        None => Ok(kind),
        Some(other) => Err(Refused::in_use(
            format!("pool `{}` already uses this export", other.name),
            "choose another export",
        )),
    }
}
