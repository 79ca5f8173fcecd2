//! A volume: what a pool holds and a guest sees as a disk.

use serde::{Deserialize, Serialize};

use crate::condition::Condition;
use crate::folders::VolumeKind;
use crate::ids::{HostId, ImageId, PoolId, TaskId, VmId, VolumeId};
use crate::names::{Name, Ref};
use crate::schema::ToSchema;
use crate::units::{Mib, Millis};

/// Largest volume.
pub const SIZE_MAX: Mib = Mib(64 * 1024 * 1024);

/// Request to create a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VolumeCreate {
    /// Name, unique among volumes.
    pub name: Name,
    /// Size in MiB. With `from_image`, at least the image's virtual disk size.
    pub size: Mib,
    /// Disk image that provides the initial contents.
    #[serde(default)]
    pub from_image: Option<Ref>,
    /// Whether to create a full or linked clone of the image.
    #[serde(default, rename = "clone")]
    pub cloning: Cloning,
    /// Host that stores the volume, or that creates it in a shared pool. Default: automatic
    /// placement.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<Ref>,
    /// Pool for the volume. Default: that of the first disk of `for_vm`, or else the only shared
    /// pool, or local storage if there is none. With several, `pool` or `local` is required.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<Ref>,
    /// Use the host's local storage, even if the cluster has a shared pool.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub local: bool,
    /// Volume type.
    #[serde(default, skip_serializing_if = "VolumeKind::is_disk")]
    pub kind: VolumeKind,
    /// Records that the volume is created for this VM, so that tools may delete it with the VM. It
    /// does not attach the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub for_vm: Option<Ref>,
    /// Encrypts the volume. It is also encrypted if its pool or project requires that, or if its
    /// image or all disks of `for_vm` are encrypted.
    #[serde(default, skip_serializing_if = "crate::vms::is_default")]
    pub encrypted: bool,
}

impl VolumeCreate {
    /// An empty one.
    pub fn empty(name: Name, size: Mib) -> Self {
        Self {
            name,
            size,
            from_image: None,
            cloning: Cloning::Full,
            host: None,
            pool: None,
            local: false,
            kind: VolumeKind::Disk,
            for_vm: None,
            encrypted: false,
        }
    }
}

/// Clone type of a volume created from an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Cloning {
    /// An independent copy.
    #[default]
    Full,
    /// A copy-on-write overlay, created instantly and storing only changes. The image cannot be
    /// deleted while the volume exists.
    Linked,
}

impl Cloning {
    /// Whether it is what is understood if nothing is said.
    pub fn is_full(&self) -> bool {
        *self == Self::Full
    }
}

/// Request to rename or grow a volume, which may be in use. Omitted fields are unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VolumeUpdate {
    /// Expected revision. The request fails with `revision_conflict` if the volume has changed.
    #[serde(default)]
    pub revision: Option<u64>,
    /// New size in MiB. Volumes cannot shrink, and file systems must be grown in the guest.
    // 0 stands for an omitted size, because the field's type is released.
    #[serde(default, skip_serializing_if = "crate::vms::is_default")]
    pub size: Mib,
    /// New name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<Name>,
    /// Makes a volume usable as it is: one with the condition `volume_incomplete`, `volume_moved`
    /// or `volume_unconfirmed`, or a stalled copy of an import that was rolled back. Blocks that
    /// were never copied read as zeroes.
    #[serde(default, skip_serializing_if = "crate::vms::is_default")]
    pub accept_incomplete: bool,
}

/// The body of `POST /volumes/{volume}/move`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VolumeMove {
    /// The destination pool. If absent, the volume moves to local storage: on its VM's host, or on
    /// the volume's `host` if it is not attached.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<Ref>,
    /// Deletes the VM snapshots that cannot move with the volume, once it is in the new pool.
    /// Requires the permission to delete the VM's snapshots.
    #[serde(default, skip_serializing_if = "crate::vms::is_default")]
    pub drop_snapshots: bool,
    /// Encrypts or decrypts the volume. `pool` may then be its current pool. By default, the volume
    /// stays as it is, unless the destination or its project requires encryption.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encrypted: Option<bool>,
    /// Rewrites an encrypted volume with a new key. `pool` may then be its current pool.
    #[serde(default, skip_serializing_if = "crate::vms::is_default")]
    pub rekey: bool,
}

