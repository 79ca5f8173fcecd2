//! Lanes on real files.

use std::ops::Range;
use std::os::unix::net::UnixStream;

use super::*;
use crate::config::OnDiskError;
use crate::crypt::Key;
use crate::disk::checkpoints::{ChangeLog, NewCheckpoint};
use crate::disk::encrypted_tests::{has_plaintext, new_key};
use crate::disk::extents::{Buffer, read, write, zero};
use crate::disk::mirror_tests::{LAYOUTS, SIZE, Volume, content};
use crate::disk::moving::DiskMove;
use crate::disk::point_in_time::{Client, PointInTimeConfig, Server};
use crate::disk::{Access, bind, flush};
use crate::pause::PauseConditions;

const MIB: usize = 1 << 20;

fn has_io_uring() -> bool {
    let ring = Ring::new();
    ring.inspect_err(|error| eprintln!("SKIP: no io_uring: {error}"))
        .is_ok()
}

fn open(
    volume: &Volume,
    key: Option<Key>,
    lease: Option<u64>,
) -> (Vec<Box<dyn DiskBackend>>, DiskHandle) {
    open_in(&PauseConditions::new(lease).unwrap(), volume, key)
}

fn open_in(
    vm: &PauseConditions,
    volume: &Volume,
    key: Option<Key>,
) -> (Vec<Box<dyn DiskBackend>>, DiskHandle) {
    let mut chain = volume.chain(Access::ReadWrite);
    chain.key = key;
    let disk = vm.disks.open("d", chain, SIZE, None, &vm.lease).unwrap();
    let disk = bind(disk, vm, OnDiskError::Report).unwrap();
    let handle = vm.disks.get("d").unwrap();
    (split(disk, handle.clone(), None, 3).unwrap(), handle)
}

/// Changes the MiB at `start` and its `model` alike, and compares what it reads.
fn exercise(lane: &mut dyn DiskBackend, start: usize, model: &mut [u8], steps: Range<usize>) {
    let mut buffer = Buffer::default();
    for step in steps {
        let at = (step * 37 % 24) * (32 << 10);
        let len = [4096, 128 << 10, 512, 8192, 64 << 10][step % 5];
        let (offset, bytes) = ((start + at) as u64, &mut buffer.bytes()[..len]);
        read(lane, offset, bytes).unwrap();
        assert!(*bytes == model[at..at + len], "step {step} at {offset}");
        if step.is_multiple_of(13) {
            bytes.fill(0);
            zero(lane, offset, len as u64).unwrap();
        } else {
            bytes.fill((step + start / MIB) as u8);
            write(lane, offset, bytes).unwrap();
        }
        model[at..at + len].copy_from_slice(bytes);
    }
    flush(lane).unwrap();
}

/// Exercises each lane on its own thread.
fn exercise_all(
    lanes: &mut [Box<dyn DiskBackend>],
    model: &mut [u8],
    steps: Range<usize>,
    meanwhile: impl FnOnce(),
) {
    std::thread::scope(|scope| {
        for (index, (lane, part)) in lanes.iter_mut().zip(model.chunks_mut(MIB)).enumerate() {
            let steps = steps.clone();
            scope.spawn(move || exercise(lane.as_mut(), index * MIB, part, steps));
        }
        meanwhile();
    });
}

#[test]
fn an_encrypted_disk_with_threads_survives_a_backup_a_handover_and_a_mirror() {
    if !has_io_uring() {
        return;
    }
    let (source, vm) = (Volume::new(LAYOUTS[1]), PauseConditions::new(None).unwrap());
    let (mut lanes, handle) = open_in(&vm, &source, new_key());
    let mut model = content(lanes[0].as_mut());
    exercise_all(&mut lanes, &mut model, 0..40, || {});

    let config = PointInTimeConfig {
        disks: vec!["d".to_owned()],
        checkpoint: NewCheckpoint {
            id: [1; 16],
            consumer: "backup".to_owned(),
            keep: None,
        },
        scratch_bytes: u64::MAX,
    };
    let server = Server::begin(&vm.disks, &config, tempfile::tempfile().unwrap()).unwrap();
    let (ours, theirs) = UnixStream::pair().unwrap();
    let server = std::thread::spawn(move || server.serve(&theirs));
    let (client, expected) = (Client::new(ours, 1).unwrap(), model.clone());
    for steps in [40..60, 60..80] {
        exercise_all(&mut lanes, &mut model, steps, || {
            let mut backup = vec![0_u8; expected.len()];
            client.read_at(0, 0, &mut backup).unwrap();
            assert!(backup == expected);
        });
    }
    drop(client);
    server.join().unwrap();

    handle.release().unwrap();
    handle.acquire().unwrap();
    exercise_all(&mut lanes, &mut model, 80..100, || {});

    let target = Volume::with_key(LAYOUTS[1], new_key());
    let (_device, destination) = target.open();
    let mut tracker = handle.track().unwrap();
    let mut catch_up = || {
        while tracker.bytes_left() > 0 {
            for extent in tracker.read_next().unwrap() {
                destination.apply(&extent).unwrap();
            }
        }
    };
    exercise_all(&mut lanes, &mut model, 100..140, &mut catch_up);
    catch_up();
    destination.flush().unwrap();
    assert!(target.stored() == model);
    assert!(!has_plaintext(source.top.path()) && !has_plaintext(target.top.path()));
}

