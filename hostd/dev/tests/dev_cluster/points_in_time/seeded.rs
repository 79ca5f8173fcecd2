//! Incremental backups under seeded writes, discards, resizes, reverts, restarts and crashes.

use std::time::SystemTime;

use api::vms::{VmExit, VmPhase};
use hostd::storage::point_in_time::FrozenDisk;
use hostd::vms::Phase;
use hostd_backup::{
    BackupRequest, Changes, Disk, DiskSource, Progress, Repository, SnapshotId, SnapshotInfo,
    Target,
};
use hostd_testing::Random;

use super::*;

const DISK: &str = "disk0.raw";

/// What the disk should hold, and what was backed up.
struct Model {
    it: Fixture,
    random: Random,
    bytes: Vec<u8>,
    is_running: bool,
    snapshots: Vec<Vec<u8>>,
    /// The checkpoint of the last successful backup.
    since: Option<Checkpoint>,
    /// Whether the next backup must be incremental.
    is_tracked: bool,
    repository: Arc<Repository>,
    /// Each restore point, and what it should hold.
    backups: Vec<(SnapshotId, Vec<u8>)>,
    reused_bytes: u64,
}

impl Model {
    fn scribble(&mut self) -> Result<()> {
        for _ in 0..self.random.below_u64(4) {
            let size = self.bytes.len() as u64;
            let offset = self.random.below_u64(size / 512) * 512;
            let len = ((self.random.below_u64(500) + 1) * 512).min(size - offset);
            let (kind, value) = (
                self.random.below_u64(4),
                self.random.below_u64(255) as u8 + 1,
            );
            let Fixture {
                guest, vm, volume, ..
            } = &self.it;
            let expected = &mut self.bytes[offset as usize..][..len as usize];
            match kind {
                0 => {
                    guest.discard(*vm, *volume, offset, len)?;
                    guest.read(*vm, *volume, offset, expected)?;
                }
                1 => {
                    guest.write_zeroes(*vm, *volume, offset, len)?;
                    expected.fill(0);
                }
                _ => {
                    expected.fill(value);
                    guest.write(*vm, *volume, offset, expected)?;
                }
            }
        }
        Ok(())
    }

    async fn set_power(&mut self, on: bool) -> Result<()> {
        match (std::mem::replace(&mut self.is_running, on), on) {
            (false, true) => self.it.power_on().await,
            (true, false) => self.it.power_off().await,
            _ => Ok(()),
        }
    }

    async fn disturb(&mut self, kind: u64) -> Result<()> {
        match kind {
            0 => self.set_power(false).await?,
            1 if self.snapshots.is_empty() => {
                let size = self.bytes.len() as u64 / MIB + 1;
                let update = from_value(json!({"size": size}))?;
                let task = self.it.api.volume_update("root", &update).await?.task;
                self.it.done(task).await?;
                self.bytes.resize((size * MIB) as usize, 0);
            }
            2 => {
                let spec = from_value(json!({"name": format!("s{}", self.snapshots.len())}))?;
                let task = self.it.api.vm_snapshot_take("web", &spec).await?.task;
                self.it.done(task).await?;
                self.snapshots.push(self.bytes.clone());
            }
            3 if !self.snapshots.is_empty() => {
                self.set_power(false).await?;
                let number = self.random.below_u64(self.snapshots.len() as u64) as usize;
                let name = format!("s{number}");
                let task = self.it.api.vm_snapshot_revert("web", &name).await?.task;
                self.it.done(task).await?;
                let size = self.bytes.len();
                self.bytes = self.snapshots[number].clone();
                self.bytes.resize(size, 0);
                self.is_tracked = false;
                if self.random.below_u64(2) == 0 {
                    self.set_power(true).await?;
                }
            }
            4 => {
                let status = "killed by signal 9".to_owned();
                let died = Phase::Ended(VmExit::ProcessDied { status });
                self.it.guest.becomes(self.it.vm, died);
                retry(async || {
                    ensure!(self.it.api.vm_get("web").await?.phase == VmPhase::Failed);
                    Ok(())
                })
                .await?;
                (self.is_running, self.is_tracked) = (false, false);
            }
            _ => {}
        }
        Ok(())
    }

