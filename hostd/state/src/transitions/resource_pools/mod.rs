//! Resource pools: a tree of shares, reservations and limits for CPU and memory.
//!
//! This file maintains the tree and the membership of VMs. `usage` sums up the running VMs of each
//! subtree, `admission` refuses what would break a reservation or a limit, and
//! [`crate::rules::resource_pools::plan`] turns the tree into the allocation of each VM on one
//! host. `projects` keeps a project's VMs in the project's pool.

pub(crate) mod projects;

use api::ids::{ResourcePoolId, VmId};
use api::names::Ref;
use api::resource_pools::{ResourcePoolSpec, SHARES_MAX};
use serde::{Deserialize, Serialize};

use crate::records::resource_pools::{DEPTH_MAX, PoolUsage, Resource, ResourcePoolRecord};
use crate::records::{Outcome, Refused, State};
use crate::rules::resource_pools::{NOUN, admission, assign, resolve};
use crate::transitions::vms::life;
use crate::transitions::{Step, memory_tier};

/// The most resource pools in a cluster.
pub const POOLS_MAX: usize = 1000;
/// The lowest CPU limit, in millicores.
const CPU_LIMIT_MIN: u64 = 100;
/// Bounds reservations and limits far above any cluster, so that their sums cannot overflow.
const AMOUNT_MAX: u64 = 1 << 40;

/// A change to the resource pools.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs)] // The variants' descriptions cover their fields.
pub enum ResourcePoolChange {
    /// Creates a pool.
    Create {
        id: ResourcePoolId,
        spec: ResourcePoolSpec,
    },
    /// Replaces a pool's name, parent and settings.
    Update {
        id: ResourcePoolId,
        spec: ResourcePoolSpec,
    },
    /// Deletes an empty pool.
    Delete { id: ResourcePoolId },
    /// Moves a VM into a pool, or else into its project's pool or none.
    Assign { vm: VmId, pool: Option<Ref> },
}

pub(crate) fn apply(step: &mut Step<'_>, change: &ResourcePoolChange) -> Result<Outcome, Refused> {
    match change {
        ResourcePoolChange::Create { id, spec } => create(step, *id, spec),
        ResourcePoolChange::Update { id, spec } => update(step, *id, spec),
        ResourcePoolChange::Delete { id } => delete(step.state, *id),
        ResourcePoolChange::Assign { vm, pool } => {
            let mut record = life::get(step, *vm)?;
            assign(step.state, &mut record, pool.as_ref())?;
            step.put_vm(record);
            Ok(Outcome::object(vm.0))
        }
    }
}

fn get(state: &State, id: ResourcePoolId) -> Result<&ResourcePoolRecord, Refused> {
    let pool = state.resource_pools.get(id.0);
    pool.ok_or_else(|| Refused::not_found(NOUN, id))
}

fn create(
    step: &mut Step<'_>,
    id: ResourcePoolId,
    spec: &ResourcePoolSpec,
) -> Result<Outcome, Refused> {
    Step::fresh(&step.state.resource_pools, NOUN, id.0, &spec.name)?;
    if step.state.resource_pools.len() >= POOLS_MAX {
        return Err(Refused::exhausted(
            format!("a cluster can have at most {POOLS_MAX} resource pools"),
            "delete an unused resource pool",
        ));
    }
    put(step, id, spec)
}

fn update(
    step: &mut Step<'_>,
    id: ResourcePoolId,
    spec: &ResourcePoolSpec,
) -> Result<Outcome, Refused> {
    let old = get(step.state, id)?;
    Refused::if_changed(NOUN, &old.name, spec.revision, old.revision)?;
    let namesake = step.state.resource_pools.named(&spec.name);
    if namesake.is_some_and(|other| other.id != id) {
        return Err(Refused::exists(NOUN, &spec.name));
    }
    put(step, id, spec)
}

