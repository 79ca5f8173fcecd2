//! Mirrors, lock handovers and moves on real files.

#![allow(unsafe_code)] // UNSAFETY: the tests submit requests as a device does.

use std::io::ErrorKind;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileExt, MetadataExt};

use tempfile::NamedTempFile;

use super::chain::Chain;
use super::extents::{read, request, write, zero};
use super::handle::{DiskHandle, Disks, locked};
use super::mirror::Tracker;
use super::moving::DiskMove;
use super::qcow2::{self, Below, Format};
use super::*;
use crate::crypt::{CryptFile, Key};
use crate::disk::extents::Extent;
use crate::lease::Lease;

/// Not a multiple of the bitmap's block size.
pub(super) const SIZE: u64 = (6 << 20) + 4096;
pub(super) const LAYOUTS: [(Format, bool); 3] = [
    (Format::Raw, false),
    (Format::Qcow2, false),
    (Format::Qcow2, true),
];

pub(super) struct Volume {
    pub(super) top: NamedTempFile,
    pub(super) format: Format,
    base: Option<NamedTempFile>,
    key: Option<Key>,
}

impl Volume {
    pub(super) fn new(layout: (Format, bool)) -> Self {
        Self::with_key(layout, None)
    }

    pub(super) fn with_key((format, backed): (Format, bool), key: Option<Key>) -> Self {
        let top = NamedTempFile::new().unwrap();
        let below = backed.then_some(Below {
            name: "base",
            format: Format::Raw,
        });
        match format {
            Format::Raw => top.as_file().set_len(SIZE).unwrap(),
            Format::Qcow2 => qcow2::create(top.as_file(), SIZE, below).unwrap(),
        }
        let base = backed.then(|| {
            let base = NamedTempFile::new().unwrap();
            CryptFile::new(base.as_file(), key.clone())
                .write_all_at(&vec![0xbb; SIZE as usize], 0)
                .unwrap();
            base
        });
        Self {
            top,
            format,
            base,
            key,
        }
    }

    pub(super) fn files(&self) -> Vec<OwnedFd> {
        let files = std::iter::once(&self.top).chain(&self.base);
        files.map(|file| file.reopen().unwrap().into()).collect()
    }

    pub(super) fn chain(&self, access: Access) -> Chain {
        let mut files = self.files().into_iter();
        Chain {
            top: (files.next().unwrap(), self.format),
            backing: files.map(|file| (file, Format::Raw)).collect(),
            access,
            key: self.key.clone(),
        }
    }

    fn incoming(&self, access: Access) -> (Box<dyn DiskBackend>, DiskHandle) {
        let disks = Disks::default();
        disks.set_incoming(true);
        let guest = disks.open("d", self.chain(access), SIZE, None, &Lease::default());
        (guest.unwrap(), disks.get("d").unwrap())
    }

    pub(super) fn open(&self) -> (Box<dyn DiskBackend>, DiskHandle) {
        let (guest, handle) = self.incoming(Access::ReadWrite);
        handle.acquire().unwrap();
        (guest, handle)
    }

    /// What a new process would read if the current one crashed now.
    pub(super) fn stored(&self) -> Vec<u8> {
        content(&mut *self.chain(Access::ReadOnly).open(0).unwrap())
    }

    fn is_locked(&self) -> bool {
        self.chain(Access::ReadWrite).lock().is_err()
    }
}

pub(super) fn content(disk: &mut dyn DiskBackend) -> Vec<u8> {
    let mut bytes = vec![0; SIZE as usize];
    read(disk, 0, &mut bytes).unwrap();
    bytes
}

/// Seeded writes, discards and zeroing.
pub(super) fn scribble(disk: &mut dyn DiskBackend, seed: &mut u64, count: usize) {
    let mut below = |limit: u64| {
        *seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (*seed >> 33) % limit
    };
    for _ in 0..count {
        let offset = below(SIZE / 512) * 512;
        let len = ((below(400) + 1) * 512).min(SIZE - offset);
        match below(5) {
            0 => zero(disk, offset, len).unwrap(),
            1 => {
                // SAFETY: the request has no buffers.
                unsafe { request(disk, DiskOp::Discard { offset, len }, &[]) }.unwrap();
            }
            _ => write(disk, offset, &vec![below(8) as u8; len as usize]).unwrap(),
        }
    }
}

