//! A cluster state is restored from before its volumes changed.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use api::client::Client;
use api::ids::{TaskId, VolumeId};
use api::volumes::VolumePhase;
use hostd_dev::DevCluster;
use serde_json::{Value, from_value, json};

use super::TIMEOUT;
use super::cluster_keys::{back_up, restore};
use super::support::retry;

/// Returns the pool's directory.
async fn create_pool(api: &Client, root: &Path, name: &str, kind: Value) -> Result<PathBuf> {
    let spec = from_value(json!({"name": name, "kind": kind}))?;
    // A new cluster needs a moment to raise its level.
    let pool = retry(async || Ok(api.pool_create(&spec).await?)).await?;
    api.task_wait(pool.task, TIMEOUT).await?;
    Ok(root.join(format!("exports/{}", pool.object.id)))
}

fn nfs(export: &str) -> Value {
    json!({"nfs": {"server": "127.0.0.1", "export": export}})
}

async fn create_volume(api: &Client, spec: Value) -> Result<VolumeId> {
    let spec = from_value(spec)?;
    let volume = retry(async || Ok(api.volume_create(&spec).await?)).await?;
    api.task_wait(volume.task, TIMEOUT).await?;
    Ok(volume.object.id)
}

async fn start_move(api: &Client, volume: VolumeId, spec: Value) -> Result<TaskId> {
    let spec = from_value(spec)?;
    Ok(retry(async || Ok(api.volume_move(volume, &spec).await?))
        .await?
        .task)
}

/// Waits for the check of a volume, and returns `ready` or its condition.
async fn verdict(api: &Client, volume: VolumeId) -> Result<String> {
    retry(async || {
        let volume = api.volume_get(volume).await?;
        let Some(it) = volume.condition else {
            return Ok("ready".to_owned());
        };
        ensure!(volume.phase == VolumePhase::Failed, "{it:?}");
        Ok(format!("{}: {}", it.code, it.cause))
    })
    .await
}

async fn accept(api: &Client, volume: VolumeId) -> Result<()> {
    let update = from_value(json!({"accept_incomplete": true}))?;
    api.volume_update(volume, &update).await?;
    assert_eq!(verdict(api, volume).await?, "ready");
    Ok(())
}

#[tokio::test]
async fn the_old_copy_of_a_move_is_held_and_loses_its_mark_when_accepted() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let cluster = DevCluster::start(dir.path(), 1).await?;
    let api = cluster.client(0)?;
    let old = create_pool(&api, dir.path(), "old", nfs("/old")).await?;
    let moved = create_volume(&api, json!({"name": "a", "size": 1, "pool": "old"})).await?;
    let other = create_volume(&api, json!({"name": "b", "size": 1, "pool": "old"})).await?;
    let backup = back_up(&api).await?;

    // A reader keeps the old copy from being removed. It stays open to the end, because a pool's
    // threads outlive a simulated host, and one of them may still wait for the lock.
    let copy = format!("volumes/{moved}.raw");
    let reader = File::open(old.join(&copy))?;
    reader.lock_shared()?;
    let new = create_pool(&api, dir.path(), "new", nfs("/new")).await?;
    start_move(&api, moved, json!({"pool": "new"})).await?;
    retry(async || {
        ensure!(api.pool_get("new").await?.volumes == 1, "not committed");
        Ok(())
    })
    .await?;

    let (_host, api) = restore(cluster, dir.path(), &backup).await?;
    let held = verdict(&api, moved).await?;
    assert!(
        held.starts_with("volume_moved") && held.contains("pool `new`"),
        "{held}"
    );
    assert_eq!(verdict(&api, other).await?, "ready");
    accept(&api, moved).await?;
    let growth = from_value(json!({"size": 2}))?;
    retry(async || Ok(api.volume_update(moved, &growth).await?)).await?;
    assert!(!old.join(format!("volumes/{moved}.moved")).exists());
    assert!(old.join(&copy).exists() && new.join(&copy).exists());
    Ok(())
}
