//! A VM's record, and its phases.
//!
//! ```text
//!                    start: generation+1                 report: running            paused
//!   create ─► Stopped ─────────────► Starting ──────────────────────► Running ◄──────────► Paused
//!              ▲  ▲                   │  │  ▲                          │  │                  │
//!              │  │      launch failed│  │  └─ guest reset, crash with  │  │                  │
//!              │  │                   ▼  │     on_crash=restart,        │  │ stop, kill, reboot
//!              │  └───────start── Failed◄┼──── host down: generation+1 ─┤  │                  │
//!              │                         │     (any other crash: Failed)│  ▼                  ▼
//!              │    ended                └───────────────────────────────► Stopping ◄────────┘
//!              ├──────────────────────────────────────────────────────────┘   │
//!              └── guest power-off, from any of the upper row                 └─ reboot: Starting, generation+1
//!
//!   Stopped, Failed ──delete──► Deleting ──removed──► gone
//!
//!   Running, Paused ──suspend──► Suspending ──ended, its state on disk──► Suspended ──kill──► Stopped, the state dropped
//!         ▲                          │ not written                            │ start: generation+1, with the state
//!         └──────────────────────────┴────────────── Starting ◄───────────────┘  (could not go on: Suspended again)
//! ```
//!
//! Users move it by [`crate::transitions::vms::life`], its host's reports by
//! [`crate::transitions::vms::observed`], the loss of its host by
//! [`crate::transitions::vms::lost`], its host's maintenance by
//! [`crate::transitions::vms::leaving`]; [`crate::transitions::vms::order`] says who comes up
//! first. A report carries the generation it is about; when that is not the current one, the report
//! is void: the VM was started again since.

pub mod changes;
mod dropped_frames;
mod incidents;
pub mod machine;
pub mod migration;
pub mod pending;
pub mod seeds;
pub mod snapshots;
mod tools;

use std::collections::BTreeMap;
use std::time::Duration;

use api::FaultCode;
use api::affinity::Affinity;
use api::backing::Backing;
use api::condition::Condition;
use api::failover::{Failover, OnHang, OnHostLoss, RestartPriority};
use api::folders::Folder;
use api::graphics::Graphics;
use api::hosts::CpuWord;
use api::ids::{HostId, TaskId, VmId};
use api::names::Name;
use api::pci::PciAddress;
use api::units::{Mib, Millis};
use api::vms::{
    Boot, Cdrom, CpuModel, Disk, Firmware, MIGRATION_DOWNTIME_MS_DEFAULT, MachineType, Nic,
    OnCrash, OnPanic, Os, ScsiAddress, VmExit, VmIntent, VmPhase, Watchdog, is_default,
};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use self::changes::{Plug, PlugDevice};
pub use self::dropped_frames::{DropReason, DroppedFrames, NicDrops};
pub use self::incidents::GuestCrash;
use self::machine::Slots;
use self::migration::{Leaving, Migrations};
use self::seeds::CloudInitRecord;
use self::snapshots::Snapshots;
pub use self::tools::ToolsRecord;
use crate::records::Fault;
use crate::records::cpu::CpuProfile;
use crate::records::memory::Homes;
use crate::records::table::Record;
use crate::records::volumes::moves::VmFilesLocation;

/// How a VM that is wanted down shall come down.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StopMode {
    /// By its power button; its process is ended when the deadline is over.
    Graceful {
        /// Until then the guest may take its time.
        deadline: Millis,
    },
    /// Like `Graceful`, but the VM's host counts the time from its first request to the guest.
    Within {
        /// The guest's time.
        timeout_ms: u64,
        /// Identifies the request, so that a stop during a reboot gets its whole time.
        revision: u64,
    },
    /// Like `Within`, but when the time is over the request fails and the guest keeps running.
    Request {
        /// The guest's time.
        timeout_ms: u64,
        /// Identifies the request.
        revision: u64,
    },
    /// At once.
    Kill,
}

/// What its host shall make true.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Want {
    /// No process, or none yet; whatever is left of an older generation ends.
    Nothing,
    /// A process of exactly this generation.
    Up {
        /// The generation.
        generation: u64,
    },
    /// The process of this generation comes down. No process there: report that it ended.
    Down {
        /// The generation.
        generation: u64,
        /// How.
        mode: StopMode,
    },
    /// The state of this generation's process goes to disk, and then it ends.
    OnDisk {
        /// The generation.
        generation: u64,
    },
    /// Nothing may be left of it; then `VmRemoved`.
    Gone,
}

