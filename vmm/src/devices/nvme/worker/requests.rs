//! Runs I/O commands on the disk's backend. Each command in flight occupies one slot.

#![allow(unsafe_code)] // UNSAFETY: a backend is given addresses in guest memory; see `DiskBackend::submit`.

use std::time::Duration;

use super::NvmeWorker;
use crate::devices::nvme::command::Status;
use crate::devices::nvme::io::{Range, Task, next_discard};
use crate::devices::nvme::queue::QueueFault;
use crate::dirty;
use crate::disk::DiskOp;
use crate::disk::transfer::{Ended, Transfer};

/// The queue of a request that the worker has made itself, and that gets no completion.
pub(super) const INTERNAL: u16 = u16::MAX;

/// A command in flight, or a free place for one.
pub(super) struct Slot {
    /// The command's submission queue.
    pub(super) queue: u16,
    command: u16,
    pub(super) transfer: Transfer,
    /// The ranges that remain to be discarded.
    ranges: Vec<Range>,
    /// The operations that follow the discards and the current transfer.
    pub(super) then: [Option<DiskOp>; 2],
}

impl Slot {
    pub(super) const EMPTY: Self = Self {
        queue: INTERNAL,
        command: 0,
        transfer: Transfer::EMPTY,
        ranges: Vec::new(),
        then: [None; 2],
    };

    /// Selects the command's next operation. Returns false if none is left.
    fn advance(&mut self) -> bool {
        let next = next_discard(&mut self.ranges);
        let next = next.or_else(|| self.then.iter_mut().find_map(Option::take));
        next.map(|op| self.transfer.op = op).is_some()
    }

    fn status(&self, ended: Ended) -> Status {
        match (ended, self.transfer.op) {
            (Ended::Done, _) => Status::SUCCESS,
            (Ended::Unsupported, _) => Status::INVALID_OPCODE,
            (Ended::Failed, DiskOp::Read { .. }) => Status::READ_FAULT,
            (Ended::Failed, _) => Status::WRITE_FAULT,
        }
    }
}

impl NvmeWorker {
    /// Starts a command in a free slot. Returns its status if it has already ended.
    pub(super) fn begin(&mut self, queue: u16, command: u16, task: Task) -> Option<Status> {
        let index = self.free.pop()?;
        let slot = &mut self.slots[index];
        slot.queue = queue;
        slot.command = command;
        slot.then = task.ops;
        std::mem::swap(&mut slot.ranges, &mut self.ranges);
        slot.transfer.moved = 0;
        slot.transfer.left = task.data;
        slot.transfer.buffers.clear();
        let status = if task.data > 0
            && !(self.segments).host_buffers(&self.mem, &mut slot.transfer.buffers)
        {
            Some(Status::DATA_TRANSFER)
        } else if !slot.advance() {
            Some(Status::SUCCESS)
        } else if !self.submit(index) {
            Some(self.slots[index].status(Ended::Failed))
        } else {
            None
        };
        if status.is_some() {
            self.free.push(index);
        }
        status
    }

    pub(super) fn submit(&mut self, index: usize) -> bool {
        let transfer = &self.slots[index].transfer;
        let buffers: &[_] = match transfer.op {
            DiskOp::Read { .. } | DiskOp::Write { .. } => &transfer.buffers,
            DiskOp::Flush | DiskOp::Discard { .. } | DiskOp::WriteZeroes { .. } => &[],
        };
        // SAFETY: the buffers are guest memory, which `self.mem` keeps mapped. The slot is not
        // changed before its completion, because it is not free and `slots` keeps its length.
        // `exit` drains the worker before it is dropped.
        let submitted = unsafe { self.backend.submit(index as u64, transfer.op, buffers) };
        if submitted.is_err() {
            self.counters.errors.count();
        }
        submitted.is_ok()
    }

    /// Collects the backend's results, and posts the completions of the commands that have ended.
    pub(super) fn complete(&mut self) -> Result<(), QueueFault> {
        let Self {
            backend,
            slots,
            unfinished,
            finished,
            counters,
            mem,
            ..
        } = self;
        backend.complete(&mut |token, result| {
            let index = token as usize;
            let Some(slot) = slots.get_mut(index) else {
                return;
            };
            dirty::note_written(mem, slot.transfer.written());
            match slot.transfer.after(result) {
                None => unfinished.push(index),
                Some(ended) => {
                    if ended == Ended::Done {
                        counters.count(slot.transfer.op, slot.transfer.moved);
                    }
                    // Deallocation is advice, so it succeeds on a volume that cannot release space.
                    let discard = matches!(slot.transfer.op, DiskOp::Discard { .. });
                    let ended = match ended {
                        Ended::Unsupported if discard => Ended::Done,
                        other => other,
                    };
                    match ended == Ended::Done && slot.advance() {
                        true => unfinished.push(index),
                        false => finished.push((index, ended)),
                    }
                }
            }
        });
        while let Some(index) = self.unfinished.pop() {
            if !self.submit(index) {
                self.finished.push((index, Ended::Failed));
            }
        }
        let mut result = Ok(());
        while let Some((index, ended)) = self.finished.pop() {
            let slot = &self.slots[index];
            let status = slot.status(ended);
            match ended {
                Ended::Done => {}
                Ended::Failed => self.counters.errors.count(),
                Ended::Unsupported => self.counters.refused.count(),
            }
            let (queue, command) = (slot.queue, slot.command);
            self.free.push(index);
            if queue != INTERNAL {
                // Every slot is freed, even if a completion cannot be posted.
                result = result.and(self.post_completion(queue, command, status, 0));
            }
        }
        result
    }

    /// Waits for the commands in flight, without starting new ones.
    pub(in crate::devices::nvme) fn drain(&mut self) {
        loop {
            // A broken completion queue must not prevent the drain.
            let _ = self.complete();
            if self.in_flight() == 0 {
                break;
            }
            let _ = self.backend.commit();
            if self.backend.wait().is_err() {
                // The kernel still has the buffers' addresses, so the wait must be repeated.
                std::thread::sleep(Duration::from_millis(1));
            }
        }
        self.counters.set_in_flight(0);
        self.interrupt();
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.slots.len() - self.free.len()
    }
}
