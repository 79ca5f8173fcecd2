//! What a host has to do for the update, and what it must wait for. No command depends on this.

use std::collections::BTreeSet;

use api::cluster_update::{
    ClusterUpdateHost, ClusterUpdateImage, ClusterUpdateStart, HostUpdatePhase as Phase,
    TIMEOUT_SECONDS_DEFAULT,
};
use api::ids::{HostId, TaskId, VmId};
use api::migration::EvacuationMethod;
use api::names::Name;
use api::pools::replicated::ReplicationHealth;
use api::tasks::{Task, TaskKind, TaskPhase};
use api::{ErrorCode, FaultCode};

use crate::records::{HostRecord, Refused, State};
use crate::rules::hosts;

/// A host that has just rebooted needs some time to mount its pools before it can take VMs.
const SETTLE_SECONDS: u32 = 60;

/// The work of the host whose turn it is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Turn {
    /// The update's task.
    pub task: TaskId,
    /// The image to install.
    pub image: ClusterUpdateImage,
    /// The host and its phase.
    pub host: ClusterUpdateHost,
    /// The boot in which the host completed its last phase. Only that boot may be ended.
    pub boot_id: Option<String>,
    /// The number of voters at that time.
    pub voters: u32,
}

/// A reason that a host cannot complete its phase yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Obstacle {
    /// Identifies the wait while its cause changes.
    pub key: &'static str,
    /// The text that the status shows.
    pub cause: String,
    /// The longest wait, if it is limited.
    pub seconds: Option<u32>,
    /// The error at the limit. Without one, the update continues.
    pub error: Option<Refused>,
}

impl Obstacle {
    fn unlimited(key: &'static str, cause: String) -> Self {
        Self {
            key,
            cause,
            seconds: None,
            error: None,
        }
    }

    fn limit(self, seconds: u32, error: Option<Refused>) -> Self {
        Self {
            seconds: Some(seconds),
            error,
            ..self
        }
    }

    fn refusal(seconds: u32, error: Refused) -> Self {
        Self::unlimited("refusal", error.message.clone()).limit(seconds, Some(error))
    }
}

impl State {
    /// The SHA-256 of the system image that the hosts keep.
    pub fn update_image(&self) -> Option<String> {
        self.stored_update().map(|it| it.image.sha256.clone())
    }

    /// The SHA-256 of the system image, if this host has yet to fetch and verify it.
    pub fn update_to_fetch(&self, host: HostId) -> Option<String> {
        let update = self.stored_update()?;
        update
            .awaits_verdict(self.host(host)?)
            .then(|| update.image.sha256.clone())
    }

    /// The reachable hosts that have stored the system image.
    pub fn update_sources(&self) -> Vec<HostId> {
        let verdicts = self.stored_update().into_iter().flat_map(|it| &it.verdicts);
        let holders = verdicts
            .filter(|(_, it)| it.fault.is_none())
            .map(|(id, _)| *id);
        holders
            .filter(|id| self.host(*id).is_some_and(HostRecord::is_up))
            .collect()
    }

    /// This host's work, if it is its turn.
    pub fn update_turn(&self, host: HostId) -> Option<Turn> {
        let (update, run) = self.running_update()?;
        let host = run
            .current()
            .filter(|it| it.id == host && !run.holds(self, it.phase))?;
        Some(Turn {
            task: run.task,
            image: update.image.clone(),
            host: host.clone(),
            boot_id: run.boot_id.clone(),
            voters: run.voters,
        })
    }

    /// The update's task, and a restarting or unreachable host that it is waiting for.
    pub fn update_awaited(&self) -> Option<(TaskId, ClusterUpdateHost)> {
        let (_, run) = self.running_update()?;
        let restarting = run.current().filter(|it| it.phase == Phase::Restarting);
        let host = restarting.or_else(|| run.absent(self).filter(|_| !run.paused))?;
        Some((run.task, host.clone()))
    }

    /// Whether unreachable voters have left the cluster unable to keep quorum without this host.
    pub fn quorum_depends_on(&self, host: HostId, voters: &BTreeSet<HostId>) -> bool {
        let is_down =
            |id: &&HostId| **id != host && !self.host(**id).is_some_and(HostRecord::is_up);
        let down = voters.iter().filter(is_down).count();
        voters.contains(&host) && down > 0 && (down + 1) * 2 >= voters.len()
    }

    /// What the current host must wait for, in order. May simulate an evacuation.
    pub fn update_obstacles(&self) -> Vec<Obstacle> {
        let current = self.running_update().and_then(|(_, run)| {
            let entry = run.current()?;
            Some((run, entry, self.host(entry.id)?))
        });
        let Some((run, entry, host)) = current else {
            return Vec::new();
        };
        let mut all = Vec::from_iter(run.absent(self).map(|it| {
            Obstacle::unlimited("host", format!("waiting for unreachable host {}", it.name))
        }));
        all.extend(
            self.key_server_problem()
                .map(|problem| Obstacle::unlimited("keys", format!("waiting, because {problem}"))),
        );
        let busy = running_task(self, entry, &run.request);
        let is_preparing = entry.phase == Phase::Preparing;
        if is_preparing && !entry.live {
            all.extend(incomplete_pool(self).map(|pool| {
                let cause = format!("waiting until pool {pool} has three copies of all data");
                Obstacle::unlimited("copies", cause)
            }));
        }
        if !entry.live {
            all.extend(self.pending_writes(host.id).map(|problem| {
                Obstacle::unlimited("writes", format!("waiting, because {problem}"))
            }));
        }
        if entry.live || !run.evacuates {
            all.extend(busy);
        } else if !is_preparing {
            all.extend(remaining_vms(self, host, &run.request));
            all.extend(busy);
        } else if host.maintenance.is_none() {
            all.extend(busy.map(|it| Obstacle { error: None, ..it }));
            all.extend(blocked_vms(self, host, &run.request));
        }
        all
    }
}

