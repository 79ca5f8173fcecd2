//! Operations on the disks and CD-ROM drives of a running VM.

use std::fs::File;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use api::FaultCode;
use api::ids::{ImageId, VolumeId};
use hostd_state::Fault;
use hostd_sys::report::chain;
use tracing::warn;
use vmm::control::Operation;
use vmm::crypt::Key;
use vmm::disk::checkpoints::ClosedLogs;
use vmm::disk::merging::MergeStep;
use vmm::disk::moving::MoveStep;

use super::Entry;
use super::dispatch::{VmHandle, response};
use crate::cgroup::Allowance;
use crate::control::{ASK_TIMEOUT, ControlError};
use crate::plan::disk_id;
use crate::refusals::{RETRIED, refused, step_fault};
use crate::snapshot::{self, Freeze, while_frozen};
use crate::{Capture, NewOverlay, Pending, Phase, PointInTimeOrder, VmResponse, fault};

/// A step of a move or merge may open or flush files on a busy server.
pub(super) const STEP_WITHIN: Duration = Duration::from_secs(30);
/// A point in time waits for the guest's requests in flight.
const POINT_IN_TIME_WITHIN: Duration = Duration::from_secs(60);
/// How long an operation waits for an extension that has paused the guest.
const EXTENSION_WAIT: Duration = Duration::from_secs(10);
const EXTENSION_POLL: Duration = Duration::from_millis(20);
/// Twice the largest change logs that a process writes.
const LOGS_BYTES_MAX: u64 = 16 << 20;

impl VmHandle {
    pub(super) async fn grow_disk(&self, volume: VolumeId, bytes: u64) -> Result<(), Fault> {
        if !self.is(|entry| !entry.has_ended()) {
            return Ok(());
        }
        self.allow(vec![Allowance::disk(volume, bytes)])?;
        let disk = disk_id(volume);
        let answer = self.call(Operation::ResizeDisk { disk, bytes }, &[], ASK_TIMEOUT);
        let next = "resize the volume again, or restart the VM to apply the new size";
        let failed = |error: ControlError| fault(FaultCode::DiskNotGrown, chain(&error), next);
        answer.await.map(drop).map_err(failed)
    }

    pub(super) async fn move_disk(
        &self,
        volume: VolumeId,
        step: MoveStep,
        key: Option<Key>,
        files: &[File],
    ) -> Result<VmResponse, Fault> {
        if let MoveStep::StartRekeyed { .. } = step {
            self.allow(vec![Allowance::encryption(volume)])?;
        }
        let (disk, fds) = (
            disk_id(volume),
            Vec::from_iter(files.iter().map(AsFd::as_fd)),
        );
        let answer = self.call(Operation::MoveDisk { disk, step, key }, &fds, STEP_WITHIN);
        let status = response(answer.await.map_err(move_fault)?).move_status();
        Ok(VmResponse::Move(status.unwrap_or_default()))
    }

    pub(super) async fn merge_disk(
        &self,
        volume: VolumeId,
        step: MergeStep,
        target: Option<File>,
    ) -> Result<VmResponse, Fault> {
        let (disk, fds) = (
            disk_id(volume),
            Vec::from_iter(target.iter().map(AsFd::as_fd)),
        );
        let answer = self.call(Operation::MergeDisk { disk, step }, &fds, STEP_WITHIN);
        let next = "check the host's log, then delete the snapshot again";
        let failed = |error| step_fault(error, FaultCode::MergeFailed, next);
        answer.await.map(response).map_err(failed)
    }

    pub(super) async fn change_medium(
        &self,
        drive: u8,
        disc: Option<(ImageId, File)>,
    ) -> Result<(), Fault> {
        let (image, file) = disc.unzip();
        let (inserted, fds) = (file.is_some(), Vec::from_iter(file.iter().map(AsFd::as_fd)));
        let change = Operation::ChangeMedium { drive, inserted };
        let answer = self.call(change, &fds, ASK_TIMEOUT).await;
        answer.map_err(|error| fault(FaultCode::MediumNotChanged, chain(&error), RETRIED))?;
        let recorded = self.shared.with(self.vm, |entry| {
            *entry.process.media.get_mut(usize::from(drive))? = image;
            Some(self.folder.set_process(&entry.process))
        });
        if let Some(Err(error)) = recorded.flatten() {
            // A later daemon inserts the disc again.
            warn!(vm = %self.vm, error = %chain(&error), "could not record a VM's CD-ROM media");
        }
        Ok(())
    }

    pub(super) async fn snapshot(
        &self,
        overlays: Vec<NewOverlay>,
        how: Capture,
        native: Pending<'_, ()>,
    ) -> Result<VmResponse, Fault> {
        self.await_extension().await;
        self.update(|entry| entry.guest.in_snapshot = true);
        let user_froze = self.is(Entry::is_frozen_by_user);
        let taken = snapshot::take(self.vm, &self.folder, overlays, how, user_froze, native).await;
        self.update(|entry| entry.guest.in_snapshot = false);
        taken.map(VmResponse::Quiesced)
    }

    pub(super) async fn point_in_time(&self, order: PointInTimeOrder) -> Result<VmResponse, Fault> {
        let fds = [order.socket.as_fd(), order.scratch.as_fd()];
        let operation = Operation::PointInTime(order.config.clone());
        let take = self.call(operation, &fds, POINT_IN_TIME_WITHIN);
        // The agent of a paused guest cannot answer.
        let (taken, freeze) = if order.quiesce && self.is(|it| it.phase == Phase::Running) {
            self.update(|entry| entry.guest.in_snapshot = true);
            let user_froze = self.is(Entry::is_frozen_by_user);
            let result = while_frozen(self.vm, &self.folder, user_froze, take).await;
            self.update(|entry| entry.guest.in_snapshot = false);
            result
        } else {
            (take.await, Freeze::Absent)
        };
        self.update(|entry| entry.health.incidents.freeze_failed = freeze == Freeze::Failed);
        let next = "wait for the VM's current operation, then try again";
        match taken {
            Ok(_) => Ok(VmResponse::Quiesced(freeze == Freeze::Held)),
            Err(ControlError::Refused(refusal)) => {
                Err(refused(&refusal, FaultCode::NotTaken, next))
            }
            Err(error) => Err(fault(FaultCode::VmSilent, chain(&error), next)),
        }
    }

    /// A process that did not exit cleanly leaves no complete document.
    pub(super) fn checkpoints(&self) -> Option<ClosedLogs> {
        let path = self.folder.checkpoints();
        if !self.is(Entry::has_ended) || path.metadata().ok()?.len() > LOGS_BYTES_MAX {
            return None;
        }
        serde_json::from_slice(&std::fs::read(path).ok()?).ok()
    }

    /// Waits while the guest has outrun an extension. Until it resumes, its process refuses to take
    /// a snapshot, to save its state and to migrate.
    pub(super) async fn await_extension(&self) {
        let started = Instant::now();
        while self.is(Entry::awaits_extension) && started.elapsed() < EXTENSION_WAIT {
            tokio::time::sleep(EXTENSION_POLL).await;
        }
    }
}

pub(super) fn move_fault(error: impl Into<ControlError>) -> Fault {
    let next = "check the host's log, then repeat the move";
    step_fault(error.into(), FaultCode::MoveFailed, next)
}
