//! Validates the settings and volumes of block pools: LVM thin, Ceph RBD and iSCSI.
//!
//! The rest of the state machine asks for a pool's [`PoolProperties`](api::pools::PoolProperties),
//! not for its kind.

use api::events::{ChangeOp, Noun};
use api::ids::{HostId, PoolId};
use api::names::Ref;
use api::pools::{CephRbd, Iscsi, LvmThin, Medium, PoolKind, PoolPhase};
use api::users::Secret;
use api::volumes::VolumePhase;

use super::{datastore, lvm, replicated};
use crate::records::vms::snapshots::SnapshotAct;
use crate::records::{Feature, Order, PoolRecord, Refused, State};
use crate::transitions::images::superseded;
use crate::transitions::{Step, everywhere};

/// Checks a value that becomes a program argument or part of a configuration file.
pub(super) fn word(what: &str, value: &str, punctuation: &str) -> Result<(), Refused> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || punctuation.contains(c);
    if (1..=223).contains(&value.len())
        && !value.starts_with(['-', '.'])
        && value.chars().all(allowed)
    {
        return Ok(());
    }
    Err(Refused::invalid(
        format!("invalid {what} `{}`", value.escape_debug()),
        format!("use 1 to 223 letters, digits or `{punctuation}`"),
    ))
}

pub(super) fn require(holds: bool, message: &str, hint: &str) -> Result<(), Refused> {
    holds
        .then_some(())
        .ok_or_else(|| Refused::invalid(message, hint))
}

/// Validates the settings of a new pool and replaces names in them with IDs.
pub(super) fn resolve(state: &State, kind: &PoolKind) -> Result<PoolKind, Refused> {
    let mut kind = kind.clone();
    match &mut kind {
        PoolKind::Nfs { .. } => {}
        PoolKind::LvmThin(lvm) => resolve_lvm(state, lvm)?,
        PoolKind::CephRbd(ceph) => check_ceph(ceph)?,
        PoolKind::Iscsi(iscsi) => resolve_iscsi(state, iscsi)?,
        PoolKind::SharedLun(settings) => datastore::settings::resolve(state, settings)?,
        PoolKind::Replicated(_) => {
            return Err(Refused::invalid(
                "a replicated pool needs keys and the sizes of its disks",
                "create it with `POST /pools`",
            ));
        }
    }
    check_unused(state, &kind, None).map(|()| kind)
}

/// Refuses disks and iSCSI targets that belong to a pool other than `own`.
pub(super) fn check_unused(
    state: &State,
    kind: &PoolKind,
    own: Option<PoolId>,
) -> Result<(), Refused> {
    let overlaps = |other: &&PoolRecord| match (&other.kind, kind) {
        _ if Some(other.id) == own => false,
        (PoolKind::LvmThin(a), PoolKind::LvmThin(b)) => {
            a.host == b.host && other.lvm_disks().iter().any(|disk| b.disks.contains(disk))
        }
        (PoolKind::Iscsi(a), PoolKind::Iscsi(b)) => {
            (a.ports()).any(|a| b.ports().any(|b| a.1.eq_ignore_ascii_case(b.1)))
        }
        _ => false,
    };
    match state.pools().find(overlaps) {
        Some(other) => Err(Refused::in_use(
            format!("pool `{}` already uses this storage", other.name),
            "use that pool, or other storage",
        )),
        None => Ok(()),
    }
}

fn resolve_lvm(state: &State, lvm: &mut LvmThin) -> Result<(), Refused> {
    let host = state
        .host_ref(&lvm.host)
        .ok_or_else(|| Refused::not_found("host", &lvm.host))?;
    host.check_not_witness()?;
    if !host.is_up() {
        return Err(Refused::not_ready(
            format!("host `{}` is unreachable", host.name),
            "wait until the host is online",
        ));
    }
    lvm.host = Ref::Id(host.id.0);
    lvm.disks.order();
    lvm.disks.dedup();
    for disk in &lvm.disks {
        host.check_not_tier(disk)?;
    }
    let hint = "list the host's disks with `lqx pool disks`";
    require(
        (1..=64).contains(&lvm.disks.len()),
        "an LVM pool needs 1 to 64 disks",
        hint,
    )?;
    require(
        !lvm.mirrored || lvm.disks.len() == 2,
        "a mirrored pool needs exactly two disks",
        hint,
    )?;
    require(
        lvm.erase.iter().all(|disk| lvm.disks.contains(disk)),
        "a disk to erase is not one of the pool's disks",
        hint,
    )?;
    lvm.disks
        .iter()
        .try_for_each(|disk| word("disk ID", disk, "._-"))
}

