//! Stops or suspends the VMs in reverse restart order, and starts them again.

use std::collections::BTreeSet;

use api::FaultCode;
use api::ids::{TaskId, VmId};
use api::tasks::TaskKind;
use api::units::Millis;
use api::vms::{VmIntent, VmPhase};

use crate::records::cluster::Shutdown;
use crate::records::ups::PowerFailure;
use crate::records::vms::StopMode;
use crate::records::{Fault, Feature, Gather, HostRecord, Refused, State, VmRecord, VmReport};
use crate::rules::can;
use crate::transitions::Step;
use crate::transitions::vms::{life, migration, observed};

/// Records the VMs that should be running, and stops those that are next.
pub(super) fn stop(step: &mut Step<'_>, shutdown: &mut Shutdown) {
    let running = step.state.vms().filter(|vm| vm.intent == VmIntent::Running);
    shutdown.vms.extend(running.map(|vm| vm.id));
    let timeout_ms = u64::from(shutdown.guest_timeout_seconds(step.state)) * 1000;
    let mode = match shutdown.suspends(step.state) {
        true => StopMode::Request {
            timeout_ms,
            revision: step.revision,
        },
        false => life::graceful(step, Millis(step.at.0.saturating_add(timeout_ms))),
    };
    for id in next(step.state, shutdown.power_failure) {
        if let Ok(mut vm) = life::get(step, id) {
            life::bring_down(&mut vm, mode);
            step.put_vm(vm);
        }
    }
}

/// Suspends a guest that has ignored the shutdown. If that fails, [`stop`] asks the guest again.
pub(crate) fn observe(step: &mut Step<'_>, vm: VmId, report: &VmReport) {
    let state = &*step.state;
    let suspends = state
        .shutdown
        .as_ref()
        .is_some_and(|it| !it.is_waiting() && it.suspends(state));
    let Some(vm) = state
        .vm(vm)
        .filter(|it| suspends && it.phase == VmPhase::Running)
    else {
        return;
    };
    let saved = match report {
        VmReport::ShutdownIgnored { .. } => can::save(state, vm).map_err(|it| it.message),
        VmReport::NotSuspended(fault) => Err(fault.cause.clone()),
        _ => return,
    };
    let mut vm = vm.clone();
    match saved {
        Ok(()) => vm.phase = VmPhase::Suspending,
        Err(cause) => {
            let cause = format!("the guest did not shut down, and could not be suspended: {cause}");
            let next = "shut it down, power it off, or cancel the cluster shutdown";
            vm.condition =
                Some(Fault::new(FaultCode::BlocksShutdown, cause, next).condition(step.at));
        }
    }
    step.put_vm(vm);
}

/// Nothing would resume a VM whose suspension outlasts the shutdown.
pub(super) fn check_none_suspending(state: &State) -> Result<(), Refused> {
    let is_saved = |vm: &&VmRecord| {
        vm.phase == VmPhase::Suspending && state.host(vm.host).is_some_and(HostRecord::is_up)
    };
    let applies = state.has(Feature::ShutdownSuspends) && state.is_shutting_down();
    match state.vms().find(is_saved).filter(|_| applies) {
        Some(vm) => Err(Refused::wrong_phase(
            format!("VM `{}` is being suspended", vm.name),
            "cancel the shutdown when that has finished",
        )),
        None => Ok(()),
    }
}

pub(super) fn resume(step: &mut Step<'_>, id: VmId) -> Result<(), Refused> {
    step.state.not_shutting_down()?;
    if life::get(step, id)?.phase == VmPhase::Suspended {
        observed::start_again(step, vec![id]);
    }
    Ok(())
}

/// The VMs to stop now: of those that no running VM depends on, the ones with the lowest priority.
///
/// Two kinds do not wait. A starting VM is stopped by the command that launched it, whatever the
/// reason for the launch. A VM on an unreachable host is stopped so that it does not fail over.
///
/// In a power failure, a VM also waits until its cancelled migration or move has ended. Once the
/// time for the order has run out, none waits.
fn next(state: &State, failure: Option<PowerFailure>) -> Vec<VmId> {
    let is_reachable = |vm: &VmRecord| state.host(vm.host).is_some_and(HostRecord::is_up);
    let up: Vec<&VmRecord> = state.vms().filter(|vm| vm.is_up()).collect();
    let ordered: Vec<&VmRecord> = up.iter().copied().filter(|vm| is_reachable(vm)).collect();
    let needed: BTreeSet<&VmId> = ordered.iter().flat_map(|vm| &vm.start_after).gather();
    let free = ordered.iter().filter(|vm| !needed.contains(&vm.id));
    let lowest = free.map(|vm| vm.restart_priority).max();
    let is_next = |vm: &VmRecord| match failure.map(|it| it.ordered_ms) {
        Some(None) => true,
        Some(Some(_)) if is_moving(vm) => false,
        _ => !needed.contains(&vm.id) && Some(vm.restart_priority) == lowest,
    };
    let due = up.iter().filter(|vm| match vm.phase {
        // Stopping a VM that is resuming would discard its saved memory.
        VmPhase::Starting => vm.on_disk.is_none(),
        VmPhase::Running | VmPhase::Paused => !is_reachable(vm) || is_next(vm),
        _ => false,
    });
    due.map(|vm| vm.id).collect()
}

/// Starts each recorded VM on its own host, even if that has not returned. From there on, the
/// ordinary rules decide whether the VM fails over or waits.
pub(super) fn restart(step: &mut Step<'_>, shutdown: &Shutdown) {
    let mut stopped = Vec::new();
    for id in &shutdown.vms {
        let Ok(mut vm) = life::get(step, *id) else {
            continue;
        };
        let resumes = vm.phase == VmPhase::Suspended && step.state.has(Feature::ShutdownSuspends);
        match vm.phase {
            // Autostart passes over suspended VMs.
            _ if shutdown.request.leave_stopped && !(resumes && vm.autostart) => {}
            _ if vm.may_run_elsewhere() || is_moving(&vm) => {}
            VmPhase::Stopped => stopped.push(vm.id),
            VmPhase::Suspended if resumes => stopped.push(vm.id),
            VmPhase::Stopping if !is_stopped_by_user(step.state, &vm) => {
                (vm.intent, vm.restart_after_stop) = (VmIntent::Running, true);
                step.put_vm(vm);
            }
            _ => {}
        }
    }
    observed::start_again(step, stopped);
    for host in &shutdown.autostart {
        observed::autostart(step, *host);
    }
    // Autostart ends a cold migration of the same VM.
    migration::proceed(step);
}

fn is_moving(vm: &VmRecord) -> bool {
    vm.migrations.active.is_some() || vm.moving_volume.is_some()
}

fn is_stopped_by_user(state: &State, vm: &VmRecord) -> bool {
    let stops = |task: &TaskId| {
        let kind = state.task(*task).map(|task| task.kind);
        matches!(kind, Some(TaskKind::VmStop | TaskKind::VmKill))
    };
    vm.tasks.iter().any(stops)
}
