//! Marks the volumes of a replicated pool that lack their contents, for the pool's recovery.
//!
//! The mark is an empty image `<image>.incomplete`, which exists before the volume has its name.
//! Unlike image metadata, it shows in a listing, and clones do not inherit it. Older versions take
//! it for a temporary image, and delete it with the volume.

use api::ids::VolumeId;

use super::Ceph;
use crate::driver::Object;
use crate::locked;

const SUFFIX: &str = ".incomplete";

/// The name of the marker image for a volume's image.
pub(crate) fn marker(image: &str) -> String {
    format!("{image}{SUFFIX}")
}

impl Ceph {
    /// The marker image that a new volume needs. An external pool is never recovered.
    pub(super) fn wanted_marker(&self, volume: VolumeId) -> Option<String> {
        (self.is_replicated && !self.owner.has_contents(volume))
            .then(|| marker(&self.image(Object::Volume(volume))))
    }

    /// Only the volume's host decides, because another host's copy of the state may be older.
    pub(super) fn may_unmark(&self, volume: VolumeId) -> bool {
        self.owner.owns(Object::Volume(volume)) && self.owner.has_contents(volume)
    }

    pub(super) fn note_markers(&self, images: &[String]) {
        let volumes = images.iter().filter_map(|name| {
            let id = name.strip_prefix(&self.prefix)?.strip_suffix(SUFFIX)?;
            id.parse::<VolumeId>().ok()
        });
        *locked(&self.marked) = volumes.collect();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use api::ids::{HostId, PoolId};
    use hostd_state::records::pools::LunBinding;

    use super::*;
    use crate::driver::{Ownership, PoolDriver};

    struct Facts {
        filling: VolumeId,
        foreign: VolumeId,
    }

    impl Ownership for Facts {
        fn owns(&self, object: Object) -> bool {
            object != Object::Volume(self.foreign)
        }
        fn luns(&self) -> Vec<(LunBinding, bool)> {
            Vec::new()
        }
        fn has_contents(&self, volume: VolumeId) -> bool {
            volume != self.filling
        }
    }

    #[test]
    fn a_marker_stays_until_the_volumes_host_knows_that_it_is_complete() {
        let volumes = [(); 3].map(|()| VolumeId::mint());
        let [filling, foreign, filled] = volumes;
        let owner = Arc::new(Facts { filling, foreign });
        let ceph = Ceph::new(PoolId::mint(), HostId::mint(), None, owner);
        let images = volumes.map(|it| ceph.image(Object::Volume(it)));
        let markers = images.clone().map(|it| format!("{it}.incomplete"));
        assert_eq!(ceph.wanted_marker(filling).as_ref(), Some(&markers[0]));
        assert_eq!(ceph.wanted_marker(filled), None);

        ceph.note_markers(&markers);
        assert_eq!(ceph.newly_complete(), [filled]);
        ceph.note_markers(&images);
        assert!(ceph.newly_complete().is_empty());
    }
}
