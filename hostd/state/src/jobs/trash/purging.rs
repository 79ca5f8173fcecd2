//! Purges entries of the trash, on request or when they expire.
//!
//! A purge runs the final deletion of each hidden object as soon as that is possible. If the
//! deletion is refused for a lasting reason, or fails, the object gets its entry back.

use std::collections::{BTreeMap, BTreeSet};

use api::ErrorCode::{Exhausted, NotReady, WrongPhase};
use api::ids::{BackupId, HostId, ImageId, TaskId, TemplateId, VmId, VolumeId};
use api::projects::ObjectKind;
use api::tasks::{Task, TaskKind, TaskPhase};
use api::units::Percent;
use uuid::Uuid;

use crate::jobs::backups::{catalog, jobs};
use crate::records::tasks::{Children, Job, Work};
use crate::records::trash::Purge;
use crate::records::vms::snapshots::written;
use crate::records::{Gather, Refused, State, VmRecord, backups};
use crate::transitions::tasks::RUNNING_MAX;
use crate::transitions::tasks::jobs::Status;
use crate::transitions::templates::TemplateChange;
use crate::transitions::trash::HOUR_MS;
use crate::transitions::vms::{life, removal};
use crate::transitions::{Step, clock, images, templates, volumes};

/// A volume comes before its VM, which then has less to merge.
const ORDER: [ObjectKind; 4] = [
    ObjectKind::Volume,
    ObjectKind::Vm,
    ObjectKind::Template,
    ObjectKind::Image,
];

/// Deletes entries permanently, with what was deleted with them. The caller checks the right.
pub(crate) fn purge(
    step: &mut Step<'_>,
    ids: &[Uuid],
    task: Option<TaskId>,
) -> Result<(), Refused> {
    let state = &*step.state;
    let all: BTreeSet<Uuid> = ids.iter().copied().gather();
    for id in ids {
        if !state.is_trashed(*id) {
            return Err(Refused::not_found("trash entry", id));
        }
        if let Some(image) = state.image(ImageId(*id)) {
            images::check_unused_by(state, image, &|it| stays(state, &all, it))
                .map_err(|it| Refused::in_use(it.message, "purge both entries together"))?;
        }
    }
    if let Some(task) = task {
        let first = ids.first().copied().unwrap_or_default();
        step.task_begin(task, TaskKind::TrashEmpty, first)?;
    }
    let begun = begin(step, &all);
    begun.iter().for_each(|it| step.note_purged(*it));
    if let Some(task) = task {
        let work = Work::Purge(ids.iter().copied().chain(begun).gather());
        let children = Children::default();
        step.state.jobs.insert(task, Job { work, children });
    }
    proceed(step);
    Ok(())
}

/// Purges the entries whose period is over. Runs with the leader's ticks.
pub(crate) fn expire(step: &mut Step<'_>) {
    let (state, now) = (&*step.state, step.state.steady_time());
    if state.trash.entries.is_empty() || state.is_shutting_down() {
        return;
    }
    let due = state.trash_entries().filter(|(id, entry)| {
        entry.with.is_none() && entry.expiry.steady <= now && state.trash_hold(*id, now).is_none()
    });
    let due: BTreeSet<Uuid> = due.map(|it| it.0).gather();
    for id in begin(step, &due) {
        step.note_trash_expired(id);
    }
}

/// Whether an object can still be restored after `purged` have gone.
fn stays(state: &State, purged: &BTreeSet<Uuid>, id: Uuid) -> bool {
    let entry = state.trash_entry(id).filter(|_| !purged.contains(&id));
    entry.is_some_and(|it| it.with.is_none_or(|it| !purged.contains(&it)))
}

/// Takes the entries away, and returns their IDs.
fn begin(step: &mut Step<'_>, ids: &BTreeSet<Uuid>) -> Vec<Uuid> {
    let state = &*step.state;
    let all = state.trash_entries().map(|it| it.0);
    // The disk of a template stays for the linked clones in the trash.
    let (needed, begun): (Vec<_>, Vec<_>) = (all.filter(|it| !stays(state, ids, *it)))
        .partition(|id| (state.image_users(ImageId(*id)).iter()).any(|it| stays(state, ids, *it)));
    for id in needed {
        if let Some(entry) = step.state.trash.entries.get_mut(&id) {
            entry.with = None;
        }
    }
    for id in &begun {
        let tables = &mut *step.state.trash;
        let purge = (tables.entries.remove(id)).map(|entry| (*id, Purge { entry, task: None }));
        tables.purging.extend(purge);
    }
    begun
}

