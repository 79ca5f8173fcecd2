//! Translates between the IDs of volumes and those under which their pools store them.
//!
//! The two differ after a move within one pool, which changes the volume's key.

use std::collections::BTreeSet;

use api::FaultCode;
use api::ids::VolumeId;
use hostd_state::Fault;
use hostd_state::records::encryption::alternate_id;
use hostd_sys::fault;

use super::{HostVolumes, Places};
use crate::{Overlay, Stored};

/// A move was committed during a call, which can be repeated.
pub(super) fn moved() -> Fault {
    fault(
        FaultCode::PoolAway,
        "a volume was moved during the operation",
        "try again",
    )
}

impl dyn Places {
    /// See [`hostd_state::State::volume_of_stored`].
    pub(crate) fn volume_of(&self, stored: VolumeId) -> VolumeId {
        self.query(|state| Some(state.volume_of_stored(stored)))
            .unwrap_or(stored)
    }
}

impl HostVolumes {
    /// See [`hostd_state::State::stored_id`].
    pub(crate) fn stored(&self, volume: VolumeId) -> VolumeId {
        self.places
            .query(|state| Some(state.stored_id(volume)))
            .unwrap_or(volume)
    }

    pub(super) fn stored_overlay(&self, overlay: Overlay) -> Overlay {
        let volume = self.stored(overlay.volume);
        Overlay { volume, ..overlay }
    }

    /// The IDs that a copy of a volume can have. The alternate ID may belong to another volume.
    pub(super) fn stored_names(&self, volume: VolumeId) -> Vec<VolumeId> {
        let mut names = vec![volume, alternate_id(volume)];
        names.retain(|it| *it == volume || self.places.volume_of(*it) == volume);
        names
    }

    pub(super) fn alternates(&self) -> BTreeSet<VolumeId> {
        self.places
            .query(|state| Some(state.encryption().alternates.clone()))
            .unwrap_or_default()
    }

    /// Translates a listing that began when [`Self::alternates`] was `before`. Fails if that has
    /// changed, because the listing could then lack a volume, which would count as lost.
    pub(super) fn current_volumes(
        &self,
        mut found: Vec<Stored<VolumeId>>,
        before: &BTreeSet<VolumeId>,
    ) -> Result<Vec<Stored<VolumeId>>, Fault> {
        found.retain_mut(|it| translate(&mut it.id, before));
        match self.alternates() == *before {
            true => Ok(found),
            false => Err(moved()),
        }
    }

    pub(super) fn current_overlays(&self, mut found: Vec<Overlay>) -> Vec<Overlay> {
        let alternates = self.alternates();
        found.retain_mut(|it| translate(&mut it.volume, &alternates));
        found
    }
}

/// Gives a current copy its volume's ID. Returns false for a copy that has that ID but is not
/// current. Any other copy keeps an ID that no volume has, and callers leave it alone.
fn translate(id: &mut VolumeId, alternates: &BTreeSet<VolumeId>) -> bool {
    if alternates.contains(&alternate_id(*id)) {
        *id = alternate_id(*id);
        return true;
    }
    !alternates.contains(id)
}
