//! Packs a shared folder into a GNU tar archive, and unpacks it into a new folder.
//!
//! Guests control a folder's contents, and can change them during a backup. Each entry is therefore
//! opened once, relative to its directory and without following a link, and then read only through
//! that descriptor. The file system's image is not stored, because a restore would have to mount
//! data from a repository.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, Read, Seek, Write};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, lchown};
use std::path::{Component, Path, PathBuf};
use std::time::SystemTime;

use hostd_backup::CHUNK_BYTES;
use rustix::fs::{AtFlags, CWD, Dir, FileType, Mode, OFlags, SeekFrom, Timespec, Timestamps};
use rustix::io::Errno;
use tar::{Archive, Builder, Entry, EntryType, GnuExtSparseHeader, Header};

/// Leaves room in `PATH_MAX` for the mount point of a restore.
const PATH_BYTES_MAX: usize = 3900;
/// Each level holds descriptors and a stack frame.
const DEPTH_MAX: usize = 256;
/// These bound the memory that a guest can make a backup use.
const EXTENTS_MAX: usize = 1 << 20;
const LINKS_BYTES_MAX: usize = 128 << 20;
/// A guest that keeps writing must not keep a backup running. Headers can outweigh the data.
const ARCHIVE_SIZES_MAX: u64 = 16;
/// One entry in this many begins a chunk, so that a change shifts only the entries near it.
const ENTRIES_PER_CHUNK: u64 = 128;
const BLOCK: u64 = 512;

struct Packer<'a> {
    archive: Builder<&'a mut dyn Write>,
    /// The first path of each file with several. The birth time detects a reused inode number.
    links: HashMap<(u64, Option<SystemTime>), PathBuf>,
    links_bytes: usize,
    bytes_left: u64,
}

/// Writes the folder at `root`, whose volume has `size_bytes`.
pub(super) fn pack(root: &Path, size_bytes: u64, output: &mut dyn Write) -> io::Result<()> {
    let mut packer = Packer {
        archive: Builder::new(output),
        links: HashMap::new(),
        links_bytes: 0,
        bytes_left: size_bytes.saturating_mul(ARCHIVE_SIZES_MAX),
    };
    packer.add(&File::open(root)?, Path::new("."), 0)?;
    packer.archive.finish()
}

