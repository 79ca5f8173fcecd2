//! An incoming migration from a hostile source. `saved::devices` covers the device state in it.

use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use rustix::fs::{MemfdFlags, memfd_create};

use super::targets::Input;
use crate::crypt::CryptFile;
use crate::devices::flash::VariableFile;
use crate::disk::Access;
use crate::disk::chain::Chain;
use crate::disk::handle::Disks;
use crate::disk::qcow2::Format;
use crate::lease::Lease;
use crate::machine::RamRange;
use crate::migration::frame::Kind;
use crate::migration::frame::tests::replay;
use crate::migration::intake::{Intake, PageSink};
use crate::migration::link::Link;
use crate::migration::protocol::{DiskInfo, Hello, Message, SwitchOver};
use crate::migration::storage::{Disk, Storage};
use crate::migration::variables::Variables;
use crate::save::live::Captured;

const PAGE: u64 = 4096;
const SIZE: u64 = 64 * PAGE;

/// Frames with valid checksums and nearly valid contents, then optionally damaged or truncated.
pub(super) fn stream(data: &[u8]) {
    stream_outcome(data);
}

/// Usually a multiple of `unit` below `count` units, and sometimes anything.
fn number(input: &mut Input<'_>, count: u64, unit: u64) -> u64 {
    match input.u8() {
        0xf0..0xf8 => input.u64(),
        0xf8..0xfc => (u64::from(input.u8()) * unit).wrapping_neg(),
        small => u64::from(small) % count * unit,
    }
}

fn filler(length: u64) -> Vec<u8> {
    vec![0xa5; (length % (8 * PAGE)) as usize]
}

fn frame(input: &mut Input<'_>) -> (Kind, Vec<u8>) {
    match input.u8() % 16 {
        1 | 4..=6 => {
            let header = [
                number(input, 1, 1),
                number(input, 66, PAGE),
                number(input, 3, 512),
            ];
            let length = if header[2] == 0 {
                number(input, 8, 512) ^ PAGE
            } else {
                number(input, 1, 1)
            };
            (
                Kind::Disk,
                [header.map(u64::to_le_bytes).concat(), filler(length)].concat(),
            )
        }
        2 => {
            let sync = Message::Sync {
                page_frames: number(input, 1, 1),
                flush: input.u8() < 2,
            };
            (Kind::Message, serde_json::to_vec(&sync).unwrap())
        }
        7 => (Kind::Variables, filler(number(input, 3, 512) ^ PAGE)),
        8 => {
            let kind = Kind::ALL[usize::from(input.u8()) % Kind::ALL.len()];
            (kind, (0..input.u8()).map(|_| input.u8()).collect())
        }
        9 => {
            // One delta: its mask, its lines, its range and the number of ranges.
            let mask = input.u64();
            let mut payload = mask.to_le_bytes().to_vec();
            payload.extend(filler(
                (u64::from(mask.count_ones()) * 64) ^ number(input, 1, 1),
            ));
            payload.extend(number(input, 66, PAGE).to_le_bytes());
            payload.extend(((PAGE ^ number(input, 1, PAGE)) as u32).to_le_bytes());
            payload.extend([number(input, 1, 1) as u8, 2, 0, 0]);
            payload.extend(1u32.to_le_bytes());
            (Kind::Pages, payload)
        }
        _ => {
            let (mut data, mut table, count) = (Vec::new(), Vec::new(), input.u8() % 4);
            for _ in 0..count {
                let (length, is_zero) = (number(input, 4, PAGE), number(input, 2, 1) as u8);
                table.extend(number(input, 66, PAGE).to_le_bytes());
                table.extend((length as u32).to_le_bytes());
                table.extend([number(input, 1, 1) as u8, is_zero, 0, 0]);
                data.extend(filler(if is_zero == 0 { length } else { 0 }));
            }
            table.extend((u32::from(count) ^ number(input, 1, 1) as u32).to_le_bytes());
            (Kind::Pages, [data, table].concat())
        }
    }
}

/// Returns the stream, and whether it was damaged after the checksums were made.
fn generate(input: &mut Input<'_>) -> (Vec<u8>, bool) {
    let (damage, place) = (input.u8(), input.u32() as usize);
    let mut writer = replay(&[]);
    writer.queue(Kind::Variables, &filler(PAGE)).unwrap();
    for _ in 0..input.u8() % 12 {
        let (kind, payload) = frame(input);
        writer.queue(kind, &payload).unwrap();
    }
    let last = Message::SwitchOver(SwitchOver {
        page_frames: number(input, 1, 1),
        synced_to_pause_us: input.u64(),
        round_trip_us: input.u64(),
        ..SwitchOver::default()
    });
    writer.send_message(&last).unwrap();
    let mut bytes = writer.transport.output;
    let place = place % bytes.len();
    match damage % 8 {
        1 => bytes[place] ^= damage,
        2 => bytes.truncate(place),
        _ => return (bytes, false),
    }
    (bytes, true)
}

/// Whether the stream was accepted, was rejected, wrote to memory and wrote to the disk.
pub(super) fn stream_outcome(data: &[u8]) -> [bool; 4] {
    let file = || File::from(memfd_create("fuzz", MemfdFlags::CLOEXEC).unwrap());
    let memory = |size| Arc::new(crate::memory::create(&[RamRange { start: 0, size }]).unwrap());
    let (ram, volume, disks) = (memory(SIZE), file(), Disks::default());
    volume.set_len(SIZE).unwrap();
    let chain = Chain {
        top: (volume.try_clone().unwrap().into(), Format::Raw),
        backing: Vec::new(),
        access: Access::ReadWrite,
        key: None,
    };
    let _device = disks
        .open("disk", chain, 0, None, &Lease::default())
        .unwrap();
    let variables = Arc::new(Variables {
        file: VariableFile::new(CryptFile::new(file(), None)),
        memory: memory(PAGE),
        array: RamRange {
            start: 0,
            size: PAGE,
        },
        writes: Default::default(),
    });
    let is_shared = data.len().is_multiple_of(2);
    let storage = Storage {
        mirrored: vec![Disk {
            info: DiskInfo {
                id: "disk".to_owned(),
                bytes: SIZE,
                mirrored: true,
            },
            handle: disks.get("disk").unwrap(),
        }],
        shared: Vec::new(),
        shared_variables: is_shared.then(|| Arc::clone(&variables)),
        ..Storage::default()
    };
    let pages = PageSink::new(vec![Arc::clone(&ram)], Link::new(Duration::ZERO));
    let mut intake = Intake {
        pages: &pages,
        storage: &storage,
        variables: Some(&variables),
        round_ended: &mut || {},
    };

    let (bytes, is_damaged) = generate(&mut Input(data));
    let accepted = intake.receive(&mut replay(&bytes)).is_ok();
    assert!(!(accepted && is_damaged));
    assert!(pages.drain(&mut replay(data)).is_err());
    drop(Hello::parse(data));
    // The input as one device's state: {"slots": {1: {"state": …
    drop(Captured::parse(
        &[b"\x81\xa5slots\x81\x01\x81\xa5state", data].concat(),
    ));

    let stat = |file: &File| rustix::fs::fstat(file).unwrap();
    assert_eq!(stat(&volume).st_size as u64, SIZE);
    let store = variables.file.replace(None).unwrap();
    assert!(stat(store.file()).st_size as u64 <= if is_shared { 0 } else { PAGE + 512 });
    let ram = crate::memory::file(&ram).unwrap();
    [
        accepted,
        !accepted && !is_damaged,
        stat(ram).st_blocks > 0,
        stat(&volume).st_blocks > 0,
    ]
}
