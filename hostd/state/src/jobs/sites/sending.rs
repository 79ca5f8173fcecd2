//! Decides when a source sends a point, and records how the jobs on a site's targets end.

use api::FaultCode;
use api::backups::VmBackupCreate;
use api::ids::{BackupId, BackupTargetId, SiteId, TaskId, VmId};
use api::names::Ref;
use api::sites::{ReplicaRole, ReplicaSelection};
use api::units::Millis;
use api::vms::VmPhase;

use super::exchange::one_line;
use super::{change_replica, fresh_id, ownership, pairing, points, protection, standby};
use crate::jobs::backups::{catalog, reports};
use crate::records::backups::{Job, Work};
use crate::records::sites::{PointRequest, PointStatus, ReplicaRecord};
use crate::records::{Fault, Feature, Order, Outcome, Problem, Refused, State};
use crate::rules::conflicts::Operation;
use crate::transitions::Step;

/// Backup jobs for each of a site's targets, so that other backups do not wait behind all VMs.
const JOBS_MAX: usize = 16;

/// Whether a copy in this role sends points.
pub(super) fn sends(role: ReplicaRole) -> bool {
    matches!(role, ReplicaRole::Source | ReplicaRole::HandingOver)
}

pub(super) fn sync(
    step: &mut Step<'_>,
    site: SiteId,
    selection: &ReplicaSelection,
) -> Result<Outcome, Refused> {
    let is_source = |it: &ReplicaRecord| it.role == ReplicaRole::Source;
    for vm in protection::select(
        step.state,
        site,
        selection,
        "replicated from here",
        is_source,
    )? {
        change_replica(step, vm, |it| {
            it.sending.sync_requested = true;
            (it.failed_at, it.condition) = (None, None);
        });
    }
    Ok(Outcome::object(site.0))
}

/// Queues the points that are due: first those that a failover awaits, then the oldest.
pub(crate) fn proceed(step: &mut Step<'_>) {
    let (state, now) = (&*step.state, step.at);
    let queued_at = state.has(Feature::SteadyClock).then_some(now);
    let due = (state.replicas()).filter(|it| sends(it.role) && is_due(it, now));
    let due = due.filter_map(|it| Some((it, open_target(state, it, now)?)));
    let mut due: Vec<_> = due.collect();
    due.order_by_key(|(it, _)| {
        let taken_at = it.sending.offered.as_ref().map(|point| point.taken_at);
        (request(it).is_none(), it.failed_at.or(taken_at))
    });
    let due = due.into_iter().map(|(it, target)| (it.site, it.vm, target));
    for (site, vm, target) in due.collect::<Vec<_>>() {
        if !has_room(step.state, target) {
            continue;
        }
        match queue(step, site, vm, target) {
            Ok(_) => change_replica(step, vm, |it| {
                it.sending.answering = request(it);
                it.sending.sync_requested = false;
                it.sending.queued_at = queued_at;
            }),
            Err(refused) => fail(step, vm, &Fault::from(refused)),
        }
    }
}

/// The request that a new point would answer. Only a VM that stays down answers a final one.
fn request(replica: &ReplicaRecord) -> Option<PointRequest> {
    let request = replica.peer.as_ref()?.request?;
    (request.is_final == (replica.role == ReplicaRole::HandingOver)).then_some(request)
}

fn is_due(replica: &ReplicaRecord, now: Millis) -> bool {
    let sending = &replica.sending;
    let Some(last) = &sending.offered else {
        return true;
    };
    // The next point must have arrived before the last one is as old as the objective.
    let rpo_ms = u64::from(replica.rpo_minutes) * 60_000;
    let lead_ms = (rpo_ms / 5).max(sending.duration_ms.saturating_mul(2));
    let since = sending.queued_at.unwrap_or(last.taken_at);
    let is_old = now.0.abs_diff(since.0) >= rpo_ms.saturating_sub(lead_ms);
    let is_requested = request(replica).is_some_and(|it| Some(it) != last.answers);
    let is_routine = replica.role == ReplicaRole::Source && (is_old || sending.sync_requested);
    sending.offered == sending.confirmed && (is_requested || is_routine)
}

