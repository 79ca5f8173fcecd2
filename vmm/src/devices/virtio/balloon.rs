//! Memory that the guest gives back (virtio 1.3 §5.5).
//!
//! ```text
//!   asked for less memory ─► driver ─► inflate queue: page numbers ─┐
//!   asked for more        ─► driver ─► deflate queue: page numbers  ├─► holes in the file that is the guest's RAM
//!   nobody asked             driver ─► reporting queue: free ranges ┘
//!   somebody looks        ─► driver ─► statistics queue: how its memory is used
//! ```
//! A hole reads as zeroes and becomes memory again where the guest writes, so nothing has to be done for pages that are taken
//! back. All that a guest can name is its own RAM; what else it names is counted and left alone.

mod worker;

#[cfg(test)]
pub mod stepping;
#[cfg(test)]
mod tests;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use serde::{Deserialize, Serialize};
use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

use self::worker::BalloonWorker;
use super::device::{
    ActivateError, Activation, ActiveQueue, DeviceKind, VirtioDevice, feature, read_config_bytes,
};
use super::event_loop;
use super::worker::Worker;
use crate::devices::common::fault::FaultLog;
use crate::memory::holds::Holds;
use crate::metrics::Counter;
use crate::save::part::{Part, Persist, RestorePartError, SavePartError};
use crate::seccomp::ThreadKind;

/// `VIRTIO_BALLOON_F_STATS_VQ` and so on (§5.5.3).
const F_STATISTICS: u64 = 1 << 1;
const F_DEFLATE_ON_OOM: u64 = 1 << 2;
const F_REPORTING: u64 = 1 << 5;
/// Inflate, deflate, statistics, reporting. Linux wants at least 32 for the last.
const QUEUE_SIZES: [u16; 4] = [128; 4];
/// Balloons know no other page (§5.5.6).
const PAGE_BYTES: u64 = 4096;
/// Of the configuration: pages wanted, pages that there are (§5.5.4).
const CONFIG_BYTES: usize = 8;
const ACTUAL: u64 = 4;

/// What the device counts, and what the guest says of its memory.
#[derive(Debug)]
struct BalloonCounters {
    inflated: Counter,
    deflated: Counter,
    reported: Counter,
    outside: Counter,
    host_errors: Counter,
    size: Counter,
    statistics: [Counter; STATISTICS.len()],
    faults: FaultLog,
}

/// By their tags (§5.5.6.4).
const STATISTICS: [&str; 8] = [
    "guest_swapped_in_bytes_total",
    "guest_swapped_out_bytes_total",
    "guest_major_faults_total",
    "guest_minor_faults_total",
    "guest_free_bytes",
    "guest_memory_bytes",
    "guest_available_bytes",
    "guest_caches_bytes",
];

impl BalloonCounters {
    fn new() -> Self {
        Self {
            inflated: Counter::default(),
            deflated: Counter::default(),
            reported: Counter::default(),
            outside: Counter::default(),
            host_errors: Counter::default(),
            size: Counter::default(),
            statistics: std::array::from_fn(|_| Counter::default()),
            faults: FaultLog::new("balloon"),
        }
    }

    fn list(&self) -> Vec<(&'static str, Counter)> {
        let mut list = vec![
            ("inflated_bytes_total", self.inflated.clone()),
            ("deflated_bytes_total", self.deflated.clone()),
            ("reported_bytes_total", self.reported.clone()),
            ("outside_pages_total", self.outside.clone()),
            ("host_errors_total", self.host_errors.clone()),
            ("size_bytes", self.size.clone()),
            ("guest_errors_total", self.faults.total().clone()),
        ];
        list.extend(STATISTICS.into_iter().zip(self.statistics.iter().cloned()));
        list
    }
}

/// What is wanted of the guest.
#[derive(Debug)]
struct Wanted {
    pages: AtomicU32,
    /// The driver has yet to be told.
    is_new: AtomicBool,
    /// Somebody wants to know how the guest uses its memory.
    statistics: AtomicBool,
    bell: EventFd,
}

/// The way to ask a guest for memory. Clones are the same way.
#[derive(Debug, Clone)]
pub struct BalloonHandle(Arc<Wanted>);

impl BalloonHandle {
    fn ring(&self) {
        // A counter at its maximum has rung.
        let _ = self.0.bell.write(1);
    }

    /// Asks the guest to give back all but so much of this memory. A driver that comes later hears it too.
    pub fn leave(&self, bytes: u64, memory_bytes: u64) {
        let pages = memory_bytes.saturating_sub(bytes) / PAGE_BYTES;
        let pages = u32::try_from(pages).unwrap_or(u32::MAX);
        self.0.pages.store(pages, Ordering::SeqCst);
        self.0.is_new.store(true, Ordering::SeqCst);
        self.ring();
    }

