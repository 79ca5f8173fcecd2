//! The controller's registers (AHCI 1.3.1 §3): all of its state, in plain fields.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use serde::{Deserialize, Serialize};

use super::ata::DiskSettings;
use super::ncq::NcqState;
use super::packet::Drive;
use super::window::Page;
use crate::metrics::Counter;
use crate::pause::{ResetHold, Resets};
use crate::pci::intx::IntxLine;
use crate::pci::msi::MsiLine;
use crate::save::part::RestorePartError;

/// Most drives: as many ports as Intel's controller has.
pub const PORTS_MAX: usize = 6;
/// Bytes of the registers.
pub const BAR_SIZE: u64 = 0x1000;

const PORTS: u64 = 0x100;
const PORT_BYTES: u64 = 0x80;

/// The registers of a controller with one port, in the order in which a change becomes visible:
/// the status before the end of a command, and that before its interrupt (§5.3.8, §5.3.13).
const PORT_ORDER: [u64; 14] = [
    0x00, 0x04, 0x08, 0x0c, 0x14, 0x24, 0x28, 0x2c, 0x30, 0x20, 0x18, 0x34, 0x38, 0x10,
];
const GLOBAL_ORDER: [u64; 5] = [0x00, 0x0c, 0x10, 0x04, 0x08];

/// CAP: 32 command slots, AHCI only, first generation speed, list override, 64-bit addresses.
const CAPABILITIES: u32 = 31 << 8 | 1 << 18 | 1 << 20 | 1 << 24 | 1 << 31;
/// CAP: native command queuing.
const CAPABILITY_NCQ: u32 = 1 << 30;
const VERSION: u32 = 0x0001_0301;
const GHC_RESET: u32 = 1;
const GHC_INTERRUPTS: u32 = 1 << 1;
const GHC_AHCI: u32 = 1 << 31;

const CMD_START: u32 = 1;
const CMD_SPIN_UP: u32 = 1 << 1;
const CMD_POWER: u32 = 1 << 2;
const CMD_LIST_OVERRIDE: u32 = 1 << 3;
const CMD_RECEIVE: u32 = 1 << 4;
const CMD_RECEIVING: u32 = 1 << 14;
const CMD_RUNNING: u32 = 1 << 15;
const CMD_ATAPI: u32 = 1 << 24;
const CMD_WRITABLE: u32 = CMD_START | CMD_RECEIVE | CMD_ATAPI;

/// PxIS: a register FIS came.
pub const IS_REGISTER: u32 = 1;
/// PxIS: a PIO setup FIS came.
pub const IS_PIO: u32 = 1 << 1;
/// PxIS: a set device bits FIS came.
pub const IS_DEVICE_BITS: u32 = 1 << 3;
/// PxIS: the controller could not read or write memory.
pub const IS_BUS_FATAL: u32 = 1 << 29;
/// PxIS: the device's status is an error.
pub const IS_TASK_FILE: u32 = 1 << 30;
const IS_ALL: u32 = 0xfdc0_00ff;

/// Status: busy.
pub const BUSY: u8 = 0x80;
const DATA_REQUEST: u8 = 0x08;
/// Status: ready, seek complete.
pub const READY: u8 = 0x50;
/// Status: failed.
pub const FAILED: u8 = 0x01;

/// What an ATAPI device says after a reset (ATA/ATAPI-7 §9.12).
const SIGNATURE: u32 = 0xeb14_0101;
/// The signature of a disk.
const DISK_SIGNATURE: u32 = 0x0000_0101;
/// A device, connected, at first generation speed, awake.
const LINK_UP: u32 = 0x113;

/// A port and the drive on it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Port {
    command_list: u64,
    received: u64,
    interrupts: u32,
    enabled: u32,
    command: u32,
    /// Error and status.
    pub task_file: u16,
    signature: u32,
    link: u32,
    control: u32,
    errors: u32,
    issued: u32,
    /// The slot the worker has, and which was served last.
    busy: Option<u8>,
    last: u8,
    /// After an error nothing goes on until the driver has restarted the port.
    halted: bool,
    /// Counts what makes the worker's result worthless: a stop, a reset.
    epoch: u64,
    /// The first half of a software reset has been seen.
    pub resetting: bool,
    /// The drive.
    pub drive: Drive,
    /// Present if the port has a disk instead of a CD-ROM drive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<DiskSettings>,
    /// Present if the disk has native command queuing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ncq: Option<NcqState>,
    /// The epoch of the queued commands that the worker has, if it has any. They access guest
    /// memory until they end, so a stop or a reset of the port completes only then.
    #[serde(skip)]
    queued: Option<u64>,
    /// The epoch of the command in `busy`.
    #[serde(skip)]
    busy_epoch: u64,
}

