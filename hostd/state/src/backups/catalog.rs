//! The catalog: one entry per backup.
//!
//! ```text
//!   create ─► Queued ─► Running ─► Ready ──corrupt data found──► Damaged
//!               └──────────┴─► Failed
//! ```
//! A scan adds entries that are ready, and a successful verification clears `Damaged`. An entry
//! whose deletion was interrupted stays `Deleting` until it is deleted, found missing or verified.

use api::backups::{
    BACKUP_NOTES_LEN_MAX, BACKUPS_MAX, BackupBootTest, VmBackup, VmBackupCreate, VmBackupPhase,
    VmBackupStats, VmBackupUpdate,
};
use api::condition::Condition;
use api::ids::{BackupId, BackupScheduleId, BackupTargetId, HostId, NetworkId, TaskId, VmId};
use api::names::{Name, Ref};
use api::projects::ObjectKind;
use api::tasks::TaskKind;
use api::units::Millis;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::contents::Contents;
use super::inventory::Mark;
use super::jobs::{self, Job, Work};
use super::restore::in_use;
use super::{calendar, free_name, targets};
use crate::apply::{Outcome, Step};
use crate::conflicts::Operation;
use crate::refused::Refused;
use crate::state::{Feature, State};
use crate::table::Record;

/// The condition code of a backup whose snapshot may or may not have been removed.
pub(super) const DELETION_INTERRUPTED: &str = "deletion_interrupted";

/// A catalog entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupRecord {
    /// Unique ID.
    pub id: BackupId,
    /// Generated from the VM's name and the time.
    pub name: Name,
    /// The target.
    pub target: BackupTargetId,
    /// The VM, which may no longer exist.
    pub vm: VmId,
    /// The VM's name at the time of the backup.
    pub vm_name: Name,
    /// The schedule whose retention policy applies.
    pub schedule: Option<BackupScheduleId>,
    /// Set once the backup is complete.
    pub stored: Option<Stored>,
    /// Why the backup failed or, if it is stored, why it may not be restorable.
    pub condition: Option<Condition>,
    /// Time of the last successful verification.
    pub verified_at: Option<Millis>,
    /// The result of the boot test.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boot_test: Option<BackupBootTest>,
    /// Whether this cluster has protected the backup from deletion.
    pub protected: bool,
    /// The protection mark in the repository.
    #[serde(default, skip_serializing_if = "Mark::is_absent")]
    pub mark: Mark,
    /// Plain text.
    pub notes: String,
    /// The point in time; until the backup is complete, the time of the request.
    pub created_at: Millis,
    /// The revision at which the backup was completed, which orders backups whatever the hosts'
    /// clocks show. Absent for imported backups and for those from before cluster level 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub completed_revision: Option<u64>,
    /// The [`State::steady_time`] from which an age limit counts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ages_from: Option<Millis>,
    /// The networks that were renamed after the backup, each with the name that the backup has.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub renamed_networks: Vec<(Name, NetworkId)>,
    /// The revision of the last change.
    pub revision: u64,
}

/// A complete backup in a repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Stored {
    /// The ID of the restic snapshot.
    pub snapshot: String,
    /// What the snapshot holds.
    pub contents: Contents,
    /// The changed-block checkpoint of the point in time. Imported backups have none, so nothing
    /// in a repository can make a later backup skip blocks.
    pub checkpoint: Option<String>,
    /// What the backup read and wrote.
    pub stats: Option<VmBackupStats>,
}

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

impl Record for BackupRecord {
    fn id(&self) -> Uuid {
        self.id.0
    }
    fn name(&self) -> &Name {
        &self.name
    }
}

impl BackupRecord {
    /// Complete, and not known to be damaged.
    pub fn is_intact(&self) -> bool {
        self.stored.is_some() && self.condition.is_none()
    }

    /// Sorts a cluster's own backups from the oldest to the newest.
    pub(super) fn order(&self) -> (Option<u64>, Millis) {
        (self.completed_revision, self.created_at)
    }

    /// A deletion began and did not finish, so the snapshot may be gone.
    pub fn is_partly_deleted(&self) -> bool {
        (self.condition.as_ref()).is_some_and(|it| it.code == DELETION_INTERRUPTED)
    }

    /// Ended without storing a snapshot.
    pub fn has_failed(&self) -> bool {
        self.stored.is_none() && self.condition.is_some()
    }
}

impl State {
    /// A backup.
    pub fn backup(&self, id: BackupId) -> Option<&BackupRecord> {
        self.backups.catalog.get(id.0)
    }

