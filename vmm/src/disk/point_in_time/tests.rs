//! Changed-block tracking and copy-before-write on real files, compared with a model.

#![allow(unsafe_code)] // UNSAFETY: the tests submit requests as a device does.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use proptest::prelude::*;

use super::*;
use crate::disk::bitmap::BLOCK_BYTES;
use crate::disk::checkpoints::{CheckpointId, FileStamp, SavedLogs};
use crate::disk::encrypted_tests::{has_plaintext, new_key};
use crate::disk::extents::{await_completion, discard, read, write, zero};
use crate::disk::fake::FakeDisk;
use crate::disk::handle::{Disks, locked};
use crate::disk::mirror_tests::{LAYOUTS, SIZE, Volume, content, scribble};
use crate::disk::qcow2::Format;
use crate::disk::raw::SEEKS;
use crate::disk::{Access, DiskBackend, DiskOp, IoVec, flush};
use crate::lease::Lease;

fn open(disks: &Disks, id: &str, volume: &Volume) -> Box<dyn DiskBackend> {
    let chain = volume.chain(Access::ReadWrite);
    disks.open(id, chain, 0, None, &Lease::default()).unwrap()
}

fn id(number: u64) -> CheckpointId {
    u128::from(number).to_le_bytes()
}

struct Point {
    client: Client,
    server: JoinHandle<()>,
}

impl Point {
    fn with(disks: &Disks, checkpoint: NewCheckpoint, scratch: File, scratch_bytes: u64) -> Self {
        let config = PointInTimeConfig {
            disks: disks.all().into_iter().map(|(id, _)| id).collect(),
            checkpoint,
            scratch_bytes,
        };
        let server = Server::begin(disks, &config, scratch).unwrap();
        let (ours, theirs) = UnixStream::pair().unwrap();
        Self {
            server: std::thread::spawn(move || server.serve(&theirs)),
            client: Client::new(ours, config.disks.len()).unwrap(),
        }
    }

    fn take(disks: &Disks, checkpoint: NewCheckpoint) -> Self {
        Self::with(disks, checkpoint, tempfile::tempfile().unwrap(), u64::MAX)
    }

    fn read(&self, disk: usize) -> std::io::Result<Vec<u8>> {
        let mut bytes = vec![0xee; self.client.sizes()[disk] as usize];
        self.client.read_at(disk, 0, &mut bytes).map(|()| bytes)
    }

    /// Brings a copy from `since` up to date. Returns how much was read, unless that was everything.
    fn update(&self, disk: usize, since: Option<CheckpointId>, copy: &mut Vec<u8>) -> Option<u64> {
        let changed = since.and_then(|since| self.client.changed_since(disk, since).unwrap());
        if changed.is_none() {
            copy.clear();
        }
        copy.resize(self.client.sizes()[disk] as usize, 0);
        let allocated = || self.client.allocated(disk).unwrap();
        for range in changed.clone().unwrap_or_else(allocated) {
            let piece = &mut copy[range.start as usize..range.end as usize];
            self.client.read_at(disk, range.start, piece).unwrap();
        }
        changed.map(|ranges| ranges.iter().map(|it| it.end - it.start).sum())
    }

    fn close(self) {
        drop(self.client);
        self.server.join().unwrap();
    }
}

fn checkpoint(number: u64, consumer: u64, keep: Option<CheckpointId>) -> NewCheckpoint {
    NewCheckpoint {
        id: id(number),
        consumer: consumer.to_string(),
        keep,
    }
}

/// One disk, and what it should hold.
struct Model {
    volume: Volume,
    disks: Disks,
    guest: Box<dyn DiskBackend>,
    bytes: Vec<u8>,
    seed: u64,
}

impl Model {
    fn below(&mut self, limit: u64) -> u64 {
        self.seed = self
            .seed
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        (self.seed >> 33) % limit
    }

