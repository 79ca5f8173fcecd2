//! Changed-block tracking: which parts of a disk have changed since each of its checkpoints.
//!
//! ```text
//!   checkpoint A ── changes ──► checkpoint B ── changes ──► checkpoint C ── changes ──► now
//! ```
//! Each checkpoint has a bitmap of the changes up to the next checkpoint, so a write marks only the
//! last bitmap. A [`ChangeLog`] may report too much, but never too little.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::os::fd::AsFd;

use rustix::fs::{FileType, fstat};
use serde::{Deserialize, Serialize};

use super::bitmap::{BLOCK_BYTES, DirtyBitmap};
use super::handle::{DiskHandle, Disks, closed, locked};

/// The most consumers of one disk. Each has at most two checkpoints.
pub const CONSUMERS_MAX: usize = 8;
/// The longest name of a consumer, in bytes.
pub const CONSUMER_BYTES_MAX: usize = 64;
/// Larger disks are tracked in larger blocks, so that no bitmap exceeds 1 MiB.
pub(super) const FINE_BYTES_MAX: u64 = 512 << 30;
/// The most runs in the saved logs of one VM, which keeps them within a migration's state frame.
const SAVED_RUNS_MAX: usize = 1 << 18;

/// The unique name of a checkpoint.
pub type CheckpointId = [u8; 16];
/// The change logs of a VM, by disk ID.
pub type SavedLogs = BTreeMap<String, SavedLog>;
/// The change logs that a VM process leaves when it exits cleanly, by disk ID.
pub type ClosedLogs = BTreeMap<String, ClosedLog>;

/// A request for a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewCheckpoint {
    /// The new checkpoint.
    pub id: CheckpointId,
    /// Its owner, such as a backup target.
    pub consumer: String,
    /// The consumer's checkpoint that remains. Its other checkpoints are removed.
    pub keep: Option<CheckpointId>,
}

/// The checkpoints of one disk, oldest first.
#[derive(Debug)]
pub struct ChangeLog {
    size: u64,
    intervals: Vec<Interval>,
}

#[derive(Debug)]
struct Interval {
    checkpoint: CheckpointId,
    consumer: String,
    changes: Changes,
}

/// A set of changed byte ranges of a disk.
#[derive(Debug)]
pub struct Changes {
    /// Covers the disk at a scale of 1 to `scale`.
    bitmap: DirtyBitmap,
    scale: u64,
    size: u64,
}

/// A [`ChangeLog`] in a document.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SavedLog {
    size: u64,
    checkpoints: Vec<SavedInterval>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct SavedInterval {
    id: CheckpointId,
    consumer: String,
    /// Pairs of the numbers of unchanged and changed blocks.
    changed: Vec<(u64, u64)>,
}

/// The change log of a disk that has been flushed and closed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClosedLog {
    /// The log.
    pub log: SavedLog,
    /// The disk's top file at that time, unless it is a block device.
    pub file: Option<FileStamp>,
}

/// Changes whenever a file is written or replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FileStamp {
    inode: u64,
    bytes: i64,
    modified: (i64, u64),
}

impl FileStamp {
    /// The current stamp, or `None` for a block device.
    pub fn of(file: impl AsFd) -> io::Result<Option<Self>> {
        let stat = fstat(file)?;
        let is_file = FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile;
        Ok(is_file.then_some(Self {
            inode: stat.st_ino,
            bytes: stat.st_size,
            modified: (stat.st_mtime, stat.st_mtime_nsec),
        }))
    }
}

impl Changes {
    fn new(size: u64) -> Self {
        let scale = size.div_ceil(FINE_BYTES_MAX).next_power_of_two();
        Self {
            bitmap: DirtyBitmap::new(size.div_ceil(scale)),
            scale,
            size,
        }
    }

    fn mark(&mut self, range: Range<u64>) {
        if !range.is_empty() {
            self.bitmap
                .mark(range.start / self.scale..range.end.div_ceil(self.scale));
        }
    }

