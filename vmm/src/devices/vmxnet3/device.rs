//! The PCI function and its registers.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, RwLock};

use serde::{Deserialize, Serialize};
use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

use super::adapter::{self, Active, ActiveState, Adapter, Registers, mac_words};
use super::interrupts::{Delivery, InterruptMasks, InterruptState, VECTORS};
use super::setup::TRANSMIT_QUEUES_MAX;
use super::worker::{Bell, Shared, Worker};
use crate::devices::common::health::Health;
use crate::devices::common::net_metrics::NetCounters;
use crate::devices::common::throttle::LimitSetter;
use crate::devices::common::worker_thread::WorkerThread;
use crate::devices::common::{Controls, NetConfig};
use crate::interrupt::{EventLinks, InterruptError, Interrupts};
use crate::memory::GuestMemory;
use crate::metrics::Counter;
use crate::net::NetBackend;
use crate::pci::bars::{BarError, MemoryBar};
use crate::pci::config_space::{Identity, NoRoom};
use crate::pci::express::{BusKind, add_nic_capabilities};
use crate::pci::function::{
    Doorbells, Function, FunctionState, MsixLayout, read_registers, written_registers,
};
use crate::pci::intx::IntxLine;
use crate::pci::msi::Msi;
use crate::pci::msix::Msix;
use crate::pci::{BarRegion, ConfigEffect, PciFunction};
use crate::rate_limit::Clock;
use crate::save::part::{Part, Persist, RestorePartError, SavePartError};

const IDENTITY: Identity = Identity {
    vendor: 0x15ad,
    device: adapter::DEVICE_ID,
    revision: adapter::REVISION,
    class: 0x02_00_00,
    subsystem_vendor: 0x15ad,
    subsystem: adapter::DEVICE_ID,
};

/// The registers of the data path. Each array has one register every 8 bytes.
pub(super) const QUEUE_BAR: u8 = 0;
pub(super) const MASKS: u64 = 0;
const MASKS_END: u64 = MASKS + 8 * VECTORS as u64;
pub(super) const DOORBELLS: u64 = 0x600;
const DOORBELLS_END: u64 = DOORBELLS + 8 * TRANSMIT_QUEUES_MAX as u64;

/// The control registers.
pub(super) const CONTROL_BAR: u8 = 1;
const REVISIONS: u64 = 0x00;
const UPT_VERSIONS: u64 = 0x08;
pub(super) const SHARED_LOW: u64 = 0x10;
pub(super) const SHARED_HIGH: u64 = 0x18;
pub(super) const COMMAND: u64 = 0x20;
pub(super) const MAC_LOW: u64 = 0x28;
pub(super) const MAC_HIGH: u64 = 0x30;
pub(super) const CAUSE: u64 = 0x38;
pub(super) const EVENTS: u64 = 0x40;

const MSIX: MsixLayout = MsixLayout {
    bar: 2,
    table: 0,
    pending: 0x1000,
};
/// The index, initial offset and size of each BAR.
const BARS: [(u8, u64, u64); 3] = [
    (QUEUE_BAR, 0, 0x1000),
    (CONTROL_BAR, 0x1000, 0x1000),
    (MSIX.bar, 0x2000, 0x2000),
];

