//! Submits a disk's requests to its backend, and completes them.
//!
//! Each request in flight occupies a slot. The number of slots equals the total queue size, so a
//! driver that resubmits chains in flight cannot make the worker allocate memory.

#![allow(unsafe_code)] // UNSAFETY: a backend is given addresses in guest memory; see `DiskBackend::submit`.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use virtio_queue::QueueT;

use super::protocol::{Protocol, Work};
use super::team::Member;
use crate::devices::common::disk_limits::Limits;
use crate::devices::common::disk_metrics::BlockCounters;
use crate::devices::common::fault::FaultLog;
use crate::devices::common::resize::Size;
use crate::devices::common::segments::Segment;
use crate::devices::common::throttle::Throttle;
use crate::devices::common::wait::{Trigger, Waiter};
use crate::devices::virtio::chain::{self, BrokenQueue, Buffers, CHAIN_MAX, Gathered};
use crate::devices::virtio::device::{ActiveQueue, VirtioInterrupt};
use crate::devices::virtio::event_loop::{Next, QueueHandler, WAKE};
use crate::devices::virtio::queues::Queues;
use crate::devices::virtio::worker::ServeError;
use crate::dirty;
use crate::disk::transfer::{Ended, Transfer};
use crate::disk::{DiskBackend, DiskOp};
use crate::memory::GuestMemory;

/// The descriptors per chain that the configuration advertises. Up to [`CHAIN_MAX`] are accepted.
pub(super) const SEGMENTS_MAX: usize = 256;

/// The state of a request in flight.
struct Slot<R> {
    /// Index into the active queues.
    queue: usize,
    head: u16,
    reply: R,
    transfer: Transfer,
    /// The request completes only after a flush.
    is_durable: bool,
    /// The slot of the request whose data was appended to this one's.
    tail: Option<usize>,
}

pub(super) struct BlockWorker<P: Protocol> {
    backend: Box<dyn DiskBackend>,
    limits: Limits,
    size: Arc<Size>,
    /// The disk grew while the device was inactive.
    grew: bool,
    throttle: Throttle,
    /// The queue that is served next.
    next: usize,
    protocol: P,
    counters: Arc<BlockCounters>,
    slots: Vec<Slot<P::Reply>>,
    free: Vec<usize>,
    /// Slots whose remaining work must be submitted.
    resubmit: Vec<usize>,
    /// Slots whose request has finished.
    finished: VecDeque<(usize, Ended)>,
    buffers: Buffers,
    /// A request with the most segments, which is held back in case the next one continues it.
    split: Option<usize>,
    /// Set if the disk has several threads.
    pub(super) member: Option<Member>,
    /// Another thread is ahead in the line for the rate limit.
    is_behind: bool,
    /// This thread's part of the gauge of requests in flight.
    reported: u64,
}

impl<P: Protocol> BlockWorker<P> {
    pub(super) fn new(
        backend: Box<dyn DiskBackend>,
        limits: Limits,
        size: Arc<Size>,
        throttle: Throttle,
        protocol: P,
        counters: Arc<BlockCounters>,
    ) -> Self {
        Self {
            backend,
            limits,
            size,
            grew: false,
            throttle,
            next: 0,
            protocol,
            counters,
            slots: Vec::new(),
            free: Vec::new(),
            resubmit: Vec::new(),
            finished: VecDeque::new(),
            buffers: Buffers::with_capacity(SEGMENTS_MAX),
            split: None,
            member: None,
            is_behind: false,
            reported: 0,
        }
    }
}

const LIMIT: u64 = 0;
const RESIZE: u64 = 1;

impl<P: Protocol> QueueHandler for BlockWorker<P> {
    fn faults(&self) -> &FaultLog {
        &self.counters.faults
    }

    fn start(&mut self, queues: &mut Queues) -> Result<(), ServeError> {
        self.prepare(&queues.active);
        let team = self.member.as_ref().map(|it| &it.team);
        let is_resumed = queues.active.iter().any(|it| it.queue.next_avail() != 0)
            || team.is_some_and(|it| it.is_resumed.load(Ordering::Relaxed));
        self.protocol.begin(queues.features, is_resumed);
        if std::mem::take(&mut self.grew) {
            // The driver may have read the old capacity.
            self.protocol.grew(&queues.interrupt);
        }
        Ok(())
    }

