//! `lqx host`.

mod boot;
mod health;
pub(super) mod join;
mod live_update;
pub(super) mod maintenance;
mod memory_tier;
mod network;
mod options;
pub(super) mod plan;
mod sensors;
mod show;

use std::path::{Path, PathBuf};

use api::FaultCode;
use api::affinity::ZoneSet;
use api::client::Client;
use api::costs::PlannedRequest;
use api::hosts::{HostRename, HostUpdate};
use api::ids::ExportId;
use api::names::{Name, Ref};
use api::system::{PowerAction, PowerRequest};
use clap::Subcommand;
use serde_json::json;

use crate::config::Profile;
use crate::failure::Failure;
use crate::output::{Output, note, time};
use crate::terminal::confirm_on_terminal;
use crate::waiting::bytes_bar;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List hosts, including those awaiting approval
    List,
    /// Show a host's state, hardware and evacuation progress
    Show {
        /// Host name or ID
        host: Ref,
    },
    /// Add a newly installed host to this cluster
    Add(join::Add),
    /// Join a newly installed host to a cluster without logging in
    Join(join::Join),
    /// Approve a pending host; this needs the code that its console shows
    Approve {
        /// Host name or ID
        host: Ref,
        /// The code on the host's console [default: ask]
        #[arg(long)]
        code: Option<String>,
    },
    /// Manage join tokens, which admit hosts without approval
    #[command(subcommand)]
    Token(join::Token),
    /// Enter or exit maintenance mode, which evacuates the host's VMs
    Maintenance(maintenance::Maintenance),
    /// Manage the disk that holds the cold memory of a host's guests
    #[command(subcommand)]
    MemoryTier(memory_tier::Command),
    /// Show or change a host's options, such as its NTP servers
    Options(options::Options),
    /// Show or change a host's power policy and core scheduling
    Performance(options::Performance),
    /// Show or change a host's static routes and HTTP proxy
    Routing(options::Routing),
    /// Allow thin volumes on a host's local storage, up to a percentage of its capacity
    #[command(after_help = "Examples:\n  lqx host overcommit host-1 200")]
    Overcommit(super::space::Overcommit),
    /// Show a host's time synchronization status
    Clock {
        /// Host name or ID
        host: Ref,
    },
    /// List the VM and volume exports that a host is serving, or cancel one
    Exports {
        /// Host name or ID
        host: Ref,
        /// Cancel the export with this ID
        #[arg(long, value_name = "ID")]
        cancel: Option<ExportId>,
    },
    /// Rename a host
    Rename {
        /// Host name or ID
        host: Ref,
        /// New name
        name: Name,
    },
    /// Assign a host to a failure zone, such as a rack or a room
    Zone {
        /// Host name or ID
        host: Ref,
        /// Zone name; omit it to clear the zone
        zone: Option<Name>,
    },
    /// Show or change a host's addresses, uplinks and interfaces
    Network(network::Command),
    /// Show a host's disk health, last kernel crash and state partition space
    Health {
        /// Host name or ID
        host: Ref,
    },
    /// Show a host's power supplies, fans, temperatures and memory errors
    Sensors(sensors::Options),
    /// Show a host's log
    #[command(alias = "log")]
    Logs {
        /// Host name or ID [default: the connected host]
        host: Option<Ref>,
    },
    /// Install an update that takes effect at the host's next boot
    Update {
        /// Host name or ID
        host: Ref,
        /// System image (limiquantix.efi)
        file: PathBuf,
        /// Start the update now, without a reboot, and live-upgrade the VMs
        #[arg(long)]
        live: bool,
    },
    #[command(flatten)]
    Boot(boot::Command),
    /// Reboot a host; its guests are shut down and started again, HA-protected ones possibly on
    /// other hosts
    #[command(alias = "restart")]
    Reboot {
        /// Host name or ID; optional only if there is one host
        host: Option<Ref>,
        /// Continue even if the cluster loses its quorum, a pool or pending writes, or a guest its power
        #[arg(long)]
        force: bool,
    },
    /// Shut down a host's guests and power it off; HA-protected VMs restart on other hosts
    #[command(alias = "shutdown")]
    PowerOff {
        /// Host name or ID; optional only if there is one host
        host: Option<Ref>,
        /// Continue even if the cluster loses its quorum, a pool or pending writes, or a guest its power
        #[arg(long)]
        force: bool,
    },
    /// Remove a host from the cluster, or reject a pending host
    Delete {
        /// Host name or ID
        host: Ref,
        /// Remove an unreachable host and abandon the VMs and data that only it holds
        #[arg(long)]
        force: bool,
        /// Show what is in the way or would be lost, and change nothing
        #[arg(long)]
        dry_run: bool,
    },
}

