//! Online merges on real files, compared with a copy in memory.

use std::os::fd::OwnedFd;
use std::process::Command;

use tempfile::NamedTempFile;

use super::chain::Chain;
use super::extents::{read, write, zero};
use super::handle::{DiskHandle, Disks};
use super::merging::{DiskMerge, MergeState};
use super::mirror_tests::{SIZE, content, scribble};
use super::qcow2::merge::Merge;
use super::qcow2::{self, Below, Format};
use super::{Access, DiskBackend, flush, locks};
use crate::lease::Lease;

/// A running disk with three live snapshots.
struct Fixture {
    /// Top first; the last file is raw.
    files: Vec<NamedTempFile>,
    guest: Box<dyn DiskBackend>,
    handle: DiskHandle,
    expected: Vec<u8>,
    writes: usize,
}

fn reopen(file: &NamedTempFile) -> OwnedFd {
    file.reopen().unwrap().into()
}

fn chain(files: &[NamedTempFile], access: Access) -> Chain {
    let mut backing: Vec<_> = files.iter().map(|it| (reopen(it), Format::Qcow2)).collect();
    backing.last_mut().unwrap().1 = Format::Raw;
    let top = backing.remove(0);
    Chain {
        top,
        backing,
        access,
        key: None,
    }
}

impl Fixture {
    fn new(mut seed: u64) -> Self {
        let mut files = vec![NamedTempFile::new().unwrap()];
        files[0].as_file().set_len(SIZE).unwrap();
        let (disks, base) = (Disks::default(), chain(&files, Access::ReadWrite));
        base.lock().unwrap();
        let mut guest = disks
            .open("d", base, SIZE, None, &Lease::default())
            .unwrap();
        let handle = disks.get("d").unwrap();
        scribble(&mut *guest, &mut seed, 40);
        for format in [Format::Raw, Format::Qcow2, Format::Qcow2] {
            let overlay = NamedTempFile::new().unwrap();
            let name = files[0].path().to_str().unwrap();
            qcow2::create(overlay.as_file(), SIZE, Some(Below { name, format })).unwrap();
            let descriptor = reopen(&overlay);
            locks::lock(&descriptor, Access::ReadWrite).unwrap();
            handle.flush().unwrap();
            handle.prepare_overlay(descriptor).unwrap().install();
            files.insert(0, overlay);
            scribble(&mut *guest, &mut seed, 40);
        }
        let expected = content(&mut *guest);
        Self {
            files,
            guest,
            handle,
            expected,
            writes: 0,
        }
    }

    fn write(&mut self) {
        const LEN: usize = 150 * 512;
        self.writes += 1;
        let at = self.writes * 7919 * 512 % (SIZE as usize - LEN);
        let bytes = &mut self.expected[at..][..LEN];
        bytes.fill(self.writes as u8 % 5);
        match bytes[0] {
            0 => zero(&mut *self.guest, at as u64, LEN as u64).unwrap(),
            _ => write(&mut *self.guest, at as u64, bytes).unwrap(),
        }
    }

    /// Writes, then checks the guest's view and what a process would find after a crash.
    fn check(&mut self) {
        (0..10).for_each(|_| self.write());
        flush(&mut *self.guest).unwrap();
        assert!(content(&mut *self.guest) == self.expected);
        let mut stored = chain(&self.files, Access::ReadOnly).open(0).unwrap();
        assert!(content(&mut *stored) == self.expected);
        assert!(chain(&self.files, Access::ReadWrite).lock().is_err());
    }

    fn ready(&mut self, overlay: usize) -> DiskMerge {
        let target = reopen(&self.files[overlay + 1]);
        let merge = DiskMerge::start(self.handle.clone(), overlay, target).unwrap();
        while matches!(merge.state(), MergeState::Copying { .. }) {
            self.write();
        }
        assert_eq!(merge.state(), MergeState::Ready);
        merge
    }
}

#[test]
fn both_chains_hold_every_write_at_every_step_of_a_merge() {
    for (seed, order) in (1..).zip([[0, 0, 0], [2, 1, 0], [1, 0, 0], [0, 1, 0]]) {
        let mut disk = Fixture::new(seed);
        for overlay in order {
            let mut merge = disk.ready(overlay);
            disk.check();
            merge.commit().unwrap();
            disk.check();
            disk.files.remove(overlay);
            disk.check();
            assert_eq!(disk.handle.chain_length(), disk.files.len());
        }
    }
}

#[test]
fn a_merge_into_a_former_top_file_keeps_its_refcounts_and_the_older_snapshots() {
    for overlay in [0, 1] {
        let mut disk = Fixture::new(7);
        let older = chain(&disk.files[overlay + 2..], Access::ReadOnly);
        let before = content(&mut *older.open(0).unwrap());
        disk.ready(overlay).commit().unwrap();
        drop(disk.guest);
        assert!(content(&mut *older.open(0).unwrap()) == before);
        let target = disk.files[overlay + 1].path();
        let checked = Command::new("qemu-img")
            .arg("check")
            .arg(target)
            .output()
            .unwrap();
        // Status 3 reports only leaks: closing an image does not record the last freed clusters.
        assert!(matches!(checked.status.code(), Some(0 | 3)), "{checked:?}");
    }
}

