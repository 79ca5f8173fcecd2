//! The file or block device that holds an image or a raw backing file.

#![allow(unsafe_code)] // UNSAFETY: reads and writes on the addresses in `Pieces`.

use std::io;
use std::os::fd::RawFd;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use rustix::fs::{
    Advice, FallocateFlags, OFlags, SeekFrom, fadvise, fallocate, fcntl_getfl, fcntl_setfl, seek,
};

use super::buffers::Aligned;
use super::layer::Context;
use super::pieces::Pieces;
use super::queue::FileOp;
use super::range_lock::{Mode, RangeLock};
use crate::disk::direct::{Alignment, CachedError};
use crate::disk::lanes::Location;
use crate::disk::raw::RawFile;
use crate::disk::watermarks::Gauge;
use crate::disk::{Access, Allocation, IoVec, flushed, is_rejected};
use crate::report;

/// The unit of all writes. A power cut does not tear it.
pub(super) const SECTOR: u64 = 512;
/// The most buffers of one call (`IOV_MAX`).
const BUFFERS_MAX: usize = 1024;
/// The most zeroes of one write.
pub(super) const ZEROES_MAX: u64 = 1 << 20;

/// A file, or its simulation.
pub(super) trait Volume: Send + Sync {
    /// Identifies the file to the context's driver.
    fn fd(&self) -> RawFd;

    /// Makes a blocking call.
    ///
    /// # Safety
    /// The memory that `buffers` names is readable, and for a read writable.
    unsafe fn perform(&self, op: FileOp, buffers: &[IoVec]) -> io::Result<u32>;

    /// The present length in bytes.
    fn measure(&self) -> io::Result<u64>;

    /// How many of `len` bytes at `offset` are known to be a hole.
    fn hole(&self, _offset: u64, _len: u64) -> u64 {
        0
    }

    fn raw_file(&self) -> Option<&RawFile> {
        None
    }

    fn enable_direct(&self) -> io::Result<()> {
        Ok(())
    }
}

impl Volume for RawFile {
    fn fd(&self) -> RawFd {
        RawFile::fd(self)
    }

    unsafe fn perform(&self, op: FileOp, buffers: &[IoVec]) -> io::Result<u32> {
        let (fd, list, count) = (self.fd(), IoVec::as_raw(buffers), buffers.len() as i32);
        let (flags, offset, len) = match op {
            FileOp::Read { offset } | FileOp::Write { offset } => {
                let at = i64::try_from(offset).map_err(|_| io::ErrorKind::InvalidInput)?;
                let moved = match op {
                    // SAFETY: the caller guarantees the memory.
                    FileOp::Read { .. } => unsafe { libc::preadv(fd, list, count, at) },
                    // SAFETY: as above.
                    _ => unsafe { libc::pwritev(fd, list, count, at) },
                };
                return u32::try_from(moved).map_err(|_| io::Error::last_os_error());
            }
            FileOp::Sync => return self.file().sync_data().map(|()| 0),
            FileOp::Punch { offset, len } => {
                let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                (flags, offset, len)
            }
            FileOp::Preallocate { offset, len } => (FallocateFlags::empty(), offset, len),
        };
        fallocate(self.file(), flags, offset, len)?;
        Ok(0)
    }

    fn measure(&self) -> io::Result<u64> {
        Ok(seek(self.file(), SeekFrom::End(0))?)
    }

    fn raw_file(&self) -> Option<&RawFile> {
        Some(self)
    }

    fn hole(&self, offset: u64, len: u64) -> u64 {
        match self.allocation(offset, len) {
            Ok((Allocation::Hole, len)) => len,
            _ => 0,
        }
    }

    fn enable_direct(&self) -> io::Result<()> {
        let flags = fcntl_getfl(self.file())?;
        fcntl_setfl(self.file(), flags | OFlags::DIRECT)?;
        if flags & OFlags::ACCMODE == OFlags::RDWR {
            // Opening has cached the header. While any page is cached, Linux completes each direct
            // write in a work queue, which is slower. This is only advice, so it may fail.
            let _ = fadvise(self.file(), 0, None, Advice::DontNeed);
        }
        Ok(())
    }
}

