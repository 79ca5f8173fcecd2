//! The physical sector size that a guest sees on each disk.
//!
//! Databases record the size when they create their files, so it is stored with the disk and does
//! not follow the storage. A disk from below level 5 has none stored, because only its host knows
//! what the guest has seen: it keeps showing the size of its storage, up to 4096 bytes.

use api::ids::{VmId, VolumeId};
use api::vms::{Disk, DiskSpec};

use crate::records::{Feature, Refused, State};

/// Makes guests align their writes to the blocks of files and qcow2 images.
const DEFAULT_BYTES: u16 = 4096;
const VMWARE_BYTES: u16 = 512;

/// The requested size, else the one that the VM's disk on this volume has, else the default.
pub(super) fn resolve(
    state: &State,
    vm: VmId,
    volume: VolumeId,
    spec: &DiskSpec,
) -> Result<Option<u16>, Refused> {
    let mut disks = state.vm(vm).into_iter().flat_map(|vm| &vm.disks);
    let unrequested = match disks.find(|disk| disk.volume == volume) {
        Some(disk) => disk.physical_sector_size,
        None => (state.has(Feature::StableDisks)).then_some(DEFAULT_BYTES),
    };
    Ok(checked(spec.physical_sector_size)?.or(unrequested))
}

/// The size for the disks of an imported VM.
pub(crate) fn imported(state: &State, from_vmware: bool) -> Option<u16> {
    (state.has(Feature::StableDisks)).then_some(match from_vmware {
        true => VMWARE_BYTES,
        false => DEFAULT_BYTES,
    })
}

/// Gives restored disks exactly the sizes in their backup, which may have none.
pub(crate) fn restored(disks: &mut [Disk], backup: &[DiskSpec]) {
    for (disk, spec) in disks.iter_mut().zip(backup) {
        disk.physical_sector_size = spec.physical_sector_size;
    }
}

pub(super) fn checked(size: Option<u16>) -> Result<Option<u16>, Refused> {
    match size {
        None | Some(512 | 4096) => Ok(size),
        Some(bytes) => Err(Refused::invalid(
            format!("a disk cannot have a physical sector size of {bytes} bytes"),
            "choose 512 or 4096",
        )),
    }
}
