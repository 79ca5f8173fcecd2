//! `lqx host maintenance`, and the evacuation that a rolling update shares with it.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use api::FaultCode;
use api::client::Client;
use api::hosts::{Host, MaintenanceSet, StayingVm};
use api::ids::HostId;
use api::names::Ref;
use api::tasks::TaskKind;
use clap::{Args, ValueEnum};

use super::plan::Plan;
use crate::args::seconds;
use crate::failure::Failure;
use crate::output::{Output, note};
use crate::waiting::{POLL_EVERY, note_job, retry};

#[derive(Debug, Args)]
pub(crate) struct Maintenance {
    /// Enter or exit maintenance mode
    #[arg(value_name = "on|off", hide_possible_values = true)]
    switch: Switch,
    /// Host name or ID
    host: Ref,
    /// Only show the evacuation plan; exit with status 1 if VMs cannot be moved
    #[arg(long, conflicts_with = "wait")]
    dry_run: bool,
    /// Enter maintenance mode even if a replicated pool becomes unavailable without this host
    #[arg(long)]
    force: bool,
    /// Wait until the host is evacuated; exit with status 1 if VMs cannot be moved
    #[arg(long)]
    wait: bool,
    /// With --wait: stop waiting when no VM has been moving for this long
    #[arg(long, default_value = "1800", value_name = "SECONDS", value_parser = seconds)]
    timeout: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Switch {
    #[value(alias = "enter")]
    On,
    #[value(alias = "exit")]
    Off,
}

pub(super) async fn run(
    client: &Client,
    options: Maintenance,
    output: Output,
) -> Result<(), Failure> {
    let on = options.switch == Switch::On;
    if on {
        let plan = Plan::of(client, &client.host_get(&options.host).await?).await?;
        if options.dry_run {
            output.object(&plan, plan.text())?;
            return plan.check();
        }
        note(&plan.text());
    } else if options.dry_run {
        return Err(Failure::Usage(
            "--dry-run applies only to `maintenance on`".to_owned(),
        ));
    } else if options.force {
        return Err(Failure::Usage(
            "--force applies only to `maintenance on`".to_owned(),
        ));
    }
    let request = MaintenanceSet { on };
    let mut host = match options.force {
        true => client.host_maintenance_force(&options.host).await?,
        false => client.host_maintenance_set(&options.host, &request).await?,
    };
    if !on {
        return output.object(&host, format!("host {} exited maintenance mode", host.name));
    }
    let job = (TaskKind::HostEvacuate, host.id.0);
    note_job(client, |task| (task.kind, task.object) == job).await;
    if options.wait {
        host = wait_for_evacuation(client, host.id, options.timeout).await?;
    }
    let entered = format!("host {} is in maintenance mode", host.name);
    match remaining(&host) {
        [] => output.object(&host, format!("{entered} and has no running VMs")),
        vms if options.wait => Err(Failure::Ended(format!(
            "{entered}, but these VMs cannot be moved:{}",
            reasons(vms)
        ))),
        vms => output.object(
            &host,
            format!(
                "{entered}; remaining VMs (see `lqx host show`):{}",
                reasons(vms)
            ),
        ),
    }
}

/// Returns the host once no remaining VM can be moved, or none has been moving for `timeout`.
async fn wait_for_evacuation(
    client: &Client,
    id: HostId,
    timeout: Duration,
) -> Result<Host, Failure> {
    let (mut count, mut since) = (usize::MAX, Instant::now());
    let mut reported = BTreeSet::new();
    loop {
        let host = retry(async || client.host_get(id).await).await?;
        let (name, vms) = (&host.name, remaining(&host));
        if host.maintenance.is_none() {
            return Err(Failure::Ended(format!(
                "host {name} was taken out of maintenance mode during its evacuation"
            )));
        }
        if !vms.iter().any(will_move) {
            return Ok(host);
        }
        if vms.len() < count {
            (count, since) = (vms.len(), Instant::now());
            note(&format!("{name}: evacuating, {count} remaining"));
        }
        // While no VM is moving, the others are what the command waits for.
        let is_stalled = !vms.iter().any(is_leaving);
        for vm in vms.iter().filter(|vm| is_stalled || is_leaving(vm)) {
            let (cause, next) = (&vm.condition.cause, &vm.condition.next);
            let line = format!("{name}: VM {}: {cause}; {next}", vm.name);
            if reported.insert(line.clone()) {
                note(&line);
            }
        }
        if !is_stalled {
            since = Instant::now();
        } else if since.elapsed() > timeout {
            return Ok(host);
        }
        tokio::time::sleep(POLL_EVERY).await;
    }
}

/// Whether the VM is moving, or the cluster is waiting a limited time for its backup.
fn is_leaving(vm: &StayingVm) -> bool {
    vm.condition.code == FaultCode::LeavingHost
}

fn will_move(vm: &StayingVm) -> bool {
    matches!(
        vm.condition.code,
        FaultCode::WaitsToLeave | FaultCode::LeavingHost
    )
}

fn remaining(host: &Host) -> &[StayingVm] {
    host.maintenance.as_ref().map_or(&[], |mode| &mode.staying)
}

/// One indented line per VM, each preceded by a line break.
fn reasons(vms: &[StayingVm]) -> String {
    vms.iter()
        .map(|vm| {
            format!(
                "\n  {}: {}; {}",
                vm.name, vm.condition.cause, vm.condition.next
            )
        })
        .collect()
}
