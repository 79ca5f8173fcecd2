//! Access to a disk from threads other than its device's worker.
//!
//! ```text
//!   device ─► error policy ─► lease ─► GuestDisk ─┐
//!                                                 ├─► mutex ─► backend (raw or qcow2)
//!   migration, move, snapshot ───────► DiskHandle ┘
//! ```
//! A handle waits for the guest's requests in flight before it uses the backend, and keeps their
//! completions for the worker. Only the reads of a [mirror](super::mirror) run beside them. A
//! handle works whether the device is running, paused or not yet activated. The completion event
//! stays the same when the backend is replaced.

#![allow(unsafe_code)] // UNSAFETY: the caller's guarantee about buffers is passed to the backend.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

use super::bitmap::DirtyBitmap;
use super::chain::Chain;
use super::checkpoints::ChangeLog;
use super::extents::Buffer;
use super::lanes::Bypass;
use super::mirror::MIRROR_TOKEN;
use super::moving::Replica;
use super::point_in_time::{Copier, Preserved};
use super::qcow2::Format;
use super::qcow2::cover::Cover;
use super::usage::Usage;
use super::{Access, Blocks, DiskBackend, DiskOp, Held, IoVec, OpenDiskError, Watermark};
use crate::lease::Lease;

/// How long a handle stays away from the mutex when the worker is waiting for it.
const WORKER_TURN: Duration = Duration::from_micros(200);
/// Several workers can wait for each other all the time.
const WORKER_TURNS_MAX: u32 = 50;

pub(super) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The disks of a machine, by ID. Clones share the same set.
#[derive(Debug, Clone, Default)]
pub struct Disks(Arc<Mutex<Registry>>);

#[derive(Debug, Default)]
struct Registry {
    disks: BTreeMap<String, Weak<Shared>>,
    incoming: bool,
    /// Whether any disk has ever had a checkpoint.
    tracked: bool,
}

impl Disks {
    /// While set, disks open in the released state, because a migration's source still owns them.
    pub fn set_incoming(&self, incoming: bool) {
        locked(&self.0).incoming = incoming;
    }

    /// The disk with this ID.
    pub fn get(&self, id: &str) -> Option<DiskHandle> {
        DiskHandle::attached(locked(&self.0).disks.get(id)?)
    }

    /// All disks, ordered by ID.
    pub fn all(&self) -> Vec<(String, DiskHandle)> {
        let registry = locked(&self.0);
        let disks = registry.disks.iter();
        disks
            .filter_map(|(id, disk)| Some((id.clone(), DiskHandle::attached(disk)?)))
            .collect()
    }

    /// The disks that may have checkpoints: none, unless the VM has been backed up.
    pub(crate) fn tracked(&self) -> Vec<(String, DiskHandle)> {
        let tracked = locked(&self.0).tracked;
        if tracked { self.all() } else { Vec::new() }
    }

    pub(super) fn set_tracked(&self) {
        locked(&self.0).tracked = true;
    }

    /// Opens and registers a disk of at least `min_size` bytes. Returns the device's side of it.
    /// `physical` is the physical sector size that the guest sees.
    pub fn open(
        &self,
        id: &str,
        chain: Chain,
        min_size: u64,
        physical: Option<u16>,
        lease: &Lease,
    ) -> Result<Box<dyn DiskBackend>, OpenDiskError> {
        let incoming = locked(&self.0).incoming;
        let backend = (!incoming).then(|| chain.open(min_size)).transpose()?;
        let ((size, blocks), event) = match &backend {
            Some(open) => (
                (open.size(), open.blocks()),
                open.completion_event().try_clone(),
            ),
            None => (chain.geometry()?, EventFd::new(EFD_NONBLOCK)),
        };
        let shared = Arc::new(Shared {
            size: AtomicU64::new(size.max(min_size)),
            blocks: blocks.for_guest(physical)?,
            access: chain.access,
            event: event.map_err(OpenDiskError::Bind)?,
            lease: lease.clone(),
            worker_waits: AtomicBool::new(false),
            detached: AtomicBool::new(false),
            disk: Mutex::new(Disk {
                backend,
                chain: Some(chain),
                ..Disk::default()
            }),
        });
        let disks = &mut locked(&self.0).disks;
        disks.retain(|_, disk| disk.strong_count() > 0);
        disks.insert(id.to_owned(), Arc::downgrade(&shared));
        Ok(Box::new(GuestDisk(shared)))
    }
}

