//! Data survives when the cluster's state and its storage differ.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use api::client::Client;
use api::ids::{TaskId, VmId, VolumeId};
use hostd_dev::{DevCluster, DevHost};
use hostd_state::Feature;
use hostd_testing::retry;
use serde_json::{Value, from_value, json};

use super::TIMEOUT;
use super::cluster_keys::{back_up, restore};
use super::support::nfs;

/// The stopped VM `db`, with a TPM, a disk of 1 MiB and the snapshot `s`.
struct Db {
    api: Client,
    vm: VmId,
    volume: VolumeId,
    pool: PathBuf,
}

impl Db {
    async fn create(root: &Path, kind: Value) -> Result<(DevCluster, Self)> {
        let cluster = DevCluster::start(root, 1).await?;
        let api = cluster.client(0)?;
        settle(&cluster.hosts[0]).await?;
        let pool = api
            .pool_create(&from_value(json!({"name": "p", "kind": kind}))?)
            .await?;
        api.task_wait(pool.task, TIMEOUT).await?;
        let spec = from_value(json!({"name": "v", "size": 1, "pool": "p"}))?;
        let volume = api.volume_create(&spec).await?;
        api.task_wait(volume.task, TIMEOUT).await?;
        let spec = json!({
            "name": "db", "memory": 64, "vcpus": 1, "tpm": true,
            "boot": {"firmware": {}}, "disks": [{"volume": "v"}],
        });
        let db = Self {
            vm: api.vm_create(&from_value(spec)?).await?.id,
            volume: volume.object.id,
            pool: root.join(format!("exports/{}", pool.object.id)),
            api,
        };
        db.snapshot("s").await?;
        Ok((cluster, db))
    }

    async fn wait(&self, task: TaskId) -> Result<()> {
        self.api.task_wait(task, TIMEOUT).await?;
        Ok(())
    }

    async fn snapshot(&self, name: &str) -> Result<()> {
        let spec = from_value(json!({"name": name}))?;
        self.wait(self.api.vm_snapshot_take("db", &spec).await?.task)
            .await
    }

    async fn start(&self) -> Result<()> {
        self.wait(self.api.vm_start("db").await?.task).await
    }

    async fn move_to(&self, spec: Value) -> Result<()> {
        let spec = from_value(spec)?;
        let begun = retry(async || Ok(self.api.volume_move("v", &spec).await?)).await?;
        self.wait(begun.task).await
    }

    fn file(&self, suffix: &str) -> PathBuf {
        self.pool.join(format!("volumes/{}.{suffix}", self.volume))
    }
}

/// Waits until the host has checked its volumes, and has nothing left to remove.
async fn settle(host: &DevHost) -> Result<()> {
    retry(async || {
        ensure!(host.read_state(|state| {
            state.has(Feature::Intents)
                && state.obsolete().next().is_none()
                && state
                    .volumes()
                    .all(|it| !it.is_unseen() && it.moving.is_none())
        })?);
        Ok(())
    })
    .await
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: Result<T>, cause: &str) {
    let found = result.map_err(|error| format!("{error:#}"));
    assert!(
        found.as_ref().is_err_and(|it| it.contains(cause)),
        "{found:?}"
    );
}

#[tokio::test]
async fn a_layer_that_returns_is_kept_and_never_bypassed() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (cluster, db) = Db::create(dir.path(), nfs("/vms")).await?;
    let (host, path) = (&cluster.hosts[0], db.file("1.qcow2"));
    let layer = fs::read(&path)?;
    db.wait(db.api.vm_snapshot_delete("db", "s").await?.task)
        .await?;
    settle(host).await?;
    assert!(!path.exists());

    fs::write(&path, &layer)?;
    let (cause, raw) = (
        "its layer 1 is unknown",
        from_value(json!({"format": "raw"}))?,
    );
    assert_fails(
        db.api.volume_export("v", &raw).await.map_err(Into::into),
        cause,
    );
    assert_fails(host.firmware(db.vm).await, cause);
    assert_fails(db.snapshot("t").await, cause);
    assert_fails(db.start().await, cause);
    assert_fails(db.move_to(json!({})).await, cause);
    settle(host).await?;
    assert!(fs::read(&path)? == layer);

    fs::remove_file(path)?;
    File::create(db.file("raw"))?;
    assert_fails(db.start().await, "instead of 1");
    Ok(())
}

#[tokio::test]
async fn a_copy_has_the_size_of_the_head_and_replaces_no_other_copy() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (cluster, db) = Db::create(dir.path(), nfs("/vms")).await?;
    let head = File::options().write(true).open(db.file("1.qcow2"))?;
    let set_size = |bytes: u64| head.write_all_at(&bytes.to_be_bytes(), 24);
    set_size(1 << 40)?;
    assert_fails(cluster.hosts[0].firmware(db.vm).await, "instead of 1");
    set_size(2 << 20)?;
    let spec = from_value(json!({"name": "rbd", "kind": ceph()}))?;
    let pool = db.api.pool_create(&spec).await?;
    db.wait(pool.task).await?;
    db.move_to(json!({"pool": "rbd", "drop_snapshots": true}))
        .await?;
    let copy = format!("exports/{}/{}", pool.object.id, db.volume);
    assert_eq!(dir.path().join(copy).metadata()?.len(), 2 << 20);

    fs::write(db.file("raw"), "returned")?;
    assert_fails(db.move_to(json!({"pool": "p"})).await, "another copy");
    settle(&cluster.hosts[0]).await?;
    assert_eq!(fs::read(db.file("raw"))?, b"returned");
    Ok(())
}

