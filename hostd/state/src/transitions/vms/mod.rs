//! The transitions of VMs. [`crate::records::vms`] has the diagram of their phases.

pub(crate) mod adoption;
pub mod apply;
pub mod clone;
pub(crate) mod creation;
pub(crate) mod guestinfo;
pub mod import;
pub(crate) mod leaving;
pub(crate) mod life;
pub(crate) mod lost;
pub mod migration;
pub(crate) mod nic_settings;
pub(crate) mod observed;
pub mod order;
pub(crate) mod plug;
pub(crate) mod removal;
pub(crate) mod seeds;
pub(crate) mod snapshot_labels;
pub(crate) mod snapshots;
pub(crate) mod spec;
pub(crate) mod stray_states;
pub(crate) mod windows;

use api::ids::{HostId, VmId};
use api::vms::VmMove;

use crate::records::{Outcome, Refused, VmRecord};
use crate::rules::{self, can, placement};
use crate::transitions::Step;

/// Gives a VM that is down to another host.
pub(crate) fn move_to(
    step: &mut Step<'_>,
    id: VmId,
    near: HostId,
    spec: &VmMove,
) -> Result<Outcome, Refused> {
    let vm = life::get(step, id)?;
    let after = spec
        .drop_snapshots
        .then(|| rules::vms::migration::without_snapshots(step.state, &vm));
    can::change_host(step.state, after.as_ref().unwrap_or(&vm))?;
    snapshots::undo::may_drop_all(step, &vm, after.as_ref())?;
    let requested = spec.host.as_ref().and_then(|it| step.state.host_ref(it));
    let stays = requested.is_some_and(|host| host.id == vm.host);
    if spec.pool.is_some() || (!stays && step.state.roams(&vm).is_err()) {
        return migration::cold::request(step, vm, near, spec);
    }
    let state = &step.state;
    let host = placement::place(state, spec.host.as_ref(), near, |host| {
        if spec.host.is_none() && host.id == vm.host {
            return Err(Refused::invalid(
                format!("VM `{}` is already on that host", vm.name),
                "specify a destination host",
            ));
        }
        let copies = state.can_run_on(&vm, host)?;
        Ok((copies, host.id))
    })?;
    step.put_vm(VmRecord { host, ..vm });
    Ok(Outcome::object(id.0))
}
