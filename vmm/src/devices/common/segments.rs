//! Scatter-gather lists of guest memory.

use vm_memory::{Bytes, GuestAddress, GuestMemoryBackend, GuestMemoryRegion};

use crate::disk::IoVec;
use crate::memory::{GuestMemory, GuestRegion};

/// A part of guest memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Segment {
    /// Where it begins.
    pub addr: GuestAddress,
    /// Bytes; never zero.
    pub len: u32,
}

/// Remembers the region of the previous segment, which saves a search for each page of a request.
#[derive(Default)]
pub(crate) struct RegionCache<'m>(Option<&'m GuestRegion>);

impl<'m> RegionCache<'m> {
    /// Where a segment is in this process, if one region contains all of it.
    pub(crate) fn host_address(
        &mut self,
        mem: &'m GuestMemory,
        segment: Segment,
    ) -> Option<*mut u8> {
        let within = |region: &GuestRegion| {
            let offset = segment.addr.0.checked_sub(region.start_addr().0)?;
            let end = offset.checked_add(u64::from(segment.len))?;
            (end <= GuestMemoryRegion::len(region))
                .then(|| region.as_ptr().wrapping_add(offset as usize))
        };
        if let Some(address) = self.0.and_then(within) {
            return Some(address);
        }
        self.0 = GuestMemoryBackend::find_region(mem, segment.addr);
        self.0.and_then(within)
    }
}

/// One side of a chain: the buffers the device may read, or those it may write.
#[derive(Debug, Clone, Default)]
pub struct Segments {
    list: Vec<Segment>,
    len: u64,
}

impl Segments {
    /// With room for `capacity` segments.
    pub fn with_capacity(capacity: usize) -> Self {
        Self {
            list: Vec::with_capacity(capacity),
            len: 0,
        }
    }

    /// Bytes in all.
    pub fn len(&self) -> u64 {
        self.len
    }

    /// Whether there is nothing.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The segments in order.
    pub fn iter(&self) -> impl Iterator<Item = Segment> + '_ {
        self.list.iter().copied()
    }

    /// Forgets all segments and keeps the room.
    pub fn clear(&mut self) {
        self.list.clear();
        self.len = 0;
    }

    /// Appends a segment.
    pub fn push(&mut self, segment: Segment) {
        self.list.push(segment);
        self.len += u64::from(segment.len);
    }

    /// Takes `count` bytes away from the front; false, and nothing is taken, if there are fewer.
    pub fn advance(&mut self, count: u64) -> bool {
        if count > self.len {
            return false;
        }
        let mut left = count;
        let mut gone = 0;
        for segment in &mut self.list {
            let here = left.min(u64::from(segment.len));
            left -= here;
            if here == u64::from(segment.len) {
                gone += 1;
            } else {
                // In range: the whole segment was checked when it was gathered.
                segment.addr = GuestAddress(segment.addr.0.wrapping_add(here));
                segment.len -= here as u32;
                break;
            }
        }
        self.list.drain(..gone);
        self.len -= count;
        true
    }

    /// Keeps only the first `count` bytes.
    pub fn truncate(&mut self, count: u64) {
        let mut left = count;
        self.list.retain_mut(|segment| {
            segment.len = left.min(segment.len.into()) as u32;
            left -= u64::from(segment.len);
            segment.len > 0
        });
        self.len = count - left;
    }

    /// Where the byte at `offset` is.
    pub fn address_of(&self, offset: usize) -> Option<GuestAddress> {
        let mut left = offset as u64;
        for segment in &self.list {
            if left < u64::from(segment.len) {
                return Some(GuestAddress(segment.addr.0.wrapping_add(left)));
            }
            left -= u64::from(segment.len);
        }
        None
    }

    /// Takes the last byte away and says where it is.
    pub fn pop_last_byte(&mut self) -> Option<GuestAddress> {
        let last = self.list.last_mut()?;
        let at = GuestAddress(last.addr.0.wrapping_add(u64::from(last.len) - 1));
        last.len -= 1;
        if last.len == 0 {
            self.list.pop();
        }
        self.len -= 1;
        Some(at)
    }

    /// Copies the first `data.len()` bytes out of guest memory; false if there are fewer.
    pub fn read(&self, mem: &GuestMemory, data: &mut [u8]) -> bool {
        let mut rest = data;
        for segment in &self.list {
            let here = rest.len().min(segment.len as usize);
            let (now, later) = rest.split_at_mut(here);
            if mem.read_slice(now, segment.addr).is_err() {
                return false;
            }
            rest = later;
            if rest.is_empty() {
                break;
            }
        }
        rest.is_empty()
    }

    /// Copies `data` to the front of the segments; says how many bytes had room.
    pub fn write(&self, mem: &GuestMemory, data: &[u8]) -> usize {
        let mut rest = data;
        for segment in &self.list {
            if rest.is_empty() {
                break;
            }
            let (now, later) = rest.split_at(rest.len().min(segment.len as usize));
            if mem.write_slice(now, segment.addr).is_err() {
                break;
            }
            rest = later;
        }
        data.len() - rest.len()
    }

    /// Appends where the segments are in this process, for a system call; false if they are not in guest memory.
    pub fn host_buffers(&self, mem: &GuestMemory, buffers: &mut Vec<IoVec>) -> bool {
        let mut regions = RegionCache::default();
        for segment in self.list.iter().filter(|it| it.len > 0) {
            if let Some(address) = regions.host_address(mem, *segment) {
                buffers.push(IoVec::new(address, segment.len as usize));
                continue;
            }
            for slice in GuestMemoryBackend::get_slices(mem, segment.addr, segment.len as usize) {
                let Ok(slice) = slice else { return false };
                buffers.push(IoVec::new(slice.ptr_guard_mut().as_ptr(), slice.len()));
            }
        }
        true
    }
}
