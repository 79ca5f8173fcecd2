//! Deletes a snapshot of a running VM, whose process merges the files that it has open.
//!
//! Each round asks the process for its state, so a restarted daemon continues. No disk commits
//! until all are ready. After the first commit the deletion is retried and never fails: the process
//! then has other files than the replicated state names.

use std::time::Duration;

use api::FaultCode;
use api::ids::{VmId, VolumeId};
use api::units::Percent;
use hostd_state::{Fault, State};
use vmm::disk::merging::{MergeState, MergeStep};

use super::{Agreed, Change, Done, SnapshotLoop, Work, waits};
use crate::reconcile::extension::failure_code;
use crate::storage::Overlay;
use crate::vms::BackendTypes;
use crate::vms::plan::planned_disk;
use crate::vms::{Launcher, VmRequest, fault};

/// The interval at which a merge is checked.
pub(super) const POLL: Duration = Duration::from_millis(250);

/// A merge of two files in a disk's active chain.
struct ChainMerge {
    volume: VolumeId,
    overlay: Overlay,
    /// The number of the file that takes the data.
    into: u32,
    /// The overlay's position in the chain.
    position: u8,
    /// The length of the chain before the merge.
    files: usize,
}

impl ChainMerge {
    fn find(
        state: &State,
        vm: VmId,
        overlay: Overlay,
        into: u32,
        on_devices: bool,
    ) -> Option<Self> {
        let volume = overlay.volume;
        let mut disks = state.vm(vm)?.disks.iter();
        let disk = planned_disk(disks.find(|disk| disk.volume == volume)?, state);
        let mut pairs = disk.files.windows(2);
        let position = pairs.position(|pair| pair == [overlay.number, into])?;
        Some(Self {
            volume,
            overlay,
            into,
            position: position.try_into().ok()?,
            files: disk.files.len() + usize::from(disk.linked.is_some() || on_devices),
        })
    }

    fn is_irrevocable(&self, state: &MergeState) -> bool {
        match state {
            MergeState::Idle { files } => *files < self.files,
            MergeState::Committing => true,
            MergeState::Copying { .. } | MergeState::Ready | MergeState::Failed(_) => false,
        }
    }
}

impl<A: Agreed, B: BackendTypes> SnapshotLoop<A, B> {
    pub(super) async fn delete_running(&self, work: &Work) -> Result<Done, Fault> {
        let (mut merges, mut unopened) = (Vec::new(), work.clone());
        unopened.disks.retain(|change| {
            let Change::Merge { overlay, into, .. } = *change else {
                return true;
            };
            let on_devices = self.backends.volumes.has_device_layers(overlay.volume);
            let merge = self
                .agreed
                .read(|state| ChainMerge::find(state, work.vm, overlay, into, on_devices));
            merge.map(|merge| merges.push(merge)).is_none()
        });
        match self.advance(&merges, &unopened).await {
            Err(fault) if !waits(&fault) && fault.code != FaultCode::VmmOutdated => {
                match self.abort(work.vm, &merges).await {
                    Ok(true) => Err(fault),
                    Ok(false) | Err(_) => Ok(Done::NotYet(fault.cause)),
                }
            }
            other => other,
        }
    }

    /// `unopened` is the part of the deletion that concerns no file of the VM's process.
    async fn advance(&self, merges: &[ChainMerge], unopened: &Work) -> Result<Done, Fault> {
        let (vm, mut copying) = (unopened.vm, Vec::new());
        for merge in merges {
            let ask = |step, target| self.merge_step(vm, merge, step, target);
            match ask(MergeStep::Status, None).await? {
                MergeState::Idle { files } if files >= merge.files => {
                    let volumes = &self.backends.volumes;
                    volumes.prepare_merge(merge.overlay, merge.into).await?;
                    let target = volumes.open_merge_target(merge.volume, merge.into);
                    let overlay = merge.position;
                    ask(MergeStep::Start { overlay }, Some(target.await?)).await?;
                    copying.push(0);
                }
                MergeState::Copying { percent } => copying.push(percent.min(99)),
                MergeState::Failed(error) => {
                    let next = "fix the cause, then delete the snapshot again; no data is lost";
                    let code = failure_code(&error, FaultCode::MergeFailed);
                    return Err(fault(code, error.to_string(), next));
                }
                MergeState::Idle { .. } | MergeState::Ready | MergeState::Committing => {}
            }
        }
        if let Some(slowest) = copying.into_iter().min() {
            return Ok(Done::Merging(Percent(slowest)));
        }
        self.change(unopened).await?;
        for merge in merges {
            let state = self.merge_step(vm, merge, MergeStep::Commit, None).await?;
            if !merge.is_irrevocable(&state) {
                return Ok(Done::NotYet("the merge was interrupted".to_owned()));
            }
        }
        Ok(Done::All(false))
    }

    /// Aborts the merges, and returns whether every disk still has its old chain.
    async fn abort(&self, vm: VmId, merges: &[ChainMerge]) -> Result<bool, Fault> {
        let mut unchanged = true;
        for merge in merges {
            let state = self.merge_step(vm, merge, MergeStep::Abort, None);
            unchanged &= !merge.is_irrevocable(&state.await?);
        }
        Ok(unchanged)
    }

    async fn merge_step(
        &self,
        vm: VmId,
        merge: &ChainMerge,
        step: MergeStep,
        target: Option<std::fs::File>,
    ) -> Result<MergeState, Fault> {
        let request = VmRequest::MergeDisk(merge.volume, step, target);
        let response = self.backends.launcher.request(vm, request).await?;
        response.merge_state()
    }
}
