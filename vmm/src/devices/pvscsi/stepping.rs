//! A driver for tests, over a controller whose worker runs only when the test says so.

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};

use vm_memory::{Bytes, GuestAddress};

use super::device::*;
use crate::config::RateLimits;
use crate::devices::common::test_memory::memory;
use crate::devices::common::test_outage::wait_until;
use crate::devices::common::worker_thread::WorkerThread;
use crate::devices::scsi::disk::TargetConfig;
use crate::devices::scsi::worker::Attached;
use crate::disk::fake::{FakeDisk, Script};
use crate::disk::{Access, DiskBackend};
use crate::interrupt::Interrupts;
use crate::interrupt::fake::FakeLinks;
use crate::memory::GuestMemory;
use crate::pause::Resets;
use crate::pci::PciFunction;
use crate::pci::express::BusKind;
use crate::rate_limit::Clock;

pub(crate) const BAR_ADDRESS: u64 = 0xc000_0000;
/// The page of indices, and one page for each ring.
pub(crate) const INDICES: u64 = 0x1000;
const REQUESTS: u64 = 0x2000;
const COMPLETIONS: u64 = 0x3000;
const MESSAGES: u64 = 0x4000;
const SENSE: u64 = 0x5000;
pub(crate) const LIST: u64 = 0x1_0000;
pub(crate) const DATA: u64 = 0x10_0000;
pub(crate) const DISK_BYTES: usize = 64 << 10;

/// A request descriptor.
#[derive(Debug, Clone, Default)]
pub(crate) struct Ask {
    pub(crate) target: u8,
    pub(crate) lun: u8,
    pub(crate) cdb: Vec<u8>,
    pub(crate) address: u64,
    pub(crate) len: u64,
    pub(crate) flags: u32,
    pub(crate) sense_len: u32,
}

impl Ask {
    /// A command with `len` bytes at [`DATA`].
    pub(crate) fn new(target: u8, cdb: &[u8], len: u64) -> Self {
        Self {
            target,
            cdb: cdb.to_vec(),
            address: DATA,
            len,
            sense_len: 96,
            ..Self::default()
        }
    }

    /// `READ (10)` or `WRITE (10)`.
    pub(crate) fn blocks(target: u8, code: u8, first: u8, count: u8) -> Self {
        let cdb = [code, 0, 0, 0, 0, first, 0, 0, count, 0];
        Self::new(target, &cdb, u64::from(count) * 512)
    }
}

/// A completion descriptor, with the sense key and codes that it refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Done {
    pub(crate) context: u64,
    pub(crate) bytes: u64,
    pub(crate) host: u16,
    pub(crate) sense: Option<[u8; 3]>,
}

pub(crate) struct Bench {
    pub(crate) device: Pvscsi,
    pub(crate) mem: Arc<GuestMemory>,
    pub(crate) links: Arc<FakeLinks>,
    pub(crate) resets: Resets,
    /// The time for rate limits, in nanoseconds.
    pub(crate) clock: Arc<AtomicU64>,
}

impl Bench {
    /// A controller at power-on.
    pub(crate) fn over(mem: Arc<GuestMemory>) -> Self {
        Self::build(mem, |wiring| {
            Pvscsi::with_worker("pvscsi.0", wiring, WorkerThread::without_thread)
        })
    }

    /// A controller at power-on whose worker has its own thread.
    pub(crate) fn threaded() -> Self {
        Self::build(memory(), |wiring| Pvscsi::new("pvscsi.0", wiring))
    }

    fn build(
        mem: Arc<GuestMemory>,
        create: impl FnOnce(Wiring) -> Result<Pvscsi, CreatePvscsiError>,
    ) -> Self {
        let (links, resets) = (Arc::<FakeLinks>::default(), Resets::new().unwrap());
        let wiring = Wiring {
            bus: BusKind::Root,
            mem: mem.clone(),
            links: links.clone(),
            interrupts: Arc::new(Interrupts::new(links.clone())),
            bar_address: BAR_ADDRESS,
            resets: resets.clone(),
        };
        Self {
            device: create(wiring).unwrap(),
            resets,
            mem,
            links,
            clock: Arc::default(),
        }
    }

    /// A running controller with these targets, and their disks.
    pub(crate) fn with<const N: usize>(targets: [u8; N]) -> (Self, [Arc<Mutex<Script>>; N]) {
        let mut bench = Self::over(memory());
        let disks = targets.map(|_| FakeDisk::new(DISK_BYTES).1);
        for (target, disk) in targets.iter().zip(&disks) {
            bench.attach(*target, disk, Access::ReadWrite);
        }
        bench.step();
        bench.start();
        (bench, disks)
    }

    pub(crate) fn attach(&self, target: u8, disk: &Arc<Mutex<Script>>, access: Access) -> Attached {
        self.attach_backend(target, Box::new(FakeDisk::over(disk)), access)
    }

    pub(crate) fn attach_backend(
        &self,
        target: u8,
        backend: Box<dyn DiskBackend>,
        access: Access,
    ) -> Attached {
        let config = TargetConfig {
            id: format!("disk{target}"),
            serial: format!("serial{target}"),
            access,
            limits: RateLimits::default(),
        };
        let clock = Clock::Hand(self.clock.clone());
        let targets = self.device.targets();
        let attached = targets.attach(target, &config, &Default::default(), backend, clock);
        attached.unwrap()
    }

    /// Enables the function and sets up all rings.
    pub(crate) fn start(&mut self) {
        self.device.config_write(4, &[0b110, 0]);
        assert_eq!(self.set_up_rings(1, 1, INDICES >> 12), 0);
        let mut words = [0; 34];
        (words[0], words[2]) = (1, MESSAGES as u32 >> 12);
        assert_eq!(self.command(SET_UP_MESSAGES, &words), 34);
    }

