//! Pending changes of a running VM: hot-plug requests, and the job that applies a configuration.

use std::collections::{BTreeMap, BTreeSet};

use api::ApiError;
use api::cloud_init::{CloudInit, CloudInitInterface};
use api::ids::{TaskId, UserId, VolumeId};
use api::limits::{NicLimits, RateLimits};
use api::names::Ref;
use api::pci::PciAddress;
use api::security_groups::NicSecuritySpec;
use api::units::Mib;
use api::vms::{
    Boot, CdromSpec, DiskBusSet, DiskSpec, Nic, NicModelSet, NicSpec, NicUpdate, VmNextStart,
    VmUpdate,
};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::records::access::Restrictions;
use crate::records::{Gather, VmRecord};

/// What is asked for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum VmChange {
    /// One disk more.
    AddDisk(DiskSpec),
    /// One NIC more.
    AddNic {
        /// What was asked.
        spec: NicSpec,
        /// A random unicast MAC address, used where it asks for none.
        mac: String,
    },
    /// One disk less.
    RemoveDisk {
        /// Its volume.
        volume: Ref,
        /// Without asking the guest.
        force: bool,
    },
    /// One NIC less.
    RemoveNic {
        /// Its MAC address.
        mac: String,
        /// Without asking the guest.
        force: bool,
    },
    /// One PCI device of its host more.
    AddPci(PciAddress),
    /// One PCI device of its host less.
    RemovePci {
        /// Where it is.
        address: PciAddress,
        /// Without asking the guest.
        force: bool,
    },
    /// Other limits for a disk.
    LimitDisk {
        /// Its volume.
        volume: Ref,
        /// None are no limits.
        limits: RateLimits,
    },
    /// Other limits for a NIC.
    LimitNic {
        /// Its MAC address.
        mac: String,
        /// None are no limits.
        limits: NicLimits,
    },
    /// Changes a NIC's added settings, and perhaps its limits.
    UpdateNic {
        /// The NIC's MAC address.
        mac: String,
        /// The new values.
        to: NicUpdate,
    },
    /// Connects a NIC to another network.
    MoveNic {
        /// The NIC's MAC address.
        mac: String,
        /// The new network.
        network: Ref,
    },
    /// Moves a disk of a powered-off VM to another bus.
    SetBus {
        /// The disk's volume.
        volume: Ref,
        /// The new bus.
        to: DiskBusSet,
    },
    /// Changes the model of a powered-off VM's NIC.
    SetModel {
        /// The NIC's MAC address.
        mac: String,
        /// The new model.
        to: NicModelSet,
    },
    /// Other memory.
    Memory(Mib),
    /// Other vCPUs.
    Vcpus(u8),
}

/// A change that its host has to make true.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plug {
    /// Who waits for it.
    pub task: TaskId,
    /// What it is about.
    pub device: PlugDevice,
    /// What is to become of it.
    pub how: PlugHow,
    /// The settings that a NIC gets back if its host cannot change them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undo: Option<Box<NicUpdate>>,
}

/// A device of the record, or something else of which it has more or less.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PlugDevice {
    /// By its volume.
    Disk(VolumeId),
    /// By its MAC address.
    Nic(String),
    /// One of its host's.
    Pci(PciAddress),
    /// The record has what it is to be.
    Memory {
        /// What it was, and is again if that fails.
        from: Mib,
    },
    /// The same of vCPUs.
    Vcpus {
        /// What they were.
        from: u8,
    },
}

/// In or out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PlugHow {
    /// It comes.
    Add,
    /// It goes, when the guest has let go of it.
    Remove,
    /// It goes at once.
    TearOff,
    /// It stays, with the limits, or as much as, the record has.
    Limit,
}

/// The user who requested a job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Caller {
    pub(crate) user: Option<UserId>,
    pub(crate) restrictions: Restrictions,
    /// The project's objects that the request could reference, if its grant covers only the VM.
    pub(crate) objects: Option<BTreeSet<Uuid>>,
}

/// The progress of applying a configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// The task of the whole request.
    pub task: TaskId,
    pub(crate) caller: Caller,
    pub(crate) allow_restart: bool,
    pub(crate) target: Target,
    pub(crate) live: LiveChanges,
    pub(crate) original: Layout,
    pub(crate) desired: Layout,
    /// The most vCPUs and memory that the VM has after either result, which its quota reserves.
    pub(crate) size: (u8, Mib),
    pub(crate) stage: Stage,
    /// The number of hot-plug steps that have succeeded and are not undone.
    pub(crate) done: usize,
    /// The task of the step in progress.
    pub(crate) awaited: Option<TaskId>,
    pub(crate) subtasks: u32,
}

impl Job {
    pub(crate) fn with_restart(self) -> Self {
        Self {
            stage: Stage::Restart,
            ..self
        }
    }
}

/// The changes that a running VM can take.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LiveChanges {
    pub(crate) hot_plugs: Vec<HotPlug>,
    pub(crate) settings: VmUpdate,
    /// By drive.
    pub(crate) media: Vec<(u8, CdromSpec)>,
    /// By MAC address.
    pub(crate) security: Vec<(String, NicSecuritySpec)>,
}

/// A change that the host or the guest can refuse, and its inverse.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HotPlug {
    pub(crate) change: VmChange,
    pub(crate) undo: VmChange,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Stage {
    HotPlug,
    Restart,
    Stored,
    RollBack(ApiError),
}

/// A VM's layout before or after a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Layout {
    pub(crate) disks: Vec<VolumeId>,
    pub(crate) macs: Vec<String>,
    /// By MAC address.
    pub(crate) security: BTreeMap<String, NicSecuritySpec>,
    pub(crate) boot: Boot,
    /// `None` keeps the numbers that hot-plug has left.
    pub(crate) slot_numbers: Option<BTreeMap<String, u16>>,
    /// The revision of the cloud-init settings, and their static addresses.
    pub(crate) interfaces: Option<(u64, Vec<CloudInitInterface>)>,
}

impl Layout {
    pub(crate) fn of(vm: &VmRecord) -> Self {
        let seed = vm.cloud_init.as_deref();
        let security = |nic: &Nic| (nic.mac.clone(), nic.security.to_spec());
        Self {
            disks: vm.disks.iter().map(|disk| disk.volume).collect(),
            macs: vm.nics.iter().map(|nic| nic.mac.clone()).collect(),
            security: vm.nics.iter().map(security).gather(),
            boot: vm.boot.clone(),
            slot_numbers: Some(vm.slot_numbers.clone()),
            interfaces: seed.map(|it| (it.revision, it.config.interfaces.clone())),
        }
    }
}

/// A request in which every device has its identity and all of its settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Target {
    /// Has `disks` and `nics` only if they change.
    pub(crate) update: VmUpdate,
    pub(crate) seed: Seed,
    /// The volumes to delete once they are detached.
    pub(crate) deleted: Vec<VolumeId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) next_start: Option<Box<VmNextStart>>,
}

/// What becomes of the cloud-init settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Seed {
    Keep,
    Set(CloudInit),
    Remove,
}
