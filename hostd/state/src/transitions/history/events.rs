//! Turns what a command has changed into timeline events, and names the objects of its tasks.

use api::history::{HistorySubject, TimelineEntry};
use api::ids::{HostId, TaskId, VmId};
use api::sites::ReplicaRole;
use api::tasks::{Task, TaskKind, TaskPhase};
use api::vms::{VmExit, VmIntent, VmPhase};
use uuid::Uuid;

use super::{Kind, causes, links};
use crate::records::{Feature, HostRecord, Meta, Problem, State, VmRecord};
use crate::transitions::Step;
use crate::transitions::tasks::kind_of;

const HOST_JOINED: Kind<'_> = Kind("host_joined", "info", "Host joined");
const HOST_DOWN: Kind<'_> = Kind("host_unreachable", "critical", "Host unreachable");
const HOST_UP: Kind<'_> = Kind("host_reachable", "info", "Host reachable again");
const HOST_BOOTED: Kind<'_> = Kind("host_booted", "info", "Host booted");
const HOST_UPDATED: Kind<'_> = Kind("host_updated", "info", "Host version changed");
const MAINTENANCE_ON: Kind<'_> = Kind("maintenance_entered", "info", "Maintenance mode entered");
const MAINTENANCE_OFF: Kind<'_> = Kind("maintenance_exited", "info", "Maintenance mode exited");
const VM_CREATED: Kind<'_> = Kind("vm_created", "info", "VM created");
const VM_RENAMED: Kind<'_> = Kind("vm_renamed", "info", "VM renamed");
const VM_STARTED: Kind<'_> = Kind("vm_started", "info", "VM started");
const VM_STOPPED: Kind<'_> = Kind("vm_stopped", "info", "VM stopped");
const VM_CRASHED: Kind<'_> = Kind("vm_crashed", "critical", "VM stopped unexpectedly");
const GUEST_CRASHED: Kind<'_> = Kind("guest_crashed", "critical", "Guest crashed");
const VM_PROBLEM: Kind<'_> = Kind("vm_problem", "warning", "VM problem");
const VM_FAILOVER: Kind<'_> = Kind("vm_failover", "warning", "VM failed over");
const VM_MOVED: Kind<'_> = Kind("vm_moved", "info", "VM moved");
const VM_MIGRATED: Kind<'_> = Kind("vm_migrated", "info", "VM migrated");
const VM_ROLE: Kind<'_> = Kind("vm_replica_role", "info", "Replication role changed");
const VM_RESTORED: Kind<'_> = Kind("vm_restored", "info", "VM restored from backup");
const RECOVERY_RUN: Kind<'_> = Kind("recovery_run", "info", "Recovery plan completed");

