//! Named ports between the guest and this host (virtio 1.3 §5.3), such as the guest agent's.
//!
//! ```text
//!   client ── connection ──► event loop ── if the guest has the port open ──► Gate ── bell ──► worker
//!   client ◄───────────────── bytes, both ways ──────────────────────────────────────────────► worker ◄─► queues
//! ```
//! A port has one client at a time; a few more wait for their turn. To the guest the host's side of a port is always open:
//! what it says while nobody listens is lost, and counted. A client is turned away at once while no program in the guest has
//! the port open, so it need not wait to learn that nobody is there.
//!
//! Port 0 is a console by old custom and not ours: what a driver sends there goes nowhere.

mod worker;

#[cfg(test)]
pub mod stepping;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rustix::net::SocketFlags;
use serde::{Deserialize, Serialize};
use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

use self::worker::ConsoleWorker;
use super::device::{
    ActivateError, Activation, ActiveQueue, DeviceKind, VirtioDevice, feature, read_config_bytes,
};
use super::event_loop;
use super::worker::Worker;
use crate::config::MachineType;
use crate::devices::common::fault::FaultLog;
use crate::metrics::Counter;
use crate::save::part::{Part, Persist, RestorePartError, SavePartError};
use crate::seccomp::ThreadKind;

/// `VIRTIO_CONSOLE_F_MULTIPORT` (§5.3.3).
const F_MULTIPORT: u64 = 1 << 1;
const QUEUE_SIZE: u16 = 64;
/// From `q35-lqx-4` on. The Windows driver sends one write as up to 128 direct descriptors.
const LARGE_QUEUE_SIZE: u16 = 128;
/// Most named ports of a device.
pub const PORTS_MAX: usize = 8;
/// The longest name of a port.
pub const PORT_NAME_MAX: usize = 64;
/// Clients that wait for their turn at one port; further ones are turned away.
const WAITING_MAX: usize = 4;

/// What the device counts.
#[derive(Debug)]
struct ConsoleCounters {
    to_guest: Counter,
    from_guest: Counter,
    lost: Counter,
    clients: Counter,
    turned_away: Counter,
    ignored: Counter,
    faults: FaultLog,
}

impl ConsoleCounters {
    fn new() -> Self {
        Self {
            to_guest: Counter::default(),
            from_guest: Counter::default(),
            lost: Counter::default(),
            clients: Counter::default(),
            turned_away: Counter::default(),
            ignored: Counter::default(),
            faults: FaultLog::new("console"),
        }
    }

    fn list(&self) -> Vec<(&'static str, Counter)> {
        vec![
            ("to_guest_bytes_total", self.to_guest.clone()),
            ("from_guest_bytes_total", self.from_guest.clone()),
            ("lost_bytes_total", self.lost.clone()),
            ("clients_total", self.clients.clone()),
            ("turned_away_total", self.turned_away.clone()),
            ("ignored_messages_total", self.ignored.clone()),
            ("guest_errors_total", self.faults.total().clone()),
        ]
    }
}

/// What the driver is still to be told of a port, in this order. One of each at most, however often it asks.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ToTell {
    add: bool,
    name: bool,
    open: bool,
}

/// How a port is between two activations of one driver.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct PortState {
    guest_has_it_open: bool,
    to_tell: ToTell,
}

/// What is saved of [`Console`].
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConsoleState {
    ports: Vec<PortState>,
}

/// Who waits at a port, and whether there is anything to wait for.
#[derive(Debug, Default)]
struct Waiting {
    guest_has_it_open: bool,
    clients: VecDeque<OwnedFd>,
    /// How the worker left the port, and how it finds it.
    left: PortState,
}

/// The way of clients to a port. Clones are the same way.
#[derive(Debug, Clone)]
struct Gate {
    waiting: Arc<Mutex<Waiting>>,
    bell: Arc<EventFd>,
}

impl Gate {
    fn new() -> io::Result<Self> {
        Ok(Self {
            waiting: Arc::default(),
            bell: Arc::new(EventFd::new(EFD_NONBLOCK)?),
        })
    }

    fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn ring(&self) {
        // A counter at its maximum has rung.
        let _ = self.bell.write(1);
    }

    /// False, and the client is gone, if nobody is there or too many are.
    fn enter(&self, client: OwnedFd) -> bool {
        let mut waiting = self.lock();
        if !waiting.guest_has_it_open || waiting.clients.len() >= WAITING_MAX {
            return false;
        }
        waiting.clients.push_back(client);
        self.ring();
        true
    }

    fn next(&self) -> Option<OwnedFd> {
        self.lock().clients.pop_front()
    }

    /// The worker goes, and with it whoever was here.
    fn leave(&self, to_tell: ToTell) {
        let mut waiting = self.lock();
        waiting.left = PortState {
            guest_has_it_open: waiting.guest_has_it_open,
            to_tell,
        };
        drop(waiting);
        self.set_open(false);
    }

    /// The worker comes; what it is to tell.
    fn find(&self) -> ToTell {
        let left = std::mem::take(&mut self.lock().left);
        self.set_open(left.guest_has_it_open);
        left.to_tell
    }

