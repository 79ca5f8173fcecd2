//! One site: its setup, the conditions to wait for, and its status after a failure.

use anyhow::{Context, Result, ensure};
use api::client::Client;
use api::hosts::HostPhase;
use api::ids::{NetworkId, TaskId};
use api::recovery_plans::{RecoveryPhase, RecoveryVm};
use api::sites::Replica;
use testbed::expect::eventually;
use testbed::lab::{BOOT, Lab, NETWORK, SUBNET};
use testbed::lqx::Lqx;
use testbed::verifier;

use super::{PEER, VM, WAIT};
use crate::steps::{Progress, reply, shown};

/// The LVM pool.
pub const POOL: &str = "thin";

pub struct Site {
    name: &'static str,
    pub api: Client,
    /// The network for the VM, outside tests.
    pub network: NetworkId,
}

impl Site {
    /// Both sites use the same names for the kernel, pool and network, so no plan needs a mapping.
    pub async fn prepare(lab: &mut Lab, machine: usize, name: &'static str) -> Result<Self> {
        let api = lab.appliances()[machine].api.clone();
        let up = eventually("the host is up", BOOT, async || {
            let host = api.host_list().await?.items.pop();
            Ok(host.filter(|it| it.phase == HostPhase::Up && !it.inventory.nics.is_empty()))
        });
        let host = up.await?.name;
        verifier::upload(&lab.appliances()[machine], &host).await?;
        let lqx = Lqx::find(lab)?;
        lqx.login(lab, machine)?;
        let pool = format!("pool create {POOL} --lvm {host} --disk lab-disk-1");
        lqx.ends(0, &pool)?;
        lqx.ends(0, &format!("network create {NETWORK} --subnet {SUBNET}"))?;
        let network = api.network_get(NETWORK).await?.id;
        Ok(Self { name, api, network })
    }

    pub async fn replica(&self) -> Result<Replica> {
        let mut replicas = reply(self.api.replica_list()).await?.items;
        ensure!(replicas.len() == 1, "the replicas are {replicas:?}");
        Ok(replicas.remove(0))
    }

    /// Prints the problems that the replica has meanwhile, which a successful retry would hide.
    pub async fn wait_for(&self, what: &str, wanted: impl Fn(&Replica) -> bool) -> Result<Replica> {
        let mut last = None;
        eventually(&format!("{}: {what}", self.name), WAIT, async || {
            let replica = self.replica().await?;
            if replica.condition != last {
                last = replica.condition.clone();
                println!("{}: the condition is {last:?}", self.name);
            }
            ensure!(wanted(&replica), "{replica:?}");
            Ok(Some(replica))
        })
        .await
    }

    pub async fn wait_for_standby(&self) -> Result<()> {
        let ready = self.wait_for("the standby is ready", |it| it.standby_ready);
        ready.await.map(drop)
    }

    pub async fn wait_for_link(&self, is_up: bool) -> Result<()> {
        let state = if is_up { "up" } else { "down" };
        let what = format!("{}: the link is {state}", self.name);
        eventually(&what, WAIT, async || {
            let site = reply(self.api.site_get(PEER)).await?;
            let is_reachable = site.contact_at.is_some() && site.condition.is_none();
            ensure!(is_reachable == is_up, "{site:?}");
            Ok(Some(()))
        })
        .await
    }

    pub async fn wait_for_alert(&self, kind: &str) -> Result<()> {
        eventually(&format!("{}: alert {kind}", self.name), WAIT, async || {
            let alerts = reply(self.api.alert_list()).await?.items;
            ensure!(alerts.iter().any(|it| it.kind == kind), "{alerts:?}");
            Ok(Some(()))
        })
        .await
    }

    /// Waits for a run to succeed, and returns its report on the VM.
    pub async fn finish_run(&self, task: TaskId) -> Result<RecoveryVm> {
        self.api.task_wait(task, BOOT).await?;
        let plan = self.api.recovery_plan_get(PEER).await?;
        let mut runs = plan.test.into_iter().chain(plan.failover);
        let mut run = runs.find(|it| it.task == task).context("no report")?;
        let vm = run.vms.pop().context("the report has no VM")?;
        ensure!(vm.phase == RecoveryPhase::Up, "{vm:?}");
        let running_at = vm.running_at.context("no start time")?;
        let ms = running_at.0.abs_diff(run.started_at.0);
        println!("{:?}: the VM ran after {ms} ms", run.kind);
        Ok(vm)
    }

    pub async fn check_network(&self) -> Result<()> {
        let nics = self.api.vm_get(VM).await?.nics;
        let networks: Vec<_> = nics.iter().map(|it| it.network).collect();
        ensure!(networks == [self.network], "{nics:?}");
        Ok(())
    }

    /// The numbers of VMs, volumes and networks.
    pub async fn object_counts(&self) -> Result<[usize; 3]> {
        Ok([
            self.api.vm_list().await?.items.len(),
            self.api.volume_list().await?.items.len(),
            self.api.network_list().await?.items.len(),
        ])
    }

    pub async fn report(&self, progress: &Progress) {
        let api = &self.api;
        let say = |text: String| progress.say(&format!("{}: {text}", self.name));
        if let Err(error) = reply(api.health_get()).await {
            return say(format!("no answer: {error:#}"));
        }
        say(shown("sites", reply(api.site_list()).await));
        say(shown("replicas", reply(api.replica_list()).await));
        say(shown("points", reply(api.recovery_point_list(VM)).await));
        say(shown("plans", reply(api.recovery_plan_list()).await));
        say(shown("alerts", reply(api.alert_list()).await));
        say(shown("tasks", reply(api.task_list(Some(15))).await));
        say(shown("pools", reply(api.pool_list()).await));
        say(shown("volumes", reply(api.volume_list()).await));
        say(shown("VMs", reply(api.vm_list()).await));
        say(shown("VM log", reply(api.vm_log(VM)).await));
    }
}
