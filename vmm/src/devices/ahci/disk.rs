//! The worker thread of a SATA disk: executes ATA commands on the disk's backend.
//!
//! Commands that are not queued run one at a time, and their data passes through a buffer of the
//! worker. A guest's scatter list can therefore have any length and alignment, and the host kernel
//! never writes to the memory of an abandoned command. [`queue`] executes queued commands.

#![allow(unsafe_code)] // UNSAFETY: a backend is given the address of the buffer; see `DiskBackend::submit`.

mod queue;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use zerocopy::IntoBytes;

use self::queue::Queue;
use super::ata::{DiskSettings, Request, Sectors, TRIM_BYTES};
use super::command::{Command, Scatter};
use super::device::DiskCounters;
use super::hba::Job;
use super::layout::HostFis;
use super::ncq::{self, READ_QUEUED, WRITE_QUEUED};
use super::worker::{ABORTED, End, Shared, Stopped};
use crate::config::{DiskIdentity, RateLimits};
use crate::devices::common::Controls;
use crate::devices::common::disk_metrics::BlockCounters;
use crate::devices::common::event_loop::{self, EventHandler, Events, Next, WAKE};
use crate::devices::common::resize::{Resizer, Size};
use crate::devices::common::throttle::Throttle;
use crate::devices::common::wait::Trigger;
use crate::devices::common::worker_thread::DeviceWorker;
use crate::disk::transfer::{Ended, Transfer};
use crate::disk::{Access, Blocks, DiskBackend, DiskOp, IoVec};
use crate::pause::Resets;
use crate::rate_limit::Clock;

/// The largest request to the backend. Longer commands are split.
const CHUNK: usize = 1 << 20;
/// The buffer's alignment, which suits direct I/O.
const ALIGN: usize = 4096;
/// Error register: the data could not be read.
const UNCORRECTABLE: u8 = 0x40;
/// The delay before a failed system call is repeated.
const RETRY: Duration = Duration::from_millis(1);

const LIMIT: u64 = 1;
const SIZE: u64 = 2;

/// The configuration of a SATA disk.
#[derive(Debug, Clone)]
pub struct SataConfig {
    /// Name in messages.
    pub id: String,
    /// Serial number, truncated to 20 bytes.
    pub serial: String,
    /// ATA has no read-only disks, so writes to one are aborted.
    pub access: Access,
    /// Rate limits.
    pub limits: RateLimits,
    /// Whether the disk has native command queuing.
    pub ncq: bool,
    /// Pauses the guest while a stop or a reset of the port waits for the storage.
    pub resets: Resets,
}

/// What has become of a job.
enum Progress {
    /// It has ended, after transferring so many bytes.
    Ended(End, u32),
    /// It has to wait for the rate limit, or for the queue to become empty.
    Deferred,
    /// The queue has it.
    Queued,
}

pub struct DiskWorker {
    shared: Arc<Shared>,
    backend: Box<dyn DiskBackend>,
    config: SataConfig,
    pub(super) identity: DiskIdentity,
    blocks: Blocks,
    size: Arc<Size>,
    throttle: Throttle,
    counters: BlockCounters,
    events: Events,
    buffer: Vec<u8>,
    transfer: Transfer,
    queue: Queue,
}

impl EventHandler for DiskWorker {
    type Error = io::Error;

    fn events(&mut self) -> &mut Events {
        &mut self.events
    }

    fn process(&mut self) -> io::Result<Next> {
        // A command's wait can consume a wake-up, so the loop sleeps only after an idle step.
        Ok(match self.step() {
            true => Next::Repeat,
            false => Next::for_disk(self.queue.in_flight.count_ones() as usize),
        })
    }

    fn event(&mut self, token: u64) -> io::Result<()> {
        if token == LIMIT {
            self.throttle.woken();
        } else {
            let (mut size, sector) = (self.size.get(), self.blocks.logical.into());
            self.size.grow(&mut size, sector, self.backend.as_mut());
        }
        Ok(())
    }
}

