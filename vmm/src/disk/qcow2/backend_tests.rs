//! Many requests at once, over a file.

#![allow(unsafe_code)] // UNSAFETY: a backend is given addresses.

use std::collections::BTreeMap;
use std::fs::File;

use super::crash::Dice;
use super::tests::{Folder, SECTOR, qemu_img_does, rounds, sector, text};
use super::*;
use crate::disk::{DiskOp, IoVec};

const SIZE: u64 = 6 << 20;
const BASE: u64 = (3 << 20) + 5 * SECTOR;
const CLUSTER: u64 = 64 << 10;
const AT_ONCE: usize = 24;

/// A request in flight: which bytes of the disk, what is to be found there, its memory.
struct Flight {
    range: std::ops::Range<u64>,
    read: bool,
    data: Vec<u8>,
    buffers: Vec<IoVec>,
}

struct Bench {
    disk: Qcow2Disk,
    model: Vec<u8>,
    flights: BTreeMap<u64, Flight>,
    next: u64,
    /// Most requests that the kernel had at once.
    most: usize,
}

impl Bench {
    fn submit(&mut self, op: DiskOp, range: std::ops::Range<u64>, mut data: Vec<u8>) {
        let read = matches!(op, DiskOp::Read { .. });
        // In two buffers, if there is enough for two.
        let middle = data.len() / 1024 * 512;
        let (left, right) = data.split_at_mut(middle);
        let buffers = [left, right]
            .into_iter()
            .filter(|part| !part.is_empty())
            .map(|part| IoVec::new(part.as_mut_ptr(), part.len()))
            .collect();
        let flight = Flight {
            range,
            read,
            data,
            buffers,
        };
        self.next += 1;
        self.flights.insert(self.next, flight);
        let buffers = &self.flights[&self.next].buffers;
        // SAFETY: the flight stays as it is, its vectors' memory where it is, until it is over.
        unsafe { self.disk.submit(self.next, op, buffers) }.unwrap();
        let in_flight = self.disk.queue().map_or(0, |queue| queue.in_flight());
        self.most = self.most.max(in_flight);
    }

    fn land(&mut self) {
        self.disk.commit().unwrap();
        self.disk.wait().unwrap();
        let (flights, model) = (&mut self.flights, &self.model);
        self.disk.complete(&mut |token, result| {
            let flight = flights.remove(&token).unwrap();
            assert_eq!(result.unwrap() as usize, flight.data.len());
            if flight.read {
                let span = flight.range.start as usize..flight.range.end as usize;
                assert!(flight.data == model[span], "read of {:?}", flight.range);
            }
        });
    }

    /// One random request that touches nothing that is in flight.
    fn step(&mut self, dice: &mut Dice) {
        let longest = [1, 8, 300][dice.roll(3) as usize];
        let at = dice.roll(SIZE / SECTOR) * SECTOR;
        let len = ((1 + dice.roll(longest)) * SECTOR).min(SIZE - at);
        let what = dice.roll(32);
        let range = match what {
            28 | 29 => (at & !(CLUSTER - 1)).min(SIZE - CLUSTER)..0,
            _ => at..at + len,
        };
        let range = match range.end {
            0 => range.start..range.start + CLUSTER,
            _ => range,
        };
        let meets =
            |flight: &Flight| flight.range.start < range.end && range.start < flight.range.end;
        if self.flights.values().any(meets) {
            return self.land();
        }
        let (offset, len) = (range.start, range.end - range.start);
        let span = offset as usize..range.end as usize;
        match what {
            0..=12 => self.submit(DiskOp::Read { offset }, range, vec![0xee; len as usize]),
            13..=27 => {
                let id = self.next as u32 + 1;
                let data: Vec<u8> = (0..len / SECTOR).flat_map(|_| sector(id)).collect();
                self.model[span].copy_from_slice(&data);
                self.submit(DiskOp::Write { offset }, range, data);
            }
            28 | 29 => {
                // What is there then may be as it was, or zeroes.
                self.submit(DiskOp::Discard { offset, len }, range.clone(), vec![]);
                while self.flights.values().any(meets) {
                    self.land();
                }
                self.model[span].fill(0);
                let unmap = true;
                self.submit(DiskOp::WriteZeroes { offset, len, unmap }, range, vec![]);
            }
            30 => {
                self.model[span].fill(0);
                let unmap = dice.roll(2) == 0;
                self.submit(DiskOp::WriteZeroes { offset, len, unmap }, range, vec![]);
            }
            _ => self.submit(DiskOp::Flush, 0..0, vec![]),
        }
        if self.flights.len() >= AT_ONCE || dice.roll(16) == 0 {
            self.land();
        }
    }
}

#[test]
fn requests_side_by_side_do_not_disturb_each_other() {
    for seed in 0..rounds(6) {
        let folder = Folder::new();
        for name in ["volumes", "bases"] {
            std::fs::create_dir(folder.path(name)).unwrap();
        }
        let mut model: Vec<u8> = (1..=(BASE / SECTOR) as u32)
            .flat_map(|number| sector(0x4000_0000 | number))
            .collect();
        let base = folder.put("bases/base.raw", &model);
        model.resize(SIZE as usize, 0);
        let path = folder.path("volumes/clone.qcow2");
        let mut options = File::options();
        let file = options.read(true).write(true).create_new(true);
        let file = file.open(&path).unwrap();
        let below = Below {
            name: "../bases/base.raw",
            format: Format::Raw,
        };
        create(&file, SIZE, Some(below)).unwrap();
        let blocking = seed % 3 == 2;
        let context = match blocking {
            true => Context::new(None),
            false => Context::for_disk(),
        };
        let storage = |file: File, access| {
            Storage::for_disk(RawFile::new(file.into(), access).unwrap(), access, &context)
        };
        let below = Layer::Raw(storage(File::open(&base).unwrap(), Access::ReadOnly));
        let top = storage(file, Access::ReadWrite);
        let disk = Qcow2Disk::new(Image::open(top, Access::ReadWrite, Some(below), 0).unwrap());
        let mut bench = Bench {
            disk: disk.unwrap(),
            model,
            flights: BTreeMap::new(),
            next: 0,
            most: 0,
        };
        let mut dice = Dice::new(0x3_0000 + seed);
        for _ in 0..600 {
            bench.step(&mut dice);
        }
        for last in [DiskOp::Flush, DiskOp::Flush] {
            bench.submit(last, 0..0, vec![]);
        }
        while !bench.flights.is_empty() {
            bench.land();
        }
        match bench.most {
            0 if !blocking => println!("skipped: this kernel refuses io_uring"),
            most => assert_eq!(most > 3, !blocking, "{most} at once"),
        }
        let Bench { disk, model, .. } = bench;
        drop(disk);
        qemu_img_does(&["check", "-f", "qcow2", text(&path)]);
        let raw = folder.put("model.raw", &model);
        let compare = ["compare", "-f", "qcow2", "-F", "raw"];
        qemu_img_does(&[&compare[..], &[text(&path), text(&raw)]].concat());
    }
}
