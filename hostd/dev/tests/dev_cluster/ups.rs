//! Power failures, reported by a simulated UPS server and by Debian's.

#[path = "../../../../testbed/src/nut.rs"]
mod nut;

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use api::client::Client;
use api::shutdown::ShutdownPhase;
use api::ups::{UpsPolicy, UpsPower, UpsSpec};
use api::vms::{VmExit, VmPhase};
use hostd::vms::{Launcher as _, Phase};
use hostd_dev::DevCluster;
use hostd_testing::retry;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;
use tokio::sync::watch;

use self::nut::NutServer;
use super::support::start_vm;

/// A server with one UPS that reports only its status. An empty status is stale data.
struct FakeUps {
    address: String,
    status: watch::Sender<&'static str>,
}

impl FakeUps {
    async fn start() -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = format!("ups@{}", listener.local_addr()?);
        let (status, current) = watch::channel("OL");
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (mut lines, current) = (BufReader::new(stream).lines(), current.clone());
                tokio::spawn(async move {
                    while let Ok(Some(line)) = lines.next_line().await {
                        let reply = match (line.as_str(), *current.borrow()) {
                            (_, "") => "ERR DATA-STALE\n".to_owned(),
                            ("GET VAR ups ups.status", it) => {
                                format!("VAR ups ups.status \"{it}\"\n")
                            }
                            _ => "ERR VAR-NOT-SUPPORTED\n".to_owned(),
                        };
                        let _ = lines.get_mut().write_all(reply.as_bytes()).await;
                    }
                });
            }
        });
        Ok(Self { address, status })
    }

    async fn added(api: &Client, name: &str) -> Result<Self> {
        let ups = Self::start().await?;
        add(api, name, &ups.address).await?;
        Ok(ups)
    }

    fn set(&self, status: &'static str) {
        self.status.send_replace(status);
    }
}

/// A new cluster raises its level within seconds.
async fn add(api: &Client, name: &str, address: &str) -> Result<()> {
    let spec = UpsSpec::new(name.parse()?, address.to_owned());
    retry(async || Ok(api.ups_add(&spec).await.map(drop)?)).await
}

async fn powers_are(api: &Client, expected: &[UpsPower]) -> Result<()> {
    retry(async || {
        let devices = api.ups_get().await?.devices;
        let powers: Vec<_> = devices.iter().map(|it| it.power).collect();
        ensure!(powers == expected, "{devices:?}");
        Ok(())
    })
    .await
}

async fn alert(api: &Client, id: &str) -> Result<String> {
    retry(async || {
        let mut alerts = api.alert_list().await?.items.into_iter();
        Ok(alerts.find(|it| it.id == id).context("no alert")?.message)
    })
    .await
}

async fn all_are_off(cluster: &DevCluster) -> Result<()> {
    retry(async || {
        // Only a running host has a launcher.
        let mut hosts = cluster.hosts.iter();
        ensure!(hosts.all(|it| it.launcher().is_err()), "a host is still on");
        Ok(())
    })
    .await
}

async fn vm_becomes(api: &Client, vm: &str, phase: VmPhase) -> Result<()> {
    retry(async || {
        let vm = api.vm_get(vm).await?;
        ensure!(vm.phase == phase, "{vm:?}");
        Ok(())
    })
    .await
}

async fn power_on(cluster: &mut DevCluster, vms: &[&str]) -> Result<Client> {
    for host in &mut cluster.hosts {
        host.restart().await?;
    }
    let api = cluster.client(0)?;
    retry(async || {
        for host in &cluster.hosts {
            ensure!(host.has_reported_boot()?);
        }
        ensure!(api.shutdown_get().await?.phase == ShutdownPhase::Idle);
        Ok(())
    })
    .await?;
    for vm in vms {
        vm_becomes(&api, vm, VmPhase::Running).await?;
    }
    Ok(api)
}

/// A guest that ignores its power button then holds a shutdown for as long as a test needs.
async fn wait_for_guests(api: &Client) -> Result<()> {
    let mut policy = UpsPolicy::default();
    (policy.runtime_seconds, policy.guest_timeout_seconds) = (7200, 3600);
    Ok(api.ups_policy_set(&policy).await.map(drop)?)
}

