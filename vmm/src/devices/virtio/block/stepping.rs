//! A disk whose worker takes its turns when a test says so, over a disk in memory.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use super::protocol::Protocol;
use super::request::Blk;
use super::worker::BlockWorker;
use crate::config::RateLimits;
use crate::devices::common::disk_limits::Limits;
use crate::devices::common::disk_metrics::BlockCounters;
use crate::devices::common::resize::Size;
use virtio_queue::QueueT;

use crate::devices::virtio::chain::BrokenQueue;
use crate::devices::virtio::device::{ActiveQueue, VirtioInterrupt};
use crate::devices::virtio::harness::{DriverRing, interrupt};
use crate::disk::Access;
use crate::disk::fake::{FakeDisk, Script};
use crate::memory::GuestMemory;
use crate::rate_limit::Clock;

/// Sectors of the disk.
pub(crate) const SECTORS: u64 = 64;
const BLK: Blk = Blk {
    serial: *b"serial-of-the-disk!!",
};

pub(crate) struct Stepped<P: Protocol = Blk> {
    worker: BlockWorker<P>,
    pub(crate) script: Arc<Mutex<Script>>,
    pub(crate) queues: Vec<ActiveQueue>,
    counters: Arc<BlockCounters>,
    clock: Arc<AtomicU64>,
    mem: Arc<GuestMemory>,
    interrupt: Arc<VirtioInterrupt>,
}

impl Stepped {
    /// With blocks of this size, and limits by a clock that stands still until [`Self::pass`].
    pub(crate) fn new(ring: &DriverRing, read_only: bool, block: u64, limits: &RateLimits) -> Self {
        let (_, script) = FakeDisk::new(SECTORS as usize * 512);
        Self::over(BLK, script, ring, read_only, block, limits)
    }

    /// What goes on where this one was, once its requests have ended: another worker over the same disk.
    pub(crate) fn heir(mut self, ring: &DriverRing) -> Self {
        self.finish();
        let limits = RateLimits::default();
        let mut heir = Self::over(BLK, self.script, ring, false, 512, &limits);
        for (to, from) in heir.queues.iter_mut().zip(&self.queues) {
            to.queue.set_next_avail(from.queue.next_avail());
            to.queue.set_next_used(from.queue.next_used());
        }
        heir
    }
}

impl<P: Protocol> Stepped<P> {
    pub(crate) fn over(
        protocol: P,
        script: Arc<Mutex<Script>>,
        ring: &DriverRing,
        read_only: bool,
        block: u64,
        limits: &RateLimits,
    ) -> Self {
        let disk = FakeDisk::over(&script);
        let counters = Arc::new(BlockCounters::new("test"));
        let access = if read_only {
            Access::ReadOnly
        } else {
            Access::ReadWrite
        };
        let clock = Arc::new(AtomicU64::new(0));
        let hand = Clock::Hand(clock.clone());
        let throttle = counters.throttle(limits, hand).unwrap();
        let limits = Limits {
            size: SECTORS * 512,
            access,
            block,
        };
        let mut worker = BlockWorker::new(
            Box::new(disk),
            limits,
            Size::new(limits.size).unwrap(),
            throttle,
            protocol,
            counters.clone(),
        );
        let queues = vec![ring.active(0)];
        worker.prepare(&queues);
        Self {
            worker,
            script,
            queues,
            counters,
            clock,
            mem: ring.mem.clone(),
            interrupt: interrupt(2),
        }
    }

    /// Another queue, served by the same worker.
    pub(crate) fn add(&mut self, ring: &DriverRing) {
        self.queues.push(ring.active(self.queues.len() as u16));
        self.worker.prepare(&self.queues);
    }

    pub(crate) fn script(&self, withhold: bool, short: bool) {
        let mut script = self.script.lock().unwrap();
        script.withhold = withhold;
        script.short = short.then_some(300);
    }

    pub(crate) fn turn(&mut self) -> Result<(), BrokenQueue> {
        self.worker
            .turn(&mut self.queues, &self.mem, &self.interrupt)
    }

    /// Time passes, and the timer rings if it is due.
    pub(crate) fn pass(&mut self, nanoseconds: u64) {
        self.clock.fetch_add(nanoseconds, Ordering::Relaxed);
        self.worker.throttle().ring();
    }

    /// As after a stop and a start of the device.
    pub(crate) fn restart(&mut self) {
        self.finish();
        self.worker.prepare(&self.queues);
    }

    pub(crate) fn finish(&mut self) {
        self.worker
            .drain(&mut self.queues, &self.mem, &self.interrupt);
    }

    pub(crate) fn in_flight(&self) -> u64 {
        self.counter("requests_in_flight")
    }

    pub(crate) fn is_untouched(&self) -> bool {
        self.script
            .lock()
            .unwrap()
            .data
            .iter()
            .all(|byte| *byte == 0)
    }

    pub(crate) fn counter(&self, name: &str) -> u64 {
        self.counters
            .list()
            .into_iter()
            .find(|(known, _)| *known == name)
            .unwrap()
            .1
            .get()
    }
}
