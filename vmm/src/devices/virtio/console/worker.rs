//! Moves data between the ports' clients and their queues, and handles control messages
//! (virtio 1.3 §5.3.6).

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use rustix::io::{Errno, retry_on_intr};
use rustix::net::{RecvFlags, SendFlags, recv, send};

use super::{ConsoleCounters, Gate, PORT_NAME_MAX, ToTell};
use crate::devices::common::fault::FaultLog;
use crate::devices::common::wait::{Trigger, Waiter};
use crate::devices::virtio::chain::BrokenQueue;
use crate::devices::virtio::event_loop::{Next, QueueHandler, WAKE};
use crate::devices::virtio::queues::{Outcome, Queues, Request};
use crate::devices::virtio::worker::ServeError;

const BATCH: usize = 256;
/// Bytes moved by one system call.
const CHUNK: usize = 4096;

/// Queue indexes (§5.3.2). Port 0 has no input, and its output is discarded.
const PORT_0_TRANSMIT: u16 = 1;
const CONTROL_RECEIVE: u16 = 2;
const CONTROL_TRANSMIT: u16 = 3;
/// Each named port has a receive queue, followed by a transmit queue.
const FIRST_PORT_QUEUE: u16 = 4;

/// A control message has a port number, an event and a value (§5.3.6.2).
const MESSAGE_BYTES: usize = 8;
mod event {
    pub const DEVICE_READY: u16 = 0;
    pub const PORT_ADD: u16 = 1;
    pub const PORT_READY: u16 = 3;
    pub const PORT_OPEN: u16 = 6;
    pub const PORT_NAME: u16 = 7;
}

struct Port {
    name: String,
    receive_queue: u16,
    gate: Gate,
    client: Option<OwnedFd>,
    pending: ToTell,
    /// If the client's socket is full, how many bytes of the next chain have been sent.
    sent: Option<u64>,
}

pub(super) struct ConsoleWorker {
    ports: Vec<Port>,
    counters: Arc<ConsoleCounters>,
}

impl QueueHandler for ConsoleWorker {
    fn faults(&self) -> &FaultLog {
        &self.counters.faults
    }

    fn start(&mut self, _: &mut Queues) -> Result<(), ServeError> {
        for port in &mut self.ports {
            (port.pending, port.sent) = (port.gate.find(), None);
        }
        Ok(())
    }

    fn subscribe(&mut self, queues: &mut Queues, waiter: &Waiter) -> io::Result<()> {
        for port in &self.ports {
            waiter.add(&*port.gate.bell, WAKE, Trigger::Edge)?;
        }
        queues.watch(waiter, 0)
    }

    /// Forwards the guest's data before its control messages, which may close the port.
    fn process(&mut self, queues: &mut Queues, waiter: &Waiter) -> Result<Next, ServeError> {
        queues.drain(PORT_0_TRANSMIT, BATCH, |request| {
            self.counters.lost.add(request.buffers.readable.len());
            Ok(Outcome::Used(0))
        })?;
        for port in &mut self.ports {
            queues.drain(port.receive_queue + 1, BATCH, |request| {
                Ok(port.transmit(request, &self.counters))
            })?;
        }
        queues.drain(CONTROL_TRANSMIT, BATCH, |request| {
            self.handle_message(&request);
            Ok(Outcome::Used(0))
        })?;
        if self.ports.iter().any(Port::has_message) {
            queues.drain(CONTROL_RECEIVE, BATCH, |it| Ok(self.send_message(&it)))?;
        }
        for port in &mut self.ports {
            port.admit(&self.counters, waiter)?;
            port.receive(queues, &self.counters)?;
        }
        Ok(Next::Wait)
    }

    /// Disconnects the clients. The rest of a partly sent chain is lost.
    fn quiesce(&mut self, queues: &mut Queues) -> Result<(), ServeError> {
        for port in &mut self.ports {
            port.gate.leave(std::mem::take(&mut port.pending));
            port.client = None;
        }
        for port in self.ports.iter_mut().filter(|port| port.sent.is_some()) {
            queues.drain(port.receive_queue + 1, BATCH, |request| {
                Ok(match port.sent {
                    Some(_) => port.transmit(request, &self.counters),
                    None => Outcome::Deferred,
                })
            })?;
        }
        Ok(())
    }
}

impl ConsoleWorker {
    pub(super) fn new(ports: Vec<(String, Gate)>, counters: Arc<ConsoleCounters>) -> Self {
        let port = |((name, gate), receive_queue)| Port {
            name,
            receive_queue,
            gate,
            client: None,
            pending: ToTell::default(),
            sent: None,
        };
        let queues = (FIRST_PORT_QUEUE..).step_by(2);
        let ports = ports.into_iter().zip(queues).map(port).collect();
        Self { ports, counters }
    }

