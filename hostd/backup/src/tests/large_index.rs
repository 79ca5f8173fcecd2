//! The memory that a site needs at the peak of the simulated week in `deltas`.
//!
//! The index files, trees and snapshots have their real sizes. Data packs are only listed.
//! `docs/benchmarks/backup.md` has the command, with the daemon's allocator settings.

use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

use jiff::Timestamp;

use super::*;
use crate::crypto::hash;
use crate::index::{Blob, BlobKind, Index, IndexFile, IndexPack};
use crate::lock::Lock;
use crate::pack::{INDEX_FILE_BLOBS, PACK_OVERHEAD_BYTES, Packer};
use crate::snapshot::SnapshotFile;
use crate::tree::Node;

const POINTS: usize = 100;
const RETAINED: usize = 46;
const PACK_CHUNKS: usize = 16;
const PACK_BYTES: u64 = PACK_OVERHEAD_BYTES + PACK_CHUNKS as u64 * (CHUNK_BYTES + 37);
/// Half of a host's reserve.
const HEAP_MIB_MAX: u64 = 256;

#[test]
fn a_large_index_is_mapped_from_the_cache_directory() {
    let fixture = Fixture::new();
    let cache = fixture.directory.path().join("cache");
    let repository = fixture.repository.with_cache(cache.clone());
    let mut index = Index::load(&repository, &Progress::default()).unwrap();
    let blob = pack(0).blobs[0];
    (0..200_000).for_each(|_| index.add_cached((pack_id(0), PACK_BYTES), blob.id, blob));
    let maps = || fs::read_to_string("/proc/self/maps").unwrap();
    assert!(maps().contains(cache.to_str().unwrap()));
    index.sort();
    assert_eq!(index.entries.len(), 1);
    assert!(!maps().contains(cache.to_str().unwrap()));
}

#[test]
fn a_table_keeps_its_values_whether_or_not_its_files_can_be_created() {
    let file = tempfile::NamedTempFile::new().unwrap();
    for directory in [file.path().parent().unwrap(), file.path()] {
        let mut table = crate::table::Table::new(Some(directory.to_owned()), 1);
        let values = (0..6000).map(|it| [it; 999]);
        values.clone().for_each(|it| table.push(it));
        assert!(table.iter().copied().eq(values));
        table.swap(0, 5999);
        table.retain(|it| it[0] < 2);
        assert!(*table == [[1; 999], [0; 999]]);
    }
}

#[test]
#[ignore = "measurement"]
fn figures_of_memory_at_the_peak_of_the_week() {
    let gib: usize = std::env::var("LQX_BACKUP_GIB").map_or(100, |it| it.parse().unwrap());
    let (fixture, progress) = (Fixture::new(), &Progress::default());
    let (mut plain, packs) = (fixture.repository.clone(), (gib << 10) / PACK_CHUNKS);
    plain.store = Arc::new(Listed(plain.store, vec![true; POINTS * packs].into()));
    let points = Vec::from_iter((0..POINTS).map(|it| add_point(&plain, it, packs)));
    for expired in &points[RETAINED..] {
        plain.forget(*expired).unwrap();
    }
    let cache = fixture.directory.path().join("cache");
    let site = plain.with_cache(cache).with_priority();
    let peaks = [
        heap_mib("survey", || site.update_cache(true, progress)),
        heap_mib("check", || site.check_complete(points[0], progress)),
        heap_mib("prune", || {
            let report = site.prune_before(SystemTime::UNIX_EPOCH, progress)?;
            assert!(report.freed_bytes > report.remaining_bytes, "{report:?}");
            Ok(())
        }),
        heap_mib("check after it", || {
            site.check_complete(points[0], progress)
        }),
    ];
    assert!(peaks.iter().all(|it| *it <= HEAP_MIB_MAX), "{peaks:?}");
}

