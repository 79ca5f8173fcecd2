//! Accepts clients, and moves packets between their connections and the queues.

use std::collections::VecDeque;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::io::Errno;
use rustix::net::{RecvFlags, SocketFlags, accept_with, recv};
use zerocopy::{FromZeros, IntoBytes};

use super::VsockCounters;
use super::connection::Connection;
use super::packet::{BadPacket, GUEST, HEADER_BYTES, HOST, Header, STREAM, op};
use crate::devices::common::fault::FaultLog;
use crate::devices::common::segments::Segments;
use crate::devices::common::wait::{Trigger, Waiter};
use crate::devices::virtio::event_loop::{Next, QueueHandler, WAKE};
use crate::devices::virtio::queues::{Outcome, Queues, Request};
use crate::devices::virtio::worker::ServeError;
use crate::memory::GuestMemory;

const BATCH: usize = 256;
/// The most clients in any state.
pub(super) const CLIENTS_MAX: usize = 64;
/// The most reset packets that wait for a buffer. Further ones are dropped.
const RESETS_MAX: usize = 64;
/// The first host port for connections to the guest.
const FIRST_PORT: u32 = 1 << 30;
/// The longest command line of a client.
const LINE_MAX: usize = 32;
/// The longest packet to the guest; Linux has buffers of this length.
const PACKET_MAX: usize = 4096;
/// `VIRTIO_VSOCK_EVENT_TRANSPORT_RESET` (§5.10.6.7).
const TRANSPORT_RESET: u32 = 0;

const TO_GUEST: u16 = 0;
const FROM_GUEST: u16 = 1;
const EVENTS: u16 = 2;

pub(super) struct VsockWorker {
    listener: OwnedFd,
    /// Clients that have not sent their command yet.
    handshaking: Vec<OwnedFd>,
    /// Clients that wait until the guest connects to a port.
    accepting: Vec<(u32, OwnedFd)>,
    connections: Vec<Connection>,
    resets: VecDeque<Header>,
    next_port: u32,
    /// The connection that may send next.
    next_sender: usize,
    /// The driver has connections from before a save, which no longer exist.
    needs_transport_reset: Arc<AtomicBool>,
    counters: Arc<VsockCounters>,
    packet: Box<[u8; PACKET_MAX]>,
}

impl QueueHandler for VsockWorker {
    fn faults(&self) -> &FaultLog {
        &self.counters.faults
    }

    fn subscribe(&mut self, queues: &mut Queues, waiter: &Waiter) -> io::Result<()> {
        waiter.add(&self.listener, WAKE, Trigger::Level)?;
        queues.watch(waiter, 0)
    }

    fn process(&mut self, queues: &mut Queues, waiter: &Waiter) -> Result<Next, ServeError> {
        self.admit(waiter)?;
        // The guest's packets grant credit and close connections, so they come first.
        queues.drain(FROM_GUEST, BATCH, |request| {
            if let Err(bad) = self.handle_packet(&mut request.buffers.readable, request.mem) {
                self.counters.faults.report(&bad);
            }
            Ok(Outcome::Used(0))
        })?;
        for connection in &mut self.connections {
            self.counters.from_guest.add(connection.flush());
        }
        queues.drain(TO_GUEST, BATCH, |request| Ok(self.deliver(&request)))?;
        self.connections.retain(|connection| !connection.is_over());
        if self.needs_transport_reset.load(Ordering::Relaxed) {
            queues.drain(EVENTS, BATCH, |request| {
                Ok(
                    match self.needs_transport_reset.swap(false, Ordering::Relaxed) {
                        true => request.reply(&TRANSPORT_RESET.to_le_bytes()),
                        false => Outcome::Deferred,
                    },
                )
            })?;
        }
        Ok(Next::Wait)
    }

    fn quiesce(&mut self, _: &mut Queues) -> Result<(), ServeError> {
        self.handshaking.clear();
        self.accepting.clear();
        self.connections.clear();
        self.resets.clear();
        Ok(())
    }
}

