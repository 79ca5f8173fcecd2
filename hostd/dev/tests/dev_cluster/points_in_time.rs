//! Points in time through a real daemon, on real volume files. The guest is simulated, and writes
//! through the VMM's disk layer.

mod key_changes;
mod seeded;

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Result, ensure};
use api::ErrorCode;
use api::client::Client;
use api::ids::{TaskId, VmId, VolumeId};
use hostd::protection::points_in_time::{PointsInTime, Request};
use hostd::storage::point_in_time::{Checkpoint, PointInTime};
use hostd_dev::DevCluster;
use hostd_fake::FakeLauncher;
use hostd_testing::retry;
use serde_json::{from_value, json};

use super::TIMEOUT;

const MIB: u64 = 1 << 20;

/// The running UEFI VM `web` with a TPM and the volume `root` of 4 MiB.
struct Fixture {
    cluster: DevCluster,
    dir: tempfile::TempDir,
    api: Client,
    guest: FakeLauncher,
    points: Arc<PointsInTime>,
    vm: VmId,
    volume: VolumeId,
}

impl Fixture {
    async fn start(pool: Option<serde_json::Value>) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let cluster = DevCluster::start(dir.path(), 1).await?;
        let api = cluster.client(0)?;
        if let Some(kind) = &pool {
            let spec = from_value(json!({"name": "pool", "kind": kind}))?;
            let task = api.pool_create(&spec).await?.task;
            api.task_wait(task, TIMEOUT).await?;
        }
        let spec = json!({"name": "root", "size": 4, "pool": pool.map(|_| "pool")});
        let volume = api.volume_create(&from_value(spec)?).await?;
        api.task_wait(volume.task, TIMEOUT).await?;
        let spec = json!({
            "name": "web", "memory": 512, "vcpus": 1, "boot": {"firmware": {}}, "tpm": true,
            "disks": [{"volume": "root"}], "on_crash": "stay",
        });
        let it = Self {
            vm: api.vm_create(&from_value(spec)?).await?.id,
            volume: volume.object.id,
            guest: cluster.hosts[0].launcher()?,
            points: cluster.hosts[0].points_in_time()?,
            cluster,
            dir,
            api,
        };
        it.power_on().await?;
        Ok(it)
    }

    async fn done(&self, task: TaskId) -> Result<()> {
        self.api.task_wait(task, TIMEOUT).await?;
        Ok(())
    }

    async fn power_on(&self) -> Result<()> {
        self.done(self.api.vm_start("web").await?.task).await
    }

    async fn power_off(&self) -> Result<()> {
        self.done(self.api.vm_stop("web").await?.task).await
    }

    fn request(&self, consumer: &str, since: Option<Checkpoint>) -> Request {
        Request {
            vm: self.vm,
            quiesce: true,
            consumer: consumer.to_owned(),
            since,
        }
    }

    async fn open(&self, since: Option<Checkpoint>) -> Result<PointInTime> {
        Ok(self.points.open(self.request("test", since)).await?)
    }

    /// The starts of the ranges that have changed since `last`, which becomes the new checkpoint.
    async fn changes(&self, last: &mut Checkpoint) -> Result<Option<Vec<u64>>> {
        let point = self.open(Some(*last)).await?;
        let changed = point.disks[0].changed_since(std::mem::replace(last, point.checkpoint))?;
        Ok(changed.map(|ranges| ranges.iter().map(|range| range.start).collect()))
    }

    fn write(&self, offset: u64) -> Result<()> {
        Ok(self.guest.write(self.vm, self.volume, offset, &[7; 512])?)
    }

    fn data(&self, path: &str) -> PathBuf {
        self.dir.path().join("dev-1/data").join(path)
    }
}

#[tokio::test]
async fn tracking_survives_clean_stops_but_no_change_that_it_cannot_see() -> Result<()> {
    let it = Fixture::start(None).await?;
    let last = &mut Checkpoint::mint();
    assert_eq!(it.changes(last).await?, None);

    it.write(0)?;
    it.power_off().await?;
    assert_eq!(it.changes(last).await?, Some(vec![0]));
    it.power_on().await?;
    it.write(MIB)?;
    it.done(it.api.vm_suspend("web").await?.task).await?;
    assert_eq!(it.changes(last).await?, Some(vec![MIB]));
    it.power_on().await?;
    it.write(2 * MIB)?;
    it.done(it.api.vm_reboot("web").await?.task).await?;
    assert_eq!(it.changes(last).await?, Some(vec![2 * MIB]));

    it.power_off().await?;
    let file = it.data(&format!("volumes/{}.raw", it.volume));
    fs::write(&file, vec![1; 4 * MIB as usize])?;
    it.power_on().await?;
    assert_eq!(it.changes(last).await?, None, "the file was overwritten");

    it.power_off().await?;
    it.done(it.api.vm_disk_remove("web", "root", false).await?.task)
        .await?;
    let disk = from_value(json!({"volume": "root"}))?;
    it.done(it.api.vm_disk_add("web", &disk).await?.task)
        .await?;
    assert_eq!(it.changes(last).await?, None, "another VM may have written");
    assert_eq!(it.changes(last).await?, Some(vec![]));
    it.points.invalidate(it.volume).await?;
    assert_eq!(it.changes(last).await?, None);

    let stored = it.data(&format!("checkpoints/{}.json", it.vm));
    assert!(stored.exists());
    (it.api)
        .call(&api::endpoints::vm_delete, &[&"web"], &[("purge", 1)], &())
        .await?;
    retry(async || {
        ensure!(!stored.exists());
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_start_or_stop_fails_the_point_in_time_and_is_not_delayed() -> Result<()> {
    let mut it = Fixture::start(None).await?;
    let tpm = it.data(&format!("firmware/{}.tpm/state/tpm2-00.permall", it.vm));
    fs::write(tpm, b"sealed")?;
    let variables = fs::read(it.data(&format!("firmware/{}.vars", it.vm)))?;
    for (is_running, cause) in [(true, "point in time has failed"), (false, "start")] {
        let point = it.open(None).await?;
        assert!(point.firmware.uefi_variables.as_ref() == Some(&variables));
        assert_eq!(point.firmware.tpm_state.as_deref(), Some(&b"sealed"[..]));
        let second = it.points.open(it.request("other", None)).await;
        assert_eq!(second.unwrap_err().code, ErrorCode::InUse);
        point.disks[0].read_at(4 * MIB - 1, &mut [0])?;
        assert!(point.disks[0].read_at(4 * MIB, &mut [0]).is_err());
        point.check()?;
        match is_running {
            true => it.power_off().await?,
            false => it.power_on().await?,
        }
        let error = point.disks[0].read_at(0, &mut [0]).unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
        assert!(point.check().is_err());
    }

    // The stored logs outlive the daemon.
    let last = &mut Checkpoint::mint();
    it.changes(last).await?;
    it.write(MIB)?;
    it.power_off().await?;
    it.cluster.hosts[0].stop();
    let Fixture {
        mut cluster,
        points,
        guest,
        vm,
        dir: _dir,
        ..
    } = it;
    drop((points, guest));
    cluster.hosts[0].restart().await?;
    let request = Request {
        vm,
        quiesce: false,
        consumer: "test".to_owned(),
        since: Some(*last),
    };
    let point = cluster.hosts[0].points_in_time()?.open(request).await?;
    assert_eq!(
        point.disks[0].changed_since(*last)?.map(|it| it.len()),
        Some(1)
    );
    Ok(())
}
