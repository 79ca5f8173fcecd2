//! The names and descriptions of snapshots. Hosts know a snapshot only by its number.

use api::ids::{ScheduleId, TaskId, VmId};
use api::names::Name;
use api::snapshots::{SnapshotCreate, SnapshotUpdate};

use super::{life, snapshots};
use crate::records::schedules::Lifetime;
use crate::records::vms::snapshots::SnapshotAct;
use crate::records::{Outcome, Refused};
use crate::rules::vms::snapshots::check_description;
use crate::transitions::{Step, clock};

pub(crate) fn lifetime(step: &Step<'_>, seconds: u32, schedule: Option<ScheduleId>) -> Lifetime {
    let expiry = (seconds > 0).then(|| clock::deadline(step, u64::from(seconds) * 1000));
    Lifetime { expiry, schedule }
}

pub(crate) fn take(
    step: &mut Step<'_>,
    id: VmId,
    task: TaskId,
    spec: &SnapshotCreate,
    schedule: Option<ScheduleId>,
) -> Result<Outcome, Refused> {
    let lifetime = lifetime(step, spec.expire_seconds, schedule);
    check_description(&spec.description)?;
    let skip_freeze = spec.quiesce == Some(false) && !spec.memory;
    let (act, name) = (SnapshotAct::Take, &spec.name);
    let outcome = snapshots::ask(step, id, task, act, name, spec.memory, skip_freeze)?;
    let mut vm = life::get(step, id)?;
    if let Some(work) = &mut vm.snapshots.work {
        work.description.clone_from(&spec.description);
        work.lifetime = lifetime;
    }
    step.put_vm(vm);
    Ok(outcome)
}

pub(crate) fn update(
    step: &mut Step<'_>,
    id: VmId,
    name: &Name,
    update: &SnapshotUpdate,
) -> Result<(), Refused> {
    let mut vm = life::get(step, id)?;
    Refused::if_changed("VM", &vm.name, update.revision, vm.revision)?;
    let snapshots = &mut vm.snapshots;
    let index = snapshots.taken.iter().position(|it| it.name == *name);
    let index = index.ok_or_else(|| Refused::not_found("snapshot", name))?;
    if let Some(description) = &update.description {
        check_description(description)?;
        snapshots.taken[index].description.clone_from(description);
    }
    if let Some(new) = &update.name {
        let pending = snapshots.work.as_ref().map(|work| &work.name);
        if new != name && (snapshots.named(new).is_some() || pending == Some(new)) {
            return Err(Refused::exists("snapshot", new));
        }
        snapshots.taken[index].name = new.clone();
        let parents = snapshots
            .taken
            .iter_mut()
            .filter_map(|it| it.parent.as_mut());
        let work = snapshots.work.as_mut().map(|work| &mut work.name);
        for reference in parents.chain(snapshots.current.as_mut()).chain(work) {
            if reference == name {
                *reference = new.clone();
            }
        }
    }
    step.put_vm(vm);
    Ok(())
}
