//! The declarative update of a VM: the caller states the result, and the host plans the changes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{
    DiskBus, DiskBusSet, NicModel, NicModelSet, OnDiskError, ScsiAddress, Vm, VmUpdate, is_default,
};
use crate::cloud_init::CloudInit;
use crate::ids::{TaskId, VolumeId};
use crate::limits::{NicLimits, RateLimits};
use crate::names::Ref;
use crate::schema::ToSchema;

/// The desired configuration of a VM. Whatever is omitted keeps its value, also within a device.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmApply {
    /// Only validate the request and report its changes. A dry run does not need `allow_restart`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub dry_run: bool,
    /// Shut down and start a running VM if a change needs that, or if a hot-plug operation fails.
    /// The guest has 60 seconds to shut down. A restart requires `vm_power`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub allow_restart: bool,
    /// The settings, without `disks` and `nics`. A boot order refers to the desired lists; if it is
    /// omitted, its entries follow their devices.
    #[serde(default, skip_serializing_if = "is_default")]
    pub settings: VmUpdate,
    /// Whether firmware boot enforces Secure Boot. Unlike `settings.boot`, it keeps the boot order.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secure_boot: Option<bool>,
    /// All disks, in guest order. Other disks are detached.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disks: Option<Vec<DesiredDisk>>,
    /// Also delete those detached volumes that were created for this VM, and their data. Requires
    /// `volume_manage`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub delete_detached_volumes: bool,
    /// All NICs, in guest order. Other NICs are detached.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nics: Option<Vec<DesiredNic>>,
    /// Replaces the cloud-init settings; an omitted host name or user data is kept. `interfaces`
    /// refers to the desired NICs. Without this field, each NIC keeps its static addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cloud_init: Option<CloudInit>,
    /// Removes the cloud-init settings, if the VM has any.
    #[serde(default, skip_serializing_if = "is_default")]
    pub remove_cloud_init: bool,
    /// Changes to store for the next start, if all other changes succeed. Cannot be combined with
    /// `allow_restart`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_start: Option<Box<VmNextStart>>,
}

/// The part of a desired configuration that becomes the VM's pending changes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct VmNextStart {
    /// Settings, as for `vm_pending_update`. A boot order refers to the desired devices.
    #[serde(default, skip_serializing_if = "is_default")]
    pub settings: VmUpdate,
    /// The buses of disks, by volume name or ID.
    #[serde(default, skip_serializing_if = "is_default")]
    pub disks: BTreeMap<String, DiskBusSet>,
    /// The models of NICs, by MAC address.
    #[serde(default, skip_serializing_if = "is_default")]
    pub nics: BTreeMap<String, NicModelSet>,
}

crate::disk_table! {
/// A disk of the desired VM, identified by its volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DesiredDisk {
    /// Volume name or ID.
    pub volume: Ref,
    /// Whether the disk is read-only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub read_only: Option<bool>,
    /// I/O limits; `{}` removes them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limits: Option<RateLimits>,
    /// Disk bus.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bus: Option<DiskBus>,
    /// Controller and target on `pvscsi`, `lsi-sas` or `lsi`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scsi_address: Option<ScsiAddress>,
    /// Number of virtio queues, 1 to 8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queues: Option<u8>,
    /// Action on a host I/O error.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_error: Option<OnDiskError>,
    /// Physical sector size that the guest sees, in bytes: 512 or 4096.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub physical_sector_size: Option<u16>,
} ..patch {}
}

crate::nic_table! {
/// A NIC of the desired VM, identified by its MAC address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DesiredNic {
    /// Network name or ID.
    pub network: Ref,
    /// Unicast MAC address. Without it, the entry stands for the first remaining NIC on the same
    /// network, else for the first NIC that no other entry stands for, else for a new NIC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mac: Option<String>,
    /// Network rate limits; `{}` removes them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limits: Option<NicLimits>,
    /// NIC model.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub model: Option<NicModel>,
    /// Number of queue pairs, 1 to 8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queues: Option<u8>,
    /// Security group names or IDs, at most 16.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub security_groups: Option<Vec<Ref>>,
    /// Whether forged MAC, ARP, IP and DHCP traffic is dropped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub anti_spoofing: Option<bool>,
    /// IP addresses or prefixes that the guest uses in addition to an assigned address, at most 32.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub addresses: Option<Vec<String>>,
} ..patch {}
}

/// One difference between a VM and its desired configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VmDifference {
    /// `disks`, `nics`, `cloud_init`, `secure_boot`, `next_start`, or a field of `settings` such as
    /// `memory`.
    pub field: String,
    /// The disk's volume ID or the NIC's MAC address, if the change concerns one device.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device: Option<String>,
    /// The change in words, such as "attach volume `data`". Never contains a secret.
    pub description: String,
    /// Whether the VM, which is running or suspended, must be shut down for the change.
    pub needs_restart: bool,
    /// Whether the change deletes a volume.
    pub destroys_data: bool,
}

/// Result of applying a desired configuration, or of its dry run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VmApplied {
    /// The VM with the desired configuration in canonical form. A MAC address that a dry run
    /// generates is not reserved.
    pub vm: Vm,
    /// The changes. Empty if the VM already has the configuration, and in the reply to a retry.
    pub changes: Vec<VmDifference>,
    /// Volumes that are deleted when the task succeeds. They disappear shortly afterwards.
    pub deleted_volumes: Vec<VolumeId>,
    /// The task that makes all changes or none. Absent in a dry run, and if nothing changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub task: Option<TaskId>,
    /// Cluster revision that the reply reflects.
    pub revision: u64,
}
