//! Compares the chunk lists of two disks, without reading their data.

use std::ops::Range;

use super::SnapshotReader;
use super::blocks::irregular;
use crate::backup::chunk_range;
use crate::tree::Chunks;
use crate::{CHUNK_BYTES, Error, Result, SnapshotId};

impl SnapshotReader {
    /// The byte ranges to write to a copy of `base_name` in `base`, so that it equals `name`.
    ///
    /// They are sorted runs of whole chunks, and include chunks that became zero or that extend
    /// beyond the base. `base` must have existed when this reader was opened.
    pub fn differences(
        &self,
        name: &str,
        base: SnapshotId,
        base_name: &str,
    ) -> Result<Vec<Range<u64>>> {
        let size = self.check_blocks(name)?;
        self.compare(&self.file(name)?.content, size, base, base_name)
    }

    pub(super) fn compare(
        &self,
        chunks: &Chunks,
        size: u64,
        base: SnapshotId,
        base_name: &str,
    ) -> Result<Vec<Range<u64>>> {
        let tree = self.repository.snapshot_file(base)?.tree;
        let nodes = self.repository.tree(&self.index, &tree)?.nodes;
        let base = nodes
            .iter()
            .find(|it| it.kind == "file" && it.name == base_name);
        let base = base.ok_or_else(|| Error::NoFile(base_name.into()))?;
        if base.content.len() as u64 != base.size.div_ceil(CHUNK_BYTES) {
            return Err(irregular(base_name));
        }
        let mut runs = Vec::<Range<u64>>::new();
        for number in 0..chunks.len() {
            let (id, range) = (chunks.get(number), chunk_range(number, size));
            if base.content.get(number) == id && chunk_range(number, base.size) == range {
                continue;
            }
            match runs.last_mut() {
                Some(last) if last.end == range.start => last.end = range.end,
                _ => runs.push(range),
            }
        }
        Ok(runs)
    }
}
