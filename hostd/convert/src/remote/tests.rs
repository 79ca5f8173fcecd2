//! Compares remote disks with a model, and counts their requests.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::{FutureExt, StreamExt};
use hostd_testing::Random;
use tempfile::TempDir;
use vmm::disk::content::vmdk_parser::{Parser, Reply};

use super::Priority::{Background, Demand};
use super::spool::Budget;
use super::{Batch, Depth, Reader, RemoteDisk, RemoteError, Run, Runs};
use crate::Progress;
use crate::convert::{ConvertError, Converter, Found, Job};
use crate::fixtures::DeltaFormat::{self, SeSparse, VmfsSparse};
use crate::fixtures::{EsxiDisk, MemoryFiles, OpenConverter, vmdk_image};

const MIB: usize = 1 << 20;
const GRAIN: usize = 64 << 10;

/// Sectors that all differ.
fn sectors(random: &mut Random, length: usize) -> Vec<u8> {
    let mut bytes = vec![0x55_u8; length];
    for sector in bytes.chunks_mut(512) {
        sector[..8].copy_from_slice(&random.below(usize::MAX).to_le_bytes());
    }
    bytes
}

/// A disk with a snapshot of each format. A fifth of the scattered writes are zeroes.
fn random_disk(
    random: &mut Random,
    size: usize,
    formats: &[DeltaFormat],
    writes: usize,
) -> EsxiDisk {
    let mut disk = EsxiDisk::new("web", size as u64);
    for &format in formats {
        let grain: usize = if format == SeSparse { 4096 } else { 512 };
        let mut all: Vec<(u64, Vec<u8>)> = Vec::new();
        for _ in 0..writes {
            let at = random.below(size / grain) * grain;
            let length = ((1 + random.below(3)) * grain).min(size - at);
            let bytes = match random.below(5) {
                0 => vec![0; length],
                _ => sectors(random, length),
            };
            all.push((at as u64, bytes));
        }
        let all: Vec<_> = all.iter().map(|(at, it)| (*at, &it[..])).collect();
        disk.snapshot(format, &all);
    }
    disk
}

struct Lab {
    remote: RemoteDisk,
    server: Arc<MemoryFiles>,
    folder: TempDir,
}

impl Lab {
    fn new(disk: &EsxiDisk, base: Option<&[u8]>) -> Self {
        Self::edited(disk, base, "", "")
    }

    /// Replaces text in the descriptors. The base disk is on another datastore than its snapshots,
    /// and has no extent file without `base`.
    fn edited(disk: &EsxiDisk, base: Option<&[u8]>, from: &str, to: &str) -> Self {
        let (mut files, mut descriptors) = (disk.files(), Vec::new());
        files.extend(base.map(|base| (disk.flat_name(), base.to_vec())));
        for (name, bytes) in &mut files {
            let folder = if name.contains("-0") {
                "[a] web/"
            } else {
                "[b] "
            };
            name.insert_str(0, folder);
            if bytes.starts_with(b"# Disk") {
                let text = String::from_utf8(bytes.clone()).unwrap().replace(from, to);
                *bytes = text
                    .replace("\"web.vmdk", "\"/vmfs/volumes/5f/web.vmdk")
                    .into_bytes();
                descriptors.insert(0, name.clone());
            }
        }
        let folder = tempfile::tempdir().unwrap();
        let server = Arc::new(MemoryFiles::new(files));
        let remote = RemoteDisk {
            reader: Reader::new(Arc::new(OpenConverter), folder.path().to_owned()),
            files: server.clone(),
            descriptors,
        };
        Self {
            remote,
            server,
            folder,
        }
    }

    /// Reads the disk as an on-demand copy does: four reads of 4 MiB at a time.
    async fn copy(&self) -> Result<Vec<u8>, RemoteError> {
        let chain = self.remote.open().await?;
        self.server.take_counts();
        let (size, mut parts) = (chain.size() as usize, Vec::<Vec<u8>>::new());
        let offsets: Vec<usize> = (0..size).step_by(4 * MIB).collect();
        for offsets in offsets.chunks(4) {
            let read = |at: usize| chain.read_at(at as u64, (size - at).min(4 * MIB), Background);
            parts.extend(try_join_all(offsets.iter().copied().map(read)).await?);
        }
        Ok(parts.concat())
    }
}

