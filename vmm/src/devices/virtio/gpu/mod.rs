//! A graphics card without 3D (virtio 1.3 §5.7). Firmware and stock systems drive it, and a viewer can ask its guest for another size.
//!
//! ```text
//!   driver ─ control queue ─► worker.rs ─► card.rs     which memory is a picture, which picture is shown, what of it has changed
//!          ─ cursor queue  ─►                 ▲
//!                          who looks (vnc) ───┘        reads the picture where the guest has it
//! ```
//! The specification's device copies each picture to the host when it is told of a change. Here nothing is copied until somebody looks, and the card has no
//! memory of its own; so what is seen may be newer than the last change that was told.

mod card;
#[cfg(test)]
pub mod stepping;
#[cfg(test)]
mod tests;
mod worker;

use std::io;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use self::card::{Card, Told};
use self::worker::GpuWorker;
use super::device::{
    ActivateError, Activation, ActiveQueue, DeviceKind, VirtioDevice, feature, read_config_bytes,
};
use super::event_loop;
use super::worker::Worker;
use crate::devices::common::fault::FaultLog;
use crate::devices::vnc::picture::Picture;
use crate::memory::GuestMemory;
use crate::metrics::Counter;
use crate::save::part::{Part, Persist, RestorePartError, SavePartError};
use crate::seccomp::ThreadKind;

/// Commands, and what moves the pointer.
const QUEUE_SIZES: [u16; 2] = [64, 16];
/// Events that there are, events that the driver has seen, screens, and kinds of 3D (§5.7.4).
const CONFIG_BYTES: usize = 16;
const EVENTS_CLEAR: u64 = 4;
/// There is another size to ask for.
const EVENT_DISPLAY: u8 = 1;

/// What the device counts.
#[derive(Debug)]
struct GpuCounters {
    commands: Counter,
    refused: Counter,
    faults: FaultLog,
}

/// The device.
pub struct Gpu {
    card: Arc<Card>,
    /// What the driver that was stopped has told, if it goes on.
    stopped: Told,
    worker: Worker,
    counters: Arc<GpuCounters>,
}

impl Gpu {
    /// An idle card that shows what is in this memory, and how it is looked at.
    ///
    /// # Errors
    /// No eventfd or no thread.
    pub fn new(memory: Arc<GuestMemory>) -> io::Result<(Self, Arc<dyn Picture>)> {
        let card = Arc::new(Card::new(memory)?);
        let counters = Arc::new(GpuCounters {
            commands: Counter::default(),
            refused: Counter::default(),
            faults: FaultLog::new("display"),
        });
        let worker = GpuWorker {
            card: Arc::clone(&card),
            counters: Arc::clone(&counters),
        };
        let made = Self {
            card: Arc::clone(&card),
            stopped: Told::default(),
            worker: event_loop::spawn(ThreadKind::Worker, "display", worker)?,
            counters,
        };
        Ok((made, card))
    }
}

/// What is saved of [`Gpu`]: its pictures are in the guest's memory.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GpuState {
    told: Told,
    wanted: (u16, u16),
}

impl Persist for Gpu {
    type State = GpuState;

    fn save(&mut self) -> Result<GpuState, SavePartError> {
        // The driver that was stopped goes on.
        self.card.put(self.stopped.clone());
        Ok(GpuState {
            told: self.stopped.clone(),
            wanted: self.card.wanted(),
        })
    }

    fn restore(&mut self, state: GpuState) -> Result<(), RestorePartError> {
        if !state.told.makes_sense() {
            return Err(RestorePartError::Sense("invalid GPU resource state"));
        }
        self.card.put(state.told);
        self.card.want(state.wanted);
        Ok(())
    }
}

impl VirtioDevice for Gpu {
    fn kind(&self) -> DeviceKind {
        DeviceKind::Gpu
    }

    fn features(&self) -> u64 {
        feature::COMMON
    }

    fn queue_sizes(&self) -> &[u16] {
        &QUEUE_SIZES
    }

    fn config_read(&self, offset: u64, data: &mut [u8]) {
        let mut config = [0; CONFIG_BYTES];
        config[0] = if self.card.has_news() {
            EVENT_DISPLAY
        } else {
            0
        };
        // One screen.
        config[8] = 1;
        read_config_bytes(&config, offset, data);
    }

    fn config_write(&mut self, offset: u64, data: &[u8]) {
        let seen = data.first().is_some_and(|first| first & EVENT_DISPLAY != 0);
        if offset == EVENTS_CLEAR && seen {
            self.card.news_are_known();
        }
    }

    fn activate(&mut self, activation: Activation) -> Result<(), ActivateError> {
        if activation.queues.first().is_none_or(|it| it.index != 0) {
            return Err(ActivateError::QueueMissing { index: 0 });
        }
        self.worker.start(activation)
    }

    fn stop(&mut self) -> Vec<ActiveQueue> {
        let queues = self.worker.stop();
        // A driver that begins anew begins with nothing.
        self.stopped = self.card.put(Told::default());
        queues
    }

    fn part(&mut self) -> Option<&mut dyn Part> {
        Some(self)
    }

    fn counters(&self) -> Vec<(&'static str, Counter)> {
        vec![
            ("commands_total", self.counters.commands.clone()),
            ("refused_commands_total", self.counters.refused.clone()),
            ("guest_errors_total", self.counters.faults.total().clone()),
        ]
    }
}
