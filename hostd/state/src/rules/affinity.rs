//! Scores a host for a VM by affinity, anti-affinity and zone.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use api::affinity::Affinity;
use api::ids::VmId;
use api::names::Name;
use api::units::Mib;
use api::vms::VmPhase;

use crate::records::{Feature, HostRecord, NetworkRecord, Refused, State, VmRecord};
use crate::rules::networks::claims;
use crate::rules::placement;
use crate::rules::resource_pools::admission;

/// Most reasons that are told why a VM is not where it is to be.
const TOLD_MAX: usize = 5;
/// How many VMs of a host-local network placement looks at, which bounds its time.
const NEIGHBOURS_MAX: usize = 32;

/// What a host costs that can have something. The less the better.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Burden {
    /// Wishes that are not heeded there.
    pub wishes: u32,
    /// Images that have to be copied there.
    pub copies: usize,
    /// Memory that it needs there.
    pub memory: Mib,
    /// Its vCPUs.
    pub vcpus: u8,
}

impl Burden {
    /// Images alone.
    pub(crate) fn of(copies: usize) -> Self {
        Self {
            copies,
            ..Self::default()
        }
    }

    /// Of a VM.
    pub(crate) fn of_vm(vm: &VmRecord, wishes: u32, copies: usize) -> Self {
        Self {
            wishes,
            copies,
            memory: vm.memory,
            vcpus: vm.vcpus,
        }
    }

    /// More is better: wishes count before a host's room, copies after it.
    pub(crate) fn rank<T: Ord>(self, room: T) -> impl Ord + use<T> {
        (Reverse(self.wishes), room, Reverse(self.copies))
    }
}

/// Something that is not as the VM's user wants it.
struct Against<'s> {
    what: Wish<'s>,
    /// One that is strict does not run there.
    forbids: bool,
}

enum Wish<'s> {
    /// It is to be apart from this one, which is there.
    Apart(&'s VmRecord),
    /// From this one, too, which is in the same zone.
    ApartInZone(&'s VmRecord, &'s Name),
    /// It is to be where this one is.
    Together(&'s VmRecord),
    Zone(&'s Name),
    /// This VM of the same host-local network is on another host.
    Network(&'s VmRecord, &'s Name),
}

impl fmt::Display for Wish<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Apart(other) => {
                let name = &other.name;
                write!(
                    f,
                    "VM `{name}` of the same anti-affinity group is on the host"
                )
            }
            Self::ApartInZone(other, zone) => {
                let name = &other.name;
                write!(
                    f,
                    "VM `{name}` of the same anti-affinity group is in zone `{zone}`"
                )
            }
            Self::Together(other) => {
                let name = &other.name;
                write!(
                    f,
                    "VM `{name}` of the same affinity group is on another host"
                )
            }
            Self::Zone(zone) => write!(f, "the host is not in zone `{zone}`"),
            Self::Network(other, network) => write!(
                f,
                "network `{network}` does not span hosts, so VM `{}` is unreachable on it",
                other.name
            ),
        }
    }
}

fn against<'s>(state: &'s State, vm: &'s VmRecord, host: &'s HostRecord) -> Vec<Against<'s>> {
    let Affinity {
        apart,
        together,
        zone,
        strict,
    } = &vm.affinity;
    let strict = *strict;
    let mut found = Vec::new();
    let mut say = |forbids: bool, what| found.push(Against { what, forbids });
    for other in others(state, vm, &state.usage.apart, apart) {
        let its = state.host(other.host).and_then(|host| host.zone.as_ref());
        match &host.zone {
            _ if other.host == host.id => say(strict, Wish::Apart(other)),
            _ if other.migrations.destination() == Some(host.id) => say(strict, Wish::Apart(other)),
            Some(zone) if its == Some(zone) => say(false, Wish::ApartInZone(other, zone)),
            _ => {}
        }
    }
    // Those on a host that is lost or about to be empty will follow: else none of them could be the first to leave it.
    let stays = |other: &&VmRecord| {
        let host = state.host(other.host);
        host.is_some_and(|host| placement::serves(host).is_ok())
    };
    let mut others = others(state, vm, &state.usage.together, together).filter(stays);
    if let Some(first) = others.next()
        && first.host != host.id
        && others.all(|other| other.host != host.id)
    {
        say(strict, Wish::Together(first));
    }
    if let Some(zone) = zone
        && host.zone.as_ref() != Some(zone)
    {
        say(strict, Wish::Zone(zone));
    }
    found
}

