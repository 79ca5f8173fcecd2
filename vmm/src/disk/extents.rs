//! Blocking, sparse-aware reads and writes on a backend that has no other request in flight.

#![allow(unsafe_code)] // UNSAFETY: a backend takes addresses; see `DiskBackend::submit`.

use std::io;
use std::ops::Range;
use std::time::Duration;

use super::bitmap::BLOCK_BYTES;
use super::{Allocation, DiskBackend, DiskOp, IoVec};

/// The most data in one batch of extents.
pub const BATCH_BYTES: usize = 1 << 20;
/// The most extents in one batch.
const BATCH_EXTENTS: usize = 256;
/// Memory alignment that suits `O_DIRECT`.
const ALIGNMENT: usize = 4096;

/// The content of a range of a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Extent<'a> {
    /// The range holds these bytes.
    Data {
        /// Start on the disk, in bytes.
        offset: u64,
        /// The content.
        bytes: &'a [u8],
    },
    /// The range reads as zeroes, whatever the backing files hold.
    Zeroes {
        /// Start on the disk, in bytes.
        offset: u64,
        /// Length in bytes.
        len: u64,
    },
}

impl Extent<'_> {
    pub(super) fn range(&self) -> Range<u64> {
        match *self {
            Self::Data { offset, bytes } => offset..offset + bytes.len() as u64,
            Self::Zeroes { offset, len } => offset..offset + len,
        }
    }
}

/// [`BATCH_BYTES`] of aligned memory.
pub(super) struct Buffer(Vec<u8>);

impl Default for Buffer {
    fn default() -> Self {
        Self(vec![0; BATCH_BYTES + ALIGNMENT])
    }
}

impl Buffer {
    /// Moves the memory out. This buffer is unusable until it is replaced.
    pub(super) fn take(&mut self) -> Self {
        Self(std::mem::take(&mut self.0))
    }

    pub(super) fn bytes(&mut self) -> &mut [u8] {
        let start = self.0.as_ptr().align_offset(ALIGNMENT);
        &mut self.0[start..][..BATCH_BYTES]
    }
}

/// Extents that have been read from a disk.
#[derive(Default)]
pub(super) struct Batch {
    pub(super) buffer: Buffer,
    used: usize,
    /// Ranges of the disk and their positions in the buffer; `None` for zeroes.
    parts: Vec<(Range<u64>, Option<usize>)>,
}

impl Batch {
    pub(super) fn clear(&mut self) {
        self.used = 0;
        self.parts.clear();
    }

    pub(super) fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.used + BLOCK_BYTES as usize > BATCH_BYTES || self.parts.len() >= BATCH_EXTENTS
    }

    /// Adds as much of `range`, which consists of whole blocks, as fits. Returns where it stopped.
    /// Blocks that the top file leaves to its backing files are skipped.
    pub(super) fn read(
        &mut self,
        disk: &mut dyn DiskBackend,
        range: Range<u64>,
    ) -> io::Result<u64> {
        let mut at = range.start;
        while at < range.end && !self.is_full() {
            let room = (BATCH_BYTES - self.used) as u64 / BLOCK_BYTES * BLOCK_BYTES;
            let (allocation, mut blocks) = first_blocks(disk, at..range.end)?;
            match allocation {
                Allocation::Backing => {}
                Allocation::Hole | Allocation::Zero => self.push(blocks.clone(), None),
                Allocation::Data => {
                    blocks.end = blocks.end.min(at + room);
                    self.read_data(disk, blocks.clone())?;
                }
            }
            at = blocks.end;
        }
        Ok(at)
    }

    pub(super) fn read_data(
        &mut self,
        disk: &mut dyn DiskBackend,
        range: Range<u64>,
    ) -> io::Result<()> {
        let len = (range.end - range.start) as usize;
        read(
            disk,
            range.start,
            &mut self.buffer.bytes()[self.used..][..len],
        )?;
        self.add_data(range);
        Ok(())
    }

    /// Adds a range whose content is at the start of the unused part of the buffer.
    pub(super) fn add_data(&mut self, range: Range<u64>) {
        for start in range.clone().step_by(BLOCK_BYTES as usize) {
            let len = BLOCK_BYTES.min(range.end - start);
            let zero = is_zero(&self.buffer.bytes()[self.used..][..len as usize]);
            self.push(start..start + len, (!zero).then_some(self.used));
            self.used += len as usize;
        }
    }

    pub(super) fn push(&mut self, range: Range<u64>, position: Option<usize>) {
        match self.parts.last_mut() {
            Some((last, at)) if last.end == range.start && at.is_some() == position.is_some() => {
                last.end = range.end;
            }
            _ => self.parts.push((range, position)),
        }
    }

    pub(super) fn extents(&mut self) -> Vec<Extent<'_>> {
        let buffer = &*self.buffer.bytes();
        let extents = self.parts.iter().map(|(range, position)| {
            let (offset, len) = (range.start, range.end - range.start);
            position.map_or(Extent::Zeroes { offset, len }, |position| Extent::Data {
                offset,
                bytes: &buffer[position..][..len as usize],
            })
        });
        extents.collect()
    }
}

