//! The home NUMA nodes of VMs, and the memory that is reserved on each node of a host.
//!
//! A node is known by its position in [`HostRecord::numa`].

use std::collections::BTreeMap;

use api::ids::HostId;
use api::units::Mib;

use crate::hosts::HostRecord;
use crate::ordering::{Gather, Order};
use crate::placement::memory_charge;
use crate::state::{Feature, State};
use crate::vms::VmRecord;

/// A VM's home nodes by host: on its own host, and on the destination of a migration.
pub type Homes = BTreeMap<HostId, Vec<u8>>;

/// What VMs have reserved on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct Load {
    memory_mib: u64,
    vcpus: u64,
}

/// The load of every node that is home to a VM.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct NodeUsage(BTreeMap<(HostId, u8), Load>);

impl NodeUsage {
    /// Replaces a VM's old reservations with its new ones.
    pub(crate) fn change(&mut self, old: Option<&VmRecord>, new: Option<&VmRecord>) {
        for (node, share) in old.into_iter().flat_map(shares) {
            let load = self.0.entry(node).or_default();
            load.memory_mib = load.memory_mib.saturating_sub(share.memory_mib);
            load.vcpus = load.vcpus.saturating_sub(share.vcpus);
            if *load == Load::default() {
                self.0.remove(&node);
            }
        }
        for (node, share) in new.into_iter().flat_map(shares) {
            let load = self.0.entry(node).or_default();
            load.memory_mib += share.memory_mib;
            load.vcpus += share.vcpus;
        }
    }
}

/// The hosts that reserve memory for a VM.
fn reserving_hosts(vm: &VmRecord) -> impl Iterator<Item = HostId> {
    let own = vm.is_up().then_some(vm.host);
    own.into_iter().chain(vm.migrations.destination())
}

/// A VM's reservations, which are split evenly among its home nodes.
fn shares(vm: &VmRecord) -> impl Iterator<Item = ((HostId, u8), Load)> {
    reserving_hosts(vm).flat_map(move |host| {
        let nodes = vm.home_on(host);
        nodes.iter().map(move |node| {
            let share = Load {
                memory_mib: vm.memory_promised().0 / nodes.len() as u64,
                vcpus: u64::from(vm.vcpus).div_ceil(nodes.len() as u64),
            };
            ((host, *node), share)
        })
    })
}

/// The load of each node of a host, without the VM `except`. VMs that have no home count on all
/// nodes in proportion to the nodes' memory.
fn loads(state: &State, host: &HostRecord, except: Option<&VmRecord>) -> Vec<Load> {
    let on_host = state.usage.nodes.0.range((host.id, 0)..=(host.id, u8::MAX));
    let mut usage = NodeUsage(on_host.map(|(node, load)| (*node, *load)).gather());
    usage.change(except, None);
    let load = |node: u8| usage.0.get(&(host.id, node)).copied().unwrap_or_default();
    let mut loads: Vec<Load> = (0..=u8::MAX).take(host.numa.len()).map(load).collect();

    let counted = except.filter(|vm| reserving_hosts(vm).any(|it| it == host.id));
    let at_home: u64 = loads.iter().map(|load| load.memory_mib).sum();
    let homeless = (state.memory_promised(host).0)
        .saturating_sub(counted.map_or(0, |vm| vm.memory_promised().0))
        .saturating_sub(at_home);
    let total: u128 = host.numa.iter().map(|node| u128::from(node.memory.0)).sum();
    for (load, node) in loads.iter_mut().zip(&host.numa) {
        let share = u128::from(homeless) * u128::from(node.memory.0) / total.max(1);
        load.memory_mib += share as u64;
    }
    loads
}

/// The least loaded nodes that can hold a VM, one for each of its virtual nodes. Empty if the VM
/// is pinned or the host has too few such nodes.
fn choose(state: &State, host: &HostRecord, vm: &VmRecord) -> Vec<u8> {
    if host.numa.len() < 2 || vm.backing.cpus.is_some() {
        return Vec::new();
    }
    let parts = vm.numa_nodes.or(vm.mirrored).unwrap_or(1).max(1);
    // A home confines the VM to the node's CPUs, which must suffice after a hot-add too.
    let vcpus = u64::from(vm.vcpus_max.unwrap_or(vm.vcpus).div_ceil(parts));
    let memory_mib = (memory_charge(vm.memory_promised(), 1).0).div_ceil(parts.into());
    let loads = loads(state, host, state.vm(vm.id));
    let mut fitting = Vec::new();
    for (index, (node, load)) in (0..=u8::MAX).zip(host.numa.iter().zip(loads)) {
        let (cpus, reserved) = (u64::from(node.cpus), load.memory_mib + memory_mib);
        if vcpus <= cpus && reserved <= node.memory.0 {
            let per_mille = |used: u64, of: u64| used * 1000 / of.max(1);
            let load = per_mille(reserved, node.memory.0) + per_mille(load.vcpus + vcpus, cpus);
            fitting.push((load, index));
        }
    }
    fitting.order();
    let chosen = fitting.get(..parts.into()).unwrap_or_default();
    let mut nodes: Vec<u8> = chosen.iter().map(|(_, index)| *index).collect();
    nodes.order();
    nodes
}

/// Chooses the home of the process that `host` is about to start for a VM.
pub(crate) fn assign(state: &State, vm: &mut VmRecord, host: HostId) {
    let record = state
        .host(host)
        .filter(|_| state.has(Feature::NumaPlacement));
    let nodes = record.map_or_else(Vec::new, |record| choose(state, record, vm));
    let own = vm.host;
    vm.homes.retain(|other, _| *other == own && own != host);
    if !nodes.is_empty() {
        vm.homes.insert(host, nodes);
    }
}

impl VmRecord {
    fn home_on(&self, host: HostId) -> &[u8] {
        self.homes.get(&host).map_or(&[], Vec::as_slice)
    }

    /// The home nodes of the VM while it is up.
    pub fn home_nodes(&self) -> &[u8] {
        match self.is_up() {
            true => self.home_on(self.host),
            false => &[],
        }
    }

    /// The home nodes of the process to start next, which is the destination during a migration.
    pub fn next_home_nodes(&self) -> &[u8] {
        self.home_on(self.migrations.destination().unwrap_or(self.host))
    }
}

impl State {
    /// The guest memory that is reserved on each NUMA node of a host.
    pub(crate) fn numa_memory_promised(&self, host: &HostRecord) -> Vec<Mib> {
        let loads = loads(self, host, None).into_iter();
        loads.map(|load| Mib(load.memory_mib)).collect()
    }
}
