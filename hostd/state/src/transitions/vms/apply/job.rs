//! Applies a configuration to a VM whose guest is running or saved.
//!
//! ```text
//!   HotPlug ──all steps done──► settings stored ──► task succeeded
//!      │ a step fails
//!      ├── restart allowed ──► Restart ──VM down: all stored──► Stored ──VM up──► task succeeded
//!      │                          └── refused by then: VM starts unchanged ──┐
//!      └── otherwise ──────────────────────────────────────────────────► RollBack ──► task failed
//! ```
//!
//! Each step is an ordinary hot-plug or reboot task, so it survives what those survive. Settings
//! that the guest cannot refuse are stored last, in one command.

use api::ids::{TaskId, VmId};
use api::tasks::{TaskKind, TaskPhase};
use api::units::Millis;
use api::vms::{VmPhase, VmUpdate};
use api::{ApiError, ErrorCode};

use super::caller::if_allowed;
use super::{Request, has_guest, mark_stopped, subtask};
use crate::records::vms::changes::{Caller, Job, Layout, LiveChanges, Stage, Target, VmChange};
use crate::records::{Feature, Problem, Reason, Refused, State, VmRecord};
use crate::rules::resource_pools::admission::{self, Failover};
use crate::rules::{can, reserve};
use crate::transitions::vms::{life, plug, spec};
use crate::transitions::{Step, sdn};

/// Below [`Feature::GuestShutdowns`], the time after which a guest is powered off.
const SHUTDOWN_TIMEOUT_MS: u64 = 60_000;

/// The result of a job that has ended.
type Ended = Option<Result<(), ApiError>>;

impl Job {
    pub(super) fn new(
        step: &Step<'_>,
        request: &Request,
        (before, after): (&VmRecord, &VmRecord),
        target: Target,
        live: LiveChanges,
    ) -> Self {
        let mut desired = Layout::of(after);
        desired.slot_numbers.clone_from(&target.update.slot_numbers);
        Self {
            task: request.task,
            caller: Caller::of(step),
            allow_restart: request.spec.allow_restart,
            target,
            live,
            original: Layout::of(before),
            desired,
            size: (
                before.vcpus.max(after.vcpus),
                before.memory.max(after.memory),
            ),
            stage: Stage::HotPlug,
            done: 0,
            awaited: None,
            subtasks: 0,
        }
    }

    /// Makes the live changes as if the host confirmed each one. Only for a trial.
    pub(super) fn rehearse(&self, step: &mut Step<'_>, id: VmId) -> Result<(), Refused> {
        let generation = life::get(step, id)?.generation;
        for (number, hot_plug) in (1..).zip(&self.live.hot_plugs) {
            let task = subtask(self.task, number);
            self.desired.hot_plug(step, id, task, &hot_plug.change)?;
            plug::plugged(step, id, generation, task, None)?;
        }
        self.store_live_settings(step, id)
    }

    pub(super) fn store(self, step: &mut Step<'_>, id: VmId) {
        if let Some(mut vm) = step.state.vm(id).cloned() {
            if !vm.tasks.contains(&self.task) {
                vm.tasks.push(self.task);
            }
            vm.applying = Some(Box::new(self));
            step.put_vm(vm);
        }
    }

    /// May fail after changing the state.
    fn store_live_settings(&self, step: &mut Step<'_>, id: VmId) -> Result<(), Refused> {
        if !self.live.hot_plugs.is_empty() {
            self.desired.arrange(step, id);
        }
        if self.live.settings != VmUpdate::default() {
            spec::update(step, id, &self.live.settings, &[])?;
        }
        for (drive, medium) in &self.live.media {
            spec::medium(step, id, *drive, medium)?;
        }
        // These security settings lack a former static address, which the running guest must keep.
        if step.state.has(Feature::Addresses) {
            self.target.configure_seed(step, id)?;
        }
        for (mac, security) in &self.live.security {
            sdn::ports::set_security(step, id, mac, security)?;
        }
        self.target.configure_seed(step, id)?;
        self.target.store_pending(step, id)
    }

