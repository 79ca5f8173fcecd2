//! `lqx host network`: a host's management network, uplinks and additional interfaces.

use std::time::Duration;

use api::ErrorCode;
use api::client::{Client, ClientError};
use api::host_network::{
    BondMode, CONFIRM_SECONDS, HostInterface, HostNetwork, HostNetworkSet, Ipv6Settings, Uplink,
};
use api::names::Ref;
use api::system::{AddressMode, NetworkSettings};
use clap::{Args, Subcommand, ValueEnum};
use tokio::time::{Instant, sleep, timeout};

use crate::args::{Clearable, CommaList};
use crate::failure::Failure;
use crate::output::{Details, Output, joined, note, word};

const RETRY: Duration = Duration::from_secs(1);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(8);
/// Time for a host to return after reverting, so that it can report the cause.
const REVERT_TIME: Duration = Duration::from_secs(20);

#[derive(Debug, Args)]
pub(crate) struct Command {
    /// Host to configure [default: the connected host]
    #[arg(long, global = true, value_name = "HOST")]
    host: Option<Ref>,
    /// Revert a change unless the host is reached within this time; 0 never reverts
    #[arg(long, global = true, value_name = "SECONDS", default_value_t = CONFIRM_SECONDS)]
    revert_after: u32,
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show the network settings and NICs
    Show,
    /// Test the gateway, the DNS and time servers, and the other hosts
    Test,
    #[command(flatten)]
    Change(Change),
    /// Keep a pending change, such as after signing in at a new address
    Confirm,
}