impl Packer<'_> {
    /// A directory follows its entries, so that unpacking them does not change its time.
    fn add(&mut self, entry: &File, path: &Path, depth: usize) -> io::Result<()> {
        if depth > DEPTH_MAX || path.as_os_str().len() > PATH_BYTES_MAX {
            let limits = format!("{DEPTH_MAX} levels or {PATH_BYTES_MAX} bytes");
            return Err(exceeds(path, &format!("has more than {limits}")));
        }
        let metadata = entry.metadata()?;
        let kind = metadata.file_type();
        if kind.is_dir() {
            self.add_children(entry, path, depth)?;
        }
        let is_large = metadata.len() >= CHUNK_BYTES;
        if is_large || metadata.ino().is_multiple_of(ENTRIES_PER_CHUNK) {
            self.archive.get_mut().flush()?;
        }
        let (kind, target) = if kind.is_dir() {
            (EntryType::Directory, Vec::new())
        } else if kind.is_symlink() {
            let target = rustix::fs::readlinkat(entry, "", Vec::new())?;
            (EntryType::Symlink, target.into_bytes())
        } else if kind.is_fifo() {
            (EntryType::Fifo, Vec::new())
        } else if !kind.is_file() {
            // A socket means nothing without its process, and guests cannot create devices.
            return self.spend(path, BLOCK);
        } else if let Some(first) = self.earlier_link(path, &metadata)? {
            (EntryType::Link, first)
        } else {
            return self.add_file(entry, path, &metadata);
        };
        let mut header = self.header(kind, path, &target, &metadata)?;
        header.set_cksum();
        self.archive.append(&header, io::empty())
    }

    fn add_children(&mut self, directory: &File, path: &Path, depth: usize) -> io::Result<()> {
        for child in Dir::new(reopen(directory)?)? {
            let child = child?;
            let name = OsStr::from_bytes(child.file_name().to_bytes());
            if name == "." || name == ".." {
                continue;
            }
            let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            match rustix::fs::openat(directory, name, flags, Mode::empty()) {
                Err(Errno::NOENT) => self.spend(path, BLOCK)?,
                opened => self.add(&opened?.into(), &path.join(name), depth + 1)?,
            }
        }
        Ok(())
    }

    fn earlier_link(&mut self, path: &Path, metadata: &Metadata) -> io::Result<Option<Vec<u8>>> {
        let key = (metadata.ino(), metadata.created().ok());
        if let Some(first) = self.links.get(&key) {
            return Ok(Some(first.as_os_str().as_bytes().to_vec()));
        }
        if metadata.nlink() > 1 {
            self.links.insert(key, path.to_owned());
            self.links_bytes += path.as_os_str().len() + 64;
        }
        match self.links_bytes > LINKS_BYTES_MAX {
            true => Err(exceeds(path, "is one of too many files with hard links")),
            false => Ok(None),
        }
    }

    /// A file keeps the size in `metadata`. What it has lost since then is stored as zeros.
    fn add_file(&mut self, entry: &File, path: &Path, metadata: &Metadata) -> io::Result<()> {
        let (mut file, size) = (reopen(entry)?, metadata.len());
        let mut extents = extents(&file, path, size)?;
        let stored: u64 = extents.iter().map(|it| it.1).sum();
        self.spend(path, stored)?;
        let mut header = self.header(EntryType::Regular, path, &[], metadata)?;
        header.set_size(stored);
        let mut further = Vec::new();
        if stored < size {
            header.set_entry_type(EntryType::GNUSparse);
            extents.push((size, 0));
            further = describe_sparse(&mut header, size, &extents);
        }
        header.set_cksum();
        let output = self.archive.get_mut();
        output.write_all(header.as_bytes())?;
        output.write_all(&further)?;
        for (offset, length) in extents {
            file.seek(io::SeekFrom::Start(offset))?;
            io::copy(&mut (&file).chain(io::repeat(0)).take(length), output)?;
        }
        output.write_all(&[0; BLOCK as usize][..(stored.wrapping_neg() % BLOCK) as usize])?;
        match size >= CHUNK_BYTES {
            true => output.flush(),
            false => Ok(()),
        }
    }

    /// Writes the entries that precede a header, and returns that header without a checksum.
    fn header(
        &mut self,
        kind: EntryType,
        path: &Path,
        target: &[u8],
        metadata: &Metadata,
    ) -> io::Result<Header> {
        let name = path.as_os_str().as_bytes();
        self.spend(path, 3 * BLOCK + (name.len() + target.len()) as u64)?;
        let (sign, time) = match metadata.modified()?.duration_since(SystemTime::UNIX_EPOCH) {
            Ok(time) => ("", time),
            Err(before) => ("-", before.duration()),
        };
        let time = format!("{sign}{}.{:09}", time.as_secs(), time.subsec_nanos());
        (self.archive).append_pax_extensions([("mtime", time.as_bytes())])?;
        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        header.set_size(0);
        header.set_mode(metadata.mode() & 0o7777);
        header.set_uid(metadata.uid().into());
        header.set_gid(metadata.gid().into());
        header.set_mtime(metadata.mtime().try_into().unwrap_or(0));
        // The library's setters would normalize the target of a link.
        let fields = header.as_old_mut();
        for (field, text, long_kind) in [
            (&mut fields.name, name, EntryType::GNULongName),
            (&mut fields.linkname, target, EntryType::GNULongLink),
        ] {
            let length = text.len().min(field.len());
            field[..length].copy_from_slice(&text[..length]);
            if length < text.len() {
                let mut long = Header::new_gnu();
                long.set_entry_type(long_kind);
                long.set_size(text.len() as u64 + 1);
                (self.archive).append_data(&mut long, "@LongLink", text.chain(&b"\0"[..]))?;
            }
        }
        Ok(header)
    }

    fn spend(&mut self, path: &Path, bytes: u64) -> io::Result<()> {
        let left = self.bytes_left.checked_sub(bytes);
        let problem = "makes the archive many times larger than the folder";
        self.bytes_left = left.ok_or_else(|| exceeds(path, problem))?;
        Ok(())
    }
}

/// Opens the same inode for reading, whatever has become of its name.
fn reopen(entry: &File) -> io::Result<File> {
    File::open(format!("/proc/self/fd/{}", entry.as_raw_fd()))
}