/// What a volume move would change besides the pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VolumeMovePreview {
    /// The VM snapshots that cannot move with the volume. If there are any, the move requires
    /// `drop_snapshots`.
    pub snapshots_to_drop: Vec<Name>,
    /// The volume is a linked clone, and becomes independent of its image.
    pub becomes_full_copy: bool,
}

/// Lifecycle phase of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum VolumePhase {
    /// Being created or populated.
    Creating,
    /// Ready for use.
    Ready,
    /// Creation failed; see `condition`.
    Failed,
    /// Deletion is in progress.
    Deleting,
}

/// Progress of a volume's on-demand copy. Problems appear in the volume's `condition`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VolumeCopy {
    /// Part of the volume's size that no longer depends on the source.
    pub copied_bytes: u64,
    /// Recent rate at which `copied_bytes` grows.
    pub bytes_per_second: u64,
    /// Whether the copy has stopped until it is retried.
    pub halted: bool,
}

/// A volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Volume {
    /// Unique ID.
    pub id: VolumeId,
    /// Name.
    pub name: Name,
    /// Owning project. The nil UUID is the default project.
    #[serde(default)]
    pub project: crate::ids::ProjectId,
    /// Host that stores the volume, or that currently manages it in a shared pool.
    pub host: HostId,
    /// Shared pool containing the volume, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<PoolId>,
    /// Size in MiB.
    pub size: Mib,
    /// Space that the volume and its snapshots take, to within 1 % of its size. Absent until it has
    /// been measured, and in Ceph and iSCSI pools. Changes without an event or a new revision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used_bytes: Option<u64>,
    /// Target size in MiB while a resize is in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub growing_to: Option<Mib>,
    /// Whether the guest sees a new size only after its VM restarts. That is so for a SATA disk of
    /// a VM that is running or suspended. Changes without an event or a new revision.
    #[serde(default, skip_serializing_if = "crate::vms::is_default")]
    pub resize_needs_restart: bool,
    /// The task that is moving the volume to another pool, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub move_task: Option<TaskId>,
    /// Present while the volume is usable but part of its content is still at its source.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy: Option<VolumeCopy>,
    /// Source image, if any.
    pub from_image: Option<ImageId>,
    /// Lifecycle phase.
    pub phase: VolumePhase,
    /// VM to which the volume is attached, if any.
    pub attached_to: Option<VmId>,
    /// VM whose snapshots include this detached volume. Until they are deleted, the volume cannot
    /// be deleted or attached to another VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retained_by: Option<VmId>,
    /// VM for which the volume was created, which may have been deleted since. Absent for an
    /// independent volume, and for any volume from before version 0.4.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created_for: Option<VmId>,
    /// Current problem, if any.
    pub condition: Option<Condition>,
    /// Creation time.
    pub created_at: Millis,
    /// Cluster revision of the last change to this object.
    pub revision: u64,
    /// Whether the volume was created as a full or linked clone of the source image.
    #[serde(default, rename = "clone")]
    pub cloning: Cloning,
    /// A move has made this linked clone a full copy, which no longer depends on the image.
    #[serde(default, skip_serializing_if = "crate::vms::is_default")]
    pub flattened: bool,
    /// Volume type.
    #[serde(default, skip_serializing_if = "VolumeKind::is_disk")]
    pub kind: VolumeKind,
    /// Whether the volume and its snapshots are encrypted.
    #[serde(default, skip_serializing_if = "crate::vms::is_default")]
    pub encrypted: bool,
    /// The ID under which the pool stores the volume, if it differs from `id`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stored_as: Option<VolumeId>,
}
