//! Evacuates a host in maintenance mode, one VM at a time. [`evacuation`] live-migrates the VMs that
//! allow it. The others are suspended to their shared pool and resumed on another host:
//!
//! ```text
//!   Running ───► Suspending ──its state is in the pool──► Starting elsewhere ───► Running
//!      ▲             │                                         │
//!      └─not written─┘   Starting where it was ◄──did not go on┘
//! ```
//! Each step follows from the state and from what a host reports of the VM: nobody drives it who could be lost on the way. A VM gets another
//! host only with the report that its process has ended, so it never runs twice. What could not leave is not tried again by itself, for each
//! try has its guest stand. One that is started anew anyway is started elsewhere.

use api::condition::Condition;
use api::ids::{HostId, VmId};
use api::units::Millis;
use api::vms::VmPhase;
use serde::{Deserialize, Serialize};

use crate::apply::Step;
use crate::command::Fault;
use crate::hosts::HostRecord;
use crate::maintenance::{self, Maintenance};
use crate::refused::Refused;
use crate::state::{Feature, State};
use crate::vms::migration::evacuation;
use crate::vms::{VmRecord, life, lost};
use crate::{backups, can, images, placement, usage};

/// What can be done about a VM that could not leave.
const NEXT: &str = "reboot the VM to restart it on another suitable host, stop it, or enter maintenance mode again to retry";
/// The same for a VM that a reboot would not move, because it is bound to its host.
const NEXT_IF_BOUND: &str =
    "fix the cause and retry the evacuation by requesting maintenance mode again, or stop the VM";

/// That a VM is on its way from a host in maintenance to another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leaving {
    /// The host that it leaves.
    pub from: HostId,
    /// Since when.
    pub since: Millis,
}

impl VmRecord {
    /// Its state is being written, or it has not gone on from there yet.
    pub(crate) fn is_between_runs(&self) -> bool {
        self.phase == VmPhase::Suspending
            || (self.phase == VmPhase::Starting && self.on_disk.is_some())
    }

    /// What its users are told while it leaves.
    pub(crate) fn leaves(&self) -> Option<Condition> {
        let fault = Fault {
            code: "leaving_host".to_owned(),
            cause: "the VM is paused while it is evacuated from a host in maintenance mode"
                .to_owned(),
            next: "the VM resumes on another host automatically".to_owned(),
        };
        let leaving = self.leaving?;
        Some(fault.condition(leaving.since))
    }

    fn leaves_from(&self, host: HostId) -> bool {
        self.leaving.is_some_and(|leaving| leaving.from == host)
            || self.migrations.active.is_some_and(|it| it.from == host)
    }
}

/// Has the next VM leave each host in maintenance from which none is under way. Called after every command, for any of them may have made
/// room for it.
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
        if !step
            .state
            .vms()
            .any(|vm| vm.leaves_from(host) && !is_stalled(vm))
        {
            next(step, host);
        }
    }
}

