//! Native command queuing, driven register by register.

mod figures;

use std::io;
use std::sync::Arc;

use vm_memory::{Bytes, GuestAddress};

use super::queue_driver::{
    CI, CMD, DATA, GHC, IS, QueueDriver, RECEIVED, SACT, SCTL, SECTORS, queued,
};
use super::stepping::SteppedDisk;
use super::window::Page;
use crate::config::{OnDiskError, RateLimits};
use crate::dirty::{GuestLog, Logged, Tracker};
use crate::disk::{self, DiskOp};
use crate::lease::now_ms;
use crate::machine::RamRange;
use crate::pause::PauseConditions;
use crate::pci::PciFunction;
use crate::save::part::Part;

const READ: u8 = 0x60;
const WRITE: u8 = 0x61;
const TFD: u64 = 0x120;
const SECTOR: &[(u64, u32)] = &[(DATA, 512)];
const DEVICE_BITS: u32 = 1 << 3;
const TASK_FILE_ERROR: u32 = 1 << 30;

fn bytes<const N: usize>(driver: &QueueDriver, address: u64) -> [u8; N] {
    let mut bytes = [0; N];
    let read = driver.memory.read_slice(&mut bytes, GuestAddress(address));
    read.unwrap();
    bytes
}

fn seen(driver: &QueueDriver) -> Vec<DiskOp> {
    std::mem::take(&mut driver.script().seen)
}

fn write_at(sector: u64) -> DiskOp {
    let offset = sector * 512;
    DiskOp::Write { offset }
}

/// A command that is not queued, with a count of one.
fn plain(command: u8, address: u8) -> [u8; 16] {
    let mut fis = queued(command, 0, address.into(), 0);
    fis[12] = 1;
    fis
}

fn read_page(driver: &mut QueueDriver, command: u8, address: u8) -> [u8; 512] {
    driver.restart();
    driver.issue(0, plain(command, address), SECTOR);
    driver.run();
    assert_eq!(driver.get(TFD), 0x50);
    bytes(driver, DATA)
}

#[test]
fn only_a_disk_with_queuing_offers_it() {
    let mut driver = QueueDriver::new();
    for ncq in [true, false] {
        driver.disk = SteppedDisk::over(driver.reopen(), ncq, Arc::clone(&driver.memory));
        let identity = read_page(&mut driver, 0xec, 0);
        let offered = [driver.get(0) >> 30 & 1 != 0, identity[153] & 1 != 0];
        assert_eq!((offered, identity[150] == 31), ([ncq; 2], ncq));
        for fis in [queued(READ, 0, 0, 1), plain(0x2f, 0x10)] {
            driver.restart();
            driver.issue(0, fis, SECTOR);
            driver.run();
            assert_eq!(driver.get(TFD), if ncq { 0x50 } else { 0x451 });
        }
    }
}

#[test]
fn only_a_new_command_wakes_the_worker() {
    let mut driver = QueueDriver::new();
    for tag in 0..3 {
        driver.issue(tag, queued(READ, tag, 0, 1), SECTOR);
        driver.set(IS, !0);
    }
    let bell = &driver.disk.ahci.shared().bell;
    assert_eq!(bell.read().unwrap(), 3);
}

