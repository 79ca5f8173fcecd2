//! What is on a disk, without mounting it: is it blank, whose is it, in words a person decides by.
//!
//! Blank means that the first and the last MiB hold only zeros, and that there is no VMFS. This
//! module knows our own formats; the pools' detector, [`Contents`], knows the others.

use uuid::Uuid;

use super::blocks::Block;
use super::firmware_raid::RaidFormat;
use super::partitions::{MARK_OFFSET, MIB, TYPE_ESP, Table, mark};
use super::read_at::{Device, ReadAt, Window};
use crate::host::fat::Fat;
use crate::storage::driver::san::Contents;

/// Where a loader must lie so that firmware starts a disk by itself (UEFI 2.10 §3.5.1.1).
pub const BOOT_FILE: &str = "EFI/BOOT/BOOTX64.EFI";

/// What was found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Content {
    /// Nothing.
    Blank,
    /// An install of ours that was cut off before it could ever start: nothing of a user's can be on it.
    Interrupted(Uuid),
    /// An install of ours.
    Install(Uuid),
    /// A member of a firmware RAID volume.
    FirmwareRaid {
        /// The format of its metadata.
        format: RaidFormat,
        /// The limiquantix install that the disk also holds.
        install: Option<Uuid>,
    },
    /// A partition table.
    Table {
        /// `GPT` or `MBR`.
        kind: &'static str,
        /// How many partitions.
        partitions: usize,
    },
    /// A file system or the like on the whole disk.
    Signature(&'static str),
    /// Something else that is not zero.
    Unknown,
    /// It could not be read.
    Unreadable(String),
}

impl Content {
    /// May be overwritten without consent.
    pub fn is_blank(&self) -> bool {
        matches!(self, Self::Blank | Self::Interrupted(_))
    }

    /// The ID of the finished install on the disk.
    pub fn install(&self) -> Option<Uuid> {
        match self {
            Self::Install(id) => Some(*id),
            Self::FirmwareRaid { install, .. } => *install,
            _ => None,
        }
    }

    /// Reads these disks in parallel. A disk that does not respond is unreadable.
    pub fn of_each(disks: &[Block]) -> Vec<Self> {
        let contents = super::probe::each(disks, |disk| match Device::open(&disk.path) {
            Ok(device) => Self::of(&device, disk.sector),
            Err(error) => Self::Unreadable(error.to_string()),
        });
        let late = || Self::Unreadable("the disk does not respond".to_owned());
        contents
            .into_iter()
            .map(|it| it.unwrap_or_else(late))
            .collect()
    }

    /// Looks at a disk.
    pub fn of(disk: &dyn ReadAt, sector: u64) -> Self {
        Self::look(disk, sector).unwrap_or_else(|error| Self::Unreadable(error.to_string()))
    }

    fn look(disk: &dyn ReadAt, sector: u64) -> std::io::Result<Self> {
        let edge = MIB.min(disk.len());
        let len = usize::try_from(edge).unwrap_or(0);
        let head = disk.read_vec(0, len)?;
        let tail = disk.read_vec(disk.len() - edge, len)?;
        let found = Contents::of(disk.len(), &|offset, count| {
            let offset = offset.min(disk.len());
            disk.read_vec(offset, count.min(disk.len() - offset) as usize)
        })?;
        let zeroes = vec![0_u8; len];
        if found != Contents::Vmfs && head == zeroes && tail == zeroes {
            return Ok(Self::Blank);
        }
        let content = Self::classify(disk, sector, &head, &found);
        // A mirror's member otherwise looks like the volume that it belongs to.
        Ok(match RaidFormat::detect(&tail) {
            Some(format) => Self::FirmwareRaid {
                format,
                install: content.install(),
            },
            None => content,
        })
    }

