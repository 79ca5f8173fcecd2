//! What a virtio device is to its transport.
//!
//! A device knows its features, its configuration bytes and what to do with its queues. It knows nothing of PCI. Its life
//! (virtio 1.3 §2.1, §3.1):
//!
//! ```text
//!            activate(queues)                    stop() ─► queues
//!   idle ─────────────────────────► active ──────────────────────────► idle
//!    ▲   driver said DRIVER_OK         │    driver reset it, or the        │
//!    │                                 │    machine is saved               │
//!    └─────────────────────────────────┼───────────────────────────────────┘
//!                                      │ a queue makes no sense
//!                                      ▼
//!                       that queue stands still; the driver sees DEVICE_NEEDS_RESET
//! ```
//!
//! A device's threads exist from its construction, before any system call filter is in place, and idle while it does;
//! activation hands them queues, stopping takes the queues back when nothing is in flight any more. The queues that come
//! back say exactly how far they were processed, so a save is `stop`, take the state, and a restore is `activate` with
//! queues made from it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU16, Ordering};

use serde::{Deserialize, Serialize};
use virtio_queue::Queue;
use vmm_sys_util::eventfd::EventFd;

use crate::devices::common::health::Health;
use crate::memory::GuestMemory;
use crate::metrics::Counter;
use crate::pci::intx::IntxLine;
use crate::pci::msix::MsixVectors;
use crate::save::part::{Part, RestorePartError};

/// Feature bits every device may have (virtio 1.3 §6).
pub mod feature {
    /// Chains may continue in a table outside the ring.
    pub const RING_INDIRECT_DESC: u64 = 1 << 28;
    /// Both sides say from which index on they want to be notified.
    pub const RING_EVENT_IDX: u64 = 1 << 29;
    /// Not a legacy device; we are nothing else.
    pub const VERSION_1: u64 = 1 << 32;

    /// What every device of ours offers.
    pub const COMMON: u64 = RING_INDIRECT_DESC | RING_EVENT_IDX | VERSION_1;
}

/// Which device it is, and how PCI classifies it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeviceKind {
    /// Network card.
    Net,
    /// Block device.
    Block,
    /// SCSI host.
    Scsi,
    /// Entropy source.
    Rng,
    /// Keyboard or pointer.
    Input,
    /// Named ports.
    Console,
    /// Memory that the guest gives back.
    Balloon,
    /// Memory that comes and goes.
    Memory,
    /// Connections to the host.
    Vsock,
    /// Graphics card.
    Gpu,
    /// File system.
    Fs,
}

impl DeviceKind {
    /// The queue in which FreeBSD's driver waits for a reply before it sets `DRIVER_OK`. The
    /// specification forbids that, but QEMU replies, and the guest would spin forever.
    pub(super) fn early_queue(self) -> Option<usize> {
        match self {
            Self::Console => Some(3),
            Self::Gpu => Some(0),
            _ => None,
        }
    }

    /// Device ID (virtio 1.3 §5).
    pub fn id(self) -> u16 {
        match self {
            Self::Net => 1,
            Self::Block => 2,
            Self::Scsi => 8,
            Self::Rng => 4,
            Self::Input => 18,
            Self::Console => 3,
            Self::Balloon => 5,
            Self::Memory => 24,
            Self::Vsock => 19,
            Self::Gpu => 16,
            Self::Fs => 26,
        }
    }

    /// PCI class code, as `0xCCSSPP`.
    pub fn pci_class(self) -> u32 {
        match self {
            Self::Net => 0x02_00_00,
            Self::Scsi => 0x01_00_00,
            Self::Block | Self::Fs => 0x01_80_00,
            Self::Rng | Self::Balloon | Self::Memory => 0x00_ff_00,
            Self::Input => 0x09_80_00,
            Self::Console => 0x07_80_00,
            Self::Vsock => 0x02_80_00,
            // Other than VGA.
            Self::Gpu => 0x03_80_00,
        }
    }
}

/// A queue the driver has enabled.
#[derive(Debug)]
pub struct ActiveQueue {
    /// Which of the device's queues.
    pub index: u16,
    /// Where its rings are and how far they are processed. Checked: the rings are in guest memory.
    pub queue: Queue,
    /// Signalled when the driver notifies the queue.
    pub kick: Arc<EventFd>,
}

/// What a device gets when the driver has finished setting it up.
#[derive(Debug)]
pub struct Activation {
    /// Guest memory.
    pub mem: Arc<GuestMemory>,
    /// Features the driver accepted: a subset of the device's, VERSION_1 included.
    pub features: u64,
    /// The enabled queues, by ascending index.
    pub queues: Vec<ActiveQueue>,
    /// The way to interrupt the driver.
    pub interrupt: Arc<VirtioInterrupt>,
}

