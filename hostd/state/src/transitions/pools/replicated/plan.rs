//! Chooses disks for a replicated pool from what the hosts offer, and checks the result.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use api::ErrorCode;
use api::ids::{HostId, PoolDiskId};
use api::pools::replicated::{
    COPIES, COPIES_MIN, DISK_BYTES_MIN, FailureDomain, PlannedDisk, PlannedHost,
    ReplicationNetwork, ReplicationPlan, ReplicationPlanRequest,
};
use api::pools::{HostDisk, PoolKind, Replicated};
use api::units::{Bytes, Mib};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::recovery::FoundDisk;
use super::{HostAddress, NewDisk};
use crate::records::pools::replicated::{
    DISKS_MAX, DiskPhase, DiskRecord, Layout, Settings, data_bytes, failure_domain,
};
use crate::records::{Gather, HostRecord, Order, Refused, State};
use crate::rules::placement;

const LIST_DISKS: &str = "list the disks with `lqx pool disks`";

/// What a host offers to a replicated pool.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// Its disks.
    pub disks: Vec<HostDisk>,
    /// Those that carry the label of a replicated pool.
    pub found: Vec<FoundDisk>,
    /// Whether it encrypts new disks.
    #[serde(default)]
    pub encrypts: bool,
    /// Its management address.
    pub management: Option<IpAddr>,
    /// The first address of its storage interface.
    pub storage: Option<IpAddr>,
}

/// The offers of all reachable hosts.
pub type Offers = BTreeMap<HostId, Offer>;

impl Offer {
    /// The host's address in a network.
    pub fn address(&self, network: ReplicationNetwork) -> Option<IpAddr> {
        match network {
            ReplicationNetwork::Management => self.management,
            ReplicationNetwork::Storage => self.storage,
        }
    }
}

/// The disks that a request selects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Selection {
    /// The disks.
    pub disks: Vec<PlannedDisk>,
    /// The pool's network.
    pub network: ReplicationNetwork,
    /// The addresses of the disks' hosts.
    pub addresses: Vec<HostAddress>,
}

impl Selection {
    /// The disks for a command, with IDs from `mint`.
    pub fn new_disks(&self, mut mint: impl FnMut() -> PoolDiskId) -> Vec<NewDisk> {
        let new = |disk: &PlannedDisk| NewDisk {
            id: mint(),
            host: disk.host,
            disk: disk.disk.clone(),
            size_bytes: disk.size_bytes,
            erase: disk.erases.is_some(),
        };
        self.disks.iter().map(new).collect()
    }

    /// The settings of a new pool on these disks.
    pub fn settings(&self, requested: &Replicated) -> Settings {
        let largest = self.disks.iter().map(|disk| disk.size_bytes).max();
        Settings::for_new_pool(requested, largest.unwrap_or(0))
    }
}

fn unreachable(host: &HostRecord) -> Refused {
    Refused::not_ready(
        format!("host `{}` is unreachable", host.name),
        "wait until the host is online",
    )
}

/// The pool that already has a disk. A failed disk that is being removed may be replaced by a disk
/// with the same ID.
fn user<'s>(state: &'s State, disks: &[DiskRecord], host: HostId, id: &str) -> Option<&'s str> {
    let has = |it: &DiskRecord| it.runs_on(host) && it.disk == id;
    let mut pools = state.pools().filter(|pool| match &pool.kind {
        PoolKind::LvmThin(_) => pool.has_lvm_disk(host, id),
        PoolKind::Replicated(_) => disks.iter().any(has),
        _ => false,
    });
    pools.next().map(|pool| pool.name.as_str())
}

