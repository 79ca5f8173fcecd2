//! Networks with their addresses and services, host uplinks, security groups and routers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use api::condition::Condition;
use api::ids::{HostId, NetworkId, RouterId, SecurityGroupId, TaskId};
use api::names::Name;
use api::network_services::{PortForward, Reservation, Vpn};
use api::networks::{NetworkKind, NetworkOptions, NetworkPhase};
use api::routers::{FloatingIp, RouterGateway};
use api::security_groups::SecurityRule;
use api::units::Millis;
use api::users::Secret;
use api::vms::Nic;
use ipnet::{IpNet, Ipv4Net};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::records::presence::Missing;
use crate::records::table::Record;
use crate::records::{State, Table};

/// A network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkRecord {
    /// Its id.
    pub id: NetworkId,
    /// Its name.
    pub name: Name,
    /// What it is made of.
    pub kind: NetworkKind,
    /// VLAN, MTU and routing options.
    #[serde(default, skip_serializing_if = "NetworkOptions::is_default")]
    pub options: NetworkOptions,
    /// DHCP reservations, port forwards and VPN.
    #[serde(default, skip_serializing_if = "Services::is_empty")]
    pub services: Services,
    /// Its phase.
    pub phase: NetworkPhase,
    /// Why it is not well.
    pub condition: Option<Condition>,
    /// The task that waits for it.
    pub task: Option<TaskId>,
    /// When it was created.
    pub created_at: Millis,
    /// The revision of its last change.
    pub revision: u64,
    /// The hosts that do not have it, and why if they said so.
    #[serde(default, skip_serializing_if = "Missing::is_empty")]
    pub missing: Missing,
}

impl NetworkRecord {
    /// The uplink or NIC of a bridged network.
    pub fn uplink(&self) -> Option<&str> {
        match &self.kind {
            NetworkKind::Uplink { uplink } => Some(uplink),
            NetworkKind::Isolated { .. } => None,
        }
    }

    /// The MTU of the guests' NICs.
    pub fn mtu(&self) -> u16 {
        self.options.mtu()
    }

    /// Whether each host has a separate instance of the network and is its gateway.
    pub fn is_host_local(&self) -> bool {
        matches!(self.kind, NetworkKind::Isolated { .. }) && !self.options.overlay
    }

    /// The address that is reserved for a MAC address.
    pub fn reservation(&self, mac: &str) -> Option<Ipv4Addr> {
        let mut all = self.services.reservations.iter();
        all.find(|it| it.mac == mac).map(|it| it.address)
    }
}

impl Record for NetworkRecord {
    fn id(&self) -> Uuid {
        self.id.0
    }
    fn name(&self) -> &Name {
        &self.name
    }
}

/// What a NIC keeps after a change of its static addresses, until its guest shuts down.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Booted {
    /// The static addresses with which the guest booted.
    pub(crate) statics: Vec<IpAddr>,
    /// Those of them that the NIC declared.
    pub(crate) declared: Vec<IpAddr>,
    /// The NIC had no known address, so declaring one would cut the guest off.
    pub(crate) is_unpinned: bool,
}

/// The services of a network.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Services {
    /// Fixed DHCP addresses.
    pub reservations: Vec<Reservation>,
    /// Port forwards.
    pub forwards: Vec<PortForward>,
    /// The VPN, if enabled.
    pub vpn: Option<VpnRecord>,
}

impl Services {
    /// Whether nothing is configured.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// A VPN and its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VpnRecord {
    /// The public part.
    pub vpn: Vpn,
    /// The server's private key, in Base64.
    pub private_key: Secret,
}

/// The part of a host's network settings that the cluster needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct HostNetworkReport {
    /// Every name that a network can use as its uplink: uplinks, NICs and NIC aliases.
    pub uplinks: Vec<UplinkReport>,
    /// The host's addresses with prefix length.
    pub addresses: Vec<String>,
    /// Dedicated address for live migration.
    #[cfg_attr(test, schema(value_type = Option<String>))]
    pub migration: Option<IpAddr>,
    /// Whether the management address comes from DHCP. Reported from cluster level 4.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dhcp: bool,
    /// Reported from cluster level 8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lan: Option<HostLan>,
}

