//! `lqx cluster shutdown`.

use api::client::Client;
use api::shutdown::{ClusterShutdown, ShutdownHost, ShutdownPhase, ShutdownRequest};
use clap::Args;

use crate::failure::Failure;
use crate::output::{Output, joined, note};
use crate::terminal::confirmed;
use crate::waiting::{POLL_EVERY, retry};

/// A progress line names at most this many VMs.
const NAMES_MAX: usize = 5;

#[derive(Debug, Args)]
pub(crate) struct Shutdown {
    /// Power off a guest that has not shut down after this time [default: suspend it after 300]
    #[arg(long, value_name = "SECONDS")]
    guest_timeout: Option<u32>,
    /// Continue without unreachable hosts, which may stay powered on
    #[arg(long)]
    skip_unreachable: bool,
    /// After power-on, start only the VMs that have autostart
    #[arg(long)]
    leave_stopped: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Show the progress, or what a shutdown would do, and change nothing
    #[arg(long, conflicts_with_all = ["guest_timeout", "skip_unreachable", "leave_stopped"])]
    status: bool,
    /// Cancel the shutdown and start the VMs again
    #[arg(
        long,
        conflicts_with_all = ["guest_timeout", "skip_unreachable", "leave_stopped", "status"]
    )]
    cancel: bool,
}

pub(super) async fn run(
    client: &Client,
    options: &Shutdown,
    output: Output,
) -> Result<(), Failure> {
    let current = client.shutdown_get().await?;
    if options.status {
        return output.object(&current, describe(&current));
    }
    if options.cancel {
        let ended = client.shutdown_cancel().await?;
        return output.object(&ended, "The shutdown has ended.");
    }
    if current.phase == ShutdownPhase::Idle {
        note(&describe(&current));
        if !options.yes && !confirmed("Shut down all VMs and power off all hosts?")? {
            return Err(Failure::Usage(
                "not confirmed; use --yes to skip the prompt".to_owned(),
            ));
        }
    }
    let request = ShutdownRequest {
        guest_timeout_seconds: options.guest_timeout,
        skip_unreachable: options.skip_unreachable,
        leave_stopped: options.leave_stopped,
    };
    let started = client.shutdown_start(&request).await?;
    note("The shutdown continues even if this command is interrupted.");
    let last = follow(client, started).await?;
    output.object(&last, describe(&last))
}

/// Prints the progress until the hosts power off.
async fn follow(client: &Client, mut status: ClusterShutdown) -> Result<ClusterShutdown, Failure> {
    let mut shown = String::new();
    loop {
        match status.phase {
            ShutdownPhase::PoweringOff => return Ok(status),
            ShutdownPhase::Idle | ShutdownPhase::Starting => {
                return Err(Failure::Ended(
                    "the shutdown was cancelled, or the hosts have restarted".to_owned(),
                ));
            }
            ShutdownPhase::StoppingVms if !status.blockers.is_empty() => {
                return Err(Failure::Ended(format!(
                    "the shutdown is waiting for:\n  {}\nIt continues when you shut these guests \
                     down or run `lqx vm power-off`; `lqx cluster shutdown --cancel` ends it",
                    status.blockers.join("\n  ")
                )));
            }
            ShutdownPhase::StoppingVms | ShutdownPhase::ReleasingStorage => {}
        }
        let text = describe(&status);
        if text != shown {
            note(&text);
            shown = text;
        }
        tokio::time::sleep(POLL_EVERY).await;
        status = retry(async || client.shutdown_get().await).await?;
    }
}

fn describe(status: &ClusterShutdown) -> String {
    let hosts = |wanted: fn(&ShutdownHost) -> bool| {
        let hosts = status.hosts.iter().filter(|host| wanted(host));
        joined(hosts.map(|host| &host.name))
    };
    let up = status.vms.iter().filter(|vm| !vm.stopped);
    let up: Vec<&str> = up.map(|vm| vm.name.as_str()).collect();
    let mut lines = vec![match status.phase {
        ShutdownPhase::Idle => format!(
            "VMs to shut down, in this order: {}\nHosts to power off: {}",
            abridged(&up),
            hosts(|host| host.reachable)
        ),
        ShutdownPhase::StoppingVms => format!("Shutting down VMs: {}", abridged(&up)),
        ShutdownPhase::ReleasingStorage => {
            format!("Releasing shared storage: {}", hosts(|host| !host.released))
        }
        ShutdownPhase::PoweringOff => format!("Powering off: {}", hosts(|host| host.released)),
        ShutdownPhase::Starting => {
            "Waiting up to 5 minutes for all hosts to return; --cancel ends the wait.".to_owned()
        }
    }];
    let skips = status.request.is_some_and(|it| it.skip_unreachable);
    for host in &status.hosts {
        let name = &host.name;
        if let Some(warning) = &host.warning {
            lines.push(format!("Warning: host {name}: {warning}"));
        }
        lines.extend(match status.phase {
            _ if host.reachable || host.released => None,
            ShutdownPhase::Starting => None,
            _ if skips => Some(format!(
                "Host {name} is unreachable and may stay powered on."
            )),
            _ => Some(format!(
                "Host {name} is unreachable; --skip-unreachable continues without it."
            )),
        });
    }
    lines.extend(status.blockers.iter().map(|it| format!("Blocked by: {it}")));
    lines.join("\n")
}

fn abridged(names: &[&str]) -> String {
    match names.len() {
        0 => "none".to_owned(),
        1..=NAMES_MAX => names.join(", "),
        count => {
            let first = joined(names.iter().take(NAMES_MAX));
            format!("{first} and {} more", count - NAMES_MAX)
        }
    }
}

#[cfg(test)]
mod tests {
    use api::ids::{HostId, VmId};
    use serde_json::json;

    use super::*;

    #[test]
    fn the_preview_names_the_vms_the_hosts_and_the_obstacles() {
        let id = HostId::mint();
        let host = |name: &str, reachable: bool| json!({"host": id, "name": name, "reachable": reachable, "released": false});
        let vm = |n: u32| json!({"vm": VmId::mint(), "name": format!("vm{n}"), "host": id, "stopped": false});
        let vms: Vec<_> = (1..=7).map(vm).collect();
        let hosts = [host("alpha", true), host("beta", false)];
        let status = json!({
            "phase": "idle", "vms": vms, "hosts": hosts, "blockers": ["migrating VM `vm1`"],
        });
        assert_eq!(
            describe(&serde_json::from_value(status).unwrap()),
            "VMs to shut down, in this order: vm1, vm2, vm3, vm4, vm5 and 2 more\n\
             Hosts to power off: alpha\n\
             Host beta is unreachable; --skip-unreachable continues without it.\n\
             Blocked by: migrating VM `vm1`"
        );
    }
}
