//! Adds and removes the disks of a replicated pool.

use std::collections::BTreeSet;

use api::ids::{PoolDiskId, TaskId};
use api::pools::replicated::FailureDomain;
use api::tasks::TaskKind;
use api::units::Bytes;
use api::{ApiError, ErrorCode};

use super::change::Edited;
use super::{NewDisk, life, plan};
use crate::records::pools::replicated::{
    CephHealth, DiskPhase, DiskRecord, Layout, Settings, Stage, failure_domain, failure_domain_with,
};
use crate::records::{Fault, HostRecord, Outcome, Refused, State};
use crate::transitions::Step;

/// Ceph balances disks only roughly, so a drain needs more space than the data takes.
const DRAIN_FILL_PERCENT_MAX: u64 = 85;

pub(super) fn change(
    step: &mut Step<'_>,
    edited: &mut Edited,
    task: TaskId,
    add: &[NewDisk],
    (remove, keep): (&[PoolDiskId], &[PoolDiskId]),
) -> Result<(), Refused> {
    edited.check_not_deleting()?;
    let Edited { pool, layout } = edited;
    // A recovery cannot finish with a single copy, so it must be possible to add disks.
    if layout.stage == Stage::Forming {
        return Err(Refused::wrong_phase(
            format!("pool `{}` is being created", pool.name),
            "wait for the task to finish",
        ));
    }
    // After a cluster restore, the disks know better than this state which of them are in use.
    if !layout.health.as_ref().is_some_and(|it| it.has_quorum) {
        return Err(Refused::not_ready(
            format!("the monitors of pool `{}` do not answer", pool.name),
            "restore the pool's hosts; if they were reinstalled, run `lqx pool recover` first",
        ));
    }
    if add.is_empty() && remove.is_empty() && keep.is_empty() {
        return Err(Refused::invalid(
            "the request names no disk",
            "name disks to add, remove or keep",
        ));
    }
    let mut disks = layout.disks.clone();
    let mut superseded = BTreeSet::new();
    let mut spends_redundancy = false;
    for id in remove.iter().chain(keep) {
        let disk = disks.iter_mut().find(|disk| disk.id == *id);
        let disk = disk.ok_or_else(|| Refused::not_found("pool disk", id))?;
        let is_kept = keep.contains(id);
        check_transition(disk, is_kept, remove.contains(id))?;
        let is_up = layout.health.as_ref().and_then(|it| it.used(*id)).is_some();
        let has_failed = disk.condition.is_some() || !is_up && !is_reachable(step.state, disk);
        spends_redundancy |= !is_kept && disk.stays() && !has_failed;
        superseded.extend(disk.task.take());
        (disk.phase, disk.task) = match is_kept {
            true => (DiskPhase::Active, None),
            false => (DiskPhase::Draining, Some(task)),
        };
    }
    let settings = Settings::of(&pool.kind);
    let added = plan::admit(step.state, settings, &disks, add)?;
    disks.extend(added.into_iter().map(|disk| DiskRecord {
        task: Some(task),
        ..disk
    }));
    plan::check_limit(settings, layout, &disks)?;
    let before = failure_domain(step.state, &layout.disks);
    plan::check_zones(step.state, before, add)?;
    if spends_redundancy {
        plan::check_spread(step.state, &disks, Some(before))?;
        let used = pool.status.as_ref().map_or(0, |status| status.used_bytes);
        let left = plan::usable_bytes(step.state, settings, &disks) / 100 * DRAIN_FILL_PERCENT_MAX;
        if used > left {
            return Err(Refused::exhausted(
                format!(
                    "the pool holds {}, but the remaining disks could take only {}",
                    Bytes(used),
                    Bytes(left)
                ),
                "add disks or delete volumes first",
            ));
        }
    }
    step.task_begin(task, TaskKind::PoolDisksChange, pool.id.0)?;
    layout.disks = disks;
    layout.version += 1;
    for old in superseded {
        let message = "a later request changed one of the task's disks";
        let error = ApiError::new(ErrorCode::WrongPhase, message, "check the pool's disks");
        fail_task(step, layout, old, error);
    }
    finish_task(step, layout, Some(task));
    Ok(())
}

fn is_reachable(state: &State, disk: &DiskRecord) -> bool {
    state.host(disk.host).is_some_and(HostRecord::is_up)
}

fn check_transition(disk: &DiskRecord, is_kept: bool, is_removed: bool) -> Result<(), Refused> {
    let problem = match disk.phase {
        _ if is_kept && is_removed => "cannot be both removed and kept",
        DiskPhase::Erasing => "is already being erased",
        DiskPhase::Adding | DiskPhase::Active if is_kept => "is not being removed",
        _ => return Ok(()),
    };
    Err(Refused::wrong_phase(
        format!(
            "disk `{}` of host `{}` {problem}",
            disk.disk, disk.host_name
        ),
        "check the pool's disks with `lqx pool show`",
    ))
}

/// Completes a task for which no disk is left.
fn finish_task(step: &mut Step<'_>, layout: &Layout, task: Option<TaskId>) {
    if let Some(task) = task.filter(|_| layout.disks.iter().all(|disk| disk.task != task)) {
        step.task_succeeded(task);
    }
}

