//! The pages that a migration has yet to send, handed out in batches.
//!
//! ```text
//!   collect: logs ─► backlog        claim: backlog ─► clear the batch in the logs ─► read and send
//! ```
//! Collecting leaves KVM's log as it is. A page is write-protected again only just before it is
//! read, so a write that precedes its turn costs neither a fault nor a second copy. No write is
//! lost, because a page is always read after its marks were cleared.
//!
//! The backlog stores only chunks that have dirty pages. The one step whose cost depends on the
//! size of the memory is the pass over KVM's bitmap in [`Backlog::collect`].

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use vm_memory::{GuestAddress, GuestMemoryBackend, GuestMemoryRegion};

use super::pages::{PAGE, words_of};
use super::{GuestLog, TrackError, Tracker, marks_of};
use crate::memory::GuestMemory;

const CHUNK_WORDS: usize = 64;
const WORD_BYTES: u64 = u64::BITS as u64 * PAGE;
const CHUNK_BYTES: u64 = CHUNK_WORDS as u64 * WORD_BYTES;
/// A batch ends when it has this much to send, or spans this many addresses. Clearing interrupts
/// every vCPU, so scattered pages share one call.
const BATCH_BYTES: u64 = CHUNK_BYTES;
const BATCH_SPAN: u64 = 1 << 30;

type Words = [u64; CHUNK_WORDS];
static CLEAN: Words = [0; CHUNK_WORDS];
static DIRTY: Words = [u64::MAX; CHUNK_WORDS];

/// Tracks a memory until it is dropped. At first, all of the guest's pages are dirty.
pub struct Backlog {
    tracker: Tracker,
    chunks: Chunks,
    /// The address at which the current sweep continues.
    cursor: u64,
    /// Receives KVM's bitmap, and is kept so that collecting allocates nothing.
    buffer: Vec<u64>,
    batch: Vec<u64>,
    is_final: bool,
}

/// Dirty pages by the address of their chunk, counted from the start of its region.
#[derive(Default)]
struct Chunks {
    /// `None` stands for a chunk that is entirely dirty.
    map: BTreeMap<u64, Option<Box<Words>>>,
    pages: u64,
}

impl Backlog {
    /// Starts tracking.
    ///
    /// # Errors
    /// Nothing is tracked.
    pub fn start(memory: Arc<GuestMemory>, log: Arc<dyn GuestLog>) -> Result<Self, TrackError> {
        let tracker = Tracker::start(memory, log)?;
        let mut chunks = Chunks::default();
        for range in tracker.log.there() {
            let pages = range.size.div_ceil(PAGE) as usize;
            let whole = pages / (CHUNK_WORDS * 64);
            for chunk in 0..whole as u64 {
                chunks.add(&tracker.memory, range.start + chunk * CHUNK_BYTES, &DIRTY);
            }
            for (word, bits) in words_of(whole * CHUNK_WORDS * 64..pages) {
                let start = range.start + word as u64 * WORD_BYTES;
                chunks.add(&tracker.memory, start, &[bits]);
            }
        }
        Ok(Self {
            tracker,
            chunks,
            cursor: 0,
            buffer: Vec::new(),
            batch: Vec::new(),
            is_final: false,
        })
    }

    /// The size of the backlog.
    pub fn bytes(&self) -> u64 {
        self.chunks.pages * PAGE
    }

    /// Adds the pages that were written since they were last claimed.
    ///
    /// # Errors
    /// The copy cannot be completed.
    pub fn collect(&mut self) -> Result<(), TrackError> {
        let (Tracker { memory, log, .. }, chunks) = (&self.tracker, &mut self.chunks);
        let mut add = |start, words: &[u64]| chunks.add(memory, start, words);
        log.peek(&mut self.buffer, &mut add)
            .map_err(TrackError::Log)?;
        for region in memory.iter() {
            let start = region.start_addr().0;
            marks_of(region).drain(|word, bits| add(start + word as u64 * WORD_BYTES, &[bits]));
        }
        Ok(())
    }

    /// Collects for the last time, when vCPUs and devices have stopped. Later claims protect nothing.
    ///
    /// # Errors
    /// The copy cannot be completed.
    pub fn collect_final(&mut self) -> Result<(), TrackError> {
        self.is_final = true;
        self.collect()
    }

