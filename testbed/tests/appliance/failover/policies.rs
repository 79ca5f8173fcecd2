//! Affinity, the restart order, the failover reserve and the removal of a dead host.
//!
//! The sizes are chosen so that placement by free memory alone would give other results.

use anyhow::{Context, Result, ensure};
use api::client::Client;
use api::hosts::Host;
use api::vms::{Vm, VmPhase};
use testbed::expect::{eventually, secs};
use testbed::lab::BOOT;
use testbed::lqx::Lqx;
use testbed::verifier::IMAGE;

use super::trial::{Trial, VM};
use super::{cut_power, switch_on};
use crate::steps::remove_vm;

/// The memory that a small host keeps for itself, in MiB.
const HOST_RESERVE: u64 = 512;

/// The cluster as an administrator sees it from a host that stays on.
struct Site {
    lqx: Lqx,
    api: Client,
    /// The lab's number of the host that runs [`VM`], and that will fail.
    doomed: usize,
    /// That host, followed by the others.
    hosts: [Host; 3],
}

impl Site {
    async fn of(trial: &mut Trial<'_>) -> Result<Self> {
        let (doomed, _, api) = trial.home().await?;
        let lqx = Lqx::find(trial.lab)?;
        lqx.login(trial.lab, (doomed + 1) % 3)?;
        let host = async |offset: usize| api.host_get(trial.hosts[(doomed + offset) % 3]).await;
        let hosts = [host(0).await?, host(1).await?, host(2).await?];
        // Placement avoids a host that was lost three times in earlier steps. Reset that count.
        for host in &hosts {
            lqx.ends(0, &format!("host maintenance off {}", host.name))?;
        }
        Ok(Self {
            lqx,
            api,
            doomed,
            hosts,
        })
    }

    fn run(&self, line: &str) -> Result<String> {
        self.lqx.ends(0, line)
    }

    /// Creates a VM with a disk on NFS.
    fn create(&self, name: &str, mib: u64, options: &str) -> Result<()> {
        let hardware = format!("--kernel {IMAGE} --memory {mib} --pool nas --disk-size 8M");
        self.run(&format!("vm create {name} {hardware} {options}"))
            .map(drop)
    }

    async fn until(&self, name: &str, what: &str, holds: impl Fn(&Vm) -> bool) -> Result<Vm> {
        eventually(&format!("`{name}` {what}"), secs(300), async || {
            let vm = self.api.vm_get(name).await?;
            ensure!(
                holds(&vm),
                "{:?} on {}, {:?}",
                vm.phase,
                vm.host,
                vm.condition
            );
            Ok(Some(vm))
        })
        .await
    }

    /// Waits until the VM runs on a surviving host, which must be `expected`.
    async fn restarts_on(&self, name: &str, expected: &Host) -> Result<()> {
        let runs = |vm: &Vm| vm.host != self.hosts[0].id && vm.phase == VmPhase::Running;
        let vm = self.until(name, "runs on a surviving host", runs).await?;
        ensure!(
            vm.host == expected.id,
            "`{name}` is not on {}",
            expected.name
        );
        Ok(())
    }

    async fn has_condition(&self, name: &str, code: &str) -> Result<Vm> {
        let has = |vm: &Vm| {
            vm.condition
                .as_ref()
                .is_some_and(|it| it.code.as_str() == code)
        };
        self.until(name, &format!("has the condition {code}"), has)
            .await
    }

    /// Waits until a failure would restart these VMs, which needs a second copy of their kernel.
    async fn would_restart(&self, names: &[&str]) -> Result<()> {
        eventually("the VMs are protected", BOOT, async || {
            let loss = self.api.host_loss_get(self.hosts[0].id).await?;
            let restarting = loss.vms.iter().filter(|vm| vm.on.is_some());
            let mut restarting = Vec::from_iter(restarting.map(|vm| vm.name.as_str()));
            restarting.sort_unstable();
            ensure!(restarting == names, "{loss:?}");
            Ok(Some(()))
        })
        .await
    }
}

