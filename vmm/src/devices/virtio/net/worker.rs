//! Handles one queue pair. The first pair's worker also handles the control queue.
//!
//! If possible, the worker leaves the frames to vhost-net ([`crate::net::vhost`]). It moves them
//! itself while a rate limit applies or dirty pages are tracked.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use virtio_queue::QueueT;
use vmm_sys_util::eventfd::EventFd;

use super::control::{self, Pairs};
use super::device::offloads;
use super::receive::Receiver;
use super::transmit::Transmitter;
use crate::devices::common::fault::FaultLog;
use crate::devices::common::net_metrics::NetCounters;
use crate::devices::common::throttle::Throttle;
use crate::devices::common::wait::{Trigger, Waiter};
use crate::devices::virtio::chain::{self, BrokenQueue};
use crate::devices::virtio::device::ActiveQueue;
use crate::devices::virtio::event_loop::{Next, QueueHandler};
use crate::devices::virtio::queues::Queues;
use crate::devices::virtio::worker::ServeError;
use crate::net::NetBackend;
use crate::net::backlog::Backlog;
use crate::net::link::Link;
use crate::net::vhost::Vhost;

/// The most frames that are discarded for a new driver: twice a tap's default queue length.
const STALE_MAX: usize = 2000;

pub(super) struct NetWorker {
    backend: Arc<dyn NetBackend>,
    link: Link,
    /// Set for the first pair, whose worker handles the control queue.
    pairs: Option<Pairs>,
    /// Whether writes to guest memory must be logged.
    tracked: Arc<AtomicBool>,
    counters: Arc<NetCounters>,
    receiver: Receiver,
    transmitter: Transmitter,
    path: DataPath,
}

impl NetWorker {
    pub(super) fn new(
        backend: Arc<dyn NetBackend>,
        pairs: Option<Pairs>,
        tracked: Arc<AtomicBool>,
        counters: Arc<NetCounters>,
        [receive, transmit]: [Throttle; 2],
    ) -> Self {
        Self {
            link: backend.link(),
            backend,
            pairs,
            tracked,
            counters,
            receiver: Receiver::new(receive),
            transmitter: Transmitter::new(transmit),
            path: DataPath::Worker,
        }
    }
}

const FRAME: u64 = 0;
const RECEIVE_LIMIT: u64 = 1;
const TRANSMIT_LIMIT: u64 = 2;
const VHOST_FAULT: u64 = 3;

/// Who moves the frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DataPath {
    Vhost,
    /// The worker, until vhost-net becomes usable.
    Worker,
    /// The worker, because vhost-net failed to start. The next activation tries again.
    Fallback,
}

impl QueueHandler for NetWorker {
    fn faults(&self) -> &FaultLog {
        &self.counters.faults
    }

    fn start(&mut self, queues: &mut Queues) -> Result<(), ServeError> {
        if let Some(pairs) = &self.pairs {
            pairs.begin()?;
            self.backend.set_offloads(offloads(queues.features))?;
        }
        let is_new = |rx: &ActiveQueue| rx.queue.next_used() == 0;
        let is_migrating_in = self.backend.backlog().is_some_and(Backlog::is_open);
        if queues.active.first().is_some_and(is_new) && !is_migrating_in {
            // Earlier frames may use offloads that this driver has not accepted.
            let mut stale = [0; 64];
            for _ in 0..STALE_MAX {
                if self.backend.receive(&mut stale).is_err() {
                    break;
                }
            }
        }
        self.reset_progress(queues);
        self.path = self.start_vhost(queues);
        Ok(())
    }

    fn subscribe(&mut self, queues: &mut Queues, waiter: &Waiter) -> io::Result<()> {
        self.receiver.throttle.watch(waiter, RECEIVE_LIMIT)?;
        self.transmitter.throttle.watch(waiter, TRANSMIT_LIMIT)?;
        if let (DataPath::Vhost, Some(vhost)) = (self.path, self.backend.vhost()) {
            waiter.add(vhost.fault(), VHOST_FAULT, Trigger::Level)?;
            return queues.watch(waiter, 2);
        }
        waiter.add_frames(&*self.backend, FRAME)?;
        queues.watch(waiter, 0)
    }

    fn process(&mut self, queues: &mut Queues, _: &Waiter) -> Result<Next, ServeError> {
        let has_more = self.path != DataPath::Vhost && self.move_frames(queues)?;
        if let Some(pairs) = &self.pairs {
            control::process(queues, pairs, &self.counters)?;
        }
        let switches = match self.path {
            DataPath::Vhost => self.usable_vhost(queues).is_none(),
            DataPath::Worker => !self.receiver.holds_frame() && self.usable_vhost(queues).is_some(),
            DataPath::Fallback => false,
        };
        if switches {
            self.quiesce(queues)?;
            self.path = self.start_vhost(queues);
            return Ok(Next::Resubscribe);
        }
        Ok(if has_more { Next::Continue } else { Next::Wait })
    }

