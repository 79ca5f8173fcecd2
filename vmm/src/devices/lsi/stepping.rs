//! A driver for tests, over a controller whose worker runs only when the test says so.

use std::sync::{Arc, Mutex};

use vm_memory::{Bytes, GuestAddress};

use super::adapter::Adapter;
use super::message;
use super::unit::*;
use super::{Lsi, Model};
use crate::config::RateLimits;
use crate::devices::common::test_memory::memory;
use crate::devices::common::worker_thread::WorkerThread;
use crate::devices::pvscsi::Wiring;
use crate::devices::scsi::disk::TargetConfig;
use crate::devices::scsi::worker::{Attached, Start};
use crate::disk::fake::{FakeDisk, Script};
use crate::disk::{Access, DiskBackend};
use crate::interrupt::Interrupts;
use crate::interrupt::fake::FakeLinks;
use crate::memory::GuestMemory;
use crate::pause::Resets;
use crate::pci::PciFunction;
use crate::pci::express::BusKind;
use crate::rate_limit::Clock;

const REQUESTS: u64 = 0x2_0000;
pub(crate) const REPLIES: u32 = 0x3000;
const SENSE: u64 = 0x5000;
pub(crate) const LIST: u64 = 0x1_0000;
pub(crate) const DATA: u64 = 0x10_0000;
pub(crate) const DISK_BYTES: usize = 64 << 10;
/// A simple element that ends its list.
pub(crate) const ONLY: u32 = 0xd100_0000;

/// A message of `len` bytes. Each field is an offset, a width in bytes and a value.
pub(crate) fn message(function: u8, len: usize, fields: &[(usize, usize, u64)]) -> Vec<u8> {
    let mut bytes = vec![0; len];
    bytes[3] = function;
    for (at, width, value) in fields {
        bytes[*at..at + width].copy_from_slice(&value.to_le_bytes()[..*width]);
    }
    bytes
}

/// A command with `len` bytes at [`DATA`].
pub(crate) fn command(target: u8, cdb: &[u8], len: u32) -> Vec<u8> {
    let fields = [
        (0x00, 1, target.into()),
        (0x04, 1, cdb.len() as u64),
        (0x05, 1, 18),
        (0x28, 4, len.into()),
        (0x2c, 4, SENSE),
        (0x30, 4, (ONLY | len).into()),
        (0x34, 4, DATA),
    ];
    let mut bytes = message(message::SCSI_IO, 0x38, &fields);
    bytes[0x18..0x18 + cdb.len()].copy_from_slice(cdb);
    bytes
}

/// `READ (10)` or `WRITE (10)`.
pub(crate) fn blocks(target: u8, code: u8, first: u8, count: u8) -> Vec<u8> {
    let cdb = [code, 0, 0, 0, 0, first, 0, 0, count, 0];
    command(target, &cdb, u32::from(count) * 512)
}

/// A request for a configuration page, with 512 bytes at [`DATA`].
pub(crate) fn page_request(action: u8, (kind, number): (u8, u8), address: u32) -> Vec<u8> {
    let fields = [
        (0x00, 1, action.into()),
        (0x06, 1, if kind > 0x0f { kind.into() } else { 0 }),
        (0x16, 1, number.into()),
        (0x17, 1, kind.min(0x0f).into()),
        (0x18, 4, address.into()),
        (0x1c, 4, (ONLY | 512).into()),
        (0x20, 4, DATA),
    ];
    message(message::CONFIGURE, 0x28, &fields)
}

/// The registers of a controller, and what a driver does with them.
pub(crate) trait Registers {
    fn get(&mut self, register: u64) -> u32;

    fn set(&mut self, register: u64, value: u32);

    /// Writes a message to the doorbell.
    fn ring(&mut self, message: &[u8]) {
        self.set(DOORBELL, 0x4200_0000 | (message.len() as u32 / 4) << 16);
        self.set(INTERRUPT_STATUS, 0);
        for word in message.as_chunks().0 {
            self.set(DOORBELL, u32::from_le_bytes(*word));
        }
    }

    /// Exchanges a message for its reply, and checks the interrupt as Linux does.
    fn handshake(&mut self, message: &[u8]) -> Vec<u8> {
        self.ring(message);
        let mut reply: Vec<u8> = Vec::new();
        while reply.len() < 4 || reply.len() < 4 * usize::from(reply[2]) {
            assert_eq!(self.get(INTERRUPT_STATUS) & 1, 1);
            reply.extend((self.get(DOORBELL) as u16).to_le_bytes());
            self.set(INTERRUPT_STATUS, 0);
        }
        assert_eq!(self.get(INTERRUPT_STATUS) & 1, 1);
        self.set(INTERRUPT_STATUS, 0);
        assert_eq!(self.get(INTERRUPT_STATUS) & 1, 0);
        reply
    }

    fn reset_chip(&mut self) {
        for key in [0xff, 0x4, 0xb, 0x2, 0x7, 0xd] {
            self.set(WRITE_SEQUENCE, key);
        }
        self.set(DIAGNOSTIC, 4);
    }
}

/// A request to initialize the controller.
pub(crate) fn initialize(reply_bytes: u64) -> Vec<u8> {
    let fields = [(0, 1, 4), (5, 1, 8), (6, 1, 1), (0x0c, 2, reply_bytes)];
    message(message::INITIALIZE, 24, &fields)
}

/// An entry of the reply FIFO.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Done {
    pub(crate) context: u32,
    pub(crate) status: u16,
    /// Empty if the entry was only the context.
    pub(crate) frame: Vec<u8>,
}

pub(crate) struct Bench {
    pub(crate) device: Lsi,
    pub(crate) mem: Arc<GuestMemory>,
    pub(crate) links: Arc<FakeLinks>,
    pub(crate) resets: Resets,
    contexts: u32,
}

