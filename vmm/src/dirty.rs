//! Which pages of guest memory have changed, in rounds: for whoever copies memory while the guest runs on.
//!
//! ```text
//!   start ─► round: all pages ─► copy ─► round: what changed since ─► copy ─► … ─► the machine stands ─► round ─► copy: the same
//! ```
//! Two write to guest memory. The guest's processors do, and KVM logs it ([`GuestLog`]). This process does, as its devices: vm-memory
//! marks the pages of whatever is written through it in a bitmap ([`marks`]). What is written past it is marked by hand: data that the
//! kernel reads from a disk into guest memory ([`note_written`]), holes that are punched into it and parts of it that go
//! (`crate::memory`).
//!
//! **Why nothing is lost.** A device writes, then marks. A round takes the marks, then whoever asked for it reads the pages. A round that
//! takes the mark reads what was written before it. One that came before the mark may read the page in any state, and leaves the mark to
//! the next. If devices marked first, a round in between would take the mark, read the old page, and nobody would look at it again.
//! So the last round has to come after the last mark: once all vCPUs and devices stand.
//!
//! While nobody tracks nothing is marked, and a device only looks at a flag after it has written. Its write may still be on its way to
//! memory then, so whoever raises the flag has every thread of the process pass a memory barrier (`membarrier(2)`) before the first round. Who
//! has not seen the flag by then has written what that round reads. This way the device's side needs no barrier.

pub mod backlog;
pub mod marks;
pub mod pages;

use std::io;
use std::ops::Range;
use std::sync::Arc;

use rustix::io::Errno;
use rustix::thread::{MembarrierCommand, membarrier};
use vm_memory::bitmap::Bitmap;
use vm_memory::{GuestAddress, GuestMemoryBackend, GuestMemoryRegion};

use self::marks::Marks;
use self::pages::{PAGE, PageSet};
use crate::disk::IoVec;
use crate::machine::RamRange;
use crate::memory::{GuestMemory, GuestRegion};

/// What the guest's processors write. The other implementation is a test's.
pub trait GuestLog: Send + Sync {
    /// Logs what is written from now on.
    ///
    /// # Errors
    /// Some of it may not be logged.
    fn start(&self) -> io::Result<()>;

    /// Logs no more, if it did. Comes after an error, too.
    fn stop(&self);

    /// Which ranges of the memory the guest has; from any other nobody reads what was written.
    fn there(&self) -> Vec<RamRange>;

    /// What was written since the last call, or before it: the first may say more than was.
    ///
    /// # Errors
    /// Some of it may be forgotten.
    fn take(&self) -> io::Result<Vec<Logged>>;

    /// Passes the address and bitmap of each stretch to `found`, as [`Self::take`] would return
    /// them. The log may keep reporting these pages until [`Self::clear`]. `buffer` is scratch space.
    ///
    /// # Errors
    /// Some writes may be forgotten.
    fn peek(&self, _buffer: &mut Vec<u64>, found: &mut dyn FnMut(u64, &[u64])) -> io::Result<()> {
        for logged in self.take()? {
            found(logged.start, &logged.pages);
        }
        Ok(())
    }

    /// Forgets the pages in a bitmap like that of [`Logged`], and logs the next write to each.
    ///
    /// # Errors
    /// Later writes may not be logged.
    fn clear(&self, _start: u64, _pages: &[u64]) -> io::Result<()> {
        Ok(())
    }
}

/// What was written of a stretch of guest memory.
#[derive(Debug, Clone)]
pub struct Logged {
    /// Where it begins: a multiple of 64 pages from the beginning of its region.
    pub start: u64,
    /// A bit for each page.
    pub pages: Vec<u64>,
}

