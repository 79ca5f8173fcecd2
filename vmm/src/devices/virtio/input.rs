//! Keyboard and tablet (virtio 1.3 §5.8). The driver reads the capabilities from the configuration
//! space, and receives one event in each buffer.
//!
//! ```text
//!   Desk ── report ──► Feed ── eventfd ──► worker ── one event per buffer ──► event queue
//! ```
//! A report is the events of one user action, followed by a SYN event. It is delivered or dropped
//! as a whole. The LED changes in the status queue are ignored.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};
use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

use super::device::{
    ActivateError, Activation, ActiveQueue, DeviceKind, VirtioDevice, feature, read_config_bytes,
};
use super::event_loop::{self, Next, QueueHandler, WAKE};
use super::queues::{Outcome, Queues};
use super::worker::{ServeError, Worker};
use crate::devices::common::fault::FaultLog;
use crate::devices::common::wait::{Trigger, Waiter};
use crate::devices::input::keys;
use crate::metrics::Counter;
use crate::save::part::{Part, Persist, RestorePartError, SavePartError};
use crate::seccomp::ThreadKind;

const QUEUE_SIZES: [u16; 2] = [64, 64];
const EVENT_QUEUE: u16 = 0;
const STATUS_QUEUE: u16 = 1;
const BATCH: usize = 256;
/// The most events that wait for buffers.
const WAITING_MAX: usize = 256;

/// Event types (Linux `input-event-codes.h`, to which virtio 1.3 §5.8.6 refers).
pub mod event {
    /// The end of a report.
    pub const SYN: u16 = 0;
    /// A key or button.
    pub const KEY: u16 = 1;
    /// A relative axis.
    pub const REL: u16 = 2;
    /// An absolute axis.
    pub const ABS: u16 = 3;
    /// An LED.
    pub const LED: u16 = 0x11;
    /// Key repeat by the guest kernel.
    pub const REP: u16 = 0x14;

    /// The left button.
    pub const BUTTON_LEFT: u16 = 0x110;
    /// The right button.
    pub const BUTTON_RIGHT: u16 = 0x111;
    /// The middle button.
    pub const BUTTON_MIDDLE: u16 = 0x112;
    /// The horizontal wheel.
    pub const WHEEL_SIDEWAYS: u16 = 6;
    /// The vertical wheel. Positive values point away from the user.
    pub const WHEEL: u16 = 8;
}
/// The greatest value of an absolute axis.
pub const AXIS_MAX: u16 = 32767;

/// An event: type, code, value.
pub type Event = (u16, u16, i32);

/// The type of an input device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InputKind {
    /// A keyboard.
    Keyboard,
    /// An absolute pointer with buttons and wheels.
    Tablet,
}

impl InputKind {
    fn name(self) -> &'static str {
        match self {
            Self::Keyboard => "limiquantix keyboard",
            Self::Tablet => "limiquantix tablet",
        }
    }

    /// The supported codes of an event type.
    fn codes(self, kind: u16) -> Vec<u16> {
        match (self, kind) {
            (Self::Keyboard, event::KEY) => (1..keys::COUNT)
                .filter(|key| !keys::ps2(*key, true, 2).is_empty())
                .collect(),
            (Self::Keyboard, event::LED) => vec![0, 1, 2],
            // The driver only checks that the bitmap is not empty.
            (Self::Keyboard, event::REP) => vec![0, 1],
            (Self::Tablet, event::KEY) => vec![
                event::BUTTON_LEFT,
                event::BUTTON_RIGHT,
                event::BUTTON_MIDDLE,
            ],
            (Self::Tablet, event::REL) => vec![event::WHEEL_SIDEWAYS, event::WHEEL],
            (Self::Tablet, event::ABS) => vec![0, 1],
            _ => vec![],
        }
    }
}

/// The events that the driver has not received yet.
#[derive(Debug)]
struct Waiting {
    is_active: bool,
    events: VecDeque<Event>,
}

/// Sends events to the driver. Clones share one queue.
#[derive(Debug, Clone)]
pub struct Feed {
    waiting: Arc<Mutex<Waiting>>,
    bell: Arc<EventFd>,
    lost: Counter,
}

impl Feed {
    pub(crate) fn new() -> io::Result<Self> {
        let waiting = Waiting {
            is_active: false,
            events: VecDeque::new(),
        };
        Ok(Self {
            waiting: Arc::new(Mutex::new(waiting)),
            bell: Arc::new(EventFd::new(EFD_NONBLOCK)?),
            lost: Counter::default(),
        })
    }

    fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether a driver has activated the device.
    pub fn is_active(&self) -> bool {
        self.lock().is_active
    }

    /// Queues the events as one report. A report that does not fit is dropped and counted.
    pub fn report(&self, events: &[Event]) {
        let mut waiting = self.lock();
        if !waiting.is_active {
            return;
        }
        if waiting.events.len() + events.len() + 1 > WAITING_MAX {
            return self.lost.count();
        }
        waiting.events.extend(events);
        waiting.events.push_back((event::SYN, 0, 0));
        // Fails only if the counter is full, which takes 2^64 writes.
        let _ = self.bell.write(1);
    }

    fn set_active(&self, is_active: bool) {
        let mut waiting = self.lock();
        waiting.is_active = is_active;
        waiting.events.clear();
    }
}

/// A virtio input device.
#[derive(Debug)]
pub struct Input {
    kind: InputKind,
    select: [u8; 2],
    feed: Feed,
    worker: Worker,
    counters: Arc<InputCounters>,
}

#[derive(Debug)]
struct InputCounters {
    events: Counter,
    faults: FaultLog,
}

/// The configuration selectors (virtio 1.3 §5.8.4).
mod select {
    pub const NAME: u8 = 0x01;
    pub const SERIAL: u8 = 0x02;
    pub const IDS: u8 = 0x03;
    pub const EVENTS: u8 = 0x11;
    pub const AXIS: u8 = 0x12;
}
/// The offset of the selected value, after its length and padding.
const ANSWER: usize = 8;
const ANSWER_MAX: usize = 128;
/// The bus type `BUS_VIRTUAL`, vendor, product and version.
const IDS: [u16; 4] = [0x06, 0x1af4, 0x0001, 0x0001];

impl Input {
    /// Creates an idle device and its feed.
    ///
    /// # Errors
    /// The eventfd or the thread could not be created.
    pub fn new(kind: InputKind) -> io::Result<(Self, Feed)> {
        let counters = Arc::new(InputCounters {
            events: Counter::default(),
            faults: FaultLog::new("input"),
        });
        let feed = Feed::new()?;
        let worker = InputWorker {
            feed: feed.clone(),
            counters: Arc::clone(&counters),
        };
        let thread = match kind {
            InputKind::Keyboard => "input-keyboard",
            InputKind::Tablet => "input-tablet",
        };
        let device = Self {
            kind,
            select: [0; 2],
            feed: feed.clone(),
            worker: event_loop::spawn(ThreadKind::Worker, thread, worker)?,
            counters,
        };
        Ok((device, feed))
    }

    fn answer(&self) -> Vec<u8> {
        let [what, of] = self.select;
        match (what, of) {
            (select::NAME, 0) => self.kind.name().into(),
            (select::SERIAL, 0) => vec![],
            (select::IDS, 0) => IDS.iter().flat_map(|id| id.to_le_bytes()).collect(),
            (select::EVENTS, of) => {
                let mut bits = Vec::new();
                for code in self.kind.codes(of.into()) {
                    let byte = usize::from(code / 8);
                    bits.resize(bits.len().max(byte + 1), 0u8);
                    bits[byte] |= 1 << (code % 8);
                }
                bits
            }
            (select::AXIS, of) if self.kind.codes(event::ABS).contains(&of.into()) => {
                // Minimum, maximum, fuzz, flat and resolution.
                let axis = [0, u32::from(AXIS_MAX), 0, 0, 0];
                axis.iter().flat_map(|value| value.to_le_bytes()).collect()
            }
            _ => vec![],
        }
    }
}

/// The saved state of [`Input`]: the driver's last selector.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InputState {
    select: [u8; 2],
}

impl Persist for Input {
    type State = InputState;

    fn save(&mut self) -> Result<InputState, SavePartError> {
        let select = self.select;
        Ok(InputState { select })
    }

    fn restore(&mut self, state: InputState) -> Result<(), RestorePartError> {
        self.select = state.select;
        Ok(())
    }
}

impl VirtioDevice for Input {
    fn kind(&self) -> DeviceKind {
        DeviceKind::Input
    }

    fn features(&self) -> u64 {
        feature::COMMON
    }

    fn queue_sizes(&self) -> &[u16] {
        &QUEUE_SIZES
    }