/// Records the history of a command that has succeeded. `object` is the object of its outcome.
pub(crate) fn record(step: &mut Step<'_>, meta: &Meta, object: Option<Uuid>) {
    if !step.state.has(Feature::History) {
        return;
    }
    let written = std::mem::take(&mut step.written);
    let user = requester(step.state, meta);
    for id in written.begun_tasks {
        name_task(step.state, id, user.as_deref());
    }
    let audited = meta.audit.as_ref().map(|record| {
        let subject = record.subject.as_ref();
        subject.map(|it| it.id).or(object)
    });
    let requester_of = |id: Uuid| user.as_deref().filter(|_| audited == Some(Some(id)));
    let mut entries = written.alerts;
    for (id, before) in &written.hosts {
        let Some(after) = step.state.host(*id) else {
            continue;
        };
        for (kind, text) in host_events(before.as_deref(), after) {
            let mut entry = step.event(kind, step.state.subject(id.0), &text);
            entry.user = causes::of_event(step.state, &entry, requester_of(id.0), None);
            if kind.0 == HOST_DOWN.0
                && let Some(request) = causes::power_request(step, *id)
            {
                entry.message = format!("the host {}", request.effect);
                entry.user = Some(request.user);
            }
            entries.push(entry);
        }
    }
    for (id, before) in &written.vms {
        let after = step.state.vms.share(id.0);
        let (before, after) = (before.as_deref(), after.as_deref());
        if !after.is_some_and(has_guest) {
            step.state.history.started_at.remove(id);
        } else if !before.is_some_and(has_guest) {
            step.state.history.started_at.insert(*id, step.at);
        }
        match (before, after) {
            (Some(before), Some(after)) => {
                for mut entry in vm_events(step, before, after) {
                    let requester = requester_of(id.0);
                    let cause = causes::of_event(step.state, &entry, requester, Some(before));
                    entry.user = entry.user.or(cause);
                    entries.push(entry);
                }
            }
            // The audit record of a clone, import or restore is about the source.
            (None, Some(_)) if audited != Some(Some(id.0)) => entries.push(TimelineEntry {
                user: user.clone(),
                ..step.event(VM_CREATED, step.state.subject(id.0), "")
            }),
            _ => {}
        }
    }
    let roles = written.roles.iter();
    entries.extend(roles.filter_map(|(vm, before)| role_event(step, *vm, *before)));
    let ended = written.ended_tasks.iter();
    entries.extend(ended.filter_map(|id| task_event(step, step.state.task(*id)?)));
    let is_accepted = meta.audit.as_ref().is_some_and(|it| it.outcome == "ok");
    if let Some(subject) = audited.flatten().filter(|_| is_accepted) {
        let mut others = Vec::from_iter(object);
        // A request about one VM can also start others that were waiting, such as for memory.
        if !written.vms.contains_key(&VmId(subject)) {
            others.extend(written.vms.keys().map(|id| id.0));
        }
        links::add(step, subject, &others);
    }
    for entry in entries {
        if let Some(subject) = &entry.subject {
            links::add(step, subject.id, &[]);
        }
        step.state.history.append(entry);
    }
}

/// The user who sent the command, or the service of a host that did, such as load balancing.
fn requester(state: &State, meta: &Meta) -> Option<String> {
    match &meta.audit {
        Some(record) => Some(record.actor().to_owned()),
        None => Some(state.user(meta.by?)?.name.to_string()),
    }
}

/// Runs after the command, because a task begins before the object that it creates exists.
fn name_task(state: &mut State, id: TaskId, user: Option<&str>) {
    let subject = state.task(id).and_then(|task| state.subject(task.object));
    let host = subject.as_ref().and_then(|it| state.host(it.host?));
    let is_evacuating = host.is_some_and(|host| host.maintenance.is_some());
    let cause = state.task(id).and_then(|task| causes::of_task(state, task));
    if let Some(task) = state.tasks.get_mut(&id) {
        let is_evacuation = is_evacuating && task.kind == TaskKind::VmMigrate;
        let user = user.or(is_evacuation.then_some("maintenance mode"));
        task.user = task.user.take().or(user.map(str::to_owned)).or(cause);
        task.subject = subject.or(task.subject.take());
    }
}

fn host_events(before: Option<&HostRecord>, after: &HostRecord) -> Vec<(Kind<'static>, String)> {
    let Some(before) = before.filter(|it| it.claim.is_none()) else {
        return Vec::from_iter(after.claim.is_none().then(|| (HOST_JOINED, String::new())));
    };
    let maintenance = (before.maintenance.is_some(), after.maintenance.is_some());
    let has_rebooted = before.boot_id.is_some() && before.boot_id != after.boot_id;
    let changes = [
        (HOST_DOWN, before.is_up() && !after.is_up()),
        (HOST_UP, !before.is_up() && after.is_up()),
        (HOST_BOOTED, has_rebooted),
        (MAINTENANCE_ON, maintenance == (false, true)),
        (MAINTENANCE_OFF, maintenance == (true, false)),
    ];
    let changes = changes.into_iter().filter(|(_, happened)| *happened);
    let mut events: Vec<_> = changes.map(|(kind, _)| (kind, String::new())).collect();
    if before.version != after.version {
        let text = format!("from {} to {}", before.version, after.version);
        events.push((HOST_UPDATED, text));
    }
    events
}

