//! Grants. A caller can grant and revoke only the actions that the caller holds in the same scope.

use api::access::{Action, Grant, GrantCreate, RoleDefinition, ScopeKind, SubjectKind};
use api::ids::{GrantId, TokenId, VmId};
use api::names::Ref;
use api::projects::ObjectKind;
use api::{ApiError, ErrorCode};
use hostd_state::records::access::{GrantRecord, GrantScope};
use hostd_state::rules::access::{Actions, Resource};
use hostd_state::transitions::access::AccessChange;
use hostd_state::{Command, Feature, State};
use uuid::Uuid;

use crate::auth::policy::authorize;
use crate::http::call::{Call, Reply, object_of};
use crate::http::error::not_found;

/// Half of a user's allowance of token grants.
const RESTRICTED_GRANTS_MAX: usize = 128;

pub(super) async fn grant_list(call: Call) -> Result<Reply, ApiError> {
    call.list(|state| {
        let is_selected = |grant: &&GrantRecord| match (call.admission.selected, grant.scope) {
            (None, _) => true,
            (Some(selected), GrantScope::Project(id)) => id == selected,
            (Some(selected), GrantScope::Vm(id)) => state.project_of(id.0) == Some(selected),
            (Some(_), GrantScope::Cluster) => false,
        };
        let grants = (state.live_grants()).filter(|it| manages(&call, state, it));
        let views = grants.filter(is_selected).map(|it| state.grant_view(it));
        views.flatten().collect()
    })
}

pub(super) async fn grant_get(call: Call) -> Result<Reply, ApiError> {
    let id: GrantId = call.id("grant")?;
    let (found, revision) = call.look(|state| {
        let grant = state.live_grants().find(|grant| grant.id == id);
        let grant = grant.filter(|grant| manages(&call, state, grant))?;
        state.grant_view(grant).ok()
    })?;
    Reply::json(&found.ok_or_else(|| not_found("grant", id))?, revision)
}

pub(super) async fn grant_create(call: Call) -> Result<Reply, ApiError> {
    let request: GrantCreate = call.body()?;
    let (checked, _) = call.look(|state| check(&call, state, &request))?;
    let (grant, audited) = match checked {
        Err(error) if error.code == ErrorCode::Forbidden => {
            let attempt = format!("{} to {}", request.role, request.subject);
            call.note(&attempt, "forbidden").await?;
            return Err(error);
        }
        checked => checked?,
    };
    let change = AccessChange::Grant { grant };
    let (revision, outcome) = call.propose(&audited, Command::Access { change }).await?;
    let id = GrantId(object_of(&outcome)?);
    let view = call.now("grant", |state| {
        let grant = state.grants().find(|grant| grant.id == id)?;
        state.grant_view(grant).ok()
    })?;
    Reply::json(&view, revision)
}

pub(super) async fn grant_delete(call: Call) -> Result<Reply, ApiError> {
    let id: GrantId = call.id("grant")?;
    let (found, _) = call.look(|state| {
        let grant = state.grants().find(|grant| grant.id == id);
        let grant = grant.filter(|grant| manages(&call, state, grant))?;
        let view = state.grant_view(grant).ok()?;
        Some((describe(&view), check_revocation(&call, state, grant)))
    })?;
    let (audited, allowed) = found.ok_or_else(|| not_found("grant", id))?;
    if let Err(error) = allowed {
        call.note(&audited, "forbidden").await?;
        return Err(error);
    }
    let change = AccessChange::Revoke { id };
    call.commit(&audited, Command::Access { change }).await
}

/// Whether the caller can see the grant.
fn manages(call: &Call, state: &State, grant: &GrantRecord) -> bool {
    let allows = |action| call.admission.allows(state, action, grant.scope.resource());
    allows(Action::AccessManage)
        || allows(Action::ClusterAdmin)
        || (is_own_token(call, state, grant.subject) && allows(Action::View))
}

/// A caller can revoke only what the caller could grant, and any grant of a token that it manages.
fn check_revocation(call: &Call, state: &State, grant: &GrantRecord) -> Result<(), ApiError> {
    let role = state.roles().find(|role| role.id == grant.role);
    let Some(role) = role.filter(|_| !manages_token(call, state, grant.subject)) else {
        return Ok(());
    };
    require_access_manager(call, state, grant.scope)?;
    require_role(call, state, role, grant.scope)
}

fn require_access_manager(call: &Call, state: &State, scope: GrantScope) -> Result<(), ApiError> {
    let require = |action| authorize(state, &call.admission.rights, action, scope.resource());
    require(Action::ClusterAdmin).or_else(|_| require(Action::AccessManage))
}

/// Keeps a restricted token from using up its owner's allowance of token grants.
fn check_allowance(call: &Call, state: &State) -> Result<(), ApiError> {
    let Some(acting) = (call.caller.token_in(state)).filter(|it| it.is_restricted()) else {
        return Ok(());
    };
    let owned = (state.grants()).filter(|it| state.token_owner(it) == Some(acting.user));
    let now = call.context.now();
    let is_valid = |id| state.token(id).is_some_and(|it| now < it.expires_at);
    if owned.filter(|it| is_valid(TokenId(it.subject))).count() < RESTRICTED_GRANTS_MAX {
        return Ok(());
    }
    Err(ApiError::new(
        ErrorCode::Forbidden,
        format!(
            "a token below the operator role cannot grant roles to tokens once its owner's tokens hold {RESTRICTED_GRANTS_MAX} grants"
        ),
        "revoke unused grants, or sign in to create the grant",
    ))
}

