//! Volumes as files on a local file system.
//!
//! ```text
//! DATA/volumes/<id>.raw       complete; sparse, its size fixed
//! DATA/volumes/<id>.qcow2     complete; a linked clone: see `clones`
//! DATA/volumes/<id>.<n>.qcow2 more files of a volume, for snapshots: see `overlays`
//! DATA/volumes/<id>.key       the wrapped key of an encrypted volume: see `key_labels`
//! DATA/volumes/<id>.….tmp     being filled; removed at start
//! DATA/firmware/<vm>.vars     a VM's UEFI variables: see `firmware`
//! DATA/firmware/<vm>.tpm/     what its TPM keeps: see `tpm`
//! DATA/firmware/<vm>.<id>.map the copied blocks of a volume: see `presence_maps`
//! DATA/suspended/<vm>.<n>     a suspended VM's state: see `suspended`
//! DATA/claims/<vm>.<n>        somebody waits for the VM's files: see `claims`
//! ```
//! A volume appears under its name only when it is whole and on disk: fill, fsync, give it its name, fsync the folder. So a power
//! cut leaves either the volume or leftovers with another name. A name is never taken from a file that has it: where several hosts
//! share a folder, one that is late finds the volume there and throws its own away.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Once};
use std::time::{Duration, Instant};

use api::folders::VolumeKind;
use api::ids::{ImageId, VolumeId};
use api::units::Percent;
use hostd_state::Fault;
use hostd_sys::tasks::spawn_blocking;
use rustix::fs::{FallocateFlags, FlockOperation, Mode, OFlags, fallocate};
use rustix::io::{Errno, retry_on_intr};
use tracing::warn;

use crate::convert::{Converter, packed};
use crate::convert_process::ConvertProcess;
use crate::error::{StorageError, at};
use crate::file::claims::Claims;
use crate::file::clones::{Bases, fill_clone};
use crate::file::copy::copy;
use crate::file::folders::Folders;
use crate::file::unfinished::{
    new_file, publish, remove_abandoned, remove_abandoned_with_prefix, unfinished,
};
use crate::space::Space;
use crate::vm_state::firmware::Firmware;
use crate::vm_state::suspended::SuspendedStates;
use crate::vm_state::tpm::TpmStates;
use crate::{Progress, Source, Stored, VolumePlan};

pub mod claims;
mod clones;
pub(crate) mod copy;
pub mod counter;
pub mod definitions;
mod duplicates;
mod folders;
mod key_labels;
pub mod lost_locks;
mod move_marks;
pub mod nfs;
#[cfg(test)]
mod ova_tests;
pub mod overlays;
pub mod shared;
mod shared_bases;
#[cfg(test)]
mod tests;
pub(crate) mod unfinished;

/// How many files of a shared pool a check for space inspects, at a round trip each. The cluster
/// has admitted the request against the sizes of all volumes.
const INSPECTED_MAX: usize = 256;

/// A folder of volumes.
#[derive(Debug, Clone)]
pub struct FileVolumes {
    pub(super) volumes: PathBuf,
    images: PathBuf,
    pub(super) bases: Bases,
    pub(super) firmware: Firmware,
    pub(super) tpms: TpmStates,
    pub(super) suspended: SuspendedStates,
    pub(super) claims: Claims,
    pub(super) definitions: definitions::DefinitionFiles,
    folders: Folders,
    pub(super) converter: Arc<dyn Converter>,
    /// Who may use a volume's file, besides whoever it is opened for. A VM process has a user of its own, by whose rights an NFS server
    /// judges when a range is freed or zeroed.
    pub(super) mode: u32,
    /// Whether other hosts use the folder too.
    pub(super) is_shared: bool,
    /// Whether space is kept free for the host. A state volume that is sized to fit keeps none.
    pub(super) has_reserve: bool,
}

/// Runs file system work where it may block.
pub(super) async fn blocking<R: Send + 'static>(
    work: impl FnOnce() -> Result<R, StorageError> + Send + 'static,
) -> Result<R, Fault> {
    let done = spawn_blocking(work)
        .await
        .unwrap_or(Err(StorageError::Worker));
    done.map_err(Fault::from)
}

/// Removes what an earlier daemon did not finish. Only at start, before anything is written.
pub(super) fn remove_unfinished(folder: &Path) -> Result<(), StorageError> {
    for entry in fs::read_dir(folder).map_err(at("read", folder))? {
        let path = entry.map_err(at("read", folder))?.path();
        if path.extension().is_some_and(|extension| extension == "tmp") {
            fs::remove_file(&path).map_err(at("remove", &path))?;
        }
    }
    sync_folder(folder)
}

