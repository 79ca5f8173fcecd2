//! Advances and cancels the tasks of every subject, and states who may cancel them.

use api::access::Action;
use api::ids::{ImageId, PoolId, TaskId, VmId, VolumeId};
use api::tasks::{Task, TaskKind, TaskPhase};

use crate::jobs::backups::{self, BackupChange};
use crate::jobs::pool_evacuation::{self, EvacuationChange};
use crate::jobs::{cluster_update, imports, sites, verification, waits};
use crate::records::tasks::Work;
use crate::records::{Feature, Outcome, Refused, State};
use crate::transitions::tasks::jobs::Status;
use crate::transitions::tasks::{cancelled, settling, too_late};
use crate::transitions::vms::{self, creation};
use crate::transitions::volumes::cancellation::is_standalone;
use crate::transitions::{Step, images, maintenance, moves};

/// The actions that a cancellation requires, and the function that performs it or refuses.
struct Method(
    &'static [Action],
    fn(&mut Step<'_>, &Task) -> Result<(), Refused>,
);

/// The actions are those of the route that has the same effect on the task's object.
fn method(kind: TaskKind) -> Method {
    use Action::{BackupManage, ClusterAdmin, ImageManage, VmDelete, VmMigrate, VolumeManage};
    match kind {
        TaskKind::ClusterVerify => Method(&[Action::ClusterOperate], verification::cancel),
        TaskKind::VmMigrate => Method(&[VmMigrate], migration),
        TaskKind::VolumeCreate => Method(&[VolumeManage], volume_creation),
        TaskKind::VolumeMove => Method(&[VolumeManage], volume_move),
        TaskKind::ImageUpload | TaskKind::ImagePull => Method(&[ImageManage], image_transfer),
        TaskKind::VmClone | TaskKind::VmDeploy | TaskKind::VmImport => {
            Method(&[VmDelete, VolumeManage], vms::creation::cancel)
        }
        TaskKind::ClusterUpdate => Method(&[ClusterAdmin], cluster_update::cancel),
        TaskKind::HostEvacuate => Method(&[ClusterAdmin], maintenance::job::cancel),
        TaskKind::PoolEvacuate => Method(&[ClusterAdmin], pool_evacuation),
        TaskKind::ImportPlanRun => Method(&[ClusterAdmin], imports::job::cancel),
        TaskKind::RecoveryRun => Method(&[ClusterAdmin], backup),
        TaskKind::BackupCreate
        | TaskKind::BackupRestore
        | TaskKind::BackupVerify
        | TaskKind::BackupDelete
        | TaskKind::BackupTargetScan
        | TaskKind::BackupTargetPrune => Method(&[BackupManage], backup),
        _ => Method(&[], refuse),
    }
}

/// The actions that a user needs to cancel a task. Empty if nobody can cancel this kind.
pub fn required_actions(kind: TaskKind) -> &'static [Action] {
    method(kind).0
}

/// Whether a user with the required actions can ask to cancel the task. It may still be too late.
pub fn is_offered(state: &State, task: &Task) -> bool {
    let has_method = match task.kind {
        _ if !state.has(Feature::Jobs) => state.backup_job(task.id).is_some(),
        _ if state.is_settling(task.id) => false,
        TaskKind::VolumeCreate => is_standalone(state, task),
        kind => !required_actions(kind).is_empty(),
    };
    has_method && task.phase == TaskPhase::Running && !task.cancelling
}

pub(crate) fn cancel(step: &mut Step<'_>, id: TaskId) -> Result<Outcome, Refused> {
    let task = step.state.task(id).cloned();
    let task = task.ok_or_else(|| Refused::not_found("task", id))?;
    if task.phase != TaskPhase::Running {
        return Err(too_late("it has already ended", "check the task's result"));
    }
    if step.state.is_settling(id) && !task.cancelling {
        return Err(too_late("its work is done", "wait for the task to finish"));
    }
    if !task.cancelling {
        (method(task.kind).1)(step, &task)?;
    }
    Ok(Outcome::task(task.object, id))
}

