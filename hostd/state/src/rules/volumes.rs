//! Whether a volume has its contents, and what a move or clone does with it.
//!
//! A pool that can be recovered without the cluster state marks a volume that still lacks its
//! contents, and removes the mark some time after [`State::has_contents`] has become true. A mark
//! can thus be stale, so a volume that is recovered with one keeps its data, and a user can accept
//! it.

use api::FaultCode;
use api::ids::{PoolId, VolumeId};
use api::import_plans::ImportPhase;
use api::pools::PoolFeature;
use api::volumes::VolumePhase;

use crate::records::{Fault, Feature, Refused, State, VmRecord, VolumeRecord};
use crate::rules::conflicts::{Activity, Operation};
use crate::rules::encryption::{self, KeyChange};

impl VolumeRecord {
    /// Whether the volume has failed in a way that a user can accept.
    pub fn is_held(&self) -> bool {
        [
            FaultCode::VolumeIncomplete,
            FaultCode::VolumeMoved,
            FaultCode::VolumeUnconfirmed,
        ]
        .into_iter()
        .any(|it| self.has_failed_with(it))
    }

    /// The hint for a request that a failed volume refuses. A held volume's data is intact.
    pub(crate) fn hint_unless_held(&self, state: &State, hint: &'static str) -> &'static str {
        match state.has(Feature::SurveyResults) && self.is_held() {
            true => "its data is kept; see its condition, and use it with `lqx volume accept`",
            false => hint,
        }
    }

    pub(crate) fn has_failed_with(&self, code: FaultCode) -> bool {
        let condition = self.condition.as_ref();
        self.phase == VolumePhase::Failed && condition.is_some_and(|it| it.code == code)
    }
}

/// The pool and the key that a move gives a volume.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Target {
    pub(crate) pool: Option<PoolId>,
    pub(crate) key: KeyChange,
}

impl Target {
    /// See [`crate::rules::encryption::implied_key_change`].
    pub(crate) fn implied(state: &State, volume: &VolumeRecord, pool: Option<PoolId>) -> Self {
        let key = encryption::implied_key_change(state, volume, pool);
        Self { pool, key }
    }

    /// Whether the volume is copied, and not only its VM's files.
    pub(crate) fn copies(self, volume: &VolumeRecord) -> bool {
        self.pool != volume.pool || self.key != KeyChange::Keep
    }
}

impl VolumeRecord {
    /// Why no VM may start with a volume that was recovered as incomplete beside older hosts.
    pub fn named_incomplete(&self) -> Option<Fault> {
        (self.name.as_str() == name(self.id)).then(|| {
            Fault::new(
                FaultCode::VolumeIncomplete,
                format!(
                    "volume `{}` was recovered from an unfinished copy",
                    self.name
                ),
                "copy it again, or rename it to use it as it is",
            )
        })
    }

    /// Refuses while blocks of the volume are missing.
    ///
    /// # Errors
    /// The volume's copy is incomplete.
    pub fn is_complete(&self) -> Result<(), Refused> {
        if self.on_demand.is_none() {
            return Ok(());
        }
        Err(Activity::Incomplete.refusal(None, &[self.name.as_str()]))
    }
}

impl State {
    /// Whether the copy of a volume in `pool` is known to hold all its data once the pool lists it.
    /// False during an import or restore, and for the destination of a move until its commit.
    pub fn has_contents(&self, id: VolumeId, pool: Option<PoolId>) -> bool {
        self.volume(id).is_some_and(|volume| {
            let is_filled = match volume.phase {
                VolumePhase::Creating => !self.is_restore_target(id),
                VolumePhase::Ready => true,
                // An abandoned import or restore ends in these phases.
                VolumePhase::Failed | VolumePhase::Deleting => false,
            };
            is_filled && volume.pool == pool && volume.on_demand.is_none()
        })
    }

    /// Refuses to adopt the volumes of another cluster's pool while a host would ignore their
    /// marks. Older hosts decide the commands too, so only the API checks this.
    pub fn can_adopt_pool(&self) -> Result<(), Refused> {
        if self.has(Feature::IncompleteMarks) {
            return Ok(());
        }
        Err(Refused::not_ready(
            "hosts before 0.4.0 would take the pool's unfinished or encrypted volumes for usable",
            "update all hosts first",
        ))
    }