    /// Takes the result of the last step, and begins the next one.
    fn advance(&mut self, step: &mut Step<'_>, id: VmId) -> Ended {
        let is_stopped = !has_guest(step.state.vm(id)?);
        let ended = self.awaited.take();
        let last = ended.and_then(|task| step.state.task(task));
        let was_reboot = last.is_some_and(|task| task.kind == TaskKind::VmReboot);
        let failure = last.and_then(|task| match &task.phase {
            TaskPhase::Failed { error } => Some(error.clone()),
            TaskPhase::Running | TaskPhase::Succeeded => None,
        });
        let is_lost = ended.is_some() && last.is_none() && step.state.has(Feature::SteadyClock);
        let failure = failure.or_else(|| {
            let task = ended.filter(|_| is_lost)?;
            Some(Refused::not_found("task", task).into())
        });
        match (self.stage.clone(), failure) {
            (Stage::HotPlug, Some(error)) => {
                // A failed update stays in the record, unlike a failed attachment or resize.
                let failed = self.live.hot_plugs.get(self.done).map(|it| &it.change);
                self.done += usize::from(failed.is_some_and(is_update));
                self.stage = match self.allow_restart {
                    true => Stage::Restart,
                    false => Stage::RollBack(error),
                };
                None
            }
            (Stage::HotPlug, None) => {
                self.done += usize::from(ended.is_some());
                let Some(next) = self.live.hot_plugs.get(self.done).cloned() else {
                    let stored = if_allowed(step, id, |step| self.store_live_settings(step, id));
                    return self.enter(stored.map(|()| Stage::Stored));
                };
                let begun = self.begin(step, |job, step, task| {
                    job.desired.hot_plug(step, id, task, &next.change)
                });
                match begun {
                    Ok(()) => None,
                    Err(refused) => self.enter(Err(refused)),
                }
            }
            // A user or the guest has stopped the VM, so it stays off.
            (Stage::Restart, _) if is_stopped => {
                let stored = if_allowed(step, id, |step| self.target.configure(step, id));
                self.enter(stored.map(|()| Stage::Stored))
            }
            (Stage::Restart, Some(error)) if error.reason() == Some(Reason::ShutdownIgnored) => {
                self.stage = Stage::RollBack(error);
                None
            }
            // Also after a failover, which starts the VM without passing `during_restart`.
            (Stage::Restart, _) => {
                let deadline = Millis(step.at.0.saturating_add(SHUTDOWN_TIMEOUT_MS));
                let begun = self.begin(step, |_, step, task| {
                    match step.state.has(Feature::GuestShutdowns) {
                        true => life::shut_down(step, id, task, true).map(drop),
                        false => life::reboot(step, id, task, deadline).map(drop),
                    }
                });
                match begun {
                    Ok(()) => None,
                    Err(refused) => self.enter(Err(refused)),
                }
            }
            (Stage::Stored, Some(error)) => Some(Err(ApiError {
                message: format!("the VM was reconfigured, but did not start: {error}"),
                ..error
            })),
            (Stage::Stored, None) => {
                let deleted =
                    step.all_or_nothing(|step| self.target.delete_volumes(step, id, self.task));
                Some(deleted.map_err(|refused| ApiError {
                    message: format!("the VM was reconfigured, but its volumes stay: {refused}"),
                    ..refused.into()
                }))
            }
            (Stage::RollBack(error), Some(cause)) if was_reboot => {
                self.stage = Stage::RollBack(ApiError {
                    message: format!("{error}; the VM did not start again: {cause}"),
                    ..error
                });
                None
            }
            // The remaining steps are still undone: one of them may have detached a disk.
            (Stage::RollBack(error), Some(cause)) => {
                self.stage = Stage::RollBack(not_undone(error, &cause));
                None
            }
            (Stage::RollBack(error), None) => {
                let Some(last) = self.done.checked_sub(1) else {
                    self.original.arrange(step, id);
                    return Some(Err(error));
                };
                self.done = last;
                let next = self.live.hot_plugs.get(last)?.clone();
                let begun = self.begin(step, |job, step, task| {
                    job.original.hot_plug(step, id, task, &next.undo)
                });
                if let Err(cause) = begun {
                    self.stage = Stage::RollBack(not_undone(error, &cause.into()));
                }
                None
            }
        }
    }

