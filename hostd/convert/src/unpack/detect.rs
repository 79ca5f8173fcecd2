//! Identifies a file by its content.

use api::signatures::Signature;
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

pub(crate) fn detect(file: &Parts) -> Result<Kind, ReadImageError> {
    let mut head = vec![0; file.length().min(1024) as usize];
    file.read(0, &mut head)?;
    let signed = Signature::of(&head).map(kind_of);
    if let Some(disk @ Kind::Disk(_)) = signed {
        return Ok(disk);
    }
    let mut footer = [0; 8];
    if let Some(at) = file.length().checked_sub(512) {
        file.read(at, &mut footer)?;
    }
    if &footer == b"conectix" {
        return Ok(Kind::Disk(ImageFormat::Vhd));
    }
    // Before the magic numbers, because a tar archive starts with an arbitrary file name.
    if head.get(257..262) == Some(b"ustar") || has_tar_checksum(&head) {
        return Ok(Kind::Tar);
    }
    if let Some(kind) = signed {
        return Ok(kind);
    }
    if footer.starts_with(b"koly") {
        return Ok(Kind::Unsupported("an Apple disk image"));
    }
    Ok(detect_text(&head))
}

fn kind_of(signature: Signature) -> Kind {
    match signature {
        Signature::Disk(format) => crate::convert::packed(format).map_or(Kind::Unknown, Kind::Disk),
        // The reader refuses a delta without its descriptor.
        Signature::Delta => Kind::Disk(ImageFormat::Vmdk),
        Signature::Gzip => Kind::Compressed(Codec::Gzip),
        Signature::Xz => Kind::Compressed(Codec::Xz),
        Signature::Zstd => Kind::Compressed(Codec::Zstd),
        Signature::Bzip2 => Kind::Compressed(Codec::Bzip2),
        Signature::Zip => Kind::Zip,
        Signature::Unsupported(what) => Kind::Unsupported(what),
    }
}

/// Whether a file that starts with `head` is compressed or an archive other than tar.
pub fn is_packed(head: &[u8]) -> bool {
    Signature::of(head).is_some_and(Signature::is_packed)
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
    let text = api::appliances::files::decode_stored(head).to_ascii_lowercase();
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
