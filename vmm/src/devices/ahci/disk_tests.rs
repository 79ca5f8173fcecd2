//! A SATA disk, driven register by register.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use vm_memory::{Bytes, GuestAddress};

use super::device::Ahci;
use super::disk::SataConfig;
use super::stepping::ADDRESS;
use crate::config::RateLimits;
use crate::devices::common::Controls;
use crate::devices::common::test_memory::memory;
use crate::disk::fake::{FakeDisk, Script};
use crate::disk::{Access, DiskOp};
use crate::interrupt::Interrupts;
use crate::interrupt::fake::FakeLinks;
use crate::memory::GuestMemory;
use crate::pause::Resets;
use crate::pci::PciFunction;
use crate::pci::express::BusKind;
use crate::save::part::Part;

const LIST: u64 = 0x1000;
const TABLE: u64 = 0x3000;
const DATA: u64 = 0x8000;
const SECTORS: u64 = 8192;
const OK: (u8, u8) = (0x50, 0);
const ABORTED: (u8, u8) = (0x51, 0x04);
const NOT_FOUND: (u8, u8) = (0x51, 0x10);
const READ: u8 = 0x25;
const WRITE: u8 = 0x35;

struct Driver {
    ahci: Ahci,
    controls: Controls,
    memory: Arc<GuestMemory>,
    script: Arc<Mutex<Script>>,
}

/// A command with a 48-bit address.
fn fis(command: u8, first: u64, count: u16) -> [u8; 16] {
    let ([a, b, c, d, e, f, ..], [low, high]) = (first.to_le_bytes(), count.to_le_bytes());
    [
        0x27, 0x80, command, 0, a, b, c, 0x40, d, e, f, 0, low, high, 0, 0,
    ]
}

fn with_features(mut fis: [u8; 16], features: u8) -> [u8; 16] {
    fis[3] = features;
    fis
}

impl Driver {
    fn new(access: Access) -> Self {
        Self::over(FakeDisk::new(SECTORS as usize * 512).1, access)
    }

    fn over(script: Arc<Mutex<Script>>, access: Access) -> Self {
        let config = SataConfig {
            id: "disk".to_owned(),
            serial: "serial".to_owned(),
            access,
            limits: RateLimits::default(),
            ncq: false,
            resets: Resets::new().unwrap(),
        };
        let (memory, backend) = (memory(), Box::new(FakeDisk::over(&script)));
        let interrupts = Arc::new(Interrupts::new(Arc::new(FakeLinks::default())));
        let place = (BusKind::Root, ADDRESS);
        let (ahci, controls, _) = Ahci::with_disk(
            &config,
            &Default::default(),
            backend,
            memory.clone(),
            interrupts,
            place,
        )
        .unwrap();
        Self {
            ahci,
            controls,
            memory,
            script,
        }
    }

    fn register(&mut self, register: u64) -> u32 {
        let mut data = [0; 4];
        self.ahci.bar_read(5, register, &mut data);
        u32::from_le_bytes(data)
    }

    fn put(&self, at: u64, bytes: &[u8]) {
        self.memory.write_slice(bytes, GuestAddress(at)).unwrap();
    }

    fn get<const N: usize>(&self, at: u64) -> [u8; N] {
        let mut bytes = [0; N];
        self.memory
            .read_slice(&mut bytes, GuestAddress(at))
            .unwrap();
        bytes
    }

    /// Restarts the port and issues a command with these buffers.
    fn issue(&mut self, fis: [u8; 16], buffers: &[(u64, u32)]) {
        let header = [5 | (buffers.len() as u64) << 16, TABLE];
        self.put(LIST, header.map(u64::to_le_bytes).as_flattened());
        self.put(TABLE, &fis);
        for (at, (address, len)) in (TABLE + 0x80..).step_by(16).zip(buffers) {
            let entry = [*address, u64::from(len - 1) << 32];
            self.put(at, entry.map(u64::to_le_bytes).as_flattened());
        }
        let start = [(0x100, LIST as u32), (0x118, 0), (0x110, !0), (0x118, 1)];
        for (register, value) in start.into_iter().chain([(0x138, 1)]) {
            self.ahci.bar_write(5, register, &value.to_le_bytes());
        }
    }

