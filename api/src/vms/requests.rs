//! Requests to create and update a VM.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{
    BootSpec, CdromSpec, CpuModel, DiskSpec, Firmware, MachineType, NicSpec, OnCrash, OnPanic, Os,
    Watchdog, is_default,
};
use crate::affinity::Affinity;
use crate::backing::Backing;
use crate::cloud_init::CloudInit;
use crate::failover::{OnHang, OnHostLoss, RestartPriority};
use crate::folders::FolderSpec;
use crate::graphics::Graphics;
use crate::names::{Name, Ref};
use crate::pci::PciAddress;
use crate::schema::ToSchema;
use crate::units::Mib;
use crate::users::Secret;

crate::vm_table! {
/// The definition of a VM, and the request to create one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmCreate ..definition {
    /// Sets `rtc_offset_seconds` to the present offset of a time zone, such as `Europe/Berlin` or
    /// `+01:00`. Windows expects its own zone, and applies daylight saving time itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
}
}

impl VmCreate {
    /// One vCPU, no disk, no NIC, everything else as if not asked for.
    pub fn new(name: Name, memory: Mib, boot: BootSpec) -> Self {
        crate::vm_table!(Self {
            name,
            memory,
            vcpus: 1,
            boot,
            disks: Vec::new(),
            nics: Vec::new(),
            on_crash: OnCrash::default(),
            autostart: false,
            uuid: None,
            display: None,
            graphics: Graphics::default(),
            cpu: None,
            cdroms: Vec::new(),
            os: Os::default(),
            on_panic: OnPanic::default(),
            memory_max: None,
            vcpus_max: None,
            numa_nodes: None,
            watchdog: Watchdog::None,
            tpm: None,
            machine: None,
            time_zone: None,
            on_hang: OnHang::default(),
            on_host_loss: OnHostLoss::default(),
            restart_priority: RestartPriority::default(),
            start_after: Vec::new(),
            affinity: Affinity::default(),
            backing: Backing::default(),
            resource_pool: None,
            passthrough: Vec::new(),
            pci_slots: BTreeMap::new(),
            folders: Vec::new(),
            cloud_init: None,
            ovf_environment: None,
            host: None,
            ..
        })
    }
}

crate::vm_table! {
/// Request to update a VM. Omitted fields are unchanged, and a field can always have its present
/// value. The VM must be stopped, except to change `name`, `autostart`, the `on_*` policies, the
/// watchdog's action, `restart_priority`, `start_after`, `affinity` and fields described as
/// changeable at any time.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmUpdate {
    /// Expected revision. The request fails with `revision_conflict` if the VM has changed.
    #[serde(default)]
    pub revision: Option<u64>,
    /// New name. Volumes keep their names.
    #[serde(default)]
    pub name: Option<Name>,
    /// Guest memory in MiB.
    #[serde(default)]
    pub memory: Option<Mib>,
    /// Number of vCPUs.
    #[serde(default)]
    pub vcpus: Option<u8>,
    /// Boot configuration.
    #[serde(default)]
    pub boot: Option<BootSpec>,
    /// Replaces all disks.
    #[serde(default)]
    pub disks: Option<Vec<DiskSpec>>,
    /// Replaces all NICs.
    #[serde(default)]
    pub nics: Option<Vec<NicSpec>>,
    /// Action after a crash.
    #[serde(default)]
    pub on_crash: Option<OnCrash>,
    /// Whether the VM starts when its host boots.
    #[serde(default)]
    pub autostart: Option<bool>,
    /// Whether the VM has a display, keyboard and pointer.
    #[serde(default)]
    pub display: Option<bool>,
    /// Display adapter type.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub graphics: Option<Graphics>,
    /// CPU model.
    #[serde(default)]
    pub cpu: Option<CpuModel>,
    /// Replaces all CD-ROM drives.
    #[serde(default)]
    pub cdroms: Option<Vec<CdromSpec>>,
    /// Guest operating system.
    #[serde(default)]
    pub os: Option<Os>,
    /// Action after a guest kernel panic. A change from or to `stay` is effective from the next
    /// start.
    #[serde(default)]
    pub on_panic: Option<OnPanic>,
    /// Upper limit for memory hot-add, in MiB. Set to `memory` to disable hot-add.
    #[serde(default)]
    pub memory_max: Option<Mib>,
    /// Upper limit for vCPU hot-add. Also enables hot-remove.
    #[serde(default)]
    pub vcpus_max: Option<u8>,
    /// Number of virtual NUMA nodes.
    #[serde(default)]
    pub numa_nodes: Option<u8>,
    /// Watchdog device and its timeout action.
    #[serde(default)]
    pub watchdog: Option<Watchdog>,
    /// Whether the VM has a TPM 2.0. The state of a removed TPM is kept until the VM is deleted.
    #[serde(default)]
    pub tpm: Option<bool>,
    /// Machine type. Changeable at any time: a running or suspended VM gets it at its next boot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<MachineType>,
    /// Sets `rtc_offset_seconds` to the present offset of a time zone, such as `Europe/Berlin` or
    /// `+01:00`. Windows expects its own zone, and applies daylight saving time itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
} ..patch {
    /// HA policy on host failure. `restart` protects a running VM from its next start or live
    /// migration.
    #[serde(default)]
    pub on_host_loss: Option<OnHostLoss>,
    /// Action when the guest hangs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_hang: Option<OnHang>,
    /// Priority for automatic starts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restart_priority: Option<RestartPriority>,
    /// Replaces the VMs that must be healthy before this VM starts automatically.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_after: Option<Vec<Ref>>,
    /// Placement rules, effective from the next start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub affinity: Option<Affinity>,
    /// CPU pinning and memory backing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backing: Option<Backing>,
    /// Moves the VM into this resource pool. Changeable at any time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resource_pool: Option<Ref>,
    /// Replaces all PCI passthrough devices.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub passthrough: Option<Vec<PciAddress>>,
    /// Moves devices to other PCI slots, such as `{"disk0": 1, "nic0": 5}`. The guest may take a
    /// moved device for a new one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pci_slots: Option<BTreeMap<String, u8>>,
    /// Replaces all shared folders.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub folders: Option<Vec<FolderSpec>>,
    /// Replaces the OVF environment. An empty string removes the environment and its CD.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ovf_environment: Option<Secret>,
    /// Settings to reset to their defaults. Sending `null` for such a setting does the same.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub clear: Vec<VmSetting>,
}
}

/// An optional setting that an update can reset to its default.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum VmSetting {
    /// The limit for memory hot-add.
    MemoryMax,
    /// The limit for vCPU hot-add.
    VcpusMax,
    /// The number of virtual NUMA nodes.
    NumaNodes,
    /// The resource pool, which becomes that of the VM's project, if any.
    ResourcePool,
    /// The downtime target for live migration.
    MigrationDowntimeMs,
    /// Whether the VM has a USB tablet.
    UsbTablet,
    /// The memory guarantee, which becomes that of the resource pool.
    MemoryGuaranteePercent,
    /// The number of hot-plug slots.
    HotplugSlots,
    /// The number of I/O threads for each disk.
    IoThreads,
    /// The number of cores of each CPU socket.
    CoresPerSocket,
}
