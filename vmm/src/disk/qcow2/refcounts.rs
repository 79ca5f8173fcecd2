//! How often each cluster of the file is referred to, and which clusters are free.
//!
//! A stored count may be too high at any time, which only leaks space. It is never too low for
//! what a durable mapping leads to. Clusters are given by number here, unless a name says offset.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::MutexGuard;

use super::cache::{Cache, SLICE_MAX};
use super::commit::table_sectors;
use super::header::{Header, OFFSET_MAX, REFCOUNT_TABLE_AT, TABLE_MAX};
use super::image::{Image, ImageError};
use super::queue::Jobs;
use super::storage::Kind;
use crate::disk::Watermark;
use crate::disk::handle::locked;

/// With 64 KiB clusters, the counts of 32 GiB.
const CACHE_BYTES: u64 = 1 << 20;
/// How many clusters beyond the end of the file may have a count, after crashes.
const LEAKED_MAX: u64 = 1 << 18;
/// A file of this many clusters is preallocated by a quarter of its length, up to the limit.
const PREALLOCATE_FROM: u64 = 32;
const PREALLOCATE_BYTES_MAX: u64 = 32 << 20;

/// Bits of an entry of the refcount table that are no offset.
pub(super) const TABLE_RESERVED: u64 = 0x1ff;

/// Consecutive clusters that were allocated.
#[derive(Debug, Clone, Copy)]
pub(super) struct Space {
    /// The offset in the file.
    pub(super) at: u64,
    pub(super) clusters: u64,
    /// Whether they read as zeroes, also after a power cut.
    pub(super) is_zero: bool,
}

/// The refcounts in memory.
pub(super) struct Refcounts {
    cluster_bits: u32,
    order: u32,
    table: Vec<u64>,
    table_offset: u64,
    /// Entries of the table that are not stored yet.
    unlinked: BTreeSet<usize>,
    /// Slices of blocks, numbered as if all blocks were one.
    cache: Cache,
    /// The cluster after the last one in use, once that has been looked up.
    frontier: Option<u64>,
    /// Slices that may have free clusters below the frontier, each with the first candidate.
    reusable: BTreeMap<u64, u64>,
    /// The first slice that has not been searched for free clusters.
    unsearched: u64,
}

impl Refcounts {
    /// Over a table that was read and checked.
    pub(super) fn new(header: &Header, table: Vec<u64>) -> Self {
        Self {
            cluster_bits: header.cluster_bits,
            order: header.refcount_order,
            table,
            table_offset: header.refcount_offset,
            unlinked: BTreeSet::new(),
            cache: Cache::new(CACHE_BYTES),
            frontier: None,
            reusable: BTreeMap::new(),
            unsearched: 0,
        }
    }

    pub(super) fn is_dirty(&self) -> bool {
        self.dirty_count() > 0 || !self.unlinked.is_empty()
    }

    pub(super) fn dirty_count(&self) -> u64 {
        self.cache.dirty_count()
    }

    pub(super) fn drop_cache(&mut self) {
        self.cache = Cache::new(CACHE_BYTES);
    }

    fn slice_bytes(&self) -> u64 {
        SLICE_MAX.min(1 << self.cluster_bits)
    }

    fn per_slice(&self) -> u64 {
        (self.slice_bytes() * 8) >> self.order
    }

    fn per_block(&self) -> u64 {
        (8 << self.cluster_bits) >> self.order
    }

    /// The offset of the block that counts `cluster`: 0 if there is none, `None` beyond the table.
    fn block(&self, cluster: u64) -> Option<u64> {
        self.table
            .get((cluster / self.per_block()) as usize)
            .copied()
    }

    fn slice_offset(&self, number: u64) -> u64 {
        let block = self.block(number * self.per_slice()).unwrap_or(0);
        block + number * self.slice_bytes() % (1 << self.cluster_bits)
    }