    /// A backup by ID or name.
    pub fn backup_ref(&self, reference: &Ref) -> Option<&BackupRecord> {
        self.backups.catalog.find(reference)
    }

    /// All backups.
    pub fn backups(&self) -> impl Iterator<Item = &BackupRecord> {
        self.backups.catalog.iter()
    }

    /// The backup from which the next backup of a VM to a target takes unchanged blocks. There is
    /// none if the newest backup is damaged, because older backups may share the damaged data.
    pub fn backup_parent(&self, vm: VmId, target: BackupTargetId) -> Option<&Stored> {
        let own = (self.backups()).filter(|it| (it.vm, it.target) == (vm, target));
        let tracked = own.filter(|it| it.stored.as_ref().is_some_and(|it| it.checkpoint.is_some()));
        let newest = tracked.max_by_key(|it| it.order())?;
        newest.stored.as_ref().filter(|_| newest.is_intact())
    }

    /// Whether a scan may point a backup's entry at another snapshot that has these contents.
    pub fn may_relink_backup(&self, id: BackupId, contents: &Contents) -> bool {
        let stored = self.backup(id).and_then(|it| it.stored.as_ref());
        // An entry that was imported below level 6 lacks the references.
        let bare = || Contents {
            references: None,
            ..contents.clone()
        };
        self.has(Feature::BackupUpkeep)
            && stored.is_some_and(|it| it.contents == *contents || it.contents == bare())
    }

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
            networks: nics.map(|nic| nic.network.to_string()).collect(),
            security_groups: contents.map(Contents::security_groups).unwrap_or_default(),
            quiesced: contents.is_some_and(|it| it.quiesced),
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

/// A complete backup that is not being deleted. It may be damaged.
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
        return Err(catalog_full());
    }
    state.permits(Operation::BackUp, vm)?;
    if (state.backup_jobs()).any(|job| job.target == target && job.backs_up() == Some(vm.id)) {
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
        return Err(catalog_full());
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

pub(super) fn delete(
    step: &mut Step<'_>,
    id: BackupId,
    task: TaskId,
    host: HostId,
) -> Result<Outcome, Refused> {
    let backup = get(step.state, id)?;
    if let Some(job) = step.state.job_of_backup(id) {
        return Err(Refused::in_use(
            format!("backup `{}` is used by task {}", backup.name, job.task),
            "wait for the task to finish, or cancel the task",
        ));
    }
    if let Some(volume) = step.state.copy_of_backup(id) {
        let what = format!("backup `{}`", backup.name);
        return Err(in_use::refusal(&what, volume));
    }
    if backup.is_protected() {
        return Err(Refused::in_use(
            format!("backup `{}` is protected", backup.name),
            "remove the protection first",
        ));
    }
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

pub(crate) fn change(step: &mut Step<'_>, id: BackupId, how: impl FnOnce(&mut BackupRecord)) {
    if let Some(mut backup) = step.state.backup(id).cloned() {
        how(&mut backup);
        backup.revision = step.revision;
        step.state.backups.catalog.put(backup);
    }
}

/// Lets the backups that know a network as `name` find it after a rename. Their contents stay as
/// they are, because a scan compares those with the repository.
pub(crate) fn before_network_rename(step: &mut Step<'_>, network: NetworkId, name: &Name) {
    let (state, reference) = (&*step.state, Ref::Name(name.clone()));
    let uses_network = |backup: &&BackupRecord| {
        let project = state.backups.catalog.project(backup.id.0);
        let named = (state.object_named(ObjectKind::Network, project, name))
            .or_else(|| state.shared_object_named(ObjectKind::Network, name));
        let mut nics = backup.stored.iter().flat_map(|it| &it.contents.config.nics);
        named == Some(network.0)
            && nics.any(|nic| nic.network == reference)
            && !backup.renamed_networks.iter().any(|it| it.0 == *name)
    };
    let backups = state.backups().filter(uses_network);
    for id in backups.map(|backup| backup.id).collect::<Vec<_>>() {
        change(step, id, |backup| {
            backup.renamed_networks.push((name.clone(), network));
        });
    }
}

pub(crate) fn remove_where(step: &mut Step<'_>, matches: impl Fn(&BackupRecord) -> bool) {
    let matching = step.state.backups().filter(|backup| matches(backup));
    for id in matching.map(|backup| backup.id).collect::<Vec<_>>() {
        step.state.backups.catalog.remove(id.0);
    }
}

fn catalog_full() -> Refused {
    Refused::exhausted(
        format!("the catalog has reached the limit of {BACKUPS_MAX} backups"),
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
