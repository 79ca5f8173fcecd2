//! Merges an overlay into its backing file while the guest runs, which deletes a snapshot.
//!
//! The old chain stays a valid description of the disk at every instant, even after the commit, so
//! the supervisor can record the new chain at any later time and a crash loses nothing:
//!
//! - The merge changes the backing file only where the overlay hides it.
//! - The top overlay is mirrored like a [moving](super::moving) disk. The commit durably empties
//!   the overlay before the guest writes to the backing file alone.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};

use serde::{Deserialize, Serialize};

use super::chain::Chain;
use super::handle::{Disk, DiskHandle, closed, locked};
use super::moving::{DiskMove, MoveError};
use super::qcow2::merge::{self, Merge};
use super::{Access, flush, locks};
use crate::report;
use crate::seccomp::{self, ThreadKind};

/// A step of [`crate::control::Operation::MergeDisk`]. Every step can be repeated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum MergeStep {
    /// Starts copying. The descriptor is the overlay's backing file, writable and not locked.
    Start {
        /// The overlay's position in the chain; 0 is the top file.
        overlay: u8,
    },
    /// Changes nothing.
    Status,
    /// Removes the overlay from the chain.
    Commit,
    /// Keeps the overlay in the chain, unless a commit has begun.
    Abort,
}

/// The state of a disk's merge.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MergeState {
    /// There is no merge.
    Idle {
        /// The length of the chain, which shows whether an earlier merge was committed.
        files: usize,
    },
    /// The overlay is being copied.
    Copying {
        /// Progress.
        percent: u8,
    },
    /// The merge can be committed.
    Ready,
    /// A commit failed halfway and must be repeated.
    Committing,
    /// The merge must be aborted.
    Failed(MoveError),
}

fn copying(done: u64, total: u64) -> MergeState {
    let percent = (u128::from(done.min(total)) * 100 / u128::from(total.max(1))) as u8;
    MergeState::Copying { percent }
}

/// A merge in progress.
#[derive(Debug)]
pub struct DiskMerge {
    disk: DiskHandle,
    job: Job,
    committing: bool,
}

#[derive(Debug)]
enum Job {
    /// The guest writes to the overlay.
    Top(DiskMove),
    /// The overlay belongs to another snapshot and does not change.
    Frozen {
        state: Arc<Mutex<MergeState>>,
        merged: Chain,
    },
}

impl DiskMerge {
    /// Starts a thread that merges the file at position `overlay` into `target`.
    ///
    /// The backing file's lock moves to `target`, so that an NFS server fences the merge too. An
    /// aborted merge leaves that file unlocked; the top file's lock still excludes other writers.
    pub fn start(handle: DiskHandle, overlay: usize, target: OwnedFd) -> io::Result<Self> {
        let mut disk = handle.quiesce_leased()?;
        disk.check_not_mirrored()?;
        let chain = disk.chain.as_ref().ok_or_else(closed)?.try_clone()?;
        let merged = chain.merged(overlay, target.try_clone()?)?;
        // After a live snapshot the former top file is still open for writing, and would write its
        // cached refcounts over those of the merge when it is closed.
        handle.reload(&mut disk, chain.try_clone()?)?;
        let (backing, format) = &chain.backing[overlay];
        locks::unlock(backing)?;
        locks::lock(&target, Access::ReadWrite)?;
        drop(disk);

        let job = match overlay.checked_sub(1) {
            None => Job::Top(DiskMove::start_to(handle.clone(), merged)?),
            Some(index) => {
                let source = chain.backing[index].0.try_clone()?;
                let merge = Merge::new(source, target, *format).map_err(io::Error::other)?;
                let state = merge_frozen(&handle, merge)?;
                Job::Frozen { state, merged }
            }
        };
        Ok(Self {
            disk: handle,
            job,
            committing: false,
        })
    }

    /// The current state. Never waits for storage.
    pub fn state(&self) -> MergeState {
        let status = match &self.job {
            _ if self.committing => return MergeState::Committing,
            Job::Frozen { state, .. } => return locked(state).clone(),
            Job::Top(mirror) => mirror.status(),
        };
        match status.error {
            Some(error) => MergeState::Failed(error),
            None if status.synchronized => MergeState::Ready,
            None => copying(status.bytes_total - status.bytes_left, status.bytes_total),
        }
    }

    /// Switches the disk to the chain without the overlay.
    pub fn commit(&mut self) -> io::Result<()> {
        let mut disk = self.disk.quiesce_leased()?;
        if !matches!(self.state(), MergeState::Ready | MergeState::Committing) {
            return Err(io::Error::other("the merge is not complete"));
        }
        match &self.job {
            Job::Frozen { merged, .. } => self.disk.reload(&mut disk, merged.try_clone()?),
            Job::Top(mirror) => {
                mirror.flush_both(&mut disk)?;
                // Half an overlay is valid only as long as the mirror continues.
                self.committing = true;
                merge::empty(&disk.chain.as_ref().ok_or_else(closed)?.top.0)?;
                mirror.switch(disk)
            }
        }
    }

    /// Stops the merge and returns true, unless a commit has begun.
    pub fn abort(&self) -> bool {
        match &self.job {
            _ if self.committing => return false,
            Job::Top(mirror) => mirror.abort(),
            Job::Frozen { state, .. } => {
                let error = MoveError::Other("the merge was aborted".to_owned());
                *locked(state) = MergeState::Failed(error);
            }
        }
        true
    }
}

fn merge_frozen(disk: &DiskHandle, merge: Merge) -> io::Result<Arc<Mutex<MergeState>>> {
    let shared = Arc::new(Mutex::new(copying(0, 1)));
    let (state, lease) = (Arc::clone(&shared), disk.0.lease.clone());
    let thread = std::thread::Builder::new().name("disk-merge".to_owned());
    seccomp::spawn(ThreadKind::Worker, thread, move || {
        let result = merge.run(&mut |done, total| match &mut *locked(&state) {
            MergeState::Failed(error) => Err(io::Error::other(error.clone())),
            _ if !lease.holds() => Err(io::Error::other("the VM's lease has expired")),
            state => {
                *state = copying(done, total);
                Ok(())
            }
        });
        *locked(&state) = match result {
            Ok(()) => MergeState::Ready,
            Err(error) => MergeState::Failed(MoveError::Other(report::chain(&error))),
        };
    })?;
    Ok(shared)
}

impl DiskHandle {
    /// The number of files in the disk's chain.
    pub fn chain_length(&self) -> usize {
        let disk = locked(&self.0.disk);
        disk.chain.as_ref().map_or(0, |it| it.backing.len() + 1)
    }

    /// Reopens a quiesced disk on a chain with the same top file and content.
    fn reload(&self, disk: &mut Disk, chain: Chain) -> io::Result<()> {
        flush(disk.backend()?)?;
        // The old backend is closed before the new one has cached any refcount.
        disk.backend = Some(chain.reopen(self.size(), &self.0.event)?);
        disk.chain = Some(chain);
        Ok(())
    }
}