    fn set_open(&self, guest_has_it_open: bool) {
        let mut waiting = self.lock();
        waiting.guest_has_it_open = guest_has_it_open;
        if !guest_has_it_open {
            waiting.clients.clear();
        }
    }
}

/// The listening socket of a port; the machine's event loop lets clients in.
#[derive(Debug)]
pub struct Door {
    listener: OwnedFd,
    gate: Gate,
    counters: Arc<ConsoleCounters>,
}

impl Door {
    /// The listening socket, to wait for.
    pub fn listener(&self) -> &OwnedFd {
        &self.listener
    }

    /// Lets those in who wait, or turns them away.
    pub fn admit(&self) {
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        while let Ok(client) = rustix::net::accept_with(&self.listener, flags) {
            if !self.gate.enter(client) {
                self.counters.turned_away.count();
            }
        }
    }
}

/// The device.
#[derive(Debug)]
pub struct Console {
    config: [u8; 12],
    queue_sizes: Vec<u16>,
    gates: Vec<Gate>,
    /// How the next activation finds the ports: empty for a driver that begins.
    begins_with: Vec<PortState>,
    worker: Worker,
    counters: Arc<ConsoleCounters>,
}

impl Console {
    /// An idle device with these ports, from number 1 on, and their doors. Takes over the listening sockets.
    ///
    /// # Errors
    /// No eventfd or no thread.
    pub fn new(ports: Vec<(String, OwnedFd)>) -> io::Result<(Self, Vec<Door>)> {
        let counters = Arc::new(ConsoleCounters::new());
        let (mut named, mut doors) = (Vec::new(), Vec::new());
        for (name, listener) in ports {
            rustix::io::ioctl_fionbio(&listener, true)?;
            let gate = Gate::new()?;
            named.push((name, gate.clone()));
            doors.push(Door {
                listener,
                gate,
                counters: Arc::clone(&counters),
            });
        }
        let gates = named.iter().map(|(_, gate)| gate.clone()).collect();
        // Port 0, and ours.
        let count = named.len() as u32 + 1;
        let mut config = [0; 12];
        config[4..8].copy_from_slice(&count.to_le_bytes());
        let worker = ConsoleWorker::new(named, Arc::clone(&counters));
        let console = Self {
            config,
            // Two for each port, and two for messages about them (§5.3.2).
            queue_sizes: vec![QUEUE_SIZE; 2 * (count as usize + 1)],
            gates,
            begins_with: Vec::new(),
            worker: event_loop::spawn(ThreadKind::Worker, "console", worker)?,
            counters,
        };
        Ok((console, doors))
    }

    /// Gives a new device the queue sizes of a machine type.
    pub(crate) fn for_machine(mut self, machine: MachineType) -> Self {
        if machine >= MachineType::Q35Lqx4 {
            self.queue_sizes.fill(LARGE_QUEUE_SIZE);
        }
        self
    }
}

impl Persist for Console {
    type State = ConsoleState;

    fn save(&mut self) -> Result<ConsoleState, SavePartError> {
        // The driver that was stopped finds its ports as they were; clients come anew.
        let left = self.gates.iter().map(|gate| gate.lock().left.clone());
        self.begins_with = left.collect();
        let ports = self.begins_with.clone();
        Ok(ConsoleState { ports })
    }

    fn restore(&mut self, state: ConsoleState) -> Result<(), RestorePartError> {
        if state.ports.len() != self.gates.len() {
            return Err(RestorePartError::Sense("the ports differ"));
        }
        self.begins_with = state.ports;
        Ok(())
    }
}

impl VirtioDevice for Console {
    fn kind(&self) -> DeviceKind {
        DeviceKind::Console
    }

    fn features(&self) -> u64 {
        feature::COMMON | F_MULTIPORT
    }

    fn queue_sizes(&self) -> &[u16] {
        &self.queue_sizes
    }

    fn config_read(&self, offset: u64, data: &mut [u8]) {
        read_config_bytes(&self.config, offset, data);
    }

    fn activate(&mut self, activation: Activation) -> Result<(), ActivateError> {
        let begins_with = std::mem::take(&mut self.begins_with);
        let states = begins_with
            .into_iter()
            .chain(std::iter::repeat_with(PortState::default));
        for (gate, state) in self.gates.iter().zip(states) {
            gate.lock().left = state;
        }
        self.worker.start(activation)
    }

    fn stop(&mut self) -> Vec<ActiveQueue> {
        let queues = self.worker.stop();
        if queues.is_empty() {
            // How an earlier driver left them says nothing of the next one.
            self.gates
                .iter()
                .for_each(|gate| gate.lock().left = PortState::default());
        }
        // Whoever had them open is gone with the driver.
        self.gates.iter().for_each(|gate| gate.set_open(false));
        queues
    }

    fn part(&mut self) -> Option<&mut dyn Part> {
        Some(self)
    }

    fn counters(&self) -> Vec<(&'static str, Counter)> {
        self.counters.list()
    }
}
