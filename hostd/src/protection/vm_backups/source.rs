//! Supplies the blocks of a backup's disk to an on-demand copy.
//!
//! No error halts such a copy. A target can return, and a later backup can repair a damaged chunk,
//! while the copy continues with all other blocks.

use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use api::FaultCode;
use api::ids::{BackupId, TaskId};
use futures_util::future::BoxFuture;
use hostd_backup::{BlockReader, Error, Progress};
use hostd_state::Fault;
use hostd_state::records::volumes::on_demand;
use hostd_state::records::volumes::on_demand::{OnDemand, Origin};
use hostd_sys::fault;
use tokio::time::timeout;
use tracing::{info, warn};

use super::session::Session;
use super::{Backups, CancelOnDrop, manifest, superseded};
use crate::on_demand::{
    BlockSource, Difference, PassError, PassReader, PassRequest, SourceError, Sources, Urgency,
};

const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Opens the disks of backups, and leaves all other origins to `others`.
pub(crate) struct BackupSources {
    pub(crate) backups: Arc<Backups>,
    pub(crate) others: Arc<dyn Sources>,
}

struct BackupDisk {
    size_bytes: u64,
    /// Taken when the copy has all blocks.
    open: Mutex<Option<Arc<Open>>>,
}

/// The fields are dropped in this order: the lock is removed while the target is still mounted.
struct Reading {
    readers: Arc<Vec<BlockReader>>,
    session: Session,
    _cancel: CancelOnDrop,
}

/// Closes on a thread of its own, because removing the repository's lock can block.
pub(super) struct Open(Option<Reading>);

impl Open {
    fn new(readers: Vec<BlockReader>, session: Session, cancel: CancelOnDrop) -> Self {
        Self(Some(Reading {
            readers: Arc::new(readers),
            session,
            _cancel: cancel,
        }))
    }

    /// Runs blocking reads of the disks.
    pub(super) async fn run(
        &self,
        read: impl FnOnce(&[BlockReader]) -> Result<Vec<u8>, Error> + Send + 'static,
    ) -> Result<Vec<u8>, Fault> {
        let reading = self.0.as_ref().ok_or_else(superseded)?;
        let readers = Arc::clone(&reading.readers);
        reading.session.run(move |_, _| read(&readers)).await
    }

    /// See [`BlockReader::take_fetched_bytes`].
    pub(super) fn take_fetched_bytes(&self) -> u64 {
        let first = self.0.as_ref().and_then(|it| it.readers.first());
        first.map_or(0, BlockReader::take_fetched_bytes)
    }

    /// Removes the repository's lock. A lost target does not hold this up for long.
    pub(super) async fn close(mut self) {
        let Some(Reading {
            readers,
            session,
            _cancel,
        }) = self.0.take()
        else {
            return;
        };
        let closing = session.run(move |_, _| {
            // An abandoned read holds the lock until it returns.
            let deadline = Instant::now() + CLOSE_TIMEOUT;
            while Arc::strong_count(&readers) > 1 && Instant::now() < deadline {
                thread::sleep(Duration::from_millis(10));
            }
            drop(readers);
            Ok(())
        });
        if !matches!(timeout(CLOSE_TIMEOUT, closing).await, Ok(Ok(()))) {
            warn!("could not close a backup in time; its lock will expire");
        }
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        let Some(reading) = self.0.take() else { return };
        if let Err(error) = thread::Builder::new().spawn(move || drop(reading)) {
            warn!(%error, "could not close a backup in the background");
        }
    }
}

impl Sources for BackupSources {
    fn open<'a>(
        &'a self,
        copy: &'a OnDemand,
    ) -> BoxFuture<'a, Result<Arc<dyn BlockSource>, SourceError>> {
        let Origin::Backup { backup, disk } = copy.origin else {
            return self.others.open(copy);
        };
        Box::pin(async move {
            let has_priority = copy.refresh.is_some();
            let opened = self
                .backups
                .open_disk(backup, disk as usize, has_priority)
                .await;
            let disk: Arc<dyn BlockSource> = Arc::new(opened.map_err(retried)?);
            Ok(disk)
        })
    }

    fn compare(
        &self,
        base: on_demand::BackupDisk,
        new: on_demand::BackupDisk,
    ) -> BoxFuture<'_, Result<Difference, Fault>> {
        Box::pin(async move {
            self.backups
                .compare_disks(base, new)
                .await
                .map_err(with_copy_hint)
        })
    }

    fn open_pass<'a>(
        &'a self,
        request: &'a PassRequest,
    ) -> BoxFuture<'a, Result<Box<dyn PassReader>, PassError>> {
        self.others.open_pass(request)
    }
}

/// The hints of a job's faults speak of repeating a request, which a copy does by itself.
fn with_copy_hint(fault: Fault) -> Fault {
    let next = match fault.code {
        FaultCode::ChecksumMismatch => {
            "rescan the target, or restore another backup; the copy continues with other chunks"
        }
        _ => "check the backup target; the copy continues automatically",
    };
    Fault {
        next: next.to_owned(),
        ..fault
    }
}

fn retried(fault: Fault) -> SourceError {
    SourceError::Temporary(with_copy_hint(fault))
}

/// A damaged chunk concerns only the reads that need it.
fn read_failed(fault: Fault) -> SourceError {
    if fault.code != FaultCode::ChecksumMismatch {
        return retried(fault);
    }
    let next = "back up the original VM again, or restore another backup; \
                the copy continues with other chunks";
    SourceError::Damaged(Fault {
        next: next.to_owned(),
        ..fault
    })
}

fn closed() -> SourceError {
    retried(fault(
        FaultCode::Unavailable,
        "the backup has been closed",
        "",
    ))
}

