//! Guest memory in frames: page data, then a table of ranges, then the number of ranges.
//!
//! Memory is read through its file, which allocates no pages for holes, into a buffer that fits the
//! processor's cache. The checksum therefore covers a stable copy while the guest keeps writing.
//! Only short runs of later rounds are read from the mapping, which saves a system call each.
#![allow(unsafe_code)] // UNSAFETY: advice on the mapping of guest memory.

use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use rustix::mm::{Advice, madvise};
use vm_memory::{Bytes, GuestAddress, GuestMemoryBackend};

use super::delta::{self, Change, PageCache};
use super::error::host;
use super::frame::{Kind, Stream, Transport};
use super::{MigrationError, locked};
use crate::memory::GuestMemory;
use crate::memory::residency::is_hole;
use crate::save::memory::{PAGE, look_into, runs};

/// The most page data in a frame, and the longest range.
const DATA_BYTES: usize = 256 << 10;
const RANGE_BYTES: usize = 16;
/// A frame is sent after scanning this much, so that a long run of zeros is no stall.
const SCAN_BYTES: usize = 32 << 20;
pub const HUGE_PAGE: u64 = 2 << 20;
/// Longer runs may be holes that a balloon has left, which a read from the mapping would fill.
const MAPPED_BYTES: u64 = 32 << 10;
/// From this length on, one system call to map a range is cheaper than its page faults.
const POPULATE_BYTES: usize = 64 << 10;

/// The encodings of a range. The numbers are part of the format.
const PLAIN: u8 = 0;
const ZERO: u8 = 1;
const DELTA: u8 = 2;

/// Guest addresses within one region of the memory with this index.
pub type Span = (usize, Range<u64>);

/// Whether zero pages need to be described.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Zeros {
    /// The destination's memory is still untouched.
    Skip,
    /// The destination may hold older contents.
    Send,
}

/// Packs pages into frames.
pub struct Packer {
    /// Set for the rounds that send deltas. All streams share it.
    pub cache: Option<Arc<Mutex<PageCache>>>,
    buffer: Vec<u8>,
    filled: usize,
    scanned: usize,
    table: Vec<u8>,
}

impl Packer {
    pub fn new() -> Self {
        let table_bytes = (SCAN_BYTES + DATA_BYTES) / PAGE * RANGE_BYTES;
        Self {
            cache: None,
            buffer: vec![0; DATA_BYTES + table_bytes + size_of::<u32>()],
            filled: 0,
            scanned: 0,
            table: Vec::new(),
        }
    }

    /// Sends the current contents of the spans.
    pub fn send(
        &mut self,
        memories: &[Arc<GuestMemory>],
        spans: impl Iterator<Item = Span>,
        zeros: Zeros,
        stream: &mut Stream<impl Transport>,
    ) -> Result<(), MigrationError> {
        let cache = self.cache.clone();
        for (memory, mut span) in spans {
            if zeros == Zeros::Skip && is_hole(&memories[memory], &span) {
                continue;
            }
            let is_mapped = zeros == Zeros::Send && span.end - span.start <= MAPPED_BYTES;
            let read = if is_mapped { read_mapped } else { read };
            while !span.is_empty() {
                let room = (DATA_BYTES - self.filled) / PAGE * PAGE;
                let length = ((span.end - span.start) as usize).min(room);
                read(
                    &memories[memory],
                    span.start,
                    &mut self.buffer[self.filled..][..length],
                )?;
                match cache.as_deref() {
                    Some(cache) => self.encode(memory, span.start, length, &mut locked(cache)),
                    None => self.compact(memory, span.start, length, zeros),
                }
                self.scanned += length;
                span.start += length as u64;
                // A nearly full buffer would split long runs of zeros into many small reads.
                if self.filled > DATA_BYTES * 3 / 4 || self.scanned >= SCAN_BYTES {
                    self.emit(stream)?;
                }
            }
        }
        match self.table.is_empty() {
            true => Ok(()),
            false => self.emit(stream),
        }
    }

    /// Removes the zero pages from the bytes that were just read, and lists their ranges.
    fn compact(&mut self, memory: usize, address: u64, length: usize, zeros: Zeros) {
        let (base, mut at) = (self.filled, 0);
        while at < length {
            let run = runs(&self.buffer[base + at..base + length]).next();
            let data = run.map_or(length..length, |run| at + run.start..at + run.end);
            for (range, encoding) in [(at..data.start, ZERO), (data.clone(), PLAIN)] {
                if !range.is_empty() && (encoding == PLAIN || zeros == Zeros::Send) {
                    self.list(memory, address + range.start as u64, range.len(), encoding);
                }
            }
            if base + data.start != self.filled {
                self.buffer
                    .copy_within(base + data.start..base + data.end, self.filled);
            }
            self.filled += data.len();
            at = data.end;
        }
    }