    /// Refuses while blocks of one of the VM's volumes are missing.
    ///
    /// # Errors
    /// The copy of a volume is incomplete.
    pub fn has_complete_disks(&self, vm: &VmRecord) -> Result<(), Refused> {
        self.incomplete_volumes(vm)
            .try_for_each(|(volume, _)| volume.is_complete())
    }

    /// Refuses while the VM's files are not in the pool of its first disk.
    pub(crate) fn files_in_place(&self, vm: &VmRecord) -> Result<(), Refused> {
        let left = self.files_left_behind(vm);
        left.map_or(Ok(()), |it| Err(Refused::in_use(it.cause, it.next)))
    }

    /// Whether a move to the pool `to` merges layers of the volume, or its base image.
    pub fn move_flattens(&self, volume: &VolumeRecord, to: Option<PoolId>) -> bool {
        let to = Target::implied(self, volume, to);
        let loses_layers = !volume.files.is_one() && keeps_layers(self, volume, to).is_err();
        loses_layers || volume.linked_to().is_some()
    }

    /// The copies that are being made of a volume.
    pub(crate) fn copies(&self, volume: VolumeId) -> impl Iterator<Item = &VolumeRecord> {
        let copies = self.usage.copies.get(&volume).into_iter().flatten();
        copies.filter_map(|copy| self.volume(*copy))
    }

    /// Refuses to give up the missing blocks of a volume, unless its import was rolled back and its
    /// copy does not advance.
    pub(crate) fn can_end_copy(&self, volume: &VolumeRecord) -> Result<(), Refused> {
        let import = volume.on_demand.as_ref().and_then(|copy| {
            let (_, _, entry) = self.import_of(copy.vm)?;
            (copy.has_map && entry.passes.is_none() && entry.volumes.contains(&volume.id))
                .then_some((copy, entry))
        });
        let Some((_, entry)) = import.filter(|(copy, _)| copy.problem.is_some()) else {
            return volume.is_complete();
        };
        if entry.phase == ImportPhase::RolledBack {
            return self.permits(Operation::EndCopy, volume);
        }
        Err(Refused::wrong_phase(
            format!(
                "the import of volume `{}` has not been rolled back",
                volume.name
            ),
            "roll it back first; with `leave_sources_off`, that needs no source",
        ))
    }
}

/// Why a volume that was recovered with the mark has failed.
pub(crate) fn fault() -> Fault {
    Fault::new(
        FaultCode::VolumeIncomplete,
        "the pool records an unfinished import, restore or move of this volume",
        "delete the volume and copy it again, or use it as it is with `lqx volume accept`; \
               missing blocks read as zeroes",
    )
}

/// The name that stands in for [`fault`] before [`Feature::IncompleteMarks`].
pub(crate) fn name(id: VolumeId) -> String {
    format!("incomplete-{}", id.0.simple())
}

/// Refuses unless a move to `to` copies the volume layer by layer.
pub(crate) fn keeps_layers(
    state: &State,
    volume: &VolumeRecord,
    to: Target,
) -> Result<(), Refused> {
    if to.key != KeyChange::Keep {
        return Err(Refused::invalid(
            "a move that encrypts, decrypts or rekeys a volume cannot keep its snapshots",
            "delete the snapshots first",
        ));
    }
    let mut pools = [volume.pool, to.pool]
        .into_iter()
        .filter(|_| to.copies(volume));
    pools.try_for_each(|pool| state.pool_supports(pool, PoolFeature::MoveSnapshots))
}

/// Refuses while one of the VM's writable volumes is being created, resized, moved or copied.
pub(crate) fn check_volumes_idle(state: &State, vm: &VmRecord) -> Result<(), Refused> {
    let mut volumes = vm.own_volumes().filter_map(|id| state.volume(id));
    volumes.try_for_each(|it| state.permits(Operation::DeleteDisks, it))
}
