//! Copy-before-write: keeps the old content of blocks that the guest changes.
//!
//! The scratch file is sparse. Each segment of a disk gets a place there when it first needs one,
//! and bitmaps say which blocks are stored, so memory does not grow with the guest's writes.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::{preadv, pwritev, retry_on_intr};

use crate::crypt::Key;
use crate::disk::bitmap::{BLOCK_BYTES, DirtyBitmap, whole_blocks};
use crate::disk::extents::{self, BATCH_BYTES, Buffer};
use crate::disk::{Allocation, DiskBackend};

/// The part of a disk that is contiguous in the scratch file.
const SEGMENT_BYTES: u64 = 32 << 20;
/// The most that one allocation query covers, which bounds its search of the bitmaps.
const QUERY_BYTES: u64 = 64 << 30;
/// How long copying may delay one request, such as one that zeroes a whole disk.
const DELAY_MAX: Duration = Duration::from_secs(5);

/// What the disks of one point in time share.
pub(super) struct Session {
    scratch: File,
    scratch_bytes: u64,
    /// Encrypts the scratch file. It exists only in this process.
    key: Option<Key>,
    used_bytes: AtomicU64,
    /// The position of the next segment.
    end: AtomicU64,
    failure: OnceLock<String>,
}

impl Session {
    pub(super) fn new(scratch: File, scratch_bytes: u64, key: Option<Key>) -> Arc<Self> {
        Arc::new(Self {
            scratch,
            scratch_bytes,
            key,
            used_bytes: AtomicU64::new(0),
            end: AtomicU64::new(0),
            failure: OnceLock::new(),
        })
    }

    pub(super) fn check(&self) -> io::Result<()> {
        match self.failure.get() {
            Some(cause) => Err(io::Error::other(cause.clone())),
            None => Ok(()),
        }
    }

    /// Returns the space of stored blocks. If the file system cannot, they still count as used.
    fn free(&self, position: u64, len: u64) {
        let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        if fallocate(&self.scratch, punch, position, len).is_ok() {
            self.used_bytes.fetch_sub(len, Ordering::Relaxed);
        }
    }

    fn store(&self, position: u64, bytes: &[u8]) -> io::Result<()> {
        let len = bytes.len() as u64;
        if self.used_bytes.fetch_add(len, Ordering::Relaxed) + len > self.scratch_bytes {
            return Err(io::Error::other(format!(
                "the scratch file is full ({} MiB); free space on the host's data partition",
                self.scratch_bytes >> 20
            )));
        }
        let mut bytes = Cow::Borrowed(bytes);
        if let Some(key) = &self.key {
            key.encrypt(position, bytes.to_mut())?;
        }
        // Workers may call `pwritev` and `preadv`, but not `pwrite` and `pread`.
        let mut done = 0;
        while done < bytes.len() {
            let (rest, at) = ([IoSlice::new(&bytes[done..])], position + done as u64);
            match retry_on_intr(|| pwritev(&self.scratch, &rest, at)).map_err(scratch_error)? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                count => done += count,
            }
        }
        Ok(())
    }

    fn load(&self, position: u64, bytes: &mut [u8]) -> io::Result<()> {
        let mut done = 0;
        while done < bytes.len() {
            let (mut rest, at) = (
                [IoSliceMut::new(&mut bytes[done..])],
                position + done as u64,
            );
            match retry_on_intr(|| preadv(&self.scratch, &mut rest, at)).map_err(scratch_error)? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                count => done += count,
            }
        }
        if let Some(key) = &self.key {
            key.decrypt(position, bytes)?;
        }
        Ok(())
    }
}

fn scratch_error(errno: rustix::io::Errno) -> io::Error {
    io::Error::other(format!("the scratch file failed: {errno}"))
}

/// Where the old content of a range is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Place {
    Disk,
    Zeroes,
    Scratch(u64),
}

/// One disk's part of a point in time. Methods with a backend need it to be idle.
pub(in crate::disk) struct Preserved {
    session: Arc<Session>,
    /// The disk's size at the point in time.
    size: u64,
    /// The blocks that the guest may change: they are stored, were zero, or are released.
    settled: DirtyBitmap,
    /// The blocks that are in the scratch file.
    stored: DirtyBitmap,
    /// The blocks that the reader no longer needs.
    released: DirtyBitmap,
    /// The positions in the scratch file, by segment number.
    segments: BTreeMap<u64, u64>,
}

impl Preserved {
    pub(super) fn new(session: Arc<Session>, size: u64) -> Self {
        Self {
            session,
            size,
            settled: DirtyBitmap::new(size),
            stored: DirtyBitmap::new(size),
            released: DirtyBitmap::new(size),
            segments: BTreeMap::new(),
        }
    }

    pub(super) fn belongs_to(&self, session: &Arc<Session>) -> bool {
        Arc::ptr_eq(&self.session, session)
    }

    /// Fails the point in time on all its disks.
    pub(in crate::disk) fn fail(self, cause: &str) {
        self.session.failure.get_or_init(|| cause.to_owned());
    }

    /// Stops preserving the whole blocks within `range`, and frees their scratch space.
    pub(super) fn release(&mut self, range: Range<u64>) {
        let size = self.size;
        let start = range.start.min(size).next_multiple_of(BLOCK_BYTES);
        let end = match range.end {
            end if end >= size => size,
            end => end / BLOCK_BYTES * BLOCK_BYTES,
        };
        let mut at = self.stored.clean_end(start..end);
        while at < end
            && let (next, Place::Scratch(position)) = self.locate(at..end)
        {
            self.session.free(position, next - at);
            self.stored.clear(at..next);
            at = self.stored.clean_end(next..end);
        }
        self.settled.mark(start..end);
        self.released.mark(start..end);
    }