/// Memory cannot be tracked, or no longer. Nobody knows what changed since the last round.
#[derive(Debug, thiserror::Error)]
pub enum TrackError {
    /// Only one can at a time.
    #[error("dirty page tracking is already in use")]
    Busy,
    /// Threads of this process may have written something that no round would know of.
    #[error("the kernel does not support membarrier")]
    Barrier(#[source] Errno),
    /// KVM does not tell.
    #[error("could not read the KVM dirty page log")]
    Log(#[source] io::Error),
}

/// Tracks the changes of a memory for as long as it is there.
pub struct Tracker {
    memory: Arc<GuestMemory>,
    log: Arc<dyn GuestLog>,
    is_first: bool,
}

impl Tracker {
    /// Begins; `log` is that of the guest whose memory it is.
    ///
    /// # Errors
    /// Nothing is tracked.
    pub fn start(memory: Arc<GuestMemory>, log: Arc<dyn GuestLog>) -> Result<Self, TrackError> {
        // All or none are kept, so only the first can say no.
        if !memory.iter().all(|region| marks_of(region).keep()) {
            return Err(TrackError::Busy);
        }
        let tracker = Self {
            memory,
            log,
            is_first: true,
        };
        for command in [
            MembarrierCommand::RegisterPrivateExpedited,
            MembarrierCommand::PrivateExpedited,
        ] {
            membarrier(command).map_err(TrackError::Barrier)?;
        }
        tracker.log.start().map_err(TrackError::Log)?;
        Ok(tracker)
    }

    /// The pages that were written since the last round; all that the guest has in the first. They are to be read after this, and may be read while
    /// they change again: then they are in the next round, too.
    ///
    /// # Errors
    /// The copy cannot become the same any more.
    pub fn round(&mut self) -> Result<Pages, TrackError> {
        let mut changed = Pages::of(&self.memory, PageSet::none);
        if self.is_first {
            self.log.there().iter().for_each(|range| changed.add(range));
        }
        for logged in self.log.take().map_err(TrackError::Log)? {
            changed.merge(&logged);
        }
        for (region, (_, pages)) in self.memory.iter().zip(&mut changed.0) {
            marks_of(region).drain(|word, bits| pages.merge(word, bits));
        }
        self.is_first = false;
        Ok(changed)
    }
}

impl Drop for Tracker {
    fn drop(&mut self) {
        self.log.stop();
        self.memory
            .iter()
            .for_each(|region| marks_of(region).forget());
    }
}

fn marks_of(region: &GuestRegion) -> &Marks {
    // The mapping's own, not the slice of it that a region has.
    (**region).bitmap()
}

/// Notes that these stretches of guest memory were written past vm-memory. Called after that, and before the guest or anybody else who is
/// to stand is told.
pub fn note_written(memory: &GuestMemory, buffers: &[IoVec]) {
    let first = memory.iter().next();
    if !first.is_some_and(|region| marks_of(region).are_kept()) {
        return;
    }
    for buffer in buffers {
        for region in memory.iter() {
            let offset = buffer.address().wrapping_sub(region.as_ptr() as usize);
            if offset < region.size() {
                marks_of(region).mark_dirty(offset, buffer.len());
            }
        }
    }
}

/// Notes that another process has written pages of guest memory and marked them: a bit for each from address 0 on, the lowest first. Called as
/// [`note_written`].
pub fn note_marked(memory: &GuestMemory, marks: &[u8]) {
    for (at, byte) in marks.iter().enumerate().filter(|(_, byte)| **byte != 0) {
        for bit in (0..8).filter(|bit| byte >> bit & 1 != 0) {
            let page = GuestAddress((at * 8 + bit) as u64 * PAGE);
            if let Some((region, place)) = memory.to_region_addr(page) {
                marks_of(region).mark_dirty(place.0 as usize, 1);
            }
        }
    }
}

/// Pages of a memory: those of each of its regions, with the address where it begins.
#[derive(Debug, Clone)]
pub struct Pages(Vec<(u64, PageSet)>);

impl Pages {
    /// All that a memory has.
    pub fn all(memory: &GuestMemory) -> Self {
        Self::of(memory, PageSet::all)
    }

    fn of(memory: &GuestMemory, set: impl Fn(usize) -> PageSet) -> Self {
        let regions = memory.iter();
        let regions = regions.map(|region| (region.start_addr().0, set(marks_of(region).pages())));
        Self(regions.collect())
    }

    fn merge(&mut self, logged: &Logged) {
        if let Some((pages, first)) = self.at(logged.start) {
            pages.merge_all(first, &logged.pages);
        }
    }

    fn add(&mut self, range: &RamRange) {
        if let Some((pages, first)) = self.at(range.start) {
            pages.add(first..first + range.size.div_ceil(PAGE) as usize);
        }
    }

    /// The pages of the region that has this address, and the number of its page there.
    fn at(&mut self, address: u64) -> Option<(&mut PageSet, usize)> {
        let regions = self.0.iter_mut();
        let (start, pages) = regions.rev().find(|(start, _)| *start <= address)?;
        Some((pages, ((address - *start) / PAGE) as usize))
    }

    /// Adds other pages of the same memory.
    pub fn join(&mut self, other: &Self) {
        for ((_, pages), (_, more)) in self.0.iter_mut().zip(&other.0) {
            pages.join(more);
        }
    }

    /// How many bytes they have.
    pub fn bytes(&self) -> u64 {
        let counts = self.0.iter().map(|(_, pages)| pages.count() as u64);
        counts.sum::<u64>() * PAGE
    }

    /// Ranges of guest addresses, ascending, each within one region.
    pub fn runs(&self) -> impl Iterator<Item = Range<u64>> + '_ {
        self.0.iter().flat_map(|(start, pages)| {
            let address = move |page: usize| start + page as u64 * PAGE;
            pages
                .runs()
                .map(move |run| address(run.start)..address(run.end))
        })
    }
}

#[cfg(test)]
pub(crate) mod tests;
