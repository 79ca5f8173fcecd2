//! Passes encryption keys to a VM process. They are never part of a plan or a process record.

use std::iter;

use vmm::config::VmmConfig;

use crate::plan::disk_id;
use crate::{OpenedBoot, OpenedVm, VmPlan};

/// Adds the keys of the opened files to a new process's configuration.
pub(crate) fn configure(config: &mut VmmConfig, plan: &VmPlan, opened: &OpenedVm) {
    for (planned, files) in iter::zip(&plan.disks, &opened.disks) {
        let id = disk_id(planned.volume);
        for disk in config.disks.iter_mut().filter(|disk| disk.id == id) {
            disk.key = files.key.clone();
        }
    }
    config.saved_key = opened.saved_key.clone();
    if let OpenedBoot::Firmware(files) = &opened.boot {
        config.variables_key = files.key.clone();
    }
}
