//! The worker of an e1000e or e1000 NIC: it moves batches of frames in both directions.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

use super::card::{self, Card};
use super::causes::{self, Causes};
use super::moderation::Direction;
use super::receive::{Arrived, Delivery};
use super::transmit::{Gatherer, RingFault, Taken};
use crate::devices::common::event_loop::{EventHandler, Events, Next, WAKE};
use crate::devices::common::net_metrics::NetCounters;
use crate::devices::common::throttle::{Throttle, Timer};
use crate::devices::common::wait::Trigger;
use crate::devices::common::worker_thread::DeviceWorker;
use crate::memory::GuestMemory;
use crate::net::frame::announcement;
use crate::net::{NetBackend, Offloads, send_bytes};

/// Frames per queue before a waiting vCPU gets the registers.
const BATCH: usize = 32;
/// The most frames that are discarded for a new driver: twice a tap's default queue length.
const STALE_MAX: usize = 2000;
/// The index of the receive ring in [`Shared::tails`].
const RECEIVE: usize = 2;

/// What vCPUs and the worker share.
pub struct Shared {
    card: Mutex<Card>,
    /// Held while waiting for `card`. A mutex is not fair, so a busy worker would otherwise retake
    /// it before a woken vCPU runs.
    next_in_line: Mutex<()>,
    /// The tail registers of the rings; see [`card::tail_at`].
    pub tails: [AtomicU32; 3],
    /// The interrupt causes and masks.
    pub causes: Causes,
    /// A frame waits for the receive tail to move.
    needs_buffers: AtomicBool,
    pub(super) bell: Arc<EventFd>,
}

impl Shared {
    /// Fails if the host cannot create an eventfd.
    pub fn new(card: Card, causes: Causes) -> io::Result<Self> {
        Ok(Self {
            card: Mutex::new(card),
            next_in_line: Mutex::new(()),
            tails: Default::default(),
            causes,
            needs_buffers: AtomicBool::new(false),
            bell: Arc::new(EventFd::new(EFD_NONBLOCK)?),
        })
    }

    /// Locks the registers. The worker holds them during a batch.
    pub fn card(&self) -> MutexGuard<'_, Card> {
        let _next = self.next_in_line.lock();
        self.card.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stores a ring's tail, and wakes the worker if that gives it work.
    pub(super) fn set_tail(&self, ring: usize, tail: u32) {
        self.tails[ring].store(tail, Ordering::SeqCst);
        if ring != RECEIVE || self.needs_buffers.swap(false, Ordering::SeqCst) {
            self.wake();
        }
    }

    /// Wakes the worker.
    pub fn wake(&self) {
        // Fails only when the counter is full, and then the worker is being woken already.
        let _ = self.bell.write(1);
    }
}

pub(crate) struct E1000eWorker {
    pub(super) shared: Arc<Shared>,
    pub(super) events: Events,
    pub(super) mem: Arc<GuestMemory>,
    pub(super) backend: Arc<dyn NetBackend>,
    pub(super) counters: Arc<NetCounters>,
    pub(super) gatherer: Gatherer,
    pub(super) arrived: Arrived,
    /// A frame may have arrived since the tap was last found empty.
    pub(super) may_receive: bool,
    /// The waiting frame has passed the rate limit.
    pub(super) is_admitted: bool,
    pub(super) receive_limit: Throttle,
    pub(super) transmit_limit: Throttle,
    /// Expires when a moderated interrupt is due.
    pub(super) timer: Timer,
}

const FRAME: u64 = 0;
const RECEIVE_LIMIT: u64 = 1;
const TRANSMIT_LIMIT: u64 = 2;

impl EventHandler for E1000eWorker {
    type Error = io::Error;

    fn events(&mut self) -> &mut Events {
        &mut self.events
    }

    fn process(&mut self) -> io::Result<Next> {
        let has_more = self.step();
        Ok(if has_more { Next::Continue } else { Next::Wait })
    }

    fn event(&mut self, token: u64) -> io::Result<()> {
        match token {
            RECEIVE_LIMIT => self.receive_limit.woken(),
            TRANSMIT_LIMIT => self.transmit_limit.woken(),
            _ => self.may_receive = true,
        }
        Ok(())
    }
}

impl DeviceWorker for E1000eWorker {
    fn start(&mut self) -> io::Result<()> {
        let (waiter, has_offloads) = (&self.events.waiter, self.arrived.has_offloads);
        self.backend.set_offloads(Offloads {
            checksum: has_offloads,
            tcp4: has_offloads,
            tcp6: has_offloads,
            ecn: false,
        })?;
        waiter.add_frames(&*self.backend, FRAME)?;
        waiter.add(&self.timer, WAKE, Trigger::Edge)?;
        self.receive_limit.watch(waiter, RECEIVE_LIMIT)?;
        self.transmit_limit.watch(waiter, TRANSMIT_LIMIT)
    }

    fn exit(&mut self, result: io::Result<()>) {
        if let Err(error) = result {
            self.counters.faults.report_exit(&error);
        }
    }
}

impl E1000eWorker {
    /// Handles one batch per queue. Returns whether more work may be ready.
    pub(crate) fn step(&mut self) -> bool {
        let shared = Arc::clone(&self.shared);
        let mut card = shared.card();
        if card.stands {
            return false;
        }
        let more = card.is_master && self.move_frames(&mut card);
        if let Some(Err(error)) = shared.causes.expire().map(|wait| self.timer.set(wait)) {
            self.counters.faults.report(&error);
        }
        more
    }