    /// Asks the guest how it uses its memory; the counters say it when it has answered.
    pub fn refresh_statistics(&self) {
        self.0.statistics.store(true, Ordering::SeqCst);
        self.ring();
    }
}

/// The device.
#[derive(Debug)]
pub struct Balloon {
    wanted: BalloonHandle,
    actual: [u8; 4],
    /// What it was when the driver was stopped.
    stopped_at: [u8; 4],
    worker: Worker,
    counters: Arc<BalloonCounters>,
}

impl Balloon {
    /// An idle, empty balloon, and the way to ask for memory.
    ///
    /// # Errors
    /// No eventfd or no thread.
    pub fn new(holds: &Holds) -> io::Result<(Self, BalloonHandle)> {
        let wanted = BalloonHandle(Arc::new(Wanted {
            pages: AtomicU32::new(0),
            is_new: AtomicBool::new(false),
            statistics: AtomicBool::new(false),
            bell: EventFd::new(EFD_NONBLOCK)?,
        }));
        let counters = Arc::new(BalloonCounters::new());
        let worker = BalloonWorker::new(wanted.clone(), Arc::clone(&counters), holds);
        let balloon = Self {
            wanted: wanted.clone(),
            actual: [0; 4],
            stopped_at: [0; 4],
            worker: event_loop::spawn(ThreadKind::Worker, "balloon", worker)?,
            counters,
        };
        Ok((balloon, wanted))
    }
}

/// What is saved of [`Balloon`]. The pages in it are holes in memory.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BalloonState {
    wanted_pages: u32,
    actual_pages: u32,
}

impl Persist for Balloon {
    type State = BalloonState;

    fn save(&mut self) -> Result<BalloonState, SavePartError> {
        // The driver that was stopped goes on.
        self.config_write(ACTUAL, &self.stopped_at.clone());
        Ok(BalloonState {
            wanted_pages: self.wanted.0.pages.load(Ordering::SeqCst),
            actual_pages: u32::from_le_bytes(self.stopped_at),
        })
    }

    fn restore(&mut self, state: BalloonState) -> Result<(), RestorePartError> {
        self.wanted
            .0
            .pages
            .store(state.wanted_pages, Ordering::SeqCst);
        self.config_write(ACTUAL, &state.actual_pages.to_le_bytes());
        Ok(())
    }
}

impl VirtioDevice for Balloon {
    fn kind(&self) -> DeviceKind {
        DeviceKind::Balloon
    }

    fn features(&self) -> u64 {
        feature::COMMON | F_STATISTICS | F_DEFLATE_ON_OOM | F_REPORTING
    }

    fn queue_sizes(&self) -> &[u16] {
        &QUEUE_SIZES
    }

    fn config_read(&self, offset: u64, data: &mut [u8]) {
        let mut config = [0; CONFIG_BYTES];
        let (wanted, actual) = config.split_at_mut(4);
        wanted.copy_from_slice(&self.wanted.0.pages.load(Ordering::SeqCst).to_le_bytes());
        actual.copy_from_slice(&self.actual);
        read_config_bytes(&config, offset, data);
    }

    fn config_write(&mut self, offset: u64, data: &[u8]) {
        for (at, byte) in (offset..).zip(data) {
            let place = at
                .checked_sub(ACTUAL)
                .and_then(|at| usize::try_from(at).ok());
            if let Some(place) = place.and_then(|at| self.actual.get_mut(at)) {
                *place = *byte;
            }
        }
        let pages = u32::from_le_bytes(self.actual);
        self.counters.size.set(u64::from(pages) * PAGE_BYTES);
    }

    fn activate(&mut self, activation: Activation) -> Result<(), ActivateError> {
        let has = |index| activation.queues.iter().any(|queue| queue.index == index);
        if let Some(index) = [0, 1].into_iter().find(|index| !has(*index)) {
            return Err(ActivateError::QueueMissing { index });
        }
        self.worker.start(activation)
    }

    fn stop(&mut self) -> Vec<ActiveQueue> {
        let queues = self.worker.stop();
        // A driver that begins anew begins with an empty balloon.
        self.stopped_at = std::mem::take(&mut self.actual);
        self.counters.size.set(0);
        queues
    }

    fn part(&mut self) -> Option<&mut dyn Part> {
        Some(self)
    }

    fn counters(&self) -> Vec<(&'static str, Counter)> {
        self.counters.list()
    }
}