    /// The changed ranges, sorted and disjoint. Each starts at a multiple of [`BLOCK_BYTES`].
    pub fn ranges(&self) -> impl Iterator<Item = Range<u64>> {
        let end = move |run: &Range<u64>| run.end.saturating_mul(self.scale).min(self.size);
        let runs = self.bitmap.runs();
        runs.map(move |run| run.start * self.scale..end(&run))
    }

    /// Encodes at most `runs_max` runs, by closing ever larger gaps.
    fn encode(&self, runs_max: usize) -> Vec<(u64, u64)> {
        let mut gap_max = 0;
        'coarser: loop {
            let (mut runs, mut at) = (Vec::<(u64, u64)>::new(), 0);
            for range in self.ranges() {
                let (start, end) = (range.start / BLOCK_BYTES, range.end.div_ceil(BLOCK_BYTES));
                match runs.last_mut() {
                    Some((_, changed)) if start - at <= gap_max => *changed += end - at,
                    _ => runs.push((start - at, end - start)),
                }
                at = end;
                if runs.len() > runs_max.max(1) {
                    gap_max = gap_max * 4 + 3;
                    continue 'coarser;
                }
            }
            return runs;
        }
    }
}

impl ChangeLog {
    /// A log without checkpoints for a disk of `size` bytes.
    pub fn new(size: u64) -> Self {
        Self {
            size,
            intervals: Vec::new(),
        }
    }

    /// Loads an untrusted log for a disk that has `size` bytes now. `None` if the log is invalid.
    pub fn restore(saved: &SavedLog, size: u64) -> Option<Self> {
        if saved.size > size || saved.checkpoints.len() > 2 * CONSUMERS_MAX {
            return None;
        }
        let mut log = Self::new(saved.size);
        for interval in &saved.checkpoints {
            let (mut changes, mut at) = (Changes::new(saved.size), 0_u64);
            for (unchanged, changed) in &interval.changed {
                let start = at.checked_add(unchanged.checked_mul(BLOCK_BYTES)?)?;
                at = start.checked_add(changed.checked_mul(BLOCK_BYTES)?)?;
                changes.mark(start..at);
            }
            if interval.consumer.len() > CONSUMER_BYTES_MAX {
                return None;
            }
            log.intervals.push(Interval {
                checkpoint: interval.id,
                consumer: interval.consumer.clone(),
                changes,
            });
        }
        log.grow(size);
        Some(log)
    }

    /// Encodes the log as one of the logs of a VM with `disks` disks. A log with very many runs
    /// loses precision.
    pub fn save(&self, disks: usize) -> SavedLog {
        let runs_max = SAVED_RUNS_MAX / (disks * self.intervals.len()).max(1);
        let checkpoints = self.intervals.iter().map(|interval| SavedInterval {
            id: interval.checkpoint,
            consumer: interval.consumer.clone(),
            changed: interval.changes.encode(runs_max),
        });
        SavedLog {
            size: self.size,
            checkpoints: checkpoints.collect(),
        }
    }

    /// Adds a checkpoint. Beyond [`CONSUMERS_MAX`], evicts the consumer with the oldest request.
    pub fn add(&mut self, new: &NewCheckpoint) {
        self.remove(|it| it.consumer == new.consumer && Some(it.checkpoint) != new.keep);
        self.intervals.push(Interval {
            checkpoint: new.id,
            consumer: new.consumer.clone(),
            changes: Changes::new(self.size),
        });
        let mut recent = Vec::new();
        for interval in self.intervals.iter().rev() {
            if recent.len() < CONSUMERS_MAX && !recent.contains(&interval.consumer) {
                recent.push(interval.consumer.clone());
            }
        }
        self.remove(|it| !recent.contains(&it.consumer));
    }

