//! Sends another site only the changed blocks of a chunk. That site rebuilds the whole chunk and
//! packs it, so deltas never reach a repository.
//!
//! ```text
//!   PUT hashes   [Base]                          ─►  the block hashes of each base
//!   PUT deltas   [Delta] \n zstd(their blocks)   ─►  the index entry of the new pack, or null
//! ```
//! Lists are JSON, and all bodies are sealed with the repository's key. The receiver omits a chunk
//! that does not match its ID after the rebuild, and the sender then sends that chunk whole.

use std::mem;
use std::sync::Mutex;

use serde::{Deserialize, Serialize};

use crate::crypto::sha256;
use crate::id::Id;
use crate::index::{Blob, BlobKind, IndexPack};
use crate::pack::{Encoder, Packer};
use crate::repository::to_json;
use crate::store::{Remote, Resource};
use crate::workers::locked;
use crate::{CHUNK_BYTES, Error, Repository, Result};

pub(crate) const BLOCK_BYTES: usize = 4096;
pub(crate) const CHUNK_BLOCKS: usize = CHUNK_BYTES as usize / BLOCK_BYTES;
/// A collision only costs sending the chunk whole.
const HASH_BYTES: usize = 8;
/// For each base. Zeros stand for the blocks that the receiver lacks.
pub(crate) const CHUNK_HASHES_BYTES: usize = CHUNK_BLOCKS * HASH_BYTES;
/// The chunks of one request, which become one pack.
pub(crate) const BATCH_CHUNKS: usize = 16;
/// For a list in a request, and for a reply.
pub(crate) const LIST_BYTES_MAX: u64 = 64 << 10;

/// Where the receiver has the previous contents of a chunk.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Base {
    pub(crate) pack: Id,
    pub(crate) blob: Blob,
}

/// A new chunk, and the numbers of the blocks in which it differs from its base.
#[derive(Serialize, Deserialize)]
pub(crate) struct Delta {
    pub(crate) base: Base,
    pub(crate) id: Id,
    pub(crate) length: usize,
    pub(crate) blocks: Vec<usize>,
}

/// Collects changed chunks from several threads into requests.
pub(crate) struct DeltaSender<'a> {
    repository: &'a Repository,
    remote: &'a Remote,
    batch: Mutex<Vec<Chunk>>,
}

struct Chunk {
    base: Base,
    id: Id,
    plain: Vec<u8>,
}

impl<'a> DeltaSender<'a> {
    /// `None` unless the repository is at another site that accepts deltas.
    pub(crate) fn new(repository: &'a Repository) -> Option<Self> {
        Some(Self {
            repository,
            remote: repository.store.as_remote()?,
            batch: Mutex::default(),
        })
    }

    pub(crate) fn add(
        &self,
        packer: &Packer<'_>,
        base: Base,
        id: Id,
        plain: Vec<u8>,
    ) -> Result<()> {
        let mut batch = locked(&self.batch);
        batch.push(Chunk { base, id, plain });
        if batch.len() < BATCH_CHUNKS {
            return Ok(());
        }
        let full = mem::take(&mut *batch);
        drop(batch);
        self.send(packer, full)
    }

    /// Passes all added chunks to the other site or to the packer.
    pub(crate) fn flush(&self, packer: &Packer<'_>) -> Result<()> {
        let rest = mem::take(&mut *locked(&self.batch));
        match rest.is_empty() {
            true => Ok(()),
            false => self.send(packer, rest),
        }
    }

    fn send(&self, packer: &Packer<'_>, mut chunks: Vec<Chunk>) -> Result<()> {
        let bases = Vec::from_iter(chunks.iter().map(|it| it.base));
        let hashes = self.call(packer, Resource::Hashes, to_json(&bases))?;
        if let Some(request) = encode(&chunks, &hashes) {
            let reply = self.call(packer, Resource::Deltas, request)?;
            let pack = serde_json::from_slice::<Option<IndexPack>>(&reply);
            if let Some(pack) = pack.map_err(|_| invalid_reply())? {
                chunks.retain(|chunk| pack.blobs.iter().all(|it| it.id != chunk.id));
                packer.index(pack)?;
            }
        }
        let mut encoder = Encoder::default();
        (chunks.into_iter())
            .try_for_each(|it| encoder.add(packer, BlobKind::Data, it.id, &it.plain))
    }

    fn call(&self, packer: &Packer<'_>, resource: Resource, mut body: Vec<u8>) -> Result<Vec<u8>> {
        let cipher = &self.repository.cipher;
        body = cipher.seal(&body);
        packer.admit_upload(body.len() as u64);
        let reply = self.remote.put(resource, body.into(), LIST_BYTES_MAX)?;
        reply
            .and_then(|it| cipher.open(it))
            .ok_or_else(invalid_reply)
    }
}

/// The request for the chunks that share a block with their base, if there are any.
fn encode(chunks: &[Chunk], hashes: &[u8]) -> Option<Vec<u8>> {
    let (mut deltas, mut data) = (Vec::new(), Vec::new());
    for (chunk, hashes) in chunks.iter().zip(hashes.chunks(CHUNK_HASHES_BYTES)) {
        let mut known = hashes.chunks(HASH_BYTES);
        let (blocks, contents): (Vec<usize>, Vec<&[u8]>) = (chunk.plain.chunks(BLOCK_BYTES))
            .enumerate()
            .filter(|(_, block)| known.next() != Some(&block_hash(block)[..]))
            .unzip();
        let (base, id, length) = (chunk.base, chunk.id, chunk.plain.len());
        if blocks.len() < length.div_ceil(BLOCK_BYTES) {
            data.append(&mut contents.concat());
            deltas.push(Delta {
                base,
                id,
                length,
                blocks,
            });
        }
    }
    data = zstd::bulk::compress(&data, 0).expect("compression into memory succeeds");
    (!deltas.is_empty()).then(|| [to_json(&deltas), data].join(&b'\n'))
}

pub(crate) fn block_hash(block: &[u8]) -> [u8; HASH_BYTES] {
    let hash = sha256(block);
    std::array::from_fn(|at| hash[at])
}

fn invalid_reply() -> Error {
    Error::Unreachable("the other site sent an invalid reply to a delta".into())
}
