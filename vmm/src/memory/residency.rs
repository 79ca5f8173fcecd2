//! Asks the kernel which parts of guest memory have pages.
#![allow(unsafe_code)] // UNSAFETY: rustix lacks `cachestat`.

use std::ops::Range;
use std::os::fd::AsRawFd;

use vm_memory::{GuestAddress, GuestMemoryBackend, GuestMemoryRegion};

use super::{GuestMemory, HUGE_PAGE};
use crate::seccomp::SYS_CACHESTAT;

/// Whether a range certainly has no page, in memory or in swap. False where the kernel cannot say:
/// before Linux 6.5, and for hugetlbfs. Unlike `SEEK_DATA`, `cachestat(2)` also counts a huge page
/// that is still being assembled.
pub(crate) fn is_hole(memory: &GuestMemory, span: &Range<u64>) -> bool {
    count_pages(memory, span).is_some_and(|(resident, swapped)| resident == 0 && swapped == 0)
}

/// The resident and the swapped pages in a range of whole huge pages. A page that swap has lost
/// still counts as swapped, so it is read, which fails.
pub(crate) fn count_pages(memory: &GuestMemory, span: &Range<u64>) -> Option<(u64, u64)> {
    let (region, offset) = memory.to_region_addr(GuestAddress(span.start))?;
    let place = region.file_offset()?;
    let (fd, range) = (
        place.file().as_raw_fd(),
        [place.start() + offset.0, span.end - span.start],
    );
    // Counts are unreliable for part of a huge page that is being split or assembled.
    if !(range[0] | range[1]).is_multiple_of(HUGE_PAGE) {
        return None;
    }
    let mut counts = [u64::MAX; 5];
    // SAFETY: the kernel reads `struct cachestat_range` and writes `struct cachestat`, which are two
    // and five 64-bit numbers. Both arrays outlive the call.
    let result =
        unsafe { libc::syscall(SYS_CACHESTAT, fd, range.as_ptr(), counts.as_mut_ptr(), 0) };
    let [cached, _dirty, _writeback, evicted, _recently_evicted] = counts;
    (result == 0).then_some((cached, evicted))
}
