//! Creating and deleting the pool, and what its daemons take from the hosts.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use api::ErrorCode;
use api::names::Ref;
use api::pools::replicated::{
    DISK_BYTES_MIN, DiskChoice, PlannedDisk, Replicated, ReplicationPlan, ReplicationPlanRequest,
};
use api::pools::{PoolCreate, PoolKind};
use api::tasks::TaskPhase;
use api::units::Mib;
use regex::Regex;
use testbed::expect::{eventually, refused, secs};
use testbed::{media, verifier};

use super::ceph::{self, DAEMONS};
use super::fixture::{BLANK_DISK, Fixture, HOSTS, POOL, SLOW, USED_DISK, poll};

/// The memory that a small host keeps for itself and for a VM's process, in MiB.
const HOST_AND_VM_OVERHEAD: u64 = 512 + 16;

fn request(disks: Vec<DiskChoice>) -> Result<PoolCreate> {
    Ok(PoolCreate {
        name: POOL.parse()?,
        kind: PoolKind::Replicated(Replicated {
            disks,
            ..Replicated::default()
        }),
    })
}

/// Plans with all blank disks, once the new cluster has raised its level.
async fn plan(fixture: &Fixture<'_>) -> Result<ReplicationPlan> {
    let request = ReplicationPlanRequest {
        all_blank_disks: true,
        ..ReplicationPlanRequest::default()
    };
    eventually("the pool can be planned", secs(90), async || {
        Ok(Some(fixture.host.api.pool_plan(&request).await?))
    })
    .await
}

fn no_daemon_runs(fixture: &mut Fixture<'_>) -> Result<()> {
    for host in 0..HOSTS {
        let found = ceph::daemons(fixture.agent(host)?)?;
        ensure!(found.is_empty(), "host {host} runs {found:?}");
    }
    Ok(())
}

