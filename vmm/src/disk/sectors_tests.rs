//! The sector emulation, over a device that rejects unaligned requests and reorders the others.

#![allow(unsafe_code)] // UNSAFETY: a disk is given addresses; see `DiskBackend::submit`.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use vmm_sys_util::eventfd::EventFd;

use super::fake::{FakeDisk, Script};
use super::qcow2::crash::Dice;
use super::sectors::emulate;
use super::{Blocks, DiskBackend, DiskOp, Held, IoVec, extents};

const SIZE: usize = 256 << 10;

/// Carries out one random request of those in flight per `wait`.
struct Device {
    disk: FakeDisk,
    in_flight: Vec<Held>,
    dice: Dice,
}

impl DiskBackend for Device {
    fn size(&self) -> u64 {
        self.disk.size()
    }

    unsafe fn submit(&mut self, token: u64, op: DiskOp, buffers: &[IoVec]) -> io::Result<()> {
        let (offset, len) = match op {
            DiskOp::Read { offset } | DiskOp::Write { offset } => {
                (offset, buffers.iter().map(|it| it.len() as u64).sum())
            }
            DiskOp::Discard { offset, len } | DiskOp::WriteZeroes { offset, len, .. } => {
                (offset, len)
            }
            DiskOp::Flush => (0, 4096),
        };
        assert_eq!((offset % 4096, len % 4096), (0, 0), "{op:?}");
        assert_ne!(len, 0, "{op:?}");
        self.in_flight.push(Held::new(token, op, buffers));
        Ok(())
    }

    fn commit(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn complete(&mut self, done: &mut dyn FnMut(u64, io::Result<u32>)) {
        self.disk.complete(done);
    }

    fn wait(&mut self) -> io::Result<()> {
        assert!(!self.in_flight.is_empty(), "this wait would never end");
        let index = self.dice.roll(self.in_flight.len() as u64) as usize;
        let held = self.in_flight.swap_remove(index);
        // SAFETY: the request has not completed.
        unsafe { self.disk.submit(held.token, held.op, held.buffers()) }
    }

    fn resize(&mut self, size: u64) -> io::Result<u64> {
        self.disk.resize(size)
    }

    fn blocks(&self) -> Blocks {
        Blocks {
            logical: 4096,
            ..Blocks::default()
        }
    }

    fn completion_event(&self) -> &EventFd {
        self.disk.completion_event()
    }
}

/// A disk that is full of sevens.
fn emulated(seed: u64) -> (Box<dyn DiskBackend>, Arc<Mutex<Script>>) {
    let (disk, script) = FakeDisk::new(SIZE);
    script.lock().unwrap().data.fill(7);
    let device = Device {
        disk,
        in_flight: Vec::new(),
        dice: Dice::new(seed),
    };
    (emulate(Box::new(device)), script)
}

struct Request {
    op: DiskOp,
    range: Range<usize>,
    /// What is written, or has been read.
    bytes: Vec<u8>,
    buffers: Vec<IoVec>,
}

impl Request {
    fn new(op: DiskOp, start: usize, mut bytes: Vec<u8>, cut: usize) -> Self {
        let (head, tail) = bytes.split_at_mut(cut);
        let parts = [head, tail].map(|part| IoVec::new(part.as_mut_ptr(), part.len()));
        let buffers = match op {
            DiskOp::Read { .. } | DiskOp::Write { .. } => parts.to_vec(),
            _ => Vec::new(),
        };
        Self {
            op,
            range: start..start + bytes.len(),
            bytes,
            buffers,
        }
    }

    /// Most requests are short and near the start, so that they share sectors.
    fn random(dice: &mut Dice) -> Self {
        let unit = [512, 512, 512, 4096][dice.roll(4) as usize];
        let (starts, longest) = match dice.roll(16) {
            0 => (SIZE as u64, SIZE as u64),
            _ => (64 << 10, 4096),
        };
        let offset = dice.roll(starts / unit) * unit;
        let len = ((1 + dice.roll(longest / unit)) * unit).min(SIZE as u64 - offset);
        let unmap = dice.roll(2) == 0;
        let op = match dice.roll(8) {
            0 => DiskOp::Discard { offset, len },
            1 => DiskOp::WriteZeroes { offset, len, unmap },
            2 | 3 => DiskOp::Read { offset },
            _ => DiskOp::Write { offset },
        };
        let mut bytes = vec![0; len as usize];
        if let DiskOp::Write { .. } = op {
            for chunk in bytes.chunks_mut(100) {
                chunk.fill(dice.roll(256) as u8);
            }
        }
        Self::new(op, offset as usize, bytes, dice.roll(len) as usize)
    }

