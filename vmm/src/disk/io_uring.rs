//! The ring that carries a disk's requests to the kernel and their completions back.

#![allow(unsafe_code)] // UNSAFETY: entries of the ring hold addresses; see `DiskBackend::submit`.

use std::io;
use std::os::fd::{AsRawFd, RawFd};

use io_uring::{IoUring, opcode, squeue, types};
use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

use super::budget::WORKERS_MAX;
use super::holes::HoleMap;
use super::lanes::Location;
use super::qcow2::cover::Frozen;
use super::raw::{RawFile, fallocate_mode};
use super::{Allocation, Blocks, DiskBackend, DiskOp, IoVec, flushed};

/// Requests that are handed to the kernel at once. More than that may be in flight.
const ENTRIES: u32 = 128;
/// Marks the token of a flush that must not be repeated.
const FINAL_FLUSH: u64 = 1 << 63;

/// Requests to files on their way through the kernel.
///
/// Files are not registered with it: a ring is taken apart in the background, and would hold the file, and with it the
/// volume's lock, for a while after the process has ended.
pub(super) struct Ring {
    ring: IoUring,
    event: EventFd,
}

impl Ring {
    /// An empty one, if the kernel lets us.
    pub(super) fn new() -> io::Result<Self> {
        let ring = IoUring::new(ENTRIES)?;
        let event = EventFd::new(EFD_NONBLOCK)?;
        ring.submitter().register_eventfd(event.as_raw_fd())?;
        // Linux applies the limits to each thread that uses the ring, also to later ones.
        ring.submitter()
            .register_iowq_max_workers(&mut [WORKERS_MAX; 2])?;
        Ok(Self { ring, event })
    }

    /// Takes a request to a file.
    ///
    /// # Safety
    /// As for [`DiskBackend::submit`]; the file stays open until completion.
    pub(super) unsafe fn submit(
        &mut self,
        file: RawFd,
        token: u64,
        op: DiskOp,
        buffers: &[IoVec],
    ) -> io::Result<()> {
        let entry = entry(file, op, buffers).user_data(token);
        // SAFETY: the caller's promise is passed on.
        unsafe { self.push(entry) }
    }

    /// Takes a request that reserves space in a file and extends it.
    ///
    /// # Safety
    /// The file stays open until completion.
    pub(super) unsafe fn preallocate(
        &mut self,
        file: RawFd,
        token: u64,
        offset: u64,
        len: u64,
    ) -> io::Result<()> {
        let entry = opcode::Fallocate::new(types::Fd(file), len).offset(offset);
        // SAFETY: the entry names no memory, and the caller keeps the file open.
        unsafe { self.push(entry.build().user_data(token)) }
    }

    /// # Safety
    /// The file and the memory that `entry` names stay valid until its completion.
    unsafe fn push(&mut self, entry: squeue::Entry) -> io::Result<()> {
        // SAFETY: the caller keeps the buffers, and the array that names them, valid until completion.
        if unsafe { self.ring.submission().push(&entry) }.is_ok() {
            return Ok(());
        }
        self.commit()?;
        // SAFETY: as above.
        unsafe { self.ring.submission().push(&entry) }.map_err(|_| io::ErrorKind::WouldBlock.into())
    }

    /// Lets everything submitted so far begin.
    pub(super) fn commit(&mut self) -> io::Result<()> {
        // Completions that did not fit into the ring arrive only with a system call.
        if self.ring.submission().is_empty() && !self.ring.submission().cq_overflow() {
            return Ok(());
        }
        loop {
            match self.ring.submit() {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => return result.map(drop),
            }
        }
    }

    /// Hands out completions.
    pub(super) fn complete(&mut self, done: &mut dyn FnMut(u64, io::Result<u32>)) {
        for completion in self.ring.completion() {
            let result = completion.result();
            let result = u32::try_from(result).map_err(|_| io::Error::from_raw_os_error(-result));
            done(completion.user_data(), result);
        }
    }

