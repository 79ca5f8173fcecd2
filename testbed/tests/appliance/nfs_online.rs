//! Linked clones, online snapshot deletion and lock expiry on a real NFS server.

use anyhow::{Context, Result, ensure};
use api::client::Client;
use api::ids::{TaskId, VmId};
use api::images::ImageKind;
use api::vms::{VmExit, VmPhase};
use serde_json::{from_value, json};
use testbed::expect::{eventually, secs};
use testbed::guest::{GuestConsole, demonstration, start};
use testbed::lab::{Lab, lab_test};
use testbed::{cluster, nfs};

/// A linked clone on NFS, a raw volume on NFS and a local volume.
const DISKS: &str = "vdb vdc vdd";

async fn done(api: &Client, task: TaskId) -> Result<()> {
    api.task_wait(task, secs(90)).await?;
    Ok(())
}

async fn start_vm(lab: &mut Lab, api: &Client) -> Result<VmId> {
    let image = lab.file("base");
    std::fs::write(&image, "base".repeat(1 << 18))?;
    lab.appliance()?
        .upload("base", ImageKind::Disk, &image)
        .await?;
    let mut vm = demonstration("web")?;
    for volume in [
        json!({"name": "data", "size": 16, "local": true}),
        json!({"name": "linked", "size": 64, "pool": "nas", "from_image": "base", "clone": "linked"}),
        json!({"name": "raw", "size": 64, "pool": "nas"}),
        json!({"name": "local", "size": 64, "local": true}),
    ] {
        vm.disks
            .push(from_value(json!({"volume": volume["name"]}))?);
        done(api, api.volume_create(&from_value(volume)?).await?.task).await?;
    }
    let removal = api
        .call(
            &api::endpoints::image_delete,
            &[&"base"],
            &[("purge", 1)],
            &(),
        )
        .await?;
    done(api, removal.task).await?;
    Ok(start(api, &vm).await?.id)
}

/// Checks the base image's content and the numbered records on each disk.
async fn verify(console: &mut GuestConsole, count: &str) -> Result<()> {
    let script = format!(
        "echo 3 >/proc/sys/vm/drop_caches; seq {count} >/want; for d in {DISKS}; do \
         dd if=/dev/$d bs=20k skip=61 count={count} 2>/dev/null | strings -n1 | cmp - /want && \
         echo -n ok; done; head -c4 /dev/vdb; echo"
    );
    let seen = console.run(&script, secs(90)).await?;
    ensure!(seen.ends_with("okokokbase"), "{seen:?}");
    Ok(())
}

#[test]
fn snapshots_are_deleted_under_load_and_expired_locks_restart_the_vm() -> Result<()> {
    lab_test("nfs_online", async |lab| {
        let export = lab.nfs_server()?.export();
        let machines = lab.machines(1)?;
        let hosts = cluster::form(lab, machines).await?;
        cluster::upload_guest(lab.appliance()?, &hosts[0].name).await?;
        let api = lab.appliance()?.api.clone();
        nfs::make_pool(&api, "nas").await?;
        let vm = start_vm(lab, &api).await?;
        let mut console = GuestConsole::open(&api, vm).await?;
        console.ready(secs(180)).await?;
        let writer = format!(
            "(i=0; while [ ! -e /stop -a $i -lt 3000 ]; do i=$((i+1)); for d in {DISKS}; do \
             echo $i | dd of=/dev/$d bs=20k seek=$((60+i)) conv=fsync 2>/dev/null; done; done; \
             echo $i >/count) & true"
        );
        console.run(&writer, secs(60)).await?;
        for name in ["a", "b", "c"] {
            let snapshot = from_value(json!({"name": name}))?;
            done(&api, api.vm_snapshot_take(vm, &snapshot).await?.task).await?;
        }
        // A frozen overlay, the top file into an overlay, and the top file into the first file.
        done(&api, api.vm_snapshot_delete(vm, "a").await?.task).await?;
        done(&api, api.vm_snapshot_delete(vm, "c").await?.task).await?;
        api.vm_renew(vm).await?;
        let agent = lab.appliance()?.agent()?;
        let daemon = agent.processes_with("hostd daemon")?;
        let task = api.vm_snapshot_delete(vm, "b").await?.task;
        agent.kill(daemon.first().context("no daemon")?.pid)?;
        eventually("only the two volumes remain", secs(120), async || {
            done(&api, task).await?;
            Ok((std::fs::read_dir(export.join("volumes"))?.count() == 2).then_some(()))
        })
        .await?;
        let mut console = GuestConsole::open(&api, vm).await?;
        let stop = "touch /stop; until [ -s /count ]; do sleep 1; done";
        console.run(stop, secs(60)).await?;
        let count = console.run("echo; cat /count", secs(60)).await?;
        let count = count.lines().last().context("no count")?.trim();
        verify(&mut console, count).await?;
        println!("{count} records survived three online deletions");

        let raw = api.volume_get("raw").await?.id;
        let raw = std::fs::File::open(export.join(format!("volumes/{raw}.raw")))?;
        lab.network()?.cut_off_from_storage(0);
        eventually("the server releases the lock", secs(90), async || {
            rustix::fs::fcntl_lock(&raw, rustix::fs::FlockOperation::NonBlockingLockShared)?;
            Ok(Some(()))
        })
        .await?;
        drop(raw);
        lab.network()?.mend();
        eventually("the VM has restarted", secs(150), async || {
            let vm = api.vm_get(vm).await?;
            let expired = matches!(&vm.last_exit, Some(VmExit::VmmError { message }) if message.contains("locks expired"));
            ensure!(expired && vm.phase == VmPhase::Running, "{vm:?}");
            Ok(Some(()))
        })
        .await?;
        let mut console = GuestConsole::open(&api, vm).await?;
        console.ready(secs(180)).await?;
        verify(&mut console, count).await
    })
}
