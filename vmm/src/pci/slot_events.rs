//! How a guest learns by ACPI that a device came, went or is wanted back, and how it says that it has let go of one
//! (ACPI 6.5 §5.6.6, §6.3.3). The bit of a slot is its port's place on the root bus.
//!
//! ```text
//! +0 slots where a device came or went        read: cleared
//! +4 slots whose device is wanted             read: cleared
//! +8 the slots whose device has been let go   write
//! ```
//! Devices on the root bus use the other direction of the last two registers: the guest reads the
//! requests at +8, and writes the ejected slots at +4.
//!
//! The guest's method for [`EVENT`] reads the first two and notifies its driver; `_EJ0` of a slot writes the third
//! (`arch/x86_64/acpi_slots.rs`). A guest that is asked this way lets go at once. One that has taken native hot-plug for
//! itself, by the registers of [`super::hotplug`], waits five seconds after the button, in case somebody changes his mind.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};

use super::address;
use super::root::PciRoot;
use super::root_port::Exit;
use crate::bus::SharedDevice;
use crate::config::is_default;
use crate::save::part::{Persist, RestorePartError, SavePartError};

/// The general purpose event by which the guest is interrupted.
pub const EVENT: u8 = 1;
/// Ports of the registers.
pub const PORTS: u16 = 12;

const CHANGED: usize = 0;
const WANTED: usize = 4;
const EJECT: u64 = 8;
const ROOT_WANTED: usize = 8;
const ROOT_EJECT: u64 = 4;

/// The registers.
pub struct SlotEvents {
    /// What is to be read at [`CHANGED`], [`WANTED`] and [`ROOT_WANTED`].
    pending: Mutex<[u8; PORTS as usize]>,
    /// The slots of the root bus whose removal the host awaits.
    awaited: Mutex<BTreeMap<u8, Exit>>,
    root: Arc<PciRoot>,
    interrupt: Box<dyn Fn() + Send + Sync>,
}

impl SlotEvents {
    /// Registers of the ports at `root`, with a way to raise [`EVENT`].
    pub fn new(root: Arc<PciRoot>, interrupt: Box<dyn Fn() + Send + Sync>) -> Self {
        let pending = Mutex::default();
        Self {
            pending,
            awaited: Mutex::default(),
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

    /// Asks the guest to eject a device of the root bus, which then goes to `exit`. With `force` it
    /// goes at once, and the request only makes the guest unload its driver.
    pub(crate) fn request_eject(&self, slot: u8, force: bool, exit: Exit) {
        self.awaited().insert(slot, exit);
        if force {
            self.remove_if_awaited(slot);
        }
        self.raise(ROOT_WANTED, slot);
    }

    fn remove_if_awaited(&self, slot: u8) {
        if let Some(exit) = self.awaited().remove(&slot)
            && let Some(device) = self.root.take(slot)
        {
            exit(device);
        }
    }

    fn awaited(&self) -> MutexGuard<'_, BTreeMap<u8, Exit>> {
        self.awaited.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Nobody waits for it any more. A guest that has not looked yet never hears of it.
    pub fn given_up(&self, slot: u8) {
        let register = self.awaited().remove(&slot).map_or(WANTED, |_| ROOT_WANTED);
        let (at, bit) = place(register, slot);
        self.pending()[at] &= !bit;
    }

    fn raise(&self, register: usize, slot: u8) {
        let (at, bit) = place(register, slot);
        self.pending()[at] |= bit;
        (self.interrupt)();
    }

    fn pending(&self) -> MutexGuard<'_, [u8; PORTS as usize]> {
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
    #[serde(default, skip_serializing_if = "is_default")]
    root: [u8; 4],
}

impl Persist for Arc<SlotEvents> {
    type State = SlotEventsState;

    fn save(&mut self) -> Result<SlotEventsState, SavePartError> {
        let [pending @ .., a, b, c, d] = *self.pending();
        let root = [a, b, c, d];
        Ok(SlotEventsState { pending, root })
    }

    fn restore(&mut self, state: SlotEventsState) -> Result<(), RestorePartError> {
        self.pending()[..ROOT_WANTED].copy_from_slice(&state.pending);
        self.pending()[ROOT_WANTED..].copy_from_slice(&state.root);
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
            let Some(first) = at.checked_sub(ROOT_EJECT).filter(|at| *at < 8) else {
                continue;
            };
            for bit in (0..8).filter(|bit| byte & 1 << bit != 0) {
                let slot = first as u8 % 4 * 8 + bit;
                if at < EJECT {
                    self.remove_if_awaited(slot);
                    self.root.release(slot);
                    continue;
                }
                // There may be no port.
                let _ = self.root.at_port(slot, |port| port.eject());
                if (1..8).contains(&slot) {
                    let extra = address::slot(address::FIRST_PORT, slot);
                    let _ = self.root.at_port(extra, |port| port.eject());
                }
            }
        }
    }
}