    /// The changes after a removed checkpoint pass to the checkpoint before it.
    fn remove(&mut self, unwanted: impl Fn(&Interval) -> bool) {
        while let Some(index) = self.intervals.iter().position(&unwanted) {
            let removed = self.intervals.remove(index);
            if let Some(before) = index.checked_sub(1) {
                let bitmap = &mut self.intervals[before].changes.bitmap;
                bitmap.join(&removed.changes.bitmap);
            }
        }
    }

    /// The changes between two checkpoints. `None` if either is unknown, or `from` is the later.
    pub fn between(&self, from: CheckpointId, to: CheckpointId) -> Option<Changes> {
        let index = |id| self.intervals.iter().position(|it| it.checkpoint == id);
        let mut changes = Changes::new(self.size);
        for interval in self.intervals.get(index(from)?..index(to)?)? {
            changes.bitmap.join(&interval.changes.bitmap);
        }
        Some(changes)
    }

    /// Records a change, before it is made.
    pub(super) fn mark(&mut self, range: Range<u64>) {
        if let Some(last) = self.intervals.last_mut() {
            last.changes.mark(range);
        }
    }

    /// Records that the disk has grown. The new part counts as changed.
    pub(super) fn grow(&mut self, size: u64) {
        if size <= self.size {
            return;
        }
        for interval in &mut self.intervals {
            let old = std::mem::replace(&mut interval.changes, Changes::new(size));
            old.ranges().for_each(|range| interval.changes.mark(range));
        }
        let old_size = std::mem::replace(&mut self.size, size);
        self.mark(old_size..size);
    }
}

impl Disks {
    /// Encodes all logs. The devices must be stopped.
    pub fn save_logs(&self) -> SavedLogs {
        let disks = self.tracked();
        let logs = disks.iter().filter_map(|(id, handle)| {
            let log = locked(&handle.0.disk).log.as_ref()?.save(disks.len());
            Some((id.clone(), log))
        });
        logs.collect()
    }

    /// Continues the logs of disks that nothing has written to since the logs were saved.
    pub fn restore_logs(&self, logs: &SavedLogs) {
        for (id, saved) in logs {
            if let Some(handle) = self.get(id) {
                self.set_tracked();
                locked(&handle.0.disk).log = ChangeLog::restore(saved, handle.size());
            }
        }
    }

    /// Flushes and closes the disks that have logs, so that the logs stay complete. A disk that
    /// cannot be flushed is left out.
    pub fn close_logs(&self) -> ClosedLogs {
        let disks = self.tracked();
        let logs = disks.iter().filter_map(|(id, handle)| {
            let log = handle.close_log(disks.len()).inspect_err(|error| {
                eprintln!("vmm: discarding the checkpoints of disk `{id}`: {error}");
            });
            Some((id.clone(), log.ok()??))
        });
        logs.collect()
    }
}

