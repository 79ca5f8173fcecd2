//! Applies the reports of a VM's host to the VM's record and tasks.

use api::condition::Condition;
use api::events::{ChangeOp, Noun};
use api::failover::OnHang;
use api::ids::{HostId, VmId};
use api::names::Name;
use api::tasks::TaskKind;
use api::units::Millis;
use api::vms::{OnCrash, OnPanic, VmExit, VmIntent, VmPhase, Watchdog};
use api::{ApiError, ErrorCode, FaultCode};

use super::life::get;
use super::{apply, guestinfo, leaving, order, plug, removal, windows};
use crate::records::vms::{DroppedFrames, GuestCrash, StopMode, Want};
use crate::records::{Fault, Outcome, Problem, Reason, Refused, VmRecord, VmReport};
use crate::rules::conflicts::Operation;
use crate::rules::vms::{failover, hardware, pci_slots};
use crate::rules::{can, shutdown};
use crate::transitions::images::not_wanted_gone;
use crate::transitions::{Step, maintenance};

/// The most automatic restarts within [`CRASH_WINDOW`]. After that, the VM remains stopped.
pub const CRASHES_MAX: u32 = 5;
/// The time in which crashes are counted together.
pub const CRASH_WINDOW: Millis = Millis(10 * 60 * 1000);

/// Applies a report about one generation of a VM. An outdated report is ignored.
pub(crate) fn observed(
    step: &mut Step<'_>,
    id: VmId,
    generation: u64,
    report: &VmReport,
) -> Result<Outcome, Refused> {
    let mut vm = get(step, id)?;
    if generation > vm.generation {
        return Err(Refused::invalid(
            format!("VM `{}` never had generation {generation}", vm.name),
            "report the assigned generation",
        ));
    }
    let is_current = generation == vm.generation && vm.is_up() && vm.want() != Want::Nothing;
    if is_current && record(step, &mut vm, report) {
        step.put_vm(vm);
    }
    Ok(Outcome::object(id.0))
}

/// Applies a report to the record. Returns whether the record must be stored.
fn record(step: &mut Step<'_>, vm: &mut VmRecord, report: &VmReport) -> bool {
    let has_vcpus = matches!(vm.phase, VmPhase::Running | VmPhase::Paused);
    match report {
        VmReport::Running
        | VmReport::Paused
        | VmReport::Ended(_)
        | VmReport::LocksLost
        | VmReport::LaunchFailed(_)
        | VmReport::Waits(_)
        | VmReport::NotSuspended(_)
        | VmReport::ShutdownIgnored { .. } => return lifecycle(step, vm, report),
        VmReport::Panicked
        | VmReport::TpmFailed { .. }
        | VmReport::FolderFailed { .. }
        | VmReport::NoRoom
        | VmReport::DiskFails { .. }
        | VmReport::RoomFound
        | VmReport::GuestHangs
        | VmReport::GuestGoesOn => return health(step, vm, report),
        VmReport::GuestCrashed { .. }
        | VmReport::DeviceStopped { .. }
        | VmReport::DevicesRecovered => return incident(vm, report, step.at),
        VmReport::AgentAnswered if has_vcpus && vm.agent != Some(vm.generation) => {
            vm.agent = Some(vm.generation);
        }
        VmReport::Devices(devices) if has_vcpus => {
            pci_slots::observed(vm, devices);
        }
        VmReport::RtcOffset(seconds) => return hardware::rtc_observed(vm, *seconds),
        VmReport::Ejected { drive, image } => {
            let cdrom = vm.cdroms.get_mut(usize::from(*drive));
            // A user may have inserted another disc since.
            let Some(old) = cdrom.and_then(|it| it.image.take_if(|it| it == image)) else {
                return false;
            };
            vm.change_pending_medium((*drive).into(), Some(old), None);
        }
        VmReport::FramesDropped(drops) => {
            if (vm.dropped_frames.as_ref()).is_some_and(|it| it.drops == *drops) {
                return false;
            }
            let (drops, since) = (drops.clone(), step.at);
            vm.dropped_frames = Some(Box::new(DroppedFrames { drops, since }));
        }
        VmReport::FramesPass => vm.dropped_frames = None,
        VmReport::MayBeFrozen(may_be) if *may_be != vm.frozen_since.is_some() => {
            vm.frozen_since = may_be.then_some(step.at);
        }
        VmReport::WindowsNamed | VmReport::AnswerFileRemoved => {
            return windows::observed(vm, report).is_some();
        }
        VmReport::GuestinfoErased { version, keys } => return guestinfo::erase(vm, *version, keys),
        VmReport::Starting
        | VmReport::AgentAnswered
        | VmReport::Devices(_)
        | VmReport::MayBeFrozen(_) => return false,
    }
    true
}