    fn move_frames(&mut self, card: &mut Card) -> bool {
        if std::mem::take(&mut card.is_new) || card.disconnected {
            self.discard_stale();
        }
        if std::mem::take(&mut card.has_moved) {
            self.announce(card.address());
        }
        let result = self.transmit(card, 0).and_then(|first| {
            let second = self.transmit(card, 1)?;
            Ok(first | second | self.receive(card)?)
        });
        result.unwrap_or_else(|fault| {
            self.counters.faults.report_stop(&fault);
            card.halt();
            false
        })
    }

    /// Drops the frames that have arrived so far.
    fn discard_stale(&mut self) {
        self.arrived.clear();
        self.arrived.segmenter.rest = None;
        (self.may_receive, self.is_admitted) = (true, false);
        self.receive_limit.woken();
        for _ in 0..STALE_MAX {
            if self.backend.receive(self.arrived.room()).is_err() {
                break;
            }
        }
    }

    /// Sends a RARP request (RFC 903), so that switches learn where a restored NIC is.
    fn announce(&mut self, address: [u8; 6]) {
        if send_bytes(&*self.backend, &announcement(address)) {
            self.counters.announced.count();
        }
    }

    /// Sends one batch of a queue. Returns whether more frames may be waiting.
    fn transmit(&mut self, card: &mut Card, queue: usize) -> Result<bool, RingFault> {
        if self.transmit_limit.is_waiting() {
            return Ok(false);
        }
        let (mut reported, mut is_urgent) = (false, false);
        let mut more = true;
        for _ in 0..BATCH {
            let tail = self.shared.tails[queue].load(Ordering::SeqCst);
            let Some(ring) = card.transmit_ring(queue, tail) else {
                more = false;
                break;
            };
            let next = match self
                .gatherer
                .take(&ring, &mut card.contexts[queue], &self.mem)?
            {
                Taken::Nothing => {
                    more = false;
                    break;
                }
                Taken::Context(next) => next,
                Taken::Frame {
                    next,
                    is_good: false,
                } => {
                    self.counters.refused.count();
                    next
                }
                Taken::Frame { next, .. } => {
                    let length = self.gatherer.frame_len();
                    if !self.transmit_limit.admits(length as u64) {
                        more = false;
                        break;
                    }
                    if self.gatherer.send(&*self.backend, &self.mem)? {
                        card.count(card::SENT, length);
                        self.counters.sent.count();
                        self.counters.sent_bytes.add(length as u64);
                    } else {
                        // The frame is lost, as it would be on a wire.
                        self.counters.send_drops.count();
                    }
                    next
                }
            };
            reported |= self.gatherer.report(&self.mem)?;
            is_urgent |= self.gatherer.is_urgent;
            card.set_transmit_head(queue, next);
        }
        let (causes, sent) = (&self.shared.causes, causes::SENT[queue]);
        if is_urgent {
            causes.raise(sent);
        } else if reported {
            causes.raise_delayed(sent, Direction::Transmit);
        }
        Ok(more)
    }

    /// Delivers one batch to the guest. Returns whether more frames may be waiting.
    fn receive(&mut self, card: &mut Card) -> Result<bool, RingFault> {
        let (mut delivered, mut more) = (false, true);
        for count in 0_usize.. {
            // A batch ends between two frames of the tap, because a save loses remaining segments.
            if count >= BATCH && self.arrived.segmenter.rest.is_none() {
                break;
            }
            if self.arrived.len() == 0 && (!self.may_receive || !card.receives()) {
                more = false;
                break;
            }
            if self.arrived.len() == 0 {
                match self.arrived.read(&*self.backend) {
                    Ok(length) if self.arrived.accept(length, card) => self.is_admitted = false,
                    // The receive filter rejects the frame, and thus its other segments.
                    Ok(_) => {
                        self.arrived.segmenter.rest = None;
                        continue;
                    }
                    // The tap is empty or down, and signals when that changes.
                    Err(_) => {
                        (self.may_receive, more) = (false, false);
                        break;
                    }
                }
            }
            let length = self.arrived.len();
            if !self.is_admitted && !self.receive_limit.is_waiting() {
                self.is_admitted = self.receive_limit.admits(length as u64);
            }
            let tail = self.shared.tails[RECEIVE].load(Ordering::SeqCst);
            let ring = card.receive_ring(tail).filter(|_| self.is_admitted);
            let delivery = match ring {
                Some(mut ring) => {
                    let done = self.arrived.deliver(&mut ring, &card.layout(), &self.mem)?;
                    card.set_receive_head(ring.head);
                    done
                }
                None => Delivery::NoRoom,
            };
            match delivery {
                Delivery::NoRoom => {
                    // A vCPU that moves the tail either sees the flag, or is seen here.
                    self.shared.needs_buffers.store(true, Ordering::SeqCst);
                    more = self.shared.tails[RECEIVE].load(Ordering::SeqCst) != tail;
                    break;
                }
                Delivery::TooLong => self.counters.receive_drops.count(),
                Delivery::Done => {
                    card.count(card::RECEIVED, length);
                    self.counters.received.count();
                    self.counters.received_bytes.add(length as u64);
                    delivered = true;
                }
            }
            self.arrived.clear();
        }
        if delivered {
            (self.shared.causes).raise_delayed(causes::RECEIVED, Direction::Receive);
        }
        Ok(more)
    }
}
