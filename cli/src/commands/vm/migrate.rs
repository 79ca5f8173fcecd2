//! `lqx vm migrate` and `lqx vm move`.

use std::time::Duration;

use api::client::{Client, ClientError};
use api::ids::TaskId;
use api::migration::{BANDWIDTH_MIN, Migration, MigrationPhase, VmMigrate};
use api::names::Ref;
use api::tasks::{Task, TaskPhase};
use api::vms::{Vm, VmMove};
use clap::Args;
use indicatif::ProgressBar;

use crate::args::seconds;
use crate::failure::Failure;
use crate::names::{Kind, Names};
use crate::output::{Details, Output, duration, note};
use crate::size;
use crate::waiting::retry;

#[derive(Debug, Args)]
#[command(after_help = "\
Ctrl-C cancels the migration. Set the downtime target with `lqx vm set VM --max-downtime MS`.

Examples:
  lqx vm migrate web --dry-run
  lqx vm migrate web --to host-2 --bandwidth 200M")]
pub(crate) struct Migrate {
    /// VM name or ID
    vm: Ref,
    /// Destination host [default: automatic placement]
    #[arg(long, value_name = "HOST")]
    to: Option<Ref>,
    /// Destination pool for the VM's LVM volumes [default: the LVM pool with the most free space]
    #[arg(long, conflicts_with = "dry_run")]
    pool: Option<Ref>,
    /// Delete the snapshots that include an LVM volume, once the VM has migrated
    #[arg(long, conflicts_with = "cancel")]
    drop_snapshots: bool,
    /// Only check the destinations; exit with status 1 if the VM cannot migrate
    #[arg(long)]
    dry_run: bool,
    /// Bandwidth limit in bytes per second, such as 200M [default: unlimited]
    #[arg(long, value_name = "RATE", value_parser = bandwidth)]
    bandwidth: Option<u64>,
    /// Cancel the VM's current migration, which is possible until the switch-over
    #[arg(long, conflicts_with_all = ["to", "pool", "dry_run", "bandwidth"])]
    cancel: bool,
    /// Return as soon as the migration has started
    #[arg(long)]
    no_wait: bool,
    /// Maximum time to wait; the migration continues after a timeout [default: no limit]
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    timeout: Option<Duration>,
}

#[derive(Debug, Args)]
#[command(after_help = "Cancel the copy of local disks with `lqx vm migrate VM --cancel`.")]
pub(crate) struct Move {
    /// VM name or ID
    vm: Ref,
    /// Destination host [default: automatic placement]
    #[arg(long, value_name = "HOST")]
    to: Option<Ref>,
    /// Destination pool for the VM's LVM volumes [default: the LVM pool with the most free space]
    #[arg(long)]
    pool: Option<Ref>,
    /// Delete the snapshots that include an LVM volume, once the VM has moved
    #[arg(long)]
    drop_snapshots: bool,
    /// Return as soon as the copy of local disks has started
    #[arg(long)]
    no_wait: bool,
}

pub(super) async fn move_stopped(
    client: &Client,
    options: Move,
    output: Output,
) -> Result<(), Failure> {
    let request = VmMove {
        host: options.to,
        pool: options.pool,
        drop_snapshots: options.drop_snapshots,
    };
    let mut vm = client.vm_move(&options.vm, &request).await?;
    if let Some(task) = vm.migration_task {
        if options.no_wait {
            let text = format!("VM {}: move started; see `lqx task show {task}`", vm.name);
            return output.object(&vm, text);
        }
        follow(client, &vm, task).await?;
        vm = client.vm_get(vm.id).await?;
    }
    let names = Names::load(client, output, &[Kind::Host]).await?;
    let host = names.of(vm.host.0);
    output.object(&vm, format!("VM {} moved to {host}", vm.name))
}

fn bandwidth(text: &str) -> Result<u64, String> {
    let amount = text.trim().trim_end_matches("/s");
    if ["bit", "bps", "Mb", "Gb"]
        .iter()
        .any(|unit| amount.ends_with(unit))
    {
        return Err("specify bytes per second, not bits: 1 Gbit/s is about 119M".to_owned());
    }
    match size::amount(amount)? {
        ..BANDWIDTH_MIN => Err("the minimum is 1M; include a unit, as in 200M".to_owned()),
        rate => Ok(rate),
    }
}

