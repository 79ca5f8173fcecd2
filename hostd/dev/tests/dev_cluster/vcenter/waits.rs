//! Waits for the states of an import. A failure shows the plan, the source and the hosts' logs.

use std::time::Duration;

use anyhow::{Error, Result, anyhow, bail, ensure};
use api::import_plans::{ImportPhase, ImportPlanVm, ImportStage};
use api::vms::VmPhase;
use hostd_testing::{retry, retry_within};
use hostd_vsphere::simulator::Stats;
use serde_json::json;

use super::fixture::{Fixture, MIB, STALL_BYTES};
use crate::TIMEOUT;

const LOG_LINES: usize = 30;

pub fn condition(vm: &ImportPlanVm) -> Option<&str> {
    vm.condition.as_ref().map(|it| it.code.as_str())
}

pub fn passes(vm: &ImportPlanVm) -> u32 {
    vm.passes.map_or(0, |it| it.completed)
}

impl Fixture {
    /// Waits until `holds` is true of a VM of the plan and the source, unless the VM fails first.
    pub async fn until(
        &self,
        name: &str,
        what: &str,
        holds: impl Fn(&ImportPlanVm, &Stats) -> bool,
    ) -> Result<ImportPlanVm> {
        self.until_within(TIMEOUT, name, what, holds).await
    }

    pub async fn until_within(
        &self,
        timeout: Duration,
        name: &str,
        what: &str,
        holds: impl Fn(&ImportPlanVm, &Stats) -> bool,
    ) -> Result<ImportPlanVm> {
        println!("{name}: waiting for {what}");
        let reached = retry_within(what, timeout, async || {
            // The plan is read last, so that it is at least as recent as the counters.
            let stats = self.vcenter.stats()?;
            let plan = self.api.import_plan_get("move").await?;
            match plan.vms.into_iter().find(|vm| vm.source_name == name) {
                Some(vm) if holds(&vm, &stats) => Ok(Some(vm)),
                Some(vm) if vm.phase != ImportPhase::Failed => bail!("{:?}", vm.phase),
                _ => Ok(None),
            }
        });
        match reached.await {
            Ok(Some(vm)) => Ok(vm),
            _ => Err(self.diagnose(anyhow!("{name} did not reach {what}")).await),
        }
    }

    /// Repeats a check until it passes, whatever the plan's phases are.
    pub async fn eventually(&self, check: impl AsyncFnMut() -> Result<()>) -> Result<()> {
        match retry(check).await {
            Ok(()) => Ok(()),
            Err(error) => Err(self.diagnose(error).await),
        }
    }

    /// Waits until a VM of the plan has this phase and a condition with this code.
    pub async fn reach(
        &self,
        name: &str,
        phase: ImportPhase,
        code: Option<&str>,
    ) -> Result<ImportPlanVm> {
        let what = format!("phase {phase:?} with condition {code:?}");
        self.until(name, &what, |vm, _| {
            vm.phase == phase && condition(vm) == code
        })
        .await
    }

    /// Waits until more than descriptors and tables have been read.
    pub async fn first_blocks(&self, name: &str) -> Result<ImportPlanVm> {
        self.until(name, "its first blocks", |_, source| {
            source.file_bytes >= MIB as u64
        })
        .await
    }

    /// Waits until a VM awaits its cutover, and none of its snapshots is being removed.
    pub async fn ready(&self, name: &str) -> Result<ImportPlanVm> {
        self.until(name, "stage Ready", |vm, _| {
            vm.stage == Some(ImportStage::Ready) && vm.condition.is_none()
        })
        .await
    }

    /// Waits for the effect of the fault `stall_after_bytes`.
    pub async fn stalled(&self, name: &str) -> Result<ImportPlanVm> {
        self.until(name, "a stalled read", |_, source| source.stalled_reads > 0)
            .await
    }

    /// Waits for the effect of the fault `hold_tasks`.
    pub async fn held(&self, name: &str) -> Result<ImportPlanVm> {
        self.until(name, "a snapshot task", |_, source| {
            source.running_tasks > 0
        })
        .await
    }

