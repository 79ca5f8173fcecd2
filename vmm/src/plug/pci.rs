//! PCI devices of the host's that come while the machine runs.

use std::os::fd::OwnedFd;

use super::{Trouble, Worker};
use crate::control::DeviceKind;
use crate::devices::common::Controls;

/// Those that came with the machine have lower numbers.
const NUMBERS_FROM: u32 = 32;

impl Worker {
    /// Descriptors: a VFIO container with nothing mapped, and the device, which is in it.
    pub(super) fn add_pci(&mut self, id: &str, fds: Vec<OwnedFd>) -> Result<(), Trouble> {
        let slot = self.free_slot(DeviceKind::Pci, id)?;
        if self.growth.is_some() {
            return Err(Trouble::MemoryMoves);
        }
        if !self.factory.arrival.is_there() {
            return Err(Trouble::MemoryComes);
        }
        let [container, device] = <[OwnedFd; 2]>::try_from(fds)
            .map_err(|_| Trouble::Config("expected a VFIO container and a device descriptor"))?;
        let passing = self.factory.pass(container)?;
        let (function, refused) = passing.device(device, NUMBERS_FROM + u32::from(slot))?;
        self.factory.count_refusals(id, refused);
        let controls = Controls::default();
        self.add(DeviceKind::Pci, id, slot, Box::new(function), controls)
    }
}
