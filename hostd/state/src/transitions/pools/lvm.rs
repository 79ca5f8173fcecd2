//! Adds disks to an LVM pool, and replaces a disk of a mirror.
//!
//! A change stays beside the pool's settings until the host reports its end. Only the host knows
//! whether the new disks hold a part of the pool by then, so a change cannot be canceled.

use std::collections::BTreeSet;

use api::ids::{HostId, PoolId, TaskId};
use api::pools::{LvmThin, PoolKind, PoolPhase};
use api::tasks::TaskKind;
use api::units::Percent;
use serde::{Deserialize, Serialize};

use super::block::{require, word};
use crate::records::pools::{AddedDisk, DiskChange};
use crate::records::{Fault, Gather, Order, Outcome, PoolRecord, Refused, State};
use crate::transitions::images::superseded;
use crate::transitions::{Step, edits, everywhere};

const LIST_DISKS: &str = "list the host's disks with `lqx pool disks`";

/// How far a host has got with a [`DiskChange`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum DiskProgress {
    /// The change continues.
    Running(Percent),
    /// The pool uses the new disks.
    Done,
    /// The pool is as it was.
    Refused(Fault),
    /// The pool uses the new disks, but a later step has failed.
    Incomplete(Fault),
}

/// A command for an LVM pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs)] // The variants' descriptions cover their fields.
pub enum LvmChange {
    /// Begins to change the pool's disks.
    Disks(DiskChange),
    /// The pool's host reports on the change that has this task.
    Observed {
        task: TaskId,
        progress: DiskProgress,
    },
}

impl PoolRecord {
    /// Whether this is an LVM pool that has or is adding a host's disk.
    pub(super) fn has_lvm_disk(&self, host: HostId, disk: &str) -> bool {
        self.kind.host() == Some(host) && self.lvm_disks().iter().any(|it| it == disk)
    }
}

pub(crate) fn apply(
    step: &mut Step<'_>,
    id: PoolId,
    change: &LvmChange,
) -> Result<Outcome, Refused> {
    let pool: PoolRecord = everywhere::get(step, id.0)?;
    match change {
        LvmChange::Disks(change) => begin(step, pool, change),
        LvmChange::Observed { task, progress } => observed(step, pool, *task, progress),
    }
}

fn begin(
    step: &mut Step<'_>,
    mut pool: PoolRecord,
    change: &DiskChange,
) -> Result<Outcome, Refused> {
    let (PoolKind::LvmThin(lvm), Some(host)) = (&pool.kind, pool.kind.host()) else {
        return Err(Refused::invalid(
            format!("pool `{}` is not an LVM pool", pool.name),
            "`replace` applies only to mirrored LVM pools",
        ));
    };
    if pool.phase == PoolPhase::Deleting {
        return Err(edits::being_deleted("pool", &pool.name));
    }
    if pool.disk_change.is_some() {
        return Err(Refused::wrong_phase(
            format!("the disks of pool `{}` are being changed", pool.name),
            "wait for the task to finish",
        ));
    }
    check_layout(lvm, change)?;
    for disk in &change.add {
        check_disk(step.state, host, disk)?;
    }
    if let Some(down) = step.state.host(host).filter(|it| !it.is_up()) {
        return Err(Refused::not_ready(
            format!("host `{}` is unreachable", down.name),
            "wait until the host is online",
        ));
    }
    pool.ready_on(step.state, host)?;
    let id = pool.id.0;
    step.task_begin(change.task, TaskKind::PoolDisksChange, id)?;
    pool.disk_change = Some(Box::new(change.clone()));
    step.put_pool(pool);
    Ok(Outcome::task(id, change.task))
}

