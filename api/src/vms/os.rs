//! Operating systems of guests, and what each finds in its VM where nobody says otherwise.

use serde::{Deserialize, Serialize};

use super::{DiskBus, NicModel};
use crate::schema::ToSchema;

/// Guest operating system. Determines the paravirtual interface exposed to the guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Os {
    /// Other or unknown; treated like Linux.
    #[default]
    Generic,
    /// Linux: KVM's interface, with its clock.
    Linux,
    /// A BSD: KVM's interface.
    Bsd,
    /// Windows 10: Hyper-V's interface, with its clock and timers, instead of KVM's.
    #[serde(rename = "windows10")]
    Windows10,
    /// Windows 11: Hyper-V's interface.
    #[serde(rename = "windows11")]
    Windows11,
    /// Windows Server 2016 or later: Hyper-V's interface.
    WindowsServer,
    /// Linux without virtio 1.0 drivers, such as RHEL 6, SLES 11 or Debian 8. Gets SATA and e1000e.
    LinuxLegacy,
    /// A BSD without virtio 1.0 drivers, such as FreeBSD 12 or pfSense 2.6. Gets SATA and e1000e.
    BsdLegacy,
}

impl Os {
    /// All except the [legacy](Self::LEGACY) systems.
    pub const ALL: [Self; 6] = [
        Self::Generic,
        Self::Linux,
        Self::Bsd,
        Self::Windows10,
        Self::Windows11,
        Self::WindowsServer,
    ];

    /// The systems that cannot drive the virtio 1.0 devices.
    pub const LEGACY: [Self; 2] = [Self::LinuxLegacy, Self::BsdLegacy];

    /// Whether the system is one of [`Self::LEGACY`].
    pub fn is_legacy(self) -> bool {
        Self::LEGACY.contains(&self)
    }

    /// Its name on the wire.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Generic => "generic",
            Self::Linux => "linux",
            Self::Bsd => "bsd",
            Self::Windows10 => "windows10",
            Self::Windows11 => "windows11",
            Self::WindowsServer => "windows_server",
            Self::LinuxLegacy => "linux_legacy",
            Self::BsdLegacy => "bsd_legacy",
        }
    }

    /// What its disks are where nobody says otherwise: NVMe drives for Windows, which has no virtio drivers before somebody
    /// installs them.
    pub fn disk_bus(self) -> DiskBus {
        match self {
            Self::Windows10 | Self::Windows11 | Self::WindowsServer => DiskBus::Nvme,
            Self::Generic | Self::Linux | Self::Bsd => DiskBus::Virtio,
            Self::LinuxLegacy | Self::BsdLegacy => DiskBus::Sata,
        }
    }

    /// The same of its NICs.
    pub fn nic_model(self) -> NicModel {
        match self {
            Self::Windows10 | Self::Windows11 | Self::WindowsServer => NicModel::E1000e,
            Self::Generic | Self::Linux | Self::Bsd => NicModel::Virtio,
            Self::LinuxLegacy | Self::BsdLegacy => NicModel::E1000e,
        }
    }

    /// Whether it gets a TPM where nobody says otherwise: Windows 11 is not installed without one, and Windows Server encrypts its disks
    /// with it.
    pub fn wants_tpm(self) -> bool {
        match self {
            Self::Windows11 | Self::WindowsServer => true,
            Self::Generic | Self::Linux | Self::Bsd | Self::Windows10 => false,
            Self::LinuxLegacy | Self::BsdLegacy => false,
        }
    }

    /// Whether it finds Hyper-V's interface.
    pub fn knows_hyperv(self) -> bool {
        match self {
            Self::Windows10 | Self::Windows11 | Self::WindowsServer => true,
            Self::Generic | Self::Linux | Self::Bsd => false,
            Self::LinuxLegacy | Self::BsdLegacy => false,
        }
    }
}

/// No operating system has this name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the operating system must be generic, linux, linux_legacy, bsd, bsd_legacy, windows10, windows11 or windows_server"
)]
pub struct UnknownOs;

impl std::str::FromStr for Os {
    type Err = UnknownOs;

    fn from_str(text: &str) -> Result<Self, UnknownOs> {
        let mut all = Self::ALL.into_iter().chain(Self::LEGACY);
        all.find(|os| os.as_str() == text).ok_or(UnknownOs)
    }
}
