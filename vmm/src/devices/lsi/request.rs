//! SCSI commands (`MSG_SCSI_IO_REQUEST`), their scatter-gather lists and their replies.

use std::mem::offset_of;

use serde::{Deserialize, Serialize};
use vm_memory::{Bytes, GuestAddress};

use super::layout::{Element, ScsiReply, ScsiRequest};
use super::message::{self, Message, SCSI_IO, Status};
use super::unit::{IS_ADDRESS, Reply, Setup};
use crate::devices::common::layout::{view, view_mut};
use crate::devices::common::segments::Segments;
use crate::devices::scsi::request::{self, BufferError, ELEMENTS_MAX, Outcome, Undelivered};
use crate::memory::GuestMemory;

/// Where the list starts in a request frame.
const LIST: u64 = size_of::<ScsiRequest>() as u64;
/// The part of a reply up to the SCSI status.
const STATUS_BYTES: u16 = 16;

/// The flags of a list element, in the highest byte of its first word.
const ENDS_LIST: u32 = 0x01 << 24;
pub(super) const IS_64_BIT: u32 = 0x02 << 24;
const KIND: u32 = 0x30 << 24;
const SIMPLE: u32 = 0x10 << 24;
const CHAIN: u32 = 0x30 << 24;
const ENDS_SEGMENT: u32 = 0x80 << 24;
pub(super) const LENGTH: u32 = 0xff_ffff;

/// Directions.
const TO_DEVICE: u8 = 1;
const TO_GUEST: u8 = 2;

/// The SCSI status that comes with sense data (SAM-5 §5.3).
const CHECK_CONDITION: u8 = 2;
/// The state of the SCSI status and the sense data in a reply.
const SENSE_VALID: u8 = 0x01;
const SENSE_FAILED: u8 = 0x02;
const NO_STATUS: u8 = 0x04;

/// A copy of a request. Its list stays in the frame, which is ours until the reply.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Request {
    context: u32,
    frame: u64,
    /// The offset of the frame's chain element in words, or 0.
    chain: u8,
    bus: u8,
    target: u8,
    lun: u64,
    cdb: [u8; 16],
    cdb_len: u8,
    direction: u8,
    data_len: u32,
    sense_address: u64,
    sense_len: u8,
    /// False for SeaBIOS, whose reply frames are too short to tell one failure from another.
    reads_status: bool,
}

impl Request {
    pub(super) fn parse(message: &Message, frame: u64, setup: Setup) -> Self {
        let request: &ScsiRequest = view(&message.0);
        let mut cdb = request.cdb;
        cdb[usize::from(request.cdb_len).min(16)..].fill(0);
        Self {
            context: message.context(),
            frame,
            chain: request.chain,
            bus: request.bus,
            target: request.target,
            lun: request.lun.get(),
            cdb,
            cdb_len: request.cdb_len,
            direction: (request.control.get() >> 24) as u8 & 3,
            data_len: request.data_len.get(),
            sense_address: u64::from(setup.sense_high) << 32 | u64::from(request.sense_low.get()),
            sense_len: request.sense_len,
            reads_status: setup.reply_bytes >= STATUS_BYTES,
        }
    }

    /// Stores the sense data of `outcome`, if it has any, and returns the reply.
    pub(super) fn finish(&self, outcome: Outcome, mem: &GuestMemory) -> Reply {
        let (status, scsi, state, bytes, sense_len) = match outcome {
            Outcome::Good(bytes) if bytes < self.data_len.into() => {
                (Status::Underrun, 0, 0, bytes, 0)
            }
            Outcome::Good(_) if self.context & IS_ADDRESS == 0 => {
                return Reply::Context(self.context);
            }
            Outcome::Good(bytes) => (Status::Success, 0, 0, bytes, 0),
            Outcome::Check(sense) => {
                let sense = sense.bytes();
                let sense = &sense[..sense.len().min(self.sense_len.into())];
                let at = GuestAddress(self.sense_address);
                match !sense.is_empty() && mem.write_slice(sense, at).is_ok() {
                    true => (
                        Status::Success,
                        CHECK_CONDITION,
                        SENSE_VALID,
                        0,
                        sense.len(),
                    ),
                    false => (Status::Success, CHECK_CONDITION, SENSE_FAILED, 0, 0),
                }
            }
            Outcome::Host(cause) => {
                let status = match cause {
                    Undelivered::NoTarget if self.bus != 0 => Status::InvalidBus,
                    Undelivered::NoTarget => Status::NoDevice,
                    Undelivered::Overrun => Status::Overrun,
                    Undelivered::BadBuffer => Status::InvalidList,
                    Undelivered::WrongDirection => Status::InvalidField,
                    Undelivered::Reset | Undelivered::Aborted => Status::Terminated,
                };
                // Linux would take an overrun with a SCSI status for success.
                (status, 0, NO_STATUS, 0, 0)
            }
        };
        let mut frame = message::reply((SCSI_IO, self.context), size_of::<ScsiReply>(), status);
        let reply: &mut ScsiReply = view_mut(&mut frame);
        (reply.target, reply.bus) = (self.target, self.bus);
        (reply.cdb_len, reply.sense_len) = (self.cdb_len, self.sense_len);
        (reply.scsi_status, reply.scsi_state) = (scsi, state);
        reply.transferred.set(bytes as u32);
        reply.sense_count.set(sense_len as u32);
        Reply::Frame(frame)
    }
}

impl request::Request for Request {
    fn context(&self) -> u64 {
        self.context.into()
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
        self.sense_len != 0 && self.reads_status
    }

    fn allows(&self, to_guest: bool) -> bool {
        self.direction != if to_guest { TO_DEVICE } else { TO_GUEST }
    }

    /// The list consists of segments. Each may name the place of a chain element, which follows its
    /// last simple element and points to the next segment.
    fn gather(&self, mem: &GuestMemory, segments: &mut Segments) -> Result<(), BufferError> {
        let word = |at: u64, field: usize| {
            let word = mem.read_obj::<u32>(GuestAddress(at.wrapping_add(field as u64)));
            word.map_err(|_| BufferError::Outside)
        };
        let chain_of = |segment: u64, words: u8| {
            (words != 0).then(|| segment.wrapping_add(4 * u64::from(words)))
        };
        let mut next = Some(self.frame.wrapping_add(LIST));
        let (mut chain, mut left) = (chain_of(self.frame, self.chain), self.data_len);
        for _ in 0..ELEMENTS_MAX {
            if left == 0 {
                return Ok(());
            }
            let at = next.ok_or(BufferError::Malformed)?;
            let (head, low) = (word(at, 0)?, word(at, offset_of!(Element, low))?);
            let (high, size) = match head & IS_64_BIT {
                0 => (0, offset_of!(Element, high)),
                _ => (word(at, offset_of!(Element, high))?, size_of::<Element>()),
            };
            let address = u64::from(high) << 32 | u64::from(low);
            match head & KIND {
                CHAIN => (next, chain) = (Some(address), chain_of(address, (head >> 16) as u8)),
                SIMPLE => {
                    let len = (head & LENGTH).min(left);
                    request::push_range(mem, segments, address, len)?;
                    left -= len;
                    next = match (head & ENDS_LIST, head & ENDS_SEGMENT) {
                        (0, 0) => Some(at.wrapping_add(size as u64)),
                        (0, _) => chain.take(),
                        _ => None,
                    };
                }
                _ => return Err(BufferError::Malformed),
            }
        }
        (left == 0).then_some(()).ok_or(BufferError::TooLong)
    }
}