/// A client's first line.
#[derive(Debug, PartialEq, Eq)]
enum Command {
    Connect(u32),
    Accept(u32),
    /// The line is incomplete.
    Incomplete,
    /// The client has disconnected, or the line is invalid.
    Invalid,
}

/// Reads a client's first line, and leaves the data after it in the socket.
fn read_command(client: &OwnedFd) -> Command {
    let mut line = [0; LINE_MAX];
    let seen = match recv(client, &mut line, RecvFlags::PEEK) {
        Ok((_, seen)) => seen.min(LINE_MAX),
        Err(Errno::AGAIN | Errno::INTR) => return Command::Incomplete,
        Err(_) => return Command::Invalid,
    };
    let Some(end) = line[..seen].iter().position(|byte| *byte == b'\n') else {
        return match seen {
            0 | LINE_MAX => Command::Invalid,
            _ => Command::Incomplete,
        };
    };
    if !matches!(recv(client, &mut line[..=end], RecvFlags::empty()), Ok((_, got)) if got == end + 1)
    {
        return Command::Invalid;
    }
    let line = std::str::from_utf8(&line[..end]).unwrap_or_default();
    let asked = line.split_once(' ');
    match asked.and_then(|(verb, port)| Some((verb, port.trim_end().parse().ok()?))) {
        Some(("CONNECT", port)) => Command::Connect(port),
        Some(("ACCEPT", port)) => Command::Accept(port),
        _ => Command::Invalid,
    }
}

/// Whether a waiting client has disconnected.
fn has_disconnected(client: &OwnedFd) -> bool {
    match recv(client, &mut [0; 1][..], RecvFlags::PEEK) {
        Ok((_, seen)) => seen == 0,
        Err(errno) => !matches!(errno, Errno::AGAIN | Errno::INTR),
    }
}

impl VsockWorker {
    pub(super) fn new(
        listener: OwnedFd,
        needs_transport_reset: Arc<AtomicBool>,
        counters: Arc<VsockCounters>,
    ) -> Self {
        Self {
            listener,
            handshaking: vec![],
            accepting: vec![],
            connections: vec![],
            resets: VecDeque::new(),
            next_port: FIRST_PORT,
            next_sender: 0,
            needs_transport_reset,
            counters,
            packet: Box::new([0; PACKET_MAX]),
        }
    }

    /// Accepts new clients, and reads their commands.
    fn admit(&mut self, waiter: &Waiter) -> io::Result<()> {
        self.accepting
            .retain(|(_, client)| !has_disconnected(client));
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        while let Ok(client) = accept_with(&self.listener, flags) {
            let here = self.handshaking.len() + self.accepting.len() + self.connections.len();
            if here >= CLIENTS_MAX {
                self.counters.turned_away.count();
                continue;
            }
            waiter.add(&client, WAKE, Trigger::Socket)?;
            self.handshaking.push(client);
        }
        for client in std::mem::take(&mut self.handshaking) {
            match read_command(&client) {
                Command::Connect(guest_port) => {
                    let port = self.free_port();
                    let asked = Connection::asked(port, guest_port, client);
                    self.connections.push(asked);
                    self.counters.connections.count();
                }
                Command::Accept(port) => self.accepting.push((port, client)),
                Command::Incomplete => self.handshaking.push(client),
                Command::Invalid => self.counters.turned_away.count(),
            }
        }
        Ok(())
    }

    fn free_port(&mut self) -> u32 {
        loop {
            let port = self.next_port;
            self.next_port = port.checked_add(1).unwrap_or(FIRST_PORT);
            if self.connections.iter().all(|it| it.host_port() != port) {
                return port;
            }
        }
    }

