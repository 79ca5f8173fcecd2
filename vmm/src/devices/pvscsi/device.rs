//! The PCI function and its registers.
//!
//! A driver writes a command's number to one register and its data, word by word, to the next. The
//! command has taken effect when the last write returns, so the guest is paused until the worker
//! has executed it. The vCPU does not wait in the device: hung storage can block the worker.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::sync::{Arc, Mutex};

use serde::{Deserialize, Serialize};
use vm_memory::{Bytes, GuestAddress};
use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};
use zerocopy::{FromZeros, IntoBytes};

use super::adapter::{Adapter, AdapterState, Shared};
use super::interrupt::Interrupt;
use super::layout::{Abort, ControllerPage, ReadConfig, ResetDevice, SetupMessages, SetupRings};
use super::request::{CHECK_CONDITION, HostStatus};
use super::rings::RingError;
use crate::config::ScsiAddress;
use crate::devices::common::fault::FaultLog;
use crate::devices::common::health::Health;
use crate::devices::common::layout::view;
use crate::devices::common::worker_thread::WorkerThread;
use crate::devices::scsi::worker::{Start, Targets};
use crate::interrupt::{EventLinks, InterruptError, Interrupts};
use crate::memory::GuestMemory;
use crate::metrics::Counter;
use crate::pause::Resets;
use crate::pci::bars::{BarError, MemoryBar};
use crate::pci::config_space::{Identity, NoRoom};
use crate::pci::express::BusKind;
use crate::pci::function::{
    Doorbells, Function, FunctionState, MsixLayout, read_registers, written_registers,
};
use crate::pci::intx::IntxLine;
use crate::pci::msi::Msi;
use crate::pci::msix::Msix;
use crate::pci::{BarRegion, ConfigEffect, PciFunction};
use crate::save::part::{Part, Persist, RestorePartError, SavePartError};

/// VMware's own values. Windows selects its boot driver by the subsystem and the revision too.
const IDENTITY: Identity = Identity {
    vendor: 0x15ad,
    device: 0x07c0,
    revision: 2,
    class: 0x01_07_00,
    subsystem_vendor: 0x15ad,
    subsystem: 0x07c0,
};

/// SeaBIOS requires the registers in the first BAR, below 4 GiB.
const BAR: u8 = 0;
const BAR_SIZE: u64 = 0x8000;
const MSIX: MsixLayout = MsixLayout {
    bar: BAR,
    table: 0x6000,
    pending: 0x7000,
};

/// Registers.
pub(super) const COMMAND: u64 = 0;
pub(super) const COMMAND_DATA: u64 = 4;
pub(super) const COMMAND_STATUS: u64 = 8;
pub(super) const INTERRUPT_STATUS: u64 = 0x100c;
pub(super) const INTERRUPT_MASK: u64 = 0x2010;
pub(super) const KICK_OTHER: u64 = 0x3014;
pub(super) const KICK_READ_WRITE: u64 = 0x4018;

/// Commands. Drivers probe for the others, which are optional.
pub(super) const RESET_ADAPTER: u32 = 1;
pub(super) const SET_UP_RINGS: u32 = 3;
pub(super) const RESET_BUS: u32 = 4;
pub(super) const RESET_DEVICE: u32 = 5;
pub(super) const ABORT: u32 = 6;
pub(super) const READ_CONFIG: u32 = 7;
pub(super) const SET_UP_MESSAGES: u32 = 8;
pub(super) const COUNT_TARGETS: u32 = 11;

/// Values of the command status register.
const SUCCEEDED: u32 = 0;
pub(super) const FAILED: u32 = u32::MAX;
const INCOMPLETE: u32 = u32::MAX - 1;
/// Drivers detect the message ring by this status, with or without the command's data.
const HAS_MESSAGES: u32 = size_of::<SetupMessages>() as u32 / 4;

/// The configuration page that describes the controller, and the kind of address that it has.
const CONTROLLER_PAGE: u32 = 0x1958;
const CONTROLLER_ADDRESS: u32 = 0x2120;

/// The length of a supported command's data, in words.
fn data_words(command: u32) -> Option<usize> {
    match command {
        RESET_ADAPTER | RESET_BUS | COUNT_TARGETS => Some(0),
        RESET_DEVICE => Some(size_of::<ResetDevice>() / 4),
        ABORT => Some(size_of::<Abort>() / 4),
        READ_CONFIG => Some(size_of::<ReadConfig>() / 4),
        SET_UP_RINGS => Some(size_of::<SetupRings>() / 4),
        SET_UP_MESSAGES => Some(size_of::<SetupMessages>() / 4),
        _ => None,
    }
}

