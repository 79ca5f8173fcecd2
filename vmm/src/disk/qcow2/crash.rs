//! A medium that loses power, and images made by hand, for tests.

#![allow(unsafe_code)] // UNSAFETY: a volume is given addresses.

use std::io;
use std::os::fd::RawFd;
use std::sync::{Arc, Mutex};

use super::image::{Image, ImageError};
use super::layer::{Context, Layer};
use super::pieces::Pieces;
use super::queue::FileOp;
use super::storage::{Kind, Storage, Volume};
use super::{OpenQcow2Error, Reader};
use crate::disk::{Access, DiskOp, IoVec};

/// The medium is not larger than this.
const MEDIUM_MAX: u64 = 64 << 20;
const SECTOR: usize = 512;

/// Random numbers that can be had again.
#[derive(Debug, Clone)]
pub(crate) struct Dice(u64);

impl Dice {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    /// Below `bound`.
    pub(crate) fn roll(&mut self, bound: u64) -> u64 {
        // xorshift64*
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        (self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 16) % bound
    }
}

#[derive(Debug, Default)]
struct State {
    content: Vec<u8>,
    /// As of the last flush.
    durable: Vec<u8>,
    /// Writes since then.
    since: Vec<(usize, Vec<u8>)>,
    /// How many writes and flushes are still carried out.
    left: Option<u64>,
    /// Says which writes find no room, of those that need some.
    full: Option<Dice>,
    /// The sectors that have room.
    there: Vec<bool>,
    calls: u64,
    /// How many writes have become durable.
    synced: usize,
    is_device: bool,
    fd: RawFd,
}

impl State {
    fn step(&mut self) -> io::Result<()> {
        self.calls += 1;
        match &mut self.left {
            Some(0) => return Err(io::Error::from_raw_os_error(libc::EIO)),
            Some(left) => *left -= 1,
            None => {}
        }
        Ok(())
    }

    fn put(&mut self, at: u64, bytes: Vec<u8>) -> io::Result<()> {
        if at.saturating_add(bytes.len() as u64) > MEDIUM_MAX {
            return Err(io::Error::from_raw_os_error(libc::EFBIG));
        }
        let at = at as usize;
        assert!(
            !self.is_device || at + bytes.len() <= self.content.len(),
            "a write beyond the end of the device"
        );
        let sectors = at / SECTOR..(at + bytes.len()).div_ceil(SECTOR);
        self.there.resize(self.there.len().max(sectors.end), false);
        let needs_room = self.there[sectors.clone()].contains(&false);
        if needs_room && self.full.as_mut().is_some_and(|dice| dice.roll(3) == 0) {
            // The first half may have been written.
            let half = bytes[..bytes.len() / 2 / SECTOR * SECTOR].to_vec();
            if !half.is_empty() {
                apply(&mut self.content, at, &half);
                self.since.push((at, half));
            }
            return Err(io::Error::from_raw_os_error(libc::ENOSPC));
        }
        self.there[sectors].fill(true);
        apply(&mut self.content, at, &bytes);
        self.since.push((at, bytes));
        Ok(())
    }

    fn sync(&mut self, writes: usize) {
        for (at, bytes) in self.since.drain(..writes.saturating_sub(self.synced)) {
            apply(&mut self.durable, at, &bytes);
            self.synced += 1;
        }
    }

    fn punch(&mut self, offset: u64, len: u64) -> io::Result<()> {
        let end = (self.content.len() as u64).min(offset + len);
        if offset >= end {
            return Ok(());
        }
        // It frees space, and takes none.
        let full = self.full.take();
        let put = self.put(offset, vec![0; (end - offset) as usize]);
        self.full = full;
        let sectors = (offset as usize).div_ceil(SECTOR)..end as usize / SECTOR;
        if let Some(there) = self.there.get_mut(sectors) {
            there.fill(false);
        }
        put
    }
}

fn apply(content: &mut Vec<u8>, at: usize, bytes: &[u8]) {
    if content.len() < at + bytes.len() {
        content.resize(at + bytes.len(), 0);
    }
    content[at..at + bytes.len()].copy_from_slice(bytes);
}

