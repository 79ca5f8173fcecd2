//! The size of the largest VM, which depends on the cluster level.

use api::ids::HostId;
use api::units::Mib;
use api::vms::{DISKS_MAX, MEMORY_MAX, VCPUS_MAX};

use crate::records::{Feature, Refused, State, VmRecord};

/// Address space that a guest needs besides its memory: the hole below 4 GiB, alignment, and the
/// firmware's PCI window.
const ADDRESS_OVERHEAD: Mib = Mib(72 << 10);

/// The most that one VM can have.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Maximums {
    pub(crate) vcpus: u8,
    pub(crate) memory: Mib,
    pub(crate) disks: usize,
}

/// The maximums before [`Feature::LargeVms`].
pub(super) const EARLIER: Maximums = Maximums {
    vcpus: 64,
    memory: Mib(1 << 20),
    disks: 16,
};

impl State {
    /// The maximums that all hosts support.
    pub(crate) fn maximums(&self) -> Maximums {
        if !self.has(Feature::LargeVms) {
            return EARLIER;
        }
        Maximums {
            vcpus: VCPUS_MAX,
            memory: MEMORY_MAX,
            disks: DISKS_MAX,
        }
    }
}

/// Refuses a host whose CPU cannot address a VM of more than 1 TiB, hot-add limit included.
pub(crate) fn check_address_width(
    state: &State,
    vm: &VmRecord,
    host: HostId,
) -> Result<(), Refused> {
    let memory = vm.memory_max.unwrap_or(vm.memory);
    let needed_bits = memory.0.saturating_add(ADDRESS_OVERHEAD.0).ilog2() + 21;
    if state.has(Feature::LargeVms)
        && memory > EARLIER.memory
        && let Some(host) = state.host(host)
        && let Some(cpu) = &host.cpu
        && u32::from(cpu.profile.physical_bits) < needed_bits
    {
        return Err(Refused::invalid(
            format!(
                "VM `{}` needs {needed_bits}-bit physical addresses for {memory}, and host `{}` has {} bits",
                vm.name, host.name, cpu.profile.physical_bits
            ),
            "reduce `memory` or `memory_max`, or choose another host",
        ));
    }
    Ok(())
}