    /// Begins a warm cutover, and keeps the source's guest from completing its shutdown.
    pub async fn hold_shutdown(&self, name: &str) -> Result<ImportPlanVm> {
        let before = self.vcenter.stats()?.calls_of("ShutdownGuest");
        self.set_faults(|faults| faults.ignore_shutdown = true)?;
        self.cut_over(json!({})).await?;
        self.until(name, "its shutdown", |_, source| {
            source.calls_of("ShutdownGuest") > before
        })
        .await
    }

    /// Completes that shutdown after a large write, and stalls the final pass.
    pub async fn stall_final_pass(&self, name: &str, id: &str) -> Result<ImportPlanVm> {
        self.write_mib(id, 2)?;
        self.set_faults(|faults| faults.stall_after_bytes = STALL_BYTES)?;
        self.vcenter.set_power(id, false)?;
        self.stalled(name).await
    }

    pub async fn running(&self, name: &str) -> Result<()> {
        self.until(name, "its start", |vm, _| {
            matches!(vm.phase, ImportPhase::Copying | ImportPhase::Done)
        })
        .await?;
        self.eventually(async || {
            let vm = self.api.vm_get(name).await?;
            ensure!(vm.phase == VmPhase::Running, "{vm:?}");
            Ok(())
        })
        .await
    }

    /// Waits until a VM runs on the first host, on a complete and exact copy of the source VM `id`.
    pub async fn imported(&self, name: &str, id: &str) -> Result<()> {
        let vm = self
            .until(name, "the end of its cutover", |vm, _| {
                vm.phase == ImportPhase::Done || vm.cutover_error.is_some()
            })
            .await?;
        if vm.phase != ImportPhase::Done {
            return Err(self.diagnose(anyhow!("the cutover of {name} failed")).await);
        }
        self.running(name).await?;
        ensure!(!self.api.vm_get(name).await?.needs_source, "{vm:?}");
        self.compare_with_source(0, name, id).await
    }

    /// Waits until the source VM `id` has only the snapshots `kept` and their deltas, and no lease.
    pub async fn cleaned_up(&self, id: &str, kept: &[&str]) -> Result<()> {
        self.eventually(async || {
            let records = self.api.import_snapshot_list().await?.items;
            ensure!(records.is_empty(), "snapshots are still recorded");
            ensure!(self.vcenter.stats()?.open_leases == 0, "a lease is open");
            Ok(())
        })
        .await?;
        let (snapshots, chain) = (self.vcenter.snapshots(id)?, self.vcenter.chain(id, 0)?);
        let names: Vec<&str> = snapshots.iter().map(|it| it.name.as_str()).collect();
        ensure!(names == kept, "{id} has the snapshots {names:?}");
        ensure!(
            chain.len() == kept.len() + 1,
            "{id} has the chain {chain:?}"
        );
        Ok(())
    }

    /// Waits until the alerts about imports are exactly of these kinds.
    pub async fn alerts(&self, expected: &[&str]) -> Result<()> {
        self.eventually(async || {
            let alerts = self.api.alert_list().await?.items;
            let mut kinds: Vec<&str> = alerts.iter().map(|it| it.kind.as_str()).collect();
            kinds.retain(|kind| kind.starts_with("import_"));
            ensure!(kinds == expected, "not {expected:?}: {alerts:?}");
            Ok(())
        })
        .await
    }

    async fn diagnose(&self, error: Error) -> Error {
        let plan = self.api.import_plan_get("move").await.map(|it| it.vms);
        let snapshots = self.api.import_snapshot_list().await.map(|it| it.items);
        println!("plan: {plan:?}\nsnapshots: {snapshots:?}");
        println!("source: {:?}", self.vcenter.stats());
        for host in &self.cluster.hosts {
            let log = self.log(&host.name).unwrap_or_else(|it| it.to_string());
            let lines: Vec<&str> = log.lines().collect();
            let tail = &lines[lines.len().saturating_sub(LOG_LINES)..];
            println!("log of {}:\n{}", host.name, tail.join("\n"));
        }
        error
    }
}
