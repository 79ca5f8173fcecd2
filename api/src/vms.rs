//! A VM: what is wanted, what is observed, what may be done.

mod devices;
mod os;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use uuid::Uuid;

pub use self::devices::{
    Cdrom, CdromSpec, Disk, DiskBus, DiskSpec, DiskUpdate, Nic, NicModel, NicSpec, NicUpdate,
    OnDiskError, QUEUES_MAX,
};
pub use self::os::{Os, UnknownOs};
use crate::affinity::Affinity;
use crate::backing::Backing;
use crate::condition::Condition;
use crate::failover::{Failover, OnHang, OnHostLoss, RestartPriority};
use crate::folders::{Folder, FolderSpec};
use crate::graphics::Graphics;
use crate::ids::{HostId, ImageId, TaskId, VmId, VolumeId};
use crate::names::{Name, Ref};
use crate::pci::PciAddress;
use crate::snapshots::Snapshot;
use crate::units::{Mib, Millis};

/// Most vCPUs of a VM.
pub const VCPUS_MAX: u8 = 64;
/// Least and most guest memory.
pub const MEMORY_MIN: Mib = Mib(32);
/// Most guest memory.
pub const MEMORY_MAX: Mib = Mib(4 * 1024 * 1024);
/// Most disks and most NICs of a VM.
pub const DEVICES_MAX: usize = 16;
/// Most CD-ROM drives of a VM.
pub const CDROMS_MAX: usize = 4;
/// Longest kernel command line, bytes (Linux x86 COMMAND_LINE_SIZE is 2048 including the terminator).
pub const CMDLINE_LEN_MAX: usize = 2047;
/// Most NUMA nodes of a VM.
pub const NUMA_NODES_MAX: u8 = 8;
/// The machine type a new VM gets; a VM keeps the one it was created with.
pub const MACHINE_TYPE: &str = "q35-lqx-1";

/// How a VM boots.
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
        /// The kernel's command line; at most [`CMDLINE_LEN_MAX`] bytes.
        #[serde(default)]
        cmdline: String,
    },
    /// UEFI firmware, which finds what to boot on the disks. Its variables, the boot order among them, are the VM's own
    /// and last as long as it does.
    Firmware {
        /// What it tries first, each at most once; behind that the other disks, the CD-ROMs, the NICs. Handed over when it is new: what
        /// the guest makes of it afterwards stays.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        order: Vec<BootDevice>,
        /// Start only what Microsoft's keys or the guest's own have signed. The VM has other variables with than without it, each kept.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        secure_boot: bool,
    },
}

/// A device to boot from, by its place among its kind, from 0 on.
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

/// What happens when the guest crashes or its process dies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum OnCrash {
    /// It stays down and says why.
    #[default]
    Stay,
    /// It is started again.
    Restart,
}

/// What happens when the guest's kernel panics and says so (Linux with `pvpanic-pci`, which distributions load by themselves).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum OnPanic {
    /// It is told, and the guest does what it does then: stand still, write a dump, reset itself.
    #[default]
    Stay,
    /// It is started again, at once.
    Restart,
    /// Its process is ended, and it stays down.
    PowerOff,
}

/// A watchdog (Intel's 6300ESB, with Linux' driver `i6300esb`): a timer that the guest starts, and then starts anew again and again as long
/// as it is well.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Watchdog {
    /// There is none.
    #[default]
    None,
    /// When its time is over the VM is started again.
    Restart,
    /// When its time is over its process is ended, and it stays down.
    PowerOff,
}

impl Watchdog {
    /// Whether there is none.
    pub fn is_none(&self) -> bool {
        *self == Self::None
    }
}

