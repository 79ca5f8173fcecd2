//! The partitions of a pool disk.
//!
//! ```text
//! 0       GPT, whose GUID is the disk's ID in the pool; then the label
//! 1 MiB   partition 1: ext4, with the OSD's directory and a monitor's store
//! …       partition 2: BlueStore
//! ```
//!
//! The first partition's name contains the ID, so the kernel tells where a disk is, and finding it
//! does not read from other disks, which may hang.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use api::ids::PoolDiskId;
use gpt::GptConfig;
use gpt::disk::LogicalBlockSize;
use gpt::mbr::ProtectiveMBR;
use gpt::partition::Partition;
use gpt::partition_types::{OperatingSystem, Type};
use hostd_state::records::pools::replicated::{data_bytes, metadata_bytes};
use rustix::fs::{FallocateFlags, fallocate};
use uuid::{Uuid, uuid};

use crate::driver::MIB;

/// Types of our own, so that no other system activates the partitions.
const TYPES: [Uuid; 2] = [
    uuid!("6c717872-6570-6c00-8000-000000000001"),
    uuid!("6c717872-6570-6c00-8000-000000000002"),
];

/// The device nodes of a pool disk.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Devices {
    pub(super) whole: PathBuf,
    pub(super) metadata: PathBuf,
    pub(super) data: PathBuf,
}

/// Exactly the 36 characters that a GPT entry can hold.
fn name(disk: PoolDiskId) -> String {
    format!("lqx-{}", disk.0.simple())
}

/// The start and length of both partitions.
fn extents(size_bytes: u64) -> [(u64, u64); 2] {
    let metadata = metadata_bytes(size_bytes);
    [(MIB, metadata), (MIB + metadata, data_bytes(size_bytes))]
}

/// Finds a disk below `/sys/block`.
pub(super) fn find(sys_block: &Path, disk: PoolDiskId) -> io::Result<Option<Devices>> {
    let node = |entry: &Path| Path::new("/dev").join(entry.file_name().unwrap_or_default());
    let wanted = format!("PARTNAME={}", name(disk));
    let mut found = Vec::new();
    for whole in fs::read_dir(sys_block)?.flatten() {
        // A guest can put any partition table on its volume.
        if hostd_sys::blocks::is_virtual(&whole.file_name().to_string_lossy()) {
            continue;
        }
        let partition = |line: &str| {
            let entries = fs::read_dir(whole.path()).into_iter().flatten().flatten();
            let mut entries = entries.filter(|it| it.path().join("partition").exists());
            let has_line = |it: &fs::DirEntry| {
                let uevent = hostd_sys::text(it.path().join("uevent"));
                uevent.lines().any(|it| it == line)
            };
            entries.find(has_line).map(|it| node(&it.path()))
        };
        if let Some(metadata) = partition(&wanted) {
            found.extend(partition("PARTN=2").map(|data| Devices {
                whole: node(&whole.path()),
                metadata,
                data,
            }));
        }
    }
    match found.len() {
        0 | 1 => Ok(found.pop()),
        _ => Err(io::Error::other(
            "the host sees the disk twice; detach its copy or second path",
        )),
    }
}

/// Destroys the signatures at the start of both partitions.
fn clear(device: &File, size_bytes: u64) -> io::Result<()> {
    for (start, _) in extents(size_bytes) {
        device.write_all_at(&vec![0; MIB as usize], start)?;
    }
    device.sync_data()
}

/// Also overwrites the first partition, whose monitor store has keys that stay valid.
pub(super) fn erase(device: &File, size_bytes: u64) -> io::Result<()> {
    let [(start, length), _] = extents(size_bytes);
    let zero = FallocateFlags::ZERO_RANGE | FallocateFlags::KEEP_SIZE;
    fallocate(device, zero, start, length)?;
    clear(device, size_bytes)
}

