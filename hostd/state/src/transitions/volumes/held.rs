//! Volumes whose data is intact, but may not be what a guest expects.
//!
//! Such a volume is failed, so no VM starts with it, until a user accepts or deletes it. Its layers
//! match the state.

use api::FaultCode;
use api::ids::TaskId;
use api::volumes::VolumePhase;

use crate::records::volumes::moves::MoveMark;
use crate::records::{Fault, Feature, Refused, State, VolumeRecord};
use crate::rules;
use crate::transitions::Step;
use crate::transitions::moves::mark;

impl VolumeRecord {
    /// Whether the volume has failed because its pool lacks it, or holds something else.
    pub(crate) fn is_mismatched(&self) -> bool {
        [
            FaultCode::VolumeLost,
            FaultCode::VolumeDamaged,
            FaultCode::VolumeChanged,
        ]
        .into_iter()
        .any(|it| self.has_failed_with(it))
    }

    pub(crate) fn is_in_doubt(&self) -> bool {
        self.is_unseen() || self.is_mismatched()
    }
}

/// Holds a volume of a recovered cluster. Its LUN may have other data, so no deletion erases it.
pub(crate) fn hold(step: &mut Step<'_>, volume: VolumeRecord, why: &Fault) {
    if let Some(mut pool) = volume.pool.and_then(|id| step.state.pool(id)).cloned()
        && let Some(lun) = pool.luns.iter_mut().find(|it| it.volume == volume.id)
    {
        lun.imported = true;
        step.put_pool(pool);
    }
    super::fail(step, volume, why);
}

/// Why a volume that was found in a pool with these marks is held.
pub(crate) fn fault(is_incomplete: bool, moved_to: Option<&MoveMark>) -> Option<Fault> {
    let moved = moved_to.map(MoveMark::fault);
    moved.or_else(|| is_incomplete.then(rules::volumes::fault))
}

/// Makes a held volume ready, or ends the copy of an abandoned import. Idempotent.
pub(crate) fn accept(
    state: &State,
    volume: &mut VolumeRecord,
    task: TaskId,
) -> Result<(), Refused> {
    if volume.phase == VolumePhase::Ready {
        match state.has(Feature::HeldVolumes) {
            true => state.can_end_copy(volume)?,
            false => volume.is_complete()?,
        }
        volume.on_demand = None;
        return Ok(());
    }
    let is_known =
        state.has(Feature::HeldVolumes) || volume.has_failed_with(FaultCode::VolumeIncomplete);
    if !volume.is_held() || !is_known {
        return Err(Refused::wrong_phase(
            format!("volume `{}` was not recovered as incomplete", volume.name),
            "wait for the volume's task, or check its condition",
        ));
    }
    if volume.has_failed_with(FaultCode::VolumeMoved) {
        volume.moving = Some(mark::removal(volume, task));
    }
    (volume.phase, volume.condition) = (VolumePhase::Ready, None);
    Ok(())
}