/// A file in memory that knows what of it is durable. Clones are the same file.
#[derive(Debug, Clone, Default)]
pub(crate) struct Medium(Arc<Mutex<State>>);

impl Medium {
    pub(crate) fn new(content: Vec<u8>) -> Self {
        let durable = content.clone();
        Self(Arc::new(Mutex::new(State {
            // What is zero may be a hole.
            there: content
                .chunks(SECTOR)
                .map(|sector| sector.iter().any(|byte| *byte != 0))
                .collect(),
            content,
            durable,
            ..State::default()
        })))
    }

    pub(crate) fn content(&self) -> Vec<u8> {
        self.0.lock().unwrap().content.clone()
    }

    /// Makes it a block device of at least `len` bytes. The new part holds garbage.
    pub(super) fn extend_device(&self, len: usize) {
        let state = &mut *self.0.lock().unwrap();
        state.is_device = true;
        for content in [&mut state.content, &mut state.durable] {
            content.resize(len.max(content.len()), 0xa5);
        }
    }

    /// The medium as a file of `context`, whose driver knows it as `fd`.
    pub(super) fn storage(&self, fd: RawFd, context: &Arc<Context>) -> Storage {
        let mut state = self.0.lock().unwrap();
        state.fd = fd;
        let kind = if state.is_device {
            Kind::Device
        } else {
            Kind::File
        };
        Storage::new(
            Box::new(self.clone()),
            kind,
            state.content.len() as u64,
            context,
        )
    }

    pub(super) fn raw_layer(&self) -> Layer {
        Layer::Raw(self.storage(0, &Context::new(None)))
    }

    /// How many writes have completed.
    pub(super) fn writes(&self) -> usize {
        let state = self.0.lock().unwrap();
        state.synced + state.since.len()
    }

    /// Completes a sync that began when `writes` had completed.
    pub(super) fn sync(&self, writes: usize) {
        self.0.lock().unwrap().sync(writes);
    }

    /// Writes, flushes and holes so far.
    pub(crate) fn calls(&self) -> u64 {
        self.0.lock().unwrap().calls
    }

    /// From now on there is room only now and then.
    pub(crate) fn fill_up(&self, seed: u64) {
        self.0.lock().unwrap().full = Some(Dice::new(seed));
    }

    /// Nothing is carried out any more after so many writes and flushes.
    pub(crate) fn fail_after(&self, calls: u64) {
        self.0.lock().unwrap().left = Some(calls);
    }

    /// What may be found after a loss of power: of what was written since the last flush, any sectors, in any order.
    pub(crate) fn after_power_loss(&self, dice: &mut Dice) -> Vec<u8> {
        self.after_power_loss_with(&[], dice)
    }

    /// The same while the writes `in_flight` have not completed.
    pub(super) fn after_power_loss_with(
        &self,
        in_flight: &[(usize, Vec<u8>)],
        dice: &mut Dice,
    ) -> Vec<u8> {
        let state = self.0.lock().unwrap();
        let volatile: Vec<_> = state.since.iter().chain(in_flight).collect();
        let mut found = state.durable.clone();
        let mut order: Vec<usize> = (0..volatile.len()).collect();
        for last in (1..order.len()).rev() {
            order.swap(last, dice.roll(last as u64 + 1) as usize);
        }
        // Of a hundred sectors: nearly none, half, nearly all; or whole writes only.
        let chance = [3, 50, 97][dice.roll(3) as usize];
        let whole = dice.roll(2) == 0;
        for number in order {
            let (at, bytes) = volatile[number];
            let kept = dice.roll(100) < chance;
            if kept && bytes.is_empty() {
                // Preallocation, which only changes the length.
                apply(&mut found, *at, &[]);
            }
            let mut from = 0;
            while from < bytes.len() {
                let sector_end = (at + from + 1).next_multiple_of(SECTOR) - at;
                let to = sector_end.min(bytes.len());
                if if whole { kept } else { dice.roll(100) < chance } {
                    apply(&mut found, at + from, &bytes[from..to]);
                }
                from = to;
            }
        }
        found
    }
}

