//! The files of a tar or ZIP archive. Names are only compared, so no path can lead outside it.

use std::cell::{Cell, OnceCell};
use std::collections::BTreeMap;

use api::appliances::files::{
    decode_name, decode_stored, decode_text, normalize_path, referenced_paths,
};
use vmm::disk::content::Parts;

use super::codec::Codec;
use super::{Kind, Unpacker, check_text_size, plain, read_text};
use crate::convert::ConvertError;

/// Most entries of an archive. A 2 TiB VMDK in 2 GiB extents has 1,025 files.
pub(super) const ENTRIES_MAX: usize = 4096;
/// Longest file name, in bytes.
const NAME_MAX: usize = 1024;

/// A file in an archive.
#[derive(Clone)]
pub(crate) struct Member {
    /// The normalized path.
    pub(crate) name: String,
    /// Where the stored bytes are in the archive.
    pub(crate) start: u64,
    pub(crate) length: u64,
    /// The content, or with `codec` its compressed form.
    stored: Parts,
    codec: Option<Codec>,
    decompressed: OnceCell<Parts>,
    /// Whether the import uses this file.
    pub(crate) used: Cell<bool>,
}

impl Member {
    pub(super) fn new(start: u64, length: u64, stored: Parts, codec: Option<Codec>) -> Self {
        Self {
            name: String::new(),
            start,
            length,
            stored,
            codec,
            decompressed: OnceCell::new(),
            used: Cell::new(false),
        }
    }

    /// The size that the file has when it is extracted.
    pub(crate) fn size(&self) -> u64 {
        match self.codec {
            Some(Codec::Zip { size, .. }) => size,
            _ => self.stored.length(),
        }
    }

    /// The content, as an extraction would write it.
    pub(crate) fn content(&self, unpacker: &mut Unpacker<'_>) -> Result<Parts, ConvertError> {
        match (self.codec, self.decompressed.get()) {
            (None, _) => Ok(self.stored.clone()),
            (_, Some(content)) => Ok(content.clone()),
            (Some(codec), None) => {
                let content = unpacker.decompress(&self.stored, codec)?;
                Ok(self.decompressed.get_or_init(|| content).clone())
            }
        }
    }

    /// The content of a descriptor or manifest.
    pub(crate) fn text(&self, unpacker: &mut Unpacker<'_>) -> Result<String, ConvertError> {
        decode_text(&self.text_bytes(unpacker)?)
            .map_err(|error| ConvertError::unsupported(error.to_string()).in_file(&self.name))
    }

    /// The descriptor of an image that was accepted earlier.
    pub(crate) fn stored_text(&self, unpacker: &mut Unpacker<'_>) -> Result<String, ConvertError> {
        Ok(decode_stored(&self.text_bytes(unpacker)?))
    }

    fn text_bytes(&self, unpacker: &mut Unpacker<'_>) -> Result<Vec<u8>, ConvertError> {
        let content = check_text_size(self.size()).and_then(|()| self.content(unpacker));
        let bytes = content.and_then(|content| read_text(&content));
        bytes.map_err(|error| error.in_file(&self.name))
    }

    /// Whether the name ends with one of these lower-case suffixes, ignoring case.
    pub(crate) fn has_suffix(&self, suffixes: &[&str]) -> bool {
        let name = self.name.to_ascii_lowercase();
        suffixes.iter().any(|suffix| name.ends_with(suffix))
    }
}

/// The regular files of an archive, by name.
#[derive(Default)]
pub(crate) struct Archive {
    members: BTreeMap<String, Member>,
    /// Names by their lower-case form. `None` where several names have the same form.
    folded: BTreeMap<String, Option<String>>,
}

impl Archive {
    /// Lists a file of kind [`Kind::Tar`] or [`Kind::Zip`].
    pub(crate) fn open(file: &Parts, kind: Kind) -> Result<Self, ConvertError> {
        match kind {
            Kind::Zip => super::zip::list(file),
            _ => super::tar::list(file),
        }
    }

    /// Adds a file. It replaces an earlier file of the same name, as in an extraction.
    pub(super) fn insert(&mut self, name: &[u8], member: Member) -> Result<(), ConvertError> {
        if name.len() > NAME_MAX {
            return Err(ConvertError::unsupported(format!(
                "a file name in the archive is longer than {NAME_MAX} bytes"
            )));
        }
        let name = normalize_path(&decode_name(name));
        // macOS stores extended attributes in `._NAME` files.
        let base = name.rsplit('/').next().unwrap_or("");
        if base.starts_with("._") || base == ".DS_Store" {
            return Ok(());
        }
        let folded = self.folded.entry(name.to_lowercase());
        let folded = folded.or_insert_with(|| Some(name.clone()));
        folded.take_if(|other| *other != name);
        self.members.insert(name.clone(), Member { name, ..member });
        Ok(())
    }

    pub(crate) fn members(&self) -> impl Iterator<Item = &Member> {
        self.members.values()
    }

    pub(super) fn get(&self, name: &str) -> Option<&Member> {
        self.members.get(name)
    }

    /// Resolves a reference relative to the file that contains it. Falls back to ignoring case,
    /// because the export may come from Windows or macOS.
    pub(crate) fn find(&self, referrer: &Member, reference: &str) -> Option<&Member> {
        let folder = referrer.name.rfind('/').map_or(0, |slash| slash + 1);
        let folder = &referrer.name[..folder];
        let paths = referenced_paths(reference).map(|path| format!("{folder}{path}"));
        let folded = |path: &String| self.get(self.folded.get(&path.to_lowercase())?.as_ref()?);
        let exact = paths.iter().find_map(|path| self.get(path));
        exact.or_else(|| paths.iter().find_map(folded))
    }
}

/// Lists the first few names, for an error message.
pub(crate) fn names(members: &[&Member]) -> String {
    let names = members.iter().take(4).map(|member| member.name.as_str());
    plain(&names.collect::<Vec<_>>().join(", "))
}

pub(super) fn too_many_entries() -> ConvertError {
    ConvertError::unsupported(format!("the archive has more than {ENTRIES_MAX} entries"))
}