    fn classify(disk: &dyn ReadAt, sector: u64, head: &[u8], found: &Contents) -> Self {
        if let Some(id) = only_marked(head) {
            return Self::Interrupted(id);
        }
        if crate::storage::replicated::label::is_encrypted_in(head) {
            return Self::Signature("disk of a replicated pool (encrypted)");
        }
        if crate::storage::replicated::label::is_in(head) {
            return Self::Signature("disk of a replicated pool");
        }
        if crate::storage::tier_disk::is_label(head) {
            return Self::Signature("disk of a memory tier");
        }
        let table = Table::read(disk, sector);
        if let Some(table) = table.as_ref().filter(|table| table.is_install()) {
            // Both must say so: the mark goes only after the boot file is there, and a used install has one.
            let interrupted = table.is_marked(disk) && !starts(disk, table);
            return match interrupted {
                true => Self::Interrupted(table.disk),
                false => Self::Install(table.disk),
            };
        }
        match (found, table) {
            (Contents::Other("GPT" | "MBR"), Some(table)) => Self::Table {
                kind: "GPT",
                partitions: table.partitions.len(),
            },
            (Contents::Other("GPT"), None) => Self::Signature("damaged GPT partition table"),
            (Contents::Other("MBR"), None) => Self::Table {
                kind: "MBR",
                partitions: (0..4).filter(|n| head[446 + 16 * n + 4] != 0).count(),
            },
            (Contents::Other("unknown data"), _) => Self::Unknown,
            _ => Self::Signature(found.description()),
        }
    }
}

/// The first MiB has nothing but the installer's mark: it was cut off before the table was there.
fn only_marked(head: &[u8]) -> Option<Uuid> {
    let at = usize::try_from(MARK_OFFSET).ok()?;
    let sector = head.get(at..at + 512)?;
    let id = std::str::from_utf8(sector.get(16..52)?).ok()?;
    let id = Uuid::parse_str(id).ok()?;
    let zero = |bytes: &[u8]| bytes.iter().all(|byte| *byte == 0);
    (sector == mark(id) && zero(&head[..at]) && zero(&head[at + 512..])).then_some(id)
}

/// Firmware would find a loader on this disk's ESP.
pub fn starts(disk: &dyn ReadAt, table: &Table) -> bool {
    let Some(esp) = table.only(TYPE_ESP) else {
        return false;
    };
    let window = Window::new(disk, esp.start, esp.len);
    match Fat::open(&window) {
        Ok(fat) => !matches!(fat.find(BOOT_FILE), Ok(None)),
        // A boot sector that is all zeros is no file system; anything else that we cannot read might start.
        Err(_) => window
            .read_vec(0, 512)
            .is_ok_and(|sector| sector.iter().any(|byte| *byte != 0)),
    }
}

impl std::fmt::Display for Content {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Blank => f.write_str("blank"),
            Self::Interrupted(id) => write!(f, "interrupted limiquantix install {id}"),
            Self::Install(id) => write!(f, "limiquantix install {id}"),
            Self::FirmwareRaid { format, .. } => write!(f, "firmware RAID member ({format})"),
            Self::Table { kind, partitions } => {
                let s = if *partitions == 1 { "" } else { "s" };
                write!(f, "{kind} partition table ({partitions} partition{s})")
            }
            Self::Signature(words) => f.write_str(words),
            Self::Unknown => f.write_str("unknown data"),
            Self::Unreadable(why) => write!(f, "unreadable: {why}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk_with(at: usize, bytes: &[u8]) -> Vec<u8> {
        let mut disk = vec![0; 4 << 20];
        disk[at..at + bytes.len()].copy_from_slice(bytes);
        disk
    }

    #[test]
    fn zeros_are_blank_and_anything_at_the_edges_is_not() {
        let blank: Vec<u8> = vec![0; 4 << 20];
        assert_eq!(Content::of(&blank, 512), Content::Blank);
        for (at, bytes, words) in [
            (1080, &[0x53, 0xef][..], "ext2/3/4 file system"),
            (32769, b"CD001", "ISO 9660 medium"),
            (512, b"LABELONE", "LVM physical volume"),
            (510, &[0x55, 0xaa], "MBR partition table (0 partitions)"),
            (0x10040, b"_BHRfS_M", "btrfs file system"),
            (777, b"x", "unknown data"),
            ((4 << 20) - 1, b"x", "unknown data"),
            ((4 << 20) - 512, b"EFI PART", "damaged GPT partition table"),
            (
                (4 << 20) - 8192,
                &[0xfc, 0x4e, 0x2b, 0xa9],
                "Linux RAID member",
            ),
        ] {
            let content = Content::of(&disk_with(at, bytes), 512);
            assert_eq!(content.to_string(), words);
            assert!(!content.is_blank(), "{words}");
        }
    }
}
