//! Limits all Ceph daemons of a host together to the memory that is reserved for them.
//!
//! At the limit, the kernel reclaims the daemons' page cache and then kills the largest daemon.
//! Without the limit, the whole host would run out of memory and lose its largest guest.

use std::path::Path;
use std::{fs, io};

use api::ids::HostId;
use api::units::Mib;
use hostd_state::records::pools::replicated::Desired;

use super::CephEngine;

impl CephEngine {
    /// Called in every round before any daemon starts, so that the limit follows the number of
    /// disks and also covers daemons that an earlier process started.
    pub(super) fn limit_memory(&self, desired: &Desired, host: HostId) -> io::Result<()> {
        let Some(cgroup) = self.platform.cgroup() else {
            return Ok(());
        };
        let disks = desired.layout.disks.iter().filter(|it| it.runs_on(host));
        // A failed disk that is being removed has no reservation, but may still hold a monitor.
        set_limit(&cgroup, desired.settings.host_memory(disks.count().max(1)))
    }
}

fn set_limit(cgroup: &Path, memory: Mib) -> io::Result<()> {
    let (file, bytes) = (cgroup.join("memory.max"), (memory.0 << 20).to_string());
    if hostd_sys::text(&file) == bytes {
        return Ok(());
    }
    fs::create_dir_all(cgroup)?;
    // The file exists only once the parent has enabled the controller.
    fs::write(cgroup.with_file_name("cgroup.subtree_control"), "+memory")?;
    fs::write(file, bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_memory_limit_is_created_raised_and_lowered() {
        let root = tempfile::tempdir().unwrap();
        let read = |file: &str| hostd_sys::text(root.path().join(file));
        for (mib, bytes) in [(2, "2097152"), (10, "10485760"), (1, "1048576")] {
            set_limit(&root.path().join("storage"), Mib(mib)).unwrap();
            assert_eq!(read("storage/memory.max"), bytes);
        }
        assert_eq!(read("cgroup.subtree_control"), "+memory");
    }
}
