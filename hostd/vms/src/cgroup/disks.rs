//! The part of a VM's memory limit that is for the table caches and buffers of its disks.
//!
//! Every disk in a file counts, because a snapshot can make it a qcow2 chain at any time. The
//! allowances are an extended attribute of the cgroup, so they outlive the daemon and end with the
//! VM. They never shrink.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use api::ids::VmId;
use api::vms::DISKS_MAX;
use rustix::fs::{FlockOperation, XattrFlags, flock, fstat, getxattr, setxattr};
use rustix::io::Errno;
use tracing::warn;
use vmm::config::DiskConfig;
use vmm::disk::{encrypted, qcow2};

use super::{Cgroups, IO_THREAD_BYTES, extra_io_threads};
use crate::OpenedDisk;
use crate::plan::PlannedDisk;

/// JSON: MiB by disk ID.
const ATTRIBUTE: &str = "user.lqx.disks";

/// The size of a disk that is or can become a qcow2 chain. A block device has no length here.
pub(crate) fn chain_bytes(disk: &PlannedDisk, opened: &OpenedDisk) -> u64 {
    let overlay = disk.linked.map(|it| it.size_bytes).or(disk.overlay_bytes);
    overlay.unwrap_or_else(|| opened.volume.metadata().map_or(0, |it| it.len()))
}

/// Excludes other changes of the cgroup's memory limit until the result is dropped.
pub(super) fn lock(cgroup: &Path) -> io::Result<File> {
    let directory = File::open(cgroup)?;
    flock(&directory, FlockOperation::LockExclusive)?;
    Ok(directory)
}

fn allowances(cgroup: &Path) -> io::Result<Option<BTreeMap<String, u64>>> {
    let mut json = vec![0; 64 << 10];
    match getxattr(cgroup, ATTRIBUTE, &mut json[..]) {
        Ok(len) => Ok(Some(serde_json::from_slice(&json[..len])?)),
        Err(Errno::NODATA | Errno::OPNOTSUPP) => Ok(None),
        Err(errno) => Err(errno.into()),
    }
}

/// The sum of the cgroup's allowances.
pub(super) fn allowed_bytes(cgroup: &Path) -> io::Result<u64> {
    Ok(allowances(cgroup)?
        .unwrap_or_default()
        .values()
        .sum::<u64>()
        << 20)
}

/// Raises allowances, each given by its name and bytes.
fn allow(cgroup: &Path, wanted: Vec<(String, u64)>) -> io::Result<()> {
    let _lock = lock(cgroup)?;
    let (mut allowances, mut more_mib) = (allowances(cgroup)?.unwrap_or_default(), 0);
    for (name, bytes) in wanted {
        let allowed = allowances.entry(name).or_default();
        let missing = (bytes >> 20).saturating_sub(*allowed);
        *allowed += missing;
        more_mib += missing;
    }
    let file = cgroup.join("memory.max");
    // Anything but a number means that there is no limit.
    if let Ok(limit) = fs::read_to_string(&file)?.trim().parse::<u64>() {
        fs::write(&file, limit.saturating_add(more_mib << 20).to_string())?;
    }
    let json = serde_json::to_vec(&allowances)?;
    Ok(setxattr(cgroup, ATTRIBUTE, &json, XattrFlags::empty())?)
}

impl Cgroups {
    /// Raises a VM's memory limit for disks, each given by its ID and size. Idempotent. A failure
    /// is logged, because the VM needs the memory only once it has used much of a large disk.
    pub(crate) fn allow_disks(&self, vm: VmId, disks: &[(String, u64)]) {
        let wanted = disks
            .iter()
            .map(|(id, size)| (id.clone(), qcow2::memory_bytes(*size)));
        self.allow_or_warn(vm, wanted.collect());
    }

    /// Like [`Self::allow_disks`], for an encrypted disk's bounce buffers. A move needs two.
    pub(crate) fn allow_encryption(&self, vm: VmId, disk: &str) {
        let bytes = 2 * encrypted::BUFFER_BYTES as u64;
        self.allow_or_warn(vm, vec![(format!("{disk}.xts"), bytes)]);
    }

    /// Like [`Self::allow_disks`], for the disks' I/O threads.
    pub(crate) fn allow_io_threads(&self, vm: VmId, disks: usize, threads_per_disk: u8) {
        let bytes = extra_io_threads(disks, threads_per_disk) * IO_THREAD_BYTES;
        self.allow_or_warn(vm, vec![("io-threads".to_owned(), bytes)]);
    }

    fn allow_or_warn(&self, vm: VmId, wanted: Vec<(String, u64)>) {
        if let Err(error) = allow(&self.path(vm), wanted) {
            warn!(%vm, %error, "could not raise a VM's memory limit for its disks");
        }
    }

    /// For a live upgrade of a VM that a release up to 0.2.0 has started without allowances. The
    /// old process describes the disks, so this happens only once. Their numbers index `fds`.
    pub(crate) fn allow_inherited_disks(&self, vm: VmId, disks: &[DiskConfig], fds: &[OwnedFd]) {
        if !matches!(allowances(&self.path(vm)), Ok(None)) {
            return;
        }
        let len = |fd: i32| Some(fstat(fds.get(usize::try_from(fd).ok()?)?).ok()?.st_size as u64);
        let sized = disks.iter().take(DISKS_MAX).map(|disk| {
            let base = disk.backing.last().map_or(disk.fd, |base| base.fd);
            (disk.id.clone(), disk.size_bytes.max(len(base)).unwrap_or(0))
        });
        self.allow_disks(vm, &sized.collect::<Vec<_>>());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_follows_disks_and_keeps_them_when_memory_changes() {
        let root = tempfile::tempdir().unwrap();
        let (cgroups, vm) = (Cgroups::below(root.path()), VmId::mint());
        let cgroup = cgroups.path(vm);
        fs::create_dir_all(&cgroup).unwrap();
        if setxattr(&cgroup, "user.probe", b"", XattrFlags::empty()).is_err() {
            return eprintln!("SKIP: temporary files have no extended attributes");
        }
        let limit_mib = || {
            let text = fs::read_to_string(cgroup.join("memory.max")).unwrap();
            text.parse::<u64>().unwrap() >> 20
        };
        cgroups.set_memory(vm, 1000).unwrap();
        assert_eq!(limit_mib(), 1116);
        let volume = tempfile::tempfile().unwrap();
        volume.set_len(1 << 30).unwrap();
        let fds = [OwnedFd::from(volume)];
        for id in ["a", "ignored"] {
            cgroups.allow_inherited_disks(vm, &[DiskConfig::raw(id, 0)], &fds);
            assert_eq!(limit_mib(), 1116 + 12);
        }
        let disk = |id: &str, gib: u64| (id.to_owned(), gib << 30);
        for _ in 0..2 {
            cgroups.allow_disks(vm, &[disk("a", 64), disk("b", 0)]);
            assert_eq!(limit_mib(), 1116 + 45);
        }
        cgroups.allow_disks(vm, &[disk("a", 1024)]);
        assert_eq!(limit_mib(), 1116 + 300);
        cgroups.set_memory(vm, 2000).unwrap();
        assert_eq!(limit_mib(), 2136 + 300);
        cgroups.allow_encryption(vm, "b");
        assert_eq!(limit_mib(), 2136 + 308);
        cgroups.allow_io_threads(vm, 60, 8);
        cgroups.set_memory(vm, 1000).unwrap();
        assert_eq!(limit_mib(), 1116 + 308 + 528 * 8);
    }
}
