//! The desired overlay networks, derived from the replicated state.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use api::ids::{HostId, NetworkId, RouterId};
use api::networks::NetworkKind;
use hostd_state::State;
use hostd_state::records::networks::RouterRecord;
use hostd_state::rules::networks::Subnet;
use ipnet::Ipv4Net;

use crate::policy::{Policy, Port};

/// Everything that determines OVN's configuration.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Topology {
    /// The cluster's ports and groups.
    pub policy: Policy,
    /// The overlay networks.
    pub switches: BTreeMap<NetworkId, Switch>,
    /// The routers.
    pub routers: Vec<Router>,
    /// The hosts that run OVN.
    pub chassis: Vec<Chassis>,
    /// The host whose central services are in use.
    pub central: Option<HostId>,
    /// The host that should run the central services.
    pub candidate: Option<HostId>,
}

/// An overlay network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Switch {
    /// The subnet.
    pub subnet: Subnet,
    /// Whether DHCP requests are answered.
    pub dhcp: bool,
    /// The guests' MTU.
    pub mtu: u16,
}

/// A tunnel endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chassis {
    /// The host.
    pub host: HostId,
    /// The management address.
    pub address: IpAddr,
    /// The PEM certificate for control connections.
    pub certificate: String,
}

/// A router.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Router {
    /// The router's ID.
    pub id: RouterId,
    /// The connected overlays.
    pub networks: BTreeSet<NetworkId>,
    /// The DNS servers that DHCP announces.
    pub dns_servers: Vec<Ipv4Addr>,
    /// The external connection.
    pub gateway: Option<Gateway>,
}

/// A router's external connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Gateway {
    /// The external network.
    pub network: NetworkId,
    /// The router's address and prefix length.
    pub address: Ipv4Net,
    /// The default route.
    pub next_hop: Ipv4Addr,
    /// The gateway hosts by descending priority.
    pub hosts: Vec<HostId>,
    /// The guest address behind each floating IP.
    pub floating_ips: BTreeMap<Ipv4Addr, Ipv4Addr>,
}

impl Gateway {
    fn of(state: &State, router: &RouterRecord) -> Option<Self> {
        let gateway = router.gateway.as_ref()?;
        let floating = state
            .floating_ips()
            .values()
            .filter(|ip| ip.router == router.id);
        Some(Self {
            network: state.network_ref(&gateway.network)?.id,
            address: router.external_address()?,
            next_hop: gateway.next_hop,
            // A gateway port without hosts would be active on all of them.
            hosts: Some(state.gateway_hosts(router)).filter(|hosts| !hosts.is_empty())?,
            floating_ips: floating
                .filter_map(|ip| Some((ip.address, state.overlay_address(ip.mac.as_ref()?)?)))
                .collect(),
        })
    }
}

impl Topology {
    /// Derives the topology. `None` if no overlay exists.
    pub fn of(state: &State) -> Option<Self> {
        let switches = state
            .networks()
            .filter(|network| network.options.overlay)
            .filter_map(|network| {
                let dhcp = matches!(network.kind, NetworkKind::Isolated { dhcp: true, .. });
                Some((
                    network.id,
                    Switch {
                        subnet: network.subnet()?,
                        dhcp,
                        mtu: network.mtu(),
                    },
                ))
            });
        let routers = state.routers().iter().map(|router| Router {
            id: router.id,
            networks: router.networks.clone(),
            dns_servers: router.dns_servers.clone(),
            gateway: Gateway::of(state, router),
        });
        let chassis = state.ovn_chassis().filter_map(|(host, certificate)| {
            Some(Chassis {
                host: host.id,
                address: host.peer.as_ref()?.address.ip(),
                certificate: certificate.to_owned(),
            })
        });
        state.has_overlays().then(|| Self {
            policy: Policy::of(state),
            switches: switches.collect(),
            routers: routers.collect(),
            chassis: chassis.collect(),
            central: state.overlay_status().central,
            candidate: state.ovn_central_candidate(),
        })
    }

    /// The logical ports. A stopped VM has none, so the transaction that connects a starting VM
    /// also contains every earlier change to its rules.
    pub fn ports(&self) -> impl Iterator<Item = &Port> + Clone {
        self.policy
            .ports
            .iter()
            .filter(|port| port.active && self.switches.contains_key(&port.network))
    }

    /// The external networks for which `host` is a gateway.
    pub fn external_networks(&self, host: HostId) -> BTreeSet<NetworkId> {
        let gateways = self
            .routers
            .iter()
            .filter_map(|router| router.gateway.as_ref());
        gateways
            .filter(|gateway| gateway.hosts.contains(&host))
            .map(|gateway| gateway.network)
            .collect()
    }
}
