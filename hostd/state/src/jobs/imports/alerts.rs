//! Alerts about guests that depend on their sources, failed cutovers and leftover snapshots.

use api::FaultCode;
use api::condition::Condition;
use api::events::Noun;
use api::import_plans::ImportPhase;
use api::monitoring::Alert;
use api::monitoring::Severity::{self, Critical, Warning};
use api::units::Millis;

use super::limits::quoted;
use super::{cutover, protection};
use crate::records::State;
use crate::records::imports::{Entry, PlanRecord, SourceSnapshot};

/// How long a problem may last before it is an alert, unless it endangers a guest.
const GRACE_SECONDS: u32 = 60;
/// How long the removal of a snapshot may take without an error.
const REMOVAL_SECONDS: u32 = 6 * 3600;

impl State {
    /// The current alerts of all imports.
    pub fn import_alerts(&self, now: Millis) -> Vec<Alert> {
        let snapshots = self.import_snapshots();
        let mut alerts: Vec<Alert> = snapshots.filter_map(|it| left_behind(it, now)).collect();
        for plan in self.import_plans() {
            for index in 0..plan.entries.len() {
                of_entry(self, (plan, index), now, &mut alerts);
            }
        }
        alerts
    }
}

fn is_lasting(problem: &Condition, now: Millis) -> bool {
    cutover::after(problem.since, GRACE_SECONDS) <= now
}

fn left_behind(snapshot: &SourceSnapshot, now: Millis) -> Option<Alert> {
    const KIND: &str = "import_snapshot_left";
    let is_overdue = cutover::after(snapshot.released_at?, REMOVAL_SECONDS) <= now;
    let why = match &snapshot.problem {
        Some(problem) if is_lasting(problem, now) => problem.cause.as_str(),
        _ if is_overdue => "its removal has not finished",
        _ => return None,
    };
    let (name, vm) = (&snapshot.name, quoted(&snapshot.vm.name));
    Some(Alert {
        id: format!("{KIND}/{name}"),
        kind: KIND.to_owned(),
        severity: Warning,
        object_kind: None,
        object: None,
        object_name: None,
        remedy: None,
        rule: None,
        silence: None,
        acknowledgement: None,
        message: format!("snapshot `{name}` may remain on source VM {vm}: {why}"),
        hint: "correct the cause, or delete the snapshot in vSphere and run \
               `lqx import snapshot abandon`"
            .to_owned(),
    })
}

fn of_entry(state: &State, (plan, index): (&PlanRecord, usize), now: Millis, all: &mut Vec<Alert>) {
    let entry: &Entry = &plan.entries[index];
    let vm = entry.our_vm(state);
    let mut add = |kind: &str, severity: Severity, what: &str, why: &str, hint: &str| {
        let name = vm.map_or_else(|| entry.name.to_string(), |vm| state.qualified_name(vm));
        all.push(Alert {
            id: format!("{kind}/{}/{index}", plan.id),
            kind: kind.to_owned(),
            severity,
            object_kind: vm.map(|_| Noun::Vm),
            object: vm.map(|vm| vm.id.0),
            object_name: vm.map(|vm| vm.name.clone()),
            message: format!("VM `{name}` {what}: {why}"),
            hint: hint.to_owned(),
            remedy: None,
            rule: None,
            silence: None,
            acknowledgement: None,
        });
    };
    let depends = entry.has_dependent_guest(state);
    let severity = if depends { Critical } else { Warning };
    let own = entry.condition.iter().filter(|_| entry.is_under_way());
    let problem = entry
        .problems(state)
        .chain(own)
        .find(|it| it.code.concerns_import_source());
    if let Some(it) = problem.filter(|it| depends || is_lasting(it, now)) {
        let (kind, what) = match it.code == FaultCode::SourceRunning {
            true => ("import_source_running", "conflicts with its source"),
            false => (
                "import_source_unreachable",
                "cannot read the source that it still needs",
            ),
        };
        add(kind, severity, what, &it.cause, &it.next);
    }
    if let Some(it) = entry.unprotected.as_ref().filter(|_| depends) {
        let what = "depends on a source that no snapshot protects";
        add(
            "import_source_unprotected",
            Warning,
            what,
            &it.cause,
            protection::RISK,
        );
    }
    if let Some(it) = &entry.condition
        && entry.phase == ImportPhase::Failed
        && (depends || entry.passes.is_some())
    {
        add(
            "import_failed",
            severity,
            "has incomplete disks",
            &it.cause,
            &it.next,
        );
    }
    if entry.phase == ImportPhase::RolledBack && !entry.snapshots.is_empty() {
        let (what, why) = ("keeps a snapshot on its source", "its disks are incomplete");
        let hint = match entry.finishes_copy {
            true => {
                "the snapshot grows until the copy ends; if the running source locks its files, \
                 shut it down meanwhile, or accept or delete the VM's volumes"
            }
            false => "retry the import, or delete the VM together with its volumes",
        };
        add("import_snapshot_left", Warning, what, why, hint);
    }
    // A scheduled cutover can end with both VMs off while nobody watches.
    let is_down = |it: &&Condition| match entry.phase {
        ImportPhase::Done => vm.is_some_and(|vm| vm.generation == 0),
        _ => it.code == FaultCode::SourceNotRestarted,
    };
    if let Some(it) = entry.condition.as_ref().filter(is_down) {
        let what = "is down after its cutover";
        add("import_cutover_failed", Critical, what, &it.cause, &it.next);
    }
    if !entry.awaits_cutover(plan) {
        return;
    }
    if let Some(it) = entry
        .cutover
        .error
        .as_ref()
        .filter(|it| it.code != FaultCode::CutoverCancelled)
    {
        add(
            "import_cutover_failed",
            if is_down(&it) { Critical } else { Warning },
            "was not cut over",
            &it.cause,
            &it.next,
        );
    }
    if entry
        .warm()
        .and_then(|it| it.usage)
        .is_some_and(|it| it.is_space_low)
    {
        let (what, why) = (
            "may lose its warm copy",
            "a datastore of its source is low on space",
        );
        add(
            "import_source_space",
            Warning,
            what,
            why,
            "free space on the datastore, or cut over",
        );
    }
}
