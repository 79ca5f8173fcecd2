//! A repository in a directory. Uses only operations that are atomic on NFS.

use std::fs::{self, DirBuilder, DirEntry, File};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::num::NonZeroU64;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use rustix::fs::{Advice, OFlags, fadvise, statvfs};

use super::{Kind, Part, Store, oversized};
use crate::id::Id;
use crate::{Error, Result};

const PARTIAL: &str = "tmp";

pub(super) struct Directory {
    pub(super) root: PathBuf,
}

impl Store for Directory {
    fn prepare(&self) -> Result<()> {
        create_directory(&self.root).map_err(classify)?;
        for kind in [
            Kind::Key,
            Kind::Lock,
            Kind::Snapshot,
            Kind::Index,
            Kind::Pack,
        ] {
            create_directory(&self.root.join(kind.name())).map_err(classify)?;
        }
        Ok(())
    }

    fn list(&self, kind: Kind) -> Result<Vec<(Id, u64)>> {
        let top = self.root.join(kind.name());
        let mut directories = Vec::new();
        if kind == Kind::Pack {
            self.visit(&top, &mut |entry| {
                let name = entry.file_name();
                if name.len() == 2 && name.as_encoded_bytes().iter().all(u8::is_ascii_hexdigit) {
                    directories.push(entry.path());
                }
                Ok(())
            })?;
        } else {
            directories.push(top);
        }
        let (mut files, mut count) = (Vec::new(), 0);
        for directory in directories {
            self.visit(&directory, &mut |entry| {
                count += 1;
                kind.check_count(count)?;
                if let Some(id) = entry.file_name().to_str().and_then(|it| it.parse().ok()) {
                    // A lock that was just replaced stays listed, so that the caller lists again.
                    let metadata = self.optional(entry.metadata())?;
                    files.push((id, metadata.map_or(0, |it| it.len())));
                }
                Ok(())
            })?;
        }
        Ok(files)
    }

    fn read(&self, kind: Kind, id: &Id, part: Part) -> Result<Option<Vec<u8>>> {
        let (offset, length) = match part {
            Part::Whole { bytes_max } => (0, bytes_max + 1),
            Part::Range { offset, length } => (offset, length),
        };
        let data = match read_range(&self.root.join(kind.path(id)), offset, length) {
            Err(error) if kind == Kind::Config && error.kind() == ErrorKind::NotFound => {
                let parent = self.root.parent().unwrap_or(&self.root);
                return fs::metadata(parent).map(|_| None).map_err(classify);
            }
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                let reason = format!("`{}` is not a regular file", kind.path(id));
                return Err(Error::Damaged(reason));
            }
            other => self.optional(other)?,
        };
        match (part, data) {
            (Part::Whole { .. }, Some(data)) if data.len() as u64 == length => {
                Err(oversized(kind, id))
            }
            (_, data) => Ok(data),
        }
    }

    fn write(&self, kind: Kind, id: &Id, data: Bytes) -> Result<()> {
        self.check_present()?;
        let name = format!("{}-{}", kind.name(), Id::random().to_hex());
        let partial = self.root.join(PARTIAL).join(name);
        let written = self.write_through(&partial, kind, id, &data);
        if written.is_err() || kind == Kind::Config {
            // The next prune removes the file if this fails.
            fs::remove_file(&partial).ok();
        }
        written.map_err(classify)
    }

    fn remove(&self, kind: Kind, id: &Id) -> Result<()> {
        let path = self.root.join(kind.path(id));
        match self.optional(fs::remove_file(&path))? {
            Some(()) => sync_parent(&path).map_err(classify),
            None => Ok(()),
        }
    }

    fn free_bytes(&self) -> Result<Option<u64>> {
        let space = statvfs(self.root.as_path()).map_err(|errno| classify(errno.into()))?;
        // A file system that allocates inodes on demand reports none at all.
        if space.f_favail < space.f_files / 100 {
            return Ok(Some(0));
        }
        Ok(Some(space.f_bavail.saturating_mul(space.f_frsize)))
    }

    fn remove_partial_files(&self) -> Result<()> {
        self.visit(&self.root.join(PARTIAL), &mut |entry| {
            // Other hosts write locks at any time.
            let name = entry.file_name();
            if !name.to_string_lossy().starts_with(Kind::Lock.name()) {
                self.optional(fs::remove_file(entry.path()))?;
            }
            Ok(())
        })
    }
}

