//! Failed writes to image files. The appliance tests cover a real NFS server.

#![allow(unsafe_code)] // UNSAFETY: a write is given an unmapped buffer, which only the kernel reads.

use std::fs::File;

use rustix::fs::{MemfdFlags, OFlags, SealFlags, fcntl_add_seals, fcntl_getfl, memfd_create};

use super::backend::Qcow2Disk;
use super::image::Image;
use super::storage::{FileStorage, Storage};
use super::{create, open};
use crate::disk::extents::{read, request, write};
use crate::disk::raw::RawFile;
use crate::disk::{Access, DiskOp, IoVec, flush};

const SIZE: u64 = 4 << 20;

fn on_nfs(file: &File) -> RawFile {
    let file = RawFile::new(file.try_clone().unwrap().into(), Access::ReadWrite);
    file.unwrap().assume_nfs()
}

fn memory_file() -> File {
    File::from(memfd_create("image", MemfdFlags::ALLOW_SEALING).unwrap())
}

#[test]
fn a_disk_on_nfs_leaves_no_write_in_the_page_cache() {
    // Like NFS, tmpfs accepts unaligned direct I/O (Linux 6.6). A memfd has no direct I/O.
    for file in [tempfile::tempfile_in("/dev/shm").unwrap(), memory_file()] {
        create(&file, SIZE, None).unwrap();
        let storage = FileStorage::top(on_nfs(&file), Access::ReadWrite).unwrap();
        let is_direct = fcntl_getfl(&file).unwrap().contains(OFlags::DIRECT);
        assert_eq!(storage.file().is_some(), is_direct);
        let image = Image::open(Box::new(storage), Access::ReadWrite, None, 0).unwrap();
        let mut disk = Qcow2Disk::new(image).unwrap();
        let mut expected = vec![0; SIZE as usize];
        for (byte, offset, len) in [(1, 512, 1024), (2, 60 << 10, 200 << 10), (3, 1024, 512)] {
            expected[offset..][..len].fill(byte);
            write(&mut disk, offset as u64, &expected[offset..][..len]).unwrap();
        }
        flush(&mut disk).unwrap();
        drop(disk);

        let mut found = vec![9; SIZE as usize];
        let mut disk = open(file.into(), Access::ReadOnly, Vec::new()).unwrap();
        read(&mut *disk, 0, &mut found).unwrap();
        assert!(found == expected, "direct: {is_direct}");
    }
}

#[test]
fn a_failed_buffered_write_on_nfs_fails_the_whole_job() {
    let file = memory_file();
    file.set_len(4096).unwrap();
    fcntl_add_seals(&file, SealFlags::GROW).unwrap();
    let storage: &mut dyn Storage = &mut FileStorage::new(on_nfs(&file));
    storage.write_zeroes(0, 512).unwrap();
    storage.write_zeroes(4096, 512).unwrap_err();
    storage.write_zeroes(0, 512).unwrap_err();
    storage.flush().unwrap_err();
}

#[test]
fn the_remains_of_a_failed_write_do_not_appear_in_another_cluster() {
    let file = tempfile::tempfile().unwrap();
    create(&file, SIZE, None).unwrap();
    let mut disk = open(file.into(), Access::ReadWrite, Vec::new()).unwrap();
    let mut half = vec![7; 32 << 10];
    let buffers = [half.as_mut_ptr(), std::ptr::null_mut()].map(|it| IoVec::new(it, half.len()));
    // SAFETY: only `pwritev` reads the buffers. It writes the first and fails on the second.
    unsafe { request(&mut *disk, DiskOp::Write { offset: 0 }, &buffers) }.unwrap_err();

    write(&mut *disk, 1 << 20, &[1; 512]).unwrap();
    let mut cluster = vec![9; 64 << 10];
    read(&mut *disk, 1 << 20, &mut cluster).unwrap();
    assert!(cluster[512..].iter().all(|byte| *byte == 0));
}
