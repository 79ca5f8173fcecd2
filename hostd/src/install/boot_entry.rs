//! The UEFI boot entry of an installed disk (UEFI 2.10, chapter 3, "Boot Manager").
//!
//! `BootNext` is always set as well, because some firmware discards changes to `BootOrder`.

use std::io;

use uuid::Uuid;

use crate::host::content::BOOT_FILE;
use crate::host::efivars::{self, GLOBAL};
use crate::host::partitions::{Partition, TYPE_ESP, Table};
use crate::host::{Roots, discover, probe};

/// The entry's name in the firmware's boot menu.
const LABEL: &str = "limiquantix";
const LOAD_OPTION_ACTIVE: u32 = 1;
/// The label follows the attributes and the length of the device path.
const LABEL_OFFSET: usize = 6;

/// Where the entry goes in `BootOrder`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Position {
    First,
    /// Keeps the administrator's order. A missing entry is appended.
    Unchanged,
}

/// Creates or reuses the boot entry of this install and selects it for the next boot.
pub(super) fn select(roots: &Roots, table: &Table, position: Position) -> io::Result<()> {
    let esp = table
        .only(TYPE_ESP)
        .ok_or_else(|| io::Error::other("the disk has no EFI system partition"))?;
    let order = efivars::try_read(roots, "BootOrder", GLOBAL)?.unwrap_or_default();
    let mut order: Vec<u16> = order
        .chunks_exact(2)
        .map(|pair| u16::from_le_bytes([pair[0], pair[1]]))
        .collect();
    let number = entry_number(roots, esp.id, &order)?;
    let option = load_option(esp, table.sector);
    efivars::write(roots, &format!("Boot{number:04X}"), GLOBAL, &option)?;
    efivars::write(roots, "BootNext", GLOBAL, &number.to_le_bytes())?;
    match position {
        Position::First => {
            order.retain(|other| *other != number);
            order.insert(0, number);
        }
        Position::Unchanged if order.contains(&number) => {}
        Position::Unchanged => order.push(number),
    }
    let order: Vec<u8> = order.into_iter().flat_map(u16::to_le_bytes).collect();
    efivars::write(roots, "BootOrder", GLOBAL, &order)
}

/// The entry of this partition, else that of an erased install, else an unused number.
/// Reuse keeps repeated installs from filling the firmware's variable store.
fn entry_number(roots: &Roots, esp: Uuid, order: &[u16]) -> io::Result<u16> {
    let tables = discover::tables(roots);
    let label = utf16(LABEL);
    let mut used = order.to_vec();
    let mut stale = None;
    for name in efivars::names(roots, GLOBAL)? {
        let digits = name.strip_prefix("Boot").filter(|digits| digits.len() == 4);
        let Some(number) = digits.and_then(|digits| u16::from_str_radix(digits, 16).ok()) else {
            continue;
        };
        used.push(number);
        let option = efivars::read(roots, &name, GLOBAL).unwrap_or_default();
        let labelled = option.get(LABEL_OFFSET..).unwrap_or_default();
        let Some(path) = labelled.strip_prefix(label.as_slice()) else {
            continue;
        };
        // Firmware may have prefixed the path with the disk's controller.
        let refers_to = |id: Uuid| path.windows(16).any(|bytes| bytes == id.to_bytes_le());
        if refers_to(esp) {
            return Ok(number);
        }
        let mut partitions = tables.iter().flat_map(|(_, table)| &table.partitions);
        if !partitions.any(|partition| refers_to(partition.id)) {
            stale = Some(number);
        }
    }
    stale
        .filter(|_| probe::unresponsive(roots).is_empty())
        .or_else(|| (0..=u16::MAX).find(|number| !used.contains(number)))
        .ok_or_else(|| io::Error::other("all boot entry numbers are in use"))
}

/// An `EFI_LOAD_OPTION` with a short-form device path, which stays valid if the disk is moved.
fn load_option(esp: &Partition, sector: u64) -> Vec<u8> {
    const HARD_DRIVE: [u8; 2] = [4, 1];
    const FILE_PATH: [u8; 2] = [4, 4];
    const END: [u8; 2] = [0x7f, 0xff];
    const GPT_WITH_GUID_SIGNATURE: [u8; 2] = [2, 2];
    let partition = [
        &esp.number.to_le_bytes()[..],
        &(esp.start / sector).to_le_bytes(),
        &(esp.len / sector).to_le_bytes(),
        &esp.id.to_bytes_le(),
        &GPT_WITH_GUID_SIGNATURE,
    ];
    let file = utf16(&format!("/{BOOT_FILE}").replace('/', "\\"));
    let mut path = Vec::new();
    for (kind, data) in [
        (HARD_DRIVE, partition.concat()),
        (FILE_PATH, file),
        (END, Vec::new()),
    ] {
        path.extend(kind);
        path.extend((4 + data.len() as u16).to_le_bytes());
        path.extend(data);
    }
    let mut option = LOAD_OPTION_ACTIVE.to_le_bytes().to_vec();
    option.extend((path.len() as u16).to_le_bytes());
    option.extend(utf16(LABEL));
    option.extend(path);
    option
}

fn utf16(text: &str) -> Vec<u8> {
    text.encode_utf16()
        .chain([0])
        .flat_map(u16::to_le_bytes)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_load_option_counts_in_logical_sectors_and_has_a_mixed_endian_guid() {
        let esp = Partition {
            number: 1,
            kind: TYPE_ESP,
            id: Uuid::from_u128(0x00010203_0405_0607_0809_0a0b0c0d0e0f),
            start: 1 << 20,
            len: 768 << 20,
            name: String::new(),
        };
        let expected = [
            &[1, 0, 0, 0, 94, 0][..],
            &utf16("limiquantix"),
            &[4, 1, 42, 0, 1, 0, 0, 0],
            &[0, 1, 0, 0, 0, 0, 0, 0],
            &[0, 0, 3, 0, 0, 0, 0, 0],
            &[3, 2, 1, 0, 5, 4, 7, 6, 8, 9, 10, 11, 12, 13, 14, 15, 2, 2],
            &[4, 4, 48, 0],
            &utf16(r"\EFI\BOOT\BOOTX64.EFI"),
            &[0x7f, 0xff, 4, 0],
        ];
        assert_eq!(load_option(&esp, 4096), expected.concat());
    }
}
