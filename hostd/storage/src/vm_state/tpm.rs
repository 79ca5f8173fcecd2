//! What VMs' TPMs keep, a folder each beside the VM's UEFI variables.
//!
//! ```text
//! DATA/firmware/<vm>.tpm/lock              held by whoever uses what is beside it
//! DATA/firmware/<vm>.tpm/state/            the TPM process' own: it sees nothing else of the host's disks
//!                          tpm2-00.permall   all of it, for whoever copies it while the VM is down
//! DATA/firmware/<vm>.tpm/fence.<uuid>/     only while `state` is being replaced: see `TpmState::fence`
//! ```
//! The TPM process writes it anew under another name and renames it. It does not wait until that is on disk, and a guest may have
//! sealed the key of its disk with what was just made: so the folder is one whose changes are durable before the call that makes them
//! returns. On NFS they are by themselves.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{
    DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt, lchown,
};
use std::path::{Path, PathBuf};

use api::ids::VmId;
use rustix::fs::{IFlags, Mode, OFlags, ioctl_getflags, ioctl_setflags};
use rustix::io::Errno;
use uuid::Uuid;
use vmm::crypt::Key;
use zeroize::Zeroizing;

use super::firmware::write_or_remove;
use super::firmware_state::read;
use crate::error::{StorageError, at};
use crate::file::Opener;
use crate::file::{open_locked, sync_folder};

/// What a VM's TPM keeps, for one process to use.
#[derive(Debug)]
pub struct TpmState {
    /// Where it is.
    pub folder: PathBuf,
    /// As long as this or a copy of it is open, nobody else gets it.
    pub lock: File,
    /// The VM's key, if the state is encrypted.
    pub key: Option<Key>,
}

impl TpmState {
    /// The key that swtpm needs for the state, in mode `aes-256-cbc`.
    pub fn file_key(&self) -> Option<Zeroizing<[u8; 32]>> {
        self.key.as_ref().map(super::tpm_format::file_key)
    }

    /// Makes a user the owner of the state. An NFS server that squashes root refuses that. The state
    /// is then opened to all users, of whom its private parent directory admits none but the TPM
    /// process, and that process must call [`Self::adopt`].
    ///
    /// # Errors
    /// The file system's error.
    pub fn give_to(&self, uid: u32) -> io::Result<()> {
        // Some servers let the anonymous user give its files away, which would lock the daemon out.
        let creator = fs::metadata(self.folder.parent().unwrap_or(&self.folder))?.uid();
        let is_squashed = creator != rustix::process::geteuid().as_raw()
            || match lchown(&self.folder, Some(uid), Some(uid)) {
                Err(error) => match Errno::from_io_error(&error) {
                    Some(Errno::PERM | Errno::ACCESS | Errno::INVAL) => true,
                    _ => return Err(error),
                },
                Ok(()) => false,
            };
        for entry in fs::read_dir(&self.folder)? {
            let entry = entry?;
            if !is_squashed {
                lchown(entry.path(), Some(uid), Some(uid))?;
            } else if entry.file_name() == PERMANENT && entry.metadata()?.mode() & 0o4 == 0 {
                // The daemon has restored or copied it. An earlier TPM process may have left a link.
                let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
                let file = rustix::fs::open(entry.path(), flags, Mode::empty())?;
                rustix::fs::fchmod(file, Mode::from_raw_mode(Self::SHARED_MODE))?;
            }
        }
        match is_squashed {
            true => fs::set_permissions(&self.folder, Permissions::from_mode(0o777)),
            false => Ok(()),
        }
    }