/// Finds the disks of a request among the offers.
pub fn select(
    state: &State,
    offers: &Offers,
    request: &ReplicationPlanRequest,
) -> Result<Selection, Refused> {
    let mut disks = Vec::new();
    for choice in &request.disks {
        let host = state.host_ref(&choice.host);
        let host = host.ok_or_else(|| Refused::not_found("host", &choice.host))?;
        host.check_not_witness()?;
        let offer = offers.get(&host.id).ok_or_else(|| unreachable(host))?;
        let mut offered = offer.disks.iter();
        let Some(offered) = offered.find(|it| it.id.as_ref() == Some(&choice.disk)) else {
            let (name, id) = (&host.name, choice.disk.escape_debug());
            let message = format!("host `{name}` has no disk `{id}`");
            return Err(Refused::invalid(message, LIST_DISKS));
        };
        disks.push(planned(host, offered, choice.erase)?);
    }
    let present = state.replicated_pool().map(|(_, layout)| layout);
    for host in state.hosts().filter(|_| request.all_blank_disks) {
        let offered = offers.get(&host.id).into_iter().flat_map(|it| &it.disks);
        let fixed = offered.filter(|it| it.id.is_some() && !it.disk.removable);
        for disk in fixed.filter_map(|it| planned(host, it, false).ok()) {
            let taken = present.map_or(&[][..], |layout| &layout.disks);
            if user(state, taken, host.id, &disk.disk).is_none() && !disks.contains(&disk) {
                disks.push(disk);
            }
        }
    }
    let network = match present {
        Some(layout) => layout.network,
        None => choose_network(state, offers)?,
    };
    let hosts = disks.iter().map(|disk| disk.host).gather();
    Ok(Selection {
        addresses: addresses(state, offers, network, hosts)?,
        network,
        disks,
    })
}

fn planned(host: &HostRecord, offered: &HostDisk, erase: bool) -> Result<PlannedDisk, Refused> {
    let (id, info) = (offered.id.clone().unwrap_or_default(), &offered.disk);
    let named = format!("disk `{id}` of host `{}`", host.name);
    host.check_not_tier(&id)?;
    let too_small = (info.size_bytes < DISK_BYTES_MIN)
        .then(|| format!("smaller than {}", Bytes(DISK_BYTES_MIN)));
    if let Some(cause) = offered.unusable.clone().or(too_small) {
        let message = format!("{named} cannot be used: {cause}");
        return Err(Refused::invalid(message, LIST_DISKS));
    }
    if !info.blank && !erase {
        return Err(Refused::new(
            ErrorCode::ConsentRequired,
            format!("{named} holds data: {}", info.content),
            format!(
                "to destroy that data, repeat the request with `--erase {}:{id}`",
                host.name
            ),
        ));
    }
    Ok(PlannedDisk {
        host: host.id,
        host_name: host.name.clone(),
        disk: id,
        model: info.model.clone(),
        size_bytes: info.size_bytes,
        erases: (!info.blank).then(|| info.content.clone()),
    })
}

/// Every host reads and writes the pool, so all hosts need a storage interface, or none.
pub(super) fn choose_network(
    state: &State,
    offers: &Offers,
) -> Result<ReplicationNetwork, Refused> {
    let host = |has_interface: bool| {
        let mut offers = offers.iter();
        let (id, _) = offers.find(|(_, it)| it.storage.is_some() == has_interface)?;
        Some(&state.host(*id)?.name)
    };
    match (host(true), host(false)) {
        (None, _) => Ok(ReplicationNetwork::Management),
        (Some(_), None) => Ok(ReplicationNetwork::Storage),
        (Some(with), Some(without)) => Err(Refused::invalid(
            format!("host `{with}` has a storage interface, but host `{without}` has none"),
            "give every host a storage interface, or none",
        )),
    }
}

pub(super) fn addresses(
    state: &State,
    offers: &Offers,
    network: ReplicationNetwork,
    hosts: BTreeSet<HostId>,
) -> Result<Vec<HostAddress>, Refused> {
    let mut found: Vec<HostAddress> = Vec::new();
    for host in hosts.into_iter().filter_map(|id| state.host(id)) {
        let address = offers.get(&host.id).and_then(|it| it.address(network));
        let problem = match address {
            None if network == ReplicationNetwork::Storage => "has no storage interface".into(),
            None => "has no management address".into(),
            Some(it) if it.is_ipv6() => format!("has the IPv6 storage address {it}"),
            Some(address) => {
                let host = host.id;
                found.push(HostAddress { host, address });
                continue;
            }
        };
        return Err(Refused::invalid(
            format!("host `{}` {problem}", host.name),
            "give the host an IPv4 address in the pool's network",
        ));
    }
    Ok(found)
}

