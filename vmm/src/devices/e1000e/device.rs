//! The PCI function.

use std::io;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use serde::{Deserialize, Serialize};

use super::card::{self, Card, CardState, Effect};
use super::causes::{self, CauseState, Causes};
use super::receive::Arrived;
use super::transmit::Gatherer;
use super::worker::{E1000eWorker, Shared};
use crate::config::{MachineType, NicModel};
use crate::devices::common::Controls;
use crate::devices::common::NetConfig;
use crate::devices::common::event_loop::Events;
use crate::devices::common::health::Health;
use crate::devices::common::net_metrics::NetCounters;
use crate::devices::common::throttle::{LimitSetter, Timer};
use crate::devices::common::worker_thread::WorkerThread;
use crate::interrupt::{InterruptError, Interrupts};
use crate::memory::GuestMemory;
use crate::metrics::Counter;
use crate::net::NetBackend;
use crate::net::link::Link;
use crate::pci::bars::{BarError, MemoryBar};
use crate::pci::config_space::{Identity, NoRoom};
use crate::pci::express::{BusKind, add_nic_capabilities};
use crate::pci::function::{
    Function, FunctionState, MsixLayout, read_registers, written_registers,
};
use crate::pci::intx::IntxLine;
use crate::pci::msi::Msi;
use crate::pci::msix::{Msix, MsixState, MsixVectors};
use crate::pci::{BarRegion, ConfigEffect, PciFunction};
use crate::rate_limit::Clock;
use crate::save::part::{Part, Persist, RestorePartError, SavePartError};

/// The registers.
const BAR: u8 = 0;
const BAR_SIZE: u64 = 0x2_0000;
/// Ports that reach the registers indirectly: an address, and the register at that address.
const IO_BAR: u8 = 2;
const IO_SIZE: u16 = 32;
const IO_ADDRESS: u64 = 0;
const IO_DATA: u64 = 4;
/// The MSI-X table and its pending bits.
const MSIX: MsixLayout = MsixLayout {
    bar: 3,
    table: 0,
    pending: 0x2000,
};
const MSIX_SIZE: u64 = 0x4000;
/// One for each queue, and one for the rest.
const VECTORS: u16 = 5;

/// Intel's 82574L.
const VENDOR: u16 = 0x8086;
const DEVICE: u16 = 0x10d3;
/// Network controller, Ethernet.
const CLASS: u32 = 0x02_00_00;

