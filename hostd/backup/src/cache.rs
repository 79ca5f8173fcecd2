//! A host's cache of the index, which keeps a backup's cost independent of the repository's size.
//!
//! The cache lists the blobs that a survey found sound. A backup searches it on disk, and loads
//! only the index files that were written since. A prune removes an index file before the packs
//! that it names, so under a lock the cache is valid while all of its index files exist.
//!
//! ```text
//!   header length u64 | header (JSON) | data blobs: ID | trees: ID, pack, offset, two lengths
//! ```
//! Both tables are sorted by ID. Numbers are little-endian.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::Path;
use std::sync::Once;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use crate::id::Id;
use crate::index::{BLOBS_MAX, Blob, BlobKind, Entry, Index};
use crate::repository::to_json;
use crate::snapshot::Tree;
use crate::store::Kind;
use crate::{Progress, Repository, Result};

/// A pack that the target has lost is noticed after this time at the latest.
const AGE_MAX: Duration = Duration::from_secs(24 * 3600);
/// The cache is rebuilt earlier, so that it does not expire just before the backup reads it.
const AGE_RENEWED: Duration = Duration::from_secs(20 * 3600);
/// More index files than this, which every backup would load, are merged into the cache.
const NEW_FILES_MAX: usize = 256;
const HEADER_BYTES_MAX: u64 = 64 << 20;
const DATA_RECORD_BYTES: u64 = 32;
const TREE_RECORD_BYTES: u64 = 76;

#[derive(Serialize, Deserialize)]
struct Header {
    surveyed_at: SystemTime,
    index_files: BTreeSet<Id>,
    /// The damage markers before the survey.
    markers: BTreeSet<Id>,
    /// The size of the index, including duplicates and damaged copies.
    entries: usize,
    data_blobs: u64,
    trees: u64,
}

struct Cache {
    file: File,
    header: Header,
    tables_offset: u64,
    warned: Once,
}

/// The blobs that a new snapshot may refer to without storing them.
pub(crate) struct SoundBlobs {
    cache: Option<Cache>,
    /// What the cache lacks.
    index: Index,
}

impl Repository {
    /// Rebuilds the cache if it is out of date or `always` is set. Takes no lock. Returns how much
    /// of its size limit the repository has reached, in percent.
    pub fn update_cache(&self, always: bool, progress: &Progress) -> Result<u8> {
        let percent = |entries: usize| (entries * 100 / BLOBS_MAX).min(100) as u8;
        if !always
            && let Some((cache, new_files)) = self.valid_cache(AGE_RENEWED)?
            && new_files.len() <= NEW_FILES_MAX
        {
            return Ok(percent(cache.header.entries));
        }
        let (surveyed_at, markers) = (SystemTime::now(), self.ids(Kind::Damage)?);
        let mut index = Index::load(self, progress)?;
        index.survey(self)?;
        let header = Header {
            surveyed_at,
            index_files: index.files.iter().copied().collect(),
            markers,
            entries: index.entries.len(),
            data_blobs: sound(&index, BlobKind::Data).count() as u64,
            trees: sound(&index, BlobKind::Tree).count() as u64,
        };
        if let Some(directory) = &self.cache
            && let Err(error) = replace(directory, &self.id(), &header, &index)
        {
            tracing::warn!(%error, "could not cache a backup index; backups load all of it");
        }
        Ok(percent(header.entries))
    }

    /// Requires a lock.
    pub(crate) fn sound_blobs(&self, progress: &Progress) -> Result<SoundBlobs> {
        let Some((cache, new_files)) = self.valid_cache(AGE_MAX)? else {
            let mut index = Index::load(self, progress)?;
            index.survey(self)?;
            return Ok(SoundBlobs { cache: None, index });
        };
        let mut index = Index::load_files(self, &new_files, progress)?;
        // These packs were written after the survey.
        for pack in &mut index.packs {
            pack.is_sound = !cache.header.markers.contains(&pack.id);
        }
        let cache = Some(cache);
        Ok(SoundBlobs { cache, index })
    }

    /// The cache, and the index files that it does not cover.
    fn valid_cache(&self, age_max: Duration) -> Result<Option<(Cache, Vec<Id>)>> {
        let path = self.cache.as_ref().map(|it| it.join(self.id()));
        let is_recent = |it: &Cache| (it.header.surveyed_at.elapsed()).is_ok_and(|it| it < age_max);
        let Some(cache) = path.and_then(|it| Cache::open(&it)).filter(is_recent) else {
            return Ok(None);
        };
        let (files, covered) = (self.ids(Kind::Index)?, &cache.header.index_files);
        if !covered.is_subset(&files) || self.ids(Kind::Damage)? != cache.header.markers {
            return Ok(None);
        }
        let new_files = files.difference(covered).copied().collect();
        Ok(Some((cache, new_files)))
    }

    fn ids(&self, kind: Kind) -> Result<BTreeSet<Id>> {
        Ok(self.store.list(kind)?.into_iter().map(|it| it.0).collect())
    }
}

impl SoundBlobs {
    /// The size of the whole index.
    pub(crate) fn entries(&self) -> usize {
        self.index.entries.len() + self.cache.as_ref().map_or(0, |it| it.header.entries)
    }

    pub(crate) fn contains(&self, kind: BlobKind, id: &Id) -> bool {
        self.index.has_sound(kind, id) || self.cached(kind, id).is_some()
    }

