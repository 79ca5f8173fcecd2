//! Keeps a backup and its data in place while an on-demand copy reads it.

use api::ids::{BackupId, BackupTargetId, HostId, TaskId};
use api::volumes::VolumePhase;

use crate::apply::Step;
use crate::backups::jobs::{Job, Work};
use crate::backups::{DAMAGED, catalog};
use crate::refused::Refused;
use crate::state::State;
use crate::volumes::VolumeRecord;
use crate::volumes::on_demand::{OnDemand, Origin};

impl State {
    /// The incomplete volumes that depend on a backup.
    fn backup_copies(&self) -> impl Iterator<Item = (BackupId, &VolumeRecord)> {
        let is_alive =
            |it: &&VolumeRecord| matches!(it.phase, VolumePhase::Creating | VolumePhase::Ready);
        (self.volumes().filter(is_alive)).filter_map(|it| match it.on_demand.as_ref()?.origin {
            Origin::Backup { backup, .. } => Some((backup, it)),
            Origin::Import { .. } => None,
        })
    }

    /// A volume that is being copied from this backup.
    pub(in crate::backups) fn copy_of_backup(&self, id: BackupId) -> Option<&VolumeRecord> {
        self.backup_copies().find(|it| it.0 == id).map(|it| it.1)
    }

    /// A volume that is being copied from a backup on this target.
    pub(crate) fn copy_from_target(&self, id: BackupTargetId) -> Option<&VolumeRecord> {
        let is_there = |backup| self.backup(backup).is_some_and(|it| it.target == id);
        self.backup_copies()
            .find(|it| is_there(it.0))
            .map(|it| it.1)
    }

    /// Describes the reading of a backup by a copy as a job, which is never queued.
    pub fn reading_job(&self, backup: BackupId, task: TaskId, host: HostId) -> Option<Job> {
        let work = Work::Verify {
            backup,
            then_expire: false,
        };
        Some(Job::new(task, host, self.backup(backup)?.target, work))
    }
}

/// The refusal to remove `what` while `volume` is being copied from it.
pub(crate) fn refusal(what: &str, volume: &VolumeRecord) -> Refused {
    Refused::in_use(
        format!("volume `{}` is still being copied from {what}", volume.name),
        "wait for the copy to finish, or remove the volume",
    )
}

/// Marks the backup of a copy that has found damage.
pub(crate) fn note_damage(step: &mut Step<'_>, copy: &OnDemand) {
    if let Origin::Backup { backup, .. } = copy.origin
        && let Some(problem) = copy.problem.as_ref().filter(|it| it.code == DAMAGED)
        && step.state.backup(backup).is_some_and(|it| it.is_intact())
    {
        catalog::change(step, backup, |it| it.condition = Some(problem.clone()));
    }
}
