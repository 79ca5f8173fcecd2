//! Turns the tree of pools into an allocation for each VM of one host.
//!
//! The VMs' cgroups are siblings, because the kernel cannot move a running VM's memory charge to
//! another cgroup. The hierarchy is therefore computed here, from measured CPU demand:
//!
//! 1. A pool's shares, reservation and limit are divided among the hosts by the size of the pool's
//!    running VMs. Every host derives its part from the replicated state, so the parts add up.
//! 2. On a host, each node of the tree divides its amount among its children in proportion to
//!    their shares. A child gets at least its reservation, and at most its limit and its demand.
//!
//! Nothing here is used by `apply`, so floating-point results need not match between hosts.

use std::collections::{BTreeMap, BTreeSet};

use api::ids::{HostId, ResourcePoolId, VmId};
use api::units::Mib;

use super::admission;
use crate::records::resource_pools::{Forecast, Load, Resource, ResourcePoolRecord};
use crate::records::{Gather, State, VmRecord};

/// The millicores that a running VM keeps under any limit: the kernel's smallest quota, 1 ms, in
/// each period of 50 ms.
pub const VM_CPU_MIN: u64 = 20;
/// The ratio between successive steps to which demand is rounded up for a CPU limit.
const DEMAND_STEP: f64 = 1.25;
/// A starved VM is assumed to want at most 100 times what it gets.
const STALL_MAX: f64 = 0.99;
/// The MiB that a VM may use beyond its guest memory, mostly as disk cache.
const CACHE_MIB: f64 = 96.0;

/// The part of a host that one VM gets.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Allocation {
    /// The millicores that the VM gets under contention unless its limit is lower. Scheduler weights
    /// are proportional to it.
    pub cpu_entitlement: f64,
    /// The most millicores that the VM may use.
    pub cpu_limit: Option<f64>,
    /// The VM's part of the memory reservations.
    pub memory_reserved: Mib,
    /// The VM's part of the host's memory, by shares.
    pub memory_entitlement: Mib,
}

/// Estimates the millicores that a VM would use, from the CPUs that it has used and the fraction
/// of the time in which it waited for a CPU.
pub fn cpu_demand(vm: &VmRecord, used: f64, stalled: f64) -> f64 {
    let wanted = used / (1.0 - stalled.min(STALL_MAX));
    wanted.min(vm.vcpus.into()).max(used) * 1000.0
}

impl State {
    /// Whether a VM of a resource pool runs on the host.
    pub fn runs_pooled_vms(&self, host: HostId) -> bool {
        let usage = Forecast::of(self);
        let mut pools = self.resource_pools.iter();
        pools.any(|pool| usage.on_host(pool.id, host).vms > 0)
    }

