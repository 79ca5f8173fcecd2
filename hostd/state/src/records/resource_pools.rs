//! Resource pools, and how much of each reservation their running VMs use on each host.

use std::collections::BTreeMap;

use api::ids::{HostId, ProjectId, ResourcePoolId};
use api::names::Name;
use api::resource_pools::{CpuAllocation, MemoryAllocation, ResourcePool};
use api::units::Mib;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::records::table::Record;
use crate::records::{State, Table, VmRecord};

/// The most levels of nesting, as in vSphere.
pub const DEPTH_MAX: usize = 8;

/// A resource pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResourcePoolRecord {
    /// Unique ID.
    pub id: ResourcePoolId,
    /// Unique name.
    pub name: Name,
    /// The enclosing pool.
    pub parent: Option<ResourcePoolId>,
    /// The project whose VMs the pool contains.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<ProjectId>,
    /// CPU settings.
    pub cpu: CpuAllocation,
    /// Memory settings.
    pub memory: MemoryAllocation,
    /// The revision of the last change.
    pub revision: u64,
}

impl Record for ResourcePoolRecord {
    fn id(&self) -> Uuid {
        self.id.0
    }
    fn name(&self) -> &Name {
        &self.name
    }
}

/// CPU in millicores, or memory in MiB.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Resource {
    Cpu,
    Memory,
}

impl Resource {
    pub(crate) const ALL: [Self; 2] = [Self::Cpu, Self::Memory];

    pub(crate) fn reservation(self, pool: &ResourcePoolRecord) -> u64 {
        match self {
            Self::Cpu => pool.cpu.reservation_millicores,
            Self::Memory => pool.memory.reservation.0,
        }
    }
}

/// A sum of running VMs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Load {
    pub(crate) vms: u64,
    pub(crate) vcpus: u64,
    /// Guest memory in MiB.
    pub(crate) memory: u64,
}

impl Load {
    pub(crate) fn of(vm: &VmRecord) -> Self {
        Self {
            vms: 1,
            vcpus: vm.vcpus.into(),
            memory: vm.memory_promised().0,
        }
    }

    /// The most that these guests can use.
    pub(crate) fn amount(self, resource: Resource) -> u64 {
        match resource {
            Resource::Cpu => self.vcpus * 1000,
            Resource::Memory => self.memory,
        }
    }

    fn combine(self, other: Self, operation: Operation) -> Self {
        Self {
            vms: operation(self.vms, other.vms),
            vcpus: operation(self.vcpus, other.vcpus),
            memory: operation(self.memory, other.memory),
        }
    }
}

type Operation = fn(u64, u64) -> u64;
/// A pool with its nested pools, on one host or in the whole cluster.
type Scope = (ResourcePoolId, Option<HostId>);

/// Derived from the pools and the VMs, so that admission does not have to search either.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct PoolUsage {
    parents: BTreeMap<ResourcePoolId, ResourcePoolId>,
    /// The pools with a reservation, by parent. No other pool has such a descendant.
    reserving: BTreeMap<Option<ResourcePoolId>, Vec<ResourcePoolId>>,
    /// Has no empty entries.
    loads: BTreeMap<Scope, Load>,
}

impl PoolUsage {
    pub(crate) fn of(state: &State) -> Self {
        let mut usage = Self::default();
        for pool in state.resource_pools.iter() {
            if let Some(parent) = pool.parent {
                usage.parents.insert(pool.id, parent);
            }
            if Resource::ALL.iter().any(|it| it.reservation(pool) > 0) {
                let siblings = usage.reserving.entry(pool.parent).or_default();
                siblings.push(pool.id);
            }
        }
        for vm in state.vms() {
            usage.change(None, Some(vm));
        }
        usage
    }

    pub(crate) fn change(&mut self, old: Option<&VmRecord>, new: Option<&VmRecord>) {
        self.count(old, u64::saturating_sub);
        self.count(new, u64::saturating_add);
    }

    fn count(&mut self, vm: Option<&VmRecord>, operation: Operation) {
        let Some(vm) = vm.filter(|vm| vm.is_up()) else {
            return;
        };
        for scope in self.scopes(vm, vm.host) {
            let load = self.loads.remove(&scope).unwrap_or_default();
            let load = load.combine(Load::of(vm), operation);
            if load.vms > 0 {
                self.loads.insert(scope, load);
            }
        }
    }

    /// The sums that include `vm` while it runs on `host`.
    fn scopes(&self, vm: &VmRecord, host: HostId) -> Vec<Scope> {
        let path = std::iter::successors(vm.resource_pool, |id| self.parents.get(id).copied());
        path.take(DEPTH_MAX)
            .flat_map(|pool| [(pool, None), (pool, Some(host))])
            .collect()
    }

    pub(crate) fn has_reservations(&self) -> bool {
        !self.reserving.is_empty()
    }
}

/// The usage as it would be after some VMs have started, moved or grown.
#[derive(Clone)]
pub(crate) struct Forecast<'s> {
    state: &'s State,
    changes: Vec<(Scope, Load, Operation)>,
}

