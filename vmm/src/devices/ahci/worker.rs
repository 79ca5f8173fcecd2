//! Executes CD-ROM commands, and reports the result of any command by FISes and an interrupt.

use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use vm_memory::{Bytes, GuestAddress, GuestMemoryError};
use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};
use zerocopy::IntoBytes;

use super::command::{Command, Scatter};
use super::hba::{FAILED, Hba, IS_BUS_FATAL, IS_PIO, IS_REGISTER, IS_TASK_FILE, Job, READY};
use super::identity;
use super::layout::{CommandHeader, DeviceFis, PIO_SETUP, REGISTER_D2H};
use super::medium::BLOCK;
use super::packet::{Answer, READ_ERROR, Sense};
use crate::devices::common::event_loop::{EventHandler, Events, Next};
use crate::devices::common::refusals::RefusalLog;
use crate::devices::common::worker_thread::DeviceWorker;
use crate::memory::GuestMemory;

/// The size of one read from a disc. The guest can abandon a command between two reads.
const CHUNK: usize = 64 << 10;

const NOP: u8 = 0x00;
const DEVICE_RESET: u8 = 0x08;
const PACKET: u8 = 0xa0;
const IDENTIFY_PACKET_DEVICE: u8 = 0xa1;
const IDENTIFY_DEVICE: u8 = 0xec;
const SET_FEATURES: u8 = 0xef;
const CHECK_POWER_MODE: u8 = 0xe5;
/// STANDBY IMMEDIATE, IDLE IMMEDIATE, STANDBY, IDLE, SLEEP, FLUSH CACHE. They have no effect.
const IGNORED: [u8; 6] = [0xe0, 0xe1, 0xe2, 0xe3, 0xe6, 0xe7];

/// Error: the command was aborted; the key of the sense data is in the upper half.
pub const ABORTED: u8 = 0x04;
/// In the sector count: the command has ended, and the last transfer went to the host.
const ENDED: u8 = 0b11;
/// The cylinder registers of an ATAPI device that was asked as if it were a disk.
const PACKET_DEVICE: [u8; 2] = [0x14, 0xeb];

/// The flags of a FIS.
const FIS_INTERRUPT: u8 = 1 << 6;
const FIS_TO_HOST: u8 = 1 << 5;

/// The controller as vCPUs, the worker and the control socket share it.
pub struct Shared {
    hba: Mutex<Hba>,
    /// For the CD-ROM drives. A disk has its own log.
    refusals: RefusalLog,
    /// Signalled when a command has ended or was deferred.
    pub idle: Condvar,
    /// Wakes the worker.
    pub bell: Arc<EventFd>,
    /// Guest memory.
    pub memory: Arc<GuestMemory>,
}

/// The worker of all CD-ROM drives. It executes one command at a time.
pub(super) struct CdromWorker {
    pub(super) shared: Arc<Shared>,
    pub(super) events: Events,
}

impl EventHandler for CdromWorker {
    type Error = io::Error;

    fn events(&mut self) -> &mut Events {
        &mut self.events
    }

    fn process(&mut self) -> io::Result<Next> {
        let Some(job) = self.shared.hba().next_job() else {
            return Ok(Next::Wait);
        };
        self.shared.execute(&job);
        Ok(Next::Repeat)
    }

    fn event(&mut self, _: u64) -> io::Result<()> {
        Ok(())
    }
}

impl DeviceWorker for CdromWorker {
    fn exit(&mut self, result: io::Result<()>) {
        if let Err(error) = result {
            eprintln!("vmm: the CD-ROM worker has exited: {error}");
        }
    }
}

/// How a command ended.
pub struct End {
    pub status: u8,
    pub error: u8,
    pub count: u8,
    pub cylinder: [u8; 2],
    /// The data was transferred by PIO.
    pub by_pio: bool,
}

impl End {
    pub fn good() -> Self {
        Self {
            status: READY,
            error: 0,
            count: ENDED,
            cylinder: [0; 2],
            by_pio: false,
        }
    }

    pub fn failed(error: u8) -> Self {
        Self {
            status: READY | FAILED,
            error,
            ..Self::good()
        }
    }

    fn check(sense: Sense) -> Self {
        Self::failed(sense.key << 4 | ABORTED)
    }

    /// What a disk reports after a reset or a passed diagnostic.
    pub fn disk_signature() -> Self {
        Self {
            cylinder: [0; 2],
            ..Self::signature()
        }
    }