    /// The allocation of each VM that runs on `host` or is migrating to it. `demands` are in
    /// millicores, and a VM without an entry is assumed to be fully busy.
    pub fn allocations(
        &self,
        host: HostId,
        demands: &BTreeMap<VmId, f64>,
    ) -> BTreeMap<VmId, Allocation> {
        let Some(record) = self.host(host) else {
            return BTreeMap::new();
        };
        let layout = Layout::of(self, host);
        let size = |vm: &VmRecord, resource| Load::of(vm).amount(resource) as f64;
        let busy = |vm: &VmRecord| size(vm, Resource::Cpu);
        let measured = |vm: &VmRecord| demands.get(&vm.id).copied().unwrap_or_else(|| busy(vm));

        let cpus = f64::from(record.inventory.cpus) * 1000.0;
        let at_present = layout.tree(Resource::Cpu, 0.0, &measured).divide(cpus);
        // An idle VM keeps the weight that it has when all are busy, so that it wakes up promptly.
        let busy_tree = layout.tree(Resource::Cpu, 0.0, &busy);
        let all_busy = busy_tree.divide(cpus);
        // The quota enforces a limit. A weight that was capped too would keep a VM below its limit,
        // because the host itself uses part of the CPUs.
        let unlimited = busy_tree.without_limits().divide(cpus);
        let mut limits = BTreeMap::new();
        let limited = layout.tree(Resource::Cpu, VM_CPU_MIN as f64, &|vm| padded(measured(vm)));
        limited.divide_limits(f64::INFINITY, &mut limits);

        let guest = |vm: &VmRecord| size(vm, Resource::Memory);
        let memory = layout.tree(Resource::Memory, 0.0, &guest);
        let reserved = memory.divide(memory.reservation);
        let capacity = admission::capacity(self, record, Resource::Memory) as f64;
        let with_cache = layout.tree(Resource::Memory, 0.0, &|vm| guest(vm) + CACHE_MIB);
        let entitled = with_cache.divide(capacity);

        let allocation = |vm: &&VmRecord| {
            let of = |amounts: &BTreeMap<VmId, f64>| amounts.get(&vm.id).copied().unwrap_or(0.0);
            // Huge pages are not charged to the memory controller.
            let huge = vm.backing.huge_pages.map_or(0.0, |_| guest(vm));
            let allocation = Allocation {
                cpu_entitlement: of(&at_present).max(of(&all_busy)).max(of(&unlimited)),
                cpu_limit: limits.get(&vm.id).copied(),
                memory_reserved: Mib((of(&reserved) - huge).round() as u64)
                    .min(vm.memory_guaranteed()),
                memory_entitlement: Mib((of(&entitled) - huge).round() as u64),
            };
            (vm.id, allocation)
        };
        layout.vms.values().flatten().map(allocation).gather()
    }
}

/// Rounds demand up in coarse steps. The margin lets a VM grow, and the steps keep its quota
/// stable, which matters because the kernel refills a quota whenever the quota is written.
fn padded(demand: f64) -> f64 {
    let least = VM_CPU_MIN as f64;
    let steps = (demand * 1.1 / least).max(1.0).log(DEMAND_STEP).ceil();
    least * DEMAND_STEP.powf(steps)
}

/// The VMs of one host and their pools, by parent.
struct Layout<'s> {
    state: &'s State,
    host: HostId,
    vms: BTreeMap<Option<ResourcePoolId>, Vec<&'s VmRecord>>,
    pools: BTreeMap<Option<ResourcePoolId>, Vec<&'s ResourcePoolRecord>>,
}

impl<'s> Layout<'s> {
    fn of(state: &'s State, host: HostId) -> Self {
        let mut layout = Self {
            state,
            host,
            vms: BTreeMap::new(),
            pools: BTreeMap::new(),
        };
        let mut seen = BTreeSet::new();
        for vm in state.vms().filter(|vm| vm.is_up()) {
            let parent = match vm.host == host {
                true => vm.resource_pool,
                // An incoming process only receives memory until the switch-over.
                false if vm.migrations.destination() == Some(host) => None,
                false => continue,
            };
            layout.vms.entry(parent).or_default().push(vm);
            for pool in state.pool_path(parent).filter(|pool| seen.insert(pool.id)) {
                layout.pools.entry(pool.parent).or_default().push(pool);
            }
        }
        layout
    }

    /// The tree in which each VM has a reservation of `least`.
    fn tree(&self, resource: Resource, least: f64, demand: &dyn Fn(&VmRecord) -> f64) -> Node {
        Node::group(self.children(None, resource, least, demand))
    }

    fn children(
        &self,
        parent: Option<ResourcePoolId>,
        resource: Resource,
        least: f64,
        demand: &dyn Fn(&VmRecord) -> f64,
    ) -> Vec<Node> {
        let usage = Forecast::of(self.state);
        let vms = self.vms.get(&parent).into_iter().flatten().map(|vm| Node {
            vm: Some(vm.id),
            // 1000 shares per vCPU, and one per MiB.
            shares: Load::of(vm).amount(resource) as f64,
            reservation: least,
            limit: f64::INFINITY,
            demand: demand(vm),
            children: Vec::new(),
        });
        let pools = self.pools.get(&parent).into_iter().flatten().map(|pool| {
            let here = usage.on_host(pool.id, self.host).amount(resource) as f64;
            let fraction = here / usage.total(pool.id).amount(resource).max(1) as f64;
            let reserved = usage.reserved_on(pool, self.host, resource) as f64;
            // Admission enforces the memory limit.
            let limit = resource.limit(pool).filter(|_| resource == Resource::Cpu);
            let limit = limit.map_or(f64::INFINITY, |limit| {
                reserved + limit.saturating_sub(usage.usable(pool, resource)) as f64 * fraction
            });
            let group = Node::group(self.children(Some(pool.id), resource, least, demand));
            Node {
                shares: f64::from(resource.shares(pool)) * fraction,
                reservation: group.reservation.max(reserved),
                limit,
                demand: group.demand.min(limit),
                ..group
            }
        });
        vms.chain(pools).collect()
    }
}

