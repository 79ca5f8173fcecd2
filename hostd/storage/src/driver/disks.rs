//! Identifies a host's disks and checks whether a pool may use them.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use hostd_sys::blocks::{self, Block};
use hostd_sys::{Roots, text};

use super::san::contents::{self, Contents, VMFS_OFFSETS};
use super::{DriverError, MIB, Result, entries, file_name, length};

pub(super) const UNSUPPORTED_SECTOR: &str = "logical sectors are neither 512 nor 4096 bytes";

/// A disk that is attached to this host.
#[derive(Debug, Clone)]
pub struct Disk {
    /// Survives reboots and recabling.
    pub id: Option<String>,
    /// The device.
    pub block: Block,
    /// Why a new pool cannot use the disk.
    pub unusable: Option<String>,
}

/// Lists the disks without reading from them. iSCSI LUNs and NVMe/TCP namespaces are left out.
/// Other SAN LUNs are listed as unusable, because a pool from an earlier release may be on one.
pub fn list(roots: &Roots) -> Vec<Disk> {
    let sysfs = |block: &Block| roots.sys.join("class/block").join(&block.name);
    let is_local = |block: &Block| {
        let path = fs::canonicalize(sysfs(block)).unwrap_or_default();
        block.is_disk()
            && !(block.san.is_some() && is_on_nvme_tcp(&path))
            && !path
                .ancestors()
                .any(|it| file_name(it).starts_with("session"))
    };
    let blocks: Vec<_> = blocks::all(roots).into_iter().filter(is_local).collect();
    let id = |block: &Block| {
        let wwids = ["wwid", "device/wwid"].map(|file| text(sysfs(block).join(file)));
        wwids
            .iter()
            .chain([&block.serial])
            .find_map(|it| normalize(it))
    };
    let ids: Vec<_> = blocks.iter().map(id).collect();
    let describe = |(block, id): (Block, &Option<String>)| {
        let problems = [
            (id.is_none(), "no WWID or serial number"),
            (
                ids.iter().filter(|other| *other == id).count() > 1,
                "another disk has the same ID",
            ),
            (block.read_only, "read-only"),
            (!is_supported_sector(block.sector), UNSUPPORTED_SECTOR),
            (block.len < 128 * MIB, "smaller than 128 MiB"),
        ];
        let problem = problems.iter().find(|it| it.0).map(|it| it.1.to_owned());
        let san = block.san.map(|san| format!("{san}, not a local disk"));
        Disk {
            id: id.clone(),
            unusable: san.or(block.used_by.clone()).or(problem),
            block,
        }
    };
    blocks.into_iter().zip(&ids).map(describe).collect()
}

/// A namespace's `device` is its controller, or with native multipath the subsystem, which links to
/// its controllers.
fn is_on_nvme_tcp(block: &Path) -> bool {
    let device = block.join("device");
    let mut controllers = entries(device.clone()).chain([device]);
    controllers.any(|it| text(it.join("transport")) == "tcp")
}

pub(super) fn is_supported_sector(bytes: u64) -> bool {
    matches!(bytes, 512 | 4096)
}

/// Refuses disks with different logical sector sizes, which LVM cannot combine in a volume group.
///
/// # Errors
/// [`DriverError::Unusable`], which names two disks that differ.
pub fn check_same_sector_size(disks: &[Disk]) -> Result<()> {
    let describe = |disk: &Disk| {
        let name = disk.id.as_ref().unwrap_or(&disk.block.name);
        format!("`{name}` has {}-byte sectors", disk.block.sector)
    };
    let mut pairs = disks.iter().zip(disks.iter().skip(1));
    match pairs.find(|(one, other)| one.block.sector != other.block.sector) {
        None => Ok(()),
        Some((one, other)) => Err(DriverError::Unusable(format!(
            "the disks of an LVM pool need the same sector size, but {} and {}",
            describe(one),
            describe(other)
        ))),
    }
}

/// Reduces an identifier that a device reports to characters that need no quoting.
pub(super) fn normalize(id: &str) -> Option<String> {
    let words = id.split(|c: char| !c.is_ascii_alphanumeric() && c != '.');
    let id = words
        .filter(|word| !word.is_empty())
        .collect::<Vec<_>>()
        .join("-");
    (!id.is_empty()).then(|| id.chars().take(223).collect())
}

