//! The thread of one tap queue: it moves batches of frames in both directions.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use vmm_sys_util::eventfd::EventFd;
use zerocopy::FromZeros;

use super::adapter::{Active, Adapter, RECEIVE_ERROR, TRANSMIT_ERROR, locked};
use super::interrupts::InterruptMasks;
use super::layout::Completion;
use super::receive::{Frame, Receiver, Undelivered};
use super::ring::{Fault, Queue, Statistics};
use super::transmit::Transmitter;
use crate::devices::common::event_loop::{EventHandler, Events, Next};
use crate::devices::common::net_metrics::NetCounters;
use crate::devices::common::throttle::Throttle;
use crate::devices::common::worker_thread::DeviceWorker;
use crate::memory::GuestMemory;
use crate::net::{self, FRAME_MAX, NetBackend, Offloads, frame};
use crate::rate_limit::Clock;

/// Frames per queue before an interrupt, and before a command gets the adapter.
const BATCH: usize = 32;
/// How long a frame waits for receive buffers. It holds up the frames for other queues meanwhile.
pub(super) const BUFFER_WAIT_NS: u64 = 100_000_000;
/// How often it looks for them. Drivers do not have to announce new buffers.
const BUFFER_POLL_MS: u16 = 1;

const FRAME: u64 = 1;
const RECEIVE_LIMIT: u64 = 2;
const TRANSMIT_LIMIT: u64 = 3;

/// What vCPUs and workers share. Locks are taken in this order: adapter, queue, interrupts.
pub(super) struct Shared {
    pub(super) adapter: RwLock<Adapter>,
    pub(super) interrupts: InterruptMasks,
    pub(super) mem: Arc<GuestMemory>,
    pub(super) counters: NetCounters,
    pub(super) bells: Vec<Bell>,
    /// The NIC was restored, and the network must learn where its address is now.
    pub(super) has_moved: AtomicBool,
    /// Another process may have changed the tap's offloads.
    pub(super) are_offloads_stale: AtomicBool,
}

/// Wakes one worker.
pub(super) struct Bell {
    pub(super) eventfd: Arc<EventFd>,
    /// The worker holds a frame for which there is no buffer.
    pub(super) needs_buffers: AtomicBool,
}

impl Bell {
    pub(super) fn ring(&self) {
        // Fails only if the counter is full.
        let _ = self.eventfd.write(1);
    }
}

impl Shared {
    pub(super) fn read(&self) -> RwLockReadGuard<'_, Adapter> {
        self.adapter.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until no worker is in a batch.
    pub(super) fn write(&self) -> RwLockWriteGuard<'_, Adapter> {
        self.adapter.write().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn wake_all(&self) {
        self.bells.iter().for_each(Bell::ring);
    }

    fn stop_queue(&self, active: &Active, queue: &mut Queue, fault: Fault, event: u32) {
        self.counters.faults.report_stop(&fault);
        active.stop_queue(queue, (fault, event), &self.interrupts, &self.mem);
    }
}

/// A frame that waits for the rate limit or for buffers.
struct Held {
    frame: Frame,
    is_admitted: bool,
    /// When it is dropped for lack of buffers.
    deadline: Option<u64>,
}

pub(super) struct Worker {
    shared: Arc<Shared>,
    events: Events,
    index: usize,
    backend: Arc<dyn NetBackend>,
    clock: Clock,
    transmitter: Transmitter,
    receiver: Receiver,
    held: Option<Held>,
    /// The offloads that the tap was given last. They apply to all its queues.
    offloads: Option<Offloads>,
    /// A frame may have arrived since the tap was last found empty.
    pub(super) may_receive: bool,
    /// For received and for transmitted frames.
    pub(super) limits: [Throttle; 2],
}

impl EventHandler for Worker {
    type Error = io::Error;

    fn events(&mut self) -> &mut Events {
        &mut self.events
    }

    fn process(&mut self) -> io::Result<Next> {
        let has_more = self.step();
        let needs_buffers = &self.shared.bells[self.index].needs_buffers;
        Ok(match has_more {
            true => Next::Continue,
            false if needs_buffers.load(Ordering::Relaxed) => Next::WaitMs(BUFFER_POLL_MS),
            false => Next::Wait,
        })
    }

