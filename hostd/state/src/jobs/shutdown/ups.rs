//! Keeps the list of UPS devices, and begins and ends a shutdown when the leader reports on them.

use api::ids::{HostId, TaskId, VmId};
use api::names::Name;
use api::shutdown::{GUEST_TIMEOUT_SECONDS_MAX, ShutdownPhase, ShutdownRequest};
use api::tasks::{Task, TaskKind, TaskPhase};
use api::units::Millis;
use api::ups::{UPS_MAX, UpsPolicy, UpsSpec};
use serde::{Deserialize, Serialize};

use crate::jobs::tasks;
use crate::records::cluster::Shutdown;
use crate::records::ups::PowerFailure;
use crate::records::vms::StopMode;
use crate::records::{Outcome, Refused, State, VmRecord};
use crate::transitions::Step;
use crate::transitions::vms::life;

/// The runtime that is set aside for releasing storage and powering off.
const HOSTS_SECONDS: u32 = 60;
/// The VMs stop in order for at least this long, however little runtime is left.
const ORDERED_SECONDS_MIN: u32 = 30;

/// A change of the UPS settings, or the leader's report of the power supply.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
#[allow(missing_docs)] // The variants' descriptions cover their fields.
pub enum UpsChange {
    /// Watches another UPS.
    Add { spec: UpsSpec },
    /// Stops watching a UPS.
    Remove { name: Name },
    /// Replaces the policy. A shutdown in progress keeps its timeout.
    Policy { policy: UpsPolicy },
    /// Every UPS is running out, in about this time. Never refused.
    PowerFailed { runtime_seconds: u32 },
    /// A UPS has mains power again. Never refused.
    PowerReturned,
    /// A host has not gone down, so the start of the VMs need not wait for its next boot.
    StayedOn { host: HostId, boot_id: String },
}

pub(crate) fn apply(step: &mut Step<'_>, change: &UpsChange) -> Result<Outcome, Refused> {
    let devices = &mut step.state.ups.devices;
    match change {
        UpsChange::Add { spec } => {
            let Err(index) = devices.binary_search_by(|it| it.name.cmp(&spec.name)) else {
                return Err(Refused::exists("UPS", &spec.name));
            };
            let plain = |it: &UpsSpec| it.address.trim_end_matches(":3493").to_ascii_lowercase();
            if let Some(same) = devices.iter().find(|it| plain(it) == plain(spec)) {
                let message = format!("UPS `{}` already has this address", same.name);
                return Err(Refused::in_use(message, "add each UPS only once"));
            }
            if devices.len() >= UPS_MAX {
                let message = format!("a cluster can watch at most {UPS_MAX} UPS devices");
                return Err(Refused::exhausted(message, "remove one first"));
            }
            devices.insert(index, spec.clone());
        }
        UpsChange::Remove { name } => {
            let index = devices.iter().position(|it| it.name == *name);
            devices.remove(index.ok_or_else(|| Refused::not_found("UPS", name))?);
            if devices.is_empty() {
                power_returned(step.state);
            }
        }
        UpsChange::Policy { policy } => {
            super::check_timeout(policy.guest_timeout_seconds)?;
            step.state.ups.policy = *policy;
        }
        // The last UPS may have been removed since the leader looked.
        UpsChange::PowerFailed { .. } if devices.is_empty() => {}
        UpsChange::PowerFailed { runtime_seconds } => power_failed(step, *runtime_seconds),
        UpsChange::PowerReturned => power_returned(step.state),
        UpsChange::StayedOn { host, boot_id } => {
            if step.state.awaits_reboot(*host, boot_id)
                && let Some(shutdown) = &mut step.state.shutdown
            {
                shutdown.boots.remove(host);
            }
        }
    }
    Ok(Outcome::default())
}

