//! Copy-before-write: keeps the old content of blocks that the guest changes.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use rustix::io::{preadv, pwritev, retry_on_intr};

use crate::crypt::Key;
use crate::disk::bitmap::{BLOCK_BYTES, DirtyBitmap, whole_blocks};
use crate::disk::extents::{self, BATCH_BYTES, Buffer};
use crate::disk::handle::locked;
use crate::disk::{Allocation, DiskBackend};

/// The most separate extents of a point in time. Their index takes about 25 MiB.
pub(in crate::disk) const EXTENTS_MAX: usize = 1 << 19;
/// How long copying may delay one request, such as one that zeroes a whole disk.
const DELAY_MAX: Duration = Duration::from_secs(5);

/// What the disks of one point in time share.
pub(super) struct Session {
    scratch: File,
    scratch_bytes: u64,
    /// Encrypts the scratch file. It exists only in this process.
    key: Option<Key>,
    used_bytes: AtomicU64,
    /// Parts of the scratch file whose content the reader has released.
    free: Mutex<Vec<Range<u64>>>,
    extents: AtomicUsize,
    failure: OnceLock<String>,
}

impl Session {
    pub(super) fn new(scratch: File, scratch_bytes: u64, key: Option<Key>) -> Arc<Self> {
        Arc::new(Self {
            scratch,
            scratch_bytes,
            key,
            used_bytes: AtomicU64::new(0),
            free: Mutex::default(),
            extents: AtomicUsize::new(0),
            failure: OnceLock::new(),
        })
    }

    pub(super) fn check(&self) -> io::Result<()> {
        match self.failure.get() {
            Some(cause) => Err(io::Error::other(cause.clone())),
            None => Ok(()),
        }
    }

    /// Stores `bytes`, unless they are all zero.
    fn place_for(&self, bytes: &[u8]) -> io::Result<Place> {
        match extents::is_zero(bytes) {
            true => Ok(Place::Zeroes),
            false => self.store(bytes).map(Place::Scratch),
        }
    }

    /// Takes `len` bytes from the part of the scratch file that was freed last, if they fit.
    fn reuse(&self, len: u64) -> Option<u64> {
        let mut free = locked(&self.free);
        let last = free.last_mut().filter(|it| it.end - it.start >= len)?;
        let position = last.start;
        last.start += len;
        if last.end - last.start < BLOCK_BYTES {
            free.pop();
        }
        Some(position)
    }

    /// Accounts for an extent of `len` bytes that has been removed.
    fn forget(&self, place: Place, len: u64) {
        self.extents.fetch_sub(1, Ordering::Relaxed);
        let mut free = locked(&self.free);
        if let Place::Scratch(position) = place
            && len >= BLOCK_BYTES
            && free.len() < EXTENTS_MAX
        {
            free.push(position..position + len);
        }
    }

