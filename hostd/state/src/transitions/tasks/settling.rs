//! Keeps a task running until its aftermath no longer refuses the next request.

use api::ids::{ImageId, PoolId, TaskId, VmId, VolumeId};
use api::tasks::{Task, TaskKind};
use api::units::Percent;
use api::vms::VmPhase;
use api::volumes::VolumePhase;
use uuid::Uuid;

use super::jobs::Status;
use crate::records::tasks::{Children, Job, Work};
use crate::records::vms::snapshots::SnapshotAct;
use crate::records::{Feature, HostRecord, State};
use crate::transitions::{Step, images, moves};

impl Step<'_> {
    /// Takes a task from its owner. It succeeds once none of these VMs and volumes is starting,
    /// deleting a snapshot or being deleted, none of these pools [is being read](is_being_read), and
    /// none of these images awaits its second copy.
    pub(crate) fn task_settles(&mut self, id: TaskId, objects: Vec<Uuid>) {
        let is_running = self.state.task(id).is_some_and(|it| it.ended_at.is_none());
        if objects.is_empty() || !is_running || !self.state.has(Feature::SettledTasks) {
            return self.task_succeeded(id);
        }
        let (work, children) = (Work::Settling(objects), Children::default());
        self.state.jobs.insert(id, Job { work, children });
    }
}

pub(crate) fn status(state: &State, task: &Task, objects: &[Uuid]) -> Status {
    if task.kind == TaskKind::VolumeMove && task.cancelling {
        return match is_cleaning_up(state, task) {
            true => Status::Running(task.progress),
            false => Status::Ended(Err(moves::cancellation(state).error())),
        };
    }
    match objects.iter().any(|it| {
        is_busy(state, *it)
            || is_being_read(state, *it)
            || images::awaits_second_copy(state, ImageId(*it))
    }) {
        true => Status::Running(Percent(99)),
        false => Status::Ended(Ok(())),
    }
}

/// Whether a host is removing the second copy of a cancelled move.
fn is_cleaning_up(state: &State, task: &Task) -> bool {
    let moving = (state.volume(VolumeId(task.object))).and_then(|it| it.moving.as_ref());
    moving.filter(|it| it.task == task.id).is_some_and(|it| {
        let mut pools = [it.from, it.to]
            .into_iter()
            .filter_map(|id| state.pool(id?));
        state.host(it.host).is_some_and(HostRecord::is_up)
            && pools.all(|pool| pool.ready_on(state, it.host).is_ok())
    })
}

/// An unreachable host or pool does not hold up a task whose own work is done.
fn is_busy(state: &State, id: Uuid) -> bool {
    let is_up = |host| state.host(host).is_some_and(HostRecord::is_up);
    if let Some(vm) = state.vm(VmId(id)) {
        let merges = (vm.snapshots.work.as_ref()).is_some_and(|it| it.act == SnapshotAct::Delete);
        let is_changing = matches!(vm.phase, VmPhase::Starting | VmPhase::Deleting);
        return (merges || is_changing) && is_up(vm.host);
    }
    state.volume(VolumeId(id)).is_some_and(|volume| {
        let pool = volume.pool.and_then(|it| state.pool(it));
        let is_reachable = pool.is_none_or(|it| it.ready_on(state, volume.host).is_ok());
        volume.phase == VolumePhase::Deleting && is_up(volume.host) && is_reachable
    })
}

/// Whether the volumes of an attached datastore still wait for their comparison with storage.
pub(crate) fn is_being_read(state: &State, id: Uuid) -> bool {
    let Some(pool) = state.pool(PoolId(id)).filter(|it| it.datastore.is_some()) else {
        return false;
    };
    let mut volumes = state.volumes().filter(|it| it.pool == Some(pool.id));
    volumes.any(|it| it.is_unseen() && state.listing_problem(it.storage()).is_none())
}
