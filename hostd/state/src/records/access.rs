//! Projects, roles, groups and grants.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use api::access::{Group, RoleDefinition, ScopeKind, SubjectKind};
use api::ids::{GrantId, ProjectId, RoleId, TokenId, UserId, VmId};
use api::names::{Name, Ref};
use api::projects::{DEFAULT_PROJECT, ObjectKind, Quota};
use api::vms::is_default;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::records::table::Record;
use crate::records::{State, Table};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Tables {
    pub(crate) roles: Table<RoleDefinition>,
    pub(crate) groups: Table<Group>,
    /// By the ID of their user, group or token.
    pub(crate) grants: BTreeMap<Uuid, Vec<GrantRecord>>,
}

impl Tables {
    /// Removes the grants and memberships of a deleted user.
    pub(crate) fn forget_user(&mut self, user: UserId, revision: u64) {
        self.forget_subject(user.0);
        let groups = self.groups.iter().filter(|it| it.members.contains(&user));
        for mut group in groups.cloned().collect::<Vec<_>>() {
            group.members.remove(&user);
            group.revision = revision;
            self.groups.put(group);
        }
    }

    /// Removes a deleted provider's groups, which a new provider of that name must not inherit.
    pub(crate) fn forget_provider(&mut self, provider: &Name, revision: u64) {
        let prefix = format!("{provider}:");
        let is_stale = |entry: &String| entry.starts_with(&prefix);
        let groups = self
            .groups
            .iter()
            .filter(|it| it.external.iter().any(is_stale));
        for mut group in groups.cloned().collect::<Vec<_>>() {
            group.external.retain(|entry| !is_stale(entry));
            group.revision = revision;
            self.groups.put(group);
        }
    }

    /// Removes the grants that a user, group or token holds.
    pub(crate) fn forget_subject(&mut self, id: Uuid) {
        self.grants.remove(&id);
    }

    pub(crate) fn held_by(&self, subject: Uuid) -> &[GrantRecord] {
        self.grants.get(&subject).map_or(&[], Vec::as_slice)
    }
}

/// What a grant applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum GrantScope {
    /// The cluster and all projects.
    Cluster,
    /// One project.
    Project(ProjectId),
    /// One VM.
    Vm(VmId),
}

impl GrantScope {
    /// The scope's type.
    pub fn kind(self) -> ScopeKind {
        match self {
            Self::Cluster => ScopeKind::Cluster,
            Self::Project(_) => ScopeKind::Project,
            Self::Vm(_) => ScopeKind::Vm,
        }
    }
}

/// A grant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct GrantRecord {
    /// Unique ID.
    pub id: GrantId,
    /// Type of the holder.
    pub subject_kind: SubjectKind,
    /// ID of the holder.
    pub subject: Uuid,
    /// The granted role.
    pub role: RoleId,
    /// What the role applies to.
    pub scope: GrantScope,
}

/// A project.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectRecord {
    /// Unique ID.
    pub id: ProjectId,
    /// Name.
    pub name: Name,
    /// Free text.
    pub description: String,
    /// Limits.
    pub quota: Quota,
    /// The revision of the last change to the settings. 0 below level 4.
    #[serde(default, skip_serializing_if = "api::vms::is_default")]
    pub revision: u64,
}

impl Record for ProjectRecord {
    fn id(&self) -> Uuid {
        self.id.0
    }
    fn name(&self) -> &Name {
        &self.name
    }
}

/// The default project is stored only after it has been changed.
static DEFAULT: LazyLock<ProjectRecord> = LazyLock::new(|| ProjectRecord {
    id: ProjectId::DEFAULT,
    name: DEFAULT_PROJECT.parse().expect("the name is valid"),
    description: String::new(),
    quota: Quota::default(),
    revision: 0,
});

/// An object of any kind that belongs to a project.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct ObjectId {
    /// Object type.
    pub kind: ObjectKind,
    /// Object ID.
    pub id: Uuid,
}

/// What the caller of a command is not allowed to do. The default allows everything.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Restrictions {
    /// The caller lacks the `cluster_operate` action.
    #[serde(default, skip_serializing_if = "is_default")]
    pub no_host_resources: bool,
    /// The caller lacks the `cluster_admin` action.
    #[serde(default, skip_serializing_if = "is_default")]
    pub no_physical_networks: bool,
    /// The caller lacks the `destroy` action. Set from level 8.
    #[serde(default, skip_serializing_if = "is_default")]
    pub no_destroy: bool,
    /// The caller's grant covers only this VM, so the command can reference only shared objects
    /// and those that the VM already uses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vm: Option<VmId>,
}

impl State {
    /// All groups of users.
    pub fn groups(&self) -> &Table<Group> {
        &self.access.groups
    }

    /// All grants, ordered by holder.
    pub fn grants(&self) -> impl Iterator<Item = &GrantRecord> {
        self.access.grants.values().flatten()
    }

    /// The grants other than those on VMs in the trash, which only let their holders restore them.
    pub fn live_grants(&self) -> impl Iterator<Item = &GrantRecord> {
        let is_trashed = |scope| matches!(scope, GrantScope::Vm(vm) if self.vms.is_trashed(vm.0));
        self.grants().filter(move |it| !is_trashed(it.scope))
    }

    /// The owner of the token that holds the grant.
    pub fn token_owner(&self, grant: &GrantRecord) -> Option<UserId> {
        self.token(TokenId(grant.subject)).map(|token| token.user)
    }

    /// A project.
    pub fn project(&self, id: ProjectId) -> Option<&ProjectRecord> {
        let default = || id.is_default().then(|| &*DEFAULT);
        self.projects.get(id.0).or_else(default)
    }

    /// A project by ID or name.
    pub fn project_ref(&self, reference: &Ref) -> Option<&ProjectRecord> {
        match reference {
            Ref::Id(id) => self.project(ProjectId(*id)),
            Ref::Name(name) if *name == DEFAULT.name => self.project(ProjectId::DEFAULT),
            Ref::Name(name) => self.projects.named(name),
        }
    }

    /// All projects, the default project first.
    pub fn projects(&self) -> impl Iterator<Item = &ProjectRecord> {
        let others = self.projects.iter().filter(|it| !it.id.is_default());
        self.project(ProjectId::DEFAULT).into_iter().chain(others)
    }
}
