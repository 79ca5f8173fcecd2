//! Reads LVM's label and committed metadata from a LUN, without a lock and past the page cache.
//!
//! The metadata area is a ring. LVM appends the new text and then points the area's header to it,
//! so a reader that meets a writer sees either a whole version or a wrong checksum.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use rustix::fs::OFlags;

/// The alignment of direct reads, for both sector sizes.
const BLOCK: u64 = 4096;
const HEADER_BYTES: u64 = 512;
/// LVM uses at most half of a metadata area, and the largest area has 128 MiB.
const TEXT_BYTES_MAX: u64 = 64 << 20;

/// A physical volume, and where its current metadata is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Label {
    pub(super) pv: String,
    area: u64,
    pub(super) area_bytes: u64,
    offset: u64,
    pub(super) text_bytes: u64,
    pub(super) checksum: u32,
}

/// CRC-32 with LVM's initial value, and without the final inversion.
fn checksum(bytes: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new_with_initial(!0xf597_a6cf);
    crc.update(bytes);
    !crc.finalize()
}

fn damaged() -> io::Error {
    let cause = "the LVM metadata has a wrong checksum or position";
    io::Error::new(io::ErrorKind::InvalidData, cause)
}

/// A little-endian number, or 0 beyond the end.
fn number(bytes: &[u8], offset: usize, width: usize) -> u64 {
    let field = bytes.iter().skip(offset).take(width).rev();
    field.fold(0, |sum, byte| (sum << 8) | u64::from(*byte))
}

pub(super) fn open(device: &Path) -> io::Result<File> {
    let direct = OFlags::DIRECT.bits().cast_signed();
    File::options().read(true).custom_flags(direct).open(device)
}

fn read(file: &File, offset: u64, count: u64) -> io::Result<Vec<u8>> {
    let skipped = offset % BLOCK;
    let whole = (skipped + count).next_multiple_of(BLOCK) as usize;
    let mut memory = vec![0; whole + BLOCK as usize];
    let aligned = memory.as_ptr().addr().wrapping_neg() % BLOCK as usize;
    let buffer = &mut memory[aligned..][..whole];
    file.read_exact_at(buffer, offset - skipped)?;
    Ok(buffer[skipped as usize..][..count as usize].to_vec())
}

impl Label {
    /// `None` unless the device is a physical volume with a metadata area, which may be empty.
    /// `InvalidData` may be transient.
    pub(super) fn read(file: &File) -> io::Result<Option<Self>> {
        let head = read(file, 0, 2048)?;
        let Some(label) = head.chunks(512).find(|it| it.starts_with(b"LABELONE")) else {
            return Ok(None);
        };
        // The ID and the size precede the data areas, a zero entry, and the metadata areas.
        let start = number(label, 20, 4).min(512) as usize;
        let pv = label.get(start..start + 32).ok_or_else(damaged)?;
        let offsets = (start + 40..512).step_by(16).map(|it| number(label, it, 8));
        let area = offsets.skip_while(|it| *it != 0).nth(1);
        let Some(area) = area.filter(|it| *it != 0) else {
            return Ok(None);
        };
        let header = read(file, area, HEADER_BYTES)?;
        if number(&header, 0, 4) != u64::from(checksum(&header[4..])) {
            return Err(damaged());
        }
        Ok(Some(Self {
            pv: String::from_utf8_lossy(pv).into_owned(),
            area,
            area_bytes: number(&header, 32, 8),
            offset: number(&header, 40, 8),
            text_bytes: number(&header, 48, 8),
            checksum: number(&header, 56, 4) as u32,
        }))
    }

    /// The end of the metadata area, which the extents must follow.
    pub(super) fn end_bytes(&self) -> u64 {
        self.area.saturating_add(self.area_bytes)
    }

