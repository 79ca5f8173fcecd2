//! Error recovery of SATA drivers on hung storage, with the worker on its own thread.

use std::sync::Arc;

use vm_memory::{Bytes, GuestAddress};

use super::queue_driver::{CI, CMD, DATA, GHC, QueueDriver, SACT, SCTL, queued};
use super::stepping::SteppedDisk;
use crate::devices::common::test_outage::{Outage, STORED, wait_until};
use crate::pci::PciFunction;

const TFD: u64 = 0x120;
const SSTS: u64 = 0x128;
/// Bits of PxCMD, and of PxTFD.
const ST: u32 = 1;
const FRE: u32 = 1 << 4;
const FR: u32 = 1 << 14;
const CR: u32 = 1 << 15;
const BSY_DRQ: u32 = 0x88;

const READ_QUEUED: u8 = 0x60;
const WRITE_QUEUED: u8 = 0x61;
const READ: u8 = 0x25;
const WRITE: u8 = 0x35;
const FLUSH: u8 = 0xea;
const COMMANDS: [u8; 5] = [READ_QUEUED, WRITE_QUEUED, READ, WRITE, FLUSH];
/// The buffer's content when the command is issued, and after the recovery.
const WRITTEN: u8 = 0x22;
const REUSED: u8 = 0x33;

/// A guest with one command that waits for hung storage.
struct Guest {
    outage: Outage,
    driver: QueueDriver,
    command: u8,
}

impl Guest {
    fn waiting_for(command: u8) -> Self {
        let ((outage, backend), mut driver) = (Outage::begin(), QueueDriver::new());
        let mut disk = SteppedDisk::over(backend, true, Arc::clone(&driver.memory));
        disk.ahci.start_worker("disk", disk.worker).unwrap();
        (driver.disk.ahci, driver.disk.resets) = (disk.ahci, disk.resets);
        driver.restart();
        driver.put(DATA, &[WRITTEN; 512]);
        let mut fis = queued(command, 0, 0, 1);
        fis[12] = u8::from(matches!(command, READ | WRITE));
        driver.issue(0, fis, &[(DATA, 512)]);
        outage.wait_for_requests(1);
        assert!(!driver.disk.resets.is_pending());
        Self {
            outage,
            driver,
            command,
        }
    }

    fn set(&mut self, register: u64, value: u32) {
        self.driver.set(register, value);
        self.outage.enter_guest(&self.driver.disk.resets);
    }

    /// Reads only once: the guest's clock runs during a pause, so any timeout has expired.
    #[track_caller]
    fn assert_clear(&mut self, register: u64, bits: u32) {
        assert_eq!(
            self.driver.get(register) & bits,
            0,
            "command {:#x}",
            self.command
        );
    }

    /// Reuses the abandoned buffer, and reads the sector into another one.
    fn assert_recovered(mut self) {
        let driver = &mut self.driver;
        driver.put(DATA, &[REUSED; 512]);
        self.outage.end();
        driver.issue(1, queued(READ_QUEUED, 1, 0, 1), &[(DATA + 512, 512)]);
        wait_until(|| driver.get(SACT) == 0);
        let sector = match self.command {
            WRITE | WRITE_QUEUED => WRITTEN,
            _ => STORED,
        };
        let mut buffers = [[0; 512]; 2];
        driver
            .memory
            .read_slice(buffers.as_flattened_mut(), GuestAddress(DATA))
            .unwrap();
        assert!(
            buffers == [[REUSED; 512], [sector; 512]],
            "command {:#x}",
            self.command
        );
    }
}

#[test]
fn windows_keeps_its_disk_after_a_timeout() {
    for command in COMMANDS {
        let mut guest = Guest::waiting_for(command);
        // storahci's `P_NotRunning`.
        guest.set(CMD, FRE);
        guest.assert_clear(CMD, ST | CR);
        guest.assert_clear(CI, !0);
        guest.set(CMD, 0);
        guest.assert_clear(CMD, ST | CR | FRE | FR);
        // `AhciCOMRESET`.
        guest.set(SCTL, 1);
        guest.set(SCTL, 0);
        // `P_Running`, which gives up on the disk if the port is still running.
        guest.assert_clear(CMD, CR | FR);
        assert_eq!(guest.driver.get(SSTS) & 0xf, 3);
        guest.set(CMD, FRE);
        guest.assert_clear(TFD, BSY_DRQ);
        guest.set(CMD, FRE | ST);
        guest.assert_recovered();
    }
}

#[test]
fn a_driver_can_reuse_its_buffers_directly_after_any_stop_or_reset() {
    for writes in [&[(CMD, 0)][..], &[(SCTL, 1), (SCTL, 0)], &[(GHC, 1)]] {
        for command in COMMANDS {
            let mut guest = Guest::waiting_for(command);
            for (register, value) in writes {
                guest.set(*register, *value);
            }
            let busy = [guest.driver.get(GHC) & 1, guest.driver.get(TFD) & BSY_DRQ];
            guest.driver.restart();
            guest.assert_recovered();
            assert_eq!(busy, [0, 0]);
        }
    }
}

#[test]
fn a_function_reset_pauses_the_guest_only_for_transfers_on_its_memory() {
    for command in COMMANDS {
        let mut guest = Guest::waiting_for(command);
        guest.driver.disk.ahci.reset();
        let was_paused = guest.outage.enter_guest(&guest.driver.disk.resets);
        assert_eq!(was_paused, matches!(command, READ_QUEUED | WRITE_QUEUED));
        guest.set(CMD, 0);
        guest.assert_clear(CMD, CR);
        guest.driver.restart();
        guest.assert_recovered();
    }
}

#[test]
fn a_software_reset_without_a_stop_does_not_overtake_a_transfer() {
    let mut driver = QueueDriver::new();
    driver.script().withhold = true;
    driver.issue(1, queued(READ_QUEUED, 1, 0, 1), &[(DATA, 512)]);
    let mut reset = [0; 16];
    (reset[0], reset[15]) = (0x27, 4);
    driver.issue(2, reset, &[]);
    driver.run();
    assert_eq!(driver.get(CI), 1 << 2);
    // The driver times out and stops the port.
    driver.set(CMD, 0);
    assert!(driver.disk.resets.is_pending());
    driver.run();
    assert!(!driver.disk.resets.is_pending());
}

#[test]
fn resetting_an_idle_port_does_not_pause_the_guest() {
    let mut driver = QueueDriver::new();
    driver.issue(0, queued(READ_QUEUED, 0, 0, 1), &[(DATA, 512)]);
    driver.run();
    for (register, value) in [(CMD, 0), (SCTL, 1), (SCTL, 0), (GHC, 1)] {
        driver.set(register, value);
    }
    assert!(!driver.disk.resets.wake().clear());
}
