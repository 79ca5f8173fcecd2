//! A large cluster loses a host during a scheduled backup of all its VMs.
//!
//! `LQX_HOSTS` and `LQX_VMS` change the size. All hosts share this machine's CPUs.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use api::ErrorCode;
use api::client::{Client, ClientError};
use api::vms::VmPhase;
use api::volumes::VolumePhase;
use futures_util::future::try_join_all;
use hostd::vms::{Launcher as _, Phase};
use hostd_dev::{DevCluster, Timers};
use hostd_state::State;
use hostd_testing::retry;
use rustix::time::{ClockId, clock_gettime};
use serde_json::{from_value, json};

/// A phase fails if it makes no progress for this long.
const STALL: Duration = Duration::from_secs(600);
/// Concurrent requests.
const BATCH: usize = 50;

#[tokio::test]
#[ignore = "a measurement"]
async fn figures_of_a_host_loss_during_a_nightly_backup() -> Result<()> {
    let size =
        |name: &str, default: usize| std::env::var(name).map_or(Ok(default), |it| it.parse());
    let (hosts, count) = (size("LQX_HOSTS", 32)?, size("LQX_VMS", 3000)?);
    let (dir, began) = (tempfile::tempdir()?, Instant::now());
    let note = |text: String| {
        let cpu = clock_gettime(ClockId::ProcessCPUTime).tv_sec;
        println!("{:.0?}, {cpu} s of CPU: {text}", began.elapsed());
    };
    let election = Duration::from_secs(5);
    Timers {
        election,
        ..Timers::REAL
    }
    .store(dir.path())?;
    let mut cluster = DevCluster::start(dir.path(), hosts).await?;
    let api = cluster.client(0)?;
    add_storage(&api).await?;
    note(format!("{hosts} hosts are up"));
    for first in (0..count).step_by(BATCH) {
        let end = count.min(first + BATCH);
        start_vms(&cluster, first..end).await?;
        note(format!("{end} VMs run"));
    }

    let lost = api.host_get(format!("dev-{hosts}")).await?.id;
    let its_vms = cluster.hosts[hosts - 1].launcher()?.list().len();
    let schedule = json!({
        "name": "nightly", "target": "vault", "tags": ["prod"], "paused": true,
        "timing": {"daily": {"hour": 2, "minute": 0}},
    });
    api.backup_schedule_create(&from_value(schedule)?).await?;
    api.backup_schedule_run("nightly").await?;
    cluster.hosts[hosts - 1].cut_power().await?;
    note(format!(
        "the backups began, and a host with {its_vms} VMs is lost"
    ));
    reach(&cluster, count, |state| {
        let running = state.vms().filter(|vm| vm.phase == VmPhase::Running);
        running.filter(|vm| vm.host != lost).count()
    })
    .await?;
    note("all VMs run again".to_owned());

    let stored = |it: &State| it.backups().filter(|it| it.stored.is_some()).count();
    for goal in (1..=10).map(|tenths| count * tenths / 10) {
        reach(&cluster, goal, |it| {
            it.backup_jobs().next().map_or(goal, |_| stored(it))
        })
        .await?;
        let done = cluster.hosts[0].read_state(|state| {
            let done = state.backups().filter(|it| it.stored.is_some());
            Vec::from_iter(done.map(|it| it.vm))
        })?;
        note(format!("{} backups", done.len()));
        // Each simulated VM would keep seven more files open in this one process.
        for host in &cluster.hosts[..hosts - 1] {
            let launcher = host.launcher()?;
            done.iter().for_each(|vm| launcher.close_disks(*vm));
        }
    }
    let causes = |it: &State| Vec::from_iter(it.backups().filter_map(|it| it.condition.clone()));
    let failed = cluster.hosts[0].read_state(causes)?;
    ensure!(cluster.hosts[0].read_state(stored)? == count, "{failed:?}");
    let mut processes = 0;
    for host in &cluster.hosts[..hosts - 1] {
        let all = host.launcher()?.list();
        processes += all.iter().filter(|it| it.phase == Phase::Running).count();
    }
    ensure!(processes == count, "{processes} processes");
    let status = std::fs::read_to_string("/proc/self/status")?;
    let peak = status.lines().find(|it| it.starts_with("VmHWM"));
    note(format!("all hosts together: {}", peak.unwrap_or_default()));
    Ok(())
}

async fn add_storage(api: &Client) -> Result<()> {
    let nfs = |export: &str| json!({"nfs": {"server": "nas.invalid", "export": export}});
    let pool = from_value(json!({"name": "nas", "kind": nfs("/vms")}))?;
    let task = retry(async || Ok(api.pool_create(&pool).await?.task)).await?;
    api.task_wait(task, STALL).await?;
    let target = from_value(json!({
        "name": "vault", "passphrase": "correct horse battery", "location": nfs("/vault"),
    }))?;
    let task = retry(async || Ok(api.backup_target_create(&target).await?.task)).await?;
    api.task_wait(task, STALL).await?;
    Ok(())
}

async fn start_vms(cluster: &DevCluster, numbers: std::ops::Range<usize>) -> Result<()> {
    let api = &cluster.client(0)?;
    let host = |number: usize| &cluster.hosts[number % cluster.hosts.len()].name;
    let vms = numbers.clone().map(|it| (format!("vm-{it}"), host(it)));
    try_join_all(vms.clone().map(|(name, host)| async move {
        let spec = from_value(json!({"name": name, "size": 1, "pool": "nas", "host": host}))?;
        submit(async || api.volume_create(&spec).await).await
    }))
    .await?;
    let ready = |it: &State| {
        it.volumes()
            .filter(|it| it.phase == VolumePhase::Ready)
            .count()
    };
    reach(cluster, numbers.end, ready).await?;
    try_join_all(vms.map(|(name, host)| async move {
        let spec = from_value(json!({
            "name": name, "host": host, "memory": 128, "vcpus": 1, "tags": ["prod"],
            "boot": {"firmware": {}}, "disks": [{"volume": name}],
        }))?;
        submit(async || api.vm_create(&spec).await).await?;
        submit(async || api.vm_start(&name).await).await
    }))
    .await?;
    let running = |it: &State| it.vms().filter(|vm| vm.phase == VmPhase::Running).count();
    reach(cluster, numbers.end, running).await
}

/// Repeats a request, whose earlier attempt may have been applied after its timeout.
async fn submit<T>(request: impl AsyncFn() -> Result<T, ClientError>) -> Result<()> {
    let repeated = [Some(ErrorCode::Exists), Some(ErrorCode::WrongPhase)];
    retry(async || match request().await {
        Err(error) if !repeated.contains(&error.code()) => Err(error.into()),
        _ => Ok(()),
    })
    .await
}

async fn reach(cluster: &DevCluster, goal: usize, count: impl Fn(&State) -> usize) -> Result<()> {
    let (mut last, mut since) = (0, Instant::now());
    while last < goal {
        tokio::time::sleep(Duration::from_millis(200)).await;
        let now = cluster.hosts[0].read_state(&count)?;
        if now != last {
            (last, since) = (now, Instant::now());
        }
        ensure!(since.elapsed() < STALL, "stuck at {now} of {goal}");
    }
    Ok(())
}
