//! Which blocks of a disk are present, in memory.

use std::collections::BTreeSet;
use std::ops::Range;

/// The words in one sector of the map file.
pub(super) const SECTOR_WORDS: usize = 63;

/// The bits in one sector of the map file.
pub(super) type Sector = [u64; SECTOR_WORDS];

/// How a disk is divided into blocks. The last block may be short.
#[derive(Debug, Clone, Copy)]
pub(super) struct Geometry {
    pub(super) disk_bytes: u64,
    pub(super) block_bytes: u64,
}

impl Geometry {
    pub(super) fn blocks(self) -> u64 {
        self.disk_bytes.div_ceil(self.block_bytes)
    }

    /// The number of sectors of bits in the map file.
    pub(super) fn sectors(self) -> usize {
        self.blocks().div_ceil(SECTOR_WORDS as u64 * 64) as usize
    }

    pub(super) fn bytes_of(self, blocks: &Range<u64>) -> Range<u64> {
        blocks.start * self.block_bytes..self.disk_bytes.min(blocks.end * self.block_bytes)
    }

    /// The blocks that overlap `bytes`. Bytes beyond the source's size belong to no block.
    pub(super) fn touched(self, bytes: &Range<u64>) -> Range<u64> {
        let end = bytes.end.min(self.disk_bytes);
        match bytes.start < end {
            true => bytes.start / self.block_bytes..end.div_ceil(self.block_bytes),
            false => 0..0,
        }
    }

    /// The blocks that lie completely within `bytes`.
    pub(super) fn covered(self, bytes: &Range<u64>) -> Range<u64> {
        let start = bytes.start.div_ceil(self.block_bytes);
        let end = match bytes.end >= self.disk_bytes {
            true => self.blocks(),
            false => bytes.end / self.block_bytes,
        };
        if start < end { start..end } else { 0..0 }
    }
}

/// One bit per block. Bits are only ever set.
pub(super) struct Bits {
    pub(super) geometry: Geometry,
    /// Whole sectors.
    words: Vec<u64>,
    present: u64,
    /// The sectors that have changed since [`Self::take_changes`].
    changed: BTreeSet<usize>,
}

impl Bits {
    /// Returns `None` if a bit beyond the last block is set.
    pub(super) fn new(geometry: Geometry, words: Vec<u64>) -> Option<Self> {
        let beyond = geometry.blocks()..words.len() as u64 * 64;
        let bits = Self {
            geometry,
            present: words.iter().map(|it| u64::from(it.count_ones())).sum(),
            words,
            changed: BTreeSet::new(),
        };
        bits.first(true, beyond).is_none().then_some(bits)
    }

    /// The first of `blocks` that is present, or the first that is absent.
    pub(super) fn first(&self, is_present: bool, blocks: Range<u64>) -> Option<u64> {
        let mut at = blocks.start;
        while at < blocks.end {
            let word = self.words[(at / 64) as usize];
            let matches = (if is_present { word } else { !word }) >> (at % 64);
            if matches != 0 {
                let found = at + u64::from(matches.trailing_zeros());
                return (found < blocks.end).then_some(found);
            }
            at = (at / 64 + 1) * 64;
        }
        None
    }

    pub(super) fn has_all(&self, blocks: &Range<u64>) -> bool {
        self.first(false, blocks.clone()).is_none()
    }

    /// The first run of absent blocks in `within` that avoids `taken`, cut to `blocks_max`.
    pub(super) fn gap(
        &self,
        within: Range<u64>,
        blocks_max: u64,
        taken: &[Range<u64>],
    ) -> Option<Range<u64>> {
        let mut start = self.first(false, within.clone())?;
        while let Some(range) = taken.iter().find(|it| it.contains(&start)) {
            start = self.first(false, range.end..within.end)?;
        }
        let later = taken.iter().map(|it| it.start).filter(|it| *it > start);
        let limit = later.fold(within.end.min(start + blocks_max), u64::min);
        Some(start..self.first(true, start..limit).unwrap_or(limit))
    }

    pub(super) fn set(&mut self, blocks: Range<u64>) {
        let mut at = blocks.start;
        while at < blocks.end {
            let count = (64 - at % 64).min(blocks.end - at);
            let index = (at / 64) as usize;
            let new = ((u64::MAX >> (64 - count)) << (at % 64)) & !self.words[index];
            if new != 0 {
                self.words[index] |= new;
                self.present += u64::from(new.count_ones());
                self.changed.insert(index / SECTOR_WORDS);
            }
            at += count;
        }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.present == self.geometry.blocks()
    }

    pub(super) fn present_bytes(&self) -> u64 {
        let (blocks, block_bytes) = (self.geometry.blocks(), self.geometry.block_bytes);
        let has_last = self.has_all(&(blocks.saturating_sub(1)..blocks));
        let excess = blocks * block_bytes - self.geometry.disk_bytes;
        self.present * block_bytes - if has_last { excess } else { 0 }
    }

    pub(super) fn has_changes(&self) -> bool {
        !self.changed.is_empty()
    }

    /// The sectors that have changed since the last call, by index.
    pub(super) fn take_changes(&mut self) -> Vec<(usize, Sector)> {
        let sectors = self.words.as_chunks::<SECTOR_WORDS>().0;
        let changed = std::mem::take(&mut self.changed).into_iter();
        changed.map(|index| (index, sectors[index])).collect()
    }
}