/// Checks that the hosts can run `new` besides the `present` disks, and returns their records.
pub(super) fn admit(
    state: &State,
    settings: Settings,
    present: &[DiskRecord],
    new: &[NewDisk],
) -> Result<Vec<DiskRecord>, Refused> {
    if present.len() + new.len() > DISKS_MAX {
        return Err(Refused::invalid(
            format!("a replicated pool can have at most {DISKS_MAX} disks"),
            "choose fewer disks",
        ));
    }
    let mut records: Vec<DiskRecord> = Vec::new();
    for disk in new {
        let host = state.host(disk.host);
        let host = host.ok_or_else(|| Refused::not_found("host", disk.host))?;
        if !host.is_up() {
            return Err(unreachable(host));
        }
        host.check_not_tier(&disk.disk)?;
        let named = format!("disk `{}` of host `{}`", disk.disk, host.name);
        if let Some(pool) = user(state, present, host.id, &disk.disk) {
            let message = format!("{named} belongs to pool `{pool}`");
            return Err(Refused::in_use(message, LIST_DISKS));
        }
        let is_same = |it: &DiskRecord| (it.host, &it.disk) == (host.id, &disk.disk);
        if records.iter().any(is_same) || present.iter().chain(&records).any(|it| it.id == disk.id)
        {
            let message = format!("{named} is named twice");
            return Err(Refused::invalid(message, "name each disk once"));
        }
        records.push(DiskRecord {
            id: disk.id,
            host: host.id,
            host_name: host.name.clone(),
            disk: disk.disk.clone(),
            size_bytes: disk.size_bytes,
            erase: disk.erase,
            phase: DiskPhase::Adding,
            monitor: None,
            condition: None,
            task: None,
        });
    }
    let hosts: BTreeSet<HostId> = new.iter().map(|disk| disk.host).gather();
    for host in hosts.into_iter().filter_map(|id| state.host(id)) {
        let count = present
            .iter()
            .chain(&records)
            .filter(|it| it.runs_on(host.id));
        let total = settings.host_memory(count.count());
        let more = Mib(total.0.saturating_sub(state.replication_memory(host.id).0));
        let free = placement::free(state, host);
        if more > free {
            return Err(Refused::exhausted(
                format!(
                    "host `{}` has {free} of free memory, but its new disks need {more}",
                    host.name
                ),
                "stop or move VMs, use fewer disks, or give a new pool less memory per disk",
            ));
        }
    }
    Ok(records)
}

/// The data capacity of each failure domain, largest first.
fn capacities(state: &State, disks: &[DiskRecord], domain: FailureDomain) -> Vec<u64> {
    let mut sums = BTreeMap::new();
    for disk in disks.iter().filter(|disk| disk.stays()) {
        let key = state.host(disk.host).map(|host| match domain {
            FailureDomain::Host => (Some(host.id), None),
            FailureDomain::Zone => (None, host.zone.as_ref()),
        });
        if let Some(key) = key {
            let sum: &mut u64 = sums.entry(key).or_default();
            *sum = sum.saturating_add(data_bytes(disk.size_bytes));
        }
    }
    let mut sums: Vec<u64> = sums.into_values().collect();
    sums.order_by(|a, b| b.cmp(a));
    sums
}

/// Refuses disks that cannot hold three copies. A pool that uses zones must keep three zones.
pub(super) fn check_spread(
    state: &State,
    disks: &[DiskRecord],
    domain: Option<FailureDomain>,
) -> Result<(), Refused> {
    let domain = domain.unwrap_or(FailureDomain::Host);
    let count = capacities(state, disks, domain).len();
    if count >= COPIES {
        return Ok(());
    }
    let noun = match domain {
        FailureDomain::Host => "hosts",
        FailureDomain::Zone => "zones",
    };
    Err(Refused::invalid(
        format!("a replicated pool needs disks in {COPIES} {noun}, but would have them in {count}"),
        format!(
            "add hosts, or disks of at least {}; {LIST_DISKS}",
            Bytes(DISK_BYTES_MIN)
        ),
    ))
}

/// Refuses a host without a zone, which would end a pool's protection against the loss of a zone.
pub(super) fn check_zones(
    state: &State,
    domain: FailureDomain,
    new: &[NewDisk],
) -> Result<(), Refused> {
    let mut hosts = new.iter().filter_map(|disk| state.host(disk.host));
    match hosts.find(|host| domain == FailureDomain::Zone && host.zone.is_none()) {
        None => Ok(()),
        Some(host) => Err(Refused::invalid(
            format!(
                "the pool keeps its copies in different zones, but host `{}` has no zone",
                host.name
            ),
            "set the host's zone first",
        )),
    }
}

