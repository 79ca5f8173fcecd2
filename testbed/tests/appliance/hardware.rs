//! What physical servers need: drivers, consoles on any UART, limits and time synchronization.

use anyhow::{Context, Result, ensure};
use api::FaultCode;
use api::host_options::HostOptions;
use testbed::agent::client::Agent;
use testbed::artifacts::dist;
use testbed::expect::{eventually, secs};
use testbed::lab::{Appliance, BOOT, direct, lab_test};
use testbed::{cluster, media};

#[test]
fn drivers_consoles_and_limits_suit_a_server() -> Result<()> {
    lab_test("drivers_consoles_and_limits_suit_a_server", async |lab| {
        let (disk, uart) = (lab.file("disk.raw"), lab.file("ttyS1.log"));
        media::copy(&dist("limiquantix.raw")?, &disk)?;
        let mut config = direct(lab.folder(), &disk)?;
        config.qemu_arguments = vec![
            "-chardev".into(),
            format!("file,id=bmc,path={}", uart.display()),
        ];
        // The image has no driver for the last of these.
        for device in [
            "isa-serial,index=1,chardev=bmc",
            "pvscsi",
            "sdhci-pci",
            "am53c974",
        ] {
            config
                .qemu_arguments
                .extend(["-device".into(), device.into()]);
        }
        let appliance = Appliance::enrol(config.start(lab.folder())?, BOOT).await?;
        let api = lab.keep(appliance)?.api.clone();
        let agent = lab.appliance()?.agent()?;

        let system = api.system_get().await?;
        let missing = system
            .conditions
            .iter()
            .find(|condition| condition.code == FaultCode::NoDriver);
        let cause = &missing.context("no device lacks a driver")?.cause;
        ensure!(
            cause.contains("storage 1022:2020") && !cause.contains(','),
            "{cause}"
        );
        ensure!(agent.read("/proc/modules")?.contains("sdhci_pci"));
        ensure!(
            agent
                .read("/lib/firmware/tigon/tg3.bin.xz")?
                .contains("7zXZ")
        );
        eventually("the second UART lists the device", secs(30), async || {
            let screen = std::fs::read(&uart)?;
            Ok(String::from_utf8_lossy(&screen)
                .contains("1022:2020")
                .then_some(()))
        })
        .await?;

        let daemon = agent
            .processes_with("hostd daemon")?
            .pop()
            .context("no daemon")?;
        let limits = agent.read(&format!("/proc/{}/limits", daemon.pid))?;
        let files = limits.lines().find(|line| line.contains("open files"));
        ensure!(
            files.is_some_and(|line| line.contains(" 65536 ")),
            "{limits}"
        );

        let host = system.host.context("no host ID")?;
        eventually("links and conditions are reported", secs(60), async || {
            let nics = api.host_get(host).await?.inventory.nics;
            let conditions = api.host_health_get(host).await?.conditions;
            let has_condition = conditions.iter().any(|it| it.code == FaultCode::NoDriver);
            Ok((has_condition && nics.iter().any(|it| it.carrier)).then_some(()))
        })
        .await?;

        let gateway = api
            .host_network_get(host)
            .await?
            .gateway
            .context("no gateway")?;
        let mut routing = api.host_routing_get(host).await?;
        routing.routes.push(format!("203.0.113.0/24={gateway}"));
        api.host_routing_set(host, &routing).await?;
        ensure!(agent.read("/proc/net/route")?.contains("007100CB"));

        for disable_vhost_net in [true, false] {
            let options = HostOptions {
                disable_vhost_net,
                ..HostOptions::default()
            };
            api.host_options_set(host, &options).await?;
            // Reading the device would block. A path below it tells whether it exists.
            let error = agent
                .read("/dev/vhost-net/x")
                .err()
                .context("a directory")?;
            ensure!(
                format!("{error:#}").contains("No such file") == disable_vhost_net,
                "{error:#}"
            );
        }
        Ok(())
    })
}

/// The time of day at which the kernel booted, which moves when the clock is set.
fn boot_time(agent: &mut Agent) -> Result<i64> {
    let stat = agent.read("/proc/stat")?;
    let seconds = stat.lines().find_map(|line| line.strip_prefix("btime "));
    Ok(seconds.context("no btime")?.parse()?)
}

#[test]
fn a_wrong_clock_is_corrected_by_ntp() -> Result<()> {
    lab_test("a_wrong_clock_is_corrected_by_ntp", async |lab| {
        let machines = lab.machines(2)?;
        let hosts = cluster::form(lab, machines).await?;
        let (api, host) = (lab.appliance()?.api.clone(), hosts[1].id);
        let leader = eventually("the follower uses the leader", secs(90), async || {
            let sources = api.host_clock_get(host).await?.sources;
            Ok(sources.into_iter().find(|source| source.selected))
        })
        .await?;

        // A new daemon must replace the chronyd that the old one left.
        let agent = lab.appliances()[1].agent()?;
        let options = HostOptions {
            ntp_servers: vec![leader.address.clone()],
            ..HostOptions::default()
        };
        api.host_options_set(host, &options).await?;
        let daemon = agent
            .processes_with("hostd daemon")?
            .pop()
            .context("no daemon")?;
        let correct = boot_time(agent)?;
        agent.jump(3600)?;
        ensure!(boot_time(agent)? - correct > 3000);
        agent.kill(daemon.pid)?;
        eventually("the clock is corrected", secs(90), async || {
            let sources = api.host_clock_get(host).await.unwrap_or_default().sources;
            let is_correct = (boot_time(agent)? - correct).abs() <= 2;
            Ok(sources
                .into_iter()
                .find(|source| source.selected && is_correct))
        })
        .await?;

        let running = agent.processes_with("chronyd")?;
        let server = format!("server {} iburst allow", leader.address);
        ensure!(!running.is_empty());
        for chronyd in running {
            ensure!(
                chronyd.uid != 0
                    && chronyd.parent != 1
                    && chronyd.arguments.join(" ").contains(&server),
                "{chronyd:?}"
            );
        }
        Ok(())
    })
}

#[test]
#[ignore = "waits for several NTP polls on three hosts"]
fn a_leader_with_a_wrong_clock_is_outvoted() -> Result<()> {
    lab_test("a_leader_with_a_wrong_clock_is_outvoted", async |lab| {
        let machines = lab.machines(3)?;
        let hosts = cluster::form(lab, machines).await?;
        let api = lab.appliance()?.api.clone();
        for follower in &hosts[1..] {
            eventually("the follower uses the leader", secs(120), async || {
                let sources = api.host_clock_get(follower.id).await?.sources;
                let is_complete = sources.len() == 2;
                Ok((sources.into_iter()).find(|source| source.selected && is_complete))
            })
            .await?;
        }
        let mut correct = Vec::new();
        for appliance in lab.appliances() {
            correct.push(boot_time(appliance.agent()?)?);
        }

        // The founder leads.
        let leader = lab.appliances()[0].agent()?;
        leader.jump(3600)?;
        ensure!(boot_time(leader)? - correct[0] > 3000);
        eventually("the leader's clock is corrected", secs(240), async || {
            Ok(((boot_time(leader)? - correct[0]).abs() <= 5).then_some(()))
        })
        .await?;
        for (appliance, correct) in lab.appliances().iter_mut().zip(correct) {
            ensure!((boot_time(appliance.agent()?)? - correct).abs() <= 5);
        }
        Ok(())
    })
}
