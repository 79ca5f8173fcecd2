//! What a host's kernel and disks report about the machine.

use serde::{Deserialize, Serialize};

use crate::condition::Condition;
use crate::ids::VmId;
use crate::schema::ToSchema;
use crate::units::Millis;

/// The health of a host's hardware and kernel.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
pub struct HostHealth {
    /// Space on the state partition. Absent if it is not a file system of its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state_partition: Option<PartitionSpace>,
    /// The last kernel crash that the firmware recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_crash: Option<KernelMessage>,
    /// The last serious kernel message since the boot, such as a memory or disk error.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_kernel_error: Option<KernelMessage>,
    /// Local SATA, SAS and NVMe disks.
    pub disks: Vec<DiskHealth>,
    /// VMs that keep waiting for memory from the host's memory tier.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stalled_vms: Vec<VmId>,
    /// Current problems with the host's virtualization support, network, clock and devices.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<Condition>,
}

/// Size and free space of a file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PartitionSpace {
    /// Total size in bytes.
    pub total_bytes: u64,
    /// Available space in bytes.
    pub free_bytes: u64,
}

impl PartitionSpace {
    /// The percentage that is not available.
    pub fn used_percent(self) -> u64 {
        let used = self.total_bytes.saturating_sub(self.free_bytes);
        used.saturating_mul(100) / self.total_bytes.max(1)
    }
}

/// A line of the kernel's log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct KernelMessage {
    /// Timestamp.
    pub at: Millis,
    /// The kernel's text.
    pub message: String,
}

/// Assessment of a disk's SMART data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum DiskStatus {
    /// The disk reports no problem.
    Healthy,
    /// The disk is nearly worn out, is outside its temperature range or has unreadable sectors.
    Warning,
    /// The disk reports that it has failed or is about to.
    Failing,
    /// The disk has no SMART data, is in standby or did not answer.
    #[default]
    Unknown,
}

/// A disk's SMART data. Values that the disk does not report are absent.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
pub struct DiskHealth {
    /// Kernel name, or the position behind a RAID controller, such as `bus/0:megaraid,2`.
    pub name: String,
    /// Model.
    pub model: String,
    /// Serial number; empty if unavailable.
    pub serial: String,
    /// Assessment.
    pub status: DiskStatus,
    /// The reasons for any status but `healthy`.
    pub problems: Vec<String>,
    /// Temperature in degrees Celsius.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub temperature_celsius: Option<i64>,
    /// Used share of an SSD's rated endurance, in percent. It can exceed 100.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wear_percent: Option<u64>,
    /// Media errors (NVMe), reallocated sectors (SATA) or grown defects (SAS) in the disk's life.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub media_errors: Option<u64>,
    /// Hours of operation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub power_on_hours: Option<u64>,
}
