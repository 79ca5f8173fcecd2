//! Keeps a backup and its data in place while an on-demand copy reads it.

use api::ids::{BackupId, BackupTargetId, HostId, TaskId};
use api::volumes::VolumePhase;

use crate::records::backups::{Job, Work};
use crate::records::volumes::on_demand::Origin;
use crate::records::{Refused, State, VolumeRecord};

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
    pub(crate) fn copy_of_backup(&self, id: BackupId) -> Option<&VolumeRecord> {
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