    /// Replaces each page that was just read with its shortest encoding. None exceeds a page, so
    /// the output never overwrites the next one.
    fn encode(&mut self, memory: usize, start: u64, length: usize, cache: &mut PageCache) {
        let base = self.filled;
        for offset in (0..length).step_by(PAGE) {
            let (at, address) = (base + offset, start + offset as u64);
            let page = &self.buffer[at..].as_chunks::<PAGE>().0[0];
            let is_zero = runs(page).next().is_none();
            let encoding = match cache.update((memory, address), page) {
                Change::None => continue,
                _ if is_zero => ZERO,
                Change::Delta(delta) => {
                    self.buffer[self.filled..][..delta.len()].copy_from_slice(delta);
                    self.filled += delta.len();
                    DELTA
                }
                Change::Whole => {
                    self.buffer.copy_within(at..at + PAGE, self.filled);
                    self.filled += PAGE;
                    PLAIN
                }
            };
            self.list(memory, address, PAGE, encoding);
        }
    }

    fn list(&mut self, memory: usize, address: u64, length: usize, encoding: u8) {
        self.table.extend(address.to_le_bytes());
        self.table.extend((length as u32).to_le_bytes());
        self.table.extend([memory as u8, encoding, 0, 0]);
    }

    fn emit(&mut self, stream: &mut Stream<impl Transport>) -> Result<(), MigrationError> {
        let count = (self.table.len() / RANGE_BYTES) as u32;
        self.table.extend(count.to_le_bytes());
        let end = self.filled + self.table.len();
        self.buffer[self.filled..end].copy_from_slice(&self.table);
        self.table.clear();
        (self.filled, self.scanned) = (0, 0);
        stream.send(Kind::Pages, &self.buffer[..end])
    }
}

fn read(memory: &GuestMemory, address: u64, bytes: &mut [u8]) -> Result<(), MigrationError> {
    let read = look_into(memory, address, bytes).map_err(io::Error::other);
    read.map_err(host("read guest memory"))
}

fn read_mapped(memory: &GuestMemory, address: u64, bytes: &mut [u8]) -> Result<(), MigrationError> {
    let read = memory.read_slice(bytes, GuestAddress(address));
    read.map_err(io::Error::other)
        .map_err(host("read guest memory"))
}

