//! NFS servers that lack version 4.2.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::{Result, ensure};
use api::client::Client;
use api::ids::TaskId;
use serde_json::{from_value, json};
use testbed::expect::secs;
use testbed::guest::{GuestConsole, demonstration_in_pool, demonstration_with_disk, start};
use testbed::lab::lab_test;
use testbed::nfs;

use crate::backup::{add_nfs_target, back_up};

const VOLUME: &str = "web-data";

async fn done(api: &Client, task: TaskId) -> Result<()> {
    api.task_wait(task, secs(180)).await?;
    Ok(())
}

/// Resizes the volume, and checks the length of its first file on the server.
async fn grow(api: &Client, file: &Path, mib: u64) -> Result<()> {
    let update = from_value(json!({"size": mib}))?;
    done(api, api.volume_update(VOLUME, &update).await?.task).await?;
    let len = file.metadata()?.len();
    ensure!(len == mib << 20, "{len} bytes instead of {mib} MiB");
    Ok(())
}

/// Waits until the guest sees a disk of this size, and fills its last sector with `x`.
async fn fill_end(console: &mut GuestConsole, mib: u64) -> Result<()> {
    let (sectors, last) = (mib << 11, (mib << 11) - 1);
    let script = format!(
        "until [ $(cat /sys/block/vda/size) = {sectors} ]; do sleep 1; done; \
         head -c 512 /dev/zero | tr '\\0' x | dd of=/dev/vda bs=512 seek={last} conv=fsync"
    );
    console.run(&script, secs(60)).await.map(drop)
}

#[test]
#[ignore = "full tier"]
fn volumes_grow_on_nfs_4_1() -> Result<()> {
    lab_test("nfs_4_1", async |lab| {
        lab.nfs_server()?.offer_only(1)?;
        let export = lab.nfs_server()?.export();
        let api = lab.prepared().await?.api.clone();
        nfs::make_pool(&api, "nas").await?;
        ensure!(nfs::is_version_4_1(lab.appliance()?)?);
        let request = demonstration_in_pool(&api, "web", Some("nas")).await?;
        let id = api.volume_get(VOLUME).await?.id;
        let file = export.join(format!("volumes/{id}.raw"));

        // The daemon extends a file that nobody has open.
        grow(&api, &file, 72).await?;
        let vm = start(&api, &request).await?.id;
        let mut console = GuestConsole::open(&api, vm).await?;
        console.ready(secs(180)).await?;
        fill_end(&mut console, 72).await?;
        // The VM process extends its top file, and the base file of a live snapshot.
        grow(&api, &file, 80).await?;
        fill_end(&mut console, 80).await?;
        let snapshot = from_value(json!({"name": "first"}))?;
        done(&api, api.vm_snapshot_take(vm, &snapshot).await?.task).await?;
        grow(&api, &file, 88).await?;
        fill_end(&mut console, 88).await?;
        // After a restart the base file has a shared lock, and the daemon extends it.
        done(&api, api.vm_kill(vm).await?.task).await?;
        done(&api, api.vm_start(vm).await?.task).await?;
        let mut console = GuestConsole::open(&api, vm).await?;
        console.ready(secs(180)).await?;
        grow(&api, &file, 96).await?;
        fill_end(&mut console, 96).await?;

        done(&api, api.vm_kill(vm).await?.task).await?;
        done(&api, api.vm_snapshot_delete(vm, "first").await?.task).await?;
        let merged = File::open(&file)?;
        for mib in [72_u64, 80, 88, 96] {
            let mut sector = [0; 512];
            merged.read_exact_at(&mut sector, (mib << 20) - 512)?;
            ensure!(sector == [b'x'; 512], "the data at {mib} MiB is damaged");
        }
        Ok(())
    })
}

#[test]
#[ignore = "full tier"]
fn backups_go_to_nfs_4_0() -> Result<()> {
    lab_test("nfs_4_0", async |lab| {
        lab.nfs_server()?.offer_only(0)?;
        let backups = lab.nfs_server()?.backups();
        let api = lab.prepared().await?.api.clone();
        add_nfs_target(&api).await?;
        let request = demonstration_with_disk(&api, "web").await?;
        api.vm_create(&request).await?;
        back_up(&api, "nas").await?;
        ensure!(backups.join("snapshots").read_dir()?.count() == 1);
        Ok(())
    })
}
