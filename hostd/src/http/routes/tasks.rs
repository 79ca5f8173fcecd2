//! Tasks.

use std::time::Duration;

use api::ApiError;
use api::access::Action;
use api::endpoints::WAIT_SECONDS_MAX;
use api::ids::TaskId;
use api::projects::ObjectKind;
use api::tasks::{Task, TaskKind, TaskPhase};
use hostd_state::jobs::tasks;
use hostd_state::rules::access::Resource;
use hostd_state::transitions::tasks::kind_of;
use hostd_state::{Command, State};

use crate::auth::policy::{authorize, rights};
use crate::http::call::{Call, Reply};
use crate::http::error::not_found;
use crate::http::listing::RECENT;
use crate::http::visibility::{sees_task, task_project};

pub(super) async fn task_list(call: Call) -> Result<Reply, ApiError> {
    let selected = call.admission.selected;
    let (items, revision) = call.look(|state| {
        let tasks = state.tasks().rev();
        let tasks = tasks.filter(|task| selected.is_none_or(|project| task.project == project));
        let visible = tasks.filter(|task| sees_task(state, &call.admission.rights, task));
        visible.map(|task| view(&call, state, task)).collect()
    })?;
    call.page(items, revision, RECENT)
}

pub(super) async fn task_get(call: Call) -> Result<Reply, ApiError> {
    let id: TaskId = call.id("task")?;
    if let Some(seconds) = call.query("wait") {
        let ended = wait(&call, id);
        // Too early is no error: the answer says where the task is.
        tokio::select! {
            ended = tokio::time::timeout(Duration::from_secs(seconds.min(WAIT_SECONDS_MAX)), ended) => {
                if let Ok(Err(error)) = ended {
                    return Err(error);
                }
            }
            () = call.shutdown.cancelled() => {}
        }
    }
    let (found, revision) = call.look(|state| {
        find(&call, state, id).map(|task| Task {
            may_cancel: tasks::is_offered(state, task) && may_cancel(&call, state, task).is_ok(),
            ..view(&call, state, task)
        })
    })?;
    Reply::json(&found.ok_or_else(|| not_found("task", id))?, revision)
}

pub(super) async fn task_cancel(mut call: Call) -> Result<Reply, ApiError> {
    let task: TaskId = call.id("task")?;
    call.admission.project = call.context.read(|state| {
        let found = state.task(task);
        let found = found.filter(|it| sees_task(state, &call.admission.rights, it));
        let found = found.ok_or_else(|| not_found("task", task))?;
        may_cancel(&call, state, found).map(|()| found.project)
    })?;
    let command = Command::TaskCancel { task };
    let (revision, _) = call.propose(&task.to_string(), command).await?;
    let now = call.now("task", |state| Some(view(&call, state, state.task(task)?)))?;
    Reply::json(&now, revision)
}

/// Only users who may view hosts get their names.
fn view(call: &Call, state: &State, task: &Task) -> Task {
    let mut view = state.task_view(task);
    let sees_hosts = (call.admission.rights).allows(state, Action::ClusterView, Resource::Cluster);
    if let Some(subject) = view.subject.as_mut().filter(|_| !sees_hosts) {
        subject.host_name = None;
    }
    view
}

fn may_cancel(call: &Call, state: &State, task: &Task) -> Result<(), ApiError> {
    let is_vm = state.object(ObjectKind::Vm, task.object).is_some();
    for action in tasks::required_actions(kind_of(task)) {
        let resource = match action {
            Action::VmMigrate | Action::VmDelete if is_vm => {
                Resource::Object(ObjectKind::Vm, task.object)
            }
            _ => task_project(state, task).map_or(Resource::Cluster, Resource::Project),
        };
        authorize(state, &call.admission.rights, *action, resource)?;
    }
    Ok(())
}

/// Uses the caller's current rights, which may change during a wait.
fn find<'a>(call: &Call, state: &'a State, id: TaskId) -> Option<&'a Task> {
    let task = state.task(id)?;
    // A grant on a VM ends with the VM, but the user still needs the result of the deletion.
    let is_own_deletion = task.kind == TaskKind::VmDelete && task.by == call.caller.user();
    let rights = rights(state, &call.caller, call.context.now());
    (is_own_deletion || sees_task(state, &rights, task)).then_some(task)
}

/// Until it has ended, or is not there.
async fn wait(call: &Call, id: TaskId) -> Result<(), ApiError> {
    let mut told = call.context.cluster()?.watch();
    loop {
        told.borrow_and_update();
        let (running, _) = call.look(|state| {
            find(call, state, id).is_some_and(|task| task.phase == TaskPhase::Running)
        })?;
        if !running || told.changed().await.is_err() {
            return Ok(());
        }
    }
}