    pub(crate) fn set_up_rings(&mut self, requests: u32, completions: u32, indices: u64) -> u32 {
        let mut words = [0; 132];
        words[..4].copy_from_slice(&[
            requests,
            completions,
            indices as u32,
            (indices >> 32) as u32,
        ]);
        (words[4], words[68]) = (REQUESTS as u32 >> 12, COMPLETIONS as u32 >> 12);
        self.command(SET_UP_RINGS, &words)
    }

    pub(crate) fn set(&mut self, register: u64, value: u32) {
        self.device.bar_write(0, register, &value.to_le_bytes());
    }

    pub(crate) fn get(&mut self, register: u64) -> u32 {
        let mut bytes = [0; 4];
        self.device.bar_read(0, register, &mut bytes);
        u32::from_le_bytes(bytes)
    }

    /// Writes a command and its data.
    pub(crate) fn issue(&mut self, command: u32, words: &[u32]) {
        self.set(COMMAND, command);
        words.iter().for_each(|word| self.set(COMMAND_DATA, *word));
    }

    /// Issues a command, waits like a vCPU, and returns the status.
    pub(crate) fn command(&mut self, command: u32, words: &[u32]) -> u32 {
        self.issue(command, words);
        wait_until(|| !self.resets.is_pending());
        self.get(COMMAND_STATUS)
    }

    pub(crate) fn write(&self, address: u64, bytes: &[u8]) {
        self.mem.write_slice(bytes, GuestAddress(address)).unwrap();
    }

    pub(crate) fn read(&self, address: u64, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        let at = GuestAddress(address);
        self.mem.read_slice(&mut bytes, at).unwrap();
        bytes
    }

    pub(crate) fn word(&self, address: u64) -> u32 {
        self.mem.read_obj(GuestAddress(address)).unwrap()
    }

    /// Writes scatter-gather elements: address, length and flags.
    pub(crate) fn list(&self, at: u64, elements: &[(u64, u32, u32)]) {
        for (at, (address, len, flags)) in (at..).step_by(16).zip(elements) {
            let rest = u64::from(*len) | u64::from(*flags) << 32;
            self.write(at, [*address, rest].map(u64::to_le_bytes).as_flattened());
        }
    }

    /// Posts a request, rings the doorbell and returns the request's context.
    pub(crate) fn post(&mut self, ask: &Ask) -> u64 {
        let index = self.word(INDICES);
        let context = u64::from(index) + 1;
        let mut entry = [0; 128];
        let sense = SENSE + context % 32 * 96;
        let quads = [context, ask.address, ask.len, sense].map(u64::to_le_bytes);
        entry[..32].copy_from_slice(quads.as_flattened());
        entry[32..36].copy_from_slice(&ask.sense_len.to_le_bytes());
        entry[36..40].copy_from_slice(&ask.flags.to_le_bytes());
        entry[40..40 + ask.cdb.len()].copy_from_slice(&ask.cdb);
        (entry[56], entry[58], entry[67]) = (ask.cdb.len() as u8, ask.lun, ask.target);
        self.write(REQUESTS + u64::from(index % 32) * 128, &entry);
        self.write(INDICES, &index.wrapping_add(1).to_le_bytes());
        self.set(KICK_READ_WRITE, 0);
        context
    }

    /// Runs the worker long enough for a write and its flush.
    pub(crate) fn step(&self) {
        self.device.worker.step();
    }

    /// Completes what the disks withhold, wakes expired rate limits, and runs the worker.
    pub(crate) fn catch_up(&self) {
        self.device.worker.call(|adapter| adapter.bus.catch_up());
        self.step();
    }

    pub(crate) fn outstanding(&self) -> u32 {
        self.device
            .worker
            .call(|adapter| adapter.outstanding)
            .unwrap()
    }

    /// Consumes the entries of a ring, and returns their addresses.
    fn consume(&self, fields: u64, ring: u64, entry: u32) -> Vec<u64> {
        let (producer, consumer) = (self.word(INDICES + fields), self.word(INDICES + fields + 4));
        self.write(INDICES + fields + 4, &producer.to_le_bytes());
        let offsets = (0..producer.wrapping_sub(consumer).min(4096 / entry))
            .map(|count| consumer.wrapping_add(count).wrapping_mul(entry) % 4096);
        offsets.map(|offset| ring + u64::from(offset)).collect()
    }

    pub(crate) fn completions(&self) -> Vec<Done> {
        let done = |at: u64| {
            let context = self.word(at).into();
            let sense = self.read(SENSE + context % 32 * 96, 14);
            let has_sense = self.word(at + 16) > 0 && self.word(at + 20) >> 16 == 2;
            Done {
                context,
                bytes: self.word(at + 8).into(),
                host: self.word(at + 20) as u16,
                sense: has_sense.then(|| [sense[2], sense[12], sense[13]]),
            }
        };
        let entries = self.consume(12, COMPLETIONS, 32);
        entries.into_iter().map(done).collect()
    }

    /// The type and the target of each message.
    pub(crate) fn messages(&self) -> Vec<(u32, u32)> {
        let entries = self.consume(128, MESSAGES, 128).into_iter();
        entries
            .map(|at| (self.word(at), self.word(at + 8)))
            .collect()
    }

    /// Runs one request to its completion.
    pub(crate) fn run(&mut self, ask: &Ask) -> Done {
        let context = self.post(ask);
        self.step();
        let done = self.completions();
        assert_eq!(
            done.iter().map(|it| it.context).collect::<Vec<_>>(),
            [context]
        );
        done[0]
    }

    pub(crate) fn counter(&self, name: &str) -> u64 {
        let counters = self.device.counters();
        counters.iter().find(|it| it.0 == name).unwrap().1.get()
    }
}
