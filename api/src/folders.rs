//! Volumes that guests share: each mounts them as a file system, without a network (virtiofs).

use serde::{Deserialize, Serialize};

use crate::ids::VolumeId;
use crate::names::Ref;
use crate::schema::ToSchema;

/// Most folders of a VM.
pub const FOLDERS_MAX: usize = 8;
/// Longest name that a guest mounts one by, bytes (virtio 1.3 §5.11.4).
pub const TAG_LEN_MAX: usize = 36;

/// Volume type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum VolumeKind {
    /// A virtual disk.
    #[default]
    Disk,
    /// A shared folder: a host-managed file system that any number of VMs on that host can mount at
    /// once.
    Folder,
}

impl VolumeKind {
    /// Whether it is what is understood if nothing is said.
    pub fn is_disk(&self) -> bool {
        *self == Self::Disk
    }
}

/// Configuration of a shared folder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct FolderSpec {
    /// A volume of kind `folder`, on the VM's host.
    pub volume: Ref,
    /// Mount tag, 1 to 36 bytes. Default: the volume name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tag: Option<String>,
    /// Whether the folder is read-only.
    #[serde(default)]
    pub read_only: bool,
}

/// A shared folder attached to a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Folder {
    /// The volume.
    pub volume: VolumeId,
    /// Mount tag, as in `mount -t virtiofs TAG /mnt`.
    pub tag: String,
    /// Whether the folder is read-only.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
}
