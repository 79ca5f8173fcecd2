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
    ids.extend(add_blobs(&repository, 2, 10));
    let sound = repository.sound_blobs(progress).unwrap();
    assert_eq!(sound.entries(), 310);
    for id in &ids {
        assert!(
            sound.contains(BlobKind::Data, id).unwrap()
                && !sound.contains(BlobKind::Tree, id).unwrap()
        );
    }
    for id in [Id::default(), Id::new([0xff; 32]), Id::random()] {
        assert!(!sound.contains(BlobKind::Data, &id).unwrap());
    }
}

#[test]
fn a_cached_backup_reads_only_the_index_files_that_it_needs_and_lists_no_packs() {
    let fixture = Fixture::new();
    let (server, config) = Server::start(&fixture);
    let (mut disk, other) = (noise(1, 3 * MIB), noise(2, MIB));
    let parent = back_up(&fixture.repository, &disk).unwrap().id;
    back_up(&fixture.repository, &other).unwrap();
    let needed = fixture.files(Kind::Index).len();
    add_blobs(&fixture.repository, 3, 10);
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
        !(requests.iter()).any(|it| it == "GET data/"),
        "{requests:?}"
    );
    assert_eq!(
        requests.iter().filter(|it| is_index_file(it)).count(),
        needed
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

#[test]
fn a_backup_into_an_incomplete_copy_of_the_repository_is_restorable() {
    let (fixture, disk) = (Fixture::new(), noise(1, MIB));
    let remove: fn(&PathBuf) = |it| fs::remove_file(it).unwrap();
    let truncate: fn(&PathBuf) = |it| fs::write(it, &fs::read(it).unwrap()[..50]).unwrap();
    let zero: fn(&PathBuf) = |it| fs::write(it, vec![0; fs::read(it).unwrap().len()]).unwrap();
    let losses = [
        (Kind::Index, zero),
        (Kind::Pack, remove),
        (Kind::Pack, truncate),
        (Kind::Index, remove),
        (Kind::Index, truncate),
    ];
    for (kind, lose) in losses {
        for cache_covers_parent in [true, false] {
            let mut repository = cached(&fixture, fixture.repository.clone());
            let parent = back_up(&repository, &disk).unwrap().id;
            if cache_covers_parent {
                repository = cached(&fixture, repository);
            }
            let incomplete = || repository.incomplete_ids(&Progress::default()).unwrap();
            assert!(incomplete().is_empty());
            lose(&fixture.files(kind)[0]);
            let made = back_up_changes(&repository, &disk, parent, &[]).id;
            assert!(!incomplete().contains(&made));
            assert_restores(&repository, made, &disk);
            repository.forget(parent).unwrap();
            repository.forget(made).unwrap();
            prune(&repository).unwrap();
        }
    }
}

#[test]
fn many_packs_are_checked_with_one_listing() {
    let (fixture, progress) = (Fixture::new(), &Progress::default());
    let (server, config) = Server::start(&fixture);
    let ids = add_blobs(&fixture.repository, 1, 32 * 260);
    let repository = cached(&fixture, open(&config));
    fs::remove_file(&fixture.files(Kind::Pack)[0]).unwrap();
    let sound = repository.sound_blobs(progress).unwrap();
    server.requests.lock().unwrap().clear();
    sound.check_packs(&ids, progress).unwrap();
    let is_lost = |id: &&Id| !sound.contains(BlobKind::Data, id).unwrap();
    assert_eq!(ids.iter().filter(is_lost).count(), 32);
    let requests = server.requests.lock().unwrap().clone();
    let reads_pack = |it: &&String| *it != "GET data/" && !it.starts_with("GET index/");
    assert_eq!(requests.iter().filter(reads_pack).count(), 1);
}

#[test]
fn a_recovery_point_is_checked_and_read_with_only_the_new_index_files() {
    let (fixture, progress) = (Fixture::new(), &Progress::default());
    let (server, config) = Server::start(&fixture);
    let mut disk = noise(1, MIB + 4096);
    let old = back_up(&fixture.repository, &disk).unwrap().id;
    add_blobs(&fixture.repository, 3, 10);
    let repository = cached(&fixture, open(&config)).with_priority();
    disk[MIB] ^= 1;
    let new = back_up(&fixture.repository, &disk).unwrap().id;
    server.requests.lock().unwrap().clear();

    let reader = repository.check_complete(new, progress).unwrap();
    assert!(reader.read_file(DISK).unwrap() == disk);
    assert_eq!(reader.differences(DISK, old, DISK).unwrap().len(), 1);
    let mut requests = server.requests.lock().unwrap().clone();
    requests.retain(|it| it.starts_with("GET index/") && it != "GET index/");
    assert_eq!(requests.len(), 1, "{requests:?}");

    fs::remove_file(&fixture.files(Kind::Pack)[0]).unwrap();
    let checked = repository.check_complete(new, progress);
    assert!(matches!(checked, Err(Error::Damaged(_))), "{checked:?}");
}

#[test]
fn a_cached_reader_knows_every_copy_of_a_chunk() {
    let (fixture, progress) = (Fixture::new(), &Progress::default());
    let point = back_up(&fixture.repository, &noise(1, 16)).unwrap().id;
    let [chunk, _] = [5, 9].map(|count| add_blobs(&fixture.repository, 1, count)[0]);
    let repository = cached(&fixture, fixture.repository.clone());
    let tree = repository.snapshot_file(point).unwrap().tree;
    let (_, index) = repository.cached_tree(&tree, progress).unwrap().unwrap();
    assert_eq!(index.find(BlobKind::Data, &chunk).len(), 3);
}