    pub(super) fn text(&self, file: &File) -> io::Result<String> {
        if self.text_bytes > TEXT_BYTES_MAX.min(self.area_bytes) || self.offset >= self.area_bytes {
            return Err(damaged());
        }
        let first = self.text_bytes.min(self.area_bytes - self.offset);
        let mut text = read(file, self.area.saturating_add(self.offset), first)?;
        if first < self.text_bytes {
            let rest = self.text_bytes - first;
            text.extend(read(file, self.area + HEADER_BYTES, rest)?);
        }
        if checksum(&text) != self.checksum {
            return Err(damaged());
        }
        Ok(String::from_utf8_lossy(&text).into_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_read_across_the_end_of_the_ring_and_verified() {
        let (file, text) = (tempfile::tempfile().unwrap(), b"san { seqno = 7 }");
        let put = |offset: u64, bytes: &[u8]| file.write_all_at(bytes, offset).unwrap();
        file.set_len(16384).unwrap();
        assert_eq!(Label::read(&file).unwrap(), None);
        put(512, b"LABELONE");
        put(532, &[32]);
        put(544, &[b'p'; 32]);
        put(584, &12288_u64.to_le_bytes());
        put(616, &4096_u64.to_le_bytes());
        let fields = [8192, 8187, text.len() as u64, u64::from(checksum(text))];
        put(4128, &fields.map(u64::to_le_bytes).concat());
        assert!(Label::read(&file).is_err());
        let sum = checksum(&read(&file, 4100, 508).unwrap());
        put(4096, &sum.to_le_bytes());
        put(4096 + 8187, &text[..5]);
        put(4096 + 512, &text[5..]);
        let label = Label::read(&file).unwrap().unwrap();
        assert_eq!(label.pv, "p".repeat(32));
        assert_eq!(label.text(&file).unwrap().as_bytes(), text);
        put(4096 + 512, b"x");
        assert!(label.text(&file).is_err());
    }

    #[test]
    fn an_empty_metadata_area_still_identifies_its_physical_volume() {
        let file = tempfile::tempfile().unwrap();
        let put = |offset: u64, bytes: &[u8]| file.write_all_at(bytes, offset).unwrap();
        file.set_len(16384).unwrap();
        put(512, b"LABELONE");
        put(532, &[32]);
        put(544, &[b'p'; 32]);
        put(584, &12288_u64.to_le_bytes());
        put(616, &4096_u64.to_le_bytes());
        put(4096, &checksum(&[0; 508]).to_le_bytes());
        let label = Label::read(&file).unwrap().unwrap();
        assert_eq!((label.pv, label.text_bytes), ("p".repeat(32), 0));
    }

    #[test]
    fn the_checksum_is_that_of_lvm() {
        assert_eq!(checksum(&[0; 508]), 1_728_237_858);
    }

    mod fuzz {
        use super::*;
        use hostd_testing::fuzz;

        #[test]
        fn fuzz_lvm_label() {
            let (file, text) = (tempfile::tempfile().unwrap(), b"san { seqno = 7 }");
            let fields = [8192, 512, text.len() as u64, u64::from(checksum(text))];
            fuzz(300, |random| {
                let mut lun = vec![0_u8; 16384];
                lun[512..520].copy_from_slice(b"LABELONE");
                (lun[532], lun[585], lun[617]) = (32, 0x30, 0x10);
                lun[4128..4160].copy_from_slice(&fields.map(u64::to_le_bytes).concat());
                lun[4608..][..text.len()].copy_from_slice(text);
                let (start, end) = [(512, 640), (4128, 4160), (4608, 4625)][random.below(3)];
                random.mutate(&mut lun[start..end]);
                // A valid checksum lets a changed header reach the reader of the text.
                let sum = checksum(&lun[4100..4608]);
                lun[4096..4100].copy_from_slice(&sum.to_le_bytes());
                file.write_all_at(&lun, 0).unwrap();
                let Ok(Some(label)) = Label::read(&file) else {
                    return false;
                };
                let found = label.text(&file);
                found.map(|it| assert_eq!(it.as_bytes(), text)).is_ok()
            });
        }
    }
}
