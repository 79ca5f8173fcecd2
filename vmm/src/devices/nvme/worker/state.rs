//! Saves, restores and resumes a controller, on its worker thread.

use std::sync::atomic::Ordering;

use serde::{Deserialize, Serialize};

use super::{EVENT_REQUESTS_MAX, NvmeWorker, QUEUES};
use crate::devices::nvme::features::Features;
use crate::devices::nvme::queue::{Completions, Submissions};
use crate::devices::nvme::registers::IO_QUEUES_MAX;
use crate::disk;
use crate::save::part::{RestorePartError, SavePartError};

/// The saved state of a worker and its registers. No command is in flight.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::devices::nvme) struct WorkerState {
    /// Offsets and values.
    registers: Vec<(u64, u32)>,
    status: u32,
    /// Tail and head of each pair of queues.
    doorbells: Vec<[u32; 2]>,
    is_buffered: bool,
    submissions: Vec<Option<Submissions>>,
    completions: Vec<Option<Completions>>,
    features: Features,
    doorbell_buffer: Option<(u64, u64)>,
    event_requests: Vec<u16>,
    changed: bool,
    #[serde(rename = "told")]
    is_change_reported: bool,
    enabled: bool,
    #[serde(default, skip_serializing_if = "crate::config::is_default")]
    interrupt_mask: u32,
}

/// AQA, ASQ and ACQ, which are writable only while the controller is disabled, and then CC.
const REGISTERS: [u64; 6] = [0x24, 0x28, 0x2c, 0x30, 0x34, 0x14];

impl NvmeWorker {
    /// Continues after a save or restore, in the overlay of a snapshot if there is one.
    pub(in crate::devices::nvme) fn resume(&mut self) {
        self.is_paused = false;
        for queue in self.completions.iter_mut().flatten() {
            queue.interrupt_again();
        }
        self.interrupt();
        self.has_new_backend |= self.size.serve_cover(&mut self.backend);
    }

    /// Completes the commands in flight, flushes the disk and pauses.
    pub(in crate::devices::nvme) fn save(&mut self) -> Result<WorkerState, SavePartError> {
        self.is_paused = true;
        // A pending enable, reset or shutdown takes effect first.
        self.step();
        self.drain();
        disk::flush(self.backend.as_mut()).map_err(SavePartError::Flush)?;
        let registers = &self.registers;
        let doorbells = |queue| {
            [registers.tail(queue), registers.head(queue)]
                .map(|doorbell| doorbell.load(Ordering::SeqCst))
        };
        Ok(WorkerState {
            registers: REGISTERS.map(|at| (at, registers.read(at))).to_vec(),
            status: registers.status(),
            doorbells: (0..=IO_QUEUES_MAX).map(doorbells).collect(),
            is_buffered: registers.is_buffered(),
            submissions: self.submissions.to_vec(),
            completions: self.completions.to_vec(),
            features: self.features.clone(),
            doorbell_buffer: self.doorbell_buffer,
            event_requests: self.event_requests.clone(),
            changed: self.changed,
            is_change_reported: self.is_change_reported,
            enabled: self.enabled,
            interrupt_mask: registers.pin.mask(),
        })
    }

    /// Takes over a saved state and pauses.
    pub(in crate::devices::nvme) fn restore(
        &mut self,
        state: WorkerState,
    ) -> Result<(), RestorePartError> {
        self.is_paused = true;
        let wrong = || RestorePartError::Sense("invalid queue state");
        let submissions = (0..).zip(&state.submissions);
        let completions = (0..).zip(&state.completions);
        let fits = submissions
            .filter_map(|(id, queue)| Some((id, queue.as_ref()?)))
            .all(|(id, queue)| queue.fits(id, IO_QUEUES_MAX, &self.mem))
            && completions
                .filter_map(|(id, queue)| Some((id, queue.as_ref()?)))
                .all(|(id, queue)| queue.fits(id, &self.mem))
            && state.event_requests.len() <= EVENT_REQUESTS_MAX
            && state.doorbells.len() == QUEUES;
        if !fits {
            return Err(wrong());
        }
        self.submissions = state.submissions.try_into().map_err(|_| wrong())?;
        self.completions = state.completions.try_into().map_err(|_| wrong())?;
        for (at, value) in state.registers {
            if REGISTERS.contains(&at) {
                self.registers.write(at, value);
            }
        }
        for (queue, [tail, head]) in (0..).zip(state.doorbells) {
            self.registers.tail(queue).store(tail, Ordering::SeqCst);
            self.registers.head(queue).store(head, Ordering::SeqCst);
        }
        self.registers.set_status(state.status);
        self.counters
            .faults
            .health
            .restore(state.status & super::CSTS_FATAL != 0);
        self.registers.set_buffered(state.is_buffered);
        self.registers.pin.change_mask(state.interrupt_mask, 0);
        self.features = state.features;
        self.doorbell_buffer = state.doorbell_buffer;
        self.event_requests = state.event_requests;
        self.changed = state.changed;
        self.is_change_reported = state.is_change_reported;
        self.enabled = state.enabled;
        self.epoch = self.registers.epoch();
        Ok(())
    }
}
