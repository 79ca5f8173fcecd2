//! A VM whose disks are in an LVM pool moves to the LVM pool of another host.

use std::fs::File;

use anyhow::{Context, Result, ensure};
use api::client::Client;
use api::hosts::Host;
use api::migration::BANDWIDTH_MIN;
use api::tasks::TaskPhase;
use api::vms::VmPhase;
use serde_json::{from_value, json};
use testbed::expect::{eventually, secs};
use testbed::guest::phase;
use testbed::lab::{BOOT, Lab};
use testbed::machine::Machine;

use super::fixture::{Fixture, VMM};

/// The size of the volume `workload`. No other device of a host has this size.
pub const WORKLOAD_MIB: u64 = 48;

/// Boots hosts with these numbers of CPUs, and a spare disk each.
pub fn machines(lab: &mut Lab, cpus: &[u32]) -> Result<Vec<Machine>> {
    let mut hosts = Vec::new();
    for (index, cpus) in cpus.iter().enumerate() {
        let disk = lab.file(&format!("lvm-{index}.raw"));
        File::create(&disk)?.set_len(512 << 20)?;
        hosts.push((*cpus, disk));
    }
    lab.machines_with_cpus(&hosts)
}

pub fn pool_name(host: &Host) -> String {
    format!("thin-{}", host.name)
}

/// Gives each host a pool on its spare disk.
pub async fn make_pools(api: &Client, hosts: &[Host]) -> Result<()> {
    let mut tasks = Vec::new();
    for host in hosts {
        let kind = json!({"lvm_thin": {"host": host.name, "disks": ["lab-disk-1"]}});
        let request = from_value(json!({"name": pool_name(host), "kind": kind}))?;
        tasks.push(api.pool_create(&request).await?.task);
    }
    for task in tasks {
        api.task_wait(task, BOOT).await?;
    }
    Ok(())
}

/// Waits until exactly these hosts have a logical volume for `workload`.
async fn copies_on(fixture: &mut Fixture<'_>, expected: [bool; 2]) -> Result<()> {
    let kib = (WORKLOAD_MIB << 10).to_string();
    eventually("the expected copies exist", secs(180), async || {
        for (host, expected) in expected.into_iter().enumerate() {
            let agent = fixture.lab.appliances()[host].agent()?;
            let devices = agent.read("/proc/partitions")?;
            let exists = devices.split_whitespace().any(|word| word == kib);
            ensure!(exists == expected, "host {host} has:\n{devices}");
        }
        Ok(Some(()))
    })
    .await
}

/// Checks that both volumes are in the pool of `host`, and that the other host has removed its copy.
async fn check_stored_on(fixture: &mut Fixture<'_>, host: usize) -> Result<()> {
    let name = pool_name(&fixture.hosts[host]);
    let pool = fixture.api.pool_get(name.as_str()).await?.id;
    for name in ["web-data", "workload"] {
        let volume = fixture.api.volume_get(name).await?;
        ensure!(volume.pool == Some(pool), "{volume:?}");
    }
    copies_on(fixture, [host == 0, host == 1]).await
}

/// The allocated percentage of the volume `workload` on `host`.
async fn allocated_percent(fixture: &mut Fixture<'_>, host: usize) -> Result<f64> {
    let id = fixture.api.volume_get("workload").await?.id.to_string();
    let config = "devices/obtain_device_list_from_udev=0";
    let arguments = ["lvs", "-o", "lv_name,data_percent", "--config", config];
    let agent = fixture.lab.appliances()[host].agent()?;
    let table = agent.engine("/usr/sbin/lvm", &arguments)?;
    let mut words = table.split_whitespace().skip_while(|word| *word != id);
    let percent = words.nth(1).with_context(|| format!("lvs: {table}"))?;
    Ok(percent.parse()?)
}

/// The VM starts on the second of two hosts.
pub async fn moves_between_pools(fixture: &mut Fixture<'_>) -> Result<()> {
    // A cancelled migration leaves nothing on the destination.
    fixture.add_ballast(8).await?;
    let task = fixture.begin(0, Some(BANDWIDTH_MIN)).await?;
    copies_on(fixture, [true, true]).await?;
    fixture.api.vm_migrate_cancel(fixture.vm).await?;
    let task = fixture.outcome(task).await?;
    ensure!(matches!(task.phase, TaskPhase::Failed { .. }), "{task:?}");
    fixture.check_runs_on(1).await?;
    check_stored_on(fixture, 1).await?;

    // The snapshot cannot be copied, and must not keep the old volume on the source.
    fixture.wait_until_eligible(0).await?;
    let (api, vm) = (fixture.api.clone(), fixture.vm);
    let request = from_value(json!({"name": "first"}))?;
    let task = api.vm_snapshot_take(vm, &request).await?.task;
    api.task_wait(task, secs(180)).await?;
    let request = from_value(json!({"to": fixture.hosts[0].name, "drop_snapshots": true}))?;
    let task = api.vm_migrate(vm, &request).await?.task;
    let task = fixture.outcome(task).await?;
    ensure!(task.phase == TaskPhase::Succeeded, "{task:?}");
    fixture.check_runs_on(0).await?;
    eventually("the snapshot is deleted", secs(180), async || {
        Ok(api.vm_get(vm).await?.snapshots.is_empty().then_some(()))
    })
    .await?;
    check_stored_on(fixture, 0).await?;

    // The VM returns while it is down, and boots with every synced write.
    let pid = fixture.processes(0, VMM)?.pop().context("no VM process")?;
    fixture.lab.appliances()[0].agent()?.kill(pid)?;
    phase(&fixture.api, fixture.vm, VmPhase::Failed, secs(180)).await?;
    let mirrored = allocated_percent(fixture, 0).await;
    let request = from_value(json!({"pool": pool_name(&fixture.hosts[1])}))?;
    let moved = fixture.api.vm_move(fixture.vm, &request).await?;
    let task = moved.migration_task.context("nothing is copied")?;
    let task = fixture.outcome(task).await?;
    ensure!(task.phase == TaskPhase::Succeeded, "{task:?}");
    fixture.restart().await?;
    fixture.check_runs_on(1).await?;
    check_stored_on(fixture, 1).await?;

    // The guest has written less than 2 MiB, and both kinds of copy keep the volume thin.
    let percents = [mirrored?, allocated_percent(fixture, 1).await?];
    ensure!(percents.iter().all(|it| *it < 25.0), "{percents:?}");
    Ok(())
}