    /// Handles a control message from the driver.
    fn handle_message(&mut self, request: &Request<'_>) {
        let mut message = [0; MESSAGE_BYTES];
        if !request.buffers.readable.read(request.mem, &mut message) {
            return self.counters.ignored.count();
        }
        let [a, b, c, d, event_low, event_high, value_low, value_high] = message;
        let number = u32::from_le_bytes([a, b, c, d]) as usize;
        let value = u16::from_le_bytes([value_low, value_high]);
        let port = number.checked_sub(1).and_then(|at| self.ports.get_mut(at));
        match (u16::from_le_bytes([event_low, event_high]), port) {
            (event::DEVICE_READY, _) if value == 1 => {
                self.ports
                    .iter_mut()
                    .for_each(|port| port.pending.add = true);
            }
            (event::PORT_READY, Some(port)) if value == 1 => {
                (port.pending.name, port.pending.open) = (true, true);
            }
            (event::PORT_OPEN, Some(port)) => port.set_open(value != 0),
            _ => self.counters.ignored.count(),
        }
    }

    /// Sends the next control message to the driver, if there is one.
    fn send_message(&mut self, request: &Request<'_>) -> Outcome {
        let Some(at) = self.ports.iter().position(Port::has_message) else {
            return Outcome::Deferred;
        };
        let mut message = [0; MESSAGE_BYTES + PORT_NAME_MAX];
        let length = self.ports[at].take_message(at as u32 + 1, &mut message);
        if request.buffers.writable.len() < length as u64 {
            // The driver would misread a truncated message.
            self.counters.ignored.count();
            return Outcome::Used(0);
        }
        request.reply(&message[..length])
    }
}

impl Port {
    fn set_open(&mut self, open: bool) {
        if !open {
            self.client = None;
        }
        self.gate.set_open(open);
    }

    fn has_message(&self) -> bool {
        self.pending.add || self.pending.name || self.pending.open
    }

    /// Builds the port's next control message, and returns its length.
    fn take_message(&mut self, number: u32, message: &mut [u8]) -> usize {
        let pending = &mut self.pending;
        let (flag, event, value, text): (_, _, u16, &[u8]) = if pending.add {
            (&mut pending.add, event::PORT_ADD, 0, &[])
        } else if pending.name {
            (&mut pending.name, event::PORT_NAME, 1, self.name.as_bytes())
        } else {
            (&mut pending.open, event::PORT_OPEN, 1, &[])
        };
        *flag = false;
        let header = u64::from(number) | u64::from(event) << 32 | u64::from(value) << 48;
        let bytes = header.to_le_bytes().into_iter().chain(text.iter().copied());
        let mut length = 0;
        for (to, from) in message.iter_mut().zip(bytes) {
            *to = from;
            length += 1;
        }
        length
    }

    /// Connects the next waiting client if the port has none.
    fn admit(&mut self, counters: &ConsoleCounters, waiter: &Waiter) -> io::Result<()> {
        if self.client.is_none()
            && let Some(client) = self.gate.next()
        {
            waiter.add(&client, WAKE, Trigger::Socket)?;
            counters.clients.count();
            self.client = Some(client);
        }
        Ok(())
    }

    fn hang_up(&mut self) {
        self.client = None;
        // Another client may be waiting.
        self.gate.ring();
    }

    /// Sends a chain to the client, or discards it if there is no client.
    fn transmit(&mut self, request: Request<'_>, counters: &ConsoleCounters) -> Outcome {
        let rest = &mut request.buffers.readable;
        let total = rest.len();
        rest.advance(self.sent.take().unwrap_or(0).min(total));
        let mut chunk = [0; CHUNK];
        while let Some(client) = &self.client {
            let bytes = &mut chunk[..rest.len().min(CHUNK as u64) as usize];
            if bytes.is_empty() || !rest.read(request.mem, bytes) {
                break;
            }
            match retry_on_intr(|| send(client, bytes, SendFlags::NOSIGNAL)) {
                Ok(sent) => {
                    counters.from_guest.add(sent as u64);
                    rest.advance(sent as u64);
                }
                Err(Errno::AGAIN) => {
                    self.sent = Some(total - rest.len());
                    return Outcome::Deferred;
                }
                Err(_) => self.hang_up(),
            }
        }
        counters.lost.add(rest.len());
        Outcome::Used(0)
    }

    /// Fills the driver's buffers with the client's data.
    fn receive(
        &mut self,
        queues: &mut Queues,
        counters: &ConsoleCounters,
    ) -> Result<(), BrokenQueue> {
        let Some(client) = &self.client else {
            return Ok(());
        };
        let (mut chunk, mut is_closed) = ([0; CHUNK], false);
        let mut read = |bytes: &mut [u8], flags| {
            let got = retry_on_intr(|| recv(client, &mut *bytes, flags)).map(|(_, got)| got);
            is_closed = !matches!(got, Ok(1..) | Err(Errno::AGAIN));
            got.unwrap_or(0)
        };
        let is_empty = queues.drain(self.receive_queue, BATCH, |request| {
            let capacity = request.buffers.writable.len().min(CHUNK as u64) as usize;
            if capacity == 0 {
                return Ok(Outcome::Used(0));
            }
            let got = read(&mut chunk[..capacity], RecvFlags::empty());
            counters.to_guest.add(got as u64);
            Ok(match got {
                0 => Outcome::Deferred,
                _ => request.reply(&chunk[..got]),
            })
        })?;
        if is_empty {
            // A disconnect must be noticed even without buffers.
            read(&mut chunk[..1], RecvFlags::PEEK);
        }
        if is_closed {
            self.hang_up();
        }
        Ok(())
    }
}
