//! Live migration and the single-writer failover test on Ceph and iSCSI.

use api::pools::{PathState, PoolPhase};
use testbed::lqx::Lqx;

use super::*;
use crate::vms::{TPM_DEFINE, TPM_READ, TPM_WRITE};

pub(super) fn make_pool(lab: &mut Lab, server: &BlockServer) -> Result<()> {
    let lqx = Lqx::find(lab)?;
    lqx.login(lab, 0)?;
    lqx.ends(0, &format!("pool create nas {}", server.options()))
        .map(drop)
}

/// The VM migrates. Its new host then hangs, is fenced, and wakes up with the disks still attached.
async fn migrate_and_fail_over(trial: &mut Trial<'_>) -> Result<()> {
    Lqx::find(trial.lab)?.ends(0, "vm migrate web")?;
    let qemu = |command: &'static str| {
        move |lab: &mut Lab, place: Place| {
            place
                .of(lab)?
                .machine
                .qmp()
                .call(command, json!({}))
                .map(drop)
        }
    };
    trial
        .moves("its host hangs", qemu("stop"), qemu("cont"))
        .await?;
    let (home, ..) = trial.home().await?;
    let log = trial.api(home.appliance)?.system_logs(None).await?.items;
    ensure!(
        log.iter()
            .any(|line| line.message.contains("fenced an earlier writer"))
    );
    Ok(())
}

#[test]
#[ignore = "on request: `make testbed ONLY=ceph`"]
fn ceph_keeps_one_writer_and_the_tpm() -> Result<()> {
    lab_test_within("ceph_failover", secs(1800), async |lab| {
        let server = BlockServer::ceph(lab).await?;
        let export = "rbd export vms/$(rbd ls vms | grep ID) -";
        let mut trial = Trial::begin_on(lab, Some((&server, export)), true).await?;
        let api = trial.api(0)?;
        let mut console = GuestConsole::open(&api, trial.vm).await?;
        for command in [TPM_DEFINE, TPM_WRITE] {
            console.tpm(command).await?;
        }
        drop(console);
        migrate_and_fail_over(&mut trial).await?;
        // The host that hung may still hold a dead connection to the VM's new host.
        let open = async || Ok(Some(GuestConsole::open(&api, trial.vm).await?));
        let mut console = eventually("the console opens", secs(60), open).await?;
        let response = console.tpm(TPM_READ).await?;
        ensure!(response.contains(&hexadecimal(b"mine/tpm")), "{response}");

        // Two disks and the state volume are fenced for years.
        let list = String::from_utf8(server.run("ceph osd blocklist ls")?)?;
        let soon = String::from_utf8(server.run("date -d '+9 years' +%F")?)?;
        let expiries = list.lines().filter_map(|line| line.split(' ').nth(1));
        ensure!(
            expiries.filter(|expiry| *expiry > soon.as_str()).count() >= 3,
            "{list}"
        );
        Ok(())
    })
}

#[test]
#[ignore = "on request: `make testbed ONLY=iscsi`"]
fn iscsi_keeps_one_writer() -> Result<()> {
    lab_test_within("iscsi_failover", secs(1800), async |lab| {
        let server = BlockServer::iscsi(lab).await?;
        migrate_and_fail_over(&mut Trial::begin_on(lab, Some((&server, "cat lun2")), false).await?)
            .await
    })
}

#[test]
#[ignore = "on request: `make testbed ONLY=multipath`"]
fn iscsi_multipath_keeps_one_writer() -> Result<()> {
    lab_test_within("iscsi_multipath_failover", secs(1800), async |lab| {
        let server = BlockServer::iscsi_with_two_portals(lab).await?;
        let result = fail_over_with_two_paths(lab, &server).await;
        if result.is_err() {
            for appliance in lab.appliances() {
                crate::pool_contract::multipath::print_diagnosis(appliance, "nas").await;
            }
        }
        result
    })
}

