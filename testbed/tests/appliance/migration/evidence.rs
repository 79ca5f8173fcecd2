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

/// Prints the guest's status, or its console if it does not answer. Dumps its memory to `core`.
pub async fn collect(api: &Client, vm: VmId, core: &Path) {
    println!("--- guest console\n{:?}", console(api, vm).await);
    let dumped = timeout(secs(180), dump(api, vm, core)).await;
    println!("--- guest memory dump {}: {dumped:?}", core.display());
}

async fn console(api: &Client, vm: VmId) -> Result<Vec<String>> {
    let mut console = GuestConsole::open(api, vm).await?;
    console.line("evidence status").await?;
    console.wait_for(r"(?s)(.*=evidence .*)\n", secs(20)).await
}

async fn dump(api: &Client, vm: VmId, core: &Path) -> Result<()> {
    let (mut download, mut file) = (api.vm_dump(vm).await?, File::create(core)?);
    while let Some(bytes) = download.next().await? {
        file.write_all(&bytes)?;
    }
    Ok(())
}
