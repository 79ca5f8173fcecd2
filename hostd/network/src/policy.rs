//! The input of both packet filters and of OVN, derived from the replicated state.
//!
//! These types hold only numbers and addresses, so no user text reaches an nftables script or an
//! OVN match expression.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use api::ids::{HostId, NetworkId, SecurityGroupId};
use api::names::Ref;
use api::security_groups::{RuleDirection, RuleProtocol, SecurityRule};
use api::vms::Nic;
use hostd_state::rules::networks::parse_prefix;
use hostd_state::transitions::sdn::parse_ports;
use hostd_state::{State, VmRecord};
use ipnet::IpNet;
use uuid::Uuid;

use crate::Mac;

/// The remote side of a rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Remote {
    /// Every address.
    Any,
    /// The addresses in a prefix.
    Prefix(IpNet),
    /// The known addresses of a group's members.
    Group(SecurityGroupId),
}

/// A parsed security rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rule {
    /// The direction of the connection.
    pub direction: RuleDirection,
    /// The protocol.
    pub protocol: RuleProtocol,
    /// The first and the last destination port.
    pub ports: Option<(u16, u16)>,
    /// The remote side.
    pub remote: Remote,
}

impl Rule {
    /// The state holds only valid rules. An invalid rule would be skipped, and so allow nothing.
    fn parse(rule: &SecurityRule) -> Option<Self> {
        Some(Self {
            direction: rule.direction,
            protocol: rule.protocol,
            ports: rule.ports.as_deref().map(parse_ports).transpose().ok()?,
            remote: match (&rule.cidr, &rule.group) {
                (None, None) => Remote::Any,
                (Some(cidr), None) => Remote::Prefix(parse_prefix(cidr).ok()?),
                (None, Some(Ref::Id(id))) => Remote::Group(SecurityGroupId(*id)),
                _ => return None,
            },
        })
    }

    pub(crate) fn covers_tcp(&self) -> bool {
        matches!(self.protocol, RuleProtocol::Any | RuleProtocol::Tcp)
    }
}

/// A VM's NIC.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Port {
    /// The MAC address.
    pub mac: Mac,
    /// The network.
    pub network: NetworkId,
    /// The VM's host, or the source and the destination of a migration.
    pub hosts: Vec<HostId>,
    /// Whether the VM runs or is starting.
    pub active: bool,
    /// Whether the guest may have connections that were opened on another host. Connection
    /// tracking does not know those, so TCP segments other than SYN are filtered statelessly.
    pub migrated: bool,
    /// Whether forged traffic is dropped.
    pub anti_spoofing: bool,
    /// The security groups.
    pub groups: Vec<SecurityGroupId>,
    /// The address that the cluster's DHCP service assigns.
    pub assigned: Option<Ipv4Addr>,
    /// The addresses and prefixes that the user declared.
    pub declared: Vec<IpNet>,
}

impl Port {
    fn of(state: &State, vm: &VmRecord, nic: &Nic) -> Option<Self> {
        let migration = vm.migrations.active;
        Some(Self {
            mac: hex::decode(nic.mac.replace(':', ""))
                .ok()?
                .try_into()
                .ok()?,
            network: nic.network,
            hosts: migration.map_or_else(|| vec![vm.host], |active| vec![active.from, active.to]),
            active: vm.is_up(),
            migrated: vm.migrations.last_generation >= vm.generation.max(1),
            anti_spoofing: nic.security.anti_spoofing,
            groups: nic.security.groups.clone(),
            assigned: state.overlay_address(&nic.mac),
            declared: state.declared_prefixes(nic),
        })
    }

    /// The name of the tap device, and of OVN's logical port.
    pub fn name(&self) -> String {
        format!("t{}", hex::encode(self.mac))
    }

    /// The source addresses that the guest may use.
    pub(crate) fn prefixes(&self) -> impl Iterator<Item = IpNet> {
        let assigned = self
            .assigned
            .map(|address| IpNet::from(IpAddr::V4(address)));
        assigned.into_iter().chain(self.declared.iter().copied())
    }

    /// The addresses that identify the guest. A declared prefix does not: one member that declares
    /// `0.0.0.0/0` must not open its group to everyone.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.prefixes()
            .filter(|prefix| prefix.prefix_len() == prefix.max_prefix_len())
            .map(|prefix| prefix.addr())
    }
}

/// All ports and security groups of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Policy {
    /// The ports.
    pub ports: Vec<Port>,
    /// The rules of each group.
    pub groups: BTreeMap<SecurityGroupId, Vec<Rule>>,
}

impl Policy {
    /// Derives the policy. The caller adds the addresses that are leased on host-local networks.
    pub fn of(state: &State) -> Self {
        let ports = state.vms().flat_map(|vm| {
            vm.nics
                .iter()
                .filter_map(move |nic| Port::of(state, vm, nic))
        });
        let groups = state.security_groups().iter();
        Self {
            ports: ports.collect(),
            groups: groups
                .map(|group| {
                    (
                        group.id,
                        group.rules.iter().filter_map(Rule::parse).collect(),
                    )
                })
                .collect(),
        }
    }

    pub(crate) fn rules(&self, group: SecurityGroupId) -> &[Rule] {
        self.groups.get(&group).map_or(&[], Vec::as_slice)
    }

    /// The member addresses of each group that a rule of `groups` refers to.
    pub(crate) fn remote_groups(
        &self,
        groups: &BTreeSet<SecurityGroupId>,
    ) -> BTreeMap<SecurityGroupId, BTreeSet<IpAddr>> {
        let mut members = BTreeMap::new();
        for rule in groups.iter().flat_map(|group| self.rules(*group)) {
            if let Remote::Group(group) = rule.remote {
                members.insert(group, BTreeSet::new());
            }
        }
        for port in &self.ports {
            for group in &port.groups {
                if let Some(addresses) = members.get_mut(group) {
                    addresses.extend(port.addresses());
                }
            }
        }
        members
    }
}

/// Formats a MAC address as `aa:bb:cc:dd:ee:ff`.
pub fn mac_text(mac: Mac) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

/// Hands out distinct numbers from 1 to a limit. An object gets the same number on every host and
/// after every restart, unless an object that it collides with is added or removed.
pub(crate) struct Keys {
    limit: u32,
    taken: BTreeSet<u32>,
}

impl Keys {
    pub(crate) fn new(limit: u32) -> Self {
        Self {
            limit,
            taken: BTreeSet::new(),
        }
    }

    pub(crate) fn take(&mut self, seed: u32) -> u32 {
        let mut candidates =
            (0..self.limit).map(|step| (seed % self.limit + step) % self.limit + 1);
        candidates
            .find(|key| self.taken.insert(*key))
            .unwrap_or(self.limit)
    }

    /// Uses the low bits of an ID, which are random.
    pub(crate) fn take_for(&mut self, id: Uuid) -> u32 {
        self.take(id.as_u128() as u32)
    }
}
