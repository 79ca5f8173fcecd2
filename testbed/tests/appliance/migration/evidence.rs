//! Collects what is needed to debug a guest that has failed after a migration.

use std::fs::File;
use std::io::Write;
use std::path::Path;

use anyhow::Result;
use api::client::Client;
use api::ids::VmId;
use testbed::expect::secs;
use testbed::guest::GuestConsole;
use tokio::time::timeout;

/// Prints the guest's kernel log, or its console if the shell is dead. Dumps its memory to `core`.
pub async fn collect(api: &Client, vm: VmId, core: &Path) {
    match kernel_log(api, vm).await {
        Ok(log) => println!("--- guest kernel log\n{log}"),
        Err(error) => println!("--- guest console\n{error:#}"),
    }
    let dumped = timeout(secs(180), dump(api, vm, core)).await;
    println!("--- guest memory dump {}: {dumped:?}", core.display());
}

async fn kernel_log(api: &Client, vm: VmId) -> Result<String> {
    let mut console = GuestConsole::open(api, vm).await?;
    console.run("dmesg | tail -n 60", secs(20)).await
}

async fn dump(api: &Client, vm: VmId, core: &Path) -> Result<()> {
    let (mut download, mut file) = (api.vm_dump(vm).await?, File::create(core)?);
    while let Some(bytes) = download.next().await? {
        file.write_all(&bytes)?;
    }
    Ok(())
}