fn migration(step: &mut Step<'_>, task: &Task) -> Result<(), Refused> {
    let id = VmId(task.object);
    let active = step.state.vm(id).and_then(|vm| vm.migrations.active);
    if active.is_some_and(|it| it.switched) {
        return Err(too_late("the VM has switched over", "migrate the VM back"));
    }
    vms::migration::cancel(step, id).map(drop)
}

fn volume_move(step: &mut Step<'_>, task: &Task) -> Result<(), Refused> {
    let result = moves::cancel(step, VolumeId(task.object)).map(drop);
    result.map_err(|refused| too_late("the copy has ended", &refused.hint))
}

fn pool_evacuation(step: &mut Step<'_>, task: &Task) -> Result<(), Refused> {
    pool_evacuation::apply(step, PoolId(task.object), &EvacuationChange::Cancel).map(drop)
}

fn image_transfer(step: &mut Step<'_>, task: &Task) -> Result<(), Refused> {
    let image = images::get(step, ImageId(task.object))?;
    images::check_unused(step.state, &image)?;
    step.task_failed(
        task.id,
        cancelled(step.state, "the incomplete image is deleted"),
    );
    images::begin_deletion(step, image, None);
    Ok(())
}

fn backup(step: &mut Step<'_>, task: &Task) -> Result<(), Refused> {
    if (step.state.jobs.get(&task.id)).is_some_and(|it| it.work == Work::Recovery) {
        sites::runs::cancel(step, task);
        return Ok(());
    }
    if step.state.backup_job(task.id).is_none() {
        return Err(Refused::wrong_phase(
            "attaching a disk from a backup cannot be cancelled",
            "wait for the task to finish, then detach the disk",
        ));
    }
    backups::apply(step, &BackupChange::Cancel { task: task.id }).map(drop)
}

pub(crate) fn refuse(step: &mut Step<'_>, task: &Task) -> Result<(), Refused> {
    let parent = task.parent.and_then(|id| step.state.task(id));
    let parent = parent.filter(|it| it.phase == TaskPhase::Running);
    let hint = match parent.filter(|it| !required_actions(it.kind).is_empty()) {
        Some(parent) => format!("cancel its parent, task {}", parent.id),
        None => "wait for the task to finish".to_owned(),
    };
    let message = format!("the operation `{}` cannot be cancelled", task.kind.title());
    Err(Refused::wrong_phase(message, hint))
}

/// Updates the tasks of all jobs. Runs after commands.
pub(crate) fn proceed(step: &mut Step<'_>) {
    // Newest first, so that a parent sees the end of a child that is a job.
    let ids: Vec<TaskId> = step.state.jobs.keys().rev().copied().collect();
    for id in ids {
        let job = step.state.jobs.get(&id).cloned();
        let (Some(job), Some(task)) = (job, step.state.task(id).cloned()) else {
            continue;
        };
        let status = match &job.work {
            Work::Verification => verification::status(step, &task),
            Work::NewVm(new) => creation::status(step, &task, new, &job.children),
            Work::ClusterUpdate => cluster_update::status(step.state, &task, &job.children),
            Work::HostEvacuation(total) => {
                maintenance::job::status(step.state, &task, *total, &job.children)
            }
            Work::Import(entries) => imports::job::status(step.state, &task, entries),
            Work::Settling(objects) => settling::status(step.state, &task, objects),
            Work::Purge(ids) => super::trash::purging::status(step.state, &task, ids),
            Work::Recovery => sites::runs::status(step.state, &task),
        };
        match status {
            Status::Running(progress) => step.task_progress(id, progress),
            Status::Ended(Ok(())) => step.task_succeeded(id),
            Status::Ended(Err(error)) => step.task_failed(id, error),
        }
        if job.work == Work::ClusterUpdate {
            let why = waits::of_update(step.state);
            step.task_waits(id, why.as_ref());
        }
    }
}

pub(crate) fn volume_creation(step: &mut Step<'_>, task: &Task) -> Result<(), Refused> {
    if !is_standalone(step.state, task) {
        return refuse(step, task);
    }
    step.task_cancelling(task.id, true);
    Ok(())
}
