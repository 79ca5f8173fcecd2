//! Backups that rely on the host's cache of the index.

use super::s3_server::{Server, open};
use super::*;
use crate::index::{BlobKind, Index};

fn cached(fixture: &Fixture, repository: Repository) -> Repository {
    let repository = repository.with_cache(fixture.directory.path().join("cache"));
    assert_eq!(
        repository.update_cache(true, &Progress::default()).unwrap(),
        0
    );
    repository
}

/// Stores `count` small blobs that depend on the seed, in packs of 32. Returns their IDs.
pub(super) fn add_blobs(repository: &Repository, seed: u8, count: usize) -> Vec<Id> {
    let progress = &Progress::default();
    let lock = crate::lock::Lock::shared(repository, progress).unwrap();
    let packer = crate::pack::Packer::new(repository, &lock, progress).with_pack_blobs(32);
    let mut encoder = crate::pack::Encoder::default();
    let add = |blob: &[u8]| {
        let id = crate::crypto::hash(blob);
        encoder.add(&packer, BlobKind::Data, id, blob).unwrap();
        id
    };
    let ids = noise(seed, 16 * count).chunks(16).map(add).collect();
    packer.flush().unwrap();
    ids
}

#[test]
fn the_cache_finds_exactly_the_stored_blobs() {
    let (fixture, progress) = (Fixture::new(), &Progress::default());
    let mut ids = add_blobs(&fixture.repository, 1, 300);
    let repository = cached(&fixture, fixture.repository.clone());
    // The index files stay listed, so the answers come from the cache.
    (fixture.files(Kind::Index).iter()).for_each(|it| fs::write(it, "").unwrap());
    ids.extend(add_blobs(&repository, 2, 10));
    let sound = repository.sound_blobs(progress).unwrap();
    assert_eq!(sound.entries(), 310);
    for id in &ids {
        assert!(sound.contains(BlobKind::Data, id) && !sound.contains(BlobKind::Tree, id));
    }
    for id in [Id::default(), Id::new([0xff; 32]), Id::random()] {
        assert!(!sound.contains(BlobKind::Data, &id));
    }
}

#[test]
fn a_cached_backup_reads_no_known_index_file_and_lists_no_packs() {
    let fixture = Fixture::new();
    let (server, config) = Server::start(&fixture);
    let (mut disk, other) = (noise(1, 3 * MIB), noise(2, MIB));
    let parent = back_up(&fixture.repository, &disk).unwrap().id;
    back_up(&fixture.repository, &other).unwrap();
    let repository = cached(&fixture, open(&config));
    server.requests.lock().unwrap().clear();

    disk[..MIB].copy_from_slice(&other);
    repository
        .update_cache(false, &Progress::default())
        .unwrap();
    let made = back_up_changes(&repository, &disk, parent, &[(0, 1)]);
    assert_eq!(made.stats.reused_bytes, 2 * CHUNK_BYTES);
    assert!(
        made.stats.stored_bytes < 4096,
        "the other VM's chunk is reused"
    );
    let requests = server.requests.lock().unwrap().clone();
    let is_index_file = |it: &String| {
        it.strip_prefix("GET index/")
            .is_some_and(|id| !id.is_empty())
    };
    assert!(
        !(requests.iter()).any(|it| it == "GET data/" || is_index_file(it)),
        "{requests:?}"
    );
    assert_restores(&fixture.repository, made.id, &disk);
}

#[test]
fn the_cache_is_not_trusted_after_a_prune_or_reported_damage() {
    let (fixture, disk) = (Fixture::new(), noise(1, MIB));
    let other_host = &fixture.repository;
    let mut id = back_up(other_host, &disk).unwrap().id;
    let events: [&dyn Fn(SnapshotId); 3] = [
        &|id| {
            other_host.forget(id).unwrap();
            prune(other_host).unwrap();
        },
        &|id| {
            let index = Index::load(other_host, &Progress::default()).unwrap();
            let path = fixture.root().join(Kind::Index.path(&index.files[0]));
            fs::write(path, "damaged").unwrap();
            other_host.verify(id, &Progress::default()).unwrap_err();
        },
        &|id| {
            let packs = fixture.files(Kind::Pack);
            packs.iter().for_each(|it| fs::remove_file(it).unwrap());
            other_host.verify(id, &Progress::default()).unwrap_err();
        },
    ];
    for event in events {
        let repository = cached(&fixture, other_host.clone());
        event(id);
        let made = back_up_changes(&repository, &disk, id, &[]);
        assert!(made.stats.stored_bytes > CHUNK_BYTES);
        assert_restores(other_host, made.id, &disk);
        id = made.id;
    }
}

#[test]
fn a_truncated_cache_is_ignored() {
    let (fixture, disk) = (Fixture::new(), noise(1, MIB));
    let parent = back_up(&fixture.repository, &disk).unwrap().id;
    let repository = cached(&fixture, fixture.repository.clone());
    let path = fixture.directory.path().join("cache").join(repository.id());
    let bytes = fs::read(&path).unwrap();
    fs::write(path, &bytes[..bytes.len() - 1]).unwrap();
    let made = back_up_changes(&repository, &disk, parent, &[]);
    assert_eq!(made.stats.reused_bytes, CHUNK_BYTES);
}

#[test]
fn a_prune_tells_other_hosts_about_a_lost_pack() {
    let (fixture, disk) = (Fixture::new(), noise(1, MIB));
    let other_host = &fixture.repository;
    let parent = back_up(other_host, &disk).unwrap().id;
    let repository = cached(&fixture, other_host.clone());
    // This prune reads no pack, and rewrites no index file because it fails first.
    let packs = fixture.files(Kind::Pack);
    packs.iter().for_each(|it| fs::remove_file(it).unwrap());
    fixture.flip_a_bit(Kind::Snapshot);
    prune(other_host).unwrap_err();
    let made = back_up_changes(&repository, &disk, parent, &[]);
    assert!(made.stats.stored_bytes > CHUNK_BYTES);
    assert_restores(other_host, made.id, &disk);
}
