//! Networks as Linux bridges.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::ops::RangeInclusive;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use api::FaultCode;
use api::ids::NetworkId;
use api::networks::NetworkOptions;
use hostd_state::Fault;
use hostd_state::rules::networks::Subnet;
use hostd_state::rules::networks::vlans::vlan_range;
use hostd_sys::fault;
use hostd_sys::report::chain;
use hostd_sys::tasks::spawn;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinHandle;
use tracing::{info, warn};

use super::dhcp_server::{self, Scope};
use super::netlink::{Link, Netlink, NetlinkError};
use super::{Guest, HostAddress, Leases, Links, NetworkPlan, PlanKind, PortSpec, tap};
use crate::switch::{Switches, controller, named};
use crate::{dns, router, wireguard};

/// Starts the alias of an isolated network's bridge.
const ALIAS: &str = "lqx:network:";
/// Starts a network's claim on the bridge of its uplink.
const CLAIM: &str = "lqx-n-";
/// After the daemon starts, a VM may ask for a tap before the network has been reconciled.
const NETWORK_WAIT: Duration = Duration::from_secs(10);
/// Up to this many taps are requested by name, instead of in a dump of all links.
const LOOKUPS_MAX: usize = 4;

/// The bridges of this host.
#[derive(Clone)]
pub struct BridgeLinks {
    netlink: Netlink,
    host: Arc<dyn HostAddress>,
    leases: Leases,
    // One change at a time; held over await on purpose, it guards the kernel's state, not ours.
    services: Arc<Mutex<BTreeMap<NetworkId, Services>>>,
    /// The networks that accept ports.
    ready: watch::Sender<BTreeMap<NetworkId, NetworkOptions>>,
}

impl std::fmt::Debug for BridgeLinks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BridgeLinks")
            .field("netlink", &self.netlink)
            .finish_non_exhaustive()
    }
}

/// What the host provides as the gateway of a network.
struct Services {
    bridge: u32,
    scope: watch::Sender<Arc<Scope>>,
    dhcp: Option<Server>,
    dns: Option<Server>,
    /// The nftables rules in force.
    rules: Option<String>,
    vpn: wireguard::Device,
}

/// A task that stops when dropped.
struct Server(JoinHandle<()>);