/// The blocks at the start of `range` that are allocated alike. A mixed block counts as data.
pub(super) fn first_blocks(
    disk: &mut dyn DiskBackend,
    Range { start, end }: Range<u64>,
) -> io::Result<(Allocation, Range<u64>)> {
    let (allocation, len) = disk.allocation(start, end - start)?;
    let end = end.min(start + (len / BLOCK_BYTES).max(1) * BLOCK_BYTES);
    match start + len < end {
        true => Ok((Allocation::Data, start..end)),
        false => Ok((allocation, start..end)),
    }
}

pub(super) fn is_zero(bytes: &[u8]) -> bool {
    static ZEROES: [u8; 4096] = [0; 4096];
    let mut chunks = bytes.chunks(ZEROES.len());
    chunks.all(|chunk| *chunk == ZEROES[..chunk.len()])
}

/// Writes extents in order.
pub(super) fn apply(disk: &mut dyn DiskBackend, extents: &[Extent<'_>]) -> io::Result<()> {
    extents.iter().try_for_each(|extent| match *extent {
        Extent::Data { offset, bytes } => write(disk, offset, bytes),
        Extent::Zeroes { offset, len } => zero(disk, offset, len),
    })
}

/// Makes a range read as zeroes.
pub fn zero(disk: &mut dyn DiskBackend, offset: u64, len: u64) -> io::Result<()> {
    let unmap = true;
    // SAFETY: the request has no buffers.
    match unsafe { request(disk, DiskOp::WriteZeroes { offset, len, unmap }, &[]) } {
        Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => {}
        result => return result.map(drop),
    }
    // NFS 4.1 cannot punch holes. Overwriting only data keeps the existing holes.
    let mut buffer = Buffer::default();
    for start in (offset..offset + len).step_by(BATCH_BYTES) {
        let len = (offset + len - start).min(BATCH_BYTES as u64);
        let bytes = &mut buffer.bytes()[..len as usize];
        read(disk, start, bytes)?;
        if !is_zero(bytes) {
            bytes.fill(0);
            write(disk, start, bytes)?;
        }
    }
    Ok(())
}

/// Reads whole sectors.
pub fn read(disk: &mut dyn DiskBackend, start: u64, bytes: &mut [u8]) -> io::Result<()> {
    let mut done = 0;
    while done < bytes.len() {
        let (offset, rest) = (start + done as u64, &mut bytes[done..]);
        let buffers = [IoVec::new(rest.as_mut_ptr(), rest.len())];
        // SAFETY: `bytes` is borrowed mutably for the whole call.
        match unsafe { request(disk, DiskOp::Read { offset }, &buffers) }? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            count => done += count as usize,
        }
    }
    Ok(())
}

/// Writes whole sectors.
pub fn write(disk: &mut dyn DiskBackend, start: u64, bytes: &[u8]) -> io::Result<()> {
    let mut done = 0;
    while done < bytes.len() {
        let (offset, rest) = (start + done as u64, &bytes[done..]);
        let buffers = [IoVec::new(rest.as_ptr().cast_mut(), rest.len())];
        // SAFETY: `bytes` is borrowed for the whole call, and a write only reads its buffers.
        match unsafe { request(disk, DiskOp::Write { offset }, &buffers) }? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            count => done += count as usize,
        }
    }
    Ok(())
}

/// Discards a range.
pub fn discard(disk: &mut dyn DiskBackend, offset: u64, len: u64) -> io::Result<()> {
    // SAFETY: the request has no buffers.
    unsafe { request(disk, DiskOp::Discard { offset, len }, &[]) }.map(drop)
}

/// Runs one request to completion.
///
/// # Safety
/// The memory that `buffers` names is readable, and for a read writable, during the call.
pub(super) unsafe fn request(
    disk: &mut dyn DiskBackend,
    op: DiskOp,
    buffers: &[IoVec],
) -> io::Result<u32> {
    loop {
        // SAFETY: this function does not return between submission and completion.
        unsafe { disk.submit(0, op, buffers) }?;
        let mut completion = None;
        let result = loop {
            await_completion(disk);
            disk.complete(&mut |_, result| completion = Some(result));
            if let Some(result) = completion.take() {
                break result;
            }
        };
        match result {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}

/// Waits until a completion may be available. Callers retry instead of failing, because the kernel
/// may still use their buffers.
pub(super) fn await_completion(disk: &mut dyn DiskBackend) {
    if disk.commit().and_then(|()| disk.wait()).is_err() {
        std::thread::sleep(Duration::from_millis(1));
    }
}
