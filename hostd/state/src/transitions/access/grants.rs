//! Grants: a role for a user, group or token on the cluster, a project or a VM.

use api::access::{Grant, SubjectKind};
use api::ids::{GrantId, TokenId, UserId};
use api::names::{Name, Ref};
use api::projects::ObjectKind;
use api::units::Millis;
use api::users::TokenKind;
use uuid::Uuid;

use super::check_limit;
use crate::records::access::{GrantRecord, GrantScope, Tables};
use crate::records::{Feature, Outcome, Refused, State};
use crate::rules::access::Resource;

const GRANTS_MAX: usize = 20_000;
const GRANTS_PER_SUBJECT_MAX: usize = 1000;
/// Any user can create these grants, so they must not be able to use up the cluster's limit.
const TOKEN_GRANTS_PER_USER_MAX: usize = 256;

impl GrantScope {
    /// The resource on which the grant is managed.
    pub fn resource(self) -> Resource {
        match self {
            Self::Cluster => Resource::Cluster,
            Self::Project(id) => Resource::Project(id),
            Self::Vm(id) => Resource::Object(ObjectKind::Vm, id.0),
        }
    }

    fn id(self) -> Option<Uuid> {
        match self {
            Self::Cluster => None,
            Self::Project(id) => Some(id.0),
            Self::Vm(id) => Some(id.0),
        }
    }
}

impl State {
    /// A grant as the API shows it.
    ///
    /// # Errors
    /// The grant's holder, role or scope does not exist.
    pub fn grant_view(&self, grant: &GrantRecord) -> Result<Grant, Refused> {
        let role = self.role_ref(&Ref::Id(grant.role.0));
        let role = role.ok_or_else(|| Refused::not_found("role", grant.role))?;
        Ok(Grant {
            id: grant.id,
            subject_kind: grant.subject_kind,
            subject: grant.subject,
            subject_name: self.subject_name(grant)?.clone(),
            role: grant.role,
            role_name: role.name.clone(),
            scope_kind: grant.scope.kind(),
            scope: grant.scope.id(),
            scope_name: self.scope_name(grant.scope)?.cloned(),
        })
    }

    fn subject_name(&self, grant: &GrantRecord) -> Result<&Name, Refused> {
        let id = grant.subject;
        let (noun, name) = match grant.subject_kind {
            SubjectKind::User => ("user", self.user(UserId(id)).map(|it| &it.name)),
            SubjectKind::Group => ("group", self.groups().get(id).map(|it| &it.name)),
            SubjectKind::Token => {
                let token = self.token(TokenId(id));
                let token = token.filter(|it| it.kind == TokenKind::Api);
                ("API token", token.map(|it| &it.name))
            }
        };
        name.ok_or_else(|| Refused::not_found(noun, id))
    }

    fn scope_name(&self, scope: GrantScope) -> Result<Option<&Name>, Refused> {
        let (noun, id, name) = match scope {
            GrantScope::Cluster => return Ok(None),
            GrantScope::Project(id) => ("project", id.0, self.project(id).map(|it| &it.name)),
            GrantScope::Vm(id) => ("VM", id.0, self.vm(id).map(|it| &it.name)),
        };
        name.map(Some).ok_or_else(|| Refused::not_found(noun, id))
    }
}

impl Tables {
    /// Removes the grants on a project or VM.
    pub(crate) fn forget_scope(&mut self, id: Uuid) {
        self.retain(|grant| grant.scope.id() != Some(id));
    }

    pub(super) fn retain(&mut self, keep: impl Fn(&GrantRecord) -> bool) {
        self.grants.retain(|_, grants| {
            grants.retain(&keep);
            !grants.is_empty()
        });
    }
}

pub(super) fn create(
    state: &mut State,
    grant: &GrantRecord,
    now: Millis,
) -> Result<Outcome, Refused> {
    state.grant_view(grant)?;
    let held = state.access.held_by(grant.subject);
    let is_same = |other: &&GrantRecord| (other.role, other.scope) == (grant.role, grant.scope);
    if let Some(existing) = held.iter().find(is_same) {
        return Ok(Outcome::object(existing.id.0));
    }
    if state.grants().any(|other| other.id == grant.id) {
        return Err(Refused::exists("grant", grant.id));
    }
    check_limit("grants", state.grants().count() + 1, GRANTS_MAX)?;
    check_limit("grants per holder", held.len() + 1, GRANTS_PER_SUBJECT_MAX)?;
    if let Some(owner) = state.token_owner(grant) {
        let tokens = state.tokens().filter(|token| token.user == owner);
        let count: usize = tokens.map(|it| state.access.held_by(it.id.0).len()).sum();
        let limit = check_limit(
            "token grants per user",
            count + 1,
            TOKEN_GRANTS_PER_USER_MAX,
        );
        if let Err(refused) = limit {
            // An expired token keeps its grants only until the room is needed.
            let holder = state
                .tokens()
                .filter(|it| it.user == owner && it.expires_at <= now)
                .find(|it| !state.access.held_by(it.id.0).is_empty());
            let holder = holder.filter(|_| state.has(Feature::SteadyClock));
            let id = holder.ok_or(refused)?.id;
            state.access.forget_subject(id.0);
        }
    }
    let grants = &mut state.access.grants;
    grants.entry(grant.subject).or_default().push(*grant);
    Ok(Outcome::object(grant.id.0))
}

pub(super) fn revoke(state: &mut State, id: GrantId) -> Result<Outcome, Refused> {
    if !state.grants().any(|grant| grant.id == id) {
        return Err(Refused::not_found("grant", id));
    }
    state.access.retain(|grant| grant.id != id);
    Ok(Outcome::object(id.0))
}