#[test]
fn threads_lose_no_write_before_during_and_after_a_move() {
    if !has_io_uring() {
        return;
    }
    let plain = LAYOUTS.map(|layout| (layout, None));
    let encrypted = (LAYOUTS[1], Some(Key::generate().unwrap()));
    for (layout, key) in plain.into_iter().chain([encrypted]) {
        let (source, target) = (Volume::new(layout), Volume::new(layout));
        let (mut lanes, handle) = open(&source, key.clone(), None);
        let mut model = content(lanes[0].as_mut());
        let mut run = |steps: Range<usize>, meanwhile: &dyn Fn()| {
            exercise_all(&mut lanes, &mut model, steps, meanwhile);
        };
        run(0..60, &|| {});
        run(60..180, &|| {
            let moving = DiskMove::start(handle.clone(), target.files()).unwrap();
            while !moving.status().synchronized {
                assert_eq!(moving.status().error, None);
                std::thread::yield_now();
            }
            moving.commit().unwrap();
        });
        run(180..220, &|| {});
        let mut stored = target.chain(Access::ReadOnly);
        stored.key = key;
        assert!(
            content(stored.open(0).unwrap().as_mut()) == model,
            "{layout:?}"
        );
    }
}

#[test]
fn only_an_overwrite_takes_the_bypass_and_it_is_tracked() {
    if !has_io_uring() {
        return;
    }
    let volume = Volume::new(LAYOUTS[2]);
    let (mut lanes, handle) = open(&volume, None, None);
    let mut buffer = Buffer::default();
    let mut is_bypassed = || {
        let buffers = [IoVec::new(buffer.bytes().as_mut_ptr(), 4096)];
        // SAFETY: the buffers outlive the request, which `quiesce` completes.
        unsafe { lanes[1].submit(5, DiskOp::Write { offset: 1 << 16 }, &buffers) }.unwrap();
        lanes[1].commit().unwrap();
        let is_bypassed = handle.quiesce().completed.is_empty();
        let mut completions = Vec::new();
        lanes[1].complete(&mut |token, result| completions.push((token, result.unwrap())));
        assert_eq!(completions, [(5, 4096)]);
        is_bypassed
    };
    assert!(!is_bypassed(), "the first write allocates");
    let checkpoint = |id: u8| NewCheckpoint {
        id: [id; 16],
        consumer: id.to_string(),
        keep: None,
    };
    handle.flush().unwrap();
    handle
        .quiesce()
        .log
        .insert(ChangeLog::new(SIZE))
        .add(&checkpoint(1));
    assert!(is_bypassed());
    assert!(!handle.quiesce().is_flushed);
    let mut log = handle.quiesce().log.take().unwrap();
    log.add(&checkpoint(2));
    let changes = log.between([1; 16], [2; 16]).unwrap();
    assert_eq!(changes.ranges().next(), Some(1 << 16..2 << 16));

    let tracker = handle.track().unwrap();
    assert!(!is_bypassed(), "a mirror must see the write");
    drop(tracker);
    assert!(is_bypassed());

    handle.flush().unwrap();
    let overlay = Volume::new(LAYOUTS[2]).files().remove(0);
    handle.prepare_overlay(overlay).unwrap().install();
    assert!(!is_bypassed(), "the cluster belongs to a snapshot");
    assert!(is_bypassed());
}

#[test]
fn no_lane_writes_without_the_lease() {
    if !has_io_uring() {
        return;
    }
    let volume = Volume::new(LAYOUTS[0]);
    let (mut lanes, handle) = open(&volume, None, Some(0));
    handle.0.lease.give_up();
    let mut buffer = Buffer::default();
    buffer.bytes().fill(7);
    let error = write(lanes[2].as_mut(), 0, buffer.bytes()).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    assert_eq!(std::fs::read(&volume.top).unwrap()[0], 0);
}