impl Port {
    fn new(drive: Drive, disk: Option<DiskSettings>) -> Self {
        let mut port = Self {
            drive,
            disk,
            ..Self::default()
        };
        port.power_on();
        port
    }

    /// Registers as after power-on or a reset of the controller; the medium stays.
    fn power_on(&mut self) {
        let drive = std::mem::take(&mut self.drive);
        *self = Self {
            command: CMD_SPIN_UP | CMD_POWER,
            epoch: self.epoch + 1,
            busy: self.busy,
            busy_epoch: self.busy_epoch,
            disk: self.disk,
            ncq: self.ncq.map(|_| NcqState::default()),
            queued: self.queued,
            drive,
            ..Self::default()
        };
        self.reset_device();
    }

    /// The device has been reset and says who it is.
    pub fn reset_device(&mut self) {
        self.drive.reset();
        self.resetting = false;
        self.ncq = self.ncq.map(|_| NcqState::default());
        self.signature = match self.disk {
            Some(_) => DISK_SIGNATURE,
            None => SIGNATURE,
        };
        self.link = LINK_UP;
        self.task_file = 1 << 8 | u16::from(READY);
    }

    fn abandon(&mut self) {
        self.issued = 0;
        if let Some(ncq) = &mut self.ncq {
            ncq.active = 0;
        }
        self.halted = false;
        self.epoch += 1;
        self.task_file &= !u16::from(BUSY | DATA_REQUEST);
    }

    fn read(&self, register: u64) -> u32 {
        let running = self.command & CMD_START != 0 || self.is_stopping();
        match register {
            0x00 => self.command_list as u32,
            0x04 => (self.command_list >> 32) as u32,
            0x08 => self.received as u32,
            0x0c => (self.received >> 32) as u32,
            0x10 => self.interrupts,
            0x14 => self.enabled,
            0x18 => {
                let slot = u32::from(self.busy.unwrap_or(self.last)) << 8;
                let receiving = if self.receives() { CMD_RECEIVING } else { 0 };
                self.command | slot | receiving | if running { CMD_RUNNING } else { 0 }
            }
            0x20 if self.is_draining() => u32::from(self.task_file | u16::from(BUSY)),
            0x20 => u32::from(self.task_file),
            0x24 => self.signature,
            0x28 => self.link,
            0x2c => self.control,
            0x30 => self.errors,
            0x34 => self.ncq.map_or(0, |ncq| ncq.active),
            0x38 => self.issued,
            _ => 0,
        }
    }

    fn write(&mut self, register: u64, value: u32) {
        let low = |old: u64, mask: u32| (old >> 32) << 32 | u64::from(value & mask);
        let high = |old: u64| u64::from(old as u32) | u64::from(value) << 32;
        match register {
            0x00 => self.command_list = low(self.command_list, !0x3ff),
            0x04 => self.command_list = high(self.command_list),
            0x08 => self.received = low(self.received, !0xff),
            0x0c => self.received = high(self.received),
            0x10 => self.interrupts &= !value,
            0x14 => self.enabled = value & IS_ALL,
            0x18 => {
                let was_started = self.command & CMD_START != 0;
                self.command = self.command & !CMD_WRITABLE | value & CMD_WRITABLE;
                if value & CMD_LIST_OVERRIDE != 0 {
                    self.task_file &= !u16::from(BUSY | DATA_REQUEST);
                }
                if was_started && value & CMD_START == 0 {
                    self.abandon();
                }
            }
            0x2c => {
                let was_off = self.control & 0xf == 1;
                self.control = value & 0xfff;
                match value & 0xf {
                    1 => {
                        self.abandon();
                        self.link = 0;
                        self.task_file = 0x7f;
                    }
                    0 if was_off => self.reset_device(),
                    _ => {}
                }
            }
            0x30 => self.errors &= !value,
            0x34 if self.command & CMD_START != 0 => {
                if let Some(ncq) = &mut self.ncq {
                    ncq.active |= value;
                }
            }
            0x38 if self.command & CMD_START != 0 => self.issued |= value,
            _ => {}
        }
    }

