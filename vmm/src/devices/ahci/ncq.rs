//! The protocol of native command queuing (Serial ATA 3.0 §13.6, AHCI 1.3.1 §5.6.4).
//!
//! ```text
//!   driver: sets PxSACT and PxCI ─► accepted: PxCI clears ─► done: set device bits FIS, PxSACT clears
//!                                                         └► failed: the port halts, log page 10h names the tag
//! ```

use serde::{Deserialize, Serialize};
use vm_memory::{Bytes, GuestAddress, GuestMemoryError};
use zerocopy::IntoBytes;

use super::hba::{FAILED, IS_BUS_FATAL, IS_DEVICE_BITS, IS_TASK_FILE, Job, READY};
use super::identity::checksum;
use super::layout::{DeviceFis, HostFis, REGISTER_D2H};
use super::worker::{Shared, Stopped, Unwanted};

/// The queue depth, which is also the number of command slots.
pub const DEPTH: usize = 32;
pub const READ_QUEUED: u8 = 0x60;
pub const WRITE_QUEUED: u8 = 0x61;
/// The size of a log page.
const PAGE: usize = 512;
/// In the error log: the last error was not that of a queued command.
const NOT_QUEUED: u8 = 0x80;

/// The guest-visible state of a port with queuing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NcqState {
    /// PxSACT.
    pub active: u32,
    /// The content of the error log, until the driver reads it or resets the disk.
    pub failure: Option<Failure>,
}

/// A queued command that failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Failure {
    pub tag: u8,
    /// The error register.
    pub error: u8,
    /// Bytes 4 to 10 of the command's FIS: its address and its device register.
    pub address: [u8; 7],
}

impl Failure {
    /// The command in `fis` has failed with this error.
    pub(super) fn of(fis: &HostFis, error: u8) -> Self {
        let ([a, b, c], [d, e, f]) = (fis.lba, fis.lba_high);
        Self {
            tag: tag(fis),
            error,
            address: [a, b, c, fis.device, d, e, f],
        }
    }
}

/// The tag of a queued command.
pub(super) fn tag(fis: &HostFis) -> u8 {
    fis.count >> 3
}

/// Log page 0, which lists the error log with a length of one page.
pub fn log_directory() -> [u8; PAGE] {
    let mut page = [0; PAGE];
    (page[0], page[2 * 0x10]) = (1, 1);
    page
}

/// Log page 10h.
pub fn error_log(failure: Option<Failure>) -> [u8; PAGE] {
    let mut page = [0; PAGE];
    match failure {
        Some(failure) => {
            page[..4].copy_from_slice(&[failure.tag, 0, READY | FAILED, failure.error]);
            page[4..11].copy_from_slice(&failure.address);
        }
        None => page[0] = NOT_QUEUED,
    }
    page[PAGE - 1] = checksum(&page);
    page
}

impl Shared {
    /// Accepts the job as a queued command, without an interrupt. The port then counts as busy
    /// until [`Self::finish_queued`] reports an empty queue.
    pub fn accept_queued(&self, job: &Job) -> Result<(), Stopped> {
        let mut hba = self.hba();
        let port = hba.wanted(job).ok_or(Unwanted)?;
        if port.receives() {
            let fis = DeviceFis::new(REGISTER_D2H.0, READY);
            let at = GuestAddress(port.received().wrapping_add(REGISTER_D2H.1));
            self.memory.write_slice(fis.as_bytes(), at)?;
        }
        port.accept(job);
        hba.publish();
        Ok(())
    }

    /// Reports the tags that have succeeded, and a failure. `job` is any job of the queue.
    pub fn finish_queued(&self, job: &Job, done: u32, failure: Option<Failure>, is_empty: bool) {
        let mut hba = self.hba();
        if let Some(port) = hba.wanted(job).filter(|_| done != 0 || failure.is_some()) {
            let (status, error, mut interrupts) = match failure {
                Some(failure) => (READY | FAILED, failure.error, IS_TASK_FILE),
                None => (READY, 0, 0),
            };
            let receives = port.receives().then_some(port.received());
            let put = |at: u64| self.put_device_bits(at, (status, error), done);
            let is_broken = receives.is_some_and(|at| put(at).is_err());
            interrupts |= if is_broken { IS_BUS_FATAL } else { 0 };
            if let Some(ncq) = &mut port.ncq {
                ncq.active &= !done;
                ncq.failure = failure.or(ncq.failure);
            }
            port.signal((status, error), interrupts | IS_DEVICE_BITS);
            hba.broken.add(is_broken.into());
            hba.collect();
        }
        if is_empty && hba.queue_emptied(job) {
            drop(hba);
            self.idle.notify_all();
        }
    }

    fn put_device_bits(
        &self,
        received: u64,
        (status, error): (u8, u8),
        done: u32,
    ) -> Result<(), GuestMemoryError> {
        // The FIS type, then the interrupt bit.
        let fis = [[0xa1, 1 << 6, status, error], done.to_le_bytes()];
        let at = GuestAddress(received.wrapping_add(0x58));
        self.memory.write_slice(fis.as_flattened(), at)
    }
}
