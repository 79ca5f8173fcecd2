//! Disks, NICs and CD-ROM drives of a VM: as they are wanted, and as it has them.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

#[cfg(doc)]
use super::Os;
use crate::ids::{ImageId, NetworkId, VolumeId};
use crate::limits::{NicLimits, RateLimits};
use crate::names::Ref;

/// Most queues of a disk, and most queue pairs of a NIC.
pub const QUEUES_MAX: u8 = 8;

/// A CD-ROM drive wanted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CdromSpec {
    /// The disc in it, an image of kind `iso`; none if it is empty.
    #[serde(default)]
    pub image: Option<Ref>,
}

/// A disk wanted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DiskSpec {
    /// The volume.
    pub volume: Ref,
    /// The guest may not write.
    #[serde(default)]
    pub read_only: bool,
    /// How much the guest may ask of it.
    #[serde(default, skip_serializing_if = "RateLimits::is_empty")]
    pub limits: RateLimits,
    /// How the guest reaches it. If absent, as its operating system can out of the box: see [`Os::disk_bus`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bus: Option<DiskBus>,
    /// Queues that its guest's vCPUs use side by side, 1 to [`QUEUES_MAX`]; one if absent. Not of an NVMe drive, whose driver chooses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queues: Option<u8>,
    /// What becomes of a request that its host could not carry out.
    #[serde(default, skip_serializing_if = "OnDiskError::is_report")]
    pub on_error: OnDiskError,
}

/// What a disk is to the guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum DiskBus {
    /// A virtio block device: the best choice for guests that have the driver, as every Linux does.
    #[default]
    Virtio,
    /// An NVMe drive, for guests that have no virtio driver, such as Windows and its installer.
    Nvme,
    /// The only disk of a virtio SCSI host, for guests that know it as `sda` or have that driver alone, as those from Proxmox often do.
    Scsi,
}

impl DiskBus {
    /// Whether it is the one that need not be named.
    pub fn is_virtio(&self) -> bool {
        *self == Self::Virtio
    }
}

/// What becomes of a request to a disk that its host could not carry out. Want of room is always waited out, and a flush that fails always told.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum OnDiskError {
    /// The guest gets an I/O error.
    #[default]
    Report,
    /// The guest stands, and it is tried again every second. The VM's condition is `disk_fails` meanwhile.
    Pause,
    /// The guest is told that it was done: it reads zeroes, and **what it wrote is lost**. For taking what is left from a broken volume.
    Ignore,
}

impl OnDiskError {
    /// Whether it is the one that need not be named.
    pub fn is_report(&self) -> bool {
        *self == Self::Report
    }
}

/// What a NIC is to the guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum NicModel {
    /// A virtio network device: the best choice for guests that have the driver, as every Linux does.
    #[default]
    Virtio,
    /// Intel's 82574L, for guests that have no virtio driver, such as Windows and its installer. It is slower, and firmware does not boot from it.
    E1000e,
}

impl NicModel {
    /// Whether it is the one that need not be named.
    pub fn is_virtio(&self) -> bool {
        *self == Self::Virtio
    }
}

/// `PATCH /vms/{vm}/disks/{volume}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DiskUpdate {
    /// All its limits from now on; `{}` is none.
    pub limits: RateLimits,
}

/// `PATCH /vms/{vm}/nics/{mac}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NicUpdate {
    /// All its limits from now on; `{}` is none.
    pub limits: NicLimits,
}

/// A NIC wanted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NicSpec {
    /// The network.
    pub network: Ref,
    /// Chosen by us when absent. Unicast, `aa:bb:cc:dd:ee:ff`.
    #[serde(default)]
    pub mac: Option<String>,
    /// How much it carries.
    #[serde(default, skip_serializing_if = "NicLimits::is_empty")]
    pub limits: NicLimits,
    /// How the guest reaches it. If absent, as its operating system can out of the box: see [`Os::nic_model`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub model: Option<NicModel>,
    /// Queue pairs of a virtio NIC, each served by a thread of its own, 1 to [`QUEUES_MAX`]; one if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queues: Option<u8>,
}

/// A disk as the VM has it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Disk {
    /// The volume.
    pub volume: VolumeId,
    /// The guest may not write.
    pub read_only: bool,
    /// How much the guest may ask of it.
    #[serde(default, skip_serializing_if = "RateLimits::is_empty")]
    pub limits: RateLimits,
    /// How the guest reaches it.
    #[serde(default, skip_serializing_if = "DiskBus::is_virtio")]
    pub bus: DiskBus,
    /// Queues that its guest's vCPUs use side by side, 1 to [`QUEUES_MAX`]; one if absent. Not of an NVMe drive, whose driver chooses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queues: Option<u8>,
    /// What becomes of a request that its host could not carry out.
    #[serde(default, skip_serializing_if = "OnDiskError::is_report")]
    pub on_error: OnDiskError,
}

/// A CD-ROM drive as the VM has it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Cdrom {
    /// The disc in it; none if it is empty.
    pub image: Option<ImageId>,
}

/// A NIC as the VM has it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Nic {
    /// The network.
    pub network: NetworkId,
    /// Its MAC address, `aa:bb:cc:dd:ee:ff`.
    pub mac: String,
    /// The address leased to it by the network's DHCP, if known. Not agreed, from the host that serves it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// How much it carries.
    #[serde(default, skip_serializing_if = "NicLimits::is_empty")]
    pub limits: NicLimits,
    /// How the guest reaches it.
    #[serde(default, skip_serializing_if = "NicModel::is_virtio")]
    pub model: NicModel,
    /// Queue pairs of a virtio NIC, each served by a thread of its own, 1 to [`QUEUES_MAX`]; one if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queues: Option<u8>,
}
