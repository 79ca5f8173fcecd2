//! Sends the steps of a volume move or a snapshot merge to a VM process.

use std::fs::File;
use std::os::fd::AsFd;
use std::path::Path;
use std::time::Duration;

use api::ids::VolumeId;
use hostd_state::Fault;
use hostd_sys::report::chain;
use vmm::control::{Answer, Operation, RefusalCode};
use vmm::crypt::Key;
use vmm::disk::merging::{MergeState, MergeStep};
use vmm::disk::moving::{MoveStatus, MoveStep};

use super::control::{ControlError, ask_with};
use super::fault;
use super::plan::disk_id;
use super::refusals::{outdated, shortened};

/// A step may open or flush files on a busy server.
pub(super) const ANSWER_WITHIN: Duration = Duration::from_secs(30);

pub(super) async fn step(
    control: &Path,
    volume: VolumeId,
    step: MoveStep,
    key: Option<Key>,
    files: &[File],
) -> Result<MoveStatus, Fault> {
    let fds: Vec<_> = files.iter().map(AsFd::as_fd).collect();
    let disk = disk_id(volume);
    match ask_with(
        control,
        Operation::MoveDisk { disk, step, key },
        &fds,
        ANSWER_WITHIN,
    )
    .await
    {
        Ok(Answer::DiskMove(status)) => Ok(MoveStatus {
            error: status.error.as_deref().map(shortened),
            ..status
        }),
        Ok(_) => Ok(MoveStatus::default()),
        Err(error) => Err(move_fault(error)),
    }
}

/// The code `vm_silent` means that the request can be repeated.
pub(super) fn move_fault(error: ControlError) -> Fault {
    let next = "check the host's log, then repeat the move";
    match error {
        ControlError::Refused(refusal) => {
            outdated(&refusal).unwrap_or_else(|| match refusal.code {
                // Busy with a memory dump, for example.
                RefusalCode::WrongState => fault("vm_silent", shortened(&refusal.message), next),
                _ => fault("move_failed", shortened(&refusal.message), next),
            })
        }
        error => fault("vm_silent", chain(&error), next),
    }
}

pub(super) async fn merge_step(
    control: &Path,
    volume: VolumeId,
    step: MergeStep,
    target: Option<File>,
) -> Result<MergeState, Fault> {
    let fds: Vec<_> = target.iter().map(AsFd::as_fd).collect();
    let operation = Operation::MergeDisk {
        disk: disk_id(volume),
        step,
    };
    let next = "check the host's log, then delete the snapshot again";
    match ask_with(control, operation, &fds, ANSWER_WITHIN).await {
        Ok(Answer::DiskMerge { state }) => Ok(match state {
            MergeState::Failed(error) => MergeState::Failed(shortened(&error)),
            other => other,
        }),
        Ok(_) => Err(fault("vm_silent", "the VMM sent an invalid answer", next)),
        Err(ControlError::Refused(refusal)) => {
            Err(outdated(&refusal).unwrap_or_else(|| match refusal.code {
                RefusalCode::WrongState => fault("vm_silent", shortened(&refusal.message), next),
                _ => fault("merge_failed", shortened(&refusal.message), next),
            }))
        }
        Err(error) => Err(fault("vm_silent", chain(&error), next)),
    }
}