/// Copies until the tracker is clean. Returns the bytes of data.
pub(super) fn catch_up(tracker: &mut Tracker, to: &DiskHandle) -> usize {
    let mut data = 0;
    loop {
        let extents = tracker.read_next().unwrap();
        if extents.is_empty() {
            return data;
        }
        for extent in extents {
            to.apply(&extent).unwrap();
            if let Extent::Data { bytes, .. } = extent {
                data += bytes.len();
            }
        }
    }
}

pub(super) fn synchronized(
    handle: &DiskHandle,
    to: &Volume,
    mut meanwhile: impl FnMut(),
) -> DiskMove {
    let moving = DiskMove::start(handle.clone(), to.files()).unwrap();
    while !moving.status().synchronized {
        assert_eq!(moving.status().error, None);
        meanwhile();
    }
    moving
}

#[test]
fn a_mirror_equals_its_source_after_concurrent_writes() {
    for (mut seed, layout) in (1..7).zip(LAYOUTS.into_iter().cycle()) {
        let (from, to) = (Volume::new(layout), Volume::new(layout));
        let ((mut guest, source), (_device, target)) = (from.open(), to.open());
        scribble(&mut *guest, &mut seed, 60);
        let writer = std::thread::spawn(move || {
            scribble(&mut *guest, &mut seed, 150);
            guest
        });
        let mut tracker = source.track().unwrap();
        while !writer.is_finished() {
            catch_up(&mut tracker, &target);
        }
        let mut guest = writer.join().unwrap();
        catch_up(&mut tracker, &target);
        assert_eq!(tracker.bytes_left(), 0);
        target.flush().unwrap();
        assert!(to.stored() == content(&mut *guest), "{layout:?}");
    }
}

#[test]
fn only_the_data_of_the_top_file_is_sent() {
    for layout in LAYOUTS {
        let (from, to) = (Volume::new(layout), Volume::new(layout));
        let ((mut guest, source), (mut copy, target)) = (from.open(), to.open());
        write(&mut *guest, 1 << 20, &[1; 512]).unwrap();
        write(&mut *guest, 2 << 20, &vec![0; 1 << 20]).unwrap();
        zero(&mut *guest, 4 << 20, 1 << 20).unwrap();
        assert_eq!(catch_up(&mut source.track().unwrap(), &target), 64 << 10);
        assert!(content(&mut *copy) == content(&mut *guest));
        assert!(to.top.as_file().metadata().unwrap().blocks() * 512 < 512 << 10);
    }
}

#[test]
fn a_write_in_flight_is_copied_and_still_completes() {
    let volume = Volume::new(LAYOUTS[0]);
    let (mut guest, handle) = volume.open();
    let mut tracker = handle.track().unwrap();
    let mut bytes = [7; 512];
    let buffers = [IoVec::new(bytes.as_mut_ptr(), 512)];
    // SAFETY: both arrays outlive the completion below.
    unsafe { guest.submit(9, DiskOp::Write { offset: 0 }, &buffers) }.unwrap();
    let extents = tracker.read_next().unwrap();
    assert!(matches!(extents[..], [Extent::Data { offset: 0, bytes }] if bytes[511] == 7));
    assert!(guest.completion_event().read().is_ok());
    let mut done = Vec::new();
    guest.complete(&mut |token, result| done.push((token, result.unwrap())));
    assert_eq!(done, [(9, 512)]);
}

#[test]
fn invalid_extents_and_changes_during_a_mirror_are_refused() {
    let volume = Volume::new(LAYOUTS[1]);
    let (mut guest, handle) = volume.open();
    for (offset, len) in [(SIZE, 512), (u64::MAX - 511, 1024), (1, 512), (0, 0)] {
        let refused = handle.apply(&Extent::Zeroes { offset, len }).unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::InvalidInput);
    }
    let tracker = handle.track().unwrap();
    let overlay = Volume::new(LAYOUTS[2]).files().remove(0);
    for refused in [
        handle.track().err(),
        handle.release().err(),
        handle.prepare_overlay(overlay).err(),
        guest.resize(2 * SIZE).err(),
    ] {
        assert_eq!(refused.unwrap().kind(), ErrorKind::ResourceBusy);
    }
    drop(tracker);
    guest.resize(2 * SIZE).unwrap();
    assert_eq!(handle.size(), 2 * SIZE);
    drop(guest);
    assert!(!volume.is_locked());
}

