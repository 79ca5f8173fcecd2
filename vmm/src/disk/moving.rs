//! Moves a disk to other files while the guest runs.
//!
//! ```text
//!   background copy ─► writes go to both copies; the rest is copied ─► synchronized ─► commit
//!          └──────────────────────────┴────────────────────────────────────┴─────────► abort
//! ```
//! Once the move is synchronized, a write or flush is acknowledged only after it has succeeded on
//! both copies. The supervisor can then record either copy as the volume, at any time, and a crash
//! loses nothing. Before that point an error on the target only fails the move.
//!
//! A target that is an image on a block device can be too short until the supervisor extends it.
//! The copy then waits, and a guest's write pauses the guest as it would on the source.

use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::bitmap::whole_blocks;
use super::chain::Chain;
use super::extents::{self, BATCH_BYTES, Batch, Extent};
use super::handle::{Disk, DiskHandle, closed, locked};
use super::{DiskBackend, DiskOp, IoVec, flush, is_full};
use crate::crypt::Key;
use crate::report;
use crate::seccomp::{self, ThreadKind};

/// The most background passes. Writing to both copies converges at any write rate, but is slower
/// for the guest, so passes continue as long as each one halves the remainder.
const PASSES_MAX: usize = 8;
const STACK_BYTES: usize = 512 << 10;
/// How long the copy waits for an extension of its target, and how often it retries meanwhile.
const EXTENSION_TIMEOUT: Duration = Duration::from_secs(45);
const EXTENSION_RETRY: Duration = Duration::from_millis(100);

/// A step of [`crate::control::Operation::MoveDisk`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum MoveStep {
    /// Starts copying. The descriptors are the new top file (empty, or for a read-only disk a
    /// complete copy) and copies of the backing files, all locked. A raw file can also move to an
    /// image over an empty raw file, and back.
    Start {
        /// The number of descriptors.
        files: u8,
    },
    /// Like `Start`, to files in which some or all layers are merged. They already read as the disk
    /// does wherever its top file holds nothing. The last file is raw, and all others are qcow2.
    StartFlattened {
        /// The number of descriptors.
        files: u8,
    },
    /// Like `StartFlattened`, to files with the operation's key: encrypts, decrypts or rekeys.
    StartRekeyed {
        /// The number of descriptors.
        files: u8,
    },
    /// Returns the [`MoveStatus`].
    Status,
    /// Switches to the new files and closes the old ones. Does nothing if there is no move.
    Commit,
    /// Closes the new files. Does nothing if there is no move.
    Abort,
    /// Optional, before a move or a migration; see [`super::usage`]. The number names the scan.
    BeginScan(u64),
    /// Passes the result of that scan, as one descriptor from [`super::usage::encode`].
    EndScan(u64),
}

/// The progress of a move.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveStatus {
    /// Bytes to copy when the move started.
    pub bytes_total: u64,
    /// Bytes still to copy.
    pub bytes_left: u64,
    /// Both copies hold every acknowledged write, and will until the move is committed or aborted.
    pub synchronized: bool,
    /// The first error.
    pub error: Option<MoveError>,
}

/// Why a move or merge has failed. The control protocol carries it as one string.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum MoveError {
    /// The target was not extended in time. The serialized name is fixed by the protocol.
    #[error("the target is out of space, and its pool has not extended it")]
    #[serde(rename = "the target is out of space, and its pool has not extended it")]
    NotExtended,
    /// Any other failure, with its causes.
    #[error("{0}")]
    #[serde(untagged)]
    Other(String),
}

impl From<&io::Error> for MoveError {
    fn from(error: &io::Error) -> Self {
        let own = error.get_ref().and_then(|it| it.downcast_ref::<Self>());
        own.map_or_else(|| Self::Other(report::chain(error)), Clone::clone)
    }
}

type Status = Arc<Mutex<MoveStatus>>;

fn fail(status: &Status, error: &io::Error) {
    let first = &mut locked(status).error;
    first.get_or_insert_with(|| error.into());
}

/// Sleeps before a write to the target is repeated, and adds that time to `waited`.
fn await_extension(waited: &mut Duration) -> io::Result<()> {
    if *waited >= EXTENSION_TIMEOUT {
        let error = MoveError::NotExtended;
        return Err(io::Error::new(io::ErrorKind::StorageFull, error));
    }
    std::thread::sleep(EXTENSION_RETRY);
    *waited += EXTENSION_RETRY;
    Ok(())
}

/// The target of a move.
pub(super) struct Replica {
    pub(super) backend: Box<dyn DiskBackend>,
    chain: Chain,
    size: u64,
    status: Status,
    batch: Batch,
    /// Guest requests that the target lacks: the token and the range, or `None` for a flush.
    pending: Vec<(u64, Option<Range<u64>>)>,
}

impl Replica {
    /// Records a request that was submitted to the source.
    pub(super) fn note(&mut self, token: u64, op: DiskOp, buffers: &[IoVec]) {
        if !matches!(op, DiskOp::Read { .. }) {
            self.pending.push((token, op.modified_range(buffers)));
        }
    }