/// Records the start, pause or exit of the process. Returns whether the report applies.
fn lifecycle(step: &mut Step<'_>, vm: &mut VmRecord, report: &VmReport) -> bool {
    match (vm.phase, report) {
        (VmPhase::Starting | VmPhase::Paused, VmReport::Running) => {
            vm.phase = VmPhase::Running;
            came_up(step, vm);
        }
        (VmPhase::Starting | VmPhase::Running, VmReport::Paused) => {
            vm.phase = VmPhase::Paused;
            came_up(step, vm);
        }
        // The VM's host is reachable again.
        (VmPhase::Running, VmReport::Running) | (VmPhase::Paused, VmReport::Paused)
            if vm.is_stranded() =>
        {
            vm.condition = None;
        }
        // The process was killed because the guest hung.
        (_, VmReport::Ended(VmExit::Stopped)) if vm.is_given_up() => {
            ended(step, vm, &VmExit::GuestHang);
        }
        (VmPhase::Running | VmPhase::Paused, VmReport::LocksLost) => {
            let is_fenced = step.state.is_fenced_off(vm);
            let fault = Fault {
                code: FaultCode::LocksLost,
                cause: if is_fenced { FENCED } else { LOCKS_EXPIRED }.to_owned(),
                next: Reason::HostFenced.hint().to_owned(),
                reason: Reason::HostFenced.stored(step.state).filter(|_| is_fenced),
            };
            vm.condition = Some(fault.condition(step.at));
            (vm.phase, vm.stop) = (VmPhase::Stopping, Some(StopMode::Kill));
            vm.restart_after_stop = true;
        }
        (VmPhase::Stopping, VmReport::Ended(_))
            if vm
                .condition
                .as_ref()
                .is_some_and(|it| it.code == FaultCode::LocksLost) =>
        {
            let was_fenced =
                vm.condition.as_ref().and_then(Problem::reason) == Some(Reason::HostFenced);
            let message = if was_fenced { FENCED } else { LOCKS_EXPIRED }.to_owned();
            ended(step, vm, &VmExit::VmmError { message });
        }
        (_, VmReport::Ended(exit)) => ended(step, vm, exit),
        (VmPhase::Starting, VmReport::LaunchFailed(fault)) => failed(step, vm, fault),
        (VmPhase::Starting, VmReport::Waits(fault)) => {
            let new = fault.condition(step.at);
            let old = vm.condition.as_ref();
            if old.is_some_and(|old| (&old.code, &old.cause) == (&new.code, &new.cause)) {
                return false;
            }
            vm.condition = Some(new);
        }
        (VmPhase::Suspending, VmReport::NotSuspended(fault)) => {
            vm.phase = VmPhase::Running;
            not_suspended(step, vm, fault.error());
            leaving::not_saved(step, vm, &fault.cause);
        }
        (VmPhase::Stopping, VmReport::LaunchFailed(_)) => came_down(step, vm),
        (_, VmReport::ShutdownIgnored { revision }) => match vm.stop {
            Some(StopMode::Request {
                timeout_ms,
                revision: asked,
            }) if asked == *revision && vm.phase == VmPhase::Stopping => {
                keeps_running(step, vm, timeout_ms / 1000);
            }
            _ => return false,
        },
        _ => return false,
    }
    true
}

