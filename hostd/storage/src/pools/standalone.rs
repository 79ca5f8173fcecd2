//! Storage without a cluster, for tests.

use std::sync::Arc;

use api::ids::{HostId, PoolId, VmId, VolumeId};

use super::{HostVolumes, Places};
use crate::file::FileVolumes;
use crate::file::shared::Place;

struct AllLocal;

impl Places for AllLocal {
    fn of_volume(&self, _: VolumeId) -> Option<PoolId> {
        None
    }

    fn of_vm(&self, _: VmId) -> Option<PoolId> {
        None
    }

    fn is_here(&self, _: VmId) -> bool {
        true
    }
}

impl FileVolumes {
    /// A host without replicated state, which keeps every volume and VM in this folder.
    pub fn standalone(&self) -> HostVolumes {
        let data = self.volumes.parent().expect("volumes are in a subfolder");
        let place = Place {
            data: data.to_owned(),
            host: HostId::mint(),
        };
        HostVolumes::new(self.clone(), place, Arc::new(AllLocal))
    }
}
