//! Guest writes that race with the reads of a mirror, on storage that reorders requests by a seed.

#![allow(unsafe_code)] // UNSAFETY: the test backend passes its requests on.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use vmm_sys_util::eventfd::EventFd;

use super::MIRROR_TOKEN;
use crate::crypt::Key;
use crate::disk::extents::{request, write};
use crate::disk::handle::{DiskHandle, locked};
use crate::disk::mirror_tests::{LAYOUTS, SIZE, Volume, catch_up, content, scribble, synchronized};
use crate::disk::{Allocation, DiskBackend, DiskOp, Held, IoVec, flush};

#[derive(Default)]
struct Race {
    /// While set, a mirror's read completes only after a request of the guest, or in a drain.
    is_on: AtomicBool,
    /// How often the guest has changed a range while the mirror was reading it.
    collisions: AtomicUsize,
}

struct Reordering {
    disk: Box<dyn DiskBackend>,
    seed: u64,
    race: Arc<Race>,
    /// The mirror's reads, each with its result if it was performed on submission.
    reads: Vec<(Held, Range<u64>, Option<io::Result<u32>>)>,
    /// Other requests take effect only when somebody waits.
    others: Vec<Held>,
    done: Vec<(u64, io::Result<u32>)>,
}

impl Reordering {
    fn install(handle: &DiskHandle, seed: u64) -> Arc<Race> {
        let (race, mut disk) = (Arc::<Race>::default(), locked(&handle.0.disk));
        race.is_on.store(true, SeqCst);
        let inner = disk.backend.take().unwrap();
        disk.backend = Some(Box::new(Self {
            disk: inner,
            seed,
            race: Arc::clone(&race),
            reads: Vec::new(),
            others: Vec::new(),
            done: Vec::new(),
        }));
        race
    }

    fn below(&mut self, limit: usize) -> usize {
        self.seed = self
            .seed
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        (self.seed >> 33) as usize % limit
    }

    fn perform(&mut self, held: &Held) -> io::Result<u32> {
        // SAFETY: the request has not completed, so its submitter keeps the buffers valid.
        unsafe { request(&mut *self.disk, held.op, held.buffers()) }
    }

    fn finish_a_read(&mut self) {
        if !self.reads.is_empty() {
            let index = self.below(self.reads.len());
            let (held, _, result) = self.reads.swap_remove(index);
            let result = result.unwrap_or_else(|| self.perform(&held));
            self.done.push((held.token, result));
        }
    }
}

impl DiskBackend for Reordering {
    fn size(&self) -> u64 {
        self.disk.size()
    }

    unsafe fn submit(&mut self, token: u64, op: DiskOp, buffers: &[IoVec]) -> io::Result<()> {
        let held = Held::new(token, op, buffers);
        if let DiskOp::Read { offset } = op
            && token & MIRROR_TOKEN != 0
        {
            let result = match self.below(12) {
                0 => return Err(io::ErrorKind::WouldBlock.into()),
                1 => Some(Err(io::Error::from_raw_os_error(libc::ECANCELED))),
                2 => Some(Ok(512)),
                3..6 => None,
                _ => Some(self.perform(&held)),
            };
            self.reads
                .push((held, offset..offset + buffers[0].len() as u64, result));
            return Ok(());
        }
        if let Some(range) = op.modified_range(buffers)
            && self
                .reads
                .iter()
                .any(|it| it.1.start < range.end && range.start < it.1.end)
        {
            self.race.collisions.fetch_add(1, SeqCst);
        }
        self.others.push(held);
        Ok(())
    }

