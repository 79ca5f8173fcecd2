//! Copies the top file of a disk while the guest writes to it.
//!
//! The source reads [`Extent`]s from a [`Tracker`]. The destination, an empty top file over the
//! same backing files, applies them in order. The two disks are equal whenever the tracker is clean.
//!
//! Blocks are marked clean only while no request is in flight, many batches ahead of their reads.
//! The reads then run beside the guest's requests. A write that races with one has marked its
//! blocks dirty again, so whatever the read returns for them is replaced later.

#[cfg(test)]
mod race_tests;
mod reads;

use std::io;
use std::ops::Range;

pub(super) use self::reads::MIRROR_TOKEN;
use super::Allocation;
use super::bitmap::{BLOCK_BYTES, DirtyBitmap};
use super::extents::{self, Batch};
use super::extents::{BATCH_BYTES, Extent};
use super::handle::{Disk, DiskHandle, closed, locked};

/// Allocation queries per hold of the disk's mutex during the initial scan.
const SCAN_QUERIES: usize = 64;
/// The longest run of dirty blocks that is examined at once: 256 MiB.
const RUN_BLOCKS: u64 = 4096;
/// The most allocation queries for one plan, which holds at most [`RUN_BLOCKS`] of data.
const PLAN_QUERIES: usize = 256;

/// Records the changes to a disk until it is dropped.
pub struct Tracker {
    disk: DiskHandle,
    batch: Batch,
    /// Reading continues here, so that a busy region cannot starve the rest of the disk.
    cursor: u64,
}

impl Disk {
    /// What the mirror has yet to read.
    pub(super) fn dirty_bytes(&self) -> u64 {
        let planned: u64 = self.planned.iter().map(|it| it.end - it.start).sum();
        planned + self.dirty.as_ref().map_or(0, DirtyBitmap::dirty_bytes)
    }

    /// Takes as many planned ranges as fit into a batch.
    fn take_planned(&mut self) -> Vec<Range<u64>> {
        let (mut ranges, mut room) = (Vec::new(), BATCH_BYTES as u64);
        while room > 0
            && let Some(range) = self.planned.pop_front()
        {
            let end = range.end.min(range.start + room);
            if end < range.end {
                self.planned.push_front(end..range.end);
            }
            room -= (end - range.start).next_multiple_of(BLOCK_BYTES);
            ranges.push(range.start..end);
        }
        ranges
    }
}

impl DiskHandle {
    /// Starts tracking. Everything that the top file holds is dirty at first.
    ///
    /// # Errors
    /// [`io::ErrorKind::ResourceBusy`] if the disk already has a tracker.
    pub fn track(&self) -> io::Result<Tracker> {
        self.track_with(&mut || Ok(()))
    }

    /// Calls `advanced` between the steps of the scan, which ends at its first error.
    pub(crate) fn track_with(
        &self,
        advanced: &mut dyn FnMut() -> io::Result<()>,
    ) -> io::Result<Tracker> {
        let (mut at, size) = {
            let mut disk = self.quiesce();
            disk.check_not_mirrored()?;
            let (size, usage) = (self.size(), disk.usage.take());
            let (scanned, dirty) = match usage.filter(|it| it.awaited.is_none()) {
                Some(usage) => (size, usage.blocks),
                None => (0, DirtyBitmap::new(size)),
            };
            disk.dirty = Some(dirty);
            (scanned, size)
        };
        let tracker = Tracker {
            disk: self.clone(),
            batch: Batch::default(),
            cursor: 0,
        };
        while at < size {
            advanced()?;
            let mut disk = self.quiesce_leased()?;
            for _ in 0..SCAN_QUERIES {
                let (allocation, len) = disk.backend()?.allocation(at, size - at)?;
                if matches!(allocation, Allocation::Data | Allocation::Zero) {
                    disk.dirty.as_mut().ok_or_else(closed)?.mark(at..at + len);
                }
                at += len;
                if at >= size {
                    break;
                }
            }
        }
        Ok(tracker)
    }

    pub(crate) fn dirty_bytes(&self) -> u64 {
        locked(&self.0.disk).dirty_bytes()
    }

    /// Waits for the requests in flight. [`Tracker::read_next`] may pass those of the guest to
    /// Linux, which can cancel them when the calling thread exits.
    pub fn settle(&self) {
        drop(self.quiesce());
    }