/// Sets or clears the condition of a running VM. Returns whether the report applies.
fn health(step: &Step<'_>, vm: &mut VmRecord, report: &VmReport) -> bool {
    match (vm.phase, report) {
        (VmPhase::Running | VmPhase::Paused, VmReport::Panicked) => {
            vm.condition =
                Some(panicked("check the console, then restart the VM").condition(step.at));
        }
        (VmPhase::Running | VmPhase::Paused, VmReport::TpmFailed { cause })
            if vm.accepts_failures() =>
        {
            let fault = Fault::new(
                FaultCode::TpmFailed,
                format!("the virtual TPM failed: {cause}"),
                "restart the VM; the TPM's state is preserved",
            );
            vm.condition = Some(fault.condition(step.at));
        }
        (VmPhase::Running | VmPhase::Paused, VmReport::FolderFailed { cause })
            if vm.accepts_failures() =>
        {
            let fault = Fault::new(
                FaultCode::FolderFailed,
                format!("a shared folder failed: {cause}"),
                "restart the VM; the folder's contents are preserved",
            );
            vm.condition = Some(fault.condition(step.at));
        }
        (VmPhase::Running | VmPhase::Paused, VmReport::NoRoom) if vm.accepts_failures() => {
            let fault = Fault::new(
                FaultCode::NoRoom,
                "VM paused: its host or storage pool is out of space",
                "free up space; the VM resumes within seconds and no data is lost",
            );
            vm.condition = Some(fault.condition(step.at));
        }
        (VmPhase::Running | VmPhase::Paused, VmReport::DiskFails { cause })
            if vm.accepts_failures() =>
        {
            let next = match step.state.has_complete_disks(vm) {
                Ok(()) => {
                    "repair the storage and the VM resumes automatically, or power off the VM"
                }
                Err(_) => {
                    "check the conditions of the VM's volumes, which are still being copied; the VM \
                     resumes automatically once their source answers"
                }
            };
            let fault = Fault::new(
                FaultCode::DiskFails,
                format!("VM paused after a disk I/O error: {cause}"),
                next,
            );
            vm.condition = Some(fault.condition(step.at));
        }
        (_, VmReport::RoomFound) if vm.waits_for_disk() => vm.condition = None,
        (VmPhase::Running, VmReport::GuestHangs) if !vm.hangs() && !vm.has_panicked() => {
            vm.condition = Some(hung(vm.on_hang).condition(step.at));
        }
        (_, VmReport::GuestGoesOn) if vm.hangs() => vm.condition = None,
        _ => return false,
    }
    true
}

/// Withdraws a shutdown that the guest has ignored.
fn keeps_running(step: &mut Step<'_>, vm: &mut VmRecord, seconds: u64) {
    (vm.phase, vm.intent) = (VmPhase::Running, VmIntent::Running);
    (vm.stop, vm.restart_after_stop) = (None, false);
    let name = &vm.name;
    let message = format!("VM `{name}` did not shut down within {seconds} s, and keeps running");
    let error = ApiError::from(Reason::ShutdownIgnored.refusal(step.state, message));
    settle(step, vm, |kind| {
        matches!(kind, TaskKind::VmStop | TaskKind::VmReboot).then(|| Err(error.clone()))
    });
    // The request may have come while the VM was starting.
    came_up(step, vm);
}

/// Records a crash or the state of the devices. Returns whether the record has changed.
fn incident(vm: &mut VmRecord, report: &VmReport, at: Millis) -> bool {
    let code = vm.condition.as_ref().map(|it| &it.code);
    let fault = match report {
        _ if !vm.accepts_incidents() => return false,
        VmReport::GuestCrashed { cause } if !vm.knows_crash(cause) => {
            let (generation, cause) = (vm.generation, cause.clone());
            let text = format!("blue screen or kdump, with {cause}");
            let is_shown = vm.accepts_failures();
            vm.last_crash = Some(Box::new(GuestCrash {
                generation,
                at,
                cause,
            }));
            if !is_shown {
                return true;
            }
            let next = "let the guest finish its dump; reset the VM if it does not restart";
            Some(Fault::new(FaultCode::GuestCrashed, text, next))
        }
        VmReport::DeviceStopped { cause } if code.is_none() => Some(Fault::new(
            FaultCode::DeviceStopped,
            format!("a virtual device has stopped: {cause}"),
            "reset the device in the guest or restart the VM, and save `lqx vm report`",
        )),
        VmReport::DevicesRecovered if code == Some(&FaultCode::DeviceStopped) => None,
        _ => return false,
    };
    vm.condition = fault.map(|it| it.condition(at));
    true
}

const LOCKS_EXPIRED: &str = "the disk locks expired while the NFS server was unreachable";

const FENCED: &str = "the VM's host was fenced from a shared-LUN pool";

const HANGS: &str = "the guest is unresponsive: no agent response, disk activity or network activity for one minute";

fn hung(then: OnHang) -> Fault {
    let next = match then {
        OnHang::Stay => {
            "check the console, then restart the VM; this condition clears if the guest recovers"
        }
        OnHang::Restart => "the VM restarts automatically",
    };
    Fault::new(FaultCode::GuestHangs, HANGS, next)
}