impl Volume for Medium {
    fn fd(&self) -> RawFd {
        self.0.lock().unwrap().fd
    }

    unsafe fn perform(&self, op: FileOp, buffers: &[IoVec]) -> io::Result<u32> {
        // SAFETY: the caller guarantees the memory during this call.
        let pieces = unsafe { Pieces::new(buffers.to_vec()) };
        let state = &mut *self.0.lock().unwrap();
        if !matches!(op, FileOp::Read { .. }) {
            state.step()?;
        }
        match op {
            FileOp::Read { offset } => {
                let there = state.content.get(offset as usize..).unwrap_or_default();
                pieces.copy_from(there);
                return Ok(pieces.len().min(there.len() as u64) as u32);
            }
            FileOp::Write { offset } => state.put(offset, bytes_of(&pieces))?,
            FileOp::Sync => state.sync(state.synced + state.since.len()),
            FileOp::Punch { offset, len } => state.punch(offset, len)?,
            FileOp::Preallocate { offset, len } => state.put(offset + len, Vec::new())?,
        }
        Ok(pieces.len() as u32)
    }

    fn measure(&self) -> io::Result<u64> {
        Ok(self.0.lock().unwrap().content.len() as u64)
    }
}

pub(super) fn bytes_of(pieces: &Pieces<'_>) -> Vec<u8> {
    let mut bytes = vec![0; pieces.len() as usize];
    pieces.copy_to(&mut bytes);
    bytes
}

/// An image on a medium, with one request at a time. Unlike a disk, it writes nothing when dropped.
pub(super) struct TestImage(pub(super) Image);

impl std::ops::Deref for TestImage {
    type Target = Image;

    fn deref(&self) -> &Image {
        &self.0
    }
}

impl TestImage {
    pub(super) fn open(
        medium: &Medium,
        access: Access,
        below: Option<Layer>,
    ) -> Result<Self, OpenQcow2Error> {
        Image::open(medium.storage(0, &Context::new(None)), access, below, 0).map(Self)
    }

    pub(super) fn into_layer(self) -> Layer {
        Layer::Image(Arc::new(self.0))
    }

    fn request(&mut self, op: DiskOp, bytes: &mut [u8]) -> Result<(), ImageError> {
        self.0.block_on(self.0.perform(op, Pieces::of(bytes)))
    }

    pub(super) fn read(&mut self, offset: u64, bytes: &mut [u8]) -> Result<(), ImageError> {
        self.request(DiskOp::Read { offset }, bytes)
    }

    pub(super) fn write_own(&mut self, offset: u64, bytes: &mut [u8]) -> Result<(), ImageError> {
        self.request(DiskOp::Write { offset }, bytes)
    }

    pub(super) fn commit(&mut self) -> Result<(), ImageError> {
        self.request(DiskOp::Flush, &mut [])
    }

    pub(super) fn discard(&mut self, offset: u64, len: u64) -> Result<(), ImageError> {
        self.request(DiskOp::Discard { offset, len }, &mut [])
    }

    pub(super) fn write_zeroes(
        &mut self,
        offset: u64,
        len: u64,
        unmap: bool,
    ) -> Result<(), ImageError> {
        self.request(DiskOp::WriteZeroes { offset, len, unmap }, &mut [])
    }

    pub(super) fn grow(&mut self, size: u64) -> Result<(), ImageError> {
        self.0.block_on(self.0.grow(size))
    }
}

/// An empty image without a backing file: header, refcount table, one block, L1 table.
pub(crate) fn empty_image(cluster_bits: u32, size: u64, refcount_order: u32) -> Vec<u8> {
    let cluster = 1_usize << cluster_bits;
    let l1_entries = size.div_ceil((cluster * cluster / 8) as u64) as usize;
    let l1_clusters = (l1_entries * 8).div_ceil(cluster);
    let mut image = vec![0; (3 + l1_clusters) * cluster];
    let mut put = |at: usize, field: &[u8]| image[at..at + field.len()].copy_from_slice(field);
    put(0, b"QFI\xfb");
    put(4, &3_u32.to_be_bytes());
    put(20, &cluster_bits.to_be_bytes());
    put(24, &size.to_be_bytes());
    put(36, &(l1_entries as u32).to_be_bytes());
    put(40, &(3 * cluster as u64).to_be_bytes());
    put(48, &(cluster as u64).to_be_bytes());
    put(56, &1_u32.to_be_bytes());
    put(96, &refcount_order.to_be_bytes());
    put(100, &104_u32.to_be_bytes());
    put(cluster, &(2 * cluster as u64).to_be_bytes());
    for number in 0..3 + l1_clusters {
        let bits = 1 << refcount_order;
        if bits < 8 {
            image[2 * cluster + number * bits / 8] |= 1 << (number * bits % 8);
        } else {
            image[2 * cluster + (number + 1) * bits / 8 - 1] = 1;
        }
    }
    image
}

