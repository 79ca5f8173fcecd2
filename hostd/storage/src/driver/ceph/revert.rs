//! Reverts an image by copying from its snapshot through a kernel mapping.
//!
//! `rbd snap rollback` would be a writer that no later owner can fence: if it stalled, it could
//! roll back objects after the VM has started again. A mapping is fenced like that of a VM, has no
//! request timeout, and an interrupted revert does not write again what it has already restored.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use rustix::fs::{FallocateFlags, fallocate};
use serde::Deserialize;
use serde_json::Value;

use super::Ceph;
use crate::driver::{Access, DriverError, MIB, Object, Result, length};
use crate::file::open_locked;

/// The unit of reading: Ceph's default object size.
pub(super) const CHUNK: u64 = 4 * MIB;
/// The unit of writing. The page cache merges adjacent blocks.
const BLOCK: usize = 4096;

/// An entry in the output of `rbd diff`.
#[derive(Deserialize)]
struct Extent {
    offset: u64,
    length: u64,
}

impl Ceph {
    /// Leaves both mappings in place.
    pub(super) fn copy_back(&self, object: Object, snapshot: &str) -> Result<()> {
        let image = self.image(object);
        let head = open_locked(&self.acquire(object, Access::Exclusive)?, false)?;
        let source = File::open(self.map_snapshot(&image, snapshot)?.device())?;
        let chunks = match self.changed_chunks(&image, snapshot) {
            Err(DriverError::Output(error)) => {
                tracing::warn!(image, %error, "the list of changes is unusable; comparing the whole volume");
                (0..length(&head)?.div_ceil(CHUNK)).collect()
            }
            chunks => chunks?,
        };
        let written_bytes = restore(&source, &head, &chunks)?;
        tracing::info!(image, snapshot, written_bytes, "reverted an image");
        Ok(())
    }

    /// At least the chunks in which the image differs from the snapshot.
    fn changed_chunks(&self, image: &str, snapshot: &str) -> Result<BTreeSet<u64>> {
        let info = self.rbd(&format!("info --format json {image}@{snapshot}"))?;
        let queries = match serde_json::from_str::<Value>(&info)?.get("parent") {
            None => vec![format!("--from-snap {snapshot} {image}")],
            // Zeroing a part of a clone can hide its parent's data without changing any data
            // of its own, so everything that is allocated on either side is compared.
            Some(_) => vec![format!("{image}@{snapshot}"), image.to_owned()],
        };
        let mut chunks = BTreeSet::new();
        for query in queries {
            let line = format!("diff --rados-osd-op-timeout=0 --format json {query}");
            chunks.extend(chunks_of(&self.rbd_within(Duration::MAX, &line)?)?);
        }
        Ok(chunks)
    }
}

pub(super) fn chunks_of(diff: &str) -> serde_json::Result<impl Iterator<Item = u64> + use<>> {
    let extents = serde_json::from_str::<Vec<Extent>>(diff)?.into_iter();
    Ok(extents
        .flat_map(|it| it.offset / CHUNK..it.offset.saturating_add(it.length).div_ceil(CHUNK)))
}

/// Durably makes these chunks of `head` equal to those of `source`. If `head` has grown since,
/// its additional space becomes zeroes. Returns the number of bytes written.
fn restore(source: &File, head: &File, chunks: &BTreeSet<u64>) -> io::Result<usize> {
    let mut written = 0;
    let (size, source_size) = (length(head)?, length(source)?);
    let (mut wanted, mut found) = (vec![0; CHUNK as usize], vec![0; CHUNK as usize]);
    for offset in chunks.range(..size.div_ceil(CHUNK)).map(|it| it * CHUNK) {
        let len = CHUNK.min(size - offset);
        let (wanted, found) = (&mut wanted[..len as usize], &mut found[..len as usize]);
        let (old, new) = wanted.split_at_mut(source_size.saturating_sub(offset).min(len) as usize);
        source.read_exact_at(old, offset)?;
        new.fill(0);
        head.read_exact_at(found, offset)?;
        if wanted == found {
            continue;
        }
        if wanted.chunks(BLOCK).all(|it| [0; BLOCK].starts_with(it)) {
            let mode = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            fallocate(head, mode, offset, len)?;
            continue;
        }
        for (index, (wanted, found)) in wanted.chunks(BLOCK).zip(found.chunks(BLOCK)).enumerate() {
            if wanted != found {
                head.write_all_at(wanted, offset + (index * BLOCK) as u64)?;
                written += wanted.len();
            }
        }
    }
    head.sync_all()?;
    Ok(written)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_touched_chunk_is_restored_by_writing_the_blocks_that_differ() {
        let size = 3 * CHUNK + MIB;
        let [source, head] = [(); 2].map(|()| tempfile::tempfile().unwrap());
        source.set_len(size).unwrap();
        head.set_len(size).unwrap();
        source.write_all_at(b"old", CHUNK - 3).unwrap();
        source.write_all_at(b"discarded", size - 9).unwrap();
        head.write_all_at(b"new data", CHUNK - 4).unwrap();
        let diff = r#"[{"offset":4194300,"length":8,"exists":"true"},
            {"offset":12582912,"length":8388608,"exists":"false"}]"#;
        let chunks = chunks_of(diff).unwrap().collect();
        assert_eq!(chunks, BTreeSet::from([0, 1, 3, 4]));

        assert_eq!(restore(&source, &head, &chunks).unwrap(), 2 * BLOCK);
        let [source, head] = [source, head].map(|mut file| {
            io::Seek::rewind(&mut file).unwrap();
            io::read_to_string(file).unwrap()
        });
        assert!(source == head);
    }

    #[test]
    fn space_added_since_the_snapshot_is_kept_and_zeroed() {
        let [source, head] = [(); 2].map(|()| tempfile::tempfile().unwrap());
        source.write_all_at(b"old", CHUNK + MIB - 3).unwrap();
        head.write_all_at(&vec![7; 3 * CHUNK as usize], 0).unwrap();
        restore(&source, &head, &(0..3).collect()).unwrap();
        let mut expected = vec![0; 3 * CHUNK as usize];
        expected[(CHUNK + MIB - 3) as usize..][..3].copy_from_slice(b"old");
        let mut found = vec![1; expected.len()];
        head.read_exact_at(&mut found, 0).unwrap();
        assert!(found == expected);
    }
}
