//! Concurrent requests on simulated storage, with a power cut at every write.
//!
//! The storage completes calls in a random order. A cut keeps any sectors of the writes that are in
//! flight or that no completed sync covers. `LQX_QCOW2_ROUNDS` sets the complete test's seeds.

#![allow(unsafe_code)] // UNSAFETY: a backend is given addresses.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::Range;
use std::os::fd::RawFd;
use std::sync::{Arc, Mutex};

use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

use super::backend::Qcow2Disk;
use super::crash::{Dice, Medium, TestImage, bytes_of, empty_image};
use super::image::Image;
use super::layer::{Context, Layer};
use super::pieces::Pieces;
use super::queue::{Driver, FileOp};
use super::storage::Volume;
use super::tests::{Folder, KINDS, Made, SECTOR, SIZE, id_of, read, rounds, sector};
use crate::disk::handle::locked;
use crate::disk::{Access, DiskBackend, DiskOp, IoVec, flush, is_full, is_rejected};

const SECTORS: usize = (SIZE / SECTOR) as usize;
const TOP: RawFd = 0;
const BASE: RawFd = 1;
const IN_FLIGHT_MAX: usize = 12;

/// A call that has not completed.
struct Call {
    token: u64,
    file: RawFd,
    op: FileOp,
    buffers: Vec<IoVec>,
    /// How many writes had completed when it began.
    writes: usize,
}

impl Call {
    fn range(&self) -> Range<u64> {
        let len = self.buffers.iter().map(|it| it.len() as u64).sum::<u64>();
        match self.op {
            FileOp::Read { offset } | FileOp::Write { offset } => offset..offset + len,
            FileOp::Punch { offset, len } => offset..offset + len,
            FileOp::Sync | FileOp::Preallocate { .. } => 0..0,
        }
    }

    fn is_read(&self) -> bool {
        matches!(self.op, FileOp::Read { .. })
    }
}

/// The top file and the base, with their calls in flight.
struct Simulation {
    media: [Medium; 2],
    calls: Vec<Call>,
    completions: Vec<(u64, io::Result<u32>)>,
    /// A fault for testing the test: the next sync does nothing, and so does every second one.
    skips_sync: Option<bool>,
    /// The errors of the next syncs, where 0 is success.
    sync_errors: VecDeque<i32>,
}

impl Simulation {
    fn finish(&mut self, index: usize) -> FileOp {
        let call = self.calls.remove(index);
        let medium = &self.media[call.file as usize];
        let result = if call.op == FileOp::Sync
            && let Some(errno @ 1..) = self.sync_errors.pop_front()
        {
            Err(io::Error::from_raw_os_error(errno))
        } else if call.op == FileOp::Sync {
            if self.skips_sync != Some(true) {
                medium.sync(call.writes);
            }
            self.skips_sync = self.skips_sync.map(|skips| !skips);
            Ok(0)
        } else {
            // SAFETY: the image keeps the memory valid until it has seen the completion.
            unsafe { medium.perform(call.op, &call.buffers) }
        };
        self.completions.push((call.token, result));
        call.op
    }

    fn after_power_loss(&self, dice: &mut Dice) -> Vec<u8> {
        let in_flight = self.calls.iter().filter_map(|call| match call.op {
            FileOp::Write { offset } => {
                // SAFETY: the call has not completed.
                let data = unsafe { Pieces::new(call.buffers.clone()) };
                Some((offset as usize, bytes_of(&data)))
            }
            _ => None,
        });
        self.media[TOP as usize].after_power_loss_with(&in_flight.collect::<Vec<_>>(), dice)
    }
}

struct SimulatedDriver(Arc<Mutex<Simulation>>, EventFd);

