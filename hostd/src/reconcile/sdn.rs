//! The network driver that adds security groups and overlays to the driver for bridges.
//!
//! The firewall is brought up to date before a tap is created or moved. Separate background loops
//! apply later changes, count connections and supervise OVN, so that neither a large connection
//! table nor a slow OVN start delays a rule on a bridge.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use api::FaultCode;
use api::ids::{HostId, NetworkId};
use hostd_state::rules::vms::dropped_frames::DropLog;
use hostd_state::transitions::sdn::{SdnChange, TUNNEL_OVERHEAD};
use hostd_state::{Command, Fault, State};
use hostd_sys::background::{self, Loops};
use hostd_sys::fault;
use hostd_sys::tasks::spawn_blocking;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::settled::Settled;
use super::{Agreed, networks};
use crate::cluster::Cluster;
use crate::loops::table::{self, Place};
use crate::loops::{Driver, Pacer};
use crate::network::bridge::BridgeError;
use crate::network::dhcp_server::Scope;
use crate::network::firewall::{Firewall, FirewallPlan};
use crate::network::netlink::{Netlink, NetlinkError};
use crate::network::ovn::{Datapath, IntegrationBridge, Ovn, Topology, provider_bridge};
use crate::network::policy::{Port, mac_text};
use crate::network::{
    Leases, Links, Mac, NetworkPlan, PlanKind, PortSpec, SdnError, connections, tap,
};

/// How often daemons and DHCP leases are checked when the state does not change.
const POLL: Duration = Duration::from_secs(2);
/// How long a VM's start waits for its flows. Until they exist, its frames are dropped.
const FLOWS_WAIT: Duration = Duration::from_secs(20);

/// Wraps a driver for bridges. Dropping the wrapper leaves rules and daemons in place.
pub(crate) struct Sdn<N> {
    shared: Arc<Shared<N>>,
    loops: OnceLock<Driver>,
}

struct Shared<N> {
    inner: N,
    cluster: Cluster,
    host: HostId,
    netlink: Netlink,
    leases: Leases,
    /// Lists the NICs that have taken a lease, for the next daemon process.
    lease_file: PathBuf,
    firewall: Arc<Mutex<Firewall>>,
    /// The revision, number of leases and saturated ports for which the rules are in force.
    filtered: Arc<Settled<(u64, usize, BTreeSet<Mac>)>>,
    /// The ports that had too many connections at the last count.
    saturated: watch::Sender<BTreeSet<Mac>>,
    ovn: Arc<Mutex<Ovn>>,
    bridge: Mutex<IntegrationBridge>,
    /// The result of the last round, which becomes the condition of the networks.
    firewall_status: Mutex<Result<(), Fault>>,
    /// The same for OVN; `None` while no overlay exists.
    ovn_status: Mutex<Option<Result<(), Fault>>>,
}

impl<N: Links> Sdn<N> {
    /// `dir` is a runtime directory that survives a daemon restart.
    pub(crate) fn new(
        inner: N,
        leases: Leases,
        cluster: Cluster,
        host: HostId,
        dir: PathBuf,
    ) -> Result<Self, NetlinkError> {
        let ovn = Ovn::new(dir.join("ovn"), host, Datapath::Kernel);
        let shared = Shared {
            inner,
            cluster,
            host,
            netlink: Netlink::open()?,
            leases,
            lease_file: dir.join("leased.json"),
            firewall: Arc::new(Mutex::new(Firewall::new(dir))),
            filtered: Arc::default(),
            saturated: watch::Sender::default(),
            bridge: Mutex::new(ovn.bridge()),
            ovn: Arc::new(Mutex::new(ovn)),
            firewall_status: Mutex::new(Ok(())),
            ovn_status: Mutex::default(),
        };
        Ok(Self {
            shared: Arc::new(shared),
            loops: OnceLock::new(),
        })
    }
}

#[derive(Debug, Clone, Copy)]
enum Service {
    Firewall,
    Connections,
    Ovn,
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, SdnError> + Send + 'static,
) -> Result<T, Fault> {
    let joined = spawn_blocking(work).await;
    Ok(joined.map_err(|error| SdnError::Io(error.into()))??)
}

/// The addresses that this host's DHCP servers offer, and whether each is a reservation.
fn dhcp_addresses(state: &State, host: HostId) -> BTreeMap<Mac, (Ipv4Addr, bool)> {
    let mut addresses = BTreeMap::new();
    for plan in networks::wanted(state, host)
        .into_iter()
        .flat_map(|wanted| wanted.plan)
    {
        if let PlanKind::Isolated { subnet, dhcp: true } = plan.kind
            && !plan.options.overlay
        {
            let scope = Scope::new(subnet, &plan.guests);
            addresses.extend(plan.guests.iter().filter_map(|guest| {
                let reserved = state
                    .network(plan.network)?
                    .reservation(&mac_text(guest.mac));
                Some((guest.mac, (scope.address(guest.mac)?, reserved.is_some())))
            }));
        }
    }
    addresses
}

