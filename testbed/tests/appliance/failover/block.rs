//! Live migration and the single-writer failover test on Ceph and iSCSI.

use std::fs;
use std::time::Duration;

use anyhow::{Error, Result, ensure};
use api::FaultCode;
use api::pools::{PathState, PoolPhase};
use testbed::block_servers::BlockServer;
use testbed::expect::{eventually, secs};
use testbed::guest::start_in_time;
use testbed::lab::{Lab, lab_test_within};
use testbed::lqx::Lqx;
use testbed::verifier::{MIB, Verifier};

use super::trial::{JOURNAL_DISK, Storage, Trial, VM, host};
use super::{boot_cluster, cut_power, qemu};

/// The VM migrates. Its new host then hangs, is fenced, and wakes up with the disks still attached.
pub async fn migrate_and_fail_over(trial: &mut Trial<'_>) -> Result<()> {
    Lqx::find(trial.lab)?.ends(0, "vm migrate web")?;
    trial.is_healthy().await?;
    let before = fences(trial).await?;
    trial.moves(qemu("stop"), qemu("cont")).await?;
    let (home, ..) = trial.home().await?;
    let has_fenced = fences(trial).await?[home] > before[home];
    ensure!(has_fenced, "the new host did not fence the old one");
    Ok(())
}

/// How often each host has logged a fence, in any pool.
async fn fences(trial: &mut Trial<'_>) -> Result<Vec<usize>> {
    let mut counts = Vec::new();
    for appliance in trial.lab.appliances() {
        let log = appliance.api.system_logs(None).await?.items;
        let fences = log
            .iter()
            .filter(|it| it.message.contains("fenced an earlier writer"));
        counts.push(fences.count());
    }
    Ok(counts)
}

/// The VM has a TPM, whose state is in the pool too.
pub async fn ceph(trial: &mut Trial<'_>, server: &BlockServer) -> Result<()> {
    let api = trial.api(0)?;
    Verifier::open(&api, VM).await?.store_in_tpm().await?;
    migrate_and_fail_over(trial).await?;
    Verifier::open(&api, VM).await?.check_tpm().await?;

    // Two disks and the state volume are fenced for years.
    let list = String::from_utf8(server.run("ceph osd blocklist ls")?)?;
    let soon = String::from_utf8(server.run("date -d '+9 years' +%F")?)?;
    let expiries = list.lines().filter_map(|line| line.split(' ').nth(1));
    ensure!(
        expiries.filter(|expiry| *expiry > soon.as_str()).count() >= 3,
        "{list}"
    );
    Ok(())
}

/// The VM's host first cannot log in to Ceph, and then also loses its connections to the OSD.
#[test]
#[ignore = "boots three hosts, and needs root"]
fn ceph_fails_a_vm_over_only_when_its_io_stops() -> Result<()> {
    const NO_LOGINS: &str = "add table inet lab; \
        add chain inet lab out { type filter hook output priority 0; }; \
        add rule inet lab out tcp dport 3300 tcp flags syn drop";
    const NO_IO: &str = "add rule inet lab out tcp dport 6800-7300 drop";
    let nft = |rules: &'static str| {
        move |lab: &mut Lab, index: usize| -> Result<()> {
            let agent = host(lab, index)?.agent()?;
            agent.engine("/usr/sbin/nft", &[rules]).map(drop)
        }
    };
    lab_test_within("ceph_working_io", secs(1800), async |lab| {
        let server = BlockServer::ceph(lab).await?;
        boot_cluster(lab).await?;
        let mut trial = Trial::start(lab, Storage::Ceph(&server), false).await?;
        let (home, before, api) = trial.home().await?;
        nft(NO_LOGINS)(trial.lab, home)?;
        eventually("the host's probe fails", secs(180), async || {
            let condition = api.vm_get(VM).await?.condition;
            Ok(condition.filter(|it| it.code == FaultCode::PoolAway))
        })
        .await?;
        // A host gives its VMs up after a minute.
        tokio::time::sleep(secs(100)).await;
        let now = api.vm_get(VM).await?;
        ensure!(now.generation == before.generation, "{now:?}");
        trial.moves(nft(NO_IO), nft("delete table inet lab")).await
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
                crate::pool_contract::multipath::print_diagnosis(appliance, "san").await;
            }
        }
        result
    })
}

