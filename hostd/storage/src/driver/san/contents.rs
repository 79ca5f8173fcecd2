//! Recognizes what a LUN or disk holds, so that nobody erases it unaware.

use std::fmt;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use rustix::fs::OFlags;
use uuid::{Uuid, uuid};

use crate::driver::{MIB, length};

/// The alignment of direct reads, for both sector sizes.
const BLOCK: usize = 4096;
/// A group's own settings precede its volumes in the metadata.
const METADATA_HEAD: u64 = 16 << 10;
/// The signature of VMFS's volume manager, 1 MiB into its partition or LUN.
const VMFS_MAGIC: [u8; 4] = 0xc001_d00d_u32.to_le_bytes();
/// ESXi starts its partition at 1 MiB, so the second finds VMFS whose partition table is lost.
pub(in crate::driver) const VMFS_OFFSETS: [u64; 2] = [MIB, 2 * MIB];
const VMFS_GPT_TYPE: Uuid = uuid!("AA31E02A-400F-11DB-9590-000C2911D1B8");
const VMFS_MBR_TYPE: u8 = 0xfb;
/// The OS data partition of ESXi 7 and later, and the core dump partition of earlier versions.
const ESXI_GPT_TYPES: [Uuid; 2] = [
    uuid!("4EB2EA39-7855-4790-A79E-FAE495E21F8D"),
    uuid!("9D275380-40AD-11DB-BF97-000C2911D1B8"),
];
const VSAN_GPT_TYPE: Uuid = uuid!("381CFCCC-7288-11E0-92EE-000C2911D0B2");
const RAID_MAGIC: &[u8] = b"\xfc\x4e\x2b\xa9";
/// Offsets, signatures, names and descriptions. Boot sectors also end like an MBR, so these are
/// tested first.
const SIGNATURES: [(usize, &[u8], &str, &str); 20] = [
    (0, b"XFSB", "XFS", "XFS file system"),
    (0, b"LUKS\xba\xbe", "LUKS", "LUKS encrypted volume"),
    (0, b"bluestore block device", "Ceph OSD", "Ceph OSD"),
    (0, b"QFI\xfb", "qcow2 image", "qcow2 image"),
    (0, b"hsqs", "squashfs", "squashfs"),
    (3, b"NTFS    ", "NTFS", "NTFS file system"),
    (3, b"ReFS\0\0\0\0", "ReFS", "ReFS file system"),
    (3, b"EXFAT   ", "exFAT", "exFAT file system"),
    (3, b"-FVE-FS-", "BitLocker", "BitLocker volume"),
    (32, b"ORCLDISK", "Oracle ASM", "Oracle ASM disk"),
    (54, b"FAT1", "FAT", "FAT file system"),
    (82, b"FAT32   ", "FAT", "FAT file system"),
    (0, RAID_MAGIC, "Linux RAID", "Linux RAID member"),
    (4096, RAID_MAGIC, "Linux RAID", "Linux RAID member"),
    (4086, b"SWAPSPACE2", "swap", "swap space"),
    (8192, b"OCFSV2", "OCFS2", "OCFS2 file system"),
    (32769, b"CD001", "ISO 9660", "ISO 9660 medium"),
    (65536, b"\x01\x16\x19\x70", "GFS2", "GFS2 file system"),
    (65600, b"_BHRfS_M", "Btrfs", "btrfs file system"),
    (1080, b"\x53\xef", "ext4", "ext2/3/4 file system"),
];

/// Reads a number of bytes at an offset, or fewer at the end of the device.
type Reader<'a> = &'a dyn Fn(u64, u64) -> io::Result<Vec<u8>>;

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

pub(in crate::driver) fn recognize(file: &File) -> io::Result<Contents> {
    Contents::of(length(file)?, &|offset, count| read(file, offset, count))
}