fn status(succeeded: bool) -> u32 {
    if succeeded { SUCCEEDED } else { FAILED }
}

/// What the function is connected to.
pub struct Wiring {
    /// The kind of bus.
    pub bus: BusKind,
    /// Guest memory.
    pub mem: Arc<GuestMemory>,
    /// The VM, for doorbells.
    pub links: Arc<dyn EventLinks>,
    /// The VM's interrupts.
    pub interrupts: Arc<Interrupts>,
    /// The initial address of the BAR. Zero leaves its placement to the guest.
    pub bar_address: u64,
    /// Pauses the guest while the worker executes a command.
    pub resets: Resets,
}

/// The controller could not be created.
#[derive(Debug, thiserror::Error)]
pub enum CreatePvscsiError {
    /// The BAR's address is invalid.
    #[error("the BAR cannot be placed")]
    Bar(#[from] BarError),
    /// Configuration space is full.
    #[error("the capabilities do not fit")]
    Capabilities(#[from] NoRoom),
    /// The VM has no free interrupt vectors.
    #[error("could not get the interrupt vectors")]
    Interrupts(#[from] InterruptError),
    /// The host refused a thread or a descriptor.
    #[error("could not start the controller's worker")]
    Worker(#[from] io::Error),
}

/// The command registers.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct CommandRegisters {
    /// The command that is waiting for data, or 0.
    number: u32,
    data: Vec<u32>,
    status: u32,
}

/// A PVSCSI controller.
pub struct Pvscsi {
    /// The first field, so that the thread ends before the function is dropped.
    pub(super) worker: WorkerThread<Adapter>,
    function: Function,
    doorbells: Doorbells,
    command: CommandRegisters,
    /// Delivers the status of the command that the worker has. The mutex keeps the type `Sync`.
    pending: Option<Mutex<Receiver<u32>>>,
    pauses: Resets,
    mem: Arc<GuestMemory>,
    shared: Arc<Shared>,
    /// Adapter, bus and device resets.
    resets: Counter,
    aborts: Counter,
    /// Doorbells that KVM did not handle.
    slow_doorbells: Counter,
}

impl Pvscsi {
    /// A controller without disks. `name` appears in messages and names its thread.
    pub fn new(name: &str, wiring: Wiring) -> Result<Self, CreatePvscsiError> {
        Self::with_worker(name, wiring, WorkerThread::spawn)
    }

    pub(super) fn with_worker(
        name: &str,
        wiring: Wiring,
        start: Start<Adapter>,
    ) -> Result<Self, CreatePvscsiError> {
        let mut function = Function::new(IDENTITY);
        function.add_bar(MemoryBar::below_4g(BAR, BAR_SIZE)?, wiring.bar_address)?;
        function.add_express_on(wiring.bus)?;
        let msi = function.add_msi(Msi::new(Arc::clone(&wiring.interrupts))?)?;
        let msix = function.add_msix(Msix::new(wiring.interrupts, 1)?, MSIX)?;
        let shared = Arc::new(Shared {
            bell: Arc::new(EventFd::new(EFD_NONBLOCK)?),
            interrupt: Interrupt::new(msi, msix),
            is_bus_master: AtomicBool::new(false),
            faults: FaultLog::new(name),
        });
        let bells = [KICK_OTHER, KICK_READ_WRITE].map(|at| (at, Arc::clone(&shared.bell)));
        let adapter = Adapter::new(Arc::clone(&shared), Arc::clone(&wiring.mem))?;
        let worker = start(name, adapter, Arc::clone(&shared.bell))?;
        Ok(Self {
            function,
            doorbells: Doorbells::new(wiring.links, BAR, bells.into()),
            command: CommandRegisters::default(),
            pending: None,
            pauses: wiring.resets,
            mem: wiring.mem,
            shared,
            worker,
            resets: Counter::default(),
            aborts: Counter::default(),
            slow_doorbells: Counter::default(),
        })
    }

    /// The handle that attaches and detaches disks.
    pub fn targets(&self) -> Targets {
        self.worker.targets()
    }

    /// Whether the device has stopped.
    pub(crate) fn health(&self) -> &Health {
        &self.shared.faults.health
    }

    /// The controller's own metrics. Each disk has more.
    pub fn counters(&self) -> Vec<(&'static str, Counter)> {
        vec![
            ("resets_total", self.resets.clone()),
            ("aborts_total", self.aborts.clone()),
            ("slow_doorbells_total", self.slow_doorbells.clone()),
            ("guest_errors_total", self.shared.faults.total().clone()),
        ]
    }

    fn read(&self, offset: u64) -> u32 {
        match offset {
            COMMAND_STATUS => self.command.status,
            INTERRUPT_STATUS => self.shared.interrupt.status(),
            INTERRUPT_MASK => self.shared.interrupt.mask(),
            _ => 0,
        }
    }

    fn write(&mut self, offset: u64, value: u32) {
        match offset {
            COMMAND => {
                self.command.number = value;
                self.command.data.clear();
                self.continue_command();
            }
            COMMAND_DATA => {
                self.command.data.push(value);
                self.continue_command();
            }
            INTERRUPT_STATUS => self.shared.interrupt.acknowledge(value),
            INTERRUPT_MASK => self.shared.interrupt.set_mask(value),
            KICK_OTHER | KICK_READ_WRITE => {
                self.slow_doorbells.count();
                self.worker.wake();
            }
            _ => {}
        }
    }

    /// Executes the current command if its data is complete.
    fn continue_command(&mut self) {
        let (number, words) = (self.command.number, data_words(self.command.number));
        self.pending = None;
        if words.is_some_and(|words| self.command.data.len() < words) {
            self.command.status = match number {
                SET_UP_MESSAGES => HAS_MESSAGES,
                _ => INCOMPLETE,
            };
            return;
        }
        let data = std::mem::take(&mut self.command).data;
        self.command.status = match words == Some(data.len()) {
            true => self.execute(number, data),
            false => FAILED,
        };
    }

    /// Starts a command, whose data has the length of its layout, and returns its status so far.
    fn execute(&mut self, command: u32, data: Vec<u32>) -> u32 {
        let shared = Arc::clone(&self.shared);
        let report = move |result: Result<(), RingError>, done| {
            let result = result.inspect_err(|error| shared.faults.report(error));
            result.map_or(FAILED, |()| done)
        };
        if matches!(command, RESET_ADAPTER | RESET_BUS | RESET_DEVICE) {
            self.resets.count();
        }
        match command {
            SET_UP_RINGS => {
                self.delegate(move |it| report(it.set_up_rings(view(data.as_bytes())), SUCCEEDED))
            }
            SET_UP_MESSAGES => self.delegate(move |it| {
                report(it.set_up_messages(view(data.as_bytes())), HAS_MESSAGES)
            }),
            RESET_ADAPTER => self.reset_adapter(),
            RESET_BUS => self.delegate(|it| status(it.reset_targets(None))),
            RESET_DEVICE => {
                let reset: &ResetDevice = view(data.as_bytes());
                let target = u8::try_from(reset.target.get()).unwrap_or(u8::MAX);
                self.delegate(move |it| status(it.reset_targets(Some(target))))
            }
            ABORT => {
                self.aborts.count();
                let abort: Abort = *view(data.as_bytes());
                let target = u8::try_from(abort.target.get()).unwrap_or(u8::MAX);
                self.delegate(move |it| {
                    it.abort(abort.context.get(), target);
                    SUCCEEDED
                })
            }
            READ_CONFIG => status(self.write_config_page(view(data.as_bytes()))),
            // The BSD drivers scan only 16 targets without this answer.
            COUNT_TARGETS => ScsiAddress::TARGETS.into(),
            _ => FAILED,
        }
    }

    fn reset_adapter(&mut self) -> u32 {
        self.delegate(|it| {
            it.reset();
            SUCCEEDED
        })
    }

    /// Pauses the guest until the worker has executed `command`, which returns the final status.
    /// The pause also bounds the commands that a guest can queue. Returns the status until then.
    fn delegate(&mut self, command: impl FnOnce(&mut Adapter) -> u32 + Send + 'static) -> u32 {
        let (hold, (sender, receiver)) = (self.pauses.hold(), channel());
        self.pending = Some(Mutex::new(receiver));
        self.worker.post(move |adapter| {
            // Fails if another vCPU has started the next command.
            let _ = sender.send(command(adapter));
            drop(hold);
        });
        INCOMPLETE
    }

    /// Updates the status register if the worker has finished its command.
    fn collect_status(&mut self) {
        let receiver = self.pending.as_mut().and_then(|it| it.get_mut().ok());
        self.command.status = match receiver.map(|it| it.try_recv()) {
            None | Some(Err(TryRecvError::Empty)) => return,
            Some(Ok(status)) => status,
            Some(Err(TryRecvError::Disconnected)) => FAILED,
        };
        self.pending = None;
    }

    /// Stores the requested configuration page. Linux scans only 16 targets without it.
    fn write_config_page(&self, command: &ReadConfig) -> bool {
        let mut page = ControllerPage::new_zeroed();
        page.header.number = command.number;
        let wanted = (command.address_type.get(), command.number.get());
        let is_known = wanted == (CONTROLLER_ADDRESS, CONTROLLER_PAGE);
        let bytes = if is_known {
            page.header
                .words
                .set(size_of::<ControllerPage>() as u16 / 4);
            page.phys.set(ScsiAddress::TARGETS.into());
            page.as_bytes()
        } else {
            page.header
                .host_status
                .set(HostStatus::InvalidParameter as u16);
            page.header.scsi_status.set(CHECK_CONDITION);
            page.header.as_bytes()
        };
        let at = GuestAddress(command.buffer.get());
        self.function.is_bus_master() && self.mem.write_slice(bytes, at).is_ok() && is_known
    }

    /// Applies a change of configuration space.
    fn follow_config(&mut self) {
        let (function, shared) = (&self.function, &self.shared);
        self.doorbells.follow(function);
        shared.interrupt.use_msix(function.is_msix_enabled());
        let is_bus_master = function.is_bus_master();
        if shared.is_bus_master.swap(is_bus_master, Ordering::SeqCst) != is_bus_master {
            self.worker.wake();
        }
    }
}

impl PciFunction for Pvscsi {
    fn config_read(&mut self, offset: u16, data: &mut [u8]) {
        self.function.config_read(offset, data);
    }

    fn config_write(&mut self, offset: u16, data: &[u8]) -> ConfigEffect {
        let effect = self.function.config_write(offset, data);
        self.follow_config();
        effect
    }

    fn bars(&self) -> Vec<BarRegion> {
        self.function.bars()
    }

    fn bar_read(&mut self, bar: u8, offset: u64, data: &mut [u8]) {
        data.fill(0);
        self.collect_status();
        if !self.function.msix_read(bar, offset, data) {
            read_registers(offset, data, |at| self.read(at));
        }
    }

    fn bar_write(&mut self, bar: u8, offset: u64, data: &[u8]) {
        if !self.function.msix_write(bar, offset, data) {
            for (at, value) in written_registers(offset, data) {
                self.write(at, value);
            }
        }
    }

    fn reset(&mut self) {
        self.shared.interrupt.set_mask(0);
        self.reset_adapter();
        (self.command, self.pending) = (CommandRegisters::default(), None);
        self.function.reset();
        self.follow_config();
    }

    fn part(&mut self) -> Option<&mut dyn Part> {
        Some(self)
    }

    fn prepare_bar(&mut self, address: u64) {
        self.doorbells.move_to(Some(address));
    }

    fn intx(&self) -> Option<Arc<IntxLine>> {
        Some(Arc::clone(&self.shared.interrupt.intx))
    }
}

/// The saved state of a [`Pvscsi`].
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PvscsiState {
    function: FunctionState,
    command: CommandRegisters,
    interrupt_status: u32,
    interrupt_mask: u32,
    adapter: AdapterState,
}

const GONE: &str = "the device's worker thread has exited";

impl Persist for Pvscsi {
    type State = PvscsiState;

    fn save(&mut self) -> Result<PvscsiState, SavePartError> {
        // The last completions change the interrupt registers, so the adapter goes first.
        let adapter = self.worker.call(Adapter::save);
        let adapter = adapter.ok_or(SavePartError::Busy(GONE))??;
        self.collect_status();
        Ok(PvscsiState {
            function: self.function.state(),
            command: self.command.clone(),
            interrupt_status: self.shared.interrupt.status(),
            interrupt_mask: self.shared.interrupt.mask(),
            adapter,
        })
    }

    fn restore(&mut self, state: PvscsiState) -> Result<(), RestorePartError> {
        let adapter = state.adapter;
        let restored = self.worker.call(move |it| it.restore(adapter));
        restored.ok_or(RestorePartError::Sense(GONE))??;
        self.function.restore(&state.function)?;
        (self.command, self.pending) = (state.command, None);
        self.follow_config();
        let interrupt = &self.shared.interrupt;
        interrupt.restore(state.interrupt_status, state.interrupt_mask);
        Ok(())
    }

    fn resume(&mut self) {
        self.worker.call(Adapter::resume);
    }
}
