//! A writing guest migrates, and restarts elsewhere only after its host has been fenced.

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use api::hosts::HostPhase;
use api::ids::TaskId;
use api::migration::{BANDWIDTH_MIN, VmMigrate};
use api::names::Ref;
use api::pools::DatastoreAccess;
use api::vms::{Vm, VmIntent, VmPhase};
use testbed::expect::secs;
use tokio::time::sleep;

use super::faults::create_nvme_pool;
use super::fixture::{Fixture, MAIN_LUN, POOL, SLOW, VM, poll, wwid};
use super::guest::{self, FORBIDDEN, Guest, OVERFLOW};
use crate::steps::save_logs;

/// The command line of a VM's process.
const VMM: &str = "hostd vmm";
/// Several times the lease, after which a protected VM would have failed over.
const NO_FAILOVER: Duration = secs(45);

fn has_process(fixture: &mut Fixture<'_>, host: usize) -> Result<bool> {
    let agent = fixture.lab.appliances()[host].agent()?;
    Ok(!agent.processes_with(VMM)?.is_empty())
}

/// Waits until only the VM's host has a VM process. All hosts must be on.
async fn has_one_process(fixture: &mut Fixture<'_>) -> Result<()> {
    poll("only the VM's host has a VM process", async || {
        let home = fixture.index(fixture.api().vm_get(VM).await?.host)?;
        for host in 0..fixture.hosts.len() {
            ensure!(has_process(fixture, host)? == (host == home), "host {host}");
        }
        Ok(())
    })
    .await
}

/// Starts a migration to the next host, and returns that host.
async fn begin_migration(
    fixture: &Fixture<'_>,
    bytes_per_second: Option<u64>,
) -> Result<(usize, TaskId)> {
    let api = fixture.api();
    let to = (fixture.index(api.vm_get(VM).await?.host)? + 1) % fixture.hosts.len();
    let destination = &fixture.hosts[to];
    poll("the destination can take the VM", async || {
        let plan = api.vm_migration_plan(VM).await?;
        let mut eligible = plan.hosts.iter().filter(|it| it.blocker.is_none());
        ensure!(eligible.any(|it| it.host == destination.id), "{plan:?}");
        Ok(())
    })
    .await?;
    let request = VmMigrate {
        to: Some(Ref::Name(destination.name.clone())),
        bytes_per_second,
        pool: None,
        drop_snapshots: false,
    };
    Ok((to, api.vm_migrate(VM, &request).await?.task))
}

async fn finish_migration(fixture: &mut Fixture<'_>, to: usize, task: TaskId) -> Result<()> {
    let api = fixture.api();
    let record = api.task_wait(task, SLOW * 2).await?.migration;
    fixture.say(&format!("migrated: {record:?}"));
    ensure!(api.vm_get(VM).await?.host == fixture.hosts[to].id);
    has_one_process(fixture).await
}

/// The source extends the volume after the destination has opened it.
pub async fn migration(fixture: &mut Fixture<'_>) -> Result<()> {
    let mut guest = fixture.take_guest().await?;
    let api = fixture.api();
    guest::open(&api).await?.add_ballast(24).await?;
    let (to, task) = begin_migration(fixture, Some(BANDWIDTH_MIN)).await?;
    poll("the destination has a VM process", async || {
        ensure!(has_process(fixture, to)?);
        Ok(())
    })
    .await?;
    let before = fixture.metadata()?.allocated_mib(guest.volume);
    guest.begin(&api, OVERFLOW).await?;
    poll("the volume is extended", async || {
        ensure!(fixture.metadata()?.allocated_mib(guest.volume) > before);
        Ok(())
    })
    .await?;
    let has_moved = api.vm_get(VM).await?.host == fixture.hosts[to].id;
    ensure!(!has_moved, "the migration ended before the extension");
    fixture.say("the source has extended the volume");
    finish_migration(fixture, to, task).await?;
    guest.finish(&api, OVERFLOW).await?;

    let sizes = guest.write_past(fixture, 1).await?;
    fixture.say(&format!("the destination has extended it: {sizes:?}"));
    guest.check(&api).await?;
    fixture.guest = Some(guest);
    Ok(())
}

/// Replaces the VM by one with a TPM, whose state the later steps check too.
pub async fn tpm(fixture: &mut Fixture<'_>) -> Result<()> {
    fixture.remove_all().await?;
    let mut guest = Guest::start(fixture, &format!("--pool {POOL}"), true).await?;
    let api = fixture.api();
    let vm = api.vm_get(VM).await?.id;
    ensure!(!fixture.metadata()?.of(vm).is_empty(), "no state volume");
    let (to, task) = begin_migration(fixture, None).await?;
    finish_migration(fixture, to, task).await?;
    guest.check(&api).await?;
    fixture.guest = Some(guest);
    Ok(())
}

