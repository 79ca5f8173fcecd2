//! Finds the user behind an event or a task, which often follows its request in a later command.

use api::history::TimelineEntry;
use api::ids::{BackupId, HostId};
use api::tasks::{Task, TaskKind};
use api::users::AuditRecord;

use super::CLUSTER;
use crate::records::{Feature, State, VmRecord};
use crate::transitions::Step;

/// For how long a request to reboot or power off a host explains that the host is unreachable.
const POWER_REQUEST_MS: u64 = 15 * 60 * 1000;

/// A request that took a host down.
pub(super) struct PowerRequest {
    /// Completes a sentence about the host.
    pub(super) effect: &'static str,
    pub(super) user: String,
}

/// The user or service behind a task that a host's command has begun.
pub(super) fn of_task(state: &State, task: &Task) -> Option<String> {
    if !state.has(Feature::EventCauses) {
        return None;
    }
    if let Some(user) = task.by {
        return Some(state.user(user)?.name.to_string());
    }
    let backup = state.backup(BackupId(task.object));
    let service = match backup.and_then(|it| it.schedule) {
        Some(_) => "backup schedule",
        None => "cluster",
    };
    Some(service.to_owned())
}

/// The user behind an event. `requester` sent the command about the event's subject, and `vm` is
/// that subject before the command. A failure has no user.
pub(super) fn of_event(
    state: &State,
    entry: &TimelineEntry,
    requester: Option<&str>,
    vm: Option<&VmRecord>,
) -> Option<String> {
    use TaskKind::{VmKill, VmReboot, VmStart, VmStop, VmSuspend};

    if !state.has(Feature::EventCauses) || entry.severity != "info" {
        return None;
    }
    let kinds: &[TaskKind] = match entry.kind.as_str() {
        "vm_started" => &[VmStart, VmReboot],
        "vm_stopped" => &[VmStop, VmKill, VmSuspend, VmReboot],
        _ => &[],
    };
    let ids = vm.into_iter().flat_map(|vm| vm.tasks.iter().copied());
    let tasks = ids.filter_map(|id| state.task(id));
    let causes = tasks.filter(|task| kinds.contains(&task.kind));
    let latest = causes.max_by_key(|task| task.created_at);
    (requester.map(str::to_owned)).or_else(|| latest?.user.clone())
}

/// The recent request to reboot or power off a host, unless the host has returned since.
pub(super) fn power_request(step: &Step<'_>, host: HostId) -> Option<PowerRequest> {
    let state = &*step.state;
    if !state.has(Feature::EventCauses) {
        return None;
    }
    if let Some(user) = state.update_rebooter(host) {
        let effect = "was rebooted";
        return Some(PowerRequest { effect, user });
    }
    let is_request = |record: &AuditRecord| {
        ["host_power", "system_power", "host_rollback"].contains(&record.action.as_str())
            && record.outcome == "ok"
            && record.subject.as_ref().is_some_and(|it| it.id == host.0)
    };
    let earliest = step.at.0.saturating_sub(POWER_REQUEST_MS);
    let newest_first = state.audit.iter().rev();
    let mut recent = newest_first.take_while(|(_, record)| record.at.0 >= earliest);
    let (revision, record) = recent.find(|(_, record)| is_request(record))?;
    let entries = state.history.entries.get(&CLUSTER).into_iter().flatten();
    let mut later = entries.rev().take_while(|it| it.0.revision > *revision);
    let has_returned = later.any(|it| {
        ["host_booted", "host_reachable"].contains(&it.0.kind.as_str())
            && it.0.subject.as_ref().is_some_and(|it| it.id == host.0)
    });
    (!has_returned).then(|| PowerRequest {
        effect: match record.object.as_str() {
            "power_off" => "was powered off",
            _ => "was rebooted",
        },
        user: record.actor().to_owned(),
    })
}
