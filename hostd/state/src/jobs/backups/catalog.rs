//! Adds, updates, verifies and deletes the entries of the backup catalog.
//!
//! ```text
//!   create ─► Queued ─► Running ─► Ready ──corrupt data found──► Damaged
//!               └──────────┴─► Failed
//! ```
//! A scan adds entries that are ready, and a successful verification clears `Damaged`. An entry
//! whose deletion was interrupted stays `Deleting` until it is deleted, found missing or verified.

use api::backups::{
    BACKUP_NOTES_LEN_MAX, BACKUPS_MAX, VmBackup, VmBackupCreate, VmBackupPhase, VmBackupUpdate,
};
use api::ids::{BackupId, BackupScheduleId, BackupTargetId, HostId, TaskId, VmId};
use api::names::Name;
use api::tasks::TaskKind;
use api::units::Millis;
use serde::{Deserialize, Serialize};

use super::restore::in_use;
use super::{free_name, jobs, targets};
use crate::records::backups::{BackupRecord, Contents, Job, Mark, Stored, Work, calendar};
use crate::records::{Feature, Outcome, Refused, State};
use crate::rules::conflicts::Operation;
use crate::transitions::Step;
use crate::transitions::backups::{change, spare};

/// A backup that a scan found in a repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct FoundBackup {
    /// The backup's ID.
    pub backup: BackupId,
    /// The ID of the restic snapshot.
    pub snapshot: String,
    /// What the snapshot holds.
    pub contents: Contents,
    /// The notes that the backup was created with.
    pub notes: String,
}

impl State {
    /// A backup as the API shows it.
    pub fn backup_view(&self, backup: &BackupRecord) -> VmBackup {
        let job = self.job_of_backup(backup.id);
        let stored = backup.stored.as_ref();
        let contents = stored.map(|it| &it.contents);
        let nics = contents.into_iter().flat_map(|it| &it.config.nics);
        VmBackup {
            id: backup.id,
            name: backup.name.clone(),
            project: self.backups.catalog.project(backup.id.0),
            vm: backup.vm,
            vm_name: backup.vm_name.clone(),
            target: backup.target,
            schedule: backup.schedule,
            phase: match (stored, &backup.condition) {
                _ if self.is_deleting(backup.id) => VmBackupPhase::Deleting,
                _ if backup.is_partly_deleted() => VmBackupPhase::Deleting,
                (Some(_), None) => VmBackupPhase::Ready,
                (Some(_), Some(_)) => VmBackupPhase::Damaged,
                (None, Some(_)) => VmBackupPhase::Failed,
                (None, None) if job.is_some_and(|job| job.started) => VmBackupPhase::Running,
                (None, None) => VmBackupPhase::Queued,
            },
            condition: backup.condition.clone(),
            task: job.map(|job| job.task),
            snapshot: stored.map(|it| it.snapshot.clone()),
            disks: contents.map(|it| it.disks.clone()).unwrap_or_default(),
            folders: (contents.iter().flat_map(|it| &it.folders))
                .map(|it| it.name.clone())
                .collect(),
            networks: nics.map(|nic| nic.network.to_string()).collect(),
            security_groups: contents.map(Contents::security_groups).unwrap_or_default(),
            quiesced: contents.is_some_and(|it| it.quiesced),
            freeze_failed: contents.is_some_and(|it| it.freeze_failed),
            stats: stored.and_then(|it| it.stats),
            verified_at: backup.verified_at,
            boot_test: backup.boot_test.clone(),
            boot_test_pending: self.awaits_boot_test(backup.id),
            protected: backup.is_protected(),
            protection_pending: self.is_protection_pending(backup),
            notes: backup.notes.clone(),
            created_at: backup.created_at,
            revision: backup.revision,
        }
    }
}

fn get(state: &State, id: BackupId) -> Result<&BackupRecord, Refused> {
    (state.backup(id)).ok_or_else(|| Refused::not_found("backup", id))
}

/// A complete backup that is neither in the trash nor being deleted. It may be damaged.
pub(crate) fn readable(state: &State, id: BackupId) -> Result<(&BackupRecord, &Stored), Refused> {
    let backup = get(state, id)?;
    not_deleting(state, backup)?;
    let stored = backup.stored.as_ref().ok_or_else(|| {
        Refused::not_ready(
            format!("backup `{}` is not complete", backup.name),
            "choose a backup that is ready",
        )
    })?;
    Ok((backup, stored))
}