    fn begin(
        &mut self,
        step: &mut Step<'_>,
        work: impl FnOnce(&Self, &mut Step<'_>, TaskId) -> Result<(), Refused>,
    ) -> Result<(), Refused> {
        self.subtasks += 1;
        let task = subtask(self.task, self.subtasks);
        work(self, step, task)?;
        step.task_adopt(task, self.task);
        self.awaited = Some(task);
        Ok(())
    }

    fn enter(&mut self, stage: Result<Stage, Refused>) -> Ended {
        self.stage = stage.unwrap_or_else(|refused| Stage::RollBack(refused.into()));
        None
    }
}

fn is_update(change: &VmChange) -> bool {
    matches!(
        change,
        VmChange::LimitDisk { .. }
            | VmChange::LimitNic { .. }
            | VmChange::UpdateNic { .. }
            | VmChange::MoveNic { .. }
    )
}

fn not_undone(error: ApiError, cause: &ApiError) -> ApiError {
    ApiError::new(
        error.code,
        format!("{error}; an earlier change could not be undone: {cause}"),
        "check the VM's devices, then apply the configuration again",
    )
}

/// Refuses a configuration with which the stopped VM `after` could not start again.
pub(super) fn check_start(
    state: &State,
    before: &VmRecord,
    after: &VmRecord,
) -> Result<(), Refused> {
    can::start_in_time(state, after)?;
    let charge = |vm: &VmRecord| state.guest_charge(vm, vm.memory);
    if !charge(after).fits(charge(before)) {
        reserve::keeps(state, after)?;
        admission::check_reservations(state, after, Failover::Keep)?;
    }
    Ok(())
}

/// Stores the new configuration of a VM that has shut down for it and is about to start again.
pub(crate) fn during_restart(step: &mut Step<'_>, vm: &mut VmRecord) {
    let Some(mut job) = vm.applying.take_if(|job| job.stage == Stage::Restart) else {
        return;
    };
    let id = vm.id;
    mark_stopped(step, vm.clone());
    let stored = job.caller.clone().act(step, id, |step| {
        if_allowed(step, id, |step| {
            job.target.configure(step, id)?;
            check_start(step.state, vm, &life::get(step, id)?)
        })
    });
    job.enter(stored.map(|()| Stage::Stored));
    job.store(step, id);
    if let Some(stored) = step.state.vm(id) {
        vm.clone_from(stored);
    }
}

/// Continues every job whose step has ended.
pub(crate) fn proceed(step: &mut Step<'_>) {
    for id in step.state.usage.applying.clone() {
        while let Some((vm, mut job)) = take_if_due(step.state, id) {
            // The job's own steps must not be refused because of the job.
            step.put_vm(vm);
            let caller = job.caller.clone();
            match caller.act(step, id, |step| job.advance(step, id)) {
                None => job.store(step, id),
                Some(result) => end(step, id, job.task, result),
            }
        }
    }
}

/// Ends all jobs after a recovery. The former cluster may have undone one, and kept the volumes
/// that it would delete.
pub(crate) fn abandon(step: &mut Step<'_>) {
    for id in step.state.usage.applying.clone() {
        let Some(mut vm) = step.state.vm(id).cloned() else {
            continue;
        };
        let Some(job) = vm.applying.take() else {
            continue;
        };
        step.put_vm(vm);
        let error = ApiError::new(
            ErrorCode::WrongPhase,
            "the cluster was recovered while the VM was being reconfigured",
            "check the VM's devices, then apply the configuration again",
        );
        end(step, id, job.task, Err(error));
    }
}

/// A copy of the VM without its job, and the job, if that can take its next step.
fn take_if_due(state: &State, id: VmId) -> Option<(VmRecord, Job)> {
    let vm = state.vm(id)?;
    let job = vm.applying.as_deref()?;
    let awaited = job.awaited.and_then(|task| state.task(task));
    let is_in_transition = matches!(vm.phase, VmPhase::Starting | VmPhase::Stopping);
    let needs_guest = job.stage == Stage::Restart || !job.live.hot_plugs.is_empty();
    if awaited.is_some_and(|task| task.phase == TaskPhase::Running)
        || (is_in_transition && needs_guest)
    {
        return None;
    }
    let mut vm = vm.clone();
    let job = vm.applying.take()?;
    Some((vm, *job))
}

fn end(step: &mut Step<'_>, id: VmId, task: TaskId, result: Result<(), ApiError>) {
    if let Some(mut vm) = step.state.vm(id).cloned() {
        vm.tasks.retain(|other| *other != task);
        step.put_vm(vm);
    }
    match result {
        Ok(()) => step.task_succeeded(task),
        Err(error) => step.task_failed(task, error),
    }
}