/// Gives a file this length if it is shorter, whatever anybody else does with it meanwhile. Its last block is reserved for that: to set the
/// length would also shorten it, if a host stood still after it had looked and another one has made the file longer since.
fn lengthen(file: &File, len: u64) -> Result<(), Errno> {
    let last = len.saturating_sub(1);
    fallocate(file, FallocateFlags::empty(), last, 1)
}

/// Like [`lengthen`] where space cannot be reserved, as on NFS 4.1: writes the new last byte.
///
/// A write never shortens a file, but a late one could overwrite a guest's data. So it needs a lock
/// that excludes writers, which lasts until `file` is closed. Locking refreshes the cached length,
/// and the write fails if the lock has expired.
fn lengthen_by_write(file: &File, len: u64) -> io::Result<()> {
    // Readers, and the overlays of a snapshot, hold the file with a shared lock.
    match rustix::fs::flock(file, FlockOperation::NonBlockingLockExclusive) {
        Err(Errno::WOULDBLOCK) => rustix::fs::flock(file, FlockOperation::NonBlockingLockShared)?,
        locked => locked?,
    }
    if file.metadata()?.len() < len {
        file.write_all_at(&[0], len - 1)?;
    }
    file.sync_all()
}

/// Makes the names in a folder durable.
pub(super) fn sync_folder(folder: &Path) -> Result<(), StorageError> {
    hostd_sys::durable::sync_folder(folder).map_err(at("sync", folder))
}

/// Removes a file durably. Absent is fine.
pub(super) fn remove_durably(path: &Path, folder: &Path) -> Result<(), StorageError> {
    match fs::remove_file(path) {
        Ok(()) => sync_folder(folder),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(at("remove", path)(error)),
    }
}

/// The complete files of a folder: their name without `extension`, parsed, and their length.
pub(super) fn list<Id: std::str::FromStr>(
    folder: &Path,
    extension: &str,
) -> Result<Vec<Stored<Id>>, StorageError> {
    let mut stored = Vec::new();
    for entry in fs::read_dir(folder).map_err(at("read", folder))? {
        let entry = entry.map_err(at("read", folder))?;
        let name = entry.file_name();
        let id = name
            .to_str()
            .and_then(|name| name.strip_suffix(extension))
            .and_then(|name| name.parse().ok());
        // The file may have been removed meanwhile.
        if let Some(id) = id
            && let Ok(metadata) = entry.metadata()
        {
            let size_bytes = metadata.len();
            stored.push(Stored { id, size_bytes });
        }
    }
    Ok(stored)
}

impl FileVolumes {
    /// The volumes below `data`. Removes what was left unfinished.
    ///
    /// # Errors
    /// The folder can not be made or cleaned.
    pub fn open_pool(data: &Path) -> Result<Self, StorageError> {
        let pool = Self::below(data);
        let folders = [
            &pool.volumes,
            &pool.images,
            pool.bases.folder(),
            pool.firmware.folder(),
            pool.suspended.folder(),
            pool.claims.folder(),
        ];
        for folder in folders {
            fs::create_dir_all(folder).map_err(at("create", folder))?;
        }
        pool.bases.clean()?;
        for folder in [
            &pool.volumes,
            pool.firmware.folder(),
            pool.suspended.folder(),
        ] {
            remove_unfinished(folder)?;
        }
        Ok(pool)
    }

    /// The volumes in a folder that several hosts have, made of the images below `data`. What others
    /// are at is left alone.
    ///
    /// # Errors
    /// The folder can not be made or cleaned.
    pub fn open_shared(folder: &Path, data: &Path) -> Result<Self, StorageError> {
        let pool = Self {
            images: data.join("images"),
            mode: 0o666,
            is_shared: true,
            ..Self::below(folder)
        };
        let folders = [
            &pool.volumes,
            pool.firmware.folder(),
            pool.suspended.folder(),
            pool.claims.folder(),
        ];
        for folder in folders {
            let mut private = DirBuilder::new();
            let made = private.recursive(true).mode(0o700).create(folder);
            made.map_err(at("create", folder))?;
            remove_abandoned(folder)?;
        }
        Ok(pool)
    }