    fn subscribe(&mut self, queues: &mut Queues, waiter: &Waiter) -> io::Result<()> {
        waiter.add(self.backend.completion_event(), WAKE, Trigger::Edge)?;
        self.throttle.watch(waiter, LIMIT)?;
        if self.member.as_ref().is_none_or(|it| it.index == 0) {
            waiter.add(&self.size.event, RESIZE, Trigger::Level)?;
        }
        queues.watch(waiter, 0)
    }

    fn process(&mut self, queues: &mut Queues, _: &Waiter) -> Result<Next, ServeError> {
        self.turn(&mut queues.active, &queues.mem, &queues.interrupt)?;
        Ok(Next::for_disk(self.in_flight()))
    }

    fn event(&mut self, token: u64, queues: &mut Queues) -> Result<(), ServeError> {
        if token == LIMIT {
            self.throttle.woken();
        } else if self.grow() {
            self.protocol.grew(&queues.interrupt);
        }
        Ok(())
    }

    /// Requests in flight access guest memory, which the driver may reuse after a reset.
    fn quiesce(&mut self, queues: &mut Queues) -> Result<(), ServeError> {
        self.drain(&mut queues.active, &queues.mem, &queues.interrupt);
        Ok(())
    }

    fn idle_work(&mut self) {
        self.size.serve_flush(self.backend.as_mut());
        self.size.serve_cover(&mut self.backend);
        self.grew |= self.grow();
    }
}

impl<P: Protocol> BlockWorker<P> {
    /// Allocates the slots. No request may be in flight.
    pub(super) fn prepare(&mut self, queues: &[ActiveQueue]) {
        let count = queues
            .iter()
            .filter(|active| active.index >= P::FIRST_QUEUE)
            .map(|active| usize::from(active.queue.state().size))
            .sum();
        self.slots.resize_with(count, || Slot {
            queue: 0,
            head: 0,
            reply: P::Reply::default(),
            transfer: Transfer::EMPTY,
            is_durable: false,
            tail: None,
        });
        self.free.clear();
        self.free.extend(0..count);
        self.throttle.woken();
    }

    /// Completes finished requests, submits new ones, and interrupts the driver.
    pub(super) fn turn(
        &mut self,
        queues: &mut [ActiveQueue],
        mem: &GuestMemory,
        interrupt: &VirtioInterrupt,
    ) -> Result<(), BrokenQueue> {
        self.complete(queues, mem)?;
        let round = self.member.as_ref().map_or(0, Member::round);
        self.is_behind = false;
        let taken = self.take_all(queues, mem);
        self.submit_split();
        taken?;
        let is_throttled = self.is_throttled();
        let is_idle = self.in_flight() == 0
            && !is_throttled
            && self.member.as_ref().is_none_or(|it| it.report_idle(round));
        let own = queues.partition_point(|active| active.index < P::FIRST_QUEUE);
        self.protocol.turn(&mut queues[..own], mem, is_idle)?;
        if let Some(member) = &mut self.member {
            if !is_throttled {
                member.leave_line();
            }
            if let Some(control) = queues[..own].first() {
                let index = control.queue.avail_idx(mem, Ordering::Acquire);
                member.watch_control(index.map_err(|_| BrokenQueue::Available)?.0);
            }
        }
        self.report_in_flight();
        // If io_uring is out of memory, the next turn retries.
        let _ = self.backend.commit();
        for active in queues {
            // Without EVENT_IDX this may cause a spurious interrupt, which is harmless.
            if chain::wants_interrupt(&mut active.queue, mem)? {
                interrupt.signal_queue(active.index);
            }
        }
        Ok(())
    }

    /// Applies a pending resize. Returns whether the size changed.
    pub(super) fn grow(&mut self) -> bool {
        let Limits { size, block, .. } = &mut self.limits;
        self.size.grow(size, *block, self.backend.as_mut())
    }