/// A mirror keeps exactly two disks. With more, LVM would concatenate the disks of each copy, and
/// one failure in each copy would lose the pool.
fn check_layout(lvm: &LvmThin, change: &DiskChange) -> Result<(), Refused> {
    let count = change.add.len();
    require(count > 0, "the request names no disk to add", LIST_DISKS)?;
    let distinct: BTreeSet<_> = change.add.iter().map(|it| &it.disk).gather();
    require(
        distinct.len() == count,
        "a disk is named twice",
        "name each disk once",
    )?;
    let Some(old) = &change.replace else {
        require(
            !lvm.mirrored,
            "a mirrored pool has exactly two disks",
            "to grow it, replace both disks with larger ones, using `lqx pool replace-disk`",
        )?;
        return require(
            lvm.disks.len() + count <= 64,
            "an LVM pool can have at most 64 disks",
            "choose fewer disks",
        );
    };
    require(
        lvm.mirrored,
        "only a mirrored pool can have a disk replaced",
        "create another pool and move the volumes",
    )?;
    require(
        lvm.disks.contains(old),
        &format!("the pool has no disk `{}`", old.escape_debug()),
        "list the pool's disks with `lqx pool show`",
    )?;
    require(
        count == 1,
        "a disk is replaced by exactly one disk",
        "name one new disk",
    )
}

/// The host checks the disk itself: whether it exists, is large enough and is blank.
fn check_disk(state: &State, host: HostId, new: &AddedDisk) -> Result<(), Refused> {
    let named = state.host_ref(&new.host);
    let named = named.ok_or_else(|| Refused::not_found("host", &new.host))?;
    require(
        named.id == host,
        &format!("the pool is not on host `{}`", named.name),
        "choose a disk of the pool's host",
    )?;
    named.check_not_tier(&new.disk)?;
    check_unclaimed(state, host, &new.disk)
}

/// Refuses a malformed disk ID, and a disk that belongs to a pool.
pub(crate) fn check_unclaimed(state: &State, host: HostId, disk: &str) -> Result<(), Refused> {
    word("disk ID", disk, "._-")?;
    let has_disk = |pool: &&PoolRecord| {
        let layout = pool.replication.as_deref();
        pool.has_lvm_disk(host, disk)
            || layout.is_some_and(|it| it.disks_of(host).any(|it| it.disk == disk))
    };
    match state.pools().find(has_disk) {
        Some(pool) => Err(Refused::in_use(
            format!("disk `{disk}` belongs to pool `{}`", pool.name),
            LIST_DISKS,
        )),
        None => Ok(()),
    }
}

fn observed(
    step: &mut Step<'_>,
    mut pool: PoolRecord,
    task: TaskId,
    progress: &DiskProgress,
) -> Result<Outcome, Refused> {
    let outcome = Outcome::object(pool.id.0);
    // A repeated or late report changes nothing.
    let Some(change) = pool.disk_change.take().filter(|it| it.task == task) else {
        return Ok(outcome);
    };
    match progress {
        DiskProgress::Running(percent) => {
            step.task_progress(task, *percent);
            return Ok(outcome);
        }
        DiskProgress::Done => step.task_succeeded(task),
        DiskProgress::Refused(fault) | DiskProgress::Incomplete(fault) => {
            step.task_failed(task, fault.error());
        }
    }
    if !matches!(progress, DiskProgress::Refused(_)) {
        set_disks(&mut pool, &change.add, change.replace.as_ref());
    }
    step.put_pool(pool);
    Ok(outcome)
}

fn set_disks(pool: &mut PoolRecord, added: &[AddedDisk], removed: Option<&String>) {
    if let PoolKind::LvmThin(lvm) = &mut pool.kind {
        lvm.disks.retain(|disk| Some(disk) != removed);
        lvm.erase.retain(|disk| Some(disk) != removed);
        lvm.disks.extend(added.iter().map(|it| it.disk.clone()));
        lvm.disks.order();
    }
}

/// Ends the change of a pool that is being deleted. The host then releases both the old and the
/// new disks, as far as they belong to the volume group.
pub(super) fn abandon_change(step: &mut Step<'_>, pool: &mut PoolRecord) {
    if let Some(change) = pool.disk_change.take() {
        step.task_failed(change.task, superseded("pool"));
        set_disks(pool, &change.add, None);
    }
}

/// After a cluster recovery, a disk may hold other data than when the consent was given.
pub(super) fn withdraw_consent(pool: &mut PoolRecord) {
    if let PoolKind::LvmThin(lvm) = &mut pool.kind {
        lvm.erase.clear();
    }
    for disk in pool.disk_change.iter_mut().flat_map(|it| &mut it.add) {
        disk.erase = false;
    }
}