/// Which features of the processor the guest is shown. Levels are those of the x86-64 psABI; a guest of a level runs on every host
/// that offers it.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize, ToSchema,
)]
pub enum CpuModel {
    /// SSE4.2, POPCNT: processors from about 2009 on.
    #[serde(rename = "x86-64-v2")]
    V2,
    /// And AVX2, BMI2, FMA: from about 2013 on.
    #[serde(rename = "x86-64-v3")]
    V3,
    /// And AVX-512.
    #[serde(rename = "x86-64-v4")]
    V4,
    /// What all hosts of the cluster have in common when the VM is given this model: the VM keeps that, and runs on each of them.
    #[serde(rename = "cluster")]
    Cluster,
    /// All that the host has: such a guest cannot be counted on to run elsewhere.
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
#[error("a CPU model is x86-64-v2, x86-64-v3, x86-64-v4, cluster or host")]
pub struct UnknownCpuModel;

impl std::str::FromStr for CpuModel {
    type Err = UnknownCpuModel;

    fn from_str(text: &str) -> Result<Self, UnknownCpuModel> {
        let mut all = Self::ALL.into_iter();
        all.find(|model| model.as_str() == text)
            .ok_or(UnknownCpuModel)
    }
}

/// `POST /vms`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmCreate {
    /// Unique among VMs.
    pub name: Name,
    /// Guest memory.
    pub memory: Mib,
    /// Number of vCPUs, 1 to [`VCPUS_MAX`].
    pub vcpus: u8,
    /// How it boots.
    pub boot: BootSpec,
    /// Disks, in guest order.
    #[serde(default)]
    pub disks: Vec<DiskSpec>,
    /// NICs, in guest order.
    #[serde(default)]
    pub nics: Vec<NicSpec>,
    /// After a crash.
    #[serde(default)]
    pub on_crash: OnCrash,
    /// Started when its host starts.
    #[serde(default)]
    pub autostart: bool,
    /// Who its guest takes itself for: for a VM that comes from elsewhere and shall stay the same. No other VM has it. Its id
    /// if not said.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uuid: Option<Uuid>,
    /// CD-ROM drives, at most [`CDROMS_MAX`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cdroms: Vec<CdromSpec>,
    /// Whether it has a display, a keyboard and a pointer. Absent: if it boots by firmware.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub display: Option<bool>,
    /// What its display is to its guest.
    #[serde(default, skip_serializing_if = "Graphics::is_framebuffer")]
    pub graphics: Graphics,
    /// Its CPU model. If absent, x86-64-v3, or the highest level below it that its host offers.
    #[serde(default)]
    pub cpu: Option<CpuModel>,
    /// Its operating system.
    #[serde(default)]
    pub os: Os,
    /// After a panic of the guest's kernel.
    #[serde(default)]
    pub on_panic: OnPanic,
    /// How much memory it can have while it runs; no more than `memory` if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_max: Option<Mib>,
    /// How many vCPUs it can have while it runs; no more than `vcpus` if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vcpus_max: Option<u8>,
    /// Among how many NUMA nodes its memory and vCPUs are divided, 1 to [`NUMA_NODES_MAX`]; it is told of none if 1. If absent, as many as it
    /// takes of its host's to hold it. Each lies on one of the host's if that has as many.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub numa_nodes: Option<u8>,
    /// Whether it has a watchdog, and what happens when its guest does not keep it quiet.
    #[serde(default, skip_serializing_if = "Watchdog::is_none")]
    pub watchdog: Watchdog,
    /// Whether it has a TPM 2.0. If absent, as its operating system wants it: see [`Os::wants_tpm`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tpm: Option<bool>,
    /// Whether programs in its guest are reached by port, without a network (virtio-vsock).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub vsock: bool,
    /// Whether its guest's memory is kept on its host when a panic, its watchdog or a triple fault ends it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dump_on_crash: bool,
    /// When its guest hangs.
    #[serde(default, skip_serializing_if = "OnHang::is_stay")]
    pub on_hang: OnHang,
    /// After the loss of its host.
    #[serde(default, skip_serializing_if = "OnHostLoss::is_restart")]
    pub on_host_loss: OnHostLoss,
    /// Whether it comes up before others when several do by themselves.
    #[serde(default, skip_serializing_if = "RestartPriority::is_normal")]
    pub restart_priority: RestartPriority,
    /// When it comes up by itself, because its host was lost or starts: the VMs that are to be well before it. At most
    /// [`START_AFTER_MAX`](crate::failover::START_AFTER_MAX).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub start_after: Vec<Ref>,
    /// Which hosts it is to be on.
    #[serde(default, skip_serializing_if = "Affinity::is_none")]
    pub affinity: Affinity,
    /// What of its host it runs on.
    #[serde(default, skip_serializing_if = "Backing::is_none")]
    pub backing: Backing,
    /// PCI devices that it has for itself, of the `host` that has to be named then. At most [`PASSTHROUGH_MAX`](crate::pci::PASSTHROUGH_MAX).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub passthrough: Vec<PciAddress>,
    /// Volumes that it shares with others as folders.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub folders: Vec<FolderSpec>,
    /// The host that shall have it; if absent, one that can: its volumes are there, its processor offers the CPU model,
    /// and it has the most memory to spare.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<Ref>,
}

