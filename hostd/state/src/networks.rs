//! A network's life.
//!
//! ```text
//! create ─► Creating ──ready──► Ready ◄─┐
//!               │                 │  failed / ready again (a cable, a driver)
//!               └──failed──► Failed ◄───┘         any of them ──delete──► Deleting ──removed──► gone
//! ```
//!
//! Every host has every network: see [`everywhere`].

pub(crate) mod addresses;
pub(crate) mod claims;
pub mod services;
pub(crate) mod update;
pub mod uplinks;

use std::net::Ipv4Addr;

use api::condition::Condition;
use api::events::Noun;
use api::ids::{HostId, NetworkId, TaskId};
use api::names::Name;
use api::networks::{NetworkCreate, NetworkKind, NetworkOptions, NetworkPhase};
use api::projects::ObjectKind;
use api::tasks::TaskKind;
use api::units::Millis;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use self::services::Services;
use crate::apply::{Outcome, Step};
use crate::command::Report;
use crate::everywhere::{self, Everywhere, Missing, Presence};
use crate::ordering::Gather;
use crate::refused::Refused;
use crate::state::State;
use crate::table::{Record, Table};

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

impl Record for NetworkRecord {
    fn id(&self) -> Uuid {
        self.id.0
    }
    fn name(&self) -> &Name {
        &self.name
    }
}

/// An IPv4 subnet of an isolated network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Subnet {
    /// Its first address, not used by anybody.
    pub base: Ipv4Addr,
    /// Prefix length, 16 to 29.
    pub prefix: u8,
}

impl std::fmt::Display for Subnet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.base, self.prefix)
    }
}

impl Subnet {
    /// The subnet of an interface address such as `192.0.2.7/24`; `None` if it is not IPv4.
    pub fn of_address(text: &str) -> Option<Self> {
        let (address, prefix) = text.split_once('/')?;
        let mut subnet = Self {
            base: address.parse().ok()?,
            prefix: prefix.parse().ok()?,
        };
        subnet.base &= Ipv4Addr::from(subnet.mask());
        Some(subnet)
    }

    /// Parses `10.77.0.0/24`.
    pub fn parse(text: &str) -> Result<Self, Refused> {
        let bad = |why: &str| {
            Refused::invalid(
                format!("invalid subnet `{text}`: {why}"),
                "use CIDR notation, such as `10.77.0.0/24`",
            )
        };
        let (base, prefix) = text
            .split_once('/')
            .ok_or_else(|| bad("no prefix length"))?;
        let base: Ipv4Addr = base.parse().map_err(|_| bad("not an IPv4 address"))?;
        let prefix: u8 = prefix.parse().map_err(|_| bad("invalid prefix length"))?;
        if !(16..=29).contains(&prefix) {
            return Err(bad("the prefix length must be 16 to 29"));
        }
        let subnet = Self { base, prefix };
        if u32::from(base) & !subnet.mask() != 0 {
            return Err(bad("the address has host bits set"));
        }
        let special = base.octets()[0] == 0
            || base.is_loopback()
            || base.is_link_local()
            || base.octets()[0] >= 224;
        if special {
            return Err(bad("the address range is reserved"));
        }
        Ok(subnet)
    }

    fn mask(self) -> u32 {
        u32::MAX << (32 - u32::from(self.prefix.clamp(1, 32)))
    }

    /// The host's address in it: the first usable one.
    pub fn gateway(self) -> Ipv4Addr {
        Ipv4Addr::from(u32::from(self.base) + 1)
    }

    /// The broadcast address: the last one.
    pub fn broadcast(self) -> Ipv4Addr {
        Ipv4Addr::from(u32::from(self.base) | !self.mask())
    }

    /// All guest addresses, beginning with the one that `mac` hashes to (FNV-1a), or the lowest.
    pub fn guest_addresses(self, mac: Option<&[u8]>) -> impl Iterator<Item = Ipv4Addr> + use<> {
        let first = self.gateway().to_bits() + 1;
        let count = self.broadcast().to_bits().saturating_sub(first);
        let mix = |hash: u32, byte: &u8| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193);
        let start = mac.map_or(0, |mac| mac.iter().fold(0x811c_9dc5, mix));
        (0..count).map(move |step| Ipv4Addr::from(first + (start % count + step) % count))
    }

    /// The address is one of it.
    pub fn contains(self, address: Ipv4Addr) -> bool {
        u32::from(address) & self.mask() == u32::from(self.base)
    }

    /// Some address is in both.
    pub fn overlaps(self, other: Self) -> bool {
        self.contains(other.base) || other.contains(self.base)
    }
}

