//! Actions, roles, groups and the caller's effective access.

use api::ApiError;
use api::access::{
    Action, ActionInfo, EffectiveAccess, GroupSpec, PoolChoice, ProjectAccess, RoleSpec, ScopeKind,
    VmAccess,
};
use api::backup_targets::BackupTargetChoice;
use api::endpoints::{self, Rule};
use api::ids::{GroupId, RoleId};
use api::names::Ref;
use api::projects::ObjectKind;
use hostd_state::rules::access::{Resource, Rights};
use hostd_state::transitions::access::AccessChange;
use hostd_state::{Command, State};
use serde::Serialize;

use crate::http::call::{Call, Reply, object_of};

async fn write<T: Serialize>(
    call: &Call,
    object: &str,
    change: AccessChange,
    view: impl FnOnce(&State, &Ref) -> Option<T>,
) -> Result<Reply, ApiError> {
    let (revision, outcome) = call.propose(object, Command::Access { change }).await?;
    let id = Ref::Id(object_of(&outcome)?);
    Reply::json(&call.now("object", |state| view(state, &id))?, revision)
}

pub(super) async fn session_access(call: Call) -> Result<Reply, ApiError> {
    let (access, revision) = call.look(|state| effective(state, &call.admission.rights))?;
    Reply::json(&access, revision)
}

fn effective(state: &State, rights: &Rights) -> EffectiveAccess {
    let actions = |resource, scope| {
        let held = rights.actions(state, resource);
        held.effective_in(scope).iter().collect()
    };
    let projects = state.projects().map(|project| ProjectAccess {
        id: project.id,
        name: project.name.clone(),
        actions: actions(Resource::Project(project.id), ScopeKind::Project),
    });
    let vms = rights.vms().filter_map(|id| state.live_vm(id));
    let vms = vms.map(|vm| VmAccess {
        id: vm.id,
        name: vm.name.clone(),
        actions: actions(
            Resource::Object(ObjectKind::Vm, vm.id.0),
            ScopeKind::Project,
        ),
    });
    let projects: Vec<_> = projects.filter(|it| !it.actions.is_empty()).collect();
    let creates_volumes = (projects.iter()).any(|it| it.actions.contains(&Action::VolumeManage));
    let proposed = state.proposed_pool();
    let pools = state.pools().filter(|_| creates_volumes);
    let pools = pools.map(|pool| PoolChoice {
        id: pool.id,
        name: pool.name.clone(),
        shared: pool.kind.host().is_none(),
        host: pool.kind.host(),
        proposed: proposed == Some(pool.id),
    });
    let backs_up = (projects.iter()).any(|it| it.actions.contains(&Action::BackupManage));
    // A target has no repository until it has connected.
    let targets = (state.listed_backup_targets()).filter(|it| backs_up && it.repository.is_some());
    let targets = targets.map(|target| BackupTargetChoice {
        id: target.id,
        name: target.name.clone(),
        object_lock_days: target.access.location.object_lock_days(),
    });
    EffectiveAccess {
        cluster: actions(Resource::Cluster, ScopeKind::Cluster),
        projects,
        vms: vms.collect(),
        pools: pools.collect(),
        backup_targets: targets.collect(),
    }
}

pub(super) async fn action_list(call: Call) -> Result<Reply, ApiError> {
    let all = endpoints::all().into_iter();
    let rules: Vec<_> = all.map(|it| (it.name, it.rule())).collect();
    let info = |action: &Action| ActionInfo {
        action: *action,
        description: action.description().to_owned(),
        narrowest_scope: action.narrowest_scope(),
        operations: (rules.iter())
            .filter(|(_, rule)| matches!(rule, Rule::Requires(needed, _) if needed == action))
            .map(|(name, _)| (*name).to_owned())
            .collect(),
    };
    let items = Action::ALL.iter().map(info).collect();
    call.list(|_| items)
}

pub(super) async fn role_list(call: Call) -> Result<Reply, ApiError> {
    call.list(|state| state.roles().cloned().collect())
}

fn role(state: &State, reference: &Ref) -> Option<api::access::RoleDefinition> {
    state.role_ref(reference).cloned()
}

fn target_role(call: &Call) -> Result<(RoleId, String), ApiError> {
    let (id, name) = call.target("role", |state, it| Some(state.role_ref(it)?.id.0))?;
    Ok((RoleId(id), name))
}

pub(super) async fn role_get(call: Call) -> Result<Reply, ApiError> {
    call.show("role", role)
}

pub(super) async fn role_create(call: Call) -> Result<Reply, ApiError> {
    let spec: RoleSpec = call.body()?;
    let (id, name) = (RoleId::mint(), spec.name.to_string());
    write(&call, &name, AccessChange::RoleCreate { id, spec }, role).await
}

pub(super) async fn role_update(call: Call) -> Result<Reply, ApiError> {
    let spec = call.body()?;
    let (id, name) = target_role(&call)?;
    write(&call, &name, AccessChange::RoleUpdate { id, spec }, role).await
}

pub(super) async fn role_delete(call: Call) -> Result<Reply, ApiError> {
    let (id, name) = target_role(&call)?;
    let change = AccessChange::RoleDelete { id };
    call.commit(&name, Command::Access { change }).await
}

pub(super) async fn group_list(call: Call) -> Result<Reply, ApiError> {
    call.list(|state| state.groups().iter().cloned().collect())
}

fn group(state: &State, reference: &Ref) -> Option<api::access::Group> {
    state.groups().find(reference).cloned()
}

fn target_group(call: &Call) -> Result<(GroupId, String), ApiError> {
    let (id, name) = call.target("group", |state, it| Some(state.groups().find(it)?.id.0))?;
    Ok((GroupId(id), name))
}

pub(super) async fn group_get(call: Call) -> Result<Reply, ApiError> {
    call.show("group", group)
}

pub(super) async fn group_create(call: Call) -> Result<Reply, ApiError> {
    let spec: GroupSpec = call.body()?;
    let (id, name) = (GroupId::mint(), spec.name.to_string());
    write(&call, &name, AccessChange::GroupCreate { id, spec }, group).await
}

pub(super) async fn group_update(call: Call) -> Result<Reply, ApiError> {
    let spec = call.body()?;
    let (id, name) = target_group(&call)?;
    write(&call, &name, AccessChange::GroupUpdate { id, spec }, group).await
}

pub(super) async fn group_delete(call: Call) -> Result<Reply, ApiError> {
    let (id, name) = target_group(&call)?;
    let change = AccessChange::GroupDelete { id };
    call.commit(&name, Command::Access { change }).await
}