    fn is_busy(&self) -> bool {
        self.busy.is_some() || self.queued.is_some()
    }

    /// Whether queued commands that the driver has abandoned are still in flight.
    fn is_draining(&self) -> bool {
        self.queued.is_some_and(|epoch| epoch != self.epoch)
    }

    /// Whether a disk still executes any abandoned command. A CD-ROM drive stops at once: it only
    /// reads, and discards the data.
    fn is_stopping(&self) -> bool {
        let is_abandoned = self.busy.is_some() && self.busy_epoch != self.epoch;
        self.disk.is_some() && (is_abandoned || self.is_draining())
    }

    /// The disk has queued the job's command, and can take the next one.
    pub fn accept(&mut self, job: &Job) {
        (self.busy, self.queued) = (None, Some(job.epoch));
        self.issued &= !(1 << job.slot);
        self.task_file = READY.into();
    }

    /// Sets the status, the error and interrupts. After an error the port halts.
    pub fn signal(&mut self, (status, error): (u8, u8), interrupts: u32) {
        if !self.halted {
            self.task_file = u16::from(error) << 8 | u16::from(status);
        }
        self.interrupts |= interrupts;
        self.halted |= status & FAILED != 0 || interrupts & IS_BUS_FATAL != 0;
    }

    /// Whether FISes go to memory.
    pub fn receives(&self) -> bool {
        self.command & CMD_RECEIVE != 0
    }

    /// Where they go.
    pub fn received(&self) -> u64 {
        self.received
    }
}

/// A command that the worker has taken.
#[derive(Debug, Clone, Copy)]
pub struct Job {
    /// The port.
    pub port: usize,
    /// The slot, 0 to 31.
    pub slot: u8,
    /// Where the command's header is.
    pub header: u64,
    epoch: u64,
}

impl Job {
    /// Whether the port was neither stopped nor reset between the two jobs.
    pub fn shares_epoch(&self, other: &Self) -> bool {
        self.epoch == other.epoch
    }
}

/// What is saved of [`Hba`].
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HbaState {
    control: u32,
    interrupts: u32,
    ports: Vec<Port>,
}

/// The controller.
#[derive(Debug)]
pub struct Hba {
    control: u32,
    interrupts: u32,
    ports: Vec<Port>,
    pub(super) line: Arc<MsiLine>,
    /// What the guest reads through a window, if the controller has one.
    pub(super) page: Option<Arc<Page>>,
    /// Asserted while an enabled interrupt is pending.
    pub intx: Arc<IntxLine>,
    /// The machine ends: the worker is to.
    pub over: bool,
    /// The machine is saved: no command begins.
    pub stands: bool,
    /// A reset of the controller waits for queued commands.
    is_resetting: bool,
    /// Present if the controller has a disk.
    resets: Option<Resets>,
    /// Pauses the guest while the disk is stopping. Windows waits for only 500 ms.
    hold: Option<ResetHold>,
    commands: Counter,
    /// Commands that could not be read from memory, or whose result could not be written.
    pub broken: Counter,
}

impl Hba {
    /// With a port for each drive.
    pub fn new(drives: Vec<Drive>, line: Arc<MsiLine>) -> Self {
        let ports = drives.into_iter().map(|drive| Port::new(drive, None));
        Self::with_ports(ports.collect(), line)
    }

    /// With one port, which has a disk.
    pub fn with_disk(disk: DiskSettings, ncq: bool, line: Arc<MsiLine>, resets: Resets) -> Self {
        let mut port = Port::new(Drive::default(), Some(disk));
        port.ncq = ncq.then(NcqState::default);
        Self {
            resets: Some(resets),
            ..Self::with_ports(vec![port], line)
        }
    }

    fn with_ports(ports: Vec<Port>, line: Arc<MsiLine>) -> Self {
        Self {
            control: GHC_AHCI,
            interrupts: 0,
            ports,
            line,
            page: None,
            intx: Arc::default(),
            over: false,
            stands: false,
            is_resetting: false,
            resets: None,
            hold: None,
            commands: Counter::default(),
            broken: Counter::default(),
        }
    }