pub(super) struct Shared {
    pub(super) disk: Mutex<Disk>,
    pub(super) event: EventFd,
    pub(super) lease: Lease,
    pub(super) blocks: Blocks,
    size: AtomicU64,
    access: Access,
    worker_waits: AtomicBool,
    detached: AtomicBool,
}

/// The state behind the mutex.
#[derive(Default)]
pub(super) struct Disk {
    /// `None` while the disk is released, and once it is detached.
    pub(super) backend: Option<Box<dyn DiskBackend>>,
    /// `None` once the disk is detached.
    pub(super) chain: Option<Chain>,
    pub(super) dirty: Option<DirtyBitmap>,
    /// Data that the mirror has taken from `dirty`, and has yet to read.
    pub(super) planned: VecDeque<Range<u64>>,
    /// Completions that the mirror has not collected.
    pub(super) mirror_reads: Vec<(u64, io::Result<u32>)>,
    /// What the next mirror has to copy.
    pub(super) usage: Option<Usage>,
    pub(super) replica: Option<Replica>,
    pub(super) log: Option<ChangeLog>,
    /// The disk's part of an open point in time.
    pub(super) preserved: Option<Preserved>,
    /// Guest writes that wait for the point in time. They count as in flight.
    copier: Copier,
    /// Aligned memory for incoming blocks.
    pub(super) staging: Option<Buffer>,
    /// The guest has not written since [`DiskHandle::flush`], so its flushes have nothing to do.
    pub(super) is_flushed: bool,
    /// The backing files of a released qcow2 disk, if they are locked and open already.
    pub(super) prepared: Option<super::qcow2::Backing>,
    /// The rings of the I/O threads, if the disk has several.
    pub(super) bypasses: Vec<Arc<Mutex<Bypass>>>,
    /// Requests of the guest and the mirror that the backend has not completed.
    pub(super) in_flight: usize,
    /// Completions that the worker has not collected.
    pub(super) completed: VecDeque<(u64, io::Result<u32>)>,
}

pub(super) fn closed() -> io::Error {
    io::Error::other("the disk is detached or released to another host")
}

impl Disk {
    pub(super) fn backend(&mut self) -> io::Result<&mut (dyn DiskBackend + 'static)> {
        self.backend.as_deref_mut().ok_or_else(closed)
    }

    fn chain(&self) -> io::Result<&Chain> {
        self.chain.as_ref().ok_or_else(closed)
    }

    /// Fails while the disk is being copied.
    pub(super) fn check_not_mirrored(&self) -> io::Result<()> {
        if self.dirty.is_some() || self.replica.is_some() {
            let message = "the disk is being migrated or moved";
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, message));
        }
        Ok(())
    }

    /// Records a guest's write before it is submitted.
    pub(super) fn record_change(&mut self, range: Range<u64>) {
        if let Some(usage) = &mut self.usage {
            usage.blocks.mark(range.clone());
        }
        if let Some(log) = &mut self.log {
            log.mark(range);
        }
    }

    /// Completes every request in flight, on the replica as well.
    fn drain(&mut self) {
        self.drain_bypasses();
        while let Some(backend) = self.backend.as_mut().filter(|_| self.in_flight > 0) {
            super::extents::await_completion(backend.as_mut());
            self.collect();
        }
        self.replicate();
    }

    /// Takes the backend's completions, without waiting.
    pub(super) fn collect(&mut self) {
        if let Some(backend) = &mut self.backend {
            backend.complete(&mut |token, result| {
                if let Some(result) = self.copier.filter(token, result) {
                    self.in_flight -= 1;
                    match token & MIRROR_TOKEN {
                        0 => self.completed.push_back((token, result)),
                        _ => self.mirror_reads.push((token, result)),
                    }
                }
            });
        }
        self.advance_copier();
    }

    fn advance_copier(&mut self) {
        if let Some(backend) = self.backend.as_deref_mut() {
            for (token, error) in self.copier.advance(backend, &mut self.preserved) {
                self.in_flight -= 1;
                self.completed.push_back((token, Err(error)));
            }
        }
    }

    /// Copies the old content of `range` for the point in time, or else fails the point in time.
    fn preserve(&mut self, range: Range<u64>) {
        self.drain();
        if let (Some(backend), Some(preserved)) = (self.backend.as_deref_mut(), &mut self.preserved)
            && let Err(error) = preserved.preserve(backend, range)
            && let Some(preserved) = self.preserved.take()
        {
            preserved.fail(&error.to_string());
        }
    }
}

