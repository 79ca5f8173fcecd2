//! Decides which SCSI controllers a machine has, and checks the addresses of their disks.
//!
//! A machine boots with the controllers that its disks name. A controller outlives its last disk,
//! so a machine that continues from another also has each one with a key in `pci_slots`.

use std::collections::BTreeSet;

use super::{PlanError, SlotDevice, SlotPlan, VmmConfig};
use crate::config::{DiskBus, DiskConfig, ScsiAddress, ScsiController};
use crate::devices::lsi;

/// The buses whose disks share controllers.
const SHARED_BUSES: [DiskBus; 3] = [DiskBus::Pvscsi, DiskBus::LsiSas, DiskBus::Lsi];

impl ScsiAddress {
    /// The [key](ScsiController::key) of a PVSCSI controller.
    pub fn controller_key(controller: u8) -> String {
        ScsiController::new(DiskBus::Pvscsi, controller).key()
    }
}

impl ScsiController {
    /// The controller with this number on `bus`.
    pub fn new(bus: DiskBus, number: u8) -> Self {
        Self { bus, number }
    }

    /// Every controller that a machine can have.
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        let on = |bus| (0..ScsiAddress::CONTROLLERS).map(move |number| Self { bus, number });
        SHARED_BUSES.into_iter().flat_map(on)
    }

    /// The key in [`VmmConfig::pci_slots`], and the prefix of the controller's metrics.
    pub fn key(self) -> String {
        let kind = match self.bus {
            DiskBus::LsiSas => "lsi-sas",
            DiskBus::Lsi => "lsi",
            _ => "pvscsi",
        };
        format!("{kind}.{}", self.number)
    }

    /// The controller that has this key.
    pub(crate) fn of_key(key: &str) -> Option<Self> {
        Self::all().find(|controller| controller.key() == key)
    }

    pub(crate) fn device(self) -> SlotDevice {
        match self.bus {
            DiskBus::Pvscsi => SlotDevice::Pvscsi(self.number),
            _ => SlotDevice::Lsi(self),
        }
    }
}

impl DiskConfig {
    /// The address of a disk on a PVSCSI or LSI controller, or `None` for any other disk.
    ///
    /// # Errors
    /// The address is missing, out of range, or set for a bus without addresses.
    pub(crate) fn address(&self) -> Result<Option<ScsiAddress>, &'static str> {
        let targets = match self.bus {
            DiskBus::Pvscsi => ScsiAddress::TARGETS,
            _ => lsi::TARGETS,
        };
        match (SHARED_BUSES.contains(&self.bus), self.scsi_address) {
            (true, None) => Err("a PVSCSI or LSI disk requires a SCSI address"),
            (false, Some(_)) => Err("only a PVSCSI or LSI disk can have a SCSI address"),
            (true, Some(it))
                if it.controller >= ScsiAddress::CONTROLLERS || it.target >= targets =>
            {
                Err("the SCSI controller must be 0 to 3, and the target 0 to 63, or 0 to 15 on LSI")
            }
            (_, address) => Ok(address),
        }
    }

    /// The controller that a disk with a valid configuration shares with others.
    pub(crate) fn controller(&self) -> Option<ScsiController> {
        Some(ScsiController::new(self.bus, self.scsi_address?.controller))
    }
}

/// The machine's controllers: those of each bus in ascending order.
pub(super) fn controllers(config: &VmmConfig) -> impl Iterator<Item = ScsiController> {
    ScsiController::all().filter(|controller| {
        (config.disks.iter()).any(|disk| disk.controller() == Some(*controller))
            || config.goes_on() && config.pci_slots.contains_key(&controller.key())
    })
}

/// Refuses invalid and duplicate addresses.
pub(super) fn check(config: &VmmConfig) -> Result<(), PlanError> {
    let mut used = BTreeSet::new();
    for disk in &config.disks {
        let what = match disk.address() {
            Err(what) => what,
            Ok(Some(address)) if !used.insert(address) => "another disk has the same SCSI address",
            Ok(_) => continue,
        };
        let id = disk.id.clone();
        return Err(PlanError::ScsiAddress { id, what });
    }
    Ok(())
}

