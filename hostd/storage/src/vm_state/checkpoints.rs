//! Keeps the change logs of stopped VMs, in `DATA/checkpoints/<vm>.json`.
//!
//! A stale log would corrupt every later backup, so a log is used only if all of this holds:
//!
//! - No process has run since: the VM's generation is that of the log, and a start removes the file.
//! - The volume's record is unchanged. Attaching, reverting, resizing and moving all change it.
//! - The volume's top file, unless it is a block device, has the same inode, size and mtime.
//! - A volume on external block storage has not been at rest: the VM is only rebooting. An array or
//!   Ceph cluster can return to an earlier snapshot, and nothing on the device would show that.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use api::ids::{VmId, VolumeId};
use api::pools::PoolKind;
use hostd_state::{State, VmRecord};
use hostd_sys::durable::{self, Readers};
use rustix::fs::{Mode, OFlags};
use serde::{Deserialize, Serialize};
use vmm::disk::checkpoints::{ClosedLog, FileStamp};

use crate::error::{StorageError, at};
use crate::file::remove_durably;
use crate::space::Space;

/// The replicated state that a VM's logs are valid for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    /// The generation of the VM's latest process.
    pub generation: u64,
    reverts: u32,
    revisions: BTreeMap<VolumeId, u64>,
    /// The volumes whose logs must not be stored.
    #[serde(skip)]
    external: BTreeSet<VolumeId>,
}

impl Stamp {
    /// The stamp of a VM and its volumes now.
    pub fn of(state: &State, vm: &VmRecord) -> Self {
        let volumes = vm.disks.iter().filter_map(|disk| state.volume(disk.volume));
        let external = volumes.clone().filter(|volume| {
            let kind = volume.pool.and_then(|it| Some(&state.pool(it)?.kind));
            matches!(
                kind,
                Some(PoolKind::CephRbd(_) | PoolKind::Iscsi(_) | PoolKind::SharedLun(_))
            )
        });
        Self {
            external: external.map(|it| it.id).collect(),
            generation: vm.generation,
            reverts: vm.snapshots.reverts,
            revisions: volumes.map(|it| (it.id, it.revision)).collect(),
        }
    }

    /// The stamp of a VM whose next process follows at once.
    pub fn across_reboot(mut self) -> Self {
        self.external.clear();
        self
    }

    /// The VM's volumes.
    pub fn volumes(&self) -> impl Iterator<Item = VolumeId> {
        self.revisions.keys().copied()
    }
}

/// The logs of a VM's volumes.
pub type Logs = BTreeMap<VolumeId, ClosedLog>;

#[derive(Serialize, Deserialize)]
struct Stored {
    stamp: Stamp,
    logs: Logs,
}

/// The logs on this host. Clones share one lock.
#[derive(Debug, Clone)]
pub struct CheckpointStore {
    data: PathBuf,
    folder: Arc<Mutex<PathBuf>>,
}

/// Exclusive access to the store. Its methods block.
#[derive(Debug)]
pub struct LockedStore<'a>(MutexGuard<'a, PathBuf>);

impl CheckpointStore {
    /// The store in a host's data directory. Nothing is created until a log is saved.
    pub fn within(data: &Path) -> Self {
        Self {
            data: data.to_owned(),
            folder: Arc::new(Mutex::new(data.join("checkpoints"))),
        }
    }

    /// Waits for exclusive access.
    pub fn lock(&self) -> LockedStore<'_> {
        LockedStore(self.folder.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Creates a nameless scratch file. Also returns the bytes of the data partition that neither
    /// volumes nor the host have reserved.
    pub fn scratch(&self) -> Result<(File, u64), StorageError> {
        let volumes = self.data.join("volumes");
        let space = Space::of(&volumes).map_err(at("inspect", &volumes))?;
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        let file = rustix::fs::open(&self.data, flags, Mode::RUSR | Mode::WUSR);
        let file = file.map_err(at("create a scratch file in", &self.data))?;
        Ok((file.into(), space.left()))
    }
}

impl LockedStore<'_> {
    fn path(&self, vm: VmId) -> PathBuf {
        self.0.join(format!("{vm}.json"))
    }

