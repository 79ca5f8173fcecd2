//! Lists, reads and creates the files that a migration or a volume move copies. Every call blocks.

use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use api::ids::{ImageId, VmId};
use rustix::fs::{Mode, OFlags, SeekFrom, seek};
use rustix::io::Errno;
use vmm::disk::qcow2::{self, Below, Format};

use super::{UnknownSnapshots, VmFiles, VolumeFiles};
use crate::Overlay;
use crate::convert::write_sparse;
use crate::error::{StorageError, at};
use crate::file::unfinished::{new_file, publish, unfinished};
use crate::file::{FileVolumes, remove_unused};
use crate::vm_state::presence_maps;

/// The most data that is read at once.
pub(crate) const CHUNK_BYTES: u64 = 1 << 20;

/// Syncs after each GiB, so that the final sync, which a migration awaits with a timeout, is short.
#[derive(Default)]
pub(super) struct WriteBehind(AtomicU64);

impl WriteBehind {
    pub(super) fn write(&self, file: &File, offset: u64, bytes: &[u8]) -> io::Result<()> {
        if self.0.fetch_add(bytes.len() as u64, Ordering::Relaxed) >= 1 << 30 {
            self.0.store(0, Ordering::Relaxed);
            file.sync_data()?;
        }
        write_sparse(file, offset, bytes)
    }
}

/// A file to copy. Two pools list the same entries in the same order.
#[derive(Debug, Clone)]
pub(crate) struct Entry {
    pub(crate) path: PathBuf,
    pub(crate) role: Role,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Role {
    /// A file of a volume that does not change.
    Layer,
    /// A raw head file, which is created empty.
    RawHead,
    /// A qcow2 head file, which is created empty.
    OverlayHead { size: u64, below: (String, Format) },
    /// The base of linked clones. A base that the destination already has is kept.
    Base,
    /// UEFI variables, saved memory, or part of a snapshot. May be absent.
    Optional,
    /// A VM's TPM state. May be absent.
    Tpm(VmId),
}

/// The length of a file, and the disk space that it occupies.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Size {
    pub(crate) len: u64,
    pub(crate) allocated: u64,
}

fn name(path: &Path) -> String {
    path.file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned()
}

impl Entry {
    pub(crate) fn name(&self) -> String {
        name(&self.path)
    }

    pub(crate) fn is_optional(&self) -> bool {
        matches!(self.role, Role::Optional | Role::Tpm(_))
    }

    /// Whether the content is left to the VM process's mirror.
    pub(crate) fn is_head(&self) -> bool {
        matches!(self.role, Role::RawHead | Role::OverlayHead { .. })
    }

    /// The space that a copy needs. The full length of a volume's file is reserved.
    pub(crate) fn space_needed(&self, size: Size) -> u64 {
        match self.role {
            Role::Layer | Role::RawHead | Role::OverlayHead { .. } => size.len,
            Role::Base if self.path.exists() => 0,
            Role::Base | Role::Optional | Role::Tpm(_) => size.allocated.min(size.len),
        }
    }

    /// Opens the file for reading. Returns `None` if an optional file is absent.
    pub(crate) fn open(&self) -> Result<Option<Reader>, StorageError> {
        // The untrusted TPM process can put a symbolic link or a FIFO in its folder.
        let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK;
        let path = self.path.clone();
        let file = match rustix::fs::open(&path, flags, Mode::empty()) {
            Err(Errno::NOENT) if self.is_optional() => return Ok(None),
            opened => File::from(opened.map_err(at("open", &path))?),
        };
        let metadata = file.metadata().map_err(at("inspect", &path))?;
        if !metadata.is_file() {
            return Err(at("read", &path)(io::Error::other("not a regular file")));
        }
        let size = Size {
            len: metadata.len(),
            allocated: metadata.blocks() * 512,
        };
        let position = if self.is_head() { size.len } else { 0 };
        Ok(Some(Reader {
            file,
            path,
            size,
            position,
            data_end: 0,
        }))
    }
}

