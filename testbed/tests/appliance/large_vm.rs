//! One VM with a sparse 10 TiB disk, and one with nearly all the memory of a large host.
//!
//! An operation that read the whole disk would take days here. The pool is on Linux's NFS server,
//! because hosts mount the lab's Ganesha with NFS 4.1, which cannot report holes.

use std::ops::Range;

use anyhow::{Context, Result, ensure};
use api::client::Client;
use api::names::Name;
use api::units::Mib;
use serde_json::{from_value, json};
use testbed::expect::{eventually, secs};
use testbed::guest::start_in_time;
use testbed::lab::{BOOT, HostBuilder, Lab, lab_test_within};
use testbed::san::nfsd::LinuxNfs;
use testbed::verifier::{self, MIB, Verifier};
use testbed::{cluster, media, nfs};

use crate::backup::{add_nfs_target, back_up};
use crate::migration::lvm;
use crate::pool_contract::Host;
use crate::steps::{self, Progress};

/// In sectors.
const TIB: u64 = MIB << 20;
/// The memory that placement keeps for a host's own services.
const HOST_RESERVE_KIB: u64 = 512 << 10;

#[test]
#[ignore = "boots two hosts"]
fn a_10_tib_disk_survives_encryption_migration_a_move_a_snapshot_and_a_backup() -> Result<()> {
    lab_test_within("large_disk", secs(1500), async |lab| {
        let outcome = large_disk(lab).await;
        if outcome.is_err() {
            steps::save_logs(lab).await;
        }
        outcome
    })
}

async fn large_disk(lab: &mut Lab) -> Result<()> {
    let progress = Progress::new(lab)?;
    lab.nfs_server()?;
    // LVM reports a volume's usage in steps of 0.01 %, so a copy needs 1 GiB of free space.
    let disks = ["lvm-0.raw", "lvm-1.raw"].map(|name| (1, lab.file(name)));
    for (_, disk) in &disks {
        media::blank(disk, 4 << 30)?;
    }
    let machines = lab.machines_with_cpus(&disks)?;
    let hosts = cluster::form(lab, machines).await?;
    progress.say("the cluster is formed");
    lab.pause_consoles()?;
    let host = Host::first_of(lab, &hosts[0].name).await?;
    let (api, thin) = (&host.api, lvm::pool_name(&hosts[0]));
    lvm::make_pools(api, &hosts).await?;
    // The overcommit limit needs 210 GiB for the disk and its snapshot.
    let _server = LinuxNfs::start(lab, 256 << 10)?;
    let pool = from_value(json!({"name": "nas", "kind": LinuxNfs::pool_kind()}))?;
    api.task_wait(api.pool_create(&pool).await?.task, BOOT)
        .await?;
    ensure!(!nfs::is_version_4_1(lab.appliance()?)?);
    progress.say("the pools are ready");
    // A new cluster has yet to raise its level.
    let create_key = async || Ok(Some(api.cluster_key_create().await?));
    eventually("a cluster key is created", BOOT, create_key).await?;
    api.cluster_key_import(&api.cluster_key_export().await?)
        .await?;
    add_nfs_target(api).await?;
    host.ok("pool overcommit nas 10000")?;
    host.ok(&format!("volume create data --size 10240G --pool {thin}"))?;
    host.create_vm("data").await?;
    let mut guest = host.start_vm().await?;
    guest.start_journal(0, secs(1)).await?;
    let boot = guest.status().await?.boot;
    drop(guest);

    let mut marks = 0;
    let mut check = async |step: &str| -> Result<u64> {
        progress.say(&format!("{step} is done"));
        let mut guest = checked(api, "web", marks).await.context(step.to_owned())?;
        marks += 1;
        for range in places(marks) {
            guest.write(0, range, marks).await?;
        }
        let status = guest.status().await?;
        ensure!(status.boot == boot, "the guest has rebooted");
        Ok(status.synced)
    };
    check("the start").await?;
    host.ok("volume move data --encrypt")?;
    check("the encryption").await?;
    migrate(api, &hosts[1].name).await?;
    check("the migration").await?;
    // The migration's clean-up can delay the move.
    let request = from_value(json!({"pool": "nas"}))?;
    let begin = async || Ok(Some(api.volume_move("data", &request).await?.task));
    api.task_wait(eventually("the move starts", secs(120), begin).await?, BOOT)
        .await?;
    check("the move").await?;
    host.ok("vm snapshot create web first")?;
    let synced = check("the snapshot").await?;

    let backup = progress.step("backup", back_up(api, "nas")).await?;
    let stats = backup.stats.context("the backup has no statistics")?;
    ensure!(stats.read_bytes < 64 << 20, "{stats:?}");
    let (id, first) = (backup.id, &host.name);
    host.ok(&format!(
        "backup restore {id} --name copy --host {first} --pool {thin} --start"
    ))?;
    let mut copy = checked(api, "copy", marks).await?;
    let [_, found] = copy.start_journal(0, secs(1)).await?;
    ensure!(found >= synced && synced > 0, "{found} of {synced} records");
    progress.say("the restore is done");
    check_daemon_memory(lab)
}

