//! Gives snapshots a lifetime, and deletes those that have expired or that retention does not keep.
//!
//! Only a snapshot's own [`Lifetime`] makes it eligible. Its name and its date never do.

use std::collections::BTreeSet;

use api::ids::{ScheduleId, VmId};
use api::names::Name;
use api::schedules::ScheduleAction;
use api::units::Millis;

use super::runs;
use crate::records::backups::calendar;
use crate::records::vms::snapshots::{SnapshotAct, SnapshotRecord};
use crate::records::{Gather, Outcome, Refused, State, VmRecord};
use crate::transitions::Step;
use crate::transitions::vms::{life, snapshot_labels, snapshots};

const RETRY_SECONDS: u32 = 3600;

pub(super) fn set(
    step: &mut Step<'_>,
    id: VmId,
    name: &Name,
    seconds: u32,
) -> Result<Outcome, Refused> {
    let snapshot = step.state.vm(id).and_then(|vm| vm.snapshots.named(name));
    snapshot.map_or(Ok(()), snapshots::is_whole)?;
    if let Some(point) = snapshot.filter(|it| it.is_undo_point())
        && let Some(new) = snapshot_labels::lifetime(step, seconds, None).expiry
        && (point.lifetime.expiry).is_none_or(|old| new.steady < old.steady)
    {
        step.may_destroy(format!("shortening the lifetime of undo point `{name}`"))?;
    }
    put_lifetime(step, id, name, seconds).map(|()| Outcome::object(id.0))
}

fn put_lifetime(step: &mut Step<'_>, id: VmId, name: &Name, seconds: u32) -> Result<(), Refused> {
    let mut vm = life::get(step, id)?;
    let snapshot = vm.snapshots.taken.iter_mut().find(|it| it.name == *name);
    let snapshot = snapshot.ok_or_else(|| Refused::not_found("snapshot", name))?;
    snapshot.lifetime = snapshot_labels::lifetime(step, seconds, None);
    step.put_vm(vm);
    Ok(())
}

/// Turns the snapshots of a deleted schedule into manual ones, which keep their expiry.
pub(super) fn release(step: &mut Step<'_>, schedule: ScheduleId) {
    let is_own = |it: &SnapshotRecord| it.lifetime.schedule == Some(schedule);
    let vms = (step.state.vms()).filter(|vm| vm.snapshots.taken.iter().any(is_own));
    for mut vm in vms.cloned().collect::<Vec<_>>() {
        for snapshot in vm.snapshots.taken.iter_mut().filter(|it| is_own(it)) {
            snapshot.lifetime.schedule = None;
        }
        step.put_vm(vm);
    }
}

pub(super) fn delete_due(step: &mut Step<'_>) {
    let due = due(step.state, step.at).take(runs::BATCH);
    for (vm, name) in Vec::from_iter(due.map(|(vm, it)| (vm, it.name.clone()))) {
        let (task, project) = (step.derived_task(vm), step.state.vms.project(vm.0));
        let delete = |step: &mut Step<'_>| {
            snapshots::ask(step, vm, task, SnapshotAct::Delete, &name, false, false)
        };
        if step.within(project, delete).is_ok() {
            runs::attribute(step, task, "snapshot expiry".to_owned());
            // If the deletion fails, this repeats it. A snapshot with branches is already gone.
            let _ = put_lifetime(step, vm, &name, RETRY_SECONDS);
        }
    }
}

/// The oldest snapshot of each VM that should and can be deleted now.
pub(super) fn due(state: &State, now: Millis) -> impl Iterator<Item = (VmId, &SnapshotRecord)> {
    let vms = state
        .usage
        .expiring
        .iter()
        .filter_map(|id| state.live_vm(*id));
    vms.filter_map(move |vm| {
        let has_expired = |it: &SnapshotRecord| {
            (it.lifetime.expiry).is_some_and(|it| it.steady <= state.steady_time())
        };
        let surplus = surplus(state, vm, now);
        let snapshot = vm.snapshots.taken.iter().find(|it| {
            (has_expired(it) || surplus.contains(&it.number))
                && snapshots::can_delete(state, vm, it).is_ok()
        })?;
        runs::ready(state, ScheduleAction::Snapshot, vm).ok()?;
        Some((vm.id, snapshot))
    })
}

/// The numbers of the snapshots that their schedules no longer keep. Only usable snapshots count, in
/// the order in which they were taken, so neither a failure nor a wrong date displaces the newest.
fn surplus(state: &State, vm: &VmRecord, now: Millis) -> Vec<u32> {
    let usable = (vm.snapshots.taken.iter().rev()).filter(|it| !it.deleting && !it.hidden);
    let ids: BTreeSet<_> = usable.clone().flat_map(|it| it.lifetime.schedule).gather();
    let mut surplus = Vec::new();
    for schedule in ids.into_iter().filter_map(|id| state.schedule(id)) {
        let own = (usable.clone()).filter(|it| it.lifetime.schedule == Some(schedule.id));
        let times = Vec::from_iter(own.clone().map(|it| it.taken_at));
        let kept = calendar::kept(schedule.spec.retention, schedule.local_time(), &times, true);
        if kept.contains(&false)
            && !schedule.spec.paused
            && schedule.acts_on(state, &schedule.owner.rights(state, now), vm)
        {
            surplus.extend(own.zip(kept).filter(|it| !it.1).map(|it| it.0.number));
        }
    }
    surplus
}
