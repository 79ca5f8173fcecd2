//! Finds the disk inside an uploaded file: through compression, archives and VMDK descriptors.
//!
//! ```text
//!   file ──► detect ──► compressed ──► scratch file ─┐
//!              ▲    ├─► tar or ZIP ──► a member ─────┤      at most LAYERS_MAX times
//!              │    └─► a disk format, or raw        │
//!              └─────────────────────────────────────┘
//! ```
//! This code runs in the sandboxed converter and opens no path. Archives are read in place. Only
//! compressed data is written, to a [`Scratch`] file, because disk formats need random access.

mod archive;
mod chain;
mod codec;
mod detect;
mod disk;
mod members;
mod scratch;
mod tar;
mod zip;

#[cfg(test)]
pub(crate) mod tests;

use std::io;

use api::appliances::TEXT_MAX;
use api::appliances::files::DESCRIPTOR_BYTES_MAX;
use vmm::disk::content::Parts;

pub(crate) use self::archive::{Archive, Member, names};
pub(crate) use self::chain::{vmdk_descriptor, vmdk_uuid};
pub use self::detect::is_packed;
pub(crate) use self::detect::{Kind, detect};
pub(crate) use self::disk::{open_disk, open_member, usable_size};
pub use self::scratch::Scratch;
use crate::convert::ConvertError;

/// Most layers of compression and archives around a disk or an OVF descriptor.
pub const LAYERS_MAX: usize = 4;
/// Most bytes that are decompressed from one image.
pub const UNPACKED_MAX: u64 = 2 << 40;
/// Beyond [`UNPACKED_ALWAYS`], a file may unpack to this multiple of its size. Zeroes compress
/// about 1,000 times with gzip, 7,000 times with xz and 32,000 times with zstd.
const RATIO_MAX: u64 = 50_000;
const UNPACKED_ALWAYS: u64 = 16 << 30;
/// Bytes processed between two heartbeats.
const HEARTBEAT_BYTES: u64 = 16 << 20;

/// The scratch file and the limits of one job.
pub(crate) struct Unpacker<'a> {
    scratch: Option<Scratch>,
    /// Most bytes that this job may decompress.
    limit: u64,
    heartbeat: &'a mut dyn FnMut() -> io::Result<()>,
    since_heartbeat: u64,
}

impl<'a> Unpacker<'a> {
    pub(crate) fn new(
        image: &Parts,
        scratch: Option<Scratch>,
        heartbeat: &'a mut dyn FnMut() -> io::Result<()>,
    ) -> Self {
        let limit = image.length().saturating_mul(RATIO_MAX);
        Self {
            scratch,
            limit: limit.clamp(UNPACKED_ALWAYS, UNPACKED_MAX),
            heartbeat,
            since_heartbeat: 0,
        }
    }

    /// Fails if there is no scratch file. Call this before slow work that a retry would repeat.
    pub(crate) fn require_scratch(&mut self) -> Result<&mut Scratch, ConvertError> {
        self.scratch.as_mut().ok_or(ConvertError::NeedsScratch)
    }

    /// Refuses an unpacked size beyond the limit.
    pub(crate) fn check_size(&self, bytes: u64) -> Result<(), ConvertError> {
        if bytes <= self.limit {
            return Ok(());
        }
        Err(ConvertError::unsupported(format!(
            "the file unpacks to more than {} GiB, the limit for its size; upload it unpacked",
            self.limit >> 30
        )))
    }

    /// Records work, so that the daemon does not take a long job for a hung process.
    pub(crate) fn advance(&mut self, bytes: u64) -> Result<(), ConvertError> {
        self.since_heartbeat += bytes;
        if self.since_heartbeat >= HEARTBEAT_BYTES {
            self.since_heartbeat = 0;
            (self.heartbeat)().map_err(|error| ConvertError::host("report progress", error))?;
        }
        Ok(())
    }
}

/// The error for more than [`LAYERS_MAX`] layers.
pub(crate) fn too_deep() -> ConvertError {
    ConvertError::unsupported(format!(
        "the file has more than {LAYERS_MAX} layers of compression and archives"
    ))
}

/// Reads the bytes of a descriptor or manifest.
pub(crate) fn read_text(file: &Parts) -> Result<Vec<u8>, ConvertError> {
    check_text_size(file.length())?;
    let mut bytes = vec![0; file.length() as usize];
    file.read(0, &mut bytes)?;
    Ok(bytes)
}

fn check_text_size(bytes: u64) -> Result<(), ConvertError> {
    if bytes <= DESCRIPTOR_BYTES_MAX {
        return Ok(());
    }
    Err(ConvertError::unsupported(format!(
        "a descriptor or manifest is larger than {} MiB",
        DESCRIPTOR_BYTES_MAX >> 20
    )))
}

/// Untrusted text for display: one line of limited length.
pub(crate) fn plain(text: &str) -> String {
    let words: Vec<_> = text.split_whitespace().take(TEXT_MAX).collect();
    let line = words.join(" ");
    let printable = line.chars().filter(|c| !c.is_control());
    printable.take(TEXT_MAX).collect()
}
