//! Deleting the data that no snapshot needs, under the exclusive lock.
//!
//! Unused packs go first, which makes room to rewrite the partly used ones. A pack is deleted only
//! after no index file mentions it, and an index file only after its replacement is durable.

use std::collections::HashSet;
use std::sync::Mutex;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::SystemTime;

use crate::error::tolerate_damage;
use crate::id::Id;
use crate::index::{BlobKind, Entry, Index, IndexFile, Pack};
use crate::lock::Lock;
use crate::pack::{INDEX_FILE_BLOBS, Packer};
use crate::snapshot::system_time;
use crate::store::Kind;
use crate::workers::{for_each, for_each_on, locked, prefetch, unlocked};
use crate::{Error, Progress, Repository, Result, SnapshotId};

/// A pack is rewritten if more than this share of it is unused.
const UNUSED_PERCENT_MAX: u64 = 20;
/// More index files than this, beyond what their contents need, are merged.
const SPARE_INDEX_FILES_MAX: usize = 32;
/// Trees up to this size, which describe 60 GiB, are read in parallel.
const SMALL_TREE_BYTES: u32 = 4 << 20;
/// How many files each thread deletes between two checks of the lock.
const REMOVALS_PER_CHECK: usize = 8;

/// What a prune did, in bytes of pack files.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PruneReport {
    /// The reduction in size.
    pub freed_bytes: u64,
    /// Copied out of partly used packs.
    pub repacked_bytes: u64,
    /// The size afterwards.
    pub remaining_bytes: u64,
}

impl Repository {
    /// Deletes unused data. Fails with [`Error::Locked`] while any other operation runs, and with
    /// [`Error::Damaged`], before deleting anything, if the index lacks data of a snapshot.
    pub fn prune(&self, progress: &Progress) -> Result<PruneReport> {
        self.prune_with_reserve(None, progress)
    }

    /// Like [`Self::prune`], but keeps what another site has sent since `time` for backups that it
    /// has not finished, so that they can resume.
    pub fn prune_before(&self, time: SystemTime, progress: &Progress) -> Result<PruneReport> {
        self.prune_with_reserve(Some(time), progress)
    }

    fn prune_with_reserve(
        &self,
        before: Option<SystemTime>,
        progress: &Progress,
    ) -> Result<PruneReport> {
        match self.prune_once(before, progress) {
            Err(Error::Full) => {
                // The next backup writes the reserve again.
                self.store.remove(Kind::Reserve, &Id::default())?;
                self.prune_once(before, progress)
            }
            other => other,
        }
    }

    fn prune_once(&self, cutoff: Option<SystemTime>, progress: &Progress) -> Result<PruneReport> {
        let lock = Lock::exclusive(self, progress)?;
        let mut index = Index::load(self, progress)?;
        let unindexed = index.survey(self)?;
        // Other hosts' caches learn of a lost pack only through its marker.
        let lost = Vec::from_iter(index.packs.iter().filter(|it| !it.is_sound).map(|it| it.id));
        for_each_on(self.requests_max, &lost, |id| {
            progress.check()?;
            self.mark_damaged(id);
            Ok(())
        })?;
        let prune = Prune {
            repository: self,
            lock: &lock,
            index: &index,
            progress,
        };
        let used = prune.used_entries()?;
        let mut kept = prune.kept_entries(&used)?;
        let resumable = prune.resumable_packs(cutoff, used)?;
        let mut used_bytes = vec![None::<u64>; index.packs.len()];
        for entry in &kept {
            *used_bytes[entry.pack as usize].get_or_insert(0) += u64::from(entry.blob.length);
        }
        let (mut unused, mut wasteful) = (HashSet::new(), HashSet::new());
        for (pack, used) in index.packs.iter().zip(used_bytes) {
            if resumable.contains(&pack.id) {
                continue;
            }
            let size = pack.stored_bytes.unwrap_or(0);
            // A small pack consists mostly of its header, which rewriting does not shrink.
            let allowed = (size / 100 * UNUSED_PERCENT_MAX).max(256 << 10);
            match used {
                None => unused.insert(pack.id),
                Some(used) if size.saturating_sub(used) > allowed => wasteful.insert(pack.id),
                Some(_) => !pack.is_sound && wasteful.insert(pack.id),
            };
        }
        kept.retain(|entry| wasteful.contains(&index.pack(entry).id));
        kept.shrink_to_fit();

        lock.check()?;
        self.store.remove_partial_files()?;
        prune.remove(Kind::Pack, unindexed.iter().map(|it| it.0))?;
        prune.remove(Kind::Index, index.damaged_files.iter().copied())?;
        let files_max = index.entries.len() / INDEX_FILE_BLOBS + SPARE_INDEX_FILES_MAX;
        if !unused.is_empty() || index.files.len() > files_max {
            prune.drop_packs(&unused)?;
        }
        let (emptied, repacked_bytes) = match prune.repack(kept, wasteful) {
            Err(Error::Full) => {
                tracing::warn!("the backup target is too full to rewrite partly used packs");
                prune.remove_unindexed_packs()?;
                (HashSet::new(), 0)
            }
            other => other?,
        };
        if !emptied.is_empty() {
            prune.drop_packs(&emptied)?;
        }

        let is_gone = |id: &Id| unused.contains(id) || emptied.contains(id);
        let markers = self.store.list(Kind::Damage)?.into_iter().map(|it| it.0);
        let is_obsolete = |id: &Id| is_gone(id) || index.pack_position(id).is_none();
        prune.remove(Kind::Damage, markers.filter(is_obsolete))?;
        let sizes = index.packs.iter().filter_map(|it| it.stored_bytes);
        let before = sizes
            .chain(unindexed.iter().map(|it| it.1))
            .fold(0, u64::saturating_add);
        let staying = index.packs.iter().filter(|it| !is_gone(&it.id));
        let staying = staying.filter_map(|it| it.stored_bytes);
        let remaining_bytes = staying.fold(repacked_bytes, u64::saturating_add);
        let freed_bytes = before.saturating_sub(remaining_bytes);
        Ok(PruneReport {
            freed_bytes,
            repacked_bytes,
            remaining_bytes,
        })
    }
}