/// The NIC could not be created.
#[derive(Debug, thiserror::Error)]
pub enum CreateVmxnet3Error {
    /// There is no tap queue.
    #[error("the NIC has no tap queue")]
    NoQueue,
    /// A BAR cannot be at the requested address.
    #[error("a BAR cannot be placed")]
    Bar(#[from] BarError),
    /// Configuration space is full.
    #[error("the capabilities do not fit")]
    Capabilities(#[from] NoRoom),
    /// The machine has too few interrupt vectors left.
    #[error("could not get the interrupt vectors")]
    Interrupts(#[from] InterruptError),
    /// A thread, an eventfd or a timer could not be created.
    #[error("could not start a worker of the NIC")]
    Worker(#[from] io::Error),
}

/// What the function is connected to.
pub struct Wiring {
    /// The kind of its bus.
    pub bus: BusKind,
    /// The machine's memory.
    pub mem: Arc<GuestMemory>,
    /// Links its doorbells.
    pub links: Arc<dyn EventLinks>,
    /// The machine's interrupts.
    pub interrupts: Arc<Interrupts>,
    /// The initial address of its BARs. Zero leaves their placement to the guest.
    pub bar_address: u64,
}

/// A VMXNET3 NIC.
pub struct Vmxnet3 {
    /// The first field, so that the threads end before the function is dropped.
    threads: Vec<WorkerThread<Worker>>,
    pci: Function,
    /// One per transmit queue. Linking is slow, so it is left to a doorbell's first use, which
    /// also keeps it out of a migration's downtime.
    doorbells: Vec<Doorbells>,
    slow_doorbells: Counter,
    shared: Arc<Shared>,
    limits: [LimitSetter; 2],
}

/// What is saved of [`Vmxnet3`].
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Vmxnet3State {
    pci: FunctionState,
    registers: Registers,
    interrupts: InterruptState,
    active: Option<ActiveState>,
}

impl Vmxnet3 {
    /// An inactive NIC with a worker thread for each queue of its tap.
    pub fn new(
        config: &NetConfig,
        backends: Vec<Arc<dyn NetBackend>>,
        wiring: Wiring,
    ) -> Result<Self, CreateVmxnet3Error> {
        let clock = Clock::monotonic();
        let (mut nic, workers) = Self::without_threads(config, backends, wiring, &clock)?;
        let name = format!("nic-{}", config.id);
        for (worker, bell) in workers.into_iter().zip(&nic.shared.bells) {
            let bell = Arc::clone(&bell.eventfd);
            nic.threads.push(WorkerThread::spawn(&name, worker, bell)?);
        }
        Ok(nic)
    }

    pub(super) fn without_threads(
        config: &NetConfig,
        backends: Vec<Arc<dyn NetBackend>>,
        wiring: Wiring,
        clock: &Clock,
    ) -> Result<(Self, Vec<Worker>), CreateVmxnet3Error> {
        if backends.is_empty() {
            return Err(CreateVmxnet3Error::NoQueue);
        }
        let mut pci = Function::new(IDENTITY);
        for (index, offset, size) in BARS {
            let address = match wiring.bar_address {
                0 => 0,
                first => first + offset,
            };
            pci.add_bar(MemoryBar::below_4g(index, size)?, address)?;
        }
        add_nic_capabilities(pci.config_mut(), wiring.bus, config.mac)?;
        let line = pci.add_msi(Msi::new(Arc::clone(&wiring.interrupts))?)?;
        let vectors = pci.add_msix(Msix::new(wiring.interrupts, VECTORS)?, MSIX)?;
        let bell = |_| {
            Ok(Bell {
                eventfd: Arc::new(EventFd::new(EFD_NONBLOCK)?),
                needs_buffers: AtomicBool::new(false),
            })
        };
        let shared = Arc::new(Shared {
            adapter: RwLock::new(Adapter::new(config.mac, backends[0].link())),
            interrupts: InterruptMasks::new(vectors, line),
            mem: wiring.mem,
            counters: NetCounters::new(&config.id),
            bells: (0..backends.len()).map(bell).collect::<io::Result<_>>()?,
            has_moved: AtomicBool::new(false),
            are_offloads_stale: AtomicBool::new(false),
        });
        let doorbell = |(offset, bell): (u64, &Bell)| {
            let bells = vec![(offset, Arc::clone(&bell.eventfd))];
            Doorbells::new(Arc::clone(&wiring.links), QUEUE_BAR, bells)
        };
        let offsets = (DOORBELLS..DOORBELLS_END).step_by(8);
        let doorbells = offsets.zip(shared.bells.iter().cycle()).map(doorbell);
        let rates = [&config.receive_limits, &config.transmit_limits];
        let [receive, transmit] = shared.counters.throttles(rates, clock.clone())?;
        let worker = |queue| {
            let (shared, limits) = (Arc::clone(&shared), [receive.share()?, transmit.share()?]);
            Worker::new(shared, queue, clock.clone(), limits)
        };
        let workers = backends.into_iter().enumerate().map(worker);
        let workers = workers.collect::<io::Result<_>>()?;
        let nic = Self {
            pci,
            doorbells: doorbells.collect(),
            slow_doorbells: Counter::default(),
            shared,
            limits: [receive.setter(), transmit.setter()],
            threads: Vec::new(),
        };
        Ok((nic, workers))
    }

    /// The setters of the receive and transmit limits.
    pub fn controls(&self) -> Controls {
        Controls {
            limits: self.limits.to_vec(),
            ..Controls::default()
        }
    }

    /// Whether the device has stopped.
    pub(crate) fn health(&self) -> &Health {
        &self.shared.counters.faults.health
    }

    /// The NIC's counters, by name.
    pub fn counters(&self) -> Vec<(&'static str, Counter)> {
        let unroutable = self.shared.interrupts.vectors.unroutable().clone();
        let mut all = self.shared.counters.list();
        all.push(("slow_doorbells_total", self.slow_doorbells.clone()));
        all.push(("unroutable_interrupts_total", unroutable));
        all
    }

    /// Passes on what configuration space says about interrupts and memory access.
    fn apply_config(&mut self) {
        self.shared.interrupts.set_delivery(match &self.pci {
            pci if pci.is_msix_enabled() => Delivery::Msix,
            pci if pci.is_msi_enabled() => Delivery::Msi,
            _ => Delivery::Pin,
        });
        self.shared.write().is_bus_master = self.pci.is_bus_master();
        self.shared.wake_all();
    }

    fn unlink_doorbells(&mut self) {
        self.doorbells.iter_mut().for_each(|it| it.move_to(None));
    }

    fn read(&self, bar: u8, offset: u64) -> u32 {
        let shared = &self.shared;
        match (bar, offset) {
            (QUEUE_BAR, MASKS..MASKS_END) => shared.interrupts.is_masked((offset / 8) as u8).into(),
            // One bit per supported version.
            (CONTROL_BAR, REVISIONS | UPT_VERSIONS) => 1,
            (CONTROL_BAR, COMMAND) => shared.read().registers.result,
            (CONTROL_BAR, MAC_LOW) => mac_words(shared.read().registers.mac)[0],
            (CONTROL_BAR, MAC_HIGH) => mac_words(shared.read().registers.mac)[1],
            (CONTROL_BAR, CAUSE) => shared.interrupts.acknowledge().into(),
            (CONTROL_BAR, EVENTS) => shared.read().active.as_ref().map_or(0, Active::events),
            _ => 0,
        }
    }

    fn write_queue_register(&mut self, offset: u64, value: u32) {
        let Shared {
            interrupts, bells, ..
        } = &*self.shared;
        match offset {
            _ if !offset.is_multiple_of(8) => return,
            MASKS..MASKS_END => interrupts.set_masked((offset / 8) as u8, value & 1 != 0),
            DOORBELLS..DOORBELLS_END => {
                let queue = ((offset - DOORBELLS) / 8) as usize;
                bells[queue % bells.len()].ring();
                self.slow_doorbells.count();
                return self.doorbells[queue].follow(&self.pci);
            }
            _ => {}
        }
        // A driver unmasks an interrupt, or writes a receive index, after it has supplied buffers.
        let is_waiting = |bell: &&Bell| bell.needs_buffers.load(Ordering::Relaxed);
        bells.iter().filter(is_waiting).for_each(Bell::ring);
    }

    fn write_control_register(&self, offset: u64, value: u32) {
        let shared = &*self.shared;
        let mut adapter = shared.write();
        match offset {
            SHARED_LOW => {
                adapter.registers.shared[0] = value;
                // A driver withdraws the shared area this way before it frees it.
                adapter.active.take_if(|_| value == 0);
            }
            SHARED_HIGH => adapter.registers.shared[1] = value,
            MAC_LOW => adapter.registers.mac[..4].copy_from_slice(&value.to_le_bytes()),
            MAC_HIGH => adapter.registers.mac[4..].copy_from_slice(&value.to_le_bytes()[..2]),
            EVENTS => {
                if let Some(active) = &adapter.active {
                    active.update_events(0, value, &shared.mem);
                }
            }
            COMMAND => {
                let result = adapter.execute(value, &shared.interrupts, &shared.mem);
                let result = result.inspect_err(|fault| shared.counters.faults.report(fault));
                adapter.registers.result = result.unwrap_or(1);
                if !adapter::is_query(value) {
                    shared.wake_all();
                }
            }
            _ => {}
        }
        if adapter.active.is_none() {
            self.health().reset();
        }
    }
}

impl PciFunction for Vmxnet3 {
    fn config_read(&mut self, offset: u16, data: &mut [u8]) {
        self.pci.config_read(offset, data);
    }

    fn config_write(&mut self, offset: u16, data: &[u8]) -> ConfigEffect {
        let effect = self.pci.config_write(offset, data);
        if effect == ConfigEffect::BarsMoved {
            self.unlink_doorbells();
        }
        self.apply_config();
        effect
    }

    fn bars(&self) -> Vec<BarRegion> {
        self.pci.bars()
    }

    fn bar_read(&mut self, bar: u8, offset: u64, data: &mut [u8]) {
        if !self.pci.msix_read(bar, offset, data) {
            read_registers(offset, data, |at| self.read(bar, at));
        }
    }

    fn bar_write(&mut self, bar: u8, offset: u64, data: &[u8]) {
        if self.pci.msix_write(bar, offset, data) {
            return;
        }
        for (offset, value) in written_registers(offset, data) {
            match bar {
                QUEUE_BAR => self.write_queue_register(offset, value),
                CONTROL_BAR => self.write_control_register(offset, value),
                _ => {}
            }
        }
    }

    fn reset(&mut self) {
        self.shared.write().reset();
        self.health().reset();
        self.shared.interrupts.reset();
        self.unlink_doorbells();
        self.pci.reset();
        self.apply_config();
    }

    fn follow_link(&mut self) {
        // Waits for the current batches. The first worker then raises the event.
        drop(self.shared.write());
        self.shared.wake_all();
    }

    fn intx(&self) -> Option<Arc<IntxLine>> {
        Some(Arc::clone(&self.shared.interrupts.intx))
    }

    fn part(&mut self) -> Option<&mut dyn Part> {
        Some(self)
    }
}

impl Persist for Vmxnet3 {
    type State = Vmxnet3State;

    fn save(&mut self) -> Result<Vmxnet3State, SavePartError> {
        let mut adapter = self.shared.write();
        adapter.is_paused = true;
        Ok(Vmxnet3State {
            pci: self.pci.state(),
            registers: adapter.registers,
            interrupts: self.shared.interrupts.state(),
            active: adapter.active.as_ref().map(Active::state),
        })
    }

    fn restore(&mut self, state: Vmxnet3State) -> Result<(), RestorePartError> {
        self.pci.restore(&state.pci)?;
        {
            let mut adapter = self.shared.write();
            adapter.is_paused = true;
            adapter.registers = state.registers;
            adapter.active = state.active.map(Active::restore).transpose()?;
            let is_stopped = adapter
                .active
                .as_ref()
                .is_some_and(Active::has_stopped_queue);
            self.health().restore(is_stopped);
            let is_active = adapter.active.is_some();
            self.shared.has_moved.store(is_active, Ordering::SeqCst);
        }
        self.apply_config();
        self.shared.interrupts.restore(state.interrupts);
        Ok(())
    }

    fn resume(&mut self) {
        let shared = &self.shared;
        let mut adapter = shared.write();
        adapter.is_paused = false;
        shared.are_offloads_stale.store(true, Ordering::SeqCst);
        shared.interrupts.repeat();
        if let Some(active) = &adapter.active {
            for queue in active.transmit.iter().chain(&active.receive) {
                shared.interrupts.raise(adapter::locked(queue).interrupt);
            }
        }
        // The workers also find the frames whose doorbells rang in another process.
        shared.wake_all();
    }
}
