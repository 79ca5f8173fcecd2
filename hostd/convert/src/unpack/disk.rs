//! Opens the disk in a file, whatever is wrapped around it.

use api::images::ImageFormat;
use api::volumes::SIZE_MAX;
use vmm::disk::content::{Content, ImageFormat as Packed, OpenImageError, Parts, VmdkExtent};

use super::{
    Archive, Kind, LAYERS_MAX, Member, Unpacker, chain, detect, names, plain, read_text, too_deep,
    vmdk_descriptor,
};
use crate::convert::ConvertError;

/// Extensions by which the disk in an archive is told from the files that accompany it.
const EXTENSIONS: [&str; 9] = [
    "raw", "img", "qcow2", "vmdk", "vhd", "vhdx", "avhd", "avhdx", "vdi",
];

/// An open disk.
pub(crate) struct Disk {
    pub(crate) content: Box<dyn Content>,
    /// The format of the outermost layer.
    pub(crate) format: ImageFormat,
    /// Whether the innermost layer had no known format.
    pub(crate) is_raw: bool,
}

/// An archive, and the member in it whose references are resolved.
type Origin<'a> = Option<(&'a Archive, &'a Member)>;

/// Opens an uploaded disk image. Unless `format` is `Auto`, the innermost layer must have it.
pub(crate) fn open_disk(
    file: &Parts,
    format: Packed,
    unpacker: &mut Unpacker<'_>,
) -> Result<Disk, ConvertError> {
    open(file, None, format, LAYERS_MAX, unpacker)
}

/// Opens a disk of an OVA. A VMDK descriptor's extents are found beside `member`.
pub(crate) fn open_member(
    file: &Parts,
    (archive, member): (&Archive, &Member),
    layers: usize,
    unpacker: &mut Unpacker<'_>,
) -> Result<Disk, ConvertError> {
    let origin = Some((archive, member));
    open(file, origin, Packed::Auto, layers, unpacker)
}

/// The size of a disk, if a volume can hold it and a guest can use it.
pub(crate) fn usable_size(disk: &dyn Content) -> Result<u64, ConvertError> {
    let size = disk.size();
    if !(1..=SIZE_MAX.bytes().unwrap_or(u64::MAX)).contains(&size) {
        return Err(ConvertError::unsupported(format!(
            "the disk has {size} bytes, but a volume must have 1 byte to {SIZE_MAX}"
        )));
    }
    if disk.sector_bytes() != 512 {
        return Err(ConvertError::unsupported(
            "the disk has 4096-byte logical sectors; a guest here sees 512-byte sectors and \
             would not find its partitions",
        ));
    }
    Ok(size)
}

fn open(
    file: &Parts,
    origin: Origin<'_>,
    declared: Packed,
    layers: usize,
    unpacker: &mut Unpacker<'_>,
) -> Result<Disk, ConvertError> {
    let inner = || layers.checked_sub(1).ok_or_else(too_deep);
    let wrapped = |disk| Disk {
        format: ImageFormat::Archive,
        ..disk
    };
    if let Some(origin) = origin
        && matches!(declared, Packed::Auto | Packed::Vmdk)
        && vmdk_descriptor(file)?.is_some_and(|it| it.needs_chain())
    {
        return Ok(Disk {
            content: chain::open(file, origin, unpacker)?,
            format: ImageFormat::Vmdk,
            is_raw: false,
        });
    }
    let (content, format) = match (detect(file)?, declared) {
        (Kind::Compressed(codec), _) => {
            let layers = inner()?;
            let file = unpacker.decompress(file, codec)?;
            return open(&file, origin, declared, layers, unpacker).map(wrapped);
        }
        (kind @ (Kind::Tar | Kind::Zip), _) => {
            let layers = inner()?;
            let archive = Archive::open(file, kind)?;
            let member = only_disk(&archive, unpacker)?;
            let file = member.content(unpacker)?;
            let disk = open(&file, Some((&archive, member)), declared, layers, unpacker);
            return disk.map(wrapped).map_err(|it| it.in_file(&member.name));
        }
        (Kind::VmdkDescriptor, Packed::Auto | Packed::Vmdk) => {
            (open_extents(file, origin, unpacker)?, ImageFormat::Vmdk)
        }
        (Kind::Unsupported(what), _) => {
            let cause = format!("the file is {what}, which cannot be read as a disk");
            return Err(ConvertError::unsupported(cause));
        }
        (Kind::Unknown, Packed::Auto) => (file.open_raw(), ImageFormat::Raw),
        (Kind::Disk(format), Packed::Auto) | (_, format) => {
            (file.open(format, 0, file.length())?, api_format(format))
        }
    };
    Ok(Disk {
        content,
        format,
        is_raw: format == ImageFormat::Raw,
    })
}

