//! Starts, stops, reboots, suspends and deletes a VM at a user's request.

use api::ids::{TaskId, VmId};
use api::tasks::TaskKind;
use api::units::Millis;
use api::vms::{Disk, VmIntent, VmPhase};

use super::nic_settings;
use crate::records::vms::StopMode;
use crate::records::{Feature, Outcome, Refused, State, VmRecord};
use crate::rules::conflicts::Operation;
use crate::rules::resource_pools::admission::{self, Failover};
use crate::rules::vms::{firmware, hardware, pci_slots, queues};
use crate::rules::{backing, can, cpu, numa, reserve};
use crate::transitions::Step;

/// How long a guest has to shut down. Less than the 300 seconds for which clients wait for a task.
const SHUTDOWN_TIMEOUT_MS: u64 = 240_000;

/// A copy of a VM's record to change, brought up to the cluster's level.
pub(crate) fn get(step: &Step<'_>, id: VmId) -> Result<VmRecord, Refused> {
    let vm = step.state.vm(id).cloned();
    let mut vm = vm.ok_or_else(|| Refused::not_found("VM", id))?;
    nic_settings::repair(step.state, &mut vm);
    pci_slots::maintain(step.state, &mut vm);
    Ok(vm)
}

pub(crate) fn start_on_request(
    step: &mut Step<'_>,
    id: VmId,
    task: TaskId,
    from_reserve: bool,
) -> Result<Outcome, Refused> {
    if let Some(vm) = step
        .state
        .vm(id)
        .filter(|_| step.state.has(Feature::PowerRequests))
    {
        can::start_on_request(step.state, vm)?;
    }
    start(step, id, task, from_reserve)
}

/// Wanted up, under a new generation; `from_reserve` also from the memory that is kept free for the loss of a host.
pub(crate) fn start(
    step: &mut Step<'_>,
    id: VmId,
    task: TaskId,
    from_reserve: bool,
) -> Result<Outcome, Refused> {
    let mut vm = get(step, id)?;
    vm.host = can::start_host(step.state, &vm)?;
    if !from_reserve && !vm.awaits_its_turn() {
        reserve::keeps(step.state, &vm)?;
        admission::check_reservations(step.state, &vm, Failover::Keep)?;
    }
    step.task_begin(task, TaskKind::VmStart, id.0)?;
    vm.tasks.push(task);
    if vm.awaits_its_turn() {
        vm.turn = None;
    } else {
        vm.crashes = 0;
        vm.failover = None;
        launch(step.state, &mut vm);
    }
    step.put_vm(vm);
    Ok(Outcome::task(id.0, task))
}

/// Another run: a new generation, so that reports of earlier ones are void.
pub(crate) fn launch(state: &State, vm: &mut VmRecord) {
    vm.tools.rebooted = vm.vmware_tools && vm.is_up();
    vm.frozen_since = None;
    vm.intent = VmIntent::Running;
    vm.phase = VmPhase::Starting;
    // A guest whose agent was silent all the time has none any more.
    vm.agent = vm.agent.filter(|run| *run == vm.generation);
    vm.generation = vm.next_generation();
    vm.stop = None;
    vm.restart_after_stop = false;
    vm.condition = None;
    vm.turn = None;
    // Where none can come, what it has is all. One that goes on stays what it was made as.
    if vm.on_disk.is_none() {
        detach_own_backups(state, vm);
        hardware::apply_next_machine(vm);
        vm.vacated_targets.clear();
        vm.memory_least = vm.memory_max.map(|_| vm.memory);
        vm.mirrored = backing::mirrored(state, vm);
        vm.cpu_profile = cpu::at_boot(state, vm);
        let is_supported = state.host(vm.host).is_some_and(|it| it.supports_tools());
        vm.tools.waived = vm.vmware_tools && !is_supported;
        vm.tools.lacks_counters =
            is_supported && vm.machine_type() < api::vms::MachineType::Q35Lqx4;
        vm.default_queues = queues::at_boot(vm);
    }
    vm.memory_held = None;
    let host = vm.host;
    numa::assign(state, vm, host);
    pci_slots::maintain(state, vm);
}

/// A guest that boots with a copy of its own disk can take the copy for its root file system.
fn detach_own_backups(state: &State, vm: &mut VmRecord) {
    let is_own = |disk: &Disk| {
        let attachment = state.backups.attachments.get(&disk.volume);
        disk.read_only && attachment.is_some_and(|it| it.is_own && it.vm == vm.id)
    };
    let kept = Vec::from_iter(vm.disks.iter().filter(|it| !is_own(it)).cloned());
    if kept.len() < vm.disks.len() {
        let old = std::mem::replace(&mut vm.disks, kept);
        firmware::renumber_boot_disks(state, vm, &old);
    }
}

/// Wanted down, in the guest's own time until the deadline.
pub(crate) fn stop(
    step: &mut Step<'_>,
    id: VmId,
    task: TaskId,
    deadline: Millis,
) -> Result<Outcome, Refused> {
    stop_by(step, id, task, graceful(step, deadline))
}

