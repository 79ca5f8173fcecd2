//! A host whose probes fail keeps its VMs on NFS, iSCSI and shared LUNs until their I/O stops.

use anyhow::{Result, ensure};
use api::client::Client;
use api::hosts::Host;
use api::vms::VmPhase;
use serde_json::{from_value, json};
use testbed::block_servers::BlockServer;
use testbed::cluster::form;
use testbed::expect::{eventually, secs};
use testbed::guest::start_in_time;
use testbed::lab::{BOOT, Lab, lab_test_within};
use testbed::lqx::Lqx;
use testbed::nfs;
use testbed::san::{Protocol, San};
use testbed::verifier::{self, Verifier};

use super::trial::host;
use crate::shared_lun::fixture as shared_lun;
use crate::steps::{Progress, save_logs};

/// Each pool has a VM and a volume of the same name.
const POOLS: [&str; 3] = ["nfs", "iscsi", "san"];
/// Hides the NFS mount and `iscsid` from the daemon. Open files and sessions keep working.
const BREAK_PROBES: &str = "import os
for path in ['/proc/1/root/data/pools', '/run/etc/iscsi', '/run/iscsid.pid']:
    os.rename(path, path + '.hidden')
    open(path, 'wb').close()";
const BREAK_IO: &str = "add table inet lab; \
    add chain inet lab out { type filter hook output priority 0; }; \
    add rule inet lab out tcp dport { 2049, 3260 } drop";
/// The sectors that each guest writes while the probes fail.
const SECTORS: std::ops::Range<u64> = 0..64;

#[test]
#[ignore = "boots a SAN and three hosts, and needs root"]
fn vms_fail_over_only_when_their_io_stops() -> Result<()> {
    lab_test_within("working_io", secs(1800), async |lab| {
        let progress = Progress::new(lab)?;
        lab.nfs_server()?;
        let target = BlockServer::iscsi(lab).await?;
        let machines = lab.machines(3)?;
        let mut san = San::start(lab, &[(512, 512)])?;
        san.export(0, Protocol::Iscsi)?;
        let hosts = form(lab, machines).await?;
        lab.pause_consoles()?;
        verifier::upload(lab.appliance()?, &hosts[0].name).await?;
        let (api, lqx) = (lab.appliance()?.api.clone(), Lqx::find(lab)?);
        nfs::make_pool(&api, "nfs").await?;
        shared_lun::create_pool(&api, "san", shared_lun::settings(&[0])).await?;
        lqx.login(lab, 0)?;
        lqx.ends(0, &format!("pool create iscsi {}", target.options()))?;
        let outcome = async {
            progress.step("start", start(&api, &hosts[0])).await?;
            progress.step("probes", stay(lab, &api, &hosts[0])).await?;
            progress.step("io", leave(lab, &api, &hosts[0])).await
        }
        .await;
        save_logs(lab).await;
        outcome
    })
}

async fn start(api: &Client, home: &Host) -> Result<()> {
    for name in POOLS {
        let volume = from_value(json!({"name": name, "size": 8, "pool": name}))?;
        api.task_wait(api.volume_create(&volume).await?.task, BOOT)
            .await?;
        let mut vm = verifier::vm(name)?;
        vm.host = Some(home.name.as_str().parse()?);
        vm.disks.push(from_value(json!({"volume": name}))?);
        start_in_time(api, api.vm_create(&vm).await?.id).await?;
    }
    eventually("the VMs are protected", BOOT, async || {
        let loss = api.host_loss_get(home.id).await?;
        ensure!(
            loss.decides && loss.vms.iter().all(|it| it.on.is_some()),
            "{loss:?}"
        );
        Ok(Some(()))
    })
    .await
}

async fn stay(lab: &mut Lab, api: &Client, home: &Host) -> Result<()> {
    let agent = host(lab, 0)?.agent()?;
    agent.engine("/usr/bin/python3", &["-I", "-S", "-c", BREAK_PROBES])?;
    let run_without_pools = async || {
        for vm in api.vm_list().await?.items {
            let stays = vm.host == home.id && vm.phase == VmPhase::Running;
            ensure!(stays && vm.condition.is_some(), "{vm:?}");
        }
        Ok(Some(()))
    };
    eventually("the probes fail", secs(180), &run_without_pools).await?;
    // A host gives its VMs up after a minute.
    tokio::time::sleep(secs(80)).await;
    run_without_pools().await?;
    for name in POOLS {
        let mut guest = Verifier::open(api, name).await?;
        guest.write(0, SECTORS, 1).await?;
    }
    Ok(())
}

async fn leave(lab: &mut Lab, api: &Client, home: &Host) -> Result<()> {
    host(lab, 0)?
        .agent()?
        .engine("/usr/sbin/nft", &[BREAK_IO])?;
    for name in POOLS {
        eventually("the VM runs elsewhere", secs(600), async || {
            let vm = api.vm_get(name).await?;
            ensure!(vm.host != home.id && vm.phase == VmPhase::Running, "{vm:?}");
            Ok(Some(()))
        })
        .await?;
        let mut guest = Verifier::open(api, name).await?;
        guest.expect(0, SECTORS, 1).await?;
        println!("{name} has failed over with its data");
    }
    Ok(())
}
