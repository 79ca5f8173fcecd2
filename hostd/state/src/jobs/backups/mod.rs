//! VM backups: targets, the catalog, schedules, and the jobs that hosts run for them.
//!
//! The repository on a target is the source of truth for complete backups, and the catalog is a
//! cache of the repository that a rescan rebuilds. Everything that touches a repository is a
//! [`Job`](crate::records::backups::Job); start reading at `jobs`. This module knows nothing of the
//! repository's format.

mod age_limit;
pub(crate) mod backlog;
pub(crate) mod catalog;
mod configuration;
pub(crate) mod contents;
pub mod definition;
mod displacement;
mod evacuation;
pub(crate) mod history;
pub mod inventory;
pub(crate) mod jobs;
mod readers;
pub(crate) mod references;
pub(crate) mod reports;
pub(crate) mod restore;
mod schedules;
pub(crate) mod targets;

use std::collections::BTreeMap;

use api::backup_schedules::{BackupScheduleSpec, BackupScope};
use api::backup_targets::{BackupTargetCreate, BackupTargetUpdate};
use api::backups::{
    BackupDiskAttach, BackupDiskRestore, VmBackupCreate, VmBackupUpdate, VmRestore,
};
use api::configuration_backups::ConfigurationBackupSet;
use api::ids::{BackupId, BackupScheduleId, BackupTargetId, HostId, TaskId};
use api::names::{NAME_LEN_MAX, Name, Ref};
use api::units::Millis;
use serde::{Deserialize, Serialize};

pub use self::catalog::FoundBackup;
pub use self::contents::Seeds;
pub use self::definition::Definition;
use self::inventory::BackupSighting;
pub use self::reports::{JobReport, JobResult};
pub(crate) use self::reports::{abandon, proceed};
pub use self::restore::RestoreIds;
pub use self::restore::boot_tests::BootTestStep;
pub use self::restore::disks::BackupDiskIds;
pub use self::restore::registration::Registration;
use crate::records::backups::ZoneRules;
use crate::records::table::Record;
use crate::records::{Outcome, Refused, Table};
use crate::transitions::Step;

/// A change to backups, targets or schedules. `host` is the host that received the request, and
/// `task` is a fresh ID unless stated otherwise.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs)] // The fields are described above.
pub enum BackupChange {
    /// Adds a target and scans its repository.
    TargetCreate {
        target: BackupTargetId,
        task: TaskId,
        host: HostId,
        spec: Box<BackupTargetCreate>,
    },
    /// Scans a target's repository, with new settings if there are any.
    TargetUpdate {
        target: BackupTargetId,
        task: TaskId,
        host: HostId,
        update: Box<BackupTargetUpdate>,
    },
    /// Removes unused data from a target's repository.
    TargetPrune {
        target: BackupTargetId,
        task: TaskId,
        host: HostId,
    },
    /// Removes a target and its catalog entries.
    TargetDelete { target: BackupTargetId },
    /// Backs up a VM.
    Create {
        backup: BackupId,
        task: TaskId,
        spec: VmBackupCreate,
    },
    /// Changes a catalog entry.
    Update {
        backup: BackupId,
        update: VmBackupUpdate,
    },
    /// Verifies a backup.
    Verify {
        backup: BackupId,
        task: TaskId,
        host: HostId,
    },
    /// Restores a backup.
    Restore {
        backup: BackupId,
        ids: RestoreIds,
        host: HostId,
        spec: Box<VmRestore>,
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        security_groups: BTreeMap<String, Ref>,
    },
    /// Restores one disk of a backup to a new volume.
    RestoreDisk {
        backup: BackupId,
        ids: BackupDiskIds,
        host: HostId,
        spec: Box<BackupDiskRestore>,
    },
    /// Attaches one disk of a backup to a VM.
    AttachDisk {
        backup: BackupId,
        ids: BackupDiskIds,
        spec: Box<BackupDiskAttach>,
    },
    /// The leader advances the boot test of a backup.
    BootTest {
        backup: BackupId,
        host: HostId,
        what: BootTestStep,
    },
    /// Deletes a backup.
    Delete {
        backup: BackupId,
        task: TaskId,
        host: HostId,
    },
    /// Creates a schedule. `zone` has the rules of its time zone, if it has one.
    ScheduleCreate {
        schedule: BackupScheduleId,
        spec: BackupScheduleSpec,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        scope: Option<BackupScope>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        zone: Option<ZoneRules>,
    },
    /// Replaces a schedule's settings.
    ScheduleUpdate {
        schedule: BackupScheduleId,
        spec: BackupScheduleSpec,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        scope: Option<BackupScope>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        zone: Option<ZoneRules>,
    },
    /// Queues a schedule's backups, with fresh IDs for each VM. The leader sets `due` to the
    /// schedule's next run, so that a run which is proposed twice is applied once. It sets `zone`
    /// if its rules for the time zone differ from the stored ones.
    ScheduleRun {
        schedule: BackupScheduleId,
        due: Option<Millis>,
        ids: Vec<(BackupId, TaskId)>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        zone: Option<ZoneRules>,
    },
    /// Sets a schedule's age limit. 0 removes it.
    ScheduleAgeLimit {
        schedule: BackupScheduleId,
        days: u16,
    },
    /// The leader deletes a target's backups that are beyond an age limit.
    Expire {
        target: BackupTargetId,
        task: TaskId,
        host: HostId,
    },
    /// Deletes a schedule.
    ScheduleDelete { schedule: BackupScheduleId },
    /// Backs up the configuration, after any changes to its schedule.
    ConfigurationRun {
        task: TaskId,
        host: HostId,
        set: ConfigurationBackupSet,
    },
    /// Ends the schedule of configuration backups.
    ConfigurationDisable,
    /// The leader ends the wait for backups in the evacuation of `host`.
    EndWait { host: HostId },
    /// A host has compared the catalog with a repository.
    Seen { sightings: Vec<BackupSighting> },
    /// Admits a VM on `host` that reads the files of a backup. `reader` is a fresh ID.
    ReaderOpen {
        reader: TaskId,
        backup: BackupId,
        host: HostId,
    },
    /// A host has ended these readers.
    ReadersClose { readers: Vec<TaskId> },
    /// Cancels the job of an existing task.
    Cancel { task: TaskId },
    /// A host reports on the job of an existing task.
    Report { task: TaskId, report: JobReport },
}