/// Requires a cluster administrator, or a caller who holds all of the role's actions in the scope.
fn require_role(
    call: &Call,
    state: &State,
    role: &RoleDefinition,
    scope: GrantScope,
) -> Result<(), ApiError> {
    let require = |action| authorize(state, &call.admission.rights, action, scope.resource());
    if require(Action::ClusterAdmin).is_ok() {
        return Ok(());
    }
    let is_known = |it: &Action| *it != Action::Destroy || state.has(Feature::Trash);
    let actions: Actions = role.actions.iter().copied().filter(is_known).collect();
    let mut effective = actions.effective_in(scope.kind()).iter();
    effective.try_for_each(require).map_err(|error| ApiError {
        hint: "you can grant and revoke only actions that you hold in the same scope".to_owned(),
        ..error
    })
}

fn is_own_token(call: &Call, state: &State, id: Uuid) -> bool {
    let token = state.token(TokenId(id));
    token.is_some_and(|token| Some(token.user) == call.caller.user())
}

fn manages_token(call: &Call, state: &State, id: Uuid) -> bool {
    let tokens = call.caller.token_in(state).zip(state.token(TokenId(id)));
    tokens.is_some_and(|(acting, target)| state.token_manages(acting, target))
}

/// Resolves and authorizes a new grant, and describes it for the audit log.
fn check(
    call: &Call,
    state: &State,
    request: &GrantCreate,
) -> Result<(GrantRecord, String), ApiError> {
    let scope = scope(call, state, request)?;
    let require = |action| authorize(state, &call.admission.rights, action, scope.resource());
    let is_cluster_admin = require(Action::ClusterAdmin).is_ok();
    // Checked before the holder is looked up, so that other callers cannot probe for names.
    if request.subject_kind != SubjectKind::Token && !is_cluster_admin {
        require(Action::AccessManage)?;
    }
    let role = state.role_ref(&request.role);
    let role = role.ok_or_else(|| not_found("role", &request.role))?;
    require_role(call, state, role, scope)?;
    let reference = &request.subject;
    let (noun, subject) = match (request.subject_kind, reference) {
        (SubjectKind::User, _) => ("user", state.user_ref(reference).map(|it| it.id.0)),
        (SubjectKind::Group, _) => ("group", state.groups().find(reference).map(|it| it.id.0)),
        (SubjectKind::Token, Ref::Id(id)) if is_cluster_admin || is_own_token(call, state, *id) => {
            if !manages_token(call, state, *id) {
                require_access_manager(call, state, scope)?;
            }
            if !is_cluster_admin {
                check_allowance(call, state)?;
            }
            ("API token", Some(*id))
        }
        (SubjectKind::Token, _) => ("API token", None),
    };
    let grant = GrantRecord {
        id: GrantId::mint(),
        subject_kind: request.subject_kind,
        subject: subject.ok_or_else(|| not_found(noun, reference))?,
        role: role.id,
        scope,
    };
    Ok((grant, describe(&state.grant_view(&grant)?)))
}

fn scope(call: &Call, state: &State, request: &GrantCreate) -> Result<GrantScope, ApiError> {
    let admission = &call.admission;
    match (request.scope_kind, &request.scope) {
        (ScopeKind::Cluster, None) => Ok(GrantScope::Cluster),
        (ScopeKind::Project, Some(reference)) => {
            let id = state.project_ref(reference).map(|project| project.id);
            let id = id.filter(|id| admission.allows(state, Action::View, Resource::Project(*id)));
            id.map(GrantScope::Project)
                .ok_or_else(|| not_found("project", reference))
        }
        (ScopeKind::Vm, Some(reference)) => {
            let id = admission.find(state, ObjectKind::Vm, reference)?;
            id.map(|id| GrantScope::Vm(VmId(id)))
                .ok_or_else(|| not_found("vm", reference))
        }
        _ => Err(ApiError::new(
            ErrorCode::Invalid,
            "`scope` does not match `scope_kind`",
            "name the project or VM in `scope`, and omit `scope` for the cluster",
        )),
    }
}

/// `hostd_state::records::audit` recognizes a grant to a token by this wording.
fn describe(grant: &Grant) -> String {
    let subject = match grant.subject_kind {
        SubjectKind::User => "user",
        SubjectKind::Group => "group",
        SubjectKind::Token => "token",
    };
    let scope = match (&grant.scope_name, grant.scope_kind) {
        (Some(name), ScopeKind::Vm) => format!("VM {name}"),
        (Some(name), _) => format!("project {name}"),
        (None, _) => "the cluster".to_owned(),
    };
    let (role, name) = (&grant.role_name, &grant.subject_name);
    format!("{role} to {subject} {name} on {scope}")
}