    /// Its bytes for the guest's sector at `at`.
    fn sector(&self, at: usize) -> Option<&[u8]> {
        let start = at.checked_sub(self.range.start)?;
        self.bytes.get(start..start + 512)
    }
}

/// Submits all requests at once, and returns their results in the same order.
fn run(disk: &mut dyn DiskBackend, requests: &[Request]) -> Vec<io::Result<u32>> {
    for (token, request) in (0..).zip(requests) {
        // SAFETY: the requests outlive the loop below, which ends with the last completion.
        unsafe { disk.submit(token, request.op, &request.buffers) }.unwrap();
    }
    let mut results = BTreeMap::new();
    while results.len() < requests.len() {
        disk.commit().unwrap();
        disk.wait().unwrap();
        disk.complete(&mut |token, result| assert!(results.insert(token, result).is_none()));
    }
    results.into_values().collect()
}

/// Overlapping requests may take effect in any order, but none may undo another's write.
fn check(requests: &[Request], before: &[u8], after: &[u8], seed: u64) {
    for at in (0..SIZE).step_by(512) {
        let (mut written, mut read, mut may_stay) = (Vec::new(), Vec::new(), true);
        for request in requests {
            match (request.op, request.sector(at)) {
                (_, None) => {}
                (DiskOp::Read { .. }, Some(bytes)) => read.push(bytes),
                (op, Some(bytes)) => {
                    may_stay &= matches!(op, DiskOp::Discard { .. });
                    written.push(bytes);
                }
            }
        }
        let (old, new) = (&before[at..][..512], &after[at..][..512]);
        let is_valid = written.contains(&new) || may_stay && new == old;
        assert!(is_valid, "seed {seed}: wrong content at {at}");
        written.push(old);
        let is_valid = read.iter().all(|bytes| written.contains(bytes));
        assert!(is_valid, "seed {seed}: wrong read at {at}");
    }
}

#[test]
fn concurrent_requests_to_the_same_sectors_lose_nothing() {
    for seed in 0..200 {
        let (mut disk, script) = emulated(seed);
        let mut dice = Dice::new(!seed);
        for _ in 0..4 {
            let before = script.lock().unwrap().data.clone();
            let count = 1 + dice.roll(60);
            let requests: Vec<_> = (0..count).map(|_| Request::random(&mut dice)).collect();
            for (request, result) in requests.iter().zip(run(&mut *disk, &requests)) {
                let len: usize = request.buffers.iter().map(IoVec::len).sum();
                assert_eq!(result.unwrap() as usize, len, "seed {seed}");
            }
            check(&requests, &before, &script.lock().unwrap().data, seed);
        }
    }
}

#[test]
fn only_partly_covered_sectors_are_read_first() {
    let (mut disk, script) = emulated(0);
    assert_eq!(disk.blocks(), Blocks::default());
    let seen = || std::mem::take(&mut script.lock().unwrap().seen);
    extents::write(&mut *disk, 4096, &[1; 4096]).unwrap();
    assert_eq!(seen(), [DiskOp::Write { offset: 4096 }]);

    extents::zero(&mut *disk, 512, 3 * 4096).unwrap();
    let (offset, len, unmap) = (4096, 8192, true);
    let expected = [
        DiskOp::Read { offset: 0 },
        DiskOp::Write { offset: 0 },
        DiskOp::WriteZeroes { offset, len, unmap },
        DiskOp::Read { offset: 12288 },
        DiskOp::Write { offset: 12288 },
    ];
    assert_eq!(seen(), expected);

    extents::discard(&mut *disk, 512, 3 * 4096).unwrap();
    extents::discard(&mut *disk, 512, 4096).unwrap();
    assert_eq!(seen(), [DiskOp::Discard { offset, len }]);
    assert!(disk.completion_event().read().is_ok());
}

#[test]
fn a_failed_or_short_read_fails_its_write_and_frees_the_sector() {
    let write = |start: usize| {
        let offset = start as u64;
        Request::new(DiskOp::Write { offset }, start, vec![1; 512], 0)
    };
    let (mut disk, script) = emulated(0);
    script.lock().unwrap().errors.push_back(libc::EBADE);
    let results = run(&mut *disk, &[write(0), write(512)]);
    let errors = results.into_iter().map(|it| it.err()?.raw_os_error());
    assert_eq!(errors.collect::<Vec<_>>(), [Some(libc::EBADE), None]);

    script.lock().unwrap().short = Some(512);
    assert!(run(&mut *disk, &[write(1024)])[0].is_err());
    let mut expected = vec![7_u8; SIZE];
    expected[512..1024].fill(1);
    assert!(script.lock().unwrap().data == expected);
}