fn next(step: &mut Step<'_>, from: HostId) {
    let state = &step.state;
    let maintenance = state.host(from).and_then(|host| host.maintenance.as_ref());
    let may = |vm: &VmRecord| !maintenance.is_some_and(|it| it.stay.contains_key(&vm.id));
    // Most that can not leave find no room: that is soon seen.
    let room = placement::most_free(state);
    let fits = |vm: &VmRecord| vm.memory_charge() <= room;
    let here = state.vms().filter(|vm| vm.host == from && vm.is_up());
    let here = here.filter(|vm| may(vm) && fits(vm));
    let here = here.filter(|vm| backups::evacuation::awaited(state, vm).is_none());
    let here: Vec<VmId> = here.map(|vm| vm.id).collect();
    for id in here {
        let vm = step.state.vm(id);
        if let Some(vm) = vm.filter(|vm| evacuation::is_live(step.state, vm)).cloned() {
            if evacuation::start(step, &vm) {
                return;
            }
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
        backups::evacuation::requeue(step, id);
        let since = step.at;
        step.put_vm(VmRecord {
            phase: VmPhase::Suspending,
            leaving: Some(Leaving { from, since }),
            ..vm
        });
        return;
    }
}

/// The VM as it will be once it is suspended.
fn suspended(vm: &VmRecord) -> VmRecord {
    VmRecord {
        on_disk: Some(vm.generation),
        ..vm.clone()
    }
}

/// Whether the VM stays on its host until an administrator acts.
pub(crate) fn is_stuck(state: &State, vm: &VmRecord, maintenance: &Maintenance) -> bool {
    let is_settled = matches!(vm.phase, VmPhase::Running | VmPhase::Paused);
    let is_bound = || !evacuation::is_live(state, vm) && state.roams(&suspended(vm)).is_err();
    is_settled
        && vm.migrations.active.is_none()
        && (maintenance.stay.contains_key(&vm.id) || is_bound())
}

/// Where a VM that runs could go on.
pub(super) fn way_out(state: &State, vm: &VmRecord) -> Result<HostId, Refused> {
    can::save(state, vm)?;
    let suspended = suspended(vm);
    state.roams(&suspended)?;
    if let Some(host) = state.host(vm.host) {
        state.reaches_pools(vm, host)?;
    }
    lost::refuge(state, &suspended, vm.host)
}

fn in_maintenance(state: &State, host: HostId) -> bool {
    let host = state.host(host);
    host.is_some_and(|host| maintenance::is_off(host).is_err())
}

/// Its state is in the pool: it goes on elsewhere; or where it was, if nobody else can have it any more or the maintenance is over.
pub(super) fn saved(step: &mut Step<'_>, vm: &mut VmRecord) {
    if in_maintenance(step.state, vm.host) {
        match lost::refuge(step.state, vm, vm.host) {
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
        false => match lost::refuge(step.state, vm, vm.host) {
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
        && let Ok(refuge) = lost::refuge(step.state, vm, vm.host)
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
    let fault = Fault {
        code: "could_not_leave".to_owned(),
        cause,
        next: if is_bound { NEXT_IF_BOUND } else { NEXT }.to_owned(),
    };
    if let Some(maintenance) = &mut host.maintenance {
        maintenance.stay.insert(vm, fault.condition(step.at));
        step.put_host(host);
    }
}

/// The VMs that have not left a host in maintenance: those that are up there, and the one that does not run elsewhere yet.
pub(crate) fn left(state: &State, host: HostId) -> impl Iterator<Item = &VmRecord> {
    let here = move |vm: &&VmRecord| (vm.host == host && vm.is_up()) || vm.leaves_from(host);
    state.vms().filter(here)
}

/// Why a VM has not left a host in maintenance.
pub(crate) fn why(
    state: &State,
    vm: &VmRecord,
    host: HostId,
    maintenance: &Maintenance,
) -> Condition {
    if let Some(why) = maintenance.stay.get(&vm.id) {
        return why.clone();
    }
    if vm.leaves_from(host)
        && let Some(why) = vm.leaves()
    {
        return why;
    }
    if let Some(why) = backups::evacuation::condition(state, vm, maintenance.since)
        && (evacuation::is_live(state, vm) || way_out(state, vm).is_ok())
    {
        return why;
    }
    if evacuation::is_live(state, vm) {
        return evacuation::status(state, vm).condition(maintenance.since);
    }
    let (code, cause, next) = match (state.roams(vm), state.roams(&suspended(vm))) {
        (Err(bound), _) => (
            "bound_to_host",
            bound.message,
            "stop the VM before powering off the host",
        ),
        (Ok(()), Err(_)) => (
            "bound_to_host",
            "the VM has no volume, so its state cannot be saved to a shared pool".to_owned(),
            "reboot the VM to restart it on another suitable host, or stop it",
        ),
        (Ok(()), Ok(())) => match way_out(state, vm) {
            Ok(_) => (
                "waits_to_leave",
                "the VM is waiting for other evacuations, or for its images to be copied"
                    .to_owned(),
                "the VM will be evacuated automatically",
            ),
            Err(refused) => (
                "waits_to_leave",
                refused.message,
                "the VM will be evacuated as soon as possible; stop it if you do not want to wait",
            ),
        },
    };
    let fault = Fault {
        code: code.to_owned(),
        cause,
        next: next.to_owned(),
    };
    fault.condition(maintenance.since)
}
