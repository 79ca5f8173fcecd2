//! Maps received memory into the guest's page tables while the guest still runs on the source.
//!
//! Otherwise the resumed guest exits once for every page that it touches. Holes are skipped, since
//! mapping them would allocate them. So is swapped memory, for which the host has no room.
#![allow(unsafe_code)] // UNSAFETY: kvm-ioctls lacks `KVM_PRE_FAULT_MEMORY`; advice on a mapping.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvm_bindings::{KVM_CAP_PRE_FAULT_MEMORY, kvm_pre_fault_memory};
use rustix::fs::{SeekFrom, fstat, seek};
use rustix::io::Errno;
use rustix::mm::{Advice, madvise};
use vm_memory::{GuestAddress, GuestMemoryBackend, GuestMemoryRegion};
use vmm_sys_util::ioctl::ioctl_with_mut_ref;

use super::locked;
use super::pages::HUGE_PAGE;
use crate::memory::residency::count_pages;
use crate::memory::{self, GuestMemory};
use crate::metrics::{Counter, Registry};
use crate::save::Parts;
use crate::seccomp::KVM_PRE_FAULT_MEMORY;

/// The most time after one round, well below the source's stall timeout.
const BUDGET_MAX: Duration = Duration::from_secs(10);
/// The most that is mapped between two looks at the clock.
const STEP_BYTES: u64 = 8 << 20;

/// Maps RAM in passes, and starts another pass whenever much more of it has been allocated.
pub struct Prefaulter {
    parts: Arc<Parts>,
    /// KVM has the ioctl since Linux 6.11, on hosts with two-dimensional paging.
    uses_kvm: bool,
    has_failed: bool,
    /// The guest addresses that remain in this pass, the next ones last.
    remaining: Vec<Range<u64>>,
    /// The allocated blocks at the start of the latest pass.
    blocks: u64,
    round_started: Instant,
    prefaulted: Counter,
    populated: Counter,
    spent_us: Counter,
}

impl Prefaulter {
    pub fn new(parts: &Arc<Parts>, metrics: &Registry) -> Self {
        let capability = KVM_CAP_PRE_FAULT_MEMORY.into();
        Self {
            parts: Arc::clone(parts),
            uses_kvm: parts.vm.check_extension_raw(capability) > 0,
            has_failed: false,
            remaining: Vec::new(),
            blocks: 0,
            round_started: Instant::now(),
            prefaulted: metrics.counter("migration.prefaulted_bytes_total"),
            populated: metrics.counter("migration.populated_bytes_total"),
            spent_us: metrics.counter("migration.prefault_us"),
        }
    }

    /// Works for at most half as long as the round took, so that the rounds still shrink.
    pub fn round_ended(&mut self) {
        let now = Instant::now();
        let budget = BUDGET_MAX.min((now - self.round_started) / 2);
        if !self.has_failed
            && let Err(error) = self.work_until(now + budget)
        {
            eprintln!("vmm: could not map guest memory before the switch-over: {error}");
            self.has_failed = true;
        }
        self.round_started = Instant::now();
        self.spent_us.add(super::micros(self.round_started - now));
    }

    fn work_until(&mut self, deadline: Instant) -> io::Result<()> {
        let ram = Arc::clone(&self.parts.memories[0]);
        if self.remaining.is_empty() {
            let file = memory::file(&ram).ok_or(io::ErrorKind::Unsupported)?;
            let blocks = fstat(file)?.st_blocks.unsigned_abs();
            if blocks > self.blocks + self.blocks / 8 {
                let ranges = self.parts.log.there().into_iter().rev();
                self.remaining = ranges.map(|it| it.start..it.start + it.size).collect();
                self.blocks = blocks;
            }
        }
        // Finding the end of data takes time in proportion to its length, so it is done once.
        let mut data = 0..0;
        while Instant::now() < deadline
            && let Some(range) = self.remaining.pop()
        {
            if data.is_empty() {
                data = next_data(&ram, &range)?;
            }
            let step = data.start..data.end.min(data.start + STEP_BYTES);
            if !step.is_empty() && !has_swapped_pages(&ram, &step) {
                self.map(&ram, &step)?;
            }
            data.start = step.end;
            if step.end < range.end {
                self.remaining.push(step.end..range.end);
            }
        }
        Ok(())
    }

    fn map(&mut self, ram: &GuestMemory, range: &Range<u64>) -> io::Result<()> {
        let bytes = range.end - range.start;
        if self.uses_kvm {
            match self.prefault(range) {
                Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => {
                    self.uses_kvm = false
                }
                result => return result.map(|()| self.prefaulted.add(bytes)),
            }
        }
        let slice = ram.get_slice(GuestAddress(range.start), bytes as usize);
        let slice = slice.map_err(io::Error::other)?;
        let start = slice.ptr_guard_mut().as_ptr().cast();
        // SAFETY: the range is within a live mapping, and populating it changes no content.
        unsafe { madvise(start, slice.len(), Advice::LinuxPopulateWrite) }?;
        self.populated.add(bytes);
        Ok(())
    }

    /// All vCPUs share the page tables, so any of them can fill these.
    fn prefault(&self, range: &Range<u64>) -> io::Result<()> {
        let vcpu = locked(&self.parts.vcpus[0]);
        let mut request = kvm_pre_fault_memory {
            gpa: range.start,
            size: range.end - range.start,
            ..Default::default()
        };
        while request.size > 0 {
            // SAFETY: the ioctl reads and updates one `kvm_pre_fault_memory`, which outlives it.
            if unsafe { ioctl_with_mut_ref(&*vcpu, KVM_PRE_FAULT_MEMORY.into(), &mut request) } < 0
            {
                let error = io::Error::last_os_error();
                if error.kind() != io::ErrorKind::Interrupted {
                    return Err(error);
                }
            }
        }
        Ok(())
    }
}

fn has_swapped_pages(ram: &GuestMemory, range: &Range<u64>) -> bool {
    let whole = range.start / HUGE_PAGE * HUGE_PAGE..range.end.next_multiple_of(HUGE_PAGE);
    count_pages(ram, &whole).is_some_and(|(_, swapped)| swapped > 0)
}

/// The first allocated addresses in a range within one region; empty and at its end if there are
/// none.
fn next_data(ram: &GuestMemory, range: &Range<u64>) -> io::Result<Range<u64>> {
    let region = ram.find_region(GuestAddress(range.start));
    let region = region.ok_or(io::ErrorKind::InvalidInput)?;
    let place = region.file_offset().ok_or(io::ErrorKind::Unsupported)?;
    let first = place.start() + (range.start - region.start_addr().0);
    let address = |offset: u64| range.end.min(range.start + (offset - first));
    match seek(place.file(), SeekFrom::Data(first)) {
        Ok(start) => Ok(address(start)..address(seek(place.file(), SeekFrom::Hole(start))?)),
        Err(Errno::NXIO) => Ok(range.end..range.end),
        Err(errno) => Err(errno.into()),
    }
}
