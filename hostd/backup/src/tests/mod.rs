//! The engine on real directories, and what its tests share.

mod cache;
mod cloud;
mod deltas;
mod faults;
mod figures;
mod large_index;
mod locks;
mod object_lock;
mod replication;
mod restic;
mod rustic;
mod s3;
mod s3_server;
mod snapshots;
mod streams;
mod trees;

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use tempfile::TempDir;

use crate::id::Id;
use crate::store::{Kind, Part, Store};
use crate::*;

const MIB: usize = 1 << 20;
const PASSPHRASE: &str = "correct horse";
const DISK: &str = "disk0.raw";

struct Fixture {
    directory: TempDir,
    repository: Repository,
}

impl Fixture {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let target = Target::Directory(directory.path().join("repository"));
        let repository = Repository::create(&target, PASSPHRASE, "host1").unwrap();
        Self {
            directory,
            repository,
        }
    }

    fn root(&self) -> PathBuf {
        self.directory.path().join("repository")
    }

    /// The largest first.
    fn files(&self, kind: Kind) -> Vec<PathBuf> {
        let mut files = self.repository.store.list(kind).unwrap();
        files.sort_by_key(|it| std::cmp::Reverse(it.1));
        files
            .iter()
            .map(|it| self.root().join(kind.path(&it.0)))
            .collect()
    }

    fn flip_a_bit(&self, kind: Kind) {
        let path = &self.files(kind)[0];
        let mut data = fs::read(path).unwrap();
        data[40] ^= 1;
        fs::write(path, data).unwrap();
    }
}

/// Incompressible bytes that depend only on the seed.
fn noise(seed: u8, length: usize) -> Vec<u8> {
    hostd_testing::Random(seed.into()).bytes(length)
}

fn request(source: &dyn DiskSource, size: usize) -> BackupRequest<'_> {
    BackupRequest {
        name: "web".into(),
        time: SystemTime::now(),
        tags: vec!["vm=web".into()],
        metadata: r#"{"cpus":2}"#.into(),
        disks: vec![Disk {
            name: DISK.into(),
            size: size as u64,
            source,
            zero: Vec::new(),
            changes: None,
        }],
        files: vec![
            ("vm.json".into(), b"{}".to_vec()),
            ("empty".into(), Vec::new()),
        ],
    }
}

fn back_up(repository: &Repository, disk: &Vec<u8>) -> Result<SnapshotInfo> {
    repository.backup(&request(disk, disk.len()), &Progress::default())
}

/// `changed` holds offsets and lengths.
fn back_up_changes(
    repository: &Repository,
    disk: &Vec<u8>,
    parent: SnapshotId,
    changed: &[(usize, usize)],
) -> SnapshotInfo {
    let mut request = request(disk, disk.len());
    let extents = changed
        .iter()
        .map(|&(at, length)| at as u64..(at + length) as u64)
        .collect();
    request.disks[0].changes = Some(Changes { parent, extents });
    repository.backup(&request, &Progress::default()).unwrap()
}

fn restore(repository: &Repository, id: SnapshotId) -> Result<Vec<u8>> {
    repository.reader(id, &Progress::default())?.read_file(DISK)
}

#[track_caller]
fn assert_restores(repository: &Repository, id: SnapshotId, disk: &[u8]) {
    assert!(
        restore(repository, id).unwrap() == disk,
        "the restored disk differs"
    );
}

fn prune(repository: &Repository) -> Result<PruneReport> {
    repository.prune(&Progress::default())
}

/// Calls a function before each read of a disk.
struct Watched<'a, F>(&'a Vec<u8>, F);

impl<F: Fn(u64) -> std::io::Result<()> + Sync> DiskSource for Watched<'_, F> {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> std::io::Result<()> {
        self.1(offset)?;
        self.0.read_at(buffer, offset)
    }
}

/// Calls a function before each change of a store.
struct Intercepted<F>(Arc<dyn Store>, F);

fn intercept(
    repository: &Repository,
    before_change: impl Fn(Kind) -> Result<()> + Send + Sync + 'static,
) -> Repository {
    let mut repository = repository.clone();
    repository.store = Arc::new(Intercepted(repository.store, before_change));
    repository
}

impl<F: Fn(Kind) -> Result<()> + Send + Sync> Store for Intercepted<F> {
    fn prepare(&self) -> Result<()> {
        self.0.prepare()
    }

    fn list(&self, kind: Kind) -> Result<Vec<(Id, u64)>> {
        self.0.list(kind)
    }

    fn read(&self, kind: Kind, id: &Id, part: Part) -> Result<Option<Vec<u8>>> {
        self.0.read(kind, id, part)
    }

    fn write(&self, kind: Kind, id: &Id, data: Bytes) -> Result<()> {
        self.1(kind).and_then(|()| self.0.write(kind, id, data))
    }

    fn remove(&self, kind: Kind, id: &Id) -> Result<()> {
        self.1(kind).and_then(|()| self.0.remove(kind, id))
    }

    fn remove_partial_files(&self) -> Result<()> {
        self.0.remove_partial_files()
    }
}

/// Stock restic, or `None` after printing why the test is skipped.
fn restic(repository: impl AsRef<std::ffi::OsStr>) -> Option<impl Fn(&[&str]) -> Command> {
    if Command::new("restic").arg("version").output().is_err() {
        println!("SKIP: restic is not installed; `make test` installs it");
        return None;
    }
    Some(move |arguments: &[&str]| {
        let mut command = Command::new("restic");
        command
            .env("RESTIC_PASSWORD", PASSPHRASE)
            .env("RESTIC_REPOSITORY", &repository);
        command.arg("--no-cache").args(arguments);
        command
    })
}

#[track_caller]
fn stdout(mut command: Command) -> Vec<u8> {
    let output = command.output().unwrap();
    let text = [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it));
    assert!(
        output.status.success(),
        "{command:?}: {:.2000}{}",
        text[0],
        text[1]
    );
    output.stdout
}
