//! Services of isolated and NAT networks: DHCP reservations, port forwards and a WireGuard VPN.

use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use crate::ids::HostId;
use crate::names::{Name, Ref};
use crate::schema::ToSchema;
use crate::users::Secret;

/// A fixed DHCP address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Reservation {
    /// MAC address of the NIC, which need not exist yet.
    pub mac: String,
    /// IPv4 address in the network's subnet.
    #[schema(value_type = String)]
    pub address: Ipv4Addr,
}

/// Request to update a reservation. Omitted fields are unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReservationUpdate {
    /// Expected revision. An update fails with `revision_conflict` if the network has changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// IPv4 address in the network's subnet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub address: Option<Ipv4Addr>,
}

/// Transport protocol of a port forward.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ForwardProtocol {
    /// TCP.
    #[default]
    Tcp,
    /// UDP.
    Udp,
}

impl std::fmt::Display for ForwardProtocol {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        })
    }
}

/// Forwards a port of the host to a guest on a NAT network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PortForward {
    /// Name, unique within the network.
    pub name: Name,
    /// Protocol. Default: `tcp`.
    #[serde(default)]
    pub protocol: ForwardProtocol,
    /// Port on the host's IPv4 addresses.
    pub host_port: u16,
    /// The guest's address.
    #[schema(value_type = String)]
    pub address: Ipv4Addr,
    /// The guest's port.
    pub port: u16,
}

/// Request to update a port forward. Omitted fields are unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PortForwardUpdate {
    /// Expected revision. An update fails with `revision_conflict` if the network has changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// Protocol.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub protocol: Option<ForwardProtocol>,
    /// Port on the host's IPv4 addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_port: Option<u16>,
    /// The guest's address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub address: Option<Ipv4Addr>,
    /// The guest's port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
}

/// Request to enable or reconfigure a network's VPN. Keys and clients are kept.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VpnSet {
    /// IPv4 subnet for the clients, /16 to /29.
    pub subnet: String,
    /// Host whose guests the VPN reaches. Default: unchanged, or the host that receives the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<Ref>,
    /// UDP port. Default: unchanged, or 51820.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// `HOST:PORT` that clients connect to. Default: the management address and `port`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
}

/// A WireGuard VPN into a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Vpn {
    /// Subnet of the clients.
    pub subnet: String,
    /// Host that serves the VPN.
    pub host: HostId,
    /// UDP port.
    pub port: u16,
    /// `HOST:PORT` that clients connect to, if not the management address.
    pub endpoint: Option<String>,
    /// The server's public key, in Base64.
    pub public_key: String,
    /// Clients that may connect.
    pub clients: Vec<VpnClient>,
}

/// A VPN client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VpnClient {
    /// Name, unique within the VPN.
    pub name: Name,
    /// Public key, in Base64.
    pub public_key: String,
    /// Address in the VPN's subnet.
    #[schema(value_type = String)]
    pub address: Ipv4Addr,
}

/// Request to add a VPN client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VpnClientCreate {
    /// Name, unique within the VPN.
    pub name: Name,
    /// Output of `wg pubkey`. By default, the host generates a key pair.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_key: Option<String>,
}

/// A new VPN client and its configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VpnClientCreated {
    /// The client.
    pub client: VpnClient,
    /// File for `wg-quick` and the WireGuard apps. A generated private key appears only here.
    pub configuration: Secret,
}
