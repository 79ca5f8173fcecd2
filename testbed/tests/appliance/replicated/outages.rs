//! A writing guest keeps its synced records through migration, power cuts and recovery.

use std::time::Instant;

use anyhow::{Result, ensure};
use api::ErrorCode;
use api::client::Client;
use api::migration::VmMigrate;
use api::names::Ref;
use api::pools::replicated::{PoolRecover, RESERVE_PERCENT, ReplicationHealth};
use api::system::{PowerAction, PowerRequest};
use api::vms::{Vm, VmPhase};
use api::volumes::VolumePhase;
use testbed::expect::{eventually, refused, secs};
use testbed::lab::BOOT;
use testbed::verifier::{Journal, Verifier};

use super::diagnostics::save_logs;
use super::faults::{add_ballast, set_reserve};
use super::fixture::{Fixture, HOSTS, POOL, SLOW, VM, VOLUME, poll};

/// Waits until the VM runs in a later process than `before` did.
async fn restarted(fixture: &Fixture<'_>, api: &Client, before: &Vm) -> Result<Vm> {
    poll("the VM has restarted", async || {
        fixture.observe(api).await?;
        let vm = api.vm_get(VM).await?;
        let runs = vm.generation > before.generation && vm.phase == VmPhase::Running;
        ensure!(runs, "{:?}, {:?}", vm.phase, vm.condition);
        Ok(vm)
    })
    .await
}

/// Waits until only the VM's host has a VM process. All hosts must be on.
async fn has_one_process(fixture: &mut Fixture<'_>) -> Result<()> {
    let api = fixture.api(0);
    poll("only the VM's host has a VM process", async || {
        let home = fixture.home(&api.vm_get(VM).await?)?;
        for host in 0..HOSTS {
            let found = fixture.agent(host)?.processes_with("hostd vmm")?;
            let expected = usize::from(host == home);
            ensure!(found.len() == expected, "host {host} has {found:?}");
        }
        Ok(())
    })
    .await
}

pub async fn migration(fixture: &mut Fixture<'_>) -> Result<()> {
    let mut journal = fixture.take_journal().await?;
    let api = fixture.api(0);
    let to = (fixture.home(&api.vm_get(VM).await?)? + 1) % HOSTS;
    let destination = fixture.hosts[to].clone();
    poll("the destination can take the VM", async || {
        let plan = api.vm_migration_plan(VM).await?;
        let mut eligible = plan.hosts.iter().filter(|it| it.blocker.is_none());
        ensure!(eligible.any(|it| it.host == destination.id), "{plan:?}");
        Ok(())
    })
    .await?;
    let request = VmMigrate {
        to: Some(Ref::Name(destination.name.clone())),
        bytes_per_second: None,
        pool: None,
        drop_snapshots: false,
    };
    let task = api.vm_migrate(VM, &request).await?.task;
    let record = api.task_wait(task, SLOW).await?.migration;
    fixture.say(&format!("migrated: {record:?}"));
    ensure!(api.vm_get(VM).await?.host == destination.id);
    journal.verify(&mut Verifier::open(&api, VM).await?).await?;
    has_one_process(fixture).await?;
    fixture.journal = Some(journal);
    Ok(())
}

pub async fn host_loss(fixture: &mut Fixture<'_>) -> Result<()> {
    let mut journal = fixture.take_journal().await?;
    fixture.vm_is_protected().await?;
    save_logs(fixture).await;
    let before = fixture.api(0).vm_get(VM).await?;
    let lost = fixture.home(&before)?;
    let api = fixture.api((lost + 1) % HOSTS);
    journal.verify(&mut Verifier::open(&api, VM).await?).await?;
    fixture.lab.appliances()[lost].machine.cut_power()?;
    let cut = Instant::now();
    fixture.say(&format!("cut the power of host {lost}"));

    let vm = restarted(fixture, &api, &before).await?;
    let home = fixture.home(&vm)?;
    ensure!(home != lost, "the VM runs on a host that is off");
    fixture.say(&format!(
        "running on host {home} after {:.0?}",
        cut.elapsed()
    ));
    journal.resume(&mut Verifier::open(&api, VM).await?).await?;
    fixture.say(&format!("every record is back after {:.0?}", cut.elapsed()));
    let log = fixture.api(home).system_logs(None).await?.items;
    let mut messages = log.iter().map(|line| &line.message);
    ensure!(
        messages.any(|it| it.contains("fenced an earlier writer")),
        "the new host did not fence the old one"
    );

    fixture
        .pool_becomes(&api, ReplicationHealth::Degraded)
        .await?;
    // The three indices add up to 3.
    let third = fixture.hosts[3 - lost - home].id;
    let reboot = PowerRequest {
        action: PowerAction::Reboot,
    };
    let error = refused(
        api.host_power(third, &reboot).await,
        ErrorCode::UnsafeToStop,
    )?;
    fixture.say(&format!("a second host's reboot: {}", error.message));

    fixture.lab.appliances()[lost].switch_on()?;
    fixture.all_is_healthy().await?;
    fixture.say("the host is back and the pool is healthy");
    has_one_process(fixture).await?;
    journal.verify(&mut Verifier::open(&api, VM).await?).await?;
    fixture.journal = Some(journal);
    Ok(())
}