impl<N: Links> Shared<N> {
    async fn run(self: Arc<Self>, service: Service, mut pacer: Pacer) {
        let (mut previous, topology) = (Ok(()), Settled::default());
        loop {
            pacer.next().await;
            if matches!(service, Service::Ovn) {
                let wanted = self.cluster.read(Topology::of);
                if let Some(pause) = topology.remaining(&wanted) {
                    pacer.pause(pause);
                    continue;
                }
                topology.record_for(wanted, POLL);
            }
            let result = match service {
                Service::Firewall => self.update_firewall().await,
                Service::Connections => self.limit_connections().await,
                Service::Ovn => self.update_ovn().await,
            };
            if let Err(fault) = &result
                && result != previous
            {
                warn!(
                    ?service,
                    cause = fault.cause,
                    "could not configure the network; retrying"
                );
            }
            if let Err(fault) = &result {
                background::failed(&fault.cause);
            }
            previous = result;
        }
    }

    /// Reports the frames that anti-spoofing drops.
    async fn watch_drops(self: Arc<Self>, mut pacer: Pacer) {
        let (mut log, start) = (DropLog::default(), Instant::now());
        loop {
            pacer.next().await;
            let firewall = self.firewall.clone().lock_owned().await;
            let seen = match blocking(move || firewall.recent_drops()).await {
                Ok(seen) => seen,
                Err(fault) => {
                    background::failed(&fault.cause);
                    continue;
                }
            };
            let reports = |state: &State| log.reports(state, self.host, &seen, start.elapsed());
            for (vm, generation, report) in self.cluster.read(reports) {
                let observed = Command::VmObserved {
                    vm,
                    generation,
                    report,
                };
                if let Err(error) = self.cluster.report(observed).await {
                    warn!(%vm, %error, "could not report dropped frames");
                }
            }
        }
    }

    async fn update_firewall(&self) -> Result<(), Fault> {
        // The state is read under the lock, so older rules never replace newer rules.
        let mut firewall = self.firewall.clone().lock_owned().await;
        let saturated = self.saturated.borrow().clone();
        let input = (
            self.cluster.read(State::revision),
            self.leases.count(),
            saturated,
        );
        if self.filtered.remaining(&input).is_some() {
            *self.firewall_status.lock().await = Ok(());
            return Ok(());
        }
        let (mut plan, filtered) = (self.firewall_plan(), self.filtered.clone());
        plan.saturated.clone_from(&input.2);
        let apply = move || firewall.apply(&plan).map(|()| filtered.record(input));
        let result = blocking(apply).await;
        self.firewall_status.lock().await.clone_from(&result);
        result
    }

    async fn limit_connections(&self) -> Result<(), Fault> {
        let began = Instant::now();
        let sized = blocking(|| Ok(connections::size_table(connections::host_memory())?)).await;
        let mut counted = Ok(BTreeSet::new());
        if connections::usage().is_crowded() {
            let plan = self.cluster.read(|it| FirewallPlan::of(it, self.host));
            counted = blocking(move || Ok(connections::saturated(&plan)?)).await;
        }
        let took = began.elapsed();
        // An outdated count must not block a port forever.
        let saturated = counted.clone().unwrap_or_default();
        let previous = self.saturated.send_replace(saturated.clone());
        for mac in saturated.difference(&previous) {
            let nic = mac_text(*mac);
            warn!(nic, "too many tracked connections; refusing new ones");
        }
        if saturated != previous {
            self.update_firewall().await?;
        }
        // Counting a large table may use a quarter of one CPU.
        sleep(took * 3).await;
        sized.and(counted.map(drop))
    }

    fn firewall_plan(&self) -> FirewallPlan {
        let (mut plan, offers) = self.cluster.read(|state| {
            (
                FirewallPlan::of(state, self.host),
                dhcp_addresses(state, self.host),
            )
        });
        let saved = fs::read(&self.lease_file).unwrap_or_default();
        let saved: BTreeSet<Mac> = serde_json::from_slice(&saved).unwrap_or_default();
        let leased: BTreeSet<Mac> = offers
            .keys()
            .copied()
            .filter(|mac| saved.contains(mac) || self.leases.address(*mac).is_some())
            .collect();
        if leased != saved
            && let Err(error) = fs::write(&self.lease_file, serde_json::json!(leased).to_string())
        {
            warn!(%error, "could not save the list of DHCP clients");
        }
        for port in &mut plan.policy.ports {
            // An address that was never leased may be a neighbor's static address.
            let configured = !port.groups.is_empty() || !port.declared.is_empty();
            if let Some((address, reserved)) = offers.get(&port.mac)
                && (configured || *reserved || leased.contains(&port.mac))
            {
                port.assigned = Some(*address);
            }
        }
        plan
    }

