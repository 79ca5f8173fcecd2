//! `lqx vm nic security`.

use api::client::Client;
use api::names::Ref;
use api::vms::Nic;
use clap::Args;
use clap::builder::BoolishValueParser;

use crate::failure::Failure;
use crate::names::{Kind, Names};
use crate::output::{Details, Output, yes_no};

#[derive(Debug, Args)]
pub(crate) struct Security {
    /// VM name or ID
    vm: Ref,
    /// MAC address of the adapter, if the VM has several
    mac: Option<String>,
    /// Replace the security groups (repeatable)
    #[arg(long)]
    group: Vec<Ref>,
    /// Remove all security groups, which allows all connections
    #[arg(long, conflicts_with = "group")]
    no_groups: bool,
    /// Replace the declared IP addresses or prefixes (repeatable)
    #[arg(long)]
    address: Vec<String>,
    /// Remove all declared addresses
    #[arg(long, conflicts_with = "address")]
    no_addresses: bool,
    /// Drop forged traffic; turn off for routers, DHCP servers and nested hypervisors
    #[arg(long, value_name = "on|off", value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    anti_spoofing: Option<bool>,
}

/// The VM's NIC with this MAC address, or its only NIC.
pub(crate) async fn select_nic(
    client: &Client,
    vm: &Ref,
    mac: Option<String>,
) -> Result<Nic, Failure> {
    let mut nics = client.vm_get(vm).await?.nics;
    nics.retain(|nic| {
        mac.as_ref()
            .is_none_or(|mac| api::spelling::mac(mac).as_ref() == Some(&nic.mac))
    });
    match (nics.len(), mac) {
        (1, _) => Ok(nics.remove(0)),
        (_, Some(mac)) => Err(Failure::Usage(format!("VM {vm} has no NIC {mac}"))),
        (0, None) => Err(Failure::Usage(format!("VM {vm} has no NIC"))),
        (_, None) => Err(Failure::Usage(format!(
            "VM {vm} has several NICs: specify a MAC address"
        ))),
    }
}

pub(super) async fn run(client: &Client, args: Security, output: Output) -> Result<(), Failure> {
    let Nic {
        mac, mut security, ..
    } = select_nic(client, &args.vm, args.mac).await?;
    let mut spec = security.to_spec();
    if args.no_groups || !args.group.is_empty() {
        spec.groups = args.group;
    }
    if args.no_addresses || !args.address.is_empty() {
        spec.addresses = args.address;
    }
    spec.anti_spoofing = args.anti_spoofing.unwrap_or(spec.anti_spoofing);
    // Confirming anti-spoofing ends the exemption of a NIC from an earlier version.
    if spec != security.to_spec() || args.anti_spoofing == Some(true) {
        security = client.vm_nic_security_set(&args.vm, &mac, &spec).await?;
    }
    let names = Names::load(client, output, &[Kind::SecurityGroup]).await?;
    let mut details = Details::default();
    details
        .add("MAC", mac)
        .add("Anti-spoofing", yes_no(security.anti_spoofing))
        .joined(
            "Security groups",
            security.groups.iter().map(|group| names.of(group.0)),
        )
        .joined("Addresses", &security.addresses);
    output.object(&security, details)
}
