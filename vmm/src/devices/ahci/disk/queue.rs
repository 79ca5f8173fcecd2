//! Executes queued commands: up to 32 backend requests at once, directly on guest memory.
//!
//! The queue holds commands of one port epoch only, and any other command waits until the queue is
//! empty. A write that the driver repeats after a reset therefore cannot overtake the abandoned one.
//! A failure is reported once the other commands have ended, so the driver's error recovery finds
//! no transfer in progress.

use std::sync::Arc;

use super::{DiskWorker, Progress, RETRY, UNCORRECTABLE};
use crate::devices::ahci::ata::{DiskSettings, Sectors};
use crate::devices::ahci::command::Command;
use crate::devices::ahci::hba::Job;
use crate::devices::ahci::layout::HostFis;
use crate::devices::ahci::ncq::{self, DEPTH, Failure, READ_QUEUED};
use crate::devices::ahci::worker::{ABORTED, Stopped};
use crate::dirty;
use crate::disk::DiskOp;
use crate::disk::transfer::{Ended, Transfer};

/// A command with more buffers goes through the worker's own buffer.
const BUFFERS_MAX: usize = 512;

struct Slot {
    transfer: Transfer,
    /// A flush follows the write.
    is_durable: bool,
    /// What to report if the transfer fails.
    failure: Option<Failure>,
}

#[derive(Default)]
pub(super) struct Queue {
    /// By tag. Allocated once, because the backend holds addresses of the buffer lists.
    slots: Vec<Slot>,
    /// The job that was accepted last. `None` while the queue is empty.
    job: Option<Job>,
    /// Bits by tag: at the backend, and succeeded but not yet reported.
    pub(super) in_flight: u32,
    done: u32,
    /// The first failure. The driver repeats any other failed command after its recovery.
    failure: Option<Failure>,
    /// A job waits for the queue to become empty.
    is_blocked: bool,
}

impl Queue {
    pub(super) fn is_empty(&self) -> bool {
        self.job.is_none()
    }

    pub(super) fn takes_jobs(&self) -> bool {
        !self.is_blocked && self.failure.is_none()
    }

    /// Defers a job until the queue is empty.
    pub(super) fn block(&mut self) -> Progress {
        self.is_blocked = true;
        Progress::Deferred
    }

    fn end(&mut self, tag: usize, succeeded: bool) {
        self.in_flight &= !(1 << tag);
        match succeeded {
            true => self.done |= 1 << tag,
            false => self.failure = self.failure.or(self.slots[tag].failure),
        }
    }
}

impl DiskWorker {
    /// Starts READ FPDMA QUEUED or WRITE FPDMA QUEUED.
    pub(super) fn execute_queued(
        &mut self,
        job: &Job,
        command: &Command,
        disk: DiskSettings,
    ) -> Result<Progress, Stopped> {
        let (fis, tag, bit) = (&command.fis, usize::from(job.slot), 1 << job.slot);
        let queue = &mut self.queue;
        let is_abandoned = queue.job.is_some_and(|it| !it.shares_epoch(job));
        if is_abandoned || (queue.in_flight | queue.done) & bit != 0 {
            return Ok(queue.block());
        }
        let state = self.shared.port(job, |port| port.ncq)?;
        // AHCI requires the tag to be the slot's number (§5.6.4.1).
        if ncq::tag(fis) != job.slot || state.is_none_or(|it| it.active & bit == 0) {
            return Ok(Progress::Ended(self.refuse(fis, ABORTED), 0));
        }
        let (sectors, is_durable) = match disk.decode_queued(fis, self.config.access) {
            Ok(decoded) => decoded,
            Err(error) => return self.refuse_queued(job, fis, error),
        };
        let (memory, (offset, len)) = (Arc::clone(&self.shared.memory), self.extent(sectors));
        let (op, error) = match fis.command {
            READ_QUEUED => (DiskOp::Read { offset }, UNCORRECTABLE),
            _ => (DiskOp::Write { offset }, ABORTED),
        };
        self.queue.slots.resize_with(DEPTH, || Slot {
            transfer: Transfer::EMPTY,
            is_durable: false,
            failure: None,
        });
        let slot = &mut self.queue.slots[tag];
        (slot.is_durable, slot.failure) = (is_durable, Some(Failure::of(fis, error)));
        let transfer = &mut slot.transfer;
        (transfer.op, transfer.left, transfer.moved) = (op, len, 0);
        let buffers = || command.scatter(Arc::clone(&memory));
        let is_direct = buffers().map(len, BUFFERS_MAX, &mut transfer.buffers)?;
        if !is_direct && !buffers().holds(len)? {
            return self.refuse_queued(job, fis, ABORTED);
        }
        if !is_direct && !self.queue.is_empty() {
            return Ok(self.queue.block());
        }
        if !self.throttle.admits(len) {
            return Ok(Progress::Deferred);
        }
        if !is_direct {
            return self.copy_queued(job, command, sectors, is_durable);
        }
        self.accept(job)?;
        self.submit_slot(tag);
        Ok(Progress::Queued)
    }

