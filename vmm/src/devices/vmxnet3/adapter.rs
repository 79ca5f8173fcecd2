//! The state that vCPUs and workers share, and the commands that change it.
//!
//! A worker holds the adapter for reading while it handles a batch of frames. A command holds it
//! for writing, so no worker touches guest memory once the command that stops the device returns.

use std::mem::offset_of;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};
use vm_memory::Bytes;

use super::interrupts::InterruptMasks;
use super::layout::{Config, QueueDescriptor, SharedArea};
use super::ring::{Fault, Queue, at};
use super::setup::{self, RECEIVE_QUEUES_MAX, Setup, TRANSMIT_QUEUES_MAX};
use crate::config::is_default;
use crate::devices::common::layout::read;
use crate::memory::GuestMemory;
use crate::net::Offloads;
use crate::net::link::Link;
use crate::save::part::RestorePartError;

pub(super) const DEVICE_ID: u16 = 0x07b0;
pub(super) const REVISION: u8 = 1;

pub(super) const ACTIVATE: u32 = 0xcafe_0000;
pub(super) const QUIESCE: u32 = 0xcafe_0001;
pub(super) const RESET: u32 = 0xcafe_0002;
pub(super) const UPDATE_MODE: u32 = 0xcafe_0003;
pub(super) const UPDATE_GROUPS: u32 = 0xcafe_0004;
pub(super) const UPDATE_VLANS: u32 = 0xcafe_0005;
pub(super) const UPDATE_RSS: u32 = 0xcafe_0006;
pub(super) const UPDATE_FEATURES: u32 = 0xcafe_0009;
pub(super) const GET_STATISTICS: u32 = 0xf00d_0001;
pub(super) const GET_LINK: u32 = 0xf00d_0002;
pub(super) const GET_MAC_LOW: u32 = 0xf00d_0003;
pub(super) const GET_MAC_HIGH: u32 = 0xf00d_0004;
const GET_DEVICE_ID: u32 = 0xf00d_0005;
const GET_REVISION: u32 = 0xf00d_0006;
/// Windows asks whether it may resize its rings by itself. As in QEMU, it may not.
const GET_ADAPTIVE_RINGS: u32 = 0xf00d_0009;

/// The speed in Mbit/s. The lowest bit of the same word says whether the link is up.
const LINK_SPEED: u32 = 10_000 << 16;

/// Events.
pub(super) const RECEIVE_ERROR: u32 = 1;
pub(super) const TRANSMIT_ERROR: u32 = 2;
pub(super) const LINK_CHANGED: u32 = 4;

pub(super) struct Adapter {
    pub(super) registers: Registers,
    pub(super) active: Option<Active>,
    /// The machine is being saved, or has not resumed yet.
    pub(super) is_paused: bool,
    pub(super) is_bus_master: bool,
    pub(super) link: Link,
    permanent_mac: [u8; 6],
}

/// The registers that a driver writes or reads back.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Registers {
    /// The address of the shared area for the next activation.
    pub(super) shared: [u32; 2],
    /// The current MAC address. It survives the reset command, as Linux expects.
    pub(super) mac: [u8; 6],
    /// The result of the last command.
    pub(super) result: u32,
}

/// An activated device.
pub(super) struct Active {
    pub(super) setup: Setup,
    pub(super) transmit: Vec<Mutex<Queue>>,
    pub(super) receive: Vec<Mutex<Queue>>,
    /// The events that the driver has not acknowledged.
    events: Mutex<u32>,
    /// A coalesced frame did not fit the driver's buffers. Its retransmission would not fit either,
    /// so the tap is told to stop coalescing.
    pub(super) has_lro_failed: AtomicBool,
    /// Whether the link was down at the activation or at the latest link event.
    disconnected: AtomicBool,
}

/// What is saved of [`Active`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ActiveState {
    setup: Setup,
    queues: [Vec<Queue>; 2],
    events: u32,
    #[serde(default, skip_serializing_if = "is_default")]
    disconnected: bool,
}

pub(super) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Whether a command only asks for information.
pub(super) fn is_query(command: u32) -> bool {
    command >> 16 == GET_LINK >> 16
}

/// A MAC address as its two registers.
pub(super) fn mac_words([a, b, c, d, e, f]: [u8; 6]) -> [u32; 2] {
    [[a, b, c, d], [e, f, 0, 0]].map(u32::from_le_bytes)
}

impl Adapter {
    /// An adapter as at power-on.
    pub(super) fn new(mac: [u8; 6], link: Link) -> Self {
        Self {
            registers: Registers {
                mac,
                ..Registers::default()
            },
            active: None,
            is_paused: false,
            is_bus_master: false,
            link,
            permanent_mac: mac,
        }
    }

    pub(super) fn reset(&mut self) {
        *self = Self::new(self.permanent_mac, self.link.clone());
    }

    /// Whether the driver is to see the link down. An active driver sees a change only together
    /// with its event, so that it cannot read a state whose end is never reported.
    fn reported_link_down(&self) -> bool {
        match &self.active {
            Some(active) => active.disconnected.load(Ordering::Relaxed),
            None => self.link.is_down(),
        }
    }