fn ceph() -> Value {
    let key = "AQAAAAAAAAAAABAAAAAAAAAAAAAAAAAAAAAAAA==";
    json!({"ceph_rbd": {"monitors": ["127.0.0.1"], "pool": "vms", "user": "lqx", "key": key}})
}

#[tokio::test]
async fn a_revert_to_a_missing_snapshot_fails_and_keeps_the_tpm() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (cluster, db) = Db::create(dir.path(), ceph()).await?;
    db.start().await?;
    let tpm = cluster.hosts[0]
        .launcher()?
        .tpm_state(db.vm)
        .context("no TPM")?;
    fs::write(&tpm, "sealed key")?;
    fs::remove_file(db.pool.join(format!("{}.1", db.volume)))?;
    let revert = db.api.vm_snapshot_revert("db", "s").await?;
    assert_fails(db.wait(revert.task).await, "no longer exists");
    db.wait(db.api.vm_snapshot_delete("db", "s").await?.task)
        .await?;
    db.start().await?;
    assert_eq!(fs::read(tpm)?, b"sealed key");
    Ok(())
}

#[tokio::test]
async fn a_restore_keeps_memory_that_was_saved_later() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (cluster, mut db) = Db::create(dir.path(), nfs("/vms")).await?;
    db.start().await?;
    let backup = back_up(&db.api).await?;
    db.wait(db.api.vm_suspend("db").await?.task).await?;
    let (host, api) = restore(cluster, dir.path(), &backup).await?;
    db.api = api;
    settle(&host).await?;
    retry(async || Ok(db.api.restore_confirm().await?)).await?;

    // The memory of this suspension is removed, and no other.
    db.start().await?;
    db.wait(db.api.vm_suspend("db").await?.task).await?;
    db.start().await?;
    settle(&host).await?;
    let files = fs::read_dir(db.pool.join("suspended"))?.flatten();
    let kept = db.pool.join(format!("suspended/{}.1", db.vm));
    assert_eq!(Vec::from_iter(files.map(|it| it.path())), [kept]);
    Ok(())
}

#[tokio::test]
async fn a_restore_keeps_the_chain_in_the_tags_of_a_shared_lun() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let kind = json!({"shared_lun": {"luns": ["naa.5101"]}});
    let (cluster, mut db) = Db::create(dir.path(), kind).await?;
    db.pool = dir.path().join("exports/datastores/naa.5101");
    let backup = back_up(&db.api).await?;
    db.snapshot("later").await?;
    // The start lists the pool, which updates the simulated tags.
    db.start().await?;
    let tags = db.pool.join(format!("tags/{}", db.volume));
    let check = async || {
        let found: Value = serde_json::from_slice(&fs::read(&tags)?)?;
        ensure!(found["chain"] == json!([2, 1, 0]), "{found}");
        Ok(())
    };
    retry(&check).await?;
    let (host, _) = restore(cluster, dir.path(), &backup).await?;
    settle(&host).await?;
    assert!(db.file("2.qcow2").exists());
    check().await
}

#[tokio::test]
async fn a_revert_without_its_firmware_files_fails_and_keeps_the_tpm() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (cluster, db) = Db::create(dir.path(), nfs("/vms")).await?;
    db.start().await?;
    let tpm = cluster.hosts[0]
        .launcher()?
        .tpm_state(db.vm)
        .context("no TPM")?;
    fs::write(&tpm, "sealed key")?;
    db.snapshot("t").await?;
    fs::remove_file(db.pool.join(format!("firmware/{}.2.permall", db.vm)))?;
    let revert = db.api.vm_snapshot_revert("db", "t").await?;
    assert_fails(db.wait(revert.task).await, "TPM state are missing");
    assert_eq!(fs::read(&tpm)?, b"sealed key");
    // This snapshot is from before the first start, and never had the files.
    db.wait(db.api.vm_snapshot_revert("db", "s").await?.task)
        .await?;
    assert!(!tpm.exists());
    Ok(())
}

#[tokio::test]
async fn a_volume_that_exceeds_its_record_is_not_cut_short() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (_cluster, db) = Db::create(dir.path(), nfs("/vms")).await?;
    let head = File::options().write(true).open(db.file("1.qcow2"))?;
    head.write_all_at(&(2_u64 << 20).to_be_bytes(), 24)?;
    assert_fails(db.snapshot("t").await, "instead of 1");
    let clone = db
        .api
        .vm_clone("db", &from_value(json!({"name": "copy"}))?)
        .await?;
    assert_fails(db.wait(clone.tasks[0]).await, "instead of 1");
    db.start().await?;
    assert_fails(db.snapshot("t").await, "instead of 1");
    let size = from_value(json!({"size": 2}))?;
    db.wait(db.api.volume_update("v", &size).await?.task)
        .await?;
    db.snapshot("t").await
}