    /// Lets everything begin and blocks until there is a completion.
    pub(super) fn wait(&mut self) -> io::Result<()> {
        loop {
            match self.ring.submit_and_wait(1) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => return result.map(drop),
            }
        }
    }

    /// Signals completions on another event.
    pub(super) fn set_event(&mut self, event: EventFd) -> io::Result<()> {
        self.ring.submitter().unregister_eventfd()?;
        self.ring.submitter().register_eventfd(event.as_raw_fd())?;
        self.event = event;
        Ok(())
    }

    /// Readable while there may be completions.
    pub(super) fn event(&self) -> &EventFd {
        &self.event
    }
}

fn entry(file: RawFd, op: DiskOp, buffers: &[IoVec]) -> squeue::Entry {
    let file = types::Fd(file);
    let (iovecs, count) = (IoVec::as_raw(buffers), buffers.len() as u32);
    match (op, fallocate_mode(op)) {
        (DiskOp::Read { offset }, _) => opcode::Readv::new(file, iovecs, count)
            .offset(offset)
            .build(),
        (DiskOp::Write { offset }, _) => opcode::Writev::new(file, iovecs, count)
            .offset(offset)
            .build(),
        (_, Some((mode, offset, len))) => opcode::Fallocate::new(file, len)
            .offset(offset)
            .mode(mode)
            .build(),
        (_, None) => opcode::Fsync::new(file)
            .flags(types::FsyncFlags::DATASYNC)
            .build(),
    }
}

/// Discards a range of a block device (Linux 6.12). Punching a hole would need the device to
/// support write-zeroes, which thin volumes do not.
fn device_discard(device: RawFd, offset: u64, len: u64) -> squeue::Entry {
    const BLOCK_URING_CMD_DISCARD: u32 = 0x1200;
    opcode::UringCmd16::new(types::Fd(device), BLOCK_URING_CMD_DISCARD)
        .addr(Some(offset))
        .cmd(u128::from(len).to_le_bytes())
        .build()
        // The device mapper may reject a non-blocking attempt as unsupported.
        .flags(squeue::Flags::ASYNC)
}

/// A raw volume behind an io_uring.
pub struct UringDisk {
    /// Before the file: a ring that goes away waits for its requests.
    ring: Ring,
    file: RawFile,
    holes: HoleMap,
}

impl UringDisk {
    /// A ring of its own for `file`; gives the file back where the kernel refuses one.
    pub fn new(file: RawFile) -> Result<Self, (RawFile, io::Error)> {
        match Ring::new() {
            Ok(ring) => Ok(Self {
                ring,
                file,
                holes: HoleMap::default(),
            }),
            Err(error) => Err((file, error)),
        }
    }
}

impl DiskBackend for UringDisk {
    fn size(&self) -> u64 {
        self.file.size()
    }

    unsafe fn submit(&mut self, token: u64, op: DiskOp, buffers: &[IoVec]) -> io::Result<()> {
        self.holes.note(op, buffers);
        if let DiskOp::Discard { offset, len } = op
            && !self.file.grows()
        {
            let entry = device_discard(self.file.fd(), offset, len).user_data(token);
            // SAFETY: the entry names no memory, and the file is open as long as the ring.
            return unsafe { self.ring.push(entry) };
        }
        let is_final = op == DiskOp::Flush && !self.file.is_direct_device();
        let token = if is_final { token | FINAL_FLUSH } else { token };
        // SAFETY: the caller's promise is passed on; the file is open as long as the ring.
        unsafe { self.ring.submit(self.file.fd(), token, op, buffers) }
    }

    fn commit(&mut self) -> io::Result<()> {
        self.ring.commit()
    }

