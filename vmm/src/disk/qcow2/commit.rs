//! Makes the changes in memory durable, in the order that the module's summary describes.

use std::io;

use super::buffers::Aligned;
use super::header::{CORRUPT, INCOMPATIBLE_AT};
use super::image::{Health, Image, ImageError};
use super::pieces::Pieces;
use super::queue::Jobs;
use super::storage::SECTOR;
use crate::disk::Access;
use crate::disk::handle::locked;

/// A request begins a commit when more than this many bytes of tables have changed, or half of the
/// cache; or when more than this many clusters wait to be freed.
const DIRTY_BYTES_MAX: u64 = 4 << 20;
const FREED_MAX: u64 = 4096;

/// Whole sectors of tables, each run with its offset in the file.
pub(super) type Updates = Vec<(u64, Vec<u8>)>;

/// The sectors of a table at `offset` that contain the entries `indexes`, which ascend.
pub(super) fn table_sectors(
    table: &[u64],
    offset: u64,
    indexes: &mut dyn Iterator<Item = usize>,
) -> Updates {
    const ENTRIES: usize = SECTOR as usize / 8;
    let mut sectors: Vec<usize> = indexes.map(|index| index / ENTRIES).collect();
    sectors.dedup();
    let update = |sector: usize| {
        let entries = table[sector * ENTRIES..].iter().take(ENTRIES);
        let mut bytes: Vec<u8> = entries.flat_map(|entry| entry.to_be_bytes()).collect();
        bytes.resize(SECTOR as usize, 0);
        (offset + sector as u64 * SECTOR, bytes)
    };
    sectors.into_iter().map(update).collect()
}

impl Image {
    /// Makes every request durable that has completed. Callers that wait together share a commit.
    pub(super) async fn commit(&self) -> Result<(), ImageError> {
        let too_early = self.state().last_begun_commit;
        let _lock = self.committing.lock_one(0).await;
        let (number, freed) = {
            let mut state = self.state();
            if state.last_good_commit > too_early || self.access == Access::ReadOnly {
                return Ok(());
            }
            state.last_begun_commit += 1;
            (state.last_begun_commit, state.freed.len())
        };
        self.write_tables().await?;
        if freed > 0 && self.check_writable().is_ok() {
            let freed = self.state().freed.drain(..freed).collect();
            self.release(freed).await?;
            // A flushed image has nothing left to write, so another process can take it over.
            self.write_tables().await?;
        }
        self.state().last_good_commit = number;
        Ok(())
    }

    /// Writes the tables as they are at the call. After a failed write they are still marked as
    /// changed, and the next commit repeats all steps.
    async fn write_tables(&self) -> Result<(), ImageError> {
        let health = self.state().health;
        match health {
            Health::Good => self.restore_header().await?,
            Health::Corrupt { .. } if !self.has_new_mappings() => return self.sync().await,
            Health::Corrupt { .. } | Health::Failed => return Err(ImageError::Stopped),
        }
        let (mappings, changes, l1_dirty) = {
            let state = self.state();
            let cache = locked(&self.storage.context.cache);
            let (mut updates, changes) = cache.copy_dirty(&|it| self.slice_offset(&state.l1, it));
            let mut indexes = state.l1_dirty.iter().copied();
            updates.extend(table_sectors(&state.l1, state.l1_offset, &mut indexes));
            (updates, changes, state.l1_dirty.clone())
        };
        self.write_refcounts().await?;
        if !mappings.is_empty() {
            self.sync().await?;
            self.write_updates(mappings).await?;
        }
        self.sync().await?;
        let mut state = self.state();
        state.l1_dirty.retain(|index| !l1_dirty.contains(index));
        locked(&self.storage.context.cache).mark_written(changes);
        Ok(())
    }

