//! The states of suspended VMs, a file each: `<vm>.<generation>`, by the generation whose process wrote it.
//!
//! The VM's process writes it, and its record says that it is there only once that process has ended and the file is durable. The
//! process that goes on from it makes it void before the guest does anything. So whatever the power does, a state is whole and of
//! the same moment as the VM's disks, or it is not used.

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use api::ids::VmId;
use api::units::Percent;
use tokio::sync::watch;

use crate::error::{StorageError, at};
use crate::file::copy::copy;
use crate::file::unfinished::{new_file, publish, unfinished};
use crate::file::{open_locked, remove_durably, sync_folder};

/// Where they are.
#[derive(Debug, Clone)]
pub struct SuspendedStates {
    folder: PathBuf,
}

impl SuspendedStates {
    /// Below `data`.
    pub fn below(data: &Path) -> Self {
        Self {
            folder: data.join("suspended"),
        }
    }

    /// Their folder.
    pub fn folder(&self) -> &PathBuf {
        &self.folder
    }

    pub(crate) fn path(&self, vm: VmId, generation: u64) -> PathBuf {
        self.folder.join(format!("{vm}.{generation}"))
    }

    /// A file to write a state to, locked as a volume is: a process that still writes to it keeps it. What is in it stays: that process
    /// may just have finished. A state says where it ends.
    ///
    /// # Errors
    /// Somebody writes to it, or what the file system said.
    pub fn create(&self, vm: VmId, generation: u64) -> Result<File, StorageError> {
        let path = self.path(vm, generation);
        OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&path)
            .map_err(at("create", &path))?;
        let file = open_locked(&path, false)?;
        sync_folder(&self.folder)?;
        Ok(file)
    }

    /// A state to go on from, locked; none if a process has gone on from it already.
    ///
    /// # Errors
    /// It is not there, somebody has it, or what the file system said.
    pub fn open(&self, vm: VmId, generation: u64) -> Result<Option<File>, StorageError> {
        let path = self.path(vm, generation);
        let file = open_locked(&path, false)?;
        let void = vmm::save::format::is_void(&file).map_err(at("read", &path))?;
        Ok((!void).then_some(file))
    }

    /// All that there are.
    ///
    /// # Errors
    /// What the file system said.
    pub fn list(&self) -> Result<Vec<(VmId, u64)>, StorageError> {
        list_generations(&self.folder)
    }

    pub(crate) fn kept_path(&self, vm: VmId, number: u32) -> PathBuf {
        self.folder.join(format!("{vm}.{number}.kept"))
    }

    /// Keeps a copy of a state under a snapshot's number, durably, if there is room in what is `left`. One that is there is fine.
    ///
    /// # Errors
    /// No room, or what the file system said.
    pub fn keep(
        &self,
        vm: VmId,
        generation: u64,
        number: u32,
        left: u64,
    ) -> Result<(), StorageError> {
        self.duplicate(
            &self.path(vm, generation),
            &self.kept_path(vm, number),
            left,
        )
    }

    /// Makes a state of what was kept, as of that generation, durably; as above.
    ///
    /// # Errors
    /// As above.
    pub fn restore(
        &self,
        vm: VmId,
        number: u32,
        generation: u64,
        left: u64,
    ) -> Result<(), StorageError> {
        self.duplicate(
            &self.kept_path(vm, number),
            &self.path(vm, generation),
            left,
        )
    }

    /// Removes what was kept under a number, durably. Absent is fine.
    ///
    /// # Errors
    /// What the file system said.
    pub fn drop_kept(&self, vm: VmId, number: u32) -> Result<(), StorageError> {
        remove_durably(&self.kept_path(vm, number), &self.folder)
    }

    fn duplicate(&self, from: &Path, to: &Path, left: u64) -> Result<(), StorageError> {
        if to.exists() {
            return Ok(());
        }
        let source = File::open(from).map_err(at("open", from))?;
        let metadata = source.metadata().map_err(at("inspect", from))?;
        let wanted = metadata.blocks() * 512;
        if wanted > left {
            return Err(StorageError::Full { wanted, left });
        }
        let name = to.file_name().unwrap_or_default().to_string_lossy();
        let unfinished = unfinished(&self.folder, &name);
        let made = new_file(&unfinished).and_then(|file| {
            let told = watch::Sender::new(Percent(0));
            file.set_len(metadata.len())
                .and_then(|()| copy(&source, &file, metadata.len(), &told))
                .and_then(|()| file.sync_all())
                .map_err(at("fill", &unfinished))?;
            publish(file, &unfinished, to, &self.folder)
        });
        if made.is_err() {
            // What can not be removed now stays, and is nobody's.
            let _ = fs::remove_file(&unfinished);
        }
        made
    }

    /// Removes one, durably. Absent is fine.
    ///
    /// # Errors
    /// What the file system said.
    pub fn remove(&self, vm: VmId, generation: u64) -> Result<(), StorageError> {
        remove_durably(&self.path(vm, generation), &self.folder)
    }
}

/// The files of a folder that are named `<vm>.<generation>`.
pub(crate) fn list_generations(folder: &Path) -> Result<Vec<(VmId, u64)>, StorageError> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).map_err(at("read", folder))? {
        let name = entry.map_err(at("read", folder))?.file_name();
        let parts = name.to_str().and_then(|name| name.split_once('.'));
        found.extend(
            parts.and_then(|(vm, generation)| Some((vm.parse().ok()?, generation.parse().ok()?))),
        );
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::FileExt;

    #[test]
    fn a_state_has_one_writer_and_is_used_once() {
        let data = tempfile::tempdir().unwrap();
        let states = SuspendedStates::below(data.path());
        fs::create_dir(states.folder()).unwrap();
        let vm = VmId::mint();
        assert!(states.open(vm, 3).is_err());
        let file = states.create(vm, 3).unwrap();
        file.write_all_at(b"a state", 0).unwrap();
        let busy = states.create(vm, 3).unwrap_err();
        assert!(matches!(busy, StorageError::Busy { .. }), "{busy}");
        drop(file);

        fs::write(states.folder().join("notes.txt"), "").unwrap();
        assert_eq!(states.list().unwrap(), [(vm, 3)]);
        let file = states.open(vm, 3).unwrap().unwrap();
        vmm::save::format::make_void(&file).unwrap();
        drop(file);
        assert!(states.open(vm, 3).unwrap().is_none());
        let kept = states.create(vm, 3).unwrap();
        assert_eq!(kept.metadata().unwrap().len(), 8);
        drop(kept);
        // What a snapshot keeps is no state of anybody, and can be gone on from again and again.
        let file = states.create(vm, 4).unwrap();
        file.write_all_at(b"a state of another moment", 0).unwrap();
        states.keep(vm, 4, 1, 1 << 30).unwrap();
        vmm::save::format::make_void(&file).unwrap();
        states.keep(vm, 4, 1, 0).unwrap();
        for generation in [5, 6] {
            states.restore(vm, 1, generation, 1 << 30).unwrap();
            let file = states.open(vm, generation).unwrap().unwrap();
            vmm::save::format::make_void(&file).unwrap();
            drop(file);
            states.remove(vm, generation).unwrap();
        }
        let full = states.restore(vm, 1, 7, 0).unwrap_err();
        assert!(matches!(full, StorageError::Full { .. }), "{full}");
        drop(file);
        states.drop_kept(vm, 1).unwrap();
        states.drop_kept(vm, 1).unwrap();
        states.remove(vm, 4).unwrap();
        states.remove(vm, 3).unwrap();
        states.remove(vm, 3).unwrap();
        assert!(states.list().unwrap().is_empty());
    }
}
