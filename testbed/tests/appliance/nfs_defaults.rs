//! NFS servers with the default settings of common products: root squashing and delegations.

use std::os::unix::fs::MetadataExt;

use anyhow::{Result, ensure};
use api::client::Client;
use api::pools::PoolCreate;
use api::vms::VmCreate;
use testbed::cluster::{form, upload_guest};
use testbed::expect::secs;
use testbed::guest::{GuestConsole, TPM_DEFINE, TPM_READ, TPM_WRITE, demonstration_in_pool, start};
use testbed::lab::{BOOT, NETWORK, SUBNET, hexadecimal, lab_test_within};
use testbed::lqx::Lqx;
use testbed::nfs;
use testbed::san::nfsd::LinuxNfs;

async fn with_tpm(api: &Client, name: &str, pool: &str) -> Result<VmCreate> {
    let mut request = demonstration_in_pool(api, name, Some(pool)).await?;
    request.tpm = Some(true);
    Ok(request)
}

#[test]
#[ignore = "full tier"]
fn a_tpm_works_on_a_squashed_export_and_no_disk_is_delegated() -> Result<()> {
    lab_test_within("nfs_defaults", secs(1500), async |lab| {
        lab.nfs_server()?.squash_root()?;
        let export = lab.nfs_server()?.export();
        let machines = lab.machines(1)?;
        let mut linux = LinuxNfs::start(lab, 512)?;
        let hosts = form(lab, machines).await?;
        upload_guest(lab.appliance()?, &hosts[0].name).await?;
        let lqx = Lqx::find(lab)?;
        lqx.login(lab, 0)?;
        lqx.ends(0, &format!("network create {NETWORK} --subnet {SUBNET}"))?;
        let api = lab.appliance()?.api.clone();

        nfs::make_pool(&api, "nas").await?;
        let vm = start(&api, &with_tpm(&api, "web", "nas").await?).await?.id;
        let mut console = GuestConsole::open(&api, vm).await?;
        console.ready(BOOT).await?;
        for command in [TPM_DEFINE, TPM_WRITE] {
            let response = console.tpm(command).await?;
            ensure!(response.get(12..20) == Some("00000000"), "{response}");
        }
        api.task_wait(api.vm_kill(vm).await?.task, BOOT).await?;
        let state = export.join(format!("firmware/{vm}.tpm"));
        let mode = state.metadata()?.mode();
        ensure!(mode & 0o077 == 0, "other users reach the state: {mode:o}");

        // The daemon reads the state for a snapshot, and writes it for a revert.
        lqx.ends(0, "vm snapshot create web kept")?;

        let (name, kind) = ("linux".parse()?, LinuxNfs::pool_kind());
        let created = api.pool_create(&PoolCreate { name, kind }).await?;
        api.task_wait(created.task, BOOT).await?;
        start(&api, &with_tpm(&api, "db", "linux").await?).await?;
        lqx.ends(0, "vm snapshot create db first")?;
        lqx.ends(0, "vm snapshot delete db first")?;
        let states = linux.run("cat /proc/fs/nfsd/clients/*/states")?;
        let has = |kind| {
            let mut lines = states.lines();
            lines.any(|line| line.contains(kind) && line.contains("volumes/"))
        };
        ensure!(has("type: lock") && !has("type: deleg"), "{states}");

        // The second VM has taken the first one's user ID.
        for reverts in [false, true] {
            if reverts {
                lqx.ends(0, "vm snapshot revert web kept")?;
            }
            api.task_wait(api.vm_start(vm).await?.task, BOOT).await?;
            let mut console = GuestConsole::open(&api, vm).await?;
            console.ready(BOOT).await?;
            let read = console.tpm(TPM_READ).await?;
            ensure!(read.contains(&hexadecimal(b"mine/tpm")), "{read}");
            api.task_wait(api.vm_kill(vm).await?.task, BOOT).await?;
        }
        let removal = api
            .call(&api::endpoints::vm_delete, &[&vm], &[("purge", 1)], &())
            .await?;
        api.task_wait(removal.task, BOOT).await?;
        ensure!(!state.exists(), "the state was not deleted");
        Ok(())
    })
}