    /// Handles a packet from the guest.
    fn handle_packet(&mut self, bytes: &mut Segments, mem: &GuestMemory) -> Result<(), BadPacket> {
        let mut header = Header::new_zeroed();
        if !bytes.read(mem, header.as_mut_bytes()) || !bytes.advance(HEADER_BYTES as u64) {
            return Err(BadPacket::Short);
        }
        if (header.src_cid.get(), header.dst_cid.get()) != (GUEST, HOST) {
            return Err(BadPacket::Address);
        }
        if header.kind.get() != STREAM {
            self.refuse(&header);
            return Err(BadPacket::Unknown);
        }
        let is_it = |connection: &&mut Connection| connection.is_of(&header);
        let connection = self.connections.iter_mut().find(is_it);
        let Some(connection) = connection.filter(|it| !it.is_over()) else {
            return self.handle_unconnected(&header);
        };
        if header.op.get() != op::RW {
            return connection.hear(&header);
        }
        let mut left = u64::from(header.len.get());
        if left > bytes.len() {
            return Err(BadPacket::Short);
        }
        connection.expect(&header)?;
        while left > 0 {
            let now = left.min(PACKET_MAX as u64);
            let piece = &mut self.packet[..now as usize];
            if !bytes.read(mem, piece) || !bytes.advance(now) {
                // Unreachable, because the buffers have been validated.
                return Err(BadPacket::Short);
            }
            connection.keep(piece);
            left -= now;
        }
        Ok(())
    }

    /// Handles a packet that belongs to no connection, and may open one.
    fn handle_unconnected(&mut self, header: &Header) -> Result<(), BadPacket> {
        match header.op.get() {
            // The connection is already closed.
            op::RST => return Ok(()),
            op::REQUEST => {
                let port = header.dst_port.get();
                let waits = self
                    .accepting
                    .iter()
                    .position(|(wanted, _)| *wanted == port);
                if let Some(at) = waits {
                    let (_, client) = self.accepting.remove(at);
                    self.connections.push(Connection::accepted(header, client));
                    self.counters.connections.count();
                    return Ok(());
                }
                self.counters.refused.count();
            }
            _ => {}
        }
        self.refuse(header);
        Ok(())
    }

    fn refuse(&mut self, header: &Header) {
        if self.resets.len() < RESETS_MAX {
            let ports = (header.dst_port.get(), header.src_port.get());
            let reset = Header::to_guest(ports.0, ports.1, op::RST);
            self.resets.push_back(reset);
        }
    }

    /// Fills a receive buffer with the next packet, if there is one.
    fn deliver(&mut self, request: &Request<'_>) -> Outcome {
        let capacity = request.buffers.writable.len().min(PACKET_MAX as u64) as usize;
        if capacity < HEADER_BYTES {
            self.counters.faults.report(&BadPacket::Short);
            return Outcome::Used(0);
        }
        match self.next_packet(capacity) {
            Some(length) => request.reply(&self.packet[..length]),
            None => Outcome::Deferred,
        }
    }

    /// Builds the next packet in `packet`, and returns its length, which is at most `capacity`.
    /// Connections are served round robin.
    fn next_packet(&mut self, capacity: usize) -> Option<usize> {
        if let Some(reset) = self.resets.pop_front() {
            self.packet[..HEADER_BYTES].copy_from_slice(reset.as_bytes());
            return Some(HEADER_BYTES);
        }
        let packet = self.packet.get_mut(..capacity)?;
        let count = self.connections.len();
        // Connections may have closed since the last call.
        let next_sender = self.next_sender.min(count);
        let (before, after) = self.connections.split_at_mut(next_sender);
        let round = after.iter_mut().chain(before).enumerate();
        for (step, connection) in round.filter(|(_, it)| !it.is_over()) {
            if let Some(length) = connection.next(packet) {
                self.counters.to_guest.add((length - HEADER_BYTES) as u64);
                self.next_sender = (next_sender + step + 1) % count;
                return Some(length);
            }
        }
        None
    }
}
