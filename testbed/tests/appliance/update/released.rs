//! A cluster of a release, with guests in every kind of pool, takes a rolling update.

use std::fs;
use std::ops::Range;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use api::client::Client;
use api::hosts::Host;
use api::pools::PoolPhase;
use api::pools::replicated::DISK_BYTES_MIN;
use api::vms::VmPhase;
use testbed::artifacts::dist;
use testbed::block_servers::BlockServer;
use testbed::cluster::form;
use testbed::expect::{eventually, secs};
use testbed::lab::{BOOT, Lab, lab_test_within};
use testbed::lqx::Lqx;
use testbed::release::{Older, Release};
use testbed::san::{Protocol, San};
use testbed::verifier::{self, Verifier};
use testbed::{media, nfs};

use super::arguments;
use super::automation::Automation;
use crate::shared_lun::fixture as shared_lun;
use crate::steps::{Progress, save_logs};

const NAME: &str = "a_released_cluster_updates_with_guests_in_every_pool";
const VERSION: &str = env!("CARGO_PKG_VERSION");
/// Each pool has one VM of the same name.
const POOLS: [&str; 7] = ["lvm", "local", "nfs", "ceph", "iscsi", "replicated", "san"];
const SLOT: Range<u64> = 0..8;
// The stamps that a guest writes to that slot.
const IN_SNAPSHOT: u64 = 1;
const IN_BACKUP: u64 = 2;
const BEFORE_UPDATE: u64 = 3;

/// Connects to a guest, which then checks its journal and keeps writing it.
async fn guest(api: &Client, vm: &str) -> Result<Verifier> {
    let mut guest = Verifier::open(api, vm).await?;
    guest.start_journal(0, secs(2)).await?;
    Ok(guest)
}

/// Checks a guest's memory, journal and slot, and returns its boot ID.
async fn expect(api: &Client, vm: &str, stamp: u64) -> Result<u64> {
    let checked = async {
        let mut guest = guest(api, vm).await?;
        guest.verify().await?;
        guest.expect(0, SLOT, stamp).await?;
        guest.status().await
    };
    Ok(checked.await.with_context(|| format!("VM `{vm}`"))?.boot)
}

/// Repeats a command that is refused until a host has caught up.
async fn in_time(lqx: &Lqx, line: &str) -> Result<String> {
    eventually(line, secs(240), async || Ok(Some(lqx.ends(0, line)?))).await
}

async fn check_pools(api: &Client) -> Result<()> {
    for pool in api.pool_list().await?.items {
        ensure!(pool.phase == PoolPhase::Ready, "{pool:?}");
    }
    Ok(())
}

async fn wait_for_pools(api: &Client) -> Result<()> {
    let check = async || check_pools(api).await.map(Some);
    eventually("all pools are ready", BOOT, check).await
}

/// A host that lacks CPU time can exceed the 25 s limit of its first `rbd` call, which fails the
/// task. The pool then recovers if another host has connected to it, and is removed otherwise.
async fn create_pool(api: &Client, lqx: &Lqx, name: &str, options: &str) -> Result<()> {
    eventually(&format!("pool `{name}` is ready"), BOOT, async || {
        let pools = api.pool_list().await?.items;
        let Some(pool) = pools.iter().find(|it| it.name.as_str() == name) else {
            lqx.ends(0, &format!("pool create {name} {options}"))?;
            return Ok(Some(()));
        };
        ensure!(pool.phase == PoolPhase::Ready, "{pool:?}");
        Ok(Some(()))
    })
    .await
}

