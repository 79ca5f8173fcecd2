//! Evacuates a host in maintenance mode by live migration.
//!
//! Every step follows from the state, so an evacuation continues after any daemon restarts. VMs
//! that can never be live-migrated as configured are left to [`leaving`].

use api::ids::{HostId, VmId};
use api::migration::{EvacuatedVm, EvacuationMethod, EvacuationPlan};
use api::names::Ref;
use api::tasks::TaskKind;
use api::units::Millis;

use super::host_pools;
use crate::records::{Meta, Refused, State, VmRecord};
use crate::rules;
use crate::rules::vms::evacuation::is_live;
use crate::rules::vms::migration::verdict::{self, Reserve};
use crate::transitions::vms::leaving;
use crate::transitions::{Step, maintenance};

/// After this many failed migrations, a VM stays until maintenance mode is requested again.
const ATTEMPTS: usize = 3;

/// Starts migrating the VM if a host can take it, and returns whether it did.
pub(crate) fn start(step: &mut Step<'_>, vm: &VmRecord) -> bool {
    let task = step.derived_task(vm.id);
    let has_begun = destination(step.state, vm)
        .and_then(|to| super::begin(step, vm.clone(), task, to, None, None))
        .is_ok();
    if has_begun && let Some(job) = step.state.job_of(TaskKind::HostEvacuate, vm.host.0) {
        step.task_adopt(task, job);
    }
    has_begun
}

/// The best destination, unless a migration to it has failed and another host is still untried.
fn destination(state: &State, vm: &VmRecord) -> Result<HostId, Refused> {
    let best = verdict::destination(state, vm, None, Reserve::Use)?;
    let maintenance = state.host(vm.host).and_then(|it| it.maintenance.as_ref());
    let failed = maintenance.and_then(|it| it.failed_migrations.get(&vm.id));
    let Some(failed) = failed.filter(|failed| failed.contains(&best)) else {
        return Ok(best);
    };
    let mut untried = state.hosts().filter(|host| !failed.contains(&host.id));
    let other = untried.find_map(|host| {
        verdict::destination(state, vm, Some(&Ref::Id(host.id.0)), Reserve::Use).ok()
    });
    Ok(other.unwrap_or(best))
}

pub(super) fn count_failure(step: &mut Step<'_>, from: HostId, to: HostId, vm: VmId, cause: &str) {
    let Some(mut host) = step.state.host(from).cloned() else {
        return;
    };
    let Some(maintenance) = &mut host.maintenance else {
        return;
    };
    let failures = maintenance.failed_migrations.entry(vm).or_default();
    failures.push(to);
    let is_last = failures.len() >= ATTEMPTS;
    step.put_host(host);
    if is_last {
        give_up(step, from, vm, cause);
    }
}

pub(super) fn give_up(step: &mut Step<'_>, from: HostId, vm: VmId, cause: &str) {
    leaving::stays(step, from, vm, cause.to_owned());
}

impl State {
    /// Simulates the evacuation of a host, on a copy of the state.
    ///
    /// # Errors
    /// The host cannot enter maintenance mode.
    pub fn into_evacuation_plan(mut self, host: HostId) -> Result<EvacuationPlan, Refused> {
        let running = self.vms().filter(|vm| vm.host == host && vm.is_up());
        let running: Vec<VmRecord> = running.cloned().collect();
        let revision = self.revision() + 1;
        let mut step = Step::begin(&mut self, revision, &Meta::host(Millis(0)));
        maintenance::set(&mut step, host, true)?;
        let vms = running.into_iter().map(|vm| simulate(&mut step, vm));
        Ok(EvacuationPlan { vms: vms.collect() })
    }
}

fn simulate(step: &mut Step<'_>, mut vm: VmRecord) -> EvacuatedVm {
    let state = &*step.state;
    let live = match vm.migrations.destination() {
        Some(to) => Ok(to),
        None => verdict::destination(state, &vm, None, Reserve::Use),
    };
    let (method, to) = match (&live, rules::vms::evacuation::way_out(state, &vm)) {
        (Ok(to), _) => (EvacuationMethod::Live, Some(*to)),
        (Err(_), Ok(to)) if !is_live(state, &vm) => (EvacuationMethod::Suspend, Some(to)),
        (Err(_), _) => (EvacuationMethod::Blocked, None),
    };
    let planned = EvacuatedVm {
        vm: vm.id,
        name: vm.name.clone(),
        method,
        to: to.and_then(|to| Some(state.host(to)?.name.clone())),
        blocker: live.err().map(Into::into),
    };
    if let Some(to) = to {
        step.state.simulate_disk_copy(&vm, to);
        host_pools::simulate(step, &vm, to);
        vm.host = to;
        vm.migrations.active = None;
        step.put_vm(vm);
    }
    planned
}