/// Leaves exactly the existing controllers in `pci_slots`, for the process that takes over in a
/// live upgrade. By then the disks may no longer tell which controllers exist.
pub(super) fn record_slots(config: &mut VmmConfig, slots: &[SlotPlan]) {
    let existing: Vec<_> = controllers(config).collect();
    let is_current =
        |key: &str| ScsiController::of_key(key).is_none_or(|it| existing.contains(&it));
    config.pci_slots.retain(|key, _| is_current(key));
    for controller in existing {
        if let Some(planned) = slots.iter().find(|it| it.device == controller.device()) {
            config.pci_slots.insert(controller.key(), planned.slot);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Boot;
    use crate::control::DeviceKind;
    use crate::loader::boot_order;
    use crate::machine::{MachinePlan, PluggedDevice};
    use crate::save::Shape;

    fn config(addresses: &[(u8, u8)], slots: &[(&str, u8)]) -> VmmConfig {
        let disk = |(fd, &(controller, target))| DiskConfig {
            bus: DiskBus::Pvscsi,
            scsi_address: Some(ScsiAddress { controller, target }),
            ..DiskConfig::raw(&format!("d{fd}"), fd)
        };
        let boot = Boot::Bios {
            bios_fd: 10,
            vga_fd: 11,
        };
        VmmConfig {
            disks: (20..).zip(addresses).map(disk).collect(),
            rng: true,
            hotplug_ports: 2,
            pci_slots: slots.iter().map(|it| (it.0.to_owned(), it.1)).collect(),
            ..VmmConfig::least(boot, [3, 4, 5, 6])
        }
    }

    #[test]
    fn disks_share_controllers_and_the_bios_gets_their_targets() {
        let slots = [("pvscsi.3", 30), ("pvscsi.1", 1), ("disk.d20", 9)];
        let plan = MachinePlan::new(config(&[(2, 0), (3, 1), (2, 63)], &slots)).unwrap();
        let root: Vec<_> = plan.slots.iter().map(|it| (it.slot, it.device)).collect();
        assert_eq!(root, [(1, SlotDevice::Pvscsi(2)), (2, SlotDevice::Rng)]);
        assert_eq!(plan.plugged[0].device, PluggedDevice::Pvscsi(3));
        assert!(!plan.config.pci_slots.contains_key("pvscsi.1"));
        assert_eq!(
            String::from_utf8(boot_order::paths(&plan)).unwrap(),
            "/pci@i0cf8/scsi@1/channel@0/disk@0,0\n\
             /pci@i0cf8/pci-bridge@1e/scsi@0/channel@0/disk@1,0\n\
             /pci@i0cf8/scsi@1/channel@0/disk@3f,0\0"
        );
    }

    #[test]
    fn each_bus_has_its_own_controllers() {
        let mut config = config(&[(0, 0), (0, 15), (0, 2)], &[("lsi.0", 9)]);
        (config.disks[1].bus, config.disks[2].bus) = (DiskBus::Lsi, DiskBus::LsiSas);
        let plan = MachinePlan::new(config.clone()).unwrap();
        assert!(plan.has_io_window() && plan.has_intx());
        assert_eq!(
            String::from_utf8(boot_order::paths(&plan)).unwrap(),
            "/pci@i0cf8/scsi@1/channel@0/disk@0,0\n\
             /pci@i0cf8/scsi@9/channel@0/disk@f,0\n\
             /pci@i0cf8/scsi@2/channel@0/disk@2,0\0"
        );
        config.disks[1].scsi_address.as_mut().unwrap().target = 16;
        let error = MachinePlan::new(config).unwrap_err();
        assert!(matches!(error, PlanError::ScsiAddress { .. }), "{error}");
    }

    #[test]
    fn invalid_addresses_are_refused() {
        let mut configs = [&[(4, 0)][..], &[(0, 64)], &[(1, 1), (1, 1)]]
            .map(|addresses| config(addresses, &[]))
            .to_vec();
        configs.extend([config(&[(0, 0)], &[]), config(&[(0, 0)], &[])]);
        configs[3].disks[0].scsi_address = None;
        configs[4].disks[0].bus = DiskBus::Sata;
        for config in configs {
            let error = MachinePlan::new(config).unwrap_err();
            assert!(matches!(error, PlanError::ScsiAddress { .. }), "{error}");
        }
    }

    #[test]
    fn a_resumed_machine_has_the_saved_controllers_even_without_disks() {
        let saved = Shape::of(&MachinePlan::new(config(&[(0, 0), (1, 0)], &[])).unwrap());
        for slots in [&[][..], &[("pvscsi.1", 7), ("pvscsi.2", 29)]] {
            let mut config = config(&[(1, 0)], slots);
            config.saved_fd = Some(40);
            saved.place_devices(&mut config);
            let plugged = [(30, DeviceKind::Pci, "pvscsi.3".to_owned())];
            let plan = MachinePlan::going_on(config, &plugged).unwrap();
            assert_eq!(saved.difference(&Shape::of(&plan)), None);
            let plugged: Vec<_> = plan.plugged.into_iter().map(|it| it.device).collect();
            assert_eq!(plugged, [PluggedDevice::Pvscsi(3)]);
        }
    }
}
