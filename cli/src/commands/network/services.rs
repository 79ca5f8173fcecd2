//! `lqx network reservation`, `forward` and `vpn`.

use std::net::{Ipv4Addr, SocketAddrV4};

use api::client::Client;
use api::names::{Name, Ref};
use api::network_services::{
    ForwardProtocol, PortForward, PortForwardUpdate, Reservation, ReservationUpdate,
    VpnClientCreate, VpnSet,
};
use clap::Subcommand;
use serde_json::json;

use crate::args::choices;
use crate::failure::Failure;
use crate::output::{Details, Output};

#[derive(Debug, Subcommand)]
pub(crate) enum Reservations {
    /// List DHCP reservations
    List {
        /// Network name or ID
        network: Ref,
    },
    /// Reserve an address; the guest gets it at its next DHCP request
    Add {
        /// Network name or ID
        network: Ref,
        /// MAC address of the NIC
        mac: String,
        /// Address in the network's subnet
        address: Ipv4Addr,
    },
    /// Change a reserved address; the guest gets it when it renews its lease
    Set {
        /// Network name or ID
        network: Ref,
        /// MAC address of the NIC
        mac: String,
        /// Address in the network's subnet
        address: Ipv4Addr,
    },
    /// Remove a reservation
    Remove {
        /// Network name or ID
        network: Ref,
        /// MAC address of the NIC
        mac: String,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum Forwards {
    /// List port forwards
    List {
        /// Network name or ID
        network: Ref,
    },
    /// Forward a host port to a guest
    Add {
        /// Network name or ID
        network: Ref,
        /// Name of the new port forward
        name: Name,
        /// Port on the host
        #[arg(long)]
        port: u16,
        /// The guest's address and port
        #[arg(long, value_name = "IP:PORT")]
        to: SocketAddrV4,
        /// Forward UDP instead of TCP
        #[arg(long)]
        udp: bool,
    },
    /// Change a port forward
    #[command(override_usage = "lqx network forward set <OPTIONS> <NETWORK> <NAME>")]
    #[command(group = clap::ArgGroup::new("change").required(true).multiple(true))]
    Set {
        /// Network name or ID
        network: Ref,
        /// Name of the port forward
        name: Name,
        /// Port on the host
        #[arg(long, group = "change")]
        port: Option<u16>,
        /// The guest's address and port
        #[arg(long, value_name = "IP:PORT", group = "change")]
        to: Option<SocketAddrV4>,
        /// Protocol to forward
        #[arg(long, group = "change")]
        protocol: Option<Protocol>,
    },
    /// Remove a port forward
    Remove {
        /// Network name or ID
        network: Ref,
        /// Name of the port forward
        name: Name,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum Vpn {
    /// Show the VPN and its clients
    Show {
        /// Network name or ID
        network: Ref,
    },
    /// Enable or reconfigure the VPN of an isolated or NAT network
    Enable {
        /// Network name or ID
        network: Ref,
        /// Subnet for the clients
        #[arg(long, value_name = "CIDR")]
        subnet: String,
        /// Host whose guests the VPN reaches [default: the connected host]
        #[arg(long, value_name = "HOST")]
        host: Option<Ref>,
        /// UDP port [default: 51820]
        #[arg(long)]
        port: Option<u16>,
        /// Address that clients connect to [default: the management address]
        #[arg(long, value_name = "HOST:PORT")]
        endpoint: Option<String>,
    },
    /// Disable the VPN and revoke all clients
    Disable {
        /// Network name or ID
        network: Ref,
    },
    /// Add a client and print its WireGuard configuration file
    AddClient {
        /// Network name or ID
        network: Ref,
        /// Name of the new client
        name: Name,
        /// Use this key instead of generating a key pair
        #[arg(long, value_name = "KEY")]
        public_key: Option<String>,
    },
    /// Revoke a client
    RemoveClient {
        /// Network name or ID
        network: Ref,
        /// Name of the client
        name: Name,
    },
}

choices!(Protocol => ForwardProtocol { Tcp, Udp, });

pub(super) async fn reservations(
    client: &Client,
    command: Reservations,
    output: Output,
) -> Result<(), Failure> {
    match command {
        Reservations::List { network } => {
            let items = client.network_reservation_list(&network).await?.items;
            output.list(&items, &["mac", "address"], |it| {
                vec![it.mac.clone(), it.address.to_string()]
            })
        }
        Reservations::Add {
            network,
            mac,
            address,
        } => {
            let added = client
                .network_reservation_create(&network, &Reservation { mac, address })
                .await?;
            output.object(&added, format!("{address} reserved for {}", added.mac))
        }
        Reservations::Set {
            network,
            mac,
            address,
        } => {
            let update = ReservationUpdate {
                revision: None,
                address: Some(address),
            };
            let changed = client
                .network_reservation_update(&network, &mac, &update)
                .await?;
            output.object(&changed, format!("{address} reserved for {}", changed.mac))
        }
        Reservations::Remove { network, mac } => {
            client.network_reservation_delete(&network, &mac).await?;
            output.object(&json!({}), format!("reservation for {mac} removed"))
        }
    }
}

pub(super) async fn forwards(
    client: &Client,
    command: Forwards,
    output: Output,
) -> Result<(), Failure> {
    match command {
        Forwards::List { network } => {
            let items = client.network_forward_list(&network).await?.items;
            output.list(&items, &["name", "host port", "guest"], |it| {
                vec![
                    it.name.to_string(),
                    format!("{}/{}", it.host_port, it.protocol),
                    format!("{}:{}", it.address, it.port),
                ]
            })
        }
        Forwards::Add {
            network,
            name,
            port,
            to,
            udp,
        } => {
            let protocol = if udp {
                ForwardProtocol::Udp
            } else {
                ForwardProtocol::Tcp
            };
            let forward = PortForward {
                name,
                protocol,
                host_port: port,
                address: *to.ip(),
                port: to.port(),
            };
            let added = client.network_forward_create(&network, &forward).await?;
            output.object(&added, format!("port {port}/{protocol} forwarded to {to}"))
        }
        Forwards::Set {
            network,
            name,
            port,
            to,
            protocol,
        } => {
            let update = PortForwardUpdate {
                revision: None,
                protocol: protocol.map(Into::into),
                host_port: port,
                address: to.map(|it| *it.ip()),
                port: to.map(|it| it.port()),
            };
            let changed = client
                .network_forward_update(&network, &name, &update)
                .await?;
            output.object(&changed, format!("port forward {name} updated"))
        }
        Forwards::Remove { network, name } => {
            client.network_forward_delete(&network, &name).await?;
            output.object(&json!({}), format!("port forward {name} removed"))
        }
    }
}

pub(super) async fn vpn(client: &Client, command: Vpn, output: Output) -> Result<(), Failure> {
    match command {
        Vpn::Show { network } => {
            let vpn = client.network_vpn_get(&network).await?;
            let hosts = client.host_list().await?.items;
            let host = hosts.iter().find(|host| host.id == vpn.host);
            let mut details = Details::default();
            details
                .add("Host", host.map_or("(removed)", |host| host.name.as_str()))
                .add("Subnet", &vpn.subnet)
                .add("Port", vpn.port)
                .each("Endpoint", &vpn.endpoint)
                .add("Public key", &vpn.public_key)
                .each(
                    "Clients",
                    vpn.clients
                        .iter()
                        .map(|it| format!("{} {} {}", it.name, it.address, it.public_key)),
                );
            output.object(&vpn, details)
        }
        Vpn::Enable {
            network,
            subnet,
            host,
            port,
            endpoint,
        } => {
            let vpn = client
                .network_vpn_set(
                    &network,
                    &VpnSet {
                        subnet,
                        host,
                        port,
                        endpoint,
                    },
                )
                .await?;
            output.object(
                &vpn,
                format!("VPN of network {network} enabled on UDP port {}", vpn.port),
            )
        }
        Vpn::Disable { network } => {
            client.network_vpn_delete(&network).await?;
            output.object(&json!({}), format!("VPN of network {network} disabled"))
        }
        Vpn::AddClient {
            network,
            name,
            public_key,
        } => {
            let added = client
                .network_vpn_client_create(&network, &VpnClientCreate { name, public_key })
                .await?;
            output.object(&added, added.configuration.0.trim_end())
        }
        Vpn::RemoveClient { network, name } => {
            client.network_vpn_client_delete(&network, &name).await?;
            output.object(&json!({}), format!("VPN client {name} revoked"))
        }
    }
}
