//! Two hosts and a witness without KVM: a protected VM on NFS survives the loss of each.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use api::hosts::HostPhase;
use api::joining::{Invitation, JoinTokenCreate};
use api::pools::PoolPhase;
use api::vms::VmPhase;
use testbed::cluster::{all_up, all_vote, form};
use testbed::expect::{eventually, secs};
use testbed::lab::{Appliance, BOOT, Lab, lab_test_within};

use super::trial::{LONG, Storage, Trial, host};
use super::{cut_power, switch_on};
use crate::steps::{Progress, reply, save_logs, shown};

/// QEMU uses the last `-cpu`. This one has no virtualization extensions.
const WITNESS_CPU: &str = "qemu64,-svm,+lahf-lm,+popcnt,+ssse3,+sse4.1,+sse4.2";
/// The witness's index in the lab.
pub const WITNESS: usize = 2;

#[test]
#[ignore = "on request: `make testbed ONLY=witness`"]
fn two_hosts_and_a_witness_survive_the_loss_of_each() -> Result<()> {
    let name = "two_hosts_and_a_witness_survive_the_loss_of_each";
    lab_test_within(name, secs(3600), async |lab| {
        let progress = Progress::new(lab)?;
        let outcome = run(lab, &progress).await;
        if let Err(error) = &outcome {
            progress.say(&format!("failed: {error:#}"));
            diagnose(lab, &progress).await;
        }
        outcome
    })
}

async fn run(lab: &mut Lab, progress: &Progress) -> Result<()> {
    lab.nfs_server()?;
    progress.say("booting two hosts and a witness");
    form_with_witness(lab).await?;
    progress.say("starting a protected VM through the witness's API");
    let mut trial = Trial::start(lab, Storage::Nfs, false).await?;
    let mounts = host(trial.lab, WITNESS)?.agent()?.read("/proc/mounts")?;
    ensure!(!mounts.contains(" nfs4 "), "the witness mounts:\n{mounts}");

    progress.say("the witness loses power");
    lose_witness(&mut trial).await?;
    for fault in ["the VM's host loses power", "the other host loses power"] {
        progress.say(fault);
        trial.moves(cut_power, switch_on).await?;
    }
    progress.say("done");
    Ok(())
}

pub async fn form_with_witness(lab: &mut Lab) -> Result<()> {
    lab.open_network(3)?;
    let hosts = lab.machines_at(0..WITNESS, &[])?;
    let cpu = ["-cpu", WITNESS_CPU].map(str::to_owned);
    let machine = lab.machines_at(WITNESS..3, &cpu)?.pop();
    form(lab, hosts).await?;
    let founder = lab.appliances().first().context("no host")?;
    let (api, access) = (founder.api.clone(), founder.access.clone());
    let request = JoinTokenCreate {
        witness: true,
        ..JoinTokenCreate::default()
    };
    let token = api.join_token_create(&request).await?;
    let to = Invitation {
        address: Some(token.address),
        fingerprint: token.fingerprint,
        token: Some(token.secret),
    };
    lab.keep(Appliance::join(machine.context("no machine")?, &to, access).await?)?;
    for appliance in lab.appliances().iter() {
        appliance.ready(BOOT).await?;
        all_up(appliance).await?;
        all_vote(appliance).await?;
    }
    let hosts = api.host_list().await?.items;
    let witnesses = hosts.iter().filter(|host| host.witness);
    let kvm: Vec<bool> = witnesses.map(|host| host.inventory.kvm).collect();
    ensure!(kvm == [false], "not one witness without KVM: {hosts:?}");
    Ok(())
}

/// The guest keeps writing on its host while the witness is off for longer than a lease.
async fn lose_witness(trial: &mut Trial<'_>) -> Result<()> {
    let (api, id) = (trial.api(0)?, trial.hosts[WITNESS]);
    let before = eventually("the VM is protected", BOOT, async || {
        let vm = api.vm_get(trial.vm).await?;
        ensure!(vm.unprotected.is_none(), "{vm:?}");
        Ok(Some(vm))
    })
    .await?;
    cut_power(trial.lab, WITNESS)?;
    let began = Instant::now();
    eventually("the witness is unreachable", BOOT, async || {
        let is_silent = api.host_get(id).await?.phase == HostPhase::Silent;
        Ok((is_silent && began.elapsed() > LONG).then_some(()))
    })
    .await?;
    trial.advances(&api).await?;
    let now = api.vm_get(trial.vm).await?;
    let is_same = now.generation == before.generation && now.phase == VmPhase::Running;
    ensure!(is_same, "{now:?}");
    let pool = api.pool_get("nas").await?;
    ensure!(pool.phase == PoolPhase::Ready, "{pool:?}");
    switch_on(trial.lab, WITNESS)?;
    trial.is_healthy().await?;
    trial.has_one_writer(&api).await
}

/// Prints the cluster as each member sees it, and saves the members' logs.
async fn diagnose(lab: &mut Lab, progress: &Progress) {
    for appliance in lab.appliances() {
        if !appliance.machine.is_on() {
            continue;
        }
        let api = &appliance.api;
        progress.say(&format!("as seen by {}", appliance.machine.name()));
        progress.say(&shown("hosts", reply(api.host_list()).await));
        progress.say(&shown("pool", reply(api.pool_get("nas")).await));
        progress.say(&shown("VM", reply(api.vm_get("web")).await));
    }
    save_logs(lab).await;
}
