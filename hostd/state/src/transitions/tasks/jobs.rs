//! Jobs: tasks whose progress and result follow from their children and from the state.
//!
//! A kind of job has a variant of [`Work`] and a `status` function. It starts with
//! [`Step::job_begin`], names its children with [`Step::task_adopt`], and has a row in
//! [`crate::jobs::tasks`].

use api::ApiError;
use api::ids::{TaskId, VmId};
use api::tasks::{Task, TaskKind, TaskPhase};
use api::units::Percent;
use uuid::Uuid;

use crate::records::tasks::{Children, Job, Work};
use crate::records::{Feature, State};
use crate::transitions::Step;

/// The state of a job after a command.
pub(crate) enum Status {
    Running(Percent),
    Ended(Result<(), ApiError>),
}

impl Children {
    /// The status of a job that consists of its children.
    pub(crate) fn status(&self, state: &State) -> Status {
        if self.running.is_empty() {
            return Status::Ended(self.first_error.clone().map_or(Ok(()), Err));
        }
        self.progress(state, self.ended, self.ended + self.running.len())
    }

    /// The status with `done` of `total` steps complete, where each running child is one step.
    pub(crate) fn progress(&self, state: &State, done: usize, total: usize) -> Status {
        let running = self.running.iter().filter_map(|id| state.task(*id));
        let partial: usize = running.map(|task| usize::from(task.progress.0)).sum();
        let percent = (done * 100 + partial) / total.max(1);
        Status::Running(Percent(percent.min(100) as u8))
    }
}

impl Step<'_> {
    /// Begins a job, or returns the running one of this kind on the object.
    /// `None` before [`Feature::Jobs`].
    /// The objects bound the number of jobs, so the limit on running tasks refuses none.
    pub(crate) fn job_begin(&mut self, kind: TaskKind, object: Uuid, work: Work) -> Option<TaskId> {
        if !self.state.has(Feature::Jobs) {
            return None;
        }
        if let Some(running) = self.state.job_of(kind, object) {
            return Some(running);
        }
        self.job_insert(kind, object, work)
    }

    /// Begins a job even if the object has one of this kind. The caller bounds their number.
    pub(crate) fn job_insert(
        &mut self,
        kind: TaskKind,
        object: Uuid,
        work: Work,
    ) -> Option<TaskId> {
        // The inversion leaves the object's own derived ID to a child.
        let seed = |salt: u32| VmId(Uuid::from_u128(!object.as_u128() ^ u128::from(salt)));
        let id = (0..u32::MAX)
            .map(|salt| self.derived_task(seed(salt)))
            .find(|id| !self.state.tasks.contains_key(id))?;
        self.task_insert(id, kind, object);
        let children = Children::default();
        self.state.jobs.insert(id, Job { work, children });
        Some(id)
    }

    /// Makes a task that this command has begun a child of `parent`, with the parent's user.
    pub(crate) fn task_adopt(&mut self, child: TaskId, parent: TaskId) {
        if !self.state.has(Feature::Jobs) {
            return;
        }
        let state = &mut *self.state;
        let user = state.task(parent).and_then(|it| it.user.clone());
        let Some(task) = state.tasks.get_mut(&child) else {
            return;
        };
        (task.parent, task.user) = (Some(parent), user);
        if let Some(job) = state.jobs.get_mut(&parent) {
            count(&mut job.children, task);
        }
    }
}

pub(super) fn task_ended(state: &mut State, task: &Task) {
    state.jobs.remove(&task.id);
    if let Some(job) = task.parent.and_then(|id| state.jobs.get_mut(&id)) {
        count(&mut job.children, task);
    }
}

fn count(children: &mut Children, child: &Task) {
    if child.phase == TaskPhase::Running {
        children.running.insert(child.id);
        return;
    }
    children.running.remove(&child.id);
    children.ended += 1;
    if let TaskPhase::Failed { error } = &child.phase {
        children.first_error.get_or_insert_with(|| error.clone());
    }
}
