//! Commands of the I/O queues (NVMe 1.4 §6).

use super::command::{Command, Status};
use super::identify::{DATA_MAX, NAMESPACE};
use super::prp;
use crate::devices::common::disk_limits::Limits;
use crate::devices::common::segments::Segments;
use crate::disk::{Access, DiskOp};
use crate::memory::GuestMemory;

const FLUSH: u8 = 0x00;
const WRITE: u8 = 0x01;
const READ: u8 = 0x02;
const WRITE_ZEROES: u8 = 0x08;
const DATASET_MANAGEMENT: u8 = 0x09;

/// All of them, and whether they change what is in the namespace.
pub const SUPPORTED: [(u8, bool); 5] = [
    (FLUSH, false),
    (WRITE, true),
    (READ, false),
    (WRITE_ZEROES, true),
    (DATASET_MANAGEMENT, true),
];

/// Bytes of a range of dataset management, and the most of them.
const RANGE_BYTES: usize = 16;
const RANGES_MAX: usize = 256;
/// What is discarded at once: one command should not keep others waiting long.
const DISCARD_MAX: u64 = 1 << 30;

/// Bytes of the disk that are not needed any more.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Range {
    pub offset: u64,
    pub len: u64,
}

/// What a command comes to, after the ranges it names have been discarded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Task {
    /// One after the other.
    pub ops: [Option<DiskOp>; 2],
    /// Bytes of data, in the segments.
    pub data: u64,
}

impl Task {
    /// Does this and, if it is to be durable, flushes.
    fn then_flush(op: Option<DiskOp>, durable: bool, data: u64) -> Self {
        Self {
            ops: [op, durable.then_some(DiskOp::Flush)],
            data,
        }
    }
}

/// Understands a command: leaves where its data is in `segments`, what it discards in `ranges`.
///
/// Without `may_cache`, whatever is changed is durable when it is answered, as if the driver had asked for that.
pub fn parse(
    command: &Command,
    limits: &Limits,
    may_cache: bool,
    mem: &GuestMemory,
    segments: &mut Segments,
    ranges: &mut Vec<Range>,
) -> Result<Task, Status> {
    const FORCE_UNIT_ACCESS: u32 = 1 << 30;
    const DEALLOCATE: u32 = 1 << 25;
    segments.clear();
    ranges.clear();
    if !command.is_plain() {
        return Err(Status::INVALID_FIELD);
    }
    let all = command.opcode == FLUSH && command.namespace == u32::MAX;
    if command.namespace != NAMESPACE && !all {
        return Err(Status::INVALID_NAMESPACE);
    }
    let writable = match limits.access {
        Access::ReadWrite => Ok(()),
        Access::ReadOnly => Err(Status::WRITE_PROTECTED),
    };
    let forced = command.cdw12 & FORCE_UNIT_ACCESS != 0;
    let blocks = u64::from(command.cdw12 & 0xffff) + 1;
    let first = u64::from(command.cdw10) | u64::from(command.cdw11) << 32;
    let whole = || range(first, blocks, limits);
    match command.opcode {
        FLUSH => Ok(Task::then_flush(None, true, 0)),
        opcode @ (READ | WRITE) => {
            if opcode == WRITE {
                writable?;
            }
            let Range { offset, len } = whole()?;
            if len > DATA_MAX {
                return Err(Status::INVALID_FIELD);
            }
            prp::gather(command.prp1, command.prp2, len, mem, segments)?;
            Ok(match opcode {
                WRITE => {
                    Task::then_flush(Some(DiskOp::Write { offset }), forced || !may_cache, len)
                }
                // What is read then is what a power loss would leave.
                _ if forced => Task {
                    ops: [Some(DiskOp::Flush), Some(DiskOp::Read { offset })],
                    data: len,
                },
                _ => Task::then_flush(Some(DiskOp::Read { offset }), false, len),
            })
        }
        WRITE_ZEROES => {
            writable?;
            let Range { offset, len } = whole()?;
            let unmap = command.cdw12 & DEALLOCATE != 0;
            let op = DiskOp::WriteZeroes { offset, len, unmap };
            Ok(Task::then_flush(Some(op), forced || !may_cache, 0))
        }
        DATASET_MANAGEMENT => {
            writable?;
            deallocate(command, limits, mem, segments, ranges)?;
            let durable = !may_cache && !ranges.is_empty();
            Ok(Task::then_flush(None, durable, 0))
        }
        _ => Err(Status::INVALID_OPCODE),
    }
}

/// So many blocks from that one on, if the disk has them.
fn range(first: u64, blocks: u64, limits: &Limits) -> Result<Range, Status> {
    let offset = first.checked_mul(limits.block);
    let len = blocks.checked_mul(limits.block);
    let (Some(offset), Some(len)) = (offset, len) else {
        return Err(Status::OUT_OF_RANGE);
    };
    match offset.checked_add(len) {
        Some(end) if end <= limits.size => Ok(Range { offset, len }),
        _ => Err(Status::OUT_OF_RANGE),
    }
}

/// The ranges of a dataset management command: all of them are on the disk, or none is discarded.
fn deallocate(
    command: &Command,
    limits: &Limits,
    mem: &GuestMemory,
    segments: &mut Segments,
    ranges: &mut Vec<Range>,
) -> Result<(), Status> {
    const DEALLOCATE: u32 = 1 << 2;
    let count = (command.cdw10 & 0xff) as usize + 1;
    let mut bytes = [0; RANGE_BYTES * RANGES_MAX];
    let bytes = &mut bytes[..count * RANGE_BYTES];
    prp::gather(
        command.prp1,
        command.prp2,
        bytes.len() as u64,
        mem,
        segments,
    )?;
    if !segments.read(mem, bytes) {
        return Err(Status::DATA_TRANSFER);
    }
    // Other attributes are advice that we do not take.
    if command.cdw11 & DEALLOCATE == 0 {
        return Ok(());
    }
    for entry in bytes.chunks_exact(RANGE_BYTES) {
        let number = |from: usize, to: usize| {
            entry[from..to]
                .iter()
                .rfold(0, |sum, byte| sum << 8 | u64::from(*byte))
        };
        let range = range(number(8, 16), number(4, 8), limits)?;
        if range.len > 0 {
            ranges.push(range);
        }
    }
    Ok(())
}

/// What to discard next of these.
pub fn next_discard(ranges: &mut Vec<Range>) -> Option<DiskOp> {
    let range = ranges.last_mut()?;
    let (offset, len) = (range.offset, range.len.min(DISCARD_MAX));
    range.offset += len;
    range.len -= len;
    if range.len == 0 {
        ranges.pop();
    }
    Some(DiskOp::Discard { offset, len })
}
