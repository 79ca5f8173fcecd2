//! Brings a VM to a desired configuration, with all changes or none.
//!
//! `target` completes the request from the VM's present values. Trying that target on a copy of the
//! state, as if the VM were stopped, gives the canonical result, which `differences` compares with
//! the VM. A stopped VM then changes at once. For a running VM, `job` hot-plugs or restarts.

mod caller;
mod differences;
pub(crate) mod job;
mod layout;
pub mod pending;
mod target;

use api::ids::{TaskId, VmId, VolumeId};
use api::tasks::TaskKind;
use api::vms::{Vm, VmApply, VmDifference, VmIntent, VmPhase};
use serde::{Deserialize, Serialize};

use self::differences::Differences;
use super::life;
use crate::records::vms::changes::{Job, Target};
use crate::records::vms::pending::PendingValue;
use crate::records::{Outcome, Refused, State, VmRecord};
use crate::rules::conflicts::{Activity, Operation};
use crate::rules::projects;
use crate::transitions::Step;

/// A desired configuration with the IDs that applying it needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Request {
    /// The VM.
    pub vm: VmId,
    /// The task to create if anything changes.
    pub task: TaskId,
    /// The desired configuration.
    pub spec: VmApply,
    /// A random unicast MAC address for each desired NIC, in order.
    pub macs: Vec<String>,
}

/// What a request would do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Preview {
    /// The VM afterwards.
    pub vm: Vm,
    /// The changes.
    pub changes: Vec<VmDifference>,
    /// The volumes that would be deleted.
    pub deleted_volumes: Vec<VolumeId>,
}

/// A validated request.
pub(crate) struct Plan {
    target: Target,
    /// The work for a VM that is running or suspended.
    job: Option<Job>,
    /// The pending values that remain, if the request supersedes any.
    pending: Option<Vec<PendingValue>>,
    pub(crate) preview: Preview,
}

pub(crate) fn apply(step: &mut Step<'_>, request: &Request) -> Result<Outcome, Refused> {
    let (id, task) = (request.vm, request.task);
    let plan = plan(step, request)?;
    if plan.preview.changes.is_empty() || request.spec.dry_run {
        return Ok(Outcome::object(id.0));
    }
    let vm = life::get(step, id)?;
    if let Some(change) = plan.preview.changes.iter().find(|it| it.needs_restart) {
        check_restart(&vm, change, request.spec.allow_restart)?;
        step.state.permits(Operation::Reboot, &vm)?;
    }
    step.all_or_nothing(|step| {
        step.task_begin(task, TaskKind::VmApply, id.0)?;
        keep_pending(step, &vm, plan.pending.as_deref());
        match &plan.job {
            Some(job) => job.clone().store(step, id),
            None => {
                plan.target.configure(step, id)?;
                plan.target.store_pending(step, id)?;
                plan.target.delete_volumes(step, id, task)?;
                step.task_succeeded(task);
            }
        }
        Ok(())
    })?;
    Ok(Outcome::task(id.0, task))
}

/// Gives a VM the result of its job at once. Only for a trial.
pub(crate) fn complete(step: &mut Step<'_>, id: VmId) -> Result<(), Refused> {
    let mut before = life::get(step, id)?;
    let Some(job) = before.applying.take() else {
        return Ok(());
    };
    mark_stopped(step, before.clone());
    job.target.configure(step, id)?;
    job.target.delete_volumes(step, id, job.task)?;
    let mut vm = life::get(step, id)?;
    (vm.phase, vm.restart_after_stop) = match job.stage {
        crate::records::vms::changes::Stage::Restart => (VmPhase::Stopping, true),
        _ => (before.phase, before.restart_after_stop),
    };
    step.put_vm(vm);
    Ok(())
}

/// Leaves a VM only the pending values that a request has not superseded.
fn keep_pending(step: &mut Step<'_>, vm: &VmRecord, remaining: Option<&[PendingValue]>) {
    if let Some(remaining) = remaining {
        step.put_vm(VmRecord {
            pending_values: remaining.to_vec(),
            ..vm.clone()
        });
    }
}

fn check_restart(vm: &VmRecord, change: &VmDifference, is_allowed: bool) -> Result<(), Refused> {
    if is_allowed || !vm.is_up() {
        return Ok(());
    }
    Err(Refused::wrong_phase(
        format!(
            "VM `{}` must be shut down to {}",
            vm.name, change.description
        ),
        "stop the VM first, or use `--allow-restart` (`allow_restart` in the API)",
    ))
}