/// Reads the data of a file and skips its holes.
pub(crate) struct Reader {
    file: File,
    path: PathBuf,
    pub(crate) size: Size,
    position: u64,
    data_end: u64,
}

impl Reader {
    /// Fills `chunk` with the next data and returns its offset, or `None` at the end of the file.
    pub(crate) fn next(&mut self, chunk: &mut Vec<u8>) -> Result<Option<u64>, StorageError> {
        if self.position >= self.data_end {
            self.position = match seek(&self.file, SeekFrom::Data(self.position)) {
                Err(Errno::NXIO) => return Ok(None),
                found => found.map_err(at("read", &self.path))?,
            };
            if self.position >= self.size.len {
                return Ok(None);
            }
            let hole = seek(&self.file, SeekFrom::Hole(self.position));
            self.data_end = hole.map_err(at("read", &self.path))?.min(self.size.len);
        }
        let offset = self.position;
        self.position = self.data_end.min(offset + CHUNK_BYTES);
        chunk.resize((self.position - offset) as usize, 0);
        self.file
            .read_exact_at(chunk, offset)
            .map_err(at("read", &self.path))?;
        Ok(Some(offset))
    }
}

/// A new file, which gets its name when it is complete and is removed otherwise.
pub(crate) struct Writer {
    file: File,
    behind: WriteBehind,
    temporary: Temporary,
    path: PathBuf,
}

struct Temporary(PathBuf);

impl Drop for Temporary {
    fn drop(&mut self) {
        // A file that cannot be removed now is removed when the pool is next opened.
        let _ = fs::remove_file(&self.0);
    }
}

impl Writer {
    pub(crate) fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), StorageError> {
        let written = self.behind.write(&self.file, offset, bytes);
        written.map_err(at("write", &self.path))
    }

    pub(crate) fn finish(self) -> Result<(), StorageError> {
        self.file.sync_all().map_err(at("sync", &self.path))?;
        let folder = self.path.parent().unwrap_or(&self.path);
        publish(self.file, &self.temporary.0, &self.path, folder)
    }
}

impl FileVolumes {
    pub(crate) fn volume_entries(&self, files: &VolumeFiles) -> Vec<Entry> {
        let volume = files.volume;
        let file = |number| match (number, files.linked) {
            (0, None) => (self.raw_path(volume), Format::Raw),
            (0, Some(_)) => (self.clone_path(volume), Format::Qcow2),
            _ => (self.overlay_path(Overlay { volume, number }), Format::Qcow2),
        };
        let below = match files.chain.get(1).copied().map(file) {
            Some((path, format)) => Some((name(&path), format)),
            None => files
                .linked
                .map(|image| (format!("../bases/{image}.raw"), Format::Raw)),
        };
        let size = files.size_bytes;
        let head = below.map_or(Role::RawHead, |below| Role::OverlayHead { size, below });
        let entry = |number: &u32| Entry {
            path: file(*number).0,
            role: match files.mirrored && files.chain.first() == Some(number) {
                true => head.clone(),
                false => Role::Layer,
            },
        };
        files.all.iter().map(entry).collect()
    }

    pub(crate) fn base_entry(&self, image: ImageId) -> Entry {
        Entry {
            path: self.bases.path(image),
            role: Role::Base,
        }
    }

    pub(crate) fn vm_entries(&self, files: &VmFiles) -> Vec<Entry> {
        let vm = files.vm;
        let mut paths = Vec::from_iter(files.key_label.then(|| self.firmware.label_path(vm)));
        paths.extend([self.firmware.path(vm, false), self.firmware.path(vm, true)]);
        for number in &files.snapshots {
            paths.extend(self.firmware.kept(vm, *number).map(|(_, kept)| kept));
            paths.push(self.suspended.kept_path(vm, *number));
        }
        paths.extend(files.suspended.map(|it| self.suspended.path(vm, it)));
        let maps = files
            .copies
            .iter()
            .flat_map(|it| presence_maps::names(vm, *it));
        paths.extend(maps.map(|name| self.firmware.folder().join(name)));
        let tpm = Entry {
            path: crate::vm_state::tpm::permanent(self.firmware.folder(), vm),
            role: Role::Tpm(vm),
        };
        let optional = |path| Entry {
            path,
            role: Role::Optional,
        };
        paths.into_iter().map(optional).chain([tpm]).collect()
    }