#[test]
fn the_window_opens_with_a_queued_command_and_closes_with_its_bar() {
    let (mut driver, (sender, calls)) = (QueueDriver::new(), std::sync::mpsc::channel());
    let map = Box::new(move |address: Option<u64>| {
        sender.send(address).unwrap();
        match address {
            Some(0xf000_0000) => Err(io::ErrorKind::AlreadyExists.into()),
            _ => io::Result::Ok(()),
        }
    });
    let added = driver.disk.ahci.add_window_over("disk", Page::new(), map);
    added.unwrap();
    let expect = |wanted: &[Option<u64>]| assert_eq!(Vec::from_iter(calls.try_iter()), wanted);
    driver.disk.ahci.config_write(4, &[0b110, 0]);
    read_page(&mut driver, 0xec, 0);
    expect(&[]);
    let use_at = |driver: &mut QueueDriver, address: u32| {
        driver.disk.ahci.config_write(0x24, &address.to_le_bytes());
        driver.disk.ahci.config_write(4, &[0b110, 0]);
        driver.restart();
        for tag in 0..2 {
            driver.issue(tag, queued(READ, tag, 0, 1), SECTOR);
        }
        driver.run();
    };
    use_at(&mut driver, 0xe000_0000);
    expect(&[Some(0xe000_0000)]);
    use_at(&mut driver, 0xf000_0000);
    expect(&[None, Some(0xf000_0000)]);
    use_at(&mut driver, 0xe000_1000);
    driver.disk.ahci.reset();
    expect(&[Some(0xe000_1000), None]);
    use_at(&mut driver, 0xe000_0000);
    drop(driver);
    expect(&[Some(0xe000_0000), None]);
}

#[test]
fn thirty_two_commands_are_in_flight_at_once() {
    let mut driver = QueueDriver::new();
    driver.script().withhold = true;
    for tag in 0..32 {
        let address = DATA + u64::from(tag) * 512;
        driver.put(address, &[tag; 512]);
        driver.issue(tag, queued(WRITE, tag, tag.into(), 1), &[(address, 512)]);
    }
    driver.run();
    assert_eq!(seen(&driver).len(), 32);
    assert_eq!([CI, SACT, IS].map(|it| driver.get(it)), [0, !0, 0]);
    // One request completes; the worker took slot 1 first.
    driver.disk.worker.wait_for_backend();
    driver.run();
    assert_eq!([SACT, IS].map(|it| driver.get(it)), [!2, DEVICE_BITS]);
    assert_eq!(
        bytes(&driver, RECEIVED + 0x58),
        [0xa1, 0x40, 0x50, 0, 2, 0, 0, 0]
    );
    let data = driver.script().data.clone();
    assert!((0..32 * 512).all(|at| usize::from(data[at]) == at / 512));
}

#[test]
fn any_scatter_list_transfers_its_data() {
    let data: [u8; 2048] = std::array::from_fn(|at| (at % 251) as u8);
    let few = vec![(DATA, 6), (DATA + 6, 4000)];
    let many = (0..1000).map(|at| (DATA + 4 * at, 4)).collect::<Vec<_>>();
    let too_many = (0..1000).map(|at| (DATA + 3 * at, 3)).collect();
    for buffers in [few, many, too_many] {
        let mut driver = QueueDriver::new();
        driver.script().short = Some(512);
        for (command, before) in [(WRITE, data), (READ, [0; 2048])] {
            driver.put(DATA, &before);
            driver.issue(5, queued(command, 5, 7, 4), &buffers);
            driver.run();
            assert_eq!([SACT, IS].map(|it| driver.get(it)), [0, DEVICE_BITS]);
        }
        assert!(driver.script().data[7 * 512..][..2048] == data);
        assert!(bytes(&driver, DATA) == data && bytes(&driver, DATA + 2048) == [0; 8]);
    }
}

#[test]
fn a_forced_write_completes_only_after_its_flush() {
    let mut driver = QueueDriver::new();
    driver.script().withhold = true;
    let mut fis = queued(WRITE, 0, 3, 1);
    fis[7] |= 0x80;
    driver.issue(0, fis, SECTOR);
    for op in [write_at(3), DiskOp::Flush] {
        driver.run();
        assert_eq!((seen(&driver), driver.get(SACT)), (vec![op], 1));
        driver.disk.worker.wait_for_backend();
    }
    driver.run();
    assert_eq!(driver.get(SACT), 0);
}

