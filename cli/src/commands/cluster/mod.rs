//! `lqx cluster` and `lqx simulate`.

mod recovery;
mod shutdown;
mod update;
mod verify;

use std::net::Ipv4Addr;

use api::client::Client;
use api::failover::{LostVm, Reserve, ReserveSet};
use api::hosts::{HostPhase, Voting};
use api::names::{Name, Ref};
use api::placement::{ClusterAddressSet, Placement, PlacementSet};
use clap::Subcommand;
use serde_json::json;

use super::backup::configuration;
use super::session;
use crate::args::choices;
use crate::config::Profile;
use crate::failure::Failure;
use crate::output::{Details, Output, word};

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Show the cluster's membership and settings
    #[command(alias = "status")]
    Show,
    /// Update one host at a time: live, or with an evacuation and a reboot
    Update(update::Update),
    /// Test hosts, storage and networks with a built-in guest, and report measurements
    Verify(verify::Verify),
    /// Shut down all VMs and power off all hosts; the VMs restart after power-on
    Shutdown(shutdown::Shutdown),
    /// Show or set the failover reserve (HA admission control)
    Reserve {
        /// Number of host failures to reserve memory for; 0 disables the reserve
        hosts: Option<u32>,
    },
    /// Show or set the name that the dashboard shows for this cluster
    Name {
        /// New name
        name: Option<Name>,
    },
    /// Show or set the placement policy
    Placement {
        /// New policy; existing VMs are not moved
        placement: Option<Policy>,
    },
    /// Show or set the virtual IP address, which follows the leader
    Address {
        /// Unused IPv4 address on the management network
        address: Option<Ipv4Addr>,
        /// Remove the virtual IP address
        #[arg(long, conflicts_with = "address")]
        none: bool,
    },
    /// Rotate the API's certificate authority; other clients must pin the new fingerprint
    #[command(visible_alias = "rekey")]
    RotateCa,
    /// Save an encrypted backup of the cluster configuration, without disk contents
    Backup(recovery::Backup),
    /// Back up the configuration to a backup target on a schedule, or fetch it from there
    #[command(subcommand)]
    ScheduledBackup(configuration::Command),
    /// Test a configuration backup without touching storage, networks or sites
    CheckBackup(recovery::Backup),
    /// Restore a configuration backup onto a newly installed host; no VM is started
    Restore(recovery::Restore),
    /// Force quorum on one host after most hosts were permanently lost
    Recover(recovery::Recover),
    /// Show what to review after a restore or recovery
    RestoreReport,
    /// Resume expiry and clean-up after a restore or recovery
    ConfirmRestore {
        /// Confirm without a prompt
        #[arg(long)]
        yes: bool,
    },
}

choices!(Policy => Placement {
    /// Prefer the host with the most free memory
    Spread,
    /// Prefer the fullest host that has enough free memory
    Pack,
});

#[derive(Debug, Subcommand)]
pub(super) enum Simulate {
    /// Show where a host's VMs would restart if the host failed now
    HostLoss {
        /// Host name or ID
        host: Ref,
    },
}

