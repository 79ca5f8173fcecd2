//! Copies one pass of an import into a volume, and retries until it is durable.
//!
//! A pass can write a block several times, oldest content first. Its starting point is therefore
//! committed before the first write, and each later checkpoint only after a flush.

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::FaultCode;
use api::ids::{HostId, VmId};
use hostd_state::jobs::imports::{CopyWork, ImportChange, PassOrder, PassReport};
use hostd_state::records::imports::PassCheckpoint;
use hostd_state::{Command, Fault};
use hostd_sys::report::chain;
use hostd_sys::tasks::spawn;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use tracing::{debug, info, warn};
use vmm::lease::Lease;

use super::source::{PassError, PassReader, PassRequest, SourceError, Sources};
use super::stopped::{copy_failed, extend, no_space, renew};
use super::volume_writer::{Request, VolumeWriter};
use crate::reconcile::Agreed;
use crate::storage::pools::{GrowingDisk, HostVolumes};
use crate::storage::remote::{Batch, Run};
use crate::vms::PlannedDisk;

/// Bounds the work that a crash repeats. Each checkpoint is a log entry.
const CHECKPOINT_EVERY: Duration = Duration::from_secs(10);
/// The pause before another attempt grows with the duration of the failure.
const RETRY_MIN: Duration = Duration::from_millis(250);
const RETRY_MAX: Duration = Duration::from_secs(15);
/// The longest pause while the guest is down, and the pause while the pool is full.
const RETRY_SOON: Duration = Duration::from_secs(1);
/// How long a lock or a permanent error must last before copied data is given up.
const PERSISTENT_AFTER: Duration = Duration::from_secs(30);

/// One volume's part of a pass.
pub(super) struct Pass<A> {
    pub(super) agreed: A,
    pub(super) host: HostId,
    pub(super) volumes: HostVolumes,
    pub(super) sources: Arc<dyn Sources>,
    pub(super) vm: VmId,
    pub(super) disk: PlannedDisk,
    pub(super) growing: Option<GrowingDisk>,
    pub(super) order: PassOrder,
    /// The state must have allowed the pass after this lease was granted.
    pub(super) lease: Lease,
}

/// The pass stops when this is dropped.
pub(super) struct RunningPass {
    pub(super) status: watch::Receiver<Status>,
    /// Ends only if the lease expires.
    pub(super) task: AbortOnDropHandle<()>,
}

#[derive(Clone, Default)]
pub(super) struct Status {
    /// What has been written, but not necessarily flushed.
    pub(super) written: PassCheckpoint,
    pub(super) error: Option<SourceError>,
}

struct Worker<A> {
    pass: Pass<A>,
    status: watch::Sender<Status>,
    /// Stays open while only the source fails.
    volume: Option<VolumeWriter>,
    durable: PassCheckpoint,
    written: PassCheckpoint,
    /// The longest scan of recent attempts. Repeating a scan that keeps failing is not progress.
    scanned_bytes: u64,
    /// The code with which attempts have failed without progress, and since when.
    failing: Option<(FaultCode, Instant)>,
}

impl<A: Agreed> Pass<A> {
    pub(super) fn start(self) -> RunningPass {
        let (sender, status) = watch::channel(Status::default());
        let (lease, granted) = (self.lease.clone(), self.agreed.lease());
        let durable = self.stored().unwrap_or_default();
        let worker = Worker {
            pass: self,
            status: sender,
            volume: None,
            durable,
            written: durable,
            scanned_bytes: 0,
            failing: None,
        };
        let task = AbortOnDropHandle::new(spawn(async move {
            let run = async {
                worker.run().await;
                std::future::pending::<()>().await;
            };
            tokio::select! {
                () = run => {}
                () = renew(&lease, granted), if lease.is_some() => {}
            }
        }));
        RunningPass { status, task }
    }

    /// The committed checkpoint, while the state still orders this pass.
    fn stored(&self) -> Option<PassCheckpoint> {
        self.agreed.read(|state| {
            let is_open = state.copy_work(self.disk.volume) == CopyWork::Pass(self.order.clone());
            let (_, _, entry) = state.import_of(self.vm).filter(|_| is_open)?;
            entry.checkpoint(&self.order)
        })
    }

