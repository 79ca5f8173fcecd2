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

use super::standby;
use super::substitutions::{Kept, Setting};
use crate::jobs::backups::catalog;
use crate::jobs::backups::references::{self, lookup};
use crate::records::backups::Contents;
use crate::records::sites::{PlanRecord, ReplicaRecord};
use crate::records::{NetworkRecord, Reason, Refused, State, VmRecord};
use crate::rules::networks;
use crate::transitions::networks::addresses::Assignments;
use crate::transitions::vms::{nic_settings, order, seeds};
use crate::transitions::{pools, sdn};

/// The key in a plan's `pools` that matches local storage and every pool without an entry.
pub(super) const ANY_POOL: &str = "*";

/// A plan's `addresses`: pairs of prefixes of the same family and length.
pub(super) struct AddressMap(BTreeMap<IpNet, IpNet>);

/// The project of a replica's VM, or the one in which the VM is to be created.
pub(crate) fn project(state: &State, replica: &ReplicaRecord) -> ProjectId {
    if state.vm(replica.vm).is_some() {
        return state.vms.project(replica.vm.0);
    }
    let peer = replica.peer.as_ref();
    (peer.and_then(|it| named_project(state, replica, &it.project))).unwrap_or(ProjectId::DEFAULT)
}

/// This cluster's project for one of the other site.
pub(super) fn named_project(
    state: &State,
    replica: &ReplicaRecord,
    source: &Name,
) -> Option<ProjectId> {
    plan_of(state, replica)
        .and_then(|plan| state.project_ref(lookup(&plan.spec.projects, source)?))
        .or_else(|| state.project_ref(&Ref::Name(source.clone())))
        .map(|it| it.id)
}

pub(super) fn source_project<'a>(
    replica: &'a ReplicaRecord,
    point: &'a Contents,
) -> Option<&'a Name> {
    match &point.references {
        Some(references) => Some(&references.project),
        None => Some(&replica.peer.as_ref()?.project),
    }
}

/// The pool for a new standby volume. `None` is local storage.
pub(crate) fn pool(
    state: &State,
    replica: &ReplicaRecord,
    point: &Contents,
    disk: usize,
) -> Option<PoolId> {
    let source = source_pool(replica, Some(point), disk).unwrap_or_default();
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
pub(crate) fn explicit_pool(
    state: &State,
    replica: &ReplicaRecord,
    point: Option<&Contents>,
    disk: usize,
) -> Option<PoolId> {
    planned_pool(state, replica, source_pool(replica, point, disk)?)
}

/// Empty text stands for local storage. For a point from 0.4.0, only today's pools are known.
pub(super) fn source_pool<'a>(
    replica: &'a ReplicaRecord,
    point: Option<&'a Contents>,
    disk: usize,
) -> Option<&'a str> {
    match point.filter(|it| it.references.is_some()) {
        Some(point) => Some(point.pool_name(disk).map_or("", Name::as_str)),
        None => replica.peer.as_ref()?.pools.get(disk).map(String::as_str),
    }
}

fn planned_pool(state: &State, replica: &ReplicaRecord, source: &str) -> Option<PoolId> {
    let pools = &plan_of(state, replica)?.spec.pools;
    let named = source
        .parse::<Name>()
        .ok()
        .and_then(|name| lookup(pools, &name));
    let pool = pools::open(state, named.or(pools.get(ANY_POOL))?).ok()?;
    Some(pool.id)
}

/// The plan that places a standby: the oldest that lists it, else the oldest that covers all VMs.
pub(super) fn plan_of<'a>(state: &'a State, replica: &ReplicaRecord) -> Option<&'a PlanRecord> {
    let plans = state.recovery_plans().filter(|it| it.covers(replica));
    plans.min_by_key(|it| (it.spec.vms.is_empty(), it.created_at))
}

/// A point's settings for a failover. Networks and security groups are given by ID.
///
/// The plan's mapping comes first, then what the VM [keeps](Kept), then the same name.
pub(super) fn config(
    state: &State,
    plan: &PlanRecord,
    replica: &ReplicaRecord,
    point: BackupId,
) -> Result<VmCreate, Refused> {
    let point = &catalog::readable(state, point)?.1.contents;
    let (mut config, kept) = (point.config.clone(), Kept::of(state, replica.vm, point));
    let addresses = AddressMap::parse(&plan.spec.addresses)?;
    let (project, local) = (project(state, replica), state.vm(replica.vm));
    let local_seed = local
        .and_then(VmRecord::cloud_init_record)
        .map(|it| &it.config);
    let mut interfaces = Vec::new();
    let mut keeps_dns = kept != Kept::All && kept.has(Setting::DnsServers);
    for (index, nic) in config.nics.iter_mut().enumerate() {
        let planned = planned_network(state, &plan.spec.networks, project, nic)?.map(|it| it.id);
        let own =
            local_nic(local, nic).filter(|(_, own)| planned.is_none_or(|id| id == own.network));
        let source = config
            .cloud_init
            .as_ref()
            .and_then(|it| it.interfaces.get(index));
        let mut interface = source.map(|it| addresses.interface(it));
        let mac = own.map_or("", |(_, it)| it.mac.as_str());
        let own_if_kept = |setting| own.filter(|_| kept.has(setting));
        let network = planned.or(own_if_kept(Setting::Network(mac)).map(|(_, it)| it.network));
        let same_name = named(state, ObjectKind::Network, replica, &nic.network);
        let network = network.map(|it| it.0).or(same_name);
        nic.network = Ref::Id(network.ok_or_else(|| unmapped(state, plan, &nic.network))?);
        match own.filter(|_| kept == Kept::All) {
            Some((_, own)) => (nic.security, keeps_dns) = (Some(own.security.to_spec()), true),
            None => resolve_groups(state, replica, nic)?,
        }
        if let Some(security) = &mut nic.security {
            security.addresses = match own_if_kept(Setting::DeclaredAddresses(mac)) {
                Some((_, own)) => own.security.addresses.clone(),
                None => Vec::from_iter(security.addresses.iter().map(|it| addresses.prefix(it))),
            };
        }
        if let Some(((at, _), seed)) = own_if_kept(Setting::StaticAddress(mac)).zip(local_seed) {
            interface = seed.interfaces.get(at).cloned();
        }
        interfaces.push(seeds::interface(state, &interface.unwrap_or_default())?);
    }
    if let Some(seed) = &mut config.cloud_init {
        nic_settings::trim(&mut interfaces);
        seed.interfaces = interfaces;
        seed.dns_servers = match local_seed.filter(|_| keeps_dns) {
            Some(local) => local.dns_servers.clone(),
            None => seed
                .dns_servers
                .iter()
                .map(|it| addresses.host(it))
                .collect(),
        };
    }
    kept.keep_discs(local, &mut config);
    if let Some(vm) = local {
        super::newer_settings::keep_own(state, vm, point, &mut config);
        policies(state, vm, point, &mut config);
    }
    Ok(config)
}