fn panicked(next: &str) -> Fault {
    Fault::new(
        FaultCode::GuestPanicked,
        "the guest's kernel has panicked",
        next,
    )
}

/// Fails the VM's suspend tasks.
fn not_suspended(step: &mut Step<'_>, vm: &mut VmRecord, error: ApiError) {
    settle(step, vm, |kind| {
        (kind == TaskKind::VmSuspend).then(|| Err(error.clone()))
    });
}

/// Fails the suspend tasks of a VM that stopped before its state was saved.
pub(super) fn not_suspended_by_its_end(step: &mut Step<'_>, vm: &mut VmRecord) {
    let error = ApiError::new(
        ErrorCode::WrongPhase,
        format!("VM `{}` stopped before it could be suspended", vm.name),
        "check the VM's `last_exit`",
    );
    not_suspended(step, vm, error);
}

/// Completes the start of a VM, which consumes its saved state.
fn came_up(step: &mut Step<'_>, vm: &mut VmRecord) {
    vm.condition = None;
    vm.on_disk = None;
    if let Some(failover) = &mut vm.failover {
        failover.up_at.get_or_insert(step.at);
    }
    settle(step, vm, |kind| match kind {
        TaskKind::VmStart | TaskKind::VmReboot => Some(Ok(())),
        _ => None,
    });
}

/// Handles the exit of the VM's process, according to its phase and policies.
pub(super) fn ended(step: &mut Step<'_>, vm: &mut VmRecord, exit: &VmExit) {
    vm.last_exit = Some(exit.clone());
    plug::settle(step, vm);
    if vm.phase == VmPhase::Stopping {
        return came_down(step, vm);
    }
    if *exit == VmExit::Suspended {
        return suspended(step, vm);
    }
    not_suspended_by_its_end(step, vm);
    if vm.on_disk.is_some() {
        match exit {
            // If the guest has already run, the next start detects that the saved state is invalid.
            VmExit::ProcessDied { .. } | VmExit::VmmError { .. } => {
                let cause = format!("the VMM process exited: {exit:?}");
                return not_resumed(step, vm, cause);
            }
            VmExit::HostDown => {}
            _ => vm.on_disk = None,
        }
    }
    match exit {
        VmExit::GuestPowerOff | VmExit::Stopped | VmExit::Suspended => came_down(step, vm),
        VmExit::GuestReset => {
            apply::pending::apply(step, vm);
            leaving::launch_again(step, vm);
        }
        VmExit::HostDown => back_up(step, vm),
        VmExit::GuestPanic
        | VmExit::Watchdog
        | VmExit::GuestHang
        | VmExit::TripleFault
        | VmExit::ProcessDied { .. }
        | VmExit::VmmError { .. } => {
            crashed(step, vm, exit);
        }
    }
}

/// Completes a suspend: the state is saved and the process has exited.
fn suspended(step: &mut Step<'_>, vm: &mut VmRecord) {
    vm.phase = VmPhase::Suspended;
    vm.intent = VmIntent::Stopped;
    vm.on_disk = Some(vm.generation);
    vm.memory_held = None;
    vm.condition = None;
    let name = vm.name.clone();
    settle(step, vm, |kind| match kind {
        TaskKind::VmSuspend => Some(Ok(())),
        TaskKind::VmStart | TaskKind::VmReboot => Some(Err(went_down(&name))),
        _ => None,
    });
    if vm.leaving.is_some() {
        leaving::saved(step, vm);
    }
}

/// Handles a failed resume. The saved state remains valid.
fn not_resumed(step: &mut Step<'_>, vm: &mut VmRecord, cause: String) {
    if leaving::turned_back(step, vm, &cause) {
        return;
    }
    let fault = Fault::new(
        FaultCode::NotResumed,
        cause,
        "fix the cause and start the VM again, or power it off to discard the saved state",
    );
    vm.phase = VmPhase::Suspended;
    vm.intent = VmIntent::Stopped;
    vm.condition = Some(fault.condition(step.at));
    settle(step, vm, |kind| match kind {
        TaskKind::VmStart | TaskKind::VmReboot => Some(Err(fault.error())),
        _ => None,
    });
}

fn went_down(name: &Name) -> ApiError {
    ApiError::new(
        ErrorCode::WrongPhase,
        format!("VM `{name}` stopped before the task finished"),
        "start the VM again",
    )
}