    /// Fails if the reader has released a part of `range`.
    fn check_kept(&self, range: Range<u64>) -> io::Result<()> {
        if self.released.clean_end(range.clone()) < range.end {
            let message = "the reader asked for blocks that it has released";
            return Err(io::Error::other(message));
        }
        Ok(())
    }

    /// Whether a change to `range` would destroy content that the reader may still need.
    pub(in crate::disk) fn needs(&self, range: Range<u64>) -> bool {
        self.next_needed(range).is_some()
    }

    /// The first run of blocks that must be kept before `range` may change.
    pub(super) fn next_needed(&self, range: Range<u64>) -> Option<Range<u64>> {
        let run = self.next_on_disk(whole_blocks(range, self.size));
        run.filter(|_| self.session.failure.get().is_none())
    }

    /// Keeps the old content of needed blocks, which begin at `offset`.
    pub(super) fn keep(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let end = offset + bytes.len() as u64;
        let mut at = if extents::is_zero(bytes) { end } else { offset };
        while at < end {
            let next = end.min(segment_end(at));
            let append = || self.session.end.fetch_add(SEGMENT_BYTES, Ordering::Relaxed);
            let segment = self
                .segments
                .entry(at / SEGMENT_BYTES)
                .or_insert_with(append);
            let piece = &bytes[(at - offset) as usize..(next - offset) as usize];
            self.session.store(*segment + at % SEGMENT_BYTES, piece)?;
            self.stored.mark(at..next);
            at = next;
        }
        self.settled.mark(offset..end);
        Ok(())
    }

    /// Copies the blocks of `range` that are only on the disk.
    pub(in crate::disk) fn preserve(
        &mut self,
        disk: &mut dyn DiskBackend,
        range: Range<u64>,
    ) -> io::Result<()> {
        let (mut range, started) = (whole_blocks(range, self.size), Instant::now());
        let mut buffer = Buffer::default();
        while let Some(run) = self.next_on_disk(range.clone()) {
            if started.elapsed() > DELAY_MAX {
                let message = "preserving the old data of a large write took too long";
                return Err(io::Error::other(message));
            }
            if let Some(end) = zeroes_end(disk, run.clone())? {
                self.settled.mark(run.start..end);
                range.start = end;
                continue;
            }
            range.start = run.end.min(run.start + BATCH_BYTES as u64);
            let bytes = &mut buffer.bytes()[..(range.start - run.start) as usize];
            extents::read(disk, run.start, bytes)?;
            self.keep(run.start, bytes)?;
        }
        Ok(())
    }

    /// The place of the first byte of `range`, and how far within the range it applies.
    fn locate(&self, range: Range<u64>) -> (u64, Place) {
        let start = range.start;
        if let Some(end) = self
            .stored
            .run_end(start..range.end.min(segment_end(start)))
        {
            let segment = self.segments[&(start / SEGMENT_BYTES)];
            return (end, Place::Scratch(segment + start % SEGMENT_BYTES));
        }
        match self.settled.run_end(range.clone()) {
            Some(end) => (self.stored.clean_end(start..end), Place::Zeroes),
            None => (self.settled.clean_end(range), Place::Disk),
        }
    }

    fn next_on_disk(&self, range: Range<u64>) -> Option<Range<u64>> {
        let start = self.settled.run_end(range.clone()).unwrap_or(range.start);
        (start < range.end).then(|| start..self.settled.clean_end(start..range.end))
    }

    /// The blocks that are in the scratch file.
    pub(super) fn copied(&self) -> io::Result<DirtyBitmap> {
        self.check_kept(0..self.size)?;
        Ok(self.stored.clone())
    }

    /// Reads whole sectors as they were at the point in time.
    pub(super) fn read(
        &self,
        disk: &mut dyn DiskBackend,
        offset: u64,
        bytes: &mut [u8],
    ) -> io::Result<()> {
        let (mut at, limit) = (offset, offset + bytes.len() as u64);
        self.check_kept(at..limit)?;
        while at < limit {
            let (end, place) = self.locate(at..limit);
            let piece = &mut bytes[(at - offset) as usize..(end - offset) as usize];
            match place {
                Place::Disk => extents::read(disk, at, piece)?,
                Place::Zeroes => piece.fill(0),
                Place::Scratch(position) => self.session.load(position, piece)?,
            }
            at = end;
        }
        Ok(())
    }

    /// Whether the block at `offset` may have held data, and where the blocks like it end.
    pub(super) fn allocation(
        &self,
        disk: &mut dyn DiskBackend,
        offset: u64,
    ) -> io::Result<(bool, u64)> {
        let (end, place) = self.locate(offset..self.size.min(offset + QUERY_BYTES));
        self.check_kept(offset..end)?;
        if place != Place::Disk {
            return Ok((place != Place::Zeroes, end));
        }
        if let Some(end) = zeroes_end(disk, offset..end)? {
            return Ok((false, end));
        }
        let (_, len) = disk.chain_allocation(offset, end - offset)?;
        Ok((true, end.min((offset + len).next_multiple_of(BLOCK_BYTES))))
    }
}

fn segment_end(offset: u64) -> u64 {
    (offset + 1).next_multiple_of(SEGMENT_BYTES)
}

/// The end of the blocks at the start of `run` that are known to read as zeroes, if there are any.
fn zeroes_end(disk: &mut dyn DiskBackend, run: Range<u64>) -> io::Result<Option<u64>> {
    let (allocation, len) = disk.chain_allocation(run.start, run.end - run.start)?;
    let end = match run.start + len {
        end if end >= run.end => run.end,
        end => end / BLOCK_BYTES * BLOCK_BYTES,
    };
    let is_zero = matches!(allocation, Allocation::Hole | Allocation::Zero);
    Ok((is_zero && end > run.start).then_some(end))
}
