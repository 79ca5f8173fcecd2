//! A VM: what is wanted, what is observed, what may be done.

mod apply;
mod definition;
mod devices;
mod firmware;
mod hardware;
mod identity;
mod os;
mod policies;
mod requests;
mod settings;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub use self::apply::{DesiredDisk, DesiredNic, VmApplied, VmApply, VmDifference, VmNextStart};
pub use self::definition::{
    DISK_SETTINGS, NIC_SETTINGS, Setting, SettingChange, SettingDescription, Transfer, VM_SETTINGS,
};
pub use self::devices::{
    Cdrom, CdromSpec, Disk, DiskBus, DiskSpec, DiskUpdate, Nic, NicModel, NicSpec, NicUpdate,
    OnDiskError, QUEUES_MAX, VmPciDevice,
};
pub use self::firmware::Firmware;
pub use self::hardware::{
    DiskBusSet, InvalidScsiAddress, MachineType, NicModelSet, RTC_OFFSET_MAX_SECONDS, SLOT_NUMBERS,
    ScsiAddress, ScsiController, UnknownMachineType,
};
pub use self::identity::{
    ACPI_LABEL_MAX, DISK_PRODUCT_MAX, DISK_SERIAL_MAX, DISK_VENDOR_MAX, SMBIOS_KEYS,
    SMBIOS_TEXT_MAX, swapped_uuid, vmware_serial,
};
pub use self::os::{Os, UnknownOs};
pub use self::policies::{OnCrash, OnPanic, Watchdog};
pub use self::requests::{VmCreate, VmSetting, VmUpdate};
pub use self::settings::{
    MIGRATION_DOWNTIME_MS_DEFAULT, MIGRATION_DOWNTIME_MS_MAX, NOTES_LEN_MAX, TAGS_MAX, is_default,
    is_same,
};
use crate::affinity::Affinity;
use crate::backing::Backing;
use crate::cloud_init::CloudInitStatus;
use crate::condition::Condition;
use crate::error::Remedy;
use crate::failover::{Failover, OnHang, OnHostLoss, RestartPriority};
use crate::folders::Folder;
use crate::graphics::Graphics;
use crate::ids::{HostId, ImageId, TaskId, TemplateId, VmId, VolumeId};
use crate::names::{Name, Ref};
use crate::pci::PciAddress;
use crate::schema::ToSchema;
use crate::snapshots::Snapshot;
use crate::units::{Mib, Millis};

/// Most vCPUs of a VM.
pub const VCPUS_MAX: u8 = 128;
/// Least and most guest memory.
pub const MEMORY_MIN: Mib = Mib(32);
/// Most guest memory.
pub const MEMORY_MAX: Mib = Mib(4 * 1024 * 1024);
/// Most NICs of a VM.
pub const DEVICES_MAX: usize = 16;
/// Most disks of a VM.
pub const DISKS_MAX: usize = 60;
/// Most hot-plug slots of a VM.
pub const HOTPLUG_SLOTS_MAX: u8 = 8;
/// Most CD-ROM drives of a VM.
pub const CDROMS_MAX: usize = 4;
/// Longest kernel command line, bytes (Linux x86 COMMAND_LINE_SIZE is 2048 including the terminator).
pub const CMDLINE_LEN_MAX: usize = 2047;
/// Most NUMA nodes of a VM.
pub const NUMA_NODES_MAX: u8 = 8;
/// The first machine type. New VMs get [`MachineType::LATEST`] once all hosts support it.
pub const MACHINE_TYPE: &str = "q35-lqx-1";

/// Boot configuration of a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum BootSpec {
    /// Direct kernel boot from uploaded images.
    Kernel {
        /// A bzImage or ELF image.
        kernel: Ref,
        /// An initramfs.
        #[serde(default)]
        initrd: Option<Ref>,
        /// Kernel command line, at most 2047 bytes.
        #[serde(default)]
        cmdline: String,
    },
    /// Boot by the VM's `firmware`. A UEFI VM has its own persistent UEFI variables, including the
    /// boot order.
    Firmware {
        /// Devices to try first, without duplicates, followed by the remaining disks, CD-ROM drives
        /// and NICs. UEFI applies it when changed and preserves later changes made by the guest.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        order: Vec<BootDevice>,
        /// Enable Secure Boot with Microsoft's keys or keys enrolled by the guest. Separate UEFI
        /// variables are kept for each setting.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        secure_boot: bool,
    },
}

/// A boot device, identified by type and zero-based index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum BootDevice {
    /// A disk.
    Disk(u8),
    /// A NIC.
    Nic(u8),
    /// A CD-ROM drive.
    Cdrom(u8),
}