    /// The slice with the count of `cluster`, the count's bytes in it, and its shift in them.
    fn place(&self, cluster: u64) -> (u64, Range<usize>, u64) {
        let bit = (cluster % self.per_slice()) << self.order;
        let start = bit as usize / 8;
        let bytes = start..start + (1_usize << self.order).div_ceil(8);
        (cluster / self.per_slice(), bytes, bit % 8)
    }

    fn mask(&self) -> u64 {
        u64::MAX >> (64 - (1_u32 << self.order))
    }

    /// The count of `cluster`, unless its slice has to be loaded.
    fn get(&mut self, cluster: u64) -> Option<u64> {
        if let None | Some(0) = self.block(cluster) {
            return Some(0);
        }
        let ((number, bytes, shift), mask) = (self.place(cluster), self.mask());
        let bytes = self.cache.get((0, number))?[bytes].iter();
        Some(bytes.fold(0_u64, |word, byte| word << 8 | u64::from(*byte)) >> shift & mask)
    }

    /// Changes a count whose slice is cached.
    fn set(&mut self, cluster: u64, count: u64) {
        let ((number, bytes, shift), mask) = (self.place(cluster), self.mask());
        let slice = self.cache.change((0, number));
        let bytes = &mut slice.expect("the count has just been read")[bytes];
        let old = bytes
            .iter()
            .fold(0_u64, |word, byte| word << 8 | u64::from(*byte));
        let new = (old & !(mask << shift) | count << shift).to_be_bytes();
        bytes.copy_from_slice(&new[8 - bytes.len()..]);
        if count == 0 {
            let first = self.reusable.entry(number).or_insert(cluster);
            *first = cluster.min(*first);
        } else {
            self.frontier = self.frontier.map(|frontier| frontier.max(cluster + 1));
        }
    }

    /// Counts a cluster in a block that has just been filled with zeroes.
    fn set_in_new_block(&mut self, cluster: u64) {
        let zeroes = vec![0; self.slice_bytes() as usize];
        self.cache.insert((0, cluster / self.per_slice()), &zeroes);
        self.set(cluster, 1);
    }

    /// The first free cluster from `first` to the end of its slice, which is cached. Records the
    /// result in `reusable`.
    fn search_slice(&mut self, first: u64, frontier: u64) -> Option<u64> {
        let number = first / self.per_slice();
        let end = frontier.min((number + 1) * self.per_slice());
        let free = (first..end).find(|cluster| self.get(*cluster) == Some(0));
        match free {
            Some(cluster) => self.reusable.insert(number, cluster),
            None => self.reusable.remove(&number),
        };
        free
    }
}