impl Backups {
    async fn open_target_of(
        &self,
        backup: BackupId,
        progress: Arc<Progress>,
    ) -> Result<(Session, CancelOnDrop), Fault> {
        let job = (self.cluster).read(|it| it.reading_job(backup, TaskId::mint(), self.host));
        let job =
            job.ok_or_else(|| fault(FaultCode::NotFound, "the backup is not in the catalog", ""))?;
        let cancel = CancelOnDrop(progress);
        let session = self.open_session(&job, cancel.0.clone()).await?;
        Ok((session, cancel))
    }

    async fn compare_disks(
        &self,
        base: on_demand::BackupDisk,
        new: on_demand::BackupDisk,
    ) -> Result<Difference, Fault> {
        let base_bytes = self.cluster.read(|state| {
            let target = state.backup(new.backup)?.target;
            let record = state.backup(base.backup).filter(|it| it.target == target)?;
            let disks = &record.stored.as_ref()?.contents.disks;
            disks.get(base.disk as usize)?.size.bytes()
        });
        let Some((base_bytes, old)) = base_bytes.zip(self.snapshot_of(base.backup).ok()) else {
            let cause = format!("base backup {} is not on the target", base.backup);
            return Ok(Difference::Unknown(cause));
        };
        let (session, _cancel) = self.open_target_of(new.backup, Arc::default()).await?;
        let snapshot = self.snapshot_of(new.backup)?;
        let [old_file, file] = [base, new].map(|it| manifest::disk_file(it.disk as usize));
        let comparing = session.run(move |repository, progress| {
            let repository = repository.clone().with_priority();
            repository.update_cache(false, progress)?;
            let reader = repository.reader(snapshot, progress)?.into_blocks(&file)?;
            match reader.differences(old, &old_file) {
                Ok(mut ranges) => {
                    ranges
                        .extend((reader.size() < base_bytes).then_some(reader.size()..base_bytes));
                    Ok(Difference::Ranges(ranges))
                }
                Err(
                    error @ (Error::NoSnapshot(_)
                    | Error::NoFile(_)
                    | Error::Damaged(_)
                    | Error::Unsupported(_)),
                ) => {
                    let cause = format!("base backup {} is unusable: {error}", base.backup);
                    Ok(Difference::Unknown(cause))
                }
                Err(error) => Err(error),
            }
        });
        comparing.await
    }

    /// A refresh has priority over a prune, because a failover can start its VM at any time.
    async fn open_disk(
        &self,
        backup: BackupId,
        disk: usize,
        has_priority: bool,
    ) -> Result<BackupDisk, Fault> {
        let (session, cancel) = self.open_target_of(backup, Arc::default()).await?;
        let snapshot = self.snapshot_of(backup)?;
        let target = self.cluster.read(|it| Some(it.backup(backup)?.target));
        let owner = target.ok_or_else(superseded)?.to_string();
        let opening = session.run(move |repository, progress| {
            let repository = repository.clone();
            let repository = match has_priority {
                true => repository.with_priority(),
                false => repository.interrupting_prunes().needing(snapshot, owner),
            };
            (repository.reader(snapshot, progress)?).into_blocks(&manifest::disk_file(disk))
        });
        let reader = opening.await?;
        info!(%backup, disk, "opened a backup for an on-demand copy");
        Ok(BackupDisk {
            size_bytes: reader.size(),
            open: Mutex::new(Some(Arc::new(Open::new(vec![reader], session, cancel)))),
        })
    }

    /// Opens the first `count` disks of a backup for browsing.
    pub(super) async fn open_disks(
        &self,
        backup: BackupId,
        count: usize,
        progress: &Arc<Progress>,
    ) -> Result<Open, Fault> {
        let (session, cancel) = self.open_target_of(backup, progress.clone()).await?;
        let snapshot = self.snapshot_of(backup)?;
        let opening = session.run(move |repository, progress| {
            let repository = repository.clone().interrupting_prunes();
            let files = Vec::from_iter((0..count).map(manifest::disk_file));
            (repository.cached_reader(snapshot, progress)?).into_disks(&files)
        });
        let readers = opening.await?;
        Ok(Open::new(readers, session, cancel))
    }
}

impl BackupDisk {
    fn open(&self) -> Result<Arc<Open>, SourceError> {
        let open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        open.clone().ok_or_else(closed)
    }
}

impl BlockSource for BackupDisk {
    fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    fn read(
        &self,
        offset: u64,
        length: usize,
        urgency: Urgency,
    ) -> BoxFuture<'_, Result<Vec<u8>, SourceError>> {
        Box::pin(async move {
            let open = self.open()?;
            let reading = open.0.as_ref().ok_or_else(closed)?;
            let readers = Arc::clone(&reading.readers);
            let read = (reading.session).run(move |_, progress| {
                let limited = (urgency == Urgency::Background).then_some(progress);
                readers[0].read(offset, length, limited)
            });
            read.await.map_err(read_failed)
        })
    }

    fn zeroes_at(&self, offset: u64, length: u64) -> BoxFuture<'_, Result<u64, SourceError>> {
        Box::pin(async move {
            let open = self.open()?;
            let reading = open.0.as_ref().ok_or_else(closed)?;
            Ok(reading.readers[0].zeros_at(offset, length))
        })
    }

    /// Each chunk was checked against its hash. The lock is removed here, because a waiting prune
    /// starts as soon as the copy is complete.
    fn verify(&self) -> BoxFuture<'_, Result<(), SourceError>> {
        let open = (self.open.lock().unwrap_or_else(PoisonError::into_inner)).take();
        Box::pin(async move {
            if let Some(open) = open.and_then(Arc::into_inner) {
                open.close().await;
            }
            Ok(())
        })
    }
}
