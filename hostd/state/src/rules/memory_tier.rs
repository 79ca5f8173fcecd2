//! How much of a VM's memory stays in RAM, and what the VM therefore takes of a host.

use api::ids::HostId;
use api::memory_tier::MemoryTier;
use api::units::Mib;

use crate::records::memory::{Charge, share};
use crate::records::{HostRecord, Refused, State, VmRecord};
use crate::rules::{placement, reserve};

/// A VM that waits for memory during this share of the time is short of RAM.
pub const STALL_HIGH: f64 = 0.1;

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

    /// The memory that a host lacks for its running VMs after its tier has failed or shrunk.
    pub fn tier_shortfall(&self, host: HostId) -> Option<Mib> {
        let host = self.host(host).filter(|it| it.memory_tier.is_some())?;
        let missing = placement::taken(self, host) - placement::capacity(self, host);
        (missing.total > 0).then_some(Mib(missing.total))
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

pub(crate) fn check_growth(before: &State, after: &State) -> Result<(), Refused> {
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

pub(crate) fn view(state: &State, host: &HostRecord) -> Option<MemoryTier> {
    host.memory_tier.as_ref().map(|tier| MemoryTier {
        disk: tier.disk.clone(),
        phase: tier.phase,
        size: host.tier_size(),
        guaranteed: Mib(placement::taken(state, host).ram),
        condition: tier.condition.clone(),
    })
}
