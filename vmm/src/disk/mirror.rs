//! Copies the top file of a disk while the guest writes to it.
//!
//! The source reads [`Extent`]s from a [`Tracker`]. The destination, an empty top file over the
//! same backing files, applies them in order. The two disks are equal whenever the tracker is clean.

use std::io;

use super::Allocation;
use super::bitmap::DirtyBitmap;
use super::extents::{self, Batch};
pub use super::extents::{BATCH_BYTES, Extent};
use super::handle::{Disk, DiskHandle, closed, locked};

/// Allocation queries per hold of the disk's mutex during the initial scan.
const SCAN_QUERIES: usize = 64;
/// The longest run of dirty blocks that is examined at once: 256 MiB.
const RUN_BLOCKS: u64 = 4096;

/// Records the changes to a disk until it is dropped.
pub struct Tracker {
    disk: DiskHandle,
    batch: Batch,
    /// Reading continues here, so that a busy region cannot starve the rest of the disk.
    cursor: u64,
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
        let disk = locked(&self.0.disk);
        disk.dirty.as_ref().map_or(0, DirtyBitmap::dirty_bytes)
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
    ///
    /// # Errors
    /// The copy is incomplete and must be abandoned.
    pub fn read_next(&mut self) -> io::Result<Vec<Extent<'_>>> {
        let handle = self.disk.clone();
        let mut disk = handle.quiesce_leased()?;
        self.read_from(&mut disk)
    }

    /// [`Self::read_next`] for a caller that has quiesced the disk.
    pub(super) fn read_from(&mut self, disk: &mut Disk) -> io::Result<Vec<Extent<'_>>> {
        let (Some(backend), Some(dirty)) = (disk.backend.as_deref_mut(), &mut disk.dirty) else {
            return Err(closed());
        };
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
        locked(&self.disk.0.disk).dirty = None;
    }
}
