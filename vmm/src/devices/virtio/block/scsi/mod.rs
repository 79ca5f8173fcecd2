//! A SCSI host with one disk, target 0 and logical unit 0 (virtio 1.3 §5.6): for guests that know their disk as `sda`, or have only this driver.
//!
//! ```text
//!   queue 0, control:   abort, reset ──► answered once all requests before it are over
//!   queue 1, events:    ◄── the disk has grown
//!   from 2 on:  readable:  unit, tag, command (51 bytes)      │ data to write
//!               writable:  status, residual, sense (108 bytes) │ data that was read
//! ```
//! [`commands`] says what a command means. Commands and sense have the room that the device begins with, whatever a driver writes to its configuration.

#[cfg(test)]
pub(crate) mod tests;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use virtio_queue::QueueT;
use vm_memory::{Bytes, GuestAddress};

use super::device::QUEUE_SIZE;
use super::protocol::{Protocol, Work};
use super::worker::SEGMENTS_MAX;
use crate::devices::common::disk_limits::Limits;
use crate::devices::common::refusals::RefusalLog;
use crate::devices::common::segments::Segments;
use crate::devices::scsi::commands::{Command, Sense, Unit};
use crate::devices::scsi::target;
use crate::devices::virtio::chain::{self, BrokenQueue, Buffers, CHAIN_MAX};
use crate::devices::virtio::device::{ActiveQueue, VirtioInterrupt, feature};
use crate::disk::transfer::Ended;
use crate::disk::{Blocks, DiskOp};
use crate::memory::GuestMemory;

/// Disks that come and go are told of. None does, but without it Linux listens to no event.
const HOTPLUG: u64 = 1 << 1;
/// Changes of a disk are told by events.
const CHANGE: u64 = 1 << 2;
/// What is offered.
pub(super) const FEATURES: u64 = feature::COMMON | HOTPLUG | CHANGE;

const COMMAND_LEN: usize = 32;
const SENSE_LEN: u32 = 96;
const REQUEST_LEN: usize = 19 + COMMAND_LEN;
const RESPONSE_LEN: u32 = 12 + SENSE_LEN;
/// What is ever written of a response.
const RESPONSE_USED: usize = 30;

/// The host's own verdicts (§5.6.6.1, §5.6.6.2).
const OK: u8 = 0;
const OVERRUN: u8 = 1;
const BAD_TARGET: u8 = 3;
const FAILURE: u8 = 9;
const REJECTED: u8 = 11;
/// The disk's, if it has sense to tell (SAM-5 §5.3).
const CHECK_CONDITION: u8 = 2;

/// `VIRTIO_SCSI_T_PARAM_CHANGE` of the disk: capacity data has changed.
const GREW: [u8; 16] = [3, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0x2a, 9, 0, 0];

/// The protocol of a SCSI host.
pub struct Scsi {
    unit: Unit,
    /// The driver wants to hear of changes.
    hears: bool,
    /// It has not heard of the last one.
    has_grown: bool,
    /// How far the control queue was filled at the last turn.
    asked: Option<u16>,
    parts: Buffers,
    refusals: Arc<RefusalLog>,
}

/// Where a response goes, which may lie across the end of a page, and what of the request's buffers is not used.
#[derive(Debug, Clone, Copy, Default)]
pub struct Response {
    first: GuestAddress,
    first_len: u8,
    rest: GuestAddress,
    residual: u32,
}

/// `struct virtio_scsi_config` (§5.6.4).
pub(super) fn config_bytes(queues: u16) -> [u8; 60] {
    let (segments, sectors) = (SEGMENTS_MAX as u32 - 2, 0xffff);
    let words = [
        queues.into(),
        segments,
        sectors,
        QUEUE_SIZE.into(),
        GREW.len() as u32,
        SENSE_LEN,
        COMMAND_LEN as u32,
        // The highest channel is 0. The highest target and unit are reported as 1, because the
        // Windows driver reads them as counts.
        1 << 16,
        1,
    ];
    let mut config = [0; 60];
    config[..36].copy_from_slice(words.map(u32::to_le_bytes).as_flattened());
    config
}