    fn event(&mut self, token: u64) -> io::Result<()> {
        match token {
            RECEIVE_LIMIT => self.limits[0].woken(),
            TRANSMIT_LIMIT => self.limits[1].woken(),
            _ => self.may_receive = true,
        }
        Ok(())
    }
}

impl DeviceWorker for Worker {
    fn start(&mut self) -> io::Result<()> {
        let waiter = &self.events.waiter;
        waiter.add_frames(&*self.backend, FRAME)?;
        self.limits[0].watch(waiter, RECEIVE_LIMIT)?;
        self.limits[1].watch(waiter, TRANSMIT_LIMIT)
    }

    fn exit(&mut self, result: io::Result<()>) {
        if let Err(error) = result {
            self.shared.counters.faults.report_exit(&error);
        }
    }
}

impl Worker {
    pub(super) fn new(
        shared: Arc<Shared>,
        (index, backend): (usize, Arc<dyn NetBackend>),
        clock: Clock,
        limits: [Throttle; 2],
    ) -> io::Result<Self> {
        Ok(Self {
            shared,
            events: Events::new()?,
            index,
            backend,
            clock,
            transmitter: Transmitter::new(),
            receiver: Receiver::new(),
            held: None,
            offloads: None,
            may_receive: true,
            limits,
        })
    }

    /// Handles one batch per queue. Returns whether more work may be ready.
    pub(super) fn step(&mut self) -> bool {
        let shared = Arc::clone(&self.shared);
        let adapter = shared.read();
        let needs_buffers = &shared.bells[self.index].needs_buffers;
        needs_buffers.store(false, Ordering::Relaxed);
        if adapter.is_paused || !adapter.is_bus_master {
            return false;
        }
        let Some(active) = &adapter.active else {
            return self.discard();
        };
        let is_down = adapter.link.is_down();
        if is_down {
            self.held = None;
        }
        if self.index == 0 {
            active.report_link(is_down, &shared.interrupts, &shared.mem);
            self.configure_tap(active, adapter.registers.mac);
        }
        let mut more = false;
        let own = active.transmit.iter().skip(self.index);
        for queue in own.step_by(shared.bells.len()) {
            let mut queue = locked(queue);
            match self.transmit(&mut queue) {
                Ok(has_more) => more |= has_more,
                Err(fault) => shared.stop_queue(active, &mut queue, fault, TRANSMIT_ERROR),
            }
        }
        more | self.receive(active, adapter.registers.mac)
    }

    /// Drops what arrives while the device is inactive, so that a driver gets no stale frames.
    fn discard(&mut self) -> bool {
        self.held = None;
        for _ in 0..BATCH {
            self.may_receive =
                self.may_receive && self.backend.receive(self.receiver.buffer()).is_ok();
        }
        self.may_receive
    }

    fn configure_tap(&mut self, active: &Active, mac: [u8; 6]) {
        let shared = &self.shared;
        let take = |flag: &AtomicBool| flag.swap(false, Ordering::SeqCst);
        let wanted = active.offloads();
        if take(&shared.are_offloads_stale) || self.offloads != Some(wanted) {
            self.offloads = Some(wanted);
            if let Err(error) = self.backend.set_offloads(wanted) {
                shared.counters.faults.report(&error);
            }
        }
        if take(&shared.has_moved) && net::send_bytes(&*self.backend, &frame::announcement(mac)) {
            shared.counters.announced.count();
        }
    }

