//! `lqx floating-ip`.

use std::net::Ipv4Addr;

use api::client::Client;
use api::names::Ref;
use api::routers::{FloatingIpCreate, FloatingIpUpdate};
use clap::Subcommand;
use serde_json::json;

use super::vm::nic_security::select_nic;
use crate::failure::Failure;
use crate::names::{Kind, Names};
use crate::output::{Details, Output, joined};

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List floating IPs
    List,
    /// Show a floating IP
    Show {
        /// Floating IP address
        address: Ipv4Addr,
    },
    /// Create a floating IP
    #[command(after_help = "Examples:
  lqx floating-ip create 192.0.2.51 --router edge --vm web")]
    Create {
        /// Unused address in the router's external subnet
        address: Ipv4Addr,
        /// Router name or ID
        #[arg(long)]
        router: Ref,
        /// VM to assign the address to
        #[arg(long)]
        vm: Option<Ref>,
        /// MAC address of the adapter, if the VM has several
        #[arg(long, requires = "vm")]
        mac: Option<String>,
    },
    /// Assign a floating IP to a VM
    Assign {
        /// Floating IP address
        address: Ipv4Addr,
        /// VM name or ID
        vm: Ref,
        /// MAC address of the adapter, if the VM has several
        #[arg(long)]
        mac: Option<String>,
    },
    /// Remove a floating IP from its VM and keep the address
    Unassign {
        /// Floating IP address
        address: Ipv4Addr,
    },
    /// Delete a floating IP
    Delete {
        /// Floating IP address
        address: Ipv4Addr,
    },
}

pub(super) async fn run(client: &Client, command: Command, output: Output) -> Result<(), Failure> {
    let names = || Names::load(client, output, &[Kind::Router, Kind::Vm]);
    match command {
        Command::List => {
            let (all, names) = (client.floating_ip_list().await?.items, names().await?);
            output.list(&all, &["address", "router", "vm", "mac"], |ip| {
                vec![
                    ip.address.to_string(),
                    names.of(ip.router.0),
                    joined(ip.vm.map(|vm| names.of(vm.0))),
                    joined(&ip.mac),
                ]
            })
        }
        Command::Show { address } => {
            let (ip, names) = (client.floating_ip_get(address).await?, names().await?);
            let mut details = Details::default();
            details
                .add("Address", address)
                .add("Router", names.of(ip.router.0))
                .joined("VM", ip.vm.map(|vm| names.of(vm.0)))
                .joined("MAC", &ip.mac);
            output.object(&ip, details)
        }
        Command::Create {
            address,
            router,
            vm,
            mac,
        } => {
            let mac = match vm {
                Some(vm) => Some(select_nic(client, &vm, mac).await?.mac),
                None => None,
            };
            let ip = client
                .floating_ip_create(&FloatingIpCreate {
                    address,
                    router,
                    mac,
                })
                .await?;
            output.object(&ip, format!("floating IP {address} created"))
        }
        Command::Assign { address, vm, mac } => {
            let mac = Some(select_nic(client, &vm, mac).await?.mac);
            let ip = client
                .floating_ip_update(
                    address,
                    &FloatingIpUpdate {
                        mac,
                        revision: None,
                    },
                )
                .await?;
            output.object(&ip, format!("floating IP {address} assigned to VM {vm}"))
        }
        Command::Unassign { address } => {
            let ip = client
                .floating_ip_update(
                    address,
                    &FloatingIpUpdate {
                        mac: None,
                        revision: None,
                    },
                )
                .await?;
            output.object(&ip, format!("floating IP {address} unassigned"))
        }
        Command::Delete { address } => {
            client.floating_ip_delete(address).await?;
            output.object(
                &json!({ "address": address }),
                format!("floating IP {address} deleted"),
            )
        }
    }
}
