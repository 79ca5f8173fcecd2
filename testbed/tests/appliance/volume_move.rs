//! Volume moves between local storage and a real NFS server.

use anyhow::{Result, ensure};
use api::client::Client;
use api::ids::TaskId;
use api::snapshots::SnapshotCreate;
use api::volumes::VolumeMove;
use testbed::expect::secs;
use testbed::guest::{GuestConsole, demonstration_with_disk, start};
use testbed::lab::lab_test;
use testbed::nfs;

const POOL: &str = "nas";
const VOLUME: &str = "web-data";

async fn done(api: &Client, task: TaskId) -> Result<()> {
    api.task_wait(task, secs(180)).await?;
    Ok(())
}

async fn move_to(api: &Client, pool: Option<&str>) -> Result<()> {
    let spec = VolumeMove {
        pool: pool.map(str::parse).transpose()?,
    };
    done(api, api.volume_move(VOLUME, &spec).await?.task).await?;
    let volume = api.volume_get(VOLUME).await?;
    ensure!(volume.pool.is_some() == pool.is_some(), "{volume:?}");
    Ok(())
}

#[test]
fn volume_moves_with_its_snapshot_while_the_guest_writes() -> Result<()> {
    lab_test("volume_moves_with_its_snapshot", async |lab| {
        let folder = lab.nfs_server()?.export().join("volumes");
        let api = lab.prepared().await?.api.clone();
        nfs::make_pool(&api, POOL).await?;
        let vm = start(&api, &demonstration_with_disk(&api, "web").await?)
            .await?
            .id;
        let id = api.volume_get(VOLUME).await?.id;
        let on_server =
            || ["raw", "1.qcow2"].map(|end| folder.join(format!("{id}.{end}")).exists());
        let mut console = GuestConsole::open(&api, vm).await?;
        console.ready(secs(180)).await?;
        console
            .run("cd /data; echo before >note; sync", secs(60))
            .await?;
        let writer = "(i=0; while [ ! -e stop ]; do i=$((i+1)); echo $i >>log; sync; done; echo $i >count) & true";
        console.run(writer, secs(60)).await?;

        move_to(&api, Some(POOL)).await?;
        ensure!(on_server() == [true, false]);
        let snapshot = SnapshotCreate {
            name: "first".parse()?,
            memory: false,
            quiesce: None,
            description: String::new(),
        };
        done(&api, api.vm_snapshot_take(vm, &snapshot).await?.task).await?;
        console.run("echo after >note; sync", secs(60)).await?;
        move_to(&api, None).await?;
        ensure!(on_server() == [false, false]);

        let stop = "touch stop; until [ -s count ]; do sleep 1; done; sync";
        console.run(stop, secs(60)).await?;
        // The next process must inherit the new files.
        api.vm_renew(vm).await?;
        let mut console = GuestConsole::open(&api, vm).await?;
        let check = "echo 3 >/proc/sys/vm/drop_caches; seq $(cat count) | cmp - log && cat note";
        let seen = console.run(check, secs(60)).await?;
        ensure!(seen.ends_with("after"), "{seen:?}");

        done(&api, api.vm_kill(vm).await?.task).await?;
        move_to(&api, Some(POOL)).await?;
        ensure!(on_server() == [true, true]);
        done(&api, api.vm_snapshot_revert(vm, "first").await?.task).await?;
        done(&api, api.vm_start(vm).await?.task).await?;
        let mut console = GuestConsole::open(&api, vm).await?;
        console.ready(secs(180)).await?;
        let seen = console.run("cat /data/note", secs(60)).await?;
        ensure!(seen == "before", "{seen:?}");
        Ok(())
    })
}
