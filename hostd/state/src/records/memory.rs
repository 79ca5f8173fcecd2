//! The memory that a VM takes of its host's RAM, memory tier and NUMA nodes.

use std::collections::BTreeMap;
use std::ops::{Add, Sub};

use api::condition::Condition;
use api::ids::{HostId, PoolDiskId};
use api::memory_tier::MemoryTierPhase;
use api::units::Mib;
use serde::{Deserialize, Serialize};

use crate::records::{HostRecord, VmRecord};

/// What a VM's process needs beside its guest's memory.
pub const VM_OVERHEAD: Mib = Mib(16);
/// Page tables and KVM's bookkeeping stay in RAM: one MiB for this many MiB of tiered memory.
const TIERED_PER_RESIDENT: u64 = 50;

/// A host's memory tier.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TierRecord {
    /// Identifies the request that created the tier.
    pub id: PoolDiskId,
    /// The disk's stable ID.
    pub disk: String,
    /// Consent to erase the disk's data. It ends when the tier has become ready or has failed.
    pub erase: bool,
    /// Lifecycle phase.
    pub phase: MemoryTierPhase,
    /// The usable size that the host last reported.
    pub size: Mib,
    /// Current problem, if any.
    pub condition: Option<Condition>,
}

/// An amount of host memory in MiB, in both dimensions of admission. Arithmetic saturates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Charge {
    /// Counts against RAM.
    pub(crate) ram: u64,
    /// Counts against RAM plus the tier.
    pub(crate) total: u64,
}

impl Charge {
    /// Memory that must stay in RAM.
    pub(crate) fn resident(memory: Mib) -> Self {
        Self {
            ram: memory.0,
            total: memory.0,
        }
    }

    /// Guest memory of which `percent` is guaranteed.
    pub(crate) fn guest(memory: Mib, percent: u8) -> Self {
        let guaranteed = share(memory, percent).0;
        Self {
            ram: guaranteed + (memory.0 - guaranteed) / TIERED_PER_RESIDENT,
            total: memory.0,
        }
    }

    pub(crate) fn fits(self, room: Self) -> bool {
        self.ram <= room.ram && self.total <= room.total
    }
}

impl Add for Charge {
    type Output = Self;
    fn add(self, other: Self) -> Self {
        Self {
            ram: self.ram.saturating_add(other.ram),
            total: self.total.saturating_add(other.total),
        }
    }
}

impl Sub for Charge {
    type Output = Self;
    fn sub(self, other: Self) -> Self {
        Self {
            ram: self.ram.saturating_sub(other.ram),
            total: self.total.saturating_sub(other.total),
        }
    }
}

/// A VM's home nodes by host: on its own host, and on the destination of a migration.
pub type Homes = BTreeMap<HostId, Vec<u8>>;

/// What VMs have reserved on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Load {
    pub(crate) memory_mib: u64,
    pub(crate) vcpus: u64,
}

/// The load of every node that is home to a VM.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct NodeUsage(pub(crate) BTreeMap<(HostId, u8), Load>);

impl NodeUsage {
    /// Replaces a VM's old reservations with its new ones.
    pub(crate) fn change(&mut self, old: Option<&VmRecord>, new: Option<&VmRecord>) {
        for (node, share) in old.into_iter().flat_map(shares) {
            let load = self.0.entry(node).or_default();
            load.memory_mib = load.memory_mib.saturating_sub(share.memory_mib);
            load.vcpus = load.vcpus.saturating_sub(share.vcpus);
            if *load == Load::default() {
                self.0.remove(&node);
            }
        }
        for (node, share) in new.into_iter().flat_map(shares) {
            let load = self.0.entry(node).or_default();
            load.memory_mib += share.memory_mib;
            load.vcpus += share.vcpus;
        }
    }
}

impl HostRecord {
    /// The guest memory that the host can hold in addition to its RAM.
    pub fn tier_size(&self) -> Mib {
        match &self.memory_tier {
            Some(tier) if tier.phase == MemoryTierPhase::Ready => tier.size,
            _ => Mib(0),
        }
    }
}

impl VmRecord {
    /// What the guest of a stored VM takes while it runs.
    pub(crate) fn guest_charge(&self) -> Charge {
        Charge::guest(
            self.memory_promised(),
            self.guarantee(self.inherited_guarantee),
        )
    }

    /// The percentage in effect. The kernel cannot swap huge pages, or memory pinned for a device.
    pub(crate) fn guarantee(&self, inherited: Option<u8>) -> u8 {
        let can_swap = self.backing.huge_pages.is_none() && self.passthrough.is_empty();
        let percent = self.memory_guarantee_percent.or(inherited);
        percent.filter(|_| can_swap).unwrap_or(100)
    }

    pub(crate) fn home_on(&self, host: HostId) -> &[u8] {
        self.homes.get(&host).map_or(&[], Vec::as_slice)
    }
}

/// The host memory that a number of VMs take whose guests have this much memory together.
pub(crate) fn memory_charge(guest_memory: Mib, vms: u64) -> Mib {
    let overhead = VM_OVERHEAD.0.saturating_mul(vms);
    Mib(guest_memory.0.saturating_add(overhead))
}

pub(crate) fn share(memory: Mib, percent: u8) -> Mib {
    let rest = 100_u64.saturating_sub(percent.into());
    Mib(memory.0 - memory.0.saturating_mul(rest) / 100)
}

/// The hosts that reserve memory for a VM.
pub(crate) fn reserving_hosts(vm: &VmRecord) -> impl Iterator<Item = HostId> {
    let own = vm.is_up().then_some(vm.host);
    own.into_iter().chain(vm.migrations.destination())
}

/// A VM's reservations, which are split evenly among its home nodes.
fn shares(vm: &VmRecord) -> impl Iterator<Item = ((HostId, u8), Load)> {
    reserving_hosts(vm).flat_map(move |host| {
        let nodes = vm.home_on(host);
        nodes.iter().map(move |node| {
            let share = Load {
                memory_mib: vm.memory_promised().0 / nodes.len() as u64,
                vcpus: u64::from(vm.vcpus).div_ceil(nodes.len() as u64),
            };
            ((host, *node), share)
        })
    })
}