impl DeviceWorker for DiskWorker {
    fn exit(&mut self, result: io::Result<()>) {
        if let Err(error) = result {
            self.counters.faults.report_exit(&error);
        }
        // Abandons the queued commands, so that `advance_queue` waits for them.
        self.shared.hba().over = true;
        while self.advance_queue() {}
    }
}

impl DiskWorker {
    pub fn new(
        config: &SataConfig,
        backend: Box<dyn DiskBackend>,
        shared: Arc<Shared>,
    ) -> io::Result<Self> {
        let blocks = backend.blocks();
        let sector = u64::from(blocks.logical);
        let size = Size::new(backend.size() / sector * sector)?;
        let counters = BlockCounters::new(&config.id);
        let throttle = counters.throttle(&config.limits, Clock::monotonic())?;
        let events = Events::new()?;
        let waiter = &events.waiter;
        waiter.add(backend.completion_event(), WAKE, Trigger::Edge)?;
        throttle.watch(waiter, LIMIT)?;
        waiter.add(&size.event, SIZE, Trigger::Level)?;
        Ok(Self {
            shared,
            backend,
            config: config.clone(),
            identity: DiskIdentity::default(),
            blocks,
            size,
            throttle,
            counters,
            events,
            buffer: vec![0; CHUNK + ALIGN],
            transfer: Transfer::EMPTY,
            queue: Queue::default(),
        })
    }

    pub fn size(&self) -> Arc<Size> {
        Arc::clone(&self.size)
    }

    pub fn controls(&self) -> Controls {
        Controls {
            resizer: Some(Resizer {
                size: self.size(),
                bell: None,
            }),
            limits: vec![self.throttle.setter()],
        }
    }

    pub fn counters(&self) -> DiskCounters {
        self.counters.list()
    }

    /// Starts the next command, or else serves the queue. Returns false if there is nothing to do.
    pub fn step(&mut self) -> bool {
        // A snapshot sets its overlay before it resumes the controller. Taking the job first
        // guarantees that no command issued after the snapshot goes to the old file.
        let job = match self.throttle.is_waiting() || !self.queue.takes_jobs() {
            true => None,
            false => self.shared.hba().next_job(),
        };
        if self.size.serve_cover(&mut self.backend) {
            let event = self.backend.completion_event();
            if let Err(error) = self.events.waiter.add(event, WAKE, Trigger::Edge) {
                self.counters.faults.report(&error);
            }
        }
        self.size.serve_flush(self.backend.as_mut());
        let Some(job) = job else {
            return self.advance_queue();
        };
        match self.execute(&job) {
            Ok(Progress::Ended(end, bytes)) => self.shared.finish(&job, Ok((end, bytes))),
            Err(stopped) => self.shared.finish(&job, Err(stopped)),
            Ok(Progress::Queued) => {}
            Ok(Progress::Deferred) => {
                self.shared.hba().defer(&job);
                self.shared.idle.notify_all();
            }
        }
        true
    }

    fn execute(&mut self, job: &Job) -> Result<Progress, Stopped> {
        let shared = Arc::clone(&self.shared);
        let command = Command::read(&shared.memory, job.header)?;
        let (Some(command), Some(disk)) = (command, shared.port(job, |port| port.disk)?) else {
            return Ok(Progress::Ended(End::failed(ABORTED), 0));
        };
        let is_command = command.fis.flags & 0x80 != 0;
        if self.config.ncq
            && is_command
            && matches!(command.fis.command, READ_QUEUED | WRITE_QUEUED)
        {
            return self.execute_queued(job, &command, disk);
        }
        if !self.queue.is_empty() {
            return Ok(self.queue.block());
        }
        if !is_command {
            return Ok(Progress::Ended(
                shared.control(job, command.fis.control)?,
                0,
            ));
        }
        let request = match disk.decode(&command.fis, self.config.access, self.config.ncq) {
            Ok(request) => request,
            Err(error) => return Ok(Progress::Ended(self.refuse(&command.fis, error), 0)),
        };
        let bytes = match request {
            Request::Read { sectors, .. } | Request::Write { sectors, .. } => {
                Some(self.extent(sectors).1)
            }
            Request::Trim | Request::Flush => Some(0),
            _ => None,
        };
        let buffers = || command.scatter(Arc::clone(&shared.memory));
        if let Some(bytes) = bytes {
            if !buffers().holds(bytes)? {
                return Ok(Progress::Ended(self.refuse(&command.fis, ABORTED), 0));
            }
            if !self.throttle.admits(bytes) {
                return Ok(Progress::Deferred);
            }
        }
        let mut buffers = buffers();
        let end = self.perform(job, &command.fis, request, disk, &mut buffers)?;
        Ok(Progress::Ended(end, buffers.written()))
    }

