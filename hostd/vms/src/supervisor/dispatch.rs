//! Performs a [`VmRequest`] or a [`VmNotice`] on a real VM process.

use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::time::Duration;

use api::ids::VmId;
use api::vms::DISKS_MAX;
use hostd_state::Fault;
use hostd_sys::report::chain;
use tracing::warn;
use vmm::control::{Answer, Operation};
use vmm::disk::merging::MergeState;
use vmm::disk::moving::MoveError;

use super::task::StopRequest;
use super::{Activity, Entry, Shared};
use crate::control::{ASK_TIMEOUT, ControlError, ask_with};
use crate::copies::copy_id;
use crate::crashes::Crashes;
use crate::launch::VmFolder;
use crate::refusals::{shortened, silent};
use crate::{VmNotice, VmRequest, VmResponse, snapshot};

/// How long a process may take to confirm a lease extension.
const EXTEND_WITHIN: Duration = Duration::from_secs(2);

/// Access to one VM's entry and control socket. The VM need not exist.
#[derive(Clone)]
pub(super) struct VmHandle {
    pub(super) shared: Arc<Shared>,
    pub(super) vm: VmId,
    pub(super) folder: VmFolder,
}

impl VmHandle {
    pub(super) async fn request(self, request: VmRequest<'_>) -> Result<VmResponse, Fault> {
        match request {
            VmRequest::ExtendLease(until_ms) => self.extend_lease(until_ms).await,
            VmRequest::Devices => return self.query(Operation::Devices, &[]).await,
            VmRequest::GrowDisk(volume, bytes) => self.grow_disk(volume, bytes).await?,
            VmRequest::Watermarks => return self.query(Operation::Watermarks, &[]).await,
            VmRequest::MoveDisk(volume, step, key, files) => {
                return self.move_disk(volume, step, key, &files).await;
            }
            VmRequest::MergeDisk(volume, step, target) => {
                return self.merge_disk(volume, step, target).await;
            }
            VmRequest::CopyProgress => return self.query(Operation::CopyProgress, &[]).await,
            VmRequest::AttachCopySource(volume, socket) => {
                let copy_id = copy_id(volume);
                let attach = Operation::AttachCopySource { copy_id };
                self.query(attach, &[socket.as_fd()]).await?;
            }
            VmRequest::ChangeMedium(drive, disc) => self.change_medium(drive, disc).await?,
            VmRequest::Snapshot(overlays, how, native) => {
                return self.snapshot(overlays, how, native).await;
            }
            VmRequest::Thaw => snapshot::release(self.vm, &self.folder).await,
            VmRequest::PointInTime(order) => return self.point_in_time(order).await,
            VmRequest::CloseFirmware => self.close_firmware().await?,
            VmRequest::OpenFirmware(variables, tpm) => self.open_firmware(variables, tpm).await?,
            VmRequest::Checkpoints => return Ok(VmResponse::Checkpoints(self.checkpoints())),
            VmRequest::EjectedMedia => return Ok(VmResponse::EjectedMedia(self.folder.ejected())),
        }
        Ok(VmResponse::Done)
    }

    pub(super) fn notify(&self, notice: VmNotice<'_>) {
        let vm = self.vm;
        match notice {
            VmNotice::PowerButton => self.request_stop(StopRequest::PowerButton),
            VmNotice::Plug(task, order) => self.begin_plug(task, *order),
            VmNotice::AcknowledgePlug(task) => self.edit(|entry| {
                entry.plugs.remove(&task);
                // An added or changed disk has only its own limits, without its share of the pool.
                entry.limits.clear();
            }),
            VmNotice::Save(file, key) => self.begin_save(file, key),
            VmNotice::AcknowledgeSave => self.edit(|entry| {
                if let Activity::SaveFailed(_) = entry.activity {
                    entry.activity = Activity::Idle;
                }
            }),
            VmNotice::LimitDisk(volume, limits) => {
                self.edit(|entry| self.clone().limit_disk(entry, volume, limits));
            }
            VmNotice::SetGuestinfo(tools) => self.edit(|entry| {
                let known = entry.guestinfo.borrow().as_ref().map(|it| it.version);
                if known != Some(tools.version) {
                    entry.guestinfo.send_replace(Some(tools.clone()));
                }
            }),
            VmNotice::ExpectExtension(is_expected) => {
                let changes_list = self.shared.with(vm, |entry| {
                    let old = std::mem::replace(&mut entry.health.expects_extension, is_expected);
                    old != is_expected && entry.is_out_of_space()
                });
                if changes_list == Some(true) {
                    self.shared.signal_change();
                }
            }
            VmNotice::RefreshGuestName => self.edit(|entry| entry.guest.wants_name = true),
            VmNotice::DiscardCrashDump => {
                if let Err(error) = Crashes::of(&self.shared.config.dumps).settle(vm, false) {
                    warn!(%vm, %error, "could not remove an encrypted VM's crash dump file");
                }
            }
        }
    }