    /// Moves the state into a new directory of the same name. The TPM process holds no NFS lock on
    /// the files that it writes, so a host that was cut off can complete a write when it returns.
    /// Its requests name the former directory and file by their handles, which are stale afterwards.
    ///
    /// NFS cannot exchange two directories, so `state` is briefly absent; see [`complete_fence`].
    /// If this host is cut off meanwhile, its own late renames name a work directory that its
    /// successor has removed.
    pub(crate) fn fence(&self) -> Result<(), StorageError> {
        let own = self.folder.parent().unwrap_or(&self.folder);
        let earlier = fences(own).map_err(at("read", own))?;
        let work = own.join(format!("{FENCE}{}", Uuid::now_v7()));
        let (partial, new) = (work.join("partial"), work.join("new"));
        let mut private = DirBuilder::new();
        let created = private.recursive(true).mode(0o700).create(&partial);
        created.map_err(at("create", &partial))?;
        let content = read(&self.folder.join(PERMANENT))?;
        write_or_remove(&partial.join(PERMANENT), content.as_deref())?;
        fs::rename(&partial, &new).map_err(at("rename", &partial))?;
        sync_folder(&work)?;
        sync_folder(own)?;
        // This fails once the lock is lost. So a successor will list `work`, and is not in `earlier`.
        let written = self.lock.write_all_at(b"\n", 0);
        (written.and_then(|()| self.lock.sync_data())).map_err(at("confirm the lock of", own))?;
        earlier.iter().for_each(|it| remove_fence(it));
        fs::rename(&self.folder, work.join("old")).map_err(at("rename", &self.folder))?;
        // A reader may have completed the fence. An opener may have created an empty `state`, which
        // the rename replaces.
        match fs::rename(&new, &self.folder) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && self.folder.exists() => {}
            renamed => renamed.map_err(at("rename", &new))?,
        }
        sync_folder(own)?;
        write_through(&self.folder).map_err(at("set attributes of", &self.folder))?;
        remove_fence(&work);
        Ok(())
    }

    /// The mode of files on a server that squashes root, where the daemon must still read them.
    pub const SHARED_MODE: u32 = 0o644;

    /// Replaces the state with a copy that the calling user owns, because swtpm changes its mode.
    /// Removes the lock and temporary files of earlier users. The caller holds [`Self::lock`].
    ///
    /// # Errors
    /// The file system's error. The state is then unchanged.
    pub fn adopt(folder: &Path) -> io::Result<()> {
        for entry in fs::read_dir(folder)? {
            let entry = entry?;
            let name = entry.file_name();
            if name == ".lock" || name.as_encoded_bytes().starts_with(b"TMP") {
                fs::remove_file(entry.path())?;
            }
        }
        let (path, copy) = (folder.join(PERMANENT), folder.join("TMP2-00.permall"));
        let content = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            read => read?,
        };
        let mut file = File::create_new(&copy)?;
        file.set_permissions(Permissions::from_mode(Self::SHARED_MODE))?;
        file.write_all(&content)?;
        file.sync_all()?;
        fs::rename(copy, path)
    }
}

const PERMANENT: &str = "tpm2-00.permall";
const FENCE: &str = "fence.";

/// The work directories of [`TpmState::fence`] in a VM's folder, the oldest first.
fn fences(own: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(own)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(FENCE) {
            found.push(entry.path());
        }
    }
    found.sort_unstable();
    Ok(found)
}

/// A leftover is harmless, and the next fence removes it.
fn remove_fence(work: &Path) {
    if let Err(error) = fs::remove_dir_all(work) {
        tracing::warn!(path = %work.display(), %error, "could not remove a former TPM state");
    }
}

/// Puts the copy of an interrupted [`TpmState::fence`] in place of an absent `state`. Needs no lock,
/// because a rename never replaces a directory that has files.
fn complete_fence(own: &Path) -> io::Result<()> {
    let state = own.join("state");
    if state.try_exists()? || !own.try_exists()? {
        return Ok(());
    }
    for work in fences(own)?.iter().rev() {
        match fs::rename(work.join("new"), &state) {
            Err(_) if state.exists() => break,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            renamed => return renamed,
        }
    }
    Ok(())
}

/// All that a VM's TPM keeps when it is off, in the folder of these folders. It is replaced as a whole.
///
/// Blocks: it completes an interrupted fence, so that no caller takes the VM for one without a state.
pub(crate) fn permanent(folder: &Path, vm: VmId) -> PathBuf {
    let own = folder.join(format!("{vm}.tpm"));
    if let Err(error) = complete_fence(&own) {
        tracing::warn!(%vm, %error, "could not check a TPM state for an interrupted fence");
    }
    own.join("state").join(PERMANENT)
}

/// Where they are.
#[derive(Debug, Clone)]
pub struct TpmStates {
    folder: PathBuf,
}

impl TpmStates {
    /// In this folder.
    pub fn within(folder: &Path) -> Self {
        Self {
            folder: folder.to_owned(),
        }
    }

    fn path(&self, vm: VmId) -> PathBuf {
        self.folder.join(format!("{vm}.tpm"))
    }

    /// Opens it for a VM; the first time it is empty, and the TPM is a new one.
    ///
    /// # Errors
    /// Another process has it, or what the file system said.
    pub fn open(&self, vm: VmId) -> Result<TpmState, StorageError> {
        self.open_with(vm, open_locked)
    }

    pub(crate) fn open_with(&self, vm: VmId, open: Opener) -> Result<TpmState, StorageError> {
        let own = self.path(vm);
        let (lock, state) = (own.join("lock"), own.join("state"));
        complete_fence(&own).map_err(at("restore", &state))?;
        if !state.exists() {
            let mut private = DirBuilder::new();
            private.recursive(true).mode(0o700);
            private.create(&own).map_err(at("create", &own))?;
            OpenOptions::new()
                .write(true)
                .create(true)
                .truncate(false)
                .mode(0o600)
                .open(&lock)
                .map_err(at("create", &lock))?;
            private.create(&state).map_err(at("create", &state))?;
            sync_folder(&own)?;
            sync_folder(&self.folder)?;
        }
        // Each time: it may have been copied here.
        write_through(&state).map_err(at("set attributes of", &state))?;
        Ok(TpmState {
            lock: open(&lock, false)?,
            folder: state,
            key: None,
        })
    }

