//! Writing a snapshot: each chunk is known to be zero, reused from a parent, or read and stored.

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Mutex;
use std::time::SystemTime;

use jiff::Timestamp;

use crate::cache::SoundBlobs;
use crate::crypto::{hash, is_zero, zero_chunk};
use crate::delta::DeltaSender;
use crate::id::Id;
use crate::index::{BLOBS_MAX, BlobKind};
use crate::lock::{Lock, Role};
use crate::pack::{Encoder, Packer, REMOTE_DISK_BYTES_MAX};
use crate::snapshot::{Extension, SnapshotFile};
use crate::store::Kind;
use crate::tree::{Chunks, Node, Tree};
use crate::workers::{for_each_with, locked, unlocked};
use crate::{
    BACKUP_BYTES_MAX, BackupStats, CHUNK_BYTES, Error, FILE_BYTES_MAX, FileInfo, Progress,
    Repository, Result, SnapshotId, SnapshotInfo, Stream,
};

const METADATA_BYTES_MAX: usize = 64 << 10;
/// For files and for tags.
const NAMES_MAX: usize = 256;
const NAME_BYTES_MAX: usize = 255;

/// The contents of one backup. File names are unique and contain no slash.
pub struct BackupRequest<'a> {
    /// Shown by restic as the host.
    pub name: String,
    /// The point in time of the data.
    pub time: SystemTime,
    /// restic tags.
    pub tags: Vec<String>,
    /// At most 64 KiB of text that listings return.
    pub metadata: String,
    /// Stored as raw files.
    pub disks: Vec<Disk<'a>>,
    /// Names and contents of small files.
    pub files: Vec<(String, Vec<u8>)>,
}

/// A disk whose contents do not change during the backup. Extents may overlap, in any order.
pub struct Disk<'a> {
    /// The file name in the snapshot.
    pub name: String,
    /// The size in bytes.
    pub size: u64,
    /// The contents.
    pub source: &'a dyn DiskSource,
    /// Extents that are known to read as zeros.
    pub zero: Vec<Range<u64>>,
    /// `None` reads the whole disk.
    pub changes: Option<Changes>,
}

/// The difference from the file of the same name in an earlier snapshot.
#[derive(Debug, Clone)]
pub struct Changes {
    /// Whatever is missing or damaged in this snapshot is read from the disk.
    pub parent: SnapshotId,
    /// All extents that may differ.
    pub extents: Vec<Range<u64>>,
}

/// Random access to a disk, from several threads.
pub trait DiskSource: Sync {
    /// Fills the buffer, which has at most [`CHUNK_BYTES`].
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
    /// Called by a backup for each range that it will not read, or not read again.
    fn release(&self, _range: Range<u64>) -> io::Result<()> {
        Ok(())
    }
    /// Called by a backup after its last read. An error keeps the snapshot from being published.
    fn confirm(&self) -> io::Result<()> {
        Ok(())
    }
}

impl DiskSource for File {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.read_exact_at(buffer, offset)
    }
}

impl DiskSource for Vec<u8> {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let data = self
            .get(offset as usize..)
            .and_then(|rest| rest.get(..buffer.len()));
        buffer.copy_from_slice(data.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }
}

impl Repository {
    /// Writes a snapshot under a shared lock, waiting up to half an hour for a running prune.
    pub fn backup(&self, request: &BackupRequest<'_>, progress: &Progress) -> Result<SnapshotInfo> {
        self.backup_with_streams(request, &[], progress)
    }

