//! Tasks: operations longer than a request, bounded in number.
//!
//! A running task is owned by exactly one object, whose observation ends it. An ended task is kept for a while, so
//! that who asked can learn how it went. `jobs` owns the tasks that span several objects.

pub(crate) mod jobs;
pub(crate) mod settling;

use api::events::{ChangeOp, Noun};
use api::ids::TaskId;
use api::tasks::{Task, TaskKind, TaskPhase};
use api::units::{Millis, Percent};
use api::{ApiError, ErrorCode, FaultCode};
use uuid::Uuid;

use crate::records::{Fault, Feature, Problem, Reason, Refused, State};
use crate::transitions::Step;

/// Most tasks that may be under way, apart from those of `jobs`.
pub const RUNNING_MAX: usize = 1000;
/// Most ended tasks that are kept.
pub const ENDED_MAX: usize = 1000;
/// How long an ended task is kept below level 6, unless there are more than [`ENDED_MAX`].
pub const ENDED_KEEP: Millis = Millis(7 * 24 * 3600 * 1000);

/// The operation that a task performs. A run of a recovery plan is stored as a restore of the plan.
pub fn kind_of(task: &Task) -> TaskKind {
    let is_plan = (task.subject.as_ref()).is_some_and(|it| it.kind == "recovery_plan");
    match task.kind {
        TaskKind::BackupRestore if is_plan => TaskKind::RecoveryRun,
        kind => kind,
    }
}

impl State {
    pub(crate) fn tasks_running(&self) -> usize {
        self.tasks.len() - self.usage.ended_tasks.len() - self.jobs.len()
    }
}

