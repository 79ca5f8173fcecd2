//! Presents a device with 4096-byte sectors as a disk with 512-byte sectors.
//!
//! Partition tables count sectors, so a guest must see the same sector size in every pool.
//!
//! Aligned requests pass through. Any other read or write goes through a buffer of whole sectors,
//! and a write reads those sectors first. Until such a write has completed, no other request may
//! change its sectors. Requests wait for each other in order of arrival. All queues of a disk share
//! one backend, and a volume has one writer, so this is the only lock that is needed.

#![allow(unsafe_code)] // UNSAFETY: a request's memory is known by address; see `DiskBackend::submit`.

use std::io;
use std::ops::Range;

use vmm_sys_util::eventfd::EventFd;

use super::lanes::{self, Location};
use super::qcow2::cover::Frozen;
use super::{Allocation, Blocks, DiskBackend, DiskOp, Held, IoVec};

/// The device's sector size.
const SECTOR: u64 = 4096;
/// The most bytes that an unaligned request transfers in one round.
const PIECE: u64 = 64 << 10;
/// The most unaligned requests in flight, which bounds the memory of their buffers.
const UNALIGNED_MAX: usize = 16;

/// The block sizes that a guest sees on a raw volume with these.
pub(super) fn presented(blocks: Blocks) -> Blocks {
    Blocks {
        logical: 512,
        ..blocks
    }
}

/// Adds the emulation if `disk` needs it.
pub(super) fn emulate(disk: Box<dyn DiskBackend>) -> Box<dyn DiskBackend> {
    if u64::from(disk.blocks().logical) != SECTOR {
        return disk;
    }
    Box::new(EmulatedDisk {
        disk,
        active: Vec::new(),
        waiting: Vec::new(),
        finished: Vec::new(),
    })
}

fn round_down(offset: u64) -> u64 {
    offset - offset % SECTOR
}

fn round_up(offset: u64) -> u64 {
    offset.div_ceil(SECTOR).saturating_mul(SECTOR)
}

/// The sectors that a range touches, in bytes.
fn sectors_of(range: &Range<u64>) -> Range<u64> {
    round_down(range.start)..round_up(range.end)
}

/// A request that changes the disk, or an unaligned read.
struct Request {
    held: Held,
    range: Range<u64>,
    is_aligned: bool,
    /// Where the current piece of an unaligned request starts.
    at: u64,
    /// Whether `memory` holds the old content of the current piece's sectors.
    has_read: bool,
    memory: Vec<u8>,
    /// The part of `memory` that is in flight. On the heap, so that the request can move meanwhile.
    buffers: Vec<IoVec>,
}

impl Request {
    fn new(held: Held, range: Range<u64>) -> Self {
        Self {
            held,
            is_aligned: sectors_of(&range) == range,
            at: range.start,
            range,
            has_read: false,
            memory: Vec::new(),
            buffers: Vec::new(),
        }
    }

    fn is_read(&self) -> bool {
        matches!(self.held.op, DiskOp::Read { .. })
    }

    /// Reads never conflict: a write leaves the rest of its sectors as they were.
    fn conflicts_with(&self, other: &Self) -> bool {
        if self.is_aligned && other.is_aligned || self.is_read() || other.is_read() {
            return false;
        }
        let (ours, theirs) = (sectors_of(&self.range), sectors_of(&other.range));
        ours.start < theirs.end && theirs.start < ours.end
    }

    /// The part of an unaligned request that the current round serves.
    fn piece(&self) -> Range<u64> {
        let (first, whole_end) = (round_down(self.at), round_down(self.range.end));
        let limit = match self.held.op {
            DiskOp::WriteZeroes { .. } if first == self.at && first < whole_end => whole_end,
            DiskOp::WriteZeroes { .. } => first.saturating_add(SECTOR),
            _ => first.saturating_add(PIECE),
        };
        self.at..limit.min(self.range.end)
    }

    /// Whether the current round reads from the device.
    fn reads(&self, piece: &Range<u64>) -> bool {
        self.is_read() || !self.has_read && sectors_of(piece) != *piece
    }

