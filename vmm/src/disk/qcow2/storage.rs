//! The file an image lies in.

#![allow(unsafe_code)] // UNSAFETY: preadv and pwritev on the addresses in `Pieces`.

use std::io;
use std::os::fd::RawFd;
use std::time::Duration;

use super::buffered;
use super::pieces::Pieces;
use crate::disk::io_uring::Ring;
use crate::disk::raw::RawFile;
use crate::disk::{Access, DiskOp, IoVec, flushed};

/// A file, or what a test takes for one. Calls complete before they return.
pub(super) trait Storage: Send {
    /// The end of what was ever written.
    fn end(&self) -> u64;

    /// The offset from which the file certainly reads as zeroes. A failed write may have left
    /// data beyond [`Self::end`].
    fn untouched_from(&self) -> u64 {
        self.end()
    }

    /// Whether a write may go beyond [`Self::end`], and the gap then reads as zeroes.
    fn grows(&self) -> bool;

    /// Reads all of `pieces`; what is beyond the end reads as zeroes.
    fn read(&self, offset: u64, pieces: &Pieces) -> io::Result<()>;

    /// Writes all of `pieces`.
    fn write(&mut self, offset: u64, pieces: &Pieces) -> io::Result<()>;

    /// Makes everything that was written durable.
    fn flush(&mut self) -> io::Result<()>;

    /// The file, for requests that are not waited for. They have to be known to stay within [`Self::end`].
    fn file(&self) -> Option<RawFd> {
        None
    }

    /// Gives space back; what is read there afterwards is zeroes or what was there before.
    fn punch(&mut self, offset: u64, len: u64) -> io::Result<()>;
}

impl dyn Storage + '_ {
    /// Reads bytes of our own.
    pub(super) fn read_bytes(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        Pieces::over(bytes, |pieces| self.read(offset, pieces))
    }

    /// Writes bytes of our own.
    pub(super) fn write_bytes(&mut self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        Pieces::over(bytes, |pieces| self.write(offset, pieces))
    }

    /// Writes zeroes.
    pub(super) fn write_zeroes(&mut self, offset: u64, len: u64) -> io::Result<()> {
        let mut zeroes = vec![0; len.min(ZEROES_AT_ONCE) as usize];
        let mut done = 0;
        while done < len {
            let here = (len - done).min(ZEROES_AT_ONCE);
            self.write_bytes(offset + done, &mut zeroes[..here as usize])?;
            done += here;
        }
        Ok(())
    }
}

const ZEROES_AT_ONCE: u64 = 64 << 10;
/// Most buffers of one system call (IOV_MAX).
const BUFFERS_MAX: usize = 1024;

/// How a file is written, so that a retry never hides lost data: see [`RawFile::defers_errors`].
enum Writes {
    /// Through the page cache of local storage, which reports lost data at the next flush.
    Cached,
    /// Directly to an NFS server. Unlike a blocking call, a request in a ring keeps the file locked
    /// until the server has answered, even if the process is killed.
    Direct(Box<Ring>),
    /// Through the page cache of an NFS client, waiting for the server after each write.
    Confirmed,
    /// Through the page cache of an NFS client, for jobs that fail as a whole. An error may concern
    /// any earlier write, so it is kept and fails all later writes and flushes.
    Deferred(Option<i32>),
}

/// A regular file or a block device.
pub(super) struct FileStorage {
    file: RawFile,
    end: u64,
    untouched_from: u64,
    writes: Writes,
}

impl FileStorage {
    /// A file that is only read, or written by a job that does not retry.
    pub(super) fn new(file: RawFile) -> Self {
        match file.defers_errors() {
            true => Self::with(file, Writes::Deferred(None)),
            false => Self::with(file, Writes::Cached),
        }
    }

    /// The top file of a disk. A write that fails for lack of space can be retried.
    pub(super) fn top(mut file: RawFile, access: Access) -> io::Result<Self> {
        if access == Access::ReadOnly || !file.is_on_nfs() {
            return Ok(Self::new(buffered(file)?));
        }
        match Ring::new().and_then(|ring| file.set_direct(true).map(|()| ring)) {
            Ok(ring) => Ok(Self::with(file, Writes::Direct(Box::new(ring)))),
            Err(error) => {
                eprintln!("vmm: a disk on NFS falls back to synchronous buffered I/O: {error}");
                Ok(Self::with(buffered(file)?, Writes::Confirmed))
            }
        }
    }