#[test]
fn a_flush_waits_for_the_queued_writes() {
    let mut driver = QueueDriver::new();
    driver.script().withhold = true;
    driver.issue(1, queued(WRITE, 1, 0, 1), SECTOR);
    driver.issue(2, plain(0xea, 0), &[]);
    driver.run();
    assert_eq!(seen(&driver), [write_at(0)]);
    driver.script().withhold = false;
    driver.disk.worker.wait_for_backend();
    driver.run();
    assert_eq!((seen(&driver), driver.get(CI)), (vec![DiskOp::Flush], 0));
}

#[test]
fn the_error_log_names_the_failed_command_once_the_others_have_ended() {
    let mut driver = QueueDriver::new();
    assert_eq!(read_page(&mut driver, 0x2f, 0)[0x20], 1);
    for (fis, is_host_error, error) in [
        (queued(READ, 9, 0x102, 1), true, 0x40),
        (queued(WRITE, 9, 0x102, 1), true, 0x04),
        (queued(WRITE, 9, 0x102, SECTORS as u16), false, 0x10),
        (queued(WRITE, 9, 0x102, 2), false, 0x04),
    ] {
        driver.restart();
        driver.script().withhold = true;
        driver.issue(3, queued(READ, 3, 0, 1), SECTOR);
        driver.run();
        driver.script().withhold = false;
        driver
            .script()
            .errors
            .extend(is_host_error.then_some(libc::EIO));
        driver.issue(9, fis, SECTOR);
        driver.run();
        driver.issue(10, queued(READ, 10, 0, 1), SECTOR);
        driver.run();
        assert_eq!(driver.get(IS), 0);
        driver.disk.worker.wait_for_backend();
        driver.run();
        let expected = [DEVICE_BITS | TASK_FILE_ERROR, 0b11 << 9, error << 8 | 0x51];
        assert_eq!([IS, SACT, TFD].map(|it| driver.get(it)), expected);
        assert_eq!(seen(&driver).len(), 1 + usize::from(is_host_error));
        let log = read_page(&mut driver, 0x2f, 0x10);
        assert_eq!(log[..6], [9, 0, 0x51, error as u8, 2, 1]);
        assert_eq!(log.into_iter().fold(0, u8::wrapping_add), 0);
        assert_eq!(read_page(&mut driver, 0x2f, 0x10)[0], 0x80);
    }
}

#[test]
fn a_wrong_tag_or_address_does_not_reach_the_volume() {
    let mut driver = QueueDriver::new();
    for (tag, address, interrupt) in [(1, DATA, TASK_FILE_ERROR), (0, 1 << 40, 1 << 29)] {
        driver.restart();
        driver.issue(0, queued(WRITE, tag, 0, 1), &[(address, 512)]);
        driver.run();
        assert_eq!((driver.get(IS) & !1, seen(&driver)), (interrupt, vec![]));
    }
}

#[test]
fn a_stop_or_reset_completes_only_when_no_transfer_is_left() {
    // The writes, then the register and the bit that show that they have not completed.
    for (writes, register, bit) in [
        (&[(CMD, 0)][..], CMD, 1 << 15),
        (&[(SCTL, 1), (SCTL, 0)], TFD, 0x80),
        (&[(GHC, 1)], GHC, 1),
    ] {
        let mut driver = QueueDriver::new();
        driver.script().withhold = true;
        driver.issue(0, queued(READ, 0, 0, 1), SECTOR);
        driver.run();
        for (register, value) in writes {
            driver.set(*register, *value);
        }
        assert_eq!((driver.get(register) & bit, driver.get(SACT)), (bit, 0));
        driver.run();
        assert_eq!((driver.get(register) & bit, driver.get(IS)), (0, 0));
    }
}

#[test]
fn a_repeated_write_does_not_overtake_the_abandoned_one() {
    let mut driver = QueueDriver::new();
    driver.script().withhold = true;
    driver.issue(0, queued(WRITE, 0, 0, 1), SECTOR);
    driver.run();
    driver.restart();
    driver.issue(1, queued(WRITE, 1, 0, 1), SECTOR);
    assert!(driver.disk.step());
    assert_eq!(seen(&driver), [write_at(0)]);
    driver.run();
    assert_eq!(seen(&driver), [write_at(0)]);
    assert_eq!([SACT, IS].map(|it| driver.get(it)), [2, 0]);
}