    fn config_read(&self, offset: u64, data: &mut [u8]) {
        let answer = self.answer();
        let mut config = [0; ANSWER + ANSWER_MAX];
        config[..2].copy_from_slice(&self.select);
        config[2] = answer.len() as u8;
        for (to, from) in config[ANSWER..].iter_mut().zip(answer) {
            *to = from;
        }
        read_config_bytes(&config, offset, data);
    }

    fn config_write(&mut self, offset: u64, data: &[u8]) {
        for (at, byte) in (offset..).zip(data) {
            if let Some(register) = self.select.get_mut(at as usize) {
                *register = *byte;
            }
        }
    }

    fn activate(&mut self, activation: Activation) -> Result<(), ActivateError> {
        if activation
            .queues
            .first()
            .is_none_or(|queue| queue.index != 0)
        {
            return Err(ActivateError::QueueMissing { index: 0 });
        }
        self.feed.set_active(true);
        self.worker.start(activation)
    }

    fn stop(&mut self) -> Vec<ActiveQueue> {
        self.feed.set_active(false);
        self.worker.stop()
    }

    fn part(&mut self) -> Option<&mut dyn Part> {
        Some(self)
    }

    fn counters(&self) -> Vec<(&'static str, Counter)> {
        vec![
            ("events_total", self.counters.events.clone()),
            ("lost_reports_total", self.feed.lost.clone()),
            ("guest_errors_total", self.counters.faults.total().clone()),
        ]
    }
}

struct InputWorker {
    feed: Feed,
    counters: Arc<InputCounters>,
}

impl QueueHandler for InputWorker {
    fn faults(&self) -> &FaultLog {
        &self.counters.faults
    }

    fn subscribe(&mut self, queues: &mut Queues, waiter: &Waiter) -> io::Result<()> {
        waiter.add(&*self.feed.bell, WAKE, Trigger::Edge)?;
        queues.watch(waiter, 0)
    }

    fn process(&mut self, queues: &mut Queues, _: &Waiter) -> Result<Next, ServeError> {
        if !self.feed.lock().events.is_empty() {
            queues.drain(EVENT_QUEUE, BATCH, |request| {
                let Some((kind, code, value)) = self.feed.lock().events.pop_front() else {
                    return Ok(Outcome::Deferred);
                };
                self.counters.events.count();
                let event = u64::from(kind) | u64::from(code) << 16 | (value as u64) << 32;
                Ok(request.reply(&event.to_le_bytes()))
            })?;
        }
        queues.drain(STATUS_QUEUE, BATCH, |_| Ok(Outcome::Used(0)))?;
        Ok(Next::Wait)
    }

    fn quiesce(&mut self, _: &mut Queues) -> Result<(), ServeError> {
        self.feed.set_active(false);
        Ok(())
    }
}

/// The device without its thread.
#[cfg(test)]
pub mod stepping {
    use super::super::harness::Stepper;
    use super::*;
    use crate::memory::GuestMemory;

    /// A device with one queue, which a test processes step by step.
    pub struct Stepped(Stepper<InputWorker>);

    impl Stepped {
        /// Creates an active device.
        pub fn new(active: ActiveQueue, mem: Arc<GuestMemory>) -> Self {
            let feed = Feed::new().unwrap();
            feed.set_active(true);
            let counters = Arc::new(InputCounters {
                events: Counter::default(),
                faults: FaultLog::new("input"),
            });
            Self(Stepper::new(
                InputWorker { feed, counters },
                mem,
                0,
                vec![active],
            ))
        }

        /// The device's feed.
        pub fn feed(&self) -> &Feed {
            &self.0.handler.feed
        }

        /// Processes the queue as the event queue or the status queue.
        pub fn turn(&mut self, is_event_queue: bool) -> Result<(), ServeError> {
            self.0.queues.active[0].index = u16::from(!is_event_queue);
            self.0.turn()
        }