    pub(super) fn is_behind(&self) -> bool {
        !self.pending.is_empty()
    }

    fn needs_extension(&self, error: &io::Error) -> bool {
        is_full(error) && self.backend.watermark().is_some()
    }

    /// Returns false if the extents have to be written again after an extension.
    fn apply(&mut self, extents: &[Extent<'_>]) -> io::Result<bool> {
        match extents::apply(self.backend.as_mut(), extents) {
            Err(error) if self.needs_extension(&error) => Ok(false),
            result => result.map(|()| true),
        }
    }

    /// Reads the range back instead of repeating the request. The copies then stay equal even if
    /// writes overlap, the guest changes a buffer, or only one side supports discard.
    fn copy(&mut self, source: &mut dyn DiskBackend, range: Range<u64>) -> io::Result<()> {
        let mut range = whole_blocks(range, self.size);
        while !range.is_empty() {
            self.batch.clear();
            range.start = self.batch.read(source, range.clone())?;
            extents::apply(self.backend.as_mut(), &self.batch.extents())?;
        }
        Ok(())
    }
}

impl Disk {
    /// Applies the guest's completed requests to the replica. No request is in flight.
    pub(super) fn replicate(&mut self) {
        let (Some(source), Some(replica)) = (self.backend.as_deref_mut(), &mut self.replica) else {
            return;
        };
        for (token, range) in std::mem::take(&mut replica.pending) {
            let result = match range {
                Some(range) => replica.copy(source, range),
                None => flush(replica.backend.as_mut()),
            };
            let Err(error) = result else { continue };
            if !replica.needs_extension(&error) {
                fail(&replica.status, &error);
                if !locked(&replica.status).synchronized {
                    self.replica = None;
                    return;
                }
            }
            // The target may already be the volume, so the request must not be acknowledged.
            if let Some((_, result)) = self.completed.iter_mut().find(|done| done.0 == token) {
                *result = Err(error);
            }
        }
    }
}

/// A move in progress. Dropping it leaves the disk writing to both copies.
#[derive(Debug, Clone)]
pub struct DiskMove {
    disk: DiskHandle,
    status: Status,
    key: Option<Key>,
}

impl DiskMove {
    /// Starts a thread that copies `disk` to `files`; see [`MoveStep::Start`].
    pub fn start(disk: DiskHandle, files: Vec<OwnedFd>) -> io::Result<Self> {
        let chain = {
            let source = locked(&disk.0.disk);
            source.check_not_mirrored()?;
            source.chain.as_ref().ok_or_else(closed)?.moved_to(files)?
        };
        Self::start_to(disk, chain)
    }

    /// Like [`Self::start`]; see [`MoveStep::StartFlattened`].
    pub fn start_flattened(disk: DiskHandle, files: Vec<OwnedFd>) -> io::Result<Self> {
        let chain = {
            let source = locked(&disk.0.disk);
            source.check_not_mirrored()?;
            source
                .chain
                .as_ref()
                .ok_or_else(closed)?
                .flattened_to(files)?
        };
        Self::start_to(disk, chain)
    }

    /// Like [`Self::start`]; see [`MoveStep::StartRekeyed`].
    pub fn start_rekeyed(
        disk: DiskHandle,
        files: Vec<OwnedFd>,
        key: Option<Key>,
    ) -> io::Result<Self> {
        let chain = {
            let source = locked(&disk.0.disk);
            source.check_not_mirrored()?;
            let chain = source.chain.as_ref().ok_or_else(closed)?;
            match files.len() == chain.backing.len() + 1 {
                true => chain.with_files(files)?,
                false => chain.flattened_to(files)?,
            }
        };
        Self::start_to(disk, Chain { key, ..chain })
    }

    /// The key of the new files.
    pub(crate) fn key(&self) -> Option<&Key> {
        self.key.as_ref()
    }

    /// Starts copying to a chain that equals the disk wherever the disk's top file holds nothing.
    pub(super) fn start_to(disk: DiskHandle, chain: Chain) -> io::Result<Self> {
        let (status, key) = (Status::default(), chain.key.clone());
        let replica = Replica {
            backend: chain.reopen(disk.size(), &disk.0.event)?,
            chain,
            size: disk.size(),
            status: Arc::clone(&status),
            batch: Batch::default(),
            pending: Vec::new(),
        };
        let this = Self { disk, status, key };
        let copier = this.clone();
        let thread = std::thread::Builder::new().name("disk-move".to_owned());
        seccomp::spawn(
            ThreadKind::Worker,
            thread.stack_size(STACK_BYTES),
            move || {
                if let Err(error) = copier.synchronize(replica) {
                    copier.stop(&error);
                    copier.disk.settle();
                }
            },
        )?;
        Ok(this)
    }

    /// Quiesces the disk, unless the move has failed or was aborted.
    fn proceed(&self) -> io::Result<MutexGuard<'_, Disk>> {
        let disk = self.disk.quiesce_leased()?;
        self.report(disk.dirty_bytes())?;
        Ok(disk)
    }