/// How a file is written, so that a retry never hides lost data: see [`RawFile::defers_errors`].
#[derive(Debug)]
enum Writes {
    /// Directly, or through the page cache of local storage, which reports lost data at the next
    /// sync.
    Plain,
    /// Through the page cache of an NFS client, waiting for the server after each write.
    Confirmed,
    /// Through the page cache of an NFS client, for jobs that fail as a whole. An error may concern
    /// any earlier write, so it is kept and fails all later writes and syncs.
    Deferred(OnceLock<i32>),
}

/// Whether a volume grows when it is written to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// It does, and the gap before a write reads as zeroes.
    File,
    /// Only somebody else can make it longer. Unwritten space holds anything.
    Device,
}

/// A volume with what is known about its length.
pub(super) struct Storage {
    pub(super) context: Arc<Context>,
    volume: Box<dyn Volume>,
    kind: Kind,
    /// What calls must be like; other memory goes through a bounce buffer.
    alignment: Alignment,
    writes: Writes,
    /// Direct I/O begins with [`Self::activate`].
    awaits_direct: bool,
    /// See [`RawFile::is_direct_device`].
    is_direct_device: AtomicBool,
    may_measure: bool,
    /// The length of a device, or the end of what a file is known to hold.
    end: AtomicU64,
    /// A file has never been written from here on. A failed write can leave data beyond `end`.
    untouched_from: AtomicU64,
    /// How far preallocation has been tried; `u64::MAX` where it is not used.
    preallocated: AtomicU64,
    preallocating: RangeLock,
    /// By sector, on a device whose sectors are larger than [`SECTOR`]. Exclusive for a write that
    /// has to read the rest of a sector first.
    writing: RangeLock,
    /// Publishes the watermark of a device that a guest's disk writes to.
    pub(super) gauge: Option<Arc<Gauge>>,
}

impl Storage {
    pub(super) fn new(
        volume: Box<dyn Volume>,
        kind: Kind,
        len: u64,
        context: &Arc<Context>,
    ) -> Self {
        let preallocates = kind == Kind::File && context.queue.is_some();
        Self {
            context: Arc::clone(context),
            volume,
            kind,
            alignment: Alignment::ANY,
            writes: Writes::Plain,
            awaits_direct: false,
            is_direct_device: AtomicBool::new(kind == Kind::Device && context.queue.is_some()),
            may_measure: true,
            end: AtomicU64::new(len),
            untouched_from: AtomicU64::new(len),
            preallocated: AtomicU64::new(if preallocates { len } else { u64::MAX }),
            preallocating: RangeLock::default(),
            writing: RangeLock::default(),
            gauge: None,
        }
    }

    fn of_file(file: RawFile, context: &Arc<Context>) -> Self {
        let kind = if file.is_fixed() {
            Kind::Device
        } else {
            Kind::File
        };
        let len = file.size();
        Self::new(Box::new(file), kind, len, context)
    }

    /// A layer of a guest's disk. A write that fails for lack of space can be retried.
    ///
    /// Direct I/O needs the queue: unlike a blocking call, a request in an io_uring keeps the file
    /// locked until the server has answered, even if the process is killed.
    pub(super) fn for_disk(mut file: RawFile, access: Access, context: &Arc<Context>) -> Self {
        let sector = file.blocks().logical;
        let awaits_direct = (file.grows() && !file.is_on_nfs()) || u64::from(sector) > SECTOR;
        let direct = context.queue.as_ref().and_then(|_| {
            let alignment = Alignment::for_sectors(&file, sector).and_then(|alignment| {
                if !awaits_direct {
                    file.set_direct(true)?;
                }
                Ok(alignment)
            });
            alignment.inspect_err(report_fallback).ok()
        });
        if direct.is_none() {
            // Clearing the flag of an open file cannot fail.
            let _ = file.set_direct(false);
        }
        let (confirms, is_on_nfs) = (file.defers_errors(), file.is_on_nfs());
        let is_extensible = file.is_fixed() && access == Access::ReadWrite;
        // Examining an open descriptor does not fail.
        let identity = is_extensible.then(|| file.identity().ok()).flatten();
        let is_direct_device = file.is_direct_device().into();
        let mut storage = Self::of_file(file, context);
        storage.is_direct_device = is_direct_device;
        storage.gauge = identity.map(|(_, device)| Gauge::register(device));
        storage.alignment = direct.unwrap_or(Alignment::ANY);
        storage.awaits_direct = direct.is_some() && awaits_direct;
        if confirms && access == Access::ReadWrite {
            storage.writes = Writes::Confirmed;
        }
        if is_on_nfs {
            // Some servers preallocate by writing zeroes, and extending a file costs none of them.
            storage.preallocated = AtomicU64::new(u64::MAX);
        }
        storage
    }