/// Whether the first and last MiB of a disk contain only zeroes.
fn is_blank(path: &Path) -> Result<bool> {
    let (file, mut bytes) = (File::open(path)?, vec![0_u8; 1 << 20]);
    for offset in [0, DISK_BYTES_MIN - (1 << 20)] {
        file.read_exact_at(&mut bytes, offset)?;
        if bytes.iter().any(|byte| *byte != 0) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// A disk with data and too few hosts are refused, and nothing is written.
pub async fn refusals(fixture: &mut Fixture<'_>) -> Result<()> {
    let api = fixture.api(0);
    let before = media::digest(&fixture.used_disk)?;
    let planned = plan(fixture).await?.disks;
    let blank: Vec<DiskChoice> = planned.iter().map(PlannedDisk::choice).collect();

    let mut disks = blank.clone();
    disks.push(DiskChoice {
        host: Ref::Name(fixture.hosts[0].name.clone()),
        disk: USED_DISK.to_owned(),
        erase: false,
    });
    let created = api.pool_create(&request(disks)?).await;
    let error = refused(created, ErrorCode::ConsentRequired)?;
    fixture.say(&format!("a disk with data: {}", error.message));
    ensure!(error.message.contains(USED_DISK), "{error:?}");

    let two = request(blank.into_iter().take(2).collect())?;
    let error = api.pool_create(&two).await.err();
    let error = error.context("a pool on two hosts was accepted")?;
    fixture.say(&format!("two hosts: {error}"));
    let names_cause = error.code().is_some() && error.to_string().contains("hosts");
    ensure!(names_cause, "{error:?}");

    ensure!(api.pool_list().await?.items.is_empty(), "a pool remains");
    ensure!(media::digest(&fixture.used_disk)? == before, "data changed");
    for disk in &fixture.disks {
        ensure!(is_blank(disk)?, "{} was written", disk.display());
    }
    Ok(())
}

pub async fn create(fixture: &mut Fixture<'_>) -> Result<()> {
    fixture.say("creating the pool");
    no_daemon_runs(fixture)?;
    let api = fixture.api(0);
    let before = media::digest(&fixture.used_disk)?;
    let plan = plan(fixture).await?;
    fixture.say(&format!("{plan:?}"));
    let is_blank_disk = |disk: &PlannedDisk| disk.disk == BLANK_DISK && disk.erases.is_none();
    ensure!(plan.disks.len() == HOSTS && plan.disks.iter().all(is_blank_disk));
    ensure!(plan.hosts.len() == HOSTS && plan.failures_tolerated == 1);
    ensure!((1..DISK_BYTES_MIN).contains(&plan.usable_bytes));
    let first = plan.hosts.iter().find(|it| it.host == fixture.hosts[0].id);
    fixture.pool_memory = first.context("the plan lacks a host")?.memory_mib;

    let disks = plan.disks.iter().map(PlannedDisk::choice).collect();
    let task = api.pool_create(&request(disks)?).await?.task;
    let phase = poll("the creation ends", async || {
        let phase = api.task_get(task, None).await?.phase;
        if phase == TaskPhase::Running {
            fixture.observe(&api).await?;
        }
        ensure!(phase != TaskPhase::Running, "the task is running");
        Ok(phase)
    })
    .await?;
    ensure!(phase == TaskPhase::Succeeded, "{phase:?}");
    fixture.say("the pool is created");
    ensure!(media::digest(&fixture.used_disk)? == before, "data changed");
    fixture.all_is_healthy().await
}

pub async fn daemons(fixture: &mut Fixture<'_>) -> Result<()> {
    for host in 0..HOSTS {
        let found = ceph::daemons(fixture.agent(host)?)?;
        ensure!(found.iter().map(ceph::program).eq(DAEMONS), "{found:?}");
        for daemon in &found {
            let path = format!("/proc/{}/cgroup", daemon.pid);
            let cgroup = fixture.agent(host)?.read(&path)?;
            let (program, mib) = (ceph::program(daemon), daemon.rss_kib >> 10);
            let line = format!("host {host}: {program} has {mib} MiB in {}", cgroup.trim());
            fixture.say(&line);
            ensure!(cgroup.starts_with("0::/storage/"), "{line}");
        }
        let path = "/sys/fs/cgroup/storage/memory.max";
        let limit = fixture.agent(host)?.read(path)?;
        let reserved = (fixture.pool_memory.0 << 20).to_string();
        ensure!(limit.trim() == reserved, "the memory limit is {limit}");
        let mut weight = |name: &str| -> Result<String> {
            let path = format!("/sys/fs/cgroup/{name}/cpu.weight");
            fixture.agent(host)?.read(&path)
        };
        let (storage, hostd) = (weight("storage")?, weight("hostd")?);
        ensure!(storage == hostd, "CPU weights: {storage:?} and {hostd:?}");
    }
    memory_is_reserved(fixture).await?;
    keys_are_hidden(fixture).await
}

/// A VM that exceeds the remaining memory by 64 MiB is refused. It would fit without the pool.
async fn memory_is_reserved(fixture: &Fixture<'_>) -> Result<()> {
    let (api, host) = (&fixture.host.api, &fixture.hosts[0]);
    ensure!(fixture.pool_memory.0 >= 1024, "{}", fixture.pool_memory);
    let mut vm = verifier::vm("large")?;
    vm.host = Some(Ref::Name(host.name.clone()));
    vm.memory = Mib(host.inventory.memory.0 - HOST_AND_VM_OVERHEAD - fixture.pool_memory.0 + 64);
    let error = refused(api.vm_create(&vm).await, ErrorCode::Exhausted)?;
    fixture.say(&format!("placement: {}", error.message));
    Ok(())
}

async fn keys_are_hidden(fixture: &mut Fixture<'_>) -> Result<()> {
    let key = Regex::new("AQ[A-Za-z0-9+/]{36}==")?;
    let keyring = fixture.agent(0)?.read(ceph::KEYRING)?;
    ensure!(key.is_match(&keyring), "the pattern misses a real key");
    let api = fixture.api(0);
    // JSON, because `Debug` would redact a secret that the API has sent.
    let mut texts = vec![
        ("pools", serde_json::to_string(&api.pool_list().await?)?),
        ("tasks", serde_json::to_string(&api.task_list(None).await?)?),
        (
            "audit",
            serde_json::to_string(&api.audit_list(None).await?)?,
        ),
        ("alerts", serde_json::to_string(&api.alert_list().await?)?),
        ("metrics", api.metrics_get().await?),
    ];
    for host in 0..HOSTS {
        let log = fixture.api(host).system_logs(None).await?;
        texts.push(("a host log", serde_json::to_string(&log)?));
        let agent = fixture.agent(host)?;
        texts.push(("a kernel log", agent.kernel_log()?));
        texts.push(("command lines", format!("{:?}", agent.processes()?)));
    }
    for (place, text) in texts {
        ensure!(!key.is_match(&text), "a key shows in {place}");
    }
    fixture.say("no key shows in replies, logs or command lines");
    Ok(())
}

/// Deleting the pool stops its daemons and leaves blank disks.
pub async fn delete(fixture: &mut Fixture<'_>) -> Result<()> {
    fixture.remove_vm().await?;
    let api = fixture.api(0);
    api.task_wait(api.pool_delete(POOL).await?.task, SLOW)
        .await?;
    fixture.say("the pool is deleted");
    no_daemon_runs(fixture)?;
    for (host, file) in fixture.hosts.iter().zip(&fixture.disks) {
        ensure!(is_blank(file)?, "{} is not blank", file.display());
        eventually("the disk is listed as blank", secs(90), async || {
            let mut disks = api.host_disk_list(host.id).await?.items.into_iter();
            let disk = disks.find(|disk| disk.id.as_deref() == Some(BLANK_DISK));
            let disk = disk.context("the disk is not listed")?;
            ensure!(disk.disk.blank && disk.unusable.is_none(), "{disk:?}");
            Ok(Some(()))
        })
        .await?;
    }
    ensure!(!is_blank(&fixture.used_disk)?, "another disk was erased");
    Ok(())
}