/// The segments in which a host has an interface, and the servers that it uses.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(default)]
pub struct HostLan {
    /// All names of the uplinks and NICs that carry an untagged interface.
    pub untagged: BTreeSet<String>,
    /// The VLANs of the other interfaces.
    pub vlans: BTreeSet<u16>,
    /// The default gateways.
    #[cfg_attr(test, schema(value_type = Vec<String>))]
    pub gateways: BTreeSet<IpAddr>,
    /// The addresses of the storage servers that have names.
    #[cfg_attr(test, schema(value_type = BTreeMap<String, Vec<String>>))]
    pub resolved: BTreeMap<String, BTreeSet<IpAddr>>,
}

/// An uplink or NIC of a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct UplinkReport {
    /// Name.
    pub name: String,
    /// Largest MTU that networks on the uplink can have.
    pub mtu: u16,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Tables {
    pub(crate) groups: Table<GroupRecord>,
    pub(crate) routers: Table<RouterRecord>,
    pub(crate) floating_ips: BTreeMap<Ipv4Addr, FloatingIp>,
    /// The assigned address of each NIC, by MAC address. See
    /// [`crate::transitions::networks::addresses`].
    pub(crate) addresses: BTreeMap<String, (NetworkId, Ipv4Addr)>,
    /// The NICs whose static addresses have changed since their guests booted.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) booted: BTreeMap<String, Booted>,
    /// The MAC addresses of the NICs from before level 8 whose anti-spoofing does not yet protect
    /// the [`crate::rules::networks::servers`].
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) unguarded: BTreeSet<String>,
    /// The certificate that each host presents on OVN's control connections.
    pub(crate) certificates: BTreeMap<HostId, String>,
    pub(crate) central: Option<HostId>,
}

/// A security group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupRecord {
    /// Unique ID.
    pub id: SecurityGroupId,
    /// Unique name.
    pub name: Name,
    /// Valid rules that refer to groups by ID.
    pub rules: Vec<SecurityRule>,
    /// The revision of the last change.
    pub revision: u64,
}

impl Record for GroupRecord {
    fn id(&self) -> Uuid {
        self.id.0
    }
    fn name(&self) -> &Name {
        &self.name
    }
}

/// A router.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouterRecord {
    /// Unique ID.
    pub id: RouterId,
    /// Unique name.
    pub name: Name,
    /// The connected overlays.
    pub networks: BTreeSet<NetworkId>,
    /// The external connection, which refers to its network by ID.
    pub gateway: Option<RouterGateway>,
    /// The DNS servers that DHCP announces.
    pub dns_servers: Vec<Ipv4Addr>,
    /// The revision of the last change.
    pub revision: u64,
}

impl RouterRecord {
    /// The router's external address with its prefix length.
    pub fn external_address(&self) -> Option<Ipv4Net> {
        self.gateway.as_ref()?.address.parse().ok()
    }
}

impl Record for RouterRecord {
    fn id(&self) -> Uuid {
        self.id.0
    }
    fn name(&self) -> &Name {
        &self.name
    }
}

impl State {
    /// The address that a NIC's network has assigned to it.
    pub fn assigned_address(&self, mac: &str) -> Option<Ipv4Addr> {
        self.sdn.addresses.get(mac).map(|(_, address)| *address)
    }

    /// The declared addresses and prefixes that apply to a NIC's present guest.
    pub fn declared_prefixes(&self, nic: &Nic) -> Vec<IpNet> {
        let booted = self.sdn.booted.get(&nic.mac);
        if booted.is_some_and(|it| it.is_unpinned) {
            return Vec::new();
        }
        let former = booted.into_iter().flat_map(|it| &it.declared);
        let present = (nic.security.addresses.iter()).filter_map(|it| it.parse::<IpNet>().ok());
        present.chain(former.map(|it| IpNet::from(*it))).collect()
    }

    /// What a host last reported about its networking.
    pub fn host_network(&self, host: HostId) -> Option<&HostNetworkReport> {
        self.host_networks.get(&host)
    }

    /// The destination's migration address, if both hosts have a migration interface.
    pub fn migration_address(&self, from: HostId, to: HostId) -> Option<IpAddr> {
        self.host_network(from)?
            .migration
            .and(self.host_network(to)?.migration)
    }

    /// All security groups.
    pub fn security_groups(&self) -> &Table<GroupRecord> {
        &self.sdn.groups
    }

    /// All routers.
    pub fn routers(&self) -> &Table<RouterRecord> {
        &self.sdn.routers
    }

    /// All floating IPs.
    pub fn floating_ips(&self) -> &BTreeMap<Ipv4Addr, FloatingIp> {
        &self.sdn.floating_ips
    }
}