/// Advances the purges, and drops the entries of objects that are gone. Runs after commands.
pub(crate) fn proceed(step: &mut Step<'_>) {
    forget_removed(step.state);
    if step.state.trash.purging.is_empty() {
        return;
    }
    let state = &*step.state;
    let all = state.trash.purging.iter();
    let failed = all.filter_map(|(id, it)| Some((*id, it.task?)));
    for (id, task) in Vec::from_iter(failed.filter(|it| !state.is_being_deleted(it.0))) {
        let why = match step.state.task(task).map(|it| &it.phase) {
            Some(TaskPhase::Failed { error }) => error.message.clone(),
            _ => "the deletion has left the object in place".to_owned(),
        };
        give_up(step, id, &why);
    }
    for kind in ORDER {
        for id in waiting(step.state, kind) {
            if step.state.is_purging(id) && step.state.tasks_running() < RUNNING_MAX / 2 {
                let result = start(step, kind, id);
                started(step, id, result);
            }
        }
    }
    start_backups(step);
    forget_removed(step.state);
}

fn waiting(state: &State, kind: ObjectKind) -> Vec<Uuid> {
    let all = (state.trash.purging.iter()).filter(|it| it.1.entry.kind == kind);
    Vec::from_iter(
        all.map(|it| *it.0)
            .filter(|it| !state.is_being_deleted(*it)),
    )
}

/// Whether all volumes of a VM are purged with it, so that its snapshots need no merge.
fn discards_volumes(state: &State, vm: &VmRecord) -> bool {
    state.is_purging(vm.id.0) && written(vm).all(|it| state.is_purging(it.0))
}

/// Begins the final deletion and returns its task, unless another purge has to come first.
fn start(step: &mut Step<'_>, kind: ObjectKind, id: Uuid) -> Result<Option<TaskId>, Refused> {
    let (state, task) = (&*step.state, fresh_task(step, id));
    let outcome = match kind {
        ObjectKind::Vm if discards_volumes(state, &life::get(step, VmId(id))?) => {
            removal::delete_with_volumes(step, VmId(id), task)
        }
        ObjectKind::Vm => removal::delete_alone(step, VmId(id), task),
        ObjectKind::Volume => {
            let goes_with =
                |vm: &VmRecord| discards_volumes(state, vm) && written(vm).any(|it| it.0 == id);
            if state.deleted_user(VolumeId(id)).is_some_and(goes_with) {
                return Ok(None);
            }
            volumes::delete(step, VolumeId(id), task)
        }
        ObjectKind::Image => {
            let users = state.image_users(ImageId(id));
            if !users.is_empty() && users.iter().all(|it| state.is_purging(*it)) {
                return Ok(None);
            }
            images::delete(step, ImageId(id), task)
        }
        _ => templates::apply(step, TemplateId(id), &TemplateChange::Delete),
    };
    Ok(outcome?.task)
}

/// Deletes the backups of each target in one job, which leaves the queue to other jobs.
fn start_backups(step: &mut Step<'_>) {
    let mut targets = BTreeMap::<_, Vec<BackupId>>::new();
    for id in waiting(step.state, ObjectKind::Backup) {
        let state = &*step.state;
        let backup = catalog::deletable(state, BackupId(id), &|it| !state.is_purging(it));
        match backup.map(|it| it.target) {
            // The volumes that are being copied from the backup go first.
            Ok(_) if state.copy_of_backup(BackupId(id)).is_some() => {}
            Ok(target) => targets.entry(target).or_default().push(BackupId(id)),
            Err(refused) => started(step, id, Err(refused)),
        }
    }
    for (target, ids) in targets {
        let (task, backups) = (fresh_task(step, target.0), ids.clone());
        let work = backups::Work::Delete { backups };
        let job = worker(step.state).map(|host| backups::Job::new(task, host, target, work));
        let result = job
            .and_then(|job| jobs::submit(step, job))
            .map(|it| it.task);
        (ids.iter()).for_each(|it| started(step, it.0, result.clone()));
    }
}

/// The host that deletes backups.
pub(super) fn worker(state: &State) -> Result<HostId, Refused> {
    let host = state.compute_hosts().filter(|it| it.is_up());
    let host = host
        .min_by_key(|it| it.maintenance.is_some())
        .map(|it| it.id);
    host.ok_or_else(|| Refused::not_ready("no host is reachable", "wait until a host is online"))
}