fn power_failed(step: &mut Step<'_>, runtime_seconds: u32) {
    if step.state.is_power_failing() || step.state.is_powering_off() {
        return;
    }
    let is_planned = step.state.is_shutting_down();
    let mut shutdown = Shutdown::new(step.state, step.at, ShutdownRequest::default());
    let mut timeout = GUEST_TIMEOUT_SECONDS_MAX;
    match step.state.shutdown.take() {
        Some(planned) if is_planned => {
            timeout = planned.guest_timeout_seconds(step.state);
            shutdown = planned;
        }
        // The VMs of the last shutdown still wait for their start.
        Some(last) => {
            shutdown.autostart = last.autostart;
            if !last.request.leave_stopped {
                shutdown.vms = last.vms;
            }
        }
        None => {}
    }
    let timeout = timeout.min(step.state.ups.policy.guest_timeout_seconds);
    let ordered = runtime_seconds.saturating_sub(timeout + HOSTS_SECONDS);
    // If power returns, a planned shutdown continues without a deadline.
    if !(is_planned && shutdown.is_patient(step.state)) {
        shutdown.request.guest_timeout_seconds = Some(timeout);
    }
    shutdown.request.skip_unreachable = true;
    shutdown.power_failure = Some(PowerFailure {
        is_planned,
        since: step.at,
        ordered_ms: Some(u64::from(ordered.max(ORDERED_SECONDS_MIN)) * 1000),
    });
    step.state.shutdown = Some(shutdown);
    step.note_power_failure();
    cancel_tasks(step);
    shorten_stops(step, u64::from(timeout) * 1000);
}

/// Cancels the long operations that can be repeated without loss. A restore is not among them,
/// because cancelling it deletes volumes.
fn cancel_tasks(step: &mut Step<'_>) {
    use TaskKind::{BackupCreate, BackupTargetPrune, BackupVerify, VmMigrate, VolumeMove};
    let is_cancelled = |task: &&Task| {
        let kinds = [
            BackupCreate,
            BackupTargetPrune,
            BackupVerify,
            VmMigrate,
            VolumeMove,
        ];
        task.phase == TaskPhase::Running && kinds.contains(&task.kind)
    };
    let running = step.state.tasks().filter(is_cancelled);
    for id in running.map(|it| it.id).collect::<Vec<TaskId>>() {
        // A refusal means that the operation is about to end by itself.
        let _ = tasks::cancel(step, id);
    }
}

/// Limits the time of the guests that are already shutting down.
fn shorten_stops(step: &mut Step<'_>, limit_ms: u64) {
    let is_slow = |vm: &&VmRecord| match vm.stop {
        Some(StopMode::Within { timeout_ms, .. }) => timeout_ms > limit_ms,
        Some(StopMode::Graceful { .. } | StopMode::Request { .. }) => true,
        Some(StopMode::Kill) | None => false,
    };
    let slow = step.state.vms().filter(is_slow);
    for id in slow.map(|vm| vm.id).collect::<Vec<VmId>>() {
        if let Ok(mut vm) = life::get(step, id) {
            let deadline = Millis(step.at.0.saturating_add(limit_ms));
            vm.stop = Some(life::graceful(step, deadline));
            step.put_vm(vm);
        }
    }
}

/// Hosts that are already powering off decide by themselves, and reboot instead.
fn power_returned(state: &mut State) {
    let Some(mut shutdown) = state.shutdown.take() else {
        return;
    };
    let failure =
        (shutdown.power_failure).take_if(|_| shutdown.phase != ShutdownPhase::PoweringOff);
    if failure.is_some_and(|it| !it.is_planned) {
        // If the batteries ran out first, the other hosts are still booting and must not fail over.
        let has_rebooted = shutdown.participants(state).any(|(_, rebooted)| rebooted);
        shutdown.phase = match has_rebooted {
            true => ShutdownPhase::Starting,
            false => ShutdownPhase::Idle,
        };
    }
    state.shutdown = Some(shutdown);
}
