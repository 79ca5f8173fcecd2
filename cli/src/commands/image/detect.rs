//! Determines the kind, format and name of an image from a local file.

use std::path::Path;

use api::images::ImageFormat;
use api::names::{NAME_LEN_MAX, Name};
use api::signatures::Signature;

use super::Kind;
use crate::failure::Failure;
use crate::output::word;

/// The kind and format of a file that starts with `header` and ends with the sector `footer`.
/// Where those are not conclusive, the host detects the format.
pub(super) fn classify(
    file: &Path,
    (header, footer): (&[u8], &[u8]),
    kind: Option<Kind>,
    format: Option<ImageFormat>,
) -> Result<(Kind, ImageFormat), Failure> {
    let (shown, extension) = (file.display(), extension(file));
    let signature = Signature::of(header);
    let detected = match signature {
        Some(Signature::Disk(format)) => Some(format),
        _ => (header.starts_with(b"# Disk DescriptorFile")).then_some(ImageFormat::Vmdk),
    };
    let is_compressed = signature.is_some_and(Signature::is_packed);
    let is_partitioned = header.get(510..512) == Some(b"\x55\xaa");
    let chosen = kind
        .or(format.or(detected).map(|_| Kind::Disk))
        .or(kind_of(file));
    let chosen = chosen.ok_or_else(|| {
        Failure::Usage(format!(
            "cannot tell the kind of `{shown}`; specify --kind iso, disk, ova, kernel or initrd"
        ))
    })?;
    if chosen == Kind::Iso && is_compressed && format.is_none() {
        return Err(Failure::Usage(format!(
            "`{shown}` is compressed; decompress the ISO image first"
        )));
    }
    if format.is_some() || chosen != Kind::Disk {
        return Ok((chosen, format.unwrap_or(ImageFormat::Raw)));
    }
    if signature == Some(Signature::Delta) {
        return Err(Failure::Usage(format!(
            "`{shown}` is a snapshot's delta, not a whole disk; use the VM's .vmx file or the \
             snapshot's descriptor, such as `NAME-000001.vmdk`"
        )));
    }
    let is_flat = shown.to_string().to_lowercase().ends_with("-flat.vmdk");
    let format = match (detected, extension.as_str()) {
        // A guest can write any header to a raw disk.
        (Some(format), "raw") => {
            let format = word(&format);
            return Err(Failure::Usage(format!(
                "`{shown}` looks like a {format} image; use `lqx image upload` with \
                 --format {format}, or with --format raw for a byte-for-byte disk copy"
            )));
        }
        (Some(format), _) => format,
        (None, _) if footer.starts_with(b"conectix") => ImageFormat::Vhd,
        (None, _) if is_partitioned && !is_compressed => ImageFormat::Raw,
        (None, _) if is_compressed || is_flat || kind.is_some() => ImageFormat::Auto,
        (None, "qcow2" | "vmdk" | "vhdx" | "vhd" | "vdi") => {
            return Err(Failure::Usage(format!(
                "`{shown}` has no {extension} header; if it is a flat disk, \
                 use `lqx image upload` with --format raw"
            )));
        }
        (None, _) => ImageFormat::Auto,
    };
    Ok((chosen, format))
}

/// The extension before any that stand for compression or an archive.
fn extension(file: &Path) -> String {
    let name = file
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .to_lowercase();
    let wrappers = ["gz", "xz", "zst", "bz2", "zip", "tar", "tgz"];
    let extensions = name
        .split_once('.')
        .map_or("", |(_, extensions)| extensions);
    let found = extensions.rsplit('.').find(|it| !wrappers.contains(it));
    found.unwrap_or("").to_owned()
}

/// A download has no content to go by yet. Cloud images end in `.img`, and so do initial RAM disks.
pub(super) fn kind_of_download(file: &Path) -> Option<Kind> {
    let is_disk = extension(file) == "img" && !file.to_string_lossy().contains("initr");
    kind_of(file).or(is_disk.then_some(Kind::Disk))
}

pub(super) fn kind_of(file: &Path) -> Option<Kind> {
    match extension(file).as_str() {
        "iso" => Some(Kind::Iso),
        "ova" | "ovf" | "vmx" => Some(Kind::Ova),
        "raw" | "qcow2" | "vmdk" | "vhdx" | "vhd" | "vdi" => Some(Kind::Disk),
        _ => None,
    }
}

/// The file name in lower case, with `-` for the characters that a name cannot have.
pub(super) fn name_of(file: &Path) -> Result<Name, Failure> {
    let original = file
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .to_lowercase();
    original.parse().or_else(|error| {
        let allowed = |c: char| c.is_alphanumeric() || " -_.()+@".contains(c);
        let characters = original.chars().map(|c| if allowed(c) { c } else { '-' });
        let name: String = characters.take(NAME_LEN_MAX).collect();
        let name = name.trim_matches(|c: char| !c.is_alphanumeric()).parse();
        name.map_err(|_| {
            Failure::Usage(format!(
                "`{original}`: {error}; use `lqx image upload --name NAME`"
            ))
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_content_determines_the_format_and_nothing_is_raw_by_default() {
        let disk = Some(Kind::Disk);
        let cases: [(_, _, &[u8], _); 12] = [
            ("a.vmx", None, b".encoding", "Ok((Ova, Raw))"),
            ("a-delta.vmdk", None, b"COWD", "a snapshot's delta"),
            ("Win11.ISO", None, b"", "Ok((Iso, Raw))"),
            ("a.ova.gz", None, b"\x1f\x8b\x08", "Ok((Ova, Raw))"),
            ("a.img", None, b"QFI\xfb", "Ok((Disk, Qcow2))"),
            ("a.raw.xz", None, b"\xfd7zXZ\0", "Ok((Disk, Auto))"),
            ("a-flat.vmdk", None, b"", "Ok((Disk, Auto))"),
            ("a.img", disk, b"", "Ok((Disk, Auto))"),
            ("a.raw", disk, b"QFI\xfb", "--format qcow2"),
            ("a.qcow2", None, b"<html>", "no qcow2 header"),
            ("a.iso.bz2", None, b"BZh9", "is compressed"),
            ("initrd.img", None, b"\x1f\x8b\x08", "--kind"),
        ];
        for (file, kind, header, expected) in cases {
            let result = classify(Path::new(file), (header, &[]), kind, None);
            let result = format!("{:?}", result.map_err(|error| error.to_string()));
            assert!(result.contains(expected), "{file}: {result}");
        }
    }

    #[test]
    fn any_file_name_gives_an_image_name() {
        let name = |file: &str| name_of(Path::new(file)).unwrap().to_string();
        assert_eq!(name("Web Server (1).ova"), "web server (1).ova");
        assert_eq!(name("[prod] R&D, v2.ova"), "prod- r-d- v2.ova");
        assert_eq!(name(&"a".repeat(100)).len(), NAME_LEN_MAX);
    }
}
