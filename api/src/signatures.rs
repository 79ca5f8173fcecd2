//! Identifies disk images, archives and compressed files by their first bytes.

use self::Signature::{Bzip2, Delta, Disk, Gzip, Unsupported, Xz, Zip, Zstd};
use crate::images::ImageFormat;

/// What the start of a file shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Signature {
    /// A disk image.
    Disk(ImageFormat),
    /// An ESXi snapshot delta, which is no disk without its descriptor.
    Delta,
    /// A gzip file.
    Gzip,
    /// An xz file.
    Xz,
    /// A Zstandard file.
    Zstd,
    /// A bzip2 file.
    Bzip2,
    /// A ZIP archive.
    Zip,
    /// A known type that hosts cannot read, with its description.
    Unsupported(&'static str),
}

/// Each signature with its offset, in order of precedence.
const SIGNATURES: &[(usize, &[u8], Signature)] = &[
    (0, b"QFI\xfb", Disk(ImageFormat::Qcow2)),
    (0, b"KDMV", Disk(ImageFormat::Vmdk)),
    (0, b"COWD", Delta),
    (0, b"\xbe\xba\xfe\xca", Delta),
    (0, b"vhdxfile", Disk(ImageFormat::Vhdx)),
    (0, b"conectix", Disk(ImageFormat::Vhd)),
    (64, b"\x7f\x10\xda\xbe", Disk(ImageFormat::Vdi)),
    (0, b"\x1f\x8b\x08", Gzip),
    (0, b"\xfd7zXZ\0", Xz),
    (0, b"\x28\xb5\x2f\xfd", Zstd),
    // pzstd starts with a skippable frame.
    (0, b"\x50\x2a\x4d\x18", Zstd),
    (0, b"BZh", Bzip2),
    (0, b"PK\x03\x04", Zip),
    (0, b"PK\x07\x08", Unsupported("a split ZIP archive")),
    (0, b"7z\xbc\xaf\x27\x1c", Unsupported("a 7z archive")),
    (0, b"Rar!\x1a\x07", Unsupported("a RAR archive")),
    (0, b"\x04\x22\x4d\x18", Unsupported("an LZ4 file")),
    (0, b"\x89LZO\0", Unsupported("an LZO file")),
    (0, b"LZIP\x01", Unsupported("an lzip file")),
    (0, b"\x5d\0\0", Unsupported("an LZMA file")),
    (0, b"\x1f\x9d", Unsupported("a compress (.Z) file")),
    (0, b"VMA\0", Unsupported("a Proxmox VMA backup")),
    (0, b"MSWIM\0", Unsupported("a WIM archive")),
    (0, b"QED\0", Unsupported("a QED image")),
    (0, b"WithoutFreeSpace", Unsupported("a Parallels image")),
    (0, b"WithouFreSpacExt", Unsupported("a Parallels image")),
];

impl Signature {
    /// The signature of a file that starts with `head`.
    pub fn of(head: &[u8]) -> Option<Self> {
        let has = |at: usize, magic| head.get(at..).is_some_and(|it| it.starts_with(magic));
        let found = SIGNATURES.iter().find(|(at, magic, _)| has(*at, magic));
        found.map(|it| it.2)
    }

    /// Whether the file is compressed, an archive, or otherwise not a readable disk image.
    pub fn is_packed(self) -> bool {
        !matches!(self, Disk(_) | Delta)
    }
}