impl Drop for Server {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Why a network is not as planned.
#[derive(Debug, thiserror::Error)]
pub enum BridgeError {
    /// The kernel.
    #[error(transparent)]
    Netlink(#[from] NetlinkError),
    /// No such NIC.
    #[error("this host has no NIC `{0}` and no uplink of that name")]
    NoNic(String),
    /// The NIC is part of something else.
    #[error("`{0}` is a port of another bridge or bond")]
    NicTaken(String),
    /// The host's own address.
    #[error("the host's address could not be moved to the bridge: {0}")]
    Address(String),
    /// The network is not there yet.
    #[error("the network's bridge does not exist")]
    NoBridge,
    /// The tap.
    #[error("could not create the tap device `{name}`")]
    Tap {
        /// Its name.
        name: String,
        /// What the kernel said.
        source: std::io::Error,
    },
    /// The DHCP server.
    #[error("could not start the DHCP server")]
    Dhcp(#[source] std::io::Error),
    /// The DNS server.
    #[error("could not start the DNS server")]
    Dns(#[source] std::io::Error),
    /// Forwarding and NAT.
    #[error("could not configure routing")]
    Routing(#[source] std::io::Error),
    /// The settings that keep the host out of networks without a host interface.
    #[error("could not isolate the host from a link")]
    Exposure(#[source] std::io::Error),
    /// The VPN.
    #[error("could not configure WireGuard")]
    Vpn(#[source] std::io::Error),
    /// The uplink cannot carry the network's frames.
    #[error("MTU {network} exceeds the uplink's MTU {uplink}")]
    Mtu {
        /// The network's MTU.
        network: u16,
        /// The uplink's MTU.
        uplink: u32,
    },
}

impl From<BridgeError> for Fault {
    fn from(error: BridgeError) -> Self {
        let (code, next) = match &error {
            BridgeError::NoNic(_) => (
                FaultCode::NoSuchNic,
                "choose one of the NICs listed for the host",
            ),
            BridgeError::NicTaken(_) => (
                FaultCode::NicInUse,
                "a NIC can be the uplink of only one untagged network",
            ),
            BridgeError::NoBridge => (
                FaultCode::NetworkNotReady,
                "the host retries when the network is up",
            ),
            BridgeError::Mtu { .. } => (FaultCode::MtuTooLarge, "raise the MTU of the uplink"),
            BridgeError::Netlink(_)
            | BridgeError::Dns(_)
            | BridgeError::Routing(_)
            | BridgeError::Exposure(_)
            | BridgeError::Vpn(_)
            | BridgeError::Address(_)
            | BridgeError::Tap { .. }
            | BridgeError::Dhcp(_) => (
                FaultCode::NetworkError,
                "check the host's log; the host retries automatically",
            ),
        };
        fault(code, chain(&error), next)
    }
}

impl BridgeLinks {
    /// In this thread's network namespace. Must be called in a tokio runtime.
    ///
    /// # Errors
    /// No routing socket.
    pub fn open(host: Arc<dyn HostAddress>) -> Result<Self, NetlinkError> {
        Ok(Self {
            netlink: Netlink::open()?,
            host,
            leases: Leases::default(),
            services: Arc::default(),
            ready: watch::Sender::default(),
        })
    }

    /// Who took which address.
    pub fn leases(&self) -> Leases {
        self.leases.clone()
    }

    async fn ensure_now(&self, plan: &NetworkPlan) -> Result<(), BridgeError> {
        let mut services = self.services.lock().await;
        let result = match &plan.kind {
            PlanKind::Uplink { nic } => self.ensure_uplink(plan, nic).await,
            PlanKind::Isolated { subnet, dhcp } => {
                self.ensure_isolated(&mut services, plan, *subnet, *dhcp)
                    .await
            }
        };
        self.ready.send_modify(|ready| {
            if result.is_ok() {
                ready.insert(plan.network, plan.options.clone());
            } else if ready.get(&plan.network) != Some(&plan.options) {
                // No further port may join the VLAN that the network is leaving.
                ready.remove(&plan.network);
            }
        });
        result
    }

    async fn ensure_uplink(&self, plan: &NetworkPlan, uplink: &str) -> Result<(), BridgeError> {
        let options = &plan.options;
        let switches = Switches::lock(&self.netlink).await;
        let (switch, has_moved) = switches.ensure_moved(uplink, &claim(plan.network)).await?;
        if has_moved {
            switches.prune(Some(&*self.host)).await?;
        }
        let is_duplicate = !options.is_tagged()
            && self.ready.borrow().iter().any(|(id, other)| {
                *id != plan.network && !other.is_tagged() && switch.bridge.is_named(&claim(*id))
            });
        if is_duplicate {
            return Err(BridgeError::NicTaken(uplink.to_owned()));
        }
        if u32::from(options.mtu()) > switch.port.mtu {
            return Err(BridgeError::Mtu {
                network: options.mtu(),
                uplink: switch.port.mtu,
            });
        }
        let mut vlans = trunk(options);
        vlans.extend(options.vlan.map(|id| id..=id));
        for range in vlans {
            switches.carry(&switch, range).await?;
        }
        drop(switches);
        self.host
            .move_to(&switch.port.name, &switch.bridge.name)
            .await
            .map_err(BridgeError::Address)
    }

    async fn ensure_isolated(
        &self,
        all: &mut BTreeMap<NetworkId, Services>,
        plan: &NetworkPlan,
        subnet: Subnet,
        dhcp: bool,
    ) -> Result<(), BridgeError> {
        let network = plan.network;
        // Without a fixed MAC address, the gateway's would change as taps come and go.
        let mac = [&[0x06], &network.0.as_bytes()[11..]].concat();
        let bridge = self.ensure_bridge(network, Some(&mac)).await?;
        self.netlink.ensure_mtu(&bridge, plan.options.mtu()).await?;
        let scope = Arc::new(
            Scope::new(subnet, if dhcp { &plan.guests } else { &[] }).with_options(&plan.options),
        );
        if dhcp && scope_is_short(&scope, &plan.guests) {
            warn!(%network, "DHCP range exhausted: some NICs get no address");
        }
        all.retain(|id, services| *id != network || services.bridge == bridge.index);
        let services = all.entry(network).or_insert_with(|| Services {
            bridge: bridge.index,
            scope: watch::Sender::new(Arc::clone(&scope)),
            dhcp: None,
            dns: None,
            rules: None,
            vpn: wireguard::Device::default(),
        });
        services.scope.send_replace(scope);

        // The VPN device exists only while rules confine its clients.
        if plan.vpn.is_none() {
            wireguard::remove(&self.netlink, network).await?;
        }
        let rules = router::rules(plan, subnet);
        match &rules {
            None => router::disable(&self.netlink, &bridge).await?,
            Some(text) if services.rules != rules => {
                router::enable(&self.netlink, &bridge, text).await?
            }
            Some(_) => {}
        }
        services.rules = rules;
        let gateway = subnet.gateway();
        if self.netlink.addresses(&bridge).await? != [(gateway, subnet.prefix)] {
            // The DNS server is bound to the gateway of the former subnet, if there was one.
            services.dns = None;
            let address = ipnet::Ipv4Net::new_assert(gateway, subnet.prefix).into();
            (self.netlink)
                .set_addresses(&bridge, &[address], |it| it.addr().is_ipv4())
                .await?;
        }

        services
            .dhcp
            .take_if(|server| !dhcp || server.0.is_finished());
        if dhcp && services.dhcp.is_none() {
            let socket = dhcp_server::bind(&bridge.name).map_err(BridgeError::Dhcp)?;
            let server =
                dhcp_server::serve(socket, services.scope.subscribe(), self.leases.clone());
            services.dhcp = Some(Server(spawn(server)));
        }
        services
            .dns
            .take_if(|server| !plan.options.nat || server.0.is_finished());
        if plan.options.nat && services.dns.is_none() {
            let resolver = dns::Resolver {
                scope: services.scope.subscribe(),
                host: Arc::clone(&self.host),
            };
            services.dns = Some(Server(
                resolver
                    .start(&bridge.name, gateway)
                    .await
                    .map_err(BridgeError::Dns)?,
            ));
        }
        if let Some(vpn) = &plan.vpn {
            services.vpn.ensure(&self.netlink, network, vpn).await?;
        }
        Ok(())
    }

    async fn ensure_bridge(
        &self,
        network: NetworkId,
        mac: Option<&[u8]>,
    ) -> Result<Link, BridgeError> {
        let name = bridge_name(network);
        let alias = format!("{ALIAS}{network}");
        if self.netlink.link(&name).await?.is_none() {
            self.netlink.bridge_create(&name, mac).await?;
            info!(%network, bridge = name, "bridge created");
        }
        let bridge = self
            .netlink
            .link(&name)
            .await?
            .ok_or(BridgeError::NoBridge)?;
        if bridge.alias.as_deref() != Some(&alias) {
            self.netlink.set_alias(&bridge, &alias).await?;
        }
        self.netlink.disable_snooping(&bridge).await?;
        if !bridge.up {
            self.netlink.set_up(&bridge).await?;
        }
        Ok(bridge)
    }

    async fn remove_now(&self, network: NetworkId) -> Result<(), BridgeError> {
        let mut services = self.services.lock().await;
        services.remove(&network);
        self.ready.send_modify(|ready| {
            ready.remove(&network);
        });
        let switches = Switches::lock(&self.netlink).await;
        let links = self.netlink.links().await?;
        if let Some(bridge) = named(&links, &bridge_name(network)) {
            wireguard::remove(&self.netlink, network).await?;
            router::disable(&self.netlink, bridge).await?;
            self.netlink.delete(bridge).await?;
            info!(%network, bridge = bridge.name, "bridge removed");
        }
        if let Some(bridge) = named(&links, &claim(network)) {
            self.netlink.remove_altname(bridge, &claim(network)).await?;
        }
        switches.prune(Some(&*self.host)).await
    }

    /// Makes a link a port of a network. The link is down until its VLANs are set, so no frame leaks
    /// into the uplink's untagged network or the host.
    async fn connect(
        &self,
        links: &[Link],
        port: &Link,
        network: NetworkId,
    ) -> Result<(), BridgeError> {
        let options = self.ready.borrow().get(&network).cloned();
        let alias = port_alias(network, options.as_ref());
        let bridge = named(links, &bridge_name(network)).or_else(|| named(links, &claim(network)));
        // While the network's options are not in effect here, a connected port stays as it is.
        let is_current =
            |it: &String| *it == alias || (options.is_none() && it.starts_with(&alias));
        if port.up
            && port.alias.as_ref().is_some_and(is_current)
            && bridge.is_some_and(|it| port.controller == Some(it.index))
        {
            if let Some(options) = &options {
                self.netlink.ensure_mtu(port, options.mtu()).await?;
            }
            return Ok(());
        }
        self.disconnect(port).await?;
        let (bridge, options) = bridge.zip(options).ok_or(BridgeError::NoBridge)?;
        self.netlink.ensure_mtu(port, options.mtu()).await?;
        self.netlink.set_controller(port, Some(bridge)).await?;
        if options.is_tagged() {
            self.netlink.enable_vlan_filtering(bridge).await?;
            for range in trunk(&options) {
                self.netlink.allow_vlans(port, range).await?;
            }
            // A new port is in the VLAN of the uplink's untagged frames.
            if !options.trunks_untagged() {
                self.netlink.set_native_vlan(port, options.vlan).await?;
            }
        }
        Ok(self
            .netlink
            .set(port, "bring up", |it| it.alias(alias).up())
            .await?)
    }

    async fn disconnect(&self, port: &Link) -> Result<(), BridgeError> {
        Ok(self
            .netlink
            .set(port, "disconnect", |it| it.down().nocontroller())
            .await?)
    }

    async fn attach_now(&self, network: NetworkId, name: &str) -> Result<(), BridgeError> {
        let _alone = self.services.lock().await;
        let mut links = self.netlink.host_links().await?;
        links.extend(self.netlink.link(name).await?);
        let port = named(&links, name).ok_or_else(|| BridgeError::NoNic(name.to_owned()))?;
        self.connect(&links, port, network).await
    }

    async fn update_ports_now(&self, ports: &[PortSpec]) -> Result<(), BridgeError> {
        let _alone = self.services.lock().await;
        let mut links = Vec::new();
        if ports.len() > LOOKUPS_MAX {
            links = self.netlink.links().await?;
        } else if !ports.is_empty() {
            links = self.netlink.host_links().await?;
            for port in ports {
                links.extend(self.netlink.link(&port.name).await?);
            }
        }
        let by_name = BTreeMap::from_iter(links.iter().map(|it| (&it.name, it)));
        let mut result = Ok(());
        for port in ports {
            if let Some(tap) = by_name.get(&port.name)
                && let Err(error) = self.connect(&links, tap, port.network).await
                && self.netlink.link(&port.name).await?.is_some()
            {
                result = Err(error);
            }
        }
        result
    }

    async fn tap_now(
        &self,
        network: NetworkId,
        name: &str,
        queues: u8,
    ) -> Result<Vec<OwnedFd>, BridgeError> {
        let mut ready = self.ready.subscribe();
        let is_ready = ready.wait_for(|ready| ready.contains_key(&network));
        if tokio::time::timeout(NETWORK_WAIT, is_ready).await.is_err() {
            return Err(BridgeError::NoBridge);
        }
        let failed = |source| BridgeError::Tap {
            name: name.to_owned(),
            source,
        };
        let tap = tap::create(name, queues).map_err(failed)?;
        self.attach_now(network, name).await?;
        Ok(tap)
    }
}

fn claim(network: NetworkId) -> String {
    format!("{CLAIM}{}", network.0.simple())
}

/// Records a port's network and VLANs in the kernel, so that a change to either reconnects it.
fn port_alias(network: NetworkId, options: Option<&NetworkOptions>) -> String {
    let Some(options) = options.filter(|it| it.is_tagged()) else {
        return format!("lqx:port:{network}");
    };
    // An alias has at most 255 bytes, and a trunk can be longer.
    let mut vlans = DefaultHasher::new();
    (options.vlan, &options.trunk).hash(&mut vlans);
    format!("lqx:port:{network}:{:x}", vlans.finish())
}

fn trunk(options: &NetworkOptions) -> Vec<RangeInclusive<u16>> {
    options
        .trunk_ranges()
        .filter_map(|text| vlan_range(text).ok())
        .collect()
}

fn scope_is_short(scope: &Scope, guests: &[Guest]) -> bool {
    guests
        .iter()
        .any(|guest| scope.address(guest.mac).is_none())
}

/// Names of links are short, ids are long: the random end of the id.
pub fn bridge_name(network: NetworkId) -> String {
    let hex: String = network.0.as_bytes()[10..]
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    format!("b{hex}")
}

impl Links for BridgeLinks {
    async fn list(&self) -> Result<Vec<NetworkId>, Fault> {
        let links = self.netlink.host_links().await.map_err(BridgeError::from)?;
        let ours = links
            .iter()
            .filter_map(|link| link.alias.as_deref()?.strip_prefix(ALIAS)?.parse().ok());
        let claims = links.iter().flat_map(|link| &link.altnames);
        let bridged =
            claims.filter_map(|name| name.strip_prefix(CLAIM)?.parse().ok().map(NetworkId));
        Ok(ours.chain(bridged).collect())
    }

    async fn update_ports(&self, ports: Vec<PortSpec>) -> Result<(), Fault> {
        Ok(self.update_ports_now(&ports).await?)
    }

    async fn attach(&self, network: NetworkId, link: &str) -> Result<(), Fault> {
        Ok(self.attach_now(network, link).await?)
    }

    async fn unplug(&self, name: &str) -> Result<(), Fault> {
        let _alone = self.services.lock().await;
        let links = self.netlink.links().await.map_err(BridgeError::from)?;
        if let Some(port) = named(&links, name)
            && controller(&links, port).is_some_and(|it| it.bridge)
        {
            self.disconnect(port).await?;
        }
        Ok(())
    }

    async fn ensure(&self, plan: NetworkPlan) -> Result<(), Fault> {
        Ok(self.ensure_now(&plan).await?)
    }

    async fn remove(&self, network: NetworkId) -> Result<(), Fault> {
        Ok(self.remove_now(network).await?)
    }

    async fn tap(&self, network: NetworkId, name: &str, queues: u8) -> Result<Vec<OwnedFd>, Fault> {
        Ok(self.tap_now(network, name, queues).await?)
    }
}