    fn event(&mut self, token: u64, _: &mut Queues) -> Result<(), ServeError> {
        match token {
            FRAME => self.receiver.rung(),
            RECEIVE_LIMIT => self.receiver.throttle.woken(),
            TRANSMIT_LIMIT => self.transmitter.throttle.woken(),
            _ => return Err(BrokenQueue::Kernel.into()),
        }
        Ok(())
    }

    fn quiesce(&mut self, queues: &mut Queues) -> Result<(), ServeError> {
        let path = std::mem::replace(&mut self.path, DataPath::Worker);
        match (path, self.backend.vhost(), &mut queues.active[..]) {
            (DataPath::Vhost, Some(vhost), [rx, tx, ..]) => {
                vhost.stop(&queues.mem, [rx, tx])?;
                self.reset_progress(queues);
            }
            _ => self.receiver.put_back(&*self.backend),
        }
        Ok(())
    }
}

impl NetWorker {
    /// Forgets all progress that the queue positions do not record.
    fn reset_progress(&mut self, queues: &Queues) {
        if let Some(rx) = queues.active.first() {
            self.transmitter.throttle.woken();
            self.receiver
                .prepare(rx, queues.features & super::device::MERGEABLE != 0);
        }
    }

    /// Returns vhost-net and the interrupt eventfds of both queues, if it can be used now. It
    /// applies no rate limits, logs no dirty pages, and needs MSI-X vectors.
    fn usable_vhost<'a>(&'a self, queues: &'a Queues) -> Option<(&'a Vhost, [&'a EventFd; 2])> {
        let limited = self.receiver.throttle.is_limited() || self.transmitter.throttle.is_limited();
        let has_backlog = self.backend.backlog().is_some_and(|it| !it.is_settled());
        if limited || has_backlog || self.tracked.load(Ordering::SeqCst) {
            return None;
        }
        // vhost-net reads and writes the tap itself, and so would bypass the link's gate.
        let vhost = self.backend.vhost().filter(|_| !self.link.is_down())?;
        let [rx, tx, ..] = &queues.active[..] else {
            return None;
        };
        let direct = |queue: &ActiveQueue| queues.interrupt.direct(queue.index);
        Some((vhost, [direct(rx)?, direct(tx)?]))
    }

    /// Passes the pair to vhost-net if possible, and returns the resulting path.
    fn start_vhost(&self, queues: &Queues) -> DataPath {
        let (Some((vhost, calls)), [rx, tx, ..]) = (self.usable_vhost(queues), &queues.active[..])
        else {
            return DataPath::Worker;
        };
        let tap = self.backend.descriptor();
        let pair = [(rx, calls[0]), (tx, calls[1])];
        let started = std::time::Instant::now();
        match vhost.start(tap, &queues.mem, queues.features, pair) {
            Ok(()) => {
                let micros = started.elapsed().as_micros();
                self.counters.vhost_start_us.set(micros as u64);
                self.counters.left_to_kernel.count();
                DataPath::Vhost
            }
            Err(error) => {
                // A guest can provoke this error, so the message is rate-limited.
                self.counters.faults.report(&ServeError::from(error));
                DataPath::Fallback
            }
        }
    }

    /// Moves one batch of frames in each direction. Returns whether more may be waiting.
    fn move_frames(&mut self, queues: &mut Queues) -> Result<bool, BrokenQueue> {
        let [rx, tx, ..] = &mut queues.active[..] else {
            return Ok(false);
        };
        let (mem, backend) = (&*queues.mem, &*self.backend);
        let more_to_send = self.transmitter.turn(tx, mem, backend, &self.counters)?;
        if chain::wants_interrupt(&mut tx.queue, mem)? {
            queues.interrupt.signal_queue(tx.index);
        }
        let more_to_receive = self.receiver.turn(rx, mem, backend, &self.counters)?;
        if self.receiver.wants_interrupt(rx, mem)? {
            queues.interrupt.signal_queue(rx.index);
        }
        Ok(more_to_send || more_to_receive)
    }
}

#[cfg(test)]
impl NetWorker {
    pub(super) fn rung(&mut self) {
        self.receiver.rung();
    }

    pub(super) fn throttles(&mut self) -> [&mut Throttle; 2] {
        [&mut self.receiver.throttle, &mut self.transmitter.throttle]
    }
}
