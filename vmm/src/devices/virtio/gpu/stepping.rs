//! The device without its thread, and commands as a driver makes them.

use std::sync::Arc;

use zerocopy::IntoBytes;
use zerocopy::little_endian::U32;

use super::card::Card;
use super::worker::GpuWorker;
use super::{GpuCounters, Told};
use crate::devices::common::fault::FaultLog;
use crate::devices::virtio::device::ActiveQueue;
use crate::devices::virtio::harness::Stepper;
use crate::devices::virtio::worker::ServeError;
use crate::devices::vnc::picture::Picture;
use crate::memory::GuestMemory;
use crate::metrics::Counter;

/// A device that is worked through by calls.
pub struct Stepped(Stepper<GpuWorker>);

impl Stepped {
    /// Creates a device with one queue.
    pub fn new(mem: Arc<GuestMemory>, queue: ActiveQueue) -> Self {
        let card = Arc::new(Card::new(Arc::clone(&mem)).unwrap());
        let counters = Arc::new(GpuCounters {
            commands: Counter::default(),
            refused: Counter::default(),
            faults: FaultLog::new("display"),
        });
        Self(Stepper::new(
            GpuWorker { card, counters },
            mem,
            0,
            vec![queue],
        ))
    }

    /// Processes the queue.
    pub fn turn(&mut self) -> Result<(), ServeError> {
        self.0.turn()
    }

    /// How it is looked at.
    pub fn picture(&self) -> Arc<dyn Picture> {
        Arc::clone(&self.0.handler.card) as _
    }

    /// Commands that were done, and those that were refused.
    pub fn counts(&self) -> (u64, u64) {
        let refused = self.0.handler.counters.refused.get();
        (self.0.handler.counters.commands.get() - refused, refused)
    }

    /// What its driver has told goes into a file and comes back.
    pub fn be_saved(&self) {
        let told = self.0.handler.card.put(Told::default());
        let text = serde_json::to_string(&told).unwrap();
        let read: Told = serde_json::from_str(&text).unwrap();
        assert!(read == told && read.makes_sense());
        self.0.handler.card.put(read);
    }
}

/// The bytes of a command: its type, and words.
pub fn bytes(kind: u32, words: &[u32]) -> Vec<u8> {
    let head = [kind, 0, 0, 0, 0, 0];
    let words = head.iter().chain(words).map(|word| U32::new(*word));
    words.collect::<Vec<_>>().as_bytes().to_vec()
}