async fn collect(mut runs: Runs) -> Result<Vec<Batch>, RemoteError> {
    let mut batches = Vec::new();
    while let Some(batch) = runs.next().await? {
        assert!(batch.cursor <= runs.total_bytes());
        batches.push(batch);
    }
    Ok(batches)
}

fn apply(mut disk: Vec<u8>, batches: &[Batch]) -> Vec<u8> {
    for run in batches.iter().flat_map(|batch| &batch.runs) {
        let (offset, bytes) = match run {
            Run::Data { offset, bytes } => (*offset, bytes.to_vec()),
            Run::Zeroes { offset, length } => (*offset, vec![0; *length as usize]),
        };
        assert!(!bytes.is_empty() && (offset as usize | bytes.len()).is_multiple_of(512));
        disk[offset as usize..][..bytes.len()].copy_from_slice(&bytes);
    }
    disk
}

fn model(disk: &EsxiDisk, base: &[u8]) -> Vec<u8> {
    let mut content = base.to_vec();
    disk.apply(&mut content);
    content
}

#[tokio::test]
async fn reads_and_resumed_runs_equal_the_model() {
    for (seed, size) in [(1, 8192), (2, MIB), (3, 5 * MIB), (4, 17 * MIB + 4096)] {
        let mut random = Random(seed);
        let base = sectors(&mut random, size);
        let mut disk = random_disk(&mut random, size, &[SeSparse, VmfsSparse, SeSparse], 100);
        disk.snapshot(SeSparse, &[]);
        disk.snapshot(SeSparse, &[(4096, &base[..size / 3 / 4096 * 4096])]);
        let (lab, expected) = (Lab::new(&disk, Some(&base[..])), model(&disk, &base));
        assert!(lab.copy().await.unwrap() == expected, "seed {seed}");
        let chain = lab.remote.open().await.unwrap();
        for priority in [Demand, Demand, Background].repeat(10) {
            let at = random.below(size);
            let length = random.below((size - at).min(MIB) + 1);
            let bytes = chain.read_at(at as u64, length, priority).await.unwrap();
            assert!(bytes == expected[at..][..length], "seed {seed} at {at}");
        }
        assert!(chain.read_at(size as u64, 1, Demand).await.is_err());

        for (depth, before) in [(Depth::All, vec![0xee; size]), (Depth::Top(5), base)] {
            let layers = lab.remote.layers(depth).await.unwrap();
            let batches = collect(layers.runs_in_windows(0, 32)).await.unwrap();
            assert!(apply(before.clone(), &batches) == expected, "seed {seed}");
            for _ in 0..4 {
                // Some batches after the checkpoint may have reached the disk too.
                let saved = random.below(batches.len());
                let written = batches.len().min(saved + 1 + random.below(3));
                let crashed = apply(before.clone(), &batches[..written]);
                let layers = lab.remote.layers(depth).await.unwrap();
                let rest = collect(layers.runs(batches[saved].cursor)).await.unwrap();
                assert!(apply(crashed, &rest) == expected, "seed {seed} at {saved}");
            }
        }
    }
}

#[tokio::test]
async fn what_no_layer_stores_is_zero() {
    let mut random = Random(1);
    let (base, disk) = (
        sectors(&mut random, MIB),
        random_disk(&mut random, MIB, &[SeSparse], 20),
    );
    for (from, to, kept) in [
        ("RW 2048 VMFS ", "RW 1024 VMFS ", MIB / 2),
        ("flat.vmdk\"", "flat.vmdk\"\nRW 8 ZERO", MIB),
        ("RW 2048 VMFS ", "RW 2048 ZERO ", 0),
        ("parent", "other", 0),
    ] {
        let lab = Lab::edited(&disk, Some(&base[..]), from, to);
        let mut visible = base[..kept].to_vec();
        visible.resize(MIB, 0);
        let expected = model(&disk, &visible);
        assert!(lab.copy().await.unwrap() == expected, "{to}");
        let runs = lab.remote.layers(Depth::All).await.unwrap().runs(0);
        let batches = collect(runs).await.unwrap();
        assert!(apply(vec![0xee; MIB], &batches) == expected, "{to}");
    }
}

