//! The worker of an NVMe disk: it fetches commands from the queues and posts their completions.
//!
//! A command is fetched only if a slot is free and an entry of its completion queue can be
//! reserved. Memory use is therefore bounded, and a completion always has a place. `requests` runs
//! the commands on the backend, and `state` saves and restores the controller.

mod requests;
pub(super) mod state;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};

use self::requests::{INTERNAL, Slot};
use super::admin::Reply;
use super::command::{Command, Status};
use super::features::Features;
use super::identify::{BYTES, EVENT_REQUESTS_MAX, Identity};
use super::io::{Range, parse};
use super::prp::PAGE;
use super::queue::{Completions, QueueFault, Submissions};
use super::registers::{
    CC_ENABLE, CC_SHUTDOWN, CSTS_FATAL, CSTS_READY, CSTS_SHUT_DOWN, IO_QUEUES_MAX, Registers,
};
use crate::devices::common::disk_limits::Limits;
use crate::devices::common::disk_metrics::BlockCounters;
use crate::devices::common::event_loop::{EventHandler, Events, Next, WAKE};
use crate::devices::common::resize::Size;
use crate::devices::common::segments::Segments;
use crate::devices::common::throttle::Throttle;
use crate::devices::common::wait::Trigger;
use crate::devices::common::worker_thread::DeviceWorker;
use crate::disk::transfer::Ended;
use crate::disk::{DiskBackend, DiskOp};
use crate::memory::GuestMemory;
use crate::pci::msix::MsixVectors;

/// The most commands in flight.
pub(super) const SLOTS: usize = 256;
/// The most segments of a command's data: one per page, plus one for an unaligned start.
const SEGMENTS_MAX: usize = (super::identify::DATA_MAX / PAGE) as usize + 1;
/// The number of submission queues, and of completion queues. Queue 0 is the admin queue.
const QUEUES: usize = IO_QUEUES_MAX as usize + 1;

const LIMIT: u64 = 0;
const SIZE: u64 = 1;

/// The arguments of [`NvmeWorker::new`].
pub(super) struct Parts {
    pub(super) backend: Box<dyn DiskBackend>,
    pub(super) limits: Limits,
    pub(super) size: Arc<Size>,
    pub(super) throttle: Throttle,
    pub(super) counters: Arc<BlockCounters>,
    pub(super) registers: Arc<Registers>,
    pub(super) mem: Arc<GuestMemory>,
    pub(super) vectors: Arc<MsixVectors>,
    pub(super) identity: Identity,
}

pub(crate) struct NvmeWorker {
    backend: Box<dyn DiskBackend>,
    pub(super) limits: Limits,
    size: Arc<Size>,
    throttle: Throttle,
    pub(super) counters: Arc<BlockCounters>,
    pub(super) registers: Arc<Registers>,
    pub(super) mem: Arc<GuestMemory>,
    vectors: Arc<MsixVectors>,
    pub(super) identity: Identity,
    pub(super) submissions: [Option<Submissions>; QUEUES],
    pub(super) completions: [Option<Completions>; QUEUES],
    pub(super) features: Features,
    /// The addresses of the shadow doorbell buffer and the EventIdx buffer (NVMe 1.4 §7.13).
    pub(super) doorbell_buffer: Option<(u64, u64)>,
    pub(super) event_requests: Vec<u16>,
    /// The namespace has changed since the driver last read the changed namespace list.
    pub(super) changed: bool,
    /// An asynchronous event has announced that change.
    pub(super) is_change_reported: bool,
    slots: Vec<Slot>,
    free: Vec<usize>,
    /// The slots that need another backend request, and those whose command has ended.
    unfinished: Vec<usize>,
    finished: Vec<(usize, Ended)>,
    /// The next I/O queue in the round robin.
    next: usize,
    /// A command waits for an entry in its completion queue.
    full: bool,
    pub(super) segments: Segments,
    ranges: Vec<Range>,
    pub(super) page: Box<[u8; BYTES]>,
    /// The number of resets that have been handled.
    epoch: u32,
    enabled: bool,
    /// The state was saved or restored, and no command may start.
    is_paused: bool,
    /// An overlay has replaced the backend, and its completion event is not watched yet.
    has_new_backend: bool,
    events: Events,
}

impl EventHandler for NvmeWorker {
    type Error = io::Error;

    fn events(&mut self) -> &mut Events {
        &mut self.events
    }

    fn process(&mut self) -> io::Result<Next> {
        if std::mem::take(&mut self.has_new_backend) {
            self.watch_backend()?;
        }
        Ok(match !self.is_paused && self.step() {
            true => Next::Continue,
            false => Next::for_disk(self.in_flight()),
        })
    }