/// A disk, for any thread. Clones refer to the same disk.
#[derive(Clone)]
pub struct DiskHandle(pub(super) Arc<Shared>);

impl std::fmt::Debug for DiskHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DiskHandle").finish_non_exhaustive()
    }
}

impl DiskHandle {
    fn attached(disk: &Weak<Shared>) -> Option<Self> {
        let shared = disk.upgrade()?;
        (!shared.detached.load(Ordering::Acquire)).then_some(Self(shared))
    }

    /// The size that the guest sees, in bytes.
    pub fn size(&self) -> u64 {
        let block = u64::from(self.0.blocks.logical);
        self.0.size.load(Ordering::Acquire) / block * block
    }

    /// Whether the guest can only read the disk.
    pub fn is_read_only(&self) -> bool {
        self.0.access == Access::ReadOnly
    }

    /// See [`DiskBackend::watermark`].
    pub fn watermark(&self) -> Option<Watermark> {
        locked(&self.0.disk).backend.as_ref()?.watermark()
    }

    /// Locks the disk with no request in flight.
    pub(super) fn quiesce(&self) -> MutexGuard<'_, Disk> {
        // The mutex is not fair: a copy loop would starve the guest.
        for _ in 0..WORKER_TURNS_MAX {
            if !self.0.worker_waits.load(Ordering::Relaxed) {
                break;
            }
            std::thread::sleep(WORKER_TURN);
        }
        let mut disk = locked(&self.0.disk);
        disk.drain();
        self.wake_worker(&disk);
        disk
    }

    /// Signals the guest's completions that this thread has collected.
    pub(super) fn wake_worker(&self, disk: &Disk) {
        if !disk.completed.is_empty() {
            // Fails only if the counter overflows, and then the event is readable anyway.
            let _ = self.0.event.write(1);
        }
    }

    /// Like [`Self::quiesce`], for I/O that needs the machine's lease.
    pub(super) fn quiesce_leased(&self) -> io::Result<MutexGuard<'_, Disk>> {
        let disk = self.quiesce();
        self.check_lease()?;
        Ok(disk)
    }

    pub(super) fn check_lease(&self) -> io::Result<()> {
        if !self.0.lease.holds() {
            let message = "the VM's lease has expired";
            return Err(io::Error::new(io::ErrorKind::TimedOut, message));
        }
        Ok(())
    }

    /// Makes all completed writes durable. A released disk has none.
    pub fn flush(&self) -> io::Result<()> {
        let mut disk = self.quiesce();
        disk.staging = None;
        if let Some(backend) = &mut disk.backend {
            super::flush(backend.as_mut())?;
            disk.is_flushed = true;
        }
        Ok(())
    }

    /// Opens an empty snapshot overlay. Does everything that can fail, and changes nothing yet.
    pub fn prepare_overlay(&self, file: OwnedFd) -> io::Result<PreparedOverlay> {
        let mut cover = Cover::open(file.try_clone()?).map_err(io::Error::other)?;
        cover.set_completion_event(self.0.event.try_clone()?)?;
        let mut disk = locked(&self.0.disk);
        disk.backend()?;
        disk.check_not_mirrored()?;
        let disk = self.clone();
        Ok(PreparedOverlay { disk, cover, file })
    }
}

/// A snapshot overlay that is ready to become the top file of its disk.
#[derive(Debug)]
pub struct PreparedOverlay {
    disk: DiskHandle,
    cover: Cover,
    file: OwnedFd,
}

impl PreparedOverlay {
    /// The overlay's virtual size in bytes.
    pub fn size(&self) -> u64 {
        self.cover.size()
    }

    /// Redirects writes to the overlay. The device must be stopped and flushed.
    pub fn install(self) {
        let disk = &mut *self.disk.quiesce();
        if let (Some(backend), Some(chain)) = (&mut disk.backend, &mut disk.chain) {
            self.cover.put_on(backend);
            let frozen = std::mem::replace(&mut chain.top, (self.file, Format::Qcow2));
            chain.backing.insert(0, frozen);
            disk.usage = None;
        }
    }
}

/// The device's side of a disk.
struct GuestDisk(Arc<Shared>);

impl GuestDisk {
    fn lock(&self) -> MutexGuard<'_, Disk> {
        self.0.lock_for_guest()
    }
}