/// Leaves the object's own derived ID to the merge of its snapshots.
fn fresh_task(step: &Step<'_>, object: Uuid) -> TaskId {
    let seed = |salt: u32| VmId(Uuid::from_u128(!object.as_u128() ^ u128::from(salt)));
    let mut ids = (0..u32::MAX).map(|salt| step.derived_task(seed(salt)));
    (ids.find(|it| step.state.task(*it).is_none())).expect("there are more IDs than tasks")
}

fn started(step: &mut Step<'_>, id: Uuid, result: Result<Option<TaskId>, Refused>) {
    match result {
        Ok(Some(task)) => {
            if let Some(purge) = step.state.trash.purging.get_mut(&id) {
                purge.task = Some(task);
            }
        }
        Err(it) if !matches!(it.code, WrongPhase | NotReady | Exhausted) => {
            give_up(step, id, &it.message);
        }
        Ok(None) | Err(_) => {}
    }
}

/// Returns an object to the trash, with the parts that wait for it. It expires again in an hour.
fn give_up(step: &mut Step<'_>, id: Uuid, why: &str) {
    let state = &*step.state;
    let volumes = state.vm(VmId(id)).into_iter().flat_map(written);
    let parts = (state.trash.purging.iter()).filter(|it| it.1.entry.with == Some(id));
    let parts = parts.map(|it| *it.0).chain(volumes.map(|it| it.0));
    let all = Vec::from_iter(parts.filter(|it| !state.is_being_deleted(*it)).chain([id]));
    let retry = clock::deadline(step, HOUR_MS);
    for id in all {
        let Some(Purge { mut entry, .. }) = step.state.trash.purging.remove(&id) else {
            continue;
        };
        entry.with = entry.with.filter(|it| step.state.is_trashed(*it));
        entry.failure = Some(why.to_owned());
        if entry.expiry.steady < retry.steady {
            entry.expiry = retry;
        }
        step.state.trash.entries.insert(id, entry);
        step.note_purge_failed(id, why);
    }
}

/// Objects also disappear with their host or target, so this compares the counts.
fn forget_removed(state: &mut State) {
    if state.trashed_count() == state.trash.entries.len() + state.trash.purging.len() {
        return;
    }
    let all = state.trash.entries.keys().chain(state.trash.purging.keys());
    let gone: BTreeSet<Uuid> = all.copied().filter(|it| !state.is_trashed(*it)).gather();
    let tables = &mut *state.trash;
    tables.purging.retain(|id, _| !gone.contains(id));
    tables.entries.retain(|id, entry| {
        entry.with.take_if(|it| gone.contains(it));
        !gone.contains(id)
    });
}

pub(crate) fn status(state: &State, task: &Task, ids: &BTreeSet<Uuid>) -> Status {
    let left = ids.iter().filter(|it| state.is_purging(**it)).count();
    if left > 0 {
        return Status::Running(Percent(((ids.len() - left) * 100 / ids.len()) as u8));
    }
    let failed = ids
        .iter()
        .filter_map(|it| Some((*it, state.trash_entry(*it)?)));
    let Some((id, entry)) = failed.min_by_key(|it| state.project_of(it.0) != Some(task.project))
    else {
        return Status::Ended(Ok(()));
    };
    // The users of the task's project can read its error.
    let why = (entry.failure.as_deref()).filter(|_| state.project_of(id) == Some(task.project));
    let why = why.map(|it| format!(": {it}")).unwrap_or_default();
    let message = format!("not every entry could be purged{why}");
    let hint = "`lqx trash list` shows the remaining entries, and why they stay";
    Status::Ended(Err(Refused::in_use(message, hint).into()))
}

/// Revokes the purges of a recovered state that have not begun. The former cluster may have given
/// them up, and used the objects again.
pub(crate) fn cluster_recovered(step: &mut Step<'_>) {
    forget_removed(step.state);
    let state = &*step.state;
    let is_underway = |id: Uuid| {
        let vm = state.deleted_user(VolumeId(id));
        state.is_being_deleted(id) || vm.is_some_and(|it| it.snapshots.discard)
    };
    let all = state.trash.purging.keys().copied();
    for id in Vec::from_iter(all.filter(|it| !is_underway(*it))) {
        give_up(step, id, "the cluster was recovered during the purge");
    }
    renew(step);
}

/// Gives each entry its whole period again, in which its owner can notice that it is missing.
pub(crate) fn renew(step: &mut Step<'_>) {
    for id in Vec::from_iter(step.state.trash.entries.keys().copied()) {
        let hours = step.state.trash_entry(id).map_or(0, |it| it.hours);
        let expiry = clock::deadline(step, u64::from(hours) * HOUR_MS);
        if let Some(entry) = step.state.trash.entries.get_mut(&id) {
            entry.expiry = expiry;
        }
    }
}
