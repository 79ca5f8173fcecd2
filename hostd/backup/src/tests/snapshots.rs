//! Full and incremental backups, listings and restores.

use std::sync::Mutex;

use super::*;

#[test]
fn a_backup_is_listed_and_restored_with_only_the_passphrase() {
    let fixture = Fixture::new();
    let disk = [noise(1, 17 * MIB), vec![7; 2 * MIB + 512]].concat();
    let progress = Progress::default();
    let made = fixture
        .repository
        .backup(&request(&disk, disk.len()), &progress)
        .unwrap();
    let total = disk.len() as u64 + 2;
    assert_eq!(
        (progress.done_bytes(), progress.total_bytes()),
        (total, total)
    );
    assert_eq!(
        made.stats.stored_bytes >> 20,
        17,
        "the constant chunks are compressed"
    );

    let target = Target::Directory(fixture.root());
    assert!(matches!(
        Repository::create(&target, "x", "new"),
        Err(Error::Exists)
    ));
    assert!(matches!(
        Repository::open_or_create(&target, "x", "new"),
        Err(Error::WrongPassphrase)
    ));
    let repository = Repository::open(&target, PASSPHRASE, "new").unwrap();
    assert_eq!(repository.id(), fixture.repository.id());
    assert_eq!(
        repository.snapshots().unwrap().snapshots,
        std::slice::from_ref(&made)
    );
    assert_eq!(made.id.to_string().parse::<SnapshotId>().unwrap(), made.id);
    assert_restores(&repository, made.id, &disk);
    let reader = repository.reader(made.id, &progress).unwrap();
    assert_eq!(reader.files(), made.files);
    assert_eq!(reader.read_file("vm.json").unwrap(), b"{}");
    assert_eq!(reader.read_file("empty").unwrap(), b"");
    assert!(matches!(reader.read_file("other"), Err(Error::NoFile(_))));

    for name in ["", "..", "a/b", "vm.json"] {
        let mut request = request(&disk, disk.len());
        request.disks[0].name = name.into();
        assert!(matches!(
            repository.backup(&request, &progress),
            Err(Error::Invalid(_))
        ));
    }
    let huge = request(&disk, usize::MAX);
    assert!(matches!(
        repository.backup(&huge, &progress),
        Err(Error::Invalid(_))
    ));
}

#[test]
fn only_changed_chunks_are_read_and_holes_are_kept() {
    let Fixture {
        repository,
        directory: _directory,
    } = &Fixture::new();
    let mut disk = noise(1, 6 * MIB + 100);
    let parent = back_up(repository, &disk).unwrap().id;
    disk[MIB + 5] ^= 1;
    disk[3 * MIB - MIB / 2..4 * MIB].fill(0);
    disk.resize(8 * MIB, 0);

    let reads = Mutex::new(Vec::<u64>::new());
    let source = Watched(&disk, |offset: u64| {
        reads.lock().unwrap().push(offset >> 20);
        Ok(())
    });
    let mut request = request(&source, disk.len());
    let half = CHUNK_BYTES / 2;
    request.disks[0].zero = vec![7 * half..8 * half, 5 * half..7 * half, 13 * half..16 * half];
    let extents = vec![5 * half..8 * half, 2 * half + 5..2 * half + 6];
    request.disks[0].changes = Some(Changes { parent, extents });
    let progress = Progress::default();
    let made = repository.backup(&request, &progress).unwrap();
    reads.lock().unwrap().sort_unstable();
    // Chunk 6 is read because its length differs from the parent's.
    assert_eq!(*reads.lock().unwrap(), [1, 2, 6]);
    assert_eq!(made.stats.reused_bytes, 3 * CHUNK_BYTES);
    assert_restores(repository, made.id, &disk);

    let mut written = 0;
    let mut count = |_, data: &[u8]| {
        written += data.len();
        Ok(())
    };
    let reader = repository.reader(made.id, &progress).unwrap();
    assert_eq!(
        reader.restore(DISK, &mut count, &progress).unwrap(),
        8 * CHUNK_BYTES
    );
    assert_eq!(written, 4 * MIB + MIB / 2 + (64 << 10));
}

#[test]
fn every_restore_point_survives_random_changes_and_prunes() {
    let fixture = Fixture::new();
    let repository = &fixture.repository;
    let dice = noise(9, 1024);
    let mut dice = dice
        .chunks(4)
        .map(|it| u32::from_le_bytes(it.try_into().unwrap()) as usize);
    let mut roll = |limit: usize| dice.next().unwrap() % limit;
    let mut disk = noise(0, 4 * MIB);
    let mut parent = back_up(repository, &disk).unwrap().id;
    let mut points = vec![(parent, disk.clone())];
    for round in 1..=16 {
        if roll(3) == 0 {
            disk.resize(2 * MIB + roll(4 * MIB), 0);
        }
        let (at, length) = (roll(disk.len() - MIB), roll(MIB));
        let data = if roll(3) == 0 {
            vec![0; length]
        } else {
            noise(round, length)
        };
        disk[at..at + length].copy_from_slice(&data);
        parent = back_up_changes(repository, &disk, parent, &[(at, length)]).id;
        points.push((parent, disk.clone()));
        if points.len() > 3 {
            // Sometimes the parent of the next backup.
            repository.forget(points.remove(roll(4)).0).unwrap();
            prune(repository).unwrap();
        }
        for (id, disk) in &points {
            assert_restores(repository, *id, disk);
        }
    }
    for (id, _) in points {
        repository.forget(id).unwrap();
    }
    assert_eq!(prune(repository).unwrap().remaining_bytes, 0);
    assert!(fixture.files(Kind::Pack).is_empty() && fixture.files(Kind::Index).is_empty());
}

#[test]
fn a_backup_releases_unchanged_ranges_first_and_the_others_once_they_are_read() {
    /// Records each call, with its range in MiB.
    struct Recorded(Vec<u8>, std::sync::Mutex<Vec<(&'static str, u64, u64)>>);
    impl DiskSource for Recorded {
        fn read_at(&self, buffer: &mut [u8], offset: u64) -> std::io::Result<()> {
            let call = ("read", offset >> 20, (offset >> 20) + 1);
            self.1.lock().unwrap().push(call);
            DiskSource::read_at(&self.0, buffer, offset)
        }
        fn release(&self, range: std::ops::Range<u64>) -> std::io::Result<()> {
            let call = ("release", range.start >> 20, range.end >> 20);
            self.1.lock().unwrap().push(call);
            Ok(())
        }
    }
    let fixture = Fixture::new();
    let source = Recorded(noise(1, 5 * MIB), Default::default());
    let parent = back_up(&fixture.repository, &source.0).unwrap().id;
    let mut request = request(&source, 5 * MIB);
    let extents = Vec::from_iter(std::iter::once(2 * CHUNK_BYTES + 5..2 * CHUNK_BYTES + 6));
    request.disks[0].changes = Some(Changes { parent, extents });
    let made = fixture.repository.backup(&request, &Progress::default());
    assert_restores(&fixture.repository, made.unwrap().id, &source.0);
    assert_eq!(
        *source.1.lock().unwrap(),
        [
            ("release", 0, 2),
            ("release", 3, 5),
            ("read", 2, 3),
            ("release", 2, 3)
        ]
    );
}