    /// Repeats a report until it has taken effect.
    async fn commit(&self, report: PassReport) {
        let expected = match report {
            PassReport::Checkpoint(checkpoint) => Some(checkpoint),
            PassReport::Finished(_) | PassReport::Locked => None,
        };
        while !self.report(report).await || self.stored() != expected {
            sleep(RETRY_MIN).await;
        }
    }

    async fn report(&self, report: PassReport) -> bool {
        let volume = self.disk.volume;
        let change = Box::new(ImportChange::Pass {
            volume,
            pass: self.order.id,
            host: self.host,
            report,
        });
        let reported = self.agreed.report(Command::Import { change }).await;
        if let Err(error) = &reported {
            debug!(%volume, %error, "could not report on a pass");
        }
        reported.is_ok()
    }

    async fn open_volume(&self) -> Result<VolumeWriter, Fault> {
        let files = self.volumes.attach_disk(self.disk.layers(), false).await?;
        // Zeroing a thin disk's unused terabytes takes hours in a pool that cannot punch holes.
        let is_blank = self.order.base.is_none()
            && self
                .volumes
                .mark_copy_begun(self.vm, self.disk.volume)
                .await?
            && self.stored() == Some(PassCheckpoint::default());
        let blank_from = if is_blank { 0 } else { u64::MAX };
        let opened = VolumeWriter::open(files, blank_from, self.lease.clone()).await;
        opened.map_err(|error| copy_failed(chain(&error)))
    }
}

impl<A: Agreed> Worker<A> {
    async fn run(mut self) {
        let outcome = self.attempt_until_done().await;
        // The next pass or the guest may open the volume right after the report.
        if let Some(volume) = self.volume.take() {
            volume.close().await;
        }
        match outcome {
            Ok(report) => {
                info!(volume = %self.pass.disk.volume, ?report, "pass ended");
                self.publish(None);
                self.pass.commit(report).await;
            }
            Err(fault) => self.publish(Some(SourceError::Permanent(fault))),
        }
    }

    async fn attempt_until_done(&mut self) -> Result<PassReport, Fault> {
        let (is_first, is_final) = (self.pass.order.base.is_none(), self.pass.order.is_final);
        let mut is_locked = false;
        loop {
            let was_locked = std::mem::take(&mut is_locked);
            let Err(error) = Box::pin(self.attempt(was_locked)).await else {
                return Ok(PassReport::Finished(self.durable));
            };
            let fault = error.fault().clone();
            if self.failing.is_none() {
                self.scanned_bytes = 0;
            }
            let previous = self.failing.take().filter(|it| it.0 == fault.code);
            let since = previous.map_or_else(Instant::now, |it| it.1);
            self.failing = Some((fault.code.clone(), since));
            let is_persistent = since.elapsed() >= PERSISTENT_AFTER;
            // Any HTTP status 500 looks like a lock.
            let accepts_lock = is_persistent || self.durable.read_bytes == 0;
            match error {
                PassError::Permanent(_) if is_persistent => return Err(fault),
                PassError::Locked(_) if accepts_lock && !is_final && !is_first => {
                    return Ok(PassReport::Locked);
                }
                PassError::Locked(_) if accepts_lock && !is_final && !was_locked => {
                    info!(volume = %self.pass.disk.volume, cause = fault.cause, "exporting a locked disk");
                    is_locked = true;
                    continue;
                }
                _ => self.publish(Some(SourceError::Temporary(fault))),
            }
            sleep(match (is_final && !is_first, was_locked) {
                (true, _) => since.elapsed().clamp(RETRY_MIN, RETRY_SOON),
                // The failures alternate between the files and the export.
                (false, true) => RETRY_MAX / 3,
                (false, false) => since.elapsed().clamp(RETRY_MIN, RETRY_MAX),
            })
            .await;
        }
    }

