//! Live migration of a guest that checksums its memory and disk and holds a TCP connection.

mod evidence;
mod faults;
mod figures;
mod fixture;
mod lvm;
mod workload;

use std::path::PathBuf;

use anyhow::{Result, bail, ensure};
use api::hosts::MaintenanceSet;
use api::migration::{BANDWIDTH_MIN, EvacuationMethod};
use api::snapshots::SnapshotCreate;
use api::tasks::TaskPhase;
use testbed::accel::KERNEL_ARGUMENTS;
use testbed::artifacts::dist;
use testbed::cluster::hosts_up;
use testbed::expect::{eventually, secs};
use testbed::lab::{BOOT, RAFT_ARGUMENTS, direct_boot, lab_test, lab_test_within};
use testbed::lqx::Lqx;
use testbed::needs;
use testbed::release::Release;

use self::fixture::{DAEMON, Fixture, Storage, VMM};

#[test]
fn a_busy_vm_moves_with_its_local_disks() -> Result<()> {
    lab_test("migration_local", async |lab| {
        let mut fixture = Fixture::new(lab, 2, Storage::Local).await?;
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

/// The VM starts on 0.2.0, moves to a host of this build, and returns.
#[test]
#[ignore = "needs another build: make testbed ONLY=between_releases LQX_OLDER=its/dist"]
fn a_busy_vm_moves_between_releases_in_both_directions() -> Result<()> {
    let name = "migration_between_releases";
    let Some(older) = std::env::var_os("LQX_OLDER").map(PathBuf::from) else {
        needs::skip(name, "LQX_OLDER names no other build");
        return Ok(());
    };
    lab_test_within(name, secs(2400), async |lab| {
        let machines = lab.machines_with(2, &older.join("initrd.lz4"))?;
        let mut fixture = Fixture::on(lab, machines, Storage::Local).await?;
        fixture.wait_until_eligible(0).await?;
        let initrd = fixture.lab.file("initrd");
        let updated = &mut fixture.lab.appliances()[0];
        let disk = updated.machine.disk()?;
        updated.machine.cut_power()?;
        updated.switch_on_with(direct_boot(&initrd, &dist("initrd.lz4")?, &disk)?)?;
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
        // 0.2.0 makes no offer, so each migration has three relayed streams.
        ensure_streams(&fixture, "daemon", 6).await
    })
}

/// The first round trip moves raw disks, and the others qcow2 overlays on a snapshot.
fn round_trips(name: &str, storage: Storage, count: usize) -> Result<()> {
    lab_test_within(name, secs(7200), async |lab| {
        let mut fixture = Fixture::new(lab, 3, storage).await?;
        let mut downtimes = Vec::new();
        for trip in 0..count {
            for to in [trip % 2, 2] {
                downtimes.extend(fixture.migrate(to).await?.downtime_ms);
            }
            if trip == 0 {
                let snapshot = SnapshotCreate {
                    name: "first".parse()?,
                    memory: false,
                    quiesce: None,
                    description: String::new(),
                };
                let taken = fixture.api.vm_snapshot_take(fixture.vm, &snapshot).await?;
                fixture.api.task_wait(taken.task, secs(180)).await?;
            }
        }
        downtimes.sort_unstable();
        let accelerator = fixture.lab.appliance()?.machine.accelerator();
        println!("downtimes in ms with {accelerator}: {downtimes:?}");
        Ok(())
    })
}

#[test]
#[ignore = "full tier"]
fn twenty_round_trips_with_local_disks() -> Result<()> {
    round_trips("migration_round_trips", Storage::Local, 20)
}

#[test]
#[ignore = "full tier"]
fn round_trips_on_nfs() -> Result<()> {
    round_trips("migration_nfs", Storage::Nfs, 2)
}

#[test]
#[ignore = "full tier"]
fn a_cancelled_migration_leaves_the_vm_on_its_source() -> Result<()> {
    lab_test("migration_cancel", async |lab| {
        let mut fixture = Fixture::new(lab, 2, Storage::Local).await?;
        let task = fixture.begin(0, Some(BANDWIDTH_MIN)).await?;
        eventually("the task shows bytes left and an ETA", BOOT, async || {
            let status = fixture.api.task_get(task, None).await?.migration;
            Ok(status.filter(|status| status.progress.bytes_left > 0 && status.eta_ms.is_some()))
        })
        .await?;
        fixture.api.vm_migrate_cancel(fixture.vm).await?;
        let task = fixture.outcome(task).await?;
        ensure!(matches!(task.phase, TaskPhase::Failed { .. }), "{task:?}");
        fixture.check_runs_on(1).await?;
        fixture.migrate(0).await.map(drop)
    })
}

#[test]
#[ignore = "full tier"]
fn maintenance_evacuates_live_across_a_daemon_restart() -> Result<()> {
    lab_test_within("migration_evacuation", secs(1800), async |lab| {
        let mut fixture = Fixture::new(lab, 2, Storage::Local).await?;
        fixture.wait_until_eligible(0).await?;
        let source = fixture.hosts[1].id;
        let plan = fixture.api.host_evacuation_plan(source).await?;
        let [planned] = &plan.vms[..] else {
            bail!("expected one VM in {plan:?}");
        };
        ensure!(planned.method == EvacuationMethod::Live, "{plan:?}");
        ensure!(
            planned.to.as_ref() == Some(&fixture.hosts[0].name),
            "{plan:?}"
        );

        let [daemon] = fixture.processes(1, DAEMON)?[..] else {
            bail!("expected one daemon");
        };
        let on = MaintenanceSet { on: true };
        fixture.api.host_maintenance_set(source, &on).await?;
        eventually("the destination has a VM process", BOOT, async || {
            Ok(fixture.processes(0, VMM)?.pop())
        })
        .await?;
        fixture.lab.appliances()[1].agent()?.kill(daemon)?;
        eventually("the VM is evacuated", secs(600), async || {
            Ok((fixture.assigned_host().await? == 0).then_some(()))
        })
        .await?;
        fixture.check_runs_on(0).await
    })
}

#[test]
#[ignore = "full tier"]
fn a_rolling_update_does_not_reboot_the_guest() -> Result<()> {
    lab_test_within("migration_update", secs(3600), async |lab| {
        let arguments = format!("{RAFT_ARGUMENTS} {KERNEL_ARGUMENTS}");
        let old = Release::make(lab.folder(), "0.1.0", &arguments, false)?;
        let new = Release::make(lab.folder(), "0.2.0", &arguments, false)?;
        let machines = lab.machines_with_firmware(3, &old.disk()?)?;
        let mut fixture = Fixture::on(lab, machines, Storage::Local).await?;
        fixture.wait_until_eligible(0).await?;
        let lqx = Lqx::find(fixture.lab)?;
        lqx.login(fixture.lab, 0)?;
        lqx.ends(0, &format!("cluster update {}", new.uki.display()))?;
        for appliance in fixture.lab.appliances() {
            appliance.ready(BOOT).await?;
            let health = appliance.api.health_get().await?;
            ensure!(health.version == "0.2.0", "{health:?}");
        }
        fixture.workload.verify().await
    })
}
