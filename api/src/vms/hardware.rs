//! Machine types, SCSI addresses, and the requests that change a device's type.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{DiskBus, NicModel};
use crate::schema::ToSchema;

/// Largest distance of a VM's real-time clock from UTC, in seconds: about 100 years.
pub const RTC_OFFSET_MAX_SECONDS: i64 = 100 * 365 * 24 * 3600;
/// The valid physical slot numbers. PCI Express has 13 bits for them.
pub const SLOT_NUMBERS: RangeInclusive<u16> = 1..=8191;

/// Version of the virtual hardware. A machine type never changes what its guests see.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize, ToSchema,
)]
pub enum MachineType {
    /// The hardware of versions 0.1.0 and 0.2.0.
    #[default]
    #[serde(rename = "q35-lqx-1")]
    Q35Lqx1,
    /// Adds a clock that the guest can set, a USB tablet by default, and what Windows expects of
    /// interrupts, SMBIOS and Hyper-V.
    #[serde(rename = "q35-lqx-2")]
    Q35Lqx2,
    /// Adds hot-removal of the disks and NICs on the root bus.
    #[serde(rename = "q35-lqx-3")]
    Q35Lqx3,
    /// The hardware of version 0.6.0.
    #[serde(rename = "q35-lqx-4")]
    Q35Lqx4,
    /// The hardware of version 0.7.0.
    #[serde(rename = "q35-lqx-5")]
    Q35Lqx5,
}

impl MachineType {
    /// The type of new VMs once all hosts support it.
    pub const LATEST: Self = Self::Q35Lqx5;

    /// The latest type that a cluster at `level` has.
    pub fn latest_at(level: u32) -> Self {
        match level {
            ..=3 => Self::Q35Lqx1,
            4 | 5 => Self::Q35Lqx2,
            6 => Self::Q35Lqx3,
            7 => Self::Q35Lqx4,
            8.. => Self::Q35Lqx5,
        }
    }

    /// The name in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Q35Lqx1 => "q35-lqx-1",
            Self::Q35Lqx2 => "q35-lqx-2",
            Self::Q35Lqx3 => "q35-lqx-3",
            Self::Q35Lqx4 => "q35-lqx-4",
            Self::Q35Lqx5 => "q35-lqx-5",
        }
    }
}

/// No machine type has this name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the machine type must be q35-lqx-1, q35-lqx-2, q35-lqx-3, q35-lqx-4 or q35-lqx-5")]
pub struct UnknownMachineType;

impl FromStr for MachineType {
    type Err = UnknownMachineType;

    fn from_str(text: &str) -> Result<Self, UnknownMachineType> {
        let all = [
            Self::Q35Lqx1,
            Self::Q35Lqx2,
            Self::Q35Lqx3,
            Self::Q35Lqx4,
            Self::Q35Lqx5,
        ];
        all.into_iter()
            .find(|it| it.as_str() == text)
            .ok_or(UnknownMachineType)
    }
}

/// Position of a disk on the PVSCSI or LSI controllers. VMware writes it as `scsi0:1`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ScsiAddress {
    /// Controller, 0 to 3.
    pub controller: u8,
    /// Target (unit number), 0 to 63 on PVSCSI and 0 to 15 on LSI. Target 7 is the controller itself.
    pub target: u8,
}

impl ScsiAddress {
    /// The number of controllers that a VM can have on each bus.
    pub const CONTROLLERS: u8 = 4;
    /// The number of targets of a PVSCSI controller. See also [`DiskBus::targets`].
    pub const TARGETS: u8 = 64;

    /// Whether a disk can have this address.
    pub fn is_valid(self) -> bool {
        self.controller < Self::CONTROLLERS && self.target < Self::TARGETS && self.target != 7
    }
}

impl fmt::Display for ScsiAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.controller, self.target)
    }
}

/// A controller that several disks share. It displays as its device name, such as `lsi-sas0`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScsiController {
    /// One of the buses that [have addresses](DiskBus::has_addresses).
    pub bus: DiskBus,
    /// The controller in the addresses of its disks.
    pub number: u8,
}

impl ScsiController {
    /// The controller with this number on `bus`.
    pub fn new(bus: DiskBus, number: u8) -> Self {
        Self { bus, number }
    }

    /// Every controller that a VM can have, by ascending number.
    pub fn all() -> impl Iterator<Item = Self> {
        let buses = [DiskBus::Pvscsi, DiskBus::LsiSas, DiskBus::Lsi];
        (0..ScsiAddress::CONTROLLERS).flat_map(move |it| buses.map(|bus| Self::new(bus, it)))
    }

    /// The name of its bus.
    pub fn kind(self) -> &'static str {
        match self.bus {
            DiskBus::LsiSas => "lsi-sas",
            DiskBus::Lsi => "lsi",
            _ => "pvscsi",
        }
    }
}

impl fmt::Display for ScsiController {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.kind(), self.number)
    }
}

/// The text is not a SCSI address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("expected a controller and a target, such as 0:1")]
pub struct InvalidScsiAddress;

impl FromStr for ScsiAddress {
    type Err = InvalidScsiAddress;

    /// Reads `0:1` or `scsi0:1`.
    fn from_str(text: &str) -> Result<Self, InvalidScsiAddress> {
        let text = text.strip_prefix("scsi").unwrap_or(text);
        let (controller, target) = text.split_once(':').ok_or(InvalidScsiAddress)?;
        let number = |text: &str| text.parse().map_err(|_| InvalidScsiAddress);
        Ok(Self {
            controller: number(controller)?,
            target: number(target)?,
        })
    }
}

/// Request to move a disk to another bus.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DiskBusSet {
    /// The new bus.
    pub bus: DiskBus,
    /// Address on `pvscsi`, `lsi-sas` or `lsi`. Default: the previous address, or a free one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scsi_address: Option<ScsiAddress>,
    /// Number of virtio queues. Default: the current number, if the new bus has queues.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queues: Option<u8>,
    /// Physical sector size that the guest sees, in bytes: 512 or 4096. Default: unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub physical_sector_size: Option<u16>,
}

/// Request to change a NIC's model.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NicModelSet {
    /// The new model.
    pub model: NicModel,
    /// Number of queue pairs. Default: the current number, if the new model has queues.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queues: Option<u8>,
}
