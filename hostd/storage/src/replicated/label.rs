//! The label of a pool disk, which can be read without mounting anything.
//!
//! Two slots lie between the partition table and the first partition. Each holds a magic string, a
//! sequence number, a length, the SHA-256 of those two and the text, and the label as JSON. A write
//! replaces the older slot, so a power cut leaves the previous label.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use hostd_state::transitions::pools::replicated::recovery::Label;
use sha2::{Digest, Sha256};

const MAGIC: &[u8; 16] = b"LQX REPLICATED 1";
/// Hides an encrypted disk from released versions, which could mistake it for an unformatted one.
const ENCRYPTED_MAGIC: &[u8; 16] = b"LQX REPLICATED 2";
/// Precedes the JSON once the pool has had an encrypted volume. Releases before 0.5.0 still see that
/// the disk is in use, but cannot read its label.
const GUARD: &[u8] = b"encrypted-volumes ";
const SLOTS: [u64; 2] = [256 << 10, 640 << 10];
const SLOT_LEN: usize = 256 << 10;
const HEADER_LEN: usize = MAGIC.len() + 8 + 4 + 32;

struct Slot {
    offset: u64,
    is_encrypted: bool,
    sequence: u64,
    text: Vec<u8>,
}

fn header(is_encrypted: bool, sequence: u64, text: &[u8]) -> Vec<u8> {
    let magic = if is_encrypted { ENCRYPTED_MAGIC } else { MAGIC };
    let length = u32::try_from(text.len()).unwrap_or(u32::MAX);
    let fields = [&sequence.to_le_bytes()[..], &length.to_le_bytes()].concat();
    let digest = Sha256::new().chain_update(&fields).chain_update(text);
    [&magic[..], &fields, &digest.finalize()].concat()
}

fn read_slot(device: &File, offset: u64) -> io::Result<Option<Slot>> {
    let mut found = [0; HEADER_LEN];
    device.read_exact_at(&mut found, offset)?;
    let number = |bytes: &[u8]| bytes.iter().rev().fold(0, |n, it| n << 8 | u64::from(*it));
    let (sequence, length) = (number(&found[16..24]), number(&found[24..28]) as usize);
    let is_encrypted = found.starts_with(ENCRYPTED_MAGIC);
    if !(is_encrypted || found.starts_with(MAGIC)) || length > SLOT_LEN - HEADER_LEN {
        return Ok(None);
    }
    let mut text = vec![0; length];
    device.read_exact_at(&mut text, offset + HEADER_LEN as u64)?;
    Ok(
        (header(is_encrypted, sequence, &text) == found).then_some(Slot {
            offset,
            is_encrypted,
            sequence,
            text,
        }),
    )
}

fn newest(device: &File) -> io::Result<Option<Slot>> {
    let slots = [read_slot(device, SLOTS[0])?, read_slot(device, SLOTS[1])?];
    Ok(slots.into_iter().flatten().max_by_key(|slot| slot.sequence))
}

/// Whether a disk's first MiB has a label, which may be damaged.
pub fn is_in(head: &[u8]) -> bool {
    has_magic(head, MAGIC) || is_encrypted_in(head)
}

/// Like [`is_in`], for the label of an encrypted disk.
pub fn is_encrypted_in(head: &[u8]) -> bool {
    has_magic(head, ENCRYPTED_MAGIC)
}

fn has_magic(head: &[u8], magic: &[u8]) -> bool {
    let mut slots = SLOTS.iter().filter_map(|at| head.get(*at as usize..));
    slots.any(|slot| slot.starts_with(magic))
}

/// Whether a disk has an intact label that marks it as encrypted.
pub(super) fn is_encrypted(device: &File) -> io::Result<bool> {
    Ok(newest(device)?.is_some_and(|slot| slot.is_encrypted))
}

/// Reads the label of a disk, if it has an intact one.
pub fn read(device: &File) -> io::Result<Option<Label>> {
    let slot = newest(device)?;
    Ok(slot
        .map(|it| serde_json::from_slice(it.text.strip_prefix(GUARD).unwrap_or(&it.text)))
        .transpose()?)
}

/// Replaces the label durably.
pub fn write(device: &File, label: &Label) -> io::Result<()> {
    write_as(device, label, is_encrypted(device)?)
}