impl Scsi {
    /// Of a disk with this serial number that is made of these blocks.
    pub fn new(serial: &str, blocks: Blocks) -> Self {
        Self::with_log(
            Unit::new(serial, blocks),
            Arc::new(RefusalLog::new(format!("disk {serial}"))),
        )
    }

    /// Like [`Self::new`], with a log that the disk's threads share.
    pub(super) fn with_log(unit: Unit, refusals: Arc<RefusalLog>) -> Self {
        Self {
            refusals,
            unit,
            hears: false,
            has_grown: false,
            asked: None,
            parts: Buffers::default(),
        }
    }

    /// Nothing is taken back from a backend, so whatever is to be aborted or reset is waited for: the driver may use its buffers otherwise from the answer on.
    fn control(
        &mut self,
        active: &mut ActiveQueue,
        mem: &GuestMemory,
        all_over: bool,
    ) -> Result<(), BrokenQueue> {
        let queue = &mut active.queue;
        while all_over
            && self.asked.is_some_and(|asked| asked != queue.next_avail())
            && let Some(chain) = chain::pop(queue, mem)?
        {
            let head = chain.head_index();
            self.parts.gather_prefix(chain, mem, CHAIN_MAX)?;
            let mut kind = [0; 4];
            if !self.parts.readable.read(mem, &mut kind) {
                return Err(BrokenQueue::Short);
            }
            let answer: &[u8] = match u32::from_le_bytes(kind) {
                0 => &[OK],
                // Notifications of drives with discs: there are none.
                1 | 2 => &[0, 0, 0, 0, OK],
                _ => &[REJECTED],
            };
            let written = self.parts.writable.write(mem, answer);
            chain::push_used(queue, mem, head, written as u32)?;
        }
        if chain::listen(queue, mem)? && all_over {
            // What it is about may have come only just now: one more turn. A full counter has rung already.
            let _ = active.kick.write(1);
        }
        let asked = queue.avail_idx(mem, Ordering::Acquire);
        self.asked = Some(asked.map_err(|_| BrokenQueue::Available)?.0);
        Ok(())
    }

    fn events(&mut self, active: &mut ActiveQueue, mem: &GuestMemory) -> Result<(), BrokenQueue> {
        let queue = &mut active.queue;
        if self.hears
            && self.has_grown
            && chain::listen(queue, mem)?
            && let Some(chain) = chain::pop(queue, mem)?
        {
            let head = chain.head_index();
            self.parts.gather_prefix(chain, mem, CHAIN_MAX)?;
            let written = self.parts.writable.write(mem, &GREW);
            chain::push_used(queue, mem, head, written as u32)?;
            self.has_grown = false;
        }
        Ok(())
    }
}

impl Protocol for Scsi {
    type Reply = Response;
    const FIRST_QUEUE: u16 = 2;