    async fn update_ovn(&self) -> Result<(), Fault> {
        let mut ovn = self.ovn.clone().lock_owned().await;
        let Some(topology) = self.cluster.read(Topology::of).map(Arc::new) else {
            *self.ovn_status.lock().await = None;
            return blocking(move || ovn.stop()).await;
        };
        let wanted = topology.clone();
        let certificate = blocking(move || ovn.reconcile(&wanted)).await;
        *self.ovn_status.lock().await = Some(certificate.clone().map(drop));
        self.announce(&topology, certificate?).await;
        self.connect_taps(&*self.bridge.lock().await).await?;
        for network in topology.external_networks(self.host) {
            self.inner
                .attach(network, &provider_bridge(network))
                .await?;
        }
        Ok(())
    }

    /// Publishes this host's certificate, and its central services once they are ready.
    async fn announce(&self, topology: &Topology, certificate: String) {
        let host = self.host;
        let registered = self
            .cluster
            .read(|state| state.ovn_chassis().any(|(_, known)| known == certificate));
        let change = if !registered {
            SdnChange::ChassisReady { host, certificate }
        } else if topology.candidate == Some(host) && topology.central != Some(host) {
            SdnChange::CentralReady { host }
        } else {
            return;
        };
        if let Err(error) = self.cluster.report(Command::Sdn { change }).await {
            warn!(%error, "could not report the state of OVN; retrying");
        }
    }

    /// Connects the existing taps of overlay NICs to Open vSwitch, and disconnects all others.
    async fn connect_taps(&self, bridge: &IntegrationBridge) -> Result<(), Fault> {
        if !bridge.is_running() {
            return Ok(());
        }
        let topology = self.cluster.read(Topology::of).unwrap_or_default();
        let wanted: BTreeSet<_> = topology
            .ports()
            .filter(|port| port.hosts.contains(&self.host))
            .map(Port::name)
            .collect();
        let links = self.netlink.links().await.map_err(BridgeError::from)?;
        let mut taps = BTreeSet::new();
        for tap in links.iter().filter(|link| wanted.contains(&link.name)) {
            let bridged = links
                .iter()
                .any(|link| link.bridge && tap.controller == Some(link.index));
            if bridged {
                self.inner.unplug(&tap.name).await?;
            }
            if bridged || !tap.up {
                self.netlink.set_up(tap).await.map_err(BridgeError::from)?;
            }
            taps.insert(tap.name.clone());
        }
        let bridge = bridge.clone();
        blocking(move || bridge.set_ports(&taps)).await
    }

    async fn ovn_ready(&self) -> Result<(), Fault> {
        let status = self.ovn_status.lock().await.clone();
        match status {
            Some(status) => status,
            None => {
                // Only the services' own status counts, not that of a gateway or another tap.
                let round = self.update_ovn().await;
                self.ovn_status.lock().await.clone().unwrap_or(round)
            }
        }
    }

    async fn check_tunnel_mtu(&self, mtu: u16) -> Result<(), Fault> {
        let needed = u32::from(mtu + TUNNEL_OVERHEAD);
        let own = self
            .cluster
            .read(|state| Some(state.host(self.host)?.peer.as_ref()?.address.ip()));
        let links = self.netlink.links().await.map_err(BridgeError::from)?;
        for link in links
            .iter()
            .filter(|link| link.mtu < needed && link.controller.is_none())
        {
            let addresses = self
                .netlink
                .addresses(link)
                .await
                .map_err(BridgeError::from)?;
            if addresses
                .iter()
                .any(|(address, _)| own == Some((*address).into()))
            {
                let cause = format!(
                    "the overlay's tunnels need MTU {needed}, but the management interface has MTU {}",
                    link.mtu
                );
                return Err(fault(
                    FaultCode::NetworkError,
                    cause,
                    "raise the MTU of the management network",
                ));
            }
        }
        Ok(())
    }

    fn overlay_mtu(&self, network: NetworkId) -> Option<u16> {
        self.cluster.read(|state| {
            Some(
                state
                    .network(network)
                    .filter(|record| record.options.overlay)?
                    .mtu(),
            )
        })
    }