/// The outbound target, if both the VM and the other site are ready for a transfer.
fn open_target(state: &State, replica: &ReplicaRecord, now: Millis) -> Option<BackupTargetId> {
    let (site, vm) = (state.site(replica.site)?, state.vm(replica.vm)?);
    let is_steady = match replica.role {
        ReplicaRole::HandingOver => ownership::is_down(vm),
        _ => !matches!(
            vm.phase,
            VmPhase::Starting | VmPhase::Stopping | VmPhase::Deleting
        ),
    };
    let is_open = is_steady
        && replica.may_attempt(now)
        && replica.sending.held_since.is_none()
        && replica.peer.as_ref()?.role == ReplicaRole::Standby
        && site.condition.is_none()
        && !site.peer_is_pruning
        && state.ready_for(Operation::Replicate, vm).is_ok();
    is_open.then_some(site.outbound)
}

pub(super) fn has_room(state: &State, target: BackupTargetId) -> bool {
    let jobs = state.backup_jobs().filter(|it| it.target == target);
    jobs.filter_map(Job::backs_up).count() < JOBS_MAX
}

/// Queues a backup as the VM's replication job.
pub(super) fn queue(
    step: &mut Step<'_>,
    site: SiteId,
    vm: VmId,
    target: BackupTargetId,
) -> Result<BackupId, Refused> {
    let (backup, task) = (BackupId(fresh_id(step, site)), TaskId(fresh_id(step, site)));
    let replica = step.state.replica(vm);
    let spec = VmBackupCreate {
        vm: Ref::Id(vm.0),
        target: Ref::Id(target.0),
        // The disks are overwritten after this backup, so it must not depend on an earlier one.
        full: replica.is_some_and(|it| it.role == ReplicaRole::Saving),
        quiesce: replica.map(|it| it.sending.quiesce),
        notes: String::new(),
    };
    let project = step.state.vms.project(vm.0);
    step.within(project, |step| {
        catalog::create(step, backup, task, &spec, None)
    })?;
    change_replica(step, vm, |it| {
        it.job = Some(task);
        // A wait has ended, whereas a failure stands until an attempt succeeds.
        if it.failed_at.is_none() {
            it.condition = None;
        }
    });
    Ok(backup)
}

/// Applies the standby's answer to the offered point.
pub(super) fn read_answer(step: &mut Step<'_>, vm: VmId) {
    let Some(replica) = step.state.replica(vm).filter(|it| sends(it.role)) else {
        return;
    };
    let peer = (replica.peer.as_ref()).filter(|it| it.role == ReplicaRole::Standby);
    let offered = replica.sending.offered.as_ref().map(|it| &it.snapshot);
    let accepted = peer.and_then(|it| Some(&it.point.as_ref()?.snapshot));
    let is_rejected = offered.is_some() && offered == peer.and_then(|it| it.rejected.as_ref());
    let is_lost = replica.sending.confirmed.is_some() && accepted.is_none();
    if !is_rejected && !is_lost {
        if offered.is_some() && offered == accepted {
            change_replica(step, vm, |it| {
                it.sending.confirmed = it.sending.offered.clone()
            });
            step.state.sites.rewound.remove(&vm);
        }
        return;
    }
    let verb = if is_rejected {
        "rejected"
    } else {
        "no longer has"
    };
    let problem = peer.and_then(|it| it.problem.as_ref());
    let problem = problem.map(|it| format!(": {it}")).unwrap_or_default();
    let fault = Fault::new(
        FaultCode::PointRejected,
        format!("the other site {verb} the last recovery point{problem}"),
        "a new point is sent automatically",
    );
    cancel_job(step, vm);
    forget_parent(step, vm);
    change_replica(step, vm, |it| {
        it.sending.offered = None;
        if is_lost {
            it.sending.confirmed = None;
        }
    });
    fail(step, vm, &fault);
}

/// Removes the VM's outbound catalog entries, so that its next point reads the whole disks.
pub(super) fn forget_parent(step: &mut Step<'_>, vm: VmId) {
    let site = step
        .state
        .replica(vm)
        .and_then(|it| step.state.site(it.site));
    let outbound = site.map(|it| it.outbound);
    catalog::remove_where(step, |it| it.vm == vm && Some(it.target) == outbound);
}

/// Ends the VM's replication job without recording a failure. A source sends again when it can.
pub(super) fn cancel_job(step: &mut Step<'_>, vm: VmId) {
    let Some(task) = step.state.replica(vm).and_then(|it| it.job) else {
        return;
    };
    change_replica(step, vm, |it| {
        (it.job, it.sending.answering) = (None, None);
        it.sending.sync_requested = true;
    });
    if reports::cancel(step, task).is_ok() {
        step.task_forget(task);
    }
}