impl Registers for Bench {
    fn get(&mut self, register: u64) -> u32 {
        let mut bytes = [0; 4];
        self.device.bar_read(1, register, &mut bytes);
        u32::from_le_bytes(bytes)
    }

    fn set(&mut self, register: u64, value: u32) {
        self.device.bar_write(1, register, &value.to_le_bytes());
    }
}

impl Bench {
    /// A controller at power-on.
    pub(crate) fn over(model: Model, mem: Arc<GuestMemory>) -> Self {
        Self::build(model, mem, WorkerThread::without_thread)
    }

    /// A controller at power-on whose worker has its own thread.
    pub(crate) fn threaded() -> Self {
        Self::build(Model::Sas, memory(), WorkerThread::spawn)
    }

    fn build(model: Model, mem: Arc<GuestMemory>, start: Start<Adapter>) -> Self {
        let (links, resets) = (Arc::<FakeLinks>::default(), Resets::new().unwrap());
        let wiring = Wiring {
            bus: BusKind::Root,
            mem: mem.clone(),
            links: links.clone(),
            interrupts: Arc::new(Interrupts::new(links.clone())),
            bar_address: 0xc000_0000,
            resets: resets.clone(),
        };
        Self {
            device: Lsi::with_worker("lsi.0", (model, 0), wiring, start).unwrap(),
            mem,
            links,
            resets,
            contexts: 0,
        }
    }

    /// A running controller with these targets, and their disks.
    pub(crate) fn with<const N: usize>(
        model: Model,
        targets: [u8; N],
    ) -> (Self, [Arc<Mutex<Script>>; N]) {
        let mut bench = Self::over(model, memory());
        let disks = targets.map(|target| bench.attach(target).0);
        bench.step();
        bench.start();
        (bench, disks)
    }

    pub(crate) fn attach(&self, target: u8) -> (Arc<Mutex<Script>>, Attached) {
        let (backend, script) = FakeDisk::new(DISK_BYTES);
        (script, self.attach_backend(target, Box::new(backend)))
    }

    pub(crate) fn attach_backend(&self, target: u8, backend: Box<dyn DiskBackend>) -> Attached {
        let config = TargetConfig {
            id: format!("disk{target}"),
            serial: format!("serial{target}"),
            access: Access::ReadWrite,
            limits: RateLimits::default(),
        };
        let (targets, clock) = (self.device.targets(), Clock::monotonic());
        let attached = targets.attach(target, &config, &Default::default(), backend, clock);
        attached.unwrap()
    }

    /// Starts to detach a disk without waiting for it.
    pub(crate) fn detach(&self, target: u8) {
        let (to, _) = std::sync::mpsc::channel();
        (self.device.worker).call(move |adapter| adapter.bus.detach(target, to));
    }

    /// Enables the function, initializes the controller and lends it eight reply frames.
    pub(crate) fn start(&mut self) {
        self.device.config_write(4, &[0b110, 0]);
        self.ring(&initialize(80));
        // Waits for a worker that has a thread.
        self.device.worker.call(|_| ());
        for _ in 0..10 {
            self.get(DOORBELL);
        }
        (0..2).for_each(|_| self.set(INTERRUPT_STATUS, 0));
        (0..8).for_each(|at| self.set(REPLY_FIFO, REPLIES + at * 80));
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

    /// Posts a request with a new context, and returns that context.
    pub(crate) fn post(&mut self, request: &[u8]) -> u32 {
        self.contexts += 1;
        let frame = REQUESTS + u64::from(self.contexts % 256) * 128;
        self.write(frame, request);
        self.write(frame + 8, &self.contexts.to_le_bytes());
        self.set(REQUEST_FIFO, frame as u32 | 2);
        self.contexts
    }

    pub(crate) fn step(&self) {
        self.device.worker.step();
    }

    /// Completes what the disks withhold, and runs the worker.
    pub(crate) fn catch_up(&self) {
        self.device.worker.call(|adapter| adapter.bus.catch_up());
        self.step();
    }

    pub(crate) fn outstanding(&self) -> usize {
        self.device.worker.call(|it| it.outstanding).unwrap()
    }

    /// Empties the reply FIFO, and returns the frames to the controller.
    pub(crate) fn replies(&mut self) -> Vec<Done> {
        let mut all = Vec::new();
        while let Some(entry) = Some(self.get(REPLY_FIFO)).filter(|it| *it != u32::MAX) {
            let (mut context, mut status, mut frame) = (entry, 0, Vec::new());
            if entry & IS_ADDRESS != 0 {
                frame = vec![0; 80];
                // A fuzzer may have lent a frame anywhere.
                let _ = (self.mem).read_slice(&mut frame, GuestAddress((entry << 1).into()));
                context = u32::from_le_bytes([frame[8], frame[9], frame[10], frame[11]]);
                status = u16::from_le_bytes([frame[14], frame[15]]);
                self.set(REPLY_FIFO, entry << 1);
            }
            all.push(Done {
                context,
                status,
                frame,
            });
        }
        all
    }

    /// Runs one request to its reply.
    pub(crate) fn run(&mut self, request: &[u8]) -> Done {
        let context = self.post(request);
        self.step();
        let mut done = self.replies();
        assert_eq!(Vec::from_iter(done.iter().map(|it| it.context)), [context]);
        done.remove(0)
    }

    /// The sense key and codes of a reply that has them.
    pub(crate) fn sense(&self, done: &Done) -> Option<[u8; 3]> {
        let sense = self.read(SENSE, 14);
        (done.frame.get(12..14)? == [2, 1]).then(|| [sense[2], sense[12], sense[13]])
    }
}
