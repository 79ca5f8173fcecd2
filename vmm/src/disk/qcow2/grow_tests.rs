//! Images that are made, that grow and that lie over others.

use std::fs::File;
use std::os::fd::OwnedFd;

use super::crash::{Dice, Medium, TestImage, empty_image};
use super::image::ImageError;
use super::tests::{
    Folder, Model, SECTOR, SIZE, id_of, qemu_img_does, read, rounds, sector, step, text,
};
use super::*;
use crate::disk::{DiskOp, IoVec};

fn open_medium(medium: &Medium, access: Access) -> TestImage {
    TestImage::open(medium, access, None).unwrap()
}

#[test]
fn an_image_is_made_larger_where_its_first_table_is_and_elsewhere() {
    let folder = Folder::new();
    let medium = Medium::new(empty_image(9, 1 << 20, 4));
    let mut image = open_medium(&medium, Access::ReadWrite);
    image.write_own(0, &mut sector(1)).unwrap();
    assert!(image.grow(1 << 19).is_err(), "never smaller");
    let calls = medium.calls();
    image.grow(1 << 20).unwrap();
    assert_eq!(medium.calls(), calls, "nothing is to be done");
    // An L1 table of 32 entries, in a cluster that holds 64; each is for 32 KiB.
    let l1 = image.state().l1_offset;
    image.grow(2 << 20).unwrap();
    assert_eq!(image.state().l1_offset, l1);
    image.write_own((2 << 20) - 512, &mut sector(2)).unwrap();
    // A table of five clusters has to be found room for.
    image.grow(9 << 20).unwrap();
    assert_ne!(image.state().l1_offset, l1);
    image.write_own((9 << 20) - 512, &mut sector(3)).unwrap();
    image.commit().unwrap();
    // What the table left is used again, and nothing of the new one.
    image
        .write_own(3 << 20, &mut [7; 64 << 10].to_vec())
        .unwrap();
    image.commit().unwrap();
    drop(image);
    folder.check(&medium.content(), false, "larger");
    let mut image = open_medium(&medium, Access::ReadOnly);
    assert_eq!(image.size(), 9 << 20);
    for (at, id) in [(0, 1), ((2 << 20) - 512, 2), ((9 << 20) - 512, 3)] {
        assert_eq!(id_of(&read(&mut image, at, SECTOR)), id);
    }
    // More than offsets in an L1 table of the largest size.
    let mut image = open_medium(&medium, Access::ReadWrite);
    assert!(matches!(image.grow(1 << 50), Err(ImageError::Unsupported)));
    image.write_own(512, &mut sector(4)).unwrap();
}

#[test]
fn an_image_that_is_only_read_grows_without_a_write() {
    let content = empty_image(9, 1 << 20, 4);
    let medium = Medium::new(content.clone());
    let mut image = open_medium(&medium, Access::ReadOnly);
    image.grow(8 << 20).unwrap();
    assert_eq!(image.size(), 8 << 20);
    assert!(read(&mut image, 0, 8 << 20).iter().all(|byte| *byte == 0));
    assert_eq!(medium.content(), content);
}

#[test]
fn what_a_larger_base_has_beyond_the_end_does_not_appear() {
    const OLD: u64 = (1 << 20) + 1024;
    let below = || Some(Medium::new(vec![0xb5; 5 << 19]).raw_layer());
    let check = |image: &mut TestImage| {
        let found = read(image, 0, image.size());
        let (old, new) = found.split_at(OLD as usize);
        assert!(old == vec![0xb5; old.len()] && new == vec![0; new.len()]);
    };
    let mut content = empty_image(12, OLD, 4);
    content[15] = 112;
    let mut image =
        TestImage::open(&Medium::new(content.clone()), Access::ReadOnly, below()).unwrap();
    image.grow(3 << 20).unwrap();
    check(&mut image);
    // Nor after a power cut at any call.
    for calls in 0.. {
        let medium = Medium::new(content.clone());
        let mut image = TestImage::open(&medium, Access::ReadWrite, below()).unwrap();
        medium.fail_after(calls);
        let has_grown = image.grow(3 << 20).is_ok();
        let found = Medium::new(medium.after_power_loss(&mut Dice::new(calls)));
        let mut image = TestImage::open(&found, Access::ReadWrite, below()).unwrap();
        assert!(image.size() == 3 << 20 || image.size() == OLD && !has_grown);
        image.grow(3 << 20).unwrap();
        check(&mut image);
        if has_grown {
            break;
        }
    }
}

