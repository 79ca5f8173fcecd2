//! Request and completion descriptors, and scatter-gather lists.

use serde::{Deserialize, Serialize};
use vm_memory::{Bytes, GuestAddress};
use zerocopy::{FromZeros, IntoBytes};

use super::layout::{Completion, Descriptor, Element};
use crate::devices::common::segments::Segments;
use crate::devices::scsi::request::{self, BufferError, ELEMENTS_MAX, Outcome, Undelivered};
use crate::memory::GuestMemory;

/// Request flags.
const HAS_LIST: u32 = 1 << 0;
const TO_GUEST: u32 = 1 << 3;
const TO_DEVICE: u32 = 1 << 4;

/// The SCSI status that comes with sense data (SAM-5 §5.3).
pub(super) const CHECK_CONDITION: u16 = 2;

/// The controller's own result for a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u16)]
pub(super) enum HostStatus {
    Success = 0,
    /// The target does not exist.
    SelectionTimeout = 0x11,
    /// The buffer is shorter than the command's data.
    Overrun = 0x12,
    InvalidParameter = 0x1a,
    /// The command failed, and the sense data could not be stored.
    SenseFailed = 0x1b,
    /// The request's direction contradicts its command.
    BadMessage = 0x1d,
    BusReset = 0x25,
    Aborted = 0x26,
}

impl From<Undelivered> for HostStatus {
    fn from(cause: Undelivered) -> Self {
        match cause {
            Undelivered::NoTarget => Self::SelectionTimeout,
            Undelivered::Overrun => Self::Overrun,
            Undelivered::BadBuffer => Self::InvalidParameter,
            Undelivered::WrongDirection => Self::BadMessage,
            Undelivered::Reset => Self::BusReset,
            Undelivered::Aborted => Self::Aborted,
        }
    }
}

/// A copy of a request descriptor, which the guest can no longer change.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Request {
    /// The driver's name for the request.
    context: u64,
    data_address: u64,
    data_len: u64,
    sense_address: u64,
    sense_len: u32,
    flags: u32,
    cdb: [u8; 16],
    lun: u64,
    bus: u8,
    target: u8,
}

impl Request {
    pub(super) fn parse(descriptor: &Descriptor) -> Self {
        // Linux leaves an earlier command's bytes behind a short one.
        let mut cdb = descriptor.cdb;
        cdb[usize::from(descriptor.cdb_len).min(16)..].fill(0);
        Self {
            context: descriptor.context.get(),
            data_address: descriptor.data_address.get(),
            data_len: descriptor.data_len.get(),
            sense_address: descriptor.sense_address.get(),
            sense_len: descriptor.sense_len.get(),
            flags: descriptor.flags.get(),
            cdb,
            lun: descriptor.lun.get(),
            bus: descriptor.bus,
            target: descriptor.target,
        }
    }

    /// Stores the sense data of `outcome`, if it has any, and returns the completion descriptor.
    pub(super) fn finish(&self, outcome: Outcome, mem: &GuestMemory) -> Completion {
        let (bytes, sense_len, host, scsi) = match outcome {
            Outcome::Good(bytes) => (bytes, 0, HostStatus::Success, 0),
            Outcome::Host(cause) => (0, 0, cause.into(), 0),
            Outcome::Check(sense) => {
                let sense = sense.bytes();
                let sense = &sense[..sense.len().min(self.sense_len as usize)];
                let at = GuestAddress(self.sense_address);
                // SeaBIOS reads only the host status, and would mistake a failed write for success.
                match self.sense_len != 0 && mem.write_slice(sense, at).is_ok() {
                    true => (0, sense.len() as u32, HostStatus::Success, CHECK_CONDITION),
                    false => (0, 0, HostStatus::SenseFailed, CHECK_CONDITION),
                }
            }
        };
        let mut completion = Completion::new_zeroed();
        completion.context.set(self.context);
        completion.data_len.set(bytes);
        completion.sense_len.set(sense_len);
        completion.host_status.set(host as u16);
        completion.scsi_status.set(scsi);
        completion
    }
}

impl request::Request for Request {
    fn context(&self) -> u64 {
        self.context
    }

    fn target(&self) -> Option<u8> {
        (self.bus == 0).then_some(self.target)
    }

    fn is_for_disk(&self) -> bool {
        self.lun == 0
    }

    fn cdb(&self) -> [u8; 16] {
        self.cdb
    }

    fn accepts_sense(&self) -> bool {
        self.sense_len != 0
    }

    /// No flag permits both directions.
    fn allows(&self, to_guest: bool) -> bool {
        self.flags & if to_guest { TO_DEVICE } else { TO_GUEST } == 0
    }

    fn gather(&self, mem: &GuestMemory, segments: &mut Segments) -> Result<(), BufferError> {
        let mut left = u32::try_from(self.data_len).map_err(|_| BufferError::TooLong)?;
        let mut push = |address, len| request::push_range(mem, segments, address, len);
        if self.flags & HAS_LIST == 0 {
            return push(self.data_address, left);
        }
        // The list has no end marker: it ends when the elements add up to the length.
        let mut next = self.data_address;
        for _ in 0..ELEMENTS_MAX {
            if left == 0 {
                break;
            }
            let mut element = Element::new_zeroed();
            mem.read_slice(element.as_mut_bytes(), GuestAddress(next))
                .map_err(|_| BufferError::Outside)?;
            let (address, len) = (element.address.get(), element.len.get().min(left));
            // The value of the flag that marks a link is unpublished, but a link has no length.
            let is_link = len == 0 && element.flags.get() != 0;
            next = match is_link {
                true => address,
                false => next.wrapping_add(size_of::<Element>() as u64),
            };
            push(address, len)?;
            left -= len;
        }
        (left == 0).then_some(()).ok_or(BufferError::TooLong)
    }
}
