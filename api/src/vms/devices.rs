//! Disks, NICs and CD-ROM drives of a VM: as they are wanted, and as it has them.

use serde::{Deserialize, Serialize};

use super::{ScsiAddress, ScsiController, is_default};
use crate::ids::{ImageId, NetworkId, VolumeId};
use crate::limits::{NicLimits, RateLimits};
use crate::names::Ref;
use crate::schema::ToSchema;
use crate::security_groups::{NicSecurity, NicSecuritySpec};

/// Most queues of a disk, and most queue pairs of a NIC.
pub const QUEUES_MAX: u8 = 8;

/// Configuration of a CD-ROM drive.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CdromSpec {
    /// Image of kind `iso` to insert. Omit for an empty drive.
    #[serde(default)]
    pub image: Option<Ref>,
}

crate::disk_table! {
/// Configuration of a virtual disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DiskSpec ..device
}

impl DiskSpec {
    /// A writable disk with default settings.
    pub fn new(volume: Ref) -> Self {
        crate::disk_table!(Self {
            volume,
            read_only: false,
            limits: RateLimits::default(),
            bus: None,
            scsi_address: None,
            queues: None,
            on_error: OnDiskError::default(),
            physical_sector_size: None,
            ..
        })
    }
}

/// Virtual disk controller type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum DiskBus {
    /// virtio-blk. Recommended for guests with the driver, including Linux.
    #[default]
    Virtio,
    /// An NVMe drive, for guests that have no virtio driver, such as Windows and its installer.
    Nvme,
    /// virtio-scsi, one controller per disk. For guests that expect `sda` or have only this driver,
    /// as is common with Proxmox guests.
    Scsi,
    /// A SATA disk, one AHCI controller per disk. For guests that have neither virtio nor NVMe
    /// drivers. Slower than the other buses.
    Sata,
    /// VMware Paravirtual SCSI, with several disks per controller. For guests from vSphere.
    Pvscsi,
    /// LSI Logic SAS (SAS1068), with up to 15 disks per controller. For guests from vSphere.
    #[serde(rename = "lsi-sas")]
    LsiSas,
    /// LSI Logic Parallel (53C1030), with up to 15 disks per controller. For guests from vSphere.
    Lsi,
}

impl DiskBus {
    /// The number of targets of a controller, if disks on this bus share controllers.
    pub fn targets(self) -> Option<u8> {
        match self {
            Self::Pvscsi => Some(ScsiAddress::TARGETS),
            Self::LsiSas | Self::Lsi => Some(16),
            Self::Virtio | Self::Nvme | Self::Scsi | Self::Sata => None,
        }
    }

    /// Whether disks on this bus share controllers, and therefore have a [`ScsiAddress`].
    pub fn has_addresses(self) -> bool {
        self.targets().is_some()
    }

    /// Whether this is one of the two LSI Logic controllers.
    pub fn is_lsi(self) -> bool {
        matches!(self, Self::LsiSas | Self::Lsi)
    }

    /// Whether a disk on this bus can be given a number of queues.
    pub fn has_queues(self) -> bool {
        matches!(self, Self::Virtio | Self::Scsi)
    }

    /// Whether it is the one that need not be named.
    pub fn is_virtio(&self) -> bool {
        *self == Self::Virtio
    }
}

/// Action on a host I/O error. Regardless of this setting, running out of space pauses the VM and a
/// failed flush is reported to the guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum OnDiskError {
    /// The guest gets an I/O error.
    #[default]
    Report,
    /// Pause the VM with the condition `disk_fails` and retry every second.
    Pause,
    /// Report success to the guest: failed reads return zeroes and **failed writes are lost**.
    /// Intended for salvaging data from a damaged volume.
    Ignore,
}

impl OnDiskError {
    /// Whether it is the one that need not be named.
    pub fn is_report(&self) -> bool {
        *self == Self::Report
    }
}

/// Virtual NIC model.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum NicModel {
    /// virtio-net. Recommended for guests with the driver, including Linux.
    #[default]
    Virtio,
    /// Intel 82574L, for guests without virtio drivers, such as Windows and its installer. Slower
    /// than virtio, and does not support network boot.
    E1000e,
    /// VMware VMXNET3, for guests from vSphere. Does not support network boot.
    Vmxnet3,
    /// Intel 82545EM, VMware's E1000. For old guests from vSphere. Does not support network boot.
    E1000,
}

impl NicModel {
    /// Whether a NIC of this model can be given a number of queue pairs.
    pub fn has_queues(self) -> bool {
        matches!(self, Self::Virtio | Self::Vmxnet3)
    }

