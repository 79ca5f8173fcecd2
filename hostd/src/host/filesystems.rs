//! Mounts the partitions of the installed system.

use std::path::Path;

pub use hostd_sys::filesystems::*;
use rustix::mount::MountFlags;

use super::Roots;

/// Checks and mounts the state or data partition, unless an earlier daemon process has mounted it.
pub fn mount_partition(roots: &Roots, device: &Path, on: &Path) -> Result<(), FilesystemError> {
    if is_mounted(roots, on) {
        return Ok(());
    }
    wait_for(device, NODE_WAIT)?;
    check_ext4(device)?;
    mount(device, on, "ext4", MountFlags::NOATIME)
}
