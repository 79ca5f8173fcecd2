//! Identifies a host's disks and checks whether a pool may use them.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;

use hostd_sys::blocks::{self, Block};
use hostd_sys::{Roots, text};

use super::{MIB, file_name, length};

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

/// Lists the disks without reading from them. iSCSI LUNs are left out.
pub fn list(roots: &Roots) -> Vec<Disk> {
    let sysfs = |block: &Block| roots.sys.join("class/block").join(&block.name);
    let is_local = |block: &Block| {
        let path = fs::canonicalize(sysfs(block)).unwrap_or_default();
        block.is_disk()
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
            (block.sector != 512, "logical sectors are not 512 bytes"),
            (block.len < 128 * MIB, "smaller than 128 MiB"),
        ];
        let problem = problems.iter().find(|it| it.0).map(|it| it.1.to_owned());
        Disk {
            id: id.clone(),
            unusable: block.used_by.clone().or(problem),
            block,
        }
    };
    blocks.into_iter().zip(&ids).map(describe).collect()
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

/// Whether the first and last MiB, where partition tables and signatures are, contain only zeroes.
pub(crate) fn is_blank(device: &File) -> io::Result<bool> {
    let mut bytes = vec![0; MIB as usize];
    for offset in [0, length(device)?.saturating_sub(MIB)] {
        device.read_exact_at(&mut bytes, offset)?;
        if bytes.iter().any(|byte| *byte != 0) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Makes [`is_blank`] true.
pub(crate) fn wipe(device: &File) -> io::Result<()> {
    for offset in [length(device)?.saturating_sub(MIB), 0] {
        device.write_all_at(&vec![0; MIB as usize], offset)?;
    }
    device.sync_all()
}