/// Writes an untrusted frame to guest memory.
pub fn apply(memories: &[Arc<GuestMemory>], payload: &[u8]) -> Result<(), MigrationError> {
    let invalid = || MigrationError::Damaged("invalid page range");
    let (rest, count) = payload.split_last_chunk().ok_or_else(invalid)?;
    let table_bytes = u32::from_le_bytes(*count) as usize * RANGE_BYTES;
    let (mut data, table) = rest.split_at(rest.len().checked_sub(table_bytes).ok_or_else(invalid)?);
    for range in table.as_chunks::<RANGE_BYTES>().0 {
        let [address @ .., a, b, c, d, memory, encoding, 0, 0] = *range else {
            return Err(invalid());
        };
        let address = u64::from_le_bytes(address);
        let length = u32::from_le_bytes([a, b, c, d]) as usize;
        if length > DATA_BYTES || !(address as usize | length).is_multiple_of(PAGE) {
            return Err(invalid());
        }
        let memory = memories.get(usize::from(memory)).ok_or_else(invalid)?;
        let target = memory
            .get_slice(GuestAddress(address), length)
            .map_err(|_| invalid())?;
        if encoding == DELTA && length == PAGE {
            delta::decode(&mut data, |at, line| target.write_slice(line, at).ok())
                .ok_or_else(invalid)?;
            continue;
        }
        if encoding == PLAIN {
            if length >= POPULATE_BYTES {
                let start = target.ptr_guard_mut().as_ptr().cast();
                // SAFETY: `target` is part of a live mapping, and the advice changes no content.
                // If it fails, the copy takes the page faults.
                let _ = unsafe { madvise(start, length, Advice::LinuxPopulateWrite) };
            }
            target.copy_from(data.split_off(..length).ok_or_else(invalid)?);
            continue;
        }
        if encoding != ZERO {
            return Err(invalid());
        }
        // Clearing only what holds data leaves holes unallocated and huge pages whole.
        let mut old = vec![0; length];
        read(memory, address, &mut old)?;
        for page in runs(&old).flat_map(|run| run.step_by(PAGE)) {
            target
                .write_slice(&[0; PAGE], page)
                .map_err(|_| invalid())?;
        }
    }
    match data {
        [] => Ok(()),
        _ => Err(invalid()),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::dirty::Pages;
    use crate::dirty::tests::tracker_from_the_beginning;
    use crate::machine::RamRange;
    use crate::migration::frame::tests::replay;

    const SIZE: usize = 3 << 20;
    const STARTS: [u64; 2] = [0, 4 << 30];

    fn memory() -> [Arc<GuestMemory>; 1] {
        let ranges = STARTS.map(|start| RamRange {
            start,
            size: SIZE as u64,
        });
        [Arc::new(crate::memory::create(&ranges).unwrap())]
    }

    /// Returns the length of the stream.
    fn copy(
        from: &[Arc<GuestMemory>],
        to: &[Arc<GuestMemory>],
        dirty: Pages,
        zeros: Zeros,
    ) -> usize {
        copy_with(&mut Packer::new(), from, to, dirty, zeros)
    }

    fn copy_with(
        packer: &mut Packer,
        from: &[Arc<GuestMemory>],
        to: &[Arc<GuestMemory>],
        dirty: Pages,
        zeros: Zeros,
    ) -> usize {
        let mut writer = replay(&[]);
        packer
            .send(from, dirty.runs().map(|run| (0, run)), zeros, &mut writer)
            .unwrap();
        let mut reader = replay(&writer.transport.output);
        for _ in 0..writer.frames_sent() {
            apply(to, reader.receive(&[Kind::Pages]).unwrap().1).unwrap();
        }
        writer.transport.output.len()
    }

    #[test]
    fn zero_pages_are_neither_sent_nor_allocated() {
        let (from, to) = (memory(), memory());
        assert_eq!(copy(&from, &to, Pages::all(&from[0]), Zeros::Skip), 0);
        assert!(copy(&from, &to, Pages::all(&from[0]), Zeros::Send) < 1000);
        for [memory] in [from, to] {
            let file = crate::memory::file(&memory).unwrap();
            assert_eq!(rustix::fs::fstat(file).unwrap().st_blocks, 0);
        }
    }

    #[test]
    fn only_a_range_without_any_page_is_a_hole() {
        let [memory] = memory();
        let whole = STARTS.map(|start| start..start + HUGE_PAGE);
        if !is_hole(&memory, &whole[1]) {
            return println!("SKIP: the kernel has no cachestat");
        }
        let last = GuestAddress(whole[1].end - 1);
        memory.write_obj(1u8, last).unwrap();
        assert_eq!(whole.map(|span| is_hole(&memory, &span)), [true, false]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 16, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        /// The writes overlap and restore earlier contents, and some rounds exceed the cache.
        #[test]
        fn deltas_reproduce_memory_after_every_round(
            rounds in prop::collection::vec(prop::collection::vec((0..96 * PAGE, 0..19u32, 0..3u8), 0..24), 8..24),
            cached_pages in 32..160usize,
        ) {
            let (from, to) = (memory(), memory());
            let mut tracker = tracker_from_the_beginning(&from[0]);
            copy(&from, &to, tracker.round().unwrap(), Zeros::Skip);
            let cache = Arc::new(Mutex::new(PageCache::new((cached_pages * PAGE) as u64)));
            let mut packer = Packer::new();
            for (round, writes) in rounds.iter().enumerate() {
                for &(offset, bits, value) in writes {
                    let bytes = vec![value; 1 << bits];
                    from[0].write_slice(&bytes, GuestAddress(offset as u64)).unwrap();
                }
                let dirty = tracker.round().unwrap();
                let fits = locked(&cache).start_round(dirty.bytes(), round + 1 == rounds.len());
                packer.cache = fits.then(|| Arc::clone(&cache));
                copy_with(&mut packer, &from, &to, dirty, Zeros::Send);
                let (mut expected, mut actual) = (vec![0; 160 * PAGE], vec![0; 160 * PAGE]);
                read(&from[0], 0, &mut expected).unwrap();
                read(&to[0], 0, &mut actual).unwrap();
                prop_assert!(expected == actual);
            }
        }

        #[test]
        fn rounds_reproduce_memory_including_pages_that_became_zero(
            rounds in prop::collection::vec(prop::collection::vec((0..2usize, 0..SIZE, 0..20u32, 0..3u8), 0..60), 1..4),
        ) {
            let (from, to) = (memory(), memory());
            let mut tracker = tracker_from_the_beginning(&from[0]);
            let mut zeros = Zeros::Skip;
            for writes in rounds {
                for (region, offset, bits, value) in writes {
                    let bytes = vec![value; (SIZE - offset).min(1 << bits)];
                    let address = GuestAddress(STARTS[region] + offset as u64);
                    from[0].write_slice(&bytes, address).unwrap();
                }
                copy(&from, &to, tracker.round().unwrap(), zeros);
                zeros = Zeros::Send;
            }
            for start in STARTS {
                let (mut expected, mut actual) = (vec![0; SIZE], vec![0; SIZE]);
                read(&from[0], start, &mut expected).unwrap();
                read(&to[0], start, &mut actual).unwrap();
                prop_assert!(expected == actual);
            }
        }
    }
}
