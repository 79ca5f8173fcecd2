//! Connections between ports of the guest and clients on this host (virtio 1.3 §5.10), such as an agent's or a shell's.
//!
//! The host's side is one unix socket, as with Firecracker and Cloud Hypervisor:
//!
//! ```text
//!   client ── "CONNECT 22\n" ──► asks the guest's port 22 ── "OK 1073741824\n" ──► bytes, both ways
//!   client ── "ACCEPT 514\n" ──► waits until the guest connects to port 514 of its host ── "OK 1023\n" ──► bytes, both ways
//! ```
//! There a guest's connection goes to another socket, by name. This device opens nothing, so who wants one waits for it here,
//! once for each. A guest that connects where nobody waits is refused, and so is a client if nobody in the guest listens: its
//! connection ends without `OK`.
//!
//! [`packet`] is what goes over the queues, [`connection`] how one connection goes, [`worker`] all of them together.
//! Connections do not outlive a driver, nor a machine that is saved: the guest is told, and programs connect anew.

pub mod connection;
pub mod packet;
mod worker;

#[cfg(test)]
pub mod stepping;
#[cfg(test)]
mod tests;

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use self::worker::VsockWorker;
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

/// To the guest, from it, and events.
const QUEUE_SIZES: [u16; 3] = [128, 128, 4];
/// From `q35-lqx-4` on. The Windows driver does not start unless it can queue eight event buffers.
const LARGE_QUEUE_SIZES: [u16; 3] = [128, 128, 8];

/// What the device counts.
#[derive(Debug)]
struct VsockCounters {
    to_guest: Counter,
    from_guest: Counter,
    connections: Counter,
    refused: Counter,
    turned_away: Counter,
    faults: FaultLog,
}

impl VsockCounters {
    fn new() -> Self {
        Self {
            to_guest: Counter::default(),
            from_guest: Counter::default(),
            connections: Counter::default(),
            refused: Counter::default(),
            turned_away: Counter::default(),
            faults: FaultLog::new("vsock"),
        }
    }

    fn list(&self) -> Vec<(&'static str, Counter)> {
        vec![
            ("to_guest_bytes_total", self.to_guest.clone()),
            ("from_guest_bytes_total", self.from_guest.clone()),
            ("connections_total", self.connections.clone()),
            ("refused_connections_total", self.refused.clone()),
            ("turned_away_total", self.turned_away.clone()),
            ("guest_errors_total", self.faults.total().clone()),
        ]
    }
}

/// The device.
#[derive(Debug)]
pub struct Vsock {
    worker: Worker,
    queue_sizes: [u16; 3],
    /// The driver that comes has connections from before a save, and is to forget them.
    goes_on: Arc<AtomicBool>,
    counters: Arc<VsockCounters>,
}

impl Vsock {
    /// An idle device with this listening socket.
    ///
    /// # Errors
    /// The host has no thread, or that is no socket.
    pub fn new(listener: OwnedFd) -> io::Result<Self> {
        rustix::io::ioctl_fionbio(&listener, true)?;
        let counters = Arc::new(VsockCounters::new());
        let goes_on = Arc::new(AtomicBool::new(false));
        let worker = VsockWorker::new(listener, Arc::clone(&goes_on), Arc::clone(&counters));
        Ok(Self {
            worker: event_loop::spawn(ThreadKind::Vsock, "vsock", worker)?,
            queue_sizes: QUEUE_SIZES,
            goes_on,
            counters,
        })
    }

    /// Gives a new device the queue sizes of a machine type.
    pub(crate) fn for_machine(mut self, machine: MachineType) -> Self {
        if machine >= MachineType::Q35Lqx4 {
            self.queue_sizes = LARGE_QUEUE_SIZES;
        }
        self
    }
}

impl Persist for Vsock {
    type State = ();

    fn save(&mut self) -> Result<(), SavePartError> {
        self.goes_on.store(true, Ordering::Relaxed);
        Ok(())
    }

    fn restore(&mut self, (): ()) -> Result<(), RestorePartError> {
        self.goes_on.store(true, Ordering::Relaxed);
        Ok(())
    }
}

impl VirtioDevice for Vsock {
    fn kind(&self) -> DeviceKind {
        DeviceKind::Vsock
    }

    fn features(&self) -> u64 {
        feature::COMMON
    }

    fn queue_sizes(&self) -> &[u16] {
        &self.queue_sizes
    }

    fn config_read(&self, offset: u64, data: &mut [u8]) {
        read_config_bytes(&packet::GUEST.to_le_bytes(), offset, data);
    }

    fn activate(&mut self, activation: Activation) -> Result<(), ActivateError> {
        self.worker.start(activation)
    }

    fn stop(&mut self) -> Vec<ActiveQueue> {
        self.worker.stop()
    }

    fn part(&mut self) -> Option<&mut dyn Part> {
        Some(self)
    }

    fn counters(&self) -> Vec<(&'static str, Counter)> {
        self.counters.list()
    }
}