/// Waits until the VM would fail over, and returns it right after its guest has synced a record.
pub async fn before_outage(fixture: &mut Fixture<'_>, guest: &mut Guest) -> Result<Vm> {
    let api = fixture.api();
    poll("the VM is protected", async || {
        let loss = api.host_loss_get(api.vm_get(VM).await?.host).await?;
        let restarts = loss.vms.iter().any(|vm| vm.on.is_some());
        ensure!(loss.decides && restarts, "{loss:?}");
        Ok(())
    })
    .await?;
    save_logs(fixture.lab).await;
    if let Some(journal) = &mut guest.journal {
        journal.advances(&mut guest::open(&api).await?).await?;
    }
    Ok(api.vm_get(VM).await?)
}

/// Waits for the fence of the absent host. Until the SAN has dropped that host's registrations, no
/// other host may have a process for a VM that ran there.
pub async fn is_fenced(fixture: &mut Fixture<'_>, lost: usize, before: &Vm) -> Result<()> {
    let (id, started) = (fixture.hosts[lost].id, Instant::now());
    let was_too_early = poll("the host is fenced", async || {
        let mut runs_elsewhere = false;
        for host in (0..fixture.hosts.len()).filter(|it| before.host == id && *it != lost) {
            runs_elsewhere |= has_process(fixture, host)?;
        }
        match fixture.check_registrations() {
            Ok(()) => Ok(None),
            Err(error) if runs_elsewhere => Ok(Some(error)),
            Err(error) => Err(error),
        }
    });
    if let Some(error) = was_too_early.await? {
        bail!("the VM started before its old host was fenced: {error:#}");
    }
    fixture.say(&format!(
        "host {lost} is fenced after {:.0?}",
        started.elapsed()
    ));
    poll("the pool reports the fence", async || {
        let datastore = fixture.datastore().await?;
        let mut hosts = datastore.hosts.iter();
        let is_fenced = hosts.any(|it| it.host == id && it.access == DatastoreAccess::Fenced);
        ensure!(
            is_fenced && datastore.metadata_owner != Some(id),
            "{datastore:?}"
        );
        Ok(())
    })
    .await
}

/// Waits until the VM runs on another host, and checks everything that it had written.
pub async fn has_failed_over(fixture: &Fixture<'_>, guest: &mut Guest, before: &Vm) -> Result<()> {
    let api = fixture.api();
    poll("the VM runs elsewhere", async || {
        let vm = api.vm_get(VM).await?;
        let runs = vm.host != before.host && vm.phase == VmPhase::Running;
        ensure!(runs, "{:?}, {:?}", vm.phase, vm.condition);
        Ok(())
    })
    .await?;
    guest.has_booted(&api).await?;
    fixture.say("the VM runs elsewhere with all its data");
    Ok(())
}

/// Waits until the absent host is readmitted, and checks that none of its old writes has arrived.
pub async fn has_rejoined(fixture: &mut Fixture<'_>, guest: &mut Guest) -> Result<()> {
    fixture.all_is_healthy().await?;
    has_one_process(fixture).await?;
    fixture.say("the host has rejoined");
    guest.check(&fixture.api()).await
}

pub async fn host_loss(fixture: &mut Fixture<'_>) -> Result<()> {
    let mut guest = fixture.take_guest().await?;
    guest.write(&fixture.api(), 1).await?;
    let before = before_outage(fixture, &mut guest).await?;
    let lost = fixture.index(before.host)?;
    fixture.lab.appliances()[lost].machine.cut_power()?;
    fixture.absent = Some(lost);
    fixture.say(&format!("cut the power of host {lost}"));
    is_fenced(fixture, lost, &before).await?;
    fixture.lab.appliances()[lost].switch_on()?;
    has_failed_over(fixture, &mut guest, &before).await?;
    has_rejoined(fixture, &mut guest).await?;
    fixture.guest = Some(guest);
    Ok(())
}

/// Has a fenced host write to the unused end of the LUN, through each path that it still has.
fn writes_are_refused(fixture: &mut Fixture<'_>, host: usize) -> Result<()> {
    let last_mib = (std::fs::metadata(fixture.san.file(MAIN_LUN))?.len() >> 20) - 1;
    let load = format!("write sequential 4096 1 1 {last_mib} 1");
    let agent = fixture.lab.appliances()[host].agent()?;
    let mut errors = Vec::new();
    for device in ["sda", "sdb", "sdc", "sdd"] {
        let found = agent.read(&format!("/sys/block/{device}/device/wwid"));
        if found.is_ok_and(|it| it.trim() == wwid(MAIN_LUN)) {
            match agent.disk_load(device, &load) {
                Ok(_) => bail!("the fenced host can write through {device}"),
                Err(error) => errors.push(format!("{error:#}")),
            }
        }
    }
    ensure!(!errors.is_empty(), "the fenced host has no path to try");
    let is_io_error = |error: &String| error.contains("os error");
    ensure!(errors.iter().all(is_io_error), "{errors:?}");
    fixture.say(&format!("writes through its remaining paths: {errors:?}"));
    Ok(())
}