    fn change(&mut self) {
        let size = self.bytes.len() as u64;
        let offset = self.below(size / 512) * 512;
        let sectors_max = [4, 300, 3000][self.below(3) as usize];
        let len = ((self.below(sectors_max) + 1) * 512).min(size - offset);
        let (kind, value) = (self.below(12), self.below(256) as u8);
        let guest = &mut *self.guest;
        let expected = &mut self.bytes[offset as usize..][..len as usize];
        match kind {
            0 | 1 => {
                zero(guest, offset, len).unwrap();
                expected.fill(0);
            }
            2 | 3 => {
                // The content after a discard is the backend's choice.
                discard(guest, offset, len).unwrap();
                read(guest, offset, expected).unwrap();
            }
            4 => {
                let size = size + len.min(200 << 10);
                if self.volume.format == Format::Raw {
                    self.volume.top.as_file().set_len(size).unwrap();
                }
                assert_eq!(guest.resize(size).unwrap(), size);
                self.bytes.resize(size as usize, 0);
            }
            5 | 6 => {
                expected.fill(value);
                write_at_once(guest, offset, expected);
            }
            _ => {
                expected.fill(value);
                write(guest, offset, expected).unwrap();
            }
        }
    }

    /// Reopens the disk as the next process would.
    fn restart(self, is_clean: bool) -> Self {
        let mut logs = SavedLogs::new();
        if is_clean {
            for (id, closed) in self.disks.close_logs() {
                let document = serde_json::to_vec(&closed.log).unwrap();
                logs.insert(id, serde_json::from_slice(&document).unwrap());
            }
        }
        let mut old = self.guest;
        flush(&mut *old).unwrap();
        drop(old);
        let disks = Disks::default();
        let guest = open(&disks, "d", &self.volume);
        disks.restore_logs(&logs);
        Self {
            disks,
            guest,
            ..self
        }
    }
}

/// Writes `bytes` as many requests that are in flight together.
fn write_at_once(disk: &mut dyn DiskBackend, start: u64, bytes: &[u8]) {
    let piece_bytes = 24 << 10;
    for (batch, start) in bytes
        .chunks(8 * piece_bytes)
        .zip((start..).step_by(8 * piece_bytes))
    {
        let pieces = batch.chunks(piece_bytes);
        let buffers: Vec<_> = pieces
            .map(|it| [IoVec::new(it.as_ptr().cast_mut(), it.len())])
            .collect();
        for (token, buffer) in buffers.iter().enumerate() {
            let offset = start + (token * piece_bytes) as u64;
            // SAFETY: `buffers` and `bytes` outlive the loop below, which awaits every completion.
            unsafe { disk.submit(token as u64, DiskOp::Write { offset }, buffer) }.unwrap();
        }
        let mut written = BTreeMap::new();
        while written.len() < buffers.len() {
            await_completion(disk);
            disk.complete(&mut |token, result| {
                assert!(
                    written
                        .insert(token as usize, result.unwrap() as usize)
                        .is_none()
                );
            });
        }
        for (token, count) in written {
            let rest = &batch[token * piece_bytes..][count..buffers[token][0].len()];
            write(disk, start + (token * piece_bytes + count) as u64, rest).unwrap();
        }
    }
}