    fn below(folder: &Path) -> Self {
        let firmware = Firmware::in_image(folder);
        Self {
            volumes: folder.join("volumes"),
            images: folder.join("images"),
            bases: Bases::below(folder),
            tpms: TpmStates::within(firmware.folder()),
            firmware,
            suspended: SuspendedStates::below(folder),
            claims: Claims::below(folder),
            definitions: definitions::DefinitionFiles(folder.to_owned()),
            folders: Folders::appliance(),
            converter: Arc::new(ConvertProcess::appliance()),
            mode: 0o600,
            is_shared: false,
            has_reserve: true,
        }
    }

    /// The same, with images read by `converter`.
    #[must_use]
    pub fn with_converter(self, converter: Arc<dyn Converter>) -> Self {
        Self { converter, ..self }
    }

    /// What is left on the data partition.
    ///
    /// # Errors
    /// What the file system said.
    pub fn space(&self) -> Result<Space, StorageError> {
        let files = if self.is_shared {
            INSPECTED_MAX
        } else {
            usize::MAX
        };
        let mut space =
            Space::of_first(&self.volumes, files).map_err(at("inspect", &self.volumes))?;
        if !self.has_reserve {
            space.free_bytes += space.reserve_bytes();
        }
        Ok(space)
    }

    /// Lists the complete volumes. Only those that `needs_size` selects are inspected, which on NFS
    /// takes a round trip each. The others get size 0.
    pub(crate) fn find_volumes(
        &self,
        needs_size: &dyn Fn(VolumeId) -> bool,
    ) -> Result<Vec<Stored<VolumeId>>, StorageError> {
        let (folder, mut found) = (&self.volumes, Vec::new());
        for entry in fs::read_dir(folder).map_err(at("read", folder))? {
            let entry = entry.map_err(at("read", folder))?;
            let name = entry.file_name();
            let parts = name.to_str().and_then(|name| name.split_once('.'));
            if let Some((id, "raw" | "qcow2")) = parts
                && let Ok(id) = id.parse()
            {
                let size_bytes = match needs_size(id).then(|| entry.metadata()) {
                    None => 0,
                    Some(Ok(metadata)) => metadata.len(),
                    // Removed meanwhile.
                    Some(Err(_)) => continue,
                };
                found.push(Stored { id, size_bytes });
            }
        }
        Ok(found)
    }

    pub(super) fn raw_path(&self, volume: VolumeId) -> PathBuf {
        self.volumes.join(format!("{volume}.raw"))
    }

    pub(super) fn clone_path(&self, volume: VolumeId) -> PathBuf {
        self.volumes.join(format!("{volume}.qcow2"))
    }

    /// Where it is, if it is there; else where a raw volume would be.
    pub(super) fn path(&self, volume: VolumeId) -> PathBuf {
        let clone = self.clone_path(volume);
        match clone.exists() {
            true => clone,
            false => self.raw_path(volume),
        }
    }

    pub(super) fn image_path(&self, image: ImageId) -> PathBuf {
        crate::images::image_path(&self.images, image)
    }

    /// Mounts a folder volume, unless it is mounted already.
    pub(super) fn mount_folder(&self, volume: VolumeId) -> Result<PathBuf, StorageError> {
        let path = self.raw_path(volume);
        self.folders.mounted(volume, || open_locked(&path, false))
    }

    pub(super) fn create_now(
        &self,
        plan: &VolumePlan,
        progress: &Progress,
    ) -> Result<(), StorageError> {
        let linked = plan.from.and_then(|from| Some((from, from.linked?)));
        let Some((from, base_bytes)) = linked else {
            return self.fill(
                plan.volume,
                plan.size_bytes,
                progress,
                |file, path| match plan.kind {
                    VolumeKind::Disk => self.fill_from_image(plan, file, path, progress),
                    VolumeKind::Folder => Folders::format(file, path, plan.size_bytes),
                },
            );
        };
        let path = self.clone_path(plan.volume);
        self.make(plan.volume, path, plan.size_bytes, |unfinished| {
            self.fill_linked(plan, from, base_bytes, unfinished, progress)
        })
    }

    /// Makes a volume that has this path, durably. One that is there already is fine. What `fill` gives is whole and on disk.
    fn make(
        &self,
        volume: VolumeId,
        path: PathBuf,
        size_bytes: u64,
        fill: impl FnOnce(&Path) -> Result<File, StorageError>,
    ) -> Result<(), StorageError> {
        if self.path(volume).exists() {
            return Ok(());
        }
        let unfinished = unfinished(&self.volumes, &volume.to_string());
        let filled = fill(&unfinished);
        let filled = filled.and_then(|file| publish(file, &unfinished, &path, &self.volumes));
        if filled.is_err() {
            // What can not be removed now is removed at the next start.
            let _ = fs::remove_file(&unfinished);
        }
        filled.map_err(|error| match error {
            StorageError::Io { source, .. } if source.kind() == io::ErrorKind::StorageFull => {
                StorageError::Full {
                    wanted: size_bytes,
                    left: 0,
                }
            }
            other => other,
        })
    }