async fn fail_over_with_two_paths(lab: &mut Lab, server: &BlockServer) -> Result<()> {
    boot_cluster(lab).await?;
    let mut trial = Trial::start(lab, Storage::Iscsi(server), false).await?;
    let api = trial.api(0)?;
    let all_paths_work = async || {
        eventually("each host has two paths", secs(180), async || {
            let hosts = api.pool_get("san").await?.paths;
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
    trial.has_one_writer(&api).await
}

/// A host loses all links with a write queued, and its VM fails over. The target then restarts and
/// forgets its reservations. The VM is stopped by then, so no host restores them.
#[test]
#[ignore = "on request: `make testbed ONLY=iscsi`"]
fn iscsi_discards_queued_writes_after_a_target_restart() -> Result<()> {
    lab_test_within("iscsi_restart", secs(1800), async |lab| {
        let mut server = BlockServer::iscsi(lab).await?;
        boot_cluster(lab).await?;
        let mut trial = Trial::start(lab, Storage::Iscsi(&server), false).await?;
        let (home, before, api) = trial.home().await?;
        let mut guest = Verifier::open(&api, VM).await?;
        guest.pause().await?;
        trial.lab.network()?.cut_off_from_storage(home);
        guest.hold(JOURNAL_DISK, 0..8, 1, Duration::ZERO).await?;
        tokio::time::sleep(secs(3)).await;
        ensure!(!guest.status().await?.is_held, "the write is not queued");
        drop(guest);
        trial.lab.network()?.cut_off(home);
        trial.has_moved(&before, &api).await?;
        trial.has_one_writer(&api).await?;
        drop(trial);
        api.task_wait(api.vm_kill("web").await?.task, secs(90))
            .await?;
        server.restart()?;
        let records = fs::read(server.file("lun2"))?;

        // The host reaches the target well before it learns of the failover.
        lab.network()?.mend();
        lab.network()?.cut_off(home);
        tokio::time::sleep(secs(40)).await;
        ensure!(
            fs::read(server.file("lun2"))? == records,
            "a late write arrived"
        );
        lab.network()?.mend();
        let old = host(lab, home)?.api.clone();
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
            let pool = api.pool_get("san").await?;
            let luns = pool.status.unwrap_or_default().luns;
            let is_new = luns.iter().any(|lun| lun.size_bytes == 12 << 20);
            Ok((is_new && pool.phase == PoolPhase::Ready).then_some(()))
        })
        .await?;
        let lqx = Lqx::find(lab)?;
        lqx.ends(0, "volume create new --size 12M --pool san")?;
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

/// A snapshot is copied out of Ceph through a scratch image. The copying host is lost for good.
#[test]
#[ignore = "boots three hosts, and needs root"]
fn ceph_keeps_no_scratch_image_of_an_interrupted_clone() -> Result<()> {
    lab_test_within("ceph_interrupted_clone", secs(1800), async |lab| {
        lab.shorten_leases();
        let server = BlockServer::ceph(lab).await?;
        boot_cluster(lab).await?;
        let mut trial = Trial::start(lab, Storage::Ceph(&server), false).await?;
        let (home, before, api) = trial.home().await?;
        let data = 0..32 * MIB;
        let mut guest = Verifier::open(&api, VM).await?;
        guest.write(0, data.clone(), 1).await?;
        let lqx = Lqx::find(trial.lab)?;
        lqx.login(trial.lab, (home + 1) % 3)?;
        lqx.ends(0, "vm snapshot create web first")?;
        let images = || Ok::<_, Error>(String::from_utf8(server.run("rbd ls vms")?)?);
        let own = images()?;

        lqx.ends(0, "vm clone web copy --snapshot first --local --no-wait")?;
        let has_scratch = async || Ok((images()? != own).then_some(()));
        eventually("a scratch image exists", secs(120), has_scratch).await?;
        cut_power(trial.lab, home)?;
        trial.has_moved(&before, &api).await?;
        ensure!(images()? != own, "the copy ended before the power cut");
        lqx.ends(0, &format!("host delete {} --force", before.host))?;
        eventually("only the VM's own images remain", secs(300), async || {
            let found = images()?;
            ensure!(found == own, "{found} instead of {own}");
            Ok(Some(()))
        })
        .await?;
        Verifier::open(&api, VM).await?.expect(0, data, 1).await
    })
}
