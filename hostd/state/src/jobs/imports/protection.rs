//! Freezes the source's files with a snapshot while a guest runs on an incomplete copy of them.

use api::import_plans::ImportMethod;
use api::import_sources::ImportSourceVm;

use super::limits::{self, quoted};
use super::{cutover, snapshots};
use crate::records::imports::{Entry, PlanRecord};
use crate::records::{Fault, Feature};
use crate::transitions::Step;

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
    if !is_wanted {
        return;
    }
    let Some(cause) = obstacle(&entry.source) else {
        return snapshots::request(step, plan, entry);
    };
    let fault = Fault::new(
        "source_unsupported",
        cause,
        "make the disk dependent before a cutover",
    );
    missing(step, plan, entry, &fault);
}

/// Continues without a snapshot, unless the plan requires one and the guest has not run yet.
pub(super) fn missing(step: &mut Step<'_>, plan: &PlanRecord, entry: &mut Entry, why: &Fault) {
    match plan.spec.require_snapshot == Some(true) && !entry.has_run(step.state) {
        true => cutover::abort(step, entry, why),
        false => entry.unprotected = Some(limits::fault(why).condition(step.at)),
    }
}
