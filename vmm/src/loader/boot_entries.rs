//! Tells the UEFI boot entries that OVMF generates from those that a guest has created.
//!
//! OVMF numbers similar disks in the order in which it connects them ("UEFI Misc Device 2"). When
//! a disk's number or path changes, OVMF deletes its entry and appends a new one behind the shell
//! (`EfiBootManagerRefreshAllBootOption`). Entries of the guest are not affected.

use boot_trust::variables::Store;

/// `mBmAutoCreateBootOptionGuid`, the optional data of each entry that OVMF generates for a device.
const GENERATED: &[u8] = b"\x4e\xac\x08\x81\x11\x9f\x59\x4d\x85\x0e\xe2\x1a\x52\x2c\x59\xb2";
/// The device path node of a firmware volume, which holds the setup menu and the shell.
const FIRMWARE_VOLUME: &[u8] = &[4, 7];
/// `PciRoot(0x0)` and the header of a PCI node, which the function and the slot follow.
const ROOT_BUS: &[u8] = b"\x02\x01\x0c\0\xd0\x41\x03\x0a\0\0\0\0\x01\x01\x06\0";
/// More entries than OVMF generates for any machine. Bounds the time spent on a hostile store.
const ENTRIES_MAX: usize = 512;

/// The root bus slot of the first boot device, if the firmware generated every entry in `BootOrder`.
pub(super) fn first_generated_slot(variables: &[u8]) -> Option<u8> {
    let store = Store::parse(variables).ok()?;
    let numbers = store.global("BootOrder")?.as_chunks().0.iter();
    let names = numbers.map(|number| format!("Boot{:04X}", u16::from_le_bytes(*number)));
    first_slot(
        names
            .take(ENTRIES_MAX)
            .filter_map(|name| store.global(&name)),
    )
}

fn first_slot<'a>(entries: impl Iterator<Item = &'a [u8]>) -> Option<u8> {
    let mut first = None;
    for entry in entries {
        let path = device_path(entry)?;
        if !path.starts_with(FIRMWARE_VOLUME) {
            let [function, device] = *path
                .strip_suffix(GENERATED)?
                .strip_prefix(ROOT_BUS)?
                .first_chunk::<2>()?;
            first = first.or(Some(crate::pci::address::slot(device, function)));
        }
    }
    first
}

/// The device path and optional data of an `EFI_LOAD_OPTION` (UEFI 2.10 §3.1.3).
fn device_path(entry: &[u8]) -> Option<&[u8]> {
    let description = entry.get(6..)?;
    let end = description.chunks(2).position(|unit| unit == [0, 0])?;
    description.get(2 * end + 2..)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(path: &[u8], data: &[u8]) -> Vec<u8> {
        [b"\x01\0\0\0\0\0A\0\0\0", path, b"\x7f\xff\x04\0", data].concat()
    }

    #[test]
    fn an_entry_of_the_guest_or_a_truncated_entry_leaves_the_order_alone() {
        let device = |slot, data| entry(&[ROOT_BUS, &[0, slot]].concat(), data);
        let (menu, guest) = (entry(FIRMWARE_VOLUME, &[]), device(2, &[]));
        let (disk, nic) = (device(2, GENERATED), device(3, GENERATED));
        let first = |entries: &[&[u8]]| first_slot(entries.iter().copied());
        assert_eq!(first(&[&menu, &nic, &disk]), Some(3));
        assert_eq!(first(&[&nic, &guest, &disk]), None);
        for length in 0..disk.len() {
            assert_eq!(first(&[&disk[..length]]), None);
        }
    }
}
