//! Creates, updates and deletes custom roles, groups and grants.

mod grants;

use std::collections::BTreeSet;

use api::access::{Action, Group, GroupSpec, RoleDefinition, RoleSpec};
use api::ids::{GrantId, GroupId, RoleId};
use api::names::{Name, Ref};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::records::access::GrantRecord;
use crate::records::table::Record;
use crate::records::{Gather, Outcome, Refused, State};
use crate::rules::access::BUILT_IN;
use crate::transitions::Step;

const ROLES_MAX: usize = 256;
const GROUPS_MAX: usize = 1000;
const MEMBERS_MAX: usize = 1000;
const EXTERNAL_MAX: usize = 64;
/// A provider's name, a colon and a group of 256 bytes.
const EXTERNAL_LEN_MAX: usize = 512;

impl Record for RoleDefinition {
    fn id(&self) -> Uuid {
        self.id.0
    }
    fn name(&self) -> &Name {
        &self.name
    }
}

impl Record for Group {
    fn id(&self) -> Uuid {
        self.id.0
    }
    fn name(&self) -> &Name {
        &self.name
    }
}

/// A change to roles, groups or grants.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs)] // The variants' descriptions cover their fields.
pub enum AccessChange {
    /// Creates a custom role.
    RoleCreate { id: RoleId, spec: RoleSpec },
    /// Replaces a custom role.
    RoleUpdate { id: RoleId, spec: RoleSpec },
    /// Deletes a custom role that no grant uses.
    RoleDelete { id: RoleId },
    /// Creates a group.
    GroupCreate { id: GroupId, spec: GroupSpec },
    /// Replaces a group.
    GroupUpdate { id: GroupId, spec: GroupSpec },
    /// Deletes a group and its grants.
    GroupDelete { id: GroupId },
    /// Grants a role.
    Grant { grant: GrantRecord },
    /// Revokes a grant.
    Revoke { id: GrantId },
}

impl State {
    /// The built-in roles, then the custom roles.
    pub fn roles(&self) -> impl Iterator<Item = &RoleDefinition> {
        BUILT_IN.iter().chain(self.access.roles.iter())
    }
}

pub(crate) fn apply(step: &mut Step<'_>, change: &AccessChange) -> Result<Outcome, Refused> {
    let state = &mut *step.state;
    match change {
        AccessChange::RoleCreate { id, spec } => {
            if state.role_ref(&Ref::Id(id.0)).is_some() {
                return Err(Refused::exists("role", id));
            }
            check_limit("custom roles", state.access.roles.len() + 1, ROLES_MAX)?;
            put_role(state, *id, spec)
        }
        AccessChange::RoleUpdate { id, spec } => {
            let old = custom_role(state, *id)?;
            Refused::if_changed("role", &old.name, spec.revision, old.revision)?;
            put_role(state, *id, spec)
        }
        AccessChange::RoleDelete { id } => {
            let name = &custom_role(state, *id)?.name;
            if state.live_grants().any(|grant| grant.role == *id) {
                return Err(Refused::in_use(
                    format!("role `{name}` is used by a grant"),
                    "revoke the role's grants first",
                ));
            }
            state.access.retain(|grant| grant.role != *id);
            state.access.roles.remove(id.0);
            Ok(Outcome::object(id.0))
        }
        AccessChange::GroupCreate { id, spec } => {
            Step::fresh(state.groups(), "group", id.0, &spec.name)?;
            check_limit("groups", state.groups().len() + 1, GROUPS_MAX)?;
            put_group(state, *id, spec)
        }
        AccessChange::GroupUpdate { id, spec } => {
            let old = group(state, *id)?;
            Refused::if_changed("group", &old.name, spec.revision, old.revision)?;
            put_group(state, *id, spec)
        }
        AccessChange::GroupDelete { id } => {
            group(state, *id)?;
            state.access.groups.remove(id.0);
            state.access.forget_subject(id.0);
            Ok(Outcome::object(id.0))
        }
        AccessChange::Grant { grant } => grants::create(state, grant, step.at),
        AccessChange::Revoke { id } => grants::revoke(state, *id),
    }
}

fn custom_role(state: &State, id: RoleId) -> Result<&RoleDefinition, Refused> {
    match state.role_ref(&Ref::Id(id.0)) {
        None => Err(Refused::not_found("role", id)),
        Some(role) if role.built_in => Err(Refused::invalid(
            format!("the built-in role `{}` cannot be changed", role.name),
            "create a custom role",
        )),
        Some(role) => Ok(role),
    }
}

fn put_role(state: &mut State, id: RoleId, spec: &RoleSpec) -> Result<Outcome, Refused> {
    let namesake = state.role_ref(&Ref::Name(spec.name.clone()));
    if namesake.is_some_and(|other| other.id != id) {
        return Err(Refused::exists("role", &spec.name));
    }
    state.access.roles.put(RoleDefinition {
        id,
        name: spec.name.clone(),
        built_in: false,
        revision: state.settings_revision(),
        actions: spec.actions.iter().copied().chain([Action::View]).gather(),
    });
    Ok(Outcome::object(id.0))
}

fn group(state: &State, id: GroupId) -> Result<&Group, Refused> {
    let group = state.groups().get(id.0);
    group.ok_or_else(|| Refused::not_found("group", id))
}

fn put_group(state: &mut State, id: GroupId, spec: &GroupSpec) -> Result<Outcome, Refused> {
    if (state.groups().named(&spec.name)).is_some_and(|other| other.id != id) {
        return Err(Refused::exists("group", &spec.name));
    }
    check_limit("members per group", spec.members.len(), MEMBERS_MAX)?;
    let external = spec.external.len();
    check_limit("external groups per group", external, EXTERNAL_MAX)?;
    let member = |user: &Ref| match state.user_ref(user) {
        Some(found) => Ok(found.id),
        None => Err(Refused::not_found("user", user)),
    };
    let members: Result<BTreeSet<_>, _> = spec.members.iter().map(member).collect();
    if let Some(entry) = spec.external.iter().find(|it| !is_external_group(it)) {
        return Err(Refused::invalid(
            format!(
                "invalid external group `{:.80}`",
                entry.escape_debug().to_string()
            ),
            "use `PROVIDER:GROUP`, such as `corp:vm-admins`",
        ));
    }
    state.access.groups.put(Group {
        id,
        name: spec.name.clone(),
        members: members?,
        external: spec.external.clone(),
        revision: state.revision,
    });
    Ok(Outcome::object(id.0))
}

fn is_external_group(entry: &str) -> bool {
    let is_plain = entry.len() <= EXTERNAL_LEN_MAX && !entry.contains(char::is_control);
    let parts = entry.split_once(':').filter(|_| is_plain);
    parts.is_some_and(|(provider, group)| provider.parse::<Name>().is_ok() && !group.is_empty())
}

fn check_limit(what: &str, count: usize, limit: usize) -> Result<(), Refused> {
    if count <= limit {
        return Ok(());
    }
    Err(Refused::exhausted(
        format!("the limit of {limit} {what} would be exceeded"),
        "remove unused entries",
    ))
}