#[derive(Debug, Subcommand)]
enum Change {
    /// Change the management interface; omitted settings are kept
    #[command(arg_required_else_help = true)]
    Set(Box<Set>),
    /// Define or replace an uplink
    SetUplink {
        /// Cluster-wide name of the uplink
        name: String,
        /// This host's NICs; the first provides the MAC address
        #[arg(required = true)]
        nics: Vec<String>,
        /// Bond mode [default: active-backup for several NICs]
        #[arg(long)]
        bond: Option<Bond>,
        /// MTU [default: 1500]
        #[arg(long)]
        mtu: Option<u16>,
    },
    /// Remove an unused uplink
    RemoveUplink {
        /// Name of the uplink
        name: String,
    },
    /// Define or replace an interface for storage or migration
    SetInterface {
        /// Name of the interface
        name: String,
        /// IPv4 or IPv6 addresses with prefix length
        #[arg(required = true)]
        addresses: Vec<String>,
        /// Uplink or physical NIC
        #[arg(long)]
        uplink: String,
        /// VLAN ID [default: untagged]
        #[arg(long)]
        vlan: Option<u16>,
        /// MTU [default: the uplink's]
        #[arg(long)]
        mtu: Option<u16>,
        /// Use the first address for live migration
        #[arg(long)]
        migration: bool,
        /// Use the first address for a replicated pool; set it before creating the pool
        #[arg(long)]
        storage: bool,
    },
    /// Remove an interface
    RemoveInterface {
        /// Name of the interface
        name: String,
    },
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Bond {
    ActiveBackup,
    Lacp,
}

#[derive(Debug, Args)]
pub(crate) struct Set {
    /// Use DHCP
    #[arg(long, conflicts_with_all = ["address", "gateway"])]
    dhcp: bool,
    /// Use this static address, such as 192.0.2.10/24
    #[arg(long, value_name = "CIDR", requires = "gateway")]
    address: Option<String>,
    /// Default gateway, required with --address; empty for none
    #[arg(long, value_name = "IP", requires = "address")]
    gateway: Option<Clearable<String>>,
    /// DNS servers
    #[arg(long, value_name = "IP,...")]
    dns: Option<CommaList<String>>,
    /// Physical NIC or uplink; empty for the first NIC with a link
    #[arg(long)]
    nic: Option<Clearable<String>>,
    /// VLAN ID; empty for untagged
    #[arg(long)]
    vlan: Option<Clearable<u16>>,
    /// MTU on a VLAN; empty for the uplink's
    #[arg(long)]
    mtu: Option<Clearable<u16>>,
    /// Static IPv6 address; empty for none
    #[arg(long, value_name = "CIDR")]
    ipv6: Option<Clearable<String>>,
    /// IPv6 default gateway
    #[arg(long, value_name = "IP", requires = "ipv6")]
    ipv6_gateway: Option<String>,
}

impl Set {
    fn apply(self, settings: &mut NetworkSettings) {
        if let Some(address) = self.address {
            let gateway = self.gateway.and_then(|gateway| gateway.0);
            settings.address = AddressMode::Static { address, gateway };
        } else if self.dhcp {
            settings.address = AddressMode::Dhcp;
        }
        if let Some(dns) = self.dns {
            settings.dns = dns.0;
        }
        if let Some(nic) = self.nic {
            settings.nic = nic.0;
        }
        if let Some(ipv6) = self.ipv6 {
            settings.ipv6 = ipv6.0.map(|address| Ipv6Settings {
                address,
                gateway: self.ipv6_gateway,
            });
        }
        settings.vlan = self.vlan.map_or(settings.vlan, |vlan| vlan.0);
        settings.mtu = self
            .mtu
            .map_or(settings.vlan.and(settings.mtu), |mtu| mtu.0);
    }
}

impl Change {
    fn apply(self, settings: &mut NetworkSettings) -> Result<(), Failure> {
        let missing = |noun, name| Failure::Usage(format!("the host has no {noun} `{name}`"));
        match self {
            Self::Set(set) => set.apply(settings),
            Self::SetUplink {
                name,
                nics,
                bond,
                mtu,
            } => {
                let bond = bond.map(|bond| match bond {
                    Bond::ActiveBackup => BondMode::ActiveBackup,
                    Bond::Lacp => BondMode::Lacp,
                });
                settings.uplinks.retain(|it| it.name != name);
                settings.uplinks.push(Uplink {
                    name,
                    nics,
                    bond,
                    mtu,
                });
            }
            Self::RemoveUplink { name } => {
                let index = settings.uplinks.iter().position(|it| it.name == name);
                settings
                    .uplinks
                    .remove(index.ok_or_else(|| missing("uplink", name))?);
            }
            Self::SetInterface {
                name,
                addresses,
                uplink,
                vlan,
                mtu,
                migration,
                storage,
            } => {
                settings.interfaces.retain(|it| it.name != name);
                settings.interfaces.push(HostInterface {
                    name,
                    uplink,
                    vlan,
                    mtu,
                    addresses,
                    migration,
                    storage,
                });
            }
            Self::RemoveInterface { name } => {
                let index = settings.interfaces.iter().position(|it| it.name == name);
                settings
                    .interfaces
                    .remove(index.ok_or_else(|| missing("interface", name))?);
            }
        }
        Ok(())
    }
}

pub(super) async fn run(client: &Client, command: Command, output: Output) -> Result<(), Failure> {
    let host = match command.host {
        Some(host) => host,
        None => match client.system_get().await?.host {
            Some(host) => Ref::Id(host.0),
            None if matches!(command.action, Action::Test) => {
                return Err(Failure::Ended("the test needs an installed host".into()));
            }
            None => return run_on_installer(client, command.action, output).await,
        },
    };
    let status = match command.action {
        Action::Show => client.host_network_get(&host).await?,
        Action::Test => return test(client, &host, output).await,
        Action::Confirm => client.host_network_confirm(&host).await?,
        Action::Change(change) => {
            let mut settings = client.host_network_get(&host).await?.settings;
            change.apply(&mut settings)?;
            let request = HostNetworkSet {
                settings,
                confirm_within_seconds: Some(command.revert_after),
            };
            let status = client.host_network_set(&host, &request).await?;
            match status.reverts_in_seconds {
                Some(seconds) => confirm(client, &host, &status.settings, seconds).await?,
                None => status,
            }
        }
    };
    output.object(&status, details(&status))
}

async fn test(client: &Client, host: &Ref, output: Output) -> Result<(), Failure> {
    let report = client.host_network_test(host).await?;
    if report.checks.is_empty() {
        note("nothing was tested: the host is simulated, or has no gateway, server or peer");
    }
    let headers = ["RESULT", "CHECK", "SERVER", "DETAIL"];
    output.list(&report.checks, &headers, |it| {
        let (check, server) = (it.check.clone(), joined(&it.object));
        vec![word(&it.result), check, server, it.detail.clone()]
    })?;
    match report.failed {
        0 => Ok(()),
        _ => Err(Failure::Ended("the network test failed".into())),
    }
}

/// A machine in install mode has no host ID, and keeps its settings only until it reboots.
async fn run_on_installer(client: &Client, action: Action, output: Output) -> Result<(), Failure> {
    let mut settings = client.system_network_get().await?;
    if let Action::Change(change) = action {
        change.apply(&mut settings)?;
        settings = client.system_network_set(&settings).await?;
    }
    let status = HostNetwork {
        settings,
        ..HostNetwork::default()
    };
    output.object(&status, details(&status))
}

/// Retries until the host is reached with its new settings, or has reverted.
async fn confirm(
    client: &Client,
    host: &Ref,
    settings: &NetworkSettings,
    seconds: u64,
) -> Result<HostNetwork, Failure> {
    note(&format!(
        "Waiting for the host, which reverts in {seconds} s unless it is reached."
    ));
    note("If its address changed, sign in there and run `lqx host network confirm`.");
    let deadline = Instant::now() + Duration::from_secs(seconds) + REVERT_TIME;
    let mut cause = "the host was not reached; it has reverted unless you confirmed elsewhere";
    while Instant::now() < deadline {
        sleep(RETRY).await;
        match timeout(ATTEMPT_TIMEOUT, client.host_network_confirm(host)).await {
            Ok(Ok(status)) if status.settings == *settings => return Ok(status),
            Ok(Ok(_)) => {
                cause = "the host restarted or received other settings";
                break;
            }
            Ok(Err(failure)) if is_reverted(&failure) => return Err(failure.into()),
            Ok(Err(_)) | Err(_) => {}
        }
    }
    Err(Failure::Here {
        what: "could not confirm the network change".to_owned(),
        source: std::io::Error::other(cause),
    })
}

fn is_reverted(failure: &ClientError) -> bool {
    matches!(failure, ClientError::Refused { error, .. } if error.code == ErrorCode::WrongPhase)
}

fn details(status: &HostNetwork) -> Details {
    let settings = &status.settings;
    let option = |label, value: Option<u16>| {
        value
            .map(|it| format!(", {label} {it}"))
            .unwrap_or_default()
    };
    let uplinks = settings.uplinks.iter().map(|it| {
        let bond = it
            .bond_mode()
            .map(|mode| format!(", {}", word(&mode)))
            .unwrap_or_default();
        format!(
            "{}: {}{bond}{}",
            it.name,
            it.nics.join(" "),
            option("MTU", it.mtu)
        )
    });
    let interfaces = settings.interfaces.iter().map(|it| {
        let (vlan, mtu) = (option("VLAN", it.vlan), option("MTU", it.mtu));
        let migration = if it.migration { ", migration" } else { "" };
        let storage = if it.storage { ", storage" } else { "" };
        format!(
            "{}: {} on {}{vlan}{mtu}{migration}{storage}",
            it.name,
            it.addresses.join(" "),
            it.uplink
        )
    });
    let nics = status.nics.iter().map(|it| {
        let link = if it.carrier { "up" } else { "down" };
        let speed = joined(it.speed_mbps.map(|it| format!(", {it} Mbit/s")));
        let driver = joined(it.driver.iter().map(|it| format!(", driver {it}")));
        format!(
            "{} ({}): {}, link {link}, MTU {}{speed}{driver}",
            it.name,
            it.aliases.join(" "),
            it.mac,
            it.mtu
        )
    });
    let ports = status.nics.iter();
    let ports = ports.filter_map(|it| Some(format!("{}: {}", it.name, it.switch_port.as_ref()?)));
    let mut details = Details::default();
    details
        .add("NIC", settings.nic.as_deref().unwrap_or("automatic"))
        .each("VLAN", settings.vlan)
        .each("MTU", settings.mtu);
    match &settings.address {
        AddressMode::Dhcp => details
            .add("Address", "DHCP")
            .each("Lease", &status.address),
        AddressMode::Static { address, gateway } => {
            details.add("Address", address).each("Gateway", gateway)
        }
    };
    if let Some(ipv6) = &settings.ipv6 {
        details
            .add("IPv6", &ipv6.address)
            .each("IPv6 gateway", &ipv6.gateway);
    }
    details
        .joined("DNS", &settings.dns)
        .each("Uplinks", uplinks)
        .each("Interfaces", interfaces)
        .each("NICs", nics)
        .each("Switch ports", ports)
        .each(
            "Reverts in",
            status.reverts_in_seconds.map(|it| format!("{it} s")),
        )
        .each("Problem", &status.problem);
    details
}
