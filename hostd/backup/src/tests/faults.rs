//! Damaged, hostile, full and lost targets, and interrupted operations.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::{env, io};

use super::*;
use crate::crypto::hash;

#[test]
fn a_damaged_chunk_is_never_restored_and_the_next_backup_repairs_it() {
    let fixture = Fixture::new();
    let (repository, progress) = (&fixture.repository, &Progress::default());
    let disk = noise(1, 3 * MIB);
    let first = back_up(repository, &disk).unwrap().id;
    repository.verify(first, progress).unwrap();
    fixture.flip_a_bit(Kind::Pack);
    let error = repository.verify(first, progress).unwrap_err().to_string();
    assert!(error.contains("fails its integrity check"), "{error}");
    assert!(matches!(restore(repository, first), Err(Error::Damaged(_))));
    prune(repository).unwrap();

    let second = back_up_changes(repository, &disk, first, &[]);
    assert!(second.stats.read_bytes > 0);
    prune(repository).unwrap();
    assert_restores(repository, first, &disk);
    assert_restores(repository, second.id, &disk);
    assert!(fixture.files(Kind::Damage).is_empty());
}

#[test]
fn an_open_disk_reads_around_a_damaged_chunk_and_finds_its_repair() {
    let fixture = Fixture::new();
    let (repository, disk) = (&fixture.repository, noise(1, 3 * MIB));
    let id = back_up(repository, &disk).unwrap().id;
    // Two of the three chunks, which the pack holds in any order.
    let pack = &fixture.files(Kind::Pack)[0];
    let mut data = fs::read(pack).unwrap();
    data[MIB / 2] ^= 1;
    data[MIB + MIB / 2] ^= 1;
    fs::write(pack, data).unwrap();
    let open = || {
        let reader = repository.reader(id, &Progress::default()).unwrap();
        reader.into_blocks(DISK).unwrap()
    };
    let (early, late) = (open(), open());
    let reads = [0, 1, 2].map(|number| early.read(number * CHUNK_BYTES, MIB, None));
    let damaged = reads
        .iter()
        .filter(|it| matches!(it, Err(Error::Damaged(_))));
    assert_eq!(damaged.count(), 2);
    assert!(reads.iter().any(|it| it.is_ok()));

    back_up(repository, &disk).unwrap();
    assert!(late.read(0, disk.len(), None).unwrap() == disk);
}

#[test]
fn data_that_the_target_lost_is_not_reused() {
    let fixture = Fixture::new();
    let repository = &fixture.repository;
    let disk = noise(1, 2 * MIB);
    let mut parent = back_up(repository, &disk).unwrap().id;
    let faults: [&dyn Fn(); 3] = [
        &|| fixture.flip_a_bit(Kind::Index),
        &|| {
            fixture
                .files(Kind::Pack)
                .iter()
                .for_each(|it| fs::remove_file(it).unwrap())
        },
        &|| fs::write(&fixture.files(Kind::Pack)[0], "truncated").unwrap(),
    ];
    for fault in faults {
        fault();
        assert!(matches!(
            restore(repository, parent),
            Err(Error::Damaged(_))
        ));
        let made = back_up_changes(repository, &disk, parent, &[]);
        assert_eq!(made.stats.reused_bytes, 0);
        assert_restores(repository, made.id, &disk);
        parent = made.id;
    }
}

#[test]
fn prune_deletes_nothing_while_a_snapshot_is_unreadable() {
    let fixture = Fixture::new();
    let repository = &fixture.repository;
    let id = back_up(repository, &noise(1, MIB)).unwrap().id;
    fixture.flip_a_bit(Kind::Snapshot);
    assert_eq!(repository.snapshots().unwrap().damaged, [id]);
    let error = prune(repository).unwrap_err().to_string();
    assert!(
        error.ends_with(&format!("delete or repair backup {id} before pruning")),
        "{error}"
    );
    assert_eq!(fixture.files(Kind::Pack).len(), 2);
}

/// Lists snapshots but does not find them, like an NFS server whose file handles are stale.
struct StaleSnapshots(Arc<dyn Store>);

impl Store for StaleSnapshots {
    fn prepare(&self) -> Result<()> {
        self.0.prepare()
    }

    fn list(&self, kind: Kind) -> Result<Vec<(Id, u64)>> {
        self.0.list(kind)
    }

    fn read(&self, kind: Kind, id: &Id, part: Part) -> Result<Option<Vec<u8>>> {
        match kind {
            Kind::Snapshot => Ok(None),
            _ => self.0.read(kind, id, part),
        }
    }

    fn write(&self, kind: Kind, id: &Id, data: Bytes) -> Result<()> {
        self.0.write(kind, id, data)
    }

    fn remove(&self, kind: Kind, id: &Id) -> Result<()> {
        self.0.remove(kind, id)
    }

    fn remove_partial_files(&self) -> Result<()> {
        self.0.remove_partial_files()
    }
}