#[test]
fn power_that_fails_while_a_disk_grows_leaves_it_as_it_was_or_larger() {
    let mut outcomes = [0, 0];
    for seed in 0..rounds(60) {
        let what = format!("seed {seed}");
        let mut dice = Dice::new(0x2_0000 + seed);
        let medium = Medium::new(empty_image(9, 1 << 20, 4));
        let mut image = open_medium(&medium, Access::ReadWrite);
        let at = |number: u64| number * 7919 % 2048 * SECTOR;
        let written = dice.roll(200);
        for number in 0..written {
            image
                .write_own(at(number), &mut sector(number as u32 + 1))
                .unwrap();
        }
        image.commit().unwrap();
        medium.fail_after(dice.roll(12));
        // In place, or to another one.
        let size = [3 << 19, 8 << 20][dice.roll(2) as usize];
        let grown = image.grow(size).is_ok();
        let content = medium.after_power_loss(&mut dice);
        medium.fail_after(0);
        drop(image);
        let folder = Folder::new();
        folder.check(&content, true, &what);
        let medium = Medium::new(content);
        let mut image = open_medium(&medium, Access::ReadWrite);
        let found = image.size();
        assert!(
            found == size || found == 1 << 20 && !grown,
            "{what}: {found}"
        );
        outcomes[usize::from(found == size)] += 1;
        for number in 0..written {
            let id = id_of(&read(&mut image, at(number), SECTOR));
            assert_eq!(id, number as u32 + 1, "{what}");
        }
        image.grow(12 << 20).unwrap();
        image
            .write_own((12 << 20) - 512, &mut sector(9999))
            .unwrap();
        image.commit().unwrap();
        folder.check(&medium.content(), true, &what);
    }
    assert!(outcomes.iter().all(|count| *count > 5), "{outcomes:?}");
}

fn run(disk: &mut dyn DiskBackend, op: DiskOp, bytes: &mut [u8]) {
    let buffers = [IoVec::new(bytes.as_mut_ptr(), bytes.len())];
    #[allow(unsafe_code)] // UNSAFETY: a backend is given addresses.
    // SAFETY: the buffer outlives the loop, which ends with the completion.
    unsafe { disk.submit(1, op, &buffers) }.unwrap();
    disk.commit().unwrap();
    let mut over = false;
    while !over {
        disk.wait().unwrap();
        disk.complete(&mut |_, result| {
            assert_eq!(result.unwrap() as usize, bytes.len());
            over = true;
        });
    }
}

/// As the storage pool has them: the base under a name that the clone's header has, relative to its folder.
#[test]
fn a_new_image_over_a_base_is_good_for_qemu_img_too() {
    let folder = Folder::new();
    for name in ["volumes", "bases"] {
        std::fs::create_dir(folder.path(name)).unwrap();
    }
    let base_bytes: Vec<u8> = (1..=2001).flat_map(sector).collect();
    let base = folder.put("bases/base.raw", &base_bytes);
    let path = folder.path("volumes/clone.qcow2");
    let file = File::options()
        .read(true)
        .write(true)
        .create_new(true)
        .open(&path)
        .unwrap();
    let below = Below {
        name: "../bases/base.raw",
        format: Format::Raw,
    };
    create(&file, 2 << 20, Some(below)).unwrap();
    let mut expected = base_bytes;
    expected.resize(2 << 20, 0);
    let agree = |expected: &[u8], what: &str| {
        let raw = folder.put("expected.raw", expected);
        let checked = qemu_img_does(&["check", "-f", "qcow2", text(&path)]);
        println!("{what}: {checked:?}");
        let compare = ["compare", "-f", "qcow2", "-F", "raw"];
        qemu_img_does(&[&compare[..], &[text(&path), text(&raw)]].concat());
    };
    agree(&expected, "new");
    let below = || vec![(File::open(&base).unwrap().into(), Format::Raw)];
    let top = || OwnedFd::from(file.try_clone().unwrap());
    let mut disk = open(top(), Access::ReadWrite, below()).unwrap();
    let mut data: Vec<u8> = (0..9).flat_map(|_| sector(0x7777)).collect();
    run(
        &mut *disk,
        DiskOp::Write {
            offset: 99 * SECTOR,
        },
        &mut data,
    );
    expected[99 * 512..108 * 512].copy_from_slice(&data);
    let mut found = vec![0; 2 << 20];
    run(&mut *disk, DiskOp::Read { offset: 0 }, &mut found);
    assert!(found == expected);
    disk.resize(5 << 40).unwrap();
    run(&mut *disk, DiskOp::Flush, &mut []);
    drop(disk);
    disk_of(&path, 5 << 40);
    let mut disk = open(top(), Access::ReadOnly, below()).unwrap();
    run(&mut *disk, DiskOp::Read { offset: 0 }, &mut found);
    assert!(found == expected);
    qemu_img_does(&["check", "-f", "qcow2", text(&path)]);

    assert!(create(&file, u64::MAX, None).is_err());
    let name = "x".repeat(1024);
    let long = Below {
        name: &name,
        format: Format::Raw,
    };
    assert!(create(&file, 1 << 20, Some(long)).is_err());
}

