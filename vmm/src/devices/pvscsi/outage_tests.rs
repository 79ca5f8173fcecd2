//! Error recovery of PVSCSI drivers on hung storage, and the limits on what it has to wait for.

use super::device::*;
use super::stepping::*;
use crate::config::OnDiskError;
use crate::devices::common::test_outage::{Outage, STORED, wait_until};
use crate::disk::fake::FakeDisk;
use crate::disk::{self, Access};
use crate::lease::FOR_GOOD;
use crate::pause::PauseConditions;
use crate::pci::PciFunction;
use crate::save::part::Part;

const READ: u8 = 0x28;
const WRITE: u8 = 0x2a;
const WRITTEN: u8 = 0x22;

/// A guest whose requests 1 and 2, a write and a read, wait for hung storage.
fn waiting_guest() -> (Bench, Outage) {
    let (mut bench, (outage, backend)) = (Bench::threaded(), Outage::begin());
    bench.attach_backend(0, backend, Access::ReadWrite);
    bench.start();
    bench.write(DATA, &[WRITTEN; 1024]);
    bench.post(&Ask::blocks(0, WRITE, 0, 1));
    bench.post(&Ask {
        address: DATA + 512,
        ..Ask::blocks(0, READ, 1, 1)
    });
    outage.wait_for_requests(2);
    (bench, outage)
}

/// Checks that the guest is paused, and resumes only after both transfers.
fn assert_paused_until_transferred(bench: &mut Bench, outage: &Outage) {
    // Another vCPU can still use the registers on its way to the pause.
    assert_eq!(bench.get(INTERRUPT_STATUS) & 1, 0);
    assert!(outage.enter_guest(&bench.resets));
    assert_eq!(outage.sector(0), [WRITTEN; 512]);
    assert_eq!(bench.read(DATA + 512, 512), [STORED; 512]);
    assert_eq!(bench.get(COMMAND_STATUS), 0);
}

fn assert_disk_works(bench: &mut Bench) {
    let context = bench.post(&Ask::blocks(0, READ, 1, 1));
    wait_until(|| bench.completions().iter().any(|it| it.context == context));
    assert_eq!(bench.read(DATA, 512), [STORED; 512]);
}

/// FreeBSD's `pvscsi_timeout` escalates through these commands, and looks for completions directly
/// after each but the last. Linux's error handler has the same steps.
#[test]
fn every_step_of_freebsds_timeout_handler_finds_its_requests_complete() {
    for (command, words) in [
        (ABORT, &[1, 0, 0, 0][..]),
        (RESET_DEVICE, &[0; 3]),
        (RESET_BUS, &[]),
        (RESET_ADAPTER, &[]),
    ] {
        let (mut bench, outage) = waiting_guest();
        bench.issue(command, words);
        assert_paused_until_transferred(&mut bench, &outage);
        let done = Vec::from_iter(bench.completions().iter().map(|it| (it.context, it.host)));
        assert_eq!(done, [(1, 0), (2, 0)], "command {command}");
        if command == RESET_ADAPTER {
            bench.start();
        }
        assert_disk_works(&mut bench);
    }
}

#[test]
fn new_rings_and_a_function_reset_pause_the_guest_too() {
    let mut rings = [0; 132];
    (rings[0], rings[1], rings[2], rings[4], rings[68]) = (1, 1, 7, 8, 9);
    for is_function_reset in [false, true] {
        let (mut bench, outage) = waiting_guest();
        match is_function_reset {
            true => bench.device.reset(),
            false => bench.issue(SET_UP_RINGS, &rings),
        }
        assert_paused_until_transferred(&mut bench, &outage);
        bench.start();
        assert_disk_works(&mut bench);
    }
}

#[test]
fn resetting_a_healthy_disk_does_not_wait_for_a_hung_one() {
    let (mut bench, _outage) = waiting_guest();
    bench.attach(1, &FakeDisk::new(DISK_BYTES).1, Access::ReadWrite);
    assert_eq!(bench.command(RESET_DEVICE, &[1, 0, 0]), 0);
    assert_eq!(bench.command(ABORT, &[99, 0, 0, 0]), 0);
    assert_eq!(bench.completions(), []);
}

#[test]
fn a_reset_waits_for_an_expired_lease() {
    let (mut bench, standstill) = (Bench::threaded(), PauseConditions::new(Some(0)).unwrap());
    let (backend, script) = FakeDisk::new(DISK_BYTES);
    let backend = disk::bind(Box::new(backend), &standstill, OnDiskError::Report).unwrap();
    bench.attach_backend(0, backend, Access::ReadWrite);
    bench.start();
    bench.post(&Ask::blocks(0, WRITE, 0, 1));
    wait_until(|| bench.outstanding() == 1);
    bench.issue(RESET_BUS, &[]);
    let before = (bench.resets.is_pending(), script.lock().unwrap().seen.len());
    standstill.lease.extend(FOR_GOOD).unwrap();
    wait_until(|| !bench.resets.is_pending());
    assert_eq!((before, bench.completions()[0].bytes), ((true, 0), 512));
}

#[test]
fn a_state_that_is_saved_during_a_reset_has_its_result() {
    let (mut bench, outage) = waiting_guest();
    bench.issue(RESET_BUS, &[]);
    outage.end();
    let state = Part::save(&mut bench.device).unwrap();
    let mut next = Bench::over(bench.mem.clone());
    next.attach(0, &FakeDisk::new(DISK_BYTES).1, Access::ReadWrite);
    Part::restore(&mut next.device, &state).unwrap();
    assert_eq!((next.get(COMMAND_STATUS), next.completions().len()), (0, 2));
}

#[test]
fn a_guest_that_repeats_one_buffer_cannot_exceed_the_byte_limits() {
    let (mut bench, []) = Bench::with([]);
    let disk = FakeDisk::new(33 << 20).1;
    bench.attach(0, &disk, Access::ReadWrite);
    bench.list(LIST, &[(DATA, 1 << 20, 0); 33]);
    // A 16-byte command for 65,536 blocks and `more`.
    let long = |code, more| Ask {
        address: LIST,
        flags: 1,
        ..Ask::new(
            0,
            &[code, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, more],
            33 << 20,
        )
    };
    let (read, write, write_same) = (0x88, 0x8a, 0x93);
    disk.lock().unwrap().withhold = true;
    for (code, at_once) in [(read, 2), (write_same, 4)] {
        disk.lock().unwrap().seen.clear();
        for _ in 0..5 {
            bench.post(&long(code, 0));
        }
        bench.step();
        assert_eq!(disk.lock().unwrap().seen.len(), at_once);
        (0..3).for_each(|_| bench.catch_up());
        assert_eq!(
            bench.completions().iter().filter(|it| it.bytes > 0).count(),
            5
        );
    }
    for code in [read, write] {
        assert_eq!(bench.run(&long(code, 1)).sense, Some([5, 0x24, 0]));
    }
    bench.run(&Ask::new(0, &[0x12, 1, 0xb0, 0, 64, 0], 64));
    assert_eq!(bench.read(DATA + 8, 4), 65_536_u32.to_be_bytes());
}
