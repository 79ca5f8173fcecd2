//! Lets several I/O threads serve one disk. Each thread has a lane, which is a [`DiskBackend`].
//!
//! ```text
//!   lane ─► the backend can locate the data ─► the lane's own cipher and io_uring (bypass)
//!     │                                                        │ error
//!     └───► anything else ─► mutex ─► error policy ─► ... ◄────┘         (common path)
//! ```
//! The common path is the disk as one thread would use it. It handles flushes, allocation, errors
//! and an expired lease, and everything during a mirror, a backup or an on-demand copy.
//!
//! A location stays valid during its request because whoever could change it drains the bypasses
//! first: a [`DiskHandle`], a resize, or a barrier request.
//!
//! The lock order is common path, disk, bypass.

#![allow(unsafe_code)] // UNSAFETY: the caller's guarantee about buffers is passed on.

mod bypass;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::io;
use std::os::fd::RawFd;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use vmm_sys_util::eventfd::EventFd;

pub(super) use self::bypass::Bypass;
use super::handle::{Disk, DiskHandle, locked};
use super::io_uring::Ring;
use super::on_demand::CopyHandle;
use super::{Blocks, DiskBackend, DiskOp, Held, IoVec};

/// Where a read or write can go without its backend; see [`DiskBackend::locate`].
#[derive(Debug, Clone, Copy)]
pub struct Location {
    pub(super) file: RawFd,
    pub(super) offset: u64,
}

type Completion = (u64, io::Result<u32>);

/// What the lanes of a disk share.
struct Common {
    path: Mutex<Path>,
    handle: DiskHandle,
    /// By lane. The first lane's event is also the backend's, so that lane collects for all.
    inboxes: Vec<Inbox>,
    /// The number of requests on the common path.
    in_flight: AtomicUsize,
    /// The length of [`Path::barriers`].
    barriers: AtomicUsize,
}

struct Path {
    backend: Box<dyn DiskBackend>,
    /// The tokens of the barrier requests in flight.
    barriers: BTreeSet<u64>,
}

struct Inbox {
    completions: Mutex<Vec<Completion>>,
    event: Arc<EventFd>,
}

struct Lane {
    index: usize,
    common: Arc<Common>,
    bypass: Arc<Mutex<Bypass>>,
    /// The disk's on-demand copy, until it is complete.
    copy: Option<CopyHandle>,
    /// Requests that await the next commit.
    submitted: Vec<Held>,
    located: Vec<(Held, Location)>,
    /// Requests that go to the common path with the next commit.
    diverted: Vec<Held>,
    /// Requests on the common path whose completion has not been handed out.
    awaited: usize,
}

/// Divides `backend`, the device's side of the disk `handle`, into `count` lanes. Somebody must
/// serve the first lane whenever another one waits for its completion event.
pub(crate) fn split(
    backend: Box<dyn DiskBackend>,
    handle: DiskHandle,
    copy: Option<CopyHandle>,
    count: usize,
) -> io::Result<Vec<Box<dyn DiskBackend>>> {
    let (mut inboxes, mut bypasses) = (Vec::new(), Vec::new());
    for index in 0..count {
        let mut ring = Ring::new()?;
        if index == 0 {
            ring.set_event(backend.completion_event().try_clone()?)?;
        }
        let event = Arc::new(ring.event().try_clone()?);
        bypasses.push(Arc::new(Mutex::new(Bypass::new(ring, Arc::clone(&event)))));
        let completions = Mutex::default();
        inboxes.push(Inbox { completions, event });
    }
    locked(&handle.0.disk).bypasses.clone_from(&bypasses);
    let barriers = BTreeSet::new();
    let common = Arc::new(Common {
        path: Mutex::new(Path { backend, barriers }),
        handle,
        inboxes,
        in_flight: AtomicUsize::new(0),
        barriers: AtomicUsize::new(0),
    });
    let lane = |(index, bypass): (usize, Arc<Mutex<Bypass>>)| -> Box<dyn DiskBackend> {
        Box::new(Lane {
            index,
            common: Arc::clone(&common),
            bypass,
            copy: copy.clone(),
            submitted: Vec::new(),
            located: Vec::new(),
            diverted: Vec::new(),
            awaited: 0,
        })
    };
    Ok(bypasses.into_iter().enumerate().map(lane).collect())
}

/// Whether a read or write covers whole sectors of this size.
pub(super) fn is_aligned(op: DiskOp, buffers: &[IoVec], sector: u64) -> bool {
    let (DiskOp::Read { offset } | DiskOp::Write { offset }) = op else {
        return false;
    };
    let len: u64 = buffers.iter().map(|it| it.len() as u64).sum();
    len > 0 && (offset | len).is_multiple_of(sector)
}

/// Whether a request may free a qcow2 cluster, or rewrite the rest of a 4096-byte sector.
fn is_barrier(op: DiskOp, buffers: &[IoVec]) -> bool {
    match op {
        DiskOp::Read { .. } | DiskOp::Flush => false,
        DiskOp::Write { .. } => !is_aligned(op, buffers, 4096),
        DiskOp::Discard { .. } | DiskOp::WriteZeroes { .. } => true,
    }
}

impl Disk {
    /// Locates a request that may bypass the backend, and records it if it is a write.
    fn admit_bypass(&mut self, op: DiskOp, buffers: &[IoVec]) -> Option<Location> {
        let is_copied = self.dirty.is_some() || self.replica.is_some() || self.preserved.is_some();
        if is_copied || !is_aligned(op, buffers, 512) {
            return None;
        }
        let backend = self.backend.as_mut()?;
        let location = match self.chain.as_ref()?.key {
            Some(_) => backend.ciphertext()?.locate(op, buffers)?,
            None => backend.locate(op, buffers)?,
        };
        if let Some(range) = op.modified_range(buffers) {
            self.is_flushed = false;
            self.record_change(range);
        }
        Some(location)
    }

