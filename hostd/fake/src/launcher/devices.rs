//! The devices of a simulated VM and their hot-plug ports.

use std::collections::BTreeMap;

use api::vms::ScsiController;
use hostd_state::rules::vms::pci_slots::controller_key;
use hostd_vms::plan::{PlannedBoot, PlannedDisk, disk_id, nic_id};
use hostd_vms::{PlugOrder, VmPlan};
use vmm::config::MachineType;
use vmm::control::{Device, DeviceKind};

use super::Process;

/// The devices of a new process, and the hot-plug port of each SCSI controller.
pub(super) fn at_launch(plan: &VmPlan) -> (Vec<Device>, BTreeMap<String, Option<u8>>) {
    let ports = match plan.boot {
        PlannedBoot::Kernel { .. } => 29..=30,
        PlannedBoot::Firmware { .. } | PlannedBoot::Bios { .. } => 27..=30,
    };
    let port_of = |slot: Option<u8>| slot.filter(|slot| ports.contains(&(slot % 32)));
    let disks = (plan.disks.iter()).map(|disk| (DeviceKind::Disk, disk_id(disk.volume)));
    let nics = (plan.nics.iter()).map(|nic| (DeviceKind::Nic, nic_id(nic.mac)));
    let mut devices = Vec::from_iter(disks.chain(nics).map(|(kind, id)| {
        let slot = plan.pci_slots.get(&kind.key(&id)).copied();
        let in_slot = plan.pci_slots.values().filter(|it| Some(**it % 32) == slot);
        let is_ejectable = plan.platform.machine >= MachineType::Q35Lqx3 && in_slot.count() == 1;
        Device {
            removable: port_of(slot).is_some() || is_ejectable,
            ..removable(kind, id, port_of(slot))
        }
    }));
    let mut controllers = BTreeMap::new();
    for (device, disk) in devices.iter_mut().zip(&plan.disks) {
        if let Some(key) = controller_of(disk) {
            device.port = port_of(plan.pci_slots.get(&key).copied());
            device.removable = true;
            controllers.insert(key, device.port);
        }
    }
    (devices, controllers)
}

impl Process {
    pub(super) fn plug(&mut self, order: PlugOrder) {
        let port = self.free_port();
        if let PlugOrder::AddIncompleteDisk(disk, _, map) = &order {
            self.add_presence_map(disk.volume, map);
        }
        if let PlugOrder::AddNic(nic, _) | PlugOrder::LimitNic(nic) = &order {
            self.links.insert(nic_id(nic.mac), !nic.disconnected);
        }
        match order {
            PlugOrder::AddDisk(disk, files) | PlugOrder::AddIncompleteDisk(disk, files, _) => {
                let id = disk_id(disk.volume);
                let port = controller_of(&disk)
                    .map_or(port, |key| *self.controllers.entry(key).or_insert(port));
                self.devices.push(removable(DeviceKind::Disk, id, port));
                self.add_disk(disk, files);
            }
            PlugOrder::AddNic(nic, _) => {
                let id = nic_id(nic.mac);
                self.devices.push(removable(DeviceKind::Nic, id, port));
            }
            PlugOrder::AddPci { address, .. } => {
                let id = address.to_string();
                self.devices.push(removable(DeviceKind::Pci, id, port));
            }
            PlugOrder::Remove { kind, id, .. } => {
                self.devices.retain(|it| (it.kind, &it.id) != (kind, &id));
                self.remove_disk(&id);
                self.links.remove(&id);
            }
            PlugOrder::LimitDisk(disk) => {
                let limits = disk.config(0, &[]).limits;
                self.limits.push((disk_id(disk.volume), limits));
            }
            PlugOrder::LimitNic(nic) => {
                let config = nic.config(&[], &[]);
                self.limits.push((config.id, config.transmit_limits));
            }
            PlugOrder::Memory { to, .. } => self.memory_mib = to,
            PlugOrder::Vcpus(count) => self.vcpus = count,
        }
    }

    /// The port that the next hot-added device gets.
    fn free_port(&self) -> Option<u8> {
        let devices = self.devices.iter().map(|device| &device.port);
        let taken: Vec<_> = devices.chain(self.controllers.values()).collect();
        let extra = (1..=self.platform.extra_hotplug_ports).map(|function| 30 + 32 * function);
        (27..=30)
            .rev()
            .chain(extra)
            .find(|port| !taken.contains(&&Some(*port)))
    }
}

/// The key of the controller that a disk shares with others.
fn controller_of(disk: &PlannedDisk) -> Option<String> {
    let controller = ScsiController::new(disk.bus, disk.scsi_address?.controller);
    Some(controller_key(controller))
}

fn removable(kind: DeviceKind, id: String, port: Option<u8>) -> Device {
    Device {
        kind,
        id,
        removable: true,
        port,
        overlay: 0,
    }
}