#[tokio::test]
async fn a_redundant_pair_shuts_the_cluster_down_only_together_and_again_later() -> Result<()> {
    use UpsPower::{Critical, Mains};
    let mut cluster = DevCluster::temporary(1).await?;
    let api = cluster.client(0)?;
    start_vm(&api, "web", "dev-1").await?;
    start_vm(&api, "deaf", "dev-1").await?;
    let (a, b) = (
        FakeUps::added(&api, "a").await?,
        FakeUps::added(&api, "b").await?,
    );
    wait_for_guests(&api).await?;
    let launcher = cluster.hosts[0].launcher()?;
    launcher.deaf(true);

    a.set("OB LB");
    powers_are(&api, &[Critical, Mains]).await?;
    assert!(alert(&api, "ups_on_battery/a").await?.contains("run out"));
    let metrics = api.metrics_get().await?;
    assert!(
        metrics.contains("lqx_ups_on_battery{ups=\"a\"} 1"),
        "{metrics}"
    );
    let refusal = api.ups_remove("b").await.unwrap_err().to_string();
    assert!(refusal.contains("would shut the cluster down"), "{refusal}");
    assert_eq!(api.shutdown_get().await?.phase, ShutdownPhase::Idle);

    b.set("OB LB");
    alert(&api, "ups_shutdown").await?;
    let before = api.vm_get("web").await?;
    launcher.becomes(before.id, Phase::Ended(VmExit::GuestPowerOff));
    vm_becomes(&api, "web", VmPhase::Stopped).await?;
    a.set("OL CHRG LB");
    vm_becomes(&api, "web", VmPhase::Running).await?;
    assert!(!api.ups_get().await?.shutting_down);

    launcher.becomes(
        api.vm_get("deaf").await?.id,
        Phase::Ended(VmExit::GuestPowerOff),
    );
    launcher.deaf(false);
    vm_becomes(&api, "deaf", VmPhase::Running).await?;
    drop(launcher);
    a.set("OB LB");
    all_are_off(&cluster).await?;

    // The servers boot more slowly than the host, which must not remember their last readings.
    a.set("");
    b.set("");
    let api = power_on(&mut cluster, &["web", "deaf"]).await?;
    assert!(
        alert(&api, "ups_unreachable/a")
            .await?
            .contains("DATA-STALE")
    );
    powers_are(&api, &[UpsPower::Unknown; 2]).await
}

#[tokio::test]
async fn slow_a_restarted_daemon_remembers_that_contact_was_lost_on_battery() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut cluster = DevCluster::start(dir.path(), 1).await?;
    let ups = FakeUps::added(&cluster.client(0)?, "a").await?;
    ups.set("OB");
    retry(async || Ok(std::fs::metadata(dir.path().join("dev-1/state/ups"))?)).await?;
    ups.set("");
    cluster.hosts[0].restart_daemon().await?;
    all_are_off(&cluster).await
}

#[tokio::test]
async fn slow_a_new_leader_ends_the_shutdown_and_later_skips_the_old_one() -> Result<()> {
    let mut cluster = DevCluster::temporary(3).await?;
    let ups = FakeUps::added(&cluster.client(0)?, "a").await?;
    let leader = retry(async || cluster.hosts[0].coordinator()?.context("no leader")).await?;
    let leader = cluster.client(0)?.host_get(leader).await?.name;
    let old = (cluster.hosts.iter()).position(|it| it.name == leader.as_str());
    let old = old.context("unknown leader")?;
    let home = (old + 1) % 3;
    let (api, launcher) = (cluster.client(home)?, cluster.hosts[home].launcher()?);
    start_vm(&api, "web", &cluster.hosts[home].name).await?;
    wait_for_guests(&api).await?;
    launcher.deaf(true);
    ups.set("OB LB");
    vm_becomes(&api, "web", VmPhase::Stopping).await?;

    cluster.hosts[old].stop();
    ups.set("OL");
    retry(async || {
        ensure!(!api.ups_get().await?.shutting_down, "still shutting down");
        Ok(())
    })
    .await?;
    launcher.deaf(false);
    drop(launcher);
    vm_becomes(&api, "web", VmPhase::Running).await?;
    ups.set("OB LB");
    all_are_off(&cluster).await?;
    ups.set("OL");
    power_on(&mut cluster, &["web"]).await.map(drop)
}

#[tokio::test]
async fn slow_the_vms_start_at_once_if_only_some_hosts_have_rebooted() -> Result<()> {
    let mut cluster = DevCluster::temporary(3).await?;
    let (api, launcher) = (cluster.client(0)?, cluster.hosts[0].launcher()?);
    start_vm(&api, "web", "dev-1").await?;
    let ups = FakeUps::added(&api, "a").await?;
    wait_for_guests(&api).await?;
    launcher.deaf(true);
    ups.set("OB LB");
    vm_becomes(&api, "web", VmPhase::Stopping).await?;
    cluster.hosts[1].restart().await?;
    retry(async || {
        ensure!(cluster.hosts[1].has_reported_boot()?);
        Ok(())
    })
    .await?;
    ups.set("OL");
    retry(async || {
        ensure!(api.shutdown_get().await?.phase == ShutdownPhase::Idle);
        Ok(())
    })
    .await?;
    launcher.deaf(false);
    vm_becomes(&api, "web", VmPhase::Running).await
}

