//! virtio over PCI (virtio 1.3 §4.1), modern only.
//!
//! One 64-bit BAR holds everything, a page per structure so that a doorbell can be handled without its neighbours:
//!
//! ```text
//!   0x0000  common configuration         how driver and device agree          common_config.rs
//!   0x1000  ISR status                   read clears
//!   0x2000  device configuration         capacity, MAC address, …             the device's
//!   0x3000  notification                 four bytes a queue; an ioeventfd each, so a doorbell does not exit to us
//!   0x4000  MSI-X table                  (and the next page)                  pci/msix.rs
//!   0x6000  MSI-X pending bits
//! ```
//!
//! Vector 0 is not special: the driver assigns vectors to the configuration and to each queue as it likes. A driver
//! without MSI-X uses the ISR status, with INTx if the machine has it.

use std::sync::Arc;

use virtio_queue::Queue;
use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

use super::common_config::{CommonConfig, Effect, status};
use super::device::{Activation, ActiveQueue, VirtioDevice, VirtioInterrupt};
use crate::devices::common::health::Health;
use crate::interrupt::{EventLinks, InterruptError, Interrupts};
use crate::memory::GuestMemory;
use crate::metrics::Counter;
use crate::pci::bars::{BarError, MemoryBar};
use crate::pci::config_space::{ConfigSpace, Identity, NoRoom};
use crate::pci::express::BusKind;
use crate::pci::function::{Doorbells, Function, MsixLayout};
use crate::pci::intx::IntxLine;
use crate::pci::msix::{Msix, MsixVectors};
use crate::pci::{BarRegion, ConfigEffect, PciFunction};
use crate::save::part::{Part, Persist};

/// Size and alignment of a virtio function's one BAR.
pub const BAR_SIZE: u64 = 0x8000;
const BAR: u8 = 0;

const COMMON: u64 = 0x0000;
const ISR: u64 = 0x1000;
const DEVICE: u64 = 0x2000;
const NOTIFY: u64 = 0x3000;
const MSIX: MsixLayout = MsixLayout {
    bar: BAR,
    table: 0x4000,
    pending: 0x6000,
};
const NOTIFY_END: u64 = MSIX.table;
const PAGE: u64 = 0x1000;
/// Distance between two queues' notification addresses.
const NOTIFY_STRIDE: u64 = 4;
/// What fits into the pages above.
const QUEUES_MAX: usize = 500;

/// Vendor of all virtio devices.
const VENDOR: u16 = 0x1af4;
/// A modern device's number is this plus its virtio ID (virtio 1.3 §4.1.2).
const DEVICE_BASE: u16 = 0x1040;

/// Vendor-specific capability, which virtio uses for its structures.
const VENDOR_CAPABILITY: u8 = 0x09;
const CFG_COMMON: u8 = 1;
const CFG_NOTIFY: u8 = 2;
const CFG_ISR: u8 = 3;
const CFG_DEVICE: u8 = 4;
const CFG_PCI: u8 = 5;

