//! A cluster state is restored from before its volumes changed.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::{Result, ensure};
use api::client::Client;
use api::ids::{TaskId, VolumeId};
use api::volumes::VolumePhase;
use hostd_dev::DevCluster;
use hostd_testing::retry;
use serde_json::{Value, from_value, json};

use super::TIMEOUT;
use super::cluster_keys::{back_up, restore};
use super::support::{create_pool, create_volume, nfs};

pub async fn start_move(api: &Client, volume: VolumeId, spec: Value) -> Result<TaskId> {
    let spec = from_value(spec)?;
    Ok(retry(async || Ok(api.volume_move(volume, &spec).await?))
        .await?
        .task)
}

/// Waits for the check of a volume, and returns `ready` or its condition.
pub async fn verdict(api: &Client, volume: VolumeId) -> Result<String> {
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

pub async fn accept(api: &Client, volume: VolumeId) -> Result<()> {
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

fn iscsi() -> Value {
    json!({"iscsi": {"portal": "127.0.0.1", "target": "iqn.2025-01.test:vms"}})
}

fn format_disk(path: &Path) -> Result<()> {
    Ok(File::options()
        .write(true)
        .open(path)?
        .write_all_at(b"EFI PART", 512)?)
}

/// Takes a volume out of the pool `san` and back, with this first move.
async fn change_key(api: &Client, volume: VolumeId, change: Value) -> Result<()> {
    for spec in [change, json!({"pool": "san"})] {
        api.task_wait(start_move(api, volume, spec).await?, TIMEOUT)
            .await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_recovered_lun_is_held_unless_its_contents_confirm_the_state() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let cluster = DevCluster::start(dir.path(), 1).await?;
    let (api, keys) = (cluster.client(0)?, cluster.set_up_encryption().await?);
    let san = create_pool(&api, dir.path(), "san", iscsi()).await?;
    let nas = create_pool(&api, dir.path(), "nas", nfs("/vms")).await?;
    let create = |name| create_volume(&api, json!({"name": name, "size": 1, "pool": "san"}));
    let (changed, intact) = (create("a").await?, create("b").await?);
    let (copied, blank) = (create("c").await?, create("d").await?);
    for volume in [changed, intact, copied] {
        format_disk(&san.join(volume.to_string()))?;
    }
    let backup = back_up(&api).await?;
    change_key(&api, changed, json!({"encrypted": true})).await?;
    fs::write(nas.join(format!("volumes/{copied}.raw")), "a move's copy")?;

    let (host, api) = restore(cluster, dir.path(), &backup).await?;
    api.cluster_key_import(&keys).await?;
    for (volume, expected) in [
        (changed, "volume_unconfirmed: the LUN reads as random"),
        (intact, "ready"),
        (
            copied,
            "volume_moved: the volume was being moved to pool `nas`",
        ),
        (blank, "volume_unconfirmed: the LUN is blank"),
    ] {
        let found = verdict(&api, volume).await?;
        assert!(found.starts_with(expected), "{found}");
        let is_never_erased = host.read_state(|state| {
            let mut luns = state.pools().flat_map(|it| &it.luns);
            luns.any(|it| it.volume == volume && it.imported)
        })?;
        assert_eq!(is_never_erased, volume != intact);
    }
    accept(&api, blank).await
}

#[tokio::test]
async fn an_encrypted_lun_is_imported_only_with_its_own_label() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let cluster = DevCluster::start(dir.path(), 1).await?;
    let api = cluster.client(0)?;
    cluster.set_up_encryption().await?;
    let san = create_pool(&api, dir.path(), "san", iscsi()).await?;
    let nas = create_pool(&api, dir.path(), "nas", nfs("/vms")).await?;
    let spec = json!({"name": "other", "size": 1, "pool": "nas", "encrypted": true});
    let other = create_volume(&api, spec).await?;
    let source = create_volume(&api, json!({"name": "a", "size": 1, "pool": "san"})).await?;
    format_disk(&san.join(source.to_string()))?;
    let task = start_move(&api, source, json!({"pool": "nas", "encrypted": true})).await?;
    api.task_wait(task, TIMEOUT).await?;
    fs::copy(
        nas.join(format!("volumes/{source}.raw")),
        san.join("sim-lun-1"),
    )?;

    for owner in [None, Some(other), Some(source)] {
        let label = owner.map(|id| fs::read_to_string(nas.join(format!("volumes/{id}.key"))));
        let label = label.transpose()?;
        let spec = json!({"lun": 1, "name": "lun", "key_label": label.as_deref().map(str::trim)});
        let import = api.pool_lun_import("san", &from_value(spec)?).await?;
        let result = api.task_wait(import.task, TIMEOUT).await;
        assert_eq!(result.is_ok(), owner == Some(source), "{result:?}");
        accept(&api, import.object.id).await?;
        let removal = api.call(
            &api::endpoints::volume_delete,
            &[&"lun"],
            &[("purge", 1)],
            &(),
        );
        api.task_wait(removal.await?.task, TIMEOUT).await?;
    }
    Ok(())
}

#[tokio::test]
async fn no_vm_starts_with_a_volume_that_is_named_as_incomplete() -> Result<()> {
    let cluster = DevCluster::temporary(1).await?;
    let api = cluster.client(0)?;
    let volume = create_volume(&api, json!({"name": "a", "size": 1})).await?;
    let spec = json!({
        "name": "web", "memory": 64, "vcpus": 1,
        "boot": {"firmware": {}}, "disks": [{"volume": "a"}],
    });
    api.vm_create(&from_value(spec)?).await?;
    for name in [&format!("incomplete-{}", volume.0.simple()), "salvaged"] {
        let update = from_value(json!({"name": name}))?;
        retry(async || Ok(api.volume_update(volume, &update).await?)).await?;
        let result = api
            .task_wait(api.vm_start("web").await?.task, TIMEOUT)
            .await;
        assert_eq!(result.is_ok(), name == "salvaged", "{result:?}");
    }
    Ok(())
}

#[tokio::test]
async fn an_export_with_ciphertext_gets_a_new_marker_and_is_still_restored() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let cluster = DevCluster::start(dir.path(), 1).await?;
    let api = cluster.client(0)?;
    cluster.set_up_encryption().await?;
    let nas = create_pool(&api, dir.path(), "nas", nfs("/vms")).await?;
    let plain = create_volume(&api, json!({"name": "a", "size": 1, "pool": "nas"})).await?;
    let backup = back_up(&api).await?;
    let marker = || fs::read_to_string(nas.join("limiquantix-pool"));
    assert_eq!(marker()?.lines().count(), 1);
    create_volume(
        &api,
        json!({"name": "b", "size": 1, "pool": "nas", "encrypted": true}),
    )
    .await?;
    retry(async || {
        ensure!(marker()?.lines().count() == 2, "the marker is unchanged");
        Ok(())
    })
    .await?;
    let (_host, api) = restore(cluster, dir.path(), &backup).await?;
    assert_eq!(verdict(&api, plain).await?, "ready");
    Ok(())
}
