//! Identifies the layer of a snapshot whose recorded overlays a revert has replaced.
//!
//! The layers alone cannot: deleting the snapshot and taking another leaves the same tree. The
//! newer side supplies the proof, which is either the record or the VM's stored definition.

use api::ids::VolumeId;
use api::units::Millis;
use serde::{Deserialize, Serialize};

use crate::backups::Definition;
use crate::files::Files;
use crate::state::{Feature, State};
use crate::vms::VmRecord;
use crate::vms::snapshots::{FrozenDisk, SnapshotRecord};
use crate::volumes::VolumeRecord;

const FORMER_OVERLAYS_PER_DISK: usize = 16;

/// The snapshots of one disk, according to a stored definition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct StoredSnapshots {
    volume: VolumeId,
    #[cfg_attr(test, schema(value_type = Object))]
    files: Files,
    /// The number, date and layer of each snapshot.
    #[cfg_attr(test, schema(value_type = Vec<Vec<u64>>))]
    taken: Vec<(u32, Millis, u32)>,
}

impl State {
    /// What a definition says about the disks whose layers differ from their records.
    pub fn stored_snapshots(&self, stored: &Definition) -> Vec<StoredSnapshots> {
        let disks = stored.contents.disks.iter().filter_map(|disk| {
            let (volume, files) = (disk.volume, stored.layers_of(disk.volume));
            self.volume(volume).filter(|it| it.files != files)?;
            let taken = stored.snapshots.taken.iter().filter_map(|it| {
                let disk = it.disks.iter().find(|it| it.volume == volume)?;
                (!it.deleting).then_some((it.number, it.taken_at, disk.file))
            });
            let taken = taken.collect();
            Some(StoredSnapshots {
                volume,
                files,
                taken,
            })
        });
        disks.collect()
    }
}

/// Runs before a revert.
pub(crate) fn remember_overlays(state: &State, vm: &mut VmRecord) {
    for snapshot in (vm.snapshots.taken.iter_mut()).filter(|_| state.has(Feature::Survey)) {
        let former = &mut snapshot.former_overlays;
        for &FrozenDisk { volume, file } in &snapshot.disks {
            for file in (state.volume(volume).iter()).flat_map(|it| it.files.over(file)) {
                former.retain(|it| (it.volume, it.file) != (volume, file));
                former.insert(0, FrozenDisk { volume, file });
            }
        }
        former.truncate(FORMER_OVERLAYS_PER_DISK * snapshot.disks.len());
    }
}

/// The snapshot's layer in `volume`, which has the layers that were found.
pub(super) fn layer(state: &State, of: &SnapshotRecord, volume: &VolumeRecord) -> Option<u32> {
    let former = (of.former_overlays.iter()).filter(|it| it.volume == volume.id);
    let stored = state.survey.listings.iter().flat_map(|it| &it.1.snapshots);
    let stored = stored.filter(|it| it.volume == volume.id).filter_map(|it| {
        let same = (it.taken.iter()).find(|it| (it.0, it.1) == (of.number, of.taken_at))?;
        it.files.frozen_in(same.2, &volume.files)
    });
    let former = former.filter_map(|it| volume.files.on(it.file));
    former.chain(stored).next()
}
