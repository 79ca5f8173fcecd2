//! The cluster updates itself, and no client takes part after the start.

use std::io::Cursor;

use anyhow::{Context as _, Result, ensure};
use api::client::Client;
use api::cluster_update::{ClusterUpdate, ClusterUpdatePhase, ClusterUpdateStart, HostUpdatePhase};
use api::hosts::Voting;
use api::tasks::TaskKind;
use api::vms::VmPhase;
use hostd_dev::DevCluster;
use hostd_fake::MigrationHold;
use hostd_testing::retry;

use super::support::start_vm;

/// Through `dev-1`, the order is `dev-2`, `dev-3`, `dev-1`.
pub async fn start(api: &Client, kind: &str) -> Result<()> {
    until(api, |it| it.available).await?;
    let image = format!("simulated version 9.0.0 {kind}");
    let len = image.len() as u64;
    let stored = api
        .cluster_update_upload(Cursor::new(image), len, None)
        .await?;
    let request = ClusterUpdateStart {
        sha256: stored.image.context("no image")?.sha256,
        ..ClusterUpdateStart::default()
    };
    api.cluster_update_start(&request).await?;
    Ok(())
}

pub async fn until(api: &Client, holds: impl Fn(&ClusterUpdate) -> bool) -> Result<ClusterUpdate> {
    retry(async || {
        let update = api.cluster_update_get().await?;
        ensure!(holds(&update), "{update:?}");
        Ok(update)
    })
    .await
}

async fn reaches(api: &Client, index: usize, phase: HostUpdatePhase) -> Result<ClusterUpdate> {
    until(api, |it| {
        it.hosts.get(index).is_some_and(|it| it.phase == phase)
    })
    .await
}

async fn succeeds(api: &Client) -> Result<()> {
    for index in 0..3 {
        reaches(api, index, HostUpdatePhase::Updated).await?;
    }
    until(api, |it| it.phase == ClusterUpdatePhase::Succeeded).await?;
    for host in api.host_list().await?.items {
        ensure!(
            host.version == "9.0.0" && host.maintenance.is_none(),
            "{host:?}"
        );
    }
    Ok(())
}

#[tokio::test]
async fn an_update_survives_a_pause_a_new_leader_and_a_power_cut_of_all_hosts() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut cluster = DevCluster::start(dir.path(), 3).await?;
    let api = cluster.client(0)?;
    start_vm(&api, "web", "dev-2").await?;
    let launcher = cluster.hosts[1].launcher()?;
    launcher.hold_migrations(Some(MigrationHold::Sending));
    start(&api, "").await?;
    reaches(&api, 0, HostUpdatePhase::Evacuating).await?;
    api.cluster_update_pause().await?;
    launcher.hold_migrations(None);
    let paused = reaches(&api, 0, HostUpdatePhase::Updated).await?;
    assert_eq!(paused.hosts[1].phase, HostUpdatePhase::Pending);

    let hosts = api.host_list().await?.items;
    let leader = hosts
        .iter()
        .find(|it| it.voting == Some(Voting::Leads))
        .context("no leader")?;
    let leader = cluster
        .hosts
        .iter()
        .position(|it| it.name.as_str() == leader.name.as_str());
    let leader = leader.context("unknown leader")?;
    cluster.hosts[leader].stop();
    let other = cluster.client((leader + 1) % 3)?;
    retry(async || Ok(other.cluster_update_resume().await?)).await?;
    cluster.hosts[leader].restart().await?;

    // A simulated reboot can pass between two polls.
    let phases = [HostUpdatePhase::Restarting, HostUpdatePhase::Updated];
    until(&api, |it| phases.contains(&it.hosts[1].phase)).await?;
    for host in &mut cluster.hosts {
        host.stop();
    }
    for host in &mut cluster.hosts {
        host.restart().await?;
    }
    succeeds(&api).await?;
    for name in ["dev-1", "dev-2", "dev-3"] {
        let host = dir.path().join(name);
        let log = std::fs::read_to_string(host.join("hostd.log"))?;
        // The power cut may have replaced the reboot of `dev-3`.
        let reboots = log.matches("phase=Restarting").count();
        assert!(
            reboots == 1 || (name, reboots) == ("dev-3", 0),
            "{name}: {reboots}"
        );
        retry(async || {
            ensure!(host.join("data/cluster-update").read_dir()?.count() == 0);
            Ok(())
        })
        .await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_rollback_stops_the_update_and_a_live_update_migrates_nothing() -> Result<()> {
    let mut cluster = DevCluster::temporary(2).await?;
    cluster.add_witness().await?;
    let api = cluster.client(0)?;
    start_vm(&api, "web", "dev-2").await?;
    let before = api.vm_get("web").await?;

    start(&api, "live unhealthy").await?;
    let failed = reaches(&api, 0, HostUpdatePhase::Failed).await?;
    let error = failed.error.context("no error")?;
    assert!(error.message.contains("daemon is unhealthy"), "{error}");
    for host in &failed.hosts[1..] {
        assert_eq!(host.phase, HostUpdatePhase::Pending);
        assert_eq!(api.host_boot_get(host.id).await?.staged, None);
    }

    start(&api, "live").await?;
    succeeds(&api).await?;
    let after = api.vm_get("web").await?;
    assert_eq!(
        (after.phase, after.host, after.generation),
        (VmPhase::Running, before.host, before.generation)
    );
    for task in api.task_list(None).await?.items {
        assert!(!matches!(
            task.kind,
            TaskKind::VmMigrate | TaskKind::HostEvacuate
        ));
        assert!(task.kind != TaskKind::HostUpdate || task.user.is_some());
    }
    Ok(())
}
