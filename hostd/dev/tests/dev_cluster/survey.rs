//! The survey after a restore of the configuration or of a pool.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use api::client::Client;
use api::ids::{VmId, VolumeId};
use api::survey::{Finding, FindingKind, SurveyStart};
use hostd_dev::{DevCluster, DevHost};
use hostd_testing::retry;
use serde_json::{Value, from_value, json};

use super::cluster_keys::{back_up, restore};
use super::held_volumes::{start_move, verdict};
use super::support::{create_pool, create_volume, nfs, wait};

/// A VM with a TPM and one disk, which have the same name.
struct Guest {
    vm: VmId,
    disk: VolumeId,
}

impl Guest {
    async fn create(api: &Client, host: &DevHost, name: &str, pool: Option<&str>) -> Result<Self> {
        let spec = json!({
            "name": name, "size": 1, "pool": pool, "local": pool.is_none(), "host": host.name,
        });
        let disk = create_volume(api, spec).await?;
        let spec = json!({
            "name": name, "memory": 64, "vcpus": 1, "tpm": true, "host": host.name,
            "boot": {"firmware": {}}, "disks": [{"volume": name}],
        });
        api.vm_create(&from_value(spec)?).await?;
        let guest = Self {
            vm: api.vm_get(name).await?.id,
            disk,
        };
        guest.run(api, host, 1).await?;
        Ok(guest)
    }

    /// Starts the VM, and replaces the marks on its disk and in its TPM. Returns the old ones.
    async fn run(&self, api: &Client, host: &DevHost, mark: u8) -> Result<(u8, u8)> {
        self.start(api).await?;
        let (process, mut old) = (host.launcher()?, [0; 4096]);
        process.read(self.vm, self.disk, 0, &mut old)?;
        process.write(self.vm, self.disk, 0, &[mark; 4096])?;
        let tpm = process.tpm_state(self.vm).context("no TPM")?;
        let sealed = fs::read(&tpm).map_or(0, |it| it[0]);
        fs::write(tpm, [mark])?;
        self.kill(api).await?;
        Ok((old[0], sealed))
    }

    async fn start(&self, api: &Client) -> Result<()> {
        wait(api, api.vm_start(self.vm).await?.task).await
    }

    async fn kill(&self, api: &Client) -> Result<()> {
        wait(api, api.vm_kill(self.vm).await?.task).await
    }

    async fn snapshot(&self, api: &Client, name: &str) -> Result<()> {
        let spec = from_value(json!({"name": name}))?;
        wait(api, api.vm_snapshot_take(self.vm, &spec).await?.task).await
    }

    async fn grow(&self, api: &Client) -> Result<()> {
        let spec = from_value(json!({"size": 2}))?;
        wait(api, api.volume_update(self.disk, &spec).await?.task).await
    }

    async fn move_to(&self, api: &Client, pool: &str) -> Result<()> {
        wait(
            api,
            start_move(api, self.disk, json!({"pool": pool})).await?,
        )
        .await
    }
}

/// Waits for the survey and for deletions, and returns the findings of one kind.
async fn findings(api: &Client, kind: FindingKind) -> Result<Vec<Finding>> {
    retry(async || {
        let mut survey = api.survey_get().await?;
        let is_busy = survey.running || survey.findings.iter().any(|it| it.deleting);
        ensure!(!is_busy && survey.pending.is_empty(), "{survey:?}");
        survey.findings.retain(|it| it.kind == kind);
        Ok(survey.findings)
    })
    .await
}

fn select(finding: &Finding) -> Value {
    json!({"id": finding.id})
}