/// Asks the guest to shut down or reboot. The task fails if the guest takes too long.
pub(crate) fn shut_down(
    step: &mut Step<'_>,
    id: VmId,
    task: TaskId,
    restart: bool,
) -> Result<Outcome, Refused> {
    let mode = StopMode::Request {
        timeout_ms: SHUTDOWN_TIMEOUT_MS,
        revision: step.revision,
    };
    match restart {
        true => reboot_by(step, id, task, mode),
        false => stop_by(step, id, task, mode),
    }
}

fn stop_by(
    step: &mut Step<'_>,
    id: VmId,
    task: TaskId,
    mode: StopMode,
) -> Result<Outcome, Refused> {
    let mut vm = get(step, id)?;
    can::stop(step.state, Operation::Stop, &vm)?;
    step.task_begin(task, TaskKind::VmStop, id.0)?;
    if !vm.is_up() {
        return Ok(mark_stopped(step, vm, task));
    }
    vm.tasks.push(task);
    bring_down(&mut vm, mode);
    step.put_vm(vm);
    Ok(Outcome::task(id.0, task))
}

/// Turns a deadline on the proposer's clock into a duration. The largest date means no limit.
pub(crate) fn graceful(step: &Step<'_>, deadline: Millis) -> StopMode {
    let timeout_ms = deadline.0.saturating_sub(step.at.0);
    match step.state.has(Feature::SteadyClock) && deadline.0 != u64::MAX {
        true => StopMode::Within {
            timeout_ms,
            revision: step.revision,
        },
        false => StopMode::Graceful { deadline },
    }
}

/// Wanted on disk.
pub(crate) fn suspend(step: &mut Step<'_>, id: VmId, task: TaskId) -> Result<Outcome, Refused> {
    let mut vm = get(step, id)?;
    can::save(step.state, &vm)?;
    step.task_begin(task, TaskKind::VmSuspend, id.0)?;
    vm.tasks.push(task);
    vm.phase = VmPhase::Suspending;
    step.put_vm(vm);
    Ok(Outcome::task(id.0, task))
}

/// Wanted down now.
pub(crate) fn kill(step: &mut Step<'_>, id: VmId, task: TaskId) -> Result<Outcome, Refused> {
    let mut vm = get(step, id)?;
    can::stop(step.state, Operation::Kill, &vm)?;
    step.task_begin(task, TaskKind::VmKill, id.0)?;
    if !vm.is_up() {
        return Ok(mark_stopped(step, vm, task));
    }
    vm.tasks.push(task);
    power_off(&mut vm);
    step.put_vm(vm);
    Ok(Outcome::task(id.0, task))
}

/// Ends a request to stop a VM that has no process, because it is suspended or has failed.
fn mark_stopped(step: &mut Step<'_>, mut vm: VmRecord, task: TaskId) -> Outcome {
    let outcome = Outcome::task(vm.id.0, task);
    power_off(&mut vm);
    (vm.phase, vm.condition) = (VmPhase::Stopped, None);
    step.put_vm(vm);
    step.task_succeeded(task);
    outcome
}

/// Kills the VM's process, or discards its saved state.
pub(crate) fn power_off(vm: &mut VmRecord) {
    if vm.phase == VmPhase::Suspended {
        // The host removes a state once its generation is over.
        vm.phase = VmPhase::Stopped;
        vm.on_disk = None;
        vm.generation += 1;
        vm.condition = None;
    } else if vm.is_up() {
        bring_down(vm, StopMode::Kill);
    }
}

pub(crate) fn bring_down(vm: &mut VmRecord, mode: StopMode) {
    vm.intent = VmIntent::Stopped;
    vm.phase = VmPhase::Stopping;
    vm.stop = Some(mode);
    vm.restart_after_stop = false;
}

/// Wanted down, then up.
pub(crate) fn reboot(
    step: &mut Step<'_>,
    id: VmId,
    task: TaskId,
    deadline: Millis,
) -> Result<Outcome, Refused> {
    reboot_by(step, id, task, graceful(step, deadline))
}

fn reboot_by(
    step: &mut Step<'_>,
    id: VmId,
    task: TaskId,
    mode: StopMode,
) -> Result<Outcome, Refused> {
    let mut vm = get(step, id)?;
    step.state.permits(Operation::Reboot, &vm)?;
    step.task_begin(task, TaskKind::VmReboot, id.0)?;
    vm.tasks.push(task);
    vm.phase = VmPhase::Stopping;
    vm.stop = Some(mode);
    vm.restart_after_stop = true;
    step.put_vm(vm);
    Ok(Outcome::task(id.0, task))
}

/// Wanted gone.
pub(crate) fn delete(step: &mut Step<'_>, id: VmId, task: TaskId) -> Result<Outcome, Refused> {
    let mut vm = get(step, id)?;
    can::delete(step.state, &vm)?;
    step.task_begin(task, TaskKind::VmDelete, id.0)?;
    vm.tasks.push(task);
    vm.phase = VmPhase::Deleting;
    vm.condition = None;
    step.put_vm(vm);
    Ok(Outcome::task(id.0, task))
}
