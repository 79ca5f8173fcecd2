//! A cluster shutdown powers off every host, and the VMs return after power-on.

use anyhow::{Result, ensure};
use api::shutdown::{ShutdownPhase, ShutdownRequest};
use api::vms::VmPhase;
use hostd_dev::DevCluster;
use hostd_testing::retry;

use super::TIMEOUT;
use super::support::start_vm;

#[tokio::test]
async fn all_hosts_power_off_without_a_client_and_the_running_vms_return() -> Result<()> {
    let mut cluster = DevCluster::temporary(3).await?;
    let api = cluster.client(0)?;
    for (vm, host) in [("web", "dev-1"), ("deaf", "dev-2"), ("idle", "dev-3")] {
        start_vm(&api, vm, host).await?;
    }
    api.task_wait(api.vm_kill("idle").await?.task, TIMEOUT)
        .await?;
    cluster.hosts[1].launcher()?.deaf(true);

    let request = ShutdownRequest {
        guest_timeout_seconds: Some(2),
        ..ShutdownRequest::default()
    };
    // A new cluster raises its level within seconds.
    let started = retry(async || Ok(api.shutdown_start(&request).await?)).await?;
    assert_eq!(started.vms.len(), 2);
    drop(api);
    retry(async || {
        // Only a running host has a launcher.
        let mut hosts = cluster.hosts.iter();
        ensure!(hosts.all(|it| it.launcher().is_err()), "a host is still on");
        Ok(())
    })
    .await?;

    for host in &mut cluster.hosts {
        host.restart().await?;
    }
    let api = cluster.client(0)?;
    retry(async || {
        ensure!(api.shutdown_get().await?.phase == ShutdownPhase::Idle);
        for vm in ["web", "deaf"] {
            ensure!(api.vm_get(vm).await?.phase == VmPhase::Running, "{vm}");
        }
        Ok(())
    })
    .await?;
    assert_eq!(api.vm_get("idle").await?.phase, VmPhase::Stopped);
    assert!(cluster.hosts.iter().all(|it| it.launcher().is_ok()));
    Ok(())
}
