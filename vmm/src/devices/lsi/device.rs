//! The PCI function.
//!
//! Firmware reads the answer to a doorbell function without waiting for it, and drivers reuse their
//! buffers right after a reset. The guest is therefore paused until the worker has executed one.
//! The vCPU does not wait in the device: hung storage can block the worker.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use serde::{Deserialize, Serialize};
use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

use super::adapter::{Adapter, AdapterState};
use super::unit::{Action, Reset, Shared, Unit};
use crate::devices::common::health::Health;
use crate::devices::common::worker_thread::WorkerThread;
use crate::devices::pvscsi::{CreatePvscsiError, Wiring};
use crate::devices::scsi::worker::{Start, Targets};
use crate::metrics::Counter;
use crate::pause::Resets;
use crate::pci::bars::MemoryBar;
use crate::pci::config_space::Identity;
use crate::pci::express::BusKind;
use crate::pci::function::{Function, FunctionState, read_registers, written_registers};
use crate::pci::intx::IntxLine;
use crate::pci::msi::Msi;
use crate::pci::{BarRegion, ConfigEffect, PciFunction};
use crate::save::part::{Part, Persist, RestorePartError, SavePartError};

/// SeaBIOS and EDK II use the registers through ports, and operating systems through memory.
const PORTS_BAR: u8 = 0;
const PORTS: u16 = 256;
const REGISTERS_BYTES: u64 = 0x4000;
/// The last BAR is a window into the memory of the real chip's processor. It reads as zeroes.
const DIAGNOSTIC_BYTES: u64 = 0x1_0000;

/// The chip that the guest sees.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Model {
    Sas,
    Parallel,
}

impl Model {
    /// VMware's values. Windows selects its boot driver by the subsystem and the revision too.
    pub(super) fn identity(self) -> Identity {
        let (device, class) = match self {
            Self::Sas => (0x0054, 0x01_07_00),
            Self::Parallel => (0x0030, 0x01_00_00),
        };
        Identity {
            vendor: 0x1000,
            device,
            revision: 1,
            class,
            subsystem_vendor: 0x15ad,
            subsystem: 0x1976,
        }
    }
}

/// An LSI controller.
pub(crate) struct Lsi {
    /// The first field, so that the thread ends before the function is dropped.
    pub(super) worker: WorkerThread<Adapter>,
    function: Function,
    diagnostic_bar: u8,
    shared: Arc<Shared>,
    pauses: Resets,
}

impl Lsi {
    /// A controller without disks. `name` appears in messages and names its thread. `number` makes
    /// its SAS addresses unique in the VM.
    pub(crate) fn new(
        name: &str,
        (model, number): (Model, u8),
        wiring: Wiring,
    ) -> Result<Self, CreatePvscsiError> {
        Self::with_worker(name, (model, number), wiring, WorkerThread::spawn)
    }

    pub(super) fn with_worker(
        name: &str,
        (model, number): (Model, u8),
        wiring: Wiring,
        start: Start<Adapter>,
    ) -> Result<Self, CreatePvscsiError> {
        let mut function = Function::new(model.identity());
        // A root port has no I/O window. FreeBSD then expects the registers in the first BAR.
        let has_ports = wiring.bus == BusKind::Root;
        if has_ports {
            function.config_mut().add_io_bar(PORTS_BAR, PORTS);
        }
        let (bar, address) = (u8::from(has_ports), wiring.bar_address);
        function.add_bar(MemoryBar::below_4g(bar, REGISTERS_BYTES)?, address)?;
        let diagnostic = MemoryBar::below_4g(bar + 1, DIAGNOSTIC_BYTES)?;
        let offset = if address == 0 { 0 } else { DIAGNOSTIC_BYTES };
        function.add_bar(diagnostic, address + offset)?;
        function.add_express_on(wiring.bus)?;
        let msi = function.add_msi(Msi::new(wiring.interrupts)?)?;

        let shared = Arc::new(Shared::new(name, msi));
        let bell = Arc::new(EventFd::new(EFD_NONBLOCK)?);
        let adapter = Adapter::new((model, number), Arc::clone(&shared), wiring.mem)?;
        Ok(Self {
            worker: start(name, adapter, bell)?,
            function,
            diagnostic_bar: diagnostic.index(),
            shared,
            pauses: wiring.resets,
        })
    }

