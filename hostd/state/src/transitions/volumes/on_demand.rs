//! Volumes that are usable while their content is still being copied from a source.
//!
//! ```text
//!   OnDemand::new ─► no map ──MapCreated──► copying ──Completed──► an ordinary volume
//!                                            │   ▲
//!                                     Halted ▼   │ resume
//!                                            halted
//! ```
//! A presence map among the files of the owning VM records which blocks are there. The VM's host
//! creates it once, before anything writes to the volume. From then on a missing map is an error,
//! because starting again would overwrite what the guest has written.
//!
//! Only the owning VM can read such a volume, so everything else that would read it is refused.

use api::FaultCode;
use api::ids::{HostId, VolumeId};
use api::vms::Disk;
use api::volumes::VolumePhase;
use serde::{Deserialize, Serialize};

use super::refresh::CopyKey;
use crate::records::vms::snapshots::written;
use crate::records::volumes::on_demand::{Content, CopyProgress, OnDemand, Origin};
use crate::records::{Fault, Outcome, Refused, State, VmRecord, VolumeRecord};
use crate::rules::conflicts::Operation;
use crate::transitions::{Step, backups};

/// What the VM's host reports about a copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum CopyReport {
    /// The new presence map is durable.
    MapCreated,
    /// Sent every few seconds while something changes.
    Progress {
        /// The figures.
        progress: CopyProgress,
        /// A temporary problem, which the host retries.
        problem: Option<Fault>,
    },
    /// A permanent problem.
    Halted(Fault),
    /// Every block is durable in the volume, and the source was unchanged at the end.
    Completed,
    /// The VM's files show that the copy was completed earlier, as after a restore of the cluster
    /// state. What has happened to the source since does not matter, so this also ends a halt.
    FoundComplete,
}

/// Refuses to remove, reorder or write-protect the disks of a VM with an incomplete volume. The
/// first disk determines where the presence maps are.
pub(crate) fn keep_disks(state: &State, vm: &VmRecord, new: &[Disk]) -> Result<(), Refused> {
    let key = |disk: &Disk| (disk.volume, disk.read_only);
    let kept = new.iter().take(vm.disks.len()).map(key);
    match kept.eq(vm.disks.iter().map(key)) {
        true => Ok(()),
        false => state.permits(Operation::Reorder, vm),
    }
}

/// Applies a report of `host`. It is void if the VM has left that host or the copy has ended.
pub(crate) fn observed(
    step: &mut Step<'_>,
    key: CopyKey,
    host: HostId,
    report: &CopyReport,
) -> Result<Outcome, Refused> {
    let id = key.volume;
    let mut volume = super::get(step, id)?;
    let is_current = |copy: &OnDemand| {
        let owner = step.state.vm(copy.vm);
        volume.phase == VolumePhase::Ready
            && volume.copy_key() == Some(key)
            && owner.is_some_and(|vm| vm.host == host)
    };
    let Some(mut copy) = volume.on_demand.clone().filter(is_current) else {
        return Ok(Outcome::object(id.0));
    };
    let has_passes =
        matches!(copy.origin, Origin::Import { .. }) && step.state.is_copied_in_passes(copy.vm);
    volume.on_demand = match report {
        // Such a copy has no map, and ends only through its durable mark.
        CopyReport::MapCreated | CopyReport::Completed if has_passes => {
            return Ok(Outcome::object(id.0));
        }
        CopyReport::MapCreated => Some(OnDemand {
            has_map: true,
            problem: copy.problem.clone().filter(|_| copy.is_halted),
            ..copy
        }),
        CopyReport::FoundComplete => None,
        // The source may have changed before the last blocks were read.
        _ if copy.is_halted => return Ok(Outcome::object(id.0)),
        CopyReport::Progress { progress, problem } => {
            let since = copy.problem.as_ref().map_or(step.at, |it| it.since);
            copy.progress = *progress;
            copy.problem = problem.as_ref().map(|it| it.condition(since));
            backups::note_damage(step, &copy);
            Some(copy)
        }
        CopyReport::Halted(fault) => {
            halt(step, id, fault);
            return Ok(Outcome::object(id.0));
        }
        CopyReport::Completed if copy.has_map => None,
        CopyReport::Completed => return Ok(Outcome::object(id.0)),
    };
    step.put_volume(volume);
    Ok(Outcome::object(id.0))
}

/// Stops reading the source of a volume. A guest that needs a missing block pauses.
pub(crate) fn halt(step: &mut Step<'_>, id: VolumeId, fault: &Fault) {
    let problem = fault.condition(step.at);
    change(step, id, |copy| {
        copy.problem = Some(problem);
        copy.is_halted = true;
        copy.progress.bytes_per_second = 0;
    });
}

/// Continues a halted copy where it stopped.
pub(crate) fn resume(step: &mut Step<'_>, id: VolumeId) {
    change(step, id, |copy| {
        copy.problem = None;
        copy.is_halted = false;
    });
}

fn change(step: &mut Step<'_>, id: VolumeId, edit: impl FnOnce(&mut OnDemand)) {
    if let Some(mut volume) = step.state.volume(id).cloned()
        && let Some(copy) = &mut volume.on_demand
    {
        edit(copy);
        step.put_volume(volume);
    }
}

/// After a recovery of the cluster, the former cluster may have started any copy.
pub(crate) fn recovered(step: &mut Step<'_>) {
    let copies = step.state.volumes().filter(|it| it.on_demand.is_some());
    for id in copies.map(|it| it.id).collect::<Vec<_>>() {
        change(step, id, |copy| copy.has_map = true);
    }
}

/// The presence maps of a removed VM are gone, so its incomplete volumes can only be deleted.
pub(crate) fn owner_removed(step: &mut Step<'_>, vm: &VmRecord) {
    let volumes = step.state.incomplete_volumes(vm);
    let volumes: Vec<VolumeRecord> = volumes.map(|(volume, _)| volume.clone()).collect();
    let fault = Fault::new(
        FaultCode::CopyIncomplete,
        format!(
            "VM `{}` was removed before the volume's copy had finished",
            vm.name
        ),
        "delete the volume",
    );
    for mut volume in volumes {
        (volume.on_demand, volume.content) = (None, Content::default());
        let is_usable = matches!(volume.phase, VolumePhase::Creating | VolumePhase::Ready);
        let is_discarded = vm.snapshots.discard && written(vm).any(|it| it == volume.id);
        match is_usable && !is_discarded {
            true => super::fail(step, volume, &fault),
            false => step.put_volume(volume),
        }
    }
}
