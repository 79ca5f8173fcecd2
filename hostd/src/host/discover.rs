//! Install or run? Which disk is ours?
//!
//! ```text
//! lqx.install=UUID on the command line ── disk with that GUID ── ours: Run, else Rescue
//! EFI LoaderDevicePartUUID ── disk with that partition ─┬─ has our STATE ── ours: Run
//!                                                       └─ has not (a stick) ── Install
//! neither (CD, PXE) ── Install
//! ```
//! A system started by an installed disk's boot loader gets Rescue in place of Install.
//! So does one that finds its install on several disks, because any of them may be outdated.
//! Other disks with installs of ours on them are never looked at: an install is only ours when we came from it.

use std::path::PathBuf;

use uuid::Uuid;

use super::blocks::{self, Block};
use super::cmdline::Cmdline;
use super::partitions::{TYPE_DATA, TYPE_ESP, TYPE_STATE, Table};
use super::read_at::Device;
use super::{Roots, efivars, probe, text};
use crate::storage::driver::dm_crypt;

/// What this machine is, as far as its disks tell.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Discovered {
    /// Booted from a medium or the net: install.
    Install {
        /// Why, in words.
        why: String,
    },
    /// Booted from its own disk: serve.
    Run(Install),
    /// It was told which install is its own and that one is not there or not whole. Nothing is to be written;
    /// show this.
    Rescue {
        /// What is wrong, in words.
        cause: String,
        /// What a person can do.
        hint: String,
    },
}

/// Our own disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Install {
    /// The disk's GUID.
    pub id: Uuid,
    /// The disk.
    pub disk: String,
    /// The partition we came from.
    pub esp: PathBuf,
    /// Configuration, keys, Raft.
    pub state: PathBuf,
    /// Volumes and images.
    pub data: PathBuf,
}

/// Looks once. Disks may still be appearing: the caller repeats for some seconds while the answer is not
/// [`Discovered::Run`] and [`came_from_disk`] says that one is to come.
pub fn discover(roots: &Roots, cmdline: &Cmdline) -> Discovered {
    match locate(roots, cmdline) {
        Discovered::Install { .. } if started_by_installed_loader(roots) => Discovered::Rescue {
            cause: "this host booted from its system disk, but that disk is missing or its \
                    partition table is damaged"
                .to_owned(),
            hint: "check the disk and its controller; the host keeps looking for the disk"
                .to_owned(),
        },
        found => found,
    }
}

/// systemd-boot records the slot it started. The medium and network boot have no boot loader.
pub(crate) fn started_by_installed_loader(roots: &Roots) -> bool {
    efivars::read_text(roots, "LoaderEntrySelected", efivars::LOADER)
        .is_some_and(|entry| entry.starts_with("limiquantix_"))
}

fn locate(roots: &Roots, cmdline: &Cmdline) -> Discovered {
    let tables = tables(roots);
    if let Some(id) = cmdline.install {
        let copies = tables.iter().filter(|(_, table)| table.disk == id);
        return only_copy(roots, copies.collect()).unwrap_or_else(|| Discovered::Rescue {
            cause: format!("no disk has the install {id} that `lqx.install=` names"),
            hint: "check cables and the boot entry, or boot the installer".to_owned(),
        });
    }
    let Some(from) = booted_from(roots) else {
        let why = "not booted from a disk with a partition table".to_owned();
        return Discovered::Install { why };
    };
    let (copies, media): (Vec<_>, Vec<_>) = tables
        .iter()
        .filter(|(_, table)| table.partitions.iter().any(|p| p.id == from))
        .partition(|(_, table)| table.only(TYPE_STATE).is_some());
    only_copy(roots, copies).unwrap_or_else(|| match media.first() {
        Some((block, _)) => Discovered::Install {
            why: format!("booted from {}, which is a medium", block.name),
        },
        None => Discovered::Install {
            why: format!("booted from the partition {from}, which is on no detected disk"),
        },
    })
}