struct Prune<'a> {
    repository: &'a Repository,
    lock: &'a Lock,
    index: &'a Index,
    progress: &'a Progress,
}

impl<'a> Prune<'a> {
    /// Flags the first index entry of each blob that a snapshot needs.
    fn used_entries(&self) -> Result<Vec<AtomicBool>> {
        let (repository, index) = (self.repository, self.index);
        let (used, large_tree) = (index.flags(), Mutex::new(()));
        let snapshots = repository.store.list(Kind::Snapshot)?;
        for_each_on(repository.requests_max.min(16), &snapshots, |&(id, _)| {
            self.progress.check()?;
            let id = SnapshotId(id);
            let marked = repository.snapshot_file(id).and_then(|file| {
                let blob = index.blob(BlobKind::Tree, &file.tree);
                let bytes = blob.map_or(0, |it| it.length.max(it.uncompressed_length));
                let _alone = (bytes > SMALL_TREE_BYTES).then(|| locked(&large_tree));
                repository.mark_used(index, file.tree, &used)
            });
            match marked {
                // Forgetting takes no lock, but a stale NFS handle also reads as a missing file.
                Err(Error::NoSnapshot(_)) => {
                    let listed = repository.store.list(Kind::Snapshot)?;
                    if listed.iter().any(|it| it.0 == id.0) {
                        let reason = format!("backup {id} is listed, but could not be read");
                        return Err(Error::Unreachable(reason));
                    }
                    Ok(())
                }
                Err(Error::Damaged(reason)) => {
                    let advice = format!("delete or repair backup {id} before pruning");
                    Err(Error::Damaged(format!("{reason}; {advice}")))
                }
                other => other,
            }
        })?;
        Ok(used)
    }

    /// The packs that have arrived since `cutoff` for unfinished backups. A backup ends with its
    /// tree, so these are the packs whose data is mostly in no tree, not even in a forgotten one.
    /// `listed` flags the blobs of the existing snapshots.
    fn resumable_packs(
        &self,
        cutoff: Option<SystemTime>,
        listed: Vec<AtomicBool>,
    ) -> Result<HashSet<Id>> {
        let index = self.index;
        let is_recent = |pack: &Pack| {
            let times = pack.received.map(system_time).zip(cutoff);
            pack.is_sound && times.is_some_and(|(received, cutoff)| received >= cutoff)
        };
        let recent = || index.entries.iter().filter(|it| is_recent(index.pack(it)));
        let mut trees = Vec::from_iter(recent().filter(|it| it.blob.kind == BlobKind::Tree));
        trees.sort_by_key(|it| index.pack(it).received);
        // The link may have failed between the last tree and its snapshot.
        trees.pop();
        for tree in trees {
            self.progress.check()?;
            // The data of a damaged tree is only kept for longer.
            tolerate_damage(self.repository.mark_used(index, tree.blob.id, &listed))?.ok();
        }
        let mut unlisted_bytes = vec![0_u64; index.packs.len()];
        for Entry { blob, pack } in recent() {
            if !listed[index.find(blob.kind, &blob.id).start].load(Relaxed) {
                unlisted_bytes[*pack as usize] += u64::from(blob.length);
            }
        }
        let packs = index.packs.iter().zip(unlisted_bytes);
        let packs = packs.filter(|(pack, bytes)| *bytes > pack.stored_bytes.unwrap_or(0) / 2);
        Ok(packs.map(|(pack, _)| pack.id).collect())
    }

