//! Attaches, changes and detaches devices.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

use super::{Ticket, Trouble, UNASSIGNED_BAR, Worker};
use crate::config::{DiskConfig, NicConfig, NicModel, PredecessorConfig, RateLimits};
use crate::control::{Device, DeviceKind};
use crate::devices::common::Controls;
use crate::devices::common::resize::Resizer;
use crate::devices::tpm::TpmLine;
use crate::memory;
use crate::pci::PciFunction;
use crate::pci::express::BusKind;
use crate::save::{Parts, Plugged};

/// The time limit for growing a disk, which may have to wait for its slowest blocking request.
const RESIZE_WITHIN: Duration = Duration::from_secs(5);

/// A disk, NIC or passthrough device, which the control protocol can name.
#[derive(Debug)]
pub struct AttachedDevice {
    /// The slot of its root port, if it is in one and can be removed from it.
    pub slot: Option<u8>,
    /// The handles that change it at run time.
    pub controls: Controls,
    /// The number of its latest overlay.
    pub overlay: u32,
}

impl AttachedDevice {
    pub(crate) fn new(slot: Option<u8>, controls: Controls) -> Self {
        Self {
            slot,
            controls,
            overlay: 0,
        }
    }
}

/// The attached devices by kind and ID.
pub type AttachedDevices = BTreeMap<(DeviceKind, String), AttachedDevice>;

/// A hot-remove request that waits for the guest.
pub(super) struct Removal {
    slot: u8,
    pub(super) until: Instant,
    ticket: Ticket,
}

pub(super) fn duplicate(fds: &[OwnedFd]) -> io::Result<Vec<OwnedFd>> {
    fds.iter().map(OwnedFd::try_clone).collect()
}

/// Returns the prefix of a device's metrics.
pub fn metrics_prefix(kind: DeviceKind, id: &str) -> String {
    kind.key(id)
}

impl Worker {
    pub(super) fn list_devices(&self) -> Vec<Device> {
        let devices = self.known.iter().map(|((kind, id), device)| Device {
            kind: *kind,
            id: id.clone(),
            removable: device.slot.is_some()
                || self.inventory.ejectable_slot(*kind, id).is_some()
                || self.scsi_target(*kind, id).is_some(),
            port: device.slot,
            overlay: device.overlay,
        });
        devices.collect()
    }

    /// Lists the devices in root ports.
    pub(super) fn plugged(&self) -> Plugged {
        let known = self.known.iter();
        known
            .filter_map(|((kind, id), known)| Some((known.slot?, *kind, id.clone())))
            .chain(self.factory.pvscsi.plugged())
            .collect()
    }

    /// Sends the configuration and the descriptors that a new process needs for a handover.
    pub(super) fn send_inventory(&self, parts: &Parts, to: &OwnedFd) -> io::Result<()> {
        let memories = parts.arrived().map_err(io::Error::other)?;
        let overlays = self.known.iter().filter(|(_, known)| known.overlay != 0);
        let overlays = overlays.map(|((_, id), known)| (id.clone(), known.overlay));
        let more = PredecessorConfig {
            plugged: self.plugged(),
            overlays: overlays.collect(),
            ..PredecessorConfig::default()
        };
        let files = memories.iter().filter_map(|memory| memory::file(memory));
        let files: Vec<_> = files.map(AsFd::as_fd).collect();
        let tpm = match parts.tpm.as_ref().map(TpmLine::copies).transpose()? {
            Some(None) => return Err(io::Error::other("the virtual TPM has failed")),
            channels => channels.flatten(),
        };
        let tpm = tpm.as_ref().map(|tpm| tpm.each_ref().map(AsFd::as_fd));
        self.inventory.send(to, &files, tpm, more)
    }

    pub(super) fn resizer(&self, name: &(DeviceKind, String)) -> Result<&Resizer, Trouble> {
        let known = self.known.get(name);
        let resizer = known.and_then(|known| known.controls.resizer.as_ref());
        resizer.ok_or(Trouble::NotFound)
    }

    pub(super) fn add_disk(
        &mut self,
        config: &DiskConfig,
        fds: Vec<OwnedFd>,
    ) -> Result<(), Trouble> {
        let address = config.address().map_err(Trouble::Config)?;
        let fault = config.fault().or(config.limits.fault());
        fault.map_or(Ok(()), |what| Err(Trouble::Config(what)))?;
        let copies = duplicate(&fds)?;
        let mut fds = fds.into_iter();
        let volume = fds
            .next()
            .ok_or(Trouble::Config("the disk has no volume"))?;
        if let Some(address) = address {
            self.add_pvscsi_disk(config, address, volume, fds.collect())?;
        } else {
            let slot = self.free_slot(DeviceKind::Disk, &config.id)?;
            let place = (BusKind::Express, UNASSIGNED_BAR);
            let (function, controls) = self.factory.disk(config, volume, fds.collect(), place)?;
            self.add(DeviceKind::Disk, &config.id, slot, function, controls)?;
        }
        self.inventory.add_disk(config, copies);
        Ok(())
    }

    pub(super) fn add_nic(&mut self, config: &NicConfig, fds: Vec<OwnedFd>) -> Result<(), Trouble> {
        let slot = self.free_slot(DeviceKind::Nic, &config.id)?;
        let fault = config.fault().or(config.receive_limits.fault());
        let fault = fault.or(config.transmit_limits.fault());
        fault.map_or(Ok(()), |what| Err(Trouble::Config(what)))?;
        if config.model == NicModel::E1000 && !self.root.has_intx() {
            return Err(Trouble::NoPins);
        }
        let taps = fds.get(..config.tap_fds.len());
        let copies = duplicate(taps.unwrap_or(&fds))?;
        let place = (BusKind::Express, UNASSIGNED_BAR);
        let (function, controls) = self.factory.nic(config, fds, place)?;
        self.add(DeviceKind::Nic, &config.id, slot, function, controls)?;
        self.inventory.add_nic(config, copies);
        Ok(())
    }