/// Like [`write()`], and decides whether a new disk is encrypted.
pub(super) fn write_as(device: &File, label: &Label, is_encrypted: bool) -> io::Result<()> {
    let is_guarded = newest(device)?.is_some_and(|it| it.text.starts_with(GUARD));
    let mut text = if is_guarded {
        GUARD.to_vec()
    } else {
        Vec::new()
    };
    text.extend(serde_json::to_vec(label)?);
    write_slot(device, text, is_encrypted)
}

/// Adds [`GUARD`] to a disk's label, permanently. Idempotent.
pub(super) fn exclude_old_releases(path: &Path) -> io::Result<()> {
    let Some(slot) = newest(&File::open(path)?)?.filter(|it| !it.text.starts_with(GUARD)) else {
        return Ok(());
    };
    let device = File::options().read(true).write(true).open(path)?;
    write_slot(&device, [GUARD, &slot.text].concat(), slot.is_encrypted)
}

fn write_slot(device: &File, text: Vec<u8>, is_encrypted: bool) -> io::Result<()> {
    if text.len() > SLOT_LEN - HEADER_LEN {
        return Err(io::Error::other("the label is too long"));
    }
    let (offset, sequence) = match newest(device)? {
        Some(old) => (SLOTS[usize::from(old.offset == SLOTS[0])], old.sequence),
        None => (SLOTS[0], 0),
    };
    let header = header(is_encrypted, sequence.saturating_add(1), &text);
    device.write_all_at(&[header, text].concat(), offset)?;
    device.sync_data()
}

#[cfg(test)]
mod tests {
    use api::ids::{PoolDiskId, PoolId};
    use api::pools::Replicated;
    use hostd_state::records::pools::replicated::Settings;

    use super::*;

    fn label(version: u64) -> Label {
        Label {
            pool: PoolId(uuid::Uuid::nil()),
            name: "fast".parse().unwrap(),
            disk: PoolDiskId(uuid::Uuid::max()),
            ceph_release: 18,
            settings: Settings::for_new_pool(&Replicated::default(), 0),
            version,
            disks: Vec::new(),
        }
    }

    #[test]
    fn an_encrypted_disk_never_gets_a_label_that_released_versions_read() {
        let device = tempfile::tempfile().unwrap();
        device.set_len(1 << 20).unwrap();
        write_as(&device, &label(1), true).unwrap();
        write(&device, &label(2)).unwrap();
        assert_eq!(read(&device).unwrap(), Some(label(2)));
        let mut head = vec![0; 1 << 20];
        device.read_exact_at(&mut head, 0).unwrap();
        assert!(is_in(&head) && is_encrypted(&device).unwrap());
        assert!(!has_magic(&head, b"LQX REPLICATED 1"));
    }

    #[test]
    fn a_guarded_label_stays_unreadable_as_plain_json() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let device = file.as_file();
        device.set_len(1 << 20).unwrap();
        let is_plain =
            || serde_json::from_slice::<Label>(&newest(device).unwrap().unwrap().text).is_ok();
        for version in 1..=2 {
            write(device, &label(version)).unwrap();
            assert_eq!(is_plain(), version == 1);
            exclude_old_releases(file.path()).unwrap();
            assert!(!is_plain());
            assert_eq!(read(device).unwrap(), Some(label(version)));
        }
    }

    #[test]
    fn a_write_that_is_torn_or_corrupt_at_any_byte_leaves_the_previous_label() {
        let device = tempfile::tempfile().unwrap();
        device.set_len(1 << 20).unwrap();
        assert_eq!(read(&device).unwrap(), None);
        for version in 1..=3 {
            write(&device, &label(version)).unwrap();
            assert_eq!(read(&device).unwrap(), Some(label(version)));
        }
        let slot = newest(&device).unwrap().unwrap();
        let bytes = [header(false, slot.sequence, &slot.text), slot.text].concat();
        for (at, byte) in (slot.offset..).zip(bytes) {
            device.write_all_at(&[!byte], at).unwrap();
            assert_eq!(read(&device).unwrap(), Some(label(2)), "byte {at}");
            device.write_all_at(&[byte], at).unwrap();
        }
    }
}
