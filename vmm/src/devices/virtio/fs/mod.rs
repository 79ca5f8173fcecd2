//! A folder of the host that the guest mounts as a file system (virtio 1.3 §5.11, virtiofs).
//!
//! ```text
//!   guest ── queues, memory ──────────────────► virtiofsd ── files
//!     ▲                                          ▲    │
//!     └── interrupts ── this process ── where ───┘    │
//!                              ▲────── rings ─────────┘
//! ```
//! What a guest asks for never comes through this process: virtiofsd, one process for each folder, reads the queues itself, and sees nothing of the host
//! but that folder. [`backend`] is the conversation with it, [`worker`] who has it, and
//! [`refusal`] what comes of the guest's requests when virtiofsd dies.
//!
//! **It reaches guest memory by a mapping of its own**, and so does not wait for pages of a machine that goes on from a file: it is told of the
//! queues only once all of memory is there. What it writes it marks in a log, which is read when the queues come back ([`crate::dirty`]).

pub mod backend;
mod refusal;
mod worker;

#[cfg(test)]
pub(crate) mod fake;
#[cfg(test)]
mod tests;

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde::{Deserialize, Serialize};

use self::backend::{Backend, Introduction};
use self::worker::FsWorker;
use super::device::{
    ActivateError, Activation, ActiveQueue, DeviceKind, VirtioDevice, feature, read_config_bytes,
};
use super::event_loop;
use super::worker::Worker;
use crate::alarm::Alarm;
use crate::devices::common::fault::FaultLog;
use crate::memory::GuestMemory;
use crate::metrics::Counter;
use crate::save::bytes;
use crate::save::loading::Arrival;
use crate::save::part::{Part, Persist, RestorePartError, SavePartError};
use crate::seccomp::ThreadKind;

/// The longest name of a file system, bytes (virtio 1.3 §5.11.4).
pub const TAG_MAX: usize = 36;
/// For what cannot wait, and for the rest.
const QUEUE_SIZES: [u16; 2] = [128, 1024];
/// virtiofsd has one for the rest.
const REQUEST_QUEUES: u32 = 1;

/// What a device shares with its machine.
#[derive(Clone)]
pub struct FsHost {
    /// Its memory.
    pub memory: Arc<GuestMemory>,
    /// Whether that is all there.
    pub arrival: Arrival,
    /// Rings when a folder's process has failed.
    pub alarm: Alarm,
}

/// What the device counts. What the guest asks for, nobody here sees.
#[derive(Debug)]
struct FsCounters {
    interrupts: Counter,
    faults: FaultLog,
}

/// The device.
pub struct Fs {
    config: [u8; TAG_MAX + 4],
    backend: Arc<Backend>,
    introduction: Introduction,
    worker: Worker,
    /// It is to give its queues back.
    stopping: Arc<AtomicBool>,
    /// All that is written to guest memory has to be marked there.
    tracked: Arc<AtomicBool>,
    /// The queues come back only to go out again at once.
    is_restarted: bool,
    counters: Arc<FsCounters>,
}

impl Fs {
    /// An idle device that guests know by `tag`, of at most [`TAG_MAX`] bytes; virtiofsd is at the other end of the stream socket.
    ///
    /// # Errors
    /// It is not, or the host has no thread.
    pub fn new(
        tag: &str,
        socket: OwnedFd,
        introduction: Introduction,
        host: FsHost,
    ) -> io::Result<Self> {
        let backend = Backend::new(socket, &host.memory, introduction);
        let backend = Arc::new(backend.map_err(io::Error::other)?);
        let mut config = [0; TAG_MAX + 4];
        let length = tag.len().min(TAG_MAX);
        config[..length].copy_from_slice(&tag.as_bytes()[..length]);
        config[TAG_MAX..].copy_from_slice(&REQUEST_QUEUES.to_le_bytes());
        let (stopping, tracked) = <(Arc<AtomicBool>, Arc<AtomicBool>)>::default();
        let counters = Arc::new(FsCounters {
            interrupts: Counter::default(),
            faults: FaultLog::new(format!("folder {tag}")),
        });
        let worker = FsWorker::new(
            tag,
            (Arc::clone(&backend), host),
            (Arc::clone(&stopping), Arc::clone(&tracked)),
            Arc::clone(&counters),
        )?;
        Ok(Self {
            config,
            backend,
            introduction,
            worker: event_loop::spawn(ThreadKind::Fs, &format!("fs-{tag}"), worker)?,
            stopping,
            tracked,
            is_restarted: false,
            counters,
        })
    }
}

/// What is saved of [`Fs`].
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FsState {
    /// By which path virtiofsd finds each file again that the guest knows. Absent once its process had failed.
    #[serde(default, with = "bytes", skip_serializing_if = "Option::is_none")]
    files: Option<Vec<u8>>,
}

impl Persist for Fs {
    type State = FsState;

    fn save(&mut self) -> Result<FsState, SavePartError> {
        if std::mem::take(&mut self.is_restarted) {
            return Ok(FsState::default());
        }
        let files = self.backend.files().map_err(io::Error::other);
        Ok(FsState {
            files: files.map_err(SavePartError::Outside)?,
        })
    }

    fn restore(&mut self, state: FsState) -> Result<(), RestorePartError> {
        // Its process has not changed when only ours has.
        if let (Some(files), Introduction::Now) = (&state.files, self.introduction) {
            let known = self.backend.know(files).map_err(io::Error::other);
            known.map_err(RestorePartError::Outside)?;
        }
        Ok(())
    }
}

impl VirtioDevice for Fs {
    fn kind(&self) -> DeviceKind {
        DeviceKind::Fs
    }

    fn features(&self) -> u64 {
        feature::COMMON
    }

    fn queue_sizes(&self) -> &[u16] {
        &QUEUE_SIZES
    }

    fn config_read(&self, offset: u64, data: &mut [u8]) {
        read_config_bytes(&self.config, offset, data);
    }

    fn track(&mut self, tracked: bool) -> bool {
        self.tracked.store(tracked, Ordering::SeqCst);
        // One that stands is not: what is saved of it next is needed.
        self.is_restarted = self.worker.is_running();
        true
    }

    fn activate(&mut self, activation: Activation) -> Result<(), ActivateError> {
        self.stopping.store(false, Ordering::SeqCst);
        self.worker.start(activation)
    }

    fn stop(&mut self) -> Vec<ActiveQueue> {
        self.stopping.store(true, Ordering::SeqCst);
        self.worker.stop()
    }

    fn part(&mut self) -> Option<&mut dyn Part> {
        Some(self)
    }

    fn counters(&self) -> Vec<(&'static str, Counter)> {
        vec![
            ("interrupts_total", self.counters.interrupts.clone()),
            ("guest_errors_total", self.counters.faults.total().clone()),
        ]
    }
}