fn not_deleting(state: &State, backup: &BackupRecord) -> Result<(), Refused> {
    if state.is_trashed(backup.id.0) {
        return Err(Refused::not_found("backup", backup.id));
    }
    match state.is_deleting(backup.id) {
        false => Ok(()),
        true => Err(Refused::wrong_phase(
            format!("backup `{}` is being deleted", backup.name),
            "choose another backup",
        )),
    }
}

pub(crate) fn create(
    step: &mut Step<'_>,
    id: BackupId,
    task: TaskId,
    spec: &VmBackupCreate,
    schedule: Option<BackupScheduleId>,
) -> Result<Outcome, Refused> {
    let state = &*step.state;
    let vm = state.vm_ref(&spec.vm);
    let vm = vm.ok_or_else(|| Refused::not_found("VM", &spec.vm))?;
    let target = targets::ready(state, &spec.target)?.id;
    check_notes(&spec.notes)?;
    if state.backup(id).is_some() {
        return Err(Refused::exists("backup", id));
    }
    if state.backups.catalog.len() >= BACKUPS_MAX {
        return Err(catalog_full(step.state));
    }
    state.permits(Operation::BackUp, &*state.without_attached_backups(vm))?;
    // Each schedule keeps its own backups, so it waits for a backup that is not its own.
    let waits = schedule.is_some() && state.has(Feature::OverlappingSchedules);
    let is_duplicate = |job: &Job| match job.work {
        Work::Backup { backup, vm: of, .. } if (job.target, of) == (target, vm.id) => {
            !waits
                || state
                    .backup(backup)
                    .is_some_and(|it| it.schedule == schedule)
        }
        _ => false,
    };
    if state.backup_jobs().any(is_duplicate) {
        return Err(Refused::wrong_phase(
            format!("VM `{}` is already being backed up to this target", vm.name),
            "wait for the task to finish",
        ));
    }
    let work = Work::Backup {
        backup: id,
        vm: vm.id,
        full: spec.full,
        quiesce: spec.quiesce.unwrap_or(true),
    };
    let job = Job::new(task, vm.host, target, work);
    let backup = BackupRecord {
        schedule,
        notes: spec.notes.clone(),
        ..new_entry(step, id, target, (vm.id, &vm.name), step.at)
    };
    let outcome = jobs::submit(step, job)?;
    step.state.backups.catalog.put(backup);
    Ok(outcome)
}

pub(crate) fn new_entry(
    step: &Step<'_>,
    id: BackupId,
    target: BackupTargetId,
    (vm, vm_name): (VmId, &Name),
    at: Millis,
) -> BackupRecord {
    BackupRecord {
        id,
        name: free_name(vm_name, &calendar::stamp(at), &step.state.backups.catalog),
        target,
        vm,
        vm_name: vm_name.clone(),
        schedule: None,
        stored: None,
        condition: None,
        verified_at: None,
        boot_test: None,
        protected: false,
        mark: Mark::Absent,
        notes: String::new(),
        created_at: at,
        completed_revision: None,
        ages_from: None,
        spared_until: None,
        renamed_networks: Vec::new(),
        revision: step.revision,
    }
}

/// Adds a backup that a scan found. It replaces the entry of a backup that was reported as failed
/// after its snapshot had been written, and relinks the entry of a snapshot that was rewritten.
pub(super) fn import(
    step: &mut Step<'_>,
    target: BackupTargetId,
    found: &FoundBackup,
) -> Result<(), Refused> {
    let known = step.state.backup(found.backup);
    let is_known = known.is_some_and(|it| !it.has_failed() || it.target != target);
    let contents = &found.contents;
    if known.is_some_and(|it| it.target == target)
        && step.state.may_relink_backup(found.backup, contents)
    {
        change(step, found.backup, |entry| relink(entry, &found.snapshot));
        return Ok(());
    }
    let is_too_large = contents.disks.len() > step.state.maximums().disks;
    if is_known || is_too_large || !contents.is_well_formed() {
        return Ok(());
    }
    step.state.backups.catalog.remove(found.backup.0);
    if step.state.backups.catalog.len() >= BACKUPS_MAX {
        return Err(catalog_full(step.state));
    }
    let remembered = step.state.backups.history.get(&found.backup.0);
    let vm = (contents.vm, &contents.config.name);
    let backup = BackupRecord {
        stored: Some(Stored {
            snapshot: found.snapshot.clone(),
            contents: contents.clone(),
            checkpoint: None,
            stats: None,
        }),
        notes: (check_notes(&found.notes).map(|()| found.notes.clone())).unwrap_or_default(),
        renamed_networks: remembered.map(|it| it.networks.clone()).unwrap_or_default(),
        ..new_entry(step, found.backup, target, vm, contents.taken_at)
    };
    step.state.backups.catalog.put(backup);
    Ok(())
}