    /// The copies to keep of all blobs that snapshots need.
    fn kept_entries(&self, used: &[AtomicBool]) -> Result<Vec<&'a Entry>> {
        let (repository, index) = (self.repository, self.index);
        let used = used.iter().map(|it| it.load(Relaxed));
        let (mut kept, mut duplicated) = (Vec::new(), Vec::new());
        for (entry, _) in index.entries.iter().zip(used).filter(|it| it.1) {
            match &index.entries[index.find(entry.blob.kind, &entry.blob.id)] {
                [only] => kept.push(only),
                copies => duplicated.push(copies),
            }
        }
        // A duplicate may be the only intact copy, so the copy that stays is read first.
        let kept = Mutex::new(kept);
        for_each(&duplicated, |&copies| {
            self.progress.check()?;
            let mut candidates = Vec::from_iter(copies);
            candidates.sort_by_key(|it| (!index.pack(it).is_sound, index.pack(it).id));
            for entry in candidates {
                repository.admit(&entry.blob, self.progress)?;
                if tolerate_damage(repository.read_copy(index, entry))?.is_ok() {
                    locked(&kept).push(entry);
                    return Ok(());
                }
            }
            locked(&kept).extend(copies);
            Ok(())
        })?;
        Ok(unlocked(kept))
    }

    /// Copies the kept blobs out of `packs`. Returns the packs that are now redundant, and the
    /// size of the new ones.
    fn repack(&self, mut kept: Vec<&Entry>, packs: HashSet<Id>) -> Result<(HashSet<Id>, u64)> {
        kept.sort_unstable_by_key(|entry| (entry.pack, entry.blob.offset));
        self.progress
            .add_total(kept.iter().map(|it| u64::from(it.blob.length)).sum());
        let (packer, emptied) = (
            Packer::new(self.repository, self.lock, self.progress),
            Mutex::new(packs),
        );
        for_each(&kept, |entry| {
            let blob = &entry.blob;
            self.repository.admit(&entry.blob, self.progress)?;
            match tolerate_damage(self.repository.read_copy(self.index, entry))? {
                Ok(sealed) => packer.add(blob.kind, blob.id, &sealed, blob.uncompressed_length)?,
                // The pack stays, in case its owner can still recover it.
                Err(_) => _ = locked(&emptied).remove(&self.index.pack(entry).id),
            }
            self.progress.advance(entry.blob.length.into());
            Ok(())
        })?;
        Ok((unlocked(emptied), packer.flush()?))
    }

    fn remove_unindexed_packs(&self) -> Result<()> {
        let mut index = Index::load(self.repository, self.progress)?;
        if !index.damaged_files.is_empty() {
            return Err(Error::Damaged(
                "an index file became unreadable during the prune".into(),
            ));
        }
        self.remove(
            Kind::Pack,
            index.survey(self.repository)?.into_iter().map(|it| it.0),
        )
    }

    /// Rewrites the index without `packs`, a few files at a time, and then deletes the packs.
    fn drop_packs(&self, packs: &HashSet<Id>) -> Result<()> {
        let files = self.repository.store.list(Kind::Index)?;
        let files = Vec::from_iter(files.into_iter().map(|it| it.0));
        let load = |id: &Id| self.repository.load::<IndexFile>(Kind::Index, id);
        prefetch(8, &files, load, |next| {
            self.rewrite_index(&files, next, packs)
        })?;
        self.remove(Kind::Pack, packs.iter().copied())
    }

    /// `next` loads each of `files` in turn.
    fn rewrite_index(
        &self,
        files: &[Id],
        next: &mut dyn FnMut() -> Option<Result<Option<IndexFile>>>,
        packs: &HashSet<Id>,
    ) -> Result<()> {
        let (mut merged, mut blobs, mut replaced) = (IndexFile::default(), 0, Vec::new());
        let mut seen = HashSet::new();
        for (number, id) in files.iter().enumerate() {
            self.progress.check()?;
            let file = next().transpose()?.flatten().ok_or(Error::LockLost)?;
            for pack in file.packs {
                // An interrupted prune leaves the same entry in two files.
                let identity = (
                    pack.id,
                    pack.blobs.first().map(|it| it.offset),
                    pack.blobs.len(),
                );
                if !packs.contains(&pack.id) && seen.insert(identity) {
                    blobs += pack.blobs.len();
                    merged.packs.push(pack);
                }
            }
            replaced.push(*id);
            if blobs >= INDEX_FILE_BLOBS || number + 1 == files.len() {
                if !merged.packs.is_empty() {
                    self.lock.save_index(&merged)?;
                }
                self.remove(Kind::Index, replaced.drain(..))?;
                (merged, blobs) = (IndexFile::default(), 0);
            }
        }
        Ok(())
    }

    fn remove(&self, kind: Kind, ids: impl Iterator<Item = Id>) -> Result<()> {
        let threads = self.repository.requests_max;
        for batch in Vec::from_iter(ids).chunks(threads * REMOVALS_PER_CHECK) {
            self.lock.check()?;
            for_each_on(threads, batch, |id| {
                self.progress.check()?;
                self.lock.remove(kind, id)
            })?;
        }
        Ok(())
    }
}
