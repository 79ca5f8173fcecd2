//! A host's cache of the index, which keeps a backup's cost independent of the repository's size.
//!
//! The cache lists the blobs that a survey found sound. A backup searches it on disk, and loads
//! only the index files that were written since. The cache is valid while all of its index files
//! exist. A copy of a repository can still lack packs that its index names, so a backup also looks
//! for each pack that it relies on, and verifies the index file that describes that pack.
//!
//! Readers of recovery points use the cache too, and load only the entries of one snapshot.
//!
//! ```text
//!   header length u64 | header (JSON) | packs: ID, size, index file
//!                     | data blobs, then trees: ID, pack number, offset, two lengths
//! ```
//! The tables of blobs are sorted by ID. Numbers are little-endian. The file of a version with
//! other records has another size, and is ignored.

use std::collections::{BTreeSet, HashMap};
use std::fs::{self, DirBuilder, File};
use std::io::{self, BufWriter, Write};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::Path;
use std::sync::{Mutex, Once};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use crate::delta::{BLOCK_BYTES, Base};
use crate::error::tolerate_damage;
use crate::id::Id;
use crate::index::{BLOBS_MAX, Blob, BlobKind, Entry, Index};
use crate::lock::Role;
use crate::repository::to_json;
use crate::store::{Kind, Part};
use crate::tree::Tree;
use crate::workers::{for_each_on, locked};
use crate::{Progress, Repository, Result};

/// An older cache is not used, and its file is removed.
const AGE_MAX: Duration = Duration::from_secs(24 * 3600);
/// The cache is rebuilt earlier, so that it does not expire just before the backup reads it.
const AGE_RENEWED: Duration = Duration::from_secs(20 * 3600);
/// More index files than this, which every backup would load, are merged into the cache.
const NEW_FILES_MAX: usize = 256;
const HEADER_BYTES_MAX: u64 = 64 << 20;
const PACK_RECORD_BYTES: u64 = 72;
const BLOB_RECORD_BYTES: u64 = 48;
/// Up to this many packs are always looked for one by one.
const READS_MIN: u64 = 256;
/// Listing this many packs takes about as long as one of the parallel reads.
const LISTED_PER_READ: u64 = 16;

/// A file's ID and size.
type SizedFile = (Id, u64);
type IndexedPack = (SizedFile, Id);

#[derive(Serialize, Deserialize)]
struct Header {
    surveyed_at: SystemTime,
    index_files: BTreeSet<SizedFile>,
    /// The damage markers before the survey.
    markers: BTreeSet<Id>,
    /// The size of the index, including duplicates and damaged copies.
    entries: usize,
    packs: u64,
    data_blobs: u64,
    trees: u64,
}

struct Cache {
    file: File,
    header: Header,
    packs_offset: u64,
    tables_offset: u64,
    warned: Once,
}

