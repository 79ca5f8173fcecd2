//! Two hosts and a witness, which are lost one at a time.

use anyhow::{Context as _, Result, ensure};
use api::client::Client;
use api::hosts::{HostPhase, Voting};
use api::pools::PoolPhase;
use api::vms::{Vm, VmPhase};
use hostd_dev::DevCluster;
use hostd_testing::retry;
use serde_json::{from_value, json};
use sha2::{Digest as _, Sha256};

use super::TIMEOUT;

const WITNESS: usize = 2;

/// Starts the protected VM `web` on `dev-1`. The witness receives all requests.
pub async fn start(dir: &std::path::Path) -> Result<DevCluster> {
    let mut cluster = DevCluster::start(dir, 2).await?;
    cluster.add_witness().await?;
    let api = cluster.client(WITNESS)?;
    let witness = api.host_get("dev-3").await?;
    ensure!(witness.witness && !witness.inventory.kvm, "{witness:?}");

    let nfs = json!({"nfs": {"server": "127.0.0.1", "export": "/vms"}});
    let spec = json!({"name": "nas", "kind": nfs});
    let pool = api.pool_create(&from_value(spec)?).await?;
    api.task_wait(pool.task, TIMEOUT).await?;
    let sha256 = format!("{:x}", Sha256::digest([1]));
    let spec = json!({"name": "kernel", "kind": "kernel", "size_bytes": 1, "sha256": sha256});
    api.image_create(&from_value(spec)?).await?;
    api.image_upload("kernel", std::io::Cursor::new([1]), 1, None)
        .await?;
    let spec = json!({"name": "root", "size": 1, "pool": "nas"});
    let volume = api.volume_create(&from_value(spec)?).await?;
    api.task_wait(volume.task, TIMEOUT).await?;
    let spec = json!({
        "name": "web", "memory": 64, "vcpus": 1, "host": "dev-1",
        "boot": {"kernel": {"kernel": "kernel"}}, "disks": [{"volume": "root"}],
    });
    retry(async || Ok(api.vm_create(&from_value(spec.clone())?).await?)).await?;
    let start = retry(async || Ok(api.vm_start("web").await?)).await?;
    api.task_wait(start.task, TIMEOUT).await?;
    settle(&cluster).await?;
    Ok(cluster)
}

/// Waits until any member may be lost.
async fn settle(cluster: &DevCluster) -> Result<()> {
    retry(async || {
        cluster.check_ready().await?;
        let api = cluster.client(WITNESS)?;
        let image = api.image_get("kernel").await?;
        ensure!(!image.copies.is_empty(), "no second copy: {image:?}");
        let pool = api.pool_get("nas").await?;
        ensure!(pool.phase == PoolPhase::Ready, "{pool:?}");
        let cause = api.vm_get("web").await?.unprotected;
        ensure!(cause.is_none(), "{cause:?}");
        Ok(())
    })
    .await
}

async fn runs_on(api: &Client, host: &str) -> Result<Vm> {
    let host = api.host_get(host).await?.id;
    retry(async || {
        let vm = api.vm_get("web").await?;
        ensure!(vm.host == host && vm.phase == VmPhase::Running, "{vm:?}");
        ensure!(vm.leased, "{vm:?}");
        Ok(vm)
    })
    .await
}

#[tokio::test]
async fn a_protected_vm_survives_the_loss_of_the_witness_and_of_each_host() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut cluster = start(dir.path()).await?;
    let api = cluster.client(0)?;
    let before = runs_on(&api, "dev-1").await?;

    cluster.hosts[WITNESS].stop();
    retry(async || {
        let witness = api.host_get("dev-3").await?;
        ensure!(witness.phase == HostPhase::Silent, "{witness:?}");
        Ok(())
    })
    .await?;
    assert_eq!(runs_on(&api, "dev-1").await?.generation, before.generation);
    assert_eq!(api.pool_get("nas").await?.phase, PoolPhase::Ready);
    cluster.hosts[WITNESS].restart().await?;

    for (lost, survivor) in [(0, "dev-2"), (1, "dev-1")] {
        settle(&cluster).await?;
        cluster.hosts[lost].cut_power().await?;
        let vm = runs_on(&cluster.client(WITNESS)?, survivor).await;
        vm.with_context(|| format!("failing over to {survivor}"))?;
        cluster.hosts[lost].restart().await?;
    }
    let id = retry(async || Ok(api.pool_get("nas").await?.id)).await?;
    let mount = |host: &str| dir.path().join(format!("{host}/data/pools/{id}"));
    assert!(mount("dev-1").exists() && !mount("dev-3").exists());
    Ok(())
}

#[tokio::test]
async fn a_witness_with_the_longest_log_leads_a_failover_and_delegates_other_work() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut cluster = start(dir.path()).await?;
    let api = cluster.client(WITNESS)?;
    // `dev-2` misses an entry, so it cannot win the next election.
    cluster.hosts[1].stop();
    let zone = from_value(json!({"zone": "rack-1"}))?;
    retry(async || Ok(api.host_zone_set("dev-1", &zone).await?)).await?;
    cluster.hosts[0].cut_power().await?;
    cluster.hosts[1].restart().await?;

    let vm = runs_on(&api, "dev-2").await?;
    assert_eq!(api.host_get("dev-3").await?.voting, Some(Voting::Leads));
    retry(async || {
        for host in &cluster.hosts[1..] {
            let coordinator = host.coordinator()?;
            ensure!(coordinator == Some(vm.host), "{coordinator:?}");
        }
        Ok(())
    })
    .await
}
