//! Encodes a page that is sent again as the 64-byte lines that have changed.
//!
//! A delta is a 64-bit mask of lines, followed by those lines. A cached page always equals the
//! destination's: it is taken from the bytes that are sent, never from a second read of guest
//! memory, and a round that bypasses the cache empties it.

use std::collections::BTreeMap;
use std::iter;

use crate::save::memory::PAGE;

const LINE: usize = PAGE / u64::BITS as usize;
/// The size of the cache, and of the largest round that uses it.
pub const CACHE_BYTES: u64 = 32 << 20;
/// A page counts as at least this many encoded bytes, because comparing it also takes time.
const PAGE_COST_MIN: usize = 128;

/// The index of a memory and a page's address in it.
type PageId = (usize, u64);

/// How a page differs from the destination's copy.
#[derive(Debug, PartialEq, Eq)]
pub enum Change<'a> {
    None,
    Delta(&'a [u8]),
    /// Every line has changed, or the page was not cached.
    Whole,
}

/// Bytes that have passed through the cache in one round.
#[derive(Debug, Clone, Copy, Default)]
pub struct Tally {
    pub read: u64,
    pub encoded: u64,
    /// Pages that were sent whole because they were not cached.
    pub missed: u64,
}

/// The contents with which pages were last sent.
pub struct PageCache {
    capacity: usize,
    entries: BTreeMap<PageId, Entry>,
    /// One allocation, so that all of it returns to the host after an aborted migration.
    slots: Vec<[u8; PAGE]>,
    free: Vec<usize>,
    delta: Vec<u8>,
    round: u32,
    is_final: bool,
    pub tally: Tally,
}

struct Entry {
    slot: usize,
    /// The last round that had the page.
    round: u32,
}

impl PageCache {
    pub fn new(bytes: u64) -> Self {
        let capacity = bytes as usize / PAGE;
        Self {
            capacity,
            entries: BTreeMap::new(),
            slots: Vec::with_capacity(capacity),
            free: Vec::new(),
            delta: Vec::with_capacity(PAGE),
            round: 0,
            is_final: false,
            tally: Tally::default(),
        }
    }

    /// Starts a round of so many bytes. If this returns true, every page of the round must pass
    /// through [`Self::update`].
    pub fn start_round(&mut self, bytes: u64, is_final: bool) -> bool {
        let pages = bytes as usize / PAGE;
        let fits = pages <= self.capacity;
        if !fits || (!is_final && self.entries.len() + pages > self.capacity) {
            let (free, latest) = (&mut self.free, self.round);
            self.entries.retain(|_, entry| {
                let is_kept = fits && entry.round == latest;
                if !is_kept {
                    free.push(entry.slot);
                }
                is_kept
            });
        }
        self.round += 1;
        self.is_final = is_final;
        self.tally = Tally::default();
        fits
    }

    /// Records that the destination is about to get these contents, and returns what it lacks.
    pub fn update(&mut self, id: PageId, page: &[u8; PAGE]) -> Change<'_> {
        self.tally.read += PAGE as u64;
        let Some(entry) = self.entries.get_mut(&id) else {
            self.tally.encoded += PAGE as u64;
            self.tally.missed += PAGE as u64;
            if !self.is_final {
                self.insert(id, page);
            }
            return Change::Whole;
        };
        entry.round = self.round;
        let cached = self.slots[entry.slot].as_chunks_mut::<LINE>().0;
        let lines = page.as_chunks::<LINE>().0;
        let mut mask = 0u64;
        for (index, (old, new)) in iter::zip(cached, lines).enumerate() {
            if differ(old, new) {
                *old = *new;
                mask |= 1 << index;
            }
        }
        self.tally.encoded += (mask.count_ones() as usize * LINE).max(PAGE_COST_MIN) as u64;
        match mask {
            0 => Change::None,
            u64::MAX => Change::Whole,
            _ => {
                self.delta.clear();
                self.delta.extend(mask.to_le_bytes());
                for index in set_bits(mask) {
                    self.delta.extend_from_slice(&lines[index]);
                }
                Change::Delta(&self.delta)
            }
        }
    }

    /// Predicts the encoded size of a backlog from the latest round.
    pub fn estimate(&self, bytes: u64) -> u64 {
        if self.tally.read == 0 || bytes as usize / PAGE > self.capacity {
            return bytes;
        }
        let cached = bytes.min((self.entries.len() * PAGE) as u64);
        cached * self.tally.encoded / self.tally.read + (bytes - cached)
    }

    fn insert(&mut self, id: PageId, page: &[u8; PAGE]) {
        let slot = if let Some(slot) = self.free.pop() {
            self.slots[slot] = *page;
            slot
        } else if self.slots.len() < self.capacity {
            self.slots.push(*page);
            self.slots.len() - 1
        } else {
            return;
        };
        let round = self.round;
        self.entries.insert(id, Entry { slot, round });
    }
}