/// A network is wanted.
pub(crate) fn create(
    step: &mut Step<'_>,
    id: NetworkId,
    task: TaskId,
    spec: &NetworkCreate,
) -> Result<Outcome, Refused> {
    Step::fresh(&step.state.networks, "network", id.0, &spec.name)?;
    uplinks::check_options(spec)?;
    crate::sdn::check_mtu(step.state, &spec.options)?;
    match &spec.kind {
        NetworkKind::Uplink { uplink } => {
            uplink_free(step, id, uplink, &spec.options)?;
            uplinks::check_uplink(step.state, id, uplink, &spec.options)?;
        }
        NetworkKind::Isolated { subnet, .. } => subnet_free(step, subnet, None)?,
    }
    step.task_begin(task, TaskKind::NetworkCreate, id.0)?;
    step.put_network(NetworkRecord {
        id,
        name: spec.name.clone(),
        kind: spec.kind.clone(),
        options: spec.options.clone(),
        services: Services::default(),
        phase: NetworkPhase::Creating,
        condition: None,
        task: Some(task),
        created_at: step.at,
        revision: 0,
        missing: step.state.hosts().map(|host| (host.id, None)).gather(),
    });
    Ok(Outcome::task(id.0, task))
}

/// An uplink carries at most one untagged network.
fn uplink_free(
    step: &Step<'_>,
    id: NetworkId,
    uplink: &str,
    options: &NetworkOptions,
) -> Result<(), Refused> {
    // IFNAMSIZ is 16 with the terminator; the kernel refuses `/`, `:` and white space.
    let fits = |b: u8| b.is_ascii_graphic() && b != b'/' && b != b':';
    let dots = uplink == "." || uplink == "..";
    if uplink.is_empty() || uplink.len() > 15 || dots || !uplink.bytes().all(fits) {
        return Err(Refused::invalid(
            format!("invalid NIC name `{}`", uplink.escape_debug()),
            "choose a NIC from the host's inventory",
        ));
    }
    let other = step
        .state
        .networks()
        .filter(|n| n.id != id)
        .find(|n| n.uplink() == Some(uplink) && !n.options.is_tagged() && !options.is_tagged());
    match other {
        None => Ok(()),
        Some(other) => Err(Refused::in_use(
            format!(
                "NIC `{uplink}` is already the uplink of network `{}`",
                other.name
            ),
            "use that network, or another NIC",
        )),
    }
}

/// Isolated networks do not overlap: the host is in all of them. The new subnet may overlap the one
/// that it replaces.
pub(crate) fn subnet_free(
    step: &Step<'_>,
    text: &str,
    replaced: Option<Subnet>,
) -> Result<(), Refused> {
    let subnet = Subnet::parse(text)?;
    crate::sdn::check_subnet_free(step.state, subnet)?;
    if let Some(address) = step.state.address().filter(|it| subnet.contains(*it)) {
        return Err(Refused::in_use(
            format!("`{text}` contains the cluster's virtual IP address {address}"),
            "choose another subnet",
        ));
    }
    uplinks::check_subnet(step.state, subnet)?;
    let taken = |n: &&NetworkRecord| {
        n.subnets()
            .any(|other| other.overlaps(subnet) && Some(other) != replaced)
    };
    match step.state.networks().find(taken) {
        None => Ok(()),
        Some(other) => Err(Refused::in_use(
            format!(
                "`{text}` overlaps {}",
                step.state.mention(ObjectKind::Network, other.id.0)
            ),
            "choose another subnet",
        )),
    }
}

impl NetworkRecord {
    /// The uplink or NIC of a bridged network.
    pub fn uplink(&self) -> Option<&str> {
        match &self.kind {
            NetworkKind::Uplink { uplink } => Some(uplink),
            NetworkKind::Isolated { .. } => None,
        }
    }

    /// The subnets of the guests and of the VPN clients.
    pub fn subnets(&self) -> impl Iterator<Item = Subnet> {
        let clients = self
            .services
            .vpn
            .as_ref()
            .and_then(|it| Subnet::parse(&it.vpn.subnet).ok());
        self.subnet().into_iter().chain(clients)
    }

    /// The MTU of the guests' NICs.
    pub fn mtu(&self) -> u16 {
        self.options.mtu()
    }

    /// Whether each host has a separate instance of the network and is its gateway.
    pub fn is_host_local(&self) -> bool {
        matches!(self.kind, NetworkKind::Isolated { .. }) && !self.options.overlay
    }