    /// Like [`Self::backup`]. The streams are written after all disks.
    pub fn backup_with_streams(
        &self,
        request: &BackupRequest<'_>,
        streams: &[Stream<'_>],
        progress: &Progress,
    ) -> Result<SnapshotInfo> {
        // A stream enters the tree as an empty file.
        let empty = Vec::new();
        let files = request.files.iter().map(|(name, data)| (name, data));
        let files = files.chain(streams.iter().map(|it| (&it.name, &empty)));
        let files = Vec::from_iter(files.map(|(name, data)| Disk {
            name: name.clone(),
            size: data.len() as u64,
            source: data,
            zero: Vec::new(),
            changes: None,
        }));
        let mut inputs = Vec::from_iter(request.disks.iter().chain(&files));
        inputs.sort_by_key(|input| &input.name);
        let time = validate(request, &inputs)?;
        let disk_bytes: u64 = request.disks.iter().map(|disk| disk.size).sum();
        if self.role == Role::Remote && disk_bytes > REMOTE_DISK_BYTES_MAX {
            let reason = "the disks of a replicated VM can have at most 4 TiB in total";
            return Err(Error::Invalid(reason.into()));
        }
        let total_bytes = inputs.iter().map(|input| input.size).sum();
        progress.add_total(total_bytes);

        let lock = Lock::shared(self, progress)?;
        self.reserve_space()?;
        let sound = self.sound_blobs(progress)?;
        if sound.entries() > BLOBS_MAX {
            let reason = "it holds more than 16 TiB of distinct data; prune it or add a target";
            return Err(Error::Unsupported(reason.into()));
        }
        let mut writer = Writer {
            repository: self,
            progress,
            sound,
            packer: Packer::new(self, &lock, progress),
            deltas: DeltaSender::new(self),
            added: Mutex::default(),
            parent: None,
            stats: BackupStats {
                total_bytes,
                ..BackupStats::default()
            },
        };
        let tree = writer.write_tree(&inputs, streams, time);
        if let Err(Error::Cancelled | Error::Source { .. }) = tree {
            // Lets the next attempt reuse what was uploaded. A prune removes it otherwise.
            writer.packer.flush().ok();
        }
        let (tree, files) = tree?;
        writer.stats.stored_bytes = writer.packer.flush()?;

        let file = SnapshotFile {
            time,
            tree,
            paths: vec!["/".into()],
            hostname: request.name.clone(),
            tags: request.tags.clone(),
            limiquantix: Some(Extension {
                chunk_bytes: CHUNK_BYTES,
                metadata: request.metadata.clone(),
                files,
                stats: writer.stats,
            }),
        };
        progress.check()?;
        let id = self.publish(&file, &lock)?;
        Ok(file.into_info(id))
    }

    fn publish(&self, file: &SnapshotFile, lock: &Lock) -> Result<SnapshotId> {
        let (id, sealed) = self.encode(file);
        lock.check()?;
        // Only a lock that outlasts the write proves that no prune has missed the snapshot.
        let written = self.store.write(Kind::Snapshot, &id, sealed.into());
        if let Err(failure) = written.and_then(|()| lock.check()) {
            if let Err(error) = self.store.remove(Kind::Snapshot, &id) {
                tracing::warn!(%error, %id, "could not withdraw the snapshot of a failed backup");
            }
            return Err(failure);
        }
        Ok(SnapshotId(id))
    }
}

fn validate(request: &BackupRequest<'_>, sorted: &[&Disk<'_>]) -> Result<Timestamp> {
    let is_label = |text: &String| {
        (1..=NAME_BYTES_MAX).contains(&text.len()) && !text.contains(char::is_control)
    };
    // restic escapes quotes and backslashes in file names.
    let is_file_name = |name: &String| {
        is_label(name) && !name.contains(['/', '\\', '"']) && name != "." && name != ".."
    };
    let total = sorted
        .iter()
        .fold(0_u64, |sum, it| sum.saturating_add(it.size));
    let problem = if let Some(input) = sorted.iter().find(|it| !is_file_name(&it.name)) {
        &format!("{:?} is not a valid file name in a backup", input.name)
    } else if sorted.windows(2).any(|pair| pair[0].name == pair[1].name) {
        "the file names in a backup must be unique"
    } else if sorted.len() > NAMES_MAX || request.tags.len() > NAMES_MAX {
        "a backup can have at most 256 files and 256 tags"
    } else if !is_label(&request.name) || !request.tags.iter().all(is_label) {
        "the name and tags of a backup must have 1 to 255 bytes of printable text"
    } else if request.metadata.len() > METADATA_BYTES_MAX {
        "the metadata of a backup can have at most 64 KiB"
    } else if request
        .files
        .iter()
        .any(|it| it.1.len() as u64 > FILE_BYTES_MAX)
    {
        "a file in a backup can have at most 64 MiB"
    } else if total > BACKUP_BYTES_MAX {
        "the disks of a backup can have at most 16 TiB in total"
    } else if let Ok(time) = Timestamp::try_from(request.time) {
        return Ok(time);
    } else {
        "the time of the backup is out of range"
    };
    Err(Error::Invalid(problem.into()))
}

impl Disk<'_> {
    fn failure(&self, error: io::Error) -> Error {
        let name = self.name.clone();
        Error::Source { name, error }
    }
}

/// The chunks of a disk. Those in `to_read` still have the parent's ID, or the default.
struct Plan {
    content: Chunks,
    to_read: Vec<usize>,
}