/// The driver asked for something the device cannot do; it is told to reset the device.
#[derive(Debug, thiserror::Error)]
pub enum ActivateError {
    /// A queue the device cannot work without was not enabled.
    #[error("required queue {index} was not enabled")]
    QueueMissing {
        /// The queue.
        index: u16,
    },
    /// The backend refused.
    #[error("could not set up the backend")]
    Backend(#[source] std::io::Error),
    /// A worker thread has ended.
    #[error("a device worker thread has exited")]
    WorkerGone,
}

/// One virtio device.
pub trait VirtioDevice: Send {
    /// Which device it is.
    fn kind(&self) -> DeviceKind;

    /// Features on offer. Does not change.
    fn features(&self) -> u64;

    /// The largest size of each queue; their number is the number of queues. Does not change.
    fn queue_sizes(&self) -> &[u16];

    /// Device-specific configuration: fills what exists, leaves the rest as it is (zeroes).
    fn config_read(&self, offset: u64, data: &mut [u8]);

    /// A write to device-specific configuration; most have no writable field.
    fn config_write(&mut self, _offset: u64, _data: &[u8]) {}

    /// Whether somebody else than its own threads may interrupt the driver, by [`VirtioInterrupt::direct`].
    fn interrupts_directly(&self) -> bool {
        false
    }

    /// From now on all that is written to guest memory for it has to be marked there, or does not have to any more. True if it heeds that
    /// only once it has been stopped and started.
    fn track(&mut self, _tracked: bool) -> bool {
        false
    }

    /// Updates the link status in a NIC's configuration. Returns whether it has changed.
    fn follow_link(&mut self) -> bool {
        false
    }

    /// Starts processing. Called only while idle.
    fn activate(&mut self, activation: Activation) -> Result<(), ActivateError>;

    /// Tells its threads to stop, without waiting for them. [`Self::stop`] follows.
    fn begin_stop(&mut self) {}

    /// Stops processing, waits for what is in flight, and gives the queues back. Returns nothing while idle.
    fn stop(&mut self) -> Vec<ActiveQueue>;

    /// How it is saved beside its queues: asked to save after [`Self::stop`], to restore before [`Self::activate`]; its transport
    /// lets it go on. One that cannot be keeps its machine from being saved.
    fn part(&mut self) -> Option<&mut dyn Part> {
        None
    }

    /// What the device counts, for [`crate::metrics::Registry`].
    fn counters(&self) -> Vec<(&'static str, Counter)>;
}

/// The driver has no vector for this event (virtio 1.3 §4.1.5.1.2).
pub const NO_VECTOR: u16 = 0xffff;

const ISR_QUEUE: u8 = 1;
const ISR_CONFIG: u8 = 2;

/// What is saved of [`VirtioInterrupt`].
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct InterruptState {
    queue_vectors: Vec<u16>,
    config_vector: u16,
    isr: u8,
    needs_reset: bool,
    generation: u8,
}

/// How a device's threads interrupt the driver; shared with the transport, where the driver says by which vector.
#[derive(Debug)]
pub struct VirtioInterrupt {
    vectors: Arc<MsixVectors>,
    intx: Arc<IntxLine>,
    queue_vectors: Vec<AtomicU16>,
    config_vector: AtomicU16,
    isr: AtomicU8,
    needs_reset: AtomicBool,
    generation: AtomicU8,
    pub(super) health: Health,
}

impl VirtioInterrupt {
    /// For a device with `queues` queues; no vector is assigned.
    pub fn new(vectors: Arc<MsixVectors>, queues: usize) -> Self {
        Self {
            vectors,
            intx: Arc::default(),
            queue_vectors: (0..queues).map(|_| AtomicU16::new(NO_VECTOR)).collect(),
            config_vector: AtomicU16::new(NO_VECTOR),
            isr: AtomicU8::new(0),
            needs_reset: AtomicBool::new(false),
            generation: AtomicU8::new(0),
            health: Health::default(),
        }
    }

    /// There are new entries in the used ring of queue `index`.
    pub fn signal_queue(&self, index: u16) {
        self.isr.fetch_or(ISR_QUEUE, Ordering::Relaxed);
        self.update_intx();
        let vector = self
            .queue_vectors
            .get(usize::from(index))
            .map_or(NO_VECTOR, |v| v.load(Ordering::Relaxed));
        self.vectors.signal(vector);
    }