/// Refuses disks that are so small that their reserve would make the present disks nearly full.
pub(super) fn check_limit(
    settings: Settings,
    layout: &Layout,
    disks: &[DiskRecord],
) -> Result<(), Refused> {
    let limit = |disks: &[DiskRecord]| {
        let staying = disks.iter().filter(|disk| disk.stays());
        settings.full_percent(staying.map(|disk| disk.size_bytes))
    };
    let (old, new) = (limit(&layout.disks), limit(disks));
    let usage = layout.health.iter().flat_map(|health| &health.disks);
    let fullest = usage.map(|it| u64::from(it.used.0)).max().unwrap_or(0);
    if new >= old || fullest < new * 4 / 5 {
        return Ok(());
    }
    Err(Refused::invalid(
        format!("such a small disk would limit all disks to {new}%, and one is {fullest}% full"),
        "use a larger disk",
    ))
}

/// The space for volumes. No failure domain holds more than one copy, so large ones stay partly
/// empty.
pub(super) fn usable_bytes(state: &State, settings: Settings, disks: &[DiskRecord]) -> u64 {
    let sums = capacities(state, disks, failure_domain(state, disks));
    let without_largest = |skipped: usize| {
        let rest = sums.iter().skip(skipped);
        rest.fold(0, |sum: u64, it| sum.saturating_add(*it)) / (COPIES - skipped) as u64
    };
    let per_copy = (0..COPIES).map(without_largest).min().unwrap_or(0);
    let staying = disks.iter().filter(|disk| disk.stays());
    per_copy / 100 * settings.full_percent(staying.map(|disk| disk.size_bytes))
}

/// Describes the pool that would result from a request, or refuses as its command would.
pub fn preview(
    state: &State,
    offers: &Offers,
    request: &ReplicationPlanRequest,
) -> Result<ReplicationPlan, Refused> {
    let selection = select(state, offers, request)?;
    let pool = state.replicated_pool();
    let requested = selection.settings(&Replicated {
        disk_memory_mib: request.disk_memory_mib,
        reserve_percent: request.reserve_percent,
        ..Replicated::default()
    });
    requested.check()?;
    let settings = pool.map_or(requested, |(pool, _)| Settings::of(&pool.kind));
    let mut number = 0;
    let new = selection.new_disks(|| {
        number += 1;
        PoolDiskId(Uuid::from_u128(number))
    });
    let mut disks = pool.map_or(Vec::new(), |(_, layout)| layout.disks.clone());
    check_zones(state, failure_domain(state, &disks), &new)?;
    disks.extend(admit(state, settings, &disks, &new)?);
    match pool {
        Some((_, layout)) => check_limit(settings, layout, &disks)?,
        None => check_spread(state, &disks, None)?,
    }
    let host = |host: &HostRecord| {
        let own = || disks.iter().filter(|it| it.host == host.id && it.stays());
        own().next().map(|_| PlannedHost {
            host: host.id,
            name: host.name.clone(),
            disks: own().count() as u32,
            raw_bytes: own().map(|disk| disk.size_bytes).sum(),
            memory_mib: settings.host_memory(own().count()),
        })
    };
    let domain = failure_domain(state, &disks);
    let sums = capacities(state, &disks, domain);
    Ok(ReplicationPlan {
        hosts: state.hosts().filter_map(host).collect(),
        usable_bytes: usable_bytes(state, settings, &disks),
        failure_domain: domain,
        failures_tolerated: sums.len().min(COPIES).saturating_sub(COPIES_MIN) as u8,
        network: selection.network,
        warnings: warnings(state, offers, &selection, &sums),
        disks: selection.disks,
    })
}

fn warnings(state: &State, offers: &Offers, selection: &Selection, sums: &[u64]) -> Vec<String> {
    let absent = state
        .compute_hosts()
        .filter(|host| !offers.contains_key(&host.id));
    let mut warnings: Vec<String> = absent
        .map(|host| format!("host `{}` is unreachable and was left out", host.name))
        .collect();
    let total = sums.iter().map(|it| u128::from(*it)).sum::<u128>();
    let largest = u128::from(sums.first().copied().unwrap_or(0));
    if largest * COPIES as u128 > total + total / 10 {
        warnings.push("capacity is spread unevenly, so part of it cannot be used".to_owned());
    }
    if selection.network == ReplicationNetwork::Management && state.replicated_pool().is_none() {
        let text = "no host has a storage interface, so the pool uses the management network";
        warnings.push(text.to_owned());
    }
    let any_encrypts = offers.values().any(|offer| offer.encrypts);
    for host in state.compute_hosts() {
        let is_plain = offers.get(&host.id).is_some_and(|offer| !offer.encrypts);
        if any_encrypts && is_plain && selection.disks.iter().any(|it| it.host == host.id) {
            let name = &host.name;
            warnings.push(format!("host `{name}` stores its copies unencrypted"));
        }
    }
    warnings
}