/// Whether the guest has begun to run and has not ended.
fn has_guest(vm: &VmRecord) -> bool {
    vm.is_up() && vm.phase != VmPhase::Starting
}

fn vm_events(step: &Step<'_>, before: &VmRecord, after: &VmRecord) -> Vec<TimelineEntry> {
    let event = |kind: Kind<'_>, text: &str| step.event(kind, step.state.subject(after.id.0), text);
    let mut events = Vec::new();
    if before.name.as_str() != after.name.as_str() {
        events.push(event(VM_RENAMED, &format!("formerly `{}`", before.name)));
    }
    let failed_over_at = |vm: &VmRecord| vm.failover.as_ref().map(|it| (it.at, it.from));
    let failover =
        (after.failover.as_ref()).filter(|_| failed_over_at(before) != failed_over_at(after));
    if let Some(failover) = failover {
        let (from, to) = (host_name(step, failover.from), host_name(step, after.host));
        let request = causes::power_request(step, failover.from);
        let (cause, user) = match (&failover.pool, request) {
            (Some(pool), _) => (format!("lost access to pool `{pool}`"), None),
            (None, Some(request)) => (request.effect.to_owned(), Some(request.user)),
            (None, None) => ("failed".to_owned(), None),
        };
        let text = format!("{from} {cause}; the VM restarts on {to}");
        events.push(TimelineEntry {
            user,
            other_host: Some(failover.from),
            ..event(VM_FAILOVER, &text)
        });
    } else {
        if has_guest(before) && !has_guest(after) {
            let (kind, text) = exit(before, after.last_exit.as_ref());
            events.push(event(kind, &text));
        }
        // A live migration is recorded when its task ends.
        if before.host != after.host && before.migrations.active.is_none() {
            events.push(TimelineEntry {
                other_host: Some(before.host),
                ..event(VM_MOVED, &route(step, before.host, after.host))
            });
        }
    }
    if before.phase == VmPhase::Starting
        && matches!(after.phase, VmPhase::Running | VmPhase::Paused)
    {
        events.push(event(VM_STARTED, ""));
    }
    if let Some(crash) =
        (after.last_crash.as_ref()).filter(|_| before.last_crash != after.last_crash)
    {
        events.push(event(GUEST_CRASHED, &crash.cause));
    }
    if before.dropped_frames != after.dropped_frames
        && let Some(condition) = crate::rules::vms::dropped_frames::condition(step.state, after)
    {
        events.push(event(VM_PROBLEM, &condition.cause));
    }
    for condition in [VmRecord::frozen_condition, VmRecord::tools_condition] {
        if let (None, Some(condition)) = (condition(before), condition(after)) {
            events.push(event(VM_PROBLEM, &condition.cause));
        }
    }
    let known = before.condition.as_ref().map(|it| &it.code);
    let is_explained = events.iter().any(|it| it.severity != "info");
    if let Some(condition) = &after.condition
        && known != Some(&condition.code)
        && !is_explained
    {
        events.push(event(VM_PROBLEM, &condition.cause));
    }
    events
}

fn role_event(step: &Step<'_>, vm: VmId, before: ReplicaRole) -> Option<TimelineEntry> {
    let replica = step.state.replica(vm).filter(|it| it.role != before)?;
    let relation = match replica.role {
        ReplicaRole::Source => "replicating to",
        ReplicaRole::HandingOver => "shutting down for a planned failover to",
        ReplicaRole::FailedOver => "failed over to",
        ReplicaRole::Saving => "becoming a standby for",
        ReplicaRole::Standby => "standby for",
        ReplicaRole::Recovered => "taken over from",
    };
    let text = format!("{relation} site `{}`", step.state.site(replica.site)?.name);
    Some(step.event(VM_ROLE, step.state.subject(vm.0), &text))
}

