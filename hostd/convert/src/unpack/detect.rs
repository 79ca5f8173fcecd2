//! Identifies a file by its content.

use vmm::disk::content::{ImageFormat, Parts, ReadImageError};

use super::codec::Codec;

/// What a file is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Disk(ImageFormat),
    VmdkDescriptor,
    Compressed(Codec),
    Tar,
    Zip,
    /// A known type that cannot be read, with its description. It must not pass as a raw disk.
    Unsupported(&'static str),
    Unknown,
}

const DISKS: [(usize, &[u8], ImageFormat); 7] = [
    (0, b"QFI\xfb", ImageFormat::Qcow2),
    (0, b"KDMV", ImageFormat::Vmdk),
    // ESXi snapshot deltas, which are refused without their descriptor.
    (0, b"COWD", ImageFormat::Vmdk),
    (0, b"\xbe\xba\xfe\xca", ImageFormat::Vmdk),
    (0, b"vhdxfile", ImageFormat::Vhdx),
    (0, b"conectix", ImageFormat::Vhd),
    (64, b"\x7f\x10\xda\xbe", ImageFormat::Vdi),
];

const OTHERS: [(&[u8], Kind); 19] = [
    (b"\x1f\x8b\x08", Kind::Compressed(Codec::Gzip)),
    (b"\xfd7zXZ\0", Kind::Compressed(Codec::Xz)),
    (b"\x28\xb5\x2f\xfd", Kind::Compressed(Codec::Zstd)),
    // pzstd starts with a skippable frame.
    (b"\x50\x2a\x4d\x18", Kind::Compressed(Codec::Zstd)),
    (b"BZh", Kind::Compressed(Codec::Bzip2)),
    (b"PK\x03\x04", Kind::Zip),
    (b"PK\x07\x08", Kind::Unsupported("a split ZIP archive")),
    (b"7z\xbc\xaf\x27\x1c", Kind::Unsupported("a 7z archive")),
    (b"Rar!\x1a\x07", Kind::Unsupported("a RAR archive")),
    (b"\x04\x22\x4d\x18", Kind::Unsupported("an LZ4 file")),
    (b"\x89LZO\0", Kind::Unsupported("an LZO file")),
    (b"LZIP\x01", Kind::Unsupported("an lzip file")),
    (b"\x5d\0\0", Kind::Unsupported("an LZMA file")),
    (b"\x1f\x9d", Kind::Unsupported("a compress (.Z) file")),
    (b"VMA\0", Kind::Unsupported("a Proxmox VMA backup")),
    (b"MSWIM\0", Kind::Unsupported("a WIM archive")),
    (b"QED\0", Kind::Unsupported("a QED image")),
    (b"WithoutFreeSpace", Kind::Unsupported("a Parallels image")),
    (b"WithouFreSpacExt", Kind::Unsupported("a Parallels image")),
];

pub(crate) fn detect(file: &Parts) -> Result<Kind, ReadImageError> {
    let mut head = vec![0; file.length().min(1024) as usize];
    file.read(0, &mut head)?;
    let has = |at: usize, magic: &[u8]| head.get(at..).is_some_and(|it| it.starts_with(magic));
    if let Some((.., format)) = DISKS.iter().find(|(at, magic, _)| has(*at, magic)) {
        return Ok(Kind::Disk(*format));
    }
    let mut footer = [0; 8];
    if let Some(at) = file.length().checked_sub(512) {
        file.read(at, &mut footer)?;
    }
    if &footer == b"conectix" {
        return Ok(Kind::Disk(ImageFormat::Vhd));
    }
    // Before the magic numbers, because a tar archive starts with an arbitrary file name.
    if has(257, b"ustar") || has_tar_checksum(&head) {
        return Ok(Kind::Tar);
    }
    if let Some((_, kind)) = OTHERS.iter().find(|(magic, _)| has(0, magic)) {
        return Ok(*kind);
    }
    if footer.starts_with(b"koly") {
        return Ok(Kind::Unsupported("an Apple disk image"));
    }
    Ok(detect_text(&head))
}

/// Whether a file that starts with `head` is compressed or an archive other than tar.
pub fn is_packed(head: &[u8]) -> bool {
    OTHERS.iter().any(|(magic, _)| head.starts_with(magic))
}

/// Archives in the V7 format have no magic number.
fn has_tar_checksum(head: &[u8]) -> bool {
    head.get(..512).is_some_and(|block| {
        let mut header = tar::Header::from_byte_slice(block).clone();
        let stored = header.cksum().ok();
        header.set_cksum();
        stored.is_some() && stored == header.cksum().ok()
    })
}

fn detect_text(head: &[u8]) -> Kind {
    let text = api::appliances::files::decode_text(head);
    let text = text.unwrap_or_else(|_| String::from_utf8_lossy(head).into_owned());
    let text = text.to_ascii_lowercase();
    let starts = |starts: &[&str]| starts.iter().any(|start| text.starts_with(start));
    if starts(&["# disk descriptorfile"])
        || (starts(&["#", "version"]) && text.contains("\ncreatetype"))
    {
        Kind::VmdkDescriptor
    } else if starts(&["<!doctype html", "<html"]) {
        Kind::Unsupported("a web page")
    } else if starts(&["<?xml", "<envelope", "<ovf:envelope"]) {
        Kind::Unsupported("an XML document, such as an OVF descriptor without its disks")
    } else if starts(&[".encoding", "#!/usr/bin/vmware", "config.version"]) {
        Kind::Unsupported("a VMware .vmx configuration without its disks")
    } else {
        Kind::Unknown
    }
}