#[test]
fn prune_deletes_nothing_while_a_listed_snapshot_is_not_found() {
    let fixture = Fixture::new();
    let disk = noise(1, MIB);
    let id = back_up(&fixture.repository, &disk).unwrap().id;
    let mut stale = fixture.repository.clone();
    stale.store = Arc::new(StaleSnapshots(stale.store));
    assert!(matches!(prune(&stale), Err(Error::Unreachable(_))));
    assert_restores(&fixture.repository, id, &disk);
}

#[test]
fn hostile_files_are_refused_within_limits() {
    let fixture = Fixture::new();
    let repository = &fixture.repository;
    let bomb = [
        vec![2],
        zstd::bulk::compress(&vec![b' '; 64 * MIB], 1).unwrap(),
    ]
    .concat();
    for (contents, problem) in [
        (repository.cipher.seal(&bomb), "is too large"),
        (vec![0; 2 * MIB], "is too large"),
        (
            repository.cipher.seal(b"\x02junk"),
            "cannot be decompressed",
        ),
        (repository.cipher.seal(b""), "has invalid contents"),
        (vec![1; 5], "fails its integrity check"),
    ] {
        let id = hash(&contents);
        repository
            .store
            .write(Kind::Snapshot, &id, contents.into())
            .unwrap();
        let error = repository.snapshot(SnapshotId(id)).unwrap_err().to_string();
        assert!(error.ends_with(problem), "{error}");
    }

    let mut key = fixture.files(Kind::Key).remove(0);
    let original = fs::read_to_string(&key).unwrap();
    for cost in ["0", "3", "2147483648"] {
        let text = original.replace("\"N\":32768", &format!("\"N\":{cost}"));
        fs::remove_file(&key).unwrap();
        key = fixture.root().join(Kind::Key.path(&hash(text.as_bytes())));
        fs::write(&key, text).unwrap();
        let opened = Repository::open(&Target::Directory(fixture.root()), PASSPHRASE, "host1");
        assert!(matches!(opened, Err(Error::Unsupported(_))), "{opened:?}");
    }
}

#[test]
fn an_unmounted_target_is_an_error_and_is_not_written_to() {
    let fixture = Fixture::new();
    let repository = &fixture.repository;
    let disk = noise(1, MIB);
    let first = back_up(repository, &disk).unwrap().id;
    let (other, away) = (noise(2, MIB), fixture.directory.path().join("away"));
    let source = Watched(&other, |_| {
        fs::rename(fixture.root(), &away)?;
        fs::create_dir(fixture.root())
    });
    let made = repository.backup(&request(&source, MIB), &Progress::default());
    assert!(matches!(made, Err(Error::Unreachable(_))), "{made:?}");
    assert!(matches!(repository.snapshots(), Err(Error::Unreachable(_))));
    assert!(matches!(
        repository.forget(first),
        Err(Error::Unreachable(_))
    ));
    let open = |path| Repository::open(&Target::Directory(path), PASSPHRASE, "host1");
    assert!(matches!(open(fixture.root()), Err(Error::NoRepository)));
    assert!(matches!(
        open(fixture.root().join("a/b")),
        Err(Error::Unreachable(_))
    ));
    // Succeeds only if the mount point is still empty.
    fs::rename(&away, fixture.root()).unwrap();
    assert_restores(repository, first, &disk);
}

#[test]
fn a_cancelled_or_unreadable_backup_publishes_nothing() {
    let fixture = Fixture::new();
    let (repository, disk) = (&fixture.repository, noise(1, 8 * MIB));
    let failing = Watched(&disk, |offset: u64| match offset >> 20 {
        7 => Err(io::Error::other("bad sector")),
        _ => Ok(()),
    });
    let progress = Progress::default();
    let error = repository
        .backup(&request(&failing, disk.len()), &progress)
        .unwrap_err();
    assert_eq!(error.to_string(), "could not read disk0.raw: bad sector");
    let cancelling = Watched(&disk, |_| {
        progress.cancel();
        Ok(())
    });
    let made = repository.backup(&request(&cancelling, disk.len()), &progress);
    assert!(matches!(made, Err(Error::Cancelled)));
    assert!(fixture.files(Kind::Snapshot).is_empty() && fixture.files(Kind::Lock).is_empty());
    let stored = back_up(repository, &disk).unwrap().stats.stored_bytes;
    assert!(
        stored < 6 * CHUNK_BYTES,
        "the next attempt reuses the uploaded chunks"
    );
}