    fn event(&mut self, token: u64) -> io::Result<()> {
        match token {
            LIMIT => self.throttle.woken(),
            _ => self.changed |= self.grow(),
        }
        Ok(())
    }
}

impl DeviceWorker for NvmeWorker {
    fn start(&mut self) -> io::Result<()> {
        let waiter = &self.events.waiter;
        self.throttle.watch(waiter, LIMIT)?;
        waiter.add(&self.size.event, SIZE, Trigger::Level)?;
        self.watch_backend()
    }

    fn exit(&mut self, result: io::Result<()>) {
        if let Err(error) = result {
            self.counters.faults.report_exit(&error);
            self.registers.set_status(CSTS_FATAL);
        }
        self.drain();
        self.registers.end();
    }
}

impl NvmeWorker {
    pub(super) fn new(parts: Parts) -> io::Result<Self> {
        Ok(Self {
            backend: parts.backend,
            limits: parts.limits,
            size: parts.size,
            throttle: parts.throttle,
            counters: parts.counters,
            registers: parts.registers,
            mem: parts.mem,
            vectors: parts.vectors,
            identity: parts.identity,
            submissions: Default::default(),
            completions: Default::default(),
            features: Features::default(),
            doorbell_buffer: None,
            event_requests: Vec::with_capacity(EVENT_REQUESTS_MAX),
            changed: false,
            is_change_reported: false,
            slots: std::iter::repeat_with(|| Slot::EMPTY).take(SLOTS).collect(),
            free: (0..SLOTS).collect(),
            unfinished: Vec::with_capacity(SLOTS),
            finished: Vec::with_capacity(SLOTS),
            next: 0,
            full: false,
            segments: Segments::with_capacity(SEGMENTS_MAX),
            ranges: Vec::new(),
            page: Box::new([0; BYTES]),
            epoch: 0,
            enabled: false,
            is_paused: false,
            has_new_backend: false,
            events: Events::new()?,
        })
    }

    fn watch_backend(&self) -> io::Result<()> {
        let completions = self.backend.completion_event();
        self.events.waiter.add(completions, WAKE, Trigger::Edge)
    }

    /// Applies a requested resize. Returns whether the size has changed.
    pub(super) fn grow(&mut self) -> bool {
        let Limits { size, block, .. } = &mut self.limits;
        self.size.grow(size, *block, self.backend.as_mut())
    }

    /// Does all the work that is possible now. Returns whether more work may be ready.
    pub(crate) fn step(&mut self) -> bool {
        let epoch = self.registers.epoch();
        if epoch != self.epoch {
            self.epoch = epoch;
            self.reset();
            self.registers.settle(epoch);
        }
        let cc = self.registers.cc();
        let status = self.registers.status();
        let result = if cc & CC_ENABLE != 0 && !self.enabled && status & CSTS_FATAL == 0 {
            self.enable(cc)
        } else {
            Ok(())
        };
        let result = result.and_then(|()| match self.enabled {
            true => self.process_queues(),
            false => Ok(false),
        });
        if cc & CC_SHUTDOWN != 0 && self.registers.status() & CSTS_SHUT_DOWN == 0 {
            self.shut_down();
        }
        result.unwrap_or_else(|error| {
            self.counters.faults.report_stop(&error);
            // The driver may reuse the buffers of the requests in flight once it sees the failure.
            self.drain();
            self.enabled = false;
            self.registers.set_status(CSTS_FATAL);
            false
        })
    }

    /// Creates the admin queues, after the driver has set CC.EN.
    fn enable(&mut self, cc: u32) -> Result<(), QueueFault> {
        /// CC.CSS, CC.MPS and CC.AMS, for which only zero is supported.
        const UNSUPPORTED: u32 = 0b111 << 4 | 0xf << 7 | 0b111 << 11;
        let [(tail_size, tail_base), (head_size, head_base)] = self.registers.admin_queues();
        if cc & UNSUPPORTED != 0 || tail_size < 2 || head_size < 2 {
            return Err(QueueFault::Enable);
        }
        let mem = &self.mem;
        self.submissions[0] = Some(Submissions::new(0, tail_base, tail_size, 0, mem)?);
        self.completions[0] = Some(Completions::new(0, head_base, head_size, Some(0), mem)?);
        for queue in 0..=IO_QUEUES_MAX {
            self.registers.tail(queue).store(0, Ordering::SeqCst);
            self.registers.head(queue).store(0, Ordering::SeqCst);
        }
        self.enabled = true;
        self.registers.set_status(CSTS_READY);
        Ok(())
    }

