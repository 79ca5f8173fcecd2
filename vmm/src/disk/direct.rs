//! A disk whose file is read and written past the host's page cache (`O_DIRECT`): its guest has a cache of its own, the host's memory does
//! not fill with what is to be written, and an error comes with the write that it is about.
//!
//! ```text
//!   submit ─► memory as the storage wants it? ── yes ─────────────────► disk below ─► complete
//!                            └── no ─► through a buffer of ours ────────────┘
//!                                      (all taken: waits for one)
//! ```

#![allow(unsafe_code)] // UNSAFETY: guest memory is known by address only; see `DiskBackend::submit`.

use std::collections::VecDeque;
use std::io;
use std::os::fd::RawFd;

use rustix::fs::{AtFlags, StatxFlags, statx};
use vmm_sys_util::eventfd::EventFd;

use super::lanes::Location;
use super::qcow2::cover::Frozen;
use super::raw::RawFile;
use super::{Allocation, Blocks, DiskBackend, DiskOp, Held, IoVec};

/// How many requests go through buffers of ours at once.
const BOUNCES: usize = 8;
/// Bytes of a buffer, a multiple of any block. Of a longer request so much is done, and its caller asks for the rest.
const BOUNCE_LEN: usize = 128 << 10;
/// What any storage takes as the beginning of a buffer.
const PAGE: usize = 4096;

/// What requests have to be like, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Alignment {
    /// Addresses in memory are multiples of this.
    memory: usize,
    /// So are offsets, and the length of each buffer, of this.
    block: usize,
}

/// Why a file goes through the page cache.
#[derive(Debug, thiserror::Error)]
pub(super) enum CachedError {
    /// Or the kernel does not say how.
    #[error("the file system does not support direct I/O")]
    Unsupported,
    /// They are smaller than what it can read and write.
    #[error("the disk uses {disk}-byte blocks, but its storage uses {storage}-byte blocks")]
    Blocks { disk: u32, storage: usize },
    /// The kernel refused.
    #[error("could not enable direct I/O")]
    Refused(#[from] io::Error),
}

/// Has a file read and written past the page cache from now on, and says what it wants then.
pub(super) fn begin(file: &mut RawFile) -> Result<Alignment, CachedError> {
    let alignment = Alignment::for_sectors(file, file.blocks().logical)?;
    file.set_direct(true)?;
    Ok(alignment)
}

impl Alignment {
    /// For I/O through the page cache.
    pub(super) const ANY: Self = Self {
        memory: 1,
        block: 1,
    };

    /// Suits every file that allows direct I/O with sectors of this size.
    pub(super) fn of_sectors(bytes: u32) -> Self {
        Self {
            memory: PAGE,
            block: bytes as usize,
        }
    }

    /// The unit of offsets and lengths.
    pub(super) fn block(&self) -> u64 {
        self.block as u64
    }

    /// What direct I/O on `file` requires, if it allows requests in multiples of `disk` bytes.
    pub(super) fn for_sectors(file: &RawFile, disk: u32) -> Result<Self, CachedError> {
        let alignment = Self::of(file)?;
        if !(disk as usize).is_multiple_of(alignment.block) {
            let storage = alignment.block;
            return Err(CachedError::Blocks { disk, storage });
        }
        Ok(alignment)
    }

    fn of(file: &RawFile) -> Result<Self, CachedError> {
        if file.is_on_nfs() {
            // It takes anything, and says nothing.
            let (memory, block) = (1, 1);
            return Ok(Self { memory, block });
        }
        let asked = StatxFlags::DIOALIGN;
        let said = statx(file.file(), "", AtFlags::EMPTY_PATH, asked).map_err(io::Error::from)?;
        let (memory, block) = (said.stx_dio_mem_align, said.stx_dio_offset_align);
        if said.stx_mask & asked.bits() == 0 || memory == 0 || block == 0 {
            return Err(CachedError::Unsupported);
        }
        Ok(Self {
            memory: memory as usize,
            block: block as usize,
        })
    }