    fn commit(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn complete(&mut self, done: &mut dyn FnMut(u64, io::Result<u32>)) {
        if !self.race.is_on.load(SeqCst) {
            self.finish_a_read();
        }
        self.done
            .drain(..)
            .for_each(|(token, result)| done(token, result));
    }

    fn wait(&mut self) -> io::Result<()> {
        if let Some(held) = self.others.pop() {
            let result = self.perform(&held);
            self.done.push((held.token, result));
        }
        if self.below(2) == 0 {
            self.finish_a_read();
        }
        Ok(())
    }

    fn resize(&mut self, size: u64) -> io::Result<u64> {
        self.disk.resize(size)
    }

    fn allocation(&mut self, offset: u64, len: u64) -> io::Result<(Allocation, u64)> {
        assert!(self.reads.is_empty() && self.others.is_empty());
        self.disk.allocation(offset, len)
    }

    fn completion_event(&self) -> &EventFd {
        self.disk.completion_event()
    }
}

/// Each seed with a source and a target: all layouts, plain and encrypted.
fn cases() -> impl Iterator<Item = (u64, [Volume; 2])> {
    let seeds = std::env::var("LQX_MIRROR_SEEDS").map_or(6, |it| it.parse().unwrap());
    (0..seeds)
        .zip(LAYOUTS.into_iter().cycle())
        .map(|(seed, layout): (u64, _)| {
            let key = (seed % 2 == 1).then(|| Key::generate().unwrap());
            (
                seed,
                [(); 2].map(|()| Volume::with_key(layout, key.clone())),
            )
        })
}

#[test]
fn a_guest_changes_blocks_while_a_mirror_reads_them() {
    const COLLISIONS: usize = 8;
    for (seed, [from, to]) in cases() {
        let ((mut guest, source), (_device, target), mut state) = (from.open(), to.open(), seed);
        scribble(&mut *guest, &mut state, 40);
        let race = Reordering::install(&source, seed);
        let mut tracker = source.track().unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while race.is_on.load(SeqCst) {
                    catch_up(&mut tracker, &target);
                }
            });
            // The last request is a collision, which no later write can hide.
            for _ in (0..20_000).take_while(|_| race.collisions.load(SeqCst) < COLLISIONS) {
                scribble(&mut *guest, &mut state, 1);
                std::thread::yield_now();
            }
            race.is_on.store(false, SeqCst);
        });
        assert!(
            race.collisions.load(SeqCst) >= COLLISIONS,
            "seed {seed}: reads block the guest"
        );
        catch_up(&mut tracker, &target);
        target.flush().unwrap();
        assert!(to.stored() == content(&mut *guest), "seed {seed}");
    }
}

#[test]
fn a_move_keeps_the_writes_that_race_with_its_reads() {
    let mut collisions = 0;
    for (seed, [from, to]) in cases() {
        let ((mut guest, source), mut state) = (from.open(), seed);
        scribble(&mut *guest, &mut state, 40);
        let race = Reordering::install(&source, seed);
        synchronized(&source, &to, || {
            scribble(&mut *guest, &mut state, 1);
            std::thread::yield_now();
        });
        flush(&mut *guest).unwrap();
        assert!(to.stored() == content(&mut *guest), "seed {seed}");
        collisions += race.collisions.load(SeqCst);
    }
    assert!(collisions > 0, "reads block the guest");
}

#[test]
fn planned_reads_do_not_wait_for_a_slow_write_and_its_block_is_copied_again() {
    let [from, to] = [LAYOUTS[0]; 2].map(Volume::new);
    let ((mut guest, source), (_device, target)) = (from.open(), to.open());
    write(&mut *guest, 0, &vec![1; SIZE as usize]).unwrap();
    let mut tracker = source.track().unwrap();
    target.apply(&tracker.read_next().unwrap()[0]).unwrap();
    // The first read with this seed does not fail.
    Reordering::install(&source, 3).is_on.store(false, SeqCst);
    let mut bytes = [7; 512];
    let buffers = [IoVec::new(bytes.as_mut_ptr(), 512)];
    // SAFETY: both arrays outlive the completion below.
    unsafe { guest.submit(9, DiskOp::Write { offset: 1 << 20 }, &buffers) }.unwrap();
    target.apply(&tracker.read_next().unwrap()[0]).unwrap();
    assert_eq!(to.stored()[1 << 20], 1, "the read has waited for the write");
    catch_up(&mut tracker, &target);
    guest.complete(&mut |token, result| assert_eq!((token, result.unwrap()), (9, 512)));
    assert_eq!(to.stored()[1 << 20], 7);
}

#[test]
fn detaching_a_disk_ends_a_read_in_flight() {
    let volume = Volume::new(LAYOUTS[0]);
    let (mut guest, source) = volume.open();
    write(&mut *guest, 0, &[1; 512]).unwrap();
    Reordering::install(&source, 3);
    let mut tracker = source.track().unwrap();
    let reader = std::thread::spawn(move || tracker.read_next().is_err());
    while locked(&source.0.disk).in_flight == 0 && !reader.is_finished() {
        std::thread::yield_now();
    }
    drop(guest);
    assert!(reader.join().unwrap());
}
