//! Recognizes what a LUN holds, so that nobody erases it unaware.

use std::fmt;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use rustix::fs::OFlags;

use crate::driver::{MIB, length};

/// The alignment of direct reads, for both sector sizes.
const BLOCK: usize = 4096;
/// A group's own settings precede its volumes in the metadata.
const METADATA_HEAD: u64 = 16 << 10;
/// The signature of VMFS's volume manager, 1 MiB into its partition or LUN.
const VMFS_MAGIC: [u8; 4] = 0xc001_d00d_u32.to_le_bytes();
/// The GPT type `AA31E02A-400F-11DB-9590-000C2911D1B8`, as it is stored.
const VMFS_GPT_TYPE: &[u8; 16] =
    b"\x2a\xe0\x31\xaa\x0f\x40\xdb\x11\x95\x90\x00\x0c\x29\x11\xd1\xb8";
const VMFS_MBR_TYPE: u8 = 0xfb;
/// Offsets, signatures and names. Boot sectors also end like an MBR, so these are tested first.
const SIGNATURES: [(usize, &[u8], &str); 14] = [
    (0, b"XFSB", "XFS"),
    (0, b"LUKS\xba\xbe", "LUKS"),
    (0, b"bluestore block device", "Ceph OSD"),
    (0, b"QFI\xfb", "qcow2 image"),
    (3, b"NTFS    ", "NTFS"),
    (3, b"ReFS\0\0\0\0", "ReFS"),
    (3, b"-FVE-FS-", "BitLocker"),
    (32, b"ORCLDISK", "Oracle ASM"),
    (82, b"FAT32   ", "FAT"),
    (4096, b"\xfc\x4e\x2b\xa9", "Linux RAID"),
    (8192, b"OCFSV2", "OCFS2"),
    (65536, b"\x01\x16\x19\x70", "GFS2"),
    (65600, b"_BHRfS_M", "Btrfs"),
    (1080, b"\x53\xef", "ext4"),
];

/// What a LUN holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Contents {
    /// The first 2 MiB and the last MiB are zeroes.
    Blank,
    /// A VMware datastore, or one of its extents.
    Vmfs,
    /// An LVM physical volume, with its group if it has readable metadata.
    Lvm(Option<VolumeGroup>),
    /// Anything else, in words: "GPT", "XFS", "unknown data".
    Other(&'static str),
}

/// The head of a volume group's metadata. It is read without a lock, and its checksum is not
/// verified. Names and tags have only the characters that LVM allows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeGroup {
    /// The group's name.
    pub name: String,
    /// The group's own tags.
    pub tags: Vec<String>,
}

impl fmt::Display for Contents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Blank => f.write_str("blank"),
            Self::Vmfs => f.write_str("VMFS"),
            Self::Lvm(None) => f.write_str("LVM physical volume"),
            Self::Lvm(Some(group)) => write!(f, "LVM volume group {}", group.name),
            Self::Other(name) => f.write_str(name),
        }
    }
}

/// Reads a device past the page cache, which may hold what another host has since overwritten.
pub(super) fn examine(device: &Path) -> io::Result<Contents> {
    let direct = OFlags::DIRECT.bits().cast_signed();
    let file = File::options().read(true).custom_flags(direct).open(device);
    recognize(&file?)
}

/// Shorter than `count` at the end of the device.
fn read(file: &File, offset: u64, count: u64) -> io::Result<Vec<u8>> {
    let end = offset.saturating_add(count).min(length(file)?);
    if offset >= end {
        return Ok(Vec::new());
    }
    let start = offset - offset % BLOCK as u64;
    let (skipped, needed) = ((offset - start) as usize, (end - start) as usize);
    let mut memory = vec![0; needed.next_multiple_of(BLOCK) + BLOCK];
    let aligned = memory.as_ptr().addr().wrapping_neg() % BLOCK;
    let buffer = &mut memory[aligned..][..needed.next_multiple_of(BLOCK)];
    let mut done = 0;
    while done < needed {
        match file.read_at(&mut buffer[done..], start + done as u64)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            count => done += count,
        }
    }
    Ok(buffer[skipped..needed].to_vec())
}

fn has(bytes: &[u8], offset: usize, signature: &[u8]) -> bool {
    let rest = bytes.get(offset..);
    rest.is_some_and(|it| it.starts_with(signature))
}

