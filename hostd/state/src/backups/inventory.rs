//! What hosts have seen of each backup in its repository, which other clusters can change too.
//!
//! A protected backup has a mark in the repository. The cluster that protected the backup writes
//! the mark again if it is lost. Any cluster respects a mark, and removes it only on request.

use api::ids::BackupId;
use serde::{Deserialize, Serialize};

use super::catalog::{self, BackupRecord};
use super::reports::{DAMAGED, fault};
use crate::apply::{Outcome, Step};
use crate::state::{Feature, State};

const MISSING: &str = "backup_missing";
const REPAIR: &str = "restore the repository from a newer copy, or back up the VM again";

/// The state of a backup's protection mark.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mark {
    /// No mark was seen.
    #[default]
    Absent,
    /// A mark was seen.
    Present,
    /// A user has removed the protection, and the mark may still exist.
    Releasing,
}

/// What a host has seen of one backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct BackupSighting {
    /// The backup.
    pub backup: BackupId,
    /// The revision of its entry before the host looked.
    pub revision: u64,
    /// Whether its snapshot is gone.
    pub missing: bool,
    /// Whether its snapshot lacks data.
    pub incomplete: bool,
    /// Whether it has a protection mark.
    pub marked: bool,
}

impl Mark {
    pub(super) fn is_absent(&self) -> bool {
        *self == Self::Absent
    }
}

impl BackupSighting {
    /// Whether this would change the entry.
    pub fn changes(&self, entry: &BackupRecord) -> bool {
        entry.revision == self.revision
            && (self.marked == entry.mark.is_absent()
                || (entry.is_intact() && (self.missing || self.incomplete))
                || (entry.is_missing() && !self.missing))
    }
}

impl BackupRecord {
    /// Whether this or another cluster has protected the backup.
    pub fn is_protected(&self) -> bool {
        self.protected || self.mark == Mark::Present
    }

    /// Whether the snapshot has disappeared from the repository.
    pub fn is_missing(&self) -> bool {
        (self.condition.as_ref()).is_some_and(|it| it.code == MISSING)
    }

    /// Whether the backup must not disappear. Another cluster's retention deletes imported ones.
    pub fn is_expected(&self) -> bool {
        self.is_protected() || self.stored.as_ref().is_some_and(|it| it.stats.is_some())
    }

    /// Whether a scan may drop the entry if the snapshot is gone. A loss raises an alert first.
    pub fn may_be_dropped(&self) -> bool {
        !self.is_protected() && (self.condition.is_some() || !self.is_expected())
    }
}

impl State {
    /// Whether the repository of a backup has protection marks. Those of sites have one user.
    pub(super) fn marks_backup(&self, backup: &BackupRecord) -> bool {
        self.has(Feature::BackupInventory)
            && backup.stored.is_some()
            && self.site_of_target(backup.target).is_none()
    }

    /// Whether a backup's protection mark has to be written or removed.
    pub fn is_protection_pending(&self, backup: &BackupRecord) -> bool {
        backup.mark == Mark::Releasing
            || (backup.protected && backup.mark.is_absent() && self.marks_backup(backup))
    }
}

pub(crate) fn missing() -> crate::Fault {
    fault(MISSING, "the backup is no longer in the repository", REPAIR)
}

pub(super) fn record(step: &mut Step<'_>, sightings: &[BackupSighting]) -> Outcome {
    let incomplete = fault(DAMAGED, "the repository lacks some of its data", REPAIR);
    let now = step.at;
    for seen in sightings {
        let is_new = (step.state.backup(seen.backup)).is_some_and(|it| seen.changes(it));
        if !is_new || step.state.is_deleting(seen.backup) {
            continue;
        }
        catalog::change(step, seen.backup, |entry| {
            entry.mark = match (seen.marked, entry.mark) {
                (false, _) => Mark::Absent,
                (true, Mark::Releasing) => Mark::Releasing,
                (true, Mark::Absent | Mark::Present) => Mark::Present,
            };
            if entry.is_intact() || entry.is_missing() {
                entry.condition = match seen.missing {
                    true => Some(missing().condition(now)),
                    false => seen.incomplete.then(|| incomplete.condition(now)),
                };
            }
        });
    }
    Outcome::default()
}

/// A recovered cluster repeats no removal, because the backup may have been protected again.
pub(super) fn abandon(step: &mut Step<'_>) {
    let releasing = step.state.backups().filter(|it| it.mark == Mark::Releasing);
    for id in releasing.map(|it| it.id).collect::<Vec<_>>() {
        catalog::change(step, id, |entry| entry.mark = Mark::Present);
    }
}