impl Driver for SimulatedDriver {
    unsafe fn submit(
        &mut self,
        file: RawFd,
        token: u64,
        op: FileOp,
        buffers: &[IoVec],
    ) -> io::Result<()> {
        let mut simulation = locked(&self.0);
        let call = Call {
            token,
            file,
            op,
            buffers: buffers.to_vec(),
            writes: simulation.media[file as usize].writes(),
        };
        assert!(file == TOP || call.is_read(), "{op:?} on the backing file");
        for other in simulation.calls.iter().filter(|other| other.file == file) {
            let (a, b) = (call.range(), other.range());
            let overlaps = a.start < b.end && b.start < a.end;
            let is_race = overlaps && !(call.is_read() && other.is_read());
            assert!(!is_race, "{op:?} races with {:?}", other.op);
        }
        simulation.calls.push(call);
        Ok(())
    }

    fn commit(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn complete(&mut self, done: &mut dyn FnMut(u64, io::Result<u32>)) {
        for (token, result) in locked(&self.0).completions.drain(..) {
            done(token, result);
        }
    }

    fn wait(&mut self) -> io::Result<()> {
        let mut simulation = locked(&self.0);
        if simulation.completions.is_empty() {
            simulation.finish(0);
        }
        Ok(())
    }

    fn event(&self) -> &EventFd {
        &self.1
    }

    fn set_event(&mut self, event: EventFd) -> io::Result<()> {
        self.1 = event;
        Ok(())
    }
}

/// The values that one sector has been given, oldest first.
#[derive(Clone)]
struct History {
    ids: Vec<u32>,
    /// The last completed write. A read returns it, or the zeroes of a later discard.
    completed: usize,
    /// The last write that a completed flush covers. A power cut leaves it or a later value.
    flushed: usize,
}

struct Request {
    op: DiskOp,
    sectors: Range<usize>,
    data: Vec<u8>,
    buffers: Vec<IoVec>,
    /// For a flush: each sector's last completed write when the flush began.
    covers: Vec<usize>,
}

/// A guest on a simulated disk.
struct Guest {
    /// Dropped first, because it finishes the requests.
    disk: Qcow2Disk,
    simulation: Arc<Mutex<Simulation>>,
    top: Medium,
    base: Option<Medium>,
    sectors: Vec<History>,
    requests: BTreeMap<u64, Request>,
    next_id: u32,
}

impl Guest {
    fn new(top: Medium, base: Option<Medium>, ids: &[u32]) -> Self {
        let simulation = Arc::new(Mutex::new(Simulation {
            media: [top.clone(), base.clone().unwrap_or_default()],
            calls: Vec::new(),
            completions: Vec::new(),
            skips_sync: None,
            sync_errors: VecDeque::new(),
        }));
        let driver = SimulatedDriver(Arc::clone(&simulation), EventFd::new(EFD_NONBLOCK).unwrap());
        let context = Context::new(Some(Box::new(driver)));
        let below = base
            .as_ref()
            .map(|it| Layer::Raw(it.storage(BASE, &context)));
        let image = Image::open(top.storage(TOP, &context), Access::ReadWrite, below, 0).unwrap();
        let history = |id: &u32| History {
            ids: vec![*id],
            completed: 0,
            flushed: 0,
        };
        Self {
            disk: Qcow2Disk::new(image).unwrap(),
            simulation,
            base: base.map(|base| Medium::new(base.content())),
            top,
            sectors: ids.iter().map(history).collect(),
            requests: BTreeMap::new(),
            next_id: ids.iter().map(|id| id % 0x1000_0000).max().unwrap() + 1,
        }
    }

