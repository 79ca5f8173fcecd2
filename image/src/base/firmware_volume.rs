//! Adds a driver to a built OVMF. Volume 3 of the UEFI PI specification defines the formats.
//!
//! ```text
//!   flash ─► volume ─► last file ─► LZMA section ─► PEI volume, DXE volume ─► drivers, free space
//! ```
//! Every volume keeps its size and address.

use std::fs;
use std::ops::Range;

use anyhow::{Context, Result, ensure};
use uuid::Uuid;

use crate::tool::{run, tool};

const ERASED: u8 = 0xff;
const FILE_HEADER: usize = 24;
const FILE_DRIVER: u8 = 0x07;
const FILE_VOLUME: u8 = 0x0b;
const SECTION_HEADER: usize = 4;
const SECTION_GUID_DEFINED: u8 = 0x02;
const SECTION_PE32: u8 = 0x10;
const SECTION_VOLUME: u8 = 0x17;
const LZMA_GUID: Uuid = Uuid::from_u128(0xee4e5898_3914_4259_9d6e_dc7bd79403cf);

/// Returns the flash image `code` with the PE file `driver` in its DXE volume.
pub(super) fn add_driver(mut code: Vec<u8>, name: Uuid, driver: &[u8]) -> Result<Vec<u8>> {
    let outer = volume(&mut code)?;
    let place = last_file(outer)?;
    let old = &outer[place.clone()];
    // The data starts at offset 24 of the section, and needs processing.
    let lzma_header = [&LZMA_GUID.to_bytes_le()[..], &[24, 0, 1, 0]].concat();
    let packed = (old.get(FILE_HEADER + SECTION_HEADER..))
        .and_then(|body| body.strip_prefix(lzma_header.as_slice()))
        .context("the last firmware file is not compressed with LZMA")?;
    let mut sections = lzma("--decompress", packed)?;

    let dxe = volume(last_section(&mut sections)?)?;
    let free = last_file(dxe)?.end.next_multiple_of(8);
    put(dxe, free, &file(name, FILE_DRIVER, SECTION_PE32, driver)?)?;

    let mut packed = lzma("--compress", &sections)?;
    // xz leaves the uncompressed size open, but the firmware needs it.
    packed[5..13].copy_from_slice(&(sections.len() as u64).to_le_bytes());
    let (name, body) = (
        Uuid::from_slice_le(&old[..16])?,
        [lzma_header, packed].concat(),
    );
    let new = file(name, FILE_VOLUME, SECTION_GUID_DEFINED, &body)?;
    outer[place.clone()].fill(ERASED);
    put(outer, place.start, &new)?;
    Ok(code)
}

/// The volume at the start of `bytes`.
fn volume(bytes: &mut [u8]) -> Result<&mut [u8]> {
    ensure!(bytes.get(40..44) == Some(b"_FVH"), "no firmware volume");
    let size = number(bytes, 32, 8)?;
    bytes.get_mut(..size).context("truncated firmware volume")
}

fn last_file(volume: &[u8]) -> Result<Range<usize>> {
    let (mut at, mut last) = (number(volume, 48, 2)?, None);
    while (volume.get(at..at + FILE_HEADER)).is_some_and(|header| !is_erased(header)) {
        let end = at + number(volume, at + 20, 3)?;
        let is_valid = (at + FILE_HEADER..=volume.len()).contains(&end);
        ensure!(is_valid, "invalid size of the firmware file at {at:#x}");
        last = Some(at..end);
        at = end.next_multiple_of(8);
    }
    last.context("empty firmware volume")
}

/// The contents of the last section, which must be a volume.
fn last_section(mut sections: &mut [u8]) -> Result<&mut [u8]> {
    loop {
        let size = number(sections, 0, 3)?.next_multiple_of(4);
        let is_valid = (SECTION_HEADER..=sections.len()).contains(&size);
        ensure!(is_valid, "invalid size of a firmware section");
        if size == sections.len() {
            ensure!(sections[3] == SECTION_VOLUME, "no DXE volume");
            return Ok(&mut sections[SECTION_HEADER..]);
        }
        sections = &mut sections[size..];
    }
}

/// A firmware file with one section.
fn file(name: Uuid, kind: u8, section_kind: u8, body: &[u8]) -> Result<Vec<u8>> {
    let section_size = SECTION_HEADER + body.len();
    let size = FILE_HEADER + section_size;
    ensure!(size < 1 << 24, "a firmware file cannot have {size} bytes");
    let mut file = name.to_bytes_le().to_vec();
    file.extend([0, 0, kind, 0]);
    file.extend(&size.to_le_bytes()[..3]);
    file[16] = file.iter().fold(0, |sum: u8, byte| sum.wrapping_sub(*byte));
    // The header checksum excludes the constant for "no data checksum" and the state, "valid".
    file[17] = 0xaa;
    file.push(0xf8);
    file.extend(&section_size.to_le_bytes()[..3]);
    file.push(section_kind);
    file.extend(body);
    Ok(file)
}

fn put(volume: &mut [u8], at: usize, file: &[u8]) -> Result<()> {
    let space = volume
        .get_mut(at..at + file.len())
        .filter(|it| is_erased(it));
    space
        .context("the firmware volume is full")?
        .copy_from_slice(file);
    Ok(())
}

fn is_erased(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == ERASED)
}

/// A little-endian field of `width` bytes.
fn number(bytes: &[u8], at: usize, width: usize) -> Result<usize> {
    let field = bytes
        .get(at..at + width)
        .context("truncated firmware header")?;
    Ok((field.iter().rev()).fold(0, |sum, byte| sum << 8 | usize::from(*byte)))
}

fn lzma(mode: &str, input: &[u8]) -> Result<Vec<u8>> {
    let file = tempfile::NamedTempFile::new()?;
    fs::write(&file, input)?;
    run(tool("xz")
        .args([mode, "--format=lzma", "-6", "--stdout"])
        .arg(file.path()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volume_with(file: &[u8]) -> Vec<u8> {
        let mut volume = vec![0; 72];
        volume[32..40].copy_from_slice(&4096_u64.to_le_bytes());
        volume[40..44].copy_from_slice(b"_FVH");
        volume[48] = 72;
        volume.extend(file);
        volume.resize(4096, ERASED);
        volume
    }

    #[test]
    fn drivers_are_added_until_the_volume_is_full() {
        let name = Uuid::from_u128(1);
        let dxe = volume_with(&file(name, FILE_DRIVER, SECTION_PE32, b"old").unwrap());
        let sections = [&[4, 0x10, 0, SECTION_VOLUME][..], &dxe].concat();
        let packed = lzma("--compress", &sections).unwrap();
        let body = [&LZMA_GUID.to_bytes_le()[..], &[24, 0, 1, 0], &packed].concat();
        let mut code = volume_with(&file(name, FILE_VOLUME, SECTION_GUID_DEFINED, &body).unwrap());
        code.extend(b"reset vector");

        let code = add_driver(code, name, &[1; 3000]).unwrap();
        assert_eq!(&code[4096..], b"reset vector");
        for (code, expected) in [(code, "is full"), (dxe, "LZMA"), (vec![], "no firmware")] {
            let error = add_driver(code, name, &[1; 3000]).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