struct Writer<'a> {
    repository: &'a Repository,
    progress: &'a Progress,
    sound: SoundBlobs<'a>,
    packer: Packer<'a>,
    deltas: Option<DeltaSender<'a>>,
    added: Mutex<HashSet<Id>>,
    /// The files of the parent snapshot that was needed last.
    parent: Option<(SnapshotId, Vec<Node>)>,
    stats: BackupStats,
}

impl Writer<'_> {
    fn write_tree(
        &mut self,
        inputs: &[&Disk<'_>],
        streams: &[Stream<'_>],
        time: Timestamp,
    ) -> Result<(Id, Vec<FileInfo>)> {
        // All disks release what they need not keep before the first one is read.
        let plans = inputs.iter().map(|input| self.plan_disk(input));
        let plans: Vec<_> = plans.collect::<Result<_>>()?;
        let mut nodes = Vec::new();
        for (input, plan) in inputs.iter().zip(plans) {
            nodes.push(Node {
                name: input.name.clone(),
                kind: "file".into(),
                mode: 0o600,
                mtime: time.to_string(),
                atime: time.to_string(),
                size: input.size,
                content: self.write_disk(input, plan)?,
                subtree: None,
            });
        }
        self.parent = None;
        let mut files = Vec::new();
        for node in &mut nodes {
            if let Some(stream) = streams.iter().find(|it| it.name == node.name) {
                (node.content, node.size) = self.write_stream(stream)?;
            }
            let (name, size) = (node.name.clone(), node.size);
            files.push(FileInfo { name, size });
        }
        if let Some(deltas) = &self.deltas {
            deltas.flush(&self.packer)?;
        }
        let encoded = Tree { nodes }.encode();
        let (id, compressed, length) = encoded.map_err(|it| Error::Invalid(it.to_string()))?;
        if !self.sound.contains(BlobKind::Tree, &id)? {
            let sealed = self.repository.cipher.seal(&compressed);
            self.packer.add(BlobKind::Tree, id, &sealed, length)?;
        }
        Ok((id, files))
    }

    fn write_stream(&mut self, stream: &Stream<'_>) -> Result<(Chunks, u64)> {
        let mut encoder = Encoder::default();
        stream.cut(&mut |chunk| {
            self.progress.check()?;
            let length = chunk.len() as u64;
            self.stats.total_bytes += length;
            self.stats.read_bytes += length;
            if self.stats.total_bytes > BACKUP_BYTES_MAX {
                return Err(Error::Invalid("a backup can have at most 16 TiB".into()));
            }
            self.progress.add_total(length);
            self.progress.advance(length);
            self.store(&mut encoder, chunk, None)
        })
    }

    fn plan_disk(&mut self, disk: &Disk<'_>) -> Result<Plan> {
        let parent = self.parent_file(disk)?;
        if let Some(parent) = &parent {
            self.sound
                .check_packs(parent.content.ids(), self.progress)?;
        }
        let zero = Extents::new(&disk.zero);
        let changed = Extents::new(disk.changes.as_ref().map_or(&[], |it| &it.extents));
        let (mut content, mut to_read, mut zero_id) = (Chunks::default(), Vec::new(), None);
        while (content.len() as u64) < disk.size.div_ceil(CHUNK_BYTES) {
            let number = content.len();
            let range = chunk_range(number, disk.size);
            let length = range.end - range.start;
            // This chunk, and the whole chunks that follow it up to `end`.
            let count_to = |end: u64| ((end.min(disk.size) - range.start) / CHUNK_BYTES).max(1);
            let next_change = changed
                .first_after(range.start)
                .map_or(u64::MAX, |it| it.start);
            let (id, count) = if let Some(extent) = zero.containing(&range) {
                let id = match zero_id {
                    Some(known) if length == CHUNK_BYTES => known,
                    _ => {
                        let zeros = &vec![0; length as usize];
                        self.store(&mut Encoder::default(), zeros, None)?
                    }
                };
                zero_id = Some(id);
                (id, count_to(extent.end))
            } else if let Some(parent) = &parent
                && range.end <= next_change
                && chunk_range(number, parent.size) == range
                && let Some((known, next)) = parent.content.run_at(number)
                && self.sound.contains(BlobKind::Data, &known)?
            {
                let count = count_to(next_change.min(parent.size).min(next as u64 * CHUNK_BYTES));
                self.stats.reused_bytes += count * length;
                (known, count)
            } else {
                let old = parent.as_ref().and_then(|it| it.content.get(number));
                content.push(old.filter(|it| *it != zero_chunk()).unwrap_or_default(), 1);
                to_read.push(number);
                self.stats.read_bytes += length;
                continue;
            };
            content.push(id, count as usize);
            self.progress.advance(count * length);
        }
        let mut start = 0;
        let needed = to_read.iter().map(|&it| chunk_range(it, disk.size));
        for next in needed.chain(std::iter::once(disk.size..disk.size)) {
            if start < next.start {
                let released = disk.source.release(start..next.start);
                released.map_err(|error| disk.failure(error))?;
            }
            start = next.end;
        }
        Ok(Plan { content, to_read })
    }

    fn write_disk(&self, disk: &Disk<'_>, Plan { content, to_read }: Plan) -> Result<Chunks> {
        let content = Mutex::new(content);
        for_each_with(
            &to_read,
            |(buffer, encoder): &mut (Vec<u8>, Encoder), &number| {
                self.progress.check()?;
                let range = chunk_range(number, disk.size);
                buffer.resize((range.end - range.start) as usize, 0);
                let read = disk.source.read_at(buffer, range.start);
                read.and_then(|()| disk.source.release(range))
                    .map_err(|error| disk.failure(error))?;
                let old = locked(&content).get(number);
                let id = self.store(encoder, buffer, old)?;
                locked(&content).set(number, id);
                self.progress.advance(buffer.len() as u64);
                Ok(())
            },
        )?;
        disk.source.confirm().map_err(|error| disk.failure(error))?;
        Ok(unlocked(content))
    }

    fn parent_file(&mut self, disk: &Disk<'_>) -> Result<Option<Node>> {
        let Some(Changes { parent, .. }) = disk.changes else {
            return Ok(None);
        };
        let nodes = match &mut self.parent {
            Some((loaded, nodes)) if *loaded == parent => nodes,
            slot => {
                let nodes = fixed_size_files(self.repository, &self.sound, parent);
                let nodes = nodes.or_else(|error| match error {
                    Error::NoSnapshot(_) | Error::Damaged(_) => {
                        tracing::warn!(%error, "the parent backup is unusable; reading all data");
                        Ok(Vec::new())
                    }
                    other => Err(other),
                })?;
                &mut slot.insert((parent, nodes)).1
            }
        };
        let position = nodes.iter().position(|node| node.name == disk.name);
        Ok(position.map(|at| nodes.swap_remove(at)))
    }

    /// `old` is the chunk that this one replaces.
    fn store(&self, encoder: &mut Encoder, plain: &[u8], old: Option<Id>) -> Result<Id> {
        let is_zero_chunk = plain.len() as u64 == CHUNK_BYTES && is_zero(plain);
        let id = if is_zero_chunk {
            zero_chunk()
        } else {
            hash(plain)
        };
        if !self.sound.contains(BlobKind::Data, &id)? && locked(&self.added).insert(id) {
            if let Some(deltas) = &self.deltas
                && let Some(base) = old.and_then(|it| self.sound.base(&it))
            {
                deltas.add(&self.packer, base, id, plain.to_vec())?;
            } else {
                encoder.add(&self.packer, BlobKind::Data, id, plain)?;
            }
        }
        Ok(id)
    }
}

fn fixed_size_files(
    repository: &Repository,
    sound: &SoundBlobs<'_>,
    id: SnapshotId,
) -> Result<Vec<Node>> {
    let file = repository.snapshot_file(id)?;
    if file
        .limiquantix
        .is_none_or(|it| it.chunk_bytes != CHUNK_BYTES)
    {
        return Ok(Vec::new());
    }
    Ok(sound.tree(&file.tree)?.nodes)
}

pub(crate) fn chunk_range(number: usize, size: u64) -> Range<u64> {
    let start = number as u64 * CHUNK_BYTES;
    start..size.min(start + CHUNK_BYTES)
}

/// Sorted extents that neither overlap nor touch.
struct Extents(Vec<Range<u64>>);

impl Extents {
    fn new(extents: &[Range<u64>]) -> Self {
        let mut sorted = Vec::from_iter(extents.iter().filter(|it| !it.is_empty()).cloned());
        sorted.sort_unstable_by_key(|it| it.start);
        sorted.dedup_by(|next, kept| {
            let touches = next.start <= kept.end;
            if touches {
                kept.end = kept.end.max(next.end);
            }
            touches
        });
        Self(sorted)
    }

    fn first_after(&self, offset: u64) -> Option<&Range<u64>> {
        self.0.get(self.0.partition_point(|it| it.end <= offset))
    }

    fn containing(&self, range: &Range<u64>) -> Option<&Range<u64>> {
        let first = self.first_after(range.start);
        first.filter(|it| it.start <= range.start && range.end <= it.end)
    }
}