async fn create_storage(
    lab: &mut Lab,
    lqx: &Lqx,
    servers: &[(&str, BlockServer)],
    first: &Host,
) -> Result<()> {
    let export = format!("{}:{}", nfs::ADDRESS, nfs::EXPORT);
    let api = lab.appliances()[0].api.clone();
    let lvm = format!("--lvm {} --disk lab-disk-2", first.name);
    create_pool(&api, lqx, "lvm", &lvm).await?;
    create_pool(&api, lqx, "replicated", "--replicated --all-blank-disks").await?;
    shared_lun::create_pool(&api, "san", shared_lun::settings(&[0])).await?;
    create_pool(&api, lqx, "nfs", &format!("--nfs {export}")).await?;
    for (name, server) in servers {
        create_pool(&api, lqx, name, &server.options()).await?;
    }
    fs::create_dir(lab.nfs_server()?.export().join("backups"))?;
    let add = format!("backup target add nas --nfs {export}/backups --passphrase-stdin");
    lqx.told(&add, "correct horse battery\n").map(drop)
}

async fn create_vms(lqx: &Lqx, hosts: &[Host]) -> Result<()> {
    let kernel = verifier::kernel()?;
    let upload = format!("image upload {} --kind kernel", kernel.display());
    lqx.ends(0, &format!("{upload} --name kernel"))?;
    for (pool, host) in POOLS.into_iter().zip(hosts.iter().cycle()) {
        let mut place = format!("--host {}", host.name);
        if pool != "local" {
            place += &format!(" --pool {pool}");
        }
        in_time(lqx, &format!("volume create {pool} --size 64M {place}")).await?;
        let create = format!(
            "vm create {pool} --host {} --disk {pool} --memory 64M --max-downtime 1000 \
             --kernel kernel",
            host.name
        );
        in_time(lqx, &create).await?;
        in_time(lqx, &format!("vm start {pool}")).await?;
    }
    Ok(())
}