    /// Waits for the command, and returns its status and error.
    fn result(&mut self) -> (u8, u8) {
        let deadline = Instant::now() + Duration::from_secs(30);
        while self.register(0x110) == 0 {
            assert!(Instant::now() < deadline, "the command did not complete");
            std::thread::yield_now();
        }
        let [status, error, ..] = self.register(0x120).to_le_bytes();
        (status, error)
    }

    fn run(&mut self, fis: [u8; 16], buffers: &[(u64, u32)]) -> (u8, u8) {
        self.issue(fis, buffers);
        self.result()
    }

    fn seen(&self) -> Vec<DiskOp> {
        std::mem::take(&mut self.script.lock().unwrap().seen)
    }

    fn capacity(&mut self) -> u64 {
        assert_eq!(self.run(fis(0xec, 0, 0), &[(DATA, 512)]), OK);
        u64::from_le_bytes(self.get(DATA + 200))
    }
}

#[test]
fn a_disk_identifies_itself() {
    let mut driver = Driver::new(Access::ReadWrite);
    assert_eq!(driver.register(0x124), 0x101);
    assert_eq!(driver.run(fis(0xa1, 0, 0), &[(DATA, 512)]), ABORTED);
    assert_eq!(driver.capacity(), SECTORS);
    assert_eq!(&driver.get(DATA + 20), b"esirla  ");
    let data = driver.get::<512>(DATA);
    assert_eq!(data.into_iter().fold(0, u8::wrapping_add), 0);
}

#[test]
fn a_long_transfer_with_unaligned_buffers_arrives_whole() {
    let mut driver = Driver::new(Access::ReadWrite);
    driver.script.lock().unwrap().short = Some(300_032);
    let data: Vec<u8> = (0..2050 * 512).map(|at| (at % 251) as u8).collect();
    let len = data.len() as u32;
    driver.put(DATA, &data);
    let buffers = [(DATA, 6), (DATA + 6, len - 6)];
    assert_eq!(driver.run(fis(WRITE, 3, 2050), &buffers), OK);
    assert!(driver.script.lock().unwrap().data[3 * 512..][..data.len()] == data);
    assert_eq!(driver.run(fis(READ, 3, 2050), &[(DATA + 2, len)]), OK);
    assert_eq!(driver.get(LIST + 4), len.to_le_bytes());
    let last = DATA + 2 + u64::from(len) - 8;
    assert_eq!(driver.get::<8>(last), data[data.len() - 8..]);
}

#[test]
fn short_and_chs_addresses_reach_their_sector() {
    let mut driver = Driver::new(Access::ReadWrite);
    assert_eq!(driver.run(fis(0xc8, 0x1234, 0), &[(DATA, 256 * 512)]), OK);
    assert_eq!(driver.get(LIST + 4), (256u32 * 512).to_le_bytes());
    // Cylinder 2, head 3, sector 4.
    let mut chs = fis(0x20, 0x0204, 1);
    chs[7] = 3;
    assert_eq!(driver.run(chs, &[(DATA, 512)]), OK);
    let read = |sector: u64| DiskOp::Read {
        offset: sector * 512,
    };
    assert_eq!(driver.seen(), [0x1234, (2 * 16 + 3) * 63 + 3].map(read));
}

#[test]
fn invalid_commands_do_not_reach_the_volume() {
    let mut driver = Driver::new(Access::ReadWrite);
    let sector = [(DATA, 512)];
    assert_eq!(driver.run(fis(WRITE, SECTORS, 1), &sector), NOT_FOUND);
    assert_eq!(driver.run(fis(WRITE, 1 << 40, 1), &sector), NOT_FOUND);
    assert_eq!(driver.run(fis(WRITE, 0, 2), &sector), ABORTED);
    let trim = with_features(fis(0x06, 0, 1), 1);
    let ranges = [1 << 48, 2 << 48 | (SECTORS - 1)];
    driver.put(DATA, ranges.map(u64::to_le_bytes).as_flattened());
    assert_eq!(driver.run(trim, &sector), NOT_FOUND);
    assert_eq!(driver.seen(), []);

    let mut driver = Driver::new(Access::ReadOnly);
    assert_eq!(driver.run(fis(WRITE, 0, 1), &sector), ABORTED);
    assert_eq!(driver.run(trim, &sector), ABORTED);
    assert_eq!(driver.seen(), []);
}

