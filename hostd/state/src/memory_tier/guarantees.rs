//! How much of a VM's memory stays in RAM, and what the VM therefore takes of a host.

use std::ops::{Add, Sub};

use api::units::Mib;

use crate::apply::Step;
use crate::refused::Refused;
use crate::state::State;
use crate::vms::VmRecord;
use crate::{placement, reserve};

/// Page tables and KVM's bookkeeping stay in RAM: one MiB for this many MiB of tiered memory.
const TIERED_PER_RESIDENT: u64 = 50;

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
    fn guest(memory: Mib, percent: u8) -> Self {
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

impl VmRecord {
    /// The guest memory that always has room in RAM.
    pub fn memory_guaranteed(&self) -> Mib {
        share(
            self.memory_promised(),
            self.guarantee(self.inherited_guarantee),
        )
    }

    /// The guest memory that may be in the host's tier.
    pub fn memory_tierable(&self) -> Mib {
        Mib(self.memory_promised().0 - self.memory_guaranteed().0)
    }

    /// What the guest of a stored VM takes while it runs.
    pub(crate) fn guest_charge(&self) -> Charge {
        Charge::guest(
            self.memory_promised(),
            self.guarantee(self.inherited_guarantee),
        )
    }

    /// The percentage in effect. The kernel cannot swap huge pages, or memory pinned for a device.
    fn guarantee(&self, inherited: Option<u8>) -> u8 {
        let can_swap = self.backing.huge_pages.is_none() && self.passthrough.is_empty();
        let percent = self.memory_guarantee_percent.or(inherited);
        percent.filter(|_| can_swap).unwrap_or(100)
    }
}

impl State {
    /// What the guest of `vm` would take with `memory`. The VM need not be stored yet.
    pub(crate) fn guest_charge(&self, vm: &VmRecord, memory: Mib) -> Charge {
        Charge::guest(memory, vm.guarantee(self.inherited_guarantee(vm)))
    }

    /// The guarantee of the nearest enclosing resource pool that sets one.
    pub(crate) fn inherited_guarantee(&self, vm: &VmRecord) -> Option<u8> {
        let mut pools = self.pool_path(vm.resource_pool);
        pools.find_map(|pool| pool.memory.guarantee_percent)
    }
}

/// Checks a change that may raise the guarantee of a running VM.
pub(crate) fn admit_change(state: &State, vm: &VmRecord) -> Result<(), Refused> {
    let inherited_guarantee = state.inherited_guarantee(vm);
    let is_raised = |old: &&VmRecord| {
        old.is_up() && vm.guarantee(inherited_guarantee) > old.guarantee(old.inherited_guarantee)
    };
    let Some(old) = state.vm(vm.id).filter(is_raised) else {
        return Ok(());
    };
    let new = VmRecord {
        inherited_guarantee,
        ..vm.clone()
    };
    let mut after = state.clone();
    after.usage.change(Some(old), Some(&new));
    after.vms.put(new);
    check_growth(state, &after)
}

/// Updates the VMs after a change to the resource pools. The caller rolls back after a refusal.
pub(crate) fn inherit(step: &mut Step<'_>, before: &State) -> Result<(), Refused> {
    let state = &*step.state;
    let is_stale = |vm: &&VmRecord| vm.inherited_guarantee != state.inherited_guarantee(vm);
    let stale: Vec<VmRecord> = state.vms().filter(is_stale).cloned().collect();
    for vm in stale {
        step.put_vm(vm);
    }
    check_growth(before, step.state)
}

fn check_growth(before: &State, after: &State) -> Result<(), Refused> {
    let mut has_grown = false;
    for host in after.hosts() {
        let more = placement::taken(after, host) - placement::taken(before, host);
        placement::admit_more(before, host.id, more)?;
        has_grown |= more.ram > 0;
    }
    match has_grown {
        true => reserve::survives(before, after),
        false => Ok(()),
    }
}

fn share(memory: Mib, percent: u8) -> Mib {
    let rest = 100_u64.saturating_sub(percent.into());
    Mib(memory.0 - memory.0.saturating_mul(rest) / 100)
}
