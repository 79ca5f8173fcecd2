//! Projects: the owners of VMs and related objects, with quotas and sharing.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::ids::ProjectId;
use crate::names::{Name, Ref};
use crate::schema::ToSchema;
use crate::units::Mib;

/// Request header with the ID or percent-encoded name of the project in which a request creates
/// objects, resolves names and lists.
pub const PROJECT_HEADER: &str = "lqx-project";
/// Name of the project that always exists.
pub const DEFAULT_PROJECT: &str = "default";

impl ProjectId {
    /// The default project, which owns every object that was not created in another project.
    pub const DEFAULT: Self = Self(Uuid::nil());

    /// Whether this is the default project.
    pub fn is_default(&self) -> bool {
        *self == Self::DEFAULT
    }
}

impl Default for ProjectId {
    fn default() -> Self {
        Self::DEFAULT
    }
}

/// Upper limits on a project's usage. An omitted limit is unlimited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Quota {
    /// vCPUs of all VMs, running or not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vcpus: Option<u64>,
    /// Memory of all VMs, running or not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_mib: Option<Mib>,
    /// Provisioned size of all volumes and images.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage_mib: Option<Mib>,
    /// Floating IPs. Without this limit, only cluster administrators can allocate them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub floating_ips: Option<u64>,
}

/// The amounts that count against a project's quota.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ProjectUsage {
    /// Number of VMs.
    pub vms: u64,
    /// vCPUs of all VMs.
    pub vcpus: u64,
    /// Memory of all VMs.
    pub memory_mib: u64,
    /// Provisioned size of all volumes and images outside the trash.
    pub storage_mib: u64,
    /// The same for the trash, which has an allowance of its own, equal to the storage quota.
    #[serde(default, skip_serializing_if = "crate::vms::is_default")]
    pub trash_mib: u64,
    /// Number of floating IPs.
    pub floating_ips: u64,
}

/// A project.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Project {
    /// Unique ID. The default project has the nil UUID.
    pub id: ProjectId,
    /// Name.
    pub name: Name,
    /// Free text.
    pub description: String,
    /// Limits.
    pub quota: Quota,
    /// Current usage.
    pub usage: ProjectUsage,
    /// Cluster revision of the last change to the settings; 0 if it predates version 0.3.0.
    #[serde(default)]
    pub revision: u64,
    /// Whether every new or moved volume is encrypted.
    #[serde(default, skip_serializing_if = "crate::vms::is_default")]
    pub encryption_required: bool,
}

/// Request to create a project or replace its settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ProjectSpec {
    /// Name, unique among projects. The default project cannot be renamed.
    pub name: Name,
    /// Free text: one line of at most 256 bytes.
    #[serde(default)]
    pub description: String,
    /// Limits. A limit below the current usage only prevents further growth.
    #[serde(default)]
    pub quota: Quota,
    /// Expected revision. An update fails with `revision_conflict` if the project has changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

/// A type of object that belongs to a project.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ObjectKind {
    /// A VM, with its snapshots.
    Vm,
    /// A volume.
    Volume,
    /// An image.
    Image,
    /// A template.
    Template,
    /// A network.
    Network,
    /// A security group.
    SecurityGroup,
    /// A router, with its floating IPs.
    Router,
    /// A backup of a VM.
    Backup,
}

impl ObjectKind {
    /// Every kind.
    pub const ALL: &[Self] = &[
        Self::Vm,
        Self::Volume,
        Self::Image,
        Self::Template,
        Self::Network,
        Self::SecurityGroup,
        Self::Router,
        Self::Backup,
    ];

    /// The kind's name in messages.
    pub fn noun(self) -> &'static str {
        match self {
            Self::Vm => "VM",
            Self::Volume => "volume",
            Self::Image => "image",
            Self::Template => "template",
            Self::Network => "network",
            Self::SecurityGroup => "security group",
            Self::Router => "router",
            Self::Backup => "backup",
        }
    }
}

/// A reference to an object of a project.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ObjectRef {
    /// Object type.
    pub kind: ObjectKind,
    /// ID, or name in the request's project.
    pub object: Ref,
}

/// Request to move objects into a project, all or none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ProjectMove {
    /// The objects. A VM takes its volumes and backups along, and a template its own images.
    pub objects: Vec<ObjectRef>,
}

/// Request to share an object with all projects, or to stop sharing it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SharingSet {
    /// Whether every project can see and use the object.
    pub shared: bool,
}
