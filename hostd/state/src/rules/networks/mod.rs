//! Validates subnets, addresses and a NIC's security settings, and derives a network's phase.

pub(crate) mod claims;
pub mod servers;
pub mod vlans;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use api::ids::{HostId, NetworkId, RouterId, VmId};
use api::networks::{NetworkKind, NetworkPhase};
use api::projects::ObjectKind;
use api::security_groups::{NicSecurity, NicSecuritySpec};
use api::vms::Nic;
use ipnet::IpNet;

use crate::records::networks::RouterRecord;
use crate::records::presence::{self, Presence};
use crate::records::{Feature, NetworkRecord, Refused, State};

const GROUPS_MAX: usize = 16;
const ADDRESSES_MAX: usize = 32;
/// OVN's port keys have 15 bits, and the router takes one key.
const OVERLAY_NICS_MAX: u32 = 32_766;

/// An IPv4 subnet of an isolated network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Subnet {
    /// Its first address, not used by anybody.
    pub base: Ipv4Addr,
    /// Prefix length, 16 to 29.
    pub prefix: u8,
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

impl std::fmt::Display for Subnet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.base, self.prefix)
    }
}

impl NetworkRecord {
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
            _ => phase(presence::on(&self.missing, host)),
        }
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

/// Parses an IP address, or a prefix without host bits.
pub fn parse_prefix(text: &str) -> Result<IpNet, Refused> {
    let single = || text.parse::<IpAddr>().ok().map(IpNet::from);
    match text.parse::<IpNet>().ok().or_else(single) {
        Some(prefix) if prefix == prefix.trunc() => Ok(prefix),
        Some(prefix) => Err(Refused::invalid(
            format!("`{prefix}` has host bits set"),
            format!("use `{}` or `{}`", prefix.addr(), prefix.trunc()),
        )),
        None => Err(Refused::invalid(
            format!("`{}` is not an IP address or prefix", text.escape_debug()),
            "use a form such as `192.0.2.7`, `10.0.0.0/8` or `2001:db8::/32`",
        )),
    }
}

pub(crate) fn check_count(what: &str, count: usize, limit: usize) -> Result<(), Refused> {
    if count <= limit {
        return Ok(());
    }
    Err(Refused::invalid(
        format!("{count} {what} exceed the limit of {limit}"),
        format!("use fewer {what}"),
    ))
}

/// Resolves a NIC's settings. Without a request an existing NIC keeps its settings, so a client
/// that does not know the field cannot remove the protection by accident.
pub(crate) fn security(
    state: &State,
    vm: VmId,
    mac: &str,
    spec: Option<&NicSecuritySpec>,
) -> Result<NicSecurity, Refused> {
    let Some(spec) = spec else {
        let existing = state
            .vm(vm)
            .and_then(|vm| vm.nics.iter().find(|nic| nic.mac == mac));
        return Ok(match existing {
            Some(nic) => nic.security.clone(),
            None => NicSecurity {
                anti_spoofing: state.has(Feature::AntiSpoofing),
                ..NicSecurity::default()
            },
        });
    };
    check_count("security groups", spec.groups.len(), GROUPS_MAX)?;
    check_count("addresses", spec.addresses.len(), ADDRESSES_MAX)?;
    let mut groups = BTreeSet::new();
    for reference in &spec.groups {
        let group = state.sdn.groups.find(reference);
        groups.insert(
            group
                .ok_or_else(|| Refused::not_found("security group", reference))?
                .id,
        );
    }
    let mut addresses = Vec::new();
    for text in &spec.addresses {
        let address = parse_prefix(text)?.to_string();
        if !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    Ok(NicSecurity {
        anti_spoofing: spec.anti_spoofing,
        groups: groups.into_iter().collect(),
        addresses,
    })
}

pub(crate) fn overlay_subnet(state: &State, network: NetworkId) -> Option<Subnet> {
    state
        .network(network)
        .filter(|network| network.options.overlay)?
        .subnet()
}

/// Checks that the overlays have enough addresses if `nics` are all the NICs of `vm`.
pub(crate) fn check_capacity<'a>(
    state: &State,
    vm: VmId,
    nics: impl Iterator<Item = &'a Nic> + Clone,
) -> Result<(), Refused> {
    for network in nics.clone().filter_map(|nic| state.network(nic.network)) {
        let Some(subnet) = overlay_subnet(state, network.id) else {
            continue;
        };
        let users = state.usage.networks.get(&network.id).into_iter().flatten();
        let others: u32 = users
            .filter(|(user, _)| **user != vm)
            .map(|(_, count)| count)
            .sum();
        let own = nics.clone().filter(|nic| nic.network == network.id).count() as u32;
        let capacity = subnet.broadcast().to_bits() - subnet.gateway().to_bits() - 1;
        if others + own > capacity.min(OVERLAY_NICS_MAX) {
            return Err(Refused::exhausted(
                format!("overlay network `{}` has no free address", network.name),
                "detach a NIC, or use a network with a larger subnet",
            ));
        }
    }
    Ok(())
}

/// Refuses an address that a VM owns on a network.
pub(crate) fn check_no_vm_has(
    state: &State,
    network: api::ids::NetworkId,
    address: Ipv4Addr,
) -> Result<(), Refused> {
    let mut claims = claims::on(state, network, None).into_iter();
    match claims.find(|it| it.address == address) {
        Some(owner) if state.has(crate::records::Feature::AddressOwners) => Err(Refused::in_use(
            owner.describe(state),
            "choose an unused address",
        )),
        _ => Ok(()),
    }
}

/// Refuses the address of a host, the cluster, a router, a next hop or a floating IP.
pub(crate) fn check_address_unused(
    state: &State,
    address: Ipv4Addr,
    except: Option<RouterId>,
) -> Result<(), Refused> {
    let uses = |router: &&RouterRecord| {
        router
            .external_address()
            .is_some_and(|own| own.addr() == address)
            || router
                .gateway
                .as_ref()
                .is_some_and(|gateway| gateway.next_hop == address)
    };
    let router = state
        .routers()
        .iter()
        .filter(|router| Some(router.id) != except)
        .find(uses);
    let host = state.hosts().find(|host| {
        host.peer
            .as_ref()
            .is_some_and(|peer| peer.address.ip() == address)
    });
    let user = match (router, host) {
        (Some(router), _) => state.mention(ObjectKind::Router, router.id.0),
        (_, Some(host)) => format!("host `{}`", host.name),
        _ if state.address() == Some(address) => "the cluster".to_owned(),
        _ if state.floating_ips().contains_key(&address) => "a floating IP".to_owned(),
        _ => return Ok(()),
    };
    Err(Refused::in_use(
        format!("{address} is used by {user}"),
        "choose an unused address",
    ))
}