    /// Waits for the requests in flight, then drops all queues and settings.
    fn reset(&mut self) {
        self.drain();
        self.submissions = Default::default();
        self.completions = Default::default();
        self.features = Features::default();
        self.doorbell_buffer = None;
        self.event_requests.clear();
        (self.changed, self.is_change_reported, self.enabled) = (false, false, false);
        self.throttle.woken();
        self.registers.want_heads(false);
        self.registers.set_buffered(false);
        self.registers.pin.set_pending(false);
        self.registers.set_status(0);
        self.counters.faults.health.reset();
    }

    /// Handles a shutdown notification by making all completed writes durable.
    fn shut_down(&mut self) {
        self.drain();
        if let Some(index) = self.free.pop() {
            let slot = &mut self.slots[index];
            slot.queue = INTERNAL;
            slot.then = [None; 2];
            slot.transfer.op = DiskOp::Flush;
            if !self.submit(index) {
                self.free.push(index);
            }
            self.drain();
        }
        let status = self.registers.status();
        self.registers.set_status(status | CSTS_SHUT_DOWN);
    }

    /// Posts completions, starts new commands and interrupts the driver. Returns whether more
    /// commands may be ready.
    fn process_queues(&mut self) -> Result<bool, QueueFault> {
        self.full = false;
        self.complete()?;
        self.read_tails()?;
        self.fetch_admin()?;
        self.fetch_io()?;
        self.counters.set_in_flight(self.in_flight() as u64);
        // If io_uring is out of memory, the next round submits the requests again.
        let _ = self.backend.commit();
        let more = self.arm_doorbells()?;
        self.interrupt();
        Ok(more)
    }

    fn interrupt(&mut self) {
        for queue in self.completions.iter_mut().flatten() {
            if let Some(vector) = queue.take_interrupt() {
                self.vectors.signal(vector);
            }
        }
        let (registers, mut queues) = (&self.registers, self.completions.iter().flatten());
        let pending = registers.pin.is_in_use() && queues.any(|queue| queue.is_pending(registers));
        registers.pin.set_pending(pending);
    }

    /// Logs and ignores an invalid doorbell value. Any other fault stops the controller.
    pub(super) fn ignore_bad_doorbell(
        &self,
        result: Result<(), QueueFault>,
    ) -> Result<(), QueueFault> {
        match result {
            Err(fault @ QueueFault::Doorbell { .. }) => {
                self.counters.faults.report(&fault);
                Ok(())
            }
            other => other,
        }
    }

    /// Reads the tail doorbells of all submission queues.
    fn read_tails(&mut self) -> Result<(), QueueFault> {
        for id in 0..=IO_QUEUES_MAX {
            if let Some(queue) = &mut self.submissions[usize::from(id)] {
                let looked = queue.look(self.registers.tail(id), &self.mem);
                self.ignore_bad_doorbell(looked)?;
            }
        }
        Ok(())
    }