/// The replicated pool, if it is missing copies.
pub(super) fn incomplete_pool(state: &State) -> Option<&Name> {
    let (pool, _) = state.replicated_pool()?;
    let status = state.replication_view(pool)?;
    let is_complete = match status.health {
        ReplicationHealth::Healthy | ReplicationHealth::Rebalancing => true,
        // A full pool can be degraded as well.
        ReplicationHealth::Full => status.failures_tolerated > 0,
        _ => false,
    };
    (!is_complete).then_some(&pool.name)
}

/// A task that the restart would interrupt.
fn running_task(
    state: &State,
    host: &ClusterUpdateHost,
    request: &ClusterUpdateStart,
) -> Option<Obstacle> {
    let is_transfer = |task: &&Task| {
        // The subject of a volume in a pool has no host, so every such move counts.
        let is_here = task
            .subject
            .as_ref()
            .and_then(|it| it.host)
            .is_none_or(|it| it == host.id);
        let arrives = state
            .vm(VmId(task.object))
            .is_some_and(|vm| vm.host == host.id || vm.migrations.destination() == Some(host.id));
        matches!(task.kind, TaskKind::VmMigrate | TaskKind::VolumeMove) && (is_here || arrives)
    };
    let mut running = state
        .tasks()
        .filter(|it| host.live && it.phase == TaskPhase::Running);
    let task = match state.backup_jobs().find(|job| job.host == host.id) {
        Some(job) => state.task(job.task)?,
        None => running.find(is_transfer)?,
    };
    let what = format!("task {} ({})", task.id, task.kind.title());
    let verb = if host.live { "updated" } else { "rebooted" };
    let error = Refused::new(
        ErrorCode::Timeout,
        format!(
            "host {} was not {verb} because {what} has not finished",
            host.name
        ),
        "wait for the task or cancel it, then start the update again",
    );
    let seconds = request
        .backup_timeout_seconds
        .unwrap_or(TIMEOUT_SECONDS_DEFAULT);
    let cause = format!("waiting up to {seconds} s for {what}");
    Some(Obstacle::unlimited("task", cause).limit(seconds, Some(error)))
}

/// Stops the update before any VM is moved if the host cannot be evacuated completely.
fn blocked_vms(state: &State, host: &HostRecord, request: &ClusterUpdateStart) -> Option<Obstacle> {
    let seconds = request
        .evacuation_timeout_seconds
        .unwrap_or(SETTLE_SECONDS)
        .min(SETTLE_SECONDS);
    let vms = match state.clone().into_evacuation_plan(host.id) {
        Ok(plan) => plan.vms.into_iter(),
        Err(refused) => return Some(Obstacle::refusal(seconds, refused)),
    };
    let blocked = vms.filter(|vm| vm.method == EvacuationMethod::Blocked);
    let reasons = blocked.filter_map(|vm| Some(format!("{}: {}", vm.name, vm.blocker?.message)));
    let reasons: Vec<String> = reasons.collect();
    (!reasons.is_empty() && !request.restart_vms).then(|| unmovable(host, &reasons, seconds))
}

fn remaining_vms(
    state: &State,
    host: &HostRecord,
    request: &ClusterUpdateStart,
) -> Option<Obstacle> {
    let Some(mode) = hosts::maintenance_view(state, host) else {
        let message = format!("host {} was taken out of maintenance mode", host.name);
        return Some(Obstacle::refusal(
            0,
            Refused::wrong_phase(message, "start the update again"),
        ));
    };
    let vms = mode.staying;
    if vms.is_empty() {
        return None;
    }
    let has = |code: FaultCode| vms.iter().any(|vm| vm.condition.code == code);
    if has(FaultCode::LeavingHost) {
        return Some(Obstacle::unlimited(
            "moving",
            format!("evacuating, {} remaining", vms.len()),
        ));
    }
    let seconds = match has(FaultCode::WaitsToLeave) {
        true => request
            .evacuation_timeout_seconds
            .unwrap_or(TIMEOUT_SECONDS_DEFAULT),
        false => 0,
    };
    let reasons = vms
        .iter()
        .map(|vm| format!("{}: {}", vm.name, vm.condition.cause));
    let mut obstacle = unmovable(host, &Vec::from_iter(reasons), seconds);
    if request.restart_vms {
        obstacle.error = None;
    }
    Some(obstacle)
}

fn unmovable(host: &HostRecord, reasons: &[String], seconds: u32) -> Obstacle {
    let (count, first) = (reasons.len(), reasons[..reasons.len().min(10)].join("; "));
    let error = Refused::in_use(
        format!(
            "host {} was not rebooted because {count} VM(s) cannot be moved: {first}",
            host.name
        ),
        "stop them, or use --restart-vms to restart them with their host",
    );
    let cause = format!("waiting up to {seconds} s for {count} VM(s) that cannot be moved now");
    Obstacle::unlimited("unmovable", cause).limit(seconds, Some(error))
}
