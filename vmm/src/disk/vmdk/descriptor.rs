//! The text in an image that says of which files it is made. They are counted and not looked for.

use super::header::Header;
use super::spanned::{ExtentKind, VmdkExtent};
use crate::disk::content::{DISK_MAX, ImageFormat, OpenImageError, Parts};

/// No parent.
const NOBODY: &str = "ffffffff";
/// Kinds of images that are one file with a header.
const KINDS: [&str; 2] = ["monolithicSparse", "streamOptimized"];

/// Largest descriptor file of a chain.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// Longest file name in a descriptor, in bytes.
const NAME_MAX: usize = 1024;

/// The identity, parent and extents of a disk.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VmdkDescriptor {
    /// The content ID.
    pub cid: Option<u32>,
    /// The content ID that the parent had when this snapshot was taken.
    pub parent_cid: Option<u32>,
    /// The parent's descriptor, if this disk is a snapshot's delta.
    pub parent: Option<String>,
    /// The extents, in order.
    pub extents: Vec<VmdkExtent>,
}

impl VmdkDescriptor {
    /// Parses a descriptor. Refuses encrypted disks and raw device mappings.
    pub fn parse(text: &str) -> Result<Self, OpenImageError> {
        let invalid = |what| Err(OpenImageError::Invalid { what });
        let (mut parsed, mut is_delta) = (Self::default(), false);
        for line in text.lines().map(str::trim) {
            let id = |key| u32::from_str_radix(value_of(line, key)?, 16).ok();
            let first_word = line.split_whitespace().next();
            if matches!(first_word, Some("RW" | "RDONLY" | "NOACCESS")) {
                parsed.extents.push(VmdkExtent::parse(line)?);
            } else if value_of(line, "encryption.keySafe").is_some() {
                return Err(OpenImageError::Unsupported { what: "encryption" });
            } else if names_parent(line) {
                is_delta = true;
                parsed.parent_cid = id("parentCID").or(parsed.parent_cid);
                let hint = value_of(line, "parentFileNameHint");
                parsed.parent = hint.map(str::to_owned).or(parsed.parent);
            } else {
                parsed.cid = id("CID").or(parsed.cid);
            }
        }
        if is_delta && parsed.parent.is_none() {
            return Err(OpenImageError::Difference);
        }
        let sizes = parsed.extents.iter().map(|extent| extent.bytes);
        if !(1..=DISK_MAX).contains(&sizes.fold(0, u64::saturating_add)) {
            return invalid("the descriptor specifies no valid extent");
        }
        let names = parsed.extents.iter().filter_map(|it| it.file.as_ref());
        let is_bad = |name: &String| name.len() > NAME_MAX || name.contains(char::is_control);
        if names.chain(&parsed.parent).any(is_bad) {
            return invalid("bad file name in the descriptor");
        }
        Ok(parsed)
    }

    /// The descriptor inside a `monolithicSparse` or `streamOptimized` file. `None` for an extent
    /// of a split disk.
    pub fn embedded(file: &Parts) -> Result<Option<Self>, OpenImageError> {
        let text = embedded_text(file)?;
        let text = String::from_utf8_lossy(&text);
        let text = Some(text.trim()).filter(|text| !text.is_empty());
        text.map(Self::parse).transpose()
    }

    /// Whether only [`VmdkChain`](super::VmdkChain) can read the disk.
    pub fn needs_chain(&self) -> bool {
        let is_esxi =
            |it: &VmdkExtent| matches!(it.kind, ExtentKind::VmfsSparse | ExtentKind::SeSparse);
        self.parent.is_some() || self.extents.iter().any(is_esxi)
    }
}

fn embedded_text(file: &Parts) -> Result<Vec<u8>, OpenImageError> {
    Ok(until_nul(Header::read(file)?.descriptor(file)?))
}

fn until_nul(mut text: Vec<u8>) -> Vec<u8> {
    let end = text.iter().position(|byte| *byte == 0);
    text.truncate(end.unwrap_or(text.len()));
    text
}

/// The text of a disk's descriptor, and whether it is embedded in a sparse extent.
pub(super) fn read(file: &Parts) -> Result<(Vec<u8>, bool), OpenImageError> {
    let is_small = file.length() <= FILE_BYTES_MAX;
    let mut text = vec![0; if is_small { file.length() as usize } else { 4 }];
    file.read(0, &mut text)?;
    match (text.starts_with(b"KDMV"), is_small) {
        (true, _) => Ok((embedded_text(file)?, true)),
        (false, true) => Ok((until_nul(text), false)),
        (false, false) => Err(OpenImageError::Not {
            format: ImageFormat::Vmdk,
        }),
    }
}