/// Completes an orderly stop, or starts the VM again for a reboot.
fn came_down(step: &mut Step<'_>, vm: &mut VmRecord) {
    plug::settle(step, vm);
    if vm.restart_after_stop {
        apply::job::during_restart(step, vm);
        apply::pending::apply(step, vm);
        return leaving::launch_again(step, vm);
    }
    vm.phase = VmPhase::Stopped;
    vm.intent = VmIntent::Stopped;
    vm.stop = None;
    vm.on_disk = None;
    vm.condition = None;
    let name = vm.name.clone();
    settle(step, vm, |kind| match kind {
        TaskKind::VmStop | TaskKind::VmKill => Some(Ok(())),
        TaskKind::VmStart | TaskKind::VmReboot | TaskKind::VmSuspend => Some(Err(went_down(&name))),
        _ => None,
    });
}

fn crashed(step: &mut Step<'_>, vm: &mut VmRecord, exit: &VmExit) {
    let (code, cause) = match exit {
        VmExit::GuestPanic => match vm.current_crash() {
            Some(it) => (
                FaultCode::GuestPanicked,
                format!("the guest has crashed: {}", it.cause),
            ),
            None => (
                FaultCode::GuestPanicked,
                "the guest's kernel has panicked".to_owned(),
            ),
        },
        VmExit::Watchdog => (
            FaultCode::GuestWatchdog,
            "the guest's watchdog timer expired".to_owned(),
        ),
        VmExit::GuestHang => (FaultCode::GuestHangs, HANGS.to_owned()),
        VmExit::TripleFault => (
            FaultCode::GuestTripleFault,
            "the guest's CPU shut down (triple fault)".to_owned(),
        ),
        VmExit::ProcessDied { status } => (
            FaultCode::ProcessDied,
            format!("the VM's process died: {status}"),
        ),
        VmExit::VmmError { message } => (
            FaultCode::VmmError,
            format!("the VMM reported an error: {message}"),
        ),
        other => (FaultCode::Ended, format!("the VM stopped: {other:?}")),
    };
    let fault = |next: &str| Fault::new(code.clone(), cause.clone(), next);
    let restarts = match exit {
        VmExit::GuestPanic => vm.on_panic == OnPanic::Restart,
        VmExit::Watchdog => vm.watchdog == Watchdog::Restart,
        VmExit::GuestHang => vm.on_hang == OnHang::Restart,
        _ => vm.on_crash == OnCrash::Restart,
    };
    if !restarts {
        return failed(
            step,
            vm,
            &fault("the VM remains stopped; check its console log, then start it"),
        );
    }
    let apart = step.state.waited_ms(vm.crashes_since, step.at) > CRASH_WINDOW.0;
    if vm.crashes == 0 || apart {
        vm.crashes = 0;
        vm.crashes_since = step.at;
    }
    vm.crashes += 1;
    if vm.crashes > CRASHES_MAX {
        return failed(
            step,
            vm,
            &fault(
                "the VM crashed too often to be restarted automatically; check its console log, then start it",
            ),
        );
    }
    leaving::launch_again(step, vm);
}

/// Records that the VM failed to start or has crashed.
pub(crate) fn failed(step: &mut Step<'_>, vm: &mut VmRecord, fault: &Fault) {
    if vm.on_disk.is_some() {
        return not_resumed(step, vm, fault.cause.clone());
    }
    vm.phase = VmPhase::Failed;
    vm.intent = VmIntent::Stopped;
    vm.stop = None;
    vm.restart_after_stop = false;
    vm.condition = Some(fault.condition(step.at));
    settle(step, vm, |kind| match kind {
        TaskKind::VmStop | TaskKind::VmKill => Some(Ok(())),
        TaskKind::VmStart | TaskKind::VmReboot => Some(Err(fault.error())),
        _ => None,
    });
}

/// Starts a VM after its host has booted, if the preconditions still hold.
fn back_up(step: &mut Step<'_>, vm: &mut VmRecord) {
    // Store the VM as stopped first, so that its own reservation does not count against it.
    vm.phase = VmPhase::Stopped;
    vm.intent = VmIntent::Stopped;
    vm.stop = None;
    vm.restart_after_stop = false;
    step.put_vm(vm.clone());
    // The host may have lost its support for VMware Tools in the reboot.
    vm.waive_tools();
    match can::start_in_time(step.state, vm) {
        Ok(()) => order::launch(step, vm),
        Err(refused) => {
            let fault = Fault {
                cause: format!(
                    "the VM could not start after its host rebooted: {}",
                    refused.message
                ),
                ..Fault::from(refused.clone())
            };
            failed(step, vm, &fault);
        }
    }
}