fn exit(before: &VmRecord, exit: Option<&VmExit>) -> (Kind<'static>, String) {
    let (kind, text) = match exit {
        None | Some(VmExit::Stopped) => (VM_STOPPED, "powered off"),
        Some(VmExit::GuestPowerOff) => (VM_STOPPED, "the guest shut down"),
        Some(VmExit::GuestReset) => (VM_STOPPED, "the guest rebooted"),
        Some(VmExit::Suspended) => (VM_STOPPED, "suspended to disk"),
        Some(VmExit::HostDown) if before.intent == VmIntent::Stopped => {
            (VM_STOPPED, "its host went down")
        }
        Some(VmExit::HostDown) => (VM_CRASHED, "its host went down"),
        Some(VmExit::GuestPanic) => (VM_CRASHED, "the guest's kernel panicked"),
        Some(VmExit::Watchdog) => (VM_CRASHED, "the guest's watchdog timer expired"),
        Some(VmExit::GuestHang) => (VM_CRASHED, "the guest was unresponsive"),
        Some(VmExit::TripleFault) => (VM_CRASHED, "the guest's CPU shut down (triple fault)"),
        Some(VmExit::ProcessDied { status }) => {
            return (VM_CRASHED, format!("the VM's process died: {status}"));
        }
        Some(VmExit::VmmError { message }) => {
            return (VM_CRASHED, format!("the VMM reported an error: {message}"));
        }
    };
    (kind, text.to_owned())
}

/// Failures outlive their tasks, and so do the results that no other entry shows.
fn task_event(step: &Step<'_>, task: &Task) -> Option<TimelineEntry> {
    let subject: Option<HistorySubject> = step.state.subject(task.object).or(task.subject.clone());
    let entry = match (&task.phase, &task.migration) {
        (TaskPhase::Failed { error }, _) => {
            let is_current = step.state.has(Feature::Cancellations);
            let own = (task.title.clone()).filter(|_| match task.kind {
                TaskKind::BackupRestore => is_current,
                kind => kind == TaskKind::BackupCreate,
            });
            let is_cancelled = is_current && error.is_cancellation();
            let result = if is_cancelled { "cancelled" } else { "failed" };
            let title = format!("{} {result}", own.unwrap_or_else(|| task.kind.title()));
            let kind = Kind("task_failed", "warning", &title);
            step.event(kind, subject, &error.message)
        }
        (TaskPhase::Succeeded, Some(migration)) => {
            let text = route(step, migration.from, migration.to);
            step.event(VM_MIGRATED, subject, &text)
        }
        (TaskPhase::Succeeded, None)
            if step.state.has(Feature::RecoveryRuns) && kind_of(task) == TaskKind::RecoveryRun =>
        {
            let operation = task.title.as_deref().unwrap_or_default();
            step.event(RECOVERY_RUN, subject, operation)
        }
        // The task of a single disk has a volume as its object.
        (TaskPhase::Succeeded, None)
            if task.kind == TaskKind::BackupRestore
                && step.state.volumes.get(task.object).is_none() =>
        {
            step.event(VM_RESTORED, subject, "")
        }
        _ => return None,
    };
    let own_host = entry.subject.as_ref().and_then(|it| it.host);
    let mut hosts = task.migration.iter().flat_map(|it| [it.from, it.to]);
    Some(TimelineEntry {
        user: task.user.clone(),
        other_host: hosts.find(|host| Some(*host) != own_host),
        task: Some(task.id),
        ..entry
    })
}

fn route(step: &Step<'_>, from: HostId, to: HostId) -> String {
    format!("from {} to {}", host_name(step, from), host_name(step, to))
}

fn host_name(step: &Step<'_>, id: HostId) -> String {
    match step.state.host(id) {
        Some(host) => format!("host `{}`", host.name),
        None => "a removed host".to_owned(),
    }
}