/// A little-endian number of up to 8 bytes, or 0 beyond the end.
fn number(bytes: &[u8], offset: usize, width: usize) -> u64 {
    let field = bytes.iter().skip(offset).take(width).rev();
    field.fold(0, |sum, byte| (sum << 8) | u64::from(*byte))
}

fn recognize(file: &File) -> io::Result<Contents> {
    let head = read(file, 0, 68 << 10)?;
    // A new physical volume can keep signatures of earlier contents further in.
    let mut labels = (0..4).map(|sector| sector * 512);
    if let Some(label) = labels.find(|it| has(&head, *it, b"LABELONE")) {
        return Ok(Contents::Lvm(volume_group(file, &head[label..])?));
    }
    let mut headers = [512, 4096].into_iter();
    let gpt = headers.find(|it| has(&head, *it, b"EFI PART"));
    let has_mbr = has(&head, 510, b"\x55\xaa");
    let is_vmfs = match gpt {
        Some(sector) => has_vmfs_partition(file, &head[sector..], sector as u64)?,
        None => has_mbr && (0..4).any(|it| has(&head, 450 + it * 16, &[VMFS_MBR_TYPE])),
    };
    // ESXi starts its partition at 1 MiB, so this finds VMFS whose partition table is lost.
    if is_vmfs || read(file, MIB, 4)? == VMFS_MAGIC || read(file, 2 * MIB, 4)? == VMFS_MAGIC {
        return Ok(Contents::Vmfs);
    }
    if gpt.is_some() {
        return Ok(Contents::Other("GPT"));
    }
    if let Some(known) = SIGNATURES.iter().find(|it| has(&head, it.0, it.1)) {
        return Ok(Contents::Other(known.2));
    }
    if has_mbr {
        return Ok(Contents::Other("MBR"));
    }
    for (offset, count) in [(0, 2 * MIB), (length(file)?.saturating_sub(MIB), MIB)] {
        if read(file, offset, count)?.iter().any(|byte| *byte != 0) {
            return Ok(Contents::Other("unknown data"));
        }
    }
    Ok(Contents::Blank)
}

fn has_vmfs_partition(file: &File, header: &[u8], sector: u64) -> io::Result<bool> {
    let start = number(header, 72, 8).saturating_mul(sector);
    let size = number(header, 84, 4).clamp(128, 4096);
    let entries = read(file, start, number(header, 80, 4).min(256) * size)?;
    let mut entries = entries.chunks(size as usize);
    Ok(entries.any(|it| it.starts_with(VMFS_GPT_TYPE)))
}

/// Follows a physical volume's label to the current text in its first metadata area.
fn volume_group(file: &File, label: &[u8]) -> io::Result<Option<VolumeGroup>> {
    // An ID and the size precede two lists of offsets and lengths, each ended by a zero offset.
    let lists = number(label, 20, 4).min(512) as usize + 40;
    let offsets = (lists..512).step_by(16).map(|it| number(label, it, 8));
    let Some(area) = offsets.skip_while(|it| *it != 0).nth(1) else {
        return Ok(None);
    };
    let header = read(file, area, 512)?;
    if !has(&header, 4, b" LVM2 x[5A%r0N*>") {
        return Ok(None);
    }
    let (size, offset) = (number(&header, 32, 8), number(&header, 40, 8));
    let count = number(&header, 48, 8).min(METADATA_HEAD);
    // The area is a ring that continues after its header.
    let first = count.min(size.saturating_sub(offset));
    let mut text = read(file, area.saturating_add(offset), first)?;
    text.extend(read(file, area.saturating_add(512), count - first)?);
    Ok(parse_group(&String::from_utf8_lossy(&text)))
}

