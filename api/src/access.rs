//! Role-based access control: actions, roles, groups and grants.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::ids::{GrantId, GroupId, HostId, PoolId, ProjectId, RoleId, UserId, VmId};
use crate::names::{Name, Ref};
use crate::schema::ToSchema;
use crate::users::{Permission, Role};

/// The extent of a grant, from narrowest to widest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ScopeKind {
    /// One VM.
    Vm,
    /// One project and all of its objects.
    Project,
    /// The cluster and all projects.
    Cluster,
}

macro_rules! actions {
    ($(#[doc = $doc:literal] $variant:ident $name:literal: $scope:ident, $role:expr;)+) => {
        /// A named privilege. Roles are sets of actions.
        #[derive(
            Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema,
        )]
        #[serde(rename_all = "snake_case")]
        pub enum Action {
            $(#[doc = $doc] $variant,)+
        }

        impl Action {
            /// Every action.
            pub const ALL: &[Self] = &[$(Self::$variant),+];

            /// The action's name in the API.
            pub fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)+ }
            }

            /// What the action allows.
            pub fn description(self) -> &'static str {
                match self { $(Self::$variant => $doc.trim_ascii(),)+ }
            }

            /// The narrowest scope in which a grant of the action has an effect.
            pub const fn narrowest_scope(self) -> ScopeKind {
                match self { $(Self::$variant => ScopeKind::$scope,)+ }
            }

            /// The lowest built-in role that includes the action.
            pub const fn lowest_role(self) -> Option<Role> {
                match self { $(Self::$variant => $role,)+ }
            }
        }
    };
}

const VIEWER: Option<Role> = Some(Role::Viewer);
const OPERATOR: Option<Role> = Some(Role::Operator);
const ADMIN: Option<Role> = Some(Role::Admin);

actions! {
    /// View objects with their tasks, events and metrics. Every role includes this action.
    View "view": Vm, VIEWER;
    /// Start, stop, suspend and reboot VMs.
    VmPower "vm_power": Vm, OPERATOR;
    /// Use consoles, screenshots, vsock ports and logs.
    VmConsole "vm_console": Vm, OPERATOR;
    /// Change the settings and devices of VMs.
    VmConfigure "vm_configure": Vm, OPERATOR;
    /// Create, revert and delete snapshots, and freeze guest file systems.
    VmSnapshot "vm_snapshot": Vm, OPERATOR;
    /// Migrate VMs and live-upgrade their VMM.
    VmMigrate "vm_migrate": Vm, OPERATOR;
    /// Download VMs, volumes, images and memory dumps.
    Export "export": Vm, OPERATOR;
    /// Delete VMs.
    VmDelete "vm_delete": Vm, OPERATOR;
    /// Run programs in guests.
    GuestExec "guest_exec": Vm, None;
    /// Copy files to and from guests.
    GuestFiles "guest_files": Vm, None;
    /// Set passwords and SSH keys in guests.
    GuestCredentials "guest_credentials": Vm, None;
    /// Create, clone, import and deploy VMs.
    VmCreate "vm_create": Project, OPERATOR;
    /// Create, grow, move and delete volumes.
    VolumeManage "volume_manage": Project, OPERATOR;
    /// Create and delete images and templates.
    ImageManage "image_manage": Project, OPERATOR;
    /// Create, verify, protect and delete backups, and cancel backup tasks.
    BackupManage "backup_manage": Project, OPERATOR;
    /// Restore backups, in place or as new VMs.
    BackupRestore "backup_restore": Project, OPERATOR;
    /// Browse backups and download files from them. Holding both `backup_restore` and `export` includes this action.
    BackupFiles "backup_files": Project, OPERATOR;
    /// Assign floating IPs to NICs.
    FloatingIpAssign "floating_ip_assign": Project, OPERATOR;
    /// Delete data permanently: empty the trash, purge objects, delete undo points and recovery points, and shorten their retention.
    Destroy "destroy": Project, ADMIN;
    /// Manage overlay networks, security groups, routers and floating IPs.
    NetworkManage "network_manage": Project, ADMIN;
    /// Grant and revoke roles, up to the caller's own actions.
    AccessManage "access_manage": Project, ADMIN;
    /// View hosts, storage pools, alerts and cluster-wide metrics.
    ClusterView "cluster_view": Cluster, VIEWER;
    /// Silence and acknowledge alerts, and give VMs host resources: PCI devices, pinned CPUs, huge pages and the failover reserve.
    ClusterOperate "cluster_operate": Cluster, OPERATOR;
    /// Manage hosts, storage, physical networks, projects and users. A holder can obtain any action.
    ClusterAdmin "cluster_admin": Cluster, ADMIN;
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl From<Permission> for Action {
    fn from(permission: Permission) -> Self {
        match permission {
            Permission::GuestExec => Self::GuestExec,
            Permission::GuestFiles => Self::GuestFiles,
            Permission::GuestCredentials => Self::GuestCredentials,
        }
    }
}

/// Description of an action.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ActionInfo {
    /// The action.
    pub action: Action,
    /// What the action allows.
    pub description: String,
    /// The narrowest scope in which a grant of the action has an effect.
    pub narrowest_scope: ScopeKind,
    /// IDs of the operations that require the action.
    pub operations: Vec<String>,
}

