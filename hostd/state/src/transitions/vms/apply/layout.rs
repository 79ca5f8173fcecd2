//! What hot-plug alone does not carry: the order of a VM's devices, the settings that go by
//! position, and the security settings of a NIC that changes its network.

use api::ids::{TaskId, VmId};

use crate::records::vms::changes::{Layout, VmChange};
use crate::records::{Order, Refused};
use crate::transitions::vms::plug;
use crate::transitions::{Step, sdn};

impl Layout {
    /// Begins a step towards this layout. A NIC gets its security settings together with its
    /// network, because those of the former network may not be allowed there.
    pub(super) fn hot_plug(
        &self,
        step: &mut Step<'_>,
        id: VmId,
        task: TaskId,
        change: &VmChange,
    ) -> Result<(), Refused> {
        let moved = match change {
            VmChange::MoveNic { mac, .. } => self.security.get_key_value(mac),
            _ => None,
        };
        let Some((mac, security)) = moved else {
            return plug::change(step, id, task, change).map(drop);
        };
        step.all_or_nothing(|step| {
            plug::change(step, id, task, change)?;
            sdn::ports::set_security(step, id, mac, security).map(drop)
        })
    }

    /// Gives the VM this layout if it has exactly these devices. The VMM knows its devices by their
    /// PCI slots, so the lists can change while the VM runs.
    pub(super) fn arrange(&self, step: &mut Step<'_>, id: VmId) {
        let Some(mut vm) = step.state.vm(id).cloned() else {
            return;
        };
        (vm.disks).order_by_key(|disk| self.disks.iter().position(|it| *it == disk.volume));
        (vm.nics).order_by_key(|nic| self.macs.iter().position(|it| *it == nic.mac));
        let now = Self::of(&vm);
        if (&now.disks, &now.macs) != (&self.disks, &self.macs) {
            return;
        }
        vm.boot.clone_from(&self.boot);
        if let Some(numbers) = &self.slot_numbers {
            vm.slot_numbers.clone_from(numbers);
        }
        if let (Some(seed), Some((revision, interfaces))) = (&mut vm.cloud_init, &self.interfaces)
            && seed.revision == *revision
        {
            seed.config.interfaces.clone_from(interfaces);
        }
        step.put_vm(vm);
    }
}
