//! Chooses the home NUMA nodes of VMs.
//!
//! A node is known by its position in [`HostRecord::numa`].

use api::ids::HostId;
use api::units::Mib;

use crate::records::memory::{Load, NodeUsage, memory_charge, reserving_hosts};
use crate::records::{Feature, Gather, HostRecord, Order, State, VmRecord};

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