impl Step<'_> {
    /// Whether all of these could begin: they are fresh, different, and not too many.
    pub(crate) fn tasks_fit(&self, ids: impl Iterator<Item = TaskId>) -> Result<(), Refused> {
        self.state.not_shutting_down()?;
        let mut fresh = std::collections::BTreeSet::new();
        for id in ids {
            if self.state.tasks.contains_key(&id) || !fresh.insert(id) {
                return Err(Refused::exists("task", id));
            }
        }
        let running = self.state.tasks_running();
        if running + fresh.len() > RUNNING_MAX {
            return Err(Refused::exhausted(
                format!("{running} tasks are already running"),
                "wait for some tasks to finish",
            ));
        }
        Ok(())
    }

    /// An ID for a task that the state machine starts itself, which has no random numbers. The
    /// revision and the VM make it unique.
    pub(crate) fn derived_task(&self, vm: api::ids::VmId) -> TaskId {
        let unique = u128::from(self.revision) << 32 | vm.0.as_u128() & 0xffff_ffff;
        let [_, _, _, _, _, _, unique @ ..] = unique.to_be_bytes();
        TaskId(uuid::Builder::from_unix_timestamp_millis(self.at.0, &unique).into_uuid())
    }

    /// Begins a task. The last thing in a command that may refuse.
    pub(crate) fn task_begin(
        &mut self,
        id: TaskId,
        kind: TaskKind,
        object: Uuid,
    ) -> Result<(), Refused> {
        if !matches!(kind, TaskKind::VmStop | TaskKind::VmKill) {
            self.state.not_shutting_down()?;
        }
        if self.state.tasks.contains_key(&id) {
            return Err(Refused::exists("task", id));
        }
        if self.state.tasks_running() >= RUNNING_MAX {
            return Err(Refused::exhausted(
                format!("{RUNNING_MAX} tasks are already running"),
                "wait for some tasks to finish",
            ));
        }
        self.task_insert(id, kind, object);
        Ok(())
    }

    fn task_insert(&mut self, id: TaskId, kind: TaskKind, object: Uuid) {
        self.written.begun_tasks.push(id);
        let has_history = self.state.has(Feature::History);
        self.task_put(Task {
            id,
            kind,
            object,
            parent: None,
            project: self.state.project_of(object).unwrap_or(self.project),
            by: self.by,
            user: None,
            subject: self.state.subject(object).filter(|_| has_history),
            title: None,
            phase: TaskPhase::Running,
            cancelling: false,
            may_cancel: false,
            cancelled: false,
            paused: false,
            waiting: None,
            progress: Percent(0),
            migration: None,
            created_at: self.at,
            ended_at: None,
            revision: self.revision,
        });
        self.tasks_sweep();
    }

    /// How far it is; never backwards.
    pub(crate) fn task_progress(&mut self, id: TaskId, progress: Percent) {
        let progress = Percent(progress.0.min(99));
        if let Some(task) = self.state.tasks.get(&id)
            && task.phase == TaskPhase::Running
            && task.progress < progress
        {
            let task = Task {
                progress,
                waiting: None,
                ..task.clone()
            };
            self.task_put(task);
        }
    }

    /// It is done.
    pub(crate) fn task_succeeded(&mut self, id: TaskId) {
        self.task_end(id, TaskPhase::Succeeded);
    }

    /// It will not be done.
    pub(crate) fn task_failed(&mut self, id: TaskId, mut error: ApiError) {
        if !self.state.has(Feature::Jobs) {
            error.reason = None;
        }
        error.code = error
            .reason
            .as_deref()
            .and_then(class_of)
            .unwrap_or(error.code);
        // A job repeats the error of its child, which has the note already.
        if error.reason.as_deref() == Some(FaultCode::NoSpace.as_str())
            && !self.state.jobs.contains_key(&id)
            && let Some(task) = self.state.task(id)
        {
            error.message += &self.state.trash_note_for(task.object);
        }
        self.task_end(id, TaskPhase::Failed { error });
    }

    fn task_end(&mut self, id: TaskId, phase: TaskPhase) {
        let Some(task) = self.state.tasks.get(&id) else {
            return;
        };
        if task.phase != TaskPhase::Running {
            return;
        }
        let progress = match phase {
            TaskPhase::Succeeded => Percent(100),
            TaskPhase::Running | TaskPhase::Failed { .. } => task.progress,
        };
        let task = Task {
            phase,
            progress,
            cancelling: false,
            waiting: None,
            ended_at: Some(self.at),
            ..task.clone()
        };
        jobs::task_ended(self.state, &task);
        self.written.ended_tasks.push(id);
        self.task_put(task);
        self.tasks_sweep();
    }

    pub(crate) fn task_put(&mut self, mut task: Task) {
        task.revision = self.revision;
        // A task follows its object into another project.
        if let Some(subject) = &mut task.subject {
            subject.project = subject.project.map(|_| task.project);
        }
        self.changed(Noun::Task, task.id.0, ChangeOp::Put);
        if let Some(ended_at) = task.ended_at {
            self.state.usage.ended_tasks.insert((ended_at, task.id));
        }
        self.state.tasks.insert(task.id, task);
    }

    /// Removes a task that this command has ended, which then leaves no timeline entry.
    pub(crate) fn task_forget(&mut self, id: TaskId) {
        let task = self.state.tasks.get(&id);
        let Some((Some(ended_at), project)) = task.map(|it| (it.ended_at, it.project)) else {
            return;
        };
        self.state.usage.ended_tasks.remove(&(ended_at, id));
        self.state.tasks.remove(&id);
        self.changed(Noun::Task, id.0, ChangeOp::Deleted);
        // The project's users have last seen the task running.
        if let Some(change) = self.changes.last_mut() {
            change.project = project;
        }
    }

    /// Forgets ended tasks that are old or too many, those that ended first first.
    fn tasks_sweep(&mut self) {
        let (now, ignores_dates) = (self.at.0, self.state.has(Feature::SteadyClock));
        let old =
            |ended_at: Millis| !ignores_dates && now.saturating_sub(ended_at.0) > ENDED_KEEP.0;
        while let Some(mut first) = self.state.usage.ended_tasks.first().copied() {
            if self.state.usage.ended_tasks.len() <= ENDED_MAX && !old(first.0) {
                return;
            }
            if ignores_dates {
                let tasks = self.state.tasks();
                let ended = tasks.filter_map(|it| Some((it.revision, (it.ended_at?, it.id))));
                first = ended.min().map_or(first, |(_, key)| key);
            }
            self.state.usage.ended_tasks.remove(&first);
            let id = first.1;
            self.state.tasks.remove(&id);
            self.changed(Noun::Task, id.0, ChangeOp::Deleted);
        }
    }

    /// Records what a running task waits for. The time stays while the code does. Progress or the
    /// task's end also ends the wait.
    pub(crate) fn task_waits(&mut self, id: TaskId, why: Option<&Fault>) {
        let task = self
            .state
            .task(id)
            .filter(|it| self.state.is_new_wait(it.id, why));
        let Some(task) = task.cloned() else { return };
        let waiting = why.map(|why| {
            let same = task.waiting.as_ref().filter(|it| it.code == why.code);
            Box::new(why.condition(same.map_or(self.at, |it| it.since)))
        });
        self.task_put(Task { waiting, ..task });
    }

    /// Records whether a running task is to stop as soon as it can.
    pub(crate) fn task_cancelling(&mut self, id: TaskId, cancelling: bool) {
        let task = self.state.task(id).filter(|it| it.cancelling != cancelling);
        if let Some(task) = task.cloned() {
            self.task_put(Task { cancelling, ..task });
        }
    }
}