    /// Whether `buffers` can be transferred at `offset` as they are.
    pub(super) fn suits_at(&self, offset: u64, buffers: &[IoVec]) -> bool {
        offset.is_multiple_of(self.block as u64) && self.suits(buffers)
    }

    fn suits(&self, buffers: &[IoVec]) -> bool {
        buffers.iter().all(|buffer| {
            buffer.address().is_multiple_of(self.memory) && buffer.len().is_multiple_of(self.block)
        })
    }
}

/// A buffer of ours, and the request that has it.
struct Bounce {
    /// Nothing until it is needed for the first time.
    memory: Vec<u8>,
    /// What of it the request is for.
    part: [IoVec; 1],
    held: Option<Held>,
}

impl Bounce {
    const EMPTY: Self = Self {
        memory: Vec::new(),
        part: [IoVec::NONE],
        held: None,
    };

    /// Begins a request for as much of it as fits.
    fn begin(
        &mut self,
        held: Held,
        alignment: Alignment,
        disk: &mut dyn DiskBackend,
    ) -> io::Result<()> {
        let from = alignment.memory.max(PAGE);
        if self.memory.is_empty() {
            self.memory = vec![0; BOUNCE_LEN + from];
        }
        let start = self.memory.as_ptr().align_offset(from);
        let ours = self.memory[start..][..BOUNCE_LEN].as_mut_ptr();
        let (token, op) = (held.token, held.op);
        // SAFETY: the request's completion has not been handed out.
        let wanted = unsafe { held.buffers() }.iter().map(IoVec::len).sum();
        let len = BOUNCE_LEN.min(wanted);
        let len = match op {
            DiskOp::Read { .. } => len.next_multiple_of(alignment.block),
            _ => len,
        };
        self.part = [IoVec::new(ours, len)];
        self.held = Some(held);
        if let DiskOp::Write { .. } = op {
            self.copy(len);
        }
        // SAFETY: `part` and `memory` are left alone until completion, and outlive the disk if that has not come; see `drop`.
        let begun = unsafe { disk.submit(token, op, &self.part) };
        if begun.is_err() {
            self.held = None;
        }
        begun
    }

    /// What its request's completion means for who asked.
    fn end(&mut self, result: io::Result<u32>) -> io::Result<u32> {
        let moved = match (&self.held, result) {
            (Some(held), Ok(moved)) if matches!(held.op, DiskOp::Read { .. }) => {
                Ok(self.copy(moved as usize) as u32)
            }
            (_, result) => result,
        };
        self.held = None;
        moved
    }

    /// Copies so many bytes, or as many as there are, to where a read wants them or from where a write has them.
    fn copy(&mut self, len: usize) -> usize {
        let Some(held) = &self.held else {
            return 0;
        };
        let [ours] = self.part;
        let len = len.min(ours.len());
        let mut done = 0;
        // SAFETY: the request's completion has not been handed out.
        for buffer in unsafe { held.buffers() } {
            let here = buffer.len().min(len - done);
            let (ours, theirs) = (ours.start().wrapping_add(done), buffer.start());
            let (from, to) = match held.op {
                DiskOp::Write { .. } => (theirs, ours),
                _ => (ours, theirs),
            };
            // SAFETY: `here` bytes are left in both. The submitter keeps its own mapped until completion; they are not ours.
            unsafe { std::ptr::copy_nonoverlapping(from, to, here) };
            done += here;
        }
        done
    }
}

/// A disk over a file for which [`begin`] was called.
pub(super) struct DirectDisk {
    disk: Box<dyn DiskBackend>,
    alignment: Alignment,
    /// As many as there ever are: the disk has addresses in it.
    bounces: Vec<Bounce>,
    /// Requests for which there was none.
    waiting: VecDeque<Held>,
}

impl DirectDisk {
    pub(super) fn new(disk: Box<dyn DiskBackend>, alignment: Alignment) -> Self {
        Self {
            disk,
            alignment,
            bounces: (0..BOUNCES).map(|_| Bounce::EMPTY).collect(),
            waiting: VecDeque::new(),
        }
    }

