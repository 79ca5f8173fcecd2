//! What the driver needs from an existing qcow2 image: its extent and the name of
//! its backing file. A VM process wrote the image, so every field is checked before use.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use crate::driver::length;

const MAGIC: &[u8] = b"QFI\xfb";
const CLUSTER: u64 = 1 << 16;
/// What one block of 16-bit reference counts describes.
const BYTES_PER_BLOCK: u64 = CLUSTER / 2 * CLUSTER;
/// The fixed fields of a version 3 header.
const FIXED_BYTES: u64 = 104;

fn number(bytes: &[u8]) -> u64 {
    (bytes.iter()).fold(0, |sum, byte| (sum << 8) | u64::from(*byte))
}

fn read(image: &File, offset: u64, count: u64) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; count as usize];
    image.read_exact_at(&mut bytes, offset)?;
    Ok(bytes)
}

/// The end of the last cluster in use, or the length of the device if the tables are unusual.
pub(super) fn used_bytes(image: &File) -> io::Result<u64> {
    let (header, device) = (read(image, 0, FIXED_BYTES)?, length(image)?);
    let (table, table_bytes) = (number(&header[48..56]), number(&header[56..60]) * CLUSTER);
    let table_bytes = table_bytes.min(device.div_ceil(BYTES_PER_BLOCK) * 8);
    let is_usual =
        header.starts_with(MAGIC) && number(&header[20..24]) == 16 && number(&header[96..100]) == 4;
    if !is_usual || table.saturating_add(table_bytes) > device {
        return Ok(device);
    }
    let table = read(image, table, table_bytes)?;
    for (index, block) in table.chunks(8).map(number).enumerate().rev() {
        if block.saturating_add(CLUSTER) > device {
            break;
        }
        if block != 0
            && let Some(last) = read(image, block, CLUSTER)?.iter().rposition(|it| *it != 0)
        {
            let end = index as u64 * BYTES_PER_BLOCK + (last as u64 / 2 + 1) * CLUSTER;
            return Ok(end.min(device));
        }
    }
    Ok(device)
}

/// `None` unless the first sector names a backing file.
pub(super) fn backing_name(image: &File) -> io::Result<Option<String>> {
    let header = read(image, 0, 512)?;
    let (start, count) = (number(&header[8..16]), number(&header[16..20]));
    let name = header.get(start as usize..start.saturating_add(count) as usize);
    let name = name.filter(|it| header.starts_with(MAGIC) && !it.is_empty());
    Ok(name.map(|it| String::from_utf8_lossy(it).into_owned()))
}

/// Durably changes the name of an overlay's backing file, within one sector.
pub(super) fn set_backing_name(image: &File, name: &str) -> io::Result<()> {
    let mut header = read(image, 0, 512)?;
    let (start, count) = (number(&header[8..16]), name.len() as u64);
    if !header.starts_with(MAGIC) || start < FIXED_BYTES || start.saturating_add(count) > 512 {
        return Err(io::Error::other("the image has an unexpected header"));
    }
    let start = start as usize;
    if number(&header[16..20]) == count && header[start..].starts_with(name.as_bytes()) {
        return Ok(());
    }
    header[16..20].copy_from_slice(&(count as u32).to_be_bytes());
    header[start..][..name.len()].copy_from_slice(name.as_bytes());
    image.write_all_at(&header, 0)?;
    image.sync_all()
}

#[cfg(test)]
mod tests {
    use vmm::disk::qcow2::{self, Below, Format};

    use super::*;

    fn overlay(name: &str) -> File {
        let (file, format) = (tempfile::tempfile().unwrap(), Format::Qcow2);
        qcow2::create(&file, 1 << 30, Some(Below { name, format })).unwrap();
        file.set_len(128 * CLUSTER).unwrap();
        file
    }

    #[test]
    fn the_used_part_ends_with_the_last_counted_cluster() {
        let image = overlay("a");
        assert_eq!(used_bytes(&image).unwrap(), 4 * CLUSTER);
        image.write_all_at(&[0, 1], 2 * CLUSTER + 2 * 9).unwrap();
        assert_eq!(used_bytes(&image).unwrap(), 10 * CLUSTER);
        image.write_all_at(&[0xff; 8], CLUSTER).unwrap();
        assert_eq!(used_bytes(&image).unwrap(), 128 * CLUSTER);
    }

    #[test]
    fn a_renamed_backing_file_gives_the_header_of_a_new_overlay() {
        let image = overlay("a");
        set_backing_name(&image, "a.12").unwrap();
        assert_eq!(backing_name(&image).unwrap().unwrap(), "a.12");
        let expected = read(&overlay("a.12"), 0, 512).unwrap();
        assert_eq!(read(&image, 0, 512).unwrap(), expected);
        image.write_all_at(&[0; 8], 8).unwrap();
        assert!(set_backing_name(&image, "a").is_err());
    }
}