pub(super) async fn run(client: &Client, options: Migrate, output: Output) -> Result<(), Failure> {
    let vm = client.vm_get(&options.vm).await?;
    let name = &vm.name;
    if options.cancel {
        let accepted = client.vm_migrate_cancel(&vm.name).await?;
        let task = client.task_get(accepted.task, None).await?;
        return output.object(&task, format!("VM {name}: migration cancelled"));
    }
    if options.dry_run {
        let to = match &options.to {
            Some(to) => Some(client.host_get(to).await?),
            None => None,
        };
        return dry_run(client, &vm, to, options.drop_snapshots, output).await;
    }
    let names = Names::load(client, output, &[Kind::Host]).await?;
    // Installed before the request, so that an early Ctrl-C also cancels.
    let mut interrupt =
        crate::platform::interrupts().map_err(Failure::here("could not handle Ctrl-C"))?;
    let request = VmMigrate {
        to: options.to,
        bytes_per_second: options.bandwidth,
        pool: options.pool,
        drop_snapshots: options.drop_snapshots,
    };
    let id = client.vm_migrate(&vm.name, &request).await?.task;
    if options.no_wait {
        let text = format!("VM {name}: migration started; see `lqx task show {id}`");
        return output.object(&client.task_get(id, None).await?, text);
    }
    let cancel = async {
        interrupt.recv().await;
        note("cancelling the migration; press Ctrl-C again to stop waiting");
        let request = async {
            if let Err(error) = retry(async || client.vm_migrate_cancel(&vm.name).await).await {
                note(&format!("could not cancel: {error}"));
            }
            std::future::pending().await
        };
        tokio::select! { _ = interrupt.recv() => {}, () = request => {} }
    };
    let unfinished = format!("the migration may still be running; see `lqx task show {id}`");
    let task = tokio::select! {
        task = follow(client, &vm, id) => task?,
        () = cancel => return Err(Failure::Ended(format!("interrupted; {unfinished}"))),
        () = tokio::time::sleep(options.timeout.unwrap_or(Duration::MAX)) => {
            return Err(Failure::Timeout(format!("timed out; {unfinished}")));
        }
    };
    let summary = task
        .migration
        .iter()
        .map(|migration| format!(" {}", describe(migration, &names)));
    output.object(
        &task,
        format!("VM {name} migrated{}", summary.collect::<String>()),
    )
}

async fn dry_run(
    client: &Client,
    vm: &Vm,
    to: Option<api::hosts::Host>,
    drop_snapshots: bool,
    output: Output,
) -> Result<(), Failure> {
    let mut plan = client.vm_migration_plan(vm.id).await?;
    if let Some(other) = plan.without_snapshots.clone().filter(|_| drop_snapshots) {
        (plan.to, plan.blocker, plan.hosts) = (other.to, other.blocker, other.hosts);
    }
    if let Some(to) = to {
        plan.hosts.retain(|verdict| verdict.host == to.id);
        match plan.hosts.first() {
            Some(verdict) => plan.blocker.clone_from(&verdict.blocker),
            None if plan.blocker.is_some() => {}
            None => {
                return Err(Failure::Ended(format!(
                    "{} is the VM's current host, or not a cluster member",
                    to.name
                )));
            }
        }
        plan.to = plan.blocker.is_none().then_some(to.name);
    }
    let mut details = Details::default();
    details
        .add(
            "Destination",
            plan.to.as_ref().map_or("none", |to| to.as_str()),
        )
        .joined("Disks to copy", &plan.local_volumes);
    if let Some(other) = &plan.without_snapshots {
        details.joined("Snapshots to drop", &other.snapshots_to_drop);
    }
    for host in &plan.hosts {
        let verdict = match (&host.blocker, &host.pool) {
            (Some(blocker), _) => blocker.message.clone(),
            (None, Some(pool)) => format!("compatible; LVM volumes go to pool {pool}"),
            (None, None) => "compatible".to_owned(),
        };
        details.add(&format!("Host {}", host.name), verdict);
    }
    output.object(&plan, details)?;
    plan.blocker.map_or(Ok(()), |blocker| {
        Err(ClientError::TaskFailed(blocker).into())
    })
}