/// Leaves `dev-1` without quorum, with the leased VM `web` and the unleased VM `local`.
async fn isolated(dir: &Path) -> Result<(DevCluster, FakeUps)> {
    let mut cluster = super::witness::start(dir).await?;
    let api = cluster.client(0)?;
    let spec = serde_json::json!({
        "name": "local", "host": "dev-1", "memory": 64, "vcpus": 1, "boot": {"firmware": {}},
        "on_host_loss": "stay",
    });
    api.vm_create(&serde_json::from_value(spec)?).await?;
    api.vm_start("local").await?;
    vm_becomes(&api, "local", VmPhase::Running).await?;
    let ups = FakeUps::added(&api, "a").await?;
    wait_for_guests(&api).await?;
    cluster.hosts[1].stop();
    cluster.hosts[2].stop();
    Ok((cluster, ups))
}

#[tokio::test]
async fn slow_a_host_without_quorum_kills_its_paused_vm_and_shuts_down_the_other() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (mut cluster, ups) = isolated(dir.path()).await?;
    let (api, launcher) = (cluster.client(0)?, cluster.hosts[0].launcher()?);
    let (web, local) = (api.vm_get("web").await?, api.vm_get("local").await?);
    ups.set("OB LB");
    all_are_off(&cluster).await?;
    let phase = |vm| Some(launcher.list().into_iter().find(|it| it.vm == vm)?.phase);
    assert_eq!(phase(web.id), Some(Phase::Ended(VmExit::Stopped)));
    assert_eq!(phase(local.id), Some(Phase::Ended(VmExit::GuestPowerOff)));

    ups.set("OL");
    // The launcher holds the file locks of its simulated processes.
    drop(launcher);
    power_on(&mut cluster, &["web", "local"]).await.map(drop)
}

#[tokio::test]
async fn slow_a_host_without_quorum_reboots_if_power_returns_before_it_is_off() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (mut cluster, ups) = isolated(dir.path()).await?;
    let (api, launcher) = (cluster.client(0)?, cluster.hosts[0].launcher()?);
    let local = api.vm_get("local").await?;
    launcher.deaf(true);
    ups.set("OB LB");
    retry(async || {
        let is_asked = |it: &hostd::vms::LocalVm| it.vm == local.id && it.button.is_some();
        ensure!(launcher.list().iter().any(is_asked), "no power button");
        Ok(())
    })
    .await?;
    ups.set("OL");
    powers_are(&api, &[UpsPower::Mains]).await?;
    launcher.deaf(false);
    drop(launcher);
    cluster.hosts[1].restart().await?;
    cluster.hosts[2].restart().await?;
    retry(async || {
        let vm = api.vm_get("local").await?;
        ensure!(
            vm.generation > local.generation && vm.phase == VmPhase::Running,
            "{vm:?}"
        );
        Ok(())
    })
    .await
}

#[tokio::test]
async fn debians_server_shuts_the_cluster_down_below_the_runtime() -> Result<()> {
    let Some(root) = std::env::var_os("LQX_NUT") else {
        println!("SKIP: LQX_NUT is not set; `make test-full` sets it");
        return Ok(());
    };
    let (dir, nut_dir) = (tempfile::tempdir()?, tempfile::tempdir()?);
    let mut server = NutServer::start(Path::new(&root), nut_dir.path())?;
    let mut cluster = DevCluster::start(dir.path(), 3).await?;
    let api = cluster.client(0)?;
    start_vm(&api, "web", "dev-2").await?;
    let address = |device| format!("{device}@127.0.0.1:{}", server.port);
    add(&api, "rack", &address(nut::DEVICE)).await?;
    let wrong = UpsSpec::new("other".parse()?, address("other"));
    let refusal = api.ups_add(&wrong).await.unwrap_err().to_string();
    assert!(refusal.contains("UNKNOWN-UPS"), "{refusal}");

    server.set("OB DISCHRG", 900)?;
    alert(&api, "ups_on_battery/rack").await?;
    powers_are(&api, &[UpsPower::Battery]).await?;
    server.set("OB DISCHRG", 599)?;
    all_are_off(&cluster).await?;

    server.set("OL CHRG", 60)?;
    let api = power_on(&mut cluster, &["web"]).await?;
    powers_are(&api, &[UpsPower::Mains]).await?;

    server.stop_driver()?;
    alert(&api, "ups_unreachable/rack").await?;
    powers_are(&api, &[UpsPower::Mains]).await?;
    assert_eq!(api.vm_get("web").await?.phase, VmPhase::Running);
    Ok(())
}