    /// What is counted.
    pub fn counters(&self) -> [(&'static str, Counter); 3] {
        [
            ("commands_total", self.commands.clone()),
            ("broken_commands_total", self.broken.clone()),
            (
                "unroutable_interrupts_total",
                self.line.unroutable().clone(),
            ),
        ]
    }

    /// As after power-on.
    pub fn reset(&mut self) {
        self.control = GHC_AHCI;
        self.interrupts = 0;
        self.ports.iter_mut().for_each(Port::power_on);
        self.is_resetting = self.ports.iter().any(Port::is_draining);
        // The removal of a controller need not pause the guest for a command that is not queued.
        if self.is_resetting {
            self.hold_guest();
        }
        self.update_intx();
    }

    fn hold_guest(&mut self) {
        if self.hold.is_none() && self.ports.iter().any(Port::is_stopping) {
            self.hold = self.resets.as_ref().map(Resets::hold);
        }
    }

    /// Updates the page. This must follow each change of a register, and precede its interrupt.
    pub(super) fn publish(&self) {
        let (Some(page), [port]) = (&self.page, &self.ports[..]) else {
            return;
        };
        let put = |at: u64, value| page.0[at as usize / 4].store(value, Ordering::Release);
        for register in PORT_ORDER {
            put(PORTS + register, port.read(register));
        }
        for register in GLOBAL_ORDER {
            put(register, self.read(register));
        }
    }

    fn release_guest(&mut self) {
        self.publish();
        self.hold
            .take_if(|_| !self.ports.iter().any(Port::is_stopping));
    }

    /// A port, if there are so many.
    pub fn port(&mut self, index: usize) -> Option<&mut Port> {
        self.ports.get_mut(index)
    }

    /// Only a controller with a single port, which has a disk, can have queuing.
    fn has_ncq(&self) -> bool {
        self.ports.iter().any(|port| port.ncq.is_some())
    }

    fn place(offset: u64) -> Option<(usize, u64)> {
        let offset = offset.checked_sub(PORTS)?;
        let index = usize::try_from(offset / PORT_BYTES).ok()?;
        Some((index, offset % PORT_BYTES))
    }

    /// Reads a register; `offset` is a multiple of four.
    pub fn read(&self, offset: u64) -> u32 {
        if let Some((index, register)) = Self::place(offset) {
            return self.ports.get(index).map_or(0, |port| port.read(register));
        }
        match offset {
            0x00 if self.has_ncq() => CAPABILITIES | CAPABILITY_NCQ,
            0x00 => CAPABILITIES | (self.ports.len() as u32).saturating_sub(1),
            0x04 if self.is_resetting => self.control | GHC_RESET,
            0x04 => self.control,
            0x08 => self.interrupts,
            0x0c => (1 << self.ports.len()) - 1,
            0x10 => VERSION,
            _ => 0,
        }
    }

    /// Writes a register. True if there may be work now.
    pub fn write(&mut self, offset: u64, value: u32) -> bool {
        if let Some((index, register)) = Self::place(offset) {
            if let Some(port) = self.ports.get_mut(index) {
                port.write(register, value);
                // Only PxIE can cause an interrupt. With queuing, the driver writes the other
                // registers while one is pending, and each write would repeat the message.
                if port.ncq.is_none() || register == 0x14 {
                    self.collect();
                }
            }
            self.publish();
            self.hold_guest();
            // Only PxCI adds work: whatever lets a stopped port run again also clears that register.
            return register == 0x38;
        }
        match offset {
            0x04 if value & GHC_RESET != 0 => self.reset(),
            0x04 => {
                self.control = GHC_AHCI | value & GHC_INTERRUPTS;
                self.collect();
            }
            0x08 => {
                self.interrupts &= !value;
                self.collect();
            }
            _ => {}
        }
        self.hold_guest();
        false
    }

    /// Port interrupts become the controller's, and a message each time something is there that was not told yet or is
    /// there still after the driver has looked (§10.7.2).
    pub fn collect(&mut self) {
        for (index, port) in self.ports.iter().enumerate() {
            if port.interrupts & port.enabled != 0 {
                self.interrupts |= 1 << index;
            }
        }
        if self.update_intx() {
            self.line.signal();
        }
    }

    /// Sets the level of the interrupt pin, and returns it.
    fn update_intx(&self) -> bool {
        self.publish();
        let pending = self.interrupts != 0 && self.control & GHC_INTERRUPTS != 0;
        self.intx.update(|| pending);
        pending
    }

    /// Whether the worker has a command.
    pub fn is_busy(&self) -> bool {
        self.ports.iter().any(Port::is_busy)
    }

    /// The registers of a controller that stands.
    pub fn state(&self) -> HbaState {
        HbaState {
            control: self.control,
            interrupts: self.interrupts,
            ports: self.ports.clone(),
        }
    }

    /// Becomes what [`Self::state`] said, with the discs that are in its drives.
    ///
    /// # Errors
    /// It had other drives.
    pub fn restore(&mut self, state: HbaState) -> Result<(), RestorePartError> {
        if state.ports.len() != self.ports.len() {
            return Err(RestorePartError::Sense("the CD-ROM drives differ"));
        }
        let fits = |(port, was): (&Port, &Port)| match (port.disk, was.disk) {
            (Some(disk), Some(was)) => was.sectors <= disk.sectors,
            (disk, was) => disk.is_none() && was.is_none(),
        };
        let queues_alike = |(port, was): (&Port, &Port)| port.ncq.is_some() == was.ncq.is_some();
        let mut pairs = self.ports.iter().zip(&state.ports);
        if !pairs.all(|pair| fits(pair) && queues_alike(pair)) {
            return Err(RestorePartError::Sense("the SATA disk differs"));
        }
        self.control = state.control;
        self.interrupts = state.interrupts;
        self.stands = true;
        for (port, was) in self.ports.iter_mut().zip(state.ports) {
            let mut drive = std::mem::take(&mut port.drive);
            drive.restore(was.drive);
            *port = Port {
                drive,
                busy: None,
                ..was
            };
        }
        self.update_intx();
        Ok(())
    }

    /// Goes on, and tells once more of what is there.
    pub fn resume(&mut self) {
        self.stands = false;
        self.collect();
    }

    /// The next command, if one may begin.
    pub fn next_job(&mut self) -> Option<Job> {
        if self.stands || self.over {
            return None;
        }
        for (index, port) in self.ports.iter_mut().enumerate() {
            let may = port.command & CMD_START != 0 && !port.halted && port.busy.is_none();
            if !may || port.issued == 0 {
                continue;
            }
            // The one behind the last one is next.
            let turn = (u32::from(port.last) + 1) % 32;
            let slot = (port.issued.rotate_right(turn).trailing_zeros() + turn) % 32;
            let slot = slot as u8;
            (port.busy, port.busy_epoch, port.last) = (Some(slot), port.epoch, slot);
            port.task_file |= u16::from(BUSY);
            self.commands.count();
            let job = Job {
                port: index,
                slot,
                header: port.command_list.wrapping_add(u64::from(slot) * 32),
                epoch: port.epoch,
            };
            self.publish();
            return Some(job);
        }
        None
    }

    /// Returns a job that has not begun, so that it is the next one again.
    pub fn defer(&mut self, job: &Job) {
        if let Some(port) = self.ports.get_mut(job.port) {
            (port.busy, port.last) = (None, (job.slot + 31) % 32);
        }
        self.release_guest();
    }

    /// The worker has no queued command of the job's port left. Returns whether a save may be
    /// waiting for that.
    pub fn queue_emptied(&mut self, job: &Job) -> bool {
        if let Some(port) = self.ports.get_mut(job.port) {
            port.queued = None;
        }
        self.is_resetting = false;
        self.release_guest();
        self.stands
    }

    /// The job's port, if its guest still waits for it.
    pub fn wanted(&mut self, job: &Job) -> Option<&mut Port> {
        let over = self.over;
        let port = self.ports.get_mut(job.port)?;
        (port.epoch == job.epoch && !over).then_some(port)
    }

    /// The job is done: with what status and error, and which interrupts.
    pub fn complete(&mut self, job: &Job, outcome: (u8, u8), interrupts: u32) {
        let Some(port) = self.ports.get_mut(job.port) else {
            return;
        };
        port.busy = None;
        if port.epoch != job.epoch {
            return self.release_guest();
        }
        port.signal(outcome, interrupts);
        if !port.halted {
            port.issued &= !(1 << job.slot);
        }
        self.collect();
    }
}