    /// A file that a job only reads, with blocking calls. A running disk may share the open file,
    /// so direct I/O is left as it is.
    pub(super) fn for_reading(file: RawFile) -> Self {
        let alignment = Alignment::of_sectors(file.blocks().logical);
        let mut storage = Self::of_file(file, &Context::new(None));
        storage.alignment = alignment;
        storage
    }

    /// A file without direct I/O that a job writes with blocking calls. The job does not retry.
    pub(super) fn for_writing(file: RawFile) -> Self {
        let defers_errors = file.defers_errors();
        let mut storage = Self::of_file(file, &Context::new(None));
        storage.may_measure = false;
        if defers_errors {
            storage.writes = Writes::Deferred(OnceLock::new());
        }
        storage
    }

    /// A device without direct I/O that a job writes with blocking calls, and that is extended
    /// meanwhile.
    pub(super) fn for_filling(file: RawFile) -> Self {
        let len = file.size();
        Self::new(Box::new(file), Kind::Device, len, &Context::new(None))
    }

    /// Publishes that the image has used the volume up to `end`.
    pub(super) fn note_used(&self, end: u64) {
        if let Some(gauge) = &self.gauge {
            gauge.raise(end);
        }
    }

    /// Switches a local file, or a device with large sectors, to direct I/O. That waits for the
    /// first request, because during a live upgrade the previous process shares the open file. That
    /// process resumes if the upgrade fails, and older releases do not align these calls.
    pub(super) fn activate(&self) {
        if !self.awaits_direct {
            return;
        }
        match self.volume.enable_direct() {
            Ok(()) => self
                .is_direct_device
                .store(self.kind == Kind::Device, Ordering::Relaxed),
            Err(error) => report_fallback(&error.into()),
        }
    }

    #[cfg(test)]
    pub(super) fn confirms_writes(&self) -> bool {
        matches!(self.writes, Writes::Confirmed)
    }

    /// The size of the storage's own sectors.
    fn sector(&self) -> u64 {
        self.alignment.block().max(SECTOR)
    }

    pub(super) fn kind(&self) -> Kind {
        self.kind
    }

    pub(super) fn end(&self) -> u64 {
        self.end.load(Ordering::Relaxed)
    }

    pub(super) fn raw_file(&self) -> Option<&RawFile> {
        self.volume.raw_file()
    }

    /// See [`Volume::hole`].
    pub(super) fn hole(&self, offset: u64, len: u64) -> u64 {
        self.volume.hole(offset, len)
    }

    /// The present length of a device, which may have grown. The sandbox of a job does not allow
    /// looking again.
    pub(super) fn measure(&self) -> u64 {
        if self.may_measure
            && let Ok(now) = self.volume.measure()
        {
            self.end.fetch_max(now, Ordering::Relaxed);
        }
        self.end()
    }

    /// Whether the volume can hold `len` bytes.
    pub(super) fn can_hold(&self, len: u64) -> bool {
        self.kind == Kind::File || len <= self.end() || len <= self.measure()
    }

    /// Notes that a range will be written. Returns whether it reads as zeroes until then.
    pub(super) fn claim(&self, offset: u64, len: u64) -> bool {
        let untouched_from = self
            .untouched_from
            .fetch_max(offset + len, Ordering::Relaxed);
        self.kind == Kind::File && offset >= untouched_from
    }