    /// Like [`Self::remove`], but fails while a process holds the lock.
    pub(crate) fn remove_unused(&self, vm: VmId) -> Result<(), StorageError> {
        let lock = self.path(vm).join("lock");
        if lock.exists() {
            open_locked(&lock, false)?;
        }
        self.remove(vm)
    }

    /// Removes it, durably. Absent is fine.
    ///
    /// # Errors
    /// What the file system said; try again.
    pub fn remove(&self, vm: VmId) -> Result<(), StorageError> {
        let own = self.path(vm);
        match fs::remove_dir_all(&own) {
            Ok(()) => sync_folder(&self.folder),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(at("remove", &own)(error)),
        }
    }
}

/// Whatever changes in the folder is on disk when the call returns; new files in it inherit that.
fn write_through(folder: &Path) -> Result<(), Errno> {
    let folder =
        File::open(folder).map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO))?;
    let set = ioctl_getflags(&folder)
        .and_then(|flags| ioctl_setflags(&folder, flags | IFlags::SYNC | IFlags::DIRSYNC));
    match set {
        // NFS, which needs none; file systems in memory, which tests have.
        Err(Errno::NOTTY | Errno::OPNOTSUPP | Errno::INVAL | Errno::NOSYS) => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tpm_keeps_what_is_its_own_until_its_vm_is_gone() {
        let data = tempfile::tempdir().unwrap();
        let states = TpmStates::within(data.path());
        let vm = VmId::mint();
        let state = states.open(vm).unwrap();
        fs::write(state.folder.join("tpm2-00.permall"), "seeds").unwrap();
        let busy = states.open(vm).unwrap_err();
        assert!(matches!(busy, StorageError::Busy { .. }), "{busy}");
        drop(state);

        let state = states.open(vm).unwrap();
        let kept = fs::read(state.folder.join("tpm2-00.permall")).unwrap();
        assert_eq!(kept, b"seeds");
        let other = states.open(VmId::mint()).unwrap();
        assert_eq!(fs::read_dir(&other.folder).unwrap().count(), 0);

        states.remove(vm).unwrap();
        states.remove(vm).unwrap();
        assert!(!states.path(vm).exists());
    }

    #[test]
    fn a_write_that_began_before_a_fence_cannot_reach_the_state() {
        let data = tempfile::tempdir().unwrap();
        let (states, vm) = (TpmStates::within(data.path()), VmId::mint());
        let state = states.open(vm).unwrap();
        state.fence().unwrap();
        fs::write(permanent(data.path(), vm), "current").unwrap();
        // Like an NFS client, the former host holds handles.
        let former = File::open(&state.folder).unwrap();
        let mut late = File::create(state.folder.join("TMP2-00.permall")).unwrap();
        state.fence().unwrap();
        fs::write(state.folder.join("TMP2-00.permall"), "next").unwrap();
        late.write_all(b"late").unwrap();
        rustix::fs::renameat(&former, "TMP2-00.permall", &former, PERMANENT).unwrap_err();
        assert_eq!(fs::read(permanent(data.path(), vm)).unwrap(), b"current");
        let next = fs::read(state.folder.join("TMP2-00.permall")).unwrap();
        assert_eq!(next, b"next");
        assert!(fences(&states.path(vm)).unwrap().is_empty());
    }

    #[test]
    fn an_interrupted_fence_loses_no_state() {
        let data = tempfile::tempdir().unwrap();
        let (states, vm) = (TpmStates::within(data.path()), VmId::mint());
        let (own, folder) = (states.path(vm), states.open(vm).unwrap().folder);
        let copy = |path: &str, text: &str| {
            fs::create_dir_all(own.join(path)).unwrap();
            fs::write(own.join(path).join(PERMANENT), text).unwrap();
        };
        copy("state", "seeds");
        copy("fence.1/new", "outdated");
        copy("fence.3/partial", "se");
        let stored = || fs::read(folder.join(PERMANENT)).unwrap();
        for is_started in [false, true] {
            copy("fence.2/new", "seeds");
            fs::remove_dir_all(&folder).unwrap();
            match is_started {
                false => drop(permanent(data.path(), vm)),
                true => drop(states.open(vm).unwrap()),
            }
            assert_eq!(stored(), b"seeds");
        }
        states.open(vm).unwrap().fence().unwrap();
        assert_eq!(stored(), b"seeds");
        assert!(fences(&own).unwrap().is_empty());
    }

    #[test]
    fn what_it_writes_is_durable_where_the_file_system_can_be_told() {
        let data = tempfile::tempdir().unwrap();
        let plain = File::open(data.path()).unwrap();
        if let Err(errno) = ioctl_setflags(&plain, IFlags::SYNC) {
            return eprintln!("SKIP: no such attributes here: {errno}");
        }
        let state = TpmStates::within(data.path()).open(VmId::mint()).unwrap();
        let file = File::create(state.folder.join("TMP2-00.permall")).unwrap();
        assert!(ioctl_getflags(&file).unwrap().contains(IFlags::SYNC));
        let folder = File::open(&state.folder).unwrap();
        assert!(ioctl_getflags(&folder).unwrap().contains(IFlags::DIRSYNC));
    }
}
