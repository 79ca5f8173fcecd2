//! A pool disk that a release wrote is still recognized. See `compat/README.md`.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

use flate2::read::GzDecoder;
use hostd_state::records::pools::replicated::{data_bytes, metadata_bytes};
use hostd_state::transitions::pools::replicated::recovery::Label;
use serde_json::Value;

use super::{label, partitions};
use crate::driver::MIB;

const RECORDED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../compat/ea1d05a9");

/// The first MiB of the recorded disk, and a device that holds it.
fn disk() -> (Vec<u8>, File) {
    let packed = File::open(Path::new(RECORDED).join("replicated-disk.gz")).unwrap();
    let (mut head, mut device) = (Vec::new(), tempfile::tempfile().unwrap());
    GzDecoder::new(packed).read_to_end(&mut head).unwrap();
    device.write_all(&head).unwrap();
    (head, device)
}

/// The older and the newer label, as the release had them in memory.
fn labels() -> [Value; 2] {
    let path = Path::new(RECORDED).join("replicated-labels.json");
    serde_json::from_slice(&fs::read(path).unwrap()).unwrap()
}

/// A host of the release can get the disk back, so the label must not gain fields either.
fn read(device: &File) -> Value {
    serde_json::to_value(label::read(device).unwrap()).unwrap()
}

#[test]
fn both_slots_of_a_released_label_are_read_and_the_older_one_is_replaced() {
    let ((head, device), [older, newer]) = (disk(), labels());
    assert!(label::is_in(&head));
    assert_eq!(read(&device), newer);

    let tear_second_slot = |device: &File| device.write_all_at(b"torn", (640 << 10) + 100).unwrap();
    tear_second_slot(&device);
    assert_eq!(read(&device), older);

    let (_, device) = disk();
    let mut next: Label = serde_json::from_value(newer).unwrap();
    next.version += 1;
    label::write(&device, &next).unwrap();
    assert_eq!(label::read(&device).unwrap().as_ref(), Some(&next));
    tear_second_slot(&device);
    assert_eq!(label::read(&device).unwrap(), Some(next));
}

#[test]
fn a_released_disk_is_found_by_its_partitions() {
    let (head, device) = disk();
    let label = label::read(&device).unwrap().unwrap();
    let sys_block = tempfile::tempdir().unwrap();
    let mut extents = Vec::new();
    // Shows the first two GPT entries (UEFI 2.10 §5.3.3) as the kernel does.
    for (number, entry) in (1..=2).zip(head[1024..].as_chunks::<128>().0) {
        let sector = |index: usize| u64::from_le_bytes(entry.as_chunks().0[index]);
        extents.push((sector(4) * 512, (sector(5) + 1 - sector(4)) * 512));
        let letters = entry[56..].iter().step_by(2).take_while(|it| **it != 0);
        let name: String = letters.map(|it| char::from(*it)).collect();
        let folder = sys_block.path().join(format!("sdb/sdb{number}"));
        fs::create_dir_all(&folder).unwrap();
        fs::write(folder.join("partition"), number.to_string()).unwrap();
        let uevent = format!("PARTN={number}\nPARTNAME={name}\n");
        fs::write(folder.join("uevent"), uevent).unwrap();
    }
    let found = partitions::find(sys_block.path(), label.disk)
        .unwrap()
        .unwrap();
    assert_eq!(
        [found.metadata, found.data],
        ["/dev/sdb1", "/dev/sdb2"].map(Path::new)
    );

    // Erasing a disk computes where its partitions are.
    let record = label.disks.iter().find(|it| it.id == label.disk).unwrap();
    let (metadata, data) = (
        metadata_bytes(record.size_bytes),
        data_bytes(record.size_bytes),
    );
    assert_eq!(extents, [(MIB, metadata), (MIB + metadata, data)]);
}
