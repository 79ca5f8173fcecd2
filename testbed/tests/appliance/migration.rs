//! Live migration of a guest that verifies its memory and disks and holds a TCP connection.
//!
//! Most tests are lists of steps on one cluster of three hosts. Each step has a new VM.

pub(crate) mod cluster_update;
mod evidence;
mod faults;
mod figures;
pub mod fixture;
mod link;
mod linux;
pub mod lvm;
pub mod terraform;
mod workload;

use anyhow::{Context, Result, bail, ensure};
use api::hosts::{Host, MaintenanceSet};
use api::migration::{BANDWIDTH_MIN, EvacuationMethod, MigrationPhase};
use api::snapshots::SnapshotCreate;
use api::tasks::TaskPhase;
use testbed::accel::KERNEL_ARGUMENTS;
use testbed::artifacts;
use testbed::cluster::hosts_up;
use testbed::expect::{eventually, secs};
use testbed::lab::{BOOT, Lab, RAFT_ARGUMENTS, direct_boot, lab_test, lab_test_within};
use testbed::lqx::Lqx;
use testbed::release::{Older, Release};

use self::fixture::{DAEMON, Fixture, Storage, VMM};
use crate::steps::{self, Progress};

/// Names the steps to run instead of a test's own, separated by commas.
const STEPS_VARIABLE: &str = "LQX_MIGRATION_STEPS";
/// All steps, in the order in which they run.
const STEPS: [&str; 14] = [
    "local",
    "twenty-trips",
    "cancel",
    "evacuation",
    "faults",
    "faults-preparing",
    "faults-disks",
    "faults-memory",
    "faults-switch-over",
    "nfs",
    "faults-nfs",
    "lvm",
    "linux",
    "terraform",
];

fn run(name: &str, own_steps: &str) -> Result<()> {
    let steps = steps::select(STEPS_VARIABLE, own_steps, &STEPS)?;
    lab_test_within(name, secs(3600), async |lab| {
        let progress = Progress::new(lab)?;
        lab.nfs_server()?;
        // QEMU gives a host with one CPU other CPUID bits, which would block migrations to it.
        let machines = lvm::machines(lab, &[2; 3])?;
        let hosts = fixture::form(lab, machines).await?;
        for step in steps.iter().copied() {
            let outcome = progress.step(step, perform(lab, &hosts, step)).await;
            if outcome.is_err() {
                steps::save_logs(lab).await;
            }
            outcome?;
        }
        Ok(())
    })
}

async fn perform(lab: &mut Lab, hosts: &[Host], step: &str) -> Result<()> {
    let (hosts, storage) = match step {
        "linux" => return linux::migrates(lab, hosts).await,
        "terraform" => return terraform::applies_and_destroys(lab, hosts).await,
        "lvm" => (&hosts[..2], Storage::Lvm),
        "nfs" | "faults-nfs" => (hosts, Storage::Nfs),
        _ => (hosts, Storage::Local),
    };
    let mut fixture = Fixture::start(lab, hosts, storage).await?;
    let it = &mut fixture;
    match step {
        "local" | "nfs" => round_trips(it, 2).await,
        "twenty-trips" => round_trips(it, 20).await,
        "cancel" => cancellation(it).await,
        "evacuation" => evacuation(it).await,
        "faults" => faults::sample(it).await,
        "faults-preparing" => faults::each_in(it, MigrationPhase::Preparing).await,
        "faults-disks" => faults::each_in(it, MigrationPhase::Disks).await,
        "faults-memory" => faults::each_in(it, MigrationPhase::Memory).await,
        "faults-switch-over" | "faults-nfs" => {
            faults::each_in(it, MigrationPhase::SwitchOver).await
        }
        "lvm" => lvm::moves_between_pools(it).await,
        _ => bail!("unknown step"),
    }?;
    fixture.remove().await
}

#[test]
#[ignore = "boots three hosts"]
fn a_vm_moves_on_each_storage_and_through_faults() -> Result<()> {
    let steps = "local,cancel,evacuation,faults,nfs,lvm,linux,terraform";
    run("migration", steps)
}

