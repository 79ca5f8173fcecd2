//! Records the address that an overlay, or the DHCP service of another network, gives each NIC.
//!
//! Every host has its own instance of an isolated or NAT network. NICs on different hosts have the
//! same address only if they had it below level 6, or if the subnet is full.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use api::ids::{NetworkId, VmId};
use api::networks::NetworkKind;
use api::vms::{Nic, VmPhase};

use crate::records::backups::Contents;
use crate::records::networks::Booted;
use crate::records::{Feature, Gather, NetworkRecord, State, VmRecord};
use crate::rules::networks::Subnet;
use crate::rules::networks::claims::{self, Basis, declared, ipv4, statics};
use crate::transitions::Step;

/// The assigned addresses of a VM's NICs, by MAC address.
pub(crate) type Assignments = BTreeMap<String, Ipv4Addr>;

impl NetworkRecord {
    /// The subnet, if the network assigns addresses.
    fn assigning_subnet(&self) -> Option<Subnet> {
        let has_dhcp = matches!(self.kind, NetworkKind::Isolated { dhcp: true, .. });
        self.subnet().filter(|_| has_dhcp || self.options.overlay)
    }

    /// Whether the subnet and the reservations let a NIC have an address.
    fn admits(&self, mac: &str, address: Ipv4Addr) -> bool {
        let mut reservations = self.services.reservations.iter();
        (self.assigning_subnet())
            .is_some_and(|it| it.gateway() < address && address < it.broadcast())
            && reservations.all(|it| (it.mac == mac) == (it.address == address))
    }

    /// The addresses for a NIC, in order of preference.
    fn candidates(&self, mac: &str) -> impl Iterator<Item = Ipv4Addr> + use<> {
        let mac = hex::decode(mac.replace(':', "")).ok();
        let mac = mac.filter(|_| self.is_host_local());
        let subnet = self.assigning_subnet();
        subnet
            .map(|it| it.guest_addresses(mac.as_deref()))
            .into_iter()
            .flatten()
    }
}

/// Records the leases that the hosts have computed until now, so that no guest is readdressed.
pub(crate) fn record_leases(state: &mut State) {
    let (mut leases, mut taken) = (Vec::new(), BTreeSet::new());
    for network in state.networks().filter(|it| it.is_host_local()) {
        for vm in claims::users(state, network.id) {
            for nic in vm.nics.iter().filter(|nic| nic.network == network.id) {
                let reserved = network.reservation(&nic.mac).into_iter();
                let free = (reserved.chain(network.candidates(&nic.mac)))
                    .find(|it| network.admits(&nic.mac, *it) && taken.insert((vm.host, *it)));
                leases.extend(free.map(|it| (nic.mac.clone(), (network.id, it))));
            }
        }
    }
    state.sdn.addresses.extend(leases);
}

/// Updates the addresses of a VM that is about to be stored.
pub(crate) fn vm_changed(state: &mut State, old: Option<&VmRecord>, vm: &VmRecord) {
    let starts =
        vm.phase == VmPhase::Starting && old.is_none_or(|it| it.generation != vm.generation);
    let keeps_guest = vm.on_disk.is_some() || (vm.is_up() && !starts);
    for nic in &vm.nics {
        let is_same = |it: &&Nic| it.mac == nic.mac && it.network == nic.network;
        let Some((old, before)) = old.and_then(|it| Some((it, it.nics.iter().find(is_same)?)))
        else {
            assign(state, vm, nic, None);
            continue;
        };
        let (previous, present) = (statics(old, &nic.mac), statics(vm, &nic.mac));
        let (assigned, listed) = (state.assigned_address(&nic.mac), &before.security.addresses);
        let mut booted = state.sdn.booted.remove(&nic.mac).unwrap_or_else(|| Booted {
            declared: declared(listed)
                .filter(|it| previous.contains(it))
                .collect(),
            is_unpinned: listed.is_empty() && assigned.is_none(),
            statics: previous.clone(),
        });
        if booted.statics != present && keeps_guest {
            // An explicit change of the declared addresses applies at once.
            booted.is_unpinned &= previous != present || *listed == nic.security.addresses;
            state.sdn.booted.insert(nic.mac.clone(), booted);
        } else if booted.statics != present {
            // Only an overlay keeps a former static address, because it permits no unknown one.
            if assigned.is_some_and(|it| booted.statics.contains(&it.into()))
                && state.overlay_address(&nic.mac).is_none()
            {
                state.sdn.addresses.remove(&nic.mac);
            }
            assign(state, vm, nic, wanted(vm, nic, None));
        }
        let has_moved = old.host != vm.host && state.overlay_address(&nic.mac).is_none();
        if has_moved || (starts && assigned.is_none()) {
            assign(state, vm, nic, None);
        }
    }
}