    /// Writes to the scratch file and returns the position.
    fn store(&self, bytes: &[u8]) -> io::Result<u64> {
        let len = bytes.len() as u64;
        let append = || self.used_bytes.fetch_add(len, Ordering::Relaxed);
        let position = self.reuse(len).unwrap_or_else(append);
        if position + len > self.scratch_bytes {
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
        Ok(position)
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

impl Place {
    fn advanced(self, bytes: u64) -> Self {
        match self {
            Self::Scratch(position) => Self::Scratch(position + bytes),
            other => other,
        }
    }
}

/// One disk's part of a point in time. Methods with a backend need it to be idle.
pub(in crate::disk) struct Preserved {
    session: Arc<Session>,
    /// The disk's size at the point in time.
    size: u64,
    /// Ranges of whole blocks by their start, each with its end.
    extents: BTreeMap<u64, (u64, Place)>,
    /// The blocks that the reader no longer needs.
    released: Option<DirtyBitmap>,
    buffer: Buffer,
}

impl Preserved {
    pub(super) fn new(session: Arc<Session>, size: u64) -> Self {
        Self {
            session,
            size,
            extents: BTreeMap::new(),
            released: None,
            buffer: Buffer::default(),
        }
    }

    pub(super) fn belongs_to(&self, session: &Arc<Session>) -> bool {
        Arc::ptr_eq(&self.session, session)
    }

    /// Fails the point in time on all its disks.
    pub(in crate::disk) fn fail(self, cause: &str) {
        self.session.failure.get_or_init(|| cause.to_owned());
    }

    /// Stops preserving the whole blocks within `range`, and drops the extents that consist of
    /// released blocks.
    pub(super) fn release(&mut self, range: Range<u64>) {
        let size = self.size;
        let start = range.start.min(size).next_multiple_of(BLOCK_BYTES);
        let end = match range.end {
            end if end >= size => size,
            end => end / BLOCK_BYTES * BLOCK_BYTES,
        };
        if start >= end {
            return;
        }
        let released = self.released.get_or_insert_with(|| DirtyBitmap::new(size));
        released.mark(start..end);
        let covers = |range: Range<u64>| released.run_end(range.clone()) == Some(range.end);
        let before = self.extents.range(..end).rev();
        let overlapping = before.take_while(|(_, (last, _))| *last > start);
        // Testing the last byte first keeps a long extent from being scanned at every call.
        let obsolete = overlapping.filter_map(|(&first, &(last, place))| {
            (covers(last - 1..last) && covers(first..last)).then_some((first, last, place))
        });
        for (first, last, place) in Vec::from_iter(obsolete) {
            self.extents.remove(&first);
            self.session.forget(place, last - first);
        }
    }

    /// Fails if the reader has released a part of `range`.
    fn check_kept(&self, range: Range<u64>) -> io::Result<()> {
        match &self.released {
            Some(released) if released.clean_end(range.clone()) < range.end => Err(
                io::Error::other("the reader asked for blocks that it has released"),
            ),
            _ => Ok(()),
        }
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
        let place = self.session.place_for(bytes)?;
        self.insert(offset..offset + bytes.len() as u64, place)
    }

    /// Copies the blocks of `range` that are only on the disk.
    pub(in crate::disk) fn preserve(
        &mut self,
        disk: &mut dyn DiskBackend,
        range: Range<u64>,
    ) -> io::Result<()> {
        let (mut range, started) = (whole_blocks(range, self.size), Instant::now());
        while let Some(run) = self.next_on_disk(range.clone()) {
            if started.elapsed() > DELAY_MAX {
                let message = "preserving the old data of a large write took too long";
                return Err(io::Error::other(message));
            }
            let (end, place) = match zeroes_end(disk, run.clone())? {
                Some(end) => (end, Place::Zeroes),
                None => self.copy(disk, run.clone())?,
            };
            self.insert(run.start..end, place)?;
            range.start = end;
        }
        Ok(())
    }

    fn copy(&mut self, disk: &mut dyn DiskBackend, run: Range<u64>) -> io::Result<(u64, Place)> {
        let len = (run.end - run.start).min(BATCH_BYTES as u64);
        let bytes = &mut self.buffer.bytes()[..len as usize];
        extents::read(disk, run.start, bytes)?;
        Ok((run.start + len, self.session.place_for(bytes)?))
    }

    fn insert(&mut self, range: Range<u64>, place: Place) -> io::Result<()> {
        if let Some((start, (end, before))) = self.extents.range_mut(..range.start).next_back()
            && *end == range.start
            && before.advanced(*end - start) == place
        {
            *end = range.end;
            return Ok(());
        }
        if self.session.extents.fetch_add(1, Ordering::Relaxed) >= EXTENTS_MAX {
            let message = format!("the guest changed more than {EXTENTS_MAX} separate extents");
            return Err(io::Error::other(message));
        }
        self.extents.insert(range.start, (range.end, place));
        Ok(())
    }

    /// The place of the first byte of `range`, and how far within the range it applies.
    fn locate(&self, range: Range<u64>) -> (u64, Place) {
        match self.extents.range(..=range.start).next_back() {
            Some((start, (end, place))) if *end > range.start => {
                (range.end.min(*end), place.advanced(range.start - start))
            }
            _ => {
                let next = self.extents.range(range.clone()).next();
                (next.map_or(range.end, |(start, _)| *start), Place::Disk)
            }
        }
    }

    fn next_on_disk(&self, mut range: Range<u64>) -> Option<Range<u64>> {
        while !range.is_empty() {
            range.start = match (self.locate(range.clone()), &self.released) {
                ((end, Place::Disk), None) => return Some(range.start..end),
                ((end, Place::Disk), Some(released)) => match released.run_end(range.start..end) {
                    Some(skipped) => skipped,
                    None => return Some(range.start..released.clean_end(range.start..end)),
                },
                ((end, _), _) => end,
            };
        }
        None
    }

    /// The ranges that are in the scratch file, in order.
    pub(super) fn copied(&self) -> io::Result<Vec<Range<u64>>> {
        self.check_kept(0..self.size)?;
        let extents = self.extents.iter();
        let copied = extents.filter(|(_, (_, place))| *place != Place::Zeroes);
        Ok(copied.map(|(start, (end, _))| *start..*end).collect())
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
        self.check_kept(offset..self.size)?;
        let (end, place) = self.locate(offset..self.size);
        if place != Place::Disk {
            return Ok((place != Place::Zeroes, end));
        }
        if let Some(end) = zeroes_end(disk, offset..end)? {
            return Ok((false, end));
        }
        let (_, len) = disk.allocation(offset, end - offset)?;
        Ok((true, end.min((offset + len).next_multiple_of(BLOCK_BYTES))))
    }
}

/// The end of the blocks at the start of `run` that are known to read as zeroes, if there are any.
fn zeroes_end(disk: &mut dyn DiskBackend, run: Range<u64>) -> io::Result<Option<u64>> {
    let (allocation, len) = disk.allocation(run.start, run.end - run.start)?;
    let end = match run.start + len {
        end if end >= run.end => run.end,
        end => end / BLOCK_BYTES * BLOCK_BYTES,
    };
    let is_zero = matches!(allocation, Allocation::Hole | Allocation::Zero);
    Ok((is_zero && end > run.start).then_some(end))
}