    /// Makes a file longer than `end` by `ahead`, unless it reaches `end`. File systems run direct
    /// writes that extend a file one at a time. An error is left for the write to find.
    pub(super) async fn preallocate(&self, end: u64, ahead: u64) {
        if ahead == 0 || end <= self.preallocated.load(Ordering::Relaxed) {
            return;
        }
        let _lock = self.preallocating.lock_one(0).await;
        let offset = self.preallocated.load(Ordering::Relaxed).max(self.end());
        if end > offset {
            let len = end + ahead - offset;
            let op = FileOp::Preallocate { offset, len };
            if self.call(op, &Pieces::of(&mut [])).await.is_ok() {
                self.end.fetch_max(offset + len, Ordering::Relaxed);
            }
            self.preallocated.store(offset + len, Ordering::Relaxed);
        }
    }

    /// The location of the `len` bytes of `buffers`, if one plain call can transfer them.
    pub(super) fn locate(&self, offset: u64, len: u64, buffers: &[IoVec]) -> Option<Location> {
        let is_plain = self.context.queue.is_some()
            && matches!(self.writes, Writes::Plain)
            && offset + len <= self.end()
            && buffers.len() <= BUFFERS_MAX
            && self.alignment.suits_at(offset, buffers);
        let file = self.volume.fd();
        is_plain.then_some(Location { file, offset })
    }

    /// Fills `into`. What lies beyond the end reads as zeroes.
    pub(super) async fn read(&self, mut offset: u64, mut into: Pieces<'_>) -> io::Result<()> {
        while !into.is_empty() && offset < self.end() {
            let moved = match self.alignment.suits_at(offset, into.list()) {
                true => self.call(FileOp::Read { offset }, &into).await?,
                false => Box::pin(self.read_bounced(offset, &into)).await?,
            };
            if moved == 0 {
                break;
            }
            into.skip(moved);
            offset += moved;
        }
        into.zero();
        Ok(())
    }

    /// Reads the sectors around the start of `into`, and returns how much of it they have filled.
    async fn read_bounced(&self, offset: u64, into: &Pieces<'_>) -> io::Result<u64> {
        let mut buffer = self.context.bounces.take().await;
        let bytes = buffer.bytes();
        let skipped = offset % self.sector();
        let len = (skipped + into.len()).next_multiple_of(self.sector()) as usize;
        let len = len.min(bytes.len());
        let offset = offset - skipped;
        let sectors = Pieces::of(&mut bytes[..len]);
        let end = self.call(FileOp::Read { offset }, &sectors).await?;
        into.copy_from(&bytes[skipped.min(end) as usize..end as usize]);
        Ok(end.saturating_sub(skipped).min(into.len()))
    }

    /// Reads whole sectors into new memory.
    pub(super) async fn read_new(&self, offset: u64, len: u64) -> io::Result<Aligned> {
        let mut buffer = Aligned::zeroed(len.next_multiple_of(SECTOR));
        self.read(offset, Pieces::of(buffer.bytes())).await?;
        Ok(buffer)
    }

    /// Writes all of `data`, which is aligned to [`SECTOR`] if the I/O is direct.
    pub(super) async fn write(&self, offset: u64, data: Pieces<'_>) -> io::Result<()> {
        match self.sector() {
            SECTOR => self.write_whole(offset, data).await,
            _ => Box::pin(self.write_to_large_sectors(offset, data)).await,
        }
    }

    async fn write_to_large_sectors(
        &self,
        mut offset: u64,
        mut data: Pieces<'_>,
    ) -> io::Result<()> {
        let sector = self.sector();
        while !data.is_empty() {
            let (first, skipped, whole) = (offset / sector, offset % sector, data.len() / sector);
            if skipped == 0 && whole > 0 {
                let _lock = self.writing.lock(first..first + whole, Mode::Shared).await;
                self.write_whole(offset, data.take(whole * sector)).await?;
                offset += whole * sector;
            } else {
                let _lock = self.writing.lock_one(first).await;
                let part = data.take(sector - skipped);
                let mut merged = self.read_new(first * sector, sector).await?;
                part.copy_to(&mut merged.bytes()[skipped as usize..]);
                self.write_whole(first * sector, Pieces::of(merged.bytes()))
                    .await?;
                offset += part.len();
            }
        }
        Ok(())
    }

