//! The development cluster, used through its API.

mod alert_policy;
mod browser;
mod ceph_recovery;
mod clocks;
mod cluster_keys;
mod cluster_update;
mod default_servers;
mod email;
mod encrypted_vms;
mod firmware_moves;
mod flood;
mod held_volumes;
mod image_pull;
mod incidents;
mod integrations;
mod kept_data;
mod large_cluster;
mod migration;
mod mixed;
mod monitoring;
mod network_change;
mod points_in_time;
mod pool_evacuation;
mod prometheus;
mod registration;
mod released_disks;
mod replicated;
mod schedules;
mod server_certificates;
mod shared_lun;
mod shutdown;
mod support;
mod survey;
mod syslog;
mod syslog_lines;
mod ups;
mod vcenter;
mod webhooks;
mod witness;

use anyhow::Result;
use api::vms::VmPhase;
use hostd::vms::Launcher as _;
use hostd_dev::DevCluster;
use hostd_testing::{TIMEOUT, retry};
use serde_json::{from_value, json};
use sha2::{Digest as _, Sha256};

#[tokio::test]
async fn three_hosts_share_a_pool_survive_losing_the_leader_and_resume() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut cluster = DevCluster::start(dir.path(), 3).await?;
    assert!(DevCluster::start(dir.path(), 3).await.is_err(), "locked");
    assert!(
        cluster
            .hosts
            .iter()
            .all(|host| host.address.ip().is_loopback())
    );
    let api = cluster.client(1)?;
    let hosts = api.host_list().await?.items;
    assert_eq!(hosts.len(), 3);
    assert!(
        hosts
            .iter()
            .all(|host| host.inventory.product.contains("Simulated"))
    );

    let nfs = json!({"nfs": {"server": "127.0.0.1", "export": "/vms"}});
    let pool = api
        .pool_create(&from_value(json!({"name": "nas", "kind": nfs}))?)
        .await?;
    api.task_wait(pool.task, TIMEOUT).await?;
    let disk = hostd_fake::qcow2_image(1 << 20, b"boot sector");
    for (kind, format, bytes) in [("kernel", "raw", vec![1]), ("disk", "qcow2", disk)] {
        let (size, sha256) = (bytes.len() as u64, format!("{:x}", Sha256::digest(&bytes)));
        let spec = json!({
            "name": kind, "kind": kind, "format": format, "size_bytes": size, "sha256": sha256,
            "host": (kind == "kernel").then_some("dev-3"),
        });
        api.image_create(&from_value(spec)?).await?;
        api.image_upload(kind, std::io::Cursor::new(bytes), size, None)
            .await?;
    }
    let spec = json!({"name": "root", "size": 1, "pool": "nas", "from_image": "disk"});
    let volume = api.volume_create(&from_value(spec)?).await?;
    api.task_wait(volume.task, TIMEOUT).await?;
    let export = dir.path().join(format!("exports/{}", pool.object.id));
    let content = std::fs::read(export.join(format!("volumes/{}.raw", volume.object.id)))?;
    assert!(content.starts_with(b"boot sector"));
    let marker = std::fs::read_to_string(export.join("limiquantix-pool"))?;
    assert_eq!(marker, format!("{}\n", pool.object.id));

    let spec = json!({
        "name": "web", "memory": 64, "vcpus": 1, "host": "dev-3",
        "boot": {"kernel": {"kernel": "kernel"}}, "disks": [{"volume": "root"}],
    });
    let vm = api.vm_create(&from_value(spec)?).await?;
    api.task_wait(api.vm_start("web").await?.task, TIMEOUT)
        .await?;
    assert_eq!(api.vm_get("web").await?.phase, VmPhase::Running);
    assert_eq!(cluster.hosts[2].launcher()?.list()[0].vm, vm.id);

    cluster.hosts[0].stop();
    assert!(cluster.client(0)?.host_list().await.is_err());
    let zone = from_value(json!({"zone": "rack-2"}))?;
    retry(async || Ok(api.host_zone_set("dev-2", &zone).await?)).await?;
    cluster.hosts[0].restart().await?;
    drop((api, cluster));

    assert!(DevCluster::start(dir.path(), 2).await.is_err(), "too few");
    let cluster = DevCluster::start(dir.path(), 3).await?;
    let api = cluster.client(0)?;
    assert_eq!(api.vm_get("web").await?.id, vm.id);
    assert_eq!(api.host_get("dev-2").await?.zone, zone.zone);
    Ok(())
}