    /// The logs that are valid for `stamp` and the volumes' top files. Doubtful logs are left out.
    pub fn load<'a>(
        &self,
        vm: VmId,
        stamp: &Stamp,
        tops: impl IntoIterator<Item = (VolumeId, &'a File)>,
    ) -> Logs {
        let bytes = fs::read(self.path(vm)).unwrap_or_default();
        let Ok(Stored {
            stamp: old,
            mut logs,
        }) = serde_json::from_slice(&bytes)
        else {
            return Logs::new();
        };
        let same_run = (old.generation, old.reverts) == (stamp.generation, stamp.reverts);
        let valid = tops.into_iter().filter_map(|(volume, top)| {
            let log = logs.remove(&volume)?;
            let same_record = old.revisions.get(&volume)? == stamp.revisions.get(&volume)?;
            let same_file = FileStamp::of(top).ok()? == log.file;
            (same_run && same_record && same_file).then_some((volume, log))
        });
        valid.collect()
    }

    /// Durably replaces a VM's logs.
    pub fn save(&self, vm: VmId, stamp: Stamp, mut logs: Logs) -> Result<(), StorageError> {
        logs.retain(|volume, _| !stamp.external.contains(volume));
        let path = self.path(vm);
        let temporary = path.with_extension("tmp");
        let write = || {
            fs::create_dir_all(&*self.0)?;
            let json = serde_json::to_vec(&Stored { stamp, logs })?;
            durable::replace_through(&temporary, &path, Readers::All, &[&json[..]])
        };
        write().map_err(at("write", &path))
    }

    /// Durably removes a VM's logs. Idempotent.
    pub fn remove(&self, vm: VmId) -> Result<(), StorageError> {
        remove_durably(&self.path(vm), &self.0)
    }

    /// Durably removes all files but the logs of the VMs that are `wanted`.
    pub fn retain(&self, wanted: impl Fn(VmId) -> bool) -> Result<(), StorageError> {
        let entries = match fs::read_dir(&*self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            entries => entries.map_err(at("read", &self.0))?,
        };
        for entry in entries {
            let entry = entry.map_err(at("read", &self.0))?;
            let name = entry.file_name();
            let vm = name.to_str().and_then(|name| name.strip_suffix(".json"));
            if !vm.and_then(|vm| vm.parse().ok()).is_some_and(&wanted) {
                remove_durably(&entry.path(), &self.0)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use vmm::disk::checkpoints::ChangeLog;

    use super::*;

    #[test]
    fn a_log_is_used_only_while_nothing_has_changed() {
        let data = tempfile::tempdir().unwrap();
        let store = CheckpointStore::within(data.path());
        let (store, top) = (store.lock(), tempfile::tempfile().unwrap());
        let (vm, volume) = (VmId::mint(), VolumeId::mint());
        let stamp = |generation, reverts, revision| Stamp {
            generation,
            reverts,
            revisions: [(volume, revision)].into(),
            external: BTreeSet::new(),
        };
        let log = ClosedLog {
            log: ChangeLog::new(512).save(1),
            file: FileStamp::of(&top).unwrap(),
        };
        let save = || store.save(vm, stamp(5, 1, 70), [(volume, log.clone())].into());
        let loads = |stamp| !store.load(vm, &stamp, [(volume, &top)]).is_empty();

        save().unwrap();
        assert!(loads(stamp(5, 1, 70)));
        assert!(
            ![stamp(6, 1, 70), stamp(5, 2, 70), stamp(5, 1, 71)]
                .map(loads)
                .contains(&true)
        );
        store.retain(|other| other == vm).unwrap();
        assert!(loads(stamp(5, 1, 70)));
        store.retain(|_| false).unwrap();
        assert!(!loads(stamp(5, 1, 70)));

        save().unwrap();
        let torn = fs::read(store.path(vm)).unwrap();
        fs::write(store.path(vm), &torn[..torn.len() - 1]).unwrap();
        assert!(!loads(stamp(5, 1, 70)));

        save().unwrap();
        top.set_modified(UNIX_EPOCH).unwrap();
        assert!(!loads(stamp(5, 1, 70)));
    }
}