    /// The handle that attaches and detaches disks.
    pub(crate) fn targets(&self) -> Targets {
        self.worker.targets()
    }

    /// Whether the device has stopped.
    pub(crate) fn health(&self) -> &Health {
        &self.shared.faults.health
    }

    /// The controller's own metrics. Each disk has more.
    pub(crate) fn counters(&self) -> Vec<(&'static str, Counter)> {
        vec![
            ("resets_total", self.shared.resets.clone()),
            ("aborts_total", self.shared.aborts.clone()),
            ("guest_errors_total", self.shared.faults.total().clone()),
        ]
    }

    /// Pauses the guest until the worker has done `work`. The pause also bounds the calls that a
    /// guest can queue.
    fn delegate(&self, work: impl FnOnce(&mut Adapter) + Send + 'static) {
        let hold = self.pauses.hold();
        self.worker.post(move |adapter| {
            work(adapter);
            drop(hold);
        });
    }

    /// Applies a change of configuration space.
    fn follow_config(&self) {
        let (now, stored) = (self.function.is_bus_master(), &self.shared.is_bus_master);
        if stored.swap(now, Ordering::SeqCst) != now {
            self.worker.wake();
        }
    }
}

impl PciFunction for Lsi {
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
        if bar != self.diagnostic_bar {
            read_registers(offset, data, |at| self.shared.with(|unit| unit.read(at)));
        }
    }

    fn bar_write(&mut self, bar: u8, offset: u64, data: &[u8]) {
        for (at, value) in written_registers(offset, data).filter(|_| bar != self.diagnostic_bar) {
            match self.shared.with(|unit| unit.write(at, value)) {
                None => {}
                Some(Action::Wake) => self.worker.wake(),
                Some(Action::Execute(message)) => self.delegate(move |it| it.handshake(&message)),
                Some(Action::Reset(reset)) => {
                    self.shared.resets.count();
                    self.delegate(move |it| it.reset(reset));
                }
            }
        }
    }

    fn reset(&mut self) {
        self.shared.with(Unit::mask_interrupts);
        self.delegate(|it| it.reset(Reset::Chip));
        self.function.reset();
        self.follow_config();
    }

    fn part(&mut self) -> Option<&mut dyn Part> {
        Some(self)
    }

    fn intx(&self) -> Option<Arc<IntxLine>> {
        Some(Arc::clone(&self.shared.intx))
    }
}

/// The saved state of an [`Lsi`].
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct LsiState {
    function: FunctionState,
    unit: Unit,
    adapter: AdapterState,
}

const GONE: &str = "the device's worker thread has exited";

impl Persist for Lsi {
    type State = LsiState;

    fn save(&mut self) -> Result<LsiState, SavePartError> {
        // The last replies change the registers, so the adapter goes first.
        let adapter = self.worker.call(Adapter::save);
        let adapter = adapter.ok_or(SavePartError::Busy(GONE))??;
        Ok(LsiState {
            function: self.function.state(),
            unit: self.shared.with(|unit| unit.clone()),
            adapter,
        })
    }

    fn restore(&mut self, state: LsiState) -> Result<(), RestorePartError> {
        let adapter = state.adapter;
        let restored = self.worker.call(move |it| it.restore(adapter));
        restored.ok_or(RestorePartError::Sense(GONE))??;
        self.function.restore(&state.function)?;
        self.follow_config();
        self.shared.restore(state.unit)
    }

    fn resume(&mut self) {
        self.worker.call(Adapter::resume);
        self.shared.repeat_interrupt();
    }
}