async fn fail_over_with_two_paths(lab: &mut Lab, server: &BlockServer) -> Result<()> {
    let mut trial = Trial::begin_on(lab, Some((server, "cat lun2")), false).await?;
    let api = trial.api(0)?;
    let all_paths_work = async || {
        eventually("each host has two paths", secs(180), async || {
            let hosts = api.pool_get("nas").await?.paths;
            let paths = hosts.iter().flat_map(|it| &it.paths);
            let active = paths.filter(|it| it.state == PathState::Active).count();
            let has_maps = hosts.iter().all(|it| it.unprotected_luns.is_empty());
            ensure!(active == 6 && has_maps, "{hosts:?}");
            Ok(Some(()))
        })
        .await
    };
    all_paths_work().await?;
    migrate_and_fail_over(&mut trial).await?;
    // The fenced host reconnects only after it has dropped its queued writes.
    all_paths_work().await?;
    trial.one_writer()
}

/// A host loses all links with a write queued, and its VM fails over. The target then restarts and
/// forgets its reservations. The VM is stopped by then, so no host restores them.
#[test]
#[ignore = "on request: `make testbed ONLY=iscsi`"]
fn iscsi_discards_queued_writes_after_a_target_restart() -> Result<()> {
    lab_test_within("iscsi_restart", secs(1800), async |lab| {
        let mut server = BlockServer::iscsi(lab).await?;
        let mut trial = Trial::begin_on(lab, Some((&server, "cat lun2")), false).await?;
        let (home, before, api) = trial.home().await?;
        let mut console = GuestConsole::open(&api, trial.vm).await?;
        trial.lab.network()?.cut_off_from_storage(home.cable);
        let write = "dd if=/dev/urandom of=/dev/vdb seek=1 count=1 oflag=direct & sleep 3";
        console.run(write, secs(60)).await?;
        drop(console);
        trial.lab.network()?.cut_off(home.cable);
        trial.has_moved("it is cut off", &before, &api).await?;
        trial.one_writer()?;
        drop(trial);
        api.task_wait(api.vm_kill("web").await?.task, secs(90))
            .await?;
        server.restart()?;
        let records = fs::read(server.file("lun2"))?;

        // The host reaches the target well before it learns of the failover.
        lab.network()?.mend();
        lab.network()?.cut_off(home.cable);
        tokio::time::sleep(secs(40)).await;
        ensure!(
            fs::read(server.file("lun2"))? == records,
            "a late write arrived"
        );
        lab.network()?.mend();
        let old = home.of(lab)?.api.clone();
        eventually("the queued write is discarded", secs(180), async || {
            let mut log = old.system_logs(None).await?.items.into_iter();
            Ok(log.find(|line| line.message.contains("discarding the queued writes")))
        })
        .await?;

        // Only one host measures the pool. The other host of the migration must notice by itself
        // that LUN 3 is a different one.
        server.run(
            "tgtadm -m logicalunit -o delete -t 1 -l 3; truncate -s 12M other
            tgtadm -m logicalunit -o new -t 1 -l 3 -b $PWD/other
            tgtadm -m logicalunit -o update -t 1 -l 3 --params scsi_id=other-lun-9",
        )?;
        eventually("all hosts are connected", secs(240), async || {
            let pool = api.pool_get("nas").await?;
            let luns = pool.status.unwrap_or_default().luns;
            let is_new = luns.iter().any(|lun| lun.size_bytes == 12 << 20);
            Ok((is_new && pool.phase == PoolPhase::Ready).then_some(()))
        })
        .await?;
        let lqx = Lqx::find(lab)?;
        lqx.ends(0, "volume create new --size 12M --pool nas")?;
        lqx.ends(0, "vm disk add web new")?;
        ensure!(
            fs::read(server.file("lun2"))? == records,
            "a late write arrived"
        );
        start_in_time(&api, before.id).await?;
        lqx.ends(0, &format!("vm migrate web --to {}", before.host))
            .map(drop)
    })
}
