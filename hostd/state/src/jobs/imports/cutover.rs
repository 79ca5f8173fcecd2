//! Schedules and begins the cutovers of a warm plan, and undoes a cutover that cannot complete.

use api::FaultCode;
use api::ids::ImportPlanId;
use api::import_plans::{
    CUTOVER_WINDOW_DEFAULT, ImportMethod, ImportMode, ImportPhase, ImportPlanCutover,
    ImportPlanCutoverCancel,
};
use api::units::Millis;

use super::{limits, passes, phases, plans, requests};
use crate::records::imports::passes::{Abort, Activity, Cutover, Request};
use crate::records::imports::{Entry, PlanRecord};
use crate::records::{Fault, Outcome, Refused, State, VmRecord};
use crate::rules::resource_pools::admission::{self, Failover};
use crate::rules::{can, hosts, reserve};
use crate::transitions::Step;

impl Cutover {
    /// Drops the request, and records why.
    pub(super) fn give_up(&mut self, fault: &Fault, now: Millis) {
        (self.request, self.error) = (None, Some(limits::fault(fault).condition(now)));
    }
}

impl Entry {
    /// Whether the import has been started, and needs a request before it stops its source.
    pub(super) fn awaits_cutover(&self, plan: &PlanRecord) -> bool {
        match self.phase {
            _ if plan.spec.mode != ImportMode::Warm => false,
            ImportPhase::Queued => self.vm.is_none() || self.discards,
            ImportPhase::Preparing | ImportPhase::Copying => {
                self.method(plan) == ImportMethod::Warm && self.warm().is_none_or(|it| !it.is_final)
            }
            _ => false,
        }
    }

    /// Whether a warm cutover is running, and can still be undone without losing the copy.
    pub(super) fn can_abort(&self) -> bool {
        let is_open = self
            .warm()
            .is_some_and(|it| it.is_final && it.activity != Activity::Seal);
        is_open && self.is_under_way() && self.cutover.abort.is_none()
    }

    /// Whether a failure undoes the cutover. An export would otherwise leave both VMs off, although
    /// it has little to resume.
    pub(super) fn aborts_on_failure(&self) -> bool {
        let is_open = (self.passes.as_ref()).is_some_and(|it| it.activity != Activity::Seal);
        // After a recovery, the former cluster may have completed the cutover.
        let has_shut_down = self.cutover.shutdown_at.is_some() && self.vm_revision != 0;
        self.can_abort() || (is_open && self.is_under_way() && has_shut_down)
    }

    fn tick_at(&self, plan: &PlanRecord) -> Option<Millis> {
        let request = self.cutover.request.and_then(|it| match it.is_due {
            true => it.expires_at,
            false => Some(it.at),
        });
        request.into_iter().chain(self.next_pass_at(plan)).min()
    }
}

impl State {
    /// The time from which the leader has to propose [`crate::jobs::imports::ImportChange::Tick`].
    pub fn import_tick_at(&self) -> Option<Millis> {
        let earliest =
            |plan: &PlanRecord| plan.entries.iter().filter_map(|it| it.tick_at(plan)).min();
        self.import_plans().filter_map(earliest).min()
    }
}

pub(super) fn after(time: Millis, seconds: u32) -> Millis {
    Millis(time.0.saturating_add(u64::from(seconds) * 1000))
}

pub(super) fn request(
    step: &mut Step<'_>,
    id: ImportPlanId,
    spec: &ImportPlanCutover,
) -> Result<Outcome, Refused> {
    step.state.not_shutting_down()?;
    let plan = plans::get(step.state, id)?;
    if plan.spec.mode != ImportMode::Warm {
        return Err(Refused::invalid(
            format!("plan `{}` does not have the mode `warm`", plan.spec.name),
            "start the plan to begin its cutover",
        ));
    }
    let at = spec.at.unwrap_or(step.at);
    let window = spec
        .window_seconds
        .or(spec.at.map(|_| CUTOVER_WINDOW_DEFAULT));
    let request = Request {
        at,
        expires_at: window.map(|seconds| after(at, seconds)),
        is_due: spec.at.is_none(),
    };
    if request.expires_at.is_some_and(|end| end <= step.at) {
        let hint = "choose a later time, or omit it to cut over now";
        return Err(Refused::invalid("the time of the cutover has passed", hint));
    }
    let waits = |entry: &Entry| entry.awaits_cutover(&plan);
    let mut entries = requests::chosen(step.state, &plan, &spec.vms, (waits, "waiting"))?;
    for (_, entry) in &mut entries {
        if !entry.awaits_cutover(&plan) {
            return Err(requests::wrong_phase(&plan, entry));
        }
        (entry.cutover.request, entry.cutover.error) = (Some(request), None);
    }
    plans::put_entries(step, &plan, entries);
    Ok(Outcome::object(id.0))
}

