//! Validates the request for a run, and chooses its VMs and recovery points.

use std::collections::{BTreeMap, BTreeSet};

use api::ids::{NetworkId, RecoveryPlanId, TaskId, VmId};
use api::names::Ref;
use api::recovery_plans::{RecoveryKind, RecoveryPhase, RecoveryRun, RecoveryStart, RecoveryVm};
use api::sites::ReplicaRole;
use api::tasks::{Task, TaskKind};
use api::units::Millis;
use api::{ApiError, ErrorCode};
use uuid::Uuid;

use super::{about, interrupt_all, is_planned, planned, refuse, store};
use crate::jobs::backups::reports;
use crate::jobs::sites::{change_replica, mapping, ownership, plans};
use crate::records::sites::{PlanRecord, PointRecord, ReplicaRecord, RunRecord};
use crate::records::tasks::Work;
use crate::records::{Feature, Gather, Order, Outcome, Refused, State, backups};
use crate::rules::sites::has_result;
use crate::transitions::Step;

/// Begins a test, failover or failback.
pub(crate) fn begin(
    step: &mut Step<'_>,
    id: RecoveryPlanId,
    kind: RecoveryKind,
    request: &RecoveryStart,
) -> Result<Outcome, Refused> {
    let state = &*step.state;
    state.not_shutting_down()?;
    let plan = plans::get(state, id)?;
    let kind = checked_kind(kind, request)?;
    let replicas = select(state, plan, kind, request)?;
    let selected: BTreeSet<VmId> = replicas.iter().map(|it| it.vm).gather();
    let conflicts = |other: &PlanRecord, run: &RunRecord| {
        let is_test = kind == RecoveryKind::Test;
        let is_replaced = other.id == id && run.is_test() == is_test && run.holds_resources();
        let overlaps = run.held_vms().any(|it| selected.contains(&it.vm));
        is_replaced || (overlaps && !(is_test && run.is_test()))
    };
    for other in state.recovery_plans() {
        if let Some(run) = other
            .runs()
            .find(|run| conflicts(other, run) && !supersedes(kind, run))
        {
            return Err(plans::busy(step.state, other, run));
        }
    }
    let vms = entries(step, plan, kind, request, &replicas)?;
    // A source that has shut down for a superseded run must not start again meanwhile.
    let requests: BTreeMap<_, _> = (replicas.iter())
        .filter_map(|it| Some((it.vm, it.receiving.request.filter(|it| it.is_final)?)))
        .gather();
    let inbound = state.site(plan.site).map(|it| it.inbound);
    let prunes: Vec<TaskId> = (state.backup_jobs())
        .filter(|it| Some(it.target) == inbound && it.work == backups::Work::Prune)
        .map(|it| it.task)
        .collect();

    let task = begin_task(step, id, kind)?;
    let hint = format!("see task {task}");
    let superseded = ApiError::new(ErrorCode::WrongPhase, "a failover superseded the run", hint);
    interrupt_all(step, &superseded, &conflicts);
    for prune in prunes {
        // Only a deletion can refuse to be cancelled.
        let _ = reports::cancel(step, prune);
    }
    for entry in vms
        .iter()
        .filter(|it| kind != RecoveryKind::Test && !has_result(it))
    {
        change_replica(step, entry.vm, |it| {
            it.failed_at = None;
            it.receiving.wanted = entry.point;
            it.receiving.request = requests.get(&entry.vm).copied();
        });
        if (step.state.replica(entry.vm)).is_some_and(|it| it.role == ReplicaRole::FailedOver) {
            ownership::begin_saving(step, entry.vm);
        }
    }
    let run = RunRecord {
        request: request.clone(),
        report: RecoveryRun {
            kind,
            task,
            started_at: step.at,
            ended_at: None,
            error: None,
            needs_cleanup: false,
            cancelled: false,
            vms,
        },
        restores: BTreeMap::new(),
        volumes: Vec::new(),
        networks: Vec::new(),
        is_cleaning: false,
        is_interrupted: false,
        reprotects: false,
    };
    store(step, id, run);
    Ok(Outcome::task(id.0, task))
}

