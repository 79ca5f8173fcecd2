//! The stored part of a job: its kind of work and the results of its child tasks.

use std::collections::BTreeSet;

use api::ApiError;
use api::ids::{TaskId, VolumeId};
use api::tasks::TaskKind;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::records::State;

/// The owner of a running job's task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Job {
    pub(crate) work: Work,
    pub(crate) children: Children,
}

/// What each kind of job remembers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Work {
    Verification,
    NewVm(NewVm),
    /// The whole update, or one host's part.
    ClusterUpdate,
    /// The number of VMs that had to leave at first.
    HostEvacuation(usize),
    /// The indexes of the plan's entries.
    Import(BTreeSet<usize>),
    /// A run of a recovery plan, which the plan stores.
    Recovery,
    /// A task that has done its own work, and waits for these VMs and volumes.
    Settling(Vec<Uuid>),
    /// The objects that a request purges from the trash.
    Purge(BTreeSet<Uuid>),
}

/// A summary of a job's children, whose tasks may be forgotten before the job ends.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Children {
    pub(crate) running: BTreeSet<TaskId>,
    pub(crate) ended: usize,
    pub(crate) first_error: Option<ApiError>,
}

/// What a cancellation may delete.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NewVm {
    /// The VM's writable volumes. `None` once they may hold data that the source does not have.
    pub(crate) disposable: Option<Vec<VolumeId>>,
}

impl State {
    pub(crate) fn is_settling(&self, task: TaskId) -> bool {
        (self.jobs.get(&task)).is_some_and(|it| matches!(it.work, Work::Settling(_)))
    }

    /// The task of the running job of this kind on an object.
    pub(crate) fn job_of(&self, kind: TaskKind, object: Uuid) -> Option<TaskId> {
        let mut tasks = self.jobs.keys().filter_map(|id| self.task(*id));
        tasks
            .find(|it| (it.kind, it.object) == (kind, object))
            .map(|it| it.id)
    }
}
