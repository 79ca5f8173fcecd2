//! Images: kernels, initramfs and disks that were uploaded.
//!
//! `POST /images` makes the record, `PUT /images/{image}/content` streams the bytes; only when their length and
//! SHA-256 are the promised ones the image becomes ready.

use serde::{Deserialize, Serialize};

use crate::appliances::Appliance;
use crate::condition::Condition;
use crate::ids::{HostId, ImageId};
use crate::names::{Name, Ref};
use crate::schema::ToSchema;
use crate::units::Millis;

/// Image type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ImageKind {
    /// A bzImage or ELF kernel.
    Kernel,
    /// An initramfs.
    Initrd,
    /// A disk image in the declared format.
    Disk,
    /// An ISO image for CD-ROM drives.
    Iso,
    /// An OVA archive containing a VM's descriptor and disks.
    Ova,
}

/// Disk image format. An image in any format but `raw` may be compressed or in an archive.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Default, PartialOrd, Ord, Serialize, Deserialize, ToSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum ImageFormat {
    /// Raw disk contents, whatever they look like.
    #[default]
    Raw,
    /// A standalone qcow2 image. Backing files, external data files and encryption are not
    /// supported.
    Qcow2,
    /// A VMDK image: `monolithicSparse`, `streamOptimized`, or an archive of a descriptor and its
    /// flat or split extents.
    Vmdk,
    /// A complete VHDX image, fixed or dynamic, that was closed properly.
    Vhdx,
    /// A complete VHD image, fixed or dynamic.
    Vhd,
    /// A VirtualBox image, fixed or dynamic.
    Vdi,
    /// Detect the format from the content. A ready image reports the detected format.
    Auto,
    /// A disk in any format inside a compressed file (gzip, xz, zstd, bzip2) or a tar or ZIP
    /// archive.
    Archive,
}

/// Request to create an image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ImageCreate {
    /// Name, unique among images.
    pub name: Name,
    /// Image type.
    pub kind: ImageKind,
    /// Format. Must be `raw` unless `kind` is `disk`. Default for a disk: `auto`.
    #[serde(default)]
    pub format: ImageFormat,
    /// File size in bytes.
    pub size_bytes: u64,
    /// SHA-256 of the file, as 64 hexadecimal digits.
    pub sha256: String,
    /// Host that stores the image. Default: the host receiving the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<Ref>,
}

/// Request to update an image. Omitted fields are unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ImageUpdate {
    /// Expected revision. An update fails with `revision_conflict` if the image has changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// New name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<Name>,
}

/// Lifecycle phase of an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ImagePhase {
    /// Waiting for the upload, or the download from `source_url`, to complete.
    Uploading,
    /// Verified.
    Ready,
    /// The content is missing or corrupt; see `condition`.
    Failed,
    /// Deletion is in progress.
    Deleting,
}

/// The images of the guest that `lqx cluster verify` boots.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TestGuest {
    /// The host's own kernel.
    pub kernel: Image,
    /// An initramfs that serves test requests on the serial console.
    pub initrd: Image,
    /// A disk from which UEFI boots that kernel and initramfs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uefi_disk: Option<Image>,
}

impl TestGuest {
    /// The start of the names of these images, and of the test's VMs and volumes.
    pub const NAME_PREFIX: &str = "lqx-verify";
    /// The guest's kernel command line.
    pub const CMDLINE: &str = "console=ttyS0 quiet no_timer_check";
}

/// An image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Image {
    /// Unique ID.
    pub id: ImageId,
    /// Name.
    pub name: Name,
    /// Owning project. The nil UUID is the default project.
    #[serde(default)]
    pub project: crate::ids::ProjectId,
    /// Whether every project can see and use the object.
    #[serde(default)]
    pub shared: bool,
    /// Image type.
    pub kind: ImageKind,
    /// Format.
    pub format: ImageFormat,
    /// Host that stores the image.
    pub host: HostId,
    /// URL from which the host downloads the image, without credentials and query.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_url: Option<String>,
    /// File size in bytes. 0 until a download from `source_url` is verified.
    pub size_bytes: u64,
    /// Virtual disk size of a verified non-raw image, in bytes. This is the minimum size of a
    /// volume created from the image.
    pub virtual_bytes: Option<u64>,
    /// SHA-256 of the file, in hexadecimal. Empty until a download from `source_url` is verified.
    pub sha256: String,
    /// Lifecycle phase.
    pub phase: ImagePhase,
    /// Current problem, if any.
    pub condition: Option<Condition>,
    /// Creation time.
    pub created_at: Millis,
    /// Cluster revision of the last change to this object.
    pub revision: u64,
    /// Contents of an OVA. Present once the image is ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub appliance: Option<Appliance>,
    /// Other hosts that store a copy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub copies: Vec<HostId>,
}