/// The VM's host loses the other hosts, but not the SAN.
pub async fn partition(fixture: &mut Fixture<'_>) -> Result<()> {
    let mut guest = fixture.take_guest().await?;
    let before = before_outage(fixture, &mut guest).await?;
    let lost = fixture.index(before.host)?;
    fixture.lab.network()?.cut_off(lost);
    fixture.absent = Some(lost);
    fixture.say(&format!("partitioned host {lost}"));
    is_fenced(fixture, lost, &before).await?;
    writes_are_refused(fixture, lost)?;
    has_failed_over(fixture, &mut guest, &before).await?;
    // The fenced host has had time to register again.
    fixture.check_registrations()?;
    fixture.lab.network()?.mend();
    has_rejoined(fixture, &mut guest).await?;
    fixture.guest = Some(guest);
    Ok(())
}

/// The VM's host loses the SAN and then the other hosts, so it is fenced with a write queued.
pub async fn isolation(fixture: &mut Fixture<'_>) -> Result<()> {
    let mut guest = fixture.take_guest().await?;
    let before = before_outage(fixture, &mut guest).await?;
    let lost = fixture.index(before.host)?;
    // The guest keeps overwriting the place of its next chunk, which it writes after the failover.
    let next = guest.chunks;
    let mut verifier = guest::open(&fixture.api()).await?;
    verifier.pause().await?;
    let start = guest::sectors(next..next + 1).start;
    (verifier.hold(0, start..start + 128, FORBIDDEN, Duration::ZERO)).await?;
    verifier.wait_until(|status| status.is_held).await?;
    fixture.lab.network()?.cut_off_from_storage(lost);
    poll("a write of the guest waits", async || {
        // No write completes now, so a write in flight on a device-mapper device is queued.
        let agent = fixture.lab.appliances()[lost].agent()?;
        let paths = (0..8).map(|minor| format!("/sys/block/dm-{minor}/inflight"));
        let counters = Vec::from_iter(paths.filter_map(|path| agent.read(&path).ok()));
        println!("requests in flight: {counters:?}");
        let mut writes = counters
            .iter()
            .filter_map(|it| it.split_whitespace().last());
        ensure!(writes.any(|it| it != "0"), "{counters:?}");
        Ok(())
    })
    .await?;
    fixture.lab.network()?.cut_off(lost);
    fixture.absent = Some(lost);
    fixture.say(&format!("isolated host {lost}"));
    is_fenced(fixture, lost, &before).await?;
    has_failed_over(fixture, &mut guest, &before).await?;
    guest.write(&fixture.api(), 1).await?;
    fixture.lab.network()?.mend();
    has_rejoined(fixture, &mut guest).await?;
    guest.verify(&fixture.api(), next..next + 1).await?;
    fixture.guest = Some(guest);
    Ok(())
}

/// Without reservations, a VM waits for its own host.
pub async fn no_reservations(fixture: &mut Fixture<'_>) -> Result<()> {
    create_nvme_pool(fixture).await?;
    let mut guest = Guest::start(fixture, "--pool nvme", false).await?;
    guest.write(&fixture.api(), 1).await?;
    let home = fixture.api().vm_get(VM).await?.host;
    let loss = fixture.api().host_loss_get(home).await?;
    let mut causes = loss.vms.iter().filter_map(|vm| vm.why.as_ref());
    ensure!(causes.any(|it| it.contains("reservations")), "{loss:?}");

    let lost = fixture.index(home)?;
    save_logs(fixture.lab).await;
    fixture.lab.appliances()[lost].machine.cut_power()?;
    fixture.absent = Some(lost);
    let api = fixture.api();
    poll("the host is unreachable", async || {
        ensure!(api.host_get(home).await?.phase == HostPhase::Silent);
        Ok(())
    })
    .await?;
    sleep(NO_FAILOVER).await;
    ensure!(api.vm_get(VM).await?.host == home, "the VM has failed over");
    for host in (0..fixture.hosts.len()).filter(|it| *it != lost) {
        ensure!(!has_process(fixture, host)?, "host {host} runs the VM");
    }
    fixture.say("the VM has stayed on its host");
    fixture.lab.appliances()[lost].switch_on()?;
    fixture.all_is_healthy().await?;
    poll("the VM is stopped", async || {
        if api.vm_get(VM).await?.intent != VmIntent::Stopped {
            fixture.host.kill_vm().await?;
        }
        Ok(())
    })
    .await?;
    fixture.host.start_vm().await?;
    guest.has_booted(&api).await?;
    has_one_process(fixture).await?;
    fixture.remove_other_pools().await
}
