//! Volumes that exist in their pool before they have their contents.
//!
//! A pool that can be recovered without the cluster state marks such a volume when it creates it,
//! and removes the mark some time after [`State::has_contents`] has become true. A mark can thus be
//! stale, so a volume that is recovered with one keeps its data, and a user can accept it.

use api::ids::{PoolId, VolumeId};
use api::volumes::VolumePhase;

use super::VolumeRecord;
use crate::command::Fault;
use crate::refused::Refused;
use crate::state::{Feature, State};

pub(super) const CODE: &str = "volume_incomplete";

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
}

impl VolumeRecord {
    /// Why no VM may start with a volume that was recovered as incomplete beside older hosts.
    pub fn named_incomplete(&self) -> Option<Fault> {
        (self.name.as_str() == name(self.id)).then(|| Fault {
            code: CODE.to_owned(),
            cause: format!(
                "volume `{}` was recovered from an unfinished copy",
                self.name
            ),
            next: "copy it again, or rename it to use it as it is".to_owned(),
        })
    }
}

/// Why a volume that was recovered with the mark has failed.
pub(crate) fn fault() -> Fault {
    Fault {
        code: CODE.to_owned(),
        cause: "the pool records an unfinished import, restore or move of this volume".to_owned(),
        next: "delete the volume and copy it again, or use it as it is with `lqx volume accept`; \
               missing blocks read as zeroes"
            .to_owned(),
    }
}

/// The name that stands in for [`fault`] before [`Feature::IncompleteMarks`].
pub(crate) fn name(id: VolumeId) -> String {
    format!("incomplete-{}", id.0.simple())
}