/// CPU features exposed to the guest. A VM with an x86-64 psABI level runs on any host that
/// supports that level. `cluster` is the feature set common to all hosts; `host` exposes all host
/// features.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize, ToSchema,
)]
pub enum CpuModel {
    /// SSE4.2, POPCNT: processors from about 2009 on.
    #[serde(rename = "x86-64-v2")]
    V2,
    /// Adds AVX2, BMI2 and FMA: processors from about 2013 on.
    #[serde(rename = "x86-64-v3")]
    V3,
    /// Adds AVX-512.
    #[serde(rename = "x86-64-v4")]
    V4,
    /// Features common to all hosts, fixed when the model is assigned to the VM.
    #[serde(rename = "cluster")]
    Cluster,
    /// All host features. The VM may not be able to run on other hosts.
    #[default]
    #[serde(rename = "host")]
    Host,
}

impl CpuModel {
    /// All of them.
    pub const ALL: [Self; 5] = [Self::V2, Self::V3, Self::V4, Self::Cluster, Self::Host];

    /// Its name on the wire.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::V2 => "x86-64-v2",
            Self::V3 => "x86-64-v3",
            Self::V4 => "x86-64-v4",
            Self::Cluster => "cluster",
            Self::Host => "host",
        }
    }
}

/// No CPU model has this name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the CPU model must be x86-64-v2, x86-64-v3, x86-64-v4, cluster or host")]
pub struct UnknownCpuModel;

impl std::str::FromStr for CpuModel {
    type Err = UnknownCpuModel;

    fn from_str(text: &str) -> Result<Self, UnknownCpuModel> {
        let mut all = Self::ALL.into_iter();
        all.find(|model| model.as_str() == text)
            .ok_or(UnknownCpuModel)
    }
}

/// Desired power state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum VmIntent {
    /// Powered off.
    Stopped,
    /// Powered on.
    Running,
}

/// Observed state of a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum VmPhase {
    /// Powered off.
    Stopped,
    /// The VMM process is starting.
    Starting,
    /// The guest is running.
    Running,
    /// The vCPUs are paused.
    Paused,
    /// Shutting down.
    Stopping,
    /// Paused while the state is saved to disk.
    Suspending,
    /// Saved to disk. Starting the VM resumes it.
    Suspended,
    /// Stopped unexpectedly or failed to start; see `condition`.
    Failed,
    /// Deletion is in progress.
    Deleting,
}

/// Reason a VM last stopped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum VmExit {
    /// The guest powered itself off.
    GuestPowerOff,
    /// The guest reset itself.
    GuestReset,
    /// Stopped by the `on_panic` policy after a guest kernel panic.
    GuestPanic,
    /// The watchdog timer expired.
    Watchdog,
    /// Stopped by the `on_hang` policy.
    GuestHang,
    /// The guest's CPU shut down (triple fault).
    TripleFault,
    /// Stopped or killed on request.
    Stopped,
    /// Suspended to disk.
    Suspended,
    /// The VMM process exited unexpectedly.
    ProcessDied {
        /// Description of the exit status or signal.
        status: String,
    },
    /// The VMM reported an error.
    VmmError {
        /// Error message.
        message: String,
    },
    /// The host failed or rebooted.
    HostDown,
}

/// Boot configuration with image references resolved to IDs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Boot {
    /// Direct kernel boot.
    Kernel {
        /// The kernel image.
        kernel: ImageId,
        /// The initramfs image.
        initrd: Option<ImageId>,
        /// The command line.
        cmdline: String,
    },
    /// UEFI or BIOS firmware.
    Firmware {
        /// Devices to try first.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        order: Vec<BootDevice>,
        /// Whether Secure Boot is enabled.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        secure_boot: bool,
    },
}

/// Availability of an action in the VM's current state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Can {
    /// Action name, such as `start`, `stop`, `kill`, `reboot`, `update` or `delete`.
    pub action: String,
    /// Reason the action is unavailable. Absent if the action is available.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why_not: Option<String>,
}

/// A change that is stored for a VM's next start.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct VmPendingChange {
    /// The setting's key in `pending`.
    pub setting: String,
    /// What changes, such as "Memory" or "Boot: secure boot".
    pub label: String,
    /// The present value as text, with its unit. Never contains a secret.
    pub old: String,
    /// The value from the next start on, in the same form.
    pub new: String,
    /// The user who requested the change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<Name>,
    /// Why the change could not be applied. It is tried again after the next request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

