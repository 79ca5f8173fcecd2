//! Moves objects to the trash, restores them, and purges them on request or when they expire.
//!
//! ```text
//!   live ──delete──► entry ──purge, expiry──► purging ──final deletion──► gone
//!     ▲               │  ▲                       │
//!     └────restore────┘  └────failed, revoked────┘
//! ```

pub(crate) mod purging;
mod restore;
pub(crate) mod reverts;

use api::ids::{BackupId, ImageId, TaskId, TemplateId, VmId, VolumeId};
use api::projects::ObjectKind;
use api::tasks::TaskKind;
use api::trash::{HOURS_MAX, PURGE_MAX, TrashRestore, TrashSettingsUpdate};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub(crate) use self::purging::purge;
use crate::jobs::backups::catalog;
use crate::records::access::ObjectId;
use crate::records::{Outcome, Refused};
use crate::rules::networks::check_count;
use crate::transitions::{Step, trash};

/// A change to the trash.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum TrashChange {
    /// Deletes an object. Temporary and unfinished objects bypass the trash.
    Delete {
        /// The object.
        object: ObjectId,
        /// Also delete a VM's writable volumes.
        volumes: bool,
        /// A fresh ID.
        task: TaskId,
    },
    /// Restores an object, with the deleted objects that it needs.
    Restore {
        /// The object.
        id: Uuid,
        /// The request.
        spec: TrashRestore,
        /// Fresh MAC addresses, one for each NIC, for those whose own is taken.
        macs: Vec<String>,
    },
    /// Deletes entries permanently.
    Purge {
        /// The entries.
        ids: Vec<Uuid>,
        /// A fresh ID.
        task: TaskId,
    },
    /// Changes the periods of later deletions.
    Settings(TrashSettingsUpdate),
    /// Deletes the snapshots of a VM in the trash, so that its volumes can be used elsewhere.
    Merge {
        /// The VM.
        vm: VmId,
        /// A fresh ID.
        task: TaskId,
    },
}

pub(crate) fn apply(step: &mut Step<'_>, change: &TrashChange) -> Result<Outcome, Refused> {
    match change {
        TrashChange::Delete {
            object: ObjectId { kind, id },
            volumes,
            task,
        } => match kind {
            ObjectKind::Vm => trash::delete_vm(step, VmId(*id), *volumes, *task),
            ObjectKind::Volume => trash::delete_volume(step, VolumeId(*id), *task),
            ObjectKind::Image => trash::delete_image(step, ImageId(*id), *task),
            ObjectKind::Template => trash::delete_template(step, TemplateId(*id)),
            ObjectKind::Backup => delete_backup(step, BackupId(*id), *task),
            ObjectKind::Network | ObjectKind::SecurityGroup | ObjectKind::Router => {
                let message = format!("a {} cannot be moved to the trash", kind.noun());
                Err(Refused::invalid(message, "delete it directly"))
            }
        },
        TrashChange::Restore { id, spec, macs } => {
            step.atomically(|step| restore::restore(step, *id, spec, macs).map(drop))?;
            Ok(Outcome::object(*id))
        }
        TrashChange::Purge { ids, task } => {
            step.may_destroy("emptying the trash")?;
            check_count("entries", ids.len(), PURGE_MAX)?;
            purge(step, ids, Some(*task))?;
            let first = ids.first().copied().unwrap_or_default();
            Ok(Outcome::task(first, *task))
        }
        TrashChange::Settings(update) => set_periods(step, *update),
        TrashChange::Merge { vm, task } => trash::kept::merge(step, *vm, *task),
    }
}

fn delete_backup(step: &mut Step<'_>, id: BackupId, task: TaskId) -> Result<Outcome, Refused> {
    let state = &*step.state;
    let backup = catalog::deletable(state, id, &|it| !state.is_trashed(it))?;
    let is_final = trash::is_off(state) || backup.stored.is_none() || backup.is_partly_deleted();
    if is_final && state.copy_of_backup(id).is_none() {
        let host = purging::worker(step.state)?;
        return catalog::delete(step, id, task, host);
    }
    let outcome = trash::done(step, task, TaskKind::BackupDelete, id.0)?;
    trash::enter(step, ObjectKind::Backup, id.0, None);
    Ok(outcome)
}

fn set_periods(step: &mut Step<'_>, update: TrashSettingsUpdate) -> Result<Outcome, Refused> {
    let old = step.state.trash_settings();
    for (what, old, new) in [
        ("retention", old.retention_hours, update.retention_hours),
        ("undo period", old.undo_hours, update.undo_hours),
    ] {
        if let Some(hours) = new.filter(|it| *it > HOURS_MAX) {
            let message = format!("the {what} must be 0 to {HOURS_MAX} hours, not {hours}");
            return Err(Refused::invalid(message, "choose a shorter period"));
        }
        if new.is_some_and(|it| it < old) {
            step.may_destroy(format_args!("shortening the {what}"))?;
        }
    }
    let tables = &mut *step.state.trash;
    tables.retention_hours = update.retention_hours.or(tables.retention_hours);
    tables.undo_hours = update.undo_hours.or(tables.undo_hours);
    Ok(Outcome::default())
}
