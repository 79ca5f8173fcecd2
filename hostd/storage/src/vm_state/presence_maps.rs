//! Keeps the presence maps of a VM's incomplete volumes, in `firmware/<vm>.<volume>.map`.
//!
//! A map is beside the VM's UEFI variables, so it is reachable, locked and fenced like them. Its
//! format belongs to `vmm::disk::on_demand`.
//!
//! A complete map stays until its VM is deleted, beside an empty `<vm>.<volume>.verified.map`,
//! which says that the source was unchanged at the end. A restored cluster state may need both.
//! A copy in passes has no map, but creates an empty `<vm>.<volume>.begun.map` before it writes.
//!
//! A refresh has `<volume>.<revision>-<time>` in place of `<volume>`, and removes earlier maps.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use api::ids::{VmId, VolumeId};
use hostd_state::Fault;
use hostd_state::transitions::volumes::refresh::CopyKey;

use super::Need;
use crate::error::{StorageError, at};
use crate::file::unfinished::{new_file, publish, unfinished};
use crate::file::{FileVolumes, open_locked, remove_durably};
use crate::pools::HostVolumes;

fn name(vm: VmId, copy: CopyKey) -> String {
    format!("{vm}.{copy}.map")
}

fn verified_name(vm: VmId, copy: CopyKey) -> String {
    format!("{vm}.{copy}.verified.map")
}

fn begun_name(vm: VmId, volume: VolumeId) -> String {
    format!("{vm}.{volume}.begun.map")
}

/// The files that the import or restore of a volume may have left. They follow their VM.
pub(crate) fn names(vm: VmId, volume: VolumeId) -> [String; 3] {
    [
        name(vm, volume.into()),
        begun_name(vm, volume),
        verified_name(vm, volume.into()),
    ]
}

fn path(files: &FileVolumes, vm: VmId, copy: CopyKey) -> PathBuf {
    files.firmware.folder().join(name(vm, copy))
}

impl HostVolumes {
    /// Durably creates a map with the content that `format` writes. An existing map stays.
    ///
    /// # Errors
    /// The VM's home pool is unavailable or full.
    pub async fn create_presence_map(
        &self,
        vm: VmId,
        copy: CopyKey,
        format: impl FnOnce(&File) -> io::Result<()> + Send + 'static,
    ) -> Result<(), Fault> {
        self.create_copy_file(vm, name(vm, copy), format).await
    }

    async fn create_copy_file(
        &self,
        vm: VmId,
        name: String,
        format: impl FnOnce(&File) -> io::Result<()> + Send + 'static,
    ) -> Result<(), Fault> {
        let create = move |files: FileVolumes| {
            let folder = files.firmware.folder();
            let temporary = unfinished(folder, &name);
            let file = new_file(&temporary)?;
            let written = format(&file).and_then(|()| file.sync_all());
            if let Err(error) = written {
                drop(file);
                remove_durably(&temporary, folder)?;
                return Err(at("write", &temporary)(error));
            }
            publish(file, &temporary, &folder.join(&name), folder)
        };
        self.home(vm, Need::Current).await?.work(create).await
    }

    /// Opens and locks the presence map of a copy. `None` if there is no map.
    pub async fn presence_map(&self, vm: VmId, copy: CopyKey) -> Result<Option<File>, Fault> {
        let open = move |files: FileVolumes| match open_locked(&path(&files, vm, copy), false) {
            Err(StorageError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                Ok(None)
            }
            opened => opened.map(Some),
        };
        self.home(vm, Need::Existing).await?.work(open).await
    }

    /// Durably removes the maps and marks of a deleted volume. Idempotent.
    ///
    /// # Errors
    /// The VM's home pool is unavailable.
    pub async fn remove_presence_map(&self, vm: VmId, volume: VolumeId) -> Result<(), Fault> {
        self.remove_maps_before(vm, volume, u64::MAX).await
    }

    /// Durably removes the maps and marks of a volume's copies that began before `revision`.
    ///
    /// # Errors
    /// The VM's home pool is unavailable.
    pub async fn remove_maps_before(
        &self,
        vm: VmId,
        volume: VolumeId,
        revision: u64,
    ) -> Result<(), Fault> {
        let remove = move |files: FileVolumes| {
            let is_older = |rest: &str| {
                let began = rest.split_once('-').and_then(|it| it.0.parse::<u64>().ok());
                began.is_none_or(|it| it < revision)
            };
            remove_matching(
                files.firmware.folder(),
                &format!("{vm}.{volume}."),
                &is_older,
            )
        };
        self.home(vm, Need::Existing).await?.work(remove).await
    }

    /// Durably records that a copy may have written to a volume, whose lock the caller holds.
    /// Returns whether the record is new, so that the volume still reads as zeroes.
    ///
    /// # Errors
    /// The VM's home pool is unavailable or full.
    pub async fn mark_copy_begun(&self, vm: VmId, volume: VolumeId) -> Result<bool, Fault> {
        let name = begun_name(vm, volume);
        let is_new = !self.has_copy_file(vm, name.clone()).await?;
        self.create_copy_file(vm, name, |_: &File| Ok(())).await?;
        Ok(is_new)
    }

    /// Durably records that a copy is complete, and that its source was unchanged. Idempotent.
    ///
    /// # Errors
    /// The VM's home pool is unavailable or full.
    pub async fn mark_verified(&self, vm: VmId, copy: CopyKey) -> Result<(), Fault> {
        let name = verified_name(vm, copy);
        self.create_copy_file(vm, name, |_: &File| Ok(())).await
    }

    /// Whether [`Self::mark_verified`] has succeeded.
    ///
    /// # Errors
    /// The VM's home pool is unavailable.
    pub async fn is_verified(&self, vm: VmId, copy: CopyKey) -> Result<bool, Fault> {
        self.has_copy_file(vm, verified_name(vm, copy)).await
    }

    async fn has_copy_file(&self, vm: VmId, name: String) -> Result<bool, Fault> {
        let exists = move |files: FileVolumes| {
            let path = files.firmware.folder().join(&name);
            path.try_exists().map_err(at("read", &path))
        };
        self.home(vm, Need::Existing).await?.work(exists).await
    }
}

/// Durably removes all maps of a VM.
pub(super) fn remove_all(folder: &Path, vm: VmId) -> Result<(), StorageError> {
    remove_matching(folder, &format!("{vm}."), &|_| true)
}

/// Removes the maps whose names start with `prefix`, if `matches` accepts the rest of the name.
fn remove_matching(
    folder: &Path,
    prefix: &str,
    matches: &dyn Fn(&str) -> bool,
) -> Result<(), StorageError> {
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries.map_err(at("read", folder))?,
    };
    for entry in entries {
        let entry = entry.map_err(at("read", folder))?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if name.strip_prefix(prefix).is_some_and(matches) && name.ends_with(".map") {
            remove_durably(&entry.path(), folder)?;
        }
    }
    Ok(())
}