    fn with(file: RawFile, writes: Writes) -> Self {
        Self {
            end: file.size(),
            untouched_from: file.size(),
            file,
            writes,
        }
    }
}

/// Moves all of `pieces` with repeated calls; less only where the file ends.
fn transfer(
    offset: u64,
    pieces: &Pieces,
    mut call: impl FnMut(&[IoVec], i64) -> io::Result<usize>,
) -> io::Result<u64> {
    let mut rest: Option<Vec<IoVec>> = None;
    let mut done = 0;
    while done < pieces.len() {
        let list = rest.as_deref().unwrap_or(pieces.list());
        let at = i64::try_from(offset + done).map_err(|_| io::ErrorKind::InvalidInput)?;
        match call(&list[..list.len().min(BUFFERS_MAX)], at) {
            Ok(0) => break,
            Ok(moved) => {
                done += moved as u64;
                if done < pieces.len() {
                    IoVec::advance(rest.get_or_insert_with(|| pieces.list().to_vec()), moved);
                }
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(done)
}

/// [`transfer`] with `preadv` or `pwritev`.
fn transfer_blocking(
    file: RawFd,
    offset: u64,
    pieces: &Pieces,
    call: unsafe extern "C" fn(i32, *const libc::iovec, i32, i64) -> isize,
) -> io::Result<u64> {
    transfer(offset, pieces, |list, at| {
        // SAFETY: what `Pieces` holds is mapped, see there; the descriptor is open.
        let moved = unsafe { call(file, IoVec::as_raw(list), list.len() as i32, at) };
        usize::try_from(moved).map_err(|_| io::Error::last_os_error())
    })
}

/// Writes through an otherwise idle ring and waits for the result.
fn write_through(ring: &mut Ring, file: RawFd, offset: u64, pieces: &Pieces) -> io::Result<u64> {
    transfer(offset, pieces, |list, at| {
        let offset = at.cast_unsigned();
        // SAFETY: the memory of `Pieces` is mapped, and it, the list and the file outlive the loop
        // below, which ends only with the completion.
        unsafe { ring.submit(file, 0, DiskOp::Write { offset }, list) }?;
        loop {
            if ring.wait().is_err() {
                std::thread::sleep(Duration::from_millis(1));
            }
            let mut completion = None;
            ring.complete(&mut |_, result| completion = Some(result));
            if let Some(result) = completion {
                return result.map(|moved| moved as usize);
            }
        }
    })
}

impl Storage for FileStorage {
    fn end(&self) -> u64 {
        self.end
    }

    fn untouched_from(&self) -> u64 {
        self.untouched_from
    }

    fn grows(&self) -> bool {
        self.file.grows()
    }

    fn file(&self) -> Option<RawFd> {
        // Nothing would confirm a write that bypasses this type.
        (!matches!(self.writes, Writes::Confirmed)).then(|| self.file.fd())
    }

    fn read(&self, offset: u64, pieces: &Pieces) -> io::Result<()> {
        let done = transfer_blocking(self.file.fd(), offset, pieces, libc::preadv)?;
        if done < pieces.len() {
            pieces.zero_from(done);
        }
        Ok(())
    }

    fn write(&mut self, offset: u64, pieces: &Pieces) -> io::Result<()> {
        let file = self.file.fd();
        let cached = || transfer_blocking(file, offset, pieces, libc::pwritev);
        self.untouched_from = self.untouched_from.max(offset + pieces.len());
        let done = match &mut self.writes {
            Writes::Cached => cached(),
            Writes::Direct(ring) => write_through(ring, file, offset, pieces),
            Writes::Confirmed => self.file.confirm(cached()),
            Writes::Deferred(Some(errno)) => Err(io::Error::from_raw_os_error(*errno)),
            Writes::Deferred(first) => cached().inspect_err(|error| {
                *first = Some(error.raw_os_error().unwrap_or(libc::EIO));
            }),
        }?;
        self.end = self.end.max(offset + done);
        if done < pieces.len() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        flushed(match self.writes {
            Writes::Deferred(Some(errno)) => Err(io::Error::from_raw_os_error(errno)),
            _ => self.file.file().sync_data(),
        })
    }

    fn punch(&mut self, offset: u64, len: u64) -> io::Result<()> {
        let mode = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
        // SAFETY: takes no addresses.
        match unsafe { libc::fallocate(self.file.fd(), mode, offset as i64, len as i64) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }
}