fn put(
    step: &mut Step<'_>,
    id: ResourcePoolId,
    spec: &ResourcePoolSpec,
) -> Result<Outcome, Refused> {
    let pool = ResourcePoolRecord {
        id,
        name: spec.name.clone(),
        parent: resolve(step.state, spec.parent.as_ref())?,
        project: projects::resolve(step.state, spec.project.as_ref())?,
        cpu: spec.cpu,
        memory: spec.memory,
        revision: step.revision,
    };
    check_settings(&pool)?;
    if step
        .state
        .pool_path(pool.parent)
        .any(|above| above.id == id)
    {
        return Err(Refused::invalid(
            format!("resource pool `{}` cannot be nested in itself", pool.name),
            "choose a parent outside the pool",
        ));
    }
    let mut next = step.state.clone();
    next.resource_pools.put(pool.clone());
    let is_too_deep =
        |pool: &&ResourcePoolRecord| next.pool_path(Some(pool.id)).count() > DEPTH_MAX;
    if let Some(deep) = next.resource_pools.iter().find(is_too_deep) {
        return Err(Refused::invalid(
            format!(
                "resource pool `{}` would be nested deeper than {DEPTH_MAX} levels",
                deep.name
            ),
            "choose a parent closer to the top level",
        ));
    }
    next.usage.resource_pools = PoolUsage::of(&next);
    step.atomically(|step| {
        let before = std::mem::replace(step.state, next);
        projects::gather(step, &pool)?;
        memory_tier::inherit_guarantee(step, &before)?;
        admission::check_tree(&before, step.state, id)
    })?;
    Ok(Outcome::object(id.0))
}

fn check_settings(pool: &ResourcePoolRecord) -> Result<(), Refused> {
    for resource in Resource::ALL {
        let (name, shares) = (resource.name(), resource.shares(pool));
        let (reservation, limit) = (resource.reservation(pool), resource.limit(pool));
        if !(1..=SHARES_MAX).contains(&shares) {
            return Err(Refused::invalid(
                format!("{name} shares must be 1 to {SHARES_MAX}, not {shares}"),
                "use 2000 for low, 4000 for normal or 8000 for high priority",
            ));
        }
        if reservation.max(limit.unwrap_or(0)) > AMOUNT_MAX {
            return Err(Refused::invalid(
                format!("the {name} reservation or limit is too large"),
                "omit the limit to make the pool unlimited",
            ));
        }
        if let Some(limit) = limit.filter(|limit| reservation > *limit) {
            return Err(Refused::invalid(
                format!(
                    "the {name} reservation of {} exceeds the limit of {}",
                    resource.format(reservation),
                    resource.format(limit)
                ),
                "lower the reservation or raise the limit",
            ));
        }
    }
    if let Some(percent @ 101..) = pool.memory.guarantee_percent {
        return Err(Refused::invalid(
            format!("the memory guarantee must be 0 to 100 percent, not {percent}"),
            "use 100 to keep all memory in RAM",
        ));
    }
    match pool.cpu.limit_millicores {
        Some(limit) if limit < CPU_LIMIT_MIN => Err(Refused::invalid(
            format!("the CPU limit must be at least {CPU_LIMIT_MIN} millicores, not {limit}"),
            "1000 millicores are one CPU",
        )),
        _ => Ok(()),
    }
}

fn delete(state: &mut State, id: ResourcePoolId) -> Result<Outcome, Refused> {
    let name = &get(state, id)?.name;
    if let Some(child) = state.resource_pools.iter().find(|it| it.parent == Some(id)) {
        return Err(Refused::in_use(
            format!("resource pool `{name}` contains the pool `{}`", child.name),
            "move or delete the nested pools first",
        ));
    }
    if let Some(vm) = state.vms().find(|vm| vm.resource_pool == Some(id)) {
        return Err(Refused::in_use(
            format!("resource pool `{name}` contains VM `{}`", vm.name),
            "move the pool's VMs out first",
        ));
    }
    state.resource_pools.remove(id.0);
    state.usage.resource_pools = PoolUsage::of(state);
    Ok(Outcome::object(id.0))
}

/// What is wrong with the tree, for [`crate::apply::invariants`].
pub(crate) fn violations(state: &State) -> Vec<String> {
    let is_missing = |id: Option<ResourcePoolId>| id.is_some_and(|id| get(state, id).is_err());
    let pools = state.resource_pools.iter().filter(|pool| {
        is_missing(pool.parent) || state.pool_path(Some(pool.id)).count() > DEPTH_MAX
    });
    let vms = state.live_vms().filter(|vm| {
        is_missing(vm.resource_pool)
            || vm.inherited_guarantee != state.inherited_guarantee(vm)
            || projects::check_vm(state, vm).is_err()
    });
    pools
        .map(|pool| format!("resource pool `{}` has an invalid parent", pool.name))
        .chain(vms.map(|vm| format!("VM `{}` is in the wrong resource pool", vm.name)))
        .collect()
}