#[tokio::test]
async fn vms_that_changed_after_the_backup_start_with_their_latest_disk_and_tpm() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let cluster = DevCluster::start(dir.path(), 2).await?;
    let (api, host) = (cluster.client(0)?, &cluster.hosts[0]);
    let nas = create_pool(&api, dir.path(), "nas", nfs("/nas")).await?;
    create_pool(&api, dir.path(), "far", nfs("/far")).await?;
    create_pool(
        &api,
        dir.path(),
        "san",
        json!({"shared_lun": {"luns": ["naa.5101"]}}),
    )
    .await?;
    let moved = Guest::create(&api, host, "moved", Some("nas")).await?;
    let migrated = Guest::create(&api, host, "migrated", Some("san")).await?;
    let local = Guest::create(&api, host, "local", None).await?;
    let split = Guest::create(&api, host, "split", None).await?;
    let lost = Guest::create(&api, host, "lost", None).await?;
    moved.snapshot(&api, "kept").await?;
    // The move of a detached disk leaves the TPM state on the host.
    let disks = |disks: serde_json::Value| from_value(json!({"disks": disks}));
    api.vm_update(split.vm, &disks(json!([]))?).await?;
    split.move_to(&api, "nas").await?;
    api.vm_update(split.vm, &disks(json!([{"volume": split.disk}]))?)
        .await?;
    let backup = back_up(&api).await?;

    for (guest, pool) in [(&moved, "far"), (&local, "nas"), (&split, "nas")] {
        guest.move_to(&api, pool).await?;
    }
    for guest in [&moved, &migrated, &local, &split] {
        guest.snapshot(&api, "later").await?;
        guest.grow(&api).await?;
        guest.run(&api, host, 2).await?;
    }
    migrated.start(&api).await?;
    wait(
        &api,
        api.vm_migrate(migrated.vm, &from_value(json!({}))?)
            .await?
            .task,
    )
    .await?;
    migrated.kill(&api).await?;
    migrated.run(&api, &cluster.hosts[1], 2).await?;
    split.start(&api).await?;
    wait(&api, api.vm_suspend(split.vm).await?.task).await?;
    let old_state = format!("exports/datastores/naa.5101/{}_state0", migrated.vm);
    removed(&dir.path().join(old_state)).await?;

    let (host, api) = restore(cluster, dir.path(), &backup).await?;
    assert_eq!(findings(&api, FindingKind::Unusable).await?, []);
    for guest in [&moved, &migrated, &local, &split] {
        let disk = api.volume_get(guest.disk).await?;
        assert_eq!(
            (disk.size.0, guest.run(&api, &host, 3).await?),
            (2, (2, 2)),
            "{}",
            disk.name
        );
    }
    assert!(api.vm_get(lost.vm).await.is_err());
    let memory = &findings(&api, FindingKind::UnknownVmState).await?[0];
    let file = nas
        .join("suspended")
        .join(memory.id.split('@').next().unwrap());
    assert!(memory.subject == "split" && file.exists(), "{memory:?}");
    api.survey_delete(&from_value(select(memory))?).await?;
    removed(&file).await?;
    wait(&api, api.vm_snapshot_revert(moved.vm, "kept").await?.task).await?;
    assert_eq!(moved.run(&api, &host, 4).await?, (1, 1));
    assert_eq!(
        host.read_state(hostd_state::apply::invariants::violations)?,
        [""; 0]
    );
    Ok(())
}

