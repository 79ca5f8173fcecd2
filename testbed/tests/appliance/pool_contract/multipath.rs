//! A guest writes to an iSCSI LUN while its paths fail. `failover` has the test with several hosts.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use api::pools::PathState::{self, Active, Failed};
use testbed::block_servers::{BlockServer, PORTAL_PORTS};
use testbed::expect::{eventually, secs};
use testbed::lab::{Appliance, Lab, lab_test_within};
use testbed::nfs::ADDRESS;
use testbed::verifier::{Journal, Verifier};
use tokio::time::sleep;

use super::Host;

/// Waits for ten writes to a LUN's file, and returns the longest time without one.
pub async fn longest_pause(lun: &Path) -> Result<Duration> {
    let (mut modified, mut last) = (fs::metadata(lun)?.modified()?, Instant::now());
    let (mut writes, mut longest) = (0, Duration::ZERO);
    while writes < 10 {
        sleep(Duration::from_millis(50)).await;
        longest = longest.max(last.elapsed());
        ensure!(longest < secs(90), "no write reaches the LUN");
        let now = fs::metadata(lun)?.modified()?;
        if now != modified {
            (modified, last, writes) = (now, Instant::now(), writes + 1);
        }
    }
    Ok(longest)
}

pub fn map_status(lab: &mut Lab) -> Result<String> {
    let agent = lab.appliance()?.agent()?;
    agent.engine("/usr/sbin/dmsetup", &["status", "--target", "multipath"])
}

async fn shows(host: &Host, states: &[PathState]) -> Result<()> {
    pool_shows(host, "san", states).await
}

/// Waits until the API shows these states, and an alert exactly if a path has failed.
pub async fn pool_shows(host: &Host, pool: &str, states: &[PathState]) -> Result<()> {
    eventually(&format!("the paths are {states:?}"), secs(90), async || {
        let hosts = host.api.pool_get(pool).await?.paths;
        let found = hosts.iter().flat_map(|it| &it.paths).map(|it| it.state);
        ensure!(found.eq(states.iter().copied()), "{hosts:?}");
        let alerts = host.api.alert_list().await?.items;
        let has_alert = alerts.iter().any(|it| it.kind == "pool_path_failed");
        ensure!(has_alert == states.contains(&Failed), "{alerts:?}");
        Ok(Some(()))
    })
    .await
}

async fn both_paths_are_active(lab: &mut Lab, host: &Host) -> Result<()> {
    eventually("the map has two active paths", secs(90), async || {
        let status = map_status(lab)?;
        let words = Vec::from_iter(status.split_whitespace());
        let is_active = |pair: &&[&str]| pair[0].contains(':') && pair[1] == "A";
        ensure!(words.windows(2).filter(is_active).count() == 2, "{status}");
        Ok(Some(()))
    })
    .await?;
    shows(host, &[Active, Active]).await
}

async fn paths_fail_under_load(lab: &mut Lab, host: &Host, server: &BlockServer) -> Result<()> {
    host.ok(&format!("pool create san {}", server.options()))?;
    eventually("the LUNs are listed", secs(90), async || {
        Ok(host.api.pool_get("san").await?.status)
    })
    .await?;
    host.ok("volume create data --size 64M --pool san")?;
    host.create_vm("data").await?;
    let (lun, mut journal) = (server.file("lun1"), Journal::on_disk(0));
    journal.resume(&mut host.start_vm().await?).await?;
    both_paths_are_active(lab, host).await?;
    let usual = longest_pause(&lun).await?;
    println!("with both paths, writes pause for up to {usual:.1?}");

    for (port, states) in PORTAL_PORTS
        .into_iter()
        .zip([[Failed, Active], [Active, Failed]])
    {
        lab.network()?.cut_storage_port(port);
        let pause = longest_pause(&lun).await?;
        println!("path failover from port {port} (emulated): writes paused for {pause:.1?}");
        ensure!(pause < secs(20), "the failover took {pause:?}");
        shows(host, &states).await?;
        let shown = host.ok("pool show san")?;
        ensure!(shown.contains("failed (the connection is lost)"), "{shown}");
        lab.network()?.mend();
        both_paths_are_active(lab, host).await?;
    }

    // A new daemon takes over the map, and must reinstate its paths.
    let agent = lab.appliance()?.agent()?;
    let daemons = agent.processes_with("hostd daemon")?;
    agent.kill(daemons.first().context("no daemon")?.pid)?;
    let mut guest = Verifier::open(&host.api, "web").await?;
    for port in PORTAL_PORTS {
        lab.network()?.cut_storage_port(port);
    }
    shows(host, &[Failed, Failed]).await?;
    let synced = guest.status().await?.synced;
    sleep(secs(10)).await;
    let is_blocked = guest.status().await?.synced == synced;
    ensure!(is_blocked, "the cut had no effect");
    lab.network()?.mend();
    let pause = longest_pause(&lun).await?;
    println!("writes continued {pause:.1?} after both paths had returned");
    both_paths_are_active(lab, host).await?;

    (journal.verify_on_server(&mut guest, || Ok(fs::read(&lun)?))).await?;
    host.kill_vm().await?;
    eventually("the map is removed", secs(60), async || {
        Ok((!map_status(lab)?.contains("multipath")).then_some(()))
    })
    .await
}