crate::vm_table! {
/// A virtual machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Vm {
    /// Unique ID.
    pub id: VmId,
    /// Name.
    pub name: Name,
    /// Owning project. The nil UUID is the default project.
    #[serde(default)]
    pub project: crate::ids::ProjectId,
    /// Guest memory in MiB.
    pub memory: Mib,
    /// Number of vCPUs.
    pub vcpus: u8,
    /// Versioned machine type.
    pub machine: String,
    /// Machine type that the VM gets at its next boot, if a change is scheduled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_machine: Option<String>,
    /// Changes that are stored for the next start, by the field of an update, or as `disk.VOLUME`
    /// and `nic.MAC`. `null` resets a setting. If they could not be applied, `warnings` says why.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(additional_properties = true)]
    pub pending: BTreeMap<String, serde_json::Value>,
    /// The same changes in words, each with its author.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pending_changes: Vec<VmPendingChange>,
    /// Boot configuration.
    pub boot: Boot,
    /// Disks.
    pub disks: Vec<Disk>,
    /// NICs.
    pub nics: Vec<Nic>,
    /// Action after a crash.
    pub on_crash: OnCrash,
    /// Whether the VM starts when its host boots.
    pub autostart: bool,
    /// Whether the VM has a display, keyboard and pointer.
    #[serde(default)]
    pub display: bool,
    /// Display adapter type.
    #[serde(default, skip_serializing_if = "Graphics::is_framebuffer")]
    pub graphics: Graphics,
    /// Host to which the VM is assigned.
    pub host: HostId,
    /// Desired power state.
    pub intent: VmIntent,
    /// Observed state. With `host_unreachable`, the last state that was observed.
    pub phase: VmPhase,
    /// Whether the VM was active on a host that is now unreachable, so that its state is unknown.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub host_unreachable: bool,
    /// Whether the VM's import is incomplete, so that its disks still depend on the source VM.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_source: bool,
    /// The role of this copy, if the VM is replicated between sites.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica_role: Option<crate::sites::ReplicaRole>,
    /// Counter incremented at every start. Reports about earlier generations are ignored.
    pub generation: u64,
    /// Reason the VM last stopped.
    pub last_exit: Option<VmExit>,
    /// Current problem, if any.
    pub condition: Option<Condition>,
    /// Availability of each action.
    #[serde(default)]
    pub can: Vec<Can>,
    /// The task of the live migration, or of the move with local disks, that is in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migration_task: Option<crate::ids::TaskId>,
    /// Creation time.
    pub created_at: Millis,
    /// Cluster revision of the last change to this object.
    pub revision: u64,
    /// SMBIOS UUID and serial number.
    #[serde(default)]
    pub uuid: Uuid,
    /// CD-ROM drives.
    #[serde(default)]
    pub cdroms: Vec<Cdrom>,
    /// CPU model.
    pub cpu: CpuModel,
    /// Guest operating system.
    #[serde(default)]
    pub os: Os,
    /// Action after a guest kernel panic.
    #[serde(default)]
    pub on_panic: OnPanic,
    /// Upper limit for memory hot-add, in MiB. Default: `memory`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_max: Option<Mib>,
    /// Upper limit for vCPU hot-add. Default: `vcpus`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vcpus_max: Option<u8>,
    /// Number of virtual NUMA nodes, 1 to 8. No NUMA topology is exposed if absent or 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub numa_nodes: Option<u8>,
    /// The host's NUMA nodes that run the VM and supply its memory, as positions in the host's
    /// `numa`. Empty if the VM is off, is pinned or fits no node, or if the host has one node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub home_nodes: Vec<u8>,
    /// Number of queues of the disks and NICs that do not set `queues`, as of the last boot. One if
    /// absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default_queues: Option<u8>,
    /// Watchdog device and its timeout action.
    #[serde(default, skip_serializing_if = "Watchdog::is_none")]
    pub watchdog: Watchdog,
    /// Whether the VM has a TPM 2.0.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub tpm: bool,
} ..settings {
    /// Snapshots, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub snapshots: Vec<Snapshot>,
    /// Action when the guest hangs.
    #[serde(default)]
    pub on_hang: OnHang,
    /// HA policy on host failure.
    #[serde(default)]
    pub on_host_loss: OnHostLoss,
    /// Priority for automatic starts.
    #[serde(default)]
    pub restart_priority: RestartPriority,
    /// VMs that must be healthy before this VM starts automatically.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub start_after: Vec<VmId>,
    /// Placement rules.
    #[serde(default, skip_serializing_if = "Affinity::is_none")]
    pub affinity: Affinity,
    /// CPU pinning and memory backing.
    #[serde(default, skip_serializing_if = "Backing::is_none")]
    pub backing: Backing,
    /// The resource pool that contains the VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resource_pool: Option<crate::ids::ResourcePoolId>,
    /// PCI passthrough devices.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub passthrough: Vec<PciAddress>,
    /// The guest's PCI devices with their addresses, except one that is being hot-added. Empty
    /// while the cluster has hosts older than version 0.3.0, and for a VM that has been suspended
    /// since then.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pci_devices: Vec<VmPciDevice>,
    /// Shared folders.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub folders: Vec<Folder>,
    /// cloud-init settings, without the user data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cloud_init: Option<CloudInitStatus>,
    /// Windows settings from the VM's deployment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub windows: Option<crate::windows::WindowsStatus>,
    /// Whether the guest has a CD with an OVF environment.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_ovf_environment: bool,
    /// The keys of the VM's guestinfo, without `guestinfo.`. The values are never returned.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub guestinfo_keys: Vec<String>,
    /// Those of the keys whose values the guest has erased.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub guestinfo_erased: Vec<String>,
    /// Template from which the VM was deployed. It may have been deleted since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub template: Option<TemplateId>,
    /// Problems with the VM's settings, such as a boot disk that its firmware cannot read.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Placement rule that the current host violates, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub misplaced: Option<String>,
    /// Unmitigated host CPU vulnerabilities that may expose this VM's memory to other guests.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub open_to: Vec<String>,
    /// Whether the VM is HA-protected by a lease: it restarts elsewhere on host failure and is
    /// paused while its host has no quorum. Determined at each start; requires `on_host_loss` to be
    /// `restart` and no host-local resources.
    #[serde(default)]
    pub leased: bool,
    /// Why the VM would not restart on another host. Absent if the VM is protected, or will be once
    /// it is started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unprotected: Option<String>,
    /// The space that the VM's disks take. Changes without an event or a new revision.
    #[serde(default)]
    pub storage: crate::space::VmStorage,
    /// Failover details, if the VM's latest start was a failover.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover: Option<Failover>,
    /// The condition's `next` as data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remedy: Option<Box<Remedy>>,
}
}