#[test]
fn a_shared_disk_has_one_owner_who_sees_the_previous_owners_writes() {
    for layout in LAYOUTS {
        let (volume, mut seed) = (Volume::new(layout), 3);
        let (mut owner, mut other) = (volume.open(), volume.incoming(Access::ReadWrite));
        for _ in 0..3 {
            scribble(&mut *owner.0, &mut seed, 30);
            let expected = content(&mut *owner.0);
            assert_eq!(other.1.acquire().unwrap_err().kind(), ErrorKind::WouldBlock);
            assert!(write(&mut *other.0, 0, &[1; 512]).is_err());
            owner.1.release().unwrap();
            other.1.acquire().unwrap();
            let _ = other.0.completion_event().read();
            assert!(content(&mut *other.0) == expected);
            assert!(other.0.completion_event().read().is_ok());
            std::mem::swap(&mut owner, &mut other);
        }
        let before = std::fs::read(&volume.top).unwrap();
        drop(other);
        assert!(std::fs::read(&volume.top).unwrap() == before);
    }
}

#[test]
fn a_prepared_disk_sees_later_writes_and_cannot_be_opened_twice() {
    for layout in LAYOUTS {
        let (volume, mut seed) = (Volume::new(layout), 7);
        let (mut owner, mut other) = (volume.open(), volume.incoming(Access::ReadWrite));
        for _ in 0..2 {
            owner.1.share_backing().unwrap();
            other.1.prepare_backing().unwrap();
            assert_eq!(other.1.acquire().unwrap_err().kind(), ErrorKind::WouldBlock);
            other.1.prepare_backing().unwrap();
            owner.1.flush().unwrap();
            assert!(!owner.1.needs_flush());
            scribble(&mut *owner.0, &mut seed, 30);
            assert!(owner.1.needs_flush());
            let expected = content(&mut *owner.0);
            owner.1.release_top().unwrap();
            other.1.acquire().unwrap();
            assert_eq!(owner.1.acquire().unwrap_err().kind(), ErrorKind::WouldBlock);
            assert!(content(&mut *other.0) == expected);
            std::mem::swap(&mut owner, &mut other);
        }
    }
}

#[test]
fn a_live_snapshot_becomes_the_top_file() {
    let (volume, overlay) = (Volume::new(LAYOUTS[0]), Volume::new(LAYOUTS[2]));
    let (mut guest, handle) = volume.open();
    scribble(&mut *guest, &mut 5, 30);
    handle
        .prepare_overlay(overlay.files().remove(0))
        .unwrap()
        .install();
    write(&mut *guest, 0, &[9; 512]).unwrap();
    assert_eq!(handle.track().unwrap().bytes_left(), 64 << 10);
    let expected = content(&mut *guest);
    handle.release().unwrap();
    assert!(!volume.is_locked());
    handle.acquire().unwrap();
    assert!(volume.is_locked() && overlay.is_locked());
    assert!(content(&mut *guest) == expected);
}

#[test]
fn both_copies_of_a_synchronized_move_hold_every_flushed_write() {
    for (mut seed, layout) in (1..7).zip(LAYOUTS.into_iter().cycle()) {
        let commit = seed > 3;
        let (from, to) = (Volume::new(layout), Volume::new(layout));
        let (mut guest, handle) = from.open();
        scribble(&mut *guest, &mut seed, 60);
        let moving = synchronized(&handle, &to, || scribble(&mut *guest, &mut seed, 1));
        scribble(&mut *guest, &mut seed, 30);
        flush(&mut *guest).unwrap();
        let at_decision = content(&mut *guest);
        assert!(from.stored() == at_decision && to.stored() == at_decision);
        let (kept, dropped) = if commit {
            moving.commit().unwrap();
            (&to, &from)
        } else {
            moving.abort();
            assert!(moving.commit().is_err());
            (&from, &to)
        };
        scribble(&mut *guest, &mut seed, 30);
        flush(&mut *guest).unwrap();
        assert!(kept.stored() == content(&mut *guest));
        assert!(dropped.stored() == at_decision && !dropped.is_locked());
    }
}

