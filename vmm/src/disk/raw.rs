//! Raw files and block devices: offset on the disk is offset in the file.

#![allow(unsafe_code)] // UNSAFETY: preadv and pwritev on addresses in guest memory; see `DiskBackend::submit`.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};

use rustix::fs::{NFS_SUPER_MAGIC, OFlags, fcntl_getfl, fcntl_setfl, fstatfs};
use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

use super::holes::HoleMap;
use super::qcow2::cover::Frozen;
use super::{Access, Allocation, Blocks, DiskBackend, DiskOp, IoVec, flushed};

#[cfg(test)]
thread_local! {
    /// How often this thread has asked a file for its holes.
    pub(super) static SEEKS: std::cell::Cell<u32> = const { std::cell::Cell::new(0) };
}

/// A volume's descriptor cannot be a disk.
#[derive(Debug, thiserror::Error)]
pub enum OpenRawError {
    /// Neither a regular file nor a block device.
    #[error("a volume must be a regular file or a block device")]
    NotAVolume,
    /// A writable disk needs a descriptor that is.
    #[error("the volume is not open for writing")]
    NotWritable,
    /// Blocks of a size that no driver expects.
    #[error("the volume has blocks of {bytes} bytes; 512 and 4096 are supported")]
    BlockSize {
        /// As the device says.
        bytes: u32,
    },
    /// The kernel refused.
    #[error("could not examine the volume")]
    Examine(#[from] io::Error),
}

/// A regular file or a block device that is a disk.
#[derive(Debug)]
pub struct RawFile {
    file: File,
    size: u64,
    /// A regular file, which a write can make longer.
    grows: bool,
    /// An image in it must not make it longer.
    is_fixed: bool,
    /// Past the host's page cache.
    direct: bool,
    on_nfs: bool,
    blocks: Blocks,
}

/// Asks a block device for one of its numbers.
fn ask(file: &File, request: libc::Ioctl) -> io::Result<u32> {
    let mut answer: libc::c_int = 0;
    // SAFETY: these requests write one int, which `answer` is.
    let result = unsafe { libc::ioctl(file.as_raw_fd(), request, &raw mut answer) };
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    u32::try_from(answer).map_err(|_| io::ErrorKind::InvalidData.into())
}

/// Requests to block devices (`linux/fs.h`): logical block, physical block, optimal size.
const BLKSSZGET: libc::Ioctl = 0x1268;
const BLKPBSZGET: libc::Ioctl = 0x127b;
const BLKIOOPT: libc::Ioctl = 0x1279;

fn device_blocks(file: &File) -> io::Result<Blocks> {
    let logical = ask(file, BLKSSZGET)?;
    let physical = ask(file, BLKPBSZGET)?.clamp(logical, 1 << 20);
    Ok(Blocks {
        logical,
        physical: 1 << physical.ilog2(),
        optimal: ask(file, BLKIOOPT)?,
        discard: physical.max(4096),
    })
}

impl RawFile {
    /// Examines an open descriptor.
    pub fn new(fd: OwnedFd, access: Access) -> Result<Self, OpenRawError> {
        use std::os::unix::fs::{FileTypeExt, MetadataExt};
        let mut file = File::from(fd);
        let metadata = file.metadata()?;
        let kind = metadata.file_type();
        // In tests, a file with the sticky bit stands in for a block device.
        let stands_in = cfg!(test) && metadata.mode() & libc::S_ISVTX != 0;
        if !kind.is_file() && !kind.is_block_device() {
            return Err(OpenRawError::NotAVolume);
        }
        let flags = fcntl_getfl(&file).map_err(io::Error::from)?;
        if access == Access::ReadWrite && flags & OFlags::ACCMODE != OFlags::RDWR {
            return Err(OpenRawError::NotWritable);
        }
        let size = file.seek(SeekFrom::End(0))?;
        let blocks = if kind.is_file() {
            Blocks::default()
        } else {
            device_blocks(&file)?
        };
        if !matches!(blocks.logical, 512 | 4096) {
            return Err(OpenRawError::BlockSize {
                bytes: blocks.logical,
            });
        }
        Ok(Self {
            on_nfs: fstatfs(&file).map_err(io::Error::from)?.f_type == NFS_SUPER_MAGIC,
            file,
            size,
            grows: kind.is_file(),
            is_fixed: !kind.is_file() || stands_in,
            direct: flags.contains(OFlags::DIRECT),
            blocks,
        })
    }

    /// The same open file under another descriptor.
    pub(super) fn try_clone(&self) -> io::Result<Self> {
        let file = self.file.try_clone()?;
        Ok(Self { file, ..*self })
    }