impl Directory {
    fn write_through(&self, partial: &Path, kind: Kind, id: &Id, data: &[u8]) -> io::Result<()> {
        let path = self.root.join(kind.path(id));
        for directory in [partial.parent(), path.parent()].into_iter().flatten() {
            if !directory.exists() {
                create_directory(directory)?;
            } else if kind == Kind::Pack && Some(directory) == path.parent() {
                // Another writer may have created the directory without syncing it yet.
                sync_parent(directory)?;
            }
        }
        let mut options = File::options();
        let mut file = options
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(partial)?;
        file.write_all(data)?;
        file.sync_all()?;
        // Verification must read the server's copy, and guests need the memory more.
        fadvise(&file, 0, None, Advice::DontNeed).ok();
        drop(file);
        if kind == Kind::Config {
            match fs::hard_link(partial, &path) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                other => other?,
            }
        } else {
            fs::rename(partial, &path)?;
        }
        sync_parent(&path)
    }

    fn visit(&self, path: &Path, visit: &mut dyn FnMut(DirEntry) -> Result<()>) -> Result<()> {
        let entries = match fs::read_dir(path) {
            // The directory may still have files, which a prune must not overlook.
            Err(error) if error.kind() == ErrorKind::StaleNetworkFileHandle => {
                return Err(classify(error));
            }
            other => self.optional(other)?,
        };
        for entry in entries.into_iter().flatten() {
            visit(entry.map_err(classify)?)?;
        }
        Ok(())
    }

    /// Tells a missing file from a missing mount.
    fn optional<T>(&self, result: io::Result<T>) -> Result<Option<T>> {
        use ErrorKind::{NotFound, StaleNetworkFileHandle};
        match result {
            Ok(value) => Ok(Some(value)),
            Err(error) if matches!(error.kind(), NotFound | StaleNetworkFileHandle) => {
                self.check_present().map(|()| None)
            }
            Err(error) => Err(classify(error)),
        }
    }

    fn check_present(&self) -> Result<()> {
        let keys = fs::metadata(self.root.join(Kind::Key.name()));
        keys.map(drop).map_err(classify)
    }
}

fn read_range(path: &Path, offset: u64, length: u64) -> io::Result<Vec<u8>> {
    // A hostile server must not redirect the read to a local file, or block it with a FIFO.
    if !fs::symlink_metadata(path)?.is_file() {
        return Err(ErrorKind::InvalidData.into());
    }
    let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed();
    let mut file = File::options().read(true).custom_flags(flags).open(path)?;
    let available = file.metadata()?.len().saturating_sub(offset);
    let mut data = Vec::with_capacity(available.min(length) as usize);
    file.seek(SeekFrom::Start(offset))?;
    (&file).take(length).read_to_end(&mut data)?;
    fadvise(&file, offset, NonZeroU64::new(length), Advice::DontNeed).ok();
    Ok(data)
}

fn create_directory(path: &Path) -> io::Result<()> {
    match DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        _ => sync_parent(path),
    }
}

fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(path.parent().unwrap_or(path))?.sync_all()
}

fn classify(error: io::Error) -> Error {
    match error.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => Error::Full,
        ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => {
            Error::Denied(error.to_string())
        }
        ErrorKind::NotFound => Error::Unreachable("its directory is missing or unmounted".into()),
        _ => Error::Unreachable(error.to_string()),
    }
}
