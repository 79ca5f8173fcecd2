//! The errors of tasks, and the checks that the tests of all jobs share.

use api::ids::TaskId;
use api::tasks::TaskPhase;
use api::{ApiError, ErrorCode};
use hostd_state::{Command, Report};

use crate::common::*;

impl World {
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
        let (volume, report) = (ROOT, Report::Failed(fault("no_space")));
        world.ok(Command::VolumeObserved { volume, report });
        let error = world.task_error(task);
        assert_eq!((error.code, error.reason.as_deref()), (code, reason));
    }
}