    /// The stored snapshots that `files` does not mention.
    pub(crate) fn unknown_snapshots(
        &self,
        files: &VmFiles,
    ) -> Result<UnknownSnapshots, StorageError> {
        let (prefix, mut numbers) = (format!("{}.", files.vm), BTreeSet::new());
        for folder in [self.firmware.folder(), self.suspended.folder()] {
            for entry in fs::read_dir(folder).map_err(at("read", folder))? {
                let name = name(&entry.map_err(at("read", folder))?.path());
                let parts = name.strip_prefix(&prefix).and_then(|it| it.split_once('.'));
                if let Some((number, "vars" | "secure" | "permall" | "kept")) = parts {
                    numbers.extend(number.parse::<u32>());
                }
            }
        }
        numbers.retain(|it| !files.snapshots.contains(it) && !files.dropped.contains(it));
        let saved = (numbers.iter()).filter(|it| self.suspended.kept_path(files.vm, **it).exists());
        Ok(UnknownSnapshots {
            with_memory: saved.count().try_into().unwrap_or(u8::MAX),
            numbers: Vec::from_iter(numbers),
        })
    }

    /// Fails unless `wanted` bytes can be provisioned. Returns the bytes that can be written.
    pub(crate) fn check_space(&self, wanted: u64) -> Result<u64, StorageError> {
        let space = self.space()?;
        let left = space.provisionable();
        match wanted > left {
            true => Err(StorageError::Full { wanted, left }),
            false => Ok(space.left()),
        }
    }

    /// Starts the copy of a file of `len` bytes.
    pub(crate) fn create_entry(&self, entry: &Entry, len: u64) -> Result<Writer, StorageError> {
        if let Role::Tpm(vm) = entry.role {
            self.tpms.open(vm)?;
        }
        let path = entry.path.clone();
        let folder = path.parent().unwrap_or(&path);
        let temporary = Temporary(unfinished(folder, &entry.name()));
        let file = new_file(&temporary.0)?;
        if folder == self.volumes {
            let mode = Permissions::from_mode(self.mode);
            file.set_permissions(mode)
                .map_err(at("set the mode of", &path))?;
        }
        let created = match &entry.role {
            Role::OverlayHead { size, below } => {
                let (name, format) = (below.0.as_str(), below.1);
                qcow2::create(&file, *size, Some(Below { name, format }))
            }
            _ => file.set_len(len),
        };
        created.map_err(at("create", &path))?;
        Ok(Writer {
            file,
            behind: WriteBehind::default(),
            temporary,
            path,
        })
    }

    /// Removes everything but volumes that this pool holds of a VM, unless a process uses it. Goes
    /// by name, so that the files of snapshots that were deleted in the meantime are included.
    pub(crate) fn remove_vm_files(&self, vm: VmId) -> Result<(), StorageError> {
        self.tpms.remove_unused(vm)?;
        let prefix = format!("{vm}.");
        for folder in [self.firmware.folder(), self.suspended.folder()] {
            for entry in fs::read_dir(folder).map_err(at("read", folder))? {
                let path = entry.map_err(at("read", folder))?.path();
                if name(&path).starts_with(&prefix) {
                    remove_unused(&path, folder)?;
                }
            }
        }
        self.claims.remove(vm)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_copy_is_synced_before_its_end() {
        // Syncing this device fails, which shows the attempt.
        let file = File::options().write(true).open("/dev/null").unwrap();
        let behind = WriteBehind(AtomicU64::new((1 << 30) - 1));
        let synced = [(); 3].map(|()| behind.write(&file, 0, &[1]).is_err());
        assert_eq!(synced, [false, true, false]);
    }
}