    /// Takes the requests of all queues. Under a rate limit, the queues are served round robin,
    /// starting with the one that was throttled.
    fn take_all(
        &mut self,
        queues: &mut [ActiveQueue],
        mem: &GuestMemory,
    ) -> Result<(), BrokenQueue> {
        let count = queues.len();
        let batch_max = match self.throttle.is_limited() && count > 1 {
            true => 1,
            false => usize::MAX,
        };
        let mut more = true;
        while more {
            more = false;
            for _ in 0..count {
                if self.is_throttled() {
                    return Ok(());
                }
                let at = self.next % count;
                if let Some(active) = queues.get_mut(at)
                    && active.index >= P::FIRST_QUEUE
                {
                    more |= self.take_requests(at, active, mem, batch_max)?;
                }
                if !self.is_throttled() {
                    self.next = at + 1;
                }
            }
        }
        Ok(())
    }

    /// Takes up to `batch_max` requests. Returns whether more may be waiting.
    fn take_requests(
        &mut self,
        at: usize,
        active: &mut ActiveQueue,
        mem: &GuestMemory,
        mut batch_max: usize,
    ) -> Result<bool, BrokenQueue> {
        let queue = &mut active.queue;
        loop {
            chain::hush(queue, mem)?;
            // Without a free slot, processing resumes at the next completion.
            while !self.free.is_empty() {
                if batch_max == 0 {
                    return Ok(true);
                }
                batch_max -= 1;
                let Some(chain) = chain::pop(queue, mem)? else {
                    break;
                };
                let head = chain.head_index();
                if let Gathered::Truncated { last } =
                    self.buffers.gather_prefix(chain, mem, CHAIN_MAX)?
                {
                    let written = self.refuse_oversized(last, mem)?;
                    chain::push_used(queue, mem, head, written)?;
                    continue;
                }
                // Another thread may have resized the disk.
                self.limits.size = self.size.get();
                let (reply, work) = self.protocol.take(&mut self.buffers, mem, &self.limits)?;
                if !self.admits(self.data_len(work)) {
                    chain::put_back(queue);
                    return Ok(false);
                }
                let written = match work {
                    Work::Disk(op) | Work::Durable(op) => {
                        let is_durable = matches!(work, Work::Durable(_));
                        match self.begin((at, head, reply), op, is_durable, mem) {
                            Submission::InFlight => continue,
                            Submission::Empty => P::answer(reply, Ended::Done, mem)?,
                            Submission::Failed => P::answer(reply, Ended::Failed, mem)?,
                        }
                    }
                    Work::Answered(written) => written,
                    Work::Refused(written) => {
                        self.counters.refused.count();
                        written
                    }
                };
                chain::push_used(queue, mem, head, written)?;
            }
            if self.free.is_empty() || !chain::listen(queue, mem)? {
                return Ok(false);
            }
        }
    }

    /// Fails the truncated request in `buffers`, and returns its used length.
    #[cold]
    fn refuse_oversized(
        &mut self,
        last: Option<Segment>,
        mem: &GuestMemory,
    ) -> Result<u32, BrokenQueue> {
        // The status of a block request is its very last byte.
        if let Some(last) = last {
            self.buffers.writable.push(last);
        }
        self.counters.refused.count();
        self.counters.faults.report(&BrokenQueue::TooLong);
        let (reply, _) = self.protocol.take(&mut self.buffers, mem, &self.limits)?;
        P::answer(reply, Ended::Failed, mem)
    }

    fn is_throttled(&self) -> bool {
        self.is_behind || self.throttle.is_waiting()
    }

    /// Applies the rate limit, in turn with the disk's other threads.
    fn admits(&mut self, bytes: u64) -> bool {
        let is_limited = self.throttle.is_limited();
        let Some(member) = self.member.as_mut().filter(|_| is_limited) else {
            return self.throttle.admits(bytes);
        };
        self.is_behind = !member.is_first_in_line();
        let is_admitted = !self.is_behind && self.throttle.admits(bytes);
        if is_admitted {
            member.leave_line();
        }
        is_admitted
    }