fn parse_group(text: &str) -> Option<VolumeGroup> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "_+.-/=!:&#".contains(c);
    let is_name = |it: &&str| !it.is_empty() && it.chars().all(is_allowed);
    let (name, body) = text.split_once('{')?;
    let name = Some(name.trim()).filter(|it| is_name(it) && it.len() < 128)?;
    let (own, _) = body.split_once('{')?;
    let mut lines = own.lines().map(str::trim);
    let tags = lines.find_map(|it| it.strip_prefix("tags = ["));
    let tags = tags.unwrap_or_default().split('"').skip(1).step_by(2);
    Some(VolumeGroup {
        name: name.to_owned(),
        tags: tags.filter(is_name).map(str::to_owned).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(parts: &[(u64, &[u8])]) -> Contents {
        let file = tempfile::tempfile().unwrap();
        file.set_len(8 * MIB + 512).unwrap();
        for (offset, bytes) in parts {
            file.write_all_at(bytes, *offset).unwrap();
        }
        recognize(&file).unwrap()
    }

    #[test]
    fn vmfs_is_found_in_either_partition_table_and_without_one() {
        for sector in [512, 4096] {
            let mut gpt: Vec<(u64, &[u8])> = vec![
                (510, b"\x55\xaa"),
                (sector, b"EFI PART"),
                (sector + 72, &[2]),
                (sector + 80, &[128, 0, 0, 0, 128]),
            ];
            assert_eq!(found(&gpt), Contents::Other("GPT"));
            gpt.push((2 * sector + 256, VMFS_GPT_TYPE));
            assert_eq!(found(&gpt), Contents::Vmfs);
        }
        assert_eq!(found(&[(510, b"\x55\xaa"), (450, &[0xfb])]), Contents::Vmfs);
        assert_eq!(found(&[(MIB, &VMFS_MAGIC)]), Contents::Vmfs);
        assert_eq!(found(&[(2 * MIB, &VMFS_MAGIC)]), Contents::Vmfs);
    }

    #[test]
    fn only_zeroes_are_blank() {
        assert_eq!(found(&[]), Contents::Blank);
        for offset in [0, MIB + 9, 8 * MIB + 511] {
            assert_eq!(found(&[(offset, &[1])]), Contents::Other("unknown data"));
        }
        let ntfs = found(&[(3, b"NTFS    "), (510, b"\x55\xaa")]);
        assert_eq!(ntfs, Contents::Other("NTFS"));
        let endless = found(&[(512, b"EFI PART"), (584, &[0xff; 16])]);
        assert_eq!(endless, Contents::Other("GPT"));
    }

    #[test]
    fn a_group_is_read_across_the_end_of_its_metadata_area() {
        let text = b"san {\nseqno = 7\ntags = [\"a=1\", \"b\"]\n\nphysical_volumes {\npv0 {\n\
                     tags = [\"c\"]\n";
        let [data, area, size, offset, count] =
            [MIB, 4096, 8192, 8192 - 20, text.len() as u64].map(u64::to_le_bytes);
        let mut parts: Vec<(u64, &[u8])> = vec![
            (512, b"LABELONE"),
            (532, &[32]),
            (584, &data),
            (616, &area),
            (4100, b" LVM2 x[5A%r0N*>"),
            (4128, &size),
            (MIB, &VMFS_MAGIC),
        ];
        assert_eq!(found(&parts), Contents::Lvm(None));
        parts.push((4136, &offset));
        parts.push((4144, &count));
        parts.push((4096 + 8192 - 20, &text[..20]));
        parts.push((4096 + 512, &text[20..]));
        let group = VolumeGroup {
            name: "san".to_owned(),
            tags: vec!["a=1".to_owned(), "b".to_owned()],
        };
        assert_eq!(found(&parts), Contents::Lvm(Some(group)));
    }

    mod fuzz {
        use super::*;
        use crate::driver::mutation::run;

        /// No contents make a readable LUN an error, or pass for blank.
        #[test]
        fn fuzz_lun_contents() {
            let file = tempfile::tempfile().unwrap();
            let text = b"san {\ntags = [\"a=1\"]\nphysical_volumes {\n";
            run(|random| {
                let mut lun = vec![0_u8; 16384];
                if random.below(2) == 0 {
                    lun[512..520].copy_from_slice(b"EFI PART");
                    (lun[584], lun[592], lun[596]) = (2, 128, 128);
                    lun[1024..1040].copy_from_slice(VMFS_GPT_TYPE);
                } else {
                    lun[512..520].copy_from_slice(b"LABELONE");
                    (lun[532], lun[585], lun[617]) = (32, 0x30, 0x10);
                    lun[4100..4116].copy_from_slice(b" LVM2 x[5A%r0N*>");
                    (lun[4129], lun[4137], lun[4144]) = (0x20, 2, text.len() as u8);
                    lun[4608..][..text.len()].copy_from_slice(text);
                }
                let (start, end) = [(512, 640), (4100, 4160), (4608, 4650)][random.below(3)];
                random.mutate(&mut lun[start..end]);
                file.write_all_at(&lun, 0).unwrap();
                let contents = recognize(&file).unwrap();
                assert_ne!(contents, Contents::Blank);
                assert!(!contents.to_string().contains(char::is_control));
                matches!(contents, Contents::Vmfs | Contents::Lvm(Some(_)))
            });
        }
    }
}