    async fn attempt(&mut self, is_locked: bool) -> Result<(), PassError> {
        if self.volume.is_none() {
            let opened = self.pass.open_volume().await;
            self.volume = Some(opened.map_err(PassError::Temporary)?);
        }
        let request = PassRequest {
            vm: self.pass.vm,
            order: self.pass.order.clone(),
            checkpoint: self.durable,
            is_locked,
        };
        let mut reader = self.pass.sources.open_pass(&request).await?;
        self.durable = PassCheckpoint {
            layout: reader.layout(),
            copied_bytes: request.cursor(reader.layout()),
            total_bytes: reader.total_bytes(),
            read_bytes: self.durable.read_bytes,
        };
        self.written = self.durable;
        self.pass.commit(PassReport::Checkpoint(self.durable)).await;
        let copied = self.copy(reader.as_mut()).await;
        // What has arrived before an error of the source is kept.
        if self.volume.is_some() {
            self.checkpoint().await?;
        }
        copied?;
        // The guest's first writes should not wait for an extension.
        if let Err(fault) = extend(&self.pass.volumes, self.pass.growing).await {
            warn!(volume = %self.pass.disk.volume, cause = fault.cause, "could not extend a volume");
        }
        reader.verify().await
    }

    async fn copy(&mut self, reader: &mut dyn PassReader) -> Result<(), PassError> {
        let (mut checked_at, mut checked_bytes) = (Instant::now(), 0_u64);
        loop {
            let batch = match timeout(CHECKPOINT_EVERY, reader.next_batch()).await {
                Ok(Ok(None)) => return Ok(()),
                Ok(batch) => batch?,
                // A resumed export can take hours to reach its cursor.
                Err(_) => None,
            };
            let scanned_bytes = reader.scanned_bytes();
            self.count_scan(scanned_bytes);
            let is_due = checked_at.elapsed() >= CHECKPOINT_EVERY;
            let has_runs = batch.as_ref().is_some_and(|it| !it.runs.is_empty());
            // A repeated pass repairs wrong data, but only in the blocks of its deltas. Tables from
            // a file that has taken a merged delta's name would direct writes to other blocks.
            if is_due || (has_runs && scanned_bytes > checked_bytes) {
                reader.check().await?;
                checked_bytes = scanned_bytes;
            }
            if is_due {
                self.checkpoint().await?;
                checked_at = Instant::now();
            }
            if let Some(batch) = batch {
                self.write(batch).await?;
            }
            self.publish(None);
        }
    }

    /// Shows progress while the cursor waits for the tables of a large delta.
    fn count_scan(&mut self, scanned_bytes: u64) {
        let added = scanned_bytes.saturating_sub(self.scanned_bytes);
        self.scanned_bytes += added;
        self.written.read_bytes = self.written.read_bytes.saturating_add(added);
    }

    async fn write(&mut self, batch: Batch) -> Result<(), PassError> {
        let read_bytes: u64 = batch.runs.iter().map(data_bytes).sum();
        self.perform(Request::Write(batch.runs.into())).await?;
        self.written.copied_bytes = batch.cursor;
        self.written.read_bytes = self.written.read_bytes.saturating_add(read_bytes);
        Ok(())
    }

    async fn checkpoint(&mut self) -> Result<(), PassError> {
        if self.written != self.durable {
            self.perform(Request::Flush).await?;
            if self.written.copied_bytes > self.durable.copied_bytes {
                self.failing = None;
            }
            self.durable = self.written;
            // If the report is lost, a restart only repeats more.
            self.pass.report(PassReport::Checkpoint(self.durable)).await;
        }
        Ok(())
    }

    /// Waits for space with the source open, because an export cannot seek. Any other error closes
    /// the volume, whose lock and unflushed writes may be lost.
    async fn perform(&mut self, request: Request) -> Result<(), PassError> {
        let volume = self.volume.take().expect("an attempt opens the volume");
        while let Err(error) = volume.perform(request.clone()).await {
            if !vmm::disk::is_full(&error) {
                let cause = format!("could not write to the volume: {}", chain(&error));
                return Err(PassError::Temporary(copy_failed(cause)));
            }
            let fault = match extend(&self.pass.volumes, self.pass.growing).await {
                Ok(true) => continue,
                Ok(false) => no_space(),
                Err(fault) => fault,
            };
            self.publish(Some(SourceError::Temporary(fault)));
            sleep(RETRY_SOON).await;
        }
        self.volume = Some(volume);
        Ok(())
    }

    fn publish(&self, error: Option<SourceError>) {
        let written = self.written;
        self.status.send_replace(Status { written, error });
    }
}

fn data_bytes(run: &Run) -> u64 {
    match run {
        Run::Data { bytes, .. } => bytes.len() as u64,
        Run::Zeroes { .. } => 0,
    }
}
