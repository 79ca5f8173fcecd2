//! Translates the other site's projects, pools, networks and addresses into this cluster's.
//!
//! A recovery point is untrusted, so only its names are resolved, and never its IDs.

use std::collections::BTreeMap;
use std::net::IpAddr;

use api::cloud_init::CloudInitInterface;
use api::ids::{BackupId, NetworkId, PoolId, ProjectId};
use api::names::{Name, Ref};
use api::networks::NetworkPhase;
use api::pools::{Allocation, PoolPhase, Reach};
use api::projects::ObjectKind;
use api::vms::{Nic, NicSpec, VmCreate};
use ipnet::IpNet;
use uuid::Uuid;

use super::{PlanRecord, ReplicaRecord};
use crate::backups::catalog;
use crate::networks::NetworkRecord;
use crate::refused::Refused;
use crate::sdn;
use crate::state::State;
use crate::vms::{VmRecord, nic_settings, seeds};

/// The key in a plan's `pools` that matches local storage and every pool without an entry.
pub(super) const ANY_POOL: &str = "*";

/// A plan's `addresses`: pairs of prefixes of the same family and length.
pub(super) struct AddressMap(BTreeMap<IpNet, IpNet>);

/// The project of a replica's VM, or the one in which the VM is to be created.
pub(crate) fn project(state: &State, replica: &ReplicaRecord) -> ProjectId {
    if state.vm(replica.vm).is_some() {
        return state.vms.project(replica.vm.0);
    }
    let Some(source) = replica.peer.as_ref().map(|it| &it.project) else {
        return ProjectId::DEFAULT;
    };
    plan_of(state, replica)
        .and_then(|plan| state.project_ref(lookup(&plan.spec.projects, source)?))
        .or_else(|| state.project_ref(&Ref::Name(source.clone())))
        .map_or(ProjectId::DEFAULT, |it| it.id)
}

/// The pool for a new standby volume. `None` is local storage.
pub(crate) fn pool(state: &State, replica: &ReplicaRecord, disk: usize) -> Option<PoolId> {
    let source = source_pool(replica, disk).unwrap_or_default();
    planned_pool(state, replica, source).or_else(|| {
        let ready = || state.pools().filter(|it| it.phase == PoolPhase::Ready);
        let name = source.parse::<Name>().ok();
        let same_name = ready().find(|it| Some(&it.name) == name.as_ref());
        // An unassigned LUN can hold data, so such a pool is never the default.
        let shared = ready().find(|it| {
            let properties = it.kind.properties();
            properties.reach == Reach::AllHosts && properties.allocation == Allocation::Thin
        });
        same_name.or(shared).map(|it| it.id)
    })
}

/// The pool that a plan prescribes for a disk. `None` also if the source no longer has the disk.
pub(crate) fn explicit_pool(state: &State, replica: &ReplicaRecord, disk: usize) -> Option<PoolId> {
    planned_pool(state, replica, source_pool(replica, disk)?)
}

fn source_pool(replica: &ReplicaRecord, disk: usize) -> Option<&str> {
    replica.peer.as_ref()?.pools.get(disk).map(String::as_str)
}

fn planned_pool(state: &State, replica: &ReplicaRecord, source: &str) -> Option<PoolId> {
    let pools = &plan_of(state, replica)?.spec.pools;
    let named = source
        .parse::<Name>()
        .ok()
        .and_then(|name| lookup(pools, &name));
    let pool = crate::pools::open(state, named.or(pools.get(ANY_POOL))?).ok()?;
    Some(pool.id)
}

/// The plan that places a standby: the oldest that lists it, else the oldest that covers all VMs.
fn plan_of<'a>(state: &'a State, replica: &ReplicaRecord) -> Option<&'a PlanRecord> {
    let plans = state.recovery_plans().filter(|it| it.covers(replica));
    plans.min_by_key(|it| (it.spec.vms.is_empty(), it.created_at))
}

fn lookup<'a>(map: &'a BTreeMap<String, Ref>, source: &Name) -> Option<&'a Ref> {
    let found = map
        .iter()
        .find(|(key, _)| key.parse::<Name>().is_ok_and(|it| it == *source));
    found.map(|(_, target)| target)
}