#[test]
#[ignore = "boots three hosts"]
fn each_fault_before_the_switch_over_is_survived() -> Result<()> {
    run(
        "migration_faults",
        "faults-preparing,faults-disks,faults-memory",
    )
}

#[test]
#[ignore = "boots three hosts"]
fn each_fault_at_the_switch_over_is_survived() -> Result<()> {
    run("migration_switch_over", "faults-switch-over,faults-nfs")
}

#[test]
#[ignore = "a soak test"]
fn soak_twenty_round_trips_with_local_disks() -> Result<()> {
    run("migration_round_trips", "twenty-trips")
}

#[test]
fn a_busy_vm_moves_with_its_local_disks() -> Result<()> {
    lab_test("migration_local", async |lab| {
        let machines = lab.machines(2)?;
        let mut fixture = Fixture::on(lab, machines).await?;
        fixture.migrate(0).await?;
        ensure_streams(&fixture, "kernel", 1).await?;
        // A scrape leaves out a VM that does not answer within a second, as on a busy machine.
        let steps = eventually("the VM reports its migration", secs(60), async || {
            let metrics = fixture.api.metrics_get().await?;
            let samples = metrics.lines();
            let steps: Vec<_> = samples
                .filter(|it| it.starts_with("lqx_vm_migration_"))
                .collect();
            let steps = steps.join("\n");
            for expected in ["daemon-commit", "injected_frames"] {
                ensure!(steps.contains(expected), "no {expected}");
            }
            Ok(Some(steps))
        })
        .await?;
        println!("{steps}");
        // The guest needs nothing from its source host any more.
        fixture.lab.appliances()[1].machine.cut_power()?;
        fixture.workload.verify().await
    })
}

/// Checks that host 0 has had at least so many streams with this encryption.
async fn ensure_streams(fixture: &Fixture<'_>, encryption: &str, count: u8) -> Result<()> {
    let metrics = fixture.api.metrics_get().await?;
    let sample = format!("lqx_migration_streams_total{{encryption=\"{encryption}\"}} ");
    let counted = metrics.lines().find_map(|line| line.strip_prefix(&sample));
    let counted = counted.and_then(|text| text.parse::<u8>().ok());
    ensure!(counted >= Some(count), "{sample}is {counted:?}");
    Ok(())
}

/// The VM starts on a release, moves to a host of this build, and returns.
#[test]
#[ignore = "needs a built release"]
fn a_busy_vm_moves_between_releases_in_both_directions() -> Result<()> {
    let older = Older::find()?;
    lab_test_within("migration_between_releases", secs(2400), async |lab| {
        let machines = lab.machines_with(2, &older.dist.join("initrd.lz4"))?;
        let mut fixture = Fixture::on(lab, machines).await?;
        fixture.wait_until_eligible(0).await?;
        let initrd = fixture.lab.file("initrd");
        let updated = &mut fixture.lab.appliances()[0];
        let disk = updated.machine.disk()?;
        updated.machine.cut_power()?;
        updated.switch_on_with(direct_boot(&initrd, &artifacts::initrd()?, &disk)?)?;
        updated.ready(BOOT).await?;
        hosts_up(updated, 2).await?;
        fixture.api = updated.api.clone();
        fixture.without_agent = Some(1);
        // Registering after a reboot fails the migrations that were already sent to the host.
        eventually("the updated host has registered", BOOT, async || {
            let log = fixture.api.system_logs(None).await?.items;
            let has_registered = log.iter().any(|it| it.message.contains("host registered"));
            Ok(has_registered.then_some(()))
        })
        .await?;
        fixture.migrate(0).await?;
        fixture.migrate(1).await?;
        ensure_streams(&fixture, "kernel", 2).await
    })
}

