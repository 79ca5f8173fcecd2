//! Resource pools: nested groups of VMs with shares, reservations and limits for CPU and memory.

use serde::{Deserialize, Serialize};

use crate::ids::{ProjectId, ResourcePoolId};
use crate::names::{Name, Ref};
use crate::schema::ToSchema;
use crate::units::Mib;

/// The shares of a resource pool that specifies none.
pub const SHARES_NORMAL: u32 = 4000;
/// The largest number of shares.
pub const SHARES_MAX: u32 = 1_000_000;

/// CPU settings of a resource pool. 1000 millicores are one logical CPU of a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct CpuAllocation {
    /// Weight among sibling pools and VMs under contention, 1 to 1000000. A VM has 1000 shares per
    /// vCPU. Default: 4000.
    pub shares: u32,
    /// CPU time that the pool's VMs get together under contention. Default: 0.
    pub reservation_millicores: u64,
    /// The most CPU time that the pool's VMs get together, at least 100. Default: unlimited.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limit_millicores: Option<u64>,
}

impl Default for CpuAllocation {
    fn default() -> Self {
        Self {
            shares: SHARES_NORMAL,
            reservation_millicores: 0,
            limit_millicores: None,
        }
    }
}

/// Memory settings of a resource pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct MemoryAllocation {
    /// Weight among sibling pools and VMs when a host reclaims memory, 1 to 1000000. Guaranteed
    /// memory is never reclaimed. A VM has one share per MiB. Default: 4000.
    pub shares: u32,
    /// Guest memory in MiB that VMs outside the pool cannot take. Default: 0.
    pub reservation: Mib,
    /// The most guest memory in MiB that the pool's running VMs have together. Starts and hot-adds
    /// beyond the limit are refused. Default: unlimited.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limit: Option<Mib>,
    /// The `memory_guarantee_percent` of VMs that set none, 0 to 100. Default: that of the
    /// enclosing pool, or else 100.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub guarantee_percent: Option<u8>,
}

impl Default for MemoryAllocation {
    fn default() -> Self {
        Self {
            shares: SHARES_NORMAL,
            reservation: Mib(0),
            limit: None,
            guarantee_percent: None,
        }
    }
}

/// Request to create a resource pool or to replace its settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ResourcePoolSpec {
    /// Name, unique among all resource pools.
    pub name: Name,
    /// The enclosing resource pool. Default: none, which makes this a top-level pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<Ref>,
    /// A project whose present and future VMs all go into this pool or its nested pools. A project
    /// has at most one pool, which then contains no other VMs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<Ref>,
    /// CPU settings.
    #[serde(default)]
    pub cpu: CpuAllocation,
    /// Memory settings.
    #[serde(default)]
    pub memory: MemoryAllocation,
    /// Refuse the replacement unless the pool is still at this revision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

impl ResourcePoolSpec {
    /// A top-level pool with normal shares, no reservation and no limit.
    pub fn new(name: Name) -> Self {
        Self {
            name,
            parent: None,
            project: None,
            cpu: CpuAllocation::default(),
            memory: MemoryAllocation::default(),
            revision: None,
        }
    }
}

/// A group of VMs and nested pools that shares CPU and memory settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ResourcePool {
    /// Unique ID.
    pub id: ResourcePoolId,
    /// Name.
    pub name: Name,
    /// The enclosing resource pool. Absent for a top-level pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<ResourcePoolId>,
    /// The project whose VMs the pool contains.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<ProjectId>,
    /// CPU settings.
    pub cpu: CpuAllocation,
    /// Memory settings.
    pub memory: MemoryAllocation,
    /// Number of running VMs on reachable hosts, including those in nested pools.
    pub running_vms: u64,
    /// The vCPUs of these VMs, and of active VMs on unreachable hosts.
    pub running_vcpus: u64,
    /// The guest memory of these VMs, and of active VMs on unreachable hosts, in MiB.
    pub running_memory: Mib,
    /// Cluster revision of the last change to the settings.
    pub revision: u64,
}

impl ResourcePool {
    /// The request that keeps all settings, and fails if the pool has changed since.
    pub fn to_spec(&self) -> ResourcePoolSpec {
        ResourcePoolSpec {
            name: self.name.clone(),
            parent: self.parent.map(|parent| Ref::Id(parent.0)),
            project: self.project.map(|project| Ref::Id(project.0)),
            cpu: self.cpu,
            memory: self.memory,
            revision: Some(self.revision),
        }
    }
}

/// Request to move a VM into or out of a resource pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmResourcePoolSet {
    /// The new resource pool. Omit or pass null for the pool of the VM's project, or else none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resource_pool: Option<Ref>,
}