/// A point's settings for a failover. Networks and security groups are given by ID.
///
/// A NIC that the local VM already has keeps its local settings unless the plan moves it to another
/// network, so a failback needs no reverse mapping.
pub(super) fn config(
    state: &State,
    plan: &PlanRecord,
    replica: &ReplicaRecord,
    point: BackupId,
) -> Result<VmCreate, Refused> {
    let mut config = catalog::readable(state, point)?.1.contents.config.clone();
    let addresses = AddressMap::parse(&plan.spec.addresses)?;
    let (project, local) = (project(state, replica), state.vm(replica.vm));
    let local_seed = local
        .and_then(VmRecord::cloud_init_record)
        .map(|it| &it.config);
    let mut interfaces = Vec::new();
    let mut keeps_a_nic = false;
    for (index, nic) in config.nics.iter_mut().enumerate() {
        let planned = planned_network(state, &plan.spec.networks, project, nic)?.map(|it| it.id);
        let own =
            local_nic(local, nic).filter(|(_, own)| planned.is_none_or(|id| id == own.network));
        let source = config
            .cloud_init
            .as_ref()
            .and_then(|it| it.interfaces.get(index));
        let mut interface = source.map(|it| addresses.interface(it));
        if let Some((position, own)) = own {
            keeps_a_nic = true;
            nic.network = Ref::Id(own.network.0);
            nic.security = Some(own.security.to_spec());
            if let Some(seed) = local_seed {
                interface = seed.interfaces.get(position).cloned();
            }
        } else {
            let same_name = named(state, ObjectKind::Network, project, &nic.network);
            let network = planned.map(|it| it.0).or(same_name);
            nic.network = Ref::Id(network.ok_or_else(|| unmapped(plan, &nic.network))?);
            resolve_groups(state, project, nic)?;
            for text in nic.security.iter_mut().flat_map(|it| &mut it.addresses) {
                *text = addresses.prefix(text);
            }
        }
        interfaces.push(seeds::interface(state, &interface.unwrap_or_default())?);
    }
    if let Some(seed) = &mut config.cloud_init {
        nic_settings::trim(&mut interfaces);
        seed.interfaces = interfaces;
        seed.dns_servers = match local_seed.filter(|_| keeps_a_nic) {
            Some(local) => local.dns_servers.clone(),
            None => seed
                .dns_servers
                .iter()
                .map(|it| addresses.host(it))
                .collect(),
        };
    }
    Ok(config)
}

/// A point's settings for a test. NICs without a test network are connected to `temporary`.
///
/// The addresses stay: to change them, cloud-init would repeat the first boot without an uplink.
pub(super) fn test_config(
    state: &State,
    plan: &PlanRecord,
    replica: &ReplicaRecord,
    point: BackupId,
    temporary: NetworkId,
) -> Result<VmCreate, Refused> {
    let mut config = catalog::readable(state, point)?.1.contents.config.clone();
    let project = project(state, replica);
    for nic in &mut config.nics {
        let planned = planned_network(state, &plan.spec.test_networks, project, nic)?;
        if let Some(network) = planned {
            check_isolated(state, network)?;
        }
        nic.network = Ref::Id(planned.map_or(temporary, |it| it.id).0);
        resolve_groups(state, project, nic)?;
    }
    Ok(config)
}

/// Refuses a network through which a test VM could reach production systems.
pub(super) fn check_isolated(state: &State, network: &NetworkRecord) -> Result<(), Refused> {
    let connection = if network.uplink().is_some() {
        "an uplink"
    } else if network.options.nat {
        "NAT"
    } else if sdn::check_network_unused(state, network).is_err() {
        "a router"
    } else {
        return Ok(());
    };
    Err(Refused::invalid(
        format!("test network `{}` has {connection}", network.name),
        "choose an isolated network, or remove the mapping to use a temporary one",
    ))
}

fn local_nic<'a>(vm: Option<&'a VmRecord>, nic: &NicSpec) -> Option<(usize, &'a Nic)> {
    let mac = nic.mac.as_deref()?;
    let mut nics = vm?.nics.iter().enumerate();
    nics.find(|(_, it)| it.mac.eq_ignore_ascii_case(mac))
}

fn planned_network<'a>(
    state: &'a State,
    map: &BTreeMap<String, Ref>,
    project: ProjectId,
    nic: &NicSpec,
) -> Result<Option<&'a NetworkRecord>, Refused> {
    let Ref::Name(source) = &nic.network else {
        return Ok(None);
    };
    let Some(target) = lookup(map, source) else {
        return Ok(None);
    };
    let networks = &state.networks;
    let network = networks.find_anywhere(target);
    let problem = match network.filter(|it| it.phase != NetworkPhase::Deleting) {
        Some(it) if networks.project(it.id.0) == project || networks.is_shared(it.id.0) => {
            return Ok(Some(it));
        }
        Some(it) => format!("`{}`, which belongs to another project", it.name),
        None => "a network that was deleted".to_owned(),
    };
    Err(Refused::invalid(
        format!("the plan maps network `{source}` to {problem}"),
        "map it to a network of the VM's project, or to a shared network",
    ))
}

fn unmapped(plan: &PlanRecord, network: &Ref) -> Refused {
    Refused::invalid(
        format!("network `{network}` has no mapping, and does not exist in the VM's project"),
        format!(
            "create it, or run `lqx recovery set {} --map-network {network}=NETWORK`",
            plan.spec.name
        ),
    )
}