    /// The bytes that a request transfers. Discarding and zeroing transfer none.
    fn data_len(&self, work: Work) -> u64 {
        match work {
            Work::Disk(DiskOp::Read { .. }) => self.buffers.writable.len(),
            Work::Disk(DiskOp::Write { .. }) | Work::Durable(DiskOp::Write { .. }) => {
                self.buffers.readable.len()
            }
            _ => 0,
        }
    }

    fn begin(
        &mut self,
        (queue, head, reply): (usize, u16, P::Reply),
        op: DiskOp,
        is_durable: bool,
        mem: &GuestMemory,
    ) -> Submission {
        let data = match op {
            DiskOp::Read { .. } => Some(&self.buffers.writable),
            DiskOp::Write { .. } => Some(&self.buffers.readable),
            DiskOp::Discard { len: 0, .. } | DiskOp::WriteZeroes { len: 0, .. } => {
                return Submission::Empty;
            }
            DiskOp::Flush | DiskOp::Discard { .. } | DiskOp::WriteZeroes { .. } => None,
        };
        let Some(index) = self.free.pop() else {
            return Submission::Failed;
        };
        let slot = &mut self.slots[index];
        slot.queue = queue;
        slot.head = head;
        slot.reply = reply;
        slot.is_durable = is_durable;
        let transfer = &mut slot.transfer;
        transfer.op = op;
        transfer.moved = 0;
        transfer.left = 0;
        transfer.buffers.clear();
        if let Some(data) = data {
            transfer.left = data.len();
            // Buffers that span memory regions are split, and can then exceed `IOV_MAX`.
            if transfer.left == 0
                || !data.host_buffers(mem, &mut transfer.buffers)
                || transfer.buffers.len() > CHAIN_MAX
            {
                let nothing = transfer.left == 0;
                self.free.push(index);
                return if nothing {
                    Submission::Empty
                } else {
                    Submission::Failed
                };
            }
        }
        let is_full = transfer.buffers.len() >= SEGMENTS_MAX - 2;
        let is_joined = !is_full && !is_durable && self.join_split(index);
        self.submit_split();
        if is_full && !is_durable {
            self.split = Some(index);
            Submission::InFlight
        } else if is_joined || self.submit(index) {
            Submission::InFlight
        } else {
            self.free.push(index);
            Submission::Failed
        }
    }

    /// Appends a request to the held one, if it continues that. A driver splits 1 MiB of scattered
    /// pages into 254 and 2 segments, which would double the requests to the storage.
    fn join_split(&mut self, index: usize) -> bool {
        let Some(held) = self.split else { return false };
        let Ok([head, tail]) = self.slots.get_disjoint_mut([held, index]) else {
            return false;
        };
        let mut next = head.transfer.op;
        if let DiskOp::Read { offset } | DiskOp::Write { offset } = &mut next {
            *offset += head.transfer.left;
        }
        let count = head.transfer.buffers.len() + tail.transfer.buffers.len();
        if tail.transfer.op != next || count > CHAIN_MAX {
            return false;
        }
        head.transfer.buffers.extend(&tail.transfer.buffers);
        head.transfer.left += tail.transfer.left;
        head.tail = Some(index);
        true
    }

    fn submit_split(&mut self) {
        if let Some(index) = self.split.take()
            && !self.submit(index)
        {
            self.finished.push_back((index, Ended::Failed));
            // Wakes the worker to complete it. A full counter is readable anyway.
            let _ = self.backend.completion_event().write(1);
        }
    }

    fn submit(&mut self, index: usize) -> bool {
        let transfer = &self.slots[index].transfer;
        // SAFETY: the buffers are guest memory, which this thread keeps mapped through an `Arc`
        // until `drain` has waited for all requests. The slot is not modified before its
        // completion, because it is not free and `slots` is resized only while nothing is in
        // flight.
        let submitted =
            unsafe { (self.backend).submit(index as u64, transfer.op, &transfer.buffers) };
        if submitted.is_err() {
            self.counters.errors.count();
        }
        submitted.is_ok()
    }