    /// Executes a queued command through the worker's buffer, while the queue is empty.
    fn copy_queued(
        &mut self,
        job: &Job,
        command: &Command,
        sectors: Sectors,
        is_durable: bool,
    ) -> Result<Progress, Stopped> {
        let mut buffers = command.scatter(Arc::clone(&self.shared.memory));
        let succeeded = match command.fis.command {
            READ_QUEUED => self.read(job, sectors, &mut buffers)?,
            _ => self.write(job, sectors, &mut buffers)? && (!is_durable || self.flush()),
        };
        self.accept(job)?;
        self.queue.end(job.slot.into(), succeeded);
        Ok(Progress::Queued)
    }

    fn refuse_queued(&mut self, job: &Job, fis: &HostFis, error: u8) -> Result<Progress, Stopped> {
        self.accept(job)?;
        self.count_refusal(fis, error);
        self.queue.failure = Some(Failure::of(fis, error));
        Ok(Progress::Queued)
    }

    fn accept(&mut self, job: &Job) -> Result<(), Stopped> {
        self.shared.accept_queued(job)?;
        self.queue.job = Some(*job);
        Ok(())
    }

    fn submit_slot(&mut self, tag: usize) {
        self.queue.in_flight |= 1 << tag;
        let Transfer { op, buffers, .. } = &self.queue.slots[tag].transfer;
        // SAFETY: the buffers are guest memory, which `self.shared` keeps mapped. The slot is not
        // changed while its bit in `in_flight` is set, `slots` never grows again, and `exit`
        // empties the queue before the worker is dropped.
        if unsafe { self.backend.submit(tag as u64, *op, buffers) }.is_err() {
            self.counters.errors.count();
            self.queue.end(tag, false);
        }
    }

    /// Starts the submitted requests and reports those that have ended. Returns false if the
    /// worker has to wait for an event.
    pub(super) fn advance_queue(&mut self) -> bool {
        let Some(job) = self.queue.job else {
            return false;
        };
        self.collect_completions();
        let queue = &mut self.queue;
        let (done, is_empty) = (std::mem::take(&mut queue.done), queue.in_flight == 0);
        let failure = queue.failure.take_if(|_| is_empty);
        if is_empty {
            (queue.job, queue.is_blocked) = (None, false);
        }
        let in_flight = queue.in_flight.count_ones();
        self.counters.set_in_flight(in_flight.into());
        if done != 0 || is_empty {
            self.shared.finish_queued(&job, done, failure, is_empty);
        }
        if is_empty {
            return true;
        }
        let is_committed = self.backend.commit().is_ok();
        let is_draining = {
            let mut hba = self.shared.hba();
            hba.stands || hba.wanted(&job).is_none()
        };
        // Only the backend's own wait retries a stalled request while the VM is not running.
        if !is_committed || is_draining && self.backend.wait().is_err() {
            std::thread::sleep(RETRY);
        }
        is_draining || !is_committed
    }

    fn collect_completions(&mut self) {
        let (queue, counters, memory) = (&mut self.queue, &self.counters, &self.shared.memory);
        let mut unfinished = 0u32;
        self.backend.complete(&mut |token, result| {
            let tag = token as usize;
            let Some(slot) = queue.slots.get_mut(tag) else {
                return;
            };
            dirty::note_written(memory, slot.transfer.written());
            match slot.transfer.after(result) {
                None => unfinished |= 1 << tag,
                Some(Ended::Done) => {
                    counters.count(slot.transfer.op, slot.transfer.moved);
                    if std::mem::take(&mut slot.is_durable) {
                        slot.transfer.op = DiskOp::Flush;
                        slot.transfer.buffers.clear();
                        unfinished |= 1 << tag;
                    } else {
                        queue.end(tag, true);
                    }
                }
                Some(Ended::Failed | Ended::Unsupported) => {
                    counters.errors.count();
                    queue.end(tag, false);
                }
            }
        });
        for tag in (0..DEPTH).filter(|tag| unfinished >> tag & 1 != 0) {
            self.submit_slot(tag);
        }
    }
}
