//! Keeps a backup and its data in place while an on-demand copy reads it.

use api::ids::{BackupId, BackupTargetId, HostId, TaskId};

use crate::records::backups::{Job, Work};
use crate::records::{Refused, State, VolumeRecord};

impl State {
    /// A volume that is being copied from this backup.
    pub(crate) fn copy_of_backup(&self, id: BackupId) -> Option<&VolumeRecord> {
        self.copies_of_backup(id).next()
    }

    /// A volume that is being copied from a backup on this target.
    pub(crate) fn copy_from_target(&self, id: BackupTargetId) -> Option<&VolumeRecord> {
        let is_there = |backup| self.backup(backup).is_some_and(|it| it.target == id);
        (self.volumes()).find(|it| it.needed_backup().is_some_and(is_there))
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