    /// The first file last: as long as it is there, so is the volume.
    pub(super) fn remove_now(&self, volume: VolumeId) -> Result<(), StorageError> {
        self.folders.take_off(volume)?;
        let overlays = self.find_overlays()?.into_iter();
        for overlay in overlays.filter(|overlay| overlay.volume == volume) {
            remove_unused(&self.overlay_path(overlay), &self.volumes)?;
        }
        if self.is_shared {
            // A host that was lost while it created the volume may never return to clean up.
            // Whatever remains is removed when a host next opens the pool.
            if let Err(error) = remove_abandoned_with_prefix(&self.volumes, &volume.to_string()) {
                warn!(%volume, ?error, "could not remove a partial copy");
            }
        }
        remove_unused(&self.path(volume), &self.volumes)?;
        remove_durably(&self.key_path(volume), &self.volumes)?;
        self.remove_move_mark(volume)?;
        self.definitions.remove(volume)?;
        self.remove_base_link(volume)
    }

    pub(super) fn grow_now(&self, volume: VolumeId, size_bytes: u64) -> Result<(), StorageError> {
        if self.clone_path(volume).exists() {
            // Its own bytes come when they are written, and its size when its VM's process opens it or is told.
            return Ok(());
        }
        let path = self.raw_path(volume);
        let file = open_unlocked(&path, false)?;
        let have = file.metadata().map_err(at("inspect", &path))?.len();
        let wanted = size_bytes.saturating_sub(have);
        let left = self.space()?.provisionable();
        if wanted > left {
            return Err(StorageError::Full { wanted, left });
        }
        if wanted > 0 {
            let lengthened = match lengthen(&file, size_bytes) {
                Err(Errno::OPNOTSUPP) => lengthen_by_write(&file, size_bytes),
                other => other.map_err(io::Error::from),
            };
            lengthened.map_err(|error| match Errno::from_io_error(&error) {
                // The VM process that holds the lock extends the file when it is told the size.
                Some(Errno::WOULDBLOCK) => StorageError::Locked { path: path.clone() },
                Some(Errno::NOSPC | Errno::DQUOT) => StorageError::Full { wanted, left },
                _ => at("size", &path)(error),
            })?;
        }
        // Also when it was long enough: by whom, and whether durably, nobody knows.
        file.sync_all().map_err(at("sync", &path))?;
        self.folders.grow(volume, have.max(size_bytes))
    }

    fn fill_linked(
        &self,
        plan: &VolumePlan,
        from: Source,
        base_bytes: u64,
        unfinished: &Path,
        progress: &Progress,
    ) -> Result<File, StorageError> {
        if base_bytes > plan.size_bytes {
            return Err(StorageError::ImageLarger {
                image: base_bytes,
                volume: plan.size_bytes,
            });
        }
        if self.is_shared {
            return self.fill_shared_clone(plan, from.image, base_bytes, unfinished, progress);
        }
        let left = self.space()?.left();
        self.bases
            .make(from, base_bytes, left, self.converter.as_ref(), progress)?;
        let file = new_file(unfinished)?;
        fill_clone(unfinished, &file, plan.size_bytes, from.image)?;
        progress.send_replace(Percent(100));
        Ok(file)
    }

    /// Makes a raw volume of what `content` writes to an empty file.
    pub(super) fn fill(
        &self,
        volume: VolumeId,
        size_bytes: u64,
        progress: &Progress,
        content: impl FnOnce(&File, &Path) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        self.make(volume, self.raw_path(volume), size_bytes, |unfinished| {
            let left = self.space()?.provisionable();
            if size_bytes > left {
                return Err(StorageError::Full {
                    wanted: size_bytes,
                    left,
                });
            }
            let file = new_file(unfinished)?;
            content(&file, unfinished)?;
            file.set_permissions(Permissions::from_mode(self.mode))
                .map_err(at("set the mode of", unfinished))?;
            // Also after a conversion: somebody else had the file.
            file.set_len(size_bytes).map_err(at("size", unfinished))?;
            file.sync_all().map_err(at("sync", unfinished))?;
            progress.send_replace(Percent(100));
            Ok(file)
        })
    }