    /// A full queue is no error: the caller repeats the request until the VM has stopped.
    pub(super) fn request_stop(&self, request: StopRequest) {
        self.shared
            .with(self.vm, |entry| entry.stop_requests.try_send(request));
    }

    /// Changes the VM's entry without waking the reconcilers.
    fn edit(&self, change: impl FnOnce(&mut Entry)) {
        self.shared.with(self.vm, change);
    }

    /// Whether the VM has an entry that passes the test.
    pub(super) fn is(&self, test: impl FnOnce(&Entry) -> bool) -> bool {
        self.shared.with(self.vm, |entry| test(entry)) == Some(true)
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut Entry)) {
        self.shared.update(self.vm, change);
    }

    /// Sends an operation on a connection of its own.
    pub(super) async fn call(
        &self,
        operation: Operation,
        fds: &[BorrowedFd<'_>],
        timeout: Duration,
    ) -> Result<Answer, ControlError> {
        ask_with(&self.folder.control(), operation, fds, timeout).await
    }

    /// Sends an operation that the caller repeats after any error.
    async fn query(&self, op: Operation, fds: &[BorrowedFd<'_>]) -> Result<VmResponse, Fault> {
        let answer = self.call(op, fds, ASK_TIMEOUT).await;
        answer.map(response).map_err(|error| silent(&chain(&error)))
    }

    async fn extend_lease(&self, until_ms: u64) {
        let must_send = self.shared.with(self.vm, |entry| {
            if entry.process.leased {
                entry.lease_until_ms = Some(until_ms);
            }
            // An incoming process gets the extension with the order to run.
            entry.process.leased && !entry.awaits_source
        });
        let extend = Operation::ExtendLease { until_ms };
        if must_send == Some(true)
            && let Err(error) = self.call(extend, &[], EXTEND_WITHIN).await
        {
            warn!(vm = %self.vm, error = %chain(&error), "the VMM did not confirm the lease extension");
        }
    }
}

/// Bounds the texts and lists in the answer of a process, which is not trusted.
pub(super) fn response(answer: Answer) -> VmResponse {
    let bounded = |error| match error {
        MoveError::Other(text) => MoveError::Other(shortened(&text)),
        MoveError::NotExtended => MoveError::NotExtended,
    };
    match answer {
        Answer::Devices { devices } => VmResponse::Devices(devices),
        Answer::Watermarks(watermarks) => VmResponse::Watermarks(watermarks),
        Answer::DiskMove(mut status) => {
            status.error = status.error.map(bounded);
            VmResponse::Move(status)
        }
        Answer::DiskMerge { state } => VmResponse::Merge(match state {
            MergeState::Failed(error) => MergeState::Failed(bounded(error)),
            other => other,
        }),
        Answer::CopyProgress { mut copies } => {
            copies.truncate(DISKS_MAX);
            for copy in &mut copies {
                copy.error = copy.error.as_deref().map(shortened);
            }
            VmResponse::Copies(copies)
        }
        _ => VmResponse::Done,
    }
}

#[cfg(test)]
mod tests {
    use api::FaultCode;

    use super::*;

    #[test]
    fn an_answer_of_the_wrong_kind_counts_as_no_answer() {
        let devices = || response(Answer::Devices { devices: vec![] });
        assert_eq!(devices().devices(), Ok(vec![]));
        assert_eq!(
            devices().merge_state().unwrap_err().code,
            FaultCode::VmSilent
        );
        assert_eq!(
            response(Answer::Done).devices().unwrap_err().code,
            FaultCode::VmSilent
        );
    }

    #[test]
    fn an_error_text_of_the_process_is_bounded() {
        let failed = |text| MergeState::Failed(MoveError::Other(text));
        let state = failed("\u{1b}x".repeat(1000));
        let state = response(Answer::DiskMerge { state }).merge_state();
        assert_eq!(state, Ok(failed("x".repeat(500))));
    }
}