/// A failover separates a group, keeps another one together, and waits for a dependency.
pub async fn rules_survive_a_failover(trial: &mut Trial<'_>) -> Result<()> {
    let site = Site::of(trial).await?;
    let [doomed, emptiest, other] = &site.hosts;
    let on = |host: &Host, options: &str| format!("--host {} --start {options}", host.name);
    site.create("db2", 64, &on(emptiest, "--anti-affinity db"))?;
    let ballast = on(other, "--firmware bios --memory 96 --on-host-loss stay");
    site.run(&format!("vm create ballast {ballast}"))?;
    let first = "--anti-affinity db --restart-priority high";
    site.create("db1", 64, &on(doomed, first))?;
    site.run(&format!(
        "vm set {VM} --affinity shop --restart-priority low --start-after=db1,ballast"
    ))?;
    site.create("cache", 256, "--affinity shop --start")?;
    let cache = site.api.vm_get("cache").await?;
    ensure!(cache.host == doomed.id, "`cache` is not beside `{VM}`");
    site.would_restart(&["cache", "db1", VM]).await?;
    // The firmware ignores the power button, so this dependency never finishes its reboot.
    site.run("vm reboot ballast --no-force --no-wait")?;

    trial.advances(&site.api).await?;
    cut_power(trial.lab, site.doomed)?;
    site.restarts_on("db1", other).await?;
    site.restarts_on("cache", emptiest).await?;
    // `db1` stops holding the VM back once it runs.
    let only_ballast = |vm: &Vm| {
        let cause = vm.condition.as_ref().map(|it| it.cause.as_str());
        cause == Some("the VM is waiting for `ballast` to start")
    };
    let waiting = site.until(VM, "waits for `ballast`", only_ballast).await?;
    ensure!(waiting.phase == VmPhase::Starting, "{waiting:?}");
    remove_vm(&site.api, "ballast").await?;
    // The wait would also end by itself, after five minutes.
    tokio::time::timeout(secs(90), site.restarts_on(VM, emptiest))
        .await
        .context("removing the dependency did not end the wait")??;
    trial.has_booted(&site.api).await?;

    switch_on(trial.lab, site.doomed)?;
    trial.has_released(site.doomed).await?;
    site.run(&format!("vm set {VM} --start-after="))?;
    for name in ["db1", "db2", "cache"] {
        remove_vm(&site.api, name).await?;
    }
    Ok(())
}

/// Overfills the cluster, loses a host for good and removes it. Two hosts remain.
pub async fn a_dead_host_is_removed(trial: &mut Trial<'_>) -> Result<()> {
    let site = Site::of(trial).await?;
    let [doomed, full, roomy] = &site.hosts;
    let percent = |share: u64| (doomed.inventory.memory.0 - HOST_RESERVE) * share / 100;
    let unprotected = |host: &Host| format!("--host {} --start --on-host-loss stay", host.name);
    site.create("filler1", percent(70), &unprotected(full))?;
    site.create("filler2", percent(40), &unprotected(roomy))?;
    let here = format!("--host {}", doomed.name);
    site.create("batch", percent(40), &format!("{here} --start"))?;
    site.create(
        "urgent",
        percent(40),
        &format!("{here} --restart-priority high"),
    )?;
    let refusal = site.lqx.ends(1, "vm start urgent")?;
    ensure!(refusal.contains("failover reserve"), "{refusal}");
    site.run("vm start urgent --from-reserve")?;
    site.run(&format!(
        "vm create local --kernel {IMAGE} --memory 64 --disk-size 8M --local {here}"
    ))?;
    site.would_restart(&["urgent", VM]).await?;

    trial.advances(&site.api).await?;
    cut_power(trial.lab, site.doomed)?;
    site.restarts_on("urgent", roomy).await?;
    site.restarts_on(VM, full).await?;
    site.has_condition("batch", "host_lost").await?;
    trial.has_booted(&site.api).await?;

    let delete = format!("host delete {}", doomed.name);
    let refusal = site.lqx.ends(1, &delete)?;
    ensure!(refusal.contains("would lose vm `local`"), "{refusal}");
    let preview = site.run(&format!("{delete} --force --dry-run"))?;
    ensure!(preview.contains("vm `local`"), "{preview}");
    site.api.vm_get("local").await?;
    site.run(&format!("{delete} --force"))?;
    eventually("the host and its local VM are gone", BOOT, async || {
        let (hosts, vms) = (site.api.host_list().await?, site.api.vm_list().await?);
        let mut names = Vec::from_iter(vms.items.iter().map(|vm| vm.name.as_str()));
        names.sort_unstable();
        ensure!(hosts.items.len() == 2, "{hosts:?}");
        ensure!(
            names == ["batch", "filler1", "filler2", "urgent", VM],
            "{names:?}"
        );
        Ok(Some(()))
    })
    .await?;
    remove_vm(&site.api, "filler1").await?;
    site.restarts_on("batch", full).await?;
    trial.has_one_writer(&site.api).await
}