/// The function could not be put together.
#[derive(Debug, thiserror::Error)]
pub enum TransportError {
    /// More queues than the BAR has room for.
    #[error("a virtio device cannot have {queues} queues")]
    TooManyQueues {
        /// The device's number of queues.
        queues: usize,
    },
    /// The BAR cannot be where it was asked for.
    #[error("the BAR cannot be placed")]
    Bar(#[from] BarError),
    /// Configuration space is full.
    #[error("the capabilities do not fit")]
    Capabilities(#[from] NoRoom),
    /// No interrupt vectors.
    #[error("could not get the interrupt vectors")]
    Interrupts(#[from] InterruptError),
    /// No eventfd could be made.
    #[error("could not create an eventfd for a queue")]
    EventFd(#[source] std::io::Error),
}

/// What the transport counts.
#[derive(Debug, Default)]
struct TransportCounters {
    activations: Counter,
    refused_activations: Counter,
    resets: Counter,
    /// Doorbells that cost the guest an exit to us.
    slow_doorbells: Counter,
}

/// A virtio device as a PCI function.
pub struct VirtioPci {
    device: Box<dyn VirtioDevice>,
    mem: Arc<GuestMemory>,
    pci: Function,
    common: CommonConfig,
    vectors: Arc<MsixVectors>,
    interrupt: Arc<VirtioInterrupt>,
    kicks: Vec<Arc<EventFd>>,
    doorbells: Doorbells,
    /// Offset of the PCI configuration access capability.
    pci_cfg: u16,
    /// The device's, while the machine is saved.
    standing: Vec<ActiveQueue>,
    /// The link has changed since the last reset, but before the driver was ready.
    is_link_unsignalled: bool,
    /// The device was told to stop, and has not returned its queues yet.
    is_stopping: bool,
    counters: TransportCounters,
}

impl VirtioPci {
    /// Makes a function of the root bus of `device`, with its BAR at `bar_address` until the guest moves it.
    ///
    /// `links` is the machine's `VmFd`; `interrupts` the machine's table over the same.
    pub fn new(
        device: Box<dyn VirtioDevice>,
        mem: Arc<GuestMemory>,
        links: Arc<dyn EventLinks>,
        interrupts: Arc<Interrupts>,
        bar_address: u64,
    ) -> Result<Self, TransportError> {
        Self::on(BusKind::Root, device, mem, links, interrupts, bar_address)
    }

    /// Like [`Self::new`], on any kind of bus; the address zero leaves its BAR to the guest to place.
    pub fn on(
        bus: BusKind,
        device: Box<dyn VirtioDevice>,
        mem: Arc<GuestMemory>,
        links: Arc<dyn EventLinks>,
        interrupts: Arc<Interrupts>,
        bar_address: u64,
    ) -> Result<Self, TransportError> {
        let queues = device.queue_sizes().len();
        if queues > QUEUES_MAX {
            return Err(TransportError::TooManyQueues { queues });
        }
        let id = device.kind().id();
        let mut pci = Function::new(Identity {
            vendor: VENDOR,
            device: DEVICE_BASE + id,
            revision: 1,
            class: device.kind().pci_class(),
            subsystem_vendor: VENDOR,
            subsystem: DEVICE_BASE + id,
        });
        pci.add_bar(MemoryBar::new(BAR, BAR_SIZE)?, bar_address)?;

        // A vector for each queue and one for the configuration: no driver needs more.
        let count = queues as u16 + 1;
        let msix = match device.interrupts_directly() {
            true => Msix::direct(interrupts, count)?,
            false => Msix::new(interrupts, count)?,
        };
        let vectors = pci.add_msix(msix, MSIX)?;
        let config = pci.config_mut();
        add_structure(config, CFG_COMMON, COMMON, &[])?;
        add_structure(config, CFG_ISR, ISR, &[])?;
        add_structure(config, CFG_DEVICE, DEVICE, &[])?;
        add_structure(
            config,
            CFG_NOTIFY,
            NOTIFY,
            &(NOTIFY_STRIDE as u32).to_le_bytes(),
        )?;
        let pci_cfg = add_pci_cfg(config)?;
        pci.add_express_on(bus)?;

        let kicks = (0..queues)
            .map(|_| EventFd::new(EFD_NONBLOCK).map(Arc::new))
            .collect::<Result<Vec<_>, _>>()
            .map_err(TransportError::EventFd)?;
        let common = CommonConfig::new(device.features(), device.queue_sizes(), count);
        let interrupt = Arc::new(VirtioInterrupt::new(vectors.clone(), queues));
        let offsets = (0..).map(|index| NOTIFY + NOTIFY_STRIDE * index);
        let bells = offsets.zip(kicks.iter().cloned()).collect();
        Ok(Self {
            device,
            mem,
            pci,
            common,
            vectors,
            interrupt,
            kicks,
            doorbells: Doorbells::new(links, BAR, bells),
            pci_cfg: u16::from(pci_cfg),
            standing: Vec::new(),
            is_link_unsignalled: false,
            is_stopping: false,
            counters: TransportCounters::default(),
        })
    }

    /// Whether the device has stopped.
    pub(crate) fn health(&self) -> &Health {
        &self.interrupt.health
    }

    /// The function's counters and its device's.
    pub fn counters(&self) -> Vec<(&'static str, Counter)> {
        let mut all = vec![
            ("activations_total", self.counters.activations.clone()),
            (
                "refused_activations_total",
                self.counters.refused_activations.clone(),
            ),
            ("resets_total", self.counters.resets.clone()),
            ("slow_doorbells_total", self.counters.slow_doorbells.clone()),
            (
                "unroutable_interrupts_total",
                self.vectors.unroutable().clone(),
            ),
        ];
        all.extend(self.device.counters());
        all
    }

    /// The driver is ready: check its queues and start the device, or tell it to start over.
    fn start(&mut self) {
        self.watch_early_queue();
        let queues = match self.common.queues(&self.mem) {
            Ok(queues) => queues,
            Err(error) => return self.refuse(&error),
        };
        let queues = self.with_kicks(queues);
        self.activate(queues);
        if self.is_link_unsignalled {
            self.signal_link();
        }
    }

    /// Intercepts the doorbell of the device's early queue while it can start the device.
    fn watch_early_queue(&mut self) {
        if let Some(index) = self.device.kind().early_queue() {
            self.doorbells.intercept(index, self.common.awaits_driver());
        }
    }

    fn with_kicks(&self, queues: Vec<(u16, Queue)>) -> Vec<ActiveQueue> {
        let kick = |index: u16| self.kicks.get(usize::from(index)).cloned();
        let active = |(index, queue)| {
            Some(ActiveQueue {
                index,
                queue,
                kick: kick(index)?,
            })
        };
        queues.into_iter().filter_map(active).collect()
    }

    fn activate(&mut self, queues: Vec<ActiveQueue>) {
        let activation = Activation {
            mem: self.mem.clone(),
            features: self.common.features(),
            queues,
            interrupt: self.interrupt.clone(),
        };
        match self.device.activate(activation) {
            Ok(()) => self.counters.activations.count(),
            Err(error) => self.refuse(&error),
        }
    }

    /// Has the device see anew what it looks at only when it starts. The driver notices nothing.
    fn restart(&mut self) {
        // One that stands does so when it goes on, and must not lose its place.
        if self.standing.is_empty() {
            // What it says of itself is of no use here.
            let _ = Persist::save(self);
            Persist::resume(self);
        }
    }

    /// Notifies the driver of a new link status, once it is ready. The Windows driver reads the
    /// status before that.
    fn signal_link(&mut self) {
        self.is_link_unsignalled = self.common.status() & status::DRIVER_OK == 0;
        match self.is_link_unsignalled {
            true => self.interrupt.next_generation(),
            false => self.interrupt.signal_config(),
        }
    }

    fn refuse(&self, cause: &dyn std::fmt::Display) {
        self.counters.refused_activations.count();
        self.interrupt.fail(cause);
    }

    /// A reset by the driver: the device forgets everything but its PCI configuration.
    fn reset_device(&mut self) {
        drop(self.device.stop());
        self.common.reset();
        self.watch_early_queue();
        self.interrupt.reset();
        self.is_link_unsignalled = false;
        for kick in &self.kicks {
            // Forget doorbells of the driver that is gone; an empty eventfd says so with an error.
            let _ = kick.read();
        }
        self.counters.resets.count();
    }

    /// The BAR access that the PCI configuration access capability describes (virtio 1.3 §4.1.4.9), if it is one.
    fn pci_cfg_window(&self, offset: u16, len: usize) -> Option<u64> {
        let at = usize::from(self.pci_cfg);
        if usize::from(offset) != at + 16 {
            return None;
        }
        let bar = self.pci.config().u32_at(at + 4) as u8;
        let window = u64::from(self.pci.config().u32_at(at + 8));
        let length = u64::from(self.pci.config().u32_at(at + 12));
        let fits = matches!(length, 1 | 2 | 4) && length == len as u64 && window % length == 0;
        (bar == BAR && fits && window + length <= BAR_SIZE).then_some(window)
    }
}

/// `struct virtio_pci_cap` for a structure of one page in the BAR.
fn add_structure(
    config: &mut ConfigSpace,
    kind: u8,
    offset: u64,
    extra: &[u8],
) -> Result<u8, NoRoom> {
    let mut body = vec![16 + extra.len() as u8, kind, BAR, 0, 0, 0];
    body.extend((offset as u32).to_le_bytes());
    body.extend((PAGE as u32).to_le_bytes());
    body.extend(extra);
    config.add_capability(VENDOR_CAPABILITY, &body, &[])
}

/// `struct virtio_pci_cfg_cap`: the driver says BAR, offset and length, and accesses the last four bytes.
fn add_pci_cfg(config: &mut ConfigSpace) -> Result<u8, NoRoom> {
    let mut body = [0; 18];
    body[0] = 20;
    body[1] = CFG_PCI;
    let mut writable = [0; 18];
    writable[2] = 0xff;
    writable[6..14].fill(0xff);
    config.add_capability(VENDOR_CAPABILITY, &body, &writable)
}

impl PciFunction for VirtioPci {
    fn config_read(&mut self, offset: u16, data: &mut [u8]) {
        match self.pci_cfg_window(offset, data.len()) {
            Some(window) => self.bar_read(BAR, window, data),
            None => self.pci.config_read(offset, data),
        }
    }

    fn config_write(&mut self, offset: u16, data: &[u8]) -> ConfigEffect {
        if let Some(window) = self.pci_cfg_window(offset, data.len()) {
            self.bar_write(BAR, window, data);
            return ConfigEffect::None;
        }
        let effect = self.pci.config_write(offset, data);
        if effect == ConfigEffect::BarsMoved {
            self.doorbells.follow(&self.pci);
        }
        effect
    }

    fn bars(&self) -> Vec<BarRegion> {
        self.pci.bars()
    }

    fn bar_read(&mut self, bar: u8, offset: u64, data: &mut [u8]) {
        data.fill(0);
        if bar != BAR || self.pci.msix_read(bar, offset, data) {
            return;
        }
        match offset {
            ..ISR => self.common.read(offset - COMMON, data, &self.interrupt),
            ISR..DEVICE => {
                if offset == ISR
                    && let Some(first) = data.first_mut()
                {
                    *first = self.interrupt.take_isr();
                }
            }
            DEVICE..NOTIFY => self.device.config_read(offset - DEVICE, data),
            NOTIFY.. => {}
        }
    }

    fn bar_write(&mut self, bar: u8, offset: u64, data: &[u8]) {
        if bar != BAR || self.pci.msix_write(bar, offset, data) {
            return;
        }
        match offset {
            ..ISR => match self.common.write(offset - COMMON, data, &self.interrupt) {
                Effect::None => self.watch_early_queue(),
                Effect::Reset => self.reset_device(),
                Effect::Start => self.start(),
                Effect::OtherVector if self.device.interrupts_directly() => self.restart(),
                Effect::OtherVector => {}
            },
            DEVICE..NOTIFY => {
                if self.common.status() & status::DRIVER != 0 {
                    self.device.config_write(offset - DEVICE, data);
                }
            }
            NOTIFY..NOTIFY_END => {
                let index =
                    usize::try_from((offset - NOTIFY) / NOTIFY_STRIDE).unwrap_or(usize::MAX);
                if self.device.kind().early_queue() == Some(index)
                    && self.common.assume_driver_ok(index)
                {
                    self.start();
                }
                if let Some(kick) = self.kicks.get(index) {
                    self.counters.slow_doorbells.count();
                    // Fails only when the counter is full, and then the worker is being woken already.
                    let _ = kick.write(1);
                }
            }
            ISR..DEVICE | NOTIFY_END.. => {}
        }
    }

    fn reset(&mut self) {
        self.reset_device();
        self.pci.reset();
        self.doorbells.follow(&self.pci);
    }

    fn part(&mut self) -> Option<&mut dyn Part> {
        self.device.part().is_some().then_some(self)
    }

    fn intx(&self) -> Option<Arc<IntxLine>> {
        Some(self.interrupt.intx())
    }

    fn prepare_bar(&mut self, address: u64) {
        self.doorbells.move_to(Some(address));
    }

    fn track(&mut self, tracked: bool) {
        if self.device.track(tracked) {
            self.restart();
        }
    }

    fn follow_link(&mut self) {
        if self.device.follow_link() {
            // The restart waits for the workers, and moves the queues from or to vhost-net.
            self.restart();
            self.signal_link();
        }
    }
}

impl Drop for VirtioPci {
    fn drop(&mut self) {
        drop(self.device.stop());
    }
}

mod state;
#[cfg(test)]
mod tests;
