//! Where on the host the guest's memory is.
#![allow(unsafe_code)] // UNSAFETY: advice on mappings, and from which NUMA nodes their pages come, cannot be checked by the compiler.

use std::io;

use rustix::mm::Advice;
use vm_memory::{GuestAddress, GuestMemoryBackend, GuestMemoryRegion};

use super::{GuestMemory, MemoryError, file};
use crate::machine::RamRange;
use crate::thread_pool::ThreadPool;

/// Pages come from these nodes as long as they have some (linux/mempolicy.h, since 5.15).
const MPOL_PREFERRED_MANY: usize = 5;
/// What a file on hugetlbfs tells as its file system's kind (linux/magic.h).
const HUGETLBFS_MAGIC: i64 = 0x9584_58f6;
/// What one thread allocates at a time: a multiple of every page size.
const FILL_BYTES: usize = 1 << 30;

/// Has the pages of these ranges come from these NUMA nodes of the host, by number below 1024, as long as they have some; from any if there
/// are none. For all processes that have this memory, and for pages that are not there yet.
///
/// # Errors
/// The host has no such node, or the ranges are not memory.
pub fn near(memory: &GuestMemory, ranges: &[RamRange], nodes: &[u16]) -> Result<(), MemoryError> {
    if nodes.is_empty() {
        return Ok(());
    }
    let mut words = [0u64; 16];
    for node in nodes {
        if let Some(word) = words.get_mut(usize::from(node / 64)) {
            *word |= 1 << (node % 64);
        }
    }
    for range in ranges {
        let size = usize::try_from(range.size).map_err(|_| MemoryError::Ranges)?;
        let place = memory.get_slice(GuestAddress(range.start), size);
        let place = place.map_err(|_| MemoryError::Ranges)?;
        // SAFETY: the range is within a live mapping; where its pages are does not change what is in them. The set of nodes is as long as
        // said, of which the kernel takes one bit less.
        let answer = unsafe {
            libc::syscall(
                libc::SYS_mbind,
                place.ptr_guard_mut().as_ptr(),
                size,
                MPOL_PREFERRED_MANY,
                words.as_ptr(),
                words.len() * 64 + 1,
                0,
            )
        };
        if answer != 0 {
            return Err(MemoryError::Place {
                nodes: nodes.to_vec(),
                source: io::Error::last_os_error(),
            });
        }
    }
    Ok(())
}

/// Allocates all pages in steps, on several threads, because the kernel has to zero every page.
/// Huge pages must be allocated before their first use: a fault on a missing one kills the process.
///
/// # Errors
/// The host has not as many.
pub fn fill(memory: &GuestMemory, threads: usize) -> impl Iterator<Item = Result<(), MemoryError>> {
    let mib = memory.iter().map(|region| region.len()).sum::<u64>() >> 20;
    let mut parts = memory.iter().flat_map(|region| {
        let (start, size) = (region.as_ptr() as usize, region.len() as usize);
        let offsets = (0..size).step_by(FILL_BYTES);
        offsets.map(move |at| (start + at, FILL_BYTES.min(size - at)))
    });
    // Without helpers, the calling thread does all the work.
    let pool = ThreadPool::new("huge-pages", threads.saturating_sub(1)).unwrap_or_default();
    std::iter::from_fn(move || {
        let step = Vec::from_iter(parts.by_ref().take(threads.clamp(1, 16)));
        let results = pool.map(step, |(start, size)| {
            // SAFETY: the part is within a live mapping, and the advice changes no content.
            unsafe { rustix::mm::madvise(start as *mut _, size, Advice::LinuxPopulateWrite) }
        });
        let filled = results
            .into_iter()
            .reduce(Result::and)?
            .map_err(io::Error::from);
        Some(filled.map_err(|source| MemoryError::HugePages { mib, source }))
    })
}

/// Whether it consists of huge pages.
///
/// # Errors
/// The kernel does not say.
pub fn is_huge(memory: &GuestMemory) -> io::Result<bool> {
    let Some(file) = file(memory) else {
        return Ok(false);
    };
    Ok(rustix::fs::fstatfs(file)?.f_type == HUGETLBFS_MAGIC)
}