    /// Writes updates in any order, adjacent ones with one call.
    pub(super) async fn write_updates(&self, mut updates: Updates) -> Result<(), ImageError> {
        updates.sort_unstable_by_key(|update| update.0);
        let mut buffer = Aligned::zeroed(updates.iter().map(|it| it.1.len() as u64).sum());
        let (mut runs, mut used) = (Vec::<(u64, u64)>::new(), 0);
        for (offset, bytes) in updates {
            buffer.bytes()[used..][..bytes.len()].copy_from_slice(&bytes);
            used += bytes.len();
            match runs.last_mut() {
                Some((start, len)) if *start + *len == offset => *len += bytes.len() as u64,
                _ => runs.push((offset, bytes.len() as u64)),
            }
        }
        let mut rest = Pieces::of(buffer.bytes());
        let mut jobs = Jobs::default();
        for (offset, len) in runs {
            jobs.push(self.write_in_place(offset, rest.take(len)));
            jobs.run_if_full().await?;
        }
        jobs.run().await
    }

    /// A failed sync is final, unless a device has merely rejected it.
    pub(super) async fn sync(&self) -> Result<(), ImageError> {
        let result = self.storage.sync().await;
        result.map_err(|error| self.failed_unless_rejected(error))
    }

    fn failed_unless_rejected(&self, error: io::Error) -> ImageError {
        match self.storage.has_lost_nothing(&error) {
            true => ImageError::Host(error),
            false => self.failed(error),
        }
    }

    /// Durably changes bytes of the first sector. No commit runs meanwhile. If the device rejects
    /// the change, it may hold either version, so the next commit restores the old version.
    pub(super) async fn write_header(&self, at: u64, bytes: &[u8]) -> Result<(), ImageError> {
        self.restore_header().await?;
        let mut sector = self.storage.read_new(0, SECTOR).await?;
        self.state().header_to_restore = Some(sector.bytes().to_vec());
        sector.bytes()[at as usize..][..bytes.len()].copy_from_slice(bytes);
        self.store_header(sector.bytes()).await
    }

    async fn restore_header(&self) -> Result<(), ImageError> {
        let old = self.state().header_to_restore.clone();
        match old {
            Some(mut sector) => Box::pin(self.store_header(&mut sector)).await,
            None => Ok(()),
        }
    }

    async fn store_header(&self, sector: &mut [u8]) -> Result<(), ImageError> {
        let written = self.storage.write(0, Pieces::of(sector)).await;
        written.map_err(|error| self.failed_unless_rejected(error))?;
        self.sync().await?;
        self.state().header_to_restore = None;
        Ok(())
    }

    /// Records corruption in the header, so that the image is repaired before its next use.
    pub(super) async fn mark_if_corrupt(&self) {
        {
            let mut state = self.state();
            if state.health != (Health::Corrupt { is_marked: false }) || self.header.version < 3 {
                return;
            }
            state.health = Health::Corrupt { is_marked: true };
        }
        let _lock = self.committing.lock_one(0).await;
        let bits = (self.header.incompatible | CORRUPT).to_be_bytes();
        // The request fails in any case.
        let _ = self.write_header(INCOMPATIBLE_AT, &bits).await;
    }

    fn has_new_mappings(&self) -> bool {
        let has_new_tables = !self.state().l1_dirty.is_empty();
        has_new_tables || locked(&self.storage.context.cache).dirty_count() > 0
    }

    /// Whether a commit would write anything.
    pub(super) fn has_changes(&self) -> bool {
        let has_freed = !self.state().freed.is_empty();
        let restores = self.state().header_to_restore.is_some();
        has_freed || restores || self.has_new_mappings() || locked(&self.refcounts).is_dirty()
    }

    /// Bounds the changes in memory of a guest that does not flush. The request that finds them at
    /// the limit commits; others wait only at twice the limit.
    pub(super) async fn limit_changes(&self) -> Result<(), ImageError> {
        let factor = if self.committing.is_free() { 1 } else { 2 };
        let freed = self.state().freed.len() as u64;
        let counts = locked(&self.refcounts).dirty_count();
        let (slices, capacity) = {
            let cache = locked(&self.storage.context.cache);
            (cache.dirty_count(), cache.capacity())
        };
        let is_at_limit = freed > factor * FREED_MAX
            || slices * self.slice_bytes() > factor * DIRTY_BYTES_MAX.min(capacity / 2)
            || counts * self.slice_bytes() > factor * DIRTY_BYTES_MAX / 4;
        if is_at_limit {
            Box::pin(self.commit()).await?;
        }
        Ok(())
    }
}
