//! Shared pools, on a real NFS server.

use std::fs::File;

use anyhow::{Context, Result, ensure};
use api::client::Client;
use api::ids::VmId;
use api::limits::RateLimits;
use api::pools::PoolPhase;
use api::pools::PoolUpdate;
use api::units::Mib;
use api::vms::VmPhase;
use api::volumes::VolumeUpdate;
use rustix::fs::{FlockOperation, fcntl_lock};
use testbed::expect::{eventually, secs};
use testbed::guest::{
    GuestConsole, demonstration_in_pool, demonstration_with_disk, phase, start, throttled,
};
use testbed::lab::lab_test;
use testbed::nfs;

const POOL: &str = "nas";

/// Waits until the VM's condition has this code, or there is none.
async fn condition(api: &Client, vm: VmId, code: Option<&str>) -> Result<()> {
    eventually(
        &format!("the vm's condition is {code:?}"),
        secs(120),
        async || {
            let seen = api.vm_get(vm).await?.condition;
            let is = seen.as_ref().map(|condition| condition.code.as_str());
            ensure!(is == code, "{seen:?}");
            Ok(Some(()))
        },
    )
    .await
}

/// A VM has its disk on a server. Nobody else can have it meanwhile; one that finds it locked waits until it is not; and when the server
/// goes away and comes back, the guest has noticed nothing but time, and nothing else on the host has waited.
#[test]
#[ignore = "on request: `make testbed ONLY=pool_`"]
fn pool_vm_bears_with_its_server() -> Result<()> {
    lab_test("pool_vm_bears_with_its_server", async |lab| {
        let export = lab.nfs_server()?.export();
        let api = lab.prepared().await?.api.clone();
        nfs::make_pool(&api, POOL).await?;
        let request = demonstration_in_pool(&api, "web", Some(POOL)).await?;
        let volume = api.volume_get("web-data").await?;
        let file = export.join(format!("volumes/{}.raw", volume.id));
        let file = File::options().read(true).write(true).open(&file);
        let file = file.context("the volume's file on the server")?;

        // As if a host that was lost still had it.
        fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive)?;
        let vm = api.vm_create(&request).await?.id;
        let starting = api.vm_start(vm).await?;
        condition(&api, vm, Some("volume_locked")).await?;
        ensure!(api.vm_get(vm).await?.phase == VmPhase::Starting);
        fcntl_lock(&file, FlockOperation::Unlock)?;
        api.task_wait(starting.task, secs(180)).await?;

        let mut console = GuestConsole::open(&api, vm).await?;
        console.ready(secs(180)).await?;
        console
            .run("echo before >/data/note && sync", secs(60))
            .await?;
        // The pool gets a limit, by which the guest waits.
        let limit = |bytes_per_second| PoolUpdate {
            limits: RateLimits {
                bytes_per_second,
                ..RateLimits::default()
            },
            clear_limits: true,
            revision: None,
            name: None,
            kind: None,
        };
        api.pool_update(POOL, &limit(Some(64 << 10))).await?;
        eventually("its disk is throttled", secs(120), async || {
            console
                .run(
                    "dd if=/dev/vda of=/dev/null bs=64k count=4 iflag=direct",
                    secs(60),
                )
                .await?;
            Ok((throttled(&api).await? > 0).then_some(()))
        })
        .await?;
        api.pool_update(POOL, &limit(None)).await?;
        // It grows under its guest, on the server too.
        let larger = VolumeUpdate {
            revision: None,
            size: Mib(96),
            name: None,
            accept_incomplete: false,
        };
        let grown = api.volume_update(&volume.id, &larger).await?;
        api.task_wait(grown.task, secs(60)).await?;
        ensure!(file.metadata()?.len() == 96 << 20, "{:?}", file.metadata());
        let look = "until [ $(cat /sys/block/vda/size) = 196608 ]; do sleep 1; done; echo larger";
        let seen = console.run(look, secs(60)).await?;
        ensure!(seen == "larger", "{seen:?}");
        let taken = fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive);
        ensure!(taken.is_err(), "the volume of a running vm is not locked");

        lab.nfs_server()?.cut_power()?;
        condition(&api, vm, Some("pool_away")).await?;
        ensure!(api.vm_get(vm).await?.phase == VmPhase::Running);
        ensure!(api.pool_get(POOL).await?.phase == PoolPhase::Failed);
        console.line("echo during >>/data/note; sync").await?;
        // What has nothing to do with it goes on.
        let other = start(&api, &demonstration_with_disk(&api, "other").await?).await?;
        phase(&api, other.id, VmPhase::Running, secs(10)).await?;

        lab.nfs_server()?.switch_on()?;
        condition(&api, vm, None).await?;
        let said = console.run("sync; cat /data/note", secs(180)).await?;
        ensure!(said.ends_with("before\nduring"), "{said:?}");

        let stop = api.vm_stop(vm).await?;
        api.task_wait(stop.task, secs(120)).await?;
        let free = || fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive);
        eventually("the volume is free", secs(30), async || Ok(free().ok())).await?;
        Ok(())
    })
}
