//! A host with hundreds of halted guests, and an NFS pool with many files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use api::client::Client;
use api::ids::VolumeId;
use api::vms::VmPhase;
use serde_json::{Value, from_value, json};
use testbed::expect::{eventually, secs};
use testbed::lab::{Appliance, BOOT, HostBuilder, Lab, lab_test_within};
use testbed::lqx::Lqx;
use testbed::verifier::{self, Verifier};
use testbed::{cluster, nfs};

use crate::survival::daemon;

/// The smallest memory reserve of a host.
const RESERVE_MIB: u64 = 512;
/// The cost of a start is averaged over this many VMs.
const BATCH: u64 = 10;

#[test]
#[ignore = "starts 100 VMs"]
fn the_daemon_restarts_under_100_vms() -> Result<()> {
    lab_test_within("100_vms", secs(1200), async |lab| {
        fill(lab, 100, secs(10)).await
    })
}

#[test]
#[ignore = "a measurement"]
fn figures_of_300_vms() -> Result<()> {
    lab_test_within("300_vms", secs(5400), async |lab| {
        fill(lab, 300, secs(30)).await
    })
}

#[test]
#[ignore = "creates 50,000 files"]
fn an_nfs_pool_with_50000_files_stays_usable() -> Result<()> {
    lab_test_within("50000_files", secs(900), async |lab| {
        let folder = lab.nfs_server()?.export().join("volumes");
        let api = lab.prepared().await?.api.clone();
        nfs::make_pool(&api, "nas").await?;
        for _ in 0..50_000 {
            File::create(folder.join(format!("{}.raw", VolumeId::mint())))?;
        }
        // The server caches directories.
        lab.nfs_server()?.cut_power()?;
        lab.nfs_server()?.switch_on()?;
        let request = from_value(json!({"name": "new", "size": 1, "pool": "nas"}))?;
        let create = async || Ok(Some(api.volume_create(&request).await?.task));
        let task = eventually("the pool is back", secs(300), create).await?;
        api.task_wait(task, secs(300)).await?;
        let task = api
            .call(
                &api::endpoints::volume_delete,
                &[&"new"],
                &[("purge", 1)],
                &(),
            )
            .await?
            .task;
        api.task_wait(task, secs(300)).await?;

        let agent = lab.appliance()?.agent()?;
        let mounts = agent.read("/proc/mounts")?;
        ensure!(mounts.contains("nconnect=4"), "{mounts}");
        let slots = agent.read("/sys/module/nfs/parameters/max_session_slots")?;
        ensure!(slots.trim() == "256", "{slots}");
        Ok(())
    })
}

/// Starts `count` VMs, prints what they cost, and restarts the daemon under 10, 100 and all.
async fn fill(lab: &mut Lab, count: u64, idle: Duration) -> Result<()> {
    let machines = lab.start_hosts(&[HostBuilder::default().memory_mib(1024 + 50 * count)])?;
    let hosts = cluster::form(lab, machines).await?;
    let lqx = Lqx::find(lab)?;
    lqx.login(lab, 0)?;
    let host = lab.appliance()?;
    let api = host.api.clone();
    verifier::upload(host, &hosts[0].name).await?;
    let kind = json!({"isolated": {"subnet": "10.77.0.0/22", "dhcp": true}});
    let request = from_value(json!({"name": "lan", "kind": kind}))?;
    let task = api.network_create(&request).await?.task;
    api.task_wait(task, BOOT).await?;
    print_idle_load(host, 0, idle).await?;

    for first in (0..count).step_by(BATCH as usize) {
        let before = cpu_seconds(host)?;
        for number in first..first + BATCH {
            start(&api, &format!("vm-{number}")).await?;
        }
        let (running, cost) = (first + BATCH, used_since(host, &before, BATCH as f64)?);
        println!("CPU seconds to create and start each VM up to {running}: {cost:.2?}");
        if [100, count].contains(&running) {
            // The daemon polls a new guest for its agent more often.
            tokio::time::sleep(idle).await;
            print_idle_load(host, running, idle).await?;
        }
        if [BATCH, 100, count].contains(&running) {
            check_tap(host)?;
            let performance = format!("host performance {}", hosts[0].name);
            check_policy(host, &lqx.json(&performance)?, "performance", true)?;
            lqx.json(&format!(
                "{performance} --power balanced --core-scheduling false"
            ))?;
            restart(host, running).await?;
            check_policy(host, &lqx.json(&performance)?, "balanced", false)?;
            lqx.json(&format!(
                "{performance} --power performance --core-scheduling true"
            ))?;
            check_overhead(&lqx)?;
        }
    }
    Ok(())
}

fn check_tap(host: &mut Appliance) -> Result<()> {
    let links = host.agent()?.read("/sys/class/net")?;
    let tap = links
        .lines()
        .rfind(|it| it.starts_with('t') && it.len() == 13);
    let setting = format!(
        "/proc/sys/net/ipv4/conf/{}/arp_ignore",
        tap.context("no tap")?
    );
    ensure!(host.agent()?.read(&setting)?.trim() == "8", "a tap is open");
    Ok(())
}

/// An emulated CPU has no governor, so the power policy is only stored.
fn check_policy(host: &mut Appliance, status: &Value, power: &str, isolates: bool) -> Result<()> {
    let policy = json!({"power": power, "core_scheduling": isolates});
    ensure!(status["policy"] == policy, "{status}");
    ensure!(host.agent()?.read("/run/lqx")?.contains("shared-cores") != isolates);
    Ok(())
}