    /// In bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Looks how large it is now. It is to be `size`, so it may be longer but not shorter than that.
    pub fn resize(&mut self, size: u64) -> io::Result<u64> {
        let there = self.file.seek(SeekFrom::End(0))?;
        if size < self.size || there < size {
            return Err(io::Error::from_raw_os_error(libc::EOPNOTSUPP));
        }
        self.size = size;
        Ok(size)
    }

    /// Which blocks it is made of.
    pub fn blocks(&self) -> Blocks {
        self.blocks
    }

    /// Whether a write behind its end makes it longer.
    pub fn grows(&self) -> bool {
        self.grows
    }

    /// Whether an image in it has to wait for somebody else to extend it.
    pub(super) fn is_fixed(&self) -> bool {
        self.is_fixed
    }

    /// Whether this is a block device with direct I/O, on which a rejected flush loses nothing.
    pub(super) fn is_direct_device(&self) -> bool {
        self.direct && !self.grows
    }

    /// Whether the file is on an NFS server.
    pub(super) fn is_on_nfs(&self) -> bool {
        self.on_nfs
    }

    /// Treats a local file as if it were on an NFS server.
    #[cfg(test)]
    pub(super) fn assume_nfs(self) -> Self {
        let on_nfs = true;
        Self { on_nfs, ..self }
    }

    /// Whether a write can succeed in the page cache and be refused by the server later.
    ///
    /// Linux then drops the data. It returns `ENOSPC` or `EDQUOT` from the next write to the file,
    /// and no longer from `fsync` (`nfs_file_write`). Retrying that write would hide the loss.
    pub(super) fn defers_errors(&self) -> bool {
        self.on_nfs && !self.direct
    }

    /// Waits until the server has accepted a buffered write, so that an error belongs to that
    /// write. The file must have no other write in flight.
    pub(super) fn confirm<T>(&self, written: io::Result<T>) -> io::Result<T> {
        let synced = self.file.sync_data();
        written.and_then(|written| synced.map(|()| written))
    }

    /// Whether it is read and written past the host's page cache, by all who share this open file. Requests have to be aligned then.
    pub fn set_direct(&mut self, direct: bool) -> io::Result<()> {
        if direct != self.direct {
            let mut flags = fcntl_getfl(&self.file)?;
            flags.set(OFlags::DIRECT, direct);
            fcntl_setfl(&self.file, flags)?;
            self.direct = direct;
        }
        Ok(())
    }

    /// The same for two descriptors of one file or device.
    pub fn identity(&self) -> io::Result<(u64, u64)> {
        use std::os::unix::fs::MetadataExt;
        let metadata = self.file.metadata()?;
        Ok(match self.grows {
            true => (metadata.dev(), metadata.ino()),
            false => (u64::MAX, metadata.rdev()),
        })
    }

    /// Where so many bytes are, if the file has them. It goes through the page cache from then on: who reads there aligns nothing.
    pub fn place(&mut self, offset: u64, len: u64) -> Option<(RawFd, u64)> {
        let inside = offset.checked_add(len).is_some_and(|end| end <= self.size);
        (inside && self.set_direct(false).is_ok()).then(|| (self.fd(), offset))
    }

    /// Asks the file system, which can be slow; a disk asks its [`HoleMap`].
    pub(super) fn allocation(&self, offset: u64, len: u64) -> io::Result<(Allocation, u64)> {
        use rustix::fs::{SeekFrom, seek};
        use rustix::io::Errno;
        #[cfg(test)]
        SEEKS.set(SEEKS.get() + 1);
        match seek(&self.file, SeekFrom::Data(offset)) {
            Ok(data) if data > offset => Ok((Allocation::Hole, len.min(data - offset))),
            Ok(_) => {
                let hole = seek(&self.file, SeekFrom::Hole(offset))?;
                Ok((Allocation::Data, hole.saturating_sub(offset).clamp(1, len)))
            }
            Err(Errno::NXIO) => Ok((Allocation::Hole, len)),
            // Block devices do not report holes.
            Err(Errno::INVAL | Errno::OPNOTSUPP) => Ok((Allocation::Data, len)),
            Err(errno) => Err(errno.into()),
        }
    }

