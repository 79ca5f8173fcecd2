//! What two machines have to have in common for one to go on as the other.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::config::{DiskBus, MachineType, NicModel, ScsiController, VmmConfig, is_default};
use crate::machine::{MachinePlan, RamRange, SlotDevice};

/// How a machine is laid out, as far as its guest knows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Shape {
    #[serde(default, skip_serializing_if = "is_default")]
    machine: MachineType,
    uuid: [u8; 16],
    has_firmware: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_bios: bool,
    is_hyperv: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_nested: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_vmware_tools: bool,
    /// RAM, and where more can come: first addresses and sizes.
    ram: Vec<(u64, u64)>,
    /// The identifiers of the processors that there can be.
    processors: Vec<u8>,
    #[serde(default, skip_serializing_if = "is_default")]
    cores_per_socket: u8,
    /// What is in which slot, by name.
    pub(super) slots: BTreeMap<u8, String>,
    /// The slots with ports for more.
    ports: Vec<u8>,
}

impl Shape {
    /// Of a machine that is built as planned.
    pub fn of(plan: &MachinePlan) -> Self {
        let ram = plan.ram.iter().chain(&plan.hotplug);
        let slots = plan.slots.iter();
        Self {
            machine: plan.config.machine,
            uuid: plan.config.uuid,
            has_firmware: plan.has_firmware(),
            has_bios: plan.has_bios(),
            is_hyperv: plan.config.hyperv,
            is_nested: plan.config.cpu.is_nested(),
            has_vmware_tools: plan.config.vmware_tools.is_some(),
            ram: ram
                .map(|RamRange { start, size }| (*start, *size))
                .collect(),
            processors: (0..plan.vcpus_max()).map(|at| plan.apic_id(at)).collect(),
            cores_per_socket: plan.config.cores_per_socket,
            slots: slots
                .map(|it| (it.slot, name(&plan.config, it.device)))
                .collect(),
            ports: plan.ports.iter().map(|port| port.slot).collect(),
        }
    }

    /// Replaces the configured slots by those in which the guest knows its devices. A
    /// configuration without slots orders its devices by its lists, and gets only the
    /// slots of its SCSI controllers, which may have no disk left.
    pub(crate) fn place_devices(&self, config: &mut VmmConfig) {
        let has_slots = !config.pci_slots.is_empty() || self.machine >= MachineType::Q35Lqx3;
        for controller in ScsiController::all() {
            let (name, key) = (name(config, controller.device()), controller.key());
            match self.slots.iter().find(|(_, other)| **other == name) {
                Some((slot, _)) => config.pci_slots.insert(key, *slot),
                None => config.pci_slots.remove(&key),
            };
        }
        if !has_slots {
            return;
        }
        let slot = |device: SlotDevice| {
            let name = name(config, device);
            let (slot, _) = self.slots.iter().find(|(_, other)| **other == name)?;
            Some((device.key(config), *slot))
        };
        config.pci_slots = SlotDevice::all(config)
            .into_iter()
            .filter_map(slot)
            .collect();
    }

    /// What is in a slot, in words.
    pub fn name_of(&self, slot: u8) -> String {
        match self.slots.get(&slot) {
            Some(name) => name.clone(),
            None if self.ports.contains(&slot) => {
                format!("the device on the hot-plug port in slot {slot}")
            }
            None => format!("the bridge in slot {slot}"),
        }
    }

    /// What is different in `now`, if anything is.
    pub fn difference(&self, now: &Self) -> Option<String> {
        if self.uuid != now.uuid {
            return Some("the saved VM had a different UUID".to_owned());
        }
        if self.machine != now.machine {
            let (saved, now) = (self.machine.name(), now.machine.name());
            return Some(format!("the saved VM had machine type {saved}, not {now}"));
        }
        let here = now.slots.iter().find(|it| !self.has(it));
        let there = self.slots.iter().find(|it| !now.has(it));
        match (here, there) {
            (Some((slot, name)), _) => {
                return Some(format!("the saved VM had no {name} in slot {slot}"));
            }
            (None, Some((slot, name))) => {
                return Some(format!("the saved VM had {name} in slot {slot}"));
            }
            (None, None) => {}
        }
        let what = if self.ram != now.ram {
            "memory"
        } else if self.processors != now.processors || self.cores_per_socket != now.cores_per_socket
        {
            "processors"
        } else if self.is_nested != now.is_nested {
            "settings for nested virtualization"
        } else if self.has_vmware_tools != now.has_vmware_tools {
            "settings for VMware Tools"
        } else if self != now {
            "firmware, interfaces or ports"
        } else {
            return None;
        };
        Some(format!("the saved VM had different {what}"))
    }