#[test]
fn an_overlay_moves_onto_a_raw_copy_of_its_base() {
    let (from, to, mut seed) = (Volume::new(LAYOUTS[2]), Volume::new(LAYOUTS[0]), 11);
    to.top.as_file().write_all_at(&from.stored(), 0).unwrap();
    let (mut guest, handle) = from.open();
    scribble(&mut *guest, &mut seed, 20);
    zero(&mut *guest, 1 << 20, 1 << 20).unwrap();
    assert!(DiskMove::start(handle.clone(), to.files()).is_err());
    assert!(DiskMove::start_flattened(handle.clone(), Vec::new()).is_err());
    let moving = DiskMove::start_flattened(handle, to.files()).unwrap();
    while !moving.status().synchronized {
        assert_eq!(moving.status().error, None);
        write(&mut *guest, 0, &[9; 512]).unwrap();
    }
    scribble(&mut *guest, &mut seed, 20);
    flush(&mut *guest).unwrap();
    let expected = content(&mut *guest);
    assert!(expected.contains(&0xbb));
    assert!(from.stored() == expected && to.stored() == expected);
    moving.commit().unwrap();
    assert!(content(&mut *guest) == expected && !from.is_locked());
}

#[test]
fn a_write_that_misses_a_synchronized_target_is_not_acknowledged() {
    let (from, to) = (Volume::new(LAYOUTS[1]), Volume::new(LAYOUTS[1]));
    let (mut guest, handle) = from.open();
    let moving = synchronized(&handle, &to, std::thread::yield_now);
    let unwritable = to.chain(Access::ReadOnly).open(0).unwrap();
    locked(&handle.0.disk).replica.as_mut().unwrap().backend = unwritable;
    assert!(write(&mut *guest, 0, &[1; 512]).is_err());
    assert!(moving.status().error.is_some());
    moving.abort();
    write(&mut *guest, 0, &[1; 512]).unwrap();
}

#[test]
fn a_target_that_fails_early_fails_only_the_move() {
    use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, ftruncate, memfd_create};
    let from = Volume::new(LAYOUTS[0]);
    let (mut guest, handle) = from.open();
    write(&mut *guest, 0, &[1; 512]).unwrap();
    let sealed = memfd_create("target", MemfdFlags::ALLOW_SEALING).unwrap();
    ftruncate(&sealed, SIZE).unwrap();
    fcntl_add_seals(&sealed, SealFlags::WRITE).unwrap();
    let moving = DiskMove::start(handle, vec![sealed]).unwrap();
    while moving.status().error.is_none() {
        assert!(!moving.status().synchronized);
        write(&mut *guest, 0, &[2; 512]).unwrap();
    }
    assert!(moving.commit().is_err());
    write(&mut *guest, 0, &[3; 512]).unwrap();
    assert_eq!(from.stored()[0], 3);
}

#[test]
fn a_read_only_disk_moves_without_a_write() {
    let (from, to) = (Volume::new(LAYOUTS[0]), Volume::new(LAYOUTS[0]));
    to.top.as_file().write_all_at(b"new", 0).unwrap();
    let (mut guest, handle) = from.incoming(Access::ReadOnly);
    handle.acquire().unwrap();
    assert!(
        handle
            .apply(&Extent::Zeroes {
                offset: 0,
                len: 512
            })
            .is_err()
    );
    synchronized(&handle, &to, std::thread::yield_now)
        .commit()
        .unwrap();
    assert!(content(&mut *guest).starts_with(b"new"));
}

#[test]
#[ignore = "measurement"]
fn figures_of_moving_1_gib_in_10_tib() {
    for gib in [1_u64, 10 << 10, 1, 10 << 10] {
        let [from, to] = [LAYOUTS[0]; 2].map(Volume::new);
        for volume in [&from, &to] {
            volume.top.as_file().set_len(gib << 30).unwrap();
        }
        let ((mut guest, handle), data) = (from.open(), vec![1; 1 << 20]);
        for extent in 0..1024 {
            write(&mut *guest, extent * (gib << 20), &data).unwrap();
        }
        handle.flush().unwrap();
        let started = std::time::Instant::now();
        let pause = || std::thread::sleep(std::time::Duration::from_millis(5));
        let moving = synchronized(&handle, &to, pause);
        println!("1 GiB in {gib} GiB: {:.2?}", started.elapsed());
        assert_eq!(moving.status().bytes_total, 1 << 30);
    }
}