    /// Removes the next batch of the sweep and returns its ranges, ascending and within one region.
    /// The caller reads them after this call. At the end of the memory, returns none and starts a
    /// new sweep. A sweep returns each page at most once.
    ///
    /// # Errors
    /// The copy cannot be completed.
    pub fn claim(&mut self) -> Result<Vec<Range<u64>>, TrackError> {
        let Tracker { memory, log, .. } = &self.tracker;
        let mut runs = Vec::new();
        let first = self.chunks.next(self.cursor);
        let first = first.and_then(|first| Some((first, memory.find_region(GuestAddress(first))?)));
        let Some((first, region)) = first else {
            self.cursor = 0;
            return Ok(runs);
        };
        let region_start = region.start_addr().0;
        let end = (first + BATCH_SPAN).min(region_start + region.len());
        let before = self.chunks.pages;
        self.batch.clear();
        while (before - self.chunks.pages) * PAGE < BATCH_BYTES
            && let Some(start) = self.chunks.next(self.cursor).filter(|start| *start < end)
        {
            let words = self.chunks.remove(start);
            self.cursor = start + 1;
            push_runs(&mut runs, start, &words);
            if !self.is_final {
                let first_word = ((start - region_start) / WORD_BYTES) as usize;
                marks_of(region).clear(first_word, &words);
                let skipped = ((start - first) / WORD_BYTES) as usize;
                self.batch.resize(skipped, 0);
                self.batch.extend(words);
            }
        }
        if !self.is_final {
            log.clear(first, &self.batch).map_err(TrackError::Log)?;
        }
        Ok(runs)
    }
}

impl Chunks {
    fn next(&self, from: u64) -> Option<u64> {
        self.map.range(from..).next().map(|(start, _)| *start)
    }

    /// Adds a bitmap that begins a multiple of 64 pages after the start of its region.
    fn add(&mut self, memory: &GuestMemory, start: u64, mut words: &[u64]) {
        let Some((_, offset)) = memory.to_region_addr(GuestAddress(start)) else {
            return;
        };
        let mut chunk = start - offset.0 % CHUNK_BYTES;
        let mut first = (offset.0 % CHUNK_BYTES / WORD_BYTES) as usize;
        while !words.is_empty() {
            let piece;
            (piece, words) = words.split_at(words.len().min(CHUNK_WORDS - first));
            // Comparing slices uses the C library's vector code.
            if piece != &CLEAN[..piece.len()] {
                self.merge(chunk, first, piece);
            }
            (chunk, first) = (chunk + CHUNK_BYTES, 0);
        }
    }

    fn merge(&mut self, chunk: u64, first: usize, piece: &[u64]) {
        let entry = self.map.entry(chunk);
        let entry = entry.or_insert_with(|| Some(Box::new(CLEAN)));
        let Some(words) = entry else { return };
        for (word, bits) in words[first..].iter_mut().zip(piece) {
            self.pages += u64::from((bits & !*word).count_ones());
            *word |= bits;
        }
        if **words == DIRTY {
            *entry = None;
        }
    }

    fn remove(&mut self, chunk: u64) -> Words {
        let words = self.map.remove(&chunk);
        let words = words.map_or(CLEAN, |words| words.map_or(DIRTY, |words| *words));
        let counts = words.iter().map(|word| u64::from(word.count_ones()));
        self.pages -= counts.sum::<u64>();
        words
    }
}