fn api_format(format: Packed) -> ImageFormat {
    match format {
        Packed::Qcow2 => ImageFormat::Qcow2,
        Packed::Vmdk => ImageFormat::Vmdk,
        Packed::Vhdx => ImageFormat::Vhdx,
        Packed::Vhd => ImageFormat::Vhd,
        Packed::Vdi => ImageFormat::Vdi,
        Packed::Auto => ImageFormat::Auto,
    }
}

/// Opens the disk that a VMDK descriptor defines.
fn open_extents(
    descriptor: &Parts,
    origin: Origin<'_>,
    unpacker: &mut Unpacker<'_>,
) -> Result<Box<dyn Content>, ConvertError> {
    let text = api::appliances::files::decode_stored(&read_text(descriptor)?);
    let extents = VmdkExtent::parse_all(&text)?;
    let (archive, referrer) = origin.ok_or(OpenImageError::Elsewhere)?;
    if extents.len() > super::archive::ENTRIES_MAX {
        return Err(super::archive::too_many_entries());
    }
    let mut files = Vec::new();
    for extent in extents {
        let file = extent.file.as_ref().map(|name| {
            let member = archive.find(referrer, name).ok_or_else(|| {
                ConvertError::damaged(format!("the extent `{}` is missing", plain(name)))
            })?;
            member.used.set(true);
            member.content(unpacker)
        });
        let file = file.transpose()?;
        files.push((extent, file));
    }
    Ok(VmdkExtent::open_all(files)?)
}

/// The one disk in an archive. The extents of a VMDK and the parents of a snapshot do not count.
fn only_disk<'a>(
    archive: &'a Archive,
    unpacker: &mut Unpacker<'_>,
) -> Result<&'a Member, ConvertError> {
    if archive.members().any(|it| it.has_suffix(&[".ovf", ".ova"])) {
        return Err(ConvertError::unsupported(
            "the archive holds an exported VM; upload it as kind `ova`",
        ));
    }
    // Smallest first, so that descriptors claim their extents, whose content a guest controls.
    let mut disks: Vec<_> = archive.members().collect();
    disks.retain(|it| it.has_suffix(&[".vmdk"]));
    disks.sort_by_key(|member| member.size());
    let mut superseded = Vec::new();
    for member in disks {
        // Changed-block tracking files.
        if member.has_suffix(&["-ctk.vmdk"]) {
            superseded.push(member);
        } else if !member.used.get() {
            let descriptor = vmdk_descriptor(&member.content(unpacker)?);
            let descriptor = descriptor.map_err(|error| error.in_file(&member.name))?;
            let descriptor = descriptor.unwrap_or_default();
            let is_text = detect(&member.content(unpacker)?)? == Kind::VmdkDescriptor;
            let find = |name: &String| chain::find(archive, member, name);
            // An embedded descriptor names its own file, possibly by an earlier name.
            let extents = descriptor.extents.iter().filter(|_| is_text);
            let extents = extents.filter_map(|extent| find(extent.file.as_ref()?));
            extents.for_each(|extent| extent.used.set(true));
            superseded.extend(descriptor.parent.as_ref().and_then(find));
        }
    }
    superseded.iter().for_each(|member| member.used.set(true));
    let mut files: Vec<_> = archive.members().filter(|it| !it.used.get()).collect();
    if files.len() > 1 && files.iter().any(|it| has_disk_extension(&it.name)) {
        files.retain(|it| has_disk_extension(&it.name));
    }
    match files[..] {
        [disk] => Ok(disk),
        _ => Err(ConvertError::unsupported(format!(
            "the archive must hold exactly one disk, not {} ({})",
            files.len(),
            names(&files)
        ))),
    }
}

fn has_disk_extension(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let mut extensions = name.rsplit('.');
    let extension = extensions.find(|it| !matches!(*it, "gz" | "xz" | "zst" | "bz2"));
    extension.is_some_and(|extension| EXTENSIONS.contains(&extension))
}