/// Runs when any backup job and its task have ended. Routine tasks are removed, because they would
/// displace all others from the task list and the timeline.
pub(crate) fn job_ended(step: &mut Step<'_>, job: &Job, fault: Option<&Fault>) {
    if step.state.site_of_target(job.target).is_none() {
        return;
    }
    let owner = step.state.replicas().find(|it| it.job == Some(job.task));
    let is_routine = match (owner.map(|it| it.vm), &job.work) {
        (Some(vm), _) => replica_job_ended(step, vm, job, fault),
        (None, Work::Scan { .. }) if fault.is_some() => {
            pairing::scan_failed(step, job.target);
            false
        }
        (None, Work::Delete { .. }) => step.state.task(job.task).is_some_and(|own| {
            let mut others = step.state.tasks().filter(|it| it.id != own.id);
            own.by.is_none()
                && (fault.is_none()
                    || others.any(|it| it.kind == own.kind && it.phase == own.phase))
        }),
        (None, Work::Prune) if fault.is_none() => {
            points::pruned(step, job.target);
            false
        }
        (None, _) => false,
    };
    // The user who cancels a task waits for its end.
    if is_routine && fault.is_none_or(|it| !it.is_cancellation()) {
        step.task_forget(job.task);
    }
}

/// Returns whether the result is routine.
fn replica_job_ended(step: &mut Step<'_>, vm: VmId, job: &Job, fault: Option<&Fault>) -> bool {
    let Some(replica) = step.state.replica(vm) else {
        return false;
    };
    let is_transfer = sends(replica.role);
    // A snapshot, a hot-plug, a change of the power state or a daemon restart ends a job.
    let is_interrupted = fault.is_some_and(|it| {
        matches!(
            it.code,
            FaultCode::WrongPhase | FaultCode::InUse | FaultCode::Unavailable
        ) && !it.is_cancellation()
    });
    let retries_at_once = is_interrupted && !replica.sending.was_interrupted;
    let is_routine = match fault {
        None => replica.role != ReplicaRole::Saving,
        Some(fault) => {
            retries_at_once || (replica.condition.as_ref()).is_some_and(|it| it.code == fault.code)
        }
    };
    match fault {
        None => change_replica(step, vm, |it| (it.failed_at, it.condition) = (None, None)),
        Some(_) if retries_at_once => {}
        Some(fault) => fail(step, vm, fault),
    }
    if let Work::Backup { backup, .. } = job.work {
        match fault {
            None if is_transfer => offer(step, vm, job.target, backup),
            None => {}
            Some(fault) if is_transfer && fault.code == FaultCode::ChecksumMismatch => {
                forget_parent(step, vm)
            }
            Some(_) => catalog::remove_where(step, |it| it.id == backup),
        }
    }
    change_replica(step, vm, |it| {
        (it.job, it.sending.answering) = (None, None);
        it.sending.was_interrupted = is_interrupted;
        it.sending.sync_requested |= is_transfer && fault.is_some();
    });
    if job.restore().is_some() {
        standby::restore_ended(step, job, fault.is_none());
    }
    is_routine
}

fn offer(step: &mut Step<'_>, vm: VmId, target: BackupTargetId, backup: BackupId) {
    // Only the parent of the next point needs an entry. The other site applies the retention.
    catalog::remove_where(step, |it| {
        (it.vm, it.target) == (vm, target) && it.id != backup
    });
    let Some(stored) = step.state.backup(backup).and_then(|it| it.stored.clone()) else {
        return;
    };
    change_replica(step, vm, |it| {
        it.sending.duration_ms = stored.stats.map_or(0, |stats| stats.duration_ms);
        it.sending.offered = Some(PointStatus {
            snapshot: stored.snapshot,
            taken_at: stored.contents.taken_at,
            sent_bytes: stored.stats.map_or(0, |stats| stats.stored_bytes),
            answers: it.sending.answering,
        });
    });
}

/// Records a failure, which delays the next attempt.
fn fail(step: &mut Step<'_>, vm: VmId, fault: &Fault) {
    let now = step.at;
    set_condition(step, vm, fault);
    change_replica(step, vm, |it| it.failed_at = Some(now));
}

pub(super) fn set_condition(step: &mut Step<'_>, vm: VmId, fault: &Fault) {
    let now = step.at;
    change_replica(step, vm, |it| {
        let mut condition = fault.condition(it.condition.as_ref().map_or(now, |old| old.since));
        // The cause can quote the other site.
        condition.cause = one_line(&fault.cause);
        it.condition = Some(condition);
    });
}
