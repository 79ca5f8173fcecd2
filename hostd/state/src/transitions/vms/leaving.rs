//! Evacuates a host in maintenance mode. [`evacuation`] live-migrates the VMs that allow it. The
//! others are suspended to their shared pool and resumed on another host, one at a time:
//!
//! ```text
//!   Running ───► Suspending ──its state is in the pool──► Starting elsewhere ───► Running
//!      ▲             │                                         │
//!      └─not written─┘   Starting where it was ◄──did not go on┘
//! ```
//! Each step follows from the state and from what a host reports of the VM: nobody drives it who could be lost on the way. A VM gets another
//! host only with the report that its process has ended, so it never runs twice. What could not leave is not tried again by itself, for each
//! try has its guest stand. One that is started anew anyway is started elsewhere.

use api::FaultCode;
use api::ids::{HostId, VmId};
use api::vms::VmPhase;

use super::life;
use super::migration::evacuation;
use crate::records::hosts::Maintenance;
use crate::records::vms::migration::Leaving;
use crate::records::{Fault, Feature, HostRecord, State, VmRecord, usage};
use crate::rules::vms::evacuation::{suspended, way_out};
use crate::rules::vms::failover;
use crate::rules::{self, can, hosts, placement};
use crate::transitions::{Step, backups, images};

/// What can be done about a VM that could not leave.
const NEXT: &str = "reboot the VM to restart it on another suitable host, stop it, or enter maintenance mode again to retry";
/// The same for a VM that a reboot would not move, because it is bound to its host.
const NEXT_IF_BOUND: &str =
    "fix the cause and retry the evacuation by requesting maintenance mode again, or stop the VM";

/// Leaves one of the host's four migration slots to users.
const MIGRATIONS_MAX: usize = 3;

/// Starts moving the next VMs of each host in maintenance. Any command may have made room for them.
pub(crate) fn proceed(step: &mut Step<'_>) {
    let state = &step.state;
    let has_vms = |host: &&HostRecord| {
        // Every command comes by here, and most hosts are not in maintenance.
        host.maintenance.is_some() && host.is_up() && state.usage.promised.contains_key(&host.id)
    };
    let hosts: Vec<HostId> = state.hosts().filter(has_vms).map(|host| host.id).collect();
    for host in hosts {
        // A VM that switched over to a host that then became unreachable holds up no other.
        let is_stalled = |vm: &VmRecord| {
            vm.migrations.active.is_some()
                && !step.state.host(vm.host).is_some_and(HostRecord::is_up)
        };
        let leaving = (step.state.vms()).filter(|vm| vm.leaves_from(host) && !is_stalled(vm));
        let leaving: Vec<_> = leaving.cloned().collect();
        // A suspended VM has no memory reserved at its destination, so it moves alone.
        if leaving.len() < slots(step.state) && leaving.iter().all(|vm| vm.leaving.is_none()) {
            next(step, host, leaving);
        }
    }
}

fn slots(state: &State) -> usize {
    match state.has(Feature::ParallelEvacuation) {
        true => MIGRATIONS_MAX,
        false => 1,
    }
}

/// Whether the destination of one VM depends on where the other arrives.
fn share_a_group(one: &VmRecord, other: &VmRecord) -> bool {
    let (one, other) = (&one.affinity, &other.affinity);
    (one.together.is_some() && one.together == other.together)
        || (one.apart.is_some() && one.apart == other.apart)
}

fn next(step: &mut Step<'_>, from: HostId, mut leaving: Vec<VmRecord>) {
    let state = &step.state;
    let maintenance = state.host(from).and_then(|host| host.maintenance.as_ref());
    let may = |vm: &VmRecord| !maintenance.is_some_and(|it| it.stay.contains_key(&vm.id));
    // Most that can not leave find no room: that is soon seen.
    let room = placement::most_free(state);
    let fits = |vm: &VmRecord| vm.memory_charge() <= room;
    let here = state.vms().filter(|vm| vm.host == from && vm.is_up());
    let here = here.filter(|vm| may(vm) && fits(vm));
    let here = here.filter(|vm| rules::backups::awaited(state, vm).is_none());
    let here: Vec<VmId> = here.map(|vm| vm.id).collect();
    for id in here {
        let vm = step.state.vm(id);
        if let Some(vm) = vm
            .filter(|vm| rules::vms::evacuation::is_live(step.state, vm))
            .cloned()
        {
            let waits = (leaving.iter()).any(|it| it.id == id || share_a_group(it, &vm));
            if !waits && evacuation::start(step, &vm) {
                leaving.push(vm);
            }
            if leaving.len() >= slots(step.state) {
                return;
            }
            continue;
        }
        if !leaving.is_empty() {
            continue;
        }
        let way = vm.and_then(|vm| Some((vm.clone(), way_out(step.state, vm).ok()?)));
        let Some((vm, refuge)) = way else { continue };
        // What it needs there is fetched first: its guest does not stand for that.
        images::want_on(step, refuge, usage::images(&vm));
        let there = VmRecord {
            host: refuge,
            ..vm.clone()
        };
        if step.state.awaits_image(&there) {
            continue;
        }
        backups::requeue(step, id);
        let since = step.at;
        step.put_vm(VmRecord {
            phase: VmPhase::Suspending,
            leaving: Some(Leaving { from, since }),
            ..vm
        });
        return;
    }
}

