//! The allowances in a VM's memory limit, most of which are for its disks.
//!
//! A disk gets all that any operation on it can need before it is attached or grown. The allowances
//! are an extended attribute of the cgroup, so they outlive the daemon and end with the VM. Their
//! sum never shrinks, because the process may keep memory that it has freed.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Seek, SeekFrom};
use std::path::Path;

use api::ids::{VmId, VolumeId};
use rustix::fs::{FlockOperation, XattrFlags, flock, getxattr, setxattr};
use rustix::io::Errno;
use vmm::disk::{budget, encrypted};

use super::{CgroupError, Cgroups, IO_THREAD_BYTES, OVERHEAD_SHARE, extra_io_threads, failed};
use crate::plan::{PlannedDisk, disk_id};
use crate::{OpenedDisk, VmPlan};

/// JSON: MiB by name. The names of a disk's allowances begin with its ID.
const ATTRIBUTE: &str = "user.lqx.disks";
/// What detached disks have left for later ones.
const SPARE: &str = "spare";

/// Memory that a VM's process may need besides the guest's RAM.
#[derive(Debug, Clone)]
pub(crate) struct Allowance {
    name: String,
    bytes: u64,
}

impl Allowance {
    pub(crate) fn disk(volume: VolumeId, size: u64) -> Self {
        let (name, bytes) = (disk_id(volume), budget::memory_bytes(size));
        Self { name, bytes }
    }

    /// An encrypted disk's bounce buffers. A move needs two.
    pub(crate) fn encryption(volume: VolumeId) -> Self {
        let name = format!("{}.xts", disk_id(volume));
        Self {
            name,
            bytes: 2 * encrypted::BUFFER_BYTES as u64,
        }
    }

    /// The page tables of hot-added memory, which remain when that memory is removed.
    pub(crate) fn hot_plug(memory_max_mib: u64) -> Self {
        Self {
            name: "hot-plug".to_owned(),
            bytes: (memory_max_mib / OVERHEAD_SHARE) << 20,
        }
    }

    pub(crate) fn of_disk(disk: &PlannedDisk, opened: &OpenedDisk) -> io::Result<Vec<Self>> {
        let size = match disk.linked.map(|it| it.size_bytes).or(disk.overlay_bytes) {
            Some(size) => size,
            // The metadata of a block device has no length.
            None => (&opened.volume).seek(SeekFrom::End(0))?,
        };
        let mut all = vec![Self::disk(disk.volume, size)];
        all.extend(opened.key.as_ref().map(|_| Self::encryption(disk.volume)));
        Ok(all)
    }

    pub(crate) fn of_vm(plan: &VmPlan, disks: &[OpenedDisk]) -> io::Result<Vec<Self>> {
        let threads = extra_io_threads(plan.disks.len(), plan.platform.io_threads);
        let (name, bytes) = ("io-threads".to_owned(), threads * IO_THREAD_BYTES);
        let mut all = vec![
            Self { name, bytes },
            Self::hot_plug(plan.room.memory_max_mib),
        ];
        for (disk, opened) in plan.disks.iter().zip(disks) {
            all.extend(Self::of_disk(disk, opened)?);
        }
        Ok(all)
    }
}

/// Excludes other changes of the cgroup's memory limit until the result is dropped.
pub(super) fn lock(cgroup: &Path) -> io::Result<File> {
    let directory = File::open(cgroup)?;
    flock(&directory, FlockOperation::LockExclusive)?;
    Ok(directory)
}

fn allowances(cgroup: &Path) -> io::Result<BTreeMap<String, u64>> {
    let mut json = vec![0; 64 << 10];
    match getxattr(cgroup, ATTRIBUTE, &mut json[..]) {
        Ok(len) => Ok(serde_json::from_slice(&json[..len])?),
        Err(Errno::NODATA | Errno::OPNOTSUPP) => Ok(BTreeMap::new()),
        Err(errno) => Err(errno.into()),
    }
}

/// The sum of the cgroup's allowances.
pub(super) fn allowed_bytes(cgroup: &Path) -> io::Result<u64> {
    Ok(allowances(cgroup)?.values().sum::<u64>() << 20)
}

/// Changes the allowances, and raises the limit by what the spare one does not cover.
fn update(cgroup: &Path, change: impl FnOnce(&mut BTreeMap<String, u64>)) -> io::Result<()> {
    let _lock = lock(cgroup)?;
    let mut allowances = allowances(cgroup)?;
    let before: u64 = allowances.values().sum();
    allowances.remove(SPARE);
    change(&mut allowances);
    let needed: u64 = allowances.values().sum();
    allowances.insert(SPARE.to_owned(), before.saturating_sub(needed));
    let (file, more) = (
        cgroup.join("memory.max"),
        needed.saturating_sub(before) << 20,
    );
    // Anything but a number means that there is no limit.
    if let Ok(limit) = fs::read_to_string(&file)?.trim().parse::<u64>() {
        fs::write(&file, limit.saturating_add(more).to_string())?;
    }
    let json = serde_json::to_vec(&allowances)?;
    Ok(setxattr(cgroup, ATTRIBUTE, &json, XattrFlags::empty())?)
}

impl Cgroups {
    /// Raises a VM's memory limit. Idempotent. After an error, the memory must not be allocated.
    pub(crate) fn allow(&self, vm: VmId, wanted: Vec<Allowance>) -> Result<(), CgroupError> {
        let path = self.path(vm);
        let raised = update(&path, |allowances| {
            for Allowance { name, bytes } in wanted {
                let allowed = allowances.entry(name).or_default();
                *allowed = (bytes >> 20).max(*allowed);
            }
        });
        raised.map_err(failed("raise the memory limit of", &path))
    }

    /// Lets later disks use the allowances of a detached one.
    pub(crate) fn release_disk(&self, vm: VmId, id: &str) -> Result<(), CgroupError> {
        let path = self.path(vm);
        update(&path, |all| all.retain(|name, _| !name.starts_with(id)))
            .map_err(failed("update the allowances of", &path))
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
        let [a, b] = [(); 2].map(|()| VolumeId::mint());
        let allow = |allowance| {
            cgroups.allow(vm, vec![allowance]).unwrap();
            limit_mib() - 1116
        };
        assert_eq!(allow(Allowance::disk(a, 32 << 30)), 88);
        assert_eq!(allow(Allowance::disk(a, 1 << 40)), 962);
        assert_eq!(allow(Allowance::disk(a, 32 << 30)), 962);
        assert_eq!(allow(Allowance::encryption(a)), 962 + 8);
        cgroups.release_disk(vm, &disk_id(a)).unwrap();
        assert_eq!(allow(Allowance::disk(b, 32 << 30)), 962 + 8);
        assert_eq!(allow(Allowance::disk(b, 64 << 40)), 2600);
        assert_eq!(allow(Allowance::hot_plug(5000)), 2600 + 100);
        cgroups.set_memory(vm, 2000).unwrap();
        assert_eq!(limit_mib(), 2136 + 2600 + 100);
        assert!(cgroups.allow(VmId::mint(), Vec::new()).is_err());
    }
}
