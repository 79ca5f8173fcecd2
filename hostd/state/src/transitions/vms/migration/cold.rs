//! Moves a stopped VM and its local files to another host.
//!
//! This is a migration without processes: the hosts copy the files, and the report that the
//! destination has all of them both switches over and completes it. Until then the source's files
//! are the VM. Afterwards, or after a failure, the host that does not own the VM removes its copy.

use api::ids::{HostId, VmId};
use api::migration::MigrationPhase;
use api::vms::VmMove;

use super::{begin, finish, host_pools, update_task};
use crate::records::vms::migration::ActiveMigration;
use crate::records::{HostRecord, Outcome, Refused, State, VmRecord};
use crate::rules::affinity::Burden;
use crate::rules::space::Need;
use crate::rules::vms::migration::{can_copy, reaches_shared_pools, verdict};
use crate::rules::{self, placement};
use crate::transitions::Step;
use crate::transitions::vms::life;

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
        rules::vms::migration::choose(state, &vm, host.id, pool)?;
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
    reaches_shared_pools(state, vm, host)?;
    state.no_stray_state_on(vm, host.id)?;
    verdict::has_free_slot(state, host)?;
    state.check_space(host.id, [(None, Need::migrated(state, vm))])?;
    for image in verdict::needed_images(state, vm).filter_map(|id| state.image(id)) {
        image.reaches(state, host.id)?;
    }
    verdict::images_arrive(state, vm, host.id)?;
    let violations = state.wishes_against(vm, host)?;
    let copies = placement::missing_images(state, host.id, verdict::needed_images(state, vm));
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
