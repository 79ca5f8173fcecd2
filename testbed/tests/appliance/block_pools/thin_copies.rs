//! What copies of a thin volume read from its server, and the queues of a host's connections.

use anyhow::{Context, Result, ensure};
use testbed::block_servers::BlockServer;
use testbed::expect::secs;
use testbed::lab::{Lab, lab_test_within};
use testbed::nfs;
use testbed::verifier::stamp;

use super::{FAR_END, expect_both_ends};
use crate::pool_contract::{Host, delete_vm_and_volumes};
use crate::steps::{self, Progress};

#[test]
#[ignore = "needs Ceph and an iSCSI target"]
fn copies_skip_unallocated_space_and_queues_are_deep() -> Result<()> {
    let pools = steps::select(
        "LQX_THIN_POOLS",
        "nfs,iscsi,ceph",
        &["nfs", "iscsi", "ceph"],
    )?;
    lab_test_within("thin_copies", secs(1200), async |lab| {
        let (progress, iscsi) = (Progress::new(lab)?, BlockServer::iscsi(lab).await?);
        let ceph = match pools.contains(&"ceph") {
            true => Some(BlockServer::ceph(lab).await?),
            false => None,
        };
        let host = Host::boot(lab, &[]).await?;
        lab.pause_consoles()?;
        for pool in &pools {
            let step = async {
                match *pool {
                    "nfs" => nfs_queues(lab, &host).await,
                    "iscsi" => iscsi_queues(lab, &host, &iscsi).await,
                    _ => copies(lab, &host, pool, ceph.as_ref().context("no Ceph")?).await,
                }
            };
            if let Err(error) = progress.step(pool, step).await {
                steps::save_logs(lab).await;
                return Err(error);
            }
        }
        Ok(())
    })
}

async fn nfs_queues(lab: &mut Lab, host: &Host) -> Result<()> {
    nfs::make_pool(&host.api, "nas").await?;
    host.ok("volume create file --size 8M --from-image seed --pool nas")?;
    let agent = lab.appliance()?.agent()?;
    let statistics = agent.read("/proc/self/mountstats")?;
    ensure!(statistics.matches("xprt:").count() == 4, "{statistics}");
    let slots = agent.read("/sys/module/nfs/parameters/max_session_slots")?;
    ensure!(slots.trim() == "256", "{slots} slots");
    host.ok("volume delete file --purge").map(drop)
}

async fn iscsi_queues(lab: &mut Lab, host: &Host, server: &BlockServer) -> Result<()> {
    host.ok(&format!("pool create san {}", server.options()))?;
    host.ok("volume create lun --size 8M --from-image seed --pool san")?;
    let agent = lab.appliance()?.agent()?;
    let adapter = (0..32).find(|number| {
        let driver = agent.read(&format!("/sys/class/scsi_host/host{number}/proc_name"));
        driver.is_ok_and(|it| it.trim() == "iscsi_tcp")
    });
    let adapter = adapter.context("no iSCSI session")?;
    let session = agent.read(&format!("/sys/class/scsi_host/host{adapter}/can_queue"))?;
    let lun = agent.read(&format!(
        "/sys/bus/scsi/devices/{adapter}:0:0:1/queue_depth"
    ))?;
    let depths: (u32, u32) = (session.trim().parse()?, lun.trim().parse()?);
    ensure!(matches!(depths, (480.., 128)), "{depths:?}");
    host.ok("volume delete lun --purge")?;
    // The pool's probes would count as traffic of the next step.
    host.ok("pool delete san").map(drop)
}

/// Makes a template of a volume with data at both ends, and moves the volume under a writing guest.
async fn copies(lab: &mut Lab, host: &Host, pool: &str, server: &BlockServer) -> Result<()> {
    host.ok(&format!("pool create {pool} {}", server.options()))?;
    host.ok(&format!(
        "volume create thin --size 256M --from-image seed --pool {pool}"
    ))?;
    host.create_vm("thin").await?;
    host.start_vm()
        .await?
        .write(0, FAR_END, stamp("far-end"))
        .await?;
    host.kill_vm().await?;
    reads_little(lab, host, &format!("template create {pool} --from-vm web"))?;

    let mut guest = host.start_vm().await?;
    guest.start_journal(0, secs(1)).await?;
    reads_little(lab, host, "volume move thin --local")?;
    let synced = guest.status().await?.synced;
    host.kill_vm().await?;

    host.ok(&format!(
        "vm create copy --template {pool} --local --cloud-init=no"
    ))?;
    let deployed = host.api.vm_get("copy").await?.disks[0].volume;
    host.ok("vm delete copy --purge")?;
    host.ok(&format!("vm disk add web {deployed}"))?;
    let mut guest = host.start_vm().await?;
    let [_, found] = guest.start_journal(0, secs(1)).await?;
    ensure!(found >= synced && synced > 0, "{found} of {synced} records");
    guest.expect(0, FAR_END, stamp("far-end")).await?;
    expect_both_ends(&mut guest, 1).await?;
    host.kill_vm().await?;
    delete_vm_and_volumes(host).await
}

fn reads_little(lab: &mut Lab, host: &Host, line: &str) -> Result<()> {
    let mut received = || -> Result<u64> {
        let links = lab.appliance()?.agent()?.read("/proc/net/dev")?;
        let bytes = links
            .lines()
            .filter_map(|it| it.split_whitespace().nth(1)?.parse::<u64>().ok());
        bytes.max().context("no link")
    };
    let before = received()?;
    host.ok(line)?;
    let mib = (received()? - before) >> 20;
    println!("`{line}` has received {mib} MiB");
    ensure!(mib < 64, "`{line}` has read unallocated space");
    Ok(())
}