/// A built-in or custom role.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RoleDefinition {
    /// Unique ID.
    pub id: RoleId,
    /// Name.
    pub name: Name,
    /// Whether this is `viewer`, `operator` or `admin`, which cannot be changed.
    pub built_in: bool,
    /// The role's actions.
    pub actions: BTreeSet<Action>,
    /// Cluster revision of the last change to the settings; 0 if it predates version 0.3.0.
    #[serde(default, skip_serializing_if = "crate::vms::is_default")]
    pub revision: u64,
}

/// Request to create or replace a custom role.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RoleSpec {
    /// Name, unique among roles.
    pub name: Name,
    /// The role's actions. `view` is always added.
    pub actions: BTreeSet<Action>,
    /// Expected revision. An update fails with `revision_conflict` if the role has changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

/// A group of users.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Group {
    /// Unique ID.
    pub id: GroupId,
    /// Name.
    pub name: Name,
    /// Users who were added explicitly.
    pub members: BTreeSet<UserId>,
    /// Groups of identity providers, as `PROVIDER:GROUP`, whose users are also members.
    pub external: BTreeSet<String>,
    /// Revision of the last change.
    pub revision: u64,
}

/// Request to create or replace a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct GroupSpec {
    /// Name, unique among groups.
    pub name: Name,
    /// Users, by name or ID.
    #[serde(default)]
    pub members: Vec<Ref>,
    /// Groups of identity providers, as `PROVIDER:GROUP`.
    #[serde(default)]
    pub external: BTreeSet<String>,
    /// If set, an update fails unless the group is still at this revision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

/// The type of a grant's holder.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum SubjectKind {
    /// A user. The grant applies to the user's sessions.
    User,
    /// Every member of a group.
    Group,
    /// An API token. A token never exceeds its owner's access.
    Token,
}

/// A role that a user, group or token holds in a scope.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Grant {
    /// Unique ID.
    pub id: GrantId,
    /// Type of the holder.
    pub subject_kind: SubjectKind,
    /// ID of the holder.
    pub subject: Uuid,
    /// Name of the holder.
    pub subject_name: Name,
    /// ID of the role.
    pub role: RoleId,
    /// Name of the role.
    pub role_name: Name,
    /// Type of the scope.
    pub scope_kind: ScopeKind,
    /// ID of the project or VM. Absent for the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scope: Option<Uuid>,
    /// Name of the project or VM. Absent for the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scope_name: Option<Name>,
}

/// Request to grant a role.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct GrantCreate {
    /// Type of the holder.
    pub subject_kind: SubjectKind,
    /// Name or ID of a user or group, or ID of an API token.
    pub subject: Ref,
    /// Name or ID of the role.
    pub role: Ref,
    /// Type of the scope.
    pub scope_kind: ScopeKind,
    /// Name or ID of the project or VM. Omit for the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scope: Option<Ref>,
}

/// The caller's effective actions. Each list includes the actions inherited from wider scopes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EffectiveAccess {
    /// Actions on the cluster and on every project.
    pub cluster: BTreeSet<Action>,
    /// Actions on each project that the caller can view.
    pub projects: Vec<ProjectAccess>,
    /// Actions on each VM for which the caller holds a grant.
    pub vms: Vec<VmAccess>,
    /// Storage pools in which the caller can create volumes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pools: Vec<PoolChoice>,
    /// Backup targets to which the caller can back up VMs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub backup_targets: Vec<crate::backup_targets::BackupTargetChoice>,
}

/// What a user who cannot view a storage pool needs to know to choose it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PoolChoice {
    /// Pool ID.
    pub id: PoolId,
    /// Pool name.
    pub name: Name,
    /// Whether all hosts reach the pool, so that VMs can fail over.
    pub shared: bool,
    /// The only host that reaches the pool, if it is not shared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<HostId>,
    /// Whether this is the pool to propose for a new VM: the shared pool with the most space.
    #[serde(default)]
    pub proposed: bool,
}

/// The caller's actions on a project.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ProjectAccess {
    /// Project ID.
    pub id: ProjectId,
    /// Project name.
    pub name: Name,
    /// Actions.
    pub actions: BTreeSet<Action>,
}

/// The caller's actions on a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VmAccess {
    /// VM ID.
    pub id: VmId,
    /// VM name.
    pub name: Name,
    /// Actions.
    pub actions: BTreeSet<Action>,
}
