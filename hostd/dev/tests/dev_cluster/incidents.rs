//! What an administrator sees of blue screens, stopped devices and unsafe reverts.

use anyhow::{Context as _, Result};
use hostd_dev::DevCluster;
use hostd_testing::retry;
use serde_json::{from_value, json};

use super::TIMEOUT;
use super::support::start_vm;

#[tokio::test]
async fn a_stopped_device_and_a_blue_screen_raise_alerts_that_name_them() -> Result<()> {
    let cluster = DevCluster::temporary(1).await?;
    let api = cluster.client(0)?;
    start_vm(&api, "web", "dev-1").await?;
    let mut console = api.vm_serial("web").await?;
    for (input, kind, text) in [
        ("stall\r", "vm_device_stopped", "disk.0"),
        ("bsod\r", "vm_crashed", "0x0000007B"),
    ] {
        console.send(input.as_bytes()).await?;
        let alert = retry(async || {
            let mut alerts = api.alert_list().await?.items.into_iter();
            alerts.find(|it| it.kind == kind).context("no alert yet")
        })
        .await?;
        assert!(alert.message.contains(text), "{}", alert.message);
    }

    let (mut report, mut archive) = (api.vm_report("web").await?, Vec::new());
    while let Some(bytes) = report.next().await? {
        archive.extend(bytes);
    }
    let archive = String::from_utf8_lossy(&archive);
    let (_, crash) = archive.split_once("last-crash.json").context("no crash")?;
    assert!(crash.contains("0x0000007B"));
    Ok(())
}

#[tokio::test]
async fn only_a_memory_snapshot_of_an_older_machine_type_warns_of_the_generation_id() -> Result<()>
{
    let cluster = DevCluster::temporary(1).await?;
    let api = cluster.client(0)?;
    for (vm, machine, memory, warns) in [
        ("old", "q35-lqx-3", true, true),
        ("cold", "q35-lqx-3", false, false),
        ("new", "q35-lqx-4", true, false),
    ] {
        let spec = from_value(json!({
            "name": vm, "machine": machine, "memory": 128, "vcpus": 1, "boot": {"firmware": {}},
        }))?;
        retry(async || Ok(api.vm_create(&spec).await?)).await?;
        api.task_wait(api.vm_start(vm).await?.task, TIMEOUT).await?;
        let snapshot = from_value(json!({"name": "a", "memory": memory}))?;
        let taken = api.vm_snapshot_take(vm, &snapshot).await?;
        api.task_wait(taken.task, TIMEOUT).await?;
        let revert = from_value(json!({}))?;
        let preview = api.vm_snapshot_restore_preview(vm, "a", &revert).await?;
        let warnings = preview.warnings.concat();
        assert_eq!(warnings.contains("generation ID"), warns, "{vm}");
    }
    Ok(())
}