    pub(crate) fn tree(&self, repository: &Repository, id: &Id) -> Result<Tree> {
        let Some(record) = self.cached(BlobKind::Tree, id) else {
            return repository.tree(&self.index, id);
        };
        let number = |at: usize| u32::from_le_bytes(std::array::from_fn(|it| record[at + it]));
        let blob = Blob {
            id: *id,
            kind: BlobKind::Tree,
            offset: number(64),
            length: number(68),
            uncompressed_length: number(72),
        };
        let pack = Id::new(std::array::from_fn(|it| record[32 + it]));
        repository.tree(&Index::of_blob(pack, blob)?, id)
    }

    fn cached(&self, kind: BlobKind, id: &Id) -> Option<Vec<u8>> {
        let cache = self.cache.as_ref()?;
        cache.find(kind, id).unwrap_or_else(|error| {
            cache.warned.call_once(|| {
                tracing::warn!(%error, "could not read the index cache; storing chunks again");
            });
            None
        })
    }
}

impl Cache {
    /// `None` if the file is missing or invalid.
    fn open(path: &Path) -> Option<Self> {
        let (file, mut length) = (File::open(path).ok()?, [0; 8]);
        file.read_exact_at(&mut length, 0).ok()?;
        let length = Some(u64::from_le_bytes(length)).filter(|it| *it <= HEADER_BYTES_MAX)?;
        let mut json = vec![0; length as usize];
        file.read_exact_at(&mut json, 8).ok()?;
        let header: Header = serde_json::from_slice(&json).ok()?;
        let tables_offset = 8 + length;
        let size = (header.data_blobs.checked_mul(DATA_RECORD_BYTES)?)
            .checked_add(header.trees.checked_mul(TREE_RECORD_BYTES)?)?
            .checked_add(tables_offset)?;
        (file.metadata().ok()?.len() == size).then(|| Self {
            file,
            header,
            tables_offset,
            warned: Once::new(),
        })
    }

    /// IDs are evenly distributed, so interpolation finds a record with about five reads.
    fn find(&self, kind: BlobKind, id: &Id) -> io::Result<Option<Vec<u8>>> {
        let data_blobs = self.header.data_blobs;
        let (skipped, width, count) = match kind {
            BlobKind::Data => (0, DATA_RECORD_BYTES, data_blobs),
            BlobKind::Tree => (
                data_blobs * DATA_RECORD_BYTES,
                TREE_RECORD_BYTES,
                self.header.trees,
            ),
        };
        let prefix = |id: &[u8]| u128::from(u64::from_be_bytes(std::array::from_fn(|at| id[at])));
        let (wanted, mut record) = (id.bytes(), vec![0; width as usize]);
        // The records `low..high` remain. Their prefixes are within `least..=most`.
        let (mut low, mut high, mut least, mut most) = (0, count, 0, u128::from(u64::MAX));
        let mut reads = 0;
        while low < high {
            let span = high - low;
            let at = match reads {
                0..8 => (u128::from(span) * (prefix(&wanted) - least) / (most - least + 1)) as u64,
                _ => span / 2,
            } + low;
            let offset = self.tables_offset + skipped + at * width;
            self.file.read_exact_at(&mut record, offset)?;
            match record[..32].cmp(&wanted[..]) {
                std::cmp::Ordering::Equal => return Ok(Some(record)),
                std::cmp::Ordering::Less => (low, least) = (at + 1, prefix(&record)),
                std::cmp::Ordering::Greater => (high, most) = (at, prefix(&record)),
            }
            reads += 1;
        }
        Ok(None)
    }
}

fn sound(index: &Index, kind: BlobKind) -> impl Iterator<Item = &Entry> {
    let entries = index.entries.iter();
    entries.filter(move |it| it.blob.kind == kind && index.pack(it).is_sound)
}

/// Also removes the expired files of all repositories.
fn replace(directory: &Path, name: &str, header: &Header, index: &Index) -> io::Result<()> {
    (DirBuilder::new().recursive(true).mode(0o700)).create(directory)?;
    for entry in fs::read_dir(directory)?.flatten() {
        let modified = entry.metadata().and_then(|it| it.modified());
        let is_expired = modified.is_ok_and(|it| it.elapsed().is_ok_and(|age| age > AGE_MAX));
        // The old cache must not outlive a failure, because the survey may have found a loss.
        if is_expired || entry.file_name() == name {
            fs::remove_file(entry.path()).ok();
        }
    }
    let partial = directory.join(format!("{name}.{}", Id::random()));
    let written = write(&partial, header, index);
    let renamed = written.and_then(|()| fs::rename(&partial, directory.join(name)));
    renamed.inspect_err(|_| drop(fs::remove_file(&partial)))
}

fn write(path: &Path, header: &Header, index: &Index) -> io::Result<()> {
    let (mut file, json) = (BufWriter::new(File::create_new(path)?), to_json(header));
    file.write_all(&(json.len() as u64).to_le_bytes())?;
    file.write_all(&json)?;
    for entry in sound(index, BlobKind::Data) {
        file.write_all(&entry.blob.id.bytes())?;
    }
    for entry @ Entry { blob, .. } in sound(index, BlobKind::Tree) {
        file.write_all(&blob.id.bytes())?;
        file.write_all(&index.pack(entry).id.bytes())?;
        for number in [blob.offset, blob.length, blob.uncompressed_length] {
            file.write_all(&number.to_le_bytes())?;
        }
    }
    file.flush()?;
    file.get_ref().sync_all()
}
