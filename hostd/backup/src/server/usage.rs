//! Limits what another site adds to a repository.
//!
//! Readers refuse listings and indexes above certain sizes, so a flood of valid files would make
//! all backups unreadable. The limits here are about half of those sizes, which leaves room for
//! prunes and for uploads through other hosts.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::ServerLimits;
use crate::error::tolerate_damage;
use crate::id::Id;
use crate::index::{BLOBS_MAX, IndexFile};
use crate::repository::to_json;
use crate::snapshot::{LISTING_BYTES_MAX, SnapshotFile};
use crate::store::Kind;
use crate::{Error, Repository, Result};

const FILES_MAX: usize = 2_000_000;
/// For index files and for snapshots.
const JSON_FILES_MAX: usize = 100_000;
/// Prunes and uploads through other hosts are noticed after this time.
const RECOUNT_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// The space that even a small file takes.
const FILE_BYTES_MIN: u64 = 4096;
/// Readers keep the index in memory. Beyond this many entries it must grow with the stored data, so
/// that tiny or repeated entries cannot fill it.
const FREE_ENTRIES: usize = 1 << 20;
const BYTES_PER_ENTRY_MIN: u64 = 16 << 10;
/// Less growth than this can wait for the daily prune, if there is space.
const GROWTH_BYTES_MIN: u64 = 16 << 30;

/// The size of a served repository.
#[derive(Debug, Clone, Copy)]
pub struct Space {
    /// The stored bytes.
    pub used_bytes: u64,
    /// What can be added until the quota, the storage or the index is full.
    pub free_bytes: u64,
}

impl Space {
    /// Whether the repository has doubled, or taken half of its free space, since it had
    /// `pruned_bytes`.
    pub fn needs_prune(self, pruned_bytes: u64) -> bool {
        let growth = self.used_bytes.saturating_sub(pruned_bytes);
        growth > pruned_bytes.max(GROWTH_BYTES_MIN) || growth > self.free_bytes
    }
}

pub(super) struct Usage {
    repository: Repository,
    limits: ServerLimits,
    counted_at: Option<Instant>,
    bytes: u64,
    files: usize,
    /// The number of entries in each index file.
    index_costs: HashMap<Id, usize>,
    /// The decoded size of each snapshot file.
    snapshot_costs: HashMap<Id, usize>,
}

impl Usage {
    pub(super) fn new(repository: Repository, limits: ServerLimits) -> Self {
        Self {
            repository,
            limits,
            counted_at: None,
            bytes: 0,
            files: 0,
            index_costs: HashMap::new(),
            snapshot_costs: HashMap::new(),
        }
    }

    /// Stores an index or snapshot file, if readers can afford its `cost` beside the others.
    pub(super) fn store(&mut self, kind: Kind, id: &Id, data: Bytes, cost: usize) -> Result<()> {
        self.recount_if_due()?;
        let entries_max = FREE_ENTRIES + (self.bytes / BYTES_PER_ENTRY_MIN) as usize;
        let (known, cost_max) = match kind {
            Kind::Index => (&mut self.index_costs, BLOBS_MAX.min(entries_max)),
            _ => (&mut self.snapshot_costs, LISTING_BYTES_MAX / 2),
        };
        let mut current = HashMap::new();
        for (id, _) in self.repository.store.list(kind)? {
            let cost = match known.get(&id) {
                Some(cost) => *cost,
                None => tolerate_damage(load_cost(&self.repository, kind, &id))?.unwrap_or(0),
            };
            current.insert(id, cost);
        }
        current.insert(*id, cost);
        *known = current;
        if known.len() > JSON_FILES_MAX || known.values().sum::<usize>() > cost_max {
            let reason = format!(
                "`{}` is at its size limit; retain fewer recovery points",
                kind.name()
            );
            return Err(Error::Unsupported(reason));
        }
        self.charge(data.len())?;
        self.repository.store.write(kind, id, data)
    }

    /// Accounts for a new file, or fails with [`Error::Full`].
    pub(super) fn charge(&mut self, length: usize) -> Result<()> {
        self.recount_if_due()?;
        let bytes = FILE_BYTES_MIN.max(length as u64);
        if self.files >= FILES_MAX || bytes > self.free_bytes()? {
            return Err(Error::Full);
        }
        self.bytes += bytes;
        self.files += 1;
        Ok(())
    }

    pub(super) fn space(&mut self) -> Result<Space> {
        self.recount_if_due()?;
        let entries: usize = self.index_costs.values().sum();
        let entry_bytes = self.bytes / entries.max(1) as u64;
        let indexable = entry_bytes.saturating_mul(BLOBS_MAX.saturating_sub(entries) as u64);
        Ok(Space {
            used_bytes: self.bytes,
            free_bytes: self.free_bytes()?.min(indexable),
        })
    }

    fn free_bytes(&self) -> Result<u64> {
        let quota = self.limits.quota_bytes.unwrap_or(u64::MAX);
        let free = self.repository.store.free_bytes()?.unwrap_or(u64::MAX);
        Ok((quota.saturating_sub(self.bytes)).min(free.saturating_sub(self.limits.free_bytes_min)))
    }

    fn recount_if_due(&mut self) -> Result<()> {
        if (self.counted_at).is_some_and(|it| it.elapsed() <= RECOUNT_INTERVAL) {
            return Ok(());
        }
        (self.bytes, self.files) = (0, 0);
        for kind in [Kind::Pack, Kind::Index, Kind::Snapshot] {
            for (_, size) in self.repository.store.list(kind)? {
                self.bytes = self.bytes.saturating_add(size.max(FILE_BYTES_MIN));
                self.files += 1;
            }
        }
        self.counted_at = Some(Instant::now());
        Ok(())
    }
}

/// Counts packs as well as blobs, as loading the index does.
pub(super) fn entries(file: &IndexFile) -> usize {
    file.packs.iter().map(|it| 1 + it.blobs.len()).sum()
}

/// Includes the memory that even an empty tag takes.
pub(super) fn snapshot_bytes(file: &SnapshotFile) -> usize {
    to_json(file).len() + file.tags.len() * 2 * size_of::<String>()
}

fn load_cost(repository: &Repository, kind: Kind, id: &Id) -> Result<usize> {
    if kind == Kind::Index {
        let file = repository.load::<IndexFile>(kind, id)?;
        return Ok(file.as_ref().map_or(0, entries));
    }
    let file = repository.load::<SnapshotFile>(kind, id)?;
    Ok(file.as_ref().map_or(0, snapshot_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Target;

    #[test]
    fn a_large_index_needs_stored_data() {
        let directory = tempfile::tempdir().unwrap();
        let target = Target::Directory(directory.path().join("repository"));
        let repository = Repository::create(&target, "secret", "host").unwrap();
        let mut usage = Usage::new(repository, ServerLimits::default());
        let store = |usage: &mut Usage| {
            usage.store(Kind::Index, &Id::random(), Bytes::new(), FREE_ENTRIES + 10)
        };
        assert!(matches!(store(&mut usage), Err(Error::Unsupported(_))));
        usage.charge(1 << 20).unwrap();
        store(&mut usage).unwrap();
    }
}