    /// Writes whole sectors of the storage.
    async fn write_whole(&self, mut offset: u64, mut data: Pieces<'_>) -> io::Result<()> {
        while !data.is_empty() {
            let moved = match self.alignment.suits_at(offset, data.list()) {
                true => self.call(FileOp::Write { offset }, &data).await?,
                false => Box::pin(self.write_bounced(offset, &data)).await?,
            };
            if moved == 0 {
                return Err(io::ErrorKind::StorageFull.into());
            }
            data.skip(moved);
            offset += moved;
            self.end.fetch_max(offset, Ordering::Relaxed);
        }
        Ok(())
    }

    async fn write_bounced(&self, offset: u64, data: &Pieces<'_>) -> io::Result<u64> {
        let mut buffer = self.context.bounces.take().await;
        let bytes = buffer.bytes();
        let len = bytes.len().min(data.len() as usize);
        data.copy_to(&mut bytes[..len]);
        let copy = Pieces::of(&mut bytes[..len]);
        self.call(FileOp::Write { offset }, &copy).await
    }

    pub(super) async fn write_zeroes(&self, mut offset: u64, len: u64) -> io::Result<()> {
        let end = offset + len;
        while offset < end {
            let len = ZEROES_MAX.min(end - offset);
            // SAFETY: the zeroes are the source of a write.
            self.write(offset, unsafe { Pieces::zeroes(len) }).await?;
            offset += len;
        }
        Ok(())
    }

    /// Makes every write durable that completed before the call.
    pub(super) async fn sync(&self) -> io::Result<()> {
        match self.call(FileOp::Sync, &Pieces::of(&mut [])).await {
            Err(error) if self.has_lost_nothing(&error) => Err(error),
            result => flushed(result.map(drop)),
        }
    }

    /// Whether all completed writes are intact after a call has failed with `error`.
    pub(super) fn has_lost_nothing(&self, error: &io::Error) -> bool {
        is_rejected(error) && self.is_direct_device.load(Ordering::Relaxed)
    }

    /// Frees the space of a range, which reads as zeroes if this succeeds.
    pub(super) async fn punch(&self, offset: u64, len: u64) -> io::Result<()> {
        let op = FileOp::Punch { offset, len };
        self.call(op, &Pieces::of(&mut [])).await.map(drop)
    }

    /// One call, which may move fewer bytes than there are.
    async fn call(&self, op: FileOp, pieces: &Pieces<'_>) -> io::Result<u64> {
        let buffers = &pieces.list()[..pieces.list().len().min(BUFFERS_MAX)];
        loop {
            let result = match (&self.context.queue, &self.writes) {
                (Some(queue), Writes::Plain) => {
                    // SAFETY: `self` and `pieces` are borrowed until the call has completed,
                    // because no future of an image is dropped early; see `queue`.
                    unsafe { queue.call(self.volume.fd(), op, buffers) }.await
                }
                // SAFETY: `Pieces` guarantees its memory.
                _ => unsafe { self.call_blocking(op, buffers) },
            };
            match result {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => return result.map(u64::from),
            }
        }
    }

    /// # Safety
    /// As for [`Volume::perform`].
    unsafe fn call_blocking(&self, op: FileOp, buffers: &[IoVec]) -> io::Result<u32> {
        // SAFETY: the caller's guarantee is passed on.
        let perform = |op, buffers: &[IoVec]| unsafe { self.volume.perform(op, buffers) };
        match (&self.writes, op) {
            (Writes::Confirmed, FileOp::Write { .. }) => {
                let (written, synced) = (perform(op, buffers), perform(FileOp::Sync, &[]));
                written.and_then(|written| synced.map(|_| written))
            }
            (Writes::Deferred(first), FileOp::Write { .. } | FileOp::Sync) => match first.get() {
                Some(errno) => Err(io::Error::from_raw_os_error(*errno)),
                None => perform(op, buffers).inspect_err(|error| {
                    if error.kind() != io::ErrorKind::Interrupted {
                        first.get_or_init(|| error.raw_os_error().unwrap_or(libc::EIO));
                    }
                }),
            },
            _ => perform(op, buffers),
        }
    }
}

fn report_fallback(why: &CachedError) {
    let why = report::chain(why);
    eprintln!("vmm: a file of a disk falls back to buffered I/O: {why}");
}
