//! The point in time of a stopped or suspended VM: its volumes, locked against writers.
//!
//! Any change to the VM's run or volumes fails the point in time and releases the locks. Each read
//! is checked against the replicated state afterwards, because not every writer takes a lock.

use std::ops::Range;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak, mpsc};
use std::{fmt, io};

use api::ApiError;
use api::ids::HostId;
use hostd_sys::tasks::{spawn, spawn_blocking};
use tokio::runtime::Handle;
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::warn;
use vmm::disk::bitmap::BLOCK_BYTES;
use vmm::disk::checkpoints::{ChangeLog, CheckpointId, ClosedLog, FileStamp, NewCheckpoint};

use super::{PointsInTime, Slot, Source, busy, checkpoint_of, not_opened, task_failed};
use crate::cluster::Cluster;
use crate::reconcile::disks::unlocked;
use crate::report::chain;
use crate::storage::allocation::{AllocationScan, Check, union};
use crate::storage::checkpoints::{CheckpointStore, Logs};
use crate::storage::export::{Disk, ExportError};
use crate::storage::point_in_time::{Checkpoint, DiskReader, PointInTime};

struct Stopped {
    guard: Guard,
    /// `None` once the point in time has failed.
    disks: Vec<Mutex<Option<Disk>>>,
    /// The size of each disk in bytes, which may exceed that in its volume's record.
    sizes: Vec<u64>,
    scans: Vec<Option<AllocationScan>>,
    logs: Vec<ChangeLog>,
    checkpoint: CheckpointId,
    runtime: Handle,
    _watching: DropGuard,
    _slot: Slot,
}

/// Notices that the source has changed.
struct Guard {
    cluster: Cluster,
    host: HostId,
    source: Source,
    failure: OnceLock<String>,
}

impl fmt::Debug for Stopped {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.guard.source.fmt(f)
    }
}

impl PointsInTime {
    pub(super) async fn open_stopped(
        &self,
        source: Source,
        slot: Slot,
        new: NewCheckpoint,
    ) -> Result<PointInTime, ApiError> {
        let mut disks: Vec<Disk> = Vec::new();
        for it in &source.volumes {
            let volume = (it.id, it.size_bytes);
            let open = || Disk::open(&self.volumes, &self.converter, volume, &it.files, it.linked);
            disks.push(unlocked(open).await.map_err(not_opened)?);
        }
        let firmware = self.firmware(&source).await?;
        let ids = Vec::from_iter(source.volumes.iter().map(|it| it.id));
        let scans = Vec::from_iter(ids.iter().map(|id| self.volumes.allocation_scan(*id)));
        if source.volumes.iter().any(|it| it.is_shared) {
            self.cluster.linearizable().await?;
        }
        let guard = Guard {
            cluster: self.cluster.clone(),
            host: self.host,
            source,
            failure: OnceLock::new(),
        };
        let (store, checkpoint) = (self.volumes.checkpoint_store().clone(), checkpoint_of(&new));
        let (runtime, done) = (Handle::current(), CancellationToken::new());
        let watching = done.clone().drop_guard();
        let stopped = spawn_blocking(move || {
            let sizes = disks.iter().map(Disk::size).collect();
            let logs = guard.add_checkpoint(&store, &disks, &new)?;
            Ok::<_, io::Error>(Arc::new(Stopped {
                guard,
                disks: disks.into_iter().map(Some).map(Mutex::new).collect(),
                sizes,
                scans,
                logs,
                checkpoint: new.id,
                runtime,
                _watching: watching,
                _slot: slot,
            }))
        });
        let stopped = stopped.await.map_err(task_failed)?;
        let stopped = stopped.map_err(|error| busy(error.to_string()))?;
        spawn(watch(self.cluster.clone(), Arc::downgrade(&stopped), done));
        let volumes = ids.into_iter().zip(stopped.sizes.clone());
        Ok(PointInTime::new(
            checkpoint, false, firmware, volumes, stopped,
        ))
    }
}

/// Closes the disks as soon as the source changes, so that a starting VM gets its locks.
async fn watch(cluster: Cluster, stopped: Weak<Stopped>, done: CancellationToken) {
    let mut changes = cluster.watch();
    while stopped.upgrade().is_some_and(|it| it.guard.check().is_ok()) {
        if !matches!(
            done.run_until_cancelled(changes.changed()).await,
            Some(Ok(()))
        ) {
            break;
        }
    }
    if let Some(stopped) = stopped.upgrade() {
        stopped.guard.fail("the host is shutting down".to_owned());
        spawn_blocking(move || {
            for disk in &stopped.disks {
                *disk.lock().unwrap_or_else(PoisonError::into_inner) = None;
            }
        });
    }
}

impl Guard {
    /// Records the cause, unless there is an earlier one.
    fn fail(&self, cause: String) -> io::Error {
        let cause = self.failure.get_or_init(|| cause);
        io::Error::other(format!("the point in time has failed: {cause}"))
    }