    /// Asks the driver to ring for its next entries. Returns whether a command arrived meanwhile.
    fn arm_doorbells(&mut self) -> Result<bool, QueueFault> {
        self.registers.want_heads(self.full);
        if self.doorbell_buffer.is_none() && !self.full {
            return Ok(false);
        }
        for queue in self.submissions.iter_mut().flatten() {
            queue.listen(&self.mem)?;
        }
        if self.full {
            for queue in self.completions.iter_mut().flatten() {
                queue.listen(&self.mem)?;
            }
        }
        // The driver must see the event indices before the doorbells are read again.
        fence(Ordering::SeqCst);
        self.read_tails()?;
        if self.free.is_empty() || self.throttle.is_waiting() {
            return Ok(false);
        }
        for id in 0..QUEUES {
            let waiting = self.submissions[id]
                .as_ref()
                .filter(|queue| !queue.is_empty());
            if let Some(completions) = waiting.map(|queue| queue.completions)
                && self.has_capacity(completions)?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn has_capacity(&mut self, completions: u16) -> Result<bool, QueueFault> {
        let Some(queue) = &mut self.completions[usize::from(completions)] else {
            return Ok(false);
        };
        match queue.has_room(self.registers.head(completions), &self.mem) {
            Ok(room) => Ok(room),
            Err(fault) => self.ignore_bad_doorbell(Err(fault)).map(|()| false),
        }
    }

    /// Reserves an entry of a completion queue. Returns false if the queue is full.
    pub(super) fn reserve_completion(&mut self, completions: u16) -> Result<bool, QueueFault> {
        if !self.has_capacity(completions)? {
            self.full = true;
            return Ok(false);
        }
        if let Some(queue) = &mut self.completions[usize::from(completions)] {
            queue.reserve();
        }
        Ok(true)
    }

    fn fetch_admin(&mut self) -> Result<(), QueueFault> {
        loop {
            let Some(queue) = &self.submissions[0] else {
                return Ok(());
            };
            let Some(command) = queue.peek(&self.mem)? else {
                break;
            };
            if !self.reserve_completion(0)? {
                break;
            }
            if let Some(queue) = &mut self.submissions[0] {
                queue.advance();
            }
            match self.admin(&command)? {
                Ok(Reply::Now(result)) => {
                    self.post_completion(0, command.id, Status::SUCCESS, result)?;
                }
                Ok(Reply::Later) => {}
                // The entry is reserved again when an event occurs.
                Ok(Reply::Event) => {
                    if let Some(queue) = &mut self.completions[0] {
                        queue.release();
                    }
                }
                Err(status) => {
                    self.count_refusal("NVMe admin", &command, status);
                    self.post_completion(0, command.id, status, 0)?;
                }
            }
        }
        self.report_events()
    }

    /// Fetches commands from the I/O queues. Under a rate limit the queues take turns, one command
    /// each, so that none starves. The queue that had to wait goes first.
    fn fetch_io(&mut self) -> Result<(), QueueFault> {
        let most = match self.throttle.is_limited() {
            true => 1,
            false => usize::MAX,
        };
        let mut more = true;
        while more {
            more = false;
            for _ in 1..QUEUES {
                if self.throttle.is_waiting() {
                    return Ok(());
                }
                let at = self.next % (QUEUES - 1);
                more |= self.fetch_queue(at + 1, most)?;
                if !self.throttle.is_waiting() {
                    self.next = at + 1;
                }
            }
        }
        Ok(())
    }

    /// Fetches up to `most` commands from a queue. Returns whether it may have more.
    fn fetch_queue(&mut self, id: usize, mut most: usize) -> Result<bool, QueueFault> {
        while !self.free.is_empty() {
            let Some(queue) = &self.submissions[id] else {
                return Ok(false);
            };
            let completions = queue.completions;
            let Some(command) = queue.peek(&self.mem)? else {
                return Ok(false);
            };
            if most == 0 {
                return Ok(true);
            }
            most -= 1;
            if !self.has_capacity(completions)? {
                self.full = true;
                return Ok(false);
            }
            let task = parse(
                &command,
                &self.limits,
                self.features.may_cache(),
                &self.mem,
                &mut self.segments,
                &mut self.ranges,
            );
            if !self.throttle.admits(task.map_or(0, |task| task.data)) {
                return Ok(false);
            }
            self.reserve_completion(completions)?;
            if let Some(queue) = &mut self.submissions[id] {
                queue.advance();
            }
            let status = match task {
                Ok(task) => match self.begin(id as u16, command.id, task) {
                    None => continue,
                    Some(status) => status,
                },
                Err(status) => status,
            };
            if status.is_refusal() {
                self.count_refusal("NVMe I/O", &command, status);
            }
            self.post_completion(id as u16, command.id, status, 0)?;
        }
        Ok(false)
    }

    fn count_refusal(&self, set: &'static str, command: &Command, status: Status) {
        self.counters.refused.count();
        let dwords = [
            command.namespace,
            command.cdw10,
            command.cdw11,
            command.cdw12,
        ];
        let status = status.0;
        let details = format_args!("status {status:#06x}, dwords 1 and 10 to 12 {dwords:08x?}");
        self.counters.refusals.report(set, command.opcode, details);
    }

    /// Posts a completion into its reserved entry. After the last command of a queue that is being
    /// deleted, also completes the deletion.
    pub(super) fn post_completion(
        &mut self,
        queue: u16,
        command: u16,
        status: Status,
        result: u32,
    ) -> Result<(), QueueFault> {
        let Some(submissions) = &mut self.submissions[usize::from(queue)] else {
            return Ok(());
        };
        submissions.in_flight = submissions.in_flight.saturating_sub(1);
        let from = (queue, submissions.head());
        if let Some(completions) = &mut self.completions[usize::from(submissions.completions)] {
            completions.post(from, command, status, result, &self.mem)?;
        }
        match submissions.deleted_by {
            Some(deletion) if submissions.in_flight == 0 => {
                self.submissions[usize::from(queue)] = None;
                self.post_completion(0, deletion, Status::SUCCESS, 0)
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
impl NvmeWorker {
    pub(crate) fn throttle(&mut self) -> &mut Throttle {
        &mut self.throttle
    }
}