impl Image {
    fn counts(&self) -> MutexGuard<'_, Refcounts> {
        locked(&self.refcounts)
    }

    /// The count of `cluster`. Its slice stays cached until the next one is loaded.
    async fn count(&self, cluster: u64) -> Result<u64, ImageError> {
        loop {
            let (number, offset) = {
                let mut counts = self.counts();
                if let Some(count) = counts.get(cluster) {
                    return Ok(count);
                }
                let number = cluster / counts.per_slice();
                (number, counts.slice_offset(number))
            };
            let mut slice = Box::pin(self.storage.read_new(offset, self.slice_bytes())).await?;
            self.counts().cache.insert((0, number), slice.bytes());
        }
    }

    /// The cluster after the last one in use. The length of a device says nothing about it.
    pub(super) async fn frontier(&self) -> Result<u64, ImageError> {
        let (mut end, per_slice, per_block) = {
            let counts = self.counts();
            if let Some(frontier) = counts.frontier {
                return Ok(frontier);
            }
            let counted = counts.table.len() as u64 * counts.per_block();
            let end = self.storage.end().div_ceil(self.cluster_size());
            (end.min(counted), counts.per_slice(), counts.per_block())
        };
        while end > 0 && self.count(end - 1).await? == 0 {
            let mut counts = self.counts();
            if counts.block(end - 1) == Some(0) {
                end = (end - 1) / per_block * per_block;
                continue;
            }
            let start = (end - 1) / per_slice * per_slice;
            let last = (start..end).rfind(|cluster| counts.get(*cluster) != Some(0));
            end = last.map_or(start, |cluster| cluster + 1);
        }
        self.counts().frontier = Some(end);
        Ok(end)
    }

    /// See [`crate::disk::DiskBackend::watermark`].
    pub(super) fn watermark(&self) -> Option<Watermark> {
        let frontier = self.counts().frontier?;
        (self.storage.kind() == Kind::Device).then(|| Watermark {
            used_bytes: frontier << self.header.cluster_bits,
            device_bytes: self.storage.measure(),
        })
    }

    /// Whether the file can contain the clusters below `end`.
    fn fits(&self, end: u64) -> bool {
        let len = end.checked_mul(self.cluster_size());
        len.is_some_and(|len| len <= OFFSET_MAX && self.storage.can_hold(len))
    }

    /// Allocates between one and `wanted` consecutive clusters. Their counts are 1 in memory.
    pub(super) async fn allocate(&self, wanted: u64) -> Result<Space, ImageError> {
        let mut may_commit = true;
        loop {
            let taken = {
                let _lock = self.allocating.lock_one(0).await;
                self.take_free(wanted).await
            };
            match taken {
                Ok(Some(space)) => {
                    let end = space.at + space.clusters * self.cluster_size();
                    self.storage.note_used(end);
                    if end >= PREALLOCATE_FROM * self.cluster_size() {
                        let ahead =
                            (end / 4).min(PREALLOCATE_BYTES_MAX) & !(self.cluster_size() - 1);
                        self.storage.preallocate(end, ahead).await;
                    }
                    return Ok(space);
                }
                Ok(None) => Box::pin(self.grow_refcount_table()).await?,
                Err(ImageError::Full) if may_commit => {
                    may_commit = false;
                    self.storage.note_used(self.storage.end());
                    if self.state().freed.is_empty() {
                        return Err(ImageError::Full);
                    }
                    Box::pin(self.commit()).await?;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns `None` if the refcount table is too short.
    async fn take_free(&self, wanted: u64) -> Result<Option<Space>, ImageError> {
        let first = loop {
            let first = self.find_free().await?;
            let block = self.counts().block(first);
            match block {
                None => return Ok(None),
                Some(0) => Box::pin(self.create_block(first)).await?,
                Some(_) => break first,
            }
        };
        let clusters = {
            let mut counts = self.counts();
            let end = (first + wanted).min((first + 1).next_multiple_of(counts.per_slice()));
            let is_free = |cluster: &u64| counts.get(*cluster) == Some(0) && self.fits(cluster + 1);
            (first..end).take_while(is_free).count() as u64
        };
        let is_zero = self.claim(first..first + clusters)?;
        let mut counts = self.counts();
        for cluster in first..first + clusters {
            counts.set(cluster, 1);
        }
        Ok(Some(Space {
            at: first << self.header.cluster_bits,
            clusters,
            is_zero,
        }))
    }

    /// Checks clusters that are about to be written. Returns whether they read as zeroes.
    fn claim(&self, clusters: Range<u64>) -> Result<bool, ImageError> {
        let bits = self.header.cluster_bits;
        let (start, end) = (clusters.start << bits, clusters.end << bits);
        let has_table = self.state().tables.range(start..end).next().is_some();
        match has_table {
            true => Err(self.corrupt("a table's cluster is counted as free")),
            false => Ok(self.storage.claim(start, end - start)),
        }
    }

    /// A cluster that fits and whose count is 0. Reuses space where it can, but searches only one
    /// new slice per call as long as there is space at the frontier.
    async fn find_free(&self) -> Result<u64, ImageError> {
        let frontier = self.frontier().await?;
        let mut has_searched = false;
        loop {
            let first = {
                let mut counts = self.counts();
                let unsearched = counts.unsearched * counts.per_slice();
                if let Some(first) = counts.reusable.values().next().copied() {
                    first
                } else if unsearched >= frontier || has_searched && self.fits(frontier + 1) {
                    break;
                } else {
                    let number = counts.unsearched;
                    counts.reusable.insert(number, unsearched);
                    counts.unsearched += 1;
                    has_searched = true;
                    unsearched
                }
            };
            self.count(first).await?;
            let free = self.counts().search_slice(first, frontier);
            if let Some(cluster) = free.filter(|cluster| self.fits(cluster + 1)) {
                return Ok(cluster);
            } else if free.is_some() {
                return Err(ImageError::Full);
            }
        }
        self.find_free_from(frontier).await
    }

    async fn find_free_from(&self, first: u64) -> Result<u64, ImageError> {
        for cluster in first..first + LEAKED_MAX {
            if !self.fits(cluster + 1) {
                break;
            }
            if self.count(cluster).await? == 0 {
                return Ok(cluster);
            }
        }
        Err(ImageError::Full)
    }

    /// Makes a cluster that no block counts the block of its own region.
    async fn create_block(&self, cluster: u64) -> Result<(), ImageError> {
        let offset = cluster << self.header.cluster_bits;
        self.claim(cluster..cluster + 1)?;
        self.storage
            .write_zeroes(offset, self.cluster_size())
            .await?;
        self.state().tables.insert(offset);
        let mut counts = self.counts();
        let region = (cluster / counts.per_block()) as usize;
        counts.table[region] = offset;
        counts.unlinked.insert(region);
        counts.set_in_new_block(cluster);
        Ok(())
    }

    /// Allocates exactly `count` consecutive clusters, and returns the offset of the first.
    pub(super) async fn allocate_run(&self, count: u64) -> Result<u64, ImageError> {
        // Each region contains its own block, so no run is longer.
        if count >= self.counts().per_block() {
            return Err(ImageError::Unsupported);
        }
        let (mut spare, mut run) = (Vec::new(), (0, 0));
        let mut result = Ok(());
        while result.is_ok() && run.1 < count {
            result = match self.allocate(count - run.1).await {
                Ok(space) if space.at == run.0 + run.1 * self.cluster_size() => {
                    run.1 += space.clusters;
                    Ok(())
                }
                Ok(space) => {
                    spare.push(std::mem::replace(&mut run, (space.at, space.clusters)));
                    Ok(())
                }
                Err(error) => Err(error),
            };
        }
        if result.is_err() {
            spare.push(run);
        }
        for (at, clusters) in spare {
            self.give_back(at, clusters).await;
        }
        result.map(|()| run.0)
    }

    /// Undoes an allocation that nothing refers to. If that fails, the space is leaked.
    pub(super) async fn give_back(&self, offset: u64, clusters: u64) {
        let _lock = self.allocating.lock_one(0).await;
        let first = offset >> self.header.cluster_bits;
        for cluster in first..first + clusters {
            if self.count(cluster).await.is_ok() {
                self.counts().set(cluster, 0);
            }
        }
    }

    /// Drops one reference per offset, each of which has durably lost a mapping. A cluster's space
    /// is punched out before its count becomes 0, so that the hole cannot hit its next user.
    pub(super) async fn release(&self, mut offsets: Vec<u64>) -> Result<(), ImageError> {
        offsets.sort_unstable();
        let size = self.cluster_size();
        let mut unused: Vec<Range<u64>> = Vec::new();
        let lock = self.allocating.lock_one(0).await;
        for offset in offsets {
            let cluster = offset >> self.header.cluster_bits;
            let count = self.count(cluster).await?;
            let last_end = unused.last().map_or(0, |run| run.end);
            if count == 0 || offset < last_end {
                return Err(self.corrupt("a cluster in use is counted as free"));
            }
            match unused.last_mut() {
                _ if count > 1 => self.counts().set(cluster, count - 1),
                Some(run) if run.end == offset => run.end += size,
                _ => unused.push(offset..offset + size),
            }
        }
        drop(lock);
        let mut jobs = Jobs::default();
        for Range { start, end } in unused {
            jobs.push(async move {
                // Storage that cannot punch holes keeps the space.
                let _ = self.storage.punch(start, end - start).await;
                self.give_back(start, (end - start) / size).await;
                Ok(())
            });
            jobs.run_if_full().await?;
        }
        jobs.run().await
    }

    /// Writes the counts as they are at the call, and links new blocks once these are durable. The
    /// caller holds the commit lock, and syncs afterwards.
    pub(super) async fn write_refcounts(&self) -> Result<(), ImageError> {
        let (slices, changes, links, unlinked) = {
            let counts = self.counts();
            let (slices, changes) = counts.cache.copy_dirty(&|it| counts.slice_offset(it));
            let mut regions = counts.unlinked.iter().copied();
            let links = table_sectors(&counts.table, counts.table_offset, &mut regions);
            (slices, changes, links, counts.unlinked.clone())
        };
        self.write_updates(slices).await?;
        if !links.is_empty() {
            self.sync().await?;
            self.write_updates(links).await?;
        }
        let mut counts = self.counts();
        counts.cache.mark_written(changes);
        counts.unlinked.retain(|region| !unlinked.contains(region));
        Ok(())
    }

    /// Replaces a refcount table that counts no free cluster. The new table and the blocks that
    /// count it are durable before the header leads to them.
    async fn grow_refcount_table(&self) -> Result<(), ImageError> {
        let _committing = self.committing.lock_one(0).await;
        let _allocating = self.allocating.lock_one(0).await;
        self.check_writable()?;
        let first = self.find_free().await?;
        let (mut table, per_block) = {
            let counts = self.counts();
            if counts.block(first).is_some() {
                return Ok(());
            }
            (counts.table.clone(), counts.per_block())
        };
        let (bits, per_cluster) = (self.header.cluster_bits, self.cluster_size() / 8);
        let (first_region, old_clusters) = (first / per_block, table.len() as u64 / per_cluster);
        // The blocks come first, then the table. Their sizes depend on each other.
        let (mut blocks, mut clusters) = (1, 1);
        for _ in 0..64 {
            let last_region = (first + blocks + clusters - 1) / per_block;
            blocks = last_region - first_region + 1;
            let entries = (last_region + 1).max(table.len() as u64 * 3 / 2);
            clusters = entries.div_ceil(per_cluster);
        }
        let taken = first..first + blocks + clusters;
        if clusters << bits > TABLE_MAX || !self.fits(taken.end) {
            return Err(ImageError::Full);
        }
        self.claim(taken.clone())?;
        table.resize((clusters * per_cluster) as usize, 0);
        for number in 0..blocks {
            table[(first_region + number) as usize] = (first + number) << bits;
        }
        let table_offset = (first + blocks) << bits;
        self.write_refcounts().await?;
        self.storage
            .write_zeroes(first << bits, blocks << bits)
            .await?;
        let sectors = table_sectors(&table, table_offset, &mut (0..table.len()));
        self.write_updates(sectors).await?;

        // All the space exists now. Until here, an error has changed nothing.
        let old_offset = {
            let (mut state, mut counts) = (self.state(), self.counts());
            counts.table = table;
            for cluster in taken {
                counts.set_in_new_block(cluster);
                state.tables.insert(cluster << bits);
            }
            std::mem::replace(&mut counts.table_offset, table_offset)
        };
        let fields = [
            &table_offset.to_be_bytes()[..],
            &(clusters as u32).to_be_bytes(),
        ]
        .concat();
        let stored = async {
            self.write_refcounts().await?;
            self.sync().await?;
            self.write_header(REFCOUNT_TABLE_AT, &fields).await
        };
        stored.await.map_err(|error| self.failed(error.into()))?;
        self.free_table(old_offset, old_clusters);
        Ok(())
    }

    /// The header no longer leads to these clusters. The next commit frees them.
    pub(super) fn free_table(&self, offset: u64, clusters: u64) {
        let mut state = self.state();
        for number in 0..clusters {
            let offset = offset + number * self.cluster_size();
            state.tables.remove(&offset);
            state.freed.push(offset);
        }
    }
}