    /// Records the progress. Fails if the move has failed or was aborted.
    fn report(&self, bytes_left: u64) -> io::Result<()> {
        let mut status = locked(&self.status);
        status.bytes_left = bytes_left.min(self.disk.size());
        status.bytes_total = status.bytes_total.max(status.bytes_left);
        match &status.error {
            Some(error) => Err(io::Error::other(error.clone())),
            None => Ok(()),
        }
    }

    fn synchronize(&self, replica: Replica) -> io::Result<()> {
        match self.disk.is_read_only() {
            true => self.proceed()?.replica = Some(replica),
            false => self.copy(replica)?,
        }
        let mut disk = self.proceed()?;
        flush(disk.replica.as_mut().ok_or_else(closed)?.backend.as_mut())?;
        locked(&self.status).synchronized = true;
        Ok(())
    }

    fn copy(&self, mut replica: Replica) -> io::Result<()> {
        let mut tracker = self.disk.track()?;
        for _ in 0..PASSES_MAX {
            let before = tracker.bytes_left();
            for _ in 0..before.div_ceil(BATCH_BYTES as u64) {
                self.report(tracker.bytes_left())?;
                let extents = tracker.read_next()?;
                if extents.is_empty() {
                    break;
                }
                let mut waited = Duration::ZERO;
                while !replica.apply(&extents)? {
                    await_extension(&mut waited)?;
                    drop(self.proceed()?);
                }
            }
            flush(replica.backend.as_mut())?;
            if tracker.bytes_left() >= before / 2 {
                break;
            }
        }
        self.proceed()?.replica = Some(replica);
        let mut waited = Duration::ZERO;
        loop {
            let mut disk = self.proceed()?;
            let extents = tracker.read_from(&mut disk)?;
            if extents.is_empty() {
                return Ok(());
            }
            let replica = disk.replica.as_mut().ok_or_else(closed)?;
            if replica.apply(&extents)? {
                waited = Duration::ZERO;
                continue;
            }
            // The guest may change these blocks during the wait, so they are read again.
            let dirty = disk.dirty.as_mut().ok_or_else(closed)?;
            extents.iter().for_each(|it| dirty.mark(it.range()));
            drop(disk);
            await_extension(&mut waited)?;
        }
    }

    /// The current progress. Never waits for storage.
    pub fn status(&self) -> MoveStatus {
        locked(&self.status).clone()
    }

    /// Switches the disk to the new files and closes the old ones.
    ///
    /// # Errors
    /// The move is not synchronized, or the lease has expired. Nothing has changed.
    pub fn commit(&self) -> io::Result<()> {
        self.switch(self.disk.quiesce_leased()?)
    }

    /// Makes both copies of a quiesced disk durable. An error fails the move, because a repeated
    /// flush would succeed without the lost data.
    pub(super) fn flush_both(&self, disk: &mut Disk) -> io::Result<()> {
        flush(disk.replica.as_mut().ok_or_else(closed)?.backend.as_mut())
            .and_then(|()| flush(disk.backend()?))
            .inspect_err(|error| fail(&self.status, error))
    }

    /// [`Self::commit`] for a caller that has quiesced the disk.
    pub(super) fn switch(&self, mut disk: MutexGuard<'_, Disk>) -> io::Result<()> {
        let synchronized = self.status().synchronized;
        let Some(replica) = disk.replica.take_if(|it| synchronized && self.owns(it)) else {
            return Err(io::Error::other("the new copy is not synchronized"));
        };
        let _old_files = disk.chain.replace(replica.chain);
        let _old_backend = disk.backend.replace(replica.backend);
        // The guest does not wait while the old files are closed.
        drop(disk);
        Ok(())
    }

    /// Keeps the disk on its old files. The new files are closed once the copy thread has stopped.
    pub fn abort(&self) {
        self.stop(&io::Error::other("the move was aborted"));
    }

    fn stop(&self, error: &io::Error) {
        fail(&self.status, error);
        let replica = locked(&self.disk.0.disk)
            .replica
            .take_if(|it| self.owns(it));
        drop(replica);
    }

    fn owns(&self, replica: &Replica) -> bool {
        Arc::ptr_eq(&replica.status, &self.status)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_keep_the_strings_of_the_control_protocol() {
        let mut waited = EXTENSION_TIMEOUT;
        let timed_out = await_extension(&mut waited).unwrap_err();
        assert_eq!(MoveError::from(&timed_out), MoveError::NotExtended);
        let full = "the target is out of space, and its pool has not extended it";
        for (error, text) in [(timed_out, full), (io::Error::other("failed"), "failed")] {
            let (error, json) = (MoveError::from(&error), format!("{text:?}"));
            assert_eq!(serde_json::to_string(&error).unwrap(), json);
            assert_eq!(serde_json::from_str::<MoveError>(&json).unwrap(), error);
        }
    }
}
