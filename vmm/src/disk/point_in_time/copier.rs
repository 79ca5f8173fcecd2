//! Holds a guest's write back until the old content of its blocks is preserved. Other requests
//! continue meanwhile.
//!
//! No write reaches a block that still has to be preserved, so reading one never races with the
//! guest. Each read belongs to a held write: a disk without guest requests has no reads in flight.

#![allow(unsafe_code)] // UNSAFETY: a backend takes addresses; see `DiskBackend::submit`.

use std::io;
use std::ops::Range;

use super::Preserved;
use crate::disk::extents::Buffer;
use crate::disk::{DiskBackend, DiskOp, Held, IoVec};

/// Marks the tokens of the copier's own reads. The rest of such a token is a position in `reads`.
const OWN_TOKEN: u64 = 1 << 62;
const READS_MAX: usize = 16;
const READ_BYTES_MAX: u64 = 256 << 10;

/// The held writes of one disk.
#[derive(Default)]
pub(in crate::disk) struct Copier {
    held: Vec<(Held, Range<u64>)>,
    reads: Vec<Read>,
}

struct Read {
    /// The token of the held write, while the read is in use.
    owner: Option<u64>,
    /// Whole blocks, of which `filled` bytes are in the buffer.
    range: Range<u64>,
    filled: usize,
    result: Option<io::Result<u32>>,
    buffer: Buffer,
    /// Boxed, because the backend keeps its address.
    part: Box<[IoVec; 1]>,
}

impl Copier {
    /// Longer requests only zero or discard. They are copied on an idle disk, which can skip holes.
    pub(in crate::disk) const REQUEST_BYTES_MAX: u64 = 64 << 20;

    /// Takes a request that changes `range`. [`Self::advance`] must follow.
    pub(in crate::disk) fn hold(&mut self, request: Held, range: Range<u64>) {
        self.held.push((request, range));
    }

    /// Takes a completion if it belongs to the copier, and returns it otherwise.
    pub(in crate::disk) fn filter(
        &mut self,
        token: u64,
        result: io::Result<u32>,
    ) -> Option<io::Result<u32>> {
        if token & OWN_TOKEN == 0 {
            return Some(result);
        }
        self.reads[(token & !OWN_TOKEN) as usize].result = Some(result);
        None
    }

    /// Stores what has been read, begins further reads, and submits the writes that need none.
    /// Returns those that the backend has refused. Any other error fails the point in time.
    pub(in crate::disk) fn advance(
        &mut self,
        disk: &mut dyn DiskBackend,
        preserved: &mut Option<Preserved>,
    ) -> Vec<(u64, io::Error)> {
        for (index, read) in self.reads.iter_mut().enumerate() {
            if let Some(result) = read.result.take()
                && let Err(error) = read.proceed(index, result, disk, preserved.as_mut())
            {
                read.owner = None;
                fail(preserved, &error);
            }
        }
        let mut refused = Vec::new();
        for (request, range) in std::mem::take(&mut self.held) {
            if self.must_wait(request.token, &range, disk, preserved) {
                self.held.push((request, range));
                continue;
            }
            // SAFETY: the request has not completed, so its submitter keeps the buffers valid.
            let submitted = unsafe { disk.submit(request.token, request.op, request.buffers()) };
            refused.extend(submitted.err().map(|error| (request.token, error)));
        }
        if preserved.is_none() && self.held.is_empty() {
            self.reads.clear();
        }
        refused
    }

    /// Begins the next read for a held write if it can. False once the write needs no more.
    fn must_wait(
        &mut self,
        token: u64,
        range: &Range<u64>,
        disk: &mut dyn DiskBackend,
        preserved: &mut Option<Preserved>,
    ) -> bool {
        if self.reads.iter().any(|read| read.owner == Some(token)) {
            return true;
        }
        let Some(mut run) = preserved
            .as_ref()
            .and_then(|it| it.next_needed(range.clone()))
        else {
            return false;
        };
        run.end = run.end.min(run.start + READ_BYTES_MAX);
        for read in self.reads.iter().filter(|read| read.owner.is_some()) {
            if read.range.end > run.start {
                run.end = run.end.min(read.range.start);
            }
        }
        let free = self.reads.iter().position(|read| read.owner.is_none());
        let index = free.unwrap_or(self.reads.len());
        if run.is_empty() || index == READS_MAX {
            return true;
        }
        if free.is_none() {
            self.reads.push(Read {
                owner: None,
                range: 0..0,
                filled: 0,
                result: None,
                buffer: Buffer::default(),
                part: Box::new([IoVec::NONE]),
            });
        }
        let read = &mut self.reads[index];
        (read.range, read.filled) = (run, 0);
        match read.submit(index, disk) {
            Ok(()) => read.owner = Some(token),
            Err(error) => fail(preserved, &error),
        }
        read.owner.is_some()
    }
}

fn fail(preserved: &mut Option<Preserved>, error: &io::Error) {
    if let Some(preserved) = preserved.take() {
        preserved.fail(&error.to_string());
    }
}

impl Read {
    fn bytes(&mut self) -> &mut [u8] {
        &mut self.buffer.bytes()[..(self.range.end - self.range.start) as usize]
    }

    fn submit(&mut self, index: usize, disk: &mut dyn DiskBackend) -> io::Result<()> {
        let (offset, filled) = (self.range.start + self.filled as u64, self.filled);
        let rest = &mut self.bytes()[filled..];
        let part = IoVec::new(rest.as_mut_ptr(), rest.len());
        *self.part = [part];
        // SAFETY: the buffer and `part` are on the heap, and are neither used nor freed until the
        // completion; see also `Copier::drop`.
        unsafe {
            disk.submit(
                OWN_TOKEN | index as u64,
                DiskOp::Read { offset },
                &*self.part,
            )
        }
    }

    /// Asks for the rest, or stores the blocks.
    fn proceed(
        &mut self,
        index: usize,
        result: io::Result<u32>,
        disk: &mut dyn DiskBackend,
        preserved: Option<&mut Preserved>,
    ) -> io::Result<()> {
        self.filled += match result {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(count) => count as usize,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => 0,
            Err(error) => return Err(error),
        };
        if self.filled < self.bytes().len() {
            return self.submit(index, disk);
        }
        self.owner = None;
        let start = self.range.start;
        preserved.map_or(Ok(()), |preserved| preserved.keep(start, self.bytes()))
    }
}

impl Drop for Copier {
    fn drop(&mut self) {
        if self.reads.iter().any(|read| read.owner.is_some()) {
            // The kernel may still write there.
            std::mem::forget(std::mem::take(&mut self.reads));
        }
    }
}
