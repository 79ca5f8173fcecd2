//! Encrypted disks, compared with plain ones and with `cryptsetup`.

#![allow(unsafe_code)] // UNSAFETY: the tests submit requests as a device does.

use std::path::Path;
use std::process::Command;

use super::encrypted::wrap;
use super::extents::{await_completion, read, write, zero};
use super::fake::FakeDisk;
use super::mirror_tests::{LAYOUTS, Volume, content, scribble};
use super::moving::DiskMove;
use super::{Access, DiskOp, IoVec, flush};
use crate::crypt::Key;

pub(super) fn new_key() -> Option<Key> {
    Some(Key::generate().unwrap())
}

/// Whether a file has a sector that repeats one non-zero byte, as all test data does.
pub(super) fn has_plaintext(path: &Path) -> bool {
    let is_plain = |sector: &[u8]| sector[0] != 0 && *sector == [sector[0]; 512];
    std::fs::read(path).unwrap().chunks(512).any(is_plain)
}

#[test]
fn an_encrypted_disk_equals_a_plain_one_across_a_snapshot_and_a_handover() {
    for (first_seed, layout) in (1_u64..).zip(LAYOUTS) {
        let [plain, encrypted] = [None, new_key()].map(|key| {
            let (is_plain, mut seed) = (key.is_none(), first_seed);
            let (volume, overlay) = (Volume::with_key(layout, key), Volume::new(LAYOUTS[2]));
            let (mut guest, handle) = volume.open();
            scribble(&mut *guest, &mut seed, 30);
            flush(&mut *guest).unwrap();
            let file = overlay.top.reopen().unwrap();
            handle.prepare_overlay(file.into()).unwrap().install();
            scribble(&mut *guest, &mut seed, 30);
            handle.release().unwrap();
            handle.prepare_backing().unwrap();
            handle.acquire().unwrap();
            scribble(&mut *guest, &mut seed, 30);
            flush(&mut *guest).unwrap();
            assert_eq!(has_plaintext(volume.top.path()), is_plain);
            assert_eq!(has_plaintext(overlay.top.path()), is_plain);
            content(&mut *guest)
        });
        assert!(plain == encrypted, "{layout:?}");
    }
}

#[test]
fn moves_encrypt_rekey_and_decrypt_a_disk_in_use() {
    for (mut seed, layout) in [(1_u64, LAYOUTS[0]), (2, LAYOUTS[2])] {
        let (from, twin) = (Volume::new(layout), Volume::new(layout));
        let ((mut guest, handle), (mut model, _)) = (from.open(), twin.open());
        let mut change = || {
            seed += 1;
            let (offset, bytes) = (seed * 7919 % 12_000 * 512, [seed as u8 % 7 + 1; 1536]);
            for disk in [&mut guest, &mut model] {
                zero(&mut **disk, offset, 70 << 10).unwrap();
                write(&mut **disk, offset, &bytes).unwrap();
                flush(&mut **disk).unwrap();
            }
            content(&mut *model)
        };
        change();
        for key in [new_key(), new_key(), None] {
            let to = Volume::with_key(layout, key.clone());
            let moving = DiskMove::start_rekeyed(handle.clone(), to.files(), key.clone()).unwrap();
            while !moving.status().synchronized {
                assert_eq!(moving.status().error, None);
                change();
            }
            assert!(change() == to.stored());
            moving.commit().unwrap();
            assert!(change() == to.stored());
            assert_eq!(has_plaintext(to.top.path()), key.is_none());
        }
    }
}

#[test]
fn scattered_requests_that_exceed_the_bounce_buffer_all_complete() {
    let volume = Volume::with_key(LAYOUTS[0], new_key());
    let (mut disk, _) = volume.open();
    let expected: Vec<u8> = (0..6_u32 << 20).map(|at| (at % 251) as u8).collect();
    for (is_write, len) in [(true, 301 * 512_usize), (false, 777 * 512)] {
        let mut memory = expected.clone();
        if !is_write {
            memory.fill(0);
        }
        let split = |part: &mut [u8]| {
            let (head, tail) = part.split_at_mut(77);
            [head, tail].map(|it| IoVec::new(it.as_mut_ptr(), it.len()))
        };
        let requests: Vec<[IoVec; 2]> = memory.chunks_mut(len).map(split).collect();
        for (token, buffers) in (0_u64..).zip(&requests) {
            let offset = token * len as u64;
            let op = match is_write {
                true => DiskOp::Write { offset },
                false => DiskOp::Read { offset },
            };
            // SAFETY: the memory outlives the loop below, which awaits every completion.
            unsafe { disk.submit(token, op, buffers) }.unwrap();
        }
        let mut moved = Vec::<u32>::new();
        while moved.len() < requests.len() {
            await_completion(&mut *disk);
            disk.complete(&mut |_, result| moved.push(result.unwrap()));
        }
        assert_eq!(moved.iter().sum::<u32>(), 6 << 20);
        assert!(memory == expected);
    }
}

#[test]
fn short_failed_and_unaligned_requests_damage_nothing() {
    let (fake, script) = FakeDisk::new(8192);
    let mut disk = wrap(Box::new(fake), new_key().as_ref());
    let expected: Vec<u8> = (0..251).cycle().take(4096).collect();
    script.lock().unwrap().short = Some(700);
    write(&mut *disk, 0, &expected).unwrap();
    script.lock().unwrap().errors.push_back(libc::ENOSPC);
    let full = write(&mut *disk, 0, &[1; 512]).unwrap_err();
    assert!(super::is_full(&full));
    assert!(write(&mut *disk, 1, &[1; 512]).is_err());
    assert!(zero(&mut *disk, 0, 100).is_err());
    let mut bytes = [0_u8; 4000];
    read(&mut *disk, 5, &mut bytes).unwrap();
    assert_eq!(bytes[..], expected[5..4005]);
    assert!(read(&mut *disk, 8000, &mut bytes).is_err());
}

#[test]
fn cryptsetup_decrypts_a_volume() {
    let program = Path::new("/usr/sbin/cryptsetup");
    if !program.exists() {
        println!("SKIP: cryptsetup is not installed");
        return;
    }
    let (folder, key) = (tempfile::tempdir().unwrap(), Key::generate().unwrap());
    std::fs::write(folder.path().join("key"), key.expose()).unwrap();
    let volume = Volume::with_key(LAYOUTS[0], Some(key));
    let mut disk = volume.chain(Access::ReadWrite).open(0).unwrap();
    let expected: Vec<u8> = (0..251).cycle().take(2 << 20).collect();
    write(&mut *disk, 512, &expected).unwrap();
    // A detached header needs neither root nor the device mapper.
    for step in [
        "luksFormat --type luks2 --volume-key-file key -s 512 -c aes-xts-plain64 \
         --sector-size 512 --pbkdf pbkdf2 --pbkdf-force-iterations 1000",
        "reencrypt --decrypt --force-offline-reencrypt",
    ] {
        let mut command = Command::new(program);
        command.current_dir(folder.path()).args(step.split(' '));
        command.args("-q --disable-locks --header header -d key".split(' '));
        let output = command.arg(volume.top.path()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    assert!(std::fs::read(volume.top.path()).unwrap()[512..].starts_with(&expected));
}