    fn check(&self) -> io::Result<()> {
        let (host, vm) = (self.host, self.source.vm);
        let cause = match self.cluster.read(|state| super::source(state, host, vm)) {
            Ok(now) if now == self.source && self.failure.get().is_none() => return Ok(()),
            Ok(now) if now.is_running => "the VM was started".to_owned(),
            Ok(_) => "the VM or its volumes were modified".to_owned(),
            Err(refused) => refused.message,
        };
        Err(self.fail(cause))
    }

    /// Adds the checkpoint to the stored logs. A start takes the logs under the same lock, after
    /// the state shows it, so no log is stored behind a starting VM.
    fn add_checkpoint(
        &self,
        store: &CheckpointStore,
        disks: &[Disk],
        new: &NewCheckpoint,
    ) -> io::Result<Vec<ChangeLog>> {
        let (Source { vm, stamp, .. }, volumes) = (&self.source, &self.source.volumes);
        let store = store.lock();
        self.check()?;
        let tops = volumes
            .iter()
            .zip(disks)
            .map(|(it, disk)| (it.id, disk.top()));
        let stored = store.load(*vm, stamp, tops);
        let (mut logs, mut closed) = (Vec::new(), Logs::new());
        for (volume, disk) in volumes.iter().zip(disks) {
            let (old, size) = (stored.get(&volume.id), disk.size());
            let log = old.and_then(|old| ChangeLog::restore(&old.log, size));
            let mut log = log.unwrap_or_else(|| ChangeLog::new(size));
            log.add(new);
            let saved = ClosedLog {
                log: log.save(disks.len()),
                file: FileStamp::of(disk.top())?,
            };
            closed.insert(volume.id, saved);
            logs.push(log);
        }
        if let Err(error) = store.save(*vm, stamp.clone(), closed) {
            warn!(%vm, error = %chain(&error), "could not save a checkpoint; the next backup reads everything");
        }
        Ok(logs)
    }
}

impl Stopped {
    fn with<T>(
        &self,
        disk: usize,
        work: impl FnOnce(&mut Disk) -> Result<T, ExportError>,
    ) -> io::Result<T> {
        self.guard.check()?;
        let mut disk = self.disks[disk]
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let result = work(
            disk.as_mut()
                .ok_or_else(|| self.guard.fail(String::new()))?,
        );
        result.map_err(|error| self.guard.fail(chain(&error)))
    }

    /// Fails unless the disk has been unchanged until now.
    fn confirm(&self, disk: usize) -> io::Result<()> {
        if self.guard.source.volumes[disk].is_shared {
            // Another host may have started the VM before this host has heard of it.
            let (cluster, (sender, result)) = (self.guard.cluster.clone(), mpsc::channel());
            self.runtime
                .spawn(async move { sender.send(cluster.linearizable().await.is_ok()) });
            if result.recv() != Ok(true) {
                return Err(self.guard.fail("the host has no quorum".to_owned()));
            }
        }
        self.guard.check()
    }
}

impl DiskReader for Stopped {
    fn check(&self) -> io::Result<()> {
        self.guard.check()
    }

    fn read_at(&self, disk: usize, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.read_unconfirmed(disk, offset, buffer)?;
        self.confirm(disk)
    }

    fn read_unconfirmed(&self, disk: usize, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.with(disk, |disk| disk.read(offset, buffer))
    }

    fn confirm_reads(&self, disk: usize) -> io::Result<()> {
        self.confirm(disk)
    }

    fn scan_allocated(&self, disk: usize, check: Check<'_>) -> io::Result<Vec<Range<u64>>> {
        if let Some(scan) = &self.scans[disk]
            && let Some(stored) = scan.run(&mut || self.guard.check().and_then(|()| check()))?
        {
            return self.confirm(disk).map(|()| union(stored, self.sizes[disk]));
        }
        self.allocated(disk)
    }

    fn allocated(&self, disk: usize) -> io::Result<Vec<Range<u64>>> {
        let size = self.sizes[disk];
        let (mut ranges, mut at) = (Vec::<Range<u64>>::new(), 0);
        while at < size {
            let (has_data, mut end) = self.with(disk, |disk| disk.allocation(at))?;
            if has_data {
                let start = at - at % BLOCK_BYTES;
                end = end.next_multiple_of(BLOCK_BYTES).min(size);
                match ranges.last_mut() {
                    Some(last) if last.end == start => last.end = end,
                    _ => ranges.push(start..end),
                }
            }
            at = end;
        }
        self.confirm(disk).map(|()| ranges)
    }

    fn changed_since(&self, disk: usize, since: Checkpoint) -> io::Result<Option<Vec<Range<u64>>>> {
        self.guard.check()?;
        let changes = self.logs[disk].between(since.0.into_bytes(), self.checkpoint);
        Ok(changes.map(|changes| changes.ranges().collect()))
    }
}