    fn take(
        &self,
        buffers: &mut Buffers,
        mem: &GuestMemory,
        limits: &Limits,
    ) -> Result<(Response, Work), BrokenQueue> {
        let Buffers { readable, writable } = buffers;
        let mut request = [0; REQUEST_LEN];
        let has_request = readable.read(mem, &mut request) && readable.advance(REQUEST_LEN as u64);
        let Some(mut response) = has_request.then(|| Response::take(writable)).flatten() else {
            // The driver has chosen smaller command or sense sizes, or has fragmented the header.
            let mut header = [0; 12];
            header[11] = FAILURE;
            return match writable.write(mem, &header) {
                12 => Ok((Response::default(), Work::Refused(12))),
                _ => Err(BrokenQueue::Short),
            };
        };
        response.residual =
            u32::try_from(readable.len() + writable.len()).map_err(|_| BrokenQueue::TooLong)?;
        let [1, 0, unit_high, unit_low, ..] = request else {
            return Ok((
                response,
                Work::Answered(response.tell(BAD_TARGET, None, mem)?),
            ));
        };
        let command = request.last_chunk().ok_or(BrokenQueue::Short)?;
        // Either way to address unit 0 (SAM-5 §4.7).
        let understood = match (unit_high, unit_low) {
            (0 | 0x40, 0) => {
                target::understand(&self.unit, command, limits, |into| readable.read(mem, into))
            }
            _ => target::understand_without_unit(command),
        };
        let work = match understood {
            Err(sense) => {
                sense.log(command, &self.refusals);
                Work::Refused(response.tell(OK, Some(sense), mem)?)
            }
            Ok(Command::Tell(data)) => {
                let written = writable.write(mem, &data) as u32;
                response.residual -= written;
                Work::Answered(written + response.tell(OK, None, mem)?)
            }
            Ok(Command::Do {
                op,
                bytes,
                is_durable,
            }) => {
                let data = match op {
                    DiskOp::Read { .. } => writable,
                    _ => readable,
                };
                if data.len() < bytes {
                    return Ok((response, Work::Refused(response.tell(OVERRUN, None, mem)?)));
                }
                data.truncate(bytes);
                response.residual -= bytes as u32;
                if is_durable {
                    Work::Durable(op)
                } else {
                    Work::Disk(op)
                }
            }
        };
        Ok((response, work))
    }

    fn answer(response: Response, ended: Ended, mem: &GuestMemory) -> Result<u32, BrokenQueue> {
        let sense = match ended {
            Ended::Done => None,
            Ended::Failed => Some(Sense::FAILED),
            Ended::Unsupported => Some(Sense::UNKNOWN_COMMAND),
        };
        response.tell(OK, sense, mem)
    }

    fn grew(&mut self, _: &VirtioInterrupt) {
        self.has_grown = true;
    }

    fn begin(&mut self, features: u64, goes_on: bool) {
        // A volume may have grown while its machine was saved.
        (self.hears, self.has_grown, self.asked) = (features & CHANGE != 0, goes_on, None);
    }

    fn turn(
        &mut self,
        own: &mut [ActiveQueue],
        mem: &GuestMemory,
        all_over: bool,
    ) -> Result<(), BrokenQueue> {
        own.iter_mut().try_for_each(|active| match active.index {
            0 => self.control(active, mem, all_over),
            _ => self.events(active, mem),
        })
    }
}

impl Response {
    /// Removes the response from the front of `writable`, unless it is too short or too fragmented.
    fn take(writable: &mut Segments) -> Option<Self> {
        let first = writable.iter().next()?;
        let first_len = (first.len as usize).min(RESPONSE_USED);
        let rest = writable.iter().nth(1).unwrap_or(first);
        let fits =
            first_len + rest.len as usize >= RESPONSE_USED && writable.len() >= RESPONSE_LEN.into();
        (fits && writable.advance(RESPONSE_LEN.into())).then_some(Self {
            first: first.addr,
            first_len: first_len as u8,
            rest: rest.addr,
            residual: 0,
        })
    }

    fn tell(
        self,
        verdict: u8,
        sense: Option<Sense>,
        mem: &GuestMemory,
    ) -> Result<u32, BrokenQueue> {
        let mut bytes = [0; RESPONSE_USED];
        bytes[4..8].copy_from_slice(&self.residual.to_le_bytes());
        bytes[11] = verdict;
        if let Some(sense) = sense.map(Sense::bytes) {
            (bytes[0], bytes[10]) = (sense.len() as u8, CHECK_CONDITION);
            bytes[12..].copy_from_slice(&sense);
        }
        let (first, rest) = bytes.split_at(self.first_len.into());
        for (bytes, at) in [(first, self.first), (rest, self.rest)] {
            mem.write_slice(bytes, at)
                .map_err(|_| BrokenQueue::Outside)?;
        }
        Ok(RESPONSE_LEN)
    }
}