/// Says what came of an image that a stranger made: whether it opened, and how many bytes were read and written.
pub(crate) fn hostile_image(data: &[u8]) -> (bool, u64, u64) {
    const SIZE: u64 = 256 << 10;
    let mut input = data.iter().copied();
    let mut next = || input.next().unwrap_or(0);
    let order = u32::from(next() % 7);
    let medium = Medium::new(empty_image(9 + u32::from(next() % 4), SIZE, order));
    let open = || TestImage::open(&medium, Access::ReadWrite, None);
    let mut own = open().unwrap();
    for _ in 0..next() % 8 {
        let at = u64::from(next()) * 1024 % (SIZE - 4096);
        own.write_own(at, &mut [next(); 3000]).unwrap();
    }
    own.commit().unwrap();
    drop(own);

    // It may be over another image, which is good and raw.
    let over = next() % 3 == 0;
    // The stranger's hand: fields of the header, entries of tables, anything anywhere.
    let mut content = medium.content();
    content[15] = if over { 112 } else { 0 };
    for _ in 0..next() % 12 {
        let anywhere = usize::from(next()) << 8 | usize::from(next());
        let at = match next() % 4 {
            0 => usize::from(next()) % 112,
            1 => (anywhere * 8) % content.len(),
            2 => 512 * (anywhere % 16) + 8 * usize::from(next() % 8),
            _ => anywhere % content.len(),
        };
        let at = at.min(content.len() - 8);
        match next() % 4 {
            0 => content[at] = next(),
            1 => content[at..at + 8].copy_from_slice(&[next(); 8]),
            2 => {
                let offset = u64::from(next()) << 9 | u64::from(next() & 0xc1) << 56;
                content[at..at + 8].copy_from_slice(&offset.to_be_bytes());
            }
            _ => content[at] ^= 1 << (next() % 8),
        }
    }
    let medium = Medium::new(content);
    read_from_front_to_back(&medium);
    let below = over.then(|| Medium::new(vec![0xb5; 100_000]).raw_layer());
    let Ok(mut image) = TestImage::open(&medium, Access::ReadWrite, below) else {
        return (false, 0, 0);
    };
    let (mut read, mut written) = (0, 0);
    let size = image.header.size.clamp(1, SIZE * 2);
    for _ in 0..40 {
        let at = (u64::from(next()) << 12 | u64::from(next())) % size;
        let len = (u64::from(next()) * 64).min(size - at);
        let mut bytes = vec![next(); len as usize];
        match next() % 9 {
            0..=2 => {
                if image.read(at, &mut bytes).is_ok() {
                    read += len;
                }
            }
            3..=4 => {
                if image.write_own(at, &mut bytes).is_ok() {
                    written += len;
                }
            }
            5 => drop(image.commit()),
            6 => drop(image.discard(at, len)),
            7 => drop(image.grow(image.size() + (len << (next() % 16)))),
            _ => drop(image.write_zeroes(at, len, len % 2 == 0)),
        }
    }
    let _ = image.commit();
    assert!(medium.content().len() as u64 <= MEDIUM_MAX);
    (true, read, written)
}

/// As a volume is filled from an image: each step gets further, and none past the end.
fn read_from_front_to_back(medium: &Medium) {
    let Ok(mut reader) = Reader::open(Box::new(medium.content().to_vec())) else {
        return;
    };
    crate::disk::content::tests::read_through(&mut reader);
}