impl<'s> Forecast<'s> {
    /// The present usage.
    pub(crate) fn of(state: &'s State) -> Self {
        Self {
            state,
            changes: Vec::new(),
        }
    }

    /// Assumes that `vm` runs on `host`, in place of the stored VM with the same ID.
    pub(crate) fn with(mut self, vm: &VmRecord, host: HostId) -> Self {
        self.assume(vm, host, u64::saturating_add);
        if let Some(old) = self.state.vm(vm.id).filter(|old| old.is_up()) {
            self.assume(old, old.host, u64::saturating_sub);
        }
        self
    }

    fn assume(&mut self, vm: &VmRecord, host: HostId, operation: Operation) {
        for scope in self.state.usage.resource_pools.scopes(vm, host) {
            self.changes.push((scope, Load::of(vm), operation));
        }
    }

    pub(crate) fn total(&self, pool: ResourcePoolId) -> Load {
        self.load((pool, None))
    }

    pub(crate) fn on_host(&self, pool: ResourcePoolId, host: HostId) -> Load {
        self.load((pool, Some(host)))
    }

    fn load(&self, scope: Scope) -> Load {
        let stored = self.state.usage.resource_pools.loads.get(&scope);
        let changes = self.changes.iter().filter(|change| change.0 == scope);
        changes.fold(stored.copied().unwrap_or_default(), |sum, change| {
            sum.combine(change.1, change.2)
        })
    }

    /// The pools with a reservation that are nested directly in `parent`, or at the top level.
    pub(crate) fn reserving(
        &self,
        parent: Option<ResourcePoolId>,
    ) -> impl Iterator<Item = &'s ResourcePoolRecord> + use<'s> {
        let state = self.state;
        let ids = state.usage.resource_pools.reserving.get(&parent);
        let ids = ids.into_iter().flatten();
        ids.filter_map(move |id| state.resource_pools.get(id.0))
    }

    /// The memory in MiB that the pools in `parent` have reserved and no running VM uses.
    pub(crate) fn unused_memory(&self, parent: Option<ResourcePoolId>) -> u64 {
        let unused = |pool: &ResourcePoolRecord| {
            let used = self.total(pool.id).memory;
            let own = pool.memory.reservation.0.saturating_sub(used);
            own.max(self.unused_memory(Some(pool.id)))
        };
        self.reserving(parent).map(unused).sum()
    }

    /// The part of a pool's reservation that its running VMs can use, in the whole cluster.
    pub(crate) fn usable(&self, pool: &ResourcePoolRecord, resource: Resource) -> u64 {
        let most = self.total(pool.id).amount(resource);
        resource.reservation(pool).min(most)
    }

    /// The part of [`Self::usable`] that falls to one host.
    ///
    /// Nested pools receive theirs first. The rest is divided in proportion to what each host's
    /// VMs could use beyond that, so the parts add up and none exceeds the VMs' size.
    pub(crate) fn reserved_on(
        &self,
        pool: &ResourcePoolRecord,
        host: HostId,
        resource: Resource,
    ) -> u64 {
        let here = self.on_host(pool.id, host).amount(resource);
        if here == 0 {
            return 0;
        }
        let (mut nested_here, mut nested) = (0, 0);
        for child in self.reserving(Some(pool.id)) {
            nested_here += self.reserved_on(child, host, resource);
            nested += self.usable(child, resource);
        }
        let rest = self.usable(pool, resource).saturating_sub(nested);
        let total = self.total(pool.id).amount(resource);
        let part = (u128::from(rest) * u128::from(here.saturating_sub(nested_here)))
            .checked_div(total.saturating_sub(nested).into());
        nested_here + part.map_or(0, |part| part as u64)
    }
}

impl State {
    /// All resource pools.
    pub fn resource_pools(&self) -> &Table<ResourcePoolRecord> {
        &self.resource_pools
    }

    /// A resource pool as the API shows it.
    pub fn resource_pool_view(&self, pool: &ResourcePoolRecord) -> ResourcePool {
        let usage = Forecast::of(self);
        let running = usage.total(pool.id);
        let unreachable = self.hosts().filter(|host| host.silent_since.is_some());
        let unknown = unreachable.map(|host| usage.on_host(pool.id, host.id).vms);
        ResourcePool {
            id: pool.id,
            name: pool.name.clone(),
            parent: pool.parent,
            project: pool.project,
            cpu: pool.cpu,
            memory: pool.memory,
            running_vms: running.vms.saturating_sub(unknown.sum()),
            running_vcpus: running.vcpus,
            running_memory: Mib(running.memory),
            revision: pool.revision,
        }
    }

    /// A pool followed by its ancestors. Ends after `DEPTH_MAX + 1` pools, even in a cycle.
    pub(crate) fn pool_path(
        &self,
        pool: Option<ResourcePoolId>,
    ) -> impl Iterator<Item = &ResourcePoolRecord> {
        let get = |id: Option<ResourcePoolId>| self.resource_pools.get(id?.0);
        std::iter::successors(get(pool), move |pool| get(pool.parent)).take(DEPTH_MAX + 1)
    }
}
