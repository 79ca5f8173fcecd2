//! The files of a VM's disk, opened for its process.

use std::collections::BTreeMap;
use std::fs::File;
use std::time::Duration;

use api::FaultCode;
use api::ids::{VmId, VolumeId};
use futures_util::future::join_all;
use hostd_state::Fault;
use hostd_state::transitions::volumes::refresh::CopyKey;

use super::Agreed;
use crate::storage::pools::HostVolumes;
use crate::vms::copies::map_lost;
use crate::vms::plan::PlannedDisk;
use crate::vms::{OpenedDisk, PlugOrder, VmPlan};

/// The kernel may hold a volume's lock for a moment after its last process: how often, and for how long, to try.
const LOCK_TRIES: u32 = 20;
const LOCK_PAUSE: Duration = Duration::from_millis(100);

/// Opens the file that is written to, those that it lies on, and what a linked clone reads of its image.
pub(super) async fn open(volumes: &HostVolumes, disk: &PlannedDisk) -> Result<OpenedDisk, Fault> {
    let attach = || volumes.attach_disk(disk.layers(), disk.read_only);
    Ok(unlocked(attach).await?.into())
}

/// Like [`open`]. The copy writes to an incomplete volume even if the guest may only read it.
async fn open_for_process(
    agreed: &impl Agreed,
    volumes: &HostVolumes,
    disk: &PlannedDisk,
) -> Result<OpenedDisk, Fault> {
    let disk = PlannedDisk {
        read_only: disk.read_only && has_map(agreed, disk.volume).is_none(),
        ..disk.clone()
    };
    open(volumes, &disk).await
}

/// Opens a VM's disks at the same time, so that their waits overlap. Returns when every attempt has
/// ended, so that no lock outlasts a failure.
pub(super) async fn open_together(
    agreed: &impl Agreed,
    volumes: &HostVolumes,
    disks: &[PlannedDisk],
) -> Result<Vec<OpenedDisk>, Fault> {
    let mut attempts = Vec::new();
    for disk in disks {
        attempts.push(open_for_process(agreed, volumes, disk));
    }
    join_all(attempts).await.into_iter().collect()
}

/// Whether an incomplete volume has its presence map yet. `None` for a complete volume.
pub(super) fn has_map(agreed: &impl Agreed, volume: VolumeId) -> Option<bool> {
    agreed.read(|state| Some(state.volume(volume)?.on_demand.as_ref()?.has_map))
}

fn copy_key(agreed: &impl Agreed, volume: VolumeId) -> Option<CopyKey> {
    agreed.read(|state| state.volume(volume)?.copy_key())
}

/// The order that gives a running VM a disk, with its presence map if it is incomplete.
pub(super) async fn plug_order(
    agreed: &impl Agreed,
    volumes: &HostVolumes,
    vm: VmId,
    disk: PlannedDisk,
) -> Result<PlugOrder, Fault> {
    let volume = disk.volume;
    let opened = open_for_process(agreed, volumes, &disk).await?;
    let Some(copy) = copy_key(agreed, volume) else {
        return Ok(PlugOrder::AddDisk(disk, opened));
    };
    let map = unlocked(|| volumes.presence_map(vm, copy)).await?;
    let map = map.ok_or_else(|| map_lost(volume, "it is missing"))?;
    Ok(PlugOrder::AddIncompleteDisk(disk, opened, map))
}

/// Opens the presence maps of a VM's incomplete volumes. The volumes must be locked already.
pub(super) async fn presence_maps(
    agreed: &impl Agreed,
    volumes: &HostVolumes,
    plan: &VmPlan,
) -> Result<BTreeMap<VolumeId, File>, Fault> {
    let mut maps = BTreeMap::new();
    for volume in plan.disks.iter().map(|disk| disk.volume) {
        let Some(copy) = copy_key(agreed, volume) else {
            continue;
        };
        match unlocked(|| volumes.presence_map(plan.vm, copy)).await? {
            Some(map) => drop(maps.insert(volume, map)),
            None if copy_key(agreed, volume).is_some() => {
                return Err(map_lost(volume, "it is missing"));
            }
            // The copy has just completed.
            None => {}
        }
    }
    Ok(maps)
}

/// Whether the daemon's own copy may be what still locks the VM's files. It flushes before it ends.
pub(super) fn awaits_copier(agreed: &impl Agreed, vm: VmId, fault: &Fault) -> bool {
    fault.code == FaultCode::VolumeInUse
        && agreed.read(|state| {
            let record = state.vm(vm);
            record.is_some_and(|it| state.has_complete_disks(it).is_err())
        })
}

/// Opens what an ended process may still hold for a moment.
pub(crate) async fn unlocked<T, F: Future<Output = Result<T, Fault>>>(
    open: impl Fn() -> F,
) -> Result<T, Fault> {
    let mut tries = 1;
    loop {
        match open().await {
            Err(fault) if fault.code == FaultCode::VolumeInUse && tries < LOCK_TRIES => {
                tries += 1;
                tokio::time::sleep(LOCK_PAUSE).await;
            }
            other => return other,
        }
    }
}
