//! Memory that comes and goes while the guest runs (virtio 1.3 §5.15).
//!
//! ```text
//!   somebody wants other memory ─► requested size ─► interrupt ─► driver
//!      driver ─► queue: plug, unplug, state of blocks ─► blocks ─┬─► memory slots: what the guest's processors reach
//!                                                                └─► holes in the file: what is not plugged is the host's
//! ```
//! The device decides how much there may be, the driver which blocks. A block is the guest's only between plug and unplug: what
//! lies in no plugged part of the range is no memory to its processors. What another device of the guest is made to write to a
//! block that is not plugged lands in the file, counts against the machine's own limit on the host, and is gone when the block is
//! plugged and unplugged; it is never anybody else's.

pub mod blocks;
mod worker;

#[cfg(test)]
pub mod stepping;
#[cfg(test)]
mod tests;

use std::fmt;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use serde::{Deserialize, Serialize};
use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

use self::blocks::Blocks;
use self::worker::MemWorker;
use super::device::{
    ActivateError, Activation, ActiveQueue, DeviceKind, VirtioDevice, feature, read_config_bytes,
};
use super::event_loop;
use super::worker::Worker;
use crate::devices::common::fault::FaultLog;
use crate::machine::RamRange;
use crate::metrics::Counter;
use crate::save::part::{Part, Persist, RestorePartError, SavePartError};
use crate::seccomp::ThreadKind;

/// What comes and goes at once: a huge page.
pub const BLOCK_BYTES: u64 = 2 << 20;

/// `VIRTIO_MEM_F_ACPI_PXM`, `VIRTIO_MEM_F_UNPLUGGED_INACCESSIBLE` (§5.15.3).
/// An old driver that does not know of the second may read what is not plugged (§5.15.6.2), and finds ones there.
const F_NODE: u64 = 1;
const F_UNPLUGGED_INACCESSIBLE: u64 = 1 << 1;
const QUEUE_SIZES: [u16; 1] = [64];
/// The ACPI proximity domain that it belongs to, if there are any: the first.
const NODE: u16 = 0;

/// What the device counts.
#[derive(Debug)]
struct MemCounters {
    plugged: Counter,
    requested: Counter,
    refused: Counter,
    host_errors: Counter,
    faults: FaultLog,
}

impl MemCounters {
    fn new() -> Self {
        Self {
            plugged: Counter::default(),
            requested: Counter::default(),
            refused: Counter::default(),
            host_errors: Counter::default(),
            faults: FaultLog::new("memory"),
        }
    }

    fn list(&self) -> Vec<(&'static str, Counter)> {
        vec![
            ("plugged_bytes", self.plugged.clone()),
            ("requested_bytes", self.requested.clone()),
            ("refused_requests_total", self.refused.clone()),
            ("host_errors_total", self.host_errors.clone()),
            ("guest_errors_total", self.faults.total().clone()),
        ]
    }
}

/// What is wanted of the guest, and what it has.
struct Wanted {
    range: RamRange,
    requested: AtomicU64,
    plugged: AtomicU64,
    /// The driver has yet to be told.
    is_new: AtomicBool,
    bell: EventFd,
    counters: MemCounters,
    /// The guest has more or less than before.
    told: Box<dyn Fn() + Send + Sync>,
}

impl fmt::Debug for Wanted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Wanted")
            .field("range", &self.range)
            .field("requested", &self.requested)
            .field("plugged", &self.plugged)
            .finish_non_exhaustive()
    }
}

/// The way to give a guest memory, and to ask for it back. Clones are the same way.
#[derive(Debug, Clone)]
pub struct MemHandle(Arc<Wanted>);

impl MemHandle {
    /// For this range; `told` is called whenever the guest has more or less of it than before.
    ///
    /// # Errors
    /// No eventfd.
    pub fn new(range: RamRange, told: Box<dyn Fn() + Send + Sync>) -> io::Result<Self> {
        Ok(Self(Arc::new(Wanted {
            range,
            requested: AtomicU64::new(0),
            plugged: AtomicU64::new(0),
            is_new: AtomicBool::new(false),
            bell: EventFd::new(EFD_NONBLOCK)?,
            counters: MemCounters::new(),
            told,
        })))
    }

