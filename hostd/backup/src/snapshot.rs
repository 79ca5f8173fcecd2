//! Snapshot files and trees: listing and forgetting backups.

use std::fmt;
use std::str::FromStr;
use std::sync::Mutex;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::SystemTime;

use jiff::Timestamp;
use serde::{Deserialize, Deserializer, Serialize};

use crate::error::tolerate_damage;
use crate::id::Id;
use crate::index::{BlobKind, Index};
use crate::repository::to_json;
use crate::store::Kind;
use crate::tree::Tree;
use crate::workers::{for_each_on, locked, unlocked};
use crate::{Error, Repository, Result};

pub(crate) const LISTING_BYTES_MAX: usize = 256 << 20;

/// The ID of a restic snapshot, written as 64 hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SnapshotId(pub(crate) Id);

impl fmt::Display for SnapshotId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0.to_hex())
    }
}

impl FromStr for SnapshotId {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let invalid = |_| Error::Invalid("a snapshot ID has 64 hexadecimal digits".into());
        text.parse().map(Self).map_err(invalid)
    }
}

/// What is known of a backup without reading the index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotInfo {
    /// The snapshot's ID.
    pub id: SnapshotId,
    /// The name of the request, which restic shows as the host.
    pub name: String,
    /// The time of the request.
    pub time: SystemTime,
    /// The restic tags.
    pub tags: Vec<String>,
    /// The caller's text. Empty in snapshots of other programs, like `files` and `stats`.
    pub metadata: String,
    /// The disks and files, sorted by name.
    pub files: Vec<FileInfo>,
    /// What the backup read and stored.
    pub stats: BackupStats,
}

/// A disk or file in a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileInfo {
    /// The file name.
    pub name: String,
    /// The size in bytes.
    pub size: u64,
}

/// The amounts of data that a backup handled.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupStats {
    /// The size of all disks and files.
    pub total_bytes: u64,
    /// Read from disks and files.
    pub read_bytes: u64,
    /// Taken from a parent snapshot without reading.
    pub reused_bytes: u64,
    /// Added to the target, after deduplication and compression. For another site, sent to it.
    pub stored_bytes: u64,
}

/// The snapshots of a repository.
#[derive(Debug, Clone, Default)]
pub struct Listing {
    /// Oldest first.
    pub snapshots: Vec<SnapshotInfo>,
    /// Snapshot files that cannot be read.
    pub damaged: Vec<SnapshotId>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct SnapshotFile {
    pub(crate) time: Timestamp,
    pub(crate) tree: Id,
    #[serde(default, deserialize_with = "null_as_empty")]
    pub(crate) paths: Vec<String>,
    #[serde(default)]
    pub(crate) hostname: String,
    #[serde(default, deserialize_with = "null_as_empty")]
    pub(crate) tags: Vec<String>,
    /// Present only in snapshots that this crate wrote, whose chunks have the fixed size.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) limiquantix: Option<Extension>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Extension {
    pub(crate) chunk_bytes: u64,
    pub(crate) metadata: String,
    pub(crate) files: Vec<FileInfo>,
    pub(crate) stats: BackupStats,
}

/// Go writes an empty list as `null`.
pub(crate) fn null_as_empty<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> std::result::Result<Vec<T>, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

impl SnapshotFile {
    pub(crate) fn into_info(self, id: SnapshotId) -> SnapshotInfo {
        let extension = self.limiquantix.unwrap_or_default();
        SnapshotInfo {
            id,
            name: self.hostname,
            time: system_time(self.time),
            tags: self.tags,
            metadata: extension.metadata,
            files: extension.files,
            stats: extension.stats,
        }
    }
}

impl Repository {
    /// Lists all snapshots. Takes no lock.
    pub fn snapshots(&self) -> Result<Listing> {
        let found = Mutex::new((Listing::default(), 0));
        let files = self.store.list(Kind::Snapshot)?;
        for_each_on(self.requests_max, &files, |&(id, _)| {
            let file = tolerate_damage(self.load::<SnapshotFile>(Kind::Snapshot, &id))?;
            let (listing, bytes) = &mut *locked(&found);
            match file {
                Ok(Some(file)) => {
                    *bytes += to_json(&file).len();
                    listing.snapshots.push(file.into_info(SnapshotId(id)));
                }
                Ok(None) => {}
                Err(_) => listing.damaged.push(SnapshotId(id)),
            }
            if *bytes > LISTING_BYTES_MAX {
                let reason = "its snapshot files take more than 256 MiB";
                return Err(Error::Unsupported(reason.into()));
            }
            Ok(())
        })?;
        let (mut listing, _) = unlocked(found);
        listing.snapshots.sort_by_key(|it| (it.time, it.id));
        listing.damaged.sort();
        Ok(listing)
    }

    /// Describes one snapshot. Takes no lock.
    pub fn snapshot(&self, id: SnapshotId) -> Result<SnapshotInfo> {
        Ok(self.snapshot_file(id)?.into_info(id))
    }

    /// Removes a snapshot. Its data stays until the next prune. Idempotent.
    pub fn forget(&self, id: SnapshotId) -> Result<()> {
        self.store.remove(Kind::Snapshot, &id.0)
    }

    pub(crate) fn snapshot_file(&self, id: SnapshotId) -> Result<SnapshotFile> {
        self.load(Kind::Snapshot, &id.0)?
            .ok_or(Error::NoSnapshot(id))
    }

    pub(crate) fn tree(&self, index: &Index, id: &Id) -> Result<Tree> {
        let json = self.read_blob(index, BlobKind::Tree, id)?;
        serde_json::from_slice(&json).map_err(|_| Error::Damaged(format!("tree {id} is invalid")))
    }

    /// Marks the first index entry of each blob that the tree needs. Skips marked subtrees.
    pub(crate) fn mark_used(&self, index: &Index, root: Id, used: &[AtomicBool]) -> Result<()> {
        let mark = |kind, id: &Id| match index.find(kind, id).next() {
            Some(at) => Ok(!used[at].swap(true, Relaxed)),
            None => Err(Error::Damaged(format!(
                "chunk {id} is missing from the index"
            ))),
        };
        let mut pending = Vec::from_iter(mark(BlobKind::Tree, &root)?.then_some(root));
        while let Some(tree) = pending.pop() {
            for node in self.tree(index, &tree)?.nodes {
                for id in node.content.ids() {
                    mark(BlobKind::Data, id)?;
                }
                if let Some(subtree) = node.subtree
                    && mark(BlobKind::Tree, &subtree)?
                {
                    pending.push(subtree);
                }
            }
        }
        Ok(())
    }
}

pub(crate) fn system_time(time: Timestamp) -> SystemTime {
    SystemTime::try_from(time).expect("Linux's 64-bit seconds hold the years -9999 to 9999")
}
