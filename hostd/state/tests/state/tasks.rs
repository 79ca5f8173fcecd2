//! The errors of tasks, and the checks that the tests of all jobs share.

use api::ids::TaskId;
use api::tasks::{TaskKind, TaskPhase};
use api::volumes::VolumePhase;
use api::{ApiError, ErrorCode, FaultCode};
use hostd_state::{Command, Report};

use crate::common::*;

impl World {
    /// The newest task of a kind.
    pub fn newest_task(&self, kind: TaskKind) -> TaskId {
        self.state.tasks().rfind(|it| it.kind == kind).unwrap().id
    }

    pub fn child_tasks(&self, parent: TaskId) -> Vec<TaskId> {
        let children = self.state.tasks().filter(|it| it.parent == Some(parent));
        children.map(|it| it.id).collect()
    }

    #[track_caller]
    pub fn assert_cancelled(&self, task: TaskId) {
        let error = self.task_error(task);
        assert!(error.message.contains("cancelled"), "{error:?}");
    }

    #[track_caller]
    pub fn assert_too_late(&mut self, task: TaskId) {
        let refusal = self.refused(Command::TaskCancel { task });
        assert!(refusal.contains("too late"), "{refusal}");
    }

    pub fn task_error(&self, task: TaskId) -> &ApiError {
        match &self.state.task(task).unwrap().phase {
            TaskPhase::Failed { error } => error,
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn a_task_keeps_the_code_of_its_worker_from_level_5() {
    for (level, code, reason) in [
        (4, ErrorCode::Internal, None),
        (5, ErrorCode::Exhausted, Some("no_space")),
    ] {
        let mut world = World::furnished();
        world.ok(Command::LevelRaise { level });
        let create = world.volume_create(ROOT, "root", 64);
        let task = world.ok(create).outcome.task.unwrap();
        let (volume, report) = (ROOT, Report::Failed(fault(FaultCode::NoSpace)));
        world.ok(Command::VolumeObserved { volume, report });
        let error = world.task_error(task);
        assert_eq!((error.code, error.reason.as_deref()), (code, reason));
    }
}

#[test]
fn a_cancelled_copy_of_an_image_is_deleted_unless_it_has_completed() {
    for (report, phase) in [
        (
            Report::Failed(fault(FaultCode::WrongPhase)),
            VolumePhase::Deleting,
        ),
        (Report::Ready, VolumePhase::Ready),
    ] {
        let (mut world, volume) = (World::furnished(), ROOT);
        world.ok(raise());
        let mut create = world.volume_create(volume, "root", 64);
        if let Command::VolumeCreate { spec, .. } = &mut create {
            spec.from_image = Some(by_name("debian"));
        }
        let task = world.ok(create).outcome.task.unwrap();
        assert!(!world.state.is_creation_cancelled(volume));
        world.ok(Command::TaskCancel { task });
        assert!(world.state.is_creation_cancelled(volume));
        world.ok(Command::VolumeObserved { volume, report });
        assert_eq!(world.state.volume(volume).unwrap().phase, phase);
    }
}