    fn has(&self, (slot, name): &(&u8, &String)) -> bool {
        self.slots.get(slot) == Some(name)
    }
}

fn name(config: &VmmConfig, device: SlotDevice) -> String {
    let plain = match device {
        SlotDevice::Disk(at) => {
            let disk = &config.disks[at];
            let bus = match disk.bus {
                DiskBus::Virtio => "virtio",
                DiskBus::Nvme => "NVMe",
                DiskBus::Scsi => "SCSI",
                DiskBus::Sata => "SATA",
                DiskBus::Pvscsi => "PVSCSI",
                DiskBus::LsiSas => "LSI SAS",
                DiskBus::Lsi => "LSI Parallel",
            };
            return format!("disk `{}` ({bus})", disk.id);
        }
        SlotDevice::Nic(at) => {
            let nic = &config.nics[at];
            let model = match nic.model {
                NicModel::Virtio => "",
                NicModel::E1000e => " (e1000e)",
                NicModel::E1000 => " (e1000)",
                NicModel::Vmxnet3 => " (VMXNET3)",
            };
            return format!("NIC `{}`{model}", nic.id);
        }
        SlotDevice::Folder(at) => return format!("folder `{}`", config.folders[at].tag),
        SlotDevice::Pvscsi(number) => return format!("PVSCSI controller {number}"),
        SlotDevice::Lsi(controller) => return format!("LSI controller `{}`", controller.key()),
        SlotDevice::Rng => "entropy source",
        SlotDevice::Display => "display",
        SlotDevice::Gpu => "graphics card",
        SlotDevice::Keyboard => "keyboard",
        SlotDevice::Tablet => "tablet",
        SlotDevice::Usb => "USB controller",
        SlotDevice::Cdroms => "CD-ROM controller",
        SlotDevice::Console => "console",
        SlotDevice::Balloon => "balloon",
        SlotDevice::Pvpanic => "panic device",
        SlotDevice::Memory => "memory that can grow",
        SlotDevice::Watchdog => "watchdog",
        SlotDevice::Vsock => "vsock",
        SlotDevice::Passthrough(_) => "device of the host",
    };
    plain.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Boot, DiskConfig};

    fn shape(disks: &[&str], memory_mib: u64) -> Shape {
        let boot = Boot::Kernel {
            kernel_fd: 10,
            initrd_fd: None,
            cmdline: String::new(),
        };
        let disks = (20..).zip(disks).map(|(fd, id)| DiskConfig::raw(id, fd));
        let config = VmmConfig {
            disks: disks.collect(),
            memory_mib,
            hotplug_ports: 1,
            ..VmmConfig::least(boot, [3, 4, 5, 6])
        };
        Shape::of(&MachinePlan::new(config).unwrap())
    }

    #[test]
    fn the_first_difference_is_told() {
        let saved = shape(&["a", "b"], 64);
        assert_eq!(saved.difference(&saved), None);
        let told = |now: Shape| saved.difference(&now).unwrap();
        assert_eq!(
            told(shape(&["a"], 64)),
            "the saved VM had disk `b` (virtio) in slot 2"
        );
        assert_eq!(
            told(shape(&["a", "c"], 64)),
            "the saved VM had no disk `c` (virtio) in slot 2"
        );
        assert_eq!(
            told(shape(&["a", "b"], 65)),
            "the saved VM had different memory"
        );
    }

    #[test]
    fn the_machine_type_must_match_and_the_first_type_is_not_stored() {
        let first = shape(&["a"], 64);
        let second = Shape {
            machine: MachineType::Q35Lqx2,
            ..first.clone()
        };
        assert_eq!(
            first.difference(&second).unwrap(),
            "the saved VM had machine type q35-lqx-1, not q35-lqx-2"
        );
        assert!(!serde_json::to_string(&first).unwrap().contains("machine"));
        let stored = serde_json::to_string(&second).unwrap();
        assert_eq!(serde_json::from_str::<Shape>(&stored).unwrap(), second);
    }

    #[test]
    fn every_slot_has_a_name() {
        let shape = shape(&["a"], 64);
        assert_eq!(shape.name_of(1), "disk `a` (virtio)");
        assert!(shape.name_of(0).contains("bridge"));
        assert!(shape.name_of(30).contains("port in slot 30"));
    }
}
