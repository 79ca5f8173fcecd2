//! The number of queues of the disks and NICs that do not set one.

use api::vms::{Disk, MachineType, Nic, QUEUES_MAX};

use crate::records::VmRecord;
use crate::records::vms::{of_disk, of_nic};

/// One queue per vCPU, if that is more than one. The first machine type always has one, and is the
/// only type below cluster level 4.
pub(crate) fn at_boot(vm: &VmRecord) -> Option<u8> {
    let follows_vcpus = vm.machine_type() >= MachineType::Q35Lqx2 && vm.vcpus > 1;
    follows_vcpus.then_some(vm.vcpus.min(QUEUES_MAX))
}

impl VmRecord {
    /// A disk of this VM with the queue count that the guest sees.
    pub fn effective_disk(&self, disk: &Disk) -> Disk {
        Disk {
            queues: of_disk(disk, self.default_queues),
            ..disk.clone()
        }
    }

    /// A NIC of this VM with the queue count that the guest sees.
    pub fn effective_nic(&self, nic: &Nic) -> Nic {
        Nic {
            queues: of_nic(nic, self.default_queues),
            ..nic.clone()
        }
    }
}
