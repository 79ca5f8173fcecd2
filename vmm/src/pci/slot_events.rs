//! How a guest learns by ACPI that a device came, went or is wanted back, and how it says that it has let go of one
//! (ACPI 6.5 §5.6.6, §6.3.3). The bit of a slot is its port's place on the root bus.
//!
//! ```text
//! +0 slots where a device came or went        read: cleared
//! +4 slots whose device is wanted             read: cleared
//! +8 the slots whose device has been let go   write
//! ```
//! The guest's method for [`EVENT`] reads the first two and notifies its driver; `_EJ0` of a slot writes the third
//! (`arch/x86_64/acpi_slots.rs`). A guest that is asked this way lets go at once. One that has taken native hot-plug for
//! itself, by the registers of [`super::hotplug`], waits five seconds after the button, in case somebody changes his mind.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};

use super::address;
use super::root::PciRoot;
use crate::bus::SharedDevice;
use crate::save::part::{Persist, RestorePartError, SavePartError};

/// The general purpose event by which the guest is interrupted.
pub const EVENT: u8 = 1;
/// Ports of the registers.
pub const PORTS: u16 = 12;

const CHANGED: usize = 0;
const WANTED: usize = 4;
const EJECT: u64 = 8;

/// The registers.
pub struct SlotEvents {
    /// What is to be read at [`CHANGED`] and [`WANTED`].
    pending: Mutex<[u8; EJECT as usize]>,
    root: Arc<PciRoot>,
    interrupt: Box<dyn Fn() + Send + Sync>,
}

impl SlotEvents {
    /// Registers of the ports at `root`, with a way to raise [`EVENT`].
    pub fn new(root: Arc<PciRoot>, interrupt: Box<dyn Fn() + Send + Sync>) -> Self {
        let pending = Mutex::default();
        Self {
            pending,
            root,
            interrupt,
        }
    }

    /// A device has come into the slot, or was torn out of it.
    pub fn changed(&self, slot: u8) {
        self.raise(CHANGED, slot);
    }

    /// The device in the slot is wanted back.
    pub fn wanted(&self, slot: u8) {
        self.raise(WANTED, slot);
    }

    /// Nobody waits for it any more. A guest that has not looked yet never hears of it.
    pub fn given_up(&self, slot: u8) {
        let (at, bit) = place(WANTED, slot);
        self.pending()[at] &= !bit;
    }

    fn raise(&self, register: usize, slot: u8) {
        let (at, bit) = place(register, slot);
        self.pending()[at] |= bit;
        (self.interrupt)();
    }

    fn pending(&self) -> MutexGuard<'_, [u8; EJECT as usize]> {
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Byte and bit of one of the 32 slots.
fn place(register: usize, slot: u8) -> (usize, u8) {
    let slot = address::event_bit(slot);
    (register + usize::from(slot / 8), 1 << (slot % 8))
}

/// What is saved of [`SlotEvents`].
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SlotEventsState {
    pending: [u8; EJECT as usize],
}

impl Persist for Arc<SlotEvents> {
    type State = SlotEventsState;

    fn save(&mut self) -> Result<SlotEventsState, SavePartError> {
        let pending = *self.pending();
        Ok(SlotEventsState { pending })
    }

    fn restore(&mut self, state: SlotEventsState) -> Result<(), RestorePartError> {
        *self.pending() = state.pending;
        Ok(())
    }
}

impl SharedDevice for SlotEvents {
    fn read(&self, offset: u64, data: &mut [u8]) {
        let mut pending = self.pending();
        for (at, byte) in (offset..).zip(data) {
            let cell = usize::try_from(at).ok().and_then(|at| pending.get_mut(at));
            *byte = cell.map_or(0, std::mem::take);
        }
    }

    fn write(&self, offset: u64, data: &[u8]) {
        for (at, byte) in (offset..).zip(data) {
            let Some(first) = at.checked_sub(EJECT).filter(|at| *at < 4) else {
                continue;
            };
            for bit in (0..8).filter(|bit| byte & 1 << bit != 0) {
                // There may be no port.
                let slot = first as u8 * 8 + bit;
                let _ = self.root.at_port(slot, |port| port.eject());
                if (1..8).contains(&slot) {
                    let extra = address::slot(address::FIRST_PORT, slot);
                    let _ = self.root.at_port(extra, |port| port.eject());
                }
            }
        }
    }
}
