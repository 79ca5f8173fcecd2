//! Rebuilds chunks from [deltas](crate::delta). The sender says where each base is, so the server
//! needs no index. It trusts only hashes.

use std::io::Read;

use serde::de::DeserializeOwned;

use super::{RepositoryServer, refused};
use crate::crypto::hash;
use crate::delta::{
    BATCH_CHUNKS, BLOCK_BYTES, Base, CHUNK_BLOCKS, CHUNK_HASHES_BYTES, Delta, LIST_BYTES_MAX,
    block_hash,
};
use crate::index::{BlobKind, IndexPack};
use crate::pack::{Encoder, OpenPack};
use crate::repository::to_json;
use crate::store::{Kind, Part};
use crate::workers::locked;
use crate::{CHUNK_BYTES, Error, Result};

/// For the request of one batch, and for its pack.
pub(super) const BATCH_BYTES_MAX: u64 = (BATCH_CHUNKS as u64 + 1) * CHUNK_BYTES;
/// 4 MiB, which is twice the window of the sender's compression level.
const WINDOW_LOG_MAX: u32 = 22;

impl RepositoryServer {
    pub(super) fn block_hashes(&self, body: Vec<u8>) -> Result<Vec<u8>> {
        let (cipher, mut hashes) = (&self.repository.cipher, Vec::new());
        for base in parse_list::<Base>(&cipher.open(body).ok_or_else(invalid)?)? {
            let end = hashes.len() + CHUNK_HASHES_BYTES;
            hashes.extend(
                self.read_base(&base)?
                    .chunks(BLOCK_BYTES)
                    .flat_map(block_hash),
            );
            hashes.resize(end, 0);
        }
        Ok(cipher.seal(&hashes))
    }

    /// A repeated request leaves a pack that is never indexed, and that the next prune removes.
    pub(super) fn rebuild(&self, body: Vec<u8>) -> Result<Vec<u8>> {
        let cipher = &self.repository.cipher;
        let request = cipher.open(body).ok_or_else(invalid)?;
        let end = request
            .iter()
            .position(|it| *it == b'\n')
            .ok_or_else(invalid)?;
        let mut blocks = zstd::Decoder::with_buffer(&request[end + 1..]).map_err(|_| invalid())?;
        blocks
            .window_log_max(WINDOW_LOG_MAX)
            .map_err(|_| invalid())?;
        let (mut pack, mut encoder) = (OpenPack::default(), Encoder::default());
        for delta in parse_list::<Delta>(&request[..end])? {
            let plain =
                patch(self.read_base(&delta.base)?, &delta, &mut blocks).ok_or_else(invalid)?;
            if hash(&plain) == delta.id {
                let (sealed, uncompressed_length) = encoder.seal(cipher, &plain);
                pack.push(BlobKind::Data, delta.id, &sealed, uncompressed_length);
            }
        }
        Ok(cipher.seal(&to_json(&self.store_rebuilt(pack)?)))
    }

    fn store_rebuilt(&self, pack: OpenPack) -> Result<Option<IndexPack>> {
        let (entry, data) = pack.finish(&self.repository.cipher);
        if entry.blobs.is_empty() {
            return Ok(None);
        }
        locked(&self.usage).charge(data.len())?;
        (self.repository.store).write(Kind::Pack, &entry.id, data.into())?;
        Ok(Some(entry))
    }

    /// Empty if the chunk is not there. That proves no damage, because the location may be false.
    fn read_base(&self, Base { pack, blob }: &Base) -> Result<Vec<u8>> {
        let (offset, length) = (u64::from(blob.offset), u64::from(blob.length));
        let bytes = length.max(blob.uncompressed_length.into());
        if blob.kind != BlobKind::Data || length == 0 || bytes > 2 * CHUNK_BYTES {
            return Err(invalid());
        }
        let read = (self.repository.store).read(Kind::Pack, pack, Part::Range { offset, length });
        // A bad sector in an old pack must not block new points.
        let read = read.inspect_err(|error| tracing::warn!(%error, %pack, "unreadable delta base"));
        let plain = read
            .ok()
            .flatten()
            .and_then(|it| self.repository.decode(blob, it));
        Ok(plain.unwrap_or_default())
    }
}

fn parse_list<T: DeserializeOwned>(json: &[u8]) -> Result<Vec<T>> {
    let json = Some(json).filter(|it| it.len() as u64 <= LIST_BYTES_MAX);
    let list = json.and_then(|it| serde_json::from_slice::<Vec<T>>(it).ok());
    list.filter(|it| it.len() <= BATCH_CHUNKS)
        .ok_or_else(invalid)
}

fn patch(mut chunk: Vec<u8>, delta: &Delta, blocks: &mut dyn Read) -> Option<Vec<u8>> {
    if delta.length as u64 > CHUNK_BYTES || delta.blocks.len() > CHUNK_BLOCKS {
        return None;
    }
    chunk.resize(delta.length, 0);
    for number in &delta.blocks {
        blocks
            .read_exact(chunk.chunks_mut(BLOCK_BYTES).nth(*number)?)
            .ok()?;
    }
    Some(chunk)
}

fn invalid() -> Error {
    refused("the delta request is invalid")
}