pub(super) async fn run(
    profile: Profile<'_>,
    command: Command,
    output: Output,
) -> Result<(), Failure> {
    let client = || profile.client();
    match command {
        Command::ScheduledBackup(command) => configuration::run(profile, command, output).await,
        Command::Show => show(&client()?, output).await,
        Command::Update(options) => update::run(&client()?, &options, output).await,
        Command::Verify(options) => verify::run(client()?, &options, output).await,
        Command::Shutdown(options) => shutdown::run(&client()?, &options, output).await,
        Command::Reserve { hosts } => {
            let reserve = match hosts {
                Some(hosts) => client()?.reserve_set(&ReserveSet { hosts }).await?,
                None => client()?.reserve_get().await?,
            };
            output.object(
                &reserve,
                format!("failover reserve: {}", describe(&reserve)),
            )
        }
        Command::Name { name } => {
            let mut current = client()?.cluster_name_get().await?;
            if name.is_some() {
                current.name = name;
                client()?.cluster_name_set(&current).await?;
            }
            let name = current.name.as_ref().map_or("none", Name::as_str);
            output.object(&current, format!("cluster name: {name}"))
        }
        Command::Placement { placement } => {
            let policy = match placement.map(Placement::from) {
                Some(placement) => client()?.placement_set(&PlacementSet { placement }).await?,
                None => client()?.placement_get().await?,
            };
            output.object(
                &policy,
                format!("placement policy: {}", word(&policy.placement)),
            )
        }
        Command::Address { address, none } => {
            let current = match none || address.is_some() {
                true => {
                    client()?
                        .address_set(&ClusterAddressSet { address })
                        .await?
                }
                false => client()?.address_get().await?,
            };
            let text = match current.address {
                Some(address) => format!("virtual IP address: {address}"),
                None => "virtual IP address: none".to_owned(),
            };
            output.object(&current, text)
        }
        Command::RotateCa => session::rotate_ca(profile, output).await,
        Command::Backup(options) => recovery::backup(&client()?, options, output).await,
        Command::Restore(options) => recovery::restore(options, output).await,
        Command::CheckBackup(options) => recovery::check(&client()?, options, output).await,
        Command::RestoreReport => recovery::report(&client()?, output).await,
        Command::ConfirmRestore { yes } => recovery::confirm_restore(&client()?, yes, output).await,
        Command::Recover(options) => recovery::recover(options, output).await,
    }
}

async fn show(client: &Client, output: Output) -> Result<(), Failure> {
    let hosts = client.host_list().await?.items;
    let reserve = client.reserve_get().await?;
    let placement = client.placement_get().await?.placement;
    let address = client.address_get().await?.address;
    let up = hosts
        .iter()
        .filter(|host| host.phase == HostPhase::Up)
        .count();
    let leader = hosts.iter().find(|host| host.voting == Some(Voting::Leads));
    let leader = leader.map(|host| host.name.as_str());
    let mut details = Details::default();
    details
        .add("Hosts", format!("{up} of {} up", hosts.len()))
        .add("Leader", leader.unwrap_or("none"))
        .each("Virtual IP", address)
        .add("Placement policy", word(&placement))
        .add("Failover reserve", describe(&reserve));
    let summary = json!({
        "hosts": hosts.len(), "hosts_up": up, "leader": leader,
        "address": address, "placement": placement, "reserve": reserve,
    });
    output.object(&summary, details)
}

fn describe(reserve: &Reserve) -> String {
    let size = match reserve.hosts {
        0 => "none".to_owned(),
        1 => "1 host failure".to_owned(),
        hosts => format!("{hosts} host failures"),
    };
    match &reserve.missing {
        None => size,
        Some(missing) => format!("{size}; not met: {missing}"),
    }
}

pub(super) async fn simulate(
    client: &Client,
    command: Simulate,
    output: Output,
) -> Result<(), Failure> {
    let Simulate::HostLoss { host } = command;
    let loss = client.host_loss_get(&host).await?;
    let host = &loss.name;
    let mut text = match (loss.vms.len(), loss.decides) {
        (0, _) => format!("no VMs are running on host {host}"),
        (_, true) => format!("If host {host} failed now:"),
        (_, false) => format!(
            "Without host {host} the cluster loses quorum and all HA-protected VMs pause.\n\
             Once quorum is restored:"
        ),
    };
    for LostVm { name, on, why, .. } in &loss.vms {
        text += &match (on, why) {
            (Some(on), _) => format!("\n  {name} restarts on {on}"),
            (None, Some(why)) => format!("\n  {name} stays down: {why}"),
            (None, None) => format!("\n  {name} stays down"),
        };
    }
    output.object(&loss, text)
}