    /// Submits the next round.
    fn submit(&mut self, disk: &mut dyn DiskBackend) -> io::Result<()> {
        let token = self.held.token;
        if self.is_aligned {
            // SAFETY: the submitter keeps its buffers valid until the request has completed.
            return unsafe { disk.submit(token, self.held.op, self.held.buffers()) };
        }
        let piece = self.piece();
        let sectors = sectors_of(&piece);
        let (offset, len) = (sectors.start, sectors.end - sectors.start);
        self.buffers.clear();
        if let DiskOp::WriteZeroes { unmap, .. } = self.held.op
            && sectors == piece
        {
            // SAFETY: the request has no buffers.
            return unsafe { disk.submit(token, DiskOp::WriteZeroes { offset, len, unmap }, &[]) };
        }
        // Writing a piece needs as much memory as reading it, so the old content stays in place.
        let needed = (len + SECTOR) as usize;
        if self.memory.len() < needed {
            self.memory = vec![0; needed];
        }
        let start = self.memory.as_ptr().align_offset(SECTOR as usize);
        let bytes = &mut self.memory[start..][..len as usize];
        let buffer = IoVec::new(bytes.as_mut_ptr(), bytes.len());
        self.buffers.push(buffer);
        let op = if self.reads(&piece) {
            DiskOp::Read { offset }
        } else {
            self.copy(&piece);
            DiskOp::Write { offset }
        };
        // SAFETY: `buffers` and `memory` stay untouched until the completion, and are leaked if the
        // disk is dropped before that.
        unsafe { disk.submit(token, op, &self.buffers) }
    }

    /// Moves a piece between our buffer and the submitter's, in the direction of the request.
    fn copy(&mut self, piece: &Range<u64>) {
        let ours = self.buffers[0].start();
        let mut ours = ours.wrapping_add((piece.start % SECTOR) as usize);
        let mut left = (piece.end - piece.start) as usize;
        if let DiskOp::WriteZeroes { .. } = self.held.op {
            // SAFETY: our buffer holds the piece's sectors, and is not in flight.
            return unsafe { ours.write_bytes(0, left) };
        }
        let mut to_skip = (piece.start - self.range.start) as usize;
        // SAFETY: the request has not completed.
        for buffer in unsafe { self.held.buffers() } {
            let skipped = to_skip.min(buffer.len());
            let count = left.min(buffer.len() - skipped);
            let theirs = buffer.start().wrapping_add(skipped);
            let (from, to) = match self.is_read() {
                true => (ours, theirs),
                false => (theirs, ours),
            };
            if count > 0 {
                // SAFETY: both have `count` bytes left, and the submitter keeps its memory mapped.
                unsafe { std::ptr::copy_nonoverlapping(from, to, count) };
            }
            ours = ours.wrapping_add(count);
            to_skip -= skipped;
            left -= count;
        }
    }

    /// Takes the result of a round. Returns the request's result, unless another round follows.
    fn after(&mut self, result: io::Result<u32>) -> Option<io::Result<u32>> {
        let moved = match result {
            Ok(moved) if !self.is_aligned => moved as usize,
            result => return Some(result),
        };
        if self.buffers.iter().any(|buffer| moved < buffer.len()) {
            // The device has become shorter than the disk.
            return Some(Err(io::Error::from_raw_os_error(libc::EIO)));
        }
        let piece = self.piece();
        if self.is_read() {
            self.copy(&piece);
        } else if self.reads(&piece) {
            self.has_read = true;
            return None;
        }
        (self.at, self.has_read) = (piece.end, false);
        let total = match self.held.op {
            DiskOp::WriteZeroes { .. } => 0,
            _ => u32::try_from(self.range.end - self.range.start).unwrap_or(u32::MAX),
        };
        (self.at == self.range.end).then_some(Ok(total))
    }
}

/// Has no [`DiskBackend::place`], which would switch the device to the page cache.
struct EmulatedDisk {
    disk: Box<dyn DiskBackend>,
    /// Requests that have a round in flight.
    active: Vec<Request>,
    /// In order of arrival. Empty whenever `active` is.
    waiting: Vec<Request>,
    /// Completions that have not been handed out.
    finished: Vec<(u64, io::Result<u32>)>,
}