    /// The guest keeps writing during the backup, and every fifth backup fails.
    async fn back_up(&mut self) -> Result<()> {
        let point = self.it.open(self.since).await?;
        let expected = self.bytes.clone();
        if self.is_running {
            self.scribble()?;
        }
        if self.random.below_u64(5) == 0 {
            return Ok(());
        }
        let (disk, repository) = (Source(point.disks[0].clone()), self.repository.clone());
        let parent = self.since.zip(self.backups.last().map(|backup| backup.0));
        let stored = tokio::task::spawn_blocking(move || store(&repository, &disk, parent));
        let (backup, is_incremental) = stored.await??;
        ensure!(
            is_incremental == self.is_tracked,
            "incremental: {is_incremental}"
        );
        self.reused_bytes += backup.stats.reused_bytes;
        self.backups.push((backup.id, expected));
        (self.since, self.is_tracked) = (Some(point.checkpoint), true);
        Ok(())
    }
}

struct Source(FrozenDisk);

impl DiskSource for Source {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> std::io::Result<()> {
        self.0.read_at(offset, buffer)
    }
}

/// Also returns whether the backup was incremental.
fn store(
    repository: &Repository,
    source: &Source,
    parent: Option<(Checkpoint, SnapshotId)>,
) -> Result<(SnapshotInfo, bool)> {
    let (size, mut changes) = (source.0.size(), None);
    if let Some((since, parent)) = parent {
        let extents = source.0.changed_since(since)?;
        changes = extents.map(|extents| Changes { parent, extents });
    }
    let (mut zero, mut at) = (Vec::new(), 0);
    for range in source.0.allocated()? {
        zero.push(at..range.start);
        at = range.end;
    }
    zero.push(at..size);
    let is_incremental = changes.is_some();
    let request = BackupRequest {
        name: "web".to_owned(),
        time: SystemTime::now(),
        tags: Vec::new(),
        metadata: String::new(),
        disks: vec![Disk {
            name: DISK.to_owned(),
            size,
            source,
            zero,
            changes,
        }],
        files: Vec::new(),
    };
    let backup = repository.backup(&request, &Progress::default())?;
    Ok((backup, is_incremental))
}

fn restore(repository: &Repository, backup: SnapshotId) -> Result<Vec<u8>> {
    let (progress, mut bytes) = (Progress::default(), Vec::new());
    let mut write = |offset: u64, data: &[u8]| {
        bytes.resize(offset as usize, 0);
        bytes.extend_from_slice(data);
        Ok(())
    };
    let reader = repository.reader(backup, &progress)?;
    let size = reader.restore(DISK, &mut write, &progress)?;
    bytes.resize(size as usize, 0);
    Ok(bytes)
}

async fn run(pool: Option<serde_json::Value>, seed: u64, rounds: u64) -> Result<()> {
    let it = Fixture::start(pool).await?;
    let target = Target::Directory(it.dir.path().join("repository"));
    let mut model = Model {
        it,
        random: Random(seed),
        bytes: vec![0; 4 * MIB as usize],
        is_running: true,
        snapshots: Vec::new(),
        since: None,
        is_tracked: false,
        repository: Arc::new(Repository::create(&target, "passphrase", "test")?),
        backups: Vec::new(),
        reused_bytes: 0,
    };
    for round in 0..rounds {
        // Every kind of disturbance comes at least once.
        let kind = if round < 6 {
            (round + 5) % 6
        } else {
            model.random.below_u64(7)
        };
        // A volume with snapshots cannot be resized, so snapshots come later.
        let kind = match kind {
            2 if round < rounds / 4 => 1,
            kind => kind,
        };
        let step = async {
            model.set_power(true).await?;
            model.scribble()?;
            model.disturb(kind).await?;
            model.back_up().await
        };
        let context = format!("seed {seed}, round {round}, disturbance {kind}");
        step.await.map_err(|error| error.context(context))?;
    }
    for (number, (backup, expected)) in model.backups.iter().enumerate() {
        let restored = restore(&model.repository, *backup)?;
        assert!(restored == *expected, "seed {seed}, backup {number}");
    }
    assert!(model.reused_bytes > 0);
    Ok(())
}

#[tokio::test]
async fn every_restore_point_equals_its_disk_on_local_storage() -> Result<()> {
    run(None, 1, 12).await
}

#[tokio::test]
#[ignore = "many rounds on each kind of pool"]
async fn every_restore_point_equals_its_disk_on_every_kind_of_pool() -> Result<()> {
    let nfs = json!({"nfs": {"server": "127.0.0.1", "export": "/vms"}});
    let lvm = json!({"lvm_thin": {"host": "dev-1", "disks": ["sim-1"]}});
    for (seed, pool) in (2..).zip([None, Some(nfs), Some(lvm)]) {
        run(pool, seed, 40).await?;
    }
    Ok(())
}