#[test]
fn a_save_ends_the_commands_in_flight_and_keeps_the_throttled_ones() {
    let mut driver = QueueDriver::new();
    driver.script().withhold = true;
    driver.disk.worker.controls().limits[0].set(&RateLimits {
        bytes_per_second: Some(1),
        bytes_burst: Some(512),
        ..RateLimits::default()
    });
    for tag in 1..4 {
        driver.issue(tag, queued(WRITE, tag, tag.into(), 1), SECTOR);
    }
    driver.run();
    let before = seen(&driver);
    assert!((1..3).contains(&before.len()), "{before:?}");
    let SteppedDisk {
        mut ahci, worker, ..
    } = std::mem::replace(
        &mut driver.disk,
        SteppedDisk::new(512, Arc::clone(&driver.memory)),
    );
    ahci.start_worker("disk", worker).unwrap();
    let state = ahci.save().unwrap();
    assert_eq!(seen(&driver), [DiskOp::Flush]);

    driver.script().withhold = false;
    for ncq in [false, true] {
        driver.disk = SteppedDisk::over(driver.reopen(), ncq, Arc::clone(&driver.memory));
        assert_eq!(driver.disk.ahci.restore(&state).is_ok(), ncq);
    }
    assert_eq!(driver.get(SACT), 0b1110 << before.len() & 0b1110);
    driver.disk.ahci.resume();
    driver.run();
    assert_eq!([before, seen(&driver)].concat(), [1, 2, 3].map(write_at));
    assert_eq!(driver.get(SACT), 0);
}

#[test]
fn queued_commands_wait_for_the_lease_and_for_free_space() {
    let (mut driver, standstill) = (QueueDriver::new(), PauseConditions::new(Some(0)).unwrap());
    let backend = disk::bind(driver.reopen(), &standstill, OnDiskError::Report).unwrap();
    driver.disk = SteppedDisk::over(backend, true, Arc::clone(&driver.memory));
    driver.restart();
    driver.script().errors.push_back(libc::ENOSPC);
    for tag in [1, 2] {
        driver.issue(tag, queued(WRITE, tag, tag.into(), 1), SECTOR);
    }
    driver.run();
    assert_eq!((seen(&driver), driver.get(SACT)), (vec![], 0b110));
    standstill.lease.extend(now_ms() + 100_000).unwrap();
    driver.run();
    assert!(standstill.room.is_short());
    assert_eq!([SACT, IS].map(|it| driver.get(it)), [0b010, DEVICE_BITS]);
    standstill.room.try_again();
    driver.run();
    assert_eq!([SACT, IS].map(|it| driver.get(it)), [0, DEVICE_BITS]);
    assert_eq!(seen(&driver), [1, 2, 1].map(write_at));
}

#[test]
fn a_queued_read_marks_its_pages_dirty() {
    /// A guest whose vCPUs write nothing.
    struct Idle;
    impl GuestLog for Idle {
        fn start(&self) -> io::Result<()> {
            Ok(())
        }
        fn stop(&self) {}
        fn there(&self) -> Vec<RamRange> {
            let (start, size) = (0, 2 << 20);
            vec![RamRange { start, size }]
        }
        fn take(&self) -> io::Result<Vec<Logged>> {
            Ok(Vec::new())
        }
    }
    let mut driver = QueueDriver::new();
    let mut tracker = Tracker::start(Arc::clone(&driver.memory), Arc::new(Idle)).unwrap();
    tracker.round().unwrap();
    driver.issue(0, queued(READ, 0, 0, 1), SECTOR);
    driver.run();
    assert!(
        tracker
            .round()
            .unwrap()
            .runs()
            .any(|run| run.contains(&DATA))
    );
}
