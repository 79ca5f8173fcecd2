//! Runs a mirror's reads beside the guest's requests, without holding the disk's mutex.

#![allow(unsafe_code)] // UNSAFETY: a backend takes addresses; see `DiskBackend::submit`.

use std::io;
use std::mem::ManuallyDrop;
use std::ops::Range;
use std::time::{Duration, Instant};

use crate::disk::extents::Batch;
use crate::disk::handle::{DiskHandle, locked};
use crate::disk::{DiskOp, IoVec};

/// Marks the token of a mirror's read. The rest is the read's position in its batch.
pub(in crate::disk) const MIRROR_TOKEN: u64 = 1 << 61;
/// The completion event belongs to the device's worker, which may be stopped, so a mirror polls.
const POLL_MIN: Duration = Duration::from_micros(20);
const POLL_MAX: Duration = Duration::from_millis(10);

impl DiskHandle {
    /// Reads all `ranges` at once into a batch that has no data yet. They must fit into it.
    pub(super) fn read_ranges(&self, ranges: &[Range<u64>], batch: &mut Batch) -> io::Result<()> {
        self.check_lease()?;
        let mut buffer = ManuallyDrop::new(batch.buffer.take());
        let mut parts = ManuallyDrop::new(Vec::new());
        let mut free = buffer.bytes();
        for range in ranges {
            let (part, rest) = free.split_at_mut((range.end - range.start) as usize);
            parts.push([IoVec::new(part.as_mut_ptr(), part.len())]);
            free = rest;
        }
        let mut disk = locked(&self.0.disk);
        for ((range, part), token) in ranges.iter().zip(parts.iter()).zip(MIRROR_TOKEN..) {
            let offset = range.start;
            // SAFETY: `buffer` and `parts` are not used until all reads have completed. They are
            // leaked if this function ends earlier, because the disk was detached.
            match unsafe { disk.backend()?.submit(token, DiskOp::Read { offset }, part) } {
                Ok(()) => disk.in_flight += 1,
                Err(error) => disk.mirror_reads.push((token, Err(error))),
            }
        }
        drop(disk);
        let results = self.await_reads(ranges.len())?;
        batch.buffer = ManuallyDrop::into_inner(buffer);
        drop(ManuallyDrop::into_inner(parts));
        for (range, (_, result)) in ranges.iter().cloned().zip(results) {
            match result {
                Ok(len) if u64::from(len) == range.end - range.start => batch.add_data(range),
                // A short or cancelled read is repeated on the idle disk, where an error is final.
                _ => batch.read_data(self.quiesce_leased()?.backend()?, range)?,
            }
        }
        Ok(())
    }

    /// Returns the completions in the order of their tokens.
    fn await_reads(&self, count: usize) -> io::Result<Vec<(u64, io::Result<u32>)>> {
        let started = Instant::now();
        loop {
            let mut disk = locked(&self.0.disk);
            disk.collect();
            // After an error the requests stay queued for the next commit.
            let _ = disk.backend()?.commit();
            self.wake_worker(&disk);
            if disk.mirror_reads.len() == count {
                disk.mirror_reads.sort_by_key(|read| read.0);
                return Ok(std::mem::take(&mut disk.mirror_reads));
            }
            drop(disk);
            std::thread::sleep((started.elapsed() / 8).clamp(POLL_MIN, POLL_MAX));
        }
    }
}