    /// What interrupts the driver for queue `index` when it is written to; none if the driver does not want that. Of a device that
    /// [says so](VirtioDevice::interrupts_directly).
    pub fn direct(&self, index: u16) -> Option<&EventFd> {
        let vector = self.queue_vector(index)?.load(Ordering::Relaxed);
        self.vectors.eventfds().nth(usize::from(vector))
    }

    /// Records a change of the configuration without notifying the driver.
    pub(super) fn next_generation(&self) {
        self.generation.fetch_add(1, Ordering::Relaxed);
    }

    /// The device's configuration has changed.
    pub fn signal_config(&self) {
        self.next_generation();
        self.isr.fetch_or(ISR_CONFIG, Ordering::Relaxed);
        self.update_intx();
        self.vectors
            .signal(self.config_vector.load(Ordering::Relaxed));
    }

    /// Stops the device until the driver resets it (virtio 1.3 §2.1.2). The control socket reports
    /// the cause.
    pub fn fail(&self, cause: &dyn std::fmt::Display) {
        self.health.stop(cause);
        if !self.needs_reset.swap(true, Ordering::Relaxed) {
            self.signal_config();
        }
    }

    /// Whether [`Self::fail`] was called since the last reset.
    pub fn has_failed(&self) -> bool {
        self.needs_reset.load(Ordering::Relaxed)
    }

    /// Changes with every change of the configuration.
    pub(super) fn generation(&self) -> u8 {
        self.generation.load(Ordering::Relaxed)
    }

    /// Reads the ISR status, which clears it.
    pub(super) fn take_isr(&self) -> u8 {
        let isr = self.isr.swap(0, Ordering::Relaxed);
        self.update_intx();
        isr
    }

    pub(super) fn intx(&self) -> Arc<IntxLine> {
        Arc::clone(&self.intx)
    }

    /// The pin is asserted while the ISR status is not zero (virtio 1.3 §4.1.4.5.1).
    fn update_intx(&self) {
        self.intx.update(|| self.isr.load(Ordering::Relaxed) != 0);
    }

    pub(super) fn config_vector(&self) -> &AtomicU16 {
        &self.config_vector
    }

    pub(super) fn queue_vector(&self, index: u16) -> Option<&AtomicU16> {
        self.queue_vectors.get(usize::from(index))
    }

    pub(super) fn state(&self) -> InterruptState {
        let load = |vector: &AtomicU16| vector.load(Ordering::Relaxed);
        InterruptState {
            queue_vectors: self.queue_vectors.iter().map(load).collect(),
            config_vector: load(&self.config_vector),
            isr: self.isr.load(Ordering::Relaxed),
            needs_reset: self.has_failed(),
            generation: self.generation(),
        }
    }

    pub(super) fn restore(&self, state: &InterruptState) -> Result<(), RestorePartError> {
        if state.queue_vectors.len() != self.queue_vectors.len() {
            return Err(RestorePartError::Sense("the queue count differs"));
        }
        for (vector, was) in self.queue_vectors.iter().zip(&state.queue_vectors) {
            vector.store(*was, Ordering::Relaxed);
        }
        self.config_vector
            .store(state.config_vector, Ordering::Relaxed);
        self.isr.store(state.isr, Ordering::Relaxed);
        self.update_intx();
        self.needs_reset.store(state.needs_reset, Ordering::Relaxed);
        self.health.restore(state.needs_reset);
        self.generation.store(state.generation, Ordering::Relaxed);
        Ok(())
    }

    /// Tells once more what may not have arrived: that these queues were used; and that the configuration may have changed, as it
    /// has if a volume grew while its machine was saved.
    pub(super) fn repeat(&self, queues: &[u16]) {
        // A level-triggered interrupt is never lost. An extra one would stay asserted on a device
        // that the firmware has activated and the guest has no driver for.
        if self.intx.is_in_use() {
            return;
        }
        queues.iter().for_each(|index| self.signal_queue(*index));
        self.signal_config();
    }

    pub(super) fn reset(&self) {
        self.config_vector.store(NO_VECTOR, Ordering::Relaxed);
        for vector in &self.queue_vectors {
            vector.store(NO_VECTOR, Ordering::Relaxed);
        }
        self.isr.store(0, Ordering::Relaxed);
        self.update_intx();
        self.needs_reset.store(false, Ordering::Relaxed);
        self.health.reset();
    }
}

/// Reads device-specific configuration out of a structure's bytes.
pub fn read_config_bytes(config: &[u8], offset: u64, data: &mut [u8]) {
    let Some(rest) = usize::try_from(offset)
        .ok()
        .and_then(|offset| config.get(offset..))
    else {
        return;
    };
    let len = rest.len().min(data.len());
    data[..len].copy_from_slice(&rest[..len]);
}