impl DiskHandle {
    fn close_log(&self, disks: usize) -> io::Result<Option<ClosedLog>> {
        let mut disk = self.quiesce_leased()?;
        let Some(log) = disk.log.take() else {
            return Ok(None);
        };
        disk.check_not_mirrored()?;
        super::flush(disk.backend()?)?;
        // Closing a qcow2 image writes to its file.
        disk.backend = None;
        let file = FileStamp::of(&disk.chain.as_ref().ok_or_else(closed)?.top.0)?;
        let log = log.save(disks);
        Ok(Some(ClosedLog { log, file }))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const B: u64 = BLOCK_BYTES;

    fn add(log: &mut ChangeLog, id: u8, consumer: &str, keep: Option<u8>) {
        log.add(&NewCheckpoint {
            id: [id; 16],
            consumer: consumer.to_owned(),
            keep: keep.map(|id| [id; 16]),
        });
    }

    fn between(log: &ChangeLog, from: u8, to: u8) -> Option<Vec<(u64, u64)>> {
        let changes = log.between([from; 16], [to; 16])?;
        Some(changes.ranges().map(|it| (it.start, it.end)).collect())
    }

    #[test]
    fn a_failed_backup_and_other_consumers_lose_no_change() {
        let mut log = ChangeLog::new(100 * B);
        add(&mut log, 1, "nas", None);
        log.mark(0..1);
        add(&mut log, 2, "nbd", None);
        log.mark(2 * B..2 * B + 1);
        add(&mut log, 3, "nas", Some(1));
        log.mark(4 * B..5 * B);
        // The backup at checkpoint 3 has failed.
        add(&mut log, 4, "nas", Some(1));
        let all = [(0, B), (2 * B, 3 * B), (4 * B, 5 * B)];
        assert_eq!(between(&log, 1, 4).unwrap(), all);
        assert_eq!(between(&log, 2, 4).unwrap(), all[1..]);
        assert_eq!(between(&log, 4, 4).unwrap(), []);
        assert_eq!(between(&log, 3, 4), None);
        assert_eq!(between(&log, 4, 1), None);
    }

    #[test]
    fn the_consumer_with_the_oldest_request_is_evicted() {
        let mut log = ChangeLog::new(B);
        for id in 0..8 {
            add(&mut log, id, &id.to_string(), None);
        }
        add(&mut log, 8, "0", Some(0));
        add(&mut log, 9, "new", None);
        assert!(between(&log, 0, 9).is_some() && between(&log, 2, 9).is_some());
        assert_eq!(between(&log, 1, 9), None);
    }

    #[test]
    fn growth_is_a_change_and_large_disks_use_larger_blocks() {
        let (old, new) = (FINE_BYTES_MAX, 3 * FINE_BYTES_MAX + 512);
        let mut log = ChangeLog::new(old);
        add(&mut log, 1, "nas", None);
        log.mark(5 * B..5 * B + 1);
        assert!(ChangeLog::restore(&log.save(1), old - 512).is_none());
        let mut log = ChangeLog::restore(&log.save(1), new).unwrap();
        add(&mut log, 2, "nas", Some(1));
        assert_eq!(between(&log, 1, 2).unwrap(), [(4 * B, 8 * B), (old, new)]);
    }

    proptest! {
        #[test]
        fn a_saved_log_is_bounded_and_covers_every_change(
            blocks in proptest::collection::btree_set(0..5000_u64, 0..300),
            runs_max in 1..400_usize,
        ) {
            let mut log = ChangeLog::new(5000 * B - 512);
            add(&mut log, 1, "nas", None);
            blocks.iter().for_each(|block| log.mark(block * B..block * B + 1));
            let saved = log.save(SAVED_RUNS_MAX / runs_max);
            prop_assert!(saved.checkpoints[0].changed.len() <= runs_max);
            let mut restored = ChangeLog::restore(&saved, log.size).unwrap();
            add(&mut restored, 2, "nas", Some(1));
            let ranges = between(&restored, 1, 2).unwrap();
            for block in &blocks {
                prop_assert!(ranges.iter().any(|it| (it.0..it.1).contains(&(block * B))));
            }
            if blocks.len() <= runs_max {
                let count: u64 = ranges.iter().map(|it| (it.1 - it.0).div_ceil(B)).sum();
                prop_assert_eq!(count, blocks.len() as u64);
            }
        }

        #[test]
        fn an_invalid_log_is_rejected_or_clamped(
            size in 0..200 * B,
            changed in proptest::collection::vec(
                (prop_oneof![0..50_u64, any::<u64>()], prop_oneof![0..50_u64, any::<u64>()]),
                0..6,
            ),
        ) {
            let checkpoints = vec![SavedInterval { id: [1; 16], consumer: String::new(), changed }];
            if let Some(mut log) = ChangeLog::restore(&SavedLog { size, checkpoints }, 100 * B) {
                add(&mut log, 2, "nas", None);
                prop_assert!(between(&log, 1, 2).unwrap().iter().all(|it| it.1 <= 100 * B));
            }
        }
    }
}
