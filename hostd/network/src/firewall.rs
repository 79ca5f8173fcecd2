//! Security groups and anti-spoofing on bridges, and the host's protection from its guests.
//!
//! One nftables transaction replaces what has changed, so a packet meets the old or the new rules.
//! Rules match taps by name: they are loaded before the tap exists, and they outlive the daemon.

mod drops;
mod groups;
mod host;
mod script;
mod spoofing;
mod tracking;
mod uplinks;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

use api::ids::{HostId, NetworkId};
use hostd_state::State;
use hostd_state::records::vms::NicDrops;
use hostd_state::rules::networks::servers::Servers;
use hostd_sys::engines;
use tracing::warn;

use self::script::Table;
use crate::Mac;
use crate::policy::{Policy, Port, mac_text};
use crate::tool::{SdnError, run};

/// Everything that determines one host's rules.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FirewallPlan {
    /// This host.
    pub host: HostId,
    /// The cluster's ports and groups.
    pub policy: Policy,
    /// The networks on Linux bridges, with the host's address if the host is the gateway.
    pub networks: BTreeMap<NetworkId, Option<Ipv4Addr>>,
    /// The management addresses of all hosts and of the cluster.
    pub host_addresses: BTreeSet<IpAddr>,
    /// The external addresses of routers, and the floating IPs.
    pub router_addresses: BTreeSet<IpAddr>,
    /// The hosts' gateways and storage servers.
    pub servers: Servers,
    /// The MAC addresses of the NICs that may neither pose as those nor use their storage.
    pub kept_from_servers: BTreeSet<String>,
    /// Whether OVN runs.
    pub overlays: bool,
    /// The networks for which this host routes, with NAT or a VPN.
    pub routed: BTreeSet<NetworkId>,
    /// The ports that get no new tracked connections; see [`crate::connections::saturated`].
    pub saturated: BTreeSet<Mac>,
}

impl FirewallPlan {
    /// Derives the plan from the replicated state.
    pub fn of(state: &State, host: HostId) -> Self {
        let bridged = state.networks().filter(|network| !network.options.overlay);
        let routed = state.networks().filter(|network| {
            let vpn = network.services.vpn.as_ref();
            !network.options.overlay
                && (network.options.nat || vpn.is_some_and(|it| it.vpn.host == host))
        });
        let hosts = state
            .hosts()
            .filter_map(|host| Some(host.peer.as_ref()?.address.ip()));
        let routers = state
            .routers()
            .iter()
            .filter_map(|router| Some(router.external_address()?.addr()));
        let management = state
            .networks()
            .filter(|it| state.is_management_network(it));
        let management = BTreeSet::from_iter(management.map(|it| it.id));
        let nics = state.vms().flat_map(|vm| &vm.nics);
        let kept =
            nics.filter(|it| management.contains(&it.network) && state.guards_servers_from(it));
        Self {
            host,
            policy: Policy::of(state),
            networks: bridged
                .map(|network| (network.id, network.subnet().map(|subnet| subnet.gateway())))
                .collect(),
            host_addresses: hosts.chain(state.address().map(IpAddr::V4)).collect(),
            router_addresses: routers
                .chain(state.floating_ips().keys().copied())
                .map(IpAddr::V4)
                .collect(),
            servers: state.servers(),
            kept_from_servers: kept.map(|nic| nic.mac.clone()).collect(),
            overlays: state.has_overlays(),
            routed: routed.map(|network| network.id).collect(),
            saturated: BTreeSet::new(),
        }
    }

    pub(crate) fn local_ports(&self) -> impl Iterator<Item = &Port> {
        self.policy.ports.iter().filter(|port| {
            port.hosts.contains(&self.host) && self.networks.contains_key(&port.network)
        })
    }
}

/// The host's nftables rules.
#[derive(Debug)]
pub struct Firewall {
    dir: PathBuf,
    /// The bridge and inet tables in force, if they are known.
    loaded: Option<[Table; 2]>,
    /// The plan of those tables.
    plan: Option<FirewallPlan>,
}

impl Firewall {
    /// `dir` holds the script. The directory must survive a daemon restart, but not a reboot.
    pub fn new(dir: PathBuf) -> Self {
        Self {
            dir,
            loaded: None,
            plan: None,
        }
    }

    /// Loads the rules unless they are in force already. Blocks.
    ///
    /// # Errors
    /// nftables rejected the rules. The previous rules remain in force.
    pub fn apply(&mut self, plan: &FirewallPlan) -> Result<(), SdnError> {
        if self.plan.as_ref() != Some(plan) {
            self.plan = None;
            self.load(plan)?;
            self.plan = Some(plan.clone());
        }
        Ok(())
    }

    /// The NICs whose frames anti-spoofing has dropped in the last 30 seconds. Blocks.
    ///
    /// # Errors
    /// nftables could not list them.
    pub fn recent_drops(&self) -> Result<BTreeSet<NicDrops>, SdnError> {
        let ports = self.plan.iter().flat_map(FirewallPlan::local_ports);
        let ports = ports.filter(|port| port.anti_spoofing);
        let guarded = BTreeSet::from_iter(ports.map(|port| mac_text(port.mac)));
        if guarded.is_empty() {
            return Ok(BTreeSet::new());
        }
        let mut recent = drops::read()?;
        recent.retain(|it| guarded.contains(&it.mac));
        Ok(recent)
    }

    fn load(&mut self, plan: &FirewallPlan) -> Result<(), SdnError> {
        let (mut bridge, mut inet) = (Table::default(), Table::default());
        spoofing::render(plan, &mut bridge);
        groups::render(plan, &mut bridge);
        groups::render_overlay_ports(plan, &mut bridge);
        host::render(plan, &mut inet);
        uplinks::render(plan, &mut bridge, &mut inet);
        tracking::render(plan, &mut bridge, &mut inet);
        let path = self.dir.join("security.nft");
        let tables = [bridge, inet];
        let never_needed = tables == <[Table; 2]>::default() && !path.exists();
        if never_needed || self.loaded.as_ref() == Some(&tables) {
            return Ok(());
        }
        fs::create_dir_all(&self.dir)?;
        let load = |script: String| {
            fs::write(&path, script)?;
            run(engines::command("nft")?.arg("-f").arg(&path))
        };
        let [bridge, inet] = &tables;
        let is_updated = self.loaded.take().is_some_and(|old| {
            load(bridge.changes("bridge", &old[0]) + &inet.changes("inet", &old[1]))
                .inspect_err(|error| warn!(%error, "could not update the firewall; replacing it"))
                .is_ok()
        });
        if !is_updated {
            load(bridge.replacement("bridge") + &inet.replacement("inet"))?;
        }
        self.loaded = Some(tables);
        Ok(())
    }
}