    /// What a CD-ROM drive reports after a reset.
    fn signature() -> Self {
        Self {
            error: 1,
            count: 1,
            cylinder: PACKET_DEVICE,
            ..Self::good()
        }
    }
}

/// The guest has abandoned the command.
pub struct Unwanted;

/// Why a command has no result.
pub enum Stopped {
    Unwanted,
    Memory(#[expect(dead_code, reason = "only the variant matters")] GuestMemoryError),
}

impl From<Unwanted> for Stopped {
    fn from(_: Unwanted) -> Self {
        Self::Unwanted
    }
}

impl From<GuestMemoryError> for Stopped {
    fn from(error: GuestMemoryError) -> Self {
        Self::Memory(error)
    }
}

impl Shared {
    /// Fails if the host cannot create an eventfd.
    pub fn new(hba: Hba, memory: Arc<GuestMemory>) -> io::Result<Self> {
        Ok(Self {
            hba: Mutex::new(hba),
            refusals: RefusalLog::new("cdrom".into()),
            idle: Condvar::new(),
            bell: Arc::new(EventFd::new(EFD_NONBLOCK)?),
            memory,
        })
    }

    /// The registers.
    pub fn hba(&self) -> MutexGuard<'_, Hba> {
        self.hba.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Wakes the worker.
    pub fn wake(&self) {
        // Fails only when the counter is full, and then the worker is being woken already.
        let _ = self.bell.write(1);
    }

    /// Executes one command.
    pub fn execute(&self, job: &Job) {
        self.finish(job, self.perform(job));
    }

    /// Reports how a command ended and how many bytes it transferred.
    pub fn finish(&self, job: &Job, done: Result<(End, u32), Stopped>) {
        let mut hba = self.hba();
        let (outcome, interrupts) = match done {
            Ok((end, written)) => match self.report(&mut hba, job, &end, written) {
                Ok(interrupts) => ((end.status, end.error), interrupts),
                Err(_) => (self.broken(&hba), IS_BUS_FATAL),
            },
            Err(Stopped::Memory(_)) => (self.broken(&hba), IS_BUS_FATAL),
            Err(Stopped::Unwanted) => ((READY, 0), 0),
        };
        hba.complete(job, outcome, interrupts);
        drop(hba);
        // A pause may be waiting for this command.
        self.idle.notify_all();
    }

    /// Starts no further command, and waits for those in flight.
    pub fn pause(&self) {
        let mut hba = self.hba();
        hba.stands = true;
        self.wake();
        while hba.is_busy() {
            hba = self.idle.wait(hba).unwrap_or_else(PoisonError::into_inner);
        }
    }

    fn broken(&self, hba: &Hba) -> (u8, u8) {
        hba.broken.count();
        (READY, 0)
    }

    /// Writes a command's result to guest memory, and returns the interrupts to raise.
    fn report(
        &self,
        hba: &mut Hba,
        job: &Job,
        end: &End,
        written: u32,
    ) -> Result<u32, GuestMemoryError> {
        let Some(port) = hba.wanted(job) else {
            return Ok(0);
        };
        let offset = std::mem::offset_of!(CommandHeader, transferred) as u64;
        let at = GuestAddress(job.header.wrapping_add(offset));
        self.memory.write_slice(&written.to_le_bytes(), at)?;
        let mut interrupts = IS_REGISTER;
        if end.status & FAILED != 0 {
            interrupts |= IS_TASK_FILE;
        }
        if !port.receives() {
            return Ok(interrupts);
        }
        let received = port.received();
        // A disk reports its whole signature, whose first LBA byte is 1.
        let is_signature = end.status & FAILED == 0 && end.error == 1;
        let lba = u8::from(port.disk.is_some() && is_signature);
        let put = |(kind, offset): (u8, u64), flags: u8| {
            let mut fis = DeviceFis::new(kind, end.status);
            (fis.flags, fis.error, fis.count) = (flags, end.error, end.count);
            fis.lba = [lba, end.cylinder[0], end.cylinder[1]];
            if kind == PIO_SETUP.0 {
                fis.pio_end_status = end.status;
                fis.pio_bytes.set(written as u16);
            }
            let at = GuestAddress(received.wrapping_add(offset));
            self.memory.write_slice(fis.as_bytes(), at)
        };
        if end.by_pio {
            interrupts |= IS_PIO;
            put(PIO_SETUP, FIS_INTERRUPT | FIS_TO_HOST)?;
        }
        put(REGISTER_D2H, FIS_INTERRUPT)?;
        Ok(interrupts)
    }