impl Contents {
    /// Examines a device of `len` bytes.
    ///
    /// # Errors
    /// Those of `read`.
    pub fn of(len: u64, read: Reader<'_>) -> io::Result<Self> {
        let head = read(0, 68 << 10)?;
        // A new physical volume can keep signatures of earlier contents further in.
        let mut labels = (0..4).map(|sector| sector * 512);
        if let Some(label) = labels.find(|it| has(&head, *it, b"LABELONE")) {
            return Ok(Self::Lvm(volume_group(read, &head[label..])?));
        }
        let mut headers = [512, 4096].into_iter();
        let gpt = headers.find(|it| has(&head, *it, b"EFI PART"));
        let has_mbr = has(&head, 510, b"\x55\xaa");
        let mut is_vmfs = has_mbr && (0..4).any(|it| has(&head, 450 + it * 16, &[VMFS_MBR_TYPE]));
        if let Some(sector) = gpt {
            let types = partition_types(read, &head[sector..], sector as u64)?;
            is_vmfs = types.contains(&VMFS_GPT_TYPE);
            match ESXI_GPT_TYPES.iter().any(|it| types.contains(it)) {
                true if is_vmfs => return Ok(Self::Other("VMware ESXi and a VMFS datastore")),
                true => return Ok(Self::Other("VMware ESXi")),
                false if types.contains(&VSAN_GPT_TYPE) => return Ok(Self::Other("VMware vSAN")),
                false => {}
            }
        }
        for offset in VMFS_OFFSETS {
            if is_vmfs || read(offset, 4)? == VMFS_MAGIC {
                return Ok(Self::Vmfs);
            }
        }
        if gpt.is_some() {
            return Ok(Self::Other("GPT"));
        }
        if let Some(known) = SIGNATURES.iter().find(|it| has(&head, it.0, it.1)) {
            return Ok(Self::Other(known.2));
        }
        let tail = read(len.saturating_sub(MIB), MIB)?;
        Ok(if tail.chunks(BLOCK).any(|it| it.starts_with(RAID_MAGIC)) {
            Self::Other("Linux RAID")
        } else if has_mbr {
            Self::Other("MBR")
        } else if tail.chunks(512).any(|it| it.starts_with(b"EFI PART")) {
            Self::Other("GPT")
        } else if read(0, 2 * MIB)?.iter().chain(&tail).any(|it| *it != 0) {
            Self::Other("unknown data")
        } else {
            Self::Blank
        })
    }

    /// The wording for a list of disks.
    pub fn description(&self) -> &'static str {
        match *self {
            Self::Blank => "blank",
            Self::Vmfs => "VMware VMFS datastore",
            Self::Lvm(_) => "LVM physical volume",
            Self::Other(name) => {
                let known = SIGNATURES.iter().find(|it| it.2 == name);
                known.map_or(name, |it| it.3)
            }
        }
    }
}

fn partition_types(read: Reader<'_>, header: &[u8], sector: u64) -> io::Result<Vec<Uuid>> {
    let start = number(header, 72, 8).saturating_mul(sector);
    let size = number(header, 84, 4).clamp(128, 4096);
    let entries = read(start, number(header, 80, 4).min(256) * size)?;
    let kind = |entry: &[u8]| Some(Uuid::from_bytes_le(*entry.first_chunk()?));
    Ok(entries.chunks(size as usize).filter_map(kind).collect())
}

/// Follows a physical volume's label to the current text in its first metadata area.
fn volume_group(read: Reader<'_>, label: &[u8]) -> io::Result<Option<VolumeGroup>> {
    // An ID and the size precede two lists of offsets and lengths, each ended by a zero offset.
    let lists = number(label, 20, 4).min(512) as usize + 40;
    let offsets = (lists..512).step_by(16).map(|it| number(label, it, 8));
    let Some(area) = offsets.skip_while(|it| *it != 0).nth(1) else {
        return Ok(None);
    };
    let header = read(area, 512)?;
    if !has(&header, 4, b" LVM2 x[5A%r0N*>") {
        return Ok(None);
    }
    let (size, offset) = (number(&header, 32, 8), number(&header, 40, 8));
    let count = number(&header, 48, 8).min(METADATA_HEAD);
    // The area is a ring that continues after its header.
    let first = count.min(size.saturating_sub(offset));
    let mut text = read(area.saturating_add(offset), first)?;
    text.extend(read(area.saturating_add(512), count - first)?);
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

    const STORED_VMFS_TYPE: &[u8; 16] =
        b"\x2a\xe0\x31\xaa\x0f\x40\xdb\x11\x95\x90\x00\x0c\x29\x11\xd1\xb8";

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
            gpt.push((2 * sector + 256, STORED_VMFS_TYPE));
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
        use hostd_testing::fuzz;

        /// No contents make a readable LUN an error, or pass for blank.
        #[test]
        fn fuzz_lun_contents() {
            let file = tempfile::tempfile().unwrap();
            let text = b"san {\ntags = [\"a=1\"]\nphysical_volumes {\n";
            fuzz(300, |random| {
                let mut lun = vec![0_u8; 16384];
                if random.below(2) == 0 {
                    lun[512..520].copy_from_slice(b"EFI PART");
                    (lun[584], lun[592], lun[596]) = (2, 128, 128);
                    lun[1024..1040].copy_from_slice(STORED_VMFS_TYPE);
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