/// Whether the first and last MiB, where partition tables and signatures are, contain only zeroes,
/// and there is no VMFS, which leaves both empty.
pub(crate) fn is_blank(device: &File) -> io::Result<bool> {
    let mut bytes = vec![0; MIB as usize];
    for offset in [0, length(device)?.saturating_sub(MIB)] {
        device.read_exact_at(&mut bytes, offset)?;
        if bytes.iter().any(|byte| *byte != 0) {
            return Ok(false);
        }
    }
    Ok(contents::recognize(device)? != Contents::Vmfs)
}

/// Makes [`is_blank`] true.
pub(crate) fn wipe(device: &File) -> io::Result<()> {
    let last = length(device)?.saturating_sub(MIB);
    for offset in VMFS_OFFSETS.into_iter().filter(|it| *it < last) {
        device.write_all_at(&[0; 4096], offset)?;
    }
    for offset in [last, 0] {
        device.write_all_at(&vec![0; MIB as usize], offset)?;
    }
    device.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds a disk of 1 GiB whose WWID is its name.
    fn attach(roots: &Roots, parent: &str, name: &str, sector: u64) {
        let folder = roots.sys.join("devices").join(parent).join(name);
        fs::create_dir_all(folder.join("queue")).unwrap();
        fs::write(folder.join("size"), "2097152").unwrap();
        fs::write(folder.join("wwid"), name).unwrap();
        fs::write(folder.join("queue/logical_block_size"), sector.to_string()).unwrap();
        let class = roots.sys.join("class/block");
        fs::create_dir_all(&class).unwrap();
        std::os::unix::fs::symlink(folder, class.join(name)).unwrap();
    }

    #[test]
    fn vmfs_without_a_partition_table_is_blank_only_after_a_wipe() {
        for offset in [MIB, 2 * MIB] {
            let disk = tempfile::tempfile().unwrap();
            disk.set_len(8 * MIB).unwrap();
            disk.write_all_at(b"\x0d\xd0\x01\xc0", offset).unwrap();
            assert!(!is_blank(&disk).unwrap());
            wipe(&disk).unwrap();
            assert!(is_blank(&disk).unwrap());
        }
    }

    #[test]
    fn a_san_lun_is_unusable_but_keeps_its_id_for_an_existing_pool() {
        let folder = tempfile::tempdir().unwrap();
        let roots = Roots::below(folder.path());
        attach(&roots, "host1/rport-1:0-0", "sda", 512);
        let disk = list(&roots).remove(0);
        assert_eq!(disk.id.unwrap(), "sda");
        let cause = "a Fibre Channel LUN, not a local disk";
        assert_eq!(disk.unusable.unwrap(), cause);
    }

    #[test]
    fn an_nvme_tcp_namespace_is_not_listed() {
        let folder = tempfile::tempdir().unwrap();
        let roots = Roots::below(folder.path());
        for (name, transport) in [("nvme0n1", "pcie"), ("nvme1n1", "tcp")] {
            attach(&roots, "nvme-subsystem", name, 512);
            let block = roots.sys.join("class/block").join(name);
            fs::create_dir_all(block.join("device/nvme0")).unwrap();
            fs::write(block.join("device/nvme0/transport"), transport).unwrap();
        }
        let names = Vec::from_iter(list(&roots).into_iter().map(|it| it.block.name));
        assert_eq!(names, ["nvme0n1"]);
    }

    #[test]
    fn both_sector_sizes_are_usable_but_not_together() {
        let folder = tempfile::tempdir().unwrap();
        let roots = Roots::below(folder.path());
        for (name, sector) in [("sda", 512), ("sdb", 4096), ("sdc", 4096), ("sdd", 2048)] {
            attach(&roots, "host0", name, sector);
        }
        let disks = list(&roots);
        let causes: Vec<_> = disks.iter().map(|it| it.unusable.as_deref()).collect();
        assert_eq!(causes, [None, None, None, Some(UNSUPPORTED_SECTOR)]);
        check_same_sector_size(&disks[1..3]).unwrap();
        let error = check_same_sector_size(&disks[..3]).unwrap_err().to_string();
        let cause = "`sda` has 512-byte sectors and `sdb` has 4096-byte sectors";
        assert!(error.ends_with(cause), "{error}");
    }
}
