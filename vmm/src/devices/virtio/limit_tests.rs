//! The largest requests of the Windows drivers, and requests beyond the devices' limits. The
//! devices run on their own threads.

use std::os::unix::net::UnixDatagram;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use vmm_sys_util::eventfd::EventFd;

use super::block::{Block, BlockConfig};
use super::device::{VirtioDevice, VirtioInterrupt};
use super::harness::{DriverRing, WRITE, activation, counter, memory};
use super::net::Net;
use super::rng::Rng;
use crate::config::RateLimits;
use crate::devices::common::NetConfig;
use crate::disk::fake::{FakeDisk, Script};
use crate::disk::{Access, DiskBackend};
use crate::net::fake::FakeNet;
use crate::net::{FRAME_MAX, HEADER_LEN, NetBackend};

const HEADER: u64 = 0x1_0000;
const RESPONSE: u64 = 0x1_1000;
const DATA: u64 = 0x2_0000;
const PAGE: u32 = 4096;

type Buffer = (u64, u32, u16);

fn scsi_disk(config: &BlockConfig, backend: Box<dyn DiskBackend>) -> std::io::Result<Block> {
    Block::scsi(config, &Default::default(), vec![backend])
}

/// A driver that uses the last of a device's first few queues.
struct Driver {
    device: Box<dyn VirtioDevice>,
    ring: DriverRing,
    kick: Arc<EventFd>,
    interrupt: Arc<VirtioInterrupt>,
}

impl Driver {
    fn new(mut device: Box<dyn VirtioDevice>, queue: u16) -> Self {
        let mem = memory();
        let ring = |index: u16| DriverRing::numbered(mem.clone(), 64, index.into());
        let queues: Vec<_> = (0..=queue).map(|index| ring(index).active(index)).collect();
        let kick = queues[usize::from(queue)].kick.clone();
        let activation = activation(mem.clone(), 0, queues);
        let interrupt = activation.interrupt.clone();
        device.activate(activation).unwrap();
        Self {
            device,
            ring: ring(queue),
            kick,
            interrupt,
        }
    }

    /// Submits a chain, and returns its used length.
    fn submit(&mut self, chain: &[Buffer]) -> u32 {
        self.ring.offer_indirect(chain);
        self.kick.write(1).unwrap();
        let deadline = Instant::now() + Duration::from_secs(20);
        loop {
            assert!(!self.interrupt.has_failed(), "the device has stopped");
            assert!(Instant::now() < deadline, "timed out");
            match self.ring.take_used()[..] {
                [(0, length)] => return length,
                _ => std::thread::yield_now(),
            }
        }
    }

    fn config(&self, offset: u64) -> u32 {
        let mut bytes = [0; 4];
        self.device.config_read(offset, &mut bytes);
        u32::from_le_bytes(bytes)
    }

    /// Sends a command to target 0. Returns the response code, the status and the sense key.
    fn scsi(&mut self, lun: u8, command: &[u8], data: &[Buffer]) -> [u8; 3] {
        let request = [&[1, 0, 0, lun][..], &[0; 15], command, &[0; 32]].concat();
        self.ring.write(HEADER, &request);
        self.ring.write(RESPONSE, &[0; 108]);
        let mut chain = [&[(HEADER, 51, 0), (RESPONSE, 108, WRITE)], data].concat();
        chain.sort_by_key(|(_, _, flags)| *flags);
        self.submit(&chain);
        [11, 10, 14].map(|at| self.ring.bytes(RESPONSE + at, 1)[0])
    }

    /// Reads or writes from sector 0 of a block device, and returns the status.
    fn block(&mut self, data: &[Buffer]) -> u8 {
        let kind = u128::from(data[0].2 != WRITE);
        self.ring.write(HEADER, &kind.to_le_bytes());
        self.ring.write(RESPONSE, &[0xff]);
        self.submit(&[&[(HEADER, 16, 0)], data, &[(RESPONSE, 1, WRITE)]].concat());
        self.ring.bytes(RESPONSE, 1)[0]
    }
}

fn disk(
    create: fn(&BlockConfig, Box<dyn DiskBackend>) -> std::io::Result<Block>,
    queue: u16,
) -> (Driver, Arc<Mutex<Script>>) {
    let config = BlockConfig {
        id: "data".into(),
        serial: "data".into(),
        access: Access::ReadWrite,
        queues: 1,
        limits: RateLimits::default(),
    };
    let (backend, script) = FakeDisk::new(8 << 20);
    let device = create(&config, Box::new(backend)).unwrap();
    let driver = Driver::new(Box::new(device), queue);
    driver.ring.write(DATA, &[7; PAGE as usize]);
    (driver, script)
}

/// A buffer of `count` pages that is not page-aligned, and so has one more segment.
fn scattered(count: u32, flags: u16) -> Vec<Buffer> {
    let mut segments = vec![(DATA, PAGE, flags); count as usize + 1];
    (segments[0].1, segments[count as usize].1) = (512, PAGE - 512);
    segments
}

fn written(script: &Mutex<Script>) -> usize {
    let data = &script.lock().unwrap().data;
    data.iter().take_while(|byte| **byte == 7).count()
}

/// READ (10) or WRITE (10) of `pages` from block 0.
fn transfer(opcode: u8, pages: u32) -> [u8; 9] {
    let [high, low] = (8 * pages as u16).to_be_bytes();
    [opcode, 0, 0, 0, 0, 0, 0, high, low]
}

