//! An open image: its tables in memory, and where each cluster of the disk is.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use super::OpenQcow2Error;
use super::buffers::Pool;
use super::cache::{Key, SLICE_MAX};
use super::followers::Followers;
use super::header::{AUTOCLEAR_AT, HEADER_BYTES, Header};
use super::layer::{Context, Layer};
use super::pieces::Pieces;
use super::range_lock::RangeLock;
use super::refcounts::{Refcounts, TABLE_RESERVED};
use super::storage::{Kind, Storage};
use crate::disk::handle::locked;
use crate::disk::{Access, Allocation, DiskOp};

pub(super) const OFFSET: u64 = 0x00ff_ffff_ffff_fe00;
/// Exactly one mapping leads there, so it may be written in place.
const COPIED: u64 = 1 << 63;
const COMPRESSED: u64 = 1 << 62;
const ZERO: u64 = 1;

/// A request to an image that could not be carried out.
#[derive(Debug, thiserror::Error)]
pub(super) enum ImageError {
    /// A call to the file, or to a backing file, failed. The request can be repeated.
    #[error("I/O error on the image file")]
    Host(#[from] io::Error),
    /// A sync or a write of the header failed. The file is consistent, but its content is unknown.
    #[error("the image's tables could not be written")]
    Metadata(#[source] io::Error),
    /// The image contradicts itself.
    #[error("the image is corrupt: {0}")]
    Corrupt(&'static str),
    /// No cluster is free, and the file cannot be longer.
    #[error("the image is full")]
    Full,
    /// The image cannot have that size.
    #[error("unsupported image size")]
    Unsupported,
    /// Writes are no longer accepted.
    #[error("writes to the image are disabled after an earlier error")]
    Stopped,
}

/// What an L2 entry says of a cluster. `own` means that nothing else refers to its space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mapping {
    /// It is read from the backing file, or as zeroes if there is none.
    Below,
    /// It reads as zeroes. Space may be kept for it: the offset, and whether it is `own`.
    Zero {
        kept: Option<(u64, bool)>,
    },
    Data {
        at: u64,
        own: bool,
    },
    Compressed {
        at: u64,
        len: u64,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Health {
    Good,
    /// The image contradicts itself. The header says so once it `is_marked`.
    Corrupt {
        is_marked: bool,
    },
    /// See [`ImageError::Metadata`].
    Failed,
}

/// An open image. One thread runs all its requests, and none holds a mutex while it waits.
///
/// Requests take the range locks in this order: `clusters`, `new_tables`, `committing`,
/// `allocating`. They take the mutexes in this order: `state`, then `refcounts` or the cache.
pub(super) struct Image {
    pub(super) storage: Storage,
    /// As it was when the image was opened.
    pub(super) header: Header,
    pub(super) below: Option<Layer>,
    pub(super) access: Access,
    /// The first part of this image's keys in the cache.
    layer: u32,
    pub(super) size: AtomicU64,
    /// The backing file is hidden from here on: the stored size, if a read-only disk has grown.
    pub(super) backing_limit: AtomicU64,
    state: Mutex<State>,
    pub(super) refcounts: Mutex<Refcounts>,
    /// By cluster of the disk. Shared for using a mapping, exclusive for changing it.
    pub(super) clusters: RangeLock,
    pub(super) followers: Followers,
    /// By L1 index, while an L2 table is created.
    new_tables: RangeLock,
    /// By slice, while it is read. A second read could return a slice that is outdated by then.
    loading: RangeLock,
    /// Held by whoever writes tables or the header.
    pub(super) committing: RangeLock,
    /// Held by whoever loads or changes refcounts.
    pub(super) allocating: RangeLock,
    /// Held while a cluster is decompressed.
    pub(super) unpacking: RangeLock,
    /// The last cluster that was decompressed, and its offset in the file.
    pub(super) unpacked: Mutex<(u64, Vec<u8>)>,
    /// Buffers of one cluster.
    pub(super) buffers: Pool,
}

/// The part of an image that requests change.
pub(super) struct State {
    pub(super) l1: Vec<u64>,
    pub(super) l1_offset: u64,
    /// L1 entries that are not durable yet.
    pub(super) l1_dirty: BTreeSet<usize>,
    /// Offsets of all clusters that hold the header or tables.
    pub(super) tables: BTreeSet<u64>,
    /// Clusters that have lost a reference in memory, oldest first.
    pub(super) freed: Vec<u64>,
    pub(super) health: Health,
    /// The first sector as it was before a change that has not become durable.
    pub(super) header_to_restore: Option<Vec<u8>>,
    /// Commits are numbered from 1.
    pub(super) last_begun_commit: u64,
    pub(super) last_good_commit: u64,
}

fn invalid(what: &'static str) -> OpenQcow2Error {
    OpenQcow2Error::Invalid { what }
}

/// Reads a table of big-endian offsets and notes the clusters it leads to.
fn read_table(
    storage: &Storage,
    (at, entries): (u64, u64),
    check: &dyn Fn(u64) -> Option<u64>,
    tables: &mut BTreeSet<u64>,
    what: &'static str,
) -> Result<Vec<u64>, OpenQcow2Error> {
    let mut bytes = storage
        .context
        .block_on(storage.read_new(at, entries * 8))?;
    let words = &bytes.bytes().as_chunks::<8>().0[..entries as usize];
    let table: Vec<u64> = words.iter().map(|word| u64::from_be_bytes(*word)).collect();
    for entry in table.iter().filter(|entry| **entry != 0) {
        let offset = check(*entry).ok_or(invalid(what))?;
        if offset != 0 && !tables.insert(offset) {
            return Err(invalid("two metadata tables overlap"));
        }
    }
    Ok(table)
}

/// Another host has extended the device, and this host has not followed yet. Using the image now
/// would mark it as corrupt.
fn device_too_short() -> OpenQcow2Error {
    let message = "the image is longer than its device on this host";
    io::Error::new(io::ErrorKind::UnexpectedEof, message).into()
}

/// Whether the refcount block for the end of the device counts a cluster beyond that end. The
/// blocks of later regions lie in these regions, and so beyond the end themselves.
fn counts_beyond_end(storage: &Storage, header: &Header, table: &[u64]) -> io::Result<bool> {
    let cluster = header.cluster_size();
    let per_block = (cluster * 8) >> header.refcount_order;
    let first = storage.end().div_ceil(cluster);
    let block = table.get((first / per_block) as usize).copied();
    let Some(block) = block.filter(|offset| *offset != 0) else {
        return Ok(false);
    };
    let mut counts = storage.context.block_on(storage.read_new(block, cluster))?;
    let start = ((first % per_block) << header.refcount_order).div_ceil(8) as usize;
    Ok(counts.bytes()[start..].iter().any(|byte| *byte != 0))
}

/// Reads and checks the header.
pub(super) fn read_header(storage: &Storage, access: Access) -> Result<Header, OpenQcow2Error> {
    // A page, in case the file has direct I/O with large sectors.
    let mut page = storage.context.block_on(storage.read_new(0, 4096))?;
    let mut first = [0; HEADER_BYTES];
    first.copy_from_slice(&page.bytes()[..HEADER_BYTES]);
    Header::parse(&first, storage.end(), access)
}

impl Image {
    /// Reads the header and the top-level tables. `depth` is the position in the chain.
    pub(super) fn open(
        storage: Storage,
        access: Access,
        below: Option<Layer>,
        depth: usize,
    ) -> Result<Self, OpenQcow2Error> {
        let header = read_header(&storage, access)?;
        let below = below.filter(|layer| header.has_backing || !layer.is_placeholder());
        match (header.has_backing, below.is_some()) {
            (true, false) => return Err(OpenQcow2Error::BackingMissing { depth }),
            (false, true) => return Err(OpenQcow2Error::BackingUnexpected { depth }),
            _ => {}
        }
        let cluster = header.cluster_size();
        let file_end = storage.end().next_multiple_of(cluster);
        let (is_device, is_beyond) = (storage.kind() == Kind::Device, Cell::new(false));
        let inside = |offset: u64| {
            is_beyond.set(offset >= file_end);
            offset.is_multiple_of(cluster) && offset != 0 && offset < file_end
        };
        let explain = |error: OpenQcow2Error| match is_device && is_beyond.get() {
            true => device_too_short(),
            false => error,
        };
        let mut tables = BTreeSet::from([0]);
        let runs = [
            (header.l1_offset, (header.l1_entries * 8).div_ceil(cluster)),
            (header.refcount_offset, header.refcount_clusters),
        ];
        for (start, clusters) in runs {
            for number in 0..clusters {
                if !tables.insert(start + number * cluster) {
                    return Err(invalid("two metadata tables overlap"));
                }
            }
        }
        let l2_table = |entry: u64| {
            (entry & !(OFFSET | COPIED) == 0 && inside(entry & OFFSET)).then_some(entry & OFFSET)
        };
        let place = (header.l1_offset, header.l1_entries);
        let what = "bad L1 table entry";
        let l1 = read_table(&storage, place, &l2_table, &mut tables, what).map_err(explain)?;
        let block = |entry: u64| (entry & TABLE_RESERVED == 0 && inside(entry)).then_some(entry);
        let place = (
            header.refcount_offset,
            header.refcount_clusters * cluster / 8,
        );
        let what = "bad refcount table entry";
        let table = read_table(&storage, place, &block, &mut tables, what).map_err(explain)?;
        if is_device && counts_beyond_end(&storage, &header, &table)? {
            return Err(device_too_short());
        }
        storage.context.fit_cache(header.size);
        let image = Self {
            layer: storage.context.add_layer(),
            size: AtomicU64::new(header.size),
            backing_limit: AtomicU64::new(u64::MAX),
            state: Mutex::new(State {
                l1,
                l1_offset: header.l1_offset,
                l1_dirty: BTreeSet::new(),
                tables,
                freed: Vec::new(),
                health: Health::Good,
                header_to_restore: None,
                last_begun_commit: 0,
                last_good_commit: 0,
            }),
            refcounts: Mutex::new(Refcounts::new(&header, table)),
            clusters: RangeLock::default(),
            followers: Followers::default(),
            new_tables: RangeLock::default(),
            loading: RangeLock::default(),
            committing: RangeLock::default(),
            allocating: RangeLock::default(),
            unpacking: RangeLock::default(),
            unpacked: Mutex::default(),
            buffers: Pool::new(cluster),
            storage,
            header,
            below,
            access,
        };
        image.block_on(image.prepare()).map_err(io::Error::from)?;
        Ok(image)
    }

    async fn prepare(&self) -> Result<(), ImageError> {
        if self.access == Access::ReadWrite && self.header.autoclear != 0 {
            // These bits vouch for dirty bitmaps, which we do not keep up to date.
            self.write_header(AUTOCLEAR_AT, &[0; 8]).await?;
        }
        if self.storage.kind() == Kind::Device {
            // The watermark can then be read at any time.
            let frontier = self.frontier().await?;
            self.storage.note_used(frontier * self.cluster_size());
        }
        Ok(())
    }

    /// Runs a future while no request is in flight.
    pub(super) fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        self.storage.context.block_on(future)
    }

    /// Carries out a request that lies within the disk.
    pub(super) async fn perform(&self, op: DiskOp, data: Pieces<'_>) -> Result<(), ImageError> {
        let result = match op {
            DiskOp::Read { offset } => self.read(offset, data).await,
            DiskOp::Write { offset } => self.write(offset, data).await,
            DiskOp::Flush => Box::pin(self.commit()).await,
            DiskOp::Discard { offset, len } => Box::pin(self.discard(offset, len)).await,
            DiskOp::WriteZeroes { offset, len, unmap } => {
                Box::pin(self.write_zeroes(offset, len, unmap)).await
            }
        };
        if result.is_err() {
            Box::pin(self.mark_if_corrupt()).await;
        }
        result
    }

    /// See [`Storage::activate`].
    pub(super) fn activate(&self) {
        self.storage.activate();
        if let Some(below) = &self.below {
            below.activate();
        }
    }

    /// Makes an image without unwritten changes a backing file in the chain of `context`.
    pub(super) fn freeze(&mut self, context: &Arc<Context>) {
        self.access = Access::ReadOnly;
        self.layer = context.add_layer();
        self.storage.context = Arc::clone(context);
        self.storage.gauge = None;
        self.buffers = Pool::new(self.cluster_size());
        locked(&self.refcounts).drop_cache();
        if let Some(below) = &mut self.below {
            below.adopt(context);
        }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        locked(&self.state)
    }

    /// The disk's size in bytes.
    pub(super) fn size(&self) -> u64 {
        self.size.load(Ordering::Relaxed)
    }

    pub(super) fn cluster_size(&self) -> u64 {
        self.header.cluster_size()
    }

    /// The numbers of the clusters that a range of the disk touches.
    pub(super) fn clusters_of(&self, offset: u64, len: u64) -> Range<u64> {
        let bits = self.header.cluster_bits;
        offset >> bits..(offset + len + self.cluster_size() - 1) >> bits
    }

    /// How much of the disk one L2 table maps, as a power of two.
    pub(super) fn table_bits(&self) -> u32 {
        2 * self.header.cluster_bits - 3
    }

    pub(super) fn slice_bytes(&self) -> u64 {
        self.cluster_size().min(SLICE_MAX)
    }

    /// The cached slice that maps `offset`, and the position of the entry in it. Slices are
    /// numbered as if all L2 tables were one, so copying a table leaves them valid.
    fn slot(&self, offset: u64) -> (Key, usize) {
        let position = (offset >> self.header.cluster_bits) * 8;
        let number = position >> self.slice_bytes().trailing_zeros();
        let within = position & (self.slice_bytes() - 1);
        ((self.layer, number), within as usize)
    }

    /// The file offset of a slice whose table exists.
    pub(super) fn slice_offset(&self, l1: &[u64], number: u64) -> u64 {
        let position = number * self.slice_bytes();
        let table = l1[(position >> self.header.cluster_bits) as usize] & OFFSET;
        table + position % self.cluster_size()
    }

    fn l1_entry(&self, offset: u64) -> Option<u64> {
        let index = (offset >> self.table_bits()) as usize;
        self.state().l1.get(index).copied()
    }

    /// If no L2 table maps `offset`, the distance to the next table's start; otherwise 0.
    pub(super) fn unmapped(&self, offset: u64) -> u64 {
        let table = 1 << self.table_bits();
        match self.l1_entry(offset) {
            None | Some(0) => table - (offset & (table - 1)),
            Some(_) => 0,
        }
    }

    /// Where the cluster at `offset` is. Its slice stays cached until the caller next waits.
    pub(super) async fn mapping(&self, offset: u64) -> Result<Mapping, ImageError> {
        loop {
            if let Some(mapping) = self.cached_mapping(offset) {
                return mapping.map_err(|what| self.corrupt(what));
            }
            Box::pin(self.load_slice(offset)).await?;
        }
    }

    pub(super) fn cached_mapping(&self, offset: u64) -> Option<Result<Mapping, &'static str>> {
        let state = self.state();
        if let None | Some(0) = state.l1.get((offset >> self.table_bits()) as usize) {
            return Some(Ok(Mapping::Below));
        }
        let (key, within) = self.slot(offset);
        let entry = *locked(&self.storage.context.cache).get(key)?[within..].first_chunk()?;
        Some(self.decode(u64::from_be_bytes(entry), &state.tables))
    }

    async fn load_slice(&self, offset: u64) -> Result<(), ImageError> {
        let (key, _) = self.slot(offset);
        let _lock = self.loading.lock_one(key.1).await;
        if self.cached_mapping(offset).is_none() {
            let at = self.slice_offset(&self.state().l1, key.1);
            let mut slice = self.storage.read_new(at, self.slice_bytes()).await?;
            locked(&self.storage.context.cache).insert(key, slice.bytes());
        }
        Ok(())
    }

    /// See [`crate::disk::DiskBackend::allocation`].
    pub(super) async fn allocation(
        &self,
        offset: u64,
        len: u64,
    ) -> Result<(Allocation, u64), ImageError> {
        /// Bounds the time for which the guest waits.
        const LOOKUPS_MAX: usize = 512;
        let cluster = self.cluster_size();
        let first = self.allocation_at(offset).await?;
        let mut at = offset;
        for _ in 0..LOOKUPS_MAX {
            at += self.unmapped(at).max(cluster - at % cluster);
            if at - offset >= len || self.allocation_at(at).await? != first {
                break;
            }
        }
        Ok((first, len.min(at - offset)))
    }

    async fn allocation_at(&self, offset: u64) -> Result<Allocation, ImageError> {
        Ok(match self.mapping(offset).await? {
            Mapping::Data { .. } | Mapping::Compressed { .. } => Allocation::Data,
            Mapping::Below | Mapping::Zero { .. } if self.below.is_none() => Allocation::Hole,
            Mapping::Below => Allocation::Backing,
            Mapping::Zero { .. } => Allocation::Zero,
        })
    }

    fn decode(&self, entry: u64, tables: &BTreeSet<u64>) -> Result<Mapping, &'static str> {
        let cluster = self.cluster_size();
        let file_end = (self.storage.end() + cluster - 1) & !(cluster - 1);
        if entry & COMPRESSED != 0 {
            if entry & COPIED != 0 {
                return Err("a compressed cluster is marked as writable");
            }
            let bits = 62 - (self.header.cluster_bits - 8);
            let at = entry & ((1 << bits) - 1);
            let sectors = (entry & (COMPRESSED - 1)) >> bits;
            let len = (sectors + 1) * 512 - at % 512;
            if at < cluster || at >= file_end || at + len > file_end + cluster {
                return Err("a compressed cluster is beyond the end");
            }
            return Ok(Mapping::Compressed { at, len });
        }
        let (at, own) = (entry & OFFSET, entry & COPIED != 0);
        if entry & !(OFFSET | COPIED | ZERO) != 0 {
            return Err("reserved bits of an L2 entry are set");
        }
        if at != 0 && (at & (cluster - 1) != 0 || at >= file_end) {
            return Err("a cluster is beyond the end or not aligned");
        }
        if at != 0 && tables.contains(&at) {
            return Err("a table is mapped as data");
        }
        match (entry & ZERO != 0, at) {
            (true, _) if self.header.version < 3 => Err("reserved bits of an L2 entry are set"),
            (true, 0) => Ok(Mapping::Zero { kept: None }),
            (true, at) => Ok(Mapping::Zero {
                kept: Some((at, own)),
            }),
            (false, 0) => Ok(Mapping::Below),
            (false, at) => Ok(Mapping::Data { at, own }),
        }
    }

    /// Changes a mapping in memory. The caller has locked the cluster exclusively, and the data
    /// that `new` leads to has been written. After an error the mapping is unchanged.
    pub(super) async fn map(&self, offset: u64, new: Mapping) -> Result<(), ImageError> {
        self.own_table(offset).await?;
        let old = self.mapping(offset).await?;
        if old == new {
            return Ok(());
        }
        let copied = |own| if own { COPIED } else { 0 };
        let entry = match new {
            // Compressed clusters are never created.
            Mapping::Below | Mapping::Compressed { .. } => 0,
            Mapping::Zero { kept } => ZERO | kept.map_or(0, |(at, own)| at | copied(own)),
            Mapping::Data { at, own } => at | copied(own),
        };
        let mut state = self.state();
        let (key, within) = self.slot(offset);
        let mut cache = locked(&self.storage.context.cache);
        let slice = cache.change(key).expect("`mapping` has loaded the slice");
        slice[within..within + 8].copy_from_slice(&entry.to_be_bytes());
        match old {
            Mapping::Data { at, .. }
            | Mapping::Zero {
                kept: Some((at, _)),
            } if at != entry & OFFSET => state.freed.push(at),
            Mapping::Compressed { at, len } => {
                let bits = self.header.cluster_bits;
                let clusters = self.clusters_of(at, len);
                state.freed.extend(clusters.map(|cluster| cluster << bits));
            }
            _ => {}
        }
        Ok(())
    }

    /// Makes sure that the L2 table for `offset` exists and belongs to no internal snapshot.
    pub(super) async fn own_table(&self, offset: u64) -> Result<(), ImageError> {
        match self.l1_entry(offset) {
            None => Err(self.corrupt("the L1 table is too short for the disk")),
            Some(entry) if entry & COPIED != 0 => Ok(()),
            Some(_) => Box::pin(self.create_table(offset)).await,
        }
    }

    /// Writes a table that maps the same as before, and links it in memory.
    async fn create_table(&self, offset: u64) -> Result<(), ImageError> {
        let index = offset >> self.table_bits();
        let _lock = self.new_tables.lock_one(index).await;
        let old = self.state().l1[index as usize];
        if old & COPIED != 0 {
            return Ok(());
        }
        let new = self.allocate(1).await?.at;
        if let Err(error) = self.copy_table(old & OFFSET, new).await {
            self.give_back(new, 1).await;
            return Err(error.into());
        }
        let mut state = self.state();
        state.tables.insert(new);
        state.l1[index as usize] = new | COPIED;
        state.l1_dirty.insert(index as usize);
        let slices = self.cluster_size() / self.slice_bytes();
        if old != 0 {
            state.freed.push(old & OFFSET);
        } else if slices <= 16 {
            // Saves reading the zeroes back.
            let zeroes = vec![0; self.slice_bytes() as usize];
            let mut cache = locked(&self.storage.context.cache);
            for number in index * slices..(index + 1) * slices {
                cache.insert((self.layer, number), &zeroes);
            }
        }
        Ok(())
    }

    /// The old table, if there is one, is shared and therefore has no changes in the cache.
    async fn copy_table(&self, old: u64, new: u64) -> io::Result<()> {
        if old == 0 {
            return self.storage.write_zeroes(new, self.cluster_size()).await;
        }
        let mut buffer = self.buffers.take().await;
        self.storage.read(old, Pieces::of(buffer.bytes())).await?;
        self.storage.write(new, Pieces::of(buffer.bytes())).await
    }

    pub(super) fn check_writable(&self) -> Result<(), ImageError> {
        match (self.access, self.state().health) {
            (Access::ReadWrite, Health::Good) => Ok(()),
            _ => Err(ImageError::Stopped),
        }
    }

    /// Stops writes to an image that contradicts itself, and returns the error.
    pub(super) fn corrupt(&self, what: &'static str) -> ImageError {
        let mut state = self.state();
        if self.access == Access::ReadWrite && state.health == Health::Good {
            state.health = Health::Corrupt { is_marked: false };
        }
        ImageError::Corrupt(what)
    }

    /// Stops writes to an image whose stored state is unknown, and returns the error.
    pub(super) fn failed(&self, error: io::Error) -> ImageError {
        self.state().health = Health::Failed;
        ImageError::Metadata(error)
    }
}

impl From<ImageError> for io::Error {
    fn from(error: ImageError) -> Self {
        match error {
            ImageError::Host(error) | ImageError::Metadata(error) => error,
            ImageError::Unsupported => Self::from_raw_os_error(libc::EOPNOTSUPP),
            ImageError::Full => Self::from_raw_os_error(libc::ENOSPC),
            ImageError::Corrupt(_) | ImageError::Stopped => Self::from_raw_os_error(libc::EIO),
        }
    }
}