pub(super) fn cancel(
    step: &mut Step<'_>,
    id: ImportPlanId,
    spec: &ImportPlanCutoverCancel,
) -> Result<Outcome, Refused> {
    let plan = plans::get(step.state, id)?;
    let is_open = |entry: &Entry| entry.cutover.request.is_some() || entry.can_abort();
    let mut entries = requests::chosen(step.state, &plan, &spec.vms, (is_open, "scheduled"))?;
    if let Some((_, entry)) = entries.iter().find(|it| !is_open(&it.1)) {
        return Err(Refused::wrong_phase(
            format!("VM `{}` has no cutover that can be cancelled", entry.name),
            "to return to the source after a cutover, roll the import back",
        ));
    }
    let fault = Fault::new(
        FaultCode::CutoverCancelled,
        "the cutover was cancelled",
        "request the cutover again",
    );
    for (_, entry) in &mut entries {
        if entry.cutover.request.take().is_none() {
            abort(step, entry, &fault);
        }
    }
    plans::put_entries(step, &plan, entries);
    Ok(Outcome::object(id.0))
}

/// The entry after its timers have fired, if any is due.
pub(super) fn tick(step: &mut Step<'_>, plan: &PlanRecord, old: &Entry) -> Option<Entry> {
    let now = step.at;
    let has_come = |time: Option<Millis>| time.is_some_and(|time| time <= now);
    let mut entry = has_come(old.tick_at(plan)).then(|| old.clone())?;
    if let Some(passes) = &mut entry.passes
        && has_come(old.next_pass_at(plan))
    {
        passes.expire();
    }
    if let Some(request) = &mut entry.cutover.request {
        request.is_due |= request.at <= now;
        if has_come(request.expires_at) {
            let fault = missed("the cutover could not begin within its window");
            entry.cutover.give_up(&fault, now);
        }
    }
    Some(entry)
}

/// Ends the waits for a date: the next pass runs now, and a scheduled cutover is dropped.
pub(super) fn clock_jumped(step: &mut Step<'_>, plan: &PlanRecord, old: &Entry) -> Option<Entry> {
    let mut entry = old.clone();
    if old.next_pass_at(plan).is_some() {
        entry.passes.as_mut()?.expire();
    }
    if old.cutover.request.is_some_and(|it| !it.is_due) {
        let fault = missed("the clock jumped while the cutover was scheduled");
        entry.cutover.give_up(&fault, step.at);
    }
    Some(entry)
}

fn missed(cause: &str) -> Fault {
    Fault::new(
        FaultCode::CutoverMissed,
        cause,
        "request the cutover again; the source VM was not shut down",
    )
}

/// Begins the downtime of a warm copy, unless our VM could not start afterwards.
pub(super) fn begin_warm(step: &mut Step<'_>, entry: &mut Entry) {
    let state = &*step.state;
    if let Some(Err(refused)) = entry.our_vm(state).map(|vm| could_start(state, vm)) {
        return entry.cutover.give_up(&Fault::from(refused), step.at);
    }
    if let Some(passes) = &mut entry.passes {
        (passes.activity, passes.is_final) = (Activity::Stopping, true);
    }
    entry.cutover = Cutover {
        has_stopped_source: true,
        ..Cutover::default()
    };
    (entry.phase, entry.condition) = (ImportPhase::StoppingSource, None);
    entry.attempt += 1;
}

fn could_start(state: &State, vm: &VmRecord) -> Result<(), Refused> {
    state
        .host(vm.host)
        .map_or(Ok(()), hosts::check_not_in_maintenance)?;
    can::has_resources(state, vm)?;
    reserve::keeps(state, vm)?;
    admission::check_reservations(state, vm, Failover::Keep)
}

/// Undoes a cutover whose VM has never run: starts the source again if the cutover has shut it
/// down. A warm copy then continues if it can, and any other import fails.
pub(super) fn abort(step: &mut Step<'_>, entry: &mut Entry, fault: &Fault) {
    let is_intact = fault.code != FaultCode::SourceChanged
        && entry.needs_source(step.state)
        && phases::volume_faults(step.state, entry).next().is_none();
    let keeps_copy = entry.can_abort() && is_intact;
    if !keeps_copy {
        phases::halt(step, entry, fault);
    }
    entry.cutover.abort = Some(Abort {
        fault: limits::fault(fault),
        keeps_copy,
        interrupts_shutdown: entry.phase == ImportPhase::StoppingSource,
    });
    (entry.phase, entry.condition) = (ImportPhase::StoppingSource, None);
    entry.attempt += 1;
    if entry.cutover.shutdown_at.is_none() || fault.code == FaultCode::SourceRunning {
        end_abort(step, entry, None);
    }
}

/// Ends an abort. `failure` is why the source could not be started.
pub(super) fn end_abort(step: &mut Step<'_>, entry: &mut Entry, failure: Option<&Fault>) {
    let Some(Abort {
        mut fault,
        keeps_copy,
        ..
    }) = entry.cutover.abort.take()
    else {
        return;
    };
    if let Some(failure) = failure {
        fault = Fault::new(
            FaultCode::SourceNotRestarted,
            format!(
                "{}, and the source VM could not be started again: {}",
                fault.cause, failure.cause
            ),
            "start the source VM in vSphere",
        );
    }
    entry.cutover.shutdown_at = None;
    entry.attempt += 1;
    if !keeps_copy {
        return phases::fail(step, entry, &fault);
    }
    (entry.phase, entry.condition) = (ImportPhase::Copying, None);
    entry.cutover.give_up(&fault, step.at);
    passes::interrupt(step, entry);
}
