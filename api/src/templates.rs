//! Templates: immutable VM configurations with disk images, from which VMs are deployed.

use serde::{Deserialize, Serialize};

use crate::cloud_init::CloudInit;
use crate::condition::Condition;
use crate::ids::{ImageId, TemplateId};
use crate::limits::RateLimits;
use crate::names::{Name, NameError, Ref};
use crate::schema::ToSchema;
use crate::units::{Mib, Millis};
use crate::vms::{DiskBus, OnDiskError, Os, ScsiAddress, VmMade, VmUpdate, is_default};
use crate::volumes::Cloning;
use crate::windows::WindowsCustomization;

/// Maximum number of VMs that one request deploys.
pub const DEPLOY_COUNT_MAX: u32 = 100;

/// Request to create a template from either a VM or a disk image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TemplateCreate {
    /// Name, unique among templates.
    pub name: Name,
    /// VM whose settings, disks and UEFI variables are copied. The VM is not changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vm: Option<Ref>,
    /// Disk image to use as the boot disk, with UEFI, 1 vCPU and 1 GiB of memory by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<Ref>,
    /// Size of the first disk of deployed VMs, in MiB. Default: the size of the source.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_size: Option<Mib>,
    /// Settings that replace those of the source, except `name`, `disks` and `revision`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub settings: VmUpdate,
}

/// Request to update a template. Omitted fields are unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TemplateUpdate {
    /// New name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<Name>,
    /// Expected revision. An update fails with `revision_conflict` if the template has changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

/// Request to deploy VMs from a template. Either all VMs are created or none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TemplateDeploy {
    /// Name of the VM. Several VMs are named `NAME-1`, `NAME-2` and so on.
    pub name: Name,
    /// Number of VMs, 1 to 100. Default: 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub count: Option<u32>,
    /// Number in the name of the first VM. Default: 1, or no number for a single VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_number: Option<u32>,
    /// Target host. Default: automatic placement of each VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<Ref>,
    /// Pool for the volumes. Default: the only shared pool, or local storage if there is none. With
    /// several shared pools, `pool` or `local` is required.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<Ref>,
    /// Use the local storage of each VM's host, even if the cluster has a shared pool.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub local: bool,
    /// Clone type. Default: `linked`, or `full` with a warning if the pool has no linked clones.
    #[serde(default, rename = "clone", skip_serializing_if = "Option::is_none")]
    pub cloning: Option<Cloning>,
    /// Size of the first disk in MiB. Default: the size in the template.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_size: Option<Mib>,
    /// cloud-init settings of the first VM. For further VMs, static addresses count up, and the
    /// host name gets the VM's number. Without this field, the VMs get no cloud-init seed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cloud_init: Option<CloudInit>,
    /// Windows settings of the first VM, in place of `cloud_init`. For further VMs, static
    /// addresses count up, and the computer name gets the VM's number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub windows: Option<Box<WindowsCustomization>>,
    /// Settings that replace those of the template, except `name`, `disks` and `revision`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub settings: VmUpdate,
}

impl TemplateDeploy {
    /// One VM with the template's settings and without cloud-init.
    pub fn new(name: Name) -> Self {
        Self {
            name,
            count: None,
            first_number: None,
            host: None,
            pool: None,
            local: false,
            cloning: None,
            disk_size: None,
            cloud_init: None,
            windows: None,
            settings: VmUpdate::default(),
        }
    }

    /// The number in the name of the VM with this zero-based index, if the names are numbered.
    pub fn number(&self, index: u32) -> Option<u64> {
        let several = self.count.is_some_and(|count| count > 1);
        let first = self.first_number.or(several.then_some(1))?;
        Some(u64::from(first) + u64::from(index))
    }

    /// The name of the VM with this zero-based index.
    pub fn vm_name(&self, index: u32) -> Result<Name, NameError> {
        match self.number(index) {
            Some(number) => format!("{}-{number}", self.name).parse(),
            None => Ok(self.name.clone()),
        }
    }
}

/// Result of deploying a template.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TemplateDeployed {
    /// The new, stopped VMs, in the order of their numbers.
    pub vms: Vec<VmMade>,
    /// Cluster revision produced by this request.
    pub revision: u64,
}

/// Lifecycle phase of a template.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum TemplatePhase {
    /// The disks of the source VM are being copied.
    Creating,
    /// VMs can be deployed.
    Ready,
    /// Creation failed, or an image was lost; see `condition`.
    Failed,
}

crate::disk_table! {
/// A disk of a template.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TemplateDisk {
    /// Image with the disk's contents. It exists once the template is ready.
    pub image: ImageId,
    /// Size of deployed volumes in MiB.
    pub size: Mib,
    /// Disk bus. Default: the bus of the guest operating system.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bus: Option<DiskBus>,
    /// Controller and target on `pvscsi`, `lsi-sas` or `lsi`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scsi_address: Option<ScsiAddress>,
    /// Whether the disk is read-only.
    #[serde(default, skip_serializing_if = "is_default")]
    pub read_only: bool,
    /// I/O limits.
    #[serde(default, skip_serializing_if = "RateLimits::is_empty")]
    pub limits: RateLimits,
    /// Number of virtio queues.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queues: Option<u8>,
    /// Action on a host I/O error.
    #[serde(default, skip_serializing_if = "OnDiskError::is_report")]
    pub on_error: OnDiskError,
    /// Physical sector size that the guest sees, in bytes: 512 or 4096.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub physical_sector_size: Option<u16>,
} ..settings {}
}

/// A template. Only its name can change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Template {
    /// Unique ID.
    pub id: TemplateId,
    /// Name.
    pub name: Name,
    /// Owning project. The nil UUID is the default project.
    #[serde(default)]
    pub project: crate::ids::ProjectId,
    /// Whether every project can see and use the object.
    #[serde(default)]
    pub shared: bool,
    /// Lifecycle phase.
    pub phase: TemplatePhase,
    /// Current problem, if any.
    pub condition: Option<Condition>,
    /// Guest operating system.
    pub os: Os,
    /// Guest memory in MiB.
    pub memory: Mib,
    /// Number of vCPUs.
    pub vcpus: u8,
    /// Disks, in guest order.
    pub disks: Vec<TemplateDisk>,
    /// IDs of the networks of the NICs, in guest order.
    pub networks: Vec<Ref>,
    /// Free-form plain text, which deployed VMs inherit.
    pub notes: String,
    /// Number of existing VMs that were deployed from the template.
    pub vms: u32,
    /// Creation time.
    pub created_at: Millis,
    /// Cluster revision of the last change to this object.
    pub revision: u64,
}