#[test]
fn an_aborted_merge_can_be_repeated() {
    for overlay in 0..3 {
        let mut disk = Fixture::new(9);
        assert!(disk.ready(overlay).abort());
        disk.check();
        disk.ready(overlay).commit().unwrap();
        disk.files.remove(overlay);
        disk.check();
    }
}

#[test]
fn a_target_other_than_the_backing_file_is_refused() {
    let mut disk = Fixture::new(11);
    for overlay in [0, 3] {
        let error = DiskMerge::start(disk.handle.clone(), overlay, reopen(&disk.files[3]));
        assert_eq!(error.unwrap_err().kind(), std::io::ErrorKind::InvalidInput);
    }
    disk.check();
}

const MIB: u64 = 1 << 20;

/// A base and three overlays, top first, of a disk that grew by 2 MiB after each snapshot. Also
/// returns what the disk held last.
fn grown_chain() -> (Vec<NamedTempFile>, Vec<u8>) {
    let mut files = vec![NamedTempFile::new().unwrap()];
    let mut expected = vec![1; 2 * MIB as usize];
    std::fs::write(&files[0], &expected).unwrap();
    for format in [Format::Raw, Format::Qcow2, Format::Qcow2] {
        let (overlay, old_size) = (NamedTempFile::new().unwrap(), expected.len() as u64);
        let name = files[0].path().to_str().unwrap();
        qcow2::create(overlay.as_file(), old_size, Some(Below { name, format })).unwrap();
        files.insert(0, overlay);
        // The pool lengthens the base first. The second growth finds the disk open.
        let size = old_size + 2 * MIB;
        files[files.len() - 1].as_file().set_len(size).unwrap();
        let min_size = if files.len() == 3 { 0 } else { size };
        let mut disk = chain(&files, Access::ReadWrite).open(min_size).unwrap();
        assert_eq!(disk.resize(size).unwrap(), size);
        expected.resize(size as usize, 0);
        for offset in [files.len() as u64 * 512, old_size - 512, size - MIB] {
            let bytes = &mut expected[offset as usize..][..1024];
            bytes.fill(files.len() as u8);
            write(&mut *disk, offset, bytes).unwrap();
        }
        flush(&mut *disk).unwrap();
    }
    (files, expected)
}

fn stored(files: &[NamedTempFile], size: usize) -> Vec<u8> {
    let mut disk = chain(files, Access::ReadOnly).open(size as u64).unwrap();
    let mut bytes = vec![0xee; size];
    read(&mut *disk, 0, &mut bytes).unwrap();
    bytes
}

#[test]
fn overlays_of_different_sizes_merge_in_any_order() {
    let orders = [[0, 0, 0], [2, 1, 0], [1, 0, 0]];
    for (order, is_online) in orders.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let (mut files, expected) = grown_chain();
        for overlay in order {
            let target = reopen(&files[overlay + 1]);
            if is_online {
                let (disks, chain) = (Disks::default(), chain(&files, Access::ReadWrite));
                let _guest = disks.open("d", chain, 0, None, &Lease::default()).unwrap();
                let mut merge = DiskMerge::start(disks.get("d").unwrap(), overlay, target).unwrap();
                while matches!(merge.state(), MergeState::Copying { .. }) {
                    std::thread::yield_now();
                }
                merge.commit().unwrap();
            } else {
                let is_base = overlay + 2 == files.len();
                let format = if is_base { Format::Raw } else { Format::Qcow2 };
                let merge = Merge::new(reopen(&files[overlay]), target, format).unwrap();
                merge.run(&mut |_, _| Ok(())).unwrap();
            }
            files.remove(overlay);
            assert!(
                stored(&files, expected.len()) == expected,
                "{order:?}, {is_online}"
            );
        }
    }
}

#[test]
fn a_revert_to_a_smaller_snapshot_reads_zeroes_beyond_it() {
    let (mut files, latest) = grown_chain();
    files.drain(..2);
    let mut expected = stored(&files, 4 * MIB as usize);
    expected.resize(latest.len(), 0);
    let (overlay, name) = (NamedTempFile::new().unwrap(), "snapshot");
    let format = Format::Qcow2;
    qcow2::create(overlay.as_file(), 8 * MIB, Some(Below { name, format })).unwrap();
    files.insert(0, overlay);
    let mut disk = chain(&files, Access::ReadWrite).open(0).unwrap();
    write(&mut *disk, 7 * MIB + 512, &[9; 512]).unwrap();
    expected[7 * MIB as usize + 512..][..512].fill(9);
    flush(&mut *disk).unwrap();
    assert!(stored(&files, expected.len()) == expected);
}
