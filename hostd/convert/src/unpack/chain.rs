//! Opens a VMDK snapshot chain whose files are in an archive.

use std::io;

use api::appliances::files::decode_stored;
use api::appliances::vmware::{VmxSettings, base_name};
use hostd_sys::report::chain;
use uuid::Uuid;
use vmm::disk::content::{
    Content, ImageFormat, Parts, VmdkChain, VmdkChainError, VmdkDescriptor, VmdkFiles,
};

use super::{Archive, Kind, Member, Unpacker, detect, plain, read_text};
use crate::convert::ConvertError;

/// How much of a VMDK file is searched for its UUID. An embedded descriptor follows the header.
const DESCRIPTOR_SEARCH_BYTES: u64 = 64 << 10;
/// vSphere allows a disk 255 parents.
const CHAIN_MAX: usize = 256;

/// The descriptor of a VMDK disk, whether it is the whole file or embedded in it.
pub(crate) fn vmdk_descriptor(file: &Parts) -> Result<Option<VmdkDescriptor>, ConvertError> {
    Ok(match detect(file)? {
        Kind::VmdkDescriptor => Some(VmdkDescriptor::parse(&decode_stored(&read_text(file)?))?),
        // The reader reports a damaged header, if the file is needed.
        Kind::Disk(ImageFormat::Vmdk) => VmdkDescriptor::embedded(file).unwrap_or(None),
        _ => None,
    })
}

/// The `ddb.uuid` of a VMDK disk. A snapshot has that of its nearest ancestor with one.
pub(crate) fn vmdk_uuid<'a>(
    archive: &'a Archive,
    mut member: &'a Member,
    unpacker: &mut Unpacker<'_>,
) -> Result<Option<Uuid>, ConvertError> {
    for _ in 0..CHAIN_MAX {
        let file = member.content(unpacker)?;
        let Some(descriptor) = vmdk_descriptor(&file)? else {
            break;
        };
        let is_embedded = detect(&file)? != Kind::VmdkDescriptor;
        let start = if is_embedded { 512 } else { 0 };
        let length = file.length().saturating_sub(start);
        let mut bytes = vec![0; length.min(DESCRIPTOR_SEARCH_BYTES) as usize];
        file.read(start, &mut bytes)?;
        let text = String::from_utf8_lossy(&bytes);
        let settings = VmxSettings::parse(text.split('\0').next().unwrap_or(""));
        if let Some(uuid) = settings.get("ddb.uuid") {
            let uuid = Uuid::try_parse(&uuid.replace([' ', '-'], "")).ok();
            return Ok(uuid.filter(|it| !it.is_nil()));
        }
        match descriptor.parent.and_then(|it| find(archive, member, &it)) {
            Some(parent) => member = parent,
            None => break,
        }
    }
    Ok(None)
}

/// The member that a descriptor names. A parent from another folder may have been copied beside it.
pub(super) fn find<'a>(archive: &'a Archive, referrer: &Member, name: &str) -> Option<&'a Member> {
    let beside = || archive.find(referrer, base_name(name));
    let found = archive.find(referrer, name).or_else(beside);
    found.filter(|member| member.name != referrer.name)
}

struct Files<'a, 'u> {
    archive: &'a Archive,
    unpacker: &'a mut Unpacker<'u>,
    /// The content of the first file to be opened, which may have been decompressed.
    top: Option<Parts>,
}

impl VmdkFiles for Files<'_, '_> {
    fn open(&mut self, path: &str) -> io::Result<Parts> {
        if let Some(top) = self.top.take() {
            return Ok(top);
        }
        let Some(member) = self.archive.get(path) else {
            let cause = format!("`{}` of the snapshot chain is missing", plain(path));
            return Err(io::Error::other(ConvertError::damaged(cause)));
        };
        member.used.set(true);
        member.content(self.unpacker).map_err(io::Error::other)
    }

    fn resolve(&self, referrer: &str, reference: &str) -> String {
        let referrer = self.archive.get(referrer);
        match referrer.and_then(|referrer| find(self.archive, referrer, reference)) {
            Some(member) => member.name.clone(),
            // A file of that name in another folder must not be taken for it.
            None if self.archive.get(reference).is_some() => format!("./{reference}"),
            None => reference.to_owned(),
        }
    }

    fn decode(&self, bytes: &[u8]) -> String {
        decode_stored(bytes)
    }
}

/// Opens the chain whose newest descriptor is `file`, the content of `member`.
pub(super) fn open(
    file: &Parts,
    (archive, member): (&Archive, &Member),
    unpacker: &mut Unpacker<'_>,
) -> Result<Box<dyn Content>, ConvertError> {
    let mut files = Files {
        archive,
        unpacker,
        top: Some(file.clone()),
    };
    match VmdkChain::open(&mut files, &member.name) {
        Ok(opened) => Ok(opened.into_content()),
        Err(VmdkChainError::Read { source, .. }) => {
            let own = source.downcast::<ConvertError>();
            Err(own.unwrap_or_else(|error| ConvertError::host("read the image", error)))
        }
        Err(VmdkChainError::Image { file, source }) => {
            Err(ConvertError::from(source).in_file(&file))
        }
        Err(error) => Err(ConvertError::damaged(plain(&chain(&error)))),
    }
}