#[test]
fn every_incremental_copy_equals_the_disk_at_its_point_in_time() {
    let (mut incremental, mut skipped_bytes) = (0, 0);
    for (seed, layout) in (1..7).zip(LAYOUTS.into_iter().cycle()) {
        let (volume, disks) = (Volume::new(layout), Disks::default());
        let mut guest = open(&disks, "d", &volume);
        let mut model = Model {
            bytes: content(&mut *guest),
            volume,
            disks,
            guest,
            seed,
        };
        // Per consumer: the last successful backup, and whether the disk still knows it.
        let mut backups = vec![(None, Vec::new(), false); 3];
        for round in 1..=20 {
            let context = format!("seed {seed}, round {round}");
            (0..model.below(5)).for_each(|_| model.change());
            match model.below(10) {
                0 => {
                    model = model.restart(false);
                    backups.iter_mut().for_each(|backup| backup.2 = false);
                }
                1 | 2 => model = model.restart(true),
                _ => {}
            }
            let consumer = model.below(3);
            let (since, copy, is_known) = &mut backups[consumer as usize];
            let point = Point::take(&model.disks, checkpoint(round, consumer, *since));
            let expected = model.bytes.clone();
            for _ in 0..model.below(6) {
                model.change();
                let offset = model.below(expected.len() as u64) as usize;
                let len = (model.below(2 << 20) as usize).min(expected.len() - offset);
                let mut piece = vec![0xee; len];
                point.client.read_at(0, offset as u64, &mut piece).unwrap();
                assert!(piece == expected[offset..][..len], "{context}");
            }
            // Every fourth backup fails.
            if model.below(4) > 0 {
                let read_bytes = point.update(0, *since, copy);
                assert!(*copy == expected, "{context}");
                assert_eq!(read_bytes.is_some(), *is_known, "{context}");
                (*since, *is_known) = (Some(id(round)), true);
                incremental += u64::from(read_bytes.is_some());
                skipped_bytes += read_bytes.map_or(0, |bytes| expected.len() as u64 - bytes);
            }
            point.close();
        }
        let mut actual = vec![0; model.bytes.len()];
        read(&mut *model.guest, 0, &mut actual).unwrap();
        assert!(actual == model.bytes, "seed {seed}");
    }
    assert!(incremental > 30 && skipped_bytes > incremental * SIZE / 4);
}

/// A reader that takes the allocation from the storage relies on this.
#[test]
fn data_that_has_changed_since_the_point_in_time_is_listed_as_preserved() {
    let mut changed_blocks = 0;
    for (seed, layout) in (1..7).zip(LAYOUTS.into_iter().cycle()) {
        let (volume, disks) = (Volume::new(layout), Disks::default());
        let mut guest = open(&disks, "d", &volume);
        let mut model = Model {
            bytes: content(&mut *guest),
            volume,
            disks,
            guest,
            seed,
        };
        (0..10).for_each(|_| model.change());
        let point = Point::take(&model.disks, checkpoint(1, 0, None));
        assert_eq!(point.client.preserved(0).unwrap(), Some(Vec::new()));
        let before = model.bytes.clone();
        (0..20).for_each(|_| model.change());
        let preserved = point.client.preserved(0).unwrap().unwrap();
        for (number, old) in before.chunks(BLOCK_BYTES as usize).enumerate() {
            let start = number as u64 * BLOCK_BYTES;
            if old.iter().any(|it| *it != 0) && *old != model.bytes[start as usize..][..old.len()] {
                assert!(
                    preserved.iter().any(|it| it.contains(&start)),
                    "seed {seed}"
                );
                changed_blocks += 1;
            }
        }
        assert_eq!(point.client.changed_since(0, [0xff; 16]).unwrap(), None);
        point.close();
    }
    assert!(changed_blocks > 0);
}

#[test]
fn disks_that_are_written_concurrently_are_captured_at_one_moment() {
    let (volumes, disks) = ([LAYOUTS[0], LAYOUTS[2]].map(Volume::new), Disks::default());
    let mut guests = [
        open(&disks, "a", &volumes[0]),
        open(&disks, "b", &volumes[1]),
    ];
    guests
        .iter_mut()
        .for_each(|it| zero(&mut **it, 0, SIZE).unwrap());
    let done = AtomicBool::new(false);
    // Write N goes to the same place on both disks, and completes on `a` before it begins on `b`.
    let place = |number: u64| number * 7919 % (SIZE / 4096) * 4096;
    let record = |number: u64| number.to_le_bytes().repeat(512);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for number in (1..200_000).take_while(|_| !done.load(Ordering::Relaxed)) {
                for guest in &mut guests {
                    write(&mut **guest, place(number), &record(number)).unwrap();
                }
            }
        });
        let mut copies = [Vec::new(), Vec::new()];
        let mut models = [(); 2].map(|()| (vec![0; SIZE as usize], 0));
        for round in (1..).take_while(|_| !done.load(Ordering::Relaxed)) {
            let since = Some(id(round - 1));
            let point = Point::take(&disks, checkpoint(round, 0, since));
            for (disk, copy) in copies.iter_mut().enumerate() {
                assert_eq!(point.update(disk, since, copy).is_some(), round > 1);
            }
            point.close();
            let [a, b] = copies.each_ref().map(|copy| {
                let numbers = copy.chunks(4096).map(|it| wire::decode(&it[..8])[0]);
                numbers.max().unwrap()
            });
            assert!(a == b || a == b + 1, "{a} and {b}");
            for ((expected, applied), (copy, last)) in
                models.iter_mut().zip(copies.iter().zip([a, b]))
            {
                for number in *applied + 1..=last {
                    expected[place(number) as usize..][..4096].copy_from_slice(&record(number));
                }
                *applied = last;
                assert!(copy == expected, "round {round}");
            }
            done.store(round >= 15 && b >= 300, Ordering::Relaxed);
        }
    });
}