fn check_overhead(lqx: &Lqx) -> Result<()> {
    let output = lqx.call("cluster verify --only hosts --output json")?;
    let report: Value = serde_json::from_slice(&output.stdout).context("reading the report")?;
    let mut checks = report["checks"].as_array().into_iter().flatten();
    let check = checks.find(|it| it["check"] == "overhead");
    let check = check.with_context(|| format!("no overhead in {report}"))?;
    println!("the platform's share: {}", check["measurements"]);
    for share in ["cpu_ppm", "memory_ppm"] {
        let share = check["measurements"][share].as_u64();
        ensure!(matches!(share, Some(1..1_000_000)), "{check}");
    }
    Ok(())
}

async fn start(api: &Client, name: &str) -> Result<()> {
    let volume = from_value(json!({"name": name, "size": 1}))?;
    api.task_wait(api.volume_create(&volume).await?.task, BOOT)
        .await?;
    let vm = from_value(json!({
        "name": name, "memory": 32, "vcpus": 1,
        "boot": {"kernel": {"kernel": verifier::IMAGE, "cmdline": "memory=32 tickless"}},
        "disks": [{"volume": name}], "nics": [{"network": "lan"}],
    }))?;
    api.vm_create(&vm).await?;
    api.task_wait(api.vm_start(name).await?.task, BOOT).await?;
    Ok(())
}

/// Kills the daemon. Its successor must adopt every process, and be able to stop and start a VM.
async fn restart(host: &mut Appliance, count: u64) -> Result<()> {
    let api = host.api.clone();
    let last = format!("vm-{}", count - 1);
    Verifier::open(&api, &last).await?.write(0, 0..8, 7).await?;
    let (before, old) = (vm_processes(host)?, daemon(host)?);
    check_memory(host)?;
    let began = Instant::now();
    host.agent()?.kill(old)?;
    let stop = eventually("a new daemon accepts requests", BOOT, async || {
        ensure!(daemon(host)? != old, "the old daemon still runs");
        Ok(Some(api.vm_kill("vm-0").await?.task))
    });
    api.task_wait(stop.await?, BOOT).await?;
    api.task_wait(api.vm_start("vm-0").await?.task, BOOT)
        .await?;
    println!("a new daemon restarted a VM after {:.1?}", began.elapsed());

    Verifier::open(&api, &last)
        .await?
        .expect(0, 0..8, 7)
        .await?;
    let kept = vm_processes(host)?.intersection(&before).count() as u64;
    ensure!(kept == count - 1, "{kept} processes remain");
    let vms = api.vm_list().await?.items;
    let running = vms.iter().filter(|it| it.phase == VmPhase::Running).count();
    ensure!(running as u64 == count, "{running} VMs are running");
    check_memory(host)
}

fn vm_processes(host: &mut Appliance) -> Result<BTreeSet<i32>> {
    let found = host.agent()?.processes_with("hostd vmm")?;
    Ok(found.iter().map(|it| it.pid).collect())
}

fn check_memory(host: &mut Appliance) -> Result<()> {
    let path = format!("/proc/{}/status", daemon(host)?);
    let peak_mib = numbers(host, &path, "VmHWM:")?[0] >> 10;
    println!("the daemon's memory peaked at {peak_mib} MiB");
    ensure!(peak_mib < RESERVE_MIB, "the daemon exceeds the reserve");
    Ok(())
}

async fn print_idle_load(host: &mut Appliance, vms: u64, period: Duration) -> Result<()> {
    let before = cpu_seconds(host)?;
    tokio::time::sleep(period).await;
    let load = used_since(host, &before, period.as_secs_f64() / 100.0)?;
    println!("percent of a CPU with {vms} idle VMs: {load:.1?}");
    Ok(())
}

type CpuSeconds = BTreeMap<&'static str, f64>;

/// The CPU time of the whole host, and the part of it that VM processes used. Both include the
/// time in which the emulator waited for a CPU, which the emulator's own figure does not.
fn cpu_seconds(host: &mut Appliance) -> Result<CpuSeconds> {
    let ticks = numbers(host, "/proc/stat", "cpu ")?;
    // user, nice, system, irq and softirq
    let busy: u64 = [0, 1, 2, 5, 6].iter().map(|it| ticks[*it]).sum();
    let vms_us = numbers(host, "/sys/fs/cgroup/lqx/vms/cpu.stat", "usage_usec")?[0];
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", host.machine.pid()))?;
    // utime and stime
    let emulator = stat.split(' ').skip(13).take(2).flat_map(str::parse::<f64>);
    Ok([
        ("emulator", emulator.sum::<f64>() / 100.0),
        ("host", busy as f64 / 100.0),
        ("vms", vms_us as f64 / 1e6),
    ]
    .into())
}

fn used_since(host: &mut Appliance, before: &CpuSeconds, divisor: f64) -> Result<CpuSeconds> {
    let now = cpu_seconds(host)?.into_iter();
    Ok(now
        .map(|(part, now)| (part, (now - before[part]) / divisor))
        .collect())
}

/// The numbers on the line that starts with `key`.
fn numbers(host: &mut Appliance, path: &str, key: &str) -> Result<Vec<u64>> {
    let text = host.agent()?.read(path)?;
    let line = text.lines().find_map(|line| line.strip_prefix(key));
    let line = line.with_context(|| format!("no `{key}` in {path}"))?;
    Ok(line.split_whitespace().flat_map(str::parse).collect())
}
