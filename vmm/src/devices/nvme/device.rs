//! The PCI function.

use std::io;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::identify::{DEVICE, Identity, VENDOR};
use super::registers::{DOORBELLS, DOORBELLS_COUNT, Effect, IO_QUEUES_MAX, Registers};
use super::worker::state::WorkerState;
use super::worker::{NvmeWorker, Parts};
use crate::config::{DiskIdentity, RateLimits};
use crate::devices::common::Controls;
use crate::devices::common::disk_limits::Limits;
use crate::devices::common::disk_metrics::BlockCounters;
use crate::devices::common::health::Health;
use crate::devices::common::resize::{Resizer, Size};
use crate::devices::common::throttle::LimitSetter;
use crate::devices::common::worker_thread::WorkerThread;
use crate::disk::{Access, DiskBackend};
use crate::interrupt::{EventLinks, InterruptError, Interrupts};
use crate::memory::GuestMemory;
use crate::metrics::Counter;
use crate::pci::bars::{BarError, MemoryBar};
use crate::pci::config_space::{Identity as PciIdentity, NoRoom};
use crate::pci::express::BusKind;
use crate::pci::function::{
    Doorbells, Function, FunctionState, MsixLayout, read_registers, written_registers,
};
use crate::pci::intx::IntxLine;
use crate::pci::msix::{Msix, MsixState, MsixVectors};
use crate::pci::{BarRegion, ConfigEffect, PciFunction};
use crate::rate_limit::Clock;
use crate::save::part::{Part, Persist, RestorePartError, SavePartError};

/// Registers, doorbells, MSI-X table and pending bits, a page each.
const BAR: u8 = 0;
const BAR_SIZE: u64 = 0x4000;
const MSIX: MsixLayout = MsixLayout {
    bar: BAR,
    table: 0x2000,
    pending: 0x3000,
};
/// Mass storage, non-volatile memory, NVM Express.
const CLASS: u32 = 0x01_08_02;
/// Doorbells of the admin queues always carry their number.
const FIRST_IO_DOORBELL: u64 = 2;
const WORKER_GONE: &str = "the device's worker thread has exited";

/// What a disk is to be.
#[derive(Debug, Clone)]
pub struct NvmeConfig {
    /// Name in messages.
    pub id: String,
    /// Serial number; what is beyond 20 bytes is cut off.
    pub serial: String,
    /// What the guest may do.
    pub access: Access,
    /// How much the guest may ask for.
    pub limits: RateLimits,
}

/// What the function is wired to.
pub struct Wiring {
    /// On what kind of bus it is.
    pub bus: BusKind,
    /// The machine's memory.
    pub mem: Arc<GuestMemory>,
    /// Its `VmFd`.
    pub links: Arc<dyn EventLinks>,
    /// Its interrupts, over the same.
    pub interrupts: Arc<Interrupts>,
    /// Where its BAR is until the guest moves it; zero leaves that to the guest.
    pub bar_address: u64,
}

