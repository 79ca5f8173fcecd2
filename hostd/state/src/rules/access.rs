//! A caller's effective actions. Nothing is allowed unless a role or grant allows it.
//!
//! A session holds its cluster-wide role and the grants of its user and the user's groups. An API
//! token holds its cluster-wide role and its own grants, as far as its owner and all of its
//! ancestors currently hold them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{BitAnd, BitOr};
use std::sync::LazyLock;

use api::access::{Action, RoleDefinition, ScopeKind};
use api::ids::{ProjectId, RoleId, VmId};
use api::names::Ref;
use api::projects::ObjectKind;
use api::users::{Permission, Role, TokenKind};
use uuid::Uuid;

use crate::records::access::GrantScope;
use crate::records::users::{TokenRecord, UserRecord};
use crate::records::{Feature, Gather, State};

const _: () = assert!(Action::ALL.len() <= u64::BITS as usize);

/// A set of actions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Actions(u64);

impl Actions {
    /// The actions of a built-in role.
    pub fn of_role(role: Role) -> Self {
        let included = |action: &Action| action.lowest_role().is_some_and(|least| least <= role);
        Action::ALL.iter().copied().filter(included).collect()
    }

    /// The actions that have an effect when granted in such a scope.
    pub fn effective_in(self, scope: ScopeKind) -> Self {
        let fits = |action: &Action| action.narrowest_scope() <= scope;
        self.iter().filter(fits).collect()
    }

    /// Whether the set includes the action.
    pub fn contains(self, action: Action) -> bool {
        self.0 & (1 << action as u32) != 0
    }

    /// Adds `backup_files` to a set that can restore a backup and export the result. A custom role
    /// with all the former actions of `operator` therefore still covers that role.
    fn with_implied(self) -> Self {
        let implied = self.contains(Action::BackupRestore) && self.contains(Action::Export);
        Self(self.0 | (u64::from(implied) << Action::BackupFiles as u32))
    }

    /// The actions in the set.
    pub fn iter(self) -> impl Iterator<Item = Action> {
        let all = Action::ALL.iter().copied();
        all.filter(move |action| self.contains(*action))
    }
}

impl FromIterator<Action> for Actions {
    fn from_iter<T: IntoIterator<Item = Action>>(actions: T) -> Self {
        let bits = actions.into_iter().map(|action| 1 << action as u32);
        Self(bits.fold(0, u64::bitor)).with_implied()
    }
}

impl BitOr for Actions {
    type Output = Self;
    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0).with_implied()
    }
}

impl BitAnd for Actions {
    type Output = Self;
    fn bitand(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }
}

/// What an action is performed on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resource {
    /// The cluster. Only cluster-wide grants apply.
    Cluster,
    /// A project.
    Project(ProjectId),
    /// An object of a project. If it does not exist, only cluster-wide grants apply.
    Object(ObjectKind, Uuid),
    /// Any scope. Rejects callers early, and never replaces the check of a specific resource.
    Anywhere,
}

/// The actions that a caller holds, by scope. The default holds none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rights {
    cluster: Actions,
    projects: BTreeMap<ProjectId, Actions>,
    vms: BTreeMap<VmId, (ProjectId, Actions)>,
}

impl Rights {
    /// Every action, as the local console holds.
    pub fn unlimited() -> Self {
        Self {
            cluster: Action::ALL.iter().copied().collect(),
            ..Self::default()
        }
    }

    /// A cluster-wide built-in role. `permissions` apply from the operator role on.
    pub fn of_role(role: Role, permissions: impl IntoIterator<Item = Permission>) -> Self {
        let permissions = permissions.into_iter().filter(|_| role >= Role::Operator);
        Self {
            cluster: Actions::of_role(role) | permissions.map(Action::from).collect(),
            ..Self::default()
        }
    }

    /// The rights that a user has after signing in.
    pub fn of_user(state: &State, user: &UserRecord) -> Self {
        Self::of_role(user.role, user.permissions.iter().copied()).with_grants_of_user(state, user)
    }

    /// The rights of a session or API token.
    pub fn of_token(state: &State, token: &TokenRecord) -> Self {
        let Some(user) = state.user(token.user) else {
            return Self::default();
        };
        let own = |token: &TokenRecord| {
            Self::of_role(token.role.min(user.role), user.permissions.iter().copied())
        };
        match token.kind {
            TokenKind::Session => own(token).with_grants_of_user(state, user),
            TokenKind::Api => {
                let lineage = [token].into_iter().chain(state.token_ancestors(token));
                lineage.fold(Self::of_user(state, user), |limit, token| {
                    let held = own(token).with_grants(state, token.id.0);
                    held.intersection(&limit)
                })
            }
        }
    }

    /// Whether the holder has every action that `other` has, on every resource.
    pub fn covers(&self, state: &State, other: &Self) -> bool {
        let mut own = self.clone();
        if !state.has(Feature::Trash) {
            // Older hosts decide without this action.
            own.cluster = own.cluster | Actions::from_iter([Action::Destroy]);
        }
        // An intersection drops redundant scopes, so both sides have the same form.
        other.intersection(&own) == other.intersection(other)
    }

    /// Whether the holder may perform the action on the resource.
    pub fn allows(&self, state: &State, action: Action, resource: Resource) -> bool {
        self.cluster.contains(action) || self.actions(state, resource).contains(action)
    }