/// The value of a line such as `key = "value"`.
fn value_of<'a>(line: &'a str, key: &str) -> Option<&'a str> {
    let (name, value) = line.split_once('=')?;
    let matches = name.trim().eq_ignore_ascii_case(key);
    matches.then(|| value.trim().trim_matches('"'))
}

/// Whether this line of a descriptor makes the disk a delta of another disk.
fn names_parent(line: &str) -> bool {
    value_of(line, "parentCID").is_some_and(|id| !id.eq_ignore_ascii_case(NOBODY))
        || value_of(line, "parentFileNameHint").is_some_and(|file| !file.is_empty())
}

/// Refuses everything but a complete disk in this very file.
pub(super) fn check(text: &[u8]) -> Result<(), OpenImageError> {
    let text = text.split(|byte| *byte == 0).next().unwrap_or_default();
    if text.is_empty() {
        return Err(OpenImageError::Unsupported {
            what: "several files (a split VMDK)",
        });
    }
    let text = String::from_utf8_lossy(text);
    let (mut kind, mut extents) = (None, 0);
    for line in text.lines().map(str::trim) {
        if names_parent(line) {
            return Err(OpenImageError::Difference);
        }
        kind = value_of(line, "createType").or(kind);
        let mut words = line.split_whitespace();
        if matches!(words.next(), Some("RW" | "RDONLY" | "NOACCESS")) {
            extents += 1;
            if words.nth(1) != Some("SPARSE") {
                return Err(OpenImageError::Elsewhere);
            }
        }
    }
    let kind = kind.ok_or(OpenImageError::Invalid {
        what: "the descriptor specifies no type",
    })?;
    if !KINDS.iter().any(|known| known.eq_ignore_ascii_case(kind)) {
        return Err(OpenImageError::Unsupported {
            what: "several files, or a type other than monolithicSparse and streamOptimized",
        });
    }
    match extents {
        0 => Err(OpenImageError::Invalid {
            what: "the descriptor specifies no extent",
        }),
        1 => Ok(()),
        _ => Err(OpenImageError::Elsewhere),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "# Disk DescriptorFile\nversion=1\nCID=fffffffe\nparentCID=ffffffff\n\
        createType=\"streamOptimized\"\n# Extent description\nRW 18432 SPARSE \"disk.vmdk\"\n\
        # The disk Data Base\nddb.adapterType = \"lsilogic\"\n";

    #[test]
    fn only_a_complete_disk_in_this_file_will_do() {
        let checked = |from: &str, to: &str| {
            assert!(GOOD.contains(from));
            let text = GOOD.replace(from, to) + "\0\0\0rubbish\nparentCID=0\n";
            check(text.as_bytes()).map_err(|error| error.to_string())
        };
        assert_eq!(checked("\n", "\r\n"), Ok(()));
        assert_eq!(checked("streamOptimized", "monolithicsparse"), Ok(()));
        let difference = Err("the image is a delta disk that requires a parent image".to_owned());
        assert_eq!(checked("CID=ffffffff", "CID=12345678"), difference);
        let hint = "version=1\nparentFileNameHint=\"/etc/shadow\"";
        assert_eq!(checked("version=1", hint), difference);
        let elsewhere = "the image is only a descriptor; the disk data is in other files";
        for extents in [
            "RW 18432 FLAT \"/dev/sda\" 0",
            "RW 18432 VMFS \"disk-flat.vmdk\"",
            "RW 9216 SPARSE \"a.vmdk\"\nRW 9216 SPARSE \"b.vmdk\"",
        ] {
            let result = checked("RW 18432 SPARSE \"disk.vmdk\"", extents);
            assert_eq!(result, Err(elsewhere.to_owned()), "{extents}");
        }
        for kind in [
            "monolithicFlat",
            "twoGbMaxExtentSparse",
            "vmfs",
            "fullDevice",
        ] {
            let refused = checked("streamOptimized", kind).unwrap_err();
            assert!(refused.contains("not supported"), "{kind}: {refused}");
        }
        assert!(checked("createType", "other").is_err());
        assert!(checked("RW ", "XX ").is_err());
        assert!(check(b"").is_err());
        assert!(check(&[0xff; 4096]).is_err());
    }
}