api::vm_table! {
/// A VM: what is wanted and what was observed, side by side.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmRecord {
    /// Its id.
    pub id: VmId,
    /// Its name.
    pub name: Name,
    /// Guest memory.
    pub memory: Mib,
    /// vCPUs.
    pub vcpus: u8,
    /// Machine type.
    pub machine: String,
    /// The machine type that the VM gets at its next boot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_machine: Option<MachineType>,
    /// Boot, resolved.
    pub boot: Boot,
    /// Disks, in guest order.
    pub disks: Vec<Disk>,
    /// NICs, in guest order; `address` is never set here.
    pub nics: Vec<Nic>,
    /// After a crash.
    pub on_crash: OnCrash,
    /// Started with its host.
    pub autostart: bool,
    /// The host that owns it.
    pub host: HostId,
    /// What is wanted.
    pub intent: VmIntent,
    /// What is.
    pub phase: VmPhase,
    /// Grows with every start.
    pub generation: u64,
    /// Set exactly while the phase is `Stopping`.
    pub stop: Option<StopMode>,
    /// Up again once it is down: a reboot. Only while `Stopping`.
    pub restart_after_stop: bool,
    /// Automatic restarts after crashes, since when they are counted.
    pub crashes: u32,
    /// The first of the counted crashes.
    pub crashes_since: Millis,
    /// How the last run ended.
    pub last_exit: Option<VmExit>,
    /// Why it is not well.
    pub condition: Option<Condition>,
    /// Tasks that wait for an observation.
    pub tasks: Vec<TaskId>,
    /// When it was created.
    pub created_at: Millis,
    /// The revision of its last change.
    pub revision: u64,
    /// Who its guest takes itself for, if that is not its id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uuid: Option<Uuid>,
    /// Whether it has a display. One that was made before there were any has none.
    #[serde(default)]
    pub display: bool,
    /// What its display is to its guest.
    #[serde(default, skip_serializing_if = "Graphics::is_framebuffer")]
    pub graphics: Graphics,
    /// Which features of the processor it is shown.
    #[serde(default)]
    pub cpu: CpuModel,
    /// CD-ROM drives.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cdroms: Vec<Cdrom>,
    /// What its host has yet to plug in or take out; only while its process lives.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub plugs: Vec<Plug>,
    /// The SCSI addresses of the disks that were hot-removed since the guest booted, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub vacated_targets: Vec<ScsiAddress>,
    /// Its operating system.
    #[serde(default)]
    pub os: Os,
    /// After a panic of the guest's kernel.
    #[serde(default)]
    pub on_panic: OnPanic,
    /// With the model [`CpuModel::Cluster`], what it is shown.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cpu_features: Vec<CpuWord>,
    /// The CPU that the guest last booted with, if the host had reported its CPU by then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_profile: Option<CpuProfile>,
    /// How much memory it can have while it runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_max: Option<Mib>,
    /// How many vCPUs it can have while it runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vcpus_max: Option<u8>,
    /// Among how many NUMA nodes memory and vCPUs are divided.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub numa_nodes: Option<u8>,
    /// Among how many it was divided when it was started last, though nobody had said so: it was larger than one of its host's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mirrored: Option<u8>,
    /// The host's NUMA nodes that were chosen for its latest processes. Empty below level 4.
    #[serde(default, skip_serializing_if = "Homes::is_empty")]
    pub homes: Homes,
    /// The queue count of the devices that set none, fixed at boot. One if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default_queues: Option<u8>,
    /// What it had when it was started last, and does not go below while it runs. None from before there was this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_least: Option<Mib>,
    /// What it may still have of a change of its memory that failed, until one succeeds or its process ends; if that is more than it is
    /// to have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_held: Option<Mib>,
    /// Whether it has a watchdog.
    #[serde(default, skip_serializing_if = "Watchdog::is_none")]
    pub watchdog: Watchdog,
    /// The generation whose state is on its host's disk, for it to go on from. Until its vCPUs run again; nobody uses it twice, for
    /// it is void before the first of them does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_disk: Option<u64>,
    /// Whether it has a TPM.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub tpm: bool,
} ..settings {
    /// Since when the VM has been in its transitional phase. Absent below level 7.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub changing_since: Option<Millis>,
    /// What it was, to go back to.
    #[serde(default, skip_serializing_if = "Snapshots::is_new")]
    pub snapshots: Snapshots,
    /// When its guest hangs.
    #[serde(default, skip_serializing_if = "OnHang::is_stay")]
    pub on_hang: OnHang,
    /// After the loss of its host.
    #[serde(default, skip_serializing_if = "OnHostLoss::is_restart")]
    pub on_host_loss: OnHostLoss,
    /// Which VMs come up before it when several do by themselves.
    #[serde(default, skip_serializing_if = "RestartPriority::is_normal")]
    pub restart_priority: RestartPriority,
    /// Those that are to be well before it when it comes up by itself.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub start_after: Vec<VmId>,
    /// Which hosts it is to be on.
    #[serde(default, skip_serializing_if = "Affinity::is_none")]
    pub affinity: Affinity,
    /// What of its host it runs on.
    #[serde(default, skip_serializing_if = "Backing::is_none")]
    pub backing: Backing,
    /// The resource pool that contains the VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resource_pool: Option<api::ids::ResourcePoolId>,
    /// The resource pool's memory guarantee in percent, copied whenever the VM or a pool changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inherited_guarantee: Option<u8>,
    /// PCI devices of its host that it has for itself.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub passthrough: Vec<PciAddress>,
    /// The PCI slot of each device, by the VMM's key for it. Empty below level 4.
    #[serde(default, skip_serializing_if = "Slots::is_empty")]
    pub pci_slots: Slots,
    /// Volumes that it shares with others of its host.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub folders: Vec<Folder>,
    /// The cloud-init settings.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cloud_init: Option<Box<CloudInitRecord>>,
    /// The contents of `ovf-env.xml`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ovf_environment: Option<api::users::Secret>,
    /// The guestinfo, and the state of VMware Tools.
    #[serde(default, skip_serializing_if = "is_default")]
    pub tools: ToolsRecord,
    /// The risks that users have accepted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dismissed_risks: Vec<api::risks::RiskKind>,
    /// Since when the guest may have been left frozen.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub frozen_since: Option<Millis>,
    /// The template from which the VM was deployed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub template: Option<api::ids::TemplateId>,
    /// The volume that is being moved to another pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving_volume: Option<api::ids::VolumeId>,
    /// Where the UEFI variables, TPM state and saved memory are. By default, beside the first disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files_location: Option<VmFilesLocation>,
    /// If it came up by itself before they were.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub turn: Option<Turn>,
    /// The last run in which its guest's agent has answered, of this one and the one before. Heard of only if others start after it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub agent: Option<u64>,
    /// The last crash that its guest has announced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_crash: Option<Box<GuestCrash>>,
    /// The traffic that anti-spoofing drops. It is not in `condition`, where it would keep more
    /// serious conditions out and delay the VMs that start after this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dropped_frames: Option<Box<DroppedFrames>>,
    /// Whether its generation runs under a lease. One that does not never gets one, and is never started elsewhere; one that does may lose it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub leased: bool,
    /// If it was started here because its host was lost, and by nobody since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover: Option<Failover>,
    /// While it goes from a host in maintenance to another one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leaving: Option<Leaving>,
    /// Its live migrations.
    #[serde(default, skip_serializing_if = "Migrations::is_new")]
    pub migrations: Migrations,
    /// The host that it was on when that was removed, as long as a lease may not be over there: until then nobody starts it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left_on: Option<HostId>,
    /// A former host can still write to the VM's data in a shared-LUN pool, so it must not start.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_fence: bool,
    /// Another site owns the VM or may have taken it over, so no new process may start.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_site: bool,
    /// The configuration that is being applied to the running VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub applying: Option<Box<changes::Job>>,
    /// The changes that are stored for the next start, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pending_values: Vec<pending::PendingValue>,
    /// The same below level 7.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending: Option<Box<pending::Pending>>,
}
}