/// Writes the partition table, after removing whatever was where the partitions begin.
pub(super) fn create(
    device: &File,
    disk: PoolDiskId,
    size_bytes: u64,
    sector: u64,
) -> io::Result<()> {
    let block_size = LogicalBlockSize::try_from(sector)?;
    clear(device, size_bytes)?;
    let partition = |number: u32, (start, length): (u64, u64)| Partition {
        part_type_guid: Type {
            guid: TYPES[number as usize - 1],
            os: OperatingSystem::None,
        },
        part_guid: Uuid::from_u128(disk.0.as_u128() ^ u128::from(number)),
        first_lba: start / sector,
        last_lba: (start + length) / sector - 1,
        flags: 0,
        name: if number == 1 {
            name(disk)
        } else {
            "lqx-data".to_owned()
        },
    };
    let partitions: BTreeMap<_, _> = (1..)
        .zip(extents(size_bytes))
        .map(|(number, extent)| (number, partition(number, extent)))
        .collect();
    let mut table = GptConfig::new()
        .writable(true)
        .logical_block_size(block_size)
        .create_from_device(device.try_clone()?, Some(disk.0))
        .map_err(io::Error::other)?;
    (table.update_partitions(partitions)).map_err(io::Error::other)?;
    table.write().map_err(io::Error::other)?;
    device.sync_data()?;
    // Linux ignores the table until this sector is there.
    let sectors = u32::try_from(size_bytes / sector - 1).unwrap_or(u32::MAX);
    device.write_all_at(&ProtectiveMBR::with_lb_size(sectors).to_bytes(), 0)?;
    device.sync_data()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sgdisk_accepts_the_table_and_sees_the_full_name() {
        let (file, disk) = (tempfile::NamedTempFile::new().unwrap(), PoolDiskId::mint());
        let size = (4 << 30) + 512;
        file.as_file().set_len(size).unwrap();
        create(file.as_file(), disk, size, 512).unwrap();
        let mut sgdisk = std::process::Command::new("/usr/sbin/sgdisk");
        let output = sgdisk.args(["-v", "-i", "1"]).arg(file.path()).output();
        let output = String::from_utf8(output.unwrap().stdout).unwrap();
        assert!(output.contains("No problems found"), "{output}");
        assert!(output.contains(&format!("'{}'", name(disk))), "{output}");
    }

    #[test]
    fn the_table_counts_in_the_sectors_of_its_disk() {
        let (file, size) = (tempfile::tempfile().unwrap(), 4_u64 << 30);
        file.set_len(size).unwrap();
        create(&file, PoolDiskId::mint(), size, 4096).unwrap();
        let read = |offset: u64| {
            let mut bytes = [0; 8];
            file.read_exact_at(&mut bytes, offset).unwrap();
            bytes
        };
        assert_eq!([read(4096), read(size - 4096)], [*b"EFI PART"; 2]);
        // Entries of 128 bytes follow the header's sector, with their first and last sector at 32.
        for (entry, (start, length)) in [8192, 8192 + 128].into_iter().zip(extents(size)) {
            let [first, last] = [32, 40].map(|at| u64::from_le_bytes(read(entry + at)));
            assert_eq!((first * 4096, (last + 1) * 4096), (start, start + length));
        }
    }

    #[test]
    fn a_disk_is_found_by_its_partitions_but_not_inside_a_guests_volume() {
        let (sys, disk) = (tempfile::tempdir().unwrap(), PoolDiskId::mint());
        let attach = |whole: &str| {
            for (number, name) in [(1, name(disk)), (2, "lqx-data".to_owned())] {
                let folder = sys.path().join(format!("{whole}/{whole}p{number}"));
                fs::create_dir_all(&folder).unwrap();
                fs::write(folder.join("partition"), "").unwrap();
                let uevent = format!("PARTN={number}\nPARTNAME={name}\n");
                fs::write(folder.join("uevent"), uevent).unwrap();
            }
        };
        attach("rbd0");
        assert_eq!(find(sys.path(), disk).unwrap(), None);
        attach("nvme0n1");
        let found = find(sys.path(), disk).unwrap().unwrap();
        assert_eq!(found.data, Path::new("/dev/nvme0n1p2"));
        attach("nvme1n1");
        find(sys.path(), disk).unwrap_err();
    }
}