pub(crate) fn plan(step: &mut Step<'_>, request: &Request) -> Result<Plan, Refused> {
    let id = request.vm;
    let before = life::get(step, id)?;
    let expected = request.spec.settings.revision;
    Refused::if_changed("VM", &before.name, expected, before.revision)?;
    step.state
        .permits_during(Operation::Apply, &before, &[Activity::Reconfiguration])?;
    let target = Target::new(step.state, &before, &request.spec, &request.macs)?;
    let mut result = step.trial(|step| {
        mark_stopped(step, before.clone());
        target.configure(step, id)?;
        if !has_guest(&before) {
            target.store_pending(step, id)?;
        }
        target.delete_volumes(step, id, request.task)
    })?;
    let record = |state: &State| {
        let vm = state.vm(id).cloned();
        vm.ok_or_else(|| Refused::not_found("VM", id))
    };
    let mut after = record(&result)?;
    let (restrictions, state) = (step.restrictions, &*step.state);
    restrictions.check_vm(&result, Some(&before), &after)?;
    projects::check_quota(state, &result, step.project)?;

    let mut differences = Differences::find(state, (&before, &after), &request.spec, &target)?;
    let needs_restart = differences.changes.iter().any(|it| it.needs_restart);
    if needs_restart && target.next_start.is_some() {
        return Err(Refused::invalid(
            "a change that needs a restart cannot be combined with `next_start`",
            "move that change into `next_start`, or stop the VM first",
        ));
    }
    if has_guest(&before) && !needs_restart && target.avoid_vacated_targets(&before, &mut after) {
        differences = Differences::find(state, (&before, &after), &request.spec, &target)?;
    }
    let mut changes = std::mem::take(&mut differences.changes);
    let pending = pending::supersede((&before, &after), &request.spec, &mut changes);
    if needs_restart || !differences.live.hot_plugs.is_empty() {
        // The result of another request's hot-plug operation would invalidate the plan.
        step.state.permits(Operation::Apply, &before)?;
    }
    let job = (has_guest(&before) && !changes.is_empty()).then(|| {
        Job::new(
            step,
            request,
            (&before, &after),
            target.clone(),
            differences.live,
        )
    });
    let job = match job {
        Some(job) if needs_restart => {
            if request.spec.allow_restart {
                job::check_start(&result, &before, &after)?;
            }
            Some(job.with_restart())
        }
        Some(job) => {
            result = step.trial(|step| {
                keep_pending(step, &before, pending.as_deref());
                job.rehearse(step, id)
            })?;
            after = record(&result)?;
            Some(job)
        }
        None => None,
    };
    if let Some(remaining) = pending.as_ref().filter(|_| target.next_start.is_none()) {
        after.pending_values.clone_from(remaining);
    }
    (after.phase, after.intent) = (before.phase, before.intent);
    // A caller can send it as `settings.revision` to get exactly the changes of a dry run.
    after.revision = before.revision;
    let preview = Preview {
        vm: match changes.is_empty() {
            true => step.state.vm_view(&before),
            false => result.vm_view(&after),
        },
        changes,
        deleted_volumes: target.deleted.clone(),
    };
    Ok(Plan {
        target,
        job,
        pending,
        preview,
    })
}

/// Whether a guest has booted on the VM's hardware, and is running or saved.
fn has_guest(vm: &VmRecord) -> bool {
    vm.is_up() || vm.phase == VmPhase::Suspended
}

/// Records a VM as stopped: in a trial, or between the two halves of a restart.
fn mark_stopped(step: &mut Step<'_>, mut vm: VmRecord) {
    if has_guest(&vm) {
        (vm.phase, vm.intent) = (VmPhase::Stopped, VmIntent::Stopped);
        (vm.stop, vm.restart_after_stop) = (None, false);
        (vm.on_disk, vm.memory_held) = (None, None);
    }
    step.put_vm(vm);
}

/// The ID of one of the tasks that make up `task`. The state machine has no random numbers.
fn subtask(task: TaskId, number: u32) -> TaskId {
    let bits = task.0.as_u128() ^ (u128::from(number) << 32);
    TaskId(uuid::Uuid::from_u128(bits))
}