impl VmRecord {
    /// A generation that no process of this VM has had.
    pub(crate) fn next_generation(&self) -> u64 {
        self.generation.max(self.migrations.last_generation) + 1
    }

    /// Whether its condition is that its guest has panicked.
    pub fn has_panicked(&self) -> bool {
        let condition = self.condition.as_ref();
        condition.is_some_and(|condition| condition.code == FaultCode::GuestPanicked)
    }

    /// It stands for want of room or for a disk that fails, as far as anybody was told.
    pub fn waits_for_disk(&self) -> bool {
        let condition = self.condition.as_ref();
        condition.is_some_and(|condition| {
            matches!(condition.code, FaultCode::NoRoom | FaultCode::DiskFails)
        })
    }

    /// Its guest hangs, as far as anybody was told.
    pub fn hangs(&self) -> bool {
        let condition = self.condition.as_ref();
        condition.is_some_and(|condition| condition.code == FaultCode::GuestHangs)
    }

    /// Its process is to end, for it to be started again.
    pub fn is_given_up(&self) -> bool {
        self.phase == VmPhase::Running && self.hangs() && self.on_hang == OnHang::Restart
    }

    /// The downtime target for live migration.
    pub fn migration_downtime(&self) -> Duration {
        let ms = self.migration_downtime_ms;
        Duration::from_millis(ms.unwrap_or(MIGRATION_DOWNTIME_MS_DEFAULT).into())
    }