fn disk_of(path: &std::path::Path, size: u64) {
    let fd = OwnedFd::from(File::open(path).unwrap());
    let file = RawFile::new(fd, Access::ReadOnly).unwrap();
    let mut first = [0; super::header::HEADER_BYTES];
    std::os::unix::fs::FileExt::read_exact_at(file.file(), &mut first, 0).unwrap();
    let header = super::header::Header::parse(&first, file.size(), Access::ReadWrite).unwrap();
    assert_eq!(header.size, size);
}

#[test]
fn a_compressed_image_is_read_and_written_over_piece_by_piece() {
    let folder = Folder::new();
    let bytes: Vec<u8> = (1..=4096).flat_map(sector).collect();
    let raw = folder.put("source.raw", &bytes);
    let path = folder.path("packed.qcow2");
    let convert = ["convert", "-c", "-f", "raw", "-O", "qcow2"];
    let made = qemu_img_does(&[&convert[..], &[text(&raw), text(&path)]].concat());
    if made.is_none() {
        return;
    }
    let medium = Medium::new(std::fs::read(&path).unwrap());
    let mut image = open_medium(&medium, Access::ReadWrite);
    let mut expected = bytes;
    let mut dice = Dice::new(3);
    for round in 0..400 {
        let at = dice.roll(4090);
        let span = at as usize * 512..(at as usize + 3) * 512;
        if dice.roll(4) == 0 {
            let mut new: Vec<u8> = (0..3).flat_map(|_| sector(10_000 + round)).collect();
            image.write_own(at * SECTOR, &mut new).unwrap();
            expected[span].copy_from_slice(&new);
        } else {
            assert!(read(&mut image, at * SECTOR, 3 * SECTOR) == expected[span]);
        }
        if dice.roll(40) == 0 {
            image.commit().unwrap();
        }
    }
    image.commit().unwrap();
    image.commit().unwrap();
    assert!(read(&mut image, 0, 4096 * SECTOR) == expected);
    drop(image);
    folder.check(&medium.content(), false, "compressed");
}

/// Each with clusters of its own size, and the lowest one shorter than the disk.
#[test]
fn random_requests_to_a_chain_change_its_top_only() {
    for seed in 0..rounds(6) {
        let mut dice = Dice::new(0x4_0000 + seed);
        let base: Vec<u32> = (1..1500).map(|number| 0x1000_0000 + number).collect();
        let bytes: Vec<u8> = base.iter().flat_map(|id| sector(*id)).collect();
        let base_medium = Medium::new(bytes.clone());
        let image_over = |bits: u32| {
            let mut content = empty_image(bits, SIZE, 4);
            content[15] = 112;
            Medium::new(content)
        };
        let mut ids = base;
        ids.resize((SIZE / SECTOR) as usize, 0);
        let mut model = Model::new(ids);
        let mut layers = vec![];
        let open = |layers: &[Medium]| {
            let mut below = base_medium.raw_layer();
            let (top, lower) = layers.split_last().unwrap();
            for medium in lower {
                let image = TestImage::open(medium, Access::ReadOnly, Some(below));
                below = image.unwrap().into_layer();
            }
            TestImage::open(top, Access::ReadWrite, Some(below)).unwrap()
        };
        for bits in [12, 9, 16] {
            layers.push(image_over(bits));
            let (_, lower) = layers.split_last().unwrap();
            let frozen: Vec<_> = lower.iter().map(Medium::content).collect();
            let mut image = open(&layers);
            for _ in 0..60 {
                assert!(step(&mut image, &mut model, &mut dice), "seed {seed}");
            }
            image.commit().unwrap();
            assert!(read(&mut image, 0, SIZE) == model.bytes(), "seed {seed}");
            drop(image);
            let still: Vec<_> = lower.iter().map(Medium::content).collect();
            assert!(still == frozen && base_medium.content() == bytes);
        }
        let found = read(&mut open(&layers), 0, SIZE);
        assert!(found == model.bytes(), "seed {seed}");
    }
}
