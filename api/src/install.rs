//! Installing onto a disk. These calls answer only on a machine that was booted from a medium.

use serde::{Deserialize, Serialize};

use crate::error::ApiError;
use crate::hosts::DiskInfo;
use crate::joining::Invitation;
use crate::names::Name;
use crate::schema::ToSchema;
use crate::system::NetworkSettings;
use crate::units::Percent;

/// Request to install limiquantix on a disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct InstallRequest {
    /// The disk: kernel name (`nvme0n1`), `/dev/…` path or serial number. Must name exactly one
    /// disk.
    pub disk: String,
    /// Confirmation to erase the disk. Must name the same disk unless that disk is blank.
    #[serde(default)]
    pub erase: Option<String>,
    /// Host name. Default: the name from DHCP, or else `lqx-` and the end of a MAC address.
    #[serde(default)]
    pub hostname: Option<Name>,
    /// Management network settings. Default: DHCP.
    #[serde(default)]
    pub network: Option<NetworkSettings>,
    /// Cluster to join after installation, if any.
    #[serde(default)]
    pub join: Option<Invitation>,
    /// Add this host's blank disks to the cluster's replicated pool, as soon as there is one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub contribute_blank_disks: bool,
    /// Encrypt the data partition and all pool disks of this host. Default: only with a usable
    /// TPM 2.0. `true` refuses to install without one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encrypt_data: Option<bool>,
    /// Validate the request without writing to the disk.
    #[serde(default)]
    pub dry_run: bool,
}

/// Installation steps, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum InstallStep {
    /// Find the medium and the disk; check sizes and consent.
    Check,
    /// Write the partition table.
    Partition,
    /// Create the file systems.
    Format,
    /// Copy loader and UKI.
    Copy,
    /// Read back and compare.
    Verify,
    /// Write name and addresses to the state partition.
    Configure,
    /// Make the disk bootable. This is the last write.
    Activate,
    /// Restart from the disk.
    Reboot,
}

/// Installer state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum InstallPhase {
    /// Waiting for an installation request.
    Waiting,
    /// Installation is in progress.
    Running {
        /// Current step.
        step: InstallStep,
        /// Overall progress.
        progress: Percent,
        /// Human-readable status.
        detail: String,
    },
    /// Installation failed and can be retried.
    Failed {
        /// Step that failed.
        step: InstallStep,
        /// Cause of the failure.
        error: ApiError,
    },
    /// Installation is complete and the machine is rebooting.
    Done,
}

/// Installer status.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct InstallStatus {
    /// The version on the medium.
    pub version: String,
    /// The disks of this machine.
    pub disks: Vec<DiskInfo>,
    /// The names of the disks that belong to a firmware RAID, which the installer refuses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub firmware_raid_disks: Vec<String>,
    /// Installer state.
    pub phase: InstallPhase,
    /// Whether the machine booted in 64-bit UEFI mode, which the installed system needs.
    #[serde(default)]
    pub uefi: bool,
    /// Whether a seed that appears now would start an unattended install.
    #[serde(default)]
    pub awaits_seed: bool,
}
