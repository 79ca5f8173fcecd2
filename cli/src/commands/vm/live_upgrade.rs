//! `lqx vm live-upgrade`.

use std::time::Duration;

use api::backups::{VmBackup, VmBackupPhase};
use api::client::Client;
use api::names::Ref;
use api::vms::VmPhase;
use clap::Args;
use serde_json::json;

use crate::args::seconds;
use crate::commands::backup::running::wait_for_backups;
use crate::failure::Failure;
use crate::output::Output;

#[derive(Debug, Args)]
pub(crate) struct LiveUpgrade {
    /// VM names or IDs
    #[arg(required_unless_present = "host")]
    vms: Vec<Ref>,
    /// Upgrade all running VMs on this host
    #[arg(long, conflicts_with = "vms")]
    host: Option<Ref>,
    /// Wait this long for a VM's running backup
    #[arg(long, default_value = "1800", value_name = "SECONDS", value_parser = seconds)]
    backup_timeout: Duration,
}

/// Upgrades one VM at a time and stops at the first failure.
pub(super) async fn run(
    client: &Client,
    LiveUpgrade {
        mut vms,
        host,
        backup_timeout,
    }: LiveUpgrade,
    output: Output,
) -> Result<(), Failure> {
    if let Some(host) = host {
        let host = client.host_get(&host).await?.id;
        let all = client.vm_list().await?.items.into_iter();
        let run = all.filter(|vm| vm.host == host && vm.phase == VmPhase::Running);
        vms = run.map(|vm| Ref::Name(vm.name)).collect();
    }
    let (mut results, mut lines) = (Vec::new(), Vec::new());
    for vm in vms {
        let id = client.vm_get(&vm).await?.id;
        let is_running = |it: &VmBackup| it.vm == id && it.phase == VmBackupPhase::Running;
        if let Some(backup) = wait_for_backups(client, backup_timeout, is_running).await? {
            return Err(Failure::Timeout(format!(
                "VM {vm} was not upgraded because {backup} has not finished; \
                 wait for the task or cancel it, then run this command again"
            )));
        }
        let pause_us = client.vm_renew(&vm).await?.pause_us;
        results.push(json!({ "vm": vm, "pause_us": pause_us }));
        let pause = pause_us as f64 / 1000.0;
        lines.push(format!("VM {vm} upgraded; downtime {pause:.1} ms"));
    }
    if lines.is_empty() {
        lines.push("no VMs are running on that host".to_owned());
    }
    output.object(&results, lines.join("\n"))
}