/// Appends the ranges of a bitmap, joining those that touch.
fn push_runs(runs: &mut Vec<Range<u64>>, start: u64, words: &[u64]) {
    for (base, word) in (start..).step_by(WORD_BYTES as usize).zip(words) {
        let mut bits = *word;
        while bits != 0 {
            let first = bits.trailing_zeros();
            let end = first + (bits >> first).trailing_ones();
            bits &= u64::MAX.checked_shl(end).unwrap_or(0);
            let run = base + u64::from(first) * PAGE..base + u64::from(end) * PAGE;
            match runs.last_mut() {
                Some(last) if last.end == run.start => last.end = run.end,
                _ => runs.push(run),
            }
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::BTreeSet;
    use std::io;
    use std::sync::Mutex;

    use proptest::prelude::*;
    use vm_memory::Bytes;

    use super::*;
    use crate::dirty::Logged;
    use crate::machine::RamRange;

    /// KVM's log with manual protection: a page stays dirty until it is cleared.
    pub struct ManualLog {
        ranges: Vec<RamRange>,
        dirty: Mutex<BTreeSet<u64>>,
        cleared_words: Mutex<usize>,
    }

    impl ManualLog {
        pub fn new(ranges: &[RamRange]) -> Arc<Self> {
            Arc::new(Self {
                ranges: ranges.to_vec(),
                dirty: Mutex::default(),
                cleared_words: Mutex::default(),
            })
        }

        pub fn write(&self, address: u64) {
            self.dirty.lock().unwrap().insert(address);
        }
    }

    impl GuestLog for ManualLog {
        fn start(&self) -> io::Result<()> {
            Ok(())
        }

        fn stop(&self) {}

        fn there(&self) -> Vec<RamRange> {
            self.ranges.clone()
        }

        fn take(&self) -> io::Result<Vec<Logged>> {
            panic!("a backlog never clears the whole log")
        }

        fn peek(&self, _: &mut Vec<u64>, found: &mut dyn FnMut(u64, &[u64])) -> io::Result<()> {
            for address in self.dirty.lock().unwrap().iter() {
                let bit = address % WORD_BYTES / PAGE;
                found(address - bit * PAGE, &[1 << bit]);
            }
            Ok(())
        }

        fn clear(&self, start: u64, words: &[u64]) -> io::Result<()> {
            *self.cleared_words.lock().unwrap() += words.len();
            let mut runs = Vec::new();
            push_runs(&mut runs, start, words);
            let mut dirty = self.dirty.lock().unwrap();
            dirty.retain(|page| !runs.iter().any(|run| run.contains(page)));
            Ok(())
        }
    }

    /// Neither region is a whole number of chunks or words, and the second is not aligned to a chunk.
    const RANGES: [RamRange; 2] = [
        RamRange {
            start: 0,
            size: 2 * CHUNK_BYTES + 70 * PAGE,
        },
        RamRange {
            start: (4 << 30) + WORD_BYTES,
            size: CHUNK_BYTES + 3 * PAGE,
        },
    ];

    fn start(ranges: &[RamRange]) -> (Arc<GuestMemory>, Arc<ManualLog>, Backlog) {
        let memory = Arc::new(crate::memory::create(ranges).unwrap());
        let log = ManualLog::new(ranges);
        let backlog = Backlog::start(Arc::clone(&memory), log.clone()).unwrap();
        (memory, log, backlog)
    }

    fn sweep(backlog: &mut Backlog) -> Vec<Range<u64>> {
        let batches = std::iter::repeat_with(|| backlog.claim().unwrap());
        let batches = batches.take_while(|runs| !runs.is_empty());
        batches.flatten().collect()
    }

    #[test]
    fn a_page_that_is_written_before_its_turn_is_sent_once() {
        let (memory, log, mut backlog) = start(&RANGES);
        assert_eq!(backlog.bytes(), RANGES[0].size + RANGES[1].size);
        assert_eq!(backlog.claim().unwrap().pop(), Some(0..CHUNK_BYTES));
        for chunk in [0, CHUNK_BYTES] {
            log.write(chunk + PAGE);
            let by_device = GuestAddress(chunk + 5 * PAGE);
            memory.write_obj(1u8, by_device).unwrap();
        }
        sweep(&mut backlog);
        backlog.collect().unwrap();
        assert_eq!(sweep(&mut backlog), [PAGE..2 * PAGE, 5 * PAGE..6 * PAGE]);
    }

    #[test]
    fn the_last_round_of_a_large_guest_stores_only_its_dirty_chunks_and_clears_nothing() {
        let (start_at, size) = (0, 64 << 30);
        let (memory, log, mut backlog) = start(&[RamRange {
            start: start_at,
            size,
        }]);
        assert!(backlog.chunks.map.values().all(Option::is_none));
        sweep(&mut backlog);
        *log.cleared_words.lock().unwrap() = 0;
        log.write(0);
        memory.write_obj(1u8, GuestAddress(size - 1)).unwrap();
        backlog.collect_final().unwrap();
        assert_eq!(backlog.chunks.map.len(), 2);
        assert_eq!(sweep(&mut backlog), [0..PAGE, size - PAGE..size]);
        assert_eq!(*log.cleared_words.lock().unwrap(), 0);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn every_page_is_claimed_after_its_last_write(
            steps in prop::collection::vec((0..5u8, 0..2usize, any::<u64>()), 0..60),
        ) {
            let (memory, log, mut backlog) = start(&RANGES);
            let mut stale = BTreeSet::new();
            for (step, region, offset) in steps {
                let page = RANGES[region].start + offset % RANGES[region].size / PAGE * PAGE;
                match step {
                    0 => log.write(page),
                    1 => memory.write_obj(1u8, GuestAddress(page)).unwrap(),
                    2 => backlog.collect().unwrap(),
                    _ => {
                        let runs = backlog.claim().unwrap();
                        stale.retain(|page| !runs.iter().any(|run| run.contains(page)));
                    }
                }
                stale.extend((step < 2).then_some(page));
            }
            backlog.collect_final().unwrap();
            let bytes = backlog.bytes();
            let runs = [sweep(&mut backlog), sweep(&mut backlog)].concat();
            prop_assert_eq!(runs.iter().map(|run| run.end - run.start).sum::<u64>(), bytes);
            prop_assert!(stale.iter().all(|page| runs.iter().any(|run| run.contains(page))));
            prop_assert_eq!(backlog.bytes(), 0);
        }
    }
}