/// Starts the VMs of a host that has booted. Those that were running go first, so that autostart
/// cannot take their memory. Autostart waits for the end of maintenance.
pub(crate) fn host_booted(step: &mut Step<'_>, host: HostId) {
    let of_host = |vm: &&VmRecord| vm.host == host;
    let was_up: Vec<VmId> = step
        .state
        .vms()
        .filter(of_host)
        .filter(|vm| vm.is_up())
        .map(|vm| vm.id)
        .collect();
    // Mark all VMs as stopped before starting any.
    let mut wanted = Vec::new();
    for id in was_up {
        let Ok(mut vm) = get(step, id) else {
            continue;
        };
        vm.last_exit = Some(VmExit::HostDown);
        if vm.intent == VmIntent::Running {
            wanted.push(id);
        }
        if vm.intent == VmIntent::Stopped {
            came_down(step, &mut vm);
        } else {
            plug::settle(step, &mut vm);
            let error = went_down(&vm.name);
            not_suspended(step, &mut vm, error);
            vm.phase = VmPhase::Stopped;
            vm.intent = VmIntent::Stopped;
            vm.stop = None;
            vm.restart_after_stop = false;
            vm.condition = Some(Condition {
                code: FaultCode::HostDown,
                cause: "the host went down while the VM was running".to_owned(),
                since: step.at,
                next: "the VM restarts automatically".to_owned(),
                reason: None,
            });
        }
        step.put_vm(vm);
    }
    start_again(step, wanted);
    if !maintenance::defers_autostart(step, host) {
        autostart(step, host);
    }
}

/// Starts the VMs of a host that have autostart enabled.
pub(crate) fn autostart(step: &mut Step<'_>, host: HostId) {
    if shutdown::defers_autostart(step.state, host) {
        return;
    }
    let down = |vm: &&VmRecord| matches!(vm.phase, VmPhase::Stopped | VmPhase::Failed);
    // A clone may still be copied.
    let is_made = |vm: &&VmRecord| {
        let mut volumes = vm
            .disks
            .iter()
            .filter_map(|disk| step.state.volume(disk.volume));
        volumes.all(|volume| volume.original.is_none())
    };
    let its = step
        .state
        .vms()
        .filter(|vm| vm.host == host && vm.autostart && !vm.may_run_elsewhere());
    let its = its.filter(down).filter(is_made);
    let its = its.filter(|vm| step.state.permits(Operation::Run, &vm.id).is_ok());
    let its = its.map(|vm| vm.id).collect();
    start_again(step, its);
}

/// Starts the VMs in their restart order.
pub(crate) fn start_again(step: &mut Step<'_>, vms: Vec<VmId>) {
    for id in failover::in_restart_order(step.state, vms) {
        if let Ok(mut vm) = get(step, id) {
            back_up(step, &mut vm);
            step.put_vm(vm);
        }
    }
}

/// Removes the record of a VM whose host has cleaned up after it.
pub(crate) fn removed(step: &mut Step<'_>, id: VmId) -> Result<Outcome, Refused> {
    let vm = get(step, id)?;
    if vm.want() != Want::Gone {
        return Err(not_wanted_gone("VM", &vm.name));
    }
    for task in &vm.tasks {
        step.task_settles(*task, vm.disks.iter().map(|it| it.volume.0).collect());
    }
    step.remove_vm(id);
    removal::discard_volumes(step, &vm);
    step.changed(Noun::Vm, id.0, ChangeOp::Deleted);
    Ok(Outcome::object(id.0))
}

/// Ends the VM's tasks for which `judge` returns a result.
fn settle(
    step: &mut Step<'_>,
    vm: &mut VmRecord,
    judge: impl Fn(TaskKind) -> Option<Result<(), ApiError>>,
) {
    let tasks = std::mem::take(&mut vm.tasks);
    for id in tasks {
        let Some(kind) = step.state.task(id).map(|task| task.kind) else {
            continue;
        };
        match judge(kind) {
            None => vm.tasks.push(id),
            Some(Ok(())) => step.task_succeeded(id),
            Some(Err(error)) => step.task_failed(id, error),
        }
    }
}