    /// Executes a command and returns its result. Commands without an effect here return zero,
    /// which for the interrupt configuration means "any type, with auto-masking".
    pub(super) fn execute(
        &mut self,
        command: u32,
        interrupts: &InterruptMasks,
        mem: &GuestMemory,
    ) -> Result<u32, Fault> {
        match command {
            GET_LINK => return Ok(LINK_SPEED | u32::from(!self.reported_link_down())),
            GET_MAC_LOW => return Ok(mac_words(self.permanent_mac)[0]),
            GET_MAC_HIGH => return Ok(mac_words(self.permanent_mac)[1]),
            GET_DEVICE_ID => return Ok(DEVICE_ID.into()),
            GET_REVISION => return Ok(REVISION.into()),
            GET_ADAPTIVE_RINGS => return Ok(1),
            QUIESCE => self.active = None,
            RESET => {
                self.active = None;
                interrupts.reset();
            }
            ACTIVATE if self.active.is_none() => {
                let [low, high] = self.registers.shared.map(u64::from);
                let shared = low | high << 32;
                let config: Config = read(mem, shared)?;
                let setup = Setup::new(shared, &config, mem)?;
                let queues = setup::queues(&config, mem)?;
                interrupts.set_auto_mask(setup.auto_mask);
                self.active = Some(Active::new(setup, queues, 0, self.link.is_down()));
            }
            // Activation reads everything that these commands would.
            _ => match &mut self.active {
                Some(active) => active.execute(command, mem)?,
                None => return Ok(0),
            },
        }
        Ok(0)
    }
}

impl Active {
    fn new(setup: Setup, queues: [Vec<Queue>; 2], events: u32, disconnected: bool) -> Self {
        let [transmit, receive] = queues.map(|all| all.into_iter().map(Mutex::new).collect());
        Self {
            setup,
            transmit,
            receive,
            events: Mutex::new(events),
            has_lro_failed: AtomicBool::new(false),
            disconnected: AtomicBool::new(disconnected),
        }
    }

    fn execute(&mut self, command: u32, mem: &GuestMemory) -> Result<(), Fault> {
        let shared = self.setup.shared;
        let config = || read::<Config>(mem, shared);
        match command {
            UPDATE_MODE => self.setup.filter.set_mode(&config()?),
            UPDATE_GROUPS => self.setup.filter.read_groups(&config()?, mem),
            UPDATE_VLANS => self.setup.filter.set_vlans(&config()?),
            UPDATE_RSS | UPDATE_FEATURES => self.setup.read_features(&config()?, mem),
            GET_STATISTICS => {
                for queue in self.transmit.iter().chain(&self.receive).map(locked) {
                    let place = at(queue.descriptor, offset_of!(QueueDescriptor, statistics));
                    mem.write_obj(queue.statistics.0, place)?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// The work that the host may leave undone in received frames.
    pub(super) fn offloads(&self) -> Offloads {
        let lro = self.setup.has_lro() && !self.has_lro_failed.load(Ordering::Relaxed);
        Offloads {
            checksum: self.setup.features & setup::CHECKSUM != 0,
            tcp4: lro,
            tcp6: lro,
            ecn: false,
        }
    }

    /// Stops a queue and reports `event` to the driver, which normally resets the device.
    pub(super) fn stop_queue(
        &self,
        queue: &mut Queue,
        (fault, event): (Fault, u32),
        interrupts: &InterruptMasks,
        mem: &GuestMemory,
    ) {
        queue.error = Some(fault.code());
        let status = at(queue.descriptor, offset_of!(QueueDescriptor, status));
        // Fails only if the driver has unplugged the memory, and then it cannot read the status.
        let _ = mem.write_obj([1, fault.code()], status);
        self.update_events(event, 0, mem);
        interrupts.raise(self.setup.event_interrupt);
    }

    /// Raises the link event unless the driver already knows this state.
    pub(super) fn report_link(
        &self,
        is_down: bool,
        interrupts: &InterruptMasks,
        mem: &GuestMemory,
    ) {
        if self.disconnected.swap(is_down, Ordering::Relaxed) != is_down {
            self.update_events(LINK_CHANGED, 0, mem);
            interrupts.raise(self.setup.event_interrupt);
        }
    }

    /// Raises and clears events. The driver reads them from the shared area.
    pub(super) fn update_events(&self, raised: u32, cleared: u32, mem: &GuestMemory) {
        let mut events = locked(&self.events);
        *events = *events & !cleared | raised;
        // As for a queue's status.
        let _ = mem.write_obj(
            *events,
            at(self.setup.shared, offset_of!(SharedArea, events)),
        );
    }

    pub(super) fn events(&self) -> u32 {
        *locked(&self.events)
    }

    pub(super) fn has_stopped_queue(&self) -> bool {
        let mut queues = self.transmit.iter().chain(&self.receive);
        queues.any(|queue| locked(queue).error.is_some())
    }

    pub(super) fn state(&self) -> ActiveState {
        let copy = |all: &Vec<Mutex<Queue>>| all.iter().map(|it| locked(it).clone()).collect();
        ActiveState {
            setup: self.setup.clone(),
            queues: [&self.transmit, &self.receive].map(copy),
            events: self.events(),
            disconnected: self.disconnected.load(Ordering::Relaxed),
        }
    }

    pub(super) fn restore(state: ActiveState) -> Result<Self, RestorePartError> {
        let [transmit, receive] = &state.queues;
        if transmit.len() > TRANSMIT_QUEUES_MAX || receive.len() > RECEIVE_QUEUES_MAX {
            return Err(RestorePartError::Sense("the NIC has too many queues"));
        }
        Ok(Self::new(
            state.setup,
            state.queues,
            state.events,
            state.disconnected,
        ))
    }
}