/// Replaces the addresses that no longer fit a network's settings or reservations.
pub(super) fn network_changed(step: &mut Step<'_>, id: NetworkId) {
    let network = step.state.network(id).cloned();
    let Some(network) = network.filter(|_| step.state.has(Feature::Addresses)) else {
        return;
    };
    for vm in Vec::from_iter(claims::users(step.state, id).cloned()) {
        for nic in vm.nics.iter().filter(|nic| nic.network == id) {
            let before = step.state.assigned_address(&nic.mac);
            if !before.is_some_and(|it| network.admits(&nic.mac, it)) {
                let first = network.candidates(&nic.mac).next();
                assign(step.state, &vm, nic, wanted(&vm, nic, first));
            }
            if step.state.assigned_address(&nic.mac) != before {
                step.put_vm(vm.clone());
            }
        }
    }
}

/// Gives a VM that has just been stored the addresses in its definition. Returns the [`conflicts`].
pub(crate) fn reclaim(state: &mut State, vm: VmId, contents: &Contents) -> Vec<String> {
    if let Some(references) = &contents.references {
        return restore_new(state, vm, &references.addresses);
    }
    // Before 0.5.0 a NIC leased its first candidate, unless another NIC had it.
    let nics = state.vm(vm).into_iter().flat_map(|it| &it.nics);
    let likely = nics.filter_map(|nic| {
        let network = state.network(nic.network).filter(|it| it.is_host_local())?;
        Some((nic.mac.clone(), network.candidates(&nic.mac).next()?))
    });
    let likely: Assignments = likely.gather();
    restore(state, vm, &likely);
    Vec::new()
}

/// Like [`restore`], for NICs that have just joined their networks. One whose address is taken gets
/// the highest free one: on an overlay, the lowest probably belongs to the next VM that returns.
pub(crate) fn restore_new(state: &mut State, id: VmId, recorded: &Assignments) -> Vec<String> {
    let conflicts = restore(state, id, recorded);
    for (mac, address) in recorded.iter().filter(|_| !conflicts.is_empty()) {
        let displaced = state.sdn.addresses.get(mac).filter(|it| it.1 != *address);
        let highest = displaced.and_then(|it| {
            let claims = claims::on(state, it.0, None);
            let claimed: BTreeSet<IpAddr> = claims.iter().map(|it| it.address).gather();
            let all = state.network(it.0)?.candidates(mac);
            all.filter(|it| !claimed.contains(&IpAddr::V4(*it))).max()
        });
        if let Some(highest) = highest {
            restore(state, id, &Assignments::from([(mac.clone(), highest)]));
        }
    }
    conflicts
}

/// Assigns those of the untrusted `recorded` addresses that are free. Returns the [`conflicts`].
pub(crate) fn restore(state: &mut State, vm: VmId, recorded: &Assignments) -> Vec<String> {
    let Some(vm) = state
        .vms
        .share(vm.0)
        .filter(|_| state.has(Feature::Addresses))
    else {
        return Vec::new();
    };
    // One NIC can hold the address of another until it has its own.
    for nic in vm.nics.iter().chain(&vm.nics) {
        if let Some(address) = recorded.get(&nic.mac) {
            assign(state, &vm, nic, wanted(&vm, nic, Some(*address)));
        }
    }
    conflicts(state, &vm, recorded)
}

