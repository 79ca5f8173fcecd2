//! The PCI function.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use kvm_ioctls::VmFd;
use serde::{Deserialize, Serialize};

use super::ata::DiskSettings;
use super::disk::{DiskWorker, SataConfig};
use super::hba::{BAR_SIZE, Hba, HbaState, PORTS_MAX};
use super::medium::Medium;
use super::packet::Drive;
use super::window::{Mapper, Page, Window};
use super::worker::{CdromWorker, Shared};
use crate::config::DiskIdentity;
use crate::devices::common::Controls;
use crate::devices::common::event_loop::Events;
use crate::devices::common::resize::Size;
use crate::devices::common::worker_thread::WorkerThread;
use crate::disk::DiskBackend;
use crate::interrupt::{InterruptError, Interrupts};
use crate::memory::GuestMemory;
use crate::metrics::Counter;
use crate::pci::bars::{BarError, MemoryBar};
use crate::pci::config_space::{Identity, NoRoom};
use crate::pci::express::BusKind;
use crate::pci::function::{Function, FunctionState, read_registers, written_registers};
use crate::pci::intx::IntxLine;
use crate::pci::msi::Msi;
use crate::pci::{BarRegion, ConfigEffect, PciFunction};
use crate::save::part::{Part, Persist, RestorePartError, SavePartError};

/// The registers' BAR (AHCI 1.3.1 §2.1.11: ABAR).
const BAR: u8 = 5;
/// PxSACT of the first port, which only a driver that queues commands writes.
const QUEUED: u64 = 0x134;
/// Intel's controller: firmware's boot order names it by these.
const VENDOR: u16 = 0x8086;
const DEVICE: u16 = 0x2922;
/// Mass storage, SATA, AHCI.
const CLASS: u32 = 0x01_06_01;

