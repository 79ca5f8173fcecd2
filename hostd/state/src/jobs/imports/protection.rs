//! Freezes the source's files with a snapshot while a guest runs on an incomplete copy of them.

use api::FaultCode;
use api::import_plans::{ImportMethod, ImportPhase};
use api::import_sources::ImportSourceVm;
use api::vms::VmPhase;

use super::limits::{self, quoted};
use super::{cutover, snapshots};
use crate::records::imports::{Entry, PlanRecord};
use crate::records::{Fault, Feature, VmReport};
use crate::transitions::Step;
use crate::transitions::vms::observed;

/// What a missing snapshot means for the guest.
pub(super) const RISK: &str =
    "powering the source VM on before the copy ends would destroy what the guest has written";

/// Why a snapshot would not freeze all disks of the VM.
pub(super) fn obstacle(vm: &ImportSourceVm) -> Option<String> {
    let disk = vm
        .disks
        .iter()
        .find(|it| it.independent || it.nonpersistent)?;
    Some(format!(
        "disk {} is independent, so snapshots exclude it",
        quoted(&disk.label)
    ))
}

/// Requests the snapshot for an instant cutover, or for a plain copy whose VM a user has started.
pub(super) fn proceed(step: &mut Step<'_>, plan: &PlanRecord, entry: &mut Entry) {
    let state = &*step.state;
    let is_wanted = state.has(Feature::WarmImports)
        && entry.passes.is_none()
        && entry.snapshots.is_empty()
        && entry.unprotected.is_none()
        && !entry.source.template
        && entry.needs_source(state)
        && (entry.method(plan) == ImportMethod::Instant || entry.has_run(state));
    if is_wanted {
        request(step, plan, entry);
    }
}

/// Decides about the first start of a VM during a plain copy, which its host delays meanwhile.
pub(super) fn guard_start(step: &mut Step<'_>, plan: &PlanRecord, old: &Entry) -> Option<Entry> {
    let state = &*step.state;
    let vm = old.our_vm(state).filter(|vm| old.is_held && vm.is_up())?;
    let is_copying = matches!(old.phase, ImportPhase::Preparing | ImportPhase::Copying);
    let is_required = plan.spec.require_snapshot == Some(true);
    let mut entry = old.clone();
    if !is_required || !old.needs_source(state) || old.is_protected(state) {
        entry.is_held = false;
        if is_copying {
            proceed(step, plan, &mut entry);
        }
    } else if !is_copying {
        fail_start(
            step,
            &entry,
            "its import is not running",
            "retry the import",
        );
    } else if vm.phase == VmPhase::Starting && old.snapshots.is_empty() {
        request(step, plan, &mut entry);
    }
    Some(entry)
}

/// Fails a start that is being delayed. The copy continues, and the next start tries again.
fn fail_start(step: &mut Step<'_>, entry: &Entry, why: &str, next: &str) {
    let vm = entry.our_vm(step.state);
    let Some(vm) = vm.filter(|vm| vm.phase == VmPhase::Starting) else {
        return;
    };
    let (id, generation) = (vm.id, vm.generation);
    let cause = format!("the VM's disks are incomplete, and its source has no snapshot: {why}");
    let report = VmReport::LaunchFailed(Fault::new(FaultCode::SourceUnprotected, cause, next));
    // A report about an existing VM and its present generation is never refused.
    let _ = observed::observed(step, id, generation, &report);
}

fn request(step: &mut Step<'_>, plan: &PlanRecord, entry: &mut Entry) {
    let Some(cause) = obstacle(&entry.source) else {
        return snapshots::request(step, plan, entry);
    };
    let fault = Fault::new(
        FaultCode::SourceUnsupported,
        cause,
        "make the disk dependent before a cutover",
    );
    missing(step, plan, entry, &fault);
}

/// Continues without a snapshot, unless the plan requires one and the guest has not run yet.
pub(super) fn missing(step: &mut Step<'_>, plan: &PlanRecord, entry: &mut Entry, why: &Fault) {
    if entry.is_held {
        let next = "start the VM when its copy is complete, or turn `require_snapshot` off";
        return fail_start(step, entry, &why.cause, next);
    }
    match plan.spec.require_snapshot == Some(true) && !entry.has_run(step.state) {
        true => cutover::abort(step, entry, why),
        false => entry.unprotected = Some(limits::fault(why).condition(step.at)),
    }
}
