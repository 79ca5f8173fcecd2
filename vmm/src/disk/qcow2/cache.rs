//! Slices of tables in memory. The cache does no I/O, and never evicts a changed slice.

use std::collections::{BTreeMap, HashMap, VecDeque};

/// A slice is at most this long, so that one changed entry of a large table is cheap to write.
pub(super) const SLICE_MAX: u64 = 4096;

/// The layer of the chain that a slice belongs to, and its number in that layer.
pub(super) type Key = (u32, u64);

struct Slice {
    bytes: Box<[u8]>,
    /// Used since the eviction clock last passed it.
    is_recent: bool,
}

/// Holds about `capacity` bytes; more only while changed slices wait for a commit.
#[derive(Default)]
pub(super) struct Cache {
    capacity: u64,
    used: u64,
    slices: HashMap<Key, Slice>,
    /// All keys, in the order in which they are considered for eviction.
    clock: VecDeque<Key>,
    /// The changed slices, each with the number of its last change.
    dirty: BTreeMap<Key, u64>,
    changes: u64,
}

impl Cache {
    pub(super) fn new(capacity: u64) -> Self {
        Self {
            capacity,
            ..Self::default()
        }
    }

    pub(super) fn capacity(&self) -> u64 {
        self.capacity
    }

    pub(super) fn set_capacity(&mut self, capacity: u64) {
        self.capacity = capacity;
    }

    pub(super) fn get(&mut self, key: Key) -> Option<&[u8]> {
        let slice = self.slices.get_mut(&key)?;
        slice.is_recent = true;
        Some(&slice.bytes)
    }

    /// A slice that the caller changes.
    pub(super) fn change(&mut self, key: Key) -> Option<&mut [u8]> {
        let slice = self.slices.get_mut(&key)?;
        self.changes += 1;
        self.dirty.insert(key, self.changes);
        Some(&mut slice.bytes)
    }

    /// Adds a slice as it is in the file, unless the cache has it.
    pub(super) fn insert(&mut self, key: Key, bytes: &[u8]) {
        if self.slices.contains_key(&key) {
            return;
        }
        self.used += bytes.len() as u64;
        while self.used > self.capacity
            && self.clock.len() > self.dirty.len()
            && let Some(oldest) = self.clock.pop_front()
        {
            let Some(slice) = self.slices.get_mut(&oldest) else {
                continue;
            };
            if std::mem::take(&mut slice.is_recent) || self.dirty.contains_key(&oldest) {
                self.clock.push_back(oldest);
            } else {
                self.used -= slice.bytes.len() as u64;
                self.slices.remove(&oldest);
            }
        }
        let (bytes, is_recent) = (bytes.into(), true);
        self.slices.insert(key, Slice { bytes, is_recent });
        self.clock.push_back(key);
    }

    pub(super) fn dirty_count(&self) -> u64 {
        self.dirty.len() as u64
    }

    /// Copies of the changed slices, each at the file offset that `place` gives for its number;
    /// and the argument for [`Self::mark_written`].
    pub(super) fn copy_dirty(&self, place: &dyn Fn(u64) -> u64) -> (Vec<(u64, Vec<u8>)>, u64) {
        let copy = |key: &Key| (place(key.1), self.slices[key].bytes.to_vec());
        (self.dirty.keys().map(copy).collect(), self.changes)
    }

    /// The copies are in the file. Slices that have changed since remain dirty.
    pub(super) fn mark_written(&mut self, changes: u64) {
        self.dirty.retain(|_, change| *change > changes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slice_stays_until_its_last_change_is_written() {
        let mut cache = Cache::new(16);
        let crowd =
            |cache: &mut Cache| (0..9).for_each(|number| cache.insert((1, number), &[0; 8]));
        cache.insert((0, 5), &[0; 8]);
        cache.change((0, 5)).unwrap()[0] = 1;
        let (copies, changes) = cache.copy_dirty(&|number| number * 8);
        assert_eq!(copies, [(40, vec![1, 0, 0, 0, 0, 0, 0, 0])]);
        cache.change((0, 5)).unwrap()[0] = 2;
        cache.mark_written(changes);
        crowd(&mut cache);
        assert_eq!(cache.get((0, 5)).unwrap()[0], 2);
        cache.mark_written(cache.copy_dirty(&|number| number).1);
        crowd(&mut cache);
        assert_eq!((cache.get((0, 5)).is_none(), cache.used), (true, 16));
    }
}