/// Shows progress until the task ends: live on a terminal, otherwise as one line per phase.
async fn follow(client: &Client, vm: &Vm, id: TaskId) -> Result<Task, Failure> {
    let bar = ProgressBar::new_spinner();
    bar.enable_steady_tick(Duration::from_millis(120));
    let mut phase = None;
    loop {
        let task = retry(async || client.task_get(id, Some(Duration::from_secs(1))).await).await?;
        match task.phase {
            TaskPhase::Succeeded => return Ok(task),
            TaskPhase::Failed { error } => return Err(ClientError::TaskFailed(error).into()),
            TaskPhase::Running => {}
        }
        if let Some(migration) = &task.migration {
            let line = format!("VM {}: {}", vm.name, status(migration));
            if bar.is_hidden() && phase != Some(migration.progress.phase) {
                note(&line);
            }
            phase = Some(migration.progress.phase);
            bar.set_message(line);
        }
    }
}

/// The hosts of a migration, and its progress or result.
pub(crate) fn describe(migration: &Migration, names: &Names) -> String {
    let (from, to) = (names.of(migration.from.0), names.of(migration.to.0));
    format!("from {from} to {to}: {}", status(migration))
}

fn status(migration: &Migration) -> String {
    let progress = &migration.progress;
    let sent = format!("{} sent", size::bytes(progress.bytes_sent));
    let activity = match progress.phase {
        MigrationPhase::Preparing => return "preparing the destination".to_owned(),
        MigrationPhase::Disks => "copying disks".to_owned(),
        MigrationPhase::Memory => format!("copying memory (round {})", progress.rounds),
        MigrationPhase::SwitchOver => return "switching over".to_owned(),
        MigrationPhase::Completed if migration.downtime_ms.is_none() => {
            return "disks copied".to_owned();
        }
        MigrationPhase::Completed => {
            let mut parts =
                Vec::from_iter(migration.downtime_ms.map(|ms| format!("downtime {ms} ms")));
            parts.extend(
                migration
                    .total_ms
                    .map(|ms| format!("total {:.1} s", ms as f64 / 1000.0)),
            );
            parts.push(format!("{sent} in {} round(s)", progress.rounds));
            return parts.join(", ");
        }
    };
    let mut text = format!(
        "{activity}, {sent}, {} left",
        size::bytes(progress.bytes_left)
    );
    if let Some(eta) = migration.eta_ms {
        text += &format!(
            ", {}/s, ETA {}",
            size::bytes(progress.bytes_per_second),
            duration(eta.div_ceil(1000))
        );
    }
    if progress.throttle_percent > 0 {
        text += &format!(", guest throttled by {} %", progress.throttle_percent);
    }
    text
}

#[cfg(test)]
mod tests {
    use api::ids::HostId;
    use api::migration::MigrationProgress;

    use super::*;

    #[test]
    fn bandwidth_is_in_bytes_and_never_guessed() {
        assert_eq!(bandwidth("200M"), Ok(200 << 20));
        assert_eq!(bandwidth("1.5 GiB/s"), Ok(3 << 29));
        assert!(bandwidth("200").unwrap_err().contains("unit"));
        for bits in ["1Gbit", "100Mbps", "10 Gb/s"] {
            assert!(bandwidth(bits).unwrap_err().contains("not bits"));
        }
    }

    #[test]
    fn progress_shows_the_remainder_the_eta_and_throttling() {
        let progress = MigrationProgress {
            phase: MigrationPhase::Memory,
            rounds: 3,
            bytes_sent: 3 << 29,
            bytes_left: 250 << 20,
            bytes_per_second: 100 << 20,
            throttle_percent: 20,
        };
        let migration = Migration {
            from: HostId::mint(),
            to: HostId::mint(),
            progress,
            eta_ms: Some(2500),
            total_ms: None,
            downtime_ms: None,
        };
        assert_eq!(
            status(&migration),
            "copying memory (round 3), 1.5 GiB sent, 250 MiB left, 100 MiB/s, ETA 3 s, \
             guest throttled by 20 %"
        );
    }
}