    /// Gives the taps of running VMs the MTU that their overlay has now.
    async fn set_overlay_mtus(&self, ports: &[PortSpec]) -> Result<(), Fault> {
        let mtu_of = |port: &PortSpec| Some((port.name.clone(), self.overlay_mtu(port.network)?));
        let wanted: BTreeMap<_, _> = ports.iter().filter_map(mtu_of).collect();
        if wanted.is_empty() {
            return Ok(());
        }
        for tap in self.netlink.links().await.map_err(BridgeError::from)? {
            let mtu = wanted.get(&tap.name).map(|mtu| u32::from(*mtu));
            if let Some(mtu) = mtu.filter(|mtu| *mtu != tap.mtu) {
                let set = self.netlink.set_mtu(&tap, mtu).await;
                set.map_err(BridgeError::from)?;
            }
        }
        Ok(())
    }

    async fn overlay_tap(&self, name: &str, queues: u8, mtu: u16) -> Result<Vec<OwnedFd>, Fault> {
        self.ovn_ready().await?;
        let guard = self.bridge.lock().await;
        // Removes the port of an earlier tap with this name.
        self.connect_taps(&guard).await?;
        let descriptors = tap::create(name, queues).map_err(|source| BridgeError::Tap {
            name: name.to_owned(),
            source,
        })?;
        let link = self.netlink.link(name).await.map_err(BridgeError::from)?;
        let link = link.ok_or_else(|| {
            fault(
                FaultCode::NetworkError,
                format!("tap `{name}` has disappeared"),
                "start the VM again",
            )
        })?;
        self.netlink
            .set_mtu(&link, mtu.into())
            .await
            .map_err(BridgeError::from)?;
        self.connect_taps(&guard).await?;
        let bridge = guard.clone();
        drop(guard);
        let deadline = Instant::now() + FLOWS_WAIT;
        while Instant::now() < deadline {
            let (bridge, name) = (bridge.clone(), name.to_owned());
            if blocking(move || bridge.is_installed(&name)).await? {
                return Ok(descriptors);
            }
            sleep(Duration::from_millis(100)).await;
        }
        warn!(
            tap = name,
            "OVN has not configured the port yet; its frames are dropped until then"
        );
        Ok(descriptors)
    }
}

impl<N: Links> Links for Sdn<N> {
    async fn list(&self) -> Result<Vec<NetworkId>, Fault> {
        // Reconcilers start once the local state is current. An older state has older rules.
        self.loops.get_or_init(|| {
            let Shared { cluster, host, .. } = &*self.shared;
            let mut driver = Driver::new(Place::ComputeHosts, cluster, *host, Loops::current());
            for (row, service) in [
                (&table::FIREWALL, Service::Firewall),
                (&table::CONNECTIONS, Service::Connections),
                (&table::OVN, Service::Ovn),
            ] {
                driver.start(row, self.shared.clone(), |it, pacer| it.run(service, pacer));
            }
            let shared = self.shared.clone();
            driver.start(&table::DROPPED_FRAMES, shared, Shared::watch_drops);
            driver
        });
        let mut networks = self.shared.inner.list().await?;
        // Overlays have no device of their own. All of them are present while OVN runs.
        if matches!(*self.shared.ovn_status.lock().await, Some(Ok(()))) {
            self.shared.cluster.read(|state| {
                let overlays = state.networks().filter(|network| network.options.overlay);
                networks.extend(overlays.map(|network| network.id));
            });
        }
        Ok(networks)
    }

    async fn ensure(&self, plan: NetworkPlan) -> Result<(), Fault> {
        match plan.options.overlay {
            true => {
                self.shared.check_tunnel_mtu(plan.options.mtu()).await?;
                self.shared.ovn_ready().await?;
            }
            false => self.shared.inner.ensure(plan).await?,
        }
        self.shared.firewall_status.lock().await.clone()
    }

    async fn remove(&self, network: NetworkId) -> Result<(), Fault> {
        self.shared.inner.remove(network).await
    }

    async fn tap(&self, network: NetworkId, name: &str, queues: u8) -> Result<Vec<OwnedFd>, Fault> {
        self.shared.update_firewall().await?;
        match self.shared.overlay_mtu(network) {
            Some(mtu) => self.shared.overlay_tap(name, queues, mtu).await,
            None => self.shared.inner.tap(network, name, queues).await,
        }
    }

    async fn update_ports(&self, mut ports: Vec<PortSpec>) -> Result<(), Fault> {
        let shared = &self.shared;
        shared.update_firewall().await?;
        let bridge = shared.bridge.lock().await;
        let overlays = shared.connect_taps(&bridge).await;
        let overlays = overlays.and(shared.set_overlay_mtus(&ports).await);
        ports.retain(|port| shared.overlay_mtu(port.network).is_none());
        shared.inner.update_ports(ports).await.and(overlays)
    }

    async fn attach(&self, network: NetworkId, link: &str) -> Result<(), Fault> {
        self.shared.inner.attach(network, link).await
    }

    async fn unplug(&self, name: &str) -> Result<(), Fault> {
        self.shared.inner.unplug(name).await
    }
}
