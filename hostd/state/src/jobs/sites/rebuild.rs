//! Rebuilds a standby from the repository when a failover finds its host unreachable.
//!
//! That host may only be isolated, and still write to the standby's files. The new standby
//! therefore has its own ID and volumes. The old one stays until the new one is complete, because
//! it is the last copy if the repository turns out to be lost.

use api::ids::{TaskId, VmId};
use api::names::Ref;
use api::recovery_plans::RecoveryPhase;
use api::sites::ReplicaRole;

use super::{change_replica, fresh_id, standby, update_vm};
use crate::jobs::backups::{free_name, reports};
use crate::records::sites::ReplicaRecord;
use crate::records::{HostRecord, Refused, State, VmRecord};
use crate::transitions::vms::{life, removal};
use crate::transitions::{Step, backups};

/// Whether the VM's host is unreachable, and no other host can take the VM as it is.
pub(super) fn is_stranded(state: &State, vm: &VmRecord) -> bool {
    !state.host(vm.host).is_some_and(HostRecord::is_up)
        && (state.roams(vm).is_err()
            || state.has_complete_disks(vm).is_err()
            || state.is_restoring(vm.id))
}

/// Whether a failover waits for a stranded standby that the repository can replace. A former
/// source has snapshots, NICs and permissions that the repository lacks.
pub(super) fn is_due(state: &State, replica: &ReplicaRecord) -> bool {
    let runs = state.recovery_plans().filter_map(|it| it.failover.as_ref());
    let mut entries = runs
        .filter(|it| it.is_active())
        .flat_map(|it| &it.report.vms);
    let storage = (state.site(replica.site)).and_then(|it| state.repository_host(it.inbound));
    replica.receiving.is_placeholder
        && (state.vm(replica.vm)).is_some_and(|vm| is_stranded(state, vm))
        && storage.is_none_or(|id| state.host(id).is_some_and(HostRecord::is_up))
        && entries.any(|it| it.vm == replica.vm && it.phase != RecoveryPhase::Failed)
}

/// Separates a replica from its VM, and returns its new ID. May fail after changing the state.
pub(super) fn set_aside(step: &mut Step<'_>, old: VmId) -> Result<VmId, Refused> {
    if let Some(task) = standby::get(step.state, old)?.job {
        reports::cancel(step, task)?;
    }
    let (mut replica, mut vm) = (
        standby::get(step.state, old)?.clone(),
        life::get(step, old)?,
    );
    let new = VmId(fresh_id(step, replica.site));
    (replica.vm, replica.failed_at, replica.condition) = (new, None, None);
    replica.receiving.applied = None;
    replica.receiving.replaced.push((old, vm.generation));
    for point in &replica.receiving.points {
        backups::change(step, point.backup, |entry| {
            entry.vm = new;
            if let Some(stored) = &mut entry.stored {
                stored.contents.vm = new;
            }
        });
    }
    step.state.sites.replicas.remove(&old);
    step.state.sites.replicas.insert(new, replica);
    update_plans(step, old, new);

    let project = step.state.vms.project(old.0);
    vm.notes = format!(
        "Former standby of VM {}. It is deleted once that VM has all of its data.",
        vm.name
    );
    vm.uuid = None;
    step.within(project, |step| {
        vm.name = free_name(&vm.name, "replaced", &step.state.vms);
        step.put_vm(vm);
    });
    update_vm(step, old);
    Ok(new)
}

fn update_plans(step: &mut Step<'_>, old: VmId, new: VmId) {
    for mut plan in step.state.recovery_plans().cloned().collect::<Vec<_>>() {
        let ordered = plan.spec.start_order.iter_mut().flat_map(|it| &mut it.vms);
        for vm in plan.spec.vms.iter_mut().chain(ordered) {
            if *vm == Ref::Id(old.0) {
                (*vm, plan.revision) = (Ref::Id(new.0), step.revision);
            }
        }
        for run in plan.test.iter_mut().chain(&mut plan.failover) {
            for entry in run.report.vms.iter_mut().filter(|it| it.vm == old) {
                entry.vm = new;
            }
        }
        step.state.sites.plans.put(plan);
    }
}

/// Deletes the former standbys whose successors are complete, unless a user has started them.
pub(crate) fn proceed(step: &mut Step<'_>) {
    if step.state.awaits_confirmation() {
        return;
    }
    let state = &*step.state;
    let due = state.replicas().filter_map(|it| {
        let replaced = *it.receiving.replaced.last()?;
        let is_complete = match it.role {
            ReplicaRole::Standby => state.is_standby_ready(it),
            _ => state.has_complete_disks(state.vm(it.vm)?).is_ok(),
        };
        is_complete.then_some((it.site, it.vm, replaced))
    });
    for (site, vm, (old, generation)) in due.collect::<Vec<_>>() {
        let is_unused = (step.state.vm(old)).is_some_and(|it| it.generation == generation);
        let task = TaskId(fresh_id(step, site));
        if !is_unused || removal::delete_with_volumes(step, old, task).is_ok() {
            change_replica(step, vm, |it| {
                it.receiving.replaced.retain(|(id, _)| *id != old)
            });
        }
    }
}