    fn transmit(&mut self, queue: &mut Queue) -> Result<bool, Fault> {
        let Shared { mem, counters, .. } = &*self.shared;
        let limit = &mut self.limits[1];
        let mut completed = 0;
        while completed < BATCH && queue.error.is_none() && !limit.is_waiting() {
            let Some(mut frame) = self.transmitter.gather(queue.rings[0], mem)? else {
                break;
            };
            // A frame that is too long is not sent, and must not use up the limit either.
            if !limit.admits(frame.length.min(FRAME_MAX) as u64) {
                break;
            }
            let (destination, statistics) = (frame.destination(), &mut queue.statistics);
            match frame.send(&*self.backend) {
                Some(Ok(_)) => {
                    statistics.count_frame(&destination, frame.length, frame.is_segmented());
                    counters.sent.count();
                    counters.sent_bytes.add(frame.length as u64);
                }
                Some(Err(_)) => {
                    statistics.count(Statistics::TRANSMIT_DISCARDS);
                    counters.send_drops.count();
                }
                None => {
                    statistics.count(Statistics::TRANSMIT_ERRORS);
                    counters.refused.count();
                }
            }
            queue.rings[0] = frame.ring;
            let mut completion = Completion::new_zeroed();
            completion.source = frame.last.into();
            queue.completions.complete(completion, mem)?;
            completed += 1;
        }
        if completed > 0 {
            self.shared.interrupts.raise(queue.interrupt);
        }
        Ok(completed == BATCH)
    }

    fn receive(&mut self, active: &Active, mac: [u8; 6]) -> bool {
        // One bit per queue that has new completions.
        let mut filled = 0u32;
        let mut more = true;
        for _ in 0..BATCH {
            if self.held.is_none() && self.may_receive {
                match self.backend.receive(self.receiver.buffer()) {
                    Ok(length) => {
                        let frame = self.receiver.accept(length, &active.setup, mac);
                        let Some(frame) = frame else { continue };
                        self.held = Some(Held {
                            frame,
                            is_admitted: false,
                            deadline: None,
                        });
                    }
                    // The tap is empty or down, and signals when that changes.
                    Err(_) => self.may_receive = false,
                }
            }
            if !self.deliver_held(active, &mut filled) {
                more = false;
                break;
            }
        }
        for (index, queue) in active.receive.iter().enumerate() {
            if filled >> index & 1 != 0 {
                self.shared.interrupts.raise(locked(queue).interrupt);
            }
        }
        more
    }

    /// Delivers or drops the held frame. Returns false if there is none, or if it has to wait.
    fn deliver_held(&mut self, active: &Active, filled: &mut u32) -> bool {
        let Some(held) = &mut self.held else {
            return false;
        };
        let (shared, frame, limit) = (&*self.shared, &held.frame, &mut self.limits[0]);
        if !held.is_admitted && (limit.is_waiting() || !limit.admits(frame.length() as u64)) {
            return false;
        }
        held.is_admitted = true;
        let count = active.receive.len();
        let index = frame.flow.queue % count.max(1);
        let queue = active.receive.get(index).map(locked);
        let Some(mut queue) = queue.filter(|queue| queue.error.is_none()) else {
            shared.counters.receive_drops.count();
            self.held = None;
            return true;
        };
        let target = (&mut *queue, [index, count + index]);
        let result = (self.receiver).deliver(frame, target, &active.setup, &shared.mem);
        match result {
            Ok(()) => {
                let bytes = self.receiver.bytes(frame);
                let statistics = &mut queue.statistics;
                statistics.count_frame(bytes, bytes.len(), frame.is_oversized);
                queue.is_starved = false;
                shared.counters.received.count();
                shared.counters.received_bytes.add(bytes.len() as u64);
                *filled |= 1 << index;
            }
            Err(Undelivered::NoBuffer) => {
                let now = self.clock.now();
                if !queue.is_starved && now < *held.deadline.get_or_insert(now + BUFFER_WAIT_NS) {
                    let needs_buffers = &shared.bells[self.index].needs_buffers;
                    needs_buffers.store(true, Ordering::Relaxed);
                    return false;
                }
                queue.is_starved = true;
                queue.statistics.count(Statistics::RECEIVE_NO_BUFFER);
            }
            Err(Undelivered::TooLong) => {
                queue.statistics.count(Statistics::RECEIVE_ERRORS);
                if frame.is_coalesced && !active.has_lro_failed.swap(true, Ordering::Relaxed) {
                    shared.bells[0].ring();
                }
            }
            Err(Undelivered::Fault(fault)) => {
                shared.stop_queue(active, &mut queue, fault, RECEIVE_ERROR);
            }
        }
        if result.is_err() {
            shared.counters.receive_drops.count();
        }
        self.held = None;
        true
    }
}