#[tokio::test]
async fn unmapped_grains_hide_the_parent_and_have_stable_cursors() {
    let mut disk = EsxiDisk::new("web", 16384);
    disk.snapshot(SeSparse, &[(4096, &[0; 8192][..]), (0, &[1; 4096][..])]);
    let lab = Lab::new(&disk, Some(&[7; 16384][..]));
    let chain = lab.remote.open().await.unwrap();
    assert_eq!(chain.known_zeroes(4096, 12288), 0);
    for (at, expected) in [(0, (false, 4096)), (4096, (true, 8192))] {
        let range = chain.allocation(at, 12288, Demand).await.unwrap();
        assert_eq!((range.zero, range.length), expected);
    }
    assert_eq!(chain.known_zeroes(4096, 12288), 8192);
    let runs = lab.remote.layers(Depth::All).await.unwrap().runs(0);
    let batches = collect(runs).await.unwrap();
    let cursors: Vec<u64> = batches.iter().map(|it| it.cursor).collect();
    assert_eq!(cursors, [16384, 16896, 49664, 53760]);
    let beyond = lab.remote.layers(Depth::All).await.unwrap().runs(53761);
    assert!(matches!(
        collect(beyond).await,
        Err(RemoteError::OutOfRange)
    ));
}

#[tokio::test]
async fn a_delta_takes_few_requests_at_any_disk_size_and_needs_no_base() {
    for (format, gib) in [(SeSparse, 1), (SeSparse, 5000), (VmfsSparse, 100)] {
        let lab = Lab::new(
            &random_disk(&mut Random(1), gib << 30, &[format], 100),
            None,
        );
        let links = lab.remote.inspect().await.unwrap();
        assert_eq!(links[0].parent_cid, Some(0x0a0a_0a00));
        assert_eq!(links[1].extent_paths(), ["[b] web-flat.vmdk"]);
        assert_eq!(lab.server.take_counts().0, 2);

        let layers = lab.remote.layers(Depth::Top(1)).await.unwrap();
        let total = layers.total_bytes() as usize;
        assert!(lab.server.take_counts().0 <= 6 && total < 5 * MIB);
        let batches = collect(layers.runs(0)).await.unwrap();
        assert!(batches.iter().map(|it| it.runs.len()).sum::<usize>() > 90);
        let (requests, bytes) = lab.server.take_counts();
        assert!(requests == 2 && bytes < 2 * total, "{requests}, {bytes}");

        let Err(RemoteError::Source(error)) = lab.copy().await else {
            panic!("the server's error was lost");
        };
        assert!(error.is::<io::Error>());
    }
}

#[tokio::test]
async fn scattered_deltas_cost_less_than_twice_a_flat_disk() {
    let (mut random, size) = (Random(1), 32 * MIB);
    let base = sectors(&mut random, size);
    let disk = random_disk(&mut random, size, &[SeSparse, VmfsSparse, SeSparse], 1000);
    let (mut lab, expected) = (Lab::new(&disk, Some(&base[..])), model(&disk, &base));
    assert!(lab.copy().await.unwrap() == expected);
    let (requests, bytes) = lab.server.take_counts();
    // Eight requests for the base, and 2, 1 and 2 for the deltas.
    assert!(
        requests == 13 && bytes < size * 3 / 2,
        "{requests}, {bytes}"
    );

    // Without enough space, the copy is only slower.
    let budget = Arc::new(Budget::new(lab.folder.path().to_owned(), 5 << 20));
    lab.remote.reader.budget = budget.clone();
    assert!(lab.copy().await.unwrap() == expected);
    assert!(lab.server.take_counts().0 > requests);
    assert_eq!(budget.used.load(Relaxed), 0);
}