#[test]
fn vioscsi_finds_the_disk_and_no_other_unit() {
    let (mut driver, _) = disk(scsi_disk, 2);
    // The driver addresses only targets and units below the reported maximums.
    let (targets, units) = (driver.config(28) >> 16, driver.config(32));
    assert_eq!((targets, units), (1, 1));
    // Other drivers include the maximum, and FreeBSD drops a whole target that does not respond.
    for (lun, device_type) in [(0, 0), (1, 0x7f)] {
        assert_eq!(
            driver.scsi(lun, &[0x12, 0, 0, 0, 36], &[(DATA, 36, WRITE)]),
            [0; 3]
        );
        assert_eq!(driver.ring.bytes(DATA, 1), [device_type]);
    }
    assert_eq!(
        driver.scsi(1, &transfer(0x2a, 1), &scattered(1, 0)),
        [0, 2, 5]
    );
}

#[test]
fn the_largest_requests_of_vioscsi_succeed() {
    let (mut driver, script) = disk(scsi_disk, 2);
    // The driver ignores `seg_max`, and applies `max_sectors` unless that is 0 or 0xffff.
    let pages = match driver.config(8) {
        0 | 0xffff => 512,
        sectors => (sectors / 8).min(512),
    };
    assert_eq!(
        driver.scsi(0, &transfer(0x2a, pages), &scattered(pages, 0)),
        [0; 3]
    );
    assert_eq!(written(&script), 2 << 20);
    driver.ring.write(DATA, &[0; PAGE as usize]);
    assert_eq!(
        driver.scsi(0, &transfer(0x28, pages), &scattered(pages, WRITE)),
        [0; 3]
    );
    assert_eq!(driver.ring.bytes(DATA, 4096), [7; 4096]);
}

#[test]
fn windows_can_verify_and_lock_a_scsi_disk() {
    let (mut driver, _) = disk(scsi_disk, 2);
    assert_eq!(driver.scsi(0, &transfer(0x2f, 1), &[]), [0; 3]);
    assert_eq!(driver.scsi(0, &[0x1e, 0, 0, 0, 1], &[]), [0; 3]);
    assert_eq!(
        driver.scsi(0, &transfer(0x2f, 4096), &[]),
        [0, 2, 5],
        "beyond the end"
    );
}

#[test]
fn a_scsi_request_with_too_many_descriptors_fails_alone() {
    let (mut driver, script) = disk(scsi_disk, 2);
    for (opcode, flags) in [(0x2a, 0), (0x28, WRITE)] {
        let response = driver.scsi(0, &transfer(opcode, 1022), &scattered(1022, flags));
        assert_eq!(response, [0, 2, 4]);
    }
    assert_eq!(script.lock().unwrap().seen, []);
    assert_eq!(
        driver.scsi(0, &transfer(0x2a, 1021), &scattered(1021, 0)),
        [0; 3]
    );
}

/// Until 2022, viostor ignored `seg_max`.
#[test]
fn the_largest_request_of_an_old_viostor_succeeds() {
    let (mut driver, script) = disk(Block::new, 0);
    assert_eq!(driver.config(12), 254, "seg_max fits the queue");
    assert_eq!(driver.block(&scattered(512, 0)), 0);
    assert_eq!(written(&script), 2 << 20);
}

#[test]
fn a_block_request_with_too_many_descriptors_fails_alone() {
    let (mut driver, script) = disk(Block::new, 0);
    for flags in [0, WRITE] {
        for count in [1023, 1024, 2000] {
            assert_eq!(driver.block(&vec![(DATA, 512, flags); count]), 1);
        }
    }
    assert_eq!(script.lock().unwrap().seen, []);
    assert_eq!(counter(&*driver.device, "refused_requests_total"), 6);
    assert_eq!(driver.block(&[(DATA, 512, 0); 1022]), 0);
    assert_eq!(written(&script), 1022 * 512);
}

/// A NIC whose dirty pages are tracked, as during a live migration.
fn migrating_nic() -> (Driver, UnixDatagram) {
    let config = NetConfig {
        id: "lan".into(),
        mac: [2, 0, 0, 0, 0, 1],
        mtu: 1500,
        receive_limits: RateLimits::default(),
        transmit_limits: RateLimits::default(),
    };
    let (backend, network) = FakeNet::pair();
    let mut nic = Net::new(&config, vec![Arc::new(backend) as Arc<dyn NetBackend>]).unwrap();
    nic.track(true);
    (Driver::new(Box::new(nic), 1), network)
}

/// A frame that has collected many small TCP writes.
fn fragmented(descriptors: usize) -> Vec<Buffer> {
    let mut frame = vec![(DATA, 5, 0); descriptors];
    frame[0] = (HEADER, HEADER_LEN as u32, 0);
    frame
}

#[test]
fn the_most_fragmented_frame_of_netkvm_is_sent() {
    let (mut driver, network) = migrating_nic();
    driver.ring.write(DATA, b"hello");
    driver.submit(&fragmented(256));
    let mut frame = vec![0; FRAME_MAX];
    let length = network.recv(&mut frame).unwrap();
    assert_eq!(frame[HEADER_LEN..length], b"hello".repeat(255));
}

#[test]
fn a_frame_with_too_many_descriptors_is_dropped() {
    let (mut driver, network) = migrating_nic();
    driver.submit(&fragmented(1025));
    assert_eq!(counter(&*driver.device, "refused_requests_total"), 1);
    driver.submit(&fragmented(1024));
    let length = network.recv(&mut vec![0; FRAME_MAX]).unwrap();
    assert_eq!(length, HEADER_LEN + 1023 * 5);
}

#[test]
fn other_devices_return_a_request_with_too_many_descriptors_unused() {
    let mut driver = Driver::new(Box::new(Rng::new().unwrap()), 0);
    assert_eq!(driver.submit(&[(DATA, 1, WRITE); 1025]), 0);
    assert_eq!(driver.submit(&[(DATA, 1, WRITE); 1024]), 1024);
    driver.device.stop();
    assert_eq!(counter(&*driver.device, "guest_errors_total"), 1);
}
