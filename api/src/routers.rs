//! Routers and floating IPs of overlay networks.

use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use crate::ids::{HostId, NetworkId, RouterId, VmId};
use crate::names::{Name, Ref};
use crate::schema::ToSchema;

/// A router's connection to a physical network, with source NAT.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RouterGateway {
    /// Name or ID of an uplink or VLAN network. Responses contain the ID.
    pub network: Ref,
    /// The router's IPv4 address with its prefix length, such as `192.0.2.50/24`.
    pub address: String,
    /// Default gateway of the physical network.
    #[schema(value_type = String)]
    pub next_hop: Ipv4Addr,
}

/// Request to create or replace a router.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RouterSpec {
    /// Name, unique among routers.
    pub name: Name,
    /// Overlay networks to connect. The router takes the first address of each subnet.
    pub networks: Vec<Ref>,
    /// External connection. Omit to route only between the overlays.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway: Option<RouterGateway>,
    /// DNS servers that DHCP announces on the connected networks, at most 4.
    #[serde(default)]
    #[schema(value_type = Vec<String>)]
    pub dns_servers: Vec<Ipv4Addr>,
    /// Refuse the replacement unless the router is still at this revision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

/// A distributed router.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Router {
    /// Unique ID.
    pub id: RouterId,
    /// Name.
    pub name: Name,
    /// Owning project. The nil UUID is the default project.
    #[serde(default)]
    pub project: crate::ids::ProjectId,
    /// Connected overlay networks.
    pub networks: Vec<NetworkId>,
    /// External connection, if any.
    pub gateway: Option<RouterGateway>,
    /// Hosts that can carry external traffic. The first reachable host is active.
    pub gateway_hosts: Vec<HostId>,
    /// DNS servers that DHCP announces.
    #[schema(value_type = Vec<String>)]
    pub dns_servers: Vec<Ipv4Addr>,
    /// Cluster revision of the last change to the settings.
    pub revision: u64,
}

/// Request to create a floating IP.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct FloatingIpCreate {
    /// An unused address in the router's external subnet.
    #[schema(value_type = String)]
    pub address: Ipv4Addr,
    /// Router name or ID.
    pub router: Ref,
    /// MAC address of the NIC to assign the address to.
    #[serde(default)]
    pub mac: Option<String>,
}

/// Request to reassign a floating IP.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct FloatingIpUpdate {
    /// MAC address of a NIC on one of the router's networks, or null to unassign the address.
    pub mac: Option<String>,
    /// Expected revision. An update fails with `revision_conflict` if the address has changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

/// An external address that is translated one-to-one to a NIC on an overlay network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FloatingIp {
    /// External address.
    #[schema(value_type = String)]
    pub address: Ipv4Addr,
    /// Router that translates the address.
    pub router: RouterId,
    /// VM that the address is assigned to.
    pub vm: Option<VmId>,
    /// MAC address of the VM's NIC.
    pub mac: Option<String>,
    /// Cluster revision of the last change to the settings; 0 if it predates version 0.3.0.
    #[serde(default, skip_serializing_if = "crate::vms::is_default")]
    pub revision: u64,
}

/// Where OVN runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OverlayStatus {
    /// Host of the central services. Null while no overlay network exists.
    pub central: Option<HostId>,
    /// Hosts that have registered as tunnel endpoints.
    pub hosts: Vec<HostId>,
}
