//! Which resource pool a VM may join.

pub(crate) mod admission;
pub mod plan;

use api::ids::{ProjectId, ResourcePoolId, VmId};
use api::names::Ref;
use api::units::Mib;

use self::admission::Failover;
use crate::records::resource_pools::{Resource, ResourcePoolRecord};
use crate::records::{Refused, State, VmRecord};
use crate::rules::memory_tier;

pub(crate) const NOUN: &str = "resource pool";

impl Resource {
    pub(crate) fn shares(self, pool: &ResourcePoolRecord) -> u32 {
        match self {
            Self::Cpu => pool.cpu.shares,
            Self::Memory => pool.memory.shares,
        }
    }

    pub(crate) fn limit(self, pool: &ResourcePoolRecord) -> Option<u64> {
        match self {
            Self::Cpu => pool.cpu.limit_millicores,
            Self::Memory => pool.memory.limit.map(|limit| limit.0),
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Cpu => "CPU",
            Self::Memory => "memory",
        }
    }

    pub(crate) fn format(self, amount: u64) -> String {
        match self {
            Self::Cpu => format!("{amount} millicores"),
            Self::Memory => Mib(amount).to_string(),
        }
    }
}

impl State {
    /// The pool that contains all VMs of a project.
    pub fn project_resource_pool(&self, project: ProjectId) -> Option<&ResourcePoolRecord> {
        let mut pools = self.resource_pools.iter();
        pools.find(|pool| pool.project == Some(project))
    }
}

/// Looks up the pool that a request names.
pub(crate) fn resolve(
    state: &State,
    pool: Option<&Ref>,
) -> Result<Option<ResourcePoolId>, Refused> {
    let Some(pool) = pool else { return Ok(None) };
    match state.resource_pools.find(pool) {
        Some(found) => Ok(Some(found.id)),
        None => Err(Refused::not_found(NOUN, pool)),
    }
}

/// The pool of a new or existing VM: the requested pool, or else the pool of the VM's project.
pub(crate) fn choose(
    state: &State,
    vm: VmId,
    requested: Option<&Ref>,
) -> Result<Option<ResourcePoolId>, Refused> {
    let project = state.vms.project(vm.0);
    let default = || Some(state.project_resource_pool(project)?.id);
    let pool = resolve(state, requested)?.or_else(default);
    check_member(state, project, pool)?;
    Ok(pool)
}

/// Changes the pool of a VM, which may be running.
pub(crate) fn assign(state: &State, vm: &mut VmRecord, pool: Option<&Ref>) -> Result<(), Refused> {
    vm.resource_pool = choose(state, vm.id, pool)?;
    admit_change(state, vm)
}

/// Checks the new size, guarantee or pool of a VM. A stopped VM is checked when it starts.
pub(crate) fn admit_change(state: &State, vm: &VmRecord) -> Result<(), Refused> {
    if !vm.is_up() {
        return Ok(());
    }
    memory_tier::admit_change(state, vm)?;
    admission::check_limits(state, vm)?;
    admission::check_reservations(state, vm, Failover::Keep)
}

/// Checks that the VMs of `project` can be in `pool`.
pub(crate) fn check_member(
    state: &State,
    project: ProjectId,
    pool: Option<ResourcePoolId>,
) -> Result<(), Refused> {
    let owned = state.pool_path(pool).find(|pool| pool.project.is_some());
    let message = match owned {
        Some(owned) if owned.project == Some(project) => return Ok(()),
        Some(owned) => format!("resource pool `{}` belongs to another project", owned.name),
        None => match state.project_resource_pool(project) {
            Some(own) => format!(
                "the project's VMs must stay in resource pool `{}`",
                own.name
            ),
            None => return Ok(()),
        },
    };
    Err(Refused::invalid(
        message,
        "a project's resource pool and its nested pools contain exactly the project's VMs",
    ))
}
