//! Verifies received packs against their headers, and received index files against stored packs.

use jiff::Timestamp;

use super::{RepositoryServer, refused, usage};
use crate::crypto::hash;
use crate::id::Id;
use crate::index::{Blob, BlobKind, IndexFile, IndexPack};
use crate::pack::{
    INDEX_FILE_BLOBS, PACK_BLOBS_MAX, PACK_OVERHEAD_BYTES, REMOTE_TREE_BYTES_MAX,
    header_entry_bytes,
};
use crate::store::{Kind, Part};
use crate::workers::{for_each_on, locked};
use crate::{CHUNK_BYTES, Error, Result};

/// Keeps an index file loadable after a prune has merged it with others.
const INDEX_ENTRIES_MAX: usize = 8 * INDEX_FILE_BLOBS;
/// JSON objects and arrays in a tree; each file has two. A parsed node can take many times the
/// size of its text.
const TREE_CONTAINERS_MAX: usize = 1024;

impl RepositoryServer {
    pub(super) fn verify_pack(&self, id: &Id, data: &[u8]) -> Result<()> {
        let invalid = || Error::Invalid(format!("pack {id} fails its integrity check"));
        let (contents, blobs) = self.split_header(data).ok_or_else(invalid)?;
        if hash(data) != *id || contents.len() as u64 != contents_bytes(&blobs) {
            return Err(invalid());
        }
        for blob in &blobs {
            let bytes_max = match blob.kind {
                // Leaves room for the overhead of encryption.
                BlobKind::Data => CHUNK_BYTES + 1024,
                BlobKind::Tree if blobs.len() == 1 => REMOTE_TREE_BYTES_MAX,
                BlobKind::Tree => return Err(refused("a tree needs its own pack")),
            };
            if u64::from(blob.length.max(blob.uncompressed_length)) > bytes_max {
                return Err(refused("a chunk is too large"));
            }
            let _alone = (blob.kind == BlobKind::Tree).then(|| locked(&self.decoding));
            let sealed = contents[blob.offset as usize..][..blob.length as usize].to_vec();
            let plain = self.repository.decode(blob, sealed).ok_or_else(invalid)?;
            let containers = plain.iter().filter(|it| matches!(**it, b'{' | b'['));
            if blob.kind == BlobKind::Tree && containers.count() > TREE_CONTAINERS_MAX {
                return Err(refused("a tree has too many files"));
            }
        }
        Ok(())
    }

    /// Returns the file with the time of arrival.
    pub(super) fn verify_index(&self, id: &Id, data: &[u8]) -> Result<IndexFile> {
        let alone = locked(&self.decoding);
        let mut file: IndexFile = self.repository.parse(Kind::Index, id, data.to_vec())?;
        if usage::entries(&file) > INDEX_ENTRIES_MAX {
            return Err(refused("the index file has too many entries"));
        }
        drop(alone);
        let now = Timestamp::now();
        for pack in &mut file.packs {
            pack.received = Some(now);
        }
        for_each_on(self.repository.requests_max.min(16), &file.packs, |pack| {
            self.verify_entries(pack)
        })?;
        Ok(file)
    }

    fn verify_entries(&self, IndexPack { id, blobs, .. }: &IndexPack) -> Result<()> {
        let header_bytes = PACK_OVERHEAD_BYTES + blobs.iter().map(header_entry_bytes).sum::<u64>();
        // Asking for one more byte proves that this is the end of the file, and not a forged
        // header inside a blob.
        let part = Part::Range {
            offset: contents_bytes(blobs),
            length: header_bytes + 1,
        };
        let tail = self.repository.store.read(Kind::Pack, id, part)?;
        let tail = tail.ok_or_else(|| Error::Invalid(format!("pack {id} does not exist")))?;
        let is_equal = self.split_header(&tail).is_some_and(|it| it.1 == *blobs);
        if tail.len() as u64 != header_bytes || !is_equal {
            return Err(Error::Invalid(format!(
                "the index does not match pack {id}"
            )));
        }
        Ok(())
    }

    /// Splits the end of a pack into the bytes before the header, and the header's entries.
    fn split_header<'a>(&self, data: &'a [u8]) -> Option<(&'a [u8], Vec<Blob>)> {
        let (rest, length) = data.split_last_chunk::<4>()?;
        let start = rest
            .len()
            .checked_sub(u32::from_le_bytes(*length) as usize)?;
        let (contents, sealed) = rest.split_at(start);
        let header = self.repository.cipher.open(sealed.to_vec())?;
        Some((contents, parse_header(&header)?))
    }
}

fn contents_bytes(blobs: &[Blob]) -> u64 {
    blobs.iter().map(|it| u64::from(it.length)).sum()
}

fn parse_header(mut header: &[u8]) -> Option<Vec<Blob>> {
    let (mut blobs, mut offset) = (Vec::new(), 0_u32);
    while let Some([tag]) = take::<1>(&mut header) {
        let kind = match tag {
            0 | 2 => BlobKind::Data,
            1 | 3 => BlobKind::Tree,
            _ => return None,
        };
        let length = u32::from_le_bytes(take(&mut header)?);
        let uncompressed_length = match tag {
            0 | 1 => 0,
            _ => take(&mut header)
                .map(u32::from_le_bytes)
                .filter(|it| *it != 0)?,
        };
        let id = Id::new(take(&mut header)?);
        blobs.push(Blob {
            id,
            kind,
            offset,
            length,
            uncompressed_length,
        });
        offset = offset.checked_add(length)?;
        if blobs.len() > PACK_BLOBS_MAX {
            return None;
        }
    }
    Some(blobs)
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (first, rest) = bytes.split_first_chunk::<N>()?;
    *bytes = rest;
    Some(*first)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crypto::sha256;

    #[test]
    fn a_random_header_is_rejected_or_consumed_exactly() {
        let mut accepted = 0;
        for seed in 0..4000_usize {
            let bytes = (0..4_usize).flat_map(|it| sha256(&(seed * 4 + it).to_le_bytes()));
            let bytes = bytes.map(|it| [0, 0, 1, 2, 3, 255][usize::from(it) % 6]);
            let header: Vec<u8> = bytes.take(1 + seed % 100).collect();
            if let Some(blobs) = parse_header(&header) {
                let length: u64 = blobs.iter().map(header_entry_bytes).sum();
                assert_eq!(length, header.len() as u64, "seed {seed}");
                accepted += 1;
            }
        }
        assert!(accepted > 0);
    }
}