/// The newest usable point that is not later than `at`.
pub(crate) fn choose_point<'a>(
    state: &State,
    replica: &'a ReplicaRecord,
    at: Option<Millis>,
) -> Result<&'a PointRecord, Refused> {
    let points = match at {
        Some(_) => &replica.receiving.points,
        None => replica.receiving.current_points(),
    };
    let found = points.iter().rfind(|point| {
        at.is_none_or(|at| point.status.taken_at <= at)
            && state.backup(point.backup).is_some_and(|it| it.is_intact())
            && !state.is_deleting(point.backup)
    });
    found.ok_or_else(|| match at {
        Some(_) => Refused::invalid(
            "there is no recovery point at or before that time",
            "choose a time from `lqx site points`",
        ),
        None if replica.receiving.points.len() > points.len() => Refused::not_ready(
            "there is no recovery point since the VM last ran here",
            "wait for one, or choose an earlier point from `lqx site points` with `--at`",
        ),
        None => Refused::not_ready(
            "there is no recovery point",
            "check the replication with `lqx site status`",
        ),
    })
}

fn checked_kind(kind: RecoveryKind, request: &RecoveryStart) -> Result<RecoveryKind, Refused> {
    let kind = match kind {
        RecoveryKind::Failover if request.planned => RecoveryKind::PlannedFailover,
        other => other,
    };
    let problem = if request.planned && kind != RecoveryKind::PlannedFailover {
        "`planned` applies only to a failover"
    } else if request.keep && kind != RecoveryKind::Test {
        "`keep` applies only to a test"
    } else if request.at.is_some() && is_planned(kind) {
        "`at` applies only to a test or an unplanned failover"
    } else if request.shutdown_timeout_seconds.is_some() && !is_planned(kind) {
        "a shutdown timeout applies only to a planned failover or a failback"
    } else {
        return Ok(kind);
    };
    Err(Refused::invalid(problem, "omit that option"))
}

/// Whether a new run of this kind ends a conflicting run, instead of being refused.
fn supersedes(kind: RecoveryKind, run: &RunRecord) -> bool {
    match kind {
        RecoveryKind::Test => false,
        RecoveryKind::Failover => run.is_test() || run.awaits_handover(),
        RecoveryKind::PlannedFailover | RecoveryKind::Failback => run.is_test(),
    }
}

fn select<'a>(
    state: &'a State,
    plan: &PlanRecord,
    kind: RecoveryKind,
    request: &RecoveryStart,
) -> Result<Vec<&'a ReplicaRecord>, Refused> {
    let is_failback = kind == RecoveryKind::Failback;
    let obstacle = |it: &ReplicaRecord| match it.role {
        _ if !plan.covers(it) => Some("is not in the plan"),
        ReplicaRole::Standby => it.receiving.is_released.then_some("is being released"),
        ReplicaRole::Saving if is_planned(kind) && state.has(Feature::Adoption) => None,
        ReplicaRole::FailedOver | ReplicaRole::Saving => {
            (!is_failback).then_some("was failed over to the other site, and needs a failback")
        }
        ReplicaRole::Source | ReplicaRole::HandingOver | ReplicaRole::Recovered => {
            Some("already belongs to this cluster")
        }
    };
    for vm in &request.vms {
        let replica = plans::replica(state, plan.site, vm)?;
        if let Some(obstacle) = obstacle(replica) {
            return Err(Refused::wrong_phase(
                format!("VM `{}` {obstacle}", plans::vm_name(state, replica)),
                "choose among the plan's standby VMs; `lqx site status` shows the roles",
            ));
        }
    }
    let is_requested = |it: &ReplicaRecord| match request.vms.is_empty() {
        // If the sites protect each other, a failback must leave the other site's own VMs there.
        true => !is_failback || it.role != ReplicaRole::Standby || it.is_home(),
        false => request.vms.contains(&Ref::Id(it.vm.0)),
    };
    let selected = state
        .replicas()
        .filter(|it| is_requested(it) && obstacle(it).is_none());
    let (orphans, selected): (Vec<&ReplicaRecord>, Vec<_>) = selected
        .partition(|it| it.is_orphan() && request.vms.is_empty() && state.has(Feature::Adoption));
    if let Some(orphan) = orphans.first().filter(|_| selected.is_empty()) {
        let message = format!("VM `{}`: {}", plans::vm_name(state, orphan), plans::ORPHAN);
        return Err(Refused::wrong_phase(message, "name the VMs to recover"));
    }
    let is_trashed =
        |it: &ReplicaRecord| plan.covers(it) && !it.is_owner() && state.is_trashed(it.vm.0);
    let (what, hint) = match (selected.is_empty(), is_failback) {
        (false, _) => return Ok(selected),
        (true, true) if state.sites.parked.values().any(is_trashed) => (
            "failed-over VM outside the trash",
            "bring it back with `lqx trash restore`; or reprotect it at the other site, and use \
             `lqx recovery failover --planned`",
        ),
        (true, true) => (
            "VM that was failed over from this cluster",
            "to move other VMs here, use `lqx recovery failover --planned`",
        ),
        (true, false) => (
            "standby VM",
            "run this at the site that receives the VMs; `lqx site status` shows the roles",
        ),
    };
    let message = format!("recovery plan `{}` has no {what}", plan.spec.name);
    Err(Refused::wrong_phase(message, hint))
}