/// The blobs that a new snapshot may refer to without storing them.
pub(crate) struct SoundBlobs<'a> {
    repository: &'a Repository,
    cache: Option<Cache>,
    /// What the cache lacks.
    index: Index,
    /// The size that each pack of `index` should have.
    pack_bytes: Vec<u64>,
    checks_packs: bool,
    /// Whether each pack was found on the target, and each index file (with size 0) is intact.
    checked: Mutex<HashMap<SizedFile, bool>>,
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
        let mut index_files = BTreeSet::from_iter(self.store.list(Kind::Index)?);
        let files = Vec::from_iter(index_files.iter().map(|it| it.0));
        let mut index = Index::load_files(self, &files, progress)?;
        index.files.sort_unstable();
        index_files.retain(|it| index.files.binary_search(&it.0).is_ok());
        index.survey(self)?;
        let header = Header {
            surveyed_at,
            index_files,
            markers,
            entries: index.entries.len(),
            packs: index.packs.len() as u64,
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
    pub(crate) fn sound_blobs(&self, progress: &Progress) -> Result<SoundBlobs<'_>> {
        let (cache, index) = if let Some((cache, new_files)) = self.valid_cache(AGE_MAX)? {
            let mut index = Index::load_files(self, &new_files, progress)?;
            for pack in index.packs.iter_mut() {
                pack.is_sound = !cache.header.markers.contains(&pack.id);
            }
            (Some(cache), index)
        } else {
            let mut index = Index::load(self, progress)?;
            index.survey(self)?;
            (None, index)
        };
        Ok(SoundBlobs {
            // Another site checks each recovery point itself before it accepts the point.
            checks_packs: cache.is_some() && self.role != Role::Remote,
            repository: self,
            pack_bytes: index.expected_bytes(),
            checked: Mutex::default(),
            cache,
            index,
        })
    }

    /// A tree, and an index with at least its chunks and all trees. `None` unless the cache and the
    /// newer index files have them. Requires a lock.
    pub(crate) fn cached_tree(
        &self,
        id: &Id,
        progress: &Progress,
    ) -> Result<Option<(Tree, Index)>> {
        let Some((cache, new_files)) = self.valid_cache(AGE_MAX)? else {
            return Ok(None);
        };
        let mut index = Index::load_files(self, &new_files, progress)?;
        let mut trees = cache.table(BlobKind::Tree);
        cache.or_warn(trees.try_for_each(|at| cache.copy_to(&mut index, at)));
        index.sort();
        let Ok(tree) = tolerate_damage(self.tree(&index, id))? else {
            return Ok(None);
        };
        let chunks = || tree.nodes.iter().flat_map(|it| it.content.ids());
        for chunk in chunks() {
            progress.check()?;
            cache.or_warn(cache.copy_chunk_to(&mut index, chunk));
        }
        index.sort();
        let is_complete = chunks().all(|it| index.blob(BlobKind::Data, it).is_some())
            && tree.nodes.iter().all(|it| it.subtree.is_none());
        Ok(is_complete.then_some((tree, index)))
    }

    /// The cache, and the index files that it does not cover.
    fn valid_cache(&self, age_max: Duration) -> Result<Option<(Cache, Vec<Id>)>> {
        let path = self.cache.as_ref().map(|it| it.join(self.id()));
        let is_recent = |it: &Cache| (it.header.surveyed_at.elapsed()).is_ok_and(|it| it < age_max);
        let Some(cache) = path.and_then(|it| Cache::open(&it)).filter(is_recent) else {
            return Ok(None);
        };
        let files = BTreeSet::from_iter(self.store.list(Kind::Index)?);
        let covered = &cache.header.index_files;
        if !covered.is_subset(&files) || self.ids(Kind::Damage)? != cache.header.markers {
            return Ok(None);
        }
        let new_files = files.difference(covered).map(|it| it.0).collect();
        Ok(Some((cache, new_files)))
    }

    fn ids(&self, kind: Kind) -> Result<BTreeSet<Id>> {
        Ok(self.store.list(kind)?.into_iter().map(|it| it.0).collect())
    }
}