#[test]
fn flushes_trims_and_host_errors_pass_through() {
    let mut driver = Driver::new(Access::ReadWrite);
    let sector = [(DATA, 512)];
    driver.put(DATA, &(8u64 << 48 | 16).to_le_bytes());
    assert_eq!(driver.run(with_features(fis(0x06, 0, 1), 1), &sector), OK);
    assert_eq!(driver.run(fis(0x3d, 0, 1), &sector), OK);
    let (offset, len) = (16 * 512, 8 * 512);
    let write = DiskOp::Write { offset: 0 };
    let expected = [DiskOp::Discard { offset, len }, write, DiskOp::Flush];
    assert_eq!(driver.seen(), expected);
    for (command, error) in [(READ, 0x40), (WRITE, 0x04), (0xea, 0x04)] {
        driver.script.lock().unwrap().errors.push_back(libc::EIO);
        assert_eq!(driver.run(fis(command, 0, 1), &sector), (0x51, error));
    }
}

#[test]
fn a_restored_disk_keeps_its_cache_setting_and_capacity() {
    let mut driver = Driver::new(Access::ReadWrite);
    assert_eq!(driver.run(with_features(fis(0xef, 0, 0), 0x82), &[]), OK);
    let resizer = driver.controls.resizer.clone().unwrap();
    let grown = resizer.resize(2 * SECTORS * 512, Duration::from_secs(30));
    assert_eq!(grown.unwrap(), 2 * SECTORS * 512);
    driver.seen();
    let state = driver.ahci.save().unwrap();
    assert_eq!(driver.seen(), [DiskOp::Flush]);

    let mut driver = Driver::over(driver.script.clone(), Access::ReadWrite);
    assert_eq!(driver.capacity(), 2 * SECTORS);
    driver.ahci.restore(&state).unwrap();
    driver.ahci.resume();
    assert_eq!(driver.capacity(), SECTORS);
    assert_eq!(driver.run(fis(WRITE, 0, 1), &[(DATA, 512)]), OK);
    assert_eq!(driver.seen(), [DiskOp::Write { offset: 0 }, DiskOp::Flush]);
}

#[test]
fn a_throttled_command_does_not_delay_a_save() {
    let mut driver = Driver::new(Access::ReadWrite);
    let limit = driver.controls.limits[0].clone();
    limit.set(&RateLimits {
        bytes_per_second: Some(1),
        bytes_burst: Some(512),
        ..RateLimits::default()
    });
    assert_eq!(driver.run(fis(WRITE, 0, 1), &[(DATA, 512)]), OK);
    driver.issue(fis(WRITE, 1, 1), &[(DATA, 512)]);
    driver.ahci.save().unwrap();
    assert_eq!(driver.seen(), [DiskOp::Write { offset: 0 }, DiskOp::Flush]);
    driver.ahci.resume();
    limit.set(&RateLimits::default());
    assert_eq!(driver.result(), OK);
    assert_eq!(driver.seen(), [DiskOp::Write { offset: 512 }]);
}

#[test]
fn identify_reports_the_physical_sector_size() {
    for (blocks, exponent) in crate::disk::physical_sector_tests::cases() {
        let script = FakeDisk::new(SECTORS as usize * 512).1;
        script.lock().unwrap().blocks = blocks;
        let mut driver = Driver::over(script, Access::ReadWrite);
        assert_eq!(driver.run(fis(0xec, 0, 0), &[(DATA, 512)]), OK);
        let flags = if exponent == 0 { 0x40 } else { 0x60 };
        assert_eq!(driver.get(DATA + 2 * 106), [exponent, flags], "{blocks:?}");
    }
}