pub(super) fn check_ceph(ceph: &CephRbd) -> Result<(), Refused> {
    require(
        (1..=9).contains(&ceph.monitors.len()),
        "a Ceph pool needs 1 to 9 monitors",
        "list them with `ceph mon dump`",
    )?;
    ceph.monitors
        .iter()
        .try_for_each(|it| word("monitor address", it, ".-_:[]"))?;
    word("Ceph pool name", &ceph.pool, "._-")?;
    if let Some(pool) = &ceph.data_pool {
        word("Ceph data pool name", pool, "._-")?;
    }
    if let Some(namespace) = &ceph.namespace {
        word("RBD namespace", namespace, "._-")?;
    }
    word("Ceph user", &ceph.user, "._-")?;
    let key = ceph.key.as_ref().map_or("", |key| &key.0);
    let base64 = key
        .bytes()
        .all(|b| b.is_ascii_alphanumeric() || b"+/=".contains(&b));
    require(
        base64 && (40..=128).contains(&key.len()),
        "the Ceph key is missing or malformed",
        "use the output of `ceph auth get-key client.USER`",
    )
}

fn resolve_iscsi(state: &State, iscsi: &mut Iscsi) -> Result<(), Refused> {
    word("portal address", &iscsi.portal, ".-_:[]")?;
    word("target name", &iscsi.target, ".-_:")?;
    resolve_portals(state, iscsi)?;
    check_chap(iscsi)?;
    resolve_state_pool(state, iscsi)
}

/// Validates the further portals, and removes an empty list.
pub(super) fn resolve_portals(state: &State, iscsi: &mut Iscsi) -> Result<(), Refused> {
    iscsi.portals = iscsi.portals.take().filter(|it| !it.is_empty());
    let portals = iscsi.portals.as_deref().unwrap_or_default();
    require(
        portals.len() < 16,
        "an iSCSI pool can have at most 16 portals",
        "name fewer portals",
    )?;
    require(
        state.has(Feature::IscsiSettings) || portals.iter().all(|it| !it.contains('/')),
        "some hosts do not support a portal with its own target name yet",
        "update all hosts first",
    )?;
    for (index, (portal, target)) in iscsi.ports().enumerate().skip(1) {
        word("portal address", portal, ".-_:[]")?;
        word("target name", target, ".-_:")?;
        require(
            iscsi.ports().take(index).all(|it| it.0 != portal),
            &format!("portal `{portal}` is named twice"),
            "list each further portal once, without the pool's first portal",
        )?;
    }
    Ok(())
}

pub(super) fn check_chap(iscsi: &Iscsi) -> Result<(), Refused> {
    check_account("CHAP", iscsi.user.as_deref(), iscsi.secret.as_ref())?;
    let (user, secret) = (iscsi.mutual_user.as_deref(), iscsi.mutual_secret.as_ref());
    check_account("mutual CHAP", user, secret)?;
    require(
        user.is_none() || iscsi.user.is_some(),
        "mutual CHAP also needs a CHAP user and secret for the hosts",
        "specify both accounts",
    )?;
    // With one secret, a false target could have a host answer its own challenge.
    require(
        secret.is_none() || secret != iscsi.secret.as_ref(),
        "the mutual CHAP secret must differ from the CHAP secret",
        "give the target a secret of its own",
    )
}

fn check_account(what: &str, user: Option<&str>, secret: Option<&Secret>) -> Result<(), Refused> {
    require(
        user.is_some() == secret.is_some(),
        &format!("{what} needs both a user and a secret"),
        "specify both or neither",
    )?;
    if let Some((user, secret)) = user.zip(secret) {
        word(&format!("{what} user"), user, ".-_:@")?;
        let printable = secret.0.bytes().all(|b| b.is_ascii_graphic());
        require(
            printable && (1..=255).contains(&secret.0.len()),
            &format!("the {what} secret is malformed"),
            "use 1 to 255 printable ASCII characters without spaces",
        )?;
    }
    Ok(())
}

