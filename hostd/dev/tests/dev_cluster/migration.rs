//! Live migration between real daemons, with real TLS, Raft and volume files. VM processes are
//! simulated, so that a test can hold a migration at any step.

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use api::client::Client;
use api::ids::{TaskId, VmId, VolumeId};
use api::migration::{EvacuationMethod, MigrationPhase};
use api::tasks::TaskPhase;
use hostd::vms::{Launcher as _, MigrationStatus, Migrator as _};
use hostd_dev::DevCluster;
use hostd_fake::{FakeLauncher, MigrationHold};
use hostd_testing::retry;
use serde_json::{from_value, json};
use sha2::{Digest as _, Sha256};

use super::TIMEOUT;

const CONTENT: &[u8] = b"data on a local disk";

/// VM `web` runs on the first host. Its disk is read-only, so the daemons copy the contents.
struct Fixture {
    _cluster: DevCluster,
    dir: tempfile::TempDir,
    api: Client,
    hosts: Vec<FakeLauncher>,
    vm: VmId,
    volume: VolumeId,
}

impl Fixture {
    async fn start() -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let cluster = DevCluster::start(dir.path(), 2).await?;
        let api = cluster.client(0)?;
        let (size, sha256) = (
            CONTENT.len() as u64,
            format!("{:x}", Sha256::digest(CONTENT)),
        );
        for kind in ["kernel", "disk"] {
            let spec = json!({"name": kind, "kind": kind, "size_bytes": size, "sha256": sha256});
            api.image_create(&from_value(spec)?).await?;
            api.image_upload(kind, std::io::Cursor::new(CONTENT), size, None)
                .await?;
        }
        let spec = json!({"name": "root", "size": 1, "host": "dev-1", "from_image": "disk"});
        let volume = api.volume_create(&from_value(spec)?).await?;
        api.task_wait(volume.task, TIMEOUT).await?;
        let spec = json!({
            "name": "web", "memory": 64, "vcpus": 1, "boot": {"kernel": {"kernel": "kernel"}},
            "disks": [{"volume": "root", "read_only": true}],
        });
        let vm = api.vm_create(&from_value(spec)?).await?.id;
        api.task_wait(api.vm_start("web").await?.task, TIMEOUT)
            .await?;
        let hosts = cluster
            .hosts
            .iter()
            .map(|host| host.launcher())
            .collect::<Result<_>>()?;
        let it = Self {
            _cluster: cluster,
            dir,
            api,
            hosts,
            vm,
            volume: volume.object.id,
        };
        it.wait(async || Ok(it.api.vm_migration_plan("web").await?.to.is_some()))
            .await?;
        Ok(it)
    }

    async fn wait(&self, done: impl AsyncFn() -> Result<bool>) -> Result<()> {
        retry(async || {
            let statuses: Vec<_> = self.hosts.iter().map(|host| host.status(self.vm)).collect();
            ensure!(done().await?, "{statuses:?}");
            Ok(())
        })
        .await
    }

    async fn migrate(&self) -> Result<TaskId> {
        Ok(self.api.vm_migrate("web", &Default::default()).await?.task)
    }

    fn file(&self, host: usize) -> PathBuf {
        self.dir
            .path()
            .join(format!("dev-{}/data/volumes/{}.raw", host + 1, self.volume))
    }

    /// Waits until only this host has the guest and its data.
    async fn settles_on(&self, host: usize) -> Result<()> {
        let other = 1 - host;
        self.wait(async || {
            Ok(self.hosts[host].executes(self.vm)
                && self.hosts[other].list().is_empty()
                && !self.file(other).exists())
        })
        .await?;
        assert!(std::fs::read(self.file(host))?.starts_with(CONTENT));
        Ok(())
    }
}

#[tokio::test]
async fn a_vm_migrates_with_its_local_disk_and_is_evacuated_back() -> Result<()> {
    let it = Fixture::start().await?;
    it.hosts[1].hold_migrations(Some(MigrationHold::Resuming));
    let task = it.migrate().await?;
    it.wait(async || Ok(it.hosts[0].list().is_empty())).await?;
    assert!(it.api.vm_migrate_cancel("web").await.is_err(), "too late");
    assert!(it.file(0).exists(), "kept until the guest has resumed");
    it.hosts[1].hold_migrations(None);
    let status = it
        .api
        .task_wait(task, TIMEOUT)
        .await?
        .migration
        .context("no status")?;
    assert_eq!(status.progress.phase, MigrationPhase::Completed);
    assert!(status.downtime_ms.is_some());
    it.settles_on(1).await?;

    let plan = it.api.host_evacuation_plan("dev-2").await?;
    assert_eq!(plan.vms[0].method, EvacuationMethod::Live);
    it.api
        .host_maintenance_set("dev-2", &from_value(json!({"on": true}))?)
        .await?;
    it.settles_on(0).await
}

#[tokio::test]
async fn a_paused_source_resumes_after_a_cancellation_or_a_killed_destination() -> Result<()> {
    let it = Fixture::start().await?;
    it.hosts[1].hold_migrations(Some(MigrationHold::Receiving));
    for cancel in [true, false] {
        let task = it.migrate().await?;
        it.wait(async || Ok(it.hosts[0].status(it.vm) == Some(MigrationStatus::Sent)))
            .await?;
        assert!(it.hosts.iter().all(|host| !host.executes(it.vm)));
        match cancel {
            true => drop(it.api.vm_migrate_cancel("web").await?),
            false => it.hosts[1].kill(it.vm),
        }
        it.settles_on(0).await?;
        let tasks = it.api.task_list(None).await?.items;
        let task = tasks.iter().find(|it| it.id == task).context("no task")?;
        assert!(matches!(task.phase, TaskPhase::Failed { .. }));
    }
    it.hosts[1].hold_migrations(None);
    it.api.task_wait(it.migrate().await?, TIMEOUT).await?;
    it.settles_on(1).await
}

#[tokio::test]
async fn a_copy_on_the_destination_that_no_survey_has_listed_is_kept() -> Result<()> {
    let it = Fixture::start().await?;
    it.wait(async || Ok(it.api.survey_get().await?.pending.is_empty()))
        .await?;
    std::fs::write(it.file(1), "newer")?;
    // The second attempt follows any clean-up of the first.
    for _ in 0..2 {
        let ended = it.api.task_wait(it.migrate().await?, TIMEOUT).await;
        assert!(format!("{ended:?}").contains("another copy"), "{ended:?}");
    }
    assert_eq!(std::fs::read(it.file(1))?, b"newer");
    Ok(())
}
