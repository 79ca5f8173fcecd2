//! Grows the data partition into the free space behind it, as after writing a disk image.

use std::fs::File;
use std::io;
use std::path::Path;

use super::disk::{Disk, RealDisk};
use super::plan::render;
use crate::host::content::Content;
use crate::host::discover::Install;
use crate::host::partitions::{ALIGNMENT, MIB, TYPE_DATA, Table};
use crate::host::read_at::{Device, ReadAt};
use crate::host::{Roots, blocks};

/// A smaller remainder may be reserved by a RAID controller.
const GAIN_MIN: u64 = 1024 * MIB;

/// Extends the partition, unless the disk is already in use.
pub(crate) fn partition(roots: &Roots, install: &Install) -> io::Result<()> {
    let mut disks = blocks::all(roots).into_iter();
    if let Some(block) = disks.find(|it| it.name == install.disk && it.used_by.is_none())
        && extend_table(&RealDisk::open(&block.path, block.sector)?)?
    {
        tracing::info!(disk = install.disk, "extended the data partition");
        blocks::reread_partitions(&File::open(&block.path)?)?;
    }
    Ok(())
}

/// Extends the mounted file system to its device. Also completes an interrupted attempt.
pub(crate) fn file_system(device: &Path, mounted_on: &Path) -> io::Result<()> {
    let blocks = Device::open(device)?.len() / rustix::fs::statvfs(mounted_on)?.f_bsize;
    Ok(rustix::fs::ext4_ioc_resize_fs(
        File::open(mounted_on)?,
        blocks,
    )?)
}

/// Returns whether the table has changed.
pub(super) fn extend_table(disk: &dyn Disk) -> io::Result<bool> {
    let (len, sector) = (disk.len(), disk.sector());
    let mut table = Table::read(disk, sector).ok_or(io::ErrorKind::InvalidData)?;
    let end = len - len % ALIGNMENT - ALIGNMENT;
    let [esp, state, data] = &mut table.partitions[..] else {
        return Ok(false);
    };
    if data.kind != TYPE_DATA
        || data.start < esp.start.max(state.start)
        || end < data.start + data.len + GAIN_MIN
        // A firmware RAID member has metadata at its end.
        || !matches!(Content::of(disk, sector), Content::Install(_))
    {
        return Ok(false);
    }
    data.len = end - data.start;
    let rendered = render(&table, len)?;
    // Firmware restores a torn primary table from the backup (UEFI 2.10 §5.3.2).
    disk.write_at(len - MIB, &rendered.tail)?;
    disk.sync()?;
    // The MBR, the header and 128 entries.
    disk.write_at(0, &rendered.head[..2 * sector as usize + 128 * 128])?;
    disk.sync()?;
    Ok(true)
}
