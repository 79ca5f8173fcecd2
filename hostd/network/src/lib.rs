//! Guest networks on this host: what the reconcilers need ([`Links`]), and bridges that do it ([`bridge`]).
//!
//! ```text
//!            uplink                                     isolated
//!   eth0 ─┐                                        10.77.0.1 (host, gateway, DHCP)
//!         ├─ bridge (the host's address)                └─ bridge ─┬─ tap (guest)
//!   tap ──┘                                                        └─ tap (guest)
//! ```
//! Aliases and alternative names record each device's purpose in the kernel, so a restarted daemon
//! finds its devices. [`address`] and [`host`] configure the host's own addresses and uplinks.

use std::collections::BTreeMap;
use std::future::Future;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::sync::{Arc, PoisonError, RwLock};

use api::FaultCode;
use api::ids::NetworkId;
use api::network_services::PortForward;
use api::networks::NetworkOptions;
use futures_util::future::BoxFuture;
use hostd_state::Fault;
use hostd_state::records::networks::VpnRecord;
use hostd_state::rules::networks::Subnet;

pub mod address;
pub mod bridge;
pub mod connections;
pub mod connectivity;
pub mod dhcp_server;
mod dns;
mod exposure;
mod failover;
pub mod firewall;
pub mod host;
mod lldp;
pub mod names;
pub mod netlink;
pub mod ovn;
pub mod policy;
mod router;
pub mod sockets;
mod switch;
pub mod tap;
mod tool;
pub mod wireguard;

pub use tool::SdnError;

/// The default MTU of networks and uplinks.
pub const MTU: u16 = 1500;

/// A hardware address.
pub type Mac = [u8; 6];

/// A network that shall be on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkPlan {
    /// Which.
    pub network: NetworkId,
    /// What it is made of.
    pub kind: PlanKind,
    /// VLAN, MTU and routing options.
    pub options: NetworkOptions,
    /// The NICs of this host's VMs on it, the longest known first.
    pub guests: Vec<Guest>,
    /// Port forwards of a NAT network.
    pub forwards: Vec<PortForward>,
    /// The network's VPN, if this host serves it.
    pub vpn: Option<VpnRecord>,
}

/// What a network is made of.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PlanKind {
    /// A bridge on a physical NIC.
    Uplink {
        /// The NIC's name.
        nic: String,
    },
    /// A bridge of its own.
    Isolated {
        /// Its addresses.
        subnet: Subnet,
        /// The host hands them out.
        dhcp: bool,
    },
}

/// A NIC of a VM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Guest {
    /// Its hardware address.
    pub mac: Mac,
    /// The VM's name.
    pub name: String,
    /// The address that is reserved for the NIC or assigned to it, if any.
    pub reserved: Option<Ipv4Addr>,
}

/// The connection of a VM's NIC to a network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortSpec {
    /// The network that the port belongs to.
    pub network: NetworkId,
    /// The name of the tap device.
    pub name: String,
    /// The NIC's MAC address.
    pub mac: Mac,
}

/// A network driver: creates networks on this host and connects ports to them.
pub trait Links: Send + Sync + 'static {
    /// The networks that are on this host, complete or not.
    fn list(&self) -> impl Future<Output = Result<Vec<NetworkId>, Fault>> + Send;

    /// Makes a network as planned, or repairs what is missing of it. Twice is once.
    fn ensure(&self, plan: NetworkPlan) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Removes a network. Absent is fine.
    fn remove(&self, network: NetworkId) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Makes a tap and attaches it; a descriptor for each queue. It is gone with the last of them.
    fn tap(
        &self,
        network: NetworkId,
        name: &str,
        queues: u8,
    ) -> impl Future<Output = Result<Vec<OwnedFd>, Fault>> + Send;

    /// Connects each existing tap to its port's network. Ports without a tap are skipped.
    /// The default suits drivers that create no devices.
    fn update_ports(
        &self,
        _ports: Vec<PortSpec>,
    ) -> impl Future<Output = Result<(), Fault>> + Send {
        async { Ok(()) }
    }

    /// Connects an existing link to a network, as if it were a guest's tap. Idempotent.
    fn attach(
        &self,
        _network: NetworkId,
        link: &str,
    ) -> impl Future<Output = Result<(), Fault>> + Send {
        let cause = format!("this network driver cannot attach `{link}`");
        async {
            Err(hostd_sys::fault(
                FaultCode::NetworkError,
                cause,
                "use a bridged network",
            ))
        }
    }

    /// Disconnects a tap from this driver's network, if it is connected, and sets it down.
    fn unplug(&self, _name: &str) -> impl Future<Output = Result<(), Fault>> + Send {
        async { Ok(()) }
    }
}

/// The host's own addresses, as far as a bridge on an uplink has to do with them.
pub trait HostAddress: Send + Sync + 'static {
    /// The host's addresses and routes on the link `from` belong on the link `to` from now on, also after a restart.
    /// Twice is once; a link without addresses is fine.
    fn move_to<'a>(&'a self, from: &'a str, to: &'a str) -> BoxFuture<'a, Result<(), String>>;

    /// The host's DNS servers, to which NAT networks forward queries.
    fn name_servers(&self) -> Vec<Ipv4Addr> {
        Vec::new()
    }
}

impl HostAddress for address::Management {
    fn name_servers(&self) -> Vec<Ipv4Addr> {
        self.state().dns
    }

    fn move_to<'a>(&'a self, from: &'a str, to: &'a str) -> BoxFuture<'a, Result<(), String>> {
        let here = self.state().interface;
        Box::pin(async move {
            // It may be there already, or live on quite another NIC.
            match here.as_deref() == Some(from) {
                true => Self::move_to(self, to)
                    .await
                    .map_err(|error| error.to_string()),
                false => Ok(()),
            }
        })
    }
}

/// Which address was handed to which NIC. Not agreed: only this host knows, and only since its daemon runs.
#[derive(Debug, Clone, Default)]
pub struct Leases {
    leases: Arc<RwLock<BTreeMap<Mac, Ipv4Addr>>>,
}

impl Leases {
    /// The address this NIC took.
    pub fn address(&self, mac: Mac) -> Option<Ipv4Addr> {
        self.leases
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .get(&mac)
            .copied()
    }

    /// How many NICs have taken an address. The number never falls.
    pub fn count(&self) -> usize {
        let leases = self.leases.read();
        leases.unwrap_or_else(PoisonError::into_inner).len()
    }

    pub(crate) fn record(&self, mac: Mac, address: Ipv4Addr) {
        self.leases
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(mac, address);
    }
}
