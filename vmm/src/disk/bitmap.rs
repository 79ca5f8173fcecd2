//! A dirty-block bitmap: the parts of a disk that have changed since they were last copied.

use std::ops::Range;

/// Bytes per bit. Equals the cluster size of our qcow2 images; 1 TiB needs a 2 MiB bitmap.
pub const BLOCK_BYTES: u64 = 64 << 10;

/// One bit per block of a disk. All offsets and ranges are in bytes.
#[derive(Debug, Clone)]
pub struct DirtyBitmap {
    words: Vec<u64>,
    size: u64,
    dirty_blocks: u64,
}

impl DirtyBitmap {
    /// Creates a clean bitmap for a disk of `size` bytes.
    pub fn new(size: u64) -> Self {
        Self {
            words: vec![0; size.div_ceil(BLOCK_BYTES * 64) as usize],
            size,
            dirty_blocks: 0,
        }
    }

    /// Marks every block that `range` touches. Bytes past the end of the disk are ignored.
    pub fn mark(&mut self, range: Range<u64>) {
        self.update(range, |word, mask| word | mask);
    }

    /// Clears every block that `range` touches.
    pub fn clear(&mut self, range: Range<u64>) {
        self.update(range, |word, mask| word & !mask);
    }

    fn update(&mut self, range: Range<u64>, change: impl Fn(u64, u64) -> u64) {
        let range = whole_blocks(range, self.size);
        let (mut block, end) = (range.start / BLOCK_BYTES, range.end.div_ceil(BLOCK_BYTES));
        while block < end {
            let bits = (64 - block % 64).min(end - block);
            let word = &mut self.words[(block / 64) as usize];
            self.dirty_blocks -= u64::from(word.count_ones());
            *word = change(*word, (u64::MAX >> (64 - bits)) << (block % 64));
            self.dirty_blocks += u64::from(word.count_ones());
            block += bits;
        }
    }

    /// Marks the blocks that are dirty in `other`, a bitmap of the same size.
    pub fn join(&mut self, other: &Self) {
        // Clean words are skipped, so that their pages stay unallocated.
        for (word, more) in self.words.iter_mut().zip(&other.words) {
            if *more != 0 {
                self.dirty_blocks += u64::from((more & !*word).count_ones());
                *word |= more;
            }
        }
    }

    /// All runs of dirty blocks, in order.
    pub fn runs(&self) -> impl Iterator<Item = Range<u64>> {
        let (blocks, mut end) = (self.size.div_ceil(BLOCK_BYTES), 0);
        std::iter::from_fn(move || {
            let first = self.find(end..blocks, true)?;
            end = self.find(first..blocks, false).unwrap_or(blocks);
            Some(first * BLOCK_BYTES..(end * BLOCK_BYTES).min(self.size))
        })
    }

    /// The total size of the dirty blocks.
    pub fn dirty_bytes(&self) -> u64 {
        (self.dirty_blocks * BLOCK_BYTES).min(self.size)
    }

    /// The first run of at most `max_blocks` dirty blocks from `offset` on. Wraps around at the end
    /// of the disk, so `None` means that the bitmap is clean.
    pub fn next_run(&self, offset: u64, max_blocks: u64) -> Option<Range<u64>> {
        if self.dirty_blocks == 0 {
            return None;
        }
        let blocks = self.size.div_ceil(BLOCK_BYTES);
        let first = self.find(offset.div_ceil(BLOCK_BYTES)..blocks, true);
        let first = first.or_else(|| self.find(0..blocks, true))?;
        let limit = first.saturating_add(max_blocks).min(blocks);
        let end = self.find(first..limit, false).unwrap_or(limit);
        Some(first * BLOCK_BYTES..(end * BLOCK_BYTES).min(self.size))
    }

    /// If the block at the start of `range` is dirty, where its run ends within `range`.
    pub(super) fn run_end(&self, range: Range<u64>) -> Option<u64> {
        let blocks = range.start / BLOCK_BYTES..range.end.min(self.size).div_ceil(BLOCK_BYTES);
        let end = self.find(blocks.clone(), false).unwrap_or(blocks.end);
        (end > blocks.start).then(|| range.end.min(end * BLOCK_BYTES))
    }

    /// Where the clean blocks at the start of `range` end, within `range`.
    pub(super) fn clean_end(&self, range: Range<u64>) -> u64 {
        let blocks = range.start / BLOCK_BYTES..range.end.min(self.size).div_ceil(BLOCK_BYTES);
        let dirty = self.find(blocks, true);
        dirty.map_or(range.end, |block| range.start.max(block * BLOCK_BYTES))
    }

    fn find(&self, blocks: Range<u64>, dirty: bool) -> Option<u64> {
        let mut block = blocks.start;
        while block < blocks.end {
            let word = self.words[(block / 64) as usize];
            let matches = (if dirty { word } else { !word }) >> (block % 64);
            if matches != 0 {
                let found = block + u64::from(matches.trailing_zeros());
                return (found < blocks.end).then_some(found);
            }
            block += 64 - block % 64;
        }
        None
    }
}

/// Widens `range` to block boundaries, within a disk of `size` bytes.
pub(super) fn whole_blocks(range: Range<u64>, size: u64) -> Range<u64> {
    let end = range.end.min(size);
    if range.start >= end {
        return 0..0;
    }
    range.start / BLOCK_BYTES * BLOCK_BYTES..end.next_multiple_of(BLOCK_BYTES).min(size)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_cross_words_wrap_around_and_end_with_the_disk() {
        const B: u64 = BLOCK_BYTES;
        let size = 200 * B + 512;
        let mut bitmap = DirtyBitmap::new(size);
        bitmap.mark(5..5);
        bitmap.mark(size..u64::MAX);
        assert_eq!(bitmap.next_run(0, 1000), None);
        bitmap.mark(61 * B - 1..130 * B + 1);
        bitmap.mark(size - 1..u64::MAX);
        assert_eq!(bitmap.dirty_bytes(), 72 * B);
        assert_eq!(bitmap.next_run(0, 1000), Some(60 * B..131 * B));
        assert_eq!(bitmap.next_run(131 * B, 1000), Some(200 * B..size));
        assert_eq!(bitmap.next_run(size, 2), Some(60 * B..62 * B));
        bitmap.clear(0..128 * B);
        assert_eq!(bitmap.next_run(0, 1000), Some(128 * B..131 * B));
        assert_eq!(bitmap.dirty_bytes(), 4 * B);
    }
}
