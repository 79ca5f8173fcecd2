//! Shared-LUN pools between real daemons, on simulated LUNs.

use anyhow::{Context as _, Result, ensure};
use api::client::Client;
use api::pools::{Datastore, DatastoreAccess, LunScan};
use api::vms::VmPhase;
use hostd_dev::DevCluster;
use hostd_testing::retry;
use serde_json::{Value, from_value, json};
use sha2::{Digest as _, Sha256};

use super::TIMEOUT;

async fn create_pool(api: &Client, settings: Value) -> Result<()> {
    let spec = json!({"name": "san", "kind": {"shared_lun": settings}});
    let accepted = api.pool_create(&from_value(spec)?).await?;
    api.task_wait(accepted.task, TIMEOUT).await?;
    Ok(())
}

async fn create_volume(api: &Client, name: &str, host: &str) -> Result<()> {
    let spec = json!({"name": name, "size": 1, "pool": "san", "host": host});
    let accepted = api.volume_create(&from_value(spec)?).await?;
    api.task_wait(accepted.task, TIMEOUT).await?;
    Ok(())
}

async fn datastore(api: &Client) -> Result<Datastore> {
    api.pool_get("san").await?.datastore.context("no datastore")
}

/// Updates the list of LUNs, and waits for the result.
async fn set_luns(api: &Client, luns: &[&str]) -> Result<Datastore> {
    let update = json!({"kind": {"shared_lun": {"luns": luns}}});
    api.pool_update("san", &from_value(update)?).await?;
    retry(async || {
        let datastore = datastore(api).await?;
        ensure!(datastore.adding.is_empty(), "{datastore:?}");
        Ok(datastore)
    })
    .await
}

#[tokio::test]
async fn a_datastore_needs_consent_grows_and_survives_the_loss_of_its_metadata_owner() -> Result<()>
{
    let mut cluster = DevCluster::temporary(3).await?;
    let api = cluster.client(0)?;
    let refused = create_pool(&api, json!({"luns": ["naa.5103"]})).await;
    let refused = format!("{:#}", refused.err().context("VMFS was erased")?);
    assert!(refused.contains("VMFS"), "{refused}");
    retry(async || {
        ensure!(api.pool_list().await?.items.is_empty(), "the pool remains");
        Ok(())
    })
    .await?;

    create_pool(&api, json!({"luns": ["naa.5101"]})).await?;
    let failure = set_luns(&api, &["naa.5101", "naa.5103"]).await?.add_failure;
    assert!(failure.is_some_and(|it| it.cause.contains("VMFS")));
    let grown = set_luns(&api, &["naa.5101", "naa.5102"]).await?;
    assert_eq!(grown.add_failure, None);
    let scan = api.host_lun_scan("dev-2", &LunScan::default()).await?;
    let (added, pool) = (&scan.luns[1], api.pool_get("san").await?.id);
    assert_eq!(added.contents.as_deref(), Some("limiquantix datastore san"));
    assert_eq!((added.pool, scan.luns[2].pool), (Some(pool), None));

    let sha256 = format!("{:x}", Sha256::digest([1]));
    let spec = json!({"name": "kernel", "kind": "kernel", "size_bytes": 1, "sha256": sha256});
    api.image_create(&from_value(spec)?).await?;
    api.image_upload("kernel", std::io::Cursor::new([1]), 1, None)
        .await?;
    create_volume(&api, "first", "dev-2").await?;
    create_volume(&api, "root", "dev-3").await?;
    let spec = json!({
        "name": "web", "memory": 64, "vcpus": 1, "host": "dev-3",
        "boot": {"kernel": {"kernel": "kernel"}}, "disks": [{"volume": "root"}],
    });
    let lost = api.vm_create(&from_value(spec)?).await?.host;
    let start = retry(async || Ok(api.vm_start("web").await?)).await?;
    api.task_wait(start.task, TIMEOUT).await?;
    assert_eq!(datastore(&api).await?.metadata_owner, Some(lost));

    let access = async || -> Result<_> {
        let mut hosts = datastore(&api).await?.hosts.into_iter();
        Ok(hosts.find(|it| it.host == lost).map(|it| it.access))
    };
    cluster.hosts[2].stop();
    retry(async || {
        let vm = api.vm_get("web").await?;
        ensure!(vm.host != lost && vm.phase == VmPhase::Running, "{vm:?}");
        Ok(())
    })
    .await?;
    assert_eq!(access().await?, Some(DatastoreAccess::Fenced));
    create_volume(&api, "after", "dev-1").await?;
    cluster.hosts[2].restart().await?;
    retry(async || {
        ensure!(access().await? == Some(DatastoreAccess::Admitted), "fenced");
        Ok(())
    })
    .await
}