async fn removed(path: &Path) -> Result<()> {
    retry(async || {
        ensure!(!path.exists(), "{path:?} remains");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn unknown_data_stays_until_it_is_adopted_or_deleted() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let cluster = DevCluster::start(dir.path(), 1).await?;
    let (api, keys) = (cluster.client(0)?, cluster.set_up_encryption().await?);
    let nas = create_pool(&api, dir.path(), "nas", nfs("/nas")).await?;
    let spec = |name| json!({"name": name, "size": 3, "pool": "nas", "encrypted": true});
    let decrypted = create_volume(&api, spec("decrypted")).await?;
    let backup = back_up(&api).await?;
    let change = json!({"pool": "nas", "encrypted": false});
    wait(&api, start_move(&api, decrypted, change).await?).await?;
    let secret = create_volume(&api, spec("secret")).await?;
    let newer = Guest::create(&api, &cluster.hosts[0], "newer", Some("nas")).await?;

    let (_host, api) = restore(cluster, dir.path(), &backup).await?;
    api.cluster_key_import(&keys).await?;
    let mut volumes = findings(&api, FindingKind::UnknownVolume).await?;
    volumes.sort_by_key(|it| it.size_bytes);
    let sizes = Vec::from_iter(volumes.iter().map(|it| it.size_bytes));
    assert_eq!(sizes, [Some(1 << 20), Some(3 << 20)]);
    api.survey_adopt(&from_value(select(&volumes[1]))?).await?;
    assert!(api.volume_get(secret).await?.encrypted);
    assert!(
        api.survey_delete(&from_value(select(&volumes[1]))?)
            .await
            .is_err()
    );

    let file = nas.join(format!("volumes/{}.raw", newer.disk));
    let other_cluster = fs::File::open(&file)?;
    other_cluster.lock()?;
    api.survey_delete(&from_value(select(&volumes[0]))?).await?;
    let left = findings(&api, FindingKind::UnknownVolume).await?;
    assert!(left[0].detail.starts_with("the deletion failed") && file.exists());
    drop(other_cluster);
    for it in [
        &left[0],
        &findings(&api, FindingKind::UnknownVmState).await?[0],
    ] {
        api.survey_delete(&from_value(select(it))?).await?;
        assert_eq!(findings(&api, it.kind).await?, []);
    }
    assert!(!file.exists() && fs::read_dir(nas.join("firmware"))?.count() == 0);

    // Only an administrator turns encryption off.
    assert!(verdict(&api, decrypted).await?.contains("no key label"));
    let copy = &findings(&api, FindingKind::OtherCopy).await?[0];
    assert!(!copy.can_delete);
    api.survey_adopt(&from_value(select(copy))?).await?;
    assert_eq!(findings(&api, FindingKind::Unusable).await?, []);
    assert!(!api.volume_get(decrypted).await?.encrypted);
    Ok(())
}

/// Overwrites files in place.
fn copy_export(from: &Path, to: &Path) -> Result<()> {
    ensure!(
        Command::new("cp")
            .arg("-aT")
            .args([from, to])
            .status()?
            .success()
    );
    Ok(())
}

#[tokio::test]
async fn a_restored_pool_gets_its_old_chains_and_sizes_and_no_stale_tracking() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let cluster = DevCluster::start(dir.path(), 1).await?;
    let (api, host) = (cluster.client(0)?, &cluster.hosts[0]);
    let nas = create_pool(&api, dir.path(), "nas", nfs("/nas")).await?;
    let target =
        json!({"name": "vault", "passphrase": "correct horse battery", "location": nfs("/vault")});
    wait(
        &api,
        api.backup_target_create(&from_value(target)?).await?.task,
    )
    .await?;
    let tracked = Guest::create(&api, host, "tracked", Some("nas")).await?;
    let merged = Guest::create(&api, host, "merged", Some("nas")).await?;
    merged.snapshot(&api, "s").await?;
    merged.run(&api, host, 2).await?;
    let saved = dir.path().join("saved");
    copy_export(&nas, &saved)?;

    wait(&api, api.vm_snapshot_delete(merged.vm, "s").await?.task).await?;
    removed(&nas.join(format!("volumes/{}.1.qcow2", merged.disk))).await?;
    merged.grow(&api).await?;
    tracked.run(&api, host, 2).await?;
    tracked.start(&api).await?;
    let backup = from_value(json!({"vm": "tracked", "target": "vault"}))?;
    wait(&api, api.vm_backup_create(&backup).await?.task).await?;
    copy_export(&saved, &nas)?;
    let request: SurveyStart = from_value(json!({"pool": "nas"}))?;
    let refused = api.survey_start(&request).await.unwrap_err().to_string();
    assert!(refused.contains("`tracked`"), "{refused}");
    tracked.kill(&api).await?;
    api.survey_start(&request).await?;
    assert_eq!(findings(&api, FindingKind::Changed).await?.len(), 1);
    assert_eq!(api.volume_get(merged.disk).await?.size.0, 1);
    assert_eq!(merged.run(&api, host, 3).await?, (2, 2));

    tracked.start(&api).await?;
    let second = api.vm_backup_create(&backup).await?;
    wait(&api, second.task).await?;
    let spec = from_value(json!({"disk": 0, "name": "check", "pool": "nas"}))?;
    let check = api.vm_backup_restore_disk(second.object.id, &spec).await?;
    wait(&api, check.task).await?;
    assert_eq!(
        fs::read(nas.join(format!("volumes/{}.raw", check.object.id)))?[0],
        1
    );
    Ok(())
}
