//! A SATA disk with native command queuing: queued and other commands, errors, resets and saves.

use super::targets::Input;
use crate::devices::ahci::queue_driver::{CI, DATA, QueueDriver, SACT, queued};
use crate::devices::ahci::queue_driver::{CMD, GHC, IS, SCTL};
use crate::pci::PciFunction;

/// FLUSH CACHE EXT, READ LOG EXT, READ DMA EXT and SET FEATURES.
const UNQUEUED: [u8; 4] = [0xea, 0x2f, 0x25, 0xef];

pub(super) fn queue_use(data: &[u8]) {
    outcome(data);
}

/// How often queued commands succeeded, and how often the port reported an error.
pub(super) fn outcome(data: &[u8]) -> [u32; 2] {
    let (mut driver, mut input, mut outcome) = (QueueDriver::new(), Input(data), [0; 2]);
    while !input.is_empty() {
        let (action, slot) = (input.u8(), input.u8() % 32);
        let (first, count) = (input.u8().into(), u16::from(input.u8() % 8) + 1);
        let mut fis = queued(0x60 | action >> 7, slot, first, count);
        let mut buffers = vec![(DATA + u64::from(input.u8()), u32::from(count) * 512)];
        match action % 16 {
            8 => fis[usize::from(input.u8() % 16)] = input.u8(),
            9 => buffers = vec![(input.u64(), input.u32() | 1); usize::from(input.u8() % 4)],
            10 => buffers = vec![(DATA, u32::from(input.u8() % 8) + 1); 600],
            11 => fis[2] = UNQUEUED[usize::from(input.u8() % 4)],
            12 => driver.script().errors.push_back(libc::EIO),
            13 => driver.script().short = Some(512 << (input.u8() % 4)),
            14 => driver.restart(),
            15 => {
                let register = [GHC, CMD, SCTL, SACT, CI][usize::from(input.u8() % 5)];
                driver.set(register, input.u32());
            }
            _ => {}
        }
        driver.issue(slot, fis, &buffers);
        let pace = input.u8() % 4;
        if pace == 2 {
            // One step leaves a queued command in flight during the next action.
            driver.disk.step();
        } else if pace != 1 {
            driver.run();
            assert!(!driver.disk.resets.is_pending());
            let interrupts = driver.get(IS);
            outcome[0] += u32::from(interrupts == 1 << 3);
            if interrupts >> 29 != 0 || slot == 31 {
                outcome[1] += interrupts >> 30 & 1;
                driver.restart();
            }
        }
    }
    driver.disk.ahci.reset();
    driver.run();
    let is_running = driver.get(CMD) >> 15 & 1;
    assert_eq!([driver.get(GHC) & 1, is_running, driver.get(SACT)], [0; 3]);
    assert!(!driver.disk.resets.is_pending());
    outcome
}
