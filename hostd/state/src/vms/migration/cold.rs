//! Moves a stopped VM and its local files to another host.
//!
//! This is a migration without processes: the hosts copy the files, and the report that the
//! destination has all of them both switches over and completes it. Until then the source's files
//! are the VM. Afterwards, or after a failure, the host that does not own the VM removes its copy.

use api::ids::{HostId, VmId};
use api::migration::MigrationPhase;
use api::vms::{VmMove, VmPhase};

use super::{ActiveMigration, begin, finish, host_pools, update_task, verdict};
use crate::affinity::Burden;
use crate::apply::{Outcome, Step};
use crate::conflicts::Operation;
use crate::hosts::HostRecord;
use crate::refused::Refused;
use crate::space::Need;
use crate::state::State;
use crate::vms::{VmRecord, life};
use crate::{images, placement};

/// Checks that all that binds a VM to its host can be copied.
pub(crate) fn can_copy(state: &State, vm: &VmRecord) -> Result<(), Refused> {
    let blocked = |cause: String, remedy: &str| {
        let message = format!("VM `{}` cannot move to another host: {cause}", vm.name);
        Err(Refused::in_use(message, remedy))
    };
    if vm.phase == VmPhase::Suspended {
        let cause = "it is suspended and has files on local storage".to_owned();
        return blocked(cause, "resume the VM and live-migrate it, or power it off");
    }
    if let Some(device) = vm.passthrough.first() {
        let cause = format!("PCI device {device} is passed through from its host");
        return blocked(cause, "detach the PCI device first");
    }
    if let Some(folder) = vm.folders.first() {
        let cause = format!("shared folder `{}` is local to its host", folder.tag);
        return blocked(cause, "detach the shared folder first");
    }
    if let Some((cause, remedy)) = host_pools::obstacle(state, vm) {
        return blocked(cause, remedy);
    }
    for volume in vm.disks.iter().filter_map(|disk| state.volume(disk.volume)) {
        let users = state.usage.volumes.get(&volume.id).map_or(0, |it| it.len());
        if volume.pool.is_none() && users > 1 {
            let cause = format!("another VM also uses local volume `{}`", volume.name);
            return blocked(cause, "detach the volume, or keep it in a shared pool");
        }
    }
    state.permits_disks(Operation::MigrateDisks, vm)?;
    verdict::source_is_up(state, vm)
}

/// Starts the move of a VM that [`can_copy`] accepts.
pub(crate) fn request(
    step: &mut Step<'_>,
    vm: VmRecord,
    near: HostId,
    spec: &VmMove,
) -> Result<Outcome, Refused> {
    let state = &*step.state;
    let (asked, pool) = host_pools::requested(state, &vm, spec.host.as_ref(), spec.pool.as_ref())?;
    if let Some(source) = state.host(vm.host) {
        verdict::has_free_slot(state, source)?;
        state.reaches_pools(&vm, source)?;
    }
    let to = placement::place(state, asked.as_ref(), near, |host| {
        let burden = fits(state, &vm, host)?;
        host_pools::choose(state, &vm, host.id, pool)?;
        Ok((burden, host.id))
    })?;
    let (id, task) = (vm.id, step.derived_task(vm.id));
    begin(step, vm, task, to, pool, None)?;
    Ok(Outcome::task(id.0, task))
}

fn fits(state: &State, vm: &VmRecord, host: &HostRecord) -> Result<Burden, Refused> {
    if host.id == vm.host {
        return Err(Refused::invalid(
            format!("VM `{}` is already on host `{}`", vm.name, host.name),
            "choose another host",
        ));
    }
    state.suits(vm, host)?;
    host_pools::reaches_shared_pools(state, vm, host)?;
    state.no_stray_state_on(vm, host.id)?;
    verdict::has_free_slot(state, host)?;
    state.check_space(host.id, [(None, Need::migrated(state, vm))])?;
    for image in verdict::needed_images(state, vm).filter_map(|id| state.image(id)) {
        image.reaches(state, host.id)?;
    }
    verdict::images_arrive(state, vm, host.id)?;
    let violations = state.wishes_against(vm, host)?;
    let copies = images::missing(state, host.id, verdict::needed_images(state, vm));
    Ok(Burden::of_vm(vm, violations, copies))
}

/// An automatic start on the source takes precedence: it ends the move.
pub(super) fn can_continue(
    state: &State,
    vm: &VmRecord,
    active: ActiveMigration,
) -> Result<(), Refused> {
    if vm.is_up() || (vm.host, vm.generation) != (active.from, active.from_generation) {
        return Err(Refused::wrong_phase(
            format!(
                "VM `{}` was started or lost its host during the move",
                vm.name
            ),
            "check the VM's status, then move it again",
        ));
    }
    let to = state.host(active.to);
    placement::serves(to.ok_or_else(|| Refused::not_found("host", active.to))?)?;
    can_copy(state, vm)?;
    verdict::images_arrive(state, vm, active.to)
}

/// Ends a move that has just switched over.
pub(super) fn complete(step: &mut Step<'_>, id: VmId) -> Result<(), Refused> {
    let vm = life::get(step, id)?;
    if let Some(active) = vm.migrations.active {
        update_task(step, active, |status| {
            status.progress.phase = MigrationPhase::Completed;
            status.progress.bytes_left = 0;
        });
        finish(step, vm, active, Ok(()));
    }
    Ok(())
}