    /// Executes a CD-ROM command. Returns its result and the number of bytes transferred.
    fn perform(&self, job: &Job) -> Result<(End, u32), Stopped> {
        let Some(command) = Command::read(&self.memory, job.header)? else {
            return Ok((End::failed(ABORTED), 0));
        };
        let fis = &command.fis;
        if fis.flags & 0x80 == 0 {
            return Ok((self.control(job, fis.control)?, 0));
        }
        let mut scatter = command.scatter(Arc::clone(&self.memory));
        let end = match fis.command {
            PACKET => {
                let by_dma = fis.features & 1 != 0;
                self.packet(job, &command.packet, &mut scatter)
                    .map(|end| End {
                        by_pio: !by_dma && scatter.written() > 0,
                        ..end
                    })?
            }
            IDENTIFY_PACKET_DEVICE => {
                self.deliver(job, &mut scatter, &identity::identify(job.port))?;
                End {
                    by_pio: true,
                    count: 0,
                    ..End::good()
                }
            }
            DEVICE_RESET => {
                self.port(job, |port| port.reset_device())?;
                End::signature()
            }
            IDENTIFY_DEVICE => End {
                cylinder: PACKET_DEVICE,
                count: 1,
                ..End::failed(ABORTED)
            },
            CHECK_POWER_MODE => End {
                count: 0xff,
                ..End::good()
            },
            command if command == SET_FEATURES || IGNORED.contains(&command) => End {
                count: 0,
                ..End::good()
            },
            NOP => End::failed(ABORTED),
            opcode => {
                self.refusals
                    .report("ATA", opcode, format_args!("FIS {:02x?}", fis.as_bytes()));
                End::failed(ABORTED)
            }
        };
        Ok((end, scatter.written()))
    }

    /// Applies `act` to the job's port, unless the guest has abandoned the job.
    pub fn port<R>(
        &self,
        job: &Job,
        act: impl FnOnce(&mut super::hba::Port) -> R,
    ) -> Result<R, Unwanted> {
        self.hba().wanted(job).map(act).ok_or(Unwanted)
    }

    /// Copies data to the guest, unless it has abandoned the job. The copy holds the controller's
    /// lock, so a reset cannot overtake it. Returns whether all of the data fitted.
    pub fn deliver(&self, job: &Job, to: &mut Scatter, data: &[u8]) -> Result<bool, Stopped> {
        Ok(self.port(job, |_| to.write(data))??)
    }

    /// Handles a write to the device control register, which starts or ends a software reset.
    pub fn control(&self, job: &Job, control: u8) -> Result<End, Unwanted> {
        self.port(job, |port| {
            let wanted = control & 4 != 0;
            if port.resetting && !wanted {
                port.reset_device();
                return match port.disk {
                    Some(_) => End::disk_signature(),
                    None => End::signature(),
                };
            }
            port.resetting = wanted;
            End::good()
        })
    }

    fn packet(&self, job: &Job, packet: &[u8; 12], scatter: &mut Scatter) -> Result<End, Stopped> {
        let (answer, medium) = self.port(job, |port| {
            let answer = port.drive.command(packet);
            (answer, port.drive.medium().cloned())
        })?;
        let (first, count) = match answer {
            Err(sense) => {
                // Other sense keys report the state of the drive.
                const ILLEGAL_REQUEST: u8 = 5;
                if sense.key == ILLEGAL_REQUEST {
                    let details = format_args!("{sense:x?}, CDB {packet:02x?}");
                    self.refusals.report("ATAPI", packet[0], details);
                }
                return Ok(End::check(sense));
            }
            Ok(Answer::Data(data)) => {
                self.deliver(job, scatter, &data)?;
                return Ok(End::good());
            }
            Ok(Answer::Blocks { first, count }) => (first, count),
        };
        let mut buffer = vec![0; CHUNK];
        let mut at = u64::from(first) * BLOCK;
        let end = at + u64::from(count) * BLOCK;
        while at < end {
            let len = usize::try_from(end - at).unwrap_or(CHUNK).min(CHUNK);
            let chunk = &mut buffer[..len];
            let read = medium.as_ref().map(|medium| medium.read(at, chunk));
            if !matches!(read, Some(Ok(()))) {
                self.port(job, |port| port.drive.fail(READ_ERROR))?;
                return Ok(End::check(READ_ERROR));
            }
            if !self.deliver(job, scatter, chunk)? {
                break;
            }
            at += len as u64;
        }
        Ok(End::good())
    }
}