    /// Whether it is the one that need not be named.
    pub fn is_virtio(&self) -> bool {
        *self == Self::Virtio
    }
}

/// Request to update a disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DiskUpdate {
    /// Replaces all rate limits; `{}` removes them.
    pub limits: RateLimits,
}

crate::nic_table! {
/// Request to update a NIC. Omitted fields are unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NicUpdate {
    /// Replaces all rate limits; `{}` removes them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limits: Option<NicLimits>,
} ..changes {}
}

crate::nic_table! {
/// Configuration of a virtual NIC.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NicSpec ..device
}

impl NicSpec {
    /// A NIC with a generated MAC address and default settings.
    pub fn new(network: Ref) -> Self {
        crate::nic_table!(Self {
            network,
            mac: None,
            limits: NicLimits::default(),
            model: None,
            queues: None,
            security: None,
            ..
        })
    }
}

crate::disk_table! {
/// A disk attached to a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Disk {
    /// Volume ID.
    pub volume: VolumeId,
    /// Whether the disk is read-only.
    pub read_only: bool,
    /// I/O limits.
    #[serde(default, skip_serializing_if = "RateLimits::is_empty")]
    pub limits: RateLimits,
    /// Disk bus.
    #[serde(default, skip_serializing_if = "DiskBus::is_virtio")]
    pub bus: DiskBus,
    /// Controller and target on `pvscsi`, `lsi-sas` or `lsi`. On another bus, the address is only
    /// reserved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scsi_address: Option<ScsiAddress>,
    /// Number of virtio queues, 1 to 8. Default: one per vCPU at boot, or 1 on machine type
    /// `q35-lqx-1`. Only for `virtio` and `scsi`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queues: Option<u8>,
    /// Action on a host I/O error.
    #[serde(default, skip_serializing_if = "OnDiskError::is_report")]
    pub on_error: OnDiskError,
    /// Physical sector size that the guest sees, in bytes. If absent, as for disks attached before
    /// version 0.4.0, the guest sees that of the storage, up to 4096.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub physical_sector_size: Option<u16>,
} ..settings {}
}

impl Disk {
    /// The disk's address, if its bus has addresses.
    pub fn address(&self) -> Option<ScsiAddress> {
        self.scsi_address.filter(|_| self.bus.has_addresses())
    }

    /// The controller that the disk shares with others, if its bus has addresses.
    pub fn controller(&self) -> Option<ScsiController> {
        Some(ScsiController::new(self.bus, self.address()?.controller))
    }
}

/// A CD-ROM drive attached to a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Cdrom {
    /// Inserted image, or null if the drive is empty.
    pub image: Option<ImageId>,
}

crate::nic_table! {
/// A NIC attached to a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Nic {
    /// Network ID.
    pub network: NetworkId,
    /// MAC address, as `aa:bb:cc:dd:ee:ff`.
    pub mac: String,
    /// IP address leased by the network's DHCP server, if known. Except on overlay networks, only
    /// the serving host knows this value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// IP address that an overlay, or the DHCP server of an isolated or NAT network, keeps for this
    /// NIC, whether or not the guest has leased it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub assigned_address: Option<String>,
    /// Network rate limits.
    #[serde(default, skip_serializing_if = "NicLimits::is_empty")]
    pub limits: NicLimits,
    /// NIC model.
    #[serde(default, skip_serializing_if = "NicModel::is_virtio")]
    pub model: NicModel,
    /// Number of queue pairs, 1 to 8. Default: one per vCPU at boot, or 1 on machine type
    /// `q35-lqx-1`. Only for `virtio` and `vmxnet3`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queues: Option<u8>,
    /// Security groups and anti-spoofing. Absent if the NIC is unfiltered.
    #[serde(default, skip_serializing_if = "NicSecurity::is_default")]
    pub security: NicSecurity,
} ..settings {}
}

/// A device on a VM's PCI bus. It keeps its slot until it is removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VmPciDevice {
    /// The device: `disk0`, `nic0`, `folder0` or `pci0` by position in the VM's lists, or a name
    /// such as `display`, `cdrom` or `balloon`. Disks with a SCSI address are represented by their
    /// controller, such as `pvscsi0`, `lsi-sas0` or `lsi0`.
    pub device: String,
    /// Bus, device and function as the guest sees them, such as `00:02.0`.
    pub address: String,
    /// Slot on the root bus, 1 to 30: that of the device, or of its hot-plug port. A device or
    /// port that shares its slot has 32 times its PCI function number added.
    pub slot: u8,
    /// Whether the slot is a hot-plug slot. A disk or NIC in one can be hot-removed.
    pub hot_plug: bool,
}