    /// Submits a request for `sectors`, and returns its token.
    fn submit(&mut self, op: DiskOp, sectors: Range<usize>) -> u64 {
        let (mut data, mut covers) = (Vec::new(), Vec::new());
        match op {
            DiskOp::Read { .. } => data = vec![0xee; sectors.len() * 512],
            DiskOp::Flush => covers = self.sectors.iter().map(|it| it.completed).collect(),
            DiskOp::Write { .. } => {
                for history in &mut self.sectors[sectors.clone()] {
                    history.ids.push(self.next_id);
                    data.extend_from_slice(&sector(self.next_id));
                    self.next_id += 1;
                }
            }
            DiskOp::Discard { .. } | DiskOp::WriteZeroes { .. } => {
                self.sectors[sectors.clone()]
                    .iter_mut()
                    .for_each(|it| it.ids.push(0));
            }
        }
        let parts = data.chunks_mut(5 * 512);
        let buffers = parts
            .map(|it| IoVec::new(it.as_mut_ptr(), it.len()))
            .collect();
        let token = (0..).find(|it| !self.requests.contains_key(it)).unwrap();
        let request = Request {
            op,
            sectors,
            data,
            buffers,
            covers,
        };
        self.requests.insert(token, request);
        self.resubmit(token);
        token
    }

    fn resubmit(&mut self, token: u64) {
        let request = &self.requests[&token];
        // SAFETY: the request's vectors are left alone until it has completed.
        unsafe { self.disk.submit(token, request.op, &request.buffers) }.unwrap();
    }

    /// A random request near `around`, unless it would overlap one in flight.
    fn submit_random(&mut self, around: usize, dice: &mut Dice) {
        let spread = [40, 300, SECTORS as u64][dice.roll(3) as usize];
        let first = (around + dice.roll(spread) as usize) % SECTORS;
        let kind = dice.roll(20);
        let longest = [2, 8, 40, 300][dice.roll(3) as usize + usize::from(kind > 12)];
        let sectors = first..SECTORS.min(first + 1 + dice.roll(longest) as usize);
        let mut others = self.requests.values().map(|it| &it.sectors);
        if others.any(|other| other.start < sectors.end && sectors.start < other.end) {
            return;
        }
        let (offset, len) = (first as u64 * SECTOR, sectors.len() as u64 * SECTOR);
        let unmap = dice.roll(2) == 0;
        match kind {
            0..=2 => self.submit(DiskOp::Flush, 0..0),
            3..=4 | 13 => self.submit(DiskOp::Read { offset }, sectors),
            5..=12 | 14..=15 => self.submit(DiskOp::Write { offset }, sectors),
            16..=17 => self.submit(DiskOp::Discard { offset, len }, sectors),
            _ => self.submit(DiskOp::WriteZeroes { offset, len, unmap }, sectors),
        };
    }

    /// Takes completions. A request that found no space is repeated, on a longer device.
    fn collect(&mut self, is_device: bool) {
        let mut completions = Vec::new();
        self.disk
            .complete(&mut |token, result| completions.push((token, result)));
        for (token, result) in completions {
            if result.as_ref().is_err_and(is_rejected) {
                if is_device && result.as_ref().is_err_and(is_full) {
                    let len = self.top.measure().unwrap() + 3 * self.disk.image().cluster_size();
                    self.top.extend_device(len as usize);
                }
                self.resubmit(token);
                continue;
            }
            let request = self.requests.remove(&token).unwrap();
            assert_eq!(result.unwrap() as usize, request.data.len());
            for (history, covered) in self.sectors.iter_mut().zip(request.covers) {
                history.flushed = history.flushed.max(covered);
            }
            for (number, history) in self.sectors[request.sectors].iter_mut().enumerate() {
                match request.op {
                    DiskOp::Read { .. } => {
                        let id = id_of(&request.data[number * 512..][..512]);
                        assert!(
                            history.ids[history.completed..].contains(&id),
                            "a stale read"
                        );
                    }
                    DiskOp::Discard { .. } => {}
                    _ => history.completed = history.ids.len() - 1,
                }
            }
        }
    }

    /// Completes every call that is not `held`, until no other is left.
    fn finish_except(&mut self, held: &dyn Fn(&Call) -> bool) {
        loop {
            self.collect(false);
            let mut simulation = locked(&self.simulation);
            match simulation.calls.iter().position(|call| !held(call)) {
                Some(index) => simulation.finish(index),
                None => return,
            };
        }
    }

