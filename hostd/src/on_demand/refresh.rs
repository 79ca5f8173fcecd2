//! Works out which blocks a refresh has to copy.

use std::ops::Range;

use api::ids::{VmId, VolumeId};
use hostd_state::Fault;
use hostd_state::records::volumes::on_demand::BackupDisk;
use hostd_state::records::volumes::on_demand::{OnDemand, Origin};
use hostd_state::transitions::volumes::refresh::CopyKey;
use hostd_sys::report::chain;
use hostd_sys::tasks::spawn_blocking;
use vmm::disk::on_demand::{MapError, PresenceMap};

use super::source::{Difference, Sources};
use super::stopped::copy_failed;
use crate::reconcile::disks::unlocked;
use crate::storage::pools::HostVolumes;
use crate::vms::copies::copy_id;

pub(super) fn everything() -> Vec<Range<u64>> {
    std::iter::once(0..u64::MAX).collect()
}

/// Where a volume may differ from the source of a copy that has not written yet.
pub(super) async fn difference(
    volumes: &HostVolumes,
    sources: &dyn Sources,
    volume: VolumeId,
    copy: &OnDemand,
) -> Result<Difference, Fault> {
    let base = copy.refresh.and_then(|it| it.base);
    let (Some(base), &Origin::Backup { backup, disk }) = (base, &copy.origin) else {
        return Ok(Difference::Ranges(everything()));
    };
    let mut ranges = Vec::from_iter(std::iter::once(base.size.bytes().unwrap_or(0)..u64::MAX));
    let refresh = base.unfinished;
    if refresh.is_some() {
        match absent(volumes, copy.vm, CopyKey { volume, refresh }).await? {
            Difference::Ranges(absent) => ranges.extend(absent),
            unknown @ Difference::Unknown(_) => return Ok(unknown),
        }
    }
    let new = BackupDisk { backup, disk };
    match sources.compare(base.disk, new).await? {
        Difference::Ranges(changed) => ranges.extend(changed),
        unknown @ Difference::Unknown(_) => return Ok(unknown),
    }
    Ok(Difference::Ranges(ranges))
}

/// The absent blocks of an interrupted copy, which may hold anything. The map's lock ensures that
/// its copier has ended.
async fn absent(volumes: &HostVolumes, vm: VmId, key: CopyKey) -> Result<Difference, Fault> {
    let Some(file) = unlocked(|| volumes.presence_map(vm, key)).await? else {
        let cause = "the presence map of the previous copy is missing";
        return Ok(Difference::Unknown(cause.to_owned()));
    };
    let read = spawn_blocking(move || match PresenceMap::open(file, copy_id(key.volume)) {
        Ok(map) => Ok(Difference::Ranges(map.absent())),
        Err(error @ MapError::Io(_)) => Err(copy_failed(chain(&error))),
        Err(error) => Ok(Difference::Unknown(chain(&error))),
    });
    read.await.map_err(|error| copy_failed(chain(&error)))?
}