fn resolve_state_pool(state: &State, iscsi: &mut Iscsi) -> Result<(), Refused> {
    if let Some(reference) = &mut iscsi.state_pool {
        let pool = super::open(state, reference)?;
        let suits =
            pool.phase == PoolPhase::Ready && state.state_pool(Some(pool.id)) == Some(pool.id);
        require(
            suits,
            "the state pool must be an NFS or Ceph pool that is ready",
            "choose another pool",
        )?;
        *reference = Ref::Id(pool.id.0);
    }
    Ok(())
}

/// Refuses to delete the state pool of another pool.
pub(super) fn check_no_dependents(state: &State, id: PoolId) -> Result<(), Refused> {
    match state
        .pools()
        .find(|it| it.id != id && state.state_pool(Some(it.id)) == Some(id))
    {
        Some(other) => Err(Refused::in_use(
            format!("the pool is the state pool of pool `{}`", other.name),
            "delete that pool first",
        )),
        None => Ok(()),
    }
}

/// Starts to remove a block pool that has failed before any host could use it.
pub(super) fn roll_back_creation(step: &mut Step<'_>, id: PoolId) -> Result<(), Refused> {
    let pool: PoolRecord = everywhere::get(step, id.0)?;
    let has_devices = pool.kind.properties().medium == Medium::BlockDevices;
    if has_devices && !pool.founded && pool.phase == PoolPhase::Failed {
        abandon(step, id)?;
    }
    Ok(())
}

/// Starts to remove a pool whose creation has failed.
pub(super) fn abandon(step: &mut Step<'_>, id: PoolId) -> Result<(), Refused> {
    let mut pool: PoolRecord = everywhere::get(step, id.0)?;
    mark_abandoned(&mut pool);
    step.put_pool(pool);
    replicated::begin_deletion(step, id);
    Ok(())
}

pub(super) fn mark_abandoned(pool: &mut PoolRecord) {
    pool.phase = PoolPhase::Deleting;
    pool.missing.clear();
}

/// Forgets the LVM pools of a host that has left the cluster. Their disks are not touched.
pub(crate) fn host_left(step: &mut Step<'_>, host: HostId) {
    let pools = step
        .state
        .pools()
        .filter(|pool| pool.kind.host() == Some(host));
    for pool in pools.cloned().collect::<Vec<_>>() {
        for task in pool.tasks() {
            step.task_failed(task, superseded("host"));
        }
        step.state.pools.remove(pool.id.0);
        step.state.encryption.required_pools.remove(&pool.id);
        step.changed(Noun::Pool, pool.id.0, ChangeOp::Deleted);
    }
}

/// After a cluster recovery, the former cluster may have finished pending operations and stored
/// newer data. Operations that overwrite a block volume in place must therefore not be repeated.
pub(crate) fn recovered(step: &mut Step<'_>) {
    let pools = step
        .state
        .pools()
        .filter(|pool| pool.kind.properties().medium == Medium::BlockDevices);
    for mut pool in pools.cloned().collect::<Vec<_>>() {
        for lun in &mut pool.luns {
            lun.imported |= step
                .state
                .volume(lun.volume)
                .is_none_or(|it| it.phase != VolumePhase::Ready);
        }
        // Which LUNs are blank has to be measured again.
        pool.status = None;
        replicated::cluster_recovered(&mut pool);
        lvm::withdraw_consent(&mut pool);
        step.put_pool(pool);
    }
    let state = &step.state;
    let vms = state.vms().filter(|vm| {
        vm.own_volumes()
            .filter_map(|id| state.volume(id))
            .any(|it| !state.pool_properties(it.pool).has_chains())
    });
    for mut vm in vms.cloned().collect::<Vec<_>>() {
        if let Some(work) = vm
            .snapshots
            .work
            .take_if(|work| work.act == SnapshotAct::Revert)
        {
            vm.tasks.retain(|task| *task != work.task);
            let error = Refused::wrong_phase(
                "the cluster was recovered during the revert",
                "check the VM's disks, and revert again if necessary",
            );
            step.task_failed(work.task, error.into());
        }
        vm.snapshots.skip_numbers(step.at);
        step.put_vm(vm);
    }
}