impl VmCreate {
    /// One vCPU, no disk, no NIC, everything else as if not asked for.
    pub fn new(name: Name, memory: Mib, boot: BootSpec) -> Self {
        Self {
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
            vsock: false,
            dump_on_crash: false,
            on_hang: OnHang::default(),
            on_host_loss: OnHostLoss::default(),
            restart_priority: RestartPriority::default(),
            start_after: Vec::new(),
            affinity: Affinity::default(),
            backing: Backing::default(),
            passthrough: Vec::new(),
            folders: Vec::new(),
            host: None,
        }
    }
}

/// `PATCH /vms/{vm}`: what is absent stays. Only a stopped VM may change, but for `on_hang`, `restart_priority`, `start_after` and `affinity`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmUpdate {
    /// Refused with `revision_conflict` when the VM has changed since.
    #[serde(default)]
    pub revision: Option<u64>,
    /// A new name.
    #[serde(default)]
    pub name: Option<Name>,
    /// Guest memory.
    #[serde(default)]
    pub memory: Option<Mib>,
    /// vCPUs.
    #[serde(default)]
    pub vcpus: Option<u8>,
    /// Boot.
    #[serde(default)]
    pub boot: Option<BootSpec>,
    /// All disks.
    #[serde(default)]
    pub disks: Option<Vec<DiskSpec>>,
    /// All NICs.
    #[serde(default)]
    pub nics: Option<Vec<NicSpec>>,
    /// After a crash.
    #[serde(default)]
    pub on_crash: Option<OnCrash>,
    /// Started with its host.
    #[serde(default)]
    pub autostart: Option<bool>,
    /// Whether it has a display, a keyboard and a pointer.
    #[serde(default)]
    pub display: Option<bool>,
    /// What its display is to its guest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub graphics: Option<Graphics>,
    /// Its CPU model.
    #[serde(default)]
    pub cpu: Option<CpuModel>,
    /// All CD-ROM drives.
    #[serde(default)]
    pub cdroms: Option<Vec<CdromSpec>>,
    /// Its operating system.
    #[serde(default)]
    pub os: Option<Os>,
    /// After a panic of the guest's kernel.
    #[serde(default)]
    pub on_panic: Option<OnPanic>,
    /// How much memory it can have while it runs; its memory if no more.
    #[serde(default)]
    pub memory_max: Option<Mib>,
    /// How many vCPUs it can have while it runs. With it they can also go.
    #[serde(default)]
    pub vcpus_max: Option<u8>,
    /// Among how many NUMA nodes its memory and vCPUs are divided.
    #[serde(default)]
    pub numa_nodes: Option<u8>,
    /// Whether it has a watchdog.
    #[serde(default)]
    pub watchdog: Option<Watchdog>,
    /// Whether it has a TPM 2.0. What one keeps stays when it is taken away, until the VM is deleted.
    #[serde(default)]
    pub tpm: Option<bool>,
    /// Whether programs in its guest are reached by port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vsock: Option<bool>,
    /// Whether its guest's memory is kept on its host when a panic, its watchdog or a triple fault ends it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dump_on_crash: Option<bool>,
    /// After the loss of its host.
    #[serde(default)]
    pub on_host_loss: Option<OnHostLoss>,
    /// When its guest hangs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_hang: Option<OnHang>,
    /// Whether it comes up before others when several do by themselves.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restart_priority: Option<RestartPriority>,
    /// All VMs that are to be well before it when it comes up by itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_after: Option<Vec<Ref>>,
    /// Which hosts it is to be on, from its next start on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub affinity: Option<Affinity>,
    /// What of its host it runs on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backing: Option<Backing>,
    /// All PCI devices of its host that it has for itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub passthrough: Option<Vec<PciAddress>>,
    /// All volumes that it shares as folders.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub folders: Option<Vec<FolderSpec>>,
}

