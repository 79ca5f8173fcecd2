//! The schedules of VM backups and of configuration backups.

use std::collections::BTreeMap;

use api::backup_schedules::{BackupScheduleSpec, BackupScope};
use api::condition::Condition;
use api::configuration_backups::ConfigurationBackup;
use api::ids::{BackupId, BackupScheduleId, TaskId, VmId};
use api::names::{Name, Ref};
use api::units::Millis;
use api::users::Secret;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::zone::LocalTime;
use super::{ZoneRules, calendar};
use crate::records::table::Record;
use crate::records::{Feature, State};

/// A backup schedule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleRecord {
    /// Unique ID.
    pub id: BackupScheduleId,
    /// The settings. References are IDs. `vms` can list deleted VMs, which a restore may bring back.
    pub spec: BackupScheduleSpec,
    /// The projects that the schedule covers. References are IDs.
    #[serde(default, skip_serializing_if = "api::vms::is_default")]
    pub scope: BackupScope,
    /// The rules of `spec.time_zone`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<ZoneRules>,
    /// The age limit of its backups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_age_days: Option<u16>,
    /// The VMs that wait for room in the job queue, in order. A VM lacks IDs if it was selected
    /// after its run was proposed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) waiting: Vec<(VmId, Option<(BackupId, TaskId)>)>,
    /// The VMs whose backups of the last run were lost with a host, and that have no host yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) stranded: Vec<VmId>,
    /// The VMs whose hosts were lost while they ran a backup of the last run.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) interrupted: Vec<VmId>,
    /// The quoted names of the VMs that the last run has skipped, while others still wait.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) skipped: Vec<String>,
    /// Why the last run skipped VMs.
    pub condition: Option<Condition>,
    /// Time of the last run.
    pub last_run_at: Option<Millis>,
    /// Time of the next run, unless the schedule is paused.
    pub next_run_at: Option<Millis>,
    /// Creation time.
    pub created_at: Millis,
    /// The revision of the last change.
    pub revision: u64,
}

impl ScheduleRecord {
    /// Whether the next run is more than one period away, which means that a clock is or was wrong.
    pub fn is_too_far_ahead(&self, now: Millis) -> bool {
        let (timing, time) = (&self.spec.timing, self.local_time());
        (self.next_run_at).is_some_and(|at| calendar::is_too_far_ahead(timing, time, at, now))
    }

    pub(crate) fn local_time(&self) -> LocalTime<'_> {
        let fixed = LocalTime::fixed(self.spec.utc_offset_minutes);
        self.zone.as_ref().map_or(fixed, LocalTime::of)
    }
}

impl Record for ScheduleRecord {
    fn id(&self) -> Uuid {
        self.id.0
    }
    fn name(&self) -> &Name {
        &self.spec.name
    }
}

/// The schedule of configuration backups.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigurationSchedule {
    /// The settings and results. Retention deletes only the snapshots that are listed here.
    pub status: ConfigurationBackup,
    /// Encrypts the backups.
    pub passphrase: Secret,
    /// When the last backup was queued.
    pub started_at: Millis,
    /// When the target was chosen.
    pub created_at: Millis,
    /// The steady time before which retention does not delete a snapshot.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub spared_until: BTreeMap<String, Millis>,
}

impl ConfigurationSchedule {
    /// The snapshots to delete at the steady time `now`. `stored` lists the oldest first.
    pub fn surplus(&self, stored: &[String], now: Millis) -> Vec<String> {
        let older = stored.iter().rev().skip(self.status.keep.into()).rev();
        let due = older.filter(|it| self.spared_until.get(*it).is_none_or(|at| *at <= now));
        due.cloned().collect()
    }

    /// Whether each backup replaces an older one.
    pub(crate) fn is_rotating(&self) -> bool {
        self.status.snapshots.len() >= usize::from(self.status.keep)
    }
}

impl State {
    /// The value of `due` for a schedule that the leader should run now.
    pub fn due_run(&self, schedule: &ScheduleRecord, now: Millis) -> Option<Millis> {
        if self.shutdown.is_some() {
            return None;
        }
        let is_misplanned = self.has(Feature::BackupUpkeep) && schedule.is_too_far_ahead(now);
        (schedule.next_run_at).filter(|at| *at <= now || is_misplanned)
    }

    /// A backup schedule.
    pub fn backup_schedule(&self, id: BackupScheduleId) -> Option<&ScheduleRecord> {
        self.backups.schedules.get(id.0)
    }

    /// A backup schedule by ID or name.
    pub fn backup_schedule_ref(&self, reference: &Ref) -> Option<&ScheduleRecord> {
        self.backups.schedules.find(reference)
    }

    /// All backup schedules.
    pub fn backup_schedules(&self) -> impl Iterator<Item = &ScheduleRecord> {
        self.backups.schedules.iter()
    }

    /// The schedule of configuration backups.
    pub fn configuration_schedule(&self) -> Option<&ConfigurationSchedule> {
        self.backups.configuration.as_ref()
    }
}