/// The peak of the memory that the kernel cannot reclaim. Also prints that of mapped files.
fn heap_mib<T: Send>(label: &str, work: impl FnOnce() -> Result<T> + Send) -> u64 {
    let (mut peaks, began) = ([0_u64; 2], Instant::now());
    thread::scope(|scope| {
        let worker = scope.spawn(work);
        while !worker.is_finished() {
            let status = fs::read_to_string("/proc/self/status").unwrap();
            for (peak, name) in peaks.iter_mut().zip(["RssAnon:", "RssFile:"]) {
                let mut words = status.split_whitespace().skip_while(|it| *it != name);
                *peak = (words.nth(1).unwrap().parse::<u64>().unwrap() >> 10).max(*peak);
            }
            thread::sleep(Duration::from_millis(5));
        }
        worker.join().unwrap().unwrap();
    });
    let ([heap, files], elapsed) = (peaks, began.elapsed());
    println!("{label}: {heap} MiB anonymous, {files} MiB of files, {elapsed:.0?}");
    heap
}

/// Adds a recovery point that shares no chunk with the others.
fn add_point(repository: &Repository, point: usize, packs: usize) -> SnapshotId {
    let node = format!(r#"{{"name":"{DISK}","type":"file"}}"#);
    let mut node: Node = serde_json::from_str(&node).unwrap();
    let numbers = Vec::from_iter(point * packs..(point + 1) * packs);
    for batch in numbers.chunks(INDEX_FILE_BLOBS / PACK_CHUNKS) {
        let packs = Vec::from_iter(batch.iter().copied().map(pack));
        for blob in packs.iter().flat_map(|it| &it.blobs) {
            node.content.push(blob.id, 1);
            node.size += CHUNK_BYTES;
        }
        repository.save(Kind::Index, &IndexFile { packs }).unwrap();
    }
    let (tree, text, length) = crate::tree::Tree { nodes: vec![node] }.encode().unwrap();
    let (progress, sealed) = (Progress::default(), repository.cipher.seal(&text));
    let lock = Lock::shared(repository, &progress).unwrap();
    let packer = Packer::new(repository, &lock, &progress);
    packer.add(BlobKind::Tree, tree, &sealed, length).unwrap();
    packer.flush().unwrap();
    let file = SnapshotFile {
        time: Timestamp::now(),
        tree,
        paths: Vec::new(),
        hostname: "db".into(),
        tags: Vec::new(),
        limiquantix: None,
    };
    SnapshotId(repository.save(Kind::Snapshot, &file).unwrap())
}

fn pack(number: usize) -> IndexPack {
    let blob = |at: usize| Blob {
        id: hash(&(number * PACK_CHUNKS + at).to_le_bytes()),
        kind: BlobKind::Data,
        offset: (at * MIB) as u32,
        length: MIB as u32,
        uncompressed_length: 0,
    };
    IndexPack {
        id: pack_id(number),
        blobs: (0..PACK_CHUNKS).map(blob).collect(),
        received: None,
    }
}

fn pack_id(number: usize) -> Id {
    let mut bytes = [0; 32];
    bytes[24..].copy_from_slice(&number.to_be_bytes());
    Id::new(bytes)
}

/// A store that also lists the numbered packs whose flags are set.
struct Listed(Arc<dyn Store>, Mutex<Vec<bool>>);

impl Store for Listed {
    fn prepare(&self) -> Result<()> {
        self.0.prepare()
    }

    fn list(&self, kind: Kind) -> Result<Vec<(Id, u64)>> {
        let (mut files, flags) = (self.0.list(kind)?, self.1.lock().unwrap());
        if kind == Kind::Pack {
            let numbers = (0..flags.len()).filter(|it| flags[*it]);
            files.extend(numbers.map(|it| (pack_id(it), PACK_BYTES)));
        }
        Ok(files)
    }

    fn read(&self, kind: Kind, id: &Id, part: Part) -> Result<Option<Vec<u8>>> {
        self.0.read(kind, id, part)
    }

    fn write(&self, kind: Kind, id: &Id, data: Bytes) -> Result<()> {
        self.0.write(kind, id, data)
    }

    fn remove(&self, kind: Kind, id: &Id) -> Result<()> {
        let number = usize::from_be_bytes(*id.bytes().last_chunk().unwrap());
        if kind != Kind::Pack || pack_id(number) != *id {
            return self.0.remove(kind, id);
        }
        self.1.lock().unwrap()[number] = false;
        Ok(())
    }

    fn remove_partial_files(&self) -> Result<()> {
        self.0.remove_partial_files()
    }
}