        /// The number of events delivered.
        pub fn events(&self) -> u64 {
            self.0.handler.counters.events.get()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::harness::{DriverRing, NEXT, WRITE, activation, counter, memory};
    use super::*;
    use std::time::{Duration, Instant};

    fn config(device: &mut Input, what: u8, of: u8) -> Vec<u8> {
        device.config_write(0, &[what, of]);
        let mut config = [0; 136];
        device.config_read(0, &mut config);
        assert_eq!(config[..2], [what, of]);
        config[8..8 + usize::from(config[2])].to_vec()
    }

    fn until(mut condition: impl FnMut() -> bool) {
        let deadline = Instant::now() + Duration::from_secs(20);
        while !condition() {
            assert!(Instant::now() < deadline, "timed out");
            std::thread::yield_now();
        }
    }

    #[test]
    fn drivers_learn_what_it_is() {
        let (mut keyboard, _) = Input::new(InputKind::Keyboard).unwrap();
        assert_eq!(config(&mut keyboard, 1, 0), b"limiquantix keyboard");
        let keys = config(&mut keyboard, 0x11, 1);
        let has = |key: usize| keys[key / 8] >> (key % 8) & 1 != 0;
        assert!(has(1) && has(30) && has(111) && !has(0) && !has(84));
        assert_eq!(config(&mut keyboard, 0x11, 0x11), [0b111]);
        assert!(config(&mut keyboard, 0x11, 3).is_empty());
        assert!(config(&mut keyboard, 0x12, 0).is_empty());
        let (mut tablet, _) = Input::new(InputKind::Tablet).unwrap();
        assert_eq!(config(&mut tablet, 0x11, 3), [0b11]);
        assert_eq!(config(&mut tablet, 0x11, 2), [0x40, 1]);
        let axis = config(&mut tablet, 0x12, 1);
        assert_eq!(axis.len(), 20);
        assert_eq!(axis[4..8], 32767u32.to_le_bytes());
        assert_eq!(config(&mut tablet, 3, 0).len(), 8);
        assert!(config(&mut tablet, 0xff, 0xff).is_empty());
    }

    #[test]
    fn a_report_is_an_event_per_buffer_whenever_buffers_come() {
        let mem = memory();
        let mut ring = DriverRing::new(mem.clone(), 8);
        for at in 0..2u16 {
            ring.descriptor(at, 0x8000 + 0x100 * u64::from(at), 8, WRITE, 0);
            ring.offer(at);
        }
        let (mut device, feed) = Input::new(InputKind::Keyboard).unwrap();
        feed.report(&[(event::KEY, 30, 1)]);
        let active = ring.active(0);
        let kick = active.kick.clone();
        let activation = activation(mem, feature::COMMON, vec![active]);
        device.activate(activation).unwrap();
        assert!(feed.is_active());
        feed.report(&[(event::KEY, 48, 1)]);
        let mut used = vec![];
        until(|| {
            used.extend(ring.take_used());
            used.len() == 2
        });
        assert_eq!(used, [(0, 8), (1, 8)]);
        let bytes = ring.bytes(0x8000, 8);
        assert_eq!(bytes, [1, 0, 48, 0, 1, 0, 0, 0], "not what came too early");
        assert_eq!(ring.bytes(0x8100, 8), [0; 8]);
        // A buffer in two parts, which comes later than its event.
        feed.report(&[]);
        ring.descriptor(2, 0x9000, 3, NEXT | WRITE, 3);
        ring.descriptor(3, 0x9100, 8, WRITE, 0);
        ring.offer(2);
        kick.write(1).unwrap();
        until(|| ring.take_used() == [(2, 8)]);
        assert_eq!(device.stop().len(), 1);
        assert!(!feed.is_active());
        assert_eq!(counter(&device, "events_total"), 3);
    }

    #[test]
    fn what_nobody_reads_is_bounded_and_lost_whole() {
        let mem = memory();
        let ring = DriverRing::new(mem.clone(), 8);
        let (mut device, feed) = Input::new(InputKind::Tablet).unwrap();
        device
            .activate(activation(mem, feature::COMMON, vec![ring.active(0)]))
            .unwrap();
        for at in 0..200 {
            feed.report(&[(event::ABS, 0, at)]);
        }
        assert_eq!(feed.lock().events.len(), WAITING_MAX);
        assert_eq!(feed.lock().events.back(), Some(&(event::SYN, 0, 0)));
        assert_eq!(counter(&device, "lost_reports_total"), 72);
    }

    #[test]
    fn a_broken_chain_fails_the_device() {
        let mem = memory();
        let mut ring = DriverRing::new(mem.clone(), 8);
        ring.descriptor(0, 0xffff_0000, 64, WRITE, 0);
        ring.offer(0);
        let (mut device, feed) = Input::new(InputKind::Keyboard).unwrap();
        let activation = activation(mem, feature::COMMON, vec![ring.active(0)]);
        let interrupt = activation.interrupt.clone();
        device.activate(activation).unwrap();
        feed.report(&[(event::KEY, 30, 1)]);
        until(|| interrupt.has_failed() && !feed.is_active());
        assert_eq!(counter(&device, "guest_errors_total"), 1);
        assert_eq!(device.stop().len(), 1);
    }
}