/// The offsets and lengths of a file's data. All but the last are whole blocks of an archive.
fn extents(file: &File, path: &Path, size: u64) -> io::Result<Vec<(u64, u64)>> {
    let seek = |to| match rustix::fs::seek(file, to) {
        Err(Errno::NXIO) => Ok(size),
        found => found.map(|offset| offset.min(size)),
    };
    let (mut extents, mut end) = (Vec::new(), 0);
    while end < size {
        let start = seek(SeekFrom::Data(end))?;
        if start == size {
            break;
        }
        let hole = seek(SeekFrom::Hole(start))?.max(start + 1);
        let start = start - start % BLOCK;
        end = hole.next_multiple_of(BLOCK).min(size);
        extents.push((start, end - start));
        if extents.len() > EXTENTS_MAX {
            return Err(exceeds(path, "has too many holes"));
        }
    }
    Ok(extents)
}

/// Lists the first extents in the header, and returns the blocks that list the others.
fn describe_sparse(header: &mut Header, size: u64, extents: &[(u64, u64)]) -> Vec<u8> {
    let (mut rest, mut blocks) = (extents.iter(), Vec::new());
    let mut list = |slots: &mut [tar::GnuSparseHeader]| {
        for (slot, (offset, length)) in slots.iter_mut().zip(&mut rest) {
            slot.set_offset(*offset);
            slot.set_length(*length);
        }
        rest.len() > 0
    };
    if let Some(header) = header.as_gnu_mut() {
        let mut continues = list(&mut header.sparse);
        header.set_real_size(size);
        header.set_is_extended(continues);
        while continues {
            let mut block = GnuExtSparseHeader::new();
            continues = list(&mut block.sparse);
            block.set_is_extended(continues);
            blocks.extend_from_slice(block.as_bytes());
        }
    }
    blocks
}

fn exceeds(path: &Path, problem: &str) -> io::Error {
    let path = path.to_string_lossy().escape_debug().to_string();
    io::Error::other(format!("`{path:.200}` {problem}"))
}

/// Durably fills the empty folder at `root`, which no guest has yet. The archive is untrusted.
pub(super) fn unpack(input: &mut dyn Read, root: &Path) -> io::Result<()> {
    // Opened first, so that the sync reports all failed writes.
    let folder = File::open(root)?;
    let mut archive = Archive::new(input);
    archive.set_overwrite(false);
    archive.set_preserve_mtime(false);
    for entry in archive.entries()? {
        let mut entry = entry?;
        let name = entry.path()?.into_owned();
        let parts = name.components().filter(|it| *it != Component::CurDir);
        let is_inside = parts.clone().all(|it| matches!(it, Component::Normal(_)));
        let kind = entry.header().entry_type();
        let path = root.join(PathBuf::from_iter(parts));
        // The library refuses a parent that a link has placed outside the folder.
        let unpacked = is_inside
            && entry.unpack_in(root).map_err(|error| {
                io::Error::new(error.kind(), format!("{:?}", crate::report::chain(&error)))
            })?;
        if !unpacked {
            return Err(exceeds(&name, "is outside the folder"));
        }
        if kind.is_fifo() {
            // The library has created a regular file.
            fs::remove_file(&path)?;
            rustix::fs::mknodat(CWD, &path, FileType::Fifo, Mode::empty(), 0)?;
        }
        if !kind.is_hard_link() {
            set_attributes(&mut entry, &path)?;
        }
    }
    Ok(rustix::fs::syncfs(folder)?)
}

/// Does not follow a link at `path`.
fn set_attributes(entry: &mut Entry<'_, impl Read>, path: &Path) -> io::Result<()> {
    let header = entry.header();
    let id = |id: u64| u32::try_from(id).map_err(io::Error::other);
    lchown(path, Some(id(header.uid()?)?), Some(id(header.gid()?)?))?;
    if !path.symlink_metadata()?.is_symlink() {
        fs::set_permissions(path, Permissions::from_mode(header.mode()? & 0o7777))?;
    }
    let mut records = entry.pax_extensions()?.into_iter().flatten().flatten();
    let time = records.find(|it| it.key() == Ok("mtime"));
    let time = time.and_then(|it| it.value().ok()?.replace('.', "").parse::<i128>().ok());
    let time = time.ok_or_else(|| exceeds(path, "has no time"))?;
    let time = Timespec {
        tv_sec: time.div_euclid(1_000_000_000) as i64,
        tv_nsec: time.rem_euclid(1_000_000_000) as i64,
    };
    let times = Timestamps {
        last_access: time,
        last_modification: time,
    };
    Ok(rustix::fs::utimensat(
        CWD,
        path,
        &times,
        AtFlags::SYMLINK_NOFOLLOW,
    )?)
}

#[cfg(test)]
mod tests;