    /// How much of the range the guest shall have, rounded up to whole blocks. A driver that comes later hears it too.
    pub fn request(&self, bytes: u64) {
        let bytes = bytes.min(self.0.range.size).next_multiple_of(BLOCK_BYTES);
        self.0.requested.store(bytes, Ordering::SeqCst);
        self.0.counters.requested.set(bytes);
        self.0.is_new.store(true, Ordering::SeqCst);
        // A counter at its maximum has rung.
        let _ = self.0.bell.write(1);
    }

    /// How much it shall have.
    pub fn requested(&self) -> u64 {
        self.0.requested.load(Ordering::SeqCst)
    }

    /// How much it has.
    pub fn plugged(&self) -> u64 {
        self.0.plugged.load(Ordering::SeqCst)
    }

    fn set_plugged(&self, bytes: u64) {
        if self.0.plugged.swap(bytes, Ordering::SeqCst) != bytes {
            self.0.counters.plugged.set(bytes);
            (self.0.told)();
        }
    }
}

/// The device.
pub struct Mem {
    handle: MemHandle,
    /// The worker has them but while it stands.
    blocks: Arc<Mutex<Blocks>>,
    worker: Worker,
    node: bool,
}

impl Mem {
    /// A device with nothing plugged; `node` says whether the guest is told of NUMA nodes.
    ///
    /// # Errors
    /// No thread.
    pub fn new(handle: MemHandle, blocks: Blocks, node: bool) -> io::Result<Self> {
        let blocks = Arc::new(Mutex::new(blocks));
        let worker = MemWorker::new(handle.clone(), Arc::clone(&blocks));
        let worker = event_loop::spawn(ThreadKind::MemoryWorker, "memory", worker)?;
        Ok(Self {
            handle,
            blocks,
            worker,
            node,
        })
    }
}

/// What is saved of [`Mem`]. What is in the blocks is memory.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemState {
    requested: u64,
    /// A bit for each block.
    plugged: Vec<u64>,
}

impl Persist for Mem {
    type State = MemState;

    fn save(&mut self) -> Result<MemState, SavePartError> {
        let blocks = self.blocks.lock().unwrap_or_else(PoisonError::into_inner);
        Ok(MemState {
            requested: self.handle.requested(),
            plugged: blocks.bits().to_vec(),
        })
    }

    fn restore(&mut self, state: MemState) -> Result<(), RestorePartError> {
        let mut blocks = self.blocks.lock().unwrap_or_else(PoisonError::into_inner);
        let plugged = blocks.set_bits(&state.plugged);
        plugged.map_err(RestorePartError::Outside)?;
        self.handle.request(state.requested);
        self.handle.set_plugged(blocks.plugged());
        Ok(())
    }
}

/// §5.15.4.
fn config(handle: &MemHandle) -> [u8; 56] {
    let range = handle.0.range;
    let numbers = [
        BLOCK_BYTES,
        u64::from(NODE),
        range.start,
        range.size,
        // All of it can be used at any time.
        range.size,
        handle.plugged(),
        handle.requested(),
    ];
    let mut config = [0; 56];
    for (to, number) in config.as_chunks_mut().0.iter_mut().zip(numbers) {
        *to = number.to_le_bytes();
    }
    config
}

impl VirtioDevice for Mem {
    fn kind(&self) -> DeviceKind {
        DeviceKind::Memory
    }

    fn features(&self) -> u64 {
        let node = if self.node { F_NODE } else { 0 };
        feature::COMMON | F_UNPLUGGED_INACCESSIBLE | node
    }

    fn queue_sizes(&self) -> &[u16] {
        &QUEUE_SIZES
    }

    fn config_read(&self, offset: u64, data: &mut [u8]) {
        read_config_bytes(&config(&self.handle), offset, data);
    }

    fn activate(&mut self, activation: Activation) -> Result<(), ActivateError> {
        if activation.queues.is_empty() {
            return Err(ActivateError::QueueMissing { index: 0 });
        }
        self.worker.start(activation)
    }

    fn stop(&mut self) -> Vec<ActiveQueue> {
        // What is plugged stays so (§5.15.6.1): the next driver asks, and unplugs it if it does not know what is in it.
        self.worker.stop()
    }

    fn part(&mut self) -> Option<&mut dyn Part> {
        Some(self)
    }

    fn counters(&self) -> Vec<(&'static str, Counter)> {
        self.handle.0.counters.list()
    }
}
