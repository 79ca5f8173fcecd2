//! Keeps a task running until its aftermath no longer refuses the next request.

use api::ids::{TaskId, VmId, VolumeId};
use api::units::Percent;
use api::vms::VmPhase;
use api::volumes::VolumePhase;
use uuid::Uuid;

use super::jobs::Status;
use crate::records::tasks::{Children, Job, Work};
use crate::records::vms::snapshots::SnapshotAct;
use crate::records::{Feature, HostRecord, State};
use crate::transitions::Step;

impl Step<'_> {
    /// Takes a task from its owner. It succeeds once none of these VMs and volumes is starting,
    /// deleting a snapshot or being deleted.
    pub(crate) fn task_settles(&mut self, id: TaskId, objects: Vec<Uuid>) {
        let is_running = self.state.task(id).is_some_and(|it| it.ended_at.is_none());
        if objects.is_empty() || !is_running || !self.state.has(Feature::SettledTasks) {
            return self.task_succeeded(id);
        }
        let (work, children) = (Work::Settling(objects), Children::default());
        self.state.jobs.insert(id, Job { work, children });
    }
}

pub(crate) fn status(state: &State, objects: &[Uuid]) -> Status {
    match objects.iter().any(|it| is_busy(state, *it)) {
        true => Status::Running(Percent(99)),
        false => Status::Ended(Ok(())),
    }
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
