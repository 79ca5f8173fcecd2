//! Prunes beside running backups, and locks that are refreshed, stale or lost.

use std::thread;
use std::time::{Duration, Instant};

use jiff::{SignedDuration, Timestamp};

use super::*;
use crate::lock::{Lock, LockFile, Role};

fn foreign_lock(repository: &Repository, exclusive: bool, age_minutes: i64) -> Id {
    let file = LockFile {
        time: Timestamp::now() - SignedDuration::from_mins(age_minutes),
        exclusive,
        hostname: "host2".into(),
        pid: i32::MAX,
        pid_scope: None,
        role: Role::Ordinary,
        needs: None,
    };
    repository.save(Kind::Lock, &file).unwrap()
}

#[test]
fn backups_share_the_repository_and_exclude_prunes() {
    let mut fixture = Fixture::new();
    let disk = noise(1, MIB);
    let repository = &fixture.repository;
    let source = Watched(&disk, |_| {
        back_up(repository, &disk).unwrap();
        assert!(matches!(prune(repository), Err(Error::Locked(_))));
        Ok(())
    });
    let made = repository
        .backup(&request(&source, MIB), &Progress::default())
        .unwrap();
    assert!(
        prune(repository).unwrap().remaining_bytes < 2 * CHUNK_BYTES,
        "duplicates are removed"
    );
    assert_restores(repository, made.id, &disk);

    let exclusive = Lock::exclusive(repository, &Progress::default()).unwrap();
    let progress = Progress::default();
    thread::scope(|scope| {
        let waiting = scope.spawn(|| repository.backup(&request(&disk, MIB), &progress));
        thread::sleep(Duration::from_millis(150));
        assert_eq!(progress.done_bytes(), 0);
        drop(exclusive);
        waiting.join().unwrap().unwrap();
    });

    fixture.repository.timing.wait_for = Duration::ZERO;
    fixture.repository.timing.watch_for.0 = Duration::ZERO;
    let repository = &fixture.repository;
    foreign_lock(repository, true, 31);
    back_up(repository, &disk).unwrap();
    assert!(fixture.files(Kind::Lock).is_empty());
    foreign_lock(repository, true, 29);
    assert_eq!(
        back_up(repository, &disk).unwrap_err().to_string(),
        "the backup repository is locked by a prune on host \"host2\""
    );
}

#[test]
fn a_restore_interrupts_a_prune_of_this_program_but_waits_for_restic() {
    let mut fixture = Fixture::new();
    let (disk, progress) = (noise(1, 4096), Progress::default());
    let id = back_up(&fixture.repository, &disk).unwrap().id;
    fixture.repository.timing.wait_for = Duration::ZERO;
    let plain = &fixture.repository;
    let urgent = plain.clone().interrupting_prunes();
    let prune = Lock::exclusive(plain, &progress).unwrap();
    assert!(matches!(plain.reader(id, &progress), Err(Error::Locked(_))));
    let reader = urgent.reader(id, &progress).unwrap();
    assert!(matches!(prune.check(), Err(Error::Locked(_))));
    assert_eq!(reader.read_file(DISK).unwrap(), disk);
    assert!(matches!(back_up(&urgent, &disk), Err(Error::Locked(_))));

    foreign_lock(plain, true, 0);
    assert!(matches!(
        urgent.reader(id, &progress),
        Err(Error::Locked(_))
    ));
}

#[test]
fn a_prune_waits_for_the_end_of_its_interrupted_predecessor() {
    let fixture = Fixture::new();
    let (repository, progress) = (&fixture.repository, Progress::default());
    let interrupted = Lock::exclusive(repository, &Progress::default()).unwrap();
    thread::scope(|scope| {
        let next = scope.spawn(|| repository.prune(&progress));
        while progress.wait().is_none() && !next.is_finished() {
            thread::sleep(Duration::from_millis(5));
        }
        drop(interrupted);
        next.join().unwrap().unwrap();
    });
}