pub(super) async fn run(
    profile: Profile<'_>,
    command: Command,
    output: Output,
) -> Result<(), Failure> {
    let client = || profile.client();
    match command {
        Command::List => show::list(&client()?, output).await,
        Command::Show { host } => show::run(&client()?, &host, output).await,
        Command::Add(host) => join::add(&client()?, host, output).await,
        Command::Join(options) => join::run(options, output).await,
        Command::Approve { host, code } => {
            let code = code.map_or_else(
                || crate::terminal::answer("Code on the host's console", "--code"),
                Ok,
            )?;
            let host = client()?
                .host_approve(host, &api::hosts::HostApproval { code })
                .await?;
            output.object(&host, format!("host {} approved", host.name))
        }
        Command::Token(command) => join::token(&client()?, command, output).await,
        Command::Maintenance(options) => maintenance::run(&client()?, options, output).await,
        Command::MemoryTier(command) => memory_tier::run(&client()?, command, output).await,
        Command::Overcommit(limit) => limit.of_host(&client()?, output).await,
        Command::Options(change) => options::run(&client()?, change, output).await,
        Command::Performance(change) => options::performance(&client()?, change, output).await,
        Command::Routing(change) => options::routing(&client()?, change, output).await,
        Command::Clock { host } => options::clock(&client()?, &host, output).await,
        Command::Exports { host, cancel } => {
            super::export::of_host(&client()?, &host, cancel, output).await
        }
        Command::Rename { host, name } => {
            let renamed = client()?.host_rename(&host, &HostRename { name }).await?;
            output.object(&renamed, format!("host {host} renamed to {}", renamed.name))
        }
        Command::Zone { host, zone } => {
            let host = client()?.host_zone_set(&host, &ZoneSet { zone }).await?;
            let text = match &host.zone {
                Some(zone) => format!("host {} is in zone {zone}", host.name),
                None => format!("host {} has no zone", host.name),
            };
            output.object(&host, text)
        }
        Command::Network(command) => network::run(&client()?, command, output).await,
        Command::Health { host } => health::run(&client()?, &host, output).await,
        Command::Sensors(options) => sensors::run(&client()?, options, output).await,
        Command::Logs { host } => {
            let lines = match host {
                Some(host) => client()?.host_logs(host).await?.items,
                None => client()?.system_logs(None).await?.items,
            };
            output.list(&lines, &["time", "level", "message"], |line| {
                vec![time(line.at), line.level.clone(), line.message.clone()]
            })
        }
        Command::Update { host, file, live } => {
            let update = install_update(&client()?, &host, &file).await?;
            let HostUpdate { running, next } = &update;
            if live && running != next {
                return live_update::run(&client()?, &host, &update, output).await;
            }
            let text = match running == next {
                true => format!("host {host} runs {next} already"),
                false => {
                    format!("host {host} runs {running}; use `lqx host reboot` to start {next}")
                }
            };
            output.object(&update, text)
        }
        Command::Boot(command) => boot::run(&client()?, command, output).await,
        Command::Reboot { host, force } => {
            power(&client()?, host, PowerAction::Reboot, force, output).await
        }
        Command::PowerOff { host, force } => {
            power(&client()?, host, PowerAction::PowerOff, force, output).await
        }
        Command::Delete {
            host,
            force,
            dry_run,
        } => delete(&client()?, &host, force, dry_run, output).await,
    }
}