/// A point's assigned addresses as the plan maps them. A NIC that already has an address on its
/// network keeps that one, so a failback needs no reverse mapping.
pub(super) fn assignments(
    state: &State,
    plan: &PlanRecord,
    point: &Contents,
    config: &VmCreate,
) -> Result<Assignments, Refused> {
    let (map, mut all) = (
        AddressMap::parse(&plan.spec.addresses)?,
        point.assignments(),
    );
    all.retain(|mac, address| {
        *address = map.host(&address.to_string()).parse().unwrap_or(*address);
        let own = state.sdn.addresses.get(mac).map(|it| Ref::Id(it.0.0));
        let mut nics = config.nics.iter().filter(|it| it.mac.as_ref() == Some(mac));
        nics.any(|it| Some(&it.network) != own.as_ref())
    });
    Ok(all)
}

/// Sets the policies that refer to objects of a site, and returns the omissions.
pub(super) fn policies(
    state: &State,
    vm: &VmRecord,
    point: &Contents,
    config: &mut VmCreate,
) -> Vec<String> {
    // These were chosen for the other site's hosts, and could keep the VM from starting here.
    (config.affinity.zone, config.affinity.strict) = (vm.affinity.zone.clone(), vm.affinity.strict);
    let (kept, project) = (Kept::of(state, vm.id, point), state.vms.project(vm.id.0));
    let followed = |setting| point.references.as_ref().filter(|_| !kept.has(setting));
    let mut omitted = Vec::new();
    config.resource_pool = match followed(Setting::ResourcePool) {
        Some(references) => references.find_resource_pool(state, project, &mut omitted),
        None => vm.resource_pool.map(|it| Ref::Id(it.0)),
    };
    // The dependencies of another standby are outdated, and are removed if they form a cycle.
    let allowed = |other| {
        let is_standby = |id| standby::get(state, id).is_ok();
        let mut dependents = state.vms().filter(|it| it.start_after.contains(&vm.id));
        order::check(state, vm.id, &[other]).is_ok()
            || (other != vm.id && dependents.all(|it| is_standby(it.id)))
    };
    config.start_after = match followed(Setting::StartAfter) {
        Some(references) => references.find_start_after(state, project, &allowed, &mut omitted),
        None => vm.start_after.iter().map(|it| Ref::Id(it.0)).collect(),
    };
    omitted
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
        resolve_groups(state, replica, nic)?;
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

fn unmapped(state: &State, plan: &PlanRecord, network: &Ref) -> Refused {
    let message =
        format!("network `{network}` has no mapping, and does not exist in the VM's project");
    let names = [plan.spec.name.as_str(), &network.to_string()];
    Reason::NetworkUnmapped.refusal_with(state, message, &names)
}

fn resolve_groups(
    state: &State,
    replica: &ReplicaRecord,
    nic: &mut NicSpec,
) -> Result<(), Refused> {
    for group in nic.security.iter_mut().flat_map(|it| &mut it.groups) {
        let Some(id) = named(state, ObjectKind::SecurityGroup, replica, group) else {
            return Err(Refused::invalid(
                format!("security group `{group}` does not exist in the VM's project"),
                "create a security group with that name",
            ));
        };
        *group = Ref::Id(id);
    }
    Ok(())
}

/// The object that had this name when the VM left this site, or else the one that has it now.
fn named(state: &State, kind: ObjectKind, replica: &ReplicaRecord, source: &Ref) -> Option<Uuid> {
    let Ref::Name(name) = source else {
        return None;
    };
    let find = |it: &Ref| references::find(state, kind, project(state, replica), it);
    let former = (replica.former_objects.iter()).find(|it| it.0 == kind && it.1.name == *name);
    (former.and_then(|it| find(&Ref::Id(it.1.id)))).or_else(|| find(source))
}

impl AddressMap {
    pub(super) fn parse(entries: &BTreeMap<String, String>) -> Result<Self, Refused> {
        let mut map = BTreeMap::new();
        for (from, to) in entries {
            let (from, to) = (networks::parse_prefix(from)?, networks::parse_prefix(to)?);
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
        let prefix = networks::parse_prefix(text).ok();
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