#[test]
fn a_lock_with_a_wrong_date_is_neither_broken_nor_permanent() {
    let mut fixture = Fixture::new();
    let (disk, watch) = (noise(1, 4096), Duration::from_millis(100));
    fixture.repository.timing.wait_for = Duration::ZERO;
    foreign_lock(&fixture.repository, true, 600);
    let refused = back_up(&fixture.repository, &disk);
    assert!(matches!(refused, Err(Error::Locked(_))));

    // One prune outlasts all old locks.
    foreign_lock(&fixture.repository, false, 600);
    fixture.repository.timing.watch_for.0 = watch;
    prune(&fixture.repository).unwrap();

    foreign_lock(&fixture.repository, true, -600);
    fixture.repository.timing.watch_for.1 = watch;
    fixture.repository.timing.wait_for = Duration::from_secs(60);
    back_up(&fixture.repository, &disk).unwrap();
    assert!(fixture.files(Kind::Lock).is_empty());
}

#[test]
fn a_lock_is_refreshed_but_never_revived() {
    let mut fixture = Fixture::new();
    fixture.repository.timing.refresh_every = Duration::from_millis(5);
    let lock = Lock::shared(&fixture.repository, &Progress::default()).unwrap();
    let (first, started) = (fixture.files(Kind::Lock).remove(0), Instant::now());
    while first.exists() {
        assert!(started.elapsed() < Duration::from_secs(60));
        assert!(matches!(prune(&fixture.repository), Err(Error::Locked(_))));
    }
    lock.check().unwrap();
    while lock.check().is_ok() {
        fixture
            .files(Kind::Lock)
            .iter()
            .for_each(|it| drop(fs::remove_file(it)));
    }
    thread::sleep(Duration::from_millis(50));
    assert!(matches!(lock.check(), Err(Error::LockLost)));
    drop(lock);
    assert!(fixture.files(Kind::Lock).is_empty());
}

#[test]
fn a_backup_whose_lock_lapsed_publishes_nothing() {
    let mut fixture = Fixture::new();
    for (seed, moment) in (0..).zip([Kind::Pack, Kind::Index, Kind::Snapshot]) {
        // Another host takes the lock for stale, and prunes.
        let other = fixture.repository.clone();
        let overtaken = intercept(&fixture.repository, move |kind| {
            if kind == moment {
                for (id, _) in other.store.list(Kind::Lock)? {
                    other.store.remove(Kind::Lock, &id)?;
                    prune(&other)?;
                }
            }
            Ok(())
        });
        let disk = noise(seed, MIB);
        assert!(
            matches!(back_up(&overtaken, &disk), Err(Error::LockLost)),
            "{moment:?}"
        );
        assert!(fixture.files(Kind::Snapshot).is_empty());
        let next = back_up(&fixture.repository, &disk).unwrap().id;
        assert_restores(&fixture.repository, next, &disk);
        fixture.repository.forget(next).unwrap();
    }
    fixture.repository.timing.valid_for = Duration::ZERO;
    assert!(matches!(
        back_up(&fixture.repository, &vec![1]),
        Err(Error::LockLost)
    ));
    assert!(matches!(prune(&fixture.repository), Err(Error::LockLost)));
}

#[test]
fn a_reader_announces_the_snapshot_that_it_needs_until_it_closes() {
    let fixture = Fixture::new();
    let repository = &fixture.repository;
    let [read, other] = [1, 2].map(|seed| back_up(repository, &noise(seed, 100)).unwrap().id);
    let needing = repository.clone().needing(read, "east".into());
    let reader = needing.reader(read, &Progress::default()).unwrap();
    let is_needed = |id, owner: &str| repository.is_needed_by_other(id, owner).unwrap();
    assert!(is_needed(read, "west"));
    assert!(!is_needed(read, "east") && !is_needed(other, "west"));
    drop(reader);
    assert!(!is_needed(read, "west"));
}