    /// Writes an extent, which may come from an untrusted source. Durable after [`Self::flush`].
    pub fn apply(&self, extent: &Extent<'_>) -> io::Result<()> {
        let (offset, len) = match *extent {
            Extent::Data { offset, bytes } => (offset, bytes.len() as u64),
            Extent::Zeroes { offset, len } => (offset, len),
        };
        let invalid = |message: String| Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        if self.is_read_only() {
            return invalid("the disk is read-only".to_owned());
        }
        let (size, sector) = (self.size(), u64::from(self.0.blocks.logical));
        let inside = offset.checked_add(len).is_some_and(|end| end <= size);
        if !inside || len == 0 || !(offset | len).is_multiple_of(sector) {
            return invalid(format!(
                "{len} bytes at offset {offset} are not whole sectors of a disk of {size} bytes"
            ));
        }
        let disk = &mut *self.quiesce();
        disk.check_not_mirrored()?;
        // This write is not tracked.
        (disk.log, disk.usage) = (None, None);
        let backend = disk.backend.as_deref_mut().ok_or_else(closed)?;
        let Extent::Data { bytes, .. } = extent else {
            return extents::zero(backend, offset, len);
        };
        let staging = disk.staging.get_or_insert_default().bytes();
        for (chunk, at) in bytes
            .chunks(BATCH_BYTES)
            .zip((offset..).step_by(BATCH_BYTES))
        {
            staging[..chunk.len()].copy_from_slice(chunk);
            extents::write(backend, at, &staging[..chunk.len()])?;
        }
        Ok(())
    }
}

impl Tracker {
    /// The size of the dirty blocks.
    pub fn bytes_left(&self) -> u64 {
        self.disk.dirty_bytes()
    }

    /// Reads the next dirty blocks, at most [`BATCH_BYTES`] of data, and marks them clean. Returns
    /// no extents only if the whole disk is clean.
    /// Call [`DiskHandle::settle`] before the thread exits.
    ///
    /// # Errors
    /// The copy is incomplete and must be abandoned.
    pub fn read_next(&mut self) -> io::Result<Vec<Extent<'_>>> {
        let handle = self.disk.clone();
        self.batch.clear();
        while self.batch.is_empty() && locked(&handle.0.disk).planned.is_empty() {
            let mut disk = handle.quiesce_leased()?;
            self.plan(&mut disk)?;
            if disk.dirty_bytes() == 0 {
                return Ok(self.batch.extents());
            }
        }
        let ranges = locked(&handle.0.disk).take_planned();
        handle.read_ranges(&ranges, &mut self.batch)?;
        Ok(self.batch.extents())
    }

    /// Takes the next dirty blocks of a quiesced disk: zeroes into the batch, data into the plan.
    fn plan(&mut self, disk: &mut Disk) -> io::Result<()> {
        let (Some(backend), Some(dirty)) = (disk.backend.as_deref_mut(), &mut disk.dirty) else {
            return Err(closed());
        };
        let mut room = RUN_BLOCKS;
        for _ in 0..PLAN_QUERIES {
            let Some(run) = dirty.next_run(self.cursor, room).filter(|_| room > 0) else {
                break;
            };
            let (allocation, range) = extents::first_blocks(backend, run)?;
            self.cursor = range.end;
            dirty.clear(range.clone());
            if allocation == Allocation::Data {
                room -= (range.end - range.start).div_ceil(BLOCK_BYTES);
                disk.planned.push_back(range);
            } else if allocation != Allocation::Backing {
                self.batch.push(range, None);
            }
        }
        Ok(())
    }

    /// [`Self::read_next`] for a caller that has quiesced the disk.
    pub(super) fn read_from(&mut self, disk: &mut Disk) -> io::Result<Vec<Extent<'_>>> {
        let (Some(backend), Some(dirty)) = (disk.backend.as_deref_mut(), &mut disk.dirty) else {
            return Err(closed());
        };
        disk.planned.drain(..).for_each(|range| dirty.mark(range));
        self.batch.clear();
        while !self.batch.is_full()
            && let Some(run) = dirty.next_run(self.cursor, RUN_BLOCKS)
        {
            self.cursor = self.batch.read(backend, run.clone())?;
            dirty.clear(run.start..self.cursor);
        }
        Ok(self.batch.extents())
    }
}

impl Drop for Tracker {
    fn drop(&mut self) {
        let mut disk = locked(&self.disk.0.disk);
        disk.dirty = None;
        disk.planned.clear();
    }
}
