//! Files that are not whole yet, and how they get their names.
//!
//! Each is locked while somebody is at it, on whichever host, and has a name of its own. So what nobody has open is a leftover, and two that
//! make the same are not in each other's way: who is first has the name.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::FlockOperation;
use uuid::Uuid;

use crate::error::{StorageError, at};
use crate::file::{remove_durably, remove_unused};

/// A name for what is not whole yet. Two that make the same are not in each other's way.
pub(crate) fn unfinished(folder: &Path, name: &str) -> PathBuf {
    folder.join(format!("{name}.{}.tmp", Uuid::now_v7()))
}

/// An empty file. As long as it is open nobody takes it for a leftover.
pub(crate) fn new_file(path: &Path) -> Result<File, StorageError> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).mode(0o600);
    loop {
        let file = options.open(path).map_err(at("create", path))?;
        rustix::fs::flock(&file, FlockOperation::LockExclusive).map_err(at("lock", path))?;
        // Somebody may have cleaned up in between.
        if file.metadata().map_err(at("inspect", path))?.nlink() > 0 {
            return Ok(file);
        }
    }
}

/// Gives what is whole and on disk its name, durably. If something has that name already, that stays.
pub(crate) fn publish(
    file: File,
    unfinished: &Path,
    path: &Path,
    folder: &Path,
) -> Result<(), StorageError> {
    match fs::hard_link(unfinished, path) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
            return Err(at("name", path)(error));
        }
        _ => {}
    }
    // Until here nobody took it for a leftover; and an NFS client does not remove what is open.
    drop(file);
    remove_durably(unfinished, folder)
}

/// Removes what was not finished and nobody has open, on whichever host.
pub(crate) fn remove_abandoned(folder: &Path) -> Result<(), StorageError> {
    remove_abandoned_with_prefix(folder, "")
}

/// Removes the temporary files whose names start with `prefix`, unless a host has locked them.
pub(super) fn remove_abandoned_with_prefix(
    folder: &Path,
    prefix: &str,
) -> Result<(), StorageError> {
    for entry in fs::read_dir(folder).map_err(at("read", folder))? {
        let entry = entry.map_err(at("read", folder))?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if name.starts_with(prefix) && name.ends_with(".tmp") {
            match remove_unused(&entry.path(), folder) {
                Err(StorageError::Busy { .. } | StorageError::Locked { .. }) => {}
                other => other?,
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use api::ids::VolumeId;

    use super::*;
    use crate::file::FileVolumes;

    #[test]
    fn deleting_a_volume_removes_the_partial_copy_of_a_lost_host() {
        let folder = tempfile::tempdir().unwrap();
        let pool = FileVolumes::open_shared(folder.path(), folder.path()).unwrap();
        let (volume, other) = (VolumeId::mint(), VolumeId::mint());
        let paths = [volume, volume, other].map(|id| unfinished(&pool.volumes, &id.to_string()));
        let [abandoned, _locked, unrelated] = paths.each_ref().map(|it| new_file(it).unwrap());
        drop((abandoned, unrelated));
        pool.remove_now(volume).unwrap();
        assert_eq!(paths.map(|it| it.exists()), [false, true, true]);
    }

    #[test]
    fn hosts_that_share_a_folder_leave_each_other_in_peace() {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path();
        let make = |bytes: &str| {
            let path = unfinished(folder, "disk");
            let file = new_file(&path).unwrap();
            fs::write(&path, bytes).unwrap();
            (path, file)
        };
        let (slow, quick) = (make("slow"), make("quick"));
        // A third one comes while they are at it.
        remove_abandoned(folder).unwrap();
        let disk = folder.join("disk.raw");
        for (path, file) in [quick, slow] {
            publish(file, &path, &disk, folder).unwrap();
        }
        assert_eq!(fs::read_to_string(&disk).unwrap(), "quick");

        drop(make("of one that was lost"));
        assert_eq!(fs::read_dir(folder).unwrap().count(), 2);
        remove_abandoned(folder).unwrap();
        assert_eq!(fs::read_dir(folder).unwrap().count(), 1);
    }
}