/// A VM, or this host's part of a pool.
struct Node {
    vm: Option<VmId>,
    shares: f64,
    reservation: f64,
    limit: f64,
    /// Never exceeds `limit`.
    demand: f64,
    children: Vec<Node>,
}

impl Node {
    fn group(children: Vec<Node>) -> Self {
        Self {
            vm: None,
            shares: 1.0,
            reservation: children.iter().map(|child| child.reservation).sum(),
            limit: f64::INFINITY,
            demand: children.iter().map(|child| child.demand).sum(),
            children,
        }
    }

    fn without_limits(self) -> Self {
        if self.vm.is_some() {
            return self;
        }
        let children = self.children.into_iter().map(Self::without_limits);
        Self {
            shares: self.shares,
            reservation: self.reservation,
            ..Self::group(children.collect())
        }
    }

    /// Divides `amount` among all VMs below this node.
    fn divide(&self, amount: f64) -> BTreeMap<VmId, f64> {
        let mut parts: BTreeMap<_, _> = self.vm.iter().map(|vm| (*vm, amount)).gather();
        for (child, part) in self.children.iter().zip(self.by_demand(amount)) {
            parts.extend(child.divide(part));
        }
        parts
    }

    /// Gives a limit to each VM in a limited pool. What no VM demands is handed out as well, so
    /// that a burst is not throttled while the pool is below its limit.
    fn divide_limits(&self, budget: f64, limits: &mut BTreeMap<VmId, f64>) {
        let budget = budget.min(self.limit);
        let mut parts = vec![budget; self.children.len()];
        if budget.is_finite() {
            limits.extend(self.vm.map(|vm| (vm, budget.max(VM_CPU_MIN as f64))));
            let demanded = self.children.iter().zip(self.by_demand(budget));
            let claims = demanded.map(|(child, least)| Claim {
                shares: child.shares,
                least,
                most: child.limit.min(budget).max(least),
            });
            parts = fill(budget, &claims.collect::<Vec<_>>());
        }
        for (child, part) in self.children.iter().zip(parts) {
            child.divide_limits(part, limits);
        }
    }

    fn by_demand(&self, amount: f64) -> Vec<f64> {
        let claims = self.children.iter().map(|child| Claim {
            shares: child.shares,
            least: child.reservation.min(child.demand),
            most: child.demand,
        });
        fill(amount, &claims.collect::<Vec<_>>())
    }
}

struct Claim {
    shares: f64,
    least: f64,
    most: f64,
}

/// Weighted max-min fairness: finds the amount per share at which the bounded claims add up to
/// `amount`. Lower bounds that do not fit are scaled down together.
fn fill(amount: f64, claims: &[Claim]) -> Vec<f64> {
    let at = |level: f64| {
        let claims = claims.iter();
        claims.map(move |claim| (level * claim.shares).min(claim.most).max(claim.least))
    };
    let least: f64 = at(0.0).sum();
    if least > amount {
        return at(0.0).map(|part| part * amount / least).collect();
    }
    let saturation = claims.iter().map(|claim| claim.most / claim.shares);
    let (mut low, mut high) = (0.0, saturation.fold(0.0, f64::max));
    for _ in 0..64 {
        let middle = (low + high) / 2.0;
        match at(middle).sum::<f64>() > amount {
            true => high = middle,
            false => low = middle,
        }
    }
    at(low).collect()
}
