//! The resource pool of a project.
//!
//! A project can have one pool. That pool and the pools nested in it contain all VMs of the project
//! and no others.

use api::ids::ProjectId;
use api::names::Ref;

use crate::records::resource_pools::ResourcePoolRecord;
use crate::records::{Refused, State, VmRecord};
use crate::rules::resource_pools::{assign, check_member};
use crate::transitions::Step;

pub(super) fn resolve(state: &State, project: Option<&Ref>) -> Result<Option<ProjectId>, Refused> {
    let find = |project: &Ref| {
        let found = state.project_ref(project).map(|found| found.id);
        found.ok_or_else(|| Refused::not_found("project", project))
    };
    project.map(find).transpose()
}

pub(super) fn check_vm(state: &State, vm: &VmRecord) -> Result<(), Refused> {
    check_member(state, state.vms.project(vm.id.0), vm.resource_pool).map_err(|refused| Refused {
        message: format!("VM `{}`: {}", state.qualified_name(vm), refused.message),
        ..refused
    })
}

/// Moves the VMs of a pool's project into the pool, after the pool has been created or changed.
/// The caller checks the limits, and rolls back after a refusal.
pub(super) fn gather(step: &mut Step<'_>, pool: &ResourcePoolRecord) -> Result<(), Refused> {
    let state = &*step.state;
    let owned = state.resource_pools.iter();
    for one in owned.filter(|one| one.project.is_some()) {
        let mut above = state.pool_path(one.parent);
        if let Some(outer) = above.find(|outer| outer.project.is_some()) {
            return Err(Refused::invalid(
                format!(
                    "resource pools `{}` and `{}` cannot both have a project, because they are nested",
                    outer.name, one.name
                ),
                "a nested pool already belongs to its parent's project",
            ));
        }
        if one.id != pool.id && one.project == pool.project {
            return Err(Refused::in_use(
                format!("the project already has resource pool `{}`", one.name),
                "nest further pools in that pool",
            ));
        }
    }
    let mut outside = Vec::new();
    for vm in state.live_vms() {
        match check_vm(state, vm) {
            Err(_) if pool.project == Some(state.vms.project(vm.id.0)) => outside.push(vm.clone()),
            checked => checked?,
        }
    }
    for vm in outside {
        step.put_vm(VmRecord {
            resource_pool: Some(pool.id),
            ..vm
        });
    }
    Ok(())
}

/// Moves each VM that has changed its project into the new project's pool, or out of the old
/// project's pool. The caller rolls back after a refusal.
pub(crate) fn follow(step: &mut Step<'_>) -> Result<(), Refused> {
    let state = &*step.state;
    let moved = state.live_vms().filter(|vm| check_vm(state, vm).is_err());
    for mut vm in moved.cloned().collect::<Vec<_>>() {
        assign(step.state, &mut vm, None)?;
        step.put_vm(vm);
    }
    Ok(())
}