/// The other VMs that have the same word.
fn others<'s>(
    state: &'s State,
    vm: &'s VmRecord,
    words: &'s BTreeMap<Name, BTreeSet<VmId>>,
    word: &'s Option<Name>,
) -> impl Iterator<Item = &'s VmRecord> {
    let those = word.as_ref().and_then(|word| words.get(word));
    let those = those.into_iter().flatten().filter(|other| **other != vm.id);
    let those = those.filter_map(|other| state.vm(*other));
    // Each project has its own groups.
    let project = state.vms.project(vm.id.0);
    let those = those.filter(move |other| state.vms.project(other.id.0) == project);
    those.filter(|other| other.phase != VmPhase::Deleting)
}

impl State {
    /// How many of the VM's wishes a host does not heed.
    ///
    /// # Errors
    /// The VM is strict about one of them.
    pub(crate) fn wishes_against(&self, vm: &VmRecord, host: &HostRecord) -> Result<u32, Refused> {
        // Placement avoids a host that cannot supply the VM's CPU reservation.
        let overreserved = u32::from(admission::check_host(self, vm, host).is_err());
        // Without its keys the VM would only wait, which outweighs all rules that are not strict.
        let penalty = overreserved + (u32::from(!self.has_keys_for(vm, host.id)) << 16);
        // A start would be refused there, and a failover would lose VMware Tools.
        let penalty = penalty + (u32::from(vm.vmware_tools && !host.supports_tools()) << 15);
        let penalty = penalty + u32::from(self.is_cut_off(vm, host));
        // Most have none.
        if vm.affinity.is_none() {
            return Ok(penalty);
        }
        let found = against(self, vm, host);
        match found.iter().find(|against| against.forbids) {
            Some(against) => Err(Refused::invalid(
                format!(
                    "host `{}` violates a placement rule of VM `{}`: {}",
                    host.name, vm.name, against.what
                ),
                "move one of the VMs, or make the rule non-strict",
            )),
            None => Ok(u32::try_from(found.len()).map_or(u32::MAX, |n| n + penalty)),
        }
    }

    /// Whether the VM has a host-local network whose other VMs are all on other hosts.
    fn is_cut_off(&self, vm: &VmRecord, host: &HostRecord) -> bool {
        self.local_networks(vm).any(|network| {
            // Those on a lost or evacuated host are about to move.
            let mut others = self.neighbours(vm, network).filter(|it| {
                let stays = self
                    .host(it.host)
                    .is_some_and(|it| placement::serves(it).is_ok());
                stays && it.phase != VmPhase::Deleting
            });
            others.next().is_some_and(|it| it.host != host.id)
                && others.all(|it| it.host != host.id)
        })
    }

    fn local_networks<'s>(&'s self, vm: &'s VmRecord) -> impl Iterator<Item = &'s NetworkRecord> {
        let networks = vm.nics.iter().filter_map(|nic| self.network(nic.network));
        networks.filter(|it| it.is_host_local() && self.has(Feature::LocalNetworks))
    }

    fn neighbours<'s>(
        &'s self,
        vm: &'s VmRecord,
        network: &'s NetworkRecord,
    ) -> impl Iterator<Item = &'s VmRecord> {
        let others = claims::users(self, network.id).filter(|it| it.id != vm.id);
        others.take(NEIGHBOURS_MAX)
    }

    /// A running VM of the project that a host-local network cannot reach. VMs that are meant to
    /// be apart do not count.
    fn unreachable_neighbour<'s>(&'s self, vm: &'s VmRecord) -> Option<Wish<'s>> {
        let is_separated = |other: &&VmRecord| {
            other.host != vm.host
                && other.is_up()
                && self.vms.project(other.id.0) == self.vms.project(vm.id.0)
                && (vm.affinity.apart.is_none() || other.affinity.apart != vm.affinity.apart)
        };
        self.local_networks(vm).find_map(|network| {
            let other = self.neighbours(vm, network).find(is_separated)?;
            Some(Wish::Network(other, &network.name))
        })
    }

    /// Why the VM is not where its user wants it.
    pub fn misplaced(&self, vm: &VmRecord) -> Option<String> {
        let host = self.host(vm.host)?;
        let broken = against(self, vm, host).into_iter().map(|it| it.what);
        let found = Vec::from_iter(broken.chain(self.unreachable_neighbour(vm)));
        let told = Vec::from_iter(found.iter().take(TOLD_MAX).map(Wish::to_string));
        let more = match found.len().saturating_sub(told.len()) {
            0 => String::new(),
            more => format!("; and {more} more"),
        };
        (!told.is_empty()).then(|| format!("host `{}`: {}{more}", host.name, told.join("; ")))
    }
}