/// What its user wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum VmIntent {
    /// Down.
    Stopped,
    /// Up.
    Running,
}

/// What its host observed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum VmPhase {
    /// No process.
    Stopped,
    /// Wanted up; its process is being made.
    Starting,
    /// vCPUs run.
    Running,
    /// vCPUs stand still, the process lives.
    Paused,
    /// Wanted down; the process still lives.
    Stopping,
    /// Its vCPUs stand still while its state is written to disk.
    Suspending,
    /// No process; its state is on disk, and it goes on from there when it is started.
    Suspended,
    /// It ended otherwise than wanted, or could not start; `condition` says why.
    Failed,
    /// Being removed.
    Deleting,
}

/// How its last run ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum VmExit {
    /// The guest powered itself off.
    GuestPowerOff,
    /// The guest reset itself.
    GuestReset,
    /// The guest's kernel panicked, and that was to end it.
    GuestPanic,
    /// The guest did not keep its watchdog quiet.
    Watchdog,
    /// The guest hung, and that was to end it.
    GuestHang,
    /// The guest's CPU shut down (triple fault).
    TripleFault,
    /// Stopped or killed on request.
    Stopped,
    /// Its state was written to disk.
    Suspended,
    /// Its process died.
    ProcessDied {
        /// Exit status or signal, in words.
        status: String,
    },
    /// The VMM reported an error.
    VmmError {
        /// Its message.
        message: String,
    },
    /// The host went down under it.
    HostDown,
}

/// Boot, resolved.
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
    /// UEFI firmware.
    Firmware {
        /// What it tries first.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        order: Vec<BootDevice>,
        /// It starts only what is signed.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        secure_boot: bool,
    },
}

/// What may be done now, and if not why.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Can {
    /// `start`, `stop`, `kill`, `reboot`, `update`, `delete`.
    pub action: String,
    /// Absent: it may be done.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why_not: Option<String>,
}

