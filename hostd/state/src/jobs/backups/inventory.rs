//! What hosts have seen of each backup in its repository, which other clusters can change too.
//!
//! A protected backup has a mark in the repository. The cluster that protected the backup writes
//! the mark again if it is lost. Any cluster respects a mark, and removes it only on request.

use api::FaultCode;
use api::ids::BackupId;
use serde::{Deserialize, Serialize};

use super::reports::fault;
use crate::records::backups::{BackupRecord, Mark};
use crate::records::{Fault, Feature, Outcome, State};
use crate::transitions::{self, Step};

const REPAIR: &str = "restore the repository from a newer copy, or back up the VM again";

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

impl BackupSighting {
    /// Whether this would change the entry.
    pub fn changes(&self, entry: &BackupRecord) -> bool {
        entry.revision == self.revision
            && (self.marked == entry.mark.is_absent()
                || (entry.is_intact() && (self.missing || self.incomplete))
                || (entry.is_missing() && !self.missing))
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

pub(crate) fn missing() -> Fault {
    fault(
        FaultCode::BackupMissing,
        "the backup is no longer in the repository",
        REPAIR,
    )
}

pub(super) fn record(step: &mut Step<'_>, sightings: &[BackupSighting]) -> Outcome {
    let incomplete = fault(
        FaultCode::ChecksumMismatch,
        "the repository lacks some of its data",
        REPAIR,
    );
    let now = step.at;
    for seen in sightings {
        let is_new = (step.state.backup(seen.backup)).is_some_and(|it| seen.changes(it));
        if !is_new || step.state.is_deleting(seen.backup) {
            continue;
        }
        transitions::backups::change(step, seen.backup, |entry| {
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
        transitions::backups::change(step, id, |entry| entry.mark = Mark::Present);
    }
}
