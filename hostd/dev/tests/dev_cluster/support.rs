//! Steps that several tests share.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use api::client::Client;
use api::ids::{TaskId, VolumeId};
use hostd_testing::{TIMEOUT, retry};
use serde_json::{Value, from_value, json};

/// Waits for a task to succeed.
pub async fn wait(api: &Client, task: TaskId) -> Result<()> {
    api.task_wait(task, TIMEOUT).await?;
    Ok(())
}

/// The kind of a pool on the simulated NFS server.
pub fn nfs(export: &str) -> Value {
    json!({"nfs": {"server": "127.0.0.1", "export": export}})
}

/// Creates a pool, and returns the directory that holds it if it is shared.
pub async fn create_pool(api: &Client, root: &Path, name: &str, kind: Value) -> Result<PathBuf> {
    let spec = from_value(json!({"name": name, "kind": kind}))?;
    // A new cluster needs a moment to raise its level.
    let pool = retry(async || Ok(api.pool_create(&spec).await?)).await?;
    wait(api, pool.task).await?;
    Ok(root.join(format!("exports/{}", pool.object.id)))
}

pub async fn create_volume(api: &Client, spec: Value) -> Result<VolumeId> {
    let spec = from_value(spec)?;
    let volume = retry(async || Ok(api.volume_create(&spec).await?)).await?;
    wait(api, volume.task).await?;
    Ok(volume.object.id)
}

pub async fn start_vm(api: &Client, name: &str, host: &str) -> Result<()> {
    let spec = json!({
        "name": name, "host": host, "memory": 512, "vcpus": 2, "boot": {"firmware": {}},
    });
    api.vm_create(&from_value(spec)?).await?;
    api.task_wait(api.vm_start(name).await?.task, TIMEOUT)
        .await?;
    Ok(())
}

/// Runs curl, which verifies certificates independently. Every name resolves to loopback.
pub fn curl(arguments: &[&str]) -> Result<String> {
    let output = Command::new("curl")
        .args(["-qsS", "--noproxy", "*", "--connect-to", "::127.0.0.1:"])
        .args(["--max-time", "30"])
        .args(arguments)
        .output()
        .context("starting curl")?;
    ensure!(output.status.success(), "{}", output.stderr.escape_ascii());
    Ok(String::from_utf8(output.stdout)?)
}
