//! The snapshots that imports take on their sources.
//!
//! A record is committed before its snapshot is created, and stays until the source has confirmed
//! the removal. It outlives its entry, its plan and its import source.

use api::import_plans::ImportPhase;

use super::limits::{self, quoted};
use crate::records::imports::{Entry, PlanRecord, SourceSnapshot};
use crate::records::{Fault, Outcome, Refused, State};
use crate::transitions::Step;

/// The start of the name of every snapshot that an import takes.
pub const SNAPSHOT_PREFIX: &str = "limiquantix-";

/// A snapshot of the entry's source VM that is being removed. The removal rewrites the VM's files,
/// so no snapshot, pass or shutdown begins meanwhile.
pub(super) fn in_removal<'s>(
    state: &'s State,
    plan: &PlanRecord,
    entry: &Entry,
) -> Option<&'s SourceSnapshot> {
    // An earlier plan may have known the VM under another ID, or through another import source.
    let uuid = entry.source.instance_uuid;
    state.import_snapshots().find(|it| {
        let is_same = it.is_on(plan, entry) || (uuid.is_some() && it.vm.instance_uuid == uuid);
        is_same && it.released_at.is_some()
    })
}

pub(super) fn request(step: &mut Step<'_>, plan: &PlanRecord, entry: &mut Entry) {
    let Some(vm) = entry.vm else {
        return;
    };
    let name = format!("{SNAPSHOT_PREFIX}{}-{}", vm.0.simple(), step.revision);
    let record = SourceSnapshot {
        name: name.clone(),
        source: plan.source,
        plan: plan.id,
        vm: entry.source.clone(),
        requested_at: step.at,
        created_at: None,
        released_at: None,
        problem: None,
    };
    step.state.imports.snapshots.insert(name.clone(), record);
    entry.snapshots.push(name);
    entry.attempt += 1;
}

/// Records that the entry's newest snapshot exists.
pub(super) fn confirm(step: &mut Step<'_>, entry: &Entry) {
    if let Some(name) = entry.snapshots.last()
        && let Some(record) = step.state.imports.snapshots.get_mut(name)
    {
        record.created_at = Some(step.at);
    }
}

pub(super) fn release(step: &mut Step<'_>, names: impl IntoIterator<Item = String>) {
    for name in names {
        if let Some(record) = step.state.imports.snapshots.get_mut(&name) {
            record.released_at = Some(step.at);
        }
    }
}

/// The entry without its snapshots, if it has some and no longer needs them.
pub(super) fn release_unneeded(step: &mut Step<'_>, _: &PlanRecord, old: &Entry) -> Option<Entry> {
    if old.snapshots.is_empty() || are_needed(step.state, old) {
        return None;
    }
    let mut entry = old.clone();
    release(step, std::mem::take(&mut entry.snapshots));
    Some(entry)
}

fn are_needed(state: &State, entry: &Entry) -> bool {
    match entry.phase {
        // A source cannot start while its disks are being consolidated.
        ImportPhase::RollingBack if entry.rollback.is_some_and(|it| it.start_source) => true,
        ImportPhase::StoppingSource | ImportPhase::Preparing | ImportPhase::Copying => true,
        _ if entry.finishes_copy => entry.needs_source(state),
        _ => entry.has_dependent_guest(state),
    }
}

/// Applies the runner's report on a released snapshot.
pub(super) fn removal(step: &mut Step<'_>, name: &str, problem: Option<&Fault>) -> Outcome {
    let record = step.state.imports.snapshots.get_mut(name);
    match (record.filter(|it| it.released_at.is_some()), problem) {
        (None, _) => {}
        (Some(_), None) => forget(step.state, name),
        (Some(record), Some(fault)) => {
            let since = record.problem.as_ref().map_or(step.at, |it| it.since);
            record.problem = Some(limits::fault(fault).condition(since));
        }
    }
    Outcome::default()
}

pub(super) fn abandon(step: &mut Step<'_>, names: &[String]) -> Result<Outcome, Refused> {
    for name in names {
        let record = step.state.import_snapshot(name);
        let record = record.ok_or_else(|| Refused::not_found("snapshot", name.escape_debug()))?;
        if record.released_at.is_none() {
            return Err(Refused::in_use(
                format!(
                    "the import of VM {} needs snapshot `{name}`",
                    quoted(&record.vm.name)
                ),
                "finish the import, or roll it back and delete its VM",
            ));
        }
    }
    for name in names {
        forget(step.state, name);
    }
    Ok(Outcome::default())
}

/// Drops a record, and with the last one of a deleted source also its credentials.
pub(super) fn forget(state: &mut State, name: &str) {
    if let Some(old) = state.imports.snapshots.remove(name)
        && state.import_snapshots().all(|it| it.source != old.source)
    {
        state.imports.deleted_sources.remove(&old.source);
    }
}