    fn perform(
        &mut self,
        job: &Job,
        fis: &HostFis,
        request: Request,
        disk: DiskSettings,
        buffers: &mut Scatter,
    ) -> Result<End, Stopped> {
        let success = |count, by_pio| End {
            count,
            by_pio,
            ..End::good()
        };
        let outcome = |succeeded| match succeeded {
            true => success(0, false),
            false => End::failed(ABORTED),
        };
        Ok(match request {
            Request::Read { sectors, pio } => match self.read(job, sectors, buffers)? {
                true => success(0, pio),
                false => End::failed(UNCORRECTABLE),
            },
            Request::Write { sectors, durable } => {
                outcome(self.write(job, sectors, buffers)? && (!durable || self.flush()))
            }
            Request::Flush => outcome(self.flush()),
            Request::Trim => {
                let mut data = [0; TRIM_BYTES];
                if !buffers.read(&mut data)? {
                    return Ok(self.refuse(fis, ABORTED));
                }
                // After a reset the guest may have reused the buffer that held the ranges.
                self.shared.port(job, |_| ())?;
                match disk.trim_ranges(&data) {
                    Ok(ranges) => outcome(ranges.into_iter().all(|range| self.discard(range))),
                    Err(error) => self.refuse(fis, error),
                }
            }
            Request::Identify => {
                let identity = disk.identify(
                    &self.config.serial,
                    &self.identity,
                    self.blocks,
                    self.config.ncq,
                );
                self.shared.deliver(job, buffers, &identity)?;
                success(0, true)
            }
            Request::ReadLog { errors: false } => {
                self.shared.deliver(job, buffers, &ncq::log_directory())?;
                success(0, true)
            }
            Request::ReadLog { errors: true } => {
                let failure = self
                    .shared
                    .port(job, |port| port.ncq.as_mut()?.failure.take())?;
                self.shared
                    .deliver(job, buffers, &ncq::error_log(failure))?;
                success(0, true)
            }
            Request::Diagnose => End::disk_signature(),
            Request::SetWriteThrough(write_through) => {
                let settings = DiskSettings {
                    write_through,
                    ..disk
                };
                self.shared.port(job, |port| port.disk = Some(settings))?;
                outcome(!write_through || self.flush())
            }
            Request::Acknowledge(count) => success(count, false),
        })
    }

    fn refuse(&self, fis: &HostFis, error: u8) -> End {
        self.count_refusal(fis, error);
        End::failed(error)
    }

    fn count_refusal(&self, fis: &HostFis, error: u8) {
        self.counters.refused.count();
        let details = format_args!("error {error:#04x}, FIS {:02x?}", fis.as_bytes());
        self.counters.refusals.report("ATA", fis.command, details);
    }

    /// The offset and the length of `sectors`, in bytes.
    fn extent(&self, sectors: Sectors) -> (u64, u64) {
        let sector = u64::from(self.blocks.logical);
        (sectors.first * sector, sectors.count * sector)
    }

    /// The offset and the length of each backend request for `sectors`.
    fn chunks(&self, sectors: Sectors) -> impl Iterator<Item = (u64, usize)> + use<> {
        let (start, len) = self.extent(sectors);
        let offsets = (0..len).step_by(CHUNK);
        offsets.map(move |done| (start + done, CHUNK.min((len - done) as usize)))
    }