#[tokio::test]
async fn a_guest_read_does_not_wait_for_background_requests() {
    let mut random = Random(1);
    let (base, disk) = (
        sectors(&mut random, 20 * MIB),
        random_disk(&mut random, 20 * MIB, &[SeSparse], 200),
    );
    let lab = Lab::new(&disk, Some(&base[..]));
    let stall = lab.server.background.write().await;
    let chain = lab.remote.open().await.unwrap();
    let layers = lab.remote.layers(Depth::All).await.unwrap();
    lab.server.take_counts();
    let _runs = layers.runs(0);
    let mut background = Box::pin(chain.read_at(0, MIB, Background));
    assert!(background.as_mut().now_or_never().is_none());
    let guest = async {
        // The runs have four requests in flight, and the read has one.
        let mut stalled = 0;
        while stalled < 5 {
            tokio::task::yield_now().await;
            stalled += lab.server.take_counts().0;
        }
        chain.read_at(0, MIB, Demand).await.unwrap()
    };
    let bytes = tokio::time::timeout(Duration::from_secs(30), guest)
        .await
        .unwrap();
    assert!(bytes == model(&disk, &base)[..MIB]);
    drop(stall);
    assert!(background.await.unwrap() == bytes);
}

#[tokio::test]
async fn foreign_files_and_broken_chains_are_refused() {
    let disk = random_disk(&mut Random(1), 8192, &[SeSparse], 1);
    for (from, to, cause) in [
        ("web-flat", "../db/db-flat", "not a VMDK file beside it"),
        ("web-flat.vmdk", "web.nvram", "not a VMDK file beside it"),
        ("\"web.vmdk", "\"db.vmdk", "that the server lists"),
        ("\nCID=0a0a0a00", "\nCID=1", "CID mismatch"),
        ("RW 16", "RW 32", "shorter than"),
        (" VMFS ", " VMFSRDM ", "raw device mapping"),
    ] {
        let lab = Lab::edited(&disk, Some(&[7; 8192][..]), from, to);
        let error = lab.copy().await.unwrap_err().to_string();
        assert!(error.contains(cause), "{to}: {error}");
    }
    let long = Lab::edited(&disk, None, "#DDB", &"#".repeat(9000));
    assert_eq!(long.remote.inspect().await.unwrap().len(), 2);
}

/// A parser with the fault of this number.
#[derive(Debug)]
struct Faulty(u8);

impl Converter for Faulty {
    fn run(
        &self,
        _: Job,
        _: &File,
        _: Option<&File>,
        _: Option<&Progress>,
    ) -> Result<Found, ConvertError> {
        unreachable!("remote disks only start parsers")
    }

    fn start_parser(&self, socket: File) -> Result<Box<dyn Send + Sync>, ConvertError> {
        let fault = self.0;
        Ok(Box::new(std::thread::spawn(move || {
            super::sandbox::serve_with(socket, |request, input| {
                let (mut reply, mut output) = Parser::default().answer(request, input);
                match (fault, &mut reply) {
                    (0, it) => *it = Reply::Missing(0..1),
                    (1, it) => *it = Reply::Missing(0..u64::MAX),
                    (2, it) => *it = Reply::Refused("\x1b[2J".repeat(1000)),
                    (3, _) => output = vec![0; 9 * MIB],
                    (4, Reply::Descriptor(it)) => it.extents[0].2 = u64::MAX,
                    (5, Reply::Header(it)) => it.coverage = 0,
                    (6, Reply::Header(it)) => it.table_bytes = u64::MAX,
                    (7, Reply::Header(it)) => it.directory_at = u64::MAX,
                    (8, Reply::Integers) => output = output.repeat(2),
                    (9..=11, Reply::Integers) if output.len() == 24 => {
                        output[8 * usize::from(fault - 9) + 7] = 0xff;
                    }
                    _ => {}
                }
                (reply, output)
            })
        })))
    }
}