/// The NIC could not be made.
#[derive(Debug, thiserror::Error)]
pub enum CreateE1000eError {
    /// A BAR cannot be where it was asked for.
    #[error("a BAR cannot be placed")]
    Bar(#[from] BarError),
    /// Configuration space is full.
    #[error("the capabilities do not fit")]
    Capabilities(#[from] NoRoom),
    /// No interrupt vectors.
    #[error("could not get the interrupt vectors")]
    Interrupts(#[from] InterruptError),
    /// No thread, no eventfd, no timer.
    #[error("could not start the worker of the NIC")]
    Worker(#[from] io::Error),
}

/// What the function is wired to.
pub struct Wiring {
    /// On what kind of bus it is.
    pub bus: BusKind,
    /// The machine's memory.
    pub mem: Arc<GuestMemory>,
    /// Its interrupts.
    pub interrupts: Arc<Interrupts>,
    /// Where its registers are until the guest moves them, and behind them the table of its interrupts; zero leaves both to the guest.
    pub bar_address: u64,
}

/// A NIC.
pub struct E1000e {
    /// The first field, so that the thread ends before the function is dropped.
    _worker: Option<WorkerThread<E1000eWorker>>,
    pci: Function,
    io_address: u32,
    /// A copy of STATUS, which drivers read to flush writes. The worker never changes it.
    status: u32,
    link: Link,
    vectors: Arc<MsixVectors>,
    shared: Arc<Shared>,
    limits: [LimitSetter; 2],
    counters: Arc<NetCounters>,
}

/// What is saved of [`E1000e`].
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct E1000eState {
    config: Vec<u8>,
    msix: Option<MsixState>,
    card: CardState,
    causes: CauseState,
    tails: [u32; 3],
    #[serde(default, skip_serializing_if = "Option::is_none")]
    io_address: Option<NonZeroU32>,
}

impl Persist for E1000e {
    type State = E1000eState;

    fn save(&mut self) -> Result<E1000eState, SavePartError> {
        let mut card = self.shared.card();
        card.stands = true;
        let FunctionState { config, msix } = self.pci.state();
        Ok(E1000eState {
            config,
            msix,
            card: card.state(),
            causes: self.shared.causes.state(),
            tails: [0, 1, 2].map(|at| self.shared.tails[at].load(Ordering::SeqCst)),
            io_address: NonZeroU32::new(self.io_address),
        })
    }

    fn restore(&mut self, state: E1000eState) -> Result<(), RestorePartError> {
        let (config, msix) = (state.config, state.msix);
        self.pci.restore(&FunctionState { config, msix })?;
        {
            let mut card = self.shared.card();
            card.stands = true;
            card.restore(&state.card)?;
            card.has_moved = true;
        }
        self.io_address = state.io_address.map_or(0, NonZeroU32::get);
        self.shared.causes.restore(state.causes);
        for (tail, value) in self.shared.tails.iter().zip(state.tails) {
            tail.store(value, Ordering::SeqCst);
        }
        self.program();
        Ok(())
    }

    fn resume(&mut self) {
        self.follow_link();
        self.shared.card().stands = false;
        // What was on its way to the guest may not have come there: it looks at all queues.
        let [first, second] = causes::SENT;
        self.shared.causes.raise(first | second | causes::RECEIVED);
        self.shared.wake();
    }
}

impl E1000e {
    /// An idle NIC over that connection. Its thread has restricted itself when this returns. No driver can ask for the MTU.
    ///
    /// # Errors
    /// The host has not what it needs.
    pub fn new(
        config: &NetConfig,
        backend: Arc<dyn NetBackend>,
        wiring: Wiring,
        machine: MachineType,
        model: NicModel,
    ) -> Result<Self, CreateE1000eError> {
        let clock = Clock::monotonic();
        let (mut nic, worker) =
            Self::without_thread(config, backend, wiring, (machine, model), &clock)?;
        let (name, bell) = (format!("nic-{}", config.id), Arc::clone(&nic.shared.bell));
        nic._worker = Some(WorkerThread::spawn(&name, worker, bell)?);
        Ok(nic)
    }

    pub(super) fn without_thread(
        config: &NetConfig,
        backend: Arc<dyn NetBackend>,
        wiring: Wiring,
        (machine, model): (MachineType, NicModel),
        clock: &Clock,
    ) -> Result<(Self, E1000eWorker), CreateE1000eError> {
        let is_e1000 = model == NicModel::E1000;
        let (pci, vectors, mut causes) = match is_e1000 {
            true => e1000_function(&wiring)?,
            false => e1000e_function(&wiring, machine, config.mac)?,
        };
        if is_e1000 || machine >= MachineType::Q35Lqx2 {
            causes.moderate(clock.clone());
        }
        let counters = Arc::new(NetCounters::new(&config.id));
        let rates = [&config.receive_limits, &config.transmit_limits];
        let [receive_limit, transmit_limit] = counters.throttles(rates, clock.clone())?;
        let shared = Arc::new(Shared::new(Card::of_chip(config.mac, is_e1000), causes)?);
        let link = backend.link();
        shared.card().disconnected = link.is_down();
        let limits = [receive_limit.setter(), transmit_limit.setter()];
        let worker = E1000eWorker {
            shared: Arc::clone(&shared),
            events: Events::new()?,
            mem: wiring.mem,
            backend,
            counters: Arc::clone(&counters),
            gatherer: Gatherer::new(),
            arrived: Arrived::new(!is_e1000 && machine >= MachineType::Q35Lqx4),
            may_receive: true,
            is_admitted: false,
            receive_limit,
            transmit_limit,
            timer: Timer::new()?,
        };
        let status = shared.card().read(card::STATUS);
        let nic = Self {
            pci,
            io_address: 0,
            status,
            link,
            vectors,
            shared,
            limits,
            counters,
            _worker: None,
        };
        Ok((nic, worker))
    }

    /// The ways to change the limits of what it receives and of what it sends.
    pub fn controls(&self) -> Controls {
        Controls {
            resizer: None,
            limits: self.limits.to_vec(),
        }
    }

    /// Whether the device has stopped.
    pub(crate) fn health(&self) -> &Health {
        &self.counters.faults.health
    }

    /// Its counters.
    pub fn counters(&self) -> Vec<(&'static str, Counter)> {
        let unroutable = self.vectors.unroutable().clone();
        let mut all = self.counters.list();
        all.push(("unroutable_interrupts_total", unroutable));
        all
    }

    /// Interrupts go where configuration space says.
    fn program(&mut self) {
        self.shared.causes.use_vectors(self.pci.is_msix_enabled());
        let mut card = self.shared.card();
        card.is_master = self.pci.is_bus_master();
        self.status = card.read(card::STATUS);
        self.shared.wake();
    }

    /// The register that an access to a BAR reaches.
    fn register_at(&self, bar: u8, offset: u64) -> Option<u64> {
        match (bar, offset) {
            (BAR, _) => Some(offset),
            (IO_BAR, IO_DATA) => Some(u64::from(self.io_address & !3)).filter(|at| *at < BAR_SIZE),
            _ => None,
        }
    }

    /// Wakes the worker if a register access has left an interrupt to its timer.
    fn check_timer(&self) {
        if self.shared.causes.needs_timer() {
            self.shared.wake();
        }
    }

    fn read(&self, offset: u64) -> u32 {
        if let Some(tail) = card::tail_at(offset) {
            return self.shared.tails[tail].load(Ordering::SeqCst);
        }
        if offset == card::STATUS {
            return self.status;
        }
        let cause = self.shared.causes.read(offset);
        cause.unwrap_or_else(|| self.shared.card().read(offset))
    }

    fn write(&mut self, offset: u64, value: u32) {
        if let Some(tail) = card::tail_at(offset) {
            return self.shared.set_tail(tail, value);
        }
        if self.shared.causes.write(offset, value) {
            return;
        }
        // The worker is not to find a ring of which half is as it was.
        let mut card = self.shared.card();
        match card.write(offset, value) {
            Effect::None => {}
            Effect::Work => self.shared.wake(),
            Effect::Link => {
                self.shared.causes.raise(causes::LINK);
                self.shared.wake();
            }
            Effect::Reset => self.forget(),
        }
        self.status = card.read(card::STATUS);
    }

    /// What is not the card's is as after a reset, too.
    fn forget(&self) {
        self.health().reset();
        self.shared.causes.reset();
        for tail in &self.shared.tails {
            tail.store(0, Ordering::SeqCst);
        }
    }
}

/// A PCI function and its interrupts.
type Wired = Result<(Function, Arc<MsixVectors>, Causes), CreateE1000eError>;

fn e1000e_function(wiring: &Wiring, machine: MachineType, mac: [u8; 6]) -> Wired {
    let mut pci = Function::new(Identity {
        vendor: VENDOR,
        device: DEVICE,
        revision: 0,
        class: CLASS,
        subsystem_vendor: VENDOR,
        subsystem: 0,
    });
    let table = match wiring.bar_address {
        0 => 0,
        address => address + BAR_SIZE,
    };
    pci.add_bar(MemoryBar::below_4g(BAR, BAR_SIZE)?, wiring.bar_address)?;
    pci.add_bar(MemoryBar::below_4g(MSIX.bar, MSIX_SIZE)?, table)?;
    let line = pci.add_msi(Msi::new(Arc::clone(&wiring.interrupts))?)?;
    let vectors = pci.add_msix(Msix::new(Arc::clone(&wiring.interrupts), VECTORS)?, MSIX)?;
    let causes = Causes::new(Arc::clone(&vectors), line);
    if machine >= MachineType::Q35Lqx2 {
        add_nic_capabilities(pci.config_mut(), wiring.bus, mac)?;
        // A root port has no I/O window, so the guest could not assign the BAR there.
        if wiring.bus == BusKind::Root {
            pci.config_mut().add_io_bar(IO_BAR, IO_SIZE);
        }
    } else {
        pci.add_express_on(wiring.bus)?;
    }
    Ok((pci, vectors, causes))
}

/// The 82545EM with VMware's subsystem, by which Windows recognizes its adapter.
fn e1000_function(wiring: &Wiring) -> Wired {
    let mut pci = Function::new(Identity {
        vendor: VENDOR,
        device: 0x100f,
        revision: 1,
        class: CLASS,
        subsystem_vendor: 0x15ad,
        subsystem: 0x0750,
    });
    pci.add_bar(MemoryBar::below_4g(BAR, BAR_SIZE)?, wiring.bar_address)?;
    pci.add_express_on(wiring.bus)?;
    if wiring.bus == BusKind::Root {
        pci.config_mut().add_io_bar(IO_BAR, IO_SIZE);
    }
    // Without their capabilities, the guest cannot enable these two.
    let line = Msi::new(Arc::clone(&wiring.interrupts))?.line();
    let vectors = Msix::new(Arc::clone(&wiring.interrupts), 1)?.vectors();
    let mut causes = Causes::new(Arc::clone(&vectors), line);
    causes.is_e1000 = true;
    Ok((pci, vectors, causes))
}

impl PciFunction for E1000e {
    fn config_read(&mut self, offset: u16, data: &mut [u8]) {
        self.pci.config_read(offset, data);
    }

    fn config_write(&mut self, offset: u16, data: &[u8]) -> ConfigEffect {
        let effect = self.pci.config_write(offset, data);
        self.program();
        effect
    }

    fn bars(&self) -> Vec<BarRegion> {
        self.pci.bars()
    }

    fn bar_read(&mut self, bar: u8, offset: u64, data: &mut [u8]) {
        data.fill(0);
        if !self.pci.msix_read(bar, offset, data) {
            read_registers(offset, data, |at| match (bar, at) {
                (IO_BAR, IO_ADDRESS) => self.io_address,
                _ => self.register_at(bar, at).map_or(0, |at| self.read(at)),
            });
        }
        self.check_timer();
    }

    /// Registers are written whole (§10.1); anything else is ignored.
    fn bar_write(&mut self, bar: u8, offset: u64, data: &[u8]) {
        if !self.pci.msix_write(bar, offset, data) {
            for (at, value) in written_registers(offset, data) {
                if (bar, at) == (IO_BAR, IO_ADDRESS) {
                    self.io_address = value;
                } else if let Some(at) = self.register_at(bar, at) {
                    self.write(at, value);
                }
            }
        }
        self.check_timer();
    }

    fn reset(&mut self) {
        {
            let mut card = self.shared.card();
            card.reset();
            self.forget();
        }
        self.io_address = 0;
        self.pci.reset();
        self.program();
    }

    fn follow_link(&mut self) {
        // The worker holds the card while it moves frames.
        let mut card = self.shared.card();
        if card.disconnected == self.link.is_down() {
            return;
        }
        card.disconnected = !card.disconnected;
        // The worker drops a frame that waits for buffers.
        card.is_new |= card.disconnected;
        self.status = card.read(card::STATUS);
        self.shared.causes.raise(causes::LINK);
        self.shared.wake();
    }

    fn intx(&self) -> Option<Arc<IntxLine>> {
        Some(Arc::clone(&self.shared.causes.intx))
    }

    fn part(&mut self) -> Option<&mut dyn Part> {
        Some(self)
    }
}

#[cfg(test)]
impl E1000eState {
    /// All but where interrupts go.
    pub(super) fn card_state(&self) -> (&CardState, [u32; 3]) {
        (&self.card, self.tails)
    }
}
