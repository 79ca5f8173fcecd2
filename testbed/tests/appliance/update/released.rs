//! A cluster of a release, with running guests, takes a rolling update.
//!
//! The kinds of pools are split over two tests, because all of them together overload emulated
//! hosts until their Ceph commands time out.

use std::ops::Range;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use api::client::Client;
use api::hosts::Host;
use api::pools::PoolPhase;
use api::pools::replicated::DISK_BYTES_MIN;
use api::tasks::TaskPhase;
use api::vms::VmPhase;
use testbed::artifacts::dist;
use testbed::block_servers::BlockServer;
use testbed::cluster::form;
use testbed::expect::{eventually, secs};
use testbed::guest::phase;
use testbed::lab::{BOOT, HostBuilder, Lab, lab_test_within};
use testbed::lqx::Lqx;
use testbed::release::{Older, Release};
use testbed::san::{Protocol, San};
use testbed::verifier::{self, Verifier};
use testbed::{media, nfs};

use super::arguments;
use super::automation::Automation;
use super::new_features;
use super::paired_site::PairedSite;
use crate::shared_lun::fixture as shared_lun;
use crate::steps::{Progress, reply, save_logs, shown};

const VERSION: &str = env!("CARGO_PKG_VERSION");
/// Each pool has one VM of the same name, which starts on the host with this index. The playbook
/// uses the first pool. The VM `encrypted` uses NFS, and adds a paired site to the test.
type Pools = [(&'static str, usize)];
pub(super) const SLOT: Range<u64> = 0..8;
// The stamps that a guest writes to that slot.
pub(super) const IN_SNAPSHOT: u64 = 1;
const IN_BACKUP: u64 = 2;
pub(super) const BEFORE_UPDATE: u64 = 3;

/// A VM as the release has left it.
struct Prepared {
    vm: &'static str,
    boot: u64,
    backup: String,
}

/// Connects to a guest, which then checks its journal and keeps writing it.
pub(super) async fn guest(api: &Client, vm: &str) -> Result<Verifier> {
    let mut guest = Verifier::open(api, vm).await?;
    guest.start_journal(0, secs(2)).await?;
    Ok(guest)
}

/// Checks a guest's memory, journal and slot, leaves it idle, and returns its boot ID.
pub(super) async fn expect(api: &Client, vm: &str, stamp: u64) -> Result<u64> {
    let checked = async {
        let mut guest = guest(api, vm).await?;
        guest.verify().await?;
        guest.expect(0, SLOT, stamp).await?;
        guest.pause().await?;
        guest.status().await
    };
    Ok(checked.await.with_context(|| format!("VM `{vm}`"))?.boot)
}

/// Repeats a command that is refused until a host has caught up.
pub(super) async fn in_time(lqx: &Lqx, line: &str) -> Result<String> {
    eventually(line, secs(240), async || Ok(Some(lqx.ends(0, line)?))).await
}

async fn wait_for_pool(api: &Client, vm: &str) -> Result<()> {
    let name = if vm == "encrypted" { "nfs" } else { vm };
    if name == "local" {
        return Ok(());
    }
    eventually(&format!("pool `{name}` is ready"), BOOT, async || {
        let pool = api.pool_get(name).await?;
        ensure!(pool.phase == PoolPhase::Ready, "{pool:?}");
        Ok(Some(()))
    })
    .await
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

fn has(pools: &Pools, name: &str) -> bool {
    pools.iter().any(|it| it.0 == name)
}

/// Creates the backup target, the kernel image and all pools but the replicated one.
async fn create_storage(
    lab: &mut Lab,
    lqx: &Lqx,
    pools: &Pools,
    servers: &[(&str, BlockServer)],
    first: &Host,
) -> Result<()> {
    let export = format!("{}:{}", nfs::ADDRESS, nfs::EXPORT);
    let api = lab.appliances()[0].api.clone();
    if has(pools, "lvm") {
        let lvm = format!("--lvm {} --disk lab-disk-1", first.name);
        create_pool(&api, lqx, "lvm", &lvm).await?;
    }
    if has(pools, "san") {
        shared_lun::create_pool(&api, "san", shared_lun::settings(&[0])).await?;
    }
    if has(pools, "nfs") {
        create_pool(&api, lqx, "nfs", &format!("--nfs {export}")).await?;
    }
    if has(pools, "encrypted") {
        let keys = lab.file("cluster.keys");
        in_time(lqx, &format!("encryption init {}", keys.display())).await?;
    }
    for (name, server) in servers {
        create_pool(&api, lqx, name, &server.options()).await?;
    }
    let kernel = verifier::kernel()?;
    let upload = format!("image upload {} --kind kernel", kernel.display());
    lqx.ends(0, &format!("{upload} --name kernel"))?;
    let backups = format!("{}:{}", nfs::ADDRESS, nfs::BACKUPS);
    let add = format!("backup target add nas --nfs {backups} --passphrase-stdin");
    lqx.told(&add, "correct horse battery\n").map(drop)
}

async fn create_replicated_pool(api: &Client, lqx: &Lqx, hosts: &[Host]) -> Result<()> {
    let mut options = "--replicated --yes --timeout 900".to_owned();
    for host in hosts {
        options += &format!(" --disk {}:lab-disk-1", host.name);
    }
    create_pool(api, lqx, "replicated", &options).await
}

pub(super) fn back_up(lqx: &Lqx, vm: &str) -> Result<String> {
    let backup = lqx.json(&format!("backup create {vm} --no-quiesce"))?;
    Ok(backup["id"].as_str().context("no backup ID")?.to_owned())
}

/// Starts a pool's VM, takes a snapshot and a backup, and leaves the guest idle.
async fn prepare(api: &Client, lqx: &Lqx, vm: &'static str, host: &Host) -> Result<Prepared> {
    wait_for_pool(api, vm).await?;
    let mut place = format!("--host {}", host.name);
    let create = format!(
        "vm create {vm} {place} --disk {vm} --memory 64M --max-downtime 1000 --kernel kernel"
    );
    match vm {
        "local" => {}
        "encrypted" => place += " --pool nfs --encrypted",
        _ => place += &format!(" --pool {vm}"),
    }
    in_time(lqx, &format!("volume create {vm} --size 64M {place}")).await?;
    in_time(lqx, &create).await?;
    in_time(lqx, &format!("vm start {vm}")).await?;
    let mut guest = guest(api, vm).await?;
    guest.write(0, SLOT, IN_SNAPSHOT).await?;
    wait_for_pool(api, vm).await?;
    if vm != "iscsi" {
        lqx.ends(0, &format!("vm snapshot create {vm} old"))?;
    }
    guest.write(0, SLOT, IN_BACKUP).await?;
    let backup = back_up(lqx, vm)?;
    guest.write(0, SLOT, BEFORE_UPDATE).await?;
    guest.pause().await?;
    let boot = guest.status().await?.boot;
    Ok(Prepared { vm, boot, backup })
}

/// One line for each host, pool, VM and failed task.
async fn overview(api: &Client) -> Result<Vec<String>> {
    let mut lines = Vec::new();
    let vms = reply(api.vm_list()).await?.items;
    for host in reply(api.host_list()).await?.items {
        let name = &host.name;
        lines.push(format!("host {name}: {:?}, {}", host.phase, host.version));
        for vm in vms.iter().filter(|vm| vm.host == host.id) {
            let cause = vm.condition.as_ref().map_or("", |it| it.cause.as_str());
            lines.push(format!("VM {} on {name}: {:?} {cause}", vm.name, vm.phase));
        }
    }
    for pool in reply(api.pool_list()).await?.items {
        let cause = pool.condition.map(|it| it.cause);
        let detail = cause.or(pool.replication.map(|it| it.summary));
        let detail = detail.unwrap_or_default();
        lines.push(format!("pool {}: {:?} {detail}", pool.name, pool.phase));
    }
    for task in reply(api.task_list(None)).await?.items {
        if let TaskPhase::Failed { error } = &task.phase {
            lines.push(format!("{:?} failed: {}", task.kind, error.message));
        }
    }
    Ok(lines)
}

/// Runs the update, prints what changes meanwhile, and waits for the new cluster level.
async fn roll_out(api: &Client, mut lqx: Lqx, image: &Path, progress: &Progress) -> Result<()> {
    // The command waits for the replicated pool without a limit of its own.
    lqx.set_limit(secs(3600));
    let line = format!("cluster update {} --reboot --restart-vms", image.display());
    let mut command = tokio::task::spawn_blocking(move || lqx.told(&line, ""));
    let mut known: Vec<String> = Vec::new();
    let output = loop {
        if let Ok(ended) = tokio::time::timeout(secs(15), &mut command).await {
            break ended??;
        }
        // This fails while the first host reboots.
        if let Ok(lines) = overview(api).await {
            for line in lines.iter().filter(|it| !known.contains(it)) {
                progress.say(line);
            }
            known = lines;
        }
    };
    progress.say(output.trim());
    eventually("the cluster has raised its level", BOOT, async || {
        let hosts = api.host_list().await?.items;
        ensure!(hosts.iter().all(|it| it.version == VERSION), "{hosts:?}");
        // Only this message reveals the level.
        let blocker = api.host_boot_get(hosts[0].id).await?.rollback_blocker;
        Ok(blocker
            .filter(|it| it.contains("supports only level"))
            .map(drop))
    })
    .await
}

/// Checks that a guest has survived the update.
async fn check_guest(api: &Client, before: &Prepared) -> Result<()> {
    let vm = before.vm;
    phase(api, api.vm_get(vm).await?.id, VmPhase::Running, BOOT).await?;
    let has_restarted = expect(api, vm, BEFORE_UPDATE).await? != before.boot;
    // The cluster has only one LVM pool, so that VM restarts with its host.
    ensure!(has_restarted == (vm == "lvm"), "restarted: {has_restarted}");
    Ok(())
}

async fn check_backups(api: &Client, lqx: &Lqx, before: &Prepared) -> Result<()> {
    let vm = before.vm;
    wait_for_pool(api, vm).await?;
    let mut writer = guest(api, vm).await?;
    let mut backups = vec![(back_up(lqx, vm)?, BEFORE_UPDATE)];
    writer.pause().await?;
    // A released backup has the same format in every kind of pool.
    if matches!(vm, "san" | "replicated" | "nfs" | "encrypted") {
        backups.push((before.backup.clone(), IN_BACKUP));
    }
    for (backup, stamp) in backups {
        let name = format!("{vm}-{stamp}");
        let restore = format!("backup restore {backup} --name {name} --local --instant");
        lqx.ends(0, &format!("{restore} --start"))?;
        expect(api, &name, stamp).await?;
        let volume = api.vm_get(&name).await?.disks[0].volume;
        eventually("the whole disk is copied", secs(240), async || {
            Ok(api.volume_get(volume).await?.copy.is_none().then_some(()))
        })
        .await?;
        lqx.ends(0, &format!("vm kill {name}"))?;
    }
    Ok(())
}

async fn check_snapshot(api: &Client, lqx: &Lqx, vm: &str) -> Result<()> {
    wait_for_pool(api, vm).await?;
    lqx.ends(0, &format!("vm kill {vm}"))?;
    lqx.ends(0, &format!("vm snapshot revert {vm} old"))?;
    lqx.ends(0, &format!("vm start {vm}"))?;
    expect(api, vm, IN_SNAPSHOT).await?;
    lqx.ends(0, &format!("vm kill {vm}")).map(drop)
}

/// The released `lqx` lists as many objects as the current one.
fn check_lists(released: &Lqx, current: &Lqx) -> Result<()> {
    for objects in ["host", "pool", "volume", "vm", "backup"] {
        let count = |lqx: &Lqx| -> Result<usize> {
            let list = lqx.json(&format!("{objects} list"))?;
            let items = list.get("items").unwrap_or(&list).as_array();
            Ok(items.context("not a list")?.len())
        };
        let (old, new) = (count(released)?, count(current)?);
        ensure!(old == new && new > 0, "{objects}: {old} of {new}");
    }
    released.ends(0, "task list").map(drop)
}

async fn update(lab: &mut Lab, older: &Older, released_lqx: PathBuf, pools: &Pools) -> Result<()> {
    let progress = Progress::new(lab)?;
    let repack =
        |uki: PathBuf, version: &str| Release::repack(lab.folder(), &uki, version, &arguments());
    let old = repack(older.dist.join("limiquantix.efi"), &older.version)?;
    let new = repack(dist("limiquantix.efi")?, VERSION)?;
    lab.nfs_server()?;
    let mut servers = Vec::new();
    if has(pools, "ceph") {
        servers.push(("ceph", BlockServer::ceph(lab).await?));
    }
    if has(pools, "iscsi") {
        servers.push(("iscsi", BlockServer::iscsi(lab).await?));
    }
    let disks = [0, 1, 2].map(|host| vec![lab.file(&format!("pool-{host}.raw"))]);
    for disk in disks.iter().flatten() {
        media::blank(disk, DISK_BYTES_MIN)?;
    }
    progress.say(&format!("booting three hosts of {}", older.version));
    let host = HostBuilder::storage().firmware(&old.disk()?);
    let mut builders = Vec::from_iter(disks.iter().map(|it| host.clone().disks(it)));
    builders.extend(has(pools, "encrypted").then(|| PairedSite::host(older)));
    let mut machines = lab.start_hosts(&builders)?;
    let site_machine = machines.split_off(disks.len()).pop();
    let mut san = None;
    if has(pools, "san") {
        let san = san.insert(San::start(lab, &[(16 << 10, 512)])?);
        san.export(0, Protocol::Iscsi)?;
    }
    let hosts = form(lab, machines).await?;
    let api = lab.appliances()[0].api.clone();
    // Both programs share one configuration file.
    let mut current = Lqx::find(lab)?;
    let mut released = Lqx::find(lab)?.with_program(released_lqx.clone());
    current.set_limit(secs(1000));
    released.set_limit(secs(1000));
    released.login(lab, 0)?;
    let work = create_storage(lab, &released, pools, &servers, &hosts[0]);
    progress.step("pools", work).await?;
    let played = pools[0].0;
    let work = Automation::apply(lab, older, &hosts[1], played);
    let automation = progress.step("automation", work).await?;
    // An emulated link is too slow for the default, and the provider has no such setting.
    released.ends(0, "vm set tofu --max-downtime 1000")?;
    let mut prepared = Vec::new();
    for &(vm, host) in pools {
        if vm == "replicated" {
            let work = create_replicated_pool(&api, &released, &hosts);
            progress.step("replicated pool", work).await?;
        }
        let work = prepare(&api, &released, vm, &hosts[host]);
        prepared.push(progress.step(&format!("prepare {vm}"), work).await?);
        if vm == played {
            progress.step("playbook", automation.play("8M", 2)).await?;
        }
    }
    let options = match has(pools, "encrypted") {
        true => " --pool nfs --encrypted",
        false => "",
    };
    let work = async { new_features::back_up_files(lab, &released, options) };
    let files = progress.step("prepare files", work).await?;
    let mut site = None;
    if let Some(machine) = site_machine {
        let work = PairedSite::pair(lab, machine, &released, released_lqx);
        site = Some(progress.step("paired site", work).await?);
    }

    for (vm, _) in pools {
        guest(&api, vm).await?;
    }
    // The reboots erase the logs.
    save_logs(lab).await;
    let work = roll_out(&api, Lqx::find(lab)?, &new.uki, &progress);
    progress.step("update", work).await?;

    // All further steps run even if one fails.
    let mut results = Vec::new();
    for it in &prepared {
        let work = check_guest(&api, it);
        results.push(progress.step(&format!("guest {}", it.vm), work).await);
    }
    let work = async { new_features::check_files(lab, &current, &files) };
    results.push(progress.step("files", work).await);
    let work = async {
        wait_for_pool(&api, played).await?;
        automation.play("8M", 0).await?;
        automation.play("16M", 1).await
    };
    results.push(progress.step("Ansible", work).await);
    for it in &prepared {
        let work = check_backups(&api, &current, it);
        results.push(progress.step(&format!("backups {}", it.vm), work).await);
        if it.vm != "iscsi" {
            let work = check_snapshot(&api, &released, it.vm);
            results.push(progress.step(&format!("snapshot {}", it.vm), work).await);
        }
    }
    let work = async { check_lists(&released, &current) };
    results.push(progress.step("lists", work).await);
    if let Some(site) = &site {
        let work = site.check_sent_points(&released);
        results.push(progress.step("sent points", work).await);
        let work = site.check_received_points(&api);
        results.push(progress.step("received points", work).await);
    }
    let clients = [&released, &current];
    let work = new_features::check_clients(&api, clients, &automation, &hosts[1]);
    results.push(progress.step("released clients", work).await);
    let errors = results.into_iter().filter_map(Result::err);
    let errors: Vec<String> = errors.map(|error| format!("{error:#}")).collect();
    if !errors.is_empty() {
        progress.say(&shown("cluster", overview(&api).await));
    }
    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    Ok(())
}

fn run(name: &str, pools: &Pools) -> Result<()> {
    let older = Older::find()?;
    let lqx = (older.dist).join("../target/x86_64-unknown-linux-gnu/release/lqx");
    for path in [&lqx, &older.dist.join("integrations/terraform/plugins")] {
        ensure!(path.exists(), "{} does not exist", path.display());
    }
    lab_test_within(name, secs(7200), async |lab| {
        let outcome = Box::pin(update(lab, &older, lqx, pools)).await;
        if outcome.is_err() {
            save_logs(lab).await;
        }
        outcome
    })
}

#[test]
#[ignore = "needs root and a built release"]
fn a_shared_lun_and_a_replicated_pool_take_the_update() -> Result<()> {
    // The replicated pool comes last, because its daemons slow the emulated hosts down.
    run("released_replicated", &[("san", 1), ("replicated", 2)])
}

#[test]
#[ignore = "needs root and a built release"]
fn encrypted_volumes_and_a_paired_site_survive_the_update() -> Result<()> {
    run("released_paired", &[("nfs", 2), ("encrypted", 0)])
}

#[test]
#[ignore = "needs root and a built release"]
fn the_other_pools_take_the_update() -> Result<()> {
    let others = [("lvm", 0), ("local", 1), ("iscsi", 0), ("ceph", 2)];
    let mut pools = vec![("nfs", 2)];
    // The proof has time for only one of the others.
    match std::env::var("LQX_PROOF_SEED") {
        Ok(seed) => {
            let seed: usize = seed.parse().context("LQX_PROOF_SEED must be a number")?;
            pools.push(others[seed % others.len()]);
        }
        Err(_) => pools.extend(others),
    }
    run("released_other_pools", &pools)
}