/// Whether the VM stays on its host until an administrator acts.
pub(crate) fn is_stuck(state: &State, vm: &VmRecord, maintenance: &Maintenance) -> bool {
    let is_settled = matches!(vm.phase, VmPhase::Running | VmPhase::Paused);
    let is_bound =
        || !rules::vms::evacuation::is_live(state, vm) && state.roams(&suspended(vm)).is_err();
    is_settled
        && vm.migrations.active.is_none()
        && (maintenance.stay.contains_key(&vm.id) || is_bound())
}

fn in_maintenance(state: &State, host: HostId) -> bool {
    let host = state.host(host);
    host.is_some_and(|host| hosts::check_not_in_maintenance(host).is_err())
}

/// Its state is in the pool: it goes on elsewhere; or where it was, if nobody else can have it any more or the maintenance is over.
pub(super) fn saved(step: &mut Step<'_>, vm: &mut VmRecord) {
    if in_maintenance(step.state, vm.host) {
        match failover::refuge(step.state, vm, vm.host) {
            Ok(refuge) => vm.host = refuge,
            Err(refused) => stays(step, vm.host, vm.id, refused.message),
        }
    }
    life::launch(step.state, vm);
}

/// Its state could not be written, and it runs on.
pub(super) fn not_saved(step: &mut Step<'_>, vm: &VmRecord, cause: &str) {
    if let Some(leaving) = vm.leaving {
        stays(step, leaving.from, vm.id, cause.to_owned());
    }
}

/// It did not go on where it went: it turns back, or goes to another host if it can not. Whether it found one.
pub(super) fn turned_back(step: &mut Step<'_>, vm: &mut VmRecord, cause: &str) -> bool {
    // Once: who does not go on there either needs somebody to look at it.
    let Some(Leaving { from, .. }) = vm.leaving.take().filter(|it| it.from != vm.host) else {
        return false;
    };
    let at = step.state.host(vm.host);
    let at = at.map_or("?", |host| host.name.as_str());
    let cause = format!("host `{at}` could not resume the VM: {cause}");
    stays(step, from, vm.id, cause);
    let home = VmRecord {
        host: from,
        phase: VmPhase::Suspended,
        ..vm.clone()
    };
    let is_up = step.state.host(from).is_some_and(HostRecord::is_up);
    vm.host = match is_up && can::start_in_time(step.state, &home).is_ok() {
        true => from,
        false => match failover::refuge(step.state, vm, vm.host) {
            Ok(refuge) => refuge,
            Err(_) => return false,
        },
    };
    life::launch(step.state, vm);
    true
}

/// Another run of one whose process has ended: elsewhere, if its host is in maintenance and another one can have it.
pub(super) fn launch_again(step: &Step<'_>, vm: &mut VmRecord) {
    if (in_maintenance(step.state, vm.host) || step.state.tier_shortfall(vm.host).is_some())
        && let Ok(refuge) = failover::refuge(step.state, vm, vm.host)
    {
        vm.host = refuge;
    }
    life::launch(step.state, vm);
}

/// It is not tried again, and its host says why.
pub(super) fn stays(step: &mut Step<'_>, from: HostId, vm: VmId, cause: String) {
    let Some(mut host) = step.state.host(from).cloned() else {
        return;
    };
    let state = &*step.state;
    let is_bound =
        state.has(Feature::LiveStorage) && state.vm(vm).is_some_and(|vm| state.roams(vm).is_err());
    let fault = Fault::new(
        FaultCode::CouldNotLeave,
        cause,
        if is_bound { NEXT_IF_BOUND } else { NEXT },
    );
    if let Some(maintenance) = &mut host.maintenance {
        maintenance.stay.insert(vm, fault.condition(step.at));
        step.put_host(host);
    }
}