/// Describes each static or `recorded` address of a VM that has another owner.
pub(crate) fn conflicts(state: &State, vm: &VmRecord, recorded: &Assignments) -> Vec<String> {
    let conflict = |nic: &Nic| {
        let reserved = state.network(nic.network)?.reservation(&nic.mac);
        let address = wanted(vm, nic, reserved.or(recorded.get(&nic.mac).copied()))
            .filter(|it| state.assigned_address(&nic.mac) != Some(*it))?;
        let claims = claims::on(state, nic.network, None);
        let owner = claims.iter().find(|it| it.excludes(nic, address.into()))?;
        Some(format!("{} of NIC {}", owner.describe(state), nic.mac))
    };
    vm.nics.iter().filter_map(conflict).collect()
}

/// A NIC's static address, or else `dynamic`.
fn wanted(vm: &VmRecord, nic: &Nic, dynamic: Option<Ipv4Addr>) -> Option<Ipv4Addr> {
    statics(vm, &nic.mac).into_iter().find_map(ipv4).or(dynamic)
}

fn assign(state: &mut State, vm: &VmRecord, nic: &Nic, wish: Option<Ipv4Addr>) {
    match choose(state, vm, nic, wish) {
        Some(address) => (state.sdn.addresses).insert(nic.mac.clone(), (nic.network, address)),
        None => state.sdn.addresses.remove(&nic.mac),
    };
}

fn choose(state: &State, vm: &VmRecord, nic: &Nic, wish: Option<Ipv4Addr>) -> Option<Ipv4Addr> {
    let network = (state.network(nic.network)).filter(|it| it.assigning_subnet().is_some())?;
    let (mac, is_overlay) = (nic.mac.as_str(), network.options.overlay);
    let claims = claims::on(state, network.id, Some(vm));
    let is_free = |it: &Ipv4Addr| {
        network.admits(mac, *it) && !claims.iter().any(|claim| claim.excludes(nic, (*it).into()))
    };
    // The weaker test: no other guest on this instance of the network is given the address.
    let is_usable = |it: &Ipv4Addr| {
        let mut others = (claims.iter()).filter(|claim| claim.address == *it && claim.mac != mac);
        network.admits(mac, *it)
            && !others.any(|claim| match is_overlay {
                true => claim.basis == Basis::Assigned,
                false => {
                    claim.basis != Basis::Declared && claim.vm.is_some_and(|it| it.host == vm.host)
                }
            })
    };
    let chosen = declared(&nic.security.addresses).filter(|_| is_overlay);
    let own = statics(vm, mac).into_iter().chain(chosen);
    let known = (network.reservation(mac))
        .or(wish.filter(is_free))
        .or(state.assigned_address(mac).filter(is_usable))
        .or(own.filter_map(ipv4).find(is_free));
    known.or_else(|| {
        let claimed: BTreeSet<IpAddr> = claims.iter().map(|it| it.address).gather();
        let unclaimed =
            || (network.candidates(mac)).filter(|it| !claimed.contains(&IpAddr::V4(*it)));
        let remembered = remembered(state, network);
        (unclaimed().find(|it| !remembered.contains(it)))
            .or_else(|| unclaimed().next())
            .or_else(|| network.candidates(mac).find(is_usable))
    })
}

/// The addresses that a new NIC gets last: it would receive a deleted VM's forwarded traffic, or
/// prevent the restore of that VM.
fn remembered(state: &State, network: &NetworkRecord) -> BTreeSet<Ipv4Addr> {
    let mut all = BTreeSet::new();
    all.extend(network.services.forwards.iter().map(|it| it.address));
    for links in state.trash_entries().filter_map(|it| it.1.links.as_ref()) {
        all.extend(links.addresses.values());
    }
    for contents in state
        .backups()
        .filter_map(|it| Some(&it.stored.as_ref()?.contents))
    {
        all.extend(contents.assignments().into_values());
        let settings = contents.config.nics.iter().flat_map(|it| &it.security);
        all.extend(
            settings
                .flat_map(|it| declared(&it.addresses))
                .filter_map(ipv4),
        );
    }
    all
}