/// Chooses among the disks that hold this host's install; `None` if there is no such disk.
fn only_copy(roots: &Roots, copies: Vec<&(Block, Table)>) -> Option<Discovered> {
    // A restarted daemon must stay on the disk that is in use.
    let mounted = copies
        .iter()
        .find(|(block, table)| is_mounted(roots, block, table));
    let (block, table) = mounted.or(copies.first())?;
    let is_another = |other: &Block| other.name != block.name && !is_same_disk(roots, block, other);
    if mounted.is_some() || !copies.iter().any(|(other, _)| is_another(other)) {
        return Some(own(roots, block, table));
    }
    let names = copies.iter().map(|(block, _)| probe::label(block));
    let names = names.collect::<Vec<_>>().join(", ");
    // The rescue screen shows 160 characters.
    Some(Discovered::Rescue {
        cause: format!("several disks hold this installation: {names}"),
        hint: "disconnect all but the current one".to_owned(),
    })
}

fn is_mounted(roots: &Roots, block: &Block, table: &Table) -> bool {
    let mounts = text(roots.proc.join("mounts"));
    table.partitions.iter().any(|partition| {
        let device = PathBuf::from("/dev").join(partition_name(&block.name, partition.number));
        let sources = [dm_crypt::node(dm_crypt::DATA_PARTITION, &device), device];
        let mut mounted = mounts.lines().filter_map(|line| line.split(' ').next());
        mounted.any(|source| sources.contains(&PathBuf::from(source)))
    })
}

/// Whether two block devices are paths to one disk, as with Fibre Channel or dual-ported SAS.
pub(crate) fn is_same_disk(roots: &Roots, one: &Block, other: &Block) -> bool {
    let identity = |block: &Block| {
        let folder = roots.sys.join("class/block").join(&block.name);
        let wwids = ["wwid", "device/wwid"].map(|file| text(folder.join(file)));
        let mut names = wwids.into_iter().chain([block.serial.clone()]);
        names.find(|name| !name.is_empty())
    };
    one.len == other.len && identity(one).is_some_and(|name| Some(name) == identity(other))
}

/// Firmware or command line say that we came from a disk, so it is worth waiting for one.
pub fn came_from_disk(roots: &Roots, cmdline: &Cmdline) -> bool {
    cmdline.install.is_some() || booted_from(roots).is_some()
}

fn booted_from(roots: &Roots) -> Option<Uuid> {
    let text = efivars::read_text(roots, "LoaderDevicePartUUID", efivars::LOADER)?;
    Uuid::parse_str(&text).ok()
}

/// The disk that has the partition we came from, when firmware told.
pub fn booted_disk(roots: &Roots) -> Option<String> {
    let from = booted_from(roots)?;
    let found = tables(roots)
        .into_iter()
        .find(|(_, table)| table.partitions.iter().any(|p| p.id == from));
    found.map(|(block, _)| block.name)
}

/// Every responsive disk that has a valid GPT.
pub(crate) fn tables(roots: &Roots) -> Vec<(Block, Table)> {
    let mut disks = blocks::all(roots);
    disks.retain(Block::is_disk);
    let tables = probe::each(&disks, |disk| {
        Table::read(&Device::open(&disk.path).ok()?, disk.sector)
    });
    let disks = disks.into_iter().zip(tables);
    disks
        .filter_map(|(disk, table)| Some((disk, table??)))
        .collect()
}

fn own(roots: &Roots, block: &Block, table: &Table) -> Discovered {
    let node = |kind| {
        let number = table.only(kind)?.number;
        Some(roots.dev.join(partition_name(&block.name, number)))
    };
    match (node(TYPE_ESP), node(TYPE_STATE), node(TYPE_DATA)) {
        (Some(esp), Some(state), Some(data)) => Discovered::Run(Install {
            id: table.disk,
            disk: block.name.clone(),
            esp,
            state,
            data,
        }),
        _ => Discovered::Rescue {
            cause: format!(
                "the install {} on {} does not have exactly one ESP, state and data partition",
                table.disk, block.name
            ),
            hint: "restore the partition table, or boot the installer to reinstall".to_owned(),
        },
    }
}

/// `vda` 2 → `vda2`, `nvme0n1` 2 → `nvme0n1p2`: a `p` goes between two digits.
pub fn partition_name(disk: &str, number: u32) -> String {
    match disk.ends_with(|c: char| c.is_ascii_digit()) {
        true => format!("{disk}p{number}"),
        false => format!("{disk}{number}"),
    }
}