impl State {
    /// Whether a report that a task waits for this, or no longer waits, would change the task.
    pub fn is_new_wait(&self, id: TaskId, why: Option<&Fault>) -> bool {
        let running = self.task(id).filter(|it| it.phase == TaskPhase::Running);
        running.is_some_and(|task| {
            let known = task.waiting.as_ref().map(|it| (&it.code, &it.cause));
            self.has(Feature::Waits) && known != why.map(|it| (&it.code, &it.cause))
        })
    }
}

impl Fault {
    /// As the error of a task.
    pub(crate) fn error(&self) -> ApiError {
        error_of(&self.condition(Millis(0)))
    }
}

/// A condition as the error of a task. A code that the API does not have becomes the reason.
pub(crate) fn error_of(condition: &api::condition::Condition) -> ApiError {
    let code = condition.code.error_code();
    ApiError {
        reason: match code {
            Some(_) => condition.reason.clone(),
            None => Some(condition.code.as_str().into()),
        },
        remedy: condition.reason.as_ref().and_then(|_| condition.remedy()),
        ..ApiError::new(
            code.unwrap_or(ErrorCode::Internal),
            &condition.cause,
            &condition.next,
        )
    }
}

/// The API's error code for a reason. The result is stored, so a change needs a cluster level.
fn class_of(reason: &str) -> Option<ErrorCode> {
    Some(match FaultCode::parse(reason) {
        FaultCode::NoSpace | FaultCode::NoFreeSlot => ErrorCode::Exhausted,
        FaultCode::VolumeInUse => ErrorCode::InUse,
        FaultCode::PoolAway
        | FaultCode::VmSilent
        | FaultCode::GuestSilent
        | FaultCode::ImageUnreachable => ErrorCode::Unavailable,
        FaultCode::TransferInterrupted | FaultCode::UploadInterrupted => ErrorCode::Unavailable,
        FaultCode::MigrationRefused
        | FaultCode::NotMigratable
        | FaultCode::NotRemovable
        | FaultCode::NotSavable => ErrorCode::WrongPhase,
        FaultCode::SourceRunning | FaultCode::SourceChanged | FaultCode::VmmOutdated => {
            ErrorCode::WrongPhase
        }
        _ => return None,
    })
}

/// The error of a cancelled task. `hint` says what remains.
pub(crate) fn cancelled(state: &State, hint: impl AsRef<str>) -> ApiError {
    (Reason::Cancelled.refusal_with(state, "the task was cancelled", &[hint.as_ref()])).into()
}

pub(crate) fn too_late(why: &str, hint: &str) -> Refused {
    Refused::wrong_phase(format!("it is too late to cancel the task: {why}"), hint)
}
