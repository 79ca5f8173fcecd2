//! Decides which tasks and events a caller can see.

use api::access::Action;
use api::events::{Event, Noun};
use api::ids::{ProjectId, TaskId, TokenId, UserId};
use api::projects::ObjectKind;
use api::tasks::{Task, TaskKind};
use hostd_state::State;
use hostd_state::rules::access::{Resource, Rights};
use hostd_state::transitions::tasks::kind_of;

/// A task is visible with its object, and stays visible in its project after the object is deleted.
pub(super) fn sees_task(state: &State, rights: &Rights, task: &Task) -> bool {
    let views = |project| rights.allows(state, Action::View, Resource::Project(project));
    rights.allows(state, Action::ClusterView, Resource::Cluster)
        || task_project(state, task).is_some_and(views)
        || rights.vms().any(|vm| vm.0 == task.object)
}

/// `None` for a task on a pool, a backup target or another object of the cluster.
pub(super) fn task_project(state: &State, task: &Task) -> Option<ProjectId> {
    let has_project = match kind_of(task) {
        TaskKind::RecoveryRun => false,
        // A backup of the cluster configuration.
        TaskKind::BackupCreate if task.subject.iter().any(|it| it.kind == "backup_target") => false,
        TaskKind::BackupTargetScan | TaskKind::BackupTargetPrune | TaskKind::Unknown => false,
        // Their errors name objects of any project, whichever project the request had selected.
        TaskKind::ClusterUpdate
        | TaskKind::ClusterVerify
        | TaskKind::HostEvacuate
        | TaskKind::HostUpdate
        | TaskKind::PoolEvacuate
        | TaskKind::ImportPlanRun
        | TaskKind::ImportPlanRollback => false,
        TaskKind::VmDelete
        | TaskKind::VmClone
        | TaskKind::VmDeploy
        | TaskKind::VmImport
        | TaskKind::VolumeDelete
        | TaskKind::ImageDelete
        | TaskKind::NetworkDelete
        | TaskKind::BackupCreate
        | TaskKind::BackupRestore
        | TaskKind::BackupDelete
        | TaskKind::TrashEmpty => true,
        _ => !task.project.is_default() || state.project_of(task.object).is_some(),
    };
    has_project.then_some(task.project)
}

/// Events of any other type are about the cluster.
pub(super) fn sees_event(
    state: &State,
    rights: &Rights,
    user: Option<UserId>,
    event: &Event,
) -> bool {
    let views = |kind| {
        let resources = [
            Resource::Project(event.project),
            Resource::Object(kind, event.id),
        ];
        (resources.into_iter()).any(|resource| rights.allows(state, Action::View, resource))
    };
    if rights.allows(state, Action::ClusterView, Resource::Cluster) {
        return true;
    }
    match event.noun {
        Noun::Vm => views(ObjectKind::Vm),
        Noun::Volume => views(ObjectKind::Volume),
        Noun::Image => views(ObjectKind::Image),
        Noun::Network => views(ObjectKind::Network),
        Noun::Task => (state.task(TaskId(event.id))).is_some_and(|it| sees_task(state, rights, it)),
        Noun::User => user == Some(UserId(event.id)),
        Noun::Token => (state.token(TokenId(event.id))).is_some_and(|it| Some(it.user) == user),
        _ => false,
    }
}