    /// Begins a request by way of a buffer; gives it back if all are taken.
    fn bounce(&mut self, held: Held) -> Result<io::Result<()>, Held> {
        match self.bounces.iter_mut().find(|bounce| bounce.held.is_none()) {
            Some(bounce) => Ok(bounce.begin(held, self.alignment, &mut *self.disk)),
            None => Err(held),
        }
    }
}

impl DiskBackend for DirectDisk {
    fn size(&self) -> u64 {
        self.disk.size()
    }

    unsafe fn submit(&mut self, token: u64, op: DiskOp, buffers: &[IoVec]) -> io::Result<()> {
        if self.alignment.suits(buffers) {
            // SAFETY: the caller's promise is passed on.
            return unsafe { self.disk.submit(token, op, buffers) };
        }
        self.bounce(Held::new(token, op, buffers))
            .unwrap_or_else(|held| {
                self.waiting.push_back(held);
                Ok(())
            })
    }

    fn commit(&mut self) -> io::Result<()> {
        self.disk.commit()
    }

    fn complete(&mut self, done: &mut dyn FnMut(u64, io::Result<u32>)) {
        let Self { disk, bounces, .. } = self;
        disk.complete(&mut |token, result| {
            let mut held = bounces.iter_mut();
            let bounce = held.find(|bounce| bounce.held.as_ref().is_some_and(|h| h.token == token));
            let result = match bounce {
                Some(bounce) => bounce.end(result),
                None => result,
            };
            done(token, result);
        });
        while let Some(held) = self.waiting.pop_front() {
            let token = held.token;
            match self.bounce(held) {
                Ok(Ok(())) => {}
                Ok(Err(error)) => done(token, Err(error)),
                Err(held) => return self.waiting.push_front(held),
            }
        }
    }

    fn wait(&mut self) -> io::Result<()> {
        self.disk.wait()
    }

    fn resize(&mut self, size: u64) -> io::Result<u64> {
        self.disk.resize(size)
    }

    fn place(&mut self, offset: u64, len: u64) -> Option<(RawFd, u64)> {
        self.disk.place(offset, len)
    }

    fn blocks(&self) -> Blocks {
        self.disk.blocks()
    }

    fn allocation(&mut self, offset: u64, len: u64) -> io::Result<(Allocation, u64)> {
        self.disk.allocation(offset, len)
    }

    fn locate(&mut self, op: DiskOp, buffers: &[IoVec]) -> Option<Location> {
        if !self.alignment.suits(buffers) {
            return None;
        }
        self.disk.locate(op, buffers)
    }

    fn frozen(&self) -> Option<Frozen> {
        self.disk.frozen()
    }

    fn set_completion_event(&mut self, event: EventFd) -> io::Result<()> {
        self.disk.set_completion_event(event)
    }