    /// The subnet of an isolated network.
    pub fn subnet(&self) -> Option<Subnet> {
        match &self.kind {
            NetworkKind::Uplink { .. } => None,
            NetworkKind::Isolated { subnet, .. } => Subnet::parse(subnet).ok(),
        }
    }

    /// Where it is in its life on one host.
    pub fn phase_on(&self, host: HostId) -> NetworkPhase {
        match self.phase {
            NetworkPhase::Deleting => NetworkPhase::Deleting,
            _ => phase(everywhere::on(&self.missing, host)),
        }
    }
}

impl Everywhere for NetworkRecord {
    const NOUN: Noun = Noun::Network;
    const WORD: &'static str = "network";

    fn table(state: &State) -> &Table<Self> {
        &state.networks
    }
    fn table_mut(state: &mut State) -> &mut Table<Self> {
        &mut state.networks
    }
    fn put(self, step: &mut Step<'_>) {
        step.put_network(self);
    }
    fn missing(&self) -> &Missing {
        &self.missing
    }
    fn missing_mut(&mut self) -> &mut Missing {
        &mut self.missing
    }
    fn task_mut(&mut self) -> &mut Option<TaskId> {
        &mut self.task
    }
    fn is_deleting(&self) -> bool {
        self.phase == NetworkPhase::Deleting
    }
    fn set_deleting(&mut self) {
        self.phase = NetworkPhase::Deleting;
    }
    fn set_presence(&mut self, presence: Presence, why: Option<Condition>) {
        (self.phase, self.condition) = (phase(presence), why);
    }
}

/// Where a network is in its life that is not wanted gone.
pub(crate) fn phase(presence: Presence) -> NetworkPhase {
    match presence {
        Presence::Coming => NetworkPhase::Creating,
        Presence::There => NetworkPhase::Ready,
        Presence::Failed => NetworkPhase::Failed,
    }
}

/// What became of it on a host.
pub(crate) fn observed(
    step: &mut Step<'_>,
    id: NetworkId,
    host: Option<HostId>,
    report: &Report,
) -> Result<Outcome, Refused> {
    let host = speaker(step, host);
    everywhere::observed::<NetworkRecord>(step, id.0, host, report)
}

/// The host that says something; there was a time when there was only one.
fn speaker(step: &Step<'_>, host: Option<HostId>) -> HostId {
    let only = || step.state.hosts().next().map(|host| host.id);
    host.or_else(only).unwrap_or(HostId(Uuid::nil()))
}

/// What was written when there was one host says nothing of hosts: what was true of the network was true there.
pub(crate) fn from_one_host(state: &mut State) {
    let hosts: Vec<_> = state.hosts().map(|host| host.id).collect();
    let networks: Vec<_> = state.networks().cloned().collect();
    for mut network in networks {
        let unsaid = network.missing.is_empty();
        if unsaid && matches!(network.phase, NetworkPhase::Creating | NetworkPhase::Failed) {
            let why = network.condition.clone();
            network.missing = hosts.iter().map(|host| (*host, why.clone())).gather();
            state.networks.put(network);
        }
    }
}

/// Wanted gone; not while NICs are on it.
pub(crate) fn delete(step: &mut Step<'_>, id: NetworkId, task: TaskId) -> Result<Outcome, Refused> {
    let network: NetworkRecord = everywhere::get(step, id.0)?;
    let name = &network.name;
    if network.phase == NetworkPhase::Deleting {
        return Err(Refused::wrong_phase(
            format!("network `{name}` is being deleted"),
            "wait for the task to finish",
        ));
    }
    crate::sdn::check_network_unused(step.state, &network)?;
    let users = step.state.usage.networks.get(&id);
    let user = users.and_then(|vms| vms.keys().next());
    if let Some(vm) = user.and_then(|vm| step.state.vm(*vm)) {
        return Err(Refused::in_use(
            format!(
                "network `{name}` is used by {}",
                step.state.mention(ObjectKind::Vm, vm.id.0)
            ),
            "detach the NIC or delete the VM first",
        ));
    }
    step.state.not_in_template_nic("network", name, id.0)?;
    step.task_begin(task, TaskKind::NetworkDelete, id.0)?;
    everywhere::give_up(step, network, task);
    Ok(Outcome::task(id.0, task))
}

/// Its links are gone from a host.
pub(crate) fn removed(
    step: &mut Step<'_>,
    id: NetworkId,
    host: Option<HostId>,
) -> Result<Outcome, Refused> {
    let host = speaker(step, host);
    everywhere::removed::<NetworkRecord>(step, id.0, host)
}
