//! The controller without its thread: commands are executed when a test or a fuzz target says so.

use std::fs::File;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use super::device::Ahci;
use super::disk::{DiskWorker, SataConfig};
use crate::config::RateLimits;
use crate::disk::fake::FakeDisk;
use crate::disk::{Access, DiskBackend};
use crate::interrupt::Interrupts;
use crate::interrupt::fake::FakeLinks;
use crate::memory::GuestMemory;
use crate::pause::Resets;
use crate::pci::express::BusKind;

/// Where its BAR is.
pub(crate) const ADDRESS: u64 = 0xd000_0000;

/// A controller with a disc of `blocks` blocks in drive 0, each filled with its number, and an empty drive 1.
pub(crate) fn controller(blocks: u8, memory: Arc<GuestMemory>) -> Ahci {
    let interrupts = Arc::new(Interrupts::new(Arc::new(FakeLinks::default())));
    let media = vec![Some(disc(blocks)), None];
    Ahci::without_worker(media, memory, interrupts, ADDRESS).unwrap()
}

/// A disc.
pub(crate) fn disc(blocks: u8) -> OwnedFd {
    use std::os::unix::fs::FileExt;
    let file: File = tempfile::tempfile().unwrap();
    for block in 0..blocks {
        file.write_all_at(&[block; 2048], u64::from(block) * 2048)
            .unwrap();
    }
    file.into()
}

/// Executes what there is to do, at most `most` commands; how many there were.
pub(crate) fn step(ahci: &Ahci, most: usize) -> usize {
    for count in 0..most {
        let job = ahci.shared().hba().next_job();
        let Some(job) = job else { return count };
        ahci.shared().execute(&job);
    }
    most
}

/// A controller with a disk in memory.
pub(crate) struct SteppedDisk {
    pub(crate) ahci: Ahci,
    pub(super) worker: DiskWorker,
    pub(crate) resets: Resets,
}

impl SteppedDisk {
    pub(crate) fn new(bytes: usize, memory: Arc<GuestMemory>) -> Self {
        Self::over(Box::new(FakeDisk::new(bytes).0), false, memory)
    }

    pub(crate) fn over(backend: Box<dyn DiskBackend>, ncq: bool, memory: Arc<GuestMemory>) -> Self {
        let config = SataConfig {
            id: "disk".to_owned(),
            serial: String::new(),
            access: Access::ReadWrite,
            limits: RateLimits::default(),
            ncq,
            resets: Resets::new().unwrap(),
        };
        let interrupts = Arc::new(Interrupts::new(Arc::new(FakeLinks::default())));
        let place = (BusKind::Root, ADDRESS);
        let (ahci, worker) =
            Ahci::with_disk_worker(&config, backend, memory, interrupts, place).unwrap();
        Self {
            ahci,
            worker,
            resets: config.resets,
        }
    }

    /// Executes the next command. Returns false if there is none.
    pub(crate) fn step(&mut self) -> bool {
        self.worker.step()
    }
}