/// Keeps the name, schedule, notes and protection, and forgets what was known of the old snapshot.
fn relink(entry: &mut BackupRecord, snapshot: &str) {
    if let Some(stored) = entry.stored.as_mut().filter(|it| it.snapshot != snapshot) {
        snapshot.clone_into(&mut stored.snapshot);
        stored.checkpoint = None;
        entry.condition = None;
        entry.verified_at = None;
        entry.protected = entry.is_protected();
        entry.mark = Mark::Absent;
    }
}

pub(super) fn update(
    step: &mut Step<'_>,
    id: BackupId,
    update: &VmBackupUpdate,
) -> Result<Outcome, Refused> {
    let old = get(step.state, id)?;
    Refused::if_changed("backup", id, update.revision, old.revision)?;
    not_deleting(step.state, old)?;
    update.notes.as_deref().map_or(Ok(()), check_notes)?;
    let mark = match update.protected {
        Some(false) if old.is_protected() && step.state.marks_backup(old) => Mark::Releasing,
        Some(true) => Mark::Absent,
        _ => old.mark,
    };
    if step.restrictions.no_destroy && old.is_protected() && update.protected == Some(false) {
        spare(step, id, 0);
    }
    change(step, id, |backup| {
        backup.mark = mark;
        backup.protected = update.protected.unwrap_or(backup.protected);
        if let Some(notes) = &update.notes {
            backup.notes.clone_from(notes);
        }
    });
    Ok(Outcome::object(id.0))
}

pub(super) fn verify(
    step: &mut Step<'_>,
    id: BackupId,
    task: TaskId,
    host: HostId,
) -> Result<Outcome, Refused> {
    let target = readable(step.state, id)?.0.target;
    let work = Work::Verify {
        backup: id,
        then_expire: false,
    };
    jobs::submit(step, Job::new(task, host, target, work))
}

/// A backup that nothing uses or protects. Only the volumes that `counts` accepts are its users.
pub(crate) fn deletable<'a>(
    state: &'a State,
    id: BackupId,
    counts: &dyn Fn(uuid::Uuid) -> bool,
) -> Result<&'a BackupRecord, Refused> {
    let backup = get(state, id)?;
    if let Some(job) = state.job_of_backup(id) {
        return Err(Refused::in_use(
            format!("backup `{}` is used by task {}", backup.name, job.task),
            "wait for the task to finish, or cancel the task",
        ));
    }
    if let Some(volume) = state.copies_of_backup(id).find(|it| counts(it.id.0)) {
        let what = format!("backup `{}`", backup.name);
        return Err(in_use::refusal(&what, volume));
    }
    if backup.is_protected() {
        return Err(Refused::in_use(
            format!("backup `{}` is protected", backup.name),
            "remove the protection first",
        ));
    }
    Ok(backup)
}

pub(crate) fn delete(
    step: &mut Step<'_>,
    id: BackupId,
    task: TaskId,
    host: HostId,
) -> Result<Outcome, Refused> {
    let backup = deletable(step.state, id, &|_| true)?;
    if backup.stored.is_some() {
        let job = Job::new(
            task,
            host,
            backup.target,
            Work::Delete { backups: vec![id] },
        );
        return jobs::submit(step, job);
    }
    step.task_begin(task, TaskKind::BackupDelete, id.0)?;
    step.task_succeeded(task);
    step.state.backups.catalog.remove(id.0);
    Ok(Outcome::task(id.0, task))
}

pub(crate) fn remove_where(step: &mut Step<'_>, matches: impl Fn(&BackupRecord) -> bool) {
    let matching = step.state.backups().filter(|backup| matches(backup));
    for id in matching.map(|backup| backup.id).collect::<Vec<_>>() {
        step.state.backups.catalog.remove(id.0);
    }
}

fn catalog_full(state: &State) -> Refused {
    let trash = state.trashed_backups_note(None);
    Refused::exhausted(
        format!("the catalog has reached the limit of {BACKUPS_MAX} backups{trash}"),
        "delete backups, or shorten the retention of the schedules",
    )
}

fn check_notes(notes: &str) -> Result<(), Refused> {
    if notes.len() <= BACKUP_NOTES_LEN_MAX && !notes.chars().any(char::is_control) {
        return Ok(());
    }
    Err(Refused::invalid(
        format!("the notes must be one line of at most {BACKUP_NOTES_LEN_MAX} bytes"),
        "shorten the notes",
    ))
}