    /// The open file.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// The descriptor's number.
    pub fn fd(&self) -> RawFd {
        self.file.as_raw_fd()
    }
}

/// How `fallocate` is asked for an operation, if it is one for it.
pub(super) fn fallocate_mode(op: DiskOp) -> Option<(i32, u64, u64)> {
    match op {
        DiskOp::Read { .. } | DiskOp::Write { .. } | DiskOp::Flush => None,
        DiskOp::Discard { offset, len }
        | DiskOp::WriteZeroes {
            offset,
            len,
            unmap: true,
        } => Some((
            libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE,
            offset,
            len,
        )),
        DiskOp::WriteZeroes {
            offset,
            len,
            unmap: false,
        } => Some((
            libc::FALLOC_FL_ZERO_RANGE | libc::FALLOC_FL_KEEP_SIZE,
            offset,
            len,
        )),
    }
}

/// Carries requests out one after the other, on the thread that submits them.
#[derive(Debug)]
pub struct BlockingDisk {
    file: RawFile,
    holes: HoleMap,
    done: VecDeque<(u64, io::Result<u32>)>,
    event: EventFd,
}

impl BlockingDisk {
    /// Over an examined file.
    pub fn new(file: RawFile) -> io::Result<Self> {
        Ok(Self {
            file,
            holes: HoleMap::default(),
            done: VecDeque::new(),
            event: EventFd::new(EFD_NONBLOCK)?,
        })
    }
}

impl DiskBackend for BlockingDisk {
    fn size(&self) -> u64 {
        self.file.size()
    }

    unsafe fn submit(&mut self, token: u64, op: DiskOp, buffers: &[IoVec]) -> io::Result<()> {
        self.holes.note(op, buffers);
        let fd = self.file.fd();
        let (iovecs, count) = (IoVec::as_raw(buffers), buffers.len() as i32);
        let result = match (op, fallocate_mode(op)) {
            // SAFETY: the caller keeps the buffers valid until completion, which is at once.
            (DiskOp::Read { offset }, _) => unsafe {
                libc::preadv(fd, iovecs, count, offset as i64)
            },
            // SAFETY: as above.
            (DiskOp::Write { offset }, _) => unsafe {
                libc::pwritev(fd, iovecs, count, offset as i64)
            },
            (_, Some((mode, offset, len))) => {
                // SAFETY: takes no addresses.
                unsafe { libc::fallocate(fd, mode, offset as i64, len as i64) as isize }
            }
            // SAFETY: takes no addresses.
            (_, None) => unsafe { libc::fdatasync(fd) as isize },
        };
        let result = if result < 0 {
            Err(io::Error::last_os_error())
        } else {
            Ok(result as u32)
        };
        let result = match op {
            DiskOp::Flush => flushed(result),
            DiskOp::Write { .. } if self.file.defers_errors() => self.file.confirm(result),
            _ => result,
        };
        self.done.push_back((token, result));
        Ok(())
    }

    fn commit(&mut self) -> io::Result<()> {
        if !self.done.is_empty() {
            self.event.write(1)?;
        }
        Ok(())
    }

    fn complete(&mut self, done: &mut dyn FnMut(u64, io::Result<u32>)) {
        while let Some((token, result)) = self.done.pop_front() {
            done(token, result);
        }
    }

    fn wait(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn resize(&mut self, size: u64) -> io::Result<u64> {
        self.holes = HoleMap::default();
        self.file.resize(size)
    }

    fn place(&mut self, offset: u64, len: u64) -> Option<(RawFd, u64)> {
        self.file.place(offset, len)
    }

    fn blocks(&self) -> Blocks {
        self.file.blocks()
    }

    fn allocation(&mut self, offset: u64, len: u64) -> io::Result<(Allocation, u64)> {
        self.holes.allocation(&self.file, offset, len)
    }

    fn frozen(&self) -> Option<Frozen> {
        Frozen::raw(&self.file)
    }

    fn set_completion_event(&mut self, event: EventFd) -> io::Result<()> {
        self.event = event;
        Ok(())
    }

    fn completion_event(&self) -> &EventFd {
        &self.event
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_and_block_devices_are_volumes() {
        let (pipe, _) = io::pipe().unwrap();
        assert!(matches!(
            RawFile::new(pipe.into(), Access::ReadOnly),
            Err(OpenRawError::NotAVolume)
        ));
    }

    #[test]
    fn a_writable_disk_needs_a_writable_file() {
        let named = tempfile::NamedTempFile::new().unwrap();
        named.as_file().set_len(1 << 20).unwrap();
        let read_only = || File::open(named.path()).unwrap().into();
        assert!(matches!(
            RawFile::new(read_only(), Access::ReadWrite),
            Err(OpenRawError::NotWritable)
        ));
        assert_eq!(
            RawFile::new(read_only(), Access::ReadOnly).unwrap().size(),
            1 << 20
        );
    }
}