async fn delete(
    client: &Client,
    host: &Ref,
    force: bool,
    dry_run: bool,
    output: Output,
) -> Result<(), Failure> {
    // This is why a removal without force would be refused. A host that waits to join has no actions.
    let mut actions = Vec::new();
    if dry_run || force {
        match client.host_actions(host).await {
            Err(error) if !dry_run && error.code() == Some(api::ErrorCode::NotFound) => {}
            list => actions = list?.items,
        }
    }
    let removal = actions.into_iter().find(|it| it.action == "host_remove");
    let why_not = removal.as_ref().and_then(|it| it.why_not.clone());
    let forced = u8::from(force);
    let planned = PlannedRequest::new("host_remove", &[("host", host), ("force", &forced)]);
    if dry_run {
        super::dry_run::after_preview(client, planned).await?;
        return output.object(
            &removal,
            why_not.unwrap_or(format!("host {host} can be removed")),
        );
    }
    if let Some(why) = why_not {
        note(&format!("warning: {why}"));
        confirm_on_terminal("Remove the host by force?")?;
    } else {
        super::dry_run::confirm_losses(client, planned).await?;
    }
    let removed = client.host_remove(host, force).await?;
    let text = with_losses(format!("host {host} removed"), &removed.lost);
    output.object(&removed, text)
}

/// Appends the objects that were lost with removed hosts.
pub(super) fn with_losses(text: String, lost: &[String]) -> String {
    match lost {
        [] => text,
        lost => format!("{text}\nlost: {}", lost.join(", ")),
    }
}

/// Uploads a system image to the host's inactive boot slot.
async fn install_update(client: &Client, host: &Ref, file: &Path) -> Result<HostUpdate, Failure> {
    let source = tokio::fs::File::open(file)
        .await
        .map_err(Failure::reading(file))?;
    let len = source
        .metadata()
        .await
        .map_err(Failure::reading(file))?
        .len();
    let bar = bytes_bar(len, &format!("{host}: uploading"));
    let progress = bar.clone();
    let progress = Box::new(move |sent| progress.set_position(sent));
    let sent = client.host_update(host, source, len, Some(progress)).await;
    bar.finish_and_clear();
    Ok(sent?)
}

async fn power(
    client: &Client,
    host: Option<Ref>,
    action: PowerAction,
    force: bool,
    output: Output,
) -> Result<(), Failure> {
    let request = PowerRequest { action };
    let host = match host {
        Some(host) => Some(host),
        None => {
            let system = client.system_get().await?;
            if system.hosts > 1 {
                return Err(Failure::Usage(
                    "name the host; the cluster has several".to_owned(),
                ));
            }
            // A machine in install mode has no host ID, and no pool either.
            system.host.map(|id| Ref::Id(id.0))
        }
    };
    match host {
        Some(host) if force => client.host_power_force(&host, &request).await?,
        Some(host) => {
            client.host_power(&host, &request).await?;
            await_power(client, &host).await?;
        }
        None => client.system_power(&request).await?,
    }
    let text = match action {
        PowerAction::Reboot => "the host is rebooting",
        PowerAction::PowerOff => "the host is powering off",
    };
    output.object(&json!({ "action": action }), text)
}

/// Waits until a host has stopped its guests and goes down. Fails if it stays in service.
async fn await_power(client: &Client, host: &Ref) -> Result<(), Failure> {
    /// A host that misses this many polls in a row has gone down.
    const MISSES_MAX: u32 = 3;
    const ANSWER_WITHIN: std::time::Duration = std::time::Duration::from_secs(5);
    let (mut misses, mut polls) = (0, 0);
    while misses < MISSES_MAX {
        misses += 1;
        if let Ok(Ok(health)) =
            tokio::time::timeout(ANSWER_WITHIN, client.host_health_get(host)).await
        {
            let find = |code: FaultCode| health.conditions.iter().find(|it| it.code == code);
            if let Some(why) = find(FaultCode::PowerAbandoned) {
                return Err(Failure::Ended(format!("{}; {}", why.cause, why.next)));
            }
            let Some(progress) = find(FaultCode::StoppingGuests) else {
                break;
            };
            (misses, polls) = (0, polls + 1);
            if polls == 2 {
                crate::output::note(&progress.cause);
            }
        }
        tokio::time::sleep(crate::waiting::POLL_EVERY).await;
    }
    Ok(())
}