    /// The holder's actions on a resource.
    pub fn actions(&self, state: &State, resource: Resource) -> Actions {
        match resource {
            Resource::Cluster => self.cluster,
            Resource::Project(project) => self.on_project(project),
            Resource::Object(kind, id) => match state.object(kind, id) {
                None => self.cluster,
                Some(object) if object.shared => {
                    let view = self.anywhere() & Actions::from_iter([Action::View]);
                    self.on_project(object.project) | view
                }
                Some(object) if kind == ObjectKind::Vm => self.on_vm(VmId(id), object.project),
                Some(object) => self.on_project(object.project),
            },
            Resource::Anywhere => self.anywhere(),
        }
    }

    /// The highest built-in role that the holder's cluster-wide actions cover. An administrator
    /// without `destroy` is still an administrator.
    pub fn cluster_role(&self) -> Role {
        let held = self.cluster | Actions::from_iter([Action::Destroy]);
        let covers = |role: &Role| {
            let needed = Actions::of_role(*role);
            held & needed == needed
        };
        let mut roles = [Role::Admin, Role::Operator, Role::Viewer].into_iter();
        roles.find(covers).unwrap_or(Role::None)
    }

    /// The projects in which the holder has a grant on the project or on one of its VMs.
    pub fn projects(&self) -> BTreeSet<ProjectId> {
        let of_vms = self.vms.values().map(|(project, _)| *project);
        self.projects.keys().copied().chain(of_vms).gather()
    }

    /// The VMs on which the holder has a grant.
    pub fn vms(&self) -> impl Iterator<Item = VmId> {
        self.vms.keys().copied()
    }

    fn on_project(&self, project: ProjectId) -> Actions {
        self.cluster | self.projects.get(&project).copied().unwrap_or_default()
    }

    fn on_vm(&self, vm: VmId, project: ProjectId) -> Actions {
        let own = self.vms.get(&vm).map(|(_, actions)| *actions);
        self.on_project(project) | own.unwrap_or_default()
    }

    fn anywhere(&self) -> Actions {
        let of_vms = self.vms.values().map(|(_, actions)| actions);
        let all = self.projects.values().chain(of_vms).copied();
        all.fold(self.cluster, Actions::bitor)
    }

    fn with_grants_of_user(self, state: &State, user: &UserRecord) -> Self {
        let external: BTreeSet<String> = user.provider_groups().gather();
        let groups = state.groups().iter().filter(|group| {
            group.members.contains(&user.id) || !group.external.is_disjoint(&external)
        });
        let subjects = groups.map(|group| group.id.0).chain([user.id.0]);
        subjects.fold(self, |rights, subject| rights.with_grants(state, subject))
    }

    fn with_grants(mut self, state: &State, subject: Uuid) -> Self {
        for grant in state.access.held_by(subject) {
            let role = state.role_ref(&Ref::Id(grant.role.0));
            let actions: Actions = role.iter().flat_map(|it| &it.actions).copied().collect();
            let held = match grant.scope {
                GrantScope::Cluster => &mut self.cluster,
                GrantScope::Project(project) => self.projects.entry(project).or_default(),
                GrantScope::Vm(vm) => {
                    let empty = (state.vms.project(vm.0), Actions::default());
                    &mut self.vms.entry(vm).or_insert(empty).1
                }
            };
            *held = *held | actions.effective_in(grant.scope.kind());
        }
        self
    }

    /// The actions that both hold on each resource. Only scopes that add to the wider scope are kept.
    fn intersection(&self, other: &Self) -> Self {
        let mut both = Self {
            cluster: self.cluster & other.cluster,
            ..Self::default()
        };
        for project in self.projects.keys().chain(other.projects.keys()) {
            let actions = self.on_project(*project) & other.on_project(*project);
            if actions != both.cluster {
                both.projects.insert(*project, actions);
            }
        }
        for (vm, (project, _)) in self.vms.iter().chain(&other.vms) {
            let actions = self.on_vm(*vm, *project) & other.on_vm(*vm, *project);
            if actions != both.on_project(*project) {
                both.vms.insert(*vm, (*project, actions));
            }
        }
        both
    }
}

/// The built-in roles are not stored, so they gain the actions of later versions.
pub(crate) static BUILT_IN: LazyLock<[RoleDefinition; 3]> = LazyLock::new(|| {
    let roles = [
        (1, "viewer", Role::Viewer),
        (2, "operator", Role::Operator),
        (3, "admin", Role::Admin),
    ];
    roles.map(|(id, name, role)| RoleDefinition {
        id: RoleId(Uuid::from_u128(id)),
        name: name.parse().expect("the name is valid"),
        built_in: true,
        revision: 0,
        actions: Actions::of_role(role).iter().gather(),
    })
});

impl State {
    /// A role by ID or name.
    pub fn role_ref(&self, reference: &Ref) -> Option<&RoleDefinition> {
        let built_in = BUILT_IN.iter().find(|role| match reference {
            Ref::Id(id) => role.id.0 == *id,
            Ref::Name(name) => role.name == *name,
        });
        built_in.or_else(|| self.access.roles.find(reference))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_of_the_operator_role_from_before_backup_files_still_covers_it() {
        let operator = Actions::of_role(Role::Operator);
        let without = |absent: &[Action]| -> Actions {
            operator.iter().filter(|it| !absent.contains(it)).collect()
        };
        assert_eq!(without(&[Action::BackupFiles]), operator);
        let halves = [Action::Export, Action::BackupRestore];
        let [restores, exports] = halves.map(|it| without(&[Action::BackupFiles, it]));
        assert!(!restores.contains(Action::BackupFiles) && !exports.contains(Action::BackupFiles));
        assert_eq!(restores | exports, operator);
    }
}
