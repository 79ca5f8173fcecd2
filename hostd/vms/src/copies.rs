//! A VM process's part in the on-demand copies of its volumes.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd, RawFd};

use api::FaultCode;
use api::ids::VolumeId;
use hostd_state::Fault;
use vmm::config::{OnDemandConfig, VmmConfig};
use vmm::control::Operation;
use vmm::disk::on_demand::CopyId;

use crate::plan::disk_id;
use crate::{OpenedDisk, PlannedDisk, fault};

/// A volume has one copy at a time. The maps of successive copies differ in their file names.
pub fn copy_id(volume: VolumeId) -> CopyId {
    volume.0.into_bytes()
}

/// Without its map, a volume's copied and written blocks cannot be told from the missing ones.
pub fn map_lost(volume: VolumeId, why: &str) -> Fault {
    fault(
        FaultCode::CopyMapLost,
        format!("the record of the copied blocks of volume {volume} is unusable: {why}"),
        "delete the VM with its volumes, then copy it again; what the guest has written is lost",
    )
}

/// Gives each incomplete disk the descriptor of its presence map.
pub(crate) fn configure(config: &mut VmmConfig, maps: &BTreeMap<VolumeId, RawFd>) {
    for (volume, map_fd) in maps {
        let id = disk_id(*volume);
        for disk in config.disks.iter_mut().filter(|disk| disk.id == id) {
            disk.on_demand = Some(OnDemandConfig {
                map_fd: *map_fd,
                copy_id: copy_id(*volume),
            });
        }
    }
}

/// The request that hot-plugs a disk, and its descriptors. An incomplete disk has a presence map.
pub(crate) fn add_disk<'a>(
    disk: &PlannedDisk,
    opened: &'a OpenedDisk,
    map: Option<&'a File>,
) -> (Operation, Vec<BorrowedFd<'a>>) {
    let mut config = disk.config(0, &vec![0; opened.below.len()]);
    config.key = opened.key.clone();
    config.on_demand = map.map(|_| OnDemandConfig {
        map_fd: 0,
        copy_id: copy_id(disk.volume),
    });
    let files = [&opened.volume].into_iter().chain(&opened.below);
    let fds = files.chain(map).map(AsFd::as_fd).collect();
    (Operation::AddDisk(config), fds)
}