fn fail_task(step: &mut Step<'_>, layout: &mut Layout, task: TaskId, error: ApiError) {
    for disk in &mut layout.disks {
        disk.task.take_if(|it| *it == task);
    }
    step.task_failed(task, error);
}

pub(super) fn observed(
    step: &mut Step<'_>,
    mut edited: Edited,
    id: PoolDiskId,
    fault: Option<&Fault>,
) -> Result<Outcome, Refused> {
    edited.check_not_deleting()?;
    let (pool, layout) = (edited.pool.id, &mut edited.layout);
    let disk = layout.disks.iter_mut().find(|disk| disk.id == id);
    let disk = disk.ok_or_else(|| Refused::not_found("pool disk", id))?;
    let since = disk.condition.as_ref().map_or(step.at, |it| it.since);
    disk.condition = fault.map(|fault| fault.condition(since));
    if let Some(fault) = fault {
        let named = Fault {
            cause: format!(
                "disk `{}` of host `{}`: {}",
                disk.disk, disk.host_name, fault.cause
            ),
            ..fault.clone()
        };
        if layout.stage == Stage::Forming {
            return life::fail(step, edited, &named);
        }
        if disk.phase == DiskPhase::Adding {
            (disk.phase, disk.erase) = (DiskPhase::Draining, false);
            layout.version += 1;
            if let Some(task) = disk.task {
                keep_replaced(layout, task);
                fail_task(step, layout, task, named.error());
            }
        }
    }
    edited.put(step);
    Ok(Outcome::object(pool.0))
}

/// Cancels the removal of working disks whose replacement has failed.
fn keep_replaced(layout: &mut Layout, task: TaskId) {
    for disk in &mut layout.disks {
        let works = disk.condition.is_none();
        if works && disk.task == Some(task) && disk.phase == DiskPhase::Draining {
            disk.phase = DiskPhase::Active;
        }
    }
}

/// Stores the leader's report. A new disk is in service once Ceph has seen its OSD.
pub(super) fn measured(step: &mut Step<'_>, layout: &mut Layout, health: &CephHealth) {
    let mut tasks = BTreeSet::new();
    for disk in &mut layout.disks {
        if disk.phase == DiskPhase::Adding && health.used(disk.id).is_some() {
            (disk.phase, disk.erase) = (DiskPhase::Active, false);
            tasks.extend(disk.task.take());
            layout.version += 1;
        } else if let Some(task) = disk.task.filter(|_| health.is_copying) {
            step.task_progress(task, health.progress());
        }
    }
    for task in tasks {
        finish_task(step, layout, Some(task));
    }
    layout.health = Some(health.clone());
}

pub(super) fn drained(step: &mut Step<'_>, layout: &mut Layout, id: PoolDiskId) {
    let disk = layout.disks.iter_mut().find(|disk| disk.id == id);
    let Some(disk) = disk.filter(|disk| disk.monitor.is_none()) else {
        return;
    };
    let has_host = step.state.host(disk.host).is_some();
    if disk.phase == DiskPhase::Draining || !has_host {
        disk.phase = DiskPhase::Erasing;
        layout.version += 1;
    }
    if !has_host {
        erased(step, layout, id);
    }
}

pub(super) fn erased(step: &mut Step<'_>, layout: &mut Layout, id: PoolDiskId) {
    let is_erased = |disk: &DiskRecord| disk.id == id && disk.phase == DiskPhase::Erasing;
    let Some(index) = layout.disks.iter().position(is_erased) else {
        return;
    };
    let disk = layout.disks.remove(index);
    if layout.disks_of(disk.host).next().is_none() {
        layout.addresses.remove(&disk.host);
        layout.stops.remove(&disk.host);
    }
    layout.version += 1;
    finish_task(step, layout, disk.task);
}

/// Refuses a zone that would end the pool's protection against the loss of a zone. Maintenance mode
/// shows that the administrator is moving the host on purpose.
pub(crate) fn check_zone(state: &State, host: &HostRecord) -> Result<(), Refused> {
    let Some((pool, layout)) = state.replicated_pool() else {
        return Ok(());
    };
    let after = failure_domain_with(state, &layout.disks, Some(host));
    if host.maintenance.is_some()
        || after == FailureDomain::Zone
        || after == failure_domain(state, &layout.disks)
    {
        return Ok(());
    }
    Err(Refused::in_use(
        format!(
            "pool `{}` could no longer keep its copies in three zones",
            pool.name
        ),
        "to end that protection, put the host into maintenance mode first",
    ))
}

/// Refuses to remove a host that still holds data. A lost host can be removed by force; its disks
/// then stay in the pool until their data has been rebuilt.
pub(crate) fn check_host_removal(
    state: &State,
    host: &HostRecord,
    force: bool,
) -> Result<(), Refused> {
    let Some((pool, layout)) = state.replicated_pool() else {
        return Ok(());
    };
    let is_lost = host.silent_since.is_some();
    if layout.disks_of(host.id).next().is_none() || force && is_lost {
        return Ok(());
    }
    let hint = match is_lost {
        true => "wait until the host is online, or use `force` and add another host's disks".into(),
        false => format!(
            "remove them first: `lqx pool remove-disk {} --host {}`",
            pool.name, host.name
        ),
    };
    Err(Refused::in_use(
        format!("host `{}` has disks in pool `{}`", host.name, pool.name),
        hint,
    ))
}