/// The controller could not be made.
#[derive(Debug, thiserror::Error)]
pub enum CreateNvmeError {
    /// The BAR cannot be where it was asked for.
    #[error("the BAR cannot be placed")]
    Bar(#[from] BarError),
    /// Configuration space is full.
    #[error("the capabilities do not fit")]
    Capabilities(#[from] NoRoom),
    /// No interrupt vectors.
    #[error("could not get the interrupt vectors")]
    Interrupts(#[from] InterruptError),
    /// No thread, no eventfd, no timer.
    #[error("could not start the worker of the disk")]
    Worker(#[from] io::Error),
}

/// A disk's controller.
pub struct Nvme {
    /// The first field, so that the thread ends before the function is dropped.
    worker: Option<WorkerThread<NvmeWorker>>,
    pci: Function,
    vectors: Arc<MsixVectors>,
    registers: Arc<Registers>,
    /// Those of the I/O queues. They are linked only while the driver has a doorbell buffer.
    doorbells: Doorbells,
    size: Arc<Size>,
    limit: LimitSetter,
    counters: Arc<BlockCounters>,
    resets: Counter,
    /// Doorbells of I/O queues that cost the guest an exit to us.
    slow_doorbells: Counter,
    has_pin: bool,
}

/// What is saved of [`Nvme`].
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NvmeState {
    config: Vec<u8>,
    msix: Option<MsixState>,
    worker: WorkerState,
}

impl Persist for Nvme {
    type State = NvmeState;

    fn save(&mut self) -> Result<NvmeState, SavePartError> {
        let saved = self
            .worker
            .as_ref()
            .and_then(|it| it.call(NvmeWorker::save));
        let worker = saved.unwrap_or(Err(SavePartError::Busy(WORKER_GONE)))?;
        let FunctionState { config, msix } = self.pci.state();
        Ok(NvmeState {
            config,
            msix,
            worker,
        })
    }

    fn restore(&mut self, state: NvmeState) -> Result<(), RestorePartError> {
        let NvmeState {
            config,
            msix,
            worker,
        } = state;
        self.pci.restore(&FunctionState { config, msix })?;
        let restore = move |it: &mut NvmeWorker| it.restore(worker);
        let restored = self.worker.as_ref().and_then(|it| it.call(restore));
        restored.unwrap_or(Err(RestorePartError::Sense(WORKER_GONE)))
    }

    fn resume(&mut self) {
        if let Some(worker) = &self.worker {
            worker.post(NvmeWorker::resume);
        }
    }
}

impl Nvme {
    /// An idle controller over `backend`. Its thread has restricted itself when this returns.
    pub fn new(
        config: &NvmeConfig,
        identity: &DiskIdentity,
        backend: Box<dyn DiskBackend>,
        wiring: Wiring,
    ) -> Result<Self, CreateNvmeError> {
        let (mut nvme, worker) =
            Self::without_thread(config, identity, backend, wiring, Clock::monotonic())?;
        let bell = Arc::clone(&nvme.registers.bell);
        nvme.worker = Some(WorkerThread::spawn(
            &format!("disk-{}", config.id),
            worker,
            bell,
        )?);
        Ok(nvme)
    }

    pub(super) fn without_thread(
        config: &NvmeConfig,
        identity: &DiskIdentity,
        backend: Box<dyn DiskBackend>,
        wiring: Wiring,
        clock: Clock,
    ) -> Result<(Self, NvmeWorker), CreateNvmeError> {
        let blocks = backend.blocks();
        let block = u64::from(blocks.logical);
        let limits = Limits {
            size: backend.size() / block * block,
            access: config.access,
            block,
        };
        let mut pci = Function::new(PciIdentity {
            vendor: VENDOR,
            device: DEVICE,
            revision: 1,
            class: CLASS,
            subsystem_vendor: VENDOR,
            subsystem: DEVICE,
        });
        pci.add_bar(MemoryBar::new(BAR, BAR_SIZE)?, wiring.bar_address)?;
        let msix = Msix::new(wiring.interrupts, IO_QUEUES_MAX + 1)?;
        let vectors = pci.add_msix(msix, MSIX)?;
        pci.add_express_on(wiring.bus)?;
        let counters = Arc::new(BlockCounters::new(&config.id));
        let throttle = counters.throttle(&config.limits, clock)?;
        let limit = throttle.setter();
        let registers = Arc::new(Registers::new()?);
        let size = Size::new(limits.size)?;
        let worker = NvmeWorker::new(Parts {
            backend,
            limits,
            size: size.clone(),
            throttle,
            counters: counters.clone(),
            registers: registers.clone(),
            mem: wiring.mem,
            vectors: vectors.clone(),
            identity: Identity::new(&config.id, &config.serial, blocks).with(identity),
        })?;
        let bells = (FIRST_IO_DOORBELL..DOORBELLS_COUNT as u64)
            .map(|index| (DOORBELLS + 4 * index, registers.bell.clone()));
        let nvme = Self {
            pci,
            vectors,
            doorbells: Doorbells::new(wiring.links, BAR, bells.collect()),
            registers,
            size,
            limit,
            counters,
            resets: Counter::default(),
            slow_doorbells: Counter::default(),
            has_pin: false,
            worker: None,
        };
        Ok((nvme, worker))
    }

    /// Gives it an interrupt pin, if it is plugged into a bus that has them.
    pub fn add_pin(&mut self) {
        self.has_pin = true;
    }

    /// The ways to change it.
    pub fn controls(&self) -> Controls {
        Controls {
            resizer: Some(self.resizer()),
            limits: vec![self.limit.clone()],
        }
    }

    /// The way to let it grow.
    pub fn resizer(&self) -> Resizer {
        Resizer {
            size: self.size.clone(),
            bell: None,
        }
    }

    /// Whether the device has stopped.
    pub(crate) fn health(&self) -> &Health {
        &self.counters.faults.health
    }

    /// Its counters.
    pub fn counters(&self) -> Vec<(&'static str, Counter)> {
        let unroutable = self.vectors.unroutable().clone();
        let mut all = vec![
            ("resets_total", self.resets.clone()),
            ("slow_doorbells_total", self.slow_doorbells.clone()),
            ("unroutable_interrupts_total", unroutable),
        ];
        all.extend(self.counters.list());
        all
    }

    fn write(&mut self, offset: u64, value: u32) {
        match self.registers.write(offset, value) {
            Effect::None => {}
            Effect::Disabled => {
                self.doorbells.move_to(None);
                self.resets.count();
            }
            Effect::Doorbell => {
                self.slow_doorbells.count();
                if self.registers.is_buffered() {
                    // The worker finds the values in memory, so a doorbell only has to wake it.
                    self.doorbells.follow(&self.pci);
                }
            }
        }
    }
}

impl PciFunction for Nvme {
    fn config_read(&mut self, offset: u16, data: &mut [u8]) {
        self.pci.config_read(offset, data);
    }

    fn config_write(&mut self, offset: u16, data: &[u8]) -> ConfigEffect {
        let effect = self.pci.config_write(offset, data);
        if effect == ConfigEffect::BarsMoved {
            // The next doorbell links them where the BAR is then.
            self.doorbells.move_to(None);
        }
        effect
    }

    fn bars(&self) -> Vec<BarRegion> {
        self.pci.bars()
    }

    fn bar_read(&mut self, bar: u8, offset: u64, data: &mut [u8]) {
        data.fill(0);
        if !self.pci.msix_read(bar, offset, data) && bar == BAR && offset < DOORBELLS {
            read_registers(offset, data, |at| self.registers.read(at));
        }
    }

    /// Registers are written whole (NVMe 1.4 §3.1); anything else is ignored.
    fn bar_write(&mut self, bar: u8, offset: u64, data: &[u8]) {
        if !self.pci.msix_write(bar, offset, data) && bar == BAR {
            for (at, value) in written_registers(offset, data) {
                self.write(at, value);
            }
        }
    }

    fn reset(&mut self) {
        self.doorbells.move_to(None);
        let epoch = self.registers.reset();
        if self.worker.is_some() {
            // Nothing may come to memory that is about to be something else's.
            self.registers.wait_settled(epoch);
        }
        self.pci.reset();
    }

    fn intx(&self) -> Option<Arc<IntxLine>> {
        self.has_pin.then(|| Arc::clone(&self.registers.pin.line))
    }

    fn part(&mut self) -> Option<&mut dyn Part> {
        Some(self)
    }
}