/// A mark's sectors: beyond 32-bit sector numbers, in the middle, and at the end of the disk.
fn places(mark: u64) -> [Range<u64>; 3] {
    [3, 5, 10]
        .map(|tib| tib * TIB - (mark - 1) * 1024 * MIB)
        .map(|end| end - 8..end)
}

/// Checks that a guest has so many marks, and zeroes in the place of the next one.
async fn checked(api: &Client, vm: &str, marks: u64) -> Result<Verifier> {
    let mut guest = Verifier::open(api, vm).await?;
    ensure!(guest.size(0).await? == 10 * TIB);
    for mark in 1..=marks + 1 {
        let stamp = if mark <= marks { mark } else { 0 };
        for range in places(mark) {
            guest.expect(0, range, stamp).await?;
        }
    }
    guest.verify().await?;
    Ok(guest)
}

async fn migrate(api: &Client, to: &Name) -> Result<()> {
    let request = from_value(json!({"to": to}))?;
    let begin = async || Ok(Some(api.vm_migrate("web", &request).await?.task));
    let task = eventually("the migration starts", secs(120), begin).await?;
    api.task_wait(task, BOOT).await?;
    Ok(())
}

fn check_daemon_memory(lab: &mut Lab) -> Result<()> {
    for appliance in lab.appliances() {
        let agent = appliance.agent()?;
        let daemon = agent.processes_with("hostd daemon")?.pop();
        let status = agent.read(&format!(
            "/proc/{}/status",
            daemon.context("no daemon")?.pid
        ))?;
        let mut words = status.split_whitespace().skip_while(|it| *it != "VmHWM:");
        let kib: u64 = words.nth(1).context("no VmHWM")?.parse()?;
        println!("the daemon's peak memory is {} MiB", kib >> 10);
        ensure!(kib < HOST_RESERVE_KIB, "the daemon has used {kib} KiB");
    }
    Ok(())
}

/// Each of the two hosts has `LQX_HOST_GIB` of sparse RAM, of which its kernel touches 1/64.
#[test]
#[ignore = "a measurement"]
fn figures_of_the_largest_guest() -> Result<()> {
    let gib: u64 = std::env::var("LQX_HOST_GIB").map_or(Ok(256), |it| it.parse())?;
    lab_test_within("largest_guest", secs(2400), async |lab| {
        let progress = Progress::new(lab)?;
        let ram = format!("memory-backend-ram,id=ram,size={gib}G,reserve=off");
        let arguments = ["-machine", "memory-backend=ram", "-object", &ram].map(str::to_owned);
        let host = HostBuilder::default()
            .memory_mib(gib << 10)
            .qemu_arguments(&arguments);
        let machines = lab.start_hosts(&[host.clone(), host])?;
        let hosts = cluster::form(lab, machines).await?;
        verifier::upload(lab.appliance()?, &hosts[0].name).await?;
        let (api, mut request) = (lab.appliance()?.api.clone(), verifier::vm("web")?);
        request.memory = Mib(gib * 960);
        request.host = Some(hosts[0].name.to_string().parse()?);
        progress.say(&format!("the guest has {}", request.memory));
        let vm = api.vm_create(&request).await?.id;
        progress.step("start", start_in_time(&api, vm)).await?;
        let boot = Verifier::open(&api, "web").await?.status().await?.boot;
        progress
            .step("upgrade", async { Ok(api.vm_renew(vm).await?) })
            .await?;
        progress
            .step("migrate", migrate(&api, &hosts[1].name))
            .await?;
        let mut guest = Verifier::open(&api, "web").await?;
        ensure!(guest.status().await?.boot == boot, "the guest has rebooted");
        guest.verify().await?;
        check_daemon_memory(lab)
    })
}