impl Shared {
    /// Locks the disk ahead of any handle.
    pub(super) fn lock_for_guest(&self) -> MutexGuard<'_, Disk> {
        self.disk.try_lock().ok().unwrap_or_else(|| {
            self.worker_waits.store(true, Ordering::Relaxed);
            let disk = locked(&self.disk);
            self.worker_waits.store(false, Ordering::Relaxed);
            disk
        })
    }
}

impl DiskBackend for GuestDisk {
    fn size(&self) -> u64 {
        self.0.size.load(Ordering::Acquire)
    }

    unsafe fn submit(&mut self, token: u64, op: DiskOp, buffers: &[IoVec]) -> io::Result<()> {
        let disk = &mut *self.lock();
        // A released disk was flushed then.
        let is_flushed = disk.backend.is_none() || disk.is_flushed && disk.replica.is_none();
        if is_flushed && op == DiskOp::Flush {
            disk.completed.push_back((token, Ok(0)));
            return self.0.event.write(1);
        }
        let mut held_range = None;
        if let Some(range) = op.modified_range(buffers) {
            disk.is_flushed = false;
            let preserved = disk.preserved.as_ref();
            if preserved.is_some_and(|it| it.needs(range.clone())) {
                // A discard is only a hint. Copying for it would fill the scratch file with the
                // free space of a guest that runs `fstrim`.
                if matches!(op, DiskOp::Discard { .. }) {
                    disk.completed.push_back((token, Ok(0)));
                    return self.0.event.write(1);
                }
                if range.end - range.start <= Copier::REQUEST_BYTES_MAX {
                    held_range = Some(range.clone());
                } else {
                    disk.preserve(range.clone());
                    self.0.event.write(1)?;
                }
            }
            disk.record_change(range);
        }
        let backend = disk.backend()?;
        if let Some(range) = held_range {
            disk.copier.hold(Held::new(token, op, buffers), range);
            disk.in_flight += 1;
            disk.advance_copier();
            if !disk.completed.is_empty() {
                // Fails only if the counter overflows, and then the event is readable anyway.
                let _ = self.0.event.write(1);
            }
        } else {
            // SAFETY: the caller keeps the buffers valid until `complete` reports the token, which
            // is after the backend has reported it. A backend is replaced only after `drain`.
            unsafe { backend.submit(token, op, buffers) }?;
            disk.in_flight += 1;
        }
        // Marking before completion is safe because the bitmap is only cleared after `drain`.
        if let Some(replica) = &mut disk.replica {
            replica.note(token, op, buffers);
        } else if let Some(dirty) = &mut disk.dirty
            && let Some(range) = op.modified_range(buffers)
        {
            dirty.mark(range);
        }
        Ok(())
    }

    fn commit(&mut self) -> io::Result<()> {
        self.lock()
            .backend
            .as_mut()
            .map_or(Ok(()), |it| it.commit())
    }

    fn complete(&mut self, done: &mut dyn FnMut(u64, io::Result<u32>)) {
        let disk = &mut *self.lock();
        if disk.replica.as_ref().is_some_and(Replica::is_behind) {
            disk.drain();
        }
        disk.collect();
        while let Some((token, result)) = disk.completed.pop_front() {
            done(token, result);
        }
    }

    fn wait(&mut self) -> io::Result<()> {
        let mut disk = self.lock();
        match disk.completed.is_empty() {
            true => disk.backend()?.wait(),
            false => Ok(()),
        }
    }

    fn resize(&mut self, size: u64) -> io::Result<u64> {
        let mut disk = self.lock();
        disk.check_not_mirrored()?;
        disk.drain_bypasses();
        disk.usage = None;
        disk.is_flushed = false;
        // A disk without a backend is released, and holds no lock.
        if disk.backend.is_some() && disk.chain()?.has_short_base(size)? {
            disk.drain();
            self.0.event.write(1)?;
            disk.chain()?.extend_base(size)?;
        }
        let size = disk.backend()?.resize(size)?;
        self.0.size.store(size, Ordering::Release);
        if let Some(log) = &mut disk.log {
            log.grow(size - size % u64::from(self.0.blocks.logical));
        }
        Ok(size)
    }

    fn blocks(&self) -> Blocks {
        self.0.blocks
    }

    fn completion_event(&self) -> &EventFd {
        &self.0.event
    }
}

impl Drop for GuestDisk {
    /// Closes the files now: a handle must not keep a detached disk locked.
    fn drop(&mut self) {
        self.0.detached.store(true, Ordering::Release);
        *self.lock() = Disk::default();
    }
}