    pub(super) fn free_slot(&self, kind: DeviceKind, id: &str) -> Result<u8, Trouble> {
        if self.known.contains_key(&(kind, id.to_owned())) {
            return Err(Trouble::Exists);
        }
        let free = |slot: &u8| {
            let occupied = self.root.at_port(*slot, |port| port.is_occupied());
            // A removed device keeps its slot until `finish_removal` has run.
            let leaving = self.known.values().any(|known| known.slot == Some(*slot));
            occupied == Some(false) && !leaving
        };
        self.slots.iter().copied().find(free).ok_or(Trouble::NoSlot)
    }

    /// Inserts a function into the root port in `slot`, notifies the guest and registers it.
    pub(super) fn add(
        &mut self,
        kind: DeviceKind,
        id: &str,
        slot: u8,
        function: Box<dyn PciFunction>,
        controls: Controls,
    ) -> Result<(), Trouble> {
        if self.root.insert(slot, function).is_err() {
            let counters = metrics_prefix(kind, id);
            self.factory.metrics.forget(&format!("{counters}."));
            return Err(Trouble::NoSlot);
        }
        self.events.changed(slot);
        let device = AttachedDevice::new(Some(slot), controls);
        self.known.insert((kind, id.to_owned()), device);
        Ok(())
    }

    pub(super) fn resize_disk(&self, disk: String, bytes: u64) -> Result<(), Trouble> {
        let resizer = self.resizer(&(DeviceKind::Disk, disk))?;
        resizer.resize(bytes, RESIZE_WITHIN)?;
        Ok(())
    }

    pub(super) fn limit(
        &mut self,
        name: (DeviceKind, String),
        limits: &[RateLimits],
    ) -> Result<(), Trouble> {
        let fault = limits.iter().find_map(RateLimits::fault);
        fault.map_or(Ok(()), |what| Err(Trouble::Config(what)))?;
        let known = self.known.get(&name).ok_or(Trouble::NotFound)?;
        // Unchanged limits must not reset a disk's token buckets.
        let disk = self.inventory.disk(&name.1);
        if name.0 == DeviceKind::Disk && disk.is_some_and(|disk| [disk.limits] == limits) {
            return Ok(());
        }
        for (setter, limits) in known.controls.limits.iter().zip(limits) {
            setter.set(limits);
        }
        self.inventory.limit(name.0, &name.1, limits);
        Ok(())
    }

    pub(super) fn remove(
        &mut self,
        name: (DeviceKind, String),
        force: bool,
        within: Duration,
        ticket: Ticket,
    ) -> Result<(), Trouble> {
        let known = self.known.get(&name).ok_or(Trouble::NotFound)?;
        let on_root_bus = self.inventory.ejectable_slot(name.0, &name.1);
        let slot = known.slot.or(on_root_bus).ok_or(Trouble::NotRemovable)?;
        let until = Instant::now() + within;
        self.removals.push(Removal {
            slot,
            until,
            ticket,
        });
        let waits = self.root.at_port(slot, |port| match force {
            true => {
                port.pull();
                false
            }
            false => port.request_removal(),
        });
        match waits {
            Some(true) => self.events.wanted(slot),
            Some(false) => self.events.changed(slot),
            None => self
                .events
                .request_eject(slot, force, self.notifier.of(slot)),
        }
        Ok(())
    }

    /// Releases a device that has left its slot, and answers the requests that waited for that.
    pub(super) fn finish_removal(&mut self, slot: u8, device: Box<dyn PciFunction>) {
        // This stops its workers.
        drop(device);
        // The slot is reused last, because the guest may not have noticed a forced removal yet.
        self.slots.sort_by_key(|free| *free == slot);
        let names: Vec<_> = self
            .known
            .extract_if(.., |(kind, id), known| {
                known.slot.or(self.inventory.ejectable_slot(*kind, id)) == Some(slot)
            })
            .map(|(name, _)| name)
            .collect();
        for (kind, id) in names {
            self.forget(kind, &id);
        }
        let waited: Vec<_> = self
            .removals
            .extract_if(.., |removal| removal.slot == slot)
            .collect();
        for removal in waited {
            self.finish(removal.ticket, Ok(()));
        }
    }

    /// Fails the removals whose deadline has passed. Their devices stay attached.
    pub(super) fn expire_removals(&mut self, now: Instant) {
        let expired: Vec<_> = self.removals.extract_if(.., |it| it.until <= now).collect();
        for removal in expired {
            if !self.removals.iter().any(|other| other.slot == removal.slot) {
                self.root
                    .at_port(removal.slot, |port| port.give_up_removal());
                self.events.given_up(removal.slot);
            }
            self.answer(removal.ticket, Trouble::GuestSilent.outcome());
        }
    }

    /// Drops the jobs, descriptors and metrics of a device that has left.
    pub(super) fn forget(&mut self, kind: DeviceKind, id: &str) {
        if kind == DeviceKind::Disk {
            self.moves.remove(id);
            self.merges.remove(id);
        }
        self.inventory.remove(kind, id);
        let counters = metrics_prefix(kind, id);
        self.factory.metrics.forget(&format!("{counters}."));
    }
}
