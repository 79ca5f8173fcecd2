//! `lqx host update --live`.

use std::time::{Duration, Instant};

use api::boot::HostBoot;
use api::client::Client;
use api::hosts::HostUpdate;
use api::names::Ref;

use crate::failure::Failure;
use crate::output::{Output, note};

/// Longer than a trial, and than the live upgrade of one VM.
const PROGRESS_WITHIN: Duration = Duration::from_secs(360);
const POLL_EVERY: Duration = Duration::from_millis(500);

/// Activates a staged update, and waits for its trial and for the upgrades of the VMs.
pub(super) async fn run(
    client: &Client,
    host: &Ref,
    update: &HostUpdate,
    output: Output,
) -> Result<(), Failure> {
    if client.host_boot_get(host).await?.platform.is_none() {
        return Err(Failure::Ended(format!(
            "version {} has no live updates; use `lqx host reboot` to start {}",
            update.running, update.next
        )));
    }
    match client
        .host_update_activate(host)
        .await
        .map_err(Failure::from)
    {
        Ok(_) => {}
        // A host without quorum and a forwarded request whose reply is lost have the same code.
        Err(failure) if failure.is_transient() => {
            note(&format!("{failure}; waiting in case the update started"));
        }
        Err(failure) => return Err(failure),
    }
    let status = wait(client, host, &update.next).await?;
    let mut lines = vec![format!("host {host} runs {} without a reboot", update.next)];
    let failed = status.failed_vm_upgrades.iter();
    lines.extend(failed.map(|vm| format!("not live-upgraded: {vm}")));
    output.object(&status, lines.join("\n"))
}

async fn wait(client: &Client, host: &Ref, version: &str) -> Result<HostBoot, Failure> {
    let (mut pending, mut progressed) = (0, Instant::now());
    while progressed.elapsed() < PROGRESS_WITHIN {
        tokio::time::sleep(POLL_EVERY).await;
        let status = match client.host_boot_get(host).await.map_err(Failure::from) {
            Err(failure) if failure.is_transient() => continue,
            other => other?,
        };
        if let Some(cause) = &status.last_rollback {
            return Err(Failure::Ended(format!(
                "host {host} rolled back from {cause}"
            )));
        }
        if status.running == version && !status.on_trial && status.pending_vm_upgrades == 0 {
            return Ok(status);
        }
        if status.pending_vm_upgrades != pending {
            (pending, progressed) = (status.pending_vm_upgrades, Instant::now());
        }
    }
    Err(Failure::Timeout(format!(
        "host {host} has not finished its update; check `lqx host boot-status`"
    )))
}
