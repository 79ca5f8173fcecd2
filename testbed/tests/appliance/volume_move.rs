//! Volume moves between local storage, a real NFS server and an LVM pool.

use std::time::Duration;

use anyhow::{Result, ensure};
use api::client::Client;
use api::ids::TaskId;
use api::snapshots::SnapshotCreate;
use api::volumes::VolumeMove;
use testbed::expect::{eventually, secs};
use testbed::guest::{GuestConsole, demonstration_with_disk, start};
use testbed::lab::lab_test;
use testbed::nfs;
use testbed::verifier::{MIB, Verifier, stamp};

use crate::pool_contract::{Host, expect};

const POOL: &str = "nas";
const VOLUME: &str = "web-data";

async fn done(api: &Client, task: TaskId) -> Result<()> {
    api.task_wait(task, secs(180)).await?;
    Ok(())
}

async fn move_to(api: &Client, pool: Option<&str>) -> Result<()> {
    let spec = VolumeMove {
        pool: pool.map(str::parse).transpose()?,
        drop_snapshots: false,
        ..Default::default()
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
        let snapshot = SnapshotCreate::new("first".parse()?);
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

#[test]
#[ignore = "on request: `make testbed ONLY=volume_move`"]
fn linked_clones_and_lvm_snapshots_move_while_the_guest_runs() -> Result<()> {
    lab_test("linked_clones_move", async |lab| {
        let disk = lab.file("disk");
        std::fs::File::create(&disk)?.set_len(512 << 20)?;
        let host = Host::boot(lab, &[disk]).await?;
        let name = &host.name;
        host.ok(&format!("pool create thin --lvm {name} --disk lab-disk-1"))?;
        nfs::make_pool(&host.api, POOL).await?;
        for volume in ["data", "journal"] {
            host.ok(&format!(
                "volume create {volume} --size 32M --from-image seed --linked --local"
            ))?;
        }
        host.create_vm("data").await?;
        host.ok("vm disk add web journal")?;
        let mut guest = host.start_vm().await?;
        guest.start_journal(1, Duration::from_millis(100)).await?;
        host.ok("volume move journal --pool thin")?;

        guest.write(0, MIB..2 * MIB, stamp("before")).await?;
        host.ok("vm snapshot create web first")?;
        guest.write(0, 2 * MIB..3 * MIB, stamp("after")).await?;
        host.ok("volume move data --pool nas")?;
        // The next process must inherit the new files and their formats.
        host.api.vm_renew("web").await?;

        host.fails("volume move journal --local --dry-run", "first")?;
        host.fails("volume move journal --local", "`first`")?;
        host.ok("volume move journal --local --drop-snapshots")?;
        eventually("the snapshot is deleted", secs(120), async || {
            let vm = host.api.vm_get("web").await?;
            Ok(vm.snapshots.is_empty().then_some(()))
        })
        .await?;
        host.ok("image delete seed --purge")?;
        let mut guest = Verifier::open(&host.api, "web").await?;
        guest.verify().await?;
        let synced = guest.status().await?.synced;

        host.kill_vm().await?;
        let mut guest = host.start_vm().await?;
        let [_, found] = guest.start_journal(1, secs(1)).await?;
        ensure!(found >= synced && synced > 0, "{found} of {synced} records");
        expect(&mut guest, 0, "image").await?;
        expect(&mut guest, 1, "image").await?;
        guest.expect(0, MIB..2 * MIB, stamp("before")).await?;
        guest.expect(0, 2 * MIB..3 * MIB, stamp("after")).await
    })
}