#[test]
fn stopping_at_any_change_of_a_backup_or_prune_loses_nothing() {
    let fixture = Fixture::new();
    let repository = &fixture.repository;
    for changes in 0.. {
        let old = noise(changes as u8, 2 * MIB);
        let disk = [&old[..MIB], b"new"].concat();
        let forgotten = back_up(repository, &old).unwrap().id;
        let kept = back_up(repository, &disk).unwrap().id;
        repository.forget(forgotten).unwrap();

        let count = AtomicUsize::new(0);
        let dying = intercept(repository, move |kind| {
            let is_dead = kind != Kind::Lock && count.fetch_add(1, Relaxed) >= changes;
            if is_dead {
                Err(Error::Unreachable("stopped".into()))
            } else {
                Ok(())
            }
        });
        let outcome = prune(&dying).and_then(|report| Ok((report, back_up(&dying, &old)?)));
        assert_restores(repository, kept, &disk);
        prune(repository).unwrap();
        for snapshot in repository.snapshots().unwrap().snapshots {
            assert_restores(
                repository,
                snapshot.id,
                if snapshot.id == kept { &disk } else { &old },
            );
            repository.forget(snapshot.id).unwrap();
        }
        assert_eq!(prune(repository).unwrap().remaining_bytes, 0);
        if let Ok((report, _)) = outcome {
            assert!(
                changes > 10 && report.repacked_bytes > CHUNK_BYTES,
                "{changes} {report:?}"
            );
            break;
        }
    }
}

/// Holds a path when a test runs again in a child process.
const CHILD: &str = "LQX_BACKUP_TEST_CHILD";

#[test]
fn a_killed_process_blocks_and_harms_nothing() {
    if let Some(root) = env::var_os(CHILD) {
        let repository = Repository::open(&Target::Directory(root.into()), PASSPHRASE, "host1");
        let dying = intercept(&repository.unwrap(), |kind| {
            use rustix::process::{Signal, getpid, kill_process};
            if kind == Kind::Index {
                kill_process(getpid(), Signal::KILL).unwrap();
            }
            Ok(())
        });
        back_up(&dying, &noise(2, 2 * MIB)).unwrap();
        return;
    }
    let fixture = Fixture::new();
    let disk = noise(1, MIB);
    let first = back_up(&fixture.repository, &disk).unwrap().id;
    let mut child = Command::new(env::current_exe().unwrap());
    child
        .arg("a_killed_process_blocks_and_harms_nothing")
        .env(CHILD, fixture.root());
    assert_eq!(child.output().unwrap().status.code(), None);
    assert_eq!(fixture.files(Kind::Lock).len(), 1);
    assert_eq!(prune(&fixture.repository).unwrap().freed_bytes >> 20, 2);
    assert_restores(&fixture.repository, first, &disk);
}

#[test]
fn a_full_file_system_can_be_restored_from_and_pruned() {
    let Some(mount) = env::var_os(CHILD).map(PathBuf::from) else {
        let directory = tempfile::tempdir().unwrap();
        let in_small_mount = || {
            let script = format!(r#"mount -t tmpfs -o size=12m none "${CHILD}" && exec "$@""#);
            let mut command = Command::new("unshare");
            command.args(["--map-root-user", "--mount", "sh", "-c", &script, "sh"]);
            command.env(CHILD, directory.path());
            command
        };
        if !in_small_mount()
            .arg("true")
            .output()
            .is_ok_and(|it| it.status.success())
        {
            return println!("SKIP: user namespaces are needed to mount a small file system");
        }
        let mut child = in_small_mount();
        child
            .arg(env::current_exe().unwrap())
            .arg("a_full_file_system_can_be_restored_from");
        return assert!(
            String::from_utf8(stdout(child))
                .unwrap()
                .contains(" 1 passed")
        );
    };
    let target = Target::Directory(mount.join("repository"));
    let repository = &Repository::create(&target, PASSPHRASE, "host1").unwrap();
    let disks = [noise(1, 2 * MIB), noise(2, 4 * MIB)];
    let [kept, old] = disks
        .each_ref()
        .map(|disk| back_up(repository, disk).unwrap().id);
    assert!(matches!(
        back_up(repository, &noise(3, 3 * MIB)),
        Err(Error::Full)
    ));
    fs::write(mount.join("filler"), vec![1; 12 * MIB]).unwrap_err();
    assert_restores(repository, kept, &disks[0]);

    repository.forget(old).unwrap();
    fs::write(mount.join("more"), vec![1; MIB]).unwrap_err();
    assert_eq!(prune(repository).unwrap().freed_bytes >> 20, 4);
    back_up(repository, &noise(3, 3 * MIB)).unwrap();
    assert_restores(repository, kept, &disks[0]);
}

#[test]
fn a_source_that_does_not_confirm_its_reads_leaves_no_snapshot() {
    struct Changed(Vec<u8>);
    impl DiskSource for Changed {
        fn read_at(&self, buffer: &mut [u8], offset: u64) -> std::io::Result<()> {
            DiskSource::read_at(&self.0, buffer, offset)
        }
        fn confirm(&self) -> std::io::Result<()> {
            Err(std::io::Error::other("the VM was started"))
        }
    }
    let (fixture, source) = (Fixture::new(), Changed(noise(1, MIB)));
    let result = fixture
        .repository
        .backup(&request(&source, MIB), &Progress::default());
    assert!(matches!(result, Err(Error::Source { .. })));
    assert!(fixture.files(Kind::Snapshot).is_empty());
}
