//! The capability to keep a VM's definition with a volume, and its encoding in tags and metadata.

use std::io::{self, Read};

use api::ids::{PoolId, VolumeId};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flate2::Compression;
use flate2::read::{GzDecoder, GzEncoder};
use vmm::disk::checkpoints::{CheckpointId, NewCheckpoint};

use super::Result;

/// Bounds a forged definition. An ordinary one has a few KiB.
const BYTES_MAX: usize = 1 << 20;
/// The packed text is an argument of `rbd`, and Linux limits each argument to 128 KiB.
const PACKED_MAX: usize = 120 << 10;

/// Returns the untrusted definition that is stored with a volume, if there is one.
pub type Reader<'a> = Box<dyn Fn(VolumeId) -> io::Result<Option<Vec<u8>>> + 'a>;

/// Receives an untrusted definition, with its pool and volume.
pub type Visitor<'a> = &'a mut dyn FnMut(PoolId, VolumeId, &[u8]);

/// Stored [definitions](hostd_state::jobs::backups::Definition). Other calls may run meanwhile.
pub trait Definitions {
    /// Prepares to read definitions, with a constant number of process launches.
    fn read_definitions(&self) -> Result<Reader<'_>>;
    /// Reads the definitions that other pools keep in the same storage, one pool after another.
    fn visit_other_pools(&self, _: Visitor<'_>) -> Result<()> {
        Ok(())
    }
    /// Replaces a volume's definition atomically, or removes it if it exists.
    fn write_definition(&self, stored: VolumeId, json: Option<&[u8]>) -> Result<()>;
    /// Records a backup checkpoint with a volume, and returns those that were recorded before. A
    /// pool that has returned to an earlier copy lacks the later ones.
    fn record_checkpoint(&self, _: VolumeId, _: &NewCheckpoint) -> Result<Vec<CheckpointId>> {
        Err(super::DriverError::Unsupported("recorded checkpoints"))
    }
    /// Returns their names to native snapshots that the recovery of the pool has renamed.
    fn reclaim_snapshots(&self, _stored: VolumeId, _numbers: &[u32]) -> Result<()> {
        Ok(())
    }
}

pub(crate) fn read_bounded(source: &mut dyn Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    match source.take(BYTES_MAX as u64 + 1).read_to_end(&mut bytes)? {
        0..=BYTES_MAX => Ok(bytes),
        _ => Err(io::ErrorKind::FileTooLarge.into()),
    }
}

/// gzip, then base64. A stored format.
pub(super) fn pack(json: &[u8]) -> io::Result<String> {
    let packed = read_bounded(&mut GzEncoder::new(json, Compression::default()))?;
    let text = Some(STANDARD.encode(packed)).filter(|it| it.len() <= PACKED_MAX);
    text.ok_or_else(|| io::ErrorKind::FileTooLarge.into())
}

pub(super) fn unpack(text: &str) -> io::Result<Vec<u8>> {
    let packed = STANDARD.decode(text).map_err(io::Error::other)?;
    read_bounded(&mut GzDecoder::new(&packed[..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_text_cannot_unpack_to_a_large_definition() {
        let error = unpack(&pack(&vec![b' '; BYTES_MAX + 1]).unwrap()).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::FileTooLarge);
    }
}
