//! Backup schedules and retention policies.

use serde::{Deserialize, Serialize};

use crate::backups::VmBackup;
use crate::condition::Condition;
use crate::ids::{BackupScheduleId, VmId};
use crate::names::{Name, Ref};
use crate::schema::ToSchema;
use crate::units::Millis;
use crate::vms::is_default;

/// Maximum number of backup schedules.
pub const BACKUP_SCHEDULES_MAX: usize = 256;
/// How long a boot test waits for the guest agent by default, in seconds.
pub const BOOT_TEST_SECONDS_DEFAULT: u32 = 600;
/// The longest that a boot test can wait, in seconds.
pub const BOOT_TEST_SECONDS_MAX: u32 = 7200;

/// A day of the week.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Weekday {
    /// Monday.
    Mon,
    /// Tuesday.
    Tue,
    /// Wednesday.
    Wed,
    /// Thursday.
    Thu,
    /// Friday.
    Fri,
    /// Saturday.
    Sat,
    /// Sunday.
    Sun,
}

/// When a schedule runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum BackupTiming {
    /// At a time of day.
    Daily {
        /// Hour, 0 to 23.
        hour: u8,
        /// Minute, 0 to 59.
        minute: u8,
        /// Days on which to run. Default: every day.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        weekdays: Vec<Weekday>,
    },
    /// At a fixed interval. An interval that divides a day is aligned to midnight.
    Interval {
        /// Length of the interval in minutes, 1 to 10080.
        minutes: u32,
    },
}

/// Which of a schedule's backups of each VM to keep. A backup is kept if any rule selects it. If
/// all rules are 0, all backups are kept. The newest intact backup is always kept.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct BackupRetention {
    /// Number of newest backups.
    pub keep_last: u16,
    /// Number of days with backups for which to keep the newest backup.
    pub keep_daily: u16,
    /// The same for weeks, which start on Monday.
    pub keep_weekly: u16,
    /// The same for calendar months.
    pub keep_monthly: u16,
}

/// The projects that a backup schedule covers, besides its `vms`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct BackupScope {
    /// The VMs in these projects; with `tags`, only those with a tag. Responses contain IDs.
    pub projects: Vec<Ref>,
    /// Every VM. Cannot be combined with `tags` or `projects`.
    pub all: bool,
}

/// Settings of a backup schedule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupScheduleSpec {
    /// Name, unique among backup schedules.
    pub name: Name,
    /// The backup target. Responses contain its ID.
    pub target: Ref,
    /// VMs to back up. Responses contain their IDs.
    #[serde(default)]
    pub vms: Vec<Ref>,
    /// Also back up every VM that has one of these tags when the schedule runs.
    #[serde(default, deserialize_with = "Name::deserialize_tags")]
    pub tags: Vec<Name>,
    /// When to run.
    pub timing: BackupTiming,
    /// Offset from UTC of `timing` and of the days of `retention`, in minutes. Default: 0.
    #[serde(default, skip_serializing_if = "is_default")]
    pub utc_offset_minutes: i16,
    /// Time zone to use instead of `utc_offset_minutes`, such as `Europe/Berlin`. The schedule
    /// follows its daylight saving time. If the clock skips an hour, a run in that hour is an hour
    /// later; if it repeats an hour, a run in that hour happens only the first time. Intervals of
    /// up to 60 minutes continue evenly.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
    /// Which backups to keep. Default: all.
    #[serde(default)]
    pub retention: BackupRetention,
    /// Whether to read back and verify each new backup before older backups expire.
    #[serde(default)]
    pub verify: bool,
    /// Whether to boot each new backup as a temporary VM without a network, and wait for its guest
    /// agent. A failure raises an alert.
    #[serde(default, skip_serializing_if = "is_default")]
    pub boot_test: bool,
    /// How long a boot test waits for the guest agent, 1 to 7200 seconds. Default: 600.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boot_test_seconds: Option<u32>,
    /// Whether to freeze the guests' file systems if a guest agent is running. Default: true.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quiesce: Option<bool>,
    /// Whether the schedule runs only on request.
    #[serde(default)]
    pub paused: bool,
    /// Expected revision. An update fails with `revision_conflict` if the schedule has changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// Also back up whole projects or all VMs. An update that omits it keeps the scope. Responses
    /// have it beside `spec`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scope: Option<BackupScope>,
}

/// The age at which a schedule's backups are deleted, whatever its retention rules select. A VM
/// that still exists keeps its newest intact backup. Protected backups are always kept.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct BackupAgeLimit {
    /// The age in days, counted while the cluster runs. 0 removes the limit.
    pub days: u16,
}

/// A backup schedule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupSchedule {
    /// Unique ID.
    pub id: BackupScheduleId,
    /// Name.
    pub name: Name,
    /// Settings, in the form that an update takes.
    pub spec: BackupScheduleSpec,
    /// The projects that the schedule covers.
    #[serde(default, skip_serializing_if = "is_default")]
    pub scope: BackupScope,
    /// The age limit of its backups, in days.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_age_days: Option<u16>,
    /// The VMs that the schedule selects now.
    pub selected_vms: Vec<VmId>,
    /// The VMs of the current run that wait for room in the queue, and have no task yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub waiting_vms: Vec<VmId>,
    /// Why the last run skipped VMs, if it did.
    pub condition: Option<Condition>,
    /// Time of the last run.
    pub last_run_at: Option<Millis>,
    /// Time of the next run. Absent while the schedule is paused.
    pub next_run_at: Option<Millis>,
    /// Creation time.
    pub created_at: Millis,
    /// Cluster revision of the last change to this object.
    pub revision: u64,
}

/// Result of running a schedule on request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupScheduleRun {
    /// The schedule. Its `condition` names the VMs that were skipped.
    pub schedule: BackupSchedule,
    /// The new backups, each with its task. Those of the schedule's `waiting_vms` follow later.
    pub backups: Vec<VmBackup>,
    /// Cluster revision produced by this request.
    pub revision: u64,
}