    /// What the disk holds in `content`, or a sector that has lost flushed data.
    fn recover(&self, content: Vec<u8>) -> Result<Vec<u32>, String> {
        let below = self.base.as_ref().map(Medium::raw_layer);
        let image = TestImage::open(&Medium::new(content), Access::ReadWrite, below);
        let mut image = image.map_err(|error| error.to_string())?;
        let mut bytes = vec![0xee; SIZE as usize];
        image
            .read(0, &mut bytes)
            .map_err(|error| error.to_string())?;
        let ids: Vec<u32> = bytes.chunks(512).map(id_of).collect();
        for (number, (id, history)) in ids.iter().zip(&self.sectors).enumerate() {
            let possible = &history.ids[history.flushed..];
            if !possible.contains(id) {
                return Err(format!("sector {number} is {id}, not one of {possible:?}"));
            }
        }
        Ok(ids)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Storage {
    File,
    /// A third of the writes that need space fail, some of them halfway.
    FullFile,
    /// It holds garbage, grows only when it is full, and rejects a quarter of the syncs.
    Device,
}

#[derive(Debug, Clone, Copy)]
struct Run {
    /// A position in [`KINDS`].
    kind: usize,
    storage: Storage,
    seed: u64,
    /// Each life continues on what the last cut of the previous one has left.
    lives: u32,
    requests: u32,
    /// Runs `qemu-img check` after every so many cuts.
    check_every: u64,
    skips_syncs: bool,
}

impl Run {
    /// Returns the number of cuts, or the first loss.
    fn cut_at_every_write(self) -> Result<u64, String> {
        let folder = Folder::new();
        let Some(made) = Made::new(&folder, &KINDS[self.kind]) else {
            return Ok(0);
        };
        let base = made.base.map(|path| std::fs::read(path).unwrap());
        let (mut content, mut ids) = (made.content, made.model.now);
        let cluster = 1_usize << content[23];
        content.resize(content.len().next_multiple_of(cluster), 0);
        let (mut dice, mut cuts) = (Dice::new(self.seed * 64 + self.kind as u64), 0);
        for _ in 0..self.lives {
            let top = Medium::new(content.clone());
            match self.storage {
                Storage::File => {}
                Storage::FullFile => top.fill_up(self.seed),
                Storage::Device => top.extend_device(content.len() + 2 * cluster),
            }
            let mut guest = Guest::new(top, base.clone().map(Medium::new), &ids);
            locked(&guest.simulation).skips_sync = self.skips_syncs.then_some(true);
            if self.storage == Storage::Device {
                let errors = [libc::EBADE, libc::ENOSPC, 0, 0, 0, 0, 0, 0];
                let errors = (0..64).map(|_| errors[dice.roll(8) as usize]);
                locked(&guest.simulation).sync_errors = errors.collect();
            }
            if self.seed % 2 == 1 {
                // Slices are evicted and reloaded, and changes force commits.
                locked(&guest.disk.image().storage.context.cache).set_capacity(2048);
            }
            let (around, mut left) = (dice.roll(SECTORS as u64) as usize, self.requests);
            while left > 0 || !guest.requests.is_empty() {
                let calls = locked(&guest.simulation).calls.len() as u64;
                let has_room = left > 0 && guest.requests.len() < IN_FLIGHT_MAX;
                let mut finished = None;
                if has_room && (calls == 0 || dice.roll(3) == 0) {
                    guest.submit_random(around, &mut dice);
                    left -= 1;
                } else if calls > 0 {
                    finished = Some(locked(&guest.simulation).finish(dice.roll(calls) as usize));
                } else {
                    // Panics if requests wait for each other.
                    guest.disk.wait().unwrap();
                }
                guest.collect(self.storage == Storage::Device);
                if let None | Some(FileOp::Read { .. }) = finished {
                    continue;
                }
                cuts += 1;
                let what = format!("{self:?}, cut {cuts}");
                content = locked(&guest.simulation).after_power_loss(&mut dice);
                ids = guest
                    .recover(content.clone())
                    .map_err(|loss| format!("{what}: {loss}"))?;
                if cuts % self.check_every == 0 {
                    folder.check(&content, true, &what);
                }
            }
        }
        Ok(cuts)
    }
}

const QUICK: Run = Run {
    kind: 2,
    storage: Storage::File,
    seed: 0,
    lives: 1,
    requests: 40,
    check_every: 4,
    skips_syncs: false,
};

#[test]
fn a_power_cut_at_any_write_keeps_flushed_data() {
    for (kind, storage, seed) in [(2, Storage::FullFile, 0), (0, Storage::Device, 1)] {
        let run = Run {
            kind,
            storage,
            seed,
            ..QUICK
        };
        run.cut_at_every_write().unwrap();
    }
}

#[test]
#[ignore = "runs qemu-img after each of thousands of power cuts"]
fn a_power_cut_at_any_write_keeps_flushed_data_in_every_kind_of_image() {
    let mut cuts = 0;
    for seed in 0..rounds(2) {
        for kind in 0..KINDS.len() {
            for storage in [Storage::File, Storage::FullFile, Storage::Device] {
                let run = Run {
                    kind,
                    storage,
                    seed,
                    lives: 2,
                    requests: 60,
                    check_every: 1,
                    ..QUICK
                };
                cuts += run.cut_at_every_write().unwrap();
            }
        }
        println!("seed {seed}: {cuts} cuts so far");
    }
}

/// Without the sync between data and mappings, the test has to fail.
#[test]
fn a_missing_sync_is_noticed() {
    let run = Run {
        requests: 400,
        check_every: u64::MAX,
        skips_syncs: true,
        ..QUICK
    };
    let outcome = run.cut_at_every_write();
    assert!(matches!(outcome, Ok(0) | Err(_)), "{outcome:?}");
}

#[test]
fn a_slow_flush_or_copy_holds_back_no_other_cluster() {
    let mut content = empty_image(12, SIZE, 4);
    content[15] = 112;
    let base = Medium::new(sector(7).repeat(SECTORS));
    let mut guest = Guest::new(Medium::new(content), Some(base), &[7; SECTORS]);
    let write = |guest: &mut Guest, first: usize| {
        let offset = first as u64 * SECTOR;
        guest.submit(DiskOp::Write { offset }, first..first + 1)
    };
    write(&mut guest, 0);
    guest.finish_except(&|_| false);

    // The flush waits in its first sync, and one write in reading the rest of its cluster.
    let is_slow = |call: &Call| {
        call.op == FileOp::Sync || call.file == BASE && call.range().contains(&(81 * SECTOR))
    };
    let flush = guest.submit(DiskOp::Flush, 0..0);
    let slow = [flush, write(&mut guest, 80), write(&mut guest, 82)];
    guest.finish_except(&is_slow);
    for first in [1, 90, 200, 2000] {
        write(&mut guest, first);
    }
    guest.submit(DiskOp::Read { offset: 1024 }, 2..60);
    let (offset, len, unmap) = (400 * SECTOR, 100 * SECTOR, true);
    guest.submit(DiskOp::WriteZeroes { offset, len, unmap }, 400..500);
    guest.finish_except(&is_slow);
    assert!(guest.requests.keys().eq(&slow));

    guest.finish_except(&|_| false);
    guest.submit(DiskOp::Flush, 0..0);
    guest.finish_except(&|_| false);
    let stored = locked(&guest.simulation).after_power_loss(&mut Dice::new(1));
    guest.recover(stored).unwrap();
    let (top, calls) = (guest.top.clone(), guest.top.writes());
    drop(guest);
    assert_eq!(
        top.writes(),
        calls,
        "a flushed image writes nothing when it is closed"
    );
}

#[test]
fn writes_that_wait_for_a_copy_are_written_with_it() {
    let mut content = empty_image(12, SIZE, 4);
    content[15] = 112;
    let base = Medium::new(sector(7).repeat(SECTORS));
    let mut guest = Guest::new(Medium::new(content), Some(base), &[7; SECTORS]);
    for first in 1..7 {
        let offset = first as u64 * SECTOR;
        guest.submit(DiskOp::Write { offset }, first..first + 1);
    }
    guest.finish_except(&|_| false);
    assert_eq!(guest.top.writes(), 2, "the L2 table and the cluster");
    guest.submit(DiskOp::Read { offset: 0 }, 0..8);
    guest.finish_except(&|_| false);
    assert!(guest.requests.is_empty());
}

#[test]
fn the_refcount_table_moves_under_concurrent_writes_and_power_cuts() {
    // One cluster of the table counts 2 MiB. Leaked clusters use up all but 64 of them.
    let mut content = empty_image(9, SIZE, 6);
    content.resize(2 << 20, 0);
    for region in 0..63 {
        let block = if region == 0 { 1024 } else { region * 64 * 512 };
        content[512 + region * 8..][..8].copy_from_slice(&(block as u64).to_be_bytes());
        content[block..][..512].copy_from_slice(&1_u64.to_be_bytes().repeat(64));
    }
    let (folder, mut dice) = (Folder::new(), Dice::new(9));
    let mut guest = Guest::new(Medium::new(content), None, &[0; SECTORS]);
    for first in (0..120).step_by(15) {
        let offset = first as u64 * SECTOR;
        guest.submit(DiskOp::Write { offset }, first..first + 15);
        guest.submit(DiskOp::Flush, 0..0);
    }
    let mut is_flushed = false;
    while !guest.requests.is_empty() {
        let calls = locked(&guest.simulation).calls.len() as u64;
        locked(&guest.simulation).finish(dice.roll(calls) as usize);
        guest.collect(false);
        let stored = locked(&guest.simulation).after_power_loss(&mut dice);
        if dice.roll(4) == 0 {
            folder.check(&stored, true, "while the table moves");
        }
        guest.recover(stored).unwrap();
        if guest.requests.is_empty() && !std::mem::replace(&mut is_flushed, true) {
            guest.submit(DiskOp::Flush, 0..0);
        }
    }
    let mut image =
        TestImage::open(&Medium::new(guest.top.content()), Access::ReadOnly, None).unwrap();
    assert_ne!(image.header.refcount_offset, 512);
    assert_ne!(id_of(&read(&mut image, 119 * SECTOR, SECTOR)), 0);
}

#[test]
fn a_rejected_sync_of_a_file_is_final() {
    for errno in [libc::EBADE, libc::ENOSPC] {
        let top = Medium::new(empty_image(12, SIZE, 4));
        let mut guest = Guest::new(top, None, &[0; SECTORS]);
        locked(&guest.simulation).sync_errors.push_back(errno);
        for _ in 0..2 {
            let error = flush(&mut guest.disk).unwrap_err();
            assert_eq!(error.raw_os_error(), Some(libc::EIO));
        }
    }
}

#[test]
fn a_disk_keeps_its_size_and_later_writes_if_any_sync_of_its_growth_is_rejected() {
    for accepted in 0.. {
        let top = Medium::new(empty_image(9, SIZE, 4));
        top.extend_device(1 << 20);
        let mut guest = Guest::new(top, None, &[0; SECTORS]);
        let errors = std::iter::repeat_n(0, accepted).chain([libc::EBADE]);
        locked(&guest.simulation).sync_errors = errors.collect();
        // The L1 table has to move.
        if guest.disk.resize(16 * SIZE).is_ok() {
            assert!(accepted >= 3, "{accepted} syncs");
            return;
        }
        for (op, sectors) in [(DiskOp::Write { offset: 0 }, 0..8), (DiskOp::Flush, 0..0)] {
            guest.submit(op, sectors);
            guest.finish_except(&|_| false);
        }
        let stored = locked(&guest.simulation).after_power_loss(&mut Dice::new(1));
        assert_eq!(stored[24..32], SIZE.to_be_bytes());
        guest.recover(stored).unwrap();
    }
}