async fn update(lab: &mut Lab, older: &Older, released_lqx: PathBuf) -> Result<()> {
    let progress = Progress::new(lab)?;
    let repack =
        |uki: PathBuf, version: &str| Release::repack(lab.folder(), &uki, version, &arguments());
    let old = repack(older.dist.join("limiquantix.efi"), &older.version)?;
    let new = repack(dist("limiquantix.efi")?, VERSION)?;
    lab.nfs_server()?;
    let servers = [
        ("ceph", BlockServer::ceph(lab).await?),
        ("iscsi", BlockServer::iscsi(lab).await?),
    ];
    let spare = lab.file("spare.raw");
    media::blank(&spare, 4 << 30)?;
    let mut disks = [0, 1, 2].map(|host| vec![lab.file(&format!("replicated-{host}.raw"))]);
    for disk in disks.iter().flatten() {
        media::blank(disk, DISK_BYTES_MIN)?;
    }
    disks[0].push(spare);
    let machines = lab.storage_hosts_with_firmware(&old.disk()?, &disks)?;
    let mut san = San::start(lab, &[(16 << 10, 512)])?;
    san.export(0, Protocol::Iscsi)?;
    let hosts = form(lab, machines).await?;
    let api = lab.appliances()[0].api.clone();
    // Both programs share one configuration file.
    let (current, released) = (Lqx::find(lab)?, Lqx::find(lab)?.with_program(released_lqx));
    released.login(lab, 0)?;
    progress.say("creating the pools");
    create_storage(lab, &released, &servers, &hosts[0]).await?;
    progress.say("creating the VMs");
    create_vms(&released, &hosts).await?;
    let automation = Box::pin(Automation::apply(lab, older, &hosts[2])).await?;
    // An emulated link is too slow for the default, and the provider has no such setting.
    released.ends(0, "vm set tofu --max-downtime 1000")?;

    let (mut boots, mut backups) = (Vec::new(), Vec::new());
    for vm in POOLS {
        progress.say(&format!("{}: snapshot and backup of `{vm}`", older.version));
        wait_for_pools(&api).await?;
        let mut guest = guest(&api, vm).await?;
        guest.write(0, SLOT, IN_SNAPSHOT).await?;
        if vm != "iscsi" {
            released.ends(0, &format!("vm snapshot create {vm} old"))?;
        }
        guest.write(0, SLOT, IN_BACKUP).await?;
        let backup = released.json(&format!("backup create {vm} --no-quiesce"))?;
        backups.push(backup["id"].as_str().context("no backup ID")?.to_owned());
        guest.write(0, SLOT, BEFORE_UPDATE).await?;
        boots.push(guest.status().await?.boot);
    }

    progress.say("updating");
    let update = format!("cluster update {} --restart-vms", new.uki.display());
    current.ends(0, &update)?;
    progress.say("checking the guests");
    eventually("all hosts and VMs are up", BOOT, async || {
        let (hosts, vms) = (api.host_list().await?.items, api.vm_list().await?.items);
        ensure!(hosts.iter().all(|it| it.version == VERSION), "{hosts:?}");
        ensure!(vms.iter().all(|it| it.phase == VmPhase::Running), "{vms:?}");
        let status = api.cluster_update_get().await?;
        ensure!(status.available, "the cluster has not raised its level");
        Ok(Some(()))
    })
    .await?;
    for (vm, boot) in POOLS.into_iter().zip(boots) {
        // The cluster has only one LVM pool, so that VM restarts with its host.
        let has_restarted = expect(&api, vm, BEFORE_UPDATE).await? != boot;
        ensure!(has_restarted == (vm == "lvm"), "`{vm}`: {has_restarted}");
    }
    in_time(&current, &format!("host overcommit {} 200", hosts[0].name)).await?;
    progress.say("checking the released provider and collection");
    wait_for_pools(&api).await?;
    Box::pin(automation.check(&api, &hosts[2])).await?;

    for (vm, old_backup) in POOLS.into_iter().zip(backups) {
        progress.say(&format!("{VERSION}: backups and snapshot of `{vm}`"));
        wait_for_pools(&api).await?;
        let new_backup = current.json(&format!("backup create {vm} --no-quiesce"))?;
        let new_backup = new_backup["id"].as_str().context("no backup ID")?;
        for (backup, stamp) in [
            (old_backup.as_str(), IN_BACKUP),
            (new_backup, BEFORE_UPDATE),
        ] {
            let name = format!("{vm}-{stamp}");
            let restore = format!("backup restore {backup} --name {name} --local --instant");
            current.ends(0, &format!("{restore} --start"))?;
            expect(&api, &name, stamp).await?;
            let volume = api.vm_get(&name).await?.disks[0].volume;
            eventually("the whole disk is copied", secs(240), async || {
                Ok(api.volume_get(volume).await?.copy.is_none().then_some(()))
            })
            .await?;
            current.ends(0, &format!("vm kill {name}"))?;
        }
        current.ends(0, &format!("vm kill {vm}"))?;
        if vm != "iscsi" {
            released.ends(0, &format!("vm snapshot revert {vm} old"))?;
            released.ends(0, &format!("vm start {vm}"))?;
            expect(&api, vm, IN_SNAPSHOT).await?;
            current.ends(0, &format!("vm kill {vm}"))?;
        }
    }
    for (objects, count) in [("host", 3), ("pool", 6), ("vm", 21), ("backup", 14)] {
        let list = released.json(&format!("{objects} list"))?;
        let items = list.get("items").unwrap_or(&list).as_array();
        ensure!(items.map(Vec::len) == Some(count), "{list}");
    }
    progress.say("done");
    Ok(())
}

#[test]
#[ignore = "needs root and a built release"]
fn a_released_cluster_updates_with_guests_in_every_pool() -> Result<()> {
    let older = Older::find()?;
    let lqx = (older.dist).join("../target/x86_64-unknown-linux-gnu/release/lqx");
    ensure!(lqx.is_file(), "{} does not exist", lqx.display());
    lab_test_within(NAME, secs(7200), async |lab| {
        let outcome = Box::pin(update(lab, &older, lqx)).await;
        if outcome.is_err() {
            save_logs(lab).await;
        }
        outcome
    })
}
