//! Creates PVSCSI and LSI controllers, and attaches and detaches their disks.
//!
//! A disk joins or leaves its controller without a root port. Only a disk whose controller does not
//! exist yet needs one, for that controller. A controller is never removed.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::{
    AttachedDevice, DeviceFactory, MakeError, Trouble, UNASSIGNED_BAR, Worker, metrics_prefix,
};
use crate::config::{DiskBus, DiskConfig, ScsiAddress, ScsiController};
use crate::control::DeviceKind;
use crate::devices::common::health::Health;
use crate::devices::lsi::{Lsi, Model};
use crate::devices::pvscsi::{Pvscsi, Wiring};
use crate::devices::scsi::disk::TargetConfig;
use crate::devices::scsi::worker::{AttachError, Targets};
use crate::devices::virtio;
use crate::metrics::Counter;
use crate::pci::PciFunction;
use crate::pci::express::BusKind;
use crate::save::Plugged;

#[derive(Clone)]
struct Controller {
    targets: Targets,
    /// The slot of its root port, if it is in one.
    port: Option<u8>,
}

/// The PVSCSI and LSI controllers of a machine, by key. Clones share the same set.
#[derive(Clone, Default)]
pub struct PvscsiControllers(Arc<Mutex<BTreeMap<String, Controller>>>);

impl PvscsiControllers {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Controller>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn get(&self, controller: ScsiController) -> Option<Controller> {
        self.lock().get(&controller.key()).cloned()
    }

    /// The controllers in root ports, as PCI devices whose IDs are their keys. A passthrough
    /// device cannot be confused with them, because a machine that has one is never saved.
    pub(super) fn plugged(&self) -> Plugged {
        let entry =
            |(key, it): (&String, &Controller)| Some((it.port?, DeviceKind::Pci, key.clone()));
        self.lock().iter().filter_map(entry).collect()
    }
}

impl DeviceFactory {
    /// Creates a controller without disks: for the root port in slot `port`, or else for the root
    /// bus with its BAR at `bar_address`.
    pub(crate) fn scsi_controller(
        &self,
        controller: ScsiController,
        port: Option<u8>,
        bar_address: u64,
    ) -> Result<Box<dyn PciFunction>, MakeError> {
        let wiring = Wiring {
            bus: port.map_or(BusKind::Root, |_| BusKind::Express),
            mem: Arc::clone(&self.memory),
            links: self.vm.clone(),
            interrupts: Arc::clone(&self.interrupts),
            bar_address,
            resets: self.standstill.resets.clone(),
        };
        let (name, number) = (controller.key(), controller.number);
        let model = match controller.bus {
            DiskBus::LsiSas => Model::Sas,
            DiskBus::Lsi => Model::Parallel,
            _ => {
                let it = Pvscsi::new(&name, wiring);
                let it = it.map_err(|source| MakeError::Pvscsi { number, source })?;
                self.register(name, port, it.targets(), it.health(), it.counters());
                return Ok(Box::new(it));
            }
        };
        let key = name.clone();
        let it = Lsi::new(&name, (model, number), wiring);
        let it = it.map_err(|source| MakeError::Lsi { key, source })?;
        self.register(name, port, it.targets(), it.health(), it.counters());
        Ok(Box::new(it))
    }

    fn register(
        &self,
        key: String,
        port: Option<u8>,
        targets: Targets,
        health: &Health,
        counters: Vec<(&'static str, Counter)>,
    ) {
        self.metrics.health().add(&key, health);
        for (counter, value) in counters {
            self.metrics.insert(format!("{key}.{counter}"), value);
        }
        self.pvscsi.lock().insert(key, Controller { targets, port });
    }

    /// Attaches a disk over `volume` and the files `below` it to its controller.
    pub fn pvscsi_disk(
        &self,
        config: &DiskConfig,
        address: ScsiAddress,
        volume: OwnedFd,
        below: Vec<OwnedFd>,
    ) -> Result<AttachedDevice, MakeError> {
        let failed = |source| MakeError::Attach {
            id: config.id.clone(),
            source,
        };
        let controller = self
            .pvscsi
            .get(ScsiController::new(config.bus, address.controller));
        let Controller { targets, port } = controller.ok_or_else(|| failed(AttachError::Gone))?;
        let backend = virtio::open_volume(config, volume, below, &self.standstill)?;
        let target = TargetConfig {
            id: config.id.clone(),
            serial: config.serial.clone(),
            access: virtio::access_to(config),
            limits: config.limits,
        };
        let clock = crate::rate_limit::Clock::monotonic();
        let attached = targets.attach(address.target, &target, &config.identity, backend, clock);
        let attached = attached.map_err(failed)?;
        let name = metrics_prefix(DeviceKind::Disk, &config.id);
        for (counter, value) in attached.counters {
            self.metrics.insert(format!("{name}.{counter}"), value);
        }
        Ok(AttachedDevice::new(port, attached.controls))
    }

    /// Forgets a controller that could not be hot-plugged.
    fn forget_controller(&self, controller: ScsiController) {
        let name = controller.key();
        self.pvscsi.lock().remove(&name);
        self.metrics.forget(&format!("{name}."));
    }
}

impl Worker {
    /// The controller and the target of a device that is a PVSCSI or LSI disk.
    pub(super) fn scsi_target(&self, kind: DeviceKind, id: &str) -> Option<(ScsiController, u8)> {
        let disk = self
            .inventory
            .disk(id)
            .filter(|_| kind == DeviceKind::Disk)?;
        Some((disk.controller()?, disk.scsi_address?.target))
    }

    pub(super) fn add_pvscsi_disk(
        &mut self,
        config: &DiskConfig,
        address: ScsiAddress,
        volume: OwnedFd,
        below: Vec<OwnedFd>,
    ) -> Result<(), Trouble> {
        let name = (DeviceKind::Disk, config.id.clone());
        if self.known.contains_key(&name) {
            return Err(Trouble::Exists);
        }
        let controller = ScsiController::new(config.bus, address.controller);
        let new = match self.factory.pvscsi.get(controller) {
            Some(_) => None,
            // The drivers of LSI controllers do not use MSI by default.
            None if config.bus != DiskBus::Pvscsi && !self.root.has_intx() => {
                return Err(Trouble::NoPins);
            }
            None => {
                let slot = self.free_slot(name.0, &name.1)?;
                Some((
                    slot,
                    self.factory
                        .scsi_controller(controller, Some(slot), UNASSIGNED_BAR)?,
                ))
            }
        };
        // The guest sees a new controller only once it has its disk.
        let known = self.factory.pvscsi_disk(config, address, volume, below);
        let mut known = known.map_err(Trouble::from);
        if let Some((slot, function)) = new {
            known = known.and_then(|known| {
                let inserted = self.root.insert(slot, function);
                inserted.map(|()| known).map_err(|_| Trouble::NoSlot)
            });
            if known.is_ok() {
                self.events.changed(slot);
            } else {
                self.factory.forget_controller(controller);
                self.forget(name.0, &name.1);
            }
        }
        self.known.insert(name, known?);
        Ok(())
    }

    pub(super) fn remove_scsi_disk(
        &mut self,
        id: &str,
        (controller, target): (ScsiController, u8),
    ) -> Result<(), Trouble> {
        let controller = self.factory.pvscsi.get(controller);
        let controller = controller.ok_or(Trouble::NotFound)?;
        let flushed = controller.targets.detach(target);
        self.known.remove(&(DeviceKind::Disk, id.to_owned()));
        self.forget(DeviceKind::Disk, id);
        flushed.map_err(Trouble::LastFlush)
    }
}