    /// Completes all finished requests.
    fn complete(
        &mut self,
        queues: &mut [ActiveQueue],
        mem: &GuestMemory,
    ) -> Result<(), BrokenQueue> {
        let Self {
            backend,
            slots,
            resubmit,
            finished,
            counters,
            ..
        } = self;
        backend.complete(&mut |token, result| {
            let Some(slot) = usize::try_from(token)
                .ok()
                .and_then(|index| slots.get_mut(index))
            else {
                return;
            };
            let index = token as usize;
            dirty::note_written(mem, slot.transfer.written());
            match slot.transfer.after(result) {
                None => resubmit.push(index),
                Some(Ended::Done) if slot.is_durable => {
                    counters.count(slot.transfer.op, slot.transfer.moved);
                    (slot.transfer.op, slot.is_durable) = (DiskOp::Flush, false);
                    slot.transfer.buffers.clear();
                    resubmit.push(index);
                }
                Some(ended) => finished.push_back((index, ended)),
            }
        });
        while let Some(index) = self.resubmit.pop() {
            if !self.submit(index) {
                self.finished.push_back((index, Ended::Failed));
            }
        }
        while let Some((index, ended)) = self.finished.pop_front() {
            if let Some(tail) = self.slots[index].tail.take() {
                let joined = &self.slots[index].transfer;
                let moved = self.slots[tail].transfer.left.saturating_sub(joined.left);
                self.slots[tail].transfer.moved = moved;
                self.slots[index].transfer.moved -= moved;
                self.finished.push_front((tail, ended));
            }
            let slot = &self.slots[index];
            self.count(slot, ended);
            let written = match slot.transfer.op {
                DiskOp::Read { .. } => u32::try_from(slot.transfer.moved).unwrap_or(u32::MAX),
                _ => 0,
            };
            let (head, reply, queue) = (slot.head, slot.reply, slot.queue);
            self.free.push(index);
            if let Some(active) = queues.get_mut(queue) {
                let written = written.saturating_add(P::answer(reply, ended, mem)?);
                chain::push_used(&mut active.queue, mem, head, written)?;
            }
        }
        Ok(())
    }

    fn count(&self, slot: &Slot<P::Reply>, ended: Ended) {
        match ended {
            Ended::Failed => self.counters.errors.count(),
            Ended::Unsupported => self.counters.refused.count(),
            Ended::Done => self.counters.count(slot.transfer.op, slot.transfer.moved),
        }
    }

    /// Waits for all requests in flight, and takes no new ones.
    pub(super) fn drain(
        &mut self,
        queues: &mut [ActiveQueue],
        mem: &GuestMemory,
        interrupt: &VirtioInterrupt,
    ) {
        if let Some(member) = &mut self.member {
            member.stop();
        }
        loop {
            // If a queue is broken, its requests finish without a response.
            let answered = self.complete(queues, mem).is_ok();
            if self.in_flight() == 0 {
                break;
            }
            if !answered {
                continue;
            }
            let _ = self.backend.commit();
            if self.backend.wait().is_err() {
                // The kernel may still access the buffers, so the wait must be retried.
                std::thread::sleep(Duration::from_millis(1));
            }
        }
        self.report_in_flight();
        for active in queues {
            if chain::wants_interrupt(&mut active.queue, mem).unwrap_or(false) {
                interrupt.signal_queue(active.index);
            }
        }
    }

    fn report_in_flight(&mut self) {
        let now = self.in_flight() as u64;
        let before = std::mem::replace(&mut self.reported, now);
        self.counters.add_in_flight(now.wrapping_sub(before));
    }

    fn in_flight(&self) -> usize {
        self.slots.len() - self.free.len()
    }
}

#[cfg(test)]
impl<P: Protocol> BlockWorker<P> {
    pub(super) fn throttle(&mut self) -> &mut Throttle {
        &mut self.throttle
    }
}

enum Submission {
    InFlight,
    /// The request is empty.
    Empty,
    Failed,
}