pub(crate) fn apply(step: &mut Step<'_>, change: &BackupChange) -> Result<Outcome, Refused> {
    use BackupChange::*;
    match change {
        TargetCreate {
            target,
            task,
            host,
            spec,
        } => targets::create(step, *target, *task, *host, spec),
        TargetUpdate {
            target,
            task,
            host,
            update,
        } => targets::update(step, *target, *task, *host, update),
        TargetPrune { target, task, host } => targets::prune(step, *target, *task, *host),
        TargetDelete { target } => targets::delete(step, *target),
        Create { backup, task, spec } => catalog::create(step, *backup, *task, spec, None),
        Update { backup, update } => catalog::update(step, *backup, update),
        Verify { backup, task, host } => catalog::verify(step, *backup, *task, *host),
        Restore {
            backup,
            ids,
            host,
            spec,
            security_groups,
        } => restore::request(step, *backup, ids, *host, spec, security_groups),
        RestoreDisk {
            backup,
            ids,
            host,
            spec,
        } => restore::disks::request(step, *backup, *ids, *host, spec),
        AttachDisk { backup, ids, spec } => {
            restore::attachments::request(step, *backup, *ids, spec)
        }
        BootTest { backup, host, what } => restore::boot_tests::apply(step, *backup, *host, what),
        Delete { backup, task, host } => catalog::delete(step, *backup, *task, *host),
        ScheduleCreate {
            schedule,
            spec,
            scope,
            zone,
        } => schedules::create(step, *schedule, spec, scope.as_ref(), zone.as_ref()),
        ScheduleUpdate {
            schedule,
            spec,
            scope,
            zone,
        } => schedules::update(step, *schedule, spec, scope.as_ref(), zone.as_ref()),
        ScheduleRun {
            schedule,
            due,
            ids,
            zone,
        } => schedules::run(step, *schedule, *due, ids, zone.as_ref()),
        ScheduleAgeLimit { schedule, days } => schedules::limit_age(step, *schedule, *days),
        Expire { target, task, host } => age_limit::expire(step, *target, *task, *host),
        ScheduleDelete { schedule } => schedules::delete(step, *schedule),
        ConfigurationRun { task, host, set } => configuration::run(step, *task, *host, set),
        ConfigurationDisable => configuration::disable(step),
        EndWait { host } => evacuation::end_wait(step, *host),
        Seen { sightings } => Ok(inventory::record(step, sightings)),
        ReaderOpen {
            reader,
            backup,
            host,
        } => readers::open(step, *reader, *backup, *host),
        ReadersClose { readers: ids } => Ok(readers::close(step, ids)),
        Cancel { task } => reports::cancel(step, *task),
        Report { task, report } => reports::apply(step, *task, report),
    }
}

/// `STEM-SUFFIX`, or `STEM-SUFFIX-2` and so on if that name is taken.
pub(crate) fn free_name<R: Record>(stem: &Name, suffix: &str, taken: &Table<R>) -> Name {
    let mut names = (1..=taken.len() + 1).filter_map(|number| {
        let suffix = match number {
            1 => format!("-{suffix}"),
            number => format!("-{suffix}-{number}"),
        };
        let stem = stem.as_str().chars().take(NAME_LEN_MAX - suffix.len());
        (stem.collect::<String>() + &suffix).parse().ok()
    });
    let free = names.find(|name| taken.named(name).is_none());
    free.expect("there are more valid candidates than records")
}