    fn data(&mut self, len: usize) -> &mut [u8] {
        let address = self.buffer.as_ptr().addr();
        &mut self.buffer[address.next_multiple_of(ALIGN) - address..][..len]
    }

    fn read(&mut self, job: &Job, sectors: Sectors, to: &mut Scatter) -> Result<bool, Stopped> {
        for (offset, len) in self.chunks(sectors) {
            if self.submit_and_wait(DiskOp::Read { offset }, len) != Ended::Done {
                return Ok(false);
            }
            let shared = Arc::clone(&self.shared);
            if !shared.deliver(job, to, self.data(len))? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn write(&mut self, job: &Job, sectors: Sectors, from: &mut Scatter) -> Result<bool, Stopped> {
        for (offset, len) in self.chunks(sectors) {
            let is_complete = from.read(self.data(len))?;
            // After a reset the guest may have reused the buffers, so the data would be wrong.
            self.shared.port(job, |_| ())?;
            if !is_complete || self.submit_and_wait(DiskOp::Write { offset }, len) != Ended::Done {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn flush(&mut self) -> bool {
        self.submit_and_wait(DiskOp::Flush, 0) == Ended::Done
    }

    /// TRIM is advice, so it succeeds on a volume that cannot release space.
    fn discard(&mut self, sectors: Sectors) -> bool {
        let (offset, len) = self.extent(sectors);
        self.submit_and_wait(DiskOp::Discard { offset, len }, 0) != Ended::Failed
    }

    /// Executes one backend request, on the first `len` bytes of the buffer.
    fn submit_and_wait(&mut self, op: DiskOp, len: usize) -> Ended {
        let data = IoVec::new(self.data(len).as_mut_ptr(), len);
        let transfer = &mut self.transfer;
        (transfer.op, transfer.left, transfer.moved) = (op, len as u64, 0);
        transfer.buffers.clear();
        transfer.buffers.extend((len > 0).then_some(data));
        self.counters.set_in_flight(1);
        let ended = loop {
            let Transfer { op, buffers, .. } = &self.transfer;
            // SAFETY: `self.buffer` and `self.transfer.buffers` are not moved, resized or accessed
            // until `completion` returns, which it does only with this request's completion.
            if unsafe { self.backend.submit(0, *op, buffers) }.is_err() {
                break Ended::Failed;
            }
            let result = self.completion();
            if let Some(ended) = self.transfer.after(result) {
                break ended;
            }
        };
        self.counters.set_in_flight(0);
        match ended {
            Ended::Done => self.counters.count(op, self.transfer.moved),
            Ended::Failed => self.counters.errors.count(),
            Ended::Unsupported => {}
        }
        ended
    }

    /// Waits for the request in flight.
    fn completion(&mut self) -> io::Result<u32> {
        let mut completed = None;
        loop {
            self.backend
                .complete(&mut |_, result| completed = Some(result));
            let is_committed = self.backend.commit().is_ok();
            if let Some(result) = completed.take() {
                return result;
            }
            let is_draining = {
                let hba = self.shared.hba();
                hba.stands || hba.over
            };
            // While the VM is saved or stopped, only the backend's own wait retries a stalled
            // request or gives it up.
            let has_failed = match (is_committed, is_draining) {
                (false, _) => true,
                (true, true) => self.backend.wait().is_err(),
                (true, false) => event_loop::wait(self, Next::Poll).is_err(),
            };
            if has_failed {
                std::thread::sleep(RETRY);
            }
        }
    }
}

#[cfg(test)]
impl DiskWorker {
    /// Whether the backend has signalled completions since the last call.
    pub(super) fn take_completion_event(&self) -> bool {
        self.backend.completion_event().read().is_ok()
    }

    /// Makes a fake backend complete one of the requests that it withholds.
    pub(super) fn wait_for_backend(&mut self) {
        self.backend.wait().unwrap();
    }
}
