//! The job of a VM whose disks are being written: a clone, a deployment or an OVA import.
//!
//! A cancelled job deletes the VM only after its copies have stopped. Until then a host reads and
//! locks the source, so the state must keep protecting it.

use api::ids::{TaskId, VmId};
use api::tasks::{Task, TaskKind};
use api::vms::VmPhase;

use super::removal;
use crate::records::tasks::{Children, NewVm, Work};
use crate::records::vms::snapshots::written;
use crate::records::{Refused, State, VmRecord};
use crate::transitions::Step;
use crate::transitions::images::superseded;
use crate::transitions::tasks::jobs::Status;
use crate::transitions::tasks::{cancelled, too_late};

const IN_USE: &str = "the VM may have been started, or its disks have changed";

impl NewVm {
    fn is_unused(&self, vm: &VmRecord) -> bool {
        let volumes = self.disposable.as_ref();
        vm.generation == 0 && volumes.is_some_and(|it| written(vm).eq(it.iter().copied()))
    }
}

/// Begins the job of a new VM. Its children are the tasks that this command has begun and that
/// belong to no other job.
pub(crate) fn begin(step: &mut Step<'_>, kind: TaskKind, vm: VmId) {
    let state = &*step.state;
    let begun = step
        .written
        .begun_tasks
        .iter()
        .filter_map(|id| state.task(*id));
    let free = begun.filter(|it| it.parent.is_none() && !state.jobs.contains_key(&it.id));
    let children: Vec<TaskId> = free.map(|it| it.id).collect();
    let disposable = state.vm(vm).map(|vm| written(vm).collect());
    if let Some(job) = step.job_begin(kind, vm.0, Work::NewVm(NewVm { disposable })) {
        for child in children {
            step.task_adopt(child, job);
        }
    }
}

pub(crate) fn status(step: &mut Step<'_>, task: &Task, new: &NewVm, children: &Children) -> Status {
    let id = VmId(task.object);
    let vm = step
        .state
        .live_vm(id)
        .filter(|vm| vm.phase != VmPhase::Deleting);
    let (exists, is_unused) = (vm.is_some(), vm.is_some_and(|vm| new.is_unused(vm)));
    if !is_unused && let Some(job) = step.state.jobs.get_mut(&task.id) {
        job.work = Work::NewVm(NewVm { disposable: None });
    }
    match children.status(step.state) {
        Status::Ended(_) if task.cancelling => {}
        Status::Ended(Ok(())) if !exists => return Status::Ended(Err(superseded("VM"))),
        status => return status,
    }
    let deletion = step.derived_task(id);
    let obstacle = match is_unused {
        true => removal::delete_with_volumes(step, id, deletion)
            .err()
            .map(|it| it.message),
        false => exists.then(|| IN_USE.to_owned()),
    };
    step.task_adopt(deletion, task.id);
    Status::Ended(Err(match obstacle {
        Some(why) => cancelled(step.state, format!("the VM was kept, because {why}")),
        None => cancelled(step.state, "the new VM is deleted"),
    }))
}

pub(crate) fn cancel(step: &mut Step<'_>, task: &Task) -> Result<(), Refused> {
    let Some(vm) = step.state.live_vm(VmId(task.object)) else {
        return Err(too_late(
            "the VM has been deleted",
            "delete its volumes when they are ready",
        ));
    };
    let job = step.state.jobs.get(&task.id);
    let job = job.filter(|job| matches!(&job.work, Work::NewVm(new) if new.is_unused(vm)));
    let job = job.ok_or_else(|| too_late(IN_USE, "delete the VM when the task has finished"))?;
    // Only the copies that are to be deleted stop. Read-only volumes and ISO images are completed.
    let tasks = written(vm).filter_map(|id| step.state.volume(id)?.task);
    let copies: Vec<TaskId> = tasks
        .filter(|id| job.children.running.contains(id))
        .collect();
    for id in copies.into_iter().chain([task.id]) {
        step.task_cancelling(id, true);
    }
    Ok(())
}

/// Keeps all new VMs after a cluster recovery, because the former cluster may have started them.
pub(crate) fn keep_all(state: &mut State) {
    for job in state.jobs.values_mut() {
        if let Work::NewVm(new) = &mut job.work {
            new.disposable = None;
        }
    }
}