    fn completion_event(&self) -> &EventFd {
        self.disk.completion_event()
    }
}

impl Drop for DirectDisk {
    fn drop(&mut self) {
        if self.bounces.iter().any(|bounce| bounce.held.is_some()) {
            // The kernel may still write there.
            std::mem::forget(std::mem::take(&mut self.bounces));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::io_uring::UringDisk;
    use super::super::io_uring::tests::{behaves, volume};
    use super::super::raw::BlockingDisk;
    use super::super::transfer::{Ended, Transfer};
    use super::super::{Access, open};
    use super::*;
    use proptest::prelude::*;
    use rustix::fs::{MemfdFlags, OFlags, fcntl_getfl, memfd_create};
    use std::fs::File;

    /// The same file past the page cache, or the reason to skip.
    fn direct(mut file: RawFile) -> Option<(RawFile, Alignment)> {
        match begin(&mut file) {
            Ok(alignment) => Some((file, alignment)),
            Err(why) => {
                println!("skipped: files for tests go through the page cache: {why}");
                None
            }
        }
    }

    fn uring(file: RawFile) -> Option<DirectDisk> {
        let (file, alignment) = direct(file)?;
        match UringDisk::new(file) {
            Ok(disk) => Some(DirectDisk::new(Box::new(disk), alignment)),
            Err((_, error)) => {
                println!("skipped: this kernel refuses io_uring: {error}");
                None
            }
        }
    }

    #[test]
    fn past_the_page_cache_disks_behave() {
        if let Some((file, alignment)) = direct(volume()) {
            let disk = BlockingDisk::new(file).unwrap();
            behaves(&mut DirectDisk::new(Box::new(disk), alignment));
        }
        if let Some(mut disk) = uring(volume()) {
            behaves(&mut disk);
        }
    }

    #[test]
    fn memory_is_as_the_storage_wants_it_or_it_is_not() {
        let alignment = Alignment {
            memory: 4,
            block: 512,
        };
        let suits = |pieces: &[(usize, usize)]| {
            let start = std::ptr::null_mut::<u8>();
            let pieces = pieces.iter();
            let buffers = pieces.map(|(from, len)| IoVec::new(start.wrapping_add(*from), *len));
            alignment.suits(&buffers.collect::<Vec<_>>())
        };
        assert!(suits(&[]));
        assert!(suits(&[(4096, 4096), (12, 512)]));
        assert!(!suits(&[(4096, 4096), (14, 512)]));
        assert!(!suits(&[(4096, 500), (8192, 12)]));
    }

    #[test]
    fn a_file_in_memory_goes_through_the_page_cache() {
        let file = File::from(memfd_create("volume", MemfdFlags::CLOEXEC).unwrap());
        file.set_len(8192).unwrap();
        let mut file = RawFile::new(file.into(), Access::ReadWrite).unwrap();
        assert!(matches!(begin(&mut file), Err(CachedError::Unsupported)));
        let flags = fcntl_getfl(file.file()).unwrap();
        assert!(!flags.contains(OFlags::DIRECT));
    }

    #[test]
    fn what_others_read_in_goes_through_the_page_cache() {
        let Some((file, _)) = direct(volume()) else {
            return;
        };
        let same = file.file().try_clone().unwrap();
        let is_direct = || fcntl_getfl(&same).unwrap().contains(OFlags::DIRECT);
        let file = same.try_clone().unwrap().into();
        let mut disk = open(file, Access::ReadWrite).unwrap();
        assert!(is_direct());
        assert!(disk.place(0, 8193).is_none() && is_direct());
        let (_, at) = disk.place(4096, 512).unwrap();
        assert_eq!(at, 4096);
        assert!(!is_direct());
    }

    #[test]
    fn more_requests_than_buffers_wait_for_one() {
        let Ok(disk) = UringDisk::new(volume()) else {
            return println!("skipped: this kernel refuses io_uring");
        };
        // Whatever the storage wants.
        let alignment = Alignment {
            memory: 512,
            block: 512,
        };
        let mut disk = DirectDisk::new(Box::new(disk), alignment);
        const LEN: usize = 1536;
        let mut memory = vec![0_u8; LEN * BOUNCES * 5 + 512];
        let aligned = memory.as_ptr().align_offset(512);
        let memory = &mut memory[aligned..][..LEN * BOUNCES * 5];
        // Each begins one byte behind where the storage could take it from.
        let parts = memory.chunks_mut(LEN);
        let buffers: Vec<_> = parts
            .map(|part| [IoVec::new(part[1..].as_mut_ptr(), 1024)])
            .collect();
        for (token, buffers) in (0..).zip(&buffers) {
            // SAFETY: the buffers live until all completions are seen.
            unsafe { disk.submit(token, DiskOp::Read { offset: 512 }, buffers) }.unwrap();
        }
        assert_eq!(disk.waiting.len(), BOUNCES * 4);
        let mut seen = std::collections::BTreeSet::new();
        while seen.len() < buffers.len() {
            disk.commit().unwrap();
            disk.wait().unwrap();
            disk.complete(&mut |token, result| {
                assert_eq!(result.unwrap(), 1024);
                assert!(seen.insert(token));
            });
        }
        for part in memory.chunks(LEN) {
            assert_eq!((part[0], &part[1..=1024]), (0, &[7; 1024][..]));
        }
    }

    /// Has all of a request done, as a device would.
    fn carry_out(disk: &mut dyn DiskBackend, op: DiskOp, buffers: Vec<IoVec>) {
        let mut transfer = Transfer {
            op,
            left: buffers.iter().map(|buffer| buffer.len() as u64).sum(),
            buffers,
            moved: 0,
        };
        let mut ended = None;
        while ended.is_none() {
            // SAFETY: the memory outlives the loop below, which ends with the completion.
            unsafe { disk.submit(3, transfer.op, &transfer.buffers) }.unwrap();
            disk.commit().unwrap();
            let mut result = None;
            while result.is_none() {
                disk.wait().unwrap();
                disk.complete(&mut |_, it| result = Some(it));
            }
            ended = transfer.after(result.unwrap());
        }
        assert_eq!(ended, Some(Ended::Done));
    }

    const SECTORS: usize = 2048;

    #[derive(Debug, Clone)]
    struct Step {
        /// Bytes to write; nothing to read.
        write: Option<u8>,
        sector: usize,
        sectors: usize,
        /// Where in a page the memory begins, and where it is cut.
        from: usize,
        cuts: Vec<usize>,
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let sectors = prop_oneof![1..20_usize, 1..SECTORS];
        let from = prop_oneof![Just(0), Just(512), 0..4096_usize];
        let whole = proptest::collection::vec((1..64_usize).prop_map(|cut| cut * 512), 0..4);
        let any = proptest::collection::vec(1..40_000_usize, 0..4);
        let step = (
            proptest::option::of(1..=u8::MAX),
            0..SECTORS,
            sectors,
            from,
            prop_oneof![whole, any],
        );
        let step = step.prop_map(|(write, sector, sectors, from, cuts)| Step {
            write,
            sector,
            sectors: sectors.min(SECTORS - sector),
            from,
            cuts,
        });
        proptest::collection::vec(step, 1..20)
    }

    #[test]
    fn any_memory_reads_and_writes_what_a_disk_in_memory_does() {
        if uring(volume()).is_none() {
            return;
        }
        proptest!(ProptestConfig::with_cases(64), |(steps in steps())| check(steps));
    }

    fn check(steps: Vec<Step>) {
        let file = tempfile::tempfile().unwrap();
        file.set_len(SECTORS as u64 * 512).unwrap();
        let mut disk = uring(RawFile::new(file.into(), Access::ReadWrite).unwrap()).unwrap();
        let mut model = vec![0_u8; SECTORS * 512];
        let mut memory = vec![0_u8; SECTORS * 512 + 2 * 4096];
        for step in steps {
            let start = memory.as_ptr().align_offset(4096) + step.from;
            let there = &mut model[step.sector * 512..][..step.sectors * 512];
            let mut rest = &mut memory[start..][..there.len()];
            let offset = step.sector as u64 * 512;
            let op = match step.write {
                Some(byte) => {
                    for (at, to) in rest.iter_mut().enumerate() {
                        *to = byte.wrapping_add((at / 100) as u8);
                    }
                    there.copy_from_slice(rest);
                    DiskOp::Write { offset }
                }
                None => {
                    rest.fill(0);
                    DiskOp::Read { offset }
                }
            };
            let mut buffers = Vec::new();
            for cut in step.cuts.into_iter().chain([usize::MAX]) {
                let (piece, behind) = rest.split_at_mut(cut.min(rest.len()));
                buffers.push(IoVec::new(piece.as_mut_ptr(), piece.len()));
                rest = behind;
            }
            carry_out(&mut disk, op, buffers);
            assert!(memory[start..][..there.len()] == *there);
        }
    }
}
