//! Scattered writes between sites: the bytes that cross the link, and those that stay stored.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use super::replication::serve_with;
use super::*;
use crate::crypto::{hash, sha256};
use crate::delta::{BLOCK_BYTES, Delta};
use crate::index::{BlobKind, Index, IndexPack};
use crate::repository::to_json;

/// Returns the sender's view, and a count of the bodies in both directions.
fn connect(local: &Repository) -> (Repository, Arc<AtomicUsize>) {
    let server = RepositoryServer::new(local.clone(), ServerLimits::default());
    let traffic = Arc::new(AtomicUsize::new(0));
    let counter = traffic.clone();
    let config = serve_with(Arc::new(move |method, name, body| {
        assert!(body.len() as u64 <= RepositoryServer::body_bytes_max(name));
        let reply = server.handle(method, name, body.clone());
        counter.fetch_add(body.len() + reply.1.len(), Relaxed);
        reply
    }));
    let remote = Repository::open_with_key(&Target::Remote(config), &local.key(), "site-a");
    (remote.unwrap(), traffic)
}

#[test]
fn scattered_writes_to_one_percent_of_a_disk_send_less_than_two_percent() {
    let fixture = Fixture::new();
    let (local, mut disk) = (&fixture.repository, noise(1, 17 * MIB + 20_000));
    let parent = back_up(local, &disk).unwrap().id;
    let (remote, traffic) = connect(local);
    let remote = remote.with_cache(fixture.directory.path().join("cache"));
    remote.update_cache(true, &Progress::default()).unwrap();
    for (seed, block) in (2..).zip(disk.chunks_mut(BLOCK_BYTES).step_by(100)) {
        block.copy_from_slice(&noise(seed, BLOCK_BYTES));
    }
    disk.push(1);
    let made = back_up_changes(&remote, &disk, parent, &[(0, disk.len())]);
    let percent = |bytes: usize| 100.0 * bytes as f64 / disk.len() as f64;
    let (total, sent) = (traffic.load(Relaxed), made.stats.stored_bytes as usize);
    println!("{:.2} % of the disk crossed the link", percent(total));
    assert!(
        percent(total) < 2.0 && percent(sent) > 1.0 && sent < total,
        "{sent} of {total}"
    );

    local.forget(parent).unwrap();
    prune(local).unwrap();
    assert_restores(local, made.id, &disk);
    if let Some(restic) = restic(fixture.root()) {
        stdout(restic(&["check", "--read-data"]));
    }
}

#[test]
fn a_chunk_is_sent_whole_if_its_base_is_damaged() {
    let fixture = Fixture::new();
    let (local, mut disk) = (&fixture.repository, noise(1, 16 * BLOCK_BYTES));
    let parent = back_up(local, &disk).unwrap().id;
    let (remote, _) = connect(local);
    fixture.flip_a_bit(Kind::Pack);
    disk[0] ^= 1;
    let made = back_up_changes(&remote, &disk, parent, &[(0, 1)]);
    assert!(made.stats.stored_bytes > disk.len() as u64);
    assert_restores(local, made.id, &disk);
}

#[test]
fn a_mutated_delta_stores_no_wrong_chunk_and_the_quota_counts_the_rebuilt_size() {
    let fixture = Fixture::new();
    let (local, mut disk) = (&fixture.repository, noise(1, 8 * BLOCK_BYTES));
    back_up(local, &disk).unwrap();
    let base = local
        .sound_blobs(&Progress::default())
        .unwrap()
        .base(&hash(&disk))
        .unwrap();
    disk[..BLOCK_BYTES].fill(7);
    let delta = Delta {
        base,
        id: hash(&disk),
        length: disk.len(),
        blocks: vec![0],
    };
    let block = zstd::bulk::compress(&disk[..BLOCK_BYTES], 0).unwrap();
    let valid = [to_json(&[delta]), block].join(&b'\n');
    let send = |server: &RepositoryServer, request: &[u8]| {
        server.handle("PUT", "deltas", local.cipher.seal(request).into())
    };

    let server = RepositoryServer::new(local.clone(), ServerLimits::default());
    let limits = ServerLimits {
        quota_bytes: Some(server.space().unwrap().used_bytes + disk.len() as u64 / 2),
        free_bytes_min: 0,
    };
    assert_eq!(
        send(&RepositoryServer::new(local.clone(), limits), &valid).0,
        507
    );

    let (mut refused, mut omitted, mut stored) = (0, 0, 0);
    for seed in 0..3 * valid.len() {
        let (mut request, at) = (valid.clone(), seed / 3);
        match seed % 3 {
            0 => request[at] = sha256(&seed.to_le_bytes())[0],
            1 => request[at] = b'1',
            _ => drop(request.splice(at..at, *b"99999")),
        }
        let (status, reply) = send(&server, &request);
        if status == 400 {
            refused += 1;
            continue;
        }
        assert_eq!(status, 200, "seed {seed}");
        let reply = local.cipher.open(reply).unwrap();
        let Some(pack) = serde_json::from_slice::<Option<IndexPack>>(&reply).unwrap() else {
            omitted += 1;
            continue;
        };
        let index = Index::of_blob(pack.id, pack.blobs[0]).unwrap();
        assert!(
            local
                .read_blob(&index, BlobKind::Data, &hash(&disk))
                .unwrap()
                == disk
        );
        stored += 1;
    }
    assert!(
        refused > 0 && omitted > 0 && stored > 0,
        "{refused} {omitted} {stored}"
    );
    assert!(fixture.files(Kind::Damage).is_empty());
}