    fn complete(&mut self, done: &mut dyn FnMut(u64, io::Result<u32>)) {
        self.ring
            .complete(&mut |token, result| match token & FINAL_FLUSH {
                0 => done(token, result),
                _ => done(token & !FINAL_FLUSH, flushed(result)),
            });
    }

    fn wait(&mut self) -> io::Result<()> {
        self.ring.wait()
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

    fn locate(&mut self, op: DiskOp, buffers: &[IoVec]) -> Option<Location> {
        let (DiskOp::Read { offset } | DiskOp::Write { offset }) = op else {
            return None;
        };
        self.holes.note(op, buffers);
        let file = self.file.fd();
        Some(Location { file, offset })
    }

    fn frozen(&self) -> Option<Frozen> {
        Frozen::raw(&self.file)
    }

    fn set_completion_event(&mut self, event: EventFd) -> io::Result<()> {
        self.ring.set_event(event)
    }

    fn completion_event(&self) -> &EventFd {
        self.ring.event()
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::super::raw::BlockingDisk;
    use super::super::{Access, open};
    use super::*;
    use std::io::Write;

    pub(in crate::disk) fn volume() -> RawFile {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&[7; 8192]).unwrap();
        RawFile::new(file.into(), Access::ReadWrite).unwrap()
    }

    fn run(disk: &mut dyn DiskBackend, op: DiskOp, buffers: &[IoVec]) -> io::Result<u32> {
        // SAFETY: the buffers outlive the loop below, which ends with the completion.
        unsafe { disk.submit(42, op, buffers) }.unwrap();
        disk.commit().unwrap();
        let mut outcome = None;
        while outcome.is_none() {
            disk.wait().unwrap();
            disk.complete(&mut |token, result| {
                assert_eq!(token, 42);
                outcome = Some(result);
            });
        }
        // The kernel signals it right behind the completion, which another thread may see in between.
        while disk.completion_event().read().is_err() {
            std::thread::yield_now();
        }
        outcome.unwrap()
    }

    /// Every backend is held to the same.
    pub(in crate::disk) fn behaves(disk: &mut dyn DiskBackend) {
        let mut data = [1_u8; 1024];
        let buffers = [
            IoVec::new(data.as_mut_ptr(), 512),
            IoVec::new(data[512..].as_mut_ptr(), 512),
        ];
        assert_eq!(disk.size(), 8192);
        assert_eq!(
            run(disk, DiskOp::Write { offset: 4096 }, &buffers).unwrap(),
            1024
        );
        assert_eq!(run(disk, DiskOp::Flush, &[]).unwrap(), 0);
        data.fill(0);
        assert_eq!(
            run(disk, DiskOp::Read { offset: 4096 - 512 }, &buffers).unwrap(),
            1024
        );
        assert_eq!((data[0], data[511], data[512], data[1023]), (7, 7, 1, 1));
        assert_eq!(
            run(disk, DiskOp::Read { offset: 8192 - 512 }, &buffers).unwrap(),
            512,
            "short at the end"
        );
        match run(
            disk,
            DiskOp::Discard {
                offset: 4096,
                len: 4096,
            },
            &[],
        ) {
            Ok(_) => {
                run(disk, DiskOp::Read { offset: 4096 }, &buffers).unwrap();
                assert_eq!(data, [0; 1024]);
            }
            Err(error) => assert_eq!(error.raw_os_error(), Some(libc::EOPNOTSUPP)),
        }
        // Any sector goes from and to any memory, in any pieces.
        let mut memory = vec![0_u8; 8192 + 1];
        for sector in 0..16_u8 {
            let (first, second) = memory[usize::from(sector)..][..512].split_at_mut(200);
            first.fill(sector);
            second.fill(sector + 100);
            let pieces = [first, second].map(|piece| IoVec::new(piece.as_mut_ptr(), piece.len()));
            let offset = u64::from(sector) * 512;
            assert_eq!(run(disk, DiskOp::Write { offset }, &pieces).unwrap(), 512);
        }
        let (first, second) = memory[1..].split_at_mut(4097);
        let pieces = [first, second].map(|piece| IoVec::new(piece.as_mut_ptr(), piece.len()));
        assert_eq!(
            run(disk, DiskOp::Read { offset: 0 }, &pieces).unwrap(),
            8192
        );
        for (sector, bytes) in (0..).zip(memory[1..].chunks(512)) {
            assert_eq!(bytes[..200], [sector; 200]);
            assert_eq!(bytes[200..], [sector + 100; 312]);
        }
        assert_eq!(disk.size(), 8192);
    }

    #[test]
    fn blocking_calls_behave() {
        behaves(&mut BlockingDisk::new(volume()).unwrap());
    }

    #[test]
    fn io_uring_behaves() {
        match UringDisk::new(volume()) {
            Ok(mut disk) => behaves(&mut disk),
            Err((_, error)) => println!("skipped: this kernel refuses io_uring: {error}"),
        }
    }

    #[test]
    fn more_requests_than_entries_are_carried() {
        let Ok(mut disk) = UringDisk::new(volume()) else {
            println!("skipped: this kernel refuses io_uring");
            return;
        };
        let mut data = [0_u8; 512];
        let buffers = [IoVec::new(data.as_mut_ptr(), 512)];
        let count = u64::from(ENTRIES) * 3;
        for token in 0..count {
            // SAFETY: the buffers live until all completions are seen.
            unsafe { disk.submit(token, DiskOp::Read { offset: 0 }, &buffers) }.unwrap();
        }
        disk.commit().unwrap();
        let mut seen = std::collections::BTreeSet::new();
        while seen.len() < count as usize {
            disk.wait().unwrap();
            disk.complete(&mut |token, result| {
                assert_eq!(result.unwrap(), 512);
                assert!(seen.insert(token));
            });
        }
    }

    #[test]
    fn a_volume_is_free_as_soon_as_its_disk_is_gone() {
        use rustix::fs::{FlockOperation, flock};
        let named = tempfile::NamedTempFile::new().unwrap();
        named.as_file().set_len(8192).unwrap();
        let open = || {
            std::fs::File::options()
                .read(true)
                .write(true)
                .open(named.path())
                .unwrap()
        };
        for round in 0..20 {
            let file = open();
            flock(&file, FlockOperation::NonBlockingLockExclusive)
                .unwrap_or_else(|errno| panic!("round {round}: {errno}"));
            let file = RawFile::new(file.into(), Access::ReadWrite).unwrap();
            let Ok(mut disk) = UringDisk::new(file) else {
                return println!("skipped: this kernel refuses io_uring");
            };
            let mut data = [1_u8; 512];
            let buffers = [IoVec::new(data.as_mut_ptr(), 512)];
            run(&mut disk, DiskOp::Write { offset: 0 }, &buffers).unwrap();
            assert!(flock(open(), FlockOperation::NonBlockingLockExclusive).is_err());
        }
    }

    #[test]
    fn some_backend_always_opens() {
        let file = tempfile::tempfile().unwrap();
        file.set_len(4096).unwrap();
        assert_eq!(open(file.into(), Access::ReadWrite).unwrap().size(), 4096);
    }

    #[test]
    fn a_thread_that_submits_later_has_the_limit_on_kernel_workers() {
        if IoUring::new(1).is_err() {
            return println!("skipped: this kernel refuses io_uring");
        }
        let mut disk = UringDisk::new(volume()).unwrap();
        let submitter = std::thread::spawn(move || {
            run(&mut disk, DiskOp::Flush, &[]).unwrap();
            // Zeroes only query the calling thread's limits.
            let (ring, mut limits) = (disk.ring.ring.submitter(), [0; 2]);
            ring.register_iowq_max_workers(&mut limits).unwrap();
            limits
        });
        assert_eq!(submitter.join().unwrap(), [WORKERS_MAX; 2]);
    }
}