impl SoundBlobs<'_> {
    /// The size of the whole index.
    pub(crate) fn entries(&self) -> usize {
        self.index.entries.len() + self.cache.as_ref().map_or(0, |it| it.header.entries)
    }

    pub(crate) fn contains(&self, kind: BlobKind, id: &Id) -> Result<bool> {
        for pack in self.packs_of(kind, id) {
            if !self.checks_packs || self.is_stored(pack)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Looks for the packs of many chunks at once, so that [`Self::contains`] need not wait.
    pub(crate) fn check_packs(&self, chunks: &[Id], progress: &Progress) -> Result<()> {
        let Some(cache) = self.cache.as_ref().filter(|_| self.checks_packs) else {
            return Ok(());
        };
        let mut packs = BTreeSet::new();
        for run in chunks.chunk_by(|a, b| a == b) {
            packs.extend(self.packs_of(BlobKind::Data, &run[0]));
        }
        packs.retain(|it| !locked(&self.checked).contains_key(it));
        if packs.len() as u64 > READS_MIN.max(cache.header.packs / LISTED_PER_READ) {
            let listed = self.repository.store.list(Kind::Pack)?;
            locked(&self.checked).extend(listed.into_iter().map(|it| (it, true)));
        }
        let packs = Vec::from_iter(packs);
        for_each_on(self.repository.requests_max, &packs, |pack| {
            progress.check()?;
            self.is_stored(*pack).map(drop)
        })
    }

    /// Reads the last byte of a pack, once.
    fn is_stored(&self, pack: SizedFile) -> Result<bool> {
        if let Some(known) = locked(&self.checked).get(&pack) {
            return Ok(*known);
        }
        let (offset, length) = (pack.1.saturating_sub(1), 1);
        let part = Part::Range { offset, length };
        let last = tolerate_damage(self.repository.store.read(Kind::Pack, &pack.0, part))?;
        let is_stored = last.ok().flatten().is_some_and(|it| !it.is_empty());
        locked(&self.checked).insert(pack, is_stored);
        Ok(is_stored)
    }

    fn packs_of(&self, kind: BlobKind, id: &Id) -> Vec<SizedFile> {
        let copies = self.index.entries[self.index.find(kind, id)].iter();
        let sound = copies.filter(|it| self.index.pack(it).is_sound);
        let packs = sound.map(|it| (self.index.pack(it).id, self.pack_bytes[it.pack as usize]));
        packs.chain(self.cached(kind, id).map(|it| it.0)).collect()
    }

    /// A copy of a chunk, unless it is so small that a delta against it would save nothing.
    pub(crate) fn base(&self, id: &Id) -> Option<Base> {
        let mut copies = self.index.entries[self.index.find(BlobKind::Data, id)].iter();
        let (pack, blob) = match copies.find(|it| self.index.pack(it).is_sound) {
            Some(entry) => (self.index.pack(entry).id, entry.blob),
            None => self
                .cached(BlobKind::Data, id)
                .map(|(pack, blob)| (pack.0, blob))?,
        };
        (blob.length as usize > BLOCK_BYTES).then_some(Base { pack, blob })
    }

    pub(crate) fn tree(&self, id: &Id) -> Result<Tree> {
        let Some(((pack, _), blob)) = self.cached(BlobKind::Tree, id) else {
            return self.repository.tree(&self.index, id);
        };
        self.repository.tree(&Index::of_blob(pack, blob)?, id)
    }

    fn cached(&self, kind: BlobKind, id: &Id) -> Option<(SizedFile, Blob)> {
        let cache = self.cache.as_ref()?;
        let (_, entry) = cache.or_warn(cache.find(kind, id))??;
        let (pack, file) = cache.or_warn(cache.pack(&entry))?;
        let is_intact = || {
            let loaded = Index::load_files(self.repository, &[file], &Progress::default());
            let loaded = loaded.inspect_err(|error| tracing::warn!(%error, "storing chunks again"));
            loaded.is_ok_and(|it| !it.files.is_empty())
        };
        let mut checked = locked(&self.checked);
        let is_usable = !self.checks_packs || *checked.entry((file, 0)).or_insert_with(is_intact);
        is_usable.then_some((pack, entry.blob))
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
        let packs_offset = 8 + length;
        let tables_offset =
            packs_offset.checked_add(header.packs.checked_mul(PACK_RECORD_BYTES)?)?;
        let size = (header.data_blobs.checked_add(header.trees)?)
            .checked_mul(BLOB_RECORD_BYTES)?
            .checked_add(tables_offset)?;
        (file.metadata().ok()?.len() == size).then(|| Self {
            file,
            header,
            packs_offset,
            tables_offset,
            warned: Once::new(),
        })
    }

    /// A blob that the cache fails to supply is stored again, or looked up in the whole index.
    fn or_warn<T>(&self, result: io::Result<T>) -> Option<T> {
        if let Err(error) = &result {
            (self.warned).call_once(|| tracing::warn!(%error, "could not read the index cache"));
        }
        result.ok()
    }

    /// The numbers of a table's records.
    fn table(&self, kind: BlobKind) -> Range<u64> {
        let data_blobs = self.header.data_blobs;
        match kind {
            BlobKind::Data => 0..data_blobs,
            BlobKind::Tree => data_blobs..data_blobs + self.header.trees,
        }
    }

    /// Adds all copies of a chunk, because one of them may prove damaged.
    fn copy_chunk_to(&self, index: &mut Index, id: &Id) -> io::Result<()> {
        let Some((found, _)) = self.find(BlobKind::Data, id)? else {
            return Ok(());
        };
        let is_copy = |at: &u64| self.entry(*at).is_ok_and(|it| it.blob.id == *id);
        let earlier = (0..found).rev().take_while(is_copy);
        let later = (found + 1..self.header.data_blobs).take_while(is_copy);
        (earlier.chain([found]).chain(later)).try_for_each(|at| self.copy_to(index, at))
    }

    fn copy_to(&self, index: &mut Index, at: u64) -> io::Result<()> {
        let entry = self.entry(at)?;
        let (pack, index_file) = self.pack(&entry)?;
        index.add_cached(pack, index_file, entry.blob);
        Ok(())
    }

    /// IDs are evenly distributed, so interpolation finds a record with about five reads.
    fn find(&self, kind: BlobKind, id: &Id) -> io::Result<Option<(u64, Entry)>> {
        let prefix = |id: &[u8]| u128::from(u64::from_be_bytes(std::array::from_fn(|at| id[at])));
        let (wanted, table) = (id.bytes(), self.table(kind));
        // The records `low..high` remain. Their prefixes are within `least..=most`.
        let (mut low, mut high, mut least, mut most) =
            (table.start, table.end, 0, u128::from(u64::MAX));
        let mut reads = 0;
        while low < high {
            let span = high - low;
            let at = match reads {
                0..8 => (u128::from(span) * (prefix(&wanted) - least) / (most - least + 1)) as u64,
                _ => span / 2,
            } + low;
            let entry = self.entry(at)?;
            let found = entry.blob.id.bytes();
            match found.cmp(&wanted) {
                std::cmp::Ordering::Equal => return Ok(Some((at, entry))),
                std::cmp::Ordering::Less => (low, least) = (at + 1, prefix(&found)),
                std::cmp::Ordering::Greater => (high, most) = (at, prefix(&found)),
            }
            reads += 1;
        }
        Ok(None)
    }

    fn entry(&self, at: u64) -> io::Result<Entry> {
        let mut record = [0; BLOB_RECORD_BYTES as usize];
        (self.file).read_exact_at(&mut record, self.tables_offset + at * BLOB_RECORD_BYTES)?;
        let [pack, offset, length, uncompressed_length] =
            [32, 36, 40, 44].map(|offset| u32::from_le_bytes(field(&record, offset)));
        let blob = Blob {
            id: Id::new(field(&record, 0)),
            kind: match at < self.header.data_blobs {
                true => BlobKind::Data,
                false => BlobKind::Tree,
            },
            offset,
            length,
            uncompressed_length,
        };
        Ok(Entry { blob, pack })
    }

    fn pack(&self, entry: &Entry) -> io::Result<IndexedPack> {
        let number = u64::from(entry.pack);
        let mut pack = [0; PACK_RECORD_BYTES as usize];
        (self.file).read_exact_at(&mut pack, self.packs_offset + number * PACK_RECORD_BYTES)?;
        let size = u64::from_le_bytes(field(&pack, 32));
        Ok(((Id::new(field(&pack, 0)), size), Id::new(field(&pack, 40))))
    }
}

fn field<const N: usize>(record: &[u8], offset: usize) -> [u8; N] {
    std::array::from_fn(|at| record[offset + at])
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
    for pack in index.packs.iter() {
        file.write_all(&pack.id.bytes())?;
        file.write_all(&pack.stored_bytes.unwrap_or(0).to_le_bytes())?;
        file.write_all(&pack.index_file.bytes())?;
    }
    for Entry { blob, pack } in sound(index, BlobKind::Data).chain(sound(index, BlobKind::Tree)) {
        file.write_all(&blob.id.bytes())?;
        for number in [*pack, blob.offset, blob.length, blob.uncompressed_length] {
            file.write_all(&number.to_le_bytes())?;
        }
    }
    file.flush()?;
    file.get_ref().sync_all()
}
