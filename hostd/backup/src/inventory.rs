//! Which snapshots exist, which of them lack data, and which are protected from deletion.

use std::collections::BTreeSet;
use std::sync::Mutex;

use bytes::Bytes;

use crate::index::{BlobKind, Index};
use crate::store::{Kind, Part};
use crate::workers::{for_each_on, locked, unlocked};
use crate::{Error, Progress, Repository, Result, SnapshotId};

impl Repository {
    /// Lists the snapshots without reading them.
    pub fn snapshot_ids(&self) -> Result<BTreeSet<SnapshotId>> {
        self.named_by(Kind::Snapshot)
    }

    /// Lists the snapshots that have a protection mark.
    pub fn protected_ids(&self) -> Result<BTreeSet<SnapshotId>> {
        self.named_by(Kind::Protection)
    }

    /// Whether a snapshot has a protection mark.
    pub fn is_protected(&self, id: SnapshotId) -> Result<bool> {
        let part = Part::Whole { bytes_max: 1024 };
        Ok(self.store.read(Kind::Protection, &id.0, part)?.is_some())
    }

    /// Writes or removes a snapshot's protection mark. Idempotent.
    pub fn set_protected(&self, id: SnapshotId, protected: bool) -> Result<()> {
        match protected {
            true => self.store.write(Kind::Protection, &id.0, Bytes::new()),
            false => self.store.remove(Kind::Protection, &id.0),
        }
    }

    /// The snapshots that need a missing or damaged pack, or whose tree is not in the index.
    /// Reads no chunk.
    pub fn incomplete_ids(&self, progress: &Progress) -> Result<BTreeSet<SnapshotId>> {
        if self.find_incomplete(progress)?.is_empty() {
            return Ok(BTreeSet::new());
        }
        // A running prune also makes data seem lost.
        let _lock = self.lock_for_reading(progress)?;
        self.find_incomplete(progress)
    }

    fn find_incomplete(&self, progress: &Progress) -> Result<BTreeSet<SnapshotId>> {
        let snapshots = Vec::from_iter(self.snapshot_ids()?);
        let mut index = Index::load(self, progress)?;
        index.survey(self)?;
        let has_losses =
            !index.damaged_files.is_empty() || index.packs.iter().any(|it| !it.is_sound);
        let is_complete = |id: SnapshotId| -> Result<bool> {
            let tree = self.snapshot_file(id)?.tree;
            if !has_losses {
                return Ok(index.has_sound(BlobKind::Tree, &tree));
            }
            let nodes = self.tree(&index, &tree)?.nodes;
            let mut chunks = nodes.iter().flat_map(|it| it.content.ids());
            Ok(chunks.all(|it| index.has_sound(BlobKind::Data, it)))
        };
        let found = Mutex::new(BTreeSet::new());
        // A tree can take 1 GiB of memory.
        let threads = if has_losses { 1 } else { self.requests_max };
        for_each_on(threads, &snapshots, |id| {
            match is_complete(*id) {
                Ok(true) | Err(Error::NoSnapshot(_)) => {}
                Ok(false) | Err(Error::Damaged(_)) => _ = locked(&found).insert(*id),
                Err(other) => return Err(other),
            }
            progress.check()
        })?;
        Ok(unlocked(found))
    }

    fn named_by(&self, kind: Kind) -> Result<BTreeSet<SnapshotId>> {
        let files = self.store.list(kind)?;
        Ok(files.into_iter().map(|it| SnapshotId(it.0)).collect())
    }
}
