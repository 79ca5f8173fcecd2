//! Makes a disk larger. The new part reads as zeroes, even over a longer backing file.
//!
//! The size and the position of the L1 table are in one sector of the header, so a power cut
//! leaves both old or both new. Everything that the new header needs is durable before it.

use std::ops::Range;
use std::sync::atomic::Ordering;

use super::commit::table_sectors;
use super::header::{OFFSET_MAX, SIZE_AT, TABLE_MAX};
use super::image::{Image, ImageError};
use super::layer::Layer;
use super::storage::SECTOR;
use super::transfer::Source;
use crate::disk::Access;

impl Image {
    /// Durably grows an image that has no request in flight. A read-only image grows in memory.
    pub(super) async fn grow(&self, size: u64) -> Result<(), ImageError> {
        let old_size = self.size();
        if size == old_size {
            return Ok(());
        }
        let entries = size.div_ceil(1 << self.table_bits());
        let too_large = size > OFFSET_MAX || entries * 8 > TABLE_MAX;
        // Internal snapshots have L1 tables of their own.
        if size < old_size || too_large || self.header.snapshots > 0 {
            return Err(ImageError::Unsupported);
        }
        if self.access == Access::ReadOnly {
            self.backing_limit.fetch_min(old_size, Ordering::Relaxed);
        } else if let Err(error) = self.grow_stored(size, entries).await {
            self.size.store(old_size, Ordering::Relaxed);
            self.mark_if_corrupt().await;
            return Err(error);
        }
        self.size.store(size, Ordering::Relaxed);
        self.storage.context.fit_cache(size);
        Ok(())
    }

    async fn grow_stored(&self, size: u64, entries: u64) -> Result<(), ImageError> {
        self.check_writable()?;
        self.commit().await?;
        let old_size = self.size();
        let Some(first) = self.next_hidden_data(old_size..size).await? else {
            return self.store_size(size, entries).await;
        };
        // The mappings that hide the data need their L1 entries before the disk has its size.
        self.store_size(old_size, entries).await?;
        self.size.store(size, Ordering::Relaxed);
        self.write_zeroes(first, size.min(self.backing_size()) - first, true)
            .await?;
        self.commit().await?;
        self.write_header(SIZE_AT, &size.to_be_bytes()).await
    }

    /// The backing file's size, in whole sectors.
    fn backing_size(&self) -> u64 {
        let size = self.below.as_ref().map_or(0, Layer::size);
        size.min(OFFSET_MAX).next_multiple_of(SECTOR)
    }

    /// The first offset in a range beyond the disk's end that is not known to read as zeroes.
    ///
    /// A merge does not have the backing files. It relies on pools, which lengthen a file only with
    /// zeroes.
    async fn next_hidden_data(&self, mut range: Range<u64>) -> Result<Option<u64>, ImageError> {
        range.end = range.end.min(self.backing_size());
        while !range.is_empty() {
            let (source, len) = self.source(range.start, range.end - range.start).await?;
            let zeroes = match source {
                Source::Zero | Source::Withheld => len,
                Source::Raw(storage) => storage.hole(range.start, len),
                Source::Data(..) | Source::Compressed(..) | Source::Disk(_) => 0,
            };
            if zeroes == 0 {
                return Ok(Some(range.start));
            }
            range.start += zeroes;
        }
        Ok(None)
    }

    /// Stores a size, and an L1 table of at least `entries`. The table has no unwritten changes.
    async fn store_size(&self, size: u64, entries: u64) -> Result<(), ImageError> {
        let cluster = self.cluster_size();
        let (mut l1, old_offset) = {
            let state = self.state();
            (state.l1.clone(), state.l1_offset)
        };
        let old_len = l1.len();
        l1.resize(old_len.max(entries as usize), 0);
        let [old_clusters, clusters] =
            [old_len, l1.len()].map(|it| (it as u64 * 8).div_ceil(cluster));
        let moves = clusters > old_clusters;
        let (offset, first) = match moves {
            true => (self.allocate_run(clusters).await?, 0),
            false => (old_offset, old_len),
        };
        let sectors = table_sectors(&l1, offset, &mut (first..l1.len()));
        let written = async {
            self.write_updates(sectors).await?;
            self.commit().await
        };
        if let Err(error) = written.await {
            self.give_back(offset, if moves { clusters } else { 0 })
                .await;
            return Err(error);
        }
        // Between the size and the table's length lies the encryption method, which is none.
        let length = (l1.len() as u64).to_be_bytes();
        let fields = [size.to_be_bytes(), length, offset.to_be_bytes()].concat();
        self.write_header(SIZE_AT, &fields).await?;
        {
            let mut state = self.state();
            (state.l1, state.l1_offset) = (l1, offset);
            state
                .tables
                .extend((0..clusters).map(|number| offset + number * cluster));
        }
        if moves {
            self.free_table(old_offset, old_clusters);
        }
        Ok(())
    }
}