    pub(super) fn fill_from_image(
        &self,
        plan: &VolumePlan,
        file: &File,
        path: &Path,
        progress: &Progress,
    ) -> Result<(), StorageError> {
        let Some(from) = plan.from else {
            return Ok(());
        };
        let source_path = self.image_path(from.image);
        let source = open_unlocked(&source_path, true)?;
        let Some(format) = packed(from.format) else {
            let metadata = source.metadata().map_err(at("inspect", &source_path))?;
            let length = metadata.len();
            if length > plan.size_bytes {
                return Err(StorageError::ImageLarger {
                    image: length,
                    volume: plan.size_bytes,
                });
            }
            return copy(&source, file, length, progress).map_err(at("fill", path));
        };
        file.set_len(plan.size_bytes).map_err(at("size", path))?;
        let converted = self
            .converter
            .convert(&source, format, from.part, file, progress);
        converted.map_err(StorageError::Convert)
    }
}

/// Removes a file, durably, but not while a process has it: the space would stay taken without a name. Absent is fine.
pub(super) fn remove_unused(path: &Path, folder: &Path) -> Result<(), StorageError> {
    match open_locked(path, false) {
        Ok(_) => remove_durably(path, folder),
        Err(StorageError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

/// A process that has ended may hold its files a moment longer: the kernel takes io_uring rings apart in the background.
const LOCK_WAIT: Duration = Duration::from_millis(500);
/// How often it is tried meanwhile.
const LOCK_POLL: Duration = Duration::from_millis(5);

/// flock belongs to the open file description: it goes with the descriptor to the VM process and lasts as long as any
/// copy of it, whatever becomes of the daemon.
pub(super) fn open_locked(path: &Path, read_only: bool) -> Result<File, StorageError> {
    let file = open_unlocked(path, read_only)?;
    let operation = match read_only {
        true => FlockOperation::NonBlockingLockShared,
        false => FlockOperation::NonBlockingLockExclusive,
    };
    let until = Instant::now() + LOCK_WAIT;
    loop {
        match rustix::fs::flock(&file, operation) {
            Ok(()) => return Ok(file),
            // On a server it may stay so for longer than anybody should wait here.
            // Linux 6.12 reports a conflict as EIO if the name of the lock's owner is longer than
            // its own. NFS-Ganesha sends such a name for a lock that it did not grant itself.
            Err(errno @ (Errno::WOULDBLOCK | Errno::IO)) if on_server(&file) => {
                // Callers retry several times a second, so this is logged only once.
                static LOGGED: Once = Once::new();
                if errno == Errno::IO {
                    let path = path.display();
                    LOGGED
                        .call_once(|| warn!(%path, "treating EIO from an NFS lock as a conflict"));
                }
                return Err(StorageError::Locked {
                    path: path.to_owned(),
                });
            }
            Err(Errno::WOULDBLOCK) if Instant::now() < until => std::thread::sleep(LOCK_POLL),
            Err(Errno::WOULDBLOCK) => {
                return Err(StorageError::Busy {
                    path: path.to_owned(),
                });
            }
            Err(errno) => return Err(at("lock", path)(errno)),
        }
    }
}

/// Opens a file, read-only or not.
pub(crate) type Opener = fn(&Path, bool) -> Result<File, StorageError>;

pub(crate) fn open_unlocked(path: &Path, read_only: bool) -> Result<File, StorageError> {
    open_undelegated(path, read_only).map_err(at("open", path))
}

/// Opens a file that a VM may hold. `O_DIRECT` declines an NFS delegation, which would last as long
/// as the VM runs. If the host failed meanwhile, other hosts would block in `open` until its lease
/// ended, instead of seeing the lock.
pub(crate) fn open_undelegated(path: &Path, read_only: bool) -> io::Result<File> {
    let access = if read_only {
        OFlags::RDONLY
    } else {
        OFlags::RDWR
    };
    let open = |flags| {
        retry_on_intr(|| rustix::fs::open(path, access | OFlags::CLOEXEC | flags, Mode::empty()))
    };
    let file = match open(OFlags::DIRECT) {
        Ok(file) => rustix::fs::fcntl_setfl(&file, OFlags::empty()).map(|()| file),
        // This file system has no direct I/O.
        Err(Errno::INVAL) => open(OFlags::empty()),
        Err(errno) => Err(errno),
    };
    Ok(file?.into())
}

/// Whether it is on a server, which has its own ways with locks and copies.
pub(super) fn on_server(file: &File) -> bool {
    rustix::fs::fstatfs(file).is_ok_and(|fs| fs.f_type == rustix::fs::NFS_SUPER_MAGIC)
}