#[tokio::test]
async fn invalid_replies_of_the_parser_are_errors() {
    let mut disk = EsxiDisk::new("web", 8192);
    disk.snapshot(SeSparse, &[(0, &[1; 4096][..])]);
    let mut lab = Lab::new(&disk, Some(&[7; 8192][..]));
    for fault in 0..12 {
        lab.remote.reader.converter = Arc::new(Faulty(fault));
        let error = lab.copy().await.unwrap_err().to_string();
        assert!(error.len() < 500 && !error.contains('\x1b'), "{fault}");
    }
    lab.remote.reader.converter = Arc::new(Faulty(12));
    assert_eq!(lab.copy().await.unwrap().len(), 8192);
}

/// An export with these grains in this order, and its disk.
fn export(size: usize, grains: &[usize]) -> (Vec<u8>, Vec<u8>) {
    let (mut stream, mut disk) = (vmdk_image(size as u64, &[]), vec![0_u8; size]);
    let overhead = stream.len();
    stream[64..72].copy_from_slice(&(overhead / 512).to_le_bytes());
    for &number in grains {
        let data = sectors(&mut Random(number as u64), GRAIN.min(size - number * GRAIN));
        disk[number * GRAIN..][..data.len()].copy_from_slice(&data);
        stream.extend((number * GRAIN / 512).to_le_bytes());
        stream.extend_from_slice(&vmdk_image(size as u64, &data)[overhead + 8..]);
    }
    stream.extend([0_u8; 512]);
    (stream, disk)
}

async fn decode(stream: &[u8], size: usize, cursor: u64) -> Result<Vec<Batch>, RemoteError> {
    let parts: Vec<Result<Bytes, RemoteError>> = stream
        .chunks(999)
        .map(Bytes::copy_from_slice)
        .map(Ok)
        .collect();
    let reader = Reader::new(Arc::new(OpenConverter), "unused".into());
    let body = futures_util::stream::iter(parts).boxed();
    collect(reader.stream("disk-0.vmdk", body, size as u64, cursor)).await
}

#[tokio::test]
async fn an_export_defines_every_byte_and_can_skip_to_a_cursor() {
    let size = 100 * GRAIN + 512;
    for grains in [
        vec![],
        vec![0, 7],
        (2..80).chain([100]).collect::<Vec<usize>>(),
    ] {
        let (stream, disk) = export(size, &grains);
        let batches = decode(&stream, size, 0).await.unwrap();
        for (saved, batch) in batches.iter().enumerate() {
            let rest = decode(&stream, size, batch.cursor).await.unwrap();
            assert!(apply(apply(vec![0xee; size], &batches[..=saved]), &rest) == disk);
        }
    }
}

#[tokio::test]
async fn a_truncated_unordered_or_resized_export_is_refused() {
    let stream = export(MIB, &[3, 15]).0;
    for length in [
        0,
        600,
        stream.len() - 1100,
        stream.len() - 512,
        stream.len() - 1,
    ] {
        let result = decode(&stream[..length], MIB, 0).await;
        assert!(matches!(result, Err(RemoteError::Truncated)), "{length}");
    }
    let error = decode(&stream, 2 * MIB, 0).await.unwrap_err();
    assert!(error.to_string().contains("instead of"), "{error}");
    let error = decode(&export(MIB, &[3, 2]).0, MIB, 0).await.unwrap_err();
    assert!(error.to_string().contains("out of order"), "{error}");
}

#[tokio::test]
async fn an_export_with_endless_metadata_is_refused() {
    let mut stream = export(MIB, &[]).0;
    let marker = stream.len() - 512;
    // A grain table of 2 TiB.
    stream[marker + 4] = 1;
    stream[marker + 12] = 1;
    stream.resize(3 * MIB + super::stream::OVERHEAD_MAX as usize, 0);
    let error = decode(&stream, MIB, 0).await.unwrap_err();
    assert!(error.to_string().contains("too long"), "{error}");
}