#[test]
fn expired_points_are_pruned_while_another_transfer_is_unfinished() {
    replicate_a_busy_database(
        24,
        Retention {
            last: 3,
            ..Retention::default()
        },
    );
}

#[test]
fn a_week_of_a_busy_database_levels_off() {
    replicate_a_busy_database(
        7 * 24 * 15,
        Retention {
            last: 24,
            hourly: 24,
            ..Retention::default()
        },
    );
}

/// One small chunk stands for a database of 100 GiB that touches all of its chunks between two
/// points. These are 4 minutes apart, as at an RPO of 5 minutes. Another VM's first transfer is
/// unfinished for the whole time.
fn replicate_a_busy_database(count: u32, retention: Retention) {
    const DISK_BYTES: usize = 4 * BLOCK_BYTES;
    const SCALE: u64 = (100 << 30) / DISK_BYTES as u64;
    let (fixture, progress, began) = (Fixture::new(), &Progress::default(), SystemTime::now());
    let (local, mut disk) = (&fixture.repository, noise(1, DISK_BYTES));
    let remote = connect(local)
        .0
        .with_cache(fixture.directory.path().join("cache"));
    let lock = crate::lock::Lock::shared(&remote, progress).unwrap();
    let (packer, unfinished) = (
        crate::pack::Packer::new(&remote, &lock, progress),
        noise(2, 512),
    );
    packer
        .add(
            BlobKind::Data,
            hash(&unfinished),
            &local.cipher.seal(&unfinished),
            0,
        )
        .unwrap();
    packer.flush().unwrap();
    drop(lock);

    let mut points = vec![(began, back_up(&remote, &disk).unwrap().id, disk.clone())];
    let (mut pruned_bytes, mut peak_bytes, mut prunes) = (None, 0, 0);
    for number in 1..=count {
        disk[..4].copy_from_slice(&number.to_le_bytes());
        // Keeps the number of index files that each point fetches small.
        remote
            .update_cache(number.is_multiple_of(10), progress)
            .unwrap();
        let made = back_up_changes(&remote, &disk, points.last().unwrap().1, &[(0, 4)]);
        assert!(
            made.stats.stored_bytes < DISK_BYTES as u64 / 2,
            "point {number}"
        );
        points.push((
            began + Duration::from_secs(240) * number,
            made.id,
            disk.clone(),
        ));
        let times = Vec::from_iter(points.iter().map(|it| it.0));
        for expired in retention.expired(&times).into_iter().rev() {
            local.forget(points.remove(expired).1).unwrap();
        }
        let packs = local.store.list(Kind::Pack).unwrap();
        let used_bytes = packs.iter().map(|it| it.1 * SCALE).sum::<u64>();
        let free_bytes = (16_u64 << 40)
            .checked_sub(used_bytes)
            .expect("the site is full");
        peak_bytes = used_bytes.max(peak_bytes);
        let space = Space {
            used_bytes,
            free_bytes,
        };
        if space.needs_prune(*pruned_bytes.get_or_insert(used_bytes)) {
            local.prune_before(began, progress).unwrap();
            (pruned_bytes, prunes) = (None, prunes + 1);
        }
    }
    let (peak_gib, retained) = (peak_bytes >> 30, points.len() as u64);
    println!("{retained} points retained, at most {peak_gib} GiB stored, {prunes} prunes");
    // Twice what a prune leaves, with a few points in flight and a tenth for trees and headers.
    assert!(peak_gib <= 2 * (retained + 4) * 110);
    for (_, id, disk) in &points {
        assert_restores(local, *id, disk);
    }
    let sound = local.sound_blobs(progress).unwrap();
    assert!(sound.contains(BlobKind::Data, &hash(&unfinished)).unwrap());
}