    /// Waits for the requests in all bypasses. Their lanes collect the completions later.
    pub(super) fn drain_bypasses(&self) {
        for bypass in &self.bypasses {
            locked(bypass).drain();
        }
    }
}

impl Common {
    /// Passes a completion of the common path to its lane.
    fn deliver(&self, barriers: &mut BTreeSet<u64>, token: u64, result: io::Result<u32>) {
        self.in_flight.fetch_sub(1, Ordering::SeqCst);
        if barriers.remove(&token) {
            self.barriers.fetch_sub(1, Ordering::SeqCst);
        }
        let lanes = self.inboxes.len() as u64;
        let inbox = &self.inboxes[(token % lanes) as usize];
        let mut completions = locked(&inbox.completions);
        completions.push((token / lanes, result));
        if completions.len() == 1 {
            // Fails only if the counter overflows, and then the event is readable anyway.
            let _ = inbox.event.write(1);
        }
    }

    fn collect(&self) {
        let Path { backend, barriers } = &mut *locked(&self.path);
        backend.complete(&mut |token, result| self.deliver(barriers, token, result));
        // After an error the requests stay queued for the next commit.
        let _ = backend.commit();
    }
}

impl Lane {
    fn inbox(&self) -> &Inbox {
        &self.common.inboxes[self.index]
    }

    /// Starts the submitted requests that can take the bypass, and diverts the others.
    fn commit_bypass(&mut self) -> io::Result<()> {
        if self.submitted.is_empty() {
            return locked(&self.bypass).commit();
        }
        self.copy.take_if(|copy| copy.is_complete());
        let shared = &self.common.handle.0;
        let mut disk = shared.lock_for_guest();
        let is_open = self.copy.is_none()
            && self.common.barriers.load(Ordering::SeqCst) == 0
            && shared.lease.holds();
        for held in self.submitted.drain(..) {
            // SAFETY: the request has not completed.
            let buffers = unsafe { held.buffers() };
            match is_open
                .then(|| disk.admit_bypass(held.op, buffers))
                .flatten()
            {
                Some(location) => self.located.push((held, location)),
                None => self.diverted.push(held),
            }
        }
        // Taken before the disk is unlocked, so that no drain misses these requests.
        let mut bypass = locked(&self.bypass);
        bypass.use_key(disk.chain.as_ref().and_then(|chain| chain.key.as_ref()));
        drop(disk);
        for (held, location) in self.located.drain(..) {
            // SAFETY: the submitter keeps the buffers valid until `complete` reports the token.
            // The file stays open because a backend is replaced only after a drain.
            self.diverted
                .extend(unsafe { bypass.submit(held, location) }.err());
        }
        bypass.commit()
    }

    fn commit_diverted(&mut self) -> io::Result<()> {
        if self.diverted.is_empty() {
            return Ok(());
        }
        let common = &*self.common;
        let Path { backend, barriers } = &mut *locked(&common.path);
        for held in self.diverted.drain(..) {
            let token = held.token * common.inboxes.len() as u64 + self.index as u64;
            // SAFETY: the request has not completed.
            let buffers = unsafe { held.buffers() };
            if is_barrier(held.op, buffers) {
                barriers.insert(token);
                common.barriers.fetch_add(1, Ordering::SeqCst);
                common.handle.0.lock_for_guest().drain_bypasses();
            }
            self.awaited += 1;
            common.in_flight.fetch_add(1, Ordering::SeqCst);
            // SAFETY: the submitter's guarantee is passed on.
            if let Err(error) = unsafe { backend.submit(token, held.op, buffers) } {
                common.deliver(barriers, token, Err(error));
            }
        }
        backend.commit()
    }
}

impl DiskBackend for Lane {
    fn size(&self) -> u64 {
        self.common.handle.size()
    }

    unsafe fn submit(&mut self, token: u64, op: DiskOp, buffers: &[IoVec]) -> io::Result<()> {
        self.submitted.push(Held::new(token, op, buffers));
        Ok(())
    }

    fn commit(&mut self) -> io::Result<()> {
        let bypassed = self.commit_bypass();
        self.commit_diverted().and(bypassed)
    }

    fn complete(&mut self, done: &mut dyn FnMut(u64, io::Result<u32>)) {
        locked(&self.bypass).complete(&mut |held, result| match result {
            Ok(moved) if moved > 0 => done(held.token, Ok(moved)),
            // The common path repeats the request, and applies the error policy.
            _ => self.diverted.push(held),
        });
        let is_concerned = self.index == 0 || self.awaited > 0;
        if is_concerned && self.common.in_flight.load(Ordering::SeqCst) > 0 {
            self.common.collect();
        }
        if self.awaited > 0 {
            let mut completions = locked(&self.common.inboxes[self.index].completions);
            for (token, result) in completions.drain(..) {
                self.awaited -= 1;
                done(token, result);
            }
        }
    }

    fn wait(&mut self) -> io::Result<()> {
        self.commit()?;
        if locked(&self.bypass).wait()? || self.awaited == 0 {
            return Ok(());
        }
        let mut path = locked(&self.common.path);
        // Completions are delivered under that lock, so an empty inbox means one is to come.
        if locked(&self.inbox().completions).is_empty() {
            path.backend.wait()?;
        }
        Ok(())
    }

    fn resize(&mut self, size: u64) -> io::Result<u64> {
        locked(&self.common.path).backend.resize(size)
    }

    fn blocks(&self) -> Blocks {
        self.common.handle.0.blocks
    }

    fn completion_event(&self) -> &EventFd {
        &self.inbox().event
    }
}
