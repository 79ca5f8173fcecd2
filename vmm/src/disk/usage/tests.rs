//! Mirrors that start from the scan of a pool.

use super::*;
use crate::disk::bitmap::BLOCK_BYTES;
use crate::disk::extents::write;
use crate::disk::mirror_tests::{LAYOUTS, SIZE, Volume, content};
use crate::disk::moving::DiskMove;

/// Like a block device, the file reports no holes.
fn dense() -> Volume {
    let volume = Volume::new(LAYOUTS[0]);
    volume
        .top
        .as_file()
        .write_all(&vec![0; SIZE as usize])
        .unwrap();
    volume
}

#[test]
fn a_move_reads_what_the_pool_lists_and_what_the_guest_has_written_since() {
    let (from, to) = (dense(), Volume::new(LAYOUTS[0]));
    let (mut guest, handle) = from.open();
    write(&mut *guest, 0, &[1; 512]).unwrap();
    handle.begin_scan(1).unwrap();
    write(&mut *guest, 1 << 20, &[2; 512]).unwrap();
    handle
        .end_scan(1, encode(&[0..512, SIZE..u64::MAX]).unwrap())
        .unwrap();
    write(&mut *guest, 2 << 20, &[3; 512]).unwrap();
    let moving = DiskMove::start(handle, to.files()).unwrap();
    while !moving.status().synchronized {
        assert_eq!(moving.status().error, None);
        std::thread::yield_now();
    }
    assert_eq!(moving.status().bytes_total, 3 * BLOCK_BYTES);
    assert!(to.stored() == content(&mut *guest));
}

#[test]
fn a_scan_that_is_unfinished_or_out_of_date_is_not_used() {
    let volume = dense();
    let (mut guest, handle) = volume.open();
    let end = |scan| handle.end_scan(scan, encode(&[]).unwrap());
    let assert_unused = || assert_eq!(handle.track().unwrap().bytes_left(), SIZE);
    handle.begin_scan(2).unwrap();
    assert!(end(1).is_err());
    assert_unused();
    assert!(end(2).is_err());

    handle.begin_scan(3).and_then(|()| end(3)).unwrap();
    guest.resize(SIZE).unwrap();
    assert_unused();

    handle.begin_scan(4).and_then(|()| end(4)).unwrap();
    handle.release().and_then(|()| handle.acquire()).unwrap();
    assert_unused();
}