    /// Who its guest takes itself for.
    pub fn uuid(&self) -> Uuid {
        self.uuid.unwrap_or(self.id.0)
    }

    /// The memory that its host keeps for it while it is up: what it has, and while that changes the larger of
    /// both.
    pub fn memory_promised(&self) -> Mib {
        let before = self.plugs.iter().filter_map(|plug| match plug.device {
            PlugDevice::Memory { from } => Some(from),
            PlugDevice::Disk(_)
            | PlugDevice::Nic(_)
            | PlugDevice::Pci(_)
            | PlugDevice::Vcpus { .. } => None,
        });
        before.chain(self.memory_held).fold(self.memory, Mib::max)
    }

    /// What its host shall make true now.
    pub fn want(&self) -> Want {
        let generation = self.generation;
        match self.phase {
            VmPhase::Stopped | VmPhase::Failed | VmPhase::Suspended => Want::Nothing,
            VmPhase::Suspending => Want::OnDisk { generation },
            VmPhase::Starting if self.left_on.is_some() || self.awaits_its_turn() => Want::Nothing,
            VmPhase::Starting if self.awaits_fence || self.awaits_site => Want::Nothing,
            VmPhase::Starting | VmPhase::Running | VmPhase::Paused => Want::Up { generation },
            VmPhase::Stopping => Want::Down {
                generation,
                mode: self.stop.unwrap_or(StopMode::Kill),
            },
            VmPhase::Deleting if self.merges_before_removal() => Want::Nothing,
            VmPhase::Deleting => Want::Gone,
        }
    }

    /// The generation whose state may be on its host's disk: to be used, or being written.
    pub fn state_on_disk(&self) -> Option<u64> {
        let being_written = self.phase == VmPhase::Suspending;
        self.on_disk.or(being_written.then_some(self.generation))
    }

    /// A process of it lives, or is being made.
    pub fn is_up(&self) -> bool {
        match self.phase {
            VmPhase::Starting
            | VmPhase::Running
            | VmPhase::Paused
            | VmPhase::Stopping
            | VmPhase::Suspending => true,
            VmPhase::Stopped | VmPhase::Failed | VmPhase::Suspended | VmPhase::Deleting => false,
        }
    }

    /// It is to come up by itself, when others have.
    pub fn awaits_its_turn(&self) -> bool {
        self.turn.as_ref().is_some_and(|turn| !turn.over)
    }

    /// What its users are told of it.
    pub(crate) fn out_of_turn(&self) -> Option<Condition> {
        let turn = self.turn.as_ref()?;
        let missing = turn.missing.iter().map(|name| format!("`{name}`"));
        let missing = missing.collect::<Vec<_>>().join(", ");
        let (code, cause, next) = match turn.over {
            false => (
                FaultCode::WaitsForVms,
                format!("the VM is waiting for {missing} to start"),
                "the VM starts when its dependencies are healthy or after a timeout; start it manually to skip the wait",
            ),
            true => (
                FaultCode::StartedWithout,
                format!("the VM was started without its dependency {missing}"),
                "check why the dependency is not running; this VM may need a restart afterwards",
            ),
        };
        let fault = Fault::new(code, cause, next);
        Some(fault.condition(turn.since))
    }
}

impl Record for VmRecord {
    fn id(&self) -> Uuid {
        self.id.0
    }
    fn name(&self) -> &Name {
        &self.name
    }
}

/// That a VM came up by itself before all were well that it starts after.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Turn {
    /// Since when it waits for them, or did.
    pub since: Millis,
    /// The same by the leader's clock, once that has said something.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub counted: Option<Millis>,
    /// It waits no more: it was started without them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub over: bool,
    /// Those that are not well.
    pub missing: Vec<Name>,
}

/// The queue count of a disk, if it is not simply one.
pub(crate) fn of_disk(disk: &Disk, default: Option<u8>) -> Option<u8> {
    disk.queues.or(default.filter(|_| disk.bus.has_queues()))
}

/// The queue count of a NIC, if it is not simply one.
pub(crate) fn of_nic(nic: &Nic, default: Option<u8>) -> Option<u8> {
    nic.queues.or(default.filter(|_| nic.model.has_queues()))
}