/// The first round trip moves raw disks, and the others qcow2 overlays on a snapshot.
async fn round_trips(fixture: &mut Fixture<'_>, count: usize) -> Result<()> {
    let mut downtimes = Vec::new();
    for trip in 0..count {
        for to in [trip % 2, 2] {
            downtimes.extend(fixture.migrate(to).await?.downtime_ms);
        }
        if trip == 0 {
            let snapshot = SnapshotCreate::new("first".parse()?);
            let taken = fixture.api.vm_snapshot_take(fixture.vm, &snapshot).await?;
            fixture.api.task_wait(taken.task, secs(180)).await?;
        }
    }
    downtimes.sort_unstable();
    let accelerator = fixture.lab.appliance()?.machine.accelerator();
    println!("downtimes in ms with {accelerator}: {downtimes:?}");
    Ok(())
}

/// A cancelled migration leaves the VM on its source.
async fn cancellation(fixture: &mut Fixture<'_>) -> Result<()> {
    fixture.add_ballast(8).await?;
    let task = fixture.begin(0, Some(BANDWIDTH_MIN)).await?;
    eventually("the task shows bytes left and an ETA", BOOT, async || {
        let status = fixture.api.task_get(task, None).await?.migration;
        Ok(status.filter(|status| status.progress.bytes_left > 0 && status.eta_ms.is_some()))
    })
    .await?;
    fixture.api.vm_migrate_cancel(fixture.vm).await?;
    let task = fixture.outcome(task).await?;
    ensure!(matches!(task.phase, TaskPhase::Failed { .. }), "{task:?}");
    fixture.check_runs_on(fixture.owner).await?;
    fixture.migrate(0).await.map(drop)
}

/// Maintenance evacuates the VM live, although the source's daemon is killed meanwhile.
async fn evacuation(fixture: &mut Fixture<'_>) -> Result<()> {
    fixture.add_ballast(8).await?;
    let (from, source) = (fixture.owner, fixture.hosts[fixture.owner].id);
    for host in 0..from {
        fixture.wait_until_eligible(host).await?;
    }
    let plan = fixture.api.host_evacuation_plan(source).await?;
    let [planned] = &plan.vms[..] else {
        bail!("expected one VM in {plan:?}");
    };
    ensure!(planned.method == EvacuationMethod::Live, "{plan:?}");
    let mut hosts = fixture.hosts[..from].iter();
    let to = hosts.position(|host| planned.to.as_ref() == Some(&host.name));
    let to = to.with_context(|| format!("no other host is in {plan:?}"))?;

    let [daemon] = fixture.processes(from, DAEMON)?[..] else {
        bail!("expected one daemon");
    };
    let on = MaintenanceSet { on: true };
    fixture.api.host_maintenance_set(source, &on).await?;
    eventually("the destination has a VM process", BOOT, async || {
        Ok(fixture.processes(to, VMM)?.pop())
    })
    .await?;
    fixture.lab.appliances()[from].agent()?.kill(daemon)?;
    let to = eventually("the VM is evacuated", secs(600), async || {
        Ok(Some(fixture.assigned_host().await?).filter(|host| *host != from))
    })
    .await?;
    fixture.check_runs_on(to).await?;
    fixture.lab.appliances()[from].ready(BOOT).await?;
    let off = MaintenanceSet { on: false };
    fixture.api.host_maintenance_set(source, &off).await?;
    Ok(())
}

#[test]
#[ignore = "full tier"]
fn a_rolling_update_does_not_reboot_the_guest() -> Result<()> {
    lab_test_within("migration_update", secs(3600), async |lab| {
        let arguments = format!("{RAFT_ARGUMENTS} {KERNEL_ARGUMENTS}");
        let old = Release::make(lab.folder(), "9.1.0", &arguments, false)?;
        let new = Release::make(lab.folder(), "9.2.0", &arguments, false)?;
        let machines = lab.machines_with_firmware(3, &old.disk()?)?;
        let mut fixture = Fixture::on(lab, machines).await?;
        fixture.wait_until_eligible(0).await?;
        let lqx = Lqx::find(fixture.lab)?;
        lqx.login(fixture.lab, 0)?;
        lqx.ends(0, &format!("cluster update {} --reboot", new.uki.display()))?;
        for appliance in fixture.lab.appliances() {
            appliance.ready(BOOT).await?;
            let health = appliance.api.health_get().await?;
            ensure!(health.version == "9.2.0", "{health:?}");
        }
        fixture.workload.verify().await
    })
}