/// A VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Vm {
    /// Its id.
    pub id: VmId,
    /// Its name.
    pub name: Name,
    /// Guest memory.
    pub memory: Mib,
    /// vCPUs.
    pub vcpus: u8,
    /// Its machine type, versioned.
    pub machine: String,
    /// Boot.
    pub boot: Boot,
    /// Disks.
    pub disks: Vec<Disk>,
    /// NICs.
    pub nics: Vec<Nic>,
    /// After a crash.
    pub on_crash: OnCrash,
    /// Started with its host.
    pub autostart: bool,
    /// Whether it has a display, a keyboard and a pointer.
    #[serde(default)]
    pub display: bool,
    /// What its display is to its guest.
    #[serde(default, skip_serializing_if = "Graphics::is_framebuffer")]
    pub graphics: Graphics,
    /// The host that owns it.
    pub host: HostId,
    /// What is wanted.
    pub intent: VmIntent,
    /// What is.
    pub phase: VmPhase,
    /// Grows with every start; reports with an older one are void.
    pub generation: u64,
    /// How the last run ended.
    pub last_exit: Option<VmExit>,
    /// Why it is not well.
    pub condition: Option<Condition>,
    /// What may be done now.
    #[serde(default)]
    pub can: Vec<Can>,
    /// When it was created.
    pub created_at: Millis,
    /// The revision of its last change.
    pub revision: u64,
    /// Who its guest takes itself for: UUID and serial number in its SMBIOS tables.
    #[serde(default)]
    pub uuid: Uuid,
    /// CD-ROM drives.
    #[serde(default)]
    pub cdroms: Vec<Cdrom>,
    /// Its CPU model.
    pub cpu: CpuModel,
    /// Its operating system.
    #[serde(default)]
    pub os: Os,
    /// After a panic of the guest's kernel.
    #[serde(default)]
    pub on_panic: OnPanic,
    /// How much memory it can have while it runs; no more than `memory` if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_max: Option<Mib>,
    /// How many vCPUs it can have while it runs; no more than `vcpus` if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vcpus_max: Option<u8>,
    /// Among how many NUMA nodes its memory and vCPUs are divided, 1 to [`NUMA_NODES_MAX`]; it is told of none if absent or 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub numa_nodes: Option<u8>,
    /// Whether it has a watchdog, and what happens when its guest does not keep it quiet.
    #[serde(default, skip_serializing_if = "Watchdog::is_none")]
    pub watchdog: Watchdog,
    /// Whether it has a TPM 2.0.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub tpm: bool,
    /// Whether programs in its guest are reached by port, without a network (virtio-vsock).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub vsock: bool,
    /// Whether its guest's memory is kept on its host when a panic, its watchdog or a triple fault ends it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dump_on_crash: bool,
    /// Its snapshots, in the order in which they were taken.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub snapshots: Vec<Snapshot>,
    /// When its guest hangs.
    #[serde(default)]
    pub on_hang: OnHang,
    /// After the loss of its host.
    #[serde(default)]
    pub on_host_loss: OnHostLoss,
    /// Whether it comes up before others when several do by themselves.
    #[serde(default)]
    pub restart_priority: RestartPriority,
    /// The VMs that are to be well before it when it comes up by itself.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub start_after: Vec<VmId>,
    /// Which hosts it is to be on.
    #[serde(default, skip_serializing_if = "Affinity::is_none")]
    pub affinity: Affinity,
    /// What of its host it runs on.
    #[serde(default, skip_serializing_if = "Backing::is_none")]
    pub backing: Backing,
    /// PCI devices of its host that it has for itself.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub passthrough: Vec<PciAddress>,
    /// Volumes that it shares as folders.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub folders: Vec<Folder>,
    /// Why it is not on one of these.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub misplaced: Option<String>,
    /// Weaknesses of its host's processor that stay open: another guest there may learn what is in its memory.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub open_to: Vec<String>,
    /// Whether it runs under a lease: then it is started elsewhere when its host is lost, and stands still while that hears no majority. Decided at
    /// each start: by `on_host_loss`, and if nothing that it needs is only on its host.
    #[serde(default)]
    pub leased: bool,
    /// If it was started on this host because its own was lost, and by nobody since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover: Option<Failover>,
}

/// `POST /vms/{vm}/clone`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmClone {
    /// The new VM's name. Its volumes are called like it, with `-disk0` and so on behind.
    pub name: Name,
    /// What its disks are copied from; if absent, they are as the VM has them now, which has to be stopped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<Name>,
    /// The host that shall have it; if absent, one that can.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<Ref>,
}

/// A VM was made of something that there was, with volumes of its own.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VmMade {
    /// The VM, stopped. It can be started when its volumes are filled.
    pub vm: Vm,
    /// Its volumes, in the order of its disks.
    pub volumes: Vec<VolumeId>,
    /// The tasks that fill them and have not ended.
    pub tasks: Vec<TaskId>,
    /// What was not taken over, or is otherwise here.
    pub warnings: Vec<String>,
    /// The revision that this write made.
    pub revision: u64,
}

/// A VM has a new process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VmRenewed {
    /// For how long its guest stood, in microseconds.
    pub pause_us: u64,
}

/// How much of its memory a running VM is to keep.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MemoryTarget {
    /// At least [`MEMORY_MIN`]; the VM's memory is all of it.
    pub memory: Mib,
}

/// `POST /vms/{vm}/move`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmMove {
    /// The host that shall have it; if absent, the best of the others.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<Ref>,
}

/// How much memory a VM is to have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MemorySet {
    /// Of one that runs: at least what it was started with, at most its `memory_max`.
    pub memory: Mib,
}

/// How many vCPUs a VM is to have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VcpusSet {
    /// Of one that runs: 1 to its `vcpus_max`; without that, what it has.
    pub vcpus: u8,
}