/// Splits an untrusted delta off `data`, and passes each line to `write` with its offset in the
/// page. Returns `None` if the delta is truncated or `write` fails.
pub fn decode(data: &mut &[u8], mut write: impl FnMut(usize, &[u8]) -> Option<()>) -> Option<()> {
    let mask: [u8; 8] = data.split_off(..size_of::<u64>())?.try_into().ok()?;
    for index in set_bits(u64::from_le_bytes(mask)) {
        write(index * LINE, data.split_off(..LINE)?)?;
    }
    Some(())
}

/// Compares words, which avoids a call to `memcmp` for each line.
fn differ(old: &[u8; LINE], new: &[u8; LINE]) -> bool {
    iter::zip(old.as_chunks::<8>().0, new.as_chunks::<8>().0)
        .any(|(old, new)| u64::from_ne_bytes(*old) != u64::from_ne_bytes(*new))
}

fn set_bits(mut mask: u64) -> impl Iterator<Item = usize> {
    iter::from_fn(move || {
        let index = mask.trailing_zeros() as usize;
        mask &= mask.checked_sub(1)?;
        Some(index)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES: u64 = PAGE as u64;

    #[test]
    fn a_delta_has_only_the_changed_lines_and_is_rejected_if_truncated() {
        let (mut cache, mut page) = (PageCache::new(4 * BYTES), [7u8; PAGE]);
        assert_eq!(cache.update((0, 0), &page), Change::Whole);
        assert_eq!(cache.update((0, 0), &page), Change::None);
        (page[LINE], page[PAGE - 1]) = (1, 2);
        let mask = [2u8, 0, 0, 0, 0, 0, 0, 0x80];
        let delta = [&mask[..], &page[LINE..2 * LINE], &page[PAGE - LINE..]].concat();
        assert!(cache.start_round(BYTES, false));
        assert_eq!(cache.update((0, 0), &page), Change::Delta(&delta));
        let estimates = [1, 2, 5].map(|pages| cache.estimate(pages * BYTES));
        assert_eq!(estimates, [128, 128 + BYTES, 5 * BYTES]);
        assert_eq!(cache.update((1, 0), &page), Change::Whole);
        for length in 0..=delta.len() {
            let decoded = decode(&mut &delta[..length], |_, _| Some(()));
            assert_eq!(decoded.is_some(), length == delta.len());
        }
    }

    #[test]
    fn a_full_cache_follows_the_working_set_and_a_larger_round_empties_it() {
        let mut cache = PageCache::new(2 * BYTES);
        let misses = [0, 0, 2, 2, 2].map(|first: u64| {
            assert!(cache.start_round(2 * BYTES, false));
            for page in [first, first + 1] {
                cache.update((0, page * BYTES), &[1; PAGE]);
            }
            cache.tally.missed / BYTES
        });
        assert_eq!((misses, cache.slots.len()), ([2, 0, 2, 2, 0], 2));
        assert!(!cache.start_round(3 * BYTES, false));
        assert!(cache.entries.is_empty());
    }
}