/// The controller could not be made.
#[derive(Debug, thiserror::Error)]
pub enum CreateAhciError {
    /// More drives than ports.
    #[error("{drives} CD-ROM drives; the controller has ports for {PORTS_MAX}")]
    Drives {
        /// As many as asked for.
        drives: usize,
    },
    /// A medium's length could not be found out.
    #[error("could not use a CD-ROM's medium")]
    Medium(#[source] io::Error),
    /// The BAR cannot be where it was asked for.
    #[error("the BAR cannot be placed")]
    Bar(#[from] BarError),
    /// Configuration space is full.
    #[error("the capabilities do not fit")]
    Capabilities(#[from] NoRoom),
    /// No interrupt vector.
    #[error("could not get an interrupt vector")]
    Interrupts(#[from] InterruptError),
    /// No thread.
    #[error("could not start the controller's thread")]
    Thread(#[source] io::Error),
}

/// The way to the drives while the machine runs.
#[derive(Clone)]
pub struct Drives(Arc<Shared>);

/// There is no such drive, or the medium cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ChangeMediumError {
    /// No such drive.
    #[error("there is no CD-ROM drive {drive}")]
    NoDrive {
        /// The number asked for.
        drive: usize,
    },
    /// Its length could not be found out.
    #[error("could not use the medium")]
    Medium(#[source] io::Error),
}

impl Drives {
    /// The drives whose trays the guest has opened.
    pub(crate) fn open_trays(&self) -> Vec<u8> {
        let mut hba = self.0.hba();
        let is_open = |drive: &u8| {
            hba.port((*drive).into())
                .is_some_and(|it| it.drive.is_open())
        };
        (0..PORTS_MAX as u8).filter(is_open).collect()
    }

    /// Puts `medium` into a drive, or takes out what is in it.
    pub fn change(&self, drive: usize, medium: Option<OwnedFd>) -> Result<(), ChangeMediumError> {
        let medium = medium.map(Medium::new).transpose();
        let medium = medium.map_err(ChangeMediumError::Medium)?;
        match self.0.hba().port(drive) {
            Some(port) => port.drive.change(medium),
            None => return Err(ChangeMediumError::NoDrive { drive }),
        }
        Ok(())
    }
}

/// The counters of a disk, by name.
pub type DiskCounters = Vec<(&'static str, Counter)>;

/// The controller with its drives.
pub struct Ahci {
    /// The first fields, so that the thread ends before the function is dropped.
    disk_worker: Option<WorkerThread<DiskWorker>>,
    _cdrom_worker: Option<WorkerThread<CdromWorker>>,
    pci: Function,
    shared: Arc<Shared>,
    /// For a disk: the way to ask its worker for a flush.
    disk: Option<Arc<Size>>,
    window: Option<Window>,
}

impl Ahci {
    /// A controller with a drive for each of `media`, which may be empty, and its BAR at `bar_address` until the guest
    /// moves it. Its thread has restricted itself when this returns.
    pub fn new(
        media: Vec<Option<OwnedFd>>,
        memory: Arc<GuestMemory>,
        interrupts: Arc<Interrupts>,
        bar_address: u64,
    ) -> Result<Self, CreateAhciError> {
        let mut ahci = Self::without_worker(media, memory, interrupts, bar_address)?;
        let (shared, bell) = (Arc::clone(&ahci.shared), Arc::clone(&ahci.shared.bell));
        let events = Events::new().map_err(CreateAhciError::Thread)?;
        let thread = WorkerThread::spawn("cdrom", CdromWorker { shared, events }, bell);
        ahci._cdrom_worker = Some(thread.map_err(CreateAhciError::Thread)?);
        Ok(ahci)
    }

    pub(super) fn without_worker(
        media: Vec<Option<OwnedFd>>,
        memory: Arc<GuestMemory>,
        interrupts: Arc<Interrupts>,
        bar_address: u64,
    ) -> Result<Self, CreateAhciError> {
        if media.is_empty() || media.len() > PORTS_MAX {
            let drives = media.len();
            return Err(CreateAhciError::Drives { drives });
        }
        let drive = |medium: Option<OwnedFd>| medium.map(Medium::new).transpose().map(Drive::new);
        let drives: Result<_, _> = media.into_iter().map(drive).collect();
        let msi = Msi::new(interrupts)?;
        let hba = Hba::new(drives.map_err(CreateAhciError::Medium)?, msi.line());
        Self::with_hba(hba, memory, msi, (BusKind::Root, bar_address))
    }

    /// A controller with one disk on `backend`, the disk's controls, and its counters. The
    /// worker thread has applied its system call filter when this returns.
    pub fn with_disk(
        config: &SataConfig,
        identity: &DiskIdentity,
        backend: Box<dyn DiskBackend>,
        memory: Arc<GuestMemory>,
        interrupts: Arc<Interrupts>,
        place: (BusKind, u64),
    ) -> Result<(Self, Controls, DiskCounters), CreateAhciError> {
        let (mut ahci, mut worker) =
            Self::with_disk_worker(config, backend, memory, interrupts, place)?;
        worker.identity.clone_from(identity);
        let (controls, mut counters) = (worker.controls(), worker.counters());
        let [_, broken, unroutable] = ahci.counters();
        counters.extend([broken, unroutable]);
        ahci.start_worker(&config.id, worker)?;
        Ok((ahci, controls, counters))
    }

    /// Lets a driver that queues commands read the registers without exits.
    pub(crate) fn add_window(&mut self, id: &str, vm: Arc<VmFd>) -> Result<(), CreateAhciError> {
        let (page, number) = (Page::new(), self.shared.hba().line.gsi());
        self.add_window_over(id, Arc::clone(&page), page.mapper(vm, number))
    }

    pub(super) fn add_window_over(
        &mut self,
        id: &str,
        page: Arc<Page>,
        map: Mapper,
    ) -> Result<(), CreateAhciError> {
        self.shared.hba().page = Some(page);
        self.window = Some(Window::new(id, map).map_err(CreateAhciError::Thread)?);
        Ok(())
    }

    /// The next queued command places the window again. Firmware and migration never wait for that.
    fn remove_window(&mut self) {
        self.window.iter_mut().for_each(|it| it.place(None));
    }

    pub(super) fn start_worker(
        &mut self,
        id: &str,
        worker: DiskWorker,
    ) -> Result<(), CreateAhciError> {
        let bell = Arc::clone(&self.shared.bell);
        let thread = WorkerThread::spawn(&format!("disk-{id}"), worker, bell);
        self.disk_worker = Some(thread.map_err(CreateAhciError::Thread)?);
        Ok(())
    }

    pub(super) fn with_disk_worker(
        config: &SataConfig,
        backend: Box<dyn DiskBackend>,
        memory: Arc<GuestMemory>,
        interrupts: Arc<Interrupts>,
        place: (BusKind, u64),
    ) -> Result<(Self, DiskWorker), CreateAhciError> {
        let msi = Msi::new(interrupts)?;
        let settings = DiskSettings {
            sectors: backend.size() / u64::from(backend.blocks().logical),
            write_through: false,
        };
        let hba = Hba::with_disk(settings, config.ncq, msi.line(), config.resets.clone());
        let mut ahci = Self::with_hba(hba, memory, msi, place)?;
        let worker = DiskWorker::new(config, backend, Arc::clone(&ahci.shared));
        let worker = worker.map_err(CreateAhciError::Thread)?;
        ahci.disk = Some(worker.size());
        Ok((ahci, worker))
    }

    fn with_hba(
        hba: Hba,
        memory: Arc<GuestMemory>,
        msi: Msi,
        (bus, bar_address): (BusKind, u64),
    ) -> Result<Self, CreateAhciError> {
        let mut pci = Function::new(Identity {
            vendor: VENDOR,
            device: DEVICE,
            revision: 2,
            class: CLASS,
            subsystem_vendor: VENDOR,
            subsystem: DEVICE,
        });
        pci.add_bar(MemoryBar::below_4g(BAR, BAR_SIZE)?, bar_address)?;
        pci.add_msi(msi)?;
        pci.add_express_on(bus)?;
        Ok(Self {
            pci,
            shared: Arc::new(Shared::new(hba, memory).map_err(CreateAhciError::Thread)?),
            disk_worker: None,
            _cdrom_worker: None,
            disk: None,
            window: None,
        })
    }

    /// The way to its drives.
    pub fn drives(&self) -> Drives {
        Drives(Arc::clone(&self.shared))
    }

    #[cfg(test)]
    pub(super) fn shared(&self) -> &Shared {
        &self.shared
    }

    /// Its counters.
    pub fn counters(&self) -> [(&'static str, Counter); 3] {
        self.shared.hba().counters()
    }
}

impl PciFunction for Ahci {
    fn config_read(&mut self, offset: u16, data: &mut [u8]) {
        self.pci.config_read(offset, data);
    }

    fn config_write(&mut self, offset: u16, data: &[u8]) -> ConfigEffect {
        let effect = self.pci.config_write(offset, data);
        if effect == ConfigEffect::BarsMoved {
            self.remove_window();
        }
        effect
    }

    fn bars(&self) -> Vec<BarRegion> {
        self.pci.bars()
    }

    fn bar_read(&mut self, bar: u8, offset: u64, data: &mut [u8]) {
        data.fill(0);
        if bar != BAR {
            return;
        }
        let hba = self.shared.hba();
        read_registers(offset, data, |at| hba.read(at));
    }

    /// Registers are written whole (§3: double words); anything else is ignored.
    fn bar_write(&mut self, bar: u8, offset: u64, data: &[u8]) {
        if bar != BAR {
            return;
        }
        let mut hba = self.shared.hba();
        let mut work = false;
        for (at, value) in written_registers(offset, data) {
            work |= hba.write(at, value);
        }
        // The worker starts by taking this lock.
        drop(hba);
        if work {
            self.shared.wake();
        }
        if let Some(window) = self
            .window
            .as_mut()
            .filter(|it| !it.is_placed && offset == QUEUED)
        {
            window.place(self.pci.bars().first().map(|bar| bar.address));
        }
    }

    fn reset(&mut self) {
        self.remove_window();
        self.shared.hba().reset();
        self.shared.wake();
        self.pci.reset();
    }

    fn intx(&self) -> Option<Arc<IntxLine>> {
        Some(Arc::clone(&self.shared.hba().intx))
    }

    fn part(&mut self) -> Option<&mut dyn Part> {
        Some(self)
    }
}

/// What is saved of [`Ahci`].
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AhciState {
    config: Vec<u8>,
    registers: HbaState,
}

impl Persist for Ahci {
    type State = AhciState;

    fn save(&mut self) -> Result<AhciState, SavePartError> {
        self.shared.pause();
        if let Some(disk) = &self.disk {
            let wake = || {
                self.shared.wake();
                self.disk_worker
                    .as_ref()
                    .is_some_and(WorkerThread::is_running)
            };
            disk.flush(wake).map_err(SavePartError::Flush)?;
        }
        Ok(AhciState {
            config: self.pci.state().config,
            registers: self.shared.hba().state(),
        })
    }

    fn restore(&mut self, state: AhciState) -> Result<(), RestorePartError> {
        self.remove_window();
        self.pci.restore(&FunctionState {
            config: state.config,
            msix: None,
        })?;
        self.shared.hba().restore(state.registers)
    }

    fn resume(&mut self) {
        self.shared.hba().resume();
        self.shared.wake();
    }
}

impl Drop for Ahci {
    fn drop(&mut self) {
        // Before the wait for the storage, and while the interrupt still reserves its number.
        self.window = None;
        self.shared.hba().over = true;
    }
}