fn resolve_groups(state: &State, project: ProjectId, nic: &mut NicSpec) -> Result<(), Refused> {
    for group in nic.security.iter_mut().flat_map(|it| &mut it.groups) {
        let Some(id) = named(state, ObjectKind::SecurityGroup, project, group) else {
            return Err(Refused::invalid(
                format!("security group `{group}` does not exist in the VM's project"),
                "create a security group with that name",
            ));
        };
        *group = Ref::Id(id);
    }
    Ok(())
}

fn named(state: &State, kind: ObjectKind, project: ProjectId, source: &Ref) -> Option<Uuid> {
    let Ref::Name(name) = source else {
        return None;
    };
    (state.object_named(kind, project, name)).or_else(|| state.shared_object_named(kind, name))
}

impl AddressMap {
    pub(super) fn parse(entries: &BTreeMap<String, String>) -> Result<Self, Refused> {
        let mut map = BTreeMap::new();
        for (from, to) in entries {
            let (from, to) = (sdn::parse_prefix(from)?, sdn::parse_prefix(to)?);
            if from.netmask() != to.netmask() {
                return Err(Refused::invalid(
                    format!("`{from}` and `{to}` differ in IP version or prefix length"),
                    "map an address to an address, or a subnet to one of the same size",
                ));
            }
            if map.insert(from, to).is_some() {
                let message = format!("`{from}` is mapped twice");
                return Err(Refused::invalid(message, "remove one of the entries"));
            }
        }
        Ok(Self(map))
    }

    fn interface(&self, source: &CloudInitInterface) -> CloudInitInterface {
        let map = |text: &Option<String>| text.as_deref().map(|it| self.host(it));
        CloudInitInterface {
            address: map(&source.address),
            gateway: map(&source.gateway),
            ipv6_address: map(&source.ipv6_address),
            ipv6_gateway: map(&source.ipv6_gateway),
        }
    }

    /// Maps `ADDRESS` or `ADDRESS/LENGTH`. Other text is left for the VM's validation to refuse.
    fn host(&self, text: &str) -> String {
        let (address, length) = text.split_at(text.find('/').unwrap_or(text.len()));
        let address = address.parse::<IpAddr>().ok();
        match address.and_then(|it| self.translate(IpNet::from(it))) {
            Some(mapped) => format!("{mapped}{length}"),
            None => text.to_owned(),
        }
    }

    /// Maps a prefix if one entry contains all of it.
    fn prefix(&self, text: &str) -> String {
        let prefix = sdn::parse_prefix(text).ok();
        match prefix.and_then(|it| Some((self.translate(it)?, it.prefix_len()))) {
            Some((mapped, length)) => format!("{mapped}/{length}"),
            None => text.to_owned(),
        }
    }

    fn translate(&self, source: IpNet) -> Option<IpAddr> {
        let matching = self.0.iter().filter(|(from, _)| from.contains(&source));
        let (_, to) = matching.max_by_key(|(from, _)| from.prefix_len())?;
        match (source.addr(), *to) {
            (IpAddr::V4(it), IpNet::V4(to)) => Some(IpAddr::V4(to.addr() | (it & to.hostmask()))),
            (IpAddr::V6(it), IpNet::V6(to)) => Some(IpAddr::V6(to.addr() | (it & to.hostmask()))),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(entries: &[(&str, &str)]) -> Result<AddressMap, Refused> {
        let entries = entries.iter().map(|it| (it.0.to_owned(), it.1.to_owned()));
        AddressMap::parse(&entries.collect())
    }

    #[test]
    fn the_most_specific_entry_maps_an_address() {
        let entries = [
            ("10.1.0.0/16", "10.2.0.0/16"),
            ("10.1.0.53", "192.0.2.53"),
            ("2001:db8:1::/48", "2001:db8:2::/48"),
        ];
        let map = parse(&entries).unwrap();
        for (source, expected) in [
            ("10.1.3.4/24", "10.2.3.4/24"),
            ("10.1.0.53", "192.0.2.53"),
            ("2001:db8:1::7/64", "2001:db8:2::7/64"),
            ("10.3.0.1", "10.3.0.1"),
            ("é/", "é/"),
        ] {
            assert_eq!(map.host(source), expected);
        }
        assert_eq!(map.prefix("10.1.3.0/24"), "10.2.3.0/24");
        assert_eq!(map.prefix("10.0.0.0/8"), "10.0.0.0/8");
        for target in ["10.2.0.0/24", "2001::/16", "10.2.0.1/16", "lan"] {
            assert!(parse(&[("10.1.0.0/16", target)]).is_err(), "{target}");
        }
    }
}
