//! The steps in which another host, or a host that has rebooted, needs a VM's keys.

use anyhow::{Context, Result, ensure};
use api::client::Client;
use api::vms::{Vm, VmPhase};
use serde_json::{from_value, json};
use testbed::cluster::hosts_up;
use testbed::expect::{eventually, secs};
use testbed::lab::BOOT;

use super::fixture::Fixture;
use super::guest::{Guest, KeyChange};
use crate::shared_lun::fixture::{SLOW, poll};
use crate::steps::{reply, save_logs};

/// The index of the host to which VMs migrate. The test uses the first host's API.
const SECOND: usize = 1;

pub async fn migration(fixture: &mut Fixture<'_>) -> Result<()> {
    let mut guest = fixture.take_running().await?;
    migrate(fixture, &mut guest).await?;
    fixture.guest = Some(guest);
    Ok(())
}

/// Copies a rekeyed volume, a snapshot and the TPM's state to the other host's disk.
pub async fn local_migration(fixture: &mut Fixture<'_>) -> Result<()> {
    let mut guest = Guest::create(fixture, None, true).await?;
    guest.change_key(&fixture.api, KeyChange::Rekey).await?;
    fixture.ok(&format!("vm snapshot create {} first", guest.name))?;
    guest.mark(fixture).await?;
    migrate(fixture, &mut guest).await?;
    fixture.power_off(&guest.name).await?;
    guest.start(&fixture.api).await?;
    fixture.power_off(&guest.name).await
}

/// Migrates a VM to the second host, unless it is there.
async fn migrate(fixture: &mut Fixture<'_>, guest: &mut Guest) -> Result<()> {
    let api = fixture.api.clone();
    let second = fixture.lab.appliances().get(SECOND);
    let second = second.context("this step needs a cluster")?;
    let to = second.api.system_get().await?.host.context("no host ID")?;
    if api.vm_get(&guest.name).await?.host == to {
        return Ok(());
    }
    let request = from_value(json!({"to": to}))?;
    let begin = async || Ok(api.vm_migrate(&guest.name, &request).await?.task);
    let task = poll("the VM can migrate", begin).await?;
    api.task_wait(task, SLOW).await.context("migrating")?;
    ensure!(api.vm_get(&guest.name).await?.host == to);
    guest.check(&api).await.context("after the migration")?;
    guest.mark(fixture).await
}

/// Leaves the second host off, because the next step boots all hosts anyway.
pub async fn failover(fixture: &mut Fixture<'_>) -> Result<()> {
    let mut guest = fixture.take_running().await?;
    let api = fixture.api.clone();
    migrate(fixture, &mut guest).await?;
    let before = poll("the VM is protected", async || {
        let vm = api.vm_get(&guest.name).await?;
        let loss = api.host_loss_get(vm.host).await?;
        let restarts = loss.vms.iter().any(|it| it.on.is_some());
        ensure!(loss.decides && restarts, "{loss:?}");
        Ok(vm)
    })
    .await?;
    save_logs(fixture.lab).await;
    guest.check(&api).await?;
    fixture.lab.appliances()[SECOND].machine.cut_power()?;
    has_restarted(&api, &before).await?;
    guest.has_booted(&api).await?;
    guest.mark(fixture).await?;
    fixture.guest = Some(guest);
    Ok(())
}

/// The VM starts again although nobody provides a key.
pub async fn power_loss(fixture: &mut Fixture<'_>) -> Result<()> {
    let mut guest = fixture.take_running().await?;
    let api = fixture.api.clone();
    fixture.ok(&format!("vm set {} --autostart yes", guest.name))?;
    save_logs(fixture.lab).await;
    guest.check(&api).await?;
    let before = api.vm_get(&guest.name).await?;
    for appliance in fixture.lab.appliances() {
        appliance.machine.cut_power()?;
    }
    power_on(fixture).await?;
    has_restarted(&api, &before).await?;
    guest.has_booted(&api).await?;
    guest.mark(fixture).await
}

/// Boots the hosts that are off, and waits until all are up.
pub async fn power_on(fixture: &mut Fixture<'_>) -> Result<()> {
    let appliances = fixture.lab.appliances();
    for appliance in appliances.iter_mut() {
        if !appliance.machine.is_on() {
            appliance.switch_on()?;
        }
    }
    for appliance in appliances.iter() {
        appliance.ready(BOOT).await?;
    }
    hosts_up(&appliances[0], appliances.len()).await?;
    fixture.lab.pause_consoles()
}

async fn has_restarted(api: &Client, before: &Vm) -> Result<()> {
    eventually("the VM has restarted", secs(300), async || {
        let vm = reply(api.vm_get(before.id)).await?;
        let runs = vm.generation > before.generation && vm.phase == VmPhase::Running;
        ensure!(runs, "{:?}, {:?}", vm.phase, vm.condition);
        Ok(Some(()))
    })
    .await
}