pub async fn host_loss_while_full(fixture: &mut Fixture<'_>) -> Result<()> {
    fixture.remove_vm().await?;
    let (mut journal, before) = before_outage(fixture).await?;
    let lost = fixture.home(&before)?;
    let api = fixture.api((lost + 1) % HOSTS);
    set_reserve(&api, add_ballast(fixture).await?).await?;
    fixture.pool_becomes(&api, ReplicationHealth::Full).await?;
    fixture.lab.appliances()[lost].machine.cut_power()?;
    restarted(fixture, &api, &before).await?;
    fixture.pool_becomes(&api, ReplicationHealth::Full).await?;
    fixture.say("the VM has failed over in the full pool");

    set_reserve(&api, RESERVE_PERCENT).await?;
    fixture.lab.appliances()[lost].switch_on()?;
    fixture.all_is_healthy().await?;
    journal.resume(&mut Verifier::open(&api, VM).await?).await?;
    fixture.journal = Some(journal);
    fixture.host.ok("volume delete ballast --purge").map(drop)
}

/// Powers all hosts on. The pool and the guest must return without any request.
async fn power_on(fixture: &mut Fixture<'_>, mut journal: Journal, before: &Vm) -> Result<()> {
    let started = Instant::now();
    for appliance in fixture.lab.appliances() {
        appliance.switch_on()?;
    }
    for appliance in fixture.lab.appliances() {
        appliance.ready(BOOT).await?;
    }
    fixture.lab.pause_consoles()?;
    fixture.say("the hosts are up");
    let api = fixture.api(0);
    restarted(fixture, &api, before).await?;
    journal.resume(&mut Verifier::open(&api, VM).await?).await?;
    let elapsed = started.elapsed();
    fixture.say(&format!(
        "every record is back {elapsed:.0?} after power-on"
    ));
    fixture.all_is_healthy().await?;
    has_one_process(fixture).await?;
    // The logs say how long the monitors were unreachable, and why.
    save_logs(fixture).await;
    fixture.journal = Some(journal);
    Ok(())
}

/// Saves the logs, and returns the VM right after its guest has synced a record.
async fn before_outage(fixture: &mut Fixture<'_>) -> Result<(Journal, Vm)> {
    let mut journal = fixture.take_journal().await?;
    save_logs(fixture).await;
    let api = fixture.api(0);
    let vm = api.vm_get(VM).await?;
    journal.verify(&mut Verifier::open(&api, VM).await?).await?;
    Ok((journal, vm))
}

pub async fn power_loss(fixture: &mut Fixture<'_>) -> Result<()> {
    let (journal, before) = before_outage(fixture).await?;
    for appliance in fixture.lab.appliances() {
        appliance.machine.cut_power()?;
    }
    fixture.say("cut the power of all hosts");
    power_on(fixture, journal, &before).await
}

pub async fn shutdown(fixture: &mut Fixture<'_>) -> Result<()> {
    let (journal, before) = before_outage(fixture).await?;
    let output = fixture.host.ok("cluster shutdown --yes")?;
    ensure!(!output.contains("Warning"), "{output}");
    for appliance in fixture.lab.appliances() {
        let status = appliance.machine.wait_off(BOOT)?;
        ensure!(status.success(), "QEMU ended with {status}");
    }
    fixture.say("all hosts have powered off");
    power_on(fixture, journal, &before).await
}

/// Only the pool's disks survive. A new cluster finds the volume and every record.
pub async fn recovery(fixture: &mut Fixture<'_>) -> Result<()> {
    let (mut journal, _) = before_outage(fixture).await?;
    fixture.replace_hosts().await?;
    fixture.say("three new hosts have the disks");
    if fixture.is_encrypted {
        super::encryption::unlock(fixture).await?;
    }
    let api = fixture.api(0);
    ensure!(api.pool_list().await?.items.is_empty());
    let request = PoolRecover {
        name: POOL.parse()?,
        without_missing_disks: false,
    };
    // The new cluster may not have raised its level yet.
    let accepted = eventually("the recovery is accepted", secs(90), async || {
        Ok(Some(api.pool_recover(&request).await?))
    })
    .await?;
    api.task_wait(accepted.task, SLOW).await?;
    fixture.say("the pool is recovered");
    fixture.all_is_healthy().await?;
    eventually("the volume is back", secs(300), async || {
        let volume = api.volume_get(VOLUME).await?;
        let is_back = volume.phase == VolumePhase::Ready && volume.pool == Some(accepted.object.id);
        ensure!(is_back && volume.size.0 == 8, "{volume:?}");
        Ok(Some(()))
    })
    .await?;
    journal.resume(&mut fixture.start_vm().await?).await?;
    fixture.say("the recovered volume has every record");
    fixture.journal = Some(journal);
    Ok(())
}