/// Request to clone a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmClone {
    /// Name of the new VM. Volumes are named `NAME-disk0`, `NAME-disk1` and so on.
    pub name: Name,
    /// Snapshot to clone. By default the current disks are cloned; those of a running VM through a
    /// temporary snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<Name>,
    /// Target host. Default: automatic placement.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<Ref>,
    /// Pool for the new volumes. Default: the pool of each source volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<Ref>,
    /// Store the new volumes on the local storage of the source VM's host.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub local: bool,
    /// Give the copied disks new serial numbers and WWNs. By default they keep those that were set,
    /// because a guest may find its file systems by them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub new_disk_identities: bool,
}

/// Result of cloning or importing a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VmMade {
    /// The new, stopped VM, which can be started once its volumes are ready.
    pub vm: Vm,
    /// New volumes, in disk order.
    pub volumes: Vec<VolumeId>,
    /// Unfinished tasks that populate the volumes.
    pub tasks: Vec<TaskId>,
    /// Settings that were dropped or changed.
    pub warnings: Vec<String>,
    /// Cluster revision produced by this request.
    pub revision: u64,
}

/// Result of a VMM live upgrade.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VmRenewed {
    /// Guest downtime in microseconds.
    pub pause_us: u64,
}

/// Balloon target for a running VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MemoryTarget {
    /// Memory that the guest keeps, at least 32 MiB. The VM's full memory size deflates the
    /// balloon.
    pub memory: Mib,
}

/// Request to move a VM that is not running to another host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmMove {
    /// Destination host. Default: automatic placement on another host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<Ref>,
    /// The LVM pool of the destination for the VM's LVM volumes. It also selects the host. By
    /// default, the destination's LVM pool with the most free space.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<Ref>,
    /// Deletes the snapshots that include an LVM volume, once the VM has moved. They cannot be
    /// copied. Requires the permission to delete the VM's snapshots.
    #[serde(default, skip_serializing_if = "is_default")]
    pub drop_snapshots: bool,
}

/// Request to resize a VM's memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MemorySet {
    /// Memory in MiB. For a running VM, between its size at start and `memory_max`.
    pub memory: Mib,
}

/// Request to change a VM's vCPU count.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VcpusSet {
    /// Number of vCPUs. For a running VM, 1 to `vcpus_max`, which must be set.
    #[schema(exclusive_minimum = 0, maximum = 128)]
    pub vcpus: u8,
}