impl EmulatedDisk {
    /// Starts a request, or queues it behind those that wait.
    fn admit(&mut self, request: Request) {
        let unaligned = self.active.iter().filter(|other| !other.is_aligned);
        let lacks_buffer = !request.is_aligned && unaligned.count() >= UNALIGNED_MAX;
        let mut earlier = self.active.iter().chain(&self.waiting);
        if lacks_buffer || earlier.any(|other| other.conflicts_with(&request)) {
            self.waiting.push(request);
        } else {
            self.proceed(request);
        }
    }

    fn proceed(&mut self, mut request: Request) {
        match request.submit(&mut *self.disk) {
            Ok(()) => self.active.push(request),
            Err(error) => self.finished.push((request.held.token, Err(error))),
        }
    }
}

impl DiskBackend for EmulatedDisk {
    fn size(&self) -> u64 {
        self.disk.size()
    }

    unsafe fn submit(&mut self, token: u64, mut op: DiskOp, buffers: &[IoVec]) -> io::Result<()> {
        if let DiskOp::Discard { offset, len } = op {
            // A discard is a hint, so partly covered sectors keep their content.
            let (offset, end) = (round_up(offset), round_down(offset.saturating_add(len)));
            if offset >= end {
                self.finished.push((token, Ok(0)));
                return Ok(());
            }
            let len = end - offset;
            op = DiskOp::Discard { offset, len };
        }
        let range = match op {
            DiskOp::Read { offset } => {
                let len: u64 = buffers.iter().map(|buffer| buffer.len() as u64).sum();
                Some(offset..offset.saturating_add(len)).filter(|it| sectors_of(it) != *it)
            }
            _ => op.modified_range(buffers),
        };
        let Some(range) = range.filter(|it| !it.is_empty()) else {
            // SAFETY: the caller's promise is passed on.
            return unsafe { self.disk.submit(token, op, buffers) };
        };
        self.admit(Request::new(Held::new(token, op, buffers), range));
        Ok(())
    }

    fn commit(&mut self) -> io::Result<()> {
        if !self.finished.is_empty() {
            self.disk.completion_event().write(1)?;
        }
        self.disk.commit()
    }

    fn complete(&mut self, done: &mut dyn FnMut(u64, io::Result<u32>)) {
        let mut rounds = Vec::new();
        self.disk
            .complete(&mut |token, result| rounds.push((token, result)));
        for (token, result) in rounds {
            let Some(index) = self.active.iter().position(|it| it.held.token == token) else {
                self.finished.push((token, result));
                continue;
            };
            let mut request = self.active.swap_remove(index);
            match request.after(result) {
                Some(result) => self.finished.push((token, result)),
                None => self.proceed(request),
            }
        }
        if !self.finished.is_empty() {
            for request in std::mem::take(&mut self.waiting) {
                self.admit(request);
            }
        }
        for (token, result) in self.finished.drain(..) {
            done(token, result);
        }
    }

    fn wait(&mut self) -> io::Result<()> {
        match self.finished.is_empty() {
            true => self.disk.wait(),
            false => self.disk.commit(),
        }
    }

    fn resize(&mut self, size: u64) -> io::Result<u64> {
        self.disk.resize(size)
    }

    fn blocks(&self) -> Blocks {
        presented(self.disk.blocks())
    }

    fn allocation(&mut self, offset: u64, len: u64) -> io::Result<(Allocation, u64)> {
        self.disk.allocation(offset, len)
    }

    fn locate(&mut self, op: DiskOp, buffers: &[IoVec]) -> Option<Location> {
        if !lanes::is_aligned(op, buffers, SECTOR) {
            return None;
        }
        self.disk.locate(op, buffers)
    }

    fn frozen(&self) -> Option<Frozen> {
        self.disk.frozen()
    }

    fn set_completion_event(&mut self, event: EventFd) -> io::Result<()> {
        self.disk.set_completion_event(event)
    }

    fn completion_event(&self) -> &EventFd {
        self.disk.completion_event()
    }
}

impl Drop for EmulatedDisk {
    fn drop(&mut self) {
        if !self.active.is_empty() {
            // The kernel may still use their buffers.
            std::mem::forget(std::mem::take(&mut self.active));
        }
    }
}