/// A VM that was started with one portal keeps its device when the pool gains another.
async fn a_single_path_is_reported(lab: &mut Lab, host: &Host, server: &BlockServer) -> Result<()> {
    host.ok("pool set san --no-portals")?;
    shows(host, &[]).await?;
    let mut guest = host.start_vm().await?;
    let port = PORTAL_PORTS[1];
    let secret = format!("--secret-file {}", server.file("secret").display());
    host.ok(&format!("pool set san --portals {ADDRESS}:{port} {secret}"))?;
    eventually("the pool warns", secs(90), async || {
        let status = host.api.pool_get("san").await?.status;
        let warning = status.and_then(|it| it.warning);
        Ok(warning.filter(|it| it.contains("LUN 1 through a single path")))
    })
    .await?;
    ensure!(!map_status(lab)?.contains("multipath"));

    // Its requests wait for their path, although the other session fails requests at once.
    lab.network()?.cut_storage_port(PORTAL_PORTS[0]);
    guest.hold(0, 0..8, 1, secs(2)).await?;
    shows(host, &[Failed, Active]).await?;
    sleep(secs(3)).await;
    lab.network()?.mend();
    ensure!(guest.release().await? == 0, "the guest saw an I/O error");
    Ok(())
}

/// Prints what a host knows of a pool and its paths.
pub async fn print_diagnosis(appliance: &mut Appliance, pool: &str) {
    let api = appliance.api.clone();
    println!("pool: {:?}", api.pool_get(pool).await);
    println!("VM: {:?}", api.vm_get("web").await);
    match api.system_logs(None).await {
        Ok(log) => log.items.iter().for_each(|line| println!("{line:?}")),
        Err(error) => println!("no host log: {error}"),
    }
    if let Err(error) = print_kernel_state(appliance) {
        println!("no kernel state: {error:#}");
    }
}

fn print_kernel_state(appliance: &mut Appliance) -> Result<()> {
    let agent = appliance.agent()?;
    let log = agent.kernel_log()?;
    let lines = Vec::from_iter(log.lines());
    println!("{}", lines[lines.len().saturating_sub(200)..].join("\n"));
    println!("locks: {:?}", agent.read("/proc/locks"));
    for (program, arguments) in [
        ("/usr/sbin/dmsetup", &["table"][..]),
        ("/usr/sbin/dmsetup", &["status"][..]),
        ("/usr/sbin/iscsiadm", &["-m", "session", "-P", "3"][..]),
    ] {
        let output = agent.engine(program, arguments);
        let output = output.unwrap_or_else(|error| format!("{error:#}"));
        println!("{program} {arguments:?}:\n{output}");
    }
    Ok(())
}

#[test]
#[ignore = "on request: `make testbed ONLY=multipath`"]
fn iscsi_paths_fail_without_a_guest_error() -> Result<()> {
    lab_test_within("iscsi_multipath", secs(1200), async |lab| {
        let server = BlockServer::iscsi_with_two_portals(lab).await?;
        let host = Host::boot(lab, &[]).await?;
        let mut result = paths_fail_under_load(lab, &host, &server).await;
        if result.is_ok() {
            result = a_single_path_is_reported(lab, &host, &server).await;
        }
        if result.is_err() {
            print_diagnosis(lab.appliance()?, "san").await;
        }
        result
    })
}