/// The report's entries, in start order.
fn entries(
    step: &Step<'_>,
    plan: &PlanRecord,
    kind: RecoveryKind,
    request: &RecoveryStart,
    replicas: &[&ReplicaRecord],
) -> Result<Vec<RecoveryVm>, Refused> {
    let state = &*step.state;
    let has_point = |it: &ReplicaRecord| choose_point(state, it, None).is_ok();
    // A VM that was protected a moment ago must not block the recovery of all others.
    let may_skip =
        request.vms.is_empty() && !is_planned(kind) && replicas.iter().copied().any(has_point);
    let groups = &plan.spec.start_order;
    let mut vms = Vec::new();
    for &replica in replicas {
        let group = groups
            .iter()
            .position(|it| it.vms.contains(&Ref::Id(replica.vm.0)));
        let mut entry = RecoveryVm {
            vm: replica.vm,
            name: plans::vm_name(state, replica).clone(),
            test_vm: None,
            group: group.unwrap_or(groups.len()) as u32,
            phase: RecoveryPhase::Syncing,
            phase_since: step.at,
            point: None,
            point_at: None,
            sent_bytes: 0,
            running_at: None,
            agent_at: None,
            message: None,
            remedy: None,
        };
        match first_point(state, plan, kind, request.at, replica) {
            Ok(None) => {}
            Ok(Some(point)) => {
                entry.phase = RecoveryPhase::Preparing;
                (entry.point, entry.point_at) = (Some(point.backup), Some(point.status.taken_at));
            }
            Err(refused) if may_skip && !has_point(replica) => {
                refuse(&mut entry, "", &refused, step.at);
            }
            Err(refused) => return Err(about(&entry, refused)),
        }
        vms.push(entry);
    }
    vms.order_by(|a, b| (a.group, &a.name).cmp(&(b.group, &b.name)));
    Ok(vms)
}

/// Checks a VM's mappings, and returns its point. A planned run receives its points later.
fn first_point<'a>(
    state: &State,
    plan: &PlanRecord,
    kind: RecoveryKind,
    at: Option<Millis>,
    replica: &'a ReplicaRecord,
) -> Result<Option<&'a PointRecord>, Refused> {
    let point = choose_point(state, replica, at);
    if is_planned(kind) {
        planned::source(replica)?;
        if let (Ok(point), ReplicaRole::Standby) = (point, replica.role) {
            mapping::config(state, plan, replica, point.backup)?;
        }
        return Ok(None);
    }
    let point = point?;
    if kind == RecoveryKind::Test {
        mapping::test_config(state, plan, replica, point.backup, NetworkId(Uuid::nil()))?;
    } else {
        mapping::config(state, plan, replica, point.backup)?;
    }
    Ok(Some(point))
}

/// Stores the run as a restore with its own title. `tasks::kind_of` tells the two apart.
fn begin_task(
    step: &mut Step<'_>,
    plan: RecoveryPlanId,
    kind: RecoveryKind,
) -> Result<TaskId, Refused> {
    let id = step.job_insert(TaskKind::BackupRestore, plan.0, Work::Recovery);
    let task = id.and_then(|id| step.state.task(id)).cloned();
    let task = task.ok_or_else(|| Refused::exhausted("no task ID is free", "try again"))?;
    let title = match kind {
        RecoveryKind::Test => "Test recovery plan",
        RecoveryKind::Failover => "Fail over",
        RecoveryKind::PlannedFailover => "Fail over (planned)",
        RecoveryKind::Failback => "Fail back",
    };
    let (id, title) = (task.id, Some(title.to_owned()));
    step.task_put(Task { title, ..task });
    Ok(id)
}