#[test]
fn a_full_or_failing_scratch_file_fails_only_the_point_in_time() {
    let read_only = tempfile::NamedTempFile::new().unwrap();
    let read_only = File::open(read_only.path()).unwrap();
    for (scratch, scratch_bytes, cause) in [
        (
            tempfile::tempfile().unwrap(),
            1 << 20,
            "the scratch file is full",
        ),
        (read_only, u64::MAX, "the scratch file failed"),
    ] {
        let (volumes, disks) = ([LAYOUTS[2]; 2].map(Volume::new), Disks::default());
        let (_idle, mut guest) = (
            open(&disks, "a", &volumes[0]),
            open(&disks, "b", &volumes[1]),
        );
        Point::take(&disks, checkpoint(1, 0, None)).close();
        let mut copy = content(&mut *guest);
        let point = Point::with(
            &disks,
            checkpoint(2, 0, Some(id(1))),
            scratch,
            scratch_bytes,
        );
        write(&mut *guest, 512, &vec![7; 2 << 20]).unwrap();
        for disk in [0, 1] {
            let error = point.read(disk).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
        assert!(point.client.check().is_err());
        point.close();

        let point = Point::take(&disks, checkpoint(3, 0, Some(id(1))));
        assert_eq!(
            point.update(1, Some(id(1)), &mut copy),
            Some((2 << 20) + BLOCK_BYTES)
        );
        assert!(copy == content(&mut *guest) && copy[512..][..2 << 20] == vec![7; 2 << 20]);
    }
}

#[test]
fn released_blocks_are_not_preserved_and_free_their_scratch_space() {
    const B: u64 = BLOCK_BYTES;
    let (volume, disks) = (Volume::new(LAYOUTS[0]), Disks::default());
    let mut guest = open(&disks, "d", &volume);
    let mut fill = |blocks: std::ops::Range<u64>, value: u8| {
        for block in blocks {
            write(
                &mut *guest,
                block * B,
                &vec![value + block as u8; B as usize],
            )
            .unwrap();
        }
    };
    fill(0..32, 1);
    let scratch = tempfile::tempfile().unwrap();
    let point = Point::with(&disks, checkpoint(1, 0, None), scratch, 2 * B);
    let assert_old = |block: u64| {
        let mut bytes = vec![0; B as usize];
        point.client.read_at(0, block * B, &mut bytes).unwrap();
        assert!(bytes == vec![1 + block as u8; B as usize], "block {block}");
    };
    // Blocks 7 and 24 are covered only in part, so they fill the scratch file.
    point.client.release(0, 7 * B + 1..25 * B - 1).unwrap();
    fill(7..25, 100);
    assert_old(7);
    for block in 0..7 {
        let read = if block == 0 { 7 } else { block - 1 };
        point.client.release(0, read * B..(read + 1) * B).unwrap();
        fill(block..block + 1, 100);
        assert_old(block);
    }
    assert_old(24);
    assert_old(25);
    let error = point.client.read_at(0, 8 * B, &mut [0; 512]).unwrap_err();
    assert!(error.to_string().contains("has released"), "{error}");
    point.close();
}

#[test]
fn an_older_server_is_not_asked_to_release_blocks() {
    let (ours, theirs) = UnixStream::pair().unwrap();
    wire::send_frame(&theirs, wire::SIZES, &SIZE.to_le_bytes()).unwrap();
    wire::send_frame(&theirs, wire::UNKNOWN, &[]).unwrap();
    let client = Client::new(ours, 1).unwrap();
    (0..2).for_each(|_| client.release(0, 0..SIZE).unwrap());
    drop(client);
    let (_, request) = wire::Request::receive(&theirs).unwrap();
    assert_eq!(request, wire::Request::Changed(wire::CAN_RELEASE));
    assert!(wire::Request::receive(&theirs).is_err());
}

#[test]
fn discards_and_writes_to_holes_need_no_scratch_space() {
    let (volume, disks) = (Volume::new(LAYOUTS[0]), Disks::default());
    let mut guest = open(&disks, "d", &volume);
    write(&mut *guest, 1 << 20, &[1; 4096]).unwrap();
    let expected = content(&mut *guest);
    let point = Point::with(
        &disks,
        checkpoint(1, 0, None),
        tempfile::tempfile().unwrap(),
        0,
    );
    discard(&mut *guest, 0, SIZE).unwrap();
    write(&mut *guest, 2 << 20, &vec![2; 4 << 20]).unwrap();
    assert!(point.read(0).unwrap() == expected);
    let allocated = point.client.allocated(0).unwrap();
    assert_eq!(
        (allocated.len(), allocated[0].end - allocated[0].start),
        (1, BLOCK_BYTES)
    );
    point.close();

    let handle = disks.get("d").unwrap();
    assert!(locked(&handle.0.disk).preserved.is_none());
    discard(&mut *guest, 0, SIZE).unwrap();
    assert!(content(&mut *guest) == vec![0; SIZE as usize]);
}

#[test]
fn preserving_a_block_neither_waits_for_other_requests_nor_seeks() {
    let (volume, disks) = (Volume::new(LAYOUTS[0]), Disks::default());
    let mut guest = open(&disks, "d", &volume);
    let point = Point::take(&disks, checkpoint(1, 0, None));
    write(&mut *guest, 0, &[1; 512]).unwrap();
    assert_eq!(SEEKS.get(), 0);

    let (fake, script) = FakeDisk::new(SIZE as usize);
    locked(&disks.get("d").unwrap().0.disk).backend = Some(Box::new(fake));
    let mut memory = [[2_u8; 512]; 3];
    let buffers = memory
        .each_mut()
        .map(|it| [IoVec::new(it.as_mut_ptr(), 512)]);
    locked(&script).data.fill(9);
    locked(&script).withhold = true;
    // SAFETY: the memory and the lists outlive the disk's requests.
    unsafe { guest.submit(0, DiskOp::Read { offset: 0 }, &buffers[0]) }.unwrap();
    locked(&script).withhold = false;
    locked(&script).short = Some(40 << 10);
    for token in [1, 2] {
        let offset = BLOCK_BYTES + token * 512;
        // SAFETY: as above.
        unsafe { guest.submit(token, DiskOp::Write { offset }, &buffers[token as usize]) }.unwrap();
    }
    let mut completed = Vec::new();
    for _ in 0..4 {
        guest.complete(&mut |token, result| completed.push((token, result.unwrap())));
    }
    assert_eq!(
        completed,
        [(1, 512), (2, 512)],
        "the read is still withheld"
    );
    assert_eq!(
        locked(&script).seen.len(),
        5,
        "the block is read once, in two parts"
    );
    let mut old = vec![0; BLOCK_BYTES as usize];
    point.client.read_at(0, BLOCK_BYTES, &mut old).unwrap();
    assert!(old.iter().all(|byte| *byte == 9));
    point.close();
}

#[test]
fn zeroing_a_large_range_preserves_its_data() {
    const LARGE: u64 = 2 * Copier::REQUEST_BYTES_MAX;
    let (volume, disks) = (Volume::new(LAYOUTS[1]), Disks::default());
    let mut guest = open(&disks, "d", &volume);
    guest.resize(LARGE).unwrap();
    write(&mut *guest, LARGE / 2, &[3; 512]).unwrap();
    let point = Point::take(&disks, checkpoint(1, 0, None));
    zero(&mut *guest, 0, LARGE).unwrap();
    let mut old = [0; 512];
    point.client.read_at(0, LARGE / 2, &mut old).unwrap();
    assert_eq!(old, [3; 512]);
    point.close();
}

#[test]
fn a_disk_that_leaves_the_process_fails_the_point_in_time() {
    type Leave = fn(&Disks, &mut Option<Box<dyn DiskBackend>>);
    let cases: [(Leave, &str); 5] = [
        (|_, guest| *guest = None, "detached"),
        (
            |disks, _| disks.get("d").unwrap().release().unwrap(),
            "released",
        ),
        (|disks, _| drop(disks.close_logs()), "detached"),
        (
            |disks, _| disks.end_point_in_time("handed over"),
            "handed over",
        ),
        (
            |disks, _| Point::take(disks, checkpoint(2, 0, None)).close(),
            "newer",
        ),
    ];
    for (leave, cause) in cases {
        let (volume, disks) = (Volume::new(LAYOUTS[1]), Disks::default());
        let mut guest = Some(open(&disks, "d", &volume));
        let point = Point::take(&disks, checkpoint(1, 0, None));
        leave(&disks, &mut guest);
        let error = point.read(0).unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn a_closed_log_matches_its_file_and_the_disk_takes_no_more_writes() {
    for layout in LAYOUTS {
        let (volume, disks) = (Volume::new(layout), Disks::default());
        let mut guest = open(&disks, "d", &volume);
        assert!(disks.save_logs().is_empty() && disks.close_logs().is_empty());
        Point::take(&disks, checkpoint(1, 0, None)).close();
        scribble(&mut *guest, &mut 1, 20);
        let closed = disks.close_logs();
        assert!(write(&mut *guest, 0, &[1; 512]).is_err());
        drop(guest);
        assert_eq!(
            closed["d"].file,
            FileStamp::of(volume.top.as_file()).unwrap()
        );
    }
}

#[test]
fn invalid_requests_are_refused() {
    let (volume, disks) = (Volume::new(LAYOUTS[0]), Disks::default());
    let _guest = open(&disks, "d", &volume);
    let begin = |ids: &[&str]| {
        let config = PointInTimeConfig {
            disks: ids.iter().map(|id| (*id).to_owned()).collect(),
            checkpoint: checkpoint(1, 0, None),
            scratch_bytes: 0,
        };
        Server::begin(&disks, &config, tempfile::tempfile().unwrap())
    };
    assert!(begin(&["d", "d"]).is_err() && begin(&["other"]).is_err());
    for (disk, offset, len) in [(1, 0, 1), (0, SIZE, 1), (0, 1, 1 << 20), (0, u64::MAX, 9)] {
        let (ours, theirs) = UnixStream::pair().unwrap();
        wire::Request::Read { offset, len }
            .send(disk, &ours)
            .unwrap();
        begin(&["d"]).unwrap().serve(&theirs);
        Client::new(ours.try_clone().unwrap(), 1).unwrap();
        assert_eq!(wire::receive_header(&ours).unwrap().0, wire::FAILED);
    }
}

proptest! {
    #[test]
    fn the_client_accepts_only_valid_ranges(
        frames in proptest::collection::vec(
            (0..8_u32, proptest::collection::vec(prop_oneof![0..12_u64, any::<u64>()], 0..5)),
            0..4,
        ),
    ) {
        let (size, (ours, mut theirs)) = (10 * BLOCK_BYTES, UnixStream::pair().unwrap());
        let mut replies = Vec::new();
        wire::send_frame(&mut replies, wire::SIZES, &size.to_le_bytes()).unwrap();
        for (kind, numbers) in frames {
            let numbers = numbers.into_iter().map(|it| it.wrapping_mul(BLOCK_BYTES / 2));
            wire::send_frame(&mut replies, kind.max(wire::ZEROES), &wire::encode(numbers)).unwrap();
        }
        theirs.write_all(&replies).unwrap();
        theirs.shutdown(std::net::Shutdown::Write).unwrap();
        let client = Client::new(ours, 1).unwrap();
        if let Ok(ranges) = client.allocated(0) {
            prop_assert!(ranges.iter().all(|it| it.start < it.end && it.end <= size));
            prop_assert!(ranges.is_sorted_by(|a, b| a.end < b.start));
        } else {
            prop_assert!(client.read_at(0, 0, &mut [0; 1]).is_err());
        }
    }
}

#[test]
fn an_encrypted_disk_is_exported_as_plaintext_through_an_encrypted_scratch_file() {
    let (volume, disks) = (Volume::with_key(LAYOUTS[2], new_key()), Disks::default());
    let mut guest = open(&disks, "d", &volume);
    let scratch = tempfile::NamedTempFile::new().unwrap();
    let point = Point::with(
        &disks,
        checkpoint(1, 0, None),
        scratch.reopen().unwrap(),
        u64::MAX,
    );
    scribble(&mut *guest, &mut 1, 30);
    assert!(point.read(0).unwrap() == vec![0xbb_u8; SIZE as usize]);
    assert!(scratch.as_file().metadata().unwrap().len() > 0);
    assert!(!has_plaintext(scratch.path()));
    point.close();
}

#[test]
fn the_number_of_scattered_changes_is_not_limited() {
    const WRITES: u64 = 600_000;
    const STRIDE: u64 = 2 * BLOCK_BYTES;
    let volume = Volume::new(LAYOUTS[0]);
    volume.top.as_file().set_len(WRITES * STRIDE).unwrap();
    let mut disk = volume.chain(Access::ReadWrite).open(0).unwrap();
    let session = preserved::Session::new(tempfile::tempfile().unwrap(), 1 << 20, new_key());
    let mut preserved = Preserved::new(session, disk.size());
    // Crosses into a segment that already has an earlier place in the scratch file.
    let (start, old) = ((32 << 20) - BLOCK_BYTES, vec![7; 3 * BLOCK_BYTES as usize]);
    let (first, last) = old.split_at(STRIDE as usize);
    preserved.keep(start + STRIDE, last).unwrap();
    preserved.keep(start, first).unwrap();
    let zeroes = vec![0; BLOCK_BYTES as usize];
    for offset in (1000..WRITES).map(|it| it * STRIDE) {
        preserved.keep(offset, &zeroes).unwrap();
        assert_eq!(
            preserved.next_needed(offset..offset + STRIDE),
            Some(offset + BLOCK_BYTES..offset + STRIDE)
        );
    }
    let mut found = vec![0; old.len()];
    preserved.read(&mut *disk, start, &mut found).unwrap();
    assert!(found == old);
}

#[test]
fn the_holes_below_snapshots_are_not_listed_as_allocated() {
    for key in [None, new_key()] {
        let (volume, disks) = (Volume::with_key(LAYOUTS[0], key), Disks::default());
        let mut guest = open(&disks, "d", &volume);
        let blocks = [1_u64, 3, 5]
            .map(|mib| mib << 20)
            .map(|it| it..it + BLOCK_BYTES);
        for block in &blocks {
            write(&mut *guest, block.start, &[1; 512]).unwrap();
            flush(&mut *guest).unwrap();
            let overlay = Volume::new(LAYOUTS[2]).files().remove(0);
            disks
                .get("d")
                .unwrap()
                .prepare_overlay(overlay)
                .unwrap()
                .install();
        }
        let point = Point::take(&disks, checkpoint(1, 0, None));
        assert_eq!(point.client.allocated(0).unwrap(), blocks);
        point.close();
    }
}
